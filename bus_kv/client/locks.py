"""Locks, elections and sessions on asyncio. bus_kv/coordination makes their decisions.

Each has one task that owns its keys and deletes them when it is cancelled. So a caller may be cancelled at any moment.
"""

from __future__ import annotations

import asyncio
import os
import random
import secrets
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import ClassVar, Generic, Protocol, Self

from typing_extensions import TypeVar

from bus_kv.client.arguments import Text, as_bytes, as_condition, as_key, check_kind, check_scope, check_whole
from bus_kv.client.queries import TimeLimit
from bus_kv.client.results import Count, Entry, Receipt
from bus_kv.client.watch import Watch
from bus_kv.coordination.lock import PAUSE_MS, Contender, Grant, LockKeys
from bus_kv.coordination.port import Write, batch_of
from bus_kv.coordination.refresher import SESSION_INTERVAL, TTL_MS_MIN, Refresher
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import (
    BusKVError,
    ClientClosed,
    CursorTooOld,
    LockLost,
    MalformedRequest,
    OutcomeUnknown,
    PreconditionFailed,
    SessionLost,
    ShardUnavailable,
)
from bus_kv.knobs import SECOND_NS, TTL_MS_MAX
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, Condition, Sizes
from bus_kv.protocol.requests import Body, given
from bus_kv.runtime.clock import uptime_ns

NAME_BYTES_MAX = 1000
SESSION_KEYS_MAX = 1000
"""A refresh round is one batch per group, and each put sends one."""
RELEASE_S = 2.0
"""How long a caller waits for the deletion of its keys. The deletion goes on after that."""
REPLY_S = 1.0
"""The least time that a lock with a timeout waits for each reply. So a short timeout still gets a free lock."""
SLEEP_S_MAX = 1.0
"""The event loop's clock stops while the machine is suspended, so a longer sleep could miss a deadline by more."""
_CLOSED = "the client was closed: open another one"

Key = TypeVar("Key", bound=Text)
Stored = TypeVar("Stored", default=Text)
Other = TypeVar("Other")


class KeyClient(Protocol):
    """The methods of `Client` that this module uses."""

    sizes: Sizes
    open_locks: OpenLocks
    timeout_s: float | None

    async def get(self, key: Text, *, consistency: str | None, keyspace: str) -> Entry: ...

    async def incr(self, key: Text, *, ttl_ms: int | None, consistency: str | None, keyspace: str) -> Count: ...

    async def _write_together(self, batch: Batch, keyspace: str) -> list[Receipt | BusKVError]: ...

    async def call(self, verb: str, fields: dict[str, object]) -> object: ...

    async def _known_map(self) -> object: ...

    def watch(self, *, key: Text | None, values: bool, keyspace: str, timeout_s: float | None) -> Watch: ...


