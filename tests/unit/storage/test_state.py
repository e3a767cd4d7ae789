"""Flushes and queries of the state on disk."""

import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import duckdb
import pytest

from bus_kv.core.disk import Answered, Drop, Flushed, HistoryOf, KeysIn, Lookup, Unread, Watermark
from bus_kv.core.machine import FlushStalled
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.ranges import ALL_TOKENS, Ranges
from nodes.storage.state import file as state_file
from nodes.storage.state import flush as state_flush
from nodes.storage.state import queries as state_queries
from nodes.storage.state.store import SQL_QUERIES_MAX, SQL_THREADS
from tests.support.maps import PREFIX
from tests.support.state import ANSWER_WITHIN_S, RandomWriter, State, Writer, puts, sql_effect, tokens

MANY_BYTES = 1 << 30


def keys(*numbers: int) -> list[bytes]:
    return [PREFIX + b"%06d" % number for number in numbers]


@pytest.fixture
def state(tmp_path: Path) -> Iterator[State]:
    state = State(tmp_path)
    yield state
    state.store.close()
    assert state.failures.empty()


@pytest.fixture
def writer() -> Writer:
    return Writer()


# ---- flushes ----


def test_flushed_data_is_stored(state: State) -> None:
    writer = RandomWriter(seed=1)
    for _ in range(20):
        state.do(writer.next_flush())
    assert state.contents("g1") == writer.on_disk


def refreshing(wanted: list[bytes], ttl_ms: int) -> tuple[Batch, bytes]:
    ttls_ms = dict.fromkeys(range(len(wanted)), ttl_ms)
    return Batch(bytes([b.REFRESH]) * len(wanted), wanted, ttls_ms=ttls_ms), bytes([b.REFRESHED]) * len(wanted)


@pytest.mark.parametrize("others", [0, 3000], ids=["joined", "looked up"])
def test_a_flush_only_raises_ttls(state: State, writer: Writer, others: int) -> None:
    timed = puts(keys(0, 1, 2), ttls_ms={0: 5000, 1: 5000, 2: 5000})
    state.do(writer.flush(timed, puts(keys(*range(3, 4 + others)))))
    state.do(writer.flush(refreshing(keys(0, 3), 9000), refreshing(keys(1), 1)))
    assert [record[4] for record in state.records(keys(0, 1, 2, 3))] == [10_000, 6000, 6000, None]


def test_a_flush_of_few_refreshes_reads_no_other_keys(
    state: State, writer: Writer, monkeypatch: pytest.MonkeyPatch
) -> None:
    state.do(writer.flush(puts(keys(*range(3000))), expires_at=5000))
    extend, plans = state_flush.FlushWriter._extend, list[str]()

    def explained(self: Any, *arguments: Any) -> None:
        cursor = self._cursor
        self._cursor = SimpleNamespace(
            execute=lambda sql: plans.extend(*cursor.sql(f"EXPLAIN ANALYZE {sql}").fetchall())
        )
        extend(self, *arguments)
        self._cursor = cursor

    monkeypatch.setattr(state_flush.FlushWriter, "_extend", explained)
    state.do(writer.flush(refreshing(keys(7, 1500, 2990), 9000)))
    assert "Index Scan" in plans[-1]
    assert "Sequential Scan" not in plans[-1]


@pytest.mark.slow
def test_a_flush_of_many_pieces_is_stored(state: State) -> None:
    writer = RandomWriter(seed=4)
    batches = [batch for n in range(700) for batch in writer.next_batches(n)]
    state.do(writer.flush(*batches))
    assert state.contents("g1") == writer.on_disk


def test_flushed_data_survives_a_restart(tmp_path: Path) -> None:
    writer = RandomWriter(seed=2)
    for _ in range(2):
        state = State(tmp_path)
        state.do(writer.next_flush())
        state.store.close()
    state = State(tmp_path)
    assert state.store.marks() == {"g1": writer.on_disk.mark}
    assert state.contents("g1") == writer.on_disk
    state.store.close()


