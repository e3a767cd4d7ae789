"""The shapes of all messages between the processes of a cluster, and their validation.

`decode` checks the presence, type and bounds of every field, so machines can rely on them. It drops unknown fields,
because a newer process may send them. A new field must therefore be added here.

Events (heartbeats, map changes, suspicions) are JSON so that people can read them. All other messages are CBOR.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, NotRequired, TypeAlias, TypedDict

import msgspec
from msgspec import Meta, Struct

from bus_kv.errors import BusKVError, MalformedRequest
from bus_kv.protocol.codec import (
    Count,
    Difference,
    Id,
    Position,
    Promise,
    Text,
    TimeMs,
    Weight,
    decode_body,
    decode_cbor,
    encode_cbor,
    shaped,
)
from bus_kv.protocol.format import FORMATS, Formats
from bus_kv.protocol.ranges import NO_HAND_OVER, HandOver, Ranges
from bus_kv.protocol.settings import Settings  # noqa: TC001 - msgspec reads the annotation
from bus_kv.protocol.shard_map import DeletedRange, Group, Keyspace, Node, group_from_document, shard_from_public
from bus_kv.protocol.sql import SQL_REQUESTS
from bus_kv.protocol.watch import Read, Segment, Wait  # noqa: TC001 (msgspec resolves them)

if TYPE_CHECKING:
    from collections.abc import Callable

EPOCHS_AHEAD_MAX = 1_000_000
"""How far an epoch may exceed the newest one in the local map. No process misses this many takeovers. Coordinators
choose epochs above every promise, so a forged promise within this bound does no lasting harm."""

HEARTBEAT_REQUEST = encode_cbor({"type": "beat"})
"""A request for an immediate heartbeat."""
PROBE = encode_cbor({"type": "probe"})
"""A request for a heartbeat without replica reports. It is cheaper, because a suspected node may be overloaded."""

Run: TypeAlias = tuple[TimeMs, Text]
"""Identifies one start of a process: (time in ms since the Unix epoch, random text). Later starts compare greater."""

# ---- heartbeats ----


@dataclass(slots=True)
class ReplicaReport:
    """The state of one replica, as its node reports it."""

    id: Id
    epoch: Count
    """The promised epoch. With `nonce` it names the promised attempt."""
    nonce: Text
    status: Text
    last: Position
    commit_seq: Count
    flushed: Count
    """Last seq that is flushed to the state on disk."""
    keys: Count
    bytes: Count
    operations: Count
    """Operations served since the process started."""
    clock_ms: TimeMs = 0
    """Current log time of a primary; 0 on other replicas."""
    copied: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """Fraction of the snapshot that a learner has fetched."""
    shards: dict[Id, tuple[Count, Count, Count]] | None = None
    """The primary's estimates of (keys, bytes, operations) per shard, omitting all-zero shards. None on other
    replicas, and until the primary has recounted after a change of bounds."""


@dataclass(slots=True)
class Heartbeat:
    node: Id
    incarnation: Text
    run: Run
    leaving: bool = False
    """Whether the process is shutting down."""
    zone: Text | None = None
    weight: Weight = 1
    version: Text = ""
    """The release."""
    value_bytes_max: Count = 0
    map_version: Count = 0
    clock_ms: TimeMs = 0
    """The node's wall clock; 0 if unknown."""
    trouble: str = ""
    """The reason why the node cannot write; empty if it can."""
    groups: list[ReplicaReport] = field(default_factory=list)
    cpu: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """Fraction of a core that the serving thread used recently."""
    idle_cores: Annotated[float, Meta(ge=0, le=10**6)] = 0.0
    """Idle cores of the node's machine in the same period; 0 if unknown."""
    formats: Formats = FORMATS
    cluster: Text = ""
    """The cluster id in the node's map."""
    forbidden: str = ""
    """What NATS has recently forbidden to the node, such as a reply. Unlike `trouble`, it changes no role."""
    max_payload: Count = 0
    """The limit of the node's connection to NATS; 0 if unknown."""
    oversized_bytes: Count = 0
    """The size of a recent request that exceeded `max_payload`, or 0."""
    queue_weights: dict[Text, Count] = field(default_factory=dict)
    """The node's further subscriptions in the queue group, by subject without the root: `put`, `get.>`."""
    wants_relays: bool = False
    """Whether the node leads all groups and is so busy that its backups should pass plain requests on unread."""
    is_short_of_subscriptions: bool = False
    """Whether NATS has recently refused such a subscription."""
    strains: list[str] = field(default_factory=list)
    """Problems that an operator has to mend, such as a lack of memory. Unlike `trouble`, they change no role."""
    _by_id: dict[str, ReplicaReport] | None = field(default=None, init=False, compare=False, repr=False)

    def report(self, group: str) -> ReplicaReport | None:
        if self._by_id is None:
            self._by_id = {report.id: report for report in self.groups}
        return self._by_id.get(group)

    def encode(self) -> bytes:
        return msgspec.json.encode({name: getattr(self, name) for name in _HEARTBEAT})


