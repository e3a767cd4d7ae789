"""A subject that names a keyspace gives access to that keyspace and to nothing else."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio

from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.transactions import ABORTED, RESOLVE, Step
from bus_kv.protocol.verbs import VERBS
from bus_kv.protocol.watch import Cursor
from tests.support.cluster import assert_failure, cluster_on, unique
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from tests.support.cluster import Cluster

pytestmark = pytest.mark.asyncio(loop_scope="module")

PUT = {"op": "put", "key": "secret", "value": "forged"}
OTHER = {"keyspace": "default"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """The keyspaces `orders` and `default` in one group. Each has a key `secret` that no test may change."""
    async with cluster_on(nats_url, tmp_path_factory.mktemp("scope"), **NO_DETECTION) as cluster:
        await cluster.admin("create_keyspace", keyspace="orders", group="g1")
        await cluster.admin("split", shard="s1", at="private-bound")
        await cluster.wait_healthy()
        for keyspace in ("default", "orders"):
            await cluster.bus.ok("put", key="secret", value=f"of {keyspace}", keyspace=keyspace)
        yield cluster


async def assert_unchanged(cluster: Cluster) -> None:
    for keyspace in ("default", "orders"):
        entry = await cluster.bus.ok("get", key="secret", keyspace=keyspace)
        assert entry["value"] == f"of {keyspace}"


@pytest.mark.parametrize("node", ["", "node.n1.verb."])
async def test_the_subject_selects_the_keyspace(cluster: Cluster, node: str, key: str) -> None:
    bus = cluster.bus
    put = await bus.ok(f"{node}put.orders", key=key, value="1")
    assert (await bus.ok(f"{node}incr.orders", key=key, keyspace="orders"))["value"] == "2"
    await bus.ok(f"{node}txn.orders", ops=[{"op": "incr", "key": key, "keyspace": "orders"}])
    assert (await bus.ok("get", key=key, keyspace="orders"))["value"] == "3"
    assert not (await bus.ok("get", key=key))["found"]
    assert len((await bus.ok(f"{node}history.orders", key=key))["versions"]) == 3
    receipt = await bus.ok(f"{node}receipt.orders", shard=put["shard"], version=put["version"])
    assert receipt["state"] == "all"
    assert_failure(await bus.final(f"{node}get.nowhere", key=key), "KEYSPACE_UNKNOWN", 404)
    assert_failure(await bus.final(f"{node}get.orders.x", key=key), "MALFORMED_REQUEST", 400)


@pytest.mark.parametrize("verb", VERBS)
async def test_every_verb_refuses_another_keyspace(cluster: Cluster, verb: str) -> None:
    for subject in (f"{verb}.orders", f"node.n1.verb.{verb}.orders", f"{verb}.orders.read"):
        reply = await cluster.bus.final(subject, keyspace="default")
        assert_failure(reply, "FORBIDDEN", 403, says="for the keyspace orders, not 'default'")


@pytest.mark.parametrize(
    ("subject", "fields"),
    [
        ("batch.orders", {"ops": [PUT | OTHER]}),
        ("txn.orders", {"ops": [PUT | OTHER]}),
        ("txn.orders", {"ops": [PUT, PUT | OTHER]}),
        ("txn.orders", {"reads": [{"key": "secret", "version": None, **OTHER}], "ops": [PUT]}),
        ("txn.orders", {"ops": [PUT | OTHER], "piece": [1, 1], "request_id": "a:1"}),
        ("receipt.orders", {"shard": "s1", "version": [1, 1]}),
        ("put.orders.read", {"key": "secret", "value": "forged"}),
        ("batch.orders.read", {"ops": [{"op": "get", "key": "a"}, PUT]}),
        ("batch.orders.read", {"ops": [{"op": "delete_prefix", "prefix": "s"}]}),
        ("txn.orders.read", {"ops": [{"op": "touch", "key": "secret", "ttl_ms": 1}]}),
        ("cancel.orders.read", {"key": "secret", "request_id": "a:2"}),
    ],
)
async def test_a_body_gets_no_more_than_its_subject(cluster: Cluster, subject: str, fields: dict[str, Any]) -> None:
    assert_failure(await cluster.bus.final(subject, **fields), "FORBIDDEN", 403)
    await assert_unchanged(cluster)


async def test_a_piece_cannot_join_the_transaction_of_another_subject(cluster: Cluster, key: str) -> None:
    id, put = f"{unique('victim')}:1", {"op": "put", "key": key, "value": "1"}
    await cluster.bus.ok("txn", ops=[put], piece=[1, 2], request_id=id)
    forged = await cluster.bus.ok("txn.orders", ops=[PUT], piece=[2, 2], request_id=id)
    assert forged == {"received": 2}
    assert (await cluster.bus.ok("txn", ops=[put], piece=[2, 2], request_id=id))["committed"]
    await assert_unchanged(cluster)


async def test_no_cursor_or_bound_leaves_the_keyspace(cluster: Cluster) -> None:
    values = set()
    for position in ("", "00" * 8, "ff" * 8):
        for fields in ({"cursor": f"f{position}"}, {"cursor": f"r{position}", "reverse": True}):
            page = await cluster.bus.ok("scan.orders", limit=1000, **fields)
            values |= {item["value"] for item in page["items"] if item["key"] == "secret"}
    assert values == {"of orders"}


async def test_a_forged_cursor_does_not_watch_another_keyspace(cluster: Cluster) -> None:
    own, other = [
        Cursor.decode((await cluster.bus.ok(f"changes.{name}", values=True))["from"]) for name in ("orders", "default")
    ]
    for cursor in (other, replace(other, scope=own.scope)):
        reply = await cluster.bus.final("changes.orders", cursor=cursor.encode())
        assert reply.code in ("MALFORMED_REQUEST", "CURSOR_TOO_OLD"), reply.fields


async def test_map_and_stats_show_one_keyspace(cluster: Cluster) -> None:
    assert b"private-bound" in (await cluster.bus.final("map")).body
    for cached in (False, True):
        map = await cluster.bus.final("map.orders", cached=cached)
        assert b"private-bound" not in map.body
        assert [*map.fields["keyspaces"]] == ["orders"]
    stats = await cluster.bus.ok("stats.orders")
    assert [shard["id"] for shard in stats["shards"]] == [map.fields["shards"][0]["id"]]
    assert stats["groups"] == []


def columnar(kind: int, value: bytes | None = None, **fields: Any) -> dict[str, Any]:
    batch = Batch(bytes([kind]), [b"secret"], [value], unique("forger"), [1], **fields)
    return {"batch": batch.encode()}


async def test_batches_to_a_node_stay_in_the_keyspace(cluster: Cluster) -> None:
    head = {"group": "g1", "epoch": (await cluster.shard())["epoch"]}
    step = Step(RESOLVE, ("victim", 1), "n1/x", deciding_key=("default", b"secret"))
    settle, abort = step.encode(), step._replace(kind=ABORTED).encode()
    get = columnar(b.GET)
    forged = {
        "orders": [
            columnar(b.PUT, b"forged") | OTHER,
            columnar(b.PUT, b"forged", keyspaces=["default"]),
            columnar(b.GET, keyspaces=["default"]),
            get | {"keyspace": ""},
            columnar(b.TXN_STEP, settle),
            columnar(b.ABORT, abort),
            {"scan": {}, "shard": "s1"},
            {"ops": [PUT], "shard": "s1"},
        ],
        "orders.read": [columnar(b.PUT, b"forged"), columnar(b.DELETE), columnar(b.ABORT)],
    }
    for scope, requests in forged.items():
        subject = f"node.n1.request.{scope}"
        for request in requests:
            reply = await cluster.bus.ok(subject, codec="cbor", requests=[head | request])
            assert reply["answers"][0].get("code") == "FORBIDDEN", request
        # The shard of another keyspace stands only for its group.
        reply = await cluster.bus.ok(subject, codec="cbor", requests=[head | get | {"shard": "s1"}])
        assert reply["answers"][0]["batch"]["values"] == [b"of orders"]
    await assert_unchanged(cluster)
