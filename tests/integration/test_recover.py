"""Too many disks are lost for good: an operator has the group go on from the copy that is left."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.support.cluster import Cluster, cluster_on, until
from tests.support.command import Ran, run_module
from tests.support.replicas import NODES, QUICK, until_logs_equal

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path


@pytest.fixture
async def cluster(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path, nodes=3, **QUICK) as cluster:
        yield cluster


async def bus_kv(cluster: Cluster, *arguments: str, stdin: bytes = b"") -> Ran:
    env = {"BUS_KV_NATS": cluster.url, "BUS_KV_ROOT": cluster.root}
    return await run_module("bus_kv", *arguments, env=env, stdin=stdin)


async def disks(cluster: Cluster) -> dict[str, str]:
    """Of the nodes that are up, as the map has them."""
    nodes = (await cluster.bus.ok("map"))["nodes"]
    return {node["id"]: node["incarnation"] for node in nodes if node["state"] == "up"}


async def come_back_empty(cluster: Cluster, before: dict[str, str], *nodes: str) -> None:
    """Nodes that were killed are there again, and have nothing. Their former data is kept beside."""
    for node in nodes:
        cluster.data(node).rename(cluster.folder / f"former-{node}")
        cluster.restart(node)

    async def are_known() -> bool:
        now = await disks(cluster)
        return all(node in now and now[node] != before.get(node) for node in nodes)

    await until(are_known)


async def until_survivor(cluster: Cluster, node: str) -> None:
    """Return when a node that was started again offers the best copy. The map may call it up before that."""

    async def is_planned() -> bool:
        groups = (await cluster.bus.ok("admin.recover"))["groups"]
        return [copy["node"] for group in groups for copy in group["copies"][:1]] == [node]

    await until(is_planned)


async def test_two_machines_are_gone_for_good_and_the_third_has_all_the_data(
    cluster: Cluster,
) -> None:
    for i in range(50):
        await cluster.bus.ok("put", key=f"k{i:02}", value=str(i), consistency="all")
    before = await disks(cluster)
    cluster.kill("n1")
    cluster.kill("n2")
    await come_back_empty(cluster, before, "n1", "n2")

    doctor = await bus_kv(cluster, "doctor", "--json")
    (service,) = [c for c in doctor.document()["checks"] if c["check"] == "service"]
    assert not service["ok"]
    assert service["advice"].startswith("start n1, n2 with the former data")
    assert "bus-kv recover" in service["advice"]

    refused = await bus_kv(cluster, "recover", stdin=b"n\n")
    assert (refused.code, refused.err.split(": ")[-1]) == (1, "nothing was changed\n")
    assert (await cluster.shard())["members"] != ["n3"]
    assert "n3" in refused.text
    assert "nothing up to" in refused.text

    ran = await bus_kv(cluster, "recover", stdin=b"y\n")
    assert ran.code == 0, ran.err
    assert "group g1 serves again: node n3" in ran.text
    found = await cluster.bus.ok("scan")
    assert [item["value"] for item in found["items"]] == [str(i) for i in range(50)]
    await cluster.bus.ok("put", key="new", value="1")
    await cluster.until_members(*NODES)
    await until_logs_equal(cluster, *NODES)
    story = (await cluster.admin("failovers"))["failovers"]
    assert any(told["cause"].startswith("forced") for told in story)
    again = await bus_kv(cluster, "recover")
    assert (again.code, "nothing to recover" in again.text) == (0, True)


async def test_a_disk_that_comes_back_takes_over_the_new_history(cluster: Cluster) -> None:
    """It had acknowledged writes that the survivor lacks. None of them mixes with what was written since, and all of
    them are told."""
    await cluster.bus.ok("put", key="both", value="1", consistency="all")
    before = await disks(cluster)
    cluster.kill("c1")  # else n3 would leave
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
    assert {i["key"]: i["value"] for i in found["items"]} == {
        "both": "1", **{f"k{i}": "new" for i in range(20)},
    }  # fmt: skip
    versions = {tuple(answer["version"]) for answer in lost}

    async def are_told() -> bool:
        told = (await bus_kv(cluster, "oplog", "--outcome", "rolled_back", "--json")).document()
        rows = [dict(zip(told["columns"], row, strict=True)) for row in told["rows"]]
        return versions == {(row["epoch"], row["seq"]) for row in rows}

    await until(are_told)
    receipt = await cluster.bus.ok("receipt", shard="s1", version=lost[0]["version"])
    assert receipt["state"] == "rolled_back"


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
    ran = await bus_kv(cluster, "recover", stdin=b"y\n")
    assert ran.code == 0, ran.err
    assert "group g1 serves again: node n3" in ran.text
    assert [(await cluster.bus.ok("get", key=key)).get("value") for key in "az"] == ["a", "z"]
