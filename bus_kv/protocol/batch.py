"""The columnar batch: what the hot path carries from a client's call to the log of every member.

A batch is parallel arrays over operations of one group. Per-operation Python objects exist only at the API's edge; here
an operation is an index. Rare fields (conditions, lifetimes) are sparse maps from index to value.

An operation's identity for exactly-once is (client, number, index). A client that coalesces calls gives each its own
number and index 0; a `batch` request gives all its operations one number and their positions as indexes.
"""

from __future__ import annotations

from array import array
from dataclasses import dataclass, field
from enum import Enum
from functools import lru_cache
from hashlib import blake2b
from itertools import pairwise, repeat
from typing import TYPE_CHECKING, Any, Final, NotRequired, TypeAlias, TypedDict
from zlib import crc32

from bus_kv import knobs
from bus_kv.errors import KeyTooLarge, MalformedRequest, ValueTooLarge
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.protocol.commands import COMMANDS
from bus_kv.protocol.shapes import Count, Difference, shaped
from bus_kv.protocol.sizes import ENVELOPE_BYTES, Sizes, operation_bytes
from bus_kv.protocol.tracing import Traces, select_traces

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

GET, PUT, DELETE, EXPIRE, ERASE = 0, 1, 2, 3, 4
"""Kinds of operation, beside those of COMMANDS. Only primaries write EXPIRE, and ERASE around the deletes of a
delete_prefix."""
CHECK, DECIDE, ABORT, LOCK = 7, 8, 9, 10
"""Of transactions. CHECK has a condition and does nothing: it is what was read. DECIDE has the transaction's own
identity, so it is judged once: that is the decision. ABORT is always refused. LOCK: see transactions.py."""
GET_VERSION = 11
"""A get without the value: the version of a key that is there; else the position of the newest deletion in its group.
If two of them tell the same of a key, it has not changed in between."""

KIND_NAMES = {
    GET: "get", PUT: "put", DELETE: "delete", EXPIRE: "expire", ERASE: "erase", CHECK: "check",
    DECIDE: "txn", ABORT: "abort", LOCK: "lock", GET_VERSION: "get_version",
}  # fmt: skip
KIND_NAMES |= {kind: command.NAME for kind, command in COMMANDS.items()}
KINDS = {name: kind for kind, name in KIND_NAMES.items()}
_ASKED = bytes([GET, PUT, DELETE, CHECK, DECIDE, ABORT, LOCK, GET_VERSION, *COMMANDS])
"""Kinds that a client may ask for."""
_NO_COMMANDS = bytes([*range(ERASE + 1), CHECK, DECIDE, ABORT, LOCK, GET_VERSION])
_READS = bytes([GET, GET_VERSION])

# Outcome of one operation, a byte each.
REFUSED, CREATED, REPLACED, DELETED, ABSENT = 0, 1, 2, 3, 4
FOUND, MISSING, UNANSWERED = 5, 6, 7
"""A get's outcome; UNANSWERED means that the reply was full: ask again for this one."""
REPEATED, UNDONE = 8, 9
"""In the log only. REPEATED: the operation was judged before, under the same identity, and that judgement stands.
UNDONE: another operation of its atomic batch was refused."""

APPLIED = (CREATED, REPLACED, DELETED)
"""Outcomes that changed a key, and took a seq for it."""

Version: TypeAlias = tuple[int, int]
"""(epoch, seq) of the write that made a value."""


class LeftOut(Enum):
    """The type of an argument that was not given, where None has a meaning of its own."""

    LEFT_OUT = "left out"

    def __repr__(self) -> str:
        return "LEFT_OUT"


LEFT_OUT: Final = LeftOut.LEFT_OUT
Condition: TypeAlias = Version | LeftOut | None
"""The version that a key must have; None: it must be absent; LEFT_OUT: it does not matter."""

CONSISTENCIES = ("one", "quorum", "all")
VALUE_BYTES_ANY = 2**63
"""No bound: of a value that was accepted somewhere."""


