"""The part of balance that takes time: it watches what lasts, splits shards, and merges small neighbours."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from bus_kv.protocol.ranges import PREFIX_BYTES
from bus_kv.protocol.shard_map import ShardState, settings_of
from coordinator.machine.group_count import spare_groups
from coordinator.machine.patience import Patience
from coordinator.machine.planners import is_at_rest, next_steps
from coordinator.machine.portion import may_split
from coordinator.machine.shares import strained_groups
from coordinator.machine.split import is_inside, next_name, with_merge, with_split
from coordinator.machine.steps import Split

if TYPE_CHECKING:
    from bus_kv.core.loads import Load
    from bus_kv.knobs import Knobs
    from bus_kv.protocol.shard_map import Settings, Shard, ShardMap
    from coordinator.machine.cluster_view import ClusterView

SPLITS_MAX = 4
"""At a time: the search for a middle reads the keys of the shard."""
MERGES_MAX = 32
"""In one change of the map."""
SMALL = 1 / 4
"""Of `split_mb` and `split_load`: neighbours with less together merge. The result is far from being split again."""
KEPT = 144
"""Times `tidy_after_s`, a day: so long a bound stays that was needed again right after a merge."""
RECORD_BYTES = 200
"""About what a record takes in the map, without names and bounds."""
_CHANGE = ("growth", "")


class Growth:
    def __init__(self, view: ClusterView, knobs: Knobs, max_payload_bytes: int) -> None:
        self._view, self._knobs = view, knobs
        self._map_bytes_max = max_payload_bytes // 2
        """The rest of the map's room is for operators."""
        self._asked: set[str] = set()
        """Shards whose primaries are looking for the middle."""
        self._splits: dict[str, tuple[Shard, bytes, bool]] = {}
        """What these have found, and whether by load. Like a merge, it is void once the record has changed."""
        self._merges: list[tuple[Shard, Shard]] = []

    def on_tick(self, map: ShardMap | None, now_ns: int) -> None:
        """About once a second. Without a map this coordinator does not lead."""
        view = self._view
        view.changes.pop(_CHANGE, None)
        if map is None:
            view.patience, self._splits, self._merges = Patience(), {}, []
        view.patience.on_tick(now_ns)
        if map is None or view.is_behind(map):
            return
        settings = settings_of(map, self._knobs)
        self._end_splits(map)
        self._watch_groups(map)
        view.has_room = _bytes_of(map) < self._map_bytes_max
        steps = next_steps(map, view)
        is_level = not steps and is_at_rest(map, view)
        view.level_version = map.map_version if is_level else None
        view.is_balancing &= not is_level
        loads = {
            id: load for id, s in map.shards.items()
            if s.state is ShardState.OK and not s.to and (load := view.loads.of_shard(s))
        }  # fmt: skip
        for step in [*steps, *self._outgrown(loads, map, settings)]:
            if isinstance(step, Split):
                self._ask_for_middle(map.shards[step.shard], step.by_load, map)
        small = self._small(loads, map, settings)
        self._merges = [] if steps else small[:MERGES_MAX]  # a planner may need these bounds
        heirs = [left.id for left, _ in self._merges]
        view.patience.bar("merge again", heirs, self._knobs.tidy_after_s)
        if self._splits or self._merges:
            view.changes[_CHANGE] = self._changed

    def _watch_groups(self, map: ShardMap) -> None:
        view, knobs = self._view, self._knobs
        # What was measured before a move says nothing about the time after it.
        busy = strained_groups(map, view) if is_at_rest(map, view) else []
        view.patience.observe("busy group", busy, knobs.split_load_s)
        view.patience.observe("spare group", spare_groups(map, view), knobs.tidy_after_s)

    def _outgrown(self, loads: dict[str, Load], map: ShardMap, settings: Settings) -> list[Split]:
        view, bytes_max, load_max = self._view, settings.split_mb << 20, settings.split_load
        hot = [id for id, load in loads.items() if 0 < load_max < (load.operations_s or 0)]
        view.patience.observe("hot shard", hot, self._knobs.split_load_s)
        splits = [Split(id) for id, load in loads.items() if 0 < bytes_max < load.bytes]
        splits += [Split(id, by_load=True) for id in view.patience.lasting("hot shard")]
        return [s for s in splits if may_split(map.shards[s.shard], s.by_load, view)]

    def _small(
        self, loads: dict[str, Load], map: ShardMap, settings: Settings
    ) -> list[tuple[Shard, Shard]]:
        """Neighbours in one group that an automatic split has parted, and that have long been small and quiet."""
        pairs = {
            right.id: (left, right)
            for group in sorted(map.groups) for left, right in pairwise(map.shards_of(group))
            if right.is_auto and (left.keyspace, left.end) == (right.keyspace, right.start)
            and self._view.patience.allows("merge", right.id)
            and _are_small(loads.get(left.id), loads.get(right.id), settings)
        }  # fmt: skip
        self._view.patience.observe("small shards", pairs, self._knobs.tidy_after_s)
        return [pairs[id] for id in self._view.patience.lasting("small shards")]

    def _ask_for_middle(self, shard: Shard, by_load: bool, map: ShardMap) -> None:
        begun = self._asked | self._splits.keys()
        if shard.id in begun or len(begun) >= SPLITS_MAX:
            return
        start, end = map.tokens_of(shard)
        question = {
            "type": "middle", "group": shard.group, "start": start, "end": end, "by_load": by_load,
        }  # fmt: skip
        self._asked.add(shard.id)
        then = partial(self._on_middle, shard, by_load)
        self._view.ask(map.groups[shard.group].primary, question, then)

    def _on_middle(self, shard: Shard, by_load: bool, told: dict[str, Any] | None) -> None:
        self._asked.discard(shard.id)
        at = bytes(told["key"][PREFIX_BYTES:]) if told and told["key"] else b""
        if is_inside(shard, at):
            self._splits[shard.id] = (shard, at, by_load)
            self._view.changes[_CHANGE] = self._changed
        else:
            # Planners do without this split meanwhile. A primary that has not answered may do so soon.
            pause_s = self._knobs.split_load_s * (2 if told else 1 / 6)
            self._view.patience.bar("split by load" if by_load else "split", [shard.id], pause_s)

    def _end_splits(self, map: ShardMap) -> None:
        patience, knobs = self._view.patience, self._knobs
        for id, (shard, at, by_load) in [*self._splits.items()]:
            if map.shards.get(id) == shard:
                continue
            del self._splits[id]
            right = map.shard_at(shard.keyspace, at) or shard
            if by_load:  # load that follows ascending keys is in one half again at once
                patience.bar("split by load", [id, right.id], 2 * knobs.split_load_s)
            if not patience.allows("merge again", id):
                patience.bar("merge", [right.id], KEPT * knobs.tidy_after_s)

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


def _are_small(left: Load | None, right: Load | None, settings: Settings) -> bool:
    if left is None or right is None or left.operations_s is None or right.operations_s is None:
        return False
    is_hot = 0 < SMALL * settings.split_load <= left.operations_s + right.operations_s
    return not is_hot and left.bytes + right.bytes < SMALL * (settings.split_mb << 20)


def _bytes_of(map: ShardMap) -> int:
    """An estimate from above. A bound is there twice, and may be escaped."""
    records = len(map.shards) + len(map.keyspaces) + len(map.was) + len(map.nodes)
    names = sum([2 * len(s.keyspace) + 3 * len(repr(s.start)) for s in map.shards.values()])
    return RECORD_BYTES * (records + 3 * len(map.groups)) + names
