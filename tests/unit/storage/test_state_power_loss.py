"""The state after a power loss: what it has synced before it answers, and which WAL it repairs."""

import os
import random
from collections.abc import Callable
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import pytest

from bus_kv.core.disk import SaveRecords
from nodes.storage.damage import DiskError
from nodes.storage.log import NodeLog
from nodes.storage.state.file import STATE_NAME, StateFile
from nodes.storage.state.wal import SECTOR_BYTES, DamagedWal, cut_torn_commit
from tests.support.state import INCARNATION, Contents, State, Writer, open_state, puts

WAL = f"{STATE_NAME}.wal"
Spoil = Callable[[bytes, int], bytes]


# ---- a torn commit, and damage ----


@dataclass(frozen=True)
class Written:
    """The files after three flushes, which only the WAL has. The last flush is not confirmed yet."""

    file: bytes
    wal: bytes
    ends: list[int]
    contents: list[Contents]
    """The size of the WAL and the contents after each flush."""

    def save(self, directory: Path, wal: bytes) -> Path:
        (directory / STATE_NAME).write_bytes(self.file)
        (directory / WAL).write_bytes(wal)
        return directory / WAL


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> Written:
    """Each flush has sectors of equal numbers, and sectors of zeros."""
    data = tmp_path_factory.mktemp("written")
    state, writer, ends, contents = State(data), Writer(), [], []
    for n in range(3):
        batch = puts([b"%d-%d" % (n, i) for i in range(150)])
        batch.values = [bytes(2 * SECTOR_BYTES), *batch.values[1:]]
        with patch.object(StateFile, "confirm") if n == 2 else nullcontext():
            state.do(writer.flush(batch))
        ends.append((data / WAL).stat().st_size)
        contents.append(deepcopy(writer.on_disk))
    result = Written((data / STATE_NAME).read_bytes(), (data / WAL).read_bytes(), ends, contents)
    state.store.close()
    return result


def with_hole(wal: bytes, at: int) -> bytes:
    return (wal[:at] + bytes(SECTOR_BYTES) + wal[at + SECTOR_BYTES :])[: len(wal)]


def with_garbage(wal: bytes, at: int) -> bytes:
    return (wal[:at] + random.Random(at).randbytes(SECTOR_BYTES) + wal[at + SECTOR_BYTES :])[: len(wal)]


def with_flipped_bit(wal: bytes, at: int) -> bytes:
    return wal[:at] + bytes([wal[at] ^ 64]) + wal[at + 1 :]


def zeroed(wal: bytes, at: int) -> bytes:
    return wal[:at].ljust(len(wal), b"\0")


def cut_short(wal: bytes, at: int) -> bytes:
    return wal[:at]


@pytest.mark.parametrize("spoil", [with_hole, with_garbage, zeroed, cut_short])
def test_only_the_torn_commit_is_cut_off(written: Written, tmp_path: Path, spoil: Spoil) -> None:
    path, (_, start, end) = tmp_path / WAL, written.ends
    for at in (start, start + 1, start + 9, *range(start + -start % SECTOR_BYTES, end, SECTOR_BYTES), end - 1):
        path.write_bytes(spoil(written.wal, at))
        cut_torn_commit(path, is_confirmed=True)
        assert path.read_bytes() == written.wal[:start]


