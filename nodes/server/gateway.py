"""The any-node verbs: a router for clients that know nothing of shards, which answers in their codec and time.

Requests of one operation that come in the same turn travel together, as if one client had sent them so. What a client
has sent together, or names by a request_id, keeps its identity; its results are merged into one answer. What the own
replica can answer goes there directly.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.core.machine import Publish, Request
from bus_kv.errors import (
    BusKVError,
    KeyspaceUnknown,
    Overloaded,
    PreconditionFailed,
    ShardUnavailable,
    WrongShard,
)  # fmt: skip
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import LEFT_OUT, split_batch
from bus_kv.protocol.requests import DataRequest, ScanRequest, locate
from bus_kv.routing.atomic import Whole, judge, told
from bus_kv.routing.part import Part
from bus_kv.routing.router import Router
from nodes.kv.request import Request as ReplicaRequest
from nodes.server.pages import Page

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.protocol.batch import BatchReply
    from bus_kv.protocol.messages import Heartbeat
    from bus_kv.protocol.requests import ShardRequest
    from bus_kv.protocol.shard_map import Keyspace
    from nodes.server.admission import Admission
    from nodes.server.context import Context

    Result: TypeAlias = dict[str, Any] | BusKVError

OPERATIONS_MIN = 16
GROWTH, REDUCTION = 1.01, 0.8
"""How the number of operations under way follows each answer, and the first refusal of those sent together."""


@dataclass(slots=True)
class Call:
    """One client request on its way; `answer` gets its result or its failure, once."""

    answer: Callable[[Result], None]
    since_ns: int
    size: int = 0
    """Bytes of keys and values."""


class Gateway(Router):
    def __init__(self, node: Context, admission: Admission) -> None:
        super().__init__(
            node.config.id, node.config.subjects, node.knobs, node.sizes,
            timeout_ns=node.answer_within_ns, pending_max=2 * node.knobs.calls_max,
            is_gateway=True,
        )  # fmt: skip
        self.map = node.map
        self._node, self._admission = node, admission
        self._bytes = 0
        """Keys and values of the requests under way."""
        self._operations_max = float(node.knobs.calls_max)
        """So many operations at once: fewer while a primary refuses some of them."""
        self._reduced_ns = 0
        """When that became fewer."""
        self.carry_out: Callable[[DataRequest, tuple[str, int], Callable[[Result], None]], None]
        """A transaction over several groups."""

    def start(
        self, request: DataRequest | ShardRequest, now_ns: int, answer: Callable[[Result], None],
        trace: str = "",
    ) -> None:  # fmt: skip
        """Take on a request. `answer` is called once, within `answer_within_ms`."""
        if self.is_full:
            return answer(Overloaded("this node has too many requests under way; send it again"))
        keyspace = self._node.map.keyspaces.get(request.keyspace)
        if keyspace is None:
            return answer(self.no_keyspace(request.keyspace))
        request.consistency = request.consistency or keyspace.consistency
        if not isinstance(request, DataRequest):
            if isinstance(request, ScanRequest):
                self._prepare(request, keyspace)
            return self._ask_page(Page(request, trace), Call(answer, now_ns), now_ns)
        batch = request.batch
        if request.verb == "cancel":
            answer = partial(_answer_cancel, answer)
        call = Call(answer, now_ns, batch.data_bytes)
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
        return self.write(
            batch.kinds[0], key, value, call, now_ns, *scope, condition, ttl_ms, trace
        )

    def _prepare(self, request: ScanRequest, keyspace: Keyspace) -> None:
        locate(request, keyspace.policy)
        if request.erase == ("", 0):
            request.erase = self._node.request_ids.next()

    def no_keyspace(self, keyspace: str) -> BusKVError:
        if not self._node.map.keyspaces:
            return ShardUnavailable("no shard is laid out yet; send it again in a moment")
        return KeyspaceUnknown(f"there is no keyspace {keyspace!r}; see `bus-kv keyspaces list`")

    def _start_atomic(self, request: DataRequest, call: Call, now_ns: int, trace: str) -> None:
        """All of it happens, or nothing: in one group as one batch, else as a transaction."""
        id, batch = request.request_id or self._node.request_ids.next(), request.batch
        batch.traces = [(0, len(batch), trace)] if trace else []

        end = partial(self._answer, call)

        def on_judged(result: Result) -> None:
            has_time = self._node.now_ns - now_ns < self.timeout_ns // 2
            if isinstance(result, WrongShard) and has_time:  # a move has parted its keys
                return self.carry_out(request, id, end)
            return end(result)

        if not judge(self, request, id, on_judged, now_ns):
            self.carry_out(request, id, end)

    def _start_batch(self, request: DataRequest, call: Call, now_ns: int) -> None:
        """Operations with an identity of their own: the client's, or one that they share."""
        batch, count = request.batch, len(request.batch)
        batch.consistency = request.consistency or ""
        batch.client, number = request.request_id or self._node.request_ids.next()
        batch.numbers = [number] * count
        tokens: list[Any] = [call]
        if request.verb == "batch":
            batch.indexes = [*range(count)]
            whole = Whole(lambda results: self._answer(call, {"results": results}), now_ns, count)
            tokens = [(whole, place) for place in range(count)]
        # Gets among writes may have to see them.
        at_one = batch.consistency == "one" and batch.kinds.count(b.GET) == count
        deadlines_ns = [now_ns + self.timeout_ns] * count
        for piece in split_batch(batch, self.sizes.batch):
            own, tokens = tokens[: len(piece)], tokens[len(piece) :]
            part = Part(request.keyspace, own, deadlines_ns[: len(piece)], piece, at_one=at_one)
            part.is_one_request = request.verb == "batch"
            self.submit(part, now_ns)
        return None

    def _ask_page(self, page: Page, call: Call, now_ns: int) -> None:
        def answer(outcome: Result) -> None:
            result = page.result(outcome)
            if result is None:
                self._ask_page(page, call, now_ns)
            else:
                call.answer(result)

        deadline_ns = now_ns + self.timeout_ns
        part = Part(page.request.keyspace, [Call(answer, now_ns)], [deadline_ns], question=page)
        self.submit(part, self._node.now_ns)

    # ---- load ----

    @property
    def is_busy(self) -> bool:
        return self.pending > 0

    @property
    def is_full(self) -> bool:
        """Whether it takes no more requests for now."""
        is_long = self.pending >= self._operations_max
        return is_long or self._bytes > self._knobs.parked_bytes_max

    def _adapt(self, since_ns: int, is_refused: bool) -> None:
        """Ask overloaded primaries for about as much as they can do: what they refuse costs them time, too."""
        if not is_refused:
            self._operations_max = min(self._operations_max * GROWTH, self._knobs.calls_max)
        elif since_ns > self._reduced_ns:
            self._reduced_ns = self._node.now_ns
            used = min(self._operations_max, self.pending)
            self._operations_max = max(used * REDUCTION, OPERATIONS_MIN)

    # ---- as a router ----

    def _request(self, subject: str, body: bytes) -> int:
        correlation = self._node.next_correlation()
        self._node.add_effect(Request(correlation, subject, body))
        return correlation

    def _publish(self, subject: str, body: bytes) -> None:
        self._node.add_effect(Publish(subject, body))

    def _fetch_map(self, now_ns: int, *, is_old: bool = False, anew: bool = False) -> None:
        del now_ns, is_old, anew
        self._node.fetch_map()

    def _identify(self, count: int) -> tuple[str, Sequence[int]]:
        ids = [self._node.request_ids.next() for _ in range(count)]
        return ids[0][0], [number for _, number in ids]

    def _drop(self, error: Exception) -> None:
        self._node.drop(
            "answer", error if isinstance(error, BusKVError) else BusKVError(repr(error))
        )

    def _asks_here(self, part: Part) -> bool:
        is_read_here = part.anywhere and self._node.reading(part.group) is not None
        if part.node != self._name and not is_read_here:
            return False
        self._alarms.set(part.id, part.give_up_ns, part)  # the own replica is never silent
        self._admission.admit(part.group, part.keyspace, self._own_request(part))
        return True

    def _own_request(self, part: Part) -> ReplicaRequest:
        node, answered = self._node, partial(self._on_own_answer, part, part.id)
        part.answered_by = self._name
        deadline_ns = node.now_ns + (part.give_up_ns - node.now_ns) * 4 // 5
        if isinstance(part.question, Page):
            page = part.question
            request = ReplicaRequest.ask(page.part, part.epoch, deadline_ns, answered, page.trace)
            request.handed = page.handed
            return request
        assert part.batch is not None
        epoch = None if part.anywhere else part.epoch
        return ReplicaRequest(part.batch, b"", epoch, deadline_ns, answered)

    def _on_own_answer(
        self, part: Part, id: int, answer: BatchReply | dict[str, Any] | BusKVError
    ) -> None:
        if isinstance(answer, dict | BusKVError):
            return self.on_answer(part, id, answer, self._node.now_ns)
        return self.on_answer(part, id, (answer, self._results(part, answer)), self._node.now_ns)

    def _results(self, part: Part, reply: BatchReply) -> list[Any]:
        return told(part, reply)

    def _done(self, tokens: Sequence[Any], outcomes: Sequence[Any]) -> None:
        first = tokens[0][0] if type(tokens[0]) is tuple else tokens[0]
        self._adapt(first.since_ns, isinstance(outcomes[0], Overloaded))
        for token, outcome in zip(tokens, outcomes, strict=True):
            if type(token) is tuple:
                whole, place = token
                whole.take(place, outcome)
            else:
                self._answer(token, outcome)

    def _answer(self, call: Call, result: Result) -> None:
        self._bytes -= call.size
        call.answer(result)

    def on_heartbeat(self, beat: Heartbeat) -> None:
        """The node is up, and so are the groups that it serves, even if no client asks this gateway for them."""
        self.on_sign_of_life(beat.node, self._node.now_ns)
        for report in beat.groups if self.silent else ():
            group = self._node.map.groups.get(report.id)
            if report.status == "active" and group is not None and group.primary == beat.node:
                self.silent.pop(report.id, None)


def _answer_cancel(answer: Callable[[Result], None], result: Result) -> None:
    """What the group has refused never happens; any other result is that of the request."""
    if isinstance(result, PreconditionFailed):
        answer({"state": "cancelled"})
    else:
        answer({"state": "done", **result} if isinstance(result, dict) else result)
