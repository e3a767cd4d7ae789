"""Plain requests with one key, such as get and put: from bodies to columns, and from results to bodies.

Each step runs over a whole column in C. A column is valid or not as a whole; `parse_request` explains a single body.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import repeat
from operator import attrgetter
from typing import Annotated, Any, Literal, TypeAlias

from msgspec import UNSET, Meta, MsgspecError, Raw, Struct, UnsetType, convert, defstruct, json

from bus_kv import knobs
from bus_kv.errors import MalformedRequest
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, BatchReply
from bus_kv.protocol.codec import Codec
from bus_kv.protocol.operations import KEY_VERBS, OPTIONS, RETURNS_PREVIOUS, kind_and_operand
from bus_kv.protocol.replies import Respond
from bus_kv.protocol.verbs import decode_request
from bus_kv.routing.pending import Columns
from nodes.kv.request import ReplyTo

PlainCaller: TypeAlias = bytes | ReplyTo
"""The sender of a plain request. For an untraced one in JSON its reply subject is enough, which saves an object."""
Caller: TypeAlias = PlainCaller | Respond
"""The gateway's handle of an operation or a page. Plain callers share no batch with others."""

NUMBER_DIGITS_MAX = len(str(knobs.NUMBER_MAX))


def _body_type(verb: str, data: type[str | bytes]) -> type[Any]:
    """Return a struct of the verb's own and common fields, whose key and value are text, as in JSON, or bytes."""
    own: Any = KEY_VERBS[verb].arguments
    fields: list[Any] = [(name, data) for name in ("key", "value") if name in own.__struct_fields__]
    fields += [("consistency", Literal["one", "quorum", "all"], "")]
    fields += [(name, Annotated[str, Meta(min_length=1)], "") for name in ("keyspace", "request_id")]
    return defstruct(verb, fields, bases=(own,), kw_only=True, gc=False)


def _with_json_values(verb: str) -> type[Any]:
    fields: list[Any] = [("json", bool, False)]
    if KEY_VERBS[verb].operand == "value":
        fields += [("value", str | UnsetType, UNSET), ("value_json", Raw, Raw())]
    return defstruct(verb, fields, bases=(_body_type(verb, str),), kw_only=True, gc=False)


_Decoded: TypeAlias = tuple[list[Any], list[bytes], list[bytes], list[Codec]]
"""The structs, keys, values and codecs of a column."""
_DECODE_JSON_VALUES = {verb: json.Decoder(_with_json_values(verb)).decode for verb in KEY_VERBS}
_DECODE_TEXT = {verb: json.Decoder(_body_type(verb, str)).decode for verb in KEY_VERBS}
_BINARY = {verb: _body_type(verb, bytes) for verb in KEY_VERBS}
_UNDECODABLE = (MsgspecError, UnicodeError, RecursionError)
_key, _value, _keyspace, _level, _id, _condition, _is_new, _ttl_ms = map(
    attrgetter, ("key", "value", "keyspace", "consistency", "request_id", "if_version", "if_absent", "ttl_ms")
)


def decode_calls(
    verb: str, bodies: list[bytes], keyspace: str, value_bytes_max: int
) -> tuple[Columns[Caller], list[str], list[Codec]]:
    """Return the operations, the consistency level of each ("" if omitted), and the codec of each reply.

    There are no codecs if all bodies are JSON text. `keyspace` applies to the bodies that name none. A request without
    an id has the client "". The columns have no handles and deadlines. Raises MalformedRequest, without a useful
    message, if any body is not a valid operation.
    """
    row, count = KEY_VERBS[verb], len(bodies)
    codecs: list[Codec] = []
    try:
        calls = [*map(_DECODE_TEXT[verb], bodies)]
        keys = [*map(str.encode, map(_key, calls))]
        values: Any = [*map(str.encode, map(_value, calls))] if row.operand == "value" else []
    except _UNDECODABLE:
        calls, keys, values, codecs = _decode_json_values(verb, bodies) or _decode_binary(verb, bodies)
    kinds, has_text_operand = bytearray([row.number]) * count, row.operand not in ("", "value")
    read_options, defaults = OPTIONS.get(verb, (None, None))
    if read_options and [*map(read_options, calls)].count(defaults) < count:
        numbers, operands = zip(*map(kind_and_operand, repeat(row), calls), strict=True)
        kinds, values = bytearray(numbers), [*operands] if has_text_operand else values
    elif has_text_operand:
        values = [str(operand).encode() for operand in map(attrgetter(row.operand), calls)]
    if b"" in keys or max(map(len, keys)) > knobs.KEY_BYTES_MAX or (values and max(map(len, values)) > value_bytes_max):
        raise MalformedRequest("a key or a value is too short or too long")

    columns: Columns[Caller] = Columns(keys)
    names = [*map(_keyspace, calls)]
    columns.keyspaces = [name or keyspace for name in names] if any(names) else [keyspace] * count
    identities = _identities([*map(_id, calls)]) if any(map(_id, calls)) else None
    if row.effect == "read":
        return columns, [*map(_level, calls)], codecs

    if identities:
        columns.clients, columns.numbers = identities
    columns.kinds, columns.values = kinds, values or [None] * count
    if (conditions := [*map(_condition, calls)]).count(UNSET) < count:
        columns.conditions = {i: version for i, version in enumerate(conditions) if version is not UNSET}
    if "if_absent" in calls[0].__struct_fields__ and any(map(_is_new, calls)):
        absent = {i: None for i, call in enumerate(calls) if call.if_absent}
        if absent.keys() & columns.conditions.keys():
            raise MalformedRequest("a put has two conditions")
        columns.conditions |= absent
    if "ttl_ms" in calls[0].__struct_fields__ and any(map(_ttl_ms, calls)):
        columns.ttls_ms = {i: ttl_ms for i, ttl_ms in enumerate(map(_ttl_ms, calls)) if ttl_ms}
    return columns, [*map(_level, calls)], codecs


