"""Reads the snapshot of a group or a detached range in chunks, and decodes the chunks on the receiving node.

A chunk is a compressed Arrow IPC stream without the columns that are local to one file. Each table is read in
*sections* of consecutive versions. Rows are appended in about that order, so DuckDB skips all other row groups. A
section fills several chunks, and its remainder is cached. A cursor is valid without the cache, so a lost chunk can be
read again, even after flushes. The export for a backup reads the records of some tokens in the same way.

Every row is checked before it leaves. If a section is damaged, `ChunkReader.salvage` reads as far as it can, and the
learner takes the rest from another member.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from bus_kv.core.disk import Export, ExportChunk, Load, SnapshotRead, StateChunk
from bus_kv.knobs import KEY_BYTES_MAX
from bus_kv.protocol.codec import Position
from bus_kv.protocol.messages.snapshot import TableName
from bus_kv.protocol.ranges import HASH_BYTES, PREFIX_BYTES, keyspace_in
from nodes.storage.schema import HISTORY, OPERATION_BYTES, REQUEST_KEY, between, key_among, scalar, up_to, within
from nodes.storage.state.checksums import ADDED_COLUMNS, WrongRow, if_sound
from nodes.storage.state.file import ROW_GROUP_ROWS, is_corruption, transaction
from nodes.storage.state.layout import Scope, records_in
from nodes.storage.state.purges import VECTOR_ROWS, unpurged
from nodes.storage.state.values import IS_LARGE, with_values

SECTION_BYTES = 8 << 20
SECTION_SEQS = 1024
"""Sections end at the last version of a segment, or of a run of this many seqs."""
SALVAGED_ROWS = (None, 256, 16, 1)
"""What `salvage` tries to read: a short section, and then ever fewer of its records."""
REMAINDERS_MAX = 6
"""Cached remainders, and thus the number of copies that can be read concurrently at full speed."""
_ORDER: dict[TableName, tuple[str, ...]] = {
    "kv": ("epoch", "seq"),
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
_UNSECTIONED = ("forgotten", "clients")
_LOCAL = ("space", "lot", "owner", "key_hash", "rowid")
_SENT = f"COLUMNS(lambda name: name NOT IN {_LOCAL})"
_ROW_BYTES = {
    "kv": f"{OPERATION_BYTES} + octet_length(key) + value_bytes",
    "requests": f"{OPERATION_BYTES} + octet_length(digests) + coalesce(octet_length(told), 0)",
}


class _Cursor(NamedTuple):
    table: TableName
    section: int
    sections: int
    """These two only indicate progress."""
    after: list[Any] | None
    """Sort key after which reading continues, or its first columns."""


_START = _Cursor("kv", 0, 1, None)


class _Copy(NamedTuple):
    """What one reader copies: an owner's rows up to a version. With `only`, these are the records of some tokens."""

    owner: int
    last: Position
    only: str = "true"


