"""Rolling upgrades: `bus-kv upgrade status` and `bus-kv upgrade finish`."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from bus_kv.cli.command import Call, CommandFailed
from bus_kv.cli.output import ids_text
from bus_kv.errors import BusKVError

if TYPE_CHECKING:
    from bus_kv.client.client import Client

POLL_INTERVAL_S = 0.2


class Summary(NamedTuple):
    is_mixed: bool
    found: str
    advice: str | None


def summary_of(status: dict[str, Any]) -> Summary:
    """Describe the reply to the admin verb `upgrade`, and say what to do next."""
    ids: dict[tuple[str, int], list[str]] = {}
    for process in status["processes"]:
        ids.setdefault((process["release"], process["formats"][1]), []).append(process["id"])
    format = f"the cluster writes format {status['format']}"
    if len(ids) > 1:
        mixed = "; ".join([f"{key[0]} on {ids_text(own)}" for key, own in sorted(ids.items())])
        advice = "replace the processes one by one until all run one release"
        return Summary(True, f"mixed releases: {mixed}; {format}", advice)
    [(release, newest)] = ids
    if newest > status["format"]:
        advice = "run bus-kv upgrade finish; after that you cannot go back to the previous release"
        return Summary(False, f"all run {release}, but {format}", advice)
    return Summary(False, f"all run {release}; {format}", None)


async def upgrade_status(
    call: Call,
    wait: Annotated[
        float,
        typer.Option(
            min=0, metavar="SECONDS", help="wait until another process may be replaced, or fail"
        ),
    ] = 0,
) -> None:
    """Show the release of every node and coordinator, and the next step of an upgrade.

    A node that is down is shown with the release that it ran last. --wait returns once all nodes are up, every
    replica follows its primary, and a coordinator is active.

    - `bus-kv upgrade status`
    - `bus-kv upgrade status --wait 300`
    """
    if wait:
        await call.with_client(lambda db: _until_settled(db, wait))
    status = await call.admin("upgrade", {})
    call.out.document(status)
    rows = [
        [p["role"], p["id"], p["state"], p["release"], ", ".join(map(str, sorted({*p["formats"]})))]
        for p in status["processes"]
    ]
    call.out.table(["role", "id", "state", "release", "formats"], rows)
    summary = summary_of(status)
    call.out.line(summary.found)
    if summary.advice:
        call.out.line(summary.advice)


async def _until_settled(db: Client, timeout_s: float) -> None:
    reason = "no reply"
    try:
        async with asyncio.timeout(timeout_s):
            while reason:
                try:
                    reason = await _unsettled(db)
                except BusKVError as error:
                    if error.definite and not error.retriable:
                        raise
                    reason = error.message
                await asyncio.sleep(POLL_INTERVAL_S if reason else 0)
    except TimeoutError:
        text = (
            f"after {timeout_s:g} s: {reason}; do not stop another process, and run bus-kv doctor"
        )
        raise CommandFailed("NOT_READY", text) from None


async def _unsettled(db: Client) -> str:
    """Return why the loss of one more process could interrupt the service, or "" if it would not."""
    await db.admin("check", {})
    health, stats = await db.health(), await db.stats()
    behind = [
        f"{replica['node']} is catching up in group {group['id']}"
        for group in stats["groups"]
        for replica in group["replicas"]
        if replica["role"] == "member" and replica["status"] != "following"
    ]
    return "; ".join([*health["reasons"], *behind][:5])


async def upgrade_finish(call: Call) -> None:
    """Switch the cluster to the format of the new release. Afterwards no process can go back to the previous release.

    It changes nothing unless every node, including those that are down, and every running coordinator can use the
    format. Requests continue meanwhile. It is safe to repeat.

    - `bus-kv upgrade finish`
    """
    status = await call.admin("upgrade", {"finish": True})
    call.out.document(status)
    what = "finished" if status["format"] > status["former"] else "nothing to finish"
    call.out.line(f"{what}: {summary_of(status).found}")
