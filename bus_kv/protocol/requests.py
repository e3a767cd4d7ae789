"""The verbs of REQUESTS.md: a decoded body becomes a typed request, or MalformedRequest names what is wrong."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv import knobs
from bus_kv.errors import (
    KeyspaceUnknown,
    KeyTooLarge,
    MalformedRequest,
    ShardUnknown,
    UnknownVerb,
)  # fmt: skip
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, BatchReply
from bus_kv.protocol.commands import COMMANDS
from bus_kv.protocol.fields import Fields
from bus_kv.protocol.ranges import HASH_BYTES, position_of
from bus_kv.subjects import is_id

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.protocol.sizes import Sizes

RequestId: TypeAlias = tuple[str, int]
"""(client, number)."""
KeyRange: TypeAlias = tuple[bytes, bytes | None]
"""[start, end)"""

_REQUEST_ID = re.compile(r"(?P<client>.{1,64}):(?P<number>[0-9]{1,20})\Z", re.DOTALL)


@dataclass(slots=True)
class DataRequest:
    """get, put, delete or batch: operations that have no identity yet."""

    verb: str
    keyspace: str
    consistency: str | None
    request_id: RequestId | None
    batch: Batch
    reads: int = 0
    """So many operations at the beginning only check what a transaction has read."""
    keyspaces: Sequence[str] = ()
    """Of each operation, when a transaction has keys of several."""
    piece: tuple[int, int] | None = None
    """(number, count): it is a piece of a transaction that is larger than a message."""


@dataclass(slots=True)
class ScanRequest:
    """Keys of [start, end), or of `prefix`, from the low or the high end. `end` None is the end of the keyspace.

    Once the keyspace is known (`locate`), the range is one of positions; within a replica, one of tokens.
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
    """Delete what is found instead of returning it, as this request (a batch's `delete_prefix`)."""
    keys: KeyRange | None = None
    """Of a hash keyspace: only these keys are meant, wherever their tokens lie."""
    cursor: tuple[str, bytes] | None = None
    """What the scan goes on with: see `_read_cursor`."""
    verb: str = field(default="scan", init=False)

    def to_wire(self) -> dict[str, Any]:
        return {
            "start": self.start, "end": self.end, "limit": self.limit,
            "reverse": self.reverse, "keys_only": self.keys_only,
            "count_only": self.count_only, "erase": self.erase and [*self.erase],
            "keys": self.keys and dict(zip(("start", "end"), self.keys, strict=True)),
            "consistency": self.consistency,
        }  # fmt: skip


@dataclass(slots=True)
class HistoryRequest:
    """Versions of a key, newest first, those before `before`."""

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
    """The status of the write with this version: see `ReplicatedLog.write_status`."""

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
    verb: str = field(default="sql", init=False)


@dataclass(slots=True)
class InfoRequest:
    """health, stats or map."""

    verb: str
    cached: bool = False
    """map only: answer from the node's own copy, for a client that cannot reach the store through any node."""


PageRequest: TypeAlias = ScanRequest | HistoryRequest
"""What one shard answers a page at a time."""
ShardRequest: TypeAlias = PageRequest | ReceiptRequest
"""What goes to one shard as it is."""
Request: TypeAlias = DataRequest | ShardRequest | SqlRequest | InfoRequest


def parse_request(verb: str, body: dict[str, Any], sizes: Sizes) -> Request:
    """Raises UnknownVerb, MalformedRequest, KeyTooLarge, ValueTooLarge, KeyspaceUnknown, ShardUnknown."""
    parse = _PARSERS.get(verb)
    if parse is None:
        raise UnknownVerb(f"there is no verb {verb!r}; there are {', '.join(VERBS)}")
    request = parse(verb, body)
    if isinstance(request, DataRequest):
        b.check_values([v for v in request.batch.values if v is not None], sizes.value)
        if len(request.batch) > sizes.operations:
            raise MalformedRequest(f"ops holds at most {sizes.operations} operations")
    return request


def parse_request_id(text: Any) -> RequestId:
    match = _REQUEST_ID.match(text) if type(text) is str else None
    if match is None or int(match["number"]) > knobs.NUMBER_MAX:
        raise MalformedRequest(
            "request_id is '<client>:<number>', a client of 1 to 64 characters and an unsigned 64-bit number"
        )
    return match["client"], int(match["number"])


def _key(fields: Fields) -> bytes:
    key: bytes | None = fields.take("key", bytes)
    if key is None:
        raise MalformedRequest(f"{fields.what} needs a key")
    b.check_keys([key])
    return key


