"""Creates, splits, merges and deletes shards and keyspaces in the map.

The `with_…` functions return the same map if the change is already made or has to wait. Creations and deletions are
only recorded here (H1); ranges.py has the logs execute them. Splits and merges do not involve any log.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from itertools import count, islice, pairwise
from zlib import crc32

from msgspec import structs

from bus_kv.errors import PreconditionFailed, ShardUnavailable
from bus_kv.knobs import Knobs
from bus_kv.protocol.format import FORMAT, FORMAT_OLDEST, NEWEST
from bus_kv.protocol.messages.base import Ask, Refused
from bus_kv.protocol.messages.shards import CountKeys, KeyCount
from bus_kv.protocol.settings import GROUPS_MAX
from bus_kv.protocol.shard_map import (
    TARGET,
    DeletedRange,
    Group,
    Keyspace,
    NodeState,
    Shard,
    ShardMap,
    ShardState,
    settings_of,
)
from coordinator.groups.roles import Roles, best_candidates, filled_up, is_stopped, unused_ids, with_group
from coordinator.shards.ranges import AT_REST, awaits_logs, with_shards, without_records
from coordinator.view import ClusterView

SHARD_CHARS_MAX = 64
"""A shard's id is `<keyspace>-<number>`. The name is shortened to stay within this."""
MERGED_MAX = 1000
"""How many merged shards the map remembers, because receipts name shards."""


# ---- creation ----


@dataclass(frozen=True, slots=True)
class NewKeyspace:
    settings: Keyspace
    bounds: tuple[bytes, ...]
    """Keys at which one shard ends and the next begins."""
    group: str | None = None


@dataclass(frozen=True, slots=True)
class NewShard:
    id: str
    keyspace: str
    start: bytes
    end: bytes | None
    group: str | None = None


def first_layout(old: ShardMap, view: ClusterView, knobs: Knobs, nonce: Callable[[], str]) -> ShardMap:
    """Create the default keyspace of a new cluster, with one shard unless `starts_empty` is set."""
    if any(beat.groups for beat in view.beats.values()):
        # The store has lost groups that nodes still have. A new empty group would hide their data (R10).
        return old
    settings = Keyspace(replication_factor=knobs.replication_factor, min_copies=knobs.min_copies or None)
    newest = min([FORMAT, *[node.formats[NEWEST] for node in old.nodes.values()]])  # V1
    format = FORMAT_OLDEST if knobs.starts_in_oldest_format else newest
    map = replace(old, settings=settings_of(old, knobs), format=max(old.format, format))
    if knobs.starts_empty:
        return replace(map, keyspaces={"default": settings})
    up = [node for node in old.nodes.values() if node.state is NodeState.UP]
    if not up or (len(up) < knobs.replication_factor and not view.work.layout_due):
        return old
    return with_keyspace("default", NewKeyspace(settings, ()), map, view, nonce)


