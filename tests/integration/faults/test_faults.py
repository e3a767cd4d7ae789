"""The replies that clients get while a node is dead, paused or overloaded."""

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from nats.errors import NoRespondersError

from tests.support.cluster import Bus, Cluster, Reply, assert_failure, cluster_on, unique, until
from tests.support.command import DEADLINE_S
from tests.support.replicas import NO_DETECTION

PUT: dict[str, Any] = {"key": "a", "value": "2"}
GET: dict[str, Any] = {"key": "a"}


@pytest.fixture
async def alone(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    async with alone_on(nats_url, tmp_path) as cluster:
        yield cluster


@asynccontextmanager
async def alone_on(nats_url: str, tmp_path: Path, **knobs: Any) -> AsyncIterator[Cluster]:
    """Run a cluster in which only n1 holds shard s1, while n2 and n3 are gateways."""
    async with cluster_on(nats_url, tmp_path, nodes=0, replication_factor=1, groups=1, **knobs) as cluster:
        cluster.start_coordinator()
        cluster.start_node("n1")
        await cluster.wait_healthy()
        cluster.start_node("n2")
        cluster.start_node("n3")
        await cluster.wait_healthy()
        yield cluster


async def request_all(bus: Bus, subject: str, *bodies: dict[str, Any], within_s: float = DEADLINE_S) -> list[Reply]:
    """Send all requests concurrently. Return the replies that arrive in time."""
    asked = [bus.ask(subject, timeout_s=within_s, **body) for body in bodies]
    replies = await asyncio.gather(*asked, return_exceptions=True)
    return [r for r in replies if isinstance(r, Reply)]


async def has_no_responders(bus: Bus) -> bool:
    """Return whether NATS has dropped the primary's subscription."""
    try:
        await bus.ask("shard.s1.request", timeout_s=1.0, epoch=0, ops=[{"op": "get", "key": "a"}])
    except NoRespondersError:
        return True
    return False


@pytest.mark.slow
async def test_without_its_only_member_a_shard_is_unavailable(nats_url: str, tmp_path: Path) -> None:
    """The refusal is definite only if "no responders" arrives in time. The last attempt starts early for that."""
    async with alone_on(
        nats_url, tmp_path, suspect_after_ms=3000, answer_within_ms=3700, client_pause_ms_max=5000
    ) as alone:
        await alone.bus.ok("put", key="a", value="1")
        alone.kill("n1")
        await until(lambda: has_no_responders(alone.bus))
        puts = await request_all(alone.bus, "put", *[PUT] * 3)
        others = [*await request_all(alone.bus, "get", GET), *await request_all(alone.bus, "scan", {})]
        assert (len(puts), len(others)) == (3, 2)
        for reply in (*puts, *others):
            assert_failure(reply, "SHARD_UNAVAILABLE", 503, retry=True, says="g1")
        batch = await alone.bus.ask("batch", ops=[{"op": "put", **PUT}, {"op": "get", **GET}])
        assert [r["code"] for r in batch.fields["results"]] == ["SHARD_UNAVAILABLE"] * 2
        alone.restart("n1")
        assert (await alone.until_ok("get", key="a"))["value"] == "1"


@pytest.mark.slow
async def test_health_reports_a_dead_follower_immediately(cluster: Cluster) -> None:
    await cluster.lose("n3")
    health = await cluster.bus.ok("health")
    assert (health["status"], health["serving"]) == ("degraded", True)
    assert "node n3" in " ".join(health["reasons"])


@pytest.mark.slow
async def test_health_recovers_when_a_paused_primary_resumes(alone: Cluster) -> None:
    """Health recovers without another request for the shard."""
    alone.pause("n1")
    await request_all(alone.bus, "node.n2.verb.get", *[GET] * 6)
    await until(lambda: is_degraded(alone.bus, "g1 does not answer"))
    alone.resume("n1")
    await alone.wait_healthy()


@pytest.mark.slow
async def test_health_recovers_after_a_failover(cluster: Cluster) -> None:
    cluster.kill("n1")
    await until(lambda: is_down(cluster.bus, "n1"))
    await cluster.wait_healthy()
    assert (await cluster.shard())["members"] == ["n2", "n3"]


@pytest.mark.slow
async def test_health_reports_a_primary_that_is_dead_or_has_lost_its_disk(alone: Cluster) -> None:
    """Once the node is up again, the map alone does not show that the data is gone."""
    alone.kill("n1")
    await until(lambda: is_degraded(alone.bus, "n1"))
    await until(lambda: is_down(alone.bus, "n1"))
    kept = alone.data("n1").rename(alone.data("n1").with_name("kept"))
    alone.restart("n1")
    await until(lambda: is_degraded(alone.bus, "primary n1 of group g1 has returned without"))
    await alone.stop("n1")
    shutil.rmtree(alone.data("n1"))
    kept.rename(alone.data("n1"))
    alone.restart("n1")
    await alone.wait_healthy()


async def is_degraded(bus: Bus, says: str) -> bool:
    reports = [reply.fields for reply in await request_all(bus, "health", {}, within_s=1.0)]
    return any(h["status"] == "degraded" and says in " ".join(h["reasons"]) for h in reports)


async def is_down(bus: Bus, node: str) -> bool:
    nodes = (await bus.ok("map"))["nodes"]
    return [n["state"] for n in nodes if n["id"] == node] == ["down"]


@pytest.mark.slow
async def test_without_a_majority_nothing_is_acknowledged(cluster: Cluster) -> None:
    """The primary has logged the writes and cannot know their outcome."""
    await cluster.bus.ok("put", key="a", value="1")
    cluster.kill("c1")
    await cluster.lose("n2")
    await cluster.lose("n3")
    puts: list[dict[str, Any]] = [{"key": "a", "value": "2", "request_id": f"me:{i}"} for i in range(3)]
    for reply in await request_all(cluster.bus, "put", *puts):
        if reply.code != "SHARD_UNAVAILABLE":  # the primary refuses once it has noticed the silence
            assert_failure(reply, "OUTCOME_UNKNOWN", 504, retry=True, says="same request_id")
    for reply in await request_all(cluster.bus, "get", GET):
        assert_failure(reply, "SHARD_UNAVAILABLE", 503, retry=True)
    assert (await cluster.bus.ok("get", key="a", consistency="one"))["value"] == "1"
    await until(lambda: is_degraded(cluster.bus, "n2, n3 are missing"))
    cluster.restart("n2")
    versions = [(await cluster.until_ok("put", **put))["version"] for put in puts]
    assert len({*map(tuple, versions)}) == 3
    assert [(await cluster.until_ok("put", **put))["version"] for put in puts] == versions


@pytest.mark.slow
async def test_a_write_to_a_paused_primary_has_an_unknown_outcome(alone: Cluster) -> None:
    suspicions = await alone.bus.client.subscribe(f"{alone.root}.event.suspect.n1")
    alone.pause("n1")
    client = unique("client")
    puts: list[dict[str, Any]] = [{"key": f"a{i}", "value": str(i), "request_id": f"{client}:{i}"} for i in range(12)]
    replies = await request_all(alone.bus, "node.n2.verb.put", *puts)
    assert replies
    for reply in replies:
        assert_failure(reply, "OUTCOME_UNKNOWN", 504, retry=True, says="send it again")
    for reply in await request_all(alone.bus, "node.n2.verb.get", *[GET] * 3):
        assert_failure(reply, "SHARD_UNAVAILABLE", 503, retry=True)
    assert json.loads((await suspicions.next_msg(DEADLINE_S)).data)["group"] == "g1"
    alone.resume("n1")
    versions = [(await alone.until_ok("put", **put))["version"] for put in puts]
    again = [(await alone.until_ok("put", **put))["version"] for put in puts]
    assert again == versions
    seqs = [version[1] for version in versions]
    assert sorted(seqs) == list(range(min(seqs), min(seqs) + 12)), "a repeat was written twice"


@pytest.mark.slow
async def test_forwards_over_the_limit_are_refused_immediately(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=2, calls_max=2, **NO_DETECTION) as cluster:
        primary = await cluster.primary()
        cluster.pause(primary)
        (gateway,) = {"n1", "n2"} - {primary}
        subject = f"node.{gateway}.verb.put"
        replies = await request_all(cluster.bus, subject, *[PUT] * 30)
        codes = [r.code for r in replies]
        assert codes.count("OUTCOME_UNKNOWN") == 2
        refused = [r for r in replies if r.code != "OUTCOME_UNKNOWN"]
        assert refused
        for reply in refused:
            assert_failure(reply, "OVERLOADED", 429, retry=True, says="send it again")
        # Refusals do not wait for the forwarded requests.
        assert await _first_code(cluster.bus, subject) == "OVERLOADED"
        cluster.resume(primary)


async def _first_code(bus: Bus, subject: str) -> str | None:
    """Send many requests concurrently and return the code of the first reply."""
    asked = [asyncio.create_task(bus.ask(subject, timeout_s=DEADLINE_S, **PUT)) for _ in range(30)]
    done, waiting = await asyncio.wait(asked, return_when=asyncio.FIRST_COMPLETED)
    for task in waiting:
        task.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)
    return done.pop().result().code


