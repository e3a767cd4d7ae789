"""Shards that have outgrown the cluster's settings `split_mb` and `split_load`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bus_kv.knobs import SECOND_NS

if TYPE_CHECKING:
    from bus_kv.protocol.shard_map import Settings, ShardMap
    from coordinator.machine.cluster_view import ClusterView


class Growth:
    def __init__(self, view: ClusterView, patience_s: float) -> None:
        """A shard is split when it has had too much load for `patience_s`."""
        self._view, self._patience_ns = view, int(patience_s * SECOND_NS)
        self._busy_ns: dict[str, int] = {}
        """Since when shards have had too much load. After a split that begins anew, and later by `patience_s`."""

    def outgrown(
        self, map: ShardMap | None, settings: Settings, now_ns: int
    ) -> list[tuple[str, bool]]:
        """The shards to split now; True: for their load."""
        shards = (
            map.shards if map is not None and (settings.split_mb or settings.split_load) else {}
        )
        loads = [
            (id, load) for id, shard in shards.items() if (load := self._view.loads.of_shard(shard))
        ]
        free = {id for id, _ in loads if ("split", id) not in self._view.changes}
        bytes_max, load_max = settings.split_mb << 20, settings.split_load
        large = [id for id, ld in loads if bytes_max and ld.bytes > bytes_max and ld.keys > 1]
        busy = [id for id, ld in loads if load_max and (ld.operations_s or 0) > load_max]
        self._busy_ns = {id: self._busy_ns.get(id, now_ns) for id in busy}
        due = [id for id, ns in self._busy_ns.items() if now_ns - ns >= self._patience_ns]
        for id in free.intersection(due):
            self._busy_ns[id] = now_ns + self._patience_ns
        wanted = [(id, False) for id in large] + [(id, True) for id in due if id not in large]
        return [(id, by_load) for id, by_load in wanted if id in free]