@dataclass(slots=True)
class Batch:
    kinds: bytes
    keys: list[bytes]
    values: list[bytes | None] = field(default_factory=list)
    """One per operation when the batch holds a put, else empty."""
    client: str = ""
    numbers: Sequence[int] = ()
    """Request number of each operation, ascending; empty for a batch of gets."""
    indexes: Sequence[int] = ()
    """Index within its request of each operation; empty means 0 for all."""
    conditions: dict[int, Version | None] = field(default_factory=dict)
    """Operation -> version its key must have now; None: the key must be absent."""
    ttls_ms: dict[int, int] = field(default_factory=dict)
    consistency: str = "quorum"
    atomic: bool = False
    traces: Traces = field(default_factory=list)
    """Of sampled requests."""
    keyspaces: Sequence[str] = ()
    """Of each operation; empty: all are of the keyspace that the request names."""
    orders: dict[int, Any] | None = field(default=None, init=False, compare=False, repr=False)
    """Those that were read already: see `order_of`."""

    def __len__(self) -> int:
        return len(self.keys)

    @property
    def data_bytes(self) -> int:
        """Of keys and values."""
        return sum(map(len, self.keys)) + sum([len(value) for value in self.values if value])

    @property
    def is_read(self) -> bool:
        """It changes nothing and is not logged."""
        return not self.kinds.translate(None, _READS)

    @property
    def has_commands(self) -> bool:
        return bool(self.kinds.translate(None, _NO_COMMANDS))

    @property
    def is_bundle(self) -> bool:
        """It holds several transactions of one client. Each begins with its DECIDE, and is atomic by itself."""
        return self.atomic and self.kinds.count(DECIDE) > 1

    def transactions(self) -> list[range]:
        """The operations of each transaction of a bundle."""
        firsts = [i for i, kind in enumerate(self.kinds) if kind == DECIDE]
        return [*map(range, firsts, [*firsts[1:], len(self)])]

    def with_keys(self, keys: list[bytes]) -> Batch:
        """The same operations on these keys, which are of no keyspace."""
        batch = Batch(
            self.kinds, keys, self.values, self.client, self.numbers, self.indexes, self.conditions,
            self.ttls_ms, self.consistency, self.atomic, self.traces,
        )  # fmt: skip
        batch.orders = self.orders
        return batch

    def identity(self, i: int) -> tuple[int, int]:
        """(number, index) of operation i."""
        return self.numbers[i], self.indexes[i] if self.indexes else 0

    def select(self, positions: Sequence[int]) -> Batch:
        """The batch of the operations at `positions` alone, identities kept."""
        return Batch(
            kinds=bytes([self.kinds[i] for i in positions]),
            keys=[self.keys[i] for i in positions],
            values=[self.values[i] for i in positions] if self.values else [],
            client=self.client,
            numbers=[self.numbers[i] for i in positions] if self.numbers else (),
            indexes=[self.indexes[i] for i in positions] if self.indexes else (),
            conditions={n: self.conditions[i] for n, i in _present(positions, self.conditions)},
            ttls_ms={n: self.ttls_ms[i] for n, i in _present(positions, self.ttls_ms)},
            traces=select_traces(self.traces, positions) if self.traces else [],
            consistency=self.consistency,
            atomic=self.atomic,
            keyspaces=[self.keyspaces[i] for i in positions] if self.keyspaces else (),
        )

    def encode(self) -> bytes:
        """The bytes that travel and are logged; what is at its default is left out."""
        numbers: Any = self.numbers
        if numbers and numbers[-1] - numbers[0] == len(numbers) - 1 and not self.indexes:
            numbers = numbers[0]
        fields = {
            "kinds": self.kinds,
            "keys": self.keys,
            "values": self.values,
            "client": self.client,
            "numbers": numbers,
            "indexes": self.indexes,
            "conditions": [*self.conditions.items()],
            "ttls_ms": [*self.ttls_ms.items()],
            "traces": self.traces,
            "keyspaces": self.keyspaces,
        }
        body = {name: value for name, value in fields.items() if value or value == 0}
        body["consistency"] = self.consistency
        if self.atomic:
            body["atomic"] = True
        return encode_cbor(body)


