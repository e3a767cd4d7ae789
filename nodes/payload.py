"""Compares the max_payload of this node with that of the other processes.

NATS limits what a connection sends, and each server, account and user may have its own limit. What one node accepts,
every other node must be able to send. So a node works with the smallest limit of all nodes that are not down.
"""

from __future__ import annotations

from collections.abc import Mapping

from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.batch import MAX_PAYLOAD_BYTES_MIN
from bus_kv.protocol.messages.heartbeat import CoordinatorBeat, Heartbeat
from bus_kv.protocol.shard_map import NodeState, ShardMap
from bus_kv.protocol.status import PAYLOAD_REASON

OVERSIZED_SHOWN_NS = 60 * SECOND_NS
COORDINATOR_SILENCE_NS = 5 * SECOND_NS
COORDINATORS_MAX = 16
NAMED_MAX = 5


class PayloadLimits:
    def __init__(self, own_bytes: int) -> None:
        self.own_bytes = own_bytes
        self._coordinators: dict[str, tuple[int, int]] = {}
        """Coordinator -> (time of its last heartbeat, its limit), oldest first."""
        self._oversized = 0, 0
        """(time, size) of the latest request that exceeded this node's limit."""

    def smallest_bytes(self, peers: Mapping[str, Heartbeat], map: ShardMap) -> int:
        others = [
            beat.max_payload
            for id, beat in peers.items()
            if beat.max_payload and id in map.nodes and map.nodes[id].state is not NodeState.DOWN
        ]
        # One misconfigured node must not stop the others.
        return min(self.own_bytes, max(min(others, default=self.own_bytes), MAX_PAYLOAD_BYTES_MIN))

    def oversized_bytes(self, now_ns: int) -> int:
        at_ns, size = self._oversized
        return size if now_ns - at_ns < OVERSIZED_SHOWN_NS and size > self.own_bytes else 0

    def on_oversized(self, size: int, now_ns: int) -> None:
        self._oversized = now_ns, size

    def on_coordinator(self, beat: CoordinatorBeat, now_ns: int) -> None:
        self._coordinators.pop(beat.coordinator, None)
        if not beat.leaving:
            self._coordinators[beat.coordinator] = now_ns, beat.max_payload
        if len(self._coordinators) > COORDINATORS_MAX:
            del self._coordinators[next(iter(self._coordinators))]

    def reasons(self, beats: Mapping[str, Heartbeat], now_ns: int) -> list[str]:
        """Return the mismatches for `health`. `beats` is the result of a heartbeat poll."""
        limits = [(beat.max_payload, id) for id, beat in beats.items()] + [
            (limit, id) for id, (at_ns, limit) in self._coordinators.items() if now_ns - at_ns < COORDINATOR_SILENCE_NS
        ]
        ids: dict[int, list[str]] = {}
        for limit, id in sorted(limits):
            if limit:
                ids.setdefault(limit, []).append(id)
        listed = "; ".join(
            f"{limit} bytes at {', '.join(own[:NAMED_MAX])}{' …' * (len(own) > NAMED_MAX)}"
            for limit, own in ids.items()
        )
        reasons = [f"{PAYLOAD_REASON} differs: {listed}"] if len(ids) > 1 else []
        if ids and min(ids) < MAX_PAYLOAD_BYTES_MIN:
            reasons.append(f"{PAYLOAD_REASON} is below {MAX_PAYLOAD_BYTES_MIN} bytes: {listed}")
        oversized = [
            f"{PAYLOAD_REASON} of a client is larger than that of node {id}: it sent {beat.oversized_bytes} bytes"
            for id, beat in sorted(beats.items())
            if beat.oversized_bytes
        ]
        return reasons + oversized[:1]
