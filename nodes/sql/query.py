"""Runs SQL queries on the node that was asked, and feeds them the rows of all groups (DESIGN.md).

An attempt reads the map and starts the query's process. When the process first asks for rows, every primary begins
a read transaction, and each shard is assigned to one group that has it there (Q2). A scan then fetches pieces from
all primaries at once. After any failure the query starts over in a new attempt (Q3).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import Failed, Feed, ShardBounds, Sql
from bus_kv.core.machine import Publish, ReadFailovers
from bus_kv.errors import (
    BusKVError,
    KeyspaceUnknown,
    MalformedRequest,
    Overloaded,
    ShardUnavailable,
    SqlFailed,
    SqlRefused,
    from_body,
)
from bus_kv.knobs import MILLISECOND_NS, PAGE_TIMEOUT_MS
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.messages import checked_ranges, decode
from bus_kv.protocol.ranges import ALL_TOKENS, token_range
from bus_kv.protocol.shard_map import NodeState, ShardState
from bus_kv.protocol.sql import CLUSTER_VIEWS, SCANS_MAX, SQL_REPLIES
from bus_kv.routing.router import being_replaced
from nodes.context import TimedComponent
from nodes.replication.local_log import refusal
from nodes.sql import cluster_views as sql_views
from nodes.sql.results import SqlResults
from nodes.sql.source import SqlSource

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import RowsWanted
    from bus_kv.protocol.codec import Codec
    from bus_kv.protocol.ranges import Ranges
    from bus_kv.protocol.requests import SqlRequest
    from bus_kv.protocol.shard_map import Shard, ShardMap
    from nodes.context import Context
    from nodes.replication.local_log import Reply
    from nodes.status.map_reader import MapReader

    Respond = Callable[[bytes | BusKVError], None]

QUERIES_MAX = 64
"""Queries in progress on a node, including those between two attempts."""
REPLY_WITHIN_NS = (PAGE_TIMEOUT_MS + 500) * MILLISECOND_NS
PAUSE_NS_MIN, PAUSE_NS_MAX = 20 * MILLISECOND_NS, 400 * MILLISECOND_NS
"""The pause between attempts doubles within these bounds."""
PIECES_AHEAD = 2
"""A scan stops fetching while this many pieces wait for the process."""
NO_ANSWER = "it does not answer"


@dataclass(slots=True)
class _Query:
    request: SqlRequest
    codec: Codec
    respond: Respond
    trace: str
    began_ns: int
    pause_ns: int = PAUSE_NS_MIN
    trouble: BusKVError | None = None
    """The failure of the previous attempt."""


@dataclass(slots=True)
class _Stream:
    """The part of a scan that one node serves."""

    number: int = 0
    is_fetching: bool = False
    chunks: list[bytes] = field(default_factory=list)
    """The beginning of the next piece."""


@dataclass(slots=True)
class _Scan:
    wanted: RowsWanted
    streams: dict[str, _Stream]
    """The nodes that have more rows."""
    pieces: deque[bytes] = field(default_factory=deque)


@dataclass(slots=True)
class _Attempt:
    query: _Query
    sql: Sql
    read: str
    """The id of the read transactions."""
    map: ShardMap
    is_map_current: bool
    wanted: RowsWanted | None = None
    """The request that the process waits for."""
    failure: BusKVError | None = None
    primaries: dict[str, list[str]] | None = None
    """Node -> the groups for which it was asked to begin. None until the process reads data."""
    owned: dict[str, Ranges] = field(default_factory=dict)
    """Group -> its tokens in the read transaction."""
    shards: dict[str, dict[str, list[ShardBounds]]] | None = None
    """Node -> group -> the shards that are read there. None until all primaries have begun."""
    scans: dict[int, _Scan] = field(default_factory=dict)
    last_scan: int = 0

    def shards_in_scope(self) -> list[Shard]:
        if keyspace := self.query.request.keyspace:
            return self.map.ordered(keyspace)
        return [s for s in self.map.shards.values() if s.keyspace not in self.map.staged]


class SqlGateway(TimedComponent):
    def __init__(self, node: Context, map_reader: MapReader) -> None:
        super().__init__(node)
        self.source, self.results = SqlSource(node), SqlResults(node)
        self._map_reader = map_reader
        self._queries = 0
        self._attempts: dict[int, _Attempt] = {}
        """By the ticket of their `Sql` effect."""
        self._calls: dict[int, tuple[str, str, Reply]] = {}
        """Requests to other nodes: correlation -> (node, type, callback)."""
        self._alarms: dict[str, Callable[[], None]] = {}
        """The action of each timer."""
        self._secrets = 0

    @property
    def is_busy(self) -> bool:
        return bool(self._queries or self._calls)

    # ---- queries and their attempts ----

    def start(self, request: SqlRequest, codec: Codec, respond: Respond, trace: str = "") -> None:
        """Run a query, or continue its result. `respond` receives an encoded reply or an error."""
        if request.cursor:
            return self._continue(request, codec, respond)
        if self._queries >= QUERIES_MAX:
            return respond(Overloaded("this node has too many queries in progress; send it again"))
        self._queries += 1
        query = _Query(request, codec, respond, trace, self._node.now_ns)
        return self._map_reader.refresh(partial(self._attempt, query))

    def _attempt(self, query: _Query, is_map_current: bool) -> None:
        node, knobs, request = self._node, self._node.knobs, query.request
        if not node.map.keyspaces:
            return self._finish(query, ShardUnavailable("no shards exist yet; send it again"))
        if request.keyspace and request.keyspace not in node.map.keyspaces:
            return self._finish(query, KeyspaceUnknown(f"there is no keyspace {request.keyspace!r}"))
        sql = Sql(
            request.query,
            query.codec.value,
            request.is_arrow,
            f"{node.config.id}.{self._new_secret()}",
            node.sizes.entry,
            knobs.sql_rows_max,
            knobs.sql_result_mb << 20,
            knobs.sql_timeout_ms,
            self._spent_ms(query),
        )
        attempt = _Attempt(query, sql, self._new_secret(), node.map, is_map_current)
        node.query_disk(sql, lambda pages: self._on_ended(attempt, pages))
        self._attempts[sql.ticket] = attempt
        return None

    def _on_ended(self, attempt: _Attempt, pages: list[bytes] | Failed) -> None:
        """The process has ended. Reply with the first page, or decide whether to try again."""
        node, query = self._node, attempt.query
        del self._attempts[attempt.sql.ticket]
        error = attempt.failure
        was_beginning = attempt.primaries is not None and attempt.shards is None
        self._abort(attempt, ShardUnavailable("the primaries were too slow; send it again"))
        if not isinstance(pages, Failed):  # the process did not need the rows whose fetch may have failed
            self.results.keep(attempt.sql.cursor, query.request.keyspace, query.codec.value, pages)
            return self._finish(query, pages[0])
        spent_ms, timeout_ms = self._spent_ms(query), node.knobs.sql_timeout_ms
        if error is None and spent_ms >= timeout_ms:  # the query may not be at fault
            error = attempt.failure if was_beginning else query.trouble
        if error is None and pages.code:
            return self._finish(query, from_body({"code": pages.code, "message": pages.reason}))
        if error is None:
            return self._finish(query, ShardUnavailable(f"{pages.reason}; send it again"))
        if not error.retriable or spent_ms > timeout_ms // 2:
            return self._finish(query, error)
        again = partial(self._map_reader.refresh, partial(self._attempt, query))
        self._set_alarm(attempt.read, query.pause_ns, again)
        query.trouble, query.pause_ns = error, min(2 * query.pause_ns, PAUSE_NS_MAX)
        return None

    def _finish(self, query: _Query, outcome: bytes | BusKVError) -> None:
        self._queries -= 1
        query.respond(outcome)

    def _abort(self, attempt: _Attempt, failure: BusKVError) -> None:
        """End the read transactions. The process is stopped when it next waits for rows."""
        if attempt.failure is not None:
            return
        node, end = self._node, {"type": "sql_end", "read": attempt.read}
        attempt.failure, attempt.scans = failure, {}
        for id in attempt.primaries or ():
            if id == node.config.id:
                self.source.on_end(end, lambda _: None)
            else:
                node.add_effect(Publish(node.config.subjects.node_inbox(id), encode_cbor(end)))
        self._feed(attempt, None)

    def _spent_ms(self, query: _Query) -> int:
        return (self._node.now_ns - query.began_ns) // MILLISECOND_NS

    def _new_secret(self) -> str:
        self._secrets += 1
        key, count = self._node.config.secret, str(self._secrets).encode()
        return blake2b(count, key=key, person=b"sql", digest_size=16).hexdigest()

    # ---- the process asks for rows ----

    def on_rows_wanted(self, wanted: RowsWanted) -> None:
        attempt = self._attempts[wanted.ticket]
        attempt.wanted = wanted
        if attempt.failure is not None:
            self._feed(attempt, None)
        elif wanted.view in CLUSTER_VIEWS:
            self._describe_cluster(attempt, wanted.view)
        elif attempt.primaries is None:
            self._begin(attempt, wanted.views)
        else:
            self._serve(attempt)

    def _feed(self, attempt: _Attempt, piece: bytes | None) -> None:
        if attempt.wanted is not None:
            attempt.wanted = None
            self._node.add_effect(Feed(attempt.sql.ticket, piece))

    def _describe_cluster(self, attempt: _Attempt, view: str) -> None:
        node, keyspace = self._node, attempt.query.request.keyspace

        def feed(rows: list[dict[str, Any]]) -> None:
            columns = {name: [row[name] for row in rows] for name in CLUSTER_VIEWS[view]}
            self._feed(attempt, encode_cbor(columns))

        def on_events(events: list[bytes] | Failed) -> None:
            if isinstance(events, Failed):
                self._abort(attempt, ShardUnavailable(f"{events.reason}; send it again"))
            else:
                feed(sql_views.failovers(events))

        if view == "shards":
            feed(sql_views.shards(node, keyspace))
        elif keyspace:
            reason = f"{view} describes the whole cluster: query it without a keyspace"
            self._abort(attempt, SqlRefused(reason))
        elif view == "nodes":
            feed(sql_views.nodes(node))
        else:
            node.query_disk(ReadFailovers(), on_events)

    # ---- read transactions ----

    def _begin(self, attempt: _Attempt, views: list[str]) -> None:
        """Begin a read transaction on the primary of every group that may have a shard of the query."""
        map, query = attempt.map, attempt.query
        groups = [id for s in attempt.shards_in_scope() for id in (s.group, s.taker) if id]
        attempt.primaries = {}
        for id in dict.fromkeys(groups):
            attempt.primaries.setdefault(map.groups[id].primary, []).append(id)
        keyspace = query.request.keyspace
        tokens = token_range(map.keyspaces[keyspace].prefix) if keyspace else (*ALL_TOKENS,)
        request = {
            "type": "sql_begin",
            "read": attempt.read,
            "settled": tokens if "kv" in views or "oplog" in views else (b"", b""),
            "lifetime_ms": max(self._node.knobs.sql_timeout_ms - self._spent_ms(query), 0),
            **({"trace": query.trace} if query.trace else {}),
        }
        if not groups:
            self._assign_shards(attempt)
        for id, own in attempt.primaries.items():
            if attempt.failure is None:
                self._ask(id, {**request, "groups": own}, partial(self._on_begun, attempt, id))

    def _on_begun(self, attempt: _Attempt, id: str, reply: dict[str, Any]) -> None:
        assert attempt.primaries is not None
        if not self._goes_on(attempt, id, reply):
            return None
        if not attempt.is_map_current and reply["map_version"] > attempt.map.map_version:
            stale = "this node has an old map, and the map's store does not answer; send it again"
            return self._abort(attempt, ShardUnavailable(stale))
        for group in attempt.primaries[id]:
            attempt.owned[group] = checked_ranges(reply["ranges"].get(group, []))
        if len(attempt.owned) == sum(map(len, attempt.primaries.values())):
            self._assign_shards(attempt)
        return None

    def _assign_shards(self, attempt: _Attempt) -> None:
        """Choose one group for each shard (Q2). During a hand-over two groups may have it, or none."""
        map, owned = attempt.map, attempt.owned
        shards: dict[str, dict[str, list[ShardBounds]]] = {}
        for tokens, shard in sorted([(map.tokens_of(s), s) for s in attempt.shards_in_scope()]):
            group = next((id for id in (shard.group, *owned) if owned[id].covers(*tokens)), None)
            if group is not None:
                own = shards.setdefault(map.groups[group].primary, {}).setdefault(group, [])
                own.append(ShardBounds(*tokens, shard.keyspace, shard.id))
            elif shard.keyspace in map.reveal_targets:
                return self._abort(attempt, being_replaced(shard.keyspace))
            elif shard.state not in (ShardState.NEW, ShardState.DELETED):
                moving = f"shard {shard.id} is moving to another group; send it again"
                return self._abort(attempt, ShardUnavailable(moving))
        attempt.shards = shards
        return self._serve(attempt)

    def _goes_on(self, attempt: _Attempt, id: str, reply: dict[str, Any]) -> bool:
        """Abort the attempt if a node has refused a request. Return whether the attempt is still running."""
        if reply["type"] == "refused":
            groups = ", ".join((attempt.primaries or {})[id])
            reason = f"node {id} cannot serve group {groups}: {reply['reason']}; send it again"
            self._abort(attempt, ShardUnavailable(reason))
        return attempt.failure is None

    # ---- scans ----

    def _serve(self, attempt: _Attempt) -> None:
        """Give the waiting process a piece if one is ready, and fetch ahead."""
        wanted = attempt.wanted
        if wanted is None or attempt.shards is None:
            return None
        if wanted.scan > attempt.last_scan:
            attempt.last_scan = wanted.scan
            attempt.scans[wanted.scan] = _Scan(wanted, {id: _Stream() for id in attempt.shards})
            if len(attempt.scans) > SCANS_MAX:
                del attempt.scans[next(iter(attempt.scans))]
        scan = attempt.scans.pop(wanted.scan, None)
        if scan is None:
            return self._abort(attempt, SqlFailed("the query reads too many views at once"))
        if not scan.pieces and not scan.streams:
            return self._feed(attempt, b"")
        attempt.scans[wanted.scan] = scan  # the scan that was used last is dropped last
        if scan.pieces:
            self._feed(attempt, scan.pieces.popleft())
        return self._fetch(attempt, scan)

    def _fetch(self, attempt: _Attempt, scan: _Scan) -> None:
        assert attempt.shards is not None
        node, wanted = self._node, scan.wanted
        for id, stream in [*scan.streams.items()]:
            if stream.is_fetching or len(scan.pieces) >= PIECES_AHEAD or attempt.failure:
                continue
            request: dict[str, Any] = {
                "type": "sql_fetch",
                "read": attempt.read,
                "scan": wanted.scan,
                "number": stream.number,
                "begins": None,
            }
            if not stream.number:
                is_confined = attempt.query.request.keyspace
                request["begins"] = {
                    "view": wanted.view,
                    "columns": wanted.columns,
                    "conditions": wanted.conditions,
                    "shards": attempt.shards[id],
                    "visible": [s.id for s in attempt.shards_in_scope()] if is_confined else None,
                }
                if len(encode_cbor(request)) > node.sizes.message:
                    request["begins"]["conditions"] = []  # the process applies them anyway
            stream.number, stream.is_fetching = stream.number + 1, True
            self._ask(id, request, partial(self._on_chunk, attempt, scan, id))

    def _on_chunk(self, attempt: _Attempt, scan: _Scan, id: str, reply: dict[str, Any]) -> None:
        if attempt.scans.get(scan.wanted.scan) is not scan or not self._goes_on(attempt, id, reply):
            return
        stream = scan.streams[id]
        stream.is_fetching = False
        if reply["chunk"] is None:
            del scan.streams[id]
        else:
            stream.chunks.append(reply["chunk"])
        if reply["ends_piece"] and any(stream.chunks):
            scan.pieces.append(b"".join(stream.chunks))
            stream.chunks = []
        self._serve(attempt)
        self._fetch(attempt, scan)

    # ---- further pages of a result ----

    def _continue(self, request: SqlRequest, codec: Codec, respond: Respond) -> None:
        """Fetch a page from the node that ran the query."""
        id = request.cursor.partition(".")[0]

        def on_page(reply: dict[str, Any]) -> None:
            if reply.get("reason") == NO_ANSWER:
                respond(ShardUnavailable(f"node {id} has the result, but {NO_ANSWER}; send it again"))
            elif not reply.get("body"):
                causes = "it has expired, its node has stopped, or the keyspace or encoding differs"
                respond(SqlFailed(f"the cursor has no result ({causes}): run the query again"))
            else:
                respond(reply["body"])

        if len(self._calls) >= self._node.knobs.calls_max:
            return respond(Overloaded("this node has too many queries in progress; send it again"))
        page = {"cursor": request.cursor, "keyspace": request.keyspace, "codec": codec.value}
        return self._ask(id, {"type": "sql_page", **page}, on_page)

    # ---- requests to nodes ----

    def _ask(self, id: str, request: dict[str, Any], on_reply: Reply) -> None:
        """Send a request to a node, which may be this one. Silence becomes a refusal."""
        if id == self._node.config.id:
            handlers: dict[str, Callable[[dict[str, Any], Reply], None]] = {
                "sql_begin": self.source.on_begin,
                "sql_page": self.results.on_page,
                "sql_fetch": partial(self.source.on_fetch, is_remote=False),
            }
            return handlers[request["type"]](request, on_reply)
        correlation = self._node.request_node(id, encode_cbor(request))
        self._calls[correlation] = id, request["type"], on_reply
        give_up = partial(self._end_call, correlation, refusal(NO_ANSWER))
        return self._set_alarm(str(correlation), REPLY_WITHIN_NS, give_up)

    def on_response(self, correlation: int, body: bytes | None) -> bool:
        """Handle another node's reply. Return False if no query is waiting for it."""
        if correlation not in self._calls:
            return False
        expected, reply = (self._calls[correlation][1], "refused"), refusal("it is not running")
        try:
            if body is not None:
                reply = decode(body, {type: SQL_REPLIES[type] for type in expected})
                for bounds in reply.get("ranges", {}).values():
                    checked_ranges(bounds)
        except MalformedRequest as error:
            self._node.drop("answer", error)
            reply = refusal("its reply is malformed")
        self._end_call(correlation, reply)
        return True

    def on_map(self, old: ShardMap, map: ShardMap) -> None:
        """Stop waiting for the nodes that were just declared down."""
        for correlation, (id, _, _) in [*self._calls.items()]:
            known = map.nodes.get(id)
            if known and known.state is NodeState.DOWN and known != old.nodes.get(id):
                self._end_call(correlation, refusal(NO_ANSWER))

    def _end_call(self, correlation: int, reply: dict[str, Any]) -> None:
        self.timers.stop(str(correlation))
        self._alarms.pop(str(correlation), None)
        self._calls.pop(correlation)[2](reply)

    def _set_alarm(self, name: str, after_ns: int, action: Callable[[], None]) -> None:
        self._alarms[name] = action
        self.timers.start(name, self._node.now_ns + after_ns)

    def on_deadline(self, now_ns: int) -> None:
        for name in self.timers.pop_due(now_ns):
            self._alarms.pop(name)()
