"""Verbs with typed replies, and the queries that take several requests: pages, SQL, and the state of a receipt."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, Generic, TypeAlias, TypeVar
from uuid import UUID

from bus_kv.client.arguments import Patterns, Text, as_bytes, as_patterns, as_timeout, check_kind, check_scope
from bus_kv.client.results import Receipt
from bus_kv.errors import BusKVError, ConsistencyNotMet, MalformedRequest, OutcomeUnknown, SqlFailed
from bus_kv.protocol import replies
from bus_kv.protocol.operations import KEY_VERBS
from bus_kv.protocol.requests import given
from bus_kv.protocol.sql import Parameters, parse_parameters

SendVerb: TypeAlias = Callable[..., Awaitable[Any]]
"""`Client.call`, or a function like it."""
SqlParameters: TypeAlias = Sequence[object] | Mapping[str, object]
Answer = TypeVar("Answer")
Paged = TypeVar("Paged", replies.ScanReply, replies.HistoryReply)

SQL_RUNS_MAX = 3
"""How often a query runs if its result is lost before the last page, for example with its node."""


class TimeLimit:
    """The `timeout_s` of a method that sends several requests. Each gets the time that is left."""

    def __init__(self, timeout_s: float | None, default_s: float | None = None) -> None:
        timeout_s = default_s if timeout_s is None else timeout_s
        self._end_s = None if timeout_s is None else time.monotonic() + as_timeout(timeout_s)

    @property
    def left_s(self) -> float | None:
        """None without a limit. Otherwise it is positive, so that the session reports the end with the right error."""
        return None if self._end_s is None else max(self._end_s - time.monotonic(), 1e-9)

    def on(self, method: Callable[..., Awaitable[Answer]]) -> Callable[..., Awaitable[Answer]]:
        """Return the method with this limit as its `timeout_s`."""
        if self._end_s is None:
            return method
        return lambda *arguments, **options: method(*arguments, **options, timeout_s=self.left_s)


@dataclass
class TypedVerb(Generic[Answer]):
    """A verb, and the type of the reply that the node has built."""

    name: str

    def send(self, call: SendVerb, fields: dict[str, object], **node: str) -> Awaitable[Answer]:
        return call(self.name, fields, **node)


OPERATION = {verb: TypedVerb[replies.OperationResult](verb) for verb in KEY_VERBS}
BATCH = TypedVerb[replies.BatchResults]("batch")
TXN = TypedVerb[replies.BatchResults]("txn")
PIECE = TypedVerb[replies.BatchResults | replies.PieceReceived]("txn")
SCAN = TypedVerb[replies.ScanReply]("scan")
COUNT = TypedVerb[replies.CountReply]("scan")
EXPORT = TypedVerb[replies.ExportReply]("scan")
HISTORY = TypedVerb[replies.HistoryReply]("history")
RECEIPT = TypedVerb[replies.ReceiptReply]("receipt")
IMPORT = TypedVerb[replies.ImportReply]("import")
SQL = TypedVerb[replies.SqlReply]("sql")


async def pages(
    call: SendVerb, verb: TypedVerb[Paged], fields: dict[str, object], limit: int | None, page_size: int = 1000
) -> AsyncIterator[Paged]:
    """Yield pages until the cursor is None or they hold `limit` entries. Pages may be short."""
    left = limit
    while left is None or left > 0:
        page = await verb.send(call, fields | given(limit=page_size if left is None else min(left, page_size)))
        yield page
        if page["cursor"] is None:
            return
        left = None if left is None else left - len(page["items"] if "items" in page else page["versions"])
        fields = fields | given(cursor=page["cursor"])


async def count_pages(call: SendVerb, fields: dict[str, object]) -> int:
    """Run a count-only scan and return the total."""
    total = 0
    while True:
        page = await COUNT.send(call, fields | given(count_only=True))
        total += page["count"]
        if page["cursor"] is None:
            return total
        fields = fields | given(cursor=page["cursor"])


def range_fields(
    start: Text | None,
    end: Text | None,
    prefix: Text | None,
    match: Patterns | None,
    keyspace: str,
    consistency: str | None,
) -> dict[str, object]:
    """Validate a scan's bounds and return its request fields."""
    check_scope(keyspace, consistency)
    named = {"start": start, "end": end, "prefix": prefix}
    bounds = {name: as_bytes(bound, name) for name, bound in named.items() if bound is not None}
    return bounds | given(match=as_patterns(match), keyspace=keyspace, consistency=consistency)


