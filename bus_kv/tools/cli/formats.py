"""Writes the result of `bus-kv sql` to stdout as a table, as CSV or as Parquet."""

from __future__ import annotations

import csv
import json
import sys
from enum import StrEnum
from typing import Any

from bus_kv.client.results import Rows
from bus_kv.tools.cli.command import CommandFailed
from bus_kv.tools.cli.output import cell_text, print_table

WRAPPED_ROWS_MAX = 1000
"""A longer table is not fitted to the terminal, because that takes about a millisecond per row."""


class OutputFormat(StrEnum):
    TABLE = "table"
    JSON = "json"
    CSV = "csv"
    PARQUET = "parquet"


def write_table(found: Rows) -> None:
    rows = [[*map(cell_text, row)] for row in found.rows]
    if len(rows) <= WRAPPED_ROWS_MAX:
        print_table(found.columns, rows)
        return
    rows.insert(0, found.columns)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print("  ".join(map(str.ljust, row, widths)).rstrip())
    sys.stdout.flush()


def write_csv(found: Rows) -> None:
    """Write a header and the rows. NULL is an empty field, and no value is shortened."""
    writer = csv.writer(sys.stdout)
    writer.writerow(found.columns)
    writer.writerows(map(csv_field, row) for row in found.rows)
    sys.stdout.flush()


def csv_field(cell: Any) -> Any:
    if isinstance(cell, bool | list | dict):
        return json.dumps(cell, ensure_ascii=False)
    try:
        return cell.decode() if isinstance(cell, bytes) else cell
    except UnicodeDecodeError:
        return f"0x{cell.hex()}"


def write_parquet(table: Any) -> None:
    """Write a `pyarrow.Table`. Raises CommandFailed if Parquet lacks the type of a column."""
    # Imported late: other commands should start fast.
    import pyarrow as pa
    import pyarrow.parquet

    sink = pa.BufferOutputStream()
    try:
        pyarrow.parquet.write_table(table, sink)
    except pa.ArrowException as error:
        reason = f"Parquet cannot store the result ({error}): cast that column to VARCHAR"
        raise CommandFailed("UNSUPPORTED", reason) from None
    sys.stdout.buffer.write(sink.getvalue())
    sys.stdout.buffer.flush()
