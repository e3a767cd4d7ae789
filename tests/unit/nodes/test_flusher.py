"""The size and timing of flushes, the state after each one, and log trimming."""

from __future__ import annotations

from collections import deque
from itertools import count
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.disk import Flush, Flushed, Trim, Watermark
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.batch import DELETE, Batch
from nodes.kv.flush import FLUSH_MEMORY_SHARE, RECORDS_PER_TURN, Committed, Flusher, free_some
from nodes.kv.ownership import Ownership
from nodes.kv.table import UNKNOWN, Table, Writes
from tests.support.state import State, Writer, puts

if TYPE_CHECKING:
    from pathlib import Path

MEMORY_MB = 64
VALUE = b"v" * 20_000
ENTRIES = 60
KEYS_PER_ENTRY = 25


class Flushing:
    """A backlog of entries with large values, committed before the first flush."""

    def __init__(self) -> None:
        self.table = Table(Watermark(), 1 << 20, 4)
        self.asked: list[tuple[Flush, Any]] = []
        knobs = Knobs(duckdb_memory_mb=MEMORY_MB)
        self.flusher = Flusher(
            "g1",
            Watermark(),
            self.table,
            Ownership(Watermark()),
            knobs,
            lambda query, on_done: self.asked.append((query, on_done)),
        )
        self.versions: dict[int, dict[bytes, tuple[int, int]]] = {0: {}}
        """The version of each key after each entry, by the entry's last seq."""
        self.last = 0
        writer, keys = Writer(), count()
        for _ in range(ENTRIES):
            # Each entry overwrites the last keys of its predecessor.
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


@pytest.mark.slow
def test_a_large_backlog_is_split_into_several_flushes(tmp_path: Path) -> None:
    flushing, state = Flushing(), State(tmp_path, duckdb_memory_mb=MEMORY_MB)
    flushes = 0
    while (item := flushing.next_flush()) is not None:
        flush, on_done = item
        values = sum(len(VALUE) for logged in flush.batches for _ in logged.batch.keys)
        assert values <= (MEMORY_MB << 20) // FLUSH_MEMORY_SHARE
        newest = flushing.versions[flushing.last].items()
        unflushed = [key for key, (_, seq) in newest if seq > flushing.flusher.mark.last]
        assert all(flushing.table.get(key) is not UNKNOWN for key in unflushed)
        assert isinstance(state.do(flush), Flushed), "without a stall"
        on_done(Flushed(flush.mark))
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
    table, writer = Table(Watermark(), 1, 4), Writer()
    flusher = Flusher(
        "g1",
        Watermark(),
        table,
        Ownership(Watermark()),
        Knobs(flush_bytes=1),
        lambda query, on_done: asked.append((query, on_done)),
    )
    delete = Batch(bytes([DELETE]), [b"k"])
    for batch in (puts([b"k"]), delete, puts([b"k"]), delete):
        entry = writer.flush(batch)
        table.apply(entry.records, entry.batches, 0, 0)
        flusher.add(Committed(entry.batches, [], 2, entry.mark), 0)
    disk: dict[bytes, Any] = {}
    for _ in range(4):
        flusher.end_turn(1 << 62)
        flush, on_done = asked.pop()
        assert flush.records.keys() == {b"k"}
        disk |= flush.records
        on_done(Flushed(flush.mark))
    assert disk == {b"k": None}
    assert (table.dirty, table.frozen) == ({}, {})


def test_a_barrier_waits_for_the_whole_backlog() -> None:
    flushing, passed = Flushing(), list[str]()
    flushing.flusher.barrier(lambda: passed.append("passed"))
    while (item := flushing.next_flush()) is not None:
        assert passed == []
        item[1](Flushed(item[0].mark))
    assert passed == ["passed"]


# ---- timing ----


