"""The verbs of docs/reference/requests.md. The table `VERBS` describes each, and `parse_request` reads a body.

A struct declares the fields of a verb, with their types and limits. Its method `request` adds the rules that span
fields, and returns a request of requests.py. The verbs with one key have their fields in operations.py.
"""

from __future__ import annotations

import re
from typing import Annotated, Any, Literal, NamedTuple, TypeVar

from msgspec import UNSET, Meta, Struct, UnsetType, ValidationError, convert

from bus_kv import knobs
from bus_kv.errors import KeyspaceUnknown, KeyTooLarge, MalformedRequest, ShardUnknown, UnknownVerb
from bus_kv.protocol import batch as b
from bus_kv.protocol import requests as r
from bus_kv.protocol.batch import Batch, Sizes
from bus_kv.protocol.codec import Codec, decode_body
from bus_kv.protocol.keys import ALL_KEYS, KeySet, lower_end, parse_patterns, prefix_end
from bus_kv.protocol.operations import (
    KEY_VERBS,
    KeyArguments,
    NumberField,
    OperationKind,
    VersionField,
    kind_and_operand,
)
from bus_kv.protocol.ranges import HASH_BYTES
from bus_kv.protocol.sql import parse_parameters
from bus_kv.protocol.watch import ChangesRequest
from bus_kv.subjects import is_id

_REQUEST_ID = re.compile(r"(?P<client>.{1,64}):(?P<number>[0-9]{1,20})\Z", re.DOTALL)

# ---- the fields of each verb ----
# A default outside its field's limits, such as `keyspace = ""`, means that the field was omitted.

_Text = Annotated[str, Meta(min_length=1)]
_Limit = Annotated[int, Meta(gt=0, le=knobs.SCAN_LIMIT_MAX)]


class CommonFields(Struct):
    """The fields that every verb accepts."""

    keyspace: _Text = ""
    consistency: Annotated[str, Meta(pattern=r"^(one|quorum|all)\Z")] = ""
    request_id: _Text = ""


class Head(Struct, gc=False):
    """A verb with its parsed `CommonFields`."""

    verb: str
    keyspace: str
    consistency: str | None
    request_id: r.RequestId | None
    names_keyspace: bool

    def with_batch(self, batch: Batch) -> r.DataRequest:
        return r.DataRequest(self.verb, self.keyspace, self.consistency, self.request_id, batch)


class Fields(Struct, forbid_unknown_fields=True):
    """The other fields of a body. `health` and `stats` have none."""

    def request(self, head: Head) -> r.Request:
        """Return the parsed request. Raises a RequestError."""
        return r.InfoRequest(head.verb)


class BatchFields(Fields):
    ops: list[Any]
    atomic: bool = False

    def request(self, head: Head) -> r.Request:
        names = [op.get("op") for op in self.ops if type(op) is dict]
        for name, shape in (("delete_prefix", DeletePrefixFields), ("clear", ClearFields)):
            if name in names:
                if len(self.ops) > 1:
                    raise MalformedRequest(f"{name} must be the only operation of its batch")
                return _read(_without(self.ops[0], "op"), shape, name).request(head)
        batch = parse_operations(self.ops)
        batch.atomic = self.atomic
        return head.with_batch(batch)


class DeletionFields(Fields, kw_only=True):
    cursor: (
        Annotated[str, Meta(pattern=r"^f[0-9a-f]*\Z", max_length=2 * (knobs.KEY_BYTES_MAX + HASH_BYTES) + 1)] | None
    ) = None

    def deletion(self, head: Head, prefix: bytes) -> r.Request:
        cursor = None if self.cursor is None else r.parse_cursor(self.cursor, reverse=False)
        bounds = prefix, prefix_end(prefix)
        return r.DeletePrefixRequest(
            head.keyspace, head.consistency, *bounds, request_id=head.request_id, cursor=cursor
        )


class DeletePrefixFields(DeletionFields):
    prefix: bytes

    def request(self, head: Head) -> r.Request:
        if not self.prefix:
            raise MalformedRequest("delete_prefix needs a prefix; to delete all keys of a keyspace, use clear")
        b.check_keys([self.prefix])
        return self.deletion(head, self.prefix)


class ClearFields(DeletionFields):
    confirm: str
    """The name of the keyspace again, so that a request that forgets its keyspace does not clear the default one."""

    def request(self, head: Head) -> r.Request:
        if self.confirm != head.keyspace:
            raise MalformedRequest(f"this would clear keyspace {head.keyspace}, but confirm is {self.confirm!r}")
        return self.deletion(head, b"")


