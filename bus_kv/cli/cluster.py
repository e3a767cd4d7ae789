"""Commands about the cluster: status, shards, groups, nodes list."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import typer

from bus_kv.cli.admin import (
    nodes_drain,
    nodes_remove,
    nodes_undrain,
    shards_move,
    shards_split,
    shards_transfer,
)
from bus_kv.cli.cells import bound_text
from bus_kv.cli.command import Call, ask, command
from bus_kv.cli.shards import shards_create, shards_delete, shards_merge, shards_rebalance
from bus_kv.runtime.process import OK

if TYPE_CHECKING:
    from bus_kv.client.client import Client

STATUS_GROUPS_MAX = 20
_ROLES = ("state", "epoch", "primary", "members", "learners", "missing", "lag")
_NUMBERS = ("keys", "bytes", "load")


def register(app: typer.Typer) -> None:
    command(app, "status")(status)
    shards = typer.Typer(no_args_is_help=True, help="The shards and where they are.")
    command(shards, "list")(shards_list)
    command(shards, "create")(shards_create)
    command(shards, "delete")(shards_delete)
    command(shards, "rebalance")(shards_rebalance)
    command(shards, "transfer")(shards_transfer)
    command(shards, "move")(shards_move)
    command(shards, "split")(shards_split)
    command(shards, "merge")(shards_merge)
    app.add_typer(shards, name="shards")
    groups = typer.Typer(no_args_is_help=True, help="The replicated logs that hold the shards.")
    command(groups, "list")(groups_list)
    app.add_typer(groups, name="groups")
    nodes = typer.Typer(no_args_is_help=True, help="The nodes and how they are.")
    command(nodes, "list")(nodes_list)
    command(nodes, "drain")(nodes_drain)
    command(nodes, "undrain")(nodes_undrain)
    command(nodes, "remove")(nodes_remove)
    app.add_typer(nodes, name="nodes")


async def status(call: Call) -> int:
    """Show the health and the size of the cluster, and the groups that need attention.

    - `bus-kv status`
    - `bus-kv status --json`
    """
    health, stats = await ask(call.options, _health_and_stats)
    if call.out.as_json:
        call.out.document({"health": health, "stats": stats})
        return OK
    reasons = "; ".join(health["reasons"]) or "every shard is served"
    call.out.line(f"{health['status']}: {reasons}")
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
        call.out.line(
            f"suspected: {suspect['node']}, by {suspect['by']} {ago_s:,.1f} s ago: {suspect['reason']}"
        )
    return OK


async def _health_and_stats(db: Client) -> tuple[dict[str, Any], dict[str, Any]]:
    return await db.health(), await db.stats()


def _show_replicas(call: Call, groups: list[dict[str, Any]]) -> None:
    """A row for each group, those with too few members or with learners first."""
    calm = [s for s in groups if not (s["under_replicated"] or _in_role(s, "learner"))]
    needy = [group for group in groups if group not in calm]
    rows = [_replicas_row(group) for group in [*needy, *calm][:STATUS_GROUPS_MAX]]
    if rows:
        call.out.line()
        call.out.table(
            ["group", "shards", "primary", "members", "learners", "missing", "lag"], rows
        )
    if len(groups) > STATUS_GROUPS_MAX:
        call.out.note(f"of {len(groups)} groups; all of them: bus-kv groups list")


def _replicas_row(report: dict[str, Any]) -> list[Any]:
    members = [replica["node"] for replica in report["replicas"] if replica["role"] != "learner"]
    missing = max(report["members_wanted"] - len(members), 0)
    learners = ",".join(_in_role(report, "learner")) or None
    return [
        report["id"], report["shards"], report["primary"], ",".join(members), learners, missing,
        _lag_text(report),
    ]  # fmt: skip


def _in_role(report: dict[str, Any], role: str) -> list[str]:
    return [replica["node"] for replica in report["replicas"] if replica["role"] == role]


def _lag_text(report: dict[str, Any]) -> str | None:
    """The replicas that lag behind the primary, and by how many operations; None when none is known to lag."""
    lags = [f"{r['node']} {r['lag']:,}" for r in report.get("replicas", ()) if r["lag"]]
    return ", ".join(lags) or None


async def shards_list(call: Call) -> int:
    """List the shards in key order, those of a hash keyspace in the order of hashes.

    Epoch, primary and members are those of the shard's group: see bus-kv groups list. Keys, bytes and
    load are estimates, some seconds old. Load is the number of operations per second that the primary
    answers, over some ten seconds. Hot shards have more than twice the average load, or more than the
    setting split_load. A shard on its way to another group shows both: g1->g2.

    - `bus-kv shards list`
    - `bus-kv shards list --json`
    """
    map, stats = await ask(call.options, _map_and_stats)
    reports = {report["id"]: report for report in stats["shards"]}
    groups = {report["id"]: report for report in stats["groups"]}
    shards = [
        shard
        | _taken(reports.get(shard["id"], {}), *_NUMBERS, "hot")
        | _replication(groups.get(shard["group"], {}))
        for shard in map["shards"]
    ]
    if call.out.as_json:
        call.out.document({"shards": shards})
        return OK
    columns = ["id", "keyspace", "start", "end", "group", *_ROLES, *_NUMBERS, "hot"]
    policies = {name: keyspace["policy"] for name, keyspace in map["keyspaces"].items()}
    call.out.table(columns, [_shard_row(shard, policies[shard["keyspace"]]) for shard in shards])
    return OK


def _shard_row(shard: dict[str, Any], policy: str) -> list[Any]:
    bounds = [bound_text(shard[name], policy) for name in ("start", "end")]
    hot = "hot" if shard["hot"] else None
    way = "->".join(filter(None, [shard["group"], shard.get("to") or shard.get("taker")]))
    return [shard["id"], shard["keyspace"], *bounds, way, *_cells(shard), hot]


async def groups_list(call: Call) -> int:
    """List the groups. A group is one replicated log with one primary, for any number of shards.

    Missing is the number of members that the group lacks. Lag is the number of operations that a
    replica is behind the primary. Load is the number of operations per second that the primary answers.

    - `bus-kv groups list`
    - `bus-kv groups list --json`
    """
    map, stats = await ask(call.options, _map_and_stats)
    reports = {report["id"]: report for report in stats["groups"]}
    groups = []
    for group in map["groups"]:
        report = reports.get(group["id"], {})
        groups.append(group | _taken(report, "shards", *_NUMBERS) | _replication(report))
    if call.out.as_json:
        call.out.document({"groups": groups})
    else:
        rows = [[group["id"], group["shards"], *_cells(group)] for group in groups]
        call.out.table(["id", "shards", *_ROLES, *_NUMBERS], rows)
    return OK


def _taken(report: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: report.get(name) for name in names}


def _replication(report: dict[str, Any]) -> dict[str, Any]:
    replicas = report.get("replicas", [])
    return _taken(report, "members_wanted", "under_replicated") | {"replicas": replicas}


def _cells(listed: dict[str, Any]) -> list[Any]:
    """The roles and the numbers of a shard or a group."""
    wanted, members = listed["members_wanted"], listed["members"]
    missing = None if wanted is None else max(wanted - len(members), 0)
    roles = [",".join(members), ",".join(listed["learners"]) or None, missing, _lag_text(listed)]
    state = [listed[name] for name in ("state", "epoch", "primary")]
    return [*state, *roles, *(listed[name] for name in _NUMBERS)]


async def nodes_list(call: Call) -> int:
    """List the nodes, with the number of their replicas and of the operations they have answered."""
    map, stats = await ask(call.options, _map_and_stats)
    reports = {report["id"]: report for report in stats["nodes"]}
    nodes = [_with_report(node, reports.get(node["id"], {})) for node in map["nodes"]]
    if call.out.as_json:
        call.out.document({"nodes": nodes})
        return OK
    columns = ["id", "state", "zone", "weight", "replicas", "operations", "version", "incarnation"]
    call.out.table(columns, [[node[name] for name in columns] for node in nodes])
    return OK


def _with_report(node: dict[str, Any], report: dict[str, Any]) -> dict[str, Any]:
    return node | _taken(report, "replicas", "operations", "version")


async def _map_and_stats(db: Client) -> tuple[dict[str, Any], dict[str, Any]]:
    return await db.map(), await db.stats()
