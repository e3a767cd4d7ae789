"""QUORUM means a majority of the replication factor, however few members a group has (R13)."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING, Any

import pytest

import bus_kv
from bus_kv.errors import OutcomeUnknown, ShardUnavailable
from bus_kv.knobs import Knobs
from tests.support.cluster import Cluster, Reply, assert_failure, cluster_on, until

if TYPE_CHECKING:
    from pathlib import Path

LONG_OUTAGE: dict[str, Any] = {"refill_wait_s": 3600}
"""No outage of these tests is long enough for a group to shrink below its minimum quorum."""


async def refusal(cluster: Cluster, subject: str, *missing: str, **fields: Any) -> Reply:
    """Repeat a request until it is refused with the names of the missing nodes. It must never succeed."""
    reply: Reply

    async def is_refused() -> bool:
        nonlocal reply
        reply = await cluster.bus.ask(subject, **fields)
        assert reply.code is not None, reply.fields
        return reply.code == "SHARD_UNAVAILABLE" and ", ".join(missing) in reply.message

    await until(is_refused)
    return reply


async def lose_followers(cluster: Cluster) -> None:
    """Kill n2 and n3 at once, and wait until the coordinator has declared both down."""
    cluster.kill("n2")
    cluster.kill("n3")

    async def are_down() -> bool:
        nodes = (await cluster.bus.ok("map"))["nodes"]
        return [node["state"] for node in nodes] == ["up", "down", "down"]

    await until(are_down)


async def test_one_disk_acknowledges_nothing_and_any_two_nodes_serve_again(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, **LONG_OUTAGE) as cluster:
        bus = cluster.bus
        await bus.ok("put", key="before", value="1", consistency="all")
        await lose_followers(cluster)

        refused = await refusal(cluster, "put", "n2", "n3", key="during", value="2")
        assert_failure(refused, "SHARD_UNAVAILABLE", 503, retry=True, says="min_copies")
        await refusal(cluster, "txn", "n2", "n3", ops=[{"op": "put", "key": "t", "value": "3"}])
        await refusal(cluster, "get", "n2", "n3", key="before")
        receipt = await bus.ok("put", key="weak", value="4", consistency="one")
        assert receipt["consistency"] == "one"
        assert (await bus.ok("get", key="before", consistency="one"))["value"] == "1"
        ops = [{"op": "delete", "key": "absent"}, {"op": "put", "key": "beside", "value": "5"}]
        deleted, put = (await bus.ask("batch", ops=ops, consistency="one")).fields["results"]
        assert (deleted["code"], put["consistency"]) == ("OUTCOME_UNKNOWN", "one")
        health = await bus.ok("health")
        assert not health["serving"]
        assert any("n2, n3" in reason for reason in health["reasons"]), health
        doctor = await cluster.command("doctor")
        assert doctor.code == 1
        assert "min_copies" in doctor.text
        assert (await cluster.shard())["members"] == ["n1", "n2", "n3"]

        cluster.kill("n1")
        shutil.rmtree(cluster.data("n1"))
        cluster.restart("n2")
        cluster.restart("n3")
        await cluster.until_members("n2", "n3")
        assert (await bus.ok("get", key="before"))["value"] == "1"
        await bus.ok("put", key="after", value="5")


@pytest.mark.slow
async def test_a_node_with_an_empty_disk_refills_the_group(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3) as cluster:
        await cluster.bus.ok("put", key="before", value="1")
        await lose_followers(cluster)
        await cluster.bus.ok("put", key="weak", value="2", consistency="one")
        shutil.rmtree(cluster.data("n2"))
        cluster.restart("n2")
        await cluster.until_members("n1", "n2")
        await cluster.bus.ok("put", key="after", value="3")

        # n2 alone has everything. n3 has left the group, but it may come back in place of n1.
        cluster.kill("n1")
        await refusal(cluster, "put", "n1", "n3", key="during", value="4")
        cluster.restart("n3")
        await cluster.until_members("n2", "n3")
        page = await cluster.bus.ok("scan")
        assert [item["key"] for item in page["items"]] == ["after", "before", "weak"]


@pytest.mark.slow
async def test_an_operator_lowers_the_min_quorum_of_one_keyspace(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, **LONG_OUTAGE) as cluster:
        bus = cluster.bus
        await cluster.admin("create_keyspace", keyspace="cache", group="g1")
        await lose_followers(cluster)
        await refusal(cluster, "put", "n2", "n3", keyspace="cache", key="k", value="1")

        ran = await cluster.command("config", "set", "min_copies", "1", "--keyspace", "cache")
        assert ran.code == 0, ran.text
        await cluster.until_members("n1")
        await bus.ok("put", keyspace="cache", key="k", value="2")
        [warning] = (await bus.ok("health"))["warnings"]
        assert "keyspace cache has min_copies 1" in warning
        assert warning in (await cluster.command("status")).text

        # The other keyspace of the group keeps its minimum quorum, also for a receipt and in a transaction.
        await refusal(cluster, "put", "n2", "n3", key="k", value="3")
        ops = [{"op": "put", "keyspace": k, "key": "t", "value": "4"} for k in ("cache", "default")]
        await refusal(cluster, "txn", "n2", "n3", ops=ops)
        weak = await bus.ok("put", key="k", value="5", consistency="one")
        await refusal(cluster, "receipt", "n2", "n3", shard=weak["shard"], version=weak["version"])

        await cluster.admin("config", keyspace="cache", min_copies=0)
        await bus.ok("map")  # the node reads the new map, whose event may come later than the coordinator's reply
        await refusal(cluster, "get", "n2", "n3", keyspace="cache", key="k")
        assert (await bus.ok("health"))["warnings"] == []


@pytest.mark.slow
async def test_with_two_replicas_a_spare_node_restores_writes(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=2, replication_factor=2) as cluster:
        await cluster.bus.ok("put", key="before", value="1")
        cluster.kill("n2")
        await refusal(cluster, "put", "n2", key="during", value="2")

        async def client_names_the_node() -> bool:
            """On a busy machine the call may end before the refusal arrives."""
            async with bus_kv.connect(cluster.url, root=cluster.root, knobs=Knobs(client_timeout_s=1)) as db:
                with pytest.raises((ShardUnavailable, OutcomeUnknown)) as refused:
                    await db.put("during", "3")
            return refused.type is ShardUnavailable and "n2" in str(refused.value)

        await until(client_names_the_node)

        too_many = await cluster.bus.ask("admin.config", replication_factor=5)
        assert_failure(too_many, "PRECONDITION_FAILED", 412, says="needs 3 nodes")

        cluster.start_node("n3")
        await cluster.until_members("n1", "n3")
        await cluster.bus.ok("put", key="after", value="4")
