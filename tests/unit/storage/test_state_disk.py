"""The state file under faults: killed processes, full disks, damaged and foreign files."""

import errno
import os
import random
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Self, cast

import duckdb
import pytest

import nodes.storage.state.store
from bus_kv.core.disk import Failed, Lookup, Watermark
from nodes.storage.damage import DiskError, DiskFull
from nodes.storage.state.file import Undo, explain, set_aside, undo_unfinished
from tests.support.command import environment
from tests.support.fork import FORK_SERVER
from tests.support.slow import slow
from tests.support.state import RandomWriter, State, Writer, flush_for_ever, flushed_until, open_state, puts

CHECKPOINT_WAL_BYTES = 60_000
CHILD_WITHIN_S = 60.0
FILE = "state.duckdb"
PAGE_BYTES, BLOCK_BYTES, HEADERS_BYTES = 4 << 10, 256 << 10, 12 << 10


def start_child(code: str, *arguments: object) -> subprocess.Popen[str]:
    """Start a process that can be killed or limited. `code` finds the arguments in `args`."""
    prelude = "import sys\nargs = sys.argv[1:]\n"
    return subprocess.Popen(
        [sys.executable, "-c", prelude + code, *map(str, arguments)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env=environment(),
    )


def run_child(code: str, *arguments: object) -> str:
    with start_child(code, *arguments) as child:
        output, _ = child.communicate(timeout=CHILD_WITHIN_S)
    assert child.returncode == 0, output
    return output


# ---- kill -9 ----


@pytest.mark.parametrize("rounds", [2, slow(10)])
def test_a_killed_process_leaves_whole_flushes(tmp_path: Path, rounds: int) -> None:
    randomness = random.Random(os.environ.get("SEED", "kill"))
    data, seed, last = tmp_path / "data", randomness.randrange(1000), 0
    data.mkdir()
    for round in range(rounds):
        acknowledged = max(last, kill_while_it_flushes(data, seed, randomness.randrange(1, 13)))
        # Inspect a copy, so that the next process finds the files as the kill left them.
        copy = tmp_path / f"copy-{round}"
        shutil.copytree(data, copy)
        state = State(copy)
        mark = state.store.marks().get("g1", Watermark())
        last = mark.last
        assert last >= acknowledged
        if last:
            assert state.contents("g1") == flushed_until(seed, mark)
        state.store.close()
        shutil.rmtree(copy)
    assert last > rounds


@pytest.mark.slow
def test_a_start_uses_the_last_checkpoint_if_the_log_can_be_replayed(tmp_path: Path) -> None:
    data = tmp_path / "data"
    acknowledged = kill_while_it_flushes(data, 3, 30)
    assert (data / f"{FILE}.wal").stat().st_size > 0
    copy = tmp_path / "copy"
    shutil.copytree(data, copy)
    reported: list[dict[str, Watermark]] = []

    def can_replay(marks: dict[str, Watermark]) -> bool:
        reported.append(marks)
        return True

    state = State(data, can_replay=can_replay)
    assert reported == [state.store.marks()]
    mark = reported[0]["g1"]
    assert 0 < mark.last < acknowledged
    assert state.contents("g1") == flushed_until(3, mark)
    state.store.close()
    state = State(copy, can_replay=lambda _: False)
    assert state.store.marks()["g1"].last >= acknowledged
    state.store.close()


def test_a_checkpoint_reports_its_positions(tmp_path: Path) -> None:
    state, writer = State(tmp_path, checkpoint_wal_bytes=1), Writer()
    for key in (b"a", b"b"):
        state.do(writer.flush(puts([key])))
        state.wait_checkpointed("g1", writer.on_disk.mark.last)
    state.store.close()


def test_an_idle_store_checkpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The pause after a slow checkpoint does not apply to an idle node."""
    monkeypatch.setattr(nodes.storage.state.store, "CHECKPOINT_PAUSE", 1 << 60)
    monkeypatch.setattr(nodes.storage.state.store, "IDLE_S", 0.01)
    monkeypatch.setattr(nodes.storage.state.store, "CHECKPOINT_IDLE_S", 0.02)
    state, writer = State(tmp_path, checkpoint_wal_bytes=1 << 30), Writer()
    for round in range(2):
        state.do(writer.flush(puts([b"%d %d" % (round, i) for i in range(100)], bytes(1 << 15))))
        state.wait_checkpointed("g1", writer.on_disk.mark.last)
    state.store.close()


def test_few_writes_do_not_checkpoint_a_large_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("CHECKPOINT_PAUSE", 0), ("CHECKPOINT_BYTES_MIN", 1), ("CHECKPOINT_BYTES_PER_KEY", 500)):
        monkeypatch.setattr(nodes.storage.state.store, name, value)
    state, writer, keys = State(tmp_path), Writer(), [b"%d" % i for i in range(1000)]
    state.do(writer.flush(puts(keys, bytes(1000))))
    state.wait_checkpointed("g1", writer.on_disk.mark.last)
    state.do(writer.flush(puts(keys[::100])))
    state.do(writer.flush(puts(keys, bytes(1000))))
    assert state.checkpoints.get(timeout=60) == {"g1": writer.on_disk.mark.last}
    state.store.close()


def test_a_torn_checkpoint_is_undone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """DuckDB rewrites blocks that the last checkpoint still uses, and a kill can tear them."""
    data, before, after = (tmp_path / name for name in ("data", "before", "after"))
    state, writer = State(data), Writer()
    state.do(writer.flush(puts([b"%d" % i for i in range(1000)])))
    state.store.close()

    keep, forget = Undo.keep, Undo.forget

    def keep_and_copy(undo: Undo, db: Any) -> list[int]:
        kept = keep(undo, db)
        shutil.copytree(data, before)
        return kept

    def copy_and_forget(undo: Undo) -> None:
        shutil.copytree(data, after)
        forget(undo)

    monkeypatch.setattr(Undo, "keep", keep_and_copy)
    monkeypatch.setattr(Undo, "forget", copy_and_forget)
    state = State(data)
    state.do(writer.flush(puts([b"%d" % i for i in range(500, 1500)])))
    state.store.close()
    monkeypatch.undo()
    assert {path.name for path in data.iterdir()} == {FILE, f"{FILE}.blocks"}
    shutil.copytree(before, data, dirs_exist_ok=True)
    tear(data / FILE, (after / FILE).read_bytes())
    state = State(data)
    assert state.contents("g1") == writer.on_disk
    state.store.close()
    # Without the undo file, the state is unreadable.
    (before / f"{FILE}.undo").unlink()
    tear(before / FILE, (after / FILE).read_bytes())
    assert "--rebuild" in refusal(before)


def test_a_complete_checkpoint_is_not_undone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Undo, "forget", lambda undo: None)
    state, writer = State(tmp_path), Writer()
    for key in (b"a", b"b"):
        state.do(writer.flush(puts([key])))
        state.store.close()
        assert (tmp_path / f"{FILE}.undo").exists()
        state = State(tmp_path)
        assert state.contents("g1") == writer.on_disk
    state.store.close()


def test_a_checkpoint_is_postponed_without_space_for_the_undo_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keep = Undo.keep

    def fail(undo: Undo, db: Any) -> None:
        monkeypatch.setattr(Undo, "keep", keep)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(nodes.storage.state.store, "CHECKPOINT_RETRY_S", 0.0)
    monkeypatch.setattr(nodes.storage.state.store, "IDLE_S", 0.01)
    state, writer = State(tmp_path, checkpoint_wal_bytes=1), Writer()
    state.do(writer.flush(puts([b"a"])))
    state.wait_checkpointed("g1", writer.on_disk.mark.last)
    monkeypatch.setattr(Undo, "keep", fail)
    state.do(writer.flush(puts([b"b"])))
    state.wait_checkpointed("g1", writer.on_disk.mark.last)
    state.store.close()
    assert state.failures.empty()


def test_a_disk_that_fails_before_a_checkpoint_ends_the_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(undo: Undo, db: Any) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    state = State(tmp_path, checkpoint_wal_bytes=1)
    state.do(Writer().flush(puts([b"a"])))
    monkeypatch.setattr(Undo, "keep", fail)
    state.store.submit(Writer("g2").flush(puts([b"b"])))
    assert "Input/output error" in str(state.failures.get(timeout=CHILD_WITHIN_S))
    state.store.close()


def test_every_block_that_a_checkpoint_overwrites_is_kept(tmp_path: Path) -> None:
    path, blocks = tmp_path / FILE, [bytes([i]) * BLOCK_BYTES for i in range(4)]
    whole = bytes(HEADERS_BYTES) + b"".join(blocks)
    path.write_bytes(whole)
    undo = Undo(path)
    undo.keep(cast("Any", MetadataOf([1, 3, 9])))
    path.write_bytes(bytes(HEADERS_BYTES) + b"".join([blocks[0], bytes(9), blocks[2]]))
    undo_unfinished(path)
    undo.close()
    content = path.read_bytes()
    assert content[: HEADERS_BYTES + BLOCK_BYTES] == whole[: HEADERS_BYTES + BLOCK_BYTES]
    places = [HEADERS_BYTES + i * BLOCK_BYTES for i in (1, 3)]
    assert [content[at : at + BLOCK_BYTES] for at in places] == [blocks[1], blocks[3]]


class MetadataOf:
    """A fake DuckDB connection that lists metadata blocks."""

    def __init__(self, block_ids: list[int]) -> None:
        self._rows = [(id,) for id in block_ids]

    def execute(self, _: str) -> Self:
        return self

    def fetchall(self) -> list[tuple[int]]:
        return self._rows


def test_a_full_disk_leaves_no_partial_undo_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    (tmp_path / FILE).write_bytes(bytes(HEADERS_BYTES))
    undo = Undo(tmp_path / FILE)
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="No space"):
        undo.keep(cast("Any", MetadataOf([])))
    undo.close()
    assert [path.name for path in tmp_path.iterdir()] == [FILE]


def test_only_the_store_makes_checkpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A checkpoint that DuckDB made on closing would have no undo file."""
    state, writer = State(tmp_path), Writer()
    state.do(writer.flush(puts([b"a"])))
    monkeypatch.setattr(state.store, "_checkpoint", lambda: None)
    state.do(writer.flush(puts([b"b"])))
    before = (tmp_path / FILE).read_bytes()
    state.store.close()
    assert (tmp_path / FILE).read_bytes() == before
    assert (tmp_path / f"{FILE}.wal").stat().st_size > 0
    state = State(tmp_path)
    assert state.contents("g1") == writer.on_disk
    state.store.close()


@pytest.mark.slow
def test_the_file_of_a_running_node_is_locked(tmp_path: Path) -> None:
    """The lock survives checkpoints, for which the node reads the file directly."""
    code = "import duckdb; duckdb.connect(args[0])"
    state, writer = State(tmp_path, checkpoint_wal_bytes=1), Writer()
    for key in (b"a", b"b"):
        state.do(writer.flush(puts([key])))
        state.wait_checkpointed("g1", writer.on_disk.mark.last)
        with start_child(code, tmp_path / FILE) as child:
            output, _ = child.communicate(timeout=CHILD_WITHIN_S)
        assert "Could not set lock" in output
    state.store.close()
    assert run_child(code, tmp_path / FILE) == ""


def tear(path: Path, after: bytes) -> None:
    """Simulate a kill after the first page of each block was written."""
    content = bytearray(path.read_bytes())
    for at in range(HEADERS_BYTES, len(content), BLOCK_BYTES):
        content[at : at + PAGE_BYTES] = after[at : at + PAGE_BYTES]
    path.write_bytes(content)


def kill_while_it_flushes(data: Path, seed: int, flushes: int) -> int:
    """Kill a process after this many flushes. Return its last acknowledged seq."""
    ours, theirs = FORK_SERVER.Pipe(duplex=False)
    arguments = (data, seed, CHECKPOINT_WAL_BYTES, theirs)
    child = FORK_SERVER.Process(target=flush_for_ever, args=arguments, daemon=True)
    with theirs:
        child.start()
    acknowledged: list[int] = [ours.recv() for _ in range(flushes)]
    child.kill()
    child.join()
    assert child.exitcode == -signal.SIGKILL
    with ours, suppress(EOFError):
        while True:
            acknowledged.append(ours.recv())
    return max(acknowledged, default=0)


# ---- a full disk ----

LIMITED = """
import logging, resource
from pathlib import Path
from bus_kv.core.disk import Answered
from bus_kv.core.machine import FlushStalled
from tests.support.state import State, Writer, puts
import nodes.storage.state.store

logging.disable()
nodes.storage.state.store.CHECKPOINT_RETRY_S = 0.0
state = State(Path(args[0]), checkpoint_wal_bytes=int(args[1]))
writer = Writer()
state.do(writer.flush(puts([b"first"])))
unlimited = resource.getrlimit(resource.RLIMIT_FSIZE)
resource.setrlimit(resource.RLIMIT_FSIZE, (state.store.path.stat().st_size + 1_000_000, unlimited[1]))
for n in range(1000):
    done = len(writer.on_disk.kv)
    state.store.submit(writer.flush(puts([b"%d-%d" % (n, i) for i in range(100)], b"v" * 500)))
    event = state.next_event()
    if isinstance(event, FlushStalled):
        break
assert "no space left" in event.reason, event
assert state.store.marks()["g1"].keys == done
"""

GOES_ON = """
assert len(state.heads()) == done
resource.setrlimit(resource.RLIMIT_FSIZE, unlimited)
assert state.next_event() == FlushStalled("")
assert isinstance(state.next_event(), Answered)
state.do(writer.flush(puts([b"last"])))
assert state.contents("g1") == writer.on_disk
assert state.failures.empty()
state.store.close()
state = State(Path(args[0]))
assert state.contents("g1") == writer.on_disk
state.store.close()
"""


@pytest.mark.parametrize(
    "checkpoint_wal_bytes", [pytest.param(1 << 30, id="in the log"), slow(1 << 19, id="in the checkpoint")]
)
@pytest.mark.slow
def test_a_flush_waits_for_space(tmp_path: Path, checkpoint_wal_bytes: int) -> None:
    run_child(LIMITED + GOES_ON, tmp_path, checkpoint_wal_bytes)


@pytest.mark.slow
def test_a_node_can_stop_while_the_disk_is_full(tmp_path: Path) -> None:
    run_child(LIMITED + "state.store.close()", tmp_path, 1 << 30)
    state = State(tmp_path)
    assert state.failures.empty()
    assert state.records([b"0-0"])
    state.store.close()


@pytest.mark.slow
def test_a_process_exits_silently(tmp_path: Path) -> None:
    code = """
from pathlib import Path
from tests.support.state import State, Writer, puts
state = State(Path(args[0]))
state.do(Writer().flush(puts([b"k"])))
state.store.close()
"""
    assert run_child(code, tmp_path) == ""


# ---- an invalidated attachment ----


def test_the_file_is_reattached_after_a_failed_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state, writer = State(tmp_path, checkpoint_wal_bytes=1), Writer()
    state.do(writer.flush(puts([b"a"])))
    file = state.store._file

    def fail() -> None:
        raise duckdb.IOException("Checkpoint failed, the database has been invalidated")

    monkeypatch.setattr(file, "checkpoint", fail)
    state.do(writer.flush(puts([b"b"])))
    monkeypatch.undo()
    state.do(writer.flush(puts([b"c"])))
    assert state.contents("g1") == writer.on_disk
    state.store.close()
    assert state.failures.empty()


def test_a_checkpoint_that_failed_in_a_block_is_undone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state, writer = State(tmp_path / "data", checkpoint_wal_bytes=1), Writer()
    state.do(writer.flush(puts([b"a"])))
    state.wait_checkpointed("g1", writer.on_disk.mark.last)
    file, path = state.store._file, tmp_path / "data" / FILE

    def fail() -> None:
        monkeypatch.undo()
        file._undo.keep(file._instance)
        metadata = "SELECT block_id FROM pragma_metadata_info('state')"
        ids = [id for (id,) in file._instance.execute(metadata).fetchall()]
        file._instance.execute("DETACH state")
        with path.open("r+b") as torn:
            for id in ids:
                torn.seek(HEADERS_BYTES + id * BLOCK_BYTES)
                torn.write(bytes(PAGE_BYTES))
        raise duckdb.IOException("Checkpoint failed, the database has been invalidated")

    monkeypatch.setattr(file, "checkpoint", fail)
    state.do(writer.flush(puts([b"b"])))
    state.do(writer.flush(puts([b"c"])))
    assert state.contents("g1") == writer.on_disk
    state.store.close()
    assert state.failures.empty()


def test_a_failed_but_durable_flush_is_not_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state, writer = State(tmp_path), Writer()
    state.do(writer.flush(puts([b"a"])))
    write = state.store._writer.write

    def write_and_fail(*arguments: Any) -> None:
        monkeypatch.undo()
        write(*arguments)
        raise duckdb.FatalException("database has been invalidated")

    monkeypatch.setattr(state.store._writer, "write", write_and_fail)
    state.do(writer.flush(puts([b"b"], client="c", numbers=range(1))))
    assert state.contents("g1") == writer.on_disk
    state.store.close()
    assert state.failures.empty()


# ---- damaged and foreign files ----


@pytest.fixture
def stopped(tmp_path: Path) -> Path:
    """Return the directory of a stopped node with some keys."""
    state, writer = State(tmp_path), RandomWriter(seed=5)
    for _ in range(5):
        state.do(writer.next_flush())
    state.store.close()
    return tmp_path


def refusal(directory: Path, **options: Any) -> str:
    with pytest.raises(DiskError) as refused:
        open_state(directory, **options)
    assert str(directory / FILE) in str(refused.value)
    assert "\n" not in str(refused.value)
    return str(refused.value)


def change_meta(directory: Path, name: str, value: str) -> None:
    with duckdb.connect(directory / FILE) as db:
        db.execute("UPDATE meta SET value = ? WHERE name = ?", [value, name])


def as_garbage(path: Path) -> None:
    path.write_bytes(b"garbage " * 100_000)


@pytest.mark.slow
def test_a_truncated_file_stops_the_node(tmp_path: Path) -> None:
    state, writer = State(tmp_path), Writer()
    batch = puts([b"%d" % i for i in range(20_000)])
    batch.values = [random.Random(i).randbytes(100) for i in range(20_000)]
    state.do(writer.flush(batch))
    state.store.close()
    os.truncate(tmp_path / FILE, 3 * BLOCK_BYTES)
    (message,) = messages_of(tmp_path, batch.keys)[:1]
    assert "--rebuild" in message


def as_empty(path: Path) -> None:
    path.write_bytes(b"")


def without_tables(path: Path) -> None:
    path.unlink()
    duckdb.connect(path).close()


@pytest.mark.parametrize("spoil", [as_garbage, as_empty, without_tables])
def test_a_damaged_file_is_refused(stopped: Path, spoil: Callable[[Path], None]) -> None:
    spoil(stopped / FILE)
    message = refusal(stopped)
    assert "damaged" in message
    assert "--rebuild" in message


def test_a_wal_without_its_file_is_refused(stopped: Path) -> None:
    (stopped / FILE).rename(stopped / f"{FILE}.wal")
    assert "--rebuild" in refusal(stopped)


@pytest.mark.parametrize(
    "error",
    [
        duckdb.OutOfMemoryException("could not allocate block"),
        duckdb.TransactionException(
            "TransactionContext Error: Failed to commit: failed to pin block of size 256.0 KiB"
        ),
        duckdb.TransactionException("Failed to commit: could not allocate block of size 256.0 KiB (63.9 MiB/63.8 MiB)"),
        duckdb.FatalException("Failed to create checkpoint because of error: Allocation failure"),
        duckdb.IOException("Failure while replaying WAL file:\nOut of Memory Error: failed to offload data block"),
        duckdb.Error("std::bad_alloc"),
    ],
)
def test_lack_of_memory_is_not_reported_as_damage(tmp_path: Path, error: duckdb.Error) -> None:
    problem = explain(tmp_path / FILE, error)
    assert isinstance(problem, DiskFull)
    assert "not enough memory" in str(problem)


def test_an_unknown_error_is_not_reported_as_damage(tmp_path: Path) -> None:
    message = str(explain(tmp_path / FILE, duckdb.TransactionException("Conflict on tuple deletion!")))
    assert "damaged" not in message
    assert "restart the node" in message


def test_the_state_of_another_log_is_refused(stopped: Path) -> None:
    message = refusal(stopped, incarnation="another")
    assert "belongs to another log" in message
    assert "--rebuild" in message


def test_leftovers_of_a_killed_process_are_removed(stopped: Path) -> None:
    (stopped / f"{FILE}.new").write_bytes(b"half")
    (stopped / "state.tmp").mkdir()
    open_state(stopped).close()
    assert {path.name for path in stopped.iterdir()} == {FILE, f"{FILE}.blocks"}


def test_a_damaged_file_is_set_aside_and_recreated(stopped: Path) -> None:
    as_garbage(stopped / FILE)
    for suffix in ("wal", "undo"):
        (stopped / f"{FILE}.{suffix}").write_bytes(b"more")
    assert set_aside(stopped) == stopped / f"{FILE}.1.damaged"
    names = {path.name for path in stopped.iterdir()}
    aside = f"{FILE}.1.damaged"
    assert names == {aside, f"{aside}.wal", f"{aside}.undo", f"{aside}.blocks"}
    state = State(stopped)
    assert state.store.marks() == {}
    state.do(Writer().flush(puts([b"k"])))
    state.store.close()
    assert set_aside(stopped) == stopped / f"{FILE}.2.damaged"
    assert set_aside(stopped) is None


@pytest.mark.slow
def test_corrupt_bytes_stop_the_node(tmp_path: Path) -> None:
    """Damage is detected at the latest when the bytes are read."""
    data, values, writer = tmp_path / "data", random.Random(1), Writer()
    state = State(data)
    for n in range(3):
        batch = puts([b"%d-%d" % (n, i) for i in range(400)])
        batch.values = [values.randbytes(800) for _ in batch.keys]
        state.do(writer.flush(batch))
    state.store.close()
    messages = []
    for at in range(HEADERS_BYTES, (data / FILE).stat().st_size, BLOCK_BYTES):
        copy = tmp_path / f"copy-{at}"
        shutil.copytree(data, copy)
        flip_bit(copy / FILE, at + BLOCK_BYTES // 4)
        messages += messages_of(copy, [*writer.on_disk.kv])
    assert len(messages) > 2
    assert all("--rebuild" in message for message in messages)


def flip_bit(path: Path, at: int) -> None:
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


def messages_of(directory: Path, keys: list[bytes]) -> list[str]:
    """Return the error with which a node fails to start or to read all keys."""
    try:
        state = State(directory)
    except DiskError as error:
        return [str(error)]
    answer = state.do(Lookup("g1", [], keys))
    assert isinstance(answer, Failed) or len(answer) == len(keys)
    state.store.close()
    return [str(error) for error in state.failures.queue]
