"""Decides and drives a failover: replaces the primary of a group (docs/architecture.md, "Life of a failover").

detector.py declares the old primary down. At the end of each turn, coordinator.py calls `next_groups` and writes the
result to the map store by compare-and-set. So only one of two competing coordinators can proceed.

- New epoch: `next_groups` gives the group new roles, a new epoch and the state RECOVERING.
- Seal: members of the last active configuration promise the new epoch and report the ends of their logs.
  Unless the old primary is one of them, the coordinator then waits until its read lease has ended.
- Open: the new primary fetches the newest sealed log, the one that ends at the greatest (epoch, seq). Then it
  replicates an opening entry to a majority.
- Activate: `next_groups` sets the state to ACTIVE.

Every other change of a group's members takes the same steps. nodes/groups/failover.py is the nodes' side. The
invariants R1–R13 and I1–I7 are in docs/invariants.md.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from bus_kv.core.machine import Publish
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol.codec import EPOCH, SEQ, Position
from bus_kv.protocol.messages.base import Refused, bind, encode
from bus_kv.protocol.messages.failover import Activate, Open, Opened, Seal, Sealed
from bus_kv.protocol.quorum import default_min_quorum, min_quorums, write_quorum
from bus_kv.protocol.shard_map import TARGET, Group, GroupState, Member, NodeState, ShardMap, majority
from coordinator.context import CoordinatorContext
from coordinator.groups.roles import (
    Members,
    Roles,
    Seals,
    awaits_shards,
    best_candidates,
    better_placed,
    drop_surplus_learners,
    during_handoff,
    expected_seals,
    grow,
    lagging,
    log_end,
    member_of,
    move_replica,
    nodes_of,
    reconfigured,
    shrink,
    spares_beside,
    take_back,
    transfer,
)
from coordinator.view import ClusterView

ATTEMPT_TIMEOUT_NS_MAX = 3600 * SECOND_NS
"""Upper bound of the timeout. It is long because the map lists every attempt until one succeeds."""

IMMEDIATE_RETRIES_MAX = 8
"""How many refused attempts follow each other without a pause."""
REFUSED_PAUSE_MAX_NS = 300 * SECOND_NS


# ---- new epoch: choose the roles ----


def next_groups(map: ShardMap, view: ClusterView, nonce: Callable[[], str]) -> dict[str, Group]:
    """Start a new epoch for each group that needs new roles, and activate the opened ones."""
    groups = dict(map.groups)
    last_epoch = max(map.last_epoch, view.attempts.epoch_floor)
    for id, group in sorted(map.groups.items()):
        if view.attempts.opened.get(id) == (group.epoch, group.nonce):
            groups[id] = _activated(group)
            continue
        wanted = next_roles(group, map, view)
        if wanted is not None:
            if last := group.served:
                replicas = {*last.members, *group.learners}
                new = {*wanted.members} - replicas
                assert all(view.report(id, member) for member in new), "R8: a new replica starts as a learner"
            last_epoch += 1
            groups[id] = reconfigured(group, wanted, last_epoch, nonce())
    return groups


def next_roles(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """Return the next configuration of a group, or None if no change is needed or none could succeed now."""
    if group.id in view.memory.lost_groups:
        return None
    if group.state is not GroupState.ACTIVE:
        return _retry(group, map, view)
    is_requested = group.id in view.requests.failovers
    if is_requested or _primary_is_lost(group, view) or _should_step_down(group, map, view):
        return _fail_over(group, map, view)
    if roles := _around_damage(group, map, view) or _around_faulty_disks(group, map, view):
        return roles
    everyone = (*group.members, *group.learners)
    is_lagging = any(
        needs_snapshot(group, m, view) or _has_amnesia_in_epoch(group, m, map, view) for m in group.members
    )
    if is_lagging or any(view.is_missing(m) for m in everyone):
        return _without_lost_members(group, map, view)
    if not all([view.is_up(m) for m in everyone]):
        return None
    if view.keeps_wrong_time(group):  # same roles: only a new epoch can reset log time
        return Roles(group.members, group.primary, group.learners)
    if group.epoch <= map.epoch_floors.get(group.id, 0):  # same roles, higher versions (S2, S5)
        return Roles(group.members, group.primary, group.learners)
    if group.quorum != write_quorum(len(group.members), group):  # same roles, another factor
        return Roles(group.members, group.primary, group.learners)
    if group.id in map.moving:
        return during_handoff(group, map, view)
    if group.move and (roles := move_replica(group, map, view)):
        return roles
    refilled = drop_surplus_learners(group) or grow(group, map, view) or take_back(group, map, view)
    return refilled or shrink(group, map) or transfer(group, view)


def _primary_is_lost(group: Group, view: ClusterView) -> bool:
    """Return whether the primary is missing, has restarted (R7), or has promised a later epoch."""
    member = group.member(group.primary)
    if member is None or view.is_missing(member):
        return True
    report = view.report(group.id, member)
    if report is None:
        return False
    same = (report.epoch, report.nonce) == (group.epoch, group.nonce)
    return report.epoch > group.epoch or (same and report.status in ("restarted", "promised"))


def _fail_over(group: Group, map: ShardMap, view: ClusterView, among: Members = ()) -> Roles | None:
    """Keep the members that are up, and make the one with the newest reported log primary: one of `among`, if given.

    The reports may be stale. That is safe, because the new primary fetches the newest sealed log before it opens.
    """
    is_requested = group.id in view.requests.failovers
    last = group.served
    assert last is not None, "a failover follows an active configuration"
    assert group.id not in view.memory.lost_groups, "R10: the map is restored first"
    present = tuple(m for m in last.members if view.is_up(m))
    others = tuple(m for m in present if not (is_requested and m.node == group.primary))
    if len(others) >= min(min_quorums(group, map)):
        present = others  # the replaced primary leaves, unless the minimum quorum needs it
    if not _can_be_sealed(group, present, map, view):
        return None
    has_gap = group.id in view.attempts.log_gaps
    candidates = others if has_gap else best_candidates(among or others, map, view, lagging(group, view))
    if not (view.settings.auto_failover or is_requested):
        candidates = [m for m in present if m.node == group.primary]
    if not candidates:
        return None
    best = max(candidates, key=lambda m: (log_end(view.report(group.id, m)), m.node == group.primary))
    # A member that needs a snapshot is sealed with the others, but could never hold the opening entry.
    members = tuple(m for m in present if m == best or not needs_snapshot(group, m, view))
    members = _able_to_commit(members, group, map, view)
    if best not in members:
        members = (*members, best)
    return _keeping_min_quorum(group, members, best.node, map, view)


def _keeping_min_quorum(group: Group, members: Members, primary: str, map: ShardMap, view: ClusterView) -> Roles | None:
    """Return the roles with these remaining members, or None if the group has to wait for the lost ones (R13).

    If too few can write, former members and learners that have a log fill up the majority at once. That is safe: they
    acknowledge the opening entry only when they have all entries before it.

    A group that keeps its members serves again as soon as a majority of them returns. One that has shrunk to a single
    disk depends on that disk. So it shrinks below the minimum quorum only after a wait, and if others can refill it.
    They cannot if all remaining members are damaged: the lost ones may have the only whole rows.
    """
    learners = tuple(m for m in group.learners if not view.is_missing(m))
    needed = _members_to_keep(group, map)
    others = _other_replicas(group, members, map, view)
    # The minimum quorum takes any disk. A replica that stands in for a slow member has to be better than that.
    for_slow = min(write_quorum(len(members), group) - len(_sound(members, view)), len(_sound(others, view)))
    recalled = others[: max(needed - len(members), min(for_slow, group.factor - len(members)), 0)]
    if len(members) + len(recalled) >= needed:
        return Roles((*members, *recalled), primary, tuple(m for m in learners if m not in recalled))
    spares = spares_beside({m.node for m in members} | _unheard(map, view), map, view)
    can_refill = len(members) + len(spares) >= needed and not all(m.node in view.damaged for m in members)
    has_waited = group.id in view.work.delays.sustained("below quorum")
    return Roles(members, primary, learners) if can_refill and has_waited else None


def _other_replicas(group: Group, members: Members, map: ShardMap, view: ClusterView) -> Members:
    """Return the replicas beside these members that may be able to catch up from the log, the best first."""
    others = [member_of(map, id) for id, node in sorted(map.nodes.items()) if node.state is not NodeState.DRAINED]
    unfit = {m.node for m in (*members, *(group.served or group).members)} | view.full
    ends = {
        m: report.last
        for m in others
        if m.node not in unfit and view.is_up(m) and m not in view.leaving and not needs_snapshot(group, m, view)
        if (report := view.report(group.id, m)) and report.epoch >= group.begun and report.last[SEQ]
    }
    return tuple(sorted(ends, key=lambda m: (m.node not in view.slow, ends[m]), reverse=True))


def _members_to_keep(group: Group, map: ShardMap) -> int:
    """Return the lowest minimum quorum of the group's keyspaces, or the number of members if it already has fewer."""
    return min(*min_quorums(group, map), len(group.served.members)) if group.served else 0


