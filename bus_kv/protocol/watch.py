"""The cursor of a watch, and the reads that a gateway sends to the members of a group (nodes/gateway/DESIGN.md).

The versions of a key only grow, whichever group owns it. So a cursor needs no knowledge of groups: it divides the
keyspace into subranges, and stores for each the version up to which its changes were delivered.
"""

from __future__ import annotations

import base64
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Annotated, ClassVar, Final, NamedTuple, TypeAlias
from zlib import crc32

from msgspec import DecodeError, Meta, msgpack

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.codec import EPOCH, SEQ, Count, Id, Position
from bus_kv.protocol.keys import KeySet
from bus_kv.protocol.ranges import PREFIX_BYTES, Ranges, keyspace_in, position_of, token_range

Point: TypeAlias = tuple[Count, Count, Count]
"""(epoch, seq, map version of the group's ranges). The third number reveals a range that was deleted and recreated."""
RANGES_VERSION: Final = 2

BEGINNING: Point = (0, 0, 0)
"""The point before every change. A range without a shard stays here."""
SUBRANGES_MAX = 12_000
"""More than the largest map can have group ranges and gaps. It bounds the work that a forged cursor causes."""
FROM_BEGINNING = "beginning"
"""The cursor of a watch that replays the whole history."""


class Subrange(NamedTuple):
    """The changes of the tokens [start, end) were delivered up to `point`. None: their values are not delivered yet."""

    start: bytes
    end: bytes
    point: Point | None


@dataclass(frozen=True, slots=True)
class ChangesRequest:
    """The verb `changes`. Equal requests share one reply."""

    keyspace: str
    keys: KeySet
    cursor: str | None = None
    values: bool = False
    wait_ms: int = 0
    limit: int = 100
    keys_only: bool = False
    details: bool = False
    verb: ClassVar[str] = "changes"


@dataclass(frozen=True, slots=True)
class Read:
    """A gateway's request for the next changes of some subranges (`segments` on the wire) of one group.

    Subranges without a point go to the primary. It returns its position and, with `values`, a page of the first one.
    """

    group: Id
    segments: Annotated[tuple[Subrange, ...], Meta(min_length=1, max_length=SUBRANGES_MAX)]
    keys: KeySet
    values: bool
    limit: Annotated[int, Meta(gt=0, le=10**4)]
    keys_only: bool
    details: bool

    @property
    def watched(self) -> Ranges:
        """The tokens that contain the watched keys, in all groups."""
        return self.keys.tokens(self.segments[0].start[:PREFIX_BYTES])


_Prefix = Annotated[bytes, Meta(min_length=PREFIX_BYTES, max_length=PREFIX_BYTES)]


@dataclass(frozen=True, slots=True)
class Wait:
    """A gateway's request for a reply when some keys of a keyspace change after a position of the group's log."""

    group: Id
    prefix: _Prefix
    keys: KeySet
    after: Position
    duration_ns: Count


_Starts = Annotated[list[tuple[bytes, Point | None]], Meta(min_length=1, max_length=SUBRANGES_MAX)]
_decode = msgpack.Decoder(tuple[Count, Count, Count, _Prefix, _Starts]).decode


