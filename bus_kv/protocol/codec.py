"""Message bodies: strict JSON and CBOR, the types and bounds of their fields, and trace contexts.

A body is JSON if it is an object or is empty (which means `{}`), and CBOR if it starts with a map (0xa0–0xbf).
The decoders refuse trailing bytes, CBOR's tags and duplicate names, JSON's NaN and infinities, lone surrogates and deep
nesting. If a name appears twice in JSON, the last one counts.

Inside the program a byte field is always `bytes`. In JSON it is UTF-8 text, or base64 under `<name>_b64`. In CBOR it
is a byte string or text. The names in the `parameters` of an SQL query are the user's, so `key` is no byte field there.

A `value` that is itself JSON may stand unquoted under `value_json`. It is checked but never converted, so its digits,
its order and its repeated names stay as they are.
"""

from __future__ import annotations

import base64
import io
import re
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from functools import partial
from itertools import accumulate
from typing import Annotated, Any, Final, NoReturn, TypeAlias, TypeVar

import cbor2
import msgspec
from msgspec import Meta, Raw

from bus_kv.errors import MalformedRequest

BYTE_FIELDS = frozenset({"key", "value", "start", "end", "prefix", "previous"})
"""Names whose values are bytes."""
_BASE64_FIELDS = {f"{name}_b64": name for name in BYTE_FIELDS}

CBOR_STARTS = frozenset([bytes([first]) for first in range(0xA0, 0xC0)])
"""The first byte of a CBOR map."""

_DEPTH_MAX = 8
"""Maximum nesting depth of a body. The deepest valid request has four levels."""
VALUE_DEPTH_MAX = 50
"""A value that is nested deeper is returned as text. Some parsers stop at 64 levels, and would refuse a whole page."""
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NO_MARKS = bytes([byte for byte in range(256) if byte not in b'[{]}"'])
_check_json = msgspec.json.Decoder(Raw).decode
_split_object = msgspec.json.Decoder(dict[str, Raw]).decode
_split_array = msgspec.json.Decoder(list[Raw]).decode
_TAGS = (*range(6), *range(21, 26), *range(28, 38), 52, 54, 100, 256, 258, 260, 261, 1004, 43000, 55799)
"""Tags that cbor2 would turn into values; every other tag reaches `tag_hook`."""
_encode_json = msgspec.json.Encoder(enc_hook=str).encode
"""Values that JSON cannot represent become text. Another process may have sent them in CBOR."""


class Codec(Enum):
    JSON = "json"
    JSON_VALUES = "json_values"
    """JSON, for the reply to a request with `"json":true`: a value that is JSON stands under `value_json`."""
    CBOR = "cbor"


def codec_of(body: bytes) -> Codec:
    """Return the codec for the reply to `body`, even if `body` is malformed. The default is JSON."""
    return Codec.CBOR if body[:1] in CBOR_STARTS else Codec.JSON


def decode_body(body: bytes) -> tuple[Codec, dict[str, Any]]:
    """Decode a request or reply; byte fields become `bytes` at every level. Raises MalformedRequest."""
    if codec_of(body) is Codec.CBOR:
        fields = decode_cbor(body)
        converted = _text_to_bytes(fields)
        if "parameters" in fields:
            converted["parameters"] = fields["parameters"]
        return Codec.CBOR, converted
    if body and body.lstrip(b" \t\r\n")[:1] != b"{":
        raise MalformedRequest("the body is neither a JSON object nor a CBOR map")
    try:
        value = _with_raw_values(body) if b'"value_json"' in body else msgspec.json.decode(body or b"{}")
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise MalformedRequest(f"the body is not valid JSON: {error}") from None
    return Codec.JSON, _from_json(value, _DEPTH_MAX)


def _with_raw_values(body: bytes, is_operation: bool = False) -> object:
    """Decode a JSON object, but keep the text of its `value_json`, and of those of its `ops`."""
    if is_operation and body[:1] != b"{":
        return msgspec.json.decode(body)
    fields: dict[str, object] = {}
    for name, raw in _split_object(body.decode()).items():  # msgspec does not check the UTF-8 of what it skips
        if name == "ops" and not is_operation and bytes(raw)[:1] == b"[":
            fields[name] = [_with_raw_values(bytes(op), is_operation=True) for op in _split_array(raw)]
        else:
            fields[name] = raw if name == "value_json" else msgspec.json.decode(raw)
    return fields


