"""The state that the components of a node share, and their access to bus and disk.

`NodeMachine` (node.py) extends `Context` and creates the components. The two classes are separate so that components
do not import the module that imports them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from hashlib import blake2b, shake_128
from itertools import repeat
from operator import or_, rshift
from struct import unpack
from typing import Any, Protocol

from bus_kv.core.counters import Dropped, Durations, Endpoint
from bus_kv.core.disk import DiskQuery, Failed, Result, Watermark
from bus_kv.core.loads import Loads
from bus_kv.core.machine import Effect, Publish, Received, Warn
from bus_kv.core.node_calls import NodeCalls
from bus_kv.core.timers import Timers
from bus_kv.core.tracing import Tracer
from bus_kv.errors import BusKVError, MalformedRequest, ShardUnavailable
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol.amnesia import Amnesia, AmnesiaByGroup
from bus_kv.protocol.batch import Sizes
from bus_kv.protocol.messages.base import EPOCHS_AHEAD_MAX
from bus_kv.protocol.messages.heartbeat import Heartbeat, Run
from bus_kv.protocol.shard_map import Group, Member, ShardMap, are_different_clusters
from bus_kv.subjects import Subjects
from nodes.memory import Budget
from nodes.payload import PayloadLimits
from nodes.replica import Replicas
from nodes.samples import Samples

FORGET_AFTER_NS = 10 * SECOND_NS
"""How long a request to another node waits for its reply."""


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
    """Returns the system clock in milliseconds, for heartbeats and for the start of an epoch."""
    cpu: Callable[[], tuple[float, float]] = lambda: (0, 0)
    """Returns `Heartbeat.cpu` and `Heartbeat.idle_cores`."""
    disk: Callable[[], float] = float
    """Returns `Heartbeat.disk`."""
    usage: Callable[[], Mapping[str, object]] = dict
    """Returns the process's use of CPU, memory and disk, for the verb `samples`."""
    machines: Callable[[], list[str]] = list
    """Returns `Heartbeat.machines`."""
    server: Callable[[], str] = str
    """Returns `Heartbeat.server`."""
    forbidden: Callable[[], str] = str
    """Returns `Heartbeat.forbidden`."""
    is_connected: Callable[[], bool] = lambda: True
    """Returns whether the connection for messages between servers is open."""


class Component(Protocol):
    """A component of a node that has deadlines."""

    @property
    def is_busy(self) -> bool:
        """Whether a client is waiting for a reply from this component."""

    @property
    def timers(self) -> Timers[Any]:
        """All its deadlines. The object is never replaced."""

    def on_deadline(self, now_ns: int) -> None: ...


class TimedComponent:
    """Base class of components with named timers."""

    def __init__(self, node: Context) -> None:
        self._node, self.timers = node, Timers[str]()

    @property
    def is_busy(self) -> bool:
        return False


