"""A new cluster runs under the root of a lost one, and a node of the lost one returns."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from bus_kv.subjects import Subjects
from tests.support.cluster import Cluster, cluster_on
from tests.support.command import DEADLINE_S

pytestmark = pytest.mark.slow

FOREIGN = "the data directory belongs to another cluster"


async def stored(cluster: Cluster) -> dict[str, Any]:
    bucket = await cluster.bus.client.jetstream(timeout=DEADLINE_S).key_value(Subjects(cluster.root).bucket)
    return dict(json.loads((await bucket.get("map")).value or b""))


async def lose_store(cluster: Cluster) -> None:
    cluster.kill("c1")
    await cluster.bus.client.jetstream(timeout=DEADLINE_S).delete_key_value(Subjects(cluster.root).bucket)


@pytest.fixture
async def cluster(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    """A new cluster on n2. The stopped n1 has the old one, with a higher map version."""
    async with cluster_on(nats_url, tmp_path) as cluster:
        for name in ("a", "b", "c", "d", "e"):
            await cluster.admin("create_keyspace", keyspace=name)
        await cluster.until_ok("put", key="k", value="old")
        await cluster.lose("n1")
        old = await stored(cluster)
        await lose_store(cluster)
        cluster.restart("c1")
        cluster.start_node("n2")
        await cluster.wait_healthy()
        await cluster.until_ok("put", key="k", value="new")
        assert (await stored(cluster))["map_version"] < old["map_version"]
        yield cluster


async def assert_refused(cluster: Cluster, node: str) -> None:
    code, log = await cluster.wait_exit(node)
    assert (code, FOREIGN in log.splitlines()[-1]) == (1, True), log


async def test_an_old_node_exits_and_joins_with_an_empty_directory(cluster: Cluster, tmp_path: Path) -> None:
    heard = await cluster.bus.client.subscribe(Subjects(cluster.root).heartbeat("n1"))
    cluster.restart("n1")
    await assert_refused(cluster, "n1")
    assert not (await cluster.admin("check"))["is_behind"]
    assert heard.pending_msgs == 0, "it has never served"
    cluster.start_node("n1", data=tmp_path / "empty")
    await cluster.until_members("n1", "n2")
    await cluster.until_ok("admin.failover", shard="s1")
    assert (await cluster.until_ok("get", key="k"))["value"] == "new"


async def test_an_operator_can_return_to_the_old_cluster(cluster: Cluster) -> None:
    cluster.restart("n1")
    await assert_refused(cluster, "n1")
    await cluster.lose("n2")
    await lose_store(cluster)
    cluster.restart("n1")
    cluster.restart("c1")
    await cluster.wait_healthy()
    assert (await cluster.until_ok("get", key="k"))["value"] == "old"
    cluster.restart("n2")
    await assert_refused(cluster, "n2")


async def test_an_old_node_that_started_without_the_store_exits_later(cluster: Cluster) -> None:
    id = (await stored(cluster))["cluster"]
    await lose_store(cluster)
    cluster.restart("n1")
    await cluster.until_logged("n2", "node n1 belongs to another cluster")
    cluster.pause("n1")
    cluster.restart("c1")
    await cluster.until_logged("c1", "the shard map is restored")
    cluster.resume("n1")
    await assert_refused(cluster, "n1")
    assert (await stored(cluster))["cluster"] == id
    assert not (await cluster.admin("check"))["is_behind"]
    assert (await cluster.until_ok("get", key="k"))["value"] == "new"
    assert cluster.log("n2").count("belongs to another cluster") == 1
