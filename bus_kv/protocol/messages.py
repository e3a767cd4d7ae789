"""The shape of every message between the processes of a cluster, and the one place where it is checked.

`decode` gives a message in which every field is there, of its kind and within bounds, or raises MalformedRequest with
the name of the field. Machines trust the result. Unknown fields are dropped, because a newer process may send them. A
new field has to be added here.

Heartbeats, changes of the map and suspicions are JSON, so that people can read them; all others are CBOR.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypeAlias, TypedDict

import msgspec
from msgspec import Meta

from bus_kv.errors import BusKVError, MalformedRequest
from bus_kv.protocol.codec import decode_body, decode_cbor, encode_cbor
from bus_kv.protocol.ranges import NO_HAND_OVER, HandOver, Ranges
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
    Group,
    Keyspace,
    Node,
    Settings,
    Was,
    group_from_document,
    shard_from_public,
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
    shards: dict[Id, tuple[Count, Count, Count]] | None = None
    """The primary's estimates of (keys, bytes, operations) by shard, without shards that have none of these. None: it
    is no primary, or has not counted since the bounds have changed."""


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
    groups: list[ReplicaReport] = field(default_factory=list)
    cpu: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """The part of one core that the thread which serves requests has used lately."""
    idle_cores: Annotated[float, Meta(ge=0, le=10**6)] = 0.0
    """Of its machine, in that time; 0 when that is not known."""
    _by_id: dict[str, ReplicaReport] | None = field(
        default=None, init=False, compare=False, repr=False
    )

    def report(self, group: str) -> ReplicaReport | None:
        """What it says about the replica of a group."""
        if self._by_id is None:
            self._by_id = {report.id: report for report in self.groups}
        return self._by_id.get(group)

    def encode(self) -> bytes:
        return msgspec.json.encode({name: getattr(self, name) for name in _HEARTBEAT})


_HEARTBEAT = [field.name for field in fields(Heartbeat) if field.init]
_decoder = msgspec.json.Decoder(Heartbeat)


def decode_heartbeat(body: bytes) -> Heartbeat:
    """A heartbeat, or the answer to HEARTBEAT_REQUEST or PROBE. Raises MalformedRequest.

    It may tell of thousands of shards, so it is read in one go and not by `decode_body`.
    """
    try:
        return _decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise MalformedRequest(str(error).replace("$.", "")) from None


# ---- questions to a node, and what replicas tell each other ----


GroupRecord: TypeAlias = dict[str, Any]
"""A group as the map's document has it: see `checked_group`."""


class _Replica(TypedDict):
    """Of one group, in one epoch."""

    type: str
    group: Id
    epoch: Count
    token: Text


class _Hello(TypedDict):
    type: str
    run: Run


class _Seal(TypedDict):
    type: str
    record: GroupRecord
    incarnation: Text


class _Open(TypedDict):
    type: str
    record: GroupRecord
    best: Position
    source: tuple[Id, Text]
    time: NotRequired[tuple[TimeMs, bool]]
    """The time, and whether a majority of the clocks show it."""


class _Active(TypedDict):
    type: str
    record: GroupRecord


class _Fetch(_Replica):
    incarnation: Text
    after: Position


class _RolledBack(_Replica):
    entries: list[bytes]


class _Snapshot(_Replica):
    incarnation: Text
    part: Text
    """Empty: the group itself is asked for."""
    last: Position | None
    place: _Place | None


_Place: TypeAlias = tuple[
    Literal["kv", "oplog", "traces", "txns", "requests", "clients"], Count,
    Annotated[int, Meta(gt=0, le=2**31)], list[Any] | None,
]  # fmt: skip
"""Where a chunk of a snapshot begins: see nodes/storage/state_snapshot.py."""


_Piece = TypedDict("_Piece", {"type": str, "number": Count, "from": Count})


class _Sql(TypedDict):
    type: str
    groups: Annotated[dict[Id, Count], Meta(min_length=1)]
    """Each with `ShardMap.handed`."""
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
        "type": str, "group": Id, "epoch": Count, "token": Text, "from": Id, "to": dict[str, str],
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
    group: Id


# ---- answers ----


class _Sealed(_Replica):
    last: Position


