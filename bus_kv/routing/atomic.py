"""Atomic requests whose keys are all in one group.

The group evaluates such a request as one batch. Transactions that start in the same turn share a batch, called a
multi-transaction batch. A request that spans groups or exceeds one batch is coordinated by a node instead: see
nodes/gateway/DESIGN.md, "Transactions".
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from bus_kv import knobs
from bus_kv.errors import BusKVError, Conflict, PreconditionFailed, ValueTooLarge, WrongShard, from_body
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import ENVELOPE_BYTES, OPERATION_BYTES, TRACE_CONTEXT, Batch, BatchReply
from bus_kv.protocol.replies import BatchResults, OperationOutcome, result_of
from bus_kv.protocol.requests import DataRequest, RequestId
from bus_kv.protocol.transactions import deciding_key_of, fingerprint, written
from bus_kv.routing.pending import Collector, H, OnResults, PendingBatch
from bus_kv.routing.router import Router

OnDone: TypeAlias = Callable[[BatchResults | BusKVError], None]

FIRST_INDEX = 2
"""Index of the client's first operation in an atomic batch. Lower indexes are reserved for the decision."""


def submit_atomic(
    router: Router[H], request: DataRequest, id: RequestId, on_done: OnDone, now_ns: int, timeout_ns: int = 0
) -> Collector | None:
    """Send an atomic request to the group that owns its keys. `on_done` receives the reply or the error.

    Return None, and send nothing, if the request spans groups or exceeds one batch.
    """
    shard_map, batch, count = router.map, request.batch, len(request.batch.keys)
    assert shard_map is not None
    keyspaces, groups, is_served = request.keyspaces or [request.keyspace] * count, set(), True
    for group_range in map(shard_map.group_range_of, keyspaces, batch.keys):
        if group_range is None:
            return None
        groups.add(group_range.group)
        is_served &= group_range.is_ok
    if len(groups) > 1 or request.keyspace not in shard_map.keyspaces:
        return None
    offset, batch.keyspaces = 0, request.keyspaces
    if batch.kinds.count(b.GET) < count:
        # Record the decision at the deciding key, where a retry finds it even if the keys have moved apart.
        batch = _with_decision(request, *deciding_key_of(written(batch, keyspaces), shard_map.keyspaces))
        offset, count = 1, count + 1
    data_bytes = batch.data_bytes
    size = ENVELOPE_BYTES + data_bytes + OPERATION_BYTES * count + sum(map(len, batch.keyspaces))
    if count > router.sizes.operations or size > router.sizes.batch:
        return None
    batch.client, number = id
    batch.numbers, batch.indexes = [number] * count, batch.indexes or [*range(count)]
    batch.consistency = request.consistency or shard_map.keyspaces[request.keyspace].consistency
    batch.atomic = True
    on_results = partial(_on_results, on_done, offset, request.reads if request.verb == "txn" else None)
    if is_served and b.may_share(batch.kinds) and not knobs.extra_time_ns(count, data_bytes):
        collector = Collector(on_results, count)
        deadline_ns = router.deadline(now_ns, timeout_ns)
        if router.submit_transaction(groups.pop(), request.keyspace, batch, collector.slots(), deadline_ns):
            return collector
    return execute(router, request.keyspace, batch, on_results, now_ns, timeout_ns=timeout_ns)


def _with_decision(request: DataRequest, keyspace: str, deciding_key: bytes) -> Batch:
    """Return a copy of the request's operations that starts with a DECIDE."""
    own = request.batch
    batch = Batch(bytes([b.DECIDE]) + own.kinds, [deciding_key, *own.keys], [fingerprint(request), *own.values])
    batch.indexes = [0, *range(FIRST_INDEX, FIRST_INDEX + len(own.keys))]
    for i, condition in own.conditions.items():
        batch.conditions[i + 1] = condition
    for i, ttl_ms in own.ttls_ms.items():
        batch.ttls_ms[i + 1] = ttl_ms
    if own.traces:
        batch.traces = [(0, len(batch), own.traces[0][TRACE_CONTEXT])]
    if own.keyspaces:
        batch.keyspaces = [keyspace, *own.keyspaces]
    return batch


def execute(
    router: Router[H],
    keyspace: str,
    batch: Batch,
    on_done: OnResults,
    now_ns: int,
    group: str = "",
    extra_time_ns: int = 0,
    timeout_ns: int = 0,
) -> Collector:
    """Send a numbered atomic batch to `group`, or to the owner of its keys. `on_done` gets one result per operation.

    The default deadline is extended by the batch's own extra time, or by `extra_time_ns` if that is more.
    """
    collector, own_ns = Collector(on_done, len(batch)), batch.extra_time_ns
    deadlines_ns = [router.deadline(now_ns, timeout_ns, max(own_ns, extra_time_ns))] * len(batch)
    pending: PendingBatch[H] = PendingBatch(keyspace, collector.slots(), deadlines_ns, batch, only_group=group)
    pending.at_one = batch.consistency == "one" and pending.is_read
    pending.is_one_request, pending.extra_time_ns = True, own_ns
    router.submit(pending, now_ns)
    return collector


def _on_results(on_done: OnDone, offset: int, reads: int | None, results: list[OperationOutcome]) -> None:
    """Build the reply. `reads` is the size of a transaction's read set, or None for an atomic batch.

    The reply to an atomic batch has one result per operation even if the batch was refused.
    """
    failure = failure_of(results, offset)
    if reads is None and not isinstance(failure, WrongShard):
        on_done({"results": results[offset:]})
        return
    if failure is not None:
        is_refused = isinstance(failure, PreconditionFailed) and failure.is_final
        on_done(Conflict(failure.message) if is_refused else failure)
        return
    on_done(committed(results[offset:], reads or 0))


def committed(results: list[OperationOutcome], reads: int) -> BatchResults:
    """Return the reply to a committed transaction, without the results of its read checks."""
    return {"committed": True, "results": results[reads:]}


def failure_of(results: list[OperationOutcome], offset: int) -> BusKVError | None:
    """Return why an atomic batch was refused, if it was. The client's operations start at `offset`."""
    first = results[0]
    if "code" not in first:
        return None
    position = offset + first["cause"] if "cause" in first else 0
    return from_body(results[position if position < len(results) else 0])


def wire_results(pending: PendingBatch[H], reply: BatchReply) -> list[OperationOutcome | BusKVError]:
    """Return the result of each operation in wire format."""
    batch = pending.batch
    results: list[OperationOutcome | BusKVError] = [
        result_of(batch, reply, i, shard, pending.replied_by) for i, shard in enumerate(pending.shards())
    ]
    if pending.is_one_request and b.UNANSWERED in reply.outcomes:
        for i, outcome in enumerate(reply.outcomes):
            if outcome == b.UNANSWERED:
                results[i] = ValueTooLarge("the values do not fit into one reply; ask for fewer keys")
    return results
