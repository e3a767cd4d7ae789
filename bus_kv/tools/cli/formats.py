"""Writes the result of `bus-kv sql` as a table, as CSV or as Parquet."""

from __future__ import annotations

import csv
import json
import shutil
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from tempfile import SpooledTemporaryFile
from typing import IO, Any, Literal, TextIO

from bus_kv.client.results import Rows
from bus_kv.tools.cli.command import CommandFailed
from bus_kv.tools.cli.output import cell_text, print_table

WRAPPED_ROWS_MAX = 1000
"""A longer table is not fitted to the terminal, because that takes about a millisecond per row."""
ROW_GROUP_BYTES = 64 << 20
SPOOLED_BYTES = 256 << 20
"""A larger output waits in a temporary file."""

OutputFormat = Literal["table", "json", "csv", "parquet"]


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


def write_csv(sink: TextIO, columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Write a header and the rows. NULL is an empty field, and no value is shortened."""
    writer = csv.writer(sink)
    writer.writerow(columns)
    writer.writerows(map(csv_field, row) for row in rows)
    sink.flush()


def csv_field(cell: Any) -> Any:
    if isinstance(cell, bool | list | dict):
        return json.dumps(cell, ensure_ascii=False)
    try:
        return cell.decode() if isinstance(cell, bytes) else cell
    except UnicodeDecodeError:
        return f"0x{cell.hex()}"


def write_parquet(sink: IO[bytes], batches: Any) -> None:
    """Write a `pyarrow.RecordBatchReader`. Raises CommandFailed if Parquet lacks the type of a column."""
    # Imported late: other commands should start fast.
    import pyarrow as pa
    import pyarrow.parquet

    try:
        with pyarrow.parquet.ParquetWriter(sink, batches.schema) as writer:
            group, size = [], 0
            for batch in batches:
                group.append(batch)
                if (size := size + batch.nbytes) >= ROW_GROUP_BYTES:
                    writer.write_table(pa.Table.from_batches(group))
                    group, size = [], 0
            if group:
                writer.write_table(pa.Table.from_batches(group))
    except pa.ArrowNotImplementedError as error:
        reason = f"Parquet cannot store the result ({error}): cast that column to VARCHAR"
        raise CommandFailed("UNSUPPORTED", reason) from None


class _Spool(SpooledTemporaryFile[bytes]):
    """Reports a full disk as its own failure, so that nobody takes it for one of the query."""

    def write(self, data: Any) -> int:
        try:
            count = super().write(data)
            self.flush()
        except OSError as error:
            with suppress(OSError):
                self.close()
            advice = "set TMPDIR to a directory with room for it"
            raise CommandFailed("FILE", f"cannot store the result: {error.strerror or error}: {advice}") from None
        return count


@contextmanager
def whole_output() -> Iterator[IO[bytes]]:
    """Yield a file that is copied to stdout if the block succeeds, so that no reader gets a part of a result."""
    with _Spool(SPOOLED_BYTES) as spool:
        yield spool
        spool.seek(0)
        shutil.copyfileobj(spool, sys.stdout.buffer)
        sys.stdout.buffer.flush()
