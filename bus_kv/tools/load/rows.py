"""Validates the rows of a file, extracts key, value and TTL, and groups the rows into chunks."""

from __future__ import annotations

import base64
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, BinaryIO, NamedTuple, NoReturn

import msgspec

from bus_kv.errors import BusKVError
from bus_kv.knobs import KEY_BYTES_MAX
from bus_kv.protocol import batch as b
from bus_kv.protocol.codec import to_json
from bus_kv.subjects import is_id
from bus_kv.tools.load.files import Csv, FileFormat, Inexact, JsonLines, Position, Record, RowFile, RowsError

CHUNK_ROWS_MAX = 2000
CHUNK_BYTES_MAX = 1 << 20


def open_rows(stream: BinaryIO, format: FileFormat, wanted: Sequence[str] | None) -> RowFile:
    """Return a reader, which may skip columns that are not in `wanted`. Raises RowsError for a wrong format."""
    if format is FileFormat.PARQUET:
        # Imported late: other commands should start fast.
        from bus_kv.tools.load.parquet import ParquetRows

        return ParquetRows(stream, wanted)
    return Csv(stream) if format is FileFormat.CSV else JsonLines(stream)


class Row(NamedTuple):
    key: bytes
    value: bytes
    ttl_ms: int | None
    expires_at: int | None
    keyspace: str | None


class BadRow(RowsError):
    """A single row is invalid."""


@dataclass(frozen=True)
class Shape:
    """The columns that hold key and value. With `json_value` the value is the whole row as a JSON object."""

    key_column: str = "key"
    value_column: str = "value"
    json_value: bool = False
    value_bytes_max: int = 0
    """Largest value that the cluster accepts."""

    def wanted(self) -> list[str]:
        """Return the columns to read, including their base64 variants."""
        names = (self.key_column, self.value_column)
        return [*names, *(f"{name}_b64" for name in names), "ttl_ms"]

    def unused(self, columns: Sequence[str]) -> list[str]:
        """Return the columns that are ignored. Raises RowsError if a required column is missing."""
        needed = [self.key_column] if self.json_value else [self.key_column, self.value_column]
        for name in needed:
            if name not in columns and f"{name}_b64" not in columns:
                raise RowsError(
                    f"there is no column {name!r}; the columns are {', '.join(columns)}: use "
                    "--key-column and --value-column, or --json-value for whole rows"
                )
        return [] if self.json_value else [n for n in columns if n not in self.wanted()]

    @property
    def is_plain(self) -> bool:
        """Whether all column options have their defaults. An unknown field is then probably a typo."""
        return (self.key_column, self.value_column, self.json_value) == ("key", "value", False)

    def row(self, record: Record, *, strict: bool) -> Row:
        """Extract a row. Raises BadRow.

        With `strict`, the row may have the fields of a dump, and no unknown ones. In other files, a column named
        `keyspace` or `expires_at` belongs to the user's data.
        """
        if record.problem:
            raise BadRow(record.problem)
        cells = record.cells
        if strict and not cells.keys() <= _PLAIN_FIELDS:
            unknown = min(cells.keys() - _PLAIN_FIELDS)
            raise BadRow(f"unknown field {unknown!r}; see --value-column, --json-value")
        try:
            key = _bytes_of(cells, self.key_column)
            value = _json(record) if self.json_value else _bytes_of(cells, self.value_column)
            ttl_ms = _ttl_ms(cells.get("ttl_ms"))
            if not 0 < len(key) <= KEY_BYTES_MAX:
                b.check_keys([key])
            if len(value) > self.value_bytes_max:
                b.check_values([value], self.value_bytes_max)
        except UnicodeEncodeError:
            raise BadRow("the text contains a lone surrogate") from None
        except BusKVError as error:
            raise BadRow(error.message) from None
        if not strict:
            return Row(key, value, ttl_ms, None, None)
        expires_at, keyspace = cells.get("expires_at"), cells.get("keyspace")
        if expires_at is not None:
            if type(expires_at) is not int or not 0 < expires_at <= b.EXPIRES_AT_MAX:
                raise BadRow("expires_at must be a whole number of milliseconds since 1970")
            if ttl_ms is not None:
                raise BadRow("a row has either ttl_ms or expires_at")
        if keyspace is not None and not (type(keyspace) is str and _is_id(keyspace)):
            raise BadRow("keyspace must be the name of a keyspace")
        return Row(key, value, ttl_ms, expires_at, keyspace)