@pytest.mark.parametrize(("spoil", "at"), [(with_hole, 0), (zeroed, 0), (zeroed, SECTOR_BYTES), (cut_short, 20)])
def test_a_torn_first_commit_leaves_the_checkpoint(written: Written, tmp_path: Path, spoil: Spoil, at: int) -> None:
    written.save(tmp_path, spoil(written.wal[: written.ends[0] // 2], at))
    state = State(tmp_path)
    assert state.contents("g1") == Contents()
    state.store.close()


@pytest.mark.parametrize(("format", "kept"), [(2, 2), (3, 1)])
def test_an_unconfirmed_flush_with_zeros_is_kept_only_in_format_2(
    written: Written, tmp_path: Path, format: int, kept: int
) -> None:
    """Release 0.3.0 relies on such a flush. DuckDB's checksum cannot tell whether it is whole."""
    written.save(tmp_path, written.wal)
    state = State(tmp_path, format=format)
    assert state.contents("g1") == written.contents[kept]
    state.store.close()


def test_a_state_with_a_torn_commit_opens_and_goes_on(written: Written, tmp_path: Path) -> None:
    written.save(tmp_path, with_garbage(written.wal, written.ends[1] + 2 * SECTOR_BYTES))
    state, writer = State(tmp_path), Writer()
    writer.on_disk = deepcopy(written.contents[1])
    assert state.contents("g1") == writer.on_disk
    state.do(writer.flush(puts([b"later"])))
    wal = (tmp_path / WAL).read_bytes()
    state.store.close()
    written.save(tmp_path, wal)
    state = State(tmp_path)
    assert state.contents("g1") == writer.on_disk
    state.store.close()


@pytest.mark.parametrize("spoil", [with_garbage, with_flipped_bit])
def test_a_bad_entry_in_a_confirmed_flush_is_damage(written: Written, tmp_path: Path, spoil: Spoil) -> None:
    path, (start, end, _) = tmp_path / WAL, written.ends
    for at in (*range(start, end - 2 * SECTOR_BYTES, SECTOR_BYTES), start + 5):
        path.write_bytes(damaged := spoil(written.wal[:end], at))
        with pytest.raises(DamagedWal):
            cut_torn_commit(path, is_confirmed=True)
        assert path.read_bytes() == damaged


@pytest.mark.parametrize("flushes", [0, 1])
def test_a_damaged_wal_is_refused_unless_the_log_replaces_it(written: Written, tmp_path: Path, flushes: int) -> None:
    """DuckDB alone would end its replay at this hole, and report nothing."""
    written.save(tmp_path, with_hole(written.wal, [0, *written.ends][flushes]))
    with pytest.raises(DiskError, match=r"is damaged \(its WAL has a bad entry.*--rebuild"):
        open_state(tmp_path)
    open_state(tmp_path, can_replay=lambda _: True).close()


# ---- what is synced ----


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch) -> dict[int, set[str]]:
    """The inodes that Python code has synced. A directory comes with the names that it had at its last fsync."""
    inodes: dict[int, set[str]] = {}
    fsync = os.fsync

    def record(descriptor: int) -> None:
        fsync(descriptor)
        names = os.listdir(descriptor) if os.path.isdir(descriptor) else []
        inodes[os.fstat(descriptor).st_ino] = {*names}

    monkeypatch.setattr(os, "fsync", record)
    return inodes


def test_the_name_of_the_wal_is_durable_when_a_mark_is(tmp_path: Path, synced: dict[int, set[str]]) -> None:
    open_state(tmp_path).close()
    file = StateFile(tmp_path, INCARNATION, 256)
    for group in ("g1", "g2"):
        synced.clear()
        file.clear(group)
        assert WAL in synced[tmp_path.stat().st_ino]
        file.checkpoint()  # it deletes the WAL
    file.close()


def test_what_a_killed_process_has_left_is_synced(
    written: Written, tmp_path: Path, synced: dict[int, set[str]]
) -> None:
    """The process may have died between a write and its fsync, and the next one trims the log up to that write."""
    written.save(tmp_path, written.wal)
    store = open_state(tmp_path)
    assert synced.keys() >= {path.stat().st_ino for path in (tmp_path, tmp_path / STATE_NAME, tmp_path / WAL)}
    store.close()


def test_saved_records_are_durable(tmp_path: Path, synced: dict[int, set[str]]) -> None:
    """Their replica is deleted next."""
    state = State(tmp_path)
    state.do(Writer().flush(puts([b"a"])))
    (name,) = state.ask(SaveRecords("g1", {}))
    path = Path(name)
    assert path.stat().st_ino in synced
    assert path.name in synced[tmp_path.stat().st_ino]
    state.store.close()


def test_a_new_data_directory_is_durable(tmp_path: Path, synced: dict[int, set[str]]) -> None:
    data = tmp_path / "a" / "b" / "c"
    NodeLog(data, "n1").close()
    for path in (data, data.parent, data.parent.parent):
        assert path.name in synced[path.parent.stat().st_ino]
