"""`bus-kv txns`: the transactions of the cluster, asked for by SQL on the views txns, locks and oplog."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from bus_kv.cli.cells import bytes_text
from bus_kv.cli.command import Call, CommandFailed, ask, command
from bus_kv.cli.oplog import COLUMNS as OPERATION
from bus_kv.cli.oplog import LIMIT_DEFAULT, SHOWN, literal, shown
from bus_kv.protocol.batch import shown_client
from bus_kv.runtime.process import OK

if TYPE_CHECKING:
    from bus_kv.client.client import Client

COLUMNS = (
    "time", "txn_id", "outcome", "duration_ms", "participants", "keyspace", "key", "trace_id"
)  # fmt: skip
HELD = ("time", "txn_id", "participants", "keyspace", "shard", "op", "key")


def register(app: typer.Typer) -> None:
    txns = typer.Typer(no_args_is_help=True, help="Transactions: what became of them.")
    command(txns, "list")(txns_list)
    command(txns, "show")(txns_show)
    app.add_typer(txns, name="txns")


async def txns_list(
    call: Call,
    limit: Annotated[int, typer.Option(min=1, help="transactions at most")] = LIMIT_DEFAULT,
) -> int:
    """List the newest transactions, the last one first.

    participants are the shards, first the one that decides. key is the one because of which a transaction
    was aborted. An undecided one is shown with a key that it holds, and since when. The groups decide it
    by themselves, within a second if all of them are served.

    - `bus-kv txns list --limit 10`
    """
    found = await ask(call.options, lambda db: newest(db, limit))
    if call.out.as_json:
        call.out.document({"txns": found})
    else:
        call.out.table([*COLUMNS[:-1]], [_cells(txn) for txn in found])
    return OK


async def txns_show(
    call: Call,
    id: Annotated[str, typer.Argument(help="txn_id, or the request_id", show_default=False)],
) -> int:
    """Show what became of a transaction: its operations, or those that wait for its decision.

    Gets are not shown.

    - `bus-kv txns show a1b2c3d4e5f60718:17`
    - `bus-kv txns show order-17:1`: by the request_id of a program
    """
    client, _, number = id.rpartition(":")
    where = f"txn_id IN ({literal(id)}, {literal(f'{shown_client(client)}:{number}')})"
    txn, operations, held = await ask(call.options, lambda db: one(db, where))
    if txn is None:
        raise CommandFailed("TXN_UNKNOWN", f"there is no transaction {id}; see bus-kv txns list")
    if call.out.as_json:
        call.out.document({**txn, "operations": operations, "held": held})
        return OK
    for name, cell in zip(COLUMNS, [*_cells(txn), txn["trace_id"]], strict=True):
        call.out.line(f"{name:12}  {'-' if cell is None else cell}")
    if operations:
        call.out.line()
        call.out.table([*SHOWN], map(shown, operations))
    if held:
        call.out.line()
        call.out.table(["held since", "shard", "op", "key"], map(_held_cells, held))
    return OK


async def newest(db: Client, limit: int) -> list[dict[str, Any]]:
    """Locks first: what has been decided since is among the others."""
    held = await _rows(db, HELD, "locks ORDER BY time")
    ids = ", ".join(dict.fromkeys(literal(row["txn_id"]) for row in held))
    first = f"txn_id IN ({ids}) DESC, " if held else ""
    decided = await _rows(
        db, COLUMNS, f"txns ORDER BY {first}time DESC, seq DESC LIMIT {limit + len(held)}"
    )
    known = {txn["txn_id"] for txn in decided}
    undecided = {row["txn_id"]: _undecided(row) for row in reversed(held)}
    found = [*decided, *(txn for id, txn in undecided.items() if id not in known)]
    return sorted(found, key=lambda txn: txn["time"], reverse=True)[:limit]


async def one(db: Client, where: str) -> tuple[Any, list[dict[str, Any]], list[dict[str, Any]]]:
    held = await _rows(db, HELD, f"locks WHERE {where} ORDER BY time")
    decided = await _rows(db, COLUMNS, f"txns WHERE {where}")
    operations = await _rows(db, OPERATION, f"oplog WHERE {where} ORDER BY time, seq")
    txn = decided[0] if decided else _undecided(held[0]) if held else None
    return txn, sorted(operations, key=lambda row: (row["time"], row["group_id"], row["seq"])), held


async def _rows(db: Client, columns: tuple[str, ...], source: str) -> list[dict[str, Any]]:
    found = await db.sql(f"SELECT {', '.join(columns)} FROM {source}")
    return [dict(zip(columns, row, strict=True)) for row in found.rows]


def _undecided(held: dict[str, Any]) -> dict[str, Any]:
    return {name: held.get(name) for name in COLUMNS} | {"outcome": "undecided"}


def _cells(txn: dict[str, Any]) -> list[Any]:
    key = None if txn["key"] is None else bytes_text(txn["key"])
    return [key if name == "key" else txn[name] for name in COLUMNS[:-1]]


def _held_cells(row: dict[str, Any]) -> list[Any]:
    return [row["time"], row["shard"], row["op"], bytes_text(row["key"])]
