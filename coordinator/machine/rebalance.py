"""What an even load takes, for operators: the steps of `balance.py`, each taken on paper."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from bus_kv.errors import ShardUnavailable
from bus_kv.protocol.shard_map import GroupState, Member
from coordinator.machine.balance import is_calm, next_leaders, next_moves

if TYPE_CHECKING:
    from bus_kv.protocol.shard_map import Group, ShardMap
    from coordinator.machine.cluster_view import ClusterView

STEPS_MAX = 100
"""So many replicas, and primaries, are told at once; the others follow."""


def planned(map: ShardMap, view: ClusterView) -> dict[str, list[dict[str, Any]]]:
    """The replicas and the primaries that move, those under way first.

    Raises ShardUnavailable while members are missing: nothing moves then.
    """
    view = replace(view, is_balancing=True, on_probation=set())
    replicas = [_replica(group, view) for group in map.groups.values() if group.move]
    primaries: list[dict[str, Any]] = []
    map = _with(map, map.groups)
    if not is_calm(map, view):
        raise ShardUnavailable(
            "groups are moved only while all their members are up: see `bus-kv status`"
        )
    while len(replicas) < STEPS_MAX and (moves := next_moves(map, view)):
        replicas += [_replica(group, view) for group in moves.values()]
        map = _with(map, moves)
    while len(primaries) < STEPS_MAX and (leaders := next_leaders(map, view)):
        for id, roles in leaders.items():
            group = map.groups[id]
            primaries.append({"group": id, "from": group.primary, "to": roles.primary})
            map = _with(map, {id: replace(group, primary=roles.primary)})
    return {"replicas": replicas, "primaries": primaries}


def _replica(group: Group, view: ClusterView) -> dict[str, Any]:
    assert group.move is not None
    load, (source, target) = view.loads.of(group.id), group.move
    return {"group": group.id, "from": source, "to": target, "bytes": load and load.bytes}


def _with(map: ShardMap, groups: dict[str, Group]) -> ShardMap:
    """The map when all is done that these groups wait for."""
    return replace(map, groups={**map.groups, **{id: _done(s, map) for id, s in groups.items()}})


def _done(group: Group, map: ShardMap) -> Group:
    members, primary = (*group.members, *group.learners), group.primary
    if group.move is not None and group.move[1] in map.nodes:
        source, target = group.move
        new = Member(target, map.nodes[target].incarnation)
        members = (*(m for m in members if m.node not in group.move), new)
        primary = target if primary == source else primary
    return replace(
        group, members=members, primary=primary, learners=(), move=None, state=GroupState.ACTIVE
    )
