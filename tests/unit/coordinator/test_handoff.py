"""Creation, deletion, split and merge of shards: the map at each step, and the orders to the logs."""

from __future__ import annotations

from dataclasses import replace

import pytest

from bus_kv.errors import BusKVError, MalformedRequest
from bus_kv.protocol.codec import encode_cbor, unshaped
from bus_kv.protocol.ranges import ALL_TOKENS, NO_TOKENS, Ranges, prefix_of, token_range
from bus_kv.protocol.shard_map import ShardState
from coordinator.shards.ranges import check_reported, waiting_groups
from tests.support.handoff import ABOVE, APART, BELOW, LEFT, MESSAGE_BYTES, RIGHT, Cluster
from tests.support.maps import PREFIX, WHOLE, a_group, a_shard, members_of

# ---- creation and deletion ----


def test_a_creation_completes_when_the_log_has_the_range() -> None:
    cluster = Cluster(LEFT)
    replies = cluster.ask("create_shard", shard="s2", start="m")
    cluster.plan()
    cluster.plan()
    assert (replies, cluster.map.shards["s2"].state) == ([], ShardState.NEW)
    cluster.obey()
    cluster.plan()
    assert (replies[0]["group"], cluster.map.shards["s2"], cluster.logs["g1"]) == ("g1", RIGHT, WHOLE)


def test_a_range_is_not_free_before_its_log_has_lost_it() -> None:
    cluster = Cluster(LEFT, RIGHT)
    deleted = cluster.ask("delete_shard", shard="s2")
    cluster.plan()
    created = cluster.ask("create_shard", shard="s2", start="m")
    cluster.plan()
    assert (deleted, cluster.map.shards["s2"].state) == ([], ShardState.DELETED)
    cluster.obey()
    assert cluster.logs["g1"] == BELOW
    cluster.settle()
    assert (deleted, created[0]["id"]) == ([{"shard": "s2", "keys": 0}], "s2")
    assert cluster.logs["g1"] == WHOLE


def test_a_confirmation_does_not_cover_later_changes() -> None:
    """The order to gain the range may still be in flight."""
    cluster = Cluster(LEFT, RIGHT)
    cluster.do("delete_shard", shard="s2")
    cluster.ask("create_shard", shard="s2", start="m")
    cluster.plan()
    cluster.ask("delete_shard", shard="s2")
    cluster.plan()
    assert cluster.map.shards["s2"].state is ShardState.DELETED


def test_a_confirmation_does_not_count_for_a_reused_map_version() -> None:
    cluster = Cluster(LEFT)
    before = cluster.map
    cluster.do("create_shard", shard="s3", start="x")
    cluster.map = before
    replies = cluster.ask("create_shard", shard="s2", start="m", end="n")
    cluster.plan()
    cluster.plan()
    assert replies == []


@pytest.mark.parametrize(("what", "more"), [("shard", {"start": "m"}), ("keyspace", {})])
def test_a_creation_that_waits_does_not_undo_a_deletion(what: str, more: dict[str, str]) -> None:
    cluster = Cluster(LEFT)
    created = cluster.ask(f"create_{what}", **{what: "new"}, **more)
    cluster.plan()
    cluster.do(f"delete_{what}", **{what: "new"})
    assert "was deleted" in created[0].message
    assert ([*cluster.map.shards], [*cluster.map.keyspaces]) == (["s1"], ["default"])


def test_keys_are_deleted_by_force_only() -> None:
    cluster = Cluster()
    cluster.keys = 3
    with pytest.raises(BusKVError, match="--force"):
        cluster.do("delete_shard", shard="s1")
    assert cluster.logs["g1"] == WHOLE
    assert cluster.do("delete_shard", shard="s1", force=True)["keys"] == 3


@pytest.mark.parametrize("shard", ["s1", "s2"])
def test_a_shard_that_is_merged_meanwhile_is_not_deleted(shard: str) -> None:
    cluster = Cluster(LEFT, RIGHT)
    cluster.ask("merge", left="s1", right="s2")
    with pytest.raises(BusKVError, match="meanwhile"):
        cluster.do("delete_shard", shard=shard, force=True)
    assert cluster.logs["g1"] == WHOLE


def test_the_second_shard_for_a_range_is_refused() -> None:
    cluster = Cluster(LEFT)
    cluster.ask("create_shard", shard="s2", start="m")
    with pytest.raises(BusKVError, match="s2 owns keys"):
        cluster.do("create_shard", shard="s3", start="x", group="g2")


