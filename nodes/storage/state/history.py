"""Finds the versions of one key without reading the whole oplog.

The oplog is in time order. `key_lots` lists the segments in which each key hash occurs. It is appended in runs that
are sorted by hash, so DuckDB's zone maps lead to one row group of each run. The newest segments are not listed yet.
"""

from __future__ import annotations

from collections.abc import Iterator

from duckdb import DuckDBPyConnection

from bus_kv.core.disk import HistoryOf, VersionRow
from bus_kv.protocol.codec import EPOCH, SEQ
from nodes.storage.schema import LISTED_SEGMENT, OP_NAME, ROLLED_BACK, blob, key_hash, scalar, up_to
from nodes.storage.state.checksums import check_value, if_sound
from nodes.storage.state.file import StateFile
from nodes.storage.state.layout import RowSet
from nodes.storage.state.purges import unpurged
from nodes.storage.state.values import IS_LARGE, read_large

RUN_ROWS = 1_000_000
"""Oplog rows in one run. A history examines 3 % of each run, and all rows after the last one."""
SEGMENTS_AT_FIRST = 16
"""Listed segments that the first statement reads. The number doubles, because a key may be in every segment."""


def list_keys(db: DuckDBPyConnection) -> bool:
    """Add a run to `key_lots` if enough rows wait for one, and return whether they did."""
    listed = scalar(db, LISTED_SEGMENT)
    segments = f"SELECT lot FROM state.lots WHERE lot > {listed} QUALIFY sum(written) OVER (ORDER BY lot) >= {RUN_ROWS}"
    if (last := scalar(db, f"SELECT min(lot) FROM ({segments})")) is None:
        return False
    run = f"SELECT DISTINCT key_hash, lot FROM state.oplog WHERE lot > {listed} AND lot <= {last} ORDER BY key_hash"
    db.execute(f"INSERT INTO state.key_lots {run}")
    db.execute(f"UPDATE state.meta SET value = '{last}' WHERE name = 'listed_lot'")
    db.execute("DELETE FROM state.key_lots WHERE lot < (SELECT min(lot) FROM state.lots)")
    return True


def read_history(db: DuckDBPyConnection, file: StateFile, row_set: RowSet, query: HistoryOf) -> Iterator[VersionRow]:
    """Yield up to `query.limit` versions, newest first. Call this in a transaction. Raises duckdb.Error."""
    has_hash = f"key_hash = {key_hash(blob(query.key))}" if file.is_hashed else "true"
    conditions = [has_hash, f"key = {blob(query.key)}", f"space = {row_set.tablespace}", f"outcome <> {ROLLED_BACK}"]
    if query.before is not None:
        conditions.append(up_to((query.before[EPOCH], query.before[SEQ] - 1)))
    conditions.append(if_sound("oplog"))
    columns = f"epoch, seq, {OP_NAME}, value, time_ms, client, number, value_sum, {IS_LARGE['oplog']}"
    oplog, left = f"{row_set.oplog} AS oplog {unpurged(db)}", query.limit
    for segments in _segments_with(db, has_hash) if file.is_hashed else ["true"]:
        rows = f"FROM {oplog} WHERE {segments} AND {' AND '.join(conditions)} ORDER BY epoch DESC, seq DESC"
        found = db.execute(f"SELECT {columns} {rows} LIMIT {left}").fetchall()
        large = read_large(db, [(query.key, row[0], row[1]) for row in found if row[-1]], query.bytes_max)
        for epoch, seq, op, value, time_ms, client, number, value_sum, is_large in found:
            yield (
                epoch,
                seq,
                op,
                check_value(next(large) if is_large else value, seq, value_sum),
                time_ms,
                client,
                number,
            )
        if not (left := left - len(found)):
            return


def _segments_with(db: DuckDBPyConnection, has_hash: str) -> Iterator[str]:
    """Yield conditions for the segments that may have a key, newest first. A key's versions ascend with them."""
    listed, count = scalar(db, LISTED_SEGMENT), SEGMENTS_AT_FIRST
    yield f"lot > {listed}"
    statement = f"SELECT lot FROM state.key_lots WHERE {has_hash} ORDER BY lot DESC"
    segments = [segment for (segment,) in db.execute(statement).fetchall()] if listed else []
    while segments:
        yield f"lot IN {segments[:count]}"
        segments, count = segments[count:], 2 * count
