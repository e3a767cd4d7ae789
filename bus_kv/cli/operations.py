"""Commands about what the cluster is doing by itself or for an operator."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperGroup

from bus_kv.cli.admin import ShardOrGroup, whole_group
from bus_kv.cli.cells import time_text
from bus_kv.cli.command import Call, CommandFailed, ask, command
from bus_kv.cli.progress import operations_of
from bus_kv.core.operations import FIELDS
from bus_kv.runtime.process import OK

if TYPE_CHECKING:
    from collections.abc import Iterator

BAR_CHARS = 20


class _ListByDefault(TyperGroup):
    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        is_bare = not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names)
        return super().parse_args(ctx, ["list", *args] if is_bare else args)


def register(app: typer.Typer) -> None:
    operations = typer.Typer(cls=_ListByDefault, help="What is under way in the cluster.")
    command(operations, "list")(operations_list)
    command(operations, "show")(operations_show)
    command(operations, "cancel")(operations_cancel)
    app.add_typer(operations, name="operations")


async def operations_list(call: Call) -> int:
    """List moves, copies, drains and takeovers that are under way.

    A move or a copy brings a replica of a group to another node; progress is the part of the log that
    is there. The kind "shards" brings shards from one group to another.
    A drain ends when the node has no replicas left.
    During a takeover a group has no primary. As they happen: nats sub 'bkv.event.operation.>'

    - `bus-kv operations list`
    """
    operations = await ask(call.options, operations_of)
    if call.out.as_json:
        call.out.document({"operations": operations})
    elif not operations:
        call.out.line("nothing is under way")
    else:
        rows = [[_cell(operation[name]) for name in FIELDS] for operation in operations]
        call.out.table([name.replace("_", " ") for name in FIELDS], rows)
    return OK


async def operations_show(
    call: Call,
    id: Annotated[
        str, typer.Argument(help="as bus-kv operations list shows it", show_default=False)
    ],
) -> int:
    """Show an operation that is under way or has ended lately, and how long each phase took.

    Coordinators know the last hundred that have ended. A takeover: bus-kv explain failover.

    - `bus-kv operations show move-g1`
    """
    found = (await ask(call.options, lambda db: db.admin("operations", {"id": id})))["operations"]
    if not found:
        raise CommandFailed(
            "OPERATION_UNKNOWN",
            f"no operation {id!r} is under way or has ended lately; see `bus-kv operations list`",
        )
    if call.out.as_json:
        call.out.document(found[0])
    else:
        for line in _story(found[0]):
            call.out.line(line)
    return OK


def _story(operation: dict[str, Any]) -> Iterator[str]:
    """When each phase began, since the beginning of the operation."""
    times = operation["times_ms"]
    began_ms = min(times.values())
    names = [f"{n} {operation[n]}" for n in ("group", "shard", "from", "to") if operation[n]]
    yield f"{operation['kind']} {' '.join(names)}, begun at {time_text(began_ms)}"
    for phase, at_ms in times.items():
        yield f"{at_ms - began_ms:>8,} ms  {phase}"
    if operation["duration_ms"] is not None:
        yield f"{operation['duration_ms']:>8,} ms  {operation['state'].replace('_', ' ')}"
    elif operation["progress"] is not None:
        yield f"{'now':>11}  {_bar(operation['progress'])}"
    elif operation["replicas_left"] is not None:
        yield f"{'now':>11}  {operation['replicas_left']} replicas left"


async def operations_cancel(call: Call, shard: ShardOrGroup) -> int:
    """Cancel the move of a shard to another group, or of a replica of its group to another node.

    What was done already stays, and loses no data. A hand-over that has begun is finished.

    - `bus-kv operations cancel g1`
    """
    reply = await ask(call.options, lambda db: db.admin("cancel", {"shard": shard}))
    if call.out.as_json:
        call.out.document(reply)
    else:
        call.out.line(f"{whole_group(reply)} stays as it is")
    return OK


def _cell(value: Any) -> Any:
    return _bar(value) if isinstance(value, float) else value


def _bar(progress: float) -> str:
    """With a bar on a terminal."""
    bar = f"{'━' * round(progress * BAR_CHARS):<{BAR_CHARS}} " if sys.stdout.isatty() else ""
    return f"{bar}{progress:.0%}"
