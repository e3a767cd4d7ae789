"""The format of `bus-kv dump`, its writer and its reader (D1–D3). docs/how-to/load-and-dump.md shows an example."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Annotated, Any, BinaryIO, NamedTuple

import msgspec

from bus_kv.protocol.codec import to_json
from bus_kv.protocol.settings import KeyspaceSettings
from bus_kv.runtime.files import sync_directory
from bus_kv.tools.load.files import Lines, Position, Record, RowsError, json_cells, json_record

_FIRST, _LAST = "bus_kv_dump", "bus_kv_dump_end"
_FORMAT = 1
_HEAD_LINES = 2
_TAIL_BYTES = 256
_LINE_BYTES_MAX = 6 * (64 << 20)
"""NATS allows messages of 64 MB, and JSON writes a control character as six bytes."""
_CUT_OFF = "the dump was cut off before its last line: run bus-kv dump again"


class DumpRow(NamedTuple):
    keyspace: str
    key: bytes
    value: bytes
    version: Sequence[int]
    """(epoch, seq)."""
    expires_at: int | None
    """Milliseconds since 1970."""


class DumpedKeyspace(KeyspaceSettings, omit_defaults=True):
    shards: int | None = None
    """The number of shards of a hash keyspace."""


class Contents(msgspec.Struct):
    """The second line of a dump."""

    keyspaces: dict[str, DumpedKeyspace]
    rows_estimate: Annotated[int, msgspec.Meta(ge=0, le=2**53)] | None = None
    """For progress bars only."""


# ---- writing ----


class DumpWriter:
    """Writes a dump to a file descriptor: `begin`, any number of `write`, and `end`. All raise OSError."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.rows = 0
        self._put([{_FIRST: _FORMAT}])

    def begin(self, contents: Contents) -> None:
        self._put([contents])

    def write(self, rows: Sequence[DumpRow]) -> None:
        self._put([*map(_fields, rows)])
        self.rows += len(rows)

    def end(self) -> None:
        self._put([{_LAST: {"rows": self.rows}}])

    def _put(self, lines: Sequence[object]) -> None:
        # Unbuffered, because the lock of a buffer would block the exit while a thread waits for a full pipe.
        rest = memoryview(msgspec.json.Encoder().encode_lines(lines))
        while rest:
            rest = rest[os.write(self.descriptor, rest) :]


def _fields(row: DumpRow) -> dict[str, object]:
    keyspace, key, value, version, expires_at = row
    fields: dict[str, object]
    try:
        fields = {"keyspace": keyspace, "key": key.decode(), "value": value.decode()}
    except UnicodeDecodeError:
        fields = to_json({"keyspace": keyspace, "key": key, "value": value})
    fields["version"] = version
    if expires_at is not None:
        fields["expires_at"] = expires_at
    return fields


@contextlib.contextmanager
def whole_file(path: Path) -> Iterator[int]:
    """Yield a descriptor. Its data replaces `path` only if the block succeeds (D2). Raises OSError.

    Only the owner may read the new file. A device or a named pipe is written directly.
    """
    if path.exists() and not path.is_file():
        with path.open("wb", buffering=0) as device:
            yield device.fileno()
        return
    path = path.resolve()
    descriptor, name = tempfile.mkstemp(".partial", f".{path.name}.", path.parent)
    try:
        yield descriptor
        os.fsync(descriptor)
        os.replace(name, path)
    finally:
        os.close(descriptor)
        Path(name).unlink(missing_ok=True)
    sync_directory(path.parent)


# ---- reading ----


class DumpReader:
    """Reads JSON lines that may be a dump, the output of `scan --json`, or plain rows. Raises RowsError."""

    unit = "line"
    columns = None

    def __init__(self, stream: BinaryIO) -> None:
        self._lines = Lines(stream)
        self.contents: Contents | None = None
        """None unless the file is a dump."""
        self.is_partial_scan = False
        """Whether the last scan that was read has more pages."""
        first = next(self._lines, b"")
        self._unread = [first]
        cells, _ = json_cells(first) if _FIRST.encode() in first[:_TAIL_BYTES] else ({}, "")
        if cells.keys() == {_FIRST}:
            self._unread, self._lines.bytes_max = [], _LINE_BYTES_MAX
            self.contents = self._read_contents(cells[_FIRST])
            if stream.seekable() and not _has_last_line(stream):
                raise RowsError(_CUT_OFF)

    def _read_contents(self, format: Any) -> Contents:
        if format != _FORMAT:
            raise RowsError(f"the dump has format {format}: load it with the release that wrote it")
        line = next(self._lines, b"")
        if not line.endswith(b"\n"):
            raise RowsError(_CUT_OFF)
        try:
            return msgspec.json.decode(line, type=Contents)
        except (ValueError, msgspec.DecodeError) as error:
            raise RowsError(f"line 2 does not list the keyspaces of the dump: {error}") from None

    def records(self, position: Position) -> Iterator[Record]:
        lines = self._lines
        if position.line:
            lines.seek(position)
        start = position
        for line in chain([] if position.line else self._unread, lines):
            if not line.strip():
                continue
            end = lines.position
            if self.contents is not None and not line.endswith(b"\n") and json_cells(line)[1]:
                break
            record = json_record(line.strip(), end)
            cells = record.cells
            if "key" in cells or not cells:
                yield record
            elif _FIRST in cells:
                raise RowsError(f"a dump begins in line {end.line}: load it separately")
            elif _LAST in cells:
                return self._check_end(cells[_LAST], end.line)
            elif cells.keys() == {"items", "cursor"} and type(cells["items"]) is list:
                self.is_partial_scan = cells["cursor"] is not None
                yield from _items(cells["items"], start, end.line)
            else:
                yield record
            start = end
        if self.contents is not None:
            raise RowsError(_CUT_OFF)

    def _check_end(self, end: Any, line: int) -> None:
        rows = line - _HEAD_LINES - 1
        if self.contents is None or end != {"rows": rows}:
            raise RowsError(
                f"lines of the dump were lost or added before its end in line {line}: to load an "
                "edited dump, remove its first two lines and its last line"
            )
        if any(map(bytes.strip, self._lines)):
            raise RowsError(f"more follows the end of the dump in line {line}: load it separately")


def _items(items: Iterable[Any], start: Position, line: int) -> Iterator[Record]:
    """Yield the items of a scan. They share a line, so an interrupted load resumes at its start."""
    for item in items:
        is_row = type(item) is dict
        yield Record(line, start, item if is_row else {}, "" if is_row else "not a JSON object")


def _has_last_line(stream: BinaryIO) -> bool:
    here = stream.tell()
    stream.seek(max(stream.seek(0, os.SEEK_END) - _TAIL_BYTES, 0))
    last = stream.read().rstrip().rpartition(b"\n")[2]
    stream.seek(here)
    return _LAST in json_cells(last)[0]
