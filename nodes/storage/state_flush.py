"""Writing a flush: everything it carries, and the mark, in one transaction.

Rows reach DuckDB as Arrow tables over its C interface, and Python does as little for a row as it can, because it holds
the interpreter that the event loop needs as well: columns are built from whole lists, a piece at a time; what is the
same for a batch, or counts up in it, is one run of a column; the rest is SQL's to compute. The records are not built
at all: they are the operations that are the newest of their keys. Each source is registered once and hands out what is
current, as Python variables are out of reach of a locked instance.
"""

from __future__ import annotations

import time
from dataclasses import replace
from itertools import groupby
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc

from bus_kv.protocol.batch import APPLIED, DECIDE, LOCK, shown_client
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.logged import applied_count, told_values
from bus_kv.protocol.tracing import select_traces, split_context
from bus_kv.protocol.transactions import order_of
from nodes.storage.state_file import Change, transaction
from nodes.storage.state_layout import records_in
from nodes.storage.state_ranges import SIZES, place_among, within
from nodes.storage.state_schema import HISTORY, OPERATION_BYTES, ROLLED_BACK, key_hash
from nodes.storage.state_snapshot import rows_in
from nodes.storage.state_txns import decided_in

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from duckdb import DuckDBPyConnection

    from bus_kv.core.machine import Flush, Load, Mark
    from bus_kv.protocol.logged import LoggedBatch
    from nodes.storage.state_file import StateFile
    from nodes.storage.state_layout import Holding, Segment

PIECE_ROWS = 4096
"""Operations whose columns are built at once: some 300 us, in which the event loop can do nothing."""
PIECE_TXNS = 512
PIECE_PAUSE_S = 0.0005
"""After each, so that the loop's turns are not late by several pieces."""


def _run(value: Any) -> Any:
    return pa.run_end_encoded(pa.int32(), value)


_NEWEST = pa.schema({"seq": pa.int64()})
_DELETED = pa.schema({"key": pa.binary()})
_TRACES = pa.schema(
    {
        "epoch": pa.int64(),
        "seq": pa.int64(),
        "time_ms": pa.int64(),
        "key": pa.binary(),
        "trace_id": pa.string(),
    }
)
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
INSERT INTO state.kv_{{space}}
SELECT key, value, octet_length(value), epoch, {_SEQ}, expires_at FROM operations
WHERE {_SEQ} IN (FROM newest) AND {{is_own}}
ON CONFLICT (key) DO UPDATE SET
    value = excluded.value, value_bytes = excluded.value_bytes, epoch = excluded.epoch,
    seq = excluded.seq, expires_at = excluded.expires_at
