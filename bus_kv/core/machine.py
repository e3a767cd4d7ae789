"""The contract between machines, which decide, and drivers, which do I/O.

A machine is told what happened by `step(event, now_ns)`; what it wants done is collected until the driver takes it as
one Ready. It never blocks, sleeps, reads a clock or draws its own randomness: time is an argument in nanoseconds since
the Unix epoch that never goes back within a process, and randomness is handed to its constructor.

The turn of a driver: step the events of the bounded inbox, take one Ready, hand `append` to the log, send the rest.
When the log is durable the driver steps AppendCompleted, and the machine releases what depended on it. That is group
commit: whatever arrived while one commit was on its way shares the next (after etcd's raft, "Ready"). A turn ends early
once the machine is full: what came of its first events then travels while the rest is worked on.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeAlias

from bus_kv.protocol.ranges import NO_HAND_OVER, NO_TOKENS, HandOver, Ranges

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from bus_kv.protocol.logged import LoggedBatch
    from bus_kv.protocol.shapes import TraceContext

    Record: TypeAlias = tuple[bytes, int, int, int | None]
    """(value, epoch, seq, expires_at)."""
    Lineage: TypeAlias = tuple[tuple[int, int], ...]
    """(epoch, seq) of opening entries, one after the other."""

CHANGES_MAX = 8
"""Changes of a turn that have a line of their own in the log."""

# ---- events: something happened ----


@dataclass(slots=True)
class Received:
    """A message came in. `channel` names the subscription, `name` the subject's telling token (verb, shard, group,
    node)."""

    channel: str
    name: str
    body: bytes
    reply: str = ""
    headers: Mapping[str, str] | None = None


@dataclass(slots=True)
class Responded:
    """An answer to a Request; `body` None means that the subject has no subscriber (NATS "no responders")."""

    correlation: int
    body: bytes | None


@dataclass(slots=True)
class AppendCompleted:
    """Everything appended with a ticket up to this one is durable."""

    ticket: int


@dataclass(slots=True)
class AppendStalled:
    """The log cannot take more for now (disk full). It tries again by itself; nothing is lost or out of order."""

    reason: str


@dataclass(slots=True)
class Stored:
    """An answer of the map's store. `document` None and `failure` None: no such key; an empty one: something that is no
    document. A failure is of unknown outcome unless `conflict`: then the compare-and-set found another revision and
    changed nothing."""

    correlation: int
    revision: int = 0
    document: dict[str, Any] | None = None
    failure: str | None = None
    conflict: bool = False


@dataclass(slots=True)
class Answered:
    """The state's answer to a query or a flush. `failure` says why there is none; asking again later may help."""

    ticket: int
    rows: list[Any] = field(default_factory=list)
    failure: str | None = None


@dataclass(slots=True)
class FlushStalled:
    """The state cannot take more for now (disk full). It tries again by itself; an empty reason: it goes on."""

    reason: str


@dataclass(slots=True)
class Checkpointed:
    """The state is whole up to these seqs, by group, without the write-ahead log of its own."""

    lasts: dict[str, int]


Event: TypeAlias = (
    Received | Responded | AppendCompleted | AppendStalled | Stored | Answered | FlushStalled
    | Checkpointed
)  # fmt: skip

# ---- effects: something to do ----


@dataclass(slots=True)
class Publish:
    subject: str
    body: bytes
    headers: Mapping[str, str] | None = None


@dataclass(slots=True)
class Request:
    """Publish with a reply subject that leads back here as Responded. No deadline: the machine keeps its own."""

    correlation: int
    subject: str
    body: bytes
    headers: Mapping[str, str] | None = None


@dataclass(slots=True)
class Subscribe:
    """Listen on a channel, of a shard, of a group or of the process; `active` False ends it."""

    channel: str
    name: str
    active: bool


@dataclass(slots=True)
class StoreGet:
    correlation: int
    key: str


@dataclass(slots=True)
class StoreCas:
    """Put `document` under `key` if the key's revision still is `revision` (0: the key does not exist)."""

    correlation: int
    key: str
    revision: int
    document: dict[str, Any]


@dataclass(slots=True)
class Halt:
    """End the process with this exit code, telling the operator why."""

    exit_code: int
    message: str


@dataclass(slots=True)
class Warn:
    """Tell the operator, in the log, what is wrong."""

    message: str


@dataclass(slots=True)
class Note:
    """Tell the operator, in the log, what has changed."""

    message: str