def test_concurrent_keyspace_creations_share_two_map_changes() -> None:
    cluster = Cluster()
    replies = [cluster.ask("create_keyspace", keyspace=f"k{i}") for i in range(20)]
    cluster.settle()
    assert [answer[0]["shards"] for answer in replies] == [[f"k{i}-1"] for i in range(20)]
    assert len({keyspace.number for keyspace in cluster.map.keyspaces.values()}) == 21
    assert cluster.map.map_version == 3


@pytest.mark.parametrize("stem", ["", "ü" * 50])
def test_a_full_map_refuses_new_shards_and_has_room_for_deletions(stem: str) -> None:
    cluster, bounds = Cluster(), [f"{stem}{i:02}" for i in range(20)]
    replies = [cluster.ask("create_keyspace", keyspace=f"k{i}", split_at=bounds) for i in range(40)]
    cluster.settle()
    assert "create fewer shards" in replies[-1][0].message
    assert len(encode_cbor(unshaped(cluster.map.public()))) <= MESSAGE_BYTES
    for name in [*cluster.map.keyspaces][1:]:
        cluster.ask("delete_keyspace", keyspace=name)
    cluster.settle()
    assert [*cluster.map.shards] == ["s1"]


# ---- deleted ranges and their groups (H8, H9) ----


def test_a_deleted_range_returns_to_the_group_that_knows_its_requests() -> None:
    cluster = Cluster(LEFT, APART)
    cluster.do("delete_shard", shard="s2")
    with pytest.raises(BusKVError, match="in g2"):
        cluster.do("create_shard", shard="s3", start="x", group="g1")
    assert cluster.do("create_shard", shard="s3", start="x")["group"] == "g2"


def test_a_keyspace_returns_with_its_number_and_its_groups() -> None:
    cluster = Cluster()
    cluster.do("config", groups=2)
    cluster.do("create_keyspace", keyspace="k", split_at=["a", "b", "c"])
    before = cluster.map.keyspaces["k"]
    assert cluster.places("k") == [(b"", "g2"), (b"a", "g2"), (b"b", "g1"), (b"c", "g1")]
    cluster.do("delete_keyspace", keyspace="k")
    with pytest.raises(BusKVError, match="same policy"):
        cluster.do("create_keyspace", keyspace="k", policy="hash")
    cluster.do("create_keyspace", keyspace="k")
    assert (cluster.map.keyspaces["k"], cluster.places("k")) == (before, [(b"", "g2"), (b"b", "g1")])


def test_adjacent_deleted_ranges_are_coalesced() -> None:
    cluster = Cluster(LEFT, RIGHT)
    cluster.do("delete_shard", shard="s2")
    cluster.view.now_ms = 5
    cluster.do("delete_shard", shard="s1")
    (was,) = cluster.map.was
    assert (was.start, was.end, was.until_ms) == (b"", None, 5 + cluster.view.knobs.dedup_window_ms)


def test_a_group_leaves_when_it_has_forgotten_the_requests_of_its_last_shard() -> None:
    cluster = Cluster(LEFT, APART)
    cluster.do("delete_shard", shard="s2")
    cluster.view.now_ms = cluster.view.knobs.dedup_window_ms
    beats, cluster.view.beats = cluster.view.beats, {}
    cluster.plan()
    assert "g2" in cluster.map.groups, "a new coordinator knows its own clock only"
    cluster.view.beats = beats
    cluster.plan()
    assert "g2" not in cluster.map.groups
    assert cluster.do("create_shard", shard="s2", start="m")["group"] == "g1"


@pytest.mark.parametrize("group", ["g1", "g2"])
def test_a_group_wants_as_many_members_as_its_keyspaces_need(group: str) -> None:
    cluster = Cluster()
    cluster.do("create_keyspace", keyspace="k", group=group)
    cluster.do("config", keyspace="k", replication_factor=5)
    (shard,) = cluster.map.ordered("k")
    assert (shard.to or shard.group) == "g2"
    assert {id: g.factor for id, g in cluster.map.groups.items()} == {"g1": 3, "g2": 5}


def test_a_group_without_shards_needs_no_more_members_than_any_keyspace() -> None:
    cluster = Cluster()
    cluster.do("create_keyspace", keyspace="k", replication_factor=5)
    cluster.do("delete_keyspace", keyspace="k")
    assert cluster.map.groups["g2"].factor == 3


def stopped() -> Cluster:
    """The only member of g2 is down."""
    last = a_shard("s3", b"x", group="g2")
    cluster = Cluster(a_group("g2", members=members_of("n3")), LEFT, replace(APART, end=b"x"), last)
    cluster.view.down.add("n3")
    return cluster


