"""The shape of every message between the processes of a cluster, and the one place where it is checked.

`decode` gives a message in which every field is there, of its kind and within bounds, or raises MalformedRequest with
the name of the field. Machines trust the result. Unknown fields are dropped, because a newer process may send them. A
new field has to be added here.

Heartbeats, changes of the map and suspicions are JSON, so that people can read them; all others are CBOR.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Annotated, Any, Literal, NotRequired, TypeAlias, TypedDict

import msgspec
from msgspec import Meta

from bus_kv.errors import BusKVError, MalformedRequest
from bus_kv.protocol.codec import decode_body, decode_cbor, encode_cbor
from bus_kv.protocol.shapes import (
    Count,
    Difference,
    Id,
    Position,
    Promise,
    Text,
    TimeMs,
    TraceContext,
    Weight,
    shaped,
)
from bus_kv.protocol.shard_map import (
    Keyspace,
    Node,
    Settings,
    Shard,
    shard_from_document,
)  # fmt: skip

EPOCHS_AHEAD_MAX = 1_000_000
"""How far an epoch may be ahead of the newest in the local map: no process misses so many takeovers. Coordinators go
above every promised epoch, so a promise within this bound does no lasting harm."""

HEARTBEAT_REQUEST = encode_cbor({"type": "beat"})
"""A coordinator's request for a heartbeat now."""
PROBE = encode_cbor({"type": "probe"})
"""The same without the replicas, for a node that is suspected: it may have too much to do already."""

Run: TypeAlias = tuple[TimeMs, Text]
"""One life of a process: (start in ms since the Unix epoch, random). A greater one started later."""

# ---- heartbeats ----


@dataclass(slots=True)
class ReplicaReport:
    """What a node says about one of its replicas."""

    id: Id
    epoch: Count
    """The promised epoch, and its token."""
    token: Text
    status: Text
    last: Position
    commit_seq: Count
    flushed: Count
    """Seq up to which the state on disk has it."""
    keys: Count
    bytes: Count
    operations: Count
    """Answered since the process started."""
    clock_ms: TimeMs = 0
    """What a primary writes into its log as the time, if it wrote now; 0 when it is none."""
    copied: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """The part of a snapshot that a learner has, while it takes one."""


@dataclass(slots=True)
class Heartbeat:
    node: Id
    incarnation: Text
    run: Run
    leaving: bool = False
    """The last one of a process that shuts down."""
    zone: Text | None = None
    weight: Weight = 1
    version: Text = ""
    value_bytes_max: Count = 0
    map_version: Count = 0
    clock_ms: TimeMs = 0
    """What the system's clock says; 0 when that is not known."""
    trouble: str = ""
    """Why the node cannot write; empty: it can."""
    shards: list[ReplicaReport] = field(default_factory=list)
    _by_id: dict[str, ReplicaReport] | None = field(
        default=None, init=False, compare=False, repr=False
    )

    def report(self, shard: str) -> ReplicaReport | None:
        """What it says about the replica of a shard."""
        if self._by_id is None:
            self._by_id = {report.id: report for report in self.shards}
        return self._by_id.get(shard)

    def encode(self) -> bytes:
        return msgspec.json.encode({name: getattr(self, name) for name in _HEARTBEAT})


_HEARTBEAT = [field.name for field in fields(Heartbeat) if field.init]
_decoder = msgspec.json.Decoder(Heartbeat)


def decode_heartbeat(body: bytes) -> Heartbeat:
    """A heartbeat, or the answer to HEARTBEAT_REQUEST or PROBE. Raises MalformedRequest.

    It tells of a thousand replicas, so it is read in one go and not by `decode_body`.
    """
    try:
        return _decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise MalformedRequest(str(error).replace("$.", "")) from None


# ---- questions to a node, and what replicas tell each other ----


ShardRecord: TypeAlias = dict[str, Any]
"""A shard as the map's document has it: see `checked_shard`."""


class _Replica(TypedDict):
    """Of one shard, in one epoch."""

    type: str
    shard: Id
    epoch: Count
    token: Text


class _Hello(TypedDict):
    type: str
    run: Run


class _Seal(TypedDict):
    type: str
    record: ShardRecord
    incarnation: Text


class _Open(TypedDict):
    type: str
    record: ShardRecord
    best: Position
    source: tuple[Id, Text]
    time: NotRequired[tuple[TimeMs, bool]]
    """The time, and whether a majority of the clocks show it."""


class _Active(TypedDict):
    type: str
    record: ShardRecord


class _Fetch(_Replica):
    incarnation: Text
    after: Position


class _RolledBack(_Replica):
    entries: list[bytes]


class _Snapshot(_Replica):
    incarnation: Text
    last: Count | None
    place: _Place | None