class TxnFields(Fields):
    reads: list[Any] = []
    ops: list[Any] = []
    piece: tuple[int, int] | UnsetType = UNSET

    def request(self, head: Head) -> r.Request:
        """Return an atomic batch that starts with one CHECK for each read."""
        if self.piece is not UNSET:
            if not 0 < self.piece[0] <= self.piece[1] <= knobs.TXN_PIECES_MAX:
                raise MalformedRequest(f"piece must be {_EXPECTED['piece']}")
            if head.request_id is None:
                raise MalformedRequest("a transaction in pieces needs a request_id")
        items = [*self.reads, *self.ops]
        if not 0 < len(items) <= knobs.OPS_MAX:
            raise MalformedRequest(f"txn needs 1 to {knobs.OPS_MAX} reads and ops")
        keyspaces = [item.pop("keyspace", head.keyspace) for item in items if type(item) is dict]
        if not all(type(name) is str and is_id(name) for name in keyspaces):
            raise MalformedRequest("keyspace of a read or an operation must be the name of a keyspace")
        operations = parse_operations(self.ops) if self.ops else Batch(b"", [])
        reads = [_read(read, ReadFields, f"read {i}") for i, read in enumerate(self.reads)]
        checks = Batch(bytes([b.CHECK]) * len(reads), [read.key for read in reads])
        checks.conditions = {i: read.version for i, read in enumerate(reads)}
        request = head.with_batch(b.joined(checks, operations))
        request.reads, request.piece = len(reads), self.piece or None
        return request.in_keyspaces(keyspaces)


class ReadFields(KeyArguments):
    version: VersionField | None


class CancelFields(KeyArguments, Fields):
    index: Annotated[int, Meta(ge=0, lt=knobs.OPS_MAX)] = 0

    def request(self, head: Head) -> r.Request:
        """Return the ABORT that uses up the identity of the cancelled request."""
        return head.with_batch(Batch(bytes([b.ABORT]), [self.key], indexes=[self.index]))


class RangeFields(Fields):
    start: bytes = b""
    end: bytes | UnsetType = UNSET

    def bounds(self) -> tuple[bytes, bytes | None]:
        return self.start, None if self.end is UNSET else self.end


class PageFields(RangeFields):
    limit: _Limit = knobs.SCAN_LIMIT_DEFAULT
    reverse: bool = False
    keys_only: bool = False
    count_only: bool = False
    export: tuple[VersionField, VersionField] | None = None
    refreshed: tuple[VersionField, VersionField] | None = None

    def scan(self, keyspace: str, consistency: str | None, keys: KeySet | None = None) -> r.AnyRangeRequest:
        start, end = self.bounds()
        if self.export:
            return r.ExportRequest(keyspace, "quorum", start, end, versions=self.export)
        if self.refreshed:
            return r.RefreshedRequest(keyspace, "quorum", start, end, limit=self.limit, versions=self.refreshed)
        flags = self.reverse, self.keys_only, self.count_only
        return r.ScanRequest(keyspace, consistency, start, end, self.limit, *flags, keys)


class ScanFields(PageFields):
    prefix: bytes = b""
    match: object = None
    cursor: str | None = None

    def request(self, head: Head) -> r.Request:
        patterns = parse_patterns(self.match)
        request = self.scan(head.keyspace, head.consistency, KeySet.of(patterns=patterns) if patterns else None)
        if self.export and self != ScanFields(start=self.start, end=self.end, export=self.export):
            raise MalformedRequest("a scan with export takes only start and end")
        if self.refreshed and (self.prefix or patterns or self.reverse or self.count_only):
            raise MalformedRequest("a scan with refreshed takes only start, end, limit and cursor")
        if self.prefix:
            request.start = max(request.start, self.prefix)
            request.end = lower_end(request.end, prefix_end(self.prefix))
        if self.cursor is not None and isinstance(request, r.ScanRequest | r.RefreshedRequest):
            request.cursor = r.parse_cursor(self.cursor, self.reverse)
        return request


class HistoryFields(KeyArguments, Fields):
    limit: _Limit = knobs.SCAN_LIMIT_DEFAULT
    cursor: Annotated[str, Meta(pattern=r"^\d+\.\d+\Z", max_length=39)] | None = None

    def request(self, head: Head) -> r.Request:
        before = b.as_version([*map(int, self.cursor.split("."))]) if self.cursor else None
        return r.HistoryRequest(head.keyspace, self.key, self.limit, before, head.consistency)


