"""Streaming readers for JSON lines and CSV, and the progress file of `bus-kv load`.

Each Record carries the Position after it, from which an interrupted load can resume. A reader reports a bad row only
if it knows where the row ends. Otherwise it raises RowsError, because the next line may be the inside of a value.
"""

from __future__ import annotations

import csv
import hashlib
import json
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, NoReturn, Protocol

import msgspec

LINE_BYTES_MAX = 16 << 20
"""Maximum length of a line or CSV field. Without a limit, a missing quote could exhaust memory."""
SCAN_START = b'{"items":'
"""The start of the one line that `bus-kv scan --json` prints."""
_BOM = b"\xef\xbb\xbf"


class FileFormat(StrEnum):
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
    cells: dict[str, object]
    problem: str = ""
    """The parse error, if any. `cells` is empty in that case."""
    text: bytes = b""
    """The row as JSON, if the file has it in that form. The numbers in `cells` may be rounded."""


class Inexact:
    """Stands in `cells` for a value that cannot be loaded exactly. As a dataclass it would be encoded as JSON."""

    def __init__(self, what: str) -> None:
        self.what = what


class RowFile(Protocol):
    unit: str
    """The unit of `line` in messages: "line" or "row"."""

    @property
    def columns(self) -> list[str] | None:
        """The column names, or None if each row has its own field names."""

    def records(self, position: Position) -> Iterator[Record]:
        """Yield the rows after `position`. Raises RowsError."""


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


class JsonLines:
    unit = "line"
    columns = None

    def __init__(self, stream: BinaryIO) -> None:
        self._lines = Lines(stream)

    def records(self, position: Position) -> Iterator[Record]:
        lines = self._lines
        lines.seek(position)
        for line in lines:
            if text := line.strip():
                yield json_record(text, lines.position)


def json_record(text: bytes, end: Position) -> Record:
    """Parse a stripped line. Raises RowsError if the next line may belong to it."""
    cells, problem = json_cells(text)
    # A nested value always follows one of these. A line that was cut off anywhere else is one bad row.
    if problem and text.endswith((b"[", b"{", b":", b",")):
        raise RowsError(
            f"line {end.line}: the JSON continues in the next line or was cut off: repair the "
            "line, or write one object per line, for example with jq -c"
        )
    return Record(end.line, end, cells, problem, text)


def json_cells(text: bytes) -> tuple[dict[str, object], str]:
    """Parse a line. Return the object and an error message, one of which is empty."""
    try:
        cells = _JSON.decode(text.decode())
    except json.JSONDecodeError as error:
        return {}, f"not valid JSON: {error.msg} at column {error.colno}"
    except (ValueError, RecursionError) as error:
        return {}, f"not valid JSON: {error}"
    return (cells, "") if type(cells) is dict else ({}, "not a JSON object")


class Csv:
    """Reads CSV as in RFC 4180. The readers of Arrow and DuckDB guess where a row with a wrong quote ends."""

    unit = "line"

    def __init__(self, stream: BinaryIO) -> None:
        csv.field_size_limit(LINE_BYTES_MAX)
        self._lines = Lines(stream)
        self._rows = csv.reader(map(self._decode, self._lines), strict=True)
        self._quotes, self._problem = 0, ""
        """The number of quotes in the current row, and what is wrong with its encoding."""
        try:
            self.columns = next(self._rows, [])
        except csv.Error as error:
            self._problem = str(error)
        if self._problem:
            raise RowsError(f"line 1 cannot be read: {self._problem}")
        if len({*self.columns}) != len(self.columns) or not self.columns:
            raise RowsError("line 1 must contain unique column names, like key,value")
        self._header = self._lines.position

    def _decode(self, line: bytes) -> str:
        """Decode a line. Even one that is not UTF-8 reaches the parser, which must see every quote."""
        self._quotes += line.count(b'"')
        try:
            return line.decode()
        except UnicodeDecodeError as error:
            self._problem = f"not valid CSV in UTF-8: {error}"
            return line.decode(errors="replace")

    def records(self, position: Position) -> Iterator[Record]:
        if position.line:
            self._lines.seek(position)
        while True:
            line, self._quotes, self._problem = self._lines.position.line + 1, 0, ""
            try:
                cells = next(self._rows, None)
            except csv.Error as error:
                raise self._lost(line, str(error)) from None
            end = self._lines.position
            if cells is None:
                break
            if not cells:
                continue
            # The parser takes a quote inside a field as text, as in `5" disk`. It may also be a misplaced start.
            has_odd_quote = self._quotes % 2
            if len(cells) != len(self.columns):
                self._problem = f"expected {len(self.columns)} fields, found {len(cells)}"
                if has_odd_quote or end.line > line:
                    raise self._lost(line, self._problem)
            elif has_odd_quote and any(re.match(r'\s+"', cell) for cell in cells):
                raise self._lost(line, "a space precedes a quote")
            named: dict[str, object] = {} if self._problem else dict(zip(self.columns, cells, strict=True))
            yield Record(line, end, named, self._problem)
        if end == self._header and end.line > 1:
            raise RowsError(f"lines 1 to {end.line} are the header and no row follows: check its quotes")

    def _lost(self, line: int, reason: str) -> RowsError:
        return RowsError(
            f"line {line}: not valid CSV in line {self._lines.position.line} ({reason}), so the end "
            'of this row is unknown: repair its quotes; a quote inside a quoted field is written ""'
        )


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
    awaiting_limits: frozenset[str] = frozenset()
    """The keyspaces that get the dump's limits after the last row. A later run cannot see who has created them."""


@dataclass
class _Saved:
    load: dict[str, object]
    done: Done


@dataclass(frozen=True)
class ProgressFile:
    """The saved progress of a load. `load` identifies the file, the target and the options, and must match."""

    path: Path
    load: dict[str, object]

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


def identity(stream: BinaryIO) -> dict[str, object]:
    """Return a fingerprint of the file and rewind the stream."""
    about = os.fstat(stream.fileno())
    head = hashlib.sha256(stream.read(HEAD_BYTES)).hexdigest()
    stream.seek(0)
    return {"size_bytes": about.st_size, "mtime_ns": about.st_mtime_ns, "head": head}


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, object]:
    value = dict(pairs)
    if len(value) != len(pairs):
        raise ValueError("a name appears twice in one object")
    return value


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not allowed")


_JSON = json.JSONDecoder(object_pairs_hook=_unique, parse_constant=_refuse_constant)
"""The standard library's decoder, because msgspec would silently drop one of two cells with the same name."""
