"""The role of a follower or learner.

`Follower` appends the primary's entries, and acknowledges those that are durable and match the primary's log (R1, R2).
`CatchUp` fetches missed entries. `Discarded` reports the entries that a conflict has truncated.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import takewhile

from bus_kv.core.disk import DiscardedRead, EntryRow, Failed, LogPage
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import MalformedRequest
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, TAIL_BYTES_MAX
from bus_kv.protocol.codec import EPOCH, SEQ
from bus_kv.protocol.entry import decode_entry
from bus_kv.protocol.messages import replication
from bus_kv.protocol.messages.base import Refused, Reply, bind
from bus_kv.protocol.messages.replication import Ack, AppendEntries, Fetched, FromPrimary, Noted, ReadIndex
from bus_kv.protocol.shard_map import Member
from nodes.replication.local_log import LEADING, UNKNOWN_SEQ, LocalLog, Position, Status

APPLY_NS = 100 * MILLISECOND_NS
"""Longest time for which a follower puts off applying committed entries. A read applies them at once."""
EARLY_BYTES_MAX = 8 << 20
"""Limit of the entries that are buffered while their predecessors are fetched."""
BLOCKED_RETRY_NS = 100 * MILLISECOND_NS
BLOCKED_NS_MAX = 2 * SECOND_NS
"""Time after which a replica that cannot accept an entry needs a snapshot."""
SHORT_LOG_SEQS = 1000
"""A blocked learner with a shorter log has little to lose, and takes the snapshot at once."""
REPORT_RETRY_NS = 2 * SECOND_NS
VERSIONS_MAX = 100
"""Limit of the versions that a rollback event lists."""


class Follower:
    """Follows the primary of the promised epoch. Its messages may be lost, repeated or reordered.

    An acknowledgement is a promise that a failover will find the entries here. So it covers only what is on this disk
    and is known to equal the primary's log, and none is sent to a primary once a later epoch is promised.
    """

    def __init__(self, log: LocalLog, promise: Callable[[int, str], None]) -> None:
        self._log, self._promise = log, promise
        self.catch_up = CatchUp(log, self.on_fetched)
        self.discarded = Discarded(log, lambda: log.node if log.status in LEADING else self.primary)
        self.primary = self._primary_incarnation = ""
        self.arrived_ns = 0
        """Arrival time of the primary's latest message, in this node's clock."""
        self.fresh_ns = 0
        """Latest time at which this replica is known to have had every committed entry; 0 after a restart."""
        self._first_ack_ns = 0
        """Time of the first acknowledgement. The primary echoes it, which identifies this process's clock."""
        self.begin_epoch()

    def begin_epoch(self) -> None:
        """Forget everything about the previous primary's log."""
        self._matched = 0
        """Seq up to which the local log is known to equal the primary's."""
        self._primary_commit = 0
        self._primary_commit_ns = 0
        """A local time at which nothing after `_primary_commit` was committed."""
        self._primary_sent_ns = 0
        self._round = 0
        """The primary's latest read-index round."""
        self._early: deque[tuple[Position, list[bytes]]] = deque()
        """(previous position, entries) of the messages that arrived before their predecessors."""
        self._early_bytes = 0

    def greet_primary(self) -> None:
        """Request a keepalive if this replica belongs to the group but has not heard from the primary."""
        log, group = self._log, self._log.group
        assert group.primary != log.node
        is_named = log.own in (*group.members, *group.learners)
        if is_named and log.status in (Status.NO_ROLE, Status.PROMISED):
            log.environment.send(group.primary, replication.Here(group.id))

    def on_append(self, message: AppendEntries) -> None:
        """Handle the primary's entries or keepalive. Raises MalformedRequest."""
        if not self._follow(message):
            return
        log, previous, bodies = self._log, message.previous, message.entries
        self._primary_commit = max(self._primary_commit, message.commit)
        self._track_freshness(message)
        is_new_round = message.round > self._round
        self._round = max(self._round, message.round)

        if log.tail.bytes > TAIL_BYTES_MAX and self._is_disk_behind:
            self.acknowledge()
            return
        end = self._append(previous, bodies)
        if end is None:
            self._buffer_early(previous, bodies)
            self.catch_up.start(Member(self.primary, self._primary_incarnation))
        else:
            self._matched = max(self._matched, end[SEQ])
        # More entries will probably follow these. Applying them together is cheaper, unless someone waits for them.
        is_awaited = self.arrived_ns < log.watched_until_ns or log.applied_seq < max(log.urgent_seq, log.whole_seq)
        may_wait = bodies and end and not (is_awaited or log.group.learners)
        apply_ns = log.apply_ns or self.arrived_ns + APPLY_NS
        # After half of that time they are applied with a message, which saves the turn of the timer.
        log.apply_ns = apply_ns if may_wait and apply_ns > self.arrived_ns + APPLY_NS // 2 else 0
        if is_new_round or self._matched <= log.durable_seq:
            self.acknowledge()  # otherwise `ReplicatedLog.on_durable` acknowledges

    @property
    def _is_disk_behind(self) -> bool:
        """Whether more entries must wait for the disk, lest a hung one fill the memory. They are fetched later."""
        log = self._log
        return log.tail.bytes > TAIL_BYTES_MAX and log.durable_seq < log.last[SEQ] and log.status is Status.FOLLOWING

    def on_read_index(self, message: ReadIndex) -> bool:
        """Confirm that no higher epoch is promised. Return whether the end of the turn has work to do."""
        before, became_readable = (self._log.promised, self._log.status), False
        if self._follow(message):
            self._round = max(self._round, message.round)
            became_readable = self.acknowledge()
        return became_readable or before != (self._log.promised, self._log.status)

    def _follow(self, message: FromPrimary) -> bool:
        """Accept the sender as the primary, promising its epoch if that is new (R1). Return False to ignore it."""
        log = self._log
        attempt, primary = (message.epoch, message.nonce), message.primary
        if message.to.get(log.node) != log.incarnation or primary == log.node:
            return False
        if log.promised[EPOCH] < message.begun:
            return False  # this log predates the group: see `Group.begun`
        if attempt != log.promised:
            if not log.may_promise(*attempt):
                log.environment.send(primary, replication.Superseded(log.group.id, log.promised))
                return False
            self._promise(*attempt)  # the seal may not have reached this replica; promising is always safe
        if log.status in LEADING:
            return False
        log.status = Status.FOLLOWING
        self.primary, self.arrived_ns = primary, log.clock()
        self._primary_incarnation = message.to.get(primary, "")
        self._primary_sent_ns = max(self._primary_sent_ns, message.sent_ns)
        return True

    def _append(self, previous: Position, bodies: list[bytes]) -> Position | None:
        """Append entries after `previous` and truncate conflicting ones (R2). Raises MalformedRequest.

        Return the position up to which both logs now match, or None if this log does not contain `previous`.
        """
        log, tail = self._log, self._log.tail
        entries, end = [*map(decode_entry, bodies)], previous
        for entry in entries:
            if entry.group != log.group.id or entry.previous != end:
                raise MalformedRequest(f"entry {entry.first} of {entry.group} does not follow")
            end = (entry.epoch, entry.last)
        if entries and end[EPOCH] > log.promised[EPOCH]:
            raise MalformedRequest("R1: an entry of an epoch that is not promised")
        index = tail.count_up_to(previous)
        if index is None or log.last[SEQ] < log.base_seq:
            return None
        for entry, body in zip(entries, bodies, strict=True):
            if entry.last <= log.applied_seq:
                continue
            if index == len(tail.entries) or tail.entries[index].end != (entry.epoch, entry.last):
                if entry.previous != (tail.entries[index - 1].end if index else tail.base):
                    raise MalformedRequest("an entry starts inside the committed log")
                if entry.first <= log.commit_seq:
                    raise MalformedRequest("an entry differs from the committed log")
                if not log.check_ready(entry):
                    return entry.previous
                if index < len(tail.entries):
                    # The primary's log has every committed entry, so what differs from it was never committed.
                    log.truncate(index)
                    self.discarded.schedule_report()
                log.append_received(entry, body)
            index += 1
        return end

    def acknowledge(self) -> bool:
        """Report the durable, matching part of the log, and commit as much of it as the primary has (R2).

        Return whether the end of the turn has work to do: entries to apply, or the first reads at ONE to serve.
        """
        log = self._log
        if log.status is not Status.FOLLOWING or log.durable_promise != log.promised:
            return False  # after a crash this replica could follow an older primary again (R1)
        now_ns, match, was_readable = log.clock(), min(self._matched, log.durable_seq), self.fresh_ns > 0
        # The primary's commit counts only as far as the logs match. Beyond that this log may have other entries.
        if (commit_seq := min(self._primary_commit, match)) > log.commit_seq:
            log.mark_committed(commit_seq)
        if log.group.id in log.environment.amnesia:
            return log.commit_seq > log.applied_seq  # it may have forgotten the promise of a later epoch (R15)
        self._first_ack_ns = self._first_ack_ns or now_ns
        if match >= self._primary_commit:
            self.fresh_ns = max(self.fresh_ns, self._primary_commit_ns)
        ack = Ack(
            log.group.id,
            *log.promised,
            log.node,
            log.incarnation,
            match,
            self._round,
            self._primary_sent_ns,
            (self._first_ack_ns, now_ns),
            watched=now_ns < log.watched_until_ns,
            lease_ms=0 if log.group.learners and log.is_learner else log.lease.grant(self.arrived_ns),
        )
        log.environment.send(self.primary, ack)
        return (log.commit_seq > log.applied_seq and not log.apply_ns) or (self.fresh_ns > 0 and not was_readable)

    def _track_freshness(self, message: AppendEntries) -> None:
        """Update the record of how fresh and how complete this replica's data is.

        Each side echoes the other's clock: the primary in `seen`, a follower in `primary_sent_ns`. So a replica learns
        the age of its data without synchronized clocks.
        """
        log = self._log
        first_ack_ns, commit_ns = message.seen.get(log.node, (0, 0))
        if first_ack_ns == self._first_ack_ns:
            self._primary_commit_ns = max(self._primary_commit_ns, commit_ns)
        log.fully_replicated_seq = max(log.fully_replicated_seq, message.fully_replicated)
        if log.whole_seq == UNKNOWN_SEQ:
            log.whole_seq = message.previous[SEQ]  # no earlier snapshot has holes after this seq

    # ---- gaps ----

    def _buffer_early(self, previous: Position, bodies: list[bytes]) -> None:
        if bodies:
            self._early.append((previous, bodies))
            self._early_bytes += sum(map(len, bodies))
        if self._early_bytes > EARLY_BYTES_MAX:
            self._early.clear()
            self._early_bytes = 0

    def on_fetched(self, after: Position, bodies: list[bytes]) -> Position | None:
        """Append fetched entries, then the buffered ones that follow them. The result is that of `_append`."""
        end = None if self._is_disk_behind else self._append(after, bodies)
        if end is None:
            return None
        while self._early and (early_end := self._append(*self._early[0])):
            end = max(end, early_end)
            self._early_bytes -= sum(map(len, self._early.popleft()[1]))
        if self._log.status is Status.FOLLOWING:
            self._matched = max(self._matched, end[SEQ])
            self.acknowledge()
        return end


