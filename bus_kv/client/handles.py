"""What a handle adds to the client's methods: its keyspace, and the conversion of values (bus_kv/DESIGN.md).

`KeyspaceHandle` in client.py lists the methods. `scoped` derives each from the client's, with its signature and
docstring. Only the methods that take values, and `delete`, are written out here.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import wraps
from inspect import isawaitable, iscoroutinefunction, signature
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypedDict, Unpack, overload

from typing_extensions import TypeVar

from bus_kv.client.arguments import Patterns, Text, as_key, as_patterns, check_scope
from bus_kv.client.locks import KeySession, Lock
from bus_kv.client.mirror import Mirror
from bus_kv.client.results import Entry, PastVersion, Receipt
from bus_kv.client.transactions import Backoff, Database, Result, Transaction, run_in_transaction
from bus_kv.client.values import ValueType
from bus_kv.client.watch import Watch
from bus_kv.errors import Conflict, OutcomeUnknown, PreconditionFailed, ValueMismatch
from bus_kv.protocol.batch import LEFT_OUT, Condition

V = TypeVar("V")
"""The type of the values that a handle returns."""
W = TypeVar("W", default=V)
"""The type of those that it takes. It differs only for `bytes`, whose handle takes `str` too."""
P = ParamSpec("P")
Stored = TypeVar("Stored")
Handle = TypeVar("Handle")


class WriteOptions(TypedDict, total=False):
    consistency: str | None
    timeout_s: float | None
    ttl_ms: int | None


class PutOptions(WriteOptions, total=False):
    if_absent: bool
    if_version: Condition
    request_id: str | None
    expires_at: int | None
    previous: bool


class DeleteOptions(TypedDict, total=False):
    consistency: str | None
    timeout_s: float | None
    if_version: Condition
    request_id: str | None
    previous: bool


class PutManyOptions(WriteOptions, total=False):
    expires_at: Mapping[Any, int] | None
    if_absent: bool


class BatchOptions(TypedDict, total=False):
    atomic: bool
    consistency: str | None
    timeout_s: float | None
    request_id: str | None


class HandleClient(Database, Protocol):
    """The methods of `Client` that the written-out methods use."""

    async def put(self, key: Text, value: Text, *, keyspace: str, **options: Unpack[PutOptions]) -> Receipt: ...

    async def delete(self, key: Text, *, keyspace: str, **options: Unpack[DeleteOptions]) -> Receipt: ...

    async def put_many(
        self, items: Iterable[tuple[Text, Text]], *, keyspace: str, **options: Unpack[PutManyOptions]
    ) -> list[Receipt]: ...

    async def batch(
        self, operations: Sequence[dict[str, Any]], *, keyspace: str, **options: Unpack[BatchOptions]
    ) -> list[dict[str, Any]]: ...

    def history(
        self, key: Text, *, limit: int | None, keyspace: str, timeout_s: float | None = None
    ) -> AsyncIterator[PastVersion]: ...

    def watch(
        self,
        prefix: Text | None,
        *,
        match: Patterns | None,
        since: str | None,
        values: bool,
        keys_only: bool,
        keyspace: str,
    ) -> Watch: ...


class HandleBase(Generic[V, W]):
    name: str
    """The name of the keyspace."""

    def __init__(self, db: HandleClient, name: str, kind: type[V]) -> None:
        check_scope(name, None)
        self._db, self.name, self._type = db, name, ValueType(kind)

    async def put(self, key: Text, value: W, **options: Unpack[PutOptions]) -> Receipt[V]:
        """Write a key as `Client.put` does. Raises ValueMismatch, and writes nothing, if the value does not fit."""
        receipt = await self._db.put(key, self._type.encode(key, value), keyspace=self.name, **options)
        return self._type.receipt(receipt, key)

    async def delete(self, key: Text, **options: Unpack[DeleteOptions]) -> Receipt[V]:
        """Delete a key as `Client.delete` does."""
        return self._type.receipt(await self._db.delete(key, keyspace=self.name, **options), key)

    async def put_many(
        self, items: Mapping[Any, W] | Iterable[tuple[Text, W]], **options: Unpack[PutManyOptions]
    ) -> list[Receipt]:
        """Write keys as `Client.put_many` does. Raises ValueMismatch, and writes nothing, if a value does not fit."""
        pairs = items.items() if isinstance(items, Mapping) else items
        encoded = [(key, self._type.encode(key, value)) for key, value in pairs]
        return await self._db.put_many(encoded, keyspace=self.name, **options)

    async def update(
        self,
        key: Text,
        function: Callable[[V | None], W | Awaitable[W]],
        *,
        ttl_ms: int | None = None,
        timeout_s: float | None = None,
    ) -> V:
        """Replace a key's value by `function(value)` atomically, and return the new value. An absent key gives None.

        `function` may be async. It runs again if the key has changed meanwhile, so it should have no side effects.
        If it raises, nothing is written. Without `ttl_ms`, the key keeps the expiry time that it had when it was read.
        Stored fields that the type lacks are kept, unless the function removes the object that has them.

        Raises Conflict after `timeout_s` seconds of retries. After OutcomeUnknown the update may have been applied.
        """
        name, backoff = as_key(key), Backoff(timeout_s, self._db.timeout_s)
        places = [(self.name, name)]
        async with self._db.key_locks.hold(places, backoff.left_s) as turn:
            while True:
                (entry,) = await self._db.get_many(
                    [name], consistency="quorum", keyspace=self.name, timeout_s=backoff.request_s()
                )
                value, merge = self._type.decode_for_update(name, entry.value)
                result = function(value)
                stored = self._type.encode(name, await result if isawaitable(result) else result, merge)
                options = PutOptions(if_version=entry.version, ttl_ms=ttl_ms, timeout_s=backoff.request_s())
                options["expires_at"] = entry.expires_at if ttl_ms is None else None
                try:
                    with suppress(PreconditionFailed):
                        await self._db.put(name, stored, keyspace=self.name, **options)
                        turn.note(places, is_lost=False)
                        return self._type.decode(name, stored)
                except OutcomeUnknown as error:
                    raise error.advising("read the key to learn whether it was updated") from None
                turn.note(places, is_lost=True)
                if not await backoff.wait():
                    raise Conflict(f"the key kept changing for {backoff.timeout_s:g} s; update it again")
                await turn.wait(places)

    def history(
        self, key: Text, *, limit: int | None = None, timeout_s: float | None = None
    ) -> AsyncIterator[PastVersion[V]]:
        """Iterate over the retained writes of a key, as `Client.history` does."""
        name = as_key(key)
        versions = self._db.history(name, limit=limit, keyspace=self.name, timeout_s=timeout_s)
        return (self._type.past(past, name) async for past in versions)

    def mirror(
        self, prefix: Text | None = None, *, match: Patterns | None = None, sync_interval_s: float = 5.0
    ) -> Mirror[V]:
        """Keep the keys with a prefix (default: all) in memory: `async with orders.mirror("eu.") as eu:`.

        `match` keeps the keys of some patterns instead, as in `Client.scan`: `orders.mirror(match="*.*.open")`.

        The mirror calls its `sync` every `sync_interval_s` seconds. So its `stale_s` stays near or below that time
        while the cluster works.
        """
        patterns = as_patterns(match)  # an iterator would last for only one watch

        def watch(since: str | None, *, values: bool, keys_only: bool) -> Watch:
            return self._db.watch(
                prefix, match=patterns, since=since, values=values, keys_only=keys_only, keyspace=self.name
            )

        return Mirror(watch, self._type.decode, sync_interval_s, self._db.timeout_s)

    async def batch(
        self, operations: Sequence[dict[str, Any]], **options: Unpack[BatchOptions]
    ) -> list[dict[str, Any]]:
        """Send operations as `Client.batch` does. The `value` of a put, and in the result of a get, has the type.

        A get whose value does not fit has the `code` VALUE_MISMATCH. The `previous` of a write is the stored bytes.
        """
        encoded = [*operations]
        for i, op in enumerate(encoded):
            if isinstance(op, dict) and "key" in op and "value" in op:
                encoded[i] = op | {"value": self._type.encode(op["key"], op["value"])}
        results = await self._db.batch(encoded, keyspace=self.name, **options)
        for i, result in enumerate(results):
            if "key" in result and "value" in result:
                try:
                    result["value"] = self._type.decode(result["key"], result["value"])
                except ValueMismatch as error:
                    results[i] = {**error.to_body()}
        return results

    def transaction(self, *, timeout_s: float | None = None) -> HandleTransaction[V, W]:
        """Begin a transaction: `async with orders.transaction() as tx`."""
        return self.within(Transaction(self._db, self.name, lambda: timeout_s))

    async def run(
        self, work: Callable[[HandleTransaction[V, W]], Awaitable[Result]], *, timeout_s: float | None = None
    ) -> Result:
        """Run `await work(tx)` in a transaction, as `Client.run` does."""
        return await run_in_transaction(self._db, lambda tx: work(self.within(tx)), self.name, timeout_s)

    def within(self, tx: Transaction | HandleTransaction[Any, Any]) -> HandleTransaction[V, W]:
        """Return this keyspace as a part of a transaction, which may have begun in another keyspace."""
        return HandleTransaction(tx if isinstance(tx, Transaction) else tx.whole, self.name, self._type)


class HandleTransaction(Generic[V, W]):
    """A `Transaction` as a handle sees it: its methods use the handle's keyspace and type.

    `whole` is the transaction itself. `commit`, `rollback` and the end of an `async with` apply to all of it.
    """

    def __init__(self, whole: Transaction, keyspace: str, kind: ValueType[V]) -> None:
        self.whole, self._keyspace, self._type = whole, keyspace, kind

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self.whole.__aexit__(kind)

    async def get(self, key: Text, *, timeout_s: float | None = None) -> Entry[V]:
        return self._type.entry(await self.whole.get(key, keyspace=self._keyspace, timeout_s=timeout_s))

    async def get_many(self, keys: Iterable[Text], *, timeout_s: float | None = None) -> list[Entry[V]]:
        return [*map(self._type.entry, await self.whole.get_many(keys, keyspace=self._keyspace, timeout_s=timeout_s))]

    def put(self, key: Text, value: W, *, ttl_ms: int | None = None, if_version: Condition = LEFT_OUT) -> None:
        stored = self._type.encode(key, value)
        self.whole.put(key, stored, ttl_ms=ttl_ms, if_version=if_version, keyspace=self._keyspace)

    def delete(self, key: Text, *, if_version: Condition = LEFT_OUT) -> None:
        self.whole.delete(key, if_version=if_version, keyspace=self._keyspace)

    def require(self, lock: Lock) -> None:
        self.whole.require(lock)

    async def commit(self, *, timeout_s: float | None = None) -> None:
        await self.whole.commit(timeout_s=timeout_s)

    def rollback(self) -> None:
        self.whole.rollback()


# ---- methods that are derived from the client's ----


@overload
def scoped(method: Callable[Concatenate[Any, P], Result]) -> Callable[Concatenate[Any, P], Result]: ...
@overload
def scoped(
    method: Callable[Concatenate[Any, P], Stored], convert: Callable[[Handle, Stored], Result]
) -> Callable[Concatenate[Handle, P], Result]: ...


def scoped(method: Callable[..., Any], convert: Callable[[Any, Any], Any] | None = None) -> Callable[..., Any]:
    """Return a method of the client as a method of a handle. `convert` decodes the values in what the method returns.

    Types cannot remove a keyword from a signature. So mypy accepts `keyspace=` here, and the call raises TypeError.
    """

    @wraps(method)
    def call(self: HandleBase[Any], *arguments: object, **options: object) -> object:
        if "keyspace" in options:
            raise TypeError(f"this handle is for the keyspace {self.name}: leave out keyspace=")
        result = method(self._db, *arguments, keyspace=self.name, **options)
        return result if convert is None else convert(self, result)

    @wraps(method)
    async def call_later(self: HandleBase[Any], *arguments: object, **options: object) -> object:
        """A task that is cancelled before it starts would leave the client's coroutine unawaited otherwise."""
        result = call(self, *arguments, **options)
        assert isawaitable(result)
        return await result

    derived: Any = call_later if iscoroutinefunction(method) else call
    original = signature(method)
    derived.__signature__ = original.replace(parameters=[p for n, p in original.parameters.items() if n != "keyspace"])
    return derived  # type: ignore[no-any-return]


async def typed_entry(handle: HandleBase[V, Any], entry: Awaitable[Entry]) -> Entry[V]:
    return handle._type.entry(await entry)


async def typed_entries(handle: HandleBase[V, Any], entries: Awaitable[list[Entry]]) -> list[Entry[V]]:
    return [*map(handle._type.entry, await entries)]


def typed_scan(handle: HandleBase[V, Any], entries: AsyncIterator[Entry]) -> AsyncIterator[Entry[V]]:
    return (handle._type.entry(entry) async for entry in entries)


def typed_session(handle: HandleBase[V, W], session: KeySession) -> KeySession[W]:
    return session._encoding(handle._type.encode)


def typed_watch(handle: HandleBase[V, Any], watch: Watch) -> Watch[V]:
    return watch.converting(handle._type.change)