def _decode_json_values(verb: str, bodies: list[bytes]) -> _Decoded | None:
    """Decode bodies that may have `json` or `value_json`. Return None unless all are such JSON text."""
    try:
        calls = [*map(_DECODE_JSON_VALUES[verb], map(bytes.decode, bodies))]
    except _UNDECODABLE:
        return None
    puts = calls if KEY_VERBS[verb].operand == "value" else []
    if any((put.value is UNSET) != bool(put.value_json) for put in puts):
        return None
    values = [bytes(put.value_json) or put.value.encode() for put in puts]
    codecs = [Codec.JSON_VALUES if call.json else Codec.JSON for call in calls]
    return calls, [*map(str.encode, map(_key, calls))], values, codecs


def _decode_binary(verb: str, bodies: list[bytes]) -> _Decoded:
    """Decode bodies in any form, such as CBOR or base64. Raises MalformedRequest."""
    decoded = [decode_request(verb, body) for body in bodies]
    try:
        calls = [convert(fields, _BINARY[verb], builtin_types=(bytes,)) for _, fields in decoded]
    except MsgspecError:
        raise MalformedRequest("a body is invalid") from None
    values = [*map(_value, calls)] if KEY_VERBS[verb].operand == "value" else []
    return calls, [*map(_key, calls)], values, [codec for codec, _ in decoded]


def _identities(ids: list[str]) -> tuple[list[str], list[int]]:
    """Split request ids into clients and numbers. An omitted id has the client "". Raises MalformedRequest."""
    clients, _, numbers = zip(*map(str.rpartition, ids, repeat(":")), strict=True)
    omitted, digits = ids.count(""), "".join(numbers)
    is_short = max(map(len, clients)) <= knobs.CLIENT_CHARS_MAX and max(map(len, numbers)) <= NUMBER_DIGITS_MAX
    if is_short and clients.count("") == numbers.count("") == omitted and digits.isascii() and digits.isdigit():
        values = [int(number or 0) for number in numbers] if omitted else [*map(int, numbers)]
        if max(values) <= knobs.NUMBER_MAX:
            return [*clients], values
    raise MalformedRequest("a request_id is invalid")


# ---- results ----


class _Entry(Struct, gc=False):
    key: str
    found: bool
    value: str | UnsetType
    version: b.Version | UnsetType
    time: int | UnsetType
    expires_at: int | UnsetType
    shard: str
    node: str
    consistency: str
    read: dict[str, int] | UnsetType


class _Written(Struct, gc=False):
    value: str | UnsetType
    previous: str | UnsetType
    expires_at: int | UnsetType
    version: b.Version | None
    shard: str
    consistency: str
    found: bool


_encode = json.Encoder().encode
_OMITTED = repeat(UNSET)


def encode_results(batch: Batch, reply: BatchReply, shards: list[str], node: str) -> list[bytes]:
    """Return `result_of` each operation as JSON. Those of failed operations are meaningless.

    Raises UnicodeDecodeError if a key or a value is not text.
    """
    found, level = map(bool, reply.outcomes.translate(b.WAS_FOUND)), repeat(batch.consistency)
    values: Any = reply.values
    versions: Iterable[Any]
    if is_whole := values and None not in values:
        values = map(bytes.decode, values)
    else:
        values = [UNSET if value is None else value.decode() for value in values] if values else _OMITTED
    expiries = map(reply.expires_at.get, range(len(shards)), _OMITTED) if reply.expires_at else _OMITTED
    if batch.kinds[0] != b.GET:
        previous: Iterable[Any] = _OMITTED
        if reply.values and len(batch.kinds.translate(None, RETURNS_PREVIOUS)) < len(shards):
            pairs = [
                (UNSET, v) if k in RETURNS_PREVIOUS else (v, UNSET) for k, v in zip(batch.kinds, values, strict=True)
            ]
            values, previous = zip(*pairs, strict=True)
        return [*map(_encode, map(_Written, values, previous, expiries, reply.versions(), shards, level, found))]

    if is_whole and type(reply.epochs) is int and type(reply.seqs) is list:
        versions = zip(repeat(reply.epochs), reply.seqs)
    else:
        versions = [version or UNSET for version in reply.versions()]
    read = repeat(dict(zip(("epoch", "seq", "age_ms"), reply.read, strict=True))) if reply.read else _OMITTED
    keys, times = map(bytes.decode, batch.keys), reply.times_ms(UNSET)
    entries = map(_Entry, keys, found, values, versions, times, expiries, shards, repeat(node), level, read)
    return [*map(_encode, entries)]
