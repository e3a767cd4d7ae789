"""What leaves the map because an operator says so: nodes, shards, keyspaces and wishes."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from bus_kv.errors import BusKVError, PreconditionFailed, ShardUnavailable
from bus_kv.protocol.shard_map import NodeState
from coordinator.machine.recover import is_stopped

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.protocol.shard_map import Shard, ShardMap
    from coordinator.machine.cluster_view import ClusterView

SHOWN_MAX = 10
"""So many shards are named in a message."""

# ---- nodes ----


def without_node(node: str, old: ShardMap, view: ClusterView, token: Callable[[], str]) -> ShardMap:
    """The map without it, once no takeover under way may have to seal its replica."""
    del view
    is_sealed = any(
        shard.last_active and node in {member.node for member in shard.last_active.members}
        for shard in old.shards.values()
    )
    if node not in old.nodes or is_sealed or why_needed(node, old):
        return old
    nodes = {id: known for id, known in old.nodes.items() if id != node}
    return old.changed(nodes=nodes, writer=token())


def why_needed(node: str, map: ShardMap) -> str:
    """Why a node cannot leave the map, and what to do first; empty: it can."""
    state, shards = map.nodes[node].state, _shards_on(node, map)
    names = ", ".join(shards[:SHOWN_MAX])
    alone = [id for id in shards if {m.node for m in map.shards[id].members} == {node}]
    if state is NodeState.DOWN and alone:
        return (
            f"node {node} is down and has the only replica of some shards: start it again, or give up "
            f"their keys (bus-kv shards delete {alone[0]} --force): {', '.join(alone[:SHOWN_MAX])}"
        )
    if state is NodeState.DOWN and shards:
        return (
            f"node {node} is down and still counts in shards {names}: it leaves them once enough of "
            "their other members are up; see `bus-kv status`"
        )
    if state in (NodeState.DRAINED, NodeState.DOWN) and not shards:
        return ""
    what = f"has replicas of shards {names}" if shards else "may be given replicas"
    return f"node {node} is {state} and {what}: drain it first (bus-kv nodes drain {node})"


def _shards_on(node: str, map: ShardMap) -> list[str]:
    """Shards that have a replica there, or are about to get one."""
    shards = []
    for id, shard in sorted(map.shards.items()):
        nodes = {member.node for member in (*shard.members, *shard.learners)}
        if node in nodes or (shard.move and shard.move[1] == node):
            shards.append(id)
    return shards


# ---- shards ----


def without_shard(
    shard: str, old: ShardMap, view: ClusterView, token: Callable[[], str]
) -> ShardMap:
    """The map without it, once no split is under way. Nodes delete its replicas when they see this
    (nodes/server/deletion.py).

    A split may never end after too many disks were lost. Then a shard goes together with those that were to be split
    from it.
    """
    record = old.shards.get(shard)
    if record is None:
        return old
    is_stuck = record.recovered if record.origin else is_stopped(record, old, view)
    if (record.origin or shard in old.splitting) and not is_stuck:
        return old
    gone = {shard}
    for other in old.ordered(record.keyspace):
        if other.origin in gone:
            gone.add(other.id)
    shards = {id: known for id, known in old.shards.items() if id not in gone}
    return old.changed(shards=shards, writer=token())


def without_wishes(
    shard: str, old: ShardMap, view: ClusterView, token: Callable[[], str]
) -> ShardMap:
    """The map in which the shard neither moves nor is to be merged. What was done already stays."""
    del view
    known = old.shards.get(shard)
    if known is None or not (known.move or known.heir):
        return old
    wanted = replace(known, move=None, heir=None)
    return old.changed(shards={**old.shards, shard: wanted}, writer=token())


def without_keyspace(
    keyspace: str, old: ShardMap, view: ClusterView, token: Callable[[], str]
) -> ShardMap:
    """The map without it and its shards."""
    del view
    if keyspace not in old.keyspaces:
        return old
    keyspaces = {name: known for name, known in old.keyspaces.items() if name != keyspace}
    shards = {id: shard for id, shard in old.shards.items() if shard.keyspace != keyspace}
    return old.changed(keyspaces=keyspaces, shards=shards, writer=token())


class Count:
    """Counts the keys of shards that are to be deleted. Their primaries are asked: heartbeats may be seconds old."""

    def __init__(self, what: str, shards: Sequence[Shard], view: ClusterView) -> None:
        self._what, self._shards, self._view = what, shards, view
        self.keys: int | None = None
        """What was counted last; None: a shard is not served."""
        self._heard: dict[str, bool | None] = {shard.primary: None for shard in shards}
        for node in self._heard:
            view.ask(node, partial(self._heard.__setitem__, node))

    @property
    def is_over(self) -> bool:
        return None not in self._heard.values()

    def refusal(self) -> BusKVError | None:
        """Count; why they cannot be deleted without force, once it is over."""
        self.keys, keys = None, 0
        for shard in self._shards:
            primary = shard.member(shard.primary)
            report = self._view.report(shard.id, primary) if primary else None
            if not self._heard[shard.primary] or report is None or report.status != "active":
                return ShardUnavailable(
                    f"shard {shard.id} is not served, so its keys cannot be counted: wait until it is, "
                    "or delete it with --force"
                )
            keys += report.keys
        self.keys = keys
        if not keys:
            return None
        return PreconditionFailed(
            f"{self._what} is not empty: --force deletes it together with its keys: {keys}"
        )