DIGEST_BYTES = 4
"""Of an operation."""


def digests(batch: Batch) -> bytes:
    """Four bytes for each operation, by which a repeat is told from another operation under the same identity."""
    values: Any = batch.values or repeat(b"")
    if None in batch.values:
        values = [value or b"" for value in batch.values]
    sums = array("I", map(crc32, values, map(crc32, batch.keys, batch.kinds)))
    for rare in (batch.conditions, batch.ttls_ms):
        for i, value in rare.items():
            sums[i] = crc32(repr(value).encode(), sums[i])
    return sums.tobytes()


@lru_cache(maxsize=4096)
def shown_client(client: str) -> str | None:
    """The hash of a client id that history and the operation log show: the id itself gives access to its requests."""
    return blake2b(client.encode(), digest_size=8).hexdigest() if client else None


def _present(positions: Sequence[int], sparse: dict[int, Any]) -> Iterator[tuple[int, int]]:
    return ((n, i) for n, i in enumerate(positions) if i in sparse) if sparse else iter(())


_FIELDS = {
    "kinds", "keys", "values", "client", "numbers", "indexes",
    "conditions", "ttls_ms", "traces", "consistency", "atomic", "keyspaces",
}  # fmt: skip


def decode_batch(body: bytes) -> Batch:
    """Decode without judging the contents: for bytes that `check_batch` has passed once."""
    fields = decode_cbor(body)
    if not fields.keys() <= _FIELDS:
        raise MalformedRequest(f"unknown field {min(map(str, fields.keys() - _FIELDS))} in batch")
    for name in ("conditions", "ttls_ms"):
        if name in fields:
            fields[name] = _from_pairs(fields[name])
    if "traces" in fields:
        fields["traces"] = shaped(fields["traces"], Traces)
    batch = Batch(**{"kinds": b"", "keys": [], **fields})
    _require(type(batch.keys) is list, "keys is not a list")
    first: Any = batch.numbers
    if type(first) is int and 0 <= first <= knobs.NUMBER_MAX:
        batch.numbers = range(first, first + len(batch.keys))
    return batch


def _from_pairs(pairs: Any) -> dict[Any, Any]:
    """A sparse map travels as a list of pairs: maps on the wire have text names only."""
    try:
        return dict(pairs)
    except (TypeError, ValueError):
        raise MalformedRequest("a sparse field is a list of [operation, value]") from None


def check_batch(batch: Batch, sizes: Sizes) -> None:
    """Refuse a batch that is not whole: MalformedRequest, KeyTooLarge, ValueTooLarge.

    Every test runs over a column at C speed; which operation is at fault is looked for only when one is.
    """
    count = len(batch.keys)
    _require(0 < count <= sizes.operations, f"a batch holds 1 to {sizes.operations} operations")
    _check_columns(batch)
    _require(not batch.kinds.translate(None, _ASKED), "unknown kind of operation")
    is_mixed = GET_VERSION in batch.kinds and len({*batch.kinds}) > 1
    _require(not is_mixed, "reads of versions come alone")
    _require(batch.consistency in CONSISTENCIES, "consistency is one of one, quorum, all")
    _require(type(batch.atomic) is bool, "atomic is true or false")
    if batch.keyspaces != ():
        names = batch.keyspaces
        is_whole = type(names) is list and len(names) == count and {*map(type, names)} == {str}
        _require(is_whole, "keyspaces do not match keys")
    if batch.kinds.count(DECIDE) > 1:
        is_plain = batch.atomic and batch.kinds[0] == DECIDE and may_share(batch.kinds)
        _require(is_plain, "transactions that come together only check and write")
    check_keys(batch.keys)
    _check_values(batch, batch.kinds, sizes.value)
    _check_identity(batch, count)
    _check_sparse(batch, count)


