"""The size and request rate of each group and shard, derived from the heartbeats of the primaries."""

from __future__ import annotations

from dataclasses import dataclass, replace

from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.messages.heartbeat import Heartbeat, Run
from bus_kv.protocol.shard_map import Shard, ShardMap

MEASURED_SHARE = 0.4
"""The fraction of the window that must be measured before a rate is reported."""


@dataclass(slots=True)
class MeasuredLoad:
    keys: int = 0
    bytes: int = 0
    operations_s: float | None = None
    """A moving average, or None until measured. After a failover, the old rate is kept until the new one is known."""
    counter: tuple[Run, int] | None = None
    """The process and epoch that `count` belongs to."""
    count: int = 0
    """The operations counted up to `at_ns`."""
    at_ns: int = 0
    operations: float = 0
    """Exponentially decayed sum of operations. `seconds` decays at the same rate."""
    seconds: float = 0


class Loads:
    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._by_group: dict[str, MeasuredLoad] = {}
        self._by_shard: dict[str, dict[str, MeasuredLoad]] = {}
        """Group -> shard -> load. The empty id stands for all shards that the primary has not reported."""
        self._shards: dict[str, dict[str, Shard]] = {}
        """Group -> its shards in the map at the time of the last report."""
        self._created: dict[str, int] = {}

    def of(self, group: str) -> MeasuredLoad | None:
        """Return a group's load, or None until its primary has reported."""
        return self._by_group.get(group)

    def current(self, group: str, map: ShardMap) -> MeasuredLoad | None:
        """Return a group's load, or None until its primary has counted the shards that it has in this map."""
        reported = self._shards.get(group)
        is_current = reported is not None and [*reported.values()] == map.shards_of(group)
        return self.of(group) if is_current else None

    def of_shard(self, shard: Shard) -> MeasuredLoad | None:
        """Return a shard's load, or None until the primary has counted it with its current bounds."""
        if not _is_same(self._shards.get(shard.group, {}).get(shard.id), shard):
            return None
        loads = self._by_shard[shard.group]
        return loads.get(shard.id, loads[""])

    def on_heartbeat(self, beat: Heartbeat, map: ShardMap, now_ns: int) -> None:
        for report in beat.groups:
            group = map.groups.get(report.id)
            if group and group.primary == beat.node and report.status == "active" and report.epoch == group.epoch:
                if self._created.get(group.id) != group.created:
                    self._forget(group.id)  # a deleted group had the same id
                    self._created[group.id] = group.created
                load = self._by_group.setdefault(group.id, MeasuredLoad())
                counter = beat.run, report.epoch
                self._record(load, (report.keys, report.bytes, report.operations), counter, now_ns)
                if report.shards is not None and beat.map_version >= map.map_version:
                    self._reset_changed(group.id, map)
                    self._record_shards(group.id, report.shards, counter, now_ns)
        if len(self._by_group) > len(map.groups):
            for id in [id for id in self._by_group if id not in map.groups]:
                self._forget(id)

    def _forget(self, group: str) -> None:
        for known in (self._by_group, self._by_shard, self._shards, self._created):
            known.pop(group, None)

    def _reset_changed(self, group: str, map: ShardMap) -> None:
        """Reset the loads of the shards that have new bounds or came from another group."""
        if self.current(group, map) is not None:
            return
        before, loads = self._shards.get(group, {}), self._by_shard.setdefault(group, {"": MeasuredLoad()})
        now = self._shards[group] = {shard.id: shard for shard in map.shards_of(group)}
        loads |= {id: MeasuredLoad() for id, shard in now.items() if not _is_same(before.get(id), shard)}

    def _record_shards(
        self, group: str, reported: dict[str, tuple[int, int, int]], counter: tuple[Run, int], now_ns: int
    ) -> None:
        before = self._by_shard[group]
        loads = self._by_shard[group] = {id: before.get(id) or replace(before[""]) for id in ("", *reported)}
        for id, load in loads.items():
            self._record(load, reported.get(id, (0, 0, 0)), counter, now_ns)

    def _record(
        self, load: MeasuredLoad, reported: tuple[int, int, int], counter: tuple[Run, int], now_ns: int
    ) -> None:
        load.keys, load.bytes, count = reported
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


def _is_same(reported: Shard | None, shard: Shard) -> bool:
    return reported is not None and (reported.start, reported.end) == (shard.start, shard.end)
