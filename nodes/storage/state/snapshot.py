"""Reads the snapshot of a group or a part in chunks, and decodes the chunks on the receiving node.

A chunk is an Arrow IPC stream without the columns that are local to one file. Each table is read in *sections*:
records by key hash, history and requests by version. A section may cost a table scan, so it fills many chunks and
its remainder is cached. A cursor is valid without the cache, so a lost chunk can be read again, even after flushes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import pyarrow as pa

from nodes.storage.schema import HISTORY, OPERATION_BYTES, REQUEST_KEY, between, scalar, up_to
from nodes.storage.state.layout import records_in
from nodes.storage.state.values import IS_LARGE, with_large

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

    from bus_kv.core.disk import Load, Mark, SnapshotRead
    from nodes.storage.state.layout import Position, Scope

SECTION_BYTES = 8 << 20
SECTION_SEQS = 1024
SECTION_RUNS = 32
SECTION_ROWS = 65_536
"""A section of requests covers SECTION_RUNS runs of SECTION_SEQS seqs, or fewer if they reach SECTION_ROWS."""
REMAINDERS_MAX = 4
"""Cached remainders, and thus the number of snapshots that can be read concurrently at full speed."""
_ORDER = {
    "kv": ("key",),
    "oplog": ("epoch", "seq"),
    "traces": ("epoch", "seq"),
    "txns": ("epoch", "seq", "place"),
    "forgotten": ("low", "high", "created", "epoch", "seq"),
    "requests": REQUEST_KEY,
    "clients": ("client",),
}
"""The sort key of each table. `forgotten` follows `oplog`, and `clients` follows `requests`, because they record
what retention deletes meanwhile."""
TABLES = tuple(_ORDER)
_LOCAL = ("space", "lot", "owner", "key_hash")
_SENT = f"COLUMNS(lambda name: name NOT IN {_LOCAL})"
_LAST_PLACE = 2**31 - 1


class _Cursor(NamedTuple):
    table: str
    section: int
    sections: int
    """Number of sections, fixed at the start of a table because the data may grow. It partitions the records. For
    other tables it only indicates progress."""
    after: list[Any] | None
    """Sort key after which reading continues, or its first columns."""


class ChunkReader:
    """Reads snapshot chunks. Not thread-safe. Every method raises duckdb.Error."""

    def __init__(self, db: DuckDBPyConnection) -> None:
        self._db = db
        self._remainders: dict[str, tuple[Scope, Any, _Cursor | None]] = {}

    def read(self, scope: Scope, mark: Mark, query: SnapshotRead) -> list[Any]:
        """Return [table, chunk, next cursor]."""
        sections = (mark.data_bytes + OPERATION_BYTES * mark.keys) // SECTION_BYTES + 1
        cursor = _Cursor(*(query.cursor or ("kv", 0, max(sections, 1), None)))
        if not scope.number:
            return [cursor.table, b"", None]
        cached = self._remainders.pop(_cache_key(query, cursor), None)
        read_by, rows, following = cached or (None, None, None)
        if read_by is not scope:
            rows, following = self._read_section(scope, query.last, cursor)
        chunk, taken = _encode_chunk(rows, query.bytes_max) if rows else (b"", 0)
        if rows and taken < rows.num_rows:
            reached = rows.slice(taken - 1, 1).select(_ORDER[cursor.table]).to_pylist()[0]
            cursor = cursor._replace(after=[*reached.values()])
            self._remainders[_cache_key(query, cursor)] = (scope, rows.slice(taken), following)
            if len(self._remainders) > REMAINDERS_MAX:
                del self._remainders[next(iter(self._remainders))]
            following = cursor
        return [cursor.table, chunk, following and [*following]]

    def _read_section(self, scope: Scope, last: Position, cursor: _Cursor) -> tuple[Any, _Cursor | None]:
        """Return the rows from the cursor to the end of its section, and the cursor after them."""
        name, section, sections, after = cursor
        following, wanted = None, "true"
        if name == "kv":
            wanted = f"hash(key) % {sections} = {section} AND {up_to(last)}"
            if section + 1 < sections:
                following = _Cursor(name, section + 1, sections, None)
        elif name not in ("forgotten", "clients"):
            first = (int(after[0]), int(after[1])) if after else (0, 0)
            end = self._section_end(scope, name, first, last)
            wanted = between(first, end or last, _ORDER[name][1])
            if end:
                start = [*end, _LAST_PLACE] if name == "txns" else [*end]
                following = _Cursor(name, min(section + 1, sections - 1), sections, start)
        order, rows = ", ".join(_ORDER[name]), None
        if after is not None:
            wanted += f" AND ({', '.join(_ORDER[name][: len(after)])}) > ({', '.join('?' * len(after))})"
        if source := rows_of(scope, name):
            once = f"DISTINCT ON ({order})" if name == "requests" and scope.sources else ""
            statement = f"SELECT {once} {_SENT} FROM {source} WHERE {wanted} ORDER BY {order}"
            rows = self._db.sql(statement, params=after or []).to_arrow_table()
            if name in IS_LARGE:
                rows = pa.concat_tables([*with_large(self._db, rows)])
        return rows, following or self._next_table(scope, name)

    def _section_end(self, scope: Scope, name: str, first: Position, last: Position) -> Position | None:
        """Return the end of the section that follows `first`, or None if it is the last section."""
        start = (first[0], first[1] + 1)
        if name == "requests":
            statement = (
                f"SELECT epoch, max(first_seq) FROM {rows_of(scope, name)} "
                f"WHERE {between(start, last, 'first_seq')} GROUP BY epoch, first_seq // {SECTION_SEQS} "
                f"WINDOW runs AS (ORDER BY epoch, max(first_seq)) QUALIFY row_number() OVER runs >= {SECTION_RUNS} "
                f"OR sum(count(*)) OVER runs >= {SECTION_ROWS} ORDER BY ALL LIMIT 1"
            )
        elif self._db.execute(f"SELECT 1 FROM state.{name} LIMIT 1").fetchall():
            statement = (
                f"SELECT epoch, seq FROM {lots_of(scope)} WHERE {between(start, last)} "
                f"QUALIFY sum(bytes) OVER (ORDER BY epoch, seq) >= {SECTION_BYTES} ORDER BY ALL LIMIT 1"
            )
        else:
            return None
        return next(iter(self._db.execute(statement).fetchall()), None)

    def _next_table(self, scope: Scope, name: str) -> _Cursor | None:
        if name == TABLES[-1]:
            return None
        following, size = TABLES[TABLES.index(name) + 1], 0
        if following == "oplog":
            size = scalar(self._db, f"SELECT sum(bytes) FROM {lots_of(scope)}")
        return _Cursor(following, 0, (size or 0) // SECTION_BYTES + 1, None)


def rows_of(scope: Scope, name: str) -> str | None:
    """Return an SQL relation with an owner's rows in one of TABLES, or None if the owner has no space."""
    if name == "kv":
        return records_in(scope.segments)
    if name in HISTORY:
        selects = [f"FROM state.{name} WHERE {s.own_history}" for s in scope.segments]
        return f"({' UNION ALL '.join(selects)})" if selects else None
    if name == "forgotten":
        return "(SELECT DISTINCT * FROM state.forgotten)"
    if name == "requests":
        return f"(FROM state.requests WHERE {scope.own_requests})"
    return (
        "(SELECT client, max(floor) AS floor, max(time_ms) AS time_ms FROM state.clients "
        f"WHERE {scope.own_floors} GROUP BY client)"
    )


