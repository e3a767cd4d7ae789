"""Reads the fields of admin requests. Each function raises a BusKVError for an invalid value or an unknown name."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from bus_kv.errors import KeyspaceUnknown, MalformedRequest, NodeUnknown, PreconditionFailed, ShardUnknown
from bus_kv.knobs import REPLICATION_FACTOR_MAX
from bus_kv.protocol.batch import check_keys
from bus_kv.protocol.ranges import HASH_BYTES
from bus_kv.protocol.shard_map import GROUPS_MAX, majority
from bus_kv.subjects import is_id

if TYPE_CHECKING:
    from bus_kv.protocol.shard_map import Group, Keyspace, Settings, Shard, ShardMap

LEVELS = ("one", "quorum", "all")
CLUSTER_SETTINGS: dict[str, tuple[type, float, float]] = {
    "heartbeat_interval_s": (float, 0.05, 3600),
    "heartbeat_misses_max": (int, 1, 1000),
    "heartbeat_good_min": (int, 1, 1000),
    "auto_failover": (bool, False, True),
    "auto_balance": (bool, False, True),
    "read_lease": (bool, False, True),
    "split_mb": (int, 0, 10**9),
    "split_load": (int, 0, 10**9),
    "groups": (int, 0, GROUPS_MAX),
}
"""Setting -> (type, minimum, maximum)."""
KEYSPACE_SETTINGS = ("consistency", "replication_factor", "min_copies")
SHARDS_MAX = 10_000
"""Upper bound of the initial shards of a hash keyspace."""


def named_shard(fields: dict[str, Any], map: ShardMap, name: str = "shard") -> Shard:
    shard = map.shards.get(fields[name]) if type(fields.get(name)) is str else None
    if shard is None:
        raise ShardUnknown(f"there is no shard {fields.get(name)!r}; see `bus-kv shards list`")
    return shard


def named_group(fields: dict[str, Any], map: ShardMap) -> Group:
    """Return the group that the field `shard` names, by a shard id or by a group id."""
    id = fields.get("shard")
    is_group = type(id) is str and id not in map.shards and id in map.groups
    return map.groups[str(id) if is_group else named_shard(fields, map).group]


def named_keyspace(fields: dict[str, Any], map: ShardMap) -> str:
    name = fields.get("keyspace", "default")
    if type(name) is not str or name not in map.keyspaces:
        raise KeyspaceUnknown(f"there is no keyspace {name!r}; see `bus-kv keyspaces list`")
    return name


def named_node(fields: dict[str, Any], map: ShardMap) -> str:
    node = fields.get("node")
    if type(node) is not str or node not in map.nodes:
        raise NodeUnknown(f"there is no node {node!r}; the nodes are {', '.join(sorted(map.nodes))}")
    return node


def named_member(fields: dict[str, Any], name: str, group: Group) -> str:
    node = fields.get(name)
    if type(node) is not str or group.member(node) is None:
        members = ", ".join(member.node for member in group.members)
        raise NodeUnknown(f"{name}: {node!r} is not a member of group {group.id} ({members})")
    return node


def group_id_field(fields: dict[str, Any]) -> str | None:
    id = fields.get("group")
    if id is not None and not (type(id) is str and is_id(id)):
        raise MalformedRequest("group must be 1 to 64 letters, digits, '-' and '_'")
    return id


def flag_field(fields: dict[str, Any], name: str) -> bool:
    value = fields.get(name, False)
    if type(value) is not bool:
        raise MalformedRequest(f"{name} must be true or false")
    return value


def key_field(fields: dict[str, Any], name: str) -> bytes:
    key = fields[name]
    if type(key) not in (str, bytes):
        raise MalformedRequest(f"{name} must be a key, as text or bytes")
    key = key.encode() if type(key) is str else key
    check_keys([key])
    return bytes(key)


def keyspace_settings(fields: dict[str, Any], now: Keyspace, nodes: int) -> Keyspace:
    """Apply the settings in a request. A new factor is refused if a cluster of this many nodes could not serve it."""
    changes = {key: fields[key] for key in KEYSPACE_SETTINGS if key in fields}
    if changes.get("consistency", "one") not in LEVELS:
        raise MalformedRequest(f"consistency must be one of {', '.join(LEVELS)}")
    factor = changes.get("replication_factor", now.replication_factor)
    if type(factor) is not int or not 1 <= factor <= REPLICATION_FACTOR_MAX:
        raise MalformedRequest(f"replication_factor must be a whole number from 1 to {REPLICATION_FACTOR_MAX}")
    if "min_copies" in changes:
        if type(copies := changes["min_copies"]) is not int or not 0 <= copies <= majority(factor):
            raise MalformedRequest(
                f"min_copies must be a whole number up to {majority(factor)}, a majority of the replication "
                "factor; 0 restores that majority"
            )
        changes["min_copies"] = copies or None
    wanted = replace(now, **changes)
    if factor > now.replication_factor and wanted.floor > max(now.floor, nodes):
        raise PreconditionFailed(
            f"with replication_factor {factor}, QUORUM needs {wanted.floor} nodes, and the cluster has "
            f"{nodes}: add nodes first, or set min_copies to {nodes}"
        )
    return wanted


def cluster_settings(fields: dict[str, Any], now: Settings) -> Settings:
    changes: dict[str, Any] = {name: fields[name] for name in CLUSTER_SETTINGS if name in fields}
    for name, value in changes.items():
        kind, least, greatest = CLUSTER_SETTINGS[name]
        kinds = (int, float) if kind is float else (kind,)
        if type(value) not in kinds or not least <= value <= greatest:
            what = {float: "a number", int: "a whole number", bool: "true or false"}[kind]
            bounds = "" if kind is bool else f" from {least} to {greatest}"
            raise MalformedRequest(f"{name} must be {what}{bounds}")
        changes[name] = kind(value)
    return replace(now, **changes)


# ---- bounds of new shards ----


def policy_of(fields: dict[str, Any]) -> str:
    policy = fields.get("policy", "range")
    if policy not in ("range", "hash"):
        raise MalformedRequest("policy must be range or hash")
    return str(policy)


def bounds_between(fields: dict[str, Any], policy: str) -> tuple[bytes, ...]:
    """Return the bounds between the shards of a new keyspace."""
    if policy == "range":
        if "shards" in fields:
            raise MalformedRequest("shards requires policy hash: use split_at instead")
        return ascending(fields.get("split_at", []))
    if fields.get("split_at"):
        raise MalformedRequest("split_at requires policy range: use shards instead")
    count = fields.get("shards", 1)
    if type(count) is not int or not 1 <= count <= SHARDS_MAX:
        raise MalformedRequest(f"shards must be a whole number from 1 to {SHARDS_MAX}")
    hashes = 1 << 8 * HASH_BYTES
    return tuple((i * hashes // count).to_bytes(HASH_BYTES) for i in range(1, count))


def range_of(shard: str, fields: dict[str, Any], keyspace: str, map: ShardMap) -> tuple[bytes, bytes | None]:
    """Return the range of a new shard."""
    start, end = _bound(fields, "start") or b"", _bound(fields, "end")
    if map.keyspaces[keyspace].policy == "range":
        return start, end
    if start or end is not None:
        raise MalformedRequest(
            f"keyspace {keyspace} has policy hash, so its shards have no key ranges: omit start "
            "and end to cover the unowned hashes, or use bus-kv shards split"
        )
    known = map.shards.get(shard)
    return (known.start, known.end) if known is not None else _gap(keyspace, map)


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


def _bound(fields: dict[str, Any], name: str) -> bytes | None:
    key = fields.get(name)
    if key is None:
        return None
    return b"" if key in ("", b"") else key_field(fields, name)


def ascending(split_at: Any) -> tuple[bytes, ...]:
    if type(split_at) is not list or not all(type(key) in (str, bytes) for key in split_at):
        raise MalformedRequest("split_at must be a list of keys")
    keys = [key.encode() if type(key) is str else key for key in split_at]
    if sorted({*keys}) != keys:
        raise MalformedRequest("split_at must hold distinct keys in ascending order")
    if keys:
        check_keys(keys)
    return tuple(keys)
