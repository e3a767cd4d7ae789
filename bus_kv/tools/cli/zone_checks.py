"""The checks of `bus-kv doctor` that ask what the loss of a zone would stop. They are pure functions.

A failure is a problem, as is what the cluster can mend by itself. The rest are warnings: two zones, one NATS server or
a replication factor of 1 may be the operator's choice, and must not fail every script that waits for `doctor`.
"""

import math
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from bus_kv.core.samples import NatsPeer
from bus_kv.protocol.admin_replies import StoreServers
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.public_map import PublicGroup, PublicMap
from bus_kv.protocol.shard_map import majority
from bus_kv.protocol.status import ClusterStats
from bus_kv.tools.cli.finding import Finding
from bus_kv.tools.cli.output import ids_text

DISTANCE_SLACK_MS = 20
"""The timeouts bear this much more than `round_trip_ms`."""
_SPREAD_MAP = "keep the map on three JetStream servers of one NATS cluster, each in another zone"
_NAME_SERVERS = "put the zone into each server_name, like hub-eu"


@dataclass(frozen=True, slots=True)
class NodeContact:
    """What `doctor` has learnt by asking a node."""

    zone: str
    round_trip_ms: float
    nats: NatsPeer | None


def zones_of(map: PublicMap) -> list[str]:
    """Return the zones of the nodes that may hold replicas."""
    return sorted({node.zone for node in map.nodes if node.zone and node.state != "drained"})


# ---- groups ----


def lost_zones(map: PublicMap) -> list[Finding]:
    running = {node.zone for node in map.nodes if node.state in ("up", "draining")}
    lost = [zone for zone in zones_of(map) if zone not in running]
    advice = "start its nodes, or mend its links; if this side is cut off, run bus-kv doctor on the other side too"
    return [Finding("zones", False, f"no node answers in zone {ids_text(lost)}", advice)] if lost else []


def shared_zones(stats: ClusterStats) -> Finding:
    """Check for replicas that share a zone although a node in an unused zone is available."""
    zones = {node.id: node.zone for node in stats.nodes}
    available = {n.zone for n in stats.nodes if n.state == "up" and not n.trouble} - {None}
    sharing: list[str] = []
    for group in stats.groups:
        members = [r.node for r in group.replicas if r.role != "learner"]
        used = [zone for node in members if (zone := zones.get(node))]
        if len({*used}) < len(used) and available - {*used}:
            sharing.append(group.id)
    if not sharing:
        return Finding("zones", True, "replicas span as many zones as possible")
    names = ", ".join(sharing[:10])
    found = f"replicas share a zone in {len(sharing)} of {stats.total_groups} groups: {names}"
    advice = "the balancer fixes this; if auto_balance is off, run bus-kv shards rebalance"
    return Finding("zones", False, found, advice)


def groups_at_risk(map: PublicMap) -> list[Finding]:
    """Name the zones without which a group could not serve QUORUM. Groups with the same remedy share a line."""
    zones = zones_of(map)
    if len(zones) < 2:
        return []
    running = {node.id: node.zone for node in map.nodes if node.state != "down"}
    stopped: dict[str, dict[str, list[str]]] = {}
    for group in map.groups:
        members, needed = [running[id] for id in group.members if id in running], _members_needed(group, map)
        if group.carries or len(members) < needed:
            continue  # a transit group ends with its move, and the check `service` reports a group that has stopped
        for zone in zones:
            if len(members) - members.count(zone) < needed:
                stopped.setdefault(_remedy(group, map), {}).setdefault(zone, []).append(group.id)
    findings = []
    for advice, groups in stopped.items():
        losses = [f"the loss of zone {zone} would stop QUORUM in {ids_text(groups[zone])}" for zone in sorted(groups)]
        findings.append(Finding("zones", True, "; ".join(losses), advice, warning=True))
    if unknown := [node.id for node in map.nodes if not node.zone and node.state != "drained"]:
        found = f"nodes without a zone may fail together with any zone: {ids_text(unknown)}"
        findings.append(Finding("zones", True, found, "restart them with --zone", warning=True))
    return findings


def _members_needed(group: PublicGroup, map: PublicMap) -> int:
    """Return the highest minimum quorum of the group's keyspaces, or the members that a failover must seal."""
    count, highest = len(group.members), majority(group.replication_factor)
    quorums = [map.keyspaces[shard.keyspace].min_copies or highest for shard in map.shards if shard.group == group.id]
    write_quorum = max(majority(count), min(count, highest))
    return max(min(max(quorums, default=1), highest), count - write_quorum + 1)


def _remedy(group: PublicGroup, map: PublicMap) -> str:
    factor, zones = group.replication_factor, zones_of(map)
    steps = ["add a node in a third zone"] if len(zones) < 3 else []
    if math.ceil(factor / max(len(zones), 3)) > factor - majority(factor):
        names = sorted({shard.keyspace for shard in map.shards if shard.group == group.id}) or ["NAME"]
        wanted = max(factor + 1, 3)
        steps += [f"run `bus-kv config set replication_factor {wanted} --keyspace {name}`" for name in names[:3]]
    if steps:
        return ", and ".join(steps)
    if down := [node.id for node in map.nodes if node.state == "down"]:
        return f"start {ids_text(down)}"
    return "wait for the moves in `bus-kv operations list`, or add nodes to small zones and use `bus-kv shards move`"


def unknown_primary_zones(map: PublicMap) -> list[Finding]:
    zones = zones_of(map)
    unknown = [zone for zone in shaped(map.settings.get("primary_zones", []), list[str]) if zone not in zones]
    found = f"primary_zones names zones that no node has: {ids_text(unknown)}"
    advice = "start a node there with --zone, or correct it with `bus-kv config set primary_zones`"
    return [Finding("zones", True, found, advice, warning=True)] if unknown else []


