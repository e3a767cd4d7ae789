"""Moving a shard between groups: its data, concurrent clients, and the commands."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from dataclasses import astuple
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.errors import ShardUnavailable
from bus_kv.knobs import Knobs
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.command import DEADLINE_S, Ran
from tests.support.recorded import sql

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable
    from pathlib import Path

    from bus_kv.client.client import Client
    from bus_kv.client.transactions import Transaction


NODES = ("n1", "n2", "n3", "n4")
HOUR_MS = 3_600_000
REQUESTS: list[tuple[str, dict[str, Any]]] = [
    ("put", {"key": "x/put", "value": "first"}),
    ("incr", {"key": "x/count"}),
    ("txn", {"ops": [{"op": "incr", "key": "x/left"}, {"op": "incr", "key": "x/right"}]}),
    ("batch", {"ops": [{"op": "delete_prefix", "prefix": "x/old/"}]}),
]


@pytest.fixture
def knobs() -> dict[str, Any]:
    return {}


@pytest.fixture
async def cluster(nats_url: str, tmp_path: Path, knobs: dict[str, Any]) -> AsyncIterator[Cluster]:
    """Group g1 has s1 and s2, split at "m". The primary of group `far` is the node outside g1."""
    async with cluster_on(nats_url, tmp_path, nodes=4, auto_balance=0, starts_empty=1, **knobs) as cluster:
        # A spurious failover on a busy machine would change which nodes the groups share.
        await cluster.admin("config", auto_failover=False, heartbeat_misses_max=100)
        await cluster.admin("create_shard", shard="s1", group="g1", end="m")
        await cluster.admin("create_shard", shard="s2", group="g1", start="m")
        await cluster.admin("create_keyspace", keyspace="other", group="far")
        await cluster.admin("transfer", shard="far", to=await spare(cluster))
        await cluster.wait_healthy()
        yield cluster


@pytest.fixture
async def db(cluster: Cluster) -> AsyncIterator[Client]:
    async with cluster.client() as db:
        yield db


async def spare(cluster: Cluster) -> str:
    (node,) = {*NODES} - {*(await cluster.shard())["members"]}
    return node


async def until_groups(db: Client, *ids: str) -> None:
    async def are_left() -> bool:
        return {group.id for group in (await db.map()).groups} == {*ids}

    await until(are_left)


async def send_requests(cluster: Cluster) -> list[dict[str, Any]]:
    """Send REQUESTS, always with the same ids, and return their results."""
    replies = [
        await cluster.bus.ok(verb, request_id=f"once:{i}", **fields) for i, (verb, fields) in enumerate(REQUESTS, 1)
    ]
    results = [result for reply in replies for result in reply.get("results", [reply])]
    return [{name: r.get(name) for name in ("code", "version", "value", "deleted")} for r in results]


async def contents(cluster: Cluster, db: Client) -> dict[str, Any]:
    """Return everything that a client can read about the keys before "z"."""
    entries = [entry async for entry in db.scan(end="z")]
    found: dict[str, Any] = {
        "scan": [*map(astuple, entries)],
        "get": [*map(astuple, await db.get_many([b"x/old/2", *(entry.key for entry in entries)]))],
    }
    for key in ("a", "x/put", "x/old/2"):
        found[key] = [astuple(past) async for past in db.history(key)]
    for view in ("kv", "oplog"):
        query = f"SELECT shard, key_text, epoch, seq, value_text FROM {view} WHERE key_text < 'z'"
        found[view] = sorted(await sql(cluster, query, "n1"), key=str)
    return found


@pytest.mark.slow
async def test_data_history_and_request_ids_move_with_a_shard(cluster: Cluster, db: Client) -> None:
    await db.put_many({key: key for key in ("a", "b", "x/old/1", "x/old/2")})
    await db.put_many({f"n/{i:03}": str(i) for i in range(300)})
    await cluster.bus.ok("put", key="x/lasting", value="1", ttl_ms=HOUR_MS)
    first = await send_requests(cluster)
    assert [result["code"] for result in first] == [None] * 5
    await db.put_many({"x/put": "second", "x/old/1": "again"})
    cursor = (await cluster.bus.ok("scan", end="z", limit=100))["cursor"]
    page = await cluster.bus.ok("scan", end="z", limit=10, cursor=cursor)
    before = await contents(cluster, db)
    assert (len(before["scan"]), len(before["x/put"])) == (308, 2)
    versions = [(await cluster.bus.ok("put", key="z", value="0"))["version"]]

    async def check(group: str) -> None:
        assert await send_requests(cluster) == first
        assert await contents(cluster, db) == before
        assert await cluster.bus.ok("scan", end="z", limit=10, cursor=cursor) == page
        for version in versions:
            receipt = await cluster.bus.ok("receipt", shard="s2", version=version)
            assert receipt["state"] in ("quorum", "all")
        assert await sql(cluster, "SELECT DISTINCT group_id FROM kv WHERE shard = 's2'", "n1") == [[group]]

        await cluster.wait_healthy()
        shard = await cluster.shard("s2")
        put = {"op": "put", "key": "z", "value": group, "if_version": versions[-1]}
        request = {"epoch": shard["epoch"], "ops": [put], "request_id": f"z:{len(versions)}"}
        (written,) = (await cluster.until_ok("shard.s2.request", **request))["results"]
        assert written["version"] > versions[-1]
        versions.append(written["version"])
        for _ in range(20):
            reply = await cluster.bus.ok("shard.s2.read", ops=[{"op": "get", "key": "x/put"}])
            (read,) = reply["results"]
            assert (read["value"], read["node"] in shard["members"]) == ("second", True)

    async def has_ended() -> bool:
        return [past.op async for past in db.history("z/brief")] == ["expire", "put"]

    await cluster.bus.ok("put", key="z/brief", value="1", ttl_ms=2000)
    for group in ("near", "g1", "far"):
        assert (await db.move_shard("s2", group)).group == group
        await check(group)
    await until(has_ended)

    await db.move_shard("s1", "far")
    await until_groups(db, "far")
    await check("far")

    await cluster.admin("config", auto_failover=True)
    await db.move_shard("s2", "last")
    for node in NODES:
        cluster.kill(node)
    for node in NODES:
        cluster.restart(node)
    await cluster.wait_formed()
    await check("last")


@asynccontextmanager
async def repeating(*calls: Callable[[], Awaitable[Any]]) -> AsyncIterator[list[int]]:
    """Repeat the calls while the block runs, and yield their success counts. Any error fails the test."""
    counts, stop = [0] * len(calls), asyncio.Event()

    async def repeat(i: int) -> None:
        while not stop.is_set():
            await calls[i]()
            counts[i] += 1
            await asyncio.sleep(0.02)  # leaves CPU time for the moves

    async with asyncio.TaskGroup() as group:
        for i in range(len(calls)):
            group.create_task(repeat(i))
        yield counts
        stop.set()


@pytest.mark.slow
async def test_clients_see_no_failure_and_lose_nothing(cluster: Cluster, db: Client) -> None:
    accounts, fixed = ["a/account", "x/account"], [b"l/1", b"l/2", b"m/1", b"m/2"]
    await db.put_many([(key, "0") for key in (*map(str.encode, accounts), *fixed)])

    async def pay(tx: Transaction) -> None:
        for entry, amount in zip(await tx.get_many(accounts), (-1, 1), strict=True):
            tx.put(entry.key, str(int(entry.text or "") + amount))

    async def check_reads() -> None:
        assert [entry.key async for entry in db.scan("l", "n")] == fixed
        rows = (await db.sql("SELECT key FROM kv WHERE key_text BETWEEN 'l' AND 'n'")).rows
        assert sorted(key for (key,) in rows) == fixed
        await asyncio.sleep(0.2)  # a query costs much more than a write

    async def until_all_progressed() -> None:
        before = [*counts]

        async def have_progressed() -> bool:
            return all(now > then for now, then in zip(counts, before, strict=True))

        await until(have_progressed)

    async with repeating(
        lambda: db.incr("a/count"),
        lambda: db.incr("x/count"),
        lambda: cluster.bus.ok("incr", key="x/plain", request_id=f"plain:{counts[2]}"),
        lambda: db.run(pay, timeout_s=DEADLINE_S),
        check_reads,
    ) as counts:
        for shard, group in (("s2", "near"), ("s1", "near"), ("s2", "far"), ("s2", "near")):
            await until_all_progressed()
            await db.move_shard(shard, group)
        await until_all_progressed()

    entries = await db.get_many(["a/count", "x/count", "x/plain", *accounts])
    assert [int(entry.text or "") for entry in entries] == [*counts[:3], -counts[3], counts[3]]


@pytest.mark.slow
@pytest.mark.parametrize("knobs", [{"snapshot_bytes_per_s": 1}], ids=["a copy never ends"])
async def test_commands_move_shards_and_show_progress(cluster: Cluster, db: Client) -> None:
    async def run(command: str, code: int = 0) -> Ran:
        ran = await cluster.command(*command.split())
        assert ran.code == code, ran.text + ran.err
        return ran

    async def is_copying() -> bool:
        return bool((await cluster.shard("s2"))["learners"])

    await db.put_many({f"{letter}/{i}": "v" * 100 for letter in "ax" for i in range(500)})
    assert "either --group" in (await run("shards move s2 --to n1", 2)).err
    moved = await run("shards move s2 --group near")
    assert moved.text.startswith("shard s2 is in group near, on n")

    node = await spare(cluster)
    moving = asyncio.ensure_future(db.move_shard("s2", "far"))
    await until(is_copying)
    assert "->far" in (await run("shards list")).text
    listed = (await run("operations list --json")).document()["operations"]
    assert [o["to"] for o in listed if o["kind"] == "shards"] == ["far"]
    await run("operations cancel s2")
    with pytest.raises(ShardUnavailable, match="has not moved to group far"):
        await moving
    await cluster.until_members(*{*NODES} - {node}, shard="s2")
    await cluster.lose(node)
    cluster.start_node(node, f"--knob=snapshot_bytes_per_s={Knobs().snapshot_bytes_per_s}")
    await cluster.wait_healthy()

    assert (await run("shards merge s1 s2")).text == "merged shard s2 into s1\n"
    await db.move_shard("other-1", "g1")
    await until_groups(db, "g1")

    async def is_planned() -> bool:
        return bool((await db.admin("rebalance", {"dry_run": True}))["copied"])

    await until(is_planned)
    plan = (await run("shards rebalance --dry-run")).text
    for text in ("split shard s1", "create group", f"to {node}", "nothing was changed"):
        assert text in plan
    assert len((await db.map()).shards) == 2
    assert (await run("shards rebalance --wait")).text.endswith("bytes to copy; done\n")
    assert any(node in shard.members for shard in (await db.map()).shards)
    assert await db.count() == 1000
