"""When losses and gains take effect in the store (R11), and what remains of a lost range (H3)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from bus_kv.core.disk import Flush, Flushed
from bus_kv.errors import WrongShard
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, joined
from bus_kv.protocol.entry import decode_entry
from bus_kv.protocol.operations import KINDS
from bus_kv.protocol.ranges import NO_HANDOFF, NO_KEYSPACE, NO_TOKENS, Ranges, RangesChange
from bus_kv.protocol.transactions import PREPARE, RESOLVE, Step
from nodes.kv.request import Request
from nodes.kv.store import Recovered
from tests.simulation.simulator.state import Group
from tests.support.maps import WHOLE
from tests.support.state import puts, tokens
from tests.support.store import Alone
from tests.support.trio import calling

A, M, Z = tokens(b"a", b"m", b"z")
UPPER = Ranges([M, WHOLE[1]])


class Owner(Alone):
    """A store with a disk."""

    def __init__(self, disk: Group | None = None) -> None:
        self.disk = disk or Group()
        super().__init__(recovered=Recovered(self.disk.mark))

    def change(self, *, lose: Ranges = NO_TOKENS, gain: Ranges = NO_TOKENS) -> None:
        self.store.change_ranges(RangesChange(self.store.ranges.version + 1, lose, gain, NO_HANDOFF))

    def flush(self) -> None:
        """Commit and flush all entries."""
        self.commit()
        self.store.flusher.barrier(lambda: None)
        while self.disk.mark.last < self.store.applied:
            self.store.end_turn(is_primary=False)
            flush, on_done = self.asked.pop()
            assert isinstance(flush, Flush)
            self.disk.apply(flush)
            on_done(Flushed(self.disk.mark))

    def refuses(self, *keys: bytes) -> bool:
        batch, failures = Batch(bytes([b.GET]) * len(keys), [*keys]), list[Any]()
        self.store.execute(Request(batch, b"", 1, 2**62, calling(failures.append)), lambda *_: None)
        return [*map(type, failures)] == [WrongShard]

    @property
    def sizes(self) -> tuple[int, int]:
        return self.store.table.keys, self.store.table.data_bytes


@pytest.fixture
def owner() -> Owner:
    owner = Owner()
    owner.change(gain=WHOLE)
    owner.commit()
    owner.put(A, b"1", 1)
    owner.put(Z, b"1", 2)
    owner.flush()
    return owner


def test_a_gain_counts_from_its_commit() -> None:
    owner = Owner()
    owner.change(gain=UPPER)
    assert owner.refuses(Z)
    owner.commit()
    assert (owner.refuses(M, Z), owner.refuses(Z, A)) == (False, True)


def test_a_loss_counts_from_its_append_until_it_is_rolled_back(owner: Owner) -> None:
    owner.change(lose=UPPER)
    assert (owner.refuses(A), owner.refuses(A, Z), owner.store.ranges.version) == (False, True, 2)
    owner.log.entries.pop()
    owner.store.rollback("another log was chosen")
    assert (owner.get(Z), owner.store.ranges.version) == (b"1", 1)


def test_lost_keys_are_subtracted_once_on_every_replica(owner: Owner) -> None:
    owner.put(M, b"not flushed")
    owner.change(lose=UPPER)
    owner.put(A, b"123")
    owner.change(lose=UPPER)
    copy = Owner()
    copy.log.entries = [decode_entry(entry.encode()) for entry in owner.log.entries]
    for each in (owner, copy):
        each.flush()
        assert each.sizes == Owner(each.disk).sizes == (1, 4)
        assert Owner(each.disk).refuses(Z)


@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_range_that_is_gained_again_is_empty_and_knows_its_requests(owner: Owner, is_flushed: bool) -> None:
    owner.change(lose=UPPER)
    if is_flushed:
        owner.flush()
    owner.change(gain=UPPER)
    owner.commit()
    assert owner.refuses(Z) is not is_flushed, "the range is refused until its old rows are gone"
    owner.flush()
    assert owner.put(Z, b"1", 2).versions() == [(1, 3)]
    owner.commit()
    assert (owner.get(Z), [*owner.disk.rows]) == (None, [A])


def test_an_intent_of_a_lost_key_writes_nothing(owner: Owner) -> None:
    def carry(number: int, what: str, *held: Batch) -> None:
        order = Step(what, ("client", 1), "run", ("default", b"h"), [("g2", 2)], commit=True)
        batch = joined(Batch(bytes([b.TXN_STEP]), [A], [order.encode()]), *held)
        batch.client, batch.numbers, batch.indexes = ("driver", [number] * len(batch), [*range(len(batch))])
        assert not owner.do(batch).failures

    carry(1, PREPARE, puts([A, Z], b"held"))
    owner.change(lose=UPPER)
    carry(2, RESOLVE)
    owner.flush()
    assert (owner.get(A), owner.sizes, owner.disk.mark.held) == (b"held", (1, 5), b"")


def test_an_intent_is_not_resolved_against_lost_records(owner: Owner) -> None:
    def step(number: int, what: str, key: bytes, *held: Batch) -> Batch:
        order = Step(what, ("t", 1), "run", ("default", b"h"), [("g2", 2)], commit=True)
        batch = joined(Batch(bytes([b.TXN_STEP]), [key], [order.encode()]), *held)
        return replace(batch, client="n", numbers=[number] * len(batch), indexes=[*range(len(batch))])

    owner.change(lose=UPPER)
    owner.change(gain=UPPER)
    owner.flush()
    owner.do(step(1, PREPARE, Z, Batch(bytes([KINDS["incr"]]), [Z], [b"1"])))
    successor, told = Owner(), list[Any]()
    successor.log.entries = [decode_entry(entry.encode()) for entry in owner.log.entries]
    successor.commit()
    resolve = step(2, RESOLVE, NO_KEYSPACE + b"-")
    successor.store.execute(Request(resolve, resolve.encode(), 1, 2**62, calling(told.append)), lambda *_: None)
    assert [*map(type, told)] == [WrongShard]
    successor.flush()
    successor.do(resolve)
    successor.commit()
    assert successor.get(Z) == b"1"


def test_a_replica_recounts_if_its_snapshot_lacks_lost_rows(owner: Owner) -> None:
    disk = Group()
    disk.rows, disk.mark = {A: owner.disk.rows[A]}, replace(owner.disk.mark, whole_seq=5)
    owner.change(lose=UPPER)
    owner.change()
    for entry in owner.log.entries[-2:]:
        copy = Owner(disk)  # the replica restarts in between
        copy.log.entries = [entry]
        copy.flush()
    assert (copy.sizes, disk.mark.keys, disk.mark.whole_seq) == ((1, 2), 1, 0)


def test_a_request_from_the_callback_of_a_reply_reads_the_values_that_it_needs() -> None:
    """Recovery resolves a prepared touch in the callback of its query, whose lookup has not read the value."""
    writer = Owner()
    writer.change(gain=Ranges(WHOLE))
    writer.flush()
    writer.put(A, b"1")
    writer.flush()
    owner, replies = Owner(writer.disk), list[Any]()
    owner.log.entries = writer.log.entries

    def execute(batch: Batch, on_reply: Any) -> None:
        owner.store.execute(Request(batch, batch.encode(), 1, 2**62, on_reply), on_reply)

    touch = Batch(bytes([KINDS["touch"]]), [A], atomic=True)
    check = Batch(bytes([b.CHECK]), [A], conditions={0: None})
    execute(check, lambda *_: execute(touch, lambda reply, _: replies.append(reply)))
    while not replies:
        owner.store.loader.start_lookup()
        lookup, on_rows = owner.asked.pop()
        on_rows(owner.disk._lookup(lookup))
    assert replies[0].outcomes == bytes([b.REPLACED])
