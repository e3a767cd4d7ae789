"""`bus-kv recover`: have groups go on from the best copy that is left, when too many disks are lost for good."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from bus_kv.cli.cells import ids_text, time_text
from bus_kv.cli.command import Call, CommandFailed, ask, command, is_confirmed
from bus_kv.runtime.process import OK

if TYPE_CHECKING:
    from collections.abc import Sequence


def register(app: typer.Typer) -> None:
    command(app, "recover")(recover)


async def recover(
    call: Call,
    plan: Annotated[
        str | None, typer.Option(metavar="ID", help="carry out this plan, without asking")
    ] = None,
    lost: Annotated[
        str | None, typer.Option(metavar="NODES", help="whose disks the plan gives up: n2,n3")
    ] = None,
) -> int:
    """Have groups go on from the best copy that is left. Only for disks that are lost for good.

    A group stops when too many of its members are lost. If these nodes can be started with their former data, do that:
    nothing is missing then. This command gives their disks up. It shows the best copy of each group, and what may be
    missing in it, and asks before it changes anything. What a disk has that comes back later is listed by
    bus-kv oplog --outcome rolled_back.

    - `bus-kv recover`
    - `bus-kv recover --plan 7f3a01bc --lost n2,n3`
    """
    if (plan is None) != (lost is None):
        raise CommandFailed("USAGE", "--plan and --lost belong together; bus-kv recover shows both")
    if plan is None or lost is None:
        found = await ask(call.options, lambda db: db.admin("recover", {}))
        if call.out.as_json:
            call.out.document(found)
            return OK
        if not found["groups"]:
            call.out.line("nothing to recover: every group can go on without a disk being given up")
            return OK
        plan, names = found["plan"], found["lost"]
        _show(call, found)
        if not is_confirmed(
            f"Give up what only the disks of {_list(names)} had, and go on from these copies?"
        ):
            raise CommandFailed("NOT_CONFIRMED", "nothing was changed")
    else:
        names = lost.split(",")
    reply = await ask(call.options, lambda db: db.admin("recover", {"plan": plan, "lost": names}))
    if call.out.as_json:
        call.out.document(reply)
    for group in reply["recovered"]:
        epoch, seq = group["last"]
        call.out.line(
            f"group {group['group']} serves again: node {group['node']} had it up to ({epoch}, {seq})"
        )
    if reply["left"]:
        call.out.line(f"not recovered: {_list(reply['left'])}; run bus-kv recover again")
    return OK


def _show(call: Call, found: dict[str, Any]) -> None:
    rows = [
        [
            s["group"],
            ids_text(s["shards"]),
            *_best(s["copies"]),
            _missing(s["heard"], s["missing"]),
            _list(s["lost"]),
        ]
        for s in found["groups"]
    ]
    columns = ["group", "shards", "best copy", "has it up to", "written", "missing", "lost disks"]
    call.out.table(columns, rows)
    call.out.line()
    call.out.line("If one of these disks still exists, start its node with it instead. In scripts:")
    call.out.line(f"bus-kv recover --plan {found['plan']} --lost {','.join(found['lost'])}")


def _best(copies: Sequence[dict[str, Any]]) -> list[str]:
    if not copies:
        return ["none can be used", "-", "-"]
    best = copies[0]
    doubt = "" if best["is_whole"] else " (may lack keys that were overwritten later)"
    epoch, seq = best["last"]
    return [best["node"] + doubt, f"({epoch}, {seq})", time_text(best["time_ms"])]


def _missing(heard: dict[str, Any] | None, count: int | None) -> str:
    if heard is None or count is None:
        return "not known"
    when = f"{time_text(heard['time_ms'])}, when {heard['node']} was heard last"
    return f"{count:,} operations up to {when}" if count else f"nothing up to {when}"


def _list(nodes: Sequence[str]) -> str:
    return ", ".join(nodes)
