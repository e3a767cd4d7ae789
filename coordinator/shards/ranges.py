"""Orders the logs to execute the creations and deletions in the map (DESIGN.md, "Creation and deletion").

A shard is first NEW or DELETED in the map (H1). Its primary gets an *order* to gain or lose the range, and replies
once that is committed (H2). The shard then becomes OK or leaves the map (H6). For MOVING shards see handoff.py.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Any

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import MalformedRequest
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.messages.base import EPOCHS_AHEAD_MAX, Refused, bind
from bus_kv.protocol.messages.shards import ChangeRanges, RangesChanged
from bus_kv.protocol.ranges import (
    ALL_TOKENS,
    KEYSPACE_NUMBER_MAX,
    NO_HANDOFF,
    NO_TOKENS,
    PREFIX_BYTES,
    Handoff,
    Ranges,
    RangesChange,
    keyspace_in,
    prefix_of,
    token_range,
)
from bus_kv.protocol.shard_map import DeletedRange, Group, GroupState, Shard, ShardMap, ShardState
from coordinator.context import CoordinatorContext
from coordinator.groups.roles import busy_groups, with_record
from coordinator.view import ClusterView, Confirmed

REFUSAL_RETRY_NS = 50 * MILLISECOND_NS
"""Delay before a refused order is resent. The primary may not have received the map yet."""
AT_REST: dict[str, Any] = {"state": ShardState.OK, "since": 0, "taker": "", "number": 0}


def with_shards(shards: Collection[Shard], map: ShardMap, **fields: Any) -> ShardMap:
    """Set these fields in the records of the shards."""
    changed = {shard.id: replace(shard, **fields) for shard in shards}
    return replace(map, shards=map.shards | changed) if changed else map


def awaits_logs(map: ShardMap) -> bool:
    """Return whether the map was restored and some log has not reported its ranges yet (R10)."""
    return any(group.reconcile == "log" for group in map.groups.values())


class RangeOrders:
    """Sends each primary its order and records the confirmation (H2)."""

    def __init__(self, context: CoordinatorContext) -> None:
        self._context = context
        self._sent: dict[str, tuple[int, int]] = {}
        """Group -> the map version of its last order, and the time to resend it."""

    def drive(self, map: ShardMap | None) -> int:
        """Send the orders that are due. Return the time of the next retry."""
        context, sent, self._sent = self._context, self._sent, {}
        assert map is context.map, "I6: the store has confirmed the map"
        if map is None or context.view.is_behind(map):
            return NEVER_NS
        for group in waiting_groups(map):
            version, due_ns = sent.get(group.id, (0, 0))
            if version != map.map_version or due_ns <= context.now_ns:
                due_ns = context.now_ns + context.retry_ns
                on_reply = bind(self._on_reply, group, map)
                context.calls.ask(group.primary, order_for(group, map), on_reply)
            self._sent[group.id] = map.map_version, due_ns
        return min([due_ns for _, due_ns in self._sent.values()], default=NEVER_NS)

    def _on_reply(self, group: Group, map: ShardMap, reply: RangesChanged | Refused) -> None:
        if isinstance(reply, RangesChanged):
            ranges, handed = reply.ranges, reply.handed
            check_reported(ranges)
            check_reported(handed.ranges)
            if handed.number > map.last_epoch + EPOCHS_AHEAD_MAX:
                raise MalformedRequest(f"no map can have assigned handoff {handed.number}")
            confirmed = Confirmed(generation_of(group, map), map.map_version, ranges, handed)
            self._context.view.work.confirmed[group.id] = confirmed
        elif group.id in self._sent:
            self._sent[group.id] = self._sent[group.id][0], self._context.now_ns + REFUSAL_RETRY_NS


def waiting_groups(map: ShardMap) -> list[Group]:
    """Return the ACTIVE groups that have a change of their ranges to confirm."""
    ids = {shard.group for shard in map.changing if not shard.taker}
    groups = [group for id, group in sorted(map.groups.items()) if id in ids or group.reconcile]
    return [group for group in groups if group.state is GroupState.ACTIVE]


def order_for(group: Group, map: ShardMap) -> ChangeRanges:
    """Build the order for a group's creations and deletions."""
    return order_of(group, map, *_to_lose_and_gain(group, map, map.map_version), NO_HANDOFF)


def order_of(group: Group, map: ShardMap, lose: Ranges, gain: Ranges, handed: Handoff) -> ChangeRanges:
    """Build an order. It carries the version of its map, so a log can refuse an outdated one (H2)."""
    assert group.state is GroupState.ACTIVE, "H2: only a serving primary gets orders"
    return ChangeRanges(group.id, group.begun, RangesChange(map.map_version, lose, gain, handed))


def _to_lose_and_gain(group: Group, map: ShardMap, version: int) -> tuple[Ranges, Ranges]:
    """Return the ranges to lose and to gain as of a map version. MOVING shards are excluded."""
    if group.reconcile == "log":
        return NO_TOKENS, NO_TOKENS
    if group.reconcile == "map":
        own = [s for s in map.shards_of(group.id) if s.state in (ShardState.OK, ShardState.NEW)]
        return ALL_TOKENS - map.ranges_of([*own, *map.moving.get(group.id, ())]), map.ranges_of(own)
    deleted, new = _ordered(group, map, version)
    return map.ranges_of(deleted), map.ranges_of(new)


