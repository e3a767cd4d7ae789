"""The checksums of the rows in `kv_<n>` and `oplog` (nodes/integrity/DESIGN.md, "Checksums").

DuckDB checks each block, but not that it is in the right place, and nothing that happened before it was written. So a
row has two checksums, which stay with it when it is copied to another node:

- `value_sum` is the CRC-32 of the value, with the row's seq as the initial value. Python computes it, because large
  values are whole only there, and because it takes a third of the time of MD5, the fastest standard hash in DuckDB.
- `head_sum` covers the key and the numbers. SQL computes it, so that it can check rows that never reach Python. It is
  the XOR of 31 bits of the key's MD5, a linear hash of the numbers, and the expiry time. So a refresh can update it
  without reading the key, and a wrong one stays wrong. DuckDB's own `hash` would differ between its versions.

Both are NULL in a row of format 2, until a background task has filled them in (scrub.py).
"""

from __future__ import annotations

from typing import Any
from zlib import crc32

import duckdb

WRONG_CHECKSUM = "a row has a wrong checksum"
ADDED_COLUMNS = {
    "kv": {
        "time_ms": "BIGINT USING COMPRESSION BITPACKING",
        "value_sum": "UINTEGER USING COMPRESSION UNCOMPRESSED",
        "head_sum": "INTEGER USING COMPRESSION UNCOMPRESSED",
    },
    "oplog": {
        "value_sum": "UINTEGER USING COMPRESSION UNCOMPRESSED",
        "head_sum": "INTEGER USING COMPRESSION UNCOMPRESSED",
    },
}
"""The columns that format 3 adds. Release 0.3.0 could not write to a table that has them."""
_OLD_COLUMNS = {
    "kv": "key, value, value_bytes, epoch, seq, expires_at",
    "oplog": "space, lot, epoch, seq, time_ms, op, key, key_hash, value, client, number, is_txn, expires_at, outcome",
}
SLICE_BYTES = 256 << 10
"""Rows that are checked without a chance for another thread to get the GIL. This takes about half a millisecond."""

_PRIME = 2**31 - 1
_FACTORS = (201_326_611, 100_663_319, 50_331_653, 25_165_843, 12_582_917)
"""Primes below 2**28, so that the sum of the products fits into 63 bits."""
KEY_SUM = f"(md5_number({{}}) & {_PRIME})::BIGINT"
SAMPLE_KEY_SUM = 1_741_572_895
"""KEY_SUM of 'bus_kv'. If a release of DuckDB read the digest in another order, every row would seem damaged."""


class WrongRow(duckdb.Error):
    """A value does not match its checksum. SQL raises its own error with the same text for a head."""

    def __init__(self) -> None:
        super().__init__(WRONG_CHECKSUM)


# ---- heads ----


def expiry_sum(expires_at: str) -> str:
    return f"coalesce({expires_at}, 0) % {_PRIME}"


def _head_sum(*numbers: str) -> str:
    terms = [f"coalesce({name}::BIGINT, 0) % {_PRIME} * {by}" for name, by in zip(numbers, _FACTORS, strict=False)]
    return f"xor(xor({KEY_SUM.format('key')}, ({' + '.join(terms)}) % {_PRIME}), {expiry_sum('expires_at')})"


HEAD_SUM = {
    "kv": _head_sum("epoch", "seq", "time_ms", "value_bytes"),
    "oplog": _head_sum("epoch", "seq", "time_ms", "op", "outcome"),
}
HAS_WRONG_HEAD = {name: f"(head_sum IS NOT NULL AND head_sum IS DISTINCT FROM {own})" for name, own in HEAD_SUM.items()}


def if_sound(table: str, condition: str = "true") -> str:
    """Return a condition that fails the statement at a row with a wrong head, and is `condition` for the others."""
    return f"CASE WHEN {HAS_WRONG_HEAD[table]} THEN error('{WRONG_CHECKSUM}') ELSE {condition} END"


def to_store(table: str, rows: str, has_checksums: bool) -> str:
    """Return a query for `INSERT ... BY NAME`. The query `rows` has all columns of format 3 but `head_sum`."""
    if has_checksums:
        return f"SELECT *, {HEAD_SUM[table]} AS head_sum FROM ({rows})"
    return f"SELECT {_OLD_COLUMNS[table]} FROM ({rows})"


def as_stored(table: str, name: str, has_checksums: bool) -> str:
    """Return a relation with the rows of the table `name` and the columns of format 3, whichever the file has."""
    if has_checksums:
        return name
    added = ", ".join([f"NULL::{kind.split()[0]} AS {column}" for column, kind in ADDED_COLUMNS[table].items()])
    return f"(SELECT {_OLD_COLUMNS[table]}, {added}, rowid FROM {name})"


# ---- values ----


def check_value(value: bytes | None, seq: int, value_sum: int | None) -> bytes | None:
    """Return the value of a row. Raises WrongRow."""
    if value_sum is not None and crc32(value or b"", seq) != value_sum:
        raise WrongRow
    return value


def value_sums(rows: Any) -> list[int]:
    """Compute `value_sum` for an Arrow table that has `seq` and `value`, with its large values."""
    sums, step = list[int](), 1 + len(rows) * SLICE_BYTES // (1 + rows["value"].nbytes + 128 * len(rows))
    values, seqs = rows["value"].fill_null(b""), rows["seq"].fill_null(0)
    for at in range(0, len(rows), step):
        sums += map(crc32, values.slice(at, step).to_pylist(), seqs.slice(at, step).to_pylist())
    return sums


def wrong_values(rows: Any) -> list[int]:
    """Return the indexes of the rows of such a table whose `value_sum` is wrong."""
    if rows["value_sum"].null_count == len(rows):
        return []
    stored, computed = rows["value_sum"].to_pylist(), value_sums(rows)
    return [] if stored == computed else [i for i, own in enumerate(stored) if own not in (None, computed[i])]
