"""Decides how many nodes the cluster wants. An autoscaler outside starts and stops them. DESIGN.md, "Autoscaling".

The autoscaler runs the nodes at the places 1 to `wanted`, and stops the others without asking. So the nodes beyond
`usable` are kept drained, and `usable` is lowered before `wanted` and raised after it (A1, A2).
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from math import ceil

from bus_kv.protocol.autoscaling import Autoscaling, node_range, place_of
from bus_kv.protocol.shard_map import Node, NodeState, ShardMap
from coordinator.balance.balancer import is_at_rest
from coordinator.groups.roles import can_take, primary_zones
from coordinator.shards.layout import without_node
from coordinator.view import ClusterView

MARGIN = 0.8
"""A node leaves only if the others then stay below this fraction of the targets. Otherwise it would soon return."""
AVERAGE_SHARE = 1 / 5
"""CPU use is averaged over this fraction of `scale_up_after_s`, so that a short pause does not restart that wait."""


def is_surplus(node: str, map: ShardMap) -> bool:
    """Return whether the autoscaler may stop this node, now or soon. Such a node is kept drained."""
    return map.autoscaling is not None and place_of(node) > map.autoscaling.usable


def observe_demand(map: ShardMap, view: ClusterView, now_ns: int) -> None:
    """Update the waits that `with_autoscaling` depends on. Each wait is about a number of nodes."""
    state, knobs = map.autoscaling, view.knobs
    few = many = rising = range(0)
    unstopped: list[int] = []
    if state is not None:
        cores = sum([beat.cpu for beat in view.beats.values()])
        view.work.cores.add(cores, now_ns, AVERAGE_SHARE * knobs.scale_up_after_s)
        # Copies and catching up use CPU and disk space that the cluster does not need for long.
        if is_at_rest(map, view):
            few = range(state.wanted + 1, max(_demand(map, view, 1)) + 1)
        many = range(max(_demand(map, view, MARGIN)), state.wanted)
        if not state.is_draining:
            rising = range(state.usable + 1, state.wanted + 1)
        unstopped = [place_of(node.id) for node in _beyond(state.wanted, map)]
    view.work.delays.observe("needed nodes", [f"{n}" for n in few], knobs.scale_up_after_s)
    view.work.delays.observe("enough nodes", [f"{n}" for n in many], knobs.scale_down_after_s)
    view.work.delays.observe("announced nodes", [f"{n}" for n in rising], knobs.scale_settle_s)
    view.work.delays.observe("unstopped nodes", [f"{n}" for n in unstopped], knobs.scale_stop_wait_s)


def _demand(map: ShardMap, view: ClusterView, fraction: float) -> tuple[int, int]:
    """Return the nodes that the load needs, and those that the disks need, at this fraction of the targets."""
    disks: dict[str | None, float] = defaultdict(float)
    for id, node in map.nodes.items():
        if id in view.beats and node.state is not NodeState.DRAINED:
            disks[node.zone] += view.beats[id].disk / (fraction * view.knobs.scale_disk)
    # If every zone has a replica of every group, a node relieves only its own zone.
    is_per_zone = 0 < len(disks) <= _factor(map)
    for_disks = len(disks) * ceil(max(disks.values())) if is_per_zone else ceil(sum(disks.values()))
    return ceil(view.work.cores.value / (fraction * view.knobs.scale_cpu)), for_disks


def with_autoscaling(map: ShardMap, view: ClusterView) -> ShardMap:
    """Take the next step, return nodes to service, and remove those that the autoscaler has stopped."""
    old, allowed = map.autoscaling, node_range(map.settings.autoscale if map.settings else "")
    if allowed is None:
        # Drained nodes stay drained, because the autoscaler may still act on the last number.
        return replace(map, autoscaling=None) if old else map
    if old is None:
        count = max([place_of(id) for id, node in map.nodes.items() if node.state is not NodeState.DRAINED], default=0)
        old = Autoscaling(wanted=count, usable=count, reason="that many are in service")
    least, most = allowed
    new = _next_step(old, min(max(least, _factor(map)), most), most, map, view)
    if new != map.autoscaling:
        returned = {
            node.id: replace(node, state=NodeState.DOWN if node.id in view.down else NodeState.UP)
            for node in _beyond(old.usable, map)
            if place_of(node.id) <= new.usable
        }
        map = replace(map, autoscaling=new, nodes=map.nodes | returned)
    for node in _beyond(new.wanted, map):
        map = without_node(node.id, map) if node.id in view.down else map
    return map


def _next_step(now: Autoscaling, least: int, most: int, map: ShardMap, view: ClusterView) -> Autoscaling:
    wanted, delays = now.wanted, view.work.delays
    in_use = [place_of(node.id) for node in _beyond(now.usable, map) if without_node(node.id, map) is map]
    needed = max([int(n) for n in delays.sustained("needed nodes")], default=0)
    unstopped = [int(n) for n in delays.sustained("unstopped nodes") if int(n) <= most]
    by_load, by_disks = _demand(map, view, 1)
    cause = "the load needs" if by_load >= by_disks else "the disks need"

    # A higher number is always safe.
    count, reason = max(
        (least, "autoscale or a replication factor allows no fewer"),
        (min(needed, most), f"{cause} them"),
        (max(in_use, default=0), "the last of them has replicas"),
        (max(unstopped, default=0), "no autoscaler has stopped the drained node"),
    )
    if count > wanted:
        return Autoscaling(count, wanted if now.is_draining else now.usable, reason)

    if now.is_draining:
        if least >= wanted or _why_needed(wanted, map, view):
            return Autoscaling(wanted, wanted, "the drain of the last node was cancelled")
        return now if in_use else Autoscaling(now.usable, now.usable, "one more is drained, and may be stopped")
    if now.usable < wanted:
        announced = [int(n) for n in delays.sustained("announced nodes") if int(n) <= wanted]
        return replace(now, usable=max([now.usable, *announced]))
    if _beyond(wanted, map):
        return now  # one node at a time, so that it can return without a restart

    if wanted > most or (wanted > least and f"{wanted - 1}" in delays.sustained("enough nodes")):
        if obstacle := _why_needed(wanted, map, view):
            return replace(now, reason=f"fewer would do, but {obstacle}")
        if is_at_rest(map, view):
            why = "autoscale allows no more" if wanted > most else "the others are enough"
            return Autoscaling(wanted, wanted - 1, f"the last of them is being drained, because {why}", True)
        return replace(now, reason="fewer would do, but data is moving or a member is missing")
    if needed > wanted:
        return replace(now, reason=f"{cause} more, but autoscale allows no more")
    return replace(now, reason="they suit the load and the disks")


def _why_needed(place: int, map: ShardMap, view: ClusterView) -> str:
    """Return why the others cannot do without the node at this place, or "" if they can."""
    last = next((node for node in map.nodes.values() if place_of(node.id) == place), None)
    if last is None:
        return ""  # it has never started
    others = [node for node in map.nodes.values() if 0 < place_of(node.id) < place]
    if unfit := [node.id for node in others if not can_take(node.id, map, view)]:
        return f"node {min(unfit)} cannot take replicas"
    if len(others) < place - 1:
        return f"a node before {last.id} has not joined"
    if len(others) < _factor(map):
        return f"a keyspace has {_factor(map)} replicas"
    zones = {node.zone for node in others if node.zone}
    if last.zone and last.zone not in zones and (len(zones) < _factor(map) or last.zone in primary_zones(map)):
        return f"{last.id} is the only node in zone {last.zone}"
    return ""


def _beyond(place: int, map: ShardMap) -> list[Node]:
    return [node for id, node in sorted(map.nodes.items()) if place_of(id) > place]


def _factor(map: ShardMap) -> int:
    return max([keyspace.replication_factor for keyspace in map.keyspaces.values()], default=1)
