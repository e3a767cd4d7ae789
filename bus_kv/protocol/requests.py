"""The verbs of docs/reference/requests.md: parsing a body into a typed request, and formatting a result.

A msgspec struct declares the fields, types and limits of each verb. The parsers add the rules that span fields.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias, TypeVar

from msgspec import UNSET, Meta, Struct, UnsetType, ValidationError, convert, structs

from bus_kv import knobs
from bus_kv.errors import KeyspaceUnknown, KeyTooLarge, MalformedRequest, ShardUnknown, UnknownVerb
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, BatchReply, Sizes
from bus_kv.protocol.ranges import HASH_BYTES, position_of
from bus_kv.protocol.watch import ChangesRequest
from bus_kv.subjects import is_id

if TYPE_CHECKING:
    from collections.abc import Sequence

RequestId: TypeAlias = tuple[str, int]
"""(client, number)."""
KeyRange: TypeAlias = tuple[bytes, bytes | None]
"""[start, end)"""

_REQUEST_ID = re.compile(r"(?P<client>.{1,64}):(?P<number>[0-9]{1,20})\Z", re.DOTALL)


@dataclass(slots=True)
class DataRequest:
    """A single operation, batch, txn or cancel. Its batch has no identity yet."""

    verb: str
    keyspace: str
    consistency: str | None
    request_id: RequestId | None
    batch: Batch
    reads: int = 0
    """Number of leading operations that only check a transaction's reads."""
    keyspaces: Sequence[str] = ()
    """Keyspace of each operation, if a transaction spans several."""
    piece: tuple[int, int] | None = None
    """(number, count) if this is one piece of a transaction that is larger than a message."""


@dataclass(slots=True)
class ScanRequest:
    """A scan of [start, end). An `end` of None is the end of the keyspace.

    The bounds are keys at first, positions after `locate`, and tokens inside a replica.
    """

    keyspace: str
    consistency: str | None
    start: bytes = b""
    end: bytes | None = None
    limit: int = knobs.SCAN_LIMIT_DEFAULT
    reverse: bool = False
    keys_only: bool = False
    count_only: bool = False
    erase: RequestId | None = None
    """Request id of a `delete_prefix`, which deletes the keys found. ("", 0): the gateway assigns an id."""
    keys: KeyRange | None = None
    """Filter on the keys in a hash keyspace, where positions are not in key order."""
    cursor: tuple[str, bytes] | None = None
    """The decoded cursor, (kind, position or key), until `locate` applies it."""
    export: tuple[b.Version, b.Version] | None = None
    """Read the records with versions in (after, until] as Arrow, in that order. The bounds are positions at once."""
    verb: str = field(default="scan", init=False)

    def to_wire(self) -> dict[str, Any]:
        fields = {
            "start": self.start,
            "end": self.end,
            "limit": self.limit,
            "reverse": self.reverse,
            "keys_only": self.keys_only,
            "count_only": self.count_only,
            "erase": self.erase and [*self.erase],
            "keys": self.keys and dict(zip(("start", "end"), self.keys, strict=True)),
            "consistency": self.consistency,
        }
        return fields | {"export": self.export} if self.export else fields


@dataclass(slots=True)
class ImportRequest:
    """A chunk of a restore (imports.py). It goes to the group of `start`, the position of its first row."""

    keyspace: str
    start: bytes
    rows: bytes
    consistency: str | None = "quorum"
    prefix: bytes = b""
    """The prefix of the keyspace, inside a replica."""
    verb: str = field(default="import", init=False)

    def to_wire(self) -> bytes:
        return self.rows


@dataclass(slots=True)
class HistoryRequest:
    """A query for the versions of a key older than `before`, newest first."""

    keyspace: str
    key: bytes
    limit: int = knobs.SCAN_LIMIT_DEFAULT
    before: b.Version | None = None
    consistency: str | None = None
    verb: str = field(default="history", init=False)

    def to_wire(self) -> dict[str, Any]:
        return {"key": self.key, "limit": self.limit, "before": self.before}


@dataclass(slots=True)
class ReceiptRequest:
    """A query for the status of the write with this version: see `ReplicatedLog.write_status`."""

    keyspace: str
    shard: str
    version: b.Version
    consistency: str | None = None
    verb: str = field(default="receipt", init=False)

    def to_wire(self) -> list[int]:
        return [*self.version]


