"""Reads the oplog for watches, and records up to which version retention has deleted it (W3)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import Forgotten, clipped_origins
from bus_kv.protocol.ranges import keyspace_in
from nodes.storage.schema import REQUEST_ID, ROLLED_BACK, TRACE_ID, USER_KEY, between, in_range, index_among, within
from nodes.storage.state.snapshot import rows_of

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

    from bus_kv.core.disk import ChangesRead
    from bus_kv.protocol.ranges import Ranges
    from nodes.storage.state.file import StateFile
    from nodes.storage.state.layout import Scope


def read_changes(
    db: DuckDBPyConnection, scope: Scope, query: ChangesRead, after: Any, rows_max: int
) -> list[tuple[Any, ...]]:
    """Read the rows that follow the row `after`, or the first rows if it is None. Raises duckdb.Error."""
    oplog = rows_of(scope, "oplog")
    if oplog is None:
        return []
    epoch, seq = after[:2] if after else query.after
    is_hashed = keyspace_in(query.ranges[0])[1] == "hash"
    has_key, keys = in_range(*query.keys, USER_KEY["hash"]) if is_hashed else ("true", [])
    rows = f"FROM {oplog} AS oplog WHERE outcome <> {ROLLED_BACK} AND {within(query.ranges)} AND {has_key}"
    # Find the last version first, or DuckDB would read the values of all later rows.
    versions = f"SELECT epoch, seq {rows} AND {between((epoch, seq + 1), query.last)}"
    find_last = f"FROM ({versions} ORDER BY ALL LIMIT {rows_max}) ORDER BY ALL DESC LIMIT 1"
    last = db.execute(find_last, keys).fetchone()
    if last is None:
        return []
    columns = f"epoch, seq, key, {'value' if query.values else 'NULL'}, op, outcome, time_ms, expires_at"
    if query.details:
        columns += f", {REQUEST_ID}, is_txn, {TRACE_ID}"
    wanted = between((epoch, seq + 1), (last[0], last[1]))
    return db.execute(f"SELECT {columns} {rows} AND {wanted} ORDER BY epoch, seq", keys).fetchall()


def read_forgotten(db: DuckDBPyConnection, ranges: Ranges) -> list[Forgotten]:
    """Return the records that may concern these tokens. Raises duckdb.Error."""
    statement = "FROM state.forgotten WHERE low < ? AND high > ?"
    return [*map(Forgotten._make, db.execute(statement, [ranges[-1], ranges[0]]).fetchall())]


def note_forgotten(db: DuckDBPyConnection, file: StateFile, condition: str, parameters: Any) -> None:
    """Record the newest version of the oplog rows that meet a condition, before they are deleted.

    There is one record per origin. Versions of different origins do not order their rows by age: a taker's rows from
    before a hand-over have higher versions than the giver's newest.
    """
    before = [*map(Forgotten._make, db.execute("FROM state.forgotten").fetchall())]
    after: set[Forgotten] = set()
    for name, mark in file.marks.items():
        if not mark.last:  # a snapshot is being loaded, and has brought or will bring its records
            ranges = file.layout.owners[name].ranges
            after |= {row for row in before if ranges and ranges[0] < row.high and row.low < ranges[-1]}
        oplog = rows_of(file.scopes[name], "oplog")
        origins = clipped_origins(mark.origins, mark.ranges)
        if oplog is None or not origins:
            continue
        statement = (
            f"SELECT {index_among([origin.start for origin in origins])}, max([epoch, seq]), max(time_ms) "
            f"FROM {oplog} WHERE outcome <> {ROLLED_BACK} AND ({condition}) GROUP BY 1"
        )
        found = db.execute(statement, parameters).fetchall()
        newest = {place: (*version, time_ms) for place, version, time_ms in found}
        for place, (start, end, created, _, _) in enumerate(origins, 1):
            own = {r for r in before if r.created == created and start < r.high and r.low < end}
            # A record beyond the mark may be that of a later owner, and must not spread to the other tokens.
            later = {row for row in own if row.version > (mark.epoch, mark.last)}
            known = [row[3:] for row in own - later] + ([newest[place]] if place in newest else [])
            after |= later | ({Forgotten(start, end, created, *max(known))} if known else set())
    if after != {*before}:
        db.execute("DELETE FROM state.forgotten")
    if after and after != {*before}:
        columns = [[*column] for column in zip(*after, strict=True)]
        db.execute(f"INSERT INTO state.forgotten SELECT {', '.join(['unnest(?)'] * len(columns))}", columns)
