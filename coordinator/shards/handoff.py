"""Moves shards between groups (DESIGN.md, "Moves between groups"). The sections follow the order of events.

Shards with the same group and target share a *route* and move together. A handoff copies nothing, so the recipient
must be on the donor's nodes. Shards reach other nodes in a *transit group*: a temporary group that starts with the
donor's members and whose replicas then move to the target's nodes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import count
from typing import Any

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import PreconditionFailed, ShardUnavailable, ShardUnknown
from bus_kv.protocol.messages.base import Ask, Refused, bind
from bus_kv.protocol.messages.shards import AwaitDetached, DetachedStored, RangesChanged
from bus_kv.protocol.ranges import NO_TOKENS, Handoff
from bus_kv.protocol.settings import GROUPS_MAX
from bus_kv.protocol.shard_map import SOURCE, TARGET, Group, GroupState, Member, NodeState, Shard, ShardMap, ShardState
from coordinator.groups import roles
from coordinator.groups.roles import Roles, with_group, with_record
from coordinator.shards.layout import with_merge
from coordinator.shards.ranges import AT_REST, REFUSAL_RETRY_NS, awaits_logs, order_of, with_shards
from coordinator.view import ClusterView, HandoffProgress, handoff_key, is_epoch_above

# ---- set the target group ----


def destination(shard: Shard) -> str:
    return shard.to or shard.taker or shard.group


def with_target(id: str, target: str, map: ShardMap, view: ClusterView, nonce: Callable[[], str]) -> ShardMap:
    """Set a shard's target group, creating it if needed. Raises a BusKVError if the shard cannot move there."""
    shard = map.shards.get(id)
    if shard is None or shard.state is ShardState.DELETED:
        raise ShardUnknown(f"there is no shard {id!r} any more; see `bus-kv shards list`")
    if destination(shard) == target:
        return map
    factor = map.keyspaces[shard.keyspace].replication_factor
    if target not in map.groups:
        map = with_group(target, _roles_beside(shard, target, map, view), factor, map, view, nonce)
    if map.groups[target].factor != factor:
        raise PreconditionFailed(
            f"group {target} has the replication factor {map.groups[target].factor}, and keyspace "
            f"{shard.keyspace} has {factor}: name another one of `bus-kv groups list`, or an unused id"
        )
    _check_route(shard, target, map, view)
    return with_shards([shard], map, to=target)


def _roles_beside(shard: Shard, id: str, map: ShardMap, view: ClusterView) -> Roles:
    """Return the roles of a new group on the shard's nodes. The node that leads the fewest groups is primary."""
    members, led = map.groups[shard.group].members, [g.primary for g in map.groups.values()]
    primary = min([member.node for member in roles.best_candidates(members, map, view)], key=led.count)
    if id in map.shards or led.count(primary) >= GROUPS_MAX:
        why = f"{id} is a shard" if id in map.shards else "the nodes have too many groups"
        raise PreconditionFailed(f"{why}: name one of `bus-kv groups list`")
    return Roles(members, primary)


def _check_route(shard: Shard, target: str, map: ShardMap, view: ClusterView) -> None:
    if reason := obstacle(shard.group, target, map, view):
        raise ShardUnavailable(f"shard {shard.id} cannot move, as {reason}: see `bus-kv status`")


def without_targets(id: str, map: ShardMap) -> ShardMap:
    """Cancel the move of a shard, or of all shards of a group, and the group's replica move.

    A handoff that has begun continues.
    """
    shards = [map.shards[id]] if id in map.shards else map.shards_of(id)
    group = map.groups.get(shards[0].group if shards else id)
    map = with_shards([shard for shard in shards if shard.to], map, to="")
    # Other shards may still need the transit group to move.
    if group is None or group.carries or not group.move:
        return map
    return with_record(replace(group, move=None), map)


class Merge:
    """Moves the right shard to the group of its left neighbour, then merges the two."""

    def __init__(self, left: str, right: str) -> None:
        self._left, self._right, self._is_moving = left, right, False

    def change(self, map: ShardMap, view: ClusterView, _nonce: Callable[[], str]) -> ShardMap:
        """Apply the next step. Raises PreconditionFailed, ShardUnavailable."""
        map = with_merge(self._left, self._right, map)
        left, right = map.shards.get(self._left), map.shards.get(self._right)
        if left is None or right is None or ShardState.DELETED in (left.state, right.state):
            return map
        target = destination(left)
        if destination(right) == target:
            self._is_moving = True
            return map
        if self._is_moving:
            raise PreconditionFailed(
                f"shard {right.id} is no longer moving to the group of {left.id}: see `bus-kv operations`"
            )
        _check_route(right, target, map, view)
        return with_shards([right], map, to=target)


