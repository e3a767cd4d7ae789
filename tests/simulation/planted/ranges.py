"""Broken rules of creating, deleting, splitting and merging shards (R11, H1–H9), caught by seeds or by stories."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from bus_kv.protocol.messages.shards import ChangeRanges
from bus_kv.protocol.ranges import NO_TOKENS, Ranges
from bus_kv.protocol.shard_map import ShardState
from coordinator import coordinator
from coordinator.shards import handoff, layout, ranges
from nodes.kv.locks import Locks
from nodes.kv.ownership import Ownership
from nodes.kv.store import Store
from nodes.kv.table import Table
from tests.simulation.simulator import state

if TYPE_CHECKING:
    import pytest

    from bus_kv.protocol.shard_map import Group, Member, ShardMap
    from coordinator.view import ClusterView


def late_orders_are_obeyed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A log does not compare the version of an order with that of its last one."""
    monkeypatch.setattr(Ownership, "version", 0)


def old_records_under_a_new_version(monkeypatch: pytest.MonkeyPatch) -> None:
    """An order combines deleted shards from older maps with the version of the newest map."""
    before: dict[tuple[str, Member], Ranges] = {}

    correct = ranges.order_for

    def order_for(group: Group, map: ShardMap) -> ChangeRanges:
        order = correct(group, map)
        _, lose, gain, _ = order.change
        own = group.id, group.members[0]  # per run
        lose = before[own] = before.get(own, NO_TOKENS) | lose
        return ChangeRanges(order.group, order.begun, order.change._replace(lose=lose - gain))

    monkeypatch.setattr(ranges, "order_for", order_for)


def refused_from_the_commit_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """A group accepts writes to a range until its loss is committed."""
    append = Ownership.append
    monkeypatch.setattr(Ownership, "append", lambda self, change: append(self, change._replace(lose=NO_TOKENS)))


def the_map_decides(monkeypatch: pytest.MonkeyPatch) -> None:
    """A group accepts any key that a router sends it."""
    monkeypatch.setattr(Store, "_serves", lambda self, batch, handed: True)


def free_before_it_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """A deleted shard leaves the map at once."""

    def with_confirmed_ranges(map: ShardMap, view: ClusterView) -> ShardMap:
        deleted = [shard for shard in map.changing if shard.state is ShardState.DELETED]
        return ranges.with_confirmed_ranges(ranges.without_records(deleted, map, view), view)

    monkeypatch.setattr(coordinator, "with_confirmed_ranges", with_confirmed_ranges)


def ok_before_it_is_gained(monkeypatch: pytest.MonkeyPatch) -> None:
    """A shard that is created again is OK at once."""

    def with_confirmed_ranges(map: ShardMap, view: ClusterView) -> ShardMap:
        new = [shard for shard in map.changing if map.was and shard.state is ShardState.NEW]
        served = {s.id: replace(s, state=ShardState.OK, since=0) for s in new}
        return ranges.with_confirmed_ranges(replace(map, shards=map.shards | served) if new else map, view)

    monkeypatch.setattr(coordinator, "with_confirmed_ranges", with_confirmed_ranges)


def deleted_rows_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk keeps the rows of a deleted range, in a group without handoffs."""
    delete_ranges = state.Group.delete_ranges

    def keep(self: state.Group, ranges: Ranges) -> None:
        if self.mark.handed.number or not self.mark.last:
            delete_ranges(self, ranges)

    monkeypatch.setattr(state.Group, "delete_ranges", keep)


def deleted_records_stay_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cache keeps the records of a lost range."""
    monkeypatch.setattr(Table, "lose", lambda self, lost: None)


def lost_keys_stay_locked(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction is resolved with keys that its group has lost since."""
    for name in ("lose", "lose_at_end"):
        monkeypatch.setattr(Locks, name, lambda self, lost: None)


def created_again_in_any_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """Placement ignores which group owned a deleted range."""
    monkeypatch.setattr(layout, "_required_group", lambda new, keyspace, was: new.group)


def group_leaves_with_its_last_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    """An empty group is removed although it still remembers request ids."""

    def without_unused(map: ShardMap, view: ClusterView) -> ShardMap:
        was = tuple(known for known in map.was if map.shards_of(known.group))
        return ranges.without_unused(map if was == map.was else replace(map, was=was), view)

    monkeypatch.setattr(coordinator, "without_unused", without_unused)


def any_neighbours_are_merged(monkeypatch: pytest.MonkeyPatch) -> None:
    """A merge ignores the group and the state of the right shard."""

    def with_merge(left: str, right: str, map: ShardMap) -> ShardMap:
        if right in map.shards:
            alike = replace(map.shards[right], group=map.shards[left].group, state=ShardState.OK)
            map = replace(map, shards={**map.shards, right: alike})
        return layout.with_merge(left, right, map)

    monkeypatch.setattr(handoff, "with_merge", with_merge)
