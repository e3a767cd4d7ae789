"""Batches with a column of clients, in a store over a real state on disk: each request is executed once (R6)."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest
from msgspec import structs

from bus_kv.core.disk import ClientsOf, Drop, HistoryOf, RequestsOf, Watermark
from bus_kv.errors import ShardUnavailable
from bus_kv.knobs import NUMBER_MAX, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import DELETE, GET, INCR, PUT, TOUCH, Batch, BatchReply
from bus_kv.protocol.logged import read_write
from bus_kv.protocol.ranges import NO_HANDOFF, NO_TOKENS, Handoff, RangesChange
from nodes.kv import dedup
from nodes.kv.request import Request
from nodes.kv.store import Recovered
from nodes.storage.state import queries, snapshot
from tests.support.maps import PREFIX, WHOLE
from tests.support.slow import slow
from tests.support.state import State, transfer
from tests.support.store import Alone
from tests.support.trio import calling

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    Write = tuple[str, int, int, bytes, bytes | None]
    """Client, number, kind, key and value."""

WRITES: list[Write] = [
    ("shop", 9, PUT, b"a", b"1"),
    ("shop", 2, DELETE, b"absent", None),
    ("bank", 2, DELETE, b"absent", None),
    ("shop", 3, DELETE, b"absent", None),
    ("bank", NUMBER_MAX, INCR, b"a", b"41"),
    ("mill", 0, PUT, b"b", b"text"),
    ("farm", 7, TOUCH, b"b", None),
    ("farm", 5, DELETE, b"a", None),
    ("farm", 6, DELETE, b"a", None),
]
"""Operations that change nothing share a seq with others, of the same client and of another. One is the last."""


def column(*writes: Write, **fields: Any) -> Batch:
    clients, numbers, kinds, keys, values = map(list, zip(*writes, strict=True))
    return Batch(bytes(kinds), [PREFIX + key for key in keys], values, numbers=numbers, clients=clients, **fields)


def results(reply: BatchReply) -> list[Any]:
    assert not reply.failures
    return [*zip(reply.outcomes, reply.versions(), reply.values or [None] * len(reply.outcomes), strict=True)]


class Primary(Alone):
    """A store that starts from the state. It commits at once, and its disk answers at once."""

    def __init__(
        self, state: State, group: str = "g1", detached_ranges: dict[str, Watermark] | None = None, **knobs: Any
    ) -> None:
        mark = state.store.marks().get(group, Watermark())
        self.state, self.detached_ranges = state, {} if detached_ranges is None else detached_ranges
        super().__init__(Knobs(**knobs), Recovered(mark, state.ask(ClientsOf(group)), self.detached_ranges), group)
        self.log.start, self.log.epoch = (mark.epoch, mark.last), mark.epoch + 1
        self.queries: list[Any] = []

    def send(self, batch: Batch, is_memory_only: bool = False) -> Any:
        replies: list[Any] = []
        b.check_batch(batch, self.store.sizes)
        request = Request(batch, batch.encode(), 1, 2**62, calling(replies.append), is_memory_only=is_memory_only)
        self.store.execute(request, lambda reply, _: replies.append(reply))
        self.work()
        (reply,) = replies
        return reply

    def work(self) -> None:
        while True:
            self.commit()
            self.store.end_turn(is_primary=False)
            if not self.asked:
                return
            query, on_done = self.asked.pop(0)
            self.queries.append(query)
            on_done(self.state.ask(query))

    def flush(self) -> None:
        self.commit()
        self.store.flusher.hurry()
        self.work()

    def change(self, change: RangesChange) -> None:
        self.store.change_ranges(change)
        self.flush()

    def handoff(self, recipient: Primary) -> Primary:
        number = recipient.log.epoch = self.log.epoch + 1
        handed = Handoff(number, self.store.group, recipient.store.group, WHOLE, self.log.epoch)
        self.change(RangesChange(number, WHOLE, NO_TOKENS, handed))
        recipient.change(RangesChange(number, NO_TOKENS, WHOLE, handed))
        return recipient


@pytest.fixture
def primary(tmp_path: Path) -> Iterator[Primary]:
    primary = Primary(State(tmp_path / "state"))
    primary.change(RangesChange(1, NO_TOKENS, WHOLE, NO_HANDOFF))
    yield primary
    primary.state.store.close()


@pytest.fixture
def other(tmp_path: Path) -> Iterator[State]:
    state = State(tmp_path / "other")
    yield state
    state.store.close()


def assert_repeats(primary: Primary, first: list[Any]) -> None:
    """Send WRITES again: in another column, and alone."""
    last = primary.log.last
    assert results(primary.send(column(*WRITES[::-1]))) == first[::-1]
    for i, result in enumerate(first):
        assert results(primary.send(column(*WRITES).select([i]))) == [result]
    assert primary.log.last == last


def test_a_repeat_gets_the_first_result_from_memory_and_after_a_restart(primary: Primary) -> None:
    first = results(primary.send(column(*WRITES)))
    assert first[4] == (b.REPLACED, (1, 3), b"42")
    assert_repeats(primary, first)
    primary.flush()
    restarted = Primary(primary.state)
    assert_repeats(restarted, first)
    assert {client for client, _, _ in restarted.queries[0].spans} == {"shop", "bank", "mill", "farm"}, "one query"
    late = restarted.send(column(("shop", 5, PUT, b"c", b"late"), WRITES[0], ("bank", 9, PUT, b"d", b"late")))
    assert results(late) == [(b.CREATED, (2, 7), None), first[0], (b.CREATED, (2, 8), None)]


def test_a_follower_knows_the_requests_of_a_column(primary: Primary) -> None:
    follower = Primary(primary.state)
    first = results(primary.send(column(*WRITES)))
    entry = primary.log.entries[-1]
    follower.log.entries.append(
        structs.replace(entry, records=[replace(record, decoded=None) for record in entry.records])
    )
    follower.commit()
    assert_repeats(follower, first)


@pytest.mark.parametrize("chunk_bytes", [1 << 20, slow(1)])
def test_repeats_are_known_after_a_handoff_and_a_snapshot(
    primary: Primary, other: State, chunk_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot, "REMAINDERS_MAX", 0)  # each read relies on its cursor
    first = results(primary.send(column(*WRITES)))
    recipient = primary.handoff(Primary(primary.state, "g2", primary.detached_ranges))
    assert_repeats(recipient, first)
    transfer(primary.state, other, recipient.store.flusher.mark, chunk_bytes=chunk_bytes, name="g2")
    assert_repeats(Primary(other, "g2"), first)


def test_a_snapshot_at_the_last_seq_of_a_column_has_all_its_requests(
    primary: Primary, other: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot, "SECTION_SEQS", 1)
    monkeypatch.setattr(snapshot, "SECTION_BYTES", 300)
    first = results(primary.send(column(*WRITES)))
    primary.flush()
    transfer(primary.state, other, primary.store.flusher.mark)
    assert_repeats(Primary(other), first)


@pytest.mark.slow
def test_a_result_that_has_left_the_window_is_not_executed_again(primary: Primary, tmp_path: Path) -> None:
    primary.send(column(*WRITES))
    primary.log.clock_ms += 5000
    primary.send(column(("mill", 1, PUT, b"c", b"")))
    primary.flush()
    primary.state.store.close()
    primary.state = State(tmp_path / "state", dedup_window_ms=1000)
    primary.state.ask(Drop("nobody"))  # retention follows the first write
    primary.state.store.close()
    primary.state = State(tmp_path / "state")
    reply = Primary(primary.state).send(column(WRITES[0], ("mill", 1, PUT, b"c", b""), ("shop", 10, PUT, b"d", b"")))
    assert [(i, failure["code"]) for i, failure in reply.failures.items()] == [(0, "OUTCOME_UNKNOWN")]
    assert "shop:9" in reply.failures[0]["message"]
    assert reply.versions()[1:] == [(1, 7), (2, 8)]


@pytest.mark.parametrize("kind", [PUT, INCR])
def test_copies_of_a_request_in_one_column_are_executed_once(primary: Primary, kind: int) -> None:
    copy, between = ("shop", 1, kind, b"n", b"5"), ("bank", 1, kind, b"n", b"2")
    reply = results(primary.send(column(copy, between, *[copy] * 1000)))
    assert reply[2:] == [reply[0]] * 1000
    assert [version for _, version, _ in reply[:2]] == [(1, 2), (1, 3)]
    assert primary.log.last == (1, 3)
    primary.flush()
    assert len(primary.state.contents("g1").requests) == 2
    assert results(Primary(primary.state).send(column(copy, copy))) == [reply[0]] * 2


def test_another_request_under_the_same_id_fails_only_itself(primary: Primary) -> None:
    writes = [("shop", 1, PUT, b"a", b"1"), ("shop", 1, PUT, b"b", b"1"), ("bank", 1, PUT, b"c", b"1")]
    reply = primary.send(column(*writes))
    assert [*reply.failures] == [1]
    assert "shop:1 was used for another request" in reply.failures[1]["message"]
    assert [primary.get(PREFIX + key) for key in (b"a", b"b", b"c")] == [b"1", None, b"1"]


def test_a_client_with_too_many_overlapping_batches_hurts_no_other(
    primary: Primary, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "REQUESTS_MAX", 3)
    first = results(primary.send(column(*WRITES)))
    for n in range(4):
        primary.send(column(("wild", n, PUT, b"x", b""), ("wild", 99 - n, PUT, b"x", b"")).select([0, 1]))
    primary.flush()
    reply = Primary(primary.state).send(column(*WRITES, ("wild", 50, PUT, b"x", b"")))
    assert reply.failures.pop(len(WRITES))["code"] == "OUTCOME_UNKNOWN"
    assert results(reply)[:-1] == first


@pytest.mark.parametrize("is_restarted", [False, True])
def test_clients_beyond_the_limit_of_memory_are_found_on_disk(
    primary: Primary, is_restarted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (dedup, queries):
        monkeypatch.setattr(module, "LISTED_CLIENTS_MAX", 2)
    crowded = Primary(primary.state, dedup_runs_max=0, dedup_clients_max=1)
    first = results(crowded.send(column(*WRITES)))
    crowded.flush()
    crowded = Primary(primary.state) if is_restarted else crowded
    assert len(crowded.store._dedup._clients) == 2
    assert_repeats(crowded, first)
    for number in range(10, 15):  # a client that comes back needs the disk only at first
        crowded.queries.clear()
        assert results(crowded.send(column(("shop", number, PUT, b"b", b""))))
    assert RequestsOf not in map(type, crowded.queries)
    assert_repeats(crowded, first)


def test_a_memory_only_batch_names_the_operations_that_need_the_disk(primary: Primary) -> None:
    primary.send(column(("shop", 1, PUT, b"cold", b"1"), ("bank", 1, PUT, b"warm", b"1")))
    primary.flush()
    restarted = Primary(primary.state)
    gets = Batch(bytes([GET] * 2), [PREFIX + b"warm", PREFIX + b"cold"])
    restarted.send(gets.select([0]))
    restarted.queries.clear()
    writes = column(("bank", 1, PUT, b"warm", b"1"), ("bank", 2, PUT, b"warm", b"2"), ("shop", 2, PUT, b"cold", b"2"))
    for batch, cold in ((gets, [1]), (writes, [0])):
        refusal = restarted.send(batch, is_memory_only=True)
        assert isinstance(refusal, ShardUnavailable)
        assert refusal.detail == {"cold": cold}
    assert not restarted.log.entries
    assert results(restarted.send(writes.select([1]), is_memory_only=True)) == [(b.REPLACED, (2, 4), None)]
    assert not restarted.queries


def test_history_and_watches_show_the_client_and_the_ttl_of_each_write(primary: Primary) -> None:
    primary.store.recent.keep((1, 1), 0)
    writes = [("shop", 9, PUT, b"a", b"1"), ("bank", 4, PUT, b"b", b"2"), ("mill", 6, PUT, b"a", b"3")]
    primary.send(column(("farm", 1, PUT, b"c", b"0"), *writes[:1]))
    primary.send(column(*writes, ttls_ms={1: 70}))  # with a repeat
    primary.send(column(("farm", 3, PUT, b"d", b""), ("shop", 1, PUT, b"e", b""), ttls_ms={1: -2000}))
    primary.flush()
    ids = [("farm", 1), ("shop", 9), ("bank", 4), ("mill", 6), ("farm", 3), ("shop", 1)]
    shown, ends = [f"{b.shown_client(client)}:{n}" for client, n in ids], [None, None, 1070, None, None, 2000]
    (chunk,) = primary.store.recent.chunks_after((1, 1))
    rows = [chunk.row(i, details=True) for i in range(6)]
    assert [(row[7], row[9] and row[9][0]) for row in rows] == [*zip(ends, shown, strict=True)]
    assert primary.state.view("oplog", "request_id") == [[id] for id in shown]
    history = primary.state.ask(HistoryOf("g1", PREFIX + b"a", None, 9, 999))
    assert [f"{client}:{number}" for *_, client, number in history] == [shown[3], shown[1]]
    assert [record[3] for record in primary.state.contents("g1").kv.values()] == [None, 1070, None, None, 2000]
    records, _ = primary.store.latest([PREFIX + b"d", PREFIX + b"e"])
    assert records == [(b"", 1, 6, None, None), (b"", 1, 7, 2000, None)]


def test_the_results_of_commands_and_long_names_fit_into_the_record(primary: Primary) -> None:
    primary.store.sizes = sizes = b.Sizes(b.MAX_PAYLOAD_BYTES_MIN)
    primary.send(column(("shop", 1, PUT, b"k", b"v" * 300)))
    reply = primary.send(column(*[("𝄞" * 63 + chr(0x1F600 + n), 1, TOUCH, b"k", None) for n in range(150)]))
    (record,) = primary.log.entries[-1].records
    assert len(record.body) <= sizes.batch
    assert len(read_write(record, 1, 1, 0).batch) == reply.outcomes.index(b.UNANSWERED) > 50
