"""Brings the logs to the ranges that the map gives their groups (DESIGN.md, "Creation and deletion").

A shard is NEW or DELETED in the map first (H1). The primary of its group gets an order, and answers when its log has
committed that (H2). Then the shard is OK, or leaves the map (H6).
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.messages import checked_ranges
from bus_kv.protocol.ranges import (
    ALL_TOKENS,
    KEYSPACE_NUMBER_MAX,
    NO_TOKENS,
    PREFIX_BYTES,
    Ranges,
    keyspace_in,
    token_range,
)
from bus_kv.protocol.shard_map import GroupState, Keyspace, Shard, ShardState, Was
from coordinator.machine.split import next_name

if TYPE_CHECKING:
    from collections.abc import Collection

    from bus_kv.protocol.shard_map import Group, ShardMap
    from coordinator.machine.cluster_view import ClusterView


def waiting_groups(map: ShardMap) -> list[Group]:
    """Those that are served, and whose logs have to confirm something."""
    ids = {shard.group for shard in map.changing}
    groups = [group for id, group in sorted(map.groups.items()) if id in ids or group.reconcile]
    return [group for group in groups if group.state is GroupState.ACTIVE]


def order_for(group: Group, map: ShardMap) -> dict[str, Any]:
    """Ranges and version are of the same map, so a log can tell a late order (H2)."""
    shards = map.shards_of(group.id)
    if group.reconcile == "log":
        lose = gain = NO_TOKENS
    elif group.reconcile == "map":
        gain = map.ranges_of([s for s in shards if s.state is not ShardState.DELETED])
        lose = ALL_TOKENS - gain
    else:
        gain = map.ranges_of([s for s in shards if s.state is ShardState.NEW])
        lose = map.ranges_of([s for s in shards if s.state is ShardState.DELETED])
    change = [map.map_version, [*lose], [*gain]]
    return {"type": "ranges", "group": group.id, "created": group.begun, "change": change}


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


def with_ends(map: ShardMap, view: ClusterView) -> ShardMap:
    """The map with all that logs have confirmed (H6)."""
    for group in waiting_groups(map):
        history, version, ranges = view.confirmed.get(group.id, ((), 0, NO_TOKENS))
        if history != history_of(group, map) or version > map.map_version:
            continue
        if group.reconcile == "log":
            map = _following(group, ranges, map, view)
            continue
        ordered = [s for s in map.changing if s.group == group.id and s.since <= version]
        new = [shard for shard in ordered if shard.state is ShardState.NEW]
        deleted = [shard for shard in ordered if shard.state is ShardState.DELETED]
        if map.ranges_of(new) - ranges or map.ranges_of(deleted) & ranges:
            continue  # the answer to another order: a store that forgets gives a version twice (R10)
        if new:
            served = {s.id: Shard(s.id, s.keyspace, s.start, s.end, s.group) for s in new}
            map = replace(map, shards={**map.shards, **served})
        map = _reconciled(group, without_records(deleted, map, view))
    return map


def without_records(gone: Collection[Shard], map: ShardMap, view: ClusterView) -> ShardMap:
    """The map without shards that no log has. It remembers their groups as long as those remember requests (H8)."""
    if not gone:
        return map
    was, until_ms = [*map.was], view.now_ms + view.dedup_window_ms
    for s in gone:
        known = map.keyspaces[s.keyspace]
        was.append(Was(s.keyspace, known.number, known.policy, s.start, s.end, s.group, until_ms))
    ids = {shard.id for shard in gone}
    shards = {id: shard for id, shard in map.shards.items() if id not in ids}
    merged = {id: heir for id, heir in map.merged.items() if heir not in ids}
    return replace(map, shards=shards, merged=merged, was=_joined(was))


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


def without_unused(map: ShardMap, view: ClusterView) -> ShardMap:
    """The map without deleted ranges whose requests are forgotten, and without groups (H9) and deleted keyspaces that
    nothing names. Each group has the greatest factor of its keyspaces."""
    # Before the nodes are heard the time may be wrong, and the map one that its store has set back (R10).
    now_ms = view.now_ms if all(id in view.beats or id in view.down for id in map.nodes) else 0
    was = tuple([w for w in map.was if w.until_ms > now_ms and w.group in map.groups])
    keyspaces = {
        name: k for name, k in map.keyspaces.items() if not k.is_deleted or map.ordered(name)
    }
    factors: dict[str, int] = {}
    for name, keyspace in keyspaces.items():
        for stretch in map.stretches(name):
            factors[stretch.group] = max(factors.get(stretch.group, 0), keyspace.replication_factor)
    # A group without shards must not need more nodes than the keyspaces do: it would hold up a drain.
    greatest = max([k.replication_factor for k in keyspaces.values()], default=1)
    factors = {w.group: min(map.groups[w.group].factor, greatest) for w in was} | factors
    factors |= {id: group.factor for id, group in map.groups.items() if group.reconcile == "log"}
    groups = {
        id: group if group.factor == factors[id] else replace(group, factor=factors[id])
        for id, group in map.groups.items() if id in factors
    }  # fmt: skip
    if (was, keyspaces, groups) == (map.was, map.keyspaces, map.groups):
        return map
    return replace(map, was=was, keyspaces=keyspaces, groups=groups)


def _reconciled(group: Group, map: ShardMap) -> ShardMap:
    if not group.reconcile:
        return map
    return replace(map, groups={**map.groups, group.id: replace(group, reconcile="")})


def _following(group: Group, ranges: Ranges, map: ShardMap, view: ClusterView) -> ShardMap:
    """A restored map with the ranges that the log of a group has (R10)."""
    lacking = [s for s in map.shards_of(group.id) if not ranges.covers(*map.tokens_of(s))]
    others = [id for id, g in map.groups.items() if id != group.id and g.reconcile == "log"]
    map = without_records([s for s in lacking if s.state is not ShardState.NEW], map, view)
    # A creation goes on only if no other log has the range by now.
    begun = [s for s in map.changing if s.state is ShardState.NEW and s.group in others]
    map = without_records([s for s in begun if Ranges(map.tokens_of(s)) & ranges], map, view)
    rivals = [
        id for id in others if view.confirmed.get(id, [()])[0] != history_of(map.groups[id], map)
        or view.confirmed[id][2] & map.ranges_of(lacking)
    ]  # fmt: skip
    if rivals and any(shard.state is ShardState.NEW for shard in lacking):
        return map
    if ranges & map.ranges_of([shard for id in others for shard in map.shards_of(id)]):
        return map  # the log of that group has to say first that it has lost them
    unnamed = ranges - map.ranges_of(map.shards.values())
    while unnamed:
        start, last = unnamed[0], token_range(unnamed[0][:PREFIX_BYTES])[1]
        end = min(unnamed[1], last)
        unnamed -= Ranges([start, end])
        name, map = _with_keyspace_of(start, group, map)
        id, number = next_name(name, map)
        bounds = start[PREFIX_BYTES:], None if end == last else end[PREFIX_BYTES:]
        shard = Shard(id, name, *bounds, group.id)
        map = replace(map, shards={**map.shards, id: shard}, last_epoch=number)
    return _reconciled(group, map)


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
