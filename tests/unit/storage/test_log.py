"""The log on disk: appends, trims, reads and the stored map."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from bus_kv.core.disk import Append, EntryRow, LogRead, ReplicaRow, Trim
from bus_kv.core.machine import AppendCompleted
from bus_kv.protocol.batch import Sizes
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.format import FORMAT, FORMAT_OLDEST
from nodes.storage import log as log_module
from nodes.storage.damage import DamagedFiles, DiskError
from nodes.storage.log import LOG_NAME, NodeLog, check_log
from tests.support.command import DEADLINE_S
from tests.support.log import Log


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Log]:
    log = Log(tmp_path)
    yield log
    log.log.close()
    assert [event for event in log.events.queue if not isinstance(event, AppendCompleted)] == []


def test_an_empty_append_completes(log: Log) -> None:
    """A repeated seal waits for the log without adding rows."""
    log.append(1)
    log.until_completed(1)
    log.append(2, EntryRow("g1", 1, 1, b"x"))
    log.append(3)
    log.until_completed(3)
    assert log.log.end("g1") == 1


def test_trimmed_entries_are_deleted_during_appends(log: Log) -> None:
    """Each trim deletes more than was added, so the backlog disappears."""
    log.append(1, *(EntryRow("g1", i, 1, b"x") for i in range(1, 201)))
    log.until_completed(1)
    log.log.trim(Trim("g1", 150))
    for ticket in range(2, 100):
        log.append(ticket, EntryRow("g1", 199 + ticket, 1, b"x"))
        log.until_completed(ticket)
    log.log.close()
    log.log = NodeLog(log.log.path.parent, "n1")
    assert [row.last for row in log.log.entries("g1")] == [*range(151, 299)]


def test_deleted_pages_are_not_overwritten(log: Log, tmp_path: Path) -> None:
    """Some builds of SQLite overwrite deleted pages by default."""
    wal, entry_bytes, count = tmp_path / f"{LOG_NAME}-wal", 32 << 10, 40
    for seq in range(1, count + 1):
        log.append(seq, EntryRow("g1", seq, 1, bytes(entry_bytes)))
        log.until_completed(seq)
    before = wal.stat().st_size
    assert before > count * entry_bytes
    log.log.trim(Trim("g1", count))
    for seq in range(count + 1, 2 * count + 1):
        log.append(seq, EntryRow("g1", seq, 1, b"x"))
        log.until_completed(seq)
    log.log.read(LogRead("g1", (1, 2 * count), 1))  # runs after the last trim
    log.events.get(timeout=DEADLINE_S)
    with sqlite3.connect(tmp_path / LOG_NAME) as reader:
        assert reader.execute("SELECT min(last) FROM entries").fetchone() == (count + 1,)
    reader.close()
    assert wal.stat().st_size - before < count * entry_bytes


@pytest.mark.parametrize("kind", ["", "WITHOUT ROWID"], ids=["new", "created by 0.3.0"])
def test_a_flipped_bit_in_a_key_does_not_hide_the_later_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """The last entry is intact, so the end marker sees no loss. The node would vote with a part of its log."""
    monkeypatch.setattr(log_module, "_SCHEMA", log_module._SCHEMA.replace("last)\n)", f"last)) {kind}"))
    log, path = Log(tmp_path), tmp_path / LOG_NAME
    entries = [EntryRow("g1", seq, 1, b"x") for seq in range(1, 101)]
    log.log.append(Append(ticket=1, entries=[*entries], replicas=[ReplicaRow("g1", 1, "", 1, {}, 0)]))
    log.until_completed(1)
    log.log.close()
    path.write_bytes(path.read_bytes().replace(b"g1%c" % 60, b"g3%c" % 60))

    with closing(NodeLog(tmp_path, "n1")) as reopened:
        for reader in (reopened.entries("g1"), reopened.entries("g1", after=58), check_log(path)):
            with pytest.raises(DamagedFiles):
                list(reader)


def test_an_append_during_a_scrub_is_no_damage(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    log.log.append(Append(ticket=1, entries=[EntryRow("g1", 1, 1, b"x")], replicas=[ReplicaRow("g1", 1, "", 1, {}, 0)]))
    log.until_completed(1)
    steps, read_end = check_log(log.log.path), log_module._read_end
    next(steps)

    def read_end_after_an_append(db: sqlite3.Connection, group: str) -> int:
        log.append(2, EntryRow("g1", 2, 1, b"x"))
        log.until_completed(2)
        return read_end(db, group)

    with monkeypatch.context() as patch:
        patch.setattr(log_module, "_read_end", read_end_after_an_append)
        assert [*steps] == []
    assert log.log.end("g1") == 2


def shard_map(version: int, **epochs: int) -> dict[str, Any]:
    shards = {id: {"epoch": epoch} for id, epoch in epochs.items()}
    return {"map_version": version, "format": FORMAT, "shards": shards}


def map_after(directory: Path, *changes: dict[str, Any]) -> Any:
    """Store these changes, reopen the log, and return its map."""
    log = Log(directory)
    for ticket, change in enumerate(changes, 1):
        log.log.append(Append(ticket, [], [], change))
    log.until_completed(len(changes))
    log.log.close()
    again = NodeLog(directory, "n1")
    map = again.map()
    again.close()
    return map


def test_the_map_is_remembered_change_by_change(tmp_path: Path) -> None:
    gone = {**shard_map(2), "shards": {"s2": None, "s3": {"epoch": 2}}}
    assert map_after(tmp_path, shard_map(1, s1=1, s2=1), gone) == shard_map(2, s1=1, s3=2)


def test_a_map_raises_the_format_of_the_directory_and_never_lowers_it(tmp_path: Path) -> None:
    with pytest.raises(DiskError, match=f"has format {FORMAT + 1}"):
        map_after(tmp_path, {**shard_map(1), "format": FORMAT + 1}, shard_map(2))


def test_a_directory_of_too_old_a_format_is_used_only_if_it_has_stored_nothing(tmp_path: Path) -> None:
    """The previous release gives a new directory its own oldest format, until the first map."""

    def execute(statement: str) -> list[Any]:
        with closing(sqlite3.connect(tmp_path / LOG_NAME, isolation_level=None)) as db:
            return db.execute(statement).fetchall()

    lower = f"UPDATE meta SET value = {FORMAT_OLDEST - 1} WHERE name = 'format'"
    NodeLog(tmp_path, "n1").close()
    execute(lower)
    NodeLog(tmp_path, "n1").close()
    assert execute("SELECT value FROM meta WHERE name = 'format'") == [(str(FORMAT_OLDEST),)]
    map_after(tmp_path, shard_map(1))
    execute(lower)
    with pytest.raises(DiskError, match=f"needs at least format {FORMAT_OLDEST}: install release"):
        NodeLog(tmp_path, "n1")


def test_a_read_of_many_small_entries_fits_into_one_message(log: Log) -> None:
    """Otherwise a replica that missed a megabyte of small entries could never catch up."""
    sizes = Sizes(1 << 20)
    log.append(1, *(EntryRow("g1", i, 1, b"x" * 60) for i in range(1, 20_001)))
    log.until_completed(1)
    log.log.read(LogRead("g1", (0, 0), sizes.entry))
    answer = log.events.get(timeout=DEADLINE_S)
    _, rows = answer.result
    assert len(rows) > 10_000
    assert len(encode_cbor({"entries": [row.body for row in rows]})) <= sizes.message
