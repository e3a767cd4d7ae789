"""Nodes that do not answer: primaries without keepalives, backups that acknowledge none, and suspicions that other
processes publish.

Suspicions make a failover faster, and `stats` shows them. A coordinator decides whether a node is down.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import Publish
from bus_kv.errors import MalformedRequest
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.codec import encode_json
from bus_kv.protocol.messages import decode_suspicion
from nodes.replication.status import Status
from nodes.server.context import TimedPart

if TYPE_CHECKING:
    from bus_kv.core.machine import Received
    from bus_kv.protocol.messages import Heartbeat, Suspicion
    from nodes.server.context import Context

KEEPALIVES = 3
"""So many of them are missed, or not acknowledged, before a node is suspected."""
NO_KEEPALIVE = "its backups get no keepalives"
NO_ANSWER = "its primaries get no acknowledgements"
SHOWN_MS = 30_000
"""A suspicion is shown for so long after its last report."""


class Suspicions(TimedPart):
    def __init__(self, node: Context) -> None:
        super().__init__(node)
        self._told: dict[str, tuple[int, Suspicion]] = {}
        """Node -> time and content of the last report that it does not answer."""

    def _event(self, node: str, group: str, reason: str) -> Publish:
        config = self._node.config
        said = {"node": node, "group": group, "by": config.id, "reason": reason}
        return Publish(config.subjects.suspect_event(node), encode_json(said))

    def start(self) -> None:
        self._timers.start("listen", self._node.now_ns + SECOND_NS)

    def on_deadline(self, now_ns: int) -> None:
        if self._timers.pop_due(now_ns):
            for said in self.listen():
                self._node.add_effect(said)
            self.start()

    def listen(self) -> list[Publish]:
        """Suspect primaries that have sent no backup here a keepalive for too long: perhaps no client asks them. And
        backups of the own primaries: nobody else asks these."""
        node = self._node
        patience_ns = KEEPALIVES * node.knobs.keepalive_idle_ms * MILLISECOND_NS
        silent: dict[str, tuple[str, str]] = {}
        heard: set[str] = set()
        for replica in node.replicas.values():
            progress = replica.log.progress if replica.log.is_active else None
            for backup, answered_ns in progress.answered() if progress else ():
                if node.now_ns - answered_ns < patience_ns:
                    heard.add(backup)
                else:
                    silent.setdefault(backup, (replica.id, NO_ANSWER))
            primary = replica.log.follower.primary
            record = node.map.groups.get(replica.log.group.id)
            if replica.log.status is not Status.FOLLOWING or record is None:
                continue
            if node.now_ns - replica.log.follower.heard_ns < patience_ns:
                heard.add(primary)
            elif record.primary == primary:
                silent.setdefault(primary, (record.id, NO_KEEPALIVE))
        return [self._event(id, *why) for id, why in silent.items() if id not in heard]

    def on_message(self, message: Received) -> None:
        """Keep a suspicion for `shown`. Coordinators get the same message and act on it."""
        try:
            said = decode_suspicion(message.body)
        except MalformedRequest as error:
            return self._node.drop("suspect", error)
        if message.name in self._node.map.nodes:
            self._told[message.name] = (self._node.now_ns, said)
        return None

    def on_heartbeat(self, beat: Heartbeat) -> None:
        """The node is there."""
        self._told.pop(beat.node, None)

    def shown(self) -> list[dict[str, Any]]:
        """Nodes that were reported lately and have sent no heartbeat since."""
        now_ns = self._node.now_ns
        shown = []
        for id, (at_ns, said) in sorted(self._told.items()):
            age_ms = (now_ns - at_ns) // MILLISECOND_NS
            if id in self._node.map.nodes and age_ms < SHOWN_MS:
                shown.append({"node": id, "age_ms": age_ms, **said})
        return shown
