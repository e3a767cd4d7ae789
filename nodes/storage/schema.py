"""The tables of `state.duckdb`, the views that users query, and the SQL expressions that statements share.

Large columns name their compression. Otherwise DuckDB tries every method, which takes longer than the write itself.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from duckdb import DuckDBPyConnection

from bus_kv.core.disk import Watermark
from bus_kv.protocol.batch import OUTCOME_NAMES, decode_batch, shown_client
from bus_kv.protocol.codec import EPOCH, SEQ
from bus_kv.protocol.operations import KIND_NAMES
from bus_kv.protocol.ranges import HASH_BYTES, PREFIX_BYTES, Ranges
from bus_kv.protocol.sql import DATA_VIEWS
from bus_kv.protocol.transactions import read_open_transactions

ROLLED_BACK = 255
"""Outcome of an operation that a failover has undone. It never appears in a log entry."""

SCHEMA = """
CREATE TABLE state.meta (name VARCHAR, value VARCHAR);
CREATE TABLE state.marks (name VARCHAR, mark BLOB);
CREATE TABLE state.layout (layout BLOB);
CREATE TABLE state.oplog (
    space INTEGER USING COMPRESSION RLE,
    lot BIGINT USING COMPRESSION RLE,
    epoch BIGINT USING COMPRESSION RLE,
    seq BIGINT USING COMPRESSION BITPACKING,
    time_ms BIGINT USING COMPRESSION RLE,
    op UTINYINT USING COMPRESSION BITPACKING,
    key BLOB USING COMPRESSION ZSTD,
    key_hash UINTEGER USING COMPRESSION UNCOMPRESSED,
    value BLOB USING COMPRESSION ZSTD,
    client VARCHAR USING COMPRESSION DICT_FSST,
    number UBIGINT USING COMPRESSION BITPACKING,
    is_txn BOOLEAN USING COMPRESSION RLE,
    expires_at BIGINT USING COMPRESSION BITPACKING,
    outcome UTINYINT USING COMPRESSION BITPACKING
);
CREATE TABLE state.lots (
    space INTEGER, lot BIGINT, owner BIGINT, is_loaded BOOLEAN, epoch BIGINT, seq BIGINT,
    time_ms BIGINT, written BIGINT, bytes BIGINT, share DOUBLE
);
CREATE TABLE state.forgotten (
    low BLOB, high BLOB, created BIGINT, epoch BIGINT, seq BIGINT, time_ms BIGINT
);
CREATE TABLE state.traces (
    space INTEGER, lot BIGINT, epoch BIGINT, seq BIGINT, time_ms BIGINT, key BLOB, trace_id VARCHAR
);
CREATE TABLE state.txns (
    space INTEGER USING COMPRESSION RLE, lot BIGINT USING COMPRESSION RLE,
    epoch BIGINT USING COMPRESSION RLE,
    seq BIGINT USING COMPRESSION BITPACKING, place INTEGER USING COMPRESSION BITPACKING,
    time_ms BIGINT USING COMPRESSION RLE, client VARCHAR USING COMPRESSION DICT_FSST,
    number UBIGINT USING COMPRESSION BITPACKING, is_committed BOOLEAN,
    key BLOB USING COMPRESSION UNCOMPRESSED, tokens BLOB[] USING COMPRESSION UNCOMPRESSED,
    participants VARCHAR, took_ms BIGINT, refused BLOB, trace_id VARCHAR
);
CREATE TABLE state.requests (
    owner BIGINT USING COMPRESSION RLE, client VARCHAR USING COMPRESSION DICT_FSST,
    first UBIGINT, last UBIGINT, numbers BLOB USING COMPRESSION UNCOMPRESSED,
    indexes BLOB USING COMPRESSION UNCOMPRESSED, outcomes BLOB USING COMPRESSION UNCOMPRESSED,
    digests BLOB USING COMPRESSION UNCOMPRESSED,
    epoch BIGINT, first_seq BIGINT, time_ms BIGINT, told BLOB USING COMPRESSION UNCOMPRESSED
);
CREATE TABLE state.clients (
    owner BIGINT, client VARCHAR, floor UBIGINT, time_ms BIGINT,
    PRIMARY KEY (owner, client)
);
CREATE TABLE state.large (name VARCHAR PRIMARY KEY, epoch BIGINT, seq BIGINT, number BIGINT, bytes INTEGER);
CREATE TABLE state.pieces (
    number BIGINT USING COMPRESSION RLE, place INTEGER USING COMPRESSION BITPACKING,
    piece BLOB USING COMPRESSION UNCOMPRESSED
);
CREATE TABLE state.key_lots (key_hash UINTEGER USING COMPRESSION BITPACKING, lot BIGINT USING COMPRESSION BITPACKING);
CREATE TABLE state.purges (space INTEGER, key BLOB, epoch BIGINT, seq BIGINT, is_in_pass BOOLEAN);
INSERT INTO state.meta VALUES ('listed_lot', '0');
"""
"""Tables that are appended in bulk and scanned have no index. Every `key` column holds tokens.
For tablespaces and owners see state/layout.py, and for `txns` see `_decisions` in state/flush.py. For the last four
tables see values.py, history.py and purges.py in state/. Format 3 adds columns: see state/checksums.py.

