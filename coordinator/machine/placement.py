"""Which node takes a replica: a rule for new groups, for missing replicas and for moves."""

from __future__ import annotations

from collections import Counter
from itertools import count
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from bus_kv.protocol.shard_map import Group, Member, Node, ShardMap


def unused_ids(map: ShardMap) -> Iterator[str]:
    """For new groups."""
    return (id for number in count(1) if (id := f"g{number}") not in map.groups)


def by_factor(map: ShardMap) -> dict[int, list[Group]]:
    """The groups in which shards live, the oldest first."""
    groups: dict[int, list[Group]] = {}
    for group in sorted(map.groups.values(), key=lambda group: (group.created, group.id)):
        if map.shards_of(group.id) and not group.carries:
            groups.setdefault(group.factor, []).append(group)
    return groups


def nodes_of(group: Group) -> set[str]:
    return {member.node for member in group.members}


def replica_counts(groups: Iterable[Group]) -> Counter[str]:
    """Node -> replicas that it has once those that move have moved."""
    counts: Counter[str] = Counter()
    for group in groups:
        nodes = {member.node for member in (*group.members, *group.learners)}
        counts.update(nodes if group.move is None else nodes - {group.move[0]} | {group.move[1]})
    return counts


def zones_of(ids: Iterable[str], nodes: Mapping[str, Node]) -> set[str]:
    return {zone for id in ids if id in nodes and (zone := nodes[id].zone)}


def sharing_a_zone(members: Sequence[Member], nodes: Mapping[str, Node]) -> set[str]:
    """The nodes of the members that have another one in their zone."""
    zones = {m.node: nodes[m.node].zone for m in members if m.node in nodes}
    used = Counter(zones.values())
    return {node for node, zone in zones.items() if zone and used[zone] > 1}


def preference(
    node: Node, zones: set[str], load: Counter[str], *, has_data: bool = False
) -> tuple[bool, bool, float, str]:
    """The node with the least one is chosen: in a zone without a replica, with some of the data, the emptiest."""
    return node.zone in zones, not has_data, load[node.id] / node.weight, node.id
