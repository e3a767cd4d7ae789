"""Writing a flush: everything it carries, and the mark, in one transaction.

Rows reach DuckDB as Arrow tables over its C interface, and Python does as little for a row as it can, because it holds
the interpreter that the event loop needs as well: columns are built from whole lists, a piece at a time; what is the
same for a batch, or counts up in it, is one run of a column; the rest is SQL's to compute. The records are not built
at all: they are the operations that are the newest of their keys. Each source is registered once and hands out what is
current, as Python variables are out of reach of a locked instance.
"""

from __future__ import annotations

import time
from itertools import groupby
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc

from bus_kv.protocol.batch import APPLIED, DECIDE, LOCK, shown_client
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.logged import applied_count, told_values
from bus_kv.protocol.tracing import select_traces, split_context
from bus_kv.protocol.transactions import order_of
from nodes.storage.state_file import set_mark, transaction
from nodes.storage.state_ranges import mark_after, within
from nodes.storage.state_schema import ROLLED_BACK, key_hash
from nodes.storage.state_snapshot import largest_in_chunk, write_chunk
from nodes.storage.state_txns import decided_in

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from duckdb import DuckDBPyConnection

    from bus_kv.core.machine import Flush, Load, Mark
    from bus_kv.protocol.logged import LoggedBatch
    from bus_kv.protocol.ranges import Ranges
    from nodes.storage.state_schema import GroupTable

OPERATION_BYTES = 64
"""What an operation takes in the oplog beside its key and value."""
PIECE_ROWS = 4096
"""Operations whose columns are built at once: some 300 us, in which the event loop can do nothing."""
PIECE_TXNS = 512
PIECE_PAUSE_S = 0.0005
"""After each, so that the loop's turns are not late by several pieces."""


def _run(value: Any) -> Any:
    return pa.run_end_encoded(pa.int32(), value)


_NEWEST = pa.schema({"seq": pa.int64()})
_DELETED = pa.schema({"key": pa.binary()})
_TRACES = pa.schema({"epoch": pa.int64(), "seq": pa.int64(), "trace_id": pa.string()})
_TXNS = pa.schema(
    {
        "epoch": pa.int64(), "seq": pa.int64(), "place": pa.int32(), "time_ms": pa.int64(),
        "client": pa.string(), "number": pa.uint64(), "is_committed": pa.bool_(),
        "key": pa.binary(), "tokens": pa.list_(pa.binary()), "participants": pa.string(),
        "took_ms": pa.int64(), "refused": pa.binary(), "trace_id": pa.string(),
    }
)  # fmt: skip
_OPERATIONS = pa.schema(
    {
        "place": pa.int32(), "begin": _run(pa.int32()), "epoch": _run(pa.int64()),
        "first_seq": _run(pa.int64()), "time_ms": _run(pa.int64()), "op": pa.uint8(),
        "key": pa.binary(), "value": pa.binary(), "expires_at": pa.int64(),
        "client": _run(pa.string()), "first_number": _run(pa.uint64()),
        "is_txn": _run(pa.bool_()), "outcome": pa.uint8(),
    }
)  # fmt: skip
"""`place` counts the rows of a piece; `begin`, `first_seq` and `first_number` are those of the run's first row. The
operations of a transaction all have its number."""
_RUNS = (pa.int32(), pa.int64(), pa.uint64(), pa.int64(), pa.int64(), pa.string(), pa.bool_())
"""begin, first_seq, first_number, epoch, time_ms, client, is_txn."""
_PLACES = pa.array(range(2 * PIECE_ROWS), pa.int32())

_REQUESTS = pa.schema(
    {
        "client": pa.string(), "first": pa.uint64(), "last": pa.uint64(), "numbers": pa.binary(),
        "indexes": pa.binary(), "outcomes": pa.binary(), "digests": pa.binary(),
        "epoch": pa.int64(), "first_seq": pa.int64(), "time_ms": pa.int64(), "told": pa.binary(),
    }
)  # fmt: skip

