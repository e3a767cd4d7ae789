"""Liveness of nodes: this node's heartbeats, and its suspicions that other nodes are down."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from bus_kv.core.effects import Effects
from bus_kv.core.machine import Halt, Publish
from bus_kv.core.node_calls import NodeCalls
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.amnesia import DurableEnd
from bus_kv.protocol.codec import EPOCH, encode_json, unshaped
from bus_kv.protocol.messages.base import Refused
from bus_kv.protocol.messages.events import SuspectEvent
from bus_kv.protocol.messages.heartbeat import HEARTBEAT_REQUEST, Heartbeat, ReplicaReport, decode_heartbeat
from bus_kv.protocol.messages.inbox import Hello, Present
from bus_kv.protocol.shard_map import ShardMap, are_different_clusters, settings_of
from bus_kv.protocol.status import Suspect
from nodes.context import Context, TimedComponent
from nodes.groups.amnesia import AmnesiaGuard
from nodes.replica import Replica, Replicas
from nodes.replication.local_log import Status
from nodes.replication.log import KEEPALIVE_MISSES_MAX

Beats = dict[str, Heartbeat]
"""Node -> its heartbeat."""

POLL_TIMEOUT_NS = 500 * MILLISECOND_NS
"""Only a hung node takes this long. For a dead one NATS reports "no responders" at once."""
HEARTBEAT_PAUSE_NS_MIN = 20 * MILLISECOND_NS
"""Changes of several groups within this time share one heartbeat."""
COUNT_INTERVAL_NS = SECOND_NS
"""Interval at which a primary checks whether its shard sizes need a recount."""
SUSPICION_SHOWN_MS = 30_000
NO_KEEPALIVE = "its followers get no keepalives"
NO_ACKNOWLEDGEMENT = "its primaries get no acknowledgements"


@dataclass(eq=False)
class HeartbeatSender(TimedComponent):
    _effects: Effects
    _replicas: Replicas
    _calls: NodeCalls
    _heartbeat: Callable[[], Heartbeat]
    _on_unique: Callable[[], None]
    """Called after `start` if no other process claims this node's id."""

    def __post_init__(self) -> None:
        self.is_leaving = False
        """Whether the node has announced its shutdown. Later heartbeats repeat that, or it would seem to be back."""
        self._sent_ns = 0
        self._listed_after: tuple[int, int] | None = None
        """The `lost_epochs` of the last map that has listed this process's node. Each restore changes them."""
        self._roll_beats: Beats = {}
        self._poll_callbacks: list[Callable[[Beats], None]] = []

    @property
    def is_busy(self) -> bool:
        return bool(self._poll_callbacks)

    @property
    def is_full(self) -> bool:
        return len(self._poll_callbacks) >= self._node.knobs.calls_max

    # ---- one process per node id ----

    def start(self) -> None:
        self.say_hello()
        wait_ns = self._node.knobs.hello_wait_ms * MILLISECOND_NS
        self.timers.start("hello", self._node.now_ns + wait_ns, self._on_unique)

    def say_hello(self) -> None:
        """Check whether another process runs under this node's id."""
        config = self._node.config
        self._calls.ask(config.id, Hello(config.run), self._on_duplicate_process)

    def _on_duplicate_process(self, reply: Present | Refused) -> None:
        """Halt if this process has to yield.

        A starting process yields to an older one. A running process yields to a newer one, which started while this
        one was paused or partitioned.
        """
        id, run = self._node.config.id, self._node.config.run
        other_run = reply.run if isinstance(reply, Present) else run
        if self._node.is_running and other_run > run:
            self._effects.append(Halt(1, f"a newer process runs as node {id}; this one stops"))
        elif not self._node.is_running and other_run < run:
            self._effects.append(Halt(1, f"node {id} is already running; stop it or use another --id"))

    # ---- the heartbeat poll of a health request ----

    def poll_nodes(self, on_done: Callable[[Beats], None]) -> None:
        """Request a heartbeat from every node of the map. Concurrent callers share one heartbeat poll."""
        node = self._node
        self._poll_callbacks.append(on_done)
        if len(self._poll_callbacks) > 1:
            return
        beats = self._roll_beats = {node.config.id: self._heartbeat()}
        awaited = sorted(node.map.nodes.keys() - {node.config.id})

        def on_body(id: str, body: bytes | None) -> None:
            awaited.remove(id)
            try:
                if body is not None and not self.ignores(beat := decode_heartbeat(body)):
                    beats[id] = beat
            finally:
                if not awaited and beats is self._roll_beats:
                    self._end_poll()

        for id in awaited:
            self._calls.send(id, HEARTBEAT_REQUEST, partial(on_body, id))
        self.timers.start("poll", node.now_ns + (POLL_TIMEOUT_NS if awaited else 0), self._end_poll)

    def _end_poll(self) -> None:
        self.timers.stop("poll")
        callbacks, self._poll_callbacks = self._poll_callbacks, []
        for callback in callbacks:
            callback(self._roll_beats)

    # ---- removal from the cluster ----

    def on_map(self, map: ShardMap) -> None:
        if self._node.config.id in map.nodes:
            self._listed_after = map.lost_epochs
        elif self._is_removed_in(map):
            self._node.fetch_map()  # any client can publish a map change, so check the store
        self.timers.start("count", self._node.now_ns + COUNT_INTERVAL_NS // 10, self._count_shards)

    def on_stored(self, map: ShardMap) -> None:
        """Halt if the stored map confirms that an operator has removed this node."""
        id = self._node.config.id
        if self._is_removed_in(map) and map.map_version >= self._node.map.map_version:
            self._listed_after = None
            self._effects.warn(f"node {id} is removed from the cluster; restart it to join again")
            self.leave()
            self._effects.append(Halt(0, "removed"))

    def _is_removed_in(self, map: ShardMap) -> bool:
        """A restored map may be from before this node joined. The node then joins again by its next heartbeat."""
        return self._node.config.id not in map.nodes and map.lost_epochs == self._listed_after

    # ---- heartbeats ----

    def ignores(self, beat: Heartbeat) -> bool:
        """Return whether a heartbeat is from another cluster. If so, the store decides which node exits (R12)."""
        if not are_different_clusters(beat.cluster, self._node.map.cluster):
            return False
        self._effects.warn_of_foreign(beat.node)
        self._node.fetch_map()
        return True

    def beat(self) -> None:
        """Send the next heartbeat as soon as possible."""
        if self._node.is_running:
            earliest_ns = self._sent_ns + min(HEARTBEAT_PAUSE_NS_MIN, self.interval_ns)
            self.timers.start("heartbeat", max(self._node.now_ns, earliest_ns), self._tick)

    def _tick(self) -> None:
        self.publish()
        self.timers.start("heartbeat", self._node.now_ns + self.interval_ns, self._tick)

    @property
    def interval_ns(self) -> int:
        return int(settings_of(self._node.map, self._node.knobs).heartbeat_interval_s * SECOND_NS)

    def leave(self) -> None:
        self.is_leaving = True
        self.publish()

    def publish(self) -> None:
        node = self._node
        self._sent_ns = node.now_ns
        self.timers.start_once("count", node.now_ns + COUNT_INTERVAL_NS, self._count_shards)
        beat = self._heartbeat()
        self._effects.append(Publish(node.config.subjects.heartbeat(node.config.id), beat.encode()))

    def _count_shards(self) -> None:
        for group in [replica.id for replica in self._replicas.values() if replica.log.is_active]:
            self._replicas.use(group).shard_sizes.count_if_due(self._node.map, self.beat)
            self.timers.start("count", self._node.now_ns + COUNT_INTERVAL_NS, self._count_shards)


def report_of(replica: Replica, map: ShardMap, guard: AmnesiaGuard) -> ReplicaReport:
    log, store, amnesia = replica.log, replica.store, guard.of(replica.id)
    # Only a member is sure to keep its log until it promises another epoch (R8).
    is_member = (log.group.epoch, log.group.nonce) == log.durable_promise and log.own in log.group.members
    durable = DurableEnd(log.durable_promise[EPOCH], log.tail.base if is_member else (0, 0))
    status = "needs_snapshot" if log.needs_snapshot else str(log.status)
    return ReplicaReport(
        replica.id,
        *log.promised,
        status,
        log.last,
        log.applied_seq,
        store.flusher.mark.last,
        *store.table.sizes,
        store.operations,
        log.clock_ms if log.is_active else 0,
        replica.copied,
        replica.shard_sizes.report(map) if log.is_active else None,
        None if guard.awaits_stored_ends or amnesia else durable,
        amnesia,
        replica.key_memory_max,
    )


class Suspicions(TimedComponent):
    """Reports silent replicas, and keeps the reports of all processes for `stats`.

    A suspicion only speeds up failover. A coordinator decides whether a node is down.
    """

    def __init__(self, node: Context, effects: Effects, replicas: Replicas) -> None:
        super().__init__(node)
        self._effects, self._replicas = effects, replicas
        self._reports: dict[str, tuple[int, SuspectEvent]] = {}
        """Suspected node -> time and content of the latest report."""

    def start(self) -> None:
        self.timers.start("check", self._node.now_ns + SECOND_NS, self._check)

    def _check(self) -> None:
        self._effects.extend(self.find_silent())
        self.start()

    def find_silent(self) -> list[Publish]:
        """Return a suspicion of each node that is silent in all groups.

        Clients cannot detect the failure of a follower or of an idle primary, so the members watch each other.
        """
        node = self._node
        timeout_ns = KEEPALIVE_MISSES_MAX * node.knobs.keepalive_idle_ms * MILLISECOND_NS
        silent: dict[str, tuple[str, str]] = {}
        heard: set[str] = set()
        for group, replica in self._replicas.items():
            log = replica.log
            if log.is_active and log.progress:
                for follower, heard_ns in log.progress.followers_heard_ns().items():
                    if node.now_ns - heard_ns < timeout_ns:
                        heard.add(follower)
                    else:
                        silent.setdefault(follower, (group, NO_ACKNOWLEDGEMENT))
            elif log.status is Status.FOLLOWING and group in node.map.groups:
                if node.now_ns - log.follower.arrived_ns < timeout_ns:
                    heard.add(log.primary)
                elif node.map.groups[group].primary == log.primary:
                    silent.setdefault(log.primary, (group, NO_KEEPALIVE))
        return [suspicion_of(node, id, *cause) for id, cause in silent.items() if id not in heard]

    def on_report(self, suspect: str, report: SuspectEvent) -> None:
        if suspect in self._node.map.nodes:
            self._reports[suspect] = (self._node.now_ns, report)

    def on_heartbeat(self, beat: Heartbeat) -> None:
        self._reports.pop(beat.node, None)

    def shown(self) -> list[Suspect]:
        """Return the recent reports about nodes that have sent no heartbeat since."""
        shown = []
        for id, (at_ns, report) in sorted(self._reports.items()):
            age_ms = (self._node.now_ns - at_ns) // MILLISECOND_NS
            if id in self._node.map.nodes and age_ms < SUSPICION_SHOWN_MS:
                shown.append(Suspect(id, age_ms, report.by, report.reason))
        return shown


def suspicion_of(node: Context, suspect: str, group: str, reason: str) -> Publish:
    report = SuspectEvent(node=suspect, group=group, by=node.config.id, reason=reason)
    return Publish(node.config.subjects.suspect_event(suspect), encode_json(unshaped(report)))