class _Refused(TypedDict):
    type: str
    reason: NotRequired[str]
    promised: NotRequired[Promise]
    """More than was asked for."""
    unreached: NotRequired[Promise]
    """The attempt whose primary cannot get the longest log."""
    forgotten: NotRequired[GroupRecord]
    """What the replica knows and the map that asks does not."""


class _PromisedMore(TypedDict):
    type: str
    group: Id
    promised: Promise


class Copy(TypedDict):
    """A copy of a group's log, for a forced recovery."""

    group: Id
    epoch: Count
    """The promised one."""
    last: Position
    """(0, 0): the copy is of no use, because a snapshot has begun and not ended."""
    time_ms: TimeMs
    """Log time at its end."""
    is_whole: bool
    """False: a snapshot that it has taken may lack something, unless it was a member since."""


class _Remembered(TypedDict):
    type: str
    map: dict[str, Any]
    records: list[GroupRecord]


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
    group: Id
    start: bytes
    end: bytes
    """Tokens."""
    by_load: bool


class RangesChange(NamedTuple):
    """A group loses tokens (LOSS) and gains others (GAIN), as the map of this version says."""

    version: int
    lose: Ranges
    gain: Ranges
    hand_over: HandOver = NO_HAND_OVER
    """Without one, lost tokens are deleted and gained ones begin empty. With one, the change is its loss or its
    gain."""


_HandOver: TypeAlias = tuple[Count, Text, Text, list[bytes], Count]


class _ChangeRanges(TypedDict):
    type: str
    group: Id
    created: Count
    """`Group.begun`: an order is not for another group with the same id."""
    change: list[Any]
    """See `checked_change`."""


class _Ranges(TypedDict):
    """The change of this version is committed, and the group has these ranges."""

    type: str
    version: Count
    ranges: list[bytes]
    handed: _HandOver
    """The last one in its log."""


class _HasPart(TypedDict):
    """The node answers as soon as the part is on its disk, or its copy of the taker has gained it (H4). It refuses
    after half a second."""

    type: str
    number: Count


class _HadPart(TypedDict):
    type: str
    handed: _HandOver


class _CountOf(TypedDict):
    type: str
    group: Id
    ranges: list[bytes]


class _Count(TypedDict):
    type: str
    keys: Count


class _Middle(TypedDict):
    type: str
    key: bytes | None
    """A token. None: the range has less than two keys, or one key has most of the load."""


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
    ranges: list[bytes]
    ranges_version: Count
    whole_seq: Count
    created: Count
    held: bytes
    set_back: list[tuple[Count, TimeMs, list[bytes]]]
    handed: _HandOver
    inherited: list[tuple[Count, Count, Count, bool, Count]]


class _Chunk(TypedDict):
    type: str
    mark: _Mark
    parts: list[Text]
    """That the group has given, and that the source still has."""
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
    "hello": _Hello, "seal": _Seal, "open": _Open,
    "active": _Active, "fetch": _Fetch, "rolled_back": _RolledBack, "snapshot": _Snapshot,
    "told": _Items, "remembered": _Plain, "sql": _Sql,
    "piece": _Piece, "middle": _MiddleOf, "copies": _Plain, "ranges": _ChangeRanges,
    "count": _CountOf, "part": _HasPart,
}  # fmt: skip
"""What comes to a node's inbox."""
APPEND: Shapes = {"append": _Append}
TOLD: Shapes = {
    "matched": _Matched, "read_index": _Head, "here": _Here, "refused": _PromisedMore,
}  # fmt: skip
"""What replicas tell each other, several in one message."""
ANSWERS: Shapes = {
    "here": _Hello, "sealed": _Sealed, "opened": _Replica, "refused": _Refused, "ranges": _Ranges,
    "count": _Count, "part": _HadPart,
    "remembered": _Remembered, "copies": _Copies, "entries": _Entries, "elsewhere": _Elsewhere, "trimmed": _Plain,
    "noted": _Noted, "middle": _Middle, "chunk": _Chunk, "large": _Large, "piece": _Part,
}  # fmt: skip


def decode(body: bytes, shapes: Shapes) -> dict[str, Any]:
    """A CBOR message of one of these types; a group's record in it is a Group. Raises MalformedRequest."""
    return check(decode_cbor(body), shapes)