def groups_below_min_quorum(map: ShardMap, view: ClusterView) -> list[str]:
    """Return the groups that have too few members that can acknowledge a write."""
    below = []
    for id, group in sorted(map.groups.items()):
        able = sum(
            [
                view.is_up(m) and m.node not in view.full and not needs_snapshot(group, m, view)
                for m in (group.served or group).members
            ]
        )
        if able < default_min_quorum(group) and able < _members_to_keep(group, map):
            below.append(id)
    return below


def _can_be_sealed(group: Group, present: Members, map: ShardMap, view: ClusterView) -> bool:
    """Return whether an attempt may start with these members. `Attempt.is_sealed` later counts their promises.

    Normally they have to intersect every majority of the last active configuration: two of three. The old primary
    alone is enough too, because nothing commits without its disk (R3). But if the map store has lost recent changes,
    that primary may have been replaced without knowing it (R10). So every live node must report its map version first.
    """
    seals = expected_seals(group, present, view)
    return seals.are_quorum or (seals.have_primary and not _unheard(map, view))


def is_primary_enough(group: Group, map: ShardMap, view: ClusterView) -> bool:
    """Return whether the old primary's seal alone is needed and is safe: see `_can_be_sealed`."""
    others = expected_seals(group, _sound(group.served.members, view) if group.served else (), view)
    return not (others.are_quorum or _unheard(map, view) or view.is_behind(map))