def _ordered(group: Group, map: ShardMap, version: int) -> tuple[list[Shard], list[Shard]]:
    """Return the DELETED and the NEW shards that an order of this version covers."""
    shards = [s for s in map.changing if s.group == group.id and s.since <= version]
    deleted = [shard for shard in shards if shard.state is ShardState.DELETED]
    new = [shard for shard in shards if shard.state is ShardState.NEW]
    is_above = group.epoch > map.epoch_floors.get(group.id, 0)  # S2
    return deleted, [shard for shard in new if is_above or shard.keyspace not in map.staged]


def generation_of(group: Group, map: ShardMap) -> tuple[Any, ...]:
    """Return a value that changes with every recovery or restore, which invalidates earlier confirmations."""
    return group.created, group.recovered, group.reconcile, map.lost_epochs


def check_reported(ranges: Ranges) -> None:
    """Validate the ranges in a reply, because they may become shards. Raises MalformedRequest."""
    for start, end in ranges.pairs:
        first, last = keyspace_in(start)[0], keyspace_in(end)[0]
        # A keyspace number has one policy, so a range spans at most two keyspaces.
        is_wide = first < 1 or last > min(first + 1, KEYSPACE_NUMBER_MAX)
        if is_wide or min(len(start), len(end)) < PREFIX_BYTES:
            raise MalformedRequest("no map can have assigned these ranges")


def confirmation_of(group: Group, map: ShardMap, view: ClusterView) -> Confirmed | None:
    """Return the group's last confirmation if it is still valid."""
    reply = view.work.confirmed.get(group.id)
    if reply is None or reply.generation != generation_of(group, map):
        return None
    return reply if reply.version <= map.map_version else None


def with_confirmed_ranges(map: ShardMap, view: ClusterView) -> ShardMap:
    """Complete the creations and deletions that the logs have confirmed (H6)."""
    for group in waiting_groups(map):
        reply = confirmation_of(group, map, view)
        if reply is None or group.reconcile == "log":
            continue
        lose, gain = _to_lose_and_gain(group, map, reply.version)
        if gain - reply.ranges or lose & reply.ranges:
            continue  # it confirms another order: a store that loses data reuses versions (R10)
        deleted, new = _ordered(group, map, reply.version)
        # The shards of a replaced keyspace stay until the rename, so that requests wait (S4).
        deleted = [shard for shard in deleted if shard.keyspace not in map.rename_targets]
        map = without_records(deleted, with_shards(new, map, **AT_REST), view)
        map = with_record(replace(group, reconcile=""), map) if group.reconcile else map
    return map


def without_records(gone: Collection[Shard], map: ShardMap, view: ClusterView) -> ShardMap:
    """Remove shards that no log has, and record their groups in `was` for the deduplication window (H8)."""
    if not gone:
        return map
    # If a range has moved since an earlier deletion, its request ids moved with it.
    was = [rest for old in map.was for rest in _outside(old, gone, map)]
    until_ms = view.now_ms + view.knobs.dedup_window_ms
    for s in gone:
        known = map.keyspaces[s.keyspace]
        was.append(DeletedRange(s.keyspace, known.number, known.policy, s.start, s.end, s.group, until_ms))
    ids = {shard.id for shard in gone}
    shards = {id: shard for id, shard in map.shards.items() if id not in ids}
    merged = {id: survivor for id, survivor in map.merged.items() if survivor not in ids}
    return replace(map, shards=shards, merged=merged, was=_joined(was))


def _outside(was: DeletedRange, gone: Collection[Shard], map: ShardMap) -> list[DeletedRange]:
    """Return a `was` entry minus the ranges that are now deleted from other groups."""
    prefix = prefix_of(was.number, was.policy)
    others = map.ranges_of([s for s in gone if s.keyspace == was.keyspace and s.group != was.group])
    rest = Ranges(token_range(prefix, was.start, was.end)) - others
    return [replace(was, start=start[PREFIX_BYTES:], end=end[PREFIX_BYTES:] or None) for start, end in rest.pairs]


def _joined(entries: list[DeletedRange]) -> tuple[DeletedRange, ...]:
    """Coalesce adjacent entries of one group to save space. The later expiry wins."""
    joined: list[DeletedRange] = []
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
    """Return the groups that the map refers to, which must stay (H9)."""
    used = [id for id in map.groups if map.shards_of(id)]
    return {*used, *busy_groups(map), *[was.group for was in map.was]}


def without_unused(map: ShardMap, view: ClusterView) -> ShardMap:
    """Remove expired `was` entries, unreferenced groups (H9), and deleted keyspaces without shards."""
    # Until all nodes are accounted for, the time may be wrong and the map may be outdated (R10).
    now_ms = view.now_ms if all(id in view.beats or id in view.down for id in map.nodes) else 0
    was = tuple([w for w in map.was if w.until_ms > now_ms and w.group in map.groups])
    map = map if was == map.was else replace(map, was=was)
    keyspaces = {name: k for name, k in map.keyspaces.items() if not k.is_deleted or map.ordered(name)}
    # After a restore, a group that looks empty may turn out to be the recipient of a handoff.
    named = {*map.groups} if awaits_logs(map) else named_groups(map)
    groups = {id: group for id, group in map.groups.items() if id in named}
    if (keyspaces, groups) == (map.keyspaces, map.groups):
        return map
    assert all(id in groups for id in map.groups if map.shards_of(id)), "H9: used groups stay"
    return replace(map, keyspaces=keyspaces, groups=groups)
