"""The read transactions that SQL queries have on this node's state, whichever node runs the query.

One thread calls all methods. No step waits for a query, so the thread serves all queries in turn (Q4).
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import duckdb
from duckdb import DuckDBPyConnection

from bus_kv.core.disk import Answered, BeginRead, EndRead, ReadChunk, ScanChunk, ScanStep
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.sql import SCANS_MAX
from nodes.storage.state.file import StateFile
from nodes.storage.state.snapshot import encode_rows
from nodes.storage.state.views import ScanRefused, Scans

READS_MAX = 128
"""Two queries on each of 64 nodes."""
BUFFERED_BYTES_MAX = 512 << 20
"""Limit of the rows that all scans have read and not sent."""
PIECE_BYTES = 1 << 20
"""Approximate size of the pieces that a query's process receives."""


class _Stream:
    """Encodes the tables of a scan as Arrow IPC streams, called pieces, and cuts these into chunks."""

    def __init__(self, tables: Iterator[Any], is_remote: bool) -> None:
        self.number = 0
        """The number of the next request."""
        self.buffered_bytes = 0
        self._tables = tables
        # Compressing here costs less than the bytes would cost two event loops and nats-server.
        self._compression = "lz4" if is_remote else None
        self._rows: Any = ()
        self._rows_per_piece = 0
        self._piece = memoryview(b"")

    def next_chunk(self, bytes_max: int) -> ScanChunk:
        """Return the next chunk. This runs at most one scanning statement."""
        self.number += 1
        if not self._piece and not len(self._rows):
            self._rows = next(self._tables, None)
            if self._rows is None:
                return ScanChunk(None, False)
            self.buffered_bytes = self._rows.get_total_buffer_size()
            self._rows_per_piece = 1 + len(self._rows) * PIECE_BYTES // (1 + self.buffered_bytes)
        if not self._piece and len(self._rows):
            self._piece = memoryview(encode_rows(self._rows.slice(0, self._rows_per_piece), self._compression))
            self._rows = self._rows.slice(self._rows_per_piece)
        chunk, self._piece = self._piece[:bytes_max], self._piece[bytes_max:]
        return ScanChunk(bytes(chunk), not self._piece)


@dataclass(slots=True)
class _Read:
    cursor: DuckDBPyConnection
    scans: Scans
    expires_ns: int
    streams: dict[int, _Stream] = field(default_factory=dict)
    """By the number of the scan. The stream that was used last is at the end."""


class SqlReads:
    """Owns the open read transactions. The caller must call `expire` regularly, because an `EndRead` may be lost."""

    def __init__(self, file: StateFile) -> None:
        self._file = file
        self._reads: dict[str, _Read] = {}

    def __len__(self) -> int:
        return len(self._reads)

    def execute(self, effect: ScanStep) -> Answered:
        """Raises ScanRefused and duckdb.Error."""
        match effect:
            case BeginRead():
                return effect.answer(self._begin(effect))
            case ReadChunk():
                return effect.answer(self._read_chunk(effect))
            case EndRead():
                self._end(effect.read)
                return effect.answer(None)

    def _begin(self, begin: BeginRead) -> dict[str, list[bytes]]:
        if begin.read in self._reads or len(self._reads) >= READS_MAX:
            raise ScanRefused("too many queries read from it")
        with contextlib.ExitStack() as on_error:
            cursor = on_error.enter_context(self._file.cursor())
            scans = Scans(cursor, begin.groups)
            on_error.pop_all()
        expires_ns = time.monotonic_ns() + begin.lifetime_ms * MILLISECOND_NS
        self._reads[begin.read] = _Read(cursor, scans, expires_ns)
        return {group: [*ranges] for group, ranges in scans.ranges.items()}

    def _read_chunk(self, request: ReadChunk) -> ScanChunk:
        read = self._reads.get(request.read)
        if read is None:
            raise ScanRefused("the query's read transaction has ended")
        stream = read.streams.pop(request.scan, None)
        if stream is None and request.begins is not None:
            stream = _Stream(read.scans.read(request.begins), request.is_remote)
        # After a lost or repeated request the query would miss rows.
        if stream is None or stream.number != request.number:
            raise ScanRefused("the scan is not at that position")
        others = [other for each in self._reads.values() for other in each.streams.values()]
        if sum([other.buffered_bytes for other in others]) > BUFFERED_BYTES_MAX:
            raise ScanRefused("other queries use all its memory for scans")
        reply = stream.next_chunk(request.bytes_max)
        if reply.chunk is not None:
            read.streams[request.scan] = stream
        if len(read.streams) > SCANS_MAX:
            del read.streams[next(iter(read.streams))]
        return reply

    def expire(self, *, everything: bool = False) -> None:
        """End the transactions whose query has timed out. Its node may have died."""
        now_ns = time.monotonic_ns()
        for id in [id for id, r in self._reads.items() if everything or r.expires_ns <= now_ns]:
            self._end(id)

    def _end(self, id: str) -> None:
        if read := self._reads.pop(id, None):
            with contextlib.suppress(duckdb.Error):
                read.cursor.close()  # this ends its transaction
