"""The encoding of cross-group transactions in logs and watermarks (nodes/gateway/DESIGN.md, "Transactions")."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from hashlib import blake2b
from typing import NamedTuple, TypeAlias

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.batch import ABORT, CHECK, DECIDE, GET, TXN_STEP, Batch, Traces, decode_batch, digests
from bus_kv.protocol.codec import (
    Count,
    Difference,
    Id,
    RequestNumber,
    TimeMs,
    TraceContext,
    cbor_array,
    decode_cbor,
    encode_cbor,
    shaped,
)
from bus_kv.protocol.ranges import Ranges, position_of
from bus_kv.protocol.requests import DataRequest
from bus_kv.protocol.shard_map import Keyspace

TxnId: TypeAlias = tuple[str, RequestNumber]
"""The request_id: (client, number)."""
QualifiedKey: TypeAlias = tuple[Id, bytes]
"""(keyspace, key)."""
Growth: TypeAlias = Mapping[bytes, int]
"""The bytes that operations add to each keyspace, by its prefix. They are negative if it shrinks."""

NONE_LEFT = b"0"
"""The value that RESOLVE returns when the group has no further intent of the attempt."""
PREPARE, RESOLVE, COMMITTED, FORGET, ABORTED = "hold", "settle", "decided", "settled", "aborted"
ABORTED_BY_CONFLICT, ABORTED_BY_QUOTA = "conflict", "quota"
ABORT_CAUSES_FORMAT = 3
"""The first format that has these two steps. Before it, every abort is ABORTED."""


def written(batch: Batch, keyspaces: Sequence[str]) -> list[QualifiedKey]:
    """Return the keys that a transaction writes or, if it writes none, the keys that it reads."""
    operations = zip(batch.kinds, keyspaces, batch.keys, strict=True)
    writes = [(own, key) for kind, own, key in operations if kind not in (GET, CHECK)]
    return writes or [*zip(keyspaces, batch.keys, strict=True)]


def deciding_key_of(keys: Sequence[QualifiedKey], known: Mapping[str, Keyspace]) -> QualifiedKey:
    """Return the deciding key: the key with the lowest position in the first keyspace by name (T1)."""
    keyspace, key = min(keys)
    if keyspace in known and known[keyspace].policy == "hash":
        key = min([k for own, k in keys if own == keyspace], key=partial(position_of, "hash"))
    return keyspace, key


def fingerprint(request: DataRequest) -> bytes:
    """Return the value of DECIDE. It distinguishes a repeat from another transaction with the same request_id."""
    keys = " ".join([request.keyspace, *request.keyspaces]).encode()
    return blake2b(digests(request.batch) + keys, digest_size=8).digest()


class Step(NamedTuple):
    """One step of two-phase commit. It is the value of a TXN_STEP operation or, for an abort, of an ABORT.

    - PREPARE, at a participant: store the rest of the batch and lock its keys.
    - COMMITTED, at the deciding group: this attempt has committed; its intents are not resolved yet.
    - ABORTED, at the deciding group: the transaction will never commit, because one of its conditions has failed.
    - ABORTED_BY_QUOTA and ABORTED_BY_CONFLICT: the same because of a quota, and for any other reason.
    - RESOLVE, at a participant: release the attempt's first intent, and apply its writes if `commit`.
    - FORGET, at the deciding group: all intents are resolved, so drop the COMMITTED step.

    The log stores the fields by position, so their order must not change. It stores PREPARE as "hold", and so on.
    """

    kind: str
    txn: TxnId
    attempt: str
    """The id of the attempt, which starts with the id of the driving node. At most one attempt commits."""
    deciding_key: QualifiedKey = ("", b"")
    """The key whose group decides."""
    groups: list[tuple[Id, Count]] = []  # noqa: RUF012  # never changed
    """(id, first epoch) of the deciding group, then of each participant. One group may have both roles."""
    commit: bool = False
    shards: list[Id] = []  # noqa: RUF012  # never changed
    """The first few shards involved, starting with the deciding shard."""
    took_ms: TimeMs = 0
    """The time from the start of the transaction to this step. Recovery counts from the intent."""
    refused: bytes = b""
    """The token of the key that caused the abort."""
    trace: TraceContext | None = None
    timeout_units: Count = 1
    """Recovery waits longer by a quarter of a second for each unit. It grows with the size of the transaction."""
    handed: Count | None = None
    """`ShardMap.handed` of the receiving group, in a query for the decision that names no key."""

    def traces(self, count: int) -> Traces:
        """Return the `traces` of a batch with `count` operations."""
        return [(0, count, self.trace)] if self.trace else []

    def encode(self, growth: Growth | None = None) -> bytes:
        """From format 3 on, a PREPARE with a `growth` asks for that of its operations; a COMMITTED has their sum."""
        more = {} if growth is None else {"growth": [*growth.items()]}
        return encode_cbor({"order": [*self], **more})


def encode_growth(growth: Growth) -> bytes:
    """Return the value of a vote."""
    return encode_cbor({"growth": [*growth.items()]})


def growth_in(value: bytes | None) -> Growth | None:
    """Return the growth in a step or a vote, if it has one. Raises MalformedRequest."""
    pairs = decode_cbor(value).get("growth") if value else None
    return None if pairs is None else dict(shaped(pairs, list[tuple[bytes, Difference]]))


def step_of(batch: Batch, i: int) -> Step:
    """Decode the step in operation `i`; the batch caches the result. Raises MalformedRequest."""
    known = batch.steps
    if known is None:
        known = batch.steps = {}
    if i not in known:
        value = batch.values[i] if batch.values else None
        known[i] = shaped(decode_cbor(value or b"").get("order"), Step)
    step: Step = known[i]
    return step


def check_steps(batch: Batch) -> None:
    """Validate the TXN_STEP operations of a batch. Raises MalformedRequest."""
    for i, kind in enumerate(batch.kinds):
        value = batch.values[i] if kind == TXN_STEP and batch.values else None
        if kind == TXN_STEP and (i == 0 or value is not None):
            prepared = {*batch.kinds[i + 1 :]}
            step = step_of(batch, i)
            growth_in(value)
            if step.kind in (PREPARE, COMMITTED) and not step.groups:
                raise MalformedRequest("a prepare or a decision must name its groups")
            if step.kind == PREPARE and (not prepared or prepared & {DECIDE, ABORT, TXN_STEP}):
                raise MalformedRequest("a prepare must be followed by reads and writes only")


class Intent(NamedTuple):
    """The operations that a participant has prepared. Their keys are locked until it applies or drops them."""

    step: Step
    batch: bytes
    time_ms: TimeMs = 0
    """The log time at which the intent began."""

    def encode(self) -> bytes:
        return encode_cbor([[*self.step], self.batch, self.time_ms])


class OpenTransactions(NamedTuple):
    """The intents and unresolved decisions of a group, as stored in `Watermark.held`."""

    intents: list[Intent] = []  # noqa: RUF012  # never changed
    decisions: list[Step] = []  # noqa: RUF012  # never changed

    def encode(self) -> bytes:
        return encode_open_transactions([h.encode() for h in self.intents], [encode_cbor([*d]) for d in self.decisions])


def encode_open_transactions(intents: Sequence[bytes], decisions: Sequence[bytes]) -> bytes:
    """Encode a `OpenTransactions` from items that are already encoded."""
    if not (intents or decisions):
        return b""
    return b"".join([_INTENTS, cbor_array(intents), _DECISIONS, cbor_array(decisions)])


_INTENTS, _DECISIONS = b"\xa2" + encode_cbor("holds"), encode_cbor("decisions")


def read_open_transactions(body: bytes) -> OpenTransactions:
    """Decode `Watermark.held`. Raises MalformedRequest."""
    if not body:
        return OpenTransactions()
    fields = decode_cbor(body)
    return shaped([fields.get("holds"), fields.get("decisions")], OpenTransactions)


def without(body: bytes, lost: Ranges) -> bytes:
    """Return `Watermark.held` without the prepared operations on lost tokens."""
    stored = read_open_transactions(body)
    intents = []
    for intent in stored.intents:
        batch = decode_batch(intent.batch)
        own = [i for i, key in enumerate(batch.keys) if not lost.has(key)]
        if own:
            intents.append(intent._replace(batch=batch.select(own).encode()))
    return OpenTransactions(intents, stored.decisions).encode()
