"""The values of a handle: to JSON and back, and results whose `value` is decoded when it is first read.

Decoding is late, so that a value that does not fit fails nothing but its own read. The scan, the watch and the other
entries go on, and the entry's version is there to replace the value.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Generic, Protocol, Self, TypeVar, cast, runtime_checkable

import msgspec
from msgspec import inspect, json

from bus_kv.client.arguments import Text, as_bytes
from bus_kv.client.lossless import DataLoss, FieldMerge, check_equal
from bus_kv.client.results import Entry, PastVersion, Receipt
from bus_kv.client.watch import Change
from bus_kv.errors import ValueMismatch

V = TypeVar("V")


@runtime_checkable
class _Model(Protocol):
    """A model of pydantic 2, which bus_kv does not import."""

    @classmethod
    def model_validate_json(cls, json_data: bytes) -> Self: ...

    def model_dump_json(self, *, by_alias: bool, round_trip: bool) -> str: ...


class ValueType(Generic[V]):
    """Converts between the values of one type and stored bytes. The type `bytes` is stored as it is."""

    def __init__(self, kind: type[V]) -> None:
        self._name = kind.__name__ if isinstance(kind, type) else str(kind)
        self._is_json = kind is not bytes
        self._parse: Callable[[bytes], Any] = bytes
        if isinstance(kind, type) and issubclass(kind, _Model):
            self._parse = kind.model_validate_json
        elif isinstance(inspect.type_info(kind), inspect.CustomType):
            raise TypeError(f"{kind!r} cannot be read from JSON: use a dataclass, a struct, a model, dict or a number")
        elif self._is_json:
            self._parse = json.Decoder(kind, dec_hook=_read_model).decode

    def encode(self, key: Text, value: object, merge: FieldMerge | None = None) -> bytes:
        """Return the bytes to store. Raises ValueMismatch unless this type decodes them to an equal value."""
        if not self._is_json:
            return as_bytes(value, "a value")
        try:
            stored = _encode(value)
            if merge is not None:
                stored = merge.apply(value, stored, lambda merged: self._reads_back(value, merged))
            check_equal(value, self._parse(stored))
        except Exception as error:  # the type's own serializers and validators may raise anything
            raise self._mismatch(as_bytes(key), error) from error
        return stored

    def _reads_back(self, value: object, stored: bytes) -> bool:
        with suppress(Exception):
            check_equal(value, self._parse(stored))
            return True
        return False

    def decode_for_update(self, key: bytes, stored: bytes | None) -> tuple[V | None, FieldMerge | None]:
        """Return the value, and what `encode` needs to keep the fields that this type lacks. Raises ValueMismatch."""
        if stored is None:
            return None, None
        try:
            value = self._parse(stored)
            written = _encode(value) if self._is_json else stored
            return value, None if written == stored else FieldMerge(stored, value, written)
        except Exception as error:
            raise self._mismatch(key, error) from error

    def decode(self, key: bytes, stored: bytes) -> V:
        """Raises ValueMismatch."""
        try:
            value: V = self._parse(stored)
        except Exception as error:  # the type's own validators may raise anything
            raise self._mismatch(key, error) from error
        return value

    def _mismatch(self, key: bytes, cause: Exception) -> ValueMismatch:
        field, problem = _locate(cause)
        place = f"field `{field}` of key" if field else "the value of key"
        error = ValueMismatch(f"{place} {repr(key[:80])[1:]} does not fit {self._name}: {problem}")
        error.key, error.field = key, field
        return error

    def entry(self, stored: Entry) -> Entry[V]:
        return _TypedEntry(stored, stored.key, self)

    def receipt(self, stored: Receipt, key: Text) -> Receipt[V]:
        return cast("Receipt[V]", stored) if stored.previous is None else _TypedReceipt(stored, as_bytes(key), self)

    def past(self, stored: PastVersion, key: bytes) -> PastVersion[V]:
        return _TypedPastVersion(stored, key, self)

    def change(self, stored: Change) -> Change[V]:
        return _TypedChange(stored, stored.key, self)


def _write_model(value: object) -> msgspec.Raw:
    if not isinstance(value, _Model):
        raise TypeError(f"JSON cannot hold a {type(value).__name__}")
    return msgspec.Raw(value.model_dump_json(by_alias=True, round_trip=True))


def _read_model(kind: type, value: object) -> object:
    """Convert a model inside another type, such as `list[Order]`."""
    if not issubclass(kind, _Model):
        raise TypeError(f"JSON cannot hold a {kind.__name__}")
    return kind.model_validate_json(_encode(value))


_encode = json.Encoder(enc_hook=_write_model, decimal_format="number").encode


def _locate(error: BaseException) -> tuple[str, str]:
    """Return the field that an error is about, such as `lines[0].price`, and the problem."""
    problem, field = str(error), ""
    if isinstance(error, msgspec.ValidationError):
        if " - at `$" in problem:
            problem, _, field = problem.removesuffix("`").rpartition(" - at `$")
        if problem.startswith(("Object missing required field `", "Object contains unknown field `")):
            field += "." + problem.split("`")[1]
        error = error.__cause__ or error
    path: Sequence[int | str] = error.path if isinstance(error, DataLoss) else ()
    if callable(errors := getattr(error, "errors", None)):  # pydantic's own text would quote the value
        path, problem = errors()[0]["loc"], errors()[0]["msg"]
    field += "".join([f"[{step}]" if isinstance(step, int) else f".{step}" for step in path])
    return field.removeprefix("."), problem


class _Typed(Generic[V]):
    """Has the fields of a stored result, except that `value` is decoded."""

    def __init__(self, stored: Entry | PastVersion | Change, key: bytes, kind: ValueType[V]) -> None:
        self._stored, self._key, self._type = stored, key, kind
        for name in stored.__slots__:
            if name != "value":
                setattr(self, name, getattr(stored, name))

    def __getattr__(self, name: str) -> V | None:
        """Python calls this for a field that is not set yet."""
        if name != "value":
            raise AttributeError(f"a result has no attribute {name!r}")
        value = None if self._stored.value is None else self._type.decode(self._key, self._stored.value)
        setattr(self, name, value)
        return value

    @property
    def text(self) -> str | None:
        return None if self._stored.value is None else self._stored.value.decode()

    def __repr__(self) -> str:
        return repr(self._stored)


class _TypedReceipt(Receipt[V]):
    """Decodes `previous` when it is first read. The write has succeeded, even if that value does not fit."""

    def __init__(self, stored: Receipt, key: bytes, kind: ValueType[V]) -> None:
        super().__init__(stored.shard, stored.version, stored.found, stored.consistency, stored._source)
        del self.previous
        self._stored, self._key, self._type = stored, key, kind

    def __getattr__(self, name: str) -> V:
        if name != "previous":
            raise AttributeError(f"a receipt has no attribute {name!r}")
        self.previous = value = self._type.decode(self._key, self._stored.previous or b"")
        return value

    def __repr__(self) -> str:
        return repr(self._stored)


class _TypedEntry(_Typed[V], Entry[V]):
    pass


class _TypedPastVersion(_Typed[V], PastVersion[V]):
    pass


class _TypedChange(_Typed[V], Change[V]):
    pass
