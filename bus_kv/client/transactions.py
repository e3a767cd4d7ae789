"""Optimistic transactions.

A transaction takes no locks in the cluster while it runs. It buffers its writes and records the version of each key
that it reads. The commit sends both, and is refused if one of these keys has changed.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Protocol, Self, TypeVar

from bus_kv.client.arguments import Text, as_bytes, as_condition, as_key, as_many, as_timeout, check_scope, check_whole
from bus_kv.client.contention import KeyLocks, Place, Turn
from bus_kv.client.locks import Lock
from bus_kv.client.queries import PIECE, TXN, TimeLimit
from bus_kv.client.results import Entry
from bus_kv.errors import (
    BusKVError,
    Conflict,
    IndefiniteError,
    LockLost,
    OutcomeUnknown,
    PreconditionFailed,
    ShardUnavailable,
    ValueTooLarge,
)
from bus_kv.knobs import TTL_MS_MAX
from bus_kv.protocol.batch import LEFT_OUT, Condition, Sizes, check_values
from bus_kv.protocol.requests import Body, CheckedTxn, given

Result = TypeVar("Result")


class Database(Protocol):
    """The methods of `Client` that transactions use."""

    sizes: Sizes
    key_locks: KeyLocks
    timeout_s: float | None

    async def get_many(
        self,
        keys: Iterable[Text],
        *,
        consistency: str | None = None,
        keyspace: str = "default",
        timeout_s: float | None = None,
    ) -> list[Entry]: ...

    async def call(
        self, verb: str, fields: dict[str, object], *, node: str = "", timeout_s: float | None = None
    ) -> object: ...

    def new_request_id(self) -> str: ...

    async def select_replica_nodes(self, count: int, *, timeout_s: float | None = None) -> list[str]: ...

    def leave_transaction(self, keyspace: str, operations: list[Body], request_id: str) -> None: ...


UNCOMMITTED = (0, 0)
"""The version reported for a transaction's own writes."""
_PAUSE_S, _PAUSE_S_MAX = 0.002, 0.25
_RETRIES_S, _LAST_REQUEST_S = 10.0, 1.0
_NODES_MAX = 3
"""Number of gateways to try for a transaction that is sent in pieces."""
_ITEM_BYTES = 256
"""Upper bound of the encoded size of a read or operation, excluding key and value."""