A *segment* (`lot` on disk) is the history that one flush or chunk added to a tablespace (`space`). `lots` stores its
highest version and time, the rows `written` and their bytes, and the `share` of them that is not deleted yet.
"""

LISTED_SEGMENT = "(SELECT value::BIGINT FROM state.meta WHERE name = 'listed_lot')"
"""The last segment that `key_lots` lists."""
REQUEST_KEY = ("epoch", "first_seq", "client", "first")
"""Identifies a row of `requests`. Operations in a column of clients share a seq if they changed nothing."""
OPERATION_BYTES = 64
"""Size of an oplog row without its key and value."""
HISTORY = {
    "oplog": f"{OPERATION_BYTES} + octet_length(key) + coalesce(octet_length(value), 0)",
    "traces": f"{OPERATION_BYTES} + octet_length(key)",
    "txns": f"{OPERATION_BYTES} + octet_length(key) * (1 + len(tokens))",
}
"""The history tables, each with an expression for the size of a row. Their rows change owner with their keys."""

KV_COLUMNS = """
    key BLOB PRIMARY KEY USING COMPRESSION UNCOMPRESSED,
    value BLOB USING COMPRESSION UNCOMPRESSED,
    value_bytes INTEGER NOT NULL, epoch BIGINT, seq BIGINT, expires_at BIGINT
"""
"""`value_bytes` exists because computing the length would read the value. Records are not compressed, because a
lookup would cost nine times as much."""


def _named(column: str, names: Mapping[int, str]) -> str:
    cases = " ".join(f"WHEN {code} THEN '{name}'" for code, name in names.items())
    return f"CASE {column} {cases} END"


USER_KEY = {"range": f"key[{PREFIX_BYTES + 1}:]", "hash": f"key[{PREFIX_BYTES + HASH_BYTES + 1}:]"}
"""Expression for the user's key within a token, by keyspace policy."""
OP_NAME = _named("op", KIND_NAMES)
TRACE_ID = """
(SELECT max(trace_id) FROM state.traces
WHERE (traces.space, traces.epoch, traces.seq) = (oplog.space, oplog.epoch, oplog.seq))
"""
"""Few writes are traced, and an oplog column would make every flush 5 % slower."""
REQUEST_ID = "client || ':' || number"
TXN_ID = f"CASE WHEN is_txn THEN {REQUEST_ID} END"
_EXPRESSIONS = {
    "keyspace": "{keyspace}",
    "shard": "{shard}",
    "group_id": "{group}",
    "key": "{key}",
    "key_text": "TRY(decode({key}))",
    "value_text": "TRY(decode(value))",
    "op": OP_NAME,
    "time": "make_timestamp_ms(time_ms)",
    "oplog.request_id": REQUEST_ID,
    "oplog.txn_id": TXN_ID,
    "oplog.trace_id": TRACE_ID,
    "oplog.outcome": _named("outcome", OUTCOME_NAMES | {ROLLED_BACK: "rolled_back"}),
    "txns.txn_id": REQUEST_ID,
    "txns.duration_ms": "took_ms",
    "txns.outcome": "if(is_committed, 'committed', 'aborted')",
    "txns.participants": "coalesce({participants}, {shards})",
    "locks.participants": "{participants}",
}
"""The columns of one view or of all views that are not stored under their own name."""
VIEWS = {
    view: {
        name: (type, _EXPRESSIONS.get(f"{view}.{name}") or _EXPRESSIONS.get(name, name))
        for name, type in columns.items()
    }
    for view, columns in DATA_VIEWS.items()
}
"""The views. Each column has a type and an expression over one group's rows in `kv_<n>`, `oplog`, `txns` or LOCKS."""
COUNTED = {"row": ("BOOLEAN", "true")}
"""A hidden first column. DuckDB reads the first column to count rows, and this one takes one bit per row."""


LOCKS = """
(SELECT unnest(?::BLOB[]) AS key, unnest(?::UTINYINT[]) AS op, unnest(?::VARCHAR[]) AS txn_id,
    unnest(?::BIGINT[]) AS time_ms, unnest(?::VARCHAR[]) AS participants)
"""
"""The relation under the view `locks`. `locks_in` returns its parameters."""


# ---- expressions ----

COMPARED_BOUNDS_MAX = 64
"""Up to this many bounds, the search is unrolled into comparisons. These are faster, but each takes memory."""
SIZES = f"count(*), coalesce(sum(octet_length(key) - {PREFIX_BYTES} + value_bytes), 0)::BIGINT"
"""SQL aggregates for `Watermark.keys` and `Watermark.data_bytes`."""


