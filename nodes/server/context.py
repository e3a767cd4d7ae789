"""What the parts of a node share: its identity, the time, the map, the replicas, and the way to bus and disk.

This module imports no part, so that no two of them need each other. A part that works with another one gets it through
its constructor, from `NodeMachine`, which makes them all.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from bus_kv.core.dropped import Dropped
from bus_kv.core.durations import Durations
from bus_kv.core.endpoints import Endpoint
from bus_kv.core.loads import Loads
from bus_kv.core.machine import Publish, Request, Warn
from bus_kv.core.timers import Timers
from bus_kv.core.tracing import Tracer
from bus_kv.errors import BusKVError, MalformedRequest, ShardUnavailable, ValueTooLarge
from bus_kv.knobs import MILLISECOND_NS, Knobs
from bus_kv.protocol.codec import Codec, encode_body
from bus_kv.protocol.messages import EPOCHS_AHEAD_MAX, Heartbeat, Run, failure_headers
from bus_kv.protocol.requests import VERBS
from bus_kv.protocol.shard_map import Member, ShardMap
from bus_kv.protocol.sizes import Sizes
from nodes.replication.status import Status
from nodes.server.fit import encode_fitting
from nodes.server.replicas import Replicas
from nodes.server.request_ids import RequestIds

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.core.machine import Drop, Effect, Flush, Load, LogRead, Mark, Query, Received
    from bus_kv.subjects import Subjects
    from nodes.server.replica import Replica

    Rows = Callable[[list[Any], str | None], None]
    """Gets the rows that a query has found, or why there are none."""
    Replace = Callable[[Replica, Mark, Sequence[tuple[str, int]], int], Replica]
    """`Membership.replace`"""

ENDPOINTS = (*VERBS, "shard")


@dataclass(frozen=True, slots=True)
class NodeConfig:
    id: str
    incarnation: str
    run: Run
    subjects: Subjects
    max_payload_bytes: int
    secret: bytes
    """Random, and known to this process alone."""
    version: str = ""
    zone: str | None = None
    weight: int = 1
    clock: Callable[[], int] = lambda: 0
    """What the system's clock says, in milliseconds: for heartbeats, and for the time at which an epoch begins."""
    cpu: Callable[[], tuple[float, float]] = lambda: (0, 0)
    """`Heartbeat.cpu` and `Heartbeat.idle_cores`."""


class Part(Protocol):
    """One concern of a node that has deadlines of its own."""

    @property
    def is_busy(self) -> bool:
        """Whether a client still waits for an answer that is on its way."""

    def next_deadline_ns(self) -> int: ...
    def on_deadline(self, now_ns: int) -> None: ...


class TimedPart:
    """A part whose deadlines are timers."""

    def __init__(self, node: Context) -> None:
        self._node, self._timers = node, Timers()

    @property
    def is_busy(self) -> bool:
        return False

    def next_deadline_ns(self) -> int:
        return self._timers.next_ns


