"""Builds the replies to `health`, `stats` and `samples` from the map and the heartbeats of all nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Any

from bus_kv.core.counters import Endpoint
from bus_kv.core.loads import Loads, MeasuredLoad
from bus_kv.core.operations import repair_summary
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol import status
from bus_kv.protocol.codec import SEQ
from bus_kv.protocol.messages.heartbeat import Heartbeat, ReplicaReport
from bus_kv.protocol.public_map import ShardStatus
from bus_kv.protocol.quorum import below_min_quorum, default_min_quorum, min_quorums
from bus_kv.protocol.shard_map import (
    Group,
    GroupState,
    Member,
    Node,
    NodeState,
    ShardMap,
    ShardState,
    majority,
    settings_of,
)
from nodes.context import Context
from nodes.payload import PayloadLimits
from nodes.replica import Replicas
from nodes.samples import Samples
from nodes.status.heartbeats import Beats
from nodes.status.readiness import amnesia_trouble, why_not_ready

HOT_FACTOR = 2
"""A shard is hot if its load exceeds the average by this factor."""
HOT_LOAD_MIN = 100
"""Operations per second below which HOT_FACTOR does not apply."""


def health(
    node: Context, silent: dict[str, str], store_trouble: str, beats: Beats, peers: Beats, payload: PayloadLimits
) -> status.Health:
    """`silent` maps the groups that do not answer this node to the reason. `beats` has the polled heartbeats."""
    groups = node.map.groups.values()
    short = {g.id: text for g in groups if (text := _lack_of_copies(node.map, g, beats))}
    not_served = [reason for group in groups for reason in _primary_reasons(node.map, group, beats)]
    not_served += short.values()
    if not node.map.keyspaces:
        not_served.append("the cluster has no shards yet")
    if new := [shard.id for shard in node.map.changing if shard.state is ShardState.NEW]:
        not_served.append(f"{len(new)} shards are being created: {', '.join(new[:10])}")
    not_served += [f"group {id} does not answer: {why}" for id, why in silent.items()]
    reasons = [*not_served, *_node_reasons(node.map, beats, peers)]
    if few := [g.id for g in groups if len(g.members) < _members_wanted(node.map, g)]:
        which = f"{len(few)} groups: " if len(few) > 1 else "group "
        reasons.append(f"replicas are missing in {which}{', '.join(few[:10])}")
    scrubs = node.map.scrub.groups if node.map.scrub else {}
    reasons += [f"group {id} {status.DISPUTE_REASON}" for id, scrub in scrubs.items() if scrub.is_disputed]
    reasons += [store_trouble] if store_trouble else []
    reasons += payload.reasons(beats, node.now_ns)
    return status.Health(
        status="degraded" if reasons else "ok",
        reasons=reasons,
        warnings=[*_lowered_min_quorums(node.map), *_subscription_limits(beats)],
        serving=not not_served,
        below_floor=[*short],
        node=node.config.id,
        not_ready=why_not_ready(node.config.id, node.map, beats, store_trouble),
        map_version=node.map.map_version,
        shards=len(node.map.shards),
        groups=len(node.map.groups),
        nodes=len(node.map.nodes),
        value_bytes_max=node.sizes.value,
        scrubs=scrubs,
    )


def _lowered_min_quorums(map: ShardMap) -> list[str]:
    lowered = [
        f"keyspace {name} has min_copies {k.min_quorum}: QUORUM may be acknowledged by {k.min_quorum} of its "
        f"{k.replication_factor} replicas, so the loss of a minority of the disks can lose writes"
        for name, k in sorted(map.keyspaces.items())
        if k.min_quorum < majority(k.replication_factor)
    ]
    return lowered[:10]


def _subscription_limits(beats: Beats) -> list[str]:
    limited = ", ".join([id for id, beat in sorted(beats.items()) if beat.is_short_of_subscriptions][:10])
    return [f"{status.SUBSCRIPTIONS_WARNING} of {limited}, so more plain requests are forwarded"] if limited else []


def _node_reasons(map: ShardMap, beats: Beats, peers: Beats) -> list[str]:
    """Return the problems of all nodes, including those that no coordinator has noticed yet."""
    reasons = []
    for id, known in sorted(map.nodes.items()):
        beat = beats.get(id)
        troubles = _troubles(known, beat or peers.get(id), map)
        if beat is None and known.state is not NodeState.DOWN:
            troubles.append(status.SILENT_TROUBLE)
        elif beat is not None and beat.incarnation != known.incarnation:
            troubles.append("has a new disk")
        reasons += [f"node {id} {text}" for text in troubles]
    return reasons


def _troubles(known: Node, beat: Heartbeat | None, map: ShardMap) -> list[str]:
    """Return a node's problems according to the map and its last heartbeat."""
    if known.state is NodeState.DOWN:
        texts = [f"is {known.state}"]
    elif beat is None:
        texts = []
    else:
        forbidden = beat.forbidden and f"{status.FORBIDDEN_TROUBLE} to {beat.forbidden}, so requests may get no reply"
        texts = [beat.trouble, beat.disk_fault, amnesia_trouble(beat, map), forbidden, *beat.strains]
    return [text for text in (*texts, _damage_trouble(known.id, beat, map), clock_trouble(known)) if text]


