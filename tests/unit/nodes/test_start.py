"""After a crash a node starts from the state's last checkpoint only if the log has everything since."""

import queue
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from bus_kv.core.disk import Append, EntryRow, ReplicaRow, Truncation, Watermark
from bus_kv.core.machine import AppendCompleted
from bus_kv.protocol.entry import RANGES, WRITE, LogEntry, LogRecord
from bus_kv.protocol.ranges import ALL_TOKENS, Handoff
from nodes.process import _can_replay
from nodes.storage.log import NodeLog
from tests.support.command import DEADLINE_S


@pytest.fixture
def node_log(tmp_path: Path) -> Iterator[NodeLog]:
    log = NodeLog(tmp_path, "n1")
    yield log
    log.close()


def fill(log: NodeLog, *, first: int, last: int, base_seq: int = 0, record: LogRecord | None = None) -> None:
    """Write the entries `first` … `last`, with one operation each."""
    done: queue.Queue[Any] = queue.Queue()
    log.start(done.put, done.put)
    rows: list[EntryRow | Truncation] = [
        EntryRow("g1", seq, 1, LogEntry("g1", 1, seq, seq, (1, seq - 1), 0, [record or LogRecord(WRITE, [])]).encode())
        for seq in range(first, last + 1)
    ]
    log.append(Append(1, rows, [ReplicaRow("g1", 1, "t", 0, {"created": 1}, base_seq)]))
    assert done.get(timeout=DEADLINE_S) == AppendCompleted(1)


@pytest.mark.parametrize(
    ("first", "last", "mark", "expected"),
    [
        pytest.param(1, 9, 0, True, id="the whole log"),
        pytest.param(4, 9, 3, True, id="starts at the checkpoint"),
        pytest.param(4, 9, 6, True, id="starts before the checkpoint"),
        pytest.param(4, 9, 9, True, id="ends at the checkpoint"),
        pytest.param(5, 9, 3, False, id="an entry is missing"),
        pytest.param(4, 9, 10, False, id="an older log"),
    ],
)
def test_replay_needs_a_log_that_covers_the_checkpoint(
    node_log: NodeLog, first: int, last: int, mark: int, expected: bool
) -> None:
    fill(node_log, first=first, last=last)
    assert _can_replay(node_log, {"g1": Watermark(1, mark, created=1)}) is expected


def test_the_checkpoint_of_a_deleted_group_with_the_same_id_is_rejected(node_log: NodeLog) -> None:
    fill(node_log, first=1, last=9)
    assert not _can_replay(node_log, {"g1": Watermark(0, 3)})


@pytest.mark.parametrize(("mark", "expected"), [(7, True), (0, False), (3, False)])
def test_an_empty_log_needs_the_checkpoint_of_its_snapshot(node_log: NodeLog, mark: int, expected: bool) -> None:
    """The snapshot may exist only in the state's write-ahead log."""
    fill(node_log, first=8, last=7, base_seq=7)
    marks = {"g1": Watermark(1, mark, created=1)} if mark else {}
    assert _can_replay(node_log, marks) is expected


def test_a_log_with_a_gain_needs_a_checkpoint_with_the_detached_range(node_log: NodeLog) -> None:
    handed = Handoff(5, "g2", "g1", ALL_TOKENS, 1)
    fill(node_log, first=4, last=4, record=LogRecord(RANGES, [1, [], ALL_TOKENS, handed]))
    before = {"g1": Watermark(1, 3, created=1)}
    assert not _can_replay(node_log, before)
    assert _can_replay(node_log, before | {handed.detached_name: Watermark(1, 9)})
    assert _can_replay(node_log, {"g1": Watermark(1, 4, created=1)})