_PLAIN_FIELDS = frozenset([*Shape().wanted(), "keyspace", "version", "time", "expires_at"])
_is_id = lru_cache(maxsize=64)(is_id)


def _bytes_of(cells: dict[str, object], name: str) -> bytes:
    cell, encoded = cells.get(name), cells.get(f"{name}_b64")
    if encoded:
        if cell not in (None, ""):  # CSV has no null
            raise BadRow(f"the row has both {name} and {name}_b64")
        cell = None
    if isinstance(cell, str):
        return cell.encode()
    if isinstance(cell, bytes):
        return cell
    if type(cell) is int:
        return str(cell).encode()
    if cell is not None:
        raise BadRow(f"{name} is neither text nor bytes; use --json-value to store whole rows")
    if encoded is None:
        raise BadRow(f"{name} is missing")
    if isinstance(encoded, str | bytes):
        with suppress(ValueError):
            return base64.b64decode(encoded, validate=True)
    raise BadRow(f"{name}_b64 is not base64 text")


def _ttl_ms(cell: Any) -> int | None:
    if cell is None or cell == "":
        return None
    ttl_ms = int(cell) if isinstance(cell, str) and cell.isdecimal() and len(cell) < 20 else cell
    b.check_ttl(ttl_ms)
    return int(ttl_ms)


def _json(record: Record) -> bytes:
    try:
        return record.text or _encode(to_json(record.cells))
    except BadRow:
        for name, cell in record.cells.items():
            try:
                _encode(cell)
            except BadRow as error:
                raise BadRow(f"column {name} holds {error}") from None
        raise


def _refuse(cell: Inexact) -> NoReturn:
    raise BadRow(cell.what)


_encode = msgspec.json.Encoder(enc_hook=_refuse).encode


# ---- chunks ----


@dataclass
class RowChunk:
    """Rows of one keyspace that are written and acknowledged together."""

    end: Position
    rows: dict[bytes, tuple[bytes, int | None]] = field(default_factory=dict)
    """Key -> (value, ttl_ms) of the last row with that key."""
    count: int = 0
    bad: list[str] = field(default_factory=list)
    """Error messages of the skipped rows."""
    size_bytes: int = 0
    keyspace: str | None = None
    """The keyspace that the rows name, if any."""
    expires_at: dict[bytes, int] = field(default_factory=dict)
    expired: int = 0
    """Number of rows that `drop_expired` has removed."""

    def add(self, row: Row) -> None:
        key, value, ttl_ms, expires_at, self.keyspace = row
        self.rows[key] = (value, ttl_ms)
        if expires_at is not None:
            self.expires_at[key] = expires_at
        elif self.expires_at:
            self.expires_at.pop(key, None)
        self.count += 1
        self.size_bytes += len(key) + len(value)

    def drop_expired(self, now_ms: int) -> None:
        for key in [key for key, time_ms in self.expires_at.items() if time_ms <= now_ms]:
            del self.rows[key], self.expires_at[key]
            self.count -= 1
            self.expired += 1

    @property
    def is_full(self) -> bool:
        rows = self.count + len(self.bad)
        return rows >= CHUNK_ROWS_MAX or self.size_bytes >= CHUNK_BYTES_MAX

    def by_ttl(self) -> dict[int | None, list[tuple[bytes, bytes]]]:
        """Group the key-value pairs by TTL."""
        groups: dict[int | None, list[tuple[bytes, bytes]]] = {}
        for key, (value, ttl_ms) in self.rows.items():
            groups.setdefault(ttl_ms, []).append((key, value))
        return groups


def chunks(file: RowFile, shape: Shape, position: Position, *, skip_bad: bool) -> Iterator[RowChunk]:
    """Yield the rows after `position` in chunks.

    A bad row raises BadRow and discards its chunk. With `skip_bad`, only that row is skipped.
    """
    strict = file.columns is None and shape.is_plain
    chunk = RowChunk(position)
    for record in file.records(position):
        try:
            row = shape.row(record, strict=strict)
        except BadRow as error:
            first, last = record.line, record.end.line
            place = f"lines {first} to {last}" if last > first else f"{file.unit} {first}"
            problem = f"{place}: {error}"
            if not skip_bad:
                raise BadRow(problem) from None
            chunk.bad.append(problem)
        else:
            if chunk.rows and row.keyspace != chunk.keyspace:
                yield chunk
                chunk = RowChunk(chunk.end)
            chunk.add(row)
        chunk.end = record.end
        if chunk.is_full:
            yield chunk
            chunk = RowChunk(record.end)
    if chunk.rows or chunk.bad:
        yield chunk
