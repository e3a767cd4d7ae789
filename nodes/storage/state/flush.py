"""Writes a flush and its watermark in one transaction.

Rows reach DuckDB as Arrow tables. Python does as little as possible per row, because the event loop needs the GIL:
columns are built from whole lists, a piece at a time. Values that are constant or consecutive within a batch are
run-length encoded, and SQL expands them. SQL also derives the records from the newest operation on each key.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import accumulate, pairwise
from operator import itemgetter
from typing import Any
from zlib import crc32

import duckdb
import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from bus_kv.core.disk import INLINE_BYTES_MAX, RECORD_SEQ, Flush, Load, Watermark
from bus_kv.errors import MalformedRequest
from bus_kv.protocol import batch as b
from bus_kv.protocol import imports
from bus_kv.protocol.codec import encode_cbor, split_context
from bus_kv.protocol.logged import (
    LoggedBatch,
    applied_count,
    encode_returned,
    logged_refreshes,
    returned_values,
    seqs_taken,
)
from bus_kv.protocol.ranges import PREFIX_BYTES, key_in
from bus_kv.protocol.transactions import Step, step_of
from nodes.storage.schema import (
    HISTORY,
    OPERATION_BYTES,
    ROLLED_BACK,
    SIZES,
    index_among,
    key_among,
    key_hash,
    scalar,
    within,
)
from nodes.storage.state.checksums import expiry_sum, to_store
from nodes.storage.state.file import LayoutChange, StateFile, transaction
from nodes.storage.state.imports import imported_rows, note_imports
from nodes.storage.state.layout import RowSet, Scope, records_in
from nodes.storage.state.prepared import PreparedStatements
from nodes.storage.state.purges import MAY_BE_PURGED, add_tombstones
from nodes.storage.state.retention import RAISE_FLOORS
from nodes.storage.state.snapshot import columns_of, decode_chunk
from nodes.storage.state.values import INLINE, store_large

PIECE_ROWS = 4096
"""Operations converted at once. This holds the GIL for about 300 us."""
PIECE_TXNS = 512
PIECE_PAUSE_S = 0.0005
"""Pause after each piece, so that a turn of the event loop waits for one piece at most."""
ROWS_PER_LOOKUP = 200
"""A join that scans this many rows costs as much as finding one in DuckDB's index."""
LOOKUP_KEYS = 1024
TOKENS_MAX = 16
"""Tokens stored per transaction, from which the view derives its shards."""
_APPLIED = bytes([outcome in b.APPLIED for outcome in range(256)])
_NO_STEP = Step("", ("", 0), "")
_STRUCT_CODES = {pa.int32(): "i", pa.uint32(): "I", pa.int64(): "q", pa.uint64(): "Q"}


def _run(value: Any) -> Any:
    return pa.run_end_encoded(pa.int32(), value)


_NEWEST = pa.schema({"seq": pa.int64()})
_REPLACED = pa.schema({"key": pa.binary()})
_EXTENDED = pa.schema({"key": pa.binary(), "expires_at": pa.int64()})
_TRACES = pa.schema(
    {"epoch": pa.int64(), "seq": pa.int64(), "time_ms": pa.int64(), "key": pa.binary(), "trace_id": pa.string()}
)
_TXNS = pa.schema(
    {
        "epoch": pa.int64(),
        "seq": pa.int64(),
        "place": pa.int32(),
        "time_ms": pa.int64(),
        "client": pa.string(),
        "number": pa.uint64(),
        "is_committed": pa.bool_(),
        "key": pa.binary(),
        "tokens": pa.list_(pa.binary()),
        "participants": pa.string(),
        "took_ms": pa.int64(),
        "refused": pa.binary(),
        "trace_id": pa.string(),
    }
)
_OPERATIONS = pa.schema(
    {
        "place": pa.int32(),
        "begin": _run(pa.int32()),
        "epoch": _run(pa.int64()),
        "first_seq": _run(pa.int64()),
        "time_ms": _run(pa.int64()),
        "has_times": _run(pa.bool_()),
        "op": pa.uint8(),
        "key": pa.binary(),
        "value": pa.binary(),
        "value_sum": pa.uint32(),
        "expires_at": pa.int64(),
        "client": _run(pa.string()),
        "number": pa.uint64(),
        "is_txn": _run(pa.bool_()),
        "outcome": pa.uint8(),
    }
)
"""`place` is the row's index in its piece. A run is a batch; `begin` and `first_seq` describe its first row.
`client` has runs of its own, because a batch may have many clients."""
_RUNS = (pa.int32(), pa.int64(), pa.int64(), pa.int64(), pa.bool_(), pa.bool_())
"""Types of begin, epoch, first_seq, time_ms, has_times and is_txn."""
_NO_OPERATIONS = _OPERATIONS.empty_table()
_ROW_INDEXES = pa.array(range(2 * PIECE_ROWS), pa.int32())

