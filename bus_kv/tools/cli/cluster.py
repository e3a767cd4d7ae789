"""Commands that show the state of the cluster: status, and the lists of shards, groups and nodes."""

from __future__ import annotations

import asyncio

from bus_kv.client.client import Client
from bus_kv.core.operations import scrub_summary
from bus_kv.errors import ShardUnavailable
from bus_kv.protocol.codec import unshaped
from bus_kv.protocol.public_map import PublicGroup, PublicMap, PublicShard
from bus_kv.protocol.status import ClusterStats, GroupStats, Health, ShardStats
from bus_kv.runtime.clock import time_text
from bus_kv.tools.cli.command import Call
from bus_kv.tools.cli.output import Output, bound_text, picked

STATUS_GROUPS_MAX = 20
STORE_WAIT_S = 4.0
_ROLES = ("state", "epoch", "primary", "members", "learners", "missing", "lag")
_NUMBERS = ("keys", "bytes", "load")


async def status(call: Call) -> None:
    """Show the health and size of the cluster, the groups with their last scrub, and the wanted nodes.

    - `bus-kv status`
    - `bus-kv status --json`
    """
    health, stats, map = await call.with_client(_health_stats_and_map)
    call.out.document({"health": health, "stats": stats, "autoscaling": map.autoscaling})
    call.out.line(f"{health.status}: {'; '.join(health.reasons) or 'every shard is served'}")
    for warning in health.warnings:
        call.out.line(f"warning: {warning}")
    if scaling := map.autoscaling:
        cores, fullest = sum([n.cpu or 0 for n in stats.nodes]), max([n.disk or 0 for n in stats.nodes])
        call.out.line(f"autoscale {map.settings['autoscale']} wants {scaling.wanted} nodes: {scaling.reason}")
        call.out.line(f"the nodes serve with {cores:.1f} cores, and the fullest disk is {fullest:.0%} full")
    counts = stats.total_nodes, stats.healthy_nodes, stats.total_groups, stats.total_shards, stats.keys, stats.bytes
    columns = ["nodes", "healthy", "groups", "shards", "keys", "bytes", "map version", "latency ms"]
    call.out.table(columns, [[*counts, stats.map_version, stats.average_latency_ms]])
    _show_replicas(call, stats.groups)
    for suspect in stats.suspects:
        ago_s = suspect.age_ms / 1000
        call.out.line(f"suspected: {suspect.node}, by {suspect.by} {ago_s:,.1f} s ago: {suspect.reason}")


async def _health_stats_and_map(db: Client) -> tuple[Health, ClusterStats, PublicMap]:
    health = await db.health()
    return health, (await db.stats()).without(health.silent_nodes), await db.map(cached=True)


def _show_replicas(call: Call, groups: list[GroupStats]) -> None:
    """Print one row per group. Those that need attention come first."""
    rows = []
    for group in sorted(groups, key=_is_fine)[:STATUS_GROUPS_MAX]:
        members = ",".join(replica.node for replica in group.replicas if replica.role != "learner")
        roles = group.primary, members, _learners(group), group.missing, _lags(group)
        scrub = (time_text(group.scrub.checked_ms), scrub_summary(group.scrub)) if group.scrub else (None, None)
        rows.append([group.id, group.shards, *roles, *scrub])
    if rows:
        call.out.line()
        call.out.table(
            ["group", "shards", "primary", "members", "learners", "missing", "lag", "checked", "found"], rows
        )
    if len(groups) > STATUS_GROUPS_MAX:
        call.out.note(f"to see all {len(groups)} groups, run bus-kv groups list")


def _is_fine(group: GroupStats) -> bool:
    return not (group.under_replicated or _learners(group) or (group.scrub and group.scrub.has_findings))


def _learners(group: GroupStats) -> str | None:
    return ",".join(replica.node for replica in group.replicas if replica.role == "learner") or None


def _lags(group: GroupStats) -> str | None:
    """List the lagging replicas with their lag in operations. Return None if no lag is known."""
    return ", ".join(f"{replica.node} {replica.lag:,}" for replica in group.replicas if replica.lag) or None


