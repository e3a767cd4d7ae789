"""Diagnosis and repair: `bus-kv doctor` and `bus-kv recover`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from typing import Annotated

import typer

from bus_kv.protocol.admin_replies import LogEnd, RecoveryPlan, RecoveryResult, RemainingReplica
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.public_map import PublicMap, PublicShard, PublicStaging
from bus_kv.protocol.status import (
    AMNESIA_TROUBLE,
    DAMAGE_TROUBLE,
    FORBIDDEN_TROUBLE,
    PAYLOAD_REASON,
    SILENT_TROUBLE,
    SLOW_DISK,
    STORE_REASON,
    SUBSCRIPTIONS_WARNING,
    ClusterStats,
    Health,
)
from bus_kv.runtime.clock import system_ms, time_text
from bus_kv.runtime.nats_bus import reason_of
from bus_kv.runtime.process import FAILED, OK, UNREACHABLE
from bus_kv.tools.cli import damage_checks, zone_checks
from bus_kv.tools.cli.command import Call, CommandFailed, UsageError, confirm, no_node_failure
from bus_kv.tools.cli.evidence import NO_COORDINATOR, NO_NODE, Evidence, Unanswered
from bus_kv.tools.cli.finding import Finding
from bus_kv.tools.cli.output import ids_text
from bus_kv.tools.cli.upgrade import summary_of
from bus_kv.tools.cli.zone_checks import NodeContact

QUOTA_NOTED_SHARE = 0.9
_RESTORE_MIN_QUORUM = "to require a majority again: bus-kv config set min_copies 0 --keyspace NAME"
_REACH_MIN_QUORUM = (
    "start the missing nodes, or add one; to accept fewer copies: bus-kv config set min_copies 1 --keyspace NAME"
)
_REACH_STORE = "start the NATS servers with JetStream, or mend the links to them, until a majority is reachable"
_NODE_ADVICE = {
    SILENT_TROUBLE: "check the links to the silent nodes, and restart those that have stopped or hang",
    FORBIDDEN_TROUBLE: "give the nodes the rights of bus-kv permissions, and callers an inbox that these allow",
    SLOW_DISK: "check the slow disk and the kernel's log",
    DAMAGE_TROUBLE: "follow the advice for damage",
    AMNESIA_TROUBLE: "start all stopped nodes, because they may have the forgotten writes",
}
_QUESTION = (
    "Restore the newest shard map stored on the nodes? Do this only if JetStream has lost the "
    "map, and start as many nodes as possible first."
)


async def doctor(
    call: Call,
    restore_map: Annotated[bool, typer.Option("--restore-map", help="restore the shard map from the nodes")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="skip the confirmation prompt")] = False,
) -> int:
    """Check the cluster and suggest a fix for each problem. Exits with 1 if there is a problem, not for a warning.

    Each check runs by itself. One that gets no answer in time is UNKNOWN, which counts as a problem.

    If JetStream has lost the shard map or holds an outdated one, the nodes keep serving, but the map cannot be
    changed. --restore-map restores the newest map stored on any node. docs/how-to/troubleshoot.md explains every line.

    - `bus-kv doctor`
    - `bus-kv doctor --restore-map`
    """
    if restore_map:
        if not yes:
            confirm(_QUESTION)
        reply = await call.admin("restore", {})
        call.out.result(reply, f"restored: map version {reply['map_version']} is in effect")
        return OK
    async with call.client() as db, aclosing(Evidence(db)) as evidence:
        findings = await _examine(evidence)
        has_no_node = await _is_silent(evidence.copy) and await _is_silent(evidence.health)
        if has_no_node and await _is_silent(evidence.store):
            raise no_node_failure(call.options)
    call.out.document({"checks": findings})
    rows = [[f.check, f.result, f.found, f.advice] for f in findings]
    call.out.table(["check", "result", "found", "advice"], rows)
    return UNREACHABLE if has_no_node else OK if all(finding.ok for finding in findings) else FAILED


async def _is_silent(answer: Awaitable[object]) -> bool:
    try:
        await answer
    except Unanswered as error:
        return error.reason in (NO_NODE, NO_COORDINATOR)
    return False


async def _examine(evidence: Evidence) -> list[Finding]:
    """Run all checks at once. One that fails keeps what it has found, and does not affect the others."""

    async def run(name: str, check: Callable[[Evidence], AsyncIterator[list[Finding]]]) -> list[Finding]:
        findings = []
        try:
            async for found in check(evidence):
                findings += found
            return findings
        except Unanswered as error:
            reason, advice = error.reason, error.advice
        except Exception as error:  # such as a reply that this release cannot read
            reason, advice = reason_of(error), "use the same release as the cluster; if this stays, report it as a bug"
        return [*findings, Finding.not_checked(name, reason, advice)]

    checks = {
        "nodes": _check_nodes,
        "coordinator": _check_coordinator,
        "map": _check_map,
        "releases": _check_releases,
        "service": _check_service,
        "keyspaces": _check_keyspaces,
        "members": _check_members,
        "damage": _check_damage,
        "scrub": _check_scrubs,
        "zones": _check_zones,
    }
    results = await asyncio.gather(*[run(name, check) for name, check in checks.items()])
    return [finding for findings in results for finding in findings]


async def _check_nodes(evidence: Evidence) -> AsyncIterator[list[Finding]]:
    yield [_nodes(await evidence.stats)]
    health = await evidence.health
    if unheard := sorted(health.silent_nodes & (await evidence.contacts).keys()):
        found = f"{health.node} gets no reply in time from nodes that are running: {ids_text(unheard)}"
        yield [Finding("nodes", False, found, "check their load, and the routes between the NATS servers")]


async def _check_coordinator(evidence: Evidence) -> AsyncIterator[list[Finding]]:
    try:
        reply = await evidence.store
    except Unanswered as error:
        if error.reason != NO_COORDINATOR:
            raise
        yield [Finding("coordinator", False, "none is active, so failover does not work", error.advice)]
        return
    if reply.store_failure:
        yield [Finding("coordinator", False, "one answers, but cannot renew its lease", "follow the advice for map")]
        return
    yield [Finding("coordinator", True, "one is active")]
    with suppress(Unanswered):  # other checks report that
        yield zone_checks.missing_standby(await evidence.map, (await evidence.releases).coordinators)


async def _check_map(evidence: Evidence) -> AsyncIterator[list[Finding]]:
    trouble = ""
    with suppress(Unanswered):
        trouble = "".join([text for text in (await evidence.health).reasons if text.startswith(STORE_REASON)])
    advice = _REACH_STORE if SILENT_TROUBLE in trouble else "with a coordinator, run bus-kv doctor --restore-map"
    seen_by_node = [Finding("map", False, trouble, advice)] if trouble else []
    try:
        reply = await evidence.store
    except Unanswered:
        if not trouble:
            raise
        yield seen_by_node
        return
    if failure := reply.store_failure:
        advice = f"check JetStream and the quota of its account; {_REACH_STORE}"
        yield [Finding("map", False, f"the store fails, so failover does not work: {failure}", advice)]
    elif reply.is_behind:
        found = f"the store has version {reply.map_version}, but nodes have a newer one"
        yield [Finding("map", False, found, "bus-kv doctor --restore-map")]
    else:
        yield seen_by_node or [Finding("map", True, f"version {reply.map_version}")]
        if (failure := reply.step_down_failure) is not None:
            found = f"its leader stays on a primary's machine, whose loss would pause writes for an election: {failure}"
            advice = "check the permissions of the coordinators, and JetStream; they try again within five minutes"
            yield [Finding("map", True, found, advice, warning=True)]
        if reply.recovered:  # the groups that `bus-kv recover` restarted from a single replica
            names = ", ".join([f"{id} in epoch {epoch}" for id, epoch in sorted(reply.recovered.items())])
            advice = "if a lost disk returns, list its extra writes with bus-kv oplog --outcome rolled_back"
            yield [Finding("recovered", True, f"forced recovery from one replica: {names}", advice)]
        if missing := zone_checks.missing_map_replicas(reply.servers):
            yield missing
        elif not trouble:
            with suppress(Unanswered):  # the check of the zones reports that
                yield zone_checks.map_at_risk(await evidence.map, reply.servers, await _zoned_contacts(evidence))


async def _check_releases(evidence: Evidence) -> AsyncIterator[list[Finding]]:
    is_mixed, found, advice = summary_of(await evidence.releases)
    yield [Finding("releases", not is_mixed, found, advice)]


async def _check_service(evidence: Evidence) -> AsyncIterator[list[Finding]]:
    health = await evidence.health
    yield [await _serving(evidence, health)]
    for text in health.warnings:
        if text.startswith(SUBSCRIPTIONS_WARNING):
            advice = "for faster plain requests, raise max_subscriptions of the server, the account and the user node"
            yield [Finding("subscriptions", True, text, advice)]
        else:
            yield [Finding("copies", True, text, _RESTORE_MIN_QUORUM)]
    if found := "; ".join([text for text in health.reasons if text.startswith(PAYLOAD_REASON)]):
        yield [Finding("payload", False, found, "give all NATS servers, accounts and users the same max_payload")]


async def _check_keyspaces(evidence: Evidence) -> AsyncIterator[list[Finding]]:
    map = await evidence.map
    yield [*_keyspaces(map), *_moves(map), *[_staged(name, staging) for name, staging in map.staged.items()]]
    yield _quotas(map, await evidence.stats)


async def _check_members(evidence: Evidence) -> AsyncIterator[list[Finding]]:
    stats, health = await evidence.stats, await evidence.health
    if short := [group.id for group in stats.groups if group.under_replicated]:
        found = f"{len(short)} of {stats.total_groups} groups are under-replicated: {', '.join(short[:10])}"
        advice = "members are added automatically if enough nodes are up: see bus-kv groups list"
        if not health.serving:
            advice = "a group that has stopped gets no members: follow the advice for service first"
        yield [Finding("members", False, found, advice)]
    else:
        yield [Finding("members", True, "every group is fully replicated")]


async def _check_damage(evidence: Evidence) -> AsyncIterator[list[Finding]]:
    yield damage_checks.damaged_nodes(await evidence.stats, system_ms())


async def _check_scrubs(evidence: Evidence) -> AsyncIterator[list[Finding]]:
    interval_s = shaped((await evidence.map).settings.get("scrub_interval_s", 0), int)
    yield damage_checks.scrubs(await evidence.stats, interval_s, system_ms())


async def _check_zones(evidence: Evidence) -> AsyncIterator[list[Finding]]:
    map = await evidence.map
    yield zone_checks.lost_zones(map) or [zone_checks.shared_zones(await evidence.stats)]
    yield zone_checks.groups_at_risk(map) + zone_checks.unknown_primary_zones(map)
    yield zone_checks.distance(map, await _zoned_contacts(evidence))


async def _zoned_contacts(evidence: Evidence) -> list[NodeContact]:
    zones = zone_checks.zones_of(await evidence.map)
    return [contact for contact in (await evidence.contacts).values() if contact.zone in zones]


def _nodes(stats: ClusterStats) -> Finding:
    troubles = [f"{node.id} {node.trouble}" for node in stats.nodes if node.trouble]
    drains = [n for n in stats.nodes if n.state in ("draining", "drained")]
    others = "".join([f", {node.id} is {node.state}" for node in drains])
    found = f"{stats.healthy_nodes} of {stats.total_nodes} are up{others}"
    if not troubles:
        return Finding("nodes", True, found)
    special = [advice for words, advice in _NODE_ADVICE.items() if any(words in trouble for trouble in troubles)]
    advice = "; ".join(special) or "start stopped nodes (bus-kv serve node), free up full disks, synchronize clocks"
    return Finding("nodes", False, f"{found}; {', '.join(troubles)}", advice)


async def _serving(evidence: Evidence, health: Health) -> Finding:
    if health.serving:
        return Finding("service", True, "every shard is served")
    found = "; ".join(health.reasons)
    try:
        plan, map = await evidence.recovery_plan(), await evidence.map
    except Unanswered:
        advice = "follow the advice for nodes, coordinator and map, then check again"
        return Finding("service", False, found, advice)
    if not plan.lost:
        advice = _REACH_MIN_QUORUM if health.below_floor else "the cluster is recovering: check again shortly"
        if DAMAGE_TROUBLE in found and not health.below_floor:
            advice = _NODE_ADVICE[DAMAGE_TROUBLE]
        return Finding("service", False, found, advice)
    steps = ["`bus-kv recover`"] if any(group.copies for group in plan.groups) else []
    steps += _steps_to_restore(plan, map)
    names = ", ".join([node for node in (*plan.lost, *plan.unasked) if node not in plan.amnesic])
    advice = f"start {names} with the existing data; if it is permanently lost, run "
    if not names:
        advice = "no other node can have the forgotten writes; to go on without them, run "
    return Finding("service", False, found, advice + ", then ".join(steps))


def _steps_to_restore(plan: RecoveryPlan, map: PublicMap) -> list[str]:
    """Return the commands that bring back the groups of which no replica is left. They spare other keyspaces."""
    gone = [group.group for group in plan.groups if group.lost and not group.copies]
    keyspaces = {shard.keyspace for shard in map.shards if shard.group in gone}
    options = "".join([f" --keyspace {name}" for name in sorted(keyspaces - map.staged.keys())])
    restore = [f"`bus-kv restore FOLDER --replace{options}`"] if options else []
    return [*[f"`bus-kv shards delete {id} --force`" for id in gone], *restore]


def _quotas(map: PublicMap, stats: ClusterStats) -> list[Finding]:
    """Report the keyspaces that are above their quota, and note those that are near it."""
    findings = []
    for name, size in stats.keyspace_bytes(map).items():
        quota = map.keyspaces[name].quota_bytes
        if size and quota and size >= QUOTA_NOTED_SHARE * quota:
            found = f"keyspace {name} has {size:,} bytes, and its quota is {quota:,}"
            found += ", so it refuses writes that grow it" if size > quota else ""
            advice = f"delete keys, or run `bus-kv config set quota_bytes BYTES --keyspace {name}`"
            findings.append(Finding("quota", size <= quota, found, advice))
    return findings


def _keyspaces(map: PublicMap) -> list[Finding]:
    """Report the keys that have no owner. An operator may leave a gap on purpose, so that is only a note."""
    shards: dict[str, list[PublicShard]] = {name: [] for name in map.keyspaces}
    for shard in map.shards:
        shards[shard.keyspace].append(shard)
    findings = []
    if empty := [name for name, own in shards.items() if not own]:
        found = f"without a shard, so every request gets NO_SHARD: {ids_text(empty)}"
        advice = (
            f"`bus-kv shards create ID --keyspace {empty[0]}` starts it empty; "
            f"`bus-kv restore FOLDER --replace --keyspace {empty[0]}` fills it from a backup"
        )
        findings.append(Finding("keyspaces", False, found, advice))
    if partial := [name for name, own in shards.items() if own and _has_gap(own)]:
        found = f"with key ranges that no shard owns: {ids_text(partial)}"
        advice = "these keys get NO_SHARD: see bus-kv shards list and bus-kv shards create"
        findings.append(Finding("keyspaces", True, found, advice))
    return findings


def _has_gap(shards: list[PublicShard]) -> bool:
    """`shards` are those of one keyspace, in key order."""
    return [b"", *[s.end for s in shards]] != [*[s.start for s in shards], None]


def _moves(map: PublicMap) -> list[Finding]:
    moving = [shard.id for shard in map.shards if shard.to is not None]
    found = f"moving to another group: {ids_text(moving)}"
    advice = "a move needs a coordinator and both groups: see bus-kv operations list"
    return [Finding("moves", True, found, advice)] if moving else []


def _staged(name: str, staging: PublicStaging) -> Finding:
    """Report a staged keyspace. Only the operator knows whether its restore is still running."""
    if staging.revealing:
        found = f"{name} is becoming {staging.target}, whose requests wait"
        advice = "this needs a coordinator and the groups of both keyspaces: check again shortly"
        return Finding("restore", False, found, advice)
    age_s = max(time.time() - staging.since_ms / 1000, 0)
    found = f"{name} was staged for {staging.target} {age_s // 60:,.0f} min ago"
    advice = f"if no restore is running: bus-kv keyspaces delete {name} --force"
    return Finding("restore", True, found, advice)


# ---- recover ----


async def recover(
    call: Call,
    plan: Annotated[str | None, typer.Option(metavar="ID", help="execute this plan without confirmation")] = None,
    lost: Annotated[str | None, typer.Option(metavar="NODES", help="nodes whose disks are lost, like n2,n3")] = None,
) -> None:
    """Restart groups from their best remaining replica after permanent disk loss.

    A group stops when it loses too many members. If you can start those nodes with their existing data, do that
    instead: it loses nothing. This command abandons their disks. It shows the best replica of each group and the
    writes that may be missing, and asks for confirmation. If a lost disk returns later, bus-kv oplog --outcome
    rolled_back lists the writes that only this disk had. A group without a usable replica needs bus-kv restore.

    - `bus-kv recover`
    - `bus-kv recover --plan 7f3a01bc --lost n2,n3`
    """
    if (plan is None) != (lost is None):
        raise UsageError("use --plan together with --lost, as bus-kv recover prints them")
    if plan is None or lost is None:
        found = shaped(await call.admin("recover", {}), RecoveryPlan)
        if call.out.as_json:
            call.out.document(found)
            return
        if not found.groups:
            call.out.line("nothing to recover: no group is blocked by a lost disk")
            return
        plan, names = found.plan, found.lost
        _print_plan(call, found, await call.with_client(lambda db: db.map()))
        if not any(group.copies for group in found.groups):
            raise CommandFailed("PRECONDITION_FAILED", "no group can be recovered; nothing was changed")
        call.out.line("To recover the groups that have a replica in a script, use:")
        call.out.line(f"bus-kv recover --plan {plan} --lost {','.join(names)}")
        question = f"Discard the writes stored only on {', '.join(names)}, and continue from these replicas?"
        confirm(question, "nothing was changed")
    else:
        names = lost.split(",")
    reply = shaped(await call.admin("recover", {"plan": plan, "lost": names}), RecoveryResult)
    call.out.document(reply)
    for group in reply.recovered:
        epoch, seq = group.last
        call.out.line(f"recovered group {group.group} from node {group.node} at ({epoch}, {seq})")
    call.out.line("requests at quorum wait until a majority has a copy again: see bus-kv status")
    if reply.left:
        call.out.line(f"not recovered: {', '.join(reply.left)}; run bus-kv recover again")


def _print_plan(call: Call, found: RecoveryPlan, map: PublicMap) -> None:
    rows = [
        [s.group, ids_text(s.shards), *_best(s.copies), _missing(s.heard, s.missing), ", ".join(s.lost)]
        for s in found.groups
    ]
    columns = ["group", "shards", "best replica", "log end", "written", "missing", "lost disks"]
    call.out.table(columns, rows)
    call.out.line()
    call.out.line("A missing write may be a lock. Its holder stops when the outage has lasted for its TTL.")
    if found.amnesic:
        call.out.line(f"These nodes run, but may have forgotten writes: {', '.join(found.amnesic)}.")
    if found.amnesic != found.lost:
        call.out.line("If one of these disks still exists, start its node instead.")
    if unasked := found.unasked:
        call.out.line(f"Nodes that are down may have a better replica: start {', '.join(unasked)} first.")
    if steps := _steps_to_restore(found, map):
        call.out.line(
            "A group without a usable replica can only come back from a backup. Save the data directories and run:"
        )
        for step in steps:
            call.out.line(step.strip("`"))


def _best(copies: Sequence[RemainingReplica]) -> list[str]:
    if not copies:
        return ["none usable", "-", "-"]
    best = copies[0]
    caveat = "" if best.is_whole else " (may lack keys that were overwritten later)"
    epoch, seq = best.last
    return [best.node + caveat, f"({epoch}, {seq})", time_text(best.time_ms)]


def _missing(heard: LogEnd | None, count: int | None) -> str:
    if heard is None or count is None:
        return "unknown"
    when = f"{time_text(heard.time_ms)}, when {heard.node} last reported"
    return f"{count:,} operations up to {when}" if count else f"nothing up to {when}"