_HEARTBEAT = [field.name for field in fields(Heartbeat) if field.init]
_decoder = msgspec.json.Decoder(Heartbeat)


def decode_heartbeat(body: bytes) -> Heartbeat:
    """Decode a heartbeat, or the reply to HEARTBEAT_REQUEST or PROBE. Raises MalformedRequest.

    A heartbeat may list thousands of shards, so this bypasses the slower `decode_body`.
    """
    try:
        beat = _decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise MalformedRequest(str(error).replace("$.", "")) from None
    if b'"formats"' not in body:  # release 0.1.0
        beat.formats = (0, 0)
    return beat


@dataclass(frozen=True, slots=True)
class CoordinatorBeat:
    """The heartbeat of a coordinator. It tells the active one which releases the standbys run."""

    coordinator: Id
    release: Text
    formats: Formats = FORMATS
    leaving: bool = False
    max_payload: Count = 0

    def encode(self) -> bytes:
        return msgspec.json.encode(self)


def decode_coordinator_beat(body: bytes) -> CoordinatorBeat:
    """Raises MalformedRequest."""
    return shaped(decode_body(body)[1], CoordinatorBeat)


# ---- requests to a node, and messages between replicas ----


GroupRecord: TypeAlias = dict[str, Any]
"""A group in the format of the map's document: see `checked_group`."""


class _Message(TypedDict):
    type: str


class _AboutGroup(_Message):
    group: Id


class _Replica(_AboutGroup):
    epoch: Count
    nonce: Text


class _Hello(_Message):
    run: Run


class _Configuration(_Message):
    record: GroupRecord


class _Seal(_Configuration):
    incarnation: Text


class _Open(_Configuration):
    best: Position
    source: tuple[Id, Text]
    time: NotRequired[tuple[TimeMs, bool]]
    """The current time, and whether a majority of the clocks agree on it."""


class _Fetch(_Replica):
    incarnation: Text
    after: Position


class _RolledBack(_Replica):
    entries: list[bytes]


class _Snapshot(_Replica):
    incarnation: Text
    part: Text
    """The part to fetch; empty for the group itself."""
    last: Position | None
    place: _SnapshotCursor | None


_SnapshotCursor: TypeAlias = tuple[
    Literal["kv", "oplog", "traces", "txns", "forgotten", "requests", "clients"],
    Count,
    Annotated[int, Meta(gt=0, le=2**31)],
    list[Any] | None,
]
"""The start of a snapshot chunk, as nodes/storage defines it."""


_FetchPiece = TypedDict("_FetchPiece", {"type": str, "number": Count, "from": Count})


class _Items(_Message):
    """Several messages in one."""

    items: list[dict[str, Any]]


class Notice(Struct, tag_field="type", omit_defaults=True, gc=False):
    """A message between the replicas of a group that gets no reply. `to_wire` converts it to a map."""

    group: Id


class FromPrimary(Notice, rename={"primary": "from"}):
    epoch: Count
    nonce: Text
    primary: Id
    to: dict[str, str]
    """The incarnation of each replica."""
    round: Count
    """The latest read-index round."""
    at: Count
    """The primary's clock."""
    fully_replicated: Count
    begun: Count


class ReadIndex(FromPrimary, tag="read_index"):
    """Asks a backup to confirm that it has promised no later epoch (R5)."""


class AppendEntries(FromPrimary, tag="append"):
    """New entries, or none in a keepalive."""

    seen: dict[str, tuple[Count, Difference]]
    """For each replica, in its clock: its first acknowledgement, and a time at which `commit` was current."""
    commit: Count
    previous: Position
    entries: list[bytes]


class Ack(Notice, tag="ack"):
    epoch: Count
    nonce: Text
    node: Id
    incarnation: Text
    match: Count
    """The seq up to which the replica's durable log equals the primary's."""
    round: Count
    heard: Count
    """`at` of the primary's latest message."""
    at: tuple[Count, Count]
    """The replica's clock at its first acknowledgement, and now."""
    watched: bool = False
    """Whether the replica serves watches, and so wants to learn of commits early."""
    lease_ms: Count = 0
    """The read lease that the replica grants, from the arrival of the message `heard` (RL1)."""


class Here(Notice, tag="here"):
    """Asks the primary for a keepalive."""


class Superseded(Notice, tag="refused"):
    """Tells a primary that the replica has promised a later attempt."""

    promised: Promise


to_wire: Callable[[Notice], dict[str, Any]] = partial(msgspec.to_builtins, builtin_types=(bytes,))


