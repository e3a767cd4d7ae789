"""The columnar batch, its reply, and the size limits of messages.

A batch carries operations from the client to the log of every member of one group. It consists of parallel arrays,
so an operation is an index and not an object. Rare fields (conditions, TTLs) are sparse maps from index to value.

For exactly-once execution, an operation is identified by (client, number, index). A client that coalesces calls
gives each a new number and index 0. The operations of a `batch` request share one number and have ascending indexes.
A gateway gathers the writes of many clients into one batch, which then has a column of `clients`.
"""

from __future__ import annotations

import re
import struct
from array import array
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import cached_property, lru_cache
from hashlib import blake2b
from itertools import repeat, starmap
from operator import lt
from typing import Any, Final, NotRequired, TypeAlias, TypedDict
from zlib import crc32

from msgspec import Struct

from bus_kv import knobs
from bus_kv.errors import ErrorBody, KeyTooLarge, MalformedRequest, ValueTooLarge
from bus_kv.protocol.codec import EPOCH, SEQ, Count, Difference, TraceContext, decode_cbor, encode_cbor, shaped
from bus_kv.protocol.operations import KIND_NAMES, KINDS, OPERATIONS, PLAIN_KINDS, READS_VALUE, kinds_where

# The kinds of operation that the code names. operations.py describes them.
GET, GET_VERSION, PUT, TOUCH, INCR = KINDS["get"], KINDS["get_version"], KINDS["put"], KINDS["touch"], KINDS["incr"]
DELETE, PURGE, EXPIRE, DELETE_PREFIX = KINDS["delete"], KINDS["purge"], KINDS["expire"], KINDS["erase"]
REFRESH, CHECK, DECIDE, ABORT, TXN_STEP = KINDS["refresh"], KINDS["check"], KINDS["txn"], KINDS["abort"], KINDS["lock"]

READING = kinds_where(lambda row: row.effect == "read")
DELETING = kinds_where(lambda row: row.effect == "delete")
TAKING_TTL = kinds_where(lambda row: row.takes_ttl)
_CLIENT_KINDS = kinds_where(lambda row: not row.is_from_primary)
_NO_COMMANDS = kinds_where(lambda row: row.number not in READS_VALUE)
_GATHERED_WRITES = kinds_where(lambda row: row.arguments and row.may_be_gathered and row.effect != "read")
_OUTSIDE_TRANSACTIONS = kinds_where(lambda row: not row.may_join_transaction)
_NO_WRITES, _NO_VALUE = bytes([*READING, CHECK, DECIDE]), bytes([GET, DELETE_PREFIX, *DELETING])

# Outcome of an operation, one byte each.
REFUSED, CREATED, REPLACED, DELETED, ABSENT = 0, 1, 2, 3, 4
FOUND, MISSING, UNANSWERED = 5, 6, 7
"""Outcomes of a get. UNANSWERED: the reply was full, and the sender must repeat this operation."""
REPEATED, UNDONE = 8, 9
"""Outcomes that appear only in the log. REPEATED: this identity was evaluated before, and the first result stands.
UNDONE: another operation of the atomic batch was refused."""
REFRESHED = 10
PURGED_ABSENT = 11
"""The outcome of a purge that found no record. One that found a record is DELETED."""
OVER_QUOTA = 16
"""Only in the log: a quota has refused the operation, or its atomic batch."""
CONFLICTED = 17
"""Only in the log: a transaction over several groups was aborted, although none of its operations was refused."""
OUT_OF_BOUNDS, NO_COUNTER = 18, 19
"""Only in the log: an incr was refused because of its bounds, or because of `if_exists`."""

APPLIED = (CREATED, REPLACED, DELETED, PURGED_ABSENT)
"""Outcomes that change a key or its history, and use a seq."""
REMOVED = (DELETED, PURGED_ABSENT)
"""Those after which the key is absent."""
WAS_FOUND = bytes([outcome in (FOUND, REPLACED, DELETED, REFRESHED) for outcome in range(256)])
"""Translation table: outcome -> whether the key existed."""
OUTCOME_NAMES = {CREATED: "created", REPLACED: "replaced", DELETED: "deleted", PURGED_ABSENT: "absent"}

Version: TypeAlias = tuple[int, int]
"""(epoch, seq) of the write that produced a value."""


class LeftOut(Enum):
    """Marks an omitted argument where None has another meaning."""

    LEFT_OUT = "left out"

    def __repr__(self) -> str:
        return "LEFT_OUT"


LEFT_OUT: Final = LeftOut.LEFT_OUT
Condition: TypeAlias = Version | LeftOut | None
"""The version that a key must have. None: the key must be absent. LEFT_OUT: no condition."""

