"""Stores how far each node's log has come, so that a node can tell that its disk is an older copy (R16).

The ends come from heartbeats. They have a key of their own, because they change all the time and no client needs them.
A node compares its log with them when it starts (nodes/groups/amnesia.py), and reports no ends until then. So a report
may simply replace the stored end. A forged one lasts until the node's next heartbeat; if the node restarts before that,
it has amnesia without cause.
"""

from __future__ import annotations

from msgspec import to_builtins

from bus_kv.core.machine import StoreCas, Stored, StoreGet
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.amnesia import AMNESIA_FORMAT, ENDS_KEY, DiskEnds, stored_ends
from bus_kv.protocol.codec import EPOCH
from bus_kv.protocol.messages.heartbeat import Heartbeat
from bus_kv.protocol.shard_map import ShardMap
from coordinator.context import CoordinatorContext

PAUSE_NS = 100 * MILLISECOND_NS
"""The heartbeats of this time share one write."""


class LogEndRecorder:
    """Writes ENDS_KEY on the active coordinator. No decision of a coordinator depends on it."""

    def __init__(self, context: CoordinatorContext) -> None:
        self._context = context
        self._stored: dict[str, DiskEnds] = {}
        self._revision: int | None = None
        """None while the key has to be read."""

    def on_heartbeat(self, beat: Heartbeat, map: ShardMap) -> None:
        context = self._context
        if map.format >= AMNESIA_FORMAT and "ends" not in context.timers and self._differs(beat, map):
            context.timers.start("ends", context.now_ns + PAUSE_NS, self._write)

    def _differs(self, beat: Heartbeat, map: ShardMap) -> bool:
        merged = self._merged(beat, map)
        return beat.node in map.nodes and bool(merged.ends) and merged != self._stored.get(beat.node)

    def _merged(self, beat: Heartbeat, map: ShardMap) -> DiskEnds:
        """A node that reports no end at all has amnesia, or has not checked that yet. Its stored ends stay."""
        known, reports = self._stored.get(beat.node), [r for r in beat.groups if r.id in map.groups]
        stored = known.ends if known and known.incarnation == beat.incarnation else {}
        new = {
            r.id: end for r in reports if (end := r.durable) and max(end.promised, end.last[EPOCH]) <= map.last_epoch
        }
        kept = {r.id: stored[r.id] for r in reports if r.id in stored} if new else stored
        return DiskEnds(beat.incarnation, kept | new)

    def _write(self) -> None:
        """Read the key or write it, and go on until it has the ends of all heartbeats."""
        context, map, view = self._context, self._context.map, self._context.view
        if map is None or view.is_behind(map):
            return
        # The last heartbeat of a node that is down may be older than what another coordinator has stored.
        beats = [beat for id, beat in sorted(view.beats.items()) if id not in view.down and self._differs(beat, map)]
        if not beats:
            return
        if self._revision is None:
            context.ask_store(StoreGet(0, ENDS_KEY), self._on_stored)
        else:
            nodes = {id: ends for id, ends in self._stored.items() if id in map.nodes}
            nodes |= {beat.node: self._merged(beat, map) for beat in beats}
            context.ask_store(StoreCas(0, ENDS_KEY, self._revision, {"nodes": to_builtins(nodes)}), self._on_stored)
        self._revision = None
        context.timers.start("ends", context.now_ns + context.knobs.store_timeout_ms * MILLISECOND_NS, self._write)

    def _on_stored(self, stored: Stored) -> None:
        context = self._context
        if not stored.conflict:
            context.note_store(ENDS_KEY, stored.failure)
        if stored.failure is None:
            self._stored, self._revision = stored_ends(stored.document), stored.revision
            context.timers.start("ends", context.now_ns + PAUSE_NS, self._write)
