"""The commands `scrub` and `explain repair`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from typing import Annotated

import typer
from msgspec.structs import replace

from bus_kv.client.client import Client
from bus_kv.core.operations import REPAIR_STEPS, repair_summary, scrub_summary
from bus_kv.errors import OutcomeUnknown, ShardUnavailable
from bus_kv.protocol.admin_replies import Problem, ScrubStatus
from bus_kv.protocol.integrity import Repair
from bus_kv.protocol.public_map import PublicMap
from bus_kv.runtime.clock import time_text
from bus_kv.runtime.process import FAILED, OK
from bus_kv.tools.cli.cluster import map_to_show
from bus_kv.tools.cli.command import Call, CommandFailed
from bus_kv.tools.cli.damage_checks import old_files_text
from bus_kv.tools.cli.output import Output, bound_text, ids_text
from bus_kv.tools.cli.progress import POLL_S, phase_bar

STALLED_S = 5.0
"""After this time without progress, the command says what it waits for."""
_PROBLEMS: dict[Problem, str] = {
    "checksum": "wrong checksum",
    "outvoted": "differs from the majority",
    "disputed": "differs, and there is no majority",
}


async def scrub(
    call: Call,
    last: Annotated[bool, typer.Option("--last", help="begin no scrub, and show the last result")] = False,
    follow: Annotated[bool, typer.Option("--follow", help="begin no scrub, and wait for the one that runs")] = False,
) -> int:
    """Check the files of all nodes now, and compare the replicas. Exits with 1 if it finds damage or a difference.

    The cluster serves meanwhile, and repairs a damaged node by itself. It also scrubs by itself, more slowly: see the
    setting scrub_interval_s. After Ctrl-C the scrub goes on. docs/how-to/damage.md explains the results.

    - `bus-kv scrub`
    - `bus-kv scrub --last --json`
    """

    async def run(db: Client) -> tuple[ScrubStatus, PublicMap]:
        status = await db.scrub(begin=not (last or follow))
        if follow or not last:
            status = await _until_ended(call, db, status)
        return status, await map_to_show(db, call.out)

    status, map = await call.with_client(run)
    call.out.document(status)
    _print_result(call.out, status, map)
    return FAILED if _has_found(status) else OK


async def _until_ended(call: Call, db: Client, status: ScrubStatus) -> ScrubStatus:
    moved_s, said = time.monotonic(), ""
    try:
        with phase_bar(call) as show:
            while status.scrub.is_running:
                show("checking the files and comparing the replicas", status.progress)
                await asyncio.sleep(POLL_S)
                try:
                    before, status = status, _with_findings_of(status, await db.scrub(begin=False))
                    moved_s = moved_s if status.progress == before.progress else time.monotonic()
                    waiting = await _waits_for(db, status) if time.monotonic() - moved_s >= STALLED_S else ""
                except (ShardUnavailable, OutcomeUnknown) as error:
                    waiting = f"waiting for the cluster: {error.message}"
                if waiting and waiting != said:
                    call.out.warning(said := waiting)
    except asyncio.CancelledError:
        raise CommandFailed("INTERRUPTED", "the scrub goes on; to see its result, run bus-kv scrub --follow") from None
    return status


def _with_findings_of(before: ScrubStatus, status: ScrubStatus) -> ScrubStatus:
    """Keep the keys that an earlier coordinator has named. Its successor does not know them."""
    known = before.findings if before.scrub.number == status.scrub.number else []
    return replace(status, findings=known + [finding for finding in status.findings if finding not in known])


async def _waits_for(db: Client, status: ScrubStatus) -> str:
    map, health = await db.map(cached=True), await db.health()
    done = {id for id, result in status.scrub.groups.items() if result.number == status.scrub.number}
    left = [group.id for group in map.groups if group.id not in done and not group.carries]
    moving = [shard.id for shard in map.shards if shard.group in left and (shard.to or shard.taker)]
    reasons = [*health.reasons, *([f"shards are moving: {ids_text(moving)}"] if moving else [])]
    why = f"{'; '.join(reasons)}; see bus-kv doctor" if reasons else "the members are still checking"
    return f"waiting for {ids_text(left)}: {why}" if left else ""


def _has_found(status: ScrubStatus) -> bool:
    results = status.scrub.groups.values()
    return bool(status.findings or _repairs(status)) or any(result.has_findings for result in results)


def _repairs(status: ScrubStatus) -> dict[str, Repair]:
    """Return the repairs that are open, or have been since the scrub began."""
    began_ms, repairs = status.scrub.began_ms, sorted(status.repairs.items())
    return {id: r for id, r in repairs if r.is_open or 0 < began_ms <= max(r.times_ms.values())}


def _print_result(out: Output, status: ScrubStatus, map: PublicMap) -> None:
    results, repairs = status.scrub.groups, _repairs(status)
    checked = [(group.id, results.get(group.id)) for group in map.groups if not group.carries]
    rows = [[id, result and time_text(result.checked_ms), scrub_summary(result)] for id, result in checked]
    out.table(["group", "checked", "found"], rows)
    differing = {id for result in results.values() for id in result.shards} | {f.shard for f in status.findings}
    if shards := [(s, map.keyspaces[s.keyspace].policy) for s in map.shards if s.id in differing]:
        out.line()
        rows = [[s.id, s.keyspace, bound_text(s.start, policy), bound_text(s.end, policy)] for s, policy in shards]
        out.table(["shard", "keyspace", "start", "end"], rows)
    out.line()
    if status.findings:
        keys = [[f.key, f.keyspace, f.shard, ",".join(f.nodes), _PROBLEMS[f.problem]] for f in status.findings]
        out.table(["key", "keyspace", "shard", "nodes", "problem"], keys)
        out.line()
    elif differing:
        out.line("this coordinator does not know the keys; bus-kv scrub names those that still differ")
    damaged = {id for result in results.values() if result.number == status.scrub.number for id in result.damaged}
    for id in [node.id for node in map.nodes if node.id in damaged or node.id in repairs]:
        out.line(f"node {id}: {repair_summary(repairs[id]) if id in repairs else 'it is damaged; no repair has begun'}")
    out.line(_verdict(status))


def _verdict(status: ScrubStatus) -> str:
    if status.scrub.is_running:
        return f"a scrub is running, and {status.progress:.0%} done; to wait for it, run bus-kv scrub --follow"
    if _has_found(status):
        return "damage was found; bus-kv doctor says whether anything is left to do (docs/how-to/damage.md)"
    return "no damage was found" if status.scrub.number else "there has been no scrub yet; bus-kv scrub begins one"


async def explain_repair(
    call: Call,
    node: Annotated[str | None, typer.Argument(metavar="[NODE]", help="Node id.", show_default=False)] = None,
) -> None:
    """Explain the last repair of each damaged node: its cause, and when each step began.

    To follow repairs live: nats sub 'bkv.event.node.>'

    - `bus-kv explain repair`
    - `bus-kv explain repair n2 --json`
    """
    stats = await call.with_client(lambda db: db.stats())
    if node is not None and node not in [known.id for known in stats.nodes]:
        raise CommandFailed("NODE_UNKNOWN", f"there is no node {node!r}; see `bus-kv nodes list`")
    repairs = {known.id: known.repair for known in stats.nodes if known.repair and node in (None, known.id)}
    stories = ["\n".join(_story(id, repair)) for id, repair in repairs.items()]
    call.out.result({"repairs": repairs}, "\n\n".join(stories) or f"no repair of {node or 'any node'} is known")


def _story(node: str, repair: Repair) -> Iterator[str]:
    steps = sorted(repair.times_ms.items(), key=lambda item: (item[1], [*REPAIR_STEPS].index(item[0])))
    began_ms = steps[0][1]
    yield f"node {node} reported damage at {time_text(began_ms)}: {repair.damage.reason}"
    for step, at_ms in steps:
        yield f"{at_ms - began_ms:>10,} ms  {'the coordinator records it' if step == 'waiting' else REPAIR_STEPS[step]}"
    if repair.obstacle:
        yield f"{'now':>13}  {REPAIR_STEPS[repair.step]}, because {repair.obstacle}"
    if repair.is_open:
        yield "the repair is not finished; see `bus-kv doctor`"
    elif kept := old_files_text(node, repair):
        yield kept
