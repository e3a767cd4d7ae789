"""How many groups each replication factor has: planners for one that is missing, and for one that is not needed."""

from __future__ import annotations

from math import ceil, gcd
from typing import TYPE_CHECKING

from bus_kv.protocol.shard_map import NodeState
from coordinator.machine.exchange import UNEVEN
from coordinator.machine.placement import by_factor, nodes_of, unused_ids
from coordinator.machine.portion import may_move, portion, sizes_of
from coordinator.machine.shares import CPU_EASY, cpu_of, is_fit
from coordinator.machine.steps import Count, MoveShards, Split

if TYPE_CHECKING:
    from bus_kv.protocol.shard_map import Group, ShardMap
    from coordinator.machine.cluster_view import ClusterView
    from coordinator.machine.steps import Step


def missing_group(map: ShardMap, view: ClusterView) -> list[Step]:
    """A new group begins beside the fullest one and gets its share of the bytes. Nothing is copied for that."""
    nodes = sum([node.state is NodeState.UP for node in map.nodes.values()])
    for factor, groups in by_factor(map).items():
        total = sum([_bytes(group, view) for group in groups])
        wanted = _wanted(factor, nodes, total, map, view)
        if len(groups) >= wanted:
            continue
        if late := [g.id for g in groups if view.loads.current(g.id, map) is None]:
            return [Count(late[0])]
        share = (total + sum([len(map.shards_of(group.id)) for group in groups])) / wanted
        for giver in sorted(groups, key=lambda g: -_bytes(g, view) - len(map.shards_of(g.id))):
            if steps := _divide(giver.id, share, map, view):
                return steps
    return []


def _divide(giver: str, share: float, map: ShardMap, view: ClusterView) -> list[Step]:
    sizes, taker = sizes_of(giver, map, view), next(unused_ids(map))
    if sizes is None:
        return [Count(giver)]
    sizes = {id: size + 1 for id, size in sizes.items()}  # empty shards go by their number
    chosen = portion(sizes, min(share, sum(sizes.values()) / 2), taker, map, view)
    if isinstance(chosen, Split):
        return [chosen]
    return [MoveShards(chosen, giver, taker)] if 0 < len(chosen) < len(sizes) else []


def spare_group(map: ShardMap, view: ClusterView) -> list[Step]:
    """A group hands over all its shards, when there has been one too many for a long time."""
    lasting = view.patience.lasting("spare group")
    found = spare_groups(map, view) if lasting else {}
    steps: list[Step] = [found[factor] for factor in lasting if factor in found]
    return steps[:1]


def end_wait(map: ShardMap, view: ClusterView) -> None:
    """An operator has set the number of groups, so those beyond it go now."""
    view.patience.observe("spare group", spare_groups(map, view), 0)


def spare_groups(map: ShardMap, view: ClusterView) -> dict[str, MoveShards]:
    """By factor: how one group could go. A node that is down still counts, and groups that were made for their bytes
    stay until half of these are gone."""
    nodes = sum([node.state in (NodeState.UP, NodeState.DOWN) for node in map.nodes.values()])
    up = sum([node.state is NodeState.UP for node in map.nodes.values()])
    found = {}
    for factor, groups in by_factor(map).items():
        total = 2 * sum([_bytes(group, view) for group in groups])
        wanted = max([_wanted(factor, count, total, map, view) for count in (nodes, up)])
        if len(groups) > wanted and (step := _dissolve(groups, map, view)):
            found[str(factor)] = step
    return found


def _dissolve(groups: list[Group], map: ShardMap, view: ClusterView) -> MoveShards | None:
    """The smallest group goes where the least has to be copied."""
    groups = sorted(groups, key=lambda group: (_bytes(group, view), -group.created))
    fit = [group for group in groups if is_fit(group, map, view)]
    for giver in groups:
        shards = tuple([shard.id for shard in map.shards_of(giver.id)])
        takers = [g for g in fit if g is not giver and _can_do_both(giver, g, view)]
        if takers and all(may_move(map.shards[id], view) for id in shards):
            taker = min(takers, key=lambda group: len(nodes_of(group) - nodes_of(giver)))
            return MoveShards(shards, giver.id, taker.id)
    return None


def _can_do_both(giver: Group, taker: Group, view: ClusterView) -> bool:
    """Whether one primary would not be busy with the work of two."""
    load = view.loads.of(giver.id)
    if load is not None and load.operations_s is not None and load.operations_s < 1:
        return True
    primaries = dict.fromkeys([giver.primary, taker.primary])
    return sum([cpu_of(node, view) for node in primaries]) <= CPU_EASY


def _wanted(factor: int, nodes: int, total: int, map: ShardMap, view: ClusterView) -> int:
    """Enough for a replica on each node, and more while the fullest disk would have much more than the mean one."""
    if map.settings and map.settings.groups:
        return map.settings.groups
    if nodes <= factor:
        return 1
    even, mean = nodes // gcd(nodes, factor), total * factor / nodes
    for count in range(ceil(nodes / factor), even):
        fullest = ceil(count * factor / nodes) * total / count
        if fullest - mean < view.balance_bytes_min or fullest <= UNEVEN * mean:
            return count
    return even


def _bytes(group: Group, view: ClusterView) -> int:
    load = view.loads.of(group.id)
    return load.bytes if load else 0
