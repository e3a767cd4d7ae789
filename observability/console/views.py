"""Turns what the monitor knows into what the page and `bus-kv top` show."""

from __future__ import annotations

import math
import re
import time
from typing import Literal, TypedDict

from bus_kv.core.operations import operations_in, progress_in, repair_summary, scrub_summary
from bus_kv.core.samples import NatsPeer
from bus_kv.protocol.codec import shaped, unshaped
from bus_kv.protocol.messages.events import ClusterOperation
from bus_kv.protocol.public_map import NodeStatus, PublicGroup, PublicMap, PublicNode
from bus_kv.protocol.ranges import HASH_BYTES
from bus_kv.protocol.status import ClusterStats
from bus_kv.tools.cli.output import picked
from observability.console.monitor import COORDINATOR_S, ClusterMonitor, FailoverShown, Probed
from observability.console.text import escaped

Role = Literal["primary", "backup", "learner"]  # `top --json` calls a follower "backup"
SILENT_SHOWN_S = 600
"""How long a coordinator that has fallen silent stays on the page. Its successor may have another id."""


class ReplicaShown(TypedDict):
    group: str
    role: Role
    lag: int | None


class NodeShown(TypedDict):
    id: str
    state: NodeStatus | Literal["silent", "unknown"]
    zone: str | None
    release: str
    cpu: float | None
    """In cores."""
    memory_bytes: int | None
    disk_used_bytes: int | None
    disk_free_bytes: int | None
    trouble: str
    replicas: list[ReplicaShown]


class CoordinatorShown(TypedDict):
    id: str
    state: Literal["active", "standby", "running", "silent", "unknown"]
    release: str


class NatsShown(NatsPeer):
    users: list[str]
    """The nodes that are connected to it, and the console."""


class ScrubShown(TypedDict):
    group: str
    checked_ms: int | None
    found: str
    has_findings: bool


class RepairShown(TypedDict):
    node: str
    time_ms: int
    """When its latest step began."""
    text: str
    is_open: bool


class ClusterShown(TypedDict):
    now_ms: int
    root: str
    status: str
    reasons: list[str]
    nodes: list[NodeShown]
    primary_zones: list[str]
    coordinators: list[CoordinatorShown] | None
    """None if the console's user may not see them."""
    nats: list[NatsShown]
    backups: dict[str, int] | None
    """Keyspace -> the time of its last completed backup. None until a coordinator has replied."""
    groups: list[dict[str, object]]
    scrubs: list[ScrubShown]
    """Those with findings first, then the oldest."""
    repairs: list[RepairShown]
    shards: int
    keys: int | None
    bytes: int | None
    keyspaces: list[str]
    limits: list[dict[str, object]]
    """Each visible keyspace with its size and its limits."""
    operations: list[ClusterOperation]
    backlogs: int
    takeovers: list[FailoverShown]  # the name in `top --json`


def cluster_view(monitor: ClusterMonitor) -> ClusterShown:
    """Return the verdict, the nodes with their replicas, the groups, and what is under way."""
    map, stats, health = monitor.map, monitor.stats, monitor.health
    problem = monitor.problem if monitor.bus.is_connected else "the connection to NATS is lost"
    nodes = {node.id: _node(monitor, node) for node in sorted(map.nodes, key=_by_id)}
    for known in stats.nodes if stats else ():
        if (node := nodes.get(known.id)) and known.state != "down":
            node["trouble"] = known.trouble or node["trouble"]

    reports, groups = {report.id: report for report in stats.groups} if stats else {}, []
    for group in sorted(map.groups, key=_by_id):
        groups.append(unshaped(group) | picked(reports.get(group.id), "shards", "keys", "bytes", "load"))
        # Only the primary knows the current lag. Heartbeats are from different moments.
        reply = monitor.nodes.get(group.primary, Probed()).reply
        lags = reply["lag"].get(group.id, {}) if reply else {}
        for name in nodes.keys() & {*group.members, *group.learners}:
            role: Role = "primary" if name == group.primary else "learner" if name in group.learners else "backup"
            lag = None if nodes[name]["state"] == "silent" else lags.get(name)
            nodes[name]["replicas"].append({"group": group.id, "role": role, "lag": lag})

    # The reply to `health` may be older than these signs. It uses the same words.
    signs = {"silent": "does not answer", "down": "is down"}
    seen = [f"node {id} {signs[n['state']]}" for id, n in nodes.items() if n["state"] in signs]
    if time.monotonic() > monitor.coordinator_due_s:
        seen.insert(0, "no coordinator is running, so no primary can be replaced: start one")
    reasons = [*dict.fromkeys(seen + (health.reasons if health else []))]
    status = "unavailable" if not (health and health.serving) else "degraded" if reasons else "healthy"
    if problem or not health:
        status, reasons = "unknown", [problem or "checking"]

    sizes = stats.keyspace_bytes(map) if stats else {}
    # A suspicion may end without an event, for example with its coordinator.
    epochs = {(group.id, group.epoch) for group in map.groups}
    failovers = [t for i, t in monitor.failovers.items() if t["state"] != "detecting" or i in epochs]
    return {
        "now_ms": round(time.time() * 1000),
        "root": monitor.root,
        "status": status,
        "reasons": reasons,
        "nodes": [*nodes.values()],
        "primary_zones": shaped(map.settings.get("primary_zones", []), list[str]),
        "coordinators": None if monitor.coordinator_due_s == math.inf else _coordinators(monitor),
        "nats": _nats_servers(monitor),
        "backups": monitor.backups.keyspaces if monitor.backups else None,
        "groups": groups,
        "scrubs": _scrubs(stats) if stats else [],
        "repairs": _repairs(stats) if stats else [],
        "shards": len(map.shards),
        "keys": stats.keys if stats else None,
        "bytes": stats.bytes if stats else None,
        "keyspaces": map.visible_keyspaces,
        "limits": [{"name": n, "bytes": sizes.get(n), **map.keyspaces[n].limits()} for n in map.visible_keyspaces],
        "operations": [*operations_in(map, progress_in(reports.values()))],
        "backlogs": monitor.backlogs,
        "takeovers": sorted(failovers, key=lambda failover: -failover["time_ms"]),
    }


