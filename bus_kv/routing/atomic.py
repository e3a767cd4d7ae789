"""Requests of several operations that all happen, or none does.

If one group has all the keys, of whatever shards and keyspaces, it judges them as one batch. Transactions that begin
together share that batch, a bundle. Else, and if its log does not take them at once, a node carries the request out:
see nodes/DESIGN.md, "Transactions".
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.errors import (
    BusKVError,
    Conflict,
    PreconditionFailed,
    ValueTooLarge,
    WrongShard,
    from_body,
)
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.requests import result_of
from bus_kv.protocol.sizes import ENVELOPE_BYTES, OPERATION_BYTES
from bus_kv.protocol.transactions import fingerprint, home_of, written
from bus_kv.routing.part import Part

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.batch import BatchReply
    from bus_kv.protocol.requests import DataRequest, RequestId
    from bus_kv.routing.router import Router

    Result: TypeAlias = dict[str, Any] | BusKVError

FIRST_INDEX = 2
"""Of the client's first operation in an atomic batch; the decision has those before it."""


@dataclass(slots=True)
class Whole:
    """Operations that are answered together. Each has the token (whole, its place)."""

    answer: Callable[[list[Any]], None]
    since_ns: int
    missing: int
    is_left: bool = False
    """Nobody waits for the answer any more."""
    results: list[Any] = field(init=False)

    def __post_init__(self) -> None:
        self.results = [None] * self.missing

    def tokens(self) -> list[Any]:
        return [(self, place) for place in range(self.missing)]

    def take(self, place: int, outcome: Any) -> None:
        self.results[place] = outcome.to_body() if isinstance(outcome, BusKVError) else outcome
        self.missing -= 1
        if not self.missing:
            self.answer(self.results)


def judge(
    router: Router, request: DataRequest, id: RequestId, answer: Callable[[Result], None],
    now_ns: int,
) -> Whole | None:  # fmt: skip
    """Have the group that has all the keys judge an atomic request; `answer` gets its results, or why it has not
    happened. None: no group has all of them, or its log does not take them at once."""
    batch, count, is_txn = request.batch, len(request.batch), request.verb == "txn"
    known, keyspaces = router.map, request.keyspaces or [request.keyspace] * count
    assert known is not None
    stretches = {*map(known.stretch_of, keyspaces, batch.keys)}
    group, *others = {stretch and stretch.group for stretch in stretches}
    if group is None or others or request.keyspace not in known.keyspaces:
        return None
    heads, batch.keyspaces = 0, request.keyspaces
    if batch.kinds.count(b.GET) < count:
        # Its own judgement is the decision, wherever the keys lie when it is repeated.
        keyspace, home = home_of(written(batch, keyspaces), known.keyspaces)
        decide = Batch(bytes([b.DECIDE]), [home], [fingerprint(request)])
        decide.keyspaces = request.keyspaces and [keyspace]
        batch = b.joined(decide, batch)
        batch.indexes, heads = [0, *range(FIRST_INDEX, FIRST_INDEX + count)], 1
    size = batch.data_bytes + OPERATION_BYTES * len(batch) + sum(map(len, batch.keyspaces))
    if len(batch) > router.sizes.operations or size + ENVELOPE_BYTES > router.sizes.batch:
        return None
    batch.client, number = id
    batch.numbers, batch.indexes = [number] * len(batch), batch.indexes or [*range(count)]
    batch.consistency = request.consistency or known.keyspaces[request.keyspace].consistency
    batch.atomic = True
    then = partial(_answer_judged, answer, heads, request.reads if is_txn else None)
    if b.may_share(batch.kinds) and all([stretch and stretch.is_ok for stretch in stretches]):
        whole = Whole(then, now_ns, len(batch))
        if router.submit_transaction(group, request.keyspace, batch, whole.tokens(), now_ns):
            return whole
    return execute(router, request.keyspace, batch, then, now_ns)


def execute(
    router: Router, keyspace: str, batch: Batch, then: Callable[[list[Any]], None], now_ns: int,
    group: str = "",
) -> Whole:  # fmt: skip
    """Have a group execute an atomic batch that has an identity: this one, or the one that has its keys. `then` gets a
    result for each operation."""
    whole, deadlines_ns = Whole(then, now_ns, len(batch)), [now_ns + router.timeout_ns] * len(batch)
    part = Part(keyspace, whole.tokens(), deadlines_ns, batch, only_group=group)
    part.at_one = batch.consistency == "one" and part.is_read
    part.is_one_request = True
    router.submit(part, now_ns)
    return whole


def _answer_judged(
    answer: Callable[[Result], None], heads: int, reads: int | None, results: list[Any]
) -> None:
    """`reads`: so many results of a transaction are about what it has read. None: it is a batch, which has a result for
    each operation also if nothing was done."""
    failure = failure_of(results, heads)
    if reads is None and not isinstance(failure, WrongShard):
        return answer({"results": results[heads:]})
    if failure is not None:
        is_refused = isinstance(failure, PreconditionFailed)
        return answer(Conflict(failure.message) if is_refused else failure)
    return answer(committed(results[heads:], reads or 0))


def committed(results: list[Any], reads: int) -> dict[str, Any]:
    """The answer to a transaction."""
    return {"committed": True, "results": results[reads:]}


def failure_of(results: list[Any], heads: int) -> BusKVError | None:
    """Why an atomic batch was not done; so many operations stand before those of its client."""
    if "code" not in results[0]:
        return None
    cause = results[0].get("cause")
    place = 0 if cause is None else heads + cause
    return from_body(results[place if place < len(results) else 0])


def told(part: Part, reply: BatchReply) -> list[Any]:
    """The results of a part's operations as they stand on the wire."""
    batch = part.batch
    assert batch is not None
    results: list[Any] = [
        result_of(batch, reply, i, shard, part.answered_by) for i, shard in enumerate(part.shards())
    ]
    if part.is_one_request and b.UNANSWERED in reply.outcomes:
        for i, outcome in enumerate(reply.outcomes):
            results[i] = _too_much() if outcome == b.UNANSWERED else results[i]
    return results


def _too_much() -> BusKVError:
    return ValueTooLarge("the values do not fit into one reply; ask for fewer keys at once")