# ---- failover ----


def missing_standby(map: PublicMap, coordinators: Sequence[str]) -> list[Finding]:
    if len(zones_of(map)) < 2 or len(coordinators) != 1:
        return []
    found = f"{coordinators[0]} has no standby, so the loss of its zone would stop failover"
    return [Finding("coordinator", True, found, "run bus-kv serve coordinator in another zone", warning=True)]


def missing_map_replicas(store: StoreServers | None) -> list[Finding]:
    if not (store and store.missing):
        return []
    left, absent = store.replicas - store.missing, sorted({*store.names} - {store.leader, *store.current})
    found = f"only {left} of its {store.replicas} replicas are up to date"
    found += f", without {ids_text(absent)}" if absent else ""
    found += ", so the loss of one more would stop failover" if left <= majority(store.replicas) else ""
    return [Finding("map", False, found, "start the missing NATS servers, or mend their routes; stop no other")]


def map_at_risk(map: PublicMap, store: StoreServers | None, contacts: Sequence[NodeContact]) -> list[Finding]:
    """Say whether the map's bucket, of which no replica is missing, keeps a majority when a zone is lost."""
    zones = zones_of(map)
    if len(zones) < 2:
        return []
    if store is None:
        found = "the coordinator does not say which NATS servers have it"
        return [Finding("map", True, found, "run bus-kv doctor again", warning=True)]
    if store.replicas == 1:
        found = "it is on one NATS server, so the loss of that server's zone would stop failover"
        return [Finding("map", True, found, _SPREAD_MAP, warning=True)]

    named = {server: _zone_in(server, zones) for server in store.names}
    # If a zone is silent, the servers that it uses would seem to belong to the others.
    heard = contacts if {contact.zone for contact in contacts} >= {*zones} else []
    placed = {server: zone or _likely_zone(server, store.cluster, zones, heard) for server, zone in named.items()}
    where = ", ".join([f"{server} in {zone or '?'}" for server, zone in sorted(placed.items())])
    spare = store.replicas - majority(store.replicas)
    counts = Counter(filter(None, placed.values()))
    if fatal := sorted([zone for zone, count in counts.items() if count > spare]):
        found = f"the loss of zone {' or '.join(fatal)} would stop failover: its replicas are {where}"
        if placed == named:
            return [Finding("map", True, found, _SPREAD_MAP, warning=True)]
        advice = f"{_SPREAD_MAP}; if they are, {_NAME_SERVERS}"
        return [Finding("map", True, f"probably {found}", advice, warning=True)]
    # Only names prove that all is well. Nodes that were given all addresses pick their servers at random.
    if sum(zone is not None for zone in named.values()) < store.replicas:
        found = f"cannot tell whether it survives the loss of a zone: its replicas are on {', '.join(sorted(named))}"
        return [Finding("map", True, found, _NAME_SERVERS, warning=True)]
    if not store.leader:
        found = f"the coordinator does not say which of its replicas run: {where}"
        return [Finding("map", True, found, "upgrade the coordinators", warning=True)]
    if lost_zones(map):  # the coordinator may not have noticed yet
        found = f"a zone does not answer, and may have just taken a replica with it: {where}"
        return [Finding("map", True, found, "check that zone's NATS server, and check again", warning=True)]
    return [Finding("map", True, f"it survives the loss of any zone: its replicas are {where}")]


def _likely_zone(server: str, cluster: str, zones: Sequence[str], contacts: Sequence[NodeContact]) -> str | None:
    """Guess a server's zone from its NATS cluster, which gateways confine to a region, or from the nodes on it."""
    return (
        _only(contact.zone for contact in contacts if contact.nats and contact.nats["cluster"] == cluster)
        or _only(contact.zone for contact in contacts if contact.nats and contact.nats["name"] == server)
        or _zone_in(cluster, zones)
    )


def _zone_in(name: str, zones: Sequence[str]) -> str | None:
    """Return the one zone that a name contains as a whole word. In hub-us-east, us-east hides us."""
    found = [zone for zone in zones if re.search(rf"(?<![a-z0-9]){re.escape(zone)}(?![a-z0-9])", name, re.IGNORECASE)]
    return _only(zone for zone in found if not any(zone != other and zone in other for other in found))


def _only(zones: Iterable[str]) -> str | None:
    distinct = {*zones}
    return distinct.pop() if len(distinct) == 1 else None


# ---- distance ----


def distance(map: PublicMap, contacts: Sequence[NodeContact]) -> list[Finding]:
    """Compare `round_trip_ms` with the difference of two round trips, which the one between those zones is at least."""
    # The fastest node stands for its zone, because a busy node is not a distant one.
    trips = {c.zone: c.round_trip_ms for c in sorted(contacts, key=lambda contact: -contact.round_trip_ms)}
    apart_ms = max(trips.values(), default=0) - min(trips.values(), default=0)
    allowed_ms = shaped(map.settings.get("round_trip_ms", 0), int)
    if apart_ms <= allowed_ms + DISTANCE_SLACK_MS:
        return []
    each = ", ".join([f"{zone} {ms:.0f} ms" for zone, ms in sorted(trips.items())])
    found = f"zones are at least {apart_ms:.0f} ms apart, but round_trip_ms is {allowed_ms}; from here: {each}"
    advice = (
        f"unless a machine is only busy, run `bus-kv config set round_trip_ms {math.ceil(apart_ms / 10) * 10}`, "
        "or more if two other zones are further apart"
    )
    return [Finding("distance", True, found, advice, warning=True)]