class _ReadChanges(_Message):
    read: Read


class _AwaitChange(_Message):
    wait: Wait


class _ContinuePause(_AboutGroup):
    pause: tuple[Count, Count]


class _Drained(_Message):
    pause: tuple[Count, Count]
    """The name of the pause, which the later steps of the cut repeat."""


class _Resumed(_Message):
    point: tuple[Count, Count, Count]
    ranges: list[bytes]
    map_version: Count


class _Woken(_Message):
    quiet: Position


class _KeyChange(TypedDict):
    op: Literal["put", "delete", "expire"]
    key: bytes
    value: NotRequired[bytes]
    version: Position
    time: NotRequired[TimeMs]
    expires_at: NotRequired[Count]
    details: NotRequired[dict[str, str | None]]


class _Changes(_Message):
    changes: list[_KeyChange]
    segments: list[Segment]
    """The segments of the read at their new points."""
    lag_ms: Count
    lost: NotRequired[str]
    """The reason why the read cannot continue without a gap. `since` is the time at which the gap ends."""
    since: NotRequired[TimeMs]


# ---- replies ----


class _Sealed(_Replica):
    last: Position
    lease_rest_ms: NotRequired[Count]
    """What is left of the read leases that the replica has granted (RL3)."""


class _Refused(_Message):
    reason: NotRequired[str]
    promised: NotRequired[Promise]
    """The replica's promise, if it supersedes the requested one."""
    log_gap: NotRequired[Promise]
    """The attempt whose primary cannot get the newest log."""
    known_record: NotRequired[GroupRecord]
    """A configuration that the replica knows but the requester's map has lost."""


class Copy(TypedDict):
    """A replica that is a candidate for a forced recovery."""

    group: Id
    epoch: Count
    """The promised epoch."""
    last: Position
    """End of the log; (0, 0) if an unfinished snapshot has made the replica unusable."""
    time_ms: TimeMs
    """Log time of the last entry."""
    is_whole: bool
    """False if the replica's snapshot may be incomplete, unless the replica has since been a member."""


class _Remembered(_Message):
    map: dict[str, Any]
    records: list[GroupRecord]


class _Copies(_Message):
    copies: list[Copy]


class _Entries(_Message):
    entries: list[bytes]
    last: Position


class _Elsewhere(_Message):
    have: Position


class _FindMiddle(_AboutGroup):
    start: bytes
    end: bytes
    """The bounds are tokens."""
    by_load: bool


class RangesChange(NamedTuple):
    """A change that this map version requires: the group loses some tokens (LOSS) and gains others (GAIN)."""

    version: int
    lose: Ranges
    gain: Ranges
    hand_over: HandOver = NO_HAND_OVER
    """The hand-over that the loss or gain belongs to. Without one, lost ranges are deleted and gained ranges start
    empty."""


_HandOver: TypeAlias = tuple[Count, Text, Text, list[bytes], Count]


class _ChangeRanges(_AboutGroup):
    begun: Count
    """`Group.begun`, so that another group with the same id does not apply the change."""
    change: list[Any]
    """See `checked_change`."""


class _Ranges(_Message):
    """Confirms that the change with this version is committed, and reports the group's ranges."""

    version: Count
    ranges: list[bytes]
    handed: _HandOver
    """The last hand-over in the group's log."""


class _AwaitPart(_Message):
    """The node replies once the part is on its disk or its replica of the taker has gained it (H4). It refuses after
    half a second."""

    number: Count


class _PartStored(_Message):
    handed: _HandOver


class _CountKeys(_AboutGroup):
    ranges: list[bytes]


class _Count(_Message):
    keys: Count


class _Middle(_Message):
    key: bytes | None
    """The token to split at. None if the range has fewer than two keys, or one key has most of the load."""


class _Noted(_Message):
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
    origins: list[tuple[bytes, bytes, Count, Position, Position]]


class _Chunk(_Message):
    mark: _Mark
    parts: list[Text]
    """Parts that the group has handed over and the source still stores."""
    table: str
    chunk: bytes
    checksum: Count
    place: _SnapshotCursor | None


class _Large(_Message):
    """Announces a reply that must be fetched in pieces."""

    node: Id
    number: Count
    bytes: Count


class _Piece(_Message):
    piece: bytes


Shapes: TypeAlias = dict[str, Any]
"""Type of a message -> its shape."""

