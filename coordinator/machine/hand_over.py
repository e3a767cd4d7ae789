"""Brings the logs to the ranges that the map gives their groups (DESIGN.md, "Creation and deletion").

A shard is NEW or DELETED in the map first (H1). The primary of its group gets an order, and answers when its log has
committed that (H2). Then the shard is OK, or leaves the map (H6). A MOVING shard needs two logs: travel.py records it,
and passages.py sends its orders.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from bus_kv.errors import MalformedRequest
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.messages import checked_ranges
from bus_kv.protocol.ranges import (
    ALL_TOKENS,
    KEYSPACE_NUMBER_MAX,
    NO_HAND_OVER,
    NO_TOKENS,
    PREFIX_BYTES,
    HandOver,
    Ranges,
    keyspace_in,
    prefix_of,
    token_range,
)
from bus_kv.protocol.shard_map import GroupState, Member, Shard, ShardState, Was
from coordinator.machine.groups import busy_groups, with_record

if TYPE_CHECKING:
    from collections.abc import Collection

    from bus_kv.protocol.shard_map import Group, ShardMap
    from coordinator.machine.cluster_view import ClusterView, Confirmed
    from coordinator.machine.passage import Passage

REFUSED_NS = 50 * MILLISECOND_NS
"""An order that a primary has refused is repeated after this: the map may still be on its way there."""
AT_REST: dict[str, Any] = {"state": ShardState.OK, "since": 0, "taker": "", "number": 0}


def with_shards(shards: Collection[Shard], map: ShardMap, **fields: Any) -> ShardMap:
    """The map in which these have other fields."""
    changed = {shard.id: replace(shard, **fields) for shard in shards}
    return replace(map, shards=map.shards | changed) if changed else map


def hand_overs(map: ShardMap) -> list[list[Shard]]:
    """The shards of each one that is under way."""
    return [shards for id, shards in sorted(map.moving.items()) if shards[0].group == id]


def is_unsure(map: ShardMap) -> bool:
    """Whether it is restored, and some log may have other ranges than it says (R10)."""
    return any(group.reconcile == "log" for group in map.groups.values())


def waiting_groups(map: ShardMap) -> list[Group]:
    """Those that are served, and whose logs have to confirm something."""
    ids = {shard.group for shard in map.changing if not shard.taker}
    groups = [group for id, group in sorted(map.groups.items()) if id in ids or group.reconcile]
    return [group for group in groups if group.state is GroupState.ACTIVE]


def order_for(group: Group, map: ShardMap) -> dict[str, Any]:
    """What is created and deleted."""
    return order_of(group, map, *_to_lose_and_gain(group, map, map.map_version), NO_HAND_OVER)


def order_of(
    group: Group, map: ShardMap, lose: Ranges, gain: Ranges, handed: HandOver
) -> dict[str, Any]:
    """Ranges and version are of the same map, so a log can tell a late order (H2)."""
    change = [map.map_version, [*lose], [*gain], [*handed[:3], [*handed.ranges], handed.epoch]]
    return {"type": "ranges", "group": group.id, "created": group.begun, "change": change}


def _to_lose_and_gain(group: Group, map: ShardMap, version: int) -> tuple[Ranges, Ranges]:
    """As far as the map had it in that version. Only its hand-over loses or gains a MOVING shard."""
    if group.reconcile == "log":
        return NO_TOKENS, NO_TOKENS
    if group.reconcile == "map":
        own = [s for s in map.shards_of(group.id) if s.state in (ShardState.OK, ShardState.NEW)]
        return ALL_TOKENS - map.ranges_of([*own, *map.moving.get(group.id, ())]), map.ranges_of(own)
    deleted, new = _ordered(group, map, version)
    return map.ranges_of(deleted), map.ranges_of(new)


def _ordered(group: Group, map: ShardMap, version: int) -> tuple[list[Shard], list[Shard]]:
    """The DELETED and the NEW shards of an order."""
    shards = [s for s in map.changing if s.group == group.id and s.since <= version]
    deleted = [shard for shard in shards if shard.state is ShardState.DELETED]
    return deleted, [shard for shard in shards if shard.state is ShardState.NEW]


def history_of(group: Group, map: ShardMap) -> tuple[Any, ...]:
    """The answer to an order counts while this stays the same: no recovery and no restored map has come between."""
    return group.created, group.recovered, group.reconcile, map.lost_epochs


def told_ranges(bounds: list[bytes]) -> Ranges:
    """The ranges in an answer, which may become shards. Raises MalformedRequest."""
    ranges = checked_ranges(bounds)
    for start, end in ranges.pairs:
        first, last = keyspace_in(start)[0], keyspace_in(end)[0]
        # A number has one policy, so the tokens of at most two keyspaces adjoin.
        is_wide = first < 1 or last > min(first + 1, KEYSPACE_NUMBER_MAX)
        if is_wide or min(len(start), len(end)) < PREFIX_BYTES:
            raise MalformedRequest("no map can have given these ranges")
    return ranges


def answer_of(group: Group, map: ShardMap, view: ClusterView) -> Confirmed | None:
    """The last one of its log, if that still counts."""
    answer = view.confirmed.get(group.id)
    if answer is None or answer.history != history_of(group, map):
        return None
    return answer if answer.version <= map.map_version else None


def with_ends(map: ShardMap, view: ClusterView) -> ShardMap:
    """The map with all that logs have confirmed (H6)."""
    for group in waiting_groups(map):
        answer = answer_of(group, map, view)
        if answer is None or group.reconcile == "log":
            continue
        lose, gain = _to_lose_and_gain(group, map, answer.version)
        if gain - answer.ranges or lose & answer.ranges:
            continue  # the answer to another order: a store that forgets gives a version twice (R10)
        deleted, new = _ordered(group, map, answer.version)
        map = without_records(deleted, with_shards(new, map, **AT_REST), view)
        map = with_record(replace(group, reconcile=""), map) if group.reconcile else map
    for shards in hand_overs(map):
        passage = view.passage(shards[0].group, map)
        if passage and has_arrived(passage):
            map = _with_taker(shards, map, AT_REST)
        elif passage and _is_part_lost(passage, map, view):
            empty = {"state": ShardState.NEW, "since": map.map_version + 1}
            map = _with_taker(shards, map, AT_REST | empty)
    return map


def has_arrived(passage: Passage) -> bool:
    """H6. Nodes drop their parts after the end."""
    return passage.is_gained


def _is_part_lost(passage: Passage, map: ShardMap, view: ClusterView) -> bool:
    """Whether an operator has given up disks of one of the groups, and no node that is left has the part."""
    number, giver, taker, *_ = passage.ordered
    if max(map.groups[giver].begun, map.groups[taker].begun) <= number:
        return False
    disks = [Member(id, node.incarnation) for id, node in map.nodes.items() if id not in view.down]
    disks += [*map.groups[giver].members, *map.groups[taker].members]
    return all(disk in passage.parts and not passage.parts[disk] for disk in disks)


def _with_taker(shards: list[Shard], map: ShardMap, fields: dict[str, Any]) -> ShardMap:
    giver, taker = map.groups[shards[0].group], shards[0].taker
    if giver.recovered > shards[0].number:  # its log may be from before the loss
        map = with_record(replace(giver, reconcile="map"), map)
    shards = [replace(shard, to="") if shard.to == taker else shard for shard in shards]
    return with_shards(shards, map, group=taker, **fields)


def without_records(gone: Collection[Shard], map: ShardMap, view: ClusterView) -> ShardMap:
    """The map without shards that no log has. It remembers their groups as long as those remember requests (H8)."""
    if not gone:
        return map
    # A range that was deleted before and has moved since has taken its requests along.
    was = [rest for old in map.was for rest in _outside(old, gone, map)]
    until_ms = view.now_ms + view.dedup_window_ms
    for s in gone:
        known = map.keyspaces[s.keyspace]
        was.append(Was(s.keyspace, known.number, known.policy, s.start, s.end, s.group, until_ms))
    ids = {shard.id for shard in gone}
    shards = {id: shard for id, shard in map.shards.items() if id not in ids}
    merged = {id: heir for id, heir in map.merged.items() if heir not in ids}
    return replace(map, shards=shards, merged=merged, was=_joined(was))


def _outside(was: Was, gone: Collection[Shard], map: ShardMap) -> list[Was]:
    """What is left of it beside these shards of other groups."""
    prefix = prefix_of(was.number, was.policy)
    others = map.ranges_of([s for s in gone if s.keyspace == was.keyspace and s.group != was.group])
    rest = Ranges(token_range(prefix, was.start, was.end)) - others
    return [
        replace(was, start=start[PREFIX_BYTES:], end=end[PREFIX_BYTES:] or None)
        for start, end in rest.pairs
    ]


def _joined(entries: list[Was]) -> tuple[Was, ...]:
    """Ranges of one group that touch take the room of one, until the later time."""
    joined: list[Was] = []
    for was in sorted(entries, key=lambda w: (w.keyspace, w.number, w.group, w.start)):
        last = joined[-1] if joined else was
        is_alike = (last.keyspace, last.number, last.group) == (was.keyspace, was.number, was.group)
        if joined and is_alike and (last.end is None or was.start <= last.end):
            end = last.end and was.end and max(last.end, was.end)
            joined[-1] = replace(last, end=end, until_ms=max(last.until_ms, was.until_ms))
        else:
            joined.append(was)
    return tuple(joined)


def named_groups(map: ShardMap) -> set[str]:
    """H9: those that have to stay."""
    used = [id for id in map.groups if map.shards_of(id)]
    return {*used, *busy_groups(map), *[was.group for was in map.was]}


def without_unused(map: ShardMap, view: ClusterView) -> ShardMap:
    """The map without deleted ranges whose requests are forgotten, and without groups (H9) and deleted keyspaces that
    nothing names."""
    # Before the nodes are heard the time may be wrong, and the map one that its store has set back (R10).
    now_ms = view.now_ms if all(id in view.beats or id in view.down for id in map.nodes) else 0
    was = tuple([w for w in map.was if w.until_ms > now_ms and w.group in map.groups])
    map = map if was == map.was else replace(map, was=was)
    keyspaces = {
        name: k for name, k in map.keyspaces.items() if not k.is_deleted or map.ordered(name)
    }
    # A log that has yet to answer a restored map may have lost a range to an empty group.
    named = {*map.groups} if is_unsure(map) else named_groups(map)
    groups = {id: group for id, group in map.groups.items() if id in named}
    if (keyspaces, groups) == (map.keyspaces, map.groups):
        return map
    return replace(map, keyspaces=keyspaces, groups=groups)