def _damage_trouble(id: str, beat: Heartbeat | None, map: ShardMap) -> str:
    """Describe a node's damage until its repair has copied its data, or return ""."""
    repair = map.repairs.get(id)
    if repair and repair.is_open and repair.step != "checking":
        return f"{status.DAMAGE_TROUBLE}: {repair_summary(repair)}"
    return f"{status.DAMAGE_TROUBLE}: {beat.damage.reason}" if beat and beat.damage else ""


def clock_trouble(node: Node) -> str:
    """Describe a node's clock skew, or return "" if it has none."""
    off_s = abs(node.clock_ahead_ms) / 1000
    off = f"{off_s / 86400:,.1f} days" if off_s > 86400 else f"{off_s:,.0f} s"
    where = "ahead of" if node.clock_ahead_ms > 0 else "behind"
    return f"has a clock that is {off} {where} most others" if node.clock_ahead_ms else ""


def unserved_shards(map: ShardMap) -> int:
    unserved = [g for g in map.groups.values() if _primary_reasons(map, g, None) or _lack_of_copies(map, g, None)]
    return sum([len(map.shards_of(group.id)) for group in unserved])


def missing_replicas(map: ShardMap) -> int:
    """Return the total number of members that the groups lack."""
    return sum([_missing(map, group, {}) for group in map.groups.values()])


def _missing(map: ShardMap, group: Group, beats: Beats) -> int:
    """Count the members that a group lacks. The map may still list one that is down or has another disk."""
    up = [m for m in group.members if not _absence(map, m, None)]
    present = [m for m in up if m.node not in beats or beats[m.node].incarnation == m.incarnation]
    return max(_members_wanted(map, group) - len(present), 0)


def _members_wanted(map: ShardMap, group: Group) -> int:
    return min(group.factor, len(map.nodes))


def _primary_reasons(map: ShardMap, group: Group, beats: Beats | None) -> list[str]:
    """Return why a group has no active primary, according to the map and to the heartbeat poll if there is one."""
    if group.state is not GroupState.ACTIVE:
        return [f"group {group.id} is {group.state}"]
    primary = group.member(group.primary)
    if absence := _absence(map, primary, beats) if primary else "is not a member":
        return [f"primary {group.primary} of group {group.id} {absence}"]
    if beats is not None:
        report = beats[group.primary].report(group.id)
        if report is None or report.status != "active":
            return [f"primary {group.primary} of group {group.id} does not serve it yet"]
        if (damage := beats[group.primary].damage) and damage.kind == "differs":
            return [f"primary {group.primary} of group {group.id} serves no client until it is repaired"]
    return []


def _lack_of_copies(map: ShardMap, group: Group, beats: Beats | None) -> str:
    """Return why a group has too few members for QUORUM in some keyspace (R13), or "" if it has enough."""
    absent = [m.node for m in group.members if _absence(map, m, beats)]
    present = len(group.members) - len(absent)
    if present >= max(group.quorum, default_min_quorum(group)):
        return ""
    needed = max(group.quorum, min_quorums(group, map)[-1])
    return below_min_quorum(group, map, needed, absent) if present < needed else ""


def _absence(map: ShardMap, member: Member, beats: Beats | None) -> str:
    """Return why a member is unavailable, or "" if it is available."""
    known = map.nodes.get(member.node)
    if known is None or known.state not in (NodeState.UP, NodeState.DRAINING):
        return "is not up"
    here = known if beats is None else beats.get(member.node)
    if here is None:
        return "does not answer"
    if here.incarnation != member.incarnation:
        return "has returned without its data: start it with its former data directory"
    return ""


