"""Disaster recovery (DESIGN.md, "A lost map" and "Forced recovery").

If the store loses the map, the coordinator restores the newest map that a node remembers, and then corrects it from
the ranges in the logs. If a group loses too many disks, an operator can force it to continue from the best remaining
replica. That is never automatic, because only a person knows that a disk is lost for good.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from typing import NamedTuple

from msgspec import UNSET, structs

from bus_kv.errors import MalformedRequest, PreconditionFailed, ShardUnavailable
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.admin import EPOCHS_AFTER_LOSS, RecoverRequest
from bus_kv.protocol.admin_replies import (
    LogEnd,
    RecoveredGroup,
    RecoveryPlan,
    RecoveryResult,
    RemainingReplica,
    StoppedGroup,
)
from bus_kv.protocol.codec import EPOCH, SEQ, encode_json
from bus_kv.protocol.format import check_document
from bus_kv.protocol.messages.base import Ask, Refused, bind, checked_group
from bus_kv.protocol.messages.recovery import Copies, ListCopies, Remember, Remembered
from bus_kv.protocol.ranges import PREFIX_BYTES, Handoff, Ranges, keyspace_in, token_range
from bus_kv.protocol.shard_map import Group, GroupState, Keyspace, Member, Shard, ShardMap, ShardState, from_document
from coordinator.context import CoordinatorContext
from coordinator.groups.roles import Roles, is_stopped, next_epoch, reconfigured, with_record
from coordinator.shards.layout import next_name
from coordinator.shards.ranges import confirmation_of, without_records
from coordinator.view import ClusterView, Confirmed

VERSIONS_SKIPPED = EPOCHS_SKIPPED = 1000
"""Versions and epochs that a restored map skips, because the store may have lost some that no node has seen."""
DOWN_S = 60
"""How long a node must be down before its disk may be declared lost. Most nodes come back."""


# ---- restore a lost map (R10) ----


def collect_maps(context: CoordinatorContext, poll: Callable[[str], None]) -> None:
    """Request every node's newest map and heartbeat, if the store is empty or an operator wants a restore."""
    view, map = context.view, context.map
    if view.requests.restore or (map and not map.map_version and view.is_behind(map)):
        for node in sorted(view.beats):
            context.calls.ask(node, Remember(), bind(_on_remembered, context, node))
            poll(node)


def _on_remembered(context: CoordinatorContext, node: str, reply: Remembered | Refused) -> None:
    if isinstance(reply, Refused):
        return
    view = context.view
    newest_version = max([beat.map_version for beat in view.beats.values()], default=0)
    check_document(reply.map, newest_version - 1)
    try:
        map = from_document(reply.map)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise MalformedRequest(f"map is not a shard map: {error!r}") from None
    if view.memory.is_foreign(map.cluster):
        context.effects.warn_of_foreign(node)
        return
    for record in [checked_group(record) for record in reply.records]:
        known = view.memory.records.get(record.id)
        if record.state is GroupState.ACTIVE and (not known or record.epoch > known.epoch):
            view.memory.records[record.id] = record
    view.memory.remember(map)


def map_to_restore(view: ClusterView, old: ShardMap) -> ShardMap | None:
    """Return the newest remembered map if it should be restored now.

    That needs an operator's request, unless the store is empty and the replicas confirm that the map is current.
    """
    newest = view.memory.newest
    versions = [b.map_version for id, b in view.beats.items() if id not in view.down]
    if newest is None or newest.map_version < max(versions, default=0) or view.has_several_clusters:
        return None
    if not newest.keyspaces and view.is_behind(newest):
        return None  # a new node's empty map would replace the real one, which only nodes that are down have
    is_lost = not old.map_version and (view.work.layout_due or newest.nodes.keys() <= view.beats.keys())
    return newest if view.requests.restore or (is_lost and _is_confirmed_latest(newest, view)) else None


