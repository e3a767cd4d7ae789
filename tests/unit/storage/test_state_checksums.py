"""No reader gets a wrong row, a scrub finds what no reader has met, and rows of format 2 get their checksums."""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import duckdb
import pytest

from bus_kv.core.disk import (
    Append,
    ChangesRead,
    CheckFiles,
    EntryRow,
    Export,
    Failed,
    HistoryOf,
    KeysIn,
    Load,
    Lookup,
    ReplicaRow,
    SaveRecords,
    SnapshotRead,
)
from bus_kv.protocol import batch as b
from bus_kv.protocol.keys import ALL_KEYS
from bus_kv.protocol.messages.scrub import SumsWanted
from nodes.storage.damage import DamagedFiles, read_note
from nodes.storage.log import LOG_NAME, NodeLog
from nodes.storage.schema import blob
from nodes.storage.state.blocks import BLOCK_BYTES, HEADERS_BYTES, block_offset
from nodes.storage.state.checksums import WRONG_CHECKSUM
from nodes.storage.state.file import STATE_NAME
from tests.support.damage import flip_value
from tests.support.maps import WHOLE
from tests.support.state import CHUNK_BYTES, State, Writer, open_state, puts, tokens, transfer

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

SMALL, LARGE, OTHER = tokens(b"small", b"large", b"other")
LAST = (3, 3)


@contextmanager
def running(directory: Path, **settings: Any) -> Iterator[State]:
    state = State(directory, **settings)
    try:
        yield state
    finally:
        state.store.close()


def fill(state: State, has_times: bool = True) -> Writer:
    writer = Writer()
    writer.has_times = has_times
    state.ask(writer.flush(puts([SMALL], b"v"), puts([LARGE], b"x" * 5000), puts([OTHER], b"w"), expires_at=9000))
    return writer


@pytest.fixture
def state(tmp_path: Path) -> Iterator[State]:
    with running(tmp_path) as state:
        yield state


def scrub(state: State) -> list[bytes]:
    """Check all files, and return the keys with a wrong checksum."""
    checked = state.ask(CheckFiles(is_first=True))
    while checked.fraction < 1:
        checked = state.ask(CheckFiles(is_first=False))
    return checked.wrong


def sums(state: State, writer: Writer, wanted: SumsWanted | None = None) -> Any:
    found = state.ask(replace(writer.change(), compared=wanted or SumsWanted(0, [0]))).sums
    return found and sorted(found)


def assert_refused(state: State, query: Any) -> None:
    assert state.failure(query).is_damage
    assert WRONG_CHECKSUM in state.damages.get_nowait().reason


def is_copied(state: State, table: Any) -> bool:
    """Return whether a snapshot gets past all rows of the table."""
    cursor: Any = (table, 0, 1, None)
    while cursor[0] == table:
        chunk = state.ask(SnapshotRead("g1", LAST, cursor, CHUNK_BYTES))
        if chunk.is_unreadable:
            return False
        cursor = chunk.following
    return True


# ---- readers ----


@pytest.mark.parametrize(
    "change", ["epoch = 2", "seq = 0", "expires_at = 1", "expires_at = NULL", "time_ms = 7", "value_bytes = 2"]
)
def test_no_reader_gets_a_record_with_a_wrong_head(state: State, change: str) -> None:
    fill(state)
    state.fetch(f"UPDATE state.kv_1 SET {change} WHERE key = {blob(SMALL)}")
    for query in (Lookup("g1", [SMALL], []), KeysIn("g1", WHOLE, 10), Export("g1", WHOLE, (0, 0), LAST, CHUNK_BYTES)):
        assert_refused(state, query)
    with pytest.raises(Exception, match=WRONG_CHECKSUM):
        state.view("kv", "row", conditions=[("seq", "==", 1)])
    assert not is_copied(state, "kv")
    assert len(state.records([LARGE, OTHER])) == 2
    assert scrub(state) == [SMALL]


@pytest.mark.parametrize(
    ("key", "change"),
    [
        (SMALL, f"UPDATE state.kv_1 SET value = 'w' WHERE key = {blob(SMALL)}"),
        (LARGE, "UPDATE state.pieces SET piece = repeat('y', 1000)::BLOB WHERE place = 2"),
        (LARGE, "DELETE FROM state.pieces WHERE place = 4"),
    ],
)
def test_no_reader_gets_a_wrong_value(state: State, key: bytes, change: str) -> None:
    fill(state)
    state.fetch(change)
    for query in (Lookup("g1", [], [key]), Export("g1", WHOLE, (0, 0), LAST, CHUNK_BYTES), SaveRecords("g1", {})):
        assert_refused(state, query)
    with pytest.raises(Exception, match=WRONG_CHECKSUM):  # a condition must not hide the row
        state.view("kv", "key", conditions=[("value", "==", b"v")])
    assert not is_copied(state, "kv")
    assert scrub(state) == [key]