_REQUESTS = pa.schema(
    {
        "client": pa.string(),
        "first": pa.uint64(),
        "last": pa.uint64(),
        "numbers": pa.binary(),
        "indexes": pa.binary(),
        "outcomes": pa.binary(),
        "digests": pa.binary(),
        "epoch": pa.int64(),
        "first_seq": pa.int64(),
        "time_ms": pa.int64(),
        "told": pa.binary(),
    }
)

_TABLESPACE, _SEGMENT_NUMBER = "$1::BIGINT", "$2::BIGINT"
"""The parameters of the statements that write history."""
_SEQ = "first_seq + (place - begin)"
_STORED = f"key, {INLINE} AS value, value_sum, epoch, {_SEQ} AS seq, expires_at"
_RECORDS = f"""
SELECT {_STORED}, octet_length(operations.value) AS value_bytes, CASE WHEN has_times THEN time_ms END AS time_ms
FROM operations WHERE {_SEQ} IN (FROM newest) AND {{is_own}}
"""
_LOGGED = f"""
{_TABLESPACE} AS space, {_SEGMENT_NUMBER} AS lot, {_STORED}, time_ms, op, {key_hash("key")} AS key_hash,
client, number, is_txn
"""
_LOG = f"SELECT {_LOGGED}, outcome FROM operations WHERE {{is_own}}"
_LOG_ROLLED_BACK = f"""
SELECT {_LOGGED}, {ROLLED_BACK} AS outcome FROM rolled_back
WHERE {{is_own}} AND NOT EXISTS (
    SELECT 1 FROM state.oplog
    WHERE oplog.space = {_TABLESPACE} AND oplog.epoch = rolled_back.epoch AND oplog.seq = {_SEQ}
)
"""
"""Skips duplicates, because several replicas may report the same rolled-back operation."""
_APPEND = f"INSERT INTO state.{{name}} SELECT {_TABLESPACE}, {_SEGMENT_NUMBER}, * FROM {{name}} WHERE {{is_own}}"
_SEGMENT = f"""
INSERT INTO state.lots SELECT {_TABLESPACE}, {_SEGMENT_NUMBER}, {{head}}, count(*), sum(bytes), 1
FROM ({{rows}}) HAVING count(*) > 0
"""


class _Source:
    """A table that is registered with DuckDB once and whose rows are replaced (Arrow PyCapsule interface)."""

    def __init__(self, schema: Any) -> None:
        self.rows = self._empty = schema.empty_table()

    def clear(self) -> None:
        self.rows = self._empty

    def __arrow_c_schema__(self) -> Any:
        return self._empty.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any:
        return self.rows.__arrow_c_stream__(requested_schema)


