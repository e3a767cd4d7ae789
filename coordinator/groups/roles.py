"""Group records, planned changes of membership, and the placement of replicas.

All functions are pure and break ties by id. `failover.next_roles` decides which change applies.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import count

from msgspec import UNSET

from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.codec import EPOCH, SEQ, Position
from bus_kv.protocol.messages.heartbeat import ReplicaReport
from bus_kv.protocol.quorum import default_min_quorum, min_quorum_of, min_quorums, write_quorum
from bus_kv.protocol.shard_map import (
    SOURCE,
    TARGET,
    Group,
    GroupState,
    Member,
    Node,
    NodeState,
    Shard,
    ShardMap,
    majority,
)
from coordinator.view import ClusterView, HandoffProgress

Members = tuple[Member, ...]

NODES_PER_MOVE = 5
"""A cluster moves one replica at a time for this many nodes, and at least two. Each loads the network and two disks."""
CAUGHT_UP_OPERATIONS = 1000
"""The greatest lag with which a learner becomes a member."""
COPIED_MAX = 0.5
"""A copy that has come this far is finished, even if a former member returns."""


@dataclass(frozen=True, slots=True)
class Roles:
    members: Members
    primary: str
    learners: Members = ()


def next_epoch(map: ShardMap, view: ClusterView) -> int:
    """Return an epoch above every assigned epoch and every promise reported in a refusal (I1)."""
    return max(map.last_epoch, view.attempts.epoch_floor) + 1


def reconfigured(group: Group, roles: Roles, epoch: int, nonce: str) -> Group:
    """Return the RECOVERING record of a new epoch, with the last active configuration and the attempts since."""
    is_active = group.state is GroupState.ACTIVE
    attempts = () if is_active else (*group.attempts, (group.epoch, group.nonce))
    return replace(
        group,
        epoch=epoch,
        nonce=nonce,
        members=roles.members,
        primary=roles.primary,
        learners=roles.learners,
        state=GroupState.RECOVERING,
        last_active=group.served,
        attempts=attempts,
    )


def new_epochs(old: ShardMap, new: ShardMap) -> list[Group]:
    """Return the groups whose epoch `old` does not have."""
    epochs = {id: group.epoch for id, group in old.groups.items()}
    return [group for id, group in new.groups.items() if epochs.get(id) != group.epoch]


def with_write_quorums(old: ShardMap, new: ShardMap) -> ShardMap:
    """Record W in the groups whose epoch begins with `new`. It stays for the epoch, because its seal relies on it."""
    for group in new_epochs(old, new):
        copies = write_quorum(len(group.members), group)
        is_implied = copies == majority(len(group.members))
        new = with_record(replace(group, copies=UNSET if is_implied else copies), new)
    return new


def is_stopped(group: Group, view: ClusterView) -> bool:
    """Return whether the group has lost too many members, or they too many writes, to continue without an operator."""
    last = group.served
    if last is None:
        return False
    seals = expected_seals(group, [m for m in last.members if not view.is_missing(m)], view)
    return not (seals.are_quorum or seals.have_primary)


@dataclass(slots=True)
class Seals:
    """The seals of members of a group's last active configuration, and what they prove."""

    group: Group
    ends: dict[Member, Position] = field(default_factory=dict)
    """Member -> the end of its log."""
    amnesia: dict[Member, Position] = field(default_factory=dict)
    """Member with amnesia -> the furthest position that its log is known to have had."""

    def add(self, member: Member, end: Position, amnesia: Position | None) -> None:
        self.ends[member] = end
        # In a forced recovery an operator has given up what is forgotten.
        if amnesia is not None and self.group.recovered <= self.group.served_epoch:
            self.amnesia[member] = amnesia

    @property
    def are_quorum(self) -> bool:
        """Whether the seals intersect every majority, so that the newest of these logs has every committed entry.

        A member with amnesia may have been the only one of them with an entry. If too few others are left, it counts
        when all members are sealed, and one of their logs reaches every recorded log end. That never holds for a
        single member (R15).
        """
        last = self.group.served
        if last is None or last.is_seal_quorum(self.ends.keys() - self.amnesia.keys()):
            return True
        is_everyone = len(last.members) > 1 and self.ends.keys() >= {*last.members}
        return is_everyone and max(self.ends.values()) >= max(self.amnesia.values())

    @property
    def have_primary(self) -> bool:
        """Whether the primary is sealed, and remembers its log. Nothing was committed without its disk (R3)."""
        last = self.group.served
        return last is not None and last.primary in {m.node for m in self.ends.keys() - self.amnesia.keys()}