class Transaction:
    """A serializable transaction.

    async with db.transaction() as tx:
        amount = int((await tx.get("alice")).text)
        tx.put("alice", str(amount - 1))

    The transaction commits when the block ends, and rolls back if the block raises. The commit raises Conflict and
    applies nothing if a key has changed since it was read, or if an `if_version` does not hold. `Client.run` retries
    in that case. After OutcomeUnknown, call `commit` again to learn the outcome.

    A method's `keyspace` overrides that of the transaction. A finished transaction raises PreconditionFailed.
    """

    def __init__(
        self,
        db: Database,
        keyspace: str,
        timeout_s: Callable[[], float | None] = lambda: None,
        turn: Turn | None = None,
    ) -> None:
        """`timeout_s` returns the default limit of a call that begins now."""
        self._db, self._keyspace, self._timeout_s, self._turn = db, keyspace, timeout_s, turn
        self._read: dict[Place, Entry] = {}
        self._operations: list[Body] = []
        self._newest: dict[Place, int] = {}
        """The index of the last operation on each key."""
        self._required: dict[Lock, Body] = {}
        self._request_id, self._pid = "", os.getpid()
        self.is_over = self.may_be_committed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            self.rollback()
        elif not self.is_over:
            await self.commit()

    async def get(self, key: Text, *, keyspace: str | None = None, timeout_s: float | None = None) -> Entry:
        """Read a key at QUORUM. Reads are repeatable, and see the transaction's own writes with version (0, 0)."""
        return (await self.get_many([key], keyspace=keyspace, timeout_s=timeout_s))[0]

    async def get_many(
        self, keys: Iterable[Text], *, keyspace: str | None = None, timeout_s: float | None = None
    ) -> list[Entry]:
        """Read keys like `get`, and return their entries in order."""
        self._check_open()
        keyspace = keyspace or self._keyspace
        places = [(keyspace, as_key(key)) for key in as_many(keys)]
        if missing := [p[1] for p in dict.fromkeys(places) if p not in self._newest and p not in self._read]:
            if self._turn is not None:
                await self._turn.before_read(places)
            get_many = self._limit(timeout_s).on(self._db.get_many)
            for entry in await get_many(missing, consistency="quorum", keyspace=keyspace):
                # If another task has read a key meanwhile, keep that earlier result.
                self._read.setdefault((keyspace, entry.key), entry)
        return [*map(self._entry_at, places)]

    def _limit(self, timeout_s: float | None) -> TimeLimit:
        return TimeLimit(self._timeout_s() if timeout_s is None else timeout_s, self._db.timeout_s)

    def _entry_at(self, place: Place) -> Entry:
        if place not in self._newest:
            return self._read[place]
        own = self._operations[self._newest[place]]
        return Entry(own["key"], own.get("value"), UNCOMMITTED if "value" in own else None)

    def put(
        self,
        key: Text,
        value: Text,
        *,
        ttl_ms: int | None = None,
        if_version: Condition = LEFT_OUT,
        keyspace: str | None = None,
    ) -> None:
        """Buffer a put. Options and limits are as in `Client.put`. A key that was read needs no `if_version`."""
        encoded = as_bytes(value, "a value")
        if len(encoded) > self._db.sizes.value:
            check_values([encoded], self._db.sizes.value)
        operation: Body = {"op": "put", "key": as_key(key), "value": encoded}
        if ttl_ms is not None:
            check_whole("ttl_ms", ttl_ms, 1, TTL_MS_MAX)
            operation["ttl_ms"] = ttl_ms
        self._write(operation, if_version, keyspace)

    def delete(self, key: Text, *, if_version: Condition = LEFT_OUT, keyspace: str | None = None) -> None:
        """Buffer a delete."""
        self._write({"op": "delete", "key": as_key(key)}, if_version, keyspace)

    def require(self, lock: Lock) -> None:
        """Commit only while this lock is held. The cluster checks that with the commit, so it relies on no clock.

        Otherwise this call or the commit raises LockLost, and `Client.run` does not retry. The commit is at QUORUM.
        """
        self._check_open()
        if not isinstance(lock, Lock):
            raise TypeError(f"require takes the result of db.lock(), not {type(lock).__name__}")
        self._required[lock] = lock._requirement()

    def _write(self, operation: Body, if_version: Condition, keyspace: str | None) -> None:
        self._check_open()
        if keyspace is not None and keyspace != self._keyspace:
            check_scope(keyspace, None)
            operation["keyspace"] = keyspace
        place = (keyspace or self._keyspace, operation["key"])
        former = self._newest.get(place)
        if if_version is not LEFT_OUT:
            condition = as_condition(if_version)
            if condition is not LEFT_OUT and (former is None or condition != UNCOMMITTED):
                operation["if_version"] = condition
        if former is None or "if_version" in operation:
            self._newest[place] = len(self._operations)
            self._operations.append(operation)
            return
        # Replace the earlier operation on this key, but keep its condition.
        if "if_version" in self._operations[former]:
            operation["if_version"] = self._operations[former]["if_version"]
        self._operations[former] = operation

    @property
    def places(self) -> set[Place]:
        """The (keyspace, key) pairs that were read or written."""
        return {*self._read, *self._newest}

    @property
    def _updated(self) -> set[Place]:
        return self._read.keys() & self._newest.keys()

    @property
    def _may_never_commit(self) -> bool:
        """Whether it has a condition that does not come from its reads, so that a retry may not help."""
        versions = {entry.version for entry in self._read.values()}
        return any("if_version" in own and own["if_version"] not in versions for own in self._operations)

    async def commit(self, *, timeout_s: float | None = None) -> None:
        """Apply all writes atomically. Raises Conflict if none was applied, or OutcomeUnknown."""
        if self._pid != os.getpid():
            raise PreconditionFailed("the transaction has begun before a fork, so only the parent can commit it")
        is_retry, limit = self.may_be_committed and not self.is_over, self._limit(timeout_s)
        if not is_retry:
            self._check_open()
            for lock in self._required:
                lock.check()
        self.is_over = self.may_be_committed = True
        self._request_id = self._request_id or self._db.new_request_id()
        try:
            if self._operations or self._required or len(self._read) > 1:
                await self._send(self._operations, self._request_id, limit)
        except BusKVError as failure:
            # After an attempt of unknown outcome only a final refusal is definite (C5).
            is_known = failure.is_final if is_retry else failure.definite
            self.is_over, self.may_be_committed = is_known, not is_known
            if is_known or not (failure.definite or isinstance(failure, OutcomeUnknown)):
                raise
            earlier = f"an earlier attempt may have committed it ({failure.message})"
            unknown = OutcomeUnknown(
                earlier if failure.definite else failure.message,
                retriable=failure.retriable,
                request_id=self._request_id,
            )
            raise unknown.advising("call commit() again to learn the outcome") from failure

    async def validate(self) -> None:
        """Raise Conflict if a key has changed since it was read."""
        if self._read:
            await self._send([], self._db.new_request_id(), self._limit(None))

    async def _send(self, operations: list[Body], request_id: str, limit: TimeLimit) -> None:
        """Send the read set and these writes in one message, or in pieces to a single gateway."""
        db, keyspace, reads = self._db, self._keyspace, list[Body]()
        for (own, key), entry in self._read.items():
            read: Body = {"key": key, "version": entry.version}
            reads.append(read if own == keyspace else {**read, "keyspace": own})
        pieces = _pieces(keyspace, request_id, [*reads, *self._required.values()], operations, db.sizes.shared)
        for piece in pieces if self._required else ():
            piece["consistency"] = "quorum"  # at ONE, a deposed primary could still know the old holder
        try:
            await (limit.on(db.call)("txn", pieces[0]) if len(pieces) == 1 else _send_pieces(db, pieces, limit))
        except (asyncio.CancelledError, IndefiniteError):
            if len(pieces) > 1:
                db.leave_transaction(keyspace, operations, request_id)
            raise
        except Conflict as conflict:
            for lock in self._required if conflict.is_final else ():
                with suppress(TimeoutError):
                    async with asyncio.timeout(limit.left_s):
                        await lock._explain_conflict()
            raise

    def rollback(self) -> None:
        """Discard the buffered writes. This does not undo an earlier `commit`."""
        self.is_over = True

    def _check_open(self) -> None:
        if self.is_over or self.may_be_committed:
            raise PreconditionFailed("the transaction has ended: begin a new one")


