"""What the map should become, from the map and what has been heard: pure functions, ties broken by id.

The coordinator is level-triggered: it compares what is with what should be and changes the map one compare-and-set at a
time, so a coordinator that dies between any two steps leaves nothing that the next one would not find and finish.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from bus_kv.protocol.shard_map import GroupState, Node, NodeState, ShardMap, ShardState
from coordinator.machine.balance import ended_moves
from coordinator.machine.factors import with_factors
from coordinator.machine.following import following_logs
from coordinator.machine.hand_over import with_ends, without_unused
from coordinator.machine.layout import first_layout
from coordinator.machine.planners import with_balance
from coordinator.machine.roles import Roles, next_roles, reconfigured
from coordinator.machine.travel import with_travel

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.knobs import Knobs
    from bus_kv.protocol.shard_map import Group
    from coordinator.machine.cluster_view import ClusterView

VERSIONS_SKIPPED = EPOCHS_SKIPPED = 1000
"""A restored map leaves out so many: those that the store has lost before any node heard of them."""


def next_map(old: ShardMap, view: ClusterView, knobs: Knobs, token: Callable[[], str]) -> ShardMap:
    """The map that should be; `old` itself when nothing is to be done."""
    newest = _to_restore(view, old)
    if newest is not None:
        return _restored(old, newest, view, token)
    if any(beat.map_version > old.map_version for beat in view.beats.values()):
        # Nodes remember a newer map: this one is about to be read again, or its store has forgotten (R10).
        return old
    # All that is due shares one compare-and-set. Ends come last: an operator's change does not undo one unseen.
    map = _with_roles(old, view, token)
    if not old.keyspaces and map is old:
        map = first_layout(old, view, knobs, token)
    for change in [*view.changes.values()] if old.keyspaces else ():
        map = change(map, view, token)
        if _identities(old) - _identities(map):
            break  # a deletion has ended without a log, and is answered before its ranges are given again
    map = with_factors(map)
    if map.groups == old.groups:
        map = with_balance(map, view, token)
    map = without_unused(with_ends(following_logs(with_travel(map, view, token), view), view), view)
    return old if map is old else map.changed(writer=token())


def _identities(map: ShardMap) -> set[tuple[str, int]]:
    return {(id, group.created) for id, group in map.groups.items()}


def _with_roles(old: ShardMap, view: ClusterView, token: Callable[[], str]) -> ShardMap:
    map = replace(old, nodes=_nodes(old, view))
    groups = _groups(map, view, token)
    if groups == old.groups:
        groups = _moved(map, view)
    if groups == old.groups and map.nodes == old.nodes:
        return old
    last_epoch = max([old.last_epoch, *(group.epoch for group in groups.values())])
    return replace(map, groups=groups, last_epoch=last_epoch)


def _groups(map: ShardMap, view: ClusterView, token: Callable[[], str]) -> dict[str, Group]:
    """Openings become ACTIVE; each of the other groups takes its next step."""
    groups = dict(map.groups)
    last_epoch = max(map.last_epoch, view.epoch_floor)
    for id, group in sorted(map.groups.items()):
        if view.opened.get(id) == (group.epoch, group.token):
            groups[id] = replace(group, state=GroupState.ACTIVE, last_active=None, attempts=())
            continue
        wanted = next_roles(group, map, view)
        if wanted is not None:
            last_epoch += 1
            groups[id] = reconfigured(group, wanted, last_epoch, token())
    return groups


def _moved(map: ShardMap, view: ClusterView) -> dict[str, Group]:
    """The groups with the moves that operators want, or without those that are over."""
    ordered = {
        id: replace(map.groups[id], move=move) for id, move in sorted(view.moves.items())
        if id in map.groups and map.groups[id].move != move
    }  # fmt: skip
    return {**map.groups, **(ordered or ended_moves(map, view))}


def _to_restore(view: ClusterView, old: ShardMap) -> ShardMap | None:
    """The newest map that a node remembers, once all nodes that are up have answered. It is restored if an operator
    says so, or if the store has no map and this one is certainly the last."""
    newest = view.newest
    versions = [b.map_version for id, b in view.beats.items() if id not in view.down]
    if newest is None or newest.map_version < max(versions, default=0):
        return None
    is_lost = not old.map_version and (view.layout_due or newest.nodes.keys() <= view.beats.keys())
    return newest if view.restoring or (is_lost and _is_borne_out(newest, view)) else None


def _restored(
    old: ShardMap, newest: ShardMap, view: ClusterView, token: Callable[[], str]
) -> ShardMap:
    """The map that the nodes remember, above every version and epoch that a node or coordinator has seen.

    Attempts that the store forgot and replicas have promised go on as attempts, also where others were begun since:
    they acknowledged nothing, or a replica would know them as ACTIVE.
    """
    versions = [old.map_version, newest.map_version, *(b.map_version for b in view.beats.values())]
    reports = [report for _, beat in sorted(view.beats.items()) for report in beat.groups]
    last_epoch = EPOCHS_SKIPPED + max(
        old.last_epoch, newest.last_epoch, view.epoch_floor, *[r.epoch for r in reports]
    )
    after, lost = newest.lost_epochs
    lost_epochs = (after if lost else newest.last_epoch, last_epoch)
    groups = _remembered(newest, view)
    for id, group in sorted(groups.items()):
        served, known = group.served_epoch, {(group.epoch, group.token), *group.attempts}
        promises = {(r.epoch, r.token) for r in reports if r.id == id and r.epoch > served} - known
        if promises:
            last_epoch += 1
            roles = Roles(group.members, group.primary, group.learners)
            again = reconfigured(group, roles, last_epoch, token())
            groups[id] = replace(again, attempts=(*again.attempts, *sorted(promises)))
    # A deletion is not repeated: the range may have been created again since. The logs tell what is there.
    deleted = [shard for shard in newest.changing if shard.state is ShardState.DELETED]
    return replace(
        newest,
        shards=newest.shards | {s.id: replace(s, state=ShardState.OK, since=0) for s in deleted},
        keyspaces={name: replace(k, is_deleted=False) for name, k in newest.keyspaces.items()},
        map_version=max(versions) + VERSIONS_SKIPPED,
        last_epoch=last_epoch,
        groups={id: replace(group, reconcile="log") for id, group in groups.items()},
        writer=token(),
        lost_epochs=lost_epochs,
    )


def _remembered(newest: ShardMap, view: ClusterView) -> dict[str, Group]:
    """The groups of this map, or as replicas know them better: that an attempt became ACTIVE no node's map may have."""
    groups = dict(newest.groups)
    for id, record in sorted(view.records.items()):
        if not newest.has_deleted(id, record.epoch) and (
            id not in groups or record.epoch > groups[id].served_epoch
        ):
            groups[id] = record
    return groups


