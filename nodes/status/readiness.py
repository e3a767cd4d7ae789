"""Decides whether this node is ready, so that the next node may be stopped (deploy/DESIGN.md)."""

from __future__ import annotations

from bus_kv.protocol.codec import EPOCH, SEQ
from bus_kv.protocol.messages.heartbeat import Heartbeat
from bus_kv.protocol.quorum import min_quorums
from bus_kv.protocol.shard_map import Group, GroupState, Member, NodeState, ShardMap
from bus_kv.protocol.status import AMNESIA_TROUBLE, DAMAGE_TROUBLE
from nodes.replication.local_log import Status
from nodes.status.heartbeats import Beats

LAG_OPERATIONS_MAX = 10_000
"""A member that lacks more committed operations is still catching up. Under load a follower always lacks a few."""


def why_not_ready(id: str, map: ShardMap, beats: Beats, store_trouble: str) -> list[str]:
    """Return the reasons why node `id` is not ready. `beats` has the polled heartbeats, including its own."""
    own, known = beats[id], map.nodes.get(id)
    if own.leaving:
        return ["it is stopping"]
    if store_trouble:
        return [store_trouble]  # the map may be outdated
    if own.trouble or own.disk_fault:
        return [f"it {own.trouble or own.disk_fault}"]
    if own.damage:
        return [f"it {DAMAGE_TROUBLE}: {own.damage.reason}"]
    if known is None or known.state is NodeState.DOWN or known.incarnation != own.incarnation:
        return ["no coordinator has registered it yet"]
    if not map.keyspaces:
        return ["the cluster has no shards yet"]
    groups = [group for group in map.groups.values() if not _is_stopped(group, map, beats)]
    reasons = {g.id: _waits_for(Member(id, own.incarnation), g, map, beats) for g in groups}
    return [f"group {group} {reason}" for group, reason in sorted(reasons.items()) if reason]


def _waits_for(own: Member, group: Group, map: ShardMap, beats: Beats) -> str:
    if own not in group.members:
        # A node that stops leaves its groups. So after a restart, any group that lacks a member may be its own.
        able = [n for n in map.nodes.values() if n.state is NodeState.UP or group.member(n.id)]
        wanted = min(group.factor, len(able))
        if len(group.members) < wanted:
            return f"has {len(group.members)} of {wanted} members"
        return ""
    if group.state is not GroupState.ACTIVE:
        return f"is {group.state}"
    report = beats[own.node].report(group.id)
    primary = beats[group.primary].report(group.id) if group.primary in beats else None
    if primary is None or (primary.status, primary.epoch) != (Status.ACTIVE, group.epoch):
        return "has no active primary"
    if (
        report is None
        or report.status not in (Status.ACTIVE, Status.FOLLOWING)
        or report.last[EPOCH] != group.epoch
        or report.amnesia
        or primary.commit_seq - report.last[SEQ] > LAG_OPERATIONS_MAX
    ):
        return "is ahead of this node's replica"
    return ""


def _is_stopped(group: Group, map: ShardMap, beats: Beats) -> bool:
    """Return whether the group cannot continue until a lost member returns (P2)."""
    if (last := group.served) is None:
        return False
    up = [id for id, node in map.nodes.items() if id in beats or node.state is NodeState.UP]
    if len(up) < min(min_quorums(group, map)[0], len(last.members)):
        return True  # no coordinator shrinks it, and no node could refill it (R13)

    def is_left(member: Member) -> bool:
        if member.node in beats:
            report = beats[member.node].report(group.id)
            return beats[member.node].incarnation == member.incarnation and not (report and report.amnesia)
        # A busy node can miss a heartbeat poll, so the coordinator has to agree that it is lost.
        return member.node in map.nodes and map.nodes[member.node].state is NodeState.UP

    return not last.can_be_sealed_by([member for member in last.members if is_left(member)])


def amnesia_trouble(beat: Heartbeat, map: ShardMap) -> str:
    """Name the groups that cannot count on a member because of its amnesia, or return ""."""
    own, groups = Member(beat.node, beat.incarnation), [map.groups.get(r.id) for r in beat.groups if r.amnesia]
    ids = [group.id for group in groups if group and own in (group.served or group).members]
    return f"{AMNESIA_TROUBLE} of {', '.join(ids[:10])}, so it has no vote until it has caught up" if ids else ""
