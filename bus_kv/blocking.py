"""The database for code that blocks."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from concurrent.futures import Future
from contextlib import AsyncExitStack, asynccontextmanager
from inspect import isawaitable
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Self, TypeVar

from bus_kv.client import changes
from bus_kv.client.arguments import as_key
from bus_kv.client.client import Client, connect
from bus_kv.client.transactions import Transaction
from bus_kv.errors import NodeUnknown, OutcomeUnknown, PreconditionFailed, ShardUnavailable
from bus_kv.local.cluster import LocalCluster
from bus_kv.protocol.shard_map import from_public
from bus_kv.routing.router import shard_of
from bus_kv.runtime.background import Background, Blocking, blocking

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from bus_kv.client.arguments import Text
    from bus_kv.client.results import Entry, Receipt

T = TypeVar("T")

CHANGE_DEADLINE_S = 60.0
"""A change that copies data may take longer. Then the call fails, and the change goes on."""
FIRST_SHARD = "s1"


class DistributedKVDB:
    """bus_kv for code that blocks. Any thread may call it, and every call has a deadline.

    db = DistributedKVDB()
    db.initialize("node1")
    db.put("apple", "fruit")
    print(db.get("apple").text)
    db.close()

    It has the methods of the asyncio client (`bus_kv.Client`), which return when they are done. A method that changes
    the cluster returns when the change is in effect. Failures are subclasses of `BusKVError`; a wrong argument is a
    `TypeError` or `ValueError`.
    """

    def __init__(self) -> None:
        self._opening = threading.RLock()
        """A signal handler may call `close` at any moment."""
        self._background: Background[Client] | None = None
        self._db: Client
        self._cluster: LocalCluster | None = None
        """The one that was started here."""
        self._creating: asyncio.Lock
        self._is_empty = False
        """The cluster was started here and has no shard yet: the first use of a key creates one."""

    def initialize(
        self, node_id: str = "node1", host: str | None = None, port: int = 4222, **connection: Any
    ) -> None:
        """Start a cluster on this machine whose first node has this id; or, with `host`, use the cluster that runs
        there.

        A cluster that is started here ends with `close` or with the program, and its data with it. `connection` takes
        the options of `bus_kv.connect`; `servers` does instead of host and port.
        """
        with self._opening:
            if self._background is not None:
                raise PreconditionFailed("it is initialized already: close() it first")
            if host is not None:
                connection["servers"] = f"{host}:{port}"
            background = Background(self._opened(node_id, connection))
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
            await db.health()  # so that a bus without a cluster fails here
            yield db

    def close(self) -> None:
        """End the connection, and the cluster if it was started here. Does nothing when that is done."""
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
    touch = blocking(Client.touch)
    incr = blocking(Client.incr)
    put_many = blocking(Client.put_many)
    get_many = blocking(Client.get_many)
    delete_many = blocking(Client.delete_many)
    delete_prefix = blocking(Client.delete_prefix)
    scan = blocking(Client.scan)
    count = blocking(Client.count)
    history = blocking(Client.history)
    snapshot = blocking(Client.snapshot)
    batch = blocking(Client.batch)
    sql = blocking(Client.sql)
    create_keyspace = blocking(Client.create_keyspace)
    delete_keyspace = blocking(Client.delete_keyspace)
    set_load_balance_strategy = blocking(Client.set_load_balance_strategy)
    select_node_for_key = blocking(Client.select_node_for_key)
    select_replica_nodes = blocking(Client.select_replica_nodes)
    get_cluster_stats = blocking(Client.get_cluster_stats)
    is_cluster_healthy = blocking(Client.is_cluster_healthy)
    health = blocking(Client.health)
    stats = blocking(Client.stats)
    map = blocking(Client.map)
    call = blocking(Client.call)
    admin = blocking(Client.admin)
    new_request_id = blocking(Client.new_request_id)

    def _call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        background = self._live
        result = background.run(self._ask(method, *arguments, **options))
        return background.iterate(result) if isinstance(result, AsyncIterator) else result

    async def _ask(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        if "keyspace" in (method.__kwdefaults__ or ()):
            await self._need_shard()  # it is about keys
        result = method(self._db, *arguments, **options)
        return await result if isawaitable(result) else result

    async def _need_shard(self) -> None:
        if self._is_empty:
            await self._create_shard(FIRST_SHARD, if_empty=True)

    def wait(self, work: Coroutine[Any, Any, T]) -> T:
        """Return when something is done that asyncio code awaits, such as `db.wait(receipt.all())`."""
        return self._live.run(work)

    def put_async(self, key: Text, value: Text, **options: Any) -> Future[Receipt]:
        """As `put`, without waiting: the future has the result or the failure."""
        return self._live.submit(self._ask(Client.put, key, value, **options))

    def get_async(self, key: Text, **options: Any) -> Future[Entry]:
        """As `get`, without waiting: the future has the result or the failure."""
        return self._live.submit(self._ask(Client.get, key, **options))

    # ---- transactions ----

    def begin_transaction(self, *, keyspace: str = "default") -> BlockingTransaction:
        """Begin a transaction: its writes happen all together, or not at all."""
        transaction = self._call(Client.transaction, keyspace=keyspace)
        return BlockingTransaction(transaction, self._live)

    transaction = begin_transaction

    def run(
        self, work: Callable[[BlockingTransaction], T], *, keyspace: str = "default",
        timeout_s: float = 10.0,
    ) -> T:  # fmt: skip
        """Run `work(tx)` as a transaction, again as long as others change what it has read. Returns its result.

        Raises Conflict when that takes too long.
        """
        background, calls = self._live, SimpleQueue[Any]()

        async def work_in_this_thread(transaction: Transaction) -> T:
            result = Future[T]()

            def call() -> None:
                if result.set_running_or_notify_cancel():
                    try:
                        result.set_result(work(BlockingTransaction(transaction, background)))
                    except Exception as error:
                        result.set_exception(error)

            calls.put(call)
            return await asyncio.wrap_future(result)

        options = {"keyspace": keyspace, "timeout_s": timeout_s}
        returned: T = background.run(self._ask(Client.run, work_in_this_thread, **options), calls)
        return returned

    # ---- shards ----

    def create_shard(
        self, shard_id: str, start_key: Text = b"", end_key: Text | None = None
    ) -> None:
        """Create a shard for the keys from `start_key` up to but without `end_key`.

        Raises PreconditionFailed if a shard owns some of them: `split_shard` divides it.
        """
        self._live.run(self._create_shard(shard_id, start_key, end_key))

    async def _create_shard(
        self, id: str, start: Text = b"", end: Text | None = None, *, if_empty: bool = False
    ) -> None:
        async with self._creating:
            if self._is_empty or not if_empty:
                await self._db.create_shard(id, start=start, end=end)
                self._is_empty = False

    def delete_shard(self, shard_id: str, *, force: bool = False) -> None:
        """Delete a shard; its keys are in no shard then. Raises PreconditionFailed if it has keys, unless `force` is
        set."""
        self._live.run(self._db.delete_shard(shard_id, force=force))

    def split_shard(self, shard_id: str, split_key: Text | None = None) -> str:
        """Give the keys from `split_key` on, or the upper half, to a new shard; its id."""
        fields = {"shard": shard_id} | ({} if split_key is None else {"at": split_key})
        return str(self._live.run(self._db.admin("split", fields))["new"]["id"])

    def merge_shards(self, shard_id: str, right_id: str) -> None:
        """Give all keys of the shard `right_id` to its left neighbour `shard_id`, in whatever group that is."""
        self._change(changes.merge, shard_id, right_id)

    def move_shard(self, shard_id: str, group_id: str) -> None:
        """Move a shard to another group. An unused id makes a group on the same nodes."""
        self._change(changes.move_shard, shard_id, group_id)

    def migrate_shard(self, shard_id: str, target_node: str) -> None:
        """Make a node the primary of a shard, and so of all shards of its group. If it has no replica, that of the
        present primary moves there.

        If the load is uneven then, the cluster moves it again, unless `auto_balance` is off (`bus-kv config set`).
        """
        self._change(changes.migrate, shard_id, target_node)

    def rebalance_shards(self) -> None:
        """Spread shards, replicas and primaries evenly over the nodes."""
        self._change(changes.rebalance)

    def get_shard_for_key(self, key: Text) -> str:
        """The id of the shard that owns a key. Raises NoShard."""
        return self._live.run(self._shard_of(key))

    async def _shard_of(self, key: Text) -> str:
        await self._need_shard()
        return shard_of(as_key(key), "default", from_public(await self._db.map())).id

    def promote_replica_to_primary(self, shard_id: str, node_id: str | None = None) -> None:
        """Replace the primary of a shard's whole group by this member, or by the one that has the newest data."""
        if node_id is None:
            self._live.run(self._db.admin("failover", {"shard": shard_id}))
        else:
            self._live.run(self._db.admin("transfer", {"shard": shard_id, "to": node_id}))

    def set_replication_factor(self, count: int) -> None:
        """How many replicas each shard has, as far as there are nodes."""
        self._change(changes.set_replication_factor, count)

    def set_consistency_level(self, level: str) -> None:
        """The level of calls that name none: "one", "quorum" or "all"."""
        self._live.run(self._db.admin("config", {"consistency": level}))

    def _change(self, change: Callable[..., Awaitable[object]], *arguments: Any) -> None:
        async def in_time() -> None:
            try:
                async with asyncio.timeout(CHANGE_DEADLINE_S):
                    await change(self._db, *arguments)
            except TimeoutError:
                raise OutcomeUnknown(
                    f"the change is not done after {CHANGE_DEADLINE_S:.0f} s and goes on: call it again "
                    "to wait for it"
                ) from None

        self._live.run(in_time())

    # ---- nodes ----

    def add_node(self, node_id: str) -> None:
        """Start one more node of the cluster that was started here.

        When this returns it has joined, and has a replica of each shard that lacked one.
        """
        background = self._live
        if self._cluster is None:
            raise PreconditionFailed(
                "this cluster was not started here: start the node where it is to keep its data, by "
                f"bus-kv serve node --id {node_id} --data DIR --nats URL"
            )
        background.run(self._cluster.add_node(node_id))
        self._change(changes.replicated)

    def detect_node_failure(self, node_id: str) -> bool:
        """Ask a node whether it is there; True if it does not answer."""
        return self._live.run(self._is_silent(node_id))

    async def _is_silent(self, node: str) -> bool:
        known = [n["id"] for n in (await self._db.map())["nodes"]]
        if node not in known:
            raise NodeUnknown(f"there is no node {node!r}; there are {', '.join(known)}")
        try:
            await self._db.call("health", {}, node=node)
        except ShardUnavailable:
            return True
        return False


class BlockingTransaction(Blocking[Transaction]):
    """A `Transaction` for code that blocks; within `with` it is committed at the end."""

    get = blocking(Transaction.get)
    get_many = blocking(Transaction.get_many)
    put = blocking(Transaction.put)
    delete = delete_key = blocking(Transaction.delete)
    rollback = blocking(Transaction.rollback)

    def commit(self) -> bool:
        """True. Raises Conflict if a key has changed that was read: then nothing has happened."""
        self._call(Transaction.commit)
        return True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._call(Transaction.__aexit__, *error)
