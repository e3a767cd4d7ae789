"""A node: the replicas it holds, the gateway for clients, and its part in the control plane.

Life of a process: `starting` until it knows that no other process runs under its id, then `running`: heartbeats, the
shard map, requests. It changes roles only when told so by the map or by a coordinator's seal, open or announcement.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import (
    Answered,
    Append,
    AppendCompleted,
    AppendStalled,
    Checkpointed,
    EntryRow,
    FlushStalled,
    Ready,
    Received,
    ReplicaRow,
    Responded,
    Stored,
    Subscribe,
    Truncation,
)  # fmt: skip
from bus_kv.errors import BusKVError, MalformedRequest, Overloaded
from bus_kv.protocol.codec import codec_of, decode_body
from bus_kv.protocol.messages import Heartbeat, decode_change, decode_heartbeat
from bus_kv.protocol.requests import ROUTED, DataRequest, InfoRequest, SqlRequest, parse_request
from bus_kv.protocol.shard_map import (
    ShardMap,
    apply_delta,
    changed_records,
    document_change,
    from_document,
    stored_map,
)  # fmt: skip
from bus_kv.protocol.tracing import context_in
from nodes.server import views
from nodes.server.admission import Admission
from nodes.server.context import Context
from nodes.server.control import Control
from nodes.server.gateway import Gateway
from nodes.server.map_reader import MapReader
from nodes.server.membership import Membership
from nodes.server.parts import Parts
from nodes.server.presence import Presence
from nodes.server.roles import Roles
from nodes.server.shard_requests import ShardRequests
from nodes.server.sql import SqlGateway
from nodes.server.subscriptions import Subscriptions
from nodes.server.suspicions import Suspicions
from nodes.server.transactions import Transactions
from nodes.server.transport import Transport
from nodes.server.uploads import Uploads

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Event
    from bus_kv.knobs import Knobs
    from nodes.server.context import NodeConfig, Part
    from nodes.server.replica import Replica

    Answer = Callable[[dict[str, Any] | BusKVError], None]

VERB_OPERATIONS = 2
"""A request of its own takes a turn as long as so many operations of a batch, at least."""
STRANGERS_MAX = 16
"""Nodes whose heartbeat is kept although the map does not have them yet."""


class NodeMachine(Context):
    def __init__(self, config: NodeConfig, knobs: Knobs) -> None:
        super().__init__(config, knobs)
        self._map_reader = MapReader(self)
        self.fetch_map = self._map_reader.fetch
        self.transport = Transport(self)
        self._presence = Presence(self, self._run)
        self.beat = self._presence.beat
        self._subscriptions = Subscriptions(self)
        self.membership = Membership(self, self.transport, self._subscriptions, self.beat)
        self.admission = Admission(self)
        self.suspicions = Suspicions(self)
        self.sql = SqlGateway(self)
        self.gateway = Gateway(self, self.admission)
        self._transactions = Transactions(self, self.gateway)
        self.gateway.carry_out = self._transactions.start
        self._uploads = Uploads(self)
        self._shard_requests = ShardRequests(self, self.admission)
        self._hand_overs = Parts(self)
        self._control = Control(
            self, self.transport, self.membership, self.sql, self._hand_overs, self.beat
        )
        self.express = self._control.express
        self._parts: list[Part] = [
            self._presence, self._map_reader, self.gateway, self.sql, self.membership.snapshots,
            self.membership.removal, self.admission, self.replicas, self.suspicions, self._transactions,
            self._uploads, self._subscriptions, self._hand_overs,
        ]  # fmt: skip
        self._roles = Roles()
        self._appended: deque[tuple[int, list[Replica], list[Callable[[], None]]]] = deque()
        self._handed_map = self.map
        """As the log has it, or will."""

    # ---- start ----

    def restore_map(self, document: dict[str, Any]) -> None:
        """The newest map that the disk remembers."""
        self.map = self._handed_map = self.gateway.map = from_document(document)

    def start(self, now_ns: int) -> None:
        """Ask whether another process runs under this id; go on when none has said so."""
        self.now_ns = now_ns
        self._presence.start()

    def _run(self) -> None:
        self.is_running = True
        self._effects.append(Subscribe("verb", "", True))
        self._effects.append(Subscribe("verb", self.config.id, True))  # for clients that choose
        self._effects.append(Subscribe("requests", self.config.id, True))
        for replica in self.replicas.values():
            self.replicas.mark_dirty(replica.log.group.id)  # from now on they listen
        self.membership.follow_all(self.map.groups.values())
        self.fetch_map()
        self.beat()
        self.suspicions.start()

    def leave(self, now_ns: int) -> None:
        """Tell the others that this process is about to end. Its replicas lead no more: what they have logged and not
        committed is for the next primary to tell."""
        self.now_ns = now_ns
        for replica in self.replicas.values():
            self.replicas.mark_dirty(replica.log.group.id)
            replica.log.step_down("the node is shutting down")
        if self.is_running:
            self._presence.publish(leaving=True)

    def reconnected(self, now_ns: int) -> None:
        """The bus was away: read the map again and say that this node is here."""
        self.now_ns = now_ns
        if self.is_running:
            self._map_reader.fetch_now()
            self.beat()

    @property
    def is_busy(self) -> bool:
        """Whether a client still waits for an answer that is on its way."""
        return any(part.is_busy for part in self._parts)

    # ---- the machine ----

    def step(self, event: Event, now_ns: int) -> None:
        self.now_ns = now_ns
        match event:
            case Received():
                self._on_message(event)
            case AppendCompleted(ticket):
                if self.stalled:
                    self._stall(log="")
                self._on_durable(ticket)
            case Responded(correlation, body):
                self._on_response(correlation, body)
            case Stored():
                self._on_stored(event)
            case AppendStalled(reason):
                self._stall(log=reason)
            case FlushStalled(reason):
                self._stall(state=reason)
            case Checkpointed(lasts):
                self._on_checkpoint(lasts)
            case Answered(ticket, rows, failure):
                self._asked.pop(ticket)(rows, failure)

    def on_deadline(self, now_ns: int) -> None:
        self.now_ns = now_ns
        for part in self._parts:
            part.on_deadline(now_ns)

    def next_deadline_ns(self) -> int:
        return min([part.next_deadline_ns() for part in self._parts])

    def settle(self, now_ns: int) -> bool:
        self.now_ns = now_ns
        self.replicas.settle()
        return bool(self._effects) or self._shard_requests.has_answers

    @property
    def is_settled(self) -> bool:
        return self.replicas.are_settled

    @property
    def is_full(self) -> bool:
        return self.admission.operations >= self.knobs.turn_operations_max

    def take_ready(self, now_ns: int) -> Ready:
        self.now_ns = now_ns
        self.gateway.send(now_ns)
        self.admission.operations = 0
        entries: list[EntryRow | Truncation] = []
        rows: list[ReplicaRow] = []
        handed: list[Replica] = []
        for replica in self.replicas.take_dirty():
            added, row = replica.log.take_rows()
            if added or row is not None:
                handed.append(replica)
                self._effects += self.transport.announce_truncations(added)
                entries += added
                rows += [row] if row is not None else []
            trim = replica.end_turn()
            if trim is not None:
                self._effects.append(trim)
            self.transport.end_turn(replica)
            self._subscriptions.look(replica)
            self._roles.look(replica)
            self._transactions.look(replica)
            self.replicas.checked(replica)
        self.replicas.end_turn()
        self._subscriptions.end_turn()
        self._hand_overs.end_turn()
        append = None
        is_new_map = self.map is not self._handed_map
        if entries or rows or self._after_rows or is_new_map:
            map = document_change(self._handed_map, self.map) if is_new_map else None
            self._handed_map = self.map
            deleted, self._deleted = self._deleted, []
            aside, self._set_aside = self._set_aside, []
            append = Append(self._next_ticket(), entries, rows, map, deleted, aside)
            self._appended.append((append.ticket, handed, self._after_rows))
            self._after_rows = []
        self._effects += self._shard_requests.take_answers()
        self._effects += self.transport.take_messages()
        self._effects += self._roles.take_news()
        effects, self._effects = self._effects, []
        return Ready(effects, append)

    def _on_durable(self, ticket: int) -> None:
        while self._appended and self._appended[0][0] <= ticket:
            _, handed, callbacks = self._appended.popleft()
            for replica in handed:
                self.replicas.get_unmarked(replica.log.group.id)
                if replica.log.on_durable():
                    self.replicas.check_in_turn(replica.log.group.id)
            for callback in callbacks:
                callback()

    def _stall(self, log: str | None = None, state: str | None = None) -> None:
        """The disk takes no more of the log or of the state; an empty reason: it does again."""
        before = self.trouble
        self.stalled = self.stalled if log is None else log
        self.flush_stalled = self.flush_stalled if state is None else state
        if bool(before) != bool(self.trouble):
            self.warn(f"this node {self.trouble or 'can write again'}")
            self.beat()

    def _on_checkpoint(self, lasts: dict[str, int]) -> None:
        for group, last in lasts.items():
            replica = self.replicas.get(group)
            if replica is not None:
                replica.store.flusher.checkpointed = last

    # ---- messages ----

    def _on_message(self, message: Received) -> None:
        match message.channel:
            case "shard" | "read":
                self._shard_requests.on_request(message)
            case "requests":
                self._shard_requests.on_requests(message)
            case "replicate":
                self._control.on_replicate(message)
            case "verb":
                self._on_verb(message)
            case "node":
                self._control.on_message(message)
            case "heartbeat":
                self._on_heartbeat(message)
            case "map":
                self._on_delta(message)
            case "suspect":
                self.suspicions.on_message(message)
            case channel:
                raise AssertionError(f"no such channel: {channel}")

    def _on_verb(self, message: Received) -> None:
        if self.gateway.is_full and message.name in ROUTED:
            refusal = self.admission.overloaded(message)  # unread: that costs least
            self._effects += [refusal] if refusal else []
            return None
        self.admission.operations += VERB_OPERATIONS
        verb, since_ns, codec = message.name, self.now_ns, codec_of(message.body)

        def reply(result: dict[str, Any] | BusKVError) -> None:
            self.answer(verb, message, codec, result, since_ns)

        answer: Answer = reply
        trace = context_in(message.headers) if message.headers else ""
        if trace:
            span = self.tracer.begin(f"gateway {verb}", [trace], {"db.operation.name": verb})
            trace, answer = span.context, self.tracer.ending(span, answer)
        try:
            codec, fields = decode_body(message.body)
            request = parse_request(verb, fields, self.sizes)
        except BusKVError as error:
            return answer(error)
        if isinstance(request, InfoRequest):
            return self._tell(request, answer)
        if isinstance(request, SqlRequest):
            return self.sql.start(request, answer, trace)
        if isinstance(request, DataRequest) and request.piece is not None:
            whole = self._uploads.take(request, answer)
            if whole is None:
                return None
            request = whole
        return self.gateway.start(request, self.now_ns, answer, trace)

    def _tell(self, request: InfoRequest, answer: Answer) -> None:
        """Of the cluster itself."""
        if request.verb == "map" and not request.cached:
            return self._map_reader.read(answer)
        if request.verb == "health":
            return self._examine(answer)
        return answer(
            self.map.public()
            if request.verb == "map"
            else views.stats(self, self.suspicions.shown())
        )

    def _examine(self, answer: Answer) -> None:
        """Tell the health of the cluster, as the map's store and all nodes are at this moment."""
        if self._presence.is_full:
            return answer(Overloaded("too many health requests under way; send it again"))
        found: dict[str, Any] = {}

        def take(name: str, value: Any) -> None:
            found[name] = value
            if len(found) == 2:
                answer(views.health(self, self.gateway.silent, found["store"], found["nodes"]))

        self._map_reader.check(partial(take, "store"))
        return self._presence.call_roll(partial(take, "nodes"))

    # ---- the shard map ----

    def _on_stored(self, stored: Stored) -> None:
        map = stored_map(stored.document, self.map)
        self._adopt(map)
        self._presence.on_stored(map)
        self.membership.deletion.on_stored(map)
        self._hand_overs.on_stored(map)
        self._map_reader.on_answer(stored.correlation, stored.failure, map.map_version)

    def _on_delta(self, message: Received) -> None:
        try:
            map = apply_delta(self.map, decode_change(message.body))
        except MalformedRequest as error:
            return self.drop("map", error)
        if map is None:
            self.fetch_map()
        else:
            self._adopt(map)
        return None

    def _adopt(self, map: ShardMap) -> None:
        if map.map_version <= self.map.map_version:
            return
        interval_ns = self._presence.interval_ns
        old, self.map = self.map, map
        if interval_ns != self._presence.interval_ns:
            self.beat()
        if self.is_running:
            is_same = old.nodes.keys() == map.nodes.keys()  # what ALL takes depends on them
            groups = changed_records(old.groups, map.groups) if is_same else map.groups
            self.membership.follow_all(groups.values())
            self._presence.on_map(map)
            self.membership.deletion.on_map(map)
            self._hand_overs.on_map(old, map)
        self.gateway.on_map(map, self.now_ns)
        self._transactions.on_map(map)
        self._warn_of_clock(old)

    def _warn_of_clock(self, old: ShardMap) -> None:
        before, own = old.nodes.get(self.config.id), self.map.nodes.get(self.config.id)
        if own is not None and own.clock_ahead_ms != (before.clock_ahead_ms if before else 0):
            self.warn(f"this node {views.clock_trouble(own) or 'has the right time again'}")

    # ---- heartbeats ----

    def _on_heartbeat(self, message: Received) -> None:
        try:
            beat = decode_heartbeat(message.body)
        except MalformedRequest as error:
            return self.drop("heartbeat", error)
        self.loads.on_heartbeat(beat, self.map, self.now_ns)
        if beat.node == self.config.id:
            if beat.run > self.config.run:
                self._presence.say_hello()  # a heartbeat is no proof: any client can send one
        else:
            self._take_peer(beat)
        if beat.map_version > self.map.map_version:
            self.fetch_map()
        return None

    def _take_peer(self, beat: Heartbeat) -> None:
        self.peers.pop(beat.node, None)
        self.peers[beat.node] = beat
        if len(self.peers) > 2 * len(self.map.nodes) + STRANGERS_MAX:
            del self.peers[next(iter(self.peers))]  # the one with the oldest heartbeat
        self.gateway.on_heartbeat(beat)
        self.suspicions.on_heartbeat(beat)

    # ---- answers and plumbing ----

    def _on_response(self, correlation: int, body: bytes | None) -> None:
        waiting = self.transport.take_call(correlation)
        if waiting is not None:
            return self._control.on_answer(waiting, body)
        if self._presence.on_response(correlation, body):
            return None
        if not self.sql.on_response(correlation, body):
            self.gateway.on_response(correlation, body, self.now_ns)
        return None