@pytest.mark.parametrize("change", ["value = 'w'", "time_ms = 7", f"op = {b.DELETE}", "outcome = 2", "expires_at = 1"])
def test_no_reader_gets_wrong_history(state: State, change: str) -> None:
    fill(state)
    state.fetch(f"UPDATE state.oplog SET {change} WHERE key = {blob(SMALL)}")
    assert_refused(state, HistoryOf("g1", SMALL, None, 10, CHUNK_BYTES))
    assert_refused(state, ChangesRead("g1", WHOLE, ALL_KEYS, (0, 0), LAST, 10, CHUNK_BYTES))
    with pytest.raises(Exception, match=WRONG_CHECKSUM):
        state.view("oplog", "value")
    assert is_copied(state, "kv")
    assert not is_copied(state, "oplog")
    assert scrub(state) == [SMALL]


def test_a_refresh_keeps_a_checksum_right_or_wrong(state: State) -> None:
    writer = fill(state)
    state.fetch(f"UPDATE state.kv_1 SET expires_at = 9001 WHERE key = {blob(OTHER)}")
    refresh = b.Batch(bytes([b.REFRESH]) * 2, [SMALL, OTHER], ttls_ms={0: 20_000, 1: 20_000})
    state.ask(writer.flush((refresh, bytes([b.REFRESHED]) * 2)))
    assert state.records([SMALL]) == [(SMALL, b"v", 3, 1, 21_000, 1000)]
    assert scrub(state) == [OTHER]


# ---- a scrub ----


def many(state: State, count: int = 3000, is_text: bool = True) -> tuple[Writer, list[bytes]]:
    """Write records that fill many blocks, and return their values. The history compresses only text."""
    writer, values = Writer(), [random.Random(i).randbytes(500) for i in range(count)]
    values = [value.hex().encode() for value in values] if is_text else values
    state.ask(writer.flush(b.Batch(bytes([b.PUT]) * count, tokens(*[b"%05d" % i for i in range(count)]), [*values])))
    return writer, values


def test_a_scrub_finds_a_bad_block_that_duckdb_has_in_memory(tmp_path: Path) -> None:
    with running(tmp_path) as state:
        _, values = many(state)
    with running(tmp_path) as state:
        assert scrub(state) == []
        assert state.damages.empty()
        flip_value(tmp_path / STATE_NAME, values[1500])
        assert len(state.records(tokens(b"01500"))) == 1
        scrub(state)
        assert "has a wrong checksum" in state.damages.get_nowait().reason


