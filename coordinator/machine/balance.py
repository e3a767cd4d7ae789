"""Planners for groups on nodes: which replica moves to which node, and which member leads.

A move is a wish in the group's record, so it survives coordinators, and is cancelled by taking it away. `next_roles`
carries it out: the new node learns, becomes a member, takes over if the old one leads, and the old one leaves.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING

from bus_kv.protocol.shard_map import GroupState, NodeState
from coordinator.machine.exchange import exchange
from coordinator.machine.placement import preference, replica_counts, sharing_a_zone, zones_of
from coordinator.machine.roles import fittest
from coordinator.machine.steps import Count, Lead, MoveReplica

if TYPE_CHECKING:
    from bus_kv.protocol.shard_map import Group, Node, ShardMap
    from coordinator.machine.cluster_view import ClusterView
    from coordinator.machine.steps import Step

MOVES_MAX = 2
"""Replicas that move at a time: each is copied over the network and through two disks."""


def ended_moves(map: ShardMap, view: ClusterView) -> dict[str, Group]:
    """Groups without their wish, where that is done or cannot be."""
    return {
        id: replace(group, move=None) for id, group in map.groups.items()
        if group.move and _is_over(group, map, view)
    }  # fmt: skip


def drain(map: ShardMap, view: ClusterView) -> list[Step]:
    """One replica leaves a node that is drained."""
    moving = sum(group.move is not None for group in map.groups.values())
    if moving >= MOVES_MAX or not any(_is_leaving(id, map) for id in map.nodes):
        return []
    load = replica_counts(map.groups.values())
    for id, group in sorted(map.groups.items()):
        for member in () if group.move or id in map.moving else (*group.members, *group.learners):
            if _is_leaving(member.node, map) and (
                to := _target(group, member.node, map, view, load)
            ):
                return [MoveReplica(id, member.node, to.id)]
    return []


def even_primaries(map: ShardMap, view: ClusterView) -> list[Step]:
    """A primary hands over to a member that leads no more than it afterwards, if possible one with few replicas."""
    led = Counter(group.primary for group in map.groups.values())
    if max(led.values(), default=0) < 2:
        return []
    load = replica_counts(map.groups.values())
    for group in sorted(map.groups.values(), key=lambda group: (-group.created, group.id)):
        rest = (led[group.primary] - 1) / map.nodes[group.primary].weight
        levels = [((led[n] + 1) / map.nodes[n].weight, load[n], n) for n in _able(group, map, view)]
        level, _, least = min(levels, default=(0, 0, ""))
        if least and level <= rest:
            return [Lead(group.id, least)]
    return []


def _able(group: Group, map: ShardMap, view: ClusterView) -> list[str]:
    """The members that may lead."""
    return [m.node for m in fittest(group.members, view) if not _is_leaving(m.node, map)]


def even_node_load(map: ShardMap, view: ClusterView) -> list[Step]:
    """One primary hands over, or two change places, from a node whose groups have much to do to one with less."""
    weights = {id: node.weight for id, node in map.nodes.items() if node.state is NodeState.UP}
    holds: dict[str, dict[str, float]] = {node: {} for node in weights}
    for id, group in map.groups.items():
        load = view.loads.of(id)
        if load is None or load.operations_s is None:
            return []
        if group.primary in holds:
            holds[group.primary][id] = load.operations_s
    if max([len(led) for led in holds.values()], default=0) < 2:
        return []
    able = {id: _able(group, map, view) for id, group in map.groups.items()}
    swaps = exchange(holds, weights, view.balance_load_min, lambda id, _, to: to in able[id])
    return [Lead(id, to) for id, _, to in swaps]


def _is_over(group: Group, map: ShardMap, view: ClusterView) -> bool:
    """Whether a move is done, or cannot be: its target is not there to take the replica, or not fit to lead."""
    assert group.move is not None
    source, target = group.move
    has_left = all(m.node != source for m in (*group.members, *group.learners))
    return not can_take(target, map, view) or (has_left and group.member(target) is not None)


def can_take(node: str, map: ShardMap, view: ClusterView) -> bool:
    """Whether a node is there, and fit for another replica."""
    is_up = node in map.nodes and map.nodes[node].state is NodeState.UP
    return is_up and node not in view.full | view.clocks.off.keys()


def _is_leaving(node: str, map: ShardMap) -> bool:
    return node in map.nodes and map.nodes[node].state is NodeState.DRAINING


def spread_over_zones(map: ShardMap, view: ClusterView) -> list[Step]:
    """One replica moves out of a zone where its group has another one to a zone where it has none.

    The other steps make no more replicas share a zone, so a series of steps ends.
    """
    unfit, load = _unfit(view), replica_counts(map.groups.values())
    able = [
        node for id, node in map.nodes.items()
        if node.state is NodeState.UP and node.zone and id not in unfit
    ]  # fmt: skip
    able.sort(key=lambda node: preference(node, set(), load))
    for id, group in sorted(map.groups.items()):
        sharing = sharing_a_zone(group.members, map.nodes)
        if not sharing:
            continue
        zones = zones_of({member.node for member in group.members}, map.nodes)
        target = next((node.id for node in able if node.zone not in zones), None)
        if target is not None:
            source = max(sharing, key=lambda node: (node != group.primary, load[node], node))
            return [MoveReplica(id, source, target)]
    return []


def even_replicas(map: ShardMap, view: ClusterView) -> list[Step]:
    """One replica moves from a full node to one that has no more than it afterwards. The youngest group goes first: it
    was made for new nodes."""
    load = replica_counts(map.groups.values())
    up = [node for node in map.nodes.values() if node.state is NodeState.UP]
    for full in sorted(up, key=lambda node: (-load[node.id] / node.weight, node.id)):
        rest = (load[full.id] - 1) / full.weight
        emptier = {node.id for node in up if (load[node.id] + 1) / node.weight <= rest}
        if not emptier:
            return []
        for group in sorted(
            map.groups.values(), key=lambda s: (-s.created, s.primary == full.id, s.id)
        ):
            target = _target(group, full.id, map, view, load) if group.member(full.id) else None
            if target is None or target.id not in emptier:
                continue
            if _keeps_zones(group, full.id, target.id, map):
                return [MoveReplica(group.id, full.id, target.id)]
    return []


def even_node_bytes(map: ShardMap, view: ClusterView) -> list[Step]:
    """One replica moves, or two change places, from a node with many bytes to one with few."""
    weights = {id: node.weight for id, node in map.nodes.items() if node.state is NodeState.UP}
    holds: dict[str, dict[str, float]] = {node: {} for node in weights}
    for id, group in map.groups.items():
        load = view.loads.of(id)
        if load is None:
            return []
        for member in group.members:
            if member.node in holds:
                holds[member.node][id] = load.bytes
    unfit = _unfit(view)

    def can(id: str, source: str, target: str) -> bool:
        group = map.groups[id]
        is_free = target not in unfit and group.member(target) is None
        return is_free and _keeps_zones(group, source, target, map)

    swaps = exchange(holds, weights, view.balance_bytes_min, can)
    late = [id for id in map.groups if swaps and view.loads.current(id, map) is None]
    return [Count(late[0])] if late else [MoveReplica(*swap) for swap in swaps]


def _keeps_zones(group: Group, source: str, target: str, map: ShardMap) -> bool:
    """Whether no two replicas come into one zone by this move."""
    zones = zones_of({m.node for m in group.members} - {source}, map.nodes)
    return map.nodes[target].zone not in zones or map.nodes[source].zone in zones


def _unfit(view: ClusterView) -> set[str]:
    """Nodes that are given nothing new."""
    return view.quarantined | view.on_probation | view.full | view.clocks.off.keys()


def _target(
    group: Group, leaving: str, map: ShardMap, view: ClusterView, load: Counter[str]
) -> Node | None:
    """The node that takes the replica of one that is leaving."""
    used = {m.node for m in (*group.members, *group.learners)}
    taken = used | _unfit(view)
    spare = [
        node for id, node in map.nodes.items() if node.state is NodeState.UP and id not in taken
    ]  # fmt: skip
    zones = zones_of(used - {leaving}, map.nodes)
    return min(spare, key=lambda node: preference(node, zones, load), default=None)


def is_calm(map: ShardMap, view: ClusterView) -> bool:
    """Every group is served by as many members as it should have, and all of them are there."""
    up = sum(node.state is NodeState.UP for node in map.nodes.values())
    return not view.on_probation and all(
        group.state is GroupState.ACTIVE
        and not group.learners
        and len(group.members) >= min(group.factor, up)
        and all(view.hears(member) for member in group.members)
        for group in map.groups.values()
    )