def test_only_applied_operations_are_in_the_oplog(state: State, writer: Writer) -> None:
    kinds = bytes([b.PUT, b.GET, b.PUT, b.DELETE, b.PUT])
    mixed = Batch(kinds, keys(1, 2, 3, 4, 5), [b"1", None, b"3", None, b"5"], "c", range(10, 15))
    outcomes = bytes([b.CREATED, b.REFUSED, b.REFUSED, b.ABSENT, b.CREATED])
    refused = (puts(keys(6), client="c", numbers=range(20, 21)), bytes([b.REFUSED]))
    state.do(writer.flush((mixed, outcomes), refused))
    rows = state.fetch("SELECT seq, key, number FROM state.oplog ORDER BY seq")
    assert rows == [(1, *keys(1), 10), (2, *keys(5), 14)]
    assert state.contents("g1") == writer.on_disk


def test_internal_operations_have_no_client(state: State, writer: Writer) -> None:
    state.do(writer.flush(puts(keys(1))))
    state.do(writer.flush((Batch(bytes([b.EXPIRE]), keys(1)), bytes([b.DELETED]))))
    rows = state.sql("SELECT op, client, request_id, outcome FROM oplog ORDER BY seq")
    assert rows == [["put", None, None, "created"], ["expire", None, None, "deleted"]]
    assert state.contents("g1").requests == []


def test_a_flush_without_operations_moves_the_mark(state: State, writer: Writer) -> None:
    state.do(writer.flush(puts(keys(1))))
    flush = writer.flush()
    flush.mark = Watermark(epoch=4, last=2, time_ms=2000, keys=1, data_bytes=11)
    assert state.ask(flush) == Flushed(flush.mark)
    assert state.store.marks() == {"g1": flush.mark}


def test_groups_are_isolated(state: State) -> None:
    one, other = Writer("g1"), Writer("it's; DROP TABLE kv")
    state.do(one.flush(puts(keys(1), b"one")))
    state.do(other.flush(puts(keys(1), b"other")))
    assert state.records(keys(1), one.group)[0][1] == b"one"
    assert state.records(keys(1), other.group)[0][1] == b"other"
    rows = state.sql("SELECT group_id, value_text FROM kv ORDER BY 1 DESC", one.group, other.group)
    assert rows == [[other.group, "other"], [one.group, "one"]]


def test_dropping_a_group_keeps_the_others(tmp_path: Path) -> None:
    state, writers = State(tmp_path), {f"g{n}": RandomWriter(seed=n) for n in range(3)}
    for id, writer in writers.items():
        state.do(replace(writer.next_flush(), group=id))
    state.do(Drop("g2"))
    del writers["g2"]
    writers["g3"] = RandomWriter(seed=3)
    state.do(replace(writers["g3"].next_flush(), group="g3"))
    state.store.close()
    state = State(tmp_path)
    assert {id: state.contents(id) for id in state.store.marks()} == {
        id: writer.on_disk for id, writer in writers.items()
    }
    state.store.close()


def test_a_flush_that_meets_damage_waits_and_reports_it(tmp_path: Path, writer: Writer) -> None:
    state = State(tmp_path)
    state.do(writer.flush(puts(keys(1))))
    with state.cursor() as cursor:
        cursor.execute("DROP TABLE state.requests")
    before = state.store.marks()
    state.store.submit(writer.flush(puts(keys(2), client="c", numbers=range(1))))
    assert state.next_event() == FlushStalled("it is damaged")
    assert "requests" in state.damages.get_nowait().reason
    assert len(state.records(keys(1))) == 1
    assert state.store.marks() == before
    assert state.records(keys(2)) == []
    state.store.close()


# ---- records ----


def test_a_lookup_finds_existing_keys(state: State, writer: Writer) -> None:
    state.do(writer.flush(puts(keys(*range(1000))), expires_at=5000))
    wanted = keys(*range(500, 1500))
    rows = state.records(wanted)
    assert {key for key, *_ in rows} == set(keys(*range(500, 1000)))
    assert sorted(rows)[0] == (*keys(500), b"v", 3, 501, 5000, None)
    rows = state.ask(Lookup("g1", wanted, []))
    assert {key for key, *_ in rows} == set(keys(*range(500, 1000)))
    assert sorted(rows)[0] == (*keys(500), Unread(1), 3, 501, 5000, None)