class FlushWriter:
    """Writes flushes and snapshot chunks on its own cursor, each in one transaction. It belongs to the flush thread.

    The caller must first give the group a tablespace for each of its ranges (`StateFile.gain`).
    """

    def __init__(self, file: StateFile) -> None:
        self._file, self._cursor = file, file.cursor()
        self._prepared, self._prepared_layout = PreparedStatements(self._cursor), file.layout
        nothing = Flush("", {}, [], Watermark())
        self._sources = {name: _Source(table.schema) for name, table in _tables_of(nothing).items()}
        for name, source in self._sources.items():
            self._cursor.register(name, source)

    def write(self, flush: Flush) -> int:
        """Write a flush atomically and return the size of its operations in bytes. Raises duckdb.Error."""
        if self._prepared_layout is not self._file.layout:  # the statements name tablespaces and ranges
            self._prepared.clear()
            self._prepared_layout = self._file.layout
        rows = _tables_of(flush)
        scope = self._file.scopes[flush.group]
        keys, values = rows["operations"]["key"], rows["operations"]["value"]
        for name, source in self._sources.items():
            source.rows = rows[name]

        try:
            self._file.change(lambda _: self._write(flush, scope, has_repeats=False), self._cursor)
        except duckdb.ConstraintException:  # rare, and to look for repeated imports would read all keys
            self._file.change(lambda _: self._write(flush, scope, has_repeats=True), self._cursor)
        finally:
            for source in self._sources.values():
                source.clear()
        return int(keys.nbytes + values.nbytes + OPERATION_BYTES * len(keys) + rows["imported"].nbytes)

    def _write(self, flush: Flush, scope: Scope, *, has_repeats: bool) -> LayoutChange:
        if flush.imports:
            flush = replace(flush, mark=self._import(flush, scope, has_repeats))
        written = 0
        for name in ("operations", "rolled_back"):
            self._store_large(self._sources[name].rows, f"(SELECT key, epoch, {_SEQ} AS seq, value FROM {name})")
        for row_set in scope.row_sets:
            # Delete the old records. An update in place would make the next checkpoint rewrite all their row groups.
            for wanted in self._find("replaced", row_set, flush.mark.keys):
                self._cursor.execute(f"DELETE FROM {row_set.table} WHERE {wanted}")
            written += self._execute("newest", _insert(row_set, "kv", _RECORDS.format(is_own=_is_own(row_set))))
            self._extend(row_set, flush.mark.keys)
            self._write_history(flush, scope.number, row_set)
        newest = self._sources["newest"].rows.num_rows
        assert written == newest, "F1, R11: each record is an operation on a key of this group"
        if flush.mark.purged > self._file.marks[flush.group].purged:
            add_tombstones(self._cursor, scope.row_sets, flush.batches)
        self._execute("requests", "INSERT INTO state.requests SELECT $1::BIGINT, * FROM requests", scope.number)
        return self._change(flush, records_in(scope.row_sets))

    def _import(self, flush: Flush, scope: Scope, has_repeats: bool) -> Watermark:
        """Write the imports, and return the watermark with the keys that they have created."""
        mark = flush.mark
        self._store_large(self._sources["imported"].rows, "imported")
        for row_set in scope.row_sets:
            rows = f"(FROM imported WHERE {_is_own(row_set)})"
            if has_repeats:
                first = "row_number() OVER (PARTITION BY key ORDER BY epoch, seq) = 1"
                rows = f"(FROM {rows} ANTI JOIN {row_set.table} USING (key) QUALIFY {first} ORDER BY epoch, seq)"
            created = self._counted(mark, rows, "true")
            mark = _plus(mark, created.keys, created.data_bytes)
            self._cursor.execute(_insert(row_set, "kv", f"SELECT * REPLACE ({INLINE} AS value) FROM {rows}"))
        note_imports(self._cursor, flush)
        return mark

    def _store_large(self, rows: Any, relation: str) -> None:
        if (pc.max(pc.binary_length(rows["value"])).as_py() or 0) > INLINE_BYTES_MAX:
            store_large(self._cursor, relation)

    def _extend(self, row_set: RowSet, keys: int) -> None:
        """Write the refreshes. They are updates in place, which rewrite neither values nor the index of the keys."""
        # With `UPDATE ... FROM`, or with a second condition, DuckDB would read all keys instead of using its index.
        later = "(SELECT at_ms FROM (SELECT key AS name, expires_at AS at_ms FROM extended) WHERE name = key)"
        raised = f"CASE WHEN expires_at IS NOT NULL THEN greatest(expires_at, {later}) END"
        changes = f"expires_at = {raised}"
        if row_set.has_checksums:
            changes += f", head_sum = xor(head_sum, xor({expiry_sum('expires_at')}, {expiry_sum(raised)}))"
        for wanted in self._find("extended", row_set, keys):
            self._cursor.execute(f"UPDATE {row_set.table} SET {changes} WHERE {wanted}")

    def _find(self, source: str, row_set: RowSet, keys: int) -> Iterator[str]:
        """Yield conditions for the records of a source's keys. Few keys are looked up in the index, many are joined."""
        own = self._sources[source].rows["key"]
        if len(own) and len(own) * ROWS_PER_LOOKUP >= keys:
            yield f"key IN (SELECT key FROM {source} WHERE {_is_own(row_set)})"
            return
        for at in range(0, len(own), LOOKUP_KEYS):
            if tokens := [*filter(row_set.reach.has, own[at : at + LOOKUP_KEYS].to_pylist())]:
                yield key_among(tokens)

    def _execute(self, source: str, statement: str, *numbers: int) -> int:
        """Execute the statement unless its source is empty. Return the number of changed rows."""
        if not self._sources[source].rows.num_rows:
            return 0
        return self._prepared.execute(statement, *numbers)

    def _write_history(self, flush: Flush, number: int, row_set: RowSet) -> None:
        segment = row_set.tablespace, next(self._file.segments)
        is_own, sizes, mark = _is_own(row_set), [], flush.mark
        if flush.rolled_back:  # leave out the rows of ranges that the group has lost since
            ranges = self._file.layout.owners[flush.group].tablespaces[row_set.tablespace]
            is_own = f"{index_among(ranges)} % 2 = 1"
        for name, table, statement in (
            ("rolled_back", "oplog", _insert(row_set, "oplog", _LOG_ROLLED_BACK)),
            ("operations", "oplog", _insert(row_set, "oplog", _LOG)),
            ("txns", "txns", _APPEND),
            ("traces", "traces", _APPEND),
        ):
            own = _is_own(row_set) if name == "operations" else is_own
            if name == "rolled_back" and any(mark.purged):
                own += f" AND NOT {MAY_BE_PURGED}"
            if self._execute(name, statement.format(name=name, is_own=own), *segment):
                sizes.append(f"SELECT {HISTORY[table]} AS bytes FROM {name} WHERE {own}")
        if sizes:
            head = "$3::BIGINT, false, $4::BIGINT, $5::BIGINT, $6::BIGINT"
            statement = _SEGMENT.format(head=head, rows=" UNION ALL ".join(sizes))
            self._prepared.execute(statement, *segment, number, mark.epoch, mark.last, mark.time_ms)

    def _change(self, flush: Flush, records: str | None) -> LayoutChange:
        """Return the layout and watermarks after a flush. Its rows must be written already."""
        layout, group, mark, marks = self._file.layout, flush.group, flush.mark, {}
        detached = mark.handed.detached_name
        if flush.recount:
            mark = self._counted(mark, records, "true")
        if flush.lost or flush.gives:
            lost = self._counted(mark, records, within(flush.lost))
            mark = _plus(mark, -lost.keys, -lost.data_bytes)
            if flush.gives:
                marks[detached] = replace(lost, ranges=mark.handed.ranges, held=b"")
                layout = layout.given(group, flush.lost, detached, (mark.epoch, mark.last))
            else:
                layout = layout.lost(group, flush.lost)
        if flush.takes:
            taken = self._file.marks[detached]
            mark = _plus(mark, taken.keys, taken.data_bytes)
            layout = layout.taken(group, detached, (taken.epoch, taken.last))
        return LayoutChange(layout, {group: mark, **marks})

    def _counted(self, mark: Watermark, records: str | None, condition: str) -> Watermark:
        statement = f"SELECT {SIZES} FROM {records} WHERE {condition}"
        keys, data_bytes = self._cursor.execute(statement).fetchall()[0] if records else (0, 0)
        return replace(mark, keys=keys, data_bytes=data_bytes)

    def load(self, load: Load) -> None:
        """Write a snapshot chunk atomically. Raises the errors of `decode_chunk`."""
        scope = self._file.scopes[load.group]
        rows = decode_chunk(self._cursor, load, scope)
        # Register outside the transaction: an aborted transaction could not unregister.
        self._cursor.register("chunk", rows)
        try:
            with transaction(self._cursor):
                self._load(self._cursor, load, rows, scope)
        finally:
            self._cursor.unregister("chunk")

    def _load(self, db: DuckDBPyConnection, load: Load, rows: Any, scope: Scope) -> None:
        name = load.table
        if name == "clients" and load.is_merged:
            db.execute(RAISE_FLOORS.format(f"SELECT {scope.number}, * FROM chunk"))
            return
        if name in ("requests", "clients"):
            db.execute(f"INSERT INTO state.{name} SELECT {scope.number}, * FROM chunk")
            return
        if name == "forgotten":
            db.execute("INSERT INTO state.forgotten FROM chunk")
            return
        (row_set,) = scope.row_sets
        own = f"FROM chunk WHERE {_is_own(row_set)}"
        columns = "*"
        if "value" in rows.column_names:
            self._store_large(rows, "chunk")
            columns = f"* REPLACE ({INLINE} AS value)"
            self._file.may_lack_checksums |= "head_sum" not in rows.column_names or rows["head_sum"].null_count > 0
        if name == "kv" and load.is_merged:
            is_older = "own.key = chunk.key AND (own.epoch, own.seq) < (chunk.epoch, chunk.seq)"
            db.execute(f"DELETE FROM {row_set.table} AS own USING chunk WHERE {is_older}")
            absent = f"({own}) ANTI JOIN {row_set.table} USING (key)"
            db.execute(f"INSERT INTO {row_set.table} BY NAME SELECT {columns} FROM {absent}")
            return
        if name == "kv":
            if scalar(db, f"INSERT INTO {row_set.table} BY NAME SELECT {columns} {own}") < rows.num_rows:
                raise ValueError("it has keys outside the ranges of its snapshot")
            return
        segment = next(self._file.segments)
        local = f"{row_set.tablespace} AS space, {segment} AS lot"
        if name == "oplog":
            local += f", {key_hash('key')} AS key_hash"
        db.execute(f"INSERT INTO state.{name} BY NAME SELECT {local}, {columns} {own}")
        head = f"{scope.number}, true, max(epoch), {int(rows['seq'][-1].as_py())}, max(time_ms)"
        sizes = f"SELECT epoch, time_ms, {HISTORY[name]} AS bytes {own}"
        db.execute(_SEGMENT.format(head=head, rows=sizes), [row_set.tablespace, segment])

    def end_load(self, name: str, mark: Watermark) -> None:
        """Complete a snapshot by storing its watermark. Raises duckdb.Error."""

        def work(db: DuckDBPyConnection) -> LayoutChange:
            # If log time was set back, older history has future times and would be kept too long.
            update = "UPDATE state.lots SET time_ms = $1 WHERE owner = $2 AND time_ms > $1"
            db.execute(update, [mark.time_ms, self._file.scopes[name].number])
            return LayoutChange(self._file.layout, {name: mark})

        self._file.change(work)

    def close(self) -> None:
        for name in self._sources:
            self._cursor.unregister(name)
        self._cursor.close()


