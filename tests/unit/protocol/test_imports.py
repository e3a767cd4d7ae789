"""A node accepts only chunks that every replica can store."""

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import msgpack

from bus_kv.errors import MalformedRequest
from bus_kv.knobs import KEY_BYTES_MAX
from bus_kv.protocol.batch import MAX_PAYLOAD_BYTES_MIN, Sizes
from bus_kv.protocol.imports import checked_chunk, encode_chunk
from tests.support.imports import chunk_of

SIZES = Sizes(MAX_PAYLOAD_BYTES_MIN)


def packed(*buffers: bytes) -> bytes:
    plain = msgpack.encode(buffers)
    return len(plain).to_bytes(4) + bytes(pa.compress(plain, "zstd", asbytes=True))


def offsets(*numbers: int) -> bytes:
    return b"".join([number.to_bytes(4, "little", signed=True) for number in numbers])


@given(st.dictionaries(st.binary(min_size=1), st.binary(), min_size=1), st.integers(0, 3), st.booleans())
def test_a_part_of_a_chunk_is_a_chunk(values: dict[bytes, bytes], first: int, has_times: bool) -> None:
    pairs, first = sorted(values.items()), first % len(values)
    times = {"expires_at": 7, "time_ms": 5} if has_times else {"expires_at": 7}
    rows = checked_chunk(chunk_of(dict(pairs), **times), "range", SIZES)
    part = checked_chunk(encode_chunk(rows[first:]), "range", SIZES)
    assert [tuple(row.values()) for row in part.to_pylist()] == [(*pair, *times.values()) for pair in pairs[first:]]


@pytest.mark.parametrize(
    "chunk",
    [
        b"",
        b"\0\0\0\5garbage",
        chunk_of({b"12345678a": b"1"})[:-1],
        chunk_of({b"12345678": b"only a hash"}),
        chunk_of({b"12345678b": b"", b"12345678a": b""}),
        chunk_of({b"k" * (KEY_BYTES_MAX + 9): b""}),
        chunk_of({b"12345678a": bytes(SIZES.value + 1)}),
        chunk_of({b"12345678%d" % i: bytes(SIZES.value) for i in range(9)}),
        chunk_of({b"12345678a": b""}, expires_at=-1),
        chunk_of({b"12345678a": b""}, time_ms=2**62),
        packed(offsets(0, 9), b"12345678a", offsets(0, 0), b""),
        packed(offsets(0, 9), b"12345678a", offsets(0, 0), b"", bytes(8), b""),
        packed(offsets(0, 9), b"12345678a", offsets(0, 0), b"", bytes(8), bytes(8), bytes(8)),
        packed(offsets(0), b"", offsets(0), b"", b""),
        packed(offsets(0, 99), b"12345678a", offsets(0, 0), b"", bytes(8)),
        packed(offsets(0, 9), b"12345678a", offsets(-5, 0), b"", bytes(8)),
        packed(offsets(0, 9), b"12345678a", offsets(0, 0), b"", bytes(800)),
        packed(offsets(0, 9, 18), b"12345678a" * 2, offsets(0, 0, 0), b"", bytes(16)),
    ],
    ids=lambda chunk: str(len(chunk)),
)
def test_a_bad_chunk_is_refused(chunk: bytes) -> None:
    with pytest.raises(MalformedRequest):
        checked_chunk(chunk, "hash", SIZES)
