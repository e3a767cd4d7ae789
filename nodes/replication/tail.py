"""The uncommitted end of a group's log in memory: what is decided or received and not known to be committed.

Everything below its base is committed and the same in every log that matters; so all truncating and matching happens
here. An entry is identified by its end, (epoch, seq): two logs that have an entry with the same end are equal up to it
(R2).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bus_kv.protocol.entry import Entry

Position: TypeAlias = tuple[int, int]
"""(epoch, last seq) of an entry: the end of a log, or a place between two entries."""


@dataclass(slots=True)
class Held:
    """An entry of the tail."""

    entry: Entry
    size: int
    """Bytes of its records."""

    @property
    def end(self) -> Position:
        return self.entry.epoch, self.entry.last


class Tail:
    def __init__(self, base: Position) -> None:
        self.base = base
        """End of what is committed."""
        self.entries: deque[Held] = deque()
        self.bytes = 0

    @property
    def end(self) -> Position:
        return self.entries[-1].end if self.entries else self.base

    def append(self, entry: Entry, size: int) -> Held:
        held = Held(entry, size)
        self.entries.append(held)
        self.bytes += size
        return held

    def take_committed(self, seq: int) -> Iterator[Held]:
        """Remove and yield the entries up to a seq that is known to be committed."""
        while self.entries and self.entries[0].entry.last <= seq:
            held = self.entries.popleft()
            self.bytes -= held.size
            self.base = held.end
            yield held

    def find(self, position: Position) -> int | None:
        """How many entries lie before a place in the log; None when no entry of this log ends there.

        Places below the base are told as 0: what is committed is part of every log that may be compared with this one.
        """
        if position == self.end:
            return len(self.entries)
        if position[1] < self.base[1] or position == self.base:
            return 0
        ends = (i for i, held in enumerate(self.entries, 1) if held.end == position)
        return next(ends, None)

    def before(self, position: Position) -> Position:
        """The last place of this log that is not beyond `position` in either epoch or seq, but never below the base."""
        for held in reversed(self.entries):
            if held.end[0] <= position[0] and held.end[1] <= position[1]:
                return held.end
        return self.base

    def truncate(self, count: int) -> list[Entry]:
        """Keep the first `count` entries; returns those that are gone."""
        gone: list[Entry] = []
        while len(self.entries) > count:
            held = self.entries.pop()
            self.bytes -= held.size
            gone.append(held.entry)
        gone.reverse()
        return gone
