"""The replies to the data verbs (docs/reference/requests.md), and the pages from which a gateway builds them.

They are dictionaries, because `Client.call` and the command line pass them on as they are. Each is final, so a test
such as `"items" in reply` tells mypy which one it is. Times are in milliseconds since the Unix epoch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, NotRequired, TypeAlias, TypedDict, final

from msgspec import Meta

from bus_kv.errors import BusKVError, ErrorBody
from bus_kv.protocol import batch as b
from bus_kv.protocol.codec import Count
from bus_kv.protocol.operations import RETURNS_PREVIOUS

VersionList: TypeAlias = Annotated[list[Count], Meta(min_length=2, max_length=2)]
"""[epoch, seq]"""

# ---- operations ----


class Freshness(TypedDict):
    epoch: int
    seq: int
    age_ms: int


@final
class OperationResult(TypedDict, total=False):
    """The result of one operation, alone or in a batch. Only that of a get has a `key`."""

    key: bytes
    found: bool
    """Whether the key existed before the operation."""
    value: bytes | None
    previous: bytes
    """The value that a put or delete has replaced, if it has asked for it."""
    version: VersionList | None
    time: int
    """Only for a get: the time of the write, unless the record is from before format 3."""
    expires_at: int
    shard: str
    node: str
    consistency: str
    read: Freshness
    """Only for a get at ONE."""
    state: str
    """Only for a cancel: "cancelled", or "done" beside the result of the write."""
    deleted: int
    more: bool
    """Only for a delete_prefix or clear, like `deleted`: whether it must be sent again under a new id."""
    cursor: str
    """With `more`: where the next request may begin."""


@final
class ColumnarReply(TypedDict):
    """A group's reply to a columnar batch."""

    batch: b.WireReply
    map_version: int
    """Lets a client notice that its map is old."""
    node: NotRequired[str]
    """Only for gets at ONE."""


OperationOutcome: TypeAlias = OperationResult | ErrorBody


@final
class BatchResults(TypedDict):
    committed: NotRequired[bool]
    """Only for a txn, and always true."""
    results: list[OperationOutcome]


@final
class PieceReceived(TypedDict):
    """The reply to a piece of a transaction, while the node lacks other pieces."""

    received: int


# ---- queries. A group replies with a page, whose `next` the gateway turns into the `cursor` of its reply. ----


@final
class ScanItem(TypedDict):
    key: bytes
    value: NotRequired[bytes]
    version: VersionList
    time: NotRequired[int]
    expires_at: NotRequired[int]


@final
class ScanPage(TypedDict):
    items: list[ScanItem]
    next: bytes | None
    """The lowest position of the next page or, in reverse, its exclusive upper bound. None after the last page."""


@final
class ScanReply(TypedDict):
    items: list[ScanItem]
    cursor: str | None


@final
class CountPage(TypedDict):
    count: Count
    next: bytes | None


@final
class CountReply(TypedDict):
    count: int
    cursor: str | None


@final
class ExportPage(TypedDict):
    rows: bytes
    after: VersionList | None
    next: None


@final
class ExportReply(TypedDict):
    rows: bytes
    """An Arrow stream, or empty."""
    after: VersionList | None
    """The version after which the next chunk begins. None after the last chunk."""
    rest: bytes | None
    """The position from which another group has the range."""


@final
class DeletedPage(TypedDict):
    deleted: Count
    version: VersionList | None
    next: bytes | None
    skipped: NotRequired[bool]
    """Whether the group has left keys for the next request."""


class HistoryItem(TypedDict):
    version: VersionList
    op: str
    value: bytes | None
    time: int
    request_id: str | None


@final
class HistoryPage(TypedDict):
    key: bytes
    versions: list[HistoryItem]
    next: VersionList | None
    """The next page has the versions below this one."""


@final
class HistoryReply(TypedDict):
    key: bytes
    versions: list[HistoryItem]
    cursor: str | None


@final
class SqlReply(TypedDict, total=False):
    """A page of a result. It has `rows` or `arrow`, and a `cursor` unless it is the last."""

    columns: list[str]
    rows: list[list[Any]]
    arrow: bytes
    cursor: str


@final
class ReceiptReply(TypedDict):
    state: str


@final
class ImportReply(TypedDict):
    imported: Count
    """The number of leading rows that the group has taken."""


GroupReply: TypeAlias = ScanPage | CountPage | ExportPage | DeletedPage | HistoryPage | ReceiptReply | ImportReply
QueryReply: TypeAlias = ScanReply | CountReply | ExportReply | HistoryReply | ReceiptReply | ImportReply
VerbReply: TypeAlias = OperationResult | BatchResults | PieceReceived | QueryReply
Respond: TypeAlias = Callable[[VerbReply | BusKVError], None]
"""Ends a client's request."""


def result_of(batch: b.Batch, reply: b.BatchReply, i: int, shard: str, node: str) -> OperationOutcome:
    """Return the result of operation `i`, or its failure."""
    if i in reply.failures:
        return reply.failures[i]
    outcome, version = reply.outcomes[i], reply.version(i)
    value = reply.values[i] if reply.values else None
    if batch.kinds[i] == b.GET_VERSION:
        return {"found": outcome == b.FOUND, "version": version and [*version], "shard": shard}
    result: OperationResult
    if batch.kinds[i] != b.GET:
        result = (
            {} if value is None else {"previous": value} if batch.kinds[i] in RETURNS_PREVIOUS else {"value": value}
        )
        if i in reply.expires_at:
            result["expires_at"] = reply.expires_at[i]
        # A write of a transaction over several groups may have no version yet.
        if version is not None or outcome not in b.APPLIED:
            result["version"] = version and [*version]
        result["shard"], result["consistency"] = shard, batch.consistency
        result["found"] = bool(b.WAS_FOUND[outcome])
        return result
    result = {"key": batch.keys[i], "found": outcome == b.FOUND}
    if outcome == b.FOUND:
        result["value"] = value
        if version:  # a transaction that reads its own write gets none
            result["version"] = [*version]
            if time_ms := reply.time_ms(i):
                result["time"] = time_ms
        if i in reply.expires_at:
            result["expires_at"] = reply.expires_at[i]
    result["shard"], result["node"], result["consistency"] = shard, node, batch.consistency
    if reply.read is not None:
        epoch, seq, age_ms = reply.read
        result["read"] = {"epoch": epoch, "seq": seq, "age_ms": age_ms}
    return result


def failure_headers(error: BusKVError) -> dict[str, str]:
    """Return the two error headers of ADR-32. Header text must be one line of ASCII."""
    text = f"{error.code}: {error.message}".encode("ascii", "replace").decode()
    printable = "".join(c if " " <= c <= "~" else " " for c in text)
    return {"Nats-Service-Error": " ".join(printable.split()), "Nats-Service-Error-Code": str(error.status)}
