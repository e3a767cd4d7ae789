"""The tables of `state.duckdb`, and the views that users query.

Columns that grow with what is written name their compression: DuckDB would try all that it knows on every one of them,
which takes longer than writing them does, and those for text many times as long.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.protocol.batch import CREATED, DELETED, KIND_NAMES, REPLACED
from bus_kv.protocol.ranges import HASH_BYTES, PREFIX_BYTES

if TYPE_CHECKING:
    from collections.abc import Mapping

ROLLED_BACK = 255
"""An outcome that stands in no log: a takeover has undone the operation."""
OUTCOME_NAMES = {
    CREATED: "created", REPLACED: "replaced", DELETED: "deleted", ROLLED_BACK: "rolled_back"
}  # fmt: skip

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
    key BLOB USING COMPRESSION UNCOMPRESSED,
    key_hash UINTEGER USING COMPRESSION UNCOMPRESSED,
    value BLOB USING COMPRESSION UNCOMPRESSED,
    client VARCHAR USING COMPRESSION DICT_FSST,
    number UBIGINT USING COMPRESSION BITPACKING,
    is_txn BOOLEAN USING COMPRESSION RLE,
    outcome UTINYINT USING COMPRESSION BITPACKING
);
CREATE TABLE state.lots (
    space INTEGER, lot BIGINT, owner BIGINT, is_loaded BOOLEAN, epoch BIGINT, seq BIGINT,
    time_ms BIGINT, written BIGINT, bytes BIGINT, share DOUBLE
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
"""
"""What is appended in bulk and read by scans has no index to pay for. For spaces and owners see state_layout.py.
Every column `key` has tokens. For `txns` see `decided_in`.

A *lot* is the history that one flush or chunk has added to a space. `lots` has its greatest version and time, how many
rows were `written` with how many bytes, and the `share` of them that has not been deleted as dead."""

OPERATION_BYTES = 64
"""What an operation takes in the oplog beside its key and value."""
HISTORY = {
    "oplog": f"{OPERATION_BYTES} + octet_length(key) + coalesce(octet_length(value), 0)",
    "traces": f"{OPERATION_BYTES} + octet_length(key)",
    "txns": f"{OPERATION_BYTES} + octet_length(key) * (1 + len(tokens))",
}
"""The tables whose rows follow their keys, and the bytes of a row."""

KV_COLUMNS = """
    key BLOB PRIMARY KEY USING COMPRESSION UNCOMPRESSED,
    value BLOB USING COMPRESSION UNCOMPRESSED,
    value_bytes INTEGER NOT NULL, epoch BIGINT, seq BIGINT, expires_at BIGINT
"""
"""Asking for the length of a value would read it; so there is a column for it."""


def _named(column: str, names: Mapping[int, str]) -> str:
    cases = " ".join(f"WHEN {code} THEN '{name}'" for code, name in names.items())
    return f"CASE {column} {cases} END"


USER_KEY = {"range": f"key[{PREFIX_BYTES + 1}:]", "hash": f"key[{PREFIX_BYTES + HASH_BYTES + 1}:]"}
"""The key in a token, by the policy of its keyspace."""
OP_NAME = _named("op", KIND_NAMES)
_KEY = {"key": ("BLOB", "{key}"), "key_text": ("VARCHAR", "TRY(decode({key}))")}
_KEY_AND_VALUE = {
    **_KEY,
    "value": ("BLOB", "value"), "value_text": ("VARCHAR", "TRY(decode(value))"),
}  # fmt: skip
_TRACE_ID = """
(SELECT max(trace_id) FROM state.traces AS told
WHERE (told.space, told.epoch, told.seq) = (oplog.space, oplog.epoch, oplog.seq))
"""
"""Few writes are traced: a column of the oplog would make every flush a twentieth dearer."""
_SHARD = {"keyspace": ("VARCHAR", "{keyspace}"), "shard": ("VARCHAR", "{shard}")}
_GROUP = {"group_id": ("VARCHAR", "{group}")}
_VERSION = {"epoch": ("BIGINT", "epoch"), "seq": ("BIGINT", "seq")}
_TIME = {"time": ("TIMESTAMP", "make_timestamp_ms(time_ms)")}
_REQUEST_ID = "client || ':' || number"
VIEWS = {
    "kv": {
        **_SHARD, **_KEY_AND_VALUE, **_VERSION, "expires_at": ("BIGINT", "expires_at"), **_GROUP,
    },
    "oplog": {
        **_SHARD, **_VERSION, **_TIME, "op": ("VARCHAR", OP_NAME), **_KEY_AND_VALUE,
        "client": ("VARCHAR", "client"), "request_id": ("VARCHAR", _REQUEST_ID),
        "txn_id": ("VARCHAR", f"CASE WHEN is_txn THEN {_REQUEST_ID} END"),
        "trace_id": ("VARCHAR", _TRACE_ID),
        "outcome": ("VARCHAR", _named("outcome", OUTCOME_NAMES)), **_GROUP,
    },
    "txns": {
        "txn_id": ("VARCHAR", _REQUEST_ID), **_SHARD, **_VERSION, **_TIME,
        "duration_ms": ("BIGINT", "took_ms"),
        "outcome": ("VARCHAR", "if(is_committed, 'committed', 'aborted')"),
        "participants": ("VARCHAR", "coalesce(participants, {shards})"), **_KEY,
        "trace_id": ("VARCHAR", "trace_id"), **_GROUP,
    },
    "locks": {
        "txn_id": ("VARCHAR", "txn_id"), **_SHARD, **_TIME, "op": ("VARCHAR", OP_NAME), **_KEY,
        "participants": ("VARCHAR", "participants"), **_GROUP,
    },
}  # fmt: skip
"""What users query. Each column has a type, and an expression over the rows of one group: in `kv_<n>`, `oplog`, `txns`,
and `HELD` of state_txns.py."""
COUNTED = {"row": ("BOOLEAN", "true")}
"""Another column, unseen by users: DuckDB reads the first one to count rows, and this takes a bit of each."""


def key_hash(key: str) -> str:
    """The expression for an oplog's key_hash, by which the operations of one key are found without reading all keys.

    It is DuckDB's own hash, which another version may compute otherwise: see `StateFile.is_hashed`.
    """
    return f"(hash({key}) & 4294967295)::UINTEGER"


SAMPLE_HASH = key_hash("'bus_kv'::BLOB")


def in_range(start: bytes, end: bytes | None, key: str = "key") -> tuple[list[str], list[Any]]:
    """Conditions for the keys of [start, end), and their parameters."""
    conditions = [f"{key} >= ?", f"{key} < ?"]
    return (conditions[:1], [start]) if end is None else (conditions, [start, end])
