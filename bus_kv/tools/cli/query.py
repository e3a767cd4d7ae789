"""Commands that query the history of the data: history, oplog, txns."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, NamedTuple, TypeVar

import typer

from bus_kv.client.client import Client
from bus_kv.client.queries import HISTORY
from bus_kv.client.watch import Change
from bus_kv.errors import BusyError, CursorTooOld, KeyspaceUnknown
from bus_kv.protocol.batch import shown_client
from bus_kv.protocol.requests import given
from bus_kv.protocol.watch import FROM_BEGINNING
from bus_kv.runtime.clock import Clock, time_text
from bus_kv.runtime.process import stop_event, unless_stopped
from bus_kv.tools.cli.command import Call, CommandFailed, UsageError
from bus_kv.tools.cli.data import Key, Keyspace, duration, up_to
from bus_kv.tools.cli.output import bytes_text, version_text
from bus_kv.tools.cli.watch import RETRY_FOR_S, next_changes

HISTORY_LIMIT_DEFAULT = 100


async def history(
    call: Call,
    key: Key,
    limit: Annotated[int, typer.Option(min=1, help="maximum versions")] = HISTORY_LIMIT_DEFAULT,
    keyspace: Keyspace = "default",
) -> None:
    """List the versions of a key, newest first, including those before a deletion.

    - `bus-kv history apple`
    - `bus-kv history apple --limit 5 --json`
    """
    fields = given(key=os.fsencode(key), keyspace=keyspace)
    found = await call.with_client(lambda db: up_to(limit, db, HISTORY, fields))
    versions, cursor = [past for page in found for past in page["versions"]], found[-1]["cursor"]
    call.out.document({"key": os.fsencode(key), "versions": versions, "cursor": cursor})
    rows = [[time_text(v["time"]), version_text(v["version"]), v["op"], v["value"], v["request_id"]] for v in versions]
    call.out.table(["time", "version", "op", "value", "request_id"], rows)
    if cursor is not None:
        call.out.note("more results: increase --limit")


# ---- oplog ----

LIMIT_DEFAULT = 50
KEYSPACES_INTERVAL_S = 1.0
"""Interval at which --follow looks for new keyspaces."""
VALUE_BYTES_SHOWN = 200
"""Length of the value prefix that is fetched for text output. JSON output has whole values."""


class OplogRow(NamedTuple):
    time: str
    keyspace: str
    shard: str | None
    epoch: int
    seq: int
    op: str
    key: bytes | None
    value: bytes | None
    request_id: str | None
    txn_id: str | None
    trace_id: str | None
    outcome: str
    group_id: str


COLUMNS = OplogRow._fields


async def oplog(
    call: Call,
    limit: Annotated[int, typer.Option(min=1, help="maximum operations")] = LIMIT_DEFAULT,
    key: Annotated[str | None, typer.Option(help="filter by key")] = None,
    op: Annotated[str | None, typer.Option(help="filter by type: put, delete, purge, incr, touch, expire")] = None,
    outcome: Annotated[
        str | None, typer.Option(help="filter by outcome: created, replaced, deleted, absent, rolled_back")
    ] = None,
    since: Annotated[int | None, duration("maximum age: 60s, 10m, 2h")] = None,
    follow: Annotated[bool, typer.Option("--follow", help="keep printing new operations")] = False,
) -> None:
    """List the most recent operations of the whole cluster, newest last.

    Expirations count as operations. With --follow and --json, each operation is printed as one JSON line. For other
    queries, use bus-kv sql.

    The outcome rolled_back marks writes that were lost with a primary. These are unacknowledged writes and writes
    at ONE. After bus-kv recover, they can include any acknowledged write.

    - `bus-kv oplog --limit 10`
    - `bus-kv oplog --key apple --since 10m`
    - `bus-kv oplog --op delete --follow`
    - `bus-kv oplog --outcome rolled_back`
    """
    filters = conditions(key, op, outcome, since, Clock().now_ns() // 1_000_000)
    query = select(filters, limit=limit, whole_values=call.out.as_json)
    if follow:
        if outcome == "rolled_back":
            raise UsageError("--follow shows only committed operations: leave out --follow")
        wanted = {name: value for name, value in (("op", op), ("outcome", outcome)) if value}
        stop = stop_event()
        await call.with_client(lambda db: unless_stopped(_follow(call, db, query, key, wanted), stop))
        return
    rows = await call.with_client(lambda db: _newest(db, query))
    call.out.document({"columns": COLUMNS, "rows": rows})
    call.out.table(SHOWN, map(shown, rows))


def literal(value: str | bytes | int | datetime) -> str:
    """Return the value as a safely quoted SQL literal."""
    match value:
        case bytes():
            return "'" + "".join(f"\\x{byte:02X}" for byte in value) + "'::BLOB"
        case str():
            return "'" + value.replace("'", "''") + "'"
        case datetime():
            return f"TIMESTAMP '{value:%Y-%m-%d %H:%M:%S.%f}'"
        case _:
            return str(value)


def conditions(key: str | None, op: str | None, outcome: str | None, since_ms: int | None, now_ms: int) -> list[str]:
    """Translate --key, --op, --outcome and --since into SQL conditions."""
    wanted = {"key": None if key is None else os.fsencode(key), "op": op, "outcome": outcome}
    found = [f"{column} = {literal(value)}" for column, value in wanted.items() if value is not None]
    if since_ms is not None:
        since = datetime.fromtimestamp(max(now_ms - since_ms, 0) / 1000, UTC)
        found.append(f"time >= {literal(since)}")
    return found


def select(filters: Sequence[str], *, limit: int, whole_values: bool) -> str:
    """Return the query for the newest operations in descending order."""
    value = "value" if whole_values else f"value[1:{VALUE_BYTES_SHOWN}] AS value"
    columns = ", ".join(value if name == "value" else name for name in COLUMNS)
    where = f" WHERE {' AND '.join(filters)}" if filters else ""
    order = "time DESC, group_id DESC, seq DESC"
    return f"SELECT {columns} FROM oplog{where} ORDER BY {order} LIMIT {literal(limit)}"


async def _newest(db: Client, query: str) -> list[OplogRow]:
    return [*map(OplogRow._make, reversed((await db.sql(query)).rows))]


async def _follow(call: Call, db: Client, query: str, key: str | None, wanted: dict[str, str]) -> None:
    """Show the newest operations, then watch every keyspace until cancelled. `wanted` filters by columns."""
    watch = partial(db.watch, key=key and os.fsencode(key), details=True, timeout_s=RETRY_FOR_S)
    # The watches begin before the query, so nothing falls between them. Both may have an operation.
    watches = {name: await watch(keyspace=name) for name in (await db.map()).visible_keyspaces}
    rows = await _newest(db, query)
    seen = {(row.epoch, row.seq) for row in rows}

    def show_row(row: OplogRow) -> None:
        call.out.result(row._asdict(), "  ".join("-" if cell is None else cell for cell in shown(row)))

    async def follow_keyspace(name: str) -> None:
        changes = watches.pop(name) if name in watches else watch(keyspace=name, since=FROM_BEGINNING)
        while True:
            try:
                received = await next_changes(call, changes)
            except KeyspaceUnknown:
                call.out.warning(f"the keyspace {name} was deleted")
                return
            except CursorTooOld as error:
                call.out.warning(f"operations of {name} are skipped: {error.message.partition(': ')[0]}")
                changes, received = watch(keyspace=name, since=error.cursor), []
                await asyncio.sleep(KEYSPACES_INTERVAL_S)
            for row in [_as_row(name, change) for change in received if change.version not in seen]:
                if wanted.items() <= row._asdict().items():
                    show_row(row)

    for row in rows:
        show_row(row)
    names, tasks = [*watches], dict[str, asyncio.Task[None]]()
    try:
        while True:
            tasks |= {n: asyncio.create_task(follow_keyspace(n)) for n in names if n not in tasks}
            await asyncio.sleep(KEYSPACES_INTERVAL_S)
            for name in [name for name, task in tasks.items() if task.done()]:
                tasks.pop(name).result()
            with suppress(BusyError):  # the watches report an outage
                names = (await db.map(cached=True)).visible_keyspaces
    finally:
        for task in tasks.values():
            task.cancel()


def _as_row(keyspace: str, change: Change) -> OplogRow:
    """Return a change as a row of the view `oplog`."""
    details = change.details or {}
    place = (time_text(change.time_ms or 0), keyspace, details["shard"], *change.version)
    ids = (details["request_id"], details["txn_id"], details["trace_id"])
    op, outcome, group = (details[name] or "" for name in ("op", "outcome", "group"))
    return OplogRow(*place, op, change.key, change.value, *ids, outcome, group)


SHOWN = ("time", "shard", "version", "op", "key", "value", "request_id")


def shown(row: OplogRow) -> list[str | None]:
    """Return the `SHOWN` columns of an operation as text."""
    key, value = (None if data is None else bytes_text(data) for data in (row.key, row.value))
    return [row.time, row.shard, f"{row.epoch},{row.seq}", row.op, key, value, row.request_id]


# ---- txns ----


class TxnRow(NamedTuple):
    time: str
    txn_id: str
    outcome: str
    duration_ms: int | None
    participants: list[str]
    keyspace: str | None
    key: bytes | None
    trace_id: str | None


class LockRow(NamedTuple):
    time: str
    txn_id: str
    participants: list[str]
    keyspace: str
    shard: str
    op: str
    key: bytes


ViewRow = TypeVar("ViewRow", OplogRow, TxnRow, LockRow)


async def txns_list(
    call: Call, limit: Annotated[int, typer.Option(min=1, help="maximum transactions")] = LIMIT_DEFAULT
) -> None:
    """List the most recent transactions, newest first.

    The participants are shards; the first one decides the outcome. For an aborted transaction, key is the key that
    caused the abort. For an undecided transaction, key and time refer to its oldest lock. The groups resolve
    undecided transactions automatically, within a second if they are all available.

    - `bus-kv txns list --limit 10`
    """
    found = await call.with_client(lambda db: newest_txns(db, limit))
    call.out.document({"txns": [txn._asdict() for txn in found]})
    call.out.table(TxnRow._fields[:-1], [_cells(txn)[:-1] for txn in found])


async def txns_show(
    call: Call, id: Annotated[str, typer.Argument(help="txn_id or request_id", show_default=False)]
) -> None:
    """Show the outcome of a transaction and its applied or pending writes.

    - `bus-kv txns show a1b2c3d4e5f60718:17`
    - `bus-kv txns show order-17:1` (a request_id that the application chose)
    """
    client, _, number = id.rpartition(":")
    where = f"txn_id IN ({literal(id)}, {literal(f'{shown_client(client)}:{number}')})"
    txn, operations, held = await call.with_client(lambda db: find_txn(db, where))
    if txn is None:
        raise CommandFailed("TXN_UNKNOWN", f"there is no transaction {id}; see bus-kv txns list")
    lists = {"operations": [row._asdict() for row in operations], "held": [row._asdict() for row in held]}
    call.out.document(txn._asdict() | lists)
    for name, cell in zip(TxnRow._fields, _cells(txn), strict=True):
        call.out.line(f"{name:12}  {'-' if cell is None else cell}")
    if operations:
        call.out.line()
        call.out.table(SHOWN, map(shown, operations))
    if held:
        call.out.line()
        rows = [[row.time, row.shard, row.op, bytes_text(row.key)] for row in held]
        call.out.table(["held since", "shard", "op", "key"], rows)


async def newest_txns(db: Client, limit: int) -> list[TxnRow]:
    """Return the newest transactions. An undecided one is described by its oldest lock."""
    undecided = (
        "SELECT DISTINCT ON (txn_id) *, 'undecided' AS outcome FROM locks ANTI JOIN txns USING (txn_id) ORDER BY time"
    )
    both = f"(FROM txns UNION ALL BY NAME ({undecided}))"
    return await _rows(db, TxnRow, f"{both} ORDER BY time DESC, seq DESC LIMIT {limit}")


async def find_txn(db: Client, where: str) -> tuple[TxnRow | None, list[OplogRow], list[LockRow]]:
    """Return the matching transaction or None, its applied operations, and its locks."""
    held = await _rows(db, LockRow, f"locks WHERE {where} ORDER BY time")
    txns = await _rows(db, TxnRow, f"txns WHERE {where}")
    operations = await _rows(db, OplogRow, f"oplog WHERE {where} ORDER BY time, group_id, seq")
    txns += [TxnRow(h.time, h.txn_id, "undecided", None, h.participants, h.keyspace, h.key, None) for h in held[:1]]
    return next(iter(txns), None), operations, held


async def _rows(db: Client, kind: type[ViewRow], source: str) -> list[ViewRow]:
    found = await db.sql(f"SELECT {', '.join(kind._fields)} FROM {source}")
    return [kind(*row) for row in found.rows]


def _cells(txn: TxnRow) -> list[object]:
    return [bytes_text(cell) if isinstance(cell, bytes) else cell for cell in txn]
