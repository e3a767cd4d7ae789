"""The output of a command: one JSON document, or tables and lines of text."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from typing import Any

from msgspec import Struct

from bus_kv.errors import ErrorBody
from bus_kv.protocol.codec import EPOCH, SEQ, to_json, unshaped
from bus_kv.protocol.ranges import HASH_BYTES

_PIPE_COLUMNS = 10_000
"""Table width when stdout is not a terminal, large enough to prevent wrapping."""
_CELL_CHARS_MAX = 200
"""Maximum length of a key or value in a table. JSON output is never truncated."""
_HEX_BYTES_MAX = 96
_IDS_MAX = 10


class Output:
    """Prints either JSON or text. A command provides both forms, and only the selected one is printed."""

    def __init__(self, as_json: bool) -> None:
        self.as_json = as_json

    def result(self, document: Any, *lines: str) -> None:
        """Print a document in JSON mode, or else the lines."""
        self.document(document)
        self.line("\n".join(lines))

    def document(self, value: Any) -> None:
        """Print a document in JSON mode. Bytes become text, or base64 under `<name>_b64`."""
        if self.as_json:
            indent = 2 if sys.stdout.isatty() else None
            text = json.dumps(to_json(value), ensure_ascii=False, indent=indent, default=_fields)
            print(text, flush=True)

    def line(self, text: str = "") -> None:
        """Print a line in text mode."""
        if not self.as_json:
            print(text, flush=True)

    def note(self, text: str) -> None:
        """Print a hint or a progress message to stderr in text mode."""
        if not self.as_json:
            print(text, file=sys.stderr, flush=True)

    def warning(self, text: str) -> None:
        """Print a line to stderr in both modes."""
        print(f"bus-kv: {text}", file=sys.stderr, flush=True)

    def table(self, columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
        """Print a table in text mode. None appears as "-", and numbers are right-aligned."""
        if not self.as_json:
            print_table(columns, rows)

    def failure(self, body: ErrorBody) -> None:
        """Print an error: JSON to stdout, or `bus-kv: CODE: message` to stderr."""
        if self.as_json:
            self.document(body)
        else:
            message = " ".join(body["message"].split())
            self.warning(f"{body['code']}: {message}")


def _fields(value: Any) -> object:
    return to_json(unshaped(value)) if isinstance(value, Struct) else asdict(value)


def picked(record: Struct | None, *names: str) -> dict[str, object]:
    """Return some fields of a record for a JSON document. Without a record they are None."""
    return {name: record and getattr(record, name) for name in names}


def print_table(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    # Imported late: most commands print no table, and a single get should start fast.
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    rows = [*rows]
    table = Table(box=None, pad_edge=False, header_style="bold")
    for i, name in enumerate(columns):
        numeric = bool(rows) and all(isinstance(row[i], int | float | None) for row in rows)
        table.add_column(name, justify="right" if numeric else "left", overflow="fold")
    for row in rows:
        table.add_row(*(Text(_cell(value)) for value in row))
    width = None if sys.stdout.isatty() else _PIPE_COLUMNS
    Console(width=width, highlight=False).print(table)


# ---- values as text ----


def _cell(value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, bytes):
        return show(value)
    if isinstance(value, float):
        return f"{value:,.2f}" if value < 100 else f"{value:,.0f}"
    return f"{value:,}" if isinstance(value, int) else str(value)


def show(data: bytes) -> str:
    """Format bytes as printable text. Escape unprintable characters and truncate long values."""
    cut = data[: _CELL_CHARS_MAX * 4]
    text = cut.decode(errors="backslashreplace")
    printable = "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)
    whole = len(cut) == len(data) and len(printable) <= _CELL_CHARS_MAX
    return printable if whole else f"{printable[: _CELL_CHARS_MAX - 1]}…"


def version_text(version: Any) -> str | None:
    """Format (epoch, seq) in the syntax of `--if-version`."""
    return None if version is None else f"{version[EPOCH]},{version[SEQ]}"


def cell_text(cell: Any) -> str:
    """Format an SQL value. Numbers are not rounded; bytes appear as text if they are UTF-8, otherwise as hex."""
    match cell:
        case None:
            return "NULL"
        case bool():
            return "true" if cell else "false"
        case str():
            return show(cell.encode())
        case bytes():
            return bytes_text(cell)
        case dict() | list():
            return show(json.dumps(to_json(cell), ensure_ascii=False).encode())
        case _:
            return str(cell)


def bytes_text(data: bytes) -> str:
    try:
        data.decode()
    except UnicodeDecodeError:
        cut = "…" if len(data) > _HEX_BYTES_MAX else ""
        return f"0x{data[:_HEX_BYTES_MAX].hex()}{cut}"
    return show(data)


def bound_text(bound: bytes | None, policy: str) -> str | None:
    """Format a shard boundary: a key, or a hash in a hash keyspace."""
    if bound is None or policy == "range":
        return bound if bound is None else show(bound)
    return bound[:HASH_BYTES].hex()


def ids_text(ids: list[str], count: int | None = None) -> str:
    """Format the first few ids. `count` is the total if `ids` is already truncated."""
    count = count or len(ids)
    more = f" and {count - _IDS_MAX:,} more" if count > _IDS_MAX else ""
    return ", ".join(ids[:_IDS_MAX]) + more
