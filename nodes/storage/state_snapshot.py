"""Snapshots of what a group or a part has: read in chunks on one node, written on another.

A chunk is an Arrow table in IPC form, of rows without the columns that only one file understands. Each table is read in
stretches: records by the hash of their keys, the others by version. A stretch may cost a pass over its table, so it
fills many chunks, and its rest is kept for the next question. A place tells where to go on without that, so a lost
chunk is read again wherever flushes have got to by then.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nodes.storage.state_layout import records_in
from nodes.storage.state_ranges import between, up_to
from nodes.storage.state_schema import HISTORY, OPERATION_BYTES

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

    from bus_kv.core.machine import Load, Mark, SnapshotRead
    from nodes.storage.state_layout import Holding, Position

STRETCH_BYTES = 8 << 20
STRETCH_SEQS = 1024
STRETCH_RUNS = 32
"""A stretch of requests has so many runs of STRETCH_SEQS seqs."""
RESTS_MAX = 4
"""Snapshots that are read at once and at full speed."""
_ORDER = {
    "kv": ("key",), "oplog": ("epoch", "seq"), "traces": ("epoch", "seq"),
    "txns": ("epoch", "seq", "place"), "requests": ("epoch", "first_seq"), "clients": ("client",),
}  # fmt: skip
"""Floors come behind requests: what leaves the one table meanwhile has entered the other."""
TABLES = tuple(_ORDER)
_LOCAL = ("space", "lot", "owner", "key_hash")
_SENT = f"COLUMNS(lambda name: name NOT IN {_LOCAL})"
_LAST_PLACE = 2**31 - 1


class _Place(NamedTuple):
    table: str
    stretch: int
    stretches: int
    """Fixed when a table begins, as the data may grow. Only records are divided by it; otherwise it tells progress."""
    after: list[Any] | None
    """In the order of the table."""


class ChunkReader:
    """For one thread. Every method raises duckdb.Error."""

    def __init__(self, db: DuckDBPyConnection) -> None:
        self._db = db
        self._rests: dict[str, tuple[Holding, Any, _Place | None]] = {}

    def read(self, holding: Holding, mark: Mark, query: SnapshotRead) -> list[Any]:
        """[table, chunk, next place]."""
        stretches = (mark.data_bytes + OPERATION_BYTES * mark.keys) // STRETCH_BYTES + 1
        place = _Place(*query.place) if query.place else _Place("kv", 0, max(stretches, 1), None)
        if not holding.number:
            return [place.table, b"", None]
        read_by, rows, following = self._rests.pop(_asked(query, place), (None, None, None))
        if read_by is not holding:
            rows, following = self._stretch(holding, query.last, place)
        chunk, taken = _fitting(rows, query.bytes_max) if rows else (b"", 0)
        if rows and taken < rows.num_rows:
            reached = rows.slice(taken - 1, 1).select(_ORDER[place.table]).to_pylist()[0]
            place = place._replace(after=[*reached.values()])
            self._rests[_asked(query, place)] = (holding, rows.slice(taken), following)
            if len(self._rests) > RESTS_MAX:
                del self._rests[next(iter(self._rests))]
            following = place
        return [place.table, chunk, following and [*following]]

    def _stretch(
        self, holding: Holding, last: Position, place: _Place
    ) -> tuple[Any, _Place | None]:
        """The rows from a place to the end of its stretch, and the place behind them."""
        name, stretch, stretches, after = place
        following, wanted = None, "true"
        if name == "kv":
            wanted = f"hash(key) % {stretches} = {stretch} AND {up_to(last)}"
            if stretch + 1 < stretches:
                following = _Place(name, stretch + 1, stretches, None)
        elif name != "clients":
            first = (int(after[0]), int(after[1])) if after else (0, 0)
            end = self._end(holding, name, first, last)
            wanted = between(first, end or last, _ORDER[name][1])
            if end:
                behind = [*end, _LAST_PLACE][: len(_ORDER[name])]
                following = _Place(name, min(stretch + 1, stretches - 1), stretches, behind)
        order, rows = ", ".join(_ORDER[name]), None
        if after is not None:
            wanted += f" AND ({order}) > ({', '.join('?' * len(after))})"
        if source := rows_of(holding, name):
            once = f"DISTINCT ON ({order})" if name == "requests" and holding.sources else ""
            statement = f"SELECT {once} {_SENT} FROM {source} WHERE {wanted} ORDER BY {order}"
            rows = self._db.sql(statement, params=after or []).to_arrow_table()
        return rows, following or self._next_table(holding, name)

    def _end(self, holding: Holding, name: str, first: Position, last: Position) -> Position | None:
        """Of the stretch behind `first`. None: it is the last one."""
        behind = (first[0], first[1] + 1)
        if name == "requests":
            statement = (
                f"SELECT epoch, max(first_seq) FROM {rows_of(holding, name)} "
                f"WHERE {between(behind, last, 'first_seq')} GROUP BY epoch, first_seq // {STRETCH_SEQS} "
                f"ORDER BY ALL LIMIT 1 OFFSET {STRETCH_RUNS - 1}"
            )
        elif self._db.execute(f"SELECT 1 FROM state.{name} LIMIT 1").fetchall():
            statement = (
                f"SELECT epoch, seq FROM {_lots(holding)} WHERE {between(behind, last)} "
                f"QUALIFY sum(bytes) OVER (ORDER BY epoch, seq) >= {STRETCH_BYTES} ORDER BY ALL LIMIT 1"
            )
        else:
            return None
        return next(iter(self._db.execute(statement).fetchall()), None)

    def _next_table(self, holding: Holding, name: str) -> _Place | None:
        if name == TABLES[-1]:
            return None
        following, size = TABLES[TABLES.index(name) + 1], 0
        if following == "oplog":
            size = self._db.execute(f"SELECT sum(bytes) FROM {_lots(holding)}").fetchall()[0][0]
        return _Place(following, 0, (size or 0) // STRETCH_BYTES + 1, None)


def rows_of(holding: Holding, name: str) -> str | None:
    """A relation with what an owner has of one of TABLES. None: it has no space."""
    if name == "kv":
        return records_in(holding.segments)
    if name in HISTORY:
        selects = [f"FROM state.{name} WHERE {s.own_history}" for s in holding.segments]
        return f"({' UNION ALL '.join(selects)})" if selects else None
    if name == "requests":
        return f"(FROM state.requests WHERE {holding.own_requests})"
    return (
        "(SELECT client, max(floor) AS floor, max(time_ms) AS time_ms FROM state.clients "
        f"WHERE {holding.own_floors} GROUP BY client)"
    )


def _lots(holding: Holding) -> str:
    spaces = [segment.space for segment in holding.segments]
    return f"(FROM state.lots WHERE list_contains({spaces}::INTEGER[], space))"


def _asked(query: SnapshotRead, place: _Place) -> str:
    return repr([query.group, *query.last, *place])


def _fitting(rows: Any, bytes_max: int) -> tuple[bytes, int]:
    """About as many rows as fit; one always goes."""
    count, size = rows.num_rows, rows.nbytes
    while True:
        if size > bytes_max:
            count = max(1, int(0.95 * count * bytes_max / size))
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, rows.schema) as writer:
            writer.write_table(rows.slice(0, count))
        size = sink.tell()
        if size <= bytes_max or count == 1:
            return sink.getvalue().to_pybytes(), count


def rows_in(db: DuckDBPyConnection, load: Load, holding: Holding) -> tuple[Any, int]:
    """The rows of a chunk, and the length of its longest record. Raises duckdb.Error; pyarrow's errors or ValueError
    when it is no chunk."""
    source = rows_of(holding, load.table) if load.table in TABLES else None
    if source is None:
        raise ValueError(f"this snapshot has no table {load.table!r}")
    rows = pa.ipc.open_stream(load.chunk).read_all()
    if rows.column_names != db.sql(f"SELECT {_SENT} FROM {source}").columns:
        raise ValueError("the source has another format: it runs another release than this node")
    return rows, (pc.max(rows["value_bytes"]).as_py() or 0) if load.table == "kv" else 0
