"""The newest committed writes of a group, kept in memory while somebody watches it.

A write costs one list extension here. The keys are sorted only when a watch reads them, once for all watches.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, takewhile
from operator import itemgetter
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar

from bus_kv.core.disk import ChangeRow
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Version
from bus_kv.protocol.codec import split_context
from bus_kv.protocol.keys import KeySet, PatternShape, prefix_end
from bus_kv.protocol.logged import LoggedBatch, applied_count
from bus_kv.protocol.ranges import HASH_BYTES, PREFIX_BYTES, Ranges, key_in, keyspace_in, token_range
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

MATCH_STEPS_MAX = 10_000
"""Comparisons of a key with a shape in one read. They block the event loop for about 10 ms."""
STEP_BYTES = 4096
"""To search this much of a chunk for a substring counts as one comparison."""
SHAPES_MAX, STEPS_MIN = 16, 1000
"""To find the waiters, a keyspace gets this many comparisons for each of its writes, and this many in addition."""
SEARCHES_MAX = 4
"""Up to this many patterns of a watch are searched by their substrings. Each search may read all names of a chunk."""

Item = TypeVar("Item")


class Keys(NamedTuple):
    """The keys of a watch, in the keyspace with this prefix."""

    prefix: bytes
    policy: str
    set: KeySet
    searches: tuple[tuple[bytes, bytes, bytes], ...]
    """(start, end, substring) of the ranges that contain them. The bounds are tokens without their hashes."""

    @classmethod
    def of(cls, prefix: bytes, keys: KeySet) -> Keys:
        searches = [(*token_range(prefix, span.start, span.end), span.substring) for span in keys.spans]
        if len(searches) > SEARCHES_MAX:
            searches = [(start, end, b"") for start, end in Ranges.of([search[:2] for search in searches]).pairs]
        return cls(prefix, keyspace_in(prefix)[1], keys, (*searches,))


_Patterns: TypeAlias = dict[bytes, dict[Item, None]]


class KeysIndex(Generic[Item]):
    """Finds the items whose keys were written, at a cost that does not depend on the number of items.

    A write costs one lookup for all single keys, one for each length of prefix, and one for each shape of the patterns
    with a `*` whose prefix it has.
    """

    def __init__(self) -> None:
        self._tables: dict[tuple[str, int], dict[bytes, dict[PatternShape | None, _Patterns[Item]]]] = {}
        """(policy, length) -> a beginning of that length -> shape -> pattern -> the items. Without a `*`, the shape is
        None and the pattern empty."""

    def add(self, keys: Keys, item: Item) -> None:
        for table, beginning, shape, pattern in _places(keys):
            shapes = self._tables.setdefault(table, {}).setdefault(beginning, {})
            shapes.setdefault(shape, {}).setdefault(pattern, {})[item] = None

    def remove(self, keys: Keys, item: Item) -> None:
        for place in _places(keys):
            _delete(self._tables, *place, item)

    def find(self, tokens: list[bytes]) -> list[Item]:
        """Return the items that may have one of these tokens.

        If a keyspace has too many shapes, the items of the further ones are found by their prefix alone.
        """
        found: dict[Item, None] = {}
        names: dict[str, list[bytes]] = {}
        starred: list[tuple[str, bytes, PatternShape, _Patterns[Item]]] = []
        longest = max(map(len, tokens), default=0)
        for (policy, length), table in self._tables.items():
            if length <= longest or length == WHOLE_KEY:
                if policy not in names:
                    names[policy] = _without_hashes(policy, tokens)
                written = filter(table.__contains__, map(itemgetter(slice(length)), names[policy]))
                for beginning in dict.fromkeys(written):
                    for shape, patterns in table[beginning].items():
                        if shape is None:
                            found |= patterns[b""]
                        else:
                            starred.append((policy, beginning, shape, patterns))

        names = {policy: sorted(own) for policy, own in names.items()} if starred else {}
        steps_left: dict[bytes, int] = {}
        for policy, beginning, shape, patterns in starred:
            own, keyspace = names[policy], beginning[:PREFIX_BYTES]
            if keyspace not in steps_left:
                steps_left[keyspace] = STEPS_MIN + SHAPES_MAX * len(_beginning_with(keyspace, own))
            indexes = _beginning_with(beginning, own)
            steps_left[keyspace] -= len(indexes)
            matched = (shape.pattern_for(own[i][PREFIX_BYTES:]) for i in indexes)
            for pattern in patterns if steps_left[keyspace] < 0 else dict.fromkeys(matched):
                found |= patterns.get(pattern, {})
        return [*found]


def _places(keys: Keys) -> list[tuple[tuple[str, int], bytes, PatternShape | None, bytes]]:
    """Return the paths to an item in `KeysIndex`."""
    places = []
    for span in keys.set.spans:
        beginning = keys.prefix + span.prefix
        table = keys.policy, WHOLE_KEY if span.is_one_key and span.start == span.prefix else len(beginning)
        places.append((table, beginning, PatternShape.of(span.starred) if span.starred else None, span.starred))
    return [*dict.fromkeys(places)]


def _delete(tree: dict[Any, Any], name: object, *rest: object) -> None:
    """Delete the end of a path through nested dictionaries, and those that become empty."""
    if rest:
        _delete(tree[name], *rest)
    if not tree[name]:
        del tree[name]


def _beginning_with(beginning: bytes, names: list[bytes]) -> range:
    """Return the indexes of the ascending names that have this beginning."""
    return range(bisect_left(names, beginning), bisect_left(names, prefix_end(beginning) or b"\xff"))


def _without_hashes(policy: str, tokens: list[bytes]) -> list[bytes]:
    return [t[:PREFIX_BYTES] + t[PREFIX_BYTES + HASH_BYTES :] for t in tokens] if policy == "hash" else tokens


@dataclass
class _SortedWrites:
    names: list[bytes]
    """The tokens without their hashes, ascending."""
    numbers: list[int]
    """The number of each in its chunk."""

    @cached_property
    def _joined(self) -> tuple[bytes, array[int]]:
        return b"".join(self.names), array("q", accumulate(map(len, self.names), initial=0))

    def find(self, start: bytes, end: bytes, substring: bytes) -> list[int]:
        """Return the numbers of the names in [start, end), except for most of those that lack the substring."""
        first = bisect_left(self.names, start)
        if first == len(self.names) or self.names[first] >= end:  # the usual case for an idle watch
            return []
        last = bisect_left(self.names, end)
        if not substring:
            return self.numbers[first:last]
        # Many watches may differ only after their `*`. Each skips the writes of the others in one call.
        (text, offsets), found = self._joined, []
        while (at := text.find(substring, offsets[first], offsets[last])) >= 0:
            first = bisect_right(offsets, at)
            found.append(self.numbers[first - 1])
        return found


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
        self._sorted: dict[str, _SortedWrites] = {}
        """By policy."""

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
        """Return the numbers of the writes of these keys after a version, ascending. With a `*`, there may be more."""
        policy = keys.policy
        if policy not in self._sorted:
            names = _without_hashes(policy, self.tokens)
            numbers = sorted(range(len(names)), key=names.__getitem__)
            self._sorted[policy] = _SortedWrites([*map(names.__getitem__, numbers)], numbers)
        found: list[int] = []
        for search in keys.searches:
            found += self._sorted[policy].find(*search)
        found = sorted({*found} if len(keys.searches) > 1 else found)
        return found[bisect_right(found, after, key=self.version) :]

    def tokens_after(self, version: Version) -> list[bytes]:
        return self.tokens[bisect_right(range(len(self.tokens)), version, key=self.version) :]

    def version(self, number: int) -> Version:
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


def matching(chunks: list[Chunk], keys: Keys, after: Version) -> tuple[list[tuple[Chunk, int]], Version | None]:
    """Return the writes of keys with a `*` after a version, ascending.

    If the search takes too many steps, it stops, and also returns the position up to which it has come.
    """
    found, steps, has, cost = [], 0, keys.set.has, len(keys.set.shapes)
    for chunk in chunks:
        for number in chunk.find(keys, after):
            if has(key_in(chunk.tokens[number])):
                found.append((chunk, number))
            steps += cost
            if steps >= MATCH_STEPS_MAX:
                return found, chunk.version(number)
        steps += len(keys.searches) * (1 + chunk.size // STEP_BYTES)
        if steps >= MATCH_STEPS_MAX:
            return found, chunk.last
    return found, None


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