class ChunkReader:
    """Reads the chunks of snapshots and exports. Not thread-safe. Call it in a transaction. Raises duckdb.Error."""

    def __init__(self, db: DuckDBPyConnection) -> None:
        self._db = db
        self._remainders: dict[tuple[_Copy, str, str], tuple[Scope, Position, Any, _Cursor | None]] = {}
        self._ends: dict[tuple[_Copy, str], list[Position]] = {}
        """The ends of the sections, by copy and table. Outdated ones only make the sections uneven."""
        self._short_ends: list[Position] = []
        """The last result of `_ends_of_vectors`."""
        self._shrinkage = 1.0
        """The size of the last chunk over the size of its rows."""

    def read(self, scope: Scope, query: SnapshotRead, records_max: int | None = None) -> StateChunk:
        cursor, copy = _Cursor._make(query.cursor or _START), _Copy(scope.number, query.last)
        chunk, following = self._next_chunk(scope, copy, cursor, query.bytes_max, records_max=records_max)
        return StateChunk(cursor.table, chunk, following)

    def salvage(self, scope: Scope, query: SnapshotRead) -> StateChunk:
        """Read the rows before the damage that `read` has met. Call this outside a transaction.

        A scan reads whole vectors of a column. A lookup by key reads only the blocks of its row.
        """
        cursor, copy = _Cursor._make(query.cursor or _START), _Copy(scope.number, query.last)
        if cursor.table not in _UNSECTIONED and self._ends.get((copy, cursor.table)) is not self._short_ends:
            self._short_ends = self._ends_of_vectors(scope, copy, cursor.table)
            _remember(self._ends, (copy, cursor.table), self._short_ends)
        for records_max in SALVAGED_ROWS if cursor.table == "kv" else SALVAGED_ROWS[:1]:
            try:
                with transaction(self._db, read_only=True):
                    return self.read(scope, query, records_max)
            except duckdb.Error as error:
                if not is_corruption(error):
                    raise
        return StateChunk(cursor.table, b"", cursor, is_unreadable=True)

    def _ends_of_vectors(self, scope: Scope, copy: _Copy, name: TableName) -> list[Position]:
        """Return the ends of sections that have one vector each. Row groups that cannot be read have none."""
        ends, version = set[Position](), ", ".join(_ORDER[name][:2])
        for table in [row_set.table for row_set in scope.row_sets] if name == "kv" else [f"state.{name}"]:
            start = 0
            while (start := scalar(self._db, f"SELECT min(rowid) FROM {table} WHERE rowid >= {start}")) is not None:
                rows = f"FROM {table} WHERE rowid >= {start} AND rowid < {start + ROW_GROUP_ROWS}"
                statement = f"SELECT max(({version})) {rows} GROUP BY (rowid - {start}) // {VECTOR_ROWS}"
                with suppress(duckdb.Error):
                    ends.update([end for (end,) in self._db.execute(statement).fetchall()])
                start += ROW_GROUP_ROWS
        return sorted([end for end in ends if end < copy.last])

    def export(self, scope: Scope, query: Export) -> ExportChunk:
        token_bytes = PREFIX_BYTES + HASH_BYTES * (keyspace_in(query.ranges[0])[1] == "hash")

        def shown(rows: Any) -> Any:
            keys = pc.binary_slice(rows["key"], token_bytes, token_bytes + KEY_BYTES_MAX)
            hidden = [name for name in ("value_bytes", "value_sum", "head_sum") if name in rows.column_names]
            return rows.drop_columns(hidden).set_column(0, "key", keys)

        copy, cursor = _Copy(scope.number, query.until, within(query.ranges)), _Cursor("kv", 0, 1, [*query.after])
        chunk, following = self._next_chunk(scope, copy, cursor, query.bytes_max, shown, query.purged, query.omitted)
        return ExportChunk(chunk, following.after if following else None)

    def _next_chunk(
        self,
        scope: Scope,
        copy: _Copy,
        cursor: _Cursor,
        bytes_max: int,
        shown: Callable[[Any], Any] = lambda rows: rows,
        purged: Position = (0, 0),
        omitted: Sequence[bytes] = (),
        records_max: int | None = None,
    ) -> tuple[bytes, _Cursor | None]:
        if not scope.number:
            return b"", None
        read_by, read_at, rows, following = self._remainders.pop(_place(copy, cursor), (None, None, None, None))
        if read_by is not scope or read_at != purged:
            rows, following = self._read_section(scope, copy, cursor, records_max)
            rows = rows and shown(rows)
        if rows and omitted:
            rows = rows.filter(pc.invert(pc.is_in(rows["key"], pa.array(omitted, pa.binary()))))
        chunk, taken = self._encode(rows, bytes_max) if rows else (b"", 0)
        if rows and taken < rows.num_rows:
            cursor = _after(cursor, rows[:taken])
            _remember(self._remainders, _place(copy, cursor), (scope, purged, rows[taken:], following))
            following = cursor
        return chunk, following

    def _read_section(
        self, scope: Scope, copy: _Copy, cursor: _Cursor, records_max: int | None
    ) -> tuple[Any, _Cursor | None]:
        """Return the rows from the cursor to the end of its section, and the cursor after them.

        With `records_max`, only so many records are read, by their keys.
        """
        name, after, order = cursor.table, cursor.after, _ORDER[cursor.table]
        source, wanted = rows_of(scope, name), copy.only
        following = None if name == TABLES[-1] else _Cursor(TABLES[TABLES.index(name) + 1], 0, 1, None)
        if source is None:
            return None, following
        if name not in _UNSECTIONED:
            first = (int(after[0]), int(after[1])) if after else (0, 0)
            ends = self._section_ends(scope, copy, name)
            section = bisect_right(ends, first)
            wanted += " AND " + between(first, ends[section] if section < len(ends) else copy.last, order[1])
            if section < len(ends):
                following = _Cursor(name, section + 1, len(ends) + 1, [*ends[section]])
        if name == "oplog":  # a snapshot has no tombstones
            source += f" AS oplog {unpurged(self._db)}"
        if after is not None:
            wanted += f" AND ({', '.join(order[: len(after)])}) > ({', '.join('?' * len(after))})"
        once = f"DISTINCT ON ({', '.join(order)})" if name == "requests" and scope.sources else ""
        if records_max is not None:
            first_keys = f"SELECT key FROM {source} WHERE {wanted} ORDER BY epoch, seq LIMIT {records_max}"
            keys = [key for (key,) in self._db.execute(first_keys, after or []).fetchall()]
            # With any other condition, DuckDB would scan instead of using its index.
            found = [f"FROM {s.records} WHERE {key_among([b'', *filter(s.reach.has, keys)])}" for s in scope.row_sets]
            self._db.register("found", self._db.sql(" UNION ALL ".join(found)).to_arrow_table())
            source = "found"
            if scalar(self._db, f"SELECT count(*) FROM found WHERE {wanted}", after or []) != len(keys):
                raise WrongRow
        if name == "oplog" and self._ends.get((copy, name)) is self._short_ends:
            # DuckDB skips vectors only by rowid. It would decompress the values of the whole row group.
            rowids = f"SELECT coalesce(min(rowid), 0), coalesce(max(rowid), 0) FROM state.oplog WHERE {wanted}"
            low, high = self._db.execute(rowids, after or []).fetchall()[0]
            source = source.replace(
                "state.oplog", f"(SELECT *, rowid FROM state.oplog WHERE rowid BETWEEN {low} AND {high})"
            )
        if name in IS_LARGE:
            wanted += f" AND {if_sound(name)}"
        statement = f"SELECT {once} {_SENT} FROM {source} WHERE {wanted} ORDER BY {', '.join(order)}"
        rows: Any = self._db.sql(statement, params=after or []).to_arrow_table()
        if name not in IS_LARGE:
            return rows, following
        filled = next(with_values(self._db, rows))  # large values end it early
        if not scope.row_sets[0].has_checksums:  # the previous release may be the reader
            filled = filled.drop_columns([*ADDED_COLUMNS[name]])
        return filled, following if len(filled) == len(rows) != records_max else _after(cursor, filled)

    def _section_ends(self, scope: Scope, copy: _Copy, name: TableName) -> list[Position]:
        """Return the versions at which the sections of a table end, except for the last section."""
        if (copy, name) in self._ends:
            return self._ends[copy, name]
        if name in _ROW_BYTES:
            seq = _ORDER[name][1]
            sizes = f"SELECT epoch, max({seq}) AS seq, sum({_ROW_BYTES[name]}) AS bytes FROM {rows_of(scope, name)}"
            runs = f"({sizes} WHERE {up_to(copy.last, seq)} AND {copy.only} GROUP BY epoch, {seq} // {SECTION_SEQS})"
        else:  # a small group may share its tablespace with a large one, whose segments must not become empty sections
            runs = f"(FROM state.lots WHERE {up_to(copy.last)} AND lot IN (SELECT lot FROM {rows_of(scope, name)}))"
        before = f"(sum(bytes) OVER (ORDER BY epoch, seq) - bytes) // {SECTION_BYTES}"
        statement = f"SELECT max((epoch, seq)) FROM (SELECT *, {before} AS section FROM {runs}) GROUP BY section"
        ends = sorted({end for (end,) in self._db.execute(statement).fetchall()})[:-1]
        _remember(self._ends, (copy, name), ends)
        return ends

    def _encode(self, rows: Any, bytes_max: int) -> tuple[bytes, int]:
        """Encode about as many rows as fit, but at least one. Return the chunk and the row count."""
        count, size = rows.num_rows, rows.nbytes * self._shrinkage
        while True:
            if size > bytes_max:
                count = max(1, int(0.95 * count * bytes_max / size))
            chunk = encode_rows(rows[:count], "zstd")
            size = len(chunk)
            if size <= bytes_max or count == 1:
                self._shrinkage = min(size / rows[:count].nbytes, 1.0)
                return chunk.to_pybytes(), count


