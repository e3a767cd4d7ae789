"""The gateway routes `bkv.<verb>` requests for clients that do not have the shard map.

Single operations without a request_id share the router's lanes, as if one client had sent them. Other requests keep
their own request id and bypass the lanes. A batch for a local replica does not go over the bus.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.core.machine import Publish, SendRequest
from bus_kv.errors import BusKVError, Overloaded, PreconditionFailed, ShardUnavailable, WrongShard
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import LEFT_OUT, split_batch
from bus_kv.protocol.requests import DataRequest, ScanRequest, locate
from bus_kv.protocol.shard_map import STAGING_FORMAT
from bus_kv.routing.atomic import Collector, submit_atomic, wire_results
from bus_kv.routing.pending import PendingBatch
from bus_kv.routing.router import Router, no_keyspace
from nodes.gateway.pages import Page
from nodes.kv.request import Request

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.protocol.batch import BatchReply
    from bus_kv.protocol.messages import Heartbeat
    from bus_kv.protocol.requests import ShardRequest
    from nodes.context import Context
    from nodes.groups.requests import Requests

    Result: TypeAlias = dict[str, Any] | BusKVError

OPERATIONS_MIN = 16
GROWTH, REDUCTION = 1.01, 0.8
"""Factors applied to the concurrency limit after a reply, and after OVERLOADED."""


@dataclass(slots=True)
class Call:
    """A client request in progress. It serves as the router's handle."""

    respond: Callable[[Result], None]
    since_ns: int
    size: int = 0
    """Bytes of keys and values."""


