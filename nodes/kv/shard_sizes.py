"""Estimates the keys, bytes and operations of each shard of a group, for heartbeats.

Writes do no work per shard. The primary counts on disk periodically and apportions operations by a sample of keys.
"""

from __future__ import annotations

from bisect import bisect_right
from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import RangeSizes
from bus_kv.core.timers import NEVER_NS

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.shard_map import Shard, ShardMap
    from nodes.kv.store import Store

PAUSE_FACTOR = 50
"""A count reads all keys, so the pause after it is this many times its duration."""


class ShardSizes:
    def __init__(self, store: Store, clock: Callable[[], int]) -> None:
        self._store, self._clock = store, clock
        self._shards: list[Shard] = []
        self._bounds: list[tuple[bytes, bytes, str]] = []
        """(start token, end token, id) of each shard, ascending."""
        self._sizes: dict[str, tuple[int, int]] | None = None
        """(keys, bytes) of each non-empty shard, or None until the current bounds are counted."""
        self._counted_seq = self._next_ns = 0
        self._operations: dict[str, float] = {}
        self._divided = 0
        """The number of the store's operations that are included in `_operations`."""

    def report(self, map: ShardMap) -> dict[str, tuple[int, int, int]] | None:
        """Return (keys, bytes, operations) by shard, or None if a count is pending."""
        self._follow(map)
        self._divide_operations()
        table, sizes = self._store.table, self._sizes
        if not self._needs_count:
            sizes = {id: table.sizes for *_, id in self._bounds[:1]}
        if sizes is None:
            return None
        return {id: (*sizes.get(id, (0, 0)), round(self._operations.get(id, 0))) for id in [*sizes, *self._operations]}

    def count_if_due(self, map: ShardMap, on_counted: Callable[[], None]) -> None:
        """Start a count if one is due. Call `on_counted` after the first count with new bounds."""
        self._follow(map)
        flusher = self._store.flusher
        if not self._needs_count or self._next_ns == NEVER_NS or self._store.group in map.moving:
            return
        if self._sizes is None:
            self._next_ns = NEVER_NS
            flusher.barrier(partial(self._count, on_counted))
        elif self._counted_seq != flusher.mark.last and self._next_ns <= self._clock():
            self._next_ns = NEVER_NS
            self._count(lambda: None)

    @property
    def _needs_count(self) -> bool:
        return len(self._bounds) > 1 and self._store.table.keys > 0

    def _follow(self, map: ShardMap) -> None:
        shards = map.shards_of(self._store.group)
        if shards is self._shards:
            return
        self._shards = shards
        bounds = sorted([(*map.tokens_of(shard), shard.id) for shard in shards])
        if bounds != self._bounds:
            self._bounds, self._sizes = bounds, None
            self._operations = {id: n for id, n in self._operations.items() if id in map.shards}

    def _divide_operations(self) -> None:
        count, self._divided = self._store.operations - self._divided, self._store.operations
        sample = self._store.key_sample.take_new() if self._bounds else []
        total = sum([weight for _, weight in sample])
        for token, weight in sample:
            *_, id = self._bounds[bisect_right(self._bounds, token, key=lambda b: b[0]) - 1]
            self._operations[id] = self._operations.get(id, 0) + count * weight / total

    def _count(self, on_counted: Callable[[], None]) -> None:
        bounds, seq, since_ns = self._bounds, self._store.flusher.mark.last, self._clock()

        def on_rows(rows: list[Any], failure: str | None) -> None:
            self._next_ns = self._clock() + PAUSE_FACTOR * (self._clock() - since_ns)
            if failure is None and bounds is self._bounds:
                named = zip(bounds, rows, strict=True)
                self._sizes = {id: (keys, size) for (*_, id), (keys, size) in named if keys}
                self._counted_seq = seq
                on_counted()

        self._store.query_disk(RangeSizes(0, self._store.group, [b[:2] for b in bounds]), on_rows)