def restored_map(old: ShardMap, newest: ShardMap, view: ClusterView, nonce: Callable[[], str]) -> ShardMap:
    """Return the remembered map with a version and a `last_epoch` above all known ones.

    Promises that the map lacks are added as attempts. They acknowledged no write, or a replica would have reported
    them as ACTIVE.
    """
    versions = [old.map_version, newest.map_version, *(b.map_version for b in view.beats.values())]
    reports = [report for _, beat in sorted(view.beats.items()) for report in beat.groups]
    last_epoch = EPOCHS_SKIPPED + max(
        old.last_epoch, newest.last_epoch, view.attempts.epoch_floor, *[r.epoch for r in reports]
    )
    after, lost = newest.lost_epochs
    lost_epochs = (after if lost else newest.last_epoch, last_epoch)
    groups = _remembered(newest, view)
    for id, group in sorted(groups.items()):
        must_seal = not group.served_epoch and _may_have_served(group, view)
        if must_seal:
            group = replace(group, state=GroupState.ACTIVE, attempts=())
        served, known = group.served_epoch, {(group.epoch, group.nonce), *group.attempts}
        promises = {(r.epoch, r.nonce) for r in reports if r.id == id and r.epoch > served} - known
        if promises or must_seal:
            last_epoch += 1
            roles = Roles(group.members, group.primary, group.learners)
            again = reconfigured(group, roles, last_epoch, nonce())
            groups[id] = replace(again, attempts=(*again.attempts, *sorted(promises)))
    # Do not resume deletions: the range may have been created again. The logs will report what exists.
    deleted = [shard for shard in newest.changing if shard.state is ShardState.DELETED]
    deleted = [shard for shard in deleted if shard.keyspace not in newest.rename_targets]
    return replace(
        newest,
        shards=newest.shards | {s.id: replace(s, state=ShardState.OK, since=0) for s in deleted},
        keyspaces={name: structs.replace(k, is_deleted=False) for name, k in newest.keyspaces.items()},
        map_version=max(versions) + VERSIONS_SKIPPED,
        last_epoch=last_epoch,
        groups={id: replace(group, reconcile="log") for id, group in groups.items()},
        writer=nonce(),
        lost_epochs=lost_epochs,
        format=max(old.format, newest.format),
        cluster=old.cluster or newest.cluster,
    )


def _may_have_served(group: Group, view: ClusterView) -> bool:
    """Return whether a group's first epoch has entries, and enough members left to seal it.

    Its activation may be lost with the map and the primary's disk. Without a seal the next epoch would start empty.
    """
    reports = [view.report(group.id, member) for member in group.members]
    present = [report for report in reports if report is not None and report.epoch >= group.epoch]
    has_entries = any(report.last[EPOCH] == group.epoch for report in present)
    return has_entries and len(present) > len(group.members) - group.quorum


def _remembered(newest: ShardMap, view: ClusterView) -> dict[str, Group]:
    """Return the groups of the map, updated with the newer ACTIVE records that replicas have reported."""
    groups = dict(newest.groups)
    for id, record in sorted(view.memory.records.items()):
        if not newest.has_deleted(id, record.epoch) and (id not in groups or record.epoch > groups[id].served_epoch):
            groups[id] = record
    return groups


def _is_confirmed_latest(newest: ShardMap, view: ClusterView) -> bool:
    """Return whether a majority of every group is still in the newest epoch that is known to have served.

    No later epoch can have served then, because its seal would have raised one of their promises. A map that lacks a
    group of some node is outdated.
    """
    groups = _remembered(newest, view)
    held = {
        report.id
        for beat in view.beats.values()
        for report in beat.groups
        if not newest.has_deleted(report.id, report.epoch)
    }
    if not groups or held - groups.keys():
        return False
    for group in groups.values():
        reports = [view.report(group.id, m) for m in group.members if view.is_up(m)]
        present = [r for r in reports if r and (r.epoch, r.nonce) == (group.epoch, group.nonce)]
        if group.state is not GroupState.ACTIVE or len(present) < group.quorum:
            return False
    return True


def finish_restore(context: CoordinatorContext, old: ShardMap, new: ShardMap) -> None:
    """Drop the collected maps once this coordinator has written a newer one."""
    view, newest = context.view, context.view.memory.newest
    if newest is None or new.map_version <= newest.map_version:
        return
    if old.map_version < newest.map_version:
        what = f"had version {old.map_version}" if old.map_version else "had lost it"
        text = f"the shard map is restored from version {newest.map_version}: its store {what}"
        context.effects.warn(text)
    view.requests.restore, view.memory.newest = False, None
    view.memory.lost_groups.clear()
    view.memory.records.clear()


# ---- adopt the ranges of the logs ----