Traces: TypeAlias = list[tuple[Count, Count, TraceContext]]
"""(first, end, context): the operations [first, end) of a batch belong to this trace. Ascending."""
TRACE_CONTEXT: Final = 2

CONSISTENCIES = ("one", "quorum", "all")


@dataclass(slots=True)
class Batch:
    kinds: bytes
    keys: list[bytes]
    values: list[bytes | None] = field(default_factory=list)
    """Value of each operation; may be empty if no operation has one."""
    client: str = ""
    numbers: Sequence[int] = ()
    """Request number of each operation, ascending; empty for a batch of gets."""
    indexes: Sequence[int] = ()
    """Each operation's index within its request; empty means 0 for all."""
    conditions: dict[int, Version | None] = field(default_factory=dict)
    """Operation -> version its key must have now; None: the key must be absent."""
    ttls_ms: dict[int, int] = field(default_factory=dict)
    """Operation -> TTL. A negative number is an absolute time: see `expiry_ms`."""
    consistency: str = "quorum"
    atomic: bool = False
    traces: Traces = field(default_factory=list)
    keyspaces: Sequence[str] = ()
    """Keyspace of each operation; empty if all use the keyspace of the request."""
    clients: Sequence[str] = ()
    """Client of each operation; empty if all belong to `client`. With this column, each operation is a write request
    of its own: `numbers` is a list in any order, an identity may occur twice, and there are no `indexes`."""
    previous: dict[int, bytes] = field(default_factory=dict)
    """Only in the log: operation -> the value that it has replaced or deleted, if its caller has asked for that."""
    steps: dict[int, Any] | None = field(default=None, init=False, compare=False, repr=False)
    """Cache of decoded transaction steps: see `step_of`."""

    def __len__(self) -> int:
        return len(self.keys)

    @property
    def data_bytes(self) -> int:
        """Total size of the keys and values."""
        return sum(map(len, self.keys)) + sum(map(len, filter(None, self.values)))

    @property
    def value_bytes(self) -> int:
        return sum(map(len, filter(None, self.values)))

    @property
    def is_refresh(self) -> bool:
        """Whether the batch has only refreshes."""
        return 0 < self.kinds.count(REFRESH) == len(self.kinds)

    @property
    def extra_time_ns(self) -> int:
        return knobs.extra_time_ns(len(self.keys), self.data_bytes)

    @property
    def is_read(self) -> bool:
        """Whether the batch only reads. Such a batch is not logged."""
        return not self.kinds.translate(None, READING)

    @property
    def has_writes(self) -> bool:
        """Whether the batch may change a key or cancel a write. A transaction that only checks its reads does not."""
        return bool(self.kinds.translate(None, _NO_WRITES))

    @property
    def has_commands(self) -> bool:
        """Whether a write needs the value of its key: a command, or one that returns the previous value."""
        return bool(self.kinds.translate(None, _NO_COMMANDS))

    @property
    def is_multi_txn(self) -> bool:
        """Whether the batch holds several transactions. Each starts with its DECIDE and is atomic by itself."""
        return self.atomic and self.kinds.count(DECIDE) > 1

    def transactions(self) -> list[range]:
        """Return the index range of each transaction in a multi-transaction batch."""
        firsts = [i for i, kind in enumerate(self.kinds) if kind == DECIDE]
        return [*map(range, firsts, [*firsts[1:], len(self)])]

    def with_keys(self, keys: list[bytes]) -> Batch:
        """Return the same operations with these keys and without keyspace names."""
        batch = Batch(
            self.kinds,
            keys,
            self.values,
            self.client,
            self.numbers,
            self.indexes,
            self.conditions,
            self.ttls_ms,
            self.consistency,
            self.atomic,
            self.traces,
            (),
            self.clients,
        )
        batch.steps = self.steps
        return batch

    def identity(self, i: int) -> tuple[int, int]:
        """Return (number, index) of operation `i`."""
        return self.numbers[i], self.indexes[i] if self.indexes else 0

    def client_of(self, i: int) -> str:
        return self.clients[i] if self.clients else self.client

    def request_id(self, i: int) -> str:
        """Return the id under which the caller of operation `i` can repeat it."""
        return f"{self.client_of(i)}:{self.numbers[i]}"

    def select(self, positions: Sequence[int]) -> Batch:
        """Return a batch of the operations at `positions`. They keep their identities.

        The result has no column of clients if one client and ascending numbers can name them all.
        """
        client, clients = self.client, [self.clients[i] for i in positions] if self.clients else ()
        numbers = [self.numbers[i] for i in positions] if self.numbers else ()
        if clients and clients.count(clients[0]) == len(clients) and all(map(lt, numbers, numbers[1:])):
            client, clients = clients[0], ()
        return Batch(
            kinds=bytes([self.kinds[i] for i in positions]),
            keys=[self.keys[i] for i in positions],
            values=[self.values[i] for i in positions] if self.values else [],
            client=client,
            numbers=numbers,
            indexes=[self.indexes[i] for i in positions] if self.indexes else (),
            conditions=select_sparse(self.conditions, positions),
            ttls_ms=select_sparse(self.ttls_ms, positions),
            traces=select_traces(self.traces, positions) if self.traces else [],
            consistency=self.consistency,
            atomic=self.atomic,
            keyspaces=[self.keyspaces[i] for i in positions] if self.keyspaces else (),
            clients=clients,
            previous=select_sparse(self.previous, positions),
        )

    def encode(self) -> bytes:
        """Return the bytes for the wire and the log. Empty fields are omitted."""
        numbers: Any = self.numbers
        if numbers and numbers[-1] - numbers[0] == len(numbers) - 1 and not (self.indexes or self.clients):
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
        if self.kinds[:1] == _REFRESH and (packed := _packed_refreshes(self)):
            fields |= {"conditions": packed, "ttls_ms": self.ttls_ms[0]}
        body = {name: value for name, value in fields.items() if value or value == 0}
        if self.clients:
            body["clients"] = self.clients
            # A plain column is several times cheaper than pairs.
            if len(self.ttls_ms) == len(self.keys) and type(body["ttls_ms"]) is list:
                body["ttls_ms"] = [*map(self.ttls_ms.get, range(len(self.keys)))]
        body["consistency"] = self.consistency
        if self.previous:
            body["previous"] = [*self.previous.items()]
        if self.atomic:
            body["atomic"] = True
        return encode_cbor(body)


