"""Shards that do not cover every key, on two nodes: routing, refusals, batches and scans over several shards."""

import base64
import json
from collections.abc import AsyncIterator

import nats.js.api
import pytest
import pytest_asyncio

from bus_kv.protocol.shard_map import GroupState, Keyspace, ShardState, to_document
from tests.support.cluster import Bus, Cluster, assert_failure, cluster_on, until
from tests.support.command import DEADLINE_S
from tests.support.maps import a_group, a_map, a_shard, members_of
from tests.support.verbs import VERBS, scan_all

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ranged(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Bus]:
    """Shard `low` is [b, m) on n1 and `high` is [m, \\xff) on n2: a map that was written by hand."""
    folder = tmp_path_factory.mktemp("ranged")
    async with cluster_on(nats_url, folder, nodes=0, auto_balance=0) as cluster:
        cluster.start_node("n1", "--weight=2")
        cluster.start_node("n2", "--zone=z")
        await _write_map(cluster, ("low", "n1", b"b", b"m"), ("high", "n2", b"m", b"\xff"))
        cluster.start_coordinator()
        await cluster.wait_healthy("n1", "n2")
        yield cluster.bus


async def _write_map(cluster: Cluster, *shards: tuple[str, str, bytes, bytes]) -> None:
    """Store a first map with these shards, each in a group that the coordinator must open."""
    heard = await _incarnations(cluster, 2)
    jetstream = cluster.bus.client.jetstream(timeout=DEADLINE_S)
    config = nats.js.api.KeyValueConfig(bucket=f"bus_kv_{cluster.root}")
    groups = [
        a_group(f"g{i}", epoch=i, members=members_of(node, heard[node]), state=GroupState.RECOVERING, factor=1)
        for i, (_, node, _, _) in enumerate(shards, 1)
    ]
    new = [
        a_shard(id, start, end, group=f"g{i}", state=ShardState.NEW, since=1)
        for i, (id, _, start, end) in enumerate(shards, 1)
    ]
    document = to_document(a_map(*groups, *new, keyspace=Keyspace(replication_factor=1)))
    await (await jetstream.create_key_value(config)).put("map", json.dumps(document).encode())


async def _incarnations(cluster: Cluster, count: int) -> dict[str, str]:
    """Return the incarnation of each node from its heartbeats."""
    heard: dict[str, str] = {}
    beats = await cluster.bus.client.subscribe(f"{cluster.root}.event.heartbeat.*")
    while len(heard) < count:
        beat = json.loads((await beats.next_msg(DEADLINE_S)).data)
        heard[beat["node"]] = beat["incarnation"]
    await beats.unsubscribe()
    return heard


@pytest.mark.parametrize("outside", [b"a", b"azzz", b"\xff", b"\xff\xff"])
async def test_a_key_outside_every_shard_is_refused(ranged: Bus, outside: bytes) -> None:
    key_b64 = base64.b64encode(outside).decode()
    for verb, fields in VERBS:
        reply = await ranged.ask(verb, key_b64=key_b64, **fields)
        assert_failure(reply, "NO_SHARD", 404, says="outside every shard")


async def test_a_batch_over_several_shards_keeps_its_order(ranged: Bus) -> None:
    ops = [{"op": "put", "key": k, "value": k} for k in ("c1", "x1", "a1", "d1", "m1")]
    results = (await ranged.ok("batch", ops=ops))["results"]
    assert [r.get("shard") for r in results] == ["low", "high", None, "low", "high"]
    assert results[2]["code"] == "NO_SHARD"


async def test_an_atomic_batch_over_several_shards_happens_as_a_whole(ranged: Bus) -> None:
    ops = [{"op": "put", "key": key, "value": "all"} for key in ("c4", "x4")]

    async def is_done() -> bool:
        """Send the batch as a new request. CONFLICT means that a slow attempt was aborted."""
        results = (await ranged.ok("batch", ops=ops, atomic=True))["results"]
        assert {result.get("code") for result in results} <= {None, "CONFLICT"}
        return [result.get("shard") for result in results] == ["low", "high"]

    await until(is_done)
    ops = [{**operation, "value": "none"} for operation in ops]
    for refused in ({"op": "incr", "key": "x4"}, {"op": "put", "key": "a4", "value": "1"}):
        reply = await ranged.ask("batch", ops=[*ops, refused], atomic=True)
        fields = reply.fields
        codes = {result["code"] for result in fields.get("results", [fields])}
        assert codes <= {"PRECONDITION_FAILED", "NO_SHARD", "CONFLICT"}
    assert [(await ranged.ok("get", key=key))["value"] for key in ("c4", "x4")] == ["all", "all"]


@pytest.mark.parametrize("reverse", [False, True])
async def test_a_scan_goes_over_several_shards(ranged: Bus, reverse: bool) -> None:
    keys = [f"{c}2" for c in "bclmnz"]
    await ranged.ok("batch", ops=[{"op": "put", "key": k, "value": "1"} for k in keys])
    items = await scan_all(ranged, reverse=reverse, limit=2)
    seen = [i["key"] for i in items if i["key"].endswith("2")]
    assert seen == sorted(keys, reverse=reverse)
    some = await scan_all(ranged, start="a", end="n", reverse=reverse)
    assert [i["key"] for i in some if i["key"].endswith("2")] == [k for k in sorted(keys, reverse=reverse) if k < "n"]
    assert await scan_all(ranged, end="b", reverse=reverse) == []


async def test_a_key_of_another_group_is_refused_on_a_shards_subject(ranged: Bus) -> None:
    shards = (await ranged.ok("map"))["shards"]
    assert [(s["id"], s["start"], s.get("end")) for s in shards] == [("low", "b", "m"), ("high", "m", None)]
    assert shards[1]["end_b64"] == base64.b64encode(b"\xff").decode()
    for key in ("m", "zz", "a"):
        ops = [{"op": "put", "key": "c3", "value": "1"}, {"op": "put", "key": key, "value": "1"}]
        reply = await ranged.ask("shard.low.request", epoch=shards[0]["epoch"], ops=ops)
        assert_failure(reply, "WRONG_SHARD", 421, retry=True, says="outside the shards of group g1")
    assert (await ranged.ok("get", key="c3"))["found"] is False


async def test_the_map_shows_state_zone_and_weight_of_nodes(ranged: Bus) -> None:
    nodes = (await ranged.ok("map"))["nodes"]
    assert [(n["id"], n["state"], n["zone"], n["weight"]) for n in nodes] == [
        ("n1", "up", None, 2),
        ("n2", "up", "z", 1),
    ]