@dataclass(slots=True)
class SqlRequest:
    query: str
    keyspace: str | None = None
    """The only keyspace that the query sees; None for all."""
    cursor: str = ""
    """Set if the request continues a result. The query is then ignored."""
    is_arrow: bool = False
    verb: str = field(default="sql", init=False)


@dataclass(slots=True)
class InfoRequest:
    """health, stats, map or samples."""

    verb: str
    cached: bool = False
    """Whether `map` returns the node's cached map, for use while the map's store is unreachable."""
    since_s: int = 0
    """The start of the oldest sample that `samples` returns, in seconds since the Unix epoch."""


SLICE_NUMBERS = range(10**18, 4 * 10**18)
"""The numbers of replies that are larger than a message. Release 0.2.0 has small ones, which a client could guess."""


@dataclass(slots=True)
class SliceRequest:
    """A request for the bytes from `start` on of a reply of `size` bytes, which `node` keeps under `number`."""

    node: str
    number: int
    start: int
    size: int
    verb: str = field(default="slice", init=False)

    @property
    def name(self) -> str:
        return f"{self.node}.{self.number}.{self.start}.{self.size}"


PageRequest: TypeAlias = ScanRequest | HistoryRequest
ShardRequest: TypeAlias = PageRequest | ReceiptRequest | ImportRequest
"""Requests that a gateway forwards without batching."""
Request: TypeAlias = DataRequest | ShardRequest | ChangesRequest | SqlRequest | InfoRequest | SliceRequest


# ---- the fields of each verb ----
# A default outside its field's limits, such as `ttl_ms = 0`, means that the field was omitted.

_Key = Annotated[bytes, Meta(min_length=1, max_length=knobs.KEY_BYTES_MAX)]
_Text = Annotated[str, Meta(min_length=1)]
TtlMs = Annotated[int, Meta(gt=0, le=knobs.TTL_MS_MAX)]
_Limit = Annotated[int, Meta(gt=0, le=knobs.SCAN_LIMIT_MAX)]
_Number = Annotated[int, Meta(ge=0, le=2**63 - 1)]
VersionField = tuple[_Number, _Number]
Amount = int | Annotated[str, Meta(pattern=r"^-?[0-9]+\Z")]
"""May be text, because CBOR without tags and many languages have no integers above 64 bits."""


class _Common(Struct):
    keyspace: _Text = "default"
    consistency: Annotated[str, Meta(pattern=r"^(one|quorum|all)\Z")] = ""
    request_id: _Text = ""


class _Fields(Struct, forbid_unknown_fields=True):
    pass


class _Keyed(_Fields):
    key: _Key


class _Write(_Keyed, kw_only=True):
    if_version: VersionField | UnsetType | None = UNSET


class _Put(_Write):
    value: bytes
    ttl_ms: TtlMs = 0
    if_absent: bool = False


class _Touch(_Write):
    ttl_ms: TtlMs | None


class _Incr(_Write):
    by: Amount = 1
    ttl_ms: TtlMs = 0


class _Batch(_Fields):
    ops: list[Any]
    atomic: bool = False


class _DeletePrefix(_Fields):
    prefix: bytes


class _Txn(_Fields):
    reads: list[Any] = []
    ops: list[Any] = []
    piece: tuple[int, int] | UnsetType = UNSET


class _Read(_Keyed):
    version: VersionField | None


class _Cancel(_Keyed):
    index: Annotated[int, Meta(ge=0, lt=knobs.OPS_MAX)] = 0


class _Range(_Fields):
    start: bytes = b""
    end: bytes | UnsetType = UNSET

    def bounds(self) -> KeyRange:
        return self.start, None if self.end is UNSET else self.end


class _Page(_Range):
    limit: _Limit = knobs.SCAN_LIMIT_DEFAULT
    reverse: bool = False
    keys_only: bool = False
    count_only: bool = False
    export: tuple[VersionField, VersionField] | None = None

    def request(self, keyspace: str, consistency: str | None) -> ScanRequest:
        start, end = self.bounds()
        if self.export:
            return ScanRequest(keyspace, "quorum", start, end, export=self.export)
        flags = self.reverse, self.keys_only, self.count_only
        return ScanRequest(keyspace, consistency, start, end, self.limit, *flags)


