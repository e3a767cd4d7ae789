"""What all data methods of the asyncio client rest on: its connection, its session, and the futures of its calls."""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
from collections.abc import AsyncIterator, Callable, Generator, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import repeat
from typing import Any, Self, TypeAlias

from bus_kv.client import queries
from bus_kv.client.admin import Administration
from bus_kv.client.arguments import (
    Text,
    as_key,
    as_timeout,
    check_kind,
    check_scope,
    check_strategy,
    check_whole,
    with_bytes,
)
from bus_kv.client.calls import PendingCall
from bus_kv.client.contention import KeyLocks
from bus_kv.client.keyspace_session import KeyspaceSession
from bus_kv.client.locks import OpenLocks
from bus_kv.client.queries import TimeLimit
from bus_kv.client.session import BulkItem, Session
from bus_kv.client.telemetry import CallTracer, ClientMetrics, call_tracer
from bus_kv.client.watch import Polls
from bus_kv.errors import BusKVError, ClientClosed, Forbidden, MalformedRequest, OutcomeUnknown, ShardUnavailable
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Sizes
from bus_kv.protocol.shard_map import ShardMap, from_public
from bus_kv.routing.router import shard_of
from bus_kv.runtime.clock import Clock
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.driver import Driver
from bus_kv.runtime.forks import after_fork
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.subjects import Subjects, is_id, keyspace_of_inbox

log = logging.getLogger("bus_kv.client")

FORKED = "this asyncio client belongs to the process that this one was forked from: call connect() after the fork"
CONNECT_PAUSE_S = 1.0
OPEN_S = 10.0
CLOSE_S = 2.0
"""Time that `close` waits for unfinished writes; about twice the duration of a failover."""
RESTART_PAUSE_S = 0.01
"""Pause after a session fails, so that repeated failures do not starve the event loop."""


class BulkCall:
    """Operations that share one future."""

    __slots__ = ("future", "handles", "keys", "missing", "outcomes")

    def __init__(self, keys: list[bytes], future: asyncio.Future[list[Any]]) -> None:
        self.keys, self.future, self.missing = keys, future, len(keys)
        self.outcomes: list[Any] = [None] * len(keys)
        self.handles = [*map(BulkItem, repeat(self), range(len(keys)))]


CallHandle: TypeAlias = asyncio.Future[Any] | BulkItem[BulkCall]


