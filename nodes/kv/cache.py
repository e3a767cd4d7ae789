"""A group's committed data in memory: all unflushed records, and a bounded cache of flushed ones.

A record is (value, epoch, seq, expires_at), where `expires_at` is a log time in milliseconds or None. In every layer
of the `Table`, None in place of a record marks a key that is known to be absent.

The cache approximates LRU with two generations. Reads and writes put records into `young`. When `young` reaches half
the limit, it replaces `old`. Writes also go into `dirty`, which becomes `frozen` while it is flushed. The flusher
bounds these two layers.
"""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, TypeAlias
from zlib import crc32

from sortedcontainers import SortedList, SortedSet

from bus_kv.core.disk import KeysAfter
from bus_kv.protocol.batch import APPLIED, CREATED, DELETED
from bus_kv.protocol.ranges import NO_TOKENS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from bus_kv.core.disk import Mark, Query
    from bus_kv.protocol.logged import LoggedBatch
    from bus_kv.protocol.ranges import Ranges

    QueryDisk: TypeAlias = Callable[[Query, Callable[[list[Any], str | None], None]], None]
    """Sends a query to the state on disk. The callback gets the rows, and the reason for a failure or None."""


Record: TypeAlias = tuple[bytes, int, int, int | None]
Writes: TypeAlias = dict[bytes, Record | None]
"""The newest record of each key. None marks a deleted key."""

UNKNOWN: Any = object()
"""Placeholder for a record that is not in memory but may be on disk."""

FORGOTTEN_KEYS = 1000
"""Keys checked per step after the loss of a range. A step takes about a millisecond."""
RECORD_BYTES = 300
"""Memory overhead of a record, without its key and value."""
_BITS_PER_KEY = 16
_FILTER_KEYS_MIN = 1 << 12
KEY_BYTES = 100
"""Approximate memory per key in a `KeyOrder`."""
_PENDING_MAX = 4096
"""Maximum number of new keys that stay unsorted until a scan needs them. Sorting in bulk is cheaper."""
BUILD_KEYS = 1024
"""Keys read per step while a filter is built. A step takes about a millisecond."""
RETRY_NS = 1_000_000_000