_REFRESH, _VERSION = bytes([REFRESH]), struct.Struct("<IQ")


def _packed_refreshes(batch: Batch) -> bytes:
    """Return the packed versions of a batch that has only refreshes with one TTL, or else b"". Pairs cost far more."""
    count, versions = len(batch.keys), [*map(batch.conditions.get, range(len(batch.keys)))]
    if batch.kinds.count(REFRESH) < count or len(batch.ttls_ms) < count or len({*batch.ttls_ms.values()}) > 1:
        return b""
    try:
        return b"".join(starmap(_VERSION.pack, versions))  # type: ignore[arg-type]
    except (struct.error, TypeError):  # a version that no key has
        return b""


def joined(*batches: Batch) -> Batch:
    """Concatenate batches without identities into one atomic batch, which takes the first trace.

    Either all batches name their keyspaces, or none does.
    """
    result, trace = Batch(b"", [], atomic=True), ""
    for batch in batches:
        shift = len(result.keys)
        result.kinds += batch.kinds
        result.keys += batch.keys
        result.keyspaces = [*result.keyspaces, *batch.keyspaces] if batch.keyspaces else ()
        result.values += batch.values or repeat(None, len(batch))
        for i, condition in batch.conditions.items():
            result.conditions[i + shift] = condition
        for i, ttl_ms in batch.ttls_ms.items():
            result.ttls_ms[i + shift] = ttl_ms
        if batch.traces:
            trace = trace or batch.traces[0][TRACE_CONTEXT]
    result.traces = [(0, len(result), trace)] if trace else []
    return result


def split_batch(batch: Batch, bytes_max: int) -> list[Batch]:
    """Split a batch into consecutive batches of at most `bytes_max` encoded bytes. An atomic batch stays whole."""
    values = batch.values or [None] * len(batch)
    sizes = [*map(operation_bytes, batch.keys, values)]
    if batch.clients:
        sizes = [size + CLIENT_BYTES for size in sizes]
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


DIGEST_BYTES = 4
_ODD = 0x9E3779B1


def digests(batch: Batch) -> bytes:
    """Return a checksum per operation, to distinguish a retry from a different operation with the same identity."""
    values: Any = batch.values or repeat(b"")
    if None in batch.values:
        values = [value or b"" for value in batch.values]
    sums = array("I", map(crc32, values, map(crc32, batch.keys, batch.kinds)))
    kinds, ttls_ms = batch.kinds, batch.ttls_ms
    for i, condition in batch.conditions.items():
        if kinds[i] == REFRESH and condition:  # most operations with a condition are refreshes, so format no text
            sums[i] = (sums[i] + condition[SEQ] + _ODD * (condition[EPOCH] + _ODD * ttls_ms[i])) & 0xFFFFFFFF
        else:
            sums[i] = crc32(repr(condition).encode(), sums[i])
    for i, ttl_ms in ttls_ms.items():
        if kinds[i] != REFRESH:
            sums[i] = crc32(b"%d" % ttl_ms, sums[i])
    return sums.tobytes()


_NAMED_CLIENT = re.compile(r"([A-Za-z0-9_.-]{1,31}@)[0-9a-f]{32}\Z")
"""A client id with a public name. Its rest has room for 128 random bits, so the name does not help to guess it."""


