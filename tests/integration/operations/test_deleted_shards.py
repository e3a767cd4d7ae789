"""Shards and keyspaces that are created and deleted while the cluster runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.errors import KeyspaceUnknown, NoShard, PreconditionFailed
from bus_kv.protocol.public_map import DeletedKeyspace
from tests.support.cluster import Cluster, assert_failure, cluster_on, until
from tests.support.replicas import heartbeats

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from bus_kv.client.client import Client


@pytest.fixture
async def cluster(request: pytest.FixtureRequest, nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    """One node, unless the test asks for more."""
    async with cluster_on(nats_url, tmp_path, nodes=getattr(request, "param", 1)) as cluster:
        yield cluster


THREE_NODES = pytest.mark.parametrize("cluster", [3], indirect=True)


async def keys(db: Client, **fields: Any) -> list[str]:
    return [entry.key.decode() async for entry in db.scan(**fields)]


async def test_keys_in_no_shard_are_refused_and_scans_skip_the_gap(cluster: Cluster, db: Client) -> None:
    await db.delete_shard("s1")
    assert (await db.create_shard("left", start="a", end="f")).id == "left"
    await db.create_shard("right", start="p")
    await db.create_shard("right", start="p")  # a retry
    with pytest.raises(PreconditionFailed, match="shard left owns"):
        await db.create_shard("other", start="e", end="g")
    with pytest.raises(PreconditionFailed, match="already"):
        await db.create_shard("left", start="g", end="h")

    await db.put_many([("apple", "1"), ("egg", "2"), ("pea", "3"), ("rice", "4")])
    with pytest.raises(NoShard):
        await db.put("milk", "5")
    assert_failure(await cluster.bus.ask("get", key="milk"), "NO_SHARD", 404)
    everything = ["apple", "egg", "pea", "rice"]
    assert await keys(db) == everything
    assert await keys(db, reverse=True) == everything[::-1]
    assert await keys(db, start="b", end="q") == ["egg", "pea"]
    assert await keys(db, start="g", end="h") == []
    await cluster.until_health_is_ok()


@pytest.mark.slow
@THREE_NODES
async def test_a_shard_with_the_id_of_a_deleted_one_begins_empty_everywhere(cluster: Cluster, db: Client) -> None:
    old = await db.put("k", "old", request_id="client-of-this-test:7")
    with pytest.raises(PreconditionFailed, match="keys: 1"):
        await db.delete_shard("s1")
    away = "n3"
    await cluster.lose(away)  # it misses the deletion and keeps its replica
    await db.delete_shard("s1", force=True)
    with pytest.raises(NoShard):
        await db.get("k")
    await db.create_shard("s1")
    assert not (await db.get("k")).found
    late = await db.put("k", "old", request_id="client-of-this-test:7")
    assert (late.version, (await db.get("k")).found) == (old.version, False)
    new = await db.put("k", "new")
    assert new.version
    assert new.version > (old.version or (0, 0))

    await cluster.until_members("n1", "n2")
    cluster.restart(away)
    await cluster.until_members("n1", "n2", "n3")
    await db.admin("transfer", {"shard": "s1", "to": away})
    for node in ("n1", "n2", "n3"):
        cluster.restart(node)
    await cluster.until_ok("get", key="k")
    assert [past.value async for past in db.history("k")] == [b"new"]
    receipt = await cluster.until_ok("receipt", shard="s1", version=old.version)
    assert receipt["state"] in ("quorum", "all"), "the log of the group goes on"
    assert (await db.sql("SELECT value_text FROM oplog")).rows == [["new"]]


@pytest.mark.slow
@THREE_NODES
async def test_a_keyspace_is_deleted_with_its_shards(cluster: Cluster, db: Client) -> None:
    await db.create_keyspace("fruit", split_at=["m"], group="g2")
    await db.put_many([("apple", "1"), ("plum", "2")], keyspace="fruit")
    with pytest.raises(PreconditionFailed, match="keys: 2"):
        await db.delete_keyspace("fruit")
    deleted = await db.delete_keyspace("fruit", force=True)
    assert deleted == DeletedKeyspace("fruit", ["fruit-1", "fruit-2"], keys=2)
    with pytest.raises(KeyspaceUnknown, match="bus-kv keyspaces list"):
        await db.get("apple", keyspace="fruit")
    with pytest.raises(PreconditionFailed, match="default"):
        await db.delete_keyspace("default")

    async def is_gone() -> bool:
        beats = await heartbeats(cluster, "n1", "n2", "n3")
        return not any(report["keys"] for beat in beats.values() for report in beat["groups"])

    await until(is_gone)
    await db.create_keyspace("fruit")
    assert await keys(db, keyspace="fruit") == []


@pytest.mark.slow
async def test_create_and_delete_commands_report_results_and_remedies(cluster: Cluster) -> None:
    async def run(line: str) -> tuple[int, str]:
        ran = await cluster.command(*line.split())
        return ran.code, ran.text or ran.err

    assert (await run("shards delete s1"))[1] == "deleted shard s1\n"
    assert "shard s2 is served by" in (await run("shards create s2 --start a --end m"))[1]
    code, refusal = await run("shards create s3 --start b")
    assert (code, "bus-kv shards split s2" in refusal) == (1, True)
    await run("put apple fruit")
    code, refusal = await run("shards delete s2")
    assert (code, "--force" in refusal) == (1, True)
    assert (await run("shards delete s2 --force --json"))[1] == '{"shard": "s2", "keys": 1}\n'
    await run("keyspaces create logs")
    assert "logs" in (await run("keyspaces list"))[1]
    assert (await run("keyspaces delete logs"))[1] == "deleted keyspace logs\n"
    await run("keyspaces create logs")
    await run("put apple fruit --keyspace logs")
    deleted = "deleted keyspace logs and its 1 key(s)\n"
    assert (await run("keyspaces delete logs --force"))[1] == deleted
    assert (await run("operations list"))[0] == 0