def _after(cursor: _Cursor, rows: Any) -> _Cursor:
    return cursor._replace(after=[rows[name][-1].as_py() for name in _ORDER[cursor.table]])


def _remember(cache: dict[Any, Any], key: object, value: object) -> None:
    cache[key] = value
    if len(cache) > REMAINDERS_MAX:
        del cache[next(iter(cache))]


def rows_of(scope: Scope, name: str) -> str | None:
    """Return an SQL relation with an owner's rows in one of TABLES, or None if the owner has no tablespace."""
    if name == "kv":
        return records_in(scope.row_sets)
    if name in HISTORY:
        tables = [(s, s.oplog if name == "oplog" else f"state.{name}") for s in scope.row_sets]
        selects = [f"FROM {table} WHERE space = {s.tablespace} AND {s.own_keys}" for s, table in tables]
        return f"({' UNION ALL '.join(selects)})" if selects else None
    if name == "forgotten":
        return "(SELECT DISTINCT * FROM state.forgotten)"
    if name == "requests":
        return f"(FROM state.requests WHERE {scope.own_requests})"
    return (
        "(SELECT client, max(floor) AS floor, max(time_ms) AS time_ms FROM state.clients "
        f"WHERE {scope.own_floors} GROUP BY client)"
    )


def _place(copy: _Copy, cursor: _Cursor) -> tuple[_Copy, str, str]:
    return copy, cursor.table, repr(cursor.after)


