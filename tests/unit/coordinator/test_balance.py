"""The balancing of replicas and primaries over the nodes."""

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import pytest

from bus_kv.errors import MalformedRequest, ShardUnavailable
from bus_kv.protocol.codec import encode_json
from bus_kv.protocol.messages.heartbeat import Heartbeat, decode_heartbeat
from bus_kv.protocol.shard_map import Group, NodeState, ShardMap, stored_map, to_document
from coordinator.balance.balancer import next_steps, with_balance
from coordinator.balance.nodes import Lead, MoveReplica, ended_moves
from tests.support.maps import EMPTY_MAP
from tests.support.plans import draining, executed, layouts, map_of, planned, view_of, weighed
from tests.support.slow import for_all


def moves(map: ShardMap) -> dict[str, tuple[str, str] | None]:
    view = view_of(map)
    steps = [step for step in next_steps(map, view) if isinstance(step, MoveReplica)]
    ended = {id: group.move for id, group in ended_moves(map, view).items()}
    return ended or {step.group: (step.source, step.target) for step in steps}


def test_a_replica_moves_from_a_full_node_to_an_empty_one() -> None:
    assert moves(map_of("12", "21", "12", nodes="123")) == {"g2": ("n1", "n3")}, "no primary"


THIRTY = "abcdefghijklmnopqrstuvwxyz0123"


def test_a_grown_cluster_moves_replicas_of_groups_without_a_common_node_together() -> None:
    map = map_of(*["abc", "def", "ghi", "jkl"] * 2, "abc", "def", nodes=THIRTY)
    begun = moves(map)
    nodes = [node for id, move in begun.items() if move for node in (*map.groups[id].all_nodes, move[1])]
    assert (len(begun), len({*nodes})) == (4, 16)
    assert len(planned(map, view_of(map))["replicas"]) == 18, "one for each new node"


def test_a_node_at_the_mean_keeps_its_replicas_while_fuller_ones_are_busy() -> None:
    assert [*moves(map_of(*["ab"] * 6, "cd", "cd", nodes="abcdefgh"))] == ["g1"]


@pytest.mark.parametrize(("nodes", "at_once"), [(12, 2), (30, 6)])
def test_a_larger_cluster_drains_more_replicas_at_once(nodes: int, at_once: int) -> None:
    map = draining(map_of(*["ab"] * 8, nodes=THIRTY[:nodes]), "na")
    for _ in range(8):
        map = with_balance(map, view_of(map), str)
    assert sum([group.move is not None for group in map.groups.values()]) == at_once


def test_an_even_load_stays() -> None:
    assert moves(map_of("12", "23", "31", nodes="123")) == {}
    assert moves(map_of("12", nodes="123")) == {}, "one replica more or less is even"


def test_a_replica_of_a_drained_node_stays_in_its_zone() -> None:
    map = map_of("123", nodes="123456", zones="abcabc")
    assert moves(draining(map, "n2")) == {"g1": ("n2", "n5")}


def test_balancing_does_not_put_two_replicas_into_one_zone() -> None:
    assert moves(map_of("12", "12", "12", nodes="123", zones="aba")) == {"g1": ("n1", "n3")}
    assert moves(map_of("12", "12", "12", nodes="123", zones="abb")) == {"g1": ("n2", "n3")}
    assert moves(map_of("123", "123", "123", nodes="1234", zones="abcc")) == {"g1": ("n3", "n4")}


def test_replicas_move_to_zones_that_were_added() -> None:
    map = map_of("123", "312", nodes="12345", zones="aaabc")
    plan = planned(map, view_of(map))
    assert len(plan["replicas"]) == 4
    after = executed(map, plan)
    assert [zones_of(group, after) for group in after.groups.values()] == [["a", "b", "c"]] * 2
    by_order = view_of(map)
    by_order.settings = replace(by_order.settings, auto_balance=False)
    assert next_steps(map, by_order) == []


def test_a_replica_returns_to_the_zone_of_a_node_that_was_drained() -> None:
    map = map_of("12", nodes="123", zones="aba")
    drained = executed(map, planned(draining(map, "n2"), view_of(map)))
    assert zones_of(drained.groups["g1"], drained) == ["a", "a"]
    assert moves(drained) == {"g1": ("n3", "n2")}


def test_a_replica_stays_where_no_other_zone_is_known_to_have_a_fit_node() -> None:
    assert moves(map_of("12", nodes="123", zones="aaa")) == {}
    assert moves(map_of("12", nodes="123", zones="aa ")) == {}
    assert moves(map_of("12", nodes="123")) == {}
    map = map_of("12", nodes="123", zones="aab")
    view = view_of(map)
    view.full.add("n3")
    assert next_steps(map, view) == []


