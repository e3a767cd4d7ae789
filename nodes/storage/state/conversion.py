"""Converts a state file from format 1 to format 2, in place and in steps, while the node serves.

The first step adds the tables of format 2. From then on readers and writers handle both forms of a row. The next steps
move the large values of records into pieces, and copy the oplog into a compressed table, which replaces it in the
last step. Each step is a transaction, so a kill costs at most the steps since the last checkpoint.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from duckdb import DuckDBPyConnection

from nodes.storage.schema import FORMAT_2, OPLOG_COPY, key_among, scalar
from nodes.storage.state.file import StateFile
from nodes.storage.state.values import INLINE, INLINE_BYTES_MAX, store_large

STEP_BYTES = 8 << 20
STEP_KEYS = 1024


def convert(file: StateFile) -> Iterator[None]:
    """Convert the file, or go on with that. Each iteration is a step. Raises duckdb.Error."""
    if not file.has_pieces:
        file.alter(FORMAT_2)
    for space in [*file.layout.owned]:
        unsplit = f"value_bytes > {INLINE_BYTES_MAX} AND value IS NOT NULL"
        listed = f"SELECT key, value_bytes FROM state.kv_{space} WHERE {unsplit}"
        large = file.fetch(listed) if space in file.layout.owned else []
        while large and space in file.layout.owned:
            keys, size = list[bytes](), 0
            while large and size < STEP_BYTES and len(keys) < STEP_KEYS:
                key, length = large.pop()
                keys.append(key)
                size += length
            file.do(partial(_split_records, space, keys))
            yield
    ((copied,),) = file.fetch(f"SELECT coalesce(max(lot), 0) FROM state.{OPLOG_COPY}")
    while True:
        lots = f"SELECT lot FROM state.lots WHERE lot > {copied} QUALIFY sum(bytes) OVER (ORDER BY lot) >= {STEP_BYTES}"
        ((last,),) = file.fetch(f"SELECT min(lot) FROM ({lots})")
        file.do(partial(_copy_oplog, f"lot > {copied}" + ("" if last is None else f" AND lot <= {last}")))
        if last is None:  # no flush comes before the next statement
            return file.alter(f"DROP TABLE state.oplog; ALTER TABLE state.{OPLOG_COPY} RENAME TO oplog")
        copied = last
        yield


def _split_records(space: int, keys: list[bytes], db: DuckDBPyConnection) -> None:
    """The records may have been replaced since they were listed."""
    table, wanted = f"state.kv_{space}", key_among(keys)
    store_large(db, f"(FROM {table} WHERE {wanted})")
    rows = db.sql(f"SELECT * REPLACE ({INLINE} AS value) FROM {table} WHERE {wanted}").to_arrow_table()
    if scalar(db, f"DELETE FROM {table} WHERE {wanted}"):
        db.from_arrow(rows).insert_into(table)


def _copy_oplog(lots: str, db: DuckDBPyConnection) -> None:
    store_large(db, f"(FROM state.oplog WHERE {lots})")
    db.execute(f"INSERT INTO state.{OPLOG_COPY} SELECT * REPLACE ({INLINE} AS value) FROM state.oplog WHERE {lots}")