def has_format_3(effect: Flush | Load) -> bool:
    """Return whether a write needs the columns of format 3. It may arrive before the map that says so."""
    if isinstance(effect, Load):
        return bool(effect.chunk) and "head_sum" in columns_of(effect.chunk)
    has_times = any(logged.has_times for logged in effect.batches)
    return has_times or any("time_ms" in imports.decode_chunk(own.chunk).column_names for own in effect.imports)


def _insert(row_set: RowSet, table: str, rows: str) -> str:
    target = row_set.table if table == "kv" else "state.oplog"
    return f"INSERT INTO {target} BY NAME {to_store(table, rows, row_set.has_checksums)}"


def _is_own(row_set: RowSet) -> str:
    """Return the condition for these rows, in a form that DuckDB does not push down to Arrow."""
    return "true" if row_set.is_alone else f"{index_among(row_set.reach)} % 2 = 1"


def _plus(mark: Watermark, keys: int, data_bytes: int) -> Watermark:
    return replace(mark, keys=mark.keys + keys, data_bytes=mark.data_bytes + data_bytes)


# ---- from batches to Arrow tables ----


def _tables_of(flush: Flush) -> dict[str, Any]:
    """Build the tables that the statements of a flush read, by name."""
    done, records = flush.batches, flush.records
    undone = {(logged.epoch, logged.first): logged for logged in flush.rolled_back}.values()
    newest = [*map(itemgetter(RECORD_SEQ), filter(None, records.values()))]
    operations, extended = _operations(done), logged_refreshes(done)
    # Only a key that the flush replaces or deletes can have a row already.
    replaced = pc.unique(operations["key"].filter(pc.not_equal(operations["outcome"], b.CREATED)))
    return {
        "newest": _table(_NEWEST, [newest]),
        "replaced": _table(_REPLACED, [replaced]),
        "extended": _table(_EXTENDED, [[*extended], [*extended.values()]]),
        "operations": operations,
        "requests": _requests(done),
        "txns": _txns(done),
        "rolled_back": _operations(undone),
        "traces": _traces([*done, *undone]),
        "imported": imported_rows(flush.imports),
    }


