"""Large values, the list of the oplog's keys, and maintenance that fails."""

import errno
import random
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import duckdb
import pyarrow.parquet as pq
import pytest

from bus_kv.core.disk import INLINE_BYTES_MAX, ChangesRead, Drop, HistoryOf, SaveRecords
from bus_kv.knobs import Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.keys import ALL_KEYS
from bus_kv.protocol.ranges import PREFIX_BYTES
from nodes.memory import Budget
from nodes.storage.state import history, store, values
from tests.support import state as support
from tests.support.maps import WHOLE
from tests.support.state import RandomWriter, State, Writer, puts, tokens, transfer

SIZES = (0, 3, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, 5 * values.PIECE_BYTES, 70_001)
MB = 1_000_000


@pytest.fixture
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run each background task after each flush, and again and again in between."""
    for name in ("IDLE_S", "LISTING_INTERVAL_S", "TASK_RETRY_S", "CHECKPOINT_RETRY_S"):
        monkeypatch.setattr(store, name, 0.0)
    monkeypatch.setattr(support, "DEFAULT_KNOBS", replace(support.DEFAULT_KNOBS, retention_interval_s=1e-9))


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values, "BATCH_BYTES", 100_000)
    monkeypatch.setattr(values, "NAMES_MAX", 7)


def filled(directory: Path, flushes: int = 4, **settings: Any) -> tuple[State, RandomWriter]:
    state, writer = State(directory, **settings), RandomWriter(1, SIZES)
    for _ in range(flushes):
        state.ask(writer.next_flush())
    return state, writer


def settle(state: State, writer: Writer) -> None:
    """Return after a round of maintenance, which comes between two flushes."""
    for _ in range(2):
        state.ask(writer.flush(puts(tokens(b"settle"))))


def versions(state: State, key: bytes) -> Iterator[tuple[Any, ...]]:
    """Yield (epoch, seq, value) from pages of a key's history."""
    before = None
    while rows := state.ask(HistoryOf("g1", key, before, 40, 50_000)):
        yield from [(epoch, seq, value) for epoch, seq, _, value, *_ in rows]
        before = rows[-1][:2]


def assert_every_read_agrees(state: State, writer: Writer) -> None:
    kv, oplog, mark = writer.on_disk.kv, writer.on_disk.oplog, writer.on_disk.mark
    assert state.contents("g1") == writer.on_disk
    assert state.records([*kv]) == sorted((key, *record) for key, record in kv.items())
    assert [head[:2] for head in state.heads()] == sorted((key, len(record[0])) for key, record in kv.items())
    records = sorted([key[PREFIX_BYTES:], record[0]] for key, record in kv.items())
    assert sorted(state.view("kv", "key", "value")) == records
    assert sorted(state.view("kv", "value")) == sorted(record[1:] for record in records)
    assert sorted(state.view("oplog", "seq", "value")) == [[row[1], row[5]] for row in oplog]
    (path,) = state.ask(SaveRecords("g1", {}))
    assert sorted([row["key"], row["value"]] for row in pq.read_table(path).to_pylist()) == records
    for key in {row[4] for row in oplog[:8]}:
        assert [*versions(state, key)] == [(row[0], row[1], row[5]) for row in oplog[::-1] if row[4] == key]
    changes, after = list[Any](), (0, 0)
    while rows := state.ask(ChangesRead("g1", WHOLE, ALL_KEYS, after, (mark.epoch, mark.last), 99, MB)).rows:
        changes, after = changes + [row[:4] for row in rows], rows[-1][:2]
    assert changes == [(row[0], row[1], row[4], row[5]) for row in oplog]


@pytest.mark.slow
@pytest.mark.usefixtures("small_steps")
def test_values_of_any_size_are_read_back_and_copied(tmp_path: Path) -> None:
    source, writer = filled(tmp_path / "source")
    target = State(tmp_path / "target")
    with closing(source.store), closing(target.store):
        assert_every_read_agrees(source, writer)
        transfer(source, target, writer.on_disk.mark, chunk_bytes=500_000)
        assert_every_read_agrees(target, writer)
        # A record and its oplog row share the value.
        large = [len(row[5]) for row in writer.on_disk.oplog if len(row[5] or b"") > INLINE_BYTES_MAX]
        for state in (source, target):
            assert state.fetch("SELECT sum(octet_length(piece)) FROM state.pieces") == [(sum(large),)]


@pytest.mark.usefixtures("hurried")
def test_a_large_value_is_deleted_with_its_last_row(tmp_path: Path) -> None:
    state, writer = State(tmp_path, oplog_keep_s=1), Writer()
    with closing(state.store):
        for time_ms, value in ((1000, b"a" * 9000), (2000, b"b" * 8000)):
            state.ask(writer.flush(puts(tokens(b"k"), value), time_ms=time_ms))
        for time_ms in range(60_000, 60_003):
            state.ask(writer.flush(puts(tokens(b"small")), time_ms=time_ms))
        assert state.fetch("SELECT sum(octet_length(piece)) FROM state.pieces") == [(8000,)]
        assert state.records(tokens(b"k"))[0][1] == b"b" * 8000
        state.ask(Drop("g1"))
        settle(state, Writer("g2"))
        assert state.fetch("SELECT count(*) FROM (SELECT 1 FROM state.large UNION ALL SELECT 1 FROM state.pieces)") == [
            (0,)
        ]