def notes_of(changes: Sequence[str]) -> list[Note]:
    """A line for each of the changes that were made at once; of many groups the first few."""
    notes = [*map(Note, changes[:CHANGES_MAX])]
    if len(changes) > CHANGES_MAX:
        notes.append(Note(f"and {len(changes) - CHANGES_MAX} more such changes"))
    return notes


@dataclass(slots=True)
class Span:
    """A step of a traced request, told when it has ended: see core/tracing.py."""

    name: str
    trace_id: str
    id: str
    parent_id: str
    """Empty: the trace begins with it."""
    start_ns: int
    attributes: dict[str, Any]
    links: list[TraceContext] = field(default_factory=list)
    end_ns: int = 0
    failure: str = ""
    """The code of the failure with which it has ended."""

    @property
    def context(self) -> TraceContext:
        """For its children."""
        return f"00-{self.trace_id}-{self.id}-01"


@dataclass(slots=True)
class Trim:
    """Entries of a group up to this seq are no longer needed in the log."""

    group: str
    last: int


class Ended(NamedTuple):
    """Records of these tokens from before this epoch have seen this log time. What had ended by then stays ended."""

    epoch: int
    time_ms: int
    ranges: Ranges


class Inherited(NamedTuple):
    """An epoch of another group, which has come with a part: its writes between `first` and `end` are committed."""

    epoch: int
    first: int
    end: int
    is_over: bool
    """No later write of the epoch is committed."""
    gained_seq: int
    """Where the own log has gained the part."""


@dataclass(frozen=True, slots=True)
class Mark:
    """Up to where the state of a group holds its log: (epoch, seq) and time of the last entry; what it amounts to."""

    epoch: int = 0
    last: int = 0
    time_ms: int = 0
    keys: int = 0
    data_bytes: int = 0
    """Of values, and of tokens without the prefix of their keyspace."""
    lineage: Lineage = ()
    """(epoch, seq) of every opening entry up to here: which epochs are part of the log, and from where."""
    ranges: Ranges = NO_TOKENS
    """The tokens that the group has (R11)."""
    ranges_version: int = 0
    """The version of the map that has ordered the last change of them (H2)."""
    created: int = 0
    """The group's first epoch. A deleted group that had the same id has another one."""
    held: bytes = b""
    """What transactions hold in the group, and what it has decided: see protocol/transactions.py."""
    set_back: tuple[Ended, ...] = ()
    """Where log time has gone back, by a new epoch or by a hand-over, until it has caught up."""
    handed: HandOver = NO_HAND_OVER
    """The last one in the log, as giver or as taker."""
    inherited: tuple[Inherited, ...] = ()
    whole_seq: int = 0
    """The state stems from a snapshot, and may lack rows until its mark has reached this seq. 0: it lacks none."""


def mark_of(fields: Mapping[str, Any]) -> Mark:
    """A mark from its fields by name, in which a codec has made lists of all tuples."""
    number, giver, taker, bounds, epoch = fields["handed"]
    typed = {
        "lineage": tuple(map(tuple, fields["lineage"])),
        "ranges": Ranges(fields["ranges"]),
        "set_back": tuple([Ended(e, ms, Ranges(own)) for e, ms, own in fields["set_back"]]),
        "handed": HandOver(number, giver, taker, Ranges(bounds), epoch),
        "inherited": tuple(map(Inherited._make, fields["inherited"])),
    }
    return Mark(**{**fields, **typed})


class ShardBounds(NamedTuple):
    """The names that users have for the tokens [start, end). Logs and tables do not know them."""

    start: bytes
    end: bytes
    keyspace: str
    shard: str


@dataclass(slots=True)
class Flush:
    """Bring committed operations of one group into the state, all of them with the mark in one transaction ->
    [the mark as the state has it now]. A range that is gained from nobody begins empty."""

    ticket: int
    group: str
    records: dict[bytes, Record | None]
    """Newest record of every key they wrote; None: deleted."""
    batches: list[LoggedBatch]
    mark: Mark
    rolled_back: list[LoggedBatch] = field(default_factory=list)
    """What was taken out of some replica's log; of these versions, what the oplog has already is left out."""
    lost: Ranges = NO_TOKENS
    """The last entry has taken these tokens from the group. No query of the group finds their records and history any
    more, and the state takes their keys and bytes off the mark."""
    gives: bool = False
    """What is lost becomes the part `mark.handed.part`, with all requests that the group knows -> [mark, mark of the
    part]. The latter is `mark` with the ranges of the hand-over, their keys and bytes, and nothing held. The state
    keeps a part like a group that is never flushed: its name stands for `group` in SnapshotRead, Load and Drop."""
    takes: bool = False
    """The last entry has gained the part `mark.handed.part`. Its records, history and requests are the group's from now
    on, its keys and bytes are added to the mark, and the part is gone -> [mark, `ClientsOf` the part]."""
    is_urgent: bool = False
    """Keys wait for a hand-over, or are about to: upkeep of the state has time."""
    recount: bool = False
    """The state counts keys and bytes of the mark anew."""
    size: int = 0
    """Bytes of its entries in the log."""


