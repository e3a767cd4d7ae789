"""Receipts and reads at ONE, also while a replica is down."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

import bus_kv
from bus_kv.errors import ConsistencyNotMet, ShardUnknown
from bus_kv.knobs import Knobs
from bus_kv.runtime.connection import ConnectOptions
from tests.support.cluster import Cluster, assert_failure, cluster_on, until
from tests.support.replicas import NO_DETECTION

REQUESTS_TO_REACH_ALL_NODES = 12
READS = 40
"""Reads needed to reach all three replicas, except once in three million runs."""


in_module = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """Three nodes for the tests that change neither roles nor settings."""
    async with cluster_on(nats_url, tmp_path_factory.mktemp("receipts"), nodes=3, **NO_DETECTION) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def kv(shared: Cluster) -> AsyncIterator[bus_kv.Client]:
    async with shared.client() as db:
        yield db


@pytest.fixture
async def db(cluster: Cluster) -> AsyncIterator[bus_kv.Client]:
    options = ConnectOptions(servers=(cluster.url,), root=cluster.root)
    async with bus_kv.connect(options=options, knobs=Knobs(client_timeout_s=3.0)) as db:
        yield db


def version_of(receipt: bus_kv.Receipt) -> list[int]:
    assert receipt.version is not None
    return [*receipt.version]


# ---- receipts ----


@in_module
async def test_a_write_at_one_reaches_quorum_and_all(shared: Cluster, kv: bus_kv.Client) -> None:
    receipt = await kv.put("k", "v", consistency="one")
    assert receipt.consistency == "one"
    await receipt.quorum()
    await receipt.all()
    assert await receipt.state() == "all"
    named = await kv.delete("k", consistency="one", request_id="me:1")
    await named.all()
    many = await kv.put_many([("a", "1"), ("b", "2")], consistency="one")
    await asyncio.gather(*(one.quorum() for one in many))
    nothing = await kv.delete("never there")
    await nothing.all()
    for codec in ("json", "cbor"):
        fields: dict[str, Any] = {"shard": "s1", "version": version_of(named)}
        for _ in range(REQUESTS_TO_REACH_ALL_NODES):
            assert await shared.bus.ok("receipt", codec=codec, **fields) == {"state": "all"}


@in_module
async def test_future_versions_are_unknown_and_invalid_receipts_are_refused(shared: Cluster, kv: bus_kv.Client) -> None:
    ask, epoch = shared.bus.ask, (await shared.shard())["epoch"]
    for version in ([epoch, 9999], [epoch + 1, 1]):
        assert (await ask("receipt", shard="s1", version=version)).fields == {"state": "unknown"}
    for shard in ("s9", "no id"):
        reply = await ask("receipt", shard=shard, version=[1, 1])
        assert_failure(reply, "SHARD_UNKNOWN", 404, says=shard)
    for fields in ({}, {"shard": "s1"}, {"shard": "s1", "version": "1,1"}, {"version": [1, 1]}):
        assert_failure(await ask("receipt", **fields), "MALFORMED_REQUEST", 400)
    reply = await shared.bus.final("receipt", shard="s1", version=[1, 1], keyspace="nope")
    assert_failure(reply, "KEYSPACE_UNKNOWN", 404)
    with pytest.raises(ShardUnknown):
        await bus_kv.Receipt("s9", (1, 1), False, "one", kv._status).state()


@in_module
async def test_the_primary_serves_receipts_on_the_shard_subject(shared: Cluster, kv: bus_kv.Client) -> None:
    version = version_of(await kv.put("k", "v"))
    ask, epoch = shared.bus.ask, (await shared.shard())["epoch"]
    result = await ask("shard.s1.request", epoch=epoch, receipt=version)
    assert result.fields["state"] in ("quorum", "all")
    stale = await ask("shard.s1.request", epoch=epoch - 1, receipt=version)
    assert_failure(stale, "STALE_EPOCH", 421, retry=True)
    for receipt in ("1,2", [1], None):
        reply = await ask("shard.s1.request", epoch=epoch, receipt=receipt)
        assert_failure(reply, "MALFORMED_REQUEST", 400, says="version")
    anywhere = await ask("shard.s1.read", receipt=version)
    assert_failure(anywhere, "MALFORMED_REQUEST", 400)


@pytest.mark.slow
async def test_all_waits_for_a_member_that_is_down(cluster: Cluster, db: bus_kv.Client) -> None:
    primary = await cluster.primary()
    follower = next(node for node in ("n1", "n2", "n3") if node != primary)
    cluster.kill(follower)
    receipt = await db.put("k", "v")
    await receipt.quorum()
    with pytest.raises(ConsistencyNotMet) as failure:
        await receipt.all()
    assert failure.value.detail["met"] == "quorum"
    cluster.restart(follower)

    async def is_everywhere() -> bool:
        return await receipt.state() == "all"

    await until(is_everywhere)
    await receipt.all()


@pytest.mark.slow
async def test_a_committed_write_stays_committed_under_the_next_primary(cluster: Cluster, db: bus_kv.Client) -> None:
    receipt = await db.put("k", "v")
    await db.admin("failover", {"shard": "s1"})
    assert await receipt.state() in ("quorum", "all")
    later = await db.put("k", "w")
    assert version_of(later)[0] > version_of(receipt)[0]


# ---- reads at ONE ----


async def seen_everywhere(db: bus_kv.Client, text: str = "v") -> None:
    """Wait until every replica returns the text for key k. Followers learn of a commit slightly later."""

    async def is_seen() -> bool:
        entries = [await db.get("k", consistency="one") for _ in range(READS)]
        assert all(entry.read is not None for entry in entries)
        return {entry.text for entry in entries} == {text}

    await until(is_seen)


@in_module
async def test_every_replica_answers_reads_at_one(shared: Cluster, kv: bus_kv.Client) -> None:
    await kv.put("k", "older", consistency="all")  # another test may have written v
    await seen_everywhere(kv, "older")
    receipt = await kv.put("k", "v", consistency="all")
    ops, nodes = [{"op": "get", "key": "k"}], set[str]()
    for _ in range(READS):
        (result,) = (await shared.bus.ok("shard.s1.read", ops=ops))["results"]
        nodes.add(result["node"])
        assert result["consistency"] == "one"
        assert result["read"].keys() == {"epoch", "seq", "age_ms"}
    assert nodes == {"n1", "n2", "n3"}
    await seen_everywhere(kv)
    entry = await kv.get("k", consistency="one")
    assert entry.read is not None
    assert entry.read.seq >= version_of(receipt)[1]
    assert (await kv.get("k")).read is None


@in_module
async def test_any_node_answers_reads_at_one_from_its_own_replica(shared: Cluster) -> None:
    await shared.bus.ok("put", key="k", value="v", consistency="all")
    ops = [{"op": "get", "key": "k"}, {"op": "get", "key": "no"}]

    async def answers_itself(node: str) -> bool:
        """The subject names the node, because NATS gives most other requests to the primary."""
        one = await shared.bus.ok(f"node.{node}.verb.get", key="k", consistency="one")
        both = (await shared.bus.ok(f"node.{node}.verb.batch", ops=ops, consistency="one"))["results"]
        return {result["node"] for result in (one, *both)} == {node}

    for node in ("n1", "n2", "n3"):
        await until(partial(answers_itself, node))


async def test_a_node_without_a_replica_forwards_reads_at_one(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=2, replication_factor=1, auto_balance=0) as cluster:
        await cluster.bus.ok("put", key="k", value="v")
        primary = await cluster.primary()
        for _ in range(REQUESTS_TO_REACH_ALL_NODES):
            result = await cluster.bus.ok("get", key="k", consistency="one")
            assert (result["value"], result["node"]) == ("v", primary)
            assert result["read"]["age_ms"] == 0


@pytest.mark.slow
async def test_without_a_primary_reads_at_one_continue(cluster: Cluster, db: bus_kv.Client) -> None:
    await (await db.put("k", "v")).all()
    await seen_everywhere(db)
    primary = await cluster.primary()
    cluster.kill("c1")
    cluster.kill(primary)
    ops = [{"op": "get", "key": "k"}]

    async def is_read() -> bool:
        return (await db.get("k", consistency="one")).text == "v"

    await until(is_read)
    for _ in range(REQUESTS_TO_REACH_ALL_NODES):
        assert await is_read()
        assert (await cluster.bus.ok("get", key="k", consistency="one"))["node"] != primary
        (result,) = (await cluster.bus.ok("shard.s1.read", ops=ops))["results"]
        assert result["node"] != primary
    reply = await cluster.bus.ask("get", key="k")
    assert reply.code == "SHARD_UNAVAILABLE"


@pytest.mark.slow
async def test_a_paused_replica_does_not_block_reads(cluster: Cluster, db: bus_kv.Client) -> None:
    await (await db.put("k", "v")).all()
    await seen_everywhere(db)
    primary = await cluster.primary()
    follower = next(node for node in ("n1", "n2", "n3") if node != primary)
    cluster.pause(follower)
    try:
        for _ in range(READS):
            assert (await db.get("k", consistency="one")).found
    finally:
        cluster.resume(follower)


@pytest.mark.slow
async def test_a_default_of_one_sends_reads_to_replicas(cluster: Cluster, db: bus_kv.Client) -> None:
    await db.put("k", "v")
    assert (await db.get("k")).read is None
    await db.admin("config", {"consistency": "one"})

    async def is_followed() -> bool:
        return (await db.get("k")).read is not None

    await until(is_followed)
    assert (await db.put("k", "w")).consistency == "one"
    epoch = (await cluster.shard())["epoch"]
    ops = [{"op": "put", "key": "k", "value": "x"}]
    (result,) = (await cluster.bus.ok("shard.s1.request", epoch=epoch, ops=ops))["results"]
    assert result["consistency"] == "one"
