"""The effects that a node's machine sends to its log and to its state (nodes/storage).

Most are a `DiskQuery`, which declares its result. Results with many rows have plain tuples, for speed.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, Protocol, TypeAlias, TypeVar

from msgspec import Struct

from bus_kv.protocol.amnesia import AmnesiaByGroup
from bus_kv.protocol.format import FORMAT
from bus_kv.protocol.integrity import Damage
from bus_kv.protocol.keys import KeySet
from bus_kv.protocol.logged import LoggedBatch, Returned
from bus_kv.protocol.messages.scrub import BucketSum, SumsWanted
from bus_kv.protocol.messages.snapshot import ChunkCursor
from bus_kv.protocol.ranges import NO_HANDOFF, NO_TOKENS, Handoff, Ranges
from bus_kv.protocol.sql import Parameters, Scan

if TYPE_CHECKING:
    from bus_kv.protocol.imports import Import

Record: TypeAlias = tuple[bytes, int, int, int | None, int | None]
"""A key's record, with the indexes below. A plain tuple is cheaper to make than a named one."""
VALUE: Final = 0
RECORD_EPOCH: Final = 1
RECORD_SEQ: Final = 2
EXPIRES_AT: Final = 3
"""A log time in milliseconds, or None."""
WRITTEN_AT: Final = 4
"""The log time of the write in milliseconds. None for a record that was written before format 3."""
Result = TypeVar("Result")


@dataclass(slots=True)
class DiskQuery(Generic[Result]):
    """An effect that completes with one `Answered` event, which has a `Result` or `Failed`."""

    ticket: int = field(default=0, kw_only=True)
    """Assigned by `NodeDisk.query`."""

    def answer(self, result: Result | Failed) -> Answered:
        return Answered(self.ticket, result)


@dataclass(frozen=True, slots=True)
class Failed:
    """Why a query has no result. A retry may succeed."""

    reason: str
    code: str = ""
    """Only for `Sql`: the code of the error that the user gets."""
    is_damage: bool = False
    """Whether the files are damaged there, so that a retry is in vain."""


@dataclass(slots=True)
class Answered:
    """The event that completes a `DiskQuery`."""

    ticket: int
    result: object


class QueryDisk(Protocol):
    """`NodeDisk.query`. Pass a function or a lambda, because mypy does not check a `partial` as a callback."""

    def __call__(self, query: DiskQuery[Result], on_result: Callable[[Result | Failed], None], /) -> None: ...


# ---- the log ----


class Append(Struct):
    """One transaction of the log. All its rows become durable together."""

    ticket: int
    entries: list[EntryRow | Truncation]
    """Applied in order."""
    replicas: list[ReplicaRow]
    map: dict[str, Any] | None = None
    """The change of the shard map, as `document_change` returns it. This copy can restore a lost map."""
    deleted: list[str] = []
    """Groups whose entries and promises are deleted."""
    set_aside: list[str] = []
    """Groups whose promises are deleted. Their entries may exist nowhere else, so they are kept as discarded
    entries."""
    amnesia: AmnesiaByGroup | None = None
    """The groups with amnesia, if they have changed."""
    is_probe: bool = False
    """Whether to write to the disk even if there are no rows."""


class EntryRow(Struct, frozen=True):
    group: str
    last: int
    epoch: int
    body: bytes


@dataclass(frozen=True, slots=True)
class Truncation:
    """Move a group's entries after `last` to the discarded entries, because a later epoch has a different log (R2)."""

    group: str
    last: int
    keep: bool = True
    """False if a snapshot replaces the entries. In that case they are deleted."""


@dataclass(frozen=True, slots=True)
class ReplicaRow:
    """The durable state of a replica besides its log. There is one row per group.

    It must survive a restart, because a promise only grows (R1) and an epoch is opened only once (R7).
    """

    group: str
    promised_epoch: int
    promised_nonce: str
    opened_epoch: int
    record: dict[str, Any]
    """The newest group record that the replica knows."""
    base_seq: int = 0
    """After a snapshot: the seq up to which the state replaces the log. The log may be empty."""

    def owns(self, mark: Watermark) -> bool:
        """Return whether a watermark belongs to this replica, and not to a deleted group with the same id."""
        return bool(mark.created == self.record.get("created", 0))