class ChangesFields(Fields):
    prefix: bytes = b""
    key: bytes | UnsetType = UNSET
    match: object = None
    cursor: _Text | None = None
    values: bool = False
    wait_ms: Annotated[int, Meta(ge=0, le=knobs.WAIT_MS_MAX)] = 0
    limit: _Limit = knobs.SCAN_LIMIT_DEFAULT
    keys_only: bool = False
    details: bool = False

    def request(self, head: Head) -> r.Request:
        if self.prefix or self.key is not UNSET:
            b.check_keys([self.prefix if self.key is UNSET else self.key])
        if self.key and self.prefix:
            raise MalformedRequest("changes has both key and prefix; keep one")
        if self.match is not None and (self.key or self.prefix):
            raise MalformedRequest(f"changes has both match and {'key' if self.key else 'prefix'}; keep one")
        start, end = (self.key, self.key + b"\0") if self.key else (self.prefix, prefix_end(self.prefix))
        keys = KeySet.of(start, end, parse_patterns(self.match))
        values = self.values and self.cursor is None
        flags = self.keys_only, self.details
        return ChangesRequest(head.keyspace, keys, self.cursor, values, self.wait_ms, self.limit, *flags)


class ImportFields(Fields):
    start: bytes
    rows: bytes

    def request(self, head: Head) -> r.Request:
        return r.ImportRequest(head.keyspace, self.start, self.rows)


class ReceiptFields(Fields):
    shard: _Text
    version: VersionField

    def request(self, head: Head) -> r.Request:
        if not is_id(self.shard):
            raise ShardUnknown(f"there is no shard {self.shard!r}")
        # The keyspace's default does not apply: at ONE a single replica would speak for all.
        return r.ReceiptRequest(head.keyspace, self.shard, self.version, head.consistency or "quorum")


class SqlFields(Fields):
    query: _Text = ""
    cursor: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{1,64}\.[0-9a-f]{32}\.[0-9]{1,9}\Z")] | None = None
    format: Annotated[str, Meta(pattern=r"^(rows|arrow)\Z")] = "rows"
    parameters: object = []

    def request(self, head: Head) -> r.Request:
        if not (self.query or self.cursor):
            raise MalformedRequest("sql needs a query")
        keyspace = head.keyspace if head.names_keyspace else None
        parameters = parse_parameters(self.parameters)
        return r.SqlRequest(self.query, keyspace, self.cursor or "", self.format == "arrow", parameters)


class SamplesFields(Fields):
    since_s: NumberField = 0

    def request(self, head: Head) -> r.Request:
        return r.InfoRequest(head.verb, since_s=self.since_s)


class MapFields(Fields):
    cached: bool = False

    def request(self, head: Head) -> r.Request:
        return r.InfoRequest(head.verb, cached=self.cached)


class SliceFields(Fields):
    slice: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{1,64}\.[1-3][0-9]{18}(\.[0-9]{1,10}){2}\Z")]


# ---- the table ----


class Verb(NamedTuple):
    """What clients, nodes and `bus-kv permissions` need to know about a verb."""

    fields: type[Fields]
    kind: Literal["operation", "routed", "poll", "status"]
    """An operation has one key, and may also be part of a batch. A gateway forwards operations and routed verbs to a
    group. A poll may wait long at its node. A status describes the cluster, and is not traced."""
    access: Literal["read", "write", "idempotent_write"] = "read"
    """A read-only user may only read. The client gives a write a request_id, so that its retries are safe."""
    timeout: Literal["quick", "usual", "page", "sql"] = "usual"
    """How long the client waits for one attempt: see client/calls.py."""
    has_keyspace: bool = True
    """Whether the verb works on the subjects of one keyspace."""


VERBS = {
    **{name: Verb(Fields, "operation", "read" if row.effect == "read" else "write") for name, row in KEY_VERBS.items()},
    "batch": Verb(BatchFields, "routed", "write"),
    "txn": Verb(TxnFields, "routed", "write"),
    "cancel": Verb(CancelFields, "routed", "idempotent_write"),
    "scan": Verb(ScanFields, "routed", timeout="page"),
    "history": Verb(HistoryFields, "routed", timeout="page"),
    "receipt": Verb(ReceiptFields, "routed"),
    "import": Verb(ImportFields, "routed", "idempotent_write", timeout="page"),
    "changes": Verb(ChangesFields, "poll", timeout="page"),
    "sql": Verb(SqlFields, "poll", timeout="sql"),
    "health": Verb(Fields, "status", timeout="quick"),
    "stats": Verb(Fields, "status", timeout="quick"),
    "map": Verb(MapFields, "status", timeout="quick"),
    "samples": Verb(SamplesFields, "status", has_keyspace=False),
}
OTHER_VERB = Verb(Fields, "routed")
"""Stands for a verb that this release does not know. A newer node may know it."""

