"""The SQL of `bus-kv oplog`, run on DuckDB; formatting of values; pagination."""

from collections.abc import Iterator
from typing import Any

import duckdb
import pytest

from bus_kv.client.queries import SCAN, count_pages, pages
from bus_kv.runtime.clock import time_text
from bus_kv.tools.cli.output import cell_text
from bus_kv.tools.cli.query import COLUMNS, conditions, literal, select

NOW_MS = 1_700_000_000_000
"""2023-11-14 22:13:20 UTC."""


@pytest.fixture(scope="module")
def sql() -> Iterator[duckdb.DuckDBPyConnection]:
    """An oplog of two groups; operation i of each is i seconds before NOW_MS."""
    with duckdb.connect() as connection:
        connection.execute(
            "CREATE TABLE oplog (keyspace VARCHAR, shard VARCHAR, epoch BIGINT, seq BIGINT, "
            "time TIMESTAMP_MS, op VARCHAR, key BLOB, value BLOB, request_id VARCHAR, "
            "txn_id VARCHAR, trace_id VARCHAR, outcome VARCHAR, group_id VARCHAR)"
        )
        for group in ("plain", "o'clock"):
            connection.execute(
                "INSERT INTO oplog SELECT 'default', 's' || i, 3, 100 - i, "
                f"make_timestamp_ms({NOW_MS} - i * 1000), if(i % 2 = 0, 'put', 'delete'), "
                "encode('k' || i), encode(repeat('v', 1000)), 'c:1', NULL, NULL, "
                "if(i = 3, 'rolled_back', 'created'), ? "
                "FROM range(10) t(i)",
                [group],
            )
        yield connection


def found(sql: duckdb.DuckDBPyConnection, filters: list[str], **options: Any) -> list[Any]:
    """Return (group, seq) of the matching operations, oldest first."""
    settings = {"limit": 100, "whole_values": True, **options}
    rows = sql.execute(select(filters, **settings)).fetchall()
    named = [dict(zip(COLUMNS, row, strict=True)) for row in rows]
    return [(row["group_id"], row["seq"]) for row in reversed(named)]


@pytest.mark.parametrize(
    "value",
    [
        *("", "it's", "''; DROP TABLE oplog --", "\\x41\\", "$$a$$", "Zoë\n\t\u2028", "/* */"),
        *(bytes(range(256)), b"", b"'", b"\\x41"),
        *(0, -1, 2**63 - 1),
    ],
)
def test_literals_round_trip(sql: duckdb.DuckDBPyConnection, value: bytes | str | int):
    assert sql.execute(f"SELECT {literal(value)}").fetchall() == [(value,)]


def test_the_limit_keeps_the_newest_operations(sql: duckdb.DuckDBPyConnection):
    expected = [(group, seq) for seq in range(91, 101) for group in ("o'clock", "plain")]
    assert found(sql, []) == expected
    assert found(sql, [], limit=3) == expected[-3:]


def test_operations_are_filtered_by_key_kind_outcome_and_age(sql: duckdb.DuckDBPyConnection):
    assert found(sql, conditions("k4", None, None, None, NOW_MS)) == [("o'clock", 96), ("plain", 96)]
    deletes = found(sql, conditions(None, "delete", None, None, NOW_MS))
    assert {seq for _, seq in deletes} == {99, 97, 95, 93, 91}
    lost = found(sql, conditions(None, None, "rolled_back", None, NOW_MS))
    assert lost == [("o'clock", 97), ("plain", 97)]
    young = found(sql, conditions(None, "put", None, 2000, NOW_MS))
    assert {seq for _, seq in young} == {100, 98}
    assert found(sql, conditions(None, "put' OR '1'='1", None, None, NOW_MS)) == []
    everything = conditions(None, None, None, 10**18, NOW_MS)
    assert len(found(sql, everything)) == 20


def test_text_output_fetches_only_a_prefix_of_each_value(sql: duckdb.DuckDBPyConnection):
    index = COLUMNS.index("value")
    for whole, size_bytes in ((True, 1000), (False, 200)):
        row = sql.execute(select([], limit=1, whole_values=whole)).fetchone()
        assert row is not None
        assert row[index] == b"v" * size_bytes


# ---- cells ----


@pytest.mark.parametrize(
    ("cell", "text"),
    [
        (None, "NULL"),
        (True, "true"),
        (1234567, "1234567"),
        (1.23456789, "1.23456789"),
        ("a\x1b[31m\n", "a\\x1b[31m\\n"),
        ("Zoë".encode(), "Zoë"),
        (b"\x00\xff", "0x00ff"),
        ([1, b"\xff"], '[1, {"b64": "/w=="}]'),
    ],
)
def test_a_cell_as_text(cell: Any, text: str):
    assert cell_text(cell) == text


def test_long_cells_are_truncated():
    for cell in ("x" * 5000, b"\xff" * 5000):
        assert len(cell_text(cell)) <= 200
        assert cell_text(cell).endswith("…")


def test_times_are_iso_8601_in_utc():
    assert time_text(NOW_MS + 7) == "2023-11-14T22:13:20.007Z"


# ---- pages ----


class Pager:
    """Serves pages of the numbers below 10, at most 4 to a page."""

    def __init__(self) -> None:
        self.sent: list[dict[str, Any]] = []

    async def __call__(self, verb: str, fields: dict[str, Any]) -> dict[str, Any]:
        self.sent.append(fields)
        start = int(fields.get("cursor", 0))
        end = min(start + min(fields.get("limit", 4), 4), 10)
        cursor = None if end == 10 else str(end)
        return {"items": [*range(start, end)], "count": end - start, "cursor": cursor}


@pytest.mark.parametrize("limit", [None, 0, 1, 4, 5, 10, 99])
@pytest.mark.parametrize("page_size", [1, 3, 1000])
async def test_pages_continue_to_the_limit_or_the_end(limit: int | None, page_size: int):
    pager = Pager()
    fields: dict[str, object] = {"prefix": b"p"}
    got = [item async for page in pages(pager, SCAN, fields, limit, page_size) for item in page["items"]]
    assert got == [*range(10)][:limit]
    assert all(sent["prefix"] == b"p" for sent in pager.sent)
    assert fields == {"prefix": b"p"}


async def test_counts_of_all_pages_are_added_up():
    pager = Pager()
    assert await count_pages(pager, {"prefix": b"p"}) == 10
    assert [sent["count_only"] for sent in pager.sent] == [True] * 3
