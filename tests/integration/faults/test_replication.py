"""Replicas keep identical logs and states while members leave and return."""

import json
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from bus_kv.protocol.batch import shown_client
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.command import DEADLINE_S
from tests.support.recorded import Recorder, sql
from tests.support.replicas import (
    FAST_DETECTION,
    LEVELS,
    NODES,
    assert_kept,
    discarded_of,
    log_of,
    state_of,
    until_flushed,
    until_logs_equal,
)


@pytest.fixture
async def cluster(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    """Three members with fast failure detection."""
    async with cluster_on(nats_url, tmp_path, nodes=3, groups=1, **FAST_DETECTION) as cluster:
        yield cluster


# ---- identical replicas ----


@pytest.mark.slow
async def test_all_nodes_end_with_the_same_log_and_the_same_state(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, flush_interval_ms=100) as cluster:
        recorder = Recorder(cluster, levels=LEVELS)
        await recorder.until_more(100)
        await assert_kept(cluster, recorder, *NODES)
        await until_flushed(cluster, *NODES)
        # Kill the coordinator first, so that no new epoch starts while the nodes stop.
        cluster.kill("c1")
        for node in NODES:
            assert (await cluster.stop(node))[0] == 0
        states = [state_of(cluster, node) for node in NODES]
        assert states[0].mark.last == log_of(cluster, "n1")[-1][0]
        assert len(states[0].oplog) >= len(recorder.done)
        assert states[1:] == states[:1] * 2


@pytest.mark.slow
async def test_a_replica_fetches_the_largest_values(cluster: Cluster) -> None:
    value_bytes_max = (await cluster.bus.ok("health"))["value_bytes_max"]
    cluster.kill("n3")
    await cluster.until_members("n1", "n2")
    for i in range(4):
        key, value = str(i).ljust(4096, "x"), b"v" * value_bytes_max
        await cluster.bus.ok("put", codec="cbor", key=key, value=value, ttl_ms=60_000)
    cluster.restart("n3")
    await cluster.until_members(*NODES)
    await until_logs_equal(cluster, *NODES)


@pytest.mark.slow
async def test_the_replication_factor_changes_under_load(cluster: Cluster) -> None:
    recorder = Recorder(cluster, levels=LEVELS)
    for factor in (1, 3, 2, 3):
        await recorder.until_more(50)
        await cluster.admin("config", replication_factor=factor)
        await until(partial(has_members, cluster, factor))
    await recorder.until_more(50)
    await assert_kept(cluster, recorder, *NODES)


async def has_members(cluster: Cluster, count: int) -> bool:
    shard = await cluster.shard()
    return (shard["state"], len(shard["members"]), shard["learners"]) == ("active", count, [])


# ---- one of three is killed ----


async def test_unreplicated_writes_are_rolled_back_when_the_primary_returns(manual: Cluster) -> None:
    await manual.bus.ok("put", key="kept", value="1", request_id="w:1", consistency="all")
    epoch = (await manual.shard())["epoch"]
    for follower in ("n2", "n3"):
        manual.kill(follower)
    ops = [{"op": "put", "key": "lost", "value": "1"}]
    lost = await manual.bus.ok("shard.s1.request", epoch=epoch, ops=ops, request_id="w:2", consistency="one")
    manual.kill("n1")
    for follower in ("n2", "n3"):
        manual.restart(follower)
    await manual.admin("failover", shard="s1")
    assert (await manual.until_ok("get", key="lost"))["found"] is False
    assert (await manual.until_ok("get", key="kept"))["value"] == "1"
    events = await manual.bus.client.subscribe(f"{manual.root}.event.failover.g1")
    manual.restart("n1")
    await manual.until_members(*NODES)
    event: dict[str, Any] = {}
    while event.get("type") != "rolled_back":  # skip the truncation event that precedes it
        event = json.loads((await events.next_msg(DEADLINE_S)).data)
    version = lost["results"][0]["version"]
    assert (event["type"], event["node"], event["versions"]) == ("rolled_back", "n1", [version])
    await until(partial(is_forgotten, manual, "n1"))
    query = "SELECT request_id, epoch, seq, key_text, op FROM oplog WHERE outcome = 'rolled_back'"
    assert await sql(manual, query) == [[f"{shown_client('w')}:2", *version, "lost", "put"]]
    versions = (await manual.bus.ok("history", key="lost"))["versions"]
    assert versions == []
    # The write was rolled back, so the same request can be executed now.
    assert (await manual.bus.ok("put", key="lost", value="1", request_id="w:2"))["found"] is False


async def is_forgotten(cluster: Cluster, node: str) -> bool:
    return discarded_of(cluster, node) == []


@pytest.mark.slow
async def test_the_active_coordinator_is_paused_and_then_the_primary_dies(cluster: Cluster) -> None:
    cluster.start_coordinator("c2")
    recorder = Recorder(cluster, levels=LEVELS)
    await recorder.until_more(100)
    cluster.pause("c1")
    await recorder.until_more(50)
    cluster.kill("n1")
    await cluster.until_members("n2", "n3")
    await recorder.until_more(50)
    # c1 has lost the lease and must not act on its old state.
    cluster.resume("c1")
    cluster.restart("n1")
    await cluster.until_members(*NODES)
    await recorder.until_more(50)
    await assert_kept(cluster, recorder, *NODES)
