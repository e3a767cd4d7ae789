"""The coordinator's main loop: compute the next shard map, write it, and act on it.

The loop is level-triggered. `next_map` derives every change from the current map and the heartbeats, so a successor
finishes whatever a dead coordinator began. One compare-and-set is in flight at a time, and nothing acts on a new map
before the store has confirmed it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from bus_kv.core.counters import Endpoint
from bus_kv.core.machine import Event, Halt, Publish, Ready, Received, Responded, StoreCas, Stored, StoreGet
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, MalformedRequest
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol.batch import MAX_PAYLOAD_BYTES_MIN, Sizes
from bus_kv.protocol.codec import codec_of, decode_body, encode_body, encode_json
from bus_kv.protocol.format import UnusableFormat
from bus_kv.protocol.messages.events import decode_operation, decode_suspicion
from bus_kv.protocol.messages.heartbeat import Heartbeat, decode_coordinator_beat, decode_heartbeat
from bus_kv.protocol.replies import failure_headers
from bus_kv.protocol.shard_map import GroupState, Node, NodeState, ShardMap, delta, settings_of, stored_map, to_document
from coordinator.admin.operations import Operations, Reporter
from coordinator.admin.recovery import collect_maps, finish_restore, map_to_restore, restored_map, with_log_ranges
from coordinator.admin.upgrade import Coordinators
from coordinator.admin.verbs import PENDING_MAX, STORE_VERBS, WAIT_NS, Admin
from coordinator.balance.balancer import AutoBalancer, with_balance
from coordinator.balance.capacity import is_surplus, observe_demand, with_autoscaling
from coordinator.balance.nodes import ended_moves
from coordinator.balance.shards import with_factors
from coordinator.context import CoordinatorConfig, CoordinatorContext
from coordinator.groups.detector import Detector, Monitor
from coordinator.groups.failover import Failovers, groups_below_min_quorum, next_groups, nodes_to_poll
from coordinator.groups.log_ends import LogEndRecorder
from coordinator.groups.repair import leaving_for_repair, with_repairs
from coordinator.groups.roles import new_epochs, with_write_quorums
from coordinator.groups.scrub import Comparisons, with_scrubs
from coordinator.lease import Lease
from coordinator.placement import Placement
from coordinator.shards.handoff import HandoffDriver, with_finished_handoffs, with_shard_moves
from coordinator.shards.layout import first_layout
from coordinator.shards.ranges import RangeOrders, with_confirmed_ranges, without_unused
from coordinator.shards.staging import with_rename_steps
from coordinator.view import ClusterView

MAP_KEY = "map"
EVENT_BYTES_MAX = 16 << 10
"""Size limit of an event that is kept in memory. Real events are much smaller."""


class CoordinatorMachine:
    """A `Machine` (bus_kv/core/machine.py) whose only durable state is the map in the store.

    It may stop at any moment, and two may believe that they are active: the compare-and-set decides between them.
    """

    is_full = has_deferred = False

    def __init__(self, config: CoordinatorConfig, knobs: Knobs) -> None:
        self.config = config
        self.knobs = knobs
        self._context = context = CoordinatorContext(config, knobs, lambda node: self._monitor.poll(node))
        self._view = view = context.view
        nonce = config.nonce()
        self.dropped = context.effects.dropped
        self.endpoint = Endpoint()
        self._coordinators = Coordinators(context)
        self.lease = Lease(context, nonce, self._coordinators.heard_ns)
        self._placement = Placement(context, self.lease, self._coordinators)
        self.operations = Operations()
        self._detector = Detector(knobs, settings_of(ShardMap(), knobs))
        self._monitor: Monitor = Monitor(context, self._detector, self._on_heartbeat)
        self._failovers = Failovers(context)
        self._log_ends = LogEndRecorder(context)
        self._comparisons = Comparisons(context)
        self._range_orders = RangeOrders(context)
        self._handoffs = HandoffDriver(view, context.calls.ask, lambda: context.now_ns, context.retry_ns)
        self._balancer = AutoBalancer(view, context.query, config.max_payload_bytes)
        self._admin = Admin(view, context.query, context.ask_store, self.operations, config.max_payload_bytes)
        self._reporter = Reporter(context, self.operations, nonce.encode())
        self._is_dirty = True
        """Whether an event of this turn may call for a new map."""
        self._revision = 0
        self._store_pending = 0
        """Correlation of the store request in flight, or 0."""
        self._store_sent_ns = self._store_replied_ns = 0
        self._wanted: ShardMap | None = None
        """The map of the compare-and-set whose outcome is not known yet."""
        self._wanted_document: object = None
        self._reread_version = 0
        """The newest map version in a heartbeat that has caused a read of the store."""
        self._undelivered = 0, 0
        """(version, time) at which no live node had the current map."""
        self._awaiting_read: deque[tuple[int, Received]] = deque(maxlen=PENDING_MAX)
        """Admin requests that need a fresh read of the store, with their arrival times."""

    @property
    def map(self) -> ShardMap | None:
        return self._context.map

    @property
    def has_admin_requests(self) -> bool:
        return self._admin.next_ns() < NEVER_NS

    def wanted_nodes(self, now_ns: int) -> int | None:
        """Return the number for an autoscaler. Return None if autoscaling is off, or the map may be outdated (A3)."""
        map, view = self.map, self._view
        if map is None or map.autoscaling is None or self.lease.why_not_ready(now_ns):
            return None
        # Only a heartbeat can show that the store has lost changes (R10).
        return map.autoscaling.wanted if view.beats and not view.is_behind(map) else None

    def start(self, now_ns: int) -> None:
        self._context.now_ns = now_ns
        self.lease.refresh()
        self._coordinators.start()
        self._context.timers.start("maintenance", now_ns + SECOND_NS, self._maintain)

    def leave(self) -> None:
        """Release the lease, so that a standby need not wait for it to expire, and announce the shutdown."""
        self.lease.release()
        self._coordinators.beat(leaving=True)

    def reconnected(self, now_ns: int, *, has_moved: bool = False) -> None:
        """With `has_moved`, only one NATS server was lost. Its machine may have had a primary, so do not wait."""
        self._context.now_ns = now_ns
        self._detector.on_resume(now_ns, has_moved=has_moved)
        if has_moved:  # the requests in flight are lost
            self._detector.on_server_lost(self.config.id, now_ns)
            self.lease.refresh()
            if self._store_pending:
                self._read_map()

    def set_max_payload(self, limit_bytes: int) -> None:
        """Adopt the limit of this coordinator's connection. The map must also fit into a reply of every node."""
        self._coordinators.max_payload_bytes = limit_bytes
        limits = [max(b.max_payload, MAX_PAYLOAD_BYTES_MIN) for b in self._view.beats.values() if b.max_payload]
        self._admin.max_payload_bytes = self._balancer.max_payload_bytes = min([limit_bytes, *limits])

    # ---- the Machine protocol ----

    def step(self, event: Event, now_ns: int) -> None:
        self._context.now_ns = now_ns
        try:
            self._on_event(event)
        except UnusableFormat as error:
            self.lease.release()  # this coordinator writes no map any more (V4)
            self._context.effects.append(Halt(1, str(error)))

    def _on_event(self, event: Event) -> None:
        match event:
            case Received():
                self._is_dirty |= event.channel in ("heartbeat", "admin")
                try:
                    self._on_message(event)
                except MalformedRequest as error:
                    self._context.effects.drop(event.channel, error)
            case Responded():
                self._is_dirty = True
                self._context.calls.on_responded(event)
            case Stored() if event.correlation == self.lease.pending:
                was_active = self.lease.active
                self.lease.on_stored(event)
                if self.lease.active != was_active:
                    self._is_dirty, self._detector.active_since_ns = True, self._context.now_ns
            case Stored() if on_done := self._context.store_calls.pop(event.correlation, None):
                on_done(event)
            case Stored():
                self._is_dirty = True
                self._on_stored(event)
            case _:
                raise AssertionError("a coordinator has no disk")

    def _on_message(self, message: Received) -> None:
        match message.channel:
            case "suspect":
                report, now_ns = decode_suspicion(message.body), self._context.now_ns
                self._detector.on_suspicion(message.name, report.by, report.reason, now_ns)
            case "heartbeat":
                self._monitor.on_heartbeat(decode_heartbeat(message.body))
            case "coordinator":
                beat = decode_coordinator_beat(message.body)
                self._coordinators.on_heartbeat(beat)
                if beat.successor == self.config.id and not self.lease.active:
                    self.lease.refresh()
            case "admin":
                self._on_admin(message)
            case "failover" | "operation":
                if len(message.body) > EVENT_BYTES_MAX:
                    raise MalformedRequest(f"the event is too large: {len(message.body)} bytes")
                if message.channel == "failover":
                    self.operations.on_failover_event(message.name, decode_body(message.body)[1])
                elif not self.lease.active:
                    self.operations.store(decode_operation(message.body))
            case channel:
                raise AssertionError(f"no such channel: {channel}")

    def on_deadline(self, now_ns: int) -> None:
        self._context.now_ns = now_ns
        if self.lease.deadline_ns <= now_ns:
            self.lease.refresh()
        self._is_dirty |= self._failovers.is_busy or self.has_admin_requests
        for on_due in self._context.timers.pop_due(now_ns):
            on_due()
        self._context.calls.on_deadline(now_ns)
        self._is_dirty |= self._detector.on_deadline(now_ns)

    def next_deadline_ns(self) -> int:
        return min(
            self._context.timers.next_ns,
            self._context.calls.timers.next_ns,
            self.lease.deadline_ns,
            self._admin.next_ns(),
            self._detector.next_deadline_ns(),
        )

    def run_deferred(self, now_ns: int) -> bool:
        del now_ns
        return False

    def take_ready(self, now_ns: int) -> Ready:
        self._context.now_ns = now_ns
        for suspicion, is_suspected in self._detector.take_announcements():
            self._reporter.on_suspicion(suspicion, is_suspected)
        self._monitor.send_probes()
        if self._is_dirty:
            self._is_dirty = False
            self._admin.check(self.map, now_ns)  # first, so that a finished change is not repeated
            self._reconcile()
            self._send_orders()
            self._comparisons.drive(self.map)
        self._admin.check(self.map, now_ns)
        effects = self._context.effects.copy()
        self._context.effects.clear()
        return Ready(effects)

    # ---- write the next map, act on it, announce it ----

    def _reconcile(self) -> None:
        """Start a compare-and-set if the map should change and no store request is in flight."""
        context, view = self._context, self._view
        if not self.lease.active:
            if self.map is not None:
                view.memory.remember(self.map)  # the store may lose it before all nodes have it
            context.map, self._wanted, self._store_pending = None, None, 0
            self._failovers.attempts.clear()
            context.timers.stop("store")
            return
        if self._store_pending:
            return
        if self.map is None or context.map_is_stale:
            context.map_is_stale = False
            self._read_map()
            return
        assert self._wanted is None, "the outcome of the last compare-and-set is known"
        self._failovers.update_view()
        now_ms = context.now_ns // MILLISECOND_NS
        system_ms = self.config.clock() if self.config.clock else now_ms
        unheard = self.map.nodes.keys() - view.beats.keys() - view.down
        view.clocks.compare(system_ms - now_ms, len(self.map.nodes), awaits_votes=bool(unheard))
        view.now_ms = now_ms + view.clocks.ahead_ms
        wanted = next_map(self.map, view, self.knobs, self.config.nonce)
        if wanted is not self.map:
            self._wanted = wanted
            self._wanted_document = document = to_document(wanted)
            self._send(StoreCas(context.effects.next_correlation(), MAP_KEY, self._revision, document))

    def _read_map(self) -> None:
        self._send(StoreGet(self._context.effects.next_correlation(), MAP_KEY))

    def _send(self, request: StoreGet | StoreCas) -> None:
        context, timeout_ns = self._context, self.knobs.store_timeout_ms * MILLISECOND_NS
        self._store_pending, self._store_sent_ns = request.correlation, context.now_ns
        context.effects.append(request)
        context.timers.start("store", context.now_ns + timeout_ns, self._read_map)

    def _on_stored(self, stored: Stored) -> None:
        context = self._context
        if stored.correlation != self._store_pending:
            return
        if stored.failure is not None:
            if not stored.conflict:
                context.note_store(MAP_KEY, stored.failure)
            # A write without a reply may have succeeded. The `writer` in the next read shows that.
            pause_ns = (20 if stored.conflict else 200) * MILLISECOND_NS
            context.timers.start("store", context.now_ns + pause_ns, self._read_map)
            return
        self._store_pending = 0
        context.timers.stop("store")
        self._revision, self._store_replied_ns = stored.revision, context.now_ns
        if self._wanted is not None and stored.document is self._wanted_document:
            context.note_store(MAP_KEY, None)
            self._on_map(self._wanted)
        else:
            self._on_map(stored_map(stored.document, self.map))

    def _on_map(self, map: ShardMap) -> None:
        """Adopt a map that the store has confirmed. If this coordinator wrote it, start its new epochs (I2)."""
        context, view, now_ns = self._context, self._view, self._context.now_ns
        is_own_write = self._wanted is not None and self._wanted.writer == map.writer
        old, context.map, self._wanted = context.map, map, None
        if old is not None and old.map_version > map.map_version:
            view.memory.remember(old)  # the store has lost data (R10)
        view.memory.set_cluster(map)
        view.leaving = leaving_for_repair(map)
        view.settings = self._detector.settings = settings_of(map, self.knobs)
        if old is None or old.map_version != map.map_version:
            context.timers.start("ask_nodes", now_ns, self._poll_nodes)
            self._reporter.publish(self.operations.on_map(map, view, now_ns))
        if old is None:
            self._monitor.on_first_map(map)
            view.work.delays.adopt(self.lease.inherited)
        while self._awaiting_read and not context.map_is_stale:
            arrived_ns, message = self._awaiting_read.popleft()
            if now_ns - arrived_ns < WAIT_NS:
                self._administer(message)
        self._monitor.on_map(old or ShardMap(), map)
        self._reporter.complete_failovers(map, self._failovers.attempts)
        self._failovers.drop_finished(map)
        if not is_own_write:
            if old is not None and old.map_version < map.map_version:
                self._announce(old, map)  # its writer may have died before announcing it
            return

        assert old is not None, "a compare-and-set follows a read"
        finish_restore(context, old, map)
        self._announce(old, map)
        self._reporter.publish(self.operations.on_change(old, map, now_ns, self._store_sent_ns))
        begun = [g for g in new_epochs(old, map) if g.state is GroupState.RECOVERING]
        for group in begun:
            if before := old.groups.get(group.id):
                outage = self._detector.outages.get(before.primary)
                self._reporter.begin_failover(before, group, outage)
        self._failovers.begin(begun)

    def _announce(self, old: ShardMap, new: ShardMap) -> None:
        """Publish a change of the map to nodes and clients."""
        body = encode_json(delta(old, new))
        if len(body) > Sizes(self._coordinators.max_payload_bytes).message:
            # Listeners see a gap in the versions and read the whole map.
            body = encode_json(delta(new, new))
        self._context.effects.append(Publish(self.config.subjects.map_event, body))
        self._reporter.on_map_change(old, new)

    def _on_heartbeat(self, beat: Heartbeat) -> None:
        """Record a node's load, and repeat announcements that it has missed."""
        context, view, map = self._context, self._view, self.map
        if not self.lease.active or map is None:
            return
        self._failovers.repeat_activation(beat.node, map)
        self._log_ends.on_heartbeat(beat, map)
        # Nodes learn of a newer map from each other, but only if one of them received it.
        versions = [other.map_version for id, other in view.beats.items() if id not in view.down]
        if max(versions, default=-1) < map.map_version:
            version, since_ns = self._undelivered
            if version != map.map_version or since_ns + SECOND_NS <= context.now_ns:
                self._undelivered = map.map_version, context.now_ns
                if version == map.map_version:
                    self._announce(map, map)
        view.loads.on_heartbeat(beat, map, context.now_ns)
        if beat.map_version > max(map.map_version, self._reread_version):
            # Read once per version: further reads do not help if the store has lost it.
            context.map_is_stale, self._reread_version = True, beat.map_version

    # ---- periodic work ----

    def _maintain(self) -> None:
        """Do the work that depends on time alone."""
        context, now_ns = self._context, self._context.now_ns
        self._is_dirty = True
        interval_ns = self._detector.interval_ns
        context.timers.start("maintenance", now_ns + min(SECOND_NS, interval_ns), self._maintain)
        context.timers.start_once("ask_nodes", now_ns, self._poll_nodes)
        waited_ns = now_ns - self._monitor.first_heartbeat_ns
        self._view.work.layout_due = waited_ns >= int(self.knobs.layout_wait_s * SECOND_NS)
        active_ns = now_ns - self._detector.active_since_ns
        self._view.scrubs.may_begin = self.lease.active and active_ns >= self.knobs.scrub_after_s * SECOND_NS
        # The compare-and-set of a dead coordinator may succeed late, and is then not announced.
        context.map_is_stale |= now_ns - self._store_replied_ns >= interval_ns
        if self.map is not None:
            self._reporter.publish(self.operations.on_tick(self.map, self._view))
        collect_maps(context, self._monitor.poll)
        self.set_max_payload(self._coordinators.max_payload_bytes)
        self._balancer.on_tick(self.map, now_ns)
        observe_demand(self.map or ShardMap(), self._view, now_ns)
        below = groups_below_min_quorum(self.map, self._view) if self.map else []
        self._view.work.delays.observe("below quorum", below, self.knobs.refill_wait_s)
        self._coordinators.on_tick()
        self._placement.on_tick(is_busy=bool(self._detector.suspicions or self._wanted or self.has_admin_requests))

    def _poll_nodes(self) -> None:
        context = self._context
        if self.map and (nodes := nodes_to_poll(self.map, self._view)):
            for node in sorted(nodes):
                self._monitor.poll(node)
            context.timers.start("ask_nodes", context.now_ns + context.retry_ns, self._poll_nodes)

    def _send_orders(self) -> None:
        """Order primaries to lose and gain ranges, until the map records that they have."""
        due_ns = min(self._handoffs.drive(self.map), self._range_orders.drive(self.map))
        if due_ns < NEVER_NS:
            self._context.timers.start("orders", due_ns, self._send_orders)

    # ---- administration ----

    def _on_admin(self, message: Received) -> None:
        if not self.lease.active or not message.reply:
            return
        if message.name in STORE_VERBS:
            self._context.map_is_stale = True
            self._awaiting_read.append((self._context.now_ns, message))
        else:
            self._administer(message)

    def _administer(self, message: Received) -> None:
        respond = partial(self._respond, message, self._context.now_ns)
        self._admin.on_request(message.name, message.body, self.map, self._context.now_ns, respond)
        collect_maps(self._context, self._monitor.poll)

    def _respond(self, request: Received, began_ns: int, result: Mapping[str, object] | BusKVError) -> None:
        failure = result if isinstance(result, BusKVError) else None
        self.endpoint.record(self._context.now_ns - began_ns, failure)
        body = encode_body(codec_of(request.body), result.to_body() if isinstance(result, BusKVError) else result)
        self._context.effects.append(Publish(request.reply, body, failure_headers(failure) if failure else None))