def _node(monitor: ClusterMonitor, node: PublicNode) -> NodeShown:
    probed = monitor.nodes.get(node.id, Probed())
    is_silent = probed.silent_since_s and node.state != "down"
    reply, cpu = None if probed.silent_since_s else probed.reply, None
    if reply and (passed_ms := probed.cpu[-1][0] - probed.cpu[0][0]) > 0:
        cpu = round((probed.cpu[-1][1] - probed.cpu[0][1]) * 1000 / passed_ms, 2)
    return {
        "id": node.id,
        "state": "unknown" if not monitor.bus.is_connected else "silent" if is_silent else node.state,
        "zone": node.zone,
        "release": node.release,
        "cpu": cpu,
        "memory_bytes": reply.get("memory_bytes") if reply else None,
        "disk_used_bytes": reply.get("disk_used_bytes") if reply else None,
        "disk_free_bytes": reply.get("disk_free_bytes") if reply else None,
        "trouble": "" if probed.silent_since_s else probed.refusal,
        "replicas": [],
    }


def _scrubs(stats: ClusterStats) -> list[ScrubShown]:
    shown = [
        ScrubShown(
            group=group.id,
            checked_ms=group.scrub.checked_ms if group.scrub else None,
            found=scrub_summary(group.scrub),
            has_findings=bool(group.scrub and group.scrub.has_findings),
        )
        for group in stats.groups
    ]
    return sorted(shown, key=lambda scrub: (not scrub["has_findings"], scrub["checked_ms"] or 0))


def _repairs(stats: ClusterStats) -> list[RepairShown]:
    return [
        RepairShown(node=n.id, time_ms=max(r.times_ms.values()), text=repair_summary(r), is_open=r.is_open)
        for n in stats.nodes
        if (r := n.repair)
    ]


def _coordinators(monitor: ClusterMonitor) -> list[CoordinatorShown]:
    shown = []
    for id, (beat, heard_s) in sorted(monitor.coordinators.items()):
        one = CoordinatorShown(id=id, state="running", release=beat.release)
        if (silent_s := time.monotonic() - heard_s) > COORDINATOR_S:
            one["state"] = "silent" if monitor.bus.is_connected else "unknown"
        elif beat.is_active is not None:
            one["state"] = "active" if beat.is_active else "standby"
        if silent_s < SILENT_SHOWN_S:
            shown.append(one)
    return shown


def _nats_servers(monitor: ClusterMonitor) -> list[NatsShown]:
    """Return the servers that the answering nodes and the console use."""
    probed = {node.id: monitor.nodes.get(node.id, Probed()) for node in sorted(monitor.map.nodes, key=_by_id)}
    peers = {id: node.reply.get("nats") for id, node in probed.items() if node.reply and not node.silent_since_s}
    servers: dict[str, NatsShown] = {}
    for user, peer in [*peers.items(), ("console", monitor.bus.peer())]:
        if peer and monitor.bus.is_connected:
            servers.setdefault(peer["id"], {**peer, "users": []})["users"].append(user)
    return sorted(servers.values(), key=lambda server: server["name"])


def shards_view(map: PublicMap, stats: ClusterStats | None) -> list[dict[str, object]]:
    """Return the shards in the order of their keys, with their sizes and loads."""
    reports = {report.id: report for report in stats.shards} if stats else {}
    shards = []
    for shard in map.shards:
        is_hash = map.keyspaces[shard.keyspace].policy == "hash"
        bounds = {"start": shard.start, "end": shard.end or b""}
        shards.append(
            picked(shard, "id", "keyspace", "group", "primary", "state")
            | {name: b[:HASH_BYTES].hex() if is_hash else escaped(b) for name, b in bounds.items()}
            | picked(reports.get(shard.id), "keys", "bytes", "load", "hot")
            | {"to": shard.to or shard.taker, "is_hash": is_hash}
        )
    return shards


def _by_id(record: PublicNode | PublicGroup) -> str:
    """Sort n2 before n10."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(20), record.id)