def shown_name(client: str) -> str:
    """Return the public start of a client id, such as "checkout@", or "" if it has no name."""
    return match[1] if (match := _NAMED_CLIENT.match(client)) else ""


@lru_cache(maxsize=4096)
def shown_client(client: str) -> str | None:
    """Return the name and hash that history and the oplog show for a client. The id would expose its requests."""
    return shown_name(client) + blake2b(client.encode(), digest_size=8).hexdigest() if client else None


def select_traces(traces: Traces, positions: Sequence[int]) -> Traces:
    """Return the traces of the operations at these ascending positions, renumbered from 0."""
    runs = [(bisect_left(positions, a), bisect_left(positions, z), c) for a, z, c in traces]
    return [run for run in runs if run[0] < run[1]]


def select_sparse(column: dict[int, Any], positions: Sequence[int]) -> dict[int, Any]:
    return {n: column[i] for n, i in enumerate(positions) if i in column} if column else {}


# ---- decoding and validation ----

_FIELDS = {name for name, column in Batch.__dataclass_fields__.items() if column.init}


def decode_batch(body: bytes) -> Batch:
    """Decode a batch. Untrusted input must also pass `check_batch` or `check_logged`. Raises MalformedRequest."""
    fields = decode_cbor(body)
    if not fields.keys() <= _FIELDS:
        raise MalformedRequest(f"unknown field {min(map(str, fields.keys() - _FIELDS))} in batch")
    if type(packed := fields.get("conditions")) is bytes and packed:
        count, rest = divmod(len(packed), _VERSION.size)
        _require(not rest and fields.get("kinds") == _REFRESH * count, "packed conditions do not match refreshes")
        fields["conditions"] = enumerate(_VERSION.iter_unpack(packed))
        fields["ttls_ms"] = dict.fromkeys(range(count), fields.get("ttls_ms"))
    if "clients" in fields and type(ttls_ms := fields.get("ttls_ms")) is list and {*map(type, ttls_ms)} == {int}:
        fields["ttls_ms"] = enumerate(ttls_ms)
    for name in ("conditions", "ttls_ms", "previous"):
        if name in fields:
            try:
                fields[name] = dict(fields[name])  # pairs, because maps on the wire have text keys
            except (TypeError, ValueError):
                raise MalformedRequest(f"{name} must be a list of [operation, value]") from None
    if "traces" in fields:
        fields["traces"] = shaped(fields["traces"], Traces)
    batch = Batch(**{"kinds": b"", "keys": [], **fields})
    if type(batch.keys) is not list:
        raise MalformedRequest("keys is not a list")
    first: Any = batch.numbers
    if type(first) is int and 0 <= first <= knobs.NUMBER_MAX:
        batch.numbers = range(first, first + len(batch.keys))
    return batch


def check_batch(batch: Batch, sizes: Sizes) -> None:
    """Validate a client's batch. Raises MalformedRequest, KeyTooLarge, ValueTooLarge.

    The log stores the client's bytes unchanged, so a stricter check shared with `check_logged` could reject an
    existing log. In the common cases each check runs over a whole column in C.
    """
    count, kinds = len(batch.keys), batch.kinds
    if not 0 < count <= sizes.operations:
        raise MalformedRequest(f"a batch holds 1 to {sizes.operations} operations")
    _check_columns(batch)
    if kinds.translate(None, _CLIENT_KINDS):
        raise MalformedRequest("unknown kind of operation")
    if GET_VERSION in kinds and len({*kinds}) > 1:
        raise MalformedRequest("get_version cannot be mixed with other operations")
    if batch.consistency not in CONSISTENCIES:
        raise MalformedRequest("consistency must be one, quorum or all")
    if type(batch.atomic) is not bool:
        raise MalformedRequest("atomic must be true or false")
    if batch.previous:
        raise MalformedRequest("only the log has previous values")
    check_outside_transactions(batch)
    names = batch.keyspaces
    if names != () and (type(names) is not list or len(names) != count or {*map(type, names)} != {str}):
        raise MalformedRequest("keyspaces do not match keys")
    if kinds.count(DECIDE) > 1 and not (batch.atomic and kinds[0] == DECIDE and may_share(kinds)):
        raise MalformedRequest("transactions that share a batch may only check and write")
    check_keys(batch.keys)
    _check_values(batch, kinds, sizes.value)
    _check_identity(batch, count)
    if batch.conditions or batch.ttls_ms or batch.traces or CHECK in kinds or REFRESH in kinds:
        _check_sparse(batch, count)


