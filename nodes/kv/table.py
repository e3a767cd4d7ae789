"""A group's committed data in memory: the head of every record, all unflushed values, and a cache of the others.

A record is (value, epoch, seq, expires_at, written_at). The last two are log times in milliseconds, or None. Its value
is `Unread` if only the disk has it. None in place of a record marks a key that is known to be absent.

`hot` has the records that were used last, as Python objects. Writes go there, and reach the `Index` and the `Cache`
later: soon if they create or delete a key or have a TTL, and otherwise when they leave `hot`. So frequent overwrites
of a key cost the index nothing. Writes also go into `dirty`, which becomes `frozen` while it is flushed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum
from itertools import cycle, islice
from operator import itemgetter
from typing import Any, Final, TypeAlias, TypeVar

from bus_kv.core.disk import (
    EXPIRES_AT,
    HEAD,
    NEVER_MS,
    RECORD_EPOCH,
    RECORD_SEQ,
    VALUE,
    WRITTEN_AT,
    Ended,
    Record,
    Unread,
    Watermark,
)
from bus_kv.protocol.batch import CREATED, DELETED, REMOVED, Version
from bus_kv.protocol.logged import LoggedBatch
from bus_kv.protocol.ranges import NO_TOKENS, Ranges
from nodes.kv.cache import Cache
from nodes.kv.index import Head, Index
from nodes.memory import LARGE_BYTES, key_memory

Known: TypeAlias = tuple[bytes | Unread, int, int, int | None, int | None]
"""A record, with or without its value."""
Writes: TypeAlias = dict[bytes, Record | None]
"""The newest record of each key. None marks a deleted key."""

Value = TypeVar("Value", bound=bytes | Unread)


class Unindexed(Enum):
    UNKNOWN = 0


UNKNOWN: Final = Unindexed.UNKNOWN
"""Placeholder for the record of a key in `Table.unindexed`, which may be on disk."""

RECORD_BYTES = 300
"""Memory of a record in `hot`, without its key and value."""
HOT_SHARE, HOT_BYTES_MAX = 4, 64 << 20
"""`hot` takes a quarter of the cache, but no more than this: a growing dictionary stalls the event loop."""
ADMITTED_ONE_IN = 13
"""Only some gets move a cached record to `hot`. A frequent key soon gets there, and a rare one evicts nothing."""
STEP_KEYS = 512
"""Keys that are written to the index together. This takes about two milliseconds."""

expires_at_of = itemgetter(EXPIRES_AT)
version_of: Callable[[Known], Version] = itemgetter(RECORD_EPOCH, RECORD_SEQ)


class Table:
    def __init__(self, mark: Watermark, cache_bytes_max: int, leaf_keys_max: int) -> None:
        self.keys = mark.keys
        self.data_bytes = mark.data_bytes
        """The number of committed keys, and the total size of these keys and their values."""
        self.refreshed = mark.refreshed
        """`Watermark.refreshed` at the last applied entry."""
        self.hot: Writes = {}
        """Oldest first."""
        self.dirty: Writes = {}
        self.frozen: Writes = {}
        self.loaded: dict[bytes, Known] = {}
        """Records from disk, while the requests that waited for them are executed. Any cache may be too small."""
        self.flushes = 0
        """The number of completed flushes. Requests that were read from disk are valid while it stays (F3)."""
        self.reads_repeated = False
        """Whether a flush has invalidated such a read. The flusher resets it."""
        self.unindexed = mark.ranges if mark.keys or mark.whole_seq else NO_TOKENS
        """The tokens whose keys on disk are not in the index yet. Those that it has there are newer than the disk's."""
        self.range_changes = 0
        """The number of losses and gains. Records that were read from disk are valid while it stays (F3)."""
        self._index, self._cache = Index(leaf_keys_max), Cache(0)
        self._absent: set[bytes] = set()
        """Unindexed keys that were deleted, or not found on disk."""
        self._behind: dict[bytes, None] = {}
        """The keys of `hot` whose records the index lacks."""
        self._urgent: dict[bytes, None] = {}
        """Those of them that were created or deleted, or have a TTL."""
        self.counts_overwrites = False
        """Whether the writes of an entry that changes the size are urgent too. A quota needs the index's sizes soon."""
        self._urgent_expires_at = NEVER_MS
        self._hot_bytes = self._hot_bytes_max = self._expected_bytes = 0
        self._admissions = cycle([True] + [False] * (ADMITTED_ONE_IN - 1))
        self.resize(cache_bytes_max)

    def resize(self, cache_bytes_max: int) -> None:
        self._hot_bytes_max = min(cache_bytes_max // HOT_SHARE, HOT_BYTES_MAX)
        self._cache.resize(cache_bytes_max - self._hot_bytes_max)

    @property
    def cache_bytes(self) -> int:
        return self._hot_bytes + self._cache.bytes

    @property
    def index_bytes(self) -> int:
        return self._index.bytes

    @property
    def key_memory(self) -> int:
        """The bytes that the keys take in the index and in DuckDB, including what imported keys will take."""
        return self._index.key_memory + self._expected_bytes

    @property
    def uncounted_key_memory(self) -> int:
        """An upper estimate of what the newest keys will add to `key_memory` at the next call of `index`."""
        keys, token_bytes = len(self._urgent), sum(map(len, self._urgent))
        return key_memory(keys, token_bytes, extra=token_bytes) + LARGE_BYTES * keys

    @property
    def sizes(self) -> tuple[int, int]:
        """(keys, bytes), at least 0: a follower may delete keys of a detached range before it has counted them."""
        return max(self.keys, 0), max(self.data_bytes, 0)

    # ---- single keys ----

    def get(self, key: bytes) -> Known | Unindexed | None:
        """Return the key's record, None if it is absent, or UNKNOWN."""
        if key in self.hot:
            return self.hot[key]
        head = self._index.get(key)
        if head is None:
            return UNKNOWN if self.unindexed and self.unindexed.has(key) and key not in self._absent else None
        length, epoch, seq, expires_at, written_at, position = head
        if (value := self._cache.get(position, length)) is None:
            return self.record_of(key, head)
        if key in self._index.extended:
            expires_at = max(expires_at, self._index.extended[key])
        record = value, epoch, seq, None if expires_at == NEVER_MS else expires_at, written_at or None
        if next(self._admissions):
            self.hot[key] = record
            self._hot_bytes += RECORD_BYTES + len(key) + length
            if self._cache.is_old(position):
                self._behind[key] = None  # appends the value again, so a used one is not evicted
            if self._hot_bytes > self._hot_bytes_max:
                self._evict()
        return record

    def record_of(self, key: bytes, head: Head) -> Known:
        """Return the record of a key with this head in the index. The key must not be urgent."""
        if hot := self.hot.get(key):
            return hot
        length, epoch, seq, expires_at, written_at, position = head
        if key in self._index.extended:
            expires_at = max(expires_at, self._index.extended[key])
        value: bytes | Unread | None = self._cache.get(position, length)
        for layer in (self.dirty, self.frozen, self.loaded) if value is None else ():
            if (record := layer.get(key)) and version_of(record) == (epoch, seq):
                value = record[VALUE]  # the TTL may have been refreshed since
                break
        ends_ms = None if expires_at == NEVER_MS else expires_at
        return Unread(length) if value is None else value, epoch, seq, ends_ms, written_at or None

    def apply(self, writes: Writes, logged: Sequence[LoggedBatch], keys: int, data_bytes: int) -> None:
        """Make the writes of one committed entry visible. `keys` and `data_bytes` are the changes of the totals."""
        self.keys += keys
        self.data_bytes += data_bytes
        self.dirty.update(writes)
        if extended := self._index.extended:
            for key in filter(extended.__contains__, writes):
                del extended[key]
        for batch in logged:
            if batch.batch.ttls_ms:
                times_ms = filter(None, map(expires_at_of, filter(None, writes.values())))
                self._urgent_expires_at = min(self._urgent_expires_at, min(times_ms, default=NEVER_MS))
                self._urgent.update(dict.fromkeys(writes))
                break
            if CREATED in batch.outcomes or DELETED in batch.outcomes:
                self._urgent.update(dict.fromkeys(filter(writes.__contains__, batch.batch.keys)))
        if data_bytes and self.counts_overwrites:
            self._urgent.update(dict.fromkeys(writes))
        # If every write replaces a hot record, `hot` grows by exactly `data_bytes`.
        is_replacement = all(map(self.hot.get, writes)) and all(writes.values())
        self._keep(writes, data_bytes if is_replacement else None)
        if len(self._urgent) >= 2 * STEP_KEYS:
            self.index()

    def refresh(self, extended: dict[bytes, int], position: Version) -> None:
        """Apply the `logged_refreshes` of the entry that ends at `position`, after its writes."""
        index, pending, hot = self._index, self._index.extended, self.hot
        self.refreshed = position
        for key, at_ms in extended.items():
            if at_ms > pending.get(key, 0):
                pending[key] = at_ms
                if (record := hot.get(key)) and (record[EXPIRES_AT] or NEVER_MS) < at_ms:
                    hot[key] = record[VALUE], record[RECORD_EPOCH], record[RECORD_SEQ], at_ms, record[WRITTEN_AT]
        index.note_refreshed(extended, position)
        # The disk may give an unindexed key its old TTL, so such a key stays.
        excess = len(index.extended) - self._hot_bytes_max // RECORD_BYTES
        for key in [*islice(index.extended, min(excess, 2 * len(extended)))] if excess > 0 else ():
            if key in index.extended and not self.unindexed.has(key):
                index.extend(key)
                index.extended.pop(key, None)  # if the index lacks the key, `hot` has its record

    def learn(self, records: Mapping[bytes, Known | None]) -> int:
        """Add what a lookup has found, and return the number of values that it has added.

        A key that was written meanwhile keeps its newer record (F3).
        """
        whole: dict[bytes, Any] = {}
        heads: dict[bytes, Known | None] = {}
        for key, record in records.items():
            known = self.get(key)
            is_whole = record is not None and type(record[VALUE]) is bytes
            if known is UNKNOWN:
                heads[key] = record
            elif is_whole and known and record and version_of(known) == version_of(record):
                whole[key] = record[VALUE], *known[RECORD_EPOCH:]
        self._write_index(heads)
        self._keep(whole)
        return len(whole)

    def _keep(self, records: Writes, growth_bytes: int | None = None) -> None:
        if growth_bytes is None:
            growth_bytes = _memory_of(records) - _memory_of({key: self.hot[key] for key in records if key in self.hot})
        self._hot_bytes += growth_bytes
        self.hot.update(records)
        self._behind.update(dict.fromkeys(records))
        if self._hot_bytes > self._hot_bytes_max:
            self._evict()

    def _evict(self) -> None:
        """Move the oldest records from `hot` to the index and the cache, in steps of at most an eighth."""
        while self._hot_bytes > self._hot_bytes_max and self.hot:
            oldest = dict(islice(self.hot.items(), min(STEP_KEYS, len(self.hot) // 8 + 1)))
            self._catch_up([*filter(self._behind.__contains__, oldest)])
            self._hot_bytes -= _memory_of(oldest)
            for key in oldest:
                del self.hot[key]

    def _catch_up(self, keys: list[bytes]) -> None:
        self._write_index({key: self.hot[key] for key in keys})
        for key in keys:
            del self._behind[key]
            self._urgent.pop(key, None)

    def _write_index(self, records: Mapping[bytes, Known | None]) -> None:
        heads, add = {}, self._cache.add
        for key, record in records.items():
            if record is None:
                heads[key] = b""
                if self.unindexed.has(key):
                    self._absent.add(key)
            else:
                value, epoch, seq, expires_at, written_at = record
                position = add(value) if type(value) is bytes else 0
                heads[key] = HEAD.pack(len(value), epoch, seq, expires_at or NEVER_MS, written_at or 0, position)
        self._index.update(heads)

    # ---- keys in order ----

    def index(self, overwrites_max: int = 0) -> Index:
        """Return the index, which has the committed keys until the next write. Read its records with `record_of`.

        Its sizes lack recent overwrites. This call adds up to `overwrites_max` of them.
        """
        if self._urgent:
            self._catch_up([*self._urgent])
        if overwrites_max:
            self._catch_up([*islice(self._behind, overwrites_max)])
        self._urgent_expires_at = NEVER_MS
        return self._index

    @property
    def next_expiry_ms(self) -> int:
        """The log time at which `take_expired` may find a record, or NEVER_MS."""
        return min(self._urgent_expires_at, self._index.next_expiry_ms)

    def take_expired(self, time_ms: int, count_max: int) -> list[bytes]:
        """Return keys whose records may have expired. See `Index.take_expired`."""
        keys = self.index().take_expired(time_ms, count_max)
        self._catch_up([*filter(self._behind.__contains__, keys)])  # an overwrite may have removed the TTL
        return keys

    def fill(self, start: bytes, end: bytes, keys: list[bytes], heads: bytes) -> None:
        """Index the unindexed tokens [start, end), for which the disk had these ascending keys and packed heads.

        The disk does not tell when a key was refreshed, so all count as refreshed by the newest refresh.
        """
        absent = self._absent.intersection(keys) if self._absent else ()
        deleted = {key: b"" for key in absent if self._index.get(key) is None}
        total_bytes = self.key_memory
        self._index.add_missing(keys, heads)
        self._index.update(deleted)
        self._index.note_refreshed(keys, self.refreshed)
        self._expected_bytes = max(total_bytes - self._index.key_memory, 0)
        self.unindexed -= Ranges([start, end])
        if not self.unindexed:
            self._absent, self._expected_bytes = set(), 0

    # ---- changes of the group's ranges ----

    def lose(self, lost: Ranges) -> None:
        """Forget these tokens. Their unflushed records stay for the flush, but no reader finds them."""
        self.range_changes += 1
        gone = {key: self.hot.pop(key) for key in [*filter(lost.has, self.hot)]}
        self._hot_bytes -= _memory_of(gone)
        for key in gone:
            self._behind.pop(key, None)
            self._urgent.pop(key, None)
        for key in [*filter(lost.has, self._index.extended)]:
            del self._index.extended[key]
        for start, end in lost.pairs:
            self._index.clear(start, end)
        self.unindexed -= lost
        self._expected_bytes *= bool(self.unindexed)
        self._absent = {key for key in self._absent if not lost.has(key)}

    def take(self, detached: Ranges) -> None:
        """Note that the disk will gain the keys of a detached range."""
        self.range_changes += 1
        self.unindexed |= detached

    def forget(self, tokens: Ranges) -> None:
        """Index these tokens anew, because the disk will gain some of their keys."""
        total_bytes = self.key_memory
        self.lose(tokens)
        self.take(tokens)
        self._expected_bytes = max(total_bytes - self._index.key_memory, 0)

    def expect(self, keys: int, key_bytes: int) -> None:
        """Reserve memory for keys that the index will read from disk."""
        self._expected_bytes += key_memory(keys, key_bytes)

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
        deleted_again: set[bytes] = set()
        for logged in later if deleted else ():
            outcomes = zip(logged.batch.keys, logged.outcomes, strict=True)
            deleted_again |= deleted & {key for key, outcome in outcomes if outcome in REMOVED}
        for key, record in records.items():
            if key in dirty and dirty[key] == record and key not in deleted_again:
                del dirty[key]
        self.frozen = records
        return records

    def flushed(self) -> Writes:
        """Release the frozen records, which are now on disk, and return them."""
        flushed, self.frozen = self.frozen, {}
        self.flushes += 1
        return flushed


def extend(
    record: tuple[Value, int, int, int | None, int | None], at_ms: int
) -> tuple[Value, int, int, int | None, int | None]:
    """Return the record after a refresh until `at_ms`. A refresh never shortens a TTL, and gives none."""
    value, epoch, seq, expires_at, written_at = record
    return record if expires_at is None or expires_at >= at_ms else (value, epoch, seq, at_ms, written_at)


def is_expired(key: bytes, record: Known, time_ms: int, set_back: Sequence[Ended]) -> bool:
    """Return whether a record has expired at this log time, or had expired before log time was set back."""
    _, epoch, _, expires_at, _ = record
    return expires_at is not None and (
        expires_at <= time_ms
        or any([epoch < p.epoch and expires_at <= p.time_ms and p.ranges.has(key) for p in set_back])
    )


def _memory_of(records: Writes) -> int:
    value_bytes = sum([len(record[VALUE]) for record in records.values() if record is not None])
    return value_bytes + sum(map(len, records)) + RECORD_BYTES * len(records)
