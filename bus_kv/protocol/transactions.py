"""What transactions over several groups leave in the logs: see nodes/DESIGN.md, "Transactions"."""

from __future__ import annotations

from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.batch import ABORT, CHECK, DECIDE, GET, LOCK, decode_batch, digests
from bus_kv.protocol.codec import cbor_array, decode_cbor, encode_cbor
from bus_kv.protocol.ranges import position_of
from bus_kv.protocol.shapes import Count, Id, RequestNumber, TimeMs, TraceContext, shaped

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from bus_kv.protocol.batch import Batch
    from bus_kv.protocol.ranges import Ranges
    from bus_kv.protocol.requests import DataRequest
    from bus_kv.protocol.shard_map import Keyspace
    from bus_kv.protocol.tracing import Traces

TxnId: TypeAlias = tuple[str, RequestNumber]
"""The request_id: (client, number)."""
Place: TypeAlias = tuple[Id, bytes]
"""A key and its keyspace."""

NONE_LEFT = b"0"
"""What the answer to a settle tells when the group has no other hold of the run."""
HOLD, SETTLE, DECIDED, SETTLED, ABORTED = "hold", "settle", "decided", "settled", "aborted"


def written(batch: Batch, keyspaces: Sequence[str]) -> list[Place]:
    """What a transaction writes, or what it reads if it only reads; `keyspaces` has that of each operation."""
    operations = [*zip(batch.kinds, keyspaces, batch.keys, strict=True)]
    writes = [(own, key) for kind, own, key in operations if kind not in (GET, CHECK)]
    return writes or [(own, key) for _, own, key in operations]


def home_of(places: Sequence[Place], known: Mapping[str, Keyspace]) -> Place:
    """The key whose group decides, so that every repeat finds the same one: of what is written the lowest one, in the
    first keyspace by name."""
    keyspace, key = min(places)
    if keyspace in known and known[keyspace].policy == "hash":
        key = min([k for own, k in places if own == keyspace], key=partial(position_of, "hash"))
    return keyspace, key


def fingerprint(request: DataRequest) -> bytes:
    """The value of DECIDE: it tells a repeat of a transaction from another one under the same request_id."""
    places = " ".join([request.keyspace, *request.keyspaces]).encode()
    return blake2b(digests(request.batch) + places, digest_size=8).digest()


class Order(NamedTuple):
    """The value of a LOCK operation, and of the ABORT that ends an attempt.

    hold     the other operations of the batch are to be done when the transaction is decided, and nothing else is done
             to their keys until then
    settle   the decision about the holds of a run: the first of them is done if `commit`, and ends
    decided  the transaction is committed; its holds still have to be settled
    settled  they are
    aborted  the transaction does not happen
    """

    what: str
    txn: TxnId
    run: str
    """Which attempt to carry the transaction out: a hold of another one is worth nothing."""
    home: Place = ("", b"")
    """The key whose group decides."""
    groups: list[tuple[Id, Count]] = []  # noqa: RUF012  # never changed
    """(id, first epoch) of the home, then of each group with holds. The home may be among these."""
    commit: bool = False
    shards: list[Id] = []  # noqa: RUF012  # never changed
    """That take part, the home first; of many the first few."""
    took_ms: TimeMs = 0
    """From the beginning of the attempt to its decision."""
    refused: bytes = b""
    """The token of the key in another group because of which it is aborted."""
    trace: TraceContext | None = None
    pieces: Count = 1
    """So many holds it has, about: the more, the longer it may take."""
    handed: Count | None = None
    """Of a question that names no key: `ShardMap.handed` of the group that is asked."""

    def traces(self, count: int) -> Traces:
        """Of a batch of so many operations."""
        return [(0, count, self.trace)] if self.trace else []

    def encode(self) -> bytes:
        return encode_cbor({"order": [*self]})


def order_of(batch: Batch, i: int) -> Order:
    """The order that operation i has as its value; it is read once. Raises MalformedRequest."""
    known = batch.orders
    if known is None:
        known = batch.orders = {}
    if i not in known:
        value = batch.values[i] if batch.values else None
        known[i] = shaped(decode_cbor(value or b"").get("order"), Order)
    order: Order = known[i]
    return order


def check_orders(batch: Batch) -> None:
    """Refuse LOCK operations that cannot be carried out. Raises MalformedRequest."""
    for i, kind in enumerate(batch.kinds):
        value = batch.values[i] if kind == LOCK and batch.values else None
        if kind == LOCK and (i == 0 or value is not None):
            held = {*batch.kinds[i + 1 :]}
            order = order_of(batch, i)
            if order.what in (HOLD, DECIDED) and not order.groups:
                raise MalformedRequest("a hold or a decision names its groups")
            if order.what == HOLD and (not held or held & {DECIDE, ABORT, LOCK}):
                raise MalformedRequest("a hold is followed by what it holds, and by nothing else")


class Hold(NamedTuple):
    order: Order
    batch: bytes
    """Its operations, encoded."""
    time_ms: TimeMs = 0
    """Since when, in log time."""

    def encode(self) -> bytes:
        return encode_cbor([[*self.order], self.batch, self.time_ms])


class Held(NamedTuple):
    """All that is undecided or not settled in a group."""

    holds: Sequence[Hold] = ()
    decisions: Sequence[Order] = ()

    def encode(self) -> bytes:
        return encode_held(
            [h.encode() for h in self.holds], [encode_cbor([*d]) for d in self.decisions]
        )


def encode_held(holds: Sequence[bytes], decisions: Sequence[bytes]) -> bytes:
    """The same, of what is encoded already. Every mark has it, and most of it is as it was in the mark before."""
    if not (holds or decisions):
        return b""
    return b"".join([_HOLDS, cbor_array(holds), _DECISIONS, cbor_array(decisions)])


_HOLDS, _DECISIONS = b"\xa2" + encode_cbor("holds"), encode_cbor("decisions")


class _Held(NamedTuple):
    holds: list[Hold]
    decisions: list[Order]


def read_held(body: bytes) -> Held:
    """Raises MalformedRequest."""
    if not body:
        return Held()
    fields = decode_cbor(body)
    return Held(*shaped([fields.get("holds"), fields.get("decisions")], _Held))


def without(body: bytes, lost: Ranges) -> bytes:
    """What a mark has, without the holds of these tokens."""
    if not body:
        return b""
    held = read_held(body)
    holds = []
    for hold in held.holds:
        part = decode_batch(hold.batch)
        own = [i for i, key in enumerate(part.keys) if not lost.has(key)]
        if own:
            holds.append(hold._replace(batch=part.select(own).encode()))
    return Held(holds, held.decisions).encode()