def _pieces(
    batches: Iterable[LoggedBatch], count_rows: Callable[[LoggedBatch], int], rows_max: int = PIECE_ROWS
) -> Iterator[list[LoggedBatch]]:
    """Yield the batches that have rows, in lists of about `rows_max` rows. A pause follows each full list."""
    piece, rows = list[LoggedBatch](), 0
    for logged in batches:
        if count := count_rows(logged):
            piece.append(logged)
            rows += count
        if rows >= rows_max:
            yield piece
            piece, rows = [], 0
            time.sleep(PIECE_PAUSE_S)
    if piece:
        yield piece


def _operations(batches: Iterable[LoggedBatch]) -> Any:
    """Build the table of applied operations."""
    pieces = _pieces(batches, lambda logged: applied_count(logged.outcomes))
    return pa.concat_tables([*map(_operations_piece, pieces)] or [_NO_OPERATIONS])


def _operations_piece(batches: list[LoggedBatch]) -> Any:
    """Build a piece of that table. A fully applied batch costs no Python work per row."""
    keys, values, kinds, outcomes = list[bytes](), list[bytes | None](), bytearray(), bytearray()
    clients, client_ends, numbers, sums = list[str | None](), list[int](), list[int | None](), list[int]()
    expires_at: list[int | None] = []  # ends with the last batch that has a TTL
    runs = []  # for each batch: its end, then its values for the columns of `_RUNS`
    for logged in batches:
        batch, applied = logged.batch, logged.outcomes
        if applied_count(applied) < len(applied):
            taken = [i for i, outcome in enumerate(applied) if outcome in b.APPLIED]
            batch, applied = batch.select(taken), bytes([applied[i] for i in taken])
        begin, count = len(keys), len(applied)
        keys += batch.keys
        values += batch.values or [None] * count
        whole: Any = batch.values if batch.values and None not in batch.values else [v or b"" for v in values[begin:]]
        sums += map(crc32, whole, range(logged.first, logged.first + count))
        kinds += batch.kinds
        outcomes += applied
        if batch.ttls_ms:
            expires_at += [None] * (begin - len(expires_at)) + b.expiries_ms(batch, logged.time_ms)
        client, own_numbers, head = batch.client, batch.numbers, logged.batch.kinds[0]
        if head == b.TXN_STEP:  # prepared writes are recorded under the request_id of their transaction
            client, number = step_of(logged.batch, 0).txn
            own_numbers = [number] * count
        clients += map(b.shown_client, batch.clients or [client])
        client_ends += range(begin + 1, begin + count + 1) if batch.clients else [begin + count]
        numbers += own_numbers or [None] * count
        is_txn = head in (b.DECIDE, b.TXN_STEP)
        runs.append((begin + count, begin, logged.epoch, logged.first, logged.time_ms, logged.has_times, is_txn))

    count, (ends, *columns) = len(keys), zip(*runs, strict=True)
    *heads, are_txns = [_runs(ends, column, type) for column, type in zip(columns, _RUNS, strict=True)]
    client_runs = _runs(client_ends, clients, pa.string())
    expiries = expires_at + [None] * (count - len(expires_at)) if expires_at else pa.nulls(count, pa.int64())
    places = _ROW_INDEXES.slice(0, count) if count <= len(_ROW_INDEXES) else range(count)
    own = [_codes(kinds), keys, values, sums, expiries, client_runs, numbers, are_txns, _codes(outcomes)]
    return _table(_OPERATIONS, [places, *heads, *own])


