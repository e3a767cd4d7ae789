"""Transactions: what a program reads and writes, decided as one.

A transaction holds nothing while it runs. It keeps its writes to itself, remembers the version of every key that it has
read, and has all of it judged in one request: if a key has changed meanwhile, nothing happens.
"""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING, Any, Protocol, Self, TypeVar

from bus_kv.client.arguments import (
    as_bytes,
    as_condition,
    as_key,
    as_many,
    check_scope,
    check_whole,
)
from bus_kv.client.results import Entry
from bus_kv.errors import (
    BusKVError,
    Conflict,
    IndefiniteError,
    OutcomeUnknown,
    PreconditionFailed,
    ShardUnavailable,
    ValueTooLarge,
)
from bus_kv.knobs import TTL_MS_MAX
from bus_kv.protocol.batch import LEFT_OUT, check_values
from bus_kv.protocol.requests import CheckedTxn

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Iterable

    from bus_kv.client.arguments import Text
    from bus_kv.client.key_locks import KeyLocks
    from bus_kv.protocol.batch import Condition
    from bus_kv.protocol.sizes import Sizes

Result = TypeVar("Result")


class Database(Protocol):
    """What a transaction needs of the client."""

    sizes: Sizes
    key_locks: KeyLocks

    async def get_many(
        self, keys: Iterable[Text], *, consistency: str | None = None, keyspace: str = "default"
    ) -> list[Entry]: ...

    async def call(
        self, verb: str, fields: dict[str, Any], *, node: str = ""
    ) -> dict[str, Any]: ...

    def new_request_id(self) -> str: ...

    async def select_replica_nodes(self, count: int) -> list[str]: ...

    def leave_transaction(
        self, keyspace: str, operations: list[dict[str, Any]], request_id: str
    ) -> None: ...


UNCOMMITTED = (0, 0)
"""The version of what a transaction has written itself."""
_PAUSE_S, _PAUSE_S_MAX = 0.002, 0.25
_NODES_MAX = 3
"""A large transaction is sent to so many nodes, one after the other, until one answers."""
_ITEM_BYTES = 256
"""What a read or an operation takes in a message beside its key and value, at most."""


