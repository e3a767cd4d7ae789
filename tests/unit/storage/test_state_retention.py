"""Retention of operations, requests and clients."""

from dataclasses import replace
from pathlib import Path

import pytest

from bus_kv.core.disk import Origin
from bus_kv.protocol.ranges import Ranges, prefix_of, token_range
from nodes.storage.state import retention
from nodes.storage.state.file import StateFile
from tests.support.state import DEFAULT_KNOBS, INCARNATION, State, Writer, open_state, puts


def keys(*numbers: int) -> list[bytes]:
    return [f"key-{number:06}".encode() for number in numbers]


@pytest.fixture
def writer() -> Writer:
    return Writer()


def test_old_operations_are_deleted_by_log_time(tmp_path: Path, writer: Writer) -> None:
    state = State(tmp_path, oplog_keep_s=2)
    state.do(writer.flush(puts(keys(1)), time_ms=1000))
    state.do(writer.flush(puts(keys(2)), time_ms=9000))
    state.do(Writer("g2").flush(puts(keys(1)), time_ms=9000))
    state.store.close()
    state = State(tmp_path, oplog_keep_s=2)
    state.do(writer.flush(puts(keys(3)), time_ms=10_500))
    state.store.close()
    state = State(tmp_path)
    assert [row[4] for row in state.contents("g1").oplog] == keys(2, 3)
    assert [row[4] for row in state.contents("g2").oplog] == keys(1)
    assert len(state.records(keys(1, 2, 3))) == 3
    state.store.close()


def test_each_keyspace_keeps_its_own_history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first two keyspaces adjoin, and were gained together. The cluster's own time applies to the second."""
    monkeypatch.setattr(retention, "SHORTENED_ROWS_MAX", 1)
    short, usual, long = prefixes = [prefix_of(1, "hash"), prefix_of(2, "range"), prefix_of(3, "range")]
    ranges = Ranges.of(map(token_range, prefixes))
    origins = tuple(Origin(start, end, 1, (0, 0), (1, 1)) for start, end in ranges.pairs)
    state, writer = State(tmp_path), Writer("g1", ranges)
    for time_s in (1, 2, 4, 6, 9):
        flush = writer.flush(puts([prefix + b"key of 8+" for prefix in prefixes]), time_ms=1000 * time_s)
        state.do(replace(flush, mark=replace(flush.mark, origins=origins)))
    state.store.close()

    file, history_ms = StateFile(tmp_path, INCARNATION, 256, None), {short: 1000, long: 7500}
    rules = retention.Retention(replace(DEFAULT_KNOBS, oplog_keep_s=4))
    rules.apply(file, history_ms)
    while rules.shorten_histories(file, history_ms):
        pass
    kept = file._instance.execute(
        "SELECT key[:4], list(time_ms // 1000 ORDER BY seq) FROM state.oplog GROUP BY 1"
    ).fetchall()
    assert dict(kept) == {short: [9], usual: [6, 9], long: [2, 4, 6, 9]}
    assert dict(file._instance.execute("SELECT low, time_ms FROM state.forgotten").fetchall()) == {
        short: 6000,
        usual: 4000,
        long: 1000,
    }
    assert file._instance.execute("SELECT round(sum(written * share)) FROM state.lots").fetchall() == [(7,)], (
        "for the size limit"
    )
    file.close()


def test_old_operations_are_deleted_by_size(tmp_path: Path, writer: Writer) -> None:
    state = State(tmp_path)
    for number in range(6):
        state.do(writer.flush(puts(keys(number), b"v" * 10_000), time_ms=number))
    state.store.close()
    state = State(tmp_path, oplog_keep_mb=25_000 / 2**20)
    state.do(writer.flush(puts(keys(9)), time_ms=9))
    state.store.close()
    state = State(tmp_path)
    assert [row[4] for row in state.contents("g1").oplog] == keys(4, 5, 9)
    state.store.close()


def test_deleted_requests_raise_the_floor(tmp_path: Path, writer: Writer) -> None:
    for last, time_ms in ((10, 0), (20, 1000), (30, 5000)):
        state = State(tmp_path, dedup_window_ms=3000)
        batch = puts(keys(1), client="c", numbers=range(last, last + 1))
        idle = puts(keys(2), client=f"idle-{last}", numbers=range(last, last + 1))
        state.do(writer.flush(batch, idle, time_ms=time_ms))
        state.store.close()
    state = State(tmp_path)
    assert state.requests("c", 0, 99)[0] == 20
    assert [row[5] for row in state.requests("c", 0, 99)[1:]] == [5]
    assert sorted(state.store.clients()["g1"]) == [("c", 30), ("idle-10", 10), ("idle-20", 20), ("idle-30", 30)]
    state.store.close()


@pytest.mark.slow
def test_only_the_most_recent_clients_are_kept(tmp_path: Path, writer: Writer) -> None:
    state = State(tmp_path)
    for number in range(20):
        batch = puts(keys(1), client=f"c{number}", numbers=range(number, number + 1))
        state.do(writer.flush(batch, time_ms=number))
    state.store.close()
    state = State(tmp_path, dedup_window_ms=10, dedup_clients_max=5)
    state.do(writer.flush(puts(keys(1)), time_ms=1000))
    state.store.close()
    store = open_state(tmp_path)
    assert sorted(store.clients()["g1"]) == [(f"c{n}", n) for n in range(15, 20)]
    store.close()