def _txns(batches: Iterable[LoggedBatch]) -> Any:
    """Build the table of decided transactions."""
    decisions = [logged for logged in batches if logged.batch.kinds[0] == b.DECIDE and logged.batch.numbers]
    pieces = _pieces(decisions, lambda logged: logged.batch.kinds.count(b.DECIDE), PIECE_TXNS)
    tables = [_rows(_TXNS, [row for logged in piece for row in _decisions(logged)]) for piece in pieces]
    return pa.concat_tables(tables or [_TXNS.empty_table()])


def _decisions(logged: LoggedBatch) -> Iterator[tuple[object, ...]]:
    """Yield a row of `txns` for each transaction of a batch that starts with DECIDE.

    A transaction without writes shares the seq of a neighbour, so `place` stores its index in the batch. `key` is
    the token of the deciding key. `participants` come from the step; without a step, the view derives them from `key`
    and `tokens`. `refused` is a user's key, not a token.
    """
    batch, outcomes, seq = logged.batch, logged.outcomes, logged.first
    applied = [0, *accumulate(outcomes.translate(_APPLIED))]
    client, last = b.shown_client(batch.client), seq + seqs_taken(outcomes) - 1
    traces = {i: context for first, end, context in batch.traces for i in range(first, end)}
    begins = [i for i, kind in enumerate(batch.kinds) if kind == b.DECIDE]
    for begin, end in pairwise([*begins, len(batch)]):
        if outcomes[begin] != b.REPEATED:
            step, is_committed = _step_at(batch, begin + 1), outcomes[begin] == b.MISSING
            yield (
                logged.epoch,
                min(seq + applied[begin], last),
                begin,
                logged.time_ms,
                client,
                batch.numbers[begin],
                is_committed,
                batch.keys[begin],
                [] if step.shards else _sample(batch.keys[begin + 1 : end]),
                ",".join(step.shards) or None,
                step.took_ms,
                None if is_committed else _refused_key(logged, begin, end, step),
                split_context(traces[begin])[0] if begin in traces else None,
            )