def decode_cbor(body: bytes) -> dict[str, Any]:
    """Decode one CBOR map strictly, leaving its values as they are. Raises MalformedRequest."""
    stream = io.BytesIO(body)
    decoder = cbor2.CBORDecoder(
        stream,
        tag_hook=_refuse_tag,
        semantic_decoders=_REFUSED_TAGS,
        max_depth=_DEPTH_MAX,
        allow_duplicate_keys=False,
        strict_hashable_types=True,
    )
    try:
        value = decoder.decode()
    except (cbor2.CBORDecodeError, ValueError, RecursionError) as error:
        raise MalformedRequest(f"the body is not valid CBOR: {error}") from None
    if stream.tell() != len(body):
        raise MalformedRequest("bytes follow after the CBOR map")
    if type(value) is not dict:
        raise MalformedRequest("the body is not a map")
    return value


def encode_cbor(value: Any) -> bytes:
    """Encode as CBOR. Raises TypeError for an unsupported type, MalformedRequest for a lone surrogate."""
    try:
        return cbor2.dumps(value)
    except UnicodeEncodeError:
        raise MalformedRequest("text holds a lone surrogate") from None
    except cbor2.CBOREncodeError as error:
        raise TypeError(str(error)) from None


def encode_body(codec: Codec, value: Mapping[str, object]) -> bytes:
    """Encode a reply in the codec of its request."""
    if codec is Codec.CBOR:
        return cbor2.dumps(value)
    return encode_json(value) if codec is Codec.JSON else _encode_json(to_json(_with_json_values(value)))


def _with_json_values(item: Any) -> Any:
    """Return a reply with `value_json` in place of each `value` that is JSON, and likewise for `previous`."""
    if isinstance(item, list):
        return [*map(_with_json_values, item)]
    if not isinstance(item, dict):
        return item
    fields = {}
    for name, field in item.items():
        if name in ("value", "previous") and isinstance(field, bytes) and (raw := _as_json(field)) is not None:
            fields[f"{name}_json"] = raw
        else:
            fields[name] = _with_json_values(field) if isinstance(field, list) else field
    return fields


def _as_json(value: bytes) -> Raw | None:
    """Return a stored value without the white space around it, or None if a reply cannot include it as JSON."""
    try:
        value.decode()
        raw = _check_json(value)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return None
    if value.count(b"[") + value.count(b"{") > VALUE_DEPTH_MAX:
        marks = value.replace(b"\\\\", b"").replace(b'\\"', b"").translate(_STEPS, _NO_MARKS)
        brackets = b"".join(marks.replace(b'""', b"").split(b'"')[::2])  # those outside of strings
        if max(accumulate(memoryview(brackets).cast("b")), default=0) > VALUE_DEPTH_MAX:
            return None
    return raw


def encode_json(value: Mapping[str, object]) -> bytes:
    """Encode as JSON text; byte fields become UTF-8 text, or base64 under `<name>_b64`."""
    return _encode_json(to_json(value))


def to_json(value: Any) -> Any:
    """Return the value with all bytes converted to text or base64."""
    if isinstance(value, dict):
        return dict(_json_item(name, item) for name, item in value.items())
    if isinstance(value, list | tuple):
        return [_json_cell(item) for item in value]
    return value


def _json_cell(item: Any) -> Any:
    """Convert a list item. It has no name to append `_b64` to, so bytes that are not UTF-8 become {"b64": …}."""
    if not isinstance(item, bytes):
        return to_json(item)
    try:
        return item.decode()
    except UnicodeDecodeError:
        return {"b64": base64.b64encode(item).decode()}


def _json_item(name: Any, item: Any) -> tuple[str, Any]:
    if isinstance(item, bytes):
        try:
            return name, item.decode()
        except UnicodeDecodeError:
            return f"{name}_b64", base64.b64encode(item).decode()
    return name, to_json(item)


def _refuse_tag(*_: Any) -> NoReturn:
    raise ValueError("tags are not allowed")


_REFUSED_TAGS = dict.fromkeys(_TAGS, _refuse_tag)


def _from_json(value: Any, depth: int) -> Any:
    if not isinstance(value, list | dict):
        return value
    if not depth:
        raise MalformedRequest(f"the body is nested deeper than {_DEPTH_MAX}")
    if isinstance(value, list):
        return [_from_json(item, depth - 1) for item in value]
    result: dict[str, object] = {}
    for name, item in value.items():
        if name in _BASE64_FIELDS:
            try:
                name, item = _BASE64_FIELDS[name], base64.b64decode(item, validate=True)
            except (TypeError, ValueError):
                raise MalformedRequest(f"{name} is not base64 text") from None
        elif name in BYTE_FIELDS and isinstance(item, str):
            item = item.encode()
        elif isinstance(item, Raw):
            name, item = "value", bytes(item)
        elif isinstance(item, list | dict) and (name != "parameters" or depth < _DEPTH_MAX):
            item = _from_json(item, depth - 1)
        if name in result:
            forms = [form for form in (name, f"{name}_b64", f"{name}_json") if form in value]
            raise MalformedRequest(f"{forms[0]} and {forms[1]} are both given")
        result[name] = item
    return result


