"""`bus-kv nodes wait`: the step between two restarts of a rolling restart."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Annotated, Literal

import typer

from bus_kv.client.admin import why_not_ready
from bus_kv.client.client import Client
from bus_kv.errors import BusKVError, Forbidden, MalformedRequest
from bus_kv.protocol.admin_replies import UpgradeStatus
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.public_map import PublicMap
from bus_kv.protocol.shard_map import majority
from bus_kv.protocol.status import Health
from bus_kv.tools.cli.command import Call, CommandFailed
from bus_kv.tools.cli.output import ids_text

POLL_S = 0.5
REQUEST_TIMEOUT_S = 3.0
ROUNDS_MIN = 2
"""Consecutive good rounds. A coordinator may notice a quick restart only after the first one."""


async def nodes_wait(
    call: Call,
    node: Annotated[
        str | None, typer.Argument(metavar="[NODE]", help="wait only for this node", show_default=False)
    ] = None,
    timeout_s: Annotated[
        float, typer.Option("--timeout", metavar="SECONDS", min=0.1, help="fail after this time")
    ] = 600,
) -> None:
    """Wait until it is safe to stop the next node. Exits with 1 and the reasons after --timeout.

    That is the case when a coordinator is active, and every node that is not drained is running and is a full member
    of its groups. Run the command before and after each restart of a rolling restart. It warns of what no waiting can
    protect: groups with a single member, and writes at the level `all`.

    With NODE, the command waits only for that node, as its /readyz does. Use this while another node is down.

    - `bus-kv nodes wait && systemctl restart bus-kv-node && bus-kv nodes wait`
    - `bus-kv nodes wait n2 --timeout 60`
    """
    await until_ready(call, timeout_s, node)
    call.out.result({"ready": True}, f"node {node} is ready" if node else "all nodes are ready")


async def until_ready(call: Call, timeout_s: float, node: str | None = None, coordinators: int = 1) -> None:
    """Wait for one node, or for all and for this many coordinators. Raises CommandFailed after `timeout_s`."""
    reasons = ["no node has replied"]
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s), call.client() as db:
            shown, good_rounds = list[str](), 0
            while True:
                found = await _reasons(db, node, coordinators)
                good_rounds, reasons = 0 if found else good_rounds + 1, found or reasons
                if good_rounds == ROUNDS_MIN:
                    break
                if found and found != shown:
                    call.out.note(f"waiting: {'; '.join(shown := found)}")
                await asyncio.sleep(POLL_S)
            for text in _warnings(await db.map()) if node is None else ():
                call.out.warning(text)
            return
    found_text = f"after {timeout_s:g} s: {'; '.join(reasons)}"
    raise CommandFailed("NOT_READY", f"{found_text}; do not stop another process, and run bus-kv doctor")


def _warnings(map: PublicMap) -> Iterator[str]:
    """Yield what stopping a node interrupts although all nodes are ready."""
    if lone := [f"{g.id} on {g.primary}" for g in map.groups if len(g.members) == 1]:
        yield f"while its only member is stopped, a group does not serve: {ids_text(lone)}"
    if small := [g.id for g in map.groups if 1 < len(g.members) <= majority(g.replication_factor)]:
        yield f"while a member is stopped, these groups have no majority for QUORUM: {ids_text(small)}"
    if strict := [name for name, k in map.keyspaces.items() if k.consistency == "all"]:
        yield f"while a node is stopped, writes to these keyspaces get CONSISTENCY_NOT_MET: {ids_text(strict)}"


async def _reasons(db: Client, only: str | None, coordinators: int) -> list[str]:
    """Return what there is to wait for. Raises Forbidden."""
    if only is not None:
        return await _reasons_of(db, only, "membership")
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            await db.admin("check", {})
            map = await db.map()
            if coordinators > 1 and map.nodes:
                running = shaped(await db.admin("upgrade", {}), UpgradeStatus).coordinators
                if len(running) < coordinators:
                    count = f"{len(running)} of {coordinators}"
                    return [f"{count} coordinators are running (see --coordinators): {ids_text(running)}"]
    except Forbidden:
        raise
    except (BusKVError, TimeoutError):
        return ["no coordinator is active, or no node is running"]
    ids = [node.id for node in map.nodes if node.state != "drained"]
    if not ids:
        return ["the cluster has no shards yet"]
    found = await asyncio.gather(*[_reasons_of(db, id, "service") for id in ids])
    # Every node reports the same groups that do not serve.
    return [*dict.fromkeys(reason for own in found for reason in own)]


async def _reasons_of(db: Client, node: str, needs: Literal["membership", "service"]) -> list[str]:
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            return why_not_ready(shaped(await db.call("health", {}, node=node), Health), needs)
    except (Forbidden, MalformedRequest):
        raise
    except (BusKVError, TimeoutError):
        return [f"node {node} does not answer"]
