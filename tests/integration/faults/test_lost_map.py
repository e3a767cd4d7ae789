"""Recovery after the shard map is deleted, overwritten or reset to an older version."""

import json
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from nats.js.kv import KeyValue

from bus_kv.subjects import Subjects
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.command import DEADLINE_S
from tests.support.replicas import NO_DETECTION


@pytest.fixture
async def cluster(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    """Three nodes without failure detection, so that a busy machine causes no map change."""
    knobs = {"heartbeat_interval_s": 0.5, **NO_DETECTION}
    async with cluster_on(nats_url, tmp_path, nodes=3, **knobs) as cluster:
        yield cluster


async def store_of(cluster: Cluster) -> KeyValue:
    return await cluster.bus.client.jetstream(timeout=DEADLINE_S).key_value(Subjects(cluster.root).bucket)


async def until_version(cluster: Cluster, least: int) -> dict[str, Any]:
    """Wait until the store holds a valid map of at least this version, and return it."""
    found: dict[str, Any] = {}

    async def is_there() -> bool:
        assert cluster.exited() == []
        try:
            value = (await (await store_of(cluster)).get("map")).value
            found.update(json.loads(value or b"{}"))
            return bool(found["map_version"] >= least)
        except Exception:
            return False

    await until(is_there)
    return found


def with_text_for_a_number(map: dict[str, Any]) -> dict[str, Any]:
    return {**map, "map_version": str(map["map_version"])}


def with_a_primary_that_is_no_member(map: dict[str, Any]) -> dict[str, Any]:
    group = {**map["groups"]["g1"], "primary": "n9"}
    return {**map, "groups": {"g1": group}}


JUNK: list[Callable[[dict[str, Any]], Any]] = [  # None: the key is deleted
    lambda _: None,
    lambda _: b"\xff{",
    lambda _: b"",
    lambda _: 7,
    lambda _: [],
    lambda _: {"shards": 5},
    with_text_for_a_number,
    with_a_primary_that_is_no_member,
]


@pytest.mark.slow
async def test_a_corrupt_map_crashes_no_process_and_is_replaced(cluster: Cluster) -> None:
    """The lease record is damaged too, and in one round the coordinator restarts."""
    await cluster.bus.ok("put", key="a", value="1")
    for junk in JUNK:
        store = await store_of(cluster)
        before = json.loads((await store.get("map")).value or b"")
        value = junk(before)
        body = value if isinstance(value, bytes) else json.dumps(value).encode()
        for key in ("map", "leader"):
            await (store.delete(key) if value is None else store.put(key, body))
        if value == 7:
            cluster.restart("c1")
        after = await until_version(cluster, before["map_version"] + 1)
        assert after["shards"] == before["shards"]
        assert cluster.exited() == []
        await cluster.wait_healthy()
    assert (await cluster.bus.ok("get", key="a"))["value"] == "1"
    await cluster.until_ok("admin.failover", shard="s1")  # c1 may still have to regain its lease
    assert (await cluster.until_ok("get", key="a"))["value"] == "1"


@pytest.mark.parametrize("restarts", [pytest.param(False, marks=pytest.mark.slow), True])
async def test_a_deleted_bucket_is_restored_from_the_nodes(cluster: Cluster, restarts: bool) -> None:
    await cluster.bus.ok("put", key="a", value="1")
    before = await until_version(cluster, 1)
    if restarts:
        cluster.kill("c1")
    await cluster.bus.client.jetstream(timeout=DEADLINE_S).delete_key_value(Subjects(cluster.root).bucket)
    if restarts:
        cluster.restart("c1")
    after = await until_version(cluster, before["map_version"] + 1)
    assert after["shards"] == before["shards"]
    # A running coordinator may lose its lease during the write, and not see the result.
    if restarts:
        await cluster.until_logged("c1", "the shard map is restored from version")
    await cluster.until_ok("admin.failover", shard="s1")
    assert (await cluster.until_ok("get", key="a"))["value"] == "1"


@pytest.mark.slow
async def test_restoring_the_map_without_a_majority_needs_an_operator(cluster: Cluster) -> None:
    """One member of three cannot know whether the others have continued without it."""
    before = await until_version(cluster, 1)
    cluster.kill("c1")
    for node in ("n1", "n2"):
        cluster.kill(node)
    await (await store_of(cluster)).put("map", b"junk")
    cluster.restart("c1")
    await cluster.until_ok("admin.check")  # it must first take over the lease

    async def is_reported() -> bool:
        health = await cluster.bus.ok("health")
        return "bus-kv doctor" in " ".join(health["reasons"])

    await until(is_reported)
    result = await cluster.command("doctor")
    assert result.code == 1
    assert "bus-kv doctor --restore-map" in result.text
    assert (await (await store_of(cluster)).get("map")).value == b"junk"
    restored = await cluster.command("doctor", "--restore-map", "--yes")
    assert restored.code == 0, restored.err
    for node in ("n1", "n2"):
        cluster.restart(node)
    await until_version(cluster, before["map_version"] + 1)
    await cluster.until_members("n1", "n2", "n3")


@pytest.mark.slow
async def test_an_older_map_is_restored_without_a_coordinator_restart(cluster: Cluster) -> None:
    store = await store_of(cluster)
    old = (await store.get("map")).value or b""
    await cluster.admin("failover", shard="s1")
    await cluster.until_members("n1", "n2", "n3")
    newest = await until_version(cluster, json.loads(old)["map_version"] + 2)
    await store.put("map", old)

    async def is_reported() -> bool:
        health = await cluster.bus.ok("health")
        return "bus-kv doctor --restore-map" in " ".join(health["reasons"])

    await until(is_reported)
    restored = await cluster.command("doctor", "--restore-map", "--yes")
    assert restored.code == 0, restored.err
    after = await until_version(cluster, newest["map_version"] + 1)
    assert after["groups"]["g1"]["epoch"] >= newest["groups"]["g1"]["epoch"]
    await cluster.wait_healthy()
