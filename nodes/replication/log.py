"""One node's copy of the replicated log of one group: what of it is committed, and its part in the epoch (R1–R8).

Theory of operation. A copy is in one epoch at a time, the one that it has promised. As the primary it puts records at
the end of the log: the entries of a turn go to its own disk and, at once, to the other copies; `Progress` counts how
far their durable logs match, and what W members have is committed. As a backup (`Follower`) it takes entries whose
predecessor it has (R2), fetches what it missed (`CatchUp`), truncates what conflicts, and acknowledges what is durable.
Committed entries are applied to the state machine, in order, each once; everything beyond is in the `Tail`.

A primary serves only while ACTIVE: its opening entry is durable on W members and it knows that the map names its
(epoch, token) ACTIVE. It gets there by `open` and `activate`, and leaves by `promise`. It never resumes an epoch (R7).
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import EntryRow, ReplicaRow, Truncation
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import (
    BusKVError,
    ConsistencyNotMet,
    MalformedRequest,
    NotPrimary,
    OutcomeUnknown,
    ShardUnavailable,
)
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.entry import ALONE, DISCARDED, OPENING, Entry, Record, decode_entry
from bus_kv.protocol.shard_map import Member, group_to_document
from nodes.replication.discarded import ROLLED_BACK, Discarded
from nodes.replication.follower import Follower
from nodes.replication.local_log import LocalLog
from nodes.replication.progress import Progress
from nodes.replication.status import LEADING, Status
from nodes.replication.waiters import Waiters, Waiting

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Mark
    from bus_kv.knobs import Knobs
    from bus_kv.protocol.shard_map import Group
    from nodes.replication.local_log import Environment, StateMachine

ANY_ROUND = 2**62
NOT_KNOWN_SEQ = 2**62


class ReplicatedLog(LocalLog):
    def __init__(
        self, group: Group, own: Member, applied: Mark, machine: StateMachine, knobs: Knobs,
        entry_bytes_max: int, environment: Environment,
    ) -> None:  # fmt: skip
        super().__init__(group, own, applied, machine, knobs, entry_bytes_max, environment)
        self.progress: Progress | None = None
        """Set while this is the primary of the promised epoch."""
        self.follower = Follower(self, self.promise)
        self.catch_up = self.follower.catch_up
        self.discarded = Discarded(self, self._ask_primary)
        self._ahead_ms = 0
        """How far the clock of the own epoch is ahead of the machine's time."""
        self._undecided = 0
        """Entries at the end of the tail that records may still join."""
        self._handed: deque[tuple[int, int, tuple[int, str]]] = deque()
        """(last seq, truncations, promise) of what the disk is making durable."""
        self._on_opened: Callable[[], None] | None = None
        self._ones, self._writes, self._reads, self._alls = (Waiters() for _ in range(4))
        self._queues = (self._ones, self._writes, self._reads, self._alls)

    @property
    def primary(self) -> str:
        """The primary of the promised epoch, if it is known."""
        return self.follower.primary if self.progress is None else self.node

    def _ask_primary(self, fields: dict[str, Any], then: Callable[[dict[str, Any]], None]) -> None:
        self.environment.call(self.primary, fields, then)

    # ---- life cycle ----

    def restore(self, row: ReplicaRow) -> None:
        """Take up what the disk remembers, before `replay`."""
        self.promised = self.durable_promise = (row.promised_epoch, row.promised_token)
        self.opened_epoch, self.base_seq = row.opened_epoch, row.base_seq
        if row.base_seq:
            self.whole_seq = NOT_KNOWN_SEQ

    def succeed(self, old: ReplicatedLog, base_seq: int) -> None:
        """Take the place of a learner's log that is thrown away; what it promised stays promised (R1)."""
        old.catch_up.stop()  # a late answer does not concern this log
        self.promised, self.durable_promise = old.promised, old.durable_promise
        self.opened_epoch, self.base_seq = old.opened_epoch, base_seq
        self.members_for_all = old.members_for_all
        self.fully_replicated_seq = old.fully_replicated_seq
        if old.last[1] > old.commit_seq or old.discarded.is_due:
            # Entries at its end may be committed elsewhere.
            self._rows.append(Truncation(self.group.id, old.commit_seq))
            self.discarded.found()
        self._rows.append(Truncation(self.group.id, 0, keep=False))
        self._row_changed = True

    def promise(self, epoch: int, token: str) -> None:
        """Take part in nothing older from now on. It has to be durable before it is answered (R1)."""
        assert (epoch, token) == self.promised or epoch > self.promised[0], "R1: promises only grow"
        if (epoch, token) != self.promised:
            self.promised = (epoch, token)
            self.follower.begin_epoch()
            self.needs_snapshot = False
            self.catch_up.stop()
        self.step_down("the group is changing its configuration")
        self.status = Status.PROMISED
        self._row_changed = True

    def step_down(self, reason: str) -> None:
        """No longer part of the epoch. What its primary has not committed may be truncated."""
        if self.status is Status.ACTIVE:
            self.follower.fresh_ns = self.fresh_ns
        if self.progress is not None:
            self._close_entries()
            self.progress = self._on_opened = None
        self.fail_waiting(reason)
        if self.status in LEADING or self.status is Status.FOLLOWING:
            self.status = Status.RESTARTED

    def open(
        self, group: Group, time_ms: int, opened: Callable[[], None] | None = None,
        is_agreed: bool = False,
    ) -> None:  # fmt: skip
        """Begin `group.epoch` as its primary with an opening entry; at most once per epoch (step 3, R7).

        Its clock begins at `time_ms`. `is_agreed`: a majority of clocks show that; then a log that is too far ahead of
        it goes back to it (R5). `opened` is called once that entry is durable on W of its members.
        """
        assert group.epoch > self.opened_epoch, "R7: an epoch is opened once"
        self.promise(group.epoch, group.token)
        self.group = group
        self.opened_epoch = group.epoch
        self.status = Status.OPENING
        self._ahead_ms = time_ms - self.now_ns // 1_000_000
        if is_agreed and self.time_ms - time_ms > self.knobs.clock_skew_max_ms:
            self.time_ms = time_ms
        self.append(Record(OPENING, group_to_document(group), decided=group), 0)
        self.progress = Progress(group, self.node, self.knobs, self.last[1])
        self.progress.fully_replicated_seq = self.fully_replicated_seq
        self._on_opened = opened

    @property
    def has_followed(self) -> bool:
        """A backup, or one that was in this life and waits for the next primary: what is committed here was all of it
        not long ago, and an answer at ONE says how long."""
        return self.status in (Status.FOLLOWING, Status.PROMISED) and self.follower.fresh_ns > 0

    @property
    def is_active(self) -> bool:
        """Whether it serves."""
        return self.status is Status.ACTIVE

    @property
    def is_opened(self) -> bool:
        """The opening entry is durable on W members: the map may say ACTIVE."""
        progress = self.progress
        if progress is None or self.status is Status.OPENING:
            return False
        return progress.quorum(progress.match) >= progress.opening

    def activate(self, group: Group) -> None:
        """The map says that this attempt is ACTIVE: serve (step 4)."""
        assert self.is_opened, "step 4: serve only after the opening entry is durable on W members"
        assert (group.epoch, group.token) == self.promised, "step 4: only the own attempt counts"
        assert self.progress is not None
        self.group = self.progress.group = group
        self.status = Status.ACTIVE
        self._row_changed = True  # what it knows to be ACTIVE, the disk remembers (R10)
        self._on_opened = None
        self._release()
        self.settle()
        assert self.commit_seq >= self.progress.opening, "R5: reads begin at the opening entry"

    @property
    def fresh_ns(self) -> int:
        """When, by the own clock, all that was committed anywhere was committed here."""
        progress = self.progress
        if progress is not None and self.is_active and self._committed_seq >= progress.opening:
            return progress.confirmed_ns(self.now_ns)
        return self.follower.fresh_ns

    @property
    def age_ms(self) -> int:
        """How long ago that was; never less than the truth."""
        return self.ms_since(self.fresh_ns)

    def ms_since(self, ns: int) -> int:
        """Rounded up."""
        return -(-(self.now_ns - ns) // MILLISECOND_NS)

    def commit_soon(self, seq: int) -> None:
        assert seq <= self.durable_seq, "R3: nothing is committed without the own disk"
        # If entries already wait to be applied, the time from before these stays.
        if self._committed_seq <= self.commit_seq < seq:
            self.uncommitted_ns = self.fresh_ns
        super().commit_soon(seq)

    # ---- the primary's records ----

    @property
    def clock_ms(self) -> int:
        """Log time now: it goes on from where the epoch began, whatever the system's clock is set to meanwhile."""
        return max(self.time_ms, self.now_ns // 1_000_000 + self._ahead_ms)

    def ns_at(self, time_ms: int) -> int:
        """When the machine's time is, by which log time has come so far."""
        return (time_ms - self._ahead_ms) * 1_000_000

    def append(self, record: Record, size: int) -> int:
        """Put a record of `size` bytes at the end of the log; the first seq that it takes. Records of one turn share an
        entry, unless they are of a kind that stands alone."""
        self.time_ms = self.clock_ms
        held = self.tail.entries[-1] if self._undecided else None
        if (
            held is None
            or held.entry.records[-1].kind in ALONE
            or record.kind in ALONE
            or held.entry.time_ms != self.time_ms
            or held.size + size > self.entry_bytes_max
        ):
            epoch, first = self.epoch, self.last[1] + 1
            entry = Entry(self.group.id, epoch, first, first - 1, self.last, self.time_ms)
            held = self.tail.append(entry, 0)
            self._undecided += 1
        first = held.entry.last + 1
        held.entry.records.append(record)
        held.entry.last += record.seqs
        held.size += size
        self.tail.bytes += size
        return first

    def _close_entries(self) -> None:
        """What was appended since the last turn leaves, to the disk and to the other copies."""
        entries = self.tail.entries
        for at in range(len(entries) - self._undecided, len(entries)):
            entry = entries[at].entry
            body = entry.encode()
            self._rows.append(EntryRow(self.group.id, entry.last, entry.epoch, body))
            if self.progress is not None:
                self.progress.send_entry(entry.previous, body)
        self._undecided = 0

    def take_rows(self) -> tuple[list[EntryRow | Truncation], ReplicaRow | None]:
        """What the disk has to do, in one transaction; when there is anything, `on_durable` follows once."""
        if self._undecided:
            self._close_entries()
        rows, self._rows = self._rows, []
        row = self.row() if self._row_changed else None
        self._row_changed = False
        if rows or row:
            self._handed.append((self.last[1], self._truncations, self.promised))
        return rows, row

    def take_messages(self) -> list[dict[str, Any]]:
        """What the primary publishes to the other copies: nothing of an epoch before its opening is durable.

        What only some of them need is told to these.
        """
        if self.progress is None or self.status is Status.OPENING:
            return []
        question = self.progress.take_question(self.now_ns)
        if question is not None:
            for node in question[0]:
                self.environment.tell(node, question[1])
        return self.progress.take_messages(
            self.now_ns, self.last, self._committed_seq, self.entry_bytes_max
        )

    def on_durable(self) -> bool:
        """The oldest append is durable. Returns whether the turn has to check the log."""
        seq, truncations, self.durable_promise = self._handed.popleft()
        if truncations == self._truncations:
            # Else the log was truncated since, and how far it is durable the next one will tell.
            self.durable_seq = seq
        if self.progress is None:
            return self.follower.acknowledge()
        is_opened = self.status is Status.OPENING and self.durable_seq >= self.progress.opening
        if is_opened:
            self.status = Status.OPENED
        self.progress.match[self.node] = self.durable_seq
        return self._release() or is_opened

    def on_answer(self, fields: dict[str, Any]) -> bool:
        """A copy of the own epoch tells how far it matches and which read index round it has seen. Returns
        whether the turn has to check the log."""
        progress = self.progress
        if progress is None or (fields["epoch"], fields["token"]) != self.promised:
            return False
        if not progress.on_answer(fields, self.now_ns):
            return False
        return self._release() or progress.next_ns() <= self.now_ns

    def _release(self) -> bool:
        """Commit entries and answer requests where that is possible now. Returns whether there were answers: they may
        lead to further requests to this log."""
        progress = self.progress
        assert progress is not None
        is_told = False
        if self._on_opened is not None and self.is_opened:
            opened, self._on_opened, is_told = self._on_opened, None, True
            opened()
        if self.status is not Status.ACTIVE:
            return is_told
        # Not beyond the own disk (R3): so this disk alone has all that was acknowledged, and the state never holds more
        # than the log beside it.
        seq = min(progress.quorum(progress.match), self.durable_seq)
        if seq >= progress.opening:
            self.commit_soon(seq)
        if self._ones:
            is_told |= self._ones.release(self.durable_seq, ANY_ROUND)
        if self._writes:
            is_told |= self._writes.release(self._committed_seq, ANY_ROUND)
        if self._reads:
            rounds = progress.quorum(progress.rounds)
            is_told |= self._reads.release(self._committed_seq, rounds)
        all_seq = min(self._committed_seq, progress.all(progress.match))
        if (
            all_seq > self.fully_replicated_seq
            and len(progress.group.members) >= self.members_for_all
        ):
            self.fully_replicated_seq = progress.fully_replicated_seq = all_seq
        if self._alls:
            is_told |= self._alls.release(all_seq, progress.all(progress.rounds))
        return is_told

    # ---- answers ----

    def when(
        self, level: str, deadline_ns: int, respond: Callable[[Any], None], reply: Any
    ) -> None:
        """Answer when the log, as it is now, is as durable as asked for (R4)."""
        queue = {"one": self._ones, "quorum": self._writes, "all": self._alls}[level]
        queue.add(Waiting(self.last[1], 0, deadline_ns, respond, reply, False))

    def begin_round(self, level: str) -> int:
        """Have the members confirm at the end of this turn; the number of the round, 0 when a read needs none."""
        progress = self.progress
        if level == "one" or progress is None or len(progress.group.members) == 1:
            return 0
        return progress.want_round(of_all=level == "all")

    def confirm(
        self, level: str, deadline_ns: int, respond: Callable[[Any], None], reply: Any,
        seq: int, is_read: bool = True, round: int = 0,
    ) -> None:  # fmt: skip
        """Answer once `seq` is committed and so many members have confirmed, in a round that begins after now, that no
        later epoch can have begun (R5); or in `round`, which `begin_round` gave to the request.

        `is_read` False: the answer tells of a write's outcome.
        """
        if level == "one":
            return respond(reply)
        progress = self.progress
        if progress is None or not self.is_active:
            return respond(NotPrimary(f"group {self.group.id} has another primary; read the map"))
        if len(progress.group.members) == 1:
            if seq <= self.commit_seq:
                return respond(reply)
            # A single member confirms its own reads. Writes and reads are answered in one order.
            self._writes.add(Waiting(seq, 0, deadline_ns, respond, reply, is_read))
            return None
        queue = self._alls if level == "all" else self._reads
        new_round = 0 if round else progress.want_round(of_all=level == "all")
        queue.add(Waiting(seq, round or new_round, deadline_ns, respond, reply, is_read))
        if round and len(queue) == 1:
            self._release()  # while the disk was read, the members may all have confirmed
        return None

    def fail_waiting(self, reason: str) -> None:
        """Answer all that waits: its outcome is for the next epoch to tell."""
        self._machine.rollback(reason)
        for queue in self._queues:
            for waiting in queue.take_all():
                waiting.respond(_failure(waiting, self.group.id, reason))

    @property
    def others_have(self) -> int:
        """Up to where every other copy of the epoch has the log."""
        return min(self.progress.match.values()) if self.progress else self.commit_seq

    # ---- what was truncated ----

    def truncate(self, count: int) -> None:
        super().truncate(count)
        self.discarded.found()

    def note_discarded(self, bodies: list[bytes], reply: Callable[[dict[str, Any]], None]) -> None:
        """Tell every copy, by a record, which entries were taken out of one; answered once that is committed, with
        what is lost indeed. Raises MalformedRequest."""
        entries = [decode_entry(body) for body in bodies]
        lost = [at for at, entry in enumerate(entries) if self._is_lost(entry)]
        noted = {"type": "noted", "lost": lost}
        if not lost:
            return reply(noted)

        def respond(result: dict[str, Any] | BusKVError) -> None:
            reply({"type": "refused"} if isinstance(result, BusKVError) else result)

        record = Record(DISCARDED, [bodies[at] for at in lost])
        record.decided = self._machine.read(record, 0, 0, 0)
        self.append(record, sum([len(bodies[at]) for at in lost]))
        deadline_ns = self.now_ns + self.knobs.answer_within_ms * MILLISECOND_NS
        return self.when("quorum", deadline_ns, respond, noted)

    def _is_lost(self, entry: Entry) -> bool:
        if entry.epoch >= self.group.epoch or entry.group != self.group.id:
            raise MalformedRequest("such an entry cannot have been discarded")
        return (
            entry.records[0].kind not in ALONE
            and self.write_status((entry.epoch, entry.first)) == ROLLED_BACK
        )

    # ---- the turn ----

    def next_deadline_ns(self) -> int:
        """NEVER_NS: nothing is to be done unless something comes."""
        is_leading = self.progress is not None and self.status is not Status.OPENING
        return min(
            self._ones.next_ns, self._writes.next_ns, self._reads.next_ns, self._alls.next_ns,
            self.catch_up.next_ns(), self.discarded.next_ns(),
            self.progress.next_ns() if self.progress is not None and is_leading else NEVER_NS,
        )  # fmt: skip

    @property
    def waiting_count(self) -> int:
        return sum(map(len, self._queues))

    def on_deadline(self, now_ns: int) -> None:
        for queue in self._queues:
            for waiting in queue.take_late(now_ns):
                waiting.respond(self._late(waiting, is_all=queue is self._alls))
        self.catch_up.on_deadline(now_ns)

    def _late(self, waiting: Waiting[Any], is_all: bool) -> BusKVError:
        if not is_all or waiting.seq > self.commit_seq:
            return _failure(waiting, self.group.id, "too few members answer")
        lacks = "confirms; read with quorum" if waiting.is_read else "has it"
        return ConsistencyNotMet(f"not every member {lacks}", met="quorum")


def _failure(waiting: Waiting[Any], group: str, reason: str) -> BusKVError:
    if waiting.is_read:
        return ShardUnavailable(f"group {group}: {reason}; send it again")
    return OutcomeUnknown(f"{reason}; send it again with the same request_id")
