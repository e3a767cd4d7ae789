"""The balancing of shards over groups, and the number of groups."""

from collections import Counter
from random import Random
from typing import Any

import pytest

from bus_kv.errors import PreconditionFailed
from bus_kv.protocol.admin import AdminRequest, CreateKeyspaceRequest, MoveRequest
from bus_kv.protocol.codec import unshaped
from bus_kv.protocol.messages.shards import Middle
from bus_kv.protocol.shard_map import Keyspace, NodeState
from coordinator.balance.balancer import rebalance_plan
from coordinator.balance.shards import expedite_spare_groups, pinned_shards
from coordinator.groups.roles import nodes_of, sharing_a_zone, zones_of
from coordinator.shards.layout import NewKeyspace, with_keyspace
from tests.support.balancing import KNOBS, World
from tests.support.maps import group_holding
from tests.support.slow import slow

MB = 1 << 20
LONG_S = KNOBS.tidy_after_s + 100


def grown(nodes: int, size: int = 10) -> World:
    """Return a three-node cluster with 100 keys in one shard, after more nodes have joined."""
    world = World()
    world.put(range(100), size)
    world.join(nodes - 3)
    world.settle()
    return world


def plan_of(world: World) -> dict[str, Any]:
    world.beat()
    world.beat()
    return unshaped(rebalance_plan(world.map, world.view))


# ---- nodes join ----


def test_a_fourth_node_gets_half_of_the_data_and_leads_it() -> None:
    world = grown(4)
    assert world.sizes() == {"g1": 500, "g2": 500}
    assert world.map.groups["g1"] == World().map.groups["g1"]
    assert (world.map.groups["g2"].primary, world.copied) == ("n4", 500)
    assert not world.run(LONG_S)


@pytest.mark.parametrize("joining", [[3], [1, 1, 1]])
def test_six_nodes_have_half_each_and_it_is_copied_once(joining: list[int]) -> None:
    world = grown(3)
    for count in joining:
        world.join(count)
        world.settle()
    assert (world.disks(), world.copied) == ([500] * 6, 1500)


def test_large_data_gets_enough_groups_for_even_disks() -> None:
    world = grown(4, 8 * MB)
    assert (world.disks(), world.copied) == ([600 * MB] * 4, 600 * MB)
    world.put(range(100), 2 * MB)
    world.settle(LONG_S)
    assert (len(world.map.groups), len(grown(4, 2 * MB).map.groups)) == (4, 2), "hysteresis"


def test_whole_keyspaces_are_preferred_to_adjacent_shards() -> None:
    for other, expected in ((100, {"small": 1}), (20, {"small": 1, "large": 4})):
        world = World()
        world.set_keyspace("large", shards=10)
        world.set_keyspace("small")
        world.put(range(10), 1000, keyspace="large")
        world.put(range(other), 101, keyspace="small")
        world.join(1)
        world.settle()
        moved = Counter(shard.keyspace for shard in world.map.shards_of("g2"))
        assert moved - Counter(default=1) == expected
        assert len(world.map.group_ranges("large")) <= 2


def test_a_shard_that_cannot_be_split_does_not_block_balancing() -> None:
    world = World()
    world.put(range(100), 10)
    world.ask = lambda _node, _question, then: then(Middle(None))
    for id, zone in zip(("n1", "n2", "n3", "n4"), "aabc", strict=True):
        world.set_node(id, zone=zone)
    world.settle()
    assert world.map.groups["g1"].member("n4")


