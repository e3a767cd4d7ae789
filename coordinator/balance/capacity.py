"""Decides how many nodes the cluster wants. An autoscaler outside starts and stops them. DESIGN.md, "Autoscaling".

The autoscaler runs the nodes at the places 1 to `wanted`, and stops the others without asking. So the nodes beyond
`usable` are kept drained, and `usable` is lowered before `wanted` and raised after it (A1, A2).
"""

from __future__ import annotations

from dataclasses import replace
from math import ceil

from bus_kv.protocol.autoscaling import NODES_MAX, Autoscaling, node_range, place_of
from bus_kv.protocol.shard_map import Node, NodeState, ShardMap
from coordinator.balance.balancer import is_at_rest
from coordinator.groups.roles import can_take, primary_zones
from coordinator.shards.layout import without_node
from coordinator.view import ClusterView, Condition

MARGIN = 0.8
"""A node leaves only if the others then stay below this fraction of the targets. Otherwise it would soon return."""
DISK_MAX = 0.9
"""Not even a lower limit of `autoscale` fills the remaining disks beyond this fraction."""
AVERAGE_SHARE = 1 / 5
"""CPU use is averaged over this fraction of `scale_up_after_s`, so that a short pause does not restart that wait."""
NO_FEWER = "autoscale or a replication factor allows no fewer"


def is_surplus(node: str, map: ShardMap) -> bool:
    """Return whether the autoscaler may stop this node, now or soon. Such a node is kept drained."""
    return map.autoscaling is not None and place_of(node) > map.autoscaling.usable


def observe_demand(map: ShardMap, view: ClusterView, now_ns: int) -> None:
    """Update the waits that `with_autoscaling` depends on. Each wait is about a number of nodes."""
    state, knobs = map.autoscaling, view.knobs
    if state is None:
        for condition in ("needed nodes", "enough nodes", "announced nodes", "unstopped nodes"):
            view.work.delays.observe(condition, (), 0)
        return

    def observe(condition: Condition, first: int, last: int, wait_s: float) -> None:
        view.work.delays.observe(condition, [f"{count}" for count in range(first, last + 1)], wait_s)

    cores = sum([beat.cpu for id, beat in view.beats.items() if id not in view.down])
    view.work.cores.add(cores, now_ns, AVERAGE_SHARE * knobs.scale_up_after_s)
    # Copies use CPU and disk space that the cluster does not need for long. So they neither start nor end this wait.
    if is_at_rest(map, view):
        needed = min(max(_demand(map, view, 1)), NODES_MAX + 1)
        observe("needed nodes", state.wanted + 1, needed, knobs.scale_up_after_s)
    has_failure = any(0 < place_of(id) < state.usable for id in view.down | view.full)
    fewest = state.wanted if has_failure else max(_demand(map, view, MARGIN))
    observe("enough nodes", fewest, state.wanted - 1, knobs.scale_down_after_s)
    observe("announced nodes", state.usable + 1, 0 if state.is_draining else state.wanted, knobs.scale_settle_s)
    is_waiting = _node_at(state.wanted + 1, map) is not None
    observe("unstopped nodes", state.wanted + 1, state.wanted + is_waiting, knobs.scale_stop_wait_s)


def _demand(map: ShardMap, view: ClusterView, fraction: float) -> tuple[int, int]:
    """Return the nodes that the load needs, and those that the disks need, at this fraction of the targets."""
    target = fraction * view.knobs.scale_disk
    pools = [(sum(disks) / target, len(disks)) for disks in _disk_pools(map, view).values()]
    for_disks = ceil(sum([needed for needed, _ in pools]))
    if any(needed > nodes for needed, nodes in pools):  # room in another zone does not help
        for_disks = sum([max(ceil(needed), nodes) for needed, nodes in pools])
    for_load = ceil(view.work.cores.value / (fraction * view.knobs.scale_cpu))
    # The autoscaler also runs the nodes that an operator has drained.
    idle = sum([node.state is NodeState.DRAINED and not is_surplus(id, map) for id, node in map.nodes.items()])
    return for_load + idle, for_disks + idle


