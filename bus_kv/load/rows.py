"""Validates the rows of a file, extracts key, value and TTL, and groups the rows into chunks."""

from __future__ import annotations

import base64
import binascii
import json
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from bus_kv.errors import BusKVError
from bus_kv.knobs import KEY_BYTES_MAX
from bus_kv.load.files import Position, RowsError
from bus_kv.protocol import batch as b
from bus_kv.protocol.codec import to_json

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from bus_kv.load.files import RowFile

CHUNK_ROWS_MAX = 2000
CHUNK_BYTES_MAX = 1 << 20
BAD_ROWS_SHOWN_MAX = 5

Row = tuple[bytes, bytes, int | None]
"""Key, value, ttl_ms."""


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

    def row(self, cells: dict[str, Any], *, strict: bool) -> Row:
        """Extract key, value and TTL. Raises BadRow; with `strict`, unknown fields are errors too."""
        if strict and not cells.keys() <= _PLAIN_FIELDS:
            unknown = min(cells.keys() - _PLAIN_FIELDS)
            raise BadRow(f"unknown field {unknown!r}; see --value-column, --json-value")
        try:
            key = _bytes_of(cells, self.key_column)
            value = _json(cells) if self.json_value else _bytes_of(cells, self.value_column)
            ttl_ms = _ttl_ms(cells.get("ttl_ms"))
            if not 0 < len(key) <= KEY_BYTES_MAX:
                b.check_keys([key])
            if len(value) > self.value_bytes_max:
                b.check_values([value], self.value_bytes_max)
        except UnicodeEncodeError:
            raise BadRow("the text contains a lone surrogate") from None
        except BusKVError as error:
            raise BadRow(error.message) from None
        return key, value, ttl_ms


_PLAIN_FIELDS = frozenset(Shape().wanted())


def _bytes_of(cells: dict[str, Any], name: str) -> bytes:
    cell = cells.get(name)
    if isinstance(cell, str):
        return cell.encode()
    if isinstance(cell, bytes):
        return cell
    if type(cell) is int:
        return str(cell).encode()
    if cell is not None:
        raise BadRow(f"{name} is neither text nor bytes; use --json-value to store whole rows")
    encoded = cells.get(f"{name}_b64")
    if encoded is None:
        raise BadRow(f"{name} is missing")
    try:
        return base64.b64decode(encoded, validate=True)
    except (binascii.Error, TypeError, ValueError):
        raise BadRow(f"{name}_b64 is not base64 text") from None


def _ttl_ms(cell: Any) -> int | None:
    if cell is None or cell == "":
        return None
    ttl_ms = int(cell) if isinstance(cell, str) and cell.isdecimal() else cell
    b.check_ttl(ttl_ms)
    return int(ttl_ms)


def _json(cells: dict[str, Any]) -> bytes:
    try:
        text = json.dumps(
            to_json(cells), ensure_ascii=False, separators=(",", ":"), allow_nan=False,
            default=_json_cell,
        )  # fmt: skip
    except ValueError as error:
        raise BadRow(f"cannot encode the row as JSON: {error}") from None
    return text.encode()


def _json_cell(cell: Any) -> str:
    """Convert a value that JSON cannot represent: nested bytes, a time or a decimal."""
    if isinstance(cell, bytes):
        return base64.b64encode(cell).decode()
    return cell.isoformat() if hasattr(cell, "isoformat") else str(cell)


# ---- chunks ----


@dataclass
class Chunk:
    """Rows that are written and acknowledged together."""

    end: Position
    rows: dict[bytes, tuple[bytes, int | None]] = field(default_factory=dict)
    """Key -> (value, ttl_ms) of the last row with that key."""
    count: int = 0
    bad: list[str] = field(default_factory=list)
    """Error messages of the skipped rows."""
    size_bytes: int = 0

    def add(self, row: Row) -> None:
        key, value, ttl_ms = row
        self.rows[key] = (value, ttl_ms)
        self.count += 1
        self.size_bytes += len(key) + len(value)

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


def chunks(file: RowFile, shape: Shape, position: Position, *, skip_bad: bool) -> Iterator[Chunk]:
    """Yield the rows after `position` in chunks.

    A bad row raises BadRow and discards its chunk. With `skip_bad`, only that row is skipped.
    """
    strict = file.columns is None and shape.is_plain
    chunk = Chunk(position)
    for record in file.records(position):
        try:
            if record.problem:
                raise BadRow(record.problem)
            chunk.add(shape.row(record.cells, strict=strict))
        except BadRow as error:
            problem = f"{file.unit} {record.line}: {error}"
            if not skip_bad:
                raise BadRow(problem) from None
            chunk.bad.append(problem)
        chunk.end = record.end
        if chunk.is_full:
            yield chunk
            chunk = Chunk(record.end)
    if chunk.rows or chunk.bad:
        yield chunk