@pytest.mark.usefixtures("hurried")
def test_history_keeps_only_as_many_large_values_as_memory_allows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodes.memory.LARGE_BYTES", 400_000)
    count_max = Budget.of(Knobs(memory_mb=512)).large_versions
    state, writer = State(tmp_path, memory_mb=512), Writer()
    keys = tokens(*[b"%d" % i for i in range(10)])
    with closing(state.store):
        for time_ms in range(1000, 1008):
            state.ask(writer.flush(puts(keys, b"%d" % time_ms * 2000), time_ms=time_ms))
        for time_ms in range(1008, 1011):
            state.ask(writer.flush(puts(tokens(b"small")), time_ms=time_ms))
        ((stored,),) = state.fetch("SELECT count(*) FROM state.large")
        assert count_max <= stored <= count_max + 2 * len(keys) < 8 * len(keys)
        assert [value for *_, value in versions(state, keys[0])][:2] == [b"1007" * 2000, b"1006" * 2000]


def written_bytes() -> int:
    return int(Path("/proc/self/io").read_text().split("wchar: ")[1].split()[0])


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="needs Linux")
@pytest.mark.parametrize(("count", "size"), [(640, MB), (1500, MB // 10)])
def test_large_values_need_little_memory_and_are_not_written_again(tmp_path: Path, count: int, size: int) -> None:
    state, writer = State(tmp_path, duckdb_memory_mb=64, checkpoint_wal_bytes=1), Writer()
    chance, keys, at_once = random.Random(1), tokens(*[b"%d" % i for i in range(count)]), 30 * MB // size
    with closing(state.store):
        for at in range(0, count, at_once):
            some = keys[at : at + at_once]
            state.ask(writer.flush(b.Batch(bytes([b.PUT]) * len(some), some, [chance.randbytes(size) for _ in some])))
        state.wait_checkpointed("g1", count)
        before = written_bytes()
        state.ask(writer.flush(puts(keys[:1], b"ten bytes.")))
        state.wait_checkpointed("g1", count + 1)
        assert written_bytes() - before < 20 * MB
        assert state.store.path.stat().st_size < 1.5 * count * size + 20 * MB
        assert state.records(keys) == sorted((key, *record) for key, record in writer.on_disk.kv.items())
        assert state.maintenance.empty()
        assert state.failures.empty()


# ---- maintenance ----


@pytest.mark.slow
@pytest.mark.usefixtures("hurried")
def test_history_finds_versions_in_listed_segments_and_in_newer_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "RUN_ROWS", 7)
    monkeypatch.setattr(history, "SEGMENTS_AT_FIRST", 1)
    state, writer = State(tmp_path), Writer()
    with closing(state.store):
        for number in range(13):
            state.ask(writer.flush(puts(tokens(b"always", b"%d" % (number % 3)), b"%d" % number)))
        assert state.fetch("SELECT count(DISTINCT lot) FROM state.key_lots") == [(12,)]
        for key, numbers in ((b"always", range(12, -1, -1)), (b"1", (10, 7, 4, 1)), (b"never", ())):
            assert [int(value) for *_, value in versions(state, *tokens(key))] == [*numbers]


@pytest.mark.usefixtures("hurried")
def test_maintenance_that_keeps_failing_is_reported_until_it_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail() -> None:
        raise duckdb.OutOfMemoryException("could not allocate a block")

    state, writer = State(tmp_path, checkpoint_wal_bytes=1), Writer()
    with closing(state.store):
        state.ask(writer.flush(puts([b"a"])))
        with monkeypatch.context() as patch:
            patch.setattr(state.store._file, "checkpoint", fail)
            state.ask(writer.flush(puts([b"b"])))
            assert state.maintenance.get(timeout=60).reason == "the checkpoint fails: could not allocate a block"
        while state.maintenance.get(timeout=60).reason:
            pass
        assert state.contents("g1") == writer.on_disk


@pytest.mark.usefixtures("hurried")
def test_a_failed_checkpoint_is_retried_although_little_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new table asks for the checkpoint. Neither the size of the WAL nor the interval would ask again."""

    def fail() -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    state, writer = State(tmp_path, checkpoint_interval_s=3600), Writer()
    with closing(state.store):
        with monkeypatch.context() as patch:
            patch.setattr(state.store._file, "checkpoint", fail)
            state.ask(writer.flush(puts([b"a"])))
            assert state.maintenance.get(timeout=60).reason.startswith("the checkpoint fails: no space left")
        while state.maintenance.get(timeout=60).reason:
            pass
