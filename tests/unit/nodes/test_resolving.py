"""Resolving a transaction that has several intents in one group."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import ENVELOPE_BYTES, Batch, BatchReply, Sizes, joined, operation_bytes
from bus_kv.protocol.operations import KINDS
from bus_kv.protocol.transactions import COMMITTED, NONE_LEFT, PREPARE, RESOLVE, Step
from nodes.kv.request import Request
from tests.support.state import puts
from tests.support.trio import LATE_NS, Trio, calling

STEP = Step(PREPARE, ("client", 1), "run", ("default", b"a"), [("g1", 0)], timeout_units=2)


def step_batch(key: bytes, step: Step | None = None) -> Batch:
    return Batch(bytes([b.TXN_STEP]), [key], [step.encode() if step else None])


class Group:
    def __init__(self) -> None:
        self.trio = Trio()
        self.trio.serve()

    def do(self, batch: Batch, number: int, client: str = "driver") -> BatchReply:
        answers: list[Any] = []
        batch.client, batch.numbers = client, [number] * len(batch)
        batch.indexes, batch.atomic = [*range(len(batch))], True
        request = Request(batch, batch.encode(), 1, LATE_NS, calling(answers.append))
        self.trio.nodes["n1"].replica.submit(request)
        self.trio.settle()
        [reply] = answers
        assert isinstance(reply, BatchReply)
        return reply

    def resolve(self, number: int) -> bytes | None:
        """Send a RESOLVE and return the number of remaining intents from its reply."""
        step = STEP._replace(kind=RESOLVE, commit=True)
        reply = self.do(joined(step_batch(b"m", step), step_batch(b"o")), number)
        assert not reply.failures
        return (reply.values or [None])[0]

    @property
    def intents(self) -> int:
        return self.trio.nodes["n1"].replica.store.locks.end.count("run")


@pytest.mark.parametrize("pieces", [(b"m", b"no"), (b"mn", b"o"), (b"m", b"o")])
def test_a_repeated_resolve_resolves_nothing_more(pieces: tuple[bytes, bytes]) -> None:
    """If the repeat reported that no intent is left, the deciding group would forget the decision too early."""
    group = Group()
    for number, keys in enumerate(pieces, 1):
        held = puts([bytes([key]) for key in keys])
        assert not group.do(joined(step_batch(held.keys[0], STEP), held), number).failures
    decided = STEP._replace(kind=COMMITTED)
    decide = Batch(bytes([b.DECIDE]), [b"a"], [None])
    assert not group.do(joined(decide, step_batch(b"a", decided)), 1, "client").failures
    assert (group.resolve(3), group.intents) == (b"1", 1)
    assert (group.resolve(3), group.intents) == (None, 1)
    assert (group.resolve(4), group.intents) == (NONE_LEFT, 0)
    found = group.do(Batch(bytes([b.GET]) * 2, [b"m", b"o"]), 5)
    assert found.outcomes == bytes([b.FOUND]) * 2


@pytest.mark.parametrize("spare", [0, 60, 500, 6000])
def test_every_accepted_intent_can_be_resolved(spare: int) -> None:
    """A touch copies the value into the log, and the RESOLVE step may be longer than the PREPARE step."""
    group = Group()
    room = Sizes(1 << 20).batch - ENVELOPE_BYTES - 3 * operation_bytes(b"m", STEP.encode()) - spare
    for number, (key, size) in enumerate([(b"m", room // 2), (b"o", room // 2)], 1):
        group.do(Batch(bytes([b.PUT]), [key], [b"x" * size]), number)
    ttls_ms = {0: 10**6, 1: 10**6}
    touch = Batch(bytes([KINDS["touch"]]) * 2, [b"m", b"o"], [None] * 2, ttls_ms=ttls_ms)
    is_held = not group.do(joined(step_batch(b"m", STEP), touch), 5).failures
    assert is_held == (spare == 6000)
    assert group.resolve(6) == NONE_LEFT
    assert group.intents == 0


def test_an_intent_is_resolved_after_max_payload_was_reduced() -> None:
    group = Group()
    group.do(Batch(bytes([b.PUT]), [b"m"], [b"x" * 500_000]), 1)
    touch = Batch(bytes([KINDS["touch"]]), [b"m"], [None], ttls_ms={0: 10**6})
    assert not group.do(joined(step_batch(b"m", STEP), touch), 2).failures
    group.trio.nodes["n1"].replica.store.sizes = Sizes(1 << 17)
    assert (group.resolve(3), group.intents) == (NONE_LEFT, 0)