def key_hash(key: str) -> str:
    """Return the expression for `oplog.key_hash`, which finds a key's operations without reading all keys.

    DuckDB's hash function may change between versions: see `StateFile.is_hashed`.
    """
    return f"(hash({key}) & 4294967295)::UINTEGER"


SAMPLE_HASH = key_hash("'bus_kv'::BLOB")


def quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def blob(value: bytes) -> str:
    return f"unhex('{value.hex()}')"


def index_among(bounds: Sequence[bytes]) -> str:
    """Return an expression that counts the ascending bounds at or below a row's token.

    There may be thousands of bounds, so this is a binary search. They are written as hex literals, because DuckDB
    parses one long text much faster than it binds many parameters.
    """

    def compared(low: int, high: int) -> str:
        if low == high:
            return str(low)
        at = (low + high) // 2
        below, above = compared(low, at), compared(at + 1, high)
        return f"CASE WHEN key < {blob(bounds[at])} THEN {below} ELSE {above} END"

    if len(bounds) <= COMPARED_BOUNDS_MAX:
        return compared(0, len(bounds))
    return f"{indexes_among(bounds, '[key]')}[1]"


def indexes_among(bounds: Sequence[bytes], tokens: str) -> str:
    """Return an expression that applies `index_among` to each token of an SQL list."""
    steps = [1 << bit for bit in reversed(range(len(bounds).bit_length()))]
    further = "CASE WHEN bounds[passed + step] <= token THEN passed + step ELSE passed END"
    place = f"list_reduce({steps}, lambda passed, step: {further}, 0)"
    indexes = f"list_transform({tokens}, lambda token: {place})"
    # Pass the bounds as an argument. Inside the lambda, DuckDB would rebuild the list for every row.
    return f"list_transform([{_blobs(bounds)}], lambda bounds: {indexes})[1]"


def key_among(tokens: Sequence[bytes]) -> str:
    """Return the condition that a row has one of these tokens. DuckDB uses its index for up to 2,048 of them."""
    return f"key IN {_blobs(tokens)}"


def _blobs(values: Sequence[bytes]) -> str:
    return f"list_transform(string_split('{','.join(map(bytes.hex, values))}', ','), lambda digits: unhex(digits))"


def within(ranges: Ranges) -> str:
    """Return the condition that a row's token is in these ranges. The outer bounds let DuckDB skip row groups."""
    if not ranges:
        return "false"
    outer = f"key >= {blob(ranges[0])} AND key < {blob(ranges[-1])}"
    return f"({outer} AND {index_among(ranges[1:-1])} % 2 = 0)"


def up_to(last: tuple[int, int], seq: str = "seq") -> str:
    """Return the condition that a row's version is at most `last`."""
    return f"(epoch < {last[EPOCH]} OR epoch = {last[EPOCH]} AND {seq} <= {last[SEQ]})"


def between(first: tuple[int, int], last: tuple[int, int], seq: str = "seq") -> str:
    """Return the condition for versions in [first, last], in a form that lets DuckDB skip row groups."""
    epochs = f"epoch BETWEEN {first[EPOCH]} AND {last[EPOCH]}"
    if first[EPOCH] == last[EPOCH]:
        return f"{epochs} AND {seq} BETWEEN {first[SEQ]} AND {last[SEQ]}"
    return f"{epochs} AND (epoch > {first[EPOCH]} OR {seq} >= {first[SEQ]}) AND {up_to(last, seq)}"


def locks_in(body: bytes) -> list[list[Any]]:
    """Decode `Watermark.held` into the columns of LOCKS, with one row per operation that awaits a decision."""
    rows = []
    for step, encoded, time_ms in read_open_transactions(body).intents:
        batch, (client, number) = decode_batch(encoded), step.txn
        txn = (f"{shown_client(client)}:{number}", time_ms, ",".join(step.shards))
        rows += [(key, kind, *txn) for key, kind in zip(batch.keys, batch.kinds, strict=True)]
    return [[*column] for column in zip(*rows, strict=True)] or [[]] * 5


def unexpired(mark: Watermark) -> tuple[str, list[Any]]:
    """Return the condition for records that have not expired at the watermark, and its parameters. Locked keys never
    expire."""
    expired = [f"expires_at <= {mark.time_ms}"]
    expired += [
        f"(epoch < {epoch} AND expires_at <= {time_ms} AND {within(ranges)})"
        for epoch, time_ms, ranges in mark.set_back
    ]
    live, locked = f"({' OR '.join(expired)}) IS NOT TRUE", locks_in(mark.held)[0]
    if not locked:
        return live, []
    return f"({live} OR key IN (SELECT unnest(?::BLOB[])))", [locked]


# ---- DuckDB ----


def scalar(db: DuckDBPyConnection, statement: str, parameters: Sequence[Any] = ()) -> Any:
    """Execute a statement and return its single value. For a write, that is the number of changed rows."""
    return db.execute(statement, parameters).fetchall()[0][0]