def test_a_primary_hands_over_to_a_member_that_leads_two_groups_fewer() -> None:
    map = map_of("12", "12", "21", "12", nodes="12")
    view = view_of(map)
    assert next_steps(map, view) == [Lead("g1", "n2")]
    assert next_steps(map_of("12", "12", "21", nodes="12"), view) == []
    view.down.add("n2")
    assert next_steps(map, view) == [], "nothing moves while a member is missing"


def test_a_move_ends_when_its_node_is_down() -> None:
    map = map_of("12", nodes="123")
    moving = replace(map, groups={"g1": replace(map.groups["g1"], move=("n2", "n3"))})
    assert moves(moving) == {}
    down = {**moving.nodes, "n3": replace(moving.nodes["n3"], state=NodeState.DOWN)}
    assert moves(replace(moving, nodes=down)) == {"g1": None}


def test_a_weight_of_zero_is_refused() -> None:
    """Loads are divided by the weight, so a forged zero would crash the coordinator."""
    beat = json.loads(Heartbeat("n1", "i", (1, "r")).encode())
    assert decode_heartbeat(encode_json(beat)).weight == 1
    with pytest.raises(MalformedRequest, match="weight"):
        decode_heartbeat(encode_json({**beat, "weight": 0}))
    document = to_document(map_of("12", nodes="12"))
    document["nodes"]["n1"]["weight"] = 0
    assert stored_map(document) == EMPTY_MAP


# ---- forecasts ----


def test_a_plan_ends_with_an_even_load_and_names_every_step() -> None:
    map = map_of("12", "12", "12", "12", "21", "12", nodes="1234")
    view = view_of(map)
    view.settings = replace(view.settings, auto_balance=False)
    assert next_steps(map, view) == []
    moves = planned(map, view)
    replicas = Counter(member.node for group in map.groups.values() for member in group.members)
    for move in moves["replicas"]:
        replicas[move["from"]] -= 1
        replicas[move["to"]] += 1
    assert replicas == dict.fromkeys(("n1", "n2", "n3", "n4"), 3)
    assert len(moves["replicas"]) == 6
    view.requests.rebalance = True
    assert next_steps(map, view), "it does so although it is not automatic"


def held(map: ShardMap, sizes: Sequence[tuple[int, int]]) -> tuple[Counter[str], Counter[str]]:
    """Return the megabytes of each node's replicas, and the load of the groups that it leads."""
    megabytes, loads = Counter[str](), Counter[str]()
    for group, (size, load) in zip(map.groups.values(), sizes, strict=True):
        megabytes.update({member.node: size for member in group.members})
        loads[group.primary] += load
    return megabytes, loads


def test_replicas_are_swapped_if_one_node_has_the_large_ones() -> None:
    map, sizes = (map_of("12", "12", "34", "34", nodes="1234"), [(900, 0), (800, 0), (10, 0), (20, 0)])
    plan = planned(map, weighed(map, *sizes))
    assert [step["bytes"] >> 20 for step in plan["replicas"]] == [800, 10, 800, 10]
    megabytes, _ = held(executed(map, plan), sizes)
    assert sorted(megabytes.values()) == [820, 820, 910, 910]


def test_nodes_that_differ_by_little_stay_as_they_are() -> None:
    map = map_of("12", "12", "34", "34", nodes="1234")
    view = weighed(map, (9, 9), (9, 9), (1, 1), (1, 1))
    view.knobs = replace(view.knobs, balance_bytes_min=100 << 20, balance_load_min=100_000)
    assert planned(map, view)["replicas"] == []
    view = weighed(map, (120, 0), (100, 0), (90, 0), (90, 0))
    assert planned(map, view)["replicas"] == []


def test_primaries_are_swapped_if_one_node_leads_the_busy_groups() -> None:
    map, sizes = map_of("12", "12", "21", "21", nodes="12"), [(1, 70), (1, 60), (1, 5), (1, 1)]
    plan = planned(map, weighed(map, *sizes))
    assert plan["replicas"] == []
    assert len(plan["primaries"]) == 2
    _, loads = held(executed(map, plan), sizes)
    assert sorted(loads.values()) == [65, 71]


def zones_of(group: Group, map: ShardMap) -> list[str]:
    """Return the zones of the members that have one."""
    return sorted(zone for m in group.members if (zone := map.nodes[m.node].zone))


@for_all(layouts(), examples=200)
def test_every_plan_converges(drawn: tuple[ShardMap, list[tuple[int, int]]]) -> None:
    map, sizes = drawn
    plan = planned(map, weighed(map, *sizes))
    after = executed(map, plan)
    assert planned(after, weighed(after, *sizes))["steps"] == []
    all_zones = {node.zone for node in map.nodes.values() if node.zone}
    for group in after.groups.values():
        zones = zones_of(group, after)
        assert len({*zones}) == len(zones) or {*zones} == all_zones, "none is shared needlessly"


def test_a_plan_is_refused_while_a_member_is_missing() -> None:
    map = map_of("12", "12", nodes="123")
    view = view_of(map)
    view.down.add("n2")
    with pytest.raises(ShardUnavailable):
        planned(map, view)
