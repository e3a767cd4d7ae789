"""The commands `operations` and `explain`."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Annotated

import typer

from bus_kv.core.operations import aftermath, began_ms, headline, steps
from bus_kv.protocol.codec import shaped, unshaped
from bus_kv.protocol.messages.events import OperationRecord, Timeline
from bus_kv.runtime.clock import time_text
from bus_kv.tools.cli.admin import ShardOrGroup, whole_group
from bus_kv.tools.cli.command import Call, CommandFailed
from bus_kv.tools.cli.progress import operations_of

BAR_CHARS = 20


async def operations_list(call: Call) -> None:
    """List the moves, copies, drains and failovers in progress.

    A move or a copy puts a replica of a group on another node; progress is the fraction copied so far.
    The kind "shards" moves shards between groups. A drain ends when the node has no replicas left.
    A group has no primary during a failover. To follow operations live: nats sub 'bkv.event.operation.>'

    - `bus-kv operations list`
    """
    operations = [*map(unshaped, await call.with_client(operations_of))]
    call.out.document({"operations": operations})
    if not operations:
        call.out.line("no operations in progress")
    else:
        rows = [[_bar(cell) if isinstance(cell, float) else cell for cell in row.values()] for row in operations]
        call.out.table([name.replace("_", " ") for name in operations[0]], rows)


async def operations_show(
    call: Call,
    id: Annotated[str, typer.Argument(help="Operation id, from bus-kv operations list.", show_default=False)],
) -> None:
    """Show a current or recent operation, and when each of its phases began.

    Coordinators keep the last five failovers of each group and the last 100 other operations.

    - `bus-kv operations show move-g1`
    - `bus-kv operations show takeover-g1`
    """
    found = (await call.admin("operations", {"id": id}))["operations"]
    if not found:
        raise CommandFailed(
            "OPERATION_UNKNOWN", f"no operation {id!r} is in progress or ended recently; see `bus-kv operations list`"
        )
    call.out.result(found[0], *_phase_lines(shaped(found[0], OperationRecord)))


def _phase_lines(operation: OperationRecord) -> Iterator[str]:
    times, start_ms = operation.times_ms, began_ms(operation)
    about = {"group": operation.group, "shard": operation.shard, "from": operation.source, "to": operation.target}
    names = [f"{name} {value}" for name, value in about.items() if value]
    yield f"{operation.kind} {' '.join(names)}, started at {time_text(start_ms)}"
    for phase, at_ms in times.items():
        yield f"{at_ms - start_ms:>8,} ms  {phase}"
    if operation.duration_ms is not None:
        yield f"{operation.duration_ms:>8,} ms  {operation.state.replace('_', ' ')}"
    elif operation.progress is not None:
        yield f"{'now':>11}  {_bar(operation.progress)}"
    elif operation.replicas_left is not None:
        yield f"{'now':>11}  {operation.replicas_left} replicas left"


async def operations_cancel(call: Call, shard: ShardOrGroup) -> None:
    """Cancel the move of a shard to another group, or of a replica of its group to another node.

    A copy in progress stops. Completed steps are not undone, and no data is lost.
    A handoff that has begun runs to completion.

    - `bus-kv operations cancel g1`
    """
    reply = await call.admin("cancel", {"shard": shard})
    call.out.result(reply, f"{whole_group(reply['id'], reply['group'])} stays as it is")


async def explain_failover(
    call: Call,
    shard: Annotated[
        str | None, typer.Argument(metavar="[SHARD]", help="Shard id or group id.", show_default=False)
    ] = None,
) -> None:
    """Explain the last failover: its cause, its steps, and the choice of the new primary.

    With --json, print the last five failovers of each group. To follow failovers live:
    nats sub 'bkv.event.failover.>'

    - `bus-kv explain failover`
    - `bus-kv explain failover s1 --json`
    """
    reply = await call.admin("failovers", {} if shard is None else {"shard": shard})
    call.out.document(reply)
    if call.out.as_json:
        return
    if not reply["failovers"]:
        call.out.line(f"no failover of {shard or 'any group'} is known")
        return
    timeline = shaped(reply["failovers"][0], Timeline)
    began = datetime.fromtimestamp(began_ms(timeline) / 1000, UTC)
    call.out.line(headline(timeline, f" on {began:%Y-%m-%d at %H:%M:%S} UTC"))
    for at_ms, step in steps(timeline):
        call.out.line(f"{at_ms:>8,} ms  {step}")
    for line in aftermath(timeline):
        call.out.line(line)


def _bar(progress: float) -> str:
    """Format a percentage, with a bar on a terminal."""
    bar = f"{'━' * round(progress * BAR_CHARS):<{BAR_CHARS}} " if sys.stdout.isatty() else ""
    return f"{bar}{progress:.0%}"
