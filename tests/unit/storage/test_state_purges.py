"""Purges in the state: every reader omits the purged history at once, and a background task deletes it."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pytest

from bus_kv.core.disk import ChangesRead, Drop, Export, HistoryOf, KeptVersions
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.keys import ALL_KEYS
from nodes.storage.state import history, purges
from tests.support.maps import WHOLE
from tests.support.state import State, Writer, puts, tokens, transfer

KEY, OTHER = tokens(b"key", b"other")
LARGE = b"secret" * 1000


def purge(*keys: bytes) -> Batch:
    return Batch(bytes([b.PURGE]) * len(keys), [*keys])


@pytest.fixture
def state(tmp_path: Path) -> Iterator[State]:
    state = State(tmp_path / "node")
    yield state
    state.store.close()


def erase(state: State) -> int:
    """Run a pass of the background task, and return its steps. The flush thread must be idle."""
    eraser, steps = purges.Eraser(state.store._file), 1
    while eraser.step():
        steps += 1
    return steps


def without_tasks(state: State) -> None:
    state.store._tasks = []


def stored(state: State) -> list[tuple[bytes, int]]:
    return state.fetch("SELECT key, seq FROM state.oplog ORDER BY epoch, seq")


def test_readers_omit_purged_rows_before_and_after_they_are_deleted(state: State, tmp_path: Path) -> None:
    writer = Writer()
    without_tasks(state)
    state.ask(writer.flush(puts([KEY], LARGE), puts([OTHER]), purge(KEY)))
    state.ask(writer.flush(puts([KEY], b"secret")))
    state.ask(writer.flush(purge(KEY, KEY), puts([KEY], b"new")))
    expected = [(3, "purge", None), (5, "purge", None), (6, "purge", None), (7, "put", b"new")]

    def check(node: State) -> None:
        assert [row[1:4] for row in node.ask(HistoryOf("g1", KEY, None, 10, 10**6))] == expected[::-1]
        rows = node.ask(ChangesRead("g1", WHOLE, ALL_KEYS, (0, 0), (3, 7), 10, 10**6)).rows
        assert [(row[1], row[3]) for row in rows] == [(2, b"v"), (3, None), (5, None), (6, None), (7, b"new")]
        assert sorted(node.view("oplog", "seq", "value")) == [[row[1], row[3]] for row in rows]
        kept = node.ask(KeptVersions("g1", [(3, 1), (3, 2), (3, 4), (3, 7)]))
        assert sorted(kept) == [(3, 2), (3, 7)]

    check(state)
    learner = State(tmp_path / "learner")
    transfer(state, learner, writer.on_disk.mark)
    check(learner)
    assert learner.fetch("FROM state.pieces") == []
    learner.store.close()

    assert len(stored(state)) == 7
    erase(state)
    state.store._collect()
    check(state)
    assert [seq for _, seq in stored(state)] == [2, 3, 5, 6, 7]
    assert state.fetch("FROM state.purges") == state.fetch("FROM state.pieces") == []


def test_a_pass_reads_only_the_segments_of_its_keys_and_keeps_later_tombstones(
    state: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "RUN_ROWS", 1)
    monkeypatch.setattr(purges, "STEP_ROWS", 1)
    writer, file = Writer(), state.store._file
    without_tasks(state)
    for key in (KEY, OTHER, OTHER, OTHER, OTHER):
        state.ask(writer.flush(puts([key])))
        file.do(history.list_keys)
    state.ask(writer.flush(purge(KEY)))
    eraser = purges.Eraser(file)
    assert eraser.step()
    state.ask(writer.flush(purge(OTHER)))
    assert [eraser.step(), eraser.step()] == [True, False]
    assert state.fetch("SELECT key FROM state.purges") == [(OTHER,)]
    erase(state)
    assert stored(state) == [(KEY, 6), (OTHER, 7)]


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_a_rolled_back_write_that_is_reported_after_the_purge_is_not_stored(state: State, is_forgotten: bool) -> None:
    writer, old = Writer(), Writer()
    old.epoch = 2
    lost = old.flush(puts([KEY], b"secret"), puts([OTHER])).batches
    without_tasks(state)
    state.ask(writer.flush(purge(KEY)))
    erase(state)
    if is_forgotten:
        state.fetch("DELETE FROM state.oplog")
        with state.cursor() as cursor:
            cursor.execute("INSERT INTO state.forgotten VALUES (?, ?, 1, 3, 1, 1000)", [WHOLE[0], OTHER])
    state.ask(replace(writer.flush(puts(tokens(b"later"))), rolled_back=lost))
    assert state.view("oplog", "key", conditions=[("outcome", "==", "rolled_back")]) == [[b"other"]]


def test_a_tombstone_dies_with_its_range(state: State) -> None:
    """A range that is created again may be in a group with lower epochs."""
    writer, again = Writer(), Writer("g2")
    again.epoch = 1
    without_tasks(state)
    state.ask(writer.flush(purge(KEY)))
    state.ask(Drop("g1"))
    state.store._delete_dead()
    state.ask(again.flush(puts([KEY])))
    assert len(state.ask(HistoryOf("g2", KEY, None, 10, 10**6))) == 1


def test_an_export_omits_purged_keys_that_it_has_read_ahead(state: State) -> None:
    writer, names = Writer(), [b"%04d" % i for i in range(1000)]
    state.ask(writer.flush(puts(tokens(*names))))
    first = state.ask(Export("g1", WHOLE, (0, 0), (3, 1000), 2000))
    assert first.after
    state.ask(writer.flush(purge(*tokens(names[-1]))))
    after = b.as_version(first.after)
    rest = state.ask(Export("g1", WHOLE, after, (3, 1000), 10**6, writer.on_disk.mark.purged, [names[-2]]))
    assert pa.ipc.open_stream(rest.rows).read_all()["key"].to_pylist() == names[after[1] : -2]
