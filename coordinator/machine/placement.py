"""Which node takes a replica: a rule for new groups, for missing replicas and for moves."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from bus_kv.protocol.shard_map import Group, Member, Node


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