class LogPage(NamedTuple):
    nearest: tuple[int, int] | None
    """The last position in the log whose epoch and seq are both at most those of `LogRead.after`."""
    entries: list[EntryRow]
    """Without a nearest position, they start at the beginning of the log."""


@dataclass(slots=True)
class LogRead(DiskQuery[LogPage]):
    """Read a group's log entries after the position `after`, up to `bytes_max` in total but at least one."""

    group: str
    after: tuple[int, int]
    bytes_max: int


@dataclass(slots=True)
class DiscardedRead(DiskQuery[list[tuple[int, EntryRow]]]):
    """Delete a group's discarded entries up to row `reported`, and read the next ones with their row numbers.

    They are returned oldest first, up to `bytes_max` in total. The first one is returned regardless of its size.
    """

    group: str
    reported: int
    bytes_max: int


@dataclass(slots=True)
class Trim:
    """Allow the log to delete a group's entries up to seq `last`."""

    group: str
    last: int


# ---- the state ----


class Ended(NamedTuple):
    """Records in `ranges` from before `epoch` have seen the log time `time_ms`. Those that had expired stay expired."""

    epoch: int
    time_ms: int
    ranges: Ranges


class Inherited(NamedTuple):
    """An epoch of another group that came with a detached range. Its writes between `first` and `end` are committed."""

    epoch: int
    first: int
    end: int
    is_over: bool
    """No later write of the epoch is committed."""
    gained_seq: int
    """The seq at which this group gained the detached range."""


class Origin(NamedTuple):
    """How a group got the tokens [start, end). A watch needs this to continue a cursor from before then."""

    start: bytes
    end: bytes
    created: int
    """The map version that ordered the creation of the range. It stays the same across handoffs."""
    left: tuple[int, int]
    arrived: tuple[int, int]
    """The positions of the donor's loss, (0, 0) for a new range, and of the gain. No write lies between them."""


def clipped_origins(origins: Sequence[Origin], ranges: Ranges) -> list[Origin]:
    """Return the parts of the origins that lie in these ranges."""
    return [o._replace(start=start, end=end) for o in origins for start, end in ranges.clipped(o.start, o.end).pairs]


class Forgotten(NamedTuple):
    """Retention has deleted the oplog of the tokens [low, high) up to a version. `created` is as in `Origin`."""

    low: bytes
    high: bytes
    created: int
    epoch: int
    seq: int
    time_ms: int

    @property
    def version(self) -> tuple[int, int]:
        return self.epoch, self.seq


@dataclass(frozen=True, slots=True)
class Watermark:
    """The last log entry that a group's state contains, and a summary of the group at that entry.

    The field names are part of the formats on disk and on the wire, where a watermark is called `mark` for short.
    """

    epoch: int = 0
    last: int = 0
    time_ms: int = 0
    keys: int = 0
    data_bytes: int = 0
    """Total size of values and tokens, without keyspace prefixes."""
    lineage: tuple[tuple[int, int], ...] = ()
    """(epoch, seq) of every opening entry up to here, in log order."""
    ranges: Ranges = NO_TOKENS
    """The tokens that the group has. Keys are checked against these, never against the map (R11)."""
    ranges_version: int = 0
    """The map version that ordered the last change of `ranges`. An older order is refused (H2)."""
    created: int = 0
    """The group's first epoch. It distinguishes the group from a deleted one with the same id."""
    held: bytes = b""
    """The encoded holds and decisions of transactions (protocol/transactions.py)."""
    set_back: tuple[Ended, ...] = ()
    """The points at which a new epoch or a handoff set log time back. Each is kept until log time catches up."""
    handed: Handoff = NO_HANDOFF
    """The last handoff in the log, as donor or as recipient."""
    inherited: tuple[Inherited, ...] = ()
    origins: tuple[Origin, ...] = ()
    """Ascending. They cover `ranges`, and the ranges of a handoff that the last change of ranges gave away."""
    whole_seq: int = 0
    """A state from a snapshot may lack rows until its watermark reaches this seq. 0 if the state is complete."""
    purged: tuple[int, int] = (0, 0)
    """The version of the newest purge, in this log or in one from which it has gained a detached range."""
    refreshed: tuple[int, int] = (0, 0)
    """Likewise, the end of the newest entry with a refresh."""


