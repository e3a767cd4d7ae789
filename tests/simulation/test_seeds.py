"""Many seeds keep every guarantee, a seed replays bit for bit, and the checkers catch planted bugs."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, Any

import pytest
from msgspec import structs

from bus_kv.client import calls
from bus_kv.client.unfinished import Unfinished
from bus_kv.core.disk import NEVER_MS, Trim
from bus_kv.protocol import batch as b
from nodes.disk import NodeDisk
from nodes.groups.failover import Failover
from nodes.kv import expiry, store
from nodes.kv.dedup import DedupWindow, FirstResult, Runs
from nodes.kv.flush import Flusher
from nodes.kv.store import Store
from nodes.kv.table import Table, is_expired
from nodes.kv.write import Evaluator
from nodes.replica import Replicas
from nodes.replication.local_log import Status
from nodes.replication.log import Progress, ReplicatedLog
from tests.simulation.planted.search import expect_violation
from tests.simulation.simulator import transactions, workload
from tests.simulation.simulator.run import run
from tests.simulation.simulator.world import SECOND_NS
from tests.support.slow import slow

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.protocol.entry import LogEntry
    from bus_kv.protocol.shard_map import Group
    from nodes.replica import Replica
    from nodes.replication.local_log import Position

SEEDS = range(1, 1 + int(os.environ.get("BUS_KV_SIM_SEEDS", "200")))
FAST_SEEDS, SLOW_SEEDS = SEEDS[:2], SEEDS[2:]


@cache
def digest_of(seed: int) -> str:
    """Run a seed once for all tests that need it unpatched."""
    return run(seed).digest


@pytest.mark.parametrize(
    "seeds", [FAST_SEEDS, *[slow(SLOW_SEEDS[at : at + 5]) for at in range(0, len(SLOW_SEEDS), 5)]], ids=str
)
def test_many_seeds_keep_every_guarantee(seeds: range) -> None:
    for seed in seeds:
        digest_of(seed)


@pytest.mark.slow
def test_groups_are_recovered_when_most_nodes_are_lost() -> None:
    assert sum(run(seed, has_disaster=True).recovered for seed in range(21, 31)) > 0


@pytest.mark.slow
def test_a_seed_replays_bit_for_bit_whatever_the_hash_seed() -> None:
    digests = {_digest_in_a_process_of_its_own(17, hash_seed) for hash_seed in ("1", "2")}
    assert digests == {digest_of(17)}
    assert digest_of(17) != digest_of(18)


def _digest_in_a_process_of_its_own(seed: int, hash_seed: str) -> str:
    program = f"from tests.simulation.simulator.run import run; print(run({seed}).digest)"
    result = subprocess.run(
        [sys.executable, "-c", program],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
    )
    return result.stdout.strip()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [3, 8, 21, 40])
def test_skipping_clean_replicas_changes_no_run(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def take_all(self: Replicas) -> list[Replica]:
        self.dirty.update(self)
        return take_dirty(self)

    digest, take_dirty = digest_of(seed), Replicas.take_dirty
    monkeypatch.setattr(Replicas, "take_dirty", take_all)
    assert run(seed).digest == digest


def ack_before_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    """The reply is sent before the log is durable."""

    def answer(self: ReplicatedLog, level: str, deadline_ns: int, respond: Callable, reply: Any) -> None:
        respond(reply)

    monkeypatch.setattr(ReplicatedLog, "reply_when_durable", answer)


def dedup_lost_at_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node remembers only requests that it evaluated, not those that it received or replayed."""
    apply = Store.apply

    def forgetful(self: Store, entry: LogEntry, lineage: Sequence[Position]) -> None:
        with monkeypatch.context() as now:
            now.setattr(DedupWindow, "add", lambda *_: None)
            apply(self, entry, lineage)

    monkeypatch.setattr(Store, "apply", forgetful)


def request_ids_on_disk_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """A duplicate is treated as new once its request id has left memory."""
    monkeypatch.setattr(DedupWindow, "cold", lambda self, batch: [])


def refusals_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only applied operations are remembered, so a late duplicate of any other is evaluated again."""
    find = Runs.find

    def find_applied(self: Runs, number: int, index: int) -> FirstResult | None:
        first = find(self, number, index)
        return first if first is None or first.outcome in b.APPLIED else None

    monkeypatch.setattr(Runs, "find", find_applied)


def freshness_taken_from_the_arrival(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower dates its data by the arrival of a message, and a primary always considers its data fresh."""

    def fresh_ns(self: ReplicatedLog) -> int:
        return self.now_ns if self.is_active else self.follower.arrived_ns

    monkeypatch.setattr(ReplicatedLog, "fresh_ns", property(fresh_ns))


def log_cut_before_the_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    """The log is trimmed beyond the watermark."""

    def trim(self: Flusher, others_have: int, is_fetched: bool) -> Trim | None:
        return Trim(self._group, self.end.last) if self.end.last > self.mark.last else None

    monkeypatch.setattr(Flusher, "trim", trim)


def mark_behind_the_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    """A flush stores the previous watermark, so its operations are replayed after a crash."""
    take = Flusher._take

    def late(self: Flusher) -> Any:
        taken, size = take(self)
        end = replace(self.mark, ranges=taken[-1].end.ranges)
        return [*taken[:-1], structs.replace(taken[-1], end=end)], size

    monkeypatch.setattr(Flusher, "_take", late)
    monkeypatch.setattr("tests.simulation.simulator.run.LIVENESS_NS", 20 * SECOND_NS)  # The run never comes to rest.