def test_the_setting_changes_the_number_of_groups_at_once() -> None:
    world = grown(3)
    for count in (4, 1):
        world.configure(groups=count)
        expedite_spare_groups(world.map, world.view)
        world.settle()
        assert ([*world.sizes().values()], world.copied) == ([1000 // count] * count, 0)


# ---- plans ----


def test_the_forecast_matches_a_manual_rebalance() -> None:
    world = grown(3)
    world.configure(auto_balance=False)
    world.join(1)
    plan = plan_of(world)
    assert [(step["kind"], step["bytes"], step["copied"]) for step in plan["steps"]] == [
        ("split", 0, 0),
        ("group", 0, 0),
        ("shards", 500, 0),
        ("replica", 500, 500),
    ]
    assert not world.run(LONG_S)
    world.view.requests.rebalance = True
    world.settle()
    assert (world.copied, world.view.requests.rebalance) == (plan["copied"], False)
    assert plan_of(world) == {"steps": [], "bytes": 0, "copied": 0}


@pytest.mark.slow
def test_a_plan_for_a_large_cluster_is_cut_short_and_says_so() -> None:
    world = World()
    world.set_keyspace("many", shards=5000)
    world.put(range(5000), MB, keyspace="many")
    world.join(3)
    plan = plan_of(world)
    assert (plan["copied"], "more" in plan) == (3 * 2500 * MB, False)
    world.join(94)
    assert plan_of(world)["more"]


# ---- bytes and load ----


def test_a_group_that_has_grown_gives_bytes_to_the_other_one() -> None:
    world = grown(6)
    world.put(range(100, 160), MB)
    assert not world.run(100), "too little to be worth a copy"
    world.put(range(160, 300), MB)
    world.settle()
    assert max(world.disks()) - min(world.disks()) < KNOBS.balance_bytes_min


def test_a_busy_primary_shares_its_load_while_that_lasts() -> None:
    world = grown(3)
    world.put(range(20), 10, rate=200)
    assert not world.run(KNOBS.split_load_s), "it may be a burst"
    world.settle()
    groups = world.map.groups.values()
    rates = {g.primary: world.numbers(*world.map.shards_of(g.id))[2] for g in groups}
    assert (rates, world.copied) == ({"n1": 2000, "n2": 2000}, 0)
    assert not world.run(LONG_S)
    world.put(range(20), 10)
    assert not world.run(KNOBS.tidy_after_s)
    world.settle(LONG_S)
    assert (len(world.map.groups), [*world.map.shards]) == (1, ["s1"])


@pytest.mark.parametrize(("keys", "idle_cores"), [(20, 0.5), (1, 4)])
def test_no_group_is_made_on_a_saturated_machine_or_for_one_key(keys: int, idle_cores: float) -> None:
    world = grown(3)
    world.idle_cores = idle_cores
    world.put(range(keys), 10, rate=4000 // keys)
    assert not world.run(LONG_S)


def test_load_moves_to_other_nodes_and_does_not_come_back_for_its_bytes() -> None:
    world = grown(6, 4 * MB)
    world.put(range(50), 4 * MB, rate=60)
    world.settle(LONG_S)
    assert [world.numbers(*world.map.shards_of(id))[2] for id in world.map.groups] == [1500] * 2
    assert world.disks() == [200 * MB] * 6


# ---- groups that are not needed ----


def test_a_group_leaves_long_after_its_node_is_drained_but_not_while_that_is_down() -> None:
    world = grown(4)
    world.set_node("n4", state=NodeState.DRAINING)
    world.settle()
    world.set_node("n4", state=NodeState.DOWN)
    assert not world.run(LONG_S)
    world.set_node("n4", state=NodeState.DRAINED)
    assert not world.run(KNOBS.tidy_after_s)
    world.settle()
    assert world.sizes() == {"g1": 1000}


@pytest.mark.parametrize("placing", [MoveRequest("s1", group="g1"), CreateKeyspaceRequest("default", group="g1")])
def test_a_shard_placed_by_an_operator_is_pinned_for_a_while(placing: AdminRequest) -> None:
    world = grown(3)
    world.view.work.delays.block("move", pinned_shards(placing, world.map), 500)
    world.join(1)
    assert not world.run(490)
    assert plan_of(world)["steps"], "unless an operator asks for balance"
    assert world.run(100)


# ---- factors ----


def test_a_group_whose_shards_all_change_their_factor_stays() -> None:
    world = grown(3)
    world.configure(auto_balance=False)
    world.set_keyspace("default", factor=2)
    world.settle()
    assert {id: group.factor for id, group in world.map.groups.items()} == {"g1": 2}


@pytest.mark.parametrize(("factor", "copied"), [(1, 0), (5, 140)])
def test_a_keyspace_leaves_a_shared_group_for_its_factor(factor: int, copied: int) -> None:
    world = grown(3)
    world.configure(auto_balance=False, groups=1)
    world.join(2)
    world.set_keyspace("own", factor)
    world.put(range(7), 10, keyspace="own")
    assert plan_of(world)["copied"] >= copied
    world.settle()
    assert [len(group_holding(id, world.map).members) for id in ("s1", "own_0")] == [3, factor]
    assert world.copied == copied


def test_a_keyspace_is_not_created_in_a_group_of_another_factor() -> None:
    world, new = World(), NewKeyspace(Keyspace(replication_factor=1), (), "g1")
    with pytest.raises(PreconditionFailed, match="has replication factor 3"):
        with_keyspace("k", new, world.map, world.view, str)


# ---- all together ----


@pytest.mark.parametrize("seed", [*range(5), *map(slow, range(5, 12))])
def test_every_cluster_converges(seed: int) -> None:
    random, world = Random(seed), World()
    zones = random.choice([[""], ["a", "b"], ["a", "b", "c", ""]])
    weights = random.choice([[1], [1, 1, 2, 3]])
    for name in ["default", "a", "b"][: random.randint(1, 3)]:
        world.set_keyspace(name, random.choice([1, 2, 3, 3, 3, 5]), random.choice([1, 1, 8]))
    for count in sorted([random.randint(3, 12), 3 + seed % 10]):
        for number in range(1, count + 1):
            world.set_node(f"n{number}", zone=random.choice(zones), weight=random.choice(weights))
        for name in [*world.map.keyspaces] * 2:
            keys = range(first := random.randrange(60), first + random.randrange(40))
            world.put(keys, random.choice([9, MB, 30 * MB]), random.choice([0, 0, 9, 200]), name)
        world.settle(LONG_S)
    assert not world.run(LONG_S)
    map = world.map
    for id, shard in map.shards.items():
        group = group_holding(id, map)
        assert group.factor == map.keyspaces[shard.keyspace].replication_factor
        has_all = zones_of(nodes_of(group), map.nodes) == zones_of(map.nodes, map.nodes)
        assert has_all or not sharing_a_zone(group.members, map.nodes)