def test_a_lookup_does_not_wait_for_a_page(state: State, writer: Writer, monkeypatch: pytest.MonkeyPatch) -> None:
    """A page scans all keys, and writes wait for lookups."""
    state.do(writer.flush(puts(keys(1))))
    is_found = threading.Event()
    original = state_queries.Reader.read

    def answer(self: state_queries.Reader, query: Any) -> Answered:
        if isinstance(query, KeysIn):
            assert is_found.wait(ANSWER_WITHIN_S)
        return original(self, query)

    monkeypatch.setattr(state_queries.Reader, "read", answer)
    state.store.submit(KeysIn("g1", ALL_TOKENS, 10, ticket=7))
    assert len(state.records(keys(1))) == 1
    is_found.set()
    assert state.next_event().ticket == 7


def test_a_lookup_returns_value_lengths(state: State) -> None:
    writer = RandomWriter(seed=3)
    for _ in range(20):
        state.do(writer.next_flush())
    rows = state.ask(Lookup("g1", [*writer.on_disk.kv], []))
    assert {key: len(value) for key, value, *_ in rows} == {
        key: len(record[0]) for key, record in writer.on_disk.kv.items()
    }


def test_heads_and_whole_records_come_together(state: State, writer: Writer) -> None:
    state.do(writer.flush(puts(keys(1, 2, 3), b"value")))
    rows = state.ask(Lookup("g1", keys(1, 3, 9), keys(2)))
    assert dict(row[:2] for row in rows) == dict(zip(keys(1, 2, 3), [Unread(5), b"value", Unread(5)], strict=True))


def test_a_group_that_was_never_flushed_is_empty(state: State) -> None:
    assert state.heads(group="none") == []
    assert state.ask(HistoryOf("none", b"k", None, 10, MANY_BYTES)) == []
    assert state.requests("c", 0, 9, "none") == [-1]
    assert state.ask(Lookup("none", [b"k"], [b"a", b"b"])) == []
    assert "none" not in state.store.clients()


# ---- a walk over all keys ----


