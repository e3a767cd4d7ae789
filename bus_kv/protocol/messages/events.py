"""The events that any process may listen to. They are JSON, so that people can read them."""

from __future__ import annotations

from typing import Any, TypedDict

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.codec import Count, Id, Position, Text, decode_body, shaped
from bus_kv.protocol.messages.base import checked_group
from bus_kv.protocol.settings import Settings
from bus_kv.protocol.shard_map import DeletedRange, Keyspace, Node, shard_from_public


class Suspicion(TypedDict):
    """A process reports that a node does not answer."""

    by: Text
    reason: Text


class _Change(TypedDict):
    map_version: Count
    format: Count
    cluster: Text
    previous: Count
    writers: tuple[str, str]
    last_epoch: Count
    keyspaces: dict[Id, Keyspace]
    removed_keyspaces: list[Id]
    groups: list[dict[str, Any]]
    removed_groups: list[Id]
    shards: list[dict[str, Any]]
    removed: list[Id]
    nodes: list[Node]
    removed_nodes: list[Id]
    settings: Settings | None
    lost_epochs: Position
    merged: dict[Id, Id] | None
    was: list[DeletedRange] | None


def decode_suspicion(body: bytes) -> Suspicion:
    """Raises MalformedRequest."""
    return shaped(decode_body(body)[1], Suspicion)


def decode_change(body: bytes) -> dict[str, Any]:
    """Decode a `shard_map.delta` and convert its records to objects. Raises MalformedRequest."""
    change = shaped(decode_body(body)[1], _Change)
    try:
        shards = [*map(shard_from_public, change["shards"])]
        for group in change["groups"]:
            disks = group["incarnations"]
            for role in ("members", "learners"):
                group[role] = [{"node": node, "incarnation": disks[node]} for node in group[role]]
    except (KeyError, TypeError, ValueError) as error:
        raise MalformedRequest(f"invalid shard or group record: {error!r}") from None
    return {**change, "groups": [*map(checked_group, change["groups"])], "shards": shards}