class ClientBase(Administration):
    def __init__(
        self,
        options: ConnectOptions,
        knobs: Knobs,
        client_id: str,
        load_balance: str | None = None,
        timeout_s: float | None = None,
    ) -> None:
        self._options, self._knobs, self._id = options, knobs, client_id
        self._load_balance = load_balance
        self.timeout_s = None if timeout_s is None else as_timeout(timeout_s)
        """The default for the `timeout_s` of a call."""
        self._clock = Clock()
        self._metrics = ClientMetrics(self._clock)
        self._bus = NatsBus(options, self._on_restored)
        self._status = queries.BusStatusClient(self.call, self.timeout_s or knobs.client_timeout_s)
        self._session: Session[CallHandle]
        self._driver: Driver
        self._loop: asyncio.AbstractEventLoop
        self._task: asyncio.Task[Any] | None = None
        self.sizes: Sizes
        self.key_locks = KeyLocks()
        self.open_locks = OpenLocks()
        self._polls = Polls()
        self._value_bytes_max = 0
        self._tracer: CallTracer | None = None
        self._turn_ns = 0
        """Start time of the operations that wait for the next turn."""
        self._waiting: set[asyncio.Future[Any]] = set()
        """Futures of all calls in progress. They are tracked here because a failed session may lose some."""
        self._closed = "the client is not open"
        """The reason why calls are refused; empty while the client is open."""
        after_fork(self, ClientBase._on_fork)

    # ---- from a call to its future ----

    def _new_future(self) -> asyncio.Future[Any]:
        if self._closed:
            raise ClientClosed(self._closed)
        future: asyncio.Future[Any] = self._loop.create_future()
        self._waiting.add(future)
        return future

    def _request_turn(self) -> int:
        """Make sure that the session gets a turn, and return the time. The clock is read once per turn."""
        if not self._session.dirty:
            self._turn_ns = self._clock.now_ns()
            self._driver.wake()
        return self._turn_ns

    def _timeout_ns(self, timeout_s: float | None) -> int:
        """Return the time limit of a call that begins now, or 0 if neither it nor the client has one."""
        timeout_s = self.timeout_s if timeout_s is None else as_timeout(timeout_s)
        if timeout_s is None:
            return 0
        self._turn_ns = self._clock.now_ns()  # earlier callers of this turn may have taken longer than the limit
        return math.ceil(timeout_s * SECOND_NS)

    def _complete(self, handles: Sequence[CallHandle], outcomes: Sequence[Any]) -> None:
        """Complete the futures of these handles. Cancelled callers are skipped."""
        forget = self._waiting.discard
        if self._closed:
            outcomes = [*map(self._for_caller, outcomes)]
        for handle, outcome in zip(handles, outcomes, strict=True):
            if isinstance(handle, BulkItem):
                chunk = handle.call
                chunk.outcomes[handle.position] = outcome
                chunk.missing -= 1
                if chunk.missing:
                    continue
                handle, outcome = chunk.future, chunk.outcomes
            forget(handle)
            if handle.done():
                continue
            if isinstance(outcome, BusKVError):
                handle.set_exception(outcome)
            else:
                handle.set_result(outcome)

    def _start_span(self, future: asyncio.Future[Any], operation: str, keyspace: str, count: int = 1) -> str:
        """Start a span that ends with the future, and return its trace context."""
        assert self._tracer is not None
        more = {"db.operation.batch.size": count} if count > 1 else {}
        return self._tracer.begin(future, operation, keyspace, more, is_first=not self._session.dirty)

    # ---- raw requests ----

    def new_request_id(self) -> str:
        """Return a new, unique request_id."""
        if self._closed == FORKED:
            raise ClientClosed(FORKED)
        return self._session.new_request_id()

    async def call(
        self, verb: str, fields: dict[str, Any], *, node: str = "", timeout_s: float | None = None
    ) -> dict[str, Any]:
        """Send a verb of docs/reference/requests.md to any node. Return the reply's fields, or raise its error.

        With `node`, the request goes to that node and is not retried.
        """
        return await self._send_call(self._session.call, verb, fields, node, timeout_ns=self._timeout_ns(timeout_s))

    async def admin(self, verb: str, fields: dict[str, Any], *, timeout_s: float | None = None) -> dict[str, Any]:
        """Send an admin verb to the active coordinator. Return its reply once the change is in effect.

        Raises the reply's error, NoCoordinator if none is running, or OutcomeUnknown after `timeout_s` seconds without
        a reply. The default is 12, whatever the timeout of `connect`.
        """
        timeout_ns = 0 if timeout_s is None else self._timeout_ns(timeout_s)
        return await self._send_call(self._session.administer, verb, fields, timeout_ns=timeout_ns)

    async def _send_call(
        self,
        send: Callable[..., PendingCall[CallHandle]],
        verb: str,
        fields: dict[str, Any],
        *node: str,
        timeout_ns: int,
    ) -> dict[str, Any]:
        check_kind("verb", verb, str)
        if not isinstance(fields, dict):
            check_kind("fields", fields, dict)
        if not is_id(verb):
            raise MalformedRequest(f"{verb!r} is not a valid verb")
        future: asyncio.Future[dict[str, Any]] = self._new_future()
        trace = "" if self._tracer is None else self._tracer.begin_call(future, verb, fields)
        keyspace, began_ns, failure = fields.get("keyspace", "default"), self._clock.now_ns(), None
        try:
            call = send(verb, with_bytes(fields), future, began_ns, trace, *node, timeout_ns=timeout_ns)
            self._driver.wake()
            return await future
        except asyncio.CancelledError:
            if future in self._waiting:
                self._session.cancel_call(call)
            raise
        except BusKVError as error:
            failure = error
            raise
        finally:
            self._metrics.record(verb, keyspace, began_ns, failure)

    # ---- load balancing ----

    def set_load_balance_strategy(self, strategy: str | None) -> None:
        """Set how the client chooses a replica for reads at ONE, and a gateway for other requests.

        The strategies are "round_robin", "least_connections", "weighted_round_robin" (by node weight) and
        "consistent_hash" (a key is always read from the same node). With None, the default, NATS chooses.
        """
        check_strategy(strategy)
        self._session.peers.use_strategy(strategy)

    async def select_node_for_key(self, key: Text, *, keyspace: str = "default", timeout_s: float | None = None) -> str:
        """Return the node that the strategy chooses for a read of this key. Without a strategy, use round-robin.

        Raises KeyspaceUnknown, NoShard, or ShardUnavailable if no replica is up.
        """
        encoded = as_key(key)
        check_scope(keyspace, None)
        map = await self._known_map(timeout_s)
        nodes = map.nodes_of(map.groups[shard_of(encoded, keyspace, map).group])
        chosen = self._session.peers.rank(nodes, encoded, 1, self._clock.now_ns())
        if not chosen:
            raise ShardUnavailable("no replica of this key is up; see `bus-kv status`")
        return chosen[0]

    async def select_replica_nodes(self, count: int, *, timeout_s: float | None = None) -> list[str]:
        """Return `count` distinct nodes chosen by the strategy, or fewer if fewer are up."""
        check_whole("count", count, 1, 2**31)
        nodes = (await self._known_map(timeout_s)).nodes.values()
        return self._session.peers.rank(nodes, b"", count, self._clock.now_ns())

    async def _known_map(self, timeout_s: float | None = None) -> ShardMap:
        if self._session.map is not None:
            return self._session.map
        map = from_public(await self.map(timeout_s=timeout_s))
        if self._session.map is None:
            self._session.on_map(map, self._clock.now_ns())
            self._driver.wake()
        return map

    async def _call_live_node(self, verb: str, fields: dict[str, object], *, timeout_s: float | None = None) -> object:
        """Like `call`, but read the map first, so that the session can avoid the nodes that are down."""
        limit = TimeLimit(timeout_s)
        with suppress(Forbidden):
            await self._known_map(limit.left_s)
        return await self.call(verb, fields, timeout_s=limit.left_s)

    # ---- opening, closing and recovery ----

    async def __aenter__(self) -> Self:
        if self._task is None:
            await self.open(self.timeout_s or OPEN_S)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __await__(self) -> Generator[Any, Any, Self]:
        return self.__aenter__().__await__()

    async def open(self, deadline_s: float = OPEN_S) -> None:
        await self._bus.open(deadline_s)
        self._prepare(self._bus.max_payload_bytes)
        try:
            await self._bus.receive_replies(self._driver.offer)
        except (Forbidden, asyncio.CancelledError):
            await self._bus.close()
            raise
        self._start()

    def _prepare(self, payload: int) -> None:
        self._loop = asyncio.get_running_loop()
        subjects = Subjects(self._options.root)
        self._tracer = call_tracer(self._options.servers[0])
        keyspace = keyspace_of_inbox(self._options.inbox_prefix)
        new_session = KeyspaceSession if keyspace else Session
        self._session = new_session(self._id, subjects, self._knobs, payload, self._complete, keyspace)
        self._resize(payload)
        self._bus.on_max_payload = self._resize
        self._session.status, self._session.measure = self._status, self._metrics.record
        self._session.peers.use_strategy(self._load_balance)
        self._driver = Driver(
            self._session,
            self._bus,
            self._clock,
            inbox_messages_max=self._knobs.inbox_messages_max,
            on_stalled=self._on_stalled,
        )

    def _start(self) -> None:
        if not isinstance(self._session, KeyspaceSession):  # the events show the shard bounds of all keyspaces
            self._driver.listen("map", Subjects(self._options.root).map_event, is_optional=True)
        self._closed = ""
        self._task = self._loop.create_task(self._run())
        self._task.add_done_callback(lambda _: self._on_closed())

    @property
    def has_met_a_node(self) -> bool:
        """Whether the client has received a shard map."""
        return self._session.map is not None

    async def close(self) -> None:
        """Close the connection.

        Calls in progress and later calls raise ClientClosed, or a non-retriable OutcomeUnknown for a write that may
        have been applied. If the cluster replies within 2 s, none of these writes takes effect after `close`
        returns. Sessions and waits for locks end first. A block that holds a lock is cancelled, and releases it.
        A shorter timeout of `connect` replaces the 2 s.
        """
        if self._closed == FORKED:
            return
        wait_s = min(self.timeout_s or CLOSE_S, CLOSE_S)
        await self.open_locks.end(wait_s)
        if self._task is not None and not self._closed:
            self._on_closed()
            resolved = self._loop.create_future()
            if self._session.resolve_writes(resolved, self._clock.now_ns()):
                self._driver.wake()
                await asyncio.wait([resolved], timeout=wait_s)
        if self._task is not None:
            self.open_locks.cancel()
            self._task.cancel()
            await asyncio.wait([self._task], timeout=1.0)
        await self._bus.close(wait_s)

    def _resize(self, max_payload_bytes: int) -> None:
        self.sizes = self._session.sizes = Sizes(max_payload_bytes)
        self._value_bytes_max = self.sizes.value

    def _on_restored(self) -> None:
        """Read the map after a reconnect, because change events may have been lost."""
        if not self._closed:
            self._session.reconnected(self._clock.now_ns(), has_moved=self._bus.has_moved)
            self._driver.wake()

    def _on_stalled(self, is_stalled: bool) -> None:
        self._session.set_stalled(is_stalled, self._clock.now_ns())
        self._driver.wake()

    def _on_closed(self) -> None:
        self._closed = "the client was closed: open another one"
        self._fail_calls(self._closed)

    async def _run(self) -> None:
        """Run the session. If it or its driver fails, fail the calls in progress and start a new session (C10)."""
        while True:
            try:
                await self._driver.run()
            except Exception as error:
                log.error("the client failed and starts a new session: %r", error)
                log.debug("traceback of the failure", exc_info=True)
                self._fail_calls(f"the client failed, send it again: {error!r}")
                self._session = self._session.successor(b.shown_name(self._id) + secrets.token_hex(16))
                self._driver.replace(self._session)
                await asyncio.sleep(RESTART_PAUSE_S)

    def _fail_calls(self, reason: str) -> None:
        """Fail all calls, including those that a failed session has lost."""
        try:
            self._session.close(reason)
        except Exception:
            log.debug("could not close the session", exc_info=True)
        waiting, self._waiting = self._waiting, set()
        for future in waiting:
            if not future.done():
                future.set_exception(self._for_caller(OutcomeUnknown(reason)))
                future.exception()  # mark as retrieved: a bulk method raises only the first one

    def _for_caller(self, outcome: Any) -> Any:
        """Make an error non-retriable if the client is closed. A retry loop would otherwise never end."""
        if self._closed and isinstance(outcome, BusKVError) and outcome.retriable:
            if outcome.definite:
                return ClientClosed(self._closed)
            outcome.retriable = False
        return outcome

    # ---- in a forked child (bus_kv/DESIGN.md, "Forks") ----

    def _on_fork(self) -> None:
        self._id = b.shown_name(self._id) + secrets.token_hex(16)
        if self._task is None:  # each child may open it, so each needs an inbox of its own
            self._bus = NatsBus(self._options, self._on_restored)
        else:
            self._closed = FORKED

    @asynccontextmanager
    async def _reopened(self) -> AsyncIterator[Self]:
        """Begin anew on the running loop. Calls are accepted at once, and wait for the connection."""

        async def connect() -> None:
            while True:
                try:
                    await self._bus.open()
                    break
                except Exception as error:
                    log.warning("the client cannot connect after a fork, and keeps trying: %s", error)
                    await asyncio.sleep(CONNECT_PAUSE_S)
            with suppress(Forbidden):  # each call raises it
                await self._bus.receive_replies(self._driver.offer)
            self._resize(self._bus.max_payload_bytes)
            self._on_restored()
            self._on_stalled(False)

        self._inherited = {**vars(self)}  # if the parent's tasks were freed, their cleanup would run here
        strategy = self._session.peers.strategy_name
        ClientBase.__init__(self, self._options, self._knobs, self._id, strategy, self.timeout_s)
        self._prepare(self.sizes.max_payload)
        self._on_stalled(True)
        self._start()
        connecting = asyncio.create_task(connect())
        try:
            yield self
        finally:
            connecting.cancel()
            await self.close()
