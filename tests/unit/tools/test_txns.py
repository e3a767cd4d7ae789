"""`bus-kv txns` combines decided and undecided transactions."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import duckdb
import pytest

from bus_kv.client.results import Rows
from bus_kv.tools.cli.query import find_txn, newest_txns

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bus_kv.client.client import Client


class Views:
    """Answers queries from tables."""

    def __init__(self) -> None:
        self.db = duckdb.connect()
        self.db.execute(
            "CREATE TABLE txns (time VARCHAR, seq INT, txn_id VARCHAR, outcome VARCHAR, "
            "duration_ms INT, participants VARCHAR, keyspace VARCHAR, key BLOB, trace_id VARCHAR);"
            "CREATE TABLE locks (time VARCHAR, txn_id VARCHAR, participants VARCHAR, "
            "keyspace VARCHAR, shard VARCHAR, op VARCHAR, key BLOB);"
            "CREATE TABLE oplog (time VARCHAR, keyspace VARCHAR, shard VARCHAR, epoch INT, seq INT, "
            "op VARCHAR, key BLOB, value BLOB, request_id VARCHAR, txn_id VARCHAR, "
            "trace_id VARCHAR, outcome VARCHAR, group_id VARCHAR)"
        )

    async def sql(self, query: str) -> Rows:
        found = self.db.sql(query)
        return Rows(found.columns, [[*row] for row in found.fetchall()])

    def decide(self, time: str, id: str) -> None:
        row = (time, 1, id, "committed", 5, "s1,s2", "default", None, None)
        self.db.execute("INSERT INTO txns VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", row)

    def hold(self, time: str, id: str) -> None:
        row = (time, id, "s1,s2", "default", "s2", "put", b"k")
        self.db.execute("INSERT INTO locks VALUES (?, ?, ?, ?, ?, ?, ?)", row)


@pytest.fixture
def views() -> Iterator[Views]:
    views = Views()
    yield views
    views.db.close()


@pytest.mark.asyncio
async def test_the_list_has_each_undecided_transaction_once(views: Views) -> None:
    for i in range(6):
        views.decide(f"{i}", f"c:{i}")
    views.hold("7", "c:0")  # decided long ago, and not resolved yet
    views.hold("5.5", "c:9")
    views.hold("5.6", "c:9")
    db = cast("Client", views)

    found = await newest_txns(db, 3)

    assert [(txn.txn_id, txn.outcome) for txn in found] == [
        ("c:9", "undecided"),
        ("c:5", "committed"),
        ("c:4", "committed"),
    ]
    txn, operations, held = await find_txn(db, "txn_id = 'c:9'")
    assert txn is not None
    assert (txn.outcome, operations, held[0].key) == ("undecided", [], b"k")
    assert await find_txn(db, "txn_id = 'c:10'") == (None, [], [])
