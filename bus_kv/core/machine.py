"""The contract between machines, which decide, and drivers, which do I/O.

A driver feeds events to a machine with `step`, and collects the machine's effects as one `Ready` (as in etcd's
raft). One such pass is a *turn*. A machine never blocks, reads a clock or draws random numbers. Time is an argument,
in nanoseconds since the Unix epoch, and never goes back within a process.

The driver sends a turn's messages and hands its `Append` to the log. When that is durable, the driver feeds back
`AppendCompleted`, and the machine releases the replies that waited for it. All requests that arrive during one fsync
share the next one: this is group commit.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import compress
from typing import Any, Protocol, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from bus_kv.core.disk import Answered, Append, DeleteOldFiles, DiskQuery, Feed, NoteDamage, Trim
from bus_kv.protocol.admin_replies import StoreServers
from bus_kv.protocol.codec import Count, Text, TraceContext
from bus_kv.protocol.integrity import Damage
from bus_kv.protocol.operations import KEY_VERBS
from bus_kv.protocol.sql import Condition

CHANGES_MAX = 8
"""The process logs this many changes per turn, and counts the rest."""

# ---- events: something happened ----


class Received(Struct):
    """An incoming message. `channel` names the subscription. `name` is the verb, shard, group or node in the
    subject."""

    channel: str
    name: str
    body: bytes
    reply: str = ""
    headers: Mapping[str, str] | None = None
    scope: str = ""
    """The rest of a request's subject, if it names a keyspace: `orders` or `orders.read`."""
    shard: str = ""
    """The shard in the subject of a plain request."""


class Messages(Struct, gc=False):
    """Messages on one subject, in order of arrival. A driver turns them into events."""

    subject: bytes
    replies: list[bytes]
    """The reply subjects; empty bytes for a message without one."""
    bodies: list[bytes]
    headers: dict[int, dict[str, str]]
    """The headers of the messages that have any, by position."""

    def received(self, channel: str, name: str, scope: str = "", shard: str = "") -> list[Received | Calls]:
        return [
            Received(channel, name, body, self.replies[i].decode(errors="replace"), self.headers.get(i), scope, shard)
            for i, body in enumerate(self.bodies)
        ]


CALLS = frozenset(verb for verb, row in KEY_VERBS.items() if row.may_be_gathered)
"""The verbs that arrive as `Calls`. A request with one of them is so cheap that an object would double its cost."""


class Calls(Struct, gc=False):
    """Plain requests with the same verb and scope, as columns. A lone request is a column of one."""

    verb: str
    scope: str
    """As in `Received`."""
    replies: list[bytes]
    """The reply subjects; empty bytes for a request that wants no reply."""
    bodies: list[bytes]
    headers: dict[int, dict[str, str]] = {}
    """The headers of the requests that have any, by position."""
    is_direct: bool = False
    """Whether the requests were meant for this node: their subject names it or a shard, or they were relayed."""
    keyspace: str = "default"
    """The keyspace of a request that names none, if there is no scope."""

    def cut(self, start: int, end: int) -> Calls:
        if self.headers:
            return self.select(range(start, end))
        return replace(self, replies=self.replies[start:end], bodies=self.bodies[start:end], headers={})

    def where(self, is_chosen: bytes) -> Calls:
        """Return the requests whose byte is not zero."""
        if self.headers:
            return self.select([*compress(range(len(is_chosen)), is_chosen)])
        replies, bodies = [*compress(self.replies, is_chosen)], [*compress(self.bodies, is_chosen)]
        return replace(self, replies=replies, bodies=bodies, headers={})

    def select(self, positions: Sequence[int]) -> Calls:
        replies, bodies = [*map(self.replies.__getitem__, positions)], [*map(self.bodies.__getitem__, positions)]
        headers = {at: self.headers[i] for at, i in enumerate(positions) if i in self.headers} if self.headers else {}
        return Calls(self.verb, self.scope, replies, bodies, headers, self.is_direct, self.keyspace)

    def extend(self, other: Calls) -> None:
        if other.headers:
            self.headers |= {len(self.bodies) + i: each for i, each in other.headers.items()}
        self.replies += other.replies
        self.bodies += other.bodies


class Responded(Struct):
    """The reply to a `SendRequest`. `body` is None if the subject has no subscriber (NATS "no responders")."""

    correlation: int
    body: bytes | None


class HeavyHeld(Struct):
    """The inbox has begun or ceased to hold back a flood, or heavy keyspaces whose replies NATS takes slowly."""

    is_held: bool


class AppendCompleted(Struct):
    """Everything appended with a ticket up to this one is durable."""

    ticket: int


class AppendStalled(Struct):
    """The log cannot write because the disk is full. It retries by itself, and keeps the order of appends."""

    reason: str


class Stored(Struct):
    """The result of `StoreGet`, `StoreCas` or `StoreStepDown`.

    Without a failure, `document` is None for a missing key and empty for an unreadable value. With `conflict` the
    compare-and-set changed nothing. The outcome of any other failure is unknown.
    """

    correlation: int
    revision: int = 0
    document: dict[str, Any] | None = None
    failure: str | None = None
    conflict: bool = False
    servers: StoreServers | None = None
    """Only a successful `StoreCas` has them."""


class FlushStalled(Struct):
    """The state cannot write because the disk is full. It retries by itself. An empty reason ends the stall."""

    reason: str


class MaintenanceFailed(Struct):
    """Upkeep of the state, such as a checkpoint, has failed and will be retried. An empty reason ends that."""

    reason: str