class _Owner(NamedTuple):
    """The fields that a shard gets if it lies in the ranges of a log."""

    group: str
    state: ShardState = ShardState.OK
    since: int = 0
    taker: str = ""
    number: int = 0


def with_log_ranges(map: ShardMap, view: ClusterView) -> ShardMap:
    """Correct a restored map from the ranges and the last handoff that each log has reported.

    The replies form a consistent snapshot: each log now refuses older orders, and no newer one is sent meanwhile.
    """
    waiting = [group for _, group in sorted(map.groups.items()) if group.reconcile == "log"]
    replies = {group.id: reply for group in waiting if (reply := confirmation_of(group, map, view))}
    if len(replies) < len(waiting):
        replies = {id: reply for id, reply in replies.items() if _is_independent(id, reply, map)}
    if not replies:
        return map
    owners = _owners(replies, map)
    shards = {s.id: _assigned(s, owners, map) for id in replies for s in map.shards_of(id)}
    map = without_records([map.shards[id] for id, now in shards.items() if not now], map, view)
    map = replace(
        map,
        shards=map.shards | {id: now for id, now in shards.items() if now},
        last_epoch=max(map.last_epoch, *[reply.handed.number for reply in replies.values()]),
    )
    for ranges, owner in owners:
        map = _with_unnamed(ranges - map.ranges_of(map.shards.values()), owner, map)
    for id, reply in replies.items():
        # After a forced recovery, a log may again have a range that it had handed over.
        has_more = reply.ranges - map.ranges_of(map.shards_of(id))
        map = with_record(replace(map.groups[id], reconcile="map" if has_more else ""), map)
    return map


def _is_independent(id: str, reply: Confirmed, map: ShardMap) -> bool:
    """Return whether a reply can be applied without the replies of the other groups."""
    if reply.handed.number or any(id in (s.group, s.taker) for s in map.changing):
        return False
    return not reply.ranges & map.ranges_of([s for s in map.shards.values() if s.group != id])


def _owners(replies: dict[str, Confirmed], map: ShardMap) -> list[tuple[Ranges, _Owner]]:
    """Return the owners of all reported ranges. Where ranges overlap, the first owner wins."""
    ids = sorted(replies, key=lambda id: -replies[id].handed.number)
    owners = [(replies[id].ranges, _Owner(id)) for id in ids]
    for id in ids:
        handed = replies[id].handed
        if handed.donor == id and _is_gain_pending(handed, replies, map):
            moving = _Owner(id, ShardState.MOVING, map.map_version + 1, handed.recipient, handed.number)
            owners.append((handed.ranges, moving))
    return owners


def _is_gain_pending(loss: Handoff, replies: dict[str, Confirmed], map: ShardMap) -> bool:
    """Return whether the recipient has yet to gain a lost range. An already reconciled recipient has had no handoff."""
    recipient, reply = map.groups.get(loss.recipient), replies.get(loss.recipient)
    if recipient is None or (reply and reply.handed.number >= loss.number):
        return False
    if any(other.ranges & loss.ranges for other in replies.values()):
        return False
    is_known = any(shard.number == loss.number for shard in map.changing)
    return is_known or max(recipient.created, recipient.recovered) < loss.number


def _assigned(shard: Shard, owners: list[tuple[Ranges, _Owner]], map: ShardMap) -> Shard | None:
    """Assign a shard to the owner of its whole range, or return None. A handoff without a loss starts again."""
    tokens = map.tokens_of(shard)
    for ranges, owner in owners:
        if ranges.covers(*tokens):
            is_deleted = shard.state is ShardState.DELETED and shard.group == owner.group
            return shard if is_deleted and not owner.taker else replace(shard, **owner._asdict())
    is_free = not any(ranges & Ranges(tokens) for ranges, _ in owners)
    is_replaced = shard.state is ShardState.DELETED and shard.keyspace in map.rename_targets
    return shard if (shard.state is ShardState.NEW or is_replaced) and is_free else None


def _with_unnamed(unnamed: Ranges, owner: _Owner, map: ShardMap) -> ShardMap:
    while unnamed:
        start, last = unnamed[0], token_range(unnamed[0][:PREFIX_BYTES])[1]
        end = min(unnamed[1], last)
        unnamed -= Ranges([start, end])
        name, map = _with_keyspace_of(start, map.groups[owner.group], map)
        id, number = next_name(name, map)
        bounds = start[PREFIX_BYTES:], None if end == last else end[PREFIX_BYTES:]
        shard = Shard(id, name, *bounds, **owner._asdict())
        map = replace(map, shards={**map.shards, id: shard}, last_epoch=number)
    return map