def watermark_of(fields: Mapping[str, Any]) -> Watermark:
    """Build a watermark from decoded fields, whose tuples have become lists. A newer release's fields are dropped."""
    number, donor, recipient, bounds, epoch = fields["handed"]
    typed = {
        "lineage": tuple(map(tuple, fields["lineage"])),
        "ranges": Ranges(fields["ranges"]),
        "set_back": tuple([Ended(e, ms, Ranges(own)) for e, ms, own in fields["set_back"]]),
        "handed": Handoff(number, donor, recipient, Ranges(bounds), epoch),
        "inherited": tuple(map(Inherited._make, fields["inherited"])),
        "origins": tuple([Origin(s, e, n, tuple(a), tuple(z)) for s, e, n, a, z in fields["origins"]]),
        "purged": tuple(fields.get("purged", (0, 0))),
        "refreshed": tuple(fields.get("refreshed", (0, 0))),
    }
    known = {name: fields[name] for name in fields if name in Watermark.__dataclass_fields__}
    return Watermark(**{**known, **typed})


class ShardBounds(NamedTuple):
    """The keyspace and shard of the tokens [start, end). Logs and tables do not store these names."""

    start: bytes
    end: bytes
    keyspace: str
    shard: str


Clients: TypeAlias = Sequence[tuple[str, int]]
"""(client, highest request number), the least recent client first."""


class Flushed(NamedTuple):
    mark: Watermark
    """As stored: the state may have corrected its keys and bytes."""
    detached: Watermark | None = None
    """The watermark of the detached range that the flush gives."""
    clients: Clients = ()
    """Those of the detached range that the flush takes."""
    sums: list[BucketSum] | None = None
    """For `Flush.compared`. None if they cannot be computed."""


@dataclass(slots=True)
class Flush(DiskQuery[Flushed]):
    """Write a group's committed operations and its new watermark in one transaction. It is retried until it succeeds.

    A range that is gained without a handoff starts empty.
    """

    group: str
    records: dict[bytes, Record | None]
    """The newest record of each written key. None for a deleted key."""
    batches: list[LoggedBatch]
    mark: Watermark
    rolled_back: list[LoggedBatch] = field(default_factory=list)
    """Batches that were truncated from some replica's log. Versions that the oplog already has are skipped."""
    lost: Ranges = NO_TOKENS
    """The tokens that the last entry removed from the group. Their records and history become invisible, and the
    state subtracts their keys and bytes from the watermark."""
    gives: bool = False
    """The lost rows and all request ids of the group become the detached range `mark.handed.detached_name`.

    The detached range's watermark is `mark` with the ranges, keys and bytes of the handoff, and without holds.
    `SnapshotRead`, `Load` and `Drop` accept the name of a detached range as `group`.
    """
    takes: bool = False
    """The group absorbs the records, history and request ids of the detached range `mark.handed.detached_name`, and the
    state adds its keys and bytes to the watermark."""
    is_urgent: bool = False
    """A handoff waits for this flush, so checkpoints and retention are postponed."""
    recount: bool = False
    """The state recounts the keys and bytes of the watermark."""
    size: int = 0
    """The size of the flushed entries in the log, in bytes."""
    imports: list[Import] = field(default_factory=list)
    """They precede the batches, and create the keys that are absent. The state adds those to the watermark's totals."""
    compared: SumsWanted | None = None
    """The state sums the records after this flush, and before the next."""


class Unread(Struct, frozen=True, gc=False):
    """Placeholder for a value on disk, with its length."""

    value_bytes: int

    def __len__(self) -> int:
        return self.value_bytes


RecordRow: TypeAlias = tuple[bytes, bytes | Unread, int, int, int | None, int | None]
"""(key, value, epoch, seq, expires_at, write time)."""


@dataclass(slots=True)
class Lookup(DiskQuery[list[RecordRow]]):
    """Read records by key, in any order. Absent keys are omitted.

    The records of `heads` have `Unread` as their value. Those of `whole` lack their expiry and write time, which the
    sender knows. The sender bounds the size of their values.
    """

    group: str
    heads: list[bytes]
    whole: list[bytes]


NEVER_MS = 2**62
INLINE_BYTES_MAX = 4000
"""A longer value is large, and is stored apart. DuckDB itself moves a value out of its block at 4096 bytes."""
HEAD = struct.Struct("6q")
"""A record's head: value length, epoch, seq, expires_at or NEVER_MS, write time or 0, position in the cache or 0."""


