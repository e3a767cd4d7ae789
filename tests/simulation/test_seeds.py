"""The simulator as a test: many seeds hold every promise, one seed replays bit for bit, and broken rules are caught."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.client import calls
from bus_kv.client.unfinished import Unfinished
from bus_kv.core.machine import Trim
from bus_kv.protocol import batch as b
from nodes.kv import store
from nodes.kv.dedup import DedupWindow, Judged, Runs
from nodes.kv.flush import Flusher
from nodes.kv.lifetimes import NEVER_MS, Lifetimes, has_ended
from nodes.kv.lookup import Loader
from nodes.kv.store import Store
from nodes.kv.write import Judge
from nodes.replication.log import ReplicatedLog
from nodes.replication.progress import Progress
from nodes.replication.status import Status
from nodes.server.membership import Membership
from nodes.server.node import NodeMachine
from nodes.server.replicas import Replicas
from tests.simulator import transactions, workload
from tests.simulator.__main__ import run_many
from tests.simulator.run import run
from tests.simulator.world import Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.protocol.entry import Entry
    from bus_kv.protocol.shard_map import Group
    from nodes.replication.tail import Position
    from nodes.server.replica import Replica

SEEDS = range(1, 1 + int(os.environ.get("BUS_KV_SIM_SEEDS", "200")))


@pytest.mark.parametrize("seeds", [SEEDS[first : first + 10] for first in range(0, len(SEEDS), 10)])
def test_many_seeds_hold_every_promise(seeds: range) -> None:
    assert run_many(seeds) == 0


def test_groups_are_recovered_when_most_nodes_are_lost() -> None:
    assert sum(run(seed, has_disaster=True).recovered for seed in range(21, 31)) > 0


def test_a_seed_replays_bit_for_bit_whatever_the_hash_seed() -> None:
    digests = {_digest_in_a_process_of_its_own(17, hash_seed) for hash_seed in ("1", "2", "2")}
    assert len(digests) == 1
    assert digests != {_digest_in_a_process_of_its_own(18, "1")}


def _digest_in_a_process_of_its_own(seed: int, hash_seed: str) -> str:
    program = f"from tests.simulator.run import run; print(run({seed}).digest)"
    result = subprocess.run(
        [sys.executable, "-c", program], env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True, text=True, check=True, timeout=60,
    )  # fmt: skip
    return result.stdout.strip()


@pytest.mark.parametrize("seed", [3, 8, 21, 40])
def test_a_turn_misses_nothing_of_the_replicas_that_it_does_not_look_at(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def look_at_all(self: Replicas) -> list[Replica]:
        groups = [replica.log.group.id for replica in self.values()]
        self._dirty.update(dict.fromkeys(groups))
        self._unplanned.update(dict.fromkeys(groups))
        return take_dirty(self)

    digest, take_dirty = run(seed).digest, Replicas.take_dirty
    monkeypatch.setattr(Replicas, "take_dirty", look_at_all)
    assert run(seed).digest == digest


def ack_before_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    """The answer leaves while the log is still on its way to the disk."""

    def answer(
        self: ReplicatedLog, level: str, deadline_ns: int, respond: Callable, reply: Any
    ) -> None:
        respond(reply)

    monkeypatch.setattr(ReplicatedLog, "when", answer)


def dedup_lost_at_takeover(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node knows only the requests that it has decided itself, not those of the log that it received or replayed."""
    apply = Store.apply

    def forgetful(self: Store, entry: Entry, lineage: Sequence[Position]) -> None:
        with monkeypatch.context() as now:
            now.setattr(DedupWindow, "add", lambda *_: None)
            apply(self, entry, lineage)

    monkeypatch.setattr(Store, "apply", forgetful)


def requests_on_disk_not_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    """A repeat of a request that has left memory is taken for new."""
    monkeypatch.setattr(DedupWindow, "needs_disk", lambda self, batch: False)


