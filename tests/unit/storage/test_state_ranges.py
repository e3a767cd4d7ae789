"""Ranges in the state: lost rows are hidden and then deleted, and rows are attributed to their shards."""

import queue
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import duckdb
import pytest

from bus_kv.core.disk import SaveRecords, ShardBounds
from bus_kv.protocol.ranges import ALL_TOKENS, Ranges, position_of, prefix_of
from bus_kv.tools.load.files import FileFormat, Position
from bus_kv.tools.load.rows import Shape, chunks, open_rows
from nodes.storage.state import file as state_file
from nodes.storage.state.file import StateFile
from nodes.storage.state.views import COMPARISONS
from tests.support.maps import PREFIX
from tests.support.state import ANSWER_WITHIN_S, State, Writer, puts, tokens, transfer

KEYS = [b"%03d" % n for n in range(200)]
ONE_RANGE = Ranges(tokens(b"050", b"150"))
MANY_RANGES = Ranges(tokens(*KEYS))
HASHED = prefix_of(2, "hash")


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[State]:
    """Start a store that deletes nothing in the background."""
    monkeypatch.setattr(state_file, "SLICE_ROWS", 30)
    state = State(tmp_path)
    state.store._tasks.clear()
    yield state
    state.store.close()
    assert state.failures.empty()


def lose(state: State, lost: Ranges) -> Writer:
    """Half of the keys are lost, some in the flush that writes them."""
    writer = Writer()
    first = puts(tokens(*KEYS[:120]), client="c", numbers=range(120))
    state.do(writer.flush(first, expires_at=9000))
    reported = state.ask(writer.change(puts(tokens(*KEYS[120:])), lose=lost))
    assert reported.mark == replace(writer.on_disk.mark, keys=100, data_bytes=400)
    return writer


@pytest.mark.parametrize("lost", [ONE_RANGE, MANY_RANGES], ids=["one", "many"])
def test_dead_rows_are_invisible(state: State, lost: Ranges) -> None:
    writer = lose(state, lost)
    left = sorted(writer.on_disk.kv)
    assert [head[0] for head in state.heads()] == left
    for view in ("kv", "oplog"):
        assert sorted(PREFIX + key for (key,) in state.view(view, "key")) == left
        assert state.view(view, "key", conditions=[("key", "==", b"050")]) == []
    (path,) = state.ask(SaveRecords("g1", {}))
    assert tokens(*saved_in(path)) == left
    flush = writer.flush(puts(left[:1]))
    miscounted = replace(flush, mark=replace(flush.mark, keys=7, data_bytes=7), recount=True)
    assert state.ask(miscounted).mark == flush.mark
    assert len(state.fetch("FROM state.kv_1")) == 200, "the dead rows were there all the time"


def test_a_range_that_is_gained_again_begins_empty(state: State) -> None:
    writer, part = lose(state, ONE_RANGE), Ranges(tokens(b"050", b"100"))
    state.do(writer.change(gain=part))
    assert state.store._file.layout.dead == {1: ONE_RANGE - part}
    assert state.records(tokens(*KEYS[50:100])) == []
    state.do(writer.flush(puts(tokens(b"060"), b"new")))
    state.do(writer.change(gain=ONE_RANGE))
    assert state.contents("g1") == writer.on_disk


@pytest.mark.slow
def test_dead_rows_leave_the_disk_despite_a_restart_and_a_full_disk(
    state: State, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = Writer("g2")
    state.do(other.flush(puts(tokens(*KEYS))))
    writer = lose(state, ONE_RANGE)
    state.store.close()
    dead: queue.Queue[Ranges] = queue.Queue()
    original, failures = StateFile.delete_dead, [duckdb.IOException("No space left on device")]

    def delete_dead(file: StateFile, tablespace: int, ranges: Ranges) -> None:
        if failures:
            raise failures.pop()
        original(file, tablespace, ranges)
        dead.put(file.layout.dead[tablespace])

    monkeypatch.setattr(StateFile, "delete_dead", delete_dead)
    monkeypatch.setattr("nodes.storage.state.store.TASK_RETRY_S", 0.0)
    state.store = State(tmp_path).store
    slices = 1
    while dead.get(timeout=ANSWER_WITHIN_S):
        slices += 1
    assert slices == 7, "100 records and 100 operations, 30 at a time"
    assert (state.contents("g1"), state.contents("g2")) == (writer.on_disk, other.on_disk)


def test_a_snapshot_brings_no_dead_rows(state: State, tmp_path: Path) -> None:
    writer, copy = lose(state, ONE_RANGE), State(tmp_path / "copy")
    transfer(state, copy, writer.on_disk.mark)
    assert copy.contents("g1") == writer.on_disk
    copy.store.close()


def two_keyspaces(state: State) -> dict[bytes, bytes]:
    """Token -> key."""
    keys = {PREFIX + key: key for key in KEYS} | {HASHED + position_of("hash", k): k for k in KEYS}
    state.do(Writer(ranges=ALL_TOKENS).flush(puts(keys)))
    return keys


@pytest.mark.parametrize("step", [40, 1], ids=["few", "many"])
@pytest.mark.slow
def test_rows_are_listed_by_shard(state: State, step: int) -> None:
    keys = two_keyspaces(state)
    shards = [
        ShardBounds(start, end, "default" if start < HASHED else "users", f"s{n}")
        for n, (start, end) in enumerate(pairwise(sorted(keys)[::step]))
        if n % 4 != 3 and start[:4] == end[:4]
    ]
    inside = {shard: [t for t in keys if shard.start <= t < shard.end] for shard in shards}
    constants: dict[str, Any] = {"keyspace": "users", "shard": "s1", "key": b"041", "group_id": "g1"}
    rows: list[Any] = sorted([s.keyspace, s.shard, keys[t], "g1"] for s in shards for t in inside[s])
    for view in ("kv", "oplog"):
        for at, (column, constant) in enumerate(constants.items()):
            for sign, holds in COMPARISONS.items():
                reported = state.view(view, *constants, conditions=[(column, sign, constant)], shards=shards)
                assert sorted(reported) == [row for row in rows if holds(row[at], constant)]


def test_each_keyspace_is_saved_as_rows_that_can_be_loaded(state: State) -> None:
    two_keyspaces(state)
    paths = state.ask(SaveRecords("g1", {PREFIX: "default", prefix_of(9, "range"): "empty"}))
    assert [Path(path).name for path in paths] == ["g1-default-3-400.parquet", "g1-2-3-400.parquet"]
    assert [*map(saved_in, paths)] == [dict.fromkeys(KEYS, b"v")] * 2


def saved_in(path: str) -> dict[bytes, bytes]:
    with open(path, "rb") as stream:
        rows = open_rows(stream, FileFormat.PARQUET, None)
        (chunk,) = chunks(rows, Shape(value_bytes_max=9), Position(0, 0), skip_bad=False)
    return dict(sorted(chunk.by_ttl()[None]))
