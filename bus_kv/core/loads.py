"""How much each group and each shard has and does: what the heartbeats of its primary tell."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from bus_kv.knobs import SECOND_NS

if TYPE_CHECKING:
    from bus_kv.protocol.messages import Heartbeat, ReplicaReport, Run
    from bus_kv.protocol.shard_map import Group, Shard, ShardMap

MEASURED_SHARE = 0.4
"""Of the window: an average over less time is not told."""


@dataclass(slots=True)
class Load:
    keys: int = 0
    bytes: int = 0
    operations_s: float | None = None
    """A moving average; None until it is known. It outlasts a change of the primary until that one's is known."""
    counter: tuple[Run, int] | None = None
    """The process that counts, and the epoch."""
    count: int = 0
    """What it has counted until `at_ns`."""
    at_ns: int = 0
    operations: float = 0
    """In the window: the older they are, the less they count. So do its seconds."""
    seconds: float = 0


class Loads:
    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._by_group: dict[str, Load] = {}
        self._by_shard: dict[str, dict[str, Load]] = {}
        """By group. The empty id stands for all shards that its primary has never told of."""
        self._shards: dict[str, dict[str, Shard]] = {}
        """By group: its shards in the map when these were told."""
        self._created: dict[str, int] = {}

    def of(self, group: str) -> Load | None:
        """None until its primary has been heard."""
        return self._by_group.get(group)

    def current(self, group: str, map: ShardMap) -> Load | None:
        """None until its primary has counted the shards that this map gives it."""
        told = self._shards.get(group)
        is_current = told is not None and [*told.values()] == map.shards_of(group)
        return self.of(group) if is_current else None

    def of_shard(self, shard: Shard) -> Load | None:
        """None until the primary has counted it with its present bounds."""
        if not _is_same(self._shards.get(shard.group, {}).get(shard.id), shard):
            return None
        loads = self._by_shard[shard.group]
        return loads.get(shard.id, loads[""])

    def on_heartbeat(self, beat: Heartbeat, map: ShardMap, now_ns: int) -> None:
        for report in beat.groups:
            group = map.groups.get(report.id)
            if group is not None and _leads(beat, report, group):
                if self._created.get(group.id) != group.created:
                    self._forget(group.id)  # a deleted one had the same id
                    self._created[group.id] = group.created
                load, counter = (
                    self._by_group.setdefault(group.id, Load()),
                    (beat.run, report.epoch),
                )
                self._take(load, (report.keys, report.bytes, report.operations), counter, now_ns)
                if report.shards is not None and beat.map_version >= map.map_version:
                    self._follow(group.id, map)
                    self._take_shards(group.id, report.shards, counter, now_ns)
        if len(self._by_group) > len(map.groups):
            for id in [id for id in self._by_group if id not in map.groups]:
                self._forget(id)

    def _forget(self, group: str) -> None:
        for known in (self._by_group, self._by_shard, self._shards, self._created):
            known.pop(group, None)

    def _follow(self, group: str, map: ShardMap) -> None:
        """A shard with other bounds, or from another group, is measured anew."""
        if self.current(group, map) is not None:
            return
        before, loads = self._shards.get(group, {}), self._by_shard.setdefault(group, {"": Load()})
        now = self._shards[group] = {shard.id: shard for shard in map.shards_of(group)}
        loads |= {id: Load() for id, shard in now.items() if not _is_same(before.get(id), shard)}

    def _take_shards(
        self,
        group: str,
        told: dict[str, tuple[int, int, int]],
        counter: tuple[Run, int],
        now_ns: int,
    ) -> None:
        before = self._by_shard[group]
        loads = self._by_shard[group] = {
            id: before.get(id) or replace(before[""]) for id in ("", *told)
        }
        for id, load in loads.items():
            self._take(load, told.get(id, (0, 0, 0)), counter, now_ns)

    def _take(
        self, load: Load, told: tuple[int, int, int], counter: tuple[Run, int], now_ns: int
    ) -> None:
        load.keys, load.bytes, count = told
        if load.counter == counter and load.count <= count:
            passed_s = (now_ns - load.at_ns) / SECOND_NS
            kept = self._window_s / (self._window_s + passed_s)
            load.operations = load.operations * kept + count - load.count
            load.seconds = load.seconds * kept + passed_s
            if load.seconds >= self._window_s * MEASURED_SHARE:
                load.operations_s = load.operations / load.seconds
        else:
            load.operations = load.seconds = 0
        load.counter, load.count, load.at_ns = counter, count, now_ns


def _is_same(told: Shard | None, shard: Shard) -> bool:
    return told is not None and (told.start, told.end) == (shard.start, shard.end)


def _leads(beat: Heartbeat, report: ReplicaReport, group: Group) -> bool:
    is_active = report.status == "active" and report.epoch == group.epoch
    return is_active and group.primary == beat.node
