"""`bus-kv doctor`: what is wrong with a cluster, and what to do about it."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from bus_kv.cli.cells import ids_text
from bus_kv.cli.command import Call, CommandFailed, ask, command, is_confirmed
from bus_kv.client.calls import NoCoordinator
from bus_kv.errors import BusKVError, OutcomeUnknown
from bus_kv.runtime.process import FAILED, OK

if TYPE_CHECKING:
    from bus_kv.client.client import Client

COORDINATOR_WAIT_S = 3.0
"""An active coordinator answers at once; a standby never."""
_QUESTION = (
    "Restore the newest shard map that the nodes remember? Do this only when JetStream has lost the "
    "map, and while as many nodes as possible are running."
)


@dataclass(frozen=True, slots=True)
class Finding:
    check: str
    ok: bool
    found: str
    advice: str | None = None


def register(app: typer.Typer) -> None:
    command(app, "doctor")(doctor)


async def doctor(
    call: Call,
    restore_map: Annotated[
        bool,
        typer.Option("--restore-map", help="restore the newest shard map that the nodes remember"),
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="without asking")] = False,
) -> int:
    """Check the cluster and print a remedy for every problem. Exit code 1 if there is one.

    When JetStream has lost the shard map, or holds an older one, the nodes continue to serve, but the
    map cannot be changed. --restore-map restores the newest map that any node remembers.

    - `bus-kv doctor`
    - `bus-kv doctor --restore-map`
    """
    if restore_map:
        return await _restore_map(call, yes)
    findings = await ask(call.options, _examine)
    if call.out.as_json:
        call.out.document({"checks": findings})
    else:
        rows = [[f.check, "ok" if f.ok else "PROBLEM", f.found, f.advice] for f in findings]
        call.out.table(["check", "result", "found", "advice"], rows)
    return OK if all(finding.ok for finding in findings) else FAILED


async def _restore_map(call: Call, yes: bool) -> int:
    if not yes and not is_confirmed(_QUESTION):
        raise CommandFailed("NOT_CONFIRMED", "nothing was changed; --yes confirms in advance")
    reply = await ask(call.options, lambda db: db.admin("restore", {}))
    if call.out.as_json:
        call.out.document(reply)
    else:
        call.out.line(f"restored: map version {reply['map_version']} is in force")
    return OK


async def _examine(db: Client) -> list[Finding]:
    health, stats = await db.health(), await db.stats()
    return [
        _nodes(stats),
        *await _coordinator(db),
        await _serving(db, health),
        _members(stats),
        _zones(stats),
        *_moves(await db.map()),
    ]


def _nodes(stats: dict[str, Any]) -> Finding:
    troubles = [f"{node['id']} {node['trouble']}" for node in stats["nodes"] if node["trouble"]]
    drains = [n for n in stats["nodes"] if n["state"] in ("draining", "drained")]
    others = "".join([f", {node['id']} is {node['state']}" for node in drains])
    found = f"{stats['healthy_nodes']} of {stats['total_nodes']} are up{others}"
    if not troubles:
        return Finding("nodes", True, found)
    advice = "those that are down: bus-kv serve node; full disks: make room; clocks: set them right"
    return Finding("nodes", False, f"{found}; {', '.join(troubles)}", advice)


async def _coordinator(db: Client) -> list[Finding]:
    try:
        async with asyncio.timeout(COORDINATOR_WAIT_S):
            told = await db.admin("check", {})
    except (NoCoordinator, OutcomeUnknown, TimeoutError):
        advice = "start one: bus-kv serve coordinator; if one runs, see that JetStream answers"
        found = "none is active: reads and writes go on, no primary is replaced"
        return [Finding("coordinator", False, found, advice)]
    except BusKVError as error:
        advice = "look again in a moment" if error.retriable else "ask as the user operator"
        return [Finding("coordinator", False, error.message, advice)]
    active = Finding("coordinator", True, "one is active")
    version = f"version {told['map_version']}"
    if not told["is_behind"]:
        return [active, Finding("map", True, version), *_recovered(told["recovered"])]
    found = f"the store has {version}, and nodes remember a newer one"
    return [active, Finding("map", False, found, "bus-kv doctor --restore-map")]


def _recovered(groups: dict[str, int]) -> list[Finding]:
    """Groups that an operator has had go on from one copy."""
    if not groups:
        return []
    names = ", ".join([f"{id} in epoch {epoch}" for id, epoch in sorted(groups.items())])
    advice = "what returning disks have beyond that copy: bus-kv oplog --outcome rolled_back"
    return [Finding("recovered", True, f"by force, from one copy: {names}", advice)]


async def _serving(db: Client, health: dict[str, Any]) -> Finding:
    if health["serving"]:
        return Finding("service", True, "every shard is served")
    found = "; ".join(health["reasons"])
    try:
        async with asyncio.timeout(COORDINATOR_WAIT_S):
            plan = await db.admin("recover", {})
    except (BusKVError, TimeoutError):
        return Finding("service", False, found, "look again in a moment")
    return Finding("service", False, found, _advice(plan["lost"]))


def _advice(lost: list[str]) -> str:
    """`lost`: nodes without whose former disks some groups cannot go on."""
    if not lost:
        return "it goes on by itself: look again in a moment"
    names = ", ".join(lost)
    return f"start {names} with the former data; if that is lost for good: bus-kv recover"


def _members(stats: dict[str, Any]) -> Finding:
    short = [group for group in stats["groups"] if group["under_replicated"]]
    if not short:
        return Finding("members", True, "every group has as many as it should")
    names = ", ".join(group["id"] for group in short[:10])
    found = f"too few in {len(short)} of {stats['total_groups']} groups: {names}"
    advice = "they come back while nodes are up: see bus-kv groups list"
    return Finding("members", False, found, advice)


def _moves(map: dict[str, Any]) -> list[Finding]:
    moving = [shard["id"] for shard in map["shards"] if "to" in shard]
    found = f"on the way to another group: {ids_text(moving)}"
    advice = "that needs a coordinator, and the members of both groups: see bus-kv operations list"
    return [Finding("moves", True, found, advice)] if moving else []


def _zones(stats: dict[str, Any]) -> Finding:
    """Whether replicas of a group share a zone although a node in another one could take one."""
    zones = {node["id"]: node["zone"] for node in stats["nodes"]}
    able = {n["zone"] for n in stats["nodes"] if n["state"] == "up" and not n["trouble"]} - {None}
    sharing: list[str] = []
    for group in stats["groups"]:
        members = [r["node"] for r in group["replicas"] if r["role"] != "learner"]
        used = [zone for node in members if (zone := zones.get(node))]
        if len({*used}) < len(used) and able - {*used}:
            sharing.append(group["id"])
    if not sharing:
        return Finding("zones", True, "replicas are in as many as they can be")
    names = ", ".join(sharing[:10])
    found = f"replicas share one in {len(sharing)} of {stats['total_groups']} groups: {names}"
    advice = "they move by themselves; with auto_balance off: bus-kv shards rebalance"
    return Finding("zones", False, found, advice)