def _with_keyspace_of(token: bytes, group: Group, map: ShardMap) -> tuple[str, ShardMap]:
    """Find or create the keyspace of a token. A log knows its number and policy, but not its name."""
    number, policy = keyspace_in(token)
    for name, keyspace in map.keyspaces.items():
        if keyspace.prefix == token[:PREFIX_BYTES]:
            kept = structs.replace(keyspace, is_deleted=False)
            return name, replace(map, keyspaces={**map.keyspaces, name: kept})
    former = [w.keyspace for w in map.was if w.number == number and w.keyspace not in map.keyspaces]
    name = former[0] if former else f"restored-{number}"
    while name in map.keyspaces:
        name += "_"
    keyspaces = {**map.keyspaces, name: Keyspace(policy, group.factor, number=number)}
    return name, replace(map, keyspaces=keyspaces, last_epoch=max(map.last_epoch, number))


# ---- forced recovery ----


class Recovery:
    """One `recover` request: collects the remaining replicas, makes a plan, and applies it once accepted."""

    def __init__(self, view: ClusterView, ask: Ask) -> None:
        self._view = view
        self._accepted: dict[str, tuple[int, RemainingReplica]] = {}
        """Group -> its epoch in the plan, and the replica to continue from."""
        self._copies: dict[str, Copies | Refused] = {}
        """Node -> its reply."""
        self._left: list[str] = []
        """Groups of the accepted plan that have no usable replica."""
        self._asked = [id for id in sorted(view.beats) if id not in view.down]
        for node in self._asked:
            ask(node, ListCopies(), partial(self._copies.__setitem__, node))

    @property
    def has_all_replies(self) -> bool:
        """Whether all nodes have replied. Raises ShardUnavailable for a silent one: it may have the best log."""
        late = [node for node, copies in self._copies.items() if isinstance(copies, Refused)]
        silent = [node for node in late if node not in self._view.down]
        if silent:
            raise ShardUnavailable(f"node {silent[0]} does not reply; retry in a moment")
        return len(self._copies) == len(self._asked)

    def plan(self, map: ShardMap) -> RecoveryPlan:
        """List the remaining replicas of each stopped group, and the writes that are known to be missing."""
        groups = [
            self._describe(group, map) for _, group in sorted(map.groups.items()) if is_stopped(group, self._view)
        ]
        lost = sorted({node for group in groups for node in group.lost})
        named = [(s.group, s.epoch, s.lost, s.copies[:1]) for s in groups]
        id = blake2b(encode_json({"plan": named}), digest_size=4).hexdigest()
        # A former member may have writes that the live nodes lack.
        unasked = sorted(map.nodes.keys() - self._copies.keys() - {*lost})
        amnesic = sorted({m.node for s in groups for m in self._amnesic(map.groups[s.group])})
        return RecoveryPlan(plan=id if groups else None, lost=lost, unasked=unasked, amnesic=amnesic, groups=groups)

    def _amnesic(self, group: Group) -> list[Member]:
        return [m for m in _last_members(group) if self._view.is_up(m) and self._view.amnesia(group.id, m)]

    def _copies_of(self, group: Group) -> list[RemainingReplica]:
        """Return the remaining replicas of a group, best first."""
        members = {member.node for member in _last_members(group) if self._view.is_up(member)}
        copies = [
            RemainingReplica(node, copy.last, copy.time_ms, copy.is_whole or node in members)
            for node, reported in sorted(self._copies.items())
            if isinstance(reported, Copies)
            for copy in reported.copies
            if copy.group == group.id and copy.epoch >= group.begun and copy.last[SEQ]
        ]
        return sorted(copies, key=lambda copy: (copy.is_whole, copy.last), reverse=True)

    def _describe(self, group: Group, map: ShardMap) -> StoppedGroup:
        lost = [member for member in _last_members(group) if not self._view.is_up(member)] + self._amnesic(group)
        copies, heard = self._copies_of(group), self._last_reported(group, lost)
        missing = max(heard.last[SEQ] - (copies[0].last[SEQ] if copies else 0), 0) if heard else None
        nodes, shards = sorted([member.node for member in lost]), [shard.id for shard in map.shards_of(group.id)]
        return StoppedGroup(group.id, group.epoch, copies, nodes, heard, missing, shards)

    def _last_reported(self, group: Group, lost: list[Member]) -> LogEnd | None:
        """Return the greatest log end in the heartbeats of the lost disks. They may have written more since."""
        beats = [*self._view.beats.values(), *self._view.former.values()]
        reported = [
            LogEnd(beat.node, report.amnesia.last if report.amnesia else report.last, beat.clock_ms)
            for beat in beats
            if Member(beat.node, beat.incarnation) in lost
            if (report := beat.report(group.id))
        ]
        return max(reported, key=lambda end: (end.last, end.time_ms), default=None)

    def accept(self, map: ShardMap, request: RecoverRequest) -> None:
        """Accept a plan that an operator has confirmed. Raises PreconditionFailed if it is stale or unusable."""
        now = self.plan(map)
        if now.plan != request.plan:
            raise PreconditionFailed("the plan has changed or is no longer needed: see bus-kv recover")
        names = ",".join(now.lost)
        if request.lost is UNSET or sorted(request.lost) != now.lost:
            raise PreconditionFailed(f"the plan declares the disks of other nodes lost: {names}")
        for node in now.lost:
            left_s = DOWN_S - self._view.downtime_ns(node) // SECOND_NS
            if node in self._view.down and left_s > 0:
                raise PreconditionFailed(
                    f"node {node} was up a moment ago: start it again; if its disk is really lost, send "
                    f"this again in {left_s} s"
                )
        self._accepted = {s.group: (s.epoch, s.copies[0]) for s in now.groups if s.copies}
        self._left = [s.group for s in now.groups if not s.copies]
        if not self._accepted:
            group = next(s.group for s in now.groups if s.lost)
            raise PreconditionFailed(
                f"no replica of group {group} can be used: start a node that has one, or save the data "
                f"directories and give up its keys (bus-kv shards delete {group} --force)"
            )

    def change(self, old: ShardMap, view: ClusterView, nonce: Callable[[], str]) -> ShardMap:
        """Give each group of the accepted plan a new epoch on its best replica."""
        first_epoch = next_epoch(old, view) + EPOCHS_AFTER_LOSS
        groups = {
            id: _recovered(old.groups[id], copy, beat.incarnation, epoch, nonce())
            for epoch, (id, (planned, copy)) in enumerate(self._accepted.items(), first_epoch)
            if id in old.groups and old.groups[id].epoch == planned and (beat := view.beats.get(copy.node))
        }
        if not groups:
            return old
        last_epoch = max([group.epoch for group in groups.values()])
        return replace(old, groups={**old.groups, **groups}, last_epoch=last_epoch)

    def result(self, map: ShardMap) -> RecoveryResult | None:
        """Return the reply to `recover`, or None until all groups of the plan serve again."""
        done = [
            RecoveredGroup(id, group.epoch, copy.node, copy.last)
            for id, (planned, copy) in self._accepted.items()
            if (group := map.groups.get(id))
            and group.recovered > planned
            and group.served_epoch >= group.recovered
            # A restored map may still wait for the groups without a replica.
            and (not group.reconcile or (group.reconcile == "log" and self._left))
        ]
        is_done = self._accepted and len(done) == len(self._accepted)
        return RecoveryResult(done, self._left) if is_done else None


def _recovered(group: Group, copy: RemainingReplica, incarnation: str, epoch: int, nonce: str) -> Group:
    """Return a record that seals and opens one replica as if it had been the only member.

    Replicas that have promised less than `recovered` no longer belong to the group (`Group.begun`), so the two
    histories never mix. The log may lack range changes and is reconciled with the map.
    """
    only = (Member(copy.node, incarnation),)
    new = reconfigured(group, Roles(only, copy.node), epoch, nonce)
    last = new.last_active
    return replace(
        new,
        last_active=last and replace(last, members=only, primary=copy.node),
        recovered=epoch,
        reconcile=group.reconcile or "map",
        move=None,
    )


def _last_members(group: Group) -> tuple[Member, ...]:
    last = group.served
    return last.members if last else ()
