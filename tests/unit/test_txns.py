"""`bus-kv txns` merges the rows of several nodes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

import duckdb
import pytest

from bus_kv.cli.query import find_txn, newest_txns
from bus_kv.client.results import Rows

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bus_kv.client.client import Client


class Nodes:
    """Two nodes, each of which answers a query over its own rows."""

    def __init__(self) -> None:
        self.nodes = [duckdb.connect(), duckdb.connect()]
        for db in self.nodes:
            db.execute(
                "CREATE TABLE txns (time VARCHAR, seq INT, txn_id VARCHAR, outcome VARCHAR, "
                "duration_ms INT, participants VARCHAR, keyspace VARCHAR, key BLOB, trace_id VARCHAR);"
                "CREATE TABLE locks (time VARCHAR, txn_id VARCHAR, participants VARCHAR, "
                "keyspace VARCHAR, shard VARCHAR, op VARCHAR, key BLOB);"
                "CREATE TABLE oplog (time VARCHAR, keyspace VARCHAR, shard VARCHAR, epoch INT, seq INT, "
                "op VARCHAR, key BLOB, value BLOB, request_id VARCHAR, txn_id VARCHAR, "
                "trace_id VARCHAR, outcome VARCHAR, group_id VARCHAR)"
            )

    async def sql(self, query: str) -> Rows:
        found = [db.execute(query) for db in self.nodes]
        columns = [column[0] for column in found[0].description or ()]
        return Rows(columns, [[*row] for rows in found for row in rows.fetchall()])

    def decide(self, node: int, time: str, id: str) -> None:
        row = (time, 1, id, "committed", 5, "s1,s2", "default", None, None)
        self.nodes[node].execute("INSERT INTO txns VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", row)

    def hold(self, node: int, time: str, id: str) -> None:
        row = (time, id, "s1,s2", "default", "s2", "put", b"k")
        self.nodes[node].execute("INSERT INTO locks VALUES (?, ?, ?, ?, ?, ?, ?)", row)


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    nodes = Nodes()
    yield nodes
    for db in nodes.nodes:
        db.close()


@pytest.mark.asyncio
async def test_the_list_covers_all_nodes_and_undecided_transactions(nodes: Nodes) -> None:
    for i in range(6):
        nodes.decide(i % 2, f"{i}", f"c:{i}")
    nodes.hold(0, "1", "c:0")  # decided long ago, and not settled yet
    nodes.hold(1, "5.5", "c:9")
    db = cast("Client", nodes)

    found: list[dict[str, Any]] = await newest_txns(db, 3)

    assert [(txn["txn_id"], txn["outcome"]) for txn in found] == [
        ("c:9", "undecided"), ("c:5", "committed"), ("c:4", "committed")
    ]  # fmt: skip
    txn, operations, held = await find_txn(db, "txn_id = 'c:9'")
    assert (txn["outcome"], operations, held[0]["key"]) == ("undecided", [], b"k")
    assert await find_txn(db, "txn_id = 'c:10'") == (None, [], [])
