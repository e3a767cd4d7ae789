"""The client's machine: a router that follows the shard map, and sends to any node what is no plain operation.

The map follows the changes that coordinators announce. Where these cannot be heard, answers tell that there is a newer
one, or that the own one is wrong; then it is read.
"""

from __future__ import annotations

from functools import partial
from itertools import repeat
from typing import TYPE_CHECKING, Any

from bus_kv.client.calls import ADMIN_READING_VERBS, WRITING_VERBS, Call, Calls, patience_ns
from bus_kv.client.results import Count, Entry, ReadState, Receipt, StatusClient
from bus_kv.client.unfinished import (
    Unfinished,
    Write,
    ending,
    is_over,
    is_unknown,
    transaction_of,
    writes_of,
)
from bus_kv.core.machine import Publish, Ready, Received, Request, Responded
from bus_kv.errors import (
    BusKVError,
    Conflict,
    Forbidden,
    Overloaded,
    ShardUnavailable,
    ValueTooLarge,
    from_body,
)
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.protocol.messages import decode_change
from bus_kv.protocol.requests import CheckedTxn, DataRequest, parse_request, parse_request_id
from bus_kv.protocol.shard_map import apply_delta, from_public
from bus_kv.protocol.sizes import Sizes
from bus_kv.protocol.tracing import HEADER
from bus_kv.routing.atomic import Whole, judge, told
from bus_kv.routing.router import UNREADABLE, Router

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.client.unfinished import Place
    from bus_kv.core.machine import Effect, Event
    from bus_kv.protocol.batch import BatchReply
    from bus_kv.routing.part import Part
    from bus_kv.subjects import Subjects

    Measure = Callable[[str, str, int, BusKVError | None], None]
    """Called with operation, keyspace, the moment of the first call, and the failure."""
    Done = Callable[[Sequence[Any], Sequence[Any]], None]

MAP_NEW_NS = 100 * MILLISECOND_NS
"""A map that was read so lately is not read again."""
_GIVEN_UP = ShardUnavailable("its caller has given it up", retriable=False)
_UNFINISHED = Conflict(
    "an earlier write of the key has not ended yet; send it again", retriable=True
)
_IS_FOUND = bytes(o in (b.REPLACED, b.DELETED, b.FOUND) for o in range(256))


