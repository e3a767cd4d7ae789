"""The clients of `make chaos`. They write and read a few hot keys and record every reply."""

from __future__ import annotations

import asyncio
import random
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from time import monotonic_ns
from typing import TYPE_CHECKING

import bus_kv
from bus_kv.errors import BusKVError, ConsistencyNotMet, PreconditionFailed
from bus_kv.protocol.batch import LEFT_OUT
from tests.chaos.cluster import FAILURES
from tests.chaos.history import Call, Kind, Outcome, group_of, hot_key
from tests.chaos.plain import PlainClient

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence

    from bus_kv.client.client import Client
    from bus_kv.client.results import Entry, Receipt
    from bus_kv.protocol.batch import Version
    from bus_kv.runtime.connection import ConnectOptions

    Choose = Callable[[random.Random, str], list[Call]]
    """Returns the calls of a worker's next request. The string is a unique prefix for the values."""
    Do = Callable[[random.Random, list[Call]], Awaitable[None]]
    ExtraLoad = Callable[[ConnectOptions, asyncio.Event], Coroutine[None, None, None]]
    """Runs additional load until the event is set."""

CLIENTS = 4
PLAIN_CLIENTS = 2
"""Default number of clients that use plain NATS requests (plain.py)."""
WORKERS_EACH = 22
"""Minimum number of workers per client. It grows so that every shard has a dedicated writer."""
ALL_WORKERS_EACH = 2
"""Additional workers per client that write at ALL. Their writes time out while a member is down."""
_SHARES = {"get": 40, "put": 36, "put if version": 12, "put if absent": 4, "delete": 8}
"""Percentage of each kind of call."""
_BATCH_SHARE, _PREFIX_SHARE = 0.12, 0.02
"""Fractions of a plain client's requests that are batches and delete_prefix requests, respectively."""
_BATCH_KEYS_MAX = 5
_LARGE_SHARE, _LARGE_BYTES = 0.02, (4000, 4001, 9000, 40_000)
"""Some values are near or above the size from which a node stores them in pieces."""
_SLOW_CALLS_PER_S, _LIGHT_CALLS_PER_S = 480, 100
_CANCELLED_SHARE, _CLOSED_SHARE = 0.05, 0.002
"""Fractions of the Python client's puts that are cancelled, and whose client is closed while they are in flight."""
_CANCELLED_S_MAX = 0.3
_READER_PAUSE_S = 0.02


