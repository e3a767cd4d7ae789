"""Reads the rows of a Parquet file as values that JSON holds exactly. docs/how-to/load-and-dump.md lists the forms.

Arrow decodes most files. DuckDB decodes its own and those with a VARIANT, because Arrow returns variants and intervals
as raw bytes and fails on an array that is NULL. DuckDB cannot decode all files: it rounds wide decimals and INT96.

The values are converted here. Python's times end at microseconds and in the year 9999, and DuckDB's `to_json` rounds
the numbers in a variant.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import islice
from typing import Any, BinaryIO

import duckdb
import msgspec
import pyarrow as pa
import pyarrow.parquet as pq

from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.codec import to_json
from bus_kv.tools.load.files import Inexact, Position, Record, RowsError

_BATCH_ROWS = 2000
"""Number of rows decoded at a time."""
_ERRORS = (pa.ArrowException, duckdb.Error, OSError, ValueError)
_DAY_NS = 86_400 * SECOND_NS
_UNIT_NS = {"s": SECOND_NS, "ms": MILLISECOND_NS, "us": 1000, "ns": 1}
_CYCLE_S = 146_097 * 86_400
"""The Gregorian calendar repeats after 400 years."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_DATETIME_S = range(-719_161 * 86_400, 2_932_896 * 86_400)
"""The seconds since 1970 that `datetime` can show in every time zone."""
_GREGORIAN_DAY, _YEAR_1900_DAY, _JULIAN_DAY = -141_427, -25_567, -2_440_588
"""Days since 1970: 1582-10-15, 1900-01-01, and the day from which INT96 counts."""


