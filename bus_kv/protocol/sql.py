"""The views and parameters of SQL queries, and the description of a scan (nodes/sql/DESIGN.md)."""

from __future__ import annotations

from base64 import b64decode
from contextlib import suppress
from itertools import pairwise
from typing import Annotated, Any, Literal, TypeAlias, TypedDict

from msgspec import Meta

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.codec import Id, Text
from bus_kv.protocol.ranges import PREFIX_BYTES

_SHARD = {"keyspace": "VARCHAR", "shard": "VARCHAR"}
_KEY = {"key": "BLOB", "key_text": "VARCHAR"}
_VALUE = {"value": "BLOB", "value_text": "VARCHAR"}
_VERSION = {"epoch": "BIGINT", "seq": "BIGINT"}
DATA_VIEWS = {
    "kv": {**_SHARD, **_KEY, **_VALUE, **_VERSION, "expires_at": "BIGINT", "group_id": "VARCHAR", "time": "TIMESTAMP"},
    "oplog": {
        **_SHARD,
        **_VERSION,
        "time": "TIMESTAMP",
        "op": "VARCHAR",
        **_KEY,
        **_VALUE,
        "client": "VARCHAR",
        "request_id": "VARCHAR",
        "txn_id": "VARCHAR",
        "trace_id": "VARCHAR",
        "outcome": "VARCHAR",
        "group_id": "VARCHAR",
        "expires_at": "BIGINT",
    },
    "txns": {
        "txn_id": "VARCHAR",
        **_SHARD,
        **_VERSION,
        "time": "TIMESTAMP",
        "duration_ms": "BIGINT",
        "outcome": "VARCHAR",
        "participants": "VARCHAR",
        **_KEY,
        "trace_id": "VARCHAR",
        "group_id": "VARCHAR",
    },
    "locks": {
        "txn_id": "VARCHAR",
        **_SHARD,
        "time": "TIMESTAMP",
        "op": "VARCHAR",
        **_KEY,
        "participants": "VARCHAR",
        "group_id": "VARCHAR",
    },
}
"""The views of the data, with the type of each column. nodes/storage computes their rows."""
FORMAT_3_COLUMNS = {"kv": "time", "oplog": "expires_at"}
"""The views lack these until `bus-kv upgrade finish`, because a node of release 0.3.0 would refuse the scan."""
CLUSTER_VIEWS = {
    "shards": {
        "keyspace": "VARCHAR",
        "shard": "VARCHAR",
        "start_key": "BLOB",
        "end_key": "BLOB",
        "state": "VARCHAR",
        "epoch": "BIGINT",
        "primary_node": "VARCHAR",
        "members": "VARCHAR[]",
        "keys": "BIGINT",
        "bytes": "BIGINT",
        "load": "DOUBLE",
        "group_id": "VARCHAR",
    },
    "nodes": {
        "node": "VARCHAR",
        "state": "VARCHAR",
        "zone": "VARCHAR",
        "weight": "BIGINT",
        "version": "VARCHAR",
        "replicas": "BIGINT",
        "primaries": "BIGINT",
        "trouble": "VARCHAR",
    },
    "failovers": {
        "time": "TIMESTAMP",
        "state": "VARCHAR",
        "cause": "VARCHAR",
        "old_primary": "VARCHAR",
        "new_primary": "VARCHAR",
        "ended_epoch": "BIGINT",
        "epoch": "BIGINT",
        "duration_ms": "BIGINT",
        "group_id": "VARCHAR",
    },
}
"""The views that describe the cluster, with the type of each column."""
SANDBOX = {
    "autoload_known_extensions": False,
    "autoinstall_known_extensions": False,
    "allow_community_extensions": False,
    "python_enable_replacements": False,
}
"""Settings that keep a DuckDB instance from loading extensions and from reading Python variables."""

Scalar: TypeAlias = bool | int | float | str | bytes | None
Parameter: TypeAlias = Scalar | list[Scalar]
Parameters: TypeAlias = list[Parameter] | dict[str, Parameter]
"""The values of a query's `?` or `$1` in order, or of its `$name` by name."""

SCANS_MAX = 16
"""Unfinished scans that a query keeps. A query reads one view at a time, but abandons a scan at a LIMIT."""

Condition: TypeAlias = tuple[Text, Literal["==", "!=", "<", "<=", ">", ">="], Any]
"""A column, a comparison and a constant. The state checks that the constant has the type of the column."""
_Token: TypeAlias = Annotated[bytes, Meta(min_length=PREFIX_BYTES)]


class Scan(TypedDict):
    """One pass over a view on one node."""

    view: Text
    columns: list[Text]
    conditions: list[Condition]
    """Rows that fail a condition may be omitted."""
    shards: dict[Id, list[tuple[_Token, _Token, Id, Id]]]
    """Group -> its `ShardBounds` to read, in ascending order."""
    visible: list[Id] | None
    """For a query in one keyspace: all shards of that keyspace. Rows name no other shard, and no foreign key."""


def parse_parameters(given: object) -> Parameters:
    """Parse the field `parameters` of a request. Raises MalformedRequest."""
    if type(given) is list:
        return [_parameter(value, str(number)) for number, value in enumerate(given, 1)]
    if type(given) is dict and all(type(name) is str for name in given):
        return {name: _parameter(value, name) for name, value in given.items()}
    raise MalformedRequest("parameters of sql must be a list, or a map of names")


def _parameter(value: object, name: str) -> Parameter:
    return [_scalar(item, name) for item in value] if type(value) is list else _scalar(value, name)


def _scalar(value: object, name: str) -> Scalar:
    match value:
        case bool() | float() | str() | bytes() | None:
            return value
        case int() if -(2**63) <= value < 2**64:
            return value
        case {"b64": str(text), **others} if not others:  # as in the rows of a JSON reply
            with suppress(ValueError):
                return b64decode(text, validate=True)
    kinds = 'text, bytes ({"b64": …} in JSON), a number of up to 64 bits, true, false, null, or a list of these'
    raise MalformedRequest(f"parameter ${name[:64]} of sql must be {kinds}")


def check_bounds(scan: Scan) -> None:
    """Raise MalformedRequest unless the shards of each group are ascending and disjoint."""
    for shards in scan["shards"].values():
        is_ordered = all(left[1] <= right[0] for left, right in pairwise(shards))
        if not is_ordered or any(start >= end for start, end, _, _ in shards):
            raise MalformedRequest("the shards of a scan must be ascending and disjoint")
