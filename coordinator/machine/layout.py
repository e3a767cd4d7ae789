"""Which group gets a new shard, and where a new group begins: on the nodes that have the fewest replicas, in different
zones as far as there are any."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import count, islice, pairwise
from typing import TYPE_CHECKING

from bus_kv.errors import PreconditionFailed, ShardUnavailable
from bus_kv.protocol.shard_map import (
    GROUPS_MAX,
    Group,
    Keyspace,
    Member,
    NodeState,
    Shard,
    ShardState,
    settings_of,
)  # fmt: skip
from coordinator.machine.cluster_view import NewKeyspace, NewShard
from coordinator.machine.groups import with_group
from coordinator.machine.placement import preference, replica_counts, unused_ids
from coordinator.machine.recover import is_stopped
from coordinator.machine.roles import Roles, fittest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from bus_kv.knobs import Knobs
    from bus_kv.protocol.shard_map import Node, ShardMap, Was
    from coordinator.machine.cluster_view import ClusterView

FIRST_SHARD = "s1"


def first_layout(
    old: ShardMap, view: ClusterView, knobs: Knobs, token: Callable[[], str]
) -> ShardMap:
    """The first shard of a fresh cluster: the whole default keyspace. Or only the keyspace, if it is to start empty."""
    if any(beat.groups for beat in view.beats.values()):
        # Nodes remember a group and the store does not: an empty one would hide their data (R10).
        return old
    settings = Keyspace(replication_factor=knobs.replication_factor)
    map = replace(old, settings=settings_of(old, knobs))
    if knobs.starts_empty:
        return replace(map, keyspaces={"default": settings})
    up = [node for node in old.nodes.values() if node.state is NodeState.UP]
    if not up or (len(up) < knobs.replication_factor and not view.layout_due):
        return old
    return with_keyspace("default", NewKeyspace(settings, ()), map, view, token)


def with_keyspace(
    name: str, new: NewKeyspace, old: ShardMap, view: ClusterView, token: Callable[[], str]
) -> ShardMap:
    """The map with a keyspace more, whose shards are NEW. Several shards are spread over the groups in runs. Raises
    PreconditionFailed, ShardUnavailable."""
    deleted = [s for s in old.changing if (s.keyspace, s.state) == (name, ShardState.DELETED)]
    is_there = name in old.keyspaces and not old.keyspaces[name].is_deleted
    if is_there or _has_to_wait(deleted, old, view) or name in old.keyspaces:
        return old
    was = [known for known in old.was if known.keyspace == name]
    same = [known for known in was if known.policy == new.settings.policy]
    # Under its former number a repeated request is the same request (H8).
    former = {known.number for known in same} - {k.number for k in old.keyspaces.values()}
    number = max(former, default=1 if name == "default" else max(old.last_epoch, 1) + 1)
    keyspace = replace(new.settings, number=number)
    map = replace(
        old, keyspaces={**old.keyspaces, name: keyspace},
        last_epoch=max(old.last_epoch, number if name != "default" else 0),
    )  # fmt: skip
    in_order = sorted(same, key=lambda known: known.start)
    cuts = [right.start for left, right in pairwise(in_order) if left.group != right.group]
    ranges = [*pairwise((b"", *sorted({*new.bounds, *cuts} - {b""}), None))]
    groups = _best_groups(keyspace.replication_factor, map, view)[: len(ranges)]
    ids = (id for number in count(1) if (id := f"{name}-{number}") not in old.shards)
    shards = []
    for i, (start, end) in enumerate(ranges):
        id = FIRST_SHARD if name == "default" else next(ids)
        shard = NewShard(id, name, start or b"", end, new.group)
        group = _bound_group(shard, keyspace, was) or groups[i * len(groups) // len(ranges)]
        shards.append((shard, group))
    return _added(shards, keyspace, map, view, token)


def with_shard(
    new: NewShard, old: ShardMap, view: ClusterView, token: Callable[[], str]
) -> ShardMap:
    """The map with a NEW shard more, in the group of a neighbour if it has one. Raises PreconditionFailed,
    ShardUnavailable."""
    known, keyspace = old.shards.get(new.id), old.keyspaces.get(new.keyspace)
    if keyspace is None or keyspace.is_deleted:
        raise PreconditionFailed(f"keyspace {new.keyspace} is deleted: create it first")
    owners = [shard for shard in old.ordered(new.keyspace) if _overlap(shard, new)]
    if known is not None and known.state is not ShardState.DELETED:
        same = NewShard(new.id, known.keyspace, known.start, known.end, new.group and known.group)
        if new != same:
            raise PreconditionFailed(
                f"there is a shard {new.id} already, with another range or group: choose another id"
            )
        return old
    if _has_to_wait(
        [s for s in (known, *owners) if s and s.state is ShardState.DELETED], old, view
    ):
        return old
    if owners:
        raise PreconditionFailed(
            f"shard {owners[0].id} owns keys of this range: split it instead (bus-kv shards split "
            f"{owners[0].id})"
        )
    others = [s for s in old.stretches(new.keyspace) if not is_stopped(old.groups[s.group], view)]
    factor = keyspace.replication_factor
    others = [s for s in others if _suits(old.groups[s.group], factor)]
    near = [s for s in others if s.start < new.start][-1:] or others
    was = [former for former in old.was if former.keyspace == new.keyspace]
    best = near[0].group if near else _best_groups(factor, old, view)[0]
    group = _bound_group(new, keyspace, was) or best
    return _added([(new, group)], keyspace, old, view, token)


def _has_to_wait(deleted: list[Shard], map: ShardMap, view: ClusterView) -> bool:
    """A range is not free before its log has lost it (H6), nor while a log may have ranges that a restored map does not
    know of (R10). Raises ShardUnavailable."""
    unsure = [id for id, group in map.groups.items() if group.reconcile == "log"]
    _check_running([*unsure, *[shard.group for shard in deleted]], map, view)
    return bool(deleted or unsure)


def _check_running(groups: Iterable[str], map: ShardMap, view: ClusterView) -> None:
    for id in dict.fromkeys(groups):
        if id in map.groups and is_stopped(map.groups[id], view):
            raise ShardUnavailable(
                f"this needs group {id}, which has stopped: start its nodes; if their disks are lost, see "
                "`bus-kv recover`"
            )


def _overlap(known: Shard | Was, new: NewShard) -> bool:
    return (known.end is None or new.start < known.end) and (
        new.end is None or known.start < new.end
    )


def _bound_group(new: NewShard, keyspace: Keyspace, was: list[Was]) -> str | None:
    """The group that a shard has to go to: the one that knows the requests for its keys (H8), or the operator's choice.
    Raises PreconditionFailed."""
    former = [known for known in was if known.policy != keyspace.policy or _overlap(known, new)]
    groups = {known.group for known in former} | ({new.group} if new.group else set())
    if len(groups) > 1:
        places = ", ".join([f"from {known.start[:40]!r} in {known.group}" for known in former[:4]])
        raise PreconditionFailed(
            f"keys of shard {new.id} were deleted lately ({places}), and only their group recognizes a late "
            "request for them: create them with the same policy, bounds and group, or wait until requests "
            "are forgotten (an hour)"
        )
    return min(groups, default=None)


def _suits(group: Group, factor: int) -> bool:
    return group.factor == factor and not group.carries


def _check_choice(id: str | None, factor: int, map: ShardMap) -> None:
    """Raises PreconditionFailed when a new shard could not stay in the group that an operator has named."""
    group = map.groups.get(id or "")
    if group and (group.carries or (group.factor != factor and map.shards_of(group.id))):
        why = "only carries shards" if group.carries else f"has replication factor {group.factor}"
        raise PreconditionFailed(
            f"group {id} {why}: name one with factor {factor} (see `bus-kv groups list`), or an unused id"
        )


def _best_groups(factor: int, map: ShardMap, view: ClusterView) -> list[str]:
    """As many as there should be of this factor: first ids for those that are missing, then the emptiest."""
    nodes = sum([node.state in (NodeState.UP, NodeState.DOWN) for node in map.nodes.values()])
    wanted = (map.settings.groups if map.settings else 0) or max(-(-nodes // factor), 1)
    there = [id for id, g in map.groups.items() if _suits(g, factor) and not is_stopped(g, view)]
    there = sorted(there, key=lambda id: map.groups[id].created)[:wanted]

    def size(id: str) -> tuple[int, int]:
        load = view.loads.of(id)
        return (load.bytes >> 20 if load else 0), len(map.shards_of(id))

    return [*islice(unused_ids(map), wanted - len(there)), *sorted(there, key=size)]


def _added(
    new: list[tuple[NewShard, str]], keyspace: Keyspace, map: ShardMap, view: ClusterView,
    token: Callable[[], str],
) -> ShardMap:  # fmt: skip
    """With the groups that are missing, each led by the member that leads the fewest."""
    _check_running([group for _, group in new], map, view)
    _check_choice(new[0][0].group, keyspace.replication_factor, map)
    for id in dict.fromkeys([group for _, group in new if group not in map.groups]):
        members = _place(keyspace.replication_factor, map.nodes, map.groups)
        if not members:
            raise ShardUnavailable(
                "no node is up that could take the shard: start one, and send it again"
            )
        led = Counter(group.primary for group in map.groups.values())
        primary = min(fittest(members, view), key=lambda m: (led[m.node], m.node))
        if led[primary.node] >= GROUPS_MAX:
            raise PreconditionFailed(
                "the nodes have too many groups: name one of `bus-kv groups list`"
            )
        roles = Roles(members, primary.node)
        map = with_group(id, roles, keyspace.replication_factor, map, view, token)
    shards = {
        s.id: Shard(s.id, s.keyspace, s.start, s.end, group, ShardState.NEW, map.map_version + 1)
        for s, group in new
    }
    merged = {id: heir for id, heir in map.merged.items() if id not in shards}
    return replace(map, shards={**map.shards, **shards}, merged=merged)


def _place(wanted: int, nodes: dict[str, Node], groups: dict[str, Group]) -> tuple[Member, ...]:
    """As many nodes as there should be replicas, or all that are up."""
    load = replica_counts(groups.values())
    spare = {id: node for id, node in nodes.items() if node.state is NodeState.UP}
    chosen: list[Node] = []
    while spare and len(chosen) < wanted:
        zones = {node.zone for node in chosen if node.zone}
        best = min(spare.values(), key=lambda node: preference(node, zones, load))
        chosen.append(spare.pop(best.id))
    return tuple(Member(node.id, node.incarnation) for node in chosen)