async def run_in_transaction(
    db: Database, work: Callable[[Transaction], Awaitable[Result]], keyspace: str, timeout_s: float | None
) -> Result:
    """Run `work` in a transaction. Retry after each Conflict until the timeout."""
    backoff = Backoff(timeout_s, db.timeout_s)
    async with db.key_locks.hold((), backoff.left_s) as turn:
        while True:
            tx = Transaction(db, keyspace, backoff.request_s, turn)
            try:
                result = await _run_once(tx, work, backoff)
            except Conflict:
                if tx._may_never_commit:  # nobody should wait for it
                    turn.release()
                else:
                    turn.note(tx._updated, is_lost=True)
                if tx.may_be_committed or not await backoff.wait():
                    raise
            else:
                turn.note(tx._updated, is_lost=False)
                return result
            finally:
                tx.rollback()
            await turn.wait(tx.places)


async def _run_once(tx: Transaction, work: Callable[[Transaction], Awaitable[Result]], backoff: Backoff) -> Result:
    try:
        result = await work(tx)
    except (Conflict, LockLost, ShardUnavailable):
        raise
    except Exception:
        if not (tx.is_over or tx.may_be_committed):
            # Inconsistent reads may have caused the exception. If so, this raises Conflict and `work` is retried.
            await tx.validate()
        raise
    while not tx.is_over:
        try:
            await tx.commit()
        except OutcomeUnknown as unknown:
            if not (unknown.retriable and await backoff.wait()):
                advice = f"`bus-kv txns show {unknown.request_id}` tells whether it has committed"
                raise unknown.advising(advice) from None
    return result


