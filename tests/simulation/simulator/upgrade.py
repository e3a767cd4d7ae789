"""In a run that starts in the older format, an operator finishes the upgrade at a random time."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from bus_kv.protocol.format import FORMAT
from tests.simulation.simulator.world import SECOND_NS, Violation

if TYPE_CHECKING:
    from tests.simulation.simulator.cluster import Cluster


class Upgrade:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._random = cluster, cluster.world.random("upgrade")
        if cluster.shape.knobs.starts_in_oldest_format:
            cluster.world.after(self._random.randint(0, cluster.shape.safety_ns), self._finish)

    @property
    def _format(self) -> int:
        """The format in the store; 0 while the store has lost the map."""
        return int(json.loads(self._cluster.store.text("map") or "{}").get("format", 0))

    def _finish(self) -> None:
        """Repeat the request until it has taken effect, because a fault may lose it."""
        cluster = self._cluster
        if self._format < FORMAT:
            cluster.order(self._random.choice(cluster.nodes), "upgrade", finish=True)
            cluster.world.after(SECOND_NS // cluster.shape.haste, self._finish)

    def complete(self, end_ns: int) -> None:
        """Wait for the new format after healing."""
        cluster = self._cluster
        if cluster.shape.knobs.starts_in_oldest_format:
            self._finish()  # the store may have lost the change
            cluster.world.poll_until(end_ns, lambda: self._format == FORMAT)
            if self._format < FORMAT:
                raise Violation("liveness: the upgrade does not finish after healing")
