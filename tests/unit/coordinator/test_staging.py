"""The coordinator's decisions about staged keyspaces. simulation/test_staging.py runs whole renames."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from bus_kv.errors import BusKVError
from bus_kv.knobs import Knobs
from bus_kv.protocol.admin import ABOVE_EPOCH_MAX
from bus_kv.protocol.codec import encode_json
from bus_kv.protocol.messages.delta import apply_delta, decode_delta
from bus_kv.protocol.messages.shards import KeyCount
from bus_kv.protocol.ranges import NO_HANDOFF, NO_TOKENS
from bus_kv.protocol.shard_map import GroupState, Keyspace, ShardState, delta, from_document, to_document
from coordinator.admin.operations import Operations
from coordinator.admin.verbs import Admin
from coordinator.coordinator import next_map
from coordinator.shards.layout import with_split
from coordinator.shards.ranges import generation_of, order_for, waiting_groups
from coordinator.view import ClusterView, Confirmed
from tests.support.maps import a_group, a_map, members_of, nodes_of

A, B = "_staged-a", "_staged-b"


class Cluster:
    """A coordinator whose groups do what it asks, unless they are `stalled`."""

    def __init__(self) -> None:
        nodes = nodes_of(members_of("n1 n2 n3")).values()
        self.map = a_map(a_group(), nodes=nodes)
        self.view = ClusterView()
        count_none: Any = lambda _node, _request, reply: reply(KeyCount(0))  # noqa: E731
        self.view.settings = replace(self.view.settings, auto_balance=False)
        self.admin = Admin(self.view, count_none, lambda *_: None, Operations(), 1 << 20)
        self.stalled: set[str] = set()
        self.history = [self.map]
        self.logs = {"g1": self.map.ranges_of(self.map.shards.values())}

    def send(self, verb: str, **fields: Any) -> list[Any]:
        replies: list[Any] = []
        self.admin.on_request(verb, encode_json(fields), self.map, 0, replies.append)
        return replies

    def settle(self) -> None:
        for _ in range(30):
            self.admin.check(self.map, 0)
            self.map = map = next_map(self.map, self.view, Knobs(), str)
            self.history.append(map)
            self.view.attempts.opened.clear()
            for group in map.groups.values():
                if group.state is not GroupState.ACTIVE and group.id not in self.stalled:
                    self.view.attempts.opened[group.id] = group.epoch, group.nonce
            for group in [g for g in waiting_groups(map) if g.id not in self.stalled]:
                _, lose, gain, _ = order_for(group, map).change
                self.logs[group.id] = owned = (self.logs.get(group.id, NO_TOKENS) - lose) | gain
                self.view.work.confirmed[group.id] = Confirmed(
                    generation_of(group, map), map.map_version, owned, NO_HANDOFF
                )

    def ask(self, verb: str, **fields: Any) -> Any:
        """Return the reply, the code of the error, or None if the request still waits."""
        replies = self.send(verb, **fields)
        self.settle()
        return next((r.code if isinstance(r, BusKVError) else r for r in replies), None)

    def stage(self, name: str, target: str, **fields: Any) -> Any:
        return self.ask("stage_keyspace", name=name, keyspace=target, **fields)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    monkeypatch.setattr(ClusterView, "is_up", lambda *_: True)
    return Cluster()


@pytest.mark.parametrize(
    ("verb", "fields"),
    [
        ("create_keyspace", {"keyspace": A}),
        ("stage_keyspace", {"keyspace": "k", "name": "visible"}),
        ("stage_keyspace", {"keyspace": B, "name": A}),
        ("stage_keyspace", {"keyspace": "k", "name": A, "above_epoch": ABOVE_EPOCH_MAX + 1}),
        ("stage_keyspace", {"keyspace": "k", "name": A, "above_epoch": "7"}),
        ("reveal_keyspaces", {"keyspaces": []}),
        ("reveal_keyspaces", {"keyspaces": A}),
        ("reveal_keyspaces", {"keyspaces": [A], "replace": "k"}),
    ],
)
def test_invalid_requests_change_nothing(cluster: Cluster, verb: str, fields: Any) -> None:
    assert cluster.ask(verb, **fields) == "MALFORMED_REQUEST"
    assert [*cluster.map.keyspaces] == ["default"]


def test_a_staged_range_is_gained_only_above_the_epoch(cluster: Cluster) -> None:
    assert cluster.stage(A, "k", above_epoch=1000, group="g1")["shards"] == ["k-1"]
    orders = [
        (group.epoch, order_for(group, map).change.gain) for map in cluster.history for group in waiting_groups(map)
    ]
    assert {epoch > 1000 for epoch, gain in orders if gain} == {True}
    last_epoch = cluster.map.last_epoch
    assert cluster.stage(A, "k", above_epoch=1000, group="g1")["shards"] == ["k-1"], "a repeat"
    assert cluster.stage(A, "other") == "MALFORMED_REQUEST"
    cluster.stage(B, "k", above_epoch=1000)
    assert cluster.map.last_epoch == last_epoch + 1, "the same backup uses up no more epochs"


def test_shard_ids_stay_valid_with_the_longest_name_and_the_highest_epoch(cluster: Cluster) -> None:
    (id,) = cluster.stage(A, "k" * 56, above_epoch=ABOVE_EPOCH_MAX)["shards"]
    split = with_split(id, b"m", cluster.map)
    assert len(split.ordered(A)) == 2
    assert from_document(to_document(split)).shards == split.shards


def test_several_keyspaces_get_their_names_in_one_change(cluster: Cluster) -> None:
    cluster.stage(A, "default", policy="hash", shards=2, group="g2")
    cluster.stage(B, "k")
    assert cluster.ask("reveal_keyspaces", keyspaces=[A, B]) == "PRECONDITION_FAILED"
    assert cluster.ask("reveal_keyspaces", keyspaces=[A, B], replace=["k"]) == "PRECONDITION_FAILED"
    start = len(cluster.history)
    done = {"keyspaces": ["default", "k"]}
    assert cluster.ask("reveal_keyspaces", keyspaces=[A, B], replace=["default"]) == done
    assert cluster.ask("reveal_keyspaces", keyspaces=[A, B]) == done, "a repeat"
    maps = cluster.history[start - 1 :]
    states = {(map.keyspaces["default"].policy, "k" in map.keyspaces) for map in maps}
    assert states == {("range", False), ("hash", True)}
    assert all(map.shard_of("default", b"key") for map in maps), "requests never get NO_SHARD"
    assert sorted(cluster.map.shards) == ["k-1", "s2", "s3"]
    follower = maps[0]
    for map in maps:
        change = decode_delta(encode_json(delta(follower, map)))
        follower = apply_delta(follower, change) or follower
        assert follower.keyspaces == from_document(to_document(map)).keyspaces == map.keyspaces


def test_the_rename_waits_for_the_loss_and_then_for_a_higher_epoch(cluster: Cluster) -> None:
    cluster.stage(A, "default", group="g2")
    cluster.stalled = {"g1", "g2"}
    replies = cluster.send("reveal_keyspaces", keyspaces=[A], replace=True)
    cluster.settle()
    assert cluster.map.groups["g2"].state is GroupState.ACTIVE
    # A failover gives writes to the old keyspace a higher epoch, after the rename has begun.
    groups = cluster.map.groups | {"g1": a_group(epoch=50)}
    cluster.map, cluster.stalled = replace(cluster.map, groups=groups, last_epoch=50), {"g2"}
    cluster.settle()
    assert (replies, [*cluster.map.staged]) == ([], [A])
    cluster.stalled = set()
    cluster.settle()
    assert replies == [{"keyspaces": ["default"]}]
    assert cluster.map.groups["g2"].epoch > 50


def test_a_rename_that_has_begun_holds_its_keyspaces_and_names(cluster: Cluster) -> None:
    cluster.stage(A, "k", group="g2")
    cluster.stage(B, "k", group="g1")
    assert cluster.ask("reveal_keyspaces", keyspaces=[A, B]) == "MALFORMED_REQUEST"
    cluster.stalled = {"g2"}
    first = cluster.send("reveal_keyspaces", keyspaces=[A])
    second = cluster.send("reveal_keyspaces", keyspaces=[B])
    created = cluster.send("create_keyspace", keyspace="k", policy="hash")
    cluster.settle()
    assert cluster.ask("delete_keyspace", keyspace=A, force=True) == "PRECONDITION_FAILED"
    assert cluster.ask("delete_shard", shard="k-1", force=True) == "PRECONDITION_FAILED"
    assert first == second == created == []
    cluster.stalled = set()
    cluster.settle()
    assert first == [{"keyspaces": ["k"]}]
    assert "exists" in second[0].message
    assert "exists" in created[0].message
    assert cluster.ask("reveal_keyspaces", keyspaces=[B], replace=True) == {"keyspaces": ["k"]}
    assert cluster.ask("reveal_keyspaces", keyspaces=[A]) == "KEYSPACE_UNKNOWN"


def test_a_keyspace_that_is_deleted_or_lacks_a_shard_is_not_renamed(cluster: Cluster) -> None:
    cluster.stage(A, "k", split_at=["m"])
    cluster.ask("delete_shard", shard="k-2")
    assert cluster.ask("reveal_keyspaces", keyspaces=[A]) == "PRECONDITION_FAILED"
    cluster.stalled = {"g1"}
    cluster.ask("delete_keyspace", keyspace=A)
    assert cluster.ask("reveal_keyspaces", keyspaces=[A]) == "KEYSPACE_UNKNOWN"
    assert cluster.ask("reveal_keyspaces", keyspaces=["default"]) == "KEYSPACE_UNKNOWN"


def test_a_replaced_keyspace_stays_in_service_until_its_handoff_ends(cluster: Cluster) -> None:
    cluster.stage(A, "default", group="g2")
    moving = replace(cluster.map.shards["s1"], state=ShardState.MOVING, taker="g2", number=9)
    cluster.map = replace(cluster.map, shards=cluster.map.shards | {"s1": moving})
    assert cluster.ask("reveal_keyspaces", keyspaces=[A], replace=True) is None
    assert cluster.map.shards["s1"] == moving
    arrived = replace(moving, state=ShardState.OK, group="g2", taker="", number=0)
    cluster.map = replace(cluster.map, shards=cluster.map.shards | {"s1": arrived})
    cluster.settle()
    assert not cluster.map.staged
    assert cluster.map.keyspaces["default"].number != Keyspace().number
