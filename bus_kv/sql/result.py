"""The result of a query, as rows of plain values or as Arrow batches."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import duckdb
import pyarrow as pa

from bus_kv.errors import SqlFailed
from bus_kv.protocol.sql import Parameters

ERRORS = (duckdb.Error, pa.ArrowException, OSError)
"""What a query raises. Arrow wraps the errors of DuckDB."""
ROWS_PER_FETCH = 64
INT64_MIN, UINT64_MAX = -(1 << 63), (1 << 64) - 1
_PLAIN_KINDS = ("VARCHAR", "BLOB", "BIGINT", "INTEGER", "BOOLEAN")
"""Types whose Python values need no conversion."""
_NOT_IN_ARROW = re.compile(r"\b(UHUGEINT|BIT|BIGNUM|TIME WITH TIME ZONE)\b")
"""DuckDB exports these types with an overflow, in its internal form, or without the offset."""


class QueryResult:
    """A query that has passed `check`. It runs while `rows` or `batches` is read. Everything raises ERRORS."""

    def __init__(self, db: duckdb.DuckDBPyConnection, text: str, parameters: Parameters) -> None:
        self._db, self._text, self._parameters = db, text, parameters
        self._relation = db.sql(text, params=parameters)
        self._kinds = [str(kind) for kind in self._relation.types]
        self.columns: list[str] = [*self._relation.columns]
        self.has_nested = any(map(_is_nested, self._kinds))
        self.may_have_bytes = "BLOB" in self._kinds or not {*self._kinds} <= {*_PLAIN_KINDS}

    def rows(self) -> Iterator[list[Any]]:
        """Yield lists of None, bool, int (64 bits), finite float, str, bytes, or lists and dicts without bytes."""
        text, kinds = self._text, self._kinds
        if not text.startswith("EXPLAIN"):
            readable = ", ".join(_readable(position + 1, kind) for position, kind in enumerate(kinds))
            text = self._relation.project(readable).sql_query()
        self._db.execute(text, self._parameters)
        converted = [(at, _is_nested(kind)) for at, kind in enumerate(kinds) if kind not in _PLAIN_KINDS]
        while batch := self._db.fetchmany(ROWS_PER_FETCH):
            for values in batch:
                row = [*values]
                for at, is_nested in converted:
                    row[at] = _wire(row[at], is_nested)
                yield row

    def batches(self, rows_max: int) -> Any:
        """Return a `pyarrow.RecordBatchReader`. It keeps the SQL types. Those that Arrow lacks become text."""
        relation = self._relation
        casts = ["::VARCHAR" if _NOT_IN_ARROW.search(kind) else "" for kind in self._kinds]
        if any(casts):
            names = [name.replace('"', '""') for name in self.columns]
            relation = relation.project(", ".join(f'#{at + 1}{casts[at]} AS "{name}"' for at, name in enumerate(names)))
        return relation.to_arrow_reader(rows_max)


def as_failure(error: Exception) -> SqlFailed:
    """Return one of ERRORS as an error for the user."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip(" ^\t")]
    return SqlFailed(lines[0] if lines else type(error).__name__)


def _readable(position: int, kind: str) -> str:
    """Return an expression that converts a column for Python: nested types to JSON, exotic types to text."""
    if _is_nested(kind):
        return f"to_json(#{position})"
    if kind == "TIMESTAMP WITH TIME ZONE":
        return _iso(f"(#{position} AT TIME ZONE 'UTC')")
    if kind.startswith("TIMESTAMP"):
        return _iso(f"#{position}")
    if kind.startswith(("DATE", "TIME", "INTERVAL", "UUID", "DECIMAL", "BIT", "BIGNUM")):
        return f"CAST(#{position} AS VARCHAR)"
    return f"#{position}"


def _iso(timestamp: str) -> str:
    """Return an expression for ISO 8601 text. It always has milliseconds, so that the texts sort by time."""
    text = f"CAST({timestamp} AS VARCHAR)"
    whole, fraction = f"split_part({text}, '.', 1)", f"split_part({text}, '.', 2)"
    digits = f"greatest((length({fraction}) + 2) // 3 * 3, 3)::INTEGER"
    iso = f"replace({whole}, ' ', 'T') || '.' || rpad({fraction}, {digits}, '0') || 'Z'"
    return f"CASE WHEN isfinite({timestamp}) AND year({timestamp}) > 0 THEN {iso} ELSE {text} END"


def _is_nested(kind: str) -> bool:
    return kind.endswith("]") or kind.startswith(("STRUCT", "MAP", "UNION", "TUPLE", "VARIANT"))


def _wire(value: Any, is_json: bool) -> Any:
    if is_json and value is not None:
        return json.loads(value, parse_int=_int, parse_float=_float, parse_constant=str)
    if isinstance(value, int) and not isinstance(value, bool):
        return _int(value)
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return value if isinstance(value, bool | float | str | bytes | None) else str(value)


def _float(text: str) -> float | str:
    """Return a float if it has all the digits of the number, and otherwise the text."""
    number = float(text)
    return number if Decimal(repr(number)) == Decimal(text) else text


def _int(value: str | int) -> int | str:
    """Return an integer if it fits into 64 bits, and otherwise its text."""
    number = int(value)
    return number if INT64_MIN <= number <= UINT64_MAX else str(number)
