"""Brings every shard with a `to` into that group, one step of the map at a time (DESIGN.md, "Moves between groups").

A hand-over copies nothing, so it needs a taker on the giver's nodes. To other nodes shards travel in a *carrier*: a
group that begins with the giver's members, and whose replicas move to the nodes of the target.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from typing import TYPE_CHECKING

from bus_kv.protocol.shard_map import GroupState, NodeState, ShardState
from coordinator.machine import passage
from coordinator.machine.balance import MOVES_MAX, can_take
from coordinator.machine.groups import with_group, with_record
from coordinator.machine.hand_over import is_unsure, with_shards
from coordinator.machine.recover import is_stopped
from coordinator.machine.roles import Roles, awaits_shards, next_epoch, reconfigured

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.shard_map import Group, Shard, ShardMap
    from coordinator.machine.cluster_view import ClusterView


def with_travel(map: ShardMap, view: ClusterView, token: Callable[[], str]) -> ShardMap:
    """The map after the next step on every way."""
    if is_unsure(map) or view.forgotten:
        return map
    for (giver, target), shards in map.ways.items():
        if giver == target or obstacle(giver, target, map, view):
            map = with_shards([s for s in shards if not s.taker], map, to="")
    for group in map.groups.values():
        if group.carries and not _has_to_carry(group, group.carries, map):
            map = with_record(replace(group, carries=None, move=None), map)
    # A way keeps its groups while its taker opens an epoch. Else ways could outbid each other's epochs for ever.
    kept: set[str] = set()
    for giver, target in map.ways:
        taker = _carrier_for(giver, target, map) or map.groups.get(target)
        if taker is not None and not kept & {giver, taker.id}:
            map = _step(map.groups[giver], taker, target, map, view, token)
            if map.groups[taker.id].state is not GroupState.ACTIVE:
                kept |= {giver, taker.id}
    return map


def obstacle(giver: str, target: str, map: ShardMap, view: ClusterView) -> str:
    """Why shards of one group cannot reach another one; empty: they can."""
    group = map.groups.get(target)
    if group is None or group.carries:
        return f"group {target} is gone, or is there only for a move"
    if is_stopped(group, view):
        return f"group {target} has stopped"
    lacking = [m.node for m in group.members if m not in map.groups[giver].members]
    unfit = [node for node in lacking if not can_take(node, map, view)]
    if unfit and _is_steady(group, map, view):
        return f"node {unfit[0]} of group {target} is full, is being drained or has a wrong clock"
    return ""


def can_hand_over(giver: Group, taker: Group) -> bool:
    """H1: the part comes to be on the giver's disks only."""
    return all(member in giver.members for member in taker.members)


def is_free(group: Group, map: ShardMap) -> bool:
    """H1: a log has one hand-over at a time, and has confirmed all its ranges before."""
    return not any(group.id in (shard.group, shard.taker) for shard in map.changing)


def _is_steady(group: Group, map: ShardMap, view: ClusterView) -> bool:
    """Whether it is served, and its members are not about to change. Repairs and drains come first."""
    if group.state is not GroupState.ACTIVE or group.learners or group.move or group.reconcile:
        return False
    if len(group.members) > group.factor or not all(view.hears(m) for m in group.members):
        return False
    staying = [node for node in map.nodes_of(group) if node.state is NodeState.UP]
    has_spare = any(can_take(id, map, view) and not group.member(id) for id in map.nodes)
    return len(staying) == group.factor or not has_spare or awaits_shards(group, map)


def _carrier_for(giver: str, target: str, map: ShardMap) -> Group | None:
    return next((group for group in map.groups.values() if group.carries == (giver, target)), None)


def _has_to_carry(carrier: Group, way: tuple[str, str], map: ShardMap) -> bool:
    """Else it is a group like any other, which leaves if it is empty (H9)."""
    if carrier.id in map.moving or (carrier.id, way[1]) in map.ways:
        return True
    return way in map.ways and can_hand_over(map.groups[way[0]], carrier)


def _step(
    giver: Group, taker: Group, target: str, map: ShardMap, view: ClusterView,
    token: Callable[[], str],
) -> ShardMap:  # fmt: skip
    if not all(is_free(group, map) and _is_steady(group, map, view) for group in (giver, taker)):
        return map
    if can_hand_over(giver, taker):
        if passage.is_epoch_above(taker, giver.epoch):
            return _begun(map.ways[giver.id, target], taker, map)
        roles = Roles(taker.members, taker.primary)
        return with_record(reconfigured(taker, roles, next_epoch(map, view), token()), map)
    if taker.carries:
        return map  # it has left with other shards: these take the next one
    if giver.carries and giver.carries[1] == target:
        return _closer(giver, taker, map)
    ids = (f"t{number}" for number in count(next_epoch(map, view)))
    id = next(id for id in ids if id not in map.groups and id not in map.shards)
    # A primary that stays saves a takeover.
    leaders = [m.node for m in giver.members if m in taker.members] or [giver.primary]
    map = with_group(id, Roles(giver.members, leaders[0]), giver.factor, map, view, token)
    return with_record(replace(map.groups[id], carries=(giver.id, target)), map)


def _begun(shards: list[Shard], taker: Group, map: ShardMap) -> ShardMap:
    """H1."""
    number = map.last_epoch + 1
    return with_shards(
        shards, replace(map, last_epoch=number), state=ShardState.MOVING, since=map.map_version + 1,
        taker=taker.id, number=number,
    )  # fmt: skip


def _closer(carrier: Group, target: Group, map: ShardMap) -> ShardMap:
    """A replica moves to a node of the target. If all are there already, the carrier grows."""
    lacking = [m.node for m in target.members if m not in carrier.members]
    astray = [m.node for m in carrier.members if m not in target.members]
    if not astray:
        return with_record(replace(carrier, factor=len(target.members)), map)
    if sum(group.move is not None for group in map.groups.values()) >= MOVES_MAX:
        return map
    source = min(astray, key=lambda node: node == carrier.primary)
    return with_record(replace(carrier, move=(source, lacking[0])), map)