@dataclass(frozen=True, slots=True)
class Unread:
    """In place of a value that was left on disk, and as long."""

    value_bytes: int

    def __len__(self) -> int:
        return self.value_bytes


@dataclass(slots=True)
class Lookup:
    """Records of these keys -> [reached, (key, value, epoch, seq, expires_at)…], absent keys left out.

    First those of `heads`, all of them with Unread in place of the value. Then those of `whole` in order, at least the
    first, up to the one with which values come to `bytes_max`; `reached` tells how many keys of `whole` were gone
    through by then.
    """

    ticket: int
    group: str
    heads: list[bytes]
    whole: list[bytes]
    bytes_max: int


@dataclass(slots=True)
class RangeRead:
    """Records of [start, end) in key order -> [(key, value, epoch, seq, expires_at)]: `limit` of them, or up to the one
    with which keys and values come to `bytes_max`, or all there are. `values` False leaves None in place of all values.
    """

    ticket: int
    group: str
    start: bytes
    end: bytes | None
    limit: int
    bytes_max: int
    reverse: bool = False
    values: bool = True
    keys: tuple[bytes, bytes | None] | None = None
    """Of a hash keyspace: only records whose key, behind its hash, lies in this range."""

    def goes_on(self, rows: list[Any]) -> bool:
        """Whether the range may hold more than these rows."""
        sizes = sum([len(row[0]) + len(row[1] or b"") for row in rows])
        return len(rows) >= self.limit or sizes >= self.bytes_max


@dataclass(slots=True)
class RangeCount:
    """How many keys lie in [start, end) -> [count]. `keys` as in RangeRead."""

    ticket: int
    group: str
    start: bytes
    end: bytes | None
    keys: tuple[bytes, bytes | None] | None = None


@dataclass(slots=True)
class KeysAfter:
    """The next keys in the order of the table, from position `after` on -> [(position, [keys])], [] at its end."""

    ticket: int
    group: str
    after: int
    count: int


@dataclass(slots=True)
class Expiring:
    """Records with a lifetime, in the order of (expires_at, key), behind this place ->
    [(expires_at, key, seq, epoch, length of the value)], `limit` at most."""

    ticket: int
    group: str
    after: tuple[int, bytes]
    limit: int


@dataclass(slots=True)
class RequestsOf:
    """Logged batches of a client that may hold these request numbers, and its floor ->
    [floor, (numbers, indexes, outcomes, epoch, first, time_ms)…]."""

    ticket: int
    group: str
    client: str
    first: int
    last: int


@dataclass(slots=True)
class HistoryOf:
    """Versions of a key below `before` (epoch, seq), newest first ->
    [(epoch, seq, op, value, time_ms, client, number)], `limit` at most."""

    ticket: int
    group: str
    key: bytes
    before: tuple[int, int] | None
    limit: int
    bytes_max: int


@dataclass(slots=True)
class Sql:
    """A user's query over the kv and oplog of these groups -> [columns, rows]; a failure carries code and message."""

    ticket: int
    groups: list[str]
    query: str
    rows_max: int
    bytes_max: int
    timeout_ms: int
    shards: Sequence[ShardBounds] = ()
    """Of these groups, ascending. Rows outside them are not shown."""


@dataclass(slots=True)
class LogRead:
    """Entries of a group's log behind a place -> [have, entries]: the last (epoch, seq) in the log that is beyond
    `after` in neither, and the rows behind `after` up to `bytes_max`, one at least. Where there is no such end `have`
    is None and the rows are those with which the log begins."""

    ticket: int
    group: str
    after: tuple[int, int]
    bytes_max: int


@dataclass(slots=True)
class DiscardedRead:
    """Forget the discarded entries of a group up to place `told`, then read those after it ->
    [(place, EntryRow)…], the oldest first, up to `bytes_max`, one at least if there is any."""

    ticket: int
    group: str
    told: int
    bytes_max: int


@dataclass(slots=True)
class SnapshotRead:
    """A chunk of a group's state as it was at the position `last` -> [table, chunk, place of the next chunk or None at
    the end]. `place` None begins. Greater versions are left out; what has come with a part has lower epochs."""

    ticket: int
    group: str
    last: tuple[int, int]
    place: Any
    bytes_max: int


