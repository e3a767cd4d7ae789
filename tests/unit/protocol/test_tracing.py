"""Trace contexts are parsed from headers and stay with their operations."""

from __future__ import annotations

import pytest

from bus_kv.errors import MalformedRequest
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, Sizes, check_batch, decode_batch
from bus_kv.protocol.codec import context_in
from bus_kv.routing.pending import Columns

SIZES = Sizes(1 << 20)
TRACE, SPAN = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
ONE, OTHER = f"00-{TRACE}-{SPAN}-01", f"00-{TRACE[::-1]}-{SPAN}-01"


@pytest.mark.parametrize(
    ("header", "context"),
    [
        (f"00-{TRACE}-{SPAN}-01", ONE),
        (f"00-{TRACE}-{SPAN}-03", ONE),
        (f"cc-{TRACE}-{SPAN}-01-what-a-later-version-adds", ONE),
        (f"00-{TRACE}-{SPAN}-00", ""),
        (f"ff-{TRACE}-{SPAN}-01", ""),
        (f"00-{'0' * 32}-{SPAN}-01", ""),
        (f"00-{TRACE}-{'0' * 16}-01", ""),
        (f"00-{TRACE}-{SPAN}-01x", ""),
        ("nonsense", ""),
    ],
)
def test_only_a_valid_and_sampled_context_counts(header: str, context: str) -> None:
    assert context_in({"traceparent": header}) == context


def puts(count: int, traces: list[tuple[int, int, str]]) -> Batch:
    keys = [b"%04d" % i for i in range(count)]
    kinds = bytes([b.PUT]) * count
    return Batch(kinds, keys, [b""] * count, "client", range(1, count + 1), traces=traces)


def test_a_trace_stays_with_its_operations() -> None:
    batch = decode_batch(puts(6, [(1, 2, ONE), (3, 6, OTHER)]).encode())
    check_batch(batch, SIZES)
    assert batch.traces == [(1, 2, ONE), (3, 6, OTHER)]
    assert batch.select([0, 2]).traces == []
    assert batch.select([1, 4, 5]).traces == [(0, 1, ONE), (1, 3, OTHER)]


@pytest.mark.parametrize(
    "traces", [[(0, 3, ONE)], [(1, 1, ONE)], [(1, 2, ONE), (0, 1, ONE)], [(0, 1, "x")], [(0, 1)], 7]
)
def test_traces_that_cover_no_operations_are_refused(traces: list[tuple[int, int, str]]) -> None:
    with pytest.raises(MalformedRequest):
        check_batch(decode_batch(puts(2, traces).encode()), SIZES)


def test_the_largest_put_fits_with_a_trace() -> None:
    batch = Batch(
        bytes([b.PUT]),
        [b"k" * 4096],
        [b"v" * SIZES.value],
        "ü" * 64,
        [2**64 - 1],
        [2**32 - 1],
        {0: (2**62, 2**62)},
        {0: 2**40},
        "quorum",
        atomic=True,
        traces=[(0, 1, ONE)],
    )
    assert len(batch.encode()) <= SIZES.batch


def test_a_message_has_room_for_the_traces_of_its_operations() -> None:
    columns: Columns = Columns()
    for i in range(3000):
        columns.extend(b.PUT, [b"%08d" % i], [b"v" * 250], [i], "default", 0, ONE)
    count = columns.fitting(3000, SIZES.batch)
    first, rest = columns.slice(0, count), columns.slice(count, 3000)
    assert 0 < count < 3000
    assert len(first.batch("quorum").encode()) <= SIZES.batch
    assert rest.traces[0] == (0, 1, ONE)
