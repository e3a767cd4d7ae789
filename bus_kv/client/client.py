"""The asyncio client.

A method validates its arguments, creates a future and passes it to the session as the operation's handle. The
session is a router (routing/router.py). It reports outcomes to `_complete` in base.py, which completes the futures.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import accumulate
from typing import Any, overload

from bus_kv.client import queries
from bus_kv.client.arguments import (
    Patterns,
    Text,
    as_bound,
    as_bytes,
    as_condition,
    as_key,
    as_many,
    check_kind,
    check_limit,
    check_scope,
    check_strategy,
    check_whole,
    with_bytes,
)
from bus_kv.client.base import BulkCall, ClientBase
from bus_kv.client.handles import (
    HandleBase,
    V,
    W,
    scoped,
    typed_entries,
    typed_entry,
    typed_scan,
    typed_session,
    typed_watch,
)
from bus_kv.client.locks import Election, KeySession, Lock
from bus_kv.client.queries import SqlParameters, TimeLimit
from bus_kv.client.results import Count, Entry, PastVersion, Receipt, Rows
from bus_kv.client.transactions import Result, Transaction, read_snapshot, run_in_transaction
from bus_kv.client.watch import Watch
from bus_kv.errors import BusKVError, MalformedRequest, OutcomeUnknown, PreconditionFailed, from_body
from bus_kv.knobs import SCAN_LIMIT_MAX, TTL_MS_MAX, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import LEFT_OUT, Condition
from bus_kv.protocol.codec import decode_body, encode_cbor, shaped
from bus_kv.protocol.operations import (
    KEY_VERBS,
    KIND_NAMES,
    RETURNS_PREVIOUS,
    VARIANTS,
    IncrArguments,
    kind_and_operand,
)
from bus_kv.protocol.replies import OperationResult
from bus_kv.protocol.requests import Body, given
from bus_kv.protocol.verbs import parse_request, parse_request_id
from bus_kv.runtime.connection import ConnectOptions

SLICE_OPERATIONS = 4000
SLICE_BYTES = 4 << 20
SLICES_MAX = 4
"""Bulk methods send slices, so that the cluster works on one while the client prepares the next."""


def connect(
    servers: str | Sequence[str] | None = None,
    *,
    name: str | None = None,
    root: str | None = None,
    timeout_s: float | None = None,
    options: ConnectOptions | None = None,
    knobs: Knobs | None = None,
    client_id: str | None = None,
    load_balance: str | None = None,
    **connection: Any,
) -> Client:
    """Return a client for the cluster on these NATS servers.

    Use `async with bus_kv.connect(url) as db:`, or `db = await bus_kv.connect(url)` and later `await db.close()`.
    `connection` takes the command line's options: creds, nkey, user, password, tls_ca, tls_cert, tls_key, js_domain
    and inbox_prefix. Defaults come from the `BUS_KV_*` environment variables. `client_id` must never be reused; the
    default is random. For `load_balance`, see the method `set_load_balance_strategy`.

    `timeout_s` limits the time to connect, and is the default for the `timeout_s` of each call: see `Client`.

    History, the oplog and the console show `name` with this client's writes, as in `checkout@11633c112452ce55`. It has
    1 to 31 letters, digits, `_`, `.` and `-`. Any number of clients may have the same name, and nothing verifies it.

    A user with the rights of one keyspace passes the `inbox_prefix` that `bus-kv permissions --keyspace` prints. The
    prefix names the keyspace. Calls for any other keyspace raise Forbidden.

    Raises ConnectionConfigError, CredentialsRefused or Forbidden at once, and BusUnreachable after `timeout_s` or 10 s.
    """
    check_strategy(load_balance)
    if not isinstance(knobs, Knobs | None):
        raise TypeError("for a timeout, pass timeout_s=SECONDS; for other settings, knobs=bus_kv.knobs.Knobs(NAME=…)")
    if options is None:
        nats = servers if servers is None or isinstance(servers, str) else ",".join(servers)
        flags = {"nats": nats, "root": root, **connection}
        options = ConnectOptions.load(config=None, env=os.environ, flags=flags)
    elif servers or root or connection:
        names = ", ".join(connection) or "servers and root"
        raise TypeError(f"`options` already specifies the connection: leave out {names}")
    if name is not None:
        if client_id is not None:
            raise TypeError("give `name` or `client_id`, not both: an id of the form <name>@<32 hex digits> has a name")
        check_kind("name", name, str)
        client_id = f"{name}@{secrets.token_hex(16)}"
        if not b.shown_name(client_id):
            raise MalformedRequest(f"name must have 1 to 31 letters, digits, _, . and -, not {name!r}")
        options = replace(options, name=options.name or name)
    return Client(options, knobs or Knobs(), client_id or secrets.token_hex(16), load_balance, timeout_s)


class Client(ClientBase):
    """A connection to a cluster. Any number of tasks on one event loop may share it; concurrent calls are batched.

    Keys and values are `bytes`, `bytearray` or `memoryview`, or `str` encoded as UTF-8. A key has 1 to 4,096 bytes. A
    value has up to `sizes.value` bytes, just under 1 MiB with a default NATS server. `consistency` is "one", "quorum"
    or "all", and defaults to the keyspace's level.

    An invalid argument raises TypeError or ValueError before anything is sent. Every other failure is a BusKVError.
    If its `definite` is False, as with OutcomeUnknown, the write may have been applied.

    `timeout_s` limits a call with all its retries, in seconds; in `scan`, `history`, `delete_prefix` and `clear` it
    limits each page. It defaults to that of `connect`. Without either, each request has 10 s, and SQL, pages and large
    transactions have more.
    At the timeout a call raises its last failure, usually ShardUnavailable, or OutcomeUnknown if a write was sent.
    """

    @overload
    def keyspace(self, name: str) -> KeyspaceHandle[bytes, Text]: ...
    @overload
    def keyspace(self, name: str, *, type: type[V]) -> KeyspaceHandle[V]: ...
    @overload
    def keyspace(self, name: str, *, type: object) -> KeyspaceHandle[Any]: ...

    def keyspace(self, name: str, *, type: Any = bytes) -> KeyspaceHandle[Any]:
        """Return a handle for the data of one keyspace. This sends nothing, and does not create the keyspace.

        With a `type`, values are stored as JSON. It may be a dataclass, a msgspec struct, a pydantic model, a
        TypedDict, dict, list, str or a number, or be composed of these, as `list[Order]` is.
        """
        return KeyspaceHandle(self, name, type)

    # ---- get and put ----

    async def get(
        self, key: Text, *, consistency: str | None = None, keyspace: str = "default", timeout_s: float | None = None
    ) -> Entry:
        """Read a key. If it does not exist, the entry's `found` is False. A read at "one" may be stale."""
        encoded = as_key(key)
        if consistency is not None or keyspace != "default":
            check_scope(keyspace, consistency)
        timeout_ns = 0 if timeout_s is None and self.timeout_s is None else self._timeout_ns(timeout_s)
        future: asyncio.Future[Entry] = self._new_future()
        trace = "" if self._tracer is None else self._start_span(future, "get", keyspace)
        self._session.get(encoded, future, self._request_turn(), keyspace, consistency, trace, timeout_ns)
        return await future

    async def put(
        self,
        key: Text,
        value: Text,
        *,
        consistency: str | None = None,
        ttl_ms: int | None = None,
        if_absent: bool = False,
        if_version: Condition = LEFT_OUT,
        keyspace: str = "default",
        request_id: str | None = None,
        expires_at: int | None = None,
        previous: bool = False,
        timeout_s: float | None = None,
    ) -> Receipt:
        """Write a key. With `ttl_ms`, the key expires after that many milliseconds.

        `expires_at` is an exact expiry time instead, like that of an entry. It cannot be combined with `request_id`.

        Raises PreconditionFailed if `if_absent` or `if_version` does not hold. `if_version` takes the `version` of
        an entry, so None requires the key to be absent.

        With `previous`, the receipt has the value that the put has replaced. Both values together may have
        `sizes.value` bytes. Beyond that, the put raises PreconditionFailed and writes nothing.

        Pass a `request_id` ("<client>:<number>") to repeat a write safely after OutcomeUnknown or a restart of the
        program. By default the cluster remembers it for one hour. The client's own retries do not need one.
        """
        condition: Condition = LEFT_OUT
        if if_version is not LEFT_OUT or if_absent is not False:
            condition = as_condition(if_version, if_absent=if_absent)
        name, encoded = as_key(key), as_bytes(value, "a value")
        if len(encoded) > self._value_bytes_max:
            await self._check_large(encoded, timeout_s)
        kind = b.PUT if previous is False else _with_previous("put", previous)
        return await self._write(
            kind, name, encoded, keyspace, consistency, condition, ttl_ms, request_id, timeout_s, expires_at
        )

    async def _write(
        self,
        kind: int,
        key: bytes,
        value: bytes | None,
        keyspace: str,
        consistency: str | None,
        condition: Condition,
        ttl_ms: int | None,
        request_id: str | None,
        timeout_s: float | None,
        expires_at: int | None = None,
        arguments: Body | None = None,
    ) -> Receipt:
        """`arguments` are the fields of the verb from which `value` was made, if it is the operand of a command."""
        if consistency is not None or keyspace != "default":
            check_scope(keyspace, consistency)
        if expires_at is not None:
            if ttl_ms is not None or request_id is not None:
                raise MalformedRequest("with expires_at, leave out ttl_ms and request_id")
            check_whole("expires_at", expires_at, 1, b.EXPIRES_AT_MAX)
            ttl_ms = -expires_at  # see expiry_ms
        elif ttl_ms is not None:
            check_whole("ttl_ms", ttl_ms, 1, TTL_MS_MAX)
        if request_id is not None:
            body = Body(key=key, keyspace=keyspace, consistency=consistency, ttl_ms=ttl_ms)
            body |= arguments or Body(value=value, previous=kind in RETURNS_PREVIOUS or None)
            return await self._write_with_id(request_id, kind, body, condition, timeout_s)
        timeout_ns = 0 if timeout_s is None and self.timeout_s is None else self._timeout_ns(timeout_s)
        future: asyncio.Future[Receipt] = self._new_future()
        trace = ""
        if self._tracer is not None:
            trace = self._start_span(future, KIND_NAMES[kind], keyspace)
        now_ns = self._request_turn()
        self._session.write(
            kind, key, value, future, now_ns, keyspace, consistency, condition, ttl_ms, trace, timeout_ns
        )
        try:
            return await future
        except asyncio.CancelledError:
            if future in self._waiting:
                self._session.cancel_write(future, keyspace, key)
            raise
        except OutcomeUnknown as error:
            if expires_at is None:
                raise
            raise error.advising("write the key again") from None

    async def _check_large(self, value: bytes, timeout_s: float | None) -> None:
        """Raise ValueTooLarge, unless a reload of the server has raised max_payload enough."""
        with suppress(TimeoutError):
            async with asyncio.timeout(TimeLimit(timeout_s, self.timeout_s).left_s):
                await self._bus.check_max_payload()
        b.check_values([value], self._value_bytes_max)

    # ---- other single-key writes ----

    async def delete(
        self,
        key: Text,
        *,
        consistency: str | None = None,
        if_version: Condition = LEFT_OUT,
        keyspace: str = "default",
        request_id: str | None = None,
        previous: bool = False,
        timeout_s: float | None = None,
    ) -> Receipt:
        """Delete a key. If it does not exist, the receipt has `found` False and no version. Options are as in `put`.

        Of several callers that delete a key with `previous`, only one gets its value.
        """
        kind = b.DELETE if previous is False else _with_previous("delete", previous)
        return await self._write(
            kind, as_key(key), None, keyspace, consistency, as_condition(if_version), None, request_id, timeout_s
        )

    async def purge(
        self,
        key: Text,
        *,
        consistency: str | None = None,
        if_version: Condition = LEFT_OUT,
        keyspace: str = "default",
        request_id: str | None = None,
        timeout_s: float | None = None,
    ) -> Receipt:
        """Delete a key with all its past values, even if it is deleted or expired already. Options are as in `put`.

        From the reply on, no new request at QUORUM or ALL returns the values. So a purge waits for a majority even at
        ONE. Watchers get a delete, and the history keeps the key and the purge. The receipt always has a version, and
        `found` says whether the key existed. Files and older backups keep the bytes: see docs/how-to/purge.md.
        """
        return await self._write(
            b.PURGE, as_key(key), None, keyspace, consistency, as_condition(if_version), None, request_id, timeout_s
        )

    async def touch(
        self,
        key: Text,
        ttl_ms: int | None,
        *,
        consistency: str | None = None,
        if_version: Condition = LEFT_OUT,
        keyspace: str = "default",
        request_id: str | None = None,
        timeout_s: float | None = None,
    ) -> Receipt:
        """Set a key's TTL in milliseconds, or remove it with None. Other options are as in `put`.

        If the key does not exist, the receipt has `found` False and no version.
        """
        return await self._write(
            b.TOUCH, as_key(key), None, keyspace, consistency, as_condition(if_version), ttl_ms, request_id, timeout_s
        )

    async def refresh(
        self,
        key: Text,
        version: b.Version,
        *,
        ttl_ms: int,
        consistency: str | None = None,
        keyspace: str = "default",
        request_id: str | None = None,
        timeout_s: float | None = None,
    ) -> Receipt:
        """Keep a key for at least `ttl_ms` more milliseconds, if it still has this version.

        Unlike `touch`, a refresh is no write: the key keeps its version, and no watch or history shows it. It never
        shortens a TTL, and a key without one keeps none. It is acknowledged by a majority even at ONE. The receipt has
        `version`, so its methods speak of the write that made it.

        Raises PreconditionFailed if the key is absent, has expired or has another version.
        """
        check_kind("ttl_ms", ttl_ms, int)
        condition = b.as_version(version)
        return await self._write(
            b.REFRESH, as_key(key), None, keyspace, consistency, condition, ttl_ms, request_id, timeout_s
        )

    async def incr(
        self,
        key: Text,
        by: int = 1,
        *,
        ttl_ms: int | None = None,
        minimum: int | None = None,
        maximum: int | None = None,
        if_exists: bool = False,
        if_version: Condition = LEFT_OUT,
        consistency: str | None = None,
        keyspace: str = "default",
        request_id: str | None = None,
        timeout_s: float | None = None,
    ) -> Count:
        """Atomically add `by` to a key's value, a decimal integer of any length. An absent key counts as 0.

        `ttl_ms` applies only if this call creates the key. Other options are as in `put`.

        Raises PreconditionFailed, and writes nothing, if the value is not an integer or a condition does not hold.
        Its `detail["reason"]` is "bounds" if the sum would be below `minimum` or above `maximum`. `detail` then also
        has the `expires_at` of a counter with a TTL. The reason is "absent" if `if_exists` does not hold.
        """
        check_kind("by", by, int)
        check_kind("if_exists", if_exists, bool)
        low, high, name = as_bound("minimum", minimum), as_bound("maximum", maximum), as_key(key)
        own = IncrArguments(key=name, by=str(by), minimum=low, maximum=high, if_exists=if_exists)
        kind, operand = kind_and_operand(KEY_VERBS["incr"], own)
        body, condition = (
            Body(by=str(by), minimum=low, maximum=high, if_exists=if_exists or None),
            as_condition(if_version),
        )
        count = await self._write(
            kind, name, operand, keyspace, consistency, condition, ttl_ms, request_id, timeout_s, arguments=body
        )
        assert isinstance(count, Count)
        return count

    async def _write_with_id(
        self, request_id: str, kind: int, body: Body, condition: Condition, timeout_s: float | None
    ) -> Receipt:
        """Send a write with the caller's request_id through a gateway. It cannot share a batch with other writes."""
        check_kind("request_id", request_id, str)
        parse_request_id(request_id)
        fields = given(**body)
        fields |= Body(ttl_ms=body["ttl_ms"]) if kind == b.TOUCH else {}  # null removes the TTL
        fields |= {} if condition is LEFT_OUT else Body(if_version=condition)
        call = partial(self.call, timeout_s=timeout_s)
        reply = await queries.OPERATION[KIND_NAMES[kind]].send(call, fields | given(request_id=request_id))
        version = b.as_version(reply["version"]) if reply["version"] else None
        receipt = (reply["shard"], version, reply["found"], reply["consistency"], self._status)
        if value := reply.get("value"):
            return Count(*receipt, text=value.decode(), expires_at=reply.get("expires_at"))
        return Receipt(*receipt, reply.get("previous"))

    # ---- bulk operations ----

    async def put_many(
        self,
        items: Mapping[Any, Text] | Iterable[tuple[Text, Text]],
        *,
        consistency: str | None = None,
        ttl_ms: int | None = None,
        keyspace: str = "default",
        expires_at: Mapping[Any, int] | None = None,
        if_absent: bool = False,
        timeout_s: float | None = None,
    ) -> list[Receipt]:
        """Write any number of keys, not atomically. Return the receipts in order.

        `expires_at` maps keys to their exact expiry time, in milliseconds since 1970. A key whose time has passed
        expires at once. The other keys get `ttl_ms`.

        With `if_absent`, a key that exists is left alone, and that is no failure. Its receipt has `found` True and no
        version.

        If some writes fail, the others still complete, and then the first failure is raised. After OutcomeUnknown,
        repeat the call: the unfinished writes cannot overtake the new ones.
        """
        if ttl_ms is not None:
            check_whole("ttl_ms", ttl_ms, 1, TTL_MS_MAX)
        check_kind("if_absent", if_absent, bool)
        pairs = [*(items.items() if isinstance(items, Mapping) else items)]
        keys = [as_bytes(key) for key, _ in pairs]
        values = [as_bytes(value, "a value") for _, value in pairs]
        if len(longest := max(values, key=len, default=b"")) > self._value_bytes_max:
            await self._check_large(longest, timeout_s)
        ttls_ms = {} if ttl_ms is None else dict.fromkeys(keys, ttl_ms)
        if expires_at is not None:
            if not isinstance(expires_at, Mapping):
                raise TypeError("expires_at must map keys to times")
            for key, time_ms in expires_at.items():
                check_whole("expires_at", time_ms, 1, b.EXPIRES_AT_MAX)
                ttls_ms[as_bytes(key)] = -time_ms
        absent = dict.fromkeys(keys) if if_absent else None
        outcomes = await self._submit_many(b.PUT, keys, values, keyspace, consistency, timeout_s, ttls_ms, absent)
        for i, outcome in enumerate(outcomes if absent else ()):
            if isinstance(outcome, PreconditionFailed):
                shard = self._session.map and self._session.map.shard_of(keyspace, keys[i])
                outcomes[i] = Receipt(shard.id if shard else "", None, True, "quorum")  # a refusal waits for a majority
        return outcomes

    async def get_many(
        self,
        keys: Iterable[Text],
        *,
        consistency: str | None = None,
        keyspace: str = "default",
        timeout_s: float | None = None,
    ) -> list[Entry]:
        """Return the entries of any number of keys, in order. For a point-in-time read, use `snapshot`."""
        names = [*map(as_bytes, as_many(keys))]
        return await self._submit_many(b.GET, names, [None] * len(names), keyspace, consistency, timeout_s)

    async def delete_many(
        self,
        keys: Iterable[Text],
        *,
        consistency: str | None = None,
        keyspace: str = "default",
        timeout_s: float | None = None,
    ) -> list[Receipt]:
        """Delete any number of keys, not atomically. Receipts and failures are as in `put_many`."""
        names = [*map(as_bytes, as_many(keys))]
        return await self._submit_many(b.DELETE, names, [None] * len(names), keyspace, consistency, timeout_s)

    async def refresh_many(
        self,
        versions: Mapping[Any, b.Version],
        *,
        ttl_ms: int,
        consistency: str | None = None,
        keyspace: str = "default",
        timeout_s: float | None = None,
    ) -> list[bytes]:
        """Refresh any number of keys, each at its version. Return those that are absent or have another version.

        Other failures are as in `put_many`.
        """
        check_whole("ttl_ms", ttl_ms, 1, TTL_MS_MAX)
        wanted = {as_bytes(key): b.as_version(version) for key, version in versions.items()}
        keys, ttls_ms = [*wanted], dict.fromkeys(wanted, ttl_ms)
        outcomes = await self._submit_many(
            b.REFRESH, keys, [None] * len(keys), keyspace, consistency, timeout_s, ttls_ms, wanted
        )
        return [key for key, outcome in zip(keys, outcomes, strict=True) if isinstance(outcome, BusKVError)]

    async def _submit_many(
        self,
        kind: int,
        keys: list[bytes],
        values: Sequence[bytes | None],
        keyspace: str,
        consistency: str | None,
        timeout_s: float | None,
        ttls_ms: Mapping[bytes, int] | None = None,
        versions: Mapping[bytes, b.Version | None] | None = None,
    ) -> list[Any]:
        """Return the outcomes, or raise the first failure. A key that lacks its version in `versions` is no failure."""
        check_scope(keyspace, consistency)
        if keys:
            b.check_keys(keys)
        limit = TimeLimit(timeout_s, self.timeout_s)
        in_flight: deque[BulkCall] = deque()
        outcomes: list[Any] = []
        try:
            end = 0
            while end < len(keys):
                start, end = end, end + _slice_length(values[end : end + SLICE_OPERATIONS])
                chunk, trace = BulkCall(keys[start:end], self._new_future()), ""
                if self._tracer is not None:
                    trace = self._start_span(chunk.future, KIND_NAMES[kind], keyspace, len(chunk.keys))
                timeout_ns = self._timeout_ns(limit.left_s)
                self._session.submit_many(
                    kind,
                    chunk.keys,
                    values[start:end],
                    chunk.handles,
                    self._request_turn(),
                    keyspace,
                    consistency,
                    ttls_ms,
                    trace,
                    versions,
                    timeout_ns,
                )
                in_flight.append(chunk)
                if end < len(keys):
                    await asyncio.sleep(0)  # send this slice before preparing the next
                while len(in_flight) == SLICES_MAX or (in_flight and end >= len(keys)):
                    outcomes += await in_flight[0].future
                    in_flight.popleft()
        except asyncio.CancelledError:
            for chunk in in_flight if kind != b.GET else ():
                self._cancel_writes(chunk, keyspace)
            raise
        for outcome in outcomes:
            is_refused = versions and type(outcome) is PreconditionFailed and "format" not in outcome.detail
            if isinstance(outcome, BusKVError) and not is_refused:
                raise _in_bulk(outcome)
        return outcomes

    # ---- scans, history, watches and SQL ----

    def scan(
        self,
        start: Text | None = None,
        end: Text | None = None,
        *,
        prefix: Text | None = None,
        match: Patterns | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        consistency: str | None = None,
        keyspace: str = "default",
        page_size: int = 1000,
        timeout_s: float | None = None,
    ) -> AsyncIterator[Entry]:
        """Iterate in key order over [start, end) or a prefix, up to `limit` entries (default: all).

        `match` keeps the keys that match a pattern, or one of up to 64. As in NATS, dots separate tokens, `*` is one
        token and a last `>` is the rest: `match=["orders.*.paid", "eu.>"]`. The part of each pattern before its first
        wildcard bounds the work.

        Each page of up to `page_size` entries is a snapshot; the scan as a whole is not. In a keyspace with policy
        "hash", entries come in hash order and every scan reads the entire keyspace.
        """
        fields = queries.range_fields(start, end, prefix, match, keyspace, consistency)
        check_kind("reverse", reverse, bool)
        check_kind("keys_only", keys_only, bool)
        check_limit(limit)
        check_whole("page_size", page_size, 1, SCAN_LIMIT_MAX)
        fields |= given(reverse=reverse, keys_only=keys_only)
        call = partial(self.call, timeout_s=timeout_s)
        replies = queries.pages(call, queries.SCAN, fields, limit, page_size)
        return (Entry.from_wire(item) async for page in replies for item in page["items"])

    async def count(
        self,
        start: Text | None = None,
        end: Text | None = None,
        *,
        prefix: Text | None = None,
        match: Patterns | None = None,
        consistency: str | None = None,
        keyspace: str = "default",
        timeout_s: float | None = None,
    ) -> int:
        """Return the number of keys that `scan` would yield. Like a scan, the count is not a snapshot."""
        fields = queries.range_fields(start, end, prefix, match, keyspace, consistency)
        return await queries.count_pages(TimeLimit(timeout_s, self.timeout_s).on(self.call), fields)

    def history(
        self, key: Text, *, limit: int | None = None, keyspace: str = "default", timeout_s: float | None = None
    ) -> AsyncIterator[PastVersion]:
        """Iterate over the retained writes of a key, newest first, up to `limit` (default: all)."""
        check_scope(keyspace, None)
        check_limit(limit)
        call = partial(self.call, timeout_s=timeout_s)
        replies = queries.pages(call, queries.HISTORY, given(key=as_key(key), keyspace=keyspace), limit)
        return (PastVersion.from_wire(past) async for page in replies for past in page["versions"])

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
    ) -> Watch:
        """Follow the keys with a prefix (default: all), or one `key`: `async for change in db.watch("jobs/")`.

        `match` follows the keys of some patterns instead, as in `scan`: `db.watch(match="orders.*.paid")`.

        The watch yields every committed change and expiry once, in order per key, across failovers and moves. It
        begins with its first iteration, or with `await db.watch(…)`. With `values`, it first yields each existing
        key as a put. `since` continues an earlier watch of the same keys at the `cursor` of a change or of the
        watch. "beginning" replays the whole history.

        Raises CursorTooOld if changes are missing, and ShardUnavailable after an outage of more than `timeout_s`
        seconds (None: never).
        """
        fields = queries.range_fields(None, None, prefix, match, keyspace, None)
        if [prefix, key, match].count(None) < 2:
            raise MalformedRequest("a watch has either a prefix or a key or patterns to match")
        if key is not None:
            fields |= given(key=as_key(key))
        for name, flag in (("values", values), ("keys_only", keys_only), ("details", details)):
            check_kind(name, flag, bool)
        fields |= given(values=values, keys_only=keys_only, details=details)
        if since is not None:
            check_kind("since", since, str)
        if timeout_s is not None and not timeout_s >= 0:
            raise ValueError("timeout_s must be a number of seconds, or None")
        return Watch(self.call, self._known_map, self._polls, fields, since, timeout_s)

    async def sql(
        self, query: str, parameters: SqlParameters = (), *, keyspace: str | None = None, timeout_s: float | None = None
    ) -> Rows:
        """Run a SELECT over the whole cluster, or over one keyspace, and return all rows.

        `parameters` is a list for `?` or `$1`, or a dict for `$name`. A value is None, a bool, int, float, str, bytes,
        datetime (UTC if naive), date, Decimal or UUID, or a list of these for `IN ?`. Compare `key` and `value` with
        bytes, and `key_text` and `value_text` with str.

        docs/reference/sql.md lists views and limits. Raises SqlRefused or SqlFailed.
        """
        call = TimeLimit(timeout_s, self.timeout_s).on(self._call_live_node)
        replies = await queries.sql_pages(call, query, parameters, keyspace)
        return Rows(replies[0]["columns"], [row for reply in replies for row in reply["rows"]])

    async def sql_arrow(
        self, query: str, parameters: SqlParameters = (), *, keyspace: str | None = None, timeout_s: float | None = None
    ) -> Any:
        """Like `sql`, but return a `pyarrow.Table`. It keeps the SQL types, and is faster for large results."""
        call = TimeLimit(timeout_s, self.timeout_s).on(self._call_live_node)
        pages = await queries.sql_pages(call, query, parameters, keyspace, format="arrow")
        return queries.arrow_table(pages)

    # ---- batches and transactions ----

    async def delete_prefix(self, prefix: Text, *, keyspace: str = "default", timeout_s: float | None = None) -> int:
        """Delete all keys with a prefix, not atomically. Return the number of deleted keys."""
        return await self._delete_pages(
            given(op="delete_prefix", prefix=as_bytes(prefix, "a prefix")), keyspace, timeout_s
        )

    async def clear(self, *, keyspace: str, timeout_s: float | None = None) -> int:
        """Delete all keys of a keyspace, not atomically, and return their number. The keyspace has to be named.

        Watches get a delete for each key, and the history keeps the values. A key that is written meanwhile may stay.
        The keys of locks are deleted too, so keep locks in a keyspace that is never cleared.
        """
        return await self._delete_pages(given(op="clear", confirm=keyspace), keyspace, timeout_s)

    async def _delete_pages(self, operation: dict[str, object], keyspace: str, timeout_s: float | None) -> int:
        deleted, more = 0, True
        while more:
            try:
                (result,) = await self.batch([operation], keyspace=keyspace, timeout_s=timeout_s)
                if "code" in result:
                    raise from_body(result)
            except OutcomeUnknown as error:
                raise _in_bulk(error) from None
            page = shaped(result, OperationResult)
            deleted, more = deleted + page["deleted"], page["more"]
            operation |= given(cursor=page.get("cursor"))
        return deleted

    async def batch(
        self,
        operations: Sequence[dict[str, Any]],
        *,
        atomic: bool = False,
        consistency: str | None = None,
        keyspace: str = "default",
        request_id: str | None = None,
        timeout_s: float | None = None,
    ) -> list[dict[str, Any]]:
        """Send operations such as `{"op": "put", "key": …, "value": …}` in one request (docs/reference/requests.md).

        Return one result per operation. A failed operation does not raise; its result has a `code`. The request must
        fit into one message, with at most `sizes.operations` operations. `request_id` is as in `put`.
        """
        check_scope(keyspace, consistency)
        check_kind("atomic", atomic, bool)
        ops = [*map(with_bytes, operations)]
        fields = given(ops=ops, atomic=atomic, keyspace=keyspace, consistency=consistency, request_id=request_id)
        # Apply the same validation as a node.
        parse_request("batch", decode_body(encode_cbor(fields))[1], self.sizes)
        results: list[dict[str, Any]] = (await self.call("batch", fields, timeout_s=timeout_s))["results"]
        return results

    def transaction(self, *, keyspace: str = "default", timeout_s: float | None = None) -> Transaction:
        """Begin a transaction: `async with db.transaction() as tx`. `timeout_s` limits each read, and the commit."""
        check_scope(keyspace, None)
        return Transaction(self, keyspace, lambda: timeout_s)

    async def run(
        self,
        work: Callable[[Transaction], Awaitable[Result]],
        *,
        keyspace: str = "default",
        timeout_s: float | None = None,
    ) -> Result:
        """Run `await work(tx)` in a transaction, commit, and return its result.

        `work` runs again after each conflict, so it should have no other side effects. After `timeout_s` seconds of
        retries, raises Conflict, or OutcomeUnknown if the commit may have succeeded. With 0, `work` runs once.

        The timeout also ends the requests of `tx`. One that begins late still gets half of it, up to a second.
        """
        check_scope(keyspace, None)
        return await run_in_transaction(self, work, keyspace, timeout_s)

    async def snapshot(
        self, keys: Iterable[Text], *, keyspace: str = "default", timeout_s: float | None = None
    ) -> list[Entry]:
        """Read keys at one point in time. Raises Conflict if writes keep interfering for `timeout_s` seconds."""
        check_scope(keyspace, None)
        names = [*map(as_key, as_many(keys))]
        return await read_snapshot(self, names, keyspace, timeout_s) if names else []

    def leave_transaction(self, keyspace: str, operations: list[Body], request_id: str) -> None:
        """Make later writes wait for a transaction in pieces whose outcome is unknown (C11). For internal use."""
        self._session.leave_transaction(keyspace, operations, request_id)

    # ---- locks, elections and sessions ----

    def lock(
        self, name: str, *, ttl_ms: int = 10_000, timeout_s: float | None = None, keyspace: str = "default"
    ) -> Lock:
        """Wait for a lock, in order of arrival, and hold it while a block runs: `async with db.lock("job") as lock`.

        The lock keeps itself alive. If its holder dies, it is free after `ttl_ms` (at least 100). It survives a
        failover of half that time. It is not reentrant. Its keys begin with `_lock/`, and are written at QUORUM.

        Raises LockTimeout instead of waiting longer than `timeout_s` seconds for another holder, and ShardUnavailable
        if the cluster does not answer by then. Each request gets at least a second, so a short timeout gets a free
        lock. 0 only tries, with the client's timeout for each request. With None, it waits out any outage
        that begins after the client has first reached the cluster.
        """
        return Lock(self, name, ttl_ms, timeout_s, keyspace)

    def election(self, name: str, *, ttl_ms: int = 10_000, keyspace: str = "default") -> Election:
        """Return an election, to campaign in or to observe. A leader that dies is replaced after `ttl_ms`."""
        return Election(self, name, ttl_ms, keyspace)

    def session(self, ttl_ms: int = 10_000, *, keyspace: str = "default") -> KeySession:
        """Keep keys alive while a block runs: `async with db.session(10_000) as session`.

        If the program dies, its keys expire within `ttl_ms` (at least 100): those of one group at the same moment,
        and all within a third of the TTL. They are written at QUORUM.
        """
        return KeySession(self, ttl_ms, keyspace, lambda _, value: as_bytes(value, "a value"))

    async def _write_together(self, batch: b.Batch, keyspace: str) -> list[Receipt | BusKVError]:
        chunk = BulkCall(batch.keys, self._new_future())
        self._session.submit_together(batch, keyspace, chunk.handles, self._request_turn())
        try:
            return await chunk.future
        except asyncio.CancelledError:
            self._cancel_writes(chunk, keyspace)
            raise

    def _cancel_writes(self, chunk: BulkCall, keyspace: str) -> None:
        for handle, key, outcome in zip(chunk.handles, chunk.keys, chunk.outcomes, strict=True):
            if outcome is None:
                self._session.cancel_write(handle, keyspace, key)