"""
_DELETE = """
DELETE FROM state.kv_{space} USING (FROM deleted WHERE {is_own}) AS own WHERE kv_{space}.key = own.key
"""
_LOG = f"""
INSERT INTO state.oplog SELECT {{space}}, {{lot}}, {_LOGGED}, outcome FROM operations WHERE {{is_own}}
"""
_LOG_ROLLED_BACK = f"""
INSERT INTO state.oplog SELECT {{space}}, {{lot}}, {_LOGGED}, {ROLLED_BACK} FROM rolled_back AS told
WHERE {{is_own}} AND NOT EXISTS (
    SELECT 1 FROM state.oplog
    WHERE oplog.space = {{space}} AND oplog.epoch = told.epoch AND oplog.seq = {_SEQ}
)
"""
"""Several replicas may have had it, and each tells it."""
_APPEND = "INSERT INTO state.{name} SELECT {space}, {lot}, * FROM {name} WHERE {is_own}"
_LOT = """
INSERT INTO state.lots SELECT {space}, {lot}, {head}, count(*), sum(bytes), 1 FROM ({rows}) HAVING count(*) > 0
"""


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

    def __init__(self, file: StateFile) -> None:
        self._file, self._cursor = file, file.cursor()
        self._sources = {
            "newest": _Source(_NEWEST), "deleted": _Source(_DELETED),
            "operations": _Source(_OPERATIONS), "requests": _Source(_REQUESTS),
            "rolled_back": _Source(_OPERATIONS), "traces": _Source(_TRACES), "txns": _Source(_TXNS),
        }  # fmt: skip
        for name, source in self._sources.items():
            self._cursor.register(name, source)

    def write(self, flush: Flush) -> int:
        """All of it or nothing. Returns the bytes of the operations. Raises duckdb.Error."""
        done, records = flush.batches, flush.records
        undone = {(logged.epoch, logged.first): logged for logged in flush.rolled_back}.values()
        newest = [record[2] for record in records.values() if record is not None]
        deleted = [key for key, record in records.items() if record is None]
        rows = {
            "newest": _table(_NEWEST, [newest]), "deleted": _table(_DELETED, [deleted]),
            "operations": _operations(done), "requests": _requests(done), "txns": _txns(done),
            "rolled_back": _operations(undone), "traces": _traces([*done, *undone]),
        }  # fmt: skip
        holding = self._file.holdings[flush.group]
        for segment in holding.segments:
            self._file.expect(segment.space, _longest(rows["operations"]["value"]))
        for name, source in self._sources.items():
            source.rows = rows[name]

        try:
            self._file.change(lambda _: self._write(flush, holding), self._cursor)
            return _bytes(rows["operations"])
        finally:
            for source in self._sources.values():
                source.clear()

    def _write(self, flush: Flush, holding: Holding) -> Change:
        written = 0
        for segment in holding.segments:
            where = {"space": segment.space, "is_own": _is_own(segment)}
            written += self._run("newest", _UPSERT.format(**where))
            self._run("deleted", _DELETE.format(**where))
            self._write_history(flush, holding.number, segment)
        newest = self._sources["newest"].rows.num_rows
        assert written == newest, "F1, R11: the records are the newest operations, of own keys"
        self._run(
            "requests", f"INSERT INTO state.requests SELECT {holding.number}, * FROM requests"
        )
        return self._change(flush, records_in(holding.segments))

    def _run(self, source: str, statement: str) -> int:
        """Unless its source is empty. Returns how many rows it has changed."""
        if not self._sources[source].rows.num_rows:
            return 0
        return int(self._cursor.execute(statement).fetchall()[0][0])

    def _write_history(self, flush: Flush, number: int, segment: Segment) -> None:
        lot = {"space": segment.space, "lot": next(self._file.lots)}
        is_own, sizes, mark = _is_own(segment), [], flush.mark
        if flush.rolled_back:  # a range that was lost since has no history
            ranges = self._file.layout.owners[flush.group].spaces[segment.space]
            is_own = f"{place_among(ranges)} % 2 = 1"
        for name, table, statement in (
            ("rolled_back", "oplog", _LOG_ROLLED_BACK), ("operations", "oplog", _LOG),
            ("txns", "txns", _APPEND), ("traces", "traces", _APPEND),
        ):  # fmt: skip
            own = _is_own(segment) if name == "operations" else is_own
            if self._run(name, statement.format(name=name, is_own=own, **lot)):
                sizes.append(f"SELECT {HISTORY[table]} AS bytes FROM {name} WHERE {own}")
        if sizes:
            head = f"{number}, false, {mark.epoch}, {mark.last}, {mark.time_ms}"
            self._cursor.execute(_LOT.format(head=head, rows=" UNION ALL ".join(sizes), **lot))

    def _change(self, flush: Flush, records: str | None) -> Change:
        """What a flush leaves once its rows are written."""
        layout, group, mark, marks = self._file.layout, flush.group, flush.mark, {}
        part = mark.handed.part
        if flush.recount:
            mark = self._counted(mark, records, "true")
        if flush.lost or flush.gives:
            lost = self._counted(mark, records, within(flush.lost))
            mark = _plus(mark, -lost.keys, -lost.data_bytes)
            if flush.gives:
                marks[part] = replace(lost, ranges=mark.handed.ranges, held=b"")
                layout = layout.given(group, flush.lost, part, (mark.epoch, mark.last))
            else:
                layout = layout.lost(group, flush.lost)
        if flush.takes:
            taken = self._file.known[part]
            mark = _plus(mark, taken.keys, taken.data_bytes)
            layout = layout.taken(group, part, (taken.epoch, taken.last))
        return Change(layout, {group: mark, **marks})

    def _counted(self, mark: Mark, records: str | None, condition: str) -> Mark:
        statement = f"SELECT {SIZES} FROM {records} WHERE {condition}"
        keys, data_bytes = self._cursor.execute(statement).fetchall()[0] if records else (0, 0)
        return replace(mark, keys=keys, data_bytes=data_bytes)

    def load(self, load: Load) -> None:
        """Write a chunk of a snapshot, all of it or nothing. Raises as `rows_in` does."""
        holding = self._file.holdings[load.group]
        rows, longest = rows_in(self._cursor, load, holding)
        for segment in holding.segments:
            self._file.expect(segment.space, longest)
        # Not within the transaction: what is aborted can only be rolled back.
        self._cursor.register("chunk", rows)
        try:
            transaction(self._cursor, lambda db: self._load(db, load.table, rows, holding))
        finally:
            self._cursor.unregister("chunk")

    def _load(self, db: DuckDBPyConnection, name: str, rows: Any, holding: Holding) -> None:
        if name in ("requests", "clients"):
            db.execute(f"INSERT INTO state.{name} SELECT {holding.number}, * FROM chunk")
            return
        (segment,) = holding.segments
        own = f"FROM chunk WHERE {_is_own(segment)}"
        if name == "kv":
            if db.execute(f"INSERT INTO {segment.table} {own}").fetchall()[0][0] < rows.num_rows:
                raise ValueError("it has keys outside the ranges of its snapshot")
            return
        lot = next(self._file.lots)
        local = f"{segment.space} AS space, {lot} AS lot"
        if name == "oplog":
            local += f", {key_hash('key')} AS key_hash"
        db.execute(f"INSERT INTO state.{name} BY NAME SELECT {local}, * {own}")
        head = f"{holding.number}, true, max(epoch), {int(rows['seq'][-1].as_py())}, max(time_ms)"
        sizes = f"SELECT epoch, time_ms, {HISTORY[name]} AS bytes {own}"
        db.execute(_LOT.format(space=segment.space, lot=lot, head=head, rows=sizes))

    def end_load(self, name: str, mark: Mark) -> None:
        """The snapshot is whole. Raises duckdb.Error."""

        def work(db: DuckDBPyConnection) -> Change:
            # History from before log time was set back would be kept until that time comes again.
            update = "UPDATE state.lots SET time_ms = $1 WHERE owner = $2 AND time_ms > $1"
            db.execute(update, [mark.time_ms, self._file.holdings[name].number])
            return Change(self._file.layout, {name: mark})

        self._file.change(work)

    def close(self) -> None:
        for name in self._sources:
            self._cursor.unregister(name)
        self._cursor.close()


def _is_own(segment: Segment) -> str:
    """The condition for rows of an Arrow table. DuckDB cannot push this form down to Arrow."""
    return "true" if segment.is_alone else f"{place_among(segment.reach)} % 2 = 1"


def _plus(mark: Mark, keys: int, data_bytes: int) -> Mark:
    return replace(mark, keys=mark.keys + keys, data_bytes=mark.data_bytes + data_bytes)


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
    rows: list[tuple[Any, ...]] = []
    for logged in batches:
        if logged.batch.traces:
            applied = [i for i, outcome in enumerate(logged.outcomes) if outcome in APPLIED]
            for first, end, context in select_traces(logged.batch.traces, applied):
                keys, trace_id = logged.batch.keys, split_context(context)[0]
                rows += [
                    (logged.epoch, logged.first + i, logged.time_ms, keys[applied[i]], trace_id)
                    for i in range(first, end)
                ]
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