def check_outside_transactions(batch: Batch) -> None:
    """Raise MalformedRequest if a transaction has an operation that may not join one."""
    for kind in _OUTSIDE_TRANSACTIONS if batch.atomic or TXN_STEP in batch.kinds else ():
        if kind in batch.kinds:
            name = KIND_NAMES[kind]
            raise MalformedRequest(f"a {name} cannot be part of a transaction or an atomic batch; send it separately")


def may_share(kinds: bytes) -> bool:
    """Return whether a transaction with these kinds of operation may share a batch with others."""
    return not (GET in kinds or TXN_STEP in kinds or ABORT in kinds)


def check_logged(batch: Batch, outcomes: bytes, digests: bytes) -> None:
    """Raise MalformedRequest if a batch from a log entry cannot be applied.

    A batch that the primary generated itself, such as expirations, has no client.
    """
    count = len(batch.keys)
    if not 0 < count == len(outcomes):
        raise MalformedRequest("outcomes do not match keys")
    if len(digests) != DIGEST_BYTES * count:
        raise MalformedRequest("digests do not match keys")
    _check_columns(batch)
    wrote, kinds = outcomes.translate(_WROTE), batch.kinds.translate(_WRITES)
    if wrote != kinds:
        fits = all(not w or w == kind for w, kind in zip(wrote, kinds, strict=True))
        _require(fits, "outcomes do not match kinds")
    kinds = batch.kinds
    if batch.has_commands:
        _require(KIND_NAMES.keys() >= {*kinds}, "unknown kind of operation")
        # The result of a command is logged like the value of a put.
        kinds = bytes([w or kind for w, kind in zip(wrote, kinds, strict=True)])
    _check_values(batch, kinds, 2**63)  # the primary has applied its own size limit
    for i, value in batch.previous.items():
        is_there = type(i) is int and 0 <= i < count and outcomes[i] in (REPLACED, DELETED)
        _require(is_there and type(value) is bytes, "previous values do not match outcomes")
    if batch.client or batch.numbers or batch.clients:
        _check_identity(batch, count)
    if batch.conditions or batch.ttls_ms or batch.traces or CHECK in batch.kinds or REFRESH in batch.kinds:
        _check_sparse(batch, count)


_EFFECTS = {row.number: {"put": PUT, "delete": DELETE, "refresh": REFRESH}.get(row.effect, GET) for row in OPERATIONS}
_WRITES = bytes([_EFFECTS.get(kind, PUT) for kind in range(256)])
"""Translation table: kind -> its effect if applied, which is PUT, DELETE, REFRESH, or GET for none."""
_OUTCOME_EFFECTS = {CREATED: PUT, REPLACED: PUT, DELETED: DELETE, PURGED_ABSENT: DELETE, REFRESHED: REFRESH}
_WROTE = bytes([_OUTCOME_EFFECTS.get(outcome, GET) for outcome in range(256)])
"""Translation table: outcome -> its effect, in the terms of `_WRITES`."""


def _check_columns(batch: Batch) -> None:
    if type(batch.kinds) is not bytes or len(batch.kinds) != len(batch.keys):
        raise MalformedRequest("kinds do not match keys")
    if {*map(type, batch.keys)} != {bytes}:
        raise MalformedRequest("keys must be byte strings")


def check_keys(keys: Sequence[bytes]) -> None:
    lengths = [*map(len, keys)]
    if min(lengths) == 0:
        raise MalformedRequest("a key is empty; keys have 1 to 4096 bytes")
    if max(lengths) > knobs.KEY_BYTES_MAX:
        raise KeyTooLarge(f"a key of {max(lengths)} bytes; keys have at most {knobs.KEY_BYTES_MAX} bytes")


def check_values(values: Sequence[bytes], value_bytes_max: int) -> None:
    longest = max(map(len, values), default=0)
    if longest > value_bytes_max:
        raise ValueTooLarge(f"a value of {longest} bytes; this cluster accepts values up to {value_bytes_max} bytes")


def _check_values(batch: Batch, kinds: bytes, value_bytes_max: int) -> None:
    """Check that every put has a value. Commands and transaction steps may have one."""
    kinds = kinds.translate(PLAIN_KINDS)
    count, puts = len(kinds), kinds.count(PUT)
    if not batch.values:
        if puts:
            raise MalformedRequest("a put has no value")
        return
    if type(batch.values) is not list or len(batch.values) != count:
        raise MalformedRequest("values do not match keys")
    if puts == count:
        if {*map(type, batch.values)} != {bytes}:
            raise MalformedRequest("a put's value must be a byte string")
        check_values(batch.values, value_bytes_max)  # type: ignore[arg-type]
        return
    for kind, value in zip(kinds, batch.values, strict=True):
        has_value = kind == PUT or (kind not in _NO_VALUE and value is not None)
        if type(value) is not (bytes if has_value else type(None)):
            raise MalformedRequest("only puts have values")
    check_values([v for v in batch.values if v is not None], value_bytes_max)