@pytest.mark.slow
async def test_a_full_inbox_refuses_and_loses_nothing_it_acknowledged(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=1, inbox_messages_max=4) as cluster:
        bodies: list[dict[str, Any]] = [{"key": f"a{i}", "value": str(i)} for i in range(500)]
        replies = await request_all(cluster.bus, "put", *bodies)
        assert len(replies) == 500
        for reply in replies:
            if reply.code is not None:
                assert_failure(reply, "OVERLOADED", 429, retry=True, says="inbox")
        for i, reply in enumerate(replies):
            entry = await cluster.bus.ok("get", key=f"a{i}")
            assert entry.get("version") == reply.fields.get("version")


async def test_a_full_tail_refuses(nats_url: str, tmp_path: Path) -> None:
    knobs: dict[str, Any] = {"tail_operations_max": 10, "inbox_wait_ms": 60_000}
    async with cluster_on(nats_url, tmp_path, nodes=1, **knobs) as cluster:
        epoch = (await cluster.shard())["epoch"]
        ops = [{"op": "put", "key": f"a{i}", "value": "1"} for i in range(200)]
        bodies = [{"epoch": epoch, "ops": ops}] * 40
        replies = await request_all(cluster.bus, "shard.s1.request", *bodies)
        assert len(replies) == 40
        refused = [r for r in replies if r.code is not None]
        assert refused
        assert len(refused) < 40
        for reply in refused:
            assert_failure(reply, "OVERLOADED", 429, retry=True, says="g1")
