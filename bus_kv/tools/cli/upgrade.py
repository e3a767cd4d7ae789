"""Rolling upgrades: `bus-kv upgrade status`, `finish` and `locks`."""

from __future__ import annotations

import re
from functools import partial
from typing import Annotated, NamedTuple

import typer

from bus_kv.client.client import Client
from bus_kv.client.results import Entry
from bus_kv.coordination.lock import COUNTER, NUMBERS_PER_EPOCH, PREFIX, number_of
from bus_kv.errors import PreconditionFailed, from_body
from bus_kv.knobs import TTL_MS_MAX
from bus_kv.protocol.admin_replies import UpgradeStatus
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.format import NEWEST
from bus_kv.tools.cli.command import PATIENT, Call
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
        ids.setdefault((process.release, process.formats[NEWEST]), []).append(process.id)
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
    what = "finished" if status.format > status.former else "nothing to finish"
    call.out.result(status, f"{what}: {summary_of(status).found}")


async def upgrade_locks(
    call: Call, keyspace: Annotated[str, typer.Option(metavar="NAME", help="the keyspace of the locks")] = "default"
) -> None:
    """Delete the two keys that clients of release 0.3.0 have left for each name of a lock.

    Run it when no such client takes locks any more. Locks stay held, and their tokens go on rising. It is safe to
    repeat.

    - `bus-kv upgrade locks --keyspace locks`
    """

    async def delete_all(db: Client) -> int:
        deleted, page = 0, list[Entry]()
        async for entry in db.scan(prefix=PREFIX, consistency="quorum", keyspace=keyspace):
            if re.fullmatch(rb"_lock/[^/]+/(token|ticket)", entry.key) and (entry.value or b"").isdigit():
                page.append(entry)
            if len(page) == 200:
                deleted, page = deleted + await _delete_counters(db, keyspace, page), []
        return deleted + await _delete_counters(db, keyspace, page)

    deleted = await call.with_client(delete_all, PATIENT)
    call.out.result({"deleted": deleted}, f"deleted {deleted:,} keys")


async def _delete_counters(db: Client, keyspace: str, entries: list[Entry]) -> int:
    """Delete counters of single names, each after the shared counter has passed it (L1)."""
    count = partial(db.incr, COUNTER, ttl_ms=TTL_MS_MAX, consistency="quorum", keyspace=keyspace)
    deleted = 0
    while entries:
        # Every new token is above NUMBERS_PER_EPOCH. So a keyspace above its quota can usually be cleaned.
        if (highest := max([int(entry.value or 0) for entry in entries])) > NUMBERS_PER_EPOCH:
            await count(max(highest - number_of(await count()), 0))
        deletes = [{"op": "delete", "key": entry.key, "if_version": entry.version} for entry in entries]
        results = await db.batch(deletes, consistency="quorum", keyspace=keyspace)
        for result in results:
            if result.get("code") not in (None, PreconditionFailed.code):
                raise from_body(result)
        changed = [entry.key for entry, result in zip(entries, results, strict=True) if "code" in result]
        deleted += len(entries) - len(changed)
        entries = [*filter(None, await db.get_many(changed, consistency="quorum", keyspace=keyspace))]
    return deleted