def expected_seals(group: Group, members: Iterable[Member], view: ClusterView) -> Seals:
    """Return the seals that these members would give, according to their heartbeats."""
    seals = Seals(group)
    for member in members:
        amnesia = view.amnesia(group.id, member)
        seals.add(member, log_end(view.report(group.id, member)), amnesia.last if amnesia else None)
    return seals


def with_group(
    id: str, roles: Roles, factor: int, map: ShardMap, view: ClusterView, nonce: Callable[[], str]
) -> ShardMap:
    """Add an empty group. It is kept only if a shard refers to it in the same change (H9)."""
    epoch = next_epoch(map, view)
    group = Group(id, epoch, nonce(), roles.members, roles.primary, GroupState.RECOVERING, created=epoch, factor=factor)
    return with_record(group, map)


def with_record(group: Group, map: ShardMap) -> ShardMap:
    groups = {**map.groups, group.id: group}
    return replace(map, groups=groups, last_epoch=max(map.last_epoch, group.epoch))


def busy_groups(map: ShardMap) -> set[str]:
    """Return the groups that take part in a move of shards."""
    transit_groups = [id for id, group in map.groups.items() if group.carries]
    return {*transit_groups, *map.moving, *[id for route in map.routes for id in route]}


# ---- planned changes of membership ----