class Load:
    """The workers of all clients. `calls` is their history in order of invocation."""

    def __init__(
        self,
        keys: int,
        shards: int,
        seed: str,
        plain: int = PLAIN_CLIENTS,
        extra: Sequence[ExtraLoad] = (),
        groups: int = 1,
        is_light: bool = False,
    ) -> None:
        self.calls: list[Call] = []
        self.on_reply: Callable[[Call], None] = lambda _: None
        self.is_slow = False
        """Whether workers pause between calls, which keeps the history small during long waits."""
        self._slow_calls_per_s = _LIGHT_CALLS_PER_S if is_light else _SLOW_CALLS_PER_S
        self.keys = [*map(hot_key, range(keys))]
        self._shard_of = {key: min(i, shards - 1) for i, key in enumerate(self.keys)}
        self._keys_of: dict[int, list[bytes]] = {}
        for key, shard in self._shard_of.items():
            self._keys_of.setdefault(shard, []).append(key)
        self._group_of = {key: group_of(i, shards, groups) for key, i in self._shard_of.items()}
        self._plain, self._extra = plain, extra
        python_clients = max(CLIENTS - plain, 1)
        self._workers_each = max(WORKERS_EACH, -(-len(self._keys_of) // python_clients))
        self._known: dict[bytes, Version] = {}
        """Key -> the newest version in any reply."""
        self._seed = seed
        self._returned = 0
        self._has_returned = asyncio.Event()
        self._accepted_ns = dict.fromkeys(self._shard_of.values(), 0)
        """Shard -> invocation time of its latest acknowledged write."""
        self._everywhere_ns = 0
        """Invocation time of the latest write acknowledged at ALL."""
        self._served_ns: dict[str, int] = {}
        """Client -> invocation time of its latest successful call."""
        self._stopping = asyncio.Event()

    @asynccontextmanager
    async def running(self, options: ConnectOptions, read_at: Sequence[str] = ()) -> AsyncIterator[None]:
        """Run the load during the block. On exit wait for all calls, even if the cluster has failed.

        The nodes in `read_at` also get a steady stream of gets.
        """
        failure: Exception | None = None
        async with AsyncExitStack() as stack:
            names = [f"chaos-{i}" for i in range(CLIENTS - self._plain)]
            clients = [
                await stack.enter_async_context(bus_kv.connect(options=options, client_id=name)) for name in names
            ]
            plain_clients = [
                await stack.enter_async_context(PlainClient(f"plain-{i}", options)) for i in range(self._plain)
            ]
            reader = await stack.enter_async_context(PlainClient("reader", options)) if read_at else None
            async with asyncio.TaskGroup() as group:
                if reader is not None:
                    group.create_task(self._keep_reading(reader, read_at))
                for first, (name, db) in enumerate(zip(names, clients, strict=True)):
                    for i in range(self._workers_each + ALL_WORKERS_EACH):
                        shard = (first * self._workers_each + i) % len(self._keys_of)
                        level, writes_to = "quorum", self._keys_of[shard]
                        if i >= self._workers_each:
                            level, writes_to = "all", self.keys
                        choose = partial(self._choose_one, name, level, writes_to)
                        do = partial(_do, options, db)
                        group.create_task(self._work(f"{name}/{i}", choose, do))
                for plain in plain_clients:
                    for i in range(WORKERS_EACH + ALL_WORKERS_EACH):
                        level = "quorum" if i < WORKERS_EACH else "all"
                        choose = partial(self._choose_plain, plain.name, level)
                        group.create_task(self._work(f"{plain.name}/{i}", choose, plain.do))
                for more in self._extra:
                    group.create_task(more(options, self._stopping))
                try:
                    yield
                except FAILURES as error:
                    failure = error  # Raising here would cancel the calls in flight.
                finally:
                    self._stopping.set()  # Also after Ctrl-C: `wait_for` of Python 3.11 can swallow a cancellation.
        if failure is not None:
            raise failure

    def accepted_ns(self, after_ns: int) -> int | None:
        """Return the time by which every shard had acknowledged a new write, or None if some shard has not.

        A write is new if it was invoked after `after_ns`, or if its epoch had acknowledged no write by then.
        """
        writes = [call for call in self.calls if call.is_acknowledged_write]
        last_epoch = dict.fromkeys(self._keys_of, 0)
        for call in writes:
            if call.returned_ns is not None and call.returned_ns <= after_ns:
                shard = self._shard_of[call.key]
                last_epoch[shard] = max(last_epoch[shard], _epoch(call))
        first_ns: dict[int, int] = {}
        for call in writes:
            shard = self._shard_of[call.key]
            if call.invoked_ns > after_ns or _epoch(call) > last_epoch[shard] > 0:
                assert call.returned_ns is not None
                first_ns[shard] = min(first_ns.get(shard, call.returned_ns), call.returned_ns)
        return max(first_ns.values()) if first_ns.keys() == self._keys_of.keys() else None

    async def until_more(self, count: int) -> None:
        """Wait until `count` more calls have returned."""
        wanted = self._returned + count
        while self._returned < wanted:
            await self._next_return()

    async def until_accepted(self, after_ns: int) -> None:
        """Wait until every shard has acknowledged a write invoked after `after_ns`."""
        while min(self._accepted_ns.values()) <= after_ns:
            await self._next_return()

    async def until_everywhere(self, after_ns: int) -> None:
        """Wait until a write invoked after `after_ns` is on every member's disk."""
        while self._everywhere_ns <= after_ns:
            await self._next_return()

    async def until_all_served(self, after_ns: int) -> None:
        """Wait until every client has completed a successful call invoked after `after_ns`."""
        while min(self._served_ns.values()) <= after_ns:
            await self._next_return()

    async def _next_return(self) -> None:
        self._has_returned.clear()
        await self._has_returned.wait()

    # ---- one worker ----

    async def _work(self, name: str, choose: Choose, do: Do) -> None:
        rng = random.Random(f"{self._seed}/{name}")
        count = 0
        while not self._stopping.is_set():
            count += 1
            calls = choose(rng, f"{name}/{count}")
            self.calls += calls
            await do(rng, calls)
            self._note(calls)
            if self.is_slow:
                await asyncio.sleep(rng.uniform(0, 2) * CLIENTS * self._workers_each / self._slow_calls_per_s)

    async def _keep_reading(self, reader: PlainClient, nodes: Sequence[str]) -> None:
        """Send gets to every node, answered or not.

        Other clients leave a silent primary. These gets pile up in its socket, so that it finds reads that are newer
        than its successor's writes when it continues. It must not answer them from its read lease.
        """
        rng = random.Random(f"{self._seed}/{reader.name}")
        while not self._stopping.is_set():
            for node in nodes:
                call = self._call(rng, "get", reader.name, "quorum", rng.choice(self.keys), "")
                self.calls.append(call)
                await reader.send_get(call, node)
            await asyncio.sleep(_READER_PAUSE_S)

    def _note(self, calls: list[Call]) -> None:
        for call in calls:
            self.on_reply(call)
            served_ns = self._served_ns.get(call.client, 0)
            self._served_ns[call.client] = max(served_ns, 0 if call.code else call.invoked_ns)
            if call.version is not None:
                self._known[call.key] = max(call.version, self._known.get(call.key, call.version))
            if call.is_acknowledged_write:
                accepted_ns = self._accepted_ns[call.shard]
                self._accepted_ns[call.shard] = max(accepted_ns, call.invoked_ns)
                if call.level == "all" and call.code is None:
                    self._everywhere_ns = max(self._everywhere_ns, call.invoked_ns)
        self._returned += len(calls)
        self._has_returned.set()

    def _choose_one(self, name: str, level: str, writes_to: list[bytes], rng: random.Random, value: str) -> list[Call]:
        kind = _choose_kind(rng)
        if len(self._keys_of) > 1 and rng.random() < 0.5:
            kind = "put"  # Frequent puts measure the shard's recovery time precisely.
        if kind == "get":
            level, writes_to = "quorum", self.keys
        return [self._call(rng, kind, name, level, rng.choice(writes_to), value)]

    def _choose_plain(self, name: str, level: str, rng: random.Random, value: str) -> list[Call]:
        choice = rng.random()
        if choice < _PREFIX_SHARE:
            return self._delete_prefix(rng, name)
        if choice < _PREFIX_SHARE + _BATCH_SHARE:
            return self._batch(rng, name, level, value)
        kind, key = _choose_kind(rng), rng.choice(self.keys)
        if kind == "get" and rng.random() < 0.5:
            level = "one"
        return [self._call(rng, kind, name, level, key, value)]

    def _delete_prefix(self, rng: random.Random, name: str) -> list[Call]:
        """Return a delete_prefix of up to ten keys that were initially in one group."""
        key = rng.choice(self.keys)
        prefix = key[:-1]
        keys = [other for other in self.keys if other.startswith(prefix)]
        if len({self._group_of[other] for other in keys}) > 1:
            prefix, keys = key, [key]
        now_ns = monotonic_ns()
        return [Call(name, Kind.DELETE, k, now_ns, shard=self._shard_of[k], prefix=prefix) for k in keys]

    def _batch(self, rng: random.Random, name: str, level: str, value: str) -> list[Call]:
        """Return a batch that writes each key at most once. An atomic batch stays within one initial group."""
        is_atomic = rng.random() < 0.5
        group = self._group_of[rng.choice(self.keys)]
        keys = [key for key in self.keys if not is_atomic or self._group_of[key] == group]
        keys = rng.sample(keys, min(len(keys), rng.randint(2, _BATCH_KEYS_MAX)))
        calls = []
        for i, key in enumerate(keys):
            kind = _choose_kind(rng)
            key = rng.choice(keys) if kind == "get" else key
            calls.append(self._call(rng, kind, name, level, key, f"{value}/{i}"))
            calls[-1].is_atomic = is_atomic
        return calls

    def _call(self, rng: random.Random, kind: str, name: str, level: str, key: bytes, value: str) -> Call:
        now_ns, shard = monotonic_ns(), self._shard_of[key]
        known = self._known.get(key)
        if kind == "get":
            return Call(name, Kind.GET, key, now_ns, level, shard=shard)
        if kind == "delete":
            condition = known if rng.random() < 0.5 else None
            return Call(name, Kind.DELETE, key, now_ns, level, if_version=condition, shard=shard)
        condition = known if kind == "put if version" else None
        return Call(
            name,
            Kind.PUT,
            key,
            now_ns,
            level,
            value.encode().ljust(rng.choice(_LARGE_BYTES) if rng.random() < _LARGE_SHARE else 0, b"."),
            if_absent=kind == "put if absent",
            if_version=condition,
            shard=shard,
        )


def _choose_kind(rng: random.Random) -> str:
    return rng.choices([*_SHARES], [*_SHARES.values()])[0]


async def _do(options: ConnectOptions, db: Client, rng: random.Random, calls: list[Call]) -> None:
    (call,) = calls
    choice, timeout_s = rng.random(), rng.uniform(0, _CANCELLED_S_MAX)
    try:
        if choice < _CLOSED_SHARE and call.kind is Kind.PUT:
            reply = await _send_and_close(options, call, timeout_s)
        else:
            is_cancelled = call.kind is Kind.PUT and choice < _CANCELLED_SHARE
            reply = await asyncio.wait_for(_send(db, call), timeout_s if is_cancelled else None)
    except TimeoutError:
        call.code = "given up"
    except BusKVError as error:
        _record_failure(call, error)
    else:
        call.outcome, call.version = Outcome.DONE, reply.version
        call.found = reply.found
        call.read = getattr(reply, "value", None)
    call.returned_ns = monotonic_ns()


async def _send_and_close(options: ConnectOptions, call: Call, timeout_s: float) -> Receipt | Entry:
    """Send the call from a new client, and close that client after `timeout_s` at the latest."""
    async with bus_kv.connect(options=options) as db:
        sending = asyncio.ensure_future(_send(db, call))
        await asyncio.wait([sending], timeout=timeout_s)
    return await sending


def _record_failure(call: Call, error: BusKVError) -> None:
    call.code = error.code
    if isinstance(error, PreconditionFailed):
        call.outcome = Outcome.UNMET
    elif isinstance(error, ConsistencyNotMet) and error.detail.get("met") == "quorum":
        # The write is committed, although some member lacks it.
        epoch, seq = error.detail["version"]
        call.outcome, call.version = Outcome.DONE, (epoch, seq)
    elif error.definite:
        call.outcome = Outcome.REFUSED


def _epoch(call: Call) -> int:
    return call.version[0] if call.version is not None else 0


async def _send(db: Client, call: Call) -> Receipt | Entry:
    if_version = call.if_version or LEFT_OUT
    match call.kind:
        case Kind.GET:
            return await db.get(call.key)
        case Kind.DELETE:
            return await db.delete(call.key, consistency=call.level, if_version=if_version)
        case _:
            assert call.value is not None
            return await db.put(
                call.key, call.value, consistency=call.level, if_absent=call.if_absent, if_version=if_version
            )
