"""Replies to `map`, `stats` and `health` for fake clients. Each function takes the fields that a test cares about."""

from typing import Any

from msgspec.structs import replace

from bus_kv.protocol.codec import shaped
from bus_kv.protocol.public_map import PublicMap, PublicNode, PublicShard
from bus_kv.protocol.shard_map import Node, NodeState, ShardMap, public_node
from bus_kv.protocol.status import ClusterStats, GroupStats, Health


def map_of(**fields: Any) -> PublicMap:
    return replace(ShardMap(1).public(), **fields)


def node_of(id: str) -> PublicNode:
    return public_node(Node(id, "disk", NodeState.UP))


def shard_of(id: str, **fields: Any) -> PublicShard:
    return replace(PublicShard(id, "default", b"", None, 1, "active", "n1", ["n1"], [], "g1"), **fields)


def stats_of(**fields: Any) -> ClusterStats:
    return replace(ClusterStats(0, 0, 0, 0, 0, 0, 1, None, [], [], [], [], {}), **fields)


def group_stats_of(id: str, **fields: Any) -> GroupStats:
    unknown = dict.fromkeys(["keys", "bytes", "last_seq", "commit_seq", "flushed_seq", "operations", "load"])
    roles = {"primary": "n1", "epoch": 1, "state": "active", "members_wanted": 1, "under_replicated": False}
    return replace(
        shaped({"id": id, **roles, **unknown, "missing": 0, "shards": 0, "replicas": []}, GroupStats), **fields
    )


def health_of() -> Health:
    sizes = {"map_version": 1, "shards": 0, "groups": 0, "nodes": 1, "value_bytes_max": 1000}
    troubles = dict.fromkeys(["reasons", "warnings", "below_floor", "not_ready"], ())
    return shaped({"status": "ok", "serving": True, "node": "n1", **troubles, **sizes}, Health)