def _check_identity(batch: Batch, count: int) -> None:
    if batch.clients:
        _check_clients(batch, count)
    elif batch.is_read:
        return
    elif type(batch.client) is not str or not 0 < len(batch.client) <= knobs.CLIENT_CHARS_MAX:
        raise MalformedRequest("client must have 1 to 64 characters")
    numbers = batch.numbers
    if type(numbers) not in (list, range) or len(numbers) != count:
        raise MalformedRequest("numbers do not match keys")
    if type(numbers) is list and {*map(type, numbers)} != {int}:
        raise MalformedRequest("numbers must be integers")
    ends = numbers if type(numbers) is list else (numbers[0], numbers[-1])
    if min(ends) < 0 or max(ends) > knobs.NUMBER_MAX:
        raise MalformedRequest("numbers must be unsigned 64 bit")
    indexes = batch.indexes
    if indexes:
        _require(type(indexes) is list and len(indexes) == count, "indexes do not match keys")
        _require(set(map(type, indexes)) == {int}, "indexes must be integers")
        _require(min(indexes) >= 0 and max(indexes) < 2**32, "indexes must be unsigned 32 bit")
        ascending = list(zip(numbers, indexes, strict=True))
        _require(all(map(lt, ascending, ascending[1:])), "identities must ascend")
    elif type(numbers) is list and not batch.clients and not all(map(lt, numbers, numbers[1:])):
        raise MalformedRequest("numbers must be ascending, each once")


def _check_clients(batch: Batch, count: int) -> None:
    clients = batch.clients
    if type(clients) is not list or len(clients) != count or {*map(type, clients)} != {str}:
        raise MalformedRequest("clients do not match keys")
    if not all(clients) or max(map(len, clients)) > knobs.CLIENT_CHARS_MAX:
        raise MalformedRequest("each client must have 1 to 64 characters")
    if batch.client != "" or batch.indexes or batch.atomic or type(batch.numbers) is not list:
        raise MalformedRequest("a batch with clients has a list of numbers, and no client, indexes or atomic")
    if batch.kinds.translate(None, _GATHERED_WRITES):
        raise MalformedRequest("a batch with clients has only writes of one key")


def _check_sparse(batch: Batch, count: int) -> None:
    for i, condition in batch.conditions.items():
        if type(i) is not int or not 0 <= i < count or batch.kinds[i] == GET:
            raise MalformedRequest("a condition must belong to a write")
        if condition is not None and type(condition) is not tuple:  # a tuple comes from this process or is unpacked
            batch.conditions[i] = as_version(condition)
    if CHECK in batch.kinds:
        checks = [i for i, kind in enumerate(batch.kinds) if kind == CHECK]
        _require(batch.conditions.keys() >= {*checks}, "a check has no condition")
    if REFRESH in batch.kinds:
        own = [i for i, kind in enumerate(batch.kinds) if kind == REFRESH]
        is_whole = all(map(batch.conditions.get, own)) and all(map(batch.ttls_ms.get, own))
        _require(is_whole, "a refresh needs a version and a TTL")
    if batch.ttls_ms:
        _check_ttls(batch.ttls_ms, batch.kinds)
    end = 0
    for first, next_end, _ in batch.traces:
        _require(end <= first < next_end <= count, "traces are not ascending")
        end = next_end


def _check_ttls(ttls_ms: dict[int, int], kinds: bytes) -> None:
    are_inside = {*map(type, ttls_ms)} == {int} and min(ttls_ms) >= 0 and max(ttls_ms) < len(kinds)
    if not are_inside or {*map(kinds.__getitem__, ttls_ms)} - {*TAKING_TTL}:
        raise MalformedRequest("a TTL must belong to a put")
    values = ttls_ms.values()
    for ttl_ms in {*values} if {*map(type, values)} == {int} else values:
        if not (type(ttl_ms) is int and -EXPIRES_AT_MAX <= ttl_ms < 0):
            check_ttl(ttl_ms)


def check_ttl(ttl_ms: Any) -> None:
    _require(
        type(ttl_ms) is int and 0 < ttl_ms <= knobs.TTL_MS_MAX,
        f"ttl_ms must be a whole number of milliseconds from 1 to {knobs.TTL_MS_MAX}",
    )


EXPIRES_AT_MAX = 2**53


def expiry_ms(ttl_ms: int, time_ms: int) -> int:
    """Return `expires_at` of a put that is logged at `time_ms`.

    A negative `ttl_ms` is a negated `expires_at`, which no delay or retry can shift. It is kept within the limits of
    a TTL, so a time in the past ends the record one millisecond after the put.
    """
    if ttl_ms < 0:
        ttl_ms = min(max(-ttl_ms - time_ms, 1), knobs.TTL_MS_MAX)
    return time_ms + ttl_ms


