"""A restored map may be older than the logs, so it follows them (R10).

Each log has told its ranges and its last hand-over. The order that it has answered keeps all earlier ones out, and no
other is sent meanwhile. So the answers together show one moment.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from bus_kv.protocol.ranges import PREFIX_BYTES, Ranges, keyspace_in, token_range
from bus_kv.protocol.shard_map import Keyspace, Shard, ShardState
from coordinator.machine.groups import with_record
from coordinator.machine.hand_over import AT_REST, answer_of, without_records
from coordinator.machine.split import next_name

if TYPE_CHECKING:
    from bus_kv.protocol.ranges import HandOver
    from bus_kv.protocol.shard_map import Group, ShardMap
    from coordinator.machine.cluster_view import ClusterView, Confirmed

    Place = tuple[Ranges, dict[str, Any]]
    """Tokens, and the fields of the shards that have them."""


def following_logs(map: ShardMap, view: ClusterView) -> ShardMap:
    """The map with the ranges that the logs have, and with those that are between two logs."""
    unsure = [group for _, group in sorted(map.groups.items()) if group.reconcile == "log"]
    told = {group.id: answer for group in unsure if (answer := answer_of(group, map, view))}
    if len(told) < len(unsure):
        told = {id: answer for id, answer in told.items() if _stands_alone(id, answer, map)}
    if not told:
        return map
    places = _places(told, map)
    shards = {s.id: _placed(s, places, map) for id in told for s in map.shards_of(id)}
    map = without_records([map.shards[id] for id, now in shards.items() if not now], map, view)
    map = replace(
        map, shards=map.shards | {id: now for id, now in shards.items() if now},
        last_epoch=max(map.last_epoch, *[answer.handed.number for answer in told.values()]),
    )  # fmt: skip
    for ranges, fields in places:
        map = _with_unnamed(ranges - map.ranges_of(map.shards.values()), fields, map)
    for id, answer in told.items():
        # A log that was recovered by force may have what it had given away.
        has_more = answer.ranges - map.ranges_of(map.shards_of(id))
        map = with_record(replace(map.groups[id], reconcile="map" if has_more else ""), map)
    return map


def _stands_alone(id: str, answer: Confirmed, map: ShardMap) -> bool:
    """Whether the answers of other logs could change nothing about this one."""
    if answer.handed.number or any(id in (s.group, s.taker) for s in map.changing):
        return False
    return not answer.ranges & map.ranges_of([s for s in map.shards.values() if s.group != id])


def _places(told: dict[str, Confirmed], map: ShardMap) -> list[Place]:
    """Of two that have a token, the first counts."""
    ids = sorted(told, key=lambda id: -told[id].handed.number)
    places: list[Place] = [(told[id].ranges, {**AT_REST, "group": id}) for id in ids]
    for id in ids:
        handed = told[id].handed
        if handed.giver == id and _is_between(handed, told, map):
            moving = {"state": ShardState.MOVING, "since": map.map_version + 1, "group": id}
            places.append(
                (handed.ranges, {**moving, "taker": handed.taker, "number": handed.number})
            )
    return places


def _is_between(loss: HandOver, told: dict[str, Confirmed], map: ShardMap) -> bool:
    """Whether its gain is still to come. A taker that the map follows already has had no hand-over."""
    taker, answer = map.groups.get(loss.taker), told.get(loss.taker)
    if taker is None or (answer and answer.handed.number >= loss.number):
        return False
    if any(other.ranges & loss.ranges for other in told.values()):
        return False
    is_known = any(shard.number == loss.number for shard in map.changing)
    return is_known or max(taker.created, taker.recovered) < loss.number


def _placed(shard: Shard, places: list[Place], map: ShardMap) -> Shard | None:
    """None: no log has its whole range. A hand-over without a loss begins anew, by `to`."""
    tokens = map.tokens_of(shard)
    for ranges, fields in places:
        if ranges.covers(*tokens):
            is_deleted = shard.state is ShardState.DELETED and shard.group == fields["group"]
            return shard if is_deleted and not fields["taker"] else replace(shard, **fields)
    is_free = not any(ranges & Ranges(tokens) for ranges, _ in places)
    return shard if shard.state is ShardState.NEW and is_free else None


def _with_unnamed(unnamed: Ranges, fields: dict[str, Any], map: ShardMap) -> ShardMap:
    while unnamed:
        start, last = unnamed[0], token_range(unnamed[0][:PREFIX_BYTES])[1]
        end = min(unnamed[1], last)
        unnamed -= Ranges([start, end])
        name, map = _with_keyspace_of(start, map.groups[fields["group"]], map)
        id, number = next_name(name, map)
        bounds = start[PREFIX_BYTES:], None if end == last else end[PREFIX_BYTES:]
        shard = Shard(id, name, *bounds, **fields)
        map = replace(map, shards={**map.shards, id: shard}, last_epoch=number)
    return map


def _with_keyspace_of(token: bytes, group: Group, map: ShardMap) -> tuple[str, ShardMap]:
    """A log knows the number and the policy of a keyspace, but not its name."""
    number, policy = keyspace_in(token)
    for name, keyspace in map.keyspaces.items():
        if keyspace.prefix == token[:PREFIX_BYTES]:
            kept = replace(keyspace, is_deleted=False)
            return name, replace(map, keyspaces={**map.keyspaces, name: kept})
    former = [w.keyspace for w in map.was if w.number == number and w.keyspace not in map.keyspaces]
    name = former[0] if former else f"restored-{number}"
    while name in map.keyspaces:
        name += "_"
    keyspaces = {**map.keyspaces, name: Keyspace(policy, group.factor, number=number)}
    return name, replace(map, keyspaces=keyspaces, last_epoch=max(map.last_epoch, number))
