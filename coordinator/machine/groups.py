"""What planners share about groups: how an empty one is made, and which ones they leave alone."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from bus_kv.protocol.shard_map import Group, GroupState
from coordinator.machine.roles import next_epoch

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.shard_map import ShardMap
    from coordinator.machine.cluster_view import ClusterView
    from coordinator.machine.roles import Roles


def with_group(
    id: str, roles: Roles, factor: int, map: ShardMap, view: ClusterView, token: Callable[[], str]
) -> ShardMap:
    """The map with a group more, without ranges. It stays only if a shard names it in the same change (H9)."""
    epoch = next_epoch(map, view)
    group = Group(
        id, epoch, token(), roles.members, roles.primary, GroupState.RECOVERING, created=epoch,
        factor=factor,
    )  # fmt: skip
    return with_record(group, map)


def with_record(group: Group, map: ShardMap) -> ShardMap:
    groups = {**map.groups, group.id: group}
    return replace(map, groups=groups, last_epoch=max(map.last_epoch, group.epoch))


def busy_groups(map: ShardMap) -> set[str]:
    """Those that shards are about to leave, to pass or to reach."""
    carriers = [id for id, group in map.groups.items() if group.carries]
    return {*carriers, *map.moving, *[id for way in map.ways for id in way]}
