"""A node's copy of one group: a replicated log and the key-value store that it feeds.

Here a request meets both. It is let in once, by role and epoch; the store judges it; and it is answered when the
log is as safe as the request asks for.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import (
    BusKVError,
    ConsistencyNotMet,
    NotPrimary,
    OutcomeUnknown,
    Overloaded,
    StaleEpoch,
)  # fmt: skip
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol import batch as b
from bus_kv.protocol.logged import applied_count
from bus_kv.protocol.ranges import Ranges
from bus_kv.protocol.requests import HistoryRequest, ReceiptRequest, ScanRequest
from nodes.kv.erase import erased, erasing
from nodes.kv.expiry import Expiry
from nodes.kv.history import History
from nodes.kv.repeats import held_by_another, outside
from nodes.kv.scan import Scans
from nodes.kv.store import Recovered, Store
from nodes.replication.log import ReplicatedLog
from nodes.server.receipts import answer_receipt
from nodes.server.shard_sizes import ShardSizes

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Trim
    from bus_kv.knobs import Knobs
    from bus_kv.protocol.batch import BatchReply
    from bus_kv.protocol.messages import RangesChange
    from bus_kv.protocol.requests import ShardRequest
    from bus_kv.protocol.shard_map import Group, Member
    from bus_kv.protocol.sizes import Sizes
    from nodes.kv.request import Request
    from nodes.replication.local_log import Environment

    RespondPage: TypeAlias = Callable[[dict[str, Any] | BusKVError], None]

FETCH_TRIES = 4
"""A replica that has not asked for this many retry pauses has stopped fetching."""


class Replica:
    def __init__(
        self, group: Group, own: Member, knobs: Knobs, sizes: Sizes, recovered: Recovered,
        environment: Environment,
    ) -> None:  # fmt: skip
        self.store = Store(
            group.id, recovered, knobs, sizes, environment.ask, environment.clock,
            _phase(group, own.node), environment.trace,
        )  # fmt: skip
        self._scans, self._history = Scans(self.store, environment.clock), History(self.store)
        self._expiry = Expiry(self.store)
        self.shard_sizes = ShardSizes(self.store, environment.clock)
        self.log = ReplicatedLog(
            group, own, recovered.mark, self.store, knobs, sizes.entry, environment
        )
        self.store.journal = self.log
        self.copied = 0.0
        """The part of a snapshot that is here, while one is on its way."""
        self._knobs = knobs
        self._fetched_until_ns = 0
        self._soon: list[Callable[[], None]] = []
        self._due: list[Callable[[], None]] = []
        """What to do when what this turn says has left; and what to do now that it has."""
        self._erasing: list[Callable[[], None]] = []
        """The next steps of delete_prefix. They write to the log, so they need a turn."""

    @property
    def id(self) -> str:
        return self.log.group.id

    # ---- roles ----

    def not_serving(self, epoch: int | None) -> BusKVError | None:
        """Why this replica cannot answer; `epoch` None: any replica will do, a stale answer too."""
        log = self.log
        if epoch is None and log.has_followed:
            return None
        if epoch is not None and not self.refuses_for_good(epoch):
            return OutcomeUnknown(
                f"what becomes of epoch {epoch} of group {self.id} is not known here"
            )
        if not log.is_active:
            return NotPrimary(f"node {log.node} does not serve group {self.id}; read the map")
        if epoch is not None and epoch != log.group.epoch:
            return StaleEpoch(f"group {self.id} is at epoch {log.group.epoch}; read the map")
        return None

    def refuses_for_good(self, epoch: int) -> bool:
        """Whether no replica executes a request for this epoch after this one has refused it.

        The primary of a later epoch may do it; and that of an earlier one, until this replica is known to be ACTIVE:
        should its attempt come to nothing, the earlier log may still be the one that is chosen.
        """
        is_over = epoch < self.log.opened_epoch and self.log.is_active
        return is_over or epoch == self.log.opened_epoch

    def _overload(self) -> BusKVError | None:
        """The bounds of what waits for the log and for the disk."""
        log, knobs = self.log, self._knobs
        if (
            log.last[1] - log.commit_seq > knobs.tail_operations_max
            or log.tail.bytes > knobs.tail_bytes_max
            or log.waiting_count > knobs.calls_max
        ):
            return Overloaded(f"group {self.id} has too many writes under way; send it again")
        return self.store.overload()

    # ---- requests ----

    def submit(self, request: Request) -> None:
        """Answer a checked batch by its deadline; with OUTCOME_UNKNOWN if something was appended and is not safe."""
        self.settle()  # a request that is sent from an answer finds the replica unsettled
        refusal = self.not_serving(request.epoch) or (None if request.is_read else self._overload())
        if refusal is not None:
            return request.respond(refusal)
        if request.question is not None:
            return self._ask(request, request.question)
        round = self.log.begin_round(request.batch.consistency) if request.is_read else 0
        answer = partial(self._answer_read, request, round) if request.is_read else None
        execute = partial(self.store.execute, request, answer or partial(self._answer, request))
        if round:
            # The members confirm while the answer is made.
            self._soon.append(execute)
        else:
            execute()
        return None

    def _answer_read(self, request: Request, round: int, reply: BatchReply, _: bool) -> None:
        """Answer gets from what is committed now, once this is known to be the newest (R5)."""
        log, level = self.log, request.batch.consistency
        if level == "one":
            known_ns = min(log.fresh_ns, self.store.locks.complete_ns(request.batch))
            reply.read = (log.tail.base[0], log.commit_seq, log.ms_since(known_ns))
        log.confirm(level, request.deadline_ns, request.respond, reply, log.commit_seq, round=round)

    def _answer(self, request: Request, reply: BatchReply, has_grown: bool) -> None:
        """Answer a write when the log is as durable as it asks for (R4)."""
        log, level, respond = self.log, request.batch.consistency, request.respond
        if level == "all":
            members, wanted = len(log.group.members), log.members_for_all
            if members < wanted:
                level = "quorum"
                _note_not_met(reply, f"ALL takes {wanted} members and the group has {members}")
            respond = partial(_answer_all, respond, reply)
        if level == "one" and applied_count(reply.outcomes) < len(reply.outcomes):
            # What was refused or done before tells about data: that has to be committed (R5).
            level = "quorum"
        if has_grown:
            # An own entry that commits confirms the epoch as a round would.
            return log.when(level, request.deadline_ns, respond, reply)
        end = log.last[1]
        return log.confirm(level, request.deadline_ns, respond, reply, end, is_read=False)

    # ---- questions ----

    def _ask(self, request: Request, question: ShardRequest) -> None:
        if isinstance(question, ReceiptRequest):
            if self.log.waiting_count > self._knobs.calls_max:
                return request.respond(Overloaded(f"group {self.id} has too many requests"))
            self.store.operations += 1
            return answer_receipt(self.log, self.store, request, question)
        store, level = self.store, question.consistency or "quorum"
        respond = partial(self._confirm, request, level, store.ranges.losses)
        if isinstance(question, HistoryRequest):
            if not store.ranges.served.has(question.key):
                return request.respond(outside(self.id))
            return self._history.read(question, respond)
        assert question.end is not None, "a range of tokens has an end"
        asked = Ranges.of([(question.start, question.end)])
        if question.erase is not None:  # it is for all that the group has of the range
            asked &= store.ranges.committed
        if not all(store.ranges.served.covers(*pair) for pair in asked.pairs):
            return request.respond(outside(self.id))
        if level != "one" and store.locks.committed.has_writes_in(question.start, question.end):
            return request.respond(held_by_another())
        if question.erase is not None:
            return self._find(request, question, asked.pairs)
        return self._scans.scan(question, respond, request.deadline_ns)

    def _confirm(
        self, request: Request, level: str, losses: int, page: dict[str, Any] | BusKVError
    ) -> None:
        """Answer with a page once it is known that no later epoch had begun (R5), unless the group has lost a range
        since the page was begun."""
        refusal = self.not_serving(request.epoch)
        if refusal is None and losses != self.store.ranges.losses:
            refusal = self.store.unavailable("a shard was moved or deleted")
        if refusal is not None or isinstance(page, BusKVError):
            return request.respond(refusal or page)
        # The disk may take its time; the others may not.
        patience_ns = self._knobs.answer_within_ms * MILLISECOND_NS * 4 // 5
        until_ns = min(request.deadline_ns, self.log.now_ns + patience_ns)
        return self.log.confirm(level, until_ns, request.respond, page, self.log.commit_seq)

    def _find(
        self, request: Request, question: ScanRequest, ranges: list[tuple[bytes, bytes]]
    ) -> None:
        """Look for keys to delete in the first of these ranges."""
        then = partial(self._erase, request, question, ranges[1:])
        if not ranges:
            return then({"items": [], "next": None})
        start, end = ranges[0]
        return self._scans.scan(replace(question, start=start, end=end), then, request.deadline_ns)

    def _erase(
        self, request: Request, question: ScanRequest, rest: list[tuple[bytes, bytes]],
        page: dict[str, Any] | BusKVError,
    ) -> None:  # fmt: skip
        """Delete the keys of the first page that has any, as one request. `rest`: the ranges behind that of `page`."""
        if isinstance(page, BusKVError):
            return request.respond(page)
        if rest and not page["items"] and page["next"] is None:
            # Not at once: there may be thousands of empty ranges.
            return self._erasing.append(partial(self._find, request, question, rest))
        batch = erasing(question, {**page, "next": rest[0][0]} if rest else page)
        batch.traces = [(0, len(batch), request.trace)] if request.trace else []
        may_be_gained = len(batch) > 1 and bool(self.store.inherited)
        answer = partial(_answer_erased, question, may_be_gained, request.respond)
        deletion = replace(request, batch=batch, raw=batch.encode(), respond=answer, question=None)
        return self.submit(deletion)

    # ---- ranges ----

    def change_ranges(
        self, change: RangesChange, then: Callable[[BusKVError | None], None]
    ) -> None:
        """Log a loss and a gain, as the active primary. `then` is called when both are in effect, or with a failure."""
        self.store.change_ranges(change)
        self.when_changed(then)

    def when_changed(self, then: Callable[[BusKVError | None], None]) -> None:
        """Call when the changes of ranges that the log has are committed, what they gain is served, and what they
        give is a part."""

        def on_commit(failure: BusKVError | None) -> None:
            if failure is not None:
                return then(failure)
            if self.log.progress is not None:
                self.log.progress.keep_alive()  # the other replicas flush once they know
            return self._soon.append(when_served)  # answers come before entries are applied

        def when_served() -> None:
            ranges = self.store.ranges
            if ranges.stale & (ranges.committed | ranges.handed.ranges):
                return self.store.flusher.barrier(partial(then, None))
            return then(None)

        deadline_ns = self.log.now_ns + self._knobs.answer_within_ms * MILLISECOND_NS
        self.log.confirm("quorum", deadline_ns, on_commit, None, self.log.last[1])

    # ---- the turn ----

    def note_fetch(self) -> None:
        """Another replica is fetching the log or a snapshot; while it does, the log does not leave it behind."""
        patience_ns = FETCH_TRIES * self._knobs.snapshot_retry_ms * MILLISECOND_NS
        self._fetched_until_ns = self.log.now_ns + patience_ns

    def make_due(self) -> None:
        """What this turn says is about to leave: what was to be done soon is due."""
        self._due += self._soon
        self._soon = []

    @property
    def is_settled(self) -> bool:
        """Nothing is left for `settle`."""
        return not self._due and self.log.is_settled

    def settle(self) -> None:
        """Apply what is committed and do the postponed work, before the replica is used again."""
        self.log.settle()
        if self._due:
            due, self._due = self._due, []
            for work in due:
                work()

    def end_turn(self) -> Trim | None:
        """Ask the disk for what was missed in this turn, flush what is due; what the log may forget."""
        log = self.log
        self.make_due()
        self.store.end_turn(log.is_active)
        log.discarded.tell_if_due()
        return self.store.flusher.trim(log.others_have, log.now_ns < self._fetched_until_ns)

    def next_deadline_ns(self) -> int:
        """NEVER_NS: nothing is to be done unless something comes."""
        if self._soon or self._erasing:
            return self.log.now_ns  # work that was postponed while the replica settled
        expiry_ns = self._expiry.next_ns() if self.log.is_active else NEVER_NS
        return min(self.log.next_deadline_ns(), self.store.next_deadline_ns(), expiry_ns)

    @property
    def is_waiting(self) -> bool:
        """Whether an answer waits for the log, for other replicas or for the disk."""
        is_soon = bool(self._soon or self._due or self._erasing)
        return self.log.waiting_count > 0 or self.store.is_waiting or is_soon

    def on_deadline(self, now_ns: int) -> None:
        self.log.on_deadline(now_ns)
        self.store.on_deadline(now_ns)
        steps, self._erasing = self._erasing, []
        for step in steps:
            step()
        if self.log.is_active:
            self._expiry.expire()


def _answer_all(
    respond: Callable[[Any], None], reply: BatchReply, result: BatchReply | BusKVError
) -> None:
    """A write at ALL that came no further than to a majority is told what was met, operation by operation."""
    if isinstance(result, ConsistencyNotMet):
        _note_not_met(reply, result.message)
        result = reply
    respond(result)


def _answer_erased(
    request: ScanRequest, may_be_gained: bool, respond: RespondPage, reply: BatchReply | BusKVError
) -> None:
    respond(erased(request, reply, may_be_gained))


def _note_not_met(reply: BatchReply, reason: str) -> None:
    for i, outcome in enumerate(reply.outcomes):
        version = reply.version(i)
        if outcome in b.APPLIED and version is not None:
            message = f"committed at quorum; {reason}"
            failure = ConsistencyNotMet(message, met="quorum", version=list(version))
            reply.failures[i] = failure.to_body()


def _phase(group: Group, node: str) -> float:
    """The node's place among the members and learners of the group, from 0 to 1."""
    nodes = [member.node for member in (*group.members, *group.learners)]
    return nodes.index(node) / len(nodes) if node in nodes else 0.0
