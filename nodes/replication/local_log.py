"""One node's log of one group: its entries, its promise, and how far it is durable and committed.

Operations are numbered by seq, and an entry holds one or more of them. These seqs are always in order:

    applied_seq  <=  commit_seq   <=  durable_seq  <=  last[SEQ]
    (in the store)   (committed)      (on this disk)   (appended)

This module has the state that both roles share. log.py adds the primary's role, follower.py that of a follower.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Protocol, TypeAlias

from msgspec import Struct

from bus_kv.core.disk import EntryRow, QueryDisk, ReplicaRow, Truncation, Watermark
from bus_kv.knobs import Knobs
from bus_kv.protocol.codec import EPOCH, SEQ, TraceContext
from bus_kv.protocol.entry import OPENING, WRITE, LogEntry, LogRecord, decode_entry
from bus_kv.protocol.messages.base import Ask
from bus_kv.protocol.messages.replication import RollbackEvent, ToReplica
from bus_kv.protocol.shard_map import Group, GroupState, Member
from nodes.replication.lease import ReadLease

Position: TypeAlias = tuple[int, int]
"""(epoch, last seq) of an entry. Two logs that share a position are equal up to it: an epoch has one primary, which
writes each seq once, and a replica appends an entry only after its predecessor (R2)."""

UNKNOWN_SEQ = 2**62
JOINED_BYTES_MAX = 256 << 10
"""A follower applies consecutive entries as one, up to this size. A flush cannot end within them."""
NOT_PRIMARY = "this replica is not the primary"


class Status(StrEnum):
    NO_ROLE = "restarted"
    """No role, after a restart or after stepping down. Heartbeats report both as "restarted"."""
    PROMISED = "promised"
    """Sealed: refuses all older epochs (R1)."""
    FOLLOWING = "following"
    """Follower or learner of the promised epoch."""
    OPENING = "opening"
    """Primary whose opening entry is not on its disk yet."""
    OPENED = "opened"
    """Primary whose opening entry is on its own disk. It replicates the entry, sends the reply "opened" once a
    majority has it, and waits for the map to say ACTIVE."""
    ACTIVE = "active"
    """Primary that serves requests."""


LEADING = (Status.OPENING, Status.OPENED, Status.ACTIVE)


class StateMachine(Protocol):
    """The log's view of the store."""

    def read(self, record: LogRecord, epoch: int, first: int, time_ms: int) -> Any:
        """Decode a received record for `record.decoded`. Raises MalformedRequest if it could not be applied."""

    def is_ready_for(self, entry: LogEntry) -> bool:
        """Return False if the entry needs data that this node does not have yet. Raises MalformedRequest."""

    def apply(self, entry: LogEntry, lineage: Sequence[Position]) -> None:
        """Apply a committed entry. `lineage` must be persisted with it."""

    def rollback(self, reason: str) -> None:
        """Forget uncommitted records, because they may be truncated."""


@dataclass(slots=True)
class Environment:
    """The log's access to disk, clock and bus."""

    query_disk: QueryDisk
    clock: Callable[[], int]
    """Return the time of the current step, in nanoseconds."""
    send: Callable[[str, ToReplica], None] = lambda _node, _notice: None
    """Send a one-way message to a node at the end of the turn."""
    request: Ask = lambda _node, _request, _on_reply: None
    """Send a request to a node. The reply may never arrive."""
    start_snapshot: Callable[[Member], None] = lambda _source: None
    announce: Callable[[RollbackEvent], None] = lambda _event: None
    """Publish a failover event of the group."""
    trace: Callable[[str, TraceContext], None] = lambda _name, _context: None
    """Start a span that ends when this turn's entries are durable."""
    amnesia: Container[str] = ()
    """The groups in which this node has amnesia."""


class TailEntry(Struct):
    entry: LogEntry
    size: int
    """Bytes of its records."""
    end: Position


class Tail:
    """The entries after `base`, the last applied position. Only these can differ between replicas."""

    def __init__(self, base: Position) -> None:
        self.base = base
        self.entries: deque[TailEntry] = deque()
        self.bytes = 0

    def count_up_to(self, position: Position) -> int | None:
        """Return the number of entries up to `position`, or None if no entry ends there."""
        if self.entries and position == self.entries[-1].end:
            return len(self.entries)
        if position[SEQ] < self.base[SEQ] or position == self.base:
            return 0  # committed entries are the same in every log
        return next((i for i, item in enumerate(self.entries, 1) if item.end == position), None)

    def at_or_before(self, position: Position) -> Position:
        """Return the last position whose epoch and seq do not exceed `position`, or else the base."""
        for item in reversed(self.entries):
            if item.end[EPOCH] <= position[EPOCH] and item.end[SEQ] <= position[SEQ]:
                return item.end
        return self.base


