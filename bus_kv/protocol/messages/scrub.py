"""The messages by which a coordinator compares the members of a group (coordinator/groups/scrub.py).

A record's *bucket* at depth d is the first BUCKET_BITS * (d + 1) bits of the checksum of its head.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple, TypeAlias

from msgspec import Meta

from bus_kv.protocol.codec import Count, Id, Position
from bus_kv.protocol.messages.base import Message, NodeRequest

BUCKET_BITS = 6
DEPTH_MAX = 4
BUCKETS_MAX = 16
"""Buckets that one round divides further."""
TOKEN_BYTES_MAX = 256
"""A longer token is cut off. It is only shown to people."""


class SumsWanted(NamedTuple):
    """The buckets at `depth` that lie within `parents`, which are one level up. Depth 0 has the one parent 0."""

    depth: Annotated[int, Meta(ge=0, le=DEPTH_MAX)]
    parents: Annotated[list[Count], Meta(min_length=1, max_length=BUCKETS_MAX)]


BucketSum: TypeAlias = tuple[Count, Count, Count, bytes | None]
"""(bucket, records, XOR of their checksums, token). Only a bucket below depth 0 with one record has a token."""


class Comparing(Message, tag="compare"):
    position: Position


class Compare(NodeRequest[Comparing], tag="compare"):
    """The primary logs a record at which every replica sums its records. It replies when that is committed."""

    group: Id
    wanted: SumsWanted


class Sums(Message, tag="sums"):
    buckets: list[BucketSum] | None
    """Without the empty ones. None if the member could not compute them."""
    wrong: list[bytes]
    """Tokens of the group in whose rows the node's last scrub has found a wrong checksum."""


class FetchSums(NodeRequest[Sums], tag="sums"):
    """A member refuses until it has applied the position."""

    group: Id
    position: Position
