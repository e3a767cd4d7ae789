"""Records and maps for tests, with what most of them need; a test names only what it is about."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.protocol.ranges import Ranges, token_range
from bus_kv.protocol.shard_map import Group, GroupState, Keyspace, Member, Shard, ShardMap

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bus_kv.protocol.shard_map import Node

KEYSPACE = Keyspace()
PREFIX = KEYSPACE.prefix
WHOLE = Ranges(token_range(PREFIX))
"""The tokens of the keyspace `default`."""


def members_of(names: str, incarnation: str = "i") -> tuple[Member, ...]:
    """Members by the names of their nodes."""
    return tuple(Member(node, incarnation) for node in names.split())


def a_group(
    id: str = "g1", *, epoch: int = 1, members: tuple[Member, ...] = members_of("n1 n2 n3"),
    primary: str = "", token: str = "", state: GroupState = GroupState.ACTIVE, **more: Any,
) -> Group:  # fmt: skip
    """A group that its first member leads, unless the test says otherwise."""
    return Group(
        id, epoch, token or f"t{epoch}", members, primary or members[0].node, state, **more
    )


def a_shard(
    id: str = "s1", start: bytes = b"", end: bytes | None = None, *, group: str = "g1",
    keyspace: str = "default", **more: Any,
) -> Shard:  # fmt: skip
    return Shard(id, keyspace, start, end, group, **more)


def a_map(
    *records: Group | Shard, version: int = 1, keyspace: Keyspace = KEYSPACE,
    nodes: Iterable[Node] = (), **more: Any,
) -> ShardMap:  # fmt: skip
    """A map with the keyspace `default`. A group that a shard names is added. If the test names no shard, each group
    gets one: the first has all keys below b"\\xff"."""
    groups = {r.id: r for r in records if isinstance(r, Group)}
    shards = [r for r in records if isinstance(r, Shard)]
    groups |= {s.group: a_group(s.group) for s in shards if s.group not in groups}
    bounds = [b"\xff%04d" % i for i in range(1, len(groups))]
    shards = shards or [
        a_shard(f"s{i}", start, end, group=id)
        for i, (id, start, end) in enumerate(zip(groups, [b"", *bounds], [*bounds, None], strict=False), 1)
    ]  # fmt: skip
    known = {
        "last_epoch": max((group.epoch for group in groups.values()), default=0), "writer": "w",
        "keyspaces": {"default": keyspace}, "shards": {shard.id: shard for shard in shards}, **more,
    }  # fmt: skip
    return ShardMap(version, groups=groups, nodes={node.id: node for node in nodes}, **known)