async def read_snapshot(db: Database, keys: list[bytes], keyspace: str, timeout_s: float | None) -> list[Entry]:
    """Read keys at one point in time: in one request if they fit, otherwise by reading and then validating."""
    backoff, fits = Backoff(timeout_s, db.timeout_s), len(keys) <= db.sizes.shared.operations
    fields = given(ops=[Body(op="get", key=key) for key in keys], keyspace=keyspace)
    while True:
        try:
            if fits:
                call = TimeLimit(backoff.request_s()).on(db.call)
                return [*map(Entry.from_wire, (await TXN.send(call, fields))["results"])]
            transaction = Transaction(db, keyspace, backoff.request_s)
            entries = await transaction.get_many(keys)
            await transaction.validate()
            return entries
        except Conflict:
            if not await backoff.wait():
                raise
        except ValueTooLarge:
            if not fits:
                raise
            fits = False  # the values do not fit into one reply


class Backoff:
    """Exponential backoff with jitter and a deadline."""

    def __init__(self, timeout_s: float | None, default_s: float | None = None) -> None:
        """A timeout of 0 allows one attempt, whose requests have their default limits."""
        given_s = default_s if timeout_s is None else timeout_s and as_timeout(timeout_s)
        self.timeout_s = _RETRIES_S if given_s is None else given_s
        self._request_s_min = min(given_s / 2, _LAST_REQUEST_S) if given_s else None
        self._end_s = asyncio.get_running_loop().time() + self.timeout_s
        self._pause_s, self._woke_s = _PAUSE_S, asyncio.get_running_loop().time()

    @property
    def left_s(self) -> float:
        return self._end_s - asyncio.get_running_loop().time()

    def request_s(self) -> float | None:
        """Return the limit of a request that begins now. Without a minimum, contention would end in OutcomeUnknown."""
        return self._request_s_min and max(self.left_s, self._request_s_min)

    async def wait(self) -> bool:
        """Sleep before the next attempt. Return False if that would pass the deadline."""
        # The last attempt counts as a part of the pause, or slow attempts would get even fewer chances.
        now_s = asyncio.get_running_loop().time()
        self._woke_s = max(self._woke_s + random.uniform(0, self._pause_s), now_s)
        pause_s = self._woke_s - now_s
        self._pause_s = min(2 * self._pause_s, _PAUSE_S_MAX)
        if pause_s > self.left_s:
            return False
        await asyncio.sleep(pause_s)
        return True


# ---- transactions that exceed one message ----


async def _send_pieces(db: Database, pieces: list[CheckedTxn], limit: TimeLimit) -> None:
    failure: BusKVError = ShardUnavailable("no node is up; see `bus-kv status`")
    for node in await limit.on(db.select_replica_nodes)(_NODES_MAX):
        try:
            for number, piece in enumerate(pieces, 1):
                reply = await PIECE.send(limit.on(db.call), piece | given(piece=[number, len(pieces)]), node=node)
            if "committed" in reply:
                return
            # The node restarted, or the earlier pieces expired.
            error: BusKVError = ShardUnavailable(f"{node} has lost a piece of the transaction")
        except BusKVError as refusal:
            error = refusal
        if failure.definite or error.is_final:  # otherwise an earlier node may have committed
            failure = error
        if not error.retriable:
            break
    raise failure


def _pieces(
    keyspace: str, request_id: str, reads: list[Body], operations: list[Body], sizes: Sizes
) -> list[CheckedTxn]:
    pieces: list[CheckedTxn] = []
    room = count = 0
    for name, items in (("reads", reads), ("ops", operations)):
        for item in items:
            size = len(item["key"]) + len(item.get("value") or b"") + _ITEM_BYTES
            if room < size or count == sizes.operations:
                pieces.append(CheckedTxn(reads=[], ops=[], keyspace=keyspace, request_id=request_id))
                room, count = sizes.message, 0
            pieces[-1][name].append(item)
            room, count = room - size, count + 1
    return pieces