class Transaction:
    """async with db.transaction() as tx:
        amount = int((await tx.get("alice")).text)
        tx.put("alice", str(amount - 1))

    It is committed when the block ends, and given up if that raises. Commit raises Conflict if a key has changed that
    was read, or is not as a write asks for: then nothing has happened. `Client.run` repeats it. After OutcomeUnknown,
    `commit` may be called again: it asks for the outcome.
    """

    def __init__(self, db: Database, keyspace: str) -> None:
        self._db, self._keyspace = db, keyspace
        self._read: dict[tuple[str, bytes], Entry] = {}
        self._written: dict[tuple[str, bytes], Entry] = {}
        """By keyspace and key."""
        self._operations: list[dict[str, Any]] = []
        self._newest: dict[tuple[str, bytes], dict[str, Any]] = {}
        """The last operation on each key."""
        self._request_id = ""
        """Of the commit."""
        self.is_over = self.may_be_committed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            self.rollback()
        elif not self.is_over:
            await self.commit()

    # ---- what it does ----

    async def get(self, key: Text, *, keyspace: str | None = None) -> Entry:
        """Read a key. What the transaction has written itself has version (0, 0).

        `keyspace`, here and below: another one than that of the transaction.
        """
        return (await self.get_many([key], keyspace=keyspace))[0]

    async def get_many(self, keys: Iterable[Text], *, keyspace: str | None = None) -> list[Entry]:
        """Read many keys; entries in order."""
        self._check()
        keyspace = keyspace or self._keyspace
        places = [(keyspace, as_key(key)) for key in as_many(keys)]
        missing = [*dict.fromkeys(p for p in places if p not in self._written | self._read)]
        if missing:
            entries = await self._db.get_many(
                [key for _, key in missing], consistency="quorum", keyspace=keyspace
            )
            # A read of another task may have come first.
            self._read = dict(zip(missing, entries, strict=True)) | self._read
        return [self._written.get(place) or self._read[place] for place in places]

    def put(
        self, key: Text, value: Text, *, ttl_ms: int | None = None,
        if_version: Condition = LEFT_OUT, keyspace: str | None = None,
    ) -> None:  # fmt: skip
        """Write a key, at the commit. `if_version` as in `Client.put`; a key that was read is checked in any case."""
        encoded = as_bytes(value, "a value")
        check_values([encoded], self._db.sizes.value)
        fields: dict[str, Any] = {"value": encoded}
        if ttl_ms is not None:
            check_whole("ttl_ms", ttl_ms, 1, TTL_MS_MAX)
            fields["ttl_ms"] = ttl_ms
        self._write("put", Entry(as_key(key), encoded, UNCOMMITTED), if_version, keyspace, fields)

    def delete(
        self, key: Text, *, if_version: Condition = LEFT_OUT, keyspace: str | None = None
    ) -> None:
        """Delete a key, at the commit."""
        self._write("delete", Entry(as_key(key), None, None), if_version, keyspace, {})

    def _write(
        self, op: str, entry: Entry, if_version: Condition, keyspace: str | None,
        fields: dict[str, Any],
    ) -> None:  # fmt: skip
        self._check()
        keyspace = self._keyspace if keyspace is None else keyspace
        check_scope(keyspace, None)
        place, condition = (keyspace, entry.key), as_condition(if_version)
        operation = {"op": op, "key": entry.key, **self._named(keyspace), **fields}
        former = self._newest.get(place)
        is_own = former is not None and condition == UNCOMMITTED
        if condition is not LEFT_OUT and not is_own:
            operation["if_version"] = condition and [*condition]
        self._written[place] = entry
        if former is None or "if_version" in operation:
            self._operations.append(operation)
            self._newest[place] = operation
            return
        # It takes the place of the former one, under the same condition.
        operation |= {name: former[name] for name in ("if_version",) if name in former}
        former.clear()
        former.update(operation)

    def _named(self, keyspace: str) -> dict[str, Any]:
        """What a read or an operation says of its keyspace."""
        return {} if keyspace == self._keyspace else {"keyspace": keyspace}

    @property
    def places(self) -> set[tuple[str, bytes]]:
        """Keyspace and key of all that it has read or written."""
        return {*self._read, *self._written}

    # ---- its end ----

    async def commit(self) -> None:
        """Have it happen, as a whole. Raises Conflict when it cannot; the block may be run again then."""
        was_open = self.may_be_committed and not self.is_over
        if not was_open:
            self._check()
        self.is_over = self.may_be_committed = True
        self._request_id = self._request_id or self._db.new_request_id()
        try:
            if self._operations or len(self._read) > 1:
                await self._judge(self._operations, self._request_id)
        except BusKVError as failure:
            # After an attempt of unknown outcome only a judgement is the outcome.
            is_known = failure.is_judged if was_open else failure.definite
            self.is_over, self.may_be_committed = is_known, not is_known
            if is_known or not failure.definite:
                raise
            raise OutcomeUnknown(
                f"an earlier attempt may have committed it ({failure.message})",
                retriable=failure.retriable, request_id=self._request_id,
            ) from failure  # fmt: skip

    async def validate(self) -> None:
        """Raises Conflict if what was read is not the newest any more."""
        if self._read:
            await self._judge([], self._db.new_request_id())

    async def _judge(self, operations: list[dict[str, Any]], request_id: str) -> None:
        reads = [
            {"key": key, "version": entry.version, **self._named(keyspace)}
            for (keyspace, key), entry in self._read.items()
        ]
        await _send(self._db, self._keyspace, reads, operations, request_id)

    def rollback(self) -> None:
        """Forget it: nothing has happened, unless `commit` was called."""
        self.is_over = True

    def _check(self) -> None:
        if self.is_over or self.may_be_committed:
            raise PreconditionFailed("the transaction is over: begin another one")


async def run_in_transaction(
    db: Database, work: Callable[[Transaction], Awaitable[Result]], keyspace: str, timeout_s: float
) -> Result:
    """Run `work` in a transaction, again after each Conflict."""
    contended: Collection[tuple[str, bytes]] = ()
    patience = _Patience(timeout_s)
    while True:
        tx = Transaction(db, keyspace)
        try:
            async with db.key_locks.hold(contended, patience.left_s):
                return await _run_once(tx, work, patience)
        except Conflict:
            if tx.may_be_committed or not await patience.wait():
                raise
        finally:
            tx.rollback()
        contended = tx.places