NODE_REQUESTS: Shapes = {
    "hello": _Hello,
    "seal": _Seal,
    "open": _Open,
    "active": _Configuration,
    "fetch": _Fetch,
    "rolled_back": _RolledBack,
    "snapshot": _Snapshot,
    "notices": _Items,
    "remembered": _Message,
    **SQL_REQUESTS,
    "piece": _FetchPiece,
    "middle": _FindMiddle,
    "copies": _Message,
    "ranges": _ChangeRanges,
    "count": _CountKeys,
    "part": _AwaitPart,
    "changes": _ReadChanges,
    "wait": _AwaitChange,
    "drain": _AboutGroup,
    "stop": _ContinuePause,
    "resume": _ContinuePause,
}
"""Messages to a node's inbox."""
APPEND: Shapes = {"append": AppendEntries}
NOTICES: Shapes = {"ack": Ack, "read_index": ReadIndex, "here": Here, "refused": Superseded}
"""Notices between replicas. One "notices" message carries several."""
REPLIES: Shapes = {
    "here": _Hello,
    "sealed": _Sealed,
    "opened": _Replica,
    "refused": _Refused,
    "ranges": _Ranges,
    "count": _Count,
    "part": _PartStored,
    "changes": _Changes,
    "woken": _Woken,
    "remembered": _Remembered,
    "copies": _Copies,
    "entries": _Entries,
    "elsewhere": _Elsewhere,
    "trimmed": _Message,
    "noted": _Noted,
    "middle": _Middle,
    "chunk": _Chunk,
    "large": _Large,
    "piece": _Piece,
    "drain": _Drained,
    "stop": _Message,
    "resume": _Resumed,
}


def decode(body: bytes, shapes: Shapes) -> Any:
    """Decode and `check` a CBOR message. Raises MalformedRequest."""
    return check(decode_cbor(body), shapes)


def check(fields: dict[str, Any], shapes: Shapes) -> Any:
    """Convert a decoded message to its shape, and its `record` to a Group. Raises MalformedRequest."""
    kind = fields.get("type")
    shape = shapes.get(kind) if type(kind) is str else None
    if shape is None:
        raise MalformedRequest(f"there is no message of type {kind!r}")
    message = shaped(fields, shape)
    if type(message) is dict and "record" in message:
        message["record"] = checked_group(message["record"])
    return message


def checked_group(record: Any) -> Group:
    """Convert a group record. Raises MalformedRequest if it is invalid or inconsistent."""
    try:
        group = group_from_document(record)
    except (KeyError, ValueError) as error:
        raise MalformedRequest(f"invalid group record: {error}") from None
    nodes = [member.node for member in (*group.members, *group.learners)]
    if group.member(group.primary) is None or len({*nodes}) < len(nodes):
        raise MalformedRequest("the group's primary is not a member, or a node is listed twice")
    return group


def checked_ranges(bounds: list[bytes]) -> Ranges:
    """Raises MalformedRequest."""
    ranges = Ranges(bounds)
    if not ranges.is_valid:
        raise MalformedRequest("range bounds must be ascending pairs")
    return ranges


def checked_hand_over(fields: Any) -> HandOver:
    """Raises MalformedRequest."""
    number, giver, taker, bounds, epoch = shaped([fields], list[_HandOver])[0]
    return HandOver(number, giver, taker, checked_ranges(bounds), epoch)


def checked_change(fields: Any) -> RangesChange:
    """Convert the wire form of a RangesChange. Raises MalformedRequest."""
    version, lose, gain, hand_over = shaped(fields, tuple[Count, list[bytes], list[bytes], Any])
    handed = checked_hand_over(hand_over)
    change = RangesChange(version, checked_ranges(lose), checked_ranges(gain), handed)
    if handed.number and not (handed.ranges and {change.lose, change.gain} == {handed.ranges, ()}):
        raise MalformedRequest("a hand-over must either lose or gain exactly its ranges")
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
    format: Count
    cluster: Text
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
    was: list[DeletedRange] | None


def decode_suspicion(body: bytes) -> Suspicion:
    """Raises MalformedRequest."""
    return shaped(decode_body(body)[1], Suspicion)


def decode_change(body: bytes) -> dict[str, Any]:
    """Decode a `shard_map.delta` and convert its records to objects. Raises MalformedRequest."""
    change = shaped(decode_body(body)[1], _Change)
    try:
        shards = [*map(shard_from_public, change["shards"])]
        for group in change["groups"]:
            disks = group["incarnations"]
            for role in ("members", "learners"):
                group[role] = [{"node": node, "incarnation": disks[node]} for node in group[role]]
    except (KeyError, TypeError, ValueError) as error:
        raise MalformedRequest(f"invalid shard or group record: {error!r}") from None
    return {**change, "groups": [*map(checked_group, change["groups"])], "shards": shards}


def failure_headers(error: BusKVError) -> dict[str, str]:
    """Return the two error headers of ADR-32. Header text must be one line of ASCII."""
    text = f"{error.code}: {error.message}".encode("ascii", "replace").decode()
    printable = "".join(c if " " <= c <= "~" else " " for c in text)
    return {"Nats-Service-Error": " ".join(printable.split()), "Nats-Service-Error-Code": str(error.status)}