def may_share(kinds: bytes) -> bool:
    """Whether a transaction with such operations may be part of a bundle."""
    return not (GET in kinds or LOCK in kinds or ABORT in kinds)


def check_logged(batch: Batch, outcomes: bytes, digests: bytes) -> None:
    """Refuse a batch of another node's log that could not be applied here: MalformedRequest.

    Its primary has checked it as a request, or has written it itself: then it has no client.
    """
    count = len(batch.keys)
    _require(0 < count == len(outcomes), "outcomes do not match keys")
    _require(len(digests) == DIGEST_BYTES * count, "digests do not match keys")
    _check_columns(batch)
    wrote, kinds = outcomes.translate(_WROTE), batch.kinds.translate(_WRITES)
    if wrote != kinds:
        fits = all(not w or w == kind for w, kind in zip(wrote, kinds, strict=True))
        _require(fits, "outcomes do not match kinds")
    kinds = batch.kinds
    if batch.has_commands:
        # What a command has written is there as the value of a put.
        kinds = bytes([w or kind for w, kind in zip(wrote, kinds, strict=True)])
    _check_values(batch, kinds, VALUE_BYTES_ANY)
    if batch.client or batch.numbers:
        _check_identity(batch, count)
    _check_sparse(batch, count)


_WRITES = bytes([GET, PUT, DELETE, DELETE, GET, PUT, PUT, *[GET] * 5, *[PUT] * 244])
"""What an operation of each kind writes, told as a kind."""
_WROTE = bytes([GET, PUT, PUT, DELETE, *[GET] * 252])
"""And what it has written, by its outcome."""


def _check_columns(batch: Batch) -> None:
    count = len(batch.keys)
    _require(type(batch.kinds) is bytes and len(batch.kinds) == count, "kinds do not match keys")
    _require(set(map(type, batch.keys)) == {bytes}, "keys are byte strings")


def check_keys(keys: Sequence[bytes]) -> None:
    lengths = [*map(len, keys)]
    _require(min(lengths) > 0, "a key is empty; keys have 1 to 4096 bytes")
    if max(lengths) > knobs.KEY_BYTES_MAX:
        raise KeyTooLarge(
            f"a key of {max(lengths)} bytes; keys have at most {knobs.KEY_BYTES_MAX} bytes"
        )


def check_values(values: Sequence[bytes], value_bytes_max: int) -> None:
    longest = max(map(len, values), default=0)
    if longest > value_bytes_max:
        raise ValueTooLarge(
            f"a value of {longest} bytes; this cluster takes values up to {value_bytes_max} bytes"
        )


def _check_values(batch: Batch, kinds: bytes, value_bytes_max: int) -> None:
    """Puts have values; what a command takes may be one."""
    count, puts = len(kinds), kinds.count(PUT)
    if not batch.values:
        return _require(not puts, "a put has no value")
    _require(type(batch.values) is list and len(batch.values) == count, "values do not match keys")
    if puts == count:
        _require(set(map(type, batch.values)) == {bytes}, "a put's value is a byte string")
        return check_values(batch.values, value_bytes_max)  # type: ignore[arg-type]
    for kind, value in zip(kinds, batch.values, strict=True):
        has_value = kind == PUT or (kind > ERASE and value is not None)
        _require(type(value) is (bytes if has_value else type(None)), "only puts have values")
    return check_values([v for v in batch.values if v is not None], value_bytes_max)


