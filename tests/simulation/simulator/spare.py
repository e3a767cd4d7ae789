"""In some runs an extra keyspace is created and deleted under writes, with varying policies and groups."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.protocol.codec import encode_json
from tests.simulation.simulator.world import MILLISECOND_NS

if TYPE_CHECKING:
    from tests.simulation.simulator.cluster import Cluster

NAME = "spare"
SHARE = 0.3
"""Fraction of runs with the extra keyspace."""
LAYOUTS: tuple[dict[str, Any], ...] = ({}, {"policy": "hash", "shards": 3}, {"group": "g4"})


class Spare:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._random = cluster, cluster.world.random(NAME)
        self._writes = 0
        self.has_ended = self._random.random() >= SHARE

    def begin(self) -> None:
        if self.has_ended:
            return
        self._act()
        pause_ns = self._random.randint(1, 100) * MILLISECOND_NS // self._cluster.shape.haste
        self._cluster.world.after(pause_ns, self.begin)

    def _act(self) -> None:
        subjects, act = self._cluster.subjects, self._random.random()
        if act < 0.05:
            self._send(subjects.admin("delete_keyspace"), force=True)
        elif act < 0.3:
            self._send(subjects.admin("create_keyspace"), **self._random.choice(LAYOUTS))
        else:
            self._writes += 1
            key = f"k{self._random.randint(1, 5)}"
            self._send(subjects.verb("put"), key=key, value=f"{NAME}{self._writes}")

    def _send(self, subject: str, **fields: Any) -> None:
        process = self._random.choice(self._cluster.nodes)
        body = encode_json({"keyspace": NAME, **fields})
        self._cluster.bus.publish(process, subject, body, f"_INBOX.{process.name}.0.0")
