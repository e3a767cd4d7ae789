"""Broken rules of handoffs (H1–H9). Each one makes a story of test_moves.py fail."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import Flush, Flushed, Watermark
from bus_kv.protocol.entry import RANGES
from bus_kv.protocol.ranges import checked_change
from coordinator import view as cluster_view
from coordinator.shards import handoff, ranges
from nodes.groups import snapshot
from nodes.groups.handoff import Handoffs
from nodes.kv.ownership import detached_gained_by
from nodes.kv.store import Store

if TYPE_CHECKING:
    import pytest

    from bus_kv.protocol.entry import LogEntry
    from bus_kv.protocol.ranges import Ranges, RangesChange
    from bus_kv.protocol.shard_map import ShardMap
    from nodes.replica import Replica


def detached_before_the_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica makes the detached range when the loss enters its log."""
    change_ranges, is_ready_for = Store.change_ranges, Store.is_ready_for

    def give(self: Store, change: RangesChange) -> None:
        if change.lose:
            mark = replace(self.flusher.mark, handed=change.handoff)
            flush = Flush(self.group, {}, [], mark, gives=True)
            self.query_disk(flush, partial(self._on_handed, flush))

    def as_primary(self: Store, change: RangesChange) -> None:
        change_ranges(self, change)
        give(self, change)

    def as_follower(self: Store, entry: LogEntry) -> bool:
        if entry.records[0].kind == RANGES:
            self.flusher.hurry(partial(give, self, checked_change(entry.records[0].header)))
        return is_ready_for(self, entry)

    monkeypatch.setattr(Store, "change_ranges", as_primary)
    monkeypatch.setattr(Store, "is_ready_for", as_follower)


def gain_without_the_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower logs a gain and treats a missing detached range as empty."""

    def is_ready_for(self: Store, entry: LogEntry) -> bool:
        if name := detached_gained_by(entry):
            handed = checked_change(entry.records[0].header).handoff
            self._detached_ranges.setdefault(name, Watermark(lineage=((1, 1),), handed=handed))
        return True

    monkeypatch.setattr(Store, "is_ready_for", is_ready_for)


def gain_with_one_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower gains without the detached range, and the coordinator waits only for the primary's detached range."""
    gain_without_the_rows(monkeypatch)
    monkeypatch.setattr(cluster_view.HandoffProgress, "may_gain", cluster_view.HandoffProgress.detached_for)


def detached_ranges_dropped_at_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node drops a detached range as soon as the map says that the move has ended."""
    monkeypatch.setattr(Handoffs, "_is_needed", lambda *_: False)


def snapshots_without_detached_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "is_detached", lambda name: False)


def snapshot_spans_a_handoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "_spans_handoff", lambda *_: False)


def donor_leaves_too_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """A group leaves the map before its last range has been handed over."""

    def named_groups(map: ShardMap) -> set[str]:
        return {shard.taker or shard.group for shard in map.shards.values()}

    monkeypatch.setattr(ranges, "named_groups", named_groups)


def request_ids_stay_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    on_handed = Store._on_handed

    def without_clients(self: Store, flush: Flush, flushed: Flushed) -> None:
        on_handed(self, flush, flushed._replace(clients=()))

    monkeypatch.setattr(Store, "_on_handed", without_clients)


def gain_in_an_older_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    """There are two guards: the coordinator opens an epoch first, and the primary refuses."""
    monkeypatch.setattr(cluster_view, "is_epoch_above", lambda *_: True)
    monkeypatch.setattr(handoff, "is_epoch_above", lambda *_: True)
    monkeypatch.setattr(Handoffs, "_obstacle_to_gain", lambda *_: "")


def ended_before_the_gain(monkeypatch: pytest.MonkeyPatch) -> None:
    """The map gives a shard to its recipient once the donor has lost it."""
    monkeypatch.setattr(handoff, "has_arrived", lambda known: known.loss is not None)


def moved_again_during_a_handoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """There are two guards: the coordinator waits for the end, and a primary does not lose what it lacks."""

    def is_free(_group: Any, map: ShardMap) -> bool:
        return all(shard.to != shard.taker for shard in map.changing)

    monkeypatch.setattr(handoff, "is_free", is_free)
    monkeypatch.setattr(Handoffs, "_obstacle_to", lambda *_: "")


def loss_does_not_wait_for_intents(monkeypatch: pytest.MonkeyPatch) -> None:
    _wait_only_for("decisions", monkeypatch)


def loss_does_not_wait_for_decisions(monkeypatch: pytest.MonkeyPatch) -> None:
    _wait_only_for("intents", monkeypatch)


def _wait_only_for(what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def has_transactions(_self: Handoffs, replica: Replica, _ranges: Ranges) -> bool:
        return bool(getattr(replica.store.locks.end, what))

    monkeypatch.setattr(Handoffs, "_has_transactions", has_transactions)
