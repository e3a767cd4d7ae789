"""The steps that planners return, and the planners that spread replicas and primaries over the nodes.

A replica move is recorded in `Group.move` and executed by `roles.move_replica`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import TypeAlias

from bus_kv.protocol.shard_map import Group, GroupState, Node, NodeState, ShardMap
from coordinator.groups import roles
from coordinator.view import ClusterView

Swap: TypeAlias = tuple[str, str, str]
"""(group, source node, target node)."""
CanMove: TypeAlias = Callable[[str, str, str], bool]

UNEVEN = 1.3
"""The ratio above which two nodes or groups count as uneven."""
GAIN_MIN = 1 / 8
"""A step must relieve the fuller side by at least this fraction of the difference."""


# ---- steps ----


@dataclass(frozen=True, slots=True)
class MoveReplica:
    group: str
    source: str
    target: str


@dataclass(frozen=True, slots=True)
class Lead:
    group: str
    node: str


@dataclass(frozen=True, slots=True)
class MoveShards:
    shards: tuple[str, ...]
    donor: str
    recipient: str
    """The target group. An unused id creates a group with the donor's members."""
    primary: str = ""
    """The primary of a new target group (default: the donor's)."""


@dataclass(frozen=True, slots=True)
class Split:
    """A request to halve a shard. `AutoBalancer` gets the split key from the primary."""

    shard: str
    by_load: bool = False


@dataclass(frozen=True, slots=True)
class AwaitSizes:
    """A wait for the sizes of a group. It also blocks all later planners."""

    group: str


Step: TypeAlias = MoveReplica | Lead | MoveShards | Split | AwaitSizes


# ---- planners ----


def ended_moves(map: ShardMap, view: ClusterView) -> dict[str, Group]:
    """Return the groups whose move has finished or cannot finish, with `move` cleared."""
    return {
        id: replace(group, move=None) for id, group in map.groups.items() if group.move and _is_over(group, map, view)
    }


def drain(map: ShardMap, view: ClusterView) -> list[Step]:
    """Move one replica off a draining node."""
    if not any(_is_leaving(id, map) for id in map.nodes) or not roles.free_moves(map):
        return []
    load = roles.replica_counts(map.groups.values())
    for id, group in sorted(map.groups.items()):
        for member in () if group.move or id in map.moving else (*group.members, *group.learners):
            if _is_leaving(member.node, map) and (to := _target(group, member.node, map, view, load)):
                return [MoveReplica(id, member.node, to.id)]
    return []


def return_primaries(map: ShardMap, view: ClusterView) -> list[Step]:
    """Move primaries to a better zone of `primary_zones`. No other planner moves one to a zone of another rank."""
    if not roles.primary_zones(map):
        return []
    steps: list[Step] = []
    led = Counter(group.primary for group in map.groups.values())
    for id, group in sorted(map.groups.items()):
        better = roles.better_placed(group, map, view)
        if ready := [m.node for m in better if view.work.is_forecast or roles.keeps_up(group, m, view)]:
            best = min(ready, key=lambda n: (roles.rank_of(n, map), (led[n] + 1) / map.nodes[n].weight, n))
            led[best] += 1
            steps.append(Lead(id, best))
    return steps


def even_primaries(map: ShardMap, view: ClusterView) -> list[Step]:
    """Even out the number of primaries per node. Prefer nodes with few replicas."""
    led = Counter(group.primary for group in map.groups.values())
    if max(led.values(), default=0) < 2:
        return []
    load = roles.replica_counts(map.groups.values())
    for group in sorted(map.groups.values(), key=lambda group: (-group.created, group.id)):
        rest = (led[group.primary] - 1) / map.nodes[group.primary].weight
        levels = [((led[n] + 1) / map.nodes[n].weight, load[n], n) for n in _able(group, map, view)]
        level, _, least = min(levels, default=(0, 0, ""))
        if least and level <= rest:
            return [Lead(group.id, least)]
    return []


def _able(group: Group, map: ShardMap, view: ClusterView) -> list[str]:
    """Return the members that may become primary for the sake of balance."""
    beside, best = roles.beside_primary(group, map), roles.best_candidates(group.members, map, view)
    return [m.node for m in best if m in beside and not _is_leaving(m.node, map)]


def even_node_load(map: ShardMap, view: ClusterView) -> list[Step]:
    """Even out the operations per second by moving one primary or swapping two."""
    weights = {id: node.weight for id, node in map.nodes.items() if node.state is NodeState.UP}
    sizes: dict[str, dict[str, float]] = {node: {} for node in weights}
    for id, group in map.groups.items():
        load = view.loads.of(id)
        if load is None or load.operations_s is None:
            return []
        if group.primary in sizes:
            sizes[group.primary][id] = load.operations_s
    if max([len(led) for led in sizes.values()], default=0) < 2:
        return []
    able = {id: _able(group, map, view) for id, group in map.groups.items()}
    swaps = plan_swaps(sizes, weights, view.knobs.balance_load_min, lambda id, _, to: to in able[id])
    return [Lead(id, to) for id, _, to in swaps]