class Session(Router):
    """`client` identifies this session's requests; it must be unique among all clients of the cluster."""

    def __init__(
        self, client: str, subjects: Subjects, knobs: Knobs, max_payload_bytes: int, done: Done
    ):
        super().__init__(
            b.shown_client(client) or "", subjects, knobs, Sizes(max_payload_bytes),
            timeout_ns=int(knobs.client_timeout_s * SECOND_NS),
            pending_max=knobs.client_pending_operations_max,
            is_gateway=False,
        )  # fmt: skip
        self.client, self._clients = client, {client}
        self.status: StatusClient | None = None
        """Receipts use it to read the status of their write."""
        self.measure: Measure | None = None
        """Told of every part that has its outcome."""
        self._tell_outcomes = done
        self._number = 0
        self._correlation = 0
        self._told = 0
        """Outcomes since the last Ready."""
        self._unjudged: list[tuple[Call, BusKVError]] = []
        """Atomic requests that their group has not judged, and why."""
        self._calls = Calls(
            self._refuse_call, self._send_call, self._finish_call, knobs, self.balancer
        )
        self._unfinished = Unfinished()
        self._read_ns = -MAP_NEW_NS
        """When the map was told last."""
        self._fetch: int | None = None
        self._fetch_ns = 0
        self._fetch_cached = False
        self._effects: list[Effect] = []

    # ---- what goes to any node, and to the coordinator ----

    def call(
        self, verb: str, fields: dict[str, Any], token: Any, now_ns: int, trace: str = "",
        only: str = "",
    ) -> Call:  # fmt: skip
        """Ask any node. What may be sent again is, under one request_id, until it is answered or its time is over.

        `only` one node is asked once. Returns what `give_up` takes.
        """
        if verb in WRITING_VERBS and "request_id" not in fields:
            fields = {**fields, "request_id": self.new_request_id()}
        attempt_ns, timeout_ns = patience_ns(verb, self._knobs)
        if "piece" in fields:  # all of a large transaction happens before the last one is answered
            attempt_ns = timeout_ns
        body = encode_cbor({**fields})
        request_id = fields.get("request_id")
        deadline_ns = now_ns + (0 if only else timeout_ns)
        call = Call(verb, body, token, deadline_ns, attempt_ns, request_id, trace=trace, only=only)
        if self._unfinished.writes and verb in WRITING_VERBS:
            self._unfinished.remove(
                self._writes_of(call)
            )  # of a repeat: somebody waits for it again
        is_atomic = verb == "txn" or (verb == "batch" and fields.get("atomic") is True)
        if not (is_atomic and not only and self._have_judged(call, fields, now_ns)):
            self._begin_call(call, now_ns)
        return call

    def _have_judged(self, call: Call, fields: dict[str, Any], now_ns: int) -> bool:
        """Send an atomic request to the group that has all its keys. False: there is none, or the request is wrong, and
        any node has to answer it."""
        if self.map is None or self.pending >= self._pending_max:
            return False
        try:
            request = (
                fields.request()
                if isinstance(fields, CheckedTxn)
                else parse_request(call.verb, decode_cbor(call.body), self.sizes)
            )
            id = parse_request_id(call.request_id)
        except BusKVError:
            return False
        if not isinstance(request, DataRequest) or request.piece is not None:
            return False
        request.batch.traces = [(0, len(request.batch), call.trace)] if call.trace else []
        call.whole = judge(self, request, id, partial(self._on_judged, call), now_ns)
        return call.whole is not None

    def _on_judged(self, call: Call, result: dict[str, Any] | BusKVError) -> None:
        if isinstance(result, BusKVError) and result.retriable:
            self._unjudged.append((call, result))
        else:
            self.pending += 1
            self._finish_call(call, result)

    def _ask_others(self, now_ns: int) -> None:
        """What no group has judged goes to any node, under the same request_id."""
        unjudged, self._unjudged = self._unjudged, []
        for call, failure in unjudged:
            self.pending += 1
            self._calls.again(call, failure, now_ns)

    def new_request_id(self) -> str:
        client, (number, *_) = self._identify(1)
        return f"{client}:{number}"

    def administer(
        self, verb: str, fields: dict[str, Any], token: Any, now_ns: int, trace: str = ""
    ) -> Call:
        """Ask the active coordinator; what changes something once, because asking again could do it twice."""
        timeout_ns = int(self._knobs.admin_timeout_s * SECOND_NS)
        attempt_ns = timeout_ns
        if verb in ADMIN_READING_VERBS:
            attempt_ns = self._knobs.client_attempt_ms * MILLISECOND_NS
        body = encode_cbor(fields)
        deadline_ns = now_ns + timeout_ns
        call = Call(verb, body, token, deadline_ns, attempt_ns, to_coordinator=True, trace=trace)
        self._begin_call(call, now_ns)
        return call

    def _begin_call(self, call: Call, now_ns: int) -> None:
        if self.pending >= self._pending_max:
            full = Overloaded("this client has too many calls under way; await some of them first")
            return self._done((call.token,), (full,))
        if len(call.body) > self.sizes.message:
            refusal = ValueTooLarge(f"a request has at most {self.sizes.message} bytes; send less")
            return self._done((call.token,), (refusal,))
        self.pending += 1
        return self._calls.send(call, now_ns)

    def _send_call(self, call: Call, now_ns: int) -> int:
        subject = self._subjects.admin(call.verb)
        if not call.to_coordinator:
            nodes = self.map.nodes.values() if self.map is not None else ()
            if self.map is None and self.balancer.strategy is not None:
                self._fetch_map(now_ns)
            call.node = call.only or self.balancer.choose(nodes, call.body, now_ns)
            if call.attempts and not call.node:  # the bus may choose a frozen node again
                call.node = next(iter(self.balancer.select(nodes, call.body, 1, now_ns)), "")
            subject = self._subjects.verb(call.verb, call.node)
        self.balancer.on_sent(call.node, now_ns)
        return self._request(subject, call.body, call.trace)

    def _finish_call(self, call: Call, outcome: Any) -> None:
        if is_unknown(outcome):
            self._note_unknown(call)
        self._tell((call.token,), (outcome,))

    def close(self, reason: str) -> None:
        """End every operation and call that has no outcome yet."""
        super().close(reason)
        unjudged, self._unjudged = self._unjudged, []
        for call, failure in unjudged:
            self.pending += 1
            self._finish_call(call, call.verdict(failure))
        for call, is_sent in self._calls.take_all():
            if is_sent:
                call.abandon()
            self._finish_call(call, call.verdict(ShardUnavailable(reason)))

    def successor(self, client: str) -> Session:
        """A new session for the same inbox: it takes no answer to this one for its own."""
        payload = self.sizes.max_payload
        session = Session(client, self._subjects, self._knobs, payload, self._tell_outcomes)
        session._unfinished.add(self._unfinished.writes)
        session._clients |= self._clients
        session.status, session._correlation = self.status, self._correlation
        session.measure = self.measure
        session.balancer.use(self.balancer.strategy)
        return session

    # ---- unfinished writes: see unfinished.py ----

    def leave(self, token: Any, keyspace: str, key: bytes) -> None:
        """The caller of a write has gone before it was told the outcome. It is not sent again, and the next write of
        its key waits until it has ended."""
        self._unfinished.leave(token, (keyspace, key))

    def give_up(self, call: Call) -> None:
        """The same of a request to any node."""
        call.is_left = True
        if call.whole is not None:
            call.whole.is_left = True
        self._note_unknown(call)

    def leave_transaction(
        self, keyspace: str, operations: list[dict[str, Any]], request_id: str
    ) -> None:
        """Nobody knows whether this transaction has happened, which was sent in pieces."""
        places = [(op.get("keyspace", keyspace), op["key"]) for op in operations]
        if places:
            id, known = parse_request_id(request_id), self.map.keyspaces if self.map else {}
            self._unfinished.add(transaction_of(id, places, known))

    def end_writes(self, token: Any, now_ns: int) -> bool:
        """Have all unfinished writes ended; False: there is none. The outcome is whether all are. A caller that has
        named its request itself may repeat it later: that one is left alone."""
        writes = [write for write in self._unfinished.writes if write.client in self._clients]

        def tell(results: list[Any]) -> None:
            over = [w for w, result in zip(writes, results, strict=True) if is_over(result)]
            self._unfinished.remove(over)
            self._tell_outcomes((token,), (len(over) == len(writes),))

        whole = Whole(tell, now_ns, len(writes))
        self._end_each(writes, [(whole, place) for place in range(len(writes))], now_ns)
        return bool(writes)

    def _end_each(self, writes: Sequence[Write], tokens: Sequence[Any], now_ns: int) -> None:
        deadline_ns = now_ns + self.timeout_ns
        for part in ending(writes, tokens, deadline_ns, self.sizes):
            self.submit(part, now_ns)
        attempt_ns, _ = patience_ns("batch", self._knobs)
        for write, token in zip(writes, tokens, strict=True):
            if write.body:
                id = f"{write.client}:{write.number}"
                call = Call("batch", write.body, token, deadline_ns, attempt_ns, id, is_ending=True)
                self._begin_call(call, now_ns)

    def _writes_of(self, call: Call) -> dict[Write, list[Place]]:
        known = self.map.keyspaces if self.map is not None else {}
        return writes_of(call.verb, call.body, self.sizes, known)

    def _note_unknown(self, call: Call) -> None:
        if call.verb in WRITING_VERBS and not call.only:  # for pieces see `leave_transaction`
            self._unfinished.add(self._writes_of(call))

    def _finish(self, part: Part, failure: BusKVError) -> None:
        batch = part.batch
        is_of_callers = batch is not None and not (part.is_one_request or part.is_read)
        if batch is not None and is_of_callers and not part.verdict(failure).definite:
            self._unfinished.add(
                {
                    Write(batch.client, keyspace, *batch.identity(i), key): [(keyspace, key)]
                    for i, (keyspace, key) in enumerate(
                        zip(part.keyspaces, batch.keys, strict=True)
                    )
                }
            )
        super()._finish(part, failure)

    def _refuse_call(self, call: Call) -> BusKVError | None:
        """Why a request to any node cannot be sent now."""
        if call.is_left:
            return _given_up()
        if not self._unfinished.keys or call.verb not in WRITING_VERBS or call.is_ending:
            return None
        places = [place for own in self._writes_of(call).values() for place in own]
        held_up = [place for place in places if self._unfinished.holds_up(place)]
        return _unfinished() if held_up else None

    def _to_send(self, part: Part, now_ns: int) -> Part | None:
        batch = part.batch
        if part.is_read or batch is None or not (self._unfinished.keys or part.is_one_request):
            return part
        if batch.kinds[0] == b.ABORT:
            self._unfinished.aim(batch, part.keyspace, self.map.keyspaces if self.map else {})
            return part
        left = [i for i, token in enumerate(part.tokens) if self._is_left(token)]
        if left:
            self._finish(part.select(left), _given_up())
            return self._to_send(rest, now_ns) if (rest := _without(part, left)) else None
        if not self._unfinished.keys:
            return part
        places = zip(part.keyspaces, batch.keys, strict=True)
        held_up = [i for i, place in enumerate(places) if self._unfinished.holds_up(place)]
        if not held_up:
            return part
        if batch.is_bundle:
            numbers = {batch.numbers[i] for i in held_up}
            held_up = [i for i, number in enumerate(batch.numbers) if number in numbers]
        elif batch.atomic:
            held_up = [*range(len(batch))]
        self._retry_later(part.select(held_up), _unfinished(), now_ns)
        return _without(part, held_up)

    def _is_left(self, token: Any) -> bool:
        if type(token) is tuple and type(token[0]) is Whole:
            return token[0].is_left
        return id(token) in self._unfinished.left

    # ---- the machine ----

    def step(self, event: Event, now_ns: int) -> None:
        if isinstance(event, Received):
            return self._on_change(event.body, now_ns)
        assert isinstance(event, Responded), "a client's events are answers and changes of the map"
        correlation = event.correlation
        if self.on_response(correlation, event.body, now_ns):
            return None
        if correlation == self._fetch:
            return self._on_map_read(event.body, now_ns)
        return self._calls.on_response(correlation, event.body, now_ns)

    def take_ready(self, now_ns: int) -> Ready:
        self._told = 0
        self._ask_others(now_ns)
        self.send(now_ns)
        while wanted := self._unfinished.take_wanted():
            answers = [(self._unfinished.answer_to(write, now_ns), 0) for write in wanted]
            self._end_each(wanted, answers, now_ns)
            self.send(now_ns)
        effects, self._effects = self._effects, []
        return Ready(effects)

    @property
    def is_full(self) -> bool:
        return self._told >= self._knobs.turn_operations_max

    def settle(self, now_ns: int) -> bool:
        del now_ns
        return False

    is_settled = True

    def next_deadline_ns(self) -> int:
        next_ns = min(super().next_deadline_ns(), self._calls.next_ns())
        return next_ns if self._fetch is None else min(next_ns, self._fetch_ns)

    def on_deadline(self, now_ns: int) -> None:
        if self._fetch is not None and self._fetch_ns <= now_ns:
            self._fetch = None
            self._fetch_cached = True
            self.fetch_map(now_ns)
        super().on_deadline(now_ns)
        self._calls.on_deadline(now_ns)

    # ---- as a router ----

    def _request(self, subject: str, body: bytes, trace: str = "") -> int:
        self._correlation += 1
        headers = {HEADER: trace} if trace else None
        self._effects.append(Request(self._correlation, subject, body, headers))
        return self._correlation

    def _publish(self, subject: str, body: bytes) -> None:
        self._effects.append(Publish(subject, body))

    def _identify(self, count: int) -> tuple[str, Sequence[int]]:
        first = self._number + 1
        self._number += count
        return self.client, range(first, first + count)

    def _done(self, tokens: Sequence[Any], outcomes: Sequence[Any]) -> None:
        if tokens and type(tokens[0]) is tuple and type(tokens[0][0]) is Whole:
            for (whole, place), outcome in zip(tokens, outcomes, strict=True):
                whole.take(place, outcome)
            return
        self._told += len(tokens)
        if self._unfinished.left:
            self._unfinished.on_outcome(tokens)
        self._tell_outcomes(tokens, outcomes)

    def _measure(self, part: Part, failure: BusKVError | None) -> None:
        if self.measure is not None and part.batch is not None and not part.is_one_request:
            began_ns = part.deadlines_ns[0] - self.timeout_ns
            self.measure(b.KIND_NAMES[part.batch.kinds[0]], part.keyspace, began_ns, failure)

    def _results(self, part: Part, reply: BatchReply) -> list[Any]:
        """An Entry or a Receipt for every operation, made column by column."""
        batch, versions = part.batch, reply.versions()
        assert batch is not None
        if part.is_one_request:
            return told(part, reply)
        if not part.is_read:
            found = map(bool, reply.outcomes.translate(_IS_FOUND))
            level, status = repeat(batch.consistency), repeat(self.status)
            columns = (part.shards(), versions, found, level, status)
            if not reply.values:
                return [*map(Receipt, *columns)]
            return [
                Receipt(*fields) if value is None else Count(*fields, text=value.decode())
                for *fields, value in zip(*columns, reply.values, strict=False)
            ]
        values = reply.values or [None] * len(batch)
        if not reply.expires_at and reply.read is None:
            return [*map(Entry, batch.keys, values, versions)]
        lifetimes = map(reply.expires_at.get, range(len(batch)))
        read = None if reply.read is None else ReadState(*reply.read)
        return [*map(Entry, batch.keys, values, versions, lifetimes, repeat(read))]

    # ---- the map ----

    def fetch_map(self, now_ns: int) -> None:
        """Read the shard map, unless that is under way."""
        if self._fetch is None:
            body = encode_cbor({"cached": True} if self._fetch_cached else {})
            self._fetch = self._request(self._subjects.verb("map"), body)
            self._fetch_ns = now_ns + self._knobs.client_attempt_ms * MILLISECOND_NS // 2

    def _fetch_map(self, now_ns: int, *, is_old: bool = False, anew: bool = False) -> None:
        if anew:
            self._fetch_cached = False
        if is_old or anew or now_ns - self._read_ns >= MAP_NEW_NS:
            self.fetch_map(now_ns)

    def _on_map_read(self, body: bytes | None, now_ns: int) -> None:
        try:
            fields = None if body is None else decode_cbor(body)
            new = None if fields is None or "code" in fields else from_public(fields)
        except UNREADABLE:
            return
        self._fetch = None
        if fields is not None and fields.get("code") == Forbidden.code:
            if self.map is None:  # and will not be known: nothing that waits for it can be sent
                self._end_all(from_body(fields))
            return
        if new is None:
            self._fetch_cached = fields is not None
            self._fetch = -1
            self._fetch_ns = now_ns + self._knobs.client_pause_ms_max * MILLISECOND_NS // 2
            return
        # The next time a node's own copy may do, unless that is what has brought nothing new.
        self._fetch_cached = is_newer = self.map is None or new.map_version > self.map.map_version
        self._read_ns = now_ns
        if is_newer:
            self.on_map(new, now_ns)

    def _on_change(self, body: bytes, now_ns: int) -> None:
        """The map has changed: follow it, or read it when earlier changes were missed."""
        if self.map is None:
            return
        try:
            new = apply_delta(self.map, decode_change(body))
        except UNREADABLE:
            new = None
        if new is None:
            self.fetch_map(now_ns)
        elif new is not self.map:
            self._read_ns = now_ns
            self.on_map(new, now_ns)


def _without(part: Part, positions: Sequence[int]) -> Part | None:
    """The other operations; None: there is no other."""
    gone = {*positions}
    rest = [i for i in range(len(part.tokens)) if i not in gone]
    return part.select(rest) if rest else None


def _given_up() -> BusKVError:
    return ShardUnavailable("its caller has given it up", retriable=False)


def _unfinished() -> BusKVError:
    earlier = "an earlier write of the key, which was given up, has not ended yet; send it again"
    return Conflict(earlier, retriable=True)
