"""Reads the rows of the SQL views for a query process (sandbox/worker.py) on this or another node.

The process sends column names and simple conditions. Statements are built here, from known names and with constants
as parameters. DuckDB pins all values of a step, so rows are read in pieces of about PIECE_BYTES.

Tables store only tokens. Conditions on keyspace, shard and key become token ranges, and a row's keyspace and shard
are derived from its token.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import Any

from duckdb import DuckDBPyConnection

from bus_kv.core.disk import ShardBounds
from bus_kv.protocol.ranges import PREFIX_BYTES, Ranges, keyspace_in, position_of
from bus_kv.protocol.sql import Condition, Scan
from nodes.storage import schema
from nodes.storage.state.checksums import if_sound
from nodes.storage.state.file import ROW_GROUP_ROWS, read_layout, read_marks
from nodes.storage.state.layout import RowSet
from nodes.storage.state.purges import unpurged
from nodes.storage.state.values import with_values

PIECE_BYTES = 16 << 20
PIECE_ROWS = 8 * ROW_GROUP_ROWS
FIRST_ROWS = 2048
"""Rows in the first piece. It is small because a query with LIMIT may need no more."""
INDEXED_KEYS_MAX = 16
"""Maximum number of tokens that are read through the index as one piece. A key has one token per keyspace."""
COMPARISONS = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
"""Allowed operators. Their names are valid SQL."""
_CONSTANTS = {"BLOB": bytes, "BIGINT": int, "VARCHAR": str, "TIMESTAMP": str}
_NAMES = ("keyspace", "shard", "group_id")
_VALUES = frozenset(["value", "value_text"])
_IS_HASHED = f"get_bit(key[:{PREFIX_BYTES}]::BIT, {8 * PREFIX_BYTES - 1}) = 1"
_ANY_KEY = f"if({_IS_HASHED}, {schema.USER_KEY['hash']}, {schema.USER_KEY['range']})"


class ScanRefused(Exception):
    """A scan is invalid, or this node cannot serve it now."""


class Scans:
    """All reads of one query on this node, in one transaction. Every method raises duckdb.Error."""

    def __init__(self, db: DuckDBPyConnection, groups: Sequence[str]) -> None:
        self._db = db
        db.execute("BEGIN TRANSACTION READ ONLY")
        # The first read fixes the state that the transaction sees.
        self._marks, self._layout = read_marks(db), read_layout(db)
        self.ranges = {
            name: mark.ranges for name, mark in self._marks.items() if name in groups and mark.last >= mark.whole_seq
        }
        """The tokens of each group whose rows are all here."""

    def read(self, scan: Scan) -> Iterator[Any]:
        """Yield the scan's rows as Arrow tables. Raises ScanRefused."""
        _check(scan)
        for group, bounds in scan["shards"].items():
            if group not in self.ranges:
                raise ScanRefused(f"the read transaction does not have group {group}")
            own = _clipped([*map(ShardBounds._make, bounds)], self.ranges[group])
            for row_set in self._layout.scope(group).row_sets:
                yield from self._read_rows(group, own, row_set, scan)

    def _read_rows(self, group: str, own: Sequence[ShardBounds], row_set: RowSet, scan: Scan) -> Iterator[Any]:
        view, columns, conditions = scan["view"], scan["columns"], scan["conditions"]
        mark, ranges = self._marks[group], self._layout.owners[group].tablespaces[row_set.tablespace]
        shards = _wanted(_clipped(own, ranges), group, view, conditions)
        if not shards:
            return
        names = _expressions(group, view, shards, own, scan["visible"])
        known = schema.COUNTED | schema.VIEWS[view]
        listed = [f"CAST({known[c][1].format(**names)} AS {known[c][0]}) AS {c}" for c in columns]
        source = {"kv": row_set.records, "oplog": row_set.oplog, "locks": schema.LOCKS}.get(view, f"state.{view}")
        source += f" AS {view} {unpurged(self._db) if view == 'oplog' else ''}"
        is_live, parameters = schema.unexpired(mark) if view == "kv" else ("true", [])
        if view == "locks":
            parameters = schema.locks_in(mark.held)
        # Conditions on values wait until the values are checked.
        tests, value_tests, value_constants = [is_live], ["true"], list[Any]()
        for column, comparison, constant in conditions:
            if column not in _NAMES:
                type, expression = known[column]
                own_tests, constants = (value_tests, value_constants) if column in _VALUES else (tests, parameters)
                own_tests.append(f"({expression.format(**names)}) {comparison} CAST(? AS {type})")
                constants.append(constant)
        passes = " AND ".join(tests)
        if view == "kv":
            passes = if_sound(view, passes)
        elif view == "oplog":  # outside the check, the conditions let DuckDB skip most of the history
            passes += f" AND {if_sound(view)}"
        select, is_chosen = f"SELECT {', '.join(listed)}", _in_shards(view, shards, row_set, ranges)
        has_values = not _VALUES.isdisjoint([*columns, *[column for column, _, _ in conditions]])
        for piece in self._pieces(view, row_set, has_values, shards):
            rows = f"FROM {source} WHERE {is_chosen} AND {piece} AND {passes}"
            if not has_values:
                yield self._db.sql(f"{select} {rows}", params=parameters).to_arrow_table()
                continue
            stored = self._db.sql(f"SELECT * {rows}", params=parameters).to_arrow_table()
            for part in [stored] if not len(stored) else filter(len, with_values(self._db, stored)):
                self._db.register("checked", part)
                statement = f"{select} FROM checked AS {view} WHERE {' AND '.join(value_tests)}"
                yield self._db.sql(statement, params=value_constants).to_arrow_table()

    def _pieces(self, view: str, row_set: RowSet, has_values: bool, shards: Sequence[ShardBounds]) -> Iterator[str]:
        """Yield conditions that divide the rows of their tablespace into pieces."""
        if view in ("oplog", "txns"):
            segments = self._db.execute(
                f"SELECT min(lot), max(lot) FROM (SELECT lot, sum(bytes) OVER (ORDER BY lot) // {PIECE_BYTES} "
                f"AS piece FROM state.lots WHERE space = {row_set.tablespace}) GROUP BY piece ORDER BY piece"
            ).fetchall()
            for first, last in segments:
                yield f"space = {row_set.tablespace} AND lot BETWEEN {first} AND {last}"
        elif view == "locks" or _are_few_keys(shards):
            yield "true"
        else:
            yield from self._kv_pieces(row_set.table, has_values)

    def _kv_pieces(self, source: str, has_values: bool) -> Iterator[str]:
        start, last = self._db.execute(f"SELECT min(rowid), max(rowid) FROM {source}").fetchall()[0]
        rows = FIRST_ROWS
        while start is not None and start <= last:
            piece = f"rowid >= {start} AND rowid < {start + rows}"
            if has_values and rows > 1:
                sizes = f"SELECT sum(value_bytes) FROM {source} WHERE {piece}"
                if (schema.scalar(self._db, sizes) or 0) > PIECE_BYTES:
                    rows //= 2
                    continue
            yield piece
            # Overwrites leave gaps between rowids, which may be much wider than the table.
            start = schema.scalar(self._db, f"SELECT min(rowid) FROM {source} WHERE rowid >= {start + rows}")
            rows = min(2 * rows, PIECE_ROWS)