def _is_over(group: Group, map: ShardMap, view: ClusterView) -> bool:
    """Return whether a move has finished, or cannot finish: its target is unfit, or has replaced a lost member."""
    assert group.move is not None
    source, target = group.move
    is_done = source not in group.all_nodes or (roles.is_needed(source, group, map) and not group.learners)
    return not roles.can_take(target, map, view) or (is_done and group.member(target) is not None)


def _is_leaving(node: str, map: ShardMap) -> bool:
    return node in map.nodes and map.nodes[node].state is NodeState.DRAINING


def reach_primary_zone(map: ShardMap, view: ClusterView) -> list[Step]:
    """Move a replica to the best zone of `primary_zones` that has a fit node, if its group has none there."""
    if not roles.primary_zones(map):
        return []
    load = roles.replica_counts(map.groups.values())
    able = _zoned_nodes(map, view, load)
    for id, group in sorted(map.groups.items()) if able else ():
        nodes = roles.nodes_of(group)
        if roles.rank_of(able[0].id, map) < roles.best_rank(nodes, map):
            sharing = roles.sharing_a_zone(group.members, map.nodes)
            source = max(nodes, key=lambda n: (n in sharing, roles.rank_of(n, map), n != group.primary, load[n], n))
            return [MoveReplica(id, source, able[0].id)]
    return []


def _zoned_nodes(map: ShardMap, view: ClusterView, load: Counter[str]) -> list[Node]:
    """Return the nodes that have a zone and may get a replica: the best zone first, then the emptiest node."""
    unfit = _unfit(view)
    able = [node for id, node in map.nodes.items() if node.state is NodeState.UP and node.zone and id not in unfit]
    return sorted(able, key=lambda node: roles.preference(node, set(), load, map))


def spread_over_zones(map: ShardMap, view: ClusterView) -> list[Step]:
    """Move a replica that shares its zone with another one to a zone in which its group has none.

    The other balancing planners never make more replicas share a zone, so they do not undo this.
    """
    load = roles.replica_counts(map.groups.values())
    able = _zoned_nodes(map, view, load)
    for id, group in sorted(map.groups.items()):
        sharing = roles.sharing_a_zone(group.members, map.nodes)
        if not sharing:
            continue
        zones = roles.zones_of(roles.nodes_of(group), map.nodes)
        target = next((node.id for node in able if node.zone not in zones), None)
        if target is not None:
            source = max(sharing, key=lambda node: (node != group.primary, load[node], node))
            return [MoveReplica(id, source, target)]
    return []


def even_replicas(map: ShardMap, view: ClusterView) -> list[Step]:
    """Even out the number of replicas per node. Moves that have no node in common run together."""
    load, busy, steps = roles.replica_counts(map.groups.values()), set[str](), list[Step]()
    while len(steps) < roles.free_moves(map) and (step := _next_move(map, view, load, busy)):
        steps.append(step)
        busy |= map.groups[step.group].all_nodes | {step.target}
        load.update({step.source: -1, step.target: 1})
    return steps


def _next_move(map: ShardMap, view: ClusterView, load: Counter[str], busy: set[str]) -> MoveReplica | None:
    """The newest group moves first, as it was created for new nodes."""
    up = [node for node in map.nodes.values() if node.state is NodeState.UP]
    # While fuller nodes are busy, a node that falls below the mean would get a replica back later.
    rest_min = load.total() / sum([node.weight for node in up]) if busy else 0
    for full in sorted(up, key=lambda node: (-load[node.id] / node.weight, node.id)):
        rest = (load[full.id] - 1) / full.weight
        emptier = {node.id for node in up if (load[node.id] + 1) / node.weight <= rest}
        if not emptier or rest < rest_min:
            return None
        for group in sorted(map.groups.values(), key=lambda s: (-s.created, s.primary == full.id, s.id)):
            can_move = group.member(full.id) and busy.isdisjoint(group.all_nodes)
            target = _target(group, full.id, map, view, load) if can_move else None
            if target is None or target.id not in emptier - busy:
                continue
            if _keeps_zones(group, full.id, target.id, map, view):
                return MoveReplica(group.id, full.id, target.id)
    return None