def _sound(members: Members, view: ClusterView) -> Members:
    """Return the members that are up, and whose disks write in time."""
    return tuple(m for m in members if view.is_up(m) and m.node not in view.slow and m.node not in view.full)


# ---- seal the old epoch, open the new one ----


@dataclass(slots=True)
class Attempt:
    """One attempt to open the epoch in a RECOVERING record."""

    group: Group
    started_ns: int
    retry_ns: int
    seals: Seals = field(init=False)
    is_primary_enough: bool = False
    """Whether the seal of the old primary suffices."""
    lease_ends_ns: int = 0
    """The latest end of the read leases that the seal quorum has granted."""
    awaits_lease: bool = False
    """Whether `open` is held back until `open_from_ns`."""
    opened: bool = False
    sealed_ns: int = 0
    opened_ns: int = 0

    def __post_init__(self) -> None:
        self.seals = Seals(self.group)

    @property
    def id(self) -> tuple[int, str]:
        return self.group.epoch, self.group.nonce

    def on_reply(self, member: Member, reply: Sealed | Opened, now_ns: int) -> None:
        if (reply.epoch, reply.nonce) != self.id:
            return
        if isinstance(reply, Opened):
            self.opened = True
            return
        if not self.is_sealed:  # one quorum is enough, so later replies do not prolong the wait
            self.lease_ends_ns = max(self.lease_ends_ns, now_ns + reply.lease_rest_ms * MILLISECOND_NS)
        self.seals.add(member, reply.last, reply.amnesia)

    @property
    def is_sealed(self) -> bool:
        """Whether the last active configuration can no longer commit.

        That takes promises that intersect every majority: the old primary then finds no majority that still
        acknowledges its entries, even if it is alive and knows nothing of the failover. The old primary's promise alone
        counts only if too few members are left for that.
        """
        return self.seals.are_quorum or (self.is_primary_enough and self.seals.have_primary)

    @property
    def open_from_ns(self) -> int:
        """The time from which no earlier primary answers reads under its lease (RL5).

        A sealed primary has given up its lease (RL4). But `last_active` may name the wrong one: a forced recovery
        names the surviving replica, and the map store may have lost the activation of an earlier attempt (R10).
        """
        group, last = self.group, self.group.last_active
        is_primary_known = last is not None and not group.attempts and group.recovered <= last.epoch
        return 0 if is_primary_known and self.seals.have_primary else self.lease_ends_ns

    def newest_log(self, primary: Member) -> tuple[Member, Position]:
        """Return the holder and the end of the sealed log with the greatest (epoch, seq). Prefer the new primary.

        That log has every committed entry. A majority had each of them, and the sealed members include one of every
        majority. A log that ends in a later epoch has it too, because that epoch began with a log chosen like this.
        """
        sealed = self.seals.ends or {primary: (0, 0)}
        source = max(sealed, key=lambda member: (sealed[member], member == primary))
        return source, sealed[source]

    def timeout_ns(self, knobs: Knobs) -> int:
        """Return the timeout. It doubles with each attempt, which keeps the list of attempts in the map short."""
        first_ns = knobs.attempt_timeout_ms * MILLISECOND_NS
        doubled_ns = first_ns << min(len(self.group.attempts), 32)
        return min(doubled_ns, max(first_ns, ATTEMPT_TIMEOUT_NS_MAX))

    def pause_ns(self, knobs: Knobs) -> int:
        """Return the backoff before the next attempt if this one is refused."""
        refusals = len(self.group.attempts) - IMMEDIATE_RETRIES_MAX
        if refusals < 0:
            return 0
        return min((knobs.step_retry_ms * MILLISECOND_NS) << min(refusals, 32), REFUSED_PAUSE_MAX_NS)