async def _run_once(
    tx: Transaction, work: Callable[[Transaction], Awaitable[Result]], patience: _Patience
) -> Result:
    try:
        result = await work(tx)
    except Conflict:
        raise
    except Exception:
        if not (tx.is_over or tx.may_be_committed):
            # It may be due to values that never were there together: then it is run again.
            await tx.validate()
        raise
    while not tx.is_over:
        try:
            await tx.commit()
        except OutcomeUnknown as unknown:
            if not (unknown.retriable and await patience.wait()):
                raise
    return result


async def read_at_once(
    db: Database, keys: list[bytes], keyspace: str, timeout_s: float
) -> list[Entry]:
    """Read keys as they were at one moment."""
    patience, fits = _Patience(timeout_s), len(keys) <= db.sizes.operations
    fields = {"ops": [{"op": "get", "key": key} for key in keys], "keyspace": keyspace}
    while True:
        try:
            if fits:
                reply = await db.call("txn", fields)
                return [Entry.from_wire(result) for result in reply["results"]]
            transaction = Transaction(db, keyspace)
            entries = await transaction.get_many(keys)
            await transaction.validate()
            return entries
        except Conflict:
            if not await patience.wait():
                raise
        except ValueTooLarge:
            if not fits:
                raise
            fits = False  # the values do not fit into one answer


class _Patience:
    """Longer and longer pauses until the time is over."""

    def __init__(self, timeout_s: float) -> None:
        self._end_s = asyncio.get_running_loop().time() + timeout_s
        self._pause_s = _PAUSE_S

    @property
    def left_s(self) -> float:
        return self._end_s - asyncio.get_running_loop().time()

    async def wait(self) -> bool:
        """Pause before the next attempt. False: there is no time for one."""
        pause_s = random.uniform(0, self._pause_s)
        self._pause_s = min(2 * self._pause_s, _PAUSE_S_MAX)
        if pause_s > self.left_s:
            return False
        await asyncio.sleep(pause_s)
        return True


# ---- how it travels ----


async def _send(
    db: Database, keyspace: str, reads: list[dict[str, Any]], operations: list[dict[str, Any]],
    request_id: str,
) -> None:  # fmt: skip
    """Have a transaction judged: in one message, or by one node that gets it in pieces."""
    pieces = [{**piece, "keyspace": keyspace} for piece in _pieces(reads, operations, db.sizes)]
    if len(pieces) == 1:
        await db.call("txn", CheckedTxn(pieces[0], request_id=request_id))
        return
    try:
        await _send_pieces(db, pieces, request_id)
    except (asyncio.CancelledError, IndefiniteError):
        db.leave_transaction(keyspace, operations, request_id)
        raise


async def _send_pieces(db: Database, pieces: list[dict[str, Any]], request_id: str) -> None:
    failure: BusKVError = ShardUnavailable("no node is up; see `bus-kv status`")
    for node in await db.select_replica_nodes(_NODES_MAX):
        try:
            for number, piece in enumerate(pieces, 1):
                named = {"request_id": request_id, "piece": [number, len(pieces)]}
                reply = await db.call("txn", {**piece, **named}, node=node)
            if "committed" in reply:
                return
            # It was restarted, or has waited for too long.
            error: BusKVError = ShardUnavailable(f"{node} has forgotten a part of the transaction")
        except BusKVError as refusal:
            error = refusal
        if failure.definite or error.is_judged:  # else an earlier node may have done it
            failure = error
        if not error.retriable:
            break
    raise failure


def _pieces(
    reads: list[dict[str, Any]], operations: list[dict[str, Any]], sizes: Sizes
) -> list[dict[str, Any]]:
    pieces: list[dict[str, Any]] = [{"reads": [], "ops": []}]
    room, count = sizes.message, 0
    for name, items in (("reads", reads), ("ops", operations)):
        for item in items:
            size = len(item["key"]) + len(item.get("value", b"")) + _ITEM_BYTES
            if room < size or count == sizes.operations:
                pieces.append({"reads": [], "ops": []})
                room, count = sizes.message, 0
            pieces[-1][name].append(item)
            room, count = room - size, count + 1
    return pieces
