"""Users' SQL: every primary answers for its groups, the gateway puts their rows together.

A node answers once everything it had committed when the query came is on disk, so a query sees all that was
acknowledged before it was sent.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, TypedDict

from bus_kv.core.machine import ShardBounds, Sql
from bus_kv.errors import (
    BusKVError,
    MalformedRequest,
    NotPrimary,
    Overloaded,
    ShardUnavailable,
    from_body,
)  # fmt: skip
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.protocol.shapes import shaped
from nodes.server.context import TimedPart

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.requests import SqlRequest
    from nodes.server.context import Context
    from nodes.server.replica import Replica

    Answer = Callable[[dict[str, Any] | BusKVError], None]

MARGIN_MS = 1000
"""What flushing and the way through the bus may take beside the query itself."""


@dataclass(slots=True)
class _Call:
    answer: Answer
    missing: int
    columns: list[str] = field(default_factory=list)
    rows: list[Any] = field(default_factory=list)


class _Rows(TypedDict):
    columns: list[str]
    rows: list[Any]


class SqlGateway(TimedPart):
    def __init__(self, node: Context) -> None:
        super().__init__(node)
        self._calls: dict[int, _Call] = {}
        self._asked: dict[int, int] = {}
        """Correlation of a question to another node -> call."""
        self._next = 0

    @property
    def is_busy(self) -> bool:
        return bool(self._calls)

    def start(self, request: SqlRequest, answer: Answer, trace: str = "") -> None:
        node = self._node
        by_primary: dict[str, dict[str, int]] = {}
        for group in node.map.groups.values():
            by_primary.setdefault(group.primary, {})[group.id] = node.map.handed(group.id)
        if not by_primary:
            return answer(ShardUnavailable("no shard is laid out yet; send it again in a moment"))
        if len(self._calls) >= node.knobs.calls_max:
            return answer(Overloaded("this node has too many queries under way; send it again"))
        self._next += 1
        id = self._next
        self._calls[id] = _Call(answer, len(by_primary))
        within_ms = node.knobs.sql_timeout_ms + MARGIN_MS
        self._timers.start(str(id), node.now_ns + within_ms * MILLISECOND_NS)
        for primary, groups in by_primary.items():
            if primary == node.config.id:
                self.answer_for(groups, request.query, partial(self._on_part, id), trace)
            else:
                fields = {"type": "sql", "groups": groups, "query": request.query}
                fields |= {"trace": trace} if trace else {}
                self._asked[node.request_node(primary, encode_cbor(fields))] = id
        return None

    def answer_for(
        self, handed: dict[str, int], query: str, respond: Answer, trace: str = ""
    ) -> None:
        """Run a query over own groups, each with `ShardMap.handed` of the gateway."""
        groups = [*handed]
        if trace:
            tracer = self._node.tracer
            attributes = {"db.operation.name": "sql", "bus_kv.group": groups}
            respond = tracer.ending(tracer.begin("sql", [trace], attributes), respond)
        replicas = [self._node.serving(group) for group in groups]
        if None in replicas:
            return respond(NotPrimary("a group of the query has moved; send it again"))
        node, waiting = self._node, len(replicas)
        if node.flush_stalled:
            return respond(node.cannot_write())

        deadline_ns = node.now_ns + node.knobs.page_within_ms * MILLISECOND_NS
        failed: list[BusKVError] = []

        def confirmed(replica: Replica, outcome: BusKVError | None) -> None:
            """No later epoch had begun when the query came (R5): what this node has committed is the newest."""
            if outcome is None:
                return replica.store.flusher.barrier(flushed)
            failed.append(outcome)
            return respond(outcome) if len(failed) == 1 else None

        def flushed() -> None:
            nonlocal waiting
            waiting -= 1
            if not waiting:
                knobs = node.knobs
                shards = [shard for group in groups for shard in node.map.shards_of(group)]
                bounds = [ShardBounds(*node.map.tokens_of(s), s.keyspace, s.id) for s in shards]
                sql = Sql(
                    0, groups, query, knobs.sql_rows_max, node.sizes.page, knobs.sql_timeout_ms,
                    sorted(bounds),
                )  # fmt: skip
                known = {id: min(number, node.map.handed(id)) for id, number in handed.items()}
                node.ask(sql, partial(_on_rows, partial(self._unless_moved, known, respond)))

        for replica in replicas:
            assert replica is not None
            told = partial(confirmed, replica)
            replica.log.confirm("quorum", deadline_ns, told, None, replica.log.commit_seq)
        return None

    def _unless_moved(
        self, handed: dict[str, int], respond: Answer, result: dict[str, Any] | BusKVError
    ) -> None:
        """Rows of a shard that has moved meanwhile may be in the answers of both groups, or of none."""
        for group, number in handed.items():
            replica = self._node.replicas.get(group)
            if replica is None or replica.store.ranges.handed.number > number:
                result = ShardUnavailable("a shard is moving to another group; send it again")
        respond(result)

    def on_response(self, correlation: int, body: bytes | None) -> bool:
        """Another node's answer; False when it is not (or no longer) for this."""
        id = self._asked.pop(correlation, None)
        if id is None:
            return False
        if body is None:
            self._on_part(id, ShardUnavailable("a primary does not answer; send it again"))
            return True
        try:
            fields = decode_cbor(body)
            part = from_body(fields) if "code" in fields else {**shaped(fields, _Rows)}
            self._on_part(id, part)
        except MalformedRequest as error:
            self._node.drop("answer", error)
            self._on_part(id, ShardUnavailable("a node's answer is not understood; send it again"))
        return True

    def _on_part(self, id: int, part: dict[str, Any] | BusKVError) -> None:
        call = self._calls.get(id)
        if call is None:
            return
        if isinstance(part, BusKVError):
            return self._finish(id, part)
        call.columns = part["columns"]
        call.rows += part["rows"]
        call.missing -= 1
        if not call.missing:
            self._finish(id, {"columns": call.columns, "rows": call.rows})

    def _finish(self, id: int, outcome: dict[str, Any] | BusKVError) -> None:
        self._timers.stop(str(id))
        if self._calls[id].missing:
            self._asked = {c: i for c, i in self._asked.items() if i != id}
        self._calls.pop(id).answer(outcome)

    def on_deadline(self, now_ns: int) -> None:
        for id in self._timers.pop_due(now_ns):
            late = ShardUnavailable("not all primaries have answered in time; send it again")
            self._finish(int(id), late)


def _on_rows(respond: Answer, answer: list[Any], failure: str | None) -> None:
    if failure is not None:
        code, colon, message = failure.partition(": ")
        if not colon or not code.isupper():
            code, message = "SHARD_UNAVAILABLE", f"{failure}; send it again"
        return respond(from_body({"code": code, "message": message}))
    columns, rows = answer
    return respond({"columns": columns, "rows": rows})