class Context:
    fetch_map: Callable[[], None]
    """Schedule a read of the whole map from the store, because the local copy is outdated."""

    def __init__(self, config: NodeConfig, knobs: Knobs) -> None:
        self.config = config
        self.knobs = knobs
        self.own = Member(config.id, config.incarnation)
        self.payload = PayloadLimits(config.max_payload_bytes)
        self.sizes = Sizes(config.max_payload_bytes)
        """The limits for the smallest max_payload of all nodes. They can change between two events."""
        self.answer_within_ns = knobs.answer_within_ms * MILLISECOND_NS
        self.request_ids = RequestIds(config.secret)
        self.tracer = Tracer(config.secret, lambda: self.now_ns, self.add_effect)
        self.now_ns = 0
        self.is_running = False
        self.is_leaving = False
        """Whether the node has announced its shutdown. Later heartbeats repeat that, or it would seem to be back."""
        self.map = ShardMap()
        self.peers: dict[str, Heartbeat] = {}
        """Newest heartbeat of each node."""
        self.returned: set[str] = set()
        """Nodes that have sent a heartbeat although the map shows them as down. Without a coordinator that lasts."""
        self.queue_weights: dict[str, int] = {}
        self.wants_relays = False
        self.is_short_of_subscriptions = False
        """`Weights` sets these three fields of the heartbeat."""
        self.loads = Loads(knobs.load_window_s)
        self.replicas = Replicas(Budget.of(knobs), self.peers)
        self.detached_ranges: dict[str, Watermark] = {}
        """The detached ranges of handoffs on this node's disk, by name."""
        self.dropped = Dropped()
        self.endpoints: defaultdict[str, Endpoint] = defaultdict(Endpoint)
        self.operations: defaultdict[tuple[str, str, str], Durations] = defaultdict(Durations)
        """Requests to the local replicas, by operation, consistency level and outcome."""
        self.samples = Samples(self.operations, self.endpoints)
        self.log_stalled = ""
        """The reason why the log cannot write, or empty."""
        self.maintenance_failure = ""
        self.flush_stalled = ""
        """The reason why the state cannot write, or empty."""
        self.disk_fault, self.disk_wait_ms, self.faster_than = "", 0, list[str]()
        """`DiskWatch` sets these three fields of the heartbeat."""
        self.amnesia: AmnesiaByGroup = {}
        """The groups with amnesia. The replicas share this object."""
        self.amnesia_epoch = 0
        """`Amnesia.epoch`."""
        self.awaits_stored_ends = False
        """Whether the log has yet to be compared with the store. Until then no replica is sealed or opened."""
        self._effects: list[Effect] = []
        self._after_append: list[Callable[[], None]] = []
        """Callbacks that wait for this turn's append."""
        self._deleted: list[str] = []
        """This turn's `Append.deleted`."""
        self._set_aside: list[str] = []
        """This turn's `Append.set_aside`."""
        self._is_probing = self._is_amnesia_changed = False
        """Whether this turn's `Append` is a probe, and whether it has `amnesia`."""
        self._ticket = 0
        self._disk_queries: dict[int, Callable[[Any], None]] = {}
        """Disk queries in progress, by ticket."""
        self._correlation = 0
        self.calls = NodeCalls(self, config.subjects, FORGET_AFTER_NS)

    # ---- the disk ----

    def query_disk(
        self, query: DiskQuery[Result], on_result: Callable[[Result | Failed], None] = lambda _: None
    ) -> None:
        """Submit a query to the state or the log. A later turn calls `on_result`, exactly once."""
        query.ticket = self._next_ticket()
        self._disk_queries[query.ticket] = on_result
        self._effects.append(query)

    def _next_ticket(self) -> int:
        self._ticket += 1
        return self._ticket

    def when_durable(self, on_durable: Callable[[], None]) -> None:
        """Call `on_durable` when everything that this turn appends is on disk."""
        self._after_append.append(on_durable)

    def probe_disk(self, on_durable: Callable[[], None]) -> None:
        """Write to the log at the end of the turn, even if nothing has changed. Then call `on_durable`."""
        self._is_probing = True
        self.when_durable(on_durable)

    def store_amnesia(self) -> None:
        """Write the changed `amnesia` to the log at the end of the turn."""
        self._is_amnesia_changed = True
        self.when_durable(lambda: None)

    def may_have_forgotten(self, group: Group) -> bool:
        """Return whether this node may have had a replica of the group without a recorded log end."""
        if not self.amnesia_epoch:
            return bool(self.amnesia)
        last = group.served
        was_member = last is not None and last.epoch <= self.amnesia_epoch and self.own in last.members
        return was_member or group.epoch <= self.amnesia_epoch

    def amnesia_of(self, group: str) -> Amnesia | None:
        return Amnesia(self.amnesia[group], self.amnesia_epoch) if group in self.amnesia else None

    def forget_replica(self, group: str, keep_entries: bool) -> None:
        """Delete a replica from the log at the end of the turn."""
        (self._set_aside if keep_entries else self._deleted).append(group)

    @property
    def trouble(self) -> str:
        """The reason why this node cannot write, or empty."""
        if self.log_stalled:
            return f"cannot write its log: {self.log_stalled}"
        return f"cannot write its state: {self.flush_stalled}" if self.flush_stalled else ""

    @property
    def resource_problems(self) -> list[str]:
        """Problems that an operator has to mend, although the node still serves."""
        problems = []
        if self.replicas.is_full:
            problems.append("has no memory for new keys: delete keys, raise its --memory-mb, or add nodes")
        if self.maintenance_failure:
            problems.append(f"cannot maintain its state: {self.maintenance_failure}")
        return problems

    def cannot_write(self) -> BusKVError:
        return ShardUnavailable(f"node {self.config.id} {self.trouble}; send it again")

    # ---- the bus ----

    def add_effect(self, effect: Effect) -> None:
        """Queue an effect for the end of the turn."""
        self._effects.append(effect)

    def warn(self, text: str) -> None:
        self._effects.append(Warn(text))

    def drop(self, kind: str, error: BusKVError) -> None:
        """Count an invalid message."""
        self._effects += self.dropped.note(kind, error)

    def ignores(self, beat: Heartbeat) -> bool:
        """Return whether a heartbeat is from another cluster. If so, the store decides which node exits (R12)."""
        if not are_different_clusters(beat.cluster, self.map.cluster):
            return False
        self._effects += self.dropped.note_foreign(beat.node)
        self.fetch_map()
        return True

    def next_correlation(self) -> int:
        self._correlation += 1
        return self._correlation

    def reply(self, message: Received, body: bytes) -> None:
        if message.reply:
            self._effects.append(Publish(message.reply, body))

    # ---- the groups ----

    def check_epoch(self, epoch: int) -> None:
        """Raise MalformedRequest for an epoch that no coordinator can have assigned."""
        newest = self.map.last_epoch
        if epoch > newest + EPOCHS_AHEAD_MAX:
            self.fetch_map()
            raise MalformedRequest(f"epoch {epoch} is far beyond {newest}, the newest of the map")


NOISE_BITS = 24
"""The unpredictable bits of a request number. The other 40 are a counter, because numbers have to grow."""


class RequestIds:
    """Generates ids for requests that arrive without one.

    A client learns the id if the outcome is unknown, so that it can retry. Ids cannot be guessed from one another.
    Otherwise a client could use up the ids of other clients' requests. The name alone would let it use up the highest
    number, so a name that a client has learned is replaced (K5).
    """

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._client = blake2b(secret, digest_size=16).hexdigest()
        self._count = 0

    def retire(self, client: str) -> None:
        """Stop using this name, if it is the current one."""
        if client == self._client:
            self._client = blake2b(client.encode(), key=self._secret, digest_size=16).hexdigest()

    def next(self) -> tuple[str, int]:
        """Return a new (client, number)."""
        client, [number] = self.take(1)
        return client, number

    def take(self, count: int) -> tuple[str, list[int]]:
        """Return the client and `count` new, ascending numbers, for the cost of one hash."""
        first, self._count = self._count + 1, self._count + count
        noise = unpack(f">{count}I", shake_128(self._secret + first.to_bytes(8)).digest(4 * count))
        counters = range(first << NOISE_BITS, first + count << NOISE_BITS, 1 << NOISE_BITS)
        return self._client, [*map(or_, counters, map(rshift, noise, repeat(32 - NOISE_BITS)))]