class Gateway(Router):
    def __init__(self, node: Context, requests: Requests) -> None:
        super().__init__(
            node.config.id,
            node.config.subjects,
            node.knobs,
            node.sizes,
            timeout_ns=node.answer_within_ns,
            outstanding_max=2 * node.knobs.calls_max,
            is_gateway=True,
        )
        self.map = node.map
        self._node, self._requests = node, requests
        self._bytes = 0
        """Bytes of keys and values in the requests in progress."""
        self._operations_max = float(node.knobs.calls_max)
        """The adaptive limit of concurrent operations."""
        self._reduced_ns = 0
        """Time of the last reduction. Refusals of older requests do not reduce the limit again."""
        self.start_transaction: Callable[[DataRequest, tuple[str, int], Callable[[Result], None]], None]
        """Starts a transaction that spans groups. Set by the node."""

    def start(
        self, request: DataRequest | ShardRequest, now_ns: int, respond: Callable[[Result], None], trace: str = ""
    ) -> None:
        """Route a request. `respond` is called exactly once."""
        if self.is_full:
            return respond(Overloaded("this node has too many requests in progress; send it again"))
        keyspace = self._node.map.keyspaces.get(request.keyspace)
        if keyspace is None:
            not_ready = ShardUnavailable("no shards exist yet; send it again in a moment")
            return respond(no_keyspace(request.keyspace) if self._node.map.keyspaces else not_ready)
        request.consistency = request.consistency or keyspace.consistency
        if not isinstance(request, DataRequest):
            identity = None
            if isinstance(request, ScanRequest):
                locate(request, keyspace.policy)
                identity = keyspace.identity if self._node.map.format >= STAGING_FORMAT else None
                if request.erase == ("", 0):  # a delete_prefix without a request_id
                    request.erase = self._node.request_ids.next()
            return self._start_page(Page(request, trace, identity), Call(respond, now_ns), now_ns)
        batch = request.batch
        if request.verb == "cancel":
            respond = partial(_respond_to_cancel, respond)
        call = Call(respond, now_ns, batch.data_bytes)
        self._bytes += call.size
        if batch.atomic:
            return self._start_atomic(request, call, now_ns, trace)
        if request.verb == "batch" or request.request_id is not None:
            batch.traces = [(0, len(batch), trace)] if trace else []
            return self._start_batch(request, call, now_ns)
        key, scope = batch.keys[0], (request.keyspace, request.consistency)
        if request.verb == "get":
            return self.get(key, call, now_ns, *scope, trace)
        value = batch.values[0] if batch.values else None
        condition, ttl_ms = batch.conditions.get(0, LEFT_OUT), batch.ttls_ms.get(0)
        return self.write(batch.kinds[0], key, value, call, now_ns, *scope, condition, ttl_ms, trace)

    def _start_atomic(self, request: DataRequest, call: Call, now_ns: int, trace: str) -> None:
        """Execute an atomic request as one batch if possible, otherwise as a distributed transaction."""
        id, batch = request.request_id or self._node.request_ids.next(), request.batch
        batch.traces = [(0, len(batch), trace)] if trace else []

        finish = partial(self._respond, call)

        def on_result(result: Result) -> None:
            has_time = self._node.now_ns - now_ns < self.timeout_ns // 2
            if isinstance(result, WrongShard) and has_time:  # a move has separated its keys
                return self.start_transaction(request, id, finish)
            return finish(result)

        if not submit_atomic(self, request, id, on_result, now_ns):
            self.start_transaction(request, id, finish)

    def _start_batch(self, request: DataRequest, call: Call, now_ns: int) -> None:
        """Route operations that share one request id."""
        batch, count = request.batch, len(request.batch)
        batch.consistency = request.consistency or ""
        batch.client, number = request.request_id or self._node.request_ids.next()
        batch.numbers = [number] * count
        handles: list[Any] = [call]
        if request.verb == "batch":
            batch.indexes = [*range(count)]
            collector = Collector(lambda results: self._respond(call, {"results": results}), now_ns, count)
            handles = collector.handles()
        # Gets in a batch with writes go to the primary, because they must see those writes.
        at_one = batch.consistency == "one" and batch.kinds.count(b.GET) == count
        deadlines_ns = [now_ns + self.timeout_ns] * count
        for piece in split_batch(batch, self.sizes.batch):
            own, handles = handles[: len(piece)], handles[len(piece) :]
            pending = PendingBatch(request.keyspace, own, deadlines_ns[: len(piece)], piece, at_one=at_one)
            pending.is_one_request = request.verb == "batch"
            self.submit(pending, now_ns)

    def _start_page(self, page: Page, call: Call, now_ns: int) -> None:
        def respond(outcome: Result) -> None:
            result = page.result(outcome)
            if result is None:
                self._start_page(page, call, now_ns)
            else:
                call.respond(result)

        deadline_ns = now_ns + self.timeout_ns
        pending = PendingBatch(page.request.keyspace, [Call(respond, now_ns)], [deadline_ns], query=page)
        self.submit(pending, self._node.now_ns)

    # ---- load ----

    @property
    def is_busy(self) -> bool:
        return self.outstanding > 0

    @property
    def is_full(self) -> bool:
        is_at_limit = self.outstanding >= self._operations_max
        return is_at_limit or self._bytes > self._knobs.parked_bytes_max

    def _adapt(self, since_ns: int, is_refused: bool) -> None:
        """Adjust the concurrency limit to the primaries' capacity, because refusing a request also costs them time."""
        if not is_refused:
            self._operations_max = min(self._operations_max * GROWTH, self._knobs.calls_max)
        elif since_ns > self._reduced_ns:
            self._reduced_ns = self._node.now_ns
            used = min(self._operations_max, self.outstanding)
            self._operations_max = max(used * REDUCTION, OPERATIONS_MIN)

    # ---- hooks of the router ----

    def _request(self, subject: str, body: bytes) -> int:
        correlation = self._node.next_correlation()
        self._node.add_effect(SendRequest(correlation, subject, body))
        return correlation

    def _publish(self, subject: str, body: bytes) -> None:
        self._node.add_effect(Publish(subject, body))

    def _refresh_map(self, now_ns: int, is_stale: bool = False, from_store: bool = False) -> None:
        self._node.fetch_map()

    def _next_request_ids(self, count: int) -> tuple[str, Sequence[int]]:
        ids = [self._node.request_ids.next() for _ in range(count)]
        return ids[0][0], [number for _, number in ids]

    def _on_outcome(self, pending: PendingBatch, failure: BusKVError | None) -> None:
        if failure is not None and not pending.final_error(failure).definite:
            # The caller's error will show the request id.
            self._node.request_ids.retire((pending.request_id or "").rpartition(":")[0])

    def _on_unreadable(self, error: Exception) -> None:
        self._node.drop("answer", error if isinstance(error, BusKVError) else BusKVError(repr(error)))

    def _submit_locally(self, pending: PendingBatch) -> bool:
        node, reply = self._node, self._requests.reply
        if pending.node != self._name:
            replica = node.replicas.try_use(pending.group) if pending.to_any_replica else None
            if replica is None or not replica.serves_at_one:
                return False
        self._timers.start(pending.id, pending.give_up_ns, pending)  # never suspect this node
        pending.replied_by = self._name
        deadline_ns = node.now_ns + (pending.give_up_ns - node.now_ns) * 4 // 5
        if isinstance(page := pending.query, Page):
            request = Request.for_query(page.group_request, pending.epoch, deadline_ns, reply)
            request.last_hand_over, request.trace = page.handed, page.trace
        else:
            epoch = None if pending.to_any_replica else pending.epoch
            request = Request(pending.batch, b"", epoch, deadline_ns, reply)
        request.reply_to = partial(self._on_local_reply, pending, pending.id)
        self._requests.admit(pending.group, pending.keyspace, request)
        return True

    def _on_local_reply(self, pending: PendingBatch, id: int, reply: BatchReply | dict[str, Any] | BusKVError) -> None:
        if pending.id != id:  # the attempt was abandoned
            return
        if isinstance(reply, dict | BusKVError):
            return self._on_reply(pending, reply, self._node.now_ns)
        self._on_reply(pending, (reply, wire_results(pending, reply)), self._node.now_ns)

    def _results(self, pending: PendingBatch, reply: BatchReply) -> list[Any]:
        return wire_results(pending, reply)

    def _deliver(self, handles: Sequence[Any], outcomes: Sequence[Any]) -> None:
        first = handles[0][0] if type(handles[0]) is tuple else handles[0]
        self._adapt(first.since_ns, isinstance(outcomes[0], Overloaded))
        for handle, outcome in zip(handles, outcomes, strict=True):
            if type(handle) is tuple:
                collector, position = handle
                collector.set_result(position, outcome)
            else:
                self._respond(handle, outcome)

    def _respond(self, call: Call, result: Result) -> None:
        self._bytes -= call.size
        call.respond(result)

    def on_heartbeat(self, beat: Heartbeat) -> None:
        """Clear suspicions of the sender and its active groups. Without traffic, nothing else would clear them."""
        self.on_sign_of_life(beat.node, self._node.now_ns)
        for report in beat.groups if self.peers.silent_groups else ():
            group = self._node.map.groups.get(report.id)
            if report.status == "active" and group is not None and group.primary == beat.node:
                self.peers.silent_groups.pop(report.id, None)


def _respond_to_cancel(respond: Callable[[Result], None], result: Result) -> None:
    """Translate the result of an ABORT. A refusal means that the request will never take effect."""
    if isinstance(result, PreconditionFailed):
        respond({"state": "cancelled"})
    else:
        respond({"state": "done", **result} if isinstance(result, dict) else result)
