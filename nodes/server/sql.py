"""SQL queries. The gateway sends a query to every primary and concatenates their rows.

Each primary confirms its epochs, flushes its committed writes, and then runs the query. A query therefore sees every
write that was committed before it was sent.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, TypedDict

from bus_kv.core.disk import ShardBounds, Sql
from bus_kv.errors import (
    BusKVError,
    MalformedRequest,
    NotPrimary,
    Overloaded,
    ShardUnavailable,
    from_body,
)  # fmt: skip
from bus_kv.knobs import MILLISECOND_NS, PAGE_TIMEOUT_MS
from bus_kv.protocol.codec import decode_cbor, encode_cbor, shaped
from nodes.server.context import TimedComponent

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.requests import SqlRequest
    from nodes.server.context import Context
    from nodes.server.replica import Replica

    Respond = Callable[[dict[str, Any] | BusKVError], None]

MARGIN_MS = 1000
"""Time allowed for the flush and the round trip, in addition to the query's timeout."""


@dataclass(slots=True)
class _Call:
    respond: Respond
    missing: int
    columns: list[str] = field(default_factory=list)
    rows: list[Any] = field(default_factory=list)


@dataclass(slots=True)
class _LocalQuery:
    text: str
    handed: dict[str, int]
    """Group -> number of its latest hand-over in the gateway's map."""
    respond: Respond
    unflushed: int
    """Number of groups that are not yet confirmed and flushed."""
    has_failed: bool = False


class _Rows(TypedDict):
    columns: list[str]
    rows: list[Any]


class SqlGateway(TimedComponent):
    def __init__(self, node: Context) -> None:
        super().__init__(node)
        self._calls: dict[int, _Call] = {}
        self._call_ids: dict[int, int] = {}
        """Correlation of a request to another node -> call id."""
        self._next = 0

    @property
    def is_busy(self) -> bool:
        return bool(self._calls)

    # ---- on the gateway ----

    def start(self, request: SqlRequest, respond: Respond, trace: str = "") -> None:
        node = self._node
        by_primary: dict[str, dict[str, int]] = {}
        for group in node.map.groups.values():
            by_primary.setdefault(group.primary, {})[group.id] = node.map.handed(group.id)
        if not by_primary:
            return respond(ShardUnavailable("no shards exist yet; send it again in a moment"))
        if len(self._calls) >= node.knobs.calls_max:
            return respond(Overloaded("this node has too many queries in progress; send it again"))
        self._next += 1
        id = self._next
        self._calls[id] = _Call(respond, len(by_primary))
        within_ms = node.knobs.sql_timeout_ms + MARGIN_MS
        self._timers.start(str(id), node.now_ns + within_ms * MILLISECOND_NS)
        for primary, groups in by_primary.items():
            if primary == node.config.id:
                self.execute(groups, request.query, partial(self._on_result, id), trace)
            else:
                fields = {"type": "sql", "groups": groups, "query": request.query}
                fields |= {"trace": trace} if trace else {}
                self._call_ids[node.request_node(primary, encode_cbor(fields))] = id

    def on_response(self, correlation: int, body: bytes | None) -> bool:
        """Handle another node's reply. Return False if no query is waiting for it."""
        id = self._call_ids.pop(correlation, None)
        if id is None:
            return False
        if body is None:
            self._on_result(id, ShardUnavailable("a primary does not answer; send it again"))
            return True
        try:
            fields = decode_cbor(body)
            result = from_body(fields) if "code" in fields else {**shaped(fields, _Rows)}
            self._on_result(id, result)
        except MalformedRequest as error:
            self._node.drop("answer", error)
            self._on_result(id, ShardUnavailable("a node's reply is malformed; send it again"))
        return True

    def _on_result(self, id: int, result: dict[str, Any] | BusKVError) -> None:
        call = self._calls.get(id)
        if call is None:
            return
        if isinstance(result, BusKVError):
            return self._finish(id, result)
        call.columns = result["columns"]
        call.rows += result["rows"]
        call.missing -= 1
        if not call.missing:
            self._finish(id, {"columns": call.columns, "rows": call.rows})

    def _finish(self, id: int, outcome: dict[str, Any] | BusKVError) -> None:
        self._timers.stop(str(id))
        if self._calls[id].missing:
            self._call_ids = {c: i for c, i in self._call_ids.items() if i != id}
        self._calls.pop(id).respond(outcome)

    def on_deadline(self, now_ns: int) -> None:
        for id in self._timers.pop_due(now_ns):
            late = ShardUnavailable("a primary did not reply in time; send it again")
            self._finish(int(id), late)

    # ---- on each primary ----

    def execute(self, handed: dict[str, int], text: str, respond: Respond, trace: str = "") -> None:
        """Run a query over the groups in `handed`. This node must be their primary."""
        node = self._node
        if trace:
            attributes = {"db.operation.name": "sql", "bus_kv.group": [*handed]}
            respond = node.tracer.ending(node.tracer.begin("sql", [trace], attributes), respond)
        replicas = [replica for id in handed if (replica := node.replicas.use_primary(id))]
        if len(replicas) < len(handed):
            return respond(NotPrimary("a group of the query has moved; send it again"))
        if node.flush_stalled:
            return respond(node.cannot_write())
        query = _LocalQuery(text, handed, respond, len(replicas))
        deadline_ns = node.now_ns + PAGE_TIMEOUT_MS * MILLISECOND_NS
        for replica in replicas:  # make sure that no later epoch has begun (R5)
            log, on_confirmed = replica.log, partial(self._on_confirmed, query, replica)
            log.reply_when_confirmed("quorum", deadline_ns, on_confirmed, None, log.applied_seq)

    def _on_confirmed(self, query: _LocalQuery, replica: Replica, error: BusKVError | None) -> None:
        if error is None:
            replica.store.flusher.barrier(partial(self._on_flushed, query))
        elif not query.has_failed:
            query.has_failed = True
            query.respond(error)

    def _on_flushed(self, query: _LocalQuery) -> None:
        query.unflushed -= 1
        if query.unflushed:
            return
        node, knobs, groups = self._node, self._node.knobs, [*query.handed]
        shards = [shard for group in groups for shard in node.map.shards_of(group)]
        bounds = sorted(ShardBounds(*node.map.tokens_of(s), s.keyspace, s.id) for s in shards)
        # The bounds come from this node's map, which may be older than the gateway's.
        query.handed = {id: min(number, node.map.handed(id)) for id, number in query.handed.items()}
        sql = Sql(
            0, groups, query.text, knobs.sql_rows_max, node.sizes.page, knobs.sql_timeout_ms, bounds
        )
        node.query_disk(sql, partial(self._on_rows, query))

    def _on_rows(self, query: _LocalQuery, result: list[Any], failure: str | None) -> None:
        for group, number in query.handed.items():
            replica = self._node.replicas.try_use(group)
            # After a hand-over, a shard's rows could be in the results of both groups or of neither.
            if replica is None or replica.store.ranges.handed.number > number:
                moving = ShardUnavailable("a shard is moving to another group; send it again")
                return query.respond(moving)
        if failure is None:
            columns, rows = result
            return query.respond({"columns": columns, "rows": rows})
        code, colon, message = failure.partition(": ")
        if not colon or not code.isupper():
            code, message = "SHARD_UNAVAILABLE", f"{failure}; send it again"
        query.respond(from_body({"code": code, "message": message}))
