"""A snapshot, copied chunk by chunk, reproduces the state at the watermark where it began."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from bus_kv.core.disk import ClientsOf, HistoryOf, Load, SnapshotRead, Watermark
from bus_kv.protocol import batch as b
from bus_kv.protocol.logged import LoggedBatch
from nodes.storage.state import snapshot as state_snapshot
from tests.support.maps import WHOLE
from tests.support.state import CHUNK_BYTES, RandomWriter, State, Writer, puts, tokens, transfer

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from bus_kv.core.disk import Flush


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[State]:
    monkeypatch.setattr(state_snapshot, "SECTION_BYTES", 20_000)
    monkeypatch.setattr(state_snapshot, "SECTION_SEQS", 16)
    state = State(tmp_path / "source")
    yield state
    state.store.close()


@pytest.fixture
def target(tmp_path: Path) -> Iterator[State]:
    state = State(tmp_path / "target")
    # Give the groups different owner numbers than in the source.
    state.do(Writer("g3").flush(puts([b"first here"])))
    yield state
    state.store.close()


def test_a_snapshot_copies_the_whole_group(source: State, target: State) -> None:
    writer = RandomWriter(seed=1)
    for _ in range(6):
        source.do(writer.next_flush())
    source.do(Writer("g2").flush(puts([b"other"])))
    assert transfer(source, target, writer.on_disk.mark) > 10
    assert target.contents("g1") == writer.on_disk
    assert target.contents("g2").kv == {}
    assert list(target.contents("g3").kv) == [b"first here"]
    assert len(target.contents("g3").oplog) == 1
    copied, clients = target.ask(ClientsOf("g1")), source.ask(ClientsOf("g1"))
    assert sorted(copied) == sorted(clients)


def test_chunks_are_compressed_and_filled_by_their_compressed_size(
    source: State, target: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each chunk costs a round trip, so a copy over a long distance needs few of them."""
    monkeypatch.setattr(state_snapshot, "SECTION_BYTES", 8 << 20)
    writer, rng, chunk_bytes = Writer(), random.Random(1), 50_000
    values = [b'{"id":"%b","note":"%b"}' % (rng.randbytes(40).hex().encode(), b"paid " * 100) for _ in range(2000)]
    source.do(writer.flush(replace(puts(b"%d" % n for n in range(len(values))), values=[*values])))
    mark = writer.on_disk.mark
    plain_chunks = 2 * sum(map(len, values)) // chunk_bytes  # the records and their history
    assert transfer(source, target, mark, chunk_bytes=chunk_bytes) < plain_chunks / 3
    assert target.contents("g1") == writer.on_disk
    _, chunk, _, _ = source.ask(SnapshotRead("g1", (mark.epoch, mark.last), None, chunk_bytes))
    assert chunk_bytes / 2 < len(chunk) <= chunk_bytes


@pytest.mark.slow
def test_the_target_recomputes_key_hashes(source: State, target: State) -> None:
    writer = Writer()
    source.do(writer.flush(puts([b"key"])))
    with source.cursor() as db:
        db.execute("UPDATE state.oplog SET key_hash = 1")
    transfer(source, target, writer.on_disk.mark)
    assert [row[1] for row in target.ask(HistoryOf("g1", b"key", None, 9, 1000))] == [1]


