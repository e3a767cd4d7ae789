"""Commands that show the state of the cluster: status, and the lists of shards, groups and nodes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.tools.cli.command import Call
from bus_kv.tools.cli.output import bound_text

if TYPE_CHECKING:
    from bus_kv.client.client import Client

STATUS_GROUPS_MAX = 20
_ROLES = ("state", "epoch", "primary", "members", "learners", "missing", "lag")
_NUMBERS = ("keys", "bytes", "load")


async def status(call: Call) -> None:
    """Show the health and size of the cluster, and the groups that need attention.

    - `bus-kv status`
    - `bus-kv status --json`
    """
    health, stats = await call.with_client(_health_and_stats)
    call.out.document({"health": health, "stats": stats})
    reasons = "; ".join(health["reasons"]) or "every shard is served"
    call.out.line(f"{health['status']}: {reasons}")
    for warning in health.get("warnings", ()):
        call.out.line(f"warning: {warning}")
    fields = {
        "nodes": "total_nodes",
        "healthy": "healthy_nodes",
        "groups": "total_groups",
        "shards": "total_shards",
        "keys": "keys",
        "bytes": "bytes",
        "map version": "map_version",
        "latency ms": "average_latency_ms",
    }
    call.out.table([*fields], [[stats[name] for name in fields.values()]])
    _show_replicas(call, stats["groups"])
    for suspect in stats["suspects"]:
        ago_s = suspect["age_ms"] / 1000
        call.out.line(f"suspected: {suspect['node']}, by {suspect['by']} {ago_s:,.1f} s ago: {suspect['reason']}")


async def _health_and_stats(db: Client) -> tuple[dict[str, Any], dict[str, Any]]:
    return await db.health(), await db.stats()


def _show_replicas(call: Call, groups: list[dict[str, Any]]) -> None:
    """Print one row per group. Groups that are under-replicated or have learners come first."""
    healthy = [s for s in groups if not (s["under_replicated"] or _in_role(s, "learner"))]
    degraded = [group for group in groups if group not in healthy]
    rows = [_replicas_row(group) for group in [*degraded, *healthy][:STATUS_GROUPS_MAX]]
    if rows:
        call.out.line()
        call.out.table(["group", "shards", "primary", "members", "learners", "missing", "lag"], rows)
    if len(groups) > STATUS_GROUPS_MAX:
        call.out.note(f"to see all {len(groups)} groups, run bus-kv groups list")


def _replicas_row(report: dict[str, Any]) -> list[Any]:
    members = [replica["node"] for replica in report["replicas"] if replica["role"] != "learner"]
    learners = ",".join(_in_role(report, "learner")) or None
    return [
        report["id"],
        report["shards"],
        report["primary"],
        ",".join(members),
        learners,
        report.get("missing"),
        _lag_text(report),
    ]


def _in_role(report: dict[str, Any], role: str) -> list[str]:
    return [replica["node"] for replica in report["replicas"] if replica["role"] == role]


def _lag_text(report: dict[str, Any]) -> str | None:
    """List the lagging replicas with their lag in operations. Return None if no lag is known."""
    lags = [f"{r['node']} {r['lag']:,}" for r in report.get("replicas", ()) if r["lag"]]
    return ", ".join(lags) or None


async def shards_list(call: Call) -> None:
    """List the shards in key order, or in hash order for a hash keyspace.

    Epoch, primary and members refer to the shard's group; see bus-kv groups list. Keys, bytes and load are
    estimates and may be a few seconds old. Load is the primary's operations per second, averaged over about ten
    seconds. A shard is hot if its load exceeds twice the average or the split_load setting. A shard that is moving
    shows both groups: g1->g2.

    - `bus-kv shards list`
    - `bus-kv shards list --json`
    """
    map, stats = await call.with_client(_map_and_stats)
    reports = {report["id"]: report for report in stats["shards"]}
    groups = {report["id"]: report for report in stats["groups"]}
    shards = [
        shard | _pick(reports.get(shard["id"], {}), *_NUMBERS, "hot") | _replication(groups.get(shard["group"], {}))
        for shard in map["shards"]
    ]
    call.out.document({"shards": shards})
    columns = ["id", "keyspace", "start", "end", "group", *_ROLES, *_NUMBERS, "hot"]
    policies = {name: keyspace["policy"] for name, keyspace in map["keyspaces"].items()}
    call.out.table(columns, [_shard_row(shard, policies[shard["keyspace"]]) for shard in shards])


def _shard_row(shard: dict[str, Any], policy: str) -> list[Any]:
    bounds = [bound_text(shard[name], policy) for name in ("start", "end")]
    hot = "hot" if shard["hot"] else None
    groups = "->".join(filter(None, [shard["group"], shard.get("to") or shard.get("taker")]))
    return [shard["id"], shard["keyspace"], *bounds, groups, *_cells(shard), hot]


async def groups_list(call: Call) -> None:
    """List the groups. A group is a replicated log with one primary and any number of shards.

    Missing is the number of members that the group lacks or that are down or empty. Lag is the number of operations
    by which a replica trails the primary. Load is the primary's operations per second.

    - `bus-kv groups list`
    - `bus-kv groups list --json`
    """
    map, stats = await call.with_client(_map_and_stats)
    reports = {report["id"]: report for report in stats["groups"]}
    groups = []
    for group in map["groups"]:
        report = reports.get(group["id"], {})
        groups.append(group | _pick(report, "shards", *_NUMBERS) | _replication(report))
    call.out.document({"groups": groups})
    rows = [[group["id"], group["shards"], *_cells(group)] for group in groups]
    call.out.table(["id", "shards", *_ROLES, *_NUMBERS], rows)


def _pick(report: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: report.get(name) for name in names}


def _replication(report: dict[str, Any]) -> dict[str, Any]:
    replicas = report.get("replicas", [])
    return _pick(report, "members_wanted", "missing", "under_replicated") | {"replicas": replicas}


def _cells(listed: dict[str, Any]) -> list[Any]:
    """Return the columns `_ROLES` and `_NUMBERS` for a shard or a group."""
    members, missing = listed["members"], listed["missing"]
    roles = [",".join(members), ",".join(listed["learners"]) or None, missing, _lag_text(listed)]
    state = [listed[name] for name in ("state", "epoch", "primary")]
    return [*state, *roles, *(listed[name] for name in _NUMBERS)]


async def nodes_list(call: Call) -> None:
    """List the nodes with their releases and their replica and operation counts."""
    map, stats = await call.with_client(_map_and_stats)
    reports = {report["id"]: report for report in stats["nodes"]}
    reported = ("replicas", "operations", "version")
    nodes = [node | _pick(reports.get(node["id"], {}), *reported) for node in map["nodes"]]
    call.out.document({"nodes": nodes})
    columns = ["id", "state", "zone", "weight", "replicas", "operations", "release", "incarnation"]
    call.out.table(columns, [[node[name] for name in columns] for node in nodes])


async def _map_and_stats(db: Client) -> tuple[dict[str, Any], dict[str, Any]]:
    return await db.map(), await db.stats()
