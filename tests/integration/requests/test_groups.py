"""Shards and keyspaces that share one replicated log."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest
from nats.errors import NoRespondersError

from bus_kv.client.admin import set_replication_factor
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.command import DEADLINE_S
from tests.support.replicas import NO_DETECTION, NODES, log_of, until_flushed

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from bus_kv.client.client import Client


@pytest.fixture
async def cluster(request: pytest.FixtureRequest, nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    """Three nodes. A test may give further knobs as the parameter."""
    async with cluster_on(nats_url, tmp_path, nodes=3, auto_balance=0, **getattr(request, "param", {})) as cluster:
        yield cluster


@pytest.fixture
async def alone(one_node: Cluster) -> AsyncIterator[Client]:
    """A client of one node. A group of one member orders and evaluates requests as any other does."""
    await one_node.admin("config", auto_balance=False)
    async with one_node.client() as db:
        yield db


async def split(cluster: Cluster, at: str) -> str:
    """Split s1 at this key and return the id of the new shard."""
    return str((await cluster.admin("split", shard="s1", at=at))["new"]["id"])


async def lines(cluster: Cluster, command: str) -> list[str]:
    """Run a command. It gives up with exit code 3 if busy nodes send a large map late, and then runs again."""
    async with asyncio.timeout(DEADLINE_S):
        while (ran := await cluster.command(*command.split())).code == 3:
            pass
    assert ran.code == 0, ran.text + ran.err
    return ran.text.splitlines()


async def table(cluster: Cluster, command: str, column: str) -> dict[str, str]:
    """Run a command and return one left-aligned column of its table, by row id."""
    header, *rows = await lines(cluster, command)
    return {row.split()[0]: row[header.index(column) :].split()[0] for row in rows}


@pytest.mark.slow
async def test_the_subjects_of_shards_follow_split_failover_and_merge(cluster: Cluster) -> None:
    async def owners(shard: str) -> list[str]:
        """Send keys of both shards to this shard's subject. Return the shards named in the reply."""
        epoch = (await cluster.shard())["epoch"]
        puts = [{"op": "put", "key": key, "value": shard} for key in "az"]
        subject = f"shard.{shard}"
        written = await cluster.until_ok(f"{subject}.request", epoch=epoch, ops=puts)

        async def is_read() -> bool:
            read = await cluster.bus.ok(f"{subject}.read", ops=[{"op": "get", "key": k} for k in "az"])
            return [r.get("version") for r in read["results"]] == [r["version"] for r in written["results"]]

        await until(is_read)
        return [result["shard"] for result in written["results"]]

    right = await split(cluster, "m")
    assert await owners(right) == await owners("s1") == ["s1", right]
    await cluster.lose("n1")
    await cluster.until_members("n2", "n3")
    assert await owners(right) == await owners("s1") == ["s1", right]
    await cluster.admin("merge", left="s1", right=right)
    await cluster.wait_healthy()
    assert await owners("s1") == ["s1", "s1"]
    for channel in ("request", "read"):
        with pytest.raises(NoRespondersError):
            await cluster.bus.ask(f"shard.{right}.{channel}")


@pytest.mark.parametrize("is_plain", [False, True])
async def test_a_transaction_over_shards_and_keyspaces_of_a_group_is_one_entry(
    one_node: Cluster, alone: Client, is_plain: bool
) -> None:
    cluster, db = one_node, alone
    right = await split(cluster, "m")
    await db.create_keyspace("users", policy="hash")
    places = [("default", "a"), ("default", "z"), ("users", "a")]
    entries = len(log_of(cluster, "n1"))
    if is_plain:
        ops = [{"op": "put", "keyspace": s, "key": key, "value": s} for s, key in places]
        results = (await cluster.bus.ok("txn", ops=ops))["results"]
        assert [result["shard"] for result in results] == ["s1", right, "users-1"]
        assert all(result["version"] for result in results)
    else:
        async with db.transaction() as tx:
            for keyspace, key in places:
                tx.put(key, keyspace, keyspace=keyspace)

    for keyspace, key in places:
        assert (await db.get(key, keyspace=keyspace)).text == keyspace
    assert len(log_of(cluster, "n1")) == entries + 1
    result = await db.sql("SELECT shard, group_id FROM oplog WHERE txn_id IS NOT NULL")
    assert sorted(result.rows) == sorted([shard, "g1"] for shard in ("s1", right, "users-1"))