def _common(fields: Fields) -> tuple[str, str | None, RequestId | None]:
    keyspace = fields.take("keyspace", str, "default")
    if not keyspace:
        raise MalformedRequest(f"keyspace of {fields.what} is empty")
    if not is_id(keyspace):
        raise KeyspaceUnknown(f"there is no keyspace {keyspace!r}")
    consistency = fields.take("consistency", str)
    if consistency is not None and consistency not in b.CONSISTENCIES:
        raise MalformedRequest(f"consistency {consistency!r} is not one of one, quorum, all")
    request_id = fields.take("request_id", str)
    return keyspace, consistency, None if request_id is None else parse_request_id(request_id)


def parse_common(body: dict[str, Any], what: str) -> tuple[str, str | None, RequestId | None]:
    """(keyspace, consistency, request_id) of a request that has other fields too. Raises MalformedRequest."""
    return _common(Fields(body, what))


def _single(verb: str, body: dict[str, Any]) -> DataRequest:
    fields = Fields(body, verb)
    keyspace, consistency, request_id = _common(fields)
    batch = Batch(kinds=bytes([b.KINDS[verb]]), keys=[])
    _add_operation(batch, verb, fields)
    fields.finish()
    return DataRequest(verb, keyspace, consistency, request_id, batch)


def _cancel(verb: str, body: dict[str, Any]) -> DataRequest:
    """ABORT under the identity of the request that is to be cancelled."""
    fields = Fields(body, verb)
    keyspace, consistency, request_id = _common(fields)
    if request_id is None:
        raise MalformedRequest("cancel needs the request_id of the request that is to be cancelled")
    batch = Batch(bytes([b.ABORT]), [_key(fields)], indexes=[fields.take("index", int, 0)])
    fields.finish()
    if not 0 <= batch.indexes[0] < knobs.OPS_MAX:
        raise MalformedRequest(
            f"index is the place of an operation in a batch, below {knobs.OPS_MAX}"
        )
    return DataRequest(verb, keyspace, consistency, request_id, batch)


def _batch(verb: str, body: dict[str, Any]) -> DataRequest | ScanRequest:
    fields = Fields(body, verb)
    keyspace, consistency, request_id = _common(fields)
    operations = fields.take("ops", list)
    atomic = fields.take("atomic", bool, False)
    fields.finish()
    if operations and any(_is_delete_prefix(operation) for operation in operations):
        if len(operations) > 1:
            raise MalformedRequest("delete_prefix is the only operation of its batch")
        return _delete_prefix(operations[0], keyspace, consistency, request_id)
    batch = parse_operations(operations)
    batch.atomic = atomic
    return DataRequest(verb, keyspace, consistency, request_id, batch)


def _txn(verb: str, body: dict[str, Any]) -> DataRequest:
    """A transaction is an atomic batch that begins with checks of what it has read."""
    fields = Fields(body, verb)
    keyspace, consistency, request_id = _common(fields)
    reads, operations = fields.take("reads", list, []), fields.take("ops", list, [])
    piece = _piece(fields, request_id)
    fields.finish()
    if not 0 < len(reads) + len(operations) <= knobs.OPS_MAX:
        raise MalformedRequest(f"txn has 1 to {knobs.OPS_MAX} reads and ops")
    keyspaces = [_own_keyspace(item, keyspace) for item in (*reads, *operations)]
    batch = parse_operations(operations) if operations else Batch(b"", [], [])
    checks = Batch(bytes([b.CHECK]) * len(reads), [], [None] * len(reads))
    for i, read in enumerate(reads):
        if type(read) is not dict:
            raise MalformedRequest(f"read {i} is not a map")
        fields = Fields(read, f"read {i}")
        checks.keys.append(_key(fields))
        fields.need("version")
        version = fields.take_nullable("version", list)
        checks.conditions[i] = None if version is None else b.as_version(version)
        fields.finish()
    whole = b.joined(checks, batch)
    is_one = len({*keyspaces}) == 1
    return DataRequest(
        verb, keyspaces[0] if is_one else keyspace, consistency, request_id, whole, len(reads),
        () if is_one else keyspaces, piece,
    )  # fmt: skip