class Table:
    def __init__(self, mark: Mark, cache_bytes_max: int) -> None:
        self.keys = mark.keys
        self.data_bytes = mark.data_bytes
        """The number of committed keys, and the total size of these keys and their values."""
        self.young: Writes = {}
        self.old: Writes = {}
        self.dirty: Writes = {}
        self.frozen: Writes = {}
        self.flushes = 0
        """The number of completed flushes. A disk read is valid only while this stays the same (F3)."""
        self.reads_repeated = False
        """Whether a flush has invalidated a disk read. The flusher resets it."""
        self.filter = KeyFilter(2 * mark.keys, complete=mark.last == 0)
        self.next_filter: KeyFilter | None = None
        """The filter that `FilterBuilder` is building."""
        self.unfiltered = NO_TOKENS
        """Tokens gained in a hand-over, which `filter` does not cover yet."""
        self.lost = NO_TOKENS
        """Lost tokens whose keys may still be in the cache or in `order`."""
        self._unchecked: list[bytes] = []
        """Cached keys that have not been checked against `lost` yet."""
        self.cache_bytes_max = cache_bytes_max
        self.order: KeyOrder | None = KeyOrder(complete=mark.last == 0)
        """All keys in order, or None if there are too many."""
        self._young_bytes = self._old_bytes = 0
        self._unflushed_sorted: SortedSet[bytes] = SortedSet()
        """Unflushed keys, used if `order` is missing or incomplete. New ones are sorted when a scan needs them."""
        self._unflushed_new: dict[bytes, None] = {}

    @property
    def cache_bytes(self) -> int:
        return self._young_bytes + self._old_bytes

    @property
    def sizes(self) -> tuple[int, int]:
        """(keys, bytes), at least 0: a backup may delete keys of a part before it has counted them."""
        return max(self.keys, 0), max(self.data_bytes, 0)

    def get(self, key: bytes) -> Any:
        """Return the key's record, None if it is absent, or UNKNOWN. A hit counts as a recent use."""
        record = self.young.get(key, UNKNOWN)
        if record is not UNKNOWN:
            return record
        for layer in (self.old, self.dirty, self.frozen):
            if key in layer:
                record = layer[key]
                self.learn({key: record})
                return record
        is_unfiltered = self.unfiltered and self.unfiltered.has(key)
        return UNKNOWN if is_unfiltered or self.filter.may_hold(key) else None

    def apply(self, writes: Writes, logged: Sequence[LoggedBatch], keys: int, data_bytes: int) -> None:
        """Make the writes of one committed entry visible. `keys` and `data_bytes` are the changes of the totals."""
        self.keys += keys
        self.data_bytes += data_bytes
        before = [*map(self.young.get, writes)]
        # The filters already cover keys that have a cached record.
        fresh = _without_record(writes, before)
        if fresh:
            self.filter.add(fresh)
            if self.next_filter is not None:
                self.next_filter.add(fresh)
        self.dirty.update(writes)
        self._keep_order(writes, logged)
        # If every write replaces a cached record, the cache grows by exactly `data_bytes`.
        is_known = not fresh and all(writes.values())
        self._keep(writes, data_bytes if is_known else self._growth(writes, before, fresh))

    def _keep_order(self, writes: Writes, logged: Sequence[LoggedBatch]) -> None:
        order = self.order
        if order is None or not order.complete:
            self._unflushed_new.update(dict.fromkeys(writes))
        if order is not None:
            for batch in logged:
                if CREATED in batch.outcomes or DELETED in batch.outcomes:
                    order.follow(batch)
            self._bound_order(order)

    def _bound_order(self, order: KeyOrder) -> None:
        if len(order) > self.cache_bytes_max // KEY_BYTES:
            self.order = None
            self._order_unflushed()

    def learn_keys(self, keys: Iterable[bytes]) -> None:
        """Add keys from disk to an incomplete `order`."""
        if self.order is not None and not self.order.complete:
            self.order.learn(keys)
            self._bound_order(self.order)

    def all_keys_learned(self) -> None:
        if self.order is not None and not self.order.complete:
            self.order.finish()
            self._unflushed_sorted, self._unflushed_new = SortedSet(), {}

    def learn(self, records: Writes) -> None:
        """Add committed records to the cache."""
        before = [*map(self.young.get, records)]
        fresh = _without_record(records, before)
        self._keep(records, self._growth(records, before, fresh))

    def evict(self, keys: Iterable[bytes]) -> None:
        """Remove keys from `young`."""
        self._young_bytes -= _pop(self.young, keys)

    def _growth(self, records: Writes, before: list[Record | None], fresh: list[bytes]) -> int:
        """Return the bytes that `records` add to `young`. They replace `before`; the `fresh` keys have no record."""
        added = [len(key) for key in fresh if key not in self.young]
        replaced_bytes = sum([len(r[0]) for r in before if r is not None])
        return _value_bytes(records) - replaced_bytes + RECORD_BYTES * len(added) + sum(added)

    def _keep(self, records: Writes, growth_bytes: int) -> None:
        young = self.young
        self._young_bytes += growth_bytes
        young.update(records)
        if self._young_bytes > self.cache_bytes_max // 2:
            self.old, self._old_bytes = young, self._young_bytes
            self.young, self._young_bytes = {}, 0

    # ---- the flush ----

    def freeze(self, records: Writes | None = None, later: Iterable[LoggedBatch] = ()) -> Writes:
        """Move records from `dirty` to `frozen` and return them.

        The default is all records. A partial flush passes its `records`, and the `later` batches that it omits.
        """
        assert not self.frozen, "one flush at a time"
        if records is None:
            self.frozen, self.dirty = self.dirty, {}
            return self.frozen
        dirty = self.dirty
        # Deletions have no version to compare. A key that a later batch deletes again must stay dirty.
        deleted = {key for key, record in records.items() if record is None}
        if not deleted:
            later = ()
        deleted_again = {
            key
            for logged in later
            for key, outcome in zip(logged.batch.keys, logged.outcomes, strict=True)
            if outcome == DELETED
        }
        deleted_again &= deleted
        for key, record in records.items():
            if key in dirty and dirty[key] == record and key not in deleted_again:
                del dirty[key]
        self.frozen = records
        return records

    def flushed(self) -> Writes:
        """Release the frozen records, which are now on disk, and return them."""
        flushed, self.frozen = self.frozen, {}
        self.flushes += 1
        if self.order is None or not self.order.complete:
            self._order_unflushed()
        return flushed

    def forget(self, lost: Ranges) -> None:
        """Start to remove lost keys from memory. `forget_some` does the work in steps, so requests do not stall."""
        self.lost |= lost
        self._unchecked = [*self.young, *self.old]
        if self.order is not None and not self.order.complete:
            self._restart_key_pass()  # a read in flight may return lost keys

    def forget_some(self) -> None:
        keys = [*filter(self.lost.has, self._unchecked[-FORGOTTEN_KEYS:])]
        del self._unchecked[-FORGOTTEN_KEYS:]
        self.evict(keys)
        self._old_bytes -= _pop(self.old, keys)
        is_left = self.order is not None and self.order.remove_some(self.lost, FORGOTTEN_KEYS)
        if not (is_left or self._unchecked):
            self.lost = NO_TOKENS

    def forget_now(self, owned: Ranges) -> None:
        """Finish the removal at once if the group owns lost tokens again. Their unflushed records are new and stay."""
        if self.lost and self.lost & owned:
            self._restart_key_pass()
            order, self.order = self.order, None
            while self.lost:
                self.forget_some()
            self.order = order

    def gain(self, ranges: Ranges) -> None:
        """Record that the disk has gained keys that the filter and `order` lack."""
        self.unfiltered |= ranges
        self._restart_key_pass()

    def _restart_key_pass(self) -> None:
        """Make `FilterBuilder` start a new pass over the keys on disk."""
        self.next_filter = None
        self.order = KeyOrder(complete=False, unflushed=self.frozen | self.dirty)
        self._order_unflushed()

    def _order_unflushed(self) -> None:
        self._unflushed_sorted = SortedSet()
        self._unflushed_new = dict.fromkeys([*self.dirty, *self.frozen])

    # ---- scans ----

    def unflushed(self, start: bytes, end: bytes | None, reverse: bool) -> Iterator[bytes]:
        """Return the unflushed keys in [start, end), in order."""
        if self.order is not None and self.order.complete:
            dirty, frozen = self.dirty, self.frozen
            keys = self.order.range(start, end, reverse)
            return (key for key in keys if key in dirty or key in frozen)
        if self._unflushed_new:
            self._unflushed_sorted.update([key for key in self._unflushed_new if key not in self._unflushed_sorted])
            self._unflushed_new = {}
        return self._unflushed_sorted.irange(start, end, inclusive=(True, False), reverse=reverse)


