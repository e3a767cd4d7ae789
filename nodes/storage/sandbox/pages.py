"""Executes a checked query in a worker (sandbox/worker.py), and encodes its result as replies of one message each."""

from __future__ import annotations

import base64
import io
from collections.abc import Callable, Iterator

import cbor2
import msgspec
import pyarrow as pa
from duckdb import DuckDBPyConnection

from bus_kv.core.disk import Sql
from bus_kv.errors import MalformedRequest, SqlFailed
from bus_kv.protocol.codec import cbor_array, decode_cbor, to_json
from bus_kv.sql.result import QueryResult
from nodes.storage.sandbox.limits import too_large

ROWS_PER_BATCH = 8192
"""Rows in a record batch of an Arrow result."""
FRAME_BYTES = 256
"""Upper bound of a page without its columns and rows."""
_ENCODERS: dict[str, Callable[[object], bytes]] = {"json": msgspec.json.encode, "cbor": cbor2.dumps}


def pages(db: DuckDBPyConnection, text: str, sql: Sql) -> Iterator[bytes]:
    """Yield at least one page. Each but the last has the cursor of the next. Raises SqlFailed and duckdb.Error."""
    result = QueryResult(db, text, sql.parameters)
    is_json, encode = sql.codec == "json", _ENCODERS[sql.codec]
    columns = encode(result.columns)
    room = sql.page_bytes - len(columns) - FRAME_BYTES
    if room < FRAME_BYTES:
        raise SqlFailed("the column names exceed a message: shorten them with AS")
    if not sql.is_arrow:
        name, parts = "rows", _row_lists(result, sql, room)
    elif is_json:
        chunks = _arrow_chunks(result, sql, room // 4 * 3)
        name, parts = "arrow_b64", (b'"%s"' % base64.b64encode(chunk) for chunk in chunks)
    else:
        name, parts = "arrow", map(cbor2.dumps, _arrow_chunks(result, sql, room))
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


def _arrow_chunks(result: QueryResult, sql: Sql, room: int) -> Iterator[bytes]:
    """Yield the result as one Arrow IPC stream, in chunks of `room` bytes."""
    batches = result.batches(ROWS_PER_BATCH)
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


def _row_lists(result: QueryResult, sql: Sql, room: int) -> Iterator[bytes]:
    """Yield the rows as encoded lists of at most `room` bytes."""
    is_json, encode = sql.codec == "json", _ENCODERS[sql.codec]

    def listed(rows: list[bytes]) -> bytes:
        encoded = b"[%s]" % b",".join(rows) if is_json else cbor_array(rows)
        try:
            if result.has_nested and not is_json:
                decode_cbor(b"\xa1" + cbor2.dumps("rows") + encoded)  # as a client does
        except MalformedRequest:
            raise SqlFailed("a value is nested too deeply: cast it to JSON") from None
        return encoded

    rows: list[bytes] = []
    size = 0
    for count, row in enumerate(result.rows(), 1):
        if count > sql.rows_max:
            raise too_large(f"{sql.rows_max} rows")
        encoded = encode(to_json(row) if is_json and result.may_have_bytes else row)
        if len(encoded) >= room:
            advice = "select fewer columns or a part of the value, or use the format arrow (db.sql_arrow)"
            raise SqlFailed(f"a row is larger than a message: {advice}")
        if size + len(encoded) >= room:
            yield listed(rows)
            rows, size = [], 0
        rows.append(encoded)
        size += len(encoded) + 1
    yield listed(rows)
