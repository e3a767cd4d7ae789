"""Chooses the roles of nodes in a group: one step at a time from the current configuration to the wanted one.

Pure functions of the map and of what has been heard; ties are broken by id. Every step is a reconfiguration under a new
epoch, and only one that can succeed is begun: enough members of the last active configuration are there to be sealed.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from bus_kv.protocol.shard_map import Configuration, GroupState, Member, NodeState
from coordinator.machine.placement import preference, replica_counts, sharing_a_zone, zones_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bus_kv.protocol.messages import ReplicaReport
    from bus_kv.protocol.shard_map import Group, ShardMap
    from coordinator.machine.cluster_view import ClusterView
    from coordinator.machine.passage import Passage

    Members = tuple[Member, ...]

CAUGHT_UP_OPERATIONS = 1000
"""A learner that lags no more than this becomes a member; the rest follows within moments."""


@dataclass(frozen=True, slots=True)
class Roles:
    members: Members
    primary: str
    learners: Members = ()


def next_epoch(map: ShardMap, view: ClusterView) -> int:
    """Greater than any that was given or that a replica has refused with."""
    return max(map.last_epoch, view.epoch_floor) + 1


def reconfigured(group: Group, roles: Roles, epoch: int, token: str) -> Group:
    """Step 1 of a reconfiguration: the record under a new epoch, RECOVERING, with its former configurations."""
    is_active = group.state is GroupState.ACTIVE
    attempts = () if is_active else (*group.attempts, (group.epoch, group.token))
    return replace(
        group, epoch=epoch, token=token, members=roles.members, primary=roles.primary,
        learners=roles.learners, state=GroupState.RECOVERING, last_active=last_active(group),
        attempts=attempts,
    )  # fmt: skip


def last_active(group: Group) -> Configuration | None:
    """The newest configuration that was ACTIVE: the next one has to seal it."""
    if group.state is not GroupState.ACTIVE:
        return group.last_active
    return Configuration(group.epoch, group.token, group.members, group.primary)


def next_roles(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """The next configuration of a group; None when it stays as it is, or when no other could come about now."""
    if group.id in view.forgotten:
        return None
    if group.state is not GroupState.ACTIVE:
        return _start_again(group, map, view)
    is_ordered = group.id in view.failovers
    if is_ordered or _primary_is_lost(group, view) or _others_do_better(group, map, view):
        return _take_over(group, map, view)
    everyone = (*group.members, *group.learners)
    if any(
        [view.misses(m) for m in everyone] + [needs_snapshot(group, m, view) for m in group.members]
    ):
        return _without_the_lost(group, map, view)
    if not all([view.hears(m) for m in everyone]):
        return None
    if view.keeps_wrong_time(group):
        return Roles(group.members, group.primary, group.learners)
    if group.id in map.moving:
        return _during_hand_over(group, map, view)
    move = _move(group, map, view) if group.move else None
    return move or _grow(group, map, view) or _shrink(group, map) or _transfer(group, view)


def _during_hand_over(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """No replica moves, and the taker gets only members that will have the part. A learner of the giver copies it."""
    giver, passage = map.groups[map.moving[group.id][0].group], view.passage(group.id, map)
    if group.id == giver.id:
        return _grow(group, map, view) or _transfer(group, view)
    if passage is None or passage.is_gained:
        return None
    if passage.needs_epoch(giver, group):
        return Roles(group.members, group.primary, group.learners)
    if passage.loss is None:
        return _grow(group, map, view, giver.members) or _transfer(group, view)
    has_told = all(member in passage.parts for member in group.members)
    is_stuck = passage.is_overdue and has_told and not passage.may_gain(group)
    return _to_the_part(group, passage, view) if is_stuck else None


def _to_the_part(taker: Group, passage: Passage, view: ClusterView) -> Roles | None:
    """H4: the members that have the part lead, and are a majority. If there are none, a node that has it joins."""
    if holders := passage.holders(taker):
        primary = taker.primary if passage.part_for(taker) else fittest(holders, view)[0].node
        others = [member for member in taker.members if member not in holders]
        return Roles((*holders, *others[: len(holders) - 1]), primary, taker.learners)
    able = [m for m, part in passage.parts.items() if part and view.hears(m)]
    if not able or any(member in taker.learners for member in able):
        return _promote(taker, view, able)
    return Roles(taker.members, taker.primary, (fittest(able, view)[0],))


def awaits_shards(group: Group, map: ShardMap) -> bool:
    """Whether it is empty, and on the nodes of shards that are bound for it. With more members they would need a
    carrier."""
    givers = [map.groups[giver] for giver, to in map.ways if to == group.id]
    return not map.shards_of(group.id) and any({*g.members} == {*group.members} for g in givers)


def _start_again(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """An attempt that no coordinator drives, or that cannot succeed with these members.

    A member that needs a snapshot never has its entries.

    What its primary said before it was chosen is not held against it: if it cannot open, it refuses.
    """
    primary = group.member(group.primary)
    there = [
        m for m in group.members
        if view.hears(m) and (m == primary or not needs_snapshot(group, m, view))
    ]  # fmt: skip
    driven = view.running.get(group.id) == (group.epoch, group.token)
    if driven and primary in there and len(there) >= group.quorum:
        return None
    if last_active(group) is not None:
        return _take_over(group, map, view)
    roles = _begin(group, map, view)
    # Nodes that are not heard yet would not do better in another epoch.
    return None if driven and roles == Roles(group.members, group.primary) else roles


def _begin(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """A group that never was active has acknowledged nothing, so any nodes that are up may have it."""
    count = len(group.members) if awaits_shards(group, map) else group.factor
    up = [node for _, node in sorted(map.nodes.items()) if node.state is NodeState.UP]
    up.sort(key=lambda node: group.member(node.id) is None)
    members = tuple(Member(node.id, node.incarnation) for node in up[:count])
    if not members:
        return None
    ids = [member.node for member in fittest(members, view)]
    return Roles(members, group.primary if group.primary in ids else ids[0])


def _primary_is_lost(group: Group, view: ClusterView) -> bool:
    """Whether the primary cannot serve its epoch any more."""
    member = group.member(group.primary)
    if member is None or view.misses(member):
        return True
    report = view.report(group.id, member)
    if report is None:
        return False
    same = (report.epoch, report.token) == (group.epoch, group.token)
    return report.epoch > group.epoch or (same and report.status in ("restarted", "promised"))


def _others_do_better(group: Group, map: ShardMap, view: ClusterView) -> bool:
    """Whether the primary has no space or a wrong clock while a member is there that has neither; or whether so many
    members have no space that none of their writes can commit, and the others can go on without them.

    Not while one is awaited whose promise the change may need.
    """
    if not (view.full or view.clocks.off) or not view.auto_failover or _awaited(group, view):
        return False
    writing = tuple(m for m in group.members if view.hears(m) and m.node not in view.full)
    if not _can_be_sealed(group, writing, map, view):
        return False
    is_unfit = group.primary in view.full or group.primary in view.clocks.off
    proven = [m for m in writing if not {m.node} & (view.on_probation | view.clocks.off.keys())]
    return bool(proven) and (
        is_unfit or len(_that_commit(group.members, view)) < len(group.members)
    )


def _that_commit(members: Members, view: ClusterView) -> Members:
    """The members of the next configuration: without those that have no space if the others are too few to commit."""
    writing = tuple(m for m in members if m.node not in view.full)
    return members if 2 * len(writing) > len(members) else writing or members


def fittest(members: Sequence[Member], view: ClusterView) -> Sequence[Member]:
    """The best candidates for primary: members with disk space, of these the ones with a right clock, of these the ones
    that were not down lately. A criterion that no member meets is ignored."""
    for unfit in (view.full, view.clocks.off, view.on_probation):
        members = [m for m in members if m.node not in unfit] or members
    return members


def _can_be_sealed(group: Group, there: Members, map: ShardMap, view: ClusterView) -> bool:
    """Whether these are enough to end the last active configuration: a majority cannot do without them, or its primary
    is among them.

    One witness may not notice that the map's store has forgotten something (R10). So the primary alone is enough only
    when all nodes that are up have been heard since another one failed: if one has seen a newer map, nothing changes.
    """
    last = last_active(group)
    if last is None or last.is_sealed_by(there):
        return True
    return last.primary in {m.node for m in there} and not _unheard(map, view)


def _unheard(map: ShardMap, view: ClusterView) -> set[str]:
    """Nodes that are not down and have given no sign of life since another one went down."""
    fell_ns = max([view.fell_ns(id) for id in map.nodes if id in view.down], default=0)
    up = [id for id in map.nodes if id not in view.down]
    return {id for id in up if id not in view.beats or view.heard_ns(id) < fell_ns}


def _take_over(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """Those that are there go on, under the one with the longest log, as far as is known.

    Where an operator has asked for it, they do so without the primary; where only an operator may ask, under no other.
    """
    by_order = group.id in view.failovers
    last = last_active(group)
    assert last is not None, "another one takes over only from one that was active"
    there = tuple(
        m for m in last.members if view.hears(m) and not (by_order and m.node == group.primary)
    )
    if not _can_be_sealed(group, there, map, view):
        return None
    candidates = there if group.id in view.unreached else fittest(there, view)
    if not (view.auto_failover or by_order):
        candidates = [m for m in there if m.node == group.primary]
    if not candidates:
        return None
    best = max(candidates, key=lambda m: (_last(view.report(group.id, m)), m.node == group.primary))
    # A member that needs a snapshot is sealed with the others, but could never hold the opening entry.
    members = tuple(m for m in there if m == best or not needs_snapshot(group, m, view))
    members = _that_commit(members, view)
    return Roles(
        members if best in members else (*members, best),
        best.node,
        _remaining(group.learners, view),
    )


def _last(report: ReplicaReport | None) -> tuple[int, int]:
    return (0, 0) if report is None else report.last


def _remaining(learners: Members, view: ClusterView) -> Members:
    return tuple(m for m in learners if not view.misses(m))


def needs_snapshot(group: Group, member: Member, view: ClusterView) -> bool:
    """Whether it could catch up by a snapshot only, which only a learner may take (R8)."""
    report = view.report(group.id, member)
    return report is not None and report.status == "needs_snapshot"


def _without_the_lost(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """A member that is down leaves, and comes back as a learner.

    Not before all others are heard again: without a majority the group would be sealed and no primary could open it.
    Then not even gets at ONE would be answered.
    """
    there = tuple(m for m in group.members if view.hears(m))
    if _awaited(group, view) or not _can_be_sealed(group, there, map, view):
        return None
    members = tuple(m for m in there if not needs_snapshot(group, m, view))
    return Roles(members, group.primary, _remaining(group.learners, view))


def _awaited(group: Group, view: ClusterView) -> set[str]:
    """Members that may have died with those that are down, as they were not heard since, or not at all yet."""
    down = [m.node for m in (*group.members, *group.learners) if m.node in view.down]
    fell_ns = max(map(view.fell_ns, down), default=0)
    there = [m for m in group.members if not view.misses(m)]
    return {
        m.node for m in there if not view.hears(m) or view.heard_ns(m.node) < fell_ns
    }  # fmt: skip


def _move(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """The next step of a replica's move: the new node learns; once it is a member it leads if the old one did, and the
    old one leaves."""
    assert group.move is not None
    source, target = group.move
    new = group.member(target)
    if new is None:
        is_known = target in map.nodes and all(m.node != target for m in group.learners)
        learner = _member(map, target) if is_known else None
        if learner is None or not view.hears(learner) or not view.is_fresh(group.id, learner):
            return None
        return Roles(group.members, group.primary, (*group.learners, learner))
    if group.primary == source:
        able = fittest([m for m in group.members if m.node != source], view)
        return Roles(group.members, (new if new in able else able[0]).node, group.learners)
    left = tuple(m for m in group.members if m.node != source)
    learners = tuple(m for m in group.learners if m.node != source)
    is_done = (left, learners) == (group.members, group.learners)
    return None if is_done else Roles(left, group.primary, learners)


def _promote(group: Group, view: ClusterView, among: Sequence[Member]) -> Roles | None:
    """A learner that has caught up becomes a member."""
    for learner in group.learners:
        if learner in among and _has_caught_up(group, learner, view):
            learners = tuple(m for m in group.learners if m != learner)
            return Roles((*group.members, learner), group.primary, learners)
    return None


def _grow(group: Group, map: ShardMap, view: ClusterView, only: Members = ()) -> Roles | None:
    """A learner becomes a member; where replicas are missing, a spare node learns. One of `only`, if that has any."""
    if promoted := _promote(group, view, only or group.learners):
        return promoted
    if len(group.members) + len(group.learners) >= group.factor or awaits_shards(group, map):
        return None
    spares = [
        _member(map, id) for id, node in sorted(map.nodes.items()) if node.state is NodeState.UP
    ]
    used = {m.node for m in (*group.members, *group.learners)}
    spares = [m for m in spares if m.node not in used and view.hears(m)]
    # One that may have died when this epoch began has to be heard again: a learner costs an epoch.
    spares = [m for m in spares if m.node not in view.quarantined and view.is_fresh(group.id, m)]
    spares = [m for m in spares if m in only or not only]
    if not spares:
        return None
    if group.carries and (target := map.groups.get(group.carries[1])):
        spares = [m for m in spares if m in target.members] or spares
    load, zones = replica_counts(map.groups.values()), zones_of(used, map.nodes)

    def rank(member: Member) -> tuple[bool, bool, float, str]:
        # One that has a part of the log already has the least to catch up.
        has_data = _last(view.report(group.id, member))[1] > 0
        return preference(map.nodes[member.node], zones, load, has_data=has_data)

    best = min(spares, key=rank)
    return Roles(group.members, group.primary, (*group.learners, best))


def nodes_to_ask(map: ShardMap, view: ClusterView) -> set[str]:
    """Nodes whose heartbeat the next step needs: learners, their primaries, and nodes that were not heard lately."""
    nodes: set[str] = set()
    unheard = _unheard(map, view)
    for group in map.groups.values():
        last = last_active(group)
        past = last.members if last else ()
        if last and not last.is_sealed_by([m for m in past if view.hears(m)]):
            nodes |= unheard
        if group.state is not GroupState.ACTIVE:
            nodes |= {m.node for m in past if not (view.hears(m) or view.misses(m))}
            continue
        nodes |= _awaited(group, view)
        if group.move is not None and group.move[1] in map.nodes:
            target = _member(map, group.move[1])
            nodes |= {target.node} if not view.is_fresh(group.id, target) else set()
        if group.learners:
            nodes |= {group.primary, *(m.node for m in group.learners)}
        elif len(group.members) < group.factor:
            used = {m.node for m in group.members}
            spares = [_member(map, id) for id in map.nodes if id not in used]
            nodes |= {m.node for m in spares if view.hears(m) and not view.is_fresh(group.id, m)}
    return nodes


def _member(map: ShardMap, id: str) -> Member:
    return Member(id, map.nodes[id].incarnation)


def _has_caught_up(group: Group, learner: Member, view: ClusterView) -> bool:
    primary = group.member(group.primary)
    own = view.report(group.id, learner)
    its = view.report(group.id, primary) if primary else None
    if own is None or its is None or (own.epoch, own.token) != (group.epoch, group.token):
        return False
    # Its newest entry is of this epoch: so its log has come to join the primary's, without a gap.
    joined = own.status == "following" and own.last[0] == group.epoch
    return joined and its.commit_seq - own.last[1] <= CAUGHT_UP_OPERATIONS


def _shrink(group: Group, map: ShardMap) -> Roles | None:
    """More members than the replication factor says: a backup leaves, if possible one that shares its zone, of
    these the one on the fullest node."""
    if len(group.members) <= group.factor:
        return None
    load, sharing = replica_counts(map.groups.values()), sharing_a_zone(group.members, map.nodes)
    backups = [m for m in group.members if m.node != group.primary]
    leaving = max(backups, key=lambda m: (m.node in sharing, load[m.node], m.node))
    return Roles(tuple(m for m in group.members if m != leaving), group.primary, group.learners)


def _transfer(group: Group, view: ClusterView) -> Roles | None:
    target = view.transfers.get(group.id)
    if target is None or target == group.primary or group.member(target) is None:
        return None
    return Roles(group.members, target, group.learners)
