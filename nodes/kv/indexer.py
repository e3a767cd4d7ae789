"""Reads the keys on disk into the index: after a start, a snapshot, an import or the gain of a part.

Gets and writes do not wait for it, because they can look their keys up on disk. Work on a range of keys waits.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import KeysIn
from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.ranges import Ranges
    from nodes.kv.store import Store

RETRY_NS = 100 * MILLISECOND_NS


class Indexer:
    def __init__(self, store: Store, clock: Callable[[], int]) -> None:
        self._store, self._clock = store, clock
        self.retry_ns = NEVER_NS
        """When to go on after a failed read."""
        self._is_reading = False
        self.waiting: list[tuple[Ranges, int, Callable[[], None]]] = []

    def when_indexed(self, ranges: Ranges, deadline_ns: int, on_indexed: Callable[[], None]) -> None:
        """Call `on_indexed` once the index has all keys of these ranges, unless the deadline passes first."""
        if not self._store.table.unindexed & ranges:
            return on_indexed()
        return self.waiting.append((ranges, deadline_ns, on_indexed))

    def read_on(self, walk: int = 0) -> None:
        """Read the next page of keys, unless a read is in flight. `walk` continues the last one."""
        store = self._store
        if self._is_reading or self._clock() < self.retry_ns < NEVER_NS:
            return
        self.retry_ns = NEVER_NS
        # The disk has all keys only after the flush of a gain, an import, or the log that fills a snapshot's holes.
        ranges, mark = store.table.unindexed - store.ranges.stale - store.ranges.imported, store.flusher.mark
        if ranges and mark.last >= mark.whole_seq:
            self._is_reading = True
            query = KeysIn(0, store.group, ranges, store.knobs.index_page_keys, walk)
            store.query_disk(query, partial(self._on_page, ranges, store.table.range_changes))
        elif ranges and store.applied >= mark.whole_seq and not store.flusher.is_awaited:
            store.flusher.barrier(lambda: None)

    def _on_page(self, ranges: Ranges, range_changes: int, rows: list[Any], failure: str | None) -> None:
        self._is_reading, table, walk = False, self._store.table, 0
        if failure is not None:
            self.retry_ns = self._clock() + RETRY_NS
        elif range_changes == table.range_changes:
            walk, end, keys, heads = rows
            table.fill(ranges[0], end, keys, heads)
        self.read_on(walk)
        waiting, self.waiting = self.waiting, []
        for wanted, deadline_ns, on_indexed in waiting:
            if deadline_ns > self._clock():
                self.when_indexed(wanted, deadline_ns, on_indexed)