def samples(node: Context, replicas: Replicas, recent: Samples, since_s: int) -> dict[str, Any]:
    """Return this node's recent load, its use of the machine, and the lag of the replicas that it leads."""
    # A replica counts as empty until its first acknowledgement in an epoch. That is not its lag.
    lags = {
        id: {name: lag for name, lag in replica.log.lags().items() if lag < max(replica.log.last[SEQ], 1)}
        for id, replica in replicas.items()
        if replica.log.is_active
    }
    return {
        "node": node.config.id,
        "time_ms": node.now_ns // MILLISECOND_NS,
        **node.config.usage(),
        "lag": lags,
        **recent.page(since_s, node.sizes.message // 8),  # JSON may be six times as large
    }


def stats(
    node: Context,
    beats: Beats,
    loads: Loads,
    endpoints: Collection[Endpoint],
    suspects: list[status.Suspect],
    dropped: dict[str, int],
) -> status.ClusterStats:
    replicas = Counter(m.node for group in node.map.groups.values() for m in (*group.members, *group.learners))
    nodes = [_node_stats(node.map, id, beats.get(id), replicas[id]) for id in sorted(node.map.nodes)]
    groups = [_group_stats(node.map, group, beats, loads) for group in node.map.groups.values()]
    return status.ClusterStats(
        total_nodes=len(nodes),
        healthy_nodes=sum(n.state == "up" for n in nodes),
        total_shards=len(node.map.shards),
        total_groups=len(groups),
        keys=sum(s.keys or 0 for s in groups),
        bytes=sum(s.bytes or 0 for s in groups),
        map_version=node.map.map_version,
        average_latency_ms=_average_latency_ms(endpoints),
        groups=groups,
        shards=_shard_stats(node, beats, loads),
        nodes=nodes,
        suspects=suspects,
        dropped=dropped,
    )


def _average_latency_ms(endpoints: Collection[Endpoint]) -> float | None:
    """Return this node's mean reply time since it started."""
    requests = sum(e.requests for e in endpoints)
    total_ns = sum(e.processing_ns for e in endpoints)
    return round(total_ns / requests / 1e6, 3) if requests else None


def _node_stats(map: ShardMap, id: str, beat: Heartbeat | None, replicas: int) -> status.NodeStats:
    known = map.nodes[id]
    return status.NodeStats(
        id=id,
        state=known.state.value,
        trouble="; ".join(_troubles(known, beat, map)) or None,
        zone=known.zone,
        version=beat.version if beat else None,
        replicas=replicas,
        operations=sum(s.operations for s in beat.groups) if beat else None,
        cpu=beat.cpu if beat else None,
        disk=beat.disk if beat else None,
        damage=beat.damage if beat else None,
        repair=map.repairs.get(id),
    )


def _shard_stats(node: Context, beats: Beats, loads: Loads) -> list[status.ShardStats]:
    shards = []
    for group in node.map.groups.values():
        report = _report(group, group.member(group.primary), beats)
        sizes = report.shards if report else None
        for shard in node.map.shards_of(group.id):
            keys, size, operations = (None, None, None) if sizes is None else sizes.get(shard.id, (0, 0, 0))
            state: ShardStatus = group.state.value if shard.state is ShardState.OK else "frozen"
            load = _rate(loads.of_shard(shard))
            roles = group.id, group.primary, group.epoch
            shards.append(status.ShardStats(shard.id, *roles, state, keys, size, operations, load, hot=False))
    mean = sum([shard.load or 0 for shard in shards]) / max(len(shards), 1)
    busy = max(HOT_FACTOR * mean, HOT_LOAD_MIN)
    busy = min(settings_of(node.map, node.knobs).split_load or busy, busy)
    for described in shards:
        described.hot = (described.load or 0) > busy
    return shards


def _rate(load: MeasuredLoad | None) -> float | None:
    return None if load is None or load.operations_s is None else round(load.operations_s, 1)


def _group_stats(map: ShardMap, group: Group, beats: Beats, loads: Loads) -> status.GroupStats:
    report = _report(group, group.member(group.primary), beats)
    missing = _missing(map, group, beats)
    return status.GroupStats(
        id=group.id,
        primary=group.primary,
        epoch=group.epoch,
        state=group.state.value,
        members_wanted=_members_wanted(map, group),
        missing=missing,
        under_replicated=missing > 0,
        keys=report.keys if report else None,
        bytes=report.bytes if report else None,
        last_seq=report.last[SEQ] if report else None,
        commit_seq=report.commit_seq if report else None,
        flushed_seq=report.flushed if report else None,
        operations=report.operations if report else None,
        load=_rate(loads.of(group.id)),
        shards=len(map.shards_of(group.id)),
        replicas=[_replica_stats(group, member, report, beats) for member in (*group.members, *group.learners)],
        scrub=map.scrub.groups.get(group.id) if map.scrub else None,
    )


def _replica_stats(group: Group, member: Member, primary: ReplicaReport | None, beats: Beats) -> status.ReplicaStats:
    report = _report(group, member, beats)
    return status.ReplicaStats(
        node=member.node,
        role="primary" if member.node == group.primary else "learner" if member in group.learners else "member",
        status=report.status if report else None,
        last_seq=report.last[SEQ] if report else None,
        commit_seq=report.commit_seq if report else None,
        copied=report.copied if report else None,
        lag=max(primary.commit_seq - report.last[SEQ], 0) if primary and report else None,
    )


def _report(group: Group, member: Member | None, beats: Beats) -> ReplicaReport | None:
    """Return a member's report of its replica, unless the node now has another disk (R8)."""
    if member is None or (beat := beats.get(member.node)) is None or beat.incarnation != member.incarnation:
        return None
    return beat.report(group.id)