class _Scan(_Page):
    prefix: bytes = b""
    cursor: str | None = None


class _ShardScan(_Page):
    consistency: str | None = None
    erase: list[Any] | None = None
    keys: Any = None


class _History(_Keyed):
    limit: _Limit = knobs.SCAN_LIMIT_DEFAULT
    cursor: Annotated[str, Meta(pattern=r"^\d+\.\d+\Z", max_length=39)] | None = None


class _ShardHistory(_Keyed):
    limit: _Limit = knobs.SCAN_LIMIT_DEFAULT
    before: VersionField | None = None


class _Changes(_Fields):
    prefix: bytes = b""
    key: bytes | UnsetType = UNSET
    cursor: _Text | None = None
    values: bool = False
    wait_ms: Annotated[int, Meta(ge=0, le=knobs.WAIT_MS_MAX)] = 0
    limit: _Limit = knobs.SCAN_LIMIT_DEFAULT
    keys_only: bool = False
    details: bool = False

    def request(self, keyspace: str) -> ChangesRequest:
        if self.prefix or self.key is not UNSET:
            b.check_keys([self.prefix if self.key is UNSET else self.key])
        if self.key and self.prefix:
            raise MalformedRequest("changes has both key and prefix; keep one")
        keys = (self.key, self.key + b"\0") if self.key else (self.prefix, prefix_end(self.prefix))
        values = self.values and self.cursor is None
        flags = self.keys_only, self.details
        return ChangesRequest(keyspace, keys, self.cursor, values, self.wait_ms, self.limit, *flags)


class _Import(_Fields):
    start: bytes
    rows: bytes


class _Receipt(_Fields):
    shard: _Text
    version: VersionField

    def request(self, keyspace: str, consistency: str | None) -> ReceiptRequest:
        if not is_id(self.shard):
            raise ShardUnknown(f"there is no shard {self.shard!r}")
        # The keyspace's default does not apply: at ONE a single replica would speak for all.
        return ReceiptRequest(keyspace, self.shard, self.version, consistency or "quorum")


class _Sql(_Fields):
    query: _Text = ""
    cursor: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{1,64}\.[0-9a-f]{32}\.[0-9]{1,9}\Z")] | None = None
    format: Annotated[str, Meta(pattern=r"^(rows|arrow)\Z")] = "rows"


class _Slice(_Fields):
    slice: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{1,64}\.[1-3][0-9]{18}(\.[0-9]{1,10}){2}\Z")]


class _Samples(_Fields):
    since_s: _Number = 0


class _Map(_Fields):
    cached: bool = False


_OPERATIONS: dict[str, type[_Keyed]] = {"get": _Keyed, "put": _Put, "delete": _Write, "touch": _Touch, "incr": _Incr}
OPERATIONS = tuple(_OPERATIONS)
"""Operations that a batch may contain. Each is also a verb."""
ROUTED = (*OPERATIONS, "batch", "txn", "cancel", "scan", "history", "receipt", "import")
"""Verbs that a gateway forwards to a group."""
VERBS = (*ROUTED, "changes", "sql", "health", "stats", "map", "samples")
VERBS_THAT_WRITE = (*[verb for verb in OPERATIONS if verb != "get"], "batch", "txn", "cancel", "import")
"""A read-only user may send every verb that is not listed here."""