def check(fields: dict[str, Any], shapes: Shapes) -> dict[str, Any]:
    """The same for a message that is decoded, or that was within another one."""
    kind = fields.get("type")
    shape = shapes.get(kind) if type(kind) is str else None
    if shape is None:
        raise MalformedRequest(f"there is no message of type {kind!r}")
    message: dict[str, Any] = shaped(fields, shape)
    if "record" in message:
        message["record"] = checked_group(message["record"])
    return message


def checked_group(record: Any) -> Group:
    """Raises MalformedRequest when the record contradicts itself."""
    try:
        group = group_from_document(record)
    except (KeyError, ValueError) as error:
        raise MalformedRequest(f"the record of a group: {error}") from None
    nodes = [member.node for member in (*group.members, *group.learners)]
    if group.member(group.primary) is None or len({*nodes}) < len(nodes):
        raise MalformedRequest("the record's primary is no member, or a node is there twice")
    return group


def checked_ranges(bounds: list[bytes]) -> Ranges:
    """Raises MalformedRequest."""
    ranges = Ranges(bounds)
    if not ranges.is_valid:
        raise MalformedRequest("the bounds of ranges are pairs, and ascend")
    return ranges


def checked_hand_over(fields: Any) -> HandOver:
    """Raises MalformedRequest."""
    number, giver, taker, bounds, epoch = shaped([fields], list[_HandOver])[0]
    return HandOver(number, giver, taker, checked_ranges(bounds), epoch)


def checked_change(fields: Any) -> RangesChange:
    """Read a RangesChange that was encoded. Raises MalformedRequest."""
    version, lose, gain, told = shaped(fields, tuple[Count, list[bytes], list[bytes], Any])
    handed = checked_hand_over(told)
    change = RangesChange(version, checked_ranges(lose), checked_ranges(gain), handed)
    if handed.number and not (handed.ranges and {change.lose, change.gain} == {handed.ranges, ()}):
        raise MalformedRequest("a hand-over loses its ranges or gains them, and nothing else")
    if change.lose & change.gain:
        raise MalformedRequest("a range is lost and gained at once")
    return change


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
    removed_keyspaces: list[Id]
    groups: list[dict[str, Any]]
    removed_groups: list[Id]
    shards: list[dict[str, Any]]
    removed: list[Id]
    nodes: list[Node]
    removed_nodes: list[Id]
    settings: Settings | None
    lost_epochs: Position
    merged: dict[Id, Id] | None
    was: list[Was] | None


SpanMs: TypeAlias = Annotated[int, Meta(gt=0, lt=10**13)]
"""Other times do not fit into a span."""
OperationKind: TypeAlias = Literal["copy", "drain", "merge", "move", "shards", "split"]

_Operation = TypedDict(
    "_Operation",
    {
        "id": Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{1,140}\Z")],
        "kind": OperationKind,
        "group": Id | None,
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
    """A change of the map as `shard_map.delta` makes it, with its records as objects. Raises MalformedRequest."""
    change = shaped(decode_body(body)[1], _Change)
    try:
        shards = [*map(shard_from_public, change["shards"])]
    except (KeyError, ValueError) as error:
        raise MalformedRequest(f"the record of a shard: {error!r}") from None
    groups = [*map(_changed_group, change["groups"])]
    return {**change, "groups": groups, "shards": shards}


def _changed_group(entry: dict[str, Any]) -> Group:
    try:
        incarnations = entry["incarnations"]
        roles = {
            role: [{"node": node, "incarnation": incarnations[node]} for node in entry[role]]
            for role in ("members", "learners")
        }
    except (KeyError, TypeError) as error:
        raise MalformedRequest(f"members of a group: {error!r}") from None
    return checked_group(entry | roles)


def failure_headers(error: BusKVError) -> dict[str, str]:
    """The two headers of every failure (ADR-32); header text is ASCII and one line."""
    text = f"{error.code}: {error.message}".encode("ascii", "replace").decode()
    printable = "".join(c if " " <= c <= "~" else " " for c in text)
    return {
        "Nats-Service-Error": " ".join(printable.split()),
        "Nats-Service-Error-Code": str(error.status),
    }