class KeyPage(NamedTuple):
    walk: int
    end: bytes
    """The page has all keys from the start of the first range up to here. This lies in that range or is its end."""
    keys: list[bytes]
    """Ascending."""
    heads: bytes
    """A packed `HEAD` for each key."""


@dataclass(slots=True)
class KeysIn(DiskQuery[KeyPage]):
    """Read up to `count` keys. With `walk` from the page before, they may have been read together with that page."""

    group: str
    ranges: Ranges
    count: int
    walk: int = 0


RunRow: TypeAlias = tuple[Sequence[int], Sequence[int], bytes, bytes, int, int, int, dict[int, Returned]]
"""A logged batch: (numbers, indexes, outcomes, digests, epoch, first seq, time_ms, returned values)."""
ClientRow: TypeAlias = tuple[str, int, int | None, Sequence[RunRow]]
"""(client, floor, highest number, runs). The results of other numbers up to the floor are forgotten."""


@dataclass(slots=True)
class RequestsOf(DiskQuery[list[ClientRow]]):
    """Read the logged batches that may contain some request numbers. Each client of `spans` gets one row."""

    group: str
    spans: list[tuple[str, int, int]]
    """(client, first number, last number)."""
    unlisted: Sequence[str] = ()
    """The clients whose highest number is wanted. It is None for the others, because it costs a second scan."""


VersionRow: TypeAlias = tuple[int, int, str, bytes | None, int, str | None, int | None]
"""(epoch, seq, op, value, time_ms, client, number)."""


@dataclass(slots=True)
class HistoryOf(DiskQuery[list[VersionRow]]):
    """Read up to `limit` versions of a key below `before`, newest first."""

    group: str
    key: bytes
    before: tuple[int, int] | None
    limit: int
    bytes_max: int


@dataclass(slots=True)
class KeptVersions(DiskQuery[list[tuple[int, int]]]):
    """Select the versions that the oplog has, and that no purge has removed."""

    group: str
    versions: list[tuple[int, int]]


Details: TypeAlias = tuple[str | None, str | None]
"""(request id, trace id)."""
ChangeRow: TypeAlias = tuple[int, int, bytes, bytes | None, int, int, int, int | None, str | None, Details | None]
"""(epoch, seq, token, value, kind, outcome, time_ms, expires_at, transaction id, details if they are wanted)."""
ROW_TOKEN: Final = 2
ROW_VALUE: Final = 3
ROW_KIND: Final = 4


class OplogPage(NamedTuple):
    forgotten: list[Forgotten]
    rows: list[ChangeRow]


@dataclass(slots=True)
class ChangesRead(DiskQuery[OplogPage]):
    """Read the oplog of `ranges` in the order of versions, after `after` and up to `last`.

    The read ends after `limit` rows, or when their values reach `bytes_max`. The user's key must be in `keys`, and
    `ranges` must lie within their tokens.
    """

    group: str
    ranges: Ranges
    keys: KeySet
    after: tuple[int, int]
    last: tuple[int, int]
    limit: int
    bytes_max: int
    values: bool = True
    details: bool = False

    def goes_on(self, rows: list[ChangeRow]) -> bool:
        """Return whether more rows may follow `rows`."""
        return len(rows) >= self.limit or sum([len(row[ROW_VALUE] or b"") for row in rows]) >= self.bytes_max


@dataclass(slots=True)
class Sql(DiskQuery[list[bytes]]):
    """Run a user's query in a process that asks for rows with `RowsWanted`. Each page of the result is a reply."""

    query: str
    codec: str
    is_arrow: bool
    cursor: str
    """The cursor of page n is "<cursor>.<n>"."""
    page_bytes: int
    rows_max: int
    bytes_max: int
    timeout_ms: int
    spent_ms: int = 0
    """The part of the timeout that earlier attempts have used."""
    parameters: Parameters = field(default_factory=list)
    format: int = FORMAT
    """That of the cluster, which decides the columns of the views."""


@dataclass(slots=True)
class Feed:
    """Answer the `RowsWanted` of the query with this ticket. No event follows."""

    ticket: int
    piece: bytes | None
    """An Arrow IPC stream, or the columns of a cluster view in CBOR. Empty ends the scan; None stops the query."""


@dataclass(slots=True)
class BeginRead(DiskQuery[dict[str, list[bytes]]]):
    """Begin a read transaction for the scans of an SQL query. The result has the bounds of each group's tokens."""

    read: str
    groups: list[str]
    lifetime_ms: int


