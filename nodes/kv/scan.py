"""Ranges: pages from memory where it has all of them, else merged with what the state on disk has; and counts.

The disk has no order of its own: a page costs it a look at every key. So when a scan goes on where a page ended, more
is read than the next page needs, and kept for those that follow, also of other scans. One read is under way at a time,
for the page that waits longest. What is kept is shared among the scans: the more there are, the less is read ahead for
each, so that none takes from another what that has not used yet.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections import deque
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import RangeCount, RangeRead
from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.ranges import HASH_BYTES, PREFIX_BYTES
from bus_kv.protocol.sizes import ITEM_BYTES
from nodes.kv.cache import UNKNOWN

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from bus_kv.errors import BusKVError
    from bus_kv.protocol.requests import ScanRequest
    from nodes.kv.cache import Record, Table
    from nodes.kv.store import Store

    Respond = Callable[[dict[str, Any] | BusKVError], None]
    Rows = list[tuple[bytes, bytes | None, int, int, int | None]]

FILTERED_KEYS_MAX = 20_000
"""Where few of so many keys may be wanted, the disk looks for them: that holds up nobody."""
AHEAD_ROWS = 20_000
AHEAD_BYTES = 4 << 20
"""So much is read ahead for one scan."""
KEPT_READS = 4
"""So many times as much is kept, for all scans together."""
PAGES_AT_ONCE = 16
"""So many pages are answered with one read: each takes a millisecond, in which nothing else is done."""
POSITIONS_MAX = 64
"""Ends of pages that are remembered: a scan that begins at one goes on."""


@dataclass(slots=True, eq=False)
class _Run:
    """Rows of [start, end) in the order of a scan, as the disk had them after so many flushes."""

    request: ScanRequest
    rows: Rows
    keys: list[bytes]
    """Of the rows, ascending."""
    size: float
    """In reads of AHEAD_ROWS or AHEAD_BYTES."""
    goes_on: bool
    flushes: int
    is_used_up: bool = False
    """A scan has come to its end, and goes on behind it."""

    def rest(self, request: ScanRequest) -> Rows | None:
        """The rows from where a scan begins on; None if it does not begin within the run."""
        mine, keys = self.request, self.keys
        if _kind(mine) != _kind(request):
            return None
        if request.reverse:
            if request.start != mine.start or not _is_within(request.end, mine.end):
                return None
            at = len(keys) if request.end is None else bisect_left(keys, request.end)
            return None if self.goes_on and not at else self.rows[len(keys) - at :]
        if request.end != mine.end or request.start < mine.start:
            return None
        at = bisect_left(keys, request.start)
        return None if self.goes_on and at == len(keys) else self.rows[at:]


def _is_within(end: bytes | None, other: bytes | None) -> bool:
    """Whether a range ends with another one or before it."""
    return other is None or (end is not None and end <= other)


def _begin(request: ScanRequest) -> bytes | None:
    return request.end if request.reverse else request.start


def _kind(request: ScanRequest) -> tuple[Any, ...]:
    return request.reverse, request.keys_only, request.keys


def _taken(request: ScanRequest, rows: Rows, page_bytes: int) -> int:
    """How many of the rows one page takes, and one more, to know whether the range goes on. That may be one more than
    there are."""
    room = page_bytes
    for at, row in enumerate(rows):
        room -= len(row[0]) + ITEM_BYTES + (0 if request.keys_only else len(row[1] or b""))
        if at == request.limit or (at and room < 0):
            return at + 1
    return len(rows) + 1


class Scans:
    def __init__(self, store: Store, clock: Callable[[], int]) -> None:
        self._store, self._ask, self._page_bytes = store, store.ask, store.sizes.page
        self._clock = clock
        self._runs: list[_Run] = []
        """Those that were used last come last."""
        self._waiting: deque[tuple[int, ScanRequest, Respond]] = deque()
        """Pages that need the disk, with their deadlines. The first is the one that is read for."""
        self._is_reading = False
        self._positions: deque[bytes] = deque(maxlen=POSITIONS_MAX)

    def scan(self, request: ScanRequest, respond: Respond, deadline_ns: int = NEVER_NS) -> None:
        """One page of a range: {"items", "next"}, or {"count", "next"} when only that is asked."""
        self._store.operations += 1
        self._store.asked.note([request.start])
        if request.count_only:
            again = partial(self._count, request, respond)
            return self._store.flusher.barrier(again)
        return self._read(request, respond, deadline_ns)

    def _count(self, request: ScanRequest, respond: Respond) -> None:
        query = RangeCount(0, self._store.group, request.start, request.end, request.keys)
        self._ask(query, partial(self._on_count, respond))

    def _on_count(self, respond: Respond, rows: list[Any], failure: str | None) -> None:
        if failure is not None:
            return respond(self._store.unavailable(failure))
        return respond({"count": rows[0], "next": None})

    def _read(self, request: ScanRequest, respond: Respond, deadline_ns: int) -> None:
        try:
            return self._respond(request, _cached(self._store.table, request), None, respond)
        except _Cold:
            pass
        for run in self._runs:
            if self._answer_from(run, request, respond):
                self._runs.remove(run)
                self._runs.append(run)
                return None
        self._waiting.append((deadline_ns, request, respond))
        return self._ask_disk()

    def _answer_from(self, run: _Run, request: ScanRequest, respond: Respond) -> bool:
        """Answer with rows that were read before. False: they are not what the page needs."""
        rows = run.rest(request) if run.flushes == self._store.table.flushes else None
        if rows is None:
            return False
        taken = _taken(request, rows, self._page_bytes)
        if taken > len(rows) and run.goes_on and len(rows) < len(run.rows):
            run.is_used_up = True
            return False
        self._merge(request, rows[:taken], run.goes_on or taken < len(rows), respond)
        return True

    def _ask_disk(self) -> None:
        """Read for the page that waits longest, and ahead if its scan goes on."""
        if self._is_reading:
            return
        # A client asks again for a page that was late, so it is read all the same, unless that client has gone, too.
        gone_ns = self._clock() - self._store.knobs.page_within_ms * MILLISECOND_NS
        while self._waiting and self._waiting[0][0] < gone_ns:
            self._waiting.popleft()
        if not self._waiting:
            return
        table, (_, request, _) = self._store.table, self._waiting[0]
        if _begin(request) in self._positions:
            in_use = [run for run in self._runs if not run.is_used_up]
            places = {_begin(waiting) for _, waiting, _ in self._waiting}
            share = max((len(places) + len(in_use)) / KEPT_READS, 1)
            pages = int(AHEAD_ROWS / share) // request.limit
            count, bytes_max = max(pages, 1) * request.limit + 1, int(AHEAD_BYTES / share)
        else:
            mean_bytes = table.sizes[1] // max(table.keys, 1) + ITEM_BYTES
            # One more than the page has, to know whether the range goes on.
            count = min(request.limit, self._page_bytes // mean_bytes + 1) + 1
            bytes_max = 0
        query = RangeRead(
            0, self._store.group, request.start, request.end, count,
            max(bytes_max, self._page_bytes), request.reverse, not request.keys_only, request.keys,
        )  # fmt: skip
        self._is_reading = True
        self._ask(query, partial(self._on_rows, query, table.flushes))

    def _on_rows(self, query: RangeRead, flushes: int, rows: Rows, failure: str | None) -> None:
        self._is_reading = False
        if failure is not None:
            _, _, respond = self._waiting.popleft()
            respond(self._store.unavailable(failure))
        elif flushes != self._store.table.flushes:
            # A flush took records out of memory that this answer may lack.
            self._store.table.reads_repeated = True
        else:
            run = self._keep(rows, query.goes_on(rows))
            waiting, self._waiting, answered = self._waiting, deque(), 0
            for page in waiting:
                if answered < PAGES_AT_ONCE and self._answer_from(run, *page[1:]):
                    answered += 1
                else:
                    self._waiting.append(page)
        self._ask_disk()

    def _keep(self, rows: Rows, goes_on: bool) -> _Run:
        """Keep what was read for the first page that waits, as long as there is room for it."""
        keys = sorted([row[0] for row in rows])
        data_bytes = sum(map(len, keys)) + sum([len(row[1] or b"") for row in rows])
        size = max(len(rows) / AHEAD_ROWS, data_bytes / AHEAD_BYTES)
        flushes, (_, request, _) = self._store.table.flushes, self._waiting[0]
        run = _Run(request, rows, keys, size, goes_on, flushes)
        self._runs = [kept for kept in self._runs if kept.flushes == flushes] + [run]
        while len(self._runs) > 1 and sum([kept.size for kept in self._runs]) > KEPT_READS:
            del self._runs[0]
        return run

    def _merge(self, request: ScanRequest, rows: Rows, goes_on: bool, respond: Respond) -> None:
        merged = _merged(self._store.table, request, rows, goes_on)
        end = None
        if goes_on:
            last = rows[-1][0]
            end = last if request.reverse else last + b"\0"
        self._respond(request, merged, end, respond)

    def _respond(
        self, request: ScanRequest, records: Iterator[tuple[bytes, Any]], end: bytes | None,
        respond: Respond,
    ) -> None:  # fmt: skip
        """Answer with as much as fits; `end` is where the range goes on behind all records, if it does."""
        items, position = self._page(request, records)
        position = position or end
        if position is not None:
            self._positions.append(position)
        respond({"items": items, "next": position})

    def _page(
        self, request: ScanRequest, records: Iterator[tuple[bytes, Any]]
    ) -> tuple[list[dict[str, Any]], bytes | None]:
        """A page, and where the next begins: its lowest key, or in reverse its exclusive highest."""
        items: list[dict[str, Any]] = []
        room, limit, keys_only = self._page_bytes, request.limit, request.keys_only
        last = None
        for key, record in records:
            value, epoch, seq, expires_at = record
            has_ended = expires_at is not None and self._store.has_ended(key, record)
            room -= len(key) + ITEM_BYTES + (0 if keys_only or has_ended else len(value))
            if last is not None and (len(items) == limit or room < 0):
                return items, last if request.reverse else key
            last = key
            if has_ended:
                continue
            item = {"key": key, "value": value, "version": [epoch, seq]}
            if keys_only:
                del item["value"]
            if expires_at is not None:
                item["expires_at"] = expires_at
            items.append(item)
        return items, None


class _Cold(Exception):
    """The page is not in memory, or takes too long to find there."""


def _cached(table: Table, request: ScanRequest) -> Iterator[tuple[bytes, Record]]:
    """The records of a range from memory. Raises _Cold, at the latest at the first that has to be fetched."""
    order = table.order
    if order is None or not order.complete:
        raise _Cold
    if request.keys is not None and len(order) > FILTERED_KEYS_MAX:
        raise _Cold
    get = table.get
    for key in _wanted(request, order.range(request.start, request.end, request.reverse)):
        record = get(key)
        if record is UNKNOWN:
            raise _Cold
        yield key, record


def _wanted(request: ScanRequest, tokens: Iterator[bytes]) -> Iterator[bytes]:
    if request.keys is None:
        return tokens
    start, end = request.keys
    at = PREFIX_BYTES + HASH_BYTES
    return (t for t in tokens if t[at:] >= start and (end is None or t[at:] < end))


def _merged(
    table: Table, request: ScanRequest, rows: Rows, goes_on: bool
) -> Iterator[tuple[bytes, Any]]:
    """Records in the order of the scan, up to the last row where the disk has more."""
    start, end = request.start, request.end
    if goes_on and request.reverse:
        start = rows[-1][0]
    elif goes_on:
        end = rows[-1][0] + b"\0"
    unflushed = (
        (key, record)
        for key in _wanted(request, table.unflushed(start, end, request.reverse))
        if (record := table.unflushed_record(key)) is not None
    )
    dirty, frozen = table.dirty, table.frozen
    flushed = ((row[0], row[1:]) for row in rows if row[0] not in dirty and row[0] not in frozen)
    return heapq.merge(flushed, unflushed, key=lambda pair: pair[0], reverse=request.reverse)