@pytest.mark.parametrize("has_gap", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_delete_prefix_reaches_the_second_shard_of_a_group_once(
    one_node: Cluster, alone: Client, has_gap: bool
) -> None:
    """The shards share their request ids, so the empty result of the first must not count for the second."""
    cluster, db = one_node, alone
    await split(cluster, "p/m")
    if has_gap:
        await db.delete_shard(await split(cluster, "p/g"))
    await db.put_many(dict.fromkeys(["p/x", "p/y", "q"], "1"))
    request: dict[str, Any] = {"ops": [{"op": "delete_prefix", "prefix": "p/"}], "request_id": "tidy:1"}
    (first,) = (await cluster.bus.ok("batch", **request))["results"]
    assert (first["deleted"], first["more"]) == (2, False)

    await db.put_many(dict.fromkeys(["p/a", "p/x"], "2"))
    (again,) = (await cluster.bus.ok("batch", **request))["results"]
    assert (again["deleted"], again["version"]) == (2, first["version"])
    assert [entry.key async for entry in db.scan()] == [b"p/a", b"p/x", b"q"]


@pytest.mark.slow
@pytest.mark.parametrize("deleted", ["shard", "keyspace"])
async def test_a_recreated_range_is_empty_and_ignores_late_copies(cluster: Cluster, db: Client, deleted: str) -> None:
    """H8. The settings ask for a second group, which would not know the request id."""
    await db.create_keyspace("fruit")
    await db.put("apple", "of the neighbour")
    await db.put("flushed", "old", keyspace="fruit")
    await until_flushed(cluster, *NODES)
    request: dict[str, Any] = {"keyspace": "fruit", "key": "apple", "value": "old", "request_id": "shop:1"}
    first = await cluster.bus.ok("put", **request)
    await db.admin("config", {"groups": 2})
    if deleted == "shard":
        await db.delete_shard("fruit-1", force=True)
        await db.create_shard("again", keyspace="fruit")
    else:
        await db.delete_keyspace("fruit", force=True)
        await db.create_keyspace("fruit")

    async def check() -> None:
        assert (await cluster.bus.ok("put", **request))["version"] == first["version"]
        assert await db.count(keyspace="fruit") == 0
        for key in ("apple", "flushed"):
            assert not (await db.get(key, keyspace="fruit")).found
            assert [past async for past in db.history(key, keyspace="fruit")] == []
        for view in ("kv", "oplog"):
            assert (await db.sql(f"SELECT value_text FROM {view}")).rows == [["of the neighbour"]]

    await check()
    for node in NODES:
        cluster.restart(node)
    await cluster.wait_healthy()
    await check()


@pytest.mark.slow
async def test_new_shards_go_to_new_groups_with_different_primaries(cluster: Cluster, db: Client) -> None:
    await db.create_keyspace("old", split_at=["m"])
    assert await lines(cluster, "config set groups 3") == ["groups of the cluster is 3"]
    await lines(cluster, "keyspaces create new --policy hash --shards 6")
    assert sorted((await table(cluster, "groups list", "primary")).values()) == [*NODES]
    await lines(cluster, "keyspaces create apart --split-at m --group own")

    groups = await table(cluster, "shards list", "group")
    spread = [groups.pop(f"new-{i}") for i in range(1, 7)]
    assert spread[::2] == spread[1::2]
    assert sorted(spread[::2]) == ["g1", "g2", "g3"]
    assert groups == {"s1": "g1", "old-1": "g1", "old-2": "g1", "apart-1": "own", "apart-2": "own"}
    assert await table(cluster, "groups list", "shards") == {"g1": "5", "g2": "2", "g3": "2", "own": "2"}


@pytest.mark.slow
async def test_keyspaces_move_to_separate_groups_when_their_factors_differ(cluster: Cluster, db: Client) -> None:
    await db.create_keyspace("safe", group="g1")
    await db.put("k", "v")
    await set_replication_factor(db, 1)
    assert [len((await cluster.shard(id))["members"]) for id in ("s1", "safe-1")] == [1, 3]
    assert (await db.get("k")).text == "v"


@pytest.mark.slow
async def test_a_hundred_keyspaces_share_a_log_and_no_key(cluster: Cluster, db: Client) -> None:
    names = [f"tenant{i}" for i in range(100)]
    await asyncio.gather(*map(db.create_keyspace, names))
    await asyncio.gather(*(db.put("k", name, keyspace=name) for name in names))
    assert [group.id for group in (await db.map()).groups] == ["g1"]
    await db.delete_keyspace(names.pop(50), force=True)
    await cluster.lose("n1")
    await cluster.until_members("n2", "n3")
    for name in names:
        assert [entry.text async for entry in db.scan(keyspace=name)] == [name]
    rows = (await db.sql("SELECT keyspace, value_text FROM kv")).rows
    assert sorted(rows) == sorted([name, name] for name in names)


@pytest.mark.slow
@pytest.mark.parametrize("cluster", [NO_DETECTION], indirect=True, ids=["a busy node is not replaced"])
async def test_five_thousand_shards_are_served_and_shown(cluster: Cluster, db: Client) -> None:
    await cluster.admin("config", heartbeat_interval_s=5)  # the default: these heartbeats are large
    # The command only repeats this request. It would give up early while the nodes are busy with the new map.
    await db.create_keyspace("customers", policy="hash", shards=5000)
    await cluster.wait_healthy()
    (created,) = await lines(cluster, "keyspaces create customers --policy hash --shards 5000")
    assert created.endswith("and 4,990 more")
    await db.put_many([(str(i), "1") for i in range(10_000)], keyspace="customers")
    await cluster.admin("transfer", shard="customers-4000", to="n2")
    assert await db.count(keyspace="customers") == 10_000

    async def are_counted() -> bool:
        return sum(shard.keys or 0 for shard in (await db.stats()).shards) == 10_000

    await until(are_counted)
    assert len((await cluster.until_doctor_passes()).text.splitlines()) < 10

    async def is_status_short() -> bool:  # it has a further line for each node that misses the heartbeat poll
        ran = await cluster.command("status")
        return ran.code == 0 and len(ran.text.splitlines()) < 10

    await until(is_status_short)
    for command in ("groups list", "keyspaces list", "operations list"):
        assert len(await lines(cluster, command)) < 10
    assert [*(await table(cluster, "shards list", "primary")).values()] == ["n2"] * 5001
    for verb in ("map", "stats"):
        assert len((await cluster.bus.ok(verb))["shards"]) == 5001
