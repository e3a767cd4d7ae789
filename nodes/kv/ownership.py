"""Which tokens a group has. Its log decides that, never the map (R11).

A gain counts from its commit, a loss from its append. A range that is gained again is not served before memory and disk
have forgotten what it had, so it begins empty. A part is not served before the disk has given its rows to the group.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bus_kv.protocol.ranges import NO_TOKENS

if TYPE_CHECKING:
    from bus_kv.core.machine import Mark
    from bus_kv.protocol.messages import RangesChange
    from bus_kv.protocol.ranges import Ranges


class Ownership:
    def __init__(self, mark: Mark) -> None:
        self.committed, self.committed_version = mark.ranges, mark.ranges_version
        self.handed = mark.handed
        """The last committed hand-over."""
        self.served = mark.ranges
        """The tokens that requests may have."""
        self.losses = 0
        """How often `served` has shrunk. A page that was begun before may have lost keys."""
        self._appended: list[RangesChange] = []
        """By this primary, and not committed."""
        self._unflushed: list[tuple[int, Ranges]] = []
        """Committed losses, and gains of parts, behind the mark, with their seqs."""

    @property
    def end(self) -> Ranges:
        """At the end of the primary's log."""
        ranges = self.committed
        for change in self._appended:
            ranges = (ranges - change.lose) | change.gain
        return ranges

    @property
    def last_number(self) -> int:
        """Of the last hand-over in the primary's log."""
        return max([self.handed.number, *[change.hand_over.number for change in self._appended]])

    @property
    def version(self) -> int:
        """Of the last change in the primary's log. An order from an older map is refused (H2)."""
        return self._appended[-1].version if self._appended else self.committed_version

    @property
    def stale(self) -> Ranges:
        """Tokens of which memory or disk may still have lost records, or lack gained ones."""
        stale = NO_TOKENS
        for _, lost in self._unflushed:
            stale |= lost
        return stale

    @property
    def is_changing(self) -> bool:
        """Whether any are stale."""
        return bool(self._unflushed)

    def append(self, change: RangesChange) -> None:
        self._appended.append(change)
        self._update()

    def commit(self, change: RangesChange, seq: int) -> Ranges:
        """Returns the tokens that are lost by it."""
        del self._appended[:1]
        lost = change.lose & self.committed
        self.committed = (self.committed - lost) | change.gain
        self.committed_version = change.version
        if change.hand_over.number:
            self.handed = change.hand_over
        if stale := lost | change.hand_over.ranges:
            self._unflushed.append((seq, stale))
        self._update()
        return lost

    def rollback(self) -> None:
        self._appended = []
        self._update()

    def flushed(self, mark: Mark) -> None:
        if self._unflushed:
            self._unflushed = [(seq, lost) for seq, lost in self._unflushed if seq > mark.last]
            self._update()

    def _update(self) -> None:
        served = self.committed - self.stale
        for change in self._appended:
            served -= change.lose
        self.losses += (self.served - served) != NO_TOKENS
        self.served = served