_Place: TypeAlias = tuple[
    Literal["kv", "oplog", "oplog_parts", "traces", "txns", "requests", "clients"], Count,
    Annotated[int, Meta(gt=0, le=2**31)], list[Any] | None,
]  # fmt: skip
"""Where a chunk of a snapshot begins: see nodes/storage/state_snapshot.py."""


_Piece = TypedDict("_Piece", {"type": str, "number": Count, "from": Count})


class _Sql(TypedDict):
    type: str
    shards: Annotated[list[Id], Meta(min_length=1)]
    query: str
    trace: NotRequired[TraceContext]


class _Items(TypedDict):
    """Several messages in one."""

    type: str
    items: list[dict[str, Any]]


class _Plain(TypedDict):
    type: str


_Head = TypedDict(
    "_Head",
    {
        "type": str, "shard": Id, "epoch": Count, "token": Text, "from": Id, "to": dict[str, str],
        "round": Count, "at": Count, "fully_replicated": Count, "created": Count,
    },
)  # fmt: skip
"""Of what a primary says to its replicas."""


class _Append(_Head):
    previous: Position
    entries: list[bytes]
    commit: Count
    seen: dict[str, tuple[Count, Difference]]


class _Matched(_Replica):
    node: Id
    incarnation: Text
    match: Count
    round: Count
    heard: Count
    at: tuple[Count, Count]


class _Here(TypedDict):
    type: str
    shard: Id


# ---- answers ----


class _Sealed(_Replica):
    last: Position


class _Opened(_Replica):
    last: Position
    """Of a frozen shard, the end of its log."""


class _Refused(TypedDict):
    type: str
    reason: NotRequired[str]
    promised: NotRequired[Promise]
    """More than was asked for."""
    unreached: NotRequired[Promise]
    """The attempt whose primary cannot get the longest log."""
    forgotten: NotRequired[ShardRecord]
    """What the replica knows and the map that asks does not."""


class _PromisedMore(TypedDict):
    type: str
    shard: Id
    promised: Promise


class Copy(TypedDict):
    """A copy of a shard's log, for a forced recovery."""

    shard: Id
    epoch: Count
    """The promised one."""
    last: Position
    """(0, 0): the copy is of no use, because a snapshot has begun and not ended."""
    time_ms: TimeMs
    """Log time at its end."""
    start: bytes
    end: bytes | None
    """It has the keys of [start, end) at the end of its log."""
    is_whole: bool
    """False: a snapshot that it has taken may lack something, unless it was a member since."""


class _Remembered(TypedDict):
    type: str
    map: dict[str, Any]
    records: list[ShardRecord]


class _Copies(TypedDict):
    type: str
    copies: list[Copy]


class _Entries(TypedDict):
    type: str
    entries: list[bytes]
    last: Position


class _Elsewhere(TypedDict):
    type: str
    have: Position


class _MiddleOf(TypedDict):
    type: str
    shard: Id
    by_load: bool


class _Middle(TypedDict):
    type: str
    key: bytes | None
    """None: the shard has less than two keys, or one key has most of the load."""


class _Noted(TypedDict):
    type: str
    lost: list[Count]


class _Mark(TypedDict):
    epoch: Count
    last: Count
    time_ms: TimeMs
    keys: Count
    data_bytes: Count
    lineage: list[Position]
    start: bytes
    end: bytes | None
    first: Count
    created: Count
    absorbed: list[tuple[Count, list[Position]]]
    held: bytes
    set_back: list[tuple[Count, TimeMs]]


class _Chunk(TypedDict):
    type: str
    mark: _Mark
    table: str
    chunk: bytes
    checksum: Count
    place: _Place | None


class _Large(TypedDict):
    """An answer that has to be fetched in pieces."""

    type: str
    node: Id
    number: Count
    bytes: Count


class _Part(TypedDict):
    type: str
    piece: bytes


Shapes: TypeAlias = dict[str, Any]
"""Type of a message -> its shape."""

QUESTIONS: Shapes = {
    "hello": _Hello, "seal": _Seal, "seals": _Items, "open": _Open,
    "active": _Active, "fetch": _Fetch, "rolled_back": _RolledBack, "snapshot": _Snapshot,
    "told": _Items, "remembered": _Plain, "sql": _Sql,
    "piece": _Piece, "middle": _MiddleOf, "copies": _Plain,
}  # fmt: skip
"""What comes to a node's inbox."""
SEALS: Shapes = {"seal": _Seal}
"""What is within `seals`."""
APPEND: Shapes = {"append": _Append}
TOLD: Shapes = {
    "matched": _Matched, "read_index": _Head, "here": _Here, "refused": _PromisedMore, **APPEND,
}  # fmt: skip
"""What replicas tell each other, several in one message."""
ANSWERS: Shapes = {
    "here": _Hello, "sealed": _Sealed, "opened": _Opened, "refused": _Refused, "seals": _Items,
    "remembered": _Remembered, "copies": _Copies, "entries": _Entries, "elsewhere": _Elsewhere, "trimmed": _Plain,
    "noted": _Noted, "middle": _Middle, "chunk": _Chunk, "large": _Large, "piece": _Part,
}  # fmt: skip