class CheckedTxn(dict[str, Any]):
    """The fields of a `txn` of puts and deletes that the Python client has made of checked arguments. To parse them
    would take as long as all else that the client does for the transaction."""

    def request(self) -> DataRequest:
        """What `parse_request` makes of them, but for the request_id."""
        keyspace, reads, operations = self["keyspace"], self["reads"], self["ops"]
        batch, keyspaces, kinds = Batch(b"", [], atomic=True), [], bytearray()
        for i, item in enumerate([*reads, *operations]):
            kinds.append(b.KINDS[item.get("op", "check")])
            keyspaces.append(item.get("keyspace", keyspace))
            batch.keys.append(item["key"])
            batch.values.append(item.get("value"))
            condition = item.get("version" if i < len(reads) else "if_version", b.LEFT_OUT)
            if condition is not b.LEFT_OUT:
                batch.conditions[i] = condition and tuple(condition)
            if "ttl_ms" in item:
                batch.ttls_ms[i] = item["ttl_ms"]
        batch.kinds = bytes(kinds)
        if len({*keyspaces}) == 1:
            return DataRequest("txn", keyspaces[0], None, None, batch, len(reads))
        return DataRequest("txn", keyspace, None, None, batch, len(reads), keyspaces)


def _piece(fields: Fields, id: RequestId | None) -> tuple[int, int] | None:
    piece: list[Any] | None = fields.take("piece", list)
    if piece is None:
        return None
    if [*map(type, piece)] != [int, int] or not 0 < piece[0] <= piece[1] <= knobs.TXN_PIECES_MAX:
        raise MalformedRequest(f"piece is [number, count], up to {knobs.TXN_PIECES_MAX}")
    if id is None:
        raise MalformedRequest("a transaction in pieces needs a request_id")
    return piece[0], piece[1]


def _own_keyspace(item: Any, keyspace: str) -> str:
    """Take the keyspace out of a read or an operation of a transaction; without one it is that of the request."""
    named = item.pop("keyspace", keyspace) if type(item) is dict else keyspace
    if type(named) is not str or not is_id(named):
        raise MalformedRequest("keyspace is not the name of one")
    return named


def _is_delete_prefix(operation: Any) -> bool:
    return type(operation) is dict and operation.get("op") == "delete_prefix"


def _delete_prefix(
    operation: dict[str, Any], keyspace: str, consistency: str | None, id: RequestId | None
) -> ScanRequest:
    fields = Fields(operation, "operation 0")
    fields.take("op", str)
    prefix = fields.take("prefix", bytes)
    if not prefix:
        raise MalformedRequest("delete_prefix needs a prefix")
    b.check_keys([prefix])
    fields.finish()
    return ScanRequest(
        keyspace, consistency, prefix, prefix_end(prefix), knobs.ERASE_KEYS_MAX, keys_only=True,
        erase=id or ("", 0),
    )  # fmt: skip


def parse_operations(operations: Any) -> Batch:
    """The `ops` of a batch or of a shard request, as a batch without identity. Raises MalformedRequest."""
    if type(operations) is not list or not 0 < len(operations) <= knobs.OPS_MAX:
        raise MalformedRequest(f"ops is a list of 1 to {knobs.OPS_MAX} operations")
    batch = Batch(kinds=b"", keys=[])
    kinds = bytearray()
    for i, operation in enumerate(operations):
        if type(operation) is not dict:
            raise MalformedRequest(f"operation {i} is not a map")
        fields = Fields(operation, f"operation {i}")
        verb = fields.take("op", str)
        if verb not in OPERATIONS:
            raise MalformedRequest(f"op of operation {i} is not one of {', '.join(OPERATIONS)}")
        try:
            _add_operation(batch, verb, fields)
        except KeyTooLarge as error:
            raise KeyTooLarge(f"operation {i}: {error.message}") from None
        fields.finish()
        kinds.append(b.KINDS[verb])
    batch.kinds = bytes(kinds)
    return batch


def _add_operation(batch: Batch, verb: str, fields: Fields) -> None:
    i, kind = len(batch.keys), b.KINDS[verb]
    batch.keys.append(_key(fields))
    value, ttl_ms = None, None
    if kind == b.PUT:
        value, ttl_ms = fields.take("value", bytes), fields.take("ttl_ms", int)
        if value is None:
            raise MalformedRequest(f"{fields.what} needs a value")
    elif kind in COMMANDS:
        value, ttl_ms = COMMANDS[kind].parse(fields)
    batch.values.append(value)
    if kind != b.GET:
        _add_condition(batch, i, verb, fields)
    if ttl_ms is not None:
        b.check_ttl(ttl_ms)
        batch.ttls_ms[i] = ttl_ms


def _add_condition(batch: Batch, i: int, verb: str, fields: Fields) -> None:
    if_version = fields.take_nullable("if_version", list)
    if_absent = fields.take("if_absent", bool, False) if verb == "put" else False
    if if_absent and "if_version" in fields.body:
        raise MalformedRequest(f"{fields.what} has both if_absent and if_version")
    if if_absent or "if_version" in fields.body:
        batch.conditions[i] = None if if_version is None else b.as_version(if_version)