# ---- parsing ----


def decode_request(verb: str, body: bytes) -> tuple[Codec, dict[str, object]]:
    """Return the codec for the reply to `bkv.<verb>`, and the fields other than `json`. Raises MalformedRequest."""
    codec, fields = decode_body(body)
    if "json" in fields and verb != "sql":  # its columns have types of their own
        wants_json = fields.pop("json")
        if type(wants_json) is not bool or (wants_json and codec is Codec.CBOR):
            raise MalformedRequest(f"json of {verb} must be true or false, and needs a body in JSON")
        codec = Codec.JSON_VALUES if wants_json else codec
    return codec, fields


def parse_request(verb: str, body: dict[str, object], sizes: Sizes) -> r.Request:
    """Parse the body of `bkv.<verb>`. Raises a RequestError."""
    if verb not in VERBS:
        raise UnknownVerb(f"there is no verb {verb!r}; the verbs are {', '.join(VERBS)}")
    head, fields = parse_head(body, verb), _without(body, *CommonFields.__struct_fields__)
    if "slice" in fields:
        node, *numbers = _read(fields, SliceFields, "this request").slice.split(".")
        return r.SliceRequest(node, *map(int, numbers))
    if verb == "cancel" and head.request_id is None:
        raise MalformedRequest("cancel needs the request_id of the request to cancel")
    if verb in KEY_VERBS:
        _add_operation(batch := Batch(b"", []), KEY_VERBS[verb], fields, verb)
        request: r.Request = head.with_batch(batch)
    else:
        request = _read(fields, VERBS[verb].fields, verb).request(head)
    if isinstance(request, r.DataRequest):
        b.check_values([value for value in request.batch.values if value is not None], sizes.value)
        b.check_outside_transactions(request.batch)
        if len(request.batch) > sizes.operations:
            raise MalformedRequest(f"ops may have at most {sizes.operations} operations")
    return request


def parse_head(body: object, verb: str) -> Head:
    """Parse the common fields, and ignore the others. Raises MalformedRequest, KeyspaceUnknown."""
    common = _read(body, CommonFields, verb)
    if not is_id(keyspace := common.keyspace or "default"):
        raise KeyspaceUnknown(f"there is no keyspace {keyspace!r}")
    request_id = parse_request_id(common.request_id) if common.request_id else None
    return Head(verb, keyspace, common.consistency or None, request_id, bool(common.keyspace))


def parse_request_id(text: object) -> r.RequestId:
    match = _REQUEST_ID.match(text) if type(text) is str else None
    if match is None or int(match["number"]) > knobs.NUMBER_MAX:
        raise MalformedRequest(f"request_id must be {_EXPECTED['request_id']}")
    return match["client"], int(match["number"])


def parse_operations(operations: object) -> Batch:
    """Parse the field `ops` into a batch without an identity. Raises MalformedRequest, KeyTooLarge."""
    if type(operations) is not list or not 0 < len(operations) <= knobs.OPS_MAX:
        raise MalformedRequest(f"ops must be a list of 1 to {knobs.OPS_MAX} operations")
    batch = Batch(b"", [])
    for i, operation in enumerate(operations):
        what = f"operation {i}"
        if type(operation) is not dict or type(operation.get("op")) is not str or operation["op"] not in KEY_VERBS:
            raise MalformedRequest(f"{what} must be a map with an op: {', '.join(KEY_VERBS)}")
        try:
            _add_operation(batch, KEY_VERBS[operation["op"]], _without(operation, "op"), what)
        except KeyTooLarge as error:
            raise KeyTooLarge(f"{what}: {error.message}") from None
    return batch