class LocalLog:
    """The entries and the promise. Changes are in memory at once, and on disk only after the turn's write.

    So whatever leaves this node must rest on `durable_seq` and `durable_promise`, not on `last` and `promised`.
    """

    def __init__(
        self,
        group: Group,
        own: Member,
        applied: Watermark,
        store: StateMachine,
        knobs: Knobs,
        entry_bytes_max: int,
        environment: Environment,
    ) -> None:
        self.group = group
        self.own, self.node, self.incarnation = own, own.node, own.incarnation
        self.knobs, self.entry_bytes_max, self.environment = knobs, entry_bytes_max, environment
        self._store = store

        self.clock = environment.clock

        self.status = Status.NO_ROLE
        self.is_active = False
        """Whether the status is ACTIVE."""
        self.promised = self.durable_promise = (0, "")
        """(epoch, nonce)."""
        self.opened_epoch = 0
        """The last epoch in which this replica was the primary."""
        self.lease = ReadLease(environment.clock())

        self.tail = Tail((applied.epoch, applied.last))
        self.last = self.tail.base
        """The position of the last entry."""
        self.applied_seq = self.commit_seq = self.durable_seq = applied.last
        self.apply_ns = 0
        """If not 0, committed entries may wait until this time, unless the replica is used."""
        self.urgent_seq = 0
        """The end of the last received entry that is not a write. Others wait until it is applied."""
        self.time_ms = self._applied_time_ms = applied.time_ms
        """Log time of the last entry, and of the last applied entry."""
        self.uncommitted_ns = 0
        """A local time at which the next entry to apply was not committed anywhere."""
        self.lineage = [*applied.lineage]
        """Positions of all committed opening entries."""
        self.members_for_all = 1
        """Number of members that ALL requires: the group's factor, or the number of nodes if that is less (R4)."""
        self.fully_replicated_seq = 0
        """Highest seq known to have met ALL."""

        self.base_seq = applied.last
        """Seq after which the log starts; a snapshot contains the rest."""
        self.whole_seq = 0
        """Seq up to which the log must be applied to fill the holes of a snapshot."""
        self.needs_snapshot = False
        """Whether this member cannot catch up from any log. It has to become a learner first, because a member
        never discards entries that it may have acknowledged (R8)."""
        self.blocked_ns = 0
        """Time since which the state machine has not been ready for the next entry, or 0."""
        self.watched_until_ns = 0
        """Until this time, this replica serves watches and asks the primary to announce commits early."""

        self._rows: list[EntryRow | Truncation] = []
        """Disk writes of this turn."""
        self._row_changed = False
        """Whether this turn has to write the `ReplicaRow`."""
        self._truncations = 0

    @property
    def epoch(self) -> int:
        return self.promised[EPOCH]

    @property
    def now_ns(self) -> int:
        return self.clock()

    @property
    def is_learner(self) -> bool:
        """Whether the promised epoch is ACTIVE with this replica as a learner, so no quorum relies on it."""
        current = (self.group.epoch, self.group.nonce) == self.promised
        return current and self.group.state is GroupState.ACTIVE and self.own in self.group.learners

    @property
    def is_whole(self) -> bool:
        """Whether the data is complete. After a snapshot it is not, until the log has filled the holes."""
        return self.applied_seq >= self.whole_seq

    def may_promise(self, epoch: int, nonce: str) -> bool:
        """Return whether an attempt is the promised one or has a higher epoch. Promises only grow (R1)."""
        return (epoch, nonce) == self.promised or epoch > self.promised[EPOCH]

    # ---- startup ----

    def restore(self, row: ReplicaRow) -> None:
        """Load the persistent state. Call this before `replay`."""
        assert self.status is Status.NO_ROLE
        assert not self.tail.entries
        self.promised = self.durable_promise = (row.promised_epoch, row.promised_nonce)
        self.opened_epoch, self.base_seq = row.opened_epoch, row.base_seq
        if row.base_seq:
            self.whole_seq = UNKNOWN_SEQ  # see `Follower._track_freshness`

    def replay(self, row: EntryRow) -> None:
        """Load an entry from disk as uncommitted. Raises ValueError if it is not the next one."""
        assert self.status is Status.NO_ROLE
        entry = decode_entry(row.body)
        if (entry.group, entry.epoch, entry.last) != (row.group, row.epoch, row.last):
            raise ValueError(f"entry {row.last} of group {row.group} does not match its row")
        if entry.previous != self.last:
            raise ValueError(f"the log of group {row.group} has a gap before {entry.first}")
        self._add(entry, len(row.body))
        self.durable_seq = entry.last

    def _add(self, entry: LogEntry, size: int) -> None:
        self.last, self.time_ms = (entry.epoch, entry.last), entry.time_ms
        self.tail.entries.append(TailEntry(entry, size, self.last))
        self.tail.bytes += size

    # ---- entries from another replica ----

    def check_ready(self, entry: LogEntry) -> bool:
        """Return whether the state machine accepts the entry, and update `blocked_ns`. Raises MalformedRequest."""
        is_ready = self._store.is_ready_for(entry)
        if is_ready:
            self.needs_snapshot = False  # it catches up after all
        self.blocked_ns = 0 if is_ready else self.blocked_ns or self.now_ns
        return is_ready

    def append_received(self, entry: LogEntry, body: bytes) -> None:
        """Append another replica's entry, byte for byte. Raises MalformedRequest."""
        assert entry.previous == self.last, "R2: an entry directly follows its predecessor"
        first = entry.first
        for record in entry.records:
            record.decoded = self._store.read(record, entry.epoch, first, entry.time_ms)
            first += record.seqs
        assert first == entry.last + 1, "the records fill the entry's seqs"
        if entry.records[0].kind != WRITE:
            self.urgent_seq = entry.last
        self._add(entry, len(body))
        self._rows.append(EntryRow(self.group.id, entry.last, entry.epoch, body))

    def truncate(self, count: int) -> None:
        """Keep the first `count` entries of the tail. The others conflict with the chosen log (R2)."""
        entries = self.tail.entries
        assert entries[count].entry.first > self.commit_seq, "R2: never truncate below commit_seq"
        assert self.last[EPOCH] <= self.epoch, "R2: a lower epoch never truncates a higher one"
        while len(entries) > count:
            self.tail.bytes -= entries.pop().size
        self.last = entries[-1].end if entries else self.tail.base
        self._rows.append(Truncation(self.group.id, self.last[SEQ]))
        self._truncations += 1
        self.durable_seq = min(self.durable_seq, self.last[SEQ])
        self.time_ms = entries[-1].entry.time_ms if entries else self._applied_time_ms

    # ---- committed entries ----

    def mark_committed(self, seq: int) -> None:
        """Note that the log is committed up to `seq`. Applying is deferred, so that replies leave first."""
        raise NotImplementedError

    def apply_committed(self) -> None:
        """Apply the committed entries. Call this before using the state machine."""
        tail, seq, self.apply_ns = self.tail, self.commit_seq, 0
        while tail.entries and tail.entries[0].entry.last <= seq:
            item = tail.entries.popleft() if self.is_active else self._take_joined(seq)
            entry = item.entry
            assert entry.first == tail.base[SEQ] + 1, "F1: entries are applied in order, each once"
            tail.bytes -= item.size
            tail.base, self._applied_time_ms = item.end, entry.time_ms
            if entry.records[0].kind == OPENING:
                self.lineage.append((entry.epoch, entry.first))
            self._store.apply(entry, self.lineage)
            self.applied_seq = entry.last
        assert tail.entries or tail.bytes == 0
        self.commit_seq = self.applied_seq

    def _take_joined(self, seq: int) -> TailEntry:
        """Remove the oldest entry. Join the received writes up to `seq` to it, to pay the cost of applying once."""
        entries = self.tail.entries
        item = entries.popleft()
        first, size, records = item.entry, item.size, [*item.entry.records]
        # A replayed record is decoded only when it is applied, with the time of its own entry.
        while entries and records[-1].kind == WRITE and records[-1].decoded and size < JOINED_BYTES_MAX:
            following = entries[0].entry
            if following.last > seq or following.records[0].kind != WRITE or not following.records[0].decoded:
                break
            item = entries.popleft()
            size += item.size
            records += following.records
        entry = LogEntry(
            first.group, first.epoch, first.first, item.end[SEQ], first.previous, item.entry.time_ms, records
        )
        return TailEntry(entry, size, item.end)

    def write_status(self, version: Position) -> str:
        """Return the status of a write: "primary", "quorum", "all", "rolled_back" or "unknown" (R4).

        "all" survives the replacement of a member. It reverts to "quorum" only if the primary dies before it has sent
        `fully_replicated_seq` to the others.
        """
        epoch, seq = version
        if epoch == self.group.epoch and self.applied_seq < seq <= self.last[SEQ]:
            return "primary" if seq <= self.durable_seq else "unknown"
        end = self.applied_seq + 1
        for opened_epoch, opening in reversed(self.lineage):
            if opened_epoch == epoch and opening < seq < end:
                return "all" if seq <= self.fully_replicated_seq else "quorum"
            end = opening
        return "rolled_back" if self.group.created <= epoch < self.group.epoch else "unknown"
