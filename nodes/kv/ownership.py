"""Which tokens a group has. Its log decides that, never the map (R11).

A gain counts from its commit, a loss from its append. A range that is gained again is not served before memory and disk
have forgotten what it had, so it begins empty.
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
        self.served = mark.ranges
        """The tokens that requests may have."""
        self.losses = 0
        """How often `served` has shrunk. A page that was begun before may have lost keys."""
        self._appended: list[RangesChange] = []
        """By this primary, and not committed."""
        self._unflushed: list[tuple[int, Ranges]] = []
        """Committed losses behind the mark, with their seqs."""
        self._dead = mark.dead

    @property
    def version(self) -> int:
        """Of the last change in the primary's log. An order from an older map is refused (H2)."""
        return self._appended[-1].version if self._appended else self.committed_version

    @property
    def stale(self) -> Ranges:
        """Lost tokens of which memory or disk may still have records."""
        stale = self._dead
        for _, lost in self._unflushed:
            stale |= lost
        return stale

    @property
    def is_losing(self) -> bool:
        """Whether a committed loss is not flushed yet. Memory has its records until then, and counts them."""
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
        if lost:
            self._unflushed.append((seq, lost))
        self._update()
        return lost

    def rollback(self) -> None:
        self._appended = []
        self._update()

    def flushed(self, mark: Mark) -> None:
        if self._unflushed or self._dead != mark.dead:
            self._unflushed = [(seq, lost) for seq, lost in self._unflushed if seq > mark.last]
            self._dead = mark.dead
            self._update()

    def _update(self) -> None:
        served = self.committed - self.stale
        for change in self._appended:
            served -= change.lose
        self.losses += (self.served - served) != NO_TOKENS
        self.served = served
