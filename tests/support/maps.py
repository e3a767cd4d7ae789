"""Builders of maps and their records. A test names only the fields that it is about.

No other test file constructs these records, so a change of a record touches only this file.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.protocol.format import FORMAT
from bus_kv.protocol.ranges import Ranges, token_range
from bus_kv.protocol.shard_map import (
    Configuration,
    DeletedRange,
    Group,
    GroupState,
    Keyspace,
    Member,
    Node,
    NodeState,
    Shard,
    ShardMap,
)

if TYPE_CHECKING:
    from collections.abc import Iterable


KEYSPACE = Keyspace()
PREFIX = KEYSPACE.prefix
WHOLE = Ranges(token_range(PREFIX))
"""The tokens of the keyspace `default`."""
EMPTY_MAP = ShardMap()
"""The map of a cluster before its first layout."""


def members_of(names: str, incarnation: str = "i") -> tuple[Member, ...]:
    """Return members for node names that are separated by spaces."""
    return tuple(Member(node, incarnation) for node in names.split())


def a_node(id: str, state: NodeState = NodeState.UP, *, incarnation: str = "i", **more: Any) -> Node:
    return Node(id, incarnation, state, **more)


def nodes_of(members: Iterable[Member]) -> dict[str, Node]:
    """Return the nodes of these members, all up, by id."""
    return {m.node: a_node(m.node, incarnation=m.incarnation) for m in members}


def a_configuration(epoch: int, nonce: str, members: tuple[Member, ...], primary: str = "") -> Configuration:
    return Configuration(epoch, nonce, members, primary)


def a_group(
    id: str = "g1",
    *,
    epoch: int = 1,
    members: tuple[Member, ...] = members_of("n1 n2 n3"),
    primary: str = "",
    nonce: str = "",
    state: GroupState = GroupState.ACTIVE,
    **more: Any,
) -> Group:
    """Return a group. By default its first member is the primary."""
    return Group(id, epoch, nonce or f"t{epoch}", members, primary or members[0].node, state, **more)


def a_shard(
    id: str = "s1",
    start: bytes = b"",
    end: bytes | None = None,
    *,
    group: str = "g1",
    keyspace: str = "default",
    **more: Any,
) -> Shard:
    return Shard(id, keyspace, start, end, group, **more)


def a_deleted_range(
    start: bytes, end: bytes | None, *, group: str = "g1", policy: str = "range", until_ms: int = 10**12
) -> DeletedRange:
    return DeletedRange("default", KEYSPACE.number, policy, start, end, group, until_ms)


def group_holding(shard: str, map: ShardMap) -> Group:
    return map.groups[map.shards[shard].group]


def a_map(
    *records: Group | Shard, version: int = 1, keyspace: Keyspace = KEYSPACE, nodes: Iterable[Node] = (), **more: Any
) -> ShardMap:
    """Return a map with the keyspace `default`. Groups that the shards name are added. Without shards, each group gets
    one, and the first has all keys below b"\\xff"."""
    groups = {r.id: r for r in records if isinstance(r, Group)}
    shards = [r for r in records if isinstance(r, Shard)]
    groups |= {s.group: a_group(s.group) for s in shards if s.group not in groups}
    bounds = [b"\xff%04d" % i for i in range(1, len(groups))]
    shards = shards or [
        a_shard(f"s{i}", start, end, group=id)
        for i, (id, start, end) in enumerate(zip(groups, [b"", *bounds], [*bounds, None], strict=False), 1)
    ]
    known = {
        "last_epoch": max((group.epoch for group in groups.values()), default=0),
        "writer": "w",
        "keyspaces": {"default": keyspace},
        "shards": {shard.id: shard for shard in shards},
        "format": FORMAT,
        **more,
    }
    return ShardMap(version, groups=groups, nodes={node.id: node for node in nodes}, **known)
