"""Streaming readers for JSON lines, CSV and Parquet, and the progress file of `bus-kv load`.

Each Record carries the Position after it, from which an interrupted load can resume.
"""

from __future__ import annotations

import csv
import hashlib
import json
import os
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import msgspec

from bus_kv.protocol.codec import JSON_DECODER

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path
    from typing import BinaryIO

_BATCH_ROWS = 2000
"""Number of Parquet rows decoded at a time."""
LINE_BYTES_MAX = 16 << 20
"""Maximum length of a line or CSV field. Without a limit, a missing quote could exhaust memory."""
SCAN_START = b'{"items":'
"""The start of the one line that `bus-kv scan --json` prints."""
_BOM = b"\xef\xbb\xbf"


class Format(StrEnum):
    JSONL = "jsonl"
    CSV = "csv"
    PARQUET = "parquet"


class RowsError(Exception):
    """The rest of the file cannot be read."""


class Position(NamedTuple):
    """A position between two rows. For Parquet, `line` counts rows and `offset` is an estimate."""

    offset: int = 0
    """Number of preceding bytes."""
    line: int = 0
    """Number of preceding lines."""


class Record(NamedTuple):
    line: int
    """The first line of the row, or the row number for Parquet. Both start at 1."""
    end: Position
    cells: dict[str, Any]
    problem: str = ""
    """The parse error, if any. `cells` is empty in that case."""


class RowFile(Protocol):
    unit: str
    """The unit of `line` in messages: "line" or "row"."""

    @property
    def columns(self) -> list[str] | None:
        """The column names, or None if each row has its own field names."""

    def records(self, position: Position) -> Iterator[Record]:
        """Yield the rows after `position`. Raises RowsError."""


def open_rows(stream: BinaryIO, format: Format, wanted: Sequence[str] | None) -> RowFile:
    """Return a reader, which may skip columns that are not in `wanted`. Raises RowsError for a wrong format."""
    match format:
        case Format.JSONL:
            return _JsonLines(stream)
        case Format.CSV:
            return _Csv(stream)
        case Format.PARQUET:
            return _Parquet(stream, wanted)


# ---- lines ----


