"""What the present tree writes for fixed input, and the shapes that it accepts: see test_golden.py."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import duckdb
import msgspec.inspect as shape

from bus_kv.protocol import batch as b
from bus_kv.protocol import transactions as t
from bus_kv.protocol.batch import INCR, TOUCH
from bus_kv.protocol.codec import decode_cbor, encode_cbor, encode_json, shaped, unshaped
from bus_kv.protocol.entry import DISCARDED, OPENING, RANGES, LogEntry, LogRecord, decode_entry
from bus_kv.protocol.keys import KeySet
from bus_kv.protocol.logged import LoggedBatch, logged_in, write_record
from bus_kv.protocol.messages import heartbeat, inbox
from bus_kv.protocol.messages.base import NodeRequest, checked_group, replies_to
from bus_kv.protocol.messages.delta import MapDelta, apply_delta, decode_delta
from bus_kv.protocol.messages.events import OperationEvent, SuspectEvent
from bus_kv.protocol.messages.heartbeat import CoordinatorBeat, Heartbeat, ReplicaReport
from bus_kv.protocol.messages.relay import Envelope
from bus_kv.protocol.messages.replication import NOTICES, AppendEntries
from bus_kv.protocol.operations import KIND_NAMES
from bus_kv.protocol.public_map import PublicMap
from bus_kv.protocol.ranges import NO_TOKENS, Handoff, Ranges, RangesChange, checked_change, token_range
from bus_kv.protocol.requests import DataRequest
from bus_kv.protocol.settings import Settings
from bus_kv.protocol.shard_map import (
    Configuration,
    DeletedRange,
    Group,
    GroupState,
    Keyspace,
    Member,
    Node,
    NodeState,
    Shard,
    ShardMap,
    ShardState,
    Staging,
    delta,
    from_document,
    from_public,
    group_to_document,
    to_document,
)
from bus_kv.protocol.watch import Cursor, Subrange
from nodes.storage.log import LOG_NAME, NodeLog
from nodes.storage.state.file import STATE_NAME, StateFile
from nodes.storage.state.layout import Layout, decode_layout

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path


class Sample(NamedTuple):
    written: bytes
    read: Callable[[bytes], object]
    value: object
    """What `read` returns for the bytes of this format, whichever release has written them."""
    named: Callable[[bytes], Any] | None = None
    """Decodes bytes that have named fields, to which a later release may add. Other bytes must stay the same."""


TIME_MS = 1_700_000_000_000
TRACE = f"00-{'a' * 32}-{'b' * 16}-01"
N1, N2, N3 = (Member(f"n{i}", f"disk{i}") for i in (1, 2, 3))
GROUP = Group(
    "g1",
    7,
    "nonce7",
    (N1, N2),
    "n1",
    GroupState.RECOVERING,
    Configuration(5, "nonce5", (N1, N2), "n2"),
    ((6, "nonce6"),),
    (N3,),
    ("n2", "n3"),
    2,
    3,
    "map",
    4,
    ("g2", "g3"),
)
RANGE, HASH = Keyspace(identity=11), Keyspace("hash", 5, "all", 2, True, 12)
OWNED = Ranges(token_range(RANGE.prefix, b"a", b"m"))
STEP = t.Step(
    t.PREPARE,
    ("client", 9),
    "n1-attempt",
    ("default", b"a"),
    [("g1", 2), ("g2", 3)],
    True,
    ["s1"],
    4,
    b"refused",
    TRACE,
    2,
    8,
)


def samples(format: int) -> dict[str, Sample]:
    """Return a sample of everything that is stored or sent in this format. Add what a new format adds."""
    return {**_entries(format), **_positional(format), **_maps(format), **_heartbeats()}


# ---- the log ----


def _entries(format: int) -> dict[str, Sample]:
    done, new, gone = b.ABSENT, b.CREATED, b.DELETED
    decided = STEP._replace(kind=t.COMMITTED).encode()
    writes = {
        "put and delete": _write([(b.PUT, b"v", new), (b.PUT, b"w", b.REPLACED), (b.DELETE, None, gone)]),
        "options": _write(
            [(b.PUT, b"v", b.REFUSED), (b.PUT, b"\xff", b.REPEATED)],
            conditions={0: (5, 6), 1: None},
            ttls_ms={1: 1000},
            indexes=[0, 1],
            consistency="all",
            traces=[(0, 2, TRACE)],
        ),
        "commands": _write([(INCR, b"42", new), (TOUCH, b"v", b.REPLACED)], ttls_ms={1: 5}),
        "absolute expiry": _write([(b.PUT, b"v", new)], ttls_ms={0: -1_800_000_000_000}),
        "expiry": _write([(b.EXPIRE, None, gone)], client="", numbers=()),
        "delete_prefix": _write([(b.DELETE_PREFIX, None, done), (b.DELETE, None, gone), (b.DELETE_PREFIX, None, done)]),
        "transaction": _write(
            [(b.DECIDE, b"print", b.UNDONE), (b.CHECK, None, b.REFUSED)], conditions={1: (5, 6)}, atomic=True
        ),
        "hold": _write([(b.TXN_STEP, STEP.encode(), done), (b.PUT, b"v", done)], atomic=True),
        "decision": _write([(b.DECIDE, b"print", done), (b.TXN_STEP, decided, done)], atomic=True),
        "abort": _write([(b.ABORT, None, b.REFUSED)]),
        "refresh": _write([(b.REFRESH, None, b.REFRESHED)], conditions={0: (5, 6)}, ttls_ms={0: 1000}),
        "purge": _write([(b.PURGE, None, gone), (b.PURGE, None, b.PURGED_ABSENT)]),
    }
    if format >= t.ABORT_CAUSES_FORMAT:
        for cause, outcome in ((t.ABORTED_BY_CONFLICT, b.CONFLICTED), (t.ABORTED_BY_QUOTA, b.OVER_QUOTA)):
            step = STEP._replace(kind=cause).encode()
            writes[f"abort by {cause}"] = _write([(b.DECIDE, None, outcome), (b.ABORT, step, outcome)], atomic=True)
    if format >= 3:
        grown = STEP._replace(kind=t.COMMITTED).encode({b"prefix": -7})
        writes["decision with growth"] = _write([(b.DECIDE, b"print", done), (b.TXN_STEP, grown, done)], atomic=True)
        writes["previous value"] = _write([(b.DELETE, None, gone)], has_times=True, previous={0: b"old"})
        writes["incr out of bounds"] = _write([(INCR, b"1,,5,", b.OUT_OF_BOUNDS)], has_times=True)
        writes["write times"] = _write([(b.PUT, b"v", new)], has_times=True)
        writes["write times and a trace"] = _write([(b.PUT, b"v", new)], has_times=True, traces=[(0, 1, TRACE)])
    result = {
        f"entry: {name}": Sample(_entry(record), _read_writes, [_content(record.decoded)])
        for name, record in writes.items()
    }
    change = RangesChange(9, OWNED, NO_TOKENS, Handoff(8, "g1", "g2", OWNED, 7))
    lost = [_entry(writes["abort"])]
    return result | {
        "entry: opening": Sample(
            _entry(LogRecord(OPENING, group_to_document(GROUP))),
            lambda body: checked_group(_header(body)),
            GROUP,
            decode_cbor,
        ),
        "entry: ranges": Sample(_entry(LogRecord(RANGES, change)), lambda body: checked_change(_header(body)), change),
        "entry: discarded": Sample(_entry(LogRecord(DISCARDED, lost)), _header, lost),
    }


def _write(operations: list[tuple[int, bytes | None, int]], has_times: bool = False, **fields: Any) -> LogRecord:
    """Return the record of these operations: (kind, value, outcome)."""
    kinds, values, outcomes = zip(*operations, strict=True)
    keys = [RANGE.token_of(b"key%d" % i) for i in range(len(kinds))]
    identity = {"client": "client", "numbers": range(9, 9 + len(kinds))}
    batch = b.Batch(bytes(kinds), keys, [*values], **{**identity, **fields})
    trace = TRACE if batch.traces else ""
    logged = LoggedBatch(batch, bytes(outcomes), b.digests(batch), 7, 11, TIME_MS, -3, trace, has_times)
    return write_record(logged, batch.encode())


def _entry(record: LogRecord) -> bytes:
    return LogEntry("g1", 7, 11, 10 + record.seqs, (5, 10), TIME_MS, [record]).encode()


def _header(body: bytes) -> Any:
    return decode_entry(body).records[0].header


def _read_writes(body: bytes) -> list[LoggedBatch]:
    return [*map(_content, logged_in(decode_entry(body)))]


def _content(logged: LoggedBatch) -> LoggedBatch:
    return replace(logged, batch=replace(logged.batch, numbers=[*logged.batch.numbers]))


# ---- other bytes whose fields have positions ----


def _positional(format: int) -> dict[str, Sample]:
    batch = b.Batch(bytes([b.PUT]), [b"a"], [b"v"])
    held = t.OpenTransactions([t.Intent(STEP, batch.encode(), TIME_MS)], [STEP._replace(kind=t.COMMITTED)])
    (start, end), middle = token_range(RANGE.prefix), RANGE.token_of(b"m")
    cursor = Cursor(1, 11, [Subrange(start, middle, (7, 11, 9)), Subrange(middle, end, None)], 1)
    layout = Layout().cleared("g1").gained("g1", 1, OWNED)
    reply = b.BatchReply(
        bytes([b.FOUND, b.MISSING, b.UNANSWERED]),
        [7, 0, 0],
        [11, 0, 0],
        [b"v", None, None],
        {0: TIME_MS},
        {1: {"code": "CONFLICT"}},
        (7, 11, 3),
        b.packed_times([TIME_MS - 1, None] if format >= 3 else []),
    )
    fixed = {
        "token: range": RANGE.token_of(b"apple"),
        "token: hash": HASH.token_of(b"apple"),
        "fingerprint": t.fingerprint(DataRequest("txn", "default", None, None, batch)),
        "probe": heartbeat.PROBE,
        "heartbeat request": heartbeat.HEARTBEAT_REQUEST,
    }
    return {name: Sample(body, bytes, body) for name, body in fixed.items()} | {
        "held": Sample(held.encode(), t.read_open_transactions, held),
        "cursor": Sample(cursor.encode().encode(), lambda text: Cursor.decode(text.decode()), cursor),
        "layout": Sample(layout.encode(), decode_layout, layout),
        "batch reply": Sample(
            encode_cbor(reply.to_wire()), lambda body: b.decode_batch_reply(decode_cbor(body), 3), reply, decode_cbor
        ),
    }


# ---- the map and the heartbeats ----


def a_full_map(format: int) -> ShardMap:
    """Return a map in which every field of this format has a value."""
    shards = [
        Shard("s1", "default", b"", b"\xff", "g1", ShardState.MOVING, 8, "g2", 6, "g2", True),
        Shard("s2", "users", b"", None, "g2"),
    ]
    node = Node("n1", "disk1", NodeState.DRAINING, "zone", 2, -20_000, "0.2.0", (1, 1))
    staged = Keyspace(number=4, staging=Staging("users", TIME_MS, 11, 10, True))
    keyspaces = {"default": RANGE, "users": HASH, "_staged-1": staged}
    return ShardMap(
        9,
        12,
        "writer",
        keyspaces,
        {"g1": GROUP, "g2": Group("g2", 3, "nonce3", (N1,), "n1", GroupState.ACTIVE)},
        {shard.id: shard for shard in shards},
        {"n1": node},
        Settings(5.0, 3, 2, False, False, 100, 200, 2),
        (1, 2),
        {"s3": "s1"},
        (DeletedRange("gone", 3, "range", b"a", None, "g1", TIME_MS),),
        format,
        "cluster",
    )


def _maps(format: int) -> dict[str, Sample]:
    map, empty = a_full_map(format), ShardMap(8)
    public = from_public(shaped(decode_cbor(encode_cbor(unshaped(map.public()))), PublicMap))
    return {
        "map: document": Sample(
            json.dumps(to_document(map)).encode(), lambda text: from_document(json.loads(text)), map, json.loads
        ),
        "map: delta": Sample(
            encode_json(delta(empty, map)), lambda body: apply_delta(empty, decode_delta(body)), map, json.loads
        ),
        "map: public": Sample(
            encode_cbor(unshaped(map.public())),
            lambda body: from_public(shaped(decode_cbor(body), PublicMap)),
            public,
            decode_cbor,
        ),
    }


def _heartbeats() -> dict[str, Sample]:
    report = ReplicaReport("g1", 7, "nonce7", "active", (7, 11), 10, 9, 8, 7, 6, TIME_MS, 0.5, {"s1": (1, 2, 3)})
    node = Heartbeat(
        "n1",
        "disk1",
        (TIME_MS, "run"),
        True,
        "zone",
        2,
        "0.2.0",
        1000,
        9,
        TIME_MS,
        "full",
        [report],
        0.25,
        1.5,
        (1, 1),
        "cluster",
    )
    other = CoordinatorBeat("c1", "0.2.0", (1, 1), True)
    return {
        "heartbeat: node": Sample(node.encode(), heartbeat.decode_heartbeat, node, json.loads),
        "heartbeat: coordinator": Sample(other.encode(), heartbeat.decode_coordinator_beat, other, json.loads),
    }


# ---- shapes ----

_ASKED = [kind for kind in inbox.TO_NODE.values() if issubclass(kind, NodeRequest)]
_REPLIES = {tag: reply for request in _ASKED for tag, reply in replies_to(request).items()}
CHANNELS: dict[str, dict[str, Any]] = {
    "request": inbox.TO_NODE,
    "append": {"append": AppendEntries},
    "notice": NOTICES,
    "reply": {tag: reply for tag, reply in _REPLIES.items() if not tag.startswith("sql_")},
    "sql reply": {tag: reply for tag, reply in _REPLIES.items() if tag.startswith("sql_")},
}
_ON_THE_WIRE = {
    Group: dict[str, Any],  # the map lists its fields
    Shard: dict[str, Any],
    RangesChange: list[Any],  # a sample has its bytes
    Ranges: list[bytes],
    KeySet: tuple[bytes, bytes | None],  # patterns follow only in format 3, and an older node refuses them
    Handoff: tuple[int, str, str, list[bytes], int],
}
"""How the golden files describe the values that have a class of their own inside a message."""
_OTHERS = {
    "map": ShardMap,
    "delta": MapDelta,
    "heartbeat": Heartbeat,
    "coordinator": CoordinatorBeat,
    "suspicion": SuspectEvent,
    "operation": OperationEvent,
    "step": t.Step,
    "envelope": Envelope,
}


def shapes(folder: Path) -> dict[str, str]:
    """Return path -> description for each field of each message, and for each column of new files in `folder`.

    A description starts with "optional" or "required" for a field, and with "case" for a kind, a value or a table.
    """
    types = {f"{n} {kind}": own for n, kinds in CHANNELS.items() for kind, own in kinds.items()}
    paths: dict[str, str] = {}
    for name, own in (types | _OTHERS).items():
        paths |= _flatten(name, "case", shape.type_info(own))
    numbers = {f"operation kind {n}": f"case {name}" for n, name in KIND_NAMES.items()}
    return paths | numbers | dict(_columns(folder))


def _on_the_wire(path: str, role: str, info: shape.Type) -> shape.Type:
    if role == "optional" and isinstance(info, shape.UnionType):  # None is never sent
        [info] = [own for own in info.types if not isinstance(own, shape.NoneType)]
    if path == "request notices.items.*":  # the channel "notice" lists their fields
        return shape.type_info(dict[str, Any])
    return shape.type_info(own) if (own := _ON_THE_WIRE.get(getattr(info, "cls", object))) else info


def _flatten(path: str, role: str, info: shape.Type) -> Iterator[tuple[str, str]]:
    info = _on_the_wire(path, role, info) if path.startswith((*CHANNELS, "delta.groups", "delta.shards")) else info
    kind = "TypedDict" if isinstance(info, shape.StructType) else type(info).__name__  # both are maps on the wire
    if getattr(info, "cls", None) is Keyspace:  # so is the dataclass that it was in the golden files
        kind = "Dataclass"
    yield path, f"{role} {kind.removesuffix('Type')}"
    if isinstance(info, shape.StructType) and info.tag_field:
        yield f"{path}.{info.tag_field}", "required Str"
    match info:
        case shape.TypedDictType() | shape.DataclassType() | shape.StructType():
            for field in [field for field in info.fields if not field.name.startswith("_")]:
                own = "required" if field.required else "optional"
                yield from _flatten(f"{path}.{field.encode_name}", own, field.type)
        case shape.NamedTupleType():
            for i, field in enumerate(info.fields):
                yield from _flatten(f"{path}.{i}", "required", field.type)
        case shape.TupleType():
            for i, item in enumerate(info.item_types):
                yield from _flatten(f"{path}.{i}", "required", item)
        case shape.ListType() | shape.VarTupleType():
            yield from _flatten(f"{path}.*", "required", info.item_type)
        case shape.DictType():
            yield from _flatten(f"{path}.*", "required", info.value_type)
        case shape.UnionType():
            for own_type in info.types:
                yield from _flatten(f"{path}.{type(own_type).__name__}", "case", own_type)
        case shape.EnumType():
            yield from [(f"{path}.{member.value}", "case") for member in info.cls]
        case shape.LiteralType():
            yield from [(f"{path}.{value}", "case") for value in info.values]


def _columns(folder: Path) -> Iterator[tuple[str, str]]:
    NodeLog(folder, "n1").close()
    state = StateFile(folder, "disk", 64)
    state.clear("g1")
    state.gain("g1", 1, OWNED)
    state.checkpoint()
    state.close()
    with closing(sqlite3.connect(folder / LOG_NAME)) as log:
        rows = log.execute(
            "SELECT 'log', t.name, c.cid, c.name, c.type FROM sqlite_master t, "
            "pragma_table_info(t.name) c WHERE t.type = 'table'"
        ).fetchall()
    with duckdb.connect(folder / STATE_NAME, read_only=True) as db:
        rows += db.execute(
            "SELECT 'state', table_name, column_index, column_name, data_type FROM duckdb_columns() WHERE NOT internal"
        ).fetchall()
        query = "SELECT tags['storage_version'] FROM duckdb_databases() WHERE NOT internal"
        yield "state file", f"case {db.execute(query).fetchall()[0][0]}"
    for file, table, index, name, kind in rows:
        yield f"{file} {table}", "case Table"
        yield f"{file} {table}.{index}", f"required {name} {kind}"
