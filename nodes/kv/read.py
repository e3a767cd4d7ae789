"""Builds the replies to gets, and loads records that are not in memory."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import Any, TypeAlias

from bus_kv.core.disk import VALUE, ClientRow, Failed, Lookup, QueryDisk, RecordRow, RequestsOf, Unread
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import READ_BYTES, UNANSWERED_BYTES, Batch, BatchReply
from bus_kv.protocol.operations import READS_VALUE
from nodes.kv.dedup import DiskRuns
from nodes.kv.locks import locked_by_another
from nodes.kv.table import Known, Table, version_of

Resume: TypeAlias = Callable[[str | None], None]
"""Receives the reason why the lookup failed, or None."""

LOOKUP_KEYS_MAX = 2048
LOOKUP_BYTES_MAX = 8 << 20
"""Limits of the keys and values of one lookup, unless a single request has more."""
NUMBERS_MAX = 1000
"""Request numbers that a dedup query carries besides those of its oldest request."""
BLOCKED_BYTES = 128
"""Size of the failure of a blocked get in a reply."""
_NO_RECORD = (None, 0, 0, None, None)


def get_reply(
    batch: Batch, records: list[Known | None], blocked: list[int], bytes_max: int, last_delete: b.Version
) -> BatchReply:
    """Build the reply to a batch of GET or GET_VERSION. The `blocked` operations fail with a retriable conflict."""
    if blocked:
        bytes_max -= len(blocked) * BLOCKED_BYTES
        room = bytes_max - READ_BYTES - UNANSWERED_BYTES * len(records)
        if records[0] is not None and len(records[0][VALUE]) > room:
            blocked = [*{0, *blocked}]  # `read_reply` would keep the first value at any size
        for i in blocked:
            records[i] = None
    if batch.kinds[0] == b.GET_VERSION:
        outcomes = bytes([b.MISSING if r is None else b.FOUND for r in records])
        epochs, seqs = zip(*[last_delete if r is None else version_of(r) for r in records], strict=True)
        reply = BatchReply(outcomes, [*epochs], [*seqs], [None] * len(records))
    else:
        reply = read_reply(records, bytes_max)
    if blocked:
        reply.failures = dict.fromkeys(blocked, locked_by_another().to_body())
    return reply


def read_reply(records: list[Known | None], bytes_max: int) -> BatchReply:
    """Build a reply with as many values as fit, always including the first. The other gets are UNANSWERED."""
    outcomes = bytes([b.FOUND]) * len(records)
    rows: list[Any] = records
    if not all(records):
        outcomes = bytes([b.MISSING if r is None else b.FOUND for r in records])
        rows = [r or _NO_RECORD for r in records]
    values, epochs, seqs, expires_at, times_ms = zip(*rows, strict=True)  # `fit_values` removes Unread values
    reply = BatchReply(outcomes, [*epochs], [*seqs], [*values], times=b.packed_times(times_ms))
    if expires_at.count(None) < len(records):
        reply.expires_at = {i: at for i, at in enumerate(expires_at) if at is not None}
    fit_values(reply, bytes_max, keep=1)
    if epochs.count(epochs[0]) == len(epochs) and b.UNANSWERED not in reply.outcomes:
        reply.epochs = epochs[0]
    return reply


def fit_values(reply: BatchReply, bytes_max: int, keep: int = 0) -> None:
    """Mark gets as UNANSWERED if their values are Unread or do not fit. The first `keep` values always fit."""
    values: list[Any] | None = reply.values
    epochs, seqs = reply.epochs, reply.seqs
    assert isinstance(values, list)
    assert isinstance(epochs, list)
    assert isinstance(seqs, list)
    room = bytes_max - READ_BYTES * len(values)
    types = {*map(type, values)}
    sizes = [*map(len, values)] if types == {bytes} else [0 if v is None else len(v) for v in values]
    if sum(sizes) <= room and Unread not in types:
        return
    outcomes = bytearray(reply.outcomes)
    for i, value in enumerate(values):
        is_unread = type(value) is Unread
        size = 0 if is_unread else sizes[i]
        room -= size
        if is_unread or (room < 0 and value is not None and i >= keep):
            outcomes[i] = b.UNANSWERED
            values[i], epochs[i], seqs[i] = None, 0, 0
            room += size + READ_BYTES - UNANSWERED_BYTES
            reply.expires_at.pop(i, None)
    reply.outcomes = bytes(outcomes)
    # The largest value leaves no room for the times of the gets after it.
    reply.times = reply.times[: b.TIME_BYTES * (outcomes.rfind(b.FOUND) + 1)]


def values_needed(
    batch: Batch, records: Sequence[Any], reply_bytes: int, command_bytes: float, repeats: Container[int]
) -> list[int]:
    """Return the operations that need the value of their record, whether memory has it or not.

    These are the gets until their values fill a reply, and the commands until theirs fill a log entry. Later ones stay
    unanswered anyway, so a request never loads much more than two messages.
    """
    needed = []
    for i, (kind, record) in enumerate(zip(batch.kinds, records, strict=True)):
        if type(record) is not tuple:
            continue
        if kind == b.GET and reply_bytes > 0:
            reply_bytes -= len(record[VALUE])
            needed.append(i)
        elif kind in READS_VALUE and command_bytes > 0 and i not in repeats:
            command_bytes -= len(record[VALUE])
            needed.append(i)
    return needed


@dataclass(slots=True)
class _Miss:
    """The keys that one request needs: `heads` without their values, `whole` with values of these lengths."""

    heads: list[bytes]
    whole: dict[bytes, int]
    resume: Resume
    is_open: Callable[[], bool]


@dataclass(slots=True)
class _DedupQuery:
    """A request that needs the runs with its `count` numbers. See `RequestsOf` for the fields."""

    spans: list[tuple[str, int, int]]
    unlisted: Sequence[str]
    count: int
    resume: Callable[[DiskRuns | str], None]
    is_open: Callable[[], bool]


class Loader:
    """Reads records and earlier requests from disk for parked requests.

    One lookup of records is in flight at a time, and the misses that arrive meanwhile share the next.
    """

    def __init__(self, group: str, table: Table, query_disk: QueryDisk) -> None:
        self._group, self._table, self._query_disk = group, table, query_disk
        self.misses: list[_Miss] = []
        self.on_missing: Callable[[], None] = lambda: None
        """Called if the disk lacks a record that the index has, or has another version of it."""
        self._busy = False
        self._dedup_queries: list[_DedupQuery] = []
        self._is_querying = False

    def load_records(
        self, heads: list[bytes], whole: dict[bytes, int], resume: Resume, is_open: Callable[[], bool]
    ) -> None:
        """Queue keys for a lookup, as in `_Miss`. They are skipped if `is_open` is false by then.

        While `resume` runs, the table has their records, unless they have changed meanwhile.
        """
        self.misses.append(_Miss(heads, whole, resume, is_open))

    def start_lookup(self) -> None:
        """Send the queued misses to the disk, unless a lookup is in flight."""
        if self._busy:
            return
        self.misses = [miss for miss in self.misses if miss.is_open()]
        if not self.misses:
            return
        taken: list[_Miss] = []
        keys = value_bytes = 0
        for miss in self.misses:
            keys += len(miss.heads) + len(miss.whole)
            value_bytes += sum(miss.whole.values())
            if taken and (keys > LOOKUP_KEYS_MAX or value_bytes > LOOKUP_BYTES_MAX):
                break
            taken.append(miss)
        del self.misses[: len(taken)]
        self._busy = True
        whole = {key: None for miss in taken for key in miss.whole}
        heads = {key: None for miss in taken for key in miss.heads if key not in whole}
        lookup, began = Lookup(self._group, [*heads], [*whole]), (self._table.range_changes, self._table.flushes)
        self._query_disk(lookup, lambda rows: self._on_rows(taken, lookup, began, rows))

    def _on_rows(
        self, taken: list[_Miss], lookup: Lookup, began: tuple[int, int], rows: list[RecordRow] | Failed
    ) -> None:
        self._busy, table, (range_changes, flushes) = False, self._table, began
        if not isinstance(rows, Failed) and range_changes == table.range_changes:
            table.loaded = {row[0]: row[1:] for row in rows}
            added = table.learn(dict.fromkeys(lookup.heads) | table.loaded)
            # Unless a flush has ended meanwhile, a value that memory still lacks was on disk all the time.
            unsure = map(table.get, lookup.whole) if added < len(lookup.whole) and flushes == table.flushes else ()
            if any(type(record) is tuple and type(record[VALUE]) is Unread for record in unsure):
                self.on_missing()
                rows = Failed("its state lacks a record")
        for miss in taken:
            miss.resume(rows.reason if isinstance(rows, Failed) else None)
        table.loaded = {}

    def load_requests(
        self,
        batch: Batch,
        unlisted: Sequence[str],
        resume: Callable[[DiskRuns | str], None],
        is_open: Callable[[], bool],
    ) -> None:
        """Load the runs that the batch may repeat, because a repeat gets the first result (R6).

        The query covers all operations, because more runs may leave memory meanwhile. Each query scans a table, so one
        is in flight, and the requests that arrive meanwhile share the next.
        """
        numbers = batch.numbers
        if isinstance(numbers, range):
            spans = [(batch.client, numbers[0], numbers[-1])]
        else:
            spans = [*zip(batch.clients or repeat(batch.client), numbers, numbers, strict=False)]
        self._dedup_queries.append(_DedupQuery(spans, unlisted, len(numbers), resume, is_open))
        if not self._is_querying:
            self._query_requests()

    def _query_requests(self) -> None:
        waiting, self._dedup_queries = [wanted for wanted in self._dedup_queries if wanted.is_open()], []
        self._is_querying = bool(waiting)
        if not waiting:
            return
        taken, room = waiting[:1], NUMBERS_MAX
        for wanted in waiting[1:]:  # small requests pass large ones, so that one client cannot keep the others waiting
            if wanted.count <= room:
                taken.append(wanted)
                room -= wanted.count
            else:
                self._dedup_queries.append(wanted)
        spans = dict.fromkeys([span for wanted in taken for span in wanted.spans])
        query = RequestsOf(self._group, [*spans], [id for wanted in taken for id in wanted.unlisted])
        flushes = self._table.flushes
        self._query_disk(query, lambda rows: self._on_requests(taken, flushes, rows))

    def _on_requests(self, taken: list[_DedupQuery], flushes: int, rows: list[ClientRow] | Failed) -> None:
        if not isinstance(rows, Failed) and flushes != self._table.flushes:
            self._table.reads_repeated = True
            self._dedup_queries = taken + self._dedup_queries
            self._query_requests()
            return
        self._query_requests()
        result = rows.reason if isinstance(rows, Failed) else DiskRuns(rows, flushes)
        for wanted in taken:
            wanted.resume(result)
