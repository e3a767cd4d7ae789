"""Where shards begin and end, as an operator asks for it: at keys, or in a hash keyspace evenly over all hashes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.batch import check_keys
from bus_kv.protocol.ranges import HASH_BYTES

if TYPE_CHECKING:
    from bus_kv.protocol.shard_map import ShardMap

SHARDS_MAX = 10_000
"""Shards that a hash keyspace begins with."""


def policy_of(fields: dict[str, Any]) -> str:
    """Raises MalformedRequest."""
    policy = fields.get("policy", "range")
    if policy not in ("range", "hash"):
        raise MalformedRequest("policy is range or hash")
    return str(policy)


def bounds_between(fields: dict[str, Any], policy: str) -> tuple[bytes, ...]:
    """Where the shards of a new keyspace meet. Raises MalformedRequest, KeyTooLarge."""
    if policy == "range":
        if "shards" in fields:
            raise MalformedRequest(
                "shards is for policy hash: name the first keys of shards, by split_at"
            )
        return ascending(fields.get("split_at", []))
    if fields.get("split_at"):
        raise MalformedRequest("policy hash has no order of keys to split_at: say how many shards")
    count = fields.get("shards", 1)
    if type(count) is not int or not 1 <= count <= SHARDS_MAX:
        raise MalformedRequest(f"shards is a whole number from 1 to {SHARDS_MAX}")
    hashes = 1 << 8 * HASH_BYTES
    return tuple((i * hashes // count).to_bytes(HASH_BYTES) for i in range(1, count))


def range_of(
    shard: str, fields: dict[str, Any], keyspace: str, map: ShardMap
) -> tuple[bytes, bytes | None]:
    """What a new shard is to have. Raises MalformedRequest, KeyTooLarge."""
    start, end = _bound(fields, "start") or b"", _bound(fields, "end")
    if map.keyspaces[keyspace].policy == "range":
        return start, end
    if start or end is not None:
        raise MalformedRequest(
            f"keyspace {keyspace} has policy hash, and its shards no range of keys: leave out start "
            "and end for the hashes that no shard has, or divide one with bus-kv shards split"
        )
    known = map.shards.get(shard)
    return (known.start, known.end) if known is not None else _gap(keyspace, map)


def _gap(keyspace: str, map: ShardMap) -> tuple[bytes, bytes | None]:
    """The first range that no shard has; everything when there is none."""
    start = b""
    for shard in map.ordered(keyspace):
        if start < shard.start:
            return start, shard.start
        if shard.end is None:
            return b"", None
        start = shard.end
    return start, None


def _bound(fields: dict[str, Any], name: str) -> bytes | None:
    """Raises MalformedRequest, KeyTooLarge."""
    key = fields.get(name)
    if key is not None and type(key) not in (str, bytes):
        raise MalformedRequest(f"{name} is a key")
    if not key:
        return None if key is None else b""
    return ascending([key])[0]


def ascending(split_at: Any) -> tuple[bytes, ...]:
    """Raises MalformedRequest, KeyTooLarge."""
    if type(split_at) is not list or not all(type(key) in (str, bytes) for key in split_at):
        raise MalformedRequest("split_at is a list of keys")
    keys = [key.encode() if type(key) is str else key for key in split_at]
    if sorted({*keys}) != keys:
        raise MalformedRequest("split_at holds keys in ascending order, each once")
    if keys:
        check_keys(keys)
    return tuple(keys)
