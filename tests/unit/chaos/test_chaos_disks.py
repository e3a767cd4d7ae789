"""The count of disks reports a write that too few logs have, unless a log was deleted before it could be read."""

import sqlite3
from contextlib import closing
from pathlib import Path
from time import monotonic_ns

import pytest

from tests.chaos.disks import Disks
from tests.chaos.history import Call, Kind

NODES = ("n1", "n2", "n3")


def set_logs(folder: Path, *ends: int | None) -> None:
    """Let each node's log of one group end at a seq of epoch 1. With None, the node has no replica."""
    for node, end in zip(NODES, ends, strict=True):
        (folder / node).mkdir(exist_ok=True)
        with closing(sqlite3.connect(folder / node / "log.sqlite", isolation_level=None)) as db:
            db.executescript("DROP TABLE IF EXISTS replicas; CREATE TABLE replicas (group_id);")
            db.executescript("DROP TABLE IF EXISTS entries; CREATE TABLE entries (group_id, epoch, last);")
            if end is not None:
                db.execute("INSERT INTO replicas VALUES ('g1')")
                db.execute("INSERT INTO entries VALUES ('g1', 1, ?)", (end,))


def put(seq: int) -> Call:
    return Call("c", Kind.PUT, b"k", monotonic_ns(), version=(1, seq))


@pytest.fixture
def disks(tmp_path: Path) -> Disks:
    """Disks that have seen the first write in all logs."""
    set_logs(tmp_path, 1, 1, 1)
    disks = Disks(tmp_path, {"min_copies": 3})
    disks.check(put(1))
    assert (disks.counted, disks.violations) == (1, [])
    return disks


def test_a_write_on_too_few_disks_is_a_violation(disks: Disks, tmp_path: Path):
    set_logs(tmp_path, 2, 1, 2)
    disks.check(put(2))
    (violation,) = disks.violations
    assert "is on 2 of 3 disks" in violation


@pytest.mark.parametrize("ends", [(None, None, None), (2, None, 2)])
def test_replies_that_arrive_after_a_replica_was_deleted_are_not_counted(
    disks: Disks, tmp_path: Path, ends: tuple[int | None, ...]
):
    late = [put(2), put(2)]
    set_logs(tmp_path, *ends)
    for call in late:
        disks.check(call)
    assert (disks.counted, disks.violations) == (1, [])


def test_a_deleted_replica_does_not_excuse_later_writes(disks: Disks, tmp_path: Path):
    set_logs(tmp_path, 2, None, 2)
    disks.check(put(2))
    set_logs(tmp_path, 3, None, 3)
    disks.check(put(3))
    assert "(1, 3)" in disks.violations[-1]


def test_a_wiped_disk_excuses_no_write(disks: Disks, tmp_path: Path):
    late = put(2)
    disks.before_wipe("n2")
    set_logs(tmp_path, 2, None, 2)
    disks.check(late)
    assert len(disks.violations) == 1
