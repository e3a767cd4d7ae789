"""Estimates the keys, bytes and operations of each shard of a group, for heartbeats.

Writes do no work per shard. The primary counts in the index periodically and apportions operations by a sample of keys.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable

from bus_kv.protocol.shard_map import Shard, ShardMap
from nodes.kv.store import Store

PAUSE_NS_PER_KEY = 300
"""A count visits every leaf of the index. With this pause after it, counts take about 1 % of the time."""
OVERWRITES_MAX = 1024
"""Recent overwrites that a count adds to the index. The sizes of the others follow in later counts.
A quota cannot wait for that: see `Table.counts_overwrites`."""
DRIFT_SHARE = 100
"""A busy group adds none while the sum of its sizes is right to this fraction. Most overwrites keep the size."""


class ShardSizes:
    def __init__(self, store: Store, clock: Callable[[], int]) -> None:
        self._store, self._clock = store, clock
        self._shards: list[Shard] = []
        self._bounds: list[tuple[bytes, bytes, str]] = []
        """(start token, end token, id) of each shard, ascending."""
        self._sizes: dict[str, tuple[int, int]] | None = None
        """(keys, bytes) of each non-empty shard, or None until the current bounds are counted."""
        self._next_ns = 0
        self._counted = 0
        """The number of the store's operations at the last count."""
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
        """Count the shards if that is due. Call `on_counted` after the first count with new bounds."""
        self._follow(map)
        store, is_first = self._store, self._sizes is None
        if not self._needs_count or store.group in map.moving or store.table.unindexed:
            return
        if is_first or self._next_ns <= self._clock():
            drift = abs(sum([size for _, size in (self._sizes or {}).values()]) - store.table.data_bytes)
            is_busy, self._counted = store.operations > self._counted + OVERWRITES_MAX, store.operations
            index = store.table.index(
                0 if is_busy and drift * DRIFT_SHARE <= store.table.data_bytes else OVERWRITES_MAX
            )
            sizes = {id: index.sizes(start, end) for start, end, id in self._bounds}
            self._sizes = {id: size for id, size in sizes.items() if size[0]}
            self._next_ns = self._clock() + PAUSE_NS_PER_KEY * store.table.keys
        if is_first:
            on_counted()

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
