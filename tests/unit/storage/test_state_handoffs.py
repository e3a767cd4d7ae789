"""Rows change owner without moving. Each owner's contents are compared with a model made of dicts."""

import random
import threading
from collections.abc import Iterator
from dataclasses import replace
from itertools import count, pairwise
from pathlib import Path
from typing import Any

import duckdb
import pytest

from bus_kv.core import disk
from bus_kv.protocol import batch as b
from bus_kv.protocol.ranges import NO_TOKENS, Handoff, Ranges, is_detached
from nodes.storage.state import file as state_file
from nodes.storage.state import snapshot as state_snapshot
from nodes.storage.state.layout import Layout
from nodes.storage.state.queries import Reader
from tests.support.maps import PREFIX
from tests.support.state import ANSWER_WITHIN_S, Contents, State, Writer, open_state, puts, tokens, transfer

KEYS = tokens(*[b"%02d" % n for n in range(25)])
SHARDS = [*pairwise(KEYS[::4])]
LEFT, RIGHT = Ranges.of(SHARDS[:3]), Ranges.of(SHARDS[3:])
WINDOW_MS, KEEP_MS, MUCH = 15_000, 30_000, 1 << 20


class Node:
    """A real state with the expected contents of each owner. A request's trace id is its number."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._numbers = directory, count(10)
        self.owners: dict[str, Writer] = {}
        self.now_ms = 1000
        self.other = State(directory / "other")
        self.start()

    def start(self, **settings: Any) -> None:
        self.state = State(self._directory, **settings)

    def group(self, name: str) -> Writer:
        """Return the group's writer, in a new epoch."""
        writer = self.owners.setdefault(name, Writer(name, NO_TOKENS))
        writer.epoch = next(self._numbers)
        return writer

    def batch(self, keys: list[bytes], kind: int = b.PUT, value_bytes: int = 3) -> b.Batch:
        number, size = next(self._numbers), len(keys)
        batch = puts(keys, b"v" * value_bytes, client="c", numbers=[number] * size)
        traces = [(0, size, f"00-{number:032}-{1:016}-01")]
        return replace(batch, kinds=bytes([kind]) * size, indexes=range(size), traces=traces)

    def write(self, name: str, *batches: b.Batch) -> None:
        self.state.ask(self.owners[name].flush(*batches, time_ms=self.now_ms))

    def change(self, name: str, **change: Any) -> None:
        writer = self.group(name)
        assert self.state.ask(writer.change(time_ms=self.now_ms, **change)) == disk.Flushed(writer.on_disk.mark)

    def give(self, name: str, ranges: Ranges) -> str:
        donor = self.owners[name]
        had, handed = replace(donor.on_disk), Handoff(next(self._numbers), name, "", ranges, 1)
        flush = donor.change(lose=ranges, time_ms=self.now_ms)
        flush.mark = replace(flush.mark, handed=handed)
        left = donor.on_disk.mark = replace(donor.on_disk.mark, handed=handed)
        keys, data_bytes = had.mark.keys - left.keys, had.mark.data_bytes - left.data_bytes
        detached = self.owners[handed.detached_name] = Writer(handed.detached_name, ranges)
        detached.on_disk = Contents(
            replace(left, ranges=ranges, keys=keys, data_bytes=data_bytes),
            {key: record for key, record in had.kv.items() if ranges.has(key)},
            [row for row in had.oplog if ranges.has(row[4])],
            [*had.requests],
        )
        assert self.state.ask(replace(flush, gives=True)) == disk.Flushed(left, detached.on_disk.mark)
        return handed.detached_name

    def take(self, name: str, detached: str) -> None:
        recipient, given = self.group(name), self.owners.pop(detached).on_disk
        flush, own = recipient.change(gain=given.mark.ranges, time_ms=self.now_ms), recipient.on_disk
        own.kv |= given.kv
        own.oplog = sorted(own.oplog + given.oplog)
        own.requests = sorted({*own.requests, *given.requests})
        own.mark = replace(recipient.flush(time_ms=self.now_ms).mark, handed=given.mark.handed)
        flush.mark = replace(flush.mark, handed=given.mark.handed)
        assert self.state.ask(replace(flush, takes=True)) == disk.Flushed(own.mark, clients=clients_in(given))

    def copy(self, name: str) -> None:
        """Send an owner to another node and back, by snapshots."""
        mark = self.owners[name].on_disk.mark
        transfer(self.state, self.other, mark, chunk_bytes=2200, name=name)
        transfer(self.other, self.state, mark, chunk_bytes=2200, name=name)

    def drop(self, name: str, keeps_name: bool = False) -> None:
        self.state.ask(disk.Load(name, "", b"") if keeps_name else disk.Drop(name))
        del self.owners[name]

    def retain(self, **settings: Any) -> None:
        """Restart the store with one pass of retention."""
        self.state.store.close()
        self.start(dedup_window_ms=WINDOW_MS, oplog_keep_s=KEEP_MS / 1000, **settings)
        self.state.ask(disk.Drop("nobody"))
        self.state.store.close()
        self.start()
        owned = [writer.on_disk for writer in self.owners.values()]
        for own in owned:
            oldest_ms = max(other.mark.time_ms for other in owned) - KEEP_MS
            own.oplog = [row for row in own.oplog if row[2] >= oldest_ms]

    def rows(self, table: str) -> int:
        return len(self.state.fetch(f"FROM state.{table}"))

    def check(self) -> None:
        assert {name for name, mark in self.state.store.marks().items() if mark.last} == {*self.owners}
        for name, writer in self.owners.items():
            own = writer.on_disk
            assert replace(self.state.contents(name), requests=own.requests) == own
            self._check_requests(name, own)
            self._check_records(name, own)
        groups = [(name, w.on_disk) for name, w in self.owners.items() if not is_detached(name)]
        assert sorted(self.state.view("kv", "group_id", "key")) == sorted(
            [name, key.removeprefix(PREFIX)] for name, own in groups for key in own.kv
        )
        assert sorted(self.state.view("oplog", "group_id", "epoch", "seq", "trace_id")) == sorted(
            [name, *row[:2], f"{row[7]:032}"] for name, own in groups for row in own.oplog
        )

    def _check_requests(self, name: str, own: Contents) -> None:
        """Check that each request is stored once, or is old and covered by the floor."""
        floor, *runs = self.state.requests("c", 0, MUCH, name)
        known, times_ms = [run[0][0] for run in runs], {row[1]: row[6] for row in own.requests}
        assert sorted(known) == sorted(times_ms.keys() & known)
        assert floor in (-1, *times_ms)
        assert all(number <= floor for number in times_ms.keys() - known)
        assert floor == -1 or times_ms[floor] < own.mark.time_ms - WINDOW_MS
        assert self.state.ask(disk.ClientsOf(name)) == clients_in(own)

    def _check_records(self, name: str, own: Contents) -> None:
        ask, records = self.state.ask, sorted((key, *record) for key, record in own.kv.items())
        assert self.state.records(KEYS, name) == records
        assert self.state.heads(group=name) == [(key, len(value), *rest) for key, value, *rest in records]
        history = [row[:2] for row in ask(disk.HistoryOf(name, KEYS[9], None, 99, MUCH))]
        assert history[::-1] == [row[:2] for row in own.oplog if row[4] == KEYS[9]]


