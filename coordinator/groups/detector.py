"""Failure detection. `Detector` decides which nodes are down; `Monitor` handles its messages.

A node is declared down when it is suspected and replies to no probe, or when it misses too many heartbeats. It is up
again with its first sign of life, but stays *on probation* for a few heartbeats: other nodes are preferred as
primaries. A node that flaps or recently had a full disk is also *quarantined*: it does not become a learner.

Safety does not depend on the detector. A node that is wrongly declared down only loses its roles.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import MalformedRequest
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol.format import OLDEST, can_use
from bus_kv.protocol.messages.base import EPOCHS_AHEAD_MAX
from bus_kv.protocol.messages.heartbeat import HEARTBEAT_REQUEST, PROBE, Heartbeat, Run, decode_heartbeat
from bus_kv.protocol.settings import Settings
from bus_kv.protocol.shard_map import ShardMap
from coordinator.context import CoordinatorContext
from coordinator.groups.roles import new_epochs

PROBE_TIMEOUT_NS = 150 * MILLISECOND_NS
"""The last probe gets twice this time. After "no responders" the next probe follows sooner."""
PROBE_ROUND_TRIPS = 8
"""A probe gets this many `round_trip_ms` more. Long links stall, and TCP needs several round trips to recover. With
80 ms, three probes take three seconds."""

OUTAGES_WINDOW = 60
"""Heartbeat intervals for which an outage counts toward a quarantine."""
FLAPPING_OUTAGES = 3
"""A node with this many outages in that window flaps. Primaries do not return to it, as each outage would stop them."""
QUARANTINE_MAX = 2
"""The longest quarantine, in heartbeat intervals. It is short because an under-replicated group is the greater risk."""
ANNOUNCE_AT_PROBE = 2
"""A suspicion is published when this probe is sent. A node that is merely busy usually replies to the first."""
LATE_NS = SECOND_NS // 2
"""A coordinator that misses a deadline by more than this assumes that it was paused."""
GRACE_NS = 20 * MILLISECOND_NS
"""A coordinator that misses a probe deadline by more than this first reads its socket, which may hold the reply."""
RESUME_NS = 2 * SECOND_NS
"""How long suspicions are ignored after a pause or a reconnect, so that the nodes can reconnect too."""


@dataclass(slots=True)
class Suspicion:
    """A report that a node did not reply, and the state of its probes."""

    node: str
    by: str
    reason: str
    at_ns: int
    probes: int = 0
    due_ns: int = 0
    """Deadline of the current probe."""
    has_grace: bool = False
    """Whether the deadline was extended by GRACE_NS."""


@dataclass(slots=True)
class Outage:
    """When and why a node was declared down."""

    at_ns: int
    since_ns: int
    """Time of the last heartbeat, or of the suspicion."""
    cause: str
    suspicion: Suspicion | None = None


@dataclass(slots=True)
class _NodeRecord:
    waited_ns: int
    """Start of the heartbeat timeout."""
    heard_ns: int = 0
    run: Run | None = None
    good: int = 0
    """Heartbeats since the node was last down."""
    good_ns: int = 0
    outages_ns: list[int] = field(default_factory=list)
    quarantined_until_ns: int = 0


class Detector:
    """Takes heartbeats, suspicions and the time, and keeps the set `down`. It sends nothing itself."""

    def __init__(self, knobs: Knobs, settings: Settings) -> None:
        self._knobs = knobs
        self.settings = settings
        self.down: set[str] = set()
        """`ClusterView` shares this set and the next two, so `next_map` sees every change."""
        self.on_probation: set[str] = set()
        self.quarantined: set[str] = set()
        self.outages: dict[str, Outage] = {}
        """Node -> its last outage."""
        self.suspicions: dict[str, Suspicion] = {}
        """Nodes that are being probed."""
        self._seen: dict[str, _NodeRecord] = {}
        self._probes: list[str] = []
        self._announcements: list[tuple[Suspicion, bool]] = []
        self._ignore_until_ns = self._moving_until_ns = 0
        self.active_since_ns = 0
        """Earlier outages are no flapping. A standby that was itself cut off has seen all other regions fail."""

    @property
    def interval_ns(self) -> int:
        return int(self.settings.heartbeat_interval_s * SECOND_NS)

    @property
    def _timeout_ns(self) -> int:
        return self.interval_ns * self.settings.heartbeat_misses_max

    @property
    def _probe_timeout_ns(self) -> int:
        return PROBE_TIMEOUT_NS + PROBE_ROUND_TRIPS * self.settings.round_trip_ms * MILLISECOND_NS

    def heard_ns(self, node: str) -> int:
        """Return the time of the node's last sign of life, or 0."""
        seen = self._seen.get(node)
        return seen.heard_ns if seen else 0

    def down_at_ns(self, node: str) -> int:
        """Return the time at which the node was last declared down, or 0."""
        outage = self.outages.get(node)
        return outage.at_ns if outage else 0

    def is_flapping(self, node: str, now_ns: int) -> bool:
        since_ns = max(now_ns - OUTAGES_WINDOW * self.interval_ns, self.active_since_ns)
        outages_ns = self._seen[node].outages_ns if node in self._seen else []
        return len(outages_ns) >= FLAPPING_OUTAGES and outages_ns[-FLAPPING_OUTAGES] > since_ns

    def expect(self, node: str, now_ns: int) -> None:
        """Start the heartbeat timeout of a node, unless the node is already known."""
        self._seen.setdefault(node, _NodeRecord(now_ns, good=self.settings.heartbeat_good_min))

    def forget(self, node: str) -> None:
        for known in (self._seen, self.outages, self.suspicions):
            known.pop(node, None)
        for nodes in (self.down, self.on_probation, self.quarantined):
            nodes.discard(node)

    # ---- suspected, probed, declared down ----

    def on_suspicion(self, node: str, by: str, reason: str, now_ns: int) -> None:
        """Start probing a node that a process has reported as silent."""
        known = node in self._seen and node not in self.down
        if not known or node in self.suspicions or now_ns < self._ignore_until_ns:
            return
        suspicion = Suspicion(node, by, reason, now_ns)
        self.suspicions[node] = suspicion
        self._probe(suspicion, now_ns)

    def on_server_lost(self, by: str, now_ns: int) -> None:
        """Probe all nodes, because a process has had to leave its NATS server. That machine may have had a node.

        Other nodes may be on their way to another server. So for two probes, "no responders" does not shorten the wait.
        """
        if now_ns >= self._moving_until_ns:
            self._moving_until_ns = now_ns + 2 * self._probe_timeout_ns
            for node in self._seen:
                self.on_suspicion(node, by, "a NATS server was lost", now_ns)

    def _probe(self, suspicion: Suspicion, now_ns: int) -> None:
        suspicion.probes += 1
        if suspicion.probes == ANNOUNCE_AT_PROBE:
            self._announcements.append((suspicion, True))
        is_last = suspicion.probes >= self._knobs.probes_max
        suspicion.due_ns = now_ns + self._probe_timeout_ns * (2 if is_last else 1)
        suspicion.has_grace = False
        self._probes.append(suspicion.node)

    def take_probes(self) -> list[str]:
        """Return and clear the nodes to probe now."""
        probes, self._probes = self._probes, []
        return probes

    def take_announcements(self) -> list[tuple[Suspicion, bool]]:
        """Return and clear the suspicions to publish: True when raised, False when dismissed."""
        news, self._announcements = self._announcements, []
        return news

    def on_no_responders(self, node: str, now_ns: int) -> None:
        """Shorten the wait, because the probe had no receiver."""
        suspicion = self.suspicions.get(node)
        if suspicion is None or now_ns < self._moving_until_ns:
            return
        if suspicion.probes >= self._knobs.probes_max:
            self._confirm(suspicion, now_ns)
        else:
            suspicion.due_ns = min(suspicion.due_ns, now_ns + self._probe_timeout_ns // 3)

    def next_deadline_ns(self) -> int:
        candidates = [suspicion.due_ns for suspicion in self.suspicions.values()]
        for node, seen in self._seen.items():
            if node not in self.down:
                candidates.append(seen.waited_ns + self._timeout_ns)
            if node in self.quarantined:
                candidates.append(seen.quarantined_until_ns)
        return min(candidates, default=NEVER_NS)

    def on_deadline(self, now_ns: int) -> bool:
        """Handle expired probes, heartbeat timeouts and quarantines. Return whether any was due."""
        deadline_ns = self.next_deadline_ns()
        if now_ns < deadline_ns:
            return False
        if now_ns - deadline_ns > LATE_NS:
            self.on_resume(now_ns)
        for suspicion in [s for s in self.suspicions.values() if s.due_ns <= now_ns]:
            if now_ns - suspicion.due_ns > GRACE_NS and not suspicion.has_grace:
                suspicion.due_ns, suspicion.has_grace = now_ns + GRACE_NS, True
            elif suspicion.probes < self._knobs.probes_max:
                self._probe(suspicion, now_ns)
            else:
                self._confirm(suspicion, now_ns)
        for node, seen in self._seen.items():
            if node not in self.down and now_ns - seen.waited_ns >= self._timeout_ns:
                misses = self.settings.heartbeat_misses_max
                self._declare_down(node, f"missed {misses} heartbeats", seen.waited_ns, now_ns)
            elif node in self.quarantined and node not in self.down:
                self._update_probation(node, seen, now_ns)
        return True

    def _confirm(self, suspicion: Suspicion, now_ns: int) -> None:
        cause = f"no reply to {suspicion.probes} probes"
        self._declare_down(suspicion.node, cause, suspicion.at_ns, now_ns)

    def _declare_down(self, node: str, cause: str, since_ns: int, now_ns: int, is_orderly: bool = False) -> None:
        seen = self._seen[node]
        self.down.add(node)
        self.on_probation.add(node)
        self.quarantined.discard(node)
        seen.good = 0
        if not is_orderly:
            seen.outages_ns.append(now_ns)
        suspicion = self.suspicions.pop(node, None)
        self.outages[node] = Outage(now_ns, since_ns, cause, suspicion)

    # ---- up again ----

    def on_heartbeat(self, beat: Heartbeat, now_ns: int, asked: bool = False) -> None:
        """Record a sign of life. A reply to a request (`asked`) does not count toward the end of a probation."""
        self.expect(beat.node, now_ns)
        seen = self._seen[beat.node]
        self._dismiss(beat.node)
        if seen.run not in (None, beat.run) and beat.node not in self.down:
            self._declare_down(beat.node, "it restarted", seen.heard_ns, now_ns)
        seen.run = beat.run
        if beat.leaving:
            if not (beat.damage and beat.node in self.down):  # a node that waits for its repair repeats its notice
                self._declare_down(beat.node, "it shut down", now_ns, now_ns, is_orderly=True)
            return
        if beat.node in self.down:
            self._declare_up(beat.node, seen, now_ns)
        if not asked and now_ns - seen.good_ns >= self.interval_ns // 2:
            seen.good, seen.good_ns = seen.good + 1, now_ns
        seen.heard_ns = seen.waited_ns = now_ns
        if beat.trouble:
            seen.quarantined_until_ns = now_ns + QUARANTINE_MAX * self.interval_ns
        self._update_probation(beat.node, seen, now_ns)

    def _dismiss(self, node: str) -> None:
        suspicion = self.suspicions.pop(node, None)
        if suspicion is not None and suspicion.probes >= ANNOUNCE_AT_PROBE:
            self._announcements.append((suspicion, False))

    def _declare_up(self, node: str, seen: _NodeRecord, now_ns: int) -> None:
        self.down.discard(node)
        window_ns = OUTAGES_WINDOW * self.interval_ns
        seen.outages_ns = [at_ns for at_ns in seen.outages_ns if now_ns - at_ns < window_ns]
        count = len(seen.outages_ns)
        if count > 1:
            intervals = min(2 ** min(count - 2, 10), QUARANTINE_MAX)
            seen.quarantined_until_ns = now_ns + intervals * self.interval_ns

    def _update_probation(self, node: str, seen: _NodeRecord, now_ns: int) -> None:
        is_quarantined = now_ns < seen.quarantined_until_ns
        is_proven = seen.good >= self.settings.heartbeat_good_min and not is_quarantined
        (self.quarantined.add if is_quarantined else self.quarantined.discard)(node)
        (self.on_probation.discard if is_proven else self.on_probation.add)(node)

    def on_resume(self, now_ns: int, *, has_moved: bool = False) -> None:
        """Restart the timeouts of all nodes after this process was paused or disconnected."""
        self._ignore_until_ns, self._moving_until_ns = now_ns + (0 if has_moved else RESUME_NS), 0
        for node in [*self.suspicions]:
            self._dismiss(node)
        for seen in self._seen.values():
            seen.waited_ns = now_ns


class Monitor:
    """Sends probes and heartbeat requests, and feeds valid heartbeats to the detector and the cluster view."""

    def __init__(
        self, context: CoordinatorContext, detector: Detector, on_accepted: Callable[[Heartbeat], None]
    ) -> None:
        self._context, self._detector, self._on_accepted = context, detector, on_accepted
        self.first_heartbeat_ns = NEVER_NS
        self._replaced: dict[str, tuple[str, Run]] = {}
        """Node -> its last incarnation and process before it got a new disk or left the map."""
        # The view shares the detector's sets, so it is always current.
        self._view = view = context.view
        view.down, view.on_probation = detector.down, detector.on_probation
        view.quarantined = detector.quarantined
        view.heard_ns, view.down_at_ns = detector.heard_ns, detector.down_at_ns
        view.downtime_ns = lambda node: context.now_ns - detector.down_at_ns(node)
        view.is_flapping = lambda node: detector.is_flapping(node, context.now_ns)

    def send_probes(self) -> None:
        for node in self._detector.take_probes():
            self._context.calls.send(node, PROBE, partial(self._on_probe_reply, node))

    def _on_probe_reply(self, node: str, body: bytes | None) -> None:
        if body is None:
            self._on_no_responders(node)
            return
        beat = decode_heartbeat(body)
        if beat.node != node or not self._is_known_process(beat) or beat.trouble or beat.leaving:
            self.poll(node)  # the reply to a probe does not list the replicas
            return
        known = self._view.beats[node]
        known.map_version = max(known.map_version, beat.map_version)
        self._detector.on_heartbeat(beat, self._context.now_ns, asked=True)

    def _on_no_responders(self, node: str) -> None:
        context = self._context
        self._detector.on_suspicion(node, context.config.id, "no responders", context.now_ns)
        self._detector.on_no_responders(node, context.now_ns)

    def on_heartbeat(self, beat: Heartbeat) -> None:
        if self._is_foreign(beat):
            return
        if self._is_known_process(beat):
            self._accept(beat, is_periodic=True)
        else:
            # Any client can publish a heartbeat. Only a reply proves that the node has a new process or disk.
            self.poll(beat.node, is_periodic=True)

    def _is_known_process(self, beat: Heartbeat) -> bool:
        known = self._view.beats.get(beat.node)
        return known is not None and (known.incarnation, known.run) == (beat.incarnation, beat.run)

    def poll(self, node: str, is_periodic: bool = False) -> None:
        """Request a full heartbeat. With `is_periodic`, the reply counts toward the end of a probation."""

        def on_body(body: bytes | None) -> None:
            if body is None:
                self._on_no_responders(node)
            elif (beat := decode_heartbeat(body)).node == node:
                self._accept(beat, is_periodic)

        self._context.calls.send(node, HEARTBEAT_REQUEST, on_body)

    def _accept(self, beat: Heartbeat, is_periodic: bool) -> None:
        context, view, map = self._context, self._view, self._context.map
        if self._is_foreign(beat) or self._is_outdated(beat) or self._is_refused(beat):
            return
        known = view.beats.get(beat.node)
        if known is not None and known.incarnation != beat.incarnation:
            self._replaced[beat.node] = (known.incarnation, known.run)
            view.former[beat.node] = known
        promised = max([report.epoch for report in beat.groups], default=0)
        # A restore skips epochs, so only a map that is as new as the node's can tell.
        is_current = map is not None and map.map_version >= max(beat.map_version, 1)
        if map is not None and is_current and promised > map.last_epoch + EPOCHS_AHEAD_MAX:
            context.effects.drop("heartbeat", MalformedRequest(f"no map can have assigned epoch {promised}"))
            return
        if known is not None and known.run == beat.run and known.server != beat.server:
            self._detector.on_server_lost(beat.node, context.now_ns)
        view.beats[beat.node], view.reported_ns[beat.node] = beat, context.now_ns
        (view.full.add if beat.trouble else view.full.discard)(beat.node)
        (view.faulty.add if beat.disk_fault or beat.damage else view.faulty.discard)(beat.node)
        view.damaged.pop(beat.node, None)
        if beat.damage:
            view.damaged[beat.node] = beat.damage.kind
        (view.slow.add if beat.disk_wait_ms else view.slow.discard)(beat.node)
        self._detector.on_heartbeat(beat, context.now_ns, asked=not is_periodic)
        view.clocks.on_heartbeat(beat, context.now_ns // MILLISECOND_NS)
        if not beat.leaving:
            self.first_heartbeat_ns = min(self.first_heartbeat_ns, context.now_ns)
        self._on_accepted(beat)

    def _is_foreign(self, beat: Heartbeat) -> bool:
        """Return whether the node belongs to another cluster (I7)."""
        if is_foreign := self._view.memory.is_foreign(beat.cluster):
            self._context.effects.warn_of_foreign(beat.node)
        return is_foreign

    def _is_refused(self, beat: Heartbeat) -> bool:
        """Return whether the node cannot use the map's format. It then counts as down, or never joins (V5)."""
        context, map = self._context, self._context.map
        if map is None or can_use(beat.formats, map.format):
            return False
        if beat.formats[OLDEST] > map.format and beat.map_version > map.map_version:
            return False  # the store has lost the newer map, which this node helps to restore
        text = f"node {beat.node} runs release {beat.version}, which cannot use format {map.format}"
        context.effects.drop("heartbeat", MalformedRequest(text))
        return True

    def _is_outdated(self, beat: Heartbeat) -> bool:
        """Return whether the sender was replaced or removed. Start times are comparable only on the same disk."""
        known = self._view.beats.get(beat.node)
        if known is not None and known.incarnation == beat.incarnation:
            return beat.run < known.run
        incarnation, run = self._replaced.get(beat.node, ("", beat.run))
        return incarnation == beat.incarnation and beat.run <= run

    def on_first_map(self, map: ShardMap) -> None:
        """Poll all nodes, because loads are not recorded without a map."""
        for node, beat in sorted(self._view.beats.items()):
            if node not in map.nodes and 0 < beat.map_version <= map.map_version:
                # The node may have been removed since this heartbeat. It joins only if it replies.
                del self._view.beats[node]
                self._detector.forget(node)
            self.poll(node)

    def on_map(self, old: ShardMap, new: ShardMap) -> None:
        """Forget removed nodes, and expect heartbeats from new nodes and new members."""
        view, now_ns = self._view, self._context.now_ns
        if new.map_version > old.map_version:  # otherwise the store has lost these nodes
            for node in sorted(old.nodes.keys() - new.nodes.keys()):
                view.former.pop(node, None)
                view.faulty.discard(node)
                view.damaged.pop(node, None)
                view.slow.discard(node)
                if beat := view.beats.pop(node, None):
                    self._replaced[node] = (beat.incarnation, beat.run)
                self._detector.forget(node)
        for node in [id for id, beat in sorted(view.beats.items()) if self._is_refused(beat)]:
            del view.beats[node]  # it was accepted as a standby, or before the format was raised
        for node in [id for id, beat in sorted(view.beats.items()) if self._is_foreign(beat)]:
            del view.beats[node]  # it was accepted before the cluster's id was known
            self._replaced.pop(node, None)  # it has not replaced this cluster's node of that name
        for node in new.nodes:
            self._detector.expect(node, now_ns)
        for group in new_epochs(old, new):
            view.since_ns[group.id] = now_ns
            for member in (*group.members, *group.learners):
                self._detector.expect(member.node, now_ns)
