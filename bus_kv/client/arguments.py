"""Argument checks. Calls share messages, so an invalid one must raise TypeError or ValueError before it is queued."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeAlias

from bus_kv.errors import MalformedRequest
from bus_kv.knobs import KEY_BYTES_MAX
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import LEFT_OUT, Condition
from bus_kv.protocol.keys import parse_patterns
from bus_kv.routing.strategies import STRATEGIES
from bus_kv.subjects import is_id

Text: TypeAlias = str | bytes | bytearray | memoryview
Patterns: TypeAlias = Text | Iterable[Text]

TIMEOUT_S_MAX = 1e9


def as_bytes(text: object, name: str = "a key") -> bytes:
    if type(text) is bytes:
        return text
    if isinstance(text, str):
        return text.encode()
    if isinstance(text, bytes | bytearray | memoryview):
        return bytes(text)  # a copy, because the caller may reuse its buffer before a retry
    raise _wrong_kind(name, "str or bytes", text)


def as_key(key: Text) -> bytes:
    encoded = key if type(key) is bytes else as_bytes(key)
    if not 0 < len(encoded) <= KEY_BYTES_MAX:
        b.check_keys([encoded])
    return encoded


def as_many(keys: Iterable[Text], name: str = "keys") -> Iterable[Text]:
    """Reject a single key, which would be iterated character by character."""
    if isinstance(keys, Text):
        raise _wrong_kind(name, "a list of keys", keys)
    return keys


def as_patterns(match: Patterns | None) -> list[bytes] | None:
    if match is None:
        return None
    patterns = match if isinstance(match, Iterable) and not isinstance(match, Text) else [match]
    return [*parse_patterns([as_bytes(pattern, "a pattern") for pattern in patterns])]


def as_condition(if_version: Condition, *, if_absent: bool = False) -> Condition:
    check_kind("if_absent", if_absent, bool)
    if if_absent and if_version is not LEFT_OUT:
        raise MalformedRequest("a put takes if_absent or if_version, not both")
    if if_absent or if_version is None:
        return None
    if if_version is LEFT_OUT:
        return LEFT_OUT
    if not isinstance(if_version, tuple | list):
        raise _wrong_kind("if_version", "a version or None", if_version)
    return b.as_version(if_version)


def as_bound(name: str, bound: int | None) -> str | None:
    if bound is not None:
        check_kind(name, bound, int)
    return None if bound is None else str(bound)


def as_timeout(timeout_s: float) -> float:
    if isinstance(timeout_s, bool) or not isinstance(timeout_s, (int, float)):
        raise _wrong_kind("timeout_s", "a number of seconds", timeout_s)
    if not timeout_s > 0:
        raise MalformedRequest(f"timeout_s must be greater than 0, not {timeout_s}")
    return min(timeout_s, TIMEOUT_S_MAX)


def with_bytes(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a request or an operation with buffers as bytes. CBOR would make a list of a memoryview."""
    if not isinstance(fields, dict) or {bytearray, memoryview}.isdisjoint(map(type, fields.values())):
        return fields
    return {name: bytes(v) if isinstance(v, bytearray | memoryview) else v for name, v in fields.items()}


def check_scope(keyspace: str, consistency: str | None) -> None:
    if not isinstance(keyspace, str):
        raise _wrong_kind("keyspace", "str", keyspace)
    if not is_id(keyspace):
        raise MalformedRequest(f"{keyspace!r} is not a valid keyspace name")
    if consistency is None:
        return
    if not isinstance(consistency, str):
        raise _wrong_kind("consistency", "str", consistency)
    if consistency not in b.CONSISTENCIES:
        raise MalformedRequest(f"consistency {consistency!r} is not one of one, quorum, all")


def check_kind(name: str, value: Any, kind: type) -> None:
    if type(value) is not kind:
        raise _wrong_kind(name, kind.__name__, value)


def check_whole(name: str, value: int, least: int, most: int) -> None:
    check_kind(name, value, int)
    if not least <= value <= most:
        raise MalformedRequest(f"{name} must be from {least} to {most}, not {value}")


def check_strategy(name: str | None) -> None:
    if name is None:
        return
    check_kind("load_balance", name, str)
    if name not in STRATEGIES:
        raise MalformedRequest(f"load_balance {name!r} is not one of {', '.join(STRATEGIES)}")


def check_limit(limit: int | None) -> None:
    if limit is not None:
        check_whole("limit", limit, 0, 2**63 - 1)


def _wrong_kind(name: str, wanted: str, value: object) -> TypeError:
    return TypeError(f"{name} must be {wanted}, not {type(value).__name__}")
