"""The asyncio client: what a program calls. Everything it decides is in `session.py`; here are futures and the bus."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import deque
from collections.abc import Mapping
from functools import partial
from itertools import repeat
from typing import TYPE_CHECKING, Any, Self

from bus_kv.client.arguments import (
    as_bytes,
    as_condition,
    as_key,
    as_many,
    check_batch,
    check_kind,
    check_limit,
    check_scope,
    check_strategy,
    check_whole,
)
from bus_kv.client.changes import move_shard
from bus_kv.client.key_locks import KeyLocks
from bus_kv.client.metrics import ClientMetrics
from bus_kv.client.pages import count_pages, pages, range_fields
from bus_kv.client.receipts import BusStatusClient
from bus_kv.client.results import ClusterStats, Count, Entry, PastVersion, Receipt, Rows
from bus_kv.client.session import Session
from bus_kv.client.tracing import call_tracer
from bus_kv.client.transactions import Transaction, read_at_once, run_in_transaction
from bus_kv.errors import (
    BusKVError,
    ClientClosed,
    Forbidden,
    MalformedRequest,
    OutcomeUnknown,
    ShardUnavailable,
    from_body,
)
from bus_kv.knobs import SCAN_LIMIT_MAX, TTL_MS_MAX, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import LEFT_OUT
from bus_kv.protocol.commands import incr, touch
from bus_kv.protocol.requests import parse_request_id
from bus_kv.protocol.shard_map import from_public
from bus_kv.protocol.sizes import Sizes
from bus_kv.routing.router import shard_of
from bus_kv.runtime.clock import Clock
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.driver import Driver
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.subjects import Subjects, is_id

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable, Sequence

    from bus_kv.client.arguments import Text
    from bus_kv.client.calls import Call
    from bus_kv.client.tracing import CallTracer
    from bus_kv.client.transactions import Result
    from bus_kv.protocol.batch import Condition
    from bus_kv.protocol.shard_map import ShardMap

log = logging.getLogger("bus_kv.client")

SLICE_OPERATIONS = 4000
SLICES_MAX = 4
"""put_many and its like go out in slices, so that the cluster works on one while the client prepares the next."""
CLOSE_S = 2.0
"""How long `close` waits for the end of unfinished writes: twice as long as a takeover takes."""
RESTART_PAUSE_S = 0.01
"""After a failure of the session, so that one that fails at once does not keep the program from running."""


class _Group:
    """Many operations awaited as one: outcomes by position, and the future of the whole."""

    __slots__ = ("future", "keys", "missing", "outcomes", "tokens")

    def __init__(self, keys: list[bytes], future: asyncio.Future[list[Any]]) -> None:
        self.keys, self.future, self.missing = keys, future, len(keys)
        self.outcomes: list[Any] = [None] * len(keys)
        self.tokens = [*zip(repeat(self), range(len(keys)), strict=False)]

    def without_outcome(self) -> list[tuple[tuple[_Group, int], bytes]]:
        """The tokens of these operations, and their keys."""
        pairs = zip(self.tokens, self.keys, strict=True)
        return [pair for pair, outcome in zip(pairs, self.outcomes, strict=True) if outcome is None]


def connect(
    servers: str | Sequence[str] | None = None, *, root: str | None = None,
    options: ConnectOptions | None = None, knobs: Knobs | None = None, client_id: str | None = None,
    load_balance: str | None = None, **connection: Any,
) -> Client:  # fmt: skip
    """Connect to the cluster at these NATS servers: `async with bus_kv.connect(url) as db:`, or
    `db = await bus_kv.connect(url)` and in the end `await db.close()`.

    `connection` takes the options of the command line: creds, nkey, user, password, tls_ca, tls_cert, tls_key,
    js_domain, inbox_prefix. What is not given comes from `BUS_KV_*` in the environment. Raises ConnectionConfigError,
    BusUnreachable after 10 s, CredentialsRefused and Forbidden at once. `load_balance`: see
    `Client.set_load_balance_strategy`.
    """
    check_strategy(load_balance)
    if options is None:
        options = _options(servers, root, connection)
    elif servers or root or connection:
        names = ", ".join(connection) or "servers and root"
        raise TypeError(f"where and how to connect is settled already: leave out {names}")
    return Client(options, knobs or Knobs(), client_id or secrets.token_hex(16), load_balance)


def _options(
    servers: str | Sequence[str] | None, root: str | None, connection: dict[str, Any]
) -> ConnectOptions:
    import os

    nats = servers if servers is None or isinstance(servers, str) else ",".join(servers)
    return ConnectOptions.load(
        config=None, env=os.environ, flags={"nats": nats, "root": root, **connection}
    )


class Client:
    """One client of a cluster. Calls may be made from any number of tasks of one event loop; those made together
    travel together. Keys and values are `str` (taken as UTF-8) or `bytes`."""

    def __init__(
        self, options: ConnectOptions, knobs: Knobs, client_id: str, load_balance: str | None = None
    ) -> None:
        self._options, self._knobs, self._id = options, knobs, client_id
        self._load_balance = load_balance
        self._clock = Clock()
        self._metrics = ClientMetrics(self._clock)
        self._bus = NatsBus(options, self._on_restored)
        self._status = BusStatusClient(self.call, knobs.client_timeout_s)
        self._session: Session
        self._driver: Driver
        self._loop: asyncio.AbstractEventLoop
        self._task: asyncio.Task[Any] | None = None
        self.sizes: Sizes
        self.key_locks = KeyLocks()
        self._value_bytes_max = 0
        self._tracer: CallTracer | None = None
        self._asked_ns = 0
        """When the first operation was asked for that waits for the next turn."""
        self._waiting: set[asyncio.Future[Any]] = set()
        """What the calls under way wait for, also those that a failed session has lost."""
        self._closed = "the client is not open"
        """Why no call can be made; empty while they can."""

    async def __aenter__(self) -> Self:
        if self._task is None:
            await self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __await__(self) -> Generator[Any, Any, Self]:
        return self.__aenter__().__await__()

    async def open(self, deadline_s: float = 10.0) -> None:
        self._loop = asyncio.get_running_loop()
        await self._bus.open(deadline_s)
        payload = self._bus.max_payload_bytes
        self.sizes = Sizes(payload)
        self._value_bytes_max = self.sizes.value
        subjects = Subjects(self._options.root)
        self._tracer = call_tracer(self._options.servers[0])
        self._session = Session(self._id, subjects, self._knobs, payload, self._tell)
        self._session.status, self._session.measure = self._status, self._metrics.record
        self._session.balancer.use(self._load_balance)
        self._driver = Driver(
            self._session, self._bus, self._clock, inbox_messages_max=self._knobs.inbox_messages_max
        )
        try:
            await self._bus.answer_to(self._driver.offer)
        except Forbidden:
            await self._bus.close()
            raise
        await self._driver.listen("map", subjects.map_event, is_optional=True)
        self._closed = ""
        self._task = self._loop.create_task(self._run())
        self._task.add_done_callback(lambda _: self._on_closed())

    @property
    def has_met_a_node(self) -> bool:
        """Whether a node has told this client the map."""
        return self._session.map is not None

    async def close(self) -> None:
        """Close the connection. Calls that are under way end, and later ones fail, with a failure that is not
        retriable: ClientClosed, or OutcomeUnknown for a write that may have been done.

        None of these writes takes effect later, if the cluster answers within `CLOSE_S`.
        """
        if self._task is not None and not self._closed:
            self._on_closed()
            await self._end_writes()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task], timeout=1.0)
        await self._bus.close()

    async def _end_writes(self) -> None:
        """Have the servers end what may still take effect."""
        ended = self._loop.create_future()
        if self._session.end_writes(ended, self._clock.now_ns()):
            self._driver.wake()
            await asyncio.wait([ended], timeout=CLOSE_S)

    def _on_restored(self) -> None:
        """The connection is back: what was announced meanwhile is lost."""
        if not self._closed:
            self._session.fetch_map(self._clock.now_ns())
            self._driver.wake()

    def _on_closed(self) -> None:
        self._closed = "the client was closed: open another one"
        self._end_calls(self._closed)

    async def _run(self) -> None:
        """Run the session. When it or its driver fails, calls under way end, and a new session takes the next ones."""
        while True:
            try:
                await self._driver.run()
            except Exception as error:
                log.error("the client failed and goes on with a new session: %r", error)
                log.debug("where it failed", exc_info=True)
                self._end_calls(f"the client failed, send it again: {error!r}")
                self._session = self._session.successor(secrets.token_hex(16))
                self._driver.replace(self._session)
                await asyncio.sleep(RESTART_PAUSE_S)

    def _end_calls(self, reason: str) -> None:
        """End all calls, also those that a failed session has lost."""
        try:
            self._session.close(reason)
        except Exception:
            log.debug("a session that cannot be closed", exc_info=True)
        waiting, self._waiting = self._waiting, set()
        for future in waiting:
            if not future.done():
                future.set_exception(self._as_told(OutcomeUnknown(reason)))
                future.exception()  # seen: put_many and its like raise the first of several

    def _tell(self, tokens: Sequence[Any], outcomes: Sequence[Any]) -> None:
        """Complete the futures of these tokens. Cancelled callers are skipped."""
        end = self._waiting.discard
        if self._closed:
            outcomes = [*map(self._as_told, outcomes)]
        for token, outcome in zip(tokens, outcomes, strict=True):
            if type(token) is tuple:
                group, i = token
                group.outcomes[i] = outcome
                group.missing -= 1
                if group.missing:
                    continue
                token, outcome = group.future, group.outcomes
            end(token)
            if token.done():
                continue
            if isinstance(outcome, BusKVError):
                token.set_exception(outcome)
            else:
                token.set_result(outcome)

    def _as_told(self, outcome: Any) -> Any:
        """A closed client tells nobody to repeat a call: it would fail for ever."""
        if self._closed and isinstance(outcome, BusKVError) and outcome.retriable:
            if outcome.definite:
                return ClientClosed(self._closed)
            outcome.retriable = False
        return outcome

    def _future(self) -> asyncio.Future[Any]:
        """What a call waits for."""
        if self._closed:
            raise ClientClosed(self._closed)
        future: asyncio.Future[Any] = self._loop.create_future()
        self._waiting.add(future)
        return future

    # ---- the choice of a node ----

    def set_load_balance_strategy(self, strategy: str | None) -> None:
        """How this client chooses a replica for reads at ONE, and a node for requests that any node takes.

        One of round_robin, least_connections, weighted_round_robin (by the nodes' weights) and consistent_hash (a key
        is always read from the same node). None, the default: the bus chooses.
        """
        check_strategy(strategy)
        self._session.balancer.use(strategy)

    async def select_node_for_key(self, key: Text, *, keyspace: str = "default") -> str:
        """The node that the strategy chooses for a read of this key (without a strategy: each in turn).

        Raises KeyspaceUnknown, NoShard, and ShardUnavailable when no replica is up.
        """
        encoded = as_key(key)
        check_scope(keyspace, None)
        map = await self._known_map()
        nodes = map.nodes_of(map.groups[shard_of(encoded, keyspace, map).group])
        chosen = self._session.balancer.select(nodes, encoded, 1, self._clock.now_ns())
        if not chosen:
            raise ShardUnavailable("no replica of this key is up; see `bus-kv status`")
        return chosen[0]

    async def select_replica_nodes(self, count: int) -> list[str]:
        """So many different nodes of the cluster, by the strategy; fewer if not as many are up."""
        check_whole("count", count, 1, 2**31)
        nodes = (await self._known_map()).nodes.values()
        return self._session.balancer.select(nodes, b"", count, self._clock.now_ns())

    async def _known_map(self) -> ShardMap:
        return self._session.map or from_public(await self.map())

    # ---- single operations ----

    async def get(
        self, key: Text, *, consistency: str | None = None, keyspace: str = "default"
    ) -> Entry:
        """Read a key. An absent one is an Entry with `found` False."""
        encoded = as_key(key)
        if consistency is not None or keyspace != "default":
            check_scope(keyspace, consistency)
        future: asyncio.Future[Entry] = self._future()
        trace = "" if self._tracer is None else self._trace(future, "get", keyspace)
        self._session.get(encoded, future, self._asked_at_ns(), keyspace, consistency, trace)
        return await future

    async def put(
        self, key: Text, value: Text, *, consistency: str | None = None, ttl_ms: int | None = None,
        if_absent: bool = False, if_version: Condition = LEFT_OUT, keyspace: str = "default",
        request_id: str | None = None,
    ) -> Receipt:  # fmt: skip
        """Write a key. Raises PreconditionFailed when the key is not as `if_absent` or `if_version` asks.

        `if_version` is what an entry's `version` says: None means that the key must be absent.

        With `request_id` ("<client>:<number>") the caller names the request, so that it can repeat it after its own
        restart; without one the client repeats by itself, under its own ids.
        """
        condition: Condition = LEFT_OUT
        if if_version is not LEFT_OUT or if_absent is not False:
            condition = as_condition(if_version, if_absent=if_absent)
        if ttl_ms is not None:
            check_whole("ttl_ms", ttl_ms, 1, TTL_MS_MAX)
        return await self._write(
            b.PUT, as_key(key), self._value(value), keyspace, consistency, condition, ttl_ms,
            request_id,
        )  # fmt: skip

    async def delete(
        self, key: Text, *, consistency: str | None = None, if_version: Condition = LEFT_OUT,
        keyspace: str = "default", request_id: str | None = None,
    ) -> Receipt:  # fmt: skip
        """Delete a key; deleting an absent one is no failure (`found` False, no version)."""
        return await self._write(
            b.DELETE, as_key(key), None, keyspace, consistency, as_condition(if_version), None,
            request_id,
        )  # fmt: skip

    async def touch(
        self, key: Text, ttl_ms: int | None, *, consistency: str | None = None,
        if_version: Condition = LEFT_OUT, keyspace: str = "default", request_id: str | None = None,
    ) -> Receipt:  # fmt: skip
        """Give a key a new lifetime, None for none, without sending its value. An absent key stays absent (`found`
        False, no version)."""
        if ttl_ms is not None:
            check_whole("ttl_ms", ttl_ms, 1, TTL_MS_MAX)
        return await self._write(
            touch.KIND, as_key(key), None, keyspace, consistency, as_condition(if_version), ttl_ms,
            request_id,
        )  # fmt: skip

    async def incr(
        self, key: Text, by: int = 1, *, ttl_ms: int | None = None, consistency: str | None = None,
        keyspace: str = "default", request_id: str | None = None,
    ) -> Count:  # fmt: skip
        """Add to the decimal integer in a key's value; an absent key counts as 0.

        `ttl_ms` is the lifetime of a counter that this call creates. One that is there keeps the lifetime it has.
        Counters have any number of digits. Raises PreconditionFailed when the value is no integer.
        """
        check_kind("by", by, int)
        if ttl_ms is not None:
            check_whole("ttl_ms", ttl_ms, 1, TTL_MS_MAX)
        count = await self._write(
            incr.KIND, as_key(key), self._value(str(by)), keyspace, consistency, LEFT_OUT, ttl_ms,
            request_id,
        )  # fmt: skip
        assert isinstance(count, Count)
        return count

    async def _write(
        self, kind: int, key: bytes, value: bytes | None, keyspace: str, consistency: str | None,
        condition: Condition, ttl_ms: int | None, request_id: str | None,
    ) -> Receipt:  # fmt: skip
        if consistency is not None or keyspace != "default":
            check_scope(keyspace, consistency)
        if request_id is not None:
            fields = {
                "key": key, "value": value, "keyspace": keyspace, "consistency": consistency,
                "ttl_ms": ttl_ms,
            }  # fmt: skip
            return await self._write_as(request_id, b.KIND_NAMES[kind], fields, condition)
        future: asyncio.Future[Receipt] = self._future()
        trace = "" if self._tracer is None else self._trace(future, b.KIND_NAMES[kind], keyspace)
        self._session.write(
            kind, key, value, future, self._asked_at_ns(), keyspace, consistency, condition, ttl_ms,
            trace,
        )  # fmt: skip
        try:
            return await future
        except asyncio.CancelledError:
            if future in self._waiting:
                self._session.leave(future, keyspace, key)
            raise

    def _trace(
        self, future: asyncio.Future[Any], operation: str, keyspace: str, count: int = 1
    ) -> str:
        """The trace context of an operation or of several, whose span ends with the future."""
        assert self._tracer is not None
        more = {"db.operation.batch.size": count} if count > 1 else {}
        return self._tracer.begin(future, operation, keyspace, not self._session.dirty, more)

    async def _write_as(
        self, request_id: str, verb: str, fields: dict[str, Any], condition: Condition
    ) -> Receipt:
        """A write under the caller's own request_id goes through any node."""
        check_kind("request_id", request_id, str)
        parse_request_id(request_id)
        given = {name: field for name, field in fields.items() if field is not None}
        given |= {"ttl_ms": fields["ttl_ms"]} if verb == touch.NAME else {}  # null: no lifetime
        if verb == incr.NAME:
            given["by"] = given.pop("value").decode()
        given |= {} if condition is LEFT_OUT else {"if_version": condition}
        reply = await self.call(verb, given | {"request_id": request_id})
        version = reply["version"] and tuple(reply["version"])
        told = (reply["shard"], version, reply["found"], reply["consistency"], self._status)
        return Count(*told, text=reply["value"].decode()) if "value" in reply else Receipt(*told)

    def _asked_at_ns(self) -> int:
        """Now; for all that is asked for until the session's next turn, which comes soon, it is the same moment."""
        if not self._session.dirty:
            self._asked_ns = self._clock.now_ns()
            self._driver.wake()
        return self._asked_ns

    def _value(self, value: Text) -> bytes:
        encoded = as_bytes(value, "a value")
        if len(encoded) > self._value_bytes_max:
            b.check_values([encoded], self._value_bytes_max)
        return encoded

    # ---- many at once ----

    async def put_many(
        self, items: Mapping[Any, Text] | Iterable[tuple[Text, Text]], *,
        consistency: str | None = None, ttl_ms: int | None = None, keyspace: str = "default",
    ) -> list[Receipt]:  # fmt: skip
        """Write many keys, a mapping or pairs, not atomically; receipts in order. Raises the first failure when all
        have ended."""
        if ttl_ms is not None:
            check_whole("ttl_ms", ttl_ms, 1, TTL_MS_MAX)
        pairs = [*(items.items() if isinstance(items, Mapping) else items)]
        keys = [as_bytes(key) for key, _ in pairs]
        values = [as_bytes(value, "a value") for _, value in pairs]
        b.check_values(values, self._value_bytes_max)
        receipts: list[Receipt] = await self._submit_many(
            b.PUT, keys, values, keyspace, consistency, ttl_ms
        )
        return receipts

    async def get_many(
        self, keys: Iterable[Text], *, consistency: str | None = None, keyspace: str = "default"
    ) -> list[Entry]:
        """Read many keys; entries in order."""
        names = [*map(as_bytes, as_many(keys))]
        nothing = [None] * len(names)
        entries: list[Entry] = await self._submit_many(b.GET, names, nothing, keyspace, consistency)
        return entries

    async def delete_many(
        self, keys: Iterable[Text], *, consistency: str | None = None, keyspace: str = "default"
    ) -> list[Receipt]:
        """Delete many keys, not atomically; receipts in order."""
        names = [*map(as_bytes, as_many(keys))]
        nothing = [None] * len(names)
        receipts: list[Receipt] = await self._submit_many(
            b.DELETE, names, nothing, keyspace, consistency
        )
        return receipts

    async def _submit_many(
        self, kind: int, keys: list[bytes], values: Sequence[bytes | None], keyspace: str,
        consistency: str | None, ttl_ms: int | None = None,
    ) -> list[Any]:  # fmt: skip
        check_scope(keyspace, consistency)
        if keys:
            b.check_keys(keys)
        under_way: deque[_Group] = deque()
        try:
            outcomes = await self._submit_slices(
                under_way, kind, keys, values, keyspace, consistency, ttl_ms
            )
        except asyncio.CancelledError:
            for group in under_way if kind != b.GET else ():
                for token, key in group.without_outcome():
                    self._session.leave(token, keyspace, key)
            raise
        for outcome in outcomes:
            if isinstance(outcome, BusKVError):
                raise outcome
        return outcomes

    async def _submit_slices(
        self, under_way: deque[_Group], kind: int, keys: list[bytes], values: Sequence[bytes | None],
        keyspace: str, consistency: str | None, ttl_ms: int | None,
    ) -> list[Any]:  # fmt: skip
        """The outcomes of many operations. `under_way` has the slices that are not answered."""
        outcomes: list[Any] = []
        for i in range(0, len(keys), SLICE_OPERATIONS):
            part = slice(i, i + SLICE_OPERATIONS)
            group = _Group(keys[part], self._future())
            trace = ""
            if self._tracer is not None:
                trace = self._trace(group.future, b.KIND_NAMES[kind], keyspace, len(group.keys))
            self._session.submit_many(
                kind, group.keys, values[part], group.tokens, self._asked_at_ns(), keyspace,
                consistency, ttl_ms, trace,
            )  # fmt: skip
            under_way.append(group)
            # Let it leave before the next one is prepared.
            await asyncio.sleep(0)
            if len(under_way) == SLICES_MAX:
                outcomes += await under_way[0].future
                under_way.popleft()
        while under_way:
            outcomes += await under_way[0].future
            under_way.popleft()
        return outcomes

    # ---- scans and information ----

    def scan(
        self, start: Text | None = None, end: Text | None = None, *, prefix: Text | None = None,
        limit: int | None = None, reverse: bool = False, keys_only: bool = False,
        consistency: str | None = None, keyspace: str = "default", page_size: int = 1000,
    ) -> AsyncIterator[Entry]:  # fmt: skip
        """Entries of [start, end) or of a prefix, in key order, page by page; `limit` None means all of them.

        A keyspace with policy "hash" is read in the order of the keys' hashes, and as a whole for any range.

        Each page is read at one moment; keys that change between pages are seen as they are then.
        """
        fields = range_fields(start, end, prefix, keyspace, consistency)
        for name, flag in (("reverse", reverse), ("keys_only", keys_only)):
            check_kind(name, flag, bool)
            fields[name] = flag
        check_limit(limit)
        check_whole("page_size", page_size, 1, SCAN_LIMIT_MAX)
        return self._scan(pages(self.call, "scan", fields, "items", limit, page_size))

    async def _scan(self, pages: AsyncIterator[dict[str, Any]]) -> AsyncIterator[Entry]:
        async for page in pages:
            for item in page["items"]:
                yield Entry.from_wire(item)

    async def count(
        self, start: Text | None = None, end: Text | None = None, *, prefix: Text | None = None,
        consistency: str | None = None, keyspace: str = "default",
    ) -> int:  # fmt: skip
        """How many keys there are in [start, end) or of a prefix; each page is counted at one moment, as in a scan."""
        fields = range_fields(start, end, prefix, keyspace, consistency)
        return await count_pages(self.call, fields)

    def history(
        self, key: Text, *, limit: int | None = None, keyspace: str = "default"
    ) -> AsyncIterator[PastVersion]:
        """What was written to a key, newest first, as far back as it is kept; `limit` None means all of it."""
        check_scope(keyspace, None)
        check_limit(limit)
        fields = {"key": as_key(key), "keyspace": keyspace}
        return self._history(pages(self.call, "history", fields, "versions", limit))

    async def _history(self, pages: AsyncIterator[dict[str, Any]]) -> AsyncIterator[PastVersion]:
        async for page in pages:
            for past in page["versions"]:
                yield PastVersion.from_wire(past)

    async def sql(self, query: str) -> Rows:
        """A SELECT over the views of nodes/SQL.md, of the whole cluster. Raises SqlRefused, SqlFailed."""
        check_kind("query", query, str)
        if not query:
            raise MalformedRequest("there is no query")
        reply = await self.call("sql", {"query": query})
        return Rows(reply["columns"], reply["rows"])

    async def delete_prefix(self, prefix: Text, *, keyspace: str = "default") -> int:
        """Delete every key that begins so, part by part and not atomically; how many keys that were."""
        operation = {"op": "delete_prefix", "prefix": as_bytes(prefix, "a prefix")}
        deleted, more = 0, True
        while more:
            (result,) = await self.batch([operation], keyspace=keyspace)
            if "code" in result:
                raise from_body(result)
            deleted, more = deleted + result["deleted"], result["more"]
        return deleted

    async def batch(
        self, operations: Sequence[dict[str, Any]], *, atomic: bool = False,
        consistency: str | None = None, keyspace: str = "default",
    ) -> list[dict[str, Any]]:  # fmt: skip
        """Operations as in REQUESTS.md (`{"op": "put", "key": …, "value": …}`) as one request; a result for each."""
        check_scope(keyspace, consistency)
        check_kind("atomic", atomic, bool)
        fields: dict[str, Any] = {"ops": list(operations), "atomic": atomic, "keyspace": keyspace}
        if consistency is not None:
            fields["consistency"] = consistency
        check_batch(fields, self.sizes)
        results: list[dict[str, Any]] = (await self.call("batch", fields))["results"]
        return results

    def transaction(self, *, keyspace: str = "default") -> Transaction:
        """Begin a transaction: `async with db.transaction() as tx`."""
        check_scope(keyspace, None)
        return Transaction(self, keyspace)

    async def run(
        self, work: Callable[[Transaction], Awaitable[Result]], *, keyspace: str = "default",
        timeout_s: float = 10.0,
    ) -> Result:  # fmt: skip
        """Run `await work(tx)` as a transaction, again as long as others change what it has read. Returns its result.

        Raises Conflict when that takes too long.
        """
        check_scope(keyspace, None)
        return await run_in_transaction(self, work, keyspace, timeout_s)

    async def snapshot(
        self, keys: Iterable[Text], *, keyspace: str = "default", timeout_s: float = 10.0
    ) -> list[Entry]:
        """Read many keys as they were at one moment. Others may write them meanwhile, unless they do so all the time.

        Raises Conflict when it takes too long.
        """
        check_scope(keyspace, None)
        names = [*map(as_key, as_many(keys))]
        return await read_at_once(self, names, keyspace, timeout_s) if names else []

    async def health(self) -> dict[str, Any]:
        """How the cluster is, as the node that answers sees it: `status` is "ok", or "degraded" for the `reasons`
        beside it; `serving` says whether every shard can be read and written."""
        return await self.call("health", {})

    async def stats(self) -> dict[str, Any]:
        """Totals of the cluster and the newest report of every node, group and shard."""
        return await self.call("stats", {})

    async def get_cluster_stats(self) -> ClusterStats:
        """The cluster in numbers: `total_nodes`, `healthy_nodes`, `total_shards`, `average_latency_ms` and more."""
        return ClusterStats.from_wire(await self.stats())

    async def is_cluster_healthy(self) -> bool:
        """Whether every shard has an active primary and as many members up as it takes to write."""
        return bool((await self.health())["status"] == "ok")

    async def map(self) -> dict[str, Any]:
        """The shard map, read from the store."""
        return await self.call("map", {})

    async def create_keyspace(
        self, keyspace: str, *, split_at: Iterable[Text] = (), replication_factor: int | None = None,
        consistency: str | None = None, policy: str | None = None, shards: int | None = None,
        group: str | None = None,
    ) -> dict[str, Any]:  # fmt: skip
        """Create a separate set of keys; returns its settings and its shards once these are served.

        It has one shard, and one more for each of the ascending keys in `split_at`. With `policy` "hash" keys are
        spread evenly over `shards` shards, and scans are not in key order. The shards are spread over the groups,
        unless `group` names one; an unused id makes a new group.
        """
        check_scope(keyspace, consistency)
        fields = {"keyspace": keyspace, "split_at": [*map(as_key, as_many(split_at, "split_at"))]}
        given = {
            "replication_factor": replication_factor, "consistency": consistency, "policy": policy,
            "shards": shards, "group": group,
        }  # fmt: skip
        return await self.admin(
            "create_keyspace", fields | {k: v for k, v in given.items() if v is not None}
        )

    async def delete_keyspace(self, keyspace: str, *, force: bool = False) -> dict[str, Any]:
        """Delete a keyspace and its shards. Raises PreconditionFailed if it has keys, unless `force` is set.

        `keys` in the reply is the number of keys deleted; None if a shard was not served and could not tell."""
        return await self.admin("delete_keyspace", {"keyspace": keyspace, "force": force})

    async def create_shard(
        self, shard: str, *, start: Text = b"", end: Text | None = None, keyspace: str = "default",
        group: str | None = None,
    ) -> dict[str, Any]:  # fmt: skip
        """Create a shard for the keys from `start` up to but without `end`, which no shard owns; returns it once it is
        served. Raises PreconditionFailed if another shard owns some of them.

        In a keyspace with policy "hash" it gets the hashes that no shard owns, and takes no bounds. It joins the
        group of its left neighbour, unless `group` names another; an unused id makes a new group."""
        check_scope(keyspace, None)
        fields = {"shard": shard, "keyspace": keyspace, "start": as_bytes(start, "start")}
        if end is not None:
            fields["end"] = as_bytes(end, "end")
        if group is not None:
            fields["group"] = group
        return await self.admin("create_shard", fields)

    async def delete_shard(self, shard: str, *, force: bool = False) -> dict[str, Any]:
        """Delete a shard; its keys are in no shard then. Raises PreconditionFailed if it has keys, unless `force` is
        set.

        `keys` in the reply is the number of keys deleted; None if the shard was not served and could not tell."""
        return await self.admin("delete_shard", {"shard": shard, "force": force})

    async def move_shard(self, shard: str, group: str) -> dict[str, Any]:
        """Move a shard to another group; returns it once it is there. An unused id makes a group on the same nodes.

        Clients go on meanwhile. To other nodes the data is copied first, so the call has no deadline; the move goes on
        if the caller stops waiting. Raises ShardUnavailable if an operator cancels it."""
        return await move_shard(self, shard, group)

    def leave_transaction(
        self, keyspace: str, operations: list[dict[str, Any]], request_id: str
    ) -> None:
        """Nobody knows whether this transaction, which was sent in pieces, has happened."""
        self._session.leave_transaction(keyspace, operations, request_id)

    def new_request_id(self) -> str:
        """A request_id that no other request has."""
        return self._session.new_request_id()

    async def call(self, verb: str, fields: dict[str, Any], *, node: str = "") -> dict[str, Any]:
        """Send a verb to any node and return its reply as it stands on the wire. Raises the failure it carries.

        With `node` that one is asked, and once.
        """
        return await self._ask(partial(self._session.call, only=node), verb, fields)

    async def admin(self, verb: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Ask the active coordinator, and return its reply when the change is in effect.

        Raises the failure it carries, NoCoordinator when there is none, OutcomeUnknown when none has answered in time.
        """
        return await self._ask(self._session.administer, verb, fields)

    async def _ask(
        self, ask: Callable[..., Call], verb: str, fields: dict[str, Any]
    ) -> dict[str, Any]:
        check_kind("verb", verb, str)
        if not isinstance(fields, dict):
            check_kind("fields", fields, dict)
        if not is_id(verb):
            raise MalformedRequest(f"{verb!r} cannot be a verb")
        future: asyncio.Future[dict[str, Any]] = self._future()
        trace = "" if self._tracer is None else self._tracer.begin_call(future, verb, fields)
        with self._metrics.measured(verb, fields.get("keyspace", "default")):
            call = ask(verb, fields, future, self._clock.now_ns(), trace)
            self._driver.wake()
            try:
                return await future
            except asyncio.CancelledError:
                if future in self._waiting:
                    self._session.give_up(call)
                raise