class KeyspaceHandle(HandleBase[V, W]):
    """One keyspace and the type of its values: see `Client.keyspace`.

    orders = db.keyspace("orders", type=Order)
    await orders.put("17", Order("tea", 2))
    order = (await orders.get("17")).value

    A handle has every data method of `Client`, without the argument `keyspace`. The `value` of an entry, a
    change or a past version is decoded when it is first read, and raises ValueMismatch there if it does not fit. So
    a scan or a watch goes on after such a value. The same goes for the `previous` of a receipt. The `text` of an entry
    or a change is the stored JSON.
    """

    async def clear(self, *, timeout_s: float | None = None) -> int:
        """Delete all keys of this keyspace, as `Client.clear` does."""
        assert isinstance(self._db, Client)
        return await self._db.clear(keyspace=self.name, timeout_s=timeout_s)

    get = scoped(Client.get, typed_entry)
    get_many = scoped(Client.get_many, typed_entries)
    snapshot = scoped(Client.snapshot, typed_entries)
    scan = scoped(Client.scan, typed_scan)
    watch = scoped(Client.watch, typed_watch)
    purge = scoped(Client.purge)
    delete_many = scoped(Client.delete_many)
    delete_prefix = scoped(Client.delete_prefix)
    touch = scoped(Client.touch)
    refresh = scoped(Client.refresh)
    refresh_many = scoped(Client.refresh_many)
    incr = scoped(Client.incr)
    lock = scoped(Client.lock)
    election = scoped(Client.election)
    session = scoped(Client.session, typed_session)
    count = scoped(Client.count)
    sql = scoped(Client.sql)
    sql_arrow = scoped(Client.sql_arrow)
    select_node_for_key = scoped(Client.select_node_for_key)


def _with_previous(verb: str, previous: bool) -> int:
    check_kind("previous", previous, bool)
    return VARIANTS[verb].number


def _slice_length(values: Sequence[bytes | None]) -> int:
    """Return how many of the values form a slice. Its time limit starts when it is queued, so its size is bounded."""
    sizes = [*accumulate([len(value) if value else 0 for value in values])]
    return min(bisect_right(sizes, SLICE_BYTES) + 1, len(values))


def _in_bulk(error: BusKVError) -> BusKVError:
    """Return the error of a call that writes many keys, each under an id of its own."""
    advice = "some keys may have been changed, so repeat the whole operation"
    return error.advising(advice) if isinstance(error, OutcomeUnknown) else error