def _check_identity(batch: Batch, count: int) -> None:
    if batch.is_read:
        return
    _require(type(batch.client) is str and is_client(batch.client), "client is 1 to 64 characters")
    numbers = batch.numbers
    _require(type(numbers) in (list, range) and len(numbers) == count, "numbers do not match keys")
    if type(numbers) is list:
        _require(set(map(type, numbers)) == {int}, "numbers are integers")
    ends = numbers if type(numbers) is list else (numbers[0], numbers[-1])
    _require(min(ends) >= 0 and max(ends) <= knobs.NUMBER_MAX, "numbers are unsigned 64 bit")
    indexes = batch.indexes
    if indexes:
        _require(type(indexes) is list and len(indexes) == count, "indexes do not match keys")
        _require(set(map(type, indexes)) == {int}, "indexes are integers")
        _require(min(indexes) >= 0 and max(indexes) < 2**32, "indexes are unsigned 32 bit")
        ascending = list(zip(numbers, indexes, strict=True))
        _require(all(a < b for a, b in pairwise(ascending)), "not ascending")
    elif type(numbers) is list:
        _require(sorted(set(numbers)) == numbers, "numbers are ascending, each once")


def is_client(client: str) -> bool:
    return 0 < len(client) <= knobs.CLIENT_CHARS_MAX


def _check_sparse(batch: Batch, count: int) -> None:
    _require(type(batch.conditions) is dict and type(batch.ttls_ms) is dict, "not a map")
    for i, condition in batch.conditions.items():
        _require(
            type(i) is int and 0 <= i < count and batch.kinds[i] != GET, "condition of no write"
        )
        if condition is not None:
            batch.conditions[i] = as_version(condition)
    if CHECK in batch.kinds:
        checks = [i for i, kind in enumerate(batch.kinds) if kind == CHECK]
        _require(batch.conditions.keys() >= {*checks}, "a check has no condition")
    for i, ttl_ms in batch.ttls_ms.items():
        lasts = type(i) is int and 0 <= i < count and _WRITES[batch.kinds[i]] == PUT
        _require(lasts, "lifetime of no put")
        check_ttl(ttl_ms)
    end = 0
    for first, next_end, _ in batch.traces:
        _require(end <= first < next_end <= count, "traces are not ascending")
        end = next_end


def check_ttl(ttl_ms: Any) -> None:
    _require(
        type(ttl_ms) is int and 0 < ttl_ms <= knobs.TTL_MS_MAX,
        f"ttl_ms is a whole number of milliseconds from 1 to {knobs.TTL_MS_MAX}",
    )


def as_version(value: Any) -> Version:
    """`[epoch, seq]` as a version. Raises MalformedRequest."""
    whole = type(value) in (list, tuple) and len(value) == 2
    _require(
        whole and all(type(n) is int and 0 <= n < 2**63 for n in value),
        "a version is [epoch, seq], two whole numbers",
    )
    return (value[0], value[1])


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise MalformedRequest(message)


_NOTHING: list[bytes | None] = [None]


def joined(*batches: Batch) -> Batch:
    """The operations of all, which have no identity yet, as one atomic batch in one trace. All name their keyspaces, or
    none does."""
    whole, trace = Batch(b"", [], atomic=True), ""
    for batch in batches:
        shift = len(whole.keys)
        whole.kinds += batch.kinds
        whole.keys += batch.keys
        whole.keyspaces = [*whole.keyspaces, *batch.keyspaces] if batch.keyspaces else ()
        whole.values += batch.values or _NOTHING * len(batch)
        for i, condition in batch.conditions.items():
            whole.conditions[i + shift] = condition
        for i, ttl_ms in batch.ttls_ms.items():
            whole.ttls_ms[i + shift] = ttl_ms
        if batch.traces:
            trace = trace or batch.traces[0][2]
    whole.traces = [(0, len(whole), trace)] if trace else []
    return whole


