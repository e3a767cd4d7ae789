"""Cuts a torn commit off DuckDB's write-ahead log (WAL), and detects damage before that.

A power loss can leave any sectors of the commit that was being written; the others usually read as zeros. DuckDB
cannot tell that from damage:

- It refuses a WAL in which an entry has a wrong checksum.
- At a wrong length it ends the replay silently, even if many commits follow.
- Its checksum is an XOR of words, which is the same for a sector of equal numbers and for one of zeros. So it may
  replay a torn commit, with zeros in a column.

A commit is written only after the fsync of the one before. So a bad entry is torn if at most the end of its own commit
follows, and is damage otherwise. A small commit follows each one on which the node's log relies (`StateFile.confirm`).
So damage in such a commit is detected, and a last commit with a sector of zeros can be cut off, torn or not.

The WAL is a header followed by entries: length, checksum, payload. The last entry of a commit is a flush marker. See
DuckDB's `src/storage/write_ahead_log.cpp` and `src/common/checksum.cpp`.
"""

from __future__ import annotations

import operator
import os
import re
import struct
from collections.abc import Iterator
from functools import reduce
from pathlib import Path

SECTOR_BYTES = 512
_NUMBER = rb"[\x80-\xff]*[\x00-\x7f]"
_HEADER = re.compile(rb"d\x00be\x00\x02f\x00\x10(?:%b){16}g\x00%b\xff\xff" % (_NUMBER, _NUMBER))
"""Version 2, the identifier of the database, and the number of its checkpoint."""
_HEADER_BYTES_MIN = 30
_ENTRY = struct.Struct("<QQ")
_FLUSH = b"d\x00d\xff\xff"
_MASK = (1 << 64) - 1
CHECKSUM_SEED = 5381
WORD_FACTOR, _REST_FACTOR = 0xBF58476D1CE4E5B9, 0xC6A4A7935BD1E995


class DamagedWal(Exception):
    """Whole commits follow a bad entry."""


def cut_torn_commit(path: Path, is_confirmed: bool) -> int:
    """Durably remove the end of the WAL if it may be torn, and return its size in bytes.

    `is_confirmed` says whether the WAL's writer has used `StateFile.confirm`. A damaged file is not changed. Raises
    DamagedWal and OSError.
    """
    wal = path.read_bytes() if path.exists() else b""
    if len(wal) >= _HEADER_BYTES_MIN and wal[0] and not _HEADER.match(wal):
        return 0  # DuckDB judges a header that is neither known nor torn
    ends = [0, *_ends_of_commits(wal)]
    while is_confirmed and len(ends) > 1 and _has_empty_sector(wal, *ends[-2:]):
        ends.pop()
    if (end := ends[-1]) < len(wal):
        with path.open("r+b") as file:
            file.truncate(end)
            os.fsync(file.fileno())
    return len(wal) - end


def _ends_of_commits(wal: bytes) -> Iterator[int]:
    header = _HEADER.match(wal)
    offset = header.end() if header else 0
    while header and (payload := _payload_at(wal, offset)):
        offset += _ENTRY.size + len(payload)
        if payload == _FLUSH:
            yield offset
    if wal.count(_ENTRY.pack(len(_FLUSH), _checksum(_FLUSH)) + _FLUSH, offset) > 1:
        raise DamagedWal(f"its WAL has a bad entry at byte {offset}, before complete commits")


def _has_empty_sector(wal: bytes, start: int, end: int) -> bool:
    offsets = range(start + -start % SECTOR_BYTES, end, SECTOR_BYTES)
    return any(wal.startswith(bytes(SECTOR_BYTES), offset, end) for offset in offsets)


def _payload_at(wal: bytes, offset: int) -> bytes:
    """Return the payload of the entry at this offset, or nothing if the entry is not whole."""
    if (start := offset + _ENTRY.size) > len(wal):
        return b""
    size, checksum = _ENTRY.unpack_from(wal, offset)
    payload = wal[start : start + size]
    return payload if len(payload) == size and _checksum(payload) == checksum else b""


def _checksum(payload: bytes) -> int:
    """DuckDB multiplies each word by a constant, and hashes the remaining bytes with MurmurHash64A."""
    whole = len(payload) // 8 * 8
    words = memoryview(payload)[:whole].cast("Q")
    checksum = reduce(operator.xor, map(WORD_FACTOR.__mul__, words), CHECKSUM_SEED)
    if rest := payload[whole:]:
        hash = (0xE17A1465 ^ len(rest) * _REST_FACTOR ^ int.from_bytes(rest, "little")) * _REST_FACTOR & _MASK
        hash = (hash ^ hash >> 47) * _REST_FACTOR & _MASK
        checksum ^= hash ^ hash >> 47
    return checksum & _MASK