_EXPECTED = {
    **dict.fromkeys(["key", "value", "start", "end", "prefix"], "text or bytes"),
    **dict.fromkeys(["keyspace", "shard", "query"], "non-empty text"),
    **dict.fromkeys(["version", "if_version", "before"], "[epoch, seq], two whole numbers"),
    **dict.fromkeys(["if_absent", "atomic", "reverse", "keys_only"], "true or false"),
    **dict.fromkeys(["values", "details"], "true or false"),
    "wait_ms": f"a whole number of milliseconds from 0 to {knobs.WAIT_MS_MAX}",
    "since_s": "a whole number of seconds since 1970",
    "consistency": "one, quorum or all",
    "request_id": "'<client>:<number>', a name of 1 to 64 characters and an unsigned 64-bit number",
    "ttl_ms": f"a whole number of milliseconds from 1 to {knobs.TTL_MS_MAX}",
    "limit": f"a whole number from 1 to {knobs.SCAN_LIMIT_MAX}",
    "index": f"the index of an operation in its batch, below {knobs.OPS_MAX}",
    "piece": f"[number, count], with 1 <= number <= count <= {knobs.TXN_PIECES_MAX}",
    "format": "rows or arrow",
    "by": "a decimal integer",
    "cursor": "the cursor of the previous page",
    "slice": "the slice of the previous reply",
}
"""Descriptions for error messages, where msgspec's own would not help a user."""

Shape = TypeVar("Shape", bound=Struct)


def _read(fields: Any, shape: type[Shape], what: str) -> Shape:
    """Convert a map to its struct. Raises MalformedRequest, which names the field and `what`, or KeyTooLarge."""
    try:
        return convert(fields, shape, builtin_types=(bytes,))
    except ValidationError as error:
        problem, _, path = str(error).partition(" - at `$.")
    if type(fields) is not dict or not all(type(name) is str for name in fields):
        raise MalformedRequest(f"{what} must be a map with text field names")
    if issubclass(shape, _Keyed) and type(fields.get("key")) is bytes:
        b.check_keys([fields["key"]])
    unknown = [name for name in fields if name not in shape.__struct_fields__]
    if unknown and issubclass(shape, _Fields):
        raise MalformedRequest(f"{what} has no field {unknown[0]!r}")
    if missing := re.search(r"missing required field `(\w+)`", problem):
        article = "" if missing[1] in ("ops", "ttl_ms") else "a "
        raise MalformedRequest(f"{what} needs {article}{missing[1]}")
    name = re.split(r"\W", path)[0]
    advice = f"must be {_EXPECTED[name]}" if name in _EXPECTED else f"is invalid: {problem}"
    raise MalformedRequest(f"{name} of {what} {advice}")


def _without(fields: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if name not in names}


# ---- requests to any node ----


def parse_request(verb: str, body: dict[str, Any], sizes: Sizes) -> Request:
    """Parse the body of `bkv.<verb>`. Raises a RequestError."""
    if verb not in VERBS:
        raise UnknownVerb(f"there is no verb {verb!r}; the verbs are {', '.join(VERBS)}")
    keyspace, consistency, request_id = parse_common(body, verb)
    fields = _without(body, *_Common.__struct_fields__)
    if "slice" in fields:
        node, *numbers = _read(fields, _Slice, "this request").slice.split(".")
        return SliceRequest(node, *map(int, numbers))
    match verb:
        case "scan":
            return _scan(_read(fields, _Scan, verb), keyspace, consistency)
        case "history":
            history = _read(fields, _History, verb)
            cursor = history.cursor
            before = b.as_version([*map(int, cursor.split("."))]) if cursor else None
            return HistoryRequest(keyspace, history.key, history.limit, before, consistency)
        case "receipt":
            return _read(fields, _Receipt, verb).request(keyspace, consistency)
        case "import":
            return ImportRequest(keyspace, **structs.asdict(_read(fields, _Import, verb)))
        case "changes":
            return _read(fields, _Changes, verb).request(keyspace)
        case "sql":
            return _sql(_read(fields, _Sql, verb), body.get("keyspace"))
        case "health" | "stats" | "map" | "samples":
            shape = {"map": _Map, "samples": _Samples}.get(verb, _Fields)
            return InfoRequest(verb, **structs.asdict(_read(fields, shape, verb)))

    request = DataRequest(verb, keyspace, consistency, request_id, Batch(b"", []))
    if verb in _OPERATIONS:
        _add_operation(request.batch, verb, fields, verb)
    elif verb == "batch":
        batch = _read(fields, _Batch, verb)
        if any(type(op) is dict and op.get("op") == "delete_prefix" for op in batch.ops):
            return _delete_prefix(batch.ops, request)
        request.batch = parse_operations(batch.ops)
        request.batch.atomic = batch.atomic
    elif verb == "txn":
        _add_txn(request, _read(fields, _Txn, verb))
    else:
        request.batch = _cancel(fields, request_id)
    b.check_values([value for value in request.batch.values if value is not None], sizes.value)
    if len(request.batch) > sizes.operations:
        raise MalformedRequest(f"ops may have at most {sizes.operations} operations")
    return request


