"""After a majority of disks is lost, an operator recovers the group from the remaining replica."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.support.cluster import Cluster, cluster_on, until
from tests.support.replicas import FAST_DETECTION, NODES, until_logs_equal

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path


@pytest.fixture
async def cluster(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path, nodes=3, **FAST_DETECTION) as cluster:
        yield cluster


async def disks(cluster: Cluster) -> dict[str, str]:
    """Return the incarnation of each node that is up in the map."""
    nodes = (await cluster.bus.ok("map"))["nodes"]
    return {node["id"]: node["incarnation"] for node in nodes if node["state"] == "up"}


async def come_back_empty(cluster: Cluster, before: dict[str, str], *nodes: str) -> None:
    """Restart killed nodes with empty disks. Their old data is moved aside."""
    for node in nodes:
        cluster.data(node).rename(cluster.folder / f"former-{node}")
        cluster.restart(node)

    async def are_known() -> bool:
        now = await disks(cluster)
        return all(node in now and now[node] != before.get(node) for node in nodes)

    await until(are_known)


async def until_survivor(cluster: Cluster, node: str) -> None:
    """Wait until the recovery plan prefers this node's replica. The map may show the node as up earlier."""

    async def is_planned() -> bool:
        groups = (await cluster.bus.ok("admin.recover"))["groups"]
        return [copy["node"] for group in groups for copy in group["copies"][:1]] == [node]

    await until(is_planned)


async def test_two_machines_are_gone_for_good_and_the_third_has_all_the_data(cluster: Cluster) -> None:
    for i in range(10):
        await cluster.bus.ok("put", key=f"k{i:02}", value=str(i), consistency="all")
    before = await disks(cluster)
    cluster.kill("n1")
    cluster.kill("n2")
    await come_back_empty(cluster, before, "n1", "n2")

    doctor = await cluster.command("doctor", "--json")
    (service,) = [c for c in doctor.document()["checks"] if c["check"] == "service"]
    assert not service["ok"]
    assert service["advice"].startswith("start n1, n2 with the existing data")
    assert "bus-kv recover" in service["advice"]

    assert (await cluster.command("recover", "--lost", "n1,n2")).code == 2  # --plan is missing
    refused = await cluster.command("recover", stdin=b"n\n")
    assert (refused.code, refused.err.split(": ")[-1]) == (1, "nothing was changed\n")
    assert (await cluster.shard())["members"] != ["n3"]
    assert "n3" in refused.text
    assert "nothing up to" in refused.text

    ran = await cluster.command("recover", stdin=b"y\n")
    assert ran.code == 0, ran.err
    assert "recovered group g1 from node n3" in ran.text
    found = await cluster.bus.ok("scan")
    assert [item["value"] for item in found["items"]] == [str(i) for i in range(10)]
    await cluster.bus.ok("put", key="new", value="1")
    await cluster.until_members(*NODES)
    await until_logs_equal(cluster, *NODES)
    story = (await cluster.admin("failovers"))["failovers"]
    assert any(result["cause"].startswith("forced") for result in story)
    again = await cluster.command("recover")
    assert (again.code, "nothing to recover" in again.text) == (0, True)


@pytest.mark.slow
async def test_a_returning_disk_adopts_the_new_history(cluster: Cluster) -> None:
    """The disk has acknowledged writes that the survivor lacks. They are discarded and reported as rolled back."""
    await cluster.bus.ok("put", key="both", value="1", consistency="all")
    before = await disks(cluster)
    cluster.kill("c1")  # otherwise n3 would be dropped from the group
    cluster.pause("n3")
    put = "node.n1.verb.put"
    lost = [await cluster.bus.ok(put, key=f"k{i}", value="lost") for i in range(5)]
    cluster.kill("n1")
    cluster.kill("n2")
    cluster.restart("n3")
    cluster.restart("c1")
    await come_back_empty(cluster, before, "n1", "n2")
    await until_survivor(cluster, "n3")
    plan = await cluster.admin("recover")
    reply = await cluster.admin("recover", plan=plan["plan"], lost=["n1", "n2"])
    assert reply["recovered"][0]["node"] == "n3"
    for i in range(20):
        await cluster.bus.ok("put", key=f"k{i}", value="new")
    await cluster.until_members(*NODES)

    cluster.kill("n1")
    cluster.data("n1").rename(cluster.folder / "empty-n1")
    (cluster.folder / "former-n1").rename(cluster.data("n1"))
    cluster.restart("n1")
    await cluster.until_members(*NODES)
    await until_logs_equal(cluster, *NODES)
    found = await cluster.bus.ok("scan")
    assert {i["key"]: i["value"] for i in found["items"]} == {"both": "1", **{f"k{i}": "new" for i in range(20)}}
    versions = {tuple(reply["version"]) for reply in lost}

    async def are_reported() -> bool:
        result = (await cluster.command("oplog", "--outcome", "rolled_back", "--json")).document()
        rows = [dict(zip(result["columns"], row, strict=True)) for row in result["rows"]]
        return versions == {(row["epoch"], row["seq"]) for row in rows}

    await until(are_reported)
    receipt = await cluster.bus.ok("receipt", shard="s1", version=lost[0]["version"])
    assert receipt["state"] == "rolled_back"


