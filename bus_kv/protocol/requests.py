"""The requests of clients, parsed and as bodies, and the cursors of scans. verbs.py parses the bodies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, TypeAlias, TypedDict, Unpack

from bus_kv import knobs
from bus_kv.errors import MalformedRequest
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.keys import KeySet, lower_end
from bus_kv.protocol.operations import KINDS
from bus_kv.protocol.ranges import ALL_TOKENS, PREFIX_BYTES, Ranges, position_of
from bus_kv.protocol.sql import Parameters
from bus_kv.protocol.watch import ChangesRequest

RequestId: TypeAlias = tuple[str, int]
"""(client, number)."""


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

    def in_keyspaces(self, names: Sequence[str]) -> DataRequest:
        """Set the keyspace of each operation, and return the request."""
        if len({*names}) == 1:
            self.keyspace = names[0]
        else:
            self.keyspaces = names
        return self


@dataclass(slots=True)
class RangeRequest:
    """A request about [start, end). An `end` of None is the end of the keyspace. Inside a replica they are tokens."""

    keyspace: str
    consistency: str | None
    start: bytes = b""
    end: bytes | None = None
    verb: str = field(default="scan", init=False)
    """On the wire, all kinds have the form of a scan."""

    def _as_scan(self, keys: KeySet | None = None, **own: object) -> dict[str, object]:
        wanted = keys and {"start": keys.start, "end": keys.end} | given(match=[*keys.patterns] or None)
        fields: dict[str, object] = {"start": self.start, "end": self.end, "limit": knobs.SCAN_LIMIT_DEFAULT}
        fields |= {"reverse": False, "keys_only": False, "count_only": False, "erase": None}
        fields |= {"keys": wanted, "consistency": self.consistency}
        return fields | own


@dataclass(slots=True)
class ScanRequest(RangeRequest):
    """Reads or counts a page of keys. The bounds are keys at first, and positions after `locate`."""

    limit: int = knobs.SCAN_LIMIT_DEFAULT
    reverse: bool = False
    keys_only: bool = False
    count_only: bool = False
    keys: KeySet | None = None
    """Filter on the keys: the patterns, and the range in a hash keyspace, where positions are not in key order."""
    cursor: tuple[str, bytes] | None = None
    """The decoded cursor, (kind, position or key), until `locate` applies it."""
    examined: int = field(default=0, compare=False)
    """The work that the filter has cost a replica, in examined keys."""

    def tokens(self) -> Ranges:
        """Return the ranges that a replica has to read."""
        tokens = Ranges.of([(self.start, self.end or ALL_TOKENS[1])])
        return self.keys.tokens(self.start[:PREFIX_BYTES]).clipped(*tokens) if self.keys and tokens else tokens

    def to_wire(self) -> dict[str, object]:
        flags = {"reverse": self.reverse, "keys_only": self.keys_only, "count_only": self.count_only}
        return self._as_scan(self.keys, limit=self.limit, **flags)


@dataclass(slots=True, kw_only=True)
class DeletePrefixRequest(RangeRequest):
    """Deletes a page of keys. The bounds and `keys` are those of a scan."""

    request_id: RequestId | None
    """None until the gateway has assigned one."""
    limit: int = knobs.DELETE_PREFIX_KEYS_MAX
    keys: KeySet | None = None
    cursor: tuple[str, bytes] | None = None

    def scan(self, start: bytes, end: bytes | None) -> ScanRequest:
        """Return the scan that finds the keys to delete in this part of the range."""
        return ScanRequest(self.keyspace, self.consistency, start, end, self.limit, keys_only=True, keys=self.keys)

    def to_wire(self) -> dict[str, object]:
        return self._as_scan(self.keys, limit=self.limit, keys_only=True, erase=self.request_id)


@dataclass(slots=True, kw_only=True)
class ExportRequest(RangeRequest):
    """Reads the records with `versions` in (after, until] as Arrow, in that order. The bounds are positions."""

    versions: tuple[b.Version, b.Version]

    def to_wire(self) -> dict[str, object]:
        return self._as_scan(export=self.versions)


@dataclass(slots=True, kw_only=True)
class RefreshedRequest(RangeRequest):
    """Reads the TTLs that were refreshed in (after, until], where `until` is a recent cut. The bounds are positions."""

    versions: tuple[b.Version, b.Version]
    limit: int = knobs.SCAN_LIMIT_DEFAULT
    cursor: tuple[str, bytes] | None = None

    def to_wire(self) -> dict[str, object]:
        return self._as_scan(limit=self.limit, refreshed=self.versions)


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

    def to_wire(self) -> dict[str, object]:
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
    parameters: Parameters = field(default_factory=list)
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
"""The numbers of replies that are larger than a message. They are large, so that a client cannot guess one."""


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


AnyRangeRequest: TypeAlias = ScanRequest | DeletePrefixRequest | ExportRequest | RefreshedRequest
ShardRequest: TypeAlias = AnyRangeRequest | HistoryRequest | ReceiptRequest | ImportRequest
"""Requests that a gateway forwards without batching."""
RoutedRequest: TypeAlias = DataRequest | ShardRequest | ChangesRequest
"""A request that a node passes to the groups of a keyspace."""
Request: TypeAlias = RoutedRequest | SqlRequest | InfoRequest | SliceRequest


# ---- the bodies that the Python client sends ----


class Body(TypedDict, total=False):
    """The fields of all requests, operations and reads. The structs in verbs.py say which verb takes which."""

    keyspace: str | None
    consistency: str | None
    request_id: str | None
    op: str
    key: bytes
    value: bytes | None
    by: str | None
    minimum: str | None
    maximum: str | None
    if_exists: bool | None
    previous: bool | None
    confirm: str
    ttl_ms: int | None
    if_absent: bool | None
    if_version: b.Version | None
    version: b.Version | None
    shard: str
    ops: Sequence[Mapping[str, object]]
    atomic: bool
    piece: list[int]
    start: bytes | None
    end: bytes | None
    prefix: bytes | None
    match: list[bytes] | None
    limit: int
    cursor: str | None
    reverse: bool
    keys_only: bool
    count_only: bool
    export: tuple[b.Version, b.Version] | None
    refreshed: tuple[b.Version, b.Version] | None
    rows: bytes
    values: bool
    details: bool
    wait_ms: int
    query: str
    parameters: Parameters | None
    format: str | None


def given(**fields: Unpack[Body]) -> dict[str, object]:
    """Return a body with the fields that are not None."""
    return {name: value for name, value in fields.items() if value is not None}


class CheckedTxn(dict[str, Any]):
    """The body of a `txn` of puts and deletes whose arguments the Python client has already validated. The client
    skips `parse_request` for it, which would be a large share of its CPU time per transaction. Versions are tuples."""

    def request(self) -> DataRequest:
        """Return the same request as `parse_request`, without the request_id."""
        keyspace, reads = self["keyspace"], self["reads"]
        items: list[Body] = reads + self["ops"]
        kinds, keyspaces, keys, values, conditions, ttls_ms = bytearray(), [], [], [], {}, {}
        for i, item in enumerate(items):
            kinds.append(KINDS[item.get("op", "check")])
            keyspaces.append(item.get("keyspace") or keyspace)
            keys.append(item["key"])
            values.append(item.get("value"))
            if "version" in item:
                conditions[i] = item["version"]
            elif "if_version" in item:
                conditions[i] = item["if_version"]
            if ttl_ms := item.get("ttl_ms"):
                ttls_ms[i] = ttl_ms
        batch = Batch(bytes(kinds), keys, values, conditions=conditions, ttls_ms=ttls_ms, atomic=True)
        return DataRequest("txn", keyspace, self.get("consistency"), None, batch, len(reads)).in_keyspaces(keyspaces)


# ---- scans and their cursors ----

_FORWARD, _REVERSE, _AT_KEY = "f", "r", "k"
"""The first character of a cursor. A position follows in hex, or a key after `_AT_KEY`."""


def parse_cursor(cursor: str, reverse: bool) -> tuple[str, bytes]:
    """Return the kind of a scan's cursor, and its position or key. Raises MalformedRequest."""
    with suppress(ValueError):
        if cursor[:1] in (_AT_KEY, _REVERSE if reverse else _FORWARD):
            return cursor[0], bytes.fromhex(cursor[1:])
    raise MalformedRequest("cursor must come from a scan with the same fields")


