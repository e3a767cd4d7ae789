"""Tokens, which put the keys of all keyspaces into one order, and sets of ranges over them.

A token is the prefix of a keyspace and the position of a key in that keyspace. The position is the key itself (policy
`range`), or the key behind its hash (policy `hash`). Shards and cursors are bounded by positions. Logs, memory and disk
know tokens only, and treat them as keys.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from hashlib import blake2b
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

PREFIX_BYTES = 4
HASH_BYTES = 8
KEYSPACE_NUMBER_MAX = 2**31 - 2
NO_KEYSPACE = bytes(PREFIX_BYTES)
"""The prefix of tokens that stand for no key. Steps of transactions have them, and every group accepts them."""


def prefix_of(number: int, policy: str) -> bytes:
    """The first bytes of a keyspace's tokens. The lowest bit is the policy, so a token can be read without the map."""
    return (2 * number + (policy == "hash")).to_bytes(PREFIX_BYTES)


def keyspace_in(token: bytes) -> tuple[int, str]:
    """The number and the policy of a token's keyspace."""
    number, is_hashed = divmod(int.from_bytes(token[:PREFIX_BYTES]), 2)
    return number, "hash" if is_hashed else "range"


def position_of(policy: str, key: bytes) -> bytes:
    """Where a key lies in its keyspace: at itself, or behind its 8-byte blake2b hash (big-endian)."""
    return key if policy == "range" else blake2b(key, digest_size=HASH_BYTES).digest() + key


def key_in(token: bytes) -> bytes:
    """The key as its user knows it."""
    return token[PREFIX_BYTES + HASH_BYTES * (token[PREFIX_BYTES - 1] & 1) :]


def token_range(prefix: bytes, start: bytes = b"", end: bytes | None = None) -> tuple[bytes, bytes]:
    """The tokens of the positions [start, end) of a keyspace. `end` None is the end of the keyspace."""
    following = (int.from_bytes(prefix) + 1).to_bytes(PREFIX_BYTES)
    return prefix + start, following if end is None else prefix + end


class Ranges(tuple[bytes, ...]):
    """A set of tokens, as the ascending bounds of its ranges: (start, end, start, end, …). Ends are exclusive."""

    __slots__ = ()

    @classmethod
    def of(cls, pairs: Iterable[tuple[bytes, bytes]]) -> Ranges:
        """The union of these ranges, which may be empty, overlap, and come in any order."""
        bounds: list[bytes] = []
        for start, end in sorted(pairs):
            if bounds and start <= bounds[-1]:
                bounds[-1] = max(bounds[-1], end)
            elif start < end:
                bounds += (start, end)
        return cls(bounds)

    @property
    def is_valid(self) -> bool:
        """Whether bounds from a message are pairs and ascend."""
        return len(self) % 2 == 0 and all(low < high for low, high in pairwise(self))

    @property
    def pairs(self) -> list[tuple[bytes, bytes]]:
        return [*zip(self[::2], self[1::2], strict=True)]

    def has(self, token: bytes) -> bool:
        return bisect_right(self, token) % 2 == 1

    def has_all(self, tokens: Sequence[bytes]) -> bool:
        """Tokens of one range cost one search together."""
        if not tokens:
            return True
        at = bisect_right(self, min(tokens))
        return at % 2 == 1 and (max(tokens) < self[at] or all(map(self.has, tokens)))

    def covers(self, start: bytes, end: bytes) -> bool:
        """Whether it has every token of [start, end)."""
        at = bisect_right(self, start)
        return end <= start or (at % 2 == 1 and end <= self[at])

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


class HandOver(NamedTuple):
    """Tokens go from one group to another with all that belongs to them. A group has one hand-over at a time, so their
    numbers ascend in its log."""

    number: int = 0
    giver: str = ""
    taker: str = ""
    ranges: Ranges = NO_TOKENS
    epoch: int = 0
    """Of the loss in the giver's log; 0 in the order to lose."""

    @property
    def part(self) -> str:
        """The name under which the state keeps the rows between loss and gain. No group has such an id."""
        return f"{self.number}/{self.epoch}"


NO_HAND_OVER = HandOver()


def is_part(name: str) -> bool:
    """Whether a name in the state is that of a part, and not the id of a group."""
    return "/" in name
