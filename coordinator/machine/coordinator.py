"""The coordinator: keeps the shard map, and drives reconfigurations (authority: the map decides, replicas enforce).

Everything it does follows from comparing the map with what it has heard (`plan.next_map`): one compare-and-set is under
way at a time, its outcome known before anything follows from it. An answer that does not come proves nothing: the map
is read again, and `writer` tells whether it was the own change.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.alarms import Alarms
from bus_kv.core.dropped import Dropped
from bus_kv.core.endpoints import Endpoint
from bus_kv.core.loads import Loads
from bus_kv.core.machine import (
    AppendCompleted,
    AppendStalled,
    Note,
    Publish,
    Ready,
    Received,
    Request,
    Responded,
    StoreCas,
    Stored,
    StoreGet,
    Warn,
    notes_of,
)  # fmt: skip
from bus_kv.core.timeline import summary
from bus_kv.core.timers import NEVER_NS, Timers
from bus_kv.core.tracing import Tracer
from bus_kv.errors import BusKVError, MalformedRequest
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol.codec import codec_of, decode_body, encode_body, encode_cbor, encode_json
from bus_kv.protocol.messages import (
    ANSWERS,
    EPOCHS_AHEAD_MAX,
    HEARTBEAT_REQUEST,
    PROBE,
    checked_group,
    checked_hand_over,
    decode,
    decode_heartbeat,
    decode_operation,
    decode_suspicion,
    failure_headers,
)  # fmt: skip
from bus_kv.protocol.shard_map import (
    GroupState,
    ShardMap,
    ShardState,
    delta,
    from_document,
    group_to_document,
    settings_of,
    stored_map,
    to_document,
)  # fmt: skip
from bus_kv.protocol.sizes import Sizes
from coordinator.machine.admin import ABOUT_THE_STORE, WAIT_NS, Admin
from coordinator.machine.attempt import Attempt, refused_with
from coordinator.machine.clocks import Clocks
from coordinator.machine.cluster_view import ClusterView, Confirmed
from coordinator.machine.detector import Detector
from coordinator.machine.failovers import Failovers, trace
from coordinator.machine.growth import Growth
from coordinator.machine.hand_over import (
    REFUSED_NS,
    history_of,
    order_for,
    told_ranges,
    waiting_groups,
)
from coordinator.machine.lease import Lease
from coordinator.machine.operations import Operations, trace_operation
from coordinator.machine.passages import Passages
from coordinator.machine.plan import next_map
from coordinator.machine.roles import nodes_to_ask

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from bus_kv.core.machine import Effect, Event
    from bus_kv.protocol.messages import Heartbeat, Run
    from bus_kv.protocol.shard_map import Group, Member
    from bus_kv.subjects import Subjects

MAP_KEY = "map"
NOT_UNDERSTOOD = (KeyError, TypeError, ValueError, AttributeError)
ADMIN_MAX = 256
ANSWERS_MAX = 10_000
"""Questions that are remembered until they are answered; some never are."""
TELL_WITHIN_NS = 3 * SECOND_NS
"""An operator waits no longer for the answer of a node that may be frozen."""
TOLD_BYTES_MAX = 16 << 10
"""Thousands of takeovers and operations are remembered; what is told of one is far shorter."""


@dataclass(frozen=True, slots=True)
class CoordinatorConfig:
    id: str
    subjects: Subjects
    token: Callable[[], str]
    """A fresh random token at each call."""
    clock: Callable[[], int] | None = None
    """What the system's clock says, in milliseconds; None: the same as the machine's time."""
    max_payload_bytes: int = 1 << 20


class CoordinatorMachine:
    def __init__(self, config: CoordinatorConfig, knobs: Knobs) -> None:
        self.config = config
        self.knobs = knobs
        self.map: ShardMap | None = None
        """The map as last read from or written to the store; None until it has been read."""
        self.now_ns = 0
        self.endpoint = Endpoint()
        self.dropped = Dropped()
        self._revision = 0
        self._map_is_old = False
        """A node has seen a newer one, or it is some time ago that it was read."""
        self._unheard = 0, 0
        """A version of the map that no node had, and when."""
        self._looked_for = 0
        """The newest version for which the map was read again because a node has seen it."""
        self._read_ns = 0
        """When the store last said what it holds."""
        self._has_news = True
        """Something has come that the map may have to follow: what is told of takeovers is not,
        nor is a suspicion before a probe has confirmed it."""
        self._detector = Detector(knobs, settings_of(ShardMap(), knobs))
        self._view = ClusterView(
            down=self._detector.down, on_probation=self._detector.on_probation,
            quarantined=self._detector.quarantined, heard_ns=self._detector.heard_ns,
            fell_ns=self._detector.fell_ns, clocks=Clocks(knobs.clock_skew_max_ms),
            ask=self._ask_and_tell, dedup_window_ms=knobs.dedup_window_ms,
            down_ns=lambda node: self.now_ns - self._detector.fell_ns(node), loads=Loads(knobs.load_window_s),
            balance_bytes_min=knobs.balance_bytes_min, balance_load_min=knobs.balance_load_min,
        )  # fmt: skip
        self._growth = Growth(self._view, knobs, config.max_payload_bytes)
        self._replaced: dict[str, tuple[str, Run]] = {}
        """Node -> the disk that it had before, or when it left the map, and its last life there."""
        self.failovers = Failovers(config.id)
        self.operations = Operations()
        self._attempts: dict[str, Attempt] = {}
        self._refused: dict[str, tuple[Attempt, int]] = {}
        """Attempts that cannot succeed, and until when the next one waits."""
        self._ordered: dict[str, tuple[int, int]] = {}
        """Group -> the version of the last order about its ranges, and when that is to be repeated."""
        self._passages = Passages(
            self._view, self._ask, lambda: self.now_ns, knobs.step_retry_ms * MILLISECOND_NS
        )
        self._store_pending = 0
        self._asked_ns = 0
        """When the store was asked last."""
        self._wanted: ShardMap | None = None
        """The map of the compare-and-set that is under way or of unknown outcome."""
        self._document: dict[str, Any] | None = None
        """The document of it."""
        self._first_node_ns: int | None = None
        self._answers: dict[int, Callable[[bytes | None], None]] = {}
        self._late: Alarms[int, Callable[[], None]] = Alarms()
        """Who is told when an answer is late."""
        self._admin = Admin(
            self._view, self.failovers, self.operations, knobs, config.max_payload_bytes
        )
        self._about_store: deque[tuple[int, Received]] = deque(maxlen=ADMIN_MAX)
        """What an operator asks about the store, and when: it is read first."""
        self._effects: list[Effect] = []
        self._timers = Timers()
        self._correlation = 0
        token = config.token()
        self.lease = Lease(config.id, token, knobs.lease_s, self._next_correlation)
        self._tracer = Tracer(token.encode(), lambda: self.now_ns, self._add_effect)

    def start(self, now_ns: int) -> None:
        self.now_ns = now_ns
        self._effects += self.lease.start(now_ns)
        self._timers.start("look", now_ns + SECOND_NS)

    def reconnected(self, now_ns: int) -> None:
        """The bus was away. Silence during that time is no sign that a node is down."""
        self.now_ns = now_ns
        self._detector.was_away(now_ns)

    def leave(self, now_ns: int) -> None:
        """Give the lease away before the process ends."""
        self.now_ns = now_ns
        self._effects += self.lease.release()

    # ---- the machine ----

    def step(self, event: Event, now_ns: int) -> None:
        self.now_ns = now_ns
        if isinstance(event, Received):
            return self._on_message(event)
        if isinstance(event, Stored) and self.lease.owns(event.correlation):
            return self._on_lease(event)
        self._has_news = True
        match event:
            case Responded(correlation, body):
                answer = self._answers.pop(correlation, None)
                if answer is not None:
                    answer(body)
            case Stored():
                self._on_stored(event)
            case AppendCompleted() | AppendStalled():
                raise AssertionError("a coordinator has no log")
        return None

    def _on_message(self, message: Received) -> None:
        match message.channel:
            case "failover" | "operation":
                self._on_told(message)
            case "suspect":
                self._on_suspicion(message)
            case "heartbeat":
                self._has_news = True
                self._on_heartbeat(message)
            case "admin":
                self._has_news = True
                self._on_admin(message)
            case channel:
                raise AssertionError(f"no such channel: {channel}")

    def on_deadline(self, now_ns: int) -> None:
        self.now_ns = now_ns
        self._effects += self.lease.on_deadline(now_ns)
        # What waits for time alone is found by the next look, unless something is under way.
        self._has_news |= bool(self._attempts or self._refused or self.has_orders)
        for name in self._timers.pop_due(now_ns):
            if name == "look":
                self._has_news = True
                self._look()
            elif name == "store":
                self._read_map()
            elif name == "attempts":
                self._drive_late()
            elif name == "orders":
                self._order_ranges()
            elif name == "ask":
                self._ask_around()
        for tell in self._late.pop_due(now_ns):
            tell()
        self._has_news |= self._detector.on_deadline(now_ns)

    def next_deadline_ns(self) -> int:
        return min(
            self._timers.next_ns, self.lease.next_deadline_ns(), self._admin.next_ns(),
            self._detector.next_deadline_ns(), self._late.next_ns(),
        )  # fmt: skip

    def settle(self, now_ns: int) -> bool:
        del now_ns
        return False

    is_full, is_settled = False, True

    @property
    def has_orders(self) -> bool:
        """Whether an operator waits for something to come into effect."""
        return self._admin.next_ns() < NEVER_NS

    def take_ready(self, now_ns: int) -> Ready:
        self.now_ns = now_ns
        self._tell_suspicions()
        for node in self._detector.take_probes():
            self._request(node, PROBE, partial(self._on_probed, node))
        if self._has_news:
            self._has_news = False
            self._admin.look(self.map, now_ns)  # a change that is in effect is not made again
            self._reconcile()
            self._order_ranges()
        self._admin.look(self.map, now_ns)
        effects, self._effects = self._effects, []
        return Ready(effects)

    def _add_effect(self, effect: Effect) -> None:
        self._effects.append(effect)

    def _next_correlation(self) -> int:
        self._correlation += 1
        return self._correlation

    # ---- hearing ----

    def _on_heartbeat(self, message: Received) -> None:
        try:
            beat = decode_heartbeat(message.body)
        except MalformedRequest as error:
            return self._drop("heartbeat", error)
        newest = self._view.beats.get(beat.node)
        if newest is None or (newest.incarnation, newest.run) != (beat.incarnation, beat.run):
            # Any client can publish a heartbeat. Only the node's own answer proves that it has another process or disk.
            return self._ask_for_beat(beat.node, is_due=True)
        return self._take_beat(beat)

    def _drop(self, kind: str, error: BusKVError) -> None:
        """A message was not understood."""
        self._effects += self.dropped.note(kind, error)

    def _take_beat(self, beat: Heartbeat, asked: bool = False) -> None:
        if self._is_over(beat):
            return
        if self.map is not None and self.map.map_version:
            promised = max([report.epoch for report in beat.groups], default=0)
            if promised > self.map.last_epoch + EPOCHS_AHEAD_MAX:
                nonsense = MalformedRequest(f"no map can have given epoch {promised}")
                return self._drop("heartbeat", nonsense)
        self._view.beats[beat.node] = beat
        (self._view.full.add if beat.trouble else self._view.full.discard)(beat.node)
        self._detector.on_heartbeat(beat, self.now_ns, asked)
        self._view.clocks.on_heartbeat(beat, self.now_ns // MILLISECOND_NS)
        if not beat.leaving:
            self._first_node_ns = self._first_node_ns or self.now_ns
        if self.lease.active and self.map is not None:
            self._announce_again(beat)
            self._announce_unheard(self.map)
            self._view.loads.on_heartbeat(beat, self.map, self.now_ns)
            if beat.map_version > max(self.map.map_version, self._looked_for):
                # Once: a store that has forgotten this version does not find it again by being asked.
                self._map_is_old, self._looked_for = True, beat.map_version

    def _is_over(self, beat: Heartbeat) -> bool:
        """Whether a node has had a later life since. Lives are compared by their beginnings on one disk only: what the
        clock said when another one was in its place means nothing."""
        newest = self._view.beats.get(beat.node)
        if newest is not None and newest.incarnation == beat.incarnation:
            return beat.run < newest.run
        incarnation, run = self._replaced.get(beat.node, ("", beat.run))
        if incarnation == beat.incarnation and beat.run <= run:
            return True
        if newest is not None:
            self._replaced[beat.node] = (newest.incarnation, newest.run)
            self._view.former[beat.node] = newest
        return False

    def _forget_node(self, node: str) -> None:
        """It has left the map. What its present process still says does not bring it back; a later one joins anew."""
        self._view.former.pop(node, None)
        beat = self._view.beats.pop(node, None)
        if beat is not None:
            self._replaced[node] = (beat.incarnation, beat.run)
        self._detector.forget(node)

    def _announce_unheard(self, map: ShardMap) -> None:
        """Nodes learn of a newer map from each other. None may have it: its coordinator has died, or the bus has lost
        the event."""
        view = self._view
        if any(
            b.map_version >= map.map_version and b.node not in view.down
            for b in view.beats.values()
        ):
            return
        version, since_ns = self._unheard
        if version != map.map_version or since_ns + SECOND_NS <= self.now_ns:
            self._unheard = map.map_version, self.now_ns
            if version == map.map_version:
                self._announce(map, map)

    def _announce_again(self, beat: Heartbeat) -> None:
        """A primary that has opened and does not know that its record is ACTIVE is told once more."""
        for group in self.map.groups.values() if self.map else ():
            member = group.member(beat.node)
            report = self._view.report(group.id, member) if member else None
            if (
                group.primary == beat.node
                and group.state is GroupState.ACTIVE
                and report is not None
                and report.status == "opened"
                and (report.epoch, report.token) == (group.epoch, group.token)
            ):
                body = encode_cbor({"type": "active", "record": group_to_document(group)})
                subject = self.config.subjects.node_inbox(group.primary)
                self._effects.append(Publish(subject, body))

    def _look(self) -> None:
        """Once a second, or once per heartbeat interval if that is shorter: check the wait for the first layout, the
        nodes to ask and the age of the map.

        The map is read again because a compare-and-set of a former leader may succeed after that leader has died, and
        then no coordinator announces it.
        """
        interval_ns = int(self._detector.settings.heartbeat_interval_s * SECOND_NS)
        self._timers.start("look", self.now_ns + min(SECOND_NS, interval_ns))
        self._timers.start_once("ask", self.now_ns)
        wait_ns = int(self.knobs.layout_wait_s * SECOND_NS)
        first_ns = self._first_node_ns
        self._view.layout_due = first_ns is not None and self.now_ns - first_ns >= wait_ns
        self._map_is_old |= self.now_ns - self._read_ns >= interval_ns
        if self.map is not None:
            self._tell_operations(self.operations.on_tick(self.map, self._view))
        self._ask_for_maps()
        self._growth.on_tick(self.map, self.now_ns)

    # ---- nodes ----

    def _on_suspicion(self, message: Received) -> None:
        """A process got no answer from a node. Every coordinator probes the node, so standbys know its state, too."""
        try:
            said = decode_suspicion(message.body)
        except MalformedRequest as error:
            return self._drop("suspect", error)
        return self._detector.on_suspicion(message.name, said["by"], said["reason"], self.now_ns)

    def _ask_for_beat(self, node: str, is_due: bool = False) -> None:
        """`is_due`: the answer stands for a heartbeat that came just now."""
        self._request(node, HEARTBEAT_REQUEST, partial(self._on_asked, node, is_due))

    def _ask_and_tell(
        self, node: str, question: dict[str, Any], then: Callable[[dict[str, Any] | None], None]
    ) -> None:
        """See `ClusterView.ask`."""

        def on_answer(fields: dict[str, Any]) -> None:
            if self._late.stop(correlation):
                then(fields if fields["type"] == question["type"] else None)

        correlation = self._ask(node, question, on_answer)
        patience_ns = 0 if node in self._view.down else TELL_WITHIN_NS
        self._late.set(correlation, self.now_ns + patience_ns, partial(then, None))

    def _request(self, node: str, body: bytes, answered: Callable[[bytes | None], None]) -> int:
        correlation = self._next_correlation()
        self._answers[correlation] = answered
        subject = self.config.subjects.node_inbox(node)
        self._effects.append(Request(correlation, subject, body))
        while len(self._answers) > ANSWERS_MAX:
            del self._answers[next(iter(self._answers))]
        return correlation

    def _on_probed(self, node: str, body: bytes | None) -> None:
        """The answer to a probe tells nothing of the node's replicas. Another process than before is asked for that."""
        if body is None:
            return self._on_asked(node, False, None)
        try:
            beat = decode_heartbeat(body)
        except MalformedRequest as error:
            return self._drop("answer", error)
        known = self._view.beats.get(node)
        is_known = known is not None and (known.incarnation, known.run) == (
            beat.incarnation,
            beat.run,
        )
        if beat.node != node or not is_known or beat.trouble or beat.leaving:
            return self._ask_for_beat(node)
        assert known is not None
        known.map_version = max(known.map_version, beat.map_version)
        return self._detector.on_heartbeat(beat, self.now_ns, asked=True)

    def _on_asked(self, node: str, is_due: bool, body: bytes | None) -> None:
        if body is None:
            self._detector.on_suspicion(node, self.config.id, "no responders", self.now_ns)
            return self._detector.on_no_responders(node, self.now_ns)
        try:
            beat = decode_heartbeat(body)
        except MalformedRequest as error:
            return self._drop("answer", error)
        return self._take_beat(beat, asked=not is_due) if beat.node == node else None

    def _ask_around(self) -> None:
        """Request the heartbeats that the next step needs."""
        nodes = nodes_to_ask(self.map, self._view) if self.map else set()
        for node in sorted(nodes):
            self._ask_for_beat(node)
        if nodes:
            self._timers.start("ask", self.now_ns + self.knobs.step_retry_ms * MILLISECOND_NS)

    def _tell_suspicions(self) -> None:
        """Groups whose primary is suspected, or is so no longer."""
        for suspicion, is_right in self._detector.take_news():
            for group in self.map.groups.values() if self.map else ():
                if group.primary == suspicion.node and group.state is GroupState.ACTIVE:
                    self._tell(self.failovers.detecting(group, suspicion, is_right))

    # ---- timelines ----

    def _on_told(self, message: Received) -> None:
        """What coordinators tell of takeovers and operations. A standby remembers it, to go on with them."""
        try:
            if len(message.body) > TOLD_BYTES_MAX:
                raise MalformedRequest(f"{len(message.body)} bytes are too many for this event")
            if message.channel == "failover":
                self.failovers.on_event(message.name, decode_body(message.body)[1])
            elif not self.lease.active:
                self.operations.on_event(decode_operation(message.body))
        except MalformedRequest as error:
            self._drop(message.channel, error)

    def _tell(self, timeline: dict[str, Any]) -> None:
        """On the bus, where this coordinator hears it, too; it is known at once because the next step follows it."""
        self.failovers.on_event(timeline["group"], timeline)
        subject = self.config.subjects.failover_event(timeline["group"])
        self._effects.append(Publish(subject, encode_json(timeline)))

    def _tell_begun(self, old: Group, new: Group) -> None:
        """A takeover has begun, if that is why there is a new epoch."""
        member = old.member(old.primary)
        report = self._view.report(old.id, member) if member else None
        outage = self._detector.outages.get(old.primary)
        if new.recovered > old.recovered:
            cause, outage = "forced: an operator has given up the disks of the others", None
        elif old.id in self._view.failovers:
            cause, outage = "an operator has asked for it", None
        elif old.primary in self._detector.down and outage is not None:
            cause = outage.cause
        elif member is None or not self._view.hears(member):
            cause, outage = "it is not there with this disk", None
        elif report is not None and report.status == "restarted":
            cause = "it has restarted"
        elif old.primary != new.primary and old.primary in self._view.full:
            cause, outage = "it has no space to write", None
        elif old.primary != new.primary and old.primary in self._view.clocks.off:
            cause, outage = "its clock is wrong", None
        elif self.failovers.is_recovering(old.id):
            cause, outage = "the attempt before has come to nothing", None
        else:
            return
        timeline = self.failovers.recovering(old, new, outage, cause, self._view, self.now_ns)
        if timeline is not None:
            self._tell(timeline)

    def _tell_completed(self, map: ShardMap, attempts: dict[str, Attempt]) -> None:
        told: list[str] = []
        for timeline, group in self.failovers.unfinished(map.groups):
            attempt = attempts.get(group.id)
            if attempt is not None and attempt.id != (group.epoch, group.token):
                attempt = None
            ended = self.failovers.completed(timeline, group, attempt, self.now_ns)
            self._tell(ended)
            trace(ended, self._tracer)
            told.append(summary(ended))
        self._effects += notes_of(told)

    # ---- operations ----

    def _tell_operations(self, told: Iterable[dict[str, Any]]) -> None:
        for operation in told:
            subject = self.config.subjects.operation_event(operation["id"])
            self._effects.append(Publish(subject, encode_json(operation)))
            trace_operation(operation, self._tracer)

    # ---- administration ----

    def _on_admin(self, message: Received) -> None:
        """Administration; a standby leaves it to the active coordinator."""
        if not self.lease.active or not message.reply:
            return
        if message.name in ABOUT_THE_STORE:
            self._map_is_old = True
            self._about_store.append((self.now_ns, message))
        else:
            self._administer(message)

    def _administer(self, message: Received) -> None:
        codec, reply, since_ns = codec_of(message.body), message.reply, self.now_ns

        def answer(result: dict[str, Any] | BusKVError) -> None:
            headers, failure = None, result if isinstance(result, BusKVError) else None
            self.endpoint.record(self.now_ns - since_ns, failure)
            if isinstance(result, BusKVError):
                headers, result = failure_headers(result), result.to_body()
            self._effects.append(Publish(reply, encode_body(codec, result), headers))

        self._admin.on_request(message.name, message.body, self.map, self.now_ns, answer)
        self._ask_for_maps()

    def _ask_for_maps(self) -> None:
        """Have every node tell the newest map that it remembers, and how its replicas are, while one has to be put into
        force again (R10)."""
        view = self._view
        if view.restoring or (self.map and not self.map.map_version and view.is_behind(self.map)):
            for node in sorted(view.beats):
                self._ask(node, {"type": "remembered"}, self._on_remembered)
                self._ask_for_beat(node)

    def _on_remembered(self, fields: dict[str, Any]) -> None:
        try:
            map = from_document(fields["map"])
        except NOT_UNDERSTOOD as error:
            raise MalformedRequest(f"map is no shard map: {error!r}") from None
        records = [checked_group(record) for record in fields["records"]]
        for record in records:
            known = self._view.records.get(record.id)
            if record.state is GroupState.ACTIVE and (not known or record.epoch > known.epoch):
                self._view.records[record.id] = record
        self._view.remember(map)

    # ---- the map ----

    def _reconcile(self) -> None:
        """Begin the next change of the map, if one is due and none is under way."""
        if not self.lease.active:
            if self.map is not None:
                self._view.remember(self.map)  # the store may lose it before all nodes have it
            self.map, self._wanted, self._attempts, self._store_pending = None, None, {}, 0
            self._timers.stop("store")
            return
        if self._store_pending:
            return
        if self.map is None or self._map_is_old:
            self._map_is_old = False
            return self._read_map()
        self._refused = {id: (a, ns) for id, (a, ns) in self._refused.items() if self.now_ns < ns}
        self._view.running = {id: a.id for id, (a, _) in self._refused.items()} | {
            id: a.id for id, a in self._attempts.items()
            if self.now_ns - a.started_ns < a.patience_ns(self.knobs)
        }  # fmt: skip
        own_ms, now_ms = self.config.clock and self.config.clock(), self.now_ns // MILLISECOND_NS
        self._view.clocks.compare((own_ms or now_ms) - now_ms, len(self.map.nodes))
        opened = {id: attempt for id, attempt in self._attempts.items() if attempt.opened}
        self._view.opened = {id: attempt.id for id, attempt in opened.items()}
        self._view.now_ms = now_ms + self._view.clocks.ahead_ms
        wanted = next_map(self.map, self._view, self.knobs, self.config.token)
        if wanted is not self.map:
            self._wanted, self._document = wanted, to_document(wanted)
            self._ask_store(
                StoreCas(self._next_correlation(), MAP_KEY, self._revision, self._document)
            )
        return None

    def _read_map(self) -> None:
        self._ask_store(StoreGet(self._next_correlation(), MAP_KEY))

    def _ask_store(self, effect: StoreGet | StoreCas) -> None:
        self._store_pending, self._asked_ns = effect.correlation, self.now_ns
        self._effects.append(effect)
        timeout_ns = self.knobs.store_timeout_ms * MILLISECOND_NS
        self._timers.start("store", self.now_ns + timeout_ns)

    def _on_lease(self, stored: Stored) -> None:
        was_active, before = self.lease.active, self.lease.holder
        self._effects += self.lease.on_stored(stored, self.now_ns)
        self._has_news |= self.lease.active != was_active
        if self.lease.holder != before:
            holder = "this one" if self.lease.active else self.lease.holder[:64] or "none"
            self._effects.append(Note(f"the active coordinator is {holder}"))

    def _on_stored(self, stored: Stored) -> None:
        if stored.correlation != self._store_pending:
            return
        if stored.failure is not None:
            # Conflict or no answer: only a read tells. A store that fails is asked again after a pause.
            pause_ns = (20 if stored.conflict else 200) * MILLISECOND_NS
            self._timers.start("store", self.now_ns + pause_ns)
            return
        self._store_pending = 0
        self._timers.stop("store")
        self._revision, self._read_ns = stored.revision, self.now_ns
        if self._wanted is not None and stored.document is self._document:
            return self._take_map(self._wanted)
        self._take_map(stored_map(stored.document, self.map))

    def _hear_anew(self, map: ShardMap) -> None:
        """Heartbeats without a map have not told how large the groups are. And a node that the map lacks may have been
        removed since it was heard: it joins only if it answers."""
        for node, beat in sorted(self._view.beats.items()):
            if node not in map.nodes and 0 < beat.map_version <= map.map_version:
                del self._view.beats[node]
                self._detector.forget(node)
            self._ask_for_beat(node)

    def _take_map(self, map: ShardMap) -> None:
        """The store holds this map: drop attempts that it does not bear out, begin those that it proves to be ours."""
        old, wanted, self._wanted = self.map, self._wanted, None
        self.map = map
        if old is not None and old.map_version > map.map_version:
            self._view.remember(old)
        self._follow_settings(map)
        if old is None or old.map_version != map.map_version:
            self._timers.start("ask", self.now_ns)
            self._tell_operations(self.operations.on_map(map, self._view, self.now_ns))
        if old is None:
            self._hear_anew(map)
        self._answer_about_store()
        self._note_beginnings(old or ShardMap(), map)
        self._tell_completed(map, self._attempts)
        self._attempts = {
            id: attempt
            for id, attempt in self._attempts.items()
            if id in map.groups
            and (map.groups[id].epoch, map.groups[id].token) == attempt.id
            and map.groups[id].state is GroupState.RECOVERING
        }
        if wanted is None or wanted.writer != map.writer:
            if old is not None and old.map_version < map.map_version:
                self._announce(old, map)  # the coordinator that changed it may have died
            return
        assert old is not None, "a change is made to a map that was read"
        self._end_restoring(old, map)
        self._announce(old, map)
        self._tell_operations(self.operations.on_change(old, map, self.now_ns, self._asked_ns))
        begun: list[Attempt] = []
        for id, group in map.groups.items():
            is_new = id not in old.groups or old.groups[id].epoch != group.epoch
            if group.state is GroupState.RECOVERING and is_new:
                if id in old.groups:
                    self._tell_begun(old.groups[id], group)
                self._attempts[id] = Attempt(group, self.now_ns, self.now_ns)
                begun.append(self._attempts[id])
                self._view.failovers.discard(id)
                if self._view.transfers.get(id) == group.primary:
                    del self._view.transfers[id]
        self._drive(*begun)

    def _end_restoring(self, old: ShardMap, new: ShardMap) -> None:
        """A change was made: nothing is remembered any more that the map lacks."""
        newest = self._view.newest
        if newest is None or new.map_version <= newest.map_version:
            return
        if old.map_version < newest.map_version:
            what = f"had version {old.map_version}" if old.map_version else "had lost it"
            text = f"the shard map is restored from version {newest.map_version}: its store {what}"
            self._effects.append(Warn(text))
        self._view.restoring, self._view.newest = False, None
        self._view.forgotten.clear()
        self._view.records.clear()

    def _answer_about_store(self) -> None:
        """Answer the operator's requests about the store, except those that have timed out."""
        while self._about_store and not self._map_is_old:
            asked_ns, message = self._about_store.popleft()
            if self.now_ns - asked_ns < WAIT_NS:
                self._administer(message)

    def _note_beginnings(self, old: ShardMap, new: ShardMap) -> None:
        """Nodes and epochs that are new to this coordinator, and nodes that have left."""
        if new.map_version > old.map_version:  # else the store has forgotten them
            for id in sorted(old.nodes.keys() - new.nodes.keys()):
                self._forget_node(id)
        for id in new.nodes:
            if id not in old.nodes:
                self._detector.expect(id, self.now_ns)
        for id, group in new.groups.items():
            if id not in old.groups or old.groups[id].epoch != group.epoch:
                self._view.since_ns[id] = self.now_ns
                for member in (*group.members, *group.learners):
                    self._detector.expect(member.node, self.now_ns)

    def _follow_settings(self, map: ShardMap) -> None:
        self._detector.settings = settings_of(map, self.knobs)
        self._view.auto_failover = self._detector.settings.auto_failover
        self._view.auto_balance = self._detector.settings.auto_balance

    def _announce(self, old: ShardMap, new: ShardMap) -> None:
        body = encode_json(delta(old, new))
        if len(body) > Sizes(self.config.max_payload_bytes).message:
            body = encode_json(
                delta(new, new)
            )  # it follows no older map, so listeners read the store
        self._effects.append(Publish(self.config.subjects.map_event, body))
        self._effects += notes_of(_changes(old, new))
        self._effects += _emptied(old, new)
        for id, node in sorted(new.nodes.items()):
            before = old.nodes.get(id)
            known = before and (before.state, before.clock_ahead_ms)
            if known != (node.state, node.clock_ahead_ms):
                event = {
                    "node": id, "state": str(node.state), "map_version": new.map_version,
                    "clock_ahead_ms": node.clock_ahead_ms,
                }  # fmt: skip
                subject = self.config.subjects.node_event(id)
                self._effects.append(Publish(subject, encode_json(event)))

    # ---- ranges ----

    def _order_ranges(self) -> None:
        """Tell the primaries which ranges to lose and to gain, until the map says that they have."""
        map, ordered, self._ordered = self.map, self._ordered, {}
        if (due_ns := self._passages.drive(map)) < NEVER_NS:
            self._timers.start("orders", due_ns)
        if map is None or self._view.is_behind(map):
            return
        for group in waiting_groups(map):
            version, again_ns = ordered.get(group.id, (0, 0))
            if version != map.map_version or again_ns <= self.now_ns:
                again_ns = self.now_ns + self.knobs.step_retry_ms * MILLISECOND_NS
                self._ask(
                    group.primary, order_for(group, map), partial(self._on_ranges, group, map)
                )
            self._ordered[group.id] = map.map_version, again_ns
        if self._ordered:
            self._timers.start("orders", min(due_ns, *[ns for _, ns in self._ordered.values()]))

    def _on_ranges(self, group: Group, map: ShardMap, fields: dict[str, Any]) -> None:
        if fields["type"] == "ranges":
            ranges, handed = told_ranges(fields["ranges"]), checked_hand_over(fields["handed"])
            told_ranges([*handed.ranges])
            if handed.number > map.last_epoch + EPOCHS_AHEAD_MAX:
                raise MalformedRequest(f"no map can have given hand-over {handed.number}")
            answer = Confirmed(history_of(group, map), map.map_version, ranges, handed)
            self._view.confirmed[group.id] = answer
        elif group.id in self._ordered:
            self._ordered[group.id] = self._ordered[group.id][0], self.now_ns + REFUSED_NS

    # ---- attempts ----

    def _drive(self, *attempts: Attempt) -> None:
        """Say what is still to be said; what stays unanswered is said again."""
        retry_ns = self.now_ns + self.knobs.step_retry_ms * MILLISECOND_NS
        for attempt in attempts:
            for member, fields in attempt.messages():
                if fields["type"] == "open":
                    clocks = self._view.clocks
                    time_ms = self.now_ns // MILLISECOND_NS + clocks.ahead_ms
                    fields["time"] = (time_ms, clocks.is_agreed)
                self._ask(member.node, fields, partial(self._on_answer, attempt, member))
            attempt.retry_ns = retry_ns
        self._timers.start_once("attempts", retry_ns)

    def _ask(
        self, node: str, fields: dict[str, Any], then: Callable[[dict[str, Any]], None]
    ) -> int:
        """Ask a node; what does not come or is not understood is as good as lost.

        While a group is opened no client asks its primary, so nobody else would notice that the node is down.
        """

        def on_answer(body: bytes | None) -> None:
            try:
                if body is None:
                    self._ask_for_beat(node)
                else:
                    then(decode(body, ANSWERS))
            except MalformedRequest as error:
                self._drop("answer", error)

        return self._request(node, encode_cbor(fields), on_answer)

    def _drive_late(self) -> None:
        """Repeat the messages of attempts that got no answer for a while."""
        unfinished = [attempt for attempt in self._attempts.values() if not attempt.opened]
        self._drive(*(a for a in unfinished if a.retry_ns <= self.now_ns))
        if unfinished:
            self._timers.start("attempts", min(a.retry_ns for a in unfinished))

    def _on_answer(self, attempt: Attempt, member: Member, fields: dict[str, Any]) -> None:
        if self._attempts.get(attempt.group.id) is not attempt:
            return
        sealed_before, opened_before = attempt.is_sealed, attempt.opened
        attempt.on_answer(member, fields)
        promised_epoch = refused_with(fields)
        if attempt.is_sealed and not sealed_before:
            attempt.sealed_ns = self.now_ns
        if attempt.opened and not opened_before:
            attempt.opened_ns = self.now_ns
        if attempt.opened:
            self._view.unreached.discard(attempt.group.id)
            self._note_opened(attempt.group)
        if "forgotten" in fields:
            if checked_group(fields["forgotten"]).served_epoch >= attempt.group.epoch:
                self._map_is_old = True  # this attempt or a later one has become ACTIVE meanwhile
            else:
                self._view.forgotten.add(attempt.group.id)
        if promised_epoch >= attempt.group.epoch:
            # Also the own epoch: a primary that restarted after opening it never resumes it (R7).
            self._view.epoch_floor = max(self._view.epoch_floor, promised_epoch)
            self._give_up(attempt)
        elif attempt.is_unreached:
            self._note_sealed(attempt)
            self._give_up(attempt)
        elif attempt.is_sealed and not sealed_before:
            self._drive(attempt)

    def _give_up(self, attempt: Attempt) -> None:
        id = attempt.group.id
        del self._attempts[id]
        self._refused[id] = attempt, self.now_ns + attempt.pause_ns(self.knobs)

    def _note_sealed(self, attempt: Attempt) -> None:
        """Whose log is the longest is known better now than from heartbeats: the next attempt is under that one."""
        self._view.unreached.add(attempt.group.id)
        for member, last in attempt.sealed.items():
            report = self._view.report(attempt.group.id, member)
            if report is not None:
                report.last = last

    def _note_opened(self, group: Group) -> None:
        """What the primary's last heartbeat told about the time before is over."""
        primary = group.member(group.primary)
        report = self._view.report(group.id, primary) if primary else None
        if report is not None:
            report.epoch, report.token, report.status = group.epoch, group.token, "opened"


def _emptied(old: ShardMap, new: ShardMap) -> list[Warn]:
    moving = {shard.id for shard in old.changing if shard.taker}
    return [
        Warn(f"shard {s.id} begins empty: it was moving, and only lost disks had its records")
        for s in new.changing if s.id in moving and s.state is ShardState.NEW
    ]  # fmt: skip


def _changes(old: ShardMap, new: ShardMap) -> list[str]:
    """Nodes that have come or gone, shards that have gone, and groups that have other members."""
    known = {id: node.state for id, node in old.nodes.items()}
    changes = [f"node {id} is {n.state}" for id, n in new.nodes.items() if known.get(id) != n.state]
    changes += [f"node {id} is removed" for id in known if id not in new.nodes]
    for id in () if old.shards is new.shards else sorted(old.shards.keys() - new.shards.keys()):
        heir = new.merged.get(id)
        changes.append(f"shard {id} is {f'merged into {heir}' if heir else 'deleted'}")
    for id, group in new.groups.items():
        if id not in old.groups or old.groups[id].members != group.members:
            names = ", ".join([member.node for member in group.members])
            changes.append(f"group {id} has the members {names}")
    return changes