def _sql(sql: _Sql, keyspace: str | None) -> SqlRequest:
    if not (sql.query or sql.cursor):
        raise MalformedRequest("sql needs a query")
    return SqlRequest(sql.query, keyspace, sql.cursor or "", sql.format == "arrow")


def parse_common(body: dict[str, Any], what: str) -> tuple[str, str | None, RequestId | None]:
    """Return (keyspace, consistency, request_id), ignoring other fields. Raises MalformedRequest, KeyspaceUnknown."""
    common = _read(body, _Common, what)
    if not is_id(common.keyspace):
        raise KeyspaceUnknown(f"there is no keyspace {common.keyspace!r}")
    request_id = parse_request_id(common.request_id) if common.request_id else None
    return common.keyspace, common.consistency or None, request_id


def parse_request_id(text: Any) -> RequestId:
    match = _REQUEST_ID.match(text) if type(text) is str else None
    if match is None or int(match["number"]) > knobs.NUMBER_MAX:
        raise MalformedRequest(f"request_id must be {_EXPECTED['request_id']}")
    return match["client"], int(match["number"])


def parse_operations(operations: Any) -> Batch:
    """Parse the field `ops` into a batch without an identity. Raises MalformedRequest, KeyTooLarge."""
    if type(operations) is not list or not 0 < len(operations) <= knobs.OPS_MAX:
        raise MalformedRequest(f"ops must be a list of 1 to {knobs.OPS_MAX} operations")
    batch = Batch(b"", [])
    for i, operation in enumerate(operations):
        what = f"operation {i}"
        if type(operation) is not dict or operation.get("op") not in OPERATIONS:
            raise MalformedRequest(f"{what} must be a map with an op: {', '.join(OPERATIONS)}")
        try:
            _add_operation(batch, operation["op"], _without(operation, "op"), what)
        except KeyTooLarge as error:
            raise KeyTooLarge(f"{what}: {error.message}") from None
    return batch


def _add_operation(batch: Batch, verb: str, fields: dict[str, Any], what: str) -> None:
    operation = _read(fields, _OPERATIONS[verb], what)
    i, value = len(batch.keys), None
    if isinstance(operation, _Write) and operation.if_version is not UNSET:
        batch.conditions[i] = operation.if_version
    if isinstance(operation, _Put):
        value = operation.value
        if operation.if_absent:
            if i in batch.conditions:
                raise MalformedRequest(f"{what} has both if_absent and if_version; keep one")
            batch.conditions[i] = None
    elif isinstance(operation, _Incr):
        value = str(operation.by).encode()
    if ttl_ms := fields.get("ttl_ms"):
        batch.ttls_ms[i] = ttl_ms
    batch.kinds += b.KINDS[verb].to_bytes()
    batch.keys.append(operation.key)
    batch.values.append(value)


def _cancel(fields: dict[str, Any], request_id: RequestId | None) -> Batch:
    """Return the ABORT that uses up the identity of the cancelled request."""
    if request_id is None:
        raise MalformedRequest("cancel needs the request_id of the request to cancel")
    cancel = _read(fields, _Cancel, "cancel")
    return Batch(bytes([b.ABORT]), [cancel.key], indexes=[cancel.index])


def _delete_prefix(operations: list[Any], request: DataRequest) -> ScanRequest:
    if len(operations) > 1:
        raise MalformedRequest("delete_prefix must be the only operation of its batch")
    prefix = _read(_without(operations[0], "op"), _DeletePrefix, "delete_prefix").prefix
    if not prefix:
        raise MalformedRequest("delete_prefix needs a prefix")
    b.check_keys([prefix])
    return ScanRequest(
        request.keyspace,
        request.consistency,
        prefix,
        prefix_end(prefix),
        knobs.DELETE_PREFIX_KEYS_MAX,
        keys_only=True,
        erase=request.request_id or ("", 0),
    )


