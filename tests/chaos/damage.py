"""Random damage to the files in a node's data directory. Each function returns a description of what it has done."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, TypeAlias

import duckdb

from nodes.storage.end_marker import MARKER_NAME
from nodes.storage.log import LOG_NAME
from nodes.storage.schema import quoted
from nodes.storage.state.blocks import BLOCK_BYTES, HEADERS_BYTES, block_offset
from nodes.storage.state.file import ROW_GROUP_ROWS, STATE_NAME
from tests.support.damage import FRAME_BYTES, HEADER_BYTES, PAGE_BYTES, WAL

if TYPE_CHECKING:
    from pathlib import Path
    from random import Random

Harm: TypeAlias = Literal["flipped bits", "zeroed block", "swapped blocks", "truncation"]
HARMS: tuple[Harm, ...] = ("flipped bits", "zeroed block", "swapped blocks", "truncation")
_BITS_MAX = 3


@dataclass(frozen=True, slots=True)
class NodeFile:
    name: str
    weight: int
    """How often it is chosen."""
    header_bytes: int = 0
    block_bytes: int = PAGE_BYTES
    """Swaps keep to the file's own blocks, so that the checksum within each stays valid."""


FILES = (
    NodeFile(STATE_NAME, 5, HEADERS_BYTES, BLOCK_BYTES),
    NodeFile(f"{STATE_NAME}.wal", 2, block_bytes=512),
    NodeFile(LOG_NAME, 2),
    NodeFile(WAL, 2, HEADER_BYTES, FRAME_BYTES),
    NodeFile(MARKER_NAME, 1, block_bytes=512),
)


@dataclass(frozen=True, slots=True)
class Harmed:
    file: str
    harm: str
    place: str

    def __str__(self) -> str:
        return f"{self.file}: {self.harm}, {self.place}"


def damage_file(directory: Path, rng: Random) -> Harmed:
    """Change one file in place, so that a running node has the damage too. Some byte always changes."""
    while True:
        (file,), harm = rng.choices(FILES, [file.weight for file in FILES]), rng.choice(HARMS)
        try:
            descriptor = os.open(directory / file.name, os.O_RDWR)
        except FileNotFoundError:  # a checkpoint deletes its WAL
            continue
        try:
            size = os.fstat(descriptor).st_size
            if size and (place := _harm(descriptor, size, file, harm, rng)):
                return Harmed(file.name, harm, f"{place} of {size}")
        finally:
            os.close(descriptor)


def _harm(descriptor: int, size: int, file: NodeFile, harm: Harm, rng: Random) -> str:
    """Return the place, or "" if nothing has changed."""
    match harm:
        case "flipped bits":
            offsets = sorted({rng.randrange(size) for _ in range(rng.randint(1, _BITS_MAX))})
            for at in offsets:
                _flip(descriptor, at, rng)
            return f"at bytes {offsets}"
        case "zeroed block":
            at = rng.randrange(0, size, PAGE_BYTES)
            old = os.pread(descriptor, rng.choice([PAGE_BYTES, file.block_bytes]), at)
            os.pwrite(descriptor, bytes(len(old)), at)
            return f"{len(old)} bytes from byte {at}" if any(old) else ""
        case "swapped blocks":
            starts = range(file.header_bytes, size - file.block_bytes + 1, file.block_bytes)
            if len(starts) < 2:
                return ""
            offsets = sorted(rng.sample(starts, 2))
            first, second = (os.pread(descriptor, file.block_bytes, at) for at in offsets)
            os.pwrite(descriptor, second, offsets[0])
            os.pwrite(descriptor, first, offsets[1])
            return f"at bytes {offsets}" if first != second else ""
        case "truncation":
            os.ftruncate(descriptor, at := rng.randrange(size))
            return f"to {at} bytes"


def _flip(descriptor: int, at: int, rng: Random) -> None:
    os.pwrite(descriptor, bytes([byte ^ 1 << rng.randrange(8) for byte in os.pread(descriptor, 1, at)]), at)


def flip_in_value(directory: Path, value: bytes, rng: Random) -> Harmed:
    """Flip a bit of the record with this value. The history and free blocks have it too. The node must be stopped."""
    with duckdb.connect(directory / STATE_NAME, read_only=True) as db:
        used = "SELECT DISTINCT block_id FROM pragma_storage_info('kv_1') WHERE column_name = 'value' AND block_id >= 0"
        starts = [block_offset(block) for (block,) in db.execute(used).fetchall()]
    with (directory / STATE_NAME).open("r+b") as file:
        data = file.read()
        at = max(data.find(value, start, start + BLOCK_BYTES) for start in starts)
        assert at > 0, f"no checkpoint has written {value!r}"
        _flip(file.fileno(), at + rng.randrange(len(value)), rng)
    return Harmed(STATE_NAME, "bit in a value", f"after byte {at}")


def edit_row(directory: Path, key: bytes, *, deletes: bool) -> Harmed:
    """Change or delete a record through DuckDB, which keeps its own checksums valid. The node must be stopped."""
    with duckdb.connect() as db:
        db.execute(f"ATTACH {quoted(str(directory / STATE_NAME))} AS state (ROW_GROUP_SIZE {ROW_GROUP_ROWS})")
        tables = "SELECT table_name FROM duckdb_tables() WHERE database_name = 'state' AND table_name LIKE 'kv%'"
        rows = 0
        for (table,) in db.execute(tables).fetchall():
            edit = f"DELETE FROM state.{table}" if deletes else f"UPDATE state.{table} SET value = unhex(md5(value))"
            rows += db.execute(f"{edit} WHERE ends_with(hex(key), hex(?))", [key]).fetchall()[0][0]
    return Harmed(STATE_NAME, "deleted row" if deletes else "changed row", f"{rows} with the key {key.decode()}")