async def sql_pages(
    call: SendVerb, query: str, parameters: SqlParameters, keyspace: str | None, format: str | None = None
) -> list[replies.SqlReply]:
    """Run a query and return all replies. They always come from one run."""
    check_kind("query", query, str)
    if not query:
        raise MalformedRequest("the query is empty")
    if keyspace is not None:
        check_scope(keyspace, None)
    fields = given(query=query, parameters=_as_parameters(parameters) or None, keyspace=keyspace, format=format)
    runs = 0
    while True:
        pages, runs = [await SQL.send(call, fields)], runs + 1
        try:
            while cursor := pages[-1].get("cursor"):
                pages.append(await SQL.send(call, given(cursor=cursor, keyspace=keyspace)))
        except SqlFailed:
            if runs == SQL_RUNS_MAX:
                raise
        else:
            return pages


def _as_parameters(parameters: SqlParameters) -> Parameters:
    if isinstance(parameters, Mapping):
        return parse_parameters({name: _on_the_wire(value) for name, value in parameters.items()})
    if not isinstance(parameters, list | tuple):
        raise TypeError(f"parameters must be a list, tuple or dict, not {type(parameters).__name__}")
    return parse_parameters([*map(_on_the_wire, parameters)])


def _on_the_wire(value: object) -> object:
    """Turn the types that the wire lacks into text, which DuckDB casts to the type that the query needs."""
    match value:
        case list() | tuple() | set() | frozenset():
            return [*map(_on_the_wire, value)]
        case datetime() if value.tzinfo:
            return str(value.astimezone(UTC).replace(tzinfo=None))
        case bytearray() | memoryview():
            return bytes(value)
        case date() | Decimal() | UUID():
            return str(value)
    return value


def arrow_table(pages: list[replies.SqlReply]) -> Any:
    try:
        import pyarrow as pa  # imported late, because the client works without it
    except ModuleNotFoundError:
        raise ModuleNotFoundError("sql_arrow needs pyarrow: pip install pyarrow") from None

    return pa.ipc.open_stream(b"".join([page["arrow"] for page in pages])).read_all()


# ---- receipts ----

_PAUSE_S = 0.01
_PAUSE_S_MAX = 0.5


class BusStatusClient:
    """Queries the state of one client's receipts."""

    def __init__(
        self, call: SendVerb, timeout_s: float, pause: Callable[[float], Awaitable[object]] = asyncio.sleep
    ) -> None:
        self._call, self._timeout_s, self._pause = call, timeout_s, pause

    async def state(self, receipt: Receipt, timeout_s: float | None = None) -> str:
        call = TimeLimit(timeout_s).on(self._call)
        return (await RECEIPT.send(call, given(shard=receipt.shard, version=receipt.version)))["state"]

    async def wait_for(self, receipt: Receipt, level: str, timeout_s: float | None = None) -> None:
        """Poll with exponential backoff until the write reaches `level`. For errors, see `Receipt.all`."""
        last_error: BusKVError | None = None
        pause_s = _PAUSE_S
        try:
            async with asyncio.timeout(TimeLimit(timeout_s).left_s or self._timeout_s):
                while not receipt.is_known_at(level):
                    try:
                        state, last_error = await receipt.state(timeout_s=timeout_s), None
                    except BusKVError as error:
                        if not error.retriable:
                            raise
                        state, last_error = "unknown", error
                    if state == "rolled_back":
                        why = "its primary was lost before a majority had it; write it again"
                        text = f"{_name(receipt)} was rolled back: {why}"
                        raise ConsistencyNotMet(text, met="rolled_back", version=receipt.version or ())
                    if not receipt.is_known_at(level):
                        await self._pause(pause_s)
                        pause_s = min(2 * pause_s, _PAUSE_S_MAX)
        except TimeoutError:
            raise _not_reached(receipt, level, last_error) from None


def _not_reached(receipt: Receipt, level: str, last_error: BusKVError | None) -> BusKVError:
    if receipt.is_known_at("quorum"):
        return ConsistencyNotMet(
            f"{_name(receipt)} is committed at quorum but did not reach every member in time",
            met="quorum",
            version=receipt.version or (),
        )
    reason = f" ({last_error.message})" if last_error else ""
    return OutcomeUnknown(f"{_name(receipt)} did not reach {level} in time{reason}; wait again")


def _name(receipt: Receipt) -> str:
    assert receipt.version is not None
    epoch, seq = receipt.version
    return f"the write at version {epoch},{seq} of shard {receipt.shard}"
