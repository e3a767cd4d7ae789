"""The chunks with which a restore fills a staged keyspace, and their log record (nodes/kv/DESIGN.md, "Imports").

A chunk has the columns `key` (strictly ascending positions), `value` and `expires_at` (0 for none). From format 3 on
it may also have `time_ms`, the time of the write (0 for none). It consists of their size and their compressed Arrow
buffers. Arrow's IPC format would not let a node limit that size in advance.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
from msgspec import DecodeError, msgpack

from bus_kv.errors import MalformedRequest
from bus_kv.knobs import KEY_BYTES_MAX
from bus_kv.protocol.batch import EXPIRES_AT_MAX, Sizes
from bus_kv.protocol.codec import TIME_MS_MAX
from bus_kv.protocol.ranges import HASH_BYTES

ROW_BYTES = 24
"""Size of a row without its key and value."""
_SIZE_BYTES = 4
_decode = msgpack.Decoder(list[bytes]).decode
_TIMES = {"expires_at": EXPIRES_AT_MAX, "time_ms": TIME_MS_MAX}
"""The columns of times, each with its largest value."""


class Import(NamedTuple):
    """A logged chunk. Its rows have consecutive seqs."""

    prefix: bytes
    chunk: bytes
    epoch: int
    first: int
    last: int
    key_bytes: int

    @classmethod
    def of(cls, prefix: bytes, chunk: bytes, rows: Any, epoch: int, first: int) -> Import:
        return cls(prefix, chunk, epoch, first, first + len(rows) - 1, pc.sum(pc.binary_length(rows["key"])).as_py())

    @property
    def size(self) -> int:
        """The size of the rows before compression."""
        return int.from_bytes(self.chunk[:_SIZE_BYTES])


def rows_bytes_max(sizes: Sizes) -> int:
    """Return the size of the rows of a chunk, which has room for the largest record."""
    return sizes.value + KEY_BYTES_MAX + HASH_BYTES + ROW_BYTES


def encode_chunk(rows: Any) -> bytes:
    """Encode an Arrow table that has the columns of a chunk, and at least one row."""
    buffers, count = [], rows.num_rows
    for name in ("key", "value"):
        _, offsets, data = pa.concat_arrays(rows[name].chunks).buffers()  # a copy begins at offset 0
        buffers += [offsets[: 4 * count + 4], data]
    for name in filter(rows.column_names.__contains__, _TIMES):
        buffers.append(pa.concat_arrays(rows[name].chunks).buffers()[1][: 8 * count])
    plain = msgpack.encode([memoryview(buffer) for buffer in buffers])
    return len(plain).to_bytes(_SIZE_BYTES) + bytes(pa.compress(plain, "zstd", asbytes=True))


def decode_chunk(chunk: bytes) -> Any:
    """Return the table of a chunk that `checked_chunk` has accepted."""
    plain = pa.decompress(memoryview(chunk)[_SIZE_BYTES:], int.from_bytes(chunk[:_SIZE_BYTES]), "zstd")
    key_offsets, keys, value_offsets, values, expires_at, *rest = map(pa.py_buffer, _decode(memoryview(plain)))
    count, times = expires_at.size // 8, zip([*_TIMES][: 1 + len(rest)], [expires_at, *rest], strict=True)
    return pa.table(
        {
            "key": pa.Array.from_buffers(pa.binary(), count, [None, key_offsets, keys]),
            "value": pa.Array.from_buffers(pa.binary(), count, [None, value_offsets, values]),
            **{name: pa.Array.from_buffers(pa.int64(), count, [None, buffer]) for name, buffer in times},
        }
    )


def checked_chunk(chunk: bytes, policy: str, sizes: Sizes) -> Any:
    """Return the table of a chunk from another process. Raises MalformedRequest."""
    try:
        if int.from_bytes(chunk[:_SIZE_BYTES]) > rows_bytes_max(sizes) + 64 or len(chunk) > sizes.entry - 64:
            raise ValueError("it is too large")
        rows = decode_chunk(chunk)
        rows.validate(full=True)
        keys, hash_bytes = rows["key"], HASH_BYTES * (policy == "hash")
        if not rows.num_rows or pc.any(pc.greater_equal(keys[:-1], keys[1:])).as_py():
            raise ValueError("it needs keys, in ascending order")
        for name, numbers, low, high in (
            ("the length of a key", pc.binary_length(keys), 1 + hash_bytes, KEY_BYTES_MAX + hash_bytes),
            ("the length of a value", pc.binary_length(rows["value"]), 0, sizes.value),
            *[(name, rows[name], 0, high) for name, high in _TIMES.items() if name in rows.column_names],
        ):
            if pc.min(numbers).as_py() < low or pc.max(numbers).as_py() > high:
                raise ValueError(f"{name} must be from {low} to {high}")
    except (pa.ArrowException, OSError, DecodeError, ValueError) as error:
        raise MalformedRequest(f"rows is not a chunk of `bus-kv restore`: {str(error)[:200]}") from None
    return rows
