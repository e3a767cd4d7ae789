"""Ranges of tokens in statements, and the rows of ranges that a group has lost.

There may be thousands of bounds. A statement finds the place of each row among them by binary search, so it passes over
its table once. Bounds are written as hex digits: DuckDB takes many parameters much more slowly than one long text.

A flush that loses ranges only notes them in the layout as dead. Their rows are deleted later, a slice at a time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bus_kv.protocol.ranges import PREFIX_BYTES
from nodes.storage.state_schema import HISTORY

if TYPE_CHECKING:
    from collections.abc import Sequence

    from duckdb import DuckDBPyConnection

    from bus_kv.protocol.ranges import Ranges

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


def up_to(last: tuple[int, int], seq: str = "seq") -> str:
    """The condition that a row's version is not above this one."""
    return f"(epoch < {last[0]} OR epoch = {last[0]} AND {seq} <= {last[1]})"


def between(first: tuple[int, int], last: tuple[int, int], seq: str = "seq") -> str:
    """The condition for the versions from one to another, in a form by which DuckDB skips row groups."""
    epochs = f"epoch BETWEEN {first[0]} AND {last[0]}"
    if first[0] == last[0]:
        return f"{epochs} AND {seq} BETWEEN {first[1]} AND {last[1]}"
    return f"{epochs} AND (epoch > {first[0]} OR {seq} >= {first[1]}) AND {up_to(last, seq)}"


def delete_slice(db: DuckDBPyConnection, space: int, ranges: Ranges) -> bool:
    """Delete some records and history of these ranges. Returns whether none is left. Raises duckdb.Error."""
    room, here = SLICE_ROWS, f"space = {space}"
    for name, own in {f"kv_{space}": "true", **dict.fromkeys(HISTORY, here)}.items():
        some = f"SELECT rowid FROM state.{name} WHERE {own} AND {within(ranges)} LIMIT {room}"
        room -= db.execute(f"DELETE FROM state.{name} WHERE rowid IN ({some})").fetchall()[0][0]
        if not room:
            return False
    # What is gone must not make retention by size take out other rows.
    rows = " UNION ALL ".join([f"SELECT lot FROM state.{name} WHERE {here}" for name in HISTORY])
    kept = f"(SELECT lot, count(*) AS kept FROM ({rows}) GROUP BY lot)"
    db.execute(f"DELETE FROM state.lots WHERE {here} AND lot NOT IN (SELECT lot FROM {kept})")
    db.execute(
        f"UPDATE state.lots SET share = kept / written FROM {kept} AS counted "
        "WHERE counted.lot = lots.lot AND share <> kept / written"
    )
    return True


def delete_space(db: DuckDBPyConnection, space: int) -> None:
    """Raises duckdb.Error."""
    db.execute(f"DROP TABLE state.kv_{space}")
    for name in (*HISTORY, "lots"):
        db.execute(f"DELETE FROM state.{name} WHERE space = {space}")