def even_node_bytes(map: ShardMap, view: ClusterView) -> list[Step]:
    """Even out the bytes per node by moving one replica or swapping two."""
    weights = {id: node.weight for id, node in map.nodes.items() if node.state is NodeState.UP}
    sizes: dict[str, dict[str, float]] = {node: {} for node in weights}
    for id, group in map.groups.items():
        load = view.loads.of(id)
        if load is None:
            return []
        for member in group.members:
            if member.node in sizes:
                sizes[member.node][id] = load.bytes
    unfit = _unfit(view)

    def can(id: str, source: str, target: str) -> bool:
        group = map.groups[id]
        is_free = target not in unfit and group.member(target) is None
        return is_free and _keeps_zones(group, source, target, map, view)

    swaps = plan_swaps(sizes, weights, view.knobs.balance_bytes_min, can)
    late = [id for id in map.groups if swaps and view.loads.current(id, map) is None]
    return [AwaitSizes(late[0])] if late else [MoveReplica(*swap) for swap in swaps]


def _keeps_zones(group: Group, source: str, target: str, map: ShardMap, view: ClusterView) -> bool:
    """Return whether the group spans at least as many zones after the move, and keeps its best one for primaries."""
    staying = roles.nodes_of(group) - {source}
    if roles.primary_zones(map):
        steady = [node for node in (*staying, target) if not view.is_flapping(node)]
        if roles.rank_of(source, map) < roles.best_rank(steady, map):
            return False
    zones = roles.zones_of(staying, map.nodes)
    return map.nodes[target].zone not in zones or map.nodes[source].zone in zones


def _unfit(view: ClusterView) -> set[str]:
    """Return the nodes that must not get new replicas."""
    return view.quarantined | view.on_probation | view.full | view.faulty | view.clocks.off.keys()


def _target(group: Group, leaving: str, map: ShardMap, view: ClusterView, load: Counter[str]) -> Node | None:
    """Choose the node that replaces `leaving` in a group."""
    taken = group.all_nodes | _unfit(view)
    spare = [node for id, node in map.nodes.items() if node.state is NodeState.UP and id not in taken]
    zones = roles.zones_of(group.all_nodes - {leaving}, map.nodes)
    return min(spare, key=lambda node: roles.preference(node, zones, load, map), default=None)


def is_healthy(map: ShardMap, view: ClusterView) -> bool:
    """Return whether every group is ACTIVE and fully replicated, with all members up and their disks sound."""
    up = sum(node.state is NodeState.UP for node in map.nodes.values())
    return not view.on_probation and all(
        group.state is GroupState.ACTIVE
        and not group.learners
        and len(group.members) >= min(group.factor, up)
        and all(view.is_up(member) and member.node not in view.faulty for member in group.members)
        for group in map.groups.values()
    )


# ---- swaps ----


def is_uneven(more: float, less: float, least: float) -> bool:
    return more - less >= least and more > UNEVEN * less


def plan_swaps(
    sizes: Mapping[str, Mapping[str, float]], weights: Mapping[str, int], least: float, can: CanMove
) -> list[Swap]:
    """Return one move, or two opposite moves, that make the nodes more even.

    `sizes` maps node -> group -> size. Differences below `least` are ignored. Both nodes end up below the fuller
    one's previous level, and the group counts stay as even as they were, so repeated calls converge.
    """
    levels = {node: sum(groups.values()) / weights[node] for node, groups in sizes.items()}
    nodes = sorted(levels, key=lambda node: (levels[node], node))
    for full in reversed(nodes):
        for spare in nodes:
            gap = levels[full] - levels[spare]
            if not is_uneven(levels[full], levels[spare], least):
                break
            top, steps = _best_swap(full, spare, sizes, weights, can)
            if top <= levels[full] - GAIN_MIN * gap:
                return steps
    return []


def _best_swap(
    full: str, spare: str, sizes: Mapping[str, Mapping[str, float]], weights: Mapping[str, int], can: CanMove
) -> tuple[float, list[Swap]]:
    """Return the higher level of two nodes after their best swap, and the moves of that swap."""
    has, lacks = sum(sizes[full].values()), sum(sizes[spare].values())
    coming = [(size, id) for id, size in sizes[spare].items() if can(id, spare, full)]
    if _may_give(len(sizes[full]), weights[full], len(sizes[spare]), weights[spare]):
        coming.append((0, ""))
    coming.sort()
    ideal = (has * weights[spare] - lacks * weights[full]) / (weights[full] + weights[spare])
    best: tuple[float, float, str, str] = (float("inf"), 0, "", "")
    for id, size in sizes[full].items():
        at = bisect_left(coming, (size - ideal, ""))  # the best partner is one of two neighbours
        for back, other in coming[max(at - 1, 0) : at + 1] if can(id, full, spare) else ():
            top = max((has - size + back) / weights[full], (lacks + size - back) / weights[spare])
            best = min(best, (top, size + back, id, other))
    top, _, id, other = best
    return top, [(id, full, spare), *([(other, spare, full)] if other else [])]


def _may_give(count: int, weight: int, other: int, other_weight: int) -> bool:
    """Return whether the group counts of two nodes stay as even if the first gives one group to the second."""
    before = sorted((count / weight, other / other_weight))
    after = sorted(((count - 1) / weight, (other + 1) / other_weight))
    return after[::-1] <= before[::-1]