class Lines:
    """Iterates over lines and tracks the position. Unlike a generator, it can continue after an exception."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self.position = Position()
        self.bytes_max = LINE_BYTES_MAX

    def __iter__(self) -> Lines:
        return self

    def __next__(self) -> bytes:
        line = self._stream.readline(self.bytes_max)
        if not line:
            raise StopIteration
        offset, number = self.position
        if line.startswith(SCAN_START) and not line.endswith(b"\n"):
            line += self._stream.readline()  # as long as it is, `scan` has held it in memory too
        elif len(line) == self.bytes_max:
            raise RowsError(f"line {number + 1} is longer than {self.bytes_max} bytes")
        self.position = Position(offset + len(line), number + 1)
        return line if offset else line.removeprefix(_BOM)

    def seek(self, position: Position) -> None:
        if position != self.position:
            self._stream.seek(position.offset)
            self.position = position


class _JsonLines:
    unit = "line"
    columns = None

    def __init__(self, stream: BinaryIO) -> None:
        self._lines = Lines(stream)

    def records(self, position: Position) -> Iterator[Record]:
        lines = self._lines
        lines.seek(position)
        for line in lines:
            text = line.strip()
            if text:
                yield Record(lines.position.line, lines.position, *json_cells(text))


def json_cells(text: bytes) -> tuple[dict[str, Any], str]:
    """Parse a line. Return the object and an error message, one of which is empty."""
    try:
        cells = JSON_DECODER.decode(text.decode())
    except json.JSONDecodeError as error:
        return {}, f"not valid JSON: {error.msg} at column {error.colno}"
    except (ValueError, RecursionError) as error:
        return {}, f"not valid JSON: {error}"
    return (cells, "") if type(cells) is dict else ({}, "not a JSON object")


class _Csv:
    unit = "line"

    def __init__(self, stream: BinaryIO) -> None:
        csv.field_size_limit(LINE_BYTES_MAX)
        self._lines = Lines(stream)
        self._rows = csv.reader(map(bytes.decode, self._lines), strict=True)
        try:
            self.columns = next(self._rows, [])
        except (csv.Error, UnicodeDecodeError) as error:
            raise RowsError(f"line 1 cannot be read: {error}") from None
        if len({*self.columns}) != len(self.columns) or not self.columns:
            raise RowsError("line 1 must contain unique column names, like key,value")

    def records(self, position: Position) -> Iterator[Record]:
        if position.line:
            self._lines.seek(position)
        while True:
            line = self._lines.position.line + 1
            cells: list[str] = []
            try:
                cells = next(self._rows)
                problem = self._mismatch(cells)
            except StopIteration:
                return
            except (csv.Error, UnicodeDecodeError) as error:
                problem = f"not valid CSV in UTF-8: {error}"
            if cells or problem:
                named = {} if problem else dict(zip(self.columns, cells, strict=True))
                yield Record(line, self._lines.position, named, problem)

    def _mismatch(self, cells: list[str]) -> str:
        if not cells or len(cells) == len(self.columns):
            return ""
        return f"expected {len(self.columns)} fields, found {len(cells)}"


# ---- Parquet ----


class _Parquet:
    unit = "row"

    def __init__(self, stream: BinaryIO, wanted: Sequence[str] | None) -> None:
        import pyarrow as pa
        import pyarrow.parquet as pq

        self._arrow_errors = (pa.ArrowException, OSError, ValueError)
        try:
            self._file = pq.ParquetFile(stream)
        except self._arrow_errors as error:
            raise RowsError(f"not a Parquet file: {error}") from None
        self._size_bytes = stream.seek(0, 2)
        self.columns: list[str] = self._file.schema_arrow.names
        self._read = [name for name in self.columns if wanted is None or name in wanted]

    def records(self, position: Position) -> Iterator[Record]:
        groups, number = self._groups_from(position.line)
        total = max(self._file.metadata.num_rows, 1)
        batches = self._file.iter_batches(_BATCH_ROWS, row_groups=groups, columns=self._read)
        try:
            for batch in batches:
                for cells in batch.to_pylist():
                    number += 1
                    if number > position.line:
                        end = Position(self._size_bytes * number // total, number)
                        yield Record(number, end, cells)
        except self._arrow_errors as error:
            raise RowsError(f"cannot read past row {number}: {error}") from None

    def _groups_from(self, rows: int) -> tuple[list[int], int]:
        """Return the row groups needed to resume after `rows` rows, and the number of rows before those groups."""
        meta, before = self._file.metadata, 0
        for group in range(meta.num_row_groups):
            count = meta.row_group(group).num_rows
            if before + count > rows:
                return [*range(group, meta.num_row_groups)], before
            before += count
        return [], before


# ---- the progress file ----

HEAD_BYTES = 4096
"""Length of the file prefix that is hashed to detect a changed file."""


class Done(msgspec.Struct):
    """The acknowledged prefix of the file, with the numbers of loaded and skipped rows."""

    position: Position = msgspec.field(default_factory=Position, name="place")
    rows: int = 0
    bad: int = 0
    expired: int = 0
    keyspaces: frozenset[str] = frozenset()
    """The keyspaces that have received rows."""


@dataclass
class _Saved:
    load: dict[str, Any]
    done: Done


@dataclass(frozen=True)
class ProgressFile:
    """The saved progress of a load. `load` identifies the file, the target and the options, and must match."""

    path: Path
    load: dict[str, Any]

    def read(self) -> Done | None:
        """Return the saved progress of this load, or None. Raises OSError."""
        try:
            saved = msgspec.json.decode(self.path.read_bytes(), type=_Saved)
        except (FileNotFoundError, ValueError, msgspec.DecodeError):
            # The file is missing or corrupt. Starting over is safe because a load only puts.
            return None
        return saved.done if saved.load == self.load else None

    def write(self, done: Done) -> None:
        """Replace the file atomically. Raises OSError."""
        new = self.path.with_name(f"{self.path.name}.new")
        new.write_bytes(msgspec.json.encode(_Saved(self.load, done)))
        os.replace(new, self.path)

    def remove(self) -> None:
        self.path.unlink(missing_ok=True)


def identity(stream: BinaryIO) -> dict[str, Any]:
    """Return a fingerprint of the file and rewind the stream."""
    about = os.fstat(stream.fileno())
    head = hashlib.sha256(stream.read(HEAD_BYTES)).hexdigest()
    stream.seek(0)
    return {"size_bytes": about.st_size, "mtime_ns": about.st_mtime_ns, "head": head}