# ---- the next map: pure functions ----


def next_map(old: ShardMap, view: ClusterView, knobs: Knobs, nonce: Callable[[], str]) -> ShardMap:
    """Return the map with all changes that are due, or `old` itself if there are none."""
    if newest := map_to_restore(view, old):
        return restored_map(old, newest, view, nonce)
    if any(beat.map_version > old.map_version for beat in view.beats.values()):
        return old  # the map is stale, or the store has lost data (R10)
    map = _with_roles(old, view, nonce)
    if not old.keyspaces and map is old:
        map = first_layout(old, view, knobs, nonce)
    for change in [*view.requests.changes.values()] if old.keyspaces else ():
        map = change(map, view, nonce)
        if _identities(old) - _identities(map):
            break  # a stopped group was deleted: reply to that before its ranges are reused
    map = with_factors(with_rename_steps(map, view))
    if map.groups == old.groups:
        map = with_balance(map, view, nonce)
    map = with_shard_moves(map, view, nonce)
    map = with_log_ranges(map, view)
    # Completions come last, so that an operator's change cannot undo one within the same version.
    map = with_confirmed_ranges(map, view)
    map = with_finished_handoffs(map, view)
    map = without_unused(map, view)
    map = with_autoscaling(map, view)
    map = with_repairs(with_scrubs(map, view), view)
    if map is old:
        return old
    map = with_write_quorums(old, map)
    assert map.format >= old.format, "V2: the format never falls"
    for id, group in map.groups.items():
        before = old.groups.get(id)
        if before and (before.epoch, before.nonce) == (group.epoch, group.nonce):
            assert before.primary == group.primary, "R7: an epoch has one primary"
            assert before.members == group.members, "members change only with the epoch"
        else:
            assert max(old.last_epoch, view.attempts.epoch_floor) < group.epoch <= map.last_epoch, "I1"
            assert group.state is GroupState.RECOVERING, "I3: an epoch opens before it serves"
    # The id comes with the first group. An earlier map has no data, and must not displace a lost one (R10).
    writer = nonce()
    return map.changed(writer=writer, cluster=old.cluster or (writer if map.groups else ""))


