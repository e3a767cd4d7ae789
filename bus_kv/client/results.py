"""What a client gets back."""

from __future__ import annotations

from collections import namedtuple
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from bus_kv.errors import from_body

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bus_kv.protocol.batch import Version


class StatusClient(Protocol):
    """Asks the cluster for the status of a write (client/receipts.py)."""

    async def ask(self, receipt: Receipt) -> str:
        """The write's state now."""

    async def reach(self, receipt: Receipt, level: str) -> None:
        """Return when the write is at this level."""


@dataclass(eq=False, slots=True)
class Receipt:
    """What a write returns: where it stands in the history of its shard's group.

    `version` is (epoch, seq), None when nothing was there to delete; `found` tells whether the key existed before;
    `consistency` is the level at which the write was acknowledged. What became of it since, `state` tells; `quorum`
    and `all` wait for it.
    """

    shard: str
    version: Version | None
    found: bool
    consistency: str
    _source: StatusClient | None = field(default=None, repr=False)
    _state: str | None = field(default=None, init=False, repr=False)
    """The last known status."""

    async def state(self) -> str:
        """What became of the write.

        "primary": on the disk of its primary. "quorum": committed, nothing takes it back. "all": on every member's
        disk. "rolled_back": gone with its primary, for ever. "unknown": what cannot be told. A write of which "all" or
        "rolled_back" was told is not asked for again. Raises ShardUnavailable, ShardUnknown.
        """
        if self.version is None:
            return "all"  # nothing was written that a member could lack
        if self._state not in ("all", "rolled_back"):
            assert self._source is not None, "a client's receipt can ask"
            self._state = await self._source.ask(self)
        return self._state

    async def quorum(self) -> None:
        """Return when the write is committed: at once, if it was acknowledged so, else after asking.

        Raises ConsistencyNotMet when it was rolled back, OutcomeUnknown when the client's timeout passes first.
        """
        await self._reach("quorum")

    async def all(self) -> None:
        """Return when every member has the write.

        Raises what `quorum` raises, and ConsistencyNotMet, with "quorum" as `detail["met"]`, when it has come no
        further than that in time.
        """
        await self._reach("all")

    async def _reach(self, level: str) -> None:
        if not self.is_known_at(level):
            assert self._source is not None, "a client's receipt can ask"
            await self._source.reach(self, level)

    def is_known_at(self, level: str) -> bool:
        """Whether it has been told that the write is at this level ("quorum" or "all")."""
        told = (self.consistency, self._state)
        return self.version is None or "all" in told or (level == "quorum" and "quorum" in told)


@dataclass(eq=False, slots=True)
class Count(Receipt):
    """What `incr` returns: a receipt that has the counter's new value as well, as text and as a number."""

    text: str = field(default="", kw_only=True)

    @property
    def value(self) -> int:
        """Raises ValueError for more digits than Python's `int` reads (`sys.set_int_max_str_digits`)."""
        return int(self.text)


class ReadState(NamedTuple):
    """What a read at ONE was answered from: a replica that had the group's log up to (epoch, seq), and had heard from
    its primary `age_ms` ago."""

    epoch: int
    seq: int
    age_ms: int


@dataclass(eq=False, slots=True)
class Entry:
    """What a read returns. An absent key has `found` False, and None for value, version and expires_at.

    `expires_at` is in milliseconds since the Unix epoch, None when the key has no lifetime. `read` tells how fresh a
    read at ONE is; None at the other levels, which are never stale.
    """

    key: bytes
    value: bytes | None
    version: Version | None
    expires_at: int | None = None
    read: ReadState | None = None

    @property
    def found(self) -> bool:
        return self.version is not None

    @classmethod
    def from_wire(cls, fields: dict[str, Any]) -> Entry:
        """Raises the failure if it is one."""
        if "code" in fields:
            raise from_body(fields)
        version = fields.get("version")
        return cls(
            fields["key"], fields.get("value"), version and (version[0], version[1]),
            fields.get("expires_at"),
        )  # fmt: skip

    @property
    def text(self) -> str | None:
        """The value as UTF-8 text; None when the key is absent. Raises UnicodeDecodeError when it is no text."""
        return None if self.value is None else self.value.decode()


@dataclass(eq=False, slots=True)
class PastVersion:
    """One write of a key's history.

    `op` is put, delete, incr, touch or expire; `value` is what the key had from then on, None when it was gone;
    `time_ms` is the primary's, in milliseconds since the Unix epoch; `request_id` ("<client>:<number>") names the
    request, None for what no client asked for.
    """

    version: Version
    op: str
    value: bytes | None
    time_ms: int
    request_id: str | None

    @classmethod
    def from_wire(cls, fields: dict[str, Any]) -> PastVersion:
        epoch, seq = fields["version"]
        value, request_id = fields.get("value"), fields.get("request_id")
        return cls((epoch, seq), fields["op"], value, fields["time"], request_id)


@dataclass(eq=False, slots=True)
class Rows:
    """What a SQL query returns: the names of its columns, and its rows, a value for each column.

    A value is None, bool, int, float, str, bytes, list or dict; times are ISO 8601 text in UTC.

    for row in await db.sql("SELECT op, count(*) AS n FROM oplog GROUP BY op"):
        print(row.op, row.n)
    """

    columns: list[str]
    rows: list[list[Any]]

    def __iter__(self) -> Iterator[Any]:
        """Rows as named tuples. Columns whose names are not Python's are `_0`, `_1` and so on, by their position."""
        row: Any = namedtuple("Row", self.columns, rename=True)  # type: ignore[misc]  # not known before
        return map(row._make, self.rows)


class ClusterStats(NamedTuple):
    """The cluster in numbers, as the node that was asked knows it."""

    total_nodes: int
    healthy_nodes: int
    total_shards: int
    under_replicated_shards: int
    keys: int
    bytes: int
    average_latency_ms: float | None
    """Mean time to answer of the node that was asked, since it started; None before its first request."""
    map_version: int
    suspects: list[str]
    """Nodes that were lately reported as silent."""

    @classmethod
    def from_wire(cls, stats: dict[str, Any]) -> ClusterStats:
        under_replicated = sum(g["shards"] for g in stats["groups"] if g["under_replicated"])
        return cls(
            stats["total_nodes"], stats["healthy_nodes"], stats["total_shards"], under_replicated,
            stats["keys"], stats["bytes"], stats["average_latency_ms"], stats["map_version"],
            [suspect["node"] for suspect in stats["suspects"]],
        )  # fmt: skip