def refusals_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only what was applied is remembered: a late copy of what was refused, or found nothing, is judged anew."""
    find = Runs.find

    def find_applied(self: Runs, number: int, index: int) -> Judged | None:
        judged = find(self, number, index)
        return judged if judged is None or judged.outcome in b.APPLIED else None

    monkeypatch.setattr(Runs, "find", find_applied)


def freshness_taken_from_the_arrival(monkeypatch: pytest.MonkeyPatch) -> None:
    """A backup takes its copy for as new as the moment in which it handles a message, a primary its own for new."""

    def fresh_ns(self: ReplicatedLog) -> int:
        return self.now_ns if self.is_active else self.follower.heard_ns

    monkeypatch.setattr(ReplicatedLog, "fresh_ns", property(fresh_ns))


def log_cut_before_the_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    """The log forgets what the state on disk does not have yet."""

    def trim(self: Flusher, others_have: int, is_fetched: bool) -> Trim | None:
        return Trim(self._group, self._end.last) if self._end.last > self.mark.last else None

    monkeypatch.setattr(Flusher, "trim", trim)


def mark_behind_the_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    """A flush carries the mark of the one before: after a crash its operations are replayed once more."""
    take = Flusher._take

    def late(self: Flusher) -> Any:
        taken, size = take(self)
        end = replace(self.mark, ranges=taken[-1].end.ranges)
        return [*taken[:-1], replace(taken[-1], end=end)], size

    monkeypatch.setattr(Flusher, "_take", late)


def loaded_records_replace_newer_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """What was read from disk replaces what was written while it was read."""

    def learn(self: Loader, keys: dict, rows: list) -> object:
        for key, value, *rest in rows:
            if type(value) is bytes:
                self._table.learn({key: (value, *rest)})
        return honest(self, keys, rows)

    honest = Loader._learn
    monkeypatch.setattr(Loader, "_learn", learn)


def restarted_primary_resumes_its_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that comes back goes on serving the epoch it had opened in its former life."""
    follow = Membership.follow

    def resume(self: Membership, group: Group) -> None:
        replica = self._node.replicas.get(group.id)
        own = group.primary == self._node.config.id and group.epoch == (
            replica and replica.log.opened_epoch
        )
        if replica is not None and replica.log.status is Status.RESTARTED and own:
            replication = Progress(group, replica.log.node, replica.log.knobs, 1)
            replication.match = dict.fromkeys(replication.match, replica.log.last[1])
            replica.log.progress, replica.log.status = replication, Status.OPENED
        follow(self, group)

    monkeypatch.setattr(Membership, "follow", resume)


def seal_told_before_it_is_durable(monkeypatch: pytest.MonkeyPatch) -> None:
    """A promise is answered while it is on its way to the disk."""
    monkeypatch.setattr(NodeMachine, "when_durable", lambda self, then: then())


def expiry_too_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """A record goes a second before its lifetime is over."""
    take = Lifetimes.take_ended
    early_ms = 1000
    monkeypatch.setattr(
        Lifetimes, "take_ended", lambda self, time_ms, count: take(self, time_ms + early_ms, count)
    )
    monkeypatch.setattr(
        store,
        "has_ended",
        lambda key, record, time_ms, back: has_ended(key, record, time_ms + early_ms, back),
    )


def late_expirations(monkeypatch: pytest.MonkeyPatch) -> None:
    """No bug: they are logged in the background, and it may take a while."""
    take, next_ms, late_ms = Lifetimes.take_ended, Lifetimes.next_ms, 300
    monkeypatch.setattr(Lifetimes, "next_ms", lambda self: min(next_ms(self) + late_ms, NEVER_MS))
    monkeypatch.setattr(
        Lifetimes, "take_ended", lambda self, time_ms, count: take(self, time_ms - late_ms, count)
    )


def reads_by_the_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """A record is absent when the primary's clock says so, although no entry has brought log time so far."""
    late_expirations(monkeypatch)
    monkeypatch.setattr(
        workload, "LIFETIME_MS", (5, 10)
    )  # else few records end before their next write
    read = Store._read

    def read_now(self: Store, batch: Any, records: list[Any]) -> Any:
        with monkeypatch.context() as now:
            now.setattr(self, "_time_ms", self.journal.clock_ms)
            return read(self, batch, records)

    monkeypatch.setattr(Store, "_read", read_now)