def decode(body: bytes, shapes: Shapes) -> dict[str, Any]:
    """A CBOR message of one of these types; a shard's record in it is a Shard. Raises MalformedRequest."""
    return check(decode_cbor(body), shapes)


def check(fields: dict[str, Any], shapes: Shapes) -> dict[str, Any]:
    """The same for a message that is decoded, or that was within another one."""
    kind = fields.get("type")
    shape = shapes.get(kind) if type(kind) is str else None
    if shape is None:
        raise MalformedRequest(f"there is no message of type {kind!r}")
    message: dict[str, Any] = shaped(fields, shape)
    if "record" in message:
        message["record"] = checked_shard(message["record"])
    return message


def checked_shard(record: Any) -> Shard:
    """Raises MalformedRequest when the record contradicts itself."""
    try:
        shard = shard_from_document(record)
    except (KeyError, ValueError) as error:
        raise MalformedRequest(f"the record of a shard: {error}") from None
    nodes = [member.node for member in (*shard.members, *shard.learners)]
    if shard.member(shard.primary) is None or len({*nodes}) < len(nodes):
        raise MalformedRequest("the record's primary is no member, or a node is there twice")
    if shard.end is not None and shard.end <= shard.start:
        raise MalformedRequest("the record's range is empty")
    return shard


# ---- events ----


class Suspicion(TypedDict):
    """A process reports that a node does not answer."""

    by: Text
    reason: Text


class _Change(TypedDict):
    map_version: Count
    previous: Count
    writers: tuple[str, str]
    last_epoch: Count
    keyspaces: dict[Id, Keyspace]
    shards: list[dict[str, Any]]
    removed: list[Id]
    nodes: list[Node]
    removed_nodes: list[Id]
    settings: Settings | None
    lost_epochs: Position
    merged: dict[Id, Id]


SpanMs: TypeAlias = Annotated[int, Meta(gt=0, lt=10**13)]
"""Other times do not fit into a span."""
OperationKind: TypeAlias = Literal["copy", "drain", "merge", "move", "split"]

_Operation = TypedDict(
    "_Operation",
    {
        "id": Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{1,140}\Z")],
        "kind": OperationKind,
        "shard": Id | None,
        "from": Id | None,
        "to": Id | None,
        "phase": Text,
        "progress": Annotated[float, Meta(ge=0, le=1)] | None,
        "replicas_left": Count | None,
        "state": Literal["under_way", "done", "cancelled", "given_up"],
        "times_ms": Annotated[dict[Text, SpanMs], Meta(min_length=1, max_length=10)],
        "duration_ms": Count | None,
    },
)
"""What a coordinator tells of an operation. The first fields are those of core/operations.py. `times_ms` has when each
phase began, in order; `duration_ms` is None until the end."""


def decode_operation(body: bytes) -> dict[str, Any]:
    """Raises MalformedRequest."""
    return {**shaped(decode_body(body)[1], _Operation)}


def decode_suspicion(body: bytes) -> Suspicion:
    """Raises MalformedRequest."""
    return shaped(decode_body(body)[1], Suspicion)


def decode_change(body: bytes) -> dict[str, Any]:
    """A change of the map as `shard_map.delta` makes it, its shards as Shard. Raises MalformedRequest."""
    change = shaped(decode_body(body)[1], _Change)
    return {**change, "shards": [_changed_shard(entry) for entry in change["shards"]]}


def _changed_shard(entry: dict[str, Any]) -> Shard:
    try:
        incarnations = entry["incarnations"]
        roles = {
            role: [{"node": node, "incarnation": incarnations[node]} for node in entry[role]]
            for role in ("members", "learners")
        }
    except (KeyError, TypeError) as error:
        raise MalformedRequest(f"members of a shard: {error!r}") from None
    return checked_shard(entry | roles)


def failure_headers(error: BusKVError) -> dict[str, str]:
    """The two headers of every failure (ADR-32); header text is ASCII and one line."""
    text = f"{error.code}: {error.message}".encode("ascii", "replace").decode()
    printable = "".join(c if " " <= c <= "~" else " " for c in text)
    return {
        "Nats-Service-Error": " ".join(printable.split()),
        "Nats-Service-Error-Code": str(error.status),
    }
