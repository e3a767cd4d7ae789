"""A group has one replication factor, and the shards of a keyspace live in groups of its factor."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from bus_kv.protocol.shard_map import GroupState, ShardState
from coordinator.machine.groups import busy_groups
from coordinator.machine.placement import nodes_of, unused_ids
from coordinator.machine.steps import MoveShards

if TYPE_CHECKING:
    from bus_kv.protocol.shard_map import Group, Shard, ShardMap
    from coordinator.machine.cluster_view import ClusterView
    from coordinator.machine.steps import Step


def with_factors(map: ShardMap) -> ShardMap:
    """A group whose factor none of its shards wants takes the greatest that one of them does."""
    greatest = max([k.replication_factor for k in map.keyspaces.values()], default=1)
    changed = {}
    for group, wanted in _wishes(map):
        # A group without shards must not need more nodes than the keyspaces do: it would hold up a drain.
        factor = max(wanted, default=min(group.factor, greatest))
        if group.factor not in (*wanted, factor):
            changed[group.id] = replace(group, factor=factor)
    return replace(map, groups={**map.groups, **changed}) if changed else map


def other_factor(map: ShardMap, view: ClusterView) -> list[Step]:
    """Shards leave a group of another factor for one with the same members. Nothing is copied before those change."""
    wishes = _wishes(map)
    for giver, wanted in wishes:
        if len(wanted) < 2 or giver.factor not in wanted or not _is_ready(giver, view):
            continue
        factor = max(wanted.keys() - {giver.factor})
        twins = [
            group.id for group, own in wishes
            if group.factor == factor and factor in own and nodes_of(group) == nodes_of(giver)
            and _is_ready(group, view)
        ]  # fmt: skip
        if shards := tuple([s.id for s in wanted[factor] if s.state is ShardState.OK]):
            return [MoveShards(shards, giver.id, twins[0] if twins else next(unused_ids(map)))]
    return []


def _is_ready(group: Group, view: ClusterView) -> bool:
    is_steady = group.state is GroupState.ACTIVE and not (group.learners or group.move)
    return is_steady and all(view.hears(member) for member in group.members)


def _wishes(map: ShardMap) -> list[tuple[Group, dict[int, list[Shard]]]]:
    """Groups with their shards by factor, if there are several factors. Not those whose shards may be others soon."""
    factors = {name: keyspace.replication_factor for name, keyspace in map.keyspaces.items()}
    if len({*factors.values(), *[group.factor for group in map.groups.values()]}) < 2:
        return []
    moving = busy_groups(map)
    wishes = []
    for id, group in sorted(map.groups.items()):
        if id not in moving and group.reconcile != "log":
            wanted: dict[int, list[Shard]] = {}
            for shard in map.shards_of(id):
                wanted.setdefault(factors[shard.keyspace], []).append(shard)
            wishes.append((group, wanted))
    return wishes
