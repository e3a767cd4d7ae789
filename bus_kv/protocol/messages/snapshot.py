"""The messages by which a learner copies the primary's state, chunk by chunk (nodes/groups/snapshot.py)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Literal, TypeAlias

from msgspec import Meta, Struct

from bus_kv.protocol.codec import Count, Position, Text, TimeMs
from bus_kv.protocol.messages.base import FromReplica, Message
from bus_kv.protocol.messages.replication import Trimmed
from bus_kv.protocol.ranges import Handoff, Ranges

TableName: TypeAlias = Literal["kv", "oplog", "traces", "txns", "forgotten", "requests", "clients"]
ChunkCursor: TypeAlias = tuple[TableName, Count, Annotated[int, Meta(gt=0, le=2**31)], Sequence[Any] | None]
"""The start of a chunk: a table, the index and the number of its sections, and the last row before the chunk."""


class WireWatermark(Struct):
    """A `Watermark` (core/disk.py), with the bounds that a field from another node has to keep."""

    epoch: Count
    last: Count
    time_ms: TimeMs
    keys: Count
    data_bytes: Count
    lineage: list[Position]
    ranges: Ranges
    ranges_version: Count
    created: Count
    held: bytes
    set_back: list[tuple[Count, TimeMs, list[bytes]]]
    handed: Handoff
    inherited: list[tuple[Count, Count, Count, bool, Count]]
    origins: list[tuple[bytes, bytes, Count, Position, Position]]
    whole_seq: Count
    purged: Position = (0, 0)
    refreshed: Position = (0, 0)


class SnapshotChunk(Message, tag="chunk"):
    mark: WireWatermark
    """The watermark of the source's state when the request arrived."""
    table: str
    chunk: bytes
    checksum: Count
    """CRC-32 of `chunk`."""
    place: ChunkCursor | None
    """The start of the next chunk; None after the last."""
    parts: list[Text]
    """Detached ranges that the group has handed over and the source still stores."""
    is_unreadable: bool = False
    """The source's files are damaged at `place`, so the chunk is empty. Another member has to be asked."""
    may_differ: bool = False
    """The source knows that some of its records are missing or outdated."""


class FetchChunk(FromReplica[SnapshotChunk | Trimmed], tag="snapshot"):
    """A learner asks the primary, or a member in its place, for the next chunk.

    `Trimmed` means that the detached range is gone.
    """

    incarnation: Text
    """The source's disk."""
    last: Position | None
    """The position of the first chunk's watermark. Later writes are omitted, because they follow in the log."""
    part: Text
    """The detached range ("part" on the wire) to fetch; empty for the group itself."""
    place: ChunkCursor | None
    """None for the first chunk."""
    is_stand_in: bool = False
    """Whether another member could not read this chunk."""
