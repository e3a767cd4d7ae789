"""The minimum quorum: the number of disks behind every request at QUORUM (R13 in docs/invariants.md).

The minimum quorum of a keyspace is a majority of its replication factor, unless an operator has lowered `min_copies`.
It does not fall when a group loses members. Kafka's `min.insync.replicas` is the same idea. Three rules keep it:

- A group commits on W members, and W is at least the minimum quorum while the group has that many (`write_quorum`).
- A primary whose W is below it refuses the keyspace's requests at QUORUM and ALL (nodes/groups/requests.py).
- A coordinator shrinks a group below the minimum quorum only to refill it (coordinator/groups/failover.py).
"""

from __future__ import annotations

from collections.abc import Iterable

from bus_kv.protocol.shard_map import Group, NodeState, ShardMap, majority


def default_min_quorum(group: Group) -> int:
    """Return the minimum quorum that applies unless `min_copies` lowers it: a majority of the replication factor."""
    return majority(group.factor)


def min_quorum_of(keyspace: str, group: Group, map: ShardMap) -> int:
    """Return a keyspace's minimum quorum in a group. A raised replication factor counts once the group has it."""
    known, needed = map.keyspaces.get(keyspace), default_min_quorum(group)
    return min(known.min_quorum, needed) if known else needed


def min_quorums(group: Group, map: ShardMap) -> list[int]:
    """Return the ascending minimum quorums of the keyspaces that a group has or is about to get; at least one."""
    arriving = [s for (_, to), shards in map.routes.items() if to == group.id for s in shards]
    shards = (*map.shards_of(group.id), *map.moving.get(group.id, ()), *arriving)
    return sorted([min_quorum_of(name, group, map) for name in {s.keyspace for s in shards} or {""}])


def write_quorum(members: int, group: Group) -> int:
    """Return the write quorum W for this many members: a majority of them, and of the factor if they are enough."""
    return max(majority(members), min(members, default_min_quorum(group)))


def members_up(group: Group, map: ShardMap) -> int:
    """Return the number of members that the map does not show as down."""
    return len(group.members) - sum([node.state is NodeState.DOWN for node in map.nodes_of(group)])


def below_min_quorum(group: Group, map: ShardMap, needed: int, silent: Iterable[str] = ()) -> str:
    """Say which nodes keep a group from having `needed` copies, and what to do. `silent` members count as missing."""
    members = {member.node for member in group.members}
    down = {id for id, node in map.nodes.items() if node.state is NodeState.DOWN}
    # A node that has left the group may return to it.
    missing = sorted({*silent} | (down if len(members) < group.factor else down & members))
    why = "the group has too few members: wait, add a node"
    if group.learners and not members & {*missing}:
        why = f"{', '.join([m.node for m in group.learners])} has no full copy yet: wait"
    elif missing:
        why = f"{', '.join(missing)} {'are' if missing[1:] else 'is'} missing: start the missing nodes, add a node"
    remedy = "or lower min_copies with bus-kv config set"
    return f"group {group.id} needs {needed} copies at QUORUM, and {why}, {remedy}"