@dataclass(slots=True)
class ClientsOf:
    """Clients whose requests are in the state -> [(client, newest number)]."""

    ticket: int
    group: str


@dataclass(slots=True)
class MiddleKey:
    """About the middle of the keys of [start, end) -> [key], [] when there are less than two."""

    ticket: int
    group: str
    start: bytes
    end: bytes


@dataclass(slots=True)
class RangeSizes:
    """What each of these ranges has, which ascend and do not overlap -> [(keys, bytes)], counted as in a mark."""

    ticket: int
    group: str
    ranges: Sequence[tuple[bytes, bytes]]


@dataclass(slots=True)
class SaveRecords:
    """Write a group's records into Parquet files beside the state, one for each keyspace that has any -> [paths]."""

    ticket: int
    group: str
    keyspaces: Mapping[bytes, str]
    """Prefix -> name. The file of any other keyspace is named after its number."""


@dataclass(slots=True)
class Load:
    """Write a chunk of a snapshot. Without a table it begins, and clears the group; with a mark it ends, and only then
    is there anything."""

    ticket: int
    group: str
    table: str
    chunk: bytes
    mark: Mark | None = None
    ranges: Ranges = NO_TOKENS
    """At the beginning: the tokens that the chunks may have."""


@dataclass(slots=True)
class Drop:
    """Take a deleted group out of the state, or a part."""

    ticket: int
    group: str


PointQuery: TypeAlias = (
    Lookup | RangeRead | RangeCount | KeysAfter | Expiring | RequestsOf | HistoryOf | SnapshotRead
    | ClientsOf | MiddleKey | RangeSizes | SaveRecords
)  # fmt: skip
Query: TypeAlias = PointQuery | Sql
Effect: TypeAlias = (
    Publish | Request | Subscribe | StoreGet | StoreCas | Halt | Warn | Note | Span | Trim | Flush
    | Load | Drop | LogRead | DiscardedRead | Query
)  # fmt: skip


@dataclass(slots=True)
class Append:
    """One log transaction: entry rows and replica rows, durable together or not at all."""

    ticket: int
    entries: list[EntryRow | Truncation]
    """In this order."""
    replicas: list[ReplicaRow]
    map: dict[str, Any] | None = None
    """What of the shard map has changed (R10): see `document_change`."""
    deleted: list[str] = field(default_factory=list)
    """Groups of which nothing is kept: neither entries nor what was promised."""
    set_aside: list[str] = field(default_factory=list)
    """The same, but for their entries, which may be nowhere else: they become discarded ones."""


@dataclass(frozen=True, slots=True)
class EntryRow:
    group: str
    last: int
    epoch: int
    body: bytes


@dataclass(frozen=True, slots=True)
class Truncation:
    """Move a group's entries after `last` from the log to the discarded ones: a later epoch has another log (R2)."""

    group: str
    last: int
    keep: bool = True
    """False: a snapshot takes their place; nothing is kept."""


@dataclass(frozen=True, slots=True)
class ReplicaRow:
    """What a replica must remember besides its log (R1, R7): one row per group, replaced as a whole."""

    group: str
    promised_epoch: int
    promised_token: str
    opened_epoch: int
    record: dict[str, Any]
    """The group's record, as the newest configuration told it."""
    base_seq: int = 0
    """The log is of use behind this place only, since a snapshot: the state has it up to there, even if the
    log is empty."""

    def owns(self, mark: Mark) -> bool:
        """Whether a state is this replica's, and not that of a deleted group that had the same id."""
        return bool(mark.created == self.record.get("created", 0))


@dataclass(slots=True)
class Ready:
    effects: list[Effect] = field(default_factory=list)
    append: Append | None = None


class Machine(Protocol):
    def step(self, event: Event, now_ns: int) -> None: ...

    def on_deadline(self, now_ns: int) -> None:
        """A deadline that `next_deadline_ns` told has passed; what has come since may have moved it."""

    def next_deadline_ns(self) -> int:
        """NEVER_NS: not before something comes."""

    def settle(self, now_ns: int) -> bool:
        """Do what the effects of the last turn did not have to wait for, unless another turn has done it already.

        True: it has effects of its own, so there has to be a turn.
        """

    @property
    def is_settled(self) -> bool:
        """Whether `settle` has nothing to do."""

    def take_ready(self, now_ns: int) -> Ready: ...

    @property
    def is_full(self) -> bool:
        """Whether enough was done since the last Ready: further events are for the next turn."""
