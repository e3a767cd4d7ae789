"""A log that has forgotten its end opens with amnesia, and no other log does (R16)."""

import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from bus_kv.core.disk import Append, EntryRow, ReplicaRow, Trim, Truncation
from bus_kv.protocol.amnesia import AMNESIA_FORMAT, AmnesiaByGroup
from nodes.storage.damage import DiskError
from nodes.storage.end_marker import MARKER_NAME, SLOT_BYTES, read_marker
from nodes.storage.log import LOG_NAME, NodeLog
from tests.support.damage import LOG_DAMAGE, flip, hide_replica
from tests.support.log import Log

END = (1, 40)


class Written(Log):
    """A log with the entries 1 to 20 of g1 in its main file, and 21 to 40 in its WAL."""

    def __init__(self, directory: Path, format: int = AMNESIA_FORMAT) -> None:
        self._ticket = 0
        for first in (1, 21):
            super().__init__(directory)
            if first == 1:
                self.commit(Append(0, [], [ReplicaRow("g1", 1, "a", 0, {})], {"format": format, "shards": {}}))
            for seq in range(first, first + 20):
                self.commit(Append(0, [EntryRow("g1", seq, 1, b"x" * 100)], []))
            if first == 1:
                self.log.close()

    def commit(self, append: Append) -> None:
        self._ticket = append.ticket = self._ticket + 1
        self.log.append(append)
        self.until_completed(append.ticket)

    def killed(self, name: str = "killed") -> Path:
        """Return the files that a kill would leave now."""
        directory = self.log.path.parent
        return shutil.copytree(directory, directory.parent / name, ignore=shutil.ignore_patterns("*-shm"))


@pytest.fixture
def killed(tmp_path: Path) -> Path:
    written = Written(tmp_path / "data")
    with closing(written.log):
        return written.killed()


def amnesia_of(directory: Path) -> AmnesiaByGroup:
    with closing(NodeLog(directory, "n1")) as log:
        return log.amnesia


def test_a_kill_is_no_amnesia(killed: Path) -> None:
    assert [amnesia_of(killed), amnesia_of(killed)] == [{}, {}]


@pytest.mark.parametrize("damage", LOG_DAMAGE.values(), ids=LOG_DAMAGE)
def test_a_lost_end_is_amnesia_that_outlasts_restarts(killed: Path, damage: Callable[[Path], object]) -> None:
    damage(killed)
    assert [amnesia_of(killed), amnesia_of(killed)] == [{"g1": END}] * 2


def test_the_machine_ends_the_amnesia(killed: Path) -> None:
    LOG_DAMAGE["truncated WAL"](killed)
    log = Log(killed)
    log.log.append(Append(1, [], [], amnesia={}))
    log.until_completed(1)
    log.log.close()
    assert amnesia_of(killed) == {}


@pytest.mark.parametrize("at", [*range(0, 32, 4), 20_000])
def test_a_damaged_wal_is_amnesia_without_a_marker(killed: Path, at: int) -> None:
    (killed / MARKER_NAME).unlink()
    flip(killed / f"{LOG_NAME}-wal", at + 1)
    assert [[*amnesia_of(killed)], [*amnesia_of(killed)]] == [["g1"], ["g1"]]


@pytest.mark.parametrize("has_marker", [True, False])
def test_a_hidden_promise_is_damage(killed: Path, has_marker: bool) -> None:
    hide_replica(killed)
    if not has_marker:
        (killed / MARKER_NAME).unlink()
    for _ in range(2):
        with pytest.raises(DiskError, match="is damaged"):
            amnesia_of(killed)


@pytest.mark.parametrize("content", [None, b"", b"\xff" * 100, bytes(2 * SLOT_BYTES)], ids=lambda c: str(c)[:12])
def test_a_missing_or_unreadable_marker_is_no_amnesia(killed: Path, content: bytes | None) -> None:
    (killed / MARKER_NAME).unlink()
    if content is not None:
        (killed / MARKER_NAME).write_bytes(content)
    assert amnesia_of(killed) == {}


@pytest.mark.parametrize("slot", [0, SLOT_BYTES])
def test_a_torn_slot_leaves_the_other(killed: Path, slot: int) -> None:
    flip(killed / MARKER_NAME, slot + 12)
    marker = read_marker(killed)
    assert marker is not None
    assert marker.ends["g1"].last >= (1, 20)


@pytest.mark.parametrize(
    "append",
    [
        Append(0, [Truncation("g1", 30)], []),
        Append(0, [Truncation("g1", 0, keep=False)], []),
        Append(0, [], [], deleted=["g1"]),
        Append(0, [], [], set_aside=["g1"]),
    ],
    ids=["truncated", "emptied", "deleted", "set aside"],
)
def test_a_log_that_shrinks_is_no_amnesia_even_if_its_marker_is_late(tmp_path: Path, append: Append) -> None:
    written = Written(tmp_path / "data")
    with closing(written.log):
        late = (tmp_path / "data" / MARKER_NAME).read_bytes()
        written.commit(append)
        (written.killed("late") / MARKER_NAME).write_bytes(late)
        assert [amnesia_of(tmp_path / "late"), amnesia_of(written.killed())] == [{}, {}]


def test_an_emptied_log_forgets_its_trim(tmp_path: Path) -> None:
    written = Written(tmp_path / "data")
    with closing(written.log):
        written.log.trim(Trim("g1", 39))
        written.commit(Append(0, [Truncation("g1", 0, keep=False)], []))
        for seq in range(1, 21):
            written.commit(Append(0, [EntryRow("g1", seq, 1, b"x")], []))
        with closing(NodeLog(written.killed(), "n1")) as log:
            assert (len([*log.entries("g1")]), log.amnesia) == (20, {})


def test_a_forgotten_promise_is_amnesia(tmp_path: Path) -> None:
    written = Written(tmp_path / "data")
    with closing(written.log):
        before = written.killed()
        written.commit(Append(0, [], [ReplicaRow("g1", 2, "b", 0, {})]))
        shutil.copy(tmp_path / "data" / MARKER_NAME, before)
    assert amnesia_of(before) == {"g1": END}


def test_the_previous_format_has_no_marker_and_refuses_a_damaged_wal_every_time(tmp_path: Path) -> None:
    """The previous release may still use the directory, and its coordinators know no amnesia."""
    written = Written(tmp_path / "data", AMNESIA_FORMAT - 1)
    with closing(written.log):
        killed = written.killed()
    assert not (killed / MARKER_NAME).exists()
    LOG_DAMAGE["bit in the WAL's header"](killed)
    for _ in range(2):
        with pytest.raises(DiskError, match="is damaged"):
            amnesia_of(killed)