async def shards_list(call: Call) -> None:
    """List the shards in key order, or in hash order for a hash keyspace.

    Epoch, primary and members refer to the shard's group; see bus-kv groups list. Keys, bytes and load are
    estimates and may be a few seconds old. Load is the primary's operations per second, averaged over about ten
    seconds. A shard is hot if its load exceeds twice the average or the split_load setting. A shard that is moving
    shows both groups: g1->g2.

    - `bus-kv shards list`
    - `bus-kv shards list --json`
    """
    map, stats = await map_and_stats(call)
    reports, groups = {s.id: s for s in stats.shards}, {group.id: group for group in stats.groups}
    shards, rows = [], []
    for shard in map.shards:
        report, group = reports.get(shard.id), groups.get(shard.group)
        shards.append(unshaped(shard) | picked(report, *_NUMBERS, "hot") | _replication(group))
        bounds = [bound_text(bound, map.keyspaces[shard.keyspace].policy) for bound in (shard.start, shard.end)]
        route = "->".join(filter(None, [shard.group, shard.to or shard.taker]))
        hot = "hot" if report and report.hot else None
        rows.append([shard.id, shard.keyspace, *bounds, route, *_cells(shard, group, report), hot])
    call.out.document({"shards": shards})
    call.out.table(["id", "keyspace", "start", "end", "group", *_ROLES, *_NUMBERS, "hot"], rows)


async def groups_list(call: Call) -> None:
    """List the groups. A group is a replicated log with one primary and any number of shards.

    Missing is the number of members that the group lacks or that are down or empty. Lag is the number of operations
    by which a replica trails the primary. Load is the primary's operations per second.

    - `bus-kv groups list`
    - `bus-kv groups list --json`
    """
    map, stats = await map_and_stats(call)
    reports = {report.id: report for report in stats.groups}
    groups, rows = [], []
    for group in map.groups:
        report = reports.get(group.id)
        groups.append(unshaped(group) | picked(report, "shards", *_NUMBERS) | _replication(report))
        rows.append([group.id, report and report.shards, *_cells(group, report, report)])
    call.out.document({"groups": groups})
    call.out.table(["id", "shards", *_ROLES, *_NUMBERS], rows)


def _replication(report: GroupStats | None) -> dict[str, object]:
    replicas = report.replicas if report else []
    return picked(report, "members_wanted", "missing", "under_replicated") | {"replicas": replicas}


def _cells(
    listed: PublicShard | PublicGroup, group: GroupStats | None, report: ShardStats | GroupStats | None
) -> list[object]:
    """Return the columns `_ROLES` and `_NUMBERS` for a shard or a group."""
    roles = listed.state, listed.epoch, listed.primary, ",".join(listed.members), ",".join(listed.learners) or None
    return [*roles, group and group.missing, group and _lags(group), *picked(report, *_NUMBERS).values()]


async def nodes_list(call: Call) -> None:
    """List the nodes with their releases and their replica and operation counts."""
    map, stats = await map_and_stats(call)
    reports = {report.id: report for report in stats.nodes}
    nodes = [unshaped(node) | picked(reports.get(node.id), "replicas", "operations", "version") for node in map.nodes]
    call.out.document({"nodes": nodes})
    columns = ["id", "state", "zone", "weight", "replicas", "operations", "release", "incarnation"]
    call.out.table(columns, [[node[name] for name in columns] for node in nodes])


async def map_and_stats(call: Call) -> tuple[PublicMap, ClusterStats]:
    async def read(db: Client) -> tuple[PublicMap, ClusterStats]:
        return await map_to_show(db, call.out), await db.stats()

    return await call.with_client(read)


async def map_to_show(db: Client, out: Output) -> PublicMap:
    """Return the stored map or, with a warning, a node's copy. A command that changes something needs `db.map`."""
    try:
        async with asyncio.timeout(STORE_WAIT_S):
            return await db.map()
    except (ShardUnavailable, TimeoutError):
        map = await db.map(cached=True)
    out.warning("the map's store does not answer, so this is a node's copy, which may be outdated; see bus-kv doctor")
    return map