# ---- record the handoff (H1) ----


def with_shard_moves(map: ShardMap, view: ClusterView, nonce: Callable[[], str]) -> ShardMap:
    """Advance every route by one step, and cancel the routes that cannot finish."""
    if awaits_logs(map) or view.memory.lost_groups:
        return map
    for (donor, target), shards in map.routes.items():
        if donor == target or obstacle(donor, target, map, view):
            map = with_shards([s for s in shards if not s.taker], map, to="")
    for group in map.groups.values():
        if group.carries and not _has_to_carry(group, group.carries, map):
            map = with_record(replace(group, carries=None, move=None), map)
    # Reserve both groups while the recipient opens an epoch. Otherwise routes could outbid each other's epochs forever.
    kept: set[str] = set()
    for donor, target in map.routes:
        transit_groups = (group for group in map.groups.values() if group.carries == (donor, target))
        recipient = next(transit_groups, map.groups.get(target))
        if recipient is not None and not kept & {donor, recipient.id}:
            map = _advance_route(map.groups[donor], recipient, target, map, view, nonce)
            if map.groups[recipient.id].state is not GroupState.ACTIVE:
                kept |= {donor, recipient.id}
    return map


def obstacle(donor: str, target: str, map: ShardMap, view: ClusterView) -> str:
    """Return why shards cannot move from the donor to the target, or "" if they can."""
    group = map.groups.get(target)
    if group is None or group.carries:
        return f"group {target} is gone or is a temporary group"
    if roles.is_stopped(group, view):
        return f"group {target} has stopped"
    lacking = [m.node for m in group.members if m not in map.groups[donor].members]
    unfit = [node for node in lacking if not roles.can_take(node, map, view)]
    if unfit and _is_steady(group, map, view):
        return f"node {unfit[0]} of group {target} is full, is being drained or has a wrong clock"
    return ""


def can_hand_off(donor: Group, recipient: Group) -> bool:
    """Check H1: the detached range exists only on the donor's disks."""
    return all(member in donor.members for member in recipient.members)


def is_free(group: Group, map: ShardMap) -> bool:
    """Check H1: a group has no other handoff and no unconfirmed range."""
    return not any(group.id in (shard.group, shard.taker) for shard in map.changing)


def _is_steady(group: Group, map: ShardMap, view: ClusterView) -> bool:
    """Return whether a group serves and its members are not about to change. Repairs and drains come first."""
    if group.state is not GroupState.ACTIVE or group.learners or group.move or group.reconcile:
        return False
    if len(group.members) > group.factor or not all(view.is_up(m) for m in group.members):
        return False
    if any(view.damaged.get(m.node) == "differs" for m in group.members):
        return False  # it would hand over a wrong number of keys, by which a merged snapshot is checked
    staying = [node for node in map.nodes_of(group) if node.state is NodeState.UP]
    has_spare = any(roles.can_take(id, map, view) and not group.member(id) for id in map.nodes)
    return len(staying) == group.factor or not has_spare or roles.awaits_shards(group, map)


def _has_to_carry(transit: Group, route: tuple[str, str], map: ShardMap) -> bool:
    """Return whether a transit group is still needed. If not, it becomes an ordinary group, removed when empty (H9)."""
    if transit.id in map.moving or (transit.id, route[TARGET]) in map.routes:
        return True
    return route in map.routes and can_hand_off(map.groups[route[SOURCE]], transit)


def _advance_route(
    donor: Group, recipient: Group, target: str, map: ShardMap, view: ClusterView, nonce: Callable[[], str]
) -> ShardMap:
    if not all(is_free(group, map) and _is_steady(group, map, view) for group in (donor, recipient)):
        return map
    if can_hand_off(donor, recipient):
        if len(recipient.members) < roles.copies_to_keep(map.routes[donor.id, target], recipient, map):
            return map
        if is_epoch_above(recipient, donor.epoch):
            return _begin_handoff(map.routes[donor.id, target], recipient, map)
        same = Roles(recipient.members, recipient.primary)
        return with_record(roles.reconfigured(recipient, same, roles.next_epoch(map, view), nonce()), map)
    if recipient.carries:
        return map  # the transit group has left with other shards; wait for the next one
    if donor.carries and donor.carries[TARGET] == target:
        return _advance_transit(donor, recipient, map)
    ids = (f"t{number}" for number in count(roles.next_epoch(map, view)))
    id = next(id for id in ids if id not in map.groups and id not in map.shards)
    # Prefer a primary that is also in the target, to save a change of primary.
    leaders = [m.node for m in roles.beside_primary(donor, map) if m in recipient.members] or [donor.primary]
    map = with_group(id, Roles(donor.members, leaders[0]), donor.factor, map, view, nonce)
    return with_record(replace(map.groups[id], carries=(donor.id, target)), map)


