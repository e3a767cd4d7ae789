"""Checks the fields of admin requests against the map and each other. Each function raises a BusKVError to refuse."""

from __future__ import annotations

from msgspec import structs

from bus_kv.errors import KeyspaceUnknown, MalformedRequest, NodeUnknown, PreconditionFailed, ShardUnknown
from bus_kv.protocol.admin import CreateKeyspaceRequest, CreateShardRequest, SettingsRequest
from bus_kv.protocol.autoscaling import node_range, place_of
from bus_kv.protocol.batch import check_keys
from bus_kv.protocol.format import require_format
from bus_kv.protocol.ranges import HASH_BYTES
from bus_kv.protocol.settings import KEYSPACE_SETTINGS, RATE_LIMIT_FORMAT
from bus_kv.protocol.shard_map import Group, Keyspace, Node, Shard, ShardMap, majority


def named_shard(id: str, map: ShardMap) -> Shard:
    if id not in map.shards:
        raise ShardUnknown(f"there is no shard {id!r}; see `bus-kv shards list`")
    return map.shards[id]


def named_group(id: str, map: ShardMap) -> Group:
    """Return the group with this id, or the group of the shard with this id."""
    is_group = id not in map.shards and id in map.groups
    return map.groups[id if is_group else named_shard(id, map).group]


def named_keyspace(name: str, map: ShardMap) -> Keyspace:
    if name not in map.keyspaces:
        raise KeyspaceUnknown(f"there is no keyspace {name!r}; see `bus-kv keyspaces list`")
    return map.keyspaces[name]


def named_node(id: str, map: ShardMap) -> Node:
    if id not in map.nodes:
        raise NodeUnknown(f"there is no node {id!r}; the nodes are {', '.join(sorted(map.nodes))}")
    return map.nodes[id]


def named_member(field: str, node: str | None, group: Group) -> str:
    if node is None or group.member(node) is None:
        members = ", ".join(member.node for member in group.members)
        raise NodeUnknown(f"{field}: {node!r} is not a member of group {group.id} ({members})")
    return node


def keyspace_settings(request: SettingsRequest, now: Keyspace, map: ShardMap) -> Keyspace:
    """Apply the settings in a request. A new factor is refused if the nodes of the map could not serve it."""
    given = request.given(KEYSPACE_SETTINGS)
    factor, nodes = given.get("replication_factor", now.replication_factor), len(map.nodes)
    if not 0 <= given.get("min_copies", 0) <= majority(factor):
        raise MalformedRequest(
            f"min_copies must be a whole number up to {majority(factor)}, a majority of the replication "
            "factor; 0 restores that majority"
        )
    if given.get("min_copies") == 0:
        given["min_copies"] = None
    wanted = structs.replace(now, **given)
    if wanted.has_rate_limit:
        require_format(map.format, RATE_LIMIT_FORMAT, "a rate limit")
    if factor > now.replication_factor and wanted.min_quorum > max(now.min_quorum, nodes):
        raise PreconditionFailed(
            f"with replication_factor {factor}, QUORUM needs {wanted.min_quorum} nodes, and the cluster has "
            f"{nodes}: add nodes first, or set min_copies to {nodes}"
        )
    return wanted


def check_primary_zones(zones: tuple[str, ...]) -> None:
    """A zone without nodes is allowed, because they may come later."""
    if repeated := [zone for zone in zones if zones.count(zone) > 1]:
        raise MalformedRequest(f"primary_zones has {repeated[0]!r} more than once: name each zone once, best first")


def check_autoscale(text: str, map: ShardMap) -> None:
    """Refuse autoscaling if an autoscaler could not tell from a number which nodes to run."""
    if not text:
        return
    if node_range(text) is None:
        raise MalformedRequest(f"autoscale is {text}: name the least nodes first, and then the most")
    if map.autoscaling is None and sorted([place_of(id) for id in map.nodes]) != [*range(1, len(map.nodes) + 1)]:
        raise PreconditionFailed(
            "autoscale needs the nodes n1, n2, … or NAME-0, NAME-1, … without a gap, but they are "
            f"{', '.join(sorted(map.nodes)[:20])}: start the missing ones, and drain and remove the others"
        )


# ---- bounds of new shards ----


def bounds_between(request: CreateKeyspaceRequest) -> tuple[bytes, ...]:
    """Return the bounds between the shards of a new keyspace."""
    keys = request.split_at or []
    if request.policy == "hash":
        if keys:
            raise MalformedRequest("split_at requires policy range: use shards instead")
        count, hashes = request.shards or 1, 1 << 8 * HASH_BYTES
        return tuple((i * hashes // count).to_bytes(HASH_BYTES) for i in range(1, count))
    if request.shards:
        raise MalformedRequest("shards requires policy hash: use split_at instead")
    if sorted({*keys}) != keys:
        raise MalformedRequest("split_at must hold distinct keys in ascending order")
    if keys:
        check_keys(keys)
    return tuple(keys)


def range_of(request: CreateShardRequest, map: ShardMap) -> tuple[bytes, bytes | None]:
    """Return the range of a new shard."""
    policy, start, end = named_keyspace(request.keyspace, map).policy, request.start or b"", request.end
    for key in filter(None, (start, end)):
        check_keys([key])
    if policy == "range":
        return start, end
    if start or end is not None:
        raise MalformedRequest(
            f"keyspace {request.keyspace} has policy hash, so its shards have no key ranges: omit start "
            "and end to cover the unowned hashes, or use bus-kv shards split"
        )
    known = map.shards.get(request.shard)
    return (known.start, known.end) if known is not None else _gap(request.keyspace, map)


def _gap(keyspace: str, map: ShardMap) -> tuple[bytes, bytes | None]:
    """Return the first range that no shard owns, or the whole keyspace if there is no gap."""
    start = b""
    for shard in map.ordered(keyspace):
        if start < shard.start:
            return start, shard.start
        if shard.end is None:
            return b"", None
        start = shard.end
    return start, None
