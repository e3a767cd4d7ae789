"""The machine of a node. It dispatches events to its components, and collects their output at the end of each turn.

A write passes here three times: `step` hands the request to `Requests`, `take_ready` sends the new log entry to the
followers and the disk, and `_on_durable` reports the fsync to the log.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import Any

from bus_kv.core import machine
from bus_kv.core.disk import Answered, Append, EntryRow, ReplicaRow, Truncation
from bus_kv.core.effects import Effects
from bus_kv.core.loads import Loads
from bus_kv.core.machine import Calls, Event, Halt, Publish, Ready, Received, Subscribe
from bus_kv.core.node_calls import NodeCalls
from bus_kv.core.timers import NEVER_NS, Timers
from bus_kv.core.tracing import Tracer
from bus_kv.errors import BusKVError, MalformedRequest, Overloaded
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol import shard_map
from bus_kv.protocol.batch import Sizes
from bus_kv.protocol.codec import EPOCH, codec_of, context_in, encode_cbor, unshaped
from bus_kv.protocol.format import FORMATS, UnusableFormat, can_use, require_format
from bus_kv.protocol.keys import PATTERNS_FORMAT
from bus_kv.protocol.messages.base import T, bind, to_wire
from bus_kv.protocol.messages.delta import MapDelta, apply_delta, decode_delta
from bus_kv.protocol.messages.events import decode_suspicion
from bus_kv.protocol.messages.heartbeat import Heartbeat, decode_coordinator_beat, decode_heartbeat
from bus_kv.protocol.operations import require_kinds
from bus_kv.protocol.public_map import PublicMap
from bus_kv.protocol.requests import DataRequest, InfoRequest, RoutedRequest, SliceRequest, SqlRequest, has_patterns
from bus_kv.protocol.shard_map import NodeState, ShardMap, are_different_clusters, changed_records
from bus_kv.protocol.status import ClusterStats, Health
from bus_kv.protocol.verbs import VERBS, decode_request, parse_request
from bus_kv.protocol.watch import ChangesRequest
from bus_kv.subjects import REFRESHES
from nodes.context import Component, Context, NodeConfig
from nodes.disk import NodeDisk
from nodes.dispatch import Dispatcher
from nodes.gateway.arrivals import default_keyspace
from nodes.gateway.gateway import Gateway
from nodes.gateway.ranks import keyspace_of
from nodes.gateway.relay import Relay
from nodes.gateway.transactions import Transactions
from nodes.gateway.unroutable import Unroutable, can_route
from nodes.gateway.uploads import Uploads
from nodes.gateway.watches import Watches
from nodes.gateway.weights import Weights
from nodes.groups.amnesia import AmnesiaGuard
from nodes.groups.cut import Pauses
from nodes.groups.failover import Failover
from nodes.groups.handoff import Handoffs
from nodes.groups.limits import Limits
from nodes.groups.membership import Membership
from nodes.groups.requests import Requests
from nodes.groups.scope import SubjectScope
from nodes.groups.slices import Slices
from nodes.groups.transport import Subscriptions, Transport
from nodes.integrity.damage import DamageGuard
from nodes.integrity.scrub import Scrubber
from nodes.kv.request import ReplyTo
from nodes.memory import Budget
from nodes.payload import PayloadLimits
from nodes.replica import Replica, Replicas
from nodes.replication.local_log import Status
from nodes.shares import HEAVIEST, REQUEST_COST
from nodes.sql.query import SqlGateway
from nodes.sql.source import SqlSource
from nodes.status import reports
from nodes.status.disk_watch import DiskWatch
from nodes.status.heartbeats import Beats, HeartbeatSender, Suspicions, report_of
from nodes.status.map_reader import MapReader
from nodes.status.prober import PeerProber

Reply = Callable[[dict[str, Any] | BusKVError], None]

FORGET_AFTER_NS = 10 * SECOND_NS
"""How long a request to another node waits for its reply."""
VERB_OPERATIONS = 2
"""A single request counts as this many operations of a batch toward the size of a turn."""
STRANGERS_MAX = 16
"""Maximum number of heartbeats kept for nodes that are not in the map yet."""

_next_ns: Callable[[Timers[Any]], int] = attrgetter("next_ns")
SHARE_INTERVAL_NS = 100 * MILLISECOND_NS
"""Shortest interval at which the memory is divided again."""


class NodeMachine(Context):
    """Owns a node's replicas and components, and routes events to them. It does no I/O (bus_kv/core/machine.py).

    The process restores the map and the replicas, and then calls `start`. The driver must perform each turn's effects
    in order, complete appends in order, and answer every disk query. In return, the machine reports no promise and no
    log entry as durable before its `AppendCompleted`.
    """

    def __init__(self, config: NodeConfig, knobs: Knobs) -> None:
        super().__init__(config, knobs)
        self.peers: Beats = {}
        """Newest heartbeat of each other node."""
        self.loads = Loads(knobs.load_window_s)
        self.payload = PayloadLimits(config.max_payload_bytes)
        self.effects = effects = Effects()
        self.disk = disk = NodeDisk(effects)
        self.replicas = replicas = Replicas(Budget.of(knobs), self.peers)
        self.calls = calls = NodeCalls(lambda: self.now_ns, effects, config.subjects, FORGET_AFTER_NS)
        self.tracer = tracer = Tracer(config.secret, lambda: self.now_ns, effects.append)

        self._map_reader = MapReader(self, effects)
        self.fetch_map = self._map_reader.fetch
        self.transport = Transport(self, effects)
        self._heartbeats = HeartbeatSender(self, effects, replicas, calls, self.heartbeat, self._run)
        self.beat = self._heartbeats.beat
        self._subscriptions = Subscriptions(self, effects)
        self.amnesia_guard = AmnesiaGuard(self, effects, disk, replicas, self._map_reader.refresh, self.beat)
        self.membership = Membership(
            self,
            effects,
            disk,
            replicas,
            calls,
            tracer,
            self.amnesia_guard,
            self.transport,
            self._subscriptions,
            self.beat,
        )
        self.failover = Failover(self, disk, replicas, self.amnesia_guard, self.membership, self.beat)
        self.disk_watch = DiskWatch(
            self, effects, disk, replicas, self.peers, lambda: self._appended[0][1] if self._appended else 0, self.beat
        )
        self.damage_guard = DamageGuard(self, effects, replicas, self.beat)
        self._scrubs = Scrubber(self, disk, replicas, self.beat)
        self._slices = Slices(self, calls, self.transport)
        self.requests = Requests(self, effects, disk, replicas, tracer, self.payload, self._slices)
        self.suspicions = Suspicions(self, effects, replicas)
        prober = PeerProber(self, effects, replicas, calls)
        self.weights = Weights(self, effects, prober, self._heartbeats.publish)
        sql_source = SqlSource(self, disk, replicas, tracer)
        self.sql = SqlGateway(self, effects, disk, calls, sql_source, self._map_reader, self.stats)
        self.gateway = Gateway(self, effects, replicas, tracer, self.payload, self.requests)
        self._transactions = Transactions(self, replicas, self.requests.request_ids, self.gateway)
        self.gateway.start_transaction = self._transactions.start
        self.gateway.start_alone = self._on_verb
        self._relay = Relay(self, effects, replicas, self.gateway, self.peers, prober)
        self._uploads = Uploads(self)
        self._unroutable = Unroutable(self, self._map_reader)
        self._handoffs = Handoffs(self, effects, disk, replicas)
        self._watches = Watches(self, replicas, calls, self.requests)
        self.limits = Limits(self, replicas, self.loads, self.beat)
        pauses = Pauses(self, replicas)
        self._dispatcher = Dispatcher(
            node=self,
            effects=effects,
            disk=disk,
            replicas=replicas,
            transport=self.transport,
            failover=self.failover,
            snapshots=self.membership.snapshots,
            handoffs=self._handoffs,
            sql=self.sql,
            feeds=self._watches.feeds,
            pauses=pauses,
            scrubs=self._scrubs,
            heartbeat=self.heartbeat,
        )
        self.express = self._dispatcher.express
        self._components: list[Component] = [
            self._heartbeats,
            self._map_reader,
            self.gateway,
            self._relay,
            self.sql,
            self.membership.snapshots,
            self.membership,
            self.amnesia_guard,
            self.disk_watch,
            self._scrubs,
            self.requests,
            self.requests.large_writes,
            self.suspicions,
            self.weights,
            self.limits,
            self._transactions,
            self._uploads,
            self._unroutable,
            self._subscriptions,
            self._handoffs,
            self._watches,
            self.sql.source,
            self.sql.results,
            pauses,
            self.calls,
        ]
        self._timers = [component.timers for component in self._components]
        self._logged_roles: dict[str, tuple[Status, int]] = {}
        """Group -> the status and epoch that were last logged for the operator."""
        self._appended: deque[tuple[int, int, list[Replica], list[Callable[[], None]]]] = deque()
        """Appends in flight: (ticket, start time, replicas with rows in it, callbacks)."""
        self._upkeep_ns = 0
        self._maintenance_failure = ""
        self._logged_problems: list[str] = []
        self._logged_map = self.map
        """The map as of the last append."""

    # ---- the turn ----

    def step(self, event: Event, now_ns: int) -> None:
        self.now_ns = now_ns
        if now_ns >= self._upkeep_ns:  # heartbeats arrive all the time, so this needs no timer
            self._keep_up()
        match event:
            case Calls():
                self._on_calls(event)
            case Received():
                self._on_message(event)
            case machine.AppendCompleted(ticket):
                if self.disk.log_stalled:
                    self._stall(log="")
                self._on_durable(ticket)
            case machine.Responded(correlation, body):
                if not (self.calls.on_responded(event) or self._relay.on_responded(event)):
                    self.gateway.on_response(correlation, body, now_ns)
            case machine.Stored(correlation) if correlation == self.amnesia_guard.correlation:
                self.amnesia_guard.on_stored(event)
            case machine.Stored():
                self._on_stored(event)
            case Answered(ticket, result):
                self.disk.queries.pop(ticket)(result)
            case machine.HeavyHeld(is_held):
                self.gateway.hold_heavy(is_held)
            case machine.RowsWanted():
                self.sql.on_rows_wanted(event)
            case _:
                self._on_disk_report(event)

    def _on_disk_report(self, event: Event) -> None:
        match event:
            case machine.AppendStalled(reason):
                self._stall(log=reason)
            case machine.FlushStalled(reason):
                self._stall(state=reason)
            case machine.MaintenanceFailed(reason):
                self._maintenance_failure = reason
                self._log_problems()
            case machine.DamageFound(damage):
                self.damage_guard.report(damage)
            case machine.Checkpointed(lasts):
                for group in [group for group in lasts if group in self.replicas]:
                    self.replicas.use(group).store.flusher.checkpointed = lasts[group]

    def _on_calls(self, calls: Calls) -> None:
        if (longest := max(map(len, calls.bodies))) > self.payload.own_bytes:
            self.payload.on_oversized(longest, self.now_ns)
        if calls.is_direct or self.weights.leads_all:
            self.gateway.accept(calls, self.now_ns)
            self.weights.count(calls)
        else:
            self.weights.count(calls, self._relay.accept(calls))

    def _on_message(self, message: Received) -> None:
        if len(message.body) > self.payload.own_bytes and message.channel in machine.REQUESTS:
            self.payload.on_oversized(len(message.body), self.now_ns)
        match message.channel:
            case "shard" | "read":
                self.requests.on_shard_message(message)
            case "requests":
                self.requests.on_node_message(message)
            case "replicate":
                self._dispatcher.on_replicate(message)
            case "verb":
                self._on_verb(message)
            case machine.ENVELOPES:
                self._relay.on_message(message)
            case "node":
                self._dispatcher.on_message(message)
            case "heartbeat":
                self._on_event(message, decode_heartbeat, self._on_heartbeat)
            case "coordinator":
                self._on_event(message, decode_coordinator_beat, lambda b: self.payload.on_coordinator(b, self.now_ns))
            case "map":
                self._on_event(message, decode_delta, self._on_delta)
            case "suspect":
                self._on_event(message, decode_suspicion, bind(self.suspicions.on_report, message.name))
            case channel:
                raise AssertionError(f"no such channel: {channel}")

    def _on_event(self, message: Received, decode: Callable[[bytes], T], handle: Callable[[T], None]) -> None:
        try:
            event = decode(message.body)
        except MalformedRequest as error:
            self.effects.drop(message.channel, error)
        else:
            handle(event)

    def take_ready(self, now_ns: int) -> Ready:
        """End the turn. Most turns have little to do, so each step is skipped unless it has work."""
        self.now_ns = now_ns
        if self.gateway.dirty or self.gateway.outbox or self.gateway.unanswered:
            self.gateway.send(now_ns)
        self.requests.operations = 0
        append = None
        if self.replicas.dirty or self.replicas.deferred or self.disk.after_append or self.map is not self._logged_map:
            append = self._replicate()
        if self._subscriptions.shards is not self.map.shards:
            self._subscriptions.follow_map()
        if self.disk.detached_ranges or self._handoffs.detached_requests:
            self._handoffs.end_turn()
        if self.requests.replies:
            self.effects += self.requests.take_replies()
        if self.transport.notices:
            self.effects += self.transport.take_notices()
        effects = self.effects.copy()
        self.effects.clear()
        return Ready(effects, append)

    def _replicate(self) -> Append | None:
        """Send the new entries of all groups to their followers, and return one append of the local log for them."""
        entries: list[EntryRow | Truncation] = []
        rows: list[ReplicaRow] = []
        appending: list[Replica] = []
        role_changes: list[str] = []
        replicas = self.replicas.take_dirty()
        for replica in replicas:
            log = replica.log
            added, row = log.take_rows()
            if replica.id in self.amnesia_guard.groups:
                self.amnesia_guard.end_if_caught_up(log)
            if added or row is not None:
                appending.append(replica)
                entries += added
                rows += [row] if row is not None else []
            for entry in added:
                if type(entry) is Truncation and entry.keep:
                    self.transport.announce_truncation(entry)
            if (trim := replica.end_turn()) is not None:
                self.effects.append(trim)
            for message in log.take_messages() if log.progress else ():
                subject = self.config.subjects.group_replicate(replica.id)
                self.effects.append(Publish(subject, encode_cbor(to_wire(message))))
            if log.is_active and replica.store.locks:
                self._transactions.watch(replica.id)
            is_readable = log.follower.fresh_ns > 0 and log.applied_seq >= log.whole_seq
            role = (self.is_running, log.status, log.promised, log.group, is_readable, replica.differs)
            if role != replica.role:
                replica.role = role
                role_changes += self._role_change(replica)
                self._subscriptions.update(replica)
        self.replicas.end_turn(replicas)
        if role_changes:
            self.effects += machine.notes_of(role_changes)

        is_new_map = self.map is not self._logged_map
        if not (entries or rows or self.disk.after_append or is_new_map):
            return None
        map = shard_map.document_change(self._logged_map, self.map) if is_new_map else None
        append, callbacks = self.disk.take_append(entries, rows, map)
        self._appended.append((append.ticket, self.now_ns, appending, callbacks))
        self._logged_map = self.map
        return append

    def _on_durable(self, ticket: int) -> None:
        """Report an fsync to the replicas whose rows it covers. A follower acknowledges; a primary may commit."""
        replicas = self.replicas
        while self._appended and self._appended[0][0] <= ticket:
            _, _, appending, callbacks = self._appended.popleft()
            for replica in appending:
                if replica.id in replicas.deferred:
                    replicas.use(replica.id)
                if replica.log.on_durable() and replicas.get(replica.id) is replica:
                    replicas.dirty[replica.id] = replica
            for callback in callbacks:
                callback()

    def on_deadline(self, now_ns: int) -> None:
        self.now_ns = now_ns
        self.transport.forget_replies(now_ns)  # heartbeats are frequent enough for this
        self.replicas.on_deadline(now_ns)
        for component in self._components:
            if component.timers.next_ns <= now_ns or component is self._watches:
                component.on_deadline(now_ns)

    def next_deadline_ns(self) -> int:
        if self.replicas.dirty:
            self.replicas.note_deadlines(self.replicas.dirty.values())
        is_watched = self._watches.clients or self._watches.feeds.timers.next_ns < NEVER_NS
        watches_ns = self._watches.next_work_ns() if is_watched else NEVER_NS
        if self.gateway.dirty or self.gateway.outbox or self.gateway.unanswered:
            return self.now_ns
        return min(watches_ns, self.replicas.next_ns, *map(_next_ns, self._timers))

    def run_deferred(self, now_ns: int) -> bool:
        self.now_ns = now_ns
        self.replicas.run_deferred()
        return bool(self.effects) or bool(self.requests.replies)

    @property
    def has_deferred(self) -> bool:
        return bool(self.replicas.deferred)

    @property
    def is_full(self) -> bool:
        return self.requests.operations >= self.knobs.turn_operations_max

    def _role_change(self, replica: Replica) -> list[str]:
        """Return a log line if the replica has become primary or follower of a new epoch."""
        log, epoch = replica.log, replica.log.promised[EPOCH]
        is_stable = log.is_active or log.status is Status.FOLLOWING
        if not is_stable or self._logged_roles.get(replica.id) == (log.status, epoch):
            return []
        self._logged_roles[replica.id] = (log.status, epoch)
        if log.is_active:
            return [f"this node is the primary of group {replica.id} in epoch {epoch}"]
        return [f"this node follows {log.primary} in group {replica.id}, epoch {epoch}"]

    def _keep_up(self) -> None:
        """Close the sample if it is due, divide the memory anew, and let the costs of the keyspaces decay."""
        if self.now_ns >= self.requests.samples.end_ns:
            self.requests.samples.close(self.map, self.now_ns)
        self._upkeep_ns = min(self.now_ns + SHARE_INTERVAL_NS, self.requests.samples.end_ns)
        self.replicas.share_limits()
        self.shares.decay(self.now_ns)
        self._log_problems()

    @property
    def resource_problems(self) -> list[str]:
        """Problems that an operator has to mend, although the node still serves."""
        problems = []
        if self.replicas.is_full:
            problems.append("has no memory for new keys: delete keys, raise its --memory-mb, or add nodes")
        if self._maintenance_failure:
            problems.append(f"cannot maintain its state: {self._maintenance_failure}")
        return problems

    def _log_problems(self) -> None:
        before, self._logged_problems = self._logged_problems, self.resource_problems
        for problem in [problem for problem in self._logged_problems if problem not in before]:
            self.effects.warn(f"this node {problem}")
        if before != self._logged_problems:
            self.beat()

    def _stall(self, log: str | None = None, state: str | None = None) -> None:
        """Record why the log or the state cannot write. An empty reason ends the stall; None changes nothing."""
        before = self.disk.trouble
        self.disk.log_stalled = self.disk.log_stalled if log is None else log
        self.disk.flush_stalled = self.disk.flush_stalled if state is None else state
        # On a full disk the log may follow the state.
        if before.partition(":")[0] != self.disk.trouble.partition(":")[0]:
            self.effects.warn(f"this node {self.disk.trouble or 'can write again'}")
        if bool(before) != bool(self.disk.trouble):
            self.beat()

    # ---- requests to any node: bkv.<verb> ----

    def _on_verb(self, message: Received, keyspace: str = "default") -> None:
        is_routed = message.name in VERBS and VERBS[message.name].kind in ("operation", "routed")
        room = self.gateway.room
        if is_routed and room(HEAVIEST) <= 0 and room(self.shares.rank(keyspace_of(self, message))) <= 0:
            refusal = self.requests.refuse_overloaded(message)  # before the cost of decoding
            self.effects += [refusal] if refusal else []
            return
        self.requests.operations += VERB_OPERATIONS
        verb = message.name
        reply_to = ReplyTo(message.reply, codec_of(message.body), verb, self.now_ns)
        reply = partial(self.requests.send, reply_to)
        trace = context_in(message.headers) if message.headers else ""
        if trace:
            reply_to.span = self.tracer.begin(f"gateway {verb}", [trace], {"db.operation.name": verb})
            trace = reply_to.span.context
        try:
            reply_to.codec, fields = decode_request(verb, message.body)
            scope = SubjectScope.parse(message.scope) if message.scope else None
            if message.shard:
                keyspace = default_keyspace(message, self.map)
                self.weights.count_direct(1)
            if scope is not None:
                scope.set_keyspace(fields)
            elif keyspace != "default":
                fields.setdefault("keyspace", keyspace)
            request = parse_request(verb, fields, self.sizes)
            if isinstance(request, DataRequest) and request.batch.atomic and self.map.keyspaces:
                require_kinds(self.map.format, request.batch.kinds)  # a participant's refusal looks like a conflict
            if has_patterns(request) and self.map.keyspaces:
                require_format(self.map.format, PATTERNS_FORMAT, "match")
            if scope is not None:
                scope.check_request(verb, request, self.map)
        except BusKVError as error:
            self.shares.charge(keyspace_of(self, message), REQUEST_COST, len(message.body))
            reply(error)
            return
        self.shares.charge(keyspace_of(self, message, str(fields.get("keyspace", ""))), REQUEST_COST, len(message.body))
        if isinstance(request, InfoRequest):
            self._describe_cluster(request, scope, reply)
        elif isinstance(request, SliceRequest):
            self._slices.fetch(request, reply_to.codec, reply)
        elif isinstance(request, SqlRequest):
            self.sql.start(request, reply_to.codec, reply, trace)
        elif can_route(request, self.map) or not self.map.keyspaces:
            self._route(request, scope, reply_to, trace)
        else:
            route = partial(self._route, request, scope, reply_to, trace)
            self._unroutable.hold(request, len(message.body), route, reply)

    def _route(self, request: RoutedRequest, scope: SubjectScope | None, reply_to: ReplyTo, trace: str) -> None:
        reply = partial(self.requests.send, reply_to)
        if isinstance(request, ChangesRequest):
            self._watches.start(request, reply_to)
        elif not isinstance(request, DataRequest) or request.piece is None:
            self.gateway.start(request, self.now_ns, reply, trace)
        elif whole := self._uploads.take(request, reply, scope.keyspace if scope else ""):
            self.gateway.start(whole, self.now_ns, reply, trace)

    def _describe_cluster(self, request: InfoRequest, scope: SubjectScope | None, reply: Reply) -> None:
        def on_map(map: PublicMap | BusKVError) -> None:
            reply(map if isinstance(map, BusKVError) else unshaped(scope.filter_map(map) if scope else map))

        if request.verb == "health":
            self.check_health(self.now_ns, lambda h: reply(h if isinstance(h, BusKVError) else unshaped(h)))
        elif request.verb == "samples":
            reply(reports.samples(self, self.replicas, self.requests.samples, request.since_s))
        elif request.verb == "stats":
            stats = self.stats()
            reply(unshaped(scope.filter_stats(stats, self.map) if scope else stats))
        elif request.cached:
            on_map(self.map.public(self.map.ordered(scope.keyspace) if scope else None))
        else:
            self._map_reader.read(on_map)

    def stats(self) -> ClusterStats:
        beats, endpoints = self.peers | {self.config.id: self.heartbeat()}, self.requests.endpoints.values()
        return reports.stats(self, beats, self.loads, endpoints, self.suspicions.shown(), self.effects.dropped.counts)

    def health(self, store_trouble: str, beats: Beats) -> Health:
        silent = {id: why for id, why in self.gateway.peers.silent_groups.items() if not self.replicas.use_primary(id)}
        return reports.health(self, silent, store_trouble, beats, self.peers, self.payload)

    def check_health(self, now_ns: int, reply: Callable[[Health | BusKVError], None]) -> None:
        """Reply to `health` when both the map's store and the other nodes have been checked."""
        self.now_ns = now_ns
        if self._heartbeats.is_full:
            reply(Overloaded("too many health requests in progress; send it again"))
            return
        trouble: str | None = None
        beats: Beats | None = None

        def take(result: str | Beats) -> None:
            nonlocal trouble, beats
            trouble, beats = (result, beats) if isinstance(result, str) else (trouble, result)
            if trouble is not None and beats is not None:
                reply(self.health(trouble, beats))

        self._map_reader.check(take)
        self._heartbeats.poll_nodes(take)

    # ---- the shard map ----

    def why_foreign(self, stored: ShardMap) -> str:
        """Return the message with which the node exits if the stored map is that of another cluster (R12), or ""."""
        if not are_different_clusters(self.map.cluster, stored.cluster):
            return ""
        return (
            f"the data directory belongs to another cluster (its id is {self.map.cluster}, the stored "
            f"map has {stored.cluster}): check --root, or move the directory away and start the node "
            "with an empty one. If the stored map is the wrong one, stop all coordinators and the new "
            f"nodes, delete the JetStream bucket {self.config.subjects.bucket}, and start the old "
            "nodes before the coordinators (docs/how-to/troubleshoot.md)"
        )

    def _on_stored(self, stored: machine.Stored) -> None:
        try:
            map = shard_map.stored_map(stored.document, self.map)
        except UnusableFormat as error:
            self.effects.append(Halt(1, str(error)))
            return
        if refusal := self.why_foreign(map):
            self.effects.append(Halt(1, refusal))
            return
        self._adopt(map)
        self._heartbeats.on_stored(map)
        self.membership.on_stored(map)
        self._handoffs.on_stored(map)
        self.damage_guard.on_stored(map)
        self._map_reader.on_answer(stored.correlation, stored.failure, map.map_version)

    def _on_delta(self, change: MapDelta) -> None:
        is_foreign = are_different_clusters(self.map.cluster, change.cluster)
        map = None if is_foreign else apply_delta(self.map, change)
        if map is None or not can_use(FORMATS, map.format):
            self.fetch_map()  # any client can publish a change, so only the store can halt the node
        else:
            self._adopt(map)

    def _adopt(self, map: ShardMap) -> None:
        if map.map_version <= self.map.map_version or self.map.cluster not in ("", map.cluster):
            return
        interval_ns = self._heartbeats.interval_ns
        old, self.map = self.map, map
        self.replicas.set_format(map.format)
        if map.format != old.format:
            self._subscriptions.on_format()
        self._transactions.returned.clear()  # a coordinator is active, so the map will show them
        if interval_ns != self._heartbeats.interval_ns:
            self.beat()
        for replica in self.replicas.values():
            replica.log.lease.on_map(map, self.knobs)
        if self.is_running:
            is_same = old.nodes.keys() == map.nodes.keys()  # else the members that ALL needs may change (R4)
            groups = changed_records(old.groups, map.groups) if is_same else map.groups
            self.failover.take_roles(groups.values())
            self._heartbeats.on_map(map)
            self.membership.on_map(map)
            self._handoffs.on_map(old, map)
            self.damage_guard.follow_map()
            self._scrubs.follow_map()
        self.weights.on_map()
        self._resize()
        self.limits.update()
        self.requests.rates.follow_map(map)
        self.gateway.on_map(map, self.now_ns)
        self._transactions.on_map(map)
        for id, node in changed_records(old.nodes, map.nodes).items():
            if node.state is NodeState.DOWN:
                self.calls.give_up(id)
        self._watches.on_map(old, map)
        before, own = old.nodes.get(self.config.id), self.map.nodes.get(self.config.id)
        if own is not None and own.clock_ahead_ms != (before.clock_ahead_ms if before else 0):
            self.effects.warn(f"this node {reports.clock_trouble(own) or 'has the correct time again'}")

    # ---- heartbeats ----

    def heartbeat(self, has_groups: bool = True) -> Heartbeat:
        config = self.config
        cpu, idle_cores = config.cpu()
        return Heartbeat(
            config.id,
            config.incarnation,
            config.run,
            zone=config.zone,
            weight=config.weight,
            version=config.version,
            value_bytes_max=self.sizes.value,
            map_version=self.map.map_version,
            clock_ms=config.clock(),
            trouble=self.disk.trouble,
            groups=[
                report_of(replica, self.map, self.amnesia_guard) for replica in self.replicas.values() if has_groups
            ],
            cpu=cpu,
            idle_cores=idle_cores,
            disk=config.disk(),
            disk_fault=self.disk_watch.disk_fault,
            disk_wait_ms=self.disk_watch.disk_wait_ms,
            faster_than=[*self.disk_watch.faster_than],
            damage=self.damage_guard.damage,
            check=self._scrubs.check,
            leaving=self._heartbeats.is_leaving,
            cluster=self.map.cluster,
            machines=config.machines(),
            server=config.server(),
            forbidden=config.forbidden(),
            strains=self.resource_problems,
            max_payload=self.payload.own_bytes,
            oversized_bytes=self.payload.oversized_bytes(self.now_ns),
            queue_weights=self.weights.queue_weights,
            has_direct_requests=self.weights.has_direct_requests,
            is_short_of_subscriptions=self.weights.is_short_of_subscriptions,
        )

    def _on_heartbeat(self, beat: Heartbeat) -> None:
        if self._heartbeats.ignores(beat):
            return
        self.loads.on_heartbeat(beat, self.map, self.now_ns)
        if beat.node != self.config.id:
            before = self.peers.pop(beat.node, None)
            self.peers[beat.node] = beat
            known = self.map.nodes.get(beat.node)
            if known is not None and known.state is NodeState.DOWN and not beat.leaving:
                self._transactions.returned.add(beat.node)
            if before is None or before.max_payload != beat.max_payload:
                self._resize()
            if len(self.peers) > 2 * len(self.map.nodes) + STRANGERS_MAX:
                del self.peers[next(iter(self.peers))]  # the oldest heartbeat
            self.gateway.on_heartbeat(beat)
            self.suspicions.on_heartbeat(beat)
            self.weights.on_heartbeat(beat)
            self.disk_watch.on_heartbeat(beat)
        elif beat.run > self.config.run:
            self._heartbeats.say_hello()  # a newer process with this id, or a forged heartbeat
        if beat.map_version > self.map.map_version:
            self.fetch_map()

    # ---- max_payload ----

    def set_max_payload(self, limit_bytes: int) -> None:
        """Adopt the limit of this node's connection, and tell the other nodes."""
        if limit_bytes != self.payload.own_bytes:
            self.payload.own_bytes = limit_bytes
            self._resize()
            self.beat()

    def _resize(self) -> None:
        limit_bytes = self.payload.smallest_bytes(self.peers, self.map)
        if limit_bytes != self.sizes.max_payload:
            self.effects.warn(f"the smallest max_payload of the nodes is now {limit_bytes} bytes")
            self.sizes = self.gateway.sizes = Sizes(limit_bytes)
            for replica in self.replicas.values():
                replica.resize(self.sizes)

    # ---- start and shutdown ----

    def restore_map(self, document: dict[str, Any]) -> None:
        """Adopt the map that the log has stored."""
        self.map = self._logged_map = self.gateway.map = shard_map.from_document(document)
        self.replicas.set_format(self.map.format)
        self.requests.rates.follow_map(self.map)
        self.weights.on_map()

    def start(self, now_ns: int) -> None:
        """Check that no other process has this node's id. `_run` follows."""
        self.now_ns = now_ns
        for replica in self.replicas.values():
            replica.log.lease.assume_longest_grant(now_ns)
        self.amnesia_guard.start()
        self._heartbeats.start()

    def _run(self) -> None:
        self.is_running = True
        id, subjects = self.config.id, self.config.subjects
        self.effects += [Subscribe("verb", s, True) for s in subjects.verb_patterns(id, VERBS)]
        self.effects.append(Subscribe(machine.ENVELOPES, id, True))
        for address in (id, id + REFRESHES):
            self.effects += [Subscribe("requests", s, True) for s in subjects.request_patterns(address)]
        for group in self.replicas:
            self.replicas.use(group)  # the end of the turn subscribes it
        self.limits.update()
        self.failover.take_roles(self.map.groups.values())
        self.fetch_map()
        self.beat()
        self.suspicions.start()
        self.disk_watch.start()
        self._scrubs.follow_map()

    def leave(self, now_ns: int) -> None:
        """Step down and announce the shutdown. The next primaries decide the fate of uncommitted entries."""
        self.now_ns = now_ns
        for group in self.replicas:
            self.replicas.use(group).log.step_down("the node is shutting down")
        self._watches.leave()
        if self.is_running:
            self._heartbeats.leave()

    def reconnected(self, now_ns: int) -> None:
        """Read the map and send a heartbeat, after the connection to NATS was lost."""
        self.now_ns = now_ns
        if self.is_running:
            self._map_reader.fetch_now()
            self.beat()

    @property
    def is_busy(self) -> bool:
        """Whether a client is waiting for a reply."""
        return self.replicas.is_busy or any(component.is_busy for component in self._components)