def expiries_ms(batch: Batch, time_ms: int) -> list[int | None]:
    """Return `expires_at` of each operation, or None. Most batches have few different TTLs."""
    ends_ms: dict[int | None, int] = {ttl_ms: expiry_ms(ttl_ms, time_ms) for ttl_ms in {*batch.ttls_ms.values()}}
    return [*map(ends_ms.get, map(batch.ttls_ms.get, range(len(batch.keys))))]


def as_version(value: Any) -> Version:
    """Convert `[epoch, seq]` to a version. Raises MalformedRequest."""
    if type(value) in (list, tuple) and len(value) == 2:
        epoch, seq = value
        if type(epoch) is int and type(seq) is int and 0 <= epoch < 2**63 and 0 <= seq < 2**63:
            return epoch, seq
    raise MalformedRequest("a version must be [epoch, seq], two whole numbers")


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise MalformedRequest(message)


# ---- replies ----


class BatchReply(Struct):
    """The columnar results of a batch. `failures` maps each refused operation to its error body."""

    outcomes: bytes
    epochs: int | list[int]
    """Epoch of each operation's version; a plain number when it is the same for all."""
    seqs: int | list[int]
    """Seq of each operation's version, 0 where there is none; a plain number n means n, n+1, n+2 …"""
    values: list[bytes | None] | None = None
    expires_at: dict[int, int] = {}
    failures: dict[int, ErrorBody] = {}
    read: tuple[int, int, int] | None = None
    """(epoch, seq, age_ms) of the state that a ONE read was answered from."""
    times: bytes = b""
    """The write times that gets have found, from `packed_times`. The column may end early: the rest have none."""

    def time_ms(self, i: int) -> int | None:
        return int.from_bytes(self.times[TIME_BYTES * i : TIME_BYTES * (i + 1)], "little") or None

    def times_ms(self, absent: Any = None) -> list[Any]:
        """Return the write time of each operation's record, or `absent`."""
        count = len(self.times) // TIME_BYTES
        times_ms = [*struct.unpack(f"<{count}q", self.times)]
        if not all(times_ms):
            times_ms = [*map({0: absent}.get, times_ms, times_ms)]
        return times_ms + [absent] * (len(self.outcomes) - count)

    def version(self, i: int) -> Version | None:
        seq = self.seqs + i if isinstance(self.seqs, int) else self.seqs[i]
        epoch = self.epochs if isinstance(self.epochs, int) else self.epochs[i]
        return (epoch, seq) if seq else None

    def cut(self, count: int) -> None:
        """Keep only the results of the first `count` operations."""
        self.outcomes = self.outcomes[:count]
        self.epochs = self.epochs if isinstance(self.epochs, int) else self.epochs[:count]
        self.seqs = self.seqs if isinstance(self.seqs, int) else self.seqs[:count]
        self.values = self.values and self.values[:count]
        self.expires_at = {i: at for i, at in self.expires_at.items() if i < count}
        self.failures = {i: failure for i, failure in self.failures.items() if i < count}
        self.times = self.times[: TIME_BYTES * count]

    def versions(self) -> list[Version | None]:
        count = len(self.outcomes)
        seqs = range(self.seqs, self.seqs + count) if isinstance(self.seqs, int) else self.seqs
        epochs = [self.epochs] * count if isinstance(self.epochs, int) else self.epochs
        return [v if v[SEQ] else None for v in zip(epochs, seqs, strict=True)]

    def to_wire(self) -> WireReply:
        wire: WireReply = {"outcomes": self.outcomes, "epochs": self.epochs, "seqs": self.seqs}
        if self.values:
            wire["values"] = self.values
        if self.read:
            wire["read"] = self.read
        if self.expires_at:
            wire["expires_at"] = [*self.expires_at.items()]
        if self.failures:
            wire["failures"] = [*self.failures.items()]
        if self.times:
            wire["times"] = self.times
        return wire


_ZERO_FOR_NONE: dict[int | None, int | None] = {None: 0}


def packed_times(times_ms: Sequence[int | None]) -> bytes:
    """Return the column `times` of a reply, with 0 for None. A list of numbers costs twice as much on the wire."""
    numbers = times_ms if all(times_ms) else [*map(_ZERO_FOR_NONE.get, times_ms, times_ms)]
    return struct.pack(f"<{len(numbers)}q", *numbers) if any(numbers) else b""


class WireReply(TypedDict):
    """A `BatchReply` without its empty fields. Sparse columns are pairs, because maps on the wire have text keys."""

    outcomes: bytes
    epochs: Count | list[Count]
    seqs: Count | list[Count]
    values: NotRequired[list[bytes | None]]
    expires_at: NotRequired[list[tuple[Count, Count]]]
    failures: NotRequired[list[tuple[Count, ErrorBody]]]
    read: NotRequired[tuple[Count, Count, Difference]]
    times: NotRequired[bytes]


