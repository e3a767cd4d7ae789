"""Large values, which the state stores once and in pieces, as PostgreSQL's TOAST does.

DuckDB bounds vectors and row groups in rows, not in bytes. With a megabyte in each row, a checkpoint runs out of
memory, and a small write rewrites its large neighbours. So the `value` of a record or of an oplog row is NULL if it is
large. The row's key and version name an entry in `large`, which gives the number of its `pieces`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import islice
from typing import Any, TypeAlias

import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from bus_kv.core.disk import INLINE_BYTES_MAX
from bus_kv.protocol.batch import DELETING
from nodes.storage.schema import scalar
from nodes.storage.state.checksums import WrongRow, wrong_values

Version: TypeAlias = tuple[bytes, int, int]
"""(token, epoch, seq)."""

PIECE_BYTES = 1000
BATCH_BYTES = 8 << 20
"""Size of the values that one statement reads."""
NAMES_MAX = 1024
"""Values that one statement looks up. DuckDB uses its index for up to 2,048."""
COLLECTED_BYTES_MAX = 256 << 20
"""Size of the unused values that one transaction deletes."""

INLINE = f"if(octet_length(value) > {INLINE_BYTES_MAX}, NULL, value)"
"""Expression for what a row stores of a value."""
IS_LARGE = {"kv": "(value IS NULL)", "oplog": f"(value IS NULL AND op NOT IN {tuple(sorted(DELETING))})"}
"""The condition that a stored row has a large value, by table."""


def store_large(db: DuckDBPyConnection, rows: str) -> None:
    """Store the large values of a relation with key, epoch, seq and value, unless they are stored already."""
    statement = f"SELECT key, epoch, seq, value FROM {rows} WHERE octet_length(value) > {INLINE_BYTES_MAX}"
    found = {_name_of(row[:3]): row for row in db.execute(statement).fetchall()}
    known = _entries(db, [*found])
    new = [(name, *row) for name, row in found.items() if name not in known]
    if not new:
        return
    first = scalar(db, "SELECT coalesce(max(number), 0) + 1 FROM state.large")
    names, _, epochs, seqs, values = zip(*new, strict=True)
    numbers, pieces = range(first, first + len(new)), [*map(_pieces_of, values)]
    db.from_arrow(pa.table([names, epochs, seqs, numbers, [*map(len, values)]], [*"abcde"])).insert_into("state.large")
    columns = [pa.repeat(number, len(own)) for number, own in zip(numbers, pieces, strict=True)]
    places = pa.array(range(max(map(len, pieces))), pa.int32())
    table = [pa.concat_arrays(arrays) for arrays in (columns, [places[: len(own)] for own in pieces], pieces)]
    db.from_arrow(pa.table(table, [*"abc"])).insert_into("state.pieces")


def _pieces_of(value: bytes) -> Any:
    offsets = pa.array([*range(0, len(value), PIECE_BYTES), len(value)], pa.int32())
    return pa.Array.from_buffers(pa.binary(), len(offsets) - 1, [None, offsets.buffers()[1], pa.py_buffer(value)])


def read_large(
    db: DuckDBPyConnection, versions: Iterable[Version], batch_bytes: int = BATCH_BYTES
) -> Iterator[bytes | None]:
    """Yield the values of these versions, reading about `batch_bytes` at a time.

    A value is None if it was deleted after its row was read, which a transaction around both rules out.
    """
    unread = map(_name_of, versions)
    while names := [*islice(unread, NAMES_MAX)]:
        entries, numbers, size = _entries(db, names), list[int](), 0
        for at, name in enumerate(names, 1):
            number, length = entries.get(name, (0, 0))
            numbers.append(number)
            size += length
            if size >= batch_bytes or at == len(names):
                yield from map(_joined(db, numbers).get, numbers)
                numbers, size = [], 0


def _joined(db: DuckDBPyConnection, numbers: list[int]) -> dict[int, bytes]:
    statement = f"SELECT number, piece FROM state.pieces WHERE number IN {numbers} ORDER BY number, place"
    rows: Any = db.sql(statement).to_arrow_table()
    values: dict[int, list[bytes]] = {}
    for number, piece in zip(rows["number"].to_pylist(), rows["piece"].to_pylist(), strict=True):
        values.setdefault(number, []).append(piece)
    return {number: b"".join(pieces) for number, pieces in values.items()}


def with_values(db: DuckDBPyConnection, rows: Any) -> Iterator[Any]:
    """Yield the parts of `with_large`, once their values have matched their checksums. Raises WrongRow."""
    for part in with_large(db, rows):
        if wrong_values(part):
            raise WrongRow
        yield part


def with_large(db: DuckDBPyConnection, rows: Any) -> Iterator[Any]:
    """Yield the parts of an Arrow table of `kv` or `oplog` rows, with their large values, about BATCH_BYTES of each."""
    is_large = pc.is_null(rows["value"])
    if "op" in rows.column_names:
        is_large = pc.and_not(is_large, pc.is_in(rows["op"], pa.array([*DELETING], pa.uint8())))
    places = pc.indices_nonzero(is_large).to_pylist() if rows.num_rows else []
    versions = zip(*[rows[name].filter(is_large).to_pylist() for name in ("key", "epoch", "seq")], strict=True)
    start, size, values = 0, 0, list[bytes | None]()
    for place, value in zip(places, read_large(db, versions), strict=True):
        values.append(value)
        size += len(value or b"")
        if size >= BATCH_BYTES or place == places[-1]:
            part, mask = rows[start : place + 1], is_large[start : place + 1].combine_chunks()
            column = pc.replace_with_mask(part["value"].combine_chunks(), mask, pa.array(values, pa.binary()))
            yield part.set_column(rows.column_names.index("value"), "value", column)
            start, size, values = place + 1, 0, []
    yield rows[start:]


def collect_large(db: DuckDBPyConnection, tablespaces: Iterable[int]) -> bool:
    """Delete large values whose version no record and no oplog row has. Return whether more may be left."""
    if not db.execute("SELECT 1 FROM state.large LIMIT 1").fetchall():
        return False
    tables = ["state.oplog", *[f"state.kv_{tablespace}" for tablespace in tablespaces]]
    unused = " ".join([f"ANTI JOIN {table} USING (epoch, seq)" for table in tables])
    before = "sum(bytes) OVER (ORDER BY number) - bytes"
    statement = f"SELECT number, bytes FROM state.large {unused} QUALIFY {before} < {COLLECTED_BYTES_MAX}"
    rows = db.execute(statement).fetchall()
    for table in ("pieces", "large") if rows else ():
        numbers = f"SELECT unnest('{[number for number, _ in rows]}'::BIGINT[])"
        db.execute(f"DELETE FROM state.{table} WHERE number IN ({numbers})")
    return bool(sum([size for _, size in rows]) >= COLLECTED_BYTES_MAX)


def _name_of(version: Version) -> str:
    key, epoch, seq = version
    return blake2b(b"%d.%d.%b" % (epoch, seq, key), digest_size=16).hexdigest()


def _entries(db: DuckDBPyConnection, names: Sequence[str]) -> dict[str, tuple[int, int]]:
    """Return the number and the length of those values that are stored."""
    entries: dict[str, tuple[int, int]] = {}
    for at in range(0, len(names), NAMES_MAX):
        listed = f"string_split('{','.join(names[at : at + NAMES_MAX])}', ',')"
        rows = db.execute(f"SELECT name, number, bytes FROM state.large WHERE name IN {listed}").fetchall()
        entries |= {name: (number, length) for name, number, length in rows}
    return entries
