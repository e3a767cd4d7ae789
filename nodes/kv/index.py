"""An ordered index of a group's keys in memory, with the head of each record (`HEAD` in bus_kv/core/disk.py).

The index is a B+ tree of one level: a list of leaves, and a list of their lower bounds. A leaf packs its keys and its
heads into two byte strings, so no key is a Python object. To find or change a key costs the same at any size. A sum
over a range costs an addition per leaf.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from heapq import heapify, heappop, heappush
from itertools import groupby, pairwise, repeat
from operator import attrgetter
from typing import TypeAlias

from msgspec import Struct, msgpack, structs

from bus_kv.core.disk import HEAD, INLINE_BYTES_MAX, NEVER_MS
from bus_kv.protocol.batch import Version
from bus_kv.protocol.ranges import PREFIX_BYTES
from nodes.memory import LARGE_BYTES, TREE_BYTES, key_memory

Head: TypeAlias = tuple[int, int, int, int, int, int]
"""As in HEAD: value length, epoch, seq, expires_at or NEVER_MS, write time or 0, position in the cache or 0."""

LEAF_BYTES = 288
"""Memory of a leaf and its bound, without its keys and heads."""
RETRY_MS = 200
"""A leaf whose expired records are not deleted is due again after this long."""

_SIZE = HEAD.size
_FIELDS = _SIZE // 8
_LENGTH, _EXPIRES_AT = 0, 3
_NOT_REFRESHED = (0, 0)
_LARGE_EXTRA = round(LARGE_BYTES / TREE_BYTES)
_LIST_HEADER_BYTES, _KEY_HEADER_BYTES = 3, 2
"""What MessagePack usually adds to the keys of a leaf."""
_encode, _decode = msgpack.Encoder().encode, msgpack.Decoder(list[bytes]).decode


class Leaf(Struct, gc=False):
    packed_keys: bytes
    heads: bytes
    count: int
    data_bytes: int
    """The size of the keys and values, as in `Watermark`."""
    extra: int
    """What the records take in DuckDB's indexes beyond the length of their keys, as a further length. A large value has
    an entry of its own, and a zero byte counts twice. So does a byte 1, but it is too rare to be worth the time."""
    expires_at: int
    """The earliest time at which a record expires, or NEVER_MS."""
    refreshed: Version = _NOT_REFRESHED
    """No key was refreshed after this position of the log."""

    @classmethod
    def of(cls, keys: list[bytes], heads: bytes) -> Leaf:
        tokens, lengths = b"".join(keys), _column(heads, _LENGTH).tolist()
        data_bytes = len(tokens) - PREFIX_BYTES * len(keys) + sum(lengths)
        extra = tokens.count(0) + sum([_LARGE_EXTRA for n in lengths if n > INLINE_BYTES_MAX])
        expires_at = min(_column(heads, _EXPIRES_AT), default=NEVER_MS)
        return cls(_encode(keys), heads, len(keys), data_bytes, extra, expires_at)

    @property
    def keys(self) -> list[bytes]:
        return _decode(self.packed_keys)

    def items(self) -> Iterator[tuple[bytes, Head]]:
        return zip(self.keys, HEAD.iter_unpack(self.heads), strict=True)

    def clipped(self, start: bytes, end: bytes) -> Leaf:
        keys = self.keys
        first, last = bisect_left(keys, start), bisect_left(keys, end)
        return Leaf.of(keys[first:last], self.heads[first * _SIZE : last * _SIZE])


def _column(heads: bytes | bytearray, field: int) -> memoryview:
    return memoryview(heads).cast("q")[field::_FIELDS]


_count_of, _data_bytes_of, _extra_of = attrgetter("count"), attrgetter("data_bytes"), attrgetter("extra")


class Index:
    def __init__(self, leaf_keys_max: int) -> None:
        self._leaf_keys_max = leaf_keys_max
        self._starts, self._leaves = [b""], [Leaf.of([], b"")]
        self.bytes = _memory_of(self._leaves)
        """The memory of the index."""
        self._count = self._extra = 0
        """The sums over all leaves."""
        self._due: list[tuple[int, bytes]] = []
        """A heap of (log time, lower bound). A leaf with TTLs has an item that is due before its first expiry."""
        self.extended: dict[bytes, int] = {}
        """The refreshes that the heads may lack: the least `expires_at` of each key. A leaf takes its own when it is
        due, so it is rebuilt once in a TTL, and not for each refresh."""

    # ---- reading ----

    @property
    def key_memory(self) -> int:
        """The bytes that the keys take here and in DuckDB. Replicas agree on it but for a few bytes per leaf."""
        others = (LEAF_BYTES + _LIST_HEADER_BYTES) * len(self._leaves) + (_SIZE + _KEY_HEADER_BYTES) * self._count
        return key_memory(self._count, max(self.bytes - others, 0), self._extra)

    def get(self, key: bytes) -> Head | None:
        leaf = self._leaves[bisect_right(self._starts, key) - 1]
        keys = _decode(leaf.packed_keys)
        at = bisect_left(keys, key)
        return HEAD.unpack_from(leaf.heads, at * _SIZE) if at < leaf.count and keys[at] == key else None

    def leaves(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes, Leaf]]:
        """Yield the leaves of [start, end), clipped to it, with their bounds. The index must not change meanwhile."""
        starts, (first, last) = self._starts, self._span(start, end)
        for at in range(last, first - 1, -1) if reverse else range(first, last + 1):
            if first < at < last:
                yield starts[at], starts[at + 1], self._leaves[at]
            else:
                low, high = start if at == first else starts[at], end if at == last else starts[at + 1]
                yield low, high, self._leaves[at].clipped(low, high)

    def sizes(self, start: bytes, end: bytes) -> tuple[int, int]:
        """Return the number of keys in [start, end), and their size with their values."""
        leaves = self._within(start, end)
        return sum(map(_count_of, leaves)), sum(map(_data_bytes_of, leaves))

    def middle(self, start: bytes, end: bytes) -> bytes | None:
        """Return the key that halves [start, end), or None if it has fewer than two keys."""
        leaves = self._within(start, end)
        before = sum(map(_count_of, leaves)) // 2
        for leaf in leaves if before else []:
            if before < leaf.count:
                return bytes(leaf.keys[before])
            before -= leaf.count
        return None

    def _span(self, start: bytes, end: bytes) -> tuple[int, int]:
        """Return the first and the last leaf that overlap [start, end)."""
        first = bisect_right(self._starts, start) - 1
        return first, max(bisect_left(self._starts, end) - 1, first)

    def _within(self, start: bytes, end: bytes) -> list[Leaf]:
        first, last = self._span(start, end)
        leaves = self._leaves[first : last + 1]
        leaves[0] = leaves[0].clipped(start, end)
        leaves[-1] = leaves[-1].clipped(start, end)
        return leaves

    # ---- writing ----

    def update(self, heads: Mapping[bytes, bytes]) -> None:
        """Set the packed heads of some keys. An empty head deletes its key."""
        starts = self._starts
        # Descend, so that a split or a merge does not move the leaves that are still to come.
        for after, own in groupby(sorted(heads, reverse=True), lambda key: bisect_right(starts, key)):
            # Ascend within a leaf, or each new key would move all that came before it.
            self._update_leaf(after - 1, reversed([*own]), heads)

    def _update_leaf(self, at: int, changed: Iterable[bytes], new_heads: Mapping[bytes, bytes]) -> None:
        leaf = self._leaves[at]
        keys, heads = leaf.keys, bytearray(leaf.heads)
        data_bytes, extra, expires_at, has_new_keys = leaf.data_bytes, 0, leaf.expires_at, False
        for key in changed:
            i, head = bisect_left(keys, key), new_heads[key]
            is_present = i < len(keys) and keys[i] == key
            if is_present:
                data_bytes -= len(key) - PREFIX_BYTES + (length := HEAD.unpack_from(heads, i * _SIZE)[_LENGTH])
                if length > INLINE_BYTES_MAX:
                    extra -= _LARGE_EXTRA
            if head:
                fields = HEAD.unpack(head)
                data_bytes += len(key) - PREFIX_BYTES + (length := fields[_LENGTH])
                if length > INLINE_BYTES_MAX:
                    extra += _LARGE_EXTRA
                expires_at = min(expires_at, fields[_EXPIRES_AT])
            if is_present != bool(head):
                keys[i : i + is_present], has_new_keys = [key] if head else [], True
                extra += key.count(0) if head else -key.count(0)
            heads[i * _SIZE : (i + is_present) * _SIZE] = head
        packed = bytes(heads)
        if len(keys) < leaf.count and len(keys) <= self._leaf_keys_max // 4 and at + 1 < len(self._leaves):
            following = self._leaves[at + 1]
            self._replace(at, at + 2, keys + following.keys, packed + following.heads)
            return
        if len(keys) > self._leaf_keys_max:
            self._replace(at, at + 1, keys, packed)
            return
        if leaf.expires_at != NEVER_MS:  # the first record to expire may have gone
            expires_at = min(_column(packed, _EXPIRES_AT), default=NEVER_MS)
        packed_keys = _encode(keys) if has_new_keys else leaf.packed_keys
        self._leaves[at] = Leaf(
            packed_keys, packed, len(keys), data_bytes, leaf.extra + extra, expires_at, leaf.refreshed
        )
        self._count += len(keys) - leaf.count
        self._extra += extra
        self.bytes += len(packed_keys) + len(packed) - len(leaf.packed_keys) - len(leaf.heads)
        if expires_at < leaf.expires_at:
            self._schedule(expires_at, self._starts[at])

    def add_missing(self, keys: list[bytes], heads: bytes) -> None:
        """Add those of these ascending keys that the index lacks. `heads` has their packed heads.

        Only the leaves that the keys belong to are rebuilt, however many lie between them.
        """
        end = len(keys)
        while end:
            at = bisect_right(self._starts, keys[end - 1]) - 1
            leaf, first = self._leaves[at], bisect_left(keys, self._starts[at], 0, end)
            merged: list[bytes] = []
            packed, done = bytearray(), first
            for i, key in enumerate(leaf.keys):
                if done < end and keys[done] <= key:
                    below = bisect_left(keys, key, done, end)
                    merged += keys[done:below]
                    packed += heads[done * _SIZE : below * _SIZE]
                    done = bisect_right(keys, key, below, end)
                merged.append(key)
                packed += leaf.heads[i * _SIZE : (i + 1) * _SIZE]
            self._replace(at, at + 1, merged + keys[done:end], bytes(packed) + heads[done * _SIZE : end * _SIZE])
            end = first

    def clear(self, start: bytes, end: bytes) -> None:
        """Delete all keys in [start, end)."""
        first, last = self._span(start, end)
        below, above = self._leaves[first], self._leaves[last]
        below_keys, above_keys = below.keys, above.keys
        low, high = bisect_left(below_keys, start), bisect_left(above_keys, end)
        keys = below_keys[:low] + above_keys[high:]
        self._replace(first, last + 1, keys, below.heads[: low * _SIZE] + above.heads[high * _SIZE :])

    def _replace(self, first: int, end: int, keys: list[bytes], heads: bytes) -> None:
        """Replace the leaves [first, end) by as few as hold these keys, but at least one."""
        count = -(-len(keys) // self._leaf_keys_max) or 1
        cuts = [i * len(keys) // count for i in range(count + 1)]
        leaves = [Leaf.of(keys[low:high], heads[low * _SIZE : high * _SIZE]) for low, high in pairwise(cuts)]
        old = self._leaves[first:end]
        refreshed = max([leaf.refreshed for leaf in old])
        for leaf in leaves:
            leaf.refreshed = refreshed
        starts = [self._starts[first], *[keys[at] for at in cuts[1:-1]]]
        self.bytes += _memory_of(leaves) - _memory_of(old)
        self._count += len(keys) - sum(map(_count_of, old))
        self._extra += sum(map(_extra_of, leaves)) - sum(map(_extra_of, old))
        self._starts[first:end], self._leaves[first:end] = starts, leaves
        for start, leaf in zip(starts, leaves, strict=True):
            self._schedule(leaf.expires_at, start)

    # ---- refreshes ----

    def note_refreshed(self, keys: Iterable[bytes], position: Version) -> None:
        """Note that these keys may have been refreshed at a position of the log."""
        for after in dict.fromkeys(map(bisect_right, repeat(self._starts), keys)):
            self._leaves[after - 1].refreshed = position

    def refreshed_leaves(self) -> list[tuple[bytes, Leaf]]:
        """Return the leaves that may have a refreshed key, each with its lower bound."""
        leaves = zip(self._starts, self._leaves, strict=True)
        return [pair for pair in leaves if pair[1].expires_at != NEVER_MS and pair[1].refreshed != _NOT_REFRESHED]

    def extend(self, key: bytes) -> None:
        """Move the refreshes of the leaf that has `key` from `extended` into its heads."""
        at = bisect_right(self._starts, key) - 1
        leaf, heads = self._leaves[at], bytearray(self._leaves[at].heads)
        times_ms = _column(heads, _EXPIRES_AT)
        for i, at_ms in enumerate(map(self.extended.pop, leaf.keys, repeat(0))):
            if at_ms > times_ms[i]:
                times_ms[i] = at_ms
        self._leaves[at] = structs.replace(leaf, heads=bytes(heads), expires_at=min(times_ms, default=NEVER_MS))

    # ---- expiry ----

    @property
    def next_expiry_ms(self) -> int:
        """The log time at which `take_expired` may find a key, or NEVER_MS."""
        return self._due[0][0] if self._due else NEVER_MS

    def take_expired(self, time_ms: int, count_max: int) -> list[bytes]:
        """Return about `count_max` expired keys, in whole leaves. Those that stay come again after RETRY_MS."""
        expired: list[bytes] = []
        examined: dict[bytes, int] = {}
        while self.next_expiry_ms <= time_ms and max(len(expired), len(examined)) < count_max:
            at = bisect_right(self._starts, heappop(self._due)[1]) - 1
            start, leaf = self._starts[at], self._leaves[at]
            if start in examined:
                continue
            if leaf.expires_at <= time_ms and self.extended:
                self.extend(start)
                leaf = self._leaves[at]
            due_ms = leaf.expires_at
            if due_ms <= time_ms:
                times_ms = _column(leaf.heads, _EXPIRES_AT)
                expired += [key for key, ends_ms in zip(leaf.keys, times_ms, strict=True) if ends_ms <= time_ms]
                due_ms = min([time_ms + RETRY_MS, *[ends_ms for ends_ms in times_ms if ends_ms > time_ms]])
            examined[start] = due_ms
        for start, due_ms in examined.items():
            self._schedule(due_ms, start)
        return expired

    def _schedule(self, due_ms: int, start: bytes) -> None:
        if due_ms != NEVER_MS:
            heappush(self._due, (due_ms, start))
        if len(self._due) > 4 * len(self._leaves):  # outdated items pile up, above all on a follower, which takes none
            leaves = zip(self._starts, self._leaves, strict=True)
            self._due = [(leaf.expires_at, low) for low, leaf in leaves if leaf.expires_at != NEVER_MS]
            heapify(self._due)


def _memory_of(leaves: list[Leaf]) -> int:
    return sum([LEAF_BYTES + len(leaf.packed_keys) + len(leaf.heads) for leaf in leaves])
