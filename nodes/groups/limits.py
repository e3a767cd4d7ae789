"""Follows the limits of the keyspaces in the map: default TTLs, quotas and history (nodes/kv/DESIGN.md, "Limits")."""

from __future__ import annotations

from collections.abc import Callable

from bus_kv.core.loads import Loads
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.codec import SEQ
from bus_kv.protocol.shard_map import Keyspace
from nodes.context import Context, TimedComponent
from nodes.kv.limits import WriteLimits
from nodes.replica import Replicas

TICK_NS = 500 * MILLISECOND_NS
DRIFT_SHARE = 100
"""A node reports early when its part of a keyspace has changed by this fraction of the quota."""
IDLE_MS_MAX = 30_000
"""History ages by log time. So a group whose keyspace has its own `history_s` logs an entry at least this often."""


class Limits(TimedComponent):
    """Gives the stores their `WriteLimits`. It has a timer only while a keyspace has a quota or its own history."""

    def __init__(self, node: Context, replicas: Replicas, loads: Loads, beat: Callable[[], None]) -> None:
        super().__init__(node)
        self._replicas, self._loads = replicas, loads
        self._beat = beat
        self.sizes: dict[tuple[str, int], int] = {}
        """The bytes of each keyspace with a quota, by name and identity."""

    def _tick(self) -> None:
        self.update()
        self._report_drift()
        self._age_history()

    def update(self) -> None:
        """Derive the limits from the map and the latest heartbeats."""
        node, keyspaces = self._node, self._node.map.keyspaces
        before, self.sizes, exceeded = self.sizes, {}, {}
        for name, keyspace in keyspaces.items():
            if keyspace.quota_bytes is None:
                continue
            reported = [*self._reported(name).values()]
            size = sum(reported)
            if len(reported) < len(node.map.ordered(name)):  # a split or a move must not lift the quota
                size = max(size, before.get((name, keyspace.identity), 0))
            self.sizes[name, keyspace.identity] = size
            if size > keyspace.quota_bytes:
                exceeded[keyspace.prefix] = (
                    f"keyspace {name} has {size:,} bytes, and its quota is {keyspace.quota_bytes:,}: "
                    "delete keys, or raise quota_bytes with bus-kv config set"
                )
        with_quota = {each.group for name, _ in self.sizes for each in node.map.group_ranges(name)}
        for replica in self._replicas.values():  # also the followers, because each may become the primary
            replica.store.table.counts_overwrites = replica.id in with_quota
        ttls_ms = {k.prefix: k.default_ttl_ms for k in keyspaces.values() if k.default_ttl_ms}
        self._replicas.set_write_limits(WriteLimits(ttls_ms, exceeded) if ttls_ms or exceeded else None)
        if self.sizes or any(keyspace.history_s is not None for keyspace in keyspaces.values()):
            self.timers.start_once("tick", node.now_ns + TICK_NS, self._tick)

    def _reported(self, keyspace: str) -> dict[str, int]:
        """Return the bytes by shard. During a handoff both groups or neither may count the rows, so none does."""
        map, loads = self._node.map, self._loads
        return {
            shard.id: load.bytes
            for shard in map.ordered(keyspace)
            if shard.group not in map.moving and (load := loads.of_shard(shard))
        }

    def _report_drift(self) -> None:
        """Send a heartbeat early if the sizes of this node's primaries matter to a quota."""
        map = self._node.map
        led = [r for r in self._replicas.values() if self.sizes and r.log.is_active and r.id not in map.moving]
        counted = {r.id: sizes for r in led if (sizes := r.shard_sizes.report(map)) is not None}
        for (name, _), size in self.sizes.items() if counted else ():
            quota, reported = map.keyspaces[name].quota_bytes or 0, self._reported(name)
            drift = sum(
                counted[shard.group].get(shard.id, (0, 0, 0))[1] - reported.get(shard.id, 0)
                for shard in map.ordered(name)
                if shard.group in counted
            )
            if abs(drift) * DRIFT_SHARE >= quota or (size + drift > quota) != (size > quota):
                self._beat()

    def _age_history(self) -> None:
        """Let history age in groups without writes, and drop it from the buffers of watches."""
        map = self._node.map
        for name in [name for name, keyspace in map.keyspaces.items() if keyspace.history_s is not None]:
            keep_ms = self._keep_ms(map.keyspaces[name])
            for group in dict.fromkeys([each.group for each in map.group_ranges(name)]):
                if (replica := self._replicas.get(group)) is None:
                    continue
                log = replica.log
                replica.store.recent.drop_before(log.time_ms - keep_ms)
                due_ms = log.clock_ms - min(keep_ms, IDLE_MS_MAX)
                if log.is_active and log.time_ms < due_ms and log.commit_seq == log.last[SEQ]:
                    self._replicas.use(group).log.advance_time(log.clock_ms)

    def history_ms(self) -> dict[bytes, int]:
        """Return the keyspaces' own retention times, by prefix. Any thread may call this: a map is immutable."""
        return {k.prefix: self._keep_ms(k) for k in self._node.map.keyspaces.values() if k.history_s is not None}

    def _keep_ms(self, keyspace: Keyspace) -> int:
        return int(1000 * max(keyspace.history_s or 0, self._node.knobs.history_s_min))