def _add_txn(request: DataRequest, txn: _Txn) -> None:
    """Fill in a transaction: an atomic batch that starts with one CHECK for each read."""
    if txn.piece is not UNSET:
        if not 0 < txn.piece[0] <= txn.piece[1] <= knobs.TXN_PIECES_MAX:
            raise MalformedRequest(f"piece must be {_EXPECTED['piece']}")
        if request.request_id is None:
            raise MalformedRequest("a transaction in pieces needs a request_id")
        request.piece = txn.piece
    items = [*txn.reads, *txn.ops]
    if not 0 < len(items) <= knobs.OPS_MAX:
        raise MalformedRequest(f"txn needs 1 to {knobs.OPS_MAX} reads and ops")
    keyspaces = [item.pop("keyspace", request.keyspace) for item in items if type(item) is dict]
    if not all(type(name) is str and is_id(name) for name in keyspaces):
        raise MalformedRequest("keyspace of a read or an operation must be the name of a keyspace")
    operations = parse_operations(txn.ops) if txn.ops else Batch(b"", [])
    reads = [_read(read, _Read, f"read {i}") for i, read in enumerate(txn.reads)]
    checks = Batch(bytes([b.CHECK]) * len(reads), [read.key for read in reads])
    checks.conditions = {i: read.version for i, read in enumerate(reads)}
    request.batch, request.reads = b.joined(checks, operations), len(reads)
    if len({*keyspaces}) == 1:
        request.keyspace = keyspaces[0]
    else:
        request.keyspaces = keyspaces


class CheckedTxn(dict[str, Any]):
    """The body of a `txn` of puts and deletes whose arguments the Python client has already validated. The client
    skips `parse_request` for it, which would be a large share of its CPU time per transaction. Versions are tuples."""

    def request(self) -> DataRequest:
        """Return the same request as `parse_request`, without the request_id."""
        keyspace, reads = self["keyspace"], self["reads"]
        kinds, keyspaces, keys, values, conditions, ttls_ms = bytearray(), [], [], [], {}, {}
        for i, item in enumerate(reads + self["ops"]):
            kinds.append(b.KINDS[item.get("op", "check")])
            keyspaces.append(item.get("keyspace", keyspace))
            keys.append(item["key"])
            values.append(item.get("value"))
            if "version" in item:
                conditions[i] = item["version"]
            elif "if_version" in item:
                conditions[i] = item["if_version"]
            if "ttl_ms" in item:
                ttls_ms[i] = item["ttl_ms"]
        batch = Batch(bytes(kinds), keys, values, conditions=conditions, ttls_ms=ttls_ms, atomic=True)
        if len({*keyspaces}) == 1:
            return DataRequest("txn", keyspaces[0], None, None, batch, len(reads))
        return DataRequest("txn", keyspace, None, None, batch, len(reads), keyspaces)


# ---- scans and their cursors ----

_FORWARD, _REVERSE, _AT_KEY = "f", "r", "k"
"""The first character of a cursor. A position follows in hex, or a key after `_AT_KEY`."""


def _scan(scan: _Scan, keyspace: str, consistency: str | None) -> ScanRequest:
    request = scan.request(keyspace, consistency)
    if scan.export and scan != _Scan(start=scan.start, end=scan.end, export=scan.export):
        raise MalformedRequest("a scan with export takes only start and end")
    if scan.prefix:
        request.start = max(request.start, scan.prefix)
        request.end = _lower_end(request.end, prefix_end(scan.prefix))
    if scan.cursor is not None:
        try:
            kind, position = scan.cursor[:1], bytes.fromhex(scan.cursor[1:])
        except ValueError:
            kind, position = "", b""
        if kind not in (_AT_KEY, _REVERSE if scan.reverse else _FORWARD):
            raise MalformedRequest("cursor must come from a scan with the same fields")
        request.cursor = kind, position
    return request


def locate(request: ScanRequest, policy: str) -> None:
    """Convert the request's bounds to positions under this keyspace policy, and apply its cursor."""
    if policy == "hash" and not request.export:
        if request.start or request.end is not None:
            request.keys = request.start, request.end
        request.start, request.end = b"", None
    if request.cursor is None:
        return
    (kind, position), request.cursor = request.cursor, None
    if kind == _AT_KEY:
        position = position_of(policy, position) + (b"\0" if request.reverse else b"")
    if request.reverse:
        request.end = _lower_end(request.end, position)
    else:
        request.start = max(request.start, position)


