"""`bus-kv explain failover`: the last takeover as a story with times."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any

import typer

from bus_kv.cli.command import Call, ask, command
from bus_kv.core.timeline import aftermath, began_ms, headline, steps
from bus_kv.runtime.process import OK

if TYPE_CHECKING:
    from collections.abc import Iterator


def register(app: typer.Typer) -> None:
    explain = typer.Typer(no_args_is_help=True, help="Tell how something came about.")
    command(explain, "failover")(explain_failover)
    app.add_typer(explain, name="explain")


async def explain_failover(
    call: Call,
    shard: Annotated[
        str | None,
        typer.Argument(metavar="[SHARD]", help="its id, or that of a group", show_default=False),
    ] = None,
) -> int:
    """Show the last takeover, of a shard's group or of any: its steps, the new primary and the reasons.

    Coordinators know the last five of each group, and NATS keeps them in memory for those that
    start later; all of them with --json. While one happens: nats sub 'bkv.event.failover.>'

    - `bus-kv explain failover`
    - `bus-kv explain failover s1 --json`
    """
    fields = {} if shard is None else {"shard": shard}
    reply = await ask(call.options, lambda db: db.admin("failovers", fields))
    if call.out.as_json:
        call.out.document(reply)
    elif not reply["failovers"]:
        of_what = shard or "any group"
        call.out.line(f"no takeover of {of_what} is known")
    else:
        for line in timeline_lines(reply["failovers"][0]):
            call.out.line(line)
    return OK


def timeline_lines(timeline: dict[str, Any]) -> Iterator[str]:
    """A takeover in words, a line for each step, with the time since its beginning."""
    began = datetime.fromtimestamp(began_ms(timeline) / 1000, UTC)
    yield headline(timeline, f" on {began:%Y-%m-%d at %H:%M:%S} UTC")
    for at_ms, step in steps(timeline):
        yield f"{at_ms:>8,} ms  {step}"
    yield from aftermath(timeline)