_SEQ = "first_seq + (place - begin)"
_LOGGED = f"""
epoch, {_SEQ}, time_ms, op, key, {key_hash("key")}, value, client,
first_number + if(is_txn, 0, place - begin)::UBIGINT, is_txn
"""
_UPSERT = f"""
INSERT INTO state.kv_{{number}}
SELECT key, value, octet_length(value), epoch, {_SEQ}, expires_at FROM operations
WHERE {_SEQ} IN (FROM newest)
ON CONFLICT (key) DO UPDATE SET
    value = excluded.value, value_bytes = excluded.value_bytes, epoch = excluded.epoch,
    seq = excluded.seq, expires_at = excluded.expires_at
"""
_DELETE = "DELETE FROM state.kv_{number} USING deleted WHERE kv_{number}.key = deleted.key"
_LOG = f"INSERT INTO state.oplog SELECT {{number}}, {_LOGGED}, outcome FROM operations"
_LOG_ROLLED_BACK = f"""
INSERT INTO state.oplog SELECT {{number}}, {_LOGGED}, {ROLLED_BACK} FROM rolled_back AS told
WHERE {{is_own}} AND NOT EXISTS (
    SELECT 1 FROM state.oplog
    WHERE oplog.group_number = {{number}} AND oplog.epoch = told.epoch AND oplog.seq = {_SEQ}
)
"""
"""Several replicas may have had it, and each tells it. A range that was lost since has no history."""
_LOG_PARTS = f"""
INSERT INTO state.oplog_parts
SELECT ?, ?, ?, sum(bytes)::BIGINT FROM (
    SELECT {OPERATION_BYTES} + octet_length(key) + coalesce(octet_length(value), 0) AS bytes FROM operations
    UNION ALL SELECT {OPERATION_BYTES} + octet_length(key) * (1 + len(tokens)) FROM txns
)
"""
"""What a flush has added to the oplog."""


class _Source:
    """What DuckDB reads as a table of its own: the rows that are current (the Arrow PyCapsule interface)."""

    def __init__(self, schema: Any) -> None:
        self._empty = schema.empty_table()
        self.rows = self._empty

    def clear(self) -> None:
        self.rows = self._empty

    def __arrow_c_schema__(self) -> Any:
        return self._empty.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any:
        return self.rows.__arrow_c_stream__(requested_schema)


class FlushWriter:
    """Writes flushes over a cursor of its own."""

    def __init__(self, cursor: DuckDBPyConnection, expect: Callable[[str, int], None]) -> None:
        """`expect` is told, before values are written, of which group and how long they are at most."""
        self._cursor, self._expect = cursor, expect
        self._sources = {
            "newest": _Source(_NEWEST), "deleted": _Source(_DELETED),
            "operations": _Source(_OPERATIONS), "requests": _Source(_REQUESTS),
            "rolled_back": _Source(_OPERATIONS), "traces": _Source(_TRACES), "txns": _Source(_TXNS),
        }  # fmt: skip
        for name, source in self._sources.items():
            cursor.register(name, source)

    def write(self, flush: Flush, table: GroupTable, dead: Ranges) -> tuple[Mark, int]:
        """All of it or nothing. Returns the new mark, and the bytes of the operations. Raises duckdb.Error."""
        done, records = flush.batches, flush.records
        undone = {(logged.epoch, logged.first): logged for logged in flush.rolled_back}.values()
        newest = [record[2] for record in records.values() if record is not None]
        deleted = [key for key, record in records.items() if record is None]
        rows = {
            "newest": _table(_NEWEST, [newest]), "deleted": _table(_DELETED, [deleted]),
            "operations": _operations(done), "requests": _requests(done), "txns": _txns(done),
            "rolled_back": _operations(undone), "traces": _traces([*done, *undone]),
        }  # fmt: skip
        self._expect(flush.group, _longest(rows["operations"]["value"]))
        for name, source in self._sources.items():
            source.rows = rows[name]

        def write(db: DuckDBPyConnection) -> Mark:
            self._write(db, table.number, flush.mark)
            mark = mark_after(db, table, flush, dead)
            set_mark(db, flush.group, mark)
            return mark

        try:
            return transaction(self._cursor, write), _bytes(rows["operations"])
        finally:
            for source in self._sources.values():
                source.clear()

    def _write(self, db: DuckDBPyConnection, number: int, mark: Mark) -> None:
        counts = {name: source.rows.num_rows for name, source in self._sources.items()}
        if counts["rolled_back"]:
            db.execute(_LOG_ROLLED_BACK.format(number=number, is_own=within(mark.ranges)))
        if counts["newest"]:
            written = db.execute(_UPSERT.format(number=number)).fetchall()[0][0]
            assert written == counts["newest"], "F1: the records are the newest of the operations"
        if counts["deleted"]:
            db.execute(_DELETE.format(number=number))
        if counts["operations"]:
            db.execute(_LOG.format(number=number))
        if counts["operations"] or counts["txns"]:
            db.execute(_LOG_PARTS, [number, mark.last, mark.time_ms])
        for name in ("txns", "traces", "requests"):
            if counts[name]:
                db.execute(f"INSERT INTO state.{name} SELECT {number}, * FROM {name}")

    def load(self, load: Load, table: GroupTable) -> None:
        """Write a chunk of a snapshot, or the mark that ends it. Raises duckdb.Error."""
        if load.mark is not None:
            return set_mark(self._cursor, load.group, load.mark)
        self._expect(load.group, largest_in_chunk(load))
        return write_chunk(self._cursor, load, table)

    def close(self) -> None:
        for name in self._sources:
            self._cursor.unregister(name)
        self._cursor.close()