def _begin_handoff(shards: list[Shard], recipient: Group, map: ShardMap) -> ShardMap:
    donor = map.groups[shards[0].group]
    assert can_hand_off(donor, recipient), "H1: the recipient is on the donor's nodes"
    assert is_epoch_above(recipient, donor.epoch), "H1: the recipient has the higher epoch"
    number = map.last_epoch + 1
    return with_shards(
        shards,
        replace(map, last_epoch=number),
        state=ShardState.MOVING,
        since=map.map_version + 1,
        taker=recipient.id,
        number=number,
    )


def _advance_transit(transit: Group, target: Group, map: ShardMap) -> ShardMap:
    """Move one replica to a node of the target. If all are there already, grow the transit group."""
    lacking = [m.node for m in target.members if m not in transit.members]
    extra = [m.node for m in transit.members if m not in target.members]
    if not extra:
        return with_record(replace(transit, factor=len(target.members)), map)
    if not roles.free_moves(map):
        return map
    source = min(extra, key=lambda node: node == transit.primary)
    return with_record(replace(transit, move=(source, lacking[0])), map)


# ---- order the loss and the gain (H2, H4, H5) ----


class HandoffDriver:
    """Orders the loss, asks for the detached range, and orders the gain. Unanswered messages are resent."""

    def __init__(self, view: ClusterView, ask: Ask, now_ns: Callable[[], int], retry_ns: int) -> None:
        self._view, self._ask, self._now_ns, self._retry_ns = view, ask, now_ns, retry_ns
        self._retry_at_ns: dict[tuple[Any, ...], int] = {}
        """(handoff number, receiver) -> earliest time to resend."""

    def drive(self, map: ShardMap | None) -> int:
        """Send the orders and queries that are due. Return the time of the next retry."""
        view, now_ns = self._view, self._now_ns()
        known, view.work.handoffs = view.work.handoffs, {}
        self._retry_at_ns = {key: ns for key, ns in self._retry_at_ns.items() if ns > now_ns}
        if map is None or not map.moving or view.is_behind(map) or awaits_logs(map):
            return NEVER_NS
        for shards in handoffs(map):
            first, key = shards[0], handoff_key(shards[0], map)
            progress = view.work.handoffs[key] = known.get(key) or HandoffProgress(
                Handoff(first.number, first.group, first.taker, map.ranges_of(shards), epoch=0)
            )
            progress.waited_ns = now_ns - progress.lost_ns if progress.loss else 0
            if not progress.is_gained:
                self._drive(progress, map.groups[first.group], map.groups[first.taker], map)
        return min(self._retry_at_ns.values(), default=NEVER_NS)

    def _drive(self, progress: HandoffProgress, donor: Group, recipient: Group, map: ShardMap) -> None:
        # Order the loss only when the gain can follow, so that the keys stay available until then.
        is_ready = self._is_served(recipient) and not progress.needs_epoch(donor, recipient)
        has_to_lose = is_ready and progress.loss is None
        if donor.recovered > progress.ordered.number:
            # The recovered log may lack the loss, and would then accept writes that the detached range lacks.
            has_to_lose = not progress.has_donor_replied
        if has_to_lose and self._is_served(donor):
            self._order(progress, donor, progress.ordered, map)
        if is_ready and progress.loss is not None and progress.may_gain(recipient):
            self._order(progress, recipient, progress.detached_for(recipient) or progress.loss, map)
        asked = recipient.members
        if progress.is_overdue or not self._is_served(donor):
            asked = tuple(Member(id, node.incarnation) for id, node in sorted(map.nodes.items()))
        for member in filter(self._view.is_up, asked):
            number = progress.ordered.number
            if not progress.detached_ranges.get(member) and self._claim_send((number, member)):
                on_reply = bind(self._on_detached, progress, member, progress.is_overdue)
                self._ask(member.node, AwaitDetached(number), on_reply)

    def _is_served(self, group: Group) -> bool:
        primary = group.member(group.primary)
        return group.state is GroupState.ACTIVE and primary is not None and self._view.is_up(primary)

    def _claim_send(self, key: tuple[Any, ...]) -> bool:
        """Return whether a message may be sent now. If so, start its retry interval."""
        is_due = key not in self._retry_at_ns
        self._retry_at_ns.setdefault(key, self._now_ns() + self._retry_ns)
        return is_due

    def _order(self, progress: HandoffProgress, group: Group, handed: Handoff, map: ShardMap) -> None:
        if group.id != handed.donor:
            assert progress.may_gain(group), "H4: the primary and a majority have the detached range"
            assert is_epoch_above(group, handed.epoch), "H5: the gain has the higher epoch"
        if self._claim_send((handed.number, group.epoch, group.id)):
            lose = handed.ranges if group.id == handed.donor else NO_TOKENS
            order = order_of(group, map, lose, handed.ranges - lose, handed)
            self._ask(group.primary, order, bind(self._on_reply, progress, group))

    def _on_reply(self, progress: HandoffProgress, group: Group, reply: RangesChanged | Refused) -> None:
        number, is_gain = progress.ordered.number, group.id == progress.ordered.recipient
        if isinstance(reply, Refused):
            self._retry_at_ns[number, group.epoch, group.id] = self._now_ns() + REFUSAL_RETRY_NS
            # A node that has restarted may have lost its detached range.
            for member in group.members if is_gain else ():
                progress.detached_ranges.pop(member, None)
                self._retry_at_ns.pop((number, member), None)
        elif progress.is_about(reply.handed):
            progress.note_loss(reply.handed, self._now_ns())
            progress.has_donor_replied |= not is_gain
            progress.is_gained |= is_gain

    def _on_detached(
        self, progress: HandoffProgress, member: Member, was_overdue: bool, reply: DetachedStored | Refused
    ) -> None:
        if isinstance(reply, DetachedStored) and progress.is_about(handed := reply.handed):
            progress.note_loss(handed, self._now_ns())  # only a committed loss makes a detached range
            progress.detached_ranges[member] = handed
        elif was_overdue:
            progress.detached_ranges.setdefault(member, None)


