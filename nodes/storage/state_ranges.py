"""Ranges of tokens in statements, and the rows of ranges that a group has lost.

There may be thousands of bounds. A statement finds the place of each row among them by binary search, so it passes over
its table once. Bounds are written as hex digits: DuckDB takes many parameters much more slowly than one long text.

A flush that loses ranges only notes them in the mark as dead. Their rows are deleted later, a slice at a time.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from bus_kv.protocol.ranges import PREFIX_BYTES

if TYPE_CHECKING:
    from collections.abc import Sequence

    from duckdb import DuckDBPyConnection

    from bus_kv.core.machine import Flush, Mark
    from bus_kv.protocol.ranges import Ranges
    from nodes.storage.state_schema import GroupTable

COMPARED_BOUNDS_MAX = 64
"""Up to here a search is written out as comparisons. That is faster, but each of them takes memory of its own."""
SLICE_ROWS = 20_000
"""Dead rows that are deleted in one transaction. Flushes wait for it."""
SIZES = f"count(*), coalesce(sum(octet_length(key) - {PREFIX_BYTES} + value_bytes), 0)::BIGINT"
"""Keys and bytes of records, as a mark counts them."""


def blob(value: bytes) -> str:
    return f"unhex('{value.hex()}')"


def place_among(bounds: Sequence[bytes]) -> str:
    """The expression for how many of these ascending bounds are not above a row's token."""

    def compared(low: int, high: int) -> str:
        if low == high:
            return str(low)
        at = (low + high) // 2
        below, above = compared(low, at), compared(at + 1, high)
        return f"CASE WHEN key < {blob(bounds[at])} THEN {below} ELSE {above} END"

    if len(bounds) <= COMPARED_BOUNDS_MAX:
        return compared(0, len(bounds))
    return f"{places_among(bounds, '[key]')}[1]"


def places_among(bounds: Sequence[bytes], tokens: str) -> str:
    """The same for each of a list of tokens."""
    digits = ",".join([bound.hex() for bound in bounds])
    listed = f"list_transform(string_split('{digits}', ','), lambda digits: unhex(digits))"
    steps = [1 << bit for bit in reversed(range(len(bounds).bit_length()))]
    further = "CASE WHEN bounds[passed + step] <= token THEN passed + step ELSE passed END"
    place = f"list_reduce({steps}, lambda passed, step: {further}, 0)"
    places = f"list_transform({tokens}, lambda token: {place})"
    # The bounds come as an argument: within a lambda DuckDB would compute their list for every row.
    return f"list_transform([{listed}], lambda bounds: {places})[1]"


def within(ranges: Ranges) -> str:
    """The condition that these ranges have a row's token. By the outer bounds DuckDB skips whole row groups."""
    if not ranges:
        return "false"
    outer = f"key >= {blob(ranges[0])} AND key < {blob(ranges[-1])}"
    return f"({outer} AND {place_among(ranges[1:-1])} % 2 = 0)"


def alive(mark: Mark) -> str:
    """The condition for rows of a kv table or of the oplog that are not dead."""
    return f"NOT {within(mark.dead)}"


def in_the_way(flush: Flush, dead: Ranges) -> Ranges:
    """Dead ranges whose rows have to be gone before a flush is written."""
    if not dead:
        return dead
    regained = dead & (flush.mark.ranges | flush.lost)
    # The records have every key that the batches have changed.
    return dead if any(map((dead - regained).has, flush.records)) else regained


def mark_after(db: DuckDBPyConnection, table: GroupTable, flush: Flush, dead: Ranges) -> Mark:
    """The mark of a flush whose rows are written; `dead` is of the mark before. Raises duckdb.Error."""
    mark = replace(flush.mark, dead=dead | flush.lost)
    sizes = f"SELECT {SIZES} FROM state.{table.name} WHERE "
    if flush.recount:
        keys, data_bytes = db.execute(sizes + alive(mark)).fetchall()[0]
        return replace(mark, keys=keys, data_bytes=data_bytes)
    if flush.lost:
        keys, data_bytes = db.execute(sizes + within(flush.lost)).fetchall()[0]
        return replace(mark, keys=mark.keys - keys, data_bytes=mark.data_bytes - data_bytes)
    return mark


def delete_slice(db: DuckDBPyConnection, table: GroupTable, ranges: Ranges) -> bool:
    """Delete some records and operations of these ranges. Returns whether none is left. Raises duckdb.Error."""
    room = SLICE_ROWS
    for name, own in ((table.name, "true"), ("oplog", table.own_rows)):
        some = f"SELECT rowid FROM state.{name} WHERE {own} AND {within(ranges)} LIMIT {room}"
        room -= db.execute(f"DELETE FROM state.{name} WHERE rowid IN ({some})").fetchall()[0][0]
        if not room:
            return False
    return True
