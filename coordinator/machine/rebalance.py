"""What balance takes, for operators: the planners run on an imagined map, in which each step is done at once."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from bus_kv.core.loads import Load, Loads
from bus_kv.errors import ShardUnavailable
from bus_kv.protocol.shard_map import GroupState, Member, NodeState, Shard, ShardState
from coordinator.machine.balance import is_calm
from coordinator.machine.factors import with_factors
from coordinator.machine.placement import nodes_of, preference, replica_counts, zones_of
from coordinator.machine.planners import next_steps, with_step
from coordinator.machine.split import next_name
from coordinator.machine.steps import Count, Lead, MoveReplica, MoveShards, Split

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bus_kv.protocol.shard_map import Group, ShardMap
    from coordinator.machine.cluster_view import ClusterView
    from coordinator.machine.steps import Step

STEPS_MAX = 500
WORK_MAX = 200_000
"""Records that are gone through for one plan. The coordinator does nothing else meanwhile."""
NAMED_MAX = 20
"""Shards that a step names."""


def planned(map: ShardMap, view: ClusterView, steps_max: int = STEPS_MAX) -> dict[str, Any]:
    """The steps, those under way first. Each has the `bytes` that move, and how many are `copied` for that.

    Raises ShardUnavailable while members are missing: nothing moves then.
    """
    paper = Paper(map, view)
    if not is_calm(paper.map, paper.view):
        raise ShardUnavailable(
            "groups are moved only while all their members are up: see `bus-kv status`"
        )
    while steps := next_steps(paper.map, paper.view):
        if len(paper.told) >= steps_max or paper.work > WORK_MAX:
            break
        for step in steps:
            paper.take(step)
        if isinstance(steps[0], Count):
            break
    sums = {name: sum([step[name] for step in paper.told]) for name in ("bytes", "copied")}
    return {"steps": paper.told, **sums, **({"more": True} if steps else {})}


class _Imagined(Loads):
    """Numbers that follow their shards."""

    def __init__(self, real: Loads, map: ShardMap) -> None:
        self.groups = {id: load for id in map.groups if (load := real.of(id))}
        self.shards = {id: load for id, s in map.shards.items() if (load := real.of_shard(s))}
        self.late = {id for id in map.groups if map.shards_of(id) and not real.current(id, map)}

    def of(self, group: str) -> Load | None:
        return self.groups.get(group)

    def current(self, group: str, map: ShardMap) -> Load | None:
        del map
        return None if group in self.late else self.of(group)

    def of_shard(self, shard: Shard) -> Load | None:
        return self.shards.get(shard.id)

    def sum_of(self, shards: Iterable[str]) -> Load:
        loads = [self.shards[id] for id in shards if id in self.shards]
        rate = sum([load.operations_s or 0 for load in loads])
        return Load(sum([load.keys for load in loads]), sum([load.bytes for load in loads]), rate)


class Paper:
    """A cluster in which all that is under way is done."""

    def __init__(self, map: ShardMap, view: ClusterView) -> None:
        self._loads = _Imagined(view.loads, map)
        self.view = replace(
            view, is_balancing=True, on_probation=set(), loads=self._loads,
            patience=deepcopy(view.patience),
        )  # fmt: skip
        self.told: list[dict[str, Any]] = []
        self.work = 0
        kept = {id: s for id, s in map.shards.items() if s.state is not ShardState.DELETED}
        served = {s.id: _in_group(s, s.group) for s in map.changing if s.id in kept}
        self.map = replace(map, shards=kept | served)
        for id, group in sorted(map.groups.items()):
            self._finish(group)
            ways: dict[str, list[str]] = {}
            for shard in map.shards_of(id):
                if shard.id in kept and (shard.to or shard.taker):
                    ways.setdefault(shard.to or shard.taker, []).append(shard.id)
            for taker, ids in ways.items():
                self._move_shards(MoveShards(tuple(ids), id, taker))
        self._settle()

    def take(self, step: Step) -> None:
        self.work += len(self.map.nodes) + len(self.map.groups) + len(self.map.shards) // 20
        match step:
            case MoveReplica(id, source, target):
                self._finish(replace(self.map.groups[id], move=(source, target)))
            case Lead(id, node):
                self._tell("primary", (self.map.groups[id].primary, node), group=id)
                self._put(replace(self.map.groups[id], primary=node))
            case MoveShards():
                self._move_shards(step)
                self._settle()
            case Split(id, by_load):
                self._split(self.map.shards[id], by_load)
            case Count(id):
                self._tell("count", group=id)

    def _tell(self, kind: str, way: tuple[object, ...] = (), **fields: object) -> None:
        ends = dict(zip(("from", "to"), way, strict=False))
        self.told.append({"kind": kind, **ends, "bytes": 0, "copied": 0, **fields})

    def _put(self, group: Group) -> None:
        self.map = replace(self.map, groups={**self.map.groups, group.id: group})

    def _put_shards(self, shards: list[Shard]) -> None:
        self.map = replace(self.map, shards=self.map.shards | {s.id: s for s in shards})
        self.work += len(self.map.shards)

    def _bytes(self, group: str) -> int:
        return (self._loads.of(group) or Load()).bytes

    def _finish(self, group: Group) -> None:
        members, primary = (*group.members, *group.learners), group.primary
        if group.move is not None and group.move[1] in self.map.nodes:
            (source, target), size = group.move, self._bytes(group.id)
            self._tell("replica", group.move, group=group.id, bytes=size, copied=size)
            new = Member(target, self.map.nodes[target].incarnation)
            members = (*(m for m in members if m.node not in group.move), new)
            primary = target if primary == source else primary
        done = replace(group, members=members, primary=primary, learners=(), move=None)
        self._put(replace(done, state=GroupState.ACTIVE, reconcile="", carries=None))

    def _move_shards(self, step: MoveShards) -> None:
        ids, giver, loads = step.shards, self.map.groups[step.giver], self._loads
        if step.taker not in self.map.groups:
            self.map = with_step(step, self.map, self.view, str)
            self._finish(self.map.groups[step.taker])
            self._tell("group", group=step.taker, members=[m.node for m in giver.members])
        size, new = loads.sum_of(ids).bytes, nodes_of(self.map.groups[step.taker]) - nodes_of(giver)
        self._tell(
            "shards", (giver.id, step.taker), shards=[*ids[:NAMED_MAX]], count=len(ids), bytes=size,
            copied=size * len(new),
        )  # fmt: skip
        self._put_shards([_in_group(self.map.shards[id], step.taker) for id in ids])
        for id in (giver.id, step.taker):
            loads.groups[id] = loads.sum_of([shard.id for shard in self.map.shards_of(id)])
        if giver.id in loads.late:
            loads.late.add(step.taker)
        # How busy the nodes are afterwards has to be measured.
        self.view.patience.observe("busy group", (), 0)

    def _split(self, shard: Shard, by_load: bool) -> None:
        """The middle is not known. Halves with the same start keep their order, and planners need no more."""
        self._tell("split", shard=shard.id)
        (name, number), whole = next_name(shard.keyspace, self.map), self._loads.shards[shard.id]
        rate = whole.operations_s and whole.operations_s / 2
        half = self._loads.shards[name] = Load(whole.keys // 2, whole.bytes // 2, rate)
        self._loads.shards[shard.id] = Load(whole.keys - half.keys, whole.bytes - half.bytes, rate)
        self._put_shards([replace(shard, id=name)])
        self.map = replace(self.map, last_epoch=number)
        if by_load:
            self.view.patience.bar("split by load", [shard.id, name], 1)

    def _settle(self) -> None:
        """Groups that nothing names leave. The others get as many members as their factor says."""
        map, former = self.map, {was.group for was in self.map.was}
        groups = {id: g for id, g in map.groups.items() if map.shards_of(id) or id in former}
        self.map = with_factors(replace(map, groups=groups))
        for id, group in sorted(self.map.groups.items()):
            members = self._members(group)
            if more := len(members) - len(group.members):
                way, size = (len(group.members), len(members)), self._bytes(id) * (more > 0)
                self._tell("factor", way, group=id, bytes=size, copied=size * more)
                self._put(replace(group, members=members))

    def _members(self, group: Group) -> tuple[Member, ...]:
        members = sorted(group.members, key=lambda m: m.node != group.primary)[: group.factor]
        nodes = self.map.nodes
        while len(members) < group.factor:
            used = {member.node for member in members}
            spare = [n for id, n in nodes.items() if n.state is NodeState.UP and id not in used]
            if not spare:
                break
            zones, load = zones_of(used, nodes), replica_counts(self.map.groups.values())
            best = min(spare, key=lambda node: preference(node, zones, load))
            members.append(Member(best.id, best.incarnation))
        return tuple(members)


def _in_group(shard: Shard, group: str) -> Shard:
    return Shard(shard.id, shard.keyspace, shard.start, shard.end, group)
