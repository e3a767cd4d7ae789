"""Turns what the monitor knows into what the page and `bus-kv top` show."""

from __future__ import annotations

import re
import time
from typing import TYPE_CHECKING, Any

from bus_kv.client.admin import visible_keyspaces
from bus_kv.core.operations import operations_in
from bus_kv.protocol.ranges import HASH_BYTES
from observability.console.monitor import Probed
from observability.console.text import escaped

if TYPE_CHECKING:
    from observability.console.monitor import Monitor


def cluster_view(monitor: Monitor) -> dict[str, Any]:
    """Return the verdict, the nodes with their replicas, the groups, and what is under way."""
    map, stats, health = monitor.map, monitor.stats, monitor.health
    problem = monitor.problem if monitor.bus.is_connected else "the connection to NATS is lost"
    nodes = {node["id"]: _node(monitor, node) for node in sorted(map["nodes"], key=_by_id)}
    for report in stats["nodes"]:
        if (node := nodes.get(report["id"])) and report["state"] != "down":
            node["trouble"] = report["trouble"] or node["trouble"]

    reports, groups = {report["id"]: report for report in stats["groups"]}, []
    for group in sorted(map["groups"], key=_by_id):
        id, report = group["id"], reports.get(group["id"], {})
        groups.append(group | {n: report.get(n) for n in ("shards", "keys", "bytes", "load")})
        # Only the primary knows the current lag. Heartbeats are from different moments.
        lags = monitor.nodes.get(group["primary"], Probed()).reply.get("lag", {}).get(id, {})
        for name in nodes.keys() & {*group["members"], *group["learners"]}:
            role = "learner" if name in group["learners"] else "backup"
            role = "primary" if name == group["primary"] else role
            lag = None if nodes[name]["state"] == "silent" else lags.get(name)
            nodes[name]["replicas"].append({"group": id, "role": role, "lag": lag})

    # The reply to `health` may be older than these signs. It uses the same words.
    signs = {"silent": "does not answer", "down": "is down"}
    seen = [f"node {id} {signs[n['state']]}" for id, n in nodes.items() if n["state"] in signs]
    if time.monotonic() > monitor.coordinator_due_s:
        seen.insert(0, "no coordinator is running, so no primary can be replaced: start one")
    reasons = [*dict.fromkeys(seen + health.get("reasons", []))]
    status = "unavailable" if not health.get("serving") else "degraded" if reasons else "healthy"
    if problem or not health:
        status, reasons = "unknown", [problem or "checking"]

    # A suspicion may end without an event, for example with its coordinator.
    epochs = {(group["id"], group["epoch"]) for group in groups}
    takeovers = [t for i, t in monitor.takeovers.items() if t["state"] != "detecting" or i in epochs]
    return {
        "now_ms": round(time.time() * 1000),
        "root": monitor.root,
        "status": status,
        "reasons": reasons,
        "nodes": [*nodes.values()],
        "groups": groups,
        "shards": len(map["shards"]),
        "keys": stats.get("keys"),
        "bytes": stats.get("bytes"),
        "keyspaces": visible_keyspaces(map),
        "operations": [*operations_in(map, reports)],
        "backlogs": monitor.backlogs,
        "takeovers": sorted(takeovers, key=lambda takeover: -takeover["time_ms"]),
    }


def _node(monitor: Monitor, node: dict[str, Any]) -> dict[str, Any]:
    probed, state = monitor.nodes.get(node["id"], Probed()), node["state"]
    if not monitor.bus.is_connected:
        state = "unknown"
    elif probed.silent_since_s and state != "down":
        state = "silent"
    reply, cpu = {} if probed.silent_since_s else probed.reply, None
    if reply and (passed_ms := probed.cpu[-1][0] - probed.cpu[0][0]) > 0:
        cpu = round((probed.cpu[-1][1] - probed.cpu[0][1]) * 1000 / passed_ms, 2)
    return {
        "id": node["id"],
        "state": state,
        "zone": node["zone"],
        "release": node["release"],
        "cpu": cpu,
        **{name: reply.get(name) for name in ("memory_bytes", "disk_used_bytes", "disk_free_bytes")},
        "trouble": "" if probed.silent_since_s else probed.refusal,
        "replicas": [],
    }


def shards_view(map: dict[str, Any], stats: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the shards in the order of their keys, with their sizes and loads."""
    reports = {report["id"]: report for report in stats["shards"]}
    shards = []
    for shard in map["shards"]:
        report = reports.get(shard["id"], {})
        is_hash = map["keyspaces"][shard["keyspace"]]["policy"] == "hash"
        bounds = {name: shard[name] or b"" for name in ("start", "end")}
        shards.append(
            {name: shard.get(name) for name in ("id", "keyspace", "group", "primary", "state")}
            | {name: b[:HASH_BYTES].hex() if is_hash else escaped(b) for name, b in bounds.items()}
            | {name: report.get(name) for name in ("keys", "bytes", "load", "hot")}
            | {"to": shard.get("to") or shard.get("taker"), "is_hash": is_hash}
        )
    return shards


def _by_id(record: dict[str, Any]) -> str:
    """Sort n2 before n10."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(20), record["id"])
