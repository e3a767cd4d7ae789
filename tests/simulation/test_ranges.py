"""Ranges that are deleted and created again, and the requests and orders that come too late for them (H2, H8)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.ranges import NO_HANDOFF
from nodes import replica
from tests.simulation.planted.ranges import (
    any_neighbours_are_merged,
    created_again_in_any_group,
    group_leaves_with_its_last_shard,
    late_orders_are_obeyed,
)
from tests.simulation.simulator.run import check_groups
from tests.simulation.simulator.shape import Layout
from tests.simulation.simulator.world import SECOND_NS, Violation
from tests.simulation.stage import Stage

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.replies import ScanItem


OLD = {"keyspace": "k", "key": "pz", "value": "old", "request_id": "someone:1"}
DELETE_PREFIX = {"keyspace": "k", "ops": [{"op": "delete_prefix", "prefix": "p"}], "request_id": "e:1"}


def stage_with(group: str, **knobs: Any) -> Stage:
    """The keyspace `k` has the shards s2 in g1 and, from "pm" on, s3 in this group."""
    stage = Stage([Layout("default", [], ["g1"]), Layout("k", [b"pm"], ["g1", group])], **knobs)
    stage.connect()
    return stage


def operate(stage: Stage, verb: str, **fields: Any) -> None:
    cluster = stage.cluster
    before = cluster.map().shards
    cluster.order(stage.client, verb, **fields)
    stage.until(lambda: cluster.map().shards != before and cluster.is_at_rest, verb)


def delete_and_create(stage: Stage, what: str, **fields: Any) -> None:
    if what == "shard":
        operate(stage, "delete_shard", shard="s3", force=True)
        operate(stage, "create_shard", shard="s3", keyspace="k", start="pm", **fields)
    else:
        operate(stage, "delete_keyspace", keyspace="k", force=True)
        operate(stage, "create_keyspace", keyspace="k", **fields)


def value(stage: Stage, key: str = "pz") -> Any:
    return stage.request("get", keyspace="k", key=key).get("value")


@pytest.mark.parametrize("group", ["g1", "g2"])
@pytest.mark.parametrize("what", ["shard", "keyspace"])
def test_a_late_duplicate_is_not_applied_to_a_range_that_was_created_again(what: str, group: str) -> None:
    stage = stage_with(group)
    first = stage.request("put", **OLD)
    delete_and_create(stage, what)
    assert value(stage) is None, "deleted data is back"
    stage.request("put", keyspace="k", key="pz", value="new")
    assert stage.request("put", **OLD)["version"] == first["version"], "applied twice"
    assert value(stage) == b"new"
    check_groups(stage.cluster)


def test_a_late_duplicate_is_refused_by_a_keyspace_that_has_another_policy_now() -> None:
    stage = stage_with("g1")
    stage.request("put", **OLD)
    delete_and_create(stage, "keyspace", policy="hash")
    assert isinstance(stage.request("put", **OLD), MalformedRequest)
    assert value(stage) is None


@pytest.mark.parametrize("group", ["g1", "g2"])
def test_a_late_duplicate_of_delete_prefix_deletes_nothing(group: str) -> None:
    """At the first execution only the second shard has a key."""
    stage = stage_with(group)
    stage.request("put", **OLD)
    (first,) = stage.request("batch", **DELETE_PREFIX)["results"]
    assert first["deleted"] == 1
    delete_and_create(stage, "shard")
    for key in ("pa", "pz"):
        stage.request("put", keyspace="k", key=key, value="new")
    assert stage.request("batch", **DELETE_PREFIX)["results"] == [first]
    assert [value(stage, key) for key in ("pa", "pz")] == [b"new", b"new"]


def test_a_late_duplicate_of_delete_prefix_does_not_go_on_to_the_next_group() -> None:
    """The shard in which the first execution deleted keys is gone."""
    stage = stage_with("g2")
    stage.request("put", keyspace="k", key="pa", value="old")
    first = stage.request("batch", **DELETE_PREFIX)
    operate(stage, "delete_shard", shard="s2", force=True)
    stage.request("put", keyspace="k", key="pz", value="new")
    assert stage.request("batch", **DELETE_PREFIX)["results"] == first["results"]
    assert value(stage) == b"new"


def test_a_delete_prefix_ends_in_the_group_whose_keys_were_deleted_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    """If it went on to the next group, a repeat after a move could visit a third one and delete newer keys."""
    stage, honest = stage_with("g2"), replica.delete_prefix_batch
    stage.request("put", **OLD)
    gone: ScanItem = {"key": stage.cluster.token_of(b"pa", "k"), "version": [1, 1]}
    monkeypatch.setattr(
        replica,
        "delete_prefix_batch",
        lambda query, page: honest(query, {"items": page["items"] or [gone], "next": page["next"]}),
    )
    (result,) = stage.request("batch", **DELETE_PREFIX)["results"]
    assert (result["deleted"], result["more"], value(stage)) == (0, True, b"old")


def test_shards_of_two_groups_are_merged_with_their_keys() -> None:
    stage = stage_with("g2", flush_interval_ms=100)
    stage.request("put", **OLD)
    stage.cluster.order(stage.client, "merge", left="s2", right="s3")
    stage.world.run_until(stage.world.now_ns + SECOND_NS)
    check_groups(stage.cluster)
    assert value(stage) == b"old"
    assert "s3" not in stage.cluster.map().shards


def test_a_shard_is_not_merged_while_it_is_deleted() -> None:
    stage = stage_with("g1")
    cluster = stage.cluster
    cluster.order(stage.client, "delete_shard", shard="s3", force=True)
    stage.world.run_until(stage.world.now_ns + SECOND_NS, done=lambda: bool(cluster.map().changing))
    cluster.order(stage.client, "merge", left="s2", right="s3")
    stage.world.run_until(stage.world.now_ns + SECOND_NS)
    check_groups(cluster)


def test_a_late_order_does_not_delete_a_range_that_was_created_again() -> None:
    stage = stage_with("g1")
    cluster, old = stage.cluster, stage.cluster.map()
    delete_and_create(stage, "shard")
    stage.request("put", keyspace="k", key="pz", value="new")
    group = cluster.map().groups["g1"]
    change = [old.map_version + 1, [*old.tokens_of(old.shards["s3"])], [], NO_HANDOFF]
    order = encode_cbor({"type": "ranges", "group": "g1", "begun": group.begun, "change": change})
    inbox = cluster.subjects.node_inbox(group.primary)
    cluster.bus.publish(cluster.coordinators[0], inbox, order, "_INBOX.c1.0.0")
    stage.world.run_until(stage.world.now_ns + SECOND_NS)
    check_groups(cluster)
    assert value(stage) == b"new"


def test_a_group_without_shards_leaves_once_its_requests_are_forgotten() -> None:
    stage = stage_with("g2", dedup_window_ms=10_000)
    cluster = stage.cluster
    stage.request("put", **OLD)
    operate(stage, "delete_shard", shard="s3", force=True)
    assert "g2" in cluster.map().groups
    stage.until(lambda: not any("g2" in disk.replicas for disk in cluster.disks), "its removal")
    operate(stage, "create_shard", shard="s3", keyspace="k", start="pm", group="g2")
    assert value(stage) is None


@pytest.mark.parametrize(
    "story", [test_shards_of_two_groups_are_merged_with_their_keys, test_a_shard_is_not_merged_while_it_is_deleted]
)
def test_a_wrong_merge_is_caught(story: Callable[[], None], monkeypatch: pytest.MonkeyPatch) -> None:
    any_neighbours_are_merged(monkeypatch)
    with pytest.raises(Violation, match="R11"):
        story()


def test_a_late_order_that_is_obeyed_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    late_orders_are_obeyed(monkeypatch)
    with pytest.raises(Violation, match="H2"):
        test_a_late_order_does_not_delete_a_range_that_was_created_again()


@pytest.mark.parametrize("plant", [created_again_in_any_group, group_leaves_with_its_last_shard])
def test_another_group_applies_a_late_duplicate_again(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError, match="applied twice"):
        test_a_late_duplicate_is_not_applied_to_a_range_that_was_created_again("shard", "g2")
