"""The heartbeats of nodes and coordinators. They are JSON, so that people can read them."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.amnesia import Amnesia, DurableEnd
from bus_kv.protocol.codec import Count, Id, Position, Text, TimeMs, Weight, decode_body, encode_cbor, shaped
from bus_kv.protocol.format import FORMATS, Formats
from bus_kv.protocol.integrity import Damage, FileCheck

HEARTBEAT_REQUEST = encode_cbor({"type": "beat"})
"""A request for an immediate heartbeat."""
PROBE = encode_cbor({"type": "probe"})
"""A request for a heartbeat without replica reports. It is cheaper, because a suspected node may be overloaded."""

Run: TypeAlias = tuple[TimeMs, Text]
"""Identifies one start of a process: (time in ms since the Unix epoch, random text). Later starts compare greater."""


def machine_name(name: str) -> str:
    """Return the short form of a host's or a NATS server's name: `DB1.example.com` is `db1`. An IP address stays."""
    first = name.partition(".")[0]
    return (name if first.isdecimal() else first).lower()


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
    durable: DurableEnd | None = None
    """The promise and the committed position on this disk. As a pair they never fall (R16). None if the replica has
    amnesia, or the node has not checked that yet."""
    amnesia: Amnesia | None = None
    key_memory_max: Count | None = None
    """The bytes of memory that the node's other replicas leave for the keys of this one. None in release 0.3.0."""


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
    machines: list[Text] = field(default_factory=list)
    """The machines whose loss silences the node, as `machine_name` spells them; empty if unknown."""
    server: Text = ""
    """The name of the NATS server that carried this heartbeat."""
    forbidden: str = ""
    """What NATS has recently forbidden to the node, such as a reply. Unlike `trouble`, it changes no role."""
    max_payload: Count = 0
    """The limit of the node's connection to NATS; 0 if unknown."""
    oversized_bytes: Count = 0
    """The size of a recent request that exceeded `max_payload`, or 0."""
    queue_weights: dict[Text, Count] = field(default_factory=dict)
    """The node's further subscriptions in the queue group, by subject without the root: `put`, `get.orders`."""
    has_direct_requests: bool = False
    """Whether the node gets plain requests that no other node would repeat: on a shard's subject, or relayed."""
    is_short_of_subscriptions: bool = False
    """Whether NATS has recently refused such a subscription."""
    strains: list[str] = field(default_factory=list)  # the wire name of `resource_problems`
    """Problems that an operator has to mend, such as a lack of memory. Unlike `trouble`, they change no role."""
    disk: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """Fraction that the node's data fills of the space that it could use. That excludes other files."""
    disk_fault: str = ""
    """Says that the disk hangs or is slow. Unlike `trouble`, it refuses no write."""
    disk_wait_ms: Count = 0
    """The longest wait of a write while the disk counts as slow, or 0."""
    faster_than: list[Id] = field(default_factory=list)
    """The nodes with a `disk_fault` whose disks this one has just beaten clearly."""
    damage: Damage | None = None
    check: FileCheck | None = None
    """None until the process takes part in a scrub."""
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
    is_active: bool | None = None
    """A running coordinator always sets it."""
    machines: tuple[Text, ...] = ()
    """As in `Heartbeat`. Empty while the coordinator could not take over."""
    successor: Text = ""
    """The standby for which this coordinator has just released the lease."""

    def encode(self) -> bytes:
        return msgspec.json.encode(self)


def decode_coordinator_beat(body: bytes) -> CoordinatorBeat:
    """Raises MalformedRequest."""
    return shaped(decode_body(body)[1], CoordinatorBeat)