def test_the_ranges_of_a_stopped_group_are_free_once_all_are_deleted() -> None:
    cluster = stopped()
    assert cluster.do("delete_shard", shard="s2", force=True)["keys"] is None
    with pytest.raises(BusKVError, match="g2, which has stopped"):
        cluster.do("create_shard", shard="s2", start="m", end="x")
    with pytest.raises(BusKVError, match="--force"):
        cluster.do("delete_shard", shard="g2")
    cluster.do("delete_shard", shard="g2", force=True)
    assert cluster.map.has_deleted("g2", 1)
    assert cluster.do("create_shard", shard="s2", start="m")["group"] == "g1"


def test_a_stopped_group_that_returns_loses_its_deleted_ranges() -> None:
    cluster = stopped()
    cluster.do("delete_shard", shard="s2", force=True)
    cluster.view.down.clear()
    cluster.settle()
    assert cluster.logs["g2"] == token_range(PREFIX, b"x")


# ---- split and merge ----


def test_split_and_merge_need_no_log_and_receipts_find_the_survivor() -> None:
    cluster = Cluster(LEFT, RIGHT)
    new = cluster.do("split", shard="s2", at="x")["new"]["id"]
    cluster.do("merge", left="s2", right=new)
    cluster.do("merge", left="s1", right="s2")
    assert (cluster.map.map_version, cluster.view.work.confirmed) == (4, {})
    assert (cluster.map.shards, cluster.map.merged) == ({"s1": a_shard()}, {new: "s1", "s2": "s1"})


def test_the_id_of_a_merged_shard_can_be_reused() -> None:
    cluster = Cluster(LEFT, replace(RIGHT, end=b"x"))
    cluster.do("merge", left="s1", right="s2")
    cluster.do("create_shard", shard="s2", start="x")
    assert cluster.map.merged == {}


def test_a_split_whose_key_has_left_the_shard_is_refused_without_waiting() -> None:
    cluster = Cluster()
    cluster.ask("split", shard="s1", at="m")
    with pytest.raises(BusKVError, match="meanwhile"):
        cluster.do("split", shard="s1", at="x")


# ---- when map and log disagree ----


def test_a_recovered_log_follows_the_map() -> None:
    cluster = Cluster(a_group(reconcile="map", recovered=1), LEFT)
    cluster.logs["g1"] = ABOVE
    cluster.settle()
    assert (cluster.logs["g1"], cluster.map.groups["g1"].reconcile) == (BELOW, "")


def test_a_restored_map_takes_nothing_from_a_log() -> None:
    """The range of s2 was created again, and so was a keyspace that this map has never had."""
    cluster = Cluster(LEFT, replace(RIGHT, state=ShardState.DELETED, since=1))
    cluster.logs["g1"] = ranges = ABOVE | Ranges(token_range(prefix_of(7, "hash")))
    cluster.restore()
    cluster.settle()
    assert cluster.logs["g1"] == cluster.map.ranges_of(cluster.map.shards.values()) == ranges
    assert (cluster.map.shards["s2"], cluster.map.keyspaces["restored-7"].policy) == (RIGHT, "hash")


@pytest.mark.parametrize("first", ["g1", "g2"])
@pytest.mark.parametrize("state", [ShardState.OK, ShardState.NEW, ShardState.DELETED])
def test_a_restored_map_has_each_key_once(state: ShardState, first: str) -> None:
    """The map predates the deletion of the range in g1 and its creation in g2."""
    cluster = Cluster(a_group("g2"), LEFT, replace(RIGHT, state=state))
    cluster.logs = {"g1": BELOW, "g2": ABOVE}
    cluster.restore()
    cluster.obey(first)
    cluster.settle()
    assert cluster.places() == [(b"", "g1"), (b"m", "g2")]
    assert (cluster.logs, waiting_groups(cluster.map)) == ({"g1": BELOW, "g2": ABOVE}, [])


def test_a_creation_continues_after_a_restore() -> None:
    cluster = Cluster(LEFT, replace(APART, state=ShardState.NEW))
    cluster.logs["g2"] = NO_TOKENS
    cluster.restore()
    cluster.settle()
    assert (cluster.map.shards["s2"], cluster.logs["g2"]) == (APART, ABOVE)


def test_creation_waits_for_all_logs_after_a_restore() -> None:
    cluster = Cluster(LEFT)
    cluster.logs["g1"] = WHOLE
    cluster.restore()
    with pytest.raises(BusKVError, match="owns keys"):
        cluster.do("create_shard", shard="s2", start="m", group="g2")


@pytest.mark.parametrize("bounds", [ALL_TOKENS, (PREFIX, prefix_of(9, "range")), (b"\2", b"\3")])
def test_impossible_ranges_do_not_become_shards(bounds: tuple[bytes, ...]) -> None:
    with pytest.raises(MalformedRequest):
        check_reported(Ranges(bounds))