def lots_of(scope: Scope) -> str:
    spaces = [segment.space for segment in scope.segments]
    return f"(FROM state.lots WHERE list_contains({spaces}::INTEGER[], space))"


def _cache_key(query: SnapshotRead, cursor: _Cursor) -> str:
    return repr([query.group, *query.last, *cursor])


def _encode_chunk(rows: Any, bytes_max: int) -> tuple[bytes, int]:
    """Encode about as many rows as fit, but at least one. Return the chunk and the row count."""
    count, size = rows.num_rows, rows.nbytes
    while True:
        if size > bytes_max:
            count = max(1, int(0.95 * count * bytes_max / size))
        chunk = encode_rows(rows.slice(0, count))
        size = len(chunk)
        if size <= bytes_max or count == 1:
            return chunk.to_pybytes(), count


def encode_rows(rows: Any, compression: str | None = None) -> Any:
    """Return a buffer with the table as an Arrow IPC stream."""
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(compression=compression, use_threads=False)
    with pa.ipc.new_stream(sink, rows.schema, options=options) as writer:
        writer.write_table(rows)
    return sink.getvalue()


def decode_chunk(db: DuckDBPyConnection, load: Load, scope: Scope) -> Any:
    """Return the rows of a chunk.

    Raises duckdb.Error. An invalid chunk raises ValueError or an error of pyarrow.
    """
    source = rows_of(scope, load.table) if load.table in TABLES else None
    if source is None:
        raise ValueError(f"this snapshot has no table {load.table!r}")
    try:
        rows = pa.ipc.open_stream(load.chunk).read_all()
    except OSError as error:  # a truncated chunk, which must not count as a disk failure
        raise ValueError(str(error)) from None
    if rows.column_names != db.sql(f"SELECT {_SENT} FROM {source}").columns:
        raise ValueError("the source runs another release with a different format")
    return rows