def _bytes(operations: Any) -> int:
    """What they take in the oplog."""
    data_bytes = operations["key"].nbytes + operations["value"].nbytes
    return int(data_bytes + OPERATION_BYTES * operations.num_rows)


def _longest(values: Any) -> int:
    return int(pc.max(pc.binary_length(values)).as_py() or 0)


def _txns(batches: Iterable[LoggedBatch]) -> Any:
    """The transactions that were decided, a row each."""
    pieces, rows = [], list[tuple[Any, ...]]()
    for logged in batches:
        if logged.batch.kinds[0] == DECIDE and logged.batch.numbers:
            rows += decided_in(logged)
        if len(rows) >= PIECE_TXNS:
            pieces.append(_rows(_TXNS, rows))
            rows = []
            time.sleep(PIECE_PAUSE_S)
    return pa.concat_tables([*pieces, _rows(_TXNS, rows)])


def _operations(batches: Iterable[LoggedBatch]) -> Any:
    """The applied operations, a row each."""
    pieces, piece = [], _Piece()
    for logged in batches:
        piece.add(logged)
        if len(piece.keys) >= PIECE_ROWS:
            pieces.append(piece.rows())
            piece = _Piece()
            time.sleep(PIECE_PAUSE_S)
    return pa.Table.from_batches([*pieces, piece.rows()], _OPERATIONS)