def _lower_end(*ends: bytes | None) -> bytes | None:
    return min((end for end in ends if end is not None), default=None)


def prefix_end(prefix: bytes) -> bytes | None:
    """Return the first key after all keys with this prefix, or None if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None


def make_cursor(request: ScanRequest, position: bytes) -> str:
    """Return the cursor of the page that starts at `position`, or in reverse ends just before it."""
    return (_REVERSE if request.reverse else _FORWARD) + position.hex()


def cursor_at(key: bytes) -> str:
    """Return a cursor that resumes at this key, in either direction and under either policy."""
    return _AT_KEY + key.hex()


# ---- requests to one group ----


def parse_shard_scan(body: Any) -> ScanRequest:
    """Parse the field `scan` of a shard request."""
    scan = _read(_without_nulls(body), _ShardScan, "scan")
    request = scan.request("default", scan.consistency)
    if scan.keys is not None:
        request.keys = _read(_without_nulls(scan.keys), _Range, "keys").bounds()
    if scan.erase is not None:
        request.erase = parse_request_id(":".join(map(str, scan.erase)))
        prefix = request.start + (request.keys[0] if request.keys else b"")
        if request.count_only or request.export or len(prefix) > knobs.KEY_BYTES_MAX + HASH_BYTES:
            raise MalformedRequest("erase takes a start that is a key, and no count_only or export")
        request.limit = min(request.limit, knobs.DELETE_PREFIX_KEYS_MAX)
    return request


def parse_shard_history(body: Any) -> HistoryRequest:
    """Parse the field `history` of a shard request."""
    history = _read(_without_nulls(body), _ShardHistory, "history")
    return HistoryRequest("default", history.key, history.limit, history.before)


def parse_shard_receipt(shard: str, version: Any) -> ReceiptRequest:
    """Parse the field `receipt` of a shard request."""
    return ReceiptRequest("default", shard, b.as_version(version))


def _without_nulls(body: Any) -> Any:
    return {k: v for k, v in body.items() if v is not None} if type(body) is dict else body


# ---- results ----


def result_of(batch: Batch, reply: BatchReply, i: int, shard: str, node: str) -> dict[str, Any]:
    """Return the result of operation `i` as docs/reference/requests.md describes it, or its failure body."""
    if i in reply.failures:
        return reply.failures[i]
    outcome, version = reply.outcomes[i], reply.version(i)
    value = reply.values[i] if reply.values else None
    if batch.kinds[i] == b.GET_VERSION:
        return {"found": outcome == b.FOUND, "version": version and [*version], "shard": shard}
    result: dict[str, Any]
    if batch.kinds[i] != b.GET:
        result = {} if value is None else {"value": value}
        # A write of a transaction over several groups may have no version yet.
        if version is not None or outcome not in b.APPLIED:
            result["version"] = version and [*version]
        result["shard"], result["consistency"] = shard, batch.consistency
        result["found"] = outcome in (b.REPLACED, b.DELETED)
        return result
    result = {"key": batch.keys[i], "found": outcome == b.FOUND}
    if outcome == b.FOUND:
        # A transaction that reads its own write gets no version.
        result |= {"value": value} | ({"version": [*version]} if version else {})
        if i in reply.expires_at:
            result["expires_at"] = reply.expires_at[i]
    result |= {"shard": shard, "node": node, "consistency": batch.consistency}
    if reply.read is not None:
        result["read"] = dict(zip(("epoch", "seq", "age_ms"), reply.read, strict=True))
    return result


def within(request: ScanRequest, start: bytes, end: bytes | None) -> tuple[ScanRequest, bytes | None]:
    """Clip a scan to [start, end). Also return the position at which it continues, or None."""
    ends = [bound for bound in (request.end, end) if bound is not None]
    clipped = replace(request, start=max(request.start, start), end=min(ends, default=None))
    if request.reverse:
        return clipped, clipped.start if clipped.start != request.start else None
    return clipped, clipped.end if clipped.end != request.end else None
