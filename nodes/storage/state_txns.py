"""What the state tells of transactions: a row for each that was decided here, and the keys that the others hold."""

from __future__ import annotations

from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.batch import (
    ABORT,
    APPLIED,
    DECIDE,
    LOCK,
    MISSING,
    REFUSED,
    REPEATED,
    decode_batch,
    shown_client,
)
from bus_kv.protocol.logged import seqs_taken
from bus_kv.protocol.ranges import PREFIX_BYTES, key_in
from bus_kv.protocol.tracing import split_context
from bus_kv.protocol.transactions import Order, order_of, read_held
from nodes.storage.state_ranges import within

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bus_kv.core.machine import Mark
    from bus_kv.protocol.batch import Batch
    from bus_kv.protocol.logged import LoggedBatch

TOKENS_MAX = 16
"""Of a transaction, kept to name its shards."""
_APPLIED = bytes([outcome in APPLIED for outcome in range(256)])
_NO_ORDER = Order("", ("", 0), "")
HELD = """
(SELECT unnest(?::BLOB[]) AS key, unnest(?::UTINYINT[]) AS op, unnest(?::VARCHAR[]) AS txn_id,
    unnest(?::BIGINT[]) AS time_ms, unnest(?::VARCHAR[]) AS participants)
"""
"""The table with the columns of `held_in`."""


def decided_in(logged: LoggedBatch) -> Iterator[tuple[Any, ...]]:
    """A row of `txns` for each transaction of a batch that begins with DECIDE.

    One that writes nothing has the seq of a neighbour; its `place` in the batch tells them apart. `key` is its home.
    An order names the `participants`. Without one they are the shards of the home and of `tokens`. `refused` is a key
    as users know it.
    """
    batch, outcomes, seq = logged.batch, logged.outcomes, logged.first
    applied = [0, *accumulate(outcomes.translate(_APPLIED))]
    client, last = shown_client(batch.client), seq + seqs_taken(outcomes) - 1
    traces = {i: context for first, end, context in batch.traces for i in range(first, end)}
    begins = [i for i, kind in enumerate(batch.kinds) if kind == DECIDE]
    for begin, end in pairwise([*begins, len(batch)]):
        if outcomes[begin] != REPEATED:
            order, is_committed = _order_in(batch, begin + 1), outcomes[begin] == MISSING
            yield (
                logged.epoch, min(seq + applied[begin], last), begin, logged.time_ms, client, batch.numbers[begin],
                is_committed, batch.keys[begin], [] if order.shards else _some(batch.keys[begin + 1 : end]),
                ",".join(order.shards) or None, order.took_ms,
                None if is_committed else _refused(logged, begin, end, order),
                split_context(traces[begin])[0] if begin in traces else None,
            )  # fmt: skip


def _order_in(batch: Batch, i: int) -> Order:
    """What the node that has carried a transaction out tells of it; nothing if all keys are in one group."""
    if i < len(batch.kinds) and batch.kinds[i] in (ABORT, LOCK):
        try:
            return order_of(batch, i)
        except MalformedRequest:
            pass  # any client may send an ABORT
    return _NO_ORDER


def _some(tokens: list[bytes]) -> list[bytes]:
    """Of many: the lowest, the highest, and some at even distances between them."""
    if len(tokens) <= TOKENS_MAX:
        return tokens
    tokens = sorted(tokens)
    return [tokens[i * (len(tokens) - 1) // (TOKENS_MAX - 1)] for i in range(TOKENS_MAX)]


def _refused(logged: LoggedBatch, begin: int, end: int, order: Order) -> bytes | None:
    """The key because of which the transaction of these operations is aborted."""
    token, at = order.refused, logged.outcomes.find(REFUSED, begin, end)
    if at >= 0 and ABORT not in logged.batch.kinds[begin:end]:
        token = logged.batch.keys[at]
    return key_in(token) if len(token) > PREFIX_BYTES else None


def held_in(body: bytes) -> list[list[Any]]:
    """Columns for HELD, of what a mark has: a row for each operation that waits for a decision."""
    rows = []
    for order, encoded, time_ms in read_held(body).holds:
        part, (client, number) = decode_batch(encoded), order.txn
        told = (f"{shown_client(client)}:{number}", time_ms, ",".join(order.shards))
        rows += [(key, kind, *told) for key, kind in zip(part.keys, part.kinds, strict=True)]
    return [[*column] for column in zip(*rows, strict=True)] or [[]] * 5


def present(mark: Mark) -> tuple[str, list[Any]]:
    """The condition for the records that have not ended at the mark, and its parameters. Those that a
    transaction holds do not end."""
    ended = [f"expires_at <= {mark.time_ms}"]
    ended += [
        f"(epoch < {epoch} AND expires_at <= {time_ms} AND {within(ranges)})"
        for epoch, time_ms, ranges in mark.set_back
    ]
    has_not, held = f"({' OR '.join(ended)}) IS NOT TRUE", held_in(mark.held)[0]
    if not held:
        return has_not, []
    return f"({has_not} OR key IN (SELECT unnest(?::BLOB[])))", [held]