def _check(scan: Scan) -> None:
    """Raise ScanRefused unless the view has the columns, and each constant has the type of its column."""
    try:
        known = schema.COUNTED | schema.VIEWS[scan["view"]]
        if not scan["columns"] or len(known.keys() & scan["columns"]) < len(scan["columns"]):
            raise ValueError
        for column, comparison, constant in scan["conditions"]:
            kind = known[column][0]
            if comparison not in COMPARISONS or type(constant) is not _CONSTANTS[kind]:
                raise ValueError
            if kind == "TIMESTAMP":
                datetime.fromisoformat(str(constant))
    except (KeyError, ValueError):
        raise ScanRefused("the scan does not fit its view") from None


def _clipped(shards: Sequence[ShardBounds], ranges: Ranges) -> list[ShardBounds]:
    """Return the intersections of these shards with the ranges."""
    return [ShardBounds(*pair, s.keyspace, s.shard) for s in shards for pair in ranges.clipped(s.start, s.end).pairs]


def _wanted(shards: list[ShardBounds], group: str, view: str, conditions: Sequence[Condition]) -> list[ShardBounds]:
    """Narrow the shards to the tokens that can meet the conditions."""
    for column, comparison, constant in conditions:
        if column in _NAMES:
            holds, at = COMPARISONS[comparison], _NAMES.index(column)
            shards = [s for s in shards if holds((s.keyspace, s.shard, group)[at], constant)]
        elif column == "key" and view != "txns":
            shards = [_narrowed(shard, comparison, constant) for shard in shards]
            shards = [shard for shard in shards if shard.start < shard.end]
    return shards