def _identities(map: ShardMap) -> set[tuple[str, int]]:
    return {(id, group.created) for id, group in map.groups.items()}


def _with_roles(old: ShardMap, view: ClusterView, nonce: Callable[[], str]) -> ShardMap:
    """Update the node states and reconfigure groups. If no group needs that, start or end replica moves."""
    map = replace(old, nodes=_next_nodes(old, view))
    groups = next_groups(map, view, nonce)
    if groups == old.groups:
        requested = {
            id: replace(groups[id], move=move)
            for id, move in sorted(view.requests.moves.items())
            if id in groups and groups[id].move != move
        }
        groups |= requested or ended_moves(map, view)
    if groups == old.groups and map.nodes == old.nodes:
        return old
    last_epoch = max([old.last_epoch, *(group.epoch for group in groups.values())])
    return replace(map, groups=groups, last_epoch=last_epoch)


def _next_nodes(old: ShardMap, view: ClusterView) -> dict[str, Node]:
    nodes = dict(old.nodes)
    used = {node for group in old.groups.values() for node in group.all_nodes}
    for id, beat in sorted(view.beats.items()):
        known = nodes.get(id)
        if known is None and id in view.down:
            continue  # it was removed or never joined
        state = NodeState.DOWN if id in view.down else NodeState.UP
        was_drained = known is not None and known.state in (NodeState.DRAINING, NodeState.DRAINED)
        if view.requests.drains.get(id, was_drained) or is_surplus(id, old):
            state = NodeState.DRAINING if id in used else NodeState.DRAINED
        ahead_ms = view.clocks.off.get(id, 0)
        if known is not None and known.clock_ahead_ms and ahead_ms:
            ahead_ms = known.clock_ahead_ms  # measurements jitter; avoid rewriting the map
        nodes[id] = Node(id, beat.incarnation, state, beat.zone, beat.weight, ahead_ms, beat.version, beat.formats)
    for id, node in old.nodes.items():
        if id in view.down and id not in view.beats and node.state is NodeState.UP:
            nodes[id] = replace(node, state=NodeState.DOWN)
    return nodes