def _is_borne_out(newest: ShardMap, view: ClusterView) -> bool:
    """Whether a majority of every group's members is still in the newest epoch that any node knows to have served.

    Then none can have served since: its seal would have had one of them promise more. A map without groups, or without
    one that some node has, is older than these.
    """
    groups = _remembered(newest, view)
    held = {
        report.id for beat in view.beats.values() for report in beat.groups
        if not newest.has_deleted(report.id, report.epoch)
    }  # fmt: skip
    if not groups or held - groups.keys():
        return False
    for group in groups.values():
        reports = [view.report(group.id, m) for m in group.members if view.hears(m)]
        there = [r for r in reports if r and (r.epoch, r.token) == (group.epoch, group.token)]
        if group.state is not GroupState.ACTIVE or len(there) < group.quorum:
            return False
    return True


def _nodes(old: ShardMap, view: ClusterView) -> dict[str, Node]:
    nodes = dict(old.nodes)
    used = {m.node for g in old.groups.values() for m in (*g.members, *g.learners)}
    for id, beat in sorted(view.beats.items()):
        known = nodes.get(id)
        if known is None and id in view.down:
            continue  # it has left, or never came
        state = NodeState.DOWN if id in view.down else NodeState.UP
        was_drained = known is not None and known.state in (NodeState.DRAINING, NodeState.DRAINED)
        if view.drains.get(id, was_drained):
            state = NodeState.DRAINING if id in used else NodeState.DRAINED
        ahead_ms = view.clocks.off.get(id, 0)
        if known is not None and known.clock_ahead_ms and ahead_ms:
            ahead_ms = known.clock_ahead_ms  # as it was found: the figure is another one each time
        nodes[id] = Node(id, beat.incarnation, state, beat.zone, beat.weight, ahead_ms)
    for id, node in old.nodes.items():
        if id in view.down and id not in view.beats and node.state is NodeState.UP:
            nodes[id] = replace(node, state=NodeState.DOWN)
    return nodes
