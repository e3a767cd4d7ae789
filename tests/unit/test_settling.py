"""A transaction that holds keys of one group in several pieces, as the node that carries it out sends them."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, BatchReply, joined
from bus_kv.protocol.sizes import ENVELOPE_BYTES, Sizes, operation_bytes
from bus_kv.protocol.transactions import DECIDED, HOLD, NONE_LEFT, SETTLE, Order
from nodes.kv.request import Request
from tests.support.state import puts
from tests.support.trio import LATE_NS, Trio

ORDER = Order(HOLD, ("client", 1), "run", ("default", b"a"), [("g1", 0)], pieces=2)


def lock(key: bytes, order: Order | None = None) -> Batch:
    return Batch(bytes([b.LOCK]), [key], [order.encode() if order else None])


class Group:
    def __init__(self) -> None:
        self.trio = Trio()
        self.trio.serve()

    def do(self, batch: Batch, number: int, client: str = "carrier") -> BatchReply:
        answers: list[Any] = []
        batch.client, batch.numbers = client, [number] * len(batch)
        batch.indexes, batch.atomic = [*range(len(batch))], True
        request = Request(batch, batch.encode(), 1, LATE_NS, answers.append)
        self.trio.nodes["n1"].replica.submit(request)
        self.trio.settle()
        [reply] = answers
        assert isinstance(reply, BatchReply)
        return reply

    def settle(self, number: int) -> bytes | None:
        """How many holds are left, as the answer says."""
        order = ORDER._replace(what=SETTLE, commit=True)
        reply = self.do(joined(lock(b"m", order), lock(b"o")), number)
        assert not reply.failures
        return (reply.values or [None])[0]

    @property
    def holds(self) -> int:
        return self.trio.nodes["n1"].replica.store.locks.end.count("run")


@pytest.mark.parametrize("pieces", [(b"m", b"no"), (b"mn", b"o"), (b"m", b"o")])
def test_a_repeated_settle_settles_nothing_more(pieces: tuple[bytes, bytes]) -> None:
    """Its first answer was lost. If the repeat said that nothing is left, the home would forget the decision."""
    group = Group()
    for number, keys in enumerate(pieces, 1):
        held = puts([bytes([key]) for key in keys])
        assert not group.do(joined(lock(held.keys[0], ORDER), held), number).failures
    decided = ORDER._replace(what=DECIDED)
    decide = Batch(bytes([b.DECIDE]), [b"a"], [None])
    assert not group.do(joined(decide, lock(b"a", decided)), 1, "client").failures
    assert (group.settle(3), group.holds) == (b"1", 1)
    assert (group.settle(3), group.holds) == (None, 1)
    assert (group.settle(4), group.holds) == (NONE_LEFT, 0)
    found = group.do(Batch(bytes([b.GET]) * 2, [b"m", b"o"]), 5)
    assert found.outcomes == bytes([b.FOUND]) * 2


@pytest.mark.parametrize("spare", [0, 60, 500, 6000])
def test_what_can_be_held_can_be_settled(spare: int) -> None:
    """A touch brings the value into the log, and the order that settles it may be longer than the one that holds it."""
    group = Group()
    room = Sizes(1 << 20).batch - ENVELOPE_BYTES - 3 * operation_bytes(b"m", ORDER.encode()) - spare
    for number, (key, size) in enumerate([(b"m", room // 2), (b"o", room // 2)], 1):
        group.do(Batch(bytes([b.PUT]), [key], [b"x" * size]), number)
    lifetimes = {0: 10**6, 1: 10**6}
    touch = Batch(bytes([b.KINDS["touch"]]) * 2, [b"m", b"o"], [None] * 2, ttls_ms=lifetimes)
    is_held = not group.do(joined(lock(b"m", ORDER), touch), 5).failures
    assert is_held == (spare == 6000)
    assert group.settle(6) == NONE_LEFT
    assert group.holds == 0
