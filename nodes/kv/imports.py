"""Imports: chunks of records that go from the log straight to the disk, past the table (DESIGN.md, "Imports")."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta

from bus_kv.errors import MalformedRequest, Overloaded
from bus_kv.protocol.batch import Sizes
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.entry import IMPORT, LogRecord
from bus_kv.protocol.imports import Import, checked_chunk, encode_chunk
from bus_kv.protocol.ranges import NO_TOKENS, PREFIX_BYTES, Ranges, keyspace_in, token_range
from nodes.kv.ownership import outside
from nodes.kv.write import no_memory

if TYPE_CHECKING:
    from collections.abc import Iterable

    from nodes.kv.flush import Committed
    from nodes.kv.store import Store

_Prefix = Annotated[bytes, Meta(min_length=PREFIX_BYTES, max_length=PREFIX_BYTES)]
_ANY_SIZE = Sizes(64 << 20)
"""The limits of the largest `max_payload`. The primary has applied its own, which may differ from a backup's."""


class Imports:
    def __init__(self, store: Store) -> None:
        self._store = store
        self.run = NO_TOKENS
        """Tokens of unflushed imports that no write has followed. More imports of them cost the table nothing."""

    def append(self, prefix: bytes, chunk: bytes) -> int:
        """Log the first rows of a chunk, as far as the group has their keys. Return their number. Raises BusKVError."""
        store = self._store
        if store.flusher.is_behind:
            raise Overloaded(f"the disk of group {store.group} lags behind; send it again")
        rows = checked_chunk(chunk, keyspace_in(prefix)[1], store.sizes)
        positions, own = rows["key"], store.ranges.committed & store.ranges.end
        at = bisect_right(own, prefix + positions[0].as_py())
        if at % 2 == 0:
            raise outside(store.group)
        if store.is_full:
            raise no_memory()
        count = bisect_left(positions, own[at], key=lambda position: prefix + position.as_py())
        if count < rows.num_rows:
            chunk = encode_chunk(rows[:count])
        first = store.log.last[1] + 1
        logged = Import.of(prefix, chunk, rows[:count], store.log.epoch, first)
        store.log.append(LogRecord(IMPORT, prefix, chunk, count, logged), len(chunk))
        store.ranges.append_import(Ranges(token_range(prefix)))
        return count

    def apply(self, logged: Import, committed: Committed) -> None:
        """Leave a committed import to the flush. Its keyspace is not served until then, and is indexed anew."""
        store, ranges = self._store, self._store.ranges
        keyspace = Ranges(token_range(logged.prefix))
        tokens = keyspace & ranges.committed
        self.run &= ranges.imported
        if tokens - self.run:
            self.run |= tokens
            committed.begins_flush = True  # a flush stores its imports before its writes
            store.table.forget(tokens)
            store.recent.restart((logged.epoch, logged.last))
        store.table.expect(logged.last - logged.first + 1, logged.key_bytes)
        committed.imported, committed.size = logged, max(logged.size, committed.size)
        ranges.commit_import(keyspace, logged.last)

    def note_writes(self, keys: Iterable[bytes]) -> None:
        """End the run if one of these committed writes belongs to it. Only a backup, or a replay, can see that."""
        self.run &= self._store.ranges.imported
        if any(map(self.run.has, keys)):
            self.run = NO_TOKENS


def read_import(record: LogRecord, epoch: int, first: int) -> Import:
    """Decode a record of the log. Raises MalformedRequest."""
    prefix = shaped(record.header, _Prefix)
    rows = checked_chunk(record.body, keyspace_in(prefix)[1], _ANY_SIZE)
    if rows.num_rows != record.seqs:
        raise MalformedRequest("an import takes one seq for each row")
    return Import.of(prefix, record.body, rows, epoch, first)
