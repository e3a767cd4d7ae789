"""A flush reuses the plans of earlier ones. None of their rows, numbers or tables may come with a plan."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import duckdb
import pytest

from nodes.storage.schema import scalar
from nodes.storage.state import prepared
from nodes.storage.state.file import StateFile
from nodes.storage.state.flush import FlushWriter
from tests.support.maps import WHOLE
from tests.support.state import INCARNATION, RandomWriter, State, Writer, puts, tokens


@pytest.fixture
def file(tmp_path: Path) -> Iterator[StateFile]:
    with closing(StateFile(tmp_path, INCARNATION, memory_mb=256)) as file:
        file.clear("g1")
        file.gain("g1", 1, WHOLE)
        yield file


def plans_of(flushes: FlushWriter) -> int:
    return scalar(flushes._cursor, "SELECT count(*) FROM duckdb_prepared_statements()")


def test_neither_flushes_nor_new_layouts_add_up_plans(file: StateFile) -> None:
    writer, counts = Writer(), set[int]()
    with closing(FlushWriter(file)) as flushes:
        for i in range(4):
            if i == 2:
                file.add_checksums()
            flushes.write(writer.flush(puts(tokens(b"%d" % i)), time_ms=1000 + i))
            counts.add(plans_of(flushes))
    assert len(counts) == 1
    assert 0 not in counts


def test_flushes_go_on_after_a_failure_and_in_a_reopened_file(file: StateFile) -> None:
    writer = Writer()
    with closing(FlushWriter(file)) as flushes, file.cursor() as db:
        flushes.write(writer.flush(puts(tokens(b"a"))))
        with pytest.raises(duckdb.ConstraintException):
            flushes.write(Writer().flush(puts(tokens(b"x", b"a"))))
        flushes.write(writer.flush(puts(tokens(b"b")), time_ms=2000))
        file.reattach()
        flushes.write(writer.flush(puts(tokens(b"c", b"d")), time_ms=3000))
        file.reattach()
        assert scalar(db, "SELECT list(key ORDER BY seq) FROM state.kv_1") == tokens(b"a", b"b", b"c", b"d")
        segments = db.execute("SELECT seq, time_ms, written FROM state.lots ORDER BY lot").fetchall()
        assert segments == [(1, 1000, 1), (2, 2000, 1), (4, 3000, 2)]


def test_flushes_need_no_room_for_plans(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prepared, "TEXT_CHARS_MAX", 0)
    state, writer = State(tmp_path), RandomWriter(seed=1)
    with closing(state.store):
        for _ in range(3):
            state.do(writer.next_flush())
        assert state.contents("g1") == writer.on_disk
        assert plans_of(state.store._writer) == 0
