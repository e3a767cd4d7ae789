"""The blocking API. It runs the asyncio client in a background thread."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, ItemsView, Iterator, Mapping, ValuesView
from concurrent.futures import Future
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from inspect import isawaitable
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, overload

from bus_kv.client import admin as administration
from bus_kv.client.arguments import Patterns, Text, as_key
from bus_kv.client.blocking_locks import BlockingElection, BlockingLock, BlockingSession
from bus_kv.client.client import Client, KeyspaceHandle, connect
from bus_kv.client.handles import HandleTransaction, V, W
from bus_kv.client.mirror import Mirror
from bus_kv.client.results import Entry, Receipt, Value
from bus_kv.client.transactions import Transaction
from bus_kv.client.watch import WAIT_MS, Change, Watch
from bus_kv.errors import ClientClosed, NodeUnknown, OutcomeUnknown, PreconditionFailed, ShardUnavailable, ValueMismatch
from bus_kv.local.cluster import LocalCluster
from bus_kv.protocol.shard_map import from_public
from bus_kv.routing.router import shard_of
from bus_kv.runtime.background import Background, Blocking, blocking, typed_blocking
from bus_kv.runtime.forks import after_fork, notice_fork

P = ParamSpec("P")
T = TypeVar("T")

CHANGE_DEADLINE_S = 60.0
"""Timeout for a multi-step change. The change itself continues after the timeout."""
FIRST_SHARD = "s1"


class DistributedKVDB:
    """A blocking, thread-safe client. Every call has a timeout.

    db = DistributedKVDB()
    db.initialize("node1")
    db.put("apple", "fruit")
    print(db.get("apple").text)
    db.close()

    Methods, limits and errors are those of `bus_kv.Client`. A method that changes the cluster returns when the change
    is in effect. If that takes more than 60 s, it raises OutcomeUnknown and the change continues.

    In a forked child it connects again by itself. Locks, sessions and transactions stay with the parent.
    """

    def __init__(self) -> None:
        self._opening = threading.RLock()
        """Reentrant, because a signal handler may call `close` at any time."""
        self._background: Background[Client] | None = None
        self._db: Client
        self._cluster: LocalCluster | None = None
        """The local cluster, if `initialize` started one."""
        self._creating: asyncio.Lock
        self._is_empty = False
        """Whether the local cluster has no shard yet. The first use of a key creates one."""
        after_fork(self, DistributedKVDB._on_fork)

    def _on_fork(self) -> None:
        self._opening, self._creating, self._cluster = threading.RLock(), asyncio.Lock(), None

    def initialize(self, node_id: str = "node1", host: str | None = None, port: int = 4222, **connection: Any) -> None:
        """Start a local cluster with one node named `node_id`. With `host`, connect to an existing cluster instead.

        A local cluster and its data are deleted by `close`, or when the program exits. `connection` takes the
        options of `bus_kv.connect`, such as `timeout_s`; `servers` can replace `host` and `port`. Raises
        PreconditionFailed if already open.
        """
        notice_fork()
        with self._opening:
            if self._background is not None:
                raise PreconditionFailed("the database is already initialized: close() it first")
            if host is not None:
                connection["servers"] = f"{host}:{port}"
            background = Background(self._opened(node_id, connection), lambda: self._db._reopened())
            self._db = background.__enter__()
            self._background = background

    @asynccontextmanager
    async def _opened(self, node_id: str, connection: dict[str, Any]) -> AsyncIterator[Client]:
        self._cluster, self._creating = None, asyncio.Lock()
        self._is_empty = connection.keys().isdisjoint(("servers", "options"))
        async with AsyncExitStack() as stack:
            if self._is_empty:
                cluster = LocalCluster(nodes=[node_id], knobs={"starts_empty": 1})
                self._cluster = await stack.enter_async_context(cluster)
                connection["options"] = cluster.connection
            db = await stack.enter_async_context(connect(**connection))
            await db.health()  # fail early if no cluster runs on this bus
            yield db

    def close(self) -> None:
        """Close the connection and stop the local cluster, if any. A second call does nothing."""
        notice_fork()
        with self._opening:
            background, self._background = self._background, None
            if background is not None:
                background.__exit__()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def _live(self) -> Background[Client]:
        background = self._background
        if background is None:
            raise PreconditionFailed("the database is not open: call initialize() first")
        return background

    # ---- as in the asyncio client ----

    put = blocking(Client.put)
    get = blocking(Client.get)
    delete = blocking(Client.delete)
    purge = blocking(Client.purge)
    touch = blocking(Client.touch)
    refresh = blocking(Client.refresh)
    incr = blocking(Client.incr)
    put_many = blocking(Client.put_many)
    get_many = blocking(Client.get_many)
    delete_many = blocking(Client.delete_many)
    refresh_many = blocking(Client.refresh_many)
    delete_prefix = blocking(Client.delete_prefix)
    clear = blocking(Client.clear)
    scan = blocking(Client.scan)
    count = blocking(Client.count)
    history = blocking(Client.history)
    snapshot = blocking(Client.snapshot)
    batch = blocking(Client.batch)
    sql = blocking(Client.sql)
    sql_arrow = blocking(Client.sql_arrow)
    create_keyspace = blocking(Client.create_keyspace)
    configure_keyspace = blocking(Client.configure_keyspace)
    delete_keyspace = blocking(Client.delete_keyspace)
    set_load_balance_strategy = blocking(Client.set_load_balance_strategy)
    select_node_for_key = blocking(Client.select_node_for_key)
    select_replica_nodes = blocking(Client.select_replica_nodes)
    get_cluster_stats = blocking(Client.get_cluster_stats)
    is_cluster_healthy = blocking(Client.is_cluster_healthy)
    health = blocking(Client.health)
    stats = blocking(Client.stats)
    scrub = blocking(Client.scrub)
    map = blocking(Client.map)
    call = blocking(Client.call)
    admin = blocking(Client.admin)
    new_request_id = blocking(Client.new_request_id)

    def _call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        background = self._live
        result = background.run(lambda: self._invoke(method, *arguments, **options))
        return background.iterate(result) if isinstance(result, AsyncIterator) else result

    async def _invoke(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        if (method.__kwdefaults__ or {}).get("keyspace") or method is Client.clear:
            await self._ensure_shard()  # the method accesses keys
        result = method(self._db, *arguments, **options)
        return await result if isawaitable(result) else result

    async def _ensure_shard(self) -> None:
        if self._is_empty:
            with suppress(PreconditionFailed):  # another process of a fork was first
                await self._create_shard(FIRST_SHARD, if_empty=True)
            self._is_empty = False

    def watch(
        self,
        prefix: Text | None = None,
        *,
        key: Text | None = None,
        match: Patterns | None = None,
        since: str | None = None,
        values: bool = False,
        keys_only: bool = False,
        details: bool = False,
        keyspace: str = "default",
        timeout_s: float | None = 60.0,
    ) -> BlockingWatch:
        """Begin a watch: `for change in db.watch("jobs/")`. See `Client.watch`."""
        background, flags = self._live, {"values": values, "keys_only": keys_only, "details": details}
        options = {"key": key, "match": match, "since": since, "keyspace": keyspace, "timeout_s": timeout_s, **flags}
        return BlockingWatch(background.run(lambda: self._invoke(Client.watch, prefix, **options)), background)

    @overload
    def keyspace(self, name: str) -> BlockingHandle[bytes, Text]: ...
    @overload
    def keyspace(self, name: str, *, type: type[V]) -> BlockingHandle[V]: ...
    @overload
    def keyspace(self, name: str, *, type: object) -> BlockingHandle[Any]: ...

    def keyspace(self, name: str, *, type: Any = bytes) -> BlockingHandle[Any]:
        """Return a handle for the data of one keyspace. See `Client.keyspace`."""
        background = self._live
        return BlockingHandle(self._db.keyspace(name, type=type), background, self._ensure_shard)

    def wait(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine and return its result, for example `db.wait(receipt.all())`."""
        unclaimed = [work]
        try:
            return self._live.run(unclaimed.pop)
        finally:
            with suppress(IndexError):  # Python warns of a coroutine that was neither awaited nor closed
                unclaimed.pop().close()

    def put_async(self, key: Text, value: Text, **options: Any) -> Future[Receipt]:
        """Start a `put` and return a future for its receipt."""
        return self._live.submit(lambda: self._invoke(Client.put, key, value, **options))

    def get_async(self, key: Text, **options: Any) -> Future[Entry]:
        """Start a `get` and return a future for its entry."""
        return self._live.submit(lambda: self._invoke(Client.get, key, **options))

    # ---- transactions ----

    def begin_transaction(self, *, keyspace: str = "default", timeout_s: float | None = None) -> BlockingTransaction:
        """Begin a transaction. Its writes are applied atomically by `commit`."""
        transaction = self._call(Client.transaction, keyspace=keyspace, timeout_s=timeout_s)
        return BlockingTransaction(transaction, self._live)

    transaction = begin_transaction

    def run(
        self, work: Callable[[BlockingTransaction], T], *, keyspace: str = "default", timeout_s: float | None = None
    ) -> T:
        """Run `work(tx)` in a transaction, in the calling thread. Retries and errors are as in `Client.run`."""
        background, run = self._live, partial(self._invoke, Client.run, keyspace=keyspace, timeout_s=timeout_s)
        returned: T = background.run_with_callback(run, lambda tx: work(BlockingTransaction(tx, background)))
        return returned

    # ---- locks, elections and sessions ----

    def lock(
        self, name: str, *, ttl_ms: int = 10_000, timeout_s: float | None = None, keyspace: str = "default"
    ) -> BlockingLock:
        """Wait for a lock, and hold it while a block runs: `with db.lock("job") as lock`. See `Client.lock`."""
        lock = self._call(Client.lock, name, ttl_ms=ttl_ms, timeout_s=timeout_s, keyspace=keyspace)
        return BlockingLock(lock, self._live)

    def election(self, name: str, *, ttl_ms: int = 10_000, keyspace: str = "default") -> BlockingElection:
        """Return an election, to campaign in or to observe. See `Client.election`."""
        return BlockingElection(self._call(Client.election, name, ttl_ms=ttl_ms, keyspace=keyspace), self._live)

    def session(self, ttl_ms: int = 10_000, *, keyspace: str = "default") -> BlockingSession:
        """Keep keys alive while a block runs: `with db.session(10_000) as session`. See `Client.session`."""
        return BlockingSession(self._call(Client.session, ttl_ms, keyspace=keyspace), self._live)

    # ---- shards ----

    def create_shard(self, shard_id: str, start_key: Text = b"", end_key: Text | None = None) -> None:
        """Create a shard for [start_key, end_key). Raises PreconditionFailed on an overlap; use `split_shard` then."""
        self._live.run(lambda: self._create_shard(shard_id, start_key, end_key))

    async def _create_shard(
        self, id: str, start: Text = b"", end: Text | None = None, *, if_empty: bool = False
    ) -> None:
        async with self._creating:
            if self._is_empty or not if_empty:
                await self._db.create_shard(id, start=start, end=end)
                self._is_empty = False

    def delete_shard(self, shard_id: str, *, force: bool = False) -> None:
        """Delete a shard, leaving its range unowned. Raises PreconditionFailed if it has keys and `force` is False."""
        self._live.run(lambda: self._db.delete_shard(shard_id, force=force))

    def split_shard(self, shard_id: str, split_key: Text | None = None) -> str:
        """Split a shard at `split_key`, by default in the middle. Return the id of the new, upper shard."""
        fields = {"shard": shard_id} | ({} if split_key is None else {"at": split_key})
        return str(self.admin("split", fields)["new"]["id"])

    def merge_shards(self, shard_id: str, right_id: str) -> None:
        """Merge the shard `right_id` into its left neighbour `shard_id`. They may be in different groups."""
        self._change(administration.merge, shard_id, right_id)

    def move_shard(self, shard_id: str, group_id: str) -> None:
        """Move a shard to another group. An unused group id creates a group on the same nodes."""
        self._change(Client.move_shard, shard_id, group_id)

    def migrate_shard(self, shard_id: str, target_node: str) -> None:
        """Make a node the primary of a shard's group. If it has no replica, first move the primary's replica there.

        The cluster may undo this to balance the load, unless `auto_balance` is off (`bus-kv config set`).
        """
        self._change(administration.migrate, shard_id, target_node)

    def rebalance_shards(self) -> None:
        """Spread shards, replicas and primaries evenly over the nodes."""
        self._change(administration.rebalance)

    def get_shard_for_key(self, key: Text) -> str:
        """Return the id of the shard that owns a key. Raises NoShard."""
        self._live.run(self._ensure_shard)
        return shard_of(as_key(key), "default", from_public(self.map())).id

    def promote_replica_to_primary(self, shard_id: str, node_id: str | None = None) -> None:
        """Make a member the primary of a shard's group. The default is the member with the newest data."""
        if node_id is None:
            self.admin("failover", {"shard": shard_id})
        else:
            self.admin("transfer", {"shard": shard_id, "to": node_id})

    def set_replication_factor(self, count: int) -> None:
        """Set the number of replicas per shard. It is capped by the number of nodes."""
        self._change(administration.set_replication_factor, count)

    def set_consistency_level(self, level: str) -> None:
        """Set the default consistency level: "one", "quorum" or "all"."""
        self.admin("config", {"consistency": level})

    def _change(self, change: Callable[..., Awaitable[object]], *arguments: Any) -> None:
        async def with_timeout() -> None:
            try:
                async with asyncio.timeout(CHANGE_DEADLINE_S):
                    await change(self._db, *arguments)
            except TimeoutError:
                raise OutcomeUnknown(
                    f"the change is not done after {CHANGE_DEADLINE_S:.0f} s and continues: call it again "
                    "to wait for it"
                ) from None

        self._live.run(with_timeout)

    # ---- nodes ----

    def add_node(self, node_id: str) -> None:
        """Add a node to the local cluster, and wait until under-replicated groups have a replica on it.

        Raises PreconditionFailed if `initialize` did not start the cluster.
        """
        notice_fork()
        background, cluster = self._live, self._cluster
        if cluster is None:
            raise PreconditionFailed(
                "this cluster was not started here: start the node on its own machine with "
                f"bus-kv serve node --id {node_id} --data DIR --nats URL"
            )
        background.run(lambda: cluster.add_node(node_id))
        self._change(administration.replicated)

    def detect_node_failure(self, node_id: str) -> bool:
        """Probe a node and return True if it does not reply. Raises NodeUnknown."""
        known = [node.id for node in self.map().nodes]
        if node_id not in known:
            raise NodeUnknown(f"there is no node {node_id!r}; there are {', '.join(known)}")
        try:
            self.call("health", {}, node=node_id)
        except ShardUnavailable:
            return True
        return False