def _pop(layer: Writes, keys: Iterable[bytes]) -> int:
    """Remove keys from a layer and return the bytes freed."""
    records = {key: layer.pop(key) for key in keys if key in layer}
    return _value_bytes(records) + RECORD_BYTES * len(records) + sum(map(len, records))


def _without_record(records: Writes, before: list[Record | None]) -> list[bytes]:
    if all(before):
        return []
    return [key for key, record in zip(records, before, strict=True) if record is None]


def _value_bytes(records: Writes) -> int:
    return sum([len(record[0]) for record in records.values() if record is not None])


class KeyFilter:
    """A Bloom filter with one hash function, so that writing a new key rarely needs a disk read.

    Keys are never removed. With 16 bits per key, about one absent key in 16 is a false positive.
    """

    def __init__(self, keys: int, complete: bool) -> None:
        """Allocate space for `keys` keys. An incomplete filter excludes no key."""
        self.keys_max = max(keys, _FILTER_KEYS_MIN)
        self.complete = complete
        slots = 1 << (self.keys_max * _BITS_PER_KEY - 1).bit_length()
        self._mask = slots - 1
        self._bits = bytearray(slots >> 3)

    def add(self, keys: Iterable[bytes]) -> None:
        bits, mask = self._bits, self._mask
        for key in keys:
            slot = crc32(key) & mask
            bits[slot >> 3] |= 1 << (slot & 7)

    def may_hold(self, key: bytes) -> bool:
        slot = crc32(key) & self._mask
        return not self.complete or bool(self._bits[slot >> 3] >> (slot & 7) & 1)


