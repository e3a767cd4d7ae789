"""Observes handoffs and learners through map events. A handoff is too short to observe by polling."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from time import monotonic_ns
from typing import TYPE_CHECKING, Any

from bus_kv.protocol.codec import decode_body
from bus_kv.subjects import Subjects

if TYPE_CHECKING:
    from bus_kv.runtime.nats_bus import NatsBus


@dataclass(slots=True)
class SeenHandoff:
    began_ns: int
    bounds: dict[str, tuple[bytes, bytes | None]] = field(default_factory=dict)
    """Shard id -> (start, end)."""
    ended_ns: int | None = None

    def has(self, key: bytes) -> bool:
        return any(a <= key and (z is None or key < z) for a, z in self.bounds.values())


class MapEvents:
    def __init__(self) -> None:
        self.handoffs: dict[int, SeenHandoff] = {}
        """The handoffs by their number."""
        self.learners: set[tuple[str, str]] = set()
        """(group, node) of every learner seen. Only a learner copies data from another node."""
        self._moving: dict[str, SeenHandoff] = {}
        self._begun = asyncio.Event()

    async def listen(self, bus: NatsBus, root: str) -> None:
        def on_message(message: Any) -> None:
            self.take(decode_body(message.data)[1], monotonic_ns())

        bus.subscribe(Subjects(root).map_event, on_message)

    def take(self, delta: dict[str, Any], now_ns: int) -> None:
        self.learners |= {(g["id"], node) for g in delta["groups"] for node in g["learners"]}
        for id in [*delta["removed"], *(shard["id"] for shard in delta["shards"])]:
            if id in self._moving:
                self._moving.pop(id).ended_ns = now_ns
        for shard in delta["shards"]:
            if number := shard.get("number"):
                seen = self.handoffs.setdefault(number, SeenHandoff(now_ns))
                seen.bounds[shard["id"]], seen.ended_ns = (shard["start"], shard["end"]), None
                self._moving[shard["id"]] = seen
                self._begun.set()

    async def next_handoff(self) -> None:
        """Wait until the next handoff begins."""
        self._begun.clear()
        await self._begun.wait()
