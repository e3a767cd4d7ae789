"""Balance: a list of planners, each a pure function of the map and of what has been observed.

The first one that wants something is followed. Its steps become wishes in the map, which survive coordinators.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from coordinator.machine import balance, factors, group_count, shares
from coordinator.machine.groups import with_group, with_record
from coordinator.machine.hand_over import with_shards
from coordinator.machine.roles import Roles, next_epoch, reconfigured
from coordinator.machine.steps import Lead, MoveReplica, MoveShards

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.shard_map import ShardMap
    from coordinator.machine.cluster_view import ClusterView
    from coordinator.machine.steps import Step

DUTIES = (balance.drain, factors.other_factor)
"""What operators have asked for. These do not wait for the cluster to be at rest, nor for `auto_balance`."""
PLANNERS = (
    # Groups get their number before any replica moves, so that data is copied once.
    group_count.missing_group,
    group_count.spare_group,
    balance.spread_over_zones,
    balance.even_replicas,
    shares.even_group_bytes,
    balance.even_node_bytes,
    balance.even_primaries,
    balance.even_node_load,
    shares.busy_primary,
    shares.even_group_load,
)


def next_steps(map: ShardMap, view: ClusterView, *, duties_only: bool = False) -> list[Step]:
    """What is to begin now."""
    is_free = not duties_only and view.balances and is_at_rest(map, view)
    for planner in (*DUTIES, *PLANNERS) if is_free else DUTIES:
        if steps := planner(map, view):
            return steps
    return []


def is_at_rest(map: ShardMap, view: ClusterView) -> bool:
    """Nothing is under way, and no member is missing."""
    is_changing = any([g.move or g.reconcile or g.carries for g in map.groups.values()])
    return not (is_changing or map.changing or map.ways) and balance.is_calm(map, view)


def with_balance(map: ShardMap, view: ClusterView, token: Callable[[], str]) -> ShardMap:
    """The map with the next wishes; the same map if there are none."""
    if view.forgotten:
        return map
    for step in next_steps(map, view, duties_only=view.level_version == map.map_version):
        map = with_step(step, map, view, token)
    return map


def with_step(step: Step, map: ShardMap, view: ClusterView, token: Callable[[], str]) -> ShardMap:
    match step:
        case MoveReplica(id, source, target):
            return with_record(replace(map.groups[id], move=(source, target)), map)
        case Lead(id, node):
            old = map.groups[id]
            roles = Roles(old.members, node, old.learners)
            return with_record(reconfigured(old, roles, next_epoch(map, view), token()), map)
        case MoveShards(ids, giver, taker, primary):
            old, shards = map.groups[giver], [map.shards[id] for id in ids]
            if taker not in map.groups:
                roles = Roles(old.members, primary or old.primary)
                factor = map.keyspaces[shards[0].keyspace].replication_factor
                map = with_group(taker, roles, factor, map, view, token)
            return with_shards(shards, map, to=taker)
    return map