def during_handoff(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """Return the next roles during a handoff. No replica moves; a recipient adds only nodes that get the rows."""
    donor, progress = map.groups[map.moving[group.id][0].group], view.work.handoff(group.id, map)
    if group.id == donor.id:
        return grow(group, map, view) or transfer(group, view)
    if progress is None:
        return None
    if progress.is_gained:
        return None if has_kept_copies(group, map) else grow(group, map, view)
    if progress.needs_epoch(donor, group):
        return Roles(group.members, group.primary, group.learners)
    if progress.loss is None:
        return grow(group, map, view, donor.members) or _refill(group, map, view) or transfer(group, view)
    have_replied = all(member in progress.detached_ranges for member in group.members)
    is_stuck = progress.is_overdue and have_replied and not progress.may_gain(group)
    return _around_holders(group, progress, map, view) if is_stuck else None


def _refill(recipient: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """Grow a recipient below the minimum quorum with any node. Its own shards cannot wait for the donor's (R13)."""
    return grow(recipient, map, view) if len(recipient.members) < min_quorums(recipient, map)[-1] else None


def copies_to_keep(shards: list[Shard], recipient: Group, map: ShardMap) -> int:
    """Return how many of the recipient's disks must have these shards before the donor's rows are dropped (R13)."""
    needed = max([min_quorum_of(name, recipient, map) for name in {shard.keyspace for shard in shards}])
    return min(needed, default_min_quorum(map.groups[shards[0].group]))


def has_kept_copies(recipient: Group, map: ShardMap) -> bool:
    """Return whether a gain that the recipient has committed is on enough disks to end the handoff (H6)."""
    served = recipient.served
    return served is not None and served.quorum >= copies_to_keep(map.moving[recipient.id], recipient, map)


def _around_holders(recipient: Group, progress: HandoffProgress, map: ShardMap, view: ClusterView) -> Roles | None:
    """Make the holders of the detached range W members that include the primary (H4). If there are none, add one."""
    if holders := progress.holders(recipient):
        primary = recipient.primary if progress.detached_for(recipient) else best_candidates(holders, map, view)[0].node
        others = [member for member in recipient.members if member not in holders]
        while write_quorum(len(holders) + len(others), recipient) > len(holders):
            others.pop()
        # Below the minimum quorum, the group would refuse QUORUM until the others have returned as learners.
        if len(holders) + len(others) < min_quorums(recipient, map)[0] and not progress.is_long_overdue:
            return None
        return Roles((*holders, *others), primary, recipient.learners)
    able = [m for m, detached in progress.detached_ranges.items() if detached and view.is_up(m)]
    if not able or any(member in recipient.learners for member in able):
        return _promote(recipient, view, able) if able else _refill(recipient, map, view)
    return Roles(recipient.members, recipient.primary, (best_candidates(able, map, view)[0],))


def awaits_shards(group: Group, map: ShardMap) -> bool:
    """Return whether an empty group waits for shards on its nodes. If it grew now, they would need a transit group."""
    donors = [map.groups[donor] for donor, to in map.routes if to == group.id]
    return not map.shards_of(group.id) and any({*g.members} == {*group.members} for g in donors)


def awaits_restart(group: Group, map: ShardMap, view: ClusterView) -> bool:
    """Return whether the group keeps a place for a node that has shut down and will probably return with its data.

    A spare node would copy the whole group at each restart. A group that is down to one member, or lacks two, does not
    wait. An operator ends the wait by draining or removing the node.
    """
    if len(group.members) < max(group.factor - 1, 2):
        return False
    return any(
        beat.leaving
        and log_end(beat.report(group.id))[SEQ] > 0
        and id in map.nodes
        and map.nodes[id].state is NodeState.DOWN
        and view.downtime_ns(id) < view.knobs.restart_wait_s * SECOND_NS
        for id, beat in view.beats.items()
    )


def log_end(report: ReplicaReport | None) -> tuple[int, int]:
    return (0, 0) if report is None else report.last


def move_replica(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """Return the next step of a move: add the target as a learner, change the primary, or remove the source.

    `grow` promotes the learner in between.
    """
    assert group.move is not None
    source, target = group.move
    new = group.member(target)
    if new is None:
        is_known = target in map.nodes and all(m.node != target for m in group.learners)
        learner = member_of(map, target) if is_known else None
        if learner is None or not view.is_up(learner) or not view.is_fresh(group.id, learner):
            return None
        return Roles(group.members, group.primary, (*group.learners, learner))
    if group.primary == source:
        able = best_candidates([m for m in group.members if m.node != source], map, view, lagging(group, view))
        return Roles(group.members, (new if new in able else able[0]).node, group.learners)
    left = tuple(m for m in group.members if m.node != source)
    learners = tuple(m for m in group.learners if m.node != source)
    is_done = (left, learners) == (group.members, group.learners)
    return None if is_done or is_needed(source, group, map) else Roles(left, group.primary, learners)


def is_needed(node: str, group: Group, map: ShardMap) -> bool:
    """Return whether the group would fall below its minimum quorum without this node (R13)."""
    return group.member(node) is not None and len(group.members) <= min_quorums(group, map)[0]


def drop_surplus_learners(group: Group) -> Roles | None:
    """Stop the copies that a complete group does not need, such as that of a cancelled move.

    Otherwise the learner would become a member, and `shrink` could remove any follower in its place.
    """
    wanted = tuple(m for m in group.learners if group.move and m.node == group.move[TARGET])
    if len(group.members) < group.factor or wanted == group.learners:
        return None
    return Roles(group.members, group.primary, wanted)


def _promote(group: Group, view: ClusterView, among: Sequence[Member]) -> Roles | None:
    """Make a learner that has caught up a member."""
    for learner in group.learners:
        if learner in among and has_caught_up(group, learner, view):
            learners = tuple(m for m in group.learners if m != learner)
            return Roles((*group.members, learner), group.primary, learners)
    return None


def grow(group: Group, map: ShardMap, view: ClusterView, only: Members = ()) -> Roles | None:
    """Promote a learner, or add one if replicas are missing. A non-empty `only` restricts the candidates."""
    if promoted := _promote(group, view, only or group.learners):
        return promoted
    if len(group.members) + len(group.learners) >= group.factor:
        return None
    if awaits_shards(group, map) and group.id not in map.moving:
        return None
    # Adding a learner costs an epoch, so skip nodes that may have died when this epoch began.
    is_urgent = len(group.members) < min_quorums(group, map)[-1]
    spares = [m for m in spares_beside(group.all_nodes, map, view, is_urgent) if view.is_fresh(group.id, m)]
    spares = [m for m in spares if m in only or not only]
    with_data = [m for m in spares if log_end(view.report(group.id, m))[SEQ] > 0]
    if awaits_restart(group, map, view):
        spares = with_data
    if not spares:
        return None
    if group.carries and (target := map.groups.get(group.carries[TARGET])):
        spares = [m for m in spares if m in target.members] or spares
    load, zones = replica_counts(map.groups.values()), zones_of(group.all_nodes, map.nodes)
    spares = [m for m in spares if m.node not in view.faulty] or spares
    best = min(spares, key=lambda m: preference(map.nodes[m.node], zones, load, map, has_data=m in with_data))
    return Roles(group.members, group.primary, (*group.learners, best))


def take_back(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """Replace a learner that has begun a long copy by a former member that has returned with its state.

    The log brings that node up to date in seconds, and a copy may take minutes. If the log no longer reaches back, the
    node discards its state and is copied to instead. So no node is taken back twice.
    """
    if group.move or len(group.learners) != 1:
        return None
    copy = view.report(group.id, group.learners[0])
    if copy is None or not 0 < copy.copied < COPIED_MAX:
        return None
    for spare in spares_beside(group.all_nodes, map, view):
        report = view.report(group.id, spare)
        is_in_own_zone = map.nodes[spare.node].zone not in zones_of(nodes_of(group), map.nodes)
        if report and report.flushed and is_in_own_zone and view.is_fresh(group.id, spare):
            return Roles(group.members, group.primary, (spare,))
    return None


def spares_beside(used: set[str], map: ShardMap, view: ClusterView, is_urgent: bool = False) -> list[Member]:
    """Return the nodes outside `used` that could become learners. Below the minimum quorum, quarantine is ignored."""
    unfit = used | view.full | (set() if is_urgent else view.quarantined)
    up = [id for id, node in sorted(map.nodes.items()) if node.state is NodeState.UP]
    return [m for m in [member_of(map, id) for id in up if id not in unfit] if view.is_up(m) and m not in view.leaving]


def has_caught_up(group: Group, learner: Member, view: ClusterView) -> bool:
    own, primary = view.report(group.id, learner), view.primary_report(group)
    if own is None or primary is None or (own.epoch, own.nonce) != (group.epoch, group.nonce):
        return False
    # An entry of the current epoch proves that the log joins the primary's without a gap.
    joined = own.status == "following" and own.last[EPOCH] == group.epoch
    return joined and primary.commit_seq - own.last[SEQ] <= CAUGHT_UP_OPERATIONS


def shrink(group: Group, map: ShardMap) -> Roles | None:
    """Remove a surplus follower. Prefer one that shares its zone, then one outside the best zone, then the fullest."""
    if len(group.members) <= group.factor:
        return None
    load, sharing = replica_counts(map.groups.values()), sharing_a_zone(group.members, map.nodes)
    followers = [m for m in group.members if m.node != group.primary]
    best = best_rank(nodes_of(group), map)
    leaving = max(followers, key=lambda m: (m.node in sharing, rank_of(m.node, map) > best, load[m.node], m.node))
    return Roles(tuple(m for m in group.members if m != leaving), group.primary, group.learners)


def transfer(group: Group, view: ClusterView) -> Roles | None:
    target = view.requests.transfers.get(group.id)
    if target is None or target == group.primary or group.member(target) is None:
        return None
    return Roles(group.members, target, group.learners)


# ---- zones for primaries ----


def primary_zones(map: ShardMap) -> tuple[str, ...]:
    return map.settings.primary_zones if map.settings else ()


def zone_rank(zone: str | None, map: ShardMap) -> int:
    """Return a zone's place in `primary_zones`; 0 is the best. All other zones share the place after the last."""
    zones = primary_zones(map)
    return zones.index(zone) if zone in zones else len(zones)


def rank_of(node: str, map: ShardMap) -> int:
    return zone_rank(map.nodes[node].zone if node in map.nodes else None, map)


def best_rank(nodes: Iterable[str], map: ShardMap) -> int:
    return min([rank_of(node, map) for node in nodes], default=zone_rank(None, map))


def beside_primary(group: Group, map: ShardMap) -> list[Member]:
    """Return the members whose zone ranks like the primary's: all of them, unless `primary_zones` is set."""
    return [m for m in group.members if rank_of(m.node, map) == rank_of(group.primary, map)]


def better_placed(group: Group, map: ShardMap, view: ClusterView) -> list[Member]:
    """Return the members in a better zone that may replace the primary as soon as they have caught up."""
    rank, is_asked = rank_of(group.primary, map), view.requests.rebalance
    if not rank or not (is_asked or (view.settings.auto_failover and view.work.delays.allows("return", group.id))):
        return []
    # Copies and handoffs come first, because another primary would have to begin them again.
    is_changing = group.learners or group.move or group.reconcile or group.id in map.moving
    if is_changing or group.state is not GroupState.ACTIVE:
        return []
    writing = [m for m in group.members if m.node not in view.full | view.faulty]
    if len(writing) < group.quorum or not all(view.is_up(m) for m in group.members):
        return []  # the new epoch might not open
    better = [m for m in writing if rank_of(m.node, map) < rank and m.node not in view.on_probation]
    return [m for m in better if can_take(m.node, map, view) and (is_asked or not view.is_flapping(m.node))]


def keeps_up(group: Group, member: Member, view: ClusterView) -> bool:
    """Return whether reports of about the same time show that a member is close behind its primary."""
    apart_ns = abs(view.reported_ns.get(member.node, 0) - view.reported_ns.get(group.primary, 0))
    return apart_ns <= view.knobs.step_retry_ms * MILLISECOND_NS and has_caught_up(group, member, view)


def lagging(group: Group, view: ClusterView) -> set[str]:
    """Return the members that are known to be far behind. A failover does not wait for fresh reports.

    Only an earlier report proves a lag. Under load, every member seems far behind a later one.
    """
    reports = {m.node: report for m in (group.served or group).members if (report := view.report(group.id, m))}
    at_ns = {node: view.reported_ns.get(node, 0) for node in reports}

    def committed_before(node: str) -> int:
        return max([report.commit_seq for other, report in reports.items() if at_ns[other] <= at_ns[node]])

    return {
        node
        for node, report in reports.items()
        if report.status == "needs_snapshot" or committed_before(node) - report.last[SEQ] > CAUGHT_UP_OPERATIONS
    }


# ---- placement ----


def best_candidates(
    members: Sequence[Member], map: ShardMap, view: ClusterView, behind: Collection[str] = ()
) -> Sequence[Member]:
    """Return the best candidates for primary: filter by a working disk, a correct clock, probation, and zone.

    A filter that no member passes is skipped. A good zone does not count for a node that is `behind` or flaps.
    """
    members = [m for m in members if m.node not in view.full] or members
    least = min([view.severity(m.node) for m in members], default=0)
    members = [m for m in members if view.severity(m.node) == least]
    for unfit in (view.faulty, view.clocks.off, view.on_probation):
        members = [m for m in members if m.node not in unfit] or members
    if not primary_zones(map):
        return members
    steady = [m for m in members if m.node not in behind and not view.is_flapping(m.node)]
    best = best_rank([m.node for m in steady], map)
    return [m for m in steady if rank_of(m.node, map) == best] or members


def filled_up(members: Sequence[Member], wanted: int, map: ShardMap) -> Members:
    """Add the preferred nodes that are up, until there are `wanted` members or no more nodes."""
    chosen = {member.node: member for member in members}
    while len(chosen) < wanted:
        spare = [node for id, node in map.nodes.items() if node.state is NodeState.UP and id not in chosen]
        if not spare:
            break
        zones, load = zones_of(chosen, map.nodes), replica_counts(map.groups.values())
        best = min(spare, key=lambda node: preference(node, zones, load, map))
        chosen[best.id] = Member(best.id, best.incarnation)
    return tuple(chosen.values())


def member_of(map: ShardMap, id: str) -> Member:
    return Member(id, map.nodes[id].incarnation)


def can_take(node: str, map: ShardMap, view: ClusterView) -> bool:
    """Return whether a node is up and fit for another replica."""
    is_up = node in map.nodes and map.nodes[node].state is NodeState.UP
    return is_up and node not in view.full | view.clocks.off.keys() | view.damaged.keys()


def unused_ids(map: ShardMap) -> Iterator[str]:
    """Yield ids for new groups."""
    return (id for number in count(1) if (id := f"g{number}") not in map.groups)


def by_factor(map: ShardMap) -> dict[int, list[Group]]:
    """Return the non-empty groups of each replication factor, oldest first, without transit groups."""
    groups: dict[int, list[Group]] = {}
    for group in sorted(map.groups.values(), key=lambda group: (group.created, group.id)):
        if map.shards_of(group.id) and not group.carries:
            groups.setdefault(group.factor, []).append(group)
    return groups


def nodes_of(group: Group) -> set[str]:
    return {member.node for member in group.members}


def free_moves(map: ShardMap) -> int:
    """Return how many more replicas may begin to move."""
    limit = max(sum([node.state is not NodeState.DOWN for node in map.nodes.values()]) // NODES_PER_MOVE, 2)
    return max(limit - sum([group.move is not None for group in map.groups.values()]), 0)


def replica_counts(groups: Iterable[Group]) -> Counter[str]:
    """Count the replicas per node as if all moves had finished."""
    counts: Counter[str] = Counter()
    for group in groups:
        counts.update(
            group.all_nodes if group.move is None else group.all_nodes - {group.move[SOURCE]} | {group.move[TARGET]}
        )
    return counts


def zones_of(ids: Iterable[str], nodes: Mapping[str, Node]) -> set[str]:
    return {zone for id in ids if id in nodes and (zone := nodes[id].zone)}


def sharing_a_zone(members: Sequence[Member], nodes: Mapping[str, Node]) -> set[str]:
    """Return the nodes that share their zone with another member."""
    zones = {m.node: nodes[m.node].zone for m in members if m.node in nodes}
    used = Counter(zones.values())
    return {node for node, zone in zones.items() if zone and used[zone] > 1}


def preference(
    node: Node, zones: set[str], load: Counter[str], map: ShardMap, *, has_data: bool = False
) -> tuple[bool, int, bool, float, str]:
    """Return a sort key for placing a replica beside others in `zones`.

    Prefer an unused zone, then a better zone for the primary than those, then existing data, then the fewest replicas.
    """
    best = min([zone_rank(zone, map) for zone in (node.zone, *zones)])
    return node.zone in zones, best, not has_data, load[node.id] / node.weight, node.id
