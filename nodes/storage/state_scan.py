"""What users' queries read of the state: rows of the views, piece by piece.

A query runs in a process of its own (sql_worker.py), which asks for the columns it needs and tells which rows it can do
without. The statements are made here: of names that the schema knows, and of constants as parameters. DuckDB pins all
values that it looks at in one step, so a piece has no more rows than PIECE_BYTES hold, whatever is asked for.

Tables know tokens only. Conditions on keyspace, shard and key become ranges of tokens, and the names of a row's
keyspace and shard are looked up by its token.
"""

from __future__ import annotations

import operator
from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import ShardBounds
from bus_kv.protocol.ranges import PREFIX_BYTES, Ranges, keyspace_in, position_of
from nodes.storage.state_file import ROW_GROUP_ROWS, quoted, read_layout, read_marks
from nodes.storage.state_ranges import blob, place_among, places_among, within
from nodes.storage.state_schema import COUNTED, USER_KEY, VIEWS
from nodes.storage.state_txns import HELD, held_in, present

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from duckdb import DuckDBPyConnection

    from nodes.storage.state_layout import Segment

    Condition = tuple[str, str, Any]
    """A column, a comparison, a constant."""

PIECE_BYTES = 16 << 20
PIECE_ROWS = 8 * ROW_GROUP_ROWS
FIRST_ROWS = 2048
"""Of a view that may be asked for no more than this."""
INDEXED_KEYS_MAX = 16
"""A key that is asked for has a token in each keyspace. So many of them are one piece."""
COMPARISONS = {
    "==": operator.eq, "!=": operator.ne, "<": operator.lt, "<=": operator.le, ">": operator.gt,
    ">=": operator.ge,
}  # fmt: skip
"""SQL has the same signs."""
_NAMES = ("keyspace", "shard", "group_id")
_ANY_KEY = (
    f"if(get_bit(key[:{PREFIX_BYTES}]::BIT, {8 * PREFIX_BYTES - 1}) = 1, "
    f"{USER_KEY['hash']}, {USER_KEY['range']})"
)


class Scans:
    """All that one query reads, as it stands in one moment. Every method raises duckdb.Error."""

    def __init__(
        self, db: DuckDBPyConnection, groups: Sequence[str], shards: Sequence[ShardBounds]
    ) -> None:
        self._db, self._shards = db, shards
        db.execute("BEGIN TRANSACTION READ ONLY")
        # The moment is that of the first read.
        self._marks, self._layout = read_marks(db), read_layout(db)
        self._groups = [name for name in self._layout.owners if name in groups]

    def read(
        self, view: str, columns: Sequence[str], conditions: Sequence[Condition]
    ) -> Iterator[Any]:
        """Arrow tables with these columns; rows that do not meet a condition may be left out. Raises KeyError."""
        unknown = [sign for _, sign, _ in conditions if sign not in COMPARISONS]
        if unknown:
            raise KeyError(unknown[0])
        for group in self._groups:
            for segment in self._layout.holding(group).segments:
                yield from self._read_segment(group, segment, view, columns, conditions)

    def _read_segment(
        self, group: str, segment: Segment, view: str, columns: Sequence[str],
        conditions: Sequence[Condition],
    ) -> Iterator[Any]:  # fmt: skip
        mark, ranges = self._marks[group], self._layout.owners[group].spaces[segment.space]
        own = _clipped(self._shards, mark.ranges)
        shards = _wanted(_clipped(own, ranges), group, view, conditions)
        if not shards:
            return
        names, known = _expressions(group, view, shards, own), COUNTED | VIEWS[view]
        listed = [f"CAST({known[c][1].format(**names)} AS {known[c][0]}) AS {c}" for c in columns]
        source, parameters = segment.table if view == "kv" else f"state.{view}", []
        chosen = [_shown(view, shards, segment, ranges)]
        if view == "locks":
            source, parameters = HELD, held_in(mark.held)
        elif view == "kv":
            has_not_ended, parameters = present(mark)
            chosen.append(has_not_ended)
        for column, sign, constant in conditions:
            if column not in _NAMES:
                type, expression = known[column]
                chosen.append(f"({expression.format(**names)}) {sign} CAST(? AS {type})")
                parameters.append(constant)
        statement = f"SELECT {', '.join(listed)} FROM {source} WHERE {' AND '.join(chosen)} AND "
        for piece in self._pieces(view, segment, columns, shards):
            rows: Any = self._db.sql(statement + piece, params=parameters)
            yield rows.to_arrow_table()

    def _pieces(
        self, view: str, segment: Segment, columns: Sequence[str], shards: Sequence[ShardBounds]
    ) -> Iterator[str]:
        """Conditions that divide the rows of its space."""
        if view in ("oplog", "txns"):
            return self._parts_of_oplog(segment.space)
        if view == "locks" or _are_few_keys(shards):
            return iter(["true"])
        return self._parts_of_kv(
            segment.table, has_values=not {"value", "value_text"}.isdisjoint(columns)
        )

    def _parts_of_oplog(self, space: int) -> Iterator[str]:
        """Some flushes each: how much they hold is known."""
        lots = self._db.execute(
            f"SELECT min(lot), max(lot) FROM (SELECT lot, sum(bytes) OVER (ORDER BY lot) // {PIECE_BYTES} "
            f"AS part FROM state.lots WHERE space = {space}) GROUP BY part ORDER BY part",
        ).fetchall()
        for first, last in lots:
            yield f"space = {space} AND lot BETWEEN {first} AND {last}"

    def _parts_of_kv(self, source: str, has_values: bool) -> Iterator[str]:
        last = self._db.execute(f"SELECT max(rowid) FROM {source}").fetchall()[0][0]
        start, rows = 0, FIRST_ROWS
        while last is not None and start <= last:
            part = f"rowid >= {start} AND rowid < {start + rows}"
            if has_values and rows > 1:
                sizes = f"SELECT sum(value_bytes) FROM {source} WHERE {part}"
                if (self._db.execute(sizes).fetchall()[0][0] or 0) > PIECE_BYTES:
                    rows //= 2
                    continue
            yield part
            start += rows
            rows = min(2 * rows, PIECE_ROWS)


