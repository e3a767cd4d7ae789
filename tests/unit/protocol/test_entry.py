"""Encoding and validation of log entries."""

from typing import Any

import pytest
from hypothesis import strategies as st

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.batch import ABSENT, CREATED, DELETED, PUT, REFUSED, REPLACED, Batch, decode_batch
from bus_kv.protocol.codec import COUNT_MAX, TIME_MS_MAX, encode_cbor
from bus_kv.protocol.entry import LogEntry, LogRecord, decode_entry
from bus_kv.protocol.logged import LoggedBatch, logged_in, seqs_taken, write_record
from tests.support.slow import for_all

SEQS = st.integers(0, COUNT_MAX - 15)
TIMES_MS = st.integers(0, TIME_MS_MAX)
RECORDS = st.lists(
    st.builds(
        LogRecord,
        st.sampled_from([1, 2, 3, 9]),
        st.binary(max_size=5) | st.just({"id": "g1", "epoch": 3}),
        st.binary(max_size=20),
        st.integers(1, 5),
    ),
    min_size=1,
    max_size=3,
)


@for_all(SEQS, TIMES_MS, st.tuples(SEQS, SEQS), RECORDS)
def test_an_entry_round_trips(epoch: int, time_ms: int, previous: tuple[int, int], records: list[LogRecord]) -> None:
    last = previous[1] + sum(record.seqs for record in records)
    entry = LogEntry("g1", epoch, previous[1] + 1, last, previous, time_ms, records)
    assert decode_entry(entry.encode()) == entry
    assert decode_entry(entry.encode()).encode() == entry.encode()


def test_an_entry_holds_the_clients_bytes_unchanged() -> None:
    raw = Batch(bytes([PUT]), [b"k"], [b"v"], "c", [1]).encode()
    decided = LoggedBatch(decode_batch(raw), bytes([CREATED]), b"sum.", 1, 2, 5, 1)
    entry = LogEntry("g1", 1, 2, 2, (1, 1), 5, [write_record(decided, raw)])
    assert raw in entry.encode()
    (logged,) = logged_in(decode_entry(entry.encode()))
    assert (logged.outcomes, logged.digests, logged.first) == (bytes([CREATED]), b"sum.", 2)
    assert (logged.batch.keys, logged.batch.values) == ([b"k"], [b"v"])


@pytest.mark.parametrize(("outcomes", "count"), [([REFUSED, ABSENT], 1), ([CREATED, REFUSED, REPLACED, DELETED], 3)])
def test_a_batch_uses_one_seq_per_applied_operation_and_at_least_one(outcomes: list[int], count: int) -> None:
    assert seqs_taken(bytes(outcomes)) == count


@for_all(st.binary(max_size=60))
def test_invalid_bytes_are_refused(body: bytes) -> None:
    with pytest.raises(MalformedRequest):
        decode_entry(body)


@pytest.mark.parametrize("fields", [{}, {"header": []}, {"header": [1] * 7}, {"header": [1] * 7, "bodies": 5}])
def test_invalid_maps_are_refused(fields: dict[str, Any]) -> None:
    with pytest.raises(MalformedRequest):
        decode_entry(encode_cbor(fields))
