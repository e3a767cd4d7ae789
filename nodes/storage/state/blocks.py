"""Checks the blocks of DuckDB's file as they are on the disk.

A query would not do: it finds most blocks in DuckDB's memory, and never reads those of an index that it does not use.

The file has three headers and then the blocks. Each begins with a checksum (see wal.py). The newer of the last two
headers points to the list of free blocks, which may hold anything. See DuckDB's
`src/storage/single_file_block_manager.cpp`. STORAGE_VERSION in file.py fixes this layout.

A block that the disk has written to the wrong place, or an old one that it has failed to replace, has a valid checksum.
DuckDB then returns wrong rows, omits rows, or crashes. So a list beside the file says which checksum belongs to each
place, as the parent of a block does in ZFS. The list is not synced: one that is torn or outdated is ignored.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

import cbor2
import pyarrow as pa
import pyarrow.compute as pc

from nodes.storage.state.wal import CHECKSUM_SEED, WORD_FACTOR

HEADERS_BYTES = 3 * 4096
BLOCK_BYTES = 256 << 10
"""Block size with which the file is attached."""
_HEADER_BYTES = HEADERS_BYTES // 3
_HEADER = struct.Struct("<8xQ8xqQ")
_SLOTS = 64
"""In a block of metadata. Each begins with a pointer to the next one, or -1."""
_SLOT_BYTES = (BLOCK_BYTES - 8) // _SLOTS // 8 * 8
_FACTOR = pa.scalar(WORD_FACTOR, pa.uint64())


class BadBlock(Exception):
    """DuckDB will refuse to read a block. The message says which."""


class MisplacedBlock(Exception):
    """A valid block is not the one that was written there. The message says where."""


class _Checkpoint(NamedTuple):
    """What a header says."""

    number: int
    free_list: int
    blocks: int


class Blocks:
    """The blocks that the last checkpoint uses. Call the methods only between checkpoints. They raise OSError."""

    def __init__(self, descriptor: int, list_path: Path) -> None:
        self._descriptor, self._list_path = descriptor, list_path
        self._header = _Checkpoint(-1, -1, 0)
        self._checksums: dict[int, bytes | None] = {}
        """By block, for the checkpoint of that header. None if it is not known."""
        with suppress(OSError):
            listed = list_path.read_bytes()
            if listed[:4] == crc32(listed[4:]).to_bytes(4, "little") and listed[4:]:
                header, self._checksums = cbor2.loads(listed[4:])
                self._header = _Checkpoint(*header)

    @property
    def count(self) -> int:
        """Of all blocks in the file, as of the last call."""
        return self._header.blocks

    def record(self, rewritten: Iterable[int]) -> None:
        """List the checksums after a checkpoint. It has left the used blocks alone, except those `rewritten`."""
        before, known = self._header, self._checksums
        with suppress(BadBlock):  # the next scrub reports it
            self._follow_header()
            known = known if self._header.number == before.number + 1 else {}
            known |= dict.fromkeys(rewritten)
            self._checksums = {block: known.get(block) or self._stored(block) for block in self._checksums}
            listed = cbor2.dumps((self._header, self._checksums))
            self._list_path.write_bytes(crc32(listed).to_bytes(4, "little") + listed)

    def check_places(self) -> None:
        """Raise MisplacedBlock if there is one. This reads eight bytes of each block."""
        for block, checksum in self._checksums.items():
            if checksum and checksum != self._stored(block):
                with suppress(BadBlock):
                    self.check(block, 1)

    def check(self, first: int, count: int) -> None:
        """Read the headers and these blocks. Raises BadBlock and MisplacedBlock."""
        self._follow_header()
        for block in filter(self._checksums.__contains__, range(first, first + count)):
            found = self._read(block_offset(block), BLOCK_BYTES)[:8]
            if self._checksums[block] not in (found, None):
                raise MisplacedBlock(f"the block at byte {block_offset(block)} is not the one that was written there")

    def _follow_header(self) -> None:
        headers = [self._read(at * _HEADER_BYTES, _HEADER_BYTES) for at in range(3)]
        header = _Checkpoint(*max(map(_HEADER.unpack_from, headers[1:])))
        if header != self._header:
            numbers = self._numbers(header.free_list, header.blocks)
            free = {*islice(numbers, min(abs(next(numbers, 0)), header.blocks))}
            self._header, self._checksums = header, {block: None for block in range(header.blocks) if block not in free}

    def _numbers(self, pointer: int, blocks: int) -> Iterator[int]:
        while pointer != -1:
            slot, block = divmod(pointer, 1 << 56)
            if slot not in range(_SLOTS) or block >= blocks:
                raise BadBlock("its list of free blocks is wrong")
            data = self._read(block_offset(block), BLOCK_BYTES)
            pointer, *numbers = struct.unpack_from(f"<{_SLOT_BYTES // 8}q", data, 8 + slot * _SLOT_BYTES)
            yield from numbers

    def _stored(self, block: int) -> bytes:
        return os.pread(self._descriptor, 8, block_offset(block))

    def _read(self, offset: int, size: int) -> bytes:
        if hasattr(os, "posix_fadvise"):  # past the kernel's cache
            os.posix_fadvise(self._descriptor, offset, size, os.POSIX_FADV_DONTNEED)
        data = os.pread(self._descriptor, size, offset)
        if len(data) < size or int.from_bytes(data[:8], "little") != _checksum(data):
            raise BadBlock(f"the block at byte {offset} has a wrong checksum")
        return data


def block_offset(block_id: int) -> int:
    return HEADERS_BYTES + block_id * BLOCK_BYTES


def _checksum(data: bytes) -> int:
    """Return the checksum of all words but the first. Their number is a power of two."""
    words = pc.multiply(pa.Array.from_buffers(pa.uint64(), len(data) // 8, [None, pa.py_buffer(data)]), _FACTOR)
    checksum: int = CHECKSUM_SEED ^ words[0].as_py()
    while (half := len(words) // 2) >= 32:
        words = pc.bit_wise_xor(words[:half], words[half:])
    for word in words.to_pylist():
        checksum ^= word
    return checksum