class KeyOrder:
    """All keys of a group in sorted order, so that a scan of cached records needs no disk read."""

    def __init__(self, complete: bool, unflushed: Mapping[bytes, object] | None = None) -> None:
        """Start with the `unflushed` records. If not `complete`, `learn` and `finish` add the keys on disk."""
        written = (unflushed or {}).items()
        self.complete = complete
        self._sorted: SortedList[bytes] = SortedList()
        self._pending = {key: None for key, record in written if record is not None}
        self._gone = {key for key, record in written if record is None}
        """Deleted keys that `learn` must ignore, because the disk may still have them."""

    def __len__(self) -> int:
        return len(self._sorted) + len(self._pending)

    def follow(self, logged: LoggedBatch) -> None:
        """Add and remove the keys that a committed batch has created and deleted."""
        created, deleted = _key_changes(logged)
        for key in deleted:
            if key in self._pending:
                del self._pending[key]
            else:
                self._sorted.discard(key)
        if not self.complete:
            self._gone.update(deleted)
            self._gone.difference_update(created)
            created = [key for key in created if key not in self._sorted]
        self._pending.update(dict.fromkeys(created))
        if len(self._pending) >= _PENDING_MAX:
            self._sort()

    def learn(self, keys: Iterable[bytes]) -> None:
        """Add keys that were read from disk."""
        new = [key for key in keys if key not in self._pending and key not in self._gone]
        self._sorted.update([key for key in new if key not in self._sorted])

    def remove_some(self, ranges: Ranges, count: int) -> bool:
        """Remove up to `count` keys in these ranges. Return whether there were any."""
        found = (key for pair in ranges.pairs for key in self.range(*pair, reverse=False))
        keys = [*islice(found, count)]
        for key in keys:
            self._sorted.remove(key)
        return bool(keys)

    def finish(self) -> None:
        self.complete = True
        self._gone.clear()

    def range(self, start: bytes, end: bytes | None, reverse: bool) -> Iterator[bytes]:
        self._sort()
        return self._sorted.irange(start, end, inclusive=(True, False), reverse=reverse)

    def _sort(self) -> None:
        self._sorted.update(self._pending)
        self._pending.clear()


def _key_changes(logged: LoggedBatch) -> tuple[list[bytes], list[bytes]]:
    """Return the net effect of a batch on the set of keys: (created, deleted)."""
    outcomes, keys = logged.outcomes, logged.batch.keys
    if DELETED not in outcomes:
        return [k for k, o in zip(keys, outcomes, strict=True) if o == CREATED], []
    before: dict[bytes, bool] = {}
    after: dict[bytes, bool] = {}
    for key, outcome in zip(keys, outcomes, strict=True):
        if outcome in APPLIED:
            before.setdefault(key, outcome != CREATED)
            after[key] = outcome != DELETED
    created = [key for key, there in after.items() if there and not before[key]]
    return created, [key for key, there in after.items() if not there and before[key]]


class FilterBuilder:
    """Rebuilds a table's filter and key order from disk, in steps: after a start, a gain, or growth.

    Concurrent writes go into both the old and the new filter, so the new one misses no key.
    """

    def __init__(self, group: str, table: Table, query_disk: QueryDisk) -> None:
        self._group, self._table, self._query_disk = group, table, query_disk
        self._now_ns = self._not_before_ns = 0

    def build_if_needed(self, now_ns: int) -> None:
        table = self._table
        self._now_ns = now_ns
        too_small = table.keys > table.filter.keys_max
        if now_ns < self._not_before_ns or table.next_filter is not None:
            return
        is_unordered = table.order is not None and not table.order.complete
        if too_small or is_unordered or table.unfiltered or not table.filter.complete:
            table.next_filter = KeyFilter(4 * table.keys, complete=False)
            table.next_filter.add([*table.dirty, *table.frozen])
            self._step(table.next_filter, 0)

    def _step(self, filter: KeyFilter, position: int) -> None:
        query = KeysAfter(0, self._group, position, BUILD_KEYS)
        self._query_disk(query, partial(self._on_keys, filter))

    def _on_keys(self, filter: KeyFilter, rows: list[Any], failure: str | None) -> None:
        if filter is not self._table.next_filter:
            return  # the ranges have changed, so this pass was abandoned
        if failure is not None:
            self._table.next_filter = None
            self._not_before_ns = self._now_ns + RETRY_NS
        elif rows:
            position, keys = rows[0]
            filter.add(keys)
            self._table.learn_keys(keys)
            self._step(filter, position)
        else:
            filter.complete = True
            self._table.all_keys_learned()
            self._table.filter, self._table.next_filter = filter, None
            self._table.unfiltered = NO_TOKENS