class BlockingTransaction(Blocking[Transaction]):
    """A blocking `Transaction`. A `with` block commits it at the end, or rolls it back after an exception."""

    get = blocking(Transaction.get)
    get_many = blocking(Transaction.get_many)
    put = blocking(Transaction.put)
    delete = delete_key = blocking(Transaction.delete)
    rollback = blocking(Transaction.rollback)

    def require(self, lock: BlockingLock) -> None:
        """Commit only while this lock is held. See `Transaction.require`."""
        self._target.require(lock._target if isinstance(lock, BlockingLock) else lock)

    def commit(self, *, timeout_s: float | None = None) -> bool:
        """Commit and return True. Raises Conflict, and applies nothing, if a key has changed since it was read."""
        self._call(Transaction.commit, timeout_s=timeout_s)
        return True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._call(Transaction.__aexit__, *error)


class BlockingWatch(Blocking[Watch[Value]]):
    """A blocking `Watch`. One thread at a time may use it."""

    def fetch(self, wait_ms: int = WAIT_MS) -> list[Change[Value]]:
        return self._background.run(lambda: self._target.fetch(wait_ms))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change[Value]:
        # Only a poll needs the client's thread.
        return self._target.take() or self._background.run(self._target.__anext__)

    @property
    def cursor(self) -> str | None:
        return self._target.cursor

    @property
    def is_current(self) -> bool:
        return self._target.is_current

    @property
    def lag_ms(self) -> int:
        return self._target.lag_ms


