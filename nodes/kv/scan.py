"""Range scans, counts and the history of a key.

A page comes from memory if all its records are cached. Otherwise rows from disk are merged with unflushed records.
The table on disk is unordered, so each read examines every key. A scan that continues an earlier page therefore
reads ahead into a buffer, which all scans share. With many scans each reads less ahead, so they do not evict each
other's buffers.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections import deque
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import HistoryOf, RangeCount, RangeRead
from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS, PAGE_TIMEOUT_MS
from bus_kv.protocol.batch import ITEM_BYTES
from bus_kv.protocol.ranges import HASH_BYTES, PREFIX_BYTES
from nodes.kv.cache import UNKNOWN

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from bus_kv.errors import BusKVError
    from bus_kv.protocol.requests import HistoryRequest, ScanRequest
    from nodes.kv.cache import Record, Table
    from nodes.kv.store import Store

    Respond = Callable[[dict[str, Any] | BusKVError], None]
    Rows = list[tuple[bytes, bytes | None, int, int, int | None]]

FILTERED_KEYS_MAX = 20_000
"""In a larger group a filtered scan goes to the disk, because searching memory would block the event loop."""
AHEAD_ROWS = 20_000
AHEAD_BYTES = 4 << 20
"""Limits of the read-ahead for one scan."""
KEPT_READS = 4
"""Total size of all buffers, in full read-aheads."""
PAGES_AT_ONCE = 16
"""Maximum number of pages served after one read. Each blocks the event loop for a millisecond."""
VERSION_BYTES = 200
"""Size of one version in a history page, without its value."""
POSITIONS_MAX = 64
"""The number of page ends remembered in order to recognize a continued scan."""


@dataclass(slots=True, eq=False)
class _Buffer:
    """Rows read for `request`, in scan order. They are valid while `Table.flushes` equals `flushes` (F3)."""

    request: ScanRequest
    rows: Rows
    keys: list[bytes]
    """The keys of the rows, ascending."""
    size: float
    """The size as a fraction of a full read-ahead."""
    has_more: bool
    flushes: int
    is_used_up: bool = False
    """Whether a scan has continued past the end of the buffer."""

    def rest(self, request: ScanRequest) -> Rows | None:
        """Return the rows from the start of the request on, or None if the buffer does not cover that start."""
        source, keys = self.request, self.keys
        if _kind(source) != _kind(request):
            return None
        if request.reverse:
            is_within = source.end is None or (request.end is not None and request.end <= source.end)
            if request.start != source.start or not is_within:
                return None
            at = len(keys) if request.end is None else bisect_left(keys, request.end)
            return None if self.has_more and not at else self.rows[len(keys) - at :]
        if request.end != source.end or request.start < source.start:
            return None
        at = bisect_left(keys, request.start)
        return None if self.has_more and at == len(keys) else self.rows[at:]


def _begin(request: ScanRequest) -> bytes | None:
    return request.end if request.reverse else request.start


def _kind(request: ScanRequest) -> tuple[Any, ...]:
    return request.reverse, request.keys_only, request.keys


def _rows_needed(request: ScanRequest, rows: Rows, page_bytes: int) -> int:
    """Return the row count of a page, plus one row to show whether more follow. It may exceed `len(rows)`."""
    room = page_bytes
    for at, row in enumerate(rows):
        room -= len(row[0]) + ITEM_BYTES + (0 if request.keys_only else len(row[1] or b""))
        if at == request.limit or (at and room < 0):
            return at + 1
    return len(rows) + 1


class Scans:
    def __init__(self, store: Store, clock: Callable[[], int]) -> None:
        self._store, self._query_disk = store, store.query_disk
        self._clock = clock
        self._buffers: list[_Buffer] = []
        """Buffers, least recently used first."""
        self._waiting: deque[tuple[int, ScanRequest, Respond]] = deque()
        """Pages that wait for the disk, with their deadlines. The read in flight is for the first one."""
        self._is_reading = False
        self._positions: deque[bytes] = deque(maxlen=POSITIONS_MAX)

    def scan(self, request: ScanRequest, respond: Respond, deadline_ns: int = NEVER_NS) -> None:
        """Reply with a page, {"items", "next"}, or for `count_only` with {"count", "next"}."""
        self._store.operations += 1
        self._store.key_sample.add([request.start])
        if request.count_only:
            query = RangeCount(0, self._store.group, request.start, request.end, request.keys)
            return self._query_flushed(query, lambda rows: {"count": rows[0], "next": None}, respond)
        try:
            return self._respond(request, _cached(self._store.table, request), None, respond)
        except _NotCached:
            pass
        for buffer in self._buffers:
            if self._serve_from(buffer, request, respond):
                self._buffers.remove(buffer)
                self._buffers.append(buffer)
                return None
        self._waiting.append((deadline_ns, request, respond))
        return self._read_next()

    def history(self, request: HistoryRequest, respond: Respond) -> None:
        """Reply with a key's versions, newest first: {"key", "versions", "next"}. The next page starts below "next"."""
        store, size = self._store, self._store.sizes.page
        store.operations += 1
        store.key_sample.add([request.key])
        query = HistoryOf(0, store.group, request.key, request.before, request.limit, size)
        self._query_flushed(query, partial(_history_page, request, size), respond)

    def _query_flushed(self, query: RangeCount | HistoryOf, to_page: Callable[[Any], Any], respond: Respond) -> None:
        """Run a query as soon as all writes committed so far are on disk."""

        def on_rows(rows: list[Any], failure: str | None) -> None:
            respond(to_page(rows) if failure is None else self._store.unavailable(failure))

        self._store.flusher.barrier(partial(self._query_disk, query, on_rows))

    def _serve_from(self, buffer: _Buffer, request: ScanRequest, respond: Respond) -> bool:
        """Reply from a buffer. Return False if it is stale or does not cover the page."""
        rows = buffer.rest(request) if buffer.flushes == self._store.table.flushes else None
        if rows is None:
            return False
        taken = _rows_needed(request, rows, self._store.sizes.page)
        if taken > len(rows) and buffer.has_more and len(rows) < len(buffer.rows):
            buffer.is_used_up = True
            return False
        end = None
        if buffer.has_more or taken < len(rows):
            last = rows[:taken][-1][0]
            end = last if request.reverse else last + b"\0"
        self._respond(request, _merged(self._store.table, request, rows[:taken], end), end, respond)
        return True

    def _read_next(self) -> None:
        """Start the read for the oldest waiting page, unless a read is in flight."""
        if self._is_reading:
            return
        # A page that has just missed its deadline is still read, because its client will request it again.
        gone_ns = self._clock() - PAGE_TIMEOUT_MS * MILLISECOND_NS
        while self._waiting and self._waiting[0][0] < gone_ns:
            self._waiting.popleft()
        if not self._waiting:
            return
        table, (_, request, _) = self._store.table, self._waiting[0]
        if _begin(request) in self._positions:
            in_use = [buffer for buffer in self._buffers if not buffer.is_used_up]
            starts = {_begin(waiting) for _, waiting, _ in self._waiting}
            share = max((len(starts) + len(in_use)) / KEPT_READS, 1)
            pages = int(AHEAD_ROWS / share) // request.limit
            count, bytes_max = max(pages, 1) * request.limit + 1, int(AHEAD_BYTES / share)
        else:
            mean_bytes = table.sizes[1] // max(table.keys, 1) + ITEM_BYTES
            # One extra row shows whether the range continues.
            count = min(request.limit, self._store.sizes.page // mean_bytes + 1) + 1
            bytes_max = 0
        query = RangeRead(
            0,
            self._store.group,
            request.start,
            request.end,
            count,
            max(bytes_max, self._store.sizes.page),
            request.reverse,
            not request.keys_only,
            request.keys,
        )
        self._is_reading = True
        self._query_disk(query, partial(self._on_rows, query, table.flushes))

    def _on_rows(self, query: RangeRead, flushes: int, rows: Rows, failure: str | None) -> None:
        self._is_reading = False
        if failure is not None:
            _, _, respond = self._waiting.popleft()
            respond(self._store.unavailable(failure))
        elif flushes != self._store.table.flushes:
            # The rows may lack records that a flush has removed from memory (F3).
            self._store.table.reads_repeated = True
        else:
            buffer = self._keep(rows, query.goes_on(rows))
            waiting, self._waiting, served = self._waiting, deque(), 0
            for page in waiting:
                if served < PAGES_AT_ONCE and self._serve_from(buffer, *page[1:]):
                    served += 1
                else:
                    self._waiting.append(page)
        self._read_next()

    def _keep(self, rows: Rows, has_more: bool) -> _Buffer:
        """Buffer the rows read for the oldest waiting page. Evict stale buffers, and old ones beyond the limit."""
        keys = sorted([row[0] for row in rows])
        data_bytes = sum(map(len, keys)) + sum([len(row[1] or b"") for row in rows])
        size = max(len(rows) / AHEAD_ROWS, data_bytes / AHEAD_BYTES)
        flushes, (_, request, _) = self._store.table.flushes, self._waiting[0]
        buffer = _Buffer(request, rows, keys, size, has_more, flushes)
        self._buffers = [kept for kept in self._buffers if kept.flushes == flushes] + [buffer]
        while len(self._buffers) > 1 and sum([kept.size for kept in self._buffers]) > KEPT_READS:
            del self._buffers[0]
        return buffer

    def _respond(
        self, request: ScanRequest, records: Iterator[tuple[bytes, Any]], end: bytes | None, respond: Respond
    ) -> None:
        """Reply with as many records as fit. `end` is the position after all `records`, if the range continues.

        A position is the lowest key of the next page or, in reverse, its exclusive upper bound.
        """
        items: list[dict[str, Any]] = []
        room, limit, keys_only = self._store.sizes.page, request.limit, request.keys_only
        last = None
        for key, record in records:
            value, epoch, seq, expires_at = record
            is_expired = expires_at is not None and self._store.is_expired(key, record)
            room -= len(key) + ITEM_BYTES + (0 if keys_only or is_expired else len(value))
            if last is not None and (len(items) == limit or room < 0):
                end = last if request.reverse else key
                break
            last = key
            if is_expired:
                continue
            item = {"key": key, "value": value, "version": [epoch, seq]}
            if keys_only:
                del item["value"]
            if expires_at is not None:
                item["expires_at"] = expires_at
            items.append(item)
        if end is not None:
            self._positions.append(end)
        respond({"items": items, "next": end})


class _NotCached(Exception):
    """The page is not in memory, or would take too long to find there."""


def _cached(table: Table, request: ScanRequest) -> Iterator[tuple[bytes, Record]]:
    """Yield the records of a range from memory. Raises _NotCached at the first record that needs the disk."""
    order = table.order
    if order is None or not order.complete:
        raise _NotCached
    if request.keys is not None and len(order) > FILTERED_KEYS_MAX:
        raise _NotCached
    get = table.get
    for key in _wanted(request, order.range(request.start, request.end, request.reverse)):
        record = get(key)
        if record is UNKNOWN:
            raise _NotCached
        yield key, record


def _wanted(request: ScanRequest, tokens: Iterator[bytes]) -> Iterator[bytes]:
    if request.keys is None:
        return tokens
    start, end = request.keys
    at = PREFIX_BYTES + HASH_BYTES
    return (t for t in tokens if t[at:] >= start and (end is None or t[at:] < end))


def _merged(table: Table, request: ScanRequest, rows: Rows, bound: bytes | None) -> Iterator[tuple[bytes, Any]]:
    """Merge rows from disk with unflushed records, in scan order. `bound` is the position where the rows end."""
    start, end = request.start, request.end
    if bound is not None:
        start, end = (bound, end) if request.reverse else (start, bound)
    dirty, frozen = table.dirty, table.frozen
    unflushed = (
        (key, record)
        for key in _wanted(request, table.unflushed(start, end, request.reverse))
        if (record := dirty[key] if key in dirty else frozen[key]) is not None
    )
    flushed = ((row[0], row[1:]) for row in rows if row[0] not in dirty and row[0] not in frozen)
    return heapq.merge(flushed, unflushed, key=lambda pair: pair[0], reverse=request.reverse)


def _history_page(request: HistoryRequest, page_bytes: int, rows: list[Any]) -> dict[str, Any]:
    """Build a page from as many rows as fit, but at least one."""
    value_bytes = sum([len(row[3] or b"") for row in rows])
    versions: list[dict[str, Any]] = []
    room = page_bytes
    for epoch, seq, op, value, time_ms, client, number in rows:
        room -= len(value or b"") + VERSION_BYTES
        if room < 0 and versions:
            break
        id = None if client is None else f"{client}:{number}"
        versions.append({"version": [epoch, seq], "op": op, "value": value, "time": time_ms, "request_id": id})
    has_more = len(versions) < len(rows) or len(rows) >= request.limit or value_bytes >= page_bytes
    next_version = [*versions[-1]["version"]] if has_more else None
    return {"key": request.key, "versions": versions, "next": next_version}
