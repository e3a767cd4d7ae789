"""Planners that move shards between groups of one factor, for even bytes and even load.

Load comes first: a move for load may make bytes uneven, but no move for bytes makes load uneven. Each move brings two
groups closer together. So nothing moves to and fro.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from coordinator.machine.balance import can_take
from coordinator.machine.exchange import WORTH, is_uneven
from coordinator.machine.placement import by_factor, nodes_of, unused_ids
from coordinator.machine.portion import portion, rates_of, sizes_of
from coordinator.machine.steps import Count, MoveShards, Split

if TYPE_CHECKING:
    from collections.abc import Mapping

    from bus_kv.protocol.shard_map import Group, ShardMap
    from coordinator.machine.cluster_view import ClusterView
    from coordinator.machine.steps import Step

CPU_BUSY = 0.8
"""Of one core, which is all that a node's requests can use. A primary with more is worth another group."""
CPU_EASY = 0.5
"""A node with no more than this can take load, and has no need to give any."""


def cpu_of(node: str, view: ClusterView) -> float:
    return view.beats[node].cpu if node in view.beats else 0


def strained_groups(map: ShardMap, view: ClusterView) -> list[str]:
    """Those with load whose primaries have much to do."""
    return [
        id for id, group in sorted(map.groups.items())
        if cpu_of(group.primary, view) > CPU_EASY and _rate(id, view) >= view.balance_load_min
    ]  # fmt: skip


def busy_primary(map: ShardMap, view: ClusterView) -> list[Step]:
    """Half of a group's load goes to a group with the same members that an idle one leads. Nothing is copied."""
    for giver in _long_busy(map, view):
        idle = [m.node for m in giver.members if _is_idle(m.node, map, view)]
        if not idle or cpu_of(giver.primary, view) < CPU_BUSY:
            continue
        twins = [g.id for g in _idle_groups(giver, map, view) if nodes_of(g) == nodes_of(giver)]
        if not twins and len(by_factor(map)[giver.factor]) >= len(map.nodes):
            continue  # each node can lead one already
        led = Counter(group.primary for group in map.groups.values())
        primary = min(idle, key=lambda node: (led[node], cpu_of(node, view), node))
        taker = twins[0] if twins else next(unused_ids(map))
        if steps := _share_load(giver.id, taker, primary, map, view):
            return steps
    return []


def even_group_load(map: ShardMap, view: ClusterView) -> list[Step]:
    """Shards move from a busy group to the one with the least load of those whose primaries are idle."""
    for giver in _long_busy(map, view):
        for taker in _idle_groups(giver, map, view)[:1]:
            if steps := _share_load(giver.id, taker.id, "", map, view):
                return steps
    return []


def _long_busy(map: ShardMap, view: ClusterView) -> list[Group]:
    ids = [id for id in view.patience.lasting("busy group") if map.shards_of(id)]
    return [map.groups[id] for id in sorted(ids, key=lambda id: -_rate(id, view))]


def _idle_groups(giver: Group, map: ShardMap, view: ClusterView) -> list[Group]:
    """The one with the least load first."""
    others = [g for g in by_factor(map)[giver.factor] if g.primary != giver.primary]
    idle = [g for g in others if _is_idle(g.primary, map, view) and is_fit(g, map, view)]
    return sorted(idle, key=lambda group: _rate(group.id, view))


def _is_idle(node: str, map: ShardMap, view: ClusterView) -> bool:
    """Its machine needs a free core, too: on a saturated one, two busy groups are slower than one."""
    has_core = node in view.beats and view.beats[node].idle_cores >= 1
    return has_core and cpu_of(node, view) <= CPU_EASY and can_take(node, map, view)


def is_fit(group: Group, map: ShardMap, view: ClusterView) -> bool:
    """Whether all its nodes can take more data."""
    return all(can_take(member.node, map, view) for member in group.members)


def _rate(group: str, view: ClusterView) -> float:
    load = view.loads.of(group)
    return (load.operations_s or 0) if load else 0


def _share_load(
    giver: str, taker: str, primary: str, map: ShardMap, view: ClusterView
) -> list[Step]:
    rates, others = rates_of(giver, map, view), rates_of(taker, map, view)
    if rates is None or others is None:
        return [Count(giver if rates is None else taker)]
    more, less = sum(rates.values()), sum(others.values())
    if not is_uneven(more, less, view.balance_load_min):
        return []
    chosen = portion(rates, (more - less) / 2, taker, map, view, by_load=True)
    if isinstance(chosen, Split):
        return [chosen]
    is_worth = _is_worth(chosen, rates, more - less)
    return [MoveShards(chosen, giver, taker, primary)] if is_worth else []


def even_group_bytes(map: ShardMap, view: ClusterView) -> list[Step]:
    """Shards move from the fullest group to the emptiest one on other nodes."""
    for groups in by_factor(map).values():
        sizes = {g.id: load.bytes for g in groups if (load := view.loads.of(g.id))}
        known = sorted([g for g in groups if g.id in sizes], key=lambda group: sizes[group.id])
        fit = [group for group in known if is_fit(group, map, view)]
        for giver in reversed(known):
            taker = next((g for g in fit if nodes_of(g) != nodes_of(giver)), giver)
            more, less = sizes[giver.id], sizes[taker.id]
            if is_uneven(more, less, view.balance_bytes_min) and (
                steps := _share_bytes(giver.id, taker.id, more - less, [*sizes], map, view)
            ):
                return steps
    return []


def _share_bytes(
    giver: str, taker: str, gap: float, groups: list[str], map: ShardMap, view: ClusterView
) -> list[Step]:
    """Any shards if the load allows it, else those without load."""
    sizes, rates = sizes_of(giver, map, view), rates_of(giver, map, view)
    others = rates_of(taker, map, view)
    if sizes is None or rates is None:
        return [Count(giver)]
    if others is None or view.loads.current(taker, map) is None:
        return [Count(taker)]
    more, less = sum(rates.values()), sum(others.values())
    rest = [_rate(id, view) for id in groups if id not in (giver, taker)]
    for amounts in (sizes, {id: size for id, size in sizes.items() if not rates[id]}):
        chosen = portion(amounts, gap / 2, taker, map, view)
        if isinstance(chosen, Split):
            return [chosen]
        moved = sum([rates[id] for id in chosen])
        after = [more - moved, less + moved, *rest]
        is_even = not is_uneven(max(after), min(after), view.balance_load_min)
        if _is_worth(chosen, sizes, gap) and (is_even or moved <= max(more - less, 0)):
            return [MoveShards(chosen, giver, taker)]
    return []


def _is_worth(chosen: tuple[str, ...], amounts: Mapping[str, float], gap: float) -> bool:
    return WORTH * gap <= sum([amounts[id] for id in chosen]) <= (1 - WORTH) * gap
