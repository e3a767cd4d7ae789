"""The requests of the node that runs an SQL query to the primaries (nodes/sql/DESIGN.md)."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from bus_kv.protocol.codec import Count, Id, Text, TraceContext
from bus_kv.protocol.messages.base import Message, NodeRequest
from bus_kv.protocol.ranges import Ranges
from bus_kv.protocol.sql import Scan


class SqlBegun(Message, tag="sql_begin"):
    ranges: dict[Id, Ranges]
    """The tokens that each group has in the read transaction."""
    map_version: Count


class SqlBegin(NodeRequest[SqlBegun], tag="sql_begin", kw_only=True):
    """Begin a read transaction that has every write that these groups have acknowledged (Q1)."""

    read: Text
    """The secret id of the read transaction."""
    settled: tuple[bytes, bytes]
    """The transactions that lock these tokens for writing must be resolved ("settled") first."""
    lifetime_ms: Count
    trace: TraceContext | None = None
    groups: Annotated[list[Id], Meta(min_length=1)]


class SqlChunk(Message, tag="sql_fetch"):
    chunk: bytes | None
    """The next bytes of an Arrow IPC stream; None at the end of the scan."""
    ends_piece: bool


class SqlFetch(NodeRequest[SqlChunk], tag="sql_fetch"):
    """Begin or continue a scan in a read transaction."""

    read: Text
    scan: Count
    number: Count
    """Counts the requests of a scan from 0."""
    begins: Scan | None
    """Present in request 0."""


class SqlEnd(Message, tag="sql_end"):
    """End a read transaction. It gets no reply."""

    read: Text


class SqlPage(Message, tag="sql_page"):
    body: bytes | None
    """The encoded reply for the client; None if the node has no such page."""


class SqlFetchPage(NodeRequest[SqlPage], tag="sql_page"):
    """Asks the node that ran a query for a further page of its result."""

    cursor: Text
    keyspace: Id | None
    codec: Literal["json", "cbor"]