def _disk_pools(map: ShardMap, view: ClusterView) -> dict[str | None, list[float]]:
    """Return how full the disks in service are: by zone if each zone has all data, and otherwise all under None."""
    serving = [node for id, node in map.nodes.items() if id in view.beats and node.state is not NodeState.DRAINED]
    is_per_zone = len({node.zone for node in serving}) <= _factor(map)
    pools: dict[str | None, list[float]] = {}
    for node in serving:
        pools.setdefault(node.zone if is_per_zone else None, []).append(view.beats[node.id].disk)
    return pools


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
    def sustained(condition: Condition) -> list[int]:
        return [int(count) for count in view.work.delays.sustained(condition)]

    wanted, is_resting = now.wanted, is_at_rest(map, view)
    in_use = [place_of(node.id) for node in _beyond(now.usable, map) if without_node(node.id, map) is map]
    by_load, by_disks = _demand(map, view, 1)
    needed = min(max(sustained("needed nodes"), default=0), max(by_load, by_disks))
    cause = "the load needs" if by_load >= by_disks else "the disks need"

    # A higher number is always safe.
    count, reason = max(
        (least, NO_FEWER),
        (min(needed, most) if is_resting else 0, f"{cause} them"),
        (max(in_use, default=0), "the last of them has replicas"),
        (min(max(sustained("unstopped nodes"), default=0), most), "no autoscaler has stopped the drained node"),
    )
    if count > wanted:
        return Autoscaling(count, wanted if now.is_draining else now.usable, reason)

    if now.is_draining:
        if least >= wanted or _why_needed(wanted, map, view):
            return Autoscaling(wanted, wanted, "the drain of the last node was cancelled")
        return now if in_use else Autoscaling(now.usable, now.usable, "one more is drained, and may be stopped")
    if now.usable < wanted:
        return replace(now, usable=min(max([now.usable, *sustained("announced nodes")]), wanted))
    if _node_at(wanted + 1, map):
        return now  # one node at a time, so that it can return without a restart

    unrest = "" if is_resting else "data is moving or a member is missing"
    if wanted > most or (wanted > least and wanted - 1 in sustained("enough nodes")):
        disk_max = DISK_MAX if wanted > most else MARGIN * view.knobs.scale_disk
        if obstacle := _why_needed(wanted, map, view) or _lack_of_room(wanted, disk_max, map, view) or unrest:
            return replace(now, reason=f"fewer should do, but {obstacle}")
        why = "autoscale allows no more" if wanted > most else "the others are enough"
        return Autoscaling(wanted, wanted - 1, f"the last of them is being drained, because {why}", is_draining=True)
    if needed > wanted:
        return replace(now, reason=f"{cause} more, but {unrest if wanted < most else 'autoscale allows no more'}")
    waiting = f"it waits until fewer have been enough for {view.knobs.scale_down_after_s:g} s"
    return replace(now, reason=NO_FEWER if wanted == least else waiting)


def _lack_of_room(place: int, disk_max: float, map: ShardMap, view: ClusterView) -> str:
    """Return why the data of the node at this place does not fit on the nodes that would take it, or "" if it does."""
    last, pools = _node_at(place, map), _disk_pools(map, view)
    if last is None or last.state is NodeState.DRAINED:
        return ""
    disks = pools.get(last.zone) or pools.get(None, [])
    is_tight = len(disks) > 1 and sum(disks) / (len(disks) - 1) > disk_max
    return f"the data of {last.id} would fill other disks above {disk_max:.0%}" if is_tight else ""


def _why_needed(place: int, map: ShardMap, view: ClusterView) -> str:
    """Return why the others cannot do without the node at this place, or "" if they can."""
    last = _node_at(place, map)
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


def _node_at(place: int, map: ShardMap) -> Node | None:
    return next((node for id, node in sorted(map.nodes.items()) if place_of(id) == place), None)


def _beyond(place: int, map: ShardMap) -> list[Node]:
    return [node for id, node in sorted(map.nodes.items()) if place_of(id) > place]


def _factor(map: ShardMap) -> int:
    return max([keyspace.replication_factor for keyspace in map.keyspaces.values()], default=1)