# ---- record the end (H6) ----


def with_finished_handoffs(map: ShardMap, view: ClusterView) -> ShardMap:
    """Assign moving shards to their recipient once it has committed the gain, or once the detached range is lost."""
    for shards in handoffs(map):
        progress = view.work.handoff(shards[0].group, map)
        if progress and has_arrived(progress):
            if roles.has_kept_copies(map.groups[shards[0].taker], map):
                map = _with_recipient(shards, map, AT_REST)
        elif progress and _is_detached_range_lost(progress, map, view):
            empty = {"state": ShardState.NEW, "since": map.map_version + 1}
            map = _with_recipient(shards, map, AT_REST | empty)
    return map


def handoffs(map: ShardMap) -> list[list[Shard]]:
    """Return the shards of each handoff in progress."""
    return [shards for id, shards in sorted(map.moving.items()) if shards[0].group == id]


def has_arrived(progress: HandoffProgress) -> bool:
    """Check H6. Ending any earlier would lose data, because nodes then drop the detached range."""
    assert progress.loss or not progress.is_gained, "H6: the loss precedes the gain"
    return progress.is_gained


def _is_detached_range_lost(progress: HandoffProgress, map: ShardMap, view: ClusterView) -> bool:
    """Return whether an operator has declared disks of either group lost, and no node has the detached range."""
    number, donor, recipient, *_ = progress.ordered
    if max(map.groups[donor].begun, map.groups[recipient].begun) <= number:
        return False
    disks = [Member(id, node.incarnation) for id, node in map.nodes.items() if id not in view.down]
    disks += [*map.groups[donor].members, *map.groups[recipient].members]
    return all(disk in progress.detached_ranges and not progress.detached_ranges[disk] for disk in disks)


def _with_recipient(shards: list[Shard], map: ShardMap, fields: dict[str, Any]) -> ShardMap:
    donor, recipient = map.groups[shards[0].group], shards[0].taker
    if donor.recovered > shards[0].number:  # its log may predate the loss
        map = with_record(replace(donor, reconcile="map"), map)
    shards = [replace(shard, to="") if shard.to == recipient else shard for shard in shards]
    return with_shards(shards, map, group=recipient, **fields)