class Failovers:
    """Drives the attempts that this coordinator has recorded in the map, from the seal to the opening.

    It repeats each request until it has a reply, and tells `next_groups` how the attempts stand (`view.attempts`).
    Nothing here has to survive a crash: the next coordinator finds a RECOVERING record, and begins a later attempt.
    """

    def __init__(self, context: CoordinatorContext) -> None:
        self._context, self._view = context, context.view
        self.attempts: dict[str, Attempt] = {}
        self._refused: dict[str, tuple[Attempt, int]] = {}
        """Group -> its refused attempt, and the earliest time for the next one."""

    def begin(self, groups: list[Group]) -> None:
        """Start an attempt for each record that this coordinator has just written. No other one drives it (I2)."""
        context = self._context
        assert context.map is not None
        for group in groups:
            assert context.map.groups[group.id] is group, "I2: the map is stored first"
            self._view.requests.failovers.discard(group.id)
            if self._view.requests.transfers.get(group.id) == group.primary:
                del self._view.requests.transfers[group.id]
            self.attempts[group.id] = Attempt(group, context.now_ns, context.now_ns)
        self._send([self.attempts[group.id] for group in groups])

    def _send(self, attempts: list[Attempt]) -> None:
        """Send each attempt's seals, or its `open` once it is sealed, the old lease has ended and the time is known."""
        context, clocks = self._context, self._view.clocks
        for attempt in attempts:
            group = attempt.group
            if context.map is not None and not attempt.is_sealed:
                attempt.is_primary_enough = is_primary_enough(group, context.map, self._view)
            if not attempt.is_sealed:
                assert group.last_active is not None, "R10: a seal names the last active configuration"
                for member in group.last_active.members:
                    if member not in attempt.seals.ends:
                        context.calls.ask(
                            member.node, Seal(group, member.incarnation), bind(self._on_reply, attempt, member)
                        )
            elif not attempt.opened and context.now_ns >= attempt.open_from_ns and not clocks.is_undecided:
                primary = group.member(group.primary)
                assert primary is not None, "a primary is a member"
                source, best = attempt.newest_log(primary)
                time = context.now_ns // MILLISECOND_NS + clocks.ahead_ms, clocks.is_agreed
                request = Open(group, best, (source.node, source.incarnation), time)
                context.calls.ask(primary.node, request, bind(self._on_reply, attempt, primary))
            attempt.awaits_lease = attempt.is_sealed and context.now_ns < attempt.open_from_ns
            attempt.retry_ns = attempt.open_from_ns if attempt.awaits_lease else context.now_ns + context.retry_ns
            context.timers.start_by("attempts", attempt.retry_ns, self._resend)

    def _resend(self) -> None:
        waiting = [attempt for attempt in self.attempts.values() if not attempt.opened]
        self._send([attempt for attempt in waiting if attempt.retry_ns <= self._context.now_ns])
        if waiting:
            self._context.timers.start("attempts", min(a.retry_ns for a in waiting), self._resend)

    def _on_reply(self, attempt: Attempt, member: Member, reply: Sealed | Opened | Refused) -> None:
        group, view = attempt.group, self._view
        if self.attempts.get(group.id) is not attempt:
            return
        was_sealed = attempt.is_sealed
        if not isinstance(reply, Refused):
            attempt.on_reply(member, reply, self._context.now_ns)
        if attempt.is_sealed and not was_sealed:
            attempt.sealed_ns = self._context.now_ns
            self._send([attempt])
        elif attempt.awaits_lease:  # this may be the old primary's reply, which ends the wait
            self._send([attempt])
        if attempt.opened:
            attempt.opened_ns = attempt.opened_ns or self._context.now_ns
            view.attempts.log_gaps.discard(group.id)
            # The last heartbeat predates the opening. Update it, or it would trigger another failover.
            if report := view.primary_report(group):
                report.epoch, report.nonce, report.status = group.epoch, group.nonce, "opened"
        if isinstance(reply, Refused):
            self._on_refused(attempt, reply)

    def _on_refused(self, attempt: Attempt, reply: Refused) -> None:
        """Handle a replica's refusal.

        After a later promise or a gap in the log the attempt cannot succeed, so it ends, and `_retry` chooses the roles
        of the next one. If the map store has lost data, the group waits until the map is restored. After any other
        refusal the attempt continues until its timeout.
        """
        context, view, group = self._context, self._view, attempt.group
        if reply.known_record is not None:
            if reply.known_record.served_epoch >= group.epoch:
                context.map_is_stale = True  # this attempt or a later one is already ACTIVE
            else:
                view.memory.lost_groups.add(group.id)  # the map store has lost data (R10)
        promised_epoch = reply.promised[EPOCH] if reply.promised else 0
        if promised_epoch >= group.epoch:
            # The epochs are equal if the primary restarted after opening. It never resumes an epoch (R7).
            view.attempts.epoch_floor = max(view.attempts.epoch_floor, promised_epoch)
        elif reply.log_gap == attempt.id:
            # The newest log begins after the end of the primary's, so its holder must become primary.
            view.attempts.log_gaps.add(group.id)
            for member, last in attempt.seals.ends.items():  # seals are more recent than heartbeats
                if report := view.report(group.id, member):
                    report.last = last
        else:
            return
        del self.attempts[group.id]
        self._refused[group.id] = attempt, context.now_ns + attempt.pause_ns(context.knobs)

    # ---- results for `next_groups` ----

    def update_view(self) -> None:
        """Show `next_groups` which attempts to activate, and which ones not to replace yet."""
        view, now_ns = self._view, self._context.now_ns
        view.attempts.opened = {id: attempt.id for id, attempt in self.attempts.items() if attempt.opened}
        self._refused = {id: (a, ns) for id, (a, ns) in self._refused.items() if now_ns < ns}
        view.attempts.driven = {id: attempt.id for id, (attempt, _) in self._refused.items()}
        for id, attempt in self.attempts.items():
            if now_ns - attempt.started_ns < attempt.timeout_ns(self._context.knobs):
                view.attempts.driven[id] = attempt.id

    def drop_finished(self, map: ShardMap) -> None:
        """Drop the attempts that the map has activated or replaced."""
        groups = [g for g in map.groups.values() if g.state is GroupState.RECOVERING]
        current = {group.id: (group.epoch, group.nonce) for group in groups}
        self.attempts = {id: a for id, a in self.attempts.items() if current.get(id) == a.id}

    def repeat_activation(self, node: str, map: ShardMap) -> None:
        """Send the ACTIVE record to a primary whose heartbeat shows that it is still waiting."""
        for group in map.groups.values():
            report = self._view.primary_report(group)
            if group.primary != node or group.state is not GroupState.ACTIVE or report is None:
                continue
            if (report.epoch, report.nonce, report.status) == (group.epoch, group.nonce, "opened"):
                body = encode(Activate(group))
                self._context.effects.append(Publish(self._context.config.subjects.node_inbox(node), body))

    @property
    def is_busy(self) -> bool:
        return bool(self.attempts or self._refused)


