"""What leaves the map because an operator says so: nodes, shards, keyspaces and moves."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.errors import PreconditionFailed, ShardUnavailable
from bus_kv.protocol.shard_map import NodeState, ShardState
from coordinator.machine.groups import with_group
from coordinator.machine.hand_over import AT_REST, with_shards, without_records
from coordinator.machine.recover import is_stopped
from coordinator.machine.roles import Roles

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.shard_map import Shard, ShardMap
    from coordinator.machine.cluster_view import ClusterView

SHOWN_MAX = 10
"""So many groups are named in a message."""

# ---- nodes ----


def without_node(node: str, old: ShardMap) -> ShardMap:
    """The map without it, once no takeover under way may have to seal its replica."""
    is_sealed = any(
        group.last_active and node in {member.node for member in group.last_active.members}
        for group in old.groups.values()
    )
    if node not in old.nodes or is_sealed or why_needed(node, old):
        return old
    nodes = {id: known for id, known in old.nodes.items() if id != node}
    return replace(old, nodes=nodes)


def why_needed(node: str, map: ShardMap) -> str:
    """Why a node cannot leave the map, and what to do first; empty: it can."""
    state, groups = map.nodes[node].state, _groups_on(node, map)
    names = ", ".join(groups[:SHOWN_MAX])
    alone = [id for id in groups if {m.node for m in map.groups[id].members} == {node}]
    if state is NodeState.DOWN and alone:
        return (
            f"node {node} is down and has the only replica of some groups: start it again, or give up "
            f"their keys (bus-kv shards delete {alone[0]} --force): {', '.join(alone[:SHOWN_MAX])}"
        )
    if state is NodeState.DOWN and groups:
        return (
            f"node {node} is down and still counts in groups {names}: it leaves them once enough of "
            "their other members are up; see `bus-kv status`"
        )
    if state in (NodeState.DRAINED, NodeState.DOWN) and not groups:
        return ""
    what = f"has replicas of groups {names}" if groups else "may be given replicas"
    return f"node {node} is {state} and {what}: drain it first (bus-kv nodes drain {node})"


def _groups_on(node: str, map: ShardMap) -> list[str]:
    """Groups that have a replica there, or are about to get one."""
    groups = []
    for id, group in sorted(map.groups.items()):
        nodes = {member.node for member in (*group.members, *group.learners)}
        if node in nodes or (group.move and group.move[1] == node):
            groups.append(id)
    return groups


def without_move(group: str, old: ShardMap) -> ShardMap:
    """The map in which no replica of the group is to move. What was done already stays."""
    known = old.groups.get(group)
    if known is None or not known.move:
        return old
    return replace(old, groups={**old.groups, group: replace(known, move=None)})


# ---- shards ----


def same_shard(shard: Shard, map: ShardMap) -> list[Shard]:
    """Its record, while there is one. Raises PreconditionFailed when other keys would be deleted than were meant."""
    now = map.shards.get(shard.id)
    if shard.id in map.merged or (now and (now.start, now.end) != (shard.start, shard.end)):
        raise PreconditionFailed(
            f"shard {shard.id} was split or merged meanwhile: see `bus-kv shards list`"
        )
    return [now] if now else []


def _without_group(id: str, map: ShardMap, view: ClusterView, token: Callable[[], str]) -> ShardMap:
    """The map without a group that is given up. If it was a taker, an empty group with its id gains the part instead:
    these keys are not given up."""
    map = without_records(map.shards_of(id), map, view)
    map = with_shards([shard for shard in map.shards.values() if shard.to == id], map, to="")
    if id not in map.moving:
        return replace(map, groups={name: g for name, g in map.groups.items() if name != id})
    giver = map.groups[map.moving[id][0].group]
    return with_group(id, Roles(giver.members, giver.primary), giver.factor, map, view, token)


class Deletion:
    """Deletes shards, after their primaries have counted their keys: heartbeats have estimates only."""

    def __init__(
        self, what: str, find: Callable[[ShardMap], list[Shard]], is_forced: bool, map: ShardMap,
        view: ClusterView, keyspace: str = "", group: str = "",
    ) -> None:  # fmt: skip
        """`find` gives the shards. A `keyspace` leaves with them, and so does a `group` that has stopped."""
        self._what, self._find, self._is_forced = what, find, is_forced
        self._view, self._keyspace = view, keyspace
        self._ranges = map.ranges_of(find(map))
        self._group = group
        self._count(map)

    def _places(self, map: ShardMap) -> set[tuple[str, str, int, str]]:
        return {(shard.group, shard.taker, shard.number, shard.id) for shard in self._find(map)}

    def _count(self, map: ShardMap) -> None:
        self._counted = self._places(map)
        ids = {self._group, *[id for place in self._counted for id in place[:2]]}
        self._groups = sorted(ids & map.groups.keys())
        self._counts: dict[str, dict[str, Any] | None] = {}
        for id in self._groups:
            question = {"type": "count", "group": id, "ranges": [*self._ranges]}
            self._view.ask(map.groups[id].primary, question, partial(self._counts.__setitem__, id))

    @property
    def keys(self) -> int | None:
        """None: a group has not told."""
        counts = [count["keys"] for count in self._counts.values() if count is not None]
        return sum(counts) if len(counts) == len(self._groups) else None

    def change(self, map: ShardMap, token: Callable[[], str]) -> ShardMap:
        """Raises PreconditionFailed, ShardUnavailable."""
        shards = [shard for shard in self._find(map) if shard.state is not ShardState.DELETED]
        if shards and self._places(map) != self._counted:
            self._count(map)  # no group counts the keys that are between two logs
        if len(self._counts) < len(self._groups) or self._has_to_wait(shards, map):
            return map
        if shards:
            self._check(shards, map)
            # The taker may have gained a range whose giver is given up.
            shards = [replace(shard, group=shard.taker or shard.group) for shard in shards]
            deleted = {"state": ShardState.DELETED, "since": map.map_version + 1, "to": ""}
            map = with_shards(shards, map, **AT_REST | deleted)
        keyspace = map.keyspaces.get(self._keyspace)
        if keyspace is not None and not keyspace.is_deleted:
            map = replace(
                map, keyspaces={**map.keyspaces, self._keyspace: replace(keyspace, is_deleted=True)}
            )
        for id in self._given_up(map):
            if all(shard.state is ShardState.DELETED for shard in map.shards_of(id)):
                map = _without_group(id, map, self._view, token)
        return map

    def _has_to_wait(self, shards: list[Shard], map: ShardMap) -> bool:
        """A hand-over ends first, unless its giver leaves the map with these shards. Raises ShardUnavailable."""
        ids = {shard.id for shard in shards}
        leaving = [
            id for id in self._given_up(map)
            if all(s.id in ids or s.state is ShardState.DELETED for s in map.shards_of(id))
        ]  # fmt: skip
        moving = [shard for shard in shards if shard.taker and shard.group not in leaving]
        for id in sorted({id for shard in moving for id in (shard.group, shard.taker)}):
            if is_stopped(map.groups[id], self._view):
                raise ShardUnavailable(
                    f"{self._what} is in a hand-over with group {id}, which has stopped: start its nodes, "
                    f"see `bus-kv recover`, or give it up (bus-kv shards delete {id} --force)"
                )
        return bool(moving)

    def is_done(self, map: ShardMap) -> bool:
        """The shard of a group that has stopped stays DELETED until that is recovered, or loses its last shard."""
        stopped, shards = self._given_up(map), self._find(map)
        is_named = not shards and self._keyspace in map.keyspaces
        if len(self._counts) < len(self._groups) or is_named:
            return False
        is_left = all(s.state is ShardState.DELETED and s.group in stopped for s in shards)
        return is_left and self.change(map, str) is map

    def _given_up(self, map: ShardMap) -> list[str]:
        """Groups that have not answered and cannot go on: their logs may never lose a range."""
        silent = [id for id, count in self._counts.items() if count is None and id in map.groups]
        return [id for id in silent if self._is_forced and is_stopped(map.groups[id], self._view)]

    def _check(self, shards: list[Shard], map: ShardMap) -> None:
        if map.ranges_of(shards) - self._ranges:
            raise PreconditionFailed(
                f"{self._what} has got other keys meanwhile: see `bus-kv shards list`"
            )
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