@dataclass(slots=True)
class _Fetching:
    source: Member
    goal: Position | None
    on_reached: Callable[[], None]
    on_failed: Callable[[], None]


class CatchUp:
    """Fetches missing entries from another replica, starting at the last position that both logs share.

    Lagging replicas fetch from the primary; a new primary fetches the newest sealed log. One request is in
    flight at a time.
    """

    def __init__(self, log: LocalLog, append: Callable[[Position, list[bytes]], Position | None]) -> None:
        self._log, self._append = log, append
        self._fetch: _Fetching | None = None
        self._request_number = 0
        """Number of the request in flight. Replies to earlier requests are ignored."""
        self._asked: tuple[_Fetching, Position] | None = None
        """The request that has no reply yet. A repeat keeps its number, because a large reply may only be slow."""
        self._last_when_asked: Position = (0, 0)
        self.retry_ns = NEVER_NS

    def start(
        self,
        source: Member,
        goal: Position | None = None,
        on_reached: Callable[[], None] = lambda: None,
        on_failed: Callable[[], None] = lambda: None,
    ) -> None:
        """Fetch up to `goal`, or to the end of the source's log. Do nothing if that is already in progress."""
        assert self._log.status not in LEADING, "R7: a primary catches up before it opens its epoch"
        if self._fetch is not None and (self._fetch.source, self._fetch.goal) == (source, goal):
            return
        self._fetch = _Fetching(source, goal, on_reached, on_failed)
        if self._log.last[SEQ] < self._log.base_seq:  # emptied, or in the middle of a snapshot
            self._fail(self._fetch)
            return
        self._request(self._fetch, self._log.last)

    def stop(self) -> None:
        self._fetch, self.retry_ns = None, NEVER_NS

    def on_deadline(self, now_ns: int) -> None:
        if self._fetch is not None and self.retry_ns <= now_ns:
            after, asked = self._log.last, self._asked
            if asked and asked[0] is self._fetch and after == self._last_when_asked:
                after = asked[1]  # with slow replies, a search for the shared position would begin again for ever
            self._request(self._fetch, after)

    def _request(self, fetch: _Fetching, after: Position) -> None:
        log = self._log
        if self._asked is None or self._asked[0] is not fetch or self._asked[1] != after:
            self._request_number += 1
        self._asked, self._last_when_asked = (fetch, after), log.last
        self.retry_ns = log.now_ns + log.knobs.pull_retry_ms * MILLISECOND_NS
        request = replication.Fetch(log.group.id, *log.promised, fetch.source.incarnation, after)
        log.environment.request(fetch.source.node, request, bind(self._on_reply, self._request_number, after))

    def _on_reply(self, number: int, after: Position, reply: Fetched | Refused) -> None:
        """Handle the result of `reply_to_fetch`. A refusal is retried at the deadline."""
        log, fetch = self._log, self._fetch
        if number != self._request_number or fetch is None:
            return
        self._asked = None
        if isinstance(reply, replication.Trimmed):
            self._fail(fetch)
        elif isinstance(reply, replication.Elsewhere):
            earlier = log.tail.at_or_before(reply.have)
            if earlier != after:
                self._request(fetch, earlier)
        elif isinstance(reply, replication.Entries):
            end = self._append(after, reply.entries)
            has_all = end is None or end >= reply.last
            if has_all if fetch.goal is None else log.last >= fetch.goal:
                self.stop()
                fetch.on_reached()
            elif log.blocked_ns:
                self.retry_ns = log.now_ns + BLOCKED_RETRY_NS
                is_new = log.is_learner and log.last[SEQ] < SHORT_LOG_SEQS
                if is_new or log.now_ns - log.blocked_ns > BLOCKED_NS_MAX:
                    self._fail(fetch)
            elif reply.entries:
                self._request(fetch, end or log.last)

    def _fail(self, fetch: _Fetching) -> None:
        """Give up: the source has trimmed the entries, or they cannot be applied here."""
        self.stop()
        if fetch.goal is not None:
            fetch.on_failed()
        elif self._log.is_learner:
            self._log.environment.start_snapshot(fetch.source)
        else:
            self._log.needs_snapshot = True


