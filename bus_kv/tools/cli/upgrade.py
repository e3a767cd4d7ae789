"""Rolling upgrades: `bus-kv upgrade status` and `bus-kv upgrade finish`."""

from __future__ import annotations

from typing import Annotated, NamedTuple

import typer

from bus_kv.protocol.admin_replies import UpgradeStatus
from bus_kv.protocol.codec import shaped
from bus_kv.tools.cli.command import Call
from bus_kv.tools.cli.output import ids_text
from bus_kv.tools.cli.restart import until_ready


class Summary(NamedTuple):
    is_mixed: bool
    found: str
    advice: str | None


def summary_of(status: UpgradeStatus) -> Summary:
    """Describe the reply to the admin verb `upgrade`, and say what to do next."""
    ids: dict[tuple[str, int], list[str]] = {}
    for process in status.processes:
        ids.setdefault((process.release, process.formats[1]), []).append(process.id)
    format = f"the cluster writes format {status.format}"
    if len(ids) > 1:
        mixed = "; ".join([f"{key[0]} on {ids_text(own)}" for key, own in sorted(ids.items())])
        advice = "replace the processes one by one until all run one release"
        return Summary(True, f"mixed releases: {mixed}; {format}", advice)
    [(release, newest)] = ids
    if newest > status.format:
        advice = "run bus-kv upgrade finish; after that you cannot go back to the previous release"
        return Summary(False, f"all run {release}, but {format}", advice)
    return Summary(False, f"all run {release}; {format}", None)


async def upgrade_status(
    call: Call,
    wait: Annotated[
        float, typer.Option(min=0, metavar="SECONDS", help="wait until another process may be replaced, or fail")
    ] = 0,
    coordinators: Annotated[int, typer.Option(min=1, metavar="N", help="how many coordinators the cluster has")] = 2,
) -> None:
    """Show the release of every node and coordinator, and the next step of an upgrade.

    A node that is down is shown with the release that it ran last. A coordinator that is down is not shown, so give
    their number with --coordinators unless it is two. --wait first waits for them, and as bus-kv nodes wait does.

    - `bus-kv upgrade status`
    - `bus-kv upgrade status --wait 300`
    - `bus-kv upgrade status --wait 300 --coordinators 3`
    """
    if wait:
        await until_ready(call, wait, coordinators=coordinators)
    status = shaped(await call.admin("upgrade", {}), UpgradeStatus)
    call.out.document(status)
    rows = [[p.role, p.id, p.state, p.release, ", ".join(map(str, sorted({*p.formats})))] for p in status.processes]
    call.out.table(["role", "id", "state", "release", "formats"], rows)
    summary = summary_of(status)
    call.out.line(summary.found)
    if (running := len(status.coordinators)) < coordinators:
        call.out.line(
            f"only {running} of {coordinators} coordinators are listed: start the others before you "
            f"continue, or pass --coordinators {running} if there are no others"
        )
    elif summary.advice:
        call.out.line(summary.advice)


async def upgrade_finish(call: Call) -> None:
    """Switch the cluster to the format of the new release. Afterwards no process can go back to the previous release.

    It changes nothing unless every node, including those that are down, and every running coordinator can use the
    format. Requests continue meanwhile. It is safe to repeat.

    - `bus-kv upgrade finish`
    """
    status = shaped(await call.admin("upgrade", {"finish": True}), UpgradeStatus)
    call.out.document(status)
    what = "finished" if status.format > status.former else "nothing to finish"
    call.out.line(f"{what}: {summary_of(status).found}")
