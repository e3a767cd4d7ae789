"""The errors of bus_kv: one class per code, grouped by how a caller should react.

    BusKVError
    ├── RequestError          definite: the request itself is wrong; do not send it again
    │   ├── MalformedRequest · UnknownVerb · KeyTooLarge · ValueTooLarge · NoShard · CursorTooOld
    │   └── ShardUnknown · NodeUnknown · KeyspaceUnknown · Forbidden · SqlRefused · SqlFailed
    ├── DataError             definite: the current data prevents the operation
    │   └── PreconditionFailed · Conflict · QuotaExceeded · LockTimeout · LockLost · SessionLost
    ├── RoutingError          definite, retriable, and the shard map is stale
    │   └── NotPrimary · WrongShard · StaleEpoch
    ├── BusyError             definite, retriable with back-off
    │   └── ShardUnavailable · Overloaded
    ├── ClientClosed          definite: the program has closed this client
    ├── ValueMismatch         definite: a value does not fit the type of its handle
    └── IndefiniteError       the operation may have been applied, or may be applied later
        └── OutcomeUnknown · ConsistencyNotMet · Internal

Retry loops read these attributes instead of listing classes (as in aiokafka and maelstrom):

- `definite`: the operation was not applied and never will be.
- `is_final`: the group refused because of its data, and returns the same result for every duplicate of the request.
- `retriable`: the same body may be sent again with the same request_id.
- `refreshes_map`: the caller should read the shard map before it retries.

MalformedRequest, KeyTooLarge and ValueTooLarge are also ValueErrors, because the client raises them for bad arguments.
Local errors (BusError, ClusterError) are defined where they are raised.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, NotRequired, TypedDict, Unpack, final

_HEAD_CHARS = 100
_RESEND = re.compile(r"[;,] send it again( with the same request_id)?( to find out)?")
"""The advice in a message. Nodes send it only as text, and other errors quote that text, so no flag can mark it."""


class ErrorDetail(TypedDict, total=False):
    request_id: str
    """The id under which a repeat returns the unknown outcome."""
    met: str
    version: Sequence[int]
    cause: int
    """The index of the operation that made an atomic batch fail."""
    cold: list[int]
    """The operations of a memory-only batch that need the disk."""
    cursor: str
    since: int
    """The end of a gap in a watch, in milliseconds since the Unix epoch."""
    slice: str
    """The first slice of a reply that is larger than a message."""
    format: int
    reason: str
    """Why an incr was refused: "bounds" or "absent"."""
    expires_at: int
    """With the reason "bounds": when the counter expires, in milliseconds since the Unix epoch."""
    limit: str
    """The rate limit of a keyspace that has caused OVERLOADED."""


@final
class ErrorBody(ErrorDetail):
    """A failed request or operation on the wire. No other reply has a `code`, and a reader needs no more."""

    code: str
    message: NotRequired[str]
    retry: NotRequired[bool]


class BusKVError(Exception):
    """An error with a code. `detail` holds the fields of the wire body other than code, message and retry."""

    code: ClassVar[str] = "INTERNAL"
    status: ClassVar[int] = 500
    definite: ClassVar[bool] = False
    retriable: bool = False
    refreshes_map: ClassVar[bool] = False
    message_chars_max: ClassVar[int] = 240
    """Messages are truncated because they may quote client input and are also sent in a header."""

    def __init__(self, message: str, /, *, retriable: bool | None = None, **detail: Unpack[ErrorDetail]) -> None:
        """Create the error. `retriable` overrides the default of the class."""
        if retriable is not None:
            self.retriable = retriable
        if len(message) > self.message_chars_max:
            # The middle goes, because the end of a message usually says what to do.
            message = f"{message[:_HEAD_CHARS]}…{message[_HEAD_CHARS + 1 - self.message_chars_max :]}"
        super().__init__(message)
        self.message = message
        self.detail = detail

    @property
    def is_final(self) -> bool:
        return False

    def to_body(self) -> ErrorBody:
        return {"code": self.code, "message": self.message, "retry": self.retriable, **self.detail}


class RequestError(BusKVError):
    definite = True


class MalformedRequest(RequestError, ValueError):
    code, status = "MALFORMED_REQUEST", 400


class UnknownVerb(RequestError):
    code, status, message_chars_max = "UNKNOWN_VERB", 404, 500


class KeyTooLarge(RequestError, ValueError):
    code, status = "KEY_TOO_LARGE", 413


class ValueTooLarge(RequestError, ValueError):
    code, status = "VALUE_TOO_LARGE", 413


class NoShard(RequestError):
    code, status = "NO_SHARD", 404


class ShardUnknown(RequestError):
    code, status = "SHARD_UNKNOWN", 404


class NodeUnknown(RequestError):
    code, status = "NODE_UNKNOWN", 404


class KeyspaceUnknown(RequestError):
    code, status = "KEYSPACE_UNKNOWN", 404


class Forbidden(RequestError):
    code, status = "FORBIDDEN", 403


class SqlRefused(RequestError):
    code, status = "SQL_REFUSED", 403


class SqlFailed(RequestError):
    code, status = "SQL_FAILED", 400


class CursorTooOld(RequestError):
    """A watch cannot continue without a gap. `cursor` continues after the gap."""

    code, status, message_chars_max = "CURSOR_TOO_OLD", 410, 500

    @property
    def cursor(self) -> str:
        return self.detail["cursor"]


class DataError(BusKVError):
    definite = True

    @property
    def is_final(self) -> bool:
        return not self.retriable and "format" not in self.detail  # the format is in a node's map, not in the data


class PreconditionFailed(DataError):
    code, status = "PRECONDITION_FAILED", 412


class Conflict(DataError):
    """Another operation holds or changed the key. A plain write may be retried; a transaction must read again."""

    code, status = "CONFLICT", 409


class QuotaExceeded(DataError):
    """The write would grow a keyspace that is above its quota. Once there is room, send it as a new request."""

    code, status = "QUOTA_EXCEEDED", 507


class LockTimeout(DataError, TimeoutError):
    """The lock was not free within `timeout_s`. This error and the next two never appear on the wire."""

    code = "LOCK_TIMEOUT"


class LockLost(DataError):
    """The lock may have another holder. What was committed before stays; the call that raises this applies nothing."""

    code = "LOCK_LOST"


class SessionLost(DataError):
    """A key of the session may have expired, or someone else has changed it."""

    code = "SESSION_LOST"


class RoutingError(BusKVError):
    definite = True
    retriable = True
    refreshes_map = True
    status = 421


class NotPrimary(RoutingError):
    code = "NOT_PRIMARY"


class WrongShard(RoutingError):
    code = "WRONG_SHARD"


class StaleEpoch(RoutingError):
    code = "STALE_EPOCH"


class BusyError(BusKVError):
    definite = True
    retriable = True


class ShardUnavailable(BusyError):
    code, status = "SHARD_UNAVAILABLE", 503
    refreshes_map = True


class Overloaded(BusyError):
    code, status = "OVERLOADED", 429


class ClientClosed(BusKVError):
    """The client is closed and did not send the call. This error never appears on the wire."""

    code, definite = "CLIENT_CLOSED", True


class ValueMismatch(BusKVError, ValueError):
    """A value does not fit the type of its handle. This error never appears on the wire."""

    code, definite, message_chars_max = "VALUE_MISMATCH", True, 500
    key = b""
    field = ""
    """Such as `lines[0].price`. Empty if the value as a whole does not fit."""


class IndefiniteError(BusKVError):
    pass


class OutcomeUnknown(IndefiniteError):
    """No reply arrived in time. A retry with the same `request_id` is safe and returns the outcome."""

    code, status = "OUTCOME_UNKNOWN", 504
    retriable = True
    _cause = ""

    @property
    def request_id(self) -> str | None:
        """The id to retry with; None if the request changes no data."""
        return self.detail.get("request_id")

    def advising(self, advice: str) -> "OutcomeUnknown":
        """Replace the advice to resend, for a caller that cannot pass `request_id`. Other advice stays."""
        if not (self.retriable or _RESEND.search(self.message)):
            return self
        cause = self._cause or _RESEND.sub("", self.message)
        error = OutcomeUnknown(f"{advice}: {cause}", retriable=self.retriable, **self.detail)
        error._cause = cause
        return error


class ConsistencyNotMet(IndefiniteError):
    """The write at `detail["version"]` missed its level. `detail["met"]` is the level reached, or "rolled_back"."""

    code, status = "CONSISTENCY_NOT_MET", 424


class Internal(IndefiniteError):
    code, status = "INTERNAL", 500


def _leaves(cls: type[BusKVError]) -> list[type[BusKVError]]:
    children = cls.__subclasses__()
    return [leaf for child in children for leaf in _leaves(child)] if children else [cls]


CODES: dict[str, type[BusKVError]] = {cls.code: cls for cls in _leaves(BusKVError)}


def from_body(body: Mapping[str, object]) -> BusKVError:
    """Return the exception for a wire body. An unknown code becomes Internal, and keeps its `retry`."""
    known = ("code", "message", "retry", "retriable")
    detail: Any = {name: value for name, value in body.items() if name not in known}  # a newer release may add fields
    message = str(body.get("message", ""))
    cls = CODES.get(str(body.get("code")))
    if cls is None:
        text = f"{body.get('code')}: {message}"
        return Internal(text, retriable=body.get("retry") is True, **detail)
    return cls(message, retriable=bool(body.get("retry", cls.retriable)), **detail)
