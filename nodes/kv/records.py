"""The kinds of log records that the store reads: how a record is read, and what it brings when it is committed."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from bus_kv.core.machine import Mark
from bus_kv.protocol.entry import DISCARDED, OPENING, RANGES, WRITE, decode_entry
from bus_kv.protocol.logged import logged_in, read_write
from bus_kv.protocol.messages import RangesChange, checked_change, checked_group
from bus_kv.protocol.ranges import NO_TOKENS, Ranges
from bus_kv.protocol.shapes import shaped

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.entry import Entry, Record
    from bus_kv.protocol.logged import LoggedBatch
    from bus_kv.protocol.shard_map import Group


@dataclass(slots=True)
class Committed:
    """What the records of one committed entry bring."""

    batches: list[LoggedBatch] = field(default_factory=list)
    discarded: list[LoggedBatch] = field(default_factory=list)
    """Of entries that were taken out of some replica's log."""
    size: int = 0
    end: Mark = field(default_factory=Mark)
    """Where the group stands behind it."""
    opening: Group | None = None
    """The record under which an epoch has begun."""
    change: RangesChange | None = None
    lost: Ranges = NO_TOKENS
    """The tokens that the change has taken from the group."""
    gives: bool = False
    takes: bool = False
    """The change is the loss of a hand-over, or its gain."""

    @property
    def ends_flush(self) -> bool:
        """Rows of the state change their owner here."""
        return bool(self.lost) or self.gives or self.takes


class RecordKind(NamedTuple):
    read: Callable[[Record, int, int, int], Any]
    """What a record says, by its epoch, first seq and time. Raises MalformedRequest when it could not be applied."""
    commit: Callable[[Committed, Record], None]


def _read_discarded(record: Record, _epoch: int, _first: int, _time_ms: int) -> list[LoggedBatch]:
    bodies = shaped(record.header, list[bytes])
    return [logged for body in bodies for logged in logged_in(decode_entry(body))]


def _commit_discarded(committed: Committed, record: Record) -> None:
    committed.discarded += record.decided
    committed.size += sum(map(len, record.header))


def _read_opening(record: Record, _epoch: int, _first: int, _time_ms: int) -> Group:
    return checked_group(record.header)


def _commit_opening(committed: Committed, record: Record) -> None:
    committed.opening = record.decided


def _read_change(record: Record, _epoch: int, _first: int, _time_ms: int) -> RangesChange:
    return checked_change(record.header)


def _commit_change(committed: Committed, record: Record) -> None:
    committed.change = change = record.decided
    if change.hand_over.number:
        committed.gives, committed.takes = bool(change.lose), bool(change.gain)


def part_gained_by(entry: Entry) -> str:
    """Its name; empty if the entry is no gain of a hand-over. Raises MalformedRequest."""
    if entry.records[0].kind != RANGES:
        return ""
    change = checked_change(entry.records[0].header)
    return change.hand_over.part if change.gain and change.hand_over.number else ""


RECORDS = {
    OPENING: RecordKind(_read_opening, _commit_opening),
    WRITE: RecordKind(
        read_write, lambda committed, record: committed.batches.append(record.decided)
    ),
    DISCARDED: RecordKind(_read_discarded, _commit_discarded),
    RANGES: RecordKind(_read_change, _commit_change),
}