class ScanChunk(NamedTuple):
    chunk: bytes | None
    """None at the end of the scan. It may be empty before."""
    ends_piece: bool


@dataclass(slots=True)
class ReadChunk(DiskQuery[ScanChunk]):
    """Continue a scan."""

    read: str
    scan: int
    number: int
    bytes_max: int
    begins: Scan | None
    is_remote: bool


@dataclass(slots=True)
class EndRead(DiskQuery[None]):
    read: str


class StateChunk(NamedTuple):
    table: str
    chunk: bytes
    following: ChunkCursor | None
    """None after the last chunk."""
    is_unreadable: bool = False
    """The next row is damaged. The chunk is empty, and `following` is where it should have begun."""


@dataclass(slots=True)
class SnapshotRead(DiskQuery[StateChunk]):
    """Read a chunk of a group's state as of position `last`.

    `cursor` is None for the first chunk. Later versions are omitted. Rows from a detached range have lower epochs, so
    they are included.
    """

    group: str
    last: tuple[int, int]
    cursor: ChunkCursor | None
    bytes_max: int


class ExportChunk(NamedTuple):
    rows: bytes
    """A compressed Arrow IPC stream with the user's key, value, epoch, seq and expires_at, or empty."""
    after: list[int] | None
    """The version after which the next chunk begins, or None at the end."""


@dataclass(slots=True)
class Export(DiskQuery[ExportChunk]):
    """Read the first records with versions in (after, until] of some tokens, which belong to one keyspace."""

    group: str
    ranges: Ranges
    after: tuple[int, int]
    until: tuple[int, int]
    bytes_max: int
    purged: tuple[int, int] = (0, 0)
    """`Watermark.purged` of the last flush. Rows that were read ahead under another one are read again."""
    omitted: Sequence[bytes] = ()
    """The user's keys with a purge that is not flushed."""


@dataclass(slots=True)
class ClientsOf(DiskQuery[Clients]):
    """List the LISTED_CLIENTS_MAX most recent clients."""

    group: str


@dataclass(slots=True)
class SaveRecords(DiskQuery[list[str]]):
    """Export a group's records to the data directory, one Parquet file per keyspace. The result has their paths."""

    group: str
    keyspaces: Mapping[bytes, str]
    """Prefix -> name. The file of any other keyspace is named after its number."""


@dataclass(slots=True)
class Load(DiskQuery[None]):
    """Write a chunk of a snapshot.

    A load without a table clears the group and begins the snapshot. A load with a watermark completes it and makes it
    visible.
    """

    group: str
    table: str
    chunk: bytes
    mark: Watermark | None = None
    ranges: Ranges = NO_TOKENS
    """In the first load: the tokens that the chunks may contain."""
    later: Sequence[bytes] = ()
    """The next chunks of the table. One transaction for several is much cheaper."""
    is_merged: bool = False
    """Whether the table has been loaded from another source before. The newer version of a record stays."""


@dataclass(slots=True)
class Drop(DiskQuery[None]):
    """Remove a deleted group or a detached range from the state."""

    group: str


# ---- damage ----


class FilesChecked(NamedTuple):
    fraction: float
    """1 at the end of the pass."""
    wrong: list[bytes]
    """Tokens of the rows with a wrong checksum so far."""
    took_ns: int = 0


@dataclass(slots=True)
class CheckFiles(DiskQuery[FilesChecked]):
    """Take one short step of a pass over the log and the state. What it finds arrives as `DamageFound`."""

    is_first: bool


@dataclass(slots=True)
class NoteDamage:
    """Record the damage in the data directory, so that the next process knows it too. No event follows."""

    damage: Damage


@dataclass(slots=True)
class DeleteOldFiles:
    """Delete the files of an earlier incarnation, which a repair has moved aside. No event follows."""

    incarnation: str


PointQuery: TypeAlias = (
    Lookup
    | KeysIn
    | RequestsOf
    | HistoryOf
    | KeptVersions
    | SnapshotRead
    | Export
    | ClientsOf
    | SaveRecords
    | ChangesRead
)
ScanStep: TypeAlias = BeginRead | ReadChunk | EndRead
StateWrite: TypeAlias = Flush | Load | Drop
StateEffect: TypeAlias = StateWrite | PointQuery | Sql | Feed | ScanStep | CheckFiles | NoteDamage | DeleteOldFiles