def reply_to_fetch(
    log: LocalLog, attempt: tuple[int, str], after: Position, reply: Reply[Fetched], page: LogPage | Failed
) -> None:
    """Send the result of a `LogRead` to a replica that is catching up. This runs on the source."""
    if isinstance(page, Failed):
        reply(replication.Trimmed() if page.is_damage else Refused(page.reason))  # a snapshot gets past the entry
        return
    if log.promised != attempt:  # the log may have been truncated before the read
        reply(Refused("another epoch has begun"))
        return
    entries = page.entries
    start = decode_entry(entries[0].body).previous if entries else after
    nearest = page.nearest or start
    if nearest == after:
        reply(replication.Entries([entry.body for entry in entries], log.last))
        return
    if nearest[EPOCH] <= after[EPOCH] and nearest[SEQ] <= after[SEQ]:  # the logs diverge before `after`
        reply(replication.Elsewhere(nearest))
        return
    reply(replication.Trimmed())


class Discarded:
    """Reports truncated entries, which stay on disk until the group's log records their rollback.

    An entry is lost once another one is committed at its seq (R2). The replica then sends it to the primary
    (`ReplicatedLog.log_rollback`). After the reply it announces the rollback and deletes the entry.
    """

    def __init__(self, log: LocalLog, primary: Callable[[], str]) -> None:
        self._log, self._primary = log, primary
        self.is_due = False
        """Whether there may be unreported entries."""
        self._reported = 0
        """Row number up to which the next read deletes the entries."""
        self._report_number = 0
        """Number of the report in flight. Replies to earlier reports are ignored."""
        self._retry_ns = 0

    def schedule_report(self) -> None:
        self.is_due, self._retry_ns = True, 0

    def next_ns(self) -> int:
        may_report = self.is_due and self._log.status in (Status.FOLLOWING, Status.ACTIVE)
        return self._retry_ns if may_report else NEVER_NS

    def report_if_due(self) -> None:
        log = self._log
        if self.next_ns() > log.now_ns:
            return
        self._report_number += 1
        self._retry_ns = log.now_ns + REPORT_RETRY_NS
        number, query = self._report_number, DiscardedRead(log.group.id, self._reported, log.entry_bytes_max)
        log.environment.query_disk(query, lambda rows: self._on_rows(number, rows))

    def _on_rows(self, number: int, rows: list[tuple[int, EntryRow]] | Failed) -> None:
        if number != self._report_number or isinstance(rows, Failed):
            return
        log, bodies = self._log, [row.body for _, row in rows]
        self.is_due = bool(rows)
        if replaced := [*takewhile(lambda b: decode_entry(b).first <= log.applied_seq, bodies)]:
            report = replication.RolledBack(log.group.id, *log.promised, replaced)
            on_reply = bind(self._on_reply, number, rows[len(replaced) - 1][0], replaced)
            log.environment.request(self._primary(), report, on_reply)

    def _on_reply(self, number: int, row: int, bodies: list[bytes], reply: Noted | Refused) -> None:
        if number != self._report_number or isinstance(reply, Refused):
            return
        log = self._log
        lost = [decode_entry(bodies[i]) for i in reply.lost if i < len(bodies)]
        if versions := [(e.epoch, seq) for e in lost for seq in range(e.first, e.last + 1)]:
            event = replication.RollbackEvent(
                log.group.id, "rolled_back", log.node, log.epoch, versions[:VERSIONS_MAX], len(versions)
            )
            log.environment.announce(event)
        self._reported, self._retry_ns = row, 0