def with_keyspace(name: str, new: NewKeyspace, old: ShardMap, view: ClusterView, nonce: Callable[[], str]) -> ShardMap:
    """Add a keyspace and spread its NEW shards over the groups. Raises PreconditionFailed, ShardUnavailable."""
    deleted = [s for s in old.changing if (s.keyspace, s.state) == (name, ShardState.DELETED)]
    exists = name in old.keyspaces and not old.keyspaces[name].is_deleted
    if exists or _has_to_wait(deleted, old, view) or name in old.keyspaces or name in old.rename_targets:
        return old
    was = [known for known in old.was if known.keyspace == name]
    same = [known for known in was if known.policy == new.settings.policy]
    # Reuse the former number, so that a repeated request has the same tokens (H8).
    former = {known.number for known in same} - {k.number for k in old.keyspaces.values()}
    number = max(former, default=1 if name == "default" else max(old.last_epoch, 1) + 1)
    # The writer of a map and the incarnations of disks are random.
    identity = crc32(" ".join([old.writer, *[n.incarnation for n in old.nodes.values()]]).encode())
    keyspace = structs.replace(new.settings, number=number, identity=identity)
    map = replace(
        old,
        keyspaces={**old.keyspaces, name: keyspace},
        last_epoch=max(old.last_epoch, number if name != "default" else 0),
    )
    in_order = sorted(same, key=lambda known: known.start)
    cuts = [right.start for left, right in pairwise(in_order) if left.group != right.group]
    ranges = [*pairwise((b"", *sorted({*new.bounds, *cuts} - {b""}), None))]
    groups = _best_groups(keyspace.replication_factor, map, view)[: len(ranges)]
    ids = (id for number in count(1) if (id := _shard_id(name, number, map)) not in old.shards)
    shards = []
    for i, (start, end) in enumerate(ranges):
        shard = NewShard(next(ids), name, start or b"", end, new.group)
        group = _required_group(shard, keyspace, was) or groups[i * len(groups) // len(ranges)]
        shards.append((shard, group))
    return _added(shards, keyspace, map, view, nonce)


def with_shard(new: NewShard, old: ShardMap, view: ClusterView, nonce: Callable[[], str]) -> ShardMap:
    """Add a NEW shard, preferably to the group of a neighbour. Raises PreconditionFailed, ShardUnavailable."""
    known, keyspace = old.shards.get(new.id), old.keyspaces.get(new.keyspace)
    if keyspace is None or keyspace.is_deleted:
        raise PreconditionFailed(f"keyspace {new.keyspace} is deleted: create it first")
    owners = [shard for shard in old.ordered(new.keyspace) if _overlap(shard, new)]
    if known is not None and known.state is not ShardState.DELETED:
        same = NewShard(new.id, known.keyspace, known.start, known.end, new.group and known.group)
        if new != same:
            raise PreconditionFailed(f"shard {new.id} already exists with another range or group: choose another id")
        return old
    if _has_to_wait([s for s in (known, *owners) if s and s.state is ShardState.DELETED], old, view):
        return old
    if owners:
        raise PreconditionFailed(
            f"shard {owners[0].id} owns keys of this range: split it instead (bus-kv shards split {owners[0].id})"
        )
    others = [s for s in old.group_ranges(new.keyspace) if not is_stopped(old.groups[s.group], view)]
    factor = keyspace.replication_factor
    others = [s for s in others if _suits(old.groups[s.group], factor)]
    near = [s for s in others if s.start < new.start][-1:] or others
    was = [former for former in old.was if former.keyspace == new.keyspace]
    best = near[0].group if near else _best_groups(factor, old, view)[0]
    group = _required_group(new, keyspace, was) or best
    return _added([(new, group)], keyspace, old, view, nonce)


def _has_to_wait(deleted: list[Shard], map: ShardMap, view: ClusterView) -> bool:
    """Return whether a log may still own the range (H6, R10). Raises ShardUnavailable if its group has stopped."""
    unsure = [id for id, group in map.groups.items() if group.reconcile == "log"]
    check_running([*unsure, *[shard.group for shard in deleted]], map, view)
    return bool(deleted or unsure)


def check_running(groups: Iterable[str], map: ShardMap, view: ClusterView) -> None:
    for id in dict.fromkeys(groups):
        if id in map.groups and is_stopped(map.groups[id], view):
            raise ShardUnavailable(
                f"this needs group {id}, which has stopped: start its nodes; if their disks are lost, see "
                "`bus-kv recover`"
            )


def _overlap(known: Shard | DeletedRange, new: NewShard) -> bool:
    return (known.end is None or new.start < known.end) and (new.end is None or known.start < new.end)


def _required_group(new: NewShard, keyspace: Keyspace, was: list[DeletedRange]) -> str | None:
    """Return the group that remembers requests for these keys (H8), or the one that the operator named.

    Raises PreconditionFailed if there is more than one.
    """
    former = [known for known in was if known.policy != keyspace.policy or _overlap(known, new)]
    groups = {known.group for known in former} | ({new.group} if new.group else set())
    if len(groups) > 1:
        ranges = ", ".join([f"from {known.start[:40]!r} in {known.group}" for known in former[:4]])
        raise PreconditionFailed(
            f"keys of shard {new.id} were deleted recently ({ranges}), and only their group recognizes a late "
            "request for them: create them with the same policy, bounds and group, or wait until requests "
            "are forgotten (an hour)"
        )
    return min(groups, default=None)


def _suits(group: Group, factor: int) -> bool:
    return group.factor == factor and not group.carries


def _check_choice(id: str | None, factor: int, map: ShardMap) -> None:
    """Raise PreconditionFailed if a new shard could not stay in the group that the operator named."""
    group = map.groups.get(id or "")
    if group and (group.carries or (group.factor != factor and map.shards_of(group.id))):
        why = "only carries shards" if group.carries else f"has replication factor {group.factor}"
        raise PreconditionFailed(
            f"group {id} {why}: name one with factor {factor} (see `bus-kv groups list`), or an unused id"
        )


def _best_groups(factor: int, map: ShardMap, view: ClusterView) -> list[str]:
    """Return the candidate groups for a factor: unused ids for missing groups first, then the emptiest groups."""
    nodes = sum([node.state in (NodeState.UP, NodeState.DOWN) for node in map.nodes.values()])
    wanted = (map.settings.groups if map.settings else 0) or max(-(-nodes // factor), 1)
    present = [id for id, g in map.groups.items() if _suits(g, factor) and not is_stopped(g, view)]
    present = sorted(present, key=lambda id: map.groups[id].created)[:wanted]

    def size(id: str) -> tuple[int, int]:
        load = view.loads.of(id)
        return (load.bytes >> 20 if load else 0), len(map.shards_of(id))

    return [*islice(unused_ids(map), wanted - len(present)), *sorted(present, key=size)]


def _added(
    new: list[tuple[NewShard, str]], keyspace: Keyspace, map: ShardMap, view: ClusterView, nonce: Callable[[], str]
) -> ShardMap:
    """Add the shards and their missing groups. The member that leads the fewest groups becomes primary."""
    assert not awaits_logs(map), "R10: no shard is created until every log has reported its ranges"
    check_running([group for _, group in new], map, view)
    _check_choice(new[0][0].group, keyspace.replication_factor, map)
    for id in dict.fromkeys([group for _, group in new if group not in map.groups]):
        members = filled_up((), keyspace.replication_factor, map)
        if not members:
            raise ShardUnavailable("no node is up that could take the shard: start one, then retry")
        led = Counter(group.primary for group in map.groups.values())
        primary = min(best_candidates(members, map, view), key=lambda m: (led[m.node], m.node))
        if led[primary.node] >= GROUPS_MAX:
            raise PreconditionFailed("the nodes have too many groups: name one of `bus-kv groups list`")
        roles = Roles(members, primary.node)
        map = with_group(id, roles, keyspace.replication_factor, map, view, nonce)
    shards = {
        s.id: Shard(s.id, s.keyspace, s.start, s.end, group, ShardState.NEW, map.map_version + 1) for s, group in new
    }
    merged = {id: survivor for id, survivor in map.merged.items() if id not in shards}
    return replace(map, shards={**map.shards, **shards}, merged=merged)


# ---- split and merge ----


def with_split(id: str, at: bytes, map: ShardMap) -> ShardMap:
    """Give the keys from `at` onward to a new shard."""
    shard = map.shards.get(id)
    if shard is None or shard.state is not ShardState.OK or not is_inside(shard, at):
        return map
    name, number = next_name(shard.keyspace, map)
    halves = {id: replace(shard, end=at), name: replace(shard, id=name, start=at, is_auto=False)}
    return replace(map, shards={**map.shards, **halves}, last_epoch=number)


def with_merge(left: str, right: str, map: ShardMap) -> ShardMap:
    """Give the keys of the right shard to the left one. Raises PreconditionFailed."""
    survivor, gone = map.shards.get(left), map.shards.get(right)
    if survivor is None or gone is None:
        return map
    if (survivor.keyspace, survivor.end) != (gone.keyspace, gone.start):
        raise PreconditionFailed(f"shard {right} does not begin where {left} ends; see `bus-kv shards list`")
    if survivor.group != gone.group or (survivor.state, gone.state) != (ShardState.OK, ShardState.OK):
        return map
    shards = {**map.shards, left: replace(survivor, end=gone.end)}
    del shards[right]
    merged = [(id, left if to == right else to) for id, to in map.merged.items() if id != right]
    return replace(map, shards=shards, merged=dict([*merged, (right, left)][-MERGED_MAX:]))


def is_inside(shard: Shard, at: bytes) -> bool:
    return shard.start < at and (shard.end is None or at < shard.end)


def next_name(keyspace: str, map: ShardMap) -> tuple[str, int]:
    """Return an unused shard id and its number, which must become the map's `last_epoch`."""
    names = ((_shard_id(keyspace, number, map), number) for number in count(map.last_epoch + 1))
    return next(named for named in names if named[0] not in map.shards and named[0] not in map.merged)


def _shard_id(keyspace: str, number: int, map: ShardMap) -> str:
    """Name a shard after its keyspace. The shards of a staged keyspace keep their ids, so they use its final name."""
    name = map.staged[keyspace].target if keyspace in map.staged else keyspace
    suffix = f"-{number}"
    return f"s{number}" if name == "default" else name[: SHARD_CHARS_MAX - len(suffix)] + suffix


# ---- deletion ----


def without_node(node: str, old: ShardMap) -> ShardMap:
    """Remove a node, unless it is in use or a failover may still have to seal its replica."""
    to_seal = {m.node for group in old.groups.values() if group.last_active for m in group.last_active.members}
    if node not in old.nodes or node in to_seal or why_needed(node, old):
        return old
    nodes = {id: known for id, known in old.nodes.items() if id != node}
    return replace(old, nodes=nodes)


def why_needed(node: str, map: ShardMap) -> str:
    """Return why a node cannot be removed and what to do about it, or "" if it can."""
    state = map.nodes[node].state
    groups = [id for id, g in sorted(map.groups.items()) if node in g.all_nodes or (g.move and g.move[TARGET] == node)]
    names = ", ".join(groups[:10])
    alone = [id for id in groups if {m.node for m in map.groups[id].members} == {node}]
    if state is NodeState.DOWN and alone:
        return (
            f"node {node} is down and has the only replica of some groups: start it again, or give up "
            f"their keys (bus-kv shards delete {alone[0]} --force): {', '.join(alone[:10])}"
        )
    if state is NodeState.DOWN and groups:
        return (
            f"node {node} is down and is still a member of groups {names}: it leaves them once a majority "
            "of each is up or another node can take its place; see `bus-kv status`"
        )
    if state in (NodeState.DRAINED, NodeState.DOWN) and not groups:
        return ""
    what = f"has replicas of groups {names}" if groups else "may be given replicas"
    return f"node {node} is {state} and {what}: drain it first (bus-kv nodes drain {node})"


def same_shard(shard: Shard, map: ShardMap) -> list[Shard]:
    """Return the shard's current record, if any. Raises PreconditionFailed if its range has changed."""
    now = map.shards.get(shard.id)
    if shard.id in map.merged or (now and (now.start, now.end) != (shard.start, shard.end)):
        raise PreconditionFailed(f"shard {shard.id} was split or merged meanwhile: see `bus-kv shards list`")
    return [now] if now else []


def _without_group(id: str, map: ShardMap, view: ClusterView, nonce: Callable[[], str]) -> ShardMap:
    """Remove a stopped group. Replace a recipient with an empty group that gains the detached range instead."""
    map = without_records(map.shards_of(id), map, view)
    map = with_shards([shard for shard in map.shards.values() if shard.to == id], map, to="")
    if id not in map.moving:
        return replace(map, groups={name: g for name, g in map.groups.items() if name != id})
    donor = map.groups[map.moving[id][0].group]
    return with_group(id, Roles(donor.members, donor.primary), donor.factor, map, view, nonce)


class Deletion:
    """Deletes shards after their primaries have counted the keys. Heartbeats carry only estimates."""

    def __init__(
        self,
        what: str,
        find: Callable[[ShardMap], list[Shard]],
        is_forced: bool,
        map: ShardMap,
        view: ClusterView,
        ask: Ask,
        keyspace: str = "",
        group: str = "",
    ) -> None:
        """Count the keys of the shards that `find` returns. `keyspace` and a stopped `group` are deleted too."""
        self._what, self._find, self._is_forced = what, find, is_forced
        self._view, self._ask, self._keyspace = view, ask, keyspace
        self._ranges = map.ranges_of(find(map))
        self._group = group
        self._count(map)

    def _locations(self, map: ShardMap) -> set[tuple[str, str, int, str]]:
        return {(shard.group, shard.taker, shard.number, shard.id) for shard in self._find(map)}

    def _count(self, map: ShardMap) -> None:
        self._counted = self._locations(map)
        ids = {self._group, *[id for location in self._counted for id in location[:2]]}
        self._groups = sorted(ids & map.groups.keys())
        self._counts: dict[str, KeyCount | Refused] = {}
        for id in self._groups:
            self._ask(map.groups[id].primary, CountKeys(id, self._ranges), partial(self._counts.__setitem__, id))

    @property
    def keys(self) -> int | None:
        """The number of keys, or None unless every group has replied."""
        counts = [count.keys for count in self._counts.values() if isinstance(count, KeyCount)]
        return sum(counts) if len(counts) == len(self._groups) else None

    def change(self, map: ShardMap, view: ClusterView, nonce: Callable[[], str]) -> ShardMap:
        """Mark the shards DELETED once they are counted. Raises PreconditionFailed, ShardUnavailable."""
        shards = [shard for shard in self._find(map) if shard.state is not ShardState.DELETED]
        renamed = {name for name, staging in map.staged.items() if staging.reveal}
        own = {self._keyspace, *[shard.keyspace for shard in shards]}
        if not self._group and own & (renamed | map.rename_targets):
            raise PreconditionFailed(
                f"{self._what} is part of a restore that is becoming visible, which cannot be undone: "
                "wait for it; see `bus-kv doctor`"
            )
        if shards and self._locations(map) != self._counted:
            self._count(map)  # neither group counts the keys of a handoff in progress
        if len(self._counts) < len(self._groups) or self._has_to_wait(shards, map):
            return map
        if shards:
            self._check(shards, map)
            # The donor is abandoned, but the recipient may already have gained the range.
            shards = [replace(shard, group=shard.taker or shard.group) for shard in shards]
            deleted = {"state": ShardState.DELETED, "since": map.map_version + 1, "to": ""}
            map = with_shards(shards, map, **AT_REST | deleted)
        keyspace = map.keyspaces.get(self._keyspace)
        if keyspace is not None and not keyspace.is_deleted:
            map = replace(map, keyspaces={**map.keyspaces, self._keyspace: structs.replace(keyspace, is_deleted=True)})
        for id in self._given_up(map):
            # A recipient may have the only copy of a moving shard, so it goes only if the operator names it.
            may_go = id == self._group or id not in map.moving
            if may_go and all(shard.state is ShardState.DELETED for shard in map.shards_of(id)):
                map = _without_group(id, map, view, nonce)
        return map

    def _has_to_wait(self, shards: list[Shard], map: ShardMap) -> bool:
        """Return whether a handoff must end first. Raises ShardUnavailable if it cannot."""
        ids = {shard.id for shard in shards}
        leaving = [
            id
            for id in self._given_up(map)
            if all(s.id in ids or s.state is ShardState.DELETED for s in map.shards_of(id))
        ]
        moving = [shard for shard in shards if shard.taker and shard.group not in leaving]
        for id in sorted({id for shard in moving for id in (shard.group, shard.taker)}):
            if is_stopped(map.groups[id], self._view):
                raise ShardUnavailable(
                    f"{self._what} is in a handoff with group {id}, which has stopped: start its nodes, "
                    f"see `bus-kv recover`, or give it up (bus-kv shards delete {id} --force)"
                )
        return bool(moving)

    def is_done(self, map: ShardMap) -> bool:
        """Return whether the shards are gone, or are DELETED in a stopped group that cannot confirm it."""
        stopped, shards = self._given_up(map), self._find(map)
        is_named = not shards and self._keyspace in map.keyspaces
        if len(self._counts) < len(self._groups) or is_named:
            return False
        is_left = all(s.state is ShardState.DELETED and s.group in stopped for s in shards)
        return is_left and self.change(map, self._view, str) is map

    def _given_up(self, map: ShardMap) -> list[str]:
        """Return the stopped groups that a forced deletion does not wait for."""
        silent = [id for id, count in self._counts.items() if isinstance(count, Refused) and id in map.groups]
        return [id for id in silent if self._is_forced and is_stopped(map.groups[id], self._view)]

    def _check(self, shards: list[Shard], map: ShardMap) -> None:
        if map.ranges_of(shards) - self._ranges:
            raise PreconditionFailed(f"{self._what} has gained other ranges meanwhile: see `bus-kv shards list`")
        if self._is_forced:
            return
        if self.keys is None:
            raise ShardUnavailable(
                f"{self._what} is not served, so its keys cannot be counted: wait until it is, "
                "or delete it with --force"
            )
        if self.keys:
            raise PreconditionFailed(
                f"{self._what} is not empty: --force deletes it together with its keys: {self.keys}"
            )
