"""Transactions that are uploaded in pieces: the limits, and the client's result when nodes fail."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import pytest

from bus_kv.client.transactions import Transaction
from bus_kv.errors import (
    BusKVError,
    ClientClosed,
    Conflict,
    KeyspaceUnknown,
    OutcomeUnknown,
    ShardUnavailable,
    ValueTooLarge,
)
from bus_kv.knobs import Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, Sizes
from bus_kv.protocol.requests import DataRequest
from nodes.gateway.uploads import Uploads

if TYPE_CHECKING:
    from collections.abc import Callable

FORGOTTEN = {"received": 2}
"""The reply to the last piece from a node that has lost the first one."""
COMMITTED = {"committed": True, "results": []}


async def commit(last: Callable[[str], dict[str, Any]]) -> list[str]:
    """Commit two pieces; `last` replies to the second or raises. Return the nodes that received it."""
    asked: list[str] = []

    async def call(verb: str, fields: dict[str, Any], *, node: str) -> dict[str, Any]:
        if fields["piece"] == [1, 2]:
            return {"received": 1}
        asked.append(node)
        return last(node)

    async def nodes(count: int) -> list[str]:
        return ["n1", "n2", "n3"][:count]

    db = SimpleNamespace(
        sizes=Sizes(1 << 20),
        call=call,
        timeout_s=None,
        select_replica_nodes=nodes,
        new_request_id=lambda: "c:1",
        leave_transaction=lambda *_: None,
    )
    tx = Transaction(cast("Any", db), "default")
    for key in ("a", "b"):
        tx.put(key, "v" * 900_000)
    await tx.commit()
    return asked


async def test_the_upload_restarts_at_another_node_if_a_piece_is_lost() -> None:
    assert await commit(lambda node: FORGOTTEN if node == "n1" else COMMITTED) == ["n1", "n2"]
    with pytest.raises(ShardUnavailable, match="lost a piece"):
        await commit(lambda _: FORGOTTEN)


@pytest.mark.parametrize("refusal", [KeyspaceUnknown("its map is old"), ShardUnavailable("later")])
async def test_after_a_silent_node_only_a_decision_is_final(refusal: BusKVError) -> None:
    def answer_with(second: BusKVError) -> Callable[[str], dict[str, Any]]:
        def answer(node: str) -> dict[str, Any]:
            raise OutcomeUnknown("no node replied in time") if node == "n1" else second

        return answer

    with pytest.raises(OutcomeUnknown):
        await commit(answer_with(refusal))
    with pytest.raises(Conflict):
        await commit(answer_with(Conflict("a key has changed")))


async def test_the_outcome_stays_unknown_if_the_retry_is_refused() -> None:
    """After an attempt with an unknown outcome, a later refusal does not prove that nothing happened."""
    failures: list[BusKVError] = [
        OutcomeUnknown("no answer"),
        ShardUnavailable("not now"),
        ClientClosed("closed"),
        Conflict("a key has changed"),
    ]

    async def call(verb: str, fields: dict[str, Any]) -> dict[str, Any]:
        raise failures.pop(0)

    db = SimpleNamespace(sizes=Sizes(1 << 20), call=call, timeout_s=None, new_request_id=lambda: "c:1")
    tx = Transaction(cast("Any", db), "default")
    tx.put("k", "v")
    told: list[tuple[type, bool]] = []
    while failures:
        with pytest.raises(BusKVError) as failure:
            await tx.commit()
        told.append((failure.type, failure.value.retriable))
    unknown = [(OutcomeUnknown, True), (OutcomeUnknown, True), (OutcomeUnknown, False)]
    assert told == [*unknown, (Conflict, False)]


def test_an_upload_has_an_operation_limit() -> None:
    """Each operation costs memory and time, even if there are few distinct keys."""
    node = SimpleNamespace(now_ns=0, knobs=Knobs())
    uploads, answers = Uploads(cast("Any", node)), list[Any]()
    for number in range(1, 11):
        batch = Batch(bytes([b.DELETE]) * 3000, [b"k"] * 3000, [None] * 3000)
        request = DataRequest("txn", "default", None, ("c", 1), batch, piece=(number, 1000))
        assert uploads.take(request, answers.append) is None
    assert answers[:6] == [{"received": number} for number in range(1, 7)]
    assert isinstance(answers[6], ValueTooLarge)


def test_an_incomplete_upload_times_out() -> None:
    node = SimpleNamespace(now_ns=0, knobs=Knobs())
    uploads, answers = Uploads(cast("Any", node)), list[Any]()

    def take(number: int) -> DataRequest | None:
        batch = Batch(bytes([b.DELETE]), [b"k%d" % number], [None])
        request = DataRequest("txn", "default", None, ("c", 1), batch, piece=(number, 2))
        return uploads.take(request, answers.append)

    assert take(1) is None
    uploads.on_deadline(uploads.timers.next_ns)
    assert take(2) is None
    whole = take(1)
    assert whole is not None
    assert whole.batch.keys == [b"k1", b"k2"]