class _Piece:
    """Rows of some operations; of a batch that was applied as it is, nothing is looked at one by one."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self._values: list[bytes | None] = []
        self._kinds, self._outcomes = bytearray(), bytearray()
        self._expires_at: dict[int, int] = {}
        self._runs: list[tuple[Any, ...]] = []
        """Where each ends, and what the columns of `_RUNS` have in it."""

    def add(self, logged: LoggedBatch) -> None:
        batch, applied = logged.batch, logged.outcomes
        if applied_count(applied) < len(applied):
            taken = [i for i, outcome in enumerate(applied) if outcome in APPLIED]
            if not taken:
                return
            batch, applied = batch.select(taken), bytes([applied[i] for i in taken])
        begin, count = len(self.keys), len(applied)
        self.keys += batch.keys
        self._values += batch.values or [None] * count
        self._kinds += batch.kinds
        self._outcomes += applied
        for i, ttl_ms in batch.ttls_ms.items():
            self._expires_at[begin + i] = logged.time_ms + ttl_ms
        self._add_runs(logged, batch.numbers, begin, count)

    def _add_runs(
        self, logged: LoggedBatch, numbers: Sequence[int], begin: int, count: int
    ) -> None:
        """Of so many applied operations, which have these request numbers."""
        client, head, seq = logged.batch.client, logged.batch.kinds[0], logged.first
        runs: list[tuple[int | None, int]]
        if head == LOCK:  # what was held is written under the request_id of its transaction
            client, number = order_of(logged.batch, 0).txn
            runs = [(number, count)]
        elif head == DECIDE and numbers:
            runs = [(number, len([*same])) for number, same in groupby(numbers)]
        elif not numbers or isinstance(numbers, range):
            runs = [(numbers[0] if numbers else None, count)]
        else:
            runs = [(number, 1) for number in numbers]
        rest = (logged.epoch, logged.time_ms, shown_client(client), head in (DECIDE, LOCK))
        for first_number, length in runs:
            self._runs.append((begin + length, begin, seq, first_number, *rest))
            begin, seq = begin + length, seq + length

    def rows(self) -> Any:
        count = len(self.keys)
        ends, *columns = zip(*self._runs, strict=True) if count else [()] * (1 + len(_RUNS))
        run_ends = pa.array(ends, pa.int32())
        begins, seqs, numbers, epochs, times_ms, clients, are_txns = [
            # Not from_arrays: with its checks it takes forty times as long.
            pa.Array.from_buffers(
                _run(type), count, [None], 0, 0, [run_ends, pa.array(column, type)]
            )
            for column, type in zip(columns, _RUNS, strict=True)
        ]
        expires_at = pa.nulls(count, pa.int64())
        if self._expires_at:
            expires_at = pa.array([*map(self._expires_at.get, range(count))], pa.int64())
        return pa.record_batch(
            [
                _places(count), begins, epochs, seqs, times_ms,
                _codes(self._kinds), pa.array(self.keys, pa.binary()),
                pa.array(self._values, pa.binary()), expires_at, clients, numbers, are_txns,
                _codes(self._outcomes),
            ], schema=_OPERATIONS,
        )  # fmt: skip


def _places(count: int) -> Any:
    return _PLACES.slice(0, count) if count <= len(_PLACES) else pa.array(range(count), pa.int32())


def _traces(batches: Iterable[LoggedBatch]) -> Any:
    """The applied operations of sampled requests."""
    rows: list[tuple[int, int, str]] = []
    for logged in batches:
        if logged.batch.traces:
            applied = [i for i, outcome in enumerate(logged.outcomes) if outcome in APPLIED]
            for first, end, context in select_traces(logged.batch.traces, applied):
                seqs = range(logged.first + first, logged.first + end)
                rows += [(logged.epoch, seq, split_context(context)[0]) for seq in seqs]
    return _rows(_TRACES, rows)


def _requests(batches: Iterable[LoggedBatch]) -> Any:
    rows = [_request(logged) for logged in batches if logged.batch.client and logged.batch.numbers]
    return _rows(_REQUESTS, rows)


def _request(logged: LoggedBatch) -> tuple[Any, ...]:
    batch, numbers = logged.batch, logged.batch.numbers
    indexes = encode_cbor([*batch.indexes]) if batch.indexes else None
    told = told_values(logged)
    return (
        batch.client, numbers[0], numbers[-1], pack_numbers(numbers), indexes, logged.outcomes,
        logged.digests, logged.epoch, logged.first, logged.time_ms,
        encode_cbor(told) if told else None,
    )  # fmt: skip


def pack_numbers(numbers: Sequence[int]) -> bytes:
    """CBOR: the numbers; of a gapless ascent the first alone, as the outcomes tell how many there are."""
    if isinstance(numbers, range) and numbers.step == 1:
        return encode_cbor(numbers[0])
    return encode_cbor([*numbers])


def _codes(codes: bytearray) -> Any:
    return pa.Array.from_buffers(pa.uint8(), len(codes), [None, pa.py_buffer(bytes(codes))])


def _rows(schema: Any, rows: Sequence[tuple[Any, ...]]) -> Any:
    return _table(schema, [*zip(*rows, strict=True)] if rows else [()] * len(schema))


def _table(schema: Any, columns: Sequence[Any]) -> Any:
    arrays = [pa.array(column, field.type) for field, column in zip(schema, columns, strict=True)]
    return pa.table(arrays, schema=schema)