def clients_in(own: Contents) -> list[tuple[str, int]]:
    return [max(row[:2] for row in own.requests)] if own.requests else []


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    """Group g1 has all keys."""
    node = Node(tmp_path)
    node.change("g1", gain=LEFT | RIGHT)
    node.write("g1", node.batch(KEYS[:-1]))
    yield node
    for state in (node.state, node.other):
        state.store.close()
        assert state.failures.empty()


def step(node: Node, dice: random.Random) -> None:
    name, some = dice.choice(["g1", "g2", "g3"]), Ranges.of(dice.sample(SHARDS, 2))
    if name not in node.owners:
        node.change(name)
    own, owner = node.owners[name].ranges, dice.choice([*node.owners])
    detached_ranges = [id for id, detached in node.owners.items() if is_detached(id) and not detached.ranges & own]
    if keys := [*filter(own.has, dice.sample(KEYS, 12))]:
        node.write(name, node.batch(keys), node.batch(dice.sample(keys, 1), b.DELETE))
    weighted = [
        (6 * bool(own & some), lambda: node.give(name, own & some)),
        (12 * bool(detached_ranges), lambda: node.take(name, dice.choice(detached_ranges))),
        (2, lambda: node.change(name, gain=some - own)),
        (2, lambda: node.change(name, lose=some & own)),
        (3, lambda: node.copy(owner)),
        (1, lambda: node.drop(owner, keeps_name=dice.random() < 0.5)),
        (1, node.retain),
    ]
    weights, actions = zip(*weighted, strict=True)
    dice.choices(actions, weights)[0]()


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "rounds"), [(0, 15), (1, 15), (2, 15)])
def test_every_owner_has_its_own_rows(node: Node, seed: int, rounds: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nodes.storage.state.store.URGENT_S", seed % 2)
    monkeypatch.setattr(state_file, "SLICE_ROWS", 20)
    monkeypatch.setattr(state_snapshot, "SECTION_BYTES", 4000)
    monkeypatch.setattr(state_snapshot, "REMAINDERS_MAX", seed % 3)
    dice = random.Random(seed)
    for _ in range(rounds):
        for _ in range(4):
            node.now_ms += 1000
            step(node, dice)
        node.check()


@pytest.mark.slow
def test_a_copy_has_no_chunks_for_the_history_of_a_neighbour(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_snapshot, "SECTION_BYTES", 100)

    def chunks(name: str) -> int:
        return transfer(node.state, node.other, node.owners[name].on_disk.mark, name=name)

    for _ in range(30):
        node.write("g1", node.batch(KEYS[20:22]))
    node.take("g2", node.give("g1", LEFT))
    assert chunks("g2") < 15 < 30 < chunks("g1")


def test_a_handoff_copies_nothing_and_waits_for_no_checkpoint(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("URGENT_S", "POSTPONE_MAX_S"):
        monkeypatch.setattr(f"nodes.storage.state.store.{name}", 1e6)
    detached, checkpoints = node.give("g1", LEFT), node.state.checkpoints.qsize()
    node.state.store._checkpoint_due_ns = 0
    node.take("g2", detached)
    node.change("g2")
    assert node.state.checkpoints.qsize() == checkpoints
    assert [*map(node.rows, ("kv_1", "oplog", "requests"))] == [24, 24, 1]
    node.check()
    monkeypatch.setattr("nodes.storage.state.store.POSTPONE_MAX_S", 0)
    node.change("g2")
    node.state.wait_checkpointed("g2", 3)


@pytest.mark.slow
def test_a_failed_but_durable_handoff_gives_the_same_result(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: Any) -> None:
        monkeypatch.undo()
        raise duckdb.FatalException("database has been invalidated")

    node.change("g2")
    node.change("g2")
    monkeypatch.setattr(node.state.store._file, "_publish", fail)
    detached = node.give("g1", LEFT)
    monkeypatch.setattr(node.state.store._file, "_publish", fail)
    node.take("g2", detached)
    node.check()
    assert "no detached range" in node.state.failure(disk.SnapshotRead(detached, (99, 99), None, MUCH)).reason


@pytest.mark.slow
def test_a_detached_range_outlives_its_donor_and_its_requests_end_with_the_window(node: Node) -> None:
    detached = node.give("g1", LEFT)
    node.write("g1", node.batch(KEYS[20:21]))
    node.drop("g1")
    node.retain()
    node.state.store.close()
    stopped = open_state(node.state.store.path.parent)
    stopped.keep_only(set())
    stopped.close()
    node.start()
    node.take("g2", detached)
    node.check()
    node.now_ms += WINDOW_MS + 1
    node.change("g2")
    node.retain()
    assert node.rows("requests") == 0
    node.take("g3", node.give("g2", LEFT))
    node.drop("g2")
    node.retain()
    node.check()


@pytest.mark.slow
def test_repeated_moves_leave_no_duplicate_requests(node: Node) -> None:
    for _ in range(3):
        node.take("g2", node.give("g1", LEFT))
        node.copy("g2")
        node.take("g1", node.give("g2", LEFT))
        node.drop("g2")
    node.check()
    node.retain()
    assert node.rows("requests") == 1
    node.check()


@pytest.mark.slow
def test_history_from_a_snapshot_is_deleted_by_size(node: Node) -> None:
    node.write("g1", node.batch(KEYS[:1], value_bytes=50_000))
    node.take("g2", node.give("g1", LEFT | RIGHT))
    node.now_ms += 1
    node.write("g2", node.batch(KEYS[1:2], value_bytes=50_000))
    node.copy("g2")
    node.change("g2")
    node.retain()
    node.retain(oplog_keep_mb=70_000 / 2**20)
    assert [row[4] for row in node.state.contents("g2").oplog] == KEYS[1:2]


def test_a_query_that_a_handoff_overtakes_finds_no_foreign_rows(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    has_begun, may_continue, original = threading.Event(), threading.Event(), Reader._fetch

    def fetch(*arguments: Any) -> Any:
        has_begun.set()
        assert may_continue.wait(ANSWER_WITHIN_S)
        return original(*arguments)

    monkeypatch.setattr(Reader, "_fetch", fetch)
    node.state.store.submit(disk.Lookup("g1", [*KEYS, *tokens(b"00-new")], []))
    assert has_begun.wait(ANSWER_WITHIN_S)
    node.take("g2", node.give("g1", LEFT))
    node.write("g2", node.batch(tokens(b"00-new")))
    may_continue.set()
    assert len(node.state.next_event().result) == 12


def test_shards_that_arrive_by_snapshots_share_few_tables() -> None:
    layout = Layout().cleared("g1")
    for n in range(300):
        ranges = Ranges(tokens(b"%03d" % n, b"%03d" % (n + 1)))
        layout = layout.cleared("g2")
        layout = layout.gained("g2", layout.tablespace_for("g2", ranges, is_urgent=False), ranges)
        layout = layout.given("g2", ranges, "1/1", (n, 1)).taken("g1", "1/1", (n, 1)).dropped("g2")
    assert len(layout.owned) == 2


@pytest.mark.slow
def test_a_detached_range_may_be_empty(node: Node) -> None:
    detached = node.give("g1", NO_TOKENS)
    node.copy(detached)
    node.take("g2", detached)
    node.check()
