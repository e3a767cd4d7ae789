"""What transactions hold in a group: junk is refused before it is logged, and a loss takes only the lost holds."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import Conflict, MalformedRequest
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, joined
from bus_kv.protocol.logged import LoggedBatch
from bus_kv.protocol.ranges import ALL_TOKENS, Ranges
from bus_kv.protocol.transactions import (
    HOLD,
    SETTLE,
    Held,
    Hold,
    Order,
    check_orders,
    read_held,
    without,
)  # fmt: skip
from nodes.kv.locks import Locks
from nodes.kv.request import Request
from tests.support.state import puts
from tests.support.trio import LATE_NS, Trio

ORDER = Order(HOLD, ("client", 1), "run", ("default", b"a"), [("g1", 0)])


def lock(value: bytes | None) -> Batch:
    return Batch(bytes([b.LOCK]), [b"m"], [value])


@pytest.mark.parametrize(
    "batch",
    [
        lock(None),
        lock(b"junk"),
        lock(b"\xa1eorder\x80"),
        lock(ORDER.encode()),
        joined(lock(ORDER.encode()), lock(None)),
        joined(puts([b"m"]), lock(b"junk")),
    ],
)
def test_an_order_that_cannot_be_carried_out_is_refused(batch: Batch) -> None:
    with pytest.raises(MalformedRequest):
        check_orders(batch)


def test_who_crosses_another_transaction_is_told_at_which_of_its_keys() -> None:
    hold = Hold(ORDER, puts([b"m"]).encode())
    locks = Locks(Held([hold]).encode())
    other = Order(HOLD, ("client", 2), "another run", ("default", b"a"), [("g1", 0)])
    batch = joined(lock(other.encode()), puts([b"k", b"m"]))
    refusal, _ = locks.admit(Request(batch, batch.encode(), 1, 0, lambda _: None), lambda _: False)
    assert isinstance(refusal, Conflict)
    assert (refusal.retriable, refusal.detail) == (False, {"cause": 1})


@pytest.mark.parametrize("attempt", range(5))
def test_of_two_transactions_that_hold_keys_of_each_other_one_waits(attempt: int) -> None:
    """If both waited, neither would end; and if none did, both would have to begin again."""
    may_wait = []
    runs = [f"n{i}/client:{attempt}" for i in (1, 2)]
    for run, other in (runs, runs[::-1]):
        held = Hold(ORDER._replace(run=other), puts([b"m"]).encode())
        batch = joined(lock(ORDER._replace(run=run).encode()), puts([b"m"]))
        request = Request(batch, batch.encode(), 1, 0, lambda _: None)
        refusal, _ = Locks(Held([held]).encode()).admit(request, lambda _: False)
        assert refusal is not None
        may_wait.append(refusal.retriable)
    assert sorted(may_wait) == [False, True]


def test_a_loss_takes_the_holds_of_its_keys_and_leaves_the_decisions() -> None:
    check_orders(joined(lock(ORDER.encode()), puts([b"m", b"z"])))
    whole = Held([Hold(ORDER, puts([b"m", b"z"]).encode())], [ORDER]).encode()
    left = read_held(without(whole, Ranges([b"a", b"n"])))
    assert [b.decode_batch(hold.batch).keys for hold in left.holds] == [[b"z"]]
    assert read_held(without(whole, ALL_TOKENS)) == Held([], [ORDER])


def test_a_read_that_does_not_wait_knows_since_when_a_transaction_may_have_written() -> None:
    locks = Locks(b"")
    hold = joined(lock(ORDER.encode()), puts([b"m"]))
    locks.commit(LoggedBatch(hold, bytes([b.MISSING, b.CREATED]), b"", 1, 1, 0, 0), 5)
    get_m, get_n = (Batch(bytes([b.GET]), [key]) for key in (b"m", b"n"))
    assert (locks.complete_ns(get_m), locks.complete_ns(get_n)) == (5, NEVER_NS)
    other = lock(Order(HOLD, ("other", 1), "other", ("default", b"a"), [("g1", 0)]).encode())
    locks.commit(
        LoggedBatch(joined(other, puts([b"n"])), bytes([b.MISSING, b.CREATED]), b"", 1, 3, 0, 0), 7
    )
    assert (locks.complete_ns(get_m), locks.complete_ns(get_n)) == (5, 7)
    settled = lock(ORDER._replace(what=SETTLE).encode())
    locks.commit(LoggedBatch(settled, bytes([b.MISSING]), b"", 1, 5, 0, 0), 9)
    assert locks.complete_ns(get_m) == NEVER_NS
    assert Locks(locks.encoded).complete_ns(get_n) == 0, "after a restart it is not known"


def test_an_answer_at_one_is_as_old_as_the_transaction_that_holds_its_key() -> None:
    trio = Trio()
    trio.serve()
    hold = joined(lock(ORDER.encode()), puts([b"m"]))
    hold.client, hold.numbers, hold.indexes = "carrier", [1, 1], [0, 1]
    answers: list[Any] = []

    def submit(batch: Batch) -> None:
        request = Request(batch, batch.encode(), 1, LATE_NS, answers.append)
        trio.nodes["n1"].replica.submit(request)

    submit(hold)
    trio.settle()
    began_ns = trio.now_ns
    trio.settle()
    for key in (b"m", b"n"):
        submit(Batch(bytes([b.GET]), [key], consistency="one"))
    [(_, _, held_ms), (_, _, free_ms)] = [reply.read for reply in answers[-2:]]
    assert held_ms >= (trio.now_ns - began_ns) // 1_000_000 > free_ms