@pytest.mark.slow
async def test_the_tokens_of_a_lock_exceed_those_that_the_survivor_has_missed(cluster: Cluster) -> None:
    async def token() -> int:
        async with cluster.client() as db, db.lock("job", ttl_ms=600_000) as lock:
            return lock.token

    await token()
    await cluster.bus.ok("put", key="everywhere", value="", consistency="all")
    before = await disks(cluster)
    cluster.kill("n3")
    await cluster.until_members("n1", "n2")
    await cluster.bus.ok("incr", key="_lock/counter", by=10**9)  # as after that many locks
    missed = await token()
    cluster.kill("n1")
    cluster.kill("n2")
    cluster.restart("n3")
    await come_back_empty(cluster, before, "n1", "n2")
    await until_survivor(cluster, "n3")
    ran = await cluster.command("recover", stdin=b"y\n")
    assert ran.code == 0, ran.err
    assert await token() > missed


@pytest.mark.slow
async def test_the_survivor_was_down_when_the_shard_was_split(cluster: Cluster) -> None:
    for key in "az":
        await cluster.bus.ok("put", key=key, value=key, consistency="all")
    before = await disks(cluster)
    cluster.kill("n3")
    await cluster.until_members("n1", "n2")
    await cluster.admin("split", shard="s1", at="m")

    async def is_split() -> bool:
        return [s["state"] for s in (await cluster.bus.ok("map"))["shards"]] == ["active"] * 2

    await until(is_split)
    cluster.kill("n1")
    cluster.kill("n2")
    cluster.restart("n3")
    await come_back_empty(cluster, before, "n1", "n2")
    await until_survivor(cluster, "n3")
    ran = await cluster.command("recover", stdin=b"y\n")
    assert ran.code == 0, ran.err
    assert "recovered group g1 from node n3" in ran.text
    assert [(await cluster.bus.ok("get", key=key)).get("value") for key in "az"] == ["a", "z"]


@pytest.mark.slow
async def test_the_advice_for_a_group_without_a_replica_leads_to_a_working_cluster(cluster: Cluster) -> None:
    await cluster.bus.ok("put", key="k", value="lost", consistency="all")
    before = await disks(cluster)
    for node in NODES:
        cluster.kill(node)
    await come_back_empty(cluster, before, *NODES)

    async def is_advised() -> bool:
        ran = await cluster.command("recover")
        assert "--plan" not in ran.text
        return ran.code == 1 and "bus-kv shards delete g1 --force" in ran.text

    await until(is_advised)
    assert (await cluster.command("shards", "delete", "g1", "--force")).code == 0
    doctor = await cluster.command("doctor", "--json")
    (found,) = [c for c in doctor.document()["checks"] if c["check"] == "keyspaces"]
    assert (doctor.code, found["ok"]) == (1, False)
    created = await cluster.command(*found["advice"].split("`")[1].replace("ID", "s9").split()[1:])
    assert created.code == 0, created.err
    await cluster.bus.ok("put", key="k", value="new")
    await cluster.admin("create_keyspace", keyspace="hashed", policy="hash", shards=3)
    assert "NO_SHARD" not in (await cluster.command("doctor", "--json")).text
