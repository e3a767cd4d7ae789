"""The router: finds the group of every operation, sends one message to each node and turn, and asks again until each
operation has one outcome. The Python client is a router, and so is the gateway in every node.

Theory of operation. An operation waits in a lane: one per group, level and kind (reads never wait for writes). A turn
takes what its lanes hold, so operations that came together travel together and a lone one leaves at once. What was
taken is a part: operations of one group under their numbers. All parts of a turn for one node are one message. A part
that fails or stays unanswered is sent again, by the map as it is then, numbers kept: the group recognizes a repeat, so
an operation takes effect once, however often it is sent. Gets at ONE go to any replica first, and to the primary when
that one has no answer.

A primary that stays silent is suspected on the bus, and has one message at a time until it answers. That is about
speed, never about safety.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_right
from typing import TYPE_CHECKING, Any

from bus_kv.core.alarms import Alarms
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import (
    BusKVError,
    Conflict,
    KeyspaceUnknown,
    NoShard,
    Overloaded,
    ShardUnavailable,
    WrongShard,
    from_body,
)  # fmt: skip
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import LEFT_OUT, BatchReply
from bus_kv.protocol.codec import encode_json
from bus_kv.protocol.shard_map import GroupState, ShardState
from bus_kv.routing.balancer import Balancer
from bus_kv.routing.lane import Columns, Lane, Way
from bus_kv.routing.messages import Messages
from bus_kv.routing.part import Part
from bus_kv.routing.primaries import Primaries

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bus_kv.knobs import Knobs
    from bus_kv.protocol.batch import Batch, Condition
    from bus_kv.protocol.shard_map import Group, Shard, ShardMap
    from bus_kv.protocol.sizes import Sizes
    from bus_kv.routing.messages import Answer
    from bus_kv.subjects import Subjects


UNREADABLE = (BusKVError, KeyError, TypeError, ValueError, AttributeError)
"""What reading junk ends with. An answer that cannot be read counts as none: another may come, or it is asked again."""
LATE_NS_MIN = 5 * MILLISECOND_NS
"""An answer that takes longer than this, and twice as long as usual, is late."""
SETTLE_NS = 5 * MILLISECOND_NS
"""How long after a change of the map what waits is sent again: a primary that serves from now on hears of it no
sooner."""
LOOK_NS = 100 * MILLISECOND_NS
"""What waits for a group to be served has the map read this often, in case a change was not heard."""
_PAUSE_NS = 30 * MILLISECOND_NS
_HELD_NS = 4 * MILLISECOND_NS
"""A transaction holds a key for about as long. A hand-over takes some times as long."""


def pause_ns(attempts: int, knobs: Knobs) -> int:
    """How long to wait before the next attempt: longer each time."""
    return min(_PAUSE_NS << min(attempts, 8), knobs.client_pause_ms_max * MILLISECOND_NS)


class Router(ABC):
    map: ShardMap | None = None

    def __init__(
        self, name: str, subjects: Subjects, knobs: Knobs, sizes: Sizes, *, timeout_ns: int,
        pending_max: int, is_gateway: bool,
    ) -> None:  # fmt: skip
        """`name` is shown to others. A gateway answers its client at once where the Python client tries again: when a
        primary is overloaded, and when the map has no shard for a key. It lets no request wait for others."""
        self._name, self._subjects, self._knobs, self.sizes = name, subjects, knobs, sizes
        self.timeout_ns, self._pending_max = timeout_ns, pending_max
        self._is_gateway = is_gateway
        self._fill_operations = 0 if is_gateway else knobs.client_fill_operations
        """While messages to a node are in flight the next one holds so many, unless an answer is late."""
        self.pending = 0
        """Operations and questions without an outcome."""
        self.dirty: dict[Lane, None] = {}
        """Lanes to be looked at when this turn ends."""
        self.silent: dict[str, str] = {}
        """Group -> why its primary counts as silent."""
        self._lanes: dict[Way, Lane] = {}
        self._near: dict[tuple[int, str, str | None], tuple[bytes, bytes | None, Lane]] = {}
        """(kind, keyspace, level) -> keys and lane of the stretch asked last."""
        self._outbox: dict[str, list[Part]] = {}
        """Node -> what it is asked when this turn ends; empty: any replica."""
        self._messages = Messages(subjects, sizes, self._request, self._results)
        self._alarms: Alarms[int, Lane | Part] = Alarms()
        """Of lanes in which something waits, parts under way, and parts that are sent again later."""
        self._primaries = Primaries()
        self.balancer = Balancer()
        self._said_ns: dict[str, int] = {}
        """Node -> until when its silence need not be told again."""
        self._id = 0

    # ---- what differs between a client and a gateway ----

    @abstractmethod
    def _request(self, subject: str, body: bytes) -> int:
        """Send a request; its correlation."""

    @abstractmethod
    def _publish(self, subject: str, body: bytes) -> None: ...

    @abstractmethod
    def _fetch_map(self, now_ns: int, *, is_old: bool = False, anew: bool = False) -> None:
        """Read the map soon. `is_old`: there is a newer one for sure; `anew`: no copy of it will do."""

    @abstractmethod
    def _identify(self, count: int) -> tuple[str, Sequence[int]]:
        """(client, ascending numbers) for so many writes."""

    @abstractmethod
    def _results(self, part: Part, reply: BatchReply) -> list[Any]:
        """What to tell of each operation."""

    @abstractmethod
    def _done(self, tokens: Sequence[Any], outcomes: Sequence[Any]) -> None: ...

    def _asks_here(self, part: Part) -> bool:
        """Have a replica of this process answer, in time and by `on_answer`. False: it has none that could."""
        del part
        return False

    def _drop(self, error: Exception) -> None:
        """An answer could not be read."""
        del error

    def _measure(self, part: Part, failure: BusKVError | None) -> None:
        """A part has its outcome."""
        del part, failure

    def _to_send(self, part: Part, now_ns: int) -> Part | None:
        """What of a part may be sent now. The other operations are given up, or sent later."""
        del now_ns
        return part

    # ---- operations ----

    def get(
        self, key: bytes, token: Any, now_ns: int, keyspace: str = "default",
        consistency: str | None = None, trace: str = "",
    ) -> None:  # fmt: skip
        """Take on a get; its outcome is told once, by `_done([token], [outcome])`. `trace` is the context of a sampled
        request."""
        if self.pending >= self._pending_max:
            return self._done((token,), (_too_many(),))
        self.pending += 1
        lane = self._lane_of(b.GET, key, keyspace, consistency)
        self.dirty[lane] = None
        waiting = lane.waiting
        if trace:
            waiting.traces.append((len(waiting.keys), len(waiting.keys) + 1, trace))
        waiting.keys.append(key)
        waiting.keyspaces.append(keyspace)
        waiting.tokens.append(token)
        waiting.deadlines_ns.append(now_ns + self.timeout_ns)
        return None

    def write(
        self, kind: int, key: bytes, value: bytes | None, token: Any, now_ns: int,
        keyspace: str = "default", consistency: str | None = None,
        condition: Condition = LEFT_OUT, ttl_ms: int | None = None, trace: str = "",
    ) -> None:  # fmt: skip
        """Take on a put or delete, in the same way."""
        if self.pending >= self._pending_max:
            return self._done((token,), (_too_many(),))
        self.pending += 1
        lane = self._lane_of(b.PUT, key, keyspace, consistency)
        self.dirty[lane] = None
        waiting = lane.waiting
        if condition is not LEFT_OUT:
            waiting.conditions[len(waiting.keys)] = condition
        if ttl_ms is not None:
            waiting.ttls_ms[len(waiting.keys)] = ttl_ms
        if trace:
            waiting.traces.append((len(waiting.keys), len(waiting.keys) + 1, trace))
        waiting.kinds.append(kind)
        waiting.keys.append(key)
        waiting.keyspaces.append(keyspace)
        waiting.values.append(value)
        waiting.tokens.append(token)
        waiting.deadlines_ns.append(now_ns + self.timeout_ns)
        return None

    def submit_many(
        self, kind: int, keys: list[bytes], values: Sequence[bytes | None], tokens: list[Any],
        now_ns: int, keyspace: str, consistency: str | None, ttl_ms: int | None, trace: str = "",
    ) -> None:  # fmt: skip
        """The same for many, none of them conditional; in one go when they belong to one group."""
        lane = self._lane_of_all(min(kind, b.PUT), keys, keyspace, consistency)
        if lane is not None and ttl_ms is None and len(keys) <= self._pending_max - self.pending:
            self.pending += len(keys)
            self.dirty[lane] = None
            deadline_ns = now_ns + self.timeout_ns
            return lane.waiting.extend(kind, keys, values, tokens, keyspace, deadline_ns, trace)
        for key, value, token in zip(keys, values, tokens, strict=True):
            if kind == b.GET:
                self.get(key, token, now_ns, keyspace, consistency, trace)
            else:
                self.write(
                    kind, key, value, token, now_ns, keyspace, consistency, ttl_ms=ttl_ms,
                    trace=trace,
                )  # fmt: skip
        return None

    def submit(self, part: Part, now_ns: int) -> None:
        """Take on operations that have an identity already, or a question."""
        self.pending += len(part.tokens)
        part.anywhere = part.at_one
        self._route(part, now_ns)

    def submit_transaction(
        self, group: str, keyspace: str, batch: Batch, tokens: list[Any], now_ns: int
    ) -> bool:
        """Take on a transaction within one group, to travel in a bundle with others. False: it has to go alone."""
        lane = self._lane(Way(group, b.DECIDE, batch.consistency))
        if not lane.waiting.add_transaction(keyspace, batch, tokens, now_ns + self.timeout_ns):
            return False
        self.pending += len(tokens)
        self.dirty[lane] = None
        return True

    def _lane_of(self, kind: int, key: bytes, keyspace: str, level: str | None) -> Lane:
        """Where an operation waits. The last one's stretch is tried first, so the number of shards does not matter."""
        near = self._near.get((kind, keyspace, level))
        if near is not None and near[0] <= key and (near[1] is None or key < near[1]):
            return near[2]
        stretch = self.map.stretch_of(keyspace, key) if self.map else None
        if self.map is None or stretch is None or not stretch.is_ok:
            return self._lane(Way("", kind, level, keyspace))
        known = self.map.keyspaces[keyspace]
        lane = self._lane(Way(stretch.group, kind, level or known.consistency))
        if known.policy == "range" or stretch[:2] == (b"", None):
            self._near[kind, keyspace, level] = (stretch.start, stretch.end, lane)
        return lane

    def _lane_of_all(
        self, kind: int, keys: list[bytes], keyspace: str, level: str | None
    ) -> Lane | None:
        """None: the keys may belong into several."""
        lane = self._lane_of(kind, min(keys), keyspace, level)
        _, end, near = self._near.get((kind, keyspace, level), (b"", None, None))
        is_one = near is lane and (end is None or max(keys) < end)
        return lane if is_one or self.map is None else None

    def _lane(self, way: Way) -> Lane:
        if way not in self._lanes:
            self._lanes[way] = Lane(self._next_id(), way)
        return self._lanes[way]

    def _next_id(self) -> int:
        self._id += 1
        return self._id

    # ---- the end of a turn ----

    def send(self, now_ns: int) -> None:
        """Send what may be sent now, one message to each node."""
        while self.dirty or self._outbox:
            dirty, self.dirty = self.dirty, {}
            for lane in dirty:
                self._send_waiting(lane, now_ns)
            outbox, self._outbox = self._outbox, {}
            for node, parts in outbox.items():
                self._messages.send(node, [part for part in parts if not self._asks_here(part)])

    def _send_waiting(self, lane: Lane, now_ns: int) -> None:
        """Send what waits in a lane for its first attempt, if its group is served."""
        group = self.map.groups.get(lane.way.group) if self.map else None
        if self.map is not None and group is None:
            self._lanes.pop(lane.way, None)
            while lane.waiting.keys:
                self._route(self._take_part(lane, len(lane.waiting)), now_ns)
        if not lane.waiting.keys:
            return
        if group is None or not (lane.at_one or group.state is GroupState.ACTIVE):
            self._fetch_map(now_ns)
            look_ns = now_ns + LOOK_NS
        else:
            while lane.waiting.keys and self._may_send(lane, group, now_ns):
                self._send_new(lane, group, now_ns)
            look_ns = lane.late_ns if lane.late_ns > now_ns else NEVER_NS
        if lane.waiting.keys:
            self._alarms.set_by(lane.id, min(look_ns, lane.waiting.deadlines_ns[0]), lane)

    def _may_send(self, lane: Lane, group: Group, now_ns: int) -> bool:
        """At once when nothing is under way; else what is worth a message, and anything when an answer is late.

        A message costs client, server and nodes together as much as dozens of operations, so few large ones are cheap.
        Half the number of operations under way is enough for the next one: the nodes work on one message while the
        client prepares the other. A late answer does not hold up other operations.
        """
        if not (lane.at_one or self._primaries.lets_through(group.primary)):
            return False
        if not self._fill_operations:
            return True
        if now_ns >= lane.late_ns:
            lane.under_way.clear()
        worth = max(sum(lane.under_way.values()) // 2, self._fill(lane)) if lane.under_way else 1
        return len(lane.waiting) >= worth and lane.in_flight < self._knobs.client_window_messages

    def _fill(self, lane: Lane) -> int:
        """How many operations are worth a message; one of gets costs less, as it makes no entry."""
        return self._fill_operations // (2 if lane.way.kind == b.GET else 1)

    def _send_new(self, lane: Lane, group: Group, now_ns: int) -> None:
        """As much as one message takes."""
        count = len(lane.waiting)
        if not lane.under_way and self._fill_operations:
            half = -(-count // 2)  # the other one follows
            count = half if half >= self._fill(lane) else count
        part = self._to_send(self._take_part(lane, count), now_ns)
        if part is not None:
            part.lane = lane
            self._enqueue(part, group, now_ns)
            lane.late_ns = now_ns + max(LATE_NS_MIN, 2 * lane.usual_ns)

    def _take_part(self, lane: Lane, count: int) -> Part:
        """The first operations of a lane, `count` of them if they fit into a message."""
        count = min(count, self._knobs.client_batch_operations_max, self.sizes.operations)
        count = lane.waiting.fitting(count, self.sizes.batch)
        columns, lane.waiting = lane.waiting.split(count)
        part = Part.of(columns, lane.way.level)
        assert part.batch is not None
        if lane.way.kind == b.PUT:
            part.batch.client, part.batch.numbers = self._identify(count)
        part.at_one = part.anywhere = lane.at_one
        return part

    def _enqueue(self, part: Part, group: Group, now_ns: int) -> None:
        """Have a part sent when this turn ends: to the primary, or to replicas of the balancer's choice."""
        if not part.anywhere:
            return self._enqueue_for(group.primary, part, group, now_ns)
        assert part.batch is not None
        assert self.map is not None
        nodes = self.map.nodes_of(group)
        # What is to be read at one moment, one node reads.
        chosen = part.batch.keys[:1] if part.batch.atomic else part.batch.keys
        for node, positions in self.balancer.assign(nodes, chosen, now_ns).items():
            piece = part if len(positions) == len(chosen) else part.select(positions)
            piece.anywhere, piece.lane = True, part.lane
            self.balancer.on_sent(node, now_ns)
            self._enqueue_for(node, piece, group, now_ns)
        return None

    def _enqueue_for(self, node: str, part: Part, group: Group, now_ns: int) -> None:
        part.id, part.is_sent = self._next_id(), True
        part.sent_ns = now_ns
        part.map, part.group, part.epoch = self.map, group.id, group.epoch
        part.node = node
        suspect_ns = now_ns + self._knobs.suspect_after_ms * MILLISECOND_NS
        attempt_ms = self._knobs.client_attempt_ms
        if part.anywhere:
            part.give_up_ns = suspect_ns
        elif part.question is not None:  # it may take longer than its time to be sent
            part.give_up_ns = now_ns + self._knobs.page_within_ms * MILLISECOND_NS
        else:
            part.give_up_ns = min(now_ns + attempt_ms * MILLISECOND_NS, part.deadlines_ns[-1])
        self._alarms.set(part.id, min(suspect_ns, part.give_up_ns), part)
        self._primaries.on_sent(part.node)
        if part.lane is not None:
            part.lane.in_flight += 1
            part.lane.under_way[part.id] = len(part.tokens)
            if self._primaries.is_silent(part.node):
                self._lanes.pop(part.lane.way, None)  # the next trial is for another one
                self._lanes[part.lane.way] = part.lane
        self._outbox.setdefault(part.node, []).append(part)

    # ---- parts that are sent as a whole ----

    def _route(self, part: Part, now_ns: int) -> None:
        """Send a part to its group, as the map is now; what lies in several groups is split."""
        ready = self._to_send(part, now_ns)
        if ready is None:
            return None
        part = ready
        if self.map is None:
            return self._retry_later(part, ShardUnavailable("the cluster does not answer"), now_ns)
        for id, piece in self._pieces(part, self.map):
            piece.anywhere = part.anywhere
            if id in self.map.groups:
                self._send_part(piece, self.map.groups[id], now_ns)
            else:
                self._no_route(piece, now_ns)
        return None

    def _pieces(self, part: Part, map: ShardMap) -> list[tuple[str | None, Part]]:
        """A part by groups; None: no group has these keys. What may be refused goes alone, so that it holds up nothing
        else: each transaction of a bundle, and the keys of a shard that is being created, deleted or moved."""
        if part.only_group:
            return [(part.only_group, part)]
        if part.question is not None:
            return [(part.question.group_in(map), part)]
        batch = part.batch
        assert batch is not None
        if batch.is_bundle:
            return [self._pieces(part.select(own), map)[0] for own in batch.transactions()]
        if not batch.consistency and part.keyspace in map.keyspaces:
            batch.consistency = map.keyspaces[part.keyspace].consistency
            part.at_one = part.anywhere = part.is_read and batch.consistency == "one"
        apart: dict[tuple[str | None, Any], list[int]] = {}
        for i, (keyspace, key) in enumerate(zip(part.keyspaces, batch.keys, strict=True)):
            apart.setdefault(_way(part, keyspace, map.shard_of(keyspace, key)), []).append(i)
        ids = [id for id, *_ in apart]
        if batch.atomic or len(ids) == 1:
            return [(ids[0] if len({*ids}) == 1 else None, part)]
        return [*zip(ids, [part.select(own) for own in apart.values()], strict=True)]

    def _send_part(self, part: Part, group: Group, now_ns: int) -> None:
        if part.deadlines_ns[0] <= now_ns:
            late = ShardUnavailable(f"group {group.id} has not answered in time; send it again")
            return self._retry_later(part, late, now_ns)
        if not part.anywhere and group.state is not GroupState.ACTIVE:
            waits = ShardUnavailable(f"group {group.id} is {group.state}; send it again")
            return self._retry_later(part, waits, now_ns)
        if not (part.anywhere or self._primaries.lets_through(group.primary)):
            return self._retry_later(part, _silence(group), now_ns)
        return self._enqueue(part, group, now_ns)

    def _no_route(self, part: Part, now_ns: int) -> None:
        """There is no such keyspace, or no shard owns the key, unless the map is old. Or a move has parted the keys
        of an atomic batch."""
        assert self.map is not None
        batch = None if part.only_group else part.batch
        if batch is not None and all(map(self.map.shard_of, part.keyspaces, batch.keys)):
            return self._finish(part, WrongShard("its keys lie in several groups; send it again"))
        if self.map.keyspaces and (part.attempts or self._is_gateway):
            names = [part.keyspace] if part.batch is None else part.keyspaces
            unknown = [name for name in names if name and name not in self.map.keyspaces]
            return self._finish(part, _no_keyspace(unknown[0]) if unknown else _no_shard())
        self._fetch_map(now_ns, anew=True)
        return self._retry_later(part, ShardUnavailable("no shard is laid out yet"), now_ns)

    # ---- answers ----

    def on_response(self, correlation: int, body: bytes | None, now_ns: int) -> bool:
        """An answer to a request; False when that is not, or no longer, of this router."""
        try:
            answers = self._messages.read(correlation, body)
        except UNREADABLE as error:
            self._drop(error)
            return True
        if answers is None:
            return False
        newest, self._messages.newest_map = self._messages.newest_map, 0
        if self.map is not None and newest > self.map.map_version:
            self._fetch_map(now_ns, is_old=True)
        late = self._messages.late_node(correlation) if body is not None else ""
        if late and self._primaries.on_answer(late, now_ns):
            self._retry_waiting(now_ns)
        for part, answer in answers.items():
            if part.message == correlation:
                self.on_answer(part, part.id, answer, now_ns)
            else:
                self._on_late_answer(part, answer, now_ns)
        return True

    def _on_late_answer(self, part: Part, answer: Answer, now_ns: int) -> None:
        """The part was given up, and is sent again. What was done counts all the same; a failure will come again.

        Otherwise a node that is slower than this router's patience would do everything twice, and never be done.
        """
        if not part.id or answer is None or isinstance(answer, BusKVError):
            return None
        if not isinstance(answer, dict) and (
            answer[0].failures or b.UNANSWERED in answer[0].outcomes
        ):
            return None
        if part.is_sent:
            self._leave(part, now_ns)
        return self._succeed(part, answer[1] if isinstance(answer, tuple) else [answer])

    def on_answer(self, part: Part, id: int, answer: Answer, now_ns: int) -> None:
        """The answer to a part that was sent under this id. None: no responder."""
        if part.id != id:
            return None  # it was given up before
        lane, node = part.lane, part.node
        self._leave(part, now_ns)
        if answer is None:
            return self._on_no_responder(part, now_ns)
        if lane is not None:
            lane.usual_ns += (now_ns - part.sent_ns - lane.usual_ns) // 8
        self.balancer.on_answer(node)
        if node and self._primaries.on_answer(node, now_ns):
            self._retry_waiting(now_ns)
        if isinstance(answer, BusKVError):
            return self._on_failure(part, answer, now_ns)
        if node and not part.anywhere:
            self.silent.pop(part.group, None)
        if isinstance(answer, dict):
            return self._succeed(part, [answer])
        reply, results = answer
        is_full = b.UNANSWERED in reply.outcomes and part.asks_again
        if reply.failures or is_full:
            self._measure(part, None)
            return self._on_mixed_reply(part, reply, results, now_ns)
        return self._succeed(part, results)

    def _on_no_responder(self, part: Part, now_ns: int) -> None:
        if part.anywhere and part.node:
            return self._ask_another(part, now_ns)
        if part.node:
            self._suspect(part.group, "no responders", now_ns)
        gone = ShardUnavailable(f"no node serves group {part.group}; send it again")
        return self._on_failure(part, gone, now_ns)

    def _leave(self, part: Part, now_ns: int) -> None:
        """A part is no longer under way."""
        self._alarms.stop(part.id)
        lane, part.lane = part.lane, None
        if lane is not None:
            lane.in_flight -= 1
            lane.under_way.pop(part.id, None)
        part.id, part.is_sent, part.is_suspected = 0, False, False
        self._messages.leave(part)
        self._primaries.on_left(part.node)
        if part.anywhere:
            self.balancer.on_left(part.node)
        if self._primaries.is_silent(part.node):
            if self._primaries.lets_through(part.node):
                self._retry_waiting(now_ns + SETTLE_NS)  # the next trial: of a lane first
        elif lane is not None and lane.waiting.keys:
            self.dirty[lane] = None

    def on_sign_of_life(self, node: str, now_ns: int) -> None:
        """It is not silent."""
        if self._primaries.end_silence(node):
            self._retry_waiting(now_ns)

    def _retry_waiting(self, again_ns: int) -> None:
        """Lanes that were held up may send now, the one that was tried last after the others; so may parts that wait
        for their next attempt."""
        self.dirty |= dict.fromkeys(lane for lane in self._lanes.values() if lane.waiting.keys)
        for item in self._alarms.items():
            if isinstance(item, Part) and not item.is_sent:
                self._alarms.set_by(item.id, again_ns, item)

    def _on_mixed_reply(
        self, part: Part, reply: BatchReply, results: list[Any], now_ns: int
    ) -> None:
        """Some operations have their result; the others failed, or found the reply full."""
        failures = {i: from_body(failure) for i, failure in reply.failures.items()}
        left = [i for i, outcome in enumerate(reply.outcomes) if outcome == b.UNANSWERED]
        left = [i for i in left if i not in failures] if part.asks_again else []
        told = [i for i in range(len(results)) if i not in failures and i not in left]
        if told:
            self._tell([part.tokens[i] for i in told], [results[i] for i in told])
        for i, failure in failures.items():
            self._retry_later(part.select([i]), failure, now_ns)
        if left:
            rest = part.select(left)
            rest.anywhere = part.anywhere
            self._route(rest, now_ns)

    def _tell(self, tokens: Sequence[Any], outcomes: Sequence[Any]) -> None:
        self.pending -= len(tokens)
        self._done(tokens, outcomes)

    # ---- failures ----

    def _on_failure(self, part: Part, failure: BusKVError, now_ns: int) -> None:
        if part.anywhere and failure.refreshes_map:
            part.anywhere = False  # no replica has an answer: have the primary give it
            return self._route(part, now_ns)
        return self._retry_later(part, failure, now_ns)

    def _retry_later(self, part: Part, failure: BusKVError, now_ns: int) -> None:
        """Send a part again after a pause if its failure allows; end the operations that will be late by then."""
        part.attempts += 1
        part.anywhere = part.at_one
        part.by_shard = isinstance(failure, WrongShard) and part.attempts > 1
        part.note(failure)
        is_brief = isinstance(failure, Conflict | WrongShard)
        longer = min(part.attempts - 1, 5)
        at_ns = now_ns + (_HELD_NS << longer if is_brief else pause_ns(part.attempts, self._knobs))
        may_help = failure.retriable and not (self._is_gateway and isinstance(failure, Overloaded))
        may_help &= not (part.only_group and isinstance(failure, WrongShard))
        late = bisect_right(part.deadlines_ns, at_ns) if may_help else len(part.tokens)
        if late == len(part.tokens):
            return self._finish(part, failure)
        if late:
            self._finish(part.select(range(late)), failure)
            part = part.select(range(late, len(part.tokens)))
        if failure.refreshes_map:
            self._fetch_map(now_ns)
        part.id = self._next_id()
        self._alarms.set(part.id, at_ns, part)
        return None

    def _succeed(self, part: Part, results: Sequence[Any]) -> None:
        self._measure(part, None)
        self._end(part, results)

    def _finish(self, part: Part, failure: BusKVError) -> None:
        self._measure(part, failure)
        self._end(part, part.outcomes(failure))

    def _end(self, part: Part, outcomes: Sequence[Any]) -> None:
        self._alarms.stop(part.id)
        part.id = 0
        self._tell(part.tokens, outcomes)

    def _suspect(self, id: str, reason: str, now_ns: int) -> None:
        """Say on the bus that a group's primary does not answer. A hint: it affects speed, never safety."""
        group = self.map.groups.get(id) if self.map is not None else None
        if group is None:
            return
        self.silent[id] = reason
        if now_ns < self._said_ns.get(group.primary, 0):
            return
        self._said_ns[group.primary] = now_ns + self._knobs.suspect_after_ms * MILLISECOND_NS
        said = {"node": group.primary, "group": id, "by": self._name, "reason": reason}
        self._publish(self._subjects.suspect_event(group.primary), encode_json(said))

    # ---- time ----

    def next_deadline_ns(self) -> int:
        return self._alarms.next_ns()

    def on_deadline(self, now_ns: int) -> None:
        for item in self._alarms.pop_due(now_ns):
            if isinstance(item, Lane):
                self._end_late(item, now_ns)
                self.dirty[item] = None
            elif item.is_sent:
                self._on_delay(item, now_ns)
            else:
                item.id = 0
                self._route(item, now_ns)

    def _end_late(self, lane: Lane, now_ns: int) -> None:
        """End what has waited in a lane for too long."""
        late = bisect_right(lane.waiting.deadlines_ns, now_ns)
        if late:
            columns, lane.waiting = lane.waiting.split(late)
            self._finish(Part.of(columns, lane.way.level), self._why_waiting(lane))

    def _why_waiting(self, lane: Lane) -> BusKVError:
        group = self.map.groups.get(lane.way.group) if self.map is not None else None
        if group is None:
            return ShardUnavailable("the cluster does not answer; is it running?")
        if group.state is not GroupState.ACTIVE:
            return ShardUnavailable(f"group {group.id} is {group.state}; send it again")
        return _silence(group)

    def _on_delay(self, part: Part, now_ns: int) -> None:
        """No answer yet: when another epoch has begun meanwhile, none may come."""
        if part.give_up_ns <= now_ns or self._is_outdated(part):
            return self._on_silence(part, now_ns)
        patience_ns = self._knobs.suspect_after_ms * MILLISECOND_NS
        answered_ns = self._primaries.answered_ns(part.node)
        if now_ns - answered_ns < patience_ns:  # busy with others: not silent
            at_ns = min(answered_ns + patience_ns, part.give_up_ns)
            return self._alarms.set(part.id, at_ns, part)
        part.is_suspected = True
        if part.batch is not None and part.batch.consistency != "all":
            # Else it takes its time, or it may be another member that is waited for.
            self._primaries.on_silence(part.node)
            self.balancer.on_silence(part.node, now_ns)
            # Sent again soon: it may have come to a frozen node alone.
            part.give_up_ns = min(part.give_up_ns, now_ns + patience_ns)
        self._alarms.set(part.id, part.give_up_ns, part)
        return self._suspect(part.group, f"no answer for {self._knobs.suspect_after_ms} ms", now_ns)

    def _on_silence(self, part: Part, now_ns: int) -> None:
        self._messages.give_up(part)
        self._leave(part, now_ns)
        part.abandon()
        if part.anywhere and part.node:
            return self._ask_another(part, now_ns)
        silence = ShardUnavailable(f"group {part.group} does not answer; send it again")
        return self._on_failure(part, silence, now_ns)

    def _ask_another(self, part: Part, now_ns: int) -> None:
        """The replica that was chosen does not answer. When none is left to choose, the bus chooses."""
        self.balancer.on_silence(part.node, now_ns)
        self._route(part, now_ns)

    # ---- the map ----

    def on_map(self, map: ShardMap, now_ns: int) -> None:
        """Waiting and unanswered operations are soon routed again."""
        is_first, self.map = self.map is None, map
        self._near.clear()
        for id in self.silent.keys() - map.groups.keys():
            del self.silent[id]
        for item in self._alarms.items():
            if isinstance(item, Part) and item.is_suspected and self._is_outdated(item):
                self._on_silence(item, now_ns)
            if isinstance(item, Part) and not item.is_sent:
                item.attempts = 0
        self._retry_waiting(now_ns if is_first else now_ns + SETTLE_NS)

    def _is_outdated(self, part: Part) -> bool:
        """Whether another epoch has begun since a part was sent."""
        group = self.map.groups.get(part.group) if self.map is not None else None
        return group is None or group.epoch != part.epoch

    def close(self, reason: str) -> None:
        """End every operation and question that has no outcome yet."""
        self._end_all(ShardUnavailable(reason))

    def _end_all(self, failure: BusKVError) -> None:
        for item in self._alarms.items():
            if isinstance(item, Part):
                if item.is_sent:
                    self._leave(item, 0)
                    item.abandon()
                self._finish(item, failure)
        for lane in self._lanes.values():
            waiting, lane.waiting = lane.waiting, Columns()
            self._tell(waiting.tokens, [failure] * len(waiting))


def _way(part: Part, keyspace: str, shard: Shard | None) -> tuple[str | None, Any]:
    """The group to ask for a key of this shard, and what the keys have in common that travel with it.

    Only the logs know how far a hand-over is. So giver and taker are asked in turn, until the map tells its end.
    """
    if shard is None:
        return None, keyspace
    if shard.state is ShardState.MOVING:
        is_atomic = part.batch is not None and part.batch.atomic
        return shard.taker if part.attempts % 2 and not is_atomic else shard.group, shard.number
    return shard.group, shard.id if part.by_shard or shard.state is not ShardState.OK else None


def shard_of(key: bytes, keyspace: str, map: ShardMap) -> Shard:
    """The shard that owns the key. Raises KeyspaceUnknown, NoShard."""
    if keyspace not in map.keyspaces:
        raise _no_keyspace(keyspace)
    shard = map.shard_of(keyspace, key)
    if shard is None:
        raise _no_shard()
    return shard


def _no_keyspace(keyspace: str) -> BusKVError:
    return KeyspaceUnknown(f"there is no keyspace {keyspace!r}; see `bus-kv keyspaces list`")


def _too_many() -> BusKVError:
    return Overloaded("this client has too many calls under way; await some of them first")


def _silence(group: Group) -> BusKVError:
    silent = f"{group.primary}, the primary of group {group.id}, does not answer"
    return ShardUnavailable(f"{silent}; send it again")


def _no_shard() -> BusKVError:
    return NoShard("the key lies outside every shard; see `bus-kv shards list`")
