"""The gateway routes `bkv.<verb>` requests for clients that do not have the shard map.

Gets and writes of one key arrive as columns, and stay columns until their replies (`accept`). They share
the router's queues, as if one client had sent them. Other requests bypass the queues (`start`). A batch for a local
replica does not go over the bus.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from itertools import compress, filterfalse, groupby
from math import ceil
from typing import Any

from bus_kv.core.counters import OK
from bus_kv.core.effects import Effects
from bus_kv.core.inbox import HEAVY
from bus_kv.core.machine import PLAIN, Calls, Publish, Received, Replies, SendRequest
from bus_kv.core.tracing import Tracer
from bus_kv.errors import BusKVError, Overloaded, ShardUnavailable, WrongShard
from bus_kv.knobs import MILLISECOND_NS, REFRESH_ROOM
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import HEADERS_BYTES, BatchReply, split_batch
from bus_kv.protocol.codec import Codec, context_in
from bus_kv.protocol.messages.heartbeat import Heartbeat
from bus_kv.protocol.operations import KIND_NAMES
from bus_kv.protocol.replies import BatchResults, OperationResult, Respond, VerbReply, result_of
from bus_kv.protocol.requests import DataRequest, DeletePrefixRequest, RangeRequest, ShardRequest, locate
from bus_kv.protocol.shard_map import GroupRange
from bus_kv.routing.atomic import submit_atomic, wire_results
from bus_kv.routing.pending import (
    NAMED_WRITES,
    READS,
    TRANSACTIONS,
    WRITES,
    Collector,
    Columns,
    PendingBatch,
    Route,
    SendQueue,
    Slot,
)
from bus_kv.routing.router import Router, no_keyspace, too_many_large_writes
from nodes.context import Context
from nodes.gateway.calls import Caller, PlainCaller, decode_calls, encode_results
from nodes.gateway.pages import Page
from nodes.gateway.ranks import calls_by_rank
from nodes.groups.requests import Requests
from nodes.groups.scope import SubjectScope
from nodes.kv.request import GroupResult, ReplyTo, Request
from nodes.payload import PayloadLimits
from nodes.replica import Replicas
from nodes.shares import HEAVIEST, ROOMS

OPERATIONS_MIN, FLOODED_OPERATIONS_MIN = 16, 1024
"""The concurrency limit falls this far if primaries refuse requests, and if the inbox holds back a flood."""
GROWTH, REDUCTION = 1.01, 0.8
"""Factors applied to the concurrency limit after a reply, and after OVERLOADED."""
HELD_TIMER, HELD_CHECK_NS = -1, 50 * MILLISECOND_NS
"""The timer for held gets has a number that no batch and no message has."""
SHARED_BATCH_MAX = 384
"""Writes in a batch while several keyspaces use the node. The others wait for each step of a batch, on every member."""
COMMIT_DELAY_FROM, COMMIT_DELAY_UNTIL, COMMIT_DELAY_NS_MAX = 24, 128, 20 * MILLISECOND_NS
"""After a batch of at least 24 writes, a queue waits until 128 have gathered, but for at most 20 ms."""
_route_of = lru_cache(1024)(Route)
"""To look a route up takes about half the time that it takes to make one."""


class Gateway(Router[Caller]):
    """Owns the routed requests of this node from their arrival to their one reply, and limits how many there are.

    The node sets `start_transaction` and `start_alone` before the first request. A write without a request_id gets one
    of the node's, so the gateway's own retries are safe. OVERLOADED is passed on at once, and lowers the limit.
    """

    def __init__(
        self,
        node: Context,
        effects: Effects,
        replicas: Replicas,
        tracer: Tracer,
        payload: PayloadLimits,
        requests: Requests,
    ) -> None:
        id, subjects = node.config.id, node.config.subjects
        super().__init__(id, subjects, node.knobs, node.sizes, timeout_ns=node.answer_within_ns, is_gateway=True)
        self.map = node.map
        self._node, self._requests = node, requests
        self._effects, self._replicas, self._tracer, self._payload = effects, replicas, tracer, payload
        self._bytes = 0
        """Bytes of keys and values in the requests in progress."""
        self._operations_max = float(node.knobs.calls_max)
        """The adaptive limit of concurrent operations."""
        self._reduced_ns = 0
        """Time of the last reduction. Refusals of older requests do not reduce the limit again."""
        self.unanswered: deque[PendingBatch[Caller]] = deque()
        """Gets that did not fit into the reply of a local replica. One such batch continues in each turn."""
        self._holds_heavy = False
        self._held: list[PendingBatch[Caller]] = []
        """Those of `unanswered` that wait because the inbox holds heavy keyspaces back."""
        self.start_transaction: Callable[[DataRequest, tuple[str, int], Respond], None]
        """Starts a transaction that spans groups. Set by the node."""
        self.start_alone: Callable[[Received, str], None]
        """Handles a request that `accept` cannot take, usually an invalid one, and its default keyspace."""

    # ---- columns of gets, and of writes of one key ----

    def accept(self, calls: Calls, now_ns: int) -> None:
        """Decode a column of plain requests and route it. Each request gets exactly one reply."""
        if calls.verb == "refresh":
            self._accept(calls, REFRESH_ROOM * self._knobs.calls_max - self.outstanding, now_ns)
        elif (room := self.room(HEAVIEST)) >= len(calls.bodies):
            self._accept(calls, room, now_ns)
        else:
            for rank, part in calls_by_rank(self._node, calls):
                self._accept(part, self.room(rank), now_ns)

    def _accept(self, calls: Calls, room: int, now_ns: int) -> None:
        count = len(calls.bodies)
        if room < count:  # refuse before the cost of decoding
            self._effects.append(self._requests.refuse_calls(calls.cut(max(room, 0), count)))
            if room > 0:
                self._accept(calls.cut(0, room), room, now_ns)
            return
        try:
            scope = SubjectScope.parse(calls.scope) if calls.scope else None
            keyspace = scope.keyspace if scope else calls.keyspace
            columns, levels, codecs = decode_calls(calls.verb, calls.bodies, keyspace, self.sizes.value)
            if scope is not None:
                scope.check({*columns.keyspaces}, has_writes=calls.verb != "get")
            if not self._node.map.has_shards_for(columns.keyspaces, columns.keys):
                raise no_keyspace("")
        except BusKVError:
            self._divide(calls, now_ns)
            return
        columns.handles += calls.replies
        if codecs or calls.headers:
            self._set_reply_options(calls, columns, codecs, now_ns)
        columns.deadlines_ns = [now_ns + self.timeout_ns] * count
        self.outstanding += count
        size = sum(map(len, columns.keys)) + (sum(map(len, filter(None, columns.values))) if columns.values else 0)
        self._bytes += size
        self._requests.operations += count
        for route, part in self._routes(columns, levels, size):
            if route.kind == READS and not route.keyspace and self._read_here(route, part):
                continue
            queue = self._open_queue(route._replace(is_refresh=True) if calls.verb == "refresh" else route)
            queue.waiting.add(part)
            self.dirty[queue] = None

    def _divide(self, calls: Calls, now_ns: int) -> None:
        """Halve a column until the invalid requests are alone, so that they fail no other."""
        count = len(calls.bodies)
        if count > 1:
            self.accept(calls.cut(0, count // 2), now_ns)
            self.accept(calls.cut(count // 2, count), now_ns)
            return
        reply = calls.replies[0].decode(errors="replace")
        message = Received(PLAIN, calls.verb, calls.bodies[0], reply, calls.headers.get(0), calls.scope)
        self.start_alone(message, calls.keyspace)

    def _set_reply_options(self, calls: Calls, columns: Columns[Caller], codecs: list[Codec], now_ns: int) -> None:
        """Put a ReplyTo in place of each reply subject whose reply needs another codec or ends a span."""
        for i, codec in enumerate(codecs or [Codec.JSON] * len(calls.replies)):
            trace = context_in(calls.headers[i]) if i in calls.headers else ""
            if trace or codec is not Codec.JSON:
                to = columns.handles[i] = ReplyTo(calls.replies[i].decode(errors="replace"), codec, calls.verb, now_ns)
            if trace:
                to.span = self._tracer.begin(f"gateway {calls.verb}", [trace], {"db.operation.name": calls.verb})
                columns.traces.append((i, i + 1, to.span.context))

    def _routes(self, columns: Columns[Caller], levels: list[str], size: int) -> list[tuple[Route, Columns[Caller]]]:
        """Charge the keyspaces, and divide the operations by queue. Operations on one key keep their order."""
        keyspace, count = columns.keyspaces[0], len(levels)
        if has_one_keyspace := columns.keyspaces.count(keyspace) == count:
            self._node.shares.charge(keyspace, count, size)
        else:
            self._node.shares.charge_each(columns.keyspaces, columns.values)
        ranges = self._node.map.group_ranges_of(columns.keyspaces, columns.keys)
        kind = NAMED_WRITES if columns.clients else WRITES if columns.kinds else READS
        are_alike = has_one_keyspace and levels.count(levels[0]) == count and all(columns.clients)
        if are_alike and (ranges.count(ranges[0]) == count or len({each and each[2:] for each in ranges}) == 1):
            return [(self._route(keyspace, ranges[0], kind, levels[0]), columns)]
        kinds = [NAMED_WRITES if client else WRITES for client in columns.clients] or [kind] * count
        routes: dict[tuple[str, GroupRange | None, int, str], Route] = {}
        positions: dict[Route, list[int]] = {}
        for i, place in enumerate(zip(columns.keyspaces, ranges, kinds, levels, strict=True)):
            if place not in routes:
                routes[place] = self._route(*place)
            positions.setdefault(routes[place], []).append(i)
        parts = [(route, columns.select(chosen)) for route, chosen in positions.items()]
        for route, part in parts:
            if route.kind == WRITES:
                part.clients, part.numbers = [], []
        return parts

    def _route(self, keyspace: str, range_: GroupRange | None, kind: int, level: str) -> Route:
        settings = self._node.map.keyspaces[keyspace]
        level = level or settings.consistency
        if not (range_ and range_.is_ok):
            return Route("", kind, level, keyspace)
        own, shares = keyspace if settings.has_rate_limit else "", self._node.shares
        # Equal keyspaces alternate between the two highest ranks. They share a queue, so that their batches are large.
        rank = min(shares.rank(keyspace), HEAVY) if shares.is_shared else HEAVY
        return _route_of(range_.group, kind, level, own, False, rank)

    def _read_here(self, route: Route, gets: Columns[Caller]) -> bool:
        """Pass gets to the local replica, without queue, outbox and timer. Return False if it does not serve them."""
        replica, at_one = self._replicas.get(route.group), route.level == "one"
        if replica is None or not (replica.serves_at_one if at_one else replica.log.is_active):
            return False
        batch = gets.batch(route.level or "")
        pending: PendingBatch[Caller]
        pending = PendingBatch(gets.keyspaces[0], gets.handles, gets.deadlines_ns, batch, at_one=at_one)
        pending.to_any_replica, pending.is_memory_only = at_one, len(gets.keys) > 1
        pending.map, pending.group, pending.epoch = self.map, route.group, replica.log.group.epoch
        self._admit(pending, gets.deadlines_ns[0])
        return True

    # ---- other requests ----

    def start(self, request: DataRequest | ShardRequest, now_ns: int, respond: Respond, trace: str = "") -> None:
        """Route a request. `respond` is called exactly once."""
        if self.room(self._node.shares.rank(request.keyspace)) <= 0:
            respond(Overloaded("this node has too many requests in progress; send it again"))
            return
        keyspace = self._node.map.keyspaces.get(request.keyspace)
        if keyspace is None:
            not_ready = ShardUnavailable("no shards exist yet; send it again in a moment")
            respond(no_keyspace(request.keyspace) if self._node.map.keyspaces else not_ready)
            return
        request.consistency = request.consistency or keyspace.consistency
        if not isinstance(request, DataRequest):
            identity = None
            if isinstance(request, RangeRequest):
                locate(request, keyspace.policy)
                identity = keyspace.identity
            if isinstance(request, DeletePrefixRequest):
                request.request_id = request.request_id or self._requests.request_ids.next()
            self._start_page(Page(request, trace, identity), respond, now_ns + self.timeout_ns)
            return
        batch = request.batch
        if request.verb == "cancel":
            respond = partial(_respond_to_cancel, respond)
        size = batch.data_bytes
        self._bytes += size
        respond = partial(self._respond, size, respond)
        batch.traces = [(0, len(batch), trace)] if trace else []
        if batch.atomic:
            self._start_atomic(request, respond, now_ns)
            return
        self._start_batch(request, respond, now_ns)

    def _start_atomic(self, request: DataRequest, respond: Respond, now_ns: int) -> None:
        """Execute an atomic request as one batch if possible, otherwise as a distributed transaction."""
        id = request.request_id or self._requests.request_ids.next()

        def on_result(result: BatchResults | BusKVError) -> None:
            has_time = self._node.now_ns - now_ns < self.timeout_ns // 2
            if isinstance(result, WrongShard) and has_time:  # a move has separated its keys
                self.start_transaction(request, id, respond)
                return
            respond(result)

        if not submit_atomic(self, request, id, on_result, now_ns):
            self.start_transaction(request, id, respond)

    def _start_batch(self, request: DataRequest, respond: Respond, now_ns: int) -> None:
        """Route operations that share one request id."""
        batch, count = request.batch, len(request.batch)
        batch.consistency = request.consistency or ""
        batch.client, number = request.request_id or self._requests.request_ids.next()
        batch.numbers = [number] * count
        handles: Sequence[Caller | Slot] = [respond]
        if request.verb == "batch":
            batch.indexes = [*range(count)]
            handles = Collector(lambda results: respond({"results": results}), count).slots()
        # Gets in a batch with writes go to the primary, because they must see those writes.
        at_one = batch.consistency == "one" and batch.kinds.count(b.GET) == count
        deadlines_ns = [now_ns + self.timeout_ns] * count
        for piece in split_batch(batch, self.sizes.batch):
            own, handles = handles[: len(piece)], handles[len(piece) :]
            pending: PendingBatch[Caller]
            pending = PendingBatch(request.keyspace, own, deadlines_ns[: len(piece)], piece, at_one=at_one)
            pending.is_one_request = request.verb == "batch"
            self.submit(pending, now_ns)

    def _start_page(self, page: Page, respond: Respond, deadline_ns: int) -> None:
        self.submit(PendingBatch(page.request.keyspace, [respond], [deadline_ns], query=page), self._node.now_ns)

    # ---- load ----

    @property
    def is_busy(self) -> bool:
        return self.outstanding > 0

    def room(self, rank: int) -> int:
        """Return how many more operations of this rank may be in progress. It can be negative."""
        factor, knobs = ROOMS[rank], self._knobs
        if self._bytes > factor * knobs.parked_bytes_max:
            return 0
        return ceil(self._operations_max + (factor - 1) * knobs.calls_max) - self.outstanding

    def _adapt(self, since_ns: int, is_refused: bool) -> None:
        """Adjust the concurrency limit to the primaries' capacity, because refusing a request also costs them time."""
        if not is_refused:
            self._operations_max = min(self._operations_max * GROWTH, self._knobs.calls_max)
        elif since_ns > self._reduced_ns:
            self._reduced_ns = self._node.now_ns
            used = min(self._operations_max, self.outstanding)
            self._operations_max = max(used * REDUCTION, OPERATIONS_MIN)

    def hold_heavy(self, is_held: bool) -> None:
        """Follow the inbox. A full queue has work for half a second, which would keep the node from its socket."""
        self._holds_heavy = is_held
        if not is_held:
            self._check_held()
        elif self._operations_max > FLOODED_OPERATIONS_MIN:
            self._operations_max *= REDUCTION

    def _check_held(self) -> None:
        """Let `send` look at the held gets again. They may be late by now, or light."""
        self.unanswered += self._held
        self._held.clear()

    # ---- hooks of the router ----

    def send(self, now_ns: int) -> None:
        while self.unanswered:
            rest = self.unanswered.popleft()
            if rest.deadlines_ns[0] < now_ns + self.timeout_ns // 4:
                self._finish(rest, Overloaded("too many large reads were ahead of this one; send it again"))
            elif self._holds_heavy and self._node.shares.rank(rest.keyspace) >= HEAVY:
                self._held.append(rest)
                self.timers.start_once(HELD_TIMER, now_ns + HELD_CHECK_NS)
            else:
                self._dispatch(rest, now_ns)
                break
        super().send(now_ns)

    def on_deadline(self, now_ns: int) -> None:
        self._check_held()
        super().on_deadline(now_ns)

    def _continue(self, rest: PendingBatch[Caller], now_ns: int) -> None:
        """A local replica answers at once. Without a pause, a column of large values would be one long turn."""
        if not rest.is_read or self._requests.operations < self._knobs.turn_operations_max:
            self._dispatch(rest, now_ns)
        elif self._node.shares.rank(rest.keyspace) < HEAVY:
            self.unanswered.appendleft(rest)
        else:
            self.unanswered.append(rest)

    def _request(self, subject: str, body: bytes) -> int:
        correlation = self._effects.next_correlation()
        self._effects.append(SendRequest(correlation, subject, body))
        return correlation

    def _publish(self, subject: str, body: bytes) -> None:
        self._effects.append(Publish(subject, body))

    def _refresh_map(self, now_ns: int, is_stale: bool = False, from_store: bool = False) -> None:
        self._node.fetch_map()

    def _is_map_newer_than(self, pending: PendingBatch[Caller]) -> bool:
        return True  # a request that the map could not route at its arrival has waited for a read (unroutable.py)

    def _next_request_ids(self, count: int) -> tuple[str, Sequence[int]]:
        return self._requests.request_ids.take(count)

    def _on_outcome(self, pending: PendingBatch[Caller], failure: BusKVError | None) -> None:
        if failure is not None and not pending.final_error(failure).definite:
            # The caller's error will show the request id.
            self._requests.request_ids.retire((pending.request_id or "").rpartition(":")[0])

    def _on_unreadable(self, error: Exception) -> None:
        self._effects.drop("answer", error if isinstance(error, BusKVError) else BusKVError(repr(error)))

    def _due(self, queue: SendQueue[Caller], now_ns: int) -> int:
        """Gather writes while a batch is in flight, because a log entry costs as much as fifty of them.

        A batch at ALL may wait for the slowest member, so nothing gathers behind it.
        """
        is_late = queue.waiting.deadlines_ns[0] <= now_ns + self.timeout_ns // 2
        if is_late and queue.route.kind != TRANSACTIONS and queue.next_bytes > self.sizes.batch:
            # One at a time while there is time. Refused callers send again at once, and a crowd would fill the socket.
            self._finish(queue.take(1), too_many_large_writes())
            self._refuse_late(queue, now_ns + self.timeout_ns // 3)
        count, route = len(queue.waiting.keys), queue.route
        is_gathering = (queue.on_time or count < queue.awaited) and now_ns < queue.late_ns
        if route.kind not in (WRITES, NAMED_WRITES) or route.level == "all":
            return count
        if count > SHARED_BATCH_MAX and self._node.shares.is_shared and not self._node.map.round_trip_ms:
            count = SHARED_BATCH_MAX
        return 0 if is_gathering else count

    def _delay_next_batch(self, queue: SendQueue[Caller], answered: PendingBatch[Caller]) -> None:
        """Let the callers of a large batch join the next one, because most of them write again at once.

        This is PostgreSQL's `commit_delay`. The wait is at most the time that the batch took.
        """
        now_ns = self._node.now_ns
        queue.awaited = min(len(queue.waiting) + len(answered.handles), COMMIT_DELAY_UNTIL)
        queue.late_ns = now_ns + min(now_ns - answered.sent_ns, COMMIT_DELAY_NS_MAX)

    def _take_batch(self, queue: SendQueue[Caller], count: int) -> PendingBatch[Caller]:
        pending = super()._take_batch(queue, count)
        pending.is_memory_only = queue.route.kind != TRANSACTIONS
        return pending

    def _on_failure(self, pending: PendingBatch[Caller], failure: BusKVError, now_ns: int) -> None:
        cold = failure.detail.get("cold") if pending.is_memory_only else None
        pending.is_memory_only = False
        if type(cold) is not list:
            super()._on_failure(pending, failure, now_ns)
            return
        # These operations wait for the disk in a batch of their own, outside the queue.
        is_cold = {i for i in cold if type(i) is int}.__contains__
        for choose in (filterfalse, filter):
            if positions := [*choose(is_cold, range(len(pending.handles)))]:
                self._dispatch(pending.select(positions), now_ns)

    def _submit_locally(self, pending: PendingBatch[Caller]) -> bool:
        if pending.node != self._name:
            replica = self._replicas.get(pending.group) if pending.to_any_replica else None
            if replica is None or not self._replicas.use(pending.group).serves_at_one:
                return False
        self.timers.start(pending.id, pending.give_up_ns, pending)  # never suspect this node
        self._admit(pending, pending.give_up_ns)
        return True

    def _admit(self, pending: PendingBatch[Caller], give_up_ns: int) -> None:
        """Pass a batch or a query to the local replica, which replies before `give_up_ns`."""
        now_ns, requests = self._node.now_ns, self._requests
        pending.replied_by, deadline_ns = self._name, now_ns + (give_up_ns - now_ns) * 4 // 5
        if isinstance(page := pending.query, Page):
            request = Request.for_query(page.group_request, pending.epoch, deadline_ns, requests.reply)
            request.last_handoff, request.trace = page.handed, page.trace
        else:
            epoch = None if pending.to_any_replica else pending.epoch
            request = Request(pending.batch, b"", epoch, deadline_ns, requests.reply)
            request.is_memory_only = pending.is_memory_only
            request.is_checked = isinstance(pending.handles[0], PlainCaller)
        request.reply_to = partial(self._on_local_reply, pending, pending.id)
        requests.admit(pending.group, pending.keyspace, request)

    def _on_local_reply(self, pending: PendingBatch[Caller], id: int, reply: GroupResult) -> None:
        if pending.id == id:  # otherwise the attempt was abandoned
            if len(pending.handles) >= COMMIT_DELAY_FROM and pending.queue is not None and pending.queue.in_flight == 1:
                self._delay_next_batch(pending.queue, pending)
            result = (reply, self._results(pending, reply)) if isinstance(reply, BatchReply) else reply
            (self._on_reply if pending.is_sent else self._on_result)(pending, result, self._node.now_ns)

    # ---- replies ----

    def _results(self, pending: PendingBatch[Caller], reply: BatchReply) -> list[Any]:
        """Return the finished body for each caller whose handle is a reply subject, and a map for the others."""
        handles, batch = pending.handles, pending.batch
        if not isinstance(handles[0], PlainCaller):
            return wire_results(pending, reply)
        shards = pending.shards()
        try:
            results: list[Any] = encode_results(batch, reply, shards, pending.replied_by)
        except UnicodeDecodeError:
            return wire_results(pending, reply)
        room = self._payload.own_bytes - HEADERS_BYTES
        if ReplyTo in map(type, handles) or max(map(len, results)) > room:
            for i, handle in enumerate(handles):
                if isinstance(handle, ReplyTo) or len(results[i]) > room:
                    results[i] = result_of(batch, reply, i, shards[i], pending.replied_by)
        return results

    def _report(self, pending: PendingBatch[Caller], outcomes: Sequence[Any]) -> None:
        first = pending.handles[0]
        is_refused = isinstance(outcomes[0], Overloaded) and "limit" not in outcomes[0].detail
        self._adapt(pending.deadlines_ns[0] - self.timeout_ns, is_refused)
        if not isinstance(first, PlainCaller):
            self._report_each(pending, outcomes, range(len(outcomes)))
            return
        self._bytes -= pending.batch.data_bytes
        subjects: Sequence[Any] = pending.handles  # `_results` makes a body only for a reply subject
        calls: Iterable[tuple[int, int]] = zip(pending.batch.kinds, pending.deadlines_ns, strict=True)
        if {*map(type, outcomes)} != {bytes}:
            # Errors, CBOR, binary data, slices and traced requests are encoded one at a time.
            is_body = [isinstance(outcome, bytes) for outcome in outcomes]
            self._report_each(pending, outcomes, filterfalse(is_body.__getitem__, range(len(outcomes))))
            subjects, outcomes, calls = ([*compress(column, is_body)] for column in (subjects, outcomes, calls))
        for (kind, deadline_ns), run in groupby(calls):
            took_ns = self._node.now_ns - (deadline_ns - self.timeout_ns)
            self._requests.endpoints[KIND_NAMES[kind]].outcomes[OK].add(took_ns, len([*run]))
        shares = self._node.shares
        is_light = shares.is_shared and shares.rank(pending.keyspace) < HEAVY
        self._effects.append(Replies(subjects, outcomes, is_light=is_light))

    def _report_each(self, pending: PendingBatch[Caller], outcomes: Sequence[Any], positions: Iterable[int]) -> None:
        for i in positions:
            to, outcome = pending.handles[i], outcomes[i]
            if isinstance(to, ReplyTo):
                self._requests.send(to, outcome)
            elif isinstance(to, Slot):
                to.fill(outcome)
            elif isinstance(to, bytes):
                verb, arrived_ns = KIND_NAMES[pending.batch.kinds[i]], pending.deadlines_ns[i] - self.timeout_ns
                self._requests.send(ReplyTo(to.decode(errors="replace"), Codec.JSON, verb, arrived_ns), outcome)
            elif not isinstance(page := pending.query, Page):
                to(outcome)
            elif (result := page.result(outcome)) is not None:
                to(result)
            else:
                self._start_page(page, to, pending.deadlines_ns[i])

    def _respond(self, size: int, respond: Respond, result: VerbReply | BusKVError) -> None:
        self._bytes -= size
        respond(result)

    def on_heartbeat(self, beat: Heartbeat) -> None:
        """Clear suspicions of the sender and its active groups. Without traffic, nothing else would clear them."""
        self.on_sign_of_life(beat.node, self._node.now_ns)
        for report in beat.groups if self.peers.silent_groups else ():
            group = self._node.map.groups.get(report.id)
            if report.status == "active" and group is not None and group.primary == beat.node:
                self.peers.silent_groups.pop(report.id, None)


def _respond_to_cancel(respond: Respond, result: OperationResult | BusKVError) -> None:
    """Translate the result of an ABORT. A refusal means that the request will never take effect."""
    if isinstance(result, BusKVError) and result.is_final:
        respond({"state": "cancelled"})
    else:
        respond(result if isinstance(result, BusKVError) else OperationResult(state="done") | result)
