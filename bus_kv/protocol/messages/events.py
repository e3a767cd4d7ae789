"""The events on `event.suspect`, `event.operation` and `event.failover`. Any client can publish one."""

from collections.abc import Mapping
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field

from bus_kv.protocol.codec import Count, Id, Position, Text, decode_body, encode_json, shaped, unshaped

SpanMs = Annotated[int, Meta(gt=0, lt=10**13)]
"""A time in milliseconds that a trace span can represent."""
EventKind = Literal["copy", "drain", "merge", "move", "shards", "split"]
OperationKind = EventKind | Literal["takeover"]  # the wire name of a failover
OperationState = Literal["under_way", "done", "cancelled", "given_up"]
TimelineState = Literal["detecting", "normal", "recovering", "completed"]
TimelineStep = Literal["detecting", "recovering", "sealed", "opened", "completed"]

FORCED = "forced: an operator declared the other disks lost"
"""The cause of a failover that may lose acknowledged writes."""


class ClusterOperation(Struct, frozen=True):
    """Work that the shard map shows. `source` and `target` are nodes or, for shards, groups."""

    id: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{1,140}\Z")]
    kind: OperationKind
    group: Id | None
    shard: Id | None
    source: Id | None = field(name="from")
    target: Id | None = field(name="to")
    phase: Text
    progress: Annotated[float, Meta(ge=0, le=1)] | None
    """The fraction that is copied, if it is known."""
    replicas_left: Count | None
    """The replicas that a draining node still has."""


class OperationRecord(ClusterOperation, frozen=True):
    """An operation as a coordinator has followed it."""

    state: OperationState
    times_ms: Annotated[dict[Text, SpanMs], Meta(min_length=1, max_length=10)]
    """The start of each phase, in order."""
    duration_ms: Count | None
    """None until the operation ends."""

    def fields(self) -> dict[str, object]:
        """Return the fields in wire order. Splits and merges have their outcome last."""
        fields = unshaped(self)
        for name in ("state", "duration_ms") if self.kind in ("split", "merge") else ():
            fields[name] = fields.pop(name)
        return fields

    def encode(self) -> bytes:
        return encode_json(self.fields())


class OperationEvent(OperationRecord, frozen=True):
    """A record on `event.operation`. A failover is published as a `Timeline` instead."""

    kind: EventKind


class SuspectEvent(Struct, kw_only=True):
    """A client or a node reports on `event.suspect.<node>` that this node does not answer. It only causes a probe."""

    node: str = ""
    group: str = ""
    """These two are for people who listen. The subject names the node."""
    by: Text
    reason: Text


class Suspected(Struct):
    """`by` got no reply from `node`. The coordinator has then sent it `probes` probes."""

    node: Text
    by: Text
    reason: str
    probes: Count


class Timeline(Struct, kw_only=True, omit_defaults=True):
    """A failover so far, as the active coordinator publishes it. The state "normal" withdraws a suspicion."""

    old_primary: Id
    suspected: Suspected | None = None
    cause: str = ""
    times_ms: Annotated[dict[TimelineStep, SpanMs], Meta(min_length=1)]
    positions: dict[Text, Position] | None = None
    """The ends of the members' logs in their last heartbeats."""
    new_primary: Id | None = None
    choice: str = ""
    """Why `new_primary` was chosen."""
    members: list[Text] = []
    epoch: Count | None = None
    attempts: Count = 0
    group: Text
    state: TimelineState
    ended_epoch: Count
    coordinator: Text = ""
    truncated: dict[Text, Count] = {}
    """Node -> the seq after which it has since cut off its log."""
    sealed: dict[Text, Position] = {}
    """The ends of the sealed logs. `longest` is the greatest."""
    longest: Position | None = None
    unknown_from_seq: Count | UnsetType | None = UNSET
    """The first seq that only the old primary may have; None if its log was sealed too."""
    duration_ms: dict[Text, Count] = {}
    """Of each phase, and the "total"."""


class TruncationEvent(Struct):
    """A node has cut off the entries of its log that a failover did not keep."""

    group: Id
    node: Id
    truncated_after: Count


def decode_suspicion(body: bytes) -> SuspectEvent:
    """Raises MalformedRequest."""
    return shaped(decode_body(body)[1], SuspectEvent)


def decode_operation(body: bytes) -> OperationRecord:
    """Raises MalformedRequest."""
    return shaped(decode_body(body)[1], OperationEvent)


def failover_event(fields: Mapping[str, object]) -> Timeline | TruncationEvent:
    """Check the decoded body of an `event.failover`. Raises MalformedRequest."""
    return shaped(fields, TruncationEvent) if "truncated_after" in fields else shaped(fields, Timeline)
