"""Writes the imports of a flush. They create the records that are absent, and leave nothing in the oplog."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from bus_kv.core.disk import Flush, clipped_origins
from bus_kv.protocol.imports import Import, decode_chunk
from bus_kv.protocol.ranges import Ranges, token_range
from nodes.storage.state.checksums import value_sums

IMPORTED = pa.schema(
    {
        "key": pa.binary(),
        "value": pa.binary(),
        "value_bytes": pa.int32(),
        "epoch": pa.int64(),
        "seq": pa.int64(),
        "expires_at": pa.int64(),
        "time_ms": pa.int64(),
    }
)


def imported_rows(imports: Iterable[Import]) -> Any:
    """Build the table of the records of these imports."""
    tables = [IMPORTED.empty_table()]
    for prefix, chunk, epoch, first, *_ in imports:
        rows = decode_chunk(chunk)
        keys, values = rows["key"], rows["value"]
        tokens, count = pc.binary_join_element_wise(prefix, keys, b""), len(keys)
        versions = pa.repeat(epoch, count), pc.cumulative_sum(pa.repeat(1, count), start=first - 1)
        written_ms = rows["time_ms"] if "time_ms" in rows.column_names else pa.repeat(0, count)
        times = [pc.if_else(pc.equal(column, 0), None, column) for column in (rows["expires_at"], written_ms)]
        tables.append(pa.table([tokens, values, pc.binary_length(values), *versions, *times], schema=IMPORTED))
    imported = pa.concat_tables(tables)
    return imported.append_column("value_sum", pa.array(value_sums(imported), pa.uint32()))


def note_imports(db: DuckDBPyConnection, flush: Flush) -> None:
    """Record that the oplog lacks the imports, so that a watch from before them reports a gap."""
    for logged in {logged.prefix: logged for logged in flush.imports}.values():
        for start, end, created, *_ in clipped_origins(flush.mark.origins, Ranges(token_range(logged.prefix))):
            row = [start, end, created, logged.epoch, logged.last, flush.mark.time_ms]
            db.execute("INSERT INTO state.forgotten VALUES (?, ?, ?, ?, ?, ?)", row)
