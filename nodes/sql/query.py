"""Runs SQL queries on the node that was asked, and feeds them the rows of all groups (DESIGN.md).

An attempt reads the map and starts the query's process. When the process first asks for rows, every primary begins
a read transaction, and each shard is assigned to one group that has it there (Q2). A scan then fetches pieces from
all primaries at once. After any failure the query starts over in a new attempt (Q3).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from typing import Any, TypeVar

from bus_kv.core.disk import Failed, Feed, ShardBounds, Sql
from bus_kv.core.effects import Effects
from bus_kv.core.machine import Publish, ReadFailovers, RowsWanted
from bus_kv.core.node_calls import NO_ANSWER, NodeCalls
from bus_kv.errors import BusKVError, Overloaded, ShardUnavailable, SqlFailed, SqlRefused, from_body
from bus_kv.knobs import MILLISECOND_NS, PAGE_TIMEOUT_MS
from bus_kv.protocol.codec import Codec, encode_cbor
from bus_kv.protocol.messages.base import NodeRequest, R, Refused, Reply, bind, encode
from bus_kv.protocol.messages.sql import SqlBegin, SqlBegun, SqlChunk, SqlEnd, SqlFetch, SqlFetchPage, SqlPage
from bus_kv.protocol.ranges import ALL_TOKENS, NO_TOKENS, Ranges, token_range
from bus_kv.protocol.requests import SqlRequest
from bus_kv.protocol.shard_map import Shard, ShardMap, ShardState
from bus_kv.protocol.sql import CLUSTER_VIEWS, SCANS_MAX
from bus_kv.protocol.status import ClusterStats
from bus_kv.routing.router import being_replaced, keyspace_in_doubt, no_keyspace
from nodes.context import TimedComponent
from nodes.disk import NodeDisk
from nodes.sql import cluster_views
from nodes.sql.results import SqlResults
from nodes.sql.source import SqlSource
from nodes.status.map_reader import MapReader

Respond = Callable[[bytes | BusKVError], None]

QUERIES_MAX = 64
"""Queries in progress on a node, including those between two attempts."""
REPLY_WITHIN_NS = (PAGE_TIMEOUT_MS + 500) * MILLISECOND_NS
PAUSE_NS_MIN, PAUSE_NS_MAX = 20 * MILLISECOND_NS, 400 * MILLISECOND_NS
"""The pause between attempts doubles within these bounds."""
PIECES_AHEAD = 2
"""A scan stops fetching while this many pieces wait for the process."""

Q = TypeVar("Q", bound=NodeRequest[Any])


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
class _NodeScan:
    """The part of a scan that one node serves."""

    number: int = 0
    is_fetching: bool = False
    chunks: list[bytes] = field(default_factory=list)
    """The beginning of the next piece."""


@dataclass(slots=True)
class _Scan:
    wanted: RowsWanted
    streams: dict[str, _NodeScan]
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


@dataclass(eq=False)
class SqlGateway(TimedComponent):
    _effects: Effects
    _disk: NodeDisk
    _calls: NodeCalls
    source: SqlSource
    _map_reader: MapReader
    _stats: Callable[[], ClusterStats]

    def __post_init__(self) -> None:
        self.results = SqlResults(self._node)
        self._queries = 0
        self._attempts: dict[int, _Attempt] = {}
        """By the ticket of their `Sql` effect."""
        self._secrets = 0

    @property
    def is_busy(self) -> bool:
        return self._queries > 0

    # ---- queries and their attempts ----

    def start(self, request: SqlRequest, codec: Codec, respond: Respond, trace: str = "") -> None:
        """Run a query, or continue its result. `respond` receives an encoded reply or an error."""
        if request.cursor:
            self._continue(request, codec, respond)
        elif self._queries >= QUERIES_MAX:
            respond(Overloaded("this node has too many queries in progress; send it again"))
        else:
            self._queries += 1
            query = _Query(request, codec, respond, trace, self._node.now_ns)
            self._map_reader.refresh(partial(self._attempt, query))

    def _attempt(self, query: _Query, is_map_current: bool) -> None:
        node, knobs, request = self._node, self._node.knobs, query.request
        if not node.map.keyspaces:
            self._finish(query, ShardUnavailable("no shards exist yet; send it again"))
            return
        if request.keyspace and request.keyspace not in node.map.keyspaces:
            self._finish(query, no_keyspace(request.keyspace) if is_map_current else keyspace_in_doubt())
            return
        sql = Sql(
            query=request.query,
            codec=query.codec.value,
            is_arrow=request.is_arrow,
            cursor=f"{node.config.id}.{self._new_secret()}",
            page_bytes=node.sizes.entry,
            rows_max=knobs.sql_rows_max,
            bytes_max=knobs.sql_result_mb << 20,
            timeout_ms=knobs.sql_timeout_ms,
            spent_ms=self._spent_ms(query),
            parameters=request.parameters,
            format=node.map.format,
        )
        attempt = _Attempt(query, sql, self._new_secret(), node.map, is_map_current)
        self._disk.query(sql, lambda pages: self._on_ended(attempt, pages))
        self._attempts[sql.ticket] = attempt

    def _on_ended(self, attempt: _Attempt, pages: list[bytes] | Failed) -> None:
        """The process has ended. Reply with the first page, or decide whether to try again."""
        query = attempt.query
        del self._attempts[attempt.sql.ticket]
        error = attempt.failure
        was_beginning = attempt.primaries is not None and attempt.shards is None
        self._abort(attempt, ShardUnavailable("the primaries were too slow; send it again"))
        if not isinstance(pages, Failed):  # the process did not need the rows whose fetch may have failed
            self.results.keep(attempt.sql.cursor, query.request.keyspace, query.codec.value, pages)
            self._finish(query, pages[0])
            return
        spent_ms, timeout_ms = self._spent_ms(query), self._node.knobs.sql_timeout_ms
        if error is None and spent_ms >= timeout_ms:  # the query may not be at fault
            error = attempt.failure if was_beginning else query.trouble
        if error is None and pages.code:
            self._finish(query, from_body({"code": pages.code, "message": pages.reason}))
        elif error is None:
            self._finish(query, ShardUnavailable(f"{pages.reason}; send it again"))
        elif not error.retriable or spent_ms > timeout_ms // 2:
            self._finish(query, error)
        else:
            retry = partial(self._map_reader.refresh, partial(self._attempt, query))
            self.timers.start(attempt.read, self._node.now_ns + query.pause_ns, retry)
            query.trouble, query.pause_ns = error, min(2 * query.pause_ns, PAUSE_NS_MAX)

    def _finish(self, query: _Query, outcome: bytes | BusKVError) -> None:
        self._queries -= 1
        query.respond(outcome)

    def _abort(self, attempt: _Attempt, failure: BusKVError) -> None:
        """End the read transactions. The process is stopped when it next waits for rows."""
        if attempt.failure is not None:
            return
        end = SqlEnd(attempt.read)
        attempt.failure, attempt.scans = failure, {}
        for id in attempt.primaries or ():
            if id == self._node.config.id:
                self.source.on_end(end)
            else:
                self._effects.append(Publish(self._node.config.subjects.node_inbox(id), encode(end)))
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
            self._effects.append(Feed(attempt.sql.ticket, piece))

    def _describe_cluster(self, attempt: _Attempt, view: str) -> None:
        keyspace = attempt.query.request.keyspace

        def feed(rows: list[dict[str, Any]]) -> None:
            columns = {name: [row[name] for row in rows] for name in CLUSTER_VIEWS[view]}
            self._feed(attempt, encode_cbor(columns))

        def on_events(events: list[bytes] | Failed) -> None:
            if isinstance(events, Failed):
                self._abort(attempt, ShardUnavailable(f"{events.reason}; send it again"))
            else:
                feed(cluster_views.failovers(events))

        if view == "shards":
            feed(cluster_views.shards(self._node.map, self._stats(), keyspace))
        elif keyspace:
            reason = f"{view} describes the whole cluster: query it without a keyspace"
            self._abort(attempt, SqlRefused(reason))
        elif view == "nodes":
            feed(cluster_views.nodes(self._node.map, self._stats()))
        else:
            self._disk.query(ReadFailovers(), on_events)

    # ---- read transactions ----

    def _begin(self, attempt: _Attempt, views: list[str]) -> None:
        """Begin a read transaction on the primary of every group that may have a shard of the query."""
        map, query = attempt.map, attempt.query
        groups = [id for s in attempt.shards_in_scope() for id in (s.group, s.taker) if id]
        attempt.primaries = {}
        for id in dict.fromkeys(groups):
            attempt.primaries.setdefault(map.groups[id].primary, []).append(id)
        keyspace = query.request.keyspace
        tokens = token_range(map.keyspaces[keyspace].prefix) if keyspace else ALL_TOKENS.pairs[0]
        resolved = tokens if "kv" in views or "oplog" in views else (b"", b"")
        lifetime_ms = max(self._node.knobs.sql_timeout_ms - self._spent_ms(query), 0)
        if not groups:
            self._assign_shards(attempt)
        for id, own in attempt.primaries.items():
            if attempt.failure is None:
                request = SqlBegin(
                    read=attempt.read, settled=resolved, lifetime_ms=lifetime_ms, trace=query.trace or None, groups=own
                )
                self._call(id, request, self.source.on_begin, bind(self._on_begun, attempt, id))

    def _on_begun(self, attempt: _Attempt, id: str, reply: SqlBegun | Refused) -> None:
        assert attempt.primaries is not None
        if isinstance(reply, Refused):
            self._on_refused(attempt, id, reply)
            return
        if attempt.failure is not None:
            return
        if not attempt.is_map_current and reply.map_version > attempt.map.map_version:
            stale = "this node has an old map, and the map's store does not answer; send it again"
            self._abort(attempt, ShardUnavailable(stale))
            return
        for group in attempt.primaries[id]:
            attempt.owned[group] = reply.ranges.get(group, NO_TOKENS)
        if len(attempt.owned) == sum(map(len, attempt.primaries.values())):
            self._assign_shards(attempt)

    def _assign_shards(self, attempt: _Attempt) -> None:
        """Choose one group for each shard (Q2). During a handoff two groups may have it, or none."""
        map, owned = attempt.map, attempt.owned
        shards: dict[str, dict[str, list[ShardBounds]]] = {}
        for tokens, shard in sorted([(map.tokens_of(s), s) for s in attempt.shards_in_scope()]):
            group = next((id for id in (shard.group, *owned) if owned[id].covers(*tokens)), None)
            if group is not None:
                own = shards.setdefault(map.groups[group].primary, {}).setdefault(group, [])
                own.append(ShardBounds(*tokens, shard.keyspace, shard.id))
            elif shard.keyspace in map.rename_targets:
                self._abort(attempt, being_replaced(shard.keyspace))
                return
            elif shard.state not in (ShardState.NEW, ShardState.DELETED):
                moving = f"shard {shard.id} is moving to another group; send it again"
                self._abort(attempt, ShardUnavailable(moving))
                return
        attempt.shards = shards
        self._serve(attempt)

    def _on_refused(self, attempt: _Attempt, id: str, reply: Refused) -> None:
        groups = ", ".join((attempt.primaries or {})[id])
        self._abort(attempt, ShardUnavailable(f"node {id} cannot serve group {groups}: {reply.reason}; send it again"))

    # ---- scans ----

    def _serve(self, attempt: _Attempt) -> None:
        """Give the waiting process a piece if one is ready, and fetch ahead."""
        wanted = attempt.wanted
        if wanted is None or attempt.shards is None:
            return
        if wanted.scan > attempt.last_scan:
            attempt.last_scan = wanted.scan
            attempt.scans[wanted.scan] = _Scan(wanted, {id: _NodeScan() for id in attempt.shards})
            if len(attempt.scans) > SCANS_MAX:
                del attempt.scans[next(iter(attempt.scans))]
        scan = attempt.scans.pop(wanted.scan, None)
        if scan is None:
            self._abort(attempt, SqlFailed("the query reads too many views at once"))
            return
        if not scan.pieces and not scan.streams:
            self._feed(attempt, b"")
            return
        attempt.scans[wanted.scan] = scan  # the scan that was used last is dropped last
        if scan.pieces:
            self._feed(attempt, scan.pieces.popleft())
        self._fetch(attempt, scan)

    def _fetch(self, attempt: _Attempt, scan: _Scan) -> None:
        assert attempt.shards is not None
        wanted = scan.wanted
        for id, stream in [*scan.streams.items()]:
            if stream.is_fetching or len(scan.pieces) >= PIECES_AHEAD or attempt.failure:
                continue
            request = SqlFetch(attempt.read, wanted.scan, stream.number, None)
            if not stream.number:
                is_confined = attempt.query.request.keyspace
                request.begins = {
                    "view": wanted.view,
                    "columns": wanted.columns,
                    "conditions": wanted.conditions,
                    "shards": {group: [*own] for group, own in attempt.shards[id].items()},
                    "visible": [s.id for s in attempt.shards_in_scope()] if is_confined else None,
                }
                if len(encode(request)) > self._node.sizes.message:
                    request.begins["conditions"] = []  # the process applies them anyway
            stream.number, stream.is_fetching = stream.number + 1, True
            fetch_here = partial(self.source.on_fetch, is_remote=False)
            self._call(id, request, fetch_here, bind(self._on_chunk, attempt, scan, id))

    def _on_chunk(self, attempt: _Attempt, scan: _Scan, id: str, reply: SqlChunk | Refused) -> None:
        if attempt.scans.get(scan.wanted.scan) is not scan:  # an abort drops all scans
            return
        if isinstance(reply, Refused):
            self._on_refused(attempt, id, reply)
            return
        stream = scan.streams[id]
        stream.is_fetching = False
        if reply.chunk is None:
            del scan.streams[id]
        else:
            stream.chunks.append(reply.chunk)
        if reply.ends_piece and any(stream.chunks):
            scan.pieces.append(b"".join(stream.chunks))
            stream.chunks = []
        self._serve(attempt)
        self._fetch(attempt, scan)

    # ---- further pages of a result ----

    def _continue(self, request: SqlRequest, codec: Codec, respond: Respond) -> None:
        """Fetch a page from the node that ran the query."""
        id = request.cursor.partition(".")[0]

        def on_page(reply: SqlPage | Refused) -> None:
            if reply is NO_ANSWER:
                respond(ShardUnavailable(f"node {id} has the result, but it does not answer; send it again"))
            elif isinstance(reply, Refused) or not reply.body:
                causes = "it has expired, its node has stopped, or the keyspace or encoding differs"
                respond(SqlFailed(f"the cursor has no result ({causes}): run the query again"))
            else:
                respond(reply.body)

        if len(self._calls.timers) >= self._node.knobs.calls_max:
            respond(Overloaded("this node has too many queries in progress; send it again"))
        else:
            assert codec is not Codec.JSON_VALUES, "sql has no field json"
            self._call(id, SqlFetchPage(request.cursor, request.keyspace, codec.value), self.results.on_page, on_page)

    def _call(self, id: str, request: Q, handler: Callable[[Q, Reply[R]], None], on_done: Reply[R]) -> None:
        """Send a request to a node, or pass it to `handler` if that is this node. Silence becomes a refusal."""
        if id == self._node.config.id:
            handler(request, on_done)
        else:
            self._calls.call(id, request, on_done, REPLY_WITHIN_NS)
