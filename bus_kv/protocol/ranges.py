"""Tokens, which order the keys of all keyspaces, and sets of token ranges.

A token is a keyspace's prefix followed by a key's position. The position is the key itself (policy `range`), or the
key's hash followed by the key (policy `hash`). Shard bounds and cursors are positions. Logs, memory and disk store
only tokens and treat them as keys.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from itertools import pairwise
from typing import NamedTuple

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.codec import Count, Text, shaped

PREFIX_BYTES = 4
HASH_BYTES = 8
KEYSPACE_NUMBER_MAX = 2**31 - 2
NO_KEYSPACE = bytes(PREFIX_BYTES)
"""Prefix of the placeholder tokens in transaction steps. Every group accepts them."""


def prefix_of(number: int, policy: str) -> bytes:
    """Return the prefix of a keyspace. Its lowest bit is the policy, so a token can be decoded without the map."""
    return (2 * number + (policy == "hash")).to_bytes(PREFIX_BYTES)


def keyspace_in(token: bytes) -> tuple[int, str]:
    """Return the number and policy of a token's keyspace."""
    number, is_hashed = divmod(int.from_bytes(token[:PREFIX_BYTES]), 2)
    return number, "hash" if is_hashed else "range"


def position_of(policy: str, key: bytes) -> bytes:
    """Return the position of a key in a keyspace with this policy."""
    return key if policy == "range" else blake2b(key, digest_size=HASH_BYTES).digest() + key


def positions_of(policy: str, keys: Sequence[bytes]) -> Sequence[bytes]:
    """Return `position_of` each key."""
    return keys if policy == "range" else [blake2b(key, digest_size=HASH_BYTES).digest() + key for key in keys]


def key_in(token: bytes) -> bytes:
    """Return the user's key, without prefix and hash."""
    return token[PREFIX_BYTES + HASH_BYTES * (token[PREFIX_BYTES - 1] & 1) :]


def token_range(prefix: bytes, start: bytes = b"", end: bytes | None = None) -> tuple[bytes, bytes]:
    """Convert the positions [start, end) to tokens. An `end` of None is the end of the keyspace."""
    following = (int.from_bytes(prefix) + 1).to_bytes(PREFIX_BYTES)
    return prefix + start, following if end is None else prefix + end


class Ranges(tuple[bytes, ...]):
    """A set of tokens, as the ascending bounds of its ranges: (start, end, start, end, …). Ends are exclusive."""

    __slots__ = ()

    @classmethod
    def of(cls, pairs: Iterable[tuple[bytes, bytes]]) -> Ranges:
        """Return the union of these ranges. They may be empty, overlapping or unsorted."""
        bounds: list[bytes] = []
        for start, end in sorted(pairs):
            if bounds and start <= bounds[-1]:
                bounds[-1] = max(bounds[-1], end)
            elif start < end:
                bounds += (start, end)
        return cls(bounds)

    @classmethod
    def from_wire(cls, value: object) -> Ranges:
        """Raises MalformedRequest unless the value is a list of ascending pairs of bounds."""
        bounds = shaped(value, list[bytes])
        if len(bounds) % 2 or any(low >= high for low, high in pairwise(bounds)):
            raise MalformedRequest("range bounds must be ascending pairs")
        return cls(bounds)

    @property
    def pairs(self) -> list[tuple[bytes, bytes]]:
        return [*zip(self[::2], self[1::2], strict=True)]

    def has(self, token: bytes) -> bool:
        return bisect_right(self, token) % 2 == 1

    def has_all(self, tokens: Sequence[bytes]) -> bool:
        """Return whether the set contains all tokens. One search suffices if they lie in the same range."""
        if not tokens:
            return True
        at = bisect_right(self, min(tokens))
        return at % 2 == 1 and (max(tokens) < self[at] or all(map(self.has, tokens)))

    def covers(self, start: bytes, end: bytes) -> bool:
        """Return whether the set contains all of [start, end)."""
        at = bisect_right(self, start)
        return end <= start or (at % 2 == 1 and end <= self[at])

    def overlaps(self, start: bytes, end: bytes) -> bool:
        """Return whether the set contains a token of [start, end)."""
        return start < end and bool(self.clipped(start, end))

    def clipped(self, start: bytes, end: bytes) -> Ranges:
        """Return the part of the set in [start, end), which must not be empty. This is much faster than `&`."""
        first, last = bisect_right(self, start), bisect_left(self, end)
        return Ranges([start] * (first % 2) + [*self[first:last]] + [end] * (last % 2))

    def __or__(self, other: Ranges) -> Ranges:
        return Ranges.of([*self.pairs, *other.pairs]) if other else self

    def __sub__(self, other: Ranges) -> Ranges:
        bounds = [*self]
        for start, end in other.pairs:
            first, last = bisect_left(bounds, start), bisect_right(bounds, end)
            bounds[first:last] = [start] * (first % 2) + [end] * (last % 2)
        return Ranges(bounds)

    def __and__(self, other: Ranges) -> Ranges:
        return self - (self - other)


NO_TOKENS = Ranges()
ALL_TOKENS = Ranges([NO_KEYSPACE, b"\xff" * PREFIX_BYTES])


class Handoff(NamedTuple):
    """The transfer of token ranges and their data between two groups. A group has one handoff at a time, so the
    numbers ascend in its log."""

    number: Count
    donor: Text
    recipient: Text
    ranges: Ranges
    epoch: Count
    """Epoch of the loss in the donor's log; 0 until the loss is logged."""

    @property
    def detached_name(self) -> str:
        """The name under which the state keeps the rows between loss and gain. No group has such an id."""
        return f"{self.number}/{self.epoch}"


NO_HANDOFF = Handoff(0, "", "", NO_TOKENS, 0)


class RangesChange(NamedTuple):
    """A change that this map version requires: the group loses some tokens (LOSS) and gains others (GAIN)."""

    version: Count
    lose: Ranges
    gain: Ranges
    handoff: Handoff
    """The handoff that the loss or gain belongs to. Without one, lost ranges are deleted and gained ranges start
    empty."""


def checked_change(fields: object) -> RangesChange:
    """Convert the wire form of a RangesChange. Raises MalformedRequest."""
    change = shaped(fields, RangesChange)
    handed = change.handoff
    if handed.number and not (handed.ranges and {change.lose, change.gain} == {handed.ranges, ()}):
        raise MalformedRequest("a handoff must either lose or gain exactly its ranges")
    if change.lose & change.gain:
        raise MalformedRequest("a range is lost and gained at once")
    return change


def is_detached(name: str) -> bool:
    """Return whether a name in the state denotes a detached range rather than a group."""
    return "/" in name