class OpenLocks:
    """The open locks and sessions of one client, and their tasks."""

    def __init__(self) -> None:
        self.open: set[EphemeralKeys] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    def spawn(self, work: Coroutine[object, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def end(self, wait_s: float) -> None:
        """End all before the client closes, and give them time to delete their keys."""
        if owners := [owner for keys in [*self.open] if (owner := keys._on_close())]:
            await asyncio.wait(owners, timeout=wait_s)

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()


@dataclass
class _ClientPort:
    db: KeyClient
    keyspace: str
    on_request: Callable[[], None] = lambda: None

    def now_ns(self) -> int:
        return uptime_ns()

    async def sleep(self, duration_ns: int) -> None:
        await asyncio.sleep(min(duration_ns / SECOND_NS, SLEEP_S_MAX))

    def spawn(self, work: Coroutine[object, None, None]) -> None:
        self.db.open_locks.spawn(work)

    async def get(self, key: bytes) -> Entry:
        self.on_request()
        return await self.db.get(key, consistency="quorum", keyspace=self.keyspace)

    async def incr(self, key: bytes, ttl_ms: int) -> Count:
        self.on_request()
        return await self.db.incr(key, ttl_ms=ttl_ms, consistency="quorum", keyspace=self.keyspace)

    async def write(self, writes: Sequence[Write]) -> Sequence[Receipt | BusKVError]:
        self.on_request()
        try:
            return await self.db._write_together(batch_of(writes), self.keyspace)
        except BusKVError as error:
            return [error] * len(writes)

    async def call(self, verb: str, fields: dict[str, object]) -> object:
        self.on_request()
        return await self.db.call(verb, fields | given(keyspace=self.keyspace, consistency="quorum"))


class EphemeralKeys:
    """Keys that are kept alive, and the `async with` block that is cancelled if they are lost. It is used once."""

    _LOST: ClassVar[type[LockLost | SessionLost]]
    _refresher: Refresher

    def __init__(self, db: KeyClient, keyspace: str, ttl_ms: int, what: str) -> None:
        check_scope(keyspace, None)
        check_whole("ttl_ms", ttl_ms, TTL_MS_MIN, TTL_MS_MAX)
        self._db, self._port, self._what = db, _ClientPort(db, keyspace), what
        self._owner: asyncio.Task[None] | None = None
        self._begun: asyncio.Future[None]
        self._has_begun = False
        self._ended = asyncio.Event()
        self._block: asyncio.Task[object] | None = None
        """The task that runs the block, as long as a loss has to cancel it."""
        self._cancellations = 0
        """Those that the block's task had when it entered."""
        self._has_cancelled = self._is_given_up = False
        self._pid = os.getpid()

    @property
    def _is_inherited(self) -> bool:
        return self._pid != os.getpid()

    async def _take(self) -> None:
        """Get the keys."""
        await self._db._known_map()  # raises if no cluster answers

    async def _delete(self) -> None:
        raise NotImplementedError

    async def _begin(self) -> None:
        if self._is_inherited:
            self.check()
        if self._owner is not None or self._is_given_up:
            raise RuntimeError(f"this object for {self._what} has been used: get a new one from the client")
        loop = asyncio.get_running_loop()
        # Any thread may notice the loss. And if the block cancelled itself, it might be hit only after its end.
        self._refresher.on_lost = partial(loop.call_soon_threadsafe, self._on_lost)
        self._begun, self._owner = loop.create_future(), self._db.open_locks.spawn(self._own())
        self._db.open_locks.open.add(self)
        try:
            await self._begun
            self._has_begun = True
            self.check()  # the event loop may have been blocked since
        except BaseException as error:
            # The caller's time is up, and in an outage the deletion takes long.
            await self._end(0 if isinstance(error, ShardUnavailable) else REPLY_S)
            raise

    async def _own(self) -> None:
        try:
            await self._take()
            if not self._begun.done():
                self._begun.set_result(None)
            await asyncio.Event().wait()
        except Exception as error:
            self._refuse(error)
        finally:
            self._refuse(ClientClosed(_CLOSED))
            self._db.open_locks.open.discard(self)
            if not self._is_inherited:
                await self._delete()

    def _refuse(self, error: Exception) -> None:
        if not self._begun.done():
            self._begun.set_exception(error)

    async def _end(self, wait_s: float = RELEASE_S) -> None:
        """Delete the keys. If another task runs the block, cancel that, and let its end delete them."""
        if self._is_inherited:
            return
        self._refresher.end("it was given up")
        if self._block in (None, asyncio.current_task()):
            self._block, self._is_given_up = None, True
            self._stop_owner()
        if self._owner is not None:
            await asyncio.wait([self._owner], timeout=min(self._db.timeout_s or wait_s, wait_s))

    def _stop_owner(self) -> None:
        if self._owner and self in self._db.open_locks.open:  # a second cancellation would interrupt the deletion
            self._refuse(self._LOST(f"another task has given up {self._what}"))
            self._db.open_locks.open.discard(self)
            self._owner.cancel()

    def _why_ended(self) -> str:
        if self._is_inherited:
            return "it belongs to the process that this one was forked from"
        return self._refresher.why_ended() or ("" if self._has_begun else "it has not begun")

    def check(self) -> None:
        """Raise LockLost, or SessionLost, unless it is still held. This reads the clock, and sends no request."""
        if reason := self._why_ended():
            raise self._LOST(f"{self._what} is not held: {reason}; begin again")

    async def wait_lost(self, timeout_s: float | None = None) -> bool:
        """Wait until it is lost or given up, and return True. Return False after `timeout_s` seconds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                if not self._why_ended():
                    await self._ended.wait()
        return bool(self._why_ended())

    async def __aenter__(self) -> Self:
        await self._begin()
        self._block = asyncio.current_task()
        self._cancellations = self._block.cancelling() if self._block else 0
        return self

    def _on_lost(self) -> None:
        self._ended.set()
        if self._block is not None:
            self._has_cancelled = self._block.cancel()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        task, self._block = asyncio.current_task(), None
        # As in `asyncio.timeout`, a cancellation by someone else is passed on.
        is_own = self._has_cancelled and task is not None and task.uncancel() <= self._cancellations
        try:
            if (kind is None and not self._is_given_up) or (kind is asyncio.CancelledError and is_own):
                self.check()
        finally:
            await self._end()

    def _on_close(self) -> asyncio.Task[None] | None:
        """End, because the client closes. Return the task that will delete the keys, if any."""
        if self._block is asyncio.current_task():
            self._block = None  # the closing must go on; the block gets its error at its end
        self._refresher.end("the client was closed")
        self._refuse(ClientClosed(_CLOSED))
        if self._LOST is SessionLost:
            self._stop_owner()
        elif self._has_begun and self._block is None:
            return None  # code that cannot be cancelled may still rely on the lock, so only its TTL ends it
        return self._owner


class Lock(EphemeralKeys):
    """One acquisition of a lock: see `Client.lock`.

    async with db.lock("job") as lock:
        async with db.transaction() as tx:
            tx.require(lock)
            tx.put("report", "done")

    If the lock may be lost, the block is cancelled and raises LockLost. A block that ends without another exception
    raises it too, if the lock was lost by then. Without a block, use `acquire`, `check`, `wait_lost` and `release`.
    """

    _LOST = LockLost

    def __init__(
        self, db: KeyClient, name: str, ttl_ms: int, timeout_s: float | None, keyspace: str, value: Text = b""
    ) -> None:
        check_kind("name", name, str)
        if not 0 < len(name.encode()) <= NAME_BYTES_MAX:
            raise MalformedRequest(f"the name of a lock must have 1 to {NAME_BYTES_MAX} bytes")
        super().__init__(db, keyspace, ttl_ms, f"the lock {name!r}")
        if timeout_s is not None and not timeout_s >= 0:
            raise ValueError("timeout_s must be a number of seconds, or None")
        self._timeout_ns = NEVER_NS if timeout_s is None else int(min(timeout_s * SECOND_NS, NEVER_NS))
        id = secrets.token_hex(16).encode()
        self._contender = Contender(self._port, name, id, ttl_ms, as_bytes(value, "a value"))
        self._refresher = self._contender.holding

    @property
    def token(self) -> int:
        """A number of up to 53 bits, greater than that of every earlier holder of the lock; 0 until it is acquired."""
        return self._contender.token

    @property
    def is_held(self) -> bool:
        """Whether the lock is held, by this machine's clock."""
        return not self._why_ended()

    @property
    def remaining_s(self) -> float:
        """The seconds for which the lock is held even if no further refresh succeeds; 0 unless it is held."""
        return self._refresher.remaining_ns / SECOND_NS if self.is_held else 0.0

    async def acquire(self) -> None:
        """Wait for the lock. Raises LockTimeout. After an error or a cancellation, nothing is held or queued."""
        await self._begin()

    async def release(self) -> None:
        """Give up the lock, or the wait for it. This never fails: a lock that is not deleted expires.

        If another task runs a block under the lock, that is cancelled first.
        """
        await self._end()

    async def _take(self) -> None:
        deadline_ns, task, limit = uptime_ns() + self._timeout_ns, asyncio.current_task(), asyncio.timeout(None)

        def limit_request() -> None:
            if 0 < self._timeout_ns < NEVER_NS and asyncio.current_task() is task and not limit.expired():
                left_s = (deadline_ns - uptime_ns()) / SECOND_NS
                limit.reschedule(asyncio.get_running_loop().time() + max(left_s, REPLY_S))

        self._port.on_request = limit_request
        try:
            async with limit:
                limit_request()
                await super()._take()
                await self._contender.acquire(deadline_ns)
        except TimeoutError:
            if not limit.expired() or self._contender.is_blocked:
                raise self._contender.timeout() from None
            raise ShardUnavailable(f"the cluster has not answered in time for {self._what}; try again") from None
        finally:
            self._port.on_request = lambda: None

    async def _delete(self) -> None:
        await self._contender.leave()

    def _requirement(self) -> Body:
        """Return the read by which a transaction requires the lock."""
        self.check()
        return Body(keyspace=self._port.keyspace) | self._contender.requirement

    async def _explain_conflict(self) -> None:
        """Raise LockLost if the lock may be why a transaction was refused."""
        await self._contender.verify()
        self.check()


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader of an election: the `value` that it campaigned with, and the `token` of its lock."""

    value: bytes
    token: int

    @property
    def text(self) -> str:
        """The value decoded as UTF-8. Raises UnicodeDecodeError."""
        return self.value.decode()


class Election:
    """The choice of one leader among candidates: see `Client.election`. The leader holds the lock of the same name."""

    def __init__(self, db: KeyClient, name: str, ttl_ms: int, keyspace: str) -> None:
        self._db, self._name, self._ttl_ms, self._keyspace = db, name, ttl_ms, keyspace
        self._newest = Lock(db, name, ttl_ms, None, keyspace)  # this checks the arguments
        self._key = LockKeys.of(name).holder

    def campaign(self, value: Text, *, timeout_s: float | None = None) -> Lock:
        """Return the lock whose holder leads: `async with election.campaign(address) as lock`.

        Candidates lead in order of arrival, and observers see the leader's `value`.
        """
        self._newest = Lock(self._db, self._name, self._ttl_ms, timeout_s, self._keyspace, value)
        return self._newest

    async def resign(self) -> None:
        """End the newest campaign of this object, as `Lock.release` does. The end of its block does so too."""
        await self._newest.release()

    async def leader(self, *, timeout_s: float | None = None) -> Leader | None:
        """Return the leader, or None. A leader that has died is returned until its TTL ends."""
        get = TimeLimit(timeout_s).on(self._db.get)
        return _leader((await get(self._key, consistency="quorum", keyspace=self._keyspace)).value)

    async def observe(self) -> AsyncIterator[Leader | None]:
        """Yield the leader, and then each later one. None means that nobody leads. It waits out any outage."""
        known: Leader | bool | None = False
        while True:
            try:
                watch = await self._db.watch(key=self._key, values=True, keyspace=self._keyspace, timeout_s=None)
                change = watch.take()
                while True:
                    if (leader := _leader(change.value if change else None)) != known:
                        yield (known := leader)
                    change = await anext(watch)
            except BusKVError as error:
                if not (error.retriable or isinstance(error, CursorTooOld)):
                    raise
                await asyncio.sleep(PAUSE_MS / 1000)  # and begin again with the present leader


class KeySession(EphemeralKeys, Generic[Stored]):
    """Keys that live as long as the program does: see `Client.session`.

    async with db.session(10_000) as session:
        await session.put("services/mail/10.0.0.7", "up")

    The end of the block deletes the keys. If one of them may have expired, or someone else has changed it, the block
    is cancelled and raises SessionLost. Without a block, use `open`, `check`, `wait_lost` and `close`.
    """

    _LOST = SessionLost

    def __init__(self, db: KeyClient, ttl_ms: int, keyspace: str, encode: Callable[[Text, Stored], bytes]) -> None:
        super().__init__(db, keyspace, ttl_ms, "the session")
        self._ttl_ms, self._encode = ttl_ms, encode
        self._refresher = Refresher(self._port, ttl_ms, SESSION_INTERVAL, phase=random.random())
        self._changing = asyncio.Lock()

    def _encoding(self, encode: Callable[[Text, Other], bytes]) -> KeySession[Other]:
        return KeySession(self._db, self._ttl_ms, self._port.keyspace, encode)

    @property
    def is_alive(self) -> bool:
        """Whether the session keeps its keys, by this machine's clock."""
        return not self._why_ended()

    async def open(self) -> None:
        """Begin the session, without keys."""
        await self._begin()

    async def close(self) -> None:
        """Delete the keys that nobody else has changed. This never fails: a key that is not deleted expires."""
        await self._end()

    async def put(
        self, key: Text, value: Stored, *, if_absent: bool = False, timeout_s: float | None = None
    ) -> Receipt:
        """Write a key, and keep it alive. This also refreshes the other keys, so write many with `put_many`.

        Raises SessionLost, or the errors of `Client.put`. After OutcomeUnknown the key may not be kept: put it again.
        """
        return (await self.put_many({key: value}, if_absent=if_absent, timeout_s=timeout_s))[0]

    async def put_many(
        self, items: Mapping[Key, Stored], *, if_absent: bool = False, timeout_s: float | None = None
    ) -> list[Receipt]:
        """Write keys as `put` does, not atomically. A session has at most 1,000 keys."""
        values = {as_key(key): self._encode(key, value) for key, value in items.items()}
        b.check_values([*values.values()], self._db.sizes.value)
        return await self._change(values, as_condition(b.LEFT_OUT, if_absent=if_absent), [], timeout_s)

    async def delete(self, key: Text, *, timeout_s: float | None = None) -> None:
        """Delete a key of the session. Other keys are left alone. After an error, the key expires."""
        with suppress(PreconditionFailed):
            await self._change({}, b.LEFT_OUT, [as_key(key)], timeout_s)

    async def _change(
        self, values: dict[bytes, bytes], condition: Condition, deleted: list[bytes], timeout_s: float | None
    ) -> list[Receipt]:
        async def change() -> Sequence[object]:
            try:
                self.check()
                if len(self._refresher.versions.keys() | values.keys()) > SESSION_KEYS_MAX:
                    raise MalformedRequest(f"a session has at most {SESSION_KEYS_MAX} keys: open another one")
                return await (self._refresher.put(values, condition) if values else self._refresher.delete(deleted))
            finally:
                self._changing.release()

        self.check()
        error: BusKVError = ShardUnavailable("an earlier change of the session has no reply yet; send it again")
        try:
            async with asyncio.timeout(TimeLimit(timeout_s, self._db.timeout_s).left_s):
                await self._changing.acquire()
                error = OutcomeUnknown("no reply came in time, and the session keeps trying; write the key again")
                # The session has to learn the new versions even if the caller stops waiting.
                outcomes = await asyncio.shield(change())
        except TimeoutError:
            raise error from None
        for outcome in outcomes:
            if isinstance(outcome, BusKVError):
                raise outcome.advising("write the key again") if isinstance(outcome, OutcomeUnknown) else outcome
        return [outcome for outcome in outcomes if isinstance(outcome, Receipt)]

    async def _delete(self) -> None:
        self._refresher.end("it was closed")
        async with self._changing:
            await self._refresher.delete([*self._refresher.versions])


def _leader(stored: bytes | None) -> Leader | None:
    return Leader(grant.value, grant.token) if (grant := Grant.decode(stored)) else None