def _step_at(batch: b.Batch, i: int) -> Step:
    """Return the step at index `i`, or an empty step if the transaction stays within one group."""
    if i < len(batch.kinds) and batch.kinds[i] in (b.ABORT, b.TXN_STEP):
        try:
            return step_of(batch, i)
        except MalformedRequest:
            pass  # any client may send an ABORT
    return _NO_STEP


def _sample(tokens: list[bytes]) -> list[bytes]:
    """Return at most TOKENS_MAX tokens, evenly spaced from the lowest to the highest."""
    if len(tokens) <= TOKENS_MAX:
        return tokens
    tokens = sorted(tokens)
    return [tokens[i * (len(tokens) - 1) // (TOKENS_MAX - 1)] for i in range(TOKENS_MAX)]


def _refused_key(logged: LoggedBatch, begin: int, end: int, step: Step) -> bytes | None:
    """Return the key that caused the transaction in [begin, end) to abort."""
    token, at = step.refused, logged.outcomes.find(b.REFUSED, begin, end)
    if at >= 0 and b.ABORT not in logged.batch.kinds[begin:end]:
        token = logged.batch.keys[at]
    return key_in(token) if len(token) > PREFIX_BYTES else None


def _traces(batches: Iterable[LoggedBatch]) -> Any:
    """Build the table of applied operations that belong to sampled requests."""
    rows: list[tuple[int, int, int, bytes, str]] = []
    for logged in batches:
        if logged.batch.traces:
            applied = [i for i, outcome in enumerate(logged.outcomes) if outcome in b.APPLIED]
            for first, end, context in b.select_traces(logged.batch.traces, applied):
                keys, trace_id = logged.batch.keys, split_context(context)[0]
                rows += [
                    (logged.epoch, logged.first + i, logged.time_ms, keys[applied[i]], trace_id)
                    for i in range(first, end)
                ]
    return _rows(_TRACES, rows)


def _requests(batches: Sequence[LoggedBatch]) -> Any:
    """Build the table that gives a repeated request its first result (R6). A batch of one client is one row."""
    rows = []
    for logged in batches:
        batch, numbers = logged.batch, logged.batch.numbers
        if batch.client and numbers:
            indexes = encode_cbor([*batch.indexes]) if batch.indexes else None
            returned = returned_values(logged)
            rows.append(
                (
                    batch.client,
                    numbers[0],
                    numbers[-1],
                    _pack_numbers(numbers),
                    indexes,
                    logged.outcomes,
                    logged.digests,
                    logged.epoch,
                    logged.first,
                    logged.time_ms,
                    encode_returned(returned, logged.has_times, INLINE_BYTES_MAX) if returned else None,
                )
            )
    gathered = _pieces(batches, lambda logged: len(logged.batch.clients))
    return pa.concat_tables([_rows(_REQUESTS, rows), *map(_single_requests, gathered)])


def _single_requests(batches: list[LoggedBatch]) -> Any:
    """Build a piece of that table for batches with a column of clients, with one row per evaluated operation.

    Its `first_seq` is its own seq, or that of a neighbour if it changed nothing.
    """
    clients: list[str] = []
    numbers: list[int] = []
    epochs: list[int] = []
    seqs: list[int] = []
    times_ms: list[int] = []
    told: list[bytes | None] = []
    for logged in batches:
        count, end = len(logged.outcomes), logged.first + seqs_taken(logged.outcomes)
        clients += logged.batch.clients
        numbers += logged.batch.numbers
        epochs += [logged.epoch] * count
        times_ms += [logged.time_ms] * count
        if end - logged.first == count:
            seqs += range(logged.first, end)
        else:
            firsts = accumulate(logged.outcomes[:-1].translate(_APPLIED), initial=logged.first)
            seqs += [min(seq, end - 1) for seq in firsts]
        told += [None] * count
        for i, value in returned_values(logged).items():
            told[i - count] = encode_returned({0: value}, logged.has_times, INLINE_BYTES_MAX)
    outcomes = b"".join([logged.outcomes for logged in batches])
    digests = b"".join([logged.digests for logged in batches])
    number, nulls = _array(numbers, pa.uint64()), pa.nulls(len(numbers), pa.binary())
    results = _cut(outcomes, 1), _cut(digests, b.DIGEST_BYTES)
    rows = _table(_REQUESTS, [clients, number, number, nulls, nulls, *results, epochs, seqs, times_ms, told])
    return rows.filter([outcome != b.REPEATED for outcome in outcomes]) if b.REPEATED in outcomes else rows


def _cut(data: bytes, width: int) -> Any:
    """Return an array of the consecutive pieces of `data`."""
    return pa.Array.from_buffers(pa.binary(width), len(data) // width, [None, pa.py_buffer(data)]).cast(pa.binary())


def _pack_numbers(numbers: Sequence[int]) -> bytes:
    """Encode request numbers as CBOR. A range needs only its first number, since the outcomes give the count."""
    if isinstance(numbers, range) and numbers.step == 1:
        return encode_cbor(numbers[0])
    return encode_cbor([*numbers])


def _codes(codes: bytearray) -> Any:
    return pa.Array.from_buffers(pa.uint8(), len(codes), [None, pa.py_buffer(bytes(codes))])


def _rows(schema: Any, rows: Sequence[tuple[object, ...]]) -> Any:
    return _table(schema, [*zip(*rows, strict=True)] if rows else [()] * len(schema))


def _table(schema: Any, columns: Sequence[Any]) -> Any:
    return pa.table([_array(column, type) for column, type in zip(columns, schema.types, strict=True)], schema=schema)


def _runs(ends: Sequence[int], values: Sequence[object], type: Any) -> Any:
    """Return an array in which each value is repeated up to its end."""
    # from_arrays validates its input and takes forty times as long.
    return pa.Array.from_buffers(_run(type), ends[-1], [None], 0, 0, [_array(ends, pa.int32()), _array(values, type)])


def _array(values: Any, type: Any) -> Any:
    if isinstance(values, pa.Array):
        return values
    if values and (code := _STRUCT_CODES.get(type)):  # several times as fast as Arrow, which inspects each object
        with suppress(struct.error):  # a value is None
            packed = struct.Struct(f"={len(values)}{code}").pack(*values)
            return pa.Array.from_buffers(type, len(values), [None, pa.py_buffer(packed)])
    return pa.array(values, type)