def _text_to_bytes(value: Any) -> Any:
    if isinstance(value, list):
        return [_text_to_bytes(item) for item in value]
    if not isinstance(value, dict):
        return value
    return {
        name: item.encode() if name in BYTE_FIELDS and isinstance(item, str) else _text_to_bytes(item)
        for name, item in value.items()
    }


def join_replies(codec: Codec, indexes: list[int], replies: list[bytes]) -> bytes:
    """Build {"places": indexes, "answers": replies} from encoded replies."""
    if codec is Codec.JSON:
        return b'{"places":%s,"answers":[%s]}' % (str(indexes).encode(), b",".join(replies))
    return b"".join([_PLACES, encode_cbor(indexes), _ANSWERS, cbor_array(replies)])


def cbor_array(items: Sequence[bytes]) -> bytes:
    """Build a CBOR array from encoded items."""
    # An array's head is encoded like the integer of its length, with major type 4.
    head = bytearray(encode_cbor(len(items)))
    head[0] |= 0x80
    return b"".join([head, *items])


_PLACES, _ANSWERS = b"\xa2" + encode_cbor("places"), encode_cbor("answers")


# ---- shapes: the types and bounds of fields ----

T = TypeVar("T")

COUNT_MAX = 2**62 - 1
"""Upper bound of epochs, positions and counters. It leaves headroom below the 2**63 of SQLite, DuckDB and Arrow."""
TIME_MS_MAX = 253_402_300_799_999
"""The end of the year 9999. Later times cannot be formatted."""

Count: TypeAlias = Annotated[int, Meta(ge=0, le=COUNT_MAX)]
RequestNumber: TypeAlias = Annotated[int, Meta(ge=0)]
"""The number in a request_id, up to 2**64 - 1."""
Weight: TypeAlias = Annotated[int, Meta(ge=1, le=COUNT_MAX)]
"""A node's weight. It is a divisor, so it cannot be 0."""
Difference: TypeAlias = Annotated[int, Meta(ge=-COUNT_MAX, le=COUNT_MAX)]
TimeMs: TypeAlias = Annotated[int, Meta(ge=0, le=TIME_MS_MAX)]
Id: TypeAlias = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{1,64}\Z")]
"""The name of a shard, group, node or keyspace. It is safe to use in a subject."""
Text: TypeAlias = Annotated[str, Meta(max_length=256)]
"""A short string, such as a nonce or an incarnation."""
Position: TypeAlias = tuple[Count, Count]
"""(epoch, seq)."""
Promise: TypeAlias = tuple[Count, Text]
"""(epoch, nonce)."""
# The indexes of positions, versions and promises. These are plain tuples, which are cheaper to make than named ones.
EPOCH: Final = 0
SEQ: Final = 1
NONCE: Final = 1

TraceContext: TypeAlias = Annotated[str, Meta(pattern=r"^00-[0-9a-f]{32}-[0-9a-f]{16}-01\Z")]
"""A W3C trace context, "00-<trace>-<span>-01", from the header `traceparent` or from a batch. Only the contexts of
sampled requests are propagated."""


def shaped(value: Any, shape: type[T]) -> T:
    """Convert a decoded value to a type and drop unknown fields. Raises MalformedRequest, which names the field."""
    try:
        return msgspec.convert(value, shape, builtin_types=(bytes,), dec_hook=_from_wire)
    except msgspec.ValidationError as error:
        raise MalformedRequest(str(error).replace("$.", "")) from None


unshaped: Callable[[msgspec.Struct], dict[str, Any]] = partial(msgspec.to_builtins, builtin_types=(bytes,))
"""Converts a struct to the fields of a body. This inverts `shaped`."""


def _from_wire(kind: Any, value: object) -> object:
    """Let a class that msgspec does not know, such as `Ranges`, check and convert its own values."""
    return kind.from_wire(value)


# ---- trace contexts ----

TRACE_HEADER = "traceparent"
_W3C = re.compile(r"(?!ff)[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(?:\Z|-)")


def context_in(headers: Mapping[str, str]) -> str:
    """Return the trace context of a message, or "" if it has none or is not sampled."""
    match = _W3C.match(headers.get(TRACE_HEADER, ""))
    if match is None or not int(match[3], 16) & 1:
        return ""
    return f"00-{match[1]}-{match[2]}-01"


def split_context(context: str) -> tuple[str, str]:
    """Return (trace id, span id)."""
    return context[3:35], context[36:52]
