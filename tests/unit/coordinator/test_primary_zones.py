"""The setting `primary_zones`: who becomes primary, when a primary returns, and where replicas go."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import strategies as st

from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.codec import encode_json
from bus_kv.protocol.messages.heartbeat import ReplicaReport
from bus_kv.protocol.shard_map import Member, ShardMap
from coordinator.admin.operations import Operations
from coordinator.admin.verbs import Admin
from coordinator.balance.balancer import next_steps
from coordinator.balance.nodes import Lead, MoveReplica
from coordinator.groups.failover import next_roles, nodes_to_poll
from coordinator.groups.roles import filled_up, shrink
from coordinator.view import ClusterView
from tests.support.balancing import KNOBS, World
from tests.support.plans import draining, executed, layouts, map_of, planned, view_of, weighed
from tests.support.slow import for_all

END = 50_000
"""The end of every log, unless a test lets a member lag."""


def preferring(zones: str, map: ShardMap, **settings: Any) -> ShardMap:
    assert map.settings is not None
    return replace(map, settings=replace(map.settings, primary_zones=tuple(zones), **settings))


def three(*groups: str, zones: str = "ab", **settings: Any) -> ShardMap:
    """Return a map in which n1 is in zone a, n2 in b and n3 in c."""
    return preferring(zones, map_of(*groups, nodes="123", zones="abc"), **settings)


def reporting(map: ShardMap, **ends: int) -> ClusterView:
    view = view_of(map)
    assert map.settings is not None
    view.settings = map.settings
    for group in map.groups.values():
        for member in group.members:
            end, status = ends.get(member.node, END), "active" if member.node == group.primary else "following"
            report = ReplicaReport(group.id, group.epoch, group.nonce, status, (group.epoch, end), end, 0, 0, 0, 0)
            view.beats[member.node] = replace(view.beats[member.node], groups=[*view.beats[member.node].groups, report])
    return view


def changed(map: ShardMap, **fields: Any) -> ShardMap:
    return replace(map, groups={"g1": replace(map.groups["g1"], **fields)})


def successor(map: ShardMap, view: ClusterView) -> str:
    view.down.add(map.groups["g1"].primary)
    roles = next_roles(map.groups["g1"], map, view)
    assert roles is not None
    return roles.primary


# ---- failovers ----


def test_a_failover_prefers_the_best_zone_to_a_slightly_newer_log() -> None:
    map = three("123")
    assert successor(map, reporting(map, n2=END - 10)) == "n2"
    assert successor(three("123", zones=""), reporting(map, n2=END - 10)) == "n3"


def test_a_failover_passes_over_a_member_that_is_far_behind_or_flaps() -> None:
    map = three("123")
    assert successor(map, reporting(map, n2=10)) == "n3"
    assert successor(map, replace(reporting(map), is_flapping="n2".__eq__)) == "n3"


def test_an_older_report_does_not_count_as_a_lag() -> None:
    map = three("123")
    view = reporting(map, n2=10)
    view.reported_ns = {"n1": 3 * SECOND_NS, "n2": SECOND_NS, "n3": 4 * SECOND_NS}
    assert successor(map, view) == "n2"


def test_a_moved_primary_stays_in_the_best_zone() -> None:
    map = changed(preferring("ab", map_of("1234", nodes="1234", zones="acbc")), factor=3, move=("n1", "n4"))
    roles = next_roles(map.groups["g1"], map, reporting(map))
    assert roles is not None
    assert roles.primary == "n3"


# ---- returns ----


def test_primaries_return_while_a_member_is_missing_and_auto_balance_is_off() -> None:
    map = changed(three("21", auto_balance=False), factor=3)
    view = reporting(map)
    view.down, view.on_probation = {"n3"}, {"n1", "n3"}
    assert next_steps(map, view) == []
    view.on_probation.remove("n1")
    assert next_steps(map, view) == [Lead("g1", "n1")]


def test_primaries_return_together_and_spread_over_the_zone() -> None:
    map = preferring("a", map_of("312", "312", nodes="123", zones="aab"))
    assert next_steps(map, reporting(map)) == [Lead("g1", "n1"), Lead("g2", "n2")]


@pytest.mark.parametrize("trouble", ["lags", "stale", "flaps", "full", "clock", "drains"])
def test_the_second_zone_leads_while_the_best_one_is_unfit(trouble: str) -> None:
    map = draining(three("321"), "n1") if trouble == "drains" else three("321")
    view = reporting(map, n1=10 if trouble == "lags" else END)
    view.reported_ns = {"n1": -4 * SECOND_NS} if trouble == "stale" else {}
    view.is_flapping = lambda node: (node, trouble) == ("n1", "flaps")
    view.full = {"n1"} if trouble == "full" else set()
    view.clocks.off = {"n1": 60_000} if trouble == "clock" else {}
    assert next_steps(map, view) == [Lead("g1", "n2")]


def test_a_return_asks_for_fresh_reports() -> None:
    map = three("213")
    assert nodes_to_poll(map, reporting(map)) == {"n1", "n2"}
    assert nodes_to_poll(three("123"), reporting(three("123"))) == set()
    both = three("312", "213")
    assert nodes_to_poll(both, reporting(both)) == {"n1", "n2", "n3"}


def test_no_balancer_makes_a_lagging_member_primary() -> None:
    map = three("213", "213", "213")
    assert next_steps(map, reporting(map, n1=10)) == []


def test_a_return_waits_for_a_copy() -> None:
    map = changed(three("21"), factor=3, learners=(Member("n3", "i"),))
    assert next_steps(map, reporting(map)) == []


def test_without_auto_failover_primaries_return_only_on_request() -> None:
    map = three("213", auto_failover=False)
    view = reporting(map)
    assert next_steps(map, view) == []
    view.requests.rebalance = True
    assert next_steps(map, view) == [Lead("g1", "n1")]


@pytest.mark.parametrize(("verb", "fields"), [("failover", {}), ("transfer", {"to": "n2"})])
@pytest.mark.parametrize("is_set_again", [False, True])
def test_an_operators_primary_stays_for_a_while(verb: str, fields: dict[str, Any], is_set_again: bool) -> None:
    after = three("213")
    view = reporting(after)
    admin = Admin(view, lambda *_: None, lambda *_: None, Operations(), 1 << 20)
    admin.on_request(verb, encode_json({"shard": "g1", **fields}), three("123"), 0, lambda _: None)
    view.work.delays.on_tick(SECOND_NS)
    assert next_steps(after, view) == []
    if is_set_again:
        admin.on_request("config", encode_json({"primary_zones": ["a", "b"]}), after, 0, lambda _: None)
        admin.check(after, 0)
    view.work.delays.on_tick(int(2 if is_set_again else KNOBS.tidy_after_s) * SECOND_NS)
    assert next_steps(after, view) == [Lead("g1", "n1")]


# ---- placement ----


def test_a_group_gets_a_replica_in_the_best_zone_that_has_a_node() -> None:
    map = three("3", zones="xba")
    assert filled_up((), 1, map) == (Member("n2", "i"),)
    assert next_steps(map, reporting(map)) == [MoveReplica("g1", "n3", "n2")]


def test_the_last_replica_in_the_best_zone_stays_although_the_nodes_are_uneven() -> None:
    map = three("1", "1", "1")
    assert next_steps(map, reporting(map)) == []


def test_balancing_moves_no_replica_to_a_flapping_node_that_could_not_lead() -> None:
    map = preferring("a", map_of("1", "1", nodes="12", zones="aa"))
    assert next_steps(map, reporting(map)) == [MoveReplica("g1", "n1", "n2")]
    assert next_steps(map, replace(reporting(map), is_flapping="n2".__eq__)) == []


def test_a_smaller_group_keeps_its_replica_in_the_best_zone() -> None:
    map = changed(three("123", zones="c"), factor=2)
    roles = shrink(map.groups["g1"], map)
    assert roles is not None
    assert [m.node for m in roles.members] == ["n1", "n3"]


@pytest.mark.parametrize(("zones", "primaries"), [("aba", {"n1", "n3"}), ("abc", {"n1"})])
def test_a_busy_primary_shares_its_load_only_within_its_zone(zones: str, primaries: set[str]) -> None:
    world = World()
    for number, zone in enumerate(zones, 1):
        world.set_node(f"n{number}", zone=zone)
    world.configure(primary_zones=("a", "b"))
    world.put(range(20), 10, rate=200)
    world.settle()
    assert {group.primary for group in world.map.groups.values()} == primaries


@for_all(st.tuples(layouts(), st.permutations("abcd"), st.integers(1, 4)), examples=200)
def test_every_plan_ends_with_the_primaries_in_the_best_zone(drawn: Any) -> None:
    (map, sizes), order, count = drawn
    map = preferring(order[:count], map)
    after = executed(map, planned(map, weighed(map, *sizes)))
    assert planned(after, weighed(after, *sizes))["steps"] == []
    best = [zone for zone in order[:count] if any(node.zone == zone for node in map.nodes.values())][:1]
    assert not best or [*{after.nodes[group.primary].zone for group in after.groups.values()}] == best