def _add_operation(batch: Batch, row: OperationKind, fields: dict[str, object], what: str) -> None:
    """Parse the arguments of an operation, and append it to the batch. `what` names it in errors."""
    assert row.arguments, "only a verb has a body"
    i, arguments = len(batch.keys), _read(fields, row.arguments, what)
    if "if_version" in fields:
        batch.conditions[i] = getattr(arguments, "if_version", None)
    if getattr(arguments, "if_absent", False):
        if i in batch.conditions:
            raise MalformedRequest(f"{what} has both if_absent and if_version; keep one")
        batch.conditions[i] = None
    if ttl_ms := getattr(arguments, "ttl_ms", 0):
        batch.ttls_ms[i] = ttl_ms
    kind, operand = kind_and_operand(row, arguments)
    batch.kinds += kind.to_bytes()
    batch.keys.append(arguments.key)
    batch.values.append(operand)


_EXPECTED = {
    **dict.fromkeys(["key", "start", "end", "prefix"], "text or bytes"),
    "value": "text or bytes; in JSON, value_json takes any other value",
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
    **dict.fromkeys(["by", "minimum", "maximum"], "a decimal integer"),
    **dict.fromkeys(["previous", "if_exists"], "true or false"),
    "confirm": "the name of the keyspace",
    "cursor": "the cursor of the previous page",
    "slice": "the slice of the previous reply",
}
"""Descriptions for error messages, where msgspec's own would not help a user."""

Shape = TypeVar("Shape", bound=Struct)


def _read(fields: object, shape: type[Shape], what: str) -> Shape:
    """Convert a map to its struct. Raises MalformedRequest, which names the field and `what`, or KeyTooLarge."""
    try:
        return convert(fields, shape, builtin_types=(bytes,))
    except ValidationError as error:
        problem, _, path = str(error).partition(" - at `$.")
    if type(fields) is not dict or not all(type(name) is str for name in fields):
        raise MalformedRequest(f"{what} must be a map with text field names")
    if issubclass(shape, KeyArguments) and type(fields.get("key")) is bytes:
        b.check_keys([fields["key"]])
    unknown = [name for name in fields if name not in shape.__struct_fields__]
    if unknown and shape.__struct_config__.forbid_unknown_fields:
        raise MalformedRequest(f"{what} has no field {unknown[0]!r}")
    if missing := re.search(r"missing required field `(\w+)`", problem):
        article = "" if missing[1] in ("ops", "ttl_ms", "if_version", "confirm") else "a "
        raise MalformedRequest(f"{what} needs {article}{missing[1]}")
    name = re.split(r"\W", path)[0]
    advice = f"must be {_EXPECTED[name]}" if name in _EXPECTED else f"is invalid: {problem}"
    raise MalformedRequest(f"{name} of {what} {advice}")


def _without(fields: dict[str, object], *names: str) -> dict[str, object]:
    return {name: value for name, value in fields.items() if name not in names}


# ---- requests to one group ----


class ShardScanFields(PageFields):
    consistency: str | None = None
    erase: list[object] | None = None
    keys: object = None


class KeySetFields(RangeFields):
    match: object = None

    def keys(self) -> KeySet:
        return KeySet.of(*self.bounds(), parse_patterns(self.match))


class ShardHistoryFields(KeyArguments):
    limit: _Limit = knobs.SCAN_LIMIT_DEFAULT
    before: VersionField | None = None


def parse_shard_scan(body: object) -> r.AnyRangeRequest:
    """Parse the field `scan` of a shard request."""
    scan = _read(_without_nulls(body), ShardScanFields, "scan")
    keys = None if scan.keys is None else _read(_without_nulls(scan.keys), KeySetFields, "keys").keys()
    if keys and keys.patterns and (scan.erase is not None or scan.export or scan.refreshed):
        raise MalformedRequest("erase, export and refreshed take no match")
    if scan.erase is None:
        return scan.scan("default", scan.consistency, keys)
    id, limit = parse_request_id(":".join(map(str, scan.erase))), min(scan.limit, knobs.DELETE_PREFIX_KEYS_MAX)
    prefix = (keys or ALL_KEYS).start
    if scan.count_only or scan.export or scan.refreshed or len(scan.start + prefix) > knobs.KEY_BYTES_MAX + HASH_BYTES:
        raise MalformedRequest("erase takes a start that is a key, and no count_only or export")
    return r.DeletePrefixRequest("default", scan.consistency, *scan.bounds(), request_id=id, limit=limit, keys=keys)


def parse_shard_history(body: object) -> r.HistoryRequest:
    """Parse the field `history` of a shard request."""
    history = _read(_without_nulls(body), ShardHistoryFields, "history")
    return r.HistoryRequest("default", history.key, history.limit, history.before)


def _without_nulls(body: object) -> object:
    return {k: v for k, v in body.items() if v is not None} if type(body) is dict else body
