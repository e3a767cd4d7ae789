"""The rule for expired records, and the primary's queue of the records that expire next."""

from __future__ import annotations

from collections import deque
from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bus_kv.core.disk import Ended
    from bus_kv.protocol.ranges import Ranges
    from nodes.kv.cache import Writes
    from nodes.kv.read import Known

    Expiration: TypeAlias = tuple[int, bytes, int, int, int]
    """(expires_at, key, seq, epoch, value length) of a record."""

KEPT_SHARE = 16
"""A flush adds about `ahead / KEPT_SHARE` items at most. Reading the others from disk is faster than selecting them."""
LEAD_MS = 5000
"""The disk is read this long before its records can expire. Reading earlier would cost a scan after each flush that
overwrites the queued records."""
RETRY_MS = 200
NEVER_MS = 2**62


def is_expired(key: bytes, record: Known, time_ms: int, set_back: Sequence[Ended]) -> bool:
    """Return whether a record has expired at this log time, or had expired before log time was set back."""
    _, epoch, _, expires_at = record
    return expires_at is not None and (
        expires_at <= time_ms
        or any([epoch < p.epoch and expires_at <= p.time_ms and p.ranges.has(key) for p in set_back])
    )


class ExpiryQueue:
    """Records with a TTL in order of expiry: all unflushed ones, and about `ahead` of those on disk."""

    def __init__(self, ahead: int) -> None:
        self.ahead = ahead
        self.reset()

    def reset(self) -> None:
        """Empty the queue, because the epoch has ended or the disk has gained records."""
        self.is_begun = False
        self._unflushed: list[Expiration] = []
        """A heap of all unflushed items."""
        self._stored: deque[Expiration] = deque()
        """The items on disk up to `reach`, sorted."""
        self.reach: tuple[int, bytes] = (0, b"")
        """The (expires_at, key) after which flushed items are only on disk."""
        self._postponed: list[Expiration] = []
        self._retry_ms = NEVER_MS
        self.query_ms = 0
        """The earliest log time for the next disk query."""
        self.first_ms = 0
        """A lower bound of `expires_at` over all records that still need an EXPIRE."""

    def begin(self, unflushed: Sequence[Writes], *, is_all: bool) -> None:
        """Fill the queue with the unflushed writes. `is_all` means that the disk has no records."""
        self.is_begun = True
        self._unflushed = [item for writes in unflushed for item in _expirations(writes)]
        heapify(self._unflushed)
        if is_all:
            self.reach = (NEVER_MS, b"")
        self._find_first()

    def add(self, writes: Writes) -> None:
        if self.is_begun:
            for item in _expirations(writes):
                heappush(self._unflushed, item)
            self._find_first()

    def _next_ms(self) -> int:
        return min([known[0][0] for known in (self._unflushed, self._stored) if known], default=NEVER_MS)

    def _find_first(self) -> None:
        self.first_ms = 0 if self._postponed else min(self.reach[0], self._next_ms())

    @property
    def refill_ms(self) -> int:
        """The log time at which to read more items from disk, or NEVER_MS."""
        is_short = self.reach[0] < NEVER_MS and 2 * len(self._stored) < self.ahead
        return max(self.query_ms, self.reach[0] - LEAD_MS) if is_short else NEVER_MS

    def next_ms(self) -> int:
        """Return the log time at which there is work to do, or NEVER_MS."""
        if not self.is_begun:
            return 0
        return min(self.refill_ms, self._retry_ms, self._next_ms())

    def take_expired(self, time_ms: int, count_max: int) -> list[Expiration]:
        """Remove and return items that have expired by `time_ms`. Their records may have been overwritten."""
        if self._retry_ms <= time_ms:
            self._retry_postponed()
        expired: list[Expiration] = []
        while self._unflushed and self._unflushed[0][0] <= time_ms and len(expired) < count_max:
            expired.append(heappop(self._unflushed))
        while self._stored and self._stored[0][0] <= time_ms and len(expired) < count_max:
            expired.append(self._stored.popleft())
        self._find_first()
        return expired

    def postpone(self, items: list[Expiration], time_ms: int) -> None:
        """Put items back, to be taken again after RETRY_MS."""
        self._postponed += items
        self._retry_ms = min(self._retry_ms, time_ms + RETRY_MS)
        self._find_first()

    def _retry_postponed(self) -> None:
        for item in self._postponed:
            heappush(self._unflushed, item)
        self._postponed, self._retry_ms = [], NEVER_MS

    def flushed(self, last: tuple[int, int], records: Writes) -> None:
        """Account for a flush up to the position `last`, whose `records` have replaced older ones on disk."""
        if self._postponed:
            self._retry_postponed()
        first: list[Expiration] = []
        first_max = self.ahead // KEPT_SHARE + 1
        while self._unflushed and self._unflushed[0][:2] <= self.reach:
            first.append(heappop(self._unflushed))
            if len(first) == first_max:  # the loop still takes later items that equal `reach`
                self.reach = first[-1][:2]
        self._unflushed = [e for e in [*first, *self._unflushed] if (e[3], e[2]) > last]
        heapify(self._unflushed)
        stored = sorted([*self._stored, *[e for e in first if (e[3], e[2]) <= last]])
        stored = [e for e in stored if e[:2] <= self.reach and _is_newest(e, records)]
        if len(stored) > 2 * self.ahead:
            del stored[self.ahead :]
            self.reach = stored[-1][:2]
        self._stored = deque(stored)
        self._find_first()

    def lose(self, lost: Ranges) -> None:
        self._stored = deque([item for item in self._stored if not lost.has(item[1])])
        self._find_first()

    def extend(self, rows: Sequence[Expiration]) -> None:
        """Add the result of a disk query for up to `ahead` items after `reach`."""
        self._stored = deque(sorted([*self._stored, *rows]))
        self.reach = (NEVER_MS, b"") if len(rows) < self.ahead else rows[-1][:2]
        self._find_first()


def _expirations(writes: Writes) -> list[Expiration]:
    return [
        (record[3], key, record[2], record[1], len(record[0]))
        for key, record in writes.items()
        if record is not None and record[3] is not None
    ]


def _is_newest(item: Expiration, records: Writes) -> bool:
    """Return whether the item's record is still on disk after `records` were flushed."""
    if item[1] not in records:
        return True
    record = records[item[1]]
    return record is not None and record[2] == item[2] and record[1] == item[3]