def loaded_records_replace_newer_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """A record read from disk replaces one that was written during the read."""

    def learn(self: Table, records: dict) -> int:
        honest(self, records)
        self._keep({key: record for key, record in records.items() if record and type(record[0]) is bytes})
        return len(records)

    honest = Table.learn
    monkeypatch.setattr(Table, "learn", learn)


def restarted_primary_resumes_its_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    """A restarted node resumes the epoch that it opened before the crash."""
    follow = Failover.take_role

    def resume(self: Failover, group: Group) -> None:
        replica = self._replicas.try_use(group.id)
        own = group.primary == self._node.config.id and group.epoch == (replica and replica.log.opened_epoch)
        if replica is not None and replica.log.status is Status.NO_ROLE and own:
            replication = Progress(replica.log, 1)
            replication.match = dict.fromkeys(replication.match, replica.log.last[1])
            replica.log.progress, replica.log.status = replication, Status.OPENED
        follow(self, group)

    monkeypatch.setattr(Failover, "take_role", resume)


def seal_reported_before_it_is_durable(monkeypatch: pytest.MonkeyPatch) -> None:
    """A promise is reported before it is durable."""
    monkeypatch.setattr(NodeDisk, "when_durable", lambda self, then: then())


def expiry_too_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """A record expires a second early."""
    early_ms = 1000
    shift_expiry(monkeypatch, -early_ms)
    for module in (store, expiry):
        monkeypatch.setattr(
            module, "is_expired", lambda key, record, ms, back: is_expired(key, record, ms + early_ms, back)
        )


def shift_expiry(monkeypatch: pytest.MonkeyPatch, late_ms: int) -> None:
    """Shift the background expiry in time. A delay is no bug by itself."""
    take, next_ms = Table.take_expired, vars(Table)["next_expiry_ms"].fget
    shifted = property(lambda self: NEVER_MS if next_ms(self) == NEVER_MS else next_ms(self) + late_ms)
    monkeypatch.setattr(Table, "next_expiry_ms", shifted)
    monkeypatch.setattr(Table, "take_expired", lambda self, time_ms, count: take(self, time_ms - late_ms, count))


def reads_by_the_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reads expire records by the primary's clock instead of log time."""
    shift_expiry(monkeypatch, 300)
    # Otherwise few records expire before their next write.
    monkeypatch.setattr(workload, "TTL_MS", (5, 10))
    read = Store._read

    def read_now(self: Store, *arguments: Any) -> Any:
        with monkeypatch.context() as now:
            now.setattr(self, "_time_ms", self.log.clock_ms)
            return read(self, *arguments)

    monkeypatch.setattr(Store, "_read", read_now)


def written_without_an_expiration(monkeypatch: pytest.MonkeyPatch) -> None:
    """A write treats a record as expired without logging the EXPIRE."""
    shift_expiry(monkeypatch, 300)
    find = Store._expire_before

    def find_alone(self: Store, keys: Any, records: Any) -> Any:
        with monkeypatch.context() as now:
            now.setattr(self, "expire", lambda ended: None)
            return find(self, keys, records)

    monkeypatch.setattr(Store, "_expire_before", find_alone)


def refusals_of_a_retry_are_definite(monkeypatch: pytest.MonkeyPatch) -> None:
    """Refusals of a retried batch count as definite although the first attempt got no reply."""
    monkeypatch.setattr(calls, "_final_result", lambda call, result: result)


def condition_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """A write ignores its condition."""
    monkeypatch.setattr(Evaluator, "_check_condition", lambda self, i, record: True)


def serves_before_active(monkeypatch: pytest.MonkeyPatch) -> None:
    """A primary serves before its epoch is ACTIVE in the map."""
    on_durable = ReplicatedLog.on_durable

    def serve(self: ReplicatedLog) -> bool:
        is_news = on_durable(self)
        if self.status is Status.OPENED and self.opening_has_quorum:
            self.activate(self.group)
        return is_news

    monkeypatch.setattr(ReplicatedLog, "on_durable", serve)


def unfinished_writes_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client writes a key again while its earlier write may still be in flight."""
    monkeypatch.setattr(Unfinished, "add", lambda self, writes: None)


@pytest.mark.parametrize(
    ("plant", "promise"),
    [
        (ack_before_fsync, "durability|linearizability|R4"),
        slow(dedup_lost_at_failover, "exactly once|definite|R6"),
        slow(restarted_primary_resumes_its_epoch, "R7"),
        slow(seal_reported_before_it_is_durable, "R1"),
        slow(serves_before_active, "step 4"),
        slow(expiry_too_early, "R5"),
        slow(reads_by_the_clock, "R5|saw the future: .expire"),
        slow(written_without_an_expiration, "R5|the cache holds|are counted"),
        slow(refusals_of_a_retry_are_definite, "definite|R6"),
        slow(condition_ignored, "against its condition"),
        slow(unfinished_writes_forgotten, "out of order"),
        slow(request_ids_on_disk_ignored, "exactly once|definite|R6"),
        slow(refusals_forgotten, "definite|R6|out of order"),
        slow(freshness_taken_from_the_arrival, "age"),
        slow(log_cut_before_the_flush, "the log is trimmed"),
        slow(mark_behind_the_flush, "flush|liveness"),
        slow(loaded_records_replace_newer_ones, "linearizability|durability|the log says|are counted"),
    ],
)
def test_a_planted_bug_is_caught(
    plant: Callable[[pytest.MonkeyPatch], None], promise: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transactions, "SHARE", 0)  # their checker sees many of these bugs, too
    plant(monkeypatch)
    expect_violation(plant, promise)
