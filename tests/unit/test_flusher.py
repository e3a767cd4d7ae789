"""What has gathered goes to disk in flushes that DuckDB can bear, and is exact after each of them."""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.machine import Answered, Flush, Mark, Trim
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.batch import DELETE, Batch
from nodes.kv.cache import UNKNOWN, Table
from nodes.kv.flush import FLUSH_MEMORY_SHARE, Flusher
from nodes.kv.lifetimes import Lifetimes
from nodes.kv.ownership import Ownership
from nodes.kv.records import Committed
from tests.support.state import State, Writer, puts

if TYPE_CHECKING:
    from pathlib import Path

MEMORY_MB = 64
VALUE = b"v" * 20_000
ENTRIES = 60
KEYS_PER_ENTRY = 25


class Flushing:
    """Entries of large values that were all committed before the first flush could begin."""

    def __init__(self) -> None:
        self.table = Table(Mark(), 1 << 20)
        self.asked: list[tuple[Flush, Any]] = []
        knobs = Knobs(duckdb_memory_mb=MEMORY_MB)
        self.flusher = Flusher(
            "g1", Mark(), self.table, Lifetimes(9), Ownership(Mark()), knobs,
            lambda query, then: self.asked.append((query, then)),
        )  # fmt: skip
        self.versions: dict[int, dict[bytes, tuple[int, int]]] = {0: {}}
        """Seq of the end of an entry -> key -> version, as it was then."""
        self.last = 0
        writer, keys = Writer(), count()
        for _ in range(ENTRIES):
            # Every entry writes the last keys of the one before it once more.
            batch = puts([str(next(keys) // 2).encode() for _ in range(KEYS_PER_ENTRY)], VALUE)
            self._commit(writer.flush(batch))

    def _commit(self, entry: Flush) -> None:
        self.table.apply(entry.records, entry.batches, len(entry.records), 0)
        size = sum(len(VALUE) for logged in entry.batches for _ in logged.batch.keys)
        self.flusher.add(Committed(entry.batches, [], size, entry.mark), 0)
        versions = {key: (r[1], r[2]) for key, r in entry.records.items() if r is not None}
        self.versions[entry.mark.last] = self.versions[self.last] | versions
        self.last = entry.mark.last

    def next_flush(self) -> tuple[Flush, Any] | None:
        self.flusher.end_turn(1 << 62)
        return self.asked.pop() if self.asked else None


def test_what_is_too_much_for_one_flush_goes_in_several(tmp_path: Path) -> None:
    flushing, state = Flushing(), State(tmp_path, memory_mb=MEMORY_MB)
    flushes = 0
    while (item := flushing.next_flush()) is not None:
        flush, then = item
        values = sum(len(VALUE) for logged in flush.batches for _ in logged.batch.keys)
        assert values <= (MEMORY_MB << 20) // FLUSH_MEMORY_SHARE
        newest = flushing.versions[flushing.last].items()
        unflushed = [key for key, (_, seq) in newest if seq > flushing.flusher.mark.last]
        assert all(flushing.table.get(key) is not UNKNOWN for key in unflushed)
        assert isinstance(state.do(flush), Answered), "without a stall"
        then([flush.mark], None)
        rows = state.fetch("SELECT key, epoch, seq FROM state.kv_1")
        assert {key: (e, s) for key, e, s in rows} == flushing.versions[flush.mark.last]
        flushes += 1
    assert flushes > 5
    assert flushing.flusher.mark.last == flushing.last
    assert flushing.flusher.bytes == 0
    assert (flushing.table.dirty, flushing.table.frozen) == ({}, {})
    assert state.fetch("SELECT count(*) FROM state.oplog") == [(flushing.last,)]
    state.store.close()


def test_a_key_that_is_deleted_in_several_flushes_is_gone_at_the_end() -> None:
    asked: list[tuple[Flush, Any]] = []
    table, writer = Table(Mark(), 1), Writer()
    flusher = Flusher(
        "g1", Mark(), table, Lifetimes(9), Ownership(Mark()), Knobs(flush_bytes=1),
        lambda query, then: asked.append((query, then)),
    )  # fmt: skip
    delete = Batch(bytes([DELETE]), [b"k"])
    for batch in (puts([b"k"]), delete, puts([b"k"]), delete):
        entry = writer.flush(batch)
        table.apply(entry.records, entry.batches, 0, 0)
        flusher.add(Committed(entry.batches, [], 2, entry.mark), 0)
    disk: dict[bytes, Any] = {}
    for _ in range(4):
        flusher.end_turn(1 << 62)
        flush, then = asked.pop()
        assert flush.records.keys() == {b"k"}
        disk |= flush.records
        then([flush.mark], None)
    assert disk == {b"k": None}
    assert (table.dirty, table.frozen) == ({}, {})


def test_a_barrier_waits_for_the_last_of_them() -> None:
    flushing, passed = Flushing(), list[str]()
    flushing.flusher.barrier(lambda: passed.append("passed"))
    while (item := flushing.next_flush()) is not None:
        assert passed == []
        item[1]([item[0].mark], None)
    assert passed == ["passed"]


# ---- when ----


@pytest.mark.parametrize("per_second", [100, 100_000], ids=["by age", "by size"])
def test_members_flush_in_turn(per_second: int) -> None:
    """They have the same log at the same time; a majority of them does not flush."""
    knobs = Knobs(flush_interval_ms=1000, flush_bytes=100_000)
    asked: list[tuple[int, Any]] = []

    def flusher_of(at: int) -> Flusher:
        def ask(_: Any, then: Any) -> None:
            asked.append((at, then))

        table, lifetimes = Table(Mark(), 1 << 20), Lifetimes(9)
        return Flusher("g1", Mark(), table, lifetimes, Ownership(Mark()), knobs, ask, at / 3)

    flushers = [flusher_of(at) for at in range(3)]
    order: list[int] = []
    for seq in range(1, 1000):
        now_ns = seq * SECOND_NS // 100
        for flusher in flushers:
            flusher.add(Committed([], [], per_second // 100, Mark(1, seq)), now_ns)
            flusher.end_turn(now_ns)
        assert len(asked) <= 1, "nobody else at this moment"
        for at, then in asked:
            order.append(at)
            then([Mark(1, seq)], None)
        asked.clear()
    assert len(order) >= 9
    assert order == [(order[0] + n) % 3 for n in range(len(order))]


# ---- what the log may forget ----


def flushed_log(**knobs: int) -> Flusher:
    """Three entries of ten bytes each, all of them in the state and on every replica."""
    table = Table(Mark(), 1 << 20)
    asked: list[tuple[Flush, Any]] = []
    flusher = Flusher(
        "g1", Mark(), table, Lifetimes(9), Ownership(Mark()), Knobs(log_keep_bytes=0, **knobs),
        lambda query, then: asked.append((query, then)),
    )  # fmt: skip
    for seq in (1, 2, 3):
        flusher.add(Committed([], [], 10, Mark(1, seq)), 0)
    flusher.end_turn(1 << 62)
    [(flush, then)] = asked
    then([flush.mark], None)
    return flusher


def test_what_no_checkpoint_has_stays_in_the_log() -> None:
    flusher = flushed_log()
    assert flusher.trim(others_have=3) is None
    flusher.checkpointed = 2
    assert flusher.trim(others_have=3) == Trim("g1", 2)


def test_what_another_replica_lacks_stays_in_the_log() -> None:
    flusher = flushed_log()
    flusher.checkpointed = 3
    assert flusher.trim(others_have=1) == Trim("g1", 1)


def test_a_very_long_log_is_trimmed_behind_the_flush() -> None:
    assert flushed_log(log_bytes_max=10).trim(others_have=0) == Trim("g1", 2)


def test_what_somebody_is_fetching_stays_in_a_very_long_log() -> None:
    assert flushed_log(log_bytes_max=10).trim(others_have=0, is_fetched=True) is None
    flusher = flushed_log(log_bytes_max=10, log_fetched_bytes_max=20)
    assert flusher.trim(others_have=0, is_fetched=True) == Trim("g1", 1)
