"""Checks the blocks of DuckDB's file as they are on the disk.

A query would not do: it finds most blocks in DuckDB's memory, and never reads those of an index that it does not use.

The file has three headers and then the blocks. Each begins with a checksum (see wal.py). The newer of the last two
headers points to the list of free blocks, which may hold anything. See DuckDB's
`src/storage/single_file_block_manager.cpp`. STORAGE_VERSION in file.py fixes this layout.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator

import pyarrow as pa
import pyarrow.compute as pc

from nodes.storage.state.file import BLOCK_BYTES, HEADERS_BYTES, block_offset
from nodes.storage.state.wal import CHECKSUM_SEED, WORD_FACTOR

_HEADER_BYTES = HEADERS_BYTES // 3
_HEADER = struct.Struct("<8xQ8xqQ")
"""The number of the checkpoint, a pointer to the free list, and the number of blocks."""
_SLOT_BYTES = (BLOCK_BYTES - 8) // 64 // 8 * 8
"""A block of metadata has 64 slots. Each begins with a pointer to the next one, or -1."""
_FACTOR = pa.scalar(WORD_FACTOR, pa.uint64())


class BadBlock(Exception):
    """The message says where."""


class BlockChecker:
    """Call it only between checkpoints. The methods raise BadBlock and OSError."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._checkpoint, self._free = -1, set[int]()
        self.count = 0
        """The blocks of the file, as of the last `check`."""

    def check(self, first: int, count: int) -> None:
        """Check the headers, and those of these blocks that the last checkpoint uses."""
        headers = [self._read(at * _HEADER_BYTES, _HEADER_BYTES) for at in range(3)]
        checkpoint, free_list, self.count = max(map(_HEADER.unpack_from, headers[1:]))
        if checkpoint != self._checkpoint:
            numbers = self._numbers(free_list)
            self._checkpoint, self._free = checkpoint, {next(numbers) for _ in range(next(numbers, 0))}
        for block in range(first, min(first + count, self.count)):
            if block not in self._free:
                self._read(block_offset(block), BLOCK_BYTES)

    def _numbers(self, pointer: int) -> Iterator[int]:
        while pointer != -1:
            slot, block = divmod(pointer, 1 << 56)
            data = self._read(block_offset(block), BLOCK_BYTES)
            pointer, *numbers = struct.unpack_from(f"<{_SLOT_BYTES // 8}q", data, 8 + slot * _SLOT_BYTES)
            yield from numbers

    def _read(self, offset: int, size: int) -> bytes:
        if hasattr(os, "posix_fadvise"):  # past the kernel's cache
            os.posix_fadvise(self._descriptor, offset, size, os.POSIX_FADV_DONTNEED)
        data = os.pread(self._descriptor, size, offset)
        if len(data) < size or int.from_bytes(data[:8], "little") != _checksum(data):
            raise BadBlock(f"the block at byte {offset} has a wrong checksum")
        return data


def _checksum(data: bytes) -> int:
    """Return the checksum of all words but the first. Their number is a power of two."""
    words = pc.multiply(pa.Array.from_buffers(pa.uint64(), len(data) // 8, [None, pa.py_buffer(data)]), _FACTOR)
    checksum: int = CHECKSUM_SEED ^ words[0].as_py()
    while (half := len(words) // 2) >= 32:
        words = pc.bit_wise_xor(words[:half], words[half:])
    for word in words.to_pylist():
        checksum ^= word
    return checksum
