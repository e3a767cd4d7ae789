"""A change of the shard map, as the coordinator publishes it on `event.map` for nodes and clients. It is JSON."""

from __future__ import annotations

from typing import Any, TypeVar

from msgspec import Struct

from bus_kv.errors import MalformedRequest
from bus_kv.protocol import shard_map
from bus_kv.protocol.autoscaling import Autoscaling
from bus_kv.protocol.codec import Count, Id, Position, Text, decode_body, shaped
from bus_kv.protocol.integrity import Repair, Scrub
from bus_kv.protocol.messages.base import checked_group
from bus_kv.protocol.settings import Settings
from bus_kv.protocol.shard_map import DeletedRange, Group, Keyspace, Node, Shard, ShardMap

T = TypeVar("T")


class MapDelta(Struct):
    """The records that differ between the map with the version `previous` and this one."""

    map_version: Count
    format: Count
    cluster: Text
    previous: Count
    writers: tuple[str, str]
    """Of both maps. After the store has lost changes, two maps can have the same version (R10)."""
    last_epoch: Count
    keyspaces: dict[Id, Keyspace]
    removed_keyspaces: list[Id]
    groups: list[Group]
    removed_groups: list[Id]
    shards: list[Shard]
    removed: list[Id]
    nodes: list[Node]
    removed_nodes: list[Id]
    settings: Settings | None
    lost_epochs: Position
    merged: dict[Id, Id] | None
    was: list[DeletedRange] | None
    """This and `merged` are None if they have not changed."""
    autoscaling: Autoscaling | None = None
    scrub: Scrub | None = None
    repairs: dict[Id, Repair] | None = None
    """These two are None if they have not changed."""


def decode_delta(body: bytes) -> MapDelta:
    """Raises MalformedRequest."""
    fields = decode_body(body)[1]
    try:
        for group in fields["groups"]:
            disks = group["incarnations"]
            for role in ("members", "learners"):
                group[role] = [{"node": node, "incarnation": disks[node]} for node in group[role]]
        fields["groups"] = [*map(checked_group, shaped(fields["groups"], list))]
        fields["shards"] = [*map(shard_map.shard_from_public, shaped(fields["shards"], list[dict[str, Any]]))]
    except (KeyError, TypeError, ValueError) as error:
        raise MalformedRequest(f"invalid shard or group record: {error!r}") from None
    return shaped(fields, MapDelta)


def apply_delta(old: ShardMap, change: MapDelta) -> ShardMap | None:
    """Apply a decoded delta, or ignore a stale one. Return None if it does not follow `old` or is inconsistent."""
    if change.map_version <= old.map_version:
        return old
    before, writer = change.writers
    if change.previous != old.map_version or old.writer not in ("", before):
        return None
    new = ShardMap(
        map_version=change.map_version,
        last_epoch=change.last_epoch,
        writer=writer,
        keyspaces=_updated(old.keyspaces, change.keyspaces, change.removed_keyspaces),
        groups=_updated(old.groups, {g.id: g for g in change.groups}, change.removed_groups),
        shards=_updated(old.shards, {s.id: s for s in change.shards}, change.removed),
        nodes=_updated(old.nodes, {n.id: n for n in change.nodes}, change.removed_nodes),
        settings=change.settings,
        lost_epochs=change.lost_epochs,
        merged=old.merged if change.merged is None else change.merged,
        was=old.was if change.was is None else tuple(change.was),
        format=change.format,
        cluster=change.cluster,
        autoscaling=change.autoscaling,
        scrub=change.scrub or old.scrub,
        repairs=old.repairs if change.repairs is None else change.repairs,
    )
    try:
        return shard_map.checked_map(new)
    except ValueError:
        return None


def _updated(old: dict[str, T], changed: dict[str, T], removed: list[str]) -> dict[str, T]:
    if not (changed or removed):
        return old
    gone = {*removed}
    return {id: record for id, record in old.items() if id not in gone} | changed
