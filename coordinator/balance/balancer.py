"""Runs the planners, splits and merges shards automatically, and forecasts a rebalancing.

A planner is a pure function of the map and the view that returns steps. The first planner with any steps wins. Its
steps are recorded in the map as targets, so they survive a change of coordinator.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from copy import deepcopy
from dataclasses import replace
from itertools import pairwise

from bus_kv.core.loads import Loads, MeasuredLoad
from bus_kv.errors import ShardUnavailable
from bus_kv.protocol.admin_replies import RebalancePlan, RebalanceStep
from bus_kv.protocol.messages.base import Ask, Refused, bind
from bus_kv.protocol.messages.shards import FindMiddle, Middle
from bus_kv.protocol.ranges import PREFIX_BYTES
from bus_kv.protocol.settings import Settings
from bus_kv.protocol.shard_map import TARGET, Group, GroupState, Member, Shard, ShardMap, ShardState, settings_of
from coordinator.balance import nodes as node_planners
from coordinator.balance import shards as shard_planners
from coordinator.balance.nodes import AwaitSizes, Lead, MoveReplica, MoveShards, Split, Step, is_healthy
from coordinator.groups.roles import Roles, filled_up, next_epoch, nodes_of, reconfigured, with_group, with_record
from coordinator.shards.layout import is_inside, next_name, with_merge, with_split
from coordinator.shards.ranges import with_shards
from coordinator.view import ClusterView, Delays

DUTIES = (node_planners.drain, shard_planners.other_factor, node_planners.return_primaries)
"""Planners for what operators have asked for. They run even if the cluster is not at rest or `auto_balance` is off."""
PLANNERS = (
    # Adjust the number of groups before moving replicas, so that data is copied only once.
    shard_planners.missing_group,
    shard_planners.spare_group,
    node_planners.reach_primary_zone,
    node_planners.spread_over_zones,
    node_planners.even_replicas,
    shard_planners.even_group_bytes,
    node_planners.even_node_bytes,
    node_planners.even_primaries,
    node_planners.even_node_load,
    shard_planners.busy_primary,
    shard_planners.even_group_load,
)
SPLITS_MAX = 4
"""Limit of concurrent splits. Finding the middle reads the keys of the shard."""
MERGES_MAX = 32
"""Limit of merges per map change."""
SMALL = 1 / 4
"""Neighbours merge if together they stay below this fraction of `split_mb` and `split_load`."""
KEEP_BOUND_FACTOR = 144
"""A bound that was needed again right after a merge is kept this many times `tidy_after_s` (a day by default)."""
RECORD_BYTES = 200
"""Approximate size of a map record, excluding names and bounds."""
_CHANGE = ("growth", "")
STEPS_MAX = 500
WORK_MAX = 200_000
"""Limit of the records visited for one forecast, which blocks the coordinator."""
NAMED_MAX = 20
"""Limit of the shard ids listed in one step."""


def next_steps(map: ShardMap, view: ClusterView, *, duties_only: bool = False) -> list[Step]:
    """Return the steps of the first planner that has any."""
    is_enabled = view.settings.auto_balance or view.requests.rebalance
    is_free = is_enabled and not duties_only and is_at_rest(map, view)
    for planner in (*DUTIES, *PLANNERS) if is_free else DUTIES:
        if steps := planner(map, view):
            return steps
    return []


def is_at_rest(map: ShardMap, view: ClusterView) -> bool:
    """Return whether no change is in progress and no member is missing."""
    is_changing = any([g.move or g.reconcile or g.carries for g in map.groups.values()])
    return not (is_changing or map.changing or map.routes) and is_healthy(map, view)


def with_balance(map: ShardMap, view: ClusterView, nonce: Callable[[], str]) -> ShardMap:
    """Record the next steps in the map."""
    if view.memory.lost_groups:
        return map
    for step in next_steps(map, view, duties_only=view.work.balanced_version == map.map_version):
        map = with_step(step, map, view, nonce)
    return map


def with_step(step: Step, map: ShardMap, view: ClusterView, nonce: Callable[[], str]) -> ShardMap:
    match step:
        case MoveReplica(id, source, target):
            return with_record(replace(map.groups[id], move=(source, target)), map)
        case Lead(id, node):
            old = map.groups[id]
            roles = Roles(old.members, node, old.learners)
            return with_record(reconfigured(old, roles, next_epoch(map, view), nonce()), map)
        case MoveShards(ids, donor, recipient, primary):
            old, shards = map.groups[donor], [map.shards[id] for id in ids]
            if recipient not in map.groups:
                roles = Roles(old.members, primary or old.primary)
                factor = map.keyspaces[shards[0].keyspace].replication_factor
                map = with_group(recipient, roles, factor, map, view, nonce)
            return with_shards(shards, map, to=recipient)
    return map


# ---- automatic splits and merges ----


class AutoBalancer:
    def __init__(self, view: ClusterView, ask: Ask, max_payload_bytes: int) -> None:
        self._view, self._ask, self._knobs = view, ask, view.knobs
        self.max_payload_bytes = max_payload_bytes
        """Automatic splits stop when the map has half of this. The remaining room is reserved for operators."""
        self._asked: set[str] = set()
        """Shards with a `middle` query in flight."""
        self._splits: dict[str, tuple[Shard, bytes, bool]] = {}
        """Shard id -> (record, split key, by load). A split or merge is dropped if the record changes."""
        self._merges: list[tuple[Shard, Shard]] = []

    def on_tick(self, map: ShardMap | None, now_ns: int) -> None:
        """Update the delays and start splits and merges. Runs about once a second; `map` is None on a standby."""
        view = self._view
        view.requests.changes.pop(_CHANGE, None)
        if map is None:
            view.work.delays, self._splits, self._merges = Delays(), {}, []
        view.work.delays.on_tick(now_ns)
        if map is None or view.is_behind(map):
            return
        settings = settings_of(map, self._knobs)
        self._end_splits(map)
        # Load that was measured before a move does not predict the load after it.
        busy = shard_planners.overloaded_groups(map, view) if is_at_rest(map, view) else []
        view.work.delays.observe("busy group", busy, self._knobs.split_load_s)
        view.work.delays.observe("spare group", shard_planners.spare_groups(map, view), self._knobs.tidy_after_s)
        view.work.has_room = _bytes_of(map) < self.max_payload_bytes // 2
        steps = next_steps(map, view)
        is_balanced = not steps and is_at_rest(map, view)
        view.work.balanced_version = map.map_version if is_balanced else None
        view.requests.rebalance &= not is_balanced
        loads = {
            id: load
            for id, s in map.shards.items()
            if s.state is ShardState.OK and not s.to and (load := view.loads.of_shard(s))
        }
        for step in [*steps, *self._oversized(loads, map, settings)]:
            if isinstance(step, Split):
                self._ask_for_middle(map.shards[step.shard], step.by_load, map)
        small = self._small(loads, map, settings)
        self._merges = [] if steps else small[:MERGES_MAX]  # a planner may need these bounds
        survivors = [left.id for left, _ in self._merges]
        view.work.delays.block("merge again", survivors, self._knobs.tidy_after_s)
        if self._splits or self._merges:
            view.requests.changes[_CHANGE] = self._changed

    def _oversized(self, loads: dict[str, MeasuredLoad], map: ShardMap, settings: Settings) -> list[Split]:
        view, bytes_max, load_max = self._view, settings.split_mb << 20, settings.split_load
        hot = [id for id, load in loads.items() if 0 < load_max < (load.operations_s or 0)]
        view.work.delays.observe("hot shard", hot, self._knobs.split_load_s)
        splits = [Split(id) for id, load in loads.items() if 0 < bytes_max < load.bytes]
        splits += [Split(id, by_load=True) for id in view.work.delays.sustained("hot shard")]
        return [s for s in splits if shard_planners.may_split(map.shards[s.shard], s.by_load, view)]

    def _small(self, loads: dict[str, MeasuredLoad], map: ShardMap, settings: Settings) -> list[tuple[Shard, Shard]]:
        """Return the automatically split neighbours in one group that were small and idle for `tidy_after_s`."""
        pairs = {
            right.id: (left, right)
            for group in sorted(map.groups)
            for left, right in pairwise(map.shards_of(group))
            if right.is_auto
            and (left.keyspace, left.end) == (right.keyspace, right.start)
            and self._view.work.delays.allows("merge", right.id)
            and _are_small(loads.get(left.id), loads.get(right.id), settings)
        }
        self._view.work.delays.observe("small shards", pairs, self._knobs.tidy_after_s)
        return [pairs[id] for id in self._view.work.delays.sustained("small shards")]

    def _ask_for_middle(self, shard: Shard, by_load: bool, map: ShardMap) -> None:
        begun = self._asked | self._splits.keys()
        if shard.id in begun or len(begun) >= SPLITS_MAX:
            return
        self._asked.add(shard.id)
        request = FindMiddle(shard.group, *map.tokens_of(shard), by_load)
        self._ask(map.groups[shard.group].primary, request, bind(self._on_middle, shard, by_load))

    def _on_middle(self, shard: Shard, by_load: bool, reply: Middle | Refused) -> None:
        self._asked.discard(shard.id)
        at = reply.key[PREFIX_BYTES:] if isinstance(reply, Middle) and reply.key else b""
        if is_inside(shard, at):
            self._splits[shard.id] = (shard, at, by_load)
            self._view.requests.changes[_CHANGE] = self._changed
        else:
            # Let the planners work without this split for a while. Retry sooner if the primary did not reply.
            pause_s = self._knobs.split_load_s * (2 if isinstance(reply, Middle) else 1 / 6)
            self._view.work.delays.block("split by load" if by_load else "split", [shard.id], pause_s)

    def _end_splits(self, map: ShardMap) -> None:
        delays, knobs = self._view.work.delays, self._knobs
        for id, (shard, at, by_load) in [*self._splits.items()]:
            if map.shards.get(id) == shard:
                continue
            del self._splits[id]
            right = map.shard_at(shard.keyspace, at) or shard
            if by_load:  # with ascending keys, one half gets all the load again at once
                delays.block("split by load", [id, right.id], 2 * knobs.split_load_s)
            if not delays.allows("merge again", id):
                delays.block("merge", [right.id], KEEP_BOUND_FACTOR * knobs.tidy_after_s)

    def _changed(self, map: ShardMap, *_: object) -> ShardMap:
        for shard, at, _by_load in self._splits.values():
            name = next_name(shard.keyspace, map)[0]
            map = with_split(shard.id, at, map) if map.shards.get(shard.id) == shard else map
            if right := map.shards.get(name):
                map = replace(map, shards={**map.shards, name: replace(right, is_auto=True)})
        for left, right in self._merges:
            if (map.shards.get(left.id), map.shards.get(right.id)) == (left, right):
                map = with_merge(left.id, right.id, map)
        return map


def _are_small(left: MeasuredLoad | None, right: MeasuredLoad | None, settings: Settings) -> bool:
    if left is None or right is None or left.operations_s is None or right.operations_s is None:
        return False
    is_hot = 0 < SMALL * settings.split_load <= left.operations_s + right.operations_s
    return not is_hot and left.bytes + right.bytes < SMALL * (settings.split_mb << 20)


def _bytes_of(map: ShardMap) -> int:
    """Overestimate the size of the map. Each bound appears twice and may be escaped."""
    records = len(map.shards) + len(map.keyspaces) + len(map.was) + len(map.nodes)
    names = sum([2 * len(s.keyspace) + 3 * len(repr(s.start)) for s in map.shards.values()])
    return RECORD_BYTES * (records + 3 * len(map.groups)) + names


# ---- forecasts for the verb rebalance ----


def rebalance_plan(map: ShardMap, view: ClusterView, steps_max: int = STEPS_MAX) -> RebalancePlan:
    """Return the expected steps. Raises ShardUnavailable while members are missing, because nothing moves then."""
    forecast = Forecast(map, view)
    if not is_healthy(forecast.map, forecast.view):
        raise ShardUnavailable("groups are moved only while all their members are up: see `bus-kv status`")
    while steps := next_steps(forecast.map, forecast.view):
        if len(forecast.steps) >= steps_max or forecast.work > WORK_MAX:
            break
        for step in steps:
            forecast.take(step)
        if isinstance(steps[0], AwaitSizes):
            break
    taken = forecast.steps
    return RebalancePlan(taken, sum([s.bytes for s in taken]), sum([s.copied for s in taken]), more=bool(steps))


class _ForecastLoads(Loads):
    """A copy of the loads that the forecast updates as it moves and splits shards."""

    def __init__(self, real: Loads, map: ShardMap) -> None:
        self.groups = {id: load for id in map.groups if (load := real.of(id))}
        self.shards = {id: load for id, s in map.shards.items() if (load := real.of_shard(s))}
        self.late = {id for id in map.groups if map.shards_of(id) and not real.current(id, map)}

    def of(self, group: str) -> MeasuredLoad | None:
        return self.groups.get(group)

    def current(self, group: str, map: ShardMap) -> MeasuredLoad | None:
        del map
        return None if group in self.late else self.of(group)

    def of_shard(self, shard: Shard) -> MeasuredLoad | None:
        return self.shards.get(shard.id)

    def sum_of(self, shards: Iterable[str]) -> MeasuredLoad:
        loads = [self.shards[id] for id in shards if id in self.shards]
        rate = sum([load.operations_s or 0 for load in loads])
        return MeasuredLoad(sum([load.keys for load in loads]), sum([load.bytes for load in loads]), rate)


class Forecast:
    """A model of the cluster in which every step completes at once."""

    def __init__(self, map: ShardMap, view: ClusterView) -> None:
        self._loads = _ForecastLoads(view.loads, map)
        requests = replace(view.requests, rebalance=True)
        work = replace(view.work, delays=deepcopy(view.work.delays), is_forecast=True)
        self.view = replace(view, on_probation=set(), loads=self._loads, requests=requests, work=work)
        self.steps: list[RebalanceStep] = []
        self.work = 0
        kept = {id: s for id, s in map.shards.items() if s.state is not ShardState.DELETED}
        served = {s.id: _in_group(s, s.group) for s in map.changing if s.id in kept}
        self.map = replace(map, shards=kept | served)
        for id, group in sorted(map.groups.items()):
            self._finish(group)
            routes: dict[str, list[str]] = {}
            for shard in map.shards_of(id):
                if shard.id in kept and (shard.to or shard.taker):
                    routes.setdefault(shard.to or shard.taker, []).append(shard.id)
            for recipient, ids in routes.items():
                self._move_shards(MoveShards(tuple(ids), id, recipient))
        self._normalize()

    def take(self, step: Step) -> None:
        self.work += len(self.map.nodes) + len(self.map.groups) + len(self.map.shards) // 20
        match step:
            case MoveReplica(id, source, target):
                self._finish(replace(self.map.groups[id], move=(source, target)))
            case Lead(id, node):
                self.steps.append(RebalanceStep("primary", self.map.groups[id].primary, node, group=id))
                self.map = with_record(replace(self.map.groups[id], primary=node), self.map)
            case MoveShards():
                self._move_shards(step)
                self._normalize()
            case Split(id, by_load):
                self._split(self.map.shards[id], by_load)
            case AwaitSizes(id):
                self.steps.append(RebalanceStep("count", group=id))

    def _put_shards(self, shards: list[Shard]) -> None:
        self.map = replace(self.map, shards=self.map.shards | {s.id: s for s in shards})
        self.work += len(self.map.shards)

    def _finish(self, group: Group) -> None:
        members, primary = (*group.members, *group.learners), group.primary
        if group.move is not None and group.move[TARGET] in self.map.nodes:
            (source, target), size = group.move, shard_planners.bytes_in(group, self.view)
            self.steps.append(RebalanceStep("replica", source, target, size, size, group=group.id))
            new = Member(target, self.map.nodes[target].incarnation)
            members = (*(m for m in members if m.node not in group.move), new)
            primary = target if primary == source else primary
        done = replace(group, members=members, primary=primary, learners=(), move=None)
        self.map = with_record(replace(done, state=GroupState.ACTIVE, reconcile="", carries=None), self.map)

    def _move_shards(self, step: MoveShards) -> None:
        ids, donor, loads = step.shards, self.map.groups[step.donor], self._loads
        if step.recipient not in self.map.groups:
            self.map = with_step(step, self.map, self.view, str)
            self._finish(self.map.groups[step.recipient])
            self.steps.append(RebalanceStep("group", group=step.recipient, members=[m.node for m in donor.members]))
        size, new = loads.sum_of(ids).bytes, nodes_of(self.map.groups[step.recipient]) - nodes_of(donor)
        named, copied = [*ids[:NAMED_MAX]], size * len(new)
        self.steps.append(RebalanceStep("shards", donor.id, step.recipient, size, copied, shards=named, count=len(ids)))
        self._put_shards([_in_group(self.map.shards[id], step.recipient) for id in ids])
        for id in (donor.id, step.recipient):
            loads.groups[id] = loads.sum_of([shard.id for shard in self.map.shards_of(id)])
        if donor.id in loads.late:
            loads.late.add(step.recipient)
        # CPU use after the move cannot be predicted.
        self.view.work.delays.observe("busy group", (), 0)

    def _split(self, shard: Shard, by_load: bool) -> None:
        """Split into equal halves. The key is unknown, so both keep the bounds; planners need only their order."""
        self.steps.append(RebalanceStep("split", shard=shard.id))
        (name, number), whole = next_name(shard.keyspace, self.map), self._loads.shards[shard.id]
        rate = whole.operations_s and whole.operations_s / 2
        half = self._loads.shards[name] = MeasuredLoad(whole.keys // 2, whole.bytes // 2, rate)
        self._loads.shards[shard.id] = MeasuredLoad(whole.keys - half.keys, whole.bytes - half.bytes, rate)
        self._put_shards([replace(shard, id=name)])
        self.map = replace(self.map, last_epoch=number)
        if by_load:
            self.view.work.delays.block("split by load", [shard.id, name], 1)

    def _normalize(self) -> None:
        """Remove unused groups, and resize the others to their replication factor."""
        map, former = self.map, {was.group for was in self.map.was}
        groups = {id: g for id, g in map.groups.items() if map.shards_of(id) or id in former}
        self.map = shard_planners.with_factors(replace(map, groups=groups))
        for id, group in sorted(self.map.groups.items()):
            kept = sorted(group.members, key=lambda m: m.node != group.primary)[: group.factor]
            members = filled_up(kept, group.factor, self.map)
            if more := len(members) - len(group.members):
                size = shard_planners.bytes_in(group, self.view) * (more > 0)
                self.steps.append(
                    RebalanceStep("factor", len(group.members), len(members), size, size * more, group=id)
                )
                self.map = with_record(replace(group, members=members), self.map)


def _in_group(shard: Shard, group: str) -> Shard:
    return Shard(shard.id, shard.keyspace, shard.start, shard.end, group)