def written_without_an_expiration(monkeypatch: pytest.MonkeyPatch) -> None:
    """A write finds its key absent, and the log does not say that the record before it has ended."""
    late_expirations(monkeypatch)
    find = Store._expire_before

    def find_alone(self: Store, keys: Any, records: Any) -> Any:
        with monkeypatch.context() as now:
            now.setattr(self, "expire", lambda ended: None)
            return find(self, keys, records)

    monkeypatch.setattr(Store, "_expire_before", find_alone)


def batch_results_taken_at_their_word(monkeypatch: pytest.MonkeyPatch) -> None:
    """A batch whose first sending was never answered is told the refusals of its second as the whole truth."""
    monkeypatch.setattr(calls, "_judged", lambda call, result: result)


def condition_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """A write is done whatever it asks of the key."""
    monkeypatch.setattr(Judge, "_holds", lambda self, i, record: True)


def serves_before_active(monkeypatch: pytest.MonkeyPatch) -> None:
    """A primary serves without having been told that its epoch is ACTIVE."""
    on_durable = ReplicatedLog.on_durable

    def serve(self: ReplicatedLog) -> bool:
        is_news = on_durable(self)
        if self.status is Status.OPENED and self.is_opened:
            self.activate(self.group)
        return is_news

    monkeypatch.setattr(ReplicatedLog, "on_durable", serve)


def unfinished_writes_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client writes a key again although its earlier write of the key may still be on its way."""
    monkeypatch.setattr(Unfinished, "add", lambda self, writes: None)


FIRST = {
    "all_is_every_reachable_member": 6, "any_single_member_is_sealed": 47, "batch_results_taken_at_their_word": 14,
    "condition_ignored": 2, "created_again_in_any_group": 14, "cut_below_commit_seq": 16, "decided_twice": 2,
    "dedup_lost_at_takeover": 3, "dedup_lost_in_a_snapshot": 6, "dedup_not_shared_while_uncommitted": 2,
    "deleted_records_stay_cached": 5, "deleted_rows_stay": 2, "done_before_it_is_decided": 2, "expiry_too_early": 4,
    "freshness_taken_from_the_arrival": 15, "holds_keep_nobody_out": 8, "holds_lost_in_a_restart": 11,
    "loaded_records_replace_newer_ones": 14, "ok_before_it_is_gained": 4, "old_records_under_a_new_version": 44,
    "only_home_does_its_part": 2, "reads_are_not_checked": 2, "reads_by_the_clock": 5,
    "refusals_forgotten": 2, "refused_from_the_commit_only": 13, "requests_on_disk_not_asked": 4,
    "the_map_decides": 3, "unfinished_writes_forgotten": 11, "versions_read_once": 20,
    "written_without_an_expiration": 16,
}  # fmt: skip
"""Planted bugs that few seeds catch -> where to begin with them, to save time."""


@pytest.mark.parametrize(
    ("plant", "promise"),
    [
        (ack_before_fsync, "durability|linearizability|R4"),
        (dedup_lost_at_takeover, "exactly once|definite|R6"),
        (restarted_primary_resumes_its_epoch, "R7"),
        (seal_told_before_it_is_durable, "R1"),
        (serves_before_active, "step 4"),
        (expiry_too_early, "R5"),
        (reads_by_the_clock, "R5"),
        (written_without_an_expiration, "R5|the cache holds|are counted"),
        (batch_results_taken_at_their_word, "definite"),
        (condition_ignored, "against its condition"),
        (unfinished_writes_forgotten, "order"),
        (requests_on_disk_not_asked, "exactly once|definite|R6"),
        (refusals_forgotten, "definite|R6"),
        (freshness_taken_from_the_arrival, "age"),
        (log_cut_before_the_flush, "the log is trimmed"),
        (mark_behind_the_flush, "flush|liveness"),
        (
            loaded_records_replace_newer_ones,
            "linearizability|durability|the log says|are counted|has changed the value|has not added",
        ),
    ],
)
def test_a_planted_bug_is_caught(
    plant: Callable[[pytest.MonkeyPatch], None], promise: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transactions, "SHARE", 0)  # their checker sees many of these bugs, too
    plant(monkeypatch)
    with pytest.raises(Violation, match=promise):
        run_with(plant)


def run_with(plant: Callable[..., object], seeds: int = 400) -> None:
    """Raises the first Violation."""
    first = FIRST.get(plant.__name__, 1)
    for seed in range(first, first + seeds):
        run(seed)
