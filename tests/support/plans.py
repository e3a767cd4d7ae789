"""Small maps and views for the planners, and the execution of their plans."""

from dataclasses import replace
from typing import Any

from hypothesis import strategies as st

from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.codec import unshaped
from bus_kv.protocol.messages.heartbeat import Heartbeat, ReplicaReport
from bus_kv.protocol.settings import Settings
from bus_kv.protocol.shard_map import Keyspace, Member, NodeState, ShardMap
from coordinator.balance import balancer
from coordinator.view import ClusterView
from tests.support.maps import a_group, a_map, a_node, members_of


def map_of(*groups: str, nodes: str, zones: str = "") -> ShardMap:
    """Build a map. A node is a character, and a group its members, primary first. A space means no zone."""
    known = {f"n{n}": a_node(f"n{n}", zone=zones[at : at + 1].strip() or None) for at, n in enumerate(nodes)}
    records = {
        f"g{i}": a_group(
            f"g{i}", epoch=i, factor=len(groups[0]), members=members_of(" ".join(f"n{n}" for n in members))
        )
        for i, members in enumerate(groups, 1)
    }
    factor = len(groups[0])
    keyspace = Keyspace(replication_factor=factor)
    return a_map(
        *records.values(), keyspace=keyspace, nodes=known.values(), settings=Settings(5, 3, 3, groups=len(groups))
    )


def view_of(map: ShardMap) -> ClusterView:
    return ClusterView(beats={id: Heartbeat(id, "i", (1, "r")) for id in map.nodes})


def planned(map: ShardMap, view: ClusterView) -> dict[str, Any]:
    """Return the whole plan, and its steps by kind."""
    plan = unshaped(balancer.rebalance_plan(map, view))
    assert "more" not in plan
    kinds = {"replicas": "replica", "primaries": "primary"}
    return plan | {name: [s for s in plan["steps"] if s["kind"] == kind] for name, kind in kinds.items()}


def draining(map: ShardMap, id: str) -> ShardMap:
    return replace(map, nodes={**map.nodes, id: replace(map.nodes[id], state=NodeState.DRAINING)})


def weighed(map: ShardMap, *sizes: tuple[int, int]) -> ClusterView:
    """Return a view in which the groups have these megabytes and thousands of operations per second."""
    view = view_of(map)
    view.knobs = replace(view.knobs, balance_bytes_min=1, balance_load_min=1)
    for at_s in (0, 100):
        for node in map.nodes:
            led = [
                ReplicaReport(
                    group.id,
                    group.epoch,
                    group.nonce,
                    "active",
                    (1, 1),
                    1,
                    1,
                    1,
                    bytes=megabytes << 20,
                    operations=at_s * 1000 * load,
                    shards={map.shards_of(group.id)[0].id: (1, megabytes << 20, at_s * 1000 * load)},
                )
                for group, (megabytes, load) in zip(map.groups.values(), sizes, strict=True)
                if group.primary == node
            ]
            beat = Heartbeat(node, "i", (1, "r"), map_version=1, groups=led)
            view.loads.on_heartbeat(beat, map, at_s * SECOND_NS)
    return view


def executed(map: ShardMap, plan: dict[str, Any]) -> ShardMap:
    groups = {**map.groups}
    for step in [step for step in plan["steps"] if step["kind"] in ("replica", "primary")]:
        group, source, target = groups[step["group"]], step["from"], step["to"]
        members = group.members
        if step["kind"] == "replica":
            assert group.member(source)
            assert not group.member(target)
            members = (*(m for m in members if m.node != source), Member(target, "i"))
        else:
            assert group.primary == source
        primary = target if group.primary == source else group.primary
        groups[group.id] = replace(group, members=members, primary=primary)
    return replace(map, groups=groups)


@st.composite
def layouts(draw: st.DrawFn) -> tuple[ShardMap, list[tuple[int, int]]]:
    """Generate groups of any size and placement, on nodes with various weights and zones."""
    nodes = "123456"[: draw(st.integers(2, 6))]
    factor = draw(st.integers(2, min(3, len(nodes))))
    members = st.permutations(nodes).map(lambda order: "".join(order[:factor]))
    groups = draw(st.lists(members, min_size=1, max_size=8))
    zones = draw(st.one_of(st.just(""), st.text("abcd ", min_size=len(nodes), max_size=len(nodes))))
    map = map_of(*groups, nodes=nodes, zones=zones)
    weights = {id: draw(st.sampled_from((1, 1, 2, 3))) for id in map.nodes}
    weighted = {id: replace(node, weight=weights[id]) for id, node in map.nodes.items()}
    size = st.one_of(st.integers(0, 5), st.integers(0, 1000))
    sizes = draw(st.lists(st.tuples(size, size), min_size=len(groups), max_size=len(groups)))
    return replace(map, nodes=weighted), sizes