def encode_rows(rows: Any, compression: str | None = None) -> Any:
    """Return a buffer with the table as an Arrow IPC stream."""
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(compression=compression, use_threads=False)
    with pa.ipc.new_stream(sink, rows.schema, options=options) as writer:
        writer.write_table(rows)
    return sink.getvalue()


def columns_of(chunk: bytes) -> list[str]:
    """Return the columns of a chunk, or none if it is invalid."""
    try:
        return [*pa.ipc.open_stream(chunk).schema.names]
    except (pa.ArrowException, OSError):
        return []


def decode_chunk(db: DuckDBPyConnection, load: Load, scope: Scope) -> Any:
    """Return the rows of a load's chunks.

    Raises duckdb.Error. An invalid chunk raises ValueError or an error of pyarrow.
    """
    source = rows_of(scope, load.table) if load.table in TABLES else None
    if source is None:
        raise ValueError(f"this snapshot has no table {load.table!r}")
    try:
        tables = [pa.ipc.open_stream(chunk).read_all() for chunk in (load.chunk, *load.later)]
        rows = pa.concat_tables(tables, promote_options="default")  # the source may have got format 3 in between
    except OSError as error:  # a truncated chunk, which must not count as a disk failure
        raise ValueError(str(error)) from None
    columns = db.sql(f"SELECT {_SENT} FROM {source}").columns
    if rows.column_names not in (columns, [c for c in columns if c not in ADDED_COLUMNS.get(load.table, ())]):
        raise ValueError("the source runs another release with a different format")
    return rows
