"""Truncated entries are reported to the primary, logged as rolled back, and announced."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.disk import Append, DiscardedRead, EntryRow, Flush, ReplicaRow, Truncation, Watermark
from bus_kv.core.timers import NEVER_NS
from bus_kv.protocol.batch import ENTRY_BYTES
from bus_kv.protocol.entry import DISCARDED, decode_entry
from bus_kv.protocol.logged import logged_in
from bus_kv.protocol.messages.replication import Noted, RollbackEvent
from nodes.storage import log as log_module
from nodes.storage.log import NodeLog
from tests.support.maps import PREFIX, WHOLE
from tests.support.state import State
from tests.support.trio import Trio

if TYPE_CHECKING:
    from pathlib import Path


def returning(is_active: bool = True) -> Trio:
    """Return a group in which only n1 has b"lost", and n2 leads epoch 2, which n1 is about to join."""
    trio = Trio()
    trio.serve()
    trio.put("n1", b"kept", b"1")
    trio.settle()
    trio.put("n1", b"lost", b"1", "one")
    trio.fsync("n1")
    trio["n1"].take_messages()
    for name in ("n2", "n3"):
        trio[name].promise(2, "t2")
        trio.fsync(name)
    group = trio.record("n2", "n1", "n2", "n3", epoch=2)
    trio.open(group)
    trio.fsync("n2")
    trio.deliver(trio.keep_alive("n2"), "n3")
    trio.fsync("n3")
    trio.answer("n3")
    if is_active:
        trio.activate(group)
        trio.put("n2", b"new", b"1")
    return trio


def rolled_back_in(trio: Trio, name: str) -> list[tuple[tuple[int, int], bytes]]:
    """Return (version, key) of the operations that a log records as rolled back."""
    records = [record for row in trio.nodes[name].log for record in decode_entry(row.body).records]
    bodies = [body for record in records if record.kind == DISCARDED for body in record.header]
    batches = [batch for body in bodies for batch in logged_in(decode_entry(body))]
    return [((b.epoch, b.first + i), key) for b in batches for i, key in enumerate(b.batch.keys)]


def test_a_rollback_is_recorded_in_every_log_and_announced() -> None:
    trio = returning()
    trio.settle()
    [(_, lost)] = trio.nodes["n1"].discarded
    trio.read_discarded("n1")
    replies = trio.tell_discarded("n1")
    assert (replies, trio.nodes["n1"].events) == ([], [])  # not before it is committed
    trio.settle()
    assert replies == [Noted([0])]
    for name in ("n1", "n2", "n3"):
        assert rolled_back_in(trio, name) == [((1, lost.last), b"lost")]
    event = RollbackEvent("g1", "rolled_back", "n1", epoch=2, versions=[(1, lost.last)], count=1)
    assert trio.nodes["n1"].events == [event]
    trio.read_discarded("n1")
    assert trio.nodes["n1"].discarded == []
    assert trio["n1"].discarded.next_ns() == NEVER_NS


def test_a_truncation_is_reported_after_a_restart() -> None:
    trio = returning()
    trio.settle()
    trio.read_discarded("n1")
    trio.nodes["n1"].calls.clear()
    trio.restart("n1")
    trio.settle()
    trio.read_discarded("n1")
    trio.tell_discarded("n1")
    trio.settle()
    trio.restart("n1")  # the entry is not deleted yet, so it is reported again
    trio.settle()
    trio.read_discarded("n1")
    trio.tell_discarded("n1")
    trio.settle()
    trio.read_discarded("n1")
    assert trio.nodes["n1"].discarded == []
    assert {*rolled_back_in(trio, "n2")} == {rolled_back_in(trio, "n2")[0]}


def test_nothing_is_reported_before_another_entry_is_committed_at_that_seq() -> None:
    trio = returning(is_active=False)
    trio.deliver(trio.keep_alive("n2"), "n1")
    trio.fetch("n1")
    trio.fsync("n1")
    assert trio["n1"].applied_seq < trio.nodes["n1"].discarded[0][1].last
    trio.read_discarded("n1")
    assert trio.nodes["n1"].calls == []


def test_a_committed_entry_is_not_reported_as_lost() -> None:
    trio = returning()
    trio.settle()
    node = trio.nodes["n1"]
    committed = [row for row in node.log if row.epoch == 1 and any(logged_in(decode_entry(row.body)))]
    node.discarded[:] = [(1, committed[0])]
    trio.read_discarded("n1")
    assert trio.tell_discarded("n1") == [Noted([])]
    assert node.events == []
    assert rolled_back_in(trio, "n2") == []


def test_an_entry_of_the_current_epoch_does_not_keep_a_lost_one_from_being_recorded() -> None:
    """A learner that begins a new snapshot discards its uncommitted entries, which the primary still has."""
    trio = returning()
    trio.settle()
    node = trio.nodes["n1"]
    current = [row for row in node.log if row.epoch == 2 and any(logged_in(decode_entry(row.body)))]
    node.discarded.append((2, current[0]))
    trio.read_discarded("n1")
    replies = trio.tell_discarded("n1")
    trio.settle()
    assert replies == [Noted([0])]
    assert [key for _, key in rolled_back_in(trio, "n2")] == [b"lost"]


# ---- the disk ----


@pytest.fixture
def row() -> EntryRow:
    trio = returning()
    trio.settle()
    return trio.nodes["n1"].discarded[0][1]


@pytest.mark.slow
def test_the_oplog_lists_a_rolled_back_operation_once(tmp_path: Path, row: EntryRow) -> None:
    state = State(tmp_path)
    lost = [*logged_in(decode_entry(row.body))]
    for logged in lost:
        logged.batch.keys = [PREFIX + key for key in logged.batch.keys]
    for group in ("g1", "g2"):
        for last in (20, 21):  # two replicas report it
            state.do(Flush(group, {}, [], Watermark(2, last, ranges=WHOLE), lost * 2))
    query = "SELECT group_id, epoch, seq, op, key, value, outcome FROM oplog ORDER BY group_id"
    rolled_back = [[group, 1, row.last, "put", b"lost", b"1", "rolled_back"] for group in ("g1", "g2")]
    assert state.sql(query, "g1", "g2") == rolled_back
    state.store.close()
    state = State(tmp_path)
    assert state.sql(query, "g1", "g2") == rolled_back
    assert state.fetch("SELECT count(*) FROM state.kv_1") == [(0,)]
    state.store.close()


def opened_log(directory: Path) -> tuple[NodeLog, list[Any]]:
    log, events = NodeLog(directory, "n1"), list[Any]()
    log.start(events.append, events.append)
    return log, events


def truncate_all(log: NodeLog, rows: list[EntryRow]) -> None:
    replica = ReplicaRow("g1", 2, "t2", 0, {})
    log.append(Append(1, [*rows], [replica]))
    log.append(Append(2, [Truncation("g1", 0)], []))


def test_the_log_deletes_reported_entries(tmp_path: Path) -> None:
    log, events = opened_log(tmp_path)
    rows = [EntryRow("g1", seq, 1, b"x" * 10) for seq in (1, 2, 3)]
    truncate_all(log, rows)
    log.read(DiscardedRead("g1", 0, 2 * (10 + ENTRY_BYTES)))
    log.close()
    first, second = events[-1].result
    assert (first[1], second[1]) == (rows[0], rows[1])
    log, events = opened_log(tmp_path)
    assert log.has_discarded("g1")
    log.read(DiscardedRead("g1", second[0], 20))
    log.close()
    [(place, third)] = events[-1].result
    assert third == rows[2]
    log, events = opened_log(tmp_path)
    log.read(DiscardedRead("g1", place, 20))
    log.close()
    assert events[-1].result == []
    log, _ = opened_log(tmp_path)
    assert not log.has_discarded("g1")
    log.close()


def test_discarded_entries_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_module, "DISCARDED_BYTES_MAX", 25)
    log, events = opened_log(tmp_path)
    truncate_all(log, [EntryRow("g1", seq, 1, b"x" * 10) for seq in (1, 2, 3)])
    log.read(DiscardedRead("g1", 0, 1000))
    log.close()
    assert [row.last for _, row in events[-1].result] == [2, 3]