def swap_with_first_block(path: Path, value: bytes) -> None:
    with path.open("r+b") as file:
        content = file.read()
        one, other = block_offset(0), block_offset((content.index(value) - HEADERS_BYTES) // BLOCK_BYTES)
        assert one != other
        for source, target in ((one, other), (other, one)):
            file.seek(target)
            file.write(content[source : source + BLOCK_BYTES])


def test_swapped_blocks_are_found_by_a_scrub_and_by_the_next_start(tmp_path: Path) -> None:
    with running(tmp_path) as state:
        _, values = many(state)
    with running(tmp_path) as state:
        swap_with_first_block(tmp_path / STATE_NAME, values[1500])
        state.store.submit(CheckFiles(True))
        for _ in range(10):
            state.store.submit(CheckFiles(False))
        assert "not the one that was written there" in str(state.failures.get(timeout=60))
    with pytest.raises(DamagedFiles, match="not the one that was written there"):
        open_state(tmp_path)


def test_no_block_seems_misplaced_after_checkpoints_that_reuse_blocks_or_that_another_program_made(
    tmp_path: Path,
) -> None:
    with running(tmp_path) as state:
        writer, values = many(state)
    for round in range(4):
        with running(tmp_path) as state:
            assert scrub(state) == []
            state.ask(writer.flush(puts(tokens(*[b"%05d" % i for i in range(round, len(values), 2)]), b"%d" % round)))
            assert state.damages.empty()
        if round == 1:
            with duckdb.connect(tmp_path / STATE_NAME) as db:
                db.execute("INSERT INTO meta VALUES ('other', '')")


def test_a_scrub_ignores_free_blocks(tmp_path: Path) -> None:
    with running(tmp_path) as state:
        writer, values = many(state)
    with running(tmp_path) as state:
        state.ask(writer.flush(puts(tokens(*[b"%05d" % i for i in range(len(values))]))))
    flip_value(tmp_path / STATE_NAME, values[1500])
    with running(tmp_path) as state:
        assert scrub(state) == []
        assert state.damages.empty()


def test_a_scrub_reads_the_log(tmp_path: Path) -> None:
    with running(tmp_path) as state:
        log = NodeLog(tmp_path, "n1")
        entries: Any = [EntryRow("g1", seq, 1, b"entry") for seq in range(1, 2500)]
        log._commit([Append(1, entries, [ReplicaRow("g1", 1, "", 0, {})])])
        scrub(state)
        assert state.damages.empty()
        with closing(sqlite3.connect(tmp_path / LOG_NAME, isolation_level=None)) as db:
            db.execute("UPDATE entries SET body = x'00' WHERE last = 2400")
        scrub(state)
        assert "entry 2400 of group g1 has a wrong checksum" in state.damages.get_nowait().reason
        log.close()


def test_a_missing_record_is_found_by_a_scrub_and_by_the_next_start(tmp_path: Path) -> None:
    with running(tmp_path) as state:
        fill(state)
        state.fetch(f"DELETE FROM state.kv_1 WHERE key = {blob(SMALL)}")
        scrub(state)
        assert (damage := state.damages.get_nowait()).kind == "differs"
    with closing(open_state(tmp_path)) as store:
        store.check_counts()
    assert read_note(tmp_path) == damage


def test_sums_differ_only_in_the_bucket_of_a_different_record(tmp_path: Path) -> None:
    with running(tmp_path / "a") as one, running(tmp_path / "b") as other:
        (first, _), (second, _) = many(one, 300), many(other, 300)
        assert sums(one, first) == sums(other, second)
        one.ask(first.flush(puts([SMALL], b"1")))
        other.ask(second.flush(puts([SMALL], b"2")))
        [bucket] = {own[0] for own in {*sums(one, first)} ^ {*sums(other, second)}}
        wanted = SumsWanted(1, [bucket])
        assert [own[3] for own in {*sums(one, first, wanted)} ^ {*sums(other, second, wanted)}] == [SMALL, SMALL]


# ---- a copy from damaged sources ----


@pytest.mark.parametrize(
    ("count", "is_text", "rows"),
    [(3000, True, (700, 1400)), (7000, False, (3000, 5200))],
    ids=["records within one vector", "records and history within one row group"],
)
def test_two_sources_with_different_bad_blocks_give_a_whole_copy(
    tmp_path: Path, count: int, is_text: bool, rows: tuple[int, int]
) -> None:
    for name, row in zip("ab", rows, strict=True):
        with running(tmp_path / name) as state:
            writer, values = many(state, count, is_text)
        flip_value(tmp_path / name / STATE_NAME, values[row])
    mark = writer.on_disk.mark
    with running(tmp_path / "a") as one, running(tmp_path / "b") as other, running(tmp_path / "c") as target:
        target.ask(Load("g1", "", b"", ranges=WHOLE))
        cursor: Any = ("kv", 0, 1, None)
        while cursor is not None:
            chunks = (source.ask(SnapshotRead("g1", (3, mark.last), cursor, 1 << 20)) for source in (one, other))
            table, chunk, cursor, _ = next(own for own in chunks if not own.is_unreadable)
            target.ask(Load("g1", table, chunk))
        target.ask(Load("g1", "", b"", mark))
        assert not one.damages.empty()
        assert target.contents("g1") == writer.on_disk


def test_a_merged_chunk_adds_missing_records_and_replaces_outdated_ones(tmp_path: Path) -> None:
    with running(tmp_path / "a") as behind, running(tmp_path / "b") as source, running(tmp_path / "c") as target:
        fill(behind)
        behind.fetch(f"DELETE FROM state.kv_1 WHERE key = {blob(LARGE)}")
        writer = fill(source)
        source.ask(writer.flush(puts([SMALL], b"newer")))
        source.fetch(f"DELETE FROM state.kv_1 WHERE key = {blob(OTHER)}")
        target.ask(Load("g1", "", b"", ranges=WHOLE))
        for own, is_merged in ((behind, False), (source, True), (behind, True)):
            cursor: Any = ("kv", 0, 1, None)
            while cursor[0] == "kv":
                _, chunk, cursor, _ = own.ask(SnapshotRead("g1", (3, 4), cursor, CHUNK_BYTES))
                target.ask(Load("g1", "kv", chunk, is_merged=is_merged))
        assert target.contents("g1").kv == writer.on_disk.kv


# ---- format 2 ----


def test_old_rows_get_the_checksums_that_new_ones_have(tmp_path: Path) -> None:
    with running(tmp_path / "old", format=2) as old, running(tmp_path / "new") as new:
        writer, expected = fill(old, has_times=False), sums(new, fill(new, has_times=False))
        assert "head_sum" not in [row[0] for row in old.fetch("DESCRIBE state.kv_1")]
        with running(tmp_path / "copy") as copy:
            transfer(old, copy, writer.on_disk.mark)
            old.store.format = lambda: 3
            for state in (old, copy):
                assert scrub(state) == []
                assert state.fetch("SELECT count(head_sum), count(value_sum) FROM state.oplog") == [(3, 3)]
            flush = replace(writer.change(), compared=SumsWanted(0, [0]))
            assert sorted(old.ask(flush).sums or ()) == sorted(copy.ask(flush).sums or ()) == expected


def test_a_write_of_format_3_converts_the_file_before_the_map_arrives(tmp_path: Path) -> None:
    with running(tmp_path / "a", format=2) as source, running(tmp_path / "b", format=2) as target:
        writer = fill(source)
        transfer(source, target, writer.on_disk.mark)
        assert target.records([SMALL]) == [(SMALL, b"v", 3, 1, 9000, 1000)]
        assert not isinstance(target.do(KeysIn("g1", WHOLE, 10)), Failed)
