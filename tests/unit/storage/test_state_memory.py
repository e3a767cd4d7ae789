"""DuckDB's memory: the estimate of its index, and what happens when it runs out."""

import random
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import duckdb
import pyarrow as pa
import pytest

from bus_kv.core.disk import HEAD, NEVER_MS
from bus_kv.core.machine import FlushStalled
from bus_kv.protocol import batch as b
from nodes.kv.index import Index
from nodes.storage.schema import KV_COLUMNS, scalar
from nodes.storage.state import memory
from nodes.storage.state.file import StateFile
from tests.support.slow import slow
from tests.support.state import INCARNATION, State, Writer, puts, tokens

SHAPES: dict[str, tuple[int, Callable[[random.Random, int], bytes]]] = {
    "short": (100_000, lambda chance, _: chance.randbytes(8)),
    "sequential": (100_000, lambda _, i: b"%08d" % i),
    "hex": (50_000, lambda chance, _: chance.randbytes(16).hex().encode()),
    "long": (2000, lambda chance, _: chance.randbytes(4096)),
    "padded with zeros": (10_000, lambda chance, _: chance.randbytes(8).ljust(200, b"\0")),
}
ROUNDING_BYTES = 1 << 20
"""DuckDB allocates each kind of node in blocks of 256 kB."""


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
def test_the_estimate_covers_the_index_of_duckdb(shape: str) -> None:
    (count, make), chance, index = SHAPES[shape], random.Random(1), Index(64)
    keys = tokens(*[make(chance, i) for i in range(count)])
    index.update(dict.fromkeys(keys, HEAD.pack(0, 1, 1, NEVER_MS, 0, 0)))
    with duckdb.connect(config={"threads": 1}) as db:
        db.execute(f"CREATE TABLE kv ({KV_COLUMNS})")
        db.register("keys", pa.table({"key": keys}))
        db.execute("INSERT INTO kv SELECT key, '', 0, 1, 1, NULL FROM keys")
        used = scalar(db, "SELECT memory_usage_bytes FROM duckdb_memory() WHERE tag = 'ART_INDEX'")
    assert used < index.key_memory - index.bytes + ROUNDING_BYTES


def filled(directory: Path, count: int) -> tuple[Writer, list[bytes]]:
    """Write random keys, which take 360 bytes each in DuckDB's index, and stop."""
    chance, writer = random.Random(1), Writer()
    keys = tokens(*[chance.randbytes(200) for _ in range(count)])
    with closing((state := State(directory)).store):
        state.ask(writer.flush(puts(keys)))
    return writer, keys


def short_of_memory(directory: Path, planned_mb: int) -> State:
    state = State(directory, duckdb_memory_mb=0, memory_mb=512)
    state.store.memory.planned_mb = lambda: planned_mb
    state.store._file.limit_memory(planned_mb)
    return state


def deletes(keys: list[bytes]) -> b.Batch:
    return b.Batch(bytes([b.DELETE]) * len(keys), keys)


@pytest.mark.parametrize(("count", "growth"), [(5000, 2), slow(30_000, 1.1)])
def test_a_flush_that_runs_out_of_memory_gets_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int, growth: float
) -> None:
    """In small steps, memory ends at many points of the transaction. After some, DuckDB keeps rows half deleted."""
    monkeypatch.setattr(memory, "GROWTH", growth)
    writer, keys = filled(tmp_path, count)
    state = short_of_memory(tmp_path, planned_mb := count // 2000)
    with closing(state.store):
        state.ask(writer.flush(deletes(keys[::16]), puts(keys[1::16], b"new")))
        assert state.store.memory.mb > planned_mb
        assert state.failures.empty()
    with closing((state := State(tmp_path)).store):
        assert state.contents("g1") == writer.on_disk
        assert state.records(keys[:500]) == sorted(
            (k, *writer.on_disk.kv[k]) for k in keys[:500] if k not in keys[::16]
        )


def test_reopening_the_file_writes_nothing_of_what_is_in_memory(tmp_path: Path) -> None:
    """After a lack of memory, that may be inconsistent."""
    filled(tmp_path, 10)
    with closing(StateFile(tmp_path, INCARNATION, 64)) as file:
        before = file.path.read_bytes()
        file.do(lambda db: db.execute("DELETE FROM state.kv_1"))
        file.reattach()
        assert file.path.read_bytes() == before
        assert file._instance.execute("SELECT count(*) FROM state.kv_1").fetchall() == [(0,)]


def test_a_read_that_runs_out_of_memory_gets_more(tmp_path: Path) -> None:
    _, keys = filled(tmp_path, 10_000)
    state = short_of_memory(tmp_path, 2)
    with closing(state.store):
        assert len(state.records(keys[::50])) == 200
        assert len(state.heads()) == len(keys)


@pytest.mark.slow
def test_a_limit_that_the_operator_has_set_stalls_the_flush_and_damages_nothing(tmp_path: Path) -> None:
    writer, keys = filled(tmp_path, 10_000)
    flush = writer.flush(deletes(keys[::16]))
    with closing((state := State(tmp_path, duckdb_memory_mb=3)).store):
        state.store.submit(flush)
        stalled = state.next_event()
        assert isinstance(stalled, FlushStalled)
        assert "not enough memory" in stalled.reason
    assert state.failures.empty()
    with closing((state := State(tmp_path)).store):
        state.ask(flush)
        assert state.contents("g1") == writer.on_disk