@pytest.mark.parametrize(
    ("per_second", "pause"), [(100, 0), (100_000, 0), (300_000, 300)], ids=["by age", "by size", "after a pause"]
)
def test_members_flush_in_turn(per_second: int, pause: int) -> None:
    """Members with identical logs flush at different times, so a majority is always free."""
    knobs = Knobs(flush_interval_ms=1000, flush_bytes=100_000)
    asked: list[tuple[int, Any]] = []

    def flusher_of(at: int) -> Flusher:
        def ask(_: Any, on_done: Any) -> None:
            asked.append((at, on_done))

        table = Table(Watermark(), 1 << 20, 4)
        return Flusher("g1", Watermark(), table, Ownership(Watermark()), knobs, ask, at / 3)

    flushers = [flusher_of(at) for at in range(3)]
    order: list[int] = []
    for seq in range(1, 1000):
        now_ns = seq * SECOND_NS // 100
        for flusher in flushers:
            if not 1 < seq < pause:
                flusher.add(Committed([], [], per_second // 100, Watermark(1, seq)), now_ns)
            flusher.end_turn(now_ns)
        assert len(asked) <= 1, "only one member flushes at a time"
        for at, on_done in asked:
            order.append(at)
            on_done(Flushed(flushers[at].end))
        asked.clear()
    assert len(order) >= 9
    order = order[3:] if pause else order
    assert order == [(order[0] + n) % 3 for n in range(len(order))]


# ---- trimming ----


def flushed_log(**knobs: Any) -> Flusher:
    """Use a log of three flushed entries with ten bytes each."""
    table = Table(Watermark(), 1 << 20, 4)
    asked: list[tuple[Flush, Any]] = []
    flusher = Flusher(
        "g1",
        Watermark(),
        table,
        Ownership(Watermark()),
        Knobs(log_keep_bytes=0, **knobs),
        lambda query, on_done: asked.append((query, on_done)),
    )
    for seq in (1, 2, 3):
        flusher.add(Committed([], [], 10, Watermark(1, seq)), 0)
    flusher.end_turn(1 << 62)
    [(flush, on_done)] = asked
    on_done(Flushed(flush.mark))
    return flusher


def test_entries_after_the_checkpoint_stay_in_the_log() -> None:
    flusher = flushed_log()
    assert flusher.trim(lowest_match=3) is None
    flusher.checkpointed = 2
    assert flusher.trim(lowest_match=3) == Trim("g1", 2)


def test_entries_that_a_replica_lacks_stay_in_the_log() -> None:
    flusher = flushed_log()
    flusher.checkpointed = 3
    assert flusher.trim(lowest_match=1) == Trim("g1", 1)


def test_a_very_long_log_is_trimmed_up_to_the_mark() -> None:
    assert flushed_log(log_bytes_max=10).trim(lowest_match=0) == Trim("g1", 2)


def test_a_very_long_log_is_kept_while_a_replica_fetches() -> None:
    assert flushed_log(log_bytes_max=10).trim(lowest_match=0, is_fetched=True) is None
    flusher = flushed_log(log_bytes_max=10, log_fetched_bytes_max=20)
    assert flusher.trim(lowest_match=0, is_fetched=True) == Trim("g1", 1)


@pytest.mark.parametrize("sizes", [[3 * RECORDS_PER_TURN + 1], [100] * 500, [7, 9000, 7]])
def test_flushed_records_are_freed_in_bounded_steps(sizes: list[int]) -> None:
    garbage, held = deque[Writes](), set[bytes]()

    class Value(bytes):
        def __del__(self) -> None:
            held.discard(bytes(self))

    def writes(number: int, size: int) -> Writes:
        keys = [b"%d/%d" % (number, i) for i in range(size)]
        held.update(keys)
        return {key: (Value(key), 1, 1, None, None) for key in keys}

    for number, size in enumerate(sizes):
        garbage.append(writes(number, size))
    while held:
        before = len(held)
        free_some(garbage)
        assert 0 < before - len(held) <= RECORDS_PER_TURN