def _blocking_watch(
    method: Callable[Concatenate[T, P], Watch[V]],
) -> Callable[Concatenate[Blocking[T], P], BlockingWatch[V]]:
    """Give a method the type that `BlockingHandle._call` returns for it."""
    derived: Callable[..., Any] = blocking(method)
    return derived


class BlockingHandle(Blocking[KeyspaceHandle[V, W]]):
    """A blocking `KeyspaceHandle`. `update` and `run` call their function in the calling thread."""

    def __init__(
        self, target: KeyspaceHandle[V, W], background: Background[Client], ensure_shard: Callable[[], Awaitable[None]]
    ) -> None:
        super().__init__(target, background)
        self.name, self._ensure_shard = target.name, ensure_shard

    get = typed_blocking(KeyspaceHandle.get)
    get_many = typed_blocking(KeyspaceHandle.get_many)
    snapshot = typed_blocking(KeyspaceHandle.snapshot)
    put = typed_blocking(KeyspaceHandle.put)
    put_many = typed_blocking(KeyspaceHandle.put_many)
    scan = typed_blocking(KeyspaceHandle.scan)
    history = typed_blocking(KeyspaceHandle.history)
    watch = _blocking_watch(KeyspaceHandle.watch)
    batch = blocking(KeyspaceHandle.batch)
    delete = typed_blocking(KeyspaceHandle.delete)
    purge = blocking(KeyspaceHandle.purge)
    delete_many = blocking(KeyspaceHandle.delete_many)
    delete_prefix = blocking(KeyspaceHandle.delete_prefix)
    clear = blocking(KeyspaceHandle.clear)
    touch = blocking(KeyspaceHandle.touch)
    refresh = blocking(KeyspaceHandle.refresh)
    refresh_many = blocking(KeyspaceHandle.refresh_many)
    incr = blocking(KeyspaceHandle.incr)
    count = blocking(KeyspaceHandle.count)
    sql = blocking(KeyspaceHandle.sql)
    sql_arrow = blocking(KeyspaceHandle.sql_arrow)
    select_node_for_key = blocking(KeyspaceHandle.select_node_for_key)

    def _call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        result = self._background.run(lambda: self._invoke(method, *arguments, **options))
        if isinstance(result, Watch):
            return BlockingWatch(result, self._background)
        return self._background.iterate(result) if isinstance(result, AsyncIterator) else result

    async def _invoke(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        await self._ensure_shard()
        result = method(self._target, *arguments, **options)
        return await result if isawaitable(result) else result

    def update(
        self, key: Text, function: Callable[[V | None], W], *, ttl_ms: int | None = None, timeout_s: float | None = None
    ) -> V:
        update = partial(self._invoke, KeyspaceHandle.update, key, ttl_ms=ttl_ms, timeout_s=timeout_s)
        value: V = self._background.run_with_callback(update, function)
        return value

    def mirror(
        self, prefix: Text | None = None, *, match: Patterns | None = None, sync_interval_s: float = 5.0
    ) -> BlockingMirror[V]:
        mirror = self._call(KeyspaceHandle.mirror, prefix, match=match, sync_interval_s=sync_interval_s)
        return BlockingMirror(mirror, self._background)

    def lock(self, name: str, *, ttl_ms: int = 10_000, timeout_s: float | None = None) -> BlockingLock:
        return BlockingLock(self._call(KeyspaceHandle.lock, name, ttl_ms=ttl_ms, timeout_s=timeout_s), self._background)

    def election(self, name: str, *, ttl_ms: int = 10_000) -> BlockingElection:
        return BlockingElection(self._call(KeyspaceHandle.election, name, ttl_ms=ttl_ms), self._background)

    def session(self, ttl_ms: int = 10_000) -> BlockingSession[W]:
        return BlockingSession(self._call(KeyspaceHandle.session, ttl_ms), self._background)

    def transaction(self, *, timeout_s: float | None = None) -> BlockingHandleTransaction[V, W]:
        return BlockingHandleTransaction(self._call(KeyspaceHandle.transaction, timeout_s=timeout_s), self._background)

    def run(self, work: Callable[[BlockingHandleTransaction[V, W]], T], *, timeout_s: float | None = None) -> T:
        background, run = self._background, partial(self._invoke, KeyspaceHandle.run, timeout_s=timeout_s)
        returned: T = background.run_with_callback(run, lambda tx: work(BlockingHandleTransaction(tx, background)))
        return returned

    def within(self, tx: BlockingTransaction | BlockingHandleTransaction[Any, Any]) -> BlockingHandleTransaction[V, W]:
        return BlockingHandleTransaction(self._target.within(tx._target), self._background)


class BlockingHandleTransaction(Blocking[HandleTransaction[V, W]]):
    """A blocking `HandleTransaction`."""

    get = typed_blocking(HandleTransaction.get)
    get_many = typed_blocking(HandleTransaction.get_many)
    put = typed_blocking(HandleTransaction.put)
    delete = blocking(HandleTransaction.delete)
    commit = blocking(HandleTransaction.commit)
    rollback = blocking(HandleTransaction.rollback)

    def require(self, lock: BlockingLock) -> None:
        BlockingTransaction(self._target.whole, self._background).require(lock)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._call(HandleTransaction.__aexit__, *error)


class BlockingMirror(Blocking[Mirror[V]], Mapping[str, V]):
    """A blocking `Mirror`: `with settings.mirror("flags/") as flags:`. Any thread may read it."""

    _pid = 0
    """The process whose tasks keep the mirror current; 0 unless it is open."""

    def _here(self, *, catches_up: bool = True) -> Mirror[V]:
        if self._pid not in (0, os.getpid()):
            with suppress(ClientClosed):
                self._call(Mirror._resume, catches_up=catches_up)
            self._pid = os.getpid()
        return self._target

    def sync(self, timeout_s: float | None = None) -> None:
        self._here(catches_up=False)
        self._call(Mirror.sync, timeout_s)

    def __enter__(self) -> Self:
        self._call(Mirror.__aenter__)
        self._pid = os.getpid()
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(ClientClosed):  # its tasks have ended with the client
            self._call(Mirror.__aexit__)

    def __getitem__(self, key: Text) -> V:
        return self._here()[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._here())

    def __len__(self) -> int:
        return len(self._here())

    def items(self) -> ItemsView[str, V]:
        return self._here().items()

    def values(self) -> ValuesView[V]:
        return self._here().values()

    @property
    def errors(self) -> dict[str, ValueMismatch]:
        return self._here().errors

    @property
    def stale_s(self) -> float:
        return self._here().stale_s