@pytest.mark.parametrize("count", [1, 7, 1000])
def test_a_walk_returns_the_heads_of_its_ranges_in_order(
    state: State, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    monkeypatch.setattr(state_queries, "SECTION_KEYS", 50)
    writer = RandomWriter(seed=3)
    for _ in range(10):
        state.do(writer.next_flush())
    heads = sorted((key, len(value), *rest) for key, (value, *rest) in writer.on_disk.kv.items())
    assert state.heads(count=count) == heads
    some = Ranges(tokens(b"a", b"b", b"key-1", b"key-15", b"key-2", b"key-2!", b"key-3", b"z"))
    assert state.heads(some, count=count) == [head for head in heads if some.has(head[0])]


def test_a_new_walk_does_not_continue_an_abandoned_one(state: State, writer: Writer) -> None:
    state.do(writer.flush(puts(keys(1, 2, 3))))
    _, end, _, _ = state.ask(KeysIn("g1", ALL_TOKENS, 1))
    state.do(writer.flush(puts(keys(4))))
    assert [head[0] for head in state.heads(Ranges([end, ALL_TOKENS[1]]))] == keys(2, 3, 4)


# ---- requests and history ----


def test_requests_are_found_by_their_numbers(state: State, writer: Writer) -> None:
    gapless = puts(keys(1, 2, 3), client="c", numbers=range(5, 8))
    state.do(
        writer.flush(
            gapless,
            puts(keys(1, 2, 3), client="c", numbers=[10, 10, 12], indexes=[0, 1, 0]),
            puts(keys(1), client="other", numbers=range(5, 6)),
            puts(keys(1, 2), client="c", numbers=[2**64 - 2, 2**64 - 1]),
        )
    )
    reported: dict[int, bytes] = {}
    dense = (range(5, 8), (), bytes([b.CREATED] * 3), b.digests(gapless), 3, 1, 1000, reported)
    sparse = ([10, 10, 12], [0, 1, 0], bytes([b.REPLACED] * 3), b.digests(gapless), 3, 4, 1000, reported)
    assert state.requests("c", 7, 9) == [-1, dense]
    assert state.requests("c", 8, 9) == [-1]
    assert sorted(state.requests("c", 0, 20)[1:], key=lambda r: r[5]) == [dense, sparse]
    assert len(state.requests("c", 2**64 - 1, 2**64 - 1)) == 2
    assert sorted(state.store.clients()["g1"]) == [("c", 2**64 - 1), ("other", 5)]


def test_history_is_newest_first(state: State, writer: Writer) -> None:
    key, twin = b"key", b"twin"
    for n in range(5):
        batch = puts([key, twin], b"%d" % n, client="c", numbers=range(2 * n, 2 * n + 2))
        state.do(writer.flush(batch, time_ms=n))
    writer.epoch = 4
    state.do(writer.flush((Batch(bytes([b.DELETE]), [key]), bytes([b.DELETED])), time_ms=9))
    rows, client = state.ask(HistoryOf("g1", key, None, 3, MANY_BYTES)), b.shown_client("c")
    assert rows == [
        (4, 11, "delete", None, 9, None, None),
        (3, 9, "put", b"4", 4, client, 8),
        (3, 7, "put", b"3", 3, client, 6),
    ]
    older = state.ask(HistoryOf("g1", key, (3, 7), 100, MANY_BYTES))
    assert [row[1] for row in older] == [5, 3, 1]
    assert len(state.ask(HistoryOf("g1", key, (3, 7), 100, 2))) == 2


def test_history_is_per_group(state: State, writer: Writer) -> None:
    state.do(Writer("g0").flush(puts([b"other", b"key"])))
    state.do(writer.flush(puts([b"key"])))
    for group, seqs in (("g0", [2]), ("g1", [1])):
        rows = state.ask(HistoryOf(group, b"key", None, 9, MANY_BYTES))
        assert [row[1] for row in rows] == seqs


@pytest.mark.slow
@pytest.mark.parametrize("is_back", [False, True], ids=["there", "and back"])
def test_history_survives_a_change_of_the_hash_function(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_back: bool
) -> None:
    writer, key = Writer(), b"key"

    def write_and_read() -> list[int]:
        state = State(tmp_path)
        state.do(writer.flush(puts([key])))
        rows = state.ask(HistoryOf("g1", key, None, 10, MANY_BYTES))
        state.store.close()
        return [row[1] for row in rows]

    assert write_and_read() == [1]
    with monkeypatch.context() as other:
        other.setattr(state_file, "SAMPLE_HASH", "7::UINTEGER")
        other.setattr(state_flush, "_LOG", state_flush._LOG.replace("hash(key)", "1"))
        assert write_and_read() == [2, 1]
    if is_back:
        assert write_and_read() == [3, 2, 1]


# ---- SQL ----


def test_the_views_show_data_and_operations(state: State, writer: Writer) -> None:
    state.do(writer.flush(puts(tokens(b"\xff", b"text"), b"v", client="c", numbers=[4, 9]), time_ms=1500))
    assert state.sql("FROM kv ORDER BY seq") == [
        ["default", "s1", b"\xff", None, b"v", "v", 3, 1, None, "g1", None],
        ["default", "s1", b"text", "text", b"v", "v", 3, 2, None, "g1", None],
    ]
    client = b.shown_client("c")
    assert state.sql("FROM oplog ORDER BY seq DESC LIMIT 1") == [
        [
            "default",
            "s1",
            3,
            2,
            "1970-01-01T00:00:01.500Z",
            "put",
            b"text",
            "text",
            b"v",
            "v",
            client,
            f"{client}:9",
            None,
            None,
            "created",
            "g1",
            None,
        ]
    ]


def test_the_instance_reaches_no_other_file(state: State, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("x")
    with state.cursor() as cursor, pytest.raises(duckdb.PermissionException):
        cursor.execute(f"SELECT * FROM read_text('{tmp_path / 'secret'}')")


def test_sql_is_answered_or_refused_with_a_code(state: State, writer: Writer) -> None:
    state.do(writer.flush(puts(keys(1, 2))))
    assert state.sql("SELECT key_text FROM kv ORDER BY 1") == [["000001"], ["000002"]]
    assert state.failure(sql_effect("CHECKPOINT")).code == "SQL_REFUSED"
    assert state.failure(sql_effect("SELECT nothing FROM kv")).code == "SQL_FAILED"


@pytest.mark.slow
def test_a_query_is_refused_when_the_queue_is_full(state: State, writer: Writer) -> None:
    endless = "SELECT count(*) FROM range(1000000000000) WHERE range < 0"
    for _ in range(SQL_THREADS + SQL_QUERIES_MAX + 1):
        state.store.submit(sql_effect(endless))
    refused = [state.next_event().result.reason for _ in range(state.events.qsize())]
    assert refused
    assert all("overloaded" in failure for failure in refused)
    # Neither flushes nor other queries wait for it.
    state.do(writer.flush(puts(keys(1))))
    assert len(state.heads()) == 1