class ParquetRows:
    """A RowFile, which may skip columns that are not in `wanted`. Raises RowsError."""

    unit = "row"

    def __init__(self, stream: BinaryIO, wanted: Sequence[str] | None) -> None:
        try:
            self._file, self._fine = (
                pq.ParquetFile(stream, coerce_int96_timestamp_unit=unit, page_checksum_verification=True)
                for unit in ("ms", "ns")
            )
            self.columns: list[str] = self._file.schema_arrow.names
        except _ERRORS as error:
            raise RowsError(f"not a Parquet file: {error}") from None
        if len({*self.columns}) != len(self.columns):
            raise RowsError(f"the columns need unique names; they are {', '.join(self.columns)}")
        self._stream, self._size_bytes = stream, stream.seek(0, 2)
        self._read = [name for name in self.columns if wanted is None or name in wanted]
        self._is_whole = wanted is None
        self._is_from_duckdb = (self._file.metadata.created_by or "").startswith("DuckDB")
        about = self._file.metadata.metadata or {}
        self._is_julian = b"org.apache.spark.legacyDateTime" in about or about.get(
            b"org.apache.spark.version", b""
        ).startswith(b"2.")

    def records(self, position: Position) -> Iterator[Record]:
        number, total = position.line, self._file.metadata.num_rows
        needs_duckdb = self._is_from_duckdb or "(Variant(" in str(self._file.schema)
        try:
            for batch, fine in (self._by_duckdb if needs_duckdb else self._by_arrow)(number):
                columns = dict(zip(batch.schema.names, map(self._values, batch.schema, batch, fine), strict=True))
                for cells in _objects(columns) if self._is_whole else _zipped(columns):
                    number += 1
                    yield Record(number, Position(self._size_bytes * number // total, number), cells)
        except _ERRORS as error:
            raise RowsError(f"cannot read past row {number}: {error}") from None

    def _by_arrow(self, skipped: int) -> Iterator[tuple[Any, Any]]:
        """Yield each batch twice: with INT96 in milliseconds, and in nanoseconds, which overflow after 2262."""
        has_int96 = self._file.schema_arrow != self._fine.schema_arrow
        for group in range(self._file.num_row_groups):
            count = self._file.metadata.row_group(group).num_rows
            if skipped < count:
                batches, fine_batches = (
                    file.iter_batches(_BATCH_ROWS, [group], self._read) for file in (self._file, self._fine)
                )
                for batch in batches:
                    fine = next(fine_batches) if has_int96 else batch
                    yield batch[skipped:], fine[skipped:]
                    skipped = max(skipped - len(batch), 0)
            else:
                skipped -= count

    def _by_duckdb(self, skipped: int) -> Iterator[tuple[Any, Any]]:
        # Columns go by position, because DuckDB renames those that differ only in case.
        columns = ", ".join(f"#{self.columns.index(name) + 1}" for name in self._read)
        path = f"/dev/fd/{self._stream.fileno()}"  # DuckDB would read the name as a pattern
        with duckdb.connect(config={"temp_directory": ""}) as db:
            db.execute("SET TimeZone = 'UTC'; SET enable_progress_bar = false")
            query = f"SELECT {columns} FROM read_parquet('{path}') OFFSET {skipped}"
            for batch in db.sql(query).to_arrow_reader(_BATCH_ROWS):
                yield (batch.rename_columns(self._read),) * 2

    def _values(self, field: Any, array: Any, fine: Any) -> list[Any]:
        """Convert a column, or the items inside one. `fine` is the same array with INT96 in nanoseconds."""
        kind, types = array.type, pa.types
        if (field.metadata or {}).get(b"ARROW:extension:name") == b"arrow.parquet.variant":
            return _variants(array)
        if isinstance(kind, pa.UuidType):
            return [value and str(value) for value in array.to_pylist()]
        if isinstance(kind, pa.BaseExtensionType):
            return self._values(field, array.storage, fine.storage)
        if types.is_dictionary(kind):
            return self._values(field, array.dictionary_decode(), fine.dictionary_decode())
        if types.is_map(kind):
            lists = [a.cast(pa.list_(a.type.field(0))) for a in (array, fine)]
            maps = self._values(field, *lists)
            return [entries and [[*entry.values()] for entry in entries] for entries in maps]
        if types.is_struct(kind):
            children = map(self._values, kind, array.flatten(), fine.flatten())
            columns = dict(zip([child.name for child in kind], children, strict=True))
            if len(columns) < kind.num_fields:
                return [Inexact("a struct with two fields of the same name")] * len(array)
            pairs = zip(_objects(columns), array.is_valid().to_pylist(), strict=True)
            return [value if is_valid else None for value, is_valid in pairs]
        if types.is_nested(kind):
            items = iter(self._values(kind.value_field, array.flatten(), fine.flatten()))
            lengths = array.value_lengths().to_pylist()
            return [None if count is None else [*islice(items, count)] for count in lengths]
        if types.is_interval(kind):
            return [i and f"P{i.months}M{i.days}DT{_seconds(i.nanoseconds)}S" for i in array.to_pylist()]
        if types.is_temporal(kind):
            return self._times(array, fine)
        try:
            values: list[Any] = array.to_pylist()
        except UnicodeDecodeError:
            values = array.cast(pa.large_binary()).to_pylist()
        if types.is_decimal(kind):
            return [None if value is None else f"{value:f}" for value in values]
        if types.is_floating(kind):
            return [v if v is None or math.isfinite(v) else _not_json(v) for v in values]
        return values

    def _times(self, array: Any, fine: Any) -> list[Any]:
        """Convert dates, times, timestamps or durations to ISO 8601."""
        kind, zone = array.type, None
        is_date, is_int96 = pa.types.is_date(kind), kind != fine.type
        is_duration, is_time = pa.types.is_duration(kind), pa.types.is_time(kind)
        unit_ns = _DAY_NS if kind == pa.date32() else _UNIT_NS[getattr(kind, "unit", "ms")]
        infinity = 2 ** (kind.bit_width - 1) - 1 if self._is_from_duckdb else None
        if getattr(kind, "tz", None):
            zone = UTC  # for a zone that this machine does not know
            with contextlib.suppress(pa.ArrowException, KeyError):
                zone = pa.scalar(0, pa.timestamp("s", kind.tz)).as_py().tzinfo

        def text(count: int, fine_count: int) -> str | Inexact:
            ns = count * unit_ns
            if is_int96:
                rest_ns = (fine_count - ns) % 2**64
                ns += rest_ns
                if rest_ns >= unit_ns or ns // _DAY_NS - _JULIAN_DAY >= 2**31:
                    return Inexact("an INT96 timestamp before 4713 BC, which Arrow misreads")
            if is_duration or (is_time and ns < 0):  # fastparquet writes durations as times
                return f"{'-' * (ns < 0)}PT{_seconds(abs(ns))}S"
            if is_time:
                minutes, seconds = divmod(ns // SECOND_NS, 60)
                return f"{minutes // 60:02}:{minutes % 60:02}:{seconds:02}{_fraction(ns)}"
            if abs(count) == infinity:
                return "infinity" if count > 0 else "-infinity"
            if self._is_julian and ns < (_GREGORIAN_DAY if is_date else _YEAR_1900_DAY) * _DAY_NS:
                return Inexact("a date in Spark's legacy calendar: write it in the mode CORRECTED")
            return _timestamp(ns, zone).partition("T")[0] if is_date else _timestamp(ns, zone)

        whole = pa.int32() if kind.bit_width == 32 else pa.int64()
        pairs = zip(array.view(whole).to_pylist(), fine.view(whole).to_pylist(), strict=True)
        return [None if count is None else text(count, fine_count) for count, fine_count in pairs]


def _zipped(columns: dict[str, list[Any]]) -> list[dict[str, object]]:
    return [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]


def _objects(columns: dict[str, list[Any]]) -> list[dict[str, object]]:
    """Return JSON objects. Bytes take the form of a list's items if another field has their name `<name>_b64`."""
    return _zipped({n: to_json(c) if f"{n}_b64" in columns else c for n, c in columns.items()})


def _variants(array: Any) -> list[Any]:
    """Convert the variants that DuckDB has exported to JSON text."""
    with duckdb.connect() as db:
        db.execute("SET TimeZone = 'UTC'")
        variants = db.from_arrow(pa.table(array.flatten(), names=["metadata", "value"]))
        texts = variants.select("variant_bytes_to_variant(metadata || value)::JSON").fetchall()
    values: list[Any] = []
    for (text,) in texts:
        try:
            values.append(msgspec.json.decode(text or "null", type=msgspec.Raw))
        except msgspec.DecodeError:
            values.append(_not_json("NaN or infinity"))
    return values


def _not_json(value: object) -> Inexact:
    return Inexact(f"{value}, which JSON cannot represent")


def _timestamp(ns: int, zone: tzinfo | None) -> str:
    """Format nanoseconds since 1970. A year outside 0000 to 9999 gets a sign."""
    seconds = ns // SECOND_NS
    # Another year is moved by whole cycles to the nearer end of the range, where the zone has the same rules.
    nearest = min(max(seconds, _DATETIME_S.start + _CYCLE_S), _DATETIME_S.stop - _CYCLE_S)
    cycles = 0 if seconds in _DATETIME_S else (seconds - nearest) // _CYCLE_S
    time = _EPOCH + timedelta(seconds=seconds - cycles * _CYCLE_S)
    time = time.astimezone(zone) if zone else time.replace(tzinfo=None)
    year, text = time.year + cycles * 400, time.isoformat()
    return f"{year:{'04' if 0 <= year <= 9999 else '+05'}}{text[4:19]}{_fraction(ns)}{text[19:]}"


def _seconds(ns: int) -> str:
    return f"{ns // SECOND_NS}{_fraction(ns)}"


def _fraction(ns: int) -> str:
    """Format the fraction of a second with 0, 6 or 9 digits."""
    return f".{ns % SECOND_NS:09}".removesuffix("000") if ns % SECOND_NS else ""
