"""The client's state machine. It connects the router to the driver, and turns replies into entries and receipts.

A put or get uses only the first section. The others track the shard map, send calls, and order unfinished writes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import repeat
from typing import Any, Generic

from msgspec import Struct

from bus_kv.client import unfinished
from bus_kv.client.calls import NoCoordinator, PendingCall
from bus_kv.client.results import Count, Entry, ReadState, Receipt, StatusClient
from bus_kv.client.unfinished import KeyRef, Unfinished, WriteId
from bus_kv.core.machine import Effect, Event, Publish, Ready, Received, Responded, SendRequest
from bus_kv.core.timers import Timers
from bus_kv.errors import BusKVError, Conflict, Forbidden, OutcomeUnknown, Overloaded, ShardUnavailable, from_body
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import BatchReply, Sizes
from bus_kv.protocol.codec import TRACE_HEADER, decode_cbor, encode_cbor, shaped
from bus_kv.protocol.messages.delta import apply_delta, decode_delta
from bus_kv.protocol.operations import KIND_NAMES, RETURNS_PREVIOUS
from bus_kv.protocol.public_map import PublicMap
from bus_kv.protocol.replies import BatchResults, OperationOutcome
from bus_kv.protocol.requests import Body, CheckedTxn, DataRequest
from bus_kv.protocol.shard_map import Group, Keyspace, NodeState, ShardMap, from_public
from bus_kv.protocol.verbs import parse_request, parse_request_id
from bus_kv.routing.atomic import submit_atomic, wire_results
from bus_kv.routing.peers import SendWindow
from bus_kv.routing.pending import (
    LATE_NS_MIN,
    READS,
    WRITES,
    Collector,
    Columns,
    Deadline,
    H,
    PendingBatch,
    SendQueue,
    Slot,
    split_late,
)
from bus_kv.routing.router import MAP_LAG_NS, UNREADABLE, Router, too_large
from bus_kv.subjects import Subjects

TOO_MANY_CALLS = "this client has too many calls in progress; await some of them first"
STALLED = "the NATS server takes no messages; check that it runs and can be reached"
SPREAD_FROM = 24
"""A queue with fewer operations never waits for other groups. So a light load has no delay."""
OUTSTANDING_MAX = 200_000
"""Operations that may wait in one client. Further ones fail with OVERLOADED."""
MAP_FRESH_NS = 100 * MILLISECOND_NS
"""A map younger than this is read again only if it is known to be stale."""
EXPIRED = Slot(Collector(lambda _: None, 1), 0)
"""Replaces the handle of an operation that is still in flight, once its caller has been told of the timeout."""


class BulkItem(Struct, Generic[H], frozen=True):
    """The handle of one operation of a call for any number of keys."""

    call: H
    position: int


class Session(Router[H]):
    """Owns one client id with its request numbers, the client's shard map, and its calls and unfinished writes.

    The caller validates the arguments of `get`, `write` and `submit_many`, and makes the driver take a turn after each
    operation or call. `on_outcomes` then receives each handle with its outcome exactly once. Writes to a key take
    effect in call order, even after a cancellation (C11). After an exception, the caller continues with `successor`.
    A `timeout_ns` of 0 stands for the default limit.
    """

    has_deferred = False

    def __init__(
        self,
        client: str,
        subjects: Subjects,
        knobs: Knobs,
        max_payload_bytes: int,
        on_outcomes: Callable[[Sequence[H], Sequence[Any]], None],
        keyspace: str = "",
    ) -> None:
        """`client` must be unique in the cluster. Only a `KeyspaceSession` has a `keyspace`."""
        super().__init__(
            b.shown_client(client) or "",
            subjects,
            knobs,
            Sizes(max_payload_bytes),
            timeout_ns=int(knobs.client_timeout_s * SECOND_NS),
            is_gateway=False,
        )
        self._outstanding_max = OUTSTANDING_MAX
        self.client, self._client_ids = client, {client}
        self.status: StatusClient | None = None
        self.measure: Callable[[str, str, int, BusKVError | None], None] | None = None
        """Receives operation, keyspace, start time and failure of each finished batch."""
        self._complete, self._keyspace = on_outcomes, keyspace
        self._effects: list[Effect] = []
        self._number = self._correlation = self._outcomes_in_turn = 0
        self._calls: dict[int, PendingCall[H]] = {}
        """Calls in flight, by correlation."""
        self._call_timeouts: Timers[int] = Timers()
        self._call_retries: Timers[PendingCall[H]] = Timers()
        self._call_window = SendWindow()
        """One for all calls, because NATS chooses most of their nodes."""
        self._held: list[SendQueue[H]] = []
        """The queues that wait for other groups. Each turn checks them again."""
        self._rerouted: list[tuple[PendingCall[H], BusKVError]] = []
        """Atomic calls that failed at their group with a retriable error. They go to a gateway next."""
        self._expiries: Timers[PendingBatch[H]] = Timers()
        """Batches in flight with an operation whose deadline comes before the end of the attempt."""
        self.is_stalled = False
        self._unfinished = Unfinished()
        self._map_received_ns = -MAP_FRESH_NS
        self._map_request: int | None = None
        """Correlation of the map read in flight; -1 during the pause after a failed one."""
        self._map_retry_ns = 0
        self._accepts_cached_map = False
        self._is_map_request_lost = False
        self._store_asked_ns = self._store_read_ns = -1
        """The times up to which the read in flight, and the last completed one, return all changes of the map."""

    # ---- accepting operations ----

    def get(
        self,
        key: bytes,
        handle: H,
        now_ns: int,
        keyspace: str = "default",
        consistency: str | None = None,
        trace: str = "",
        timeout_ns: int = 0,
    ) -> None:
        """Queue a get. `_deliver` receives `handle` and the outcome exactly once."""
        if self.outstanding >= self._outstanding_max:
            self._deliver((handle,), (Overloaded(TOO_MANY_CALLS),))
            return
        self.outstanding += 1
        queue = self._queue_for_key(READS, key, keyspace, consistency)
        self.dirty[queue] = None
        waiting = queue.waiting
        if trace:
            waiting.traces.append((len(waiting.keys), len(waiting.keys) + 1, trace))
        waiting.keys.append(key)
        waiting.keyspaces.append(keyspace)
        waiting.handles.append(handle)
        waiting.deadlines_ns.append(self.deadline(now_ns, timeout_ns) if timeout_ns else now_ns + self.timeout_ns)

    def write(
        self,
        kind: int,
        key: bytes,
        value: bytes | None,
        handle: H,
        now_ns: int,
        keyspace: str = "default",
        consistency: str | None = None,
        condition: b.Condition = b.LEFT_OUT,
        ttl_ms: int | None = None,
        trace: str = "",
        timeout_ns: int = 0,
    ) -> None:
        """Queue a write of one key. `_deliver` receives `handle` and the outcome exactly once."""
        if self.outstanding >= self._outstanding_max:
            self._deliver((handle,), (Overloaded(TOO_MANY_CALLS),))
            return
        self.outstanding += 1
        queue = self._queue_for_key(WRITES, key, keyspace, consistency)
        if kind == b.REFRESH:
            queue = self._open_queue(queue.route._replace(is_refresh=True))
        self.dirty[queue] = None
        waiting = queue.waiting
        if condition is not b.LEFT_OUT:
            waiting.conditions[len(waiting.keys)] = condition
        if ttl_ms is not None:
            waiting.ttls_ms[len(waiting.keys)] = ttl_ms
        if trace:
            waiting.traces.append((len(waiting.keys), len(waiting.keys) + 1, trace))
        waiting.kinds.append(kind)
        waiting.keys.append(key)
        waiting.keyspaces.append(keyspace)
        waiting.values.append(value)
        waiting.handles.append(handle)
        waiting.deadlines_ns.append(self.deadline(now_ns, timeout_ns) if timeout_ns else now_ns + self.timeout_ns)

    # ---- sending and receiving ----

    def take_ready(self, now_ns: int) -> Ready:
        self._outcomes_in_turn = 0
        rerouted, self._rerouted = self._rerouted, []
        for call, failure in rerouted:
            call.prepare(self._knobs)
            self._retry_call(call, failure, now_ns)
        if self._held:
            self.dirty, self._held = self.dirty | dict.fromkeys(self._held), []
        self.send(now_ns)
        while writes := self._unfinished.take_due():
            on_result = self._unfinished.on_abort_result
            self._resolve(writes, [Slot(Collector(partial(on_result, write), 1), 0) for write in writes], now_ns)
            self.send(now_ns)
        effects, self._effects = self._effects, []
        return Ready(effects)

    def _next_request_ids(self, count: int) -> tuple[str, Sequence[int]]:
        first = self._number + 1
        self._number += count
        return self.client, range(first, first + count)

    def _request(self, subject: str, body: bytes, trace: str = "") -> int:
        self._correlation += 1
        headers = {TRACE_HEADER: trace} if trace else None
        self._effects.append(SendRequest(self._correlation, subject, body, headers))
        return self._correlation

    def _publish(self, subject: str, body: bytes) -> None:
        self._effects.append(Publish(subject, body))

    def step(self, event: Event, now_ns: int) -> None:
        if isinstance(event, Received):
            self._on_map_change(event.body, now_ns)
            return
        assert isinstance(event, Responded), "a client receives only replies and map changes"
        if event.correlation == self._map_request:
            self._on_map_reply(event.body, now_ns)
        elif event.correlation in self._calls:
            self._on_call_reply(event.correlation, event.body, now_ns)
        else:
            self.on_response(event.correlation, event.body, now_ns)

    def _results(self, pending: PendingBatch[H], reply: BatchReply) -> list[Any]:
        """Build an Entry for each get, or a Receipt for each write."""
        batch, versions = pending.batch, reply.versions()
        if pending.is_one_request:
            return wire_results(pending, reply)
        if not pending.is_read:
            found = map(bool, reply.outcomes.translate(b.WAS_FOUND))
            level, status = repeat(batch.consistency), repeat(self.status)
            columns = (pending.shards(), versions, found, level, status)
            receipts: list[Receipt] = [*map(Receipt, *columns)]  # type: ignore[arg-type]  # it cannot infer the default
            for i, value in enumerate(reply.values or ()):
                own = receipts[i]
                if batch.kinds[i] in RETURNS_PREVIOUS:
                    own.previous = value
                elif value is not None:
                    fields = own.shard, own.version, own.found, own.consistency, self.status
                    receipts[i] = Count(*fields, text=value.decode(), expires_at=reply.expires_at.get(i))
            return receipts
        values = reply.values or [None] * len(batch)
        expires_at = map(reply.expires_at.get, range(len(batch))) if reply.expires_at else repeat(None)
        read = None if reply.read is None else ReadState(*reply.read)
        return [*map(Entry, batch.keys, values, versions, expires_at, repeat(read), reply.times_ms())]

    def _on_outcome(self, pending: PendingBatch[H], failure: BusKVError | None) -> None:
        if pending.is_one_request:  # accounted for by its call
            return
        if self._has_own_deadlines and EXPIRED in pending.handles:
            if awaited := _awaited(pending):
                self._on_outcome(pending.select(awaited), failure)
            return
        batch = pending.batch
        if failure and not pending.is_read and not pending.final_error(failure).definite:
            self._unfinished.add(unfinished.writes_of_batch(pending))
        if self.measure is not None:
            began_ns = self._began_ns(pending, 0)
            self.measure(KIND_NAMES[batch.kinds[0]], pending.keyspace, began_ns, failure)

    def _report(self, pending: PendingBatch[H], outcomes: Sequence[Any]) -> None:
        if not (self._has_own_deadlines and EXPIRED in pending.handles):
            self._deliver(pending.handles, outcomes)
        elif awaited := _awaited(pending):
            self._deliver([pending.handles[i] for i in awaited], [outcomes[i] for i in awaited])

    def _due(self, queue: SendQueue[H], now_ns: int) -> int:
        count = 0 if self.is_stalled else queue.due(now_ns, self._knobs)
        is_small = count >= SPREAD_FROM and len(queue.waiting.keys) < self._knobs.client_fill_operations
        return 0 if is_small and not queue.route.is_refresh and self._awaits_other_groups(queue, now_ns) else count

    def _awaits_other_groups(self, queue: SendQueue[H], now_ns: int) -> bool:
        """Hold a queue back while other groups have more in flight, because their callers will add to it.

        Otherwise a load on four groups would make messages of a quarter of the size, and gain little from them (C2).
        """
        route = queue.route
        others = [q for q in self._queues.values() if q.route.kind == route.kind and q.route.group != route.group]
        in_flight = sum([sum(q.on_time.values()) for q in others if q.sent_ns < now_ns < q.late_ns])
        if in_flight <= len(queue.waiting) or 0 < queue.held_until_ns <= now_ns:
            return False
        queue.held_until_ns = queue.held_until_ns or now_ns + max(LATE_NS_MIN, queue.latency_ns)
        self.timers.start_by(queue.id, queue.held_until_ns, queue)
        self._held.append(queue)
        return True

    def _deliver(self, handles: Sequence[H | Slot], outcomes: Sequence[Any]) -> None:
        if handles and isinstance(handles[0], Slot):
            for slot, outcome in zip(handles, outcomes, strict=True):
                assert isinstance(slot, Slot)
                slot.fill(outcome)
            return
        self._outcomes_in_turn += len(handles)
        if self._unfinished.cancelled:
            self._unfinished.on_outcome(handles)
        self._complete(handles, outcomes)  # type: ignore[arg-type]  # the first is no slot, so none is

    def submit_many(
        self,
        kind: int,
        keys: list[bytes],
        values: Sequence[bytes | None],
        handles: Sequence[H],
        now_ns: int,
        keyspace: str,
        level: str | None,
        ttls_ms: Mapping[bytes, int] | None,
        trace: str = "",
        versions: Mapping[bytes, b.Version | None] | None = None,
        timeout_ns: int = 0,
    ) -> None:
        """Queue many gets or writes. Keys within one group range are appended in bulk, unless they have options."""
        queue_kind = READS if kind == b.GET else WRITES
        queue = self._queue_for_key(queue_kind, min(keys), keyspace, level)
        _, end, last = self._last_group_range.get((queue_kind, keyspace, level), (b"", None, None))
        is_one_queue = self.map is None or (last is queue and (end is None or max(keys) < end))
        is_plain = not (ttls_ms or versions)
        if is_one_queue and is_plain and self.outstanding + len(keys) <= self._outstanding_max:
            self.outstanding += len(keys)
            self.dirty[queue] = None
            deadline_ns = self.deadline(now_ns, timeout_ns)
            queue.waiting.extend(kind, keys, values, handles, keyspace, deadline_ns, trace)
            return
        for key, value, handle in zip(keys, values, handles, strict=True):
            if kind == b.GET:
                self.get(key, handle, now_ns, keyspace, level, trace, timeout_ns)
            else:
                ttl_ms = ttls_ms.get(key) if ttls_ms else None
                condition = versions[key] if versions else b.LEFT_OUT
                self.write(kind, key, value, handle, now_ns, keyspace, level, condition, ttl_ms, trace, timeout_ns)

    def submit_together(self, batch: b.Batch, keyspace: str, handles: Sequence[H], now_ns: int) -> None:
        """Send writes as one batch per group. A queue might divide them, and they would get different log times."""
        batch.client, batch.numbers = self._next_request_ids(len(batch))
        self.submit(PendingBatch(keyspace, handles, [now_ns + self.timeout_ns] * len(batch), batch), now_ns)

    def _is_bulk(self, handle: H | Slot) -> bool:
        return isinstance(handle, BulkItem)

    @property
    def is_full(self) -> bool:
        return self._outcomes_in_turn >= self._knobs.turn_operations_max

    def run_deferred(self, now_ns: int) -> bool:
        return False

    # ---- deadlines (C4) ----

    def next_deadline_ns(self) -> int:
        next_ns = min(
            self.timers.next_ns, self._call_timeouts.next_ns, self._call_retries.next_ns, self._expiries.next_ns
        )
        return next_ns if self._map_request is None else min(next_ns, self._map_retry_ns)

    def on_deadline(self, now_ns: int) -> None:
        if self._map_request is not None and self._map_retry_ns <= now_ns:
            self._is_map_request_lost = self._map_request != -1
            self._map_request, self._accepts_cached_map = None, True
            self.fetch_map(now_ns)
        for pending in self._expiries.pop_due(now_ns):
            self._on_expiry(pending, now_ns)
        super().on_deadline(now_ns)
        for correlation in self._call_timeouts.pop_due(now_ns):
            self._on_call_timeout(correlation, now_ns)
        for call in self._call_retries.pop_due(now_ns):
            self._send_call(call, now_ns)

    def _began_ns(self, pending: PendingBatch[H], position: int) -> int:
        deadline = pending.deadlines_ns[position]
        return deadline.began_ns if type(deadline) is Deadline else deadline - pending.extra_time_ns - self.timeout_ns

    def _begin_attempt(self, pending: PendingBatch[H], group: Group, node: str, now_ns: int) -> None:
        super()._begin_attempt(pending, group, node, now_ns)
        if self._has_own_deadlines and (first_ns := min(pending.deadlines_ns)) < pending.give_up_ns:
            self._expiries.start(pending.id, first_ns, pending)

    def _end_attempt(self, pending: PendingBatch[H], now_ns: int) -> None:
        if self._has_own_deadlines:
            self._expiries.stop(pending.id)
        super()._end_attempt(pending, now_ns)

    def _on_expiry(self, pending: PendingBatch[H], now_ns: int) -> None:
        """Report the operations in flight whose deadline has passed. The attempt goes on."""
        positions, others = split_late(pending.deadlines_ns, now_ns)
        expired = pending.select(positions)
        pending.handles = [EXPIRED if pending.deadlines_ns[i] <= now_ns else h for i, h in enumerate(pending.handles)]
        if others:
            self._expiries.start(pending.id, min([pending.deadlines_ns[i] for i in others]), pending)
        expired.note_no_reply()
        failure = self._unavailable(pending.group, f"group {pending.group} did not reply in time")
        self._on_outcome(expired, failure)
        self._report(expired, expired.final_errors(failure))

    def set_stalled(self, is_stalled: bool, now_ns: int) -> None:
        """Hold requests back while the connection takes none, or send those that were held."""
        self.is_stalled = is_stalled
        if is_stalled:
            return
        self.dirty |= dict.fromkeys(queue for queue in self._queues.values() if queue.waiting.keys)
        for pending in self._pending_batches():
            if self.timers.stop(pending.held_id):
                pending.id = 0
                self._dispatch(pending, now_ns)
        for call in self._call_retries.items():
            if self._call_retries.stop(call.held_id):
                self._send_call(call, now_ns)

    def _unavailable(self, id: str, reason: str = "") -> BusKVError:
        return super()._unavailable(id, STALLED if self.is_stalled else reason)

    def _before_send(self, pending: PendingBatch[H], now_ns: int) -> PendingBatch[H] | None:
        if (self._has_own_deadlines or self.is_stalled) and min(pending.deadlines_ns) <= now_ns:
            expired, others = split_late(pending.deadlines_ns, now_ns)
            self._finish(pending.select(expired), self._unavailable("", "the time limit has passed; send it again"))
            if not others:
                return None
            pending = pending.select(others)
        if not self.is_stalled:
            return self._keep_order(pending, now_ns)
        pending.id = pending.held_id = self._next_id()
        self.timers.start(pending.id, min(pending.deadlines_ns), pending)
        return None

    # ---- the shard map: follow its events, and read it again after a missed one (C6) ----

    @property
    def _keyspaces(self) -> Mapping[str, Keyspace]:
        return {} if self.map is None else self.map.keyspaces

    def fetch_map(self, now_ns: int) -> None:
        """Read the shard map, unless a read is in progress."""
        if self._map_request is None:
            body = encode_cbor({"cached": True} if self._accepts_cached_map else {})
            self._store_asked_ns = self._store_read_ns if self._accepts_cached_map else now_ns
            self._map_request = self._request(self._verb_subject("map", self._map_source(now_ns), body), body)
            self._map_retry_ns = now_ns + self._knobs.client_attempt_ms * MILLISECOND_NS // 2

    def _map_source(self, now_ns: int) -> str:
        """Return the node to ask for the map, or "" for any. After a silence, NATS might choose a lost one."""
        if self.map is None or not (self._is_map_request_lost or any([p.is_silent for p in self.peers.values()])):
            return ""
        return next(iter(self.peers.select(self.map.nodes.values(), b"", 1, now_ns)), "")

    def reconnected(self, now_ns: int, *, has_moved: bool = False) -> None:
        """Read the map, because its events and a read in flight may have been lost.

        With `has_moved`, only one NATS server was lost and the nodes are there. So also repeat what it may have held.
        """
        self._map_request, self._is_map_request_lost = None, True
        self.fetch_map(now_ns)
        if not has_moved:
            return
        for pending in self._pending_batches():
            if pending.is_sent and not pending.extra_time_ns:
                self._abandon_attempt(pending, now_ns)
        self._wake_waiting(now_ns + MAP_LAG_NS)
        for correlation, call in self._calls.items():
            if call.traits.kind == "poll" and not call.only_node:
                self._call_timeouts.start(correlation, now_ns)

    def _refresh_map(self, now_ns: int, is_stale: bool = False, from_store: bool = False) -> None:
        if from_store:
            self._accepts_cached_map = False
        if is_stale or from_store or now_ns - self._map_received_ns >= MAP_FRESH_NS:
            self.fetch_map(now_ns)

    def _is_map_newer_than(self, pending: PendingBatch[H]) -> bool:
        return self._store_read_ns >= self._began_ns(pending, -1)

    def _on_map_reply(self, body: bytes | None, now_ns: int) -> None:
        try:
            fields = None if body is None else decode_cbor(body)
            new = None if fields is None or "code" in fields else from_public(shaped(fields, PublicMap))
        except UNREADABLE:
            return
        self._map_request, self._is_map_request_lost = None, False
        if fields is not None and fields.get("code") == Forbidden.code:
            if self.map is None:  # the waiting operations can never be routed
                self._fail_operations(from_body(fields))
        elif new is None:
            self._map_request, self._accepts_cached_map = -1, fields is not None
            self._map_retry_ns = now_ns + self._knobs.client_pause_ms_max * MILLISECOND_NS // 2
        else:
            is_newer = self.map is None or new.map_version > self.map.map_version
            # If this read brought nothing new, the next one bypasses the node's cache.
            self._map_received_ns, self._accepts_cached_map = now_ns, is_newer
            self._store_read_ns = self._store_asked_ns
            if is_newer:
                self.on_map(new, now_ns)

    def _on_map_change(self, body: bytes, now_ns: int) -> None:
        """Apply a change event. Read the whole map if an earlier event was missed."""
        if self.map is None:
            return
        try:
            new = apply_delta(self.map, decode_delta(body))
        except UNREADABLE:
            new = None
        if new is None:
            self.fetch_map(now_ns)
        elif new is not self.map:
            self._map_received_ns = now_ns
            self.on_map(new, now_ns)

    def on_map(self, map: ShardMap, now_ns: int) -> None:
        """Also end the long calls that wait at a node that is now down, so that they go elsewhere."""
        super().on_map(map, now_ns)
        for correlation, call in self._calls.items():
            node = map.nodes.get(call.node) if call.is_long else None
            if node is not None and node.state is NodeState.DOWN:
                self._call_timeouts.start(correlation, now_ns)

    # ---- calls to any node, or to the coordinator ----

    def new_request_id(self) -> str:
        client, [number] = self._next_request_ids(1)
        return f"{client}:{number}"

    def call(
        self,
        verb: str,
        fields: dict[str, Any],
        handle: H,
        now_ns: int,
        trace: str = "",
        node: str = "",
        timeout_ns: int = 0,
    ) -> PendingCall[H]:
        """Send a verb to any node, with retries under one request_id. With `node`, send it there once."""
        call = PendingCall(verb, fields, handle, now_ns, trace, fields.get("request_id"), node, timeout_ns)
        if "request_id" not in fields and call.is_write:
            call.request_id = self.new_request_id()
            call.fields = {**fields, "request_id": call.request_id}
        if self._unfinished.writes and call.is_write:  # a repeat must not wait for itself
            self._unfinished.remove(self._writes_of(call))
        if call.is_atomic and not node:
            call.collector = self._send_to_group(call, now_ns)
        if call.collector is None:
            self._begin_call(call, now_ns)
        return call

    def administer(
        self, verb: str, fields: dict[str, Any], handle: H, now_ns: int, trace: str = "", timeout_ns: int = 0
    ) -> PendingCall[H]:
        """Send a verb to the active coordinator. A change is not retried, because it could be executed twice."""
        call = PendingCall(verb, fields, handle, now_ns, trace, timeout_ns=timeout_ns, to_coordinator=True)
        self._begin_call(call, now_ns)
        return call

    def _send_to_group(self, call: PendingCall[H], now_ns: int) -> Collector | None:
        """Send an atomic call directly to the group that owns all its keys. Return None if it needs a gateway."""
        if self.map is None or self.outstanding >= self._outstanding_max:
            return None
        try:
            request = (
                call.fields.request()
                if isinstance(call.fields, CheckedTxn)
                else parse_request(call.verb, decode_cbor(call.body), self.sizes)
            )
            id = parse_request_id(call.request_id)
        except BusKVError:  # the gateway reports it
            return None
        if not isinstance(request, DataRequest) or request.piece is not None:
            return None
        if call.trace:
            request.batch.traces = [(0, len(request.batch), call.trace)]
        return submit_atomic(self, request, id, partial(self._on_group_result, call), now_ns, call.timeout_ns)

    def _on_group_result(self, call: PendingCall[H], result: BatchResults | BusKVError) -> None:
        call.collector = None  # it refers to the call, and only the garbage collector frees a cycle
        self.outstanding += 1  # until now, only its operations were counted
        if isinstance(result, BusKVError) and result.retriable:
            self._rerouted.append((call, result))
        else:
            self._finish_call(call, result)

    def _begin_call(self, call: PendingCall[H], now_ns: int) -> None:
        call.prepare(self._knobs)
        if self.outstanding >= self._outstanding_max:
            self._deliver((call.handle,), (Overloaded(TOO_MANY_CALLS),))
            return
        self.outstanding += 1
        self._send_call(call, now_ns)

    def _send_call(self, call: PendingCall[H], now_ns: int) -> None:
        self._call_window.waiting.pop(call, None)
        if call.is_cancelled:
            self._retry_call(call, _cancelled(), now_ns)
            return
        if len(call.body) > self.sizes.message:
            self._retry_call(call, too_large(self.sizes), now_ns)
            return
        if self.is_stalled or call.end_ns <= now_ns:
            end_ns = min(call.end_ns, max(call.deadline_ns, call.began_ns + call.attempt_ns))
            if end_ns <= now_ns:
                self._finish_call(call, call.final_error(self._unavailable("", "no node replied in time")))
            else:
                call.held_id = self._next_id()
                self._call_retries.start(call.held_id, end_ns, call)
            return
        if self._unfinished.keys and call.is_write and not call.is_resolving:
            keys = [key for keys in self._writes_of(call).values() for key in keys]
            if self._unfinished.schedule_blockers(keys):
                self._retry_call(call, _blocked(), now_ns)
                return
        if call.is_write and not call.only_node and not self._call_window.admits(len(call.body)):
            self._wait_for_window(call, now_ns)
            return
        self._call_window.in_flight_bytes += len(call.body) if call.is_write else 0
        subject = self._subjects.admin(call.verb)
        if not call.to_coordinator:
            nodes = self.map.nodes.values() if self.map is not None else ()
            if self.map is None and self.peers.strategy_name is not None:
                self._refresh_map(now_ns)
            call.node = call.only_node or next(iter(self.peers.assign(nodes, [call.body], now_ns)))
            # NATS might choose a paused node, again or for a call that would wait long for it.
            is_slow = call.is_atomic or call.traits.timeout == "page"
            may_hang = is_slow and any([node.state is NodeState.DOWN for node in nodes])
            if (call.attempts or call.is_long or may_hang) and not call.node:
                call.node = next(iter(self.peers.select(nodes, call.body, 1, now_ns)), "")
            subject = self._verb_subject(call.verb, call.node, call.body)
        self.peers[call.node].on_chosen(now_ns)
        correlation = self._request(subject, call.next_body, call.trace)
        self._calls[correlation] = call
        self._call_timeouts.start(correlation, min(now_ns + call.next_timeout_ns, call.end_ns))

    def _wait_for_window(self, call: PendingCall[H], now_ns: int) -> None:
        """Schedule a retry at the call's deadline, which the window brings forward."""
        id = self._next_id()

        def on_room(now_ns: int) -> None:
            self._call_retries.stop(id)
            self._send_call(call, now_ns)

        if now_ns >= call.deadline_ns:
            self._retry_call(call, Overloaded(TOO_MANY_CALLS), now_ns)
            return
        self._call_retries.start(id, call.deadline_ns, call)
        self._call_window.waiting[call] = on_room

    def _verb_subject(self, verb: str, node: str, body: bytes) -> str:
        return self._subjects.verb(verb, node)

    def _on_call_reply(self, correlation: int, body: bytes | None, now_ns: int) -> None:
        try:
            reply = None if body is None else self._calls[correlation].decode_reply(body)
        except UNREADABLE:
            return
        call = self._end_call_attempt(correlation, now_ns, has_reply=reply is not None)
        if reply is not None and call.next_slice:
            self._send_call(call, now_ns)
        elif isinstance(reply, dict):
            self._finish_call(call, reply)
        elif reply is None and call.to_coordinator:
            reason = "no coordinator answers: start one (bus-kv serve coordinator)"
            self._finish_call(call, NoCoordinator(reason))
        else:
            # If one node is gone, what another one has said is still the better reason.
            call.unavailable = reply if isinstance(reply, ShardUnavailable) else call.unavailable if call.node else None
            reason = "no node of the cluster answers: check that the nodes are running"
            self._retry_call(call, reply or call.unavailable or ShardUnavailable(reason), now_ns)

    def _on_call_timeout(self, correlation: int, now_ns: int) -> None:
        call = self._end_call_attempt(correlation, now_ns, has_reply=False)
        if not call.to_coordinator:
            call.note_no_reply()
            self._retry_call(call, ShardUnavailable("no node replied in time"), now_ns)
        elif call.is_read and now_ns + call.attempt_ns <= call.deadline_ns:
            self._send_call(call, now_ns)  # a standby may have become active
        else:
            reason = "no active coordinator replied in time; the change may still take effect"
            self._finish_call(call, OutcomeUnknown(f"{reason}: see `bus-kv status`"))

    def _end_call_attempt(self, correlation: int, now_ns: int, *, has_reply: bool) -> PendingCall[H]:
        self._call_timeouts.stop(correlation)
        call = self._calls.pop(correlation)
        self._release(self._call_window, len(call.body) if call.is_write else 0)
        peer = self.peers[call.node]
        peer.chosen -= 1
        if has_reply:
            peer.avoid_until_ns = 0
        else:
            peer.avoid(now_ns)
        return call

    def _retry_call(self, call: PendingCall[H], failure: BusKVError, now_ns: int) -> None:
        """Schedule a retry if the failure and the deadline allow one. Otherwise fail the call."""
        call.note_failure(failure)
        call.next_slice = ""
        retry_ns = now_ns + call.pause_ns(failure, self._knobs)
        is_repeatable = call.is_read or not call.to_coordinator
        if is_repeatable and failure.retriable and retry_ns < call.deadline_ns:
            self._call_retries.start(self._next_id(), retry_ns, call)
        else:
            self._finish_call(call, call.final_error(failure))

    def _finish_call(self, call: PendingCall[H], outcome: Any) -> None:
        if unfinished.is_unknown(outcome):
            self._note_unknown(call)
        self.outstanding -= 1
        self._deliver((call.handle,), (outcome,))

    # ---- unfinished writes, for which later writes of their keys wait (C11); see unfinished.py ----

    def cancel_write(self, handle: H, keyspace: str, key: bytes) -> None:
        """Stop retrying a write whose caller was cancelled. Later writes of the key wait until it is resolved."""
        self._unfinished.cancel(handle, (keyspace, key))

    def cancel_call(self, call: PendingCall[H]) -> None:
        """Stop retrying a call whose caller was cancelled. Later writes of its keys wait until it is resolved."""
        call.is_cancelled = True
        if call.collector is not None:
            call.collector.is_cancelled = True
        self._note_unknown(call)

    def leave_transaction(self, keyspace: str, ops: list[Body], request_id: str) -> None:
        """Record that a transaction that was sent in pieces has an unknown outcome."""
        if keys := [(op.get("keyspace") or keyspace, op["key"]) for op in ops]:
            id = parse_request_id(request_id)
            self._unfinished.add(unfinished.write_of_transaction(id, keys, self._keyspaces))

    def _note_unknown(self, call: PendingCall[H]) -> None:
        if call.is_write and not call.only_node:  # pieces use `leave_transaction`
            self._unfinished.add(self._writes_of(call))

    def _writes_of(self, call: PendingCall[H]) -> dict[WriteId, list[KeyRef]]:
        return unfinished.writes_of_call(call.verb, call.body, self.sizes, self._keyspaces)

    def _keep_order(self, pending: PendingBatch[H], now_ns: int) -> PendingBatch[H] | None:
        """Drop cancelled writes, and postpone writes of keys that have an unfinished one."""
        if pending.is_read or not (self._unfinished.keys or pending.is_one_request):
            return pending
        batch = pending.batch
        if batch.kinds[0] == b.ABORT:
            self._unfinished.set_deciding_keys(batch, pending.keyspace, self._keyspaces)
            return pending
        cancelled = [i for i, h in enumerate(pending.handles) if self._unfinished.is_cancelled(h)]
        if cancelled:
            self._finish(pending.select(cancelled), _cancelled())
            rest = _without(pending, cancelled)
            return self._keep_order(rest, now_ns) if rest else None
        if not self._unfinished.keys:
            return pending
        blocked = self._unfinished.schedule_blockers(zip(pending.keyspaces, batch.keys, strict=True))
        if not blocked:
            return pending
        if batch.atomic:  # postpone whole transactions
            numbers = {batch.numbers[i] for i in blocked}
            blocked = [i for i, number in enumerate(batch.numbers) if number in numbers]
        self._retry_later(pending.select(blocked), _blocked(), now_ns)
        return _without(pending, blocked)

    def _resolve(self, writes: Sequence[WriteId], handles: Sequence[H | Slot], now_ns: int) -> None:
        """Send an ABORT for each write. Repeat a delete_prefix instead."""
        deadline_ns = now_ns + self.timeout_ns
        for aborts in unfinished.abort_batches(writes, handles, deadline_ns, self.sizes):
            self.submit(aborts, now_ns)
        for write, handle in zip(writes, handles, strict=True):
            if write.body:
                id = f"{write.client}:{write.number}"
                call = PendingCall("batch", decode_cbor(write.body), handle, now_ns, request_id=id, is_resolving=True)
                self._begin_call(call, now_ns)

    # ---- closing ----

    def close(self, reason: str) -> None:
        """Fail every operation and call that has no outcome yet."""
        self._fail_operations(ShardUnavailable(reason))
        for call in self._calls.values():
            call.note_no_reply()
        calls = [*self._calls.values(), *self._call_retries.items()]
        failures = [*self._rerouted, *[(call, ShardUnavailable(reason)) for call in calls]]
        self._calls, self._rerouted = {}, []
        self._call_timeouts, self._call_retries = Timers(), Timers()
        self._call_window.waiting.clear()
        self._call_window.in_flight_bytes = 0
        for call, failure in failures:
            self._finish_call(call, call.final_error(failure))

    def _fail_operations(self, failure: BusKVError) -> None:
        for pending in self._pending_batches():
            if pending.is_sent:
                self._end_attempt(pending, 0)
                pending.note_no_reply()
            self._finish(pending, failure)
        for queue in self._queues.values():
            waiting, queue.waiting = queue.waiting, Columns()
            self.outstanding -= len(waiting)
            self._deliver(waiting.handles, [failure] * len(waiting))

    def resolve_writes(self, handle: H, now_ns: int) -> bool:
        """Resolve all unfinished writes; return False if there are none. `handle` receives True if all succeed.

        Writes with a caller-supplied request_id are skipped, because the caller may repeat them later.
        """
        writes = [write for write in self._unfinished.writes if write.client in self._client_ids]

        def on_results(results: list[OperationOutcome]) -> None:
            done = [w for w, r in zip(writes, results, strict=True) if unfinished.is_resolved(r)]
            self._unfinished.remove(done)
            self._complete((handle,), (len(done) == len(writes),))

        self._resolve(writes, Collector(on_results, len(writes)).slots(), now_ns)
        return bool(writes)

    def successor(self, client: str) -> Session[H]:
        """Return a new session for the same inbox. It continues the correlation numbers, so old replies are ignored."""
        payload = self.sizes.max_payload
        session = type(self)(client, self._subjects, self._knobs, payload, self._complete, self._keyspace)
        session._unfinished.add(self._unfinished.writes)
        session._client_ids |= self._client_ids
        session._correlation = self._correlation
        session.status, session.measure, session.is_stalled = self.status, self.measure, self.is_stalled
        session.peers.use_strategy(self.peers.strategy_name)
        return session


def _awaited(pending: PendingBatch[H]) -> list[int]:
    return [i for i, handle in enumerate(pending.handles) if handle is not EXPIRED]


def _without(pending: PendingBatch[H], positions: Sequence[int]) -> PendingBatch[H] | None:
    rest = sorted({*range(len(pending.handles))} - {*positions})
    return pending.select(rest) if rest else None


def _cancelled() -> BusKVError:
    return ShardUnavailable("the caller was cancelled", retriable=False)


def _blocked() -> BusKVError:
    reason = "the outcome of an earlier write of this key is still unknown; send it again"
    return Conflict(reason, retriable=True)