def _narrowed(shard: ShardBounds, comparison: str, key: bytes) -> ShardBounds:
    _, policy = keyspace_in(shard.start)
    if policy == "hash" and comparison != "==":
        return shard
    token = shard.start[:PREFIX_BYTES] + position_of(policy, key)
    start = max(shard.start, token) if comparison in ("==", ">", ">=") else shard.start
    end = min(shard.end, token + b"\0") if comparison in ("==", "<", "<=") else shard.end
    return shard._replace(start=start, end=end)


def _are_few_keys(shards: Sequence[ShardBounds]) -> bool:
    return len(shards) <= INDEXED_KEYS_MAX and all(s.end == s.start + b"\0" for s in shards)


def _in_shards(view: str, shards: Sequence[ShardBounds], row_set: RowSet, own: Ranges) -> str:
    """Return the condition for the rows of these shards."""
    if _are_few_keys(shards):  # this form uses the index
        return f"key IN ({', '.join([schema.blob(shard.start) for shard in shards])})"
    ranges = Ranges.of([shard[:2] for shard in shards])
    is_all = view in ("kv", "oplog") and ranges == own
    return row_set.own_keys if is_all else schema.within(ranges)


def _expressions(
    group: str, view: str, shards: Sequence[ShardBounds], own: Sequence[ShardBounds], visible: Sequence[str] | None
) -> dict[str, str]:
    """Return the placeholders of VIEWS for rows of these shards. `own` lists all shards that the group serves."""
    policies = {keyspace_in(shard.start)[1] for shard in shards}
    names = {
        "group": schema.quoted(group),
        "keyspace": _named([(shard.start, shard.keyspace) for shard in shards]),
        "shard": _named([(shard.start, shard.shard) for shard in shards]),
        "key": schema.USER_KEY[policies.pop()] if len(policies) == 1 else _ANY_KEY,
        "participants": "participants",
    }
    if visible is not None:
        is_visible = f"lambda name: contains({schema.quoted(',' + ','.join(visible) + ',')}, ',' || name || ',')"
        kept = f"list_filter(string_split(participants, ','), {is_visible})"
        names["participants"] = f"array_to_string({kept}, ',')"
    if view == "txns":
        # The table does not record the keyspace of the refused key.
        names |= {"key": "refused" if visible is None else "NULL::BLOB", "shards": _participants(own)}
    return names


def _participants(shards: Sequence[ShardBounds]) -> str:
    """Return an expression for the distinct shards of a transaction: the deciding one first, deleted ones omitted."""
    if len(shards) == 1:
        return schema.quoted(shards[0].shard)
    starts = {b"": ""}
    for shard in shards:
        starts |= {shard.start: shard.shard, shard.end: ""}
    places = schema.indexes_among([*starts], "[key] || list_sort(tokens)")
    names = f"list_select({_listed(starts.values())}, {places})"
    is_skipped = "name = '' OR contains(',' || joined || ',', ',' || name || ',')"
    return f"list_reduce({names}, lambda joined, name: if({is_skipped}, joined, joined || ',' || name))"


def _named(starts: Sequence[tuple[bytes, str]]) -> str:
    """Return an expression that maps a row's token to a name. Each name applies up to the next start."""
    changes = [now for i, now in enumerate(starts) if not i or now[1] != starts[i - 1][1]]
    bounds, names = zip(*changes, strict=True)
    return f"{_listed(names)}[1 + {schema.index_among(bounds[1:])}]"


def _listed(ids: Iterable[str]) -> str:
    """Return an SQL list of these ids. Ids contain no commas."""
    return f"string_split({schema.quoted(','.join(ids))}, ',')"
