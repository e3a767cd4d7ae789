"""The `txns` and `locks` views and the `txns` commands."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio

from bus_kv.errors import Conflict
from bus_kv.protocol.batch import PUT, TXN_STEP, Batch, joined, shown_client
from bus_kv.protocol.shard_map import from_public
from bus_kv.protocol.transactions import PREPARE, Step
from bus_kv.routing.router import shard_of
from tests.support.cluster import cluster_on, until
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from bus_kv.client.client import Client
    from tests.support.cluster import Cluster

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """One node with two groups, split at key "m"."""
    async with cluster_on(nats_url, tmp_path_factory.mktemp("txns"), groups_at=["m"], **NO_DETECTION) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def db(cluster: Cluster) -> AsyncIterator[Client]:
    async with cluster.client() as db:
        yield db


async def shards(db: Client, *keys: str) -> str:
    map = from_public(await db.map())
    return ",".join(shard_of(key.encode(), "default", map).id for key in keys)


async def rows(db: Client, query: str) -> list[Any]:
    return [[*row] for row in (await db.sql(query)).rows]


def puts(*keys: str) -> list[dict[str, str]]:
    return [{"op": "put", "key": key, "value": "1"} for key in keys]


async def test_a_transaction_appears_in_txns_oplog_and_history(db: Client) -> None:
    await db.call("txn", {"ops": puts("apple", "zebra"), "request_id": "shop:1"})
    await db.call("txn", {"ops": puts("banana", "cherry"), "request_id": "shop:2"})
    result = await rows(
        db,
        "SELECT txn_id, outcome, participants, key FROM txns WHERE txn_id IN "
        "(SELECT txn_id FROM oplog WHERE key_text IN ('apple', 'banana')) ORDER BY time",
    )
    both, one = await shards(db, "apple", "zebra"), await shards(db, "banana")
    [[first, *apart], [second, *together]] = result
    assert apart == ["committed", both, None]
    assert together == ["committed", one, None]
    written = await rows(db, "SELECT key_text, txn_id, request_id FROM oplog WHERE txn_id IS NOT NULL")
    assert sorted(written) == [
        ["apple", first, first],
        ["banana", second, second],
        ["cherry", second, second],
        ["zebra", first, first],
    ]
    for key in ("apple", "zebra"):
        [version] = (await db.call("history", {"key": key}))["versions"]
        assert version["request_id"] == first


@pytest.mark.parametrize("changed", ["apple", "zebra"])
async def test_an_aborted_transaction_names_the_conflicting_key(db: Client, changed: str) -> None:
    keys = ["apple", "zebra"]
    reads = [{"key": e.key, "version": e.version} for e in await db.get_many(keys)]
    await db.put(changed, "2")
    with pytest.raises(Conflict):
        await db.call("txn", {"reads": reads, "ops": puts(*keys)})
    [last] = await rows(db, "SELECT outcome, participants, key_text FROM txns ORDER BY time DESC, seq DESC LIMIT 1")
    assert last == ["aborted", await shards(db, *keys), changed]


async def test_an_abandoned_transaction_is_aborted_and_resolved(db: Client, cluster: Cluster) -> None:
    """Imitate a node that dies after it has placed an intent and before it requests the decision."""
    await db.put("zebra", "before")
    decider, other = (await shards(db, "apple", "zebra")).split(",")
    groups = [(group.id, group.epoch) for group in (await db.map()).groups]
    order = Step(PREPARE, ("left", 1), "run", ("default", b"apple"), groups, shards=[decider, other])
    lock = Batch(bytes([TXN_STEP]), [b"zebra"], [order.encode()])
    intent = joined(lock, Batch(bytes([PUT]), [b"zebra"], [b"never"]))
    intent.client, intent.numbers, intent.indexes = "node", [1, 1], [0, 1]
    epoch = (await cluster.shard("s2"))["epoch"]
    subject = "shard.s2.request"
    await cluster.bus.ok(subject, codec="cbor", epoch=epoch, batch=intent.encode())

    id = f"{shown_client('left')}:1"

    async def is_decided() -> bool:
        return bool(await rows(db, f"SELECT 1 FROM txns WHERE txn_id = '{id}'"))

    await until(is_decided)
    [[outcome, participants, took_ms]] = await rows(
        db, f"SELECT outcome, participants, duration_ms FROM txns WHERE txn_id = '{id}'"
    )
    assert (outcome, participants) == ("aborted", f"{decider},{other}")
    assert took_ms > 0
    await db.put("zebra", "after")
    assert await rows(db, "SELECT * FROM locks") == []


@pytest.mark.slow
async def test_commands_list_transactions_and_show_one(db: Client, cluster: Cluster) -> None:
    await db.call("txn", {"ops": puts("first", "x"), "request_id": "order:1"})
    reads = [{"key": "x", "version": None}]
    with pytest.raises(Conflict):
        await db.call("txn", {"reads": reads, "ops": puts("a", "x"), "request_id": "order:2"})

    newest = (await cluster.command("txns", "list", "--limit", "2", "--json")).document()
    shown = (await cluster.command("txns", "show", "order:1", "--json")).document()
    table = await cluster.command("txns", "show", newest["txns"][0]["txn_id"])
    unknown = await cluster.command("txns", "show", "nobody:1")

    assert [(txn["outcome"], txn["key"]) for txn in newest["txns"]] == [("aborted", "x"), ("committed", None)]
    assert shown["txn_id"] == newest["txns"][1]["txn_id"]
    assert sorted(operation["key"] for operation in shown["operations"]) == ["first", "x"]
    assert "aborted" in table.text
    assert (unknown.code, "TXN_UNKNOWN" in unknown.err) == (1, True)
