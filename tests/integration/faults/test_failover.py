"""Failure detection at default settings, and the events and reports of a failover."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import bus_kv
from bus_kv.errors import OutcomeUnknown, ShardUnavailable
from tests.support.cluster import Cluster, cluster_on, flush, until
from tests.support.recorded import Recorder
from tests.support.replicas import LEVELS, NODES, assert_kept

DEFAULTS: dict[str, Any] = {"heartbeat_interval_s": 5.0, "lease_s": 3.0, "step_retry_ms": 500}


@pytest.fixture
async def cluster(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path, nodes=3, **DEFAULTS) as cluster:
        yield cluster


async def put_until_ok(db: bus_kv.Client, key: str, value: str) -> None:
    """Retry a put until the shard is served again."""
    while True:
        try:
            await db.put(key, value)
        except (ShardUnavailable, OutcomeUnknown):
            continue
        return


async def until_replaced(cluster: Cluster, node: str) -> None:
    """Wait until shard s1 is active under another primary."""

    async def is_replaced() -> bool:
        shards = (await cluster.until_ok("map"))["shards"]
        return bool(shards[0]["state"] == "active" and shards[0]["primary"] != node)

    await until(is_replaced)


class Events:
    """Collects the failover events of group g1."""

    def __init__(self) -> None:
        self.received: list[dict[str, Any]] = []

    async def listen(self, cluster: Cluster) -> None:
        async def hear(message: Any) -> None:
            self.received.append(json.loads(message.data))

        await cluster.bus.client.subscribe(f"{cluster.root}.event.failover.g1", cb=hear)
        await flush(cluster.bus.client)

    @property
    def states(self) -> list[str]:
        return [event["state"] for event in self.received if "state" in event]

    async def until_state(self, state: str) -> dict[str, Any]:
        async def is_reported() -> bool:
            return state in self.states

        await until(is_reported)
        return next(event for event in self.received if event.get("state") == state)


async def test_a_killed_primary_is_replaced_without_an_operator(cluster: Cluster) -> None:
    events = Events()
    await events.listen(cluster)
    recorder = Recorder(cluster, levels=LEVELS)
    await recorder.until_more(50)
    cluster.kill("n1")
    report = await events.until_state("completed")
    await recorder.until_more(50)
    # A stall before the kill may have raised a suspicion that was dismissed.
    states = [*dict.fromkeys(state for state in events.states if state != "normal")]
    assert states[:3] == ["detecting", "recovering", "completed"]
    assert (report["old_primary"], report["suspected"]["node"]) == ("n1", "n1")
    assert report["new_primary"] == await cluster.primary() != "n1"
    assert report["cause"] == "no reply to 3 probes"
    assert report["positions"].keys() >= {"n2", "n3"}
    assert report["sealed"].keys() == {"n2", "n3"}
    assert report["unknown_from_seq"] == report["longest"][1] + 1
    assert report["duration_ms"].keys() == {"detecting", "sealing", "opening", "announcing", "total"}
    explained = (await cluster.command("explain", "failover", "s1")).text
    assert explained.startswith(f"group g1: {report['new_primary']} took over from n1 on ")
    cluster.restart("n1")
    await cluster.until_members(*NODES)
    await assert_kept(cluster, recorder, *NODES)


@pytest.mark.slow
async def test_the_next_coordinator_replaces_a_primary_that_died_with_the_active_one(cluster: Cluster) -> None:
    recorder = Recorder(cluster, levels=LEVELS)
    await recorder.until_more(50)
    cluster.start_coordinator("c2")
    await cluster.until_standby()
    cluster.kill("c1")
    cluster.kill("n1")
    await until_replaced(cluster, "n1")
    await recorder.until_more(50)
    cluster.restart("n1")
    await cluster.until_members(*NODES)
    await assert_kept(cluster, recorder, *NODES)


@pytest.mark.slow
async def test_with_auto_failover_off_only_an_operator_replaces_the_primary(cluster: Cluster) -> None:
    ran = await cluster.command("config", "set", "auto_failover", "off")
    assert ran.text == "auto_failover of the cluster is off\n"
    await cluster.bus.ok("put", key="a", value="1")
    # A primary that restarts serves again by itself.
    cluster.restart("n1")
    assert (await cluster.until_ok("get", key="a"))["value"] == "1"
    assert await cluster.primary() == "n1"
    await cluster.until_members(*NODES)
    await cluster.lose("n1")
    put: dict[str, Any] = {"key": "a", "value": "2", "request_id": "me:1"}
    reply = await cluster.bus.ask("put", **put)
    assert reply.fields["retry"] is True

    async def is_down() -> bool:
        await cluster.bus.ask("put", **put)  # a failed request raises the suspicion
        nodes = (await cluster.bus.ok("map"))["nodes"]
        return {n["id"]: n["state"] for n in nodes}["n1"] == "down"

    await until(is_down)
    shard = await cluster.shard()
    assert (shard["primary"], shard["state"]) == ("n1", "active")
    assert (await cluster.command("failover", "run", "s1")).code == 0
    assert await cluster.primary() != "n1"
    await cluster.until_ok("put", **put)
    assert (await cluster.until_ok("get", key="a"))["value"] == "2"


@pytest.mark.slow
async def test_followers_detect_the_death_of_an_idle_primary(cluster: Cluster) -> None:
    """The followers notice long before three heartbeats are missed."""
    events = Events()
    await events.listen(cluster)
    await cluster.bus.ok("put", key="a", value="1", consistency="all")
    cluster.kill("n1")
    report = await events.until_state("completed")
    assert report["suspected"]["by"] in ("n2", "n3")
    assert report["cause"] == "no reply to 3 probes"


@pytest.mark.slow
async def test_explain_describes_a_failover_after_coordinator_changes(cluster: Cluster) -> None:
    nothing = await cluster.command("explain", "failover")
    assert (nothing.code, "no failover of any group is known" in nothing.text) == (0, True)
    cluster.start_coordinator("c2")
    await cluster.until_standby()
    events = Events()
    await events.listen(cluster)
    cluster.kill("n1")
    await cluster.until_ok("put", key="a", value="1", request_id="me:1")
    await events.until_state("completed")
    report = (await cluster.command("explain", "failover", "s1")).text
    new = await cluster.primary()
    assert report.startswith(f"group g1: {new} took over from n1 on ")
    for words in ("got no reply from n1", "no reply to 3 probes", f"{new} serves"):
        assert words in report
    # The standby has the report after it takes over.
    cluster.kill("c1")

    async def is_known() -> bool:
        return bool((await cluster.bus.ask("admin.failovers")).fields.get("failovers"))

    await until(is_known)
    # So does a coordinator that starts after all others are gone.
    cluster.kill("c2")
    cluster.restart("c1")
    await until(is_known)
    received = (await cluster.command("explain", "failover", "s1")).text
    assert received.splitlines()[0] == report.splitlines()[0], received
    unknown = await cluster.command("explain", "failover", "s9")
    assert (unknown.code, "SHARD_UNKNOWN" in unknown.err) == (1, True)


@pytest.mark.slow
async def test_a_returning_primary_reports_its_truncation(cluster: Cluster) -> None:
    """Only the old primary has the write at ONE. The failover reports the first seq that may be lost."""
    events = Events()
    await events.listen(cluster)
    await cluster.bus.ok("put", key="a", value="1", consistency="all")
    cluster.kill("c1")  # otherwise the primary would continue alone
    for node in ("n2", "n3"):
        await cluster.lose(node)
    only = await cluster.bus.ok("put", key="a", value="2", consistency="one")
    cluster.kill("n1")
    for node in ("n2", "n3", "c1"):
        cluster.restart(node)
    await cluster.until_ok("put", key="b", value="1", request_id="me:1")
    await until_replaced(cluster, "n1")
    report = await events.until_state("completed")
    assert report["unknown_from_seq"] <= only["version"][1]
    cluster.restart("n1")
    await cluster.until_members(*NODES)
    assert [e["node"] for e in events.received if "truncated_after" in e] == ["n1"]
    assert (await cluster.until_ok("get", key="a"))["value"] == "1"


@pytest.mark.slow
async def test_stats_and_status_show_suspects_and_missing_replicas(cluster: Cluster) -> None:
    await cluster.admin("config", auto_failover=False)
    async with cluster.client() as db:
        await db.put("a", "1")
        assert await db.is_cluster_healthy()
        stats = await db.get_cluster_stats()
        assert (stats.total_nodes, stats.healthy_nodes, stats.total_shards) == (3, 3, 1)
        assert (stats.under_replicated_shards, stats.suspects) == (0, [])
        cluster.kill("n1")
        put = asyncio.create_task(put_until_ok(db, "a", "2"))

        async def is_suspected() -> bool:
            ran = await cluster.command("status")
            return "suspected: n1, by " in ran.text

        await until(is_suspected)
        await cluster.admin("failover", shard="s1")
        await put

        async def is_missing_one() -> bool:
            return (await db.get_cluster_stats()).under_replicated_shards == 1

        await until(is_missing_one)
        assert (await db.get("a")).text == "2"