def is_reverse(request: RangeRequest) -> bool:
    return isinstance(request, ScanRequest) and request.reverse


def has_patterns(request: Request) -> bool:
    return isinstance(request, ScanRequest | ChangesRequest) and bool(request.keys and request.keys.patterns)


def locate(request: RangeRequest, policy: str) -> None:
    """Convert the request's bounds to positions under this keyspace policy, and apply its cursor."""
    if policy == "hash" and isinstance(request, ScanRequest | DeletePrefixRequest):
        if request.start or request.end is not None:
            request.keys = KeySet.of(request.start, request.end, request.keys.patterns if request.keys else ())
        request.start, request.end = b"", None
    if not isinstance(request, ScanRequest | RefreshedRequest | DeletePrefixRequest) or request.cursor is None:
        return
    (kind, position), request.cursor = request.cursor, None
    if kind == _AT_KEY:
        position = position_of(policy, position) + (b"\0" if is_reverse(request) else b"")
    if is_reverse(request):
        request.end = lower_end(request.end, position)
    else:
        request.start = max(request.start, position)


def make_cursor(request: RangeRequest, position: bytes) -> str:
    """Return the cursor of the page that starts at `position`, or in reverse ends just before it."""
    return (_REVERSE if is_reverse(request) else _FORWARD) + position.hex()


def cursor_at(key: bytes) -> str:
    """Return a cursor that resumes at this key, in either direction and under either policy."""
    return _AT_KEY + key.hex()


def within(request: AnyRangeRequest, start: bytes, end: bytes | None) -> tuple[AnyRangeRequest, bytes | None]:
    """Clip a request to [start, end). Also return the position at which it continues, or None."""
    clipped = replace(request, start=max(request.start, start), end=lower_end(request.end, end))
    if is_reverse(request):
        return clipped, clipped.start if clipped.start != request.start else None
    return clipped, clipped.end if clipped.end != request.end else None