def _scan(verb: str, body: dict[str, Any]) -> ScanRequest:
    fields = Fields(body, verb)
    keyspace, consistency, _ = _common(fields)
    request = ScanRequest(keyspace, consistency)
    cursor = fields.take_nullable("cursor", str)
    read_range(request, fields.take)
    prefix = fields.take("prefix", bytes)
    fields.finish()
    if prefix:
        request.start = max(request.start, prefix)
        request.end = _least(request.end, prefix_end(prefix))
    if cursor is not None:
        request.cursor = _read_cursor(cursor, request.reverse)
    return request


def locate(request: ScanRequest, policy: str) -> None:
    """Say which positions are to be looked at: in a keyspace with this policy, from the cursor on."""
    if policy == "hash":
        if request.start or request.end is not None:
            request.keys = request.start, request.end
        request.start, request.end = b"", None
    if request.cursor is None:
        return
    (kind, position), request.cursor = request.cursor, None
    if kind == _AT_KEY:
        position = position_of(policy, position) + (b"\0" if request.reverse else b"")
    if request.reverse:
        request.end = _least(request.end, position)
    else:
        request.start = max(request.start, position)


def read_range(request: ScanRequest, take: Callable[..., Any]) -> None:
    """Fill in what a scan and its form on a shard's subject have in common."""
    request.start = take("start", bytes, b"")
    request.end = take("end", bytes)
    request.limit = _limit(take)
    request.reverse = take("reverse", bool, False)
    request.keys_only = take("keys_only", bool, False)
    request.count_only = take("count_only", bool, False)


def _limit(take: Callable[..., Any]) -> int:
    limit: int = take("limit", int, knobs.SCAN_LIMIT_DEFAULT)
    if not 1 <= limit <= knobs.SCAN_LIMIT_MAX:
        raise MalformedRequest(f"limit is from 1 to {knobs.SCAN_LIMIT_MAX}")
    return limit


def parse_shard_scan(body: Any) -> ScanRequest:
    """The `scan` field of a shard request."""
    if type(body) is not dict:
        raise MalformedRequest("scan is not a map")
    fields = Fields({k: v for k, v in body.items() if v is not None}, "scan")
    request = ScanRequest("default", fields.take("consistency", str))
    read_range(request, fields.take)
    erase, keys = fields.take("erase", list), fields.take("keys", dict)
    fields.finish()
    if keys is not None:
        bounds = Fields({k: v for k, v in keys.items() if v is not None}, "keys")
        request.keys = bounds.take("start", bytes, b""), bounds.take("end", bytes)
        bounds.finish()
    if erase is not None:
        request.erase = parse_request_id(":".join(map(str, erase)))
        prefix = request.start + (request.keys[0] if request.keys else b"")
        if request.count_only or len(prefix) > knobs.KEY_BYTES_MAX + HASH_BYTES:
            raise MalformedRequest("erase takes a start that is a key, and no count_only")
        request.limit = min(request.limit, knobs.ERASE_KEYS_MAX)
    return request


def _history(verb: str, body: dict[str, Any]) -> HistoryRequest:
    fields = Fields(body, verb)
    keyspace, consistency, _ = _common(fields)
    cursor = fields.take_nullable("cursor", str)
    request = HistoryRequest(keyspace, _key(fields), _limit(fields.take), None, consistency)
    fields.finish()
    if cursor is not None:
        epoch, _, seq = cursor.partition(".")
        if not (epoch.isdecimal() and seq.isdecimal() and len(cursor) < 40):
            raise MalformedRequest("cursor is not one that history has returned")
        request.before = b.as_version([int(epoch), int(seq)])
    return request


def parse_shard_history(body: Any) -> HistoryRequest:
    """The `history` field of a shard request."""
    if type(body) is not dict:
        raise MalformedRequest("history is not a map")
    fields = Fields({k: v for k, v in body.items() if v is not None}, "history")
    request = HistoryRequest("default", _key(fields), _limit(fields.take))
    before = fields.take("before", list)
    fields.finish()
    request.before = None if before is None else b.as_version(before)
    return request


def _receipt(verb: str, body: dict[str, Any]) -> ReceiptRequest:
    fields = Fields(body, verb)
    keyspace, consistency, _ = _common(fields)
    shard = fields.take("shard", str)
    version = fields.take("version", list)
    fields.finish()
    if not shard:
        raise MalformedRequest("receipt needs a shard")
    if version is None:
        raise MalformedRequest("receipt needs a version, [epoch, seq]")
    if not is_id(shard):
        raise ShardUnknown(f"there is no shard {shard!r}")
    # A keyspace at ONE is no reason to take one replica's word for what all of them have.
    return ReceiptRequest(keyspace, shard, b.as_version(version), consistency or "quorum")