class Context:
    fetch_map: Callable[[], None]
    """Read the whole map from the store soon: a message shows that the own copy is old."""

    def __init__(self, config: NodeConfig, knobs: Knobs) -> None:
        self.config = config
        self.knobs = knobs
        self.own = Member(config.id, config.incarnation)
        self.sizes = Sizes(config.max_payload_bytes)
        self.answer_within_ns = knobs.answer_within_ms * MILLISECOND_NS
        self.request_ids = RequestIds(config.secret)
        self.tracer = Tracer(config.secret, lambda: self.now_ns, self.add_effect)
        self.now_ns = 0
        self.is_running = False
        self.map = ShardMap()
        self.peers: dict[str, Heartbeat] = {}
        """Newest heartbeat of each node."""
        self.loads = Loads(knobs.load_window_s)
        self.replicas = Replicas()
        self.parts: dict[str, Mark] = {}
        """By name: rows on disk that one group has lost and another one is to gain."""
        self.dropped = Dropped()
        self.endpoints: dict[str, Endpoint] = {}
        self.operations: defaultdict[tuple[str, str, str], Durations] = defaultdict(Durations)
        """What the own replicas were asked: by operation, consistency level and outcome."""
        self.stalled = ""
        """Why the log cannot take more at the moment."""
        self.flush_stalled = ""
        """Why the state cannot take more at the moment."""
        self._effects: list[Effect] = []
        self._after_rows: list[Callable[[], None]] = []
        """What to do when what is appended in this turn is durable."""
        self._deleted: list[str] = []
        """Groups that the log is to forget in this turn."""
        self._set_aside: list[str] = []
        """The same, but for their entries."""
        self._ticket = 0
        self._asked: dict[int, Rows] = {}
        """Ticket -> callback for the state's answer."""
        self._correlation = 0

    # ---- the disk ----

    def ask(self, query: Query | Flush | Load | Drop | LogRead, then: Rows) -> None:
        """Put a query to the state on disk."""
        query.ticket = self._next_ticket()
        self._asked[query.ticket] = then
        self._effects.append(query)

    def _next_ticket(self) -> int:
        self._ticket += 1
        return self._ticket

    def when_durable(self, then: Callable[[], None]) -> None:
        """Call once everything that this turn hands to the log is durable."""
        self._after_rows.append(then)

    def forget_replica(self, group: str, keep_entries: bool = False) -> None:
        """Have the log forget the replica of a deleted group, or one that is set aside."""
        (self._set_aside if keep_entries else self._deleted).append(group)

    @property
    def trouble(self) -> str:
        """Why this node cannot write; empty: it can."""
        if self.stalled:
            return f"cannot write its log: {self.stalled}"
        return f"cannot write its state: {self.flush_stalled}" if self.flush_stalled else ""

    def cannot_write(self) -> BusKVError:
        return ShardUnavailable(f"node {self.config.id} {self.trouble}; send it again")

    # ---- the bus ----

    def add_effect(self, effect: Effect) -> None:
        """Have it done at the end of this turn."""
        self._effects.append(effect)

    def warn(self, text: str) -> None:
        self._effects.append(Warn(text))

    def drop(self, kind: str, error: BusKVError) -> None:
        """A message was not understood."""
        self._effects += self.dropped.note(kind, error)

    def next_correlation(self) -> int:
        self._correlation += 1
        return self._correlation

    def request_node(self, node: str, body: bytes) -> int:
        correlation = self.next_correlation()
        subject = self.config.subjects.node_inbox(node)
        self._effects.append(Request(correlation, subject, body))
        return correlation

    def answer(
        self, endpoint: str, message: Received, codec: Codec, result: dict[str, Any] | BusKVError,
        since_ns: int,
    ) -> None:  # fmt: skip
        """Answer a request in its codec."""
        body, failure = self.encode_answer(endpoint, codec, result, since_ns)
        self.reply(message, body, failure_headers(failure) if failure else None)

    def encode_answer(
        self, endpoint: str, codec: Codec, result: dict[str, Any] | BusKVError, since_ns: int,
        spare_bytes: int = 0,
    ) -> tuple[bytes, BusKVError | None]:  # fmt: skip
        """As much of an answer as fits into one message, counted; and the failure, if it has become one."""
        if not isinstance(result, BusKVError):
            body = encode_fitting(codec, result, self.sizes.message - spare_bytes)
            if body is not None:
                self.count(endpoint, since_ns, None)
                return body, None
            hint = "ask in CBOR" if codec is Codec.JSON else "ask for less at once"
            result = ValueTooLarge(f"the reply is too big for one message; {hint}")
        self.count(endpoint, since_ns, result)
        return encode_body(codec, result.to_body()), result

    def reply(self, message: Received, body: bytes, headers: dict[str, str] | None = None) -> None:
        if message.reply:
            self._effects.append(Publish(message.reply, body, headers))

    def count(self, endpoint: str, since_ns: int, failure: BusKVError | None) -> None:
        counters = self.endpoints.setdefault(
            endpoint if endpoint in ENDPOINTS else "other", Endpoint()
        )
        counters.record(self.now_ns - since_ns, failure)

    # ---- the groups ----

    def check_epoch(self, epoch: int) -> None:
        """Raises MalformedRequest for an epoch that no map can have given."""
        newest = self.map.last_epoch
        if epoch > newest + EPOCHS_AHEAD_MAX:
            self.fetch_map()
            raise MalformedRequest(f"epoch {epoch} is far beyond {newest}, the newest of the map")

    def serving(self, group: str) -> Replica | None:
        """The own replica of a group when it is the active primary."""
        replica = self.replicas.get(group)
        return replica if replica is not None and replica.log.is_active else None

    def reading(self, group: str) -> Replica | None:
        """The own replica of a group when it may answer at ONE: the primary's, or a member's that follows or has.

        Not a learner's, which may have nothing yet, nor what a former member still has.
        """
        replica = self.replicas.get(group)
        return replica if replica is not None and self.may_read(replica) else None

    def may_read(self, replica: Replica) -> bool:
        if not replica.log.has_followed:
            return replica.log.status is Status.ACTIVE
        return replica.log.is_whole and self.own in replica.log.group.members
