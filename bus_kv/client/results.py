"""The result types of the client."""

from __future__ import annotations

from collections import namedtuple
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Generic, NamedTuple, Protocol

from typing_extensions import TypeVar

from bus_kv.errors import ErrorBody, from_body
from bus_kv.protocol.batch import Version
from bus_kv.protocol.replies import HistoryItem, OperationResult, ScanItem

Value = TypeVar("Value", default=bytes)
"""The type of a value: `bytes`, or the type of a handle."""


class StatusClient(Protocol):
    """Queries the state of a write. Implemented in queries.py, because the session may not import asyncio."""

    async def state(self, receipt: Receipt[Any], timeout_s: float | None) -> str:
        """Return the write's current state."""

    async def wait_for(self, receipt: Receipt[Any], level: str, timeout_s: float | None) -> None:
        """Wait until the write reaches this level."""


@dataclass(eq=False, slots=True)
class Receipt(Generic[Value]):
    """The result of a write.

    `version` is the write's (epoch, seq), or None if a delete or touch found no key. `found` says whether the key
    existed before. `consistency` is the level at which the write was acknowledged. `previous` is the value before
    a put or delete with `previous=True`, and None if the key was absent.
    """

    shard: str
    version: Version | None
    found: bool
    consistency: str
    _source: StatusClient | None = field(default=None, repr=False)
    previous: Value | None = None
    _state: str | None = field(default=None, init=False, repr=False)

    async def state(self, *, timeout_s: float | None = None) -> str:
        """Return the write's replication state. Raises ShardUnavailable or ShardUnknown.

        It is "primary" (on the primary's disk), "quorum" (committed), "all" (on every member's disk), "rolled_back"
        (lost in a failover) or "unknown". "all" and "rolled_back" are final.
        """
        if self.version is None:
            return "all"  # nothing was written
        if self._state not in ("all", "rolled_back"):
            assert self._source is not None, "the receipt belongs to a client"
            self._state = await self._source.state(self, timeout_s)
        return self._state

    async def quorum(self, *, timeout_s: float | None = None) -> None:
        """Wait until the write is committed.

        Raises ConsistencyNotMet if it was rolled back, or OutcomeUnknown at the timeout.
        """
        await self._wait_for("quorum", timeout_s)

    async def all(self, *, timeout_s: float | None = None) -> None:
        """Wait until every member has the write.

        Raises the errors of `quorum`. If the write is committed but a member still lacks it at the timeout, raises
        ConsistencyNotMet with `detail["met"]` set to "quorum".
        """
        await self._wait_for("all", timeout_s)

    async def _wait_for(self, level: str, timeout_s: float | None) -> None:
        if not self.is_known_at(level):
            assert self._source is not None, "the receipt belongs to a client"
            await self._source.wait_for(self, level, timeout_s)

    def is_known_at(self, level: str) -> bool:
        """Return whether the write is known to have reached "quorum" or "all". Sends no request."""
        levels = (self.consistency, self._state)
        return self.version is None or "all" in levels or (level == "quorum" and "quorum" in levels)


@dataclass(eq=False, slots=True)
class Count(Receipt):
    """The result of `incr`: a receipt with the counter's new value, and its `expires_at` as in an `Entry`."""

    text: str = field(default="", kw_only=True)
    expires_at: int | None = field(default=None, kw_only=True)

    @property
    def value(self) -> int:
        """The new value. Raises ValueError if it exceeds `sys.get_int_max_str_digits()`; `text` has no limit."""
        return int(self.text)


class ReadState(NamedTuple):
    """Freshness of a read at ONE: the replica's log position, and the milliseconds since it heard from its primary."""

    epoch: int
    seq: int
    age_ms: int


@dataclass(eq=False, slots=True)
class Entry(Generic[Value]):
    """The result of a read. For an absent key it is false, like `found`, and `value` and `version` are None.

    `expires_at` is in milliseconds since the Unix epoch, or None without a TTL. `time_ms` is the time of the write, as
    in the history. It is None for a value that was written before the upgrade from 0.3.0. `read` is set only at ONE;
    the other levels are never stale.
    """

    key: bytes
    value: Value | None
    version: Version | None
    expires_at: int | None = None
    read: ReadState | None = None
    time_ms: int | None = None

    @property
    def found(self) -> bool:
        return self.version is not None

    def __bool__(self) -> bool:
        return self.version is not None

    @staticmethod
    def from_wire(fields: OperationResult | ScanItem | ErrorBody) -> Entry:
        """Convert a wire result, or raise its error."""
        if "code" in fields:
            raise from_body(fields)
        version = (known[0], known[1]) if (known := fields.get("version")) else None
        read = None
        if "read" in fields:
            read = ReadState(fields["read"]["epoch"], fields["read"]["seq"], fields["read"]["age_ms"])
        return Entry(fields["key"], fields.get("value"), version, fields.get("expires_at"), read, fields.get("time"))

    @property
    def text(self) -> str | None:
        """The stored value decoded as UTF-8, or None for an absent key. Raises UnicodeDecodeError."""
        return self.value.decode() if isinstance(self.value, bytes) else None


@dataclass(eq=False, slots=True)
class PastVersion(Generic[Value]):
    """One write in a key's history.

    `op` is put, delete, purge, incr, touch or expire. `value` is the value after the write, or None if the key was
    removed. `time_ms` is the primary's clock in milliseconds since the Unix epoch. `request_id` is "<client>:<number>",
    or None if no client requested the write.
    """

    version: Version
    op: str
    value: Value | None
    time_ms: int
    request_id: str | None

    @staticmethod
    def from_wire(fields: HistoryItem) -> PastVersion:
        epoch, seq = fields["version"]
        return PastVersion((epoch, seq), fields["op"], fields["value"], fields["time"], fields["request_id"])


@dataclass(eq=False, slots=True)
class Rows:
    """The result of a SQL query.

    A value is None, bool, int, float, str, bytes, list or dict; times are ISO 8601 text in UTC.

    for row in await db.sql("SELECT op, count(*) AS n FROM oplog GROUP BY op"):
        print(row.op, row.n)
    """

    columns: list[str]
    rows: list[list[Any]]

    def __iter__(self) -> Iterator[Any]:
        """Iterate over named tuples. A column whose name is not an identifier is named by position: `_0`, `_1`."""
        row: Any = namedtuple("Row", self.columns, rename=True)  # type: ignore[misc]  # dynamic fields
        return map(row._make, self.rows)