def _clipped(shards: Sequence[ShardBounds], ranges: Ranges) -> list[ShardBounds]:
    """What of these shards lies in the ranges of a group."""
    parts = []
    for start, end, *names in shards:
        first, last = bisect_right(ranges, start), bisect_left(ranges, end)
        bounds = [start] * (first % 2) + [*ranges[first:last]] + [end] * (last % 2)
        parts += [ShardBounds(low, high, *names) for low, high in Ranges(bounds).pairs]
    return parts


def _wanted(
    shards: list[ShardBounds], group: str, view: str, conditions: Sequence[Condition]
) -> list[ShardBounds]:
    """What of these shards can have rows that meet the conditions."""
    for column, sign, constant in conditions:
        if column in _NAMES:
            holds, at = COMPARISONS[sign], _NAMES.index(column)
            shards = [s for s in shards if holds((s.keyspace, s.shard, group)[at], constant)]
        elif column == "key" and view != "txns":
            shards = [_narrowed(shard, sign, constant) for shard in shards]
            shards = [shard for shard in shards if shard.start < shard.end]
    return shards


def _narrowed(shard: ShardBounds, sign: str, key: bytes) -> ShardBounds:
    _, policy = keyspace_in(shard.start)
    if policy == "hash" and sign != "==":
        return shard
    token = shard.start[:PREFIX_BYTES] + position_of(policy, key)
    start = max(shard.start, token) if sign in ("==", ">", ">=") else shard.start
    end = min(shard.end, token + b"\0") if sign in ("==", "<", "<=") else shard.end
    return shard._replace(start=start, end=end)


def _are_few_keys(shards: Sequence[ShardBounds]) -> bool:
    return len(shards) <= INDEXED_KEYS_MAX and all(s.end == s.start + b"\0" for s in shards)


def _shown(view: str, shards: Sequence[ShardBounds], segment: Segment, own: Ranges) -> str:
    """The condition for the rows of these shards."""
    if _are_few_keys(shards):  # the index knows the rows
        return f"key IN ({', '.join([blob(shard.start) for shard in shards])})"
    ranges = Ranges.of([shard[:2] for shard in shards])
    is_all = view in ("kv", "oplog") and ranges == own
    return segment.own_keys if is_all else within(ranges)


def _expressions(
    group: str, view: str, shards: Sequence[ShardBounds], own: Sequence[ShardBounds]
) -> dict[str, str]:
    """What the columns of VIEWS leave open, for rows of these shards. `own` are all of the group."""
    policies = {keyspace_in(shard.start)[1] for shard in shards}
    names = {
        "group": quoted(group),
        "keyspace": _named([(shard.start, shard.keyspace) for shard in shards]),
        "shard": _named([(shard.start, shard.shard) for shard in shards]),
        "key": USER_KEY[policies.pop()] if len(policies) == 1 else _ANY_KEY,
    }
    return {**names, "key": "refused", "shards": _participants(own)} if view == "txns" else names


def _participants(shards: Sequence[ShardBounds]) -> str:
    """The expression for the shards of a transaction's tokens: each once, the home first, without deleted ones."""
    if len(shards) == 1:
        return quoted(shards[0].shard)
    starts = {b"": ""}
    for shard in shards:
        starts |= {shard.start: shard.shard, shard.end: ""}
    places = places_among([*starts], "[key] || list_sort(tokens)")
    names = f"list_select({_listed(starts.values())}, {places})"
    is_told = "name = '' OR contains(',' || told || ',', ',' || name || ',')"
    return f"list_reduce({names}, lambda told, name: if({is_told}, told, told || ',' || name))"


def _named(starts: Sequence[tuple[bytes, str]]) -> str:
    """The expression for the name of a row's token. Each name holds from its start to the next one."""
    changes = [now for i, now in enumerate(starts) if not i or now[1] != starts[i - 1][1]]
    bounds, names = zip(*changes, strict=True)
    return f"{_listed(names)}[1 + {place_among(bounds[1:])}]"


def _listed(ids: Iterable[str]) -> str:
    """No id has a comma."""
    return f"string_split({quoted(','.join(ids))}, ',')"
