"""Reads the keys on disk into the index: after a start, a snapshot, an import or the gain of a detached range.

Gets and writes do not wait for it, because they can look their keys up on disk. Work on a range of keys waits.
"""

from __future__ import annotations

from collections.abc import Callable

from bus_kv.core.disk import Failed, KeyPage, KeysIn, QueryDisk
from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS, Knobs
from bus_kv.protocol.ranges import Ranges
from nodes.kv.flush import Flusher
from nodes.kv.ownership import Ownership
from nodes.kv.table import Table

RETRY_NS = 100 * MILLISECOND_NS


class Indexer:
    def __init__(
        self,
        group: str,
        table: Table,
        ranges: Ownership,
        flusher: Flusher,
        knobs: Knobs,
        query_disk: QueryDisk,
        clock: Callable[[], int],
    ) -> None:
        self._group, self._table, self._ranges, self._flusher = group, table, ranges, flusher
        self._page_keys, self._query_disk, self._clock = knobs.index_page_keys, query_disk, clock
        self.retry_ns = NEVER_NS
        """When to go on after a failed read."""
        self._is_reading = False
        self.waiting: list[tuple[Ranges, int, Callable[[], None]]] = []

    def when_indexed(self, ranges: Ranges, deadline_ns: int, on_indexed: Callable[[], None]) -> None:
        """Call `on_indexed` once the index has all keys of these ranges, unless the deadline passes first."""
        if not self._table.unindexed & ranges:
            on_indexed()
            return
        self.waiting.append((ranges, deadline_ns, on_indexed))

    def read_on(self, walk: int = 0) -> None:
        """Read the next page of keys, unless a read is in flight. `walk` continues the last one."""
        if self._is_reading or self._clock() < self.retry_ns < NEVER_NS:
            return
        self.retry_ns = NEVER_NS
        # The disk has all keys only after the flush of a gain, an import, or the log that fills a snapshot's holes.
        ranges, mark = self._table.unindexed - self._ranges.stale - self._ranges.imported, self._flusher.mark
        if ranges and mark.last >= mark.whole_seq:
            self._is_reading = True
            query, range_changes = KeysIn(self._group, ranges, self._page_keys, walk), self._table.range_changes
            self._query_disk(query, lambda page: self._on_page(ranges, range_changes, page))
        elif ranges and self._flusher.end.last >= mark.whole_seq and not self._flusher.is_awaited:
            self._flusher.barrier(lambda: None)

    def _on_page(self, ranges: Ranges, range_changes: int, page: KeyPage | Failed) -> None:
        self._is_reading, table, walk = False, self._table, 0
        if isinstance(page, Failed):
            self.retry_ns = self._clock() + RETRY_NS
        elif range_changes == table.range_changes:
            walk, end, keys, heads = page
            table.fill(ranges[0], end, keys, heads)
        self.read_on(walk)
        waiting, self.waiting = self.waiting, []
        for wanted, deadline_ns, on_indexed in waiting:
            if deadline_ns > self._clock():
                self.when_indexed(wanted, deadline_ns, on_indexed)
