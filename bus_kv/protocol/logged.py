"""The log record of kind WRITE. Its body is the encoded batch, and its header has the primary's outcomes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import repeat
from typing import Any, NamedTuple
from zlib import crc32

import cbor2
from msgspec import Struct
from msgspec.structs import astuple

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.batch import (
    APPLIED,
    PURGE,
    REFRESHED,
    TXN_STEP,
    Batch,
    Version,
    check_logged,
    decode_batch,
    expiries_ms,
    expiry_ms,
)
from bus_kv.protocol.codec import Difference, TraceContext, encode_cbor, shaped
from bus_kv.protocol.entry import WRITE, LogEntry, LogRecord
from bus_kv.protocol.operations import RETURNS_VALUE
from bus_kv.protocol.transactions import check_steps

TIMES_FORMAT = 3
"""The first format in which a record has the time of its write."""
_NOT_APPLIED = bytes(b for b in range(256) if b not in APPLIED)


def applied_count(outcomes: bytes) -> int:
    """Return the number of operations that changed a key."""
    return len(outcomes.translate(None, _NOT_APPLIED))


def seqs_taken(outcomes: bytes) -> int:
    """Return the number of seqs that a batch occupies: one per applied operation, and at least one."""
    return len(outcomes.translate(None, _NOT_APPLIED)) or 1


@dataclass(slots=True)
class LoggedBatch:
    batch: Batch
    outcomes: bytes
    digests: bytes
    """The digest of each operation as the client sent it."""
    epoch: int
    first: int
    """The batch's first seq."""
    time_ms: int
    data_bytes: int = 0
    """The change in the total size of keys and values. It is logged so that followers need not read old records."""
    trace: TraceContext = ""
    """The primary's span, if a request of the batch is sampled. Each follower adds a child span."""
    has_times: bool = False
    """Whether its records keep `time_ms`. It is logged so that all replicas agree, whatever maps they have."""


class InHistory(Struct, frozen=True):
    """Stands for a returned value that only the oplog has. A table with large rows would exhaust DuckDB's memory."""

    length: int
    checksum: int

    @classmethod
    def of(cls, value: bytes) -> InHistory:
        return cls(len(value), crc32(value))

    def __len__(self) -> int:
        return self.length


class Returned(NamedTuple):
    """The value in the reply to a write. A repeat returns it again (R6)."""

    value: bytes | InHistory
    expires_at: int | None = None
    is_previous: bool = False


def returned_values(logged: LoggedBatch) -> dict[int, Returned]:
    """Return what the writes of a batch have returned, by operation index."""
    batch = logged.batch
    returned = {i: Returned(value, is_previous=True) for i, value in batch.previous.items()} if batch.previous else {}
    if batch.has_commands:
        for i, (kind, outcome, value) in enumerate(zip(batch.kinds, logged.outcomes, batch.values, strict=False)):
            if value is not None and kind in RETURNS_VALUE and outcome in APPLIED:
                ttl_ms = batch.ttls_ms.get(i)
                returned[i] = Returned(value, ttl_ms and expiry_ms(ttl_ms, logged.time_ms))
    return returned


def encode_returned(returned: Mapping[int, Returned], has_times: bool, room: int, short: int = 32) -> bytes:
    """Return the form on disk. Beyond `room` bytes, it keeps only values of up to `short` bytes.

    Format 2, which has no times, has a place only for whole values.
    """
    if not has_times:
        return encode_cbor({i: each.value for i, each in returned.items()})
    stored = {}
    for i, (value, expires_at, is_previous) in returned.items():
        assert isinstance(value, bytes), "the log has whole values"
        is_kept = len(value) <= max(room, short)
        room -= len(value) * is_kept
        stored[i] = [value if is_kept else astuple(InHistory.of(value)), expires_at, is_previous]
    return encode_cbor(stored)


def decode_returned(encoded: bytes) -> dict[int, Returned]:
    returned = {}
    for i, each in cbor2.loads(encoded).items():
        value, *rest = [each] if type(each) is bytes else each
        returned[i] = Returned(value if type(value) is bytes else InHistory(*value), *rest)
    return returned


def logged_refreshes(batches: Iterable[LoggedBatch]) -> dict[bytes, int]:
    """Return the keys that these batches have refreshed and not written since, each with its least `expires_at`."""
    extended: dict[bytes, int] = {}
    for logged in batches:
        if extended or REFRESHED in logged.outcomes:
            follow_refreshes(extended, logged)
    return extended


def follow_refreshes(extended: dict[bytes, int], logged: LoggedBatch) -> None:
    """Add a batch to the result of `logged_refreshes`."""
    batch = logged.batch
    if REFRESHED not in logged.outcomes and extended.keys().isdisjoint(batch.keys):
        return
    if logged.outcomes.count(REFRESHED) == len(batch.keys) and len(ttls_ms := {*batch.ttls_ms.values()}) == 1:
        until_ms = expiry_ms(ttls_ms.pop(), logged.time_ms)
        if max(map(extended.get, batch.keys, repeat(0))) <= until_ms:  # the refresh round of a session
            extended.update(dict.fromkeys(batch.keys, until_ms))
            return
    for key, outcome, at_ms in zip(batch.keys, logged.outcomes, expiries_ms(batch, logged.time_ms), strict=True):
        if outcome in APPLIED:
            extended.pop(key, None)
        elif outcome == REFRESHED and at_ms and at_ms > extended.get(key, 0):
            extended[key] = at_ms


def purges_in(logged: LoggedBatch) -> list[tuple[bytes, Version]]:
    """Return the key and the version of each applied purge."""
    batch, applied = logged.batch, [i for i, outcome in enumerate(logged.outcomes) if outcome in APPLIED]
    return [
        (batch.keys[i], (logged.epoch, seq)) for seq, i in enumerate(applied, logged.first) if batch.kinds[i] == PURGE
    ]


class _Header(NamedTuple):
    outcomes: bytes
    digests: bytes
    data_bytes: Difference
    trace: TraceContext | None = None
    has_times: bool = False


def write_record(logged: LoggedBatch, raw: bytes) -> LogRecord:
    header: tuple[Any, ...] = (logged.outcomes, logged.digests, logged.data_bytes)
    if logged.has_times:
        header = (*header, logged.trace or None, True)
    elif logged.trace:
        header = (*header, logged.trace)
    return LogRecord(WRITE, header, raw, seqs_taken(logged.outcomes), logged)


def read_write(record: LogRecord, epoch: int, first: int, time_ms: int) -> LoggedBatch:
    """Decode and validate a record. An invalid record in the log would break every restart. Raises MalformedRequest."""
    outcomes, digests, data_bytes, trace, has_times = shaped(record.header, _Header)
    batch = decode_batch(record.body)
    check_logged(batch, outcomes, digests)
    if TXN_STEP in batch.kinds:
        check_steps(batch)
    if record.seqs != seqs_taken(outcomes):
        raise MalformedRequest("a batch takes as many positions as it has changed keys")
    return LoggedBatch(batch, outcomes, digests, epoch, first, time_ms, data_bytes, trace or "", has_times)


def logged_in(entry: LogEntry) -> Iterator[LoggedBatch]:
    """Yield the batches of an entry in order. Raises MalformedRequest."""
    first = entry.first
    for record in entry.records:
        if record.kind == WRITE:
            yield record.decoded or read_write(record, entry.epoch, first, entry.time_ms)
        first += record.seqs
