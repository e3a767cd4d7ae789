"""The groups in which an operator wants shards. travel.py takes them there."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bus_kv.errors import PreconditionFailed, ShardUnavailable, ShardUnknown
from bus_kv.protocol.shard_map import GROUPS_MAX, ShardState
from coordinator.machine.deletion import without_move
from coordinator.machine.groups import with_group
from coordinator.machine.hand_over import with_shards
from coordinator.machine.roles import Roles, fittest
from coordinator.machine.split import with_merge
from coordinator.machine.travel import obstacle

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.shard_map import Shard, ShardMap
    from coordinator.machine.cluster_view import ClusterView


def destination(shard: Shard) -> str:
    return shard.to or shard.taker or shard.group


def with_wish(
    id: str, target: str, map: ShardMap, view: ClusterView, token: Callable[[], str]
) -> ShardMap:
    """The map in which a shard is bound for a group. Raises PreconditionFailed, ShardUnavailable, ShardUnknown."""
    shard = map.shards.get(id)
    if shard is None or shard.state is ShardState.DELETED:
        raise ShardUnknown(f"there is no shard {id!r} any more; see `bus-kv shards list`")
    if destination(shard) == target:
        return map
    factor = map.keyspaces[shard.keyspace].replication_factor
    if target not in map.groups:
        map = with_group(target, _roles_beside(shard, target, map, view), factor, map, view, token)
    if map.groups[target].factor != factor:
        raise PreconditionFailed(
            f"group {target} has the replication factor {map.groups[target].factor}, and keyspace "
            f"{shard.keyspace} has {factor}: name another one of `bus-kv groups list`, or an unused id"
        )
    _check_way(shard, target, map, view)
    return with_shards([shard], map, to=target)


def _roles_beside(shard: Shard, id: str, map: ShardMap, view: ClusterView) -> Roles:
    """Of a new group: the nodes that have the shard, under the one that leads the fewest."""
    members, led = map.groups[shard.group].members, [g.primary for g in map.groups.values()]
    primary = min([member.node for member in fittest(members, view)], key=led.count)
    if id in map.shards or led.count(primary) >= GROUPS_MAX:
        why = f"{id} is a shard" if id in map.shards else "the nodes have too many groups"
        raise PreconditionFailed(f"{why}: name one of `bus-kv groups list`")
    return Roles(members, primary)


def _check_way(shard: Shard, target: str, map: ShardMap, view: ClusterView) -> None:
    if reason := obstacle(shard.group, target, map, view):
        raise ShardUnavailable(f"shard {shard.id} cannot move, as {reason}: see `bus-kv status`")


def without_wishes(id: str, map: ShardMap) -> ShardMap:
    """The map in which a shard, or all of a group, stay where they are, and so do the group's replicas. A hand-over
    that has begun goes on."""
    shards = [map.shards[id]] if id in map.shards else map.shards_of(id)
    group = map.groups.get(shards[0].group if shards else id)
    map = with_shards([shard for shard in shards if shard.to], map, to="")
    # A carrier goes on for as long as other shards need it.
    return map if group is None or group.carries else without_move(group.id, map)


class Merge:
    """Merges two neighbours, after the right one has come to the group of the left one."""

    def __init__(self, left: str, right: str) -> None:
        self._left, self._right, self._is_under_way = left, right, False

    def change(self, map: ShardMap, view: ClusterView, _token: Callable[[], str]) -> ShardMap:
        """Raises PreconditionFailed, ShardUnavailable."""
        map = with_merge(self._left, self._right, map)
        left, right = map.shards.get(self._left), map.shards.get(self._right)
        if left is None or right is None or ShardState.DELETED in (left.state, right.state):
            return map
        target = destination(left)
        if destination(right) == target:
            self._is_under_way = True
            return map
        if self._is_under_way:
            raise PreconditionFailed(
                f"shard {right.id} is no longer bound for the group of {left.id}: see `bus-kv operations`"
            )
        _check_way(right, target, map, view)
        return with_shards([right], map, to=target)