def split_batch(batch: Batch, bytes_max: int) -> list[Batch]:
    """Cut a batch into batches that encode to at most `bytes_max` each, in order. An atomic one is never cut."""
    values = batch.values or [None] * len(batch)
    sizes = [*map(operation_bytes, batch.keys, values)]
    bytes_max -= ENVELOPE_BYTES
    if batch.atomic or sum(sizes) <= bytes_max:
        return [batch]
    pieces: list[list[int]] = [[]]
    room = bytes_max
    for i, size in enumerate(sizes):
        if size > room and pieces[-1]:
            pieces.append([])
            room = bytes_max
        pieces[-1].append(i)
        room -= size
    return [batch.select(piece) for piece in pieces]


@dataclass(slots=True)
class BatchReply:
    """Outcomes of a batch, columnar as well. `failures` holds wire bodies of what was refused, by operation."""

    outcomes: bytes
    epochs: int | list[int]
    """Epoch of each operation's version; a plain number when it is the same for all."""
    seqs: int | list[int]
    """Seq of each operation's version, 0 where there is none; a plain number n means n, n+1, n+2 …"""
    values: list[bytes | None] | None = None
    expires_at: dict[int, int] = field(default_factory=dict)
    failures: dict[int, dict[str, Any]] = field(default_factory=dict)
    read: tuple[int, int, int] | None = None
    """(epoch, seq, age_ms) of the state that a ONE read was answered from."""

    def version(self, i: int) -> Version | None:
        seq = self.seqs + i if isinstance(self.seqs, int) else self.seqs[i]
        epoch = self.epochs if isinstance(self.epochs, int) else self.epochs[i]
        return (epoch, seq) if seq else None

    def cut(self, count: int) -> None:
        """Leave the answers to the operations behind the first `count` out."""
        self.outcomes = self.outcomes[:count]
        self.epochs = self.epochs if isinstance(self.epochs, int) else self.epochs[:count]
        self.seqs = self.seqs if isinstance(self.seqs, int) else self.seqs[:count]
        self.values = self.values and self.values[:count]
        self.expires_at = {i: at for i, at in self.expires_at.items() if i < count}
        self.failures = {i: failure for i, failure in self.failures.items() if i < count}

    def versions(self) -> list[Version | None]:
        """Every operation's version."""
        count = len(self.outcomes)
        seqs = range(self.seqs, self.seqs + count) if isinstance(self.seqs, int) else self.seqs
        epochs = [self.epochs] * count if isinstance(self.epochs, int) else self.epochs
        return [v if v[1] else None for v in zip(epochs, seqs, strict=True)]

    def to_wire(self) -> dict[str, Any]:
        wire: dict[str, Any] = {"outcomes": self.outcomes, "epochs": self.epochs, "seqs": self.seqs}
        for name in ("values", "read"):
            if getattr(self, name):
                wire[name] = getattr(self, name)
        for name in ("expires_at", "failures"):
            if getattr(self, name):
                wire[name] = [*getattr(self, name).items()]
        return wire


class _Reply(TypedDict):
    outcomes: bytes
    epochs: Count | list[Count]
    seqs: Count | list[Count]
    values: NotRequired[list[bytes | None]]
    expires_at: NotRequired[list[tuple[Count, Count]]]
    failures: NotRequired[list[tuple[Count, dict[str, Any]]]]
    read: NotRequired[tuple[Count, Count, Difference]]


def check_reply(wire: Any, count: int) -> dict[str, Any]:
    """The `batch` field of the answer to so many operations, if it is whole. Raises MalformedRequest."""
    reply: dict[str, Any] = {**shaped(wire, _Reply)}
    columns = [reply["outcomes"], reply["epochs"], reply["seqs"], reply.get("values", count)]
    lengths = [count if type(column) is int else len(column) for column in columns]
    _require(lengths == [count] * 4, "the answer is to other operations")
    _require("values" in reply or FOUND not in reply["outcomes"], "the answer lacks its values")
    return reply


def decode_batch_reply(wire: dict[str, Any]) -> BatchReply:
    """Read the `batch` field of a group's answer."""
    for name in ("expires_at", "failures"):
        if name in wire:
            wire[name] = dict(wire[name])
    return BatchReply(**wire)
