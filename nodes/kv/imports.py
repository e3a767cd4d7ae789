"""Imports: chunks of records that go from the log straight to the disk, past the table (DESIGN.md, "Imports")."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.batch import Sizes
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.entry import IMPORT, LogRecord
from bus_kv.protocol.format import require_format
from bus_kv.protocol.imports import Import, checked_chunk, encode_chunk
from bus_kv.protocol.logged import TIMES_FORMAT
from bus_kv.protocol.ranges import NO_TOKENS, PREFIX_BYTES, Ranges, keyspace_in, token_range
from nodes.kv.flush import Committed
from nodes.kv.ownership import Ownership
from nodes.kv.recent import Recent
from nodes.kv.table import Table

_Prefix = Annotated[bytes, Meta(min_length=PREFIX_BYTES, max_length=PREFIX_BYTES)]
_ANY_SIZE = Sizes(64 << 20)
"""The limits of the largest `max_payload`. The primary has applied its own, which may differ from a follower's."""


def import_record(
    prefix: bytes, chunk: bytes, own: Ranges, sizes: Sizes, epoch: int, first: int, has_times: bool
) -> LogRecord | None:
    """Return the record for the first rows of a chunk that lie in one of these ranges. Raises BusKVError."""
    rows = checked_chunk(chunk, keyspace_in(prefix)[1], sizes)
    if "time_ms" in rows.column_names and not has_times:
        require_format(TIMES_FORMAT - 1, TIMES_FORMAT, "a chunk with write times")
    positions = rows["key"]
    at = bisect_right(own, prefix + positions[0].as_py())
    if at % 2 == 0:
        return None
    count = bisect_left(positions, own[at], key=lambda position: prefix + position.as_py())
    if count < rows.num_rows:
        chunk = encode_chunk(rows[:count])
    return LogRecord(IMPORT, prefix, chunk, count, Import.of(prefix, chunk, rows[:count], epoch, first))


class Imports:
    def __init__(self, table: Table, ranges: Ownership, recent: Recent) -> None:
        self._table, self._ranges, self._recent = table, ranges, recent
        self.run = NO_TOKENS
        """Tokens of unflushed imports that no write has followed. More imports of them cost the table nothing."""

    def apply(self, logged: Import, committed: Committed) -> None:
        """Leave a committed import to the flush. Its keyspace is not served until then, and is indexed anew."""
        ranges = self._ranges
        keyspace = Ranges(token_range(logged.prefix))
        tokens = keyspace & ranges.committed
        self.run &= ranges.imported
        if tokens - self.run:
            self.run |= tokens
            committed.begins_flush = True  # a flush stores its imports before its writes
            self._table.forget(tokens)
            self._recent.restart((logged.epoch, logged.last))
        self._table.expect(logged.last - logged.first + 1, logged.key_bytes)
        committed.imported, committed.size = logged, max(logged.size, committed.size)
        ranges.commit_import(keyspace, logged.last)

    def note_writes(self, keys: Iterable[bytes]) -> None:
        """End the run if one of these committed writes belongs to it. Only a follower, or a replay, can see that."""
        self.run &= self._ranges.imported
        if any(map(self.run.has, keys)):
            self.run = NO_TOKENS


def read_import(record: LogRecord, epoch: int, first: int) -> Import:
    """Decode a record of the log. Raises MalformedRequest."""
    prefix = shaped(record.header, _Prefix)
    rows = checked_chunk(record.body, keyspace_in(prefix)[1], _ANY_SIZE)
    if rows.num_rows != record.seqs:
        raise MalformedRequest("an import takes one seq for each row")
    return Import.of(prefix, record.body, rows, epoch, first)
