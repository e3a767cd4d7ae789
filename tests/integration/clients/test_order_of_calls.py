"""A client's writes to a key take effect in call order, even if callers cancel them.

A paused node holds the cancelled writes. Another node acknowledges later writes. Then the paused node resumes and
processes the writes that it held.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

import bus_kv
from tests.support.cluster import assert_failure

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from bus_kv.client.client import Client
    from tests.support.cluster import Cluster

CANCEL_AFTER_S = 0.05


async def put_txn(db: Client, key: str) -> None:
    async with db.transaction() as tx:
        tx.put(key, "old")


async def put_large_txn(db: Client, key: str) -> None:
    """Commit a transaction that is uploaded to one node in pieces."""
    async with db.transaction() as tx:
        tx.put(key, "old")
        for i in range(2):
            tx.put(f"{key} {i}", "v" * 600_000)


WRITES: dict[str, Callable[[Client, str], Awaitable[Any]]] = {
    "put": lambda db, key: db.put(key, "old"),
    "put_many": lambda db, key: db.put_many([(key, "old")]),
    "delete": lambda db, key: db.delete(key),
    "incr": lambda db, key: db.incr(key),
    "batch": lambda db, key: db.batch([{"op": "put", "key": key, "value": "old"}]),
    "delete_prefix": lambda db, key: db.delete_prefix(key),
    "transaction": put_txn,
    "large transaction": put_large_txn,
    "with its own request_id": lambda db, key: db.put(key, "old", request_id=f"{key}-secret:1"),
}


@pytest.mark.slow
@pytest.mark.parametrize("times", [1, 5])
async def test_a_cancelled_write_does_not_undo_the_next_one(cluster: Cluster, times: int) -> None:
    calls = [(name, f"{name} {i}") for name in WRITES for i in range(times)]
    keys = [key for _, key in calls]
    async with cluster.client() as db:
        await db.put_many(dict.fromkeys(keys, "0"))
        paused = await cluster.primary()
        cluster.pause(paused)
        cancelled = [asyncio.wait_for(WRITES[name](db, key), CANCEL_AFTER_S) for name, key in calls]
        outcomes = await asyncio.gather(*cancelled, return_exceptions=True)
        assert {*map(type, outcomes)} == {TimeoutError}
        await asyncio.gather(*[db.put(key, "new") for key in keys])
        cluster.resume(paused)
        await cluster.until_members("n1", "n2", "n3")  # by now it has read its backlog
        assert [entry.key for entry in await db.get_many(keys) if entry.text != "new"] == []


@pytest.mark.slow
async def test_a_write_of_a_closed_client_does_not_undo_that_of_the_next_one(cluster: Cluster) -> None:
    async with cluster.client() as db:
        await db.put("k", "0")
        paused = await cluster.primary()
        cluster.pause(paused)
        put = asyncio.ensure_future(db.put("k", "old"))
        await asyncio.wait([put], timeout=CANCEL_AFTER_S)  # let the client send it
    with pytest.raises(bus_kv.OutcomeUnknown):
        await put
    async with cluster.client() as db:
        await db.put("k", "new")
        cluster.resume(paused)
        await cluster.until_members("n1", "n2", "n3")
        assert (await db.get("k")).text == "new"


@pytest.mark.slow
async def test_a_named_request_can_be_repeated_after_the_client_was_closed(cluster: Cluster) -> None:
    async with cluster.client() as db:
        await db.put("k", "0")
        paused = await cluster.primary()
        cluster.pause(paused)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(db.put("k", "1", request_id="secret:1"), CANCEL_AFTER_S)
    async with cluster.client() as db:
        await db.put("k", "1", request_id="secret:1")
        cluster.resume(paused)
        assert (await db.get("k")).text == "1"


async def test_any_client_can_cancel_a_request(one_node: Cluster) -> None:
    done = await one_node.bus.ok("put", key="k", value="1", request_id="secret:1")
    result = await one_node.bus.ok("cancel", key="k", request_id="secret:1")
    assert result["state"] == "done"
    assert result["version"] == done["version"]
    assert await one_node.bus.ok("cancel", key="k", request_id="secret:2") == {"state": "cancelled"}
    assert await one_node.bus.ok("cancel", key="k", request_id="secret:2") == {"state": "cancelled"}
    late = await one_node.bus.ask("put", key="k", value="2", request_id="secret:2")
    assert_failure(late, "PRECONDITION_FAILED", 412, says="was cancelled")
    assert (await one_node.bus.ok("get", key="k"))["value"] == "1"


@pytest.mark.slow
@pytest.mark.parametrize("group", ["g1", "g2"])
async def test_a_cancelled_transaction_over_two_shards_never_happens(one_node: Cluster, group: str) -> None:
    await one_node.admin("create_keyspace", keyspace="other", group=group)
    put = {"op": "put", "value": "1"}
    ops = [{**put, "key": "a"}, {**put, "key": "z", "keyspace": "other"}]
    assert await one_node.bus.ok("cancel", key="a", request_id="secret:1") == {"state": "cancelled"}
    late = await one_node.bus.ask("txn", ops=ops, request_id="secret:1")
    assert late.code == "CONFLICT"
    assert (await one_node.bus.ok("txn", ops=ops, request_id="secret:2"))["committed"]
    assert (await one_node.bus.ok("cancel", key="a", request_id="secret:2"))["state"] == "done"