def decode_batch_reply(fields: object, count: int) -> BatchReply:
    """Validate and convert the `batch` field of a reply to `count` operations. Raises MalformedRequest."""
    wire = shaped(fields, WireReply)
    reply = BatchReply(wire["outcomes"], wire["epochs"], wire["seqs"], wire.get("values"), read=wire.get("read"))
    reply.expires_at.update(wire.get("expires_at", ()))
    reply.failures.update(wire.get("failures", ()))
    reply.times = wire.get("times", b"")
    if len(reply.times) % TIME_BYTES or len(reply.times) > TIME_BYTES * count:
        raise MalformedRequest("the times do not match the results")
    for column in (reply.outcomes, reply.epochs, reply.seqs, reply.values):
        if isinstance(column, bytes | list) and len(column) != count:
            raise MalformedRequest("the reply has the wrong number of results")
    _require(reply.values is not None or FOUND not in reply.outcomes, "the reply lacks its values")
    _require(max(reply.failures, default=-1) < count, "a failure names no operation")
    return reply


# ---- sizes ----

MAX_PAYLOAD_BYTES_MIN = 65_536
"""Smallest supported max_payload. A key alone may take 4 KiB."""
MAX_PAYLOAD_BYTES_USUAL = 1 << 20
HEADERS_BYTES = 1024
"""Space for headers: an error's text and code, and a trace context."""
ENVELOPE_BYTES = 512
"""Space for field names, group, client and epoch around a batch, or around the batches of an entry."""
RESULT_BYTES = 320
"""Longest result of a write, or failure of one operation, in either codec."""
RESULT_VALUE_BYTES = 128
"""Share of RESULT_BYTES for the value that a write returns."""
OPERATION_BYTES = 80
"""Largest overhead of an operation in a batch: kind, number, index, condition, TTL, the key's prefix and hash, and
the index of a previous value."""
CLIENT_BYTES = 4 * knobs.CLIENT_CHARS_MAX + 3
"""Largest size of a name in the column `clients`, on top of OPERATION_BYTES. The envelope has space for one."""
TRACE_BYTES = 72
"""Size of one trace in a batch. The envelope has space for one."""
READ_BYTES = 48
"""Overhead of a get's result: outcome, version, expiry time and write time."""
TIME_BYTES = 8
"""Size of a write time in a reply."""
UNANSWERED_BYTES = 4 + TIME_BYTES
"""Size of an UNANSWERED get in a reply."""
DECISION_BYTES = 5
"""Size of an operation's outcome and digest in an entry."""
ENTRY_BYTES = 9
"""Size of the CBOR length prefix of an entry in a list."""
ITEM_BYTES = 64
"""Overhead of an item in a page of a scan."""


@dataclass(frozen=True)
class Sizes:
    """Size limits derived from the NATS server's max_payload.

    An accepted request must fit into every later message about it: a value into a batch with the largest key, a batch
    and its outcomes into an entry, an entry into a message, and the results of a batch into a reply.
    """

    max_payload: int

    @cached_property
    def shared(self) -> Sizes:
        """The limits of a message that several operations share.

        They do not grow beyond the usual ones: the receiver may still have those, and the timeouts assume them.
        """
        return Sizes(min(self.max_payload, MAX_PAYLOAD_BYTES_USUAL))

    @cached_property
    def message(self) -> int:
        """Largest message body."""
        return self.max_payload - HEADERS_BYTES

    @cached_property
    def entry(self) -> int:
        """Largest total size of an entry's batches, outcomes and digests."""
        return self.message - ENVELOPE_BYTES

    @cached_property
    def batch(self) -> int:
        """Largest encoded batch."""
        return self.entry - DECISION_BYTES * self.operations - ENVELOPE_BYTES

    @cached_property
    def value(self) -> int:
        """Largest value. A published change has it beside a percent-encoded key, and a page beside two keys."""
        in_batch = self.batch - knobs.KEY_BYTES_MAX - OPERATION_BYTES - ENVELOPE_BYTES
        return min(in_batch, self.message - 3 * knobs.KEY_BYTES_MAX)

    @cached_property
    def operations(self) -> int:
        """Maximum number of operations in one message. Their results must fit into one reply."""
        return min(knobs.OPS_MAX, self.entry // RESULT_BYTES)

    @cached_property
    def page(self) -> int:
        """Largest total size of the items in a page. It is half a message because JSON may double the size."""
        return self.entry // 2


def operation_bytes(key: bytes, value: bytes | None) -> int:
    """Return an upper bound of an operation's size in a batch."""
    return len(key) + len(value or b"") + OPERATION_BYTES