def parse_shard_receipt(shard: str, version: Any) -> ReceiptRequest:
    """The `receipt` field of a shard request."""
    return ReceiptRequest("default", shard, b.as_version(version))


def _sql(verb: str, body: dict[str, Any]) -> SqlRequest:
    fields = Fields(body, verb)
    _common(fields)
    query: str | None = fields.take("query", str)
    fields.finish()
    if not query:
        raise MalformedRequest("sql needs a query")
    return SqlRequest(query)


def _least(a: bytes | None, other: bytes | None) -> bytes | None:
    return min((x for x in (a, other) if x is not None), default=None)


def prefix_end(prefix: bytes) -> bytes | None:
    """The first key after every key with this prefix; None when that is the end of all keys."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None


_AT_KEY = "k"


def make_cursor(request: ScanRequest, position: bytes) -> str:
    """Where the next page begins: `position` is its lowest one, or in reverse its exclusive highest."""
    return ("r" if request.reverse else "f") + position.hex()


def cursor_at(key: bytes) -> str:
    """The cursor of a page that goes on with this key, in either direction and whatever the policy."""
    return _AT_KEY + key.hex()


def _read_cursor(cursor: str, reverse: bool) -> tuple[str, bytes]:
    """The kind of a cursor, and its position or key. Raises MalformedRequest."""
    try:
        kind, position = cursor[:1], bytes.fromhex(cursor[1:])
    except ValueError:
        kind, position = "", b""
    if kind not in (_AT_KEY, "r" if reverse else "f"):
        raise MalformedRequest("cursor is not one that a scan with the same fields has returned")
    return kind, position


def _info(verb: str, body: dict[str, Any]) -> InfoRequest:
    fields = Fields(body, verb)
    _common(fields)
    cached = fields.take("cached", bool, False) if verb == "map" else False
    fields.finish()
    return InfoRequest(verb, cached)


OPERATIONS = ("get", "put", "delete", *[command.NAME for command in COMMANDS.values()])
"""What a batch may hold; each is a verb as well."""
_PARSERS: dict[str, Callable[[str, dict[str, Any]], Request]] = {
    **dict.fromkeys(OPERATIONS, _single), "batch": _batch, "txn": _txn, "cancel": _cancel,
    "scan": _scan,
    "history": _history, "receipt": _receipt, "sql": _sql,
    "health": _info, "stats": _info, "map": _info,
}  # fmt: skip


VERBS = tuple(_PARSERS)
"""What any node answers."""
ROUTED = (*OPERATIONS, "batch", "txn", "cancel", "scan", "history", "receipt")
"""Of these, what it answers with the help of a shard."""


def result_of(batch: Batch, reply: BatchReply, i: int, shard: str, node: str) -> dict[str, Any]:
    """The reply of REQUESTS.md to one operation of a batch; a failed one is its failure body."""
    if i in reply.failures:
        return reply.failures[i]
    version = reply.version(i)
    if batch.kinds[i] == b.GET:
        return _get_result(batch, reply, i, shard, node)
    if batch.kinds[i] == b.GET_VERSION:
        at = None if version is None else list(version)
        return {"found": reply.outcomes[i] == b.FOUND, "version": at, "shard": shard}
    told = reply.values[i] if reply.values else None
    # What a transaction writes in several shards has no version yet.
    is_known = version is not None or reply.outcomes[i] not in b.APPLIED
    return {
        **({} if told is None else {"value": told}),
        **({"version": version and list(version)} if is_known else {}),
        "shard": shard,
        "consistency": batch.consistency,
        "found": reply.outcomes[i] in (b.REPLACED, b.DELETED),
    }


def _get_result(batch: Batch, reply: BatchReply, i: int, shard: str, node: str) -> dict[str, Any]:
    result: dict[str, Any] = {"key": batch.keys[i], "found": reply.outcomes[i] == b.FOUND}
    version = reply.version(i)
    if result["found"]:
        assert reply.values is not None
        # What a transaction reads of its own writes has no version yet.
        result |= {"value": reply.values[i]} | ({"version": list(version)} if version else {})
        if i in reply.expires_at:
            result["expires_at"] = reply.expires_at[i]
    result |= {"shard": shard, "node": node, "consistency": batch.consistency}
    if reply.read is not None:
        result["read"] = dict(zip(("epoch", "seq", "age_ms"), reply.read, strict=True))
    return result