# ---- activate ----


def _activated(group: Group) -> Group:
    """Mark an opened epoch ACTIVE. Its primary starts to serve when it sees this in the map.

    It must not serve earlier. Until now the next attempt would seal the *old* members, and miss what the new ones have.
    """
    return replace(group, state=GroupState.ACTIVE, last_active=None, attempts=())


# ---- new roles after other faults ----


def _retry(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """Replace an attempt that no coordinator drives or that cannot succeed with its members.

    The primary's own report is ignored, as it may predate the attempt. If it cannot open, it will refuse.
    """
    primary = group.member(group.primary)
    present = [m for m in group.members if view.is_up(m) and (m == primary or not needs_snapshot(group, m, view))]
    voters = [m for m in present if not _has_amnesia_in_epoch(group, m, map, view)]
    driven = view.attempts.driven.get(group.id) == (group.epoch, group.nonce)
    if driven and primary in present and len(voters) >= group.quorum:
        return _around_faulty_disks(group, map, view)
    if group.served is not None:
        return _fail_over(group, map, view)
    roles = _initial_roles(group, map, view)
    # Another epoch with the same nodes would not help.
    return None if driven and roles == Roles(group.members, group.primary) else roles


def _initial_roles(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """Choose any live nodes for a group that was never active, and so has acknowledged nothing."""
    count = len(group.members) if awaits_shards(group, map) else group.factor
    up = [node for _, node in sorted(map.nodes.items()) if node.state is NodeState.UP]
    up.sort(key=lambda node: group.member(node.id) is None)
    members = tuple(Member(node.id, node.incarnation) for node in up[:count])
    if not members:
        return None
    ids = [member.node for member in best_candidates(members, map, view)]
    return Roles(members, group.primary if group.primary in ids else ids[0])


def _without_lost_members(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """Remove the followers that are missing or need a snapshot. They return as learners.

    First wait to hear from all others. A group that is sealed but cannot open would not even serve gets at ONE.
    """
    present = tuple(m for m in group.members if view.is_up(m))
    if _awaited(group, view) or not _can_be_sealed(group, present, map, view):
        return None
    members = tuple(m for m in present if m.node == group.primary or not needs_snapshot(group, m, view))
    able = _able_to_commit(members, group, map, view)
    members = tuple(m for m in members if m.node == group.primary or m in able)
    return _keeping_min_quorum(group, members, group.primary, map, view)


def _should_step_down(group: Group, map: ShardMap, view: ClusterView) -> bool:
    """Return whether the fit members should take over although the primary is up.

    This applies if the primary has a full disk or a wrong clock, or if full disks keep the group from committing.
    """
    if not (view.full or view.clocks.off) or not view.settings.auto_failover or _awaited(group, view):
        return False
    writing = tuple(m for m in group.members if view.is_up(m) and m.node not in view.full)
    if not _can_be_sealed(group, writing, map, view):
        return False
    is_unfit = group.primary in view.full or group.primary in view.clocks.off
    proven = [m for m in writing if not {m.node} & (view.on_probation | view.clocks.off.keys())]
    proven = [m for m in proven if view.severity(m.node) <= view.severity(group.primary) or group.primary in view.full]
    return bool(proven) and (is_unfit or len(_able_to_commit(group.members, group, map, view)) < len(group.members))


def _around_damage(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """Move the primary to a member with less damage, and then remove a node that is being repaired."""
    if not view.damaged or not all(view.is_up(member) for member in group.members):
        return None
    own = view.severity(group.primary)
    better = tuple(m for m in _sound(group.members, view) if view.severity(m.node) < own)
    better = tuple(m for m in better if not needs_snapshot(group, m, view) and not view.amnesia(group.id, m))
    if better and view.settings.auto_failover:
        return _fail_over(group, map, view, better)
    members, learners = [tuple(m for m in own if m not in view.leaving) for own in (group.members, group.learners)]
    is_changed = (members, learners) != (group.members, group.learners)
    if not is_changed or len(members) < majority(group.factor) or group.member(group.primary) not in members:
        return None
    return Roles(members, group.primary, learners) if _can_be_sealed(group, group.members, map, view) else None


def _around_faulty_disks(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """Return roles in which no write waits for a disk that hangs or is slow, if writes now do.

    A faulty disk leaves no group, because all disks may be slow. Its primary moves only to a member that has proven
    clearly faster, and only if the sound members can be sealed and can commit.
    """

    def is_held_up(members: Members, primary: str) -> bool:
        return primary in view.slow or len(_sound(members, view)) < write_quorum(len(members), group)

    last = group.served
    if last is None or view.slow.isdisjoint(nodes_of(group)) or not is_held_up(group.members, group.primary):
        return None
    sound = _sound(last.members, view)
    if group.primary in view.slow:
        candidates = tuple(m for m in sound if group.primary in view.beats[m.node].faster_than)
        candidates = tuple(m for m in candidates if view.severity(m.node) <= view.severity(group.primary))
    else:
        candidates = tuple(m for m in sound if m.node == group.primary)
    if not candidates or not _can_be_sealed(group, sound, map, view):
        return None
    roles = _fail_over(group, map, view, candidates)
    if roles is None or is_held_up(roles.members, roles.primary):
        return None
    return roles if all(m in roles.members for m in group.members if view.is_up(m)) else None


def _able_to_commit(members: Members, group: Group, map: ShardMap, view: ClusterView) -> Members:
    """Drop the members with full disks if the others would be fewer than W."""
    writing = tuple(m for m in members if m.node not in view.full)
    return members if len(writing) >= write_quorum(len(members), group) else writing or members


def needs_snapshot(group: Group, member: Member, view: ClusterView) -> bool:
    """Return whether a member can catch up only from a snapshot, which only a learner may load (R8)."""
    report = view.report(group.id, member)
    return report is not None and report.status == "needs_snapshot"


def _has_amnesia_in_epoch(group: Group, member: Member, map: ShardMap, view: ClusterView) -> bool:
    """Return whether a member has amnesia, which only a later epoch can end (R15)."""
    amnesia = view.amnesia(group.id, member)
    return amnesia is not None and group.epoch <= amnesia.epoch <= map.last_epoch


# ---- heartbeats that the choice of roles waits for ----


def nodes_to_poll(map: ShardMap, view: ClusterView) -> set[str]:
    """Return the nodes whose heartbeat a step waits for: learners, next primaries, their primaries, silent nodes."""
    nodes: set[str] = set()
    unheard = _unheard(map, view)
    if groups_below_min_quorum(map, view):
        nodes |= unheard  # a spare node may have died together with the members
    for group in map.groups.values():
        last = group.served
        past = last.members if last else ()
        if not expected_seals(group, _sound(past, view), view).are_quorum:
            nodes |= unheard
        if group.state is not GroupState.ACTIVE:
            nodes |= {m.node for m in past if not (view.is_up(m) or view.is_missing(m))}
            nodes |= {m.node for m in group.members if last and m not in past}  # it may find that it needs a snapshot
            continue
        nodes |= _awaited(group, view)
        if view.down and len(group.members) < group.factor:
            # Few disks have each write now, so their recorded log ends should be current (R16).
            nodes |= {m.node for m in group.members if view.is_up(m)}
        if better := better_placed(group, map, view):
            nodes |= {group.primary, *(m.node for m in better)}
        if group.move is not None and group.move[TARGET] in map.nodes:
            target = member_of(map, group.move[TARGET])
            nodes |= {target.node} if not view.is_fresh(group.id, target) else set()
        if group.learners:
            nodes |= {group.primary, *(m.node for m in group.learners)}
        elif len(group.members) < group.factor:
            used = {m.node for m in group.members}
            spares = [member_of(map, id) for id in map.nodes if id not in used]
            nodes |= {m.node for m in spares if view.is_up(m) and not view.is_fresh(group.id, m)}
    return nodes


def _unheard(map: ShardMap, view: ClusterView) -> set[str]:
    """Return the nodes that are not down but have been silent since another node went down."""
    down_at_ns = max([view.down_at_ns(id) for id in map.nodes if id in view.down], default=0)
    up = [id for id in map.nodes if id not in view.down]
    return {id for id in up if id not in view.beats or view.heard_ns(id) < down_at_ns}


def _awaited(group: Group, view: ClusterView) -> set[str]:
    """Return the members that may be dead too: not heard from since another replica went down, or not at all."""
    down = [m.node for m in (*group.members, *group.learners) if m.node in view.down]
    down_at_ns = max(map(view.down_at_ns, down), default=0)
    present = [m for m in group.members if not view.is_missing(m)]
    return {m.node for m in present if not view.is_up(m) or view.heard_ns(m.node) < down_at_ns}
