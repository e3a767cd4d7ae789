"""The newest committed writes of a group, kept in memory while somebody watches it.

A write costs one list extension here. The keys are sorted only when a watch reads them, once for all watches.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from itertools import takewhile
from operator import itemgetter
from typing import Generic, NamedTuple, TypeVar

from bus_kv.core.disk import ChangeRow
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Version
from bus_kv.protocol.codec import split_context
from bus_kv.protocol.logged import LoggedBatch, applied_count
from bus_kv.protocol.ranges import HASH_BYTES, PREFIX_BYTES, keyspace_in, token_range
from bus_kv.protocol.transactions import step_of

KEEP_NS = 60 * SECOND_NS
"""Time after the last read at which the buffer is dropped."""
CHUNK_WRITES_MAX = 4096
CHUNK_WRITES_MIN = 64
"""A sorted chunk with fewer writes takes more of them, and is sorted again."""
WRITE_BYTES, BATCH_BYTES = 150, 600
"""Approximate memory of the objects, without keys and values."""
WHOLE_KEY = 1 << 30
"""The length at which `KeysIndex` files a single key. No key is cut by it."""

Item = TypeVar("Item")


class Keys(NamedTuple):
    """A range of keys in one keyspace. The bounds are tokens without their hashes."""

    policy: str
    start: bytes
    end: bytes

    @classmethod
    def of(cls, prefix: bytes, keys: tuple[bytes, bytes | None]) -> Keys:
        return cls(keyspace_in(prefix)[1], *token_range(prefix, *keys))


class KeysIndex(Generic[Item]):
    """Finds the items whose keys were written, at a cost that does not depend on the number of items.

    A watch has one key or a prefix. So a write costs one lookup for all single keys, and one for each length of prefix.
    """

    def __init__(self) -> None:
        self._tables: dict[tuple[str, int], dict[bytes, dict[Item, None]]] = {}
        """(policy, length) -> the beginning of that length which all keys of an item have -> the items."""

    def add(self, keys: Keys, item: Item) -> None:
        length, beginning = _beginning(keys)
        self._tables.setdefault((keys.policy, length), {}).setdefault(beginning, {})[item] = None

    def remove(self, keys: Keys, item: Item) -> None:
        length, beginning = _beginning(keys)
        table = self._tables[keys.policy, length]
        del table[beginning][item]
        if not table[beginning]:
            del table[beginning]
        if not table:
            del self._tables[keys.policy, length]

    def find(self, tokens: list[bytes]) -> list[Item]:
        """Return the items that have one of these tokens. A range that is no prefix matches its whole keyspace."""
        found: list[Item] = []
        names: dict[str, list[bytes]] = {}
        longest = max(map(len, tokens), default=0)
        for (policy, length), table in self._tables.items():
            if length <= longest or length == WHOLE_KEY:
                if policy not in names:
                    names[policy] = _without_hashes(policy, tokens)
                written = filter(table.__contains__, map(itemgetter(slice(length)), names[policy]))
                for beginning in dict.fromkeys(written):
                    found += table[beginning]
        return found


def _beginning(keys: Keys) -> tuple[int, bytes]:
    _, start, end = keys
    if end == start + b"\0":
        return WHOLE_KEY, start
    stem = start.rstrip(b"\xff")
    is_prefix = end <= stem[:-1] + bytes([stem[-1] + 1])
    return (len(start), start) if is_prefix else (PREFIX_BYTES, start[:PREFIX_BYTES])


def _without_hashes(policy: str, tokens: list[bytes]) -> list[bytes]:
    return [t[:PREFIX_BYTES] + t[PREFIX_BYTES + HASH_BYTES :] for t in tokens] if policy == "hash" else tokens


class Chunk:
    """Consecutive writes. They are numbered from 0 in the order of their versions."""

    def __init__(self) -> None:
        self.tokens: list[bytes] = []
        self.last: Version = (0, 0)
        """The position of the log after the chunk."""
        self.size = 0
        self._batches: list[tuple[LoggedBatch, Sequence[int]]] = []
        """Each batch with the indexes of its applied operations."""
        self._firsts: list[int] = []
        """The number of each batch's first write."""
        self._sorted: dict[str, tuple[list[bytes], list[int]]] = {}
        """Policy -> the tokens without their hashes in ascending order, and the number of each."""

    @property
    def is_closed(self) -> bool:
        return len(self.tokens) >= (CHUNK_WRITES_MIN if self._sorted else CHUNK_WRITES_MAX)

    def add(self, logged: LoggedBatch) -> None:
        keys = logged.batch.keys
        applied: Sequence[int] = range(len(keys))
        if applied_count(logged.outcomes) < len(keys):
            applied = [i for i, outcome in enumerate(logged.outcomes) if outcome in b.APPLIED]
            keys = [keys[i] for i in applied]
        if keys:
            self._batches.append((logged, applied))
            self._firsts.append(len(self.tokens))
            self.tokens += keys
            self._sorted.clear()

    def begins_before(self, time_ms: int) -> bool:
        return bool(self._batches) and self._batches[0][0].time_ms < time_ms

    def find(self, keys: Keys, after: Version) -> list[int]:
        """Return the numbers of the writes of these keys after a version, ascending."""
        policy, start, end = keys
        if policy not in self._sorted:
            names = _without_hashes(policy, self.tokens)
            numbers = sorted(range(len(names)), key=names.__getitem__)
            self._sorted[policy] = [*map(names.__getitem__, numbers)], numbers
        names, numbers = self._sorted[policy]
        first = bisect_left(names, start)
        if first == len(names) or names[first] >= end:  # the usual case for an idle watch
            return []
        found = sorted(numbers[first : bisect_left(names, end)])
        return found[bisect_right(found, after, key=self._version) :]

    def tokens_after(self, version: Version) -> list[bytes]:
        return self.tokens[bisect_right(range(len(self.tokens)), version, key=self._version) :]

    def _version(self, number: int) -> Version:
        at = bisect_right(self._firsts, number) - 1
        logged = self._batches[at][0]
        return logged.epoch, logged.first + number - self._firsts[at]

    def row(self, number: int, details: bool) -> ChangeRow:
        """Return a write as a row of `ChangesRead`."""
        at = bisect_right(self._firsts, number) - 1
        (logged, applied), offset = self._batches[at], number - self._firsts[at]
        batch, i = logged.batch, applied[offset]
        ttl_ms = batch.ttls_ms.get(i)
        return (
            logged.epoch,
            logged.first + offset,
            batch.keys[i],
            batch.values[i] if batch.values else None,
            batch.kinds[i],
            logged.outcomes[i],
            logged.time_ms,
            None if ttl_ms is None else b.expiry_ms(ttl_ms, logged.time_ms),
            _request_id(batch, i) if batch.kinds[0] in (b.DECIDE, b.TXN_STEP) else None,
            (_request_id(batch, i), _trace_id(batch, i)) if details else None,
        )


