"""The log of one group as one node has it: its entries, what it has promised, what is durable here and committed.

It knows no other copy. `ReplicatedLog` adds the part that this copy plays in the epoch.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from bus_kv.core.machine import EntryRow, ReplicaRow, Truncation
from bus_kv.protocol.entry import OPENING, Entry, Record, decode_entry
from bus_kv.protocol.shard_map import (
    GroupState,
    Member,
    group_to_document,
)  # fmt: skip
from nodes.replication.status import Status
from nodes.replication.tail import Tail

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.core.machine import Mark
    from bus_kv.knobs import Knobs
    from bus_kv.protocol.shapes import TraceContext
    from bus_kv.protocol.shard_map import Group
    from nodes.replication.tail import Position

NOT_KNOWN_SEQ = 2**62


class StateMachine(Protocol):
    """What the log knows of the store."""

    def read(self, record: Record, epoch: int, first: int, time_ms: int) -> Any:
        """What a record of another node says, kept in `record.decided`. Raises MalformedRequest when it could not be
        applied here."""

    def is_ready_for(self, entry: Entry) -> bool:
        """False: the entry needs something that this node may get later. Raises MalformedRequest."""

    def apply(self, entry: Entry, lineage: Sequence[Position]) -> None:
        """An entry is committed. `lineage` has the place of every opening entry up to here. A state machine that
        stores the entry stores the lineage, too."""

    def rollback(self, reason: str) -> None:
        """What was appended here and is not committed may be truncated."""


@dataclass(slots=True)
class Environment:
    """The ways out of a log; what comes back is told to the callbacks."""

    ask: Callable[[Any, Any], None]
    """Put a question to the disk."""
    clock: Callable[[], int]
    """The time of the step, in nanoseconds."""
    tell: Callable[[str, dict[str, Any]], None] = lambda _node, _fields: None
    """Send to a node's inbox; what is told in one turn travels together."""
    call: Callable[[str, dict[str, Any], Callable[[dict[str, Any]], None]], None] = (
        lambda _node, _fields, _then: None
    )
    """Ask a node; no answer may ever come."""
    load: Callable[[Member], None] = lambda _source: None
    """Fetch a snapshot from the primary: no log reaches back to where this one ends."""
    announce: Callable[[dict[str, Any]], None] = lambda _event: None
    """Say on the bus what has become of the group."""
    trace: Callable[[str, TraceContext], None] = lambda _name, _context: None
    """A record of a sampled request is at the end of the log: a span of this name lasts until it is durable."""