@dataclass(frozen=True, slots=True)
class Cursor:
    scope: int
    """A checksum of the keyspace's name and the watched keys."""
    identity: int
    """`Keyspace.identity`."""
    subranges: Sequence[Subrange]
    """Ascending. Together they cover the keyspace."""
    turn: int = 0
    """Selects the group that is read first, so that a busy group cannot starve the others."""

    @property
    def prefix(self) -> bytes:
        return self.subranges[0].start

    def encode(self) -> str:
        starts = [(start[PREFIX_BYTES:], point) for start, _, point in joined(self.subranges)]
        packed = msgpack.encode((self.scope, self.identity, self.turn, self.prefix, starts))
        return base64.urlsafe_b64encode(packed).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str) -> Cursor:
        """Raises MalformedRequest."""
        try:
            scope, identity, turn, prefix, starts = _decode(base64.urlsafe_b64decode(text + "=="))
            bounds = [prefix + start for start, _ in starts] + [token_range(prefix)[1]]
            if bounds[0] != prefix or any(low >= high for low, high in pairwise(bounds)):
                raise ValueError("the subranges are not in order")
        except (DecodeError, ValueError, OverflowError):
            raise MalformedRequest("cursor must be the cursor of an earlier reply") from None
        pairs = zip(pairwise(bounds), starts, strict=True)
        return cls(scope, identity, [Subrange(*ends, point) for ends, (_, point) in pairs], turn)

    def replaced(self, subranges: Sequence[Subrange]) -> Cursor:
        """Return the cursor with these ascending subranges in place of what it has for their tokens."""
        bounds = [bound for start, end, _ in subranges for bound in (start, end)]
        kept = [s for s in divided(self.subranges, bounds) if bisect_right(bounds, s.start) % 2 == 0]
        return replace(self, subranges=sorted([*kept, *subranges], key=lambda s: s.start))

    def has_reached(self, goal: Cursor) -> bool:
        """Return whether this cursor is at or after another one of the same keys, for every key.

        A range that was created again may have a lower epoch than before, so the map versions are compared too.
        """
        starts = sorted({s.start for s in [*self.subranges, *goal.subranges]})
        points = [(point_at(self.subranges, start), point_at(goal.subranges, start)) for start in starts]
        is_behind = any(
            not own
            or not other
            or log_position(own) < log_position(other)
            or own[RANGES_VERSION] < other[RANGES_VERSION]
            for own, other in points
        )
        return self.identity == goal.identity and not is_behind

    def up_to(self, later: Cursor, key: bytes, version: Sequence[int]) -> Cursor:
        """Return the cursor directly after one change of the reply that led from this cursor to `later`.

        A reply comes from one group. It has either values in the order of their tokens, or changes in the order of
        their versions.
        """
        token = self.prefix + position_of(keyspace_in(self.prefix)[1], key)
        reached = point_at(later.subranges, token)
        assert reached is not None
        bounds = sorted({token + b"\0", *[s.start for s in later.subranges]})
        own = [s for s in divided(self.subranges, bounds) if point_at(later.subranges, s.start) == reached]
        if point_at(self.subranges, token) is None:
            own = [s._replace(point=reached) for s in own if s.point is None and s.start <= token]
        else:
            point = (version[EPOCH], version[SEQ], reached[RANGES_VERSION])
            own = [s._replace(point=point) for s in own if s.point and s.point < point]
        return self.replaced(own)


def log_position(point: Point) -> Position:
    return point[EPOCH], point[SEQ]


def scope_of(keyspace: str, keys: KeySet) -> int:
    """Return `Cursor.scope` for a watch of these keys."""
    return crc32(repr((keyspace, keys)).encode())


def point_at(subranges: Sequence[Subrange], token: bytes) -> Point | None:
    """Return the point of the subrange that contains the token, or None if there is no such subrange."""
    at = bisect_right(subranges, token, key=lambda subrange: subrange.start)
    return subranges[at - 1].point if at and token < subranges[at - 1].end else None


def divided(subranges: Iterable[Subrange], bounds: Sequence[bytes]) -> list[Subrange]:
    """Split the subranges at these ascending tokens."""
    pieces: list[Subrange] = []
    for start, end, point in subranges:
        inner = dict.fromkeys(bounds[bisect_right(bounds, start) : bisect_left(bounds, end)])
        pieces += [Subrange(low, high, point) for low, high in pairwise([start, *inner, end])]
    return pieces


def joined(subranges: Iterable[Subrange]) -> list[Subrange]:
    """Merge adjacent subranges that have the same point."""
    merged: list[Subrange] = []
    for subrange in subranges:
        if merged and (merged[-1].end, merged[-1].point) == (subrange.start, subrange.point):
            subrange = subrange._replace(start=merged.pop().start)
        merged.append(subrange)
    return merged


def aligned(subranges: Sequence[Subrange], watched: Ranges) -> list[Subrange]:
    """Let each of these adjacent subranges but the first begin at a watched token, and drop those that have none.

    The tokens between two watched ranges then go with the earlier range. So no group is read for them, and all cursors
    of a watch agree on whose point they have. At least one token must be watched.
    """
    kept = [(own[0], point) for start, end, point in subranges if (own := watched.clipped(start, end))]
    bounds = [subranges[0].start, *[start for start, _ in kept[1:]], subranges[-1].end]
    return [Subrange(*ends, point) for ends, (_, point) in zip(pairwise(bounds), kept, strict=True)]
