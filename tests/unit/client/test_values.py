"""The types of a handle: what is stored, and what the error says about a value that does not fit."""

import pickle
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any, TypedDict

import msgspec
import pydantic
import pytest

from bus_kv import Entry, ValueMismatch
from bus_kv.client.values import ValueType


@dataclass
class Line:
    price: int


@dataclass
class AsDataclass:
    day: date
    lines: list[Line]


class AsStruct(msgspec.Struct):
    day: date
    lines: list[Line]


class AsModel(pydantic.BaseModel):
    day: date
    lines: list[Line]


class AsDict(TypedDict):
    day: date
    lines: list[Line]


class Aliased(pydantic.BaseModel):
    user_name: str = pydantic.Field(alias="userName")


@dataclass
class Picky:
    name: str

    def __post_init__(self) -> None:
        {"known": 1}[self.name]


RECORDS = [AsDataclass, AsStruct, AsModel, AsDict]
DAY = date(2026, 1, 2)


@pytest.mark.parametrize(
    ("kind", "value", "stored"),
    [
        *[(k, k(day=DAY, lines=[Line(3)]), b'{"day":"2026-01-02","lines":[{"price":3}]}') for k in RECORDS],
        (list[Aliased], [Aliased(userName="a")], b'[{"userName":"a"}]'),
        (dict, {"b": [1.5, None], "a": "é"}, '{"b":[1.5,null],"a":"é"}'.encode()),
        (int, -(10**40), b"-1" + b"0" * 40),
        (float, 0.1, b"0.1"),
        (Decimal, Decimal("1.10"), b"1.10"),
        (str, "a", b'"a"'),
        (int | None, None, b"null"),
        (bytes, b"\xff", b"\xff"),
    ],
)
def test_a_value_is_stored_as_json_and_comes_back(kind: Any, value: object, stored: bytes) -> None:
    assert ValueType(kind).encode("k", value) == stored
    assert repr(ValueType(kind).decode(b"k", stored)) == repr(value)


@pytest.mark.parametrize("kind", RECORDS)
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("stored", "field"),
    [
        (b'{"day":"2026-01-02","lines":[{"price":1},{"price":"secret"}]}', "lines[1].price"),
        (b'{"day":"2026-01-02","lines":[{}]}', "lines[0].price"),
        (b'{"lines":[]}', "day"),
        (b'"secret"', ""),
    ],
)
def test_the_error_names_key_and_field_but_not_the_value(kind: Any, is_nested: bool, stored: bytes, field: str) -> None:
    if is_nested:
        kind, stored, field = list[kind], b"[%s]" % stored, f"[0].{field}".removesuffix(".")
    with pytest.raises(ValueMismatch) as raised:
        ValueType(kind).decode(b"eu.17", stored)
    error = pickle.loads(pickle.dumps(raised.value))
    assert (error.key, error.field) == (b"eu.17", field)
    assert "'eu.17'" in str(error)
    assert field in str(error)
    assert "secret" not in str(error)


@pytest.mark.parametrize("kind", [*RECORDS, dict, int, float, Picky])
@pytest.mark.parametrize("stored", [b"", b"\xff", b'"\xff"', b"tea", b"1e400x", b"[" * 100_000], ids=range(6))
def test_bytes_that_are_no_json_do_not_fit(kind: Any, stored: bytes) -> None:
    with pytest.raises(ValueMismatch, match="the value of key 'k'"):
        ValueType(kind).decode(b"k", stored)


def test_any_exception_of_a_validator_is_a_mismatch() -> None:
    with pytest.raises(ValueMismatch) as raised:
        ValueType(Picky).decode(b"k", b'{"name":"other"}')
    assert isinstance(raised.value.__cause__, KeyError)


@pytest.mark.parametrize(
    ("kind", "value", "field"),
    [
        (Line, Line("3"), "price"),  # type: ignore[arg-type]
        (Line, None, ""),
        (dict, {"a": object()}, ""),
        (dict, {"a": "\ud800"}, ""),
        (int, 1.5, ""),
        (str, b"text", ""),
        (Any, b'{"a":1}', ""),
        (float, float("nan"), ""),
        (Decimal, Decimal("NaN"), ""),
    ],
)
def test_a_value_that_could_not_be_read_back_is_not_encoded(kind: Any, value: object, field: str) -> None:
    with pytest.raises(ValueMismatch) as raised:
        ValueType(kind).encode("k", value)
    assert (raised.value.key, raised.value.field) == (b"k", field)


@pytest.mark.parametrize("kind", [Exception, "Order", Line(1)])
def test_a_type_that_json_cannot_fill_is_refused_at_once(kind: Any) -> None:
    with pytest.raises(TypeError):
        ValueType(kind)


def test_an_entry_is_false_only_if_its_key_is_absent() -> None:
    absent, zero = Entry(b"k", None, None), Entry(b"k", b"0", (1, 1))
    assert not absent
    assert not ValueType(int).entry(absent)
    assert Entry(b"k", b"", (1, 1))
    assert ValueType(int).entry(zero)
    assert ValueType(Line).entry(zero)


def test_an_entry_decodes_its_value_once() -> None:
    entry = ValueType(Line).entry(Entry(b"k", b'{"price":1}', (1, 1)))
    assert entry.value is entry.value
    assert not hasattr(entry, "valeu")
