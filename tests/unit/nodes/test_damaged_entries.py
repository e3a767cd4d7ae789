"""A damaged log entry from another node is either refused, or safe to apply and flush."""

from __future__ import annotations

from itertools import chain

import pytest
from msgspec.structs import replace

from bus_kv.errors import MalformedRequest
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import TOUCH, Batch
from bus_kv.protocol.entry import DISCARDED, RANGES, WRITE, LogEntry, LogRecord, decode_entry
from bus_kv.protocol.logged import LoggedBatch, write_record
from nodes.replication.local_log import LocalLog, Tail
from nodes.storage.state.flush import _operations, _requests, _txns
from tests.support.fuzz import Fuzzer
from tests.support.slow import slow
from tests.support.trio import Trio

PUTS = Batch(bytes([b.PUT] * 3), [b"a", b"b", b"c"], [b"1", b"2", b"3"], "client", range(7, 10))
MIXED = Batch(
    bytes([b.DELETE, b.PUT, b.GET]),
    [b"a", b"b", b"b"],
    [None, b"2", None],
    "client",
    [9, 9, 9],
    [0, 1, 2],
    {0: (1, 2), 1: None},
    {1: 5000},
    "all",
    True,
)
EXPIRED = Batch(bytes([b.EXPIRE]), [b"b"], conditions={0: (1, 8)})
ERASED = Batch(bytes([b.DELETE_PREFIX, b.DELETE, b.DELETE_PREFIX]), [b"", b"a", b""], [], "client", [10] * 3, [0, 1, 2])
TOUCHED = Batch(bytes([TOUCH] * 2), [b"b", b"x"], [b"2", None], "client", [11, 12], ttls_ms={0: 5000})
MULTI_TXN = Batch(
    bytes([b.DECIDE, b.PUT] * 2), [b"a"] * 4, [b"1"] * 4, "client", [13, 13, 14, 14], [0, 1] * 2, atomic=True
)
DECIDED = (
    (PUTS, bytes([b.CREATED, b.REPLACED, b.CREATED])),
    (MIXED, bytes([b.DELETED, b.CREATED, 0])),
    (EXPIRED, bytes([b.DELETED])),
    (ERASED, bytes([0, b.DELETED, 0])),
    (TOUCHED, bytes([b.REPLACED, b.ABSENT])),
    (MULTI_TXN, bytes([b.MISSING, b.CREATED, b.UNDONE, b.REFUSED])),
)
ENTRY = LogEntry(
    "g1",
    1,
    5,
    13,
    (1, 4),
    1_700_000_000_000,
    [
        write_record(LoggedBatch(batch, outcomes, b.digests(batch), 1, 5, 0, 10), batch.encode())
        for batch, outcomes in DECIDED
    ],
)
ROLLED = LogEntry("g1", 2, 11, 11, (1, 10), 1_700_000_000_000, [LogRecord(DISCARDED, [ENTRY.encode()])])
CHANGED = replace(ROLLED, epoch=3, records=[LogRecord(RANGES, [7, [b"a", b"c"], [b"x", b"z"], [0, "", "", [], 0]])])


def receive(log: LocalLog, body: bytes) -> LogEntry:
    """Append an entry to a log that ends just before it."""
    entry = decode_entry(body)
    log.tail, log.last = Tail(entry.previous), entry.previous
    log.append_received(entry, body)
    return entry


@pytest.mark.parametrize("seed", [0, *map(slow, range(1, 4))])
def test_every_accepted_entry_can_be_applied(seed: int) -> None:
    """Otherwise the node would crash on commit, and again at every start."""
    fuzzer, refused, replica = Fuzzer(seed), 0, Trio(1).nodes["n1"].replica
    for entry in (ENTRY, ROLLED, CHANGED):
        receive(replica.log, entry.encode())
        fuzzer.add(str(entry.epoch), entry.encode())
    for _ in range(3000):
        _, body = fuzzer.next()
        try:
            entry = receive(replica.log, body)
        except MalformedRequest:
            refused += 1
            continue
        replica.store.apply(entry, ())
        written = [record.decoded for record in entry.records if record.kind == WRITE]
        rolled_back = [record.decoded for record in entry.records if record.kind == DISCARDED]
        _operations([*written, *chain(*rolled_back)])
        _requests(written)
        _txns(written)
    assert 0 < refused < 3000


@pytest.mark.parametrize(
    "entry",
    [
        replace(ENTRY, first=6, last=13),
        replace(ROLLED, last=10, records=[LogRecord(DISCARDED, ROLLED.records[0].header, seqs=0)]),
        replace(ROLLED, records=[LogRecord(DISCARDED, [5])]),
        replace(ROLLED, records=[LogRecord(DISCARDED, [b"no entry"])]),
        replace(ROLLED, records=[LogRecord(9, None)]),
        replace(ROLLED, records=[LogRecord(RANGES, [7, [b"c", b"a"], [], [0, "", "", [], 0]])]),
    ],
    ids=["a gap", "no position", "no bytes", "no entry in it", "unknown kind", "no range"],
)
def test_a_malformed_entry_is_refused(entry: LogEntry) -> None:
    replica = Trio(1).nodes["n1"].replica
    with pytest.raises(MalformedRequest):
        receive(replica.log, entry.encode())