class LocalLog:
    def __init__(
        self, group: Group, own: Member, applied: Mark, machine: StateMachine, knobs: Knobs,
        entry_bytes_max: int, environment: Environment,
    ) -> None:  # fmt: skip
        """`applied`: up to where the state machine has the log."""
        self.group = group
        self.own, self.node, self.incarnation = own, own.node, own.incarnation
        self.knobs, self.entry_bytes_max, self.environment = knobs, entry_bytes_max, environment
        self._machine = machine
        self.status = Status.RESTARTED
        self.promised: tuple[int, str] = (0, "")
        self.opened_epoch = 0
        self.base_seq = applied.last
        """Where the own log begins, after a snapshot."""
        self.whole_seq = 0
        """Up to here a snapshot may have holes that the log behind it fills. After a restart that is not known: it is
        the end of the primary's log, as soon as that is heard."""
        self.needs_snapshot = False
        """No log reaches back to where this one ends, and a member must not throw its own away: only as a learner."""
        self.blocked_ns = 0
        """Since when the state machine is not ready for the next entry; 0: it is."""
        self.tail = Tail((applied.epoch, applied.last))
        self.commit_seq = applied.last
        self._committed_seq = applied.last
        """Known to be committed: applied when what this turn says has left."""
        self.uncommitted_ns = 0
        """By the own clock, a time at which what is applied next was not committed anywhere."""
        self.durable_seq = applied.last
        self.time_ms = applied.time_ms
        """Log time at the end of the log."""
        self.lineage = [*applied.lineage]
        """(epoch, seq) of every committed opening entry: which epochs are part of the log, and from where."""
        self.members_for_all = 1
        """min(the group's factor, nodes of the map): how many members ALL takes (R4)."""
        self.fully_replicated_seq = 0
        """Up to here every member of an epoch with so many members has had the log, as far as primaries have said."""
        self._base_time_ms = applied.time_ms
        self._rows: list[EntryRow | Truncation] = []
        """What the disk has to do at the end of the turn."""
        self._row_changed = False
        self.durable_promise = (0, "")
        self._truncations = 0

    @property
    def last(self) -> Position:
        """(epoch, seq) of the end of the log, appended or still in memory."""
        return self.tail.end

    @property
    def epoch(self) -> int:
        """The epoch that is promised: records are appended under it."""
        return self.promised[0]

    @property
    def now_ns(self) -> int:
        return self.environment.clock()

    @property
    def is_learner(self) -> bool:
        """A learner of the epoch that it has promised, and that is ACTIVE: nothing it has is counted on."""
        current = (self.group.epoch, self.group.token) == self.promised
        return current and self.group.state is GroupState.ACTIVE and self.own in self.group.learners

    @property
    def is_whole(self) -> bool:
        """Whether what is committed here has no holes."""
        return self.commit_seq >= self.whole_seq

    # ---- the disk ----

    def heard_end(self, seq: int) -> None:
        """The primary's log has come at least so far: no snapshot of it was taken further on before."""
        if self.whole_seq == NOT_KNOWN_SEQ:
            self.whole_seq = seq

    def replay(self, row: EntryRow) -> None:
        """Take an entry from the own disk at start. What of it is committed, the next primary will say.

        Raises ValueError when it is not the one that follows.
        """
        entry = decode_entry(row.body)
        if (entry.group, entry.epoch, entry.last) != (row.group, row.epoch, row.last):
            raise ValueError(f"entry {row.last} of group {row.group} is another one")
        if entry.previous != self.last:
            raise ValueError(f"the log of group {row.group} has a gap before {entry.first}")
        self.tail.append(entry, len(row.body))
        self.time_ms, self.durable_seq = entry.time_ms, entry.last

    def row(self) -> ReplicaRow:
        return ReplicaRow(
            self.group.id, *self.promised, self.opened_epoch, group_to_document(self.group),
            self.base_seq,
        )  # fmt: skip

    # ---- entries of another log ----

    def may_append(self, entry: Entry) -> bool:
        """Raises MalformedRequest."""
        is_ready = self._machine.is_ready_for(entry)
        if is_ready and self.blocked_ns:
            self.needs_snapshot = False  # what it has waited for has come after all
        self.blocked_ns = 0 if is_ready else self.blocked_ns or self.now_ns
        return is_ready

    def append_received(self, entry: Entry, body: bytes) -> None:
        """Put an entry of the primary at the end of the log, the bytes as they came. Raises MalformedRequest."""
        first = entry.first
        for record in entry.records:
            record.decided = self._machine.read(record, entry.epoch, first, entry.time_ms)
            first += record.seqs
        self.tail.append(entry, len(body))
        self.time_ms = entry.time_ms
        self._rows.append(EntryRow(self.group.id, entry.last, entry.epoch, body))

    def truncate(self, count: int) -> None:
        """Give up the uncommitted entries behind the first `count`: another log was chosen (R2)."""
        gone = self.tail.truncate(count)
        assert gone[0].first > self.commit_seq, "R2: never truncate below commit_seq"
        assert gone[-1].epoch <= self.promised[0], "R2: a lower epoch never truncates a higher one"
        last = self.last[1]
        self._rows.append(Truncation(self.group.id, last))
        self._truncations += 1
        self.durable_seq = min(self.durable_seq, last)
        entries = self.tail.entries
        self.time_ms = entries[-1].entry.time_ms if entries else self._base_time_ms

    # ---- what is committed ----

    def commit_soon(self, seq: int) -> None:
        """Everything up to `seq` is committed. Waiting requests are answered first; `settle` applies the entries."""
        self._committed_seq = max(self._committed_seq, seq)

    @property
    def is_settled(self) -> bool:
        """Nothing is left for `settle`."""
        return self._committed_seq <= self.commit_seq

    def settle(self) -> None:
        """Apply what is committed, before the state machine is used again."""
        if self.is_settled:
            return
        for held in self.tail.take_committed(self._committed_seq):
            entry = held.entry
            if entry.records[0].kind == OPENING:
                self.lineage.append((entry.epoch, entry.first))
            self._base_time_ms = entry.time_ms
            self._machine.apply(entry, self.lineage)
            self.commit_seq = entry.last
        self._committed_seq = self.commit_seq

    def write_status(self, version: Position) -> str:
        """What became of a write: "primary", "quorum", "all", "rolled_back" or "unknown" (R4).

        "all": it has been durable on every member of a configuration with enough members for ALL. The status stays
        "all" when a member is replaced. Only a primary that dies before it tells the others makes it "quorum" again.
        """
        epoch, seq = version
        if epoch == self.group.epoch and self.commit_seq < seq <= self.last[1]:
            return "primary" if seq <= self.durable_seq else "unknown"
        if _is_within(version, self.lineage, self.commit_seq + 1):
            return "all" if seq <= self.fully_replicated_seq else "quorum"
        return "rolled_back" if self.group.created <= epoch < self.group.epoch else "unknown"


def _is_within(version: Position, lineage: Sequence[Position], end: int) -> bool:
    """Whether a write is part of the log in which epochs begin so, and that ends before the seq `end`."""
    epoch, seq = version
    ends = [*(first for _, first in lineage[1:]), end]
    return any(
        [
            own == epoch and first < seq < last
            for (own, first), last in zip(lineage, ends, strict=True)
        ]
    )
