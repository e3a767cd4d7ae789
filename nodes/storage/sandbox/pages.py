"""Executes a checked query in a worker (sandbox/worker.py), and encodes its result as replies of one message each.

A value in a row is None, bool, int (64 bits), float (finite), str, bytes, or a list or dict of these without bytes.
"""

from __future__ import annotations

import base64
import io
import json
import math
import re
from collections.abc import Callable, Iterator
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import cbor2
import msgspec
import pyarrow as pa

from bus_kv.core.disk import Sql
from bus_kv.errors import MalformedRequest, SqlFailed
from bus_kv.protocol.codec import cbor_array, decode_cbor, to_json
from nodes.storage.sandbox.check import too_large

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection


ROWS_PER_FETCH = 64
ROWS_PER_BATCH = 8192
"""Rows in a record batch of an Arrow result."""
FRAME_BYTES = 256
"""Upper bound of a page without its columns and rows."""
INT64_MIN, UINT64_MAX = -(1 << 63), (1 << 64) - 1
_ENCODERS: dict[str, Callable[[object], bytes]] = {"json": msgspec.json.encode, "cbor": cbor2.dumps}
_PLAIN_KINDS = ("VARCHAR", "BLOB", "BIGINT", "INTEGER", "BOOLEAN")
"""Types whose Python values need no conversion."""
_NOT_IN_ARROW = re.compile(r"\b(UHUGEINT|BIT|BIGNUM|TIME WITH TIME ZONE)\b")
"""DuckDB exports these types with an overflow, in its internal form, or without the offset."""


def pages(db: DuckDBPyConnection, text: str, sql: Sql) -> Iterator[bytes]:
    """Yield at least one page. Each but the last has the cursor of the next. Raises SqlFailed and duckdb.Error."""
    relation = db.sql(text, params=sql.parameters)
    is_json, encode = sql.codec == "json", _ENCODERS[sql.codec]
    columns = encode([*relation.columns])
    room = sql.page_bytes - len(columns) - FRAME_BYTES
    if room < FRAME_BYTES:
        raise SqlFailed("the column names exceed a message: shorten them with AS")
    if not sql.is_arrow:
        name, parts = "rows", _row_lists(db, relation, text, sql, room)
    elif is_json:
        chunks = _arrow_chunks(relation, sql, room // 4 * 3)
        name, parts = "arrow_b64", (b'"%s"' % base64.b64encode(chunk) for chunk in chunks)
    else:
        name, parts = "arrow", map(cbor2.dumps, _arrow_chunks(relation, sql, room))
    part, number = next(parts, None), 0
    while part is not None:
        fields = {"columns": columns, name: part}
        part, number = next(parts, None), number + 1
        if part is not None:
            fields["cursor"] = encode(f"{sql.cursor}.{number}")
        if is_json:
            yield b"{%s}" % b",".join([encode(n) + b":" + value for n, value in fields.items()])
        else:
            head = bytes([0xA0 + len(fields)])  # a CBOR map
            yield head + b"".join([encode(n) + value for n, value in fields.items()])


def _arrow_chunks(relation: Any, sql: Sql, room: int) -> Iterator[bytes]:
    """Yield the result as one Arrow IPC stream, in chunks of `room` bytes."""
    kinds = ["::VARCHAR" if _NOT_IN_ARROW.search(str(kind)) else "" for kind in relation.types]
    if any(kinds):
        names = [name.replace('"', '""') for name in relation.columns]
        casts = [f'#{at + 1}{kinds[at]} AS "{name}"' for at, name in enumerate(names)]
        relation = relation.project(", ".join(casts))
    batches = relation.to_arrow_reader(ROWS_PER_BATCH)
    sink, count = io.BytesIO(), 0
    with pa.ipc.new_stream(sink, batches.schema) as writer:
        for batch in batches:
            count += len(batch)
            if count > sql.rows_max:
                raise too_large(f"{sql.rows_max} rows")
            writer.write_batch(batch)
            if sink.tell() > room:
                sink.seek(0)
                while len(chunk := sink.read(room)) == room:
                    yield chunk
                sink.seek(0)
                sink.truncate(sink.write(chunk))
    sink.seek(0)
    yield from iter(lambda: sink.read(room), b"")


def _row_lists(db: DuckDBPyConnection, relation: Any, text: str, sql: Sql, room: int) -> Iterator[bytes]:
    """Yield the rows as encoded lists of at most `room` bytes."""
    kinds, is_json = [str(kind) for kind in relation.types], sql.codec == "json"
    if not text.startswith("EXPLAIN"):
        readable = ", ".join(_readable(position + 1, kind) for position, kind in enumerate(kinds))
        text = relation.project(readable).sql_query()
    db.execute(text, sql.parameters)
    converted = [(at, _is_nested(kind)) for at, kind in enumerate(kinds) if kind not in _PLAIN_KINDS]
    encode, has_bytes = _ENCODERS[sql.codec], bool(converted) or "BLOB" in kinds
    is_deep = not is_json and any(is_nested for _, is_nested in converted)

    def listed(rows: list[bytes]) -> bytes:
        encoded = b"[%s]" % b",".join(rows) if is_json else cbor_array(rows)
        try:
            if is_deep:
                decode_cbor(b"\xa1" + cbor2.dumps("rows") + encoded)  # as a client does
        except MalformedRequest:
            raise SqlFailed("a value is nested too deeply: cast it to JSON") from None
        return encoded

    rows: list[bytes] = []
    count = size = 0
    while batch := db.fetchmany(ROWS_PER_FETCH):
        count += len(batch)
        if count > sql.rows_max:
            raise too_large(f"{sql.rows_max} rows")
        for values in batch:
            row = [*values]
            for at, is_nested in converted:
                row[at] = _wire(row[at], is_nested)
            encoded = encode(to_json(row) if is_json and has_bytes else row)
            if len(encoded) >= room:
                advice = "select fewer columns or a part of the value, or use the format arrow (db.sql_arrow)"
                raise SqlFailed(f"a row is larger than a message: {advice}")
            if size + len(encoded) >= room:
                yield listed(rows)
                rows, size = [], 0
            rows.append(encoded)
            size += len(encoded) + 1
    yield listed(rows)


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
