"""Repairs damaged nodes, one at a time (nodes/integrity/DESIGN.md, "Repair").

A repair is a record in the map, which takes these steps:

- waiting: a heartbeat has reported damage, and something stands in the way.
- leaving: `next_roles` takes the node out of its groups.
- resetting: no group needs the node. It moves its files aside, and starts with a new incarnation. The node may act on
  this at any time, so no obstacle takes it back: from here on its disk counts as lost.
- copying: the groups take it in as they would any new node.
- checking: the members of all groups are compared.
- repaired: the node deletes its old files.
"""

from __future__ import annotations

from dataclasses import replace

from bus_kv.protocol.integrity import CHECKSUM_FORMAT, Repair, RepairStep, Scrub
from bus_kv.protocol.shard_map import Group, GroupState, Member, NodeState, ShardMap, majority
from coordinator.groups.scrub import is_scrubbed
from coordinator.view import ClusterView

DISK_FRACTION_MAX = 0.5
"""The old files stay until the copy is checked, so the disk needs room for both."""
SCRUB_WAIT_MS = 600_000


def with_repairs(map: ShardMap, view: ClusterView) -> ShardMap:
    """Record new damage, and take the next step of each repair. The most severe damage has the first turn."""
    if map.format < CHECKSUM_FORMAT or not (map.repairs or view.damaged):
        return map
    repairs = {id: repair for id, repair in map.repairs.items() if id in map.nodes}
    for id in sorted(map.nodes, key=lambda id: (-view.severity(id), id)):
        if repair := _noted(id, repairs.get(id), view):
            repairs[id] = _next_step(id, repair, replace(map, repairs=repairs), view)
    # The step "checking" needs a place for the results of comparisons.
    return map if repairs == map.repairs else replace(map, repairs=repairs, scrub=map.scrub or Scrub())


def _noted(id: str, repair: Repair | None, view: ClusterView) -> Repair | None:
    """Return the node's repair, after its last heartbeat."""
    beat = view.beats.get(id)
    if beat is None or beat.damage is None:
        return repair
    if repair is not None and repair.incarnation == beat.incarnation and repair.is_open:
        return replace(repair, damage=beat.damage) if repair.step in ("waiting", "leaving") else repair
    previous_ms = repair.times_ms.get("resetting", repair.previous_ms) if repair else 0
    return Repair(beat.incarnation, beat.damage, "waiting", {"waiting": view.now_ms}, previous_ms=previous_ms)


def _next_step(id: str, repair: Repair, map: ShardMap, view: ClusterView) -> Repair:
    def at(step: RepairStep, obstacle: str = "") -> Repair:
        times_ms = repair.times_ms if step in repair.times_ms else {**repair.times_ms, step: view.now_ms}
        return replace(repair, step=step, times_ms=times_ms, obstacle=obstacle)

    beat, groups = view.beats.get(id), [group for group in map.groups.values() if not group.carries]
    if repair.step == "resetting" and map.nodes[id].incarnation != repair.incarnation:
        return at("copying")
    if repair.step in ("waiting", "leaving", "resetting") and beat is not None:
        if beat.incarnation != repair.incarnation or beat.damage is None:
            return at("cancelled")  # an operator has replaced the files
        if repair.step == "resetting":
            return repair
        if obstacle := _obstacle(id, repair, map, view):
            return at("waiting", obstacle)
        has_left = all(g.state is GroupState.ACTIVE and id not in g.all_nodes for g in map.groups.values())
        return at("resetting" if repair.step == "leaving" and has_left and not map.moving else "leaving")
    if repair.step == "copying" and all(_is_complete(group, map) for group in groups):
        return at("checking")
    if repair.step == "checking" and all(_is_complete(group, map) and _has_agreed(group, map) for group in groups):
        return at("repaired")
    return repair


def _obstacle(id: str, repair: Repair, map: ShardMap, view: ClusterView) -> str:
    """Return why the node may not give up its files now, or ""."""
    beat = view.beats[id]
    if not view.settings.auto_repair:
        return "auto_repair is off"
    if repair.previous_ms and view.now_ms - repair.previous_ms < view.knobs.repair_pause_s * 1000:
        return "its last repair was a short time ago, so its disk may be failing"
    if beat.disk > DISK_FRACTION_MAX:
        return "its disk has no room for a second copy of its data"
    for other, own in sorted(map.repairs.items()):
        is_busy = own.step == "resetting" or (own.step in ("leaving", "copying") and other not in view.down)
        if other != id and is_busy:
            return f"node {other} is repaired first"
    for group in map.groups.values():
        # A former replica counts too: it may be the last one. A node that cannot read its files may have any.
        is_concerned = id in group.all_nodes or beat.report(group.id) or repair.damage.kind == "unusable"
        if is_concerned and not _can_spare(id, group, view):
            return f"group {group.id} would be left without a majority of its replicas"
        if is_concerned and map.is_disputed(group.id) and not repair.keeps_files:
            return f"the replicas of group {group.id} differ, and its own may be the right one"
        if group.primary == id and not view.settings.auto_failover:
            return "auto_failover is off"
        if group.member(id) and _awaits_scrub(id, repair, group, map.scrub or Scrub(), view):
            return "the running scrub has yet to name its keys"
    return ""


def _awaits_scrub(id: str, repair: Repair, group: Group, scrub: Scrub, view: ClusterView) -> bool:
    """Return whether an operator's scrub has found the damage, and can still compare this member with the others."""
    found_ms = repair.times_ms["waiting"]
    is_recent = scrub.is_urgent and scrub.began_ms <= found_ms <= view.now_ms < found_ms + SCRUB_WAIT_MS
    can_compare = id not in view.full and all(map(view.is_up, group.members))
    return is_recent and can_compare and repair.step == "waiting" and not is_scrubbed(group, scrub)


def _can_spare(id: str, group: Group, view: ClusterView) -> bool:
    """Return whether a majority of the replication factor is left without the node, whatever `min_copies` says."""
    others = [m for m in (group.served or group).members if m.node != id and view.is_up(m)]
    return sum([view.amnesia(group.id, member) is None for member in others]) >= majority(group.factor)


def _is_complete(group: Group, map: ShardMap) -> bool:
    wanted = min(group.factor, sum([node.state is NodeState.UP for node in map.nodes.values()]))
    return group.state is GroupState.ACTIVE and len(group.members) >= wanted


def _has_agreed(group: Group, map: ShardMap) -> bool:
    result = map.scrub.groups.get(group.id) if map.scrub else None
    return result is not None and {Member(id, result.members[id]) for id in result.agreed} >= {*group.members}


def leaving_for_repair(map: ShardMap) -> set[Member]:
    """Return the disks that no group may use."""
    return {Member(id, r.incarnation) for id, r in map.repairs.items() if r.step in ("leaving", "resetting")}