class DamageFound(Struct):
    """A read of a file has found wrong contents, or has got an I/O error."""

    damage: Damage


class Checkpointed(Struct):
    """DuckDB's main file contains each group's log up to these seqs, independently of its write-ahead log."""

    lasts: dict[str, int]


class RowsWanted(Struct):
    """The process of an SQL query waits for the next piece of a scan. `Feed` is the answer."""

    ticket: int
    scan: Count
    """Counts the scans of a query from 1."""
    view: Text
    columns: list[Text]
    conditions: list[Condition]
    views: list[Text]
    """All views that the query names."""


Event: TypeAlias = (
    Received
    | Calls
    | Responded
    | HeavyHeld
    | AppendCompleted
    | AppendStalled
    | Stored
    | Answered
    | FlushStalled
    | MaintenanceFailed
    | DamageFound
    | Checkpointed
    | RowsWanted
)

# ---- effects: something to do; those for the disk are in disk.py ----


class Publish(Struct):
    subject: str
    body: bytes
    headers: Mapping[str, str] | None = None


class Replies(Struct, gc=False):
    """Publish the replies to `Calls`, all with the same headers. An empty subject gets none."""

    subjects: Sequence[bytes]
    bodies: Sequence[bytes]
    headers: Mapping[str, str] = {}
    is_light: bool = False
    """Whether they are for a light keyspace. They then do not queue behind the replies to a flood."""


class SendRequest(Struct):
    """Publish a request. Its reply arrives as `Responded`. The machine handles the timeout."""

    correlation: int
    subject: str
    body: bytes
    headers: Mapping[str, str] | None = None


class Subscribe(Struct):
    """Subscribe to a channel of a shard, a group or the process. With `active` False, unsubscribe.

    For a channel of the process, `name` is the subject.
    """

    channel: str
    name: str
    active: bool
    copies: int = 1
    """How often the process is in the subject's queue group. A later effect may change the number."""


class StoreGet(Struct):
    correlation: int
    key: str


class StoreCas(Struct):
    """Store `document` under `key` if the key is still at `revision`. Revision 0 means that the key does not exist."""

    correlation: int
    key: str
    revision: int
    document: dict[str, Any]


class StoreStepDown(Struct):
    """Ask the NATS server that leads the store to hand over to `successor`. It may pick another."""

    correlation: int
    successor: str


class ReadFailovers(DiskQuery[list[bytes]]):
    """Read the bodies of the failover events that JetStream has kept, oldest first."""


class Halt(Struct):
    """End the process with an exit code and a message for the operator."""

    exit_code: int
    message: str


class Warn(Struct):
    """Log a warning for the operator."""

    message: str


class Note(Struct):
    """Log an informational line for the operator."""

    message: str


def notes_of(changes: Sequence[str]) -> list[Note]:
    """Return a log line for each of the first changes, and one that counts the rest."""
    notes = [*map(Note, changes[:CHANGES_MAX])]
    if len(changes) > CHANGES_MAX:
        notes.append(Note(f"and {len(changes) - CHANGES_MAX} more such changes"))
    return notes


class Span(Struct):
    """A finished step of a traced request (core/tracing.py)."""

    name: str
    trace_id: str
    id: str
    parent_id: str
    """Empty for the root of a trace."""
    start_ns: int
    attributes: Mapping[str, object]
    links: list[TraceContext] = []
    end_ns: int = 0
    failure: str = ""
    """The error code, if the step failed."""

    @property
    def context(self) -> TraceContext:
        """The trace context for child spans."""
        return f"00-{self.trace_id}-{self.id}-01"


Effect: TypeAlias = (
    Publish
    | Replies
    | SendRequest
    | Subscribe
    | StoreGet
    | StoreCas
    | StoreStepDown
    | Halt
    | Warn
    | Note
    | Span
    | Trim
    | Feed
    | NoteDamage
    | DeleteOldFiles
    | DiskQuery[Any]
)


class Ready(Struct):
    effects: list[Effect] = []
    append: Append | None = None


class Machine(Protocol):
    def step(self, event: Event, now_ns: int) -> None: ...

    def on_deadline(self, now_ns: int) -> None:
        """Handle the deadlines that have passed. It may be called when none is due."""

    def next_deadline_ns(self) -> int:
        """Return the time at which `on_deadline` is due, or NEVER_NS."""

    def run_deferred(self, now_ns: int) -> bool:
        """Do the work that the last turn put off so that its messages could leave sooner.

        Return whether the work produced effects, which need another turn.
        """

    @property
    def has_deferred(self) -> bool:
        """Whether `run_deferred` has work."""

    def take_ready(self, now_ns: int) -> Ready: ...

    @property
    def is_full(self) -> bool:
        """Whether the turn should end. Its effects are then sent, and the next turn handles the remaining events."""


# ---- channels ----

PLAIN, BATCHED = "verb", ("shard", "read", "requests")
"""The channels of requests: single requests of any client, and batches from gateways and the Python client."""
REQUESTS = (PLAIN, *BATCHED)
WEIGHT = "weight"
"""The channel of further subscriptions to plain requests, which a process can do without."""
DIRECT, ENVELOPES = "direct", "envelopes"
"""The channels for all subjects of a shard on its primary, and for the requests that other nodes pass on."""
ADDRESSED = (PLAIN, WEIGHT, DIRECT, ENVELOPES)
"""On these channels, the subject of each message decides its event (nodes/gateway/arrivals.py)."""