def _request_id(batch: b.Batch, i: int) -> str | None:
    """Return the request id of an operation, as the oplog has it."""
    client, number = batch.client_of(i), batch.numbers[i] if batch.numbers else 0
    if batch.kinds[0] == b.TXN_STEP:
        client, number = step_of(batch, 0).txn
    return f"{b.shown_client(client)}:{number}" if client else None


def _trace_id(batch: b.Batch, i: int) -> str | None:
    return max([split_context(context)[0] for first, end, context in batch.traces if first <= i < end], default=None)


class Recent:
    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.after: Version = (0, 0)
        """While the buffer is in use, it has every change after this position, and the group's ranges are unchanged."""
        self.until_ns = 0
        """The time at which the buffer is dropped. 0 while it is not in use."""
        self._chunks: deque[Chunk] = deque()
        self._size = 0

    def keep(self, applied: Version, now_ns: int) -> None:
        """Keep the writes for another while. If the buffer is not in use, it begins after `applied`."""
        if not self.until_ns:
            self.restart(applied)
        self.until_ns = now_ns + KEEP_NS

    def restart(self, applied: Version) -> None:
        self.after, self._size = applied, 0
        self._chunks.clear()

    def add(self, batches: list[LoggedBatch], size: int, last: Version, now_ns: int) -> None:
        """Add the batches of a committed entry, which has `size` bytes and ends at `last`."""
        if now_ns > self.until_ns:
            self.until_ns = 0
            self.restart(last)
            return
        # A chunk also ends when dropping it would empty a good part of the buffer.
        if not self._chunks or self._chunks[-1].is_closed or 16 * self._chunks[-1].size > self.bytes_max:
            self._chunks.append(Chunk())
        chunk = self._chunks[-1]
        for logged in batches:
            chunk.add(logged)
            size += BATCH_BYTES + WRITE_BYTES * len(logged.outcomes)
        chunk.last = last
        chunk.size += size
        self._size += size
        while self._size > self.bytes_max:
            self._drop_oldest()

    def drop_before(self, time_ms: int) -> None:
        """Drop the chunks that have writes from before this log time. Watches find the others in the oplog."""
        while (oldest := next((c for c in self._chunks if c.tokens), None)) and oldest.begins_before(time_ms):
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        oldest = self._chunks.popleft()
        self.after = oldest.last
        self._size -= oldest.size

    def chunks_after(self, version: Version) -> list[Chunk]:
        """Return the chunks that may have later writes, oldest first."""
        return [*takewhile(lambda chunk: chunk.last > version, reversed(self._chunks))][::-1]

    def tokens_after(self, version: Version) -> list[bytes]:
        """Return the tokens of the later writes."""
        tokens: list[bytes] = []
        for chunk in self.chunks_after(version):
            tokens += chunk.tokens_after(version)
        return tokens
