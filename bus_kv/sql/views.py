"""A DuckDB instance that has nothing but views, whose rows a Python function reads."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from types import SimpleNamespace
from typing import Any, TypeAlias

import duckdb
import pyarrow as pa
import pyarrow.dataset

from bus_kv.protocol.sql import SANDBOX, Condition

ReadView: TypeAlias = Callable[[str, Any, list[Condition]], Iterator[Any]]
"""Takes the name of a view, an Arrow schema with some of its columns, and conditions. Yields tables with that schema,
and may omit the rows that fail a condition. The schema may have the hidden column `row`, which is always true."""

ARROW_TYPES = {
    "BLOB": pa.binary(),
    "BOOLEAN": pa.bool_(),
    "BIGINT": pa.int64(),
    "VARCHAR": pa.string(),
    "TIMESTAMP": pa.timestamp("us"),
    "DOUBLE": pa.float64(),
    "VARCHAR[]": pa.list_(pa.string()),
}


def connect(views: Mapping[str, Mapping[str, str]], read: ReadView, **config: Any) -> duckdb.DuckDBPyConnection:
    """Return a locked instance without access to files. `views` has the SQL type of each column."""
    db = duckdb.connect(":memory:", config=config | SANDBOX)
    for name, columns in views.items():
        db.register(f"{name}_rows", _View(name, columns, read))
        show_columns(db, name, columns)
    # The times in the views are UTC. DuckDB would compare them with now() in the zone of this machine.
    db.execute("SET TimeZone = 'UTC'")
    db.execute("SET enable_progress_bar = false")
    db.execute("SET enable_external_access = false")
    db.execute("SET lock_configuration = true")
    return db


def show_columns(db: duckdb.DuckDBPyConnection, view: str, columns: Iterable[str]) -> None:
    """Limit a view to some of the columns that `connect` has got for it."""
    db.execute(f"CREATE OR REPLACE VIEW {view} AS SELECT {', '.join(columns)} FROM {view}_rows")


class _View(pyarrow.dataset.Dataset):  # type: ignore[misc]
    """A view that poses as an Arrow dataset, so that DuckDB pushes columns and filters down to it."""

    def __init__(self, name: str, columns: Mapping[str, str], read: ReadView) -> None:
        self._name, self._read = name, read
        types = {"row": "BOOLEAN", **columns}  # DuckDB reads the first column to count rows
        self._schema = pa.schema([(name, ARROW_TYPES[type]) for name, type in types.items()])

    @property
    def schema(self) -> Any:
        return self._schema

    def scanner(self, columns: list[str], filter: object = None) -> SimpleNamespace:
        """Return the part of a scanner that DuckDB calls."""
        schema = pa.schema([self._schema.field(name) for name in columns])
        return SimpleNamespace(to_reader=lambda: pa.RecordBatchReader.from_batches(schema, self._rows(columns, filter)))

    def _rows(self, columns: list[str], filter: object) -> Iterator[Any]:
        """Yield the rows that pass the filter. The reader may return more than these."""
        text = "" if filter is None else str(filter)
        wanted = {*columns, *re.findall(r"\w+", text)}
        schema = pa.schema([column for column in self._schema if column.name in wanted])
        for rows in self._read(self._name, schema, conditions(text, self._schema)):
            chosen = rows if filter is None else rows.filter(filter)
            yield from chosen.select(columns).to_batches()


_STRING = r'"(?:[^"\\]|\\.)*"'
_TERM = re.compile(rf"\((\w+) (==|!=|<=?|>=?) ({_STRING}|[-\w:. ]+)\)|is_valid\(\w+\)", re.DOTALL)


def conditions(filter: str, schema: Any) -> list[Condition]:
    """Extract the [column, comparison, constant] conditions that the text of an Arrow filter implies.

    Unrecognized terms are omitted, which only makes the reader return more rows.
    """
    if not re.fullmatch(r"(?:[(T)]| and )*", _TERM.sub("T", filter)):
        return []
    found = []
    for column, comparison, text in _TERM.findall(filter):
        with contextlib.suppress(KeyError, ValueError):
            found.append((column, comparison, _constant(schema.field(column).type, text)))
    return found


def _constant(type: Any, text: str) -> int | str | bytes:
    """Parse a constant of a filter. Raises ValueError."""
    if type == pa.int64():
        return int(text)
    if type == pa.timestamp("us"):
        return datetime.fromisoformat(text).isoformat()
    if "\\" in text:
        raise ValueError("it is escaped")
    return bytes.fromhex(text[1:-1]) if type == pa.binary() else text[1:-1]
