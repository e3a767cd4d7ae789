"""When a record is over, and which records are over next.

A record is absent as soon as log time has reached its `expires_at`, on every replica and without any work. Its EXPIRE,
which follows, is for the history and for the disk. So the primary only has to know what ends next, not everything that
ends: what it has written and the disk does not have, and of what is on disk the first in the order of their ends.
"""

from __future__ import annotations

from collections import deque
from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bus_kv.core.machine import Ended
    from bus_kv.protocol.ranges import Ranges
    from nodes.kv.cache import Writes
    from nodes.kv.lookup import Known

    Ending: TypeAlias = tuple[int, bytes, int, int, int]
    """Of a record: when it ends, its key, seq and epoch, and how long its value is."""

KEPT_SHARE = 16
"""No more than this part of them is kept from a flush: to choose more takes longer than to read them."""
RETRY_MS = 200
NEVER_MS = 2**62


def has_ended(key: bytes, record: Known, time_ms: int, set_back: Sequence[Ended]) -> bool:
    """Whether the lifetime of a record is over at this log time. What had ended before log time was set back stays
    ended."""
    _, epoch, _, ends_ms = record
    return ends_ms is not None and (
        ends_ms <= time_ms
        or any([epoch < p.epoch and ends_ms <= p.time_ms and p.ranges.has(key) for p in set_back])
    )


class Lifetimes:
    """Of one epoch, at its primary."""

    def __init__(self, ahead: int) -> None:
        """`ahead`: about so many of those on disk are known."""
        self.ahead = ahead
        self.forget()

    def forget(self) -> None:
        """The epoch is over, or the disk has gained records."""
        self.is_begun = False
        self._written: list[Ending] = []
        """Not on disk yet: all of them, in a heap."""
        self._stored: deque[Ending] = deque()
        """On disk: those up to `reach`, in order."""
        self.reach: tuple[int, bytes] = (0, b"")
        """(end, key): behind it the disk has to be asked."""
        self._held: list[Ending] = []
        """These have ended, but for a transaction that holds their keys."""
        self._retry_ms = NEVER_MS
        self.ask_ms = 0
        """When the disk may be asked again."""
        self.first_ms = 0
        """No record whose EXPIRE is still to be logged ends before."""

    def begin(self, unflushed: Sequence[Writes], *, is_all: bool) -> None:
        """Take up all writes that are not on disk; `is_all`: nothing is there."""
        self.is_begun = True
        self._written = [ending for writes in unflushed for ending in _endings(writes)]
        heapify(self._written)
        if is_all:
            self.reach = (NEVER_MS, b"")
        self._find_first()

    def add(self, writes: Writes) -> None:
        if self.is_begun:
            for ending in _endings(writes):
                heappush(self._written, ending)
            self._find_first()

    def _next_ms(self) -> int:
        return min(
            [known[0][0] for known in (self._written, self._stored) if known], default=NEVER_MS
        )

    def _find_first(self) -> None:
        self.first_ms = 0 if self._held else min(self.reach[0], self._next_ms())

    @property
    def needs_more(self) -> bool:
        return self.reach[0] < NEVER_MS and 2 * len(self._stored) < self.ahead

    def next_ms(self) -> int:
        """When there is something to do; NEVER_MS: when something is written."""
        if not self.is_begun:
            return 0
        ask_ms = self.ask_ms if self.needs_more else NEVER_MS
        return min(ask_ms, self._retry_ms, self._next_ms())

    def take_ended(self, time_ms: int, count_max: int) -> list[Ending]:
        """Some that have ended by `time_ms`, each once. They may have been written again since."""
        if self._retry_ms <= time_ms:
            self._try_held()
        ended: list[Ending] = []
        while self._written and self._written[0][0] <= time_ms and len(ended) < count_max:
            ended.append(heappop(self._written))
        while self._stored and self._stored[0][0] <= time_ms and len(ended) < count_max:
            ended.append(self._stored.popleft())
        self._find_first()
        return ended

    def hold(self, endings: list[Ending], time_ms: int) -> None:
        """Tell them again a little later."""
        self._held += endings
        self._retry_ms = min(self._retry_ms, time_ms + RETRY_MS)
        self._find_first()

    def _try_held(self) -> None:
        for ending in self._held:
            heappush(self._written, ending)
        self._held, self._retry_ms = [], NEVER_MS

    def flushed(self, last: tuple[int, int], records: Writes) -> None:
        """What was written up to the position `last` is on disk; `records` have taken the place of others there."""
        if self._held:
            self._try_held()
        first: list[Ending] = []
        first_max = self.ahead // KEPT_SHARE + 1
        while self._written and self._written[0][:2] <= self.reach:
            first.append(heappop(self._written))
            if len(first) == first_max:  # later writes of this key with the same end still follow
                self.reach = first[-1][:2]
        self._written = [e for e in [*first, *self._written] if (e[3], e[2]) > last]
        heapify(self._written)
        stored = sorted([*self._stored, *[e for e in first if (e[3], e[2]) <= last]])
        stored = [e for e in stored if e[:2] <= self.reach and _is_newest(e, records)]
        if len(stored) > 2 * self.ahead:
            del stored[self.ahead :]
            self.reach = stored[-1][:2]
        self._stored = deque(stored)
        self._find_first()

    def lose(self, lost: Ranges) -> None:
        """The disk has no records of these tokens any more."""
        self._stored = deque([ending for ending in self._stored if not lost.has(ending[1])])
        self._find_first()

    def extend(self, rows: Sequence[Ending]) -> None:
        """What the disk has behind `reach`, `ahead` of them if there are so many."""
        self._stored = deque(sorted([*self._stored, *rows]))
        self.reach = (NEVER_MS, b"") if len(rows) < self.ahead else rows[-1][:2]
        self._find_first()


def _endings(writes: Writes) -> list[Ending]:
    return [
        (record[3], key, record[2], record[1], len(record[0]))
        for key, record in writes.items() if record is not None and record[3] is not None
    ]  # fmt: skip


def _is_newest(ending: Ending, records: Writes) -> bool:
    """Whether the disk still has this record of the key."""
    if ending[1] not in records:
        return True
    record = records[ending[1]]
    return record is not None and record[2] == ending[2] and record[1] == ending[3]