@pytest.mark.slow
def test_a_chunk_may_end_between_rows_with_the_same_seq(
    source: State, target: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rolled-back operation and its replacement have the same seq. Chunks of one row try every boundary."""
    monkeypatch.setattr(state_snapshot, "REMAINDERS_MAX", 0)  # each read relies on its cursor
    writer = Writer()
    for n in range(4):
        lost = [LoggedBatch(puts(tokens(b"lost")), bytes([b.CREATED]), b"", 2, n + 1, 1000)]
        refused = (puts([b"k"], client=f"r{n}", numbers=range(1)), bytes([b.REFUSED]))
        taken = puts([b"%d" % n], client="c", numbers=range(n, n + 1))
        source.do(replace(writer.flush(refused, taken), rolled_back=lost))
    transfer(source, target, writer.on_disk.mark, chunk_bytes=1)
    assert target.contents("g1") == source.contents("g1")
    assert len(target.contents("g1").oplog) == len(target.contents("g1").requests) == 8


def test_a_chunk_of_another_format_is_refused(source: State, target: State) -> None:
    source.do(Writer().flush(puts([b"k"])))
    with source.cursor() as db:
        db.execute("ALTER TABLE state.oplog DROP COLUMN is_txn")
    target.ask(Load("g1", "", b"", ranges=WHOLE))
    table, chunk, _, _ = source.ask(SnapshotRead("g1", (3, 1), ("oplog", 0, 1, None), CHUNK_BYTES))
    assert "another release" in target.failure(Load("g1", table, chunk)).reason


def test_a_snapshot_replaces_the_old_contents(source: State, target: State) -> None:
    target.do(Writer().flush(puts([b"stale", b"key-1"], client="old", numbers=range(2))))
    writer = RandomWriter(seed=2)
    source.do(writer.next_flush())
    transfer(source, target, writer.on_disk.mark)
    assert target.contents("g1") == writer.on_disk


def test_flushes_during_a_snapshot_arrive_with_the_log(source: State, target: State) -> None:
    """Concurrent writes are left out of the chunks, and arrive with the log after the watermark."""
    writer = RandomWriter(seed=3)
    for _ in range(4):
        source.do(writer.next_flush())
    mark = writer.on_disk.mark
    later: list[Flush] = []

    def flush() -> None:
        if len(later) < 6:
            later.append(writer.next_flush())
            source.do(later[-1])

    transfer(source, target, mark, flush)
    for later_flush in later:
        target.do(later_flush)
    assert target.contents("g1") == writer.on_disk


@pytest.mark.slow
def test_growth_during_a_snapshot_skips_no_key(source: State, target: State) -> None:
    writer, value = Writer(), b"x" * 600
    source.do(writer.flush(puts([f"old-{i}".encode() for i in range(100)], value)))
    mark = writer.on_disk.mark
    later: list[Flush] = []

    def grow() -> None:
        if len(later) < 4:
            at = len(later)
            keys = [f"new-{at}-{i}".encode() for i in range(100)]
            later.append(writer.flush(puts(keys, value)))
            source.do(later[-1])

    transfer(source, target, mark, grow)
    for later_flush in later:
        target.do(later_flush)
    assert target.contents("g1") == writer.on_disk


def test_an_incomplete_snapshot_is_discarded(source: State, tmp_path: Path) -> None:
    writer = RandomWriter(seed=4)
    source.do(writer.next_flush())
    half = State(tmp_path / "half")
    half.do(Load("g1", "", b"", ranges=WHOLE))
    table, chunk, _, _ = source.ask(SnapshotRead("g1", (3, writer.on_disk.mark.last), None, CHUNK_BYTES))
    half.do(Load("g1", table, chunk))
    assert half.contents("g1").kv
    half.store.close()
    again = State(tmp_path / "half")
    assert again.contents("g1").kv == {}
    assert again.store.marks()["g1"] == Watermark()
    again.store.close()


@pytest.mark.slow
def test_an_invalid_chunk_is_refused_and_the_snapshot_can_restart(source: State, target: State) -> None:
    writer = RandomWriter(seed=2)
    for _ in range(2):
        source.do(writer.next_flush())
    last = (3, writer.on_disk.mark.last)
    _, chunk, _, _ = source.ask(SnapshotRead("g1", last, None, CHUNK_BYTES))
    target.ask(Load("g1", "", b"", ranges=WHOLE))
    target.ask(Load("g1", "kv", chunk))
    damaged = [("kv", b"no rows"), ("kv", chunk[:-20])]
    for table, bad in (("kv", chunk), *damaged, ("no table", chunk), ("oplog", chunk)):
        assert target.failure(Load("g1", table, bad)).reason
    transfer(source, target, writer.on_disk.mark)
    assert target.contents("g1") == writer.on_disk
    assert target.failures.empty()
