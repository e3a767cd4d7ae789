"""A handle loses no data: a value comes back equal or is refused, and an update keeps what its type does not read."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta, tzinfo
from decimal import Decimal
from typing import Annotated, Any, TypedDict, cast
from unittest.mock import AsyncMock

import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, AliasGenerator, AliasPath, Field, SecretStr

from bus_kv import Entry, KeyspaceHandle, ValueMismatch
from bus_kv.client.contention import KeyLocks
from bus_kv.client.values import ValueType


def model(kind: Any, default: Any = ..., **config: Any) -> Any:
    """Return a model with the field `x` of this type, and an ordinary field `n`."""
    return pydantic.create_model("M", x=(kind, default), n=(int, 0), __config__=cast("Any", config))


@dataclass
class Line:
    sku: str
    n: int = 1


@dataclass
class GiftLine(Line):
    note: str = ""


@dataclass(frozen=True)
class Tag:
    id: int


@dataclass(eq=False)
class WithoutEq:
    x: Any
    cache: Any = field(default=None, compare=False)


class Sparse(msgspec.Struct, omit_defaults=True, rename="upper"):
    n: int = 0
    x: Line | None = None


class Row(msgspec.Struct, array_like=True, tag=True):
    n: int
    x: Line


class Card(msgspec.Struct, tag=True):
    n: int


class Cash(msgspec.Struct, tag=True):
    n: int


class Partial(TypedDict, total=False):
    n: int
    x: int


class Base(pydantic.BaseModel, extra="forbid"):
    n: int = 0
    _note: str = ""

    @pydantic.computed_field
    def double(self) -> int:
        return 2 * self.n


class Derived(Base):
    more: int = 0


class Autumn(tzinfo):
    """Every hour occurs twice. Python calls such a time unequal to any time of another zone."""

    def utcoffset(self, at: datetime | None) -> timedelta:
        return timedelta(hours=1 if at and at.fold else 2)

    def dst(self, _: datetime | None) -> None: ...

    def tzname(self, _: datetime | None) -> None: ...


def changed(value: Any, **fields: object) -> Any:
    for name, own in fields.items():
        setattr(value, name, own)
    return value


Account = model(int, Field(0, serialization_alias="creditLimit"))
Renamed = model(int, Field(0, validation_alias=AliasChoices("old", "x")))
Secret = model(SecretStr)

# ---- put ----


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("kind", "value", "place"),
    [
        (None, Account(x=500), "x"),
        (None, model(int, Field(0, validation_alias="y"))(y=500), "x"),
        (None, model(int, Field(0, validation_alias=AliasPath("y", 0)))(y=[500]), "x"),
        (None, model(int, 0, alias_generator=AliasGenerator(serialization_alias=str.upper))(x=500), "x"),
        (None, model(int, Field(0, exclude=True))(x=500), "x"),
        (None, Secret(x="500"), "x"),
        (None, model(Annotated[int, pydantic.AfterValidator(lambda x: 100 * x)])(x=5), "x"),
        (None, model(Annotated[float, pydantic.PlainSerializer(lambda x: round(x, 1))])(x=0.25), "x"),
        (None, model(float | None)(x=math.inf), "x"),
        (None, model(str | date)(x=date(2026, 1, 2)), "x"),
        (None, model(Base)(x=Derived(more=500)), "x.more"),
        (None, model(int, extra="allow")(x=1, y=(1, 2)), "y"),
        (None, changed(Base(), _note="500"), "_note"),
        (None, WithoutEq((1, 2)), "x"),
        (None, Sparse(x=GiftLine("a", note="500")), "x.note"),
        (Line, GiftLine("a", note="500"), "note"),
        (Line, {"sku": "a", "typo": 500}, "typo"),
        (Partial, {"n": 1, "typo": 500}, "typo"),
        (dict[str, float | None], {"x": math.nan}, "x"),
        (dict[str, float], {"x": 2**60 + 1}, "x"),
        (dict, {"x": {7: 500}}, "x[7]"),
        *[(dict, {"x": [0, x]}, "x[1]") for x in ((1, 2), {1}, b"500", Decimal("0.1"), date.min, Line("a"))],
    ],
)
def test_a_value_that_would_come_back_different_is_refused(kind: Any, value: Any, place: str, is_nested: bool) -> None:
    kind = kind or type(value)
    if is_nested:
        kind, value, place = list[kind], [value], f"[0].{place}"
    with pytest.raises(ValueMismatch) as raised:
        ValueType(kind).encode("k", value)
    assert raised.value.field == place
    assert "500" not in str(raised.value)


@pytest.mark.parametrize(
    "value",
    [
        model(int, Field(0, alias="y"))(y=500),
        model(int, 0, alias_generator=str.upper)(X=500),
        model(int, extra="allow")(x=1, y=[2]),
        model(float, ser_json_inf_nan="constants")(x=math.nan),
        model(dict[int, tuple[int, Decimal]])(x={1: (2, Decimal("0.10"))}),
        model(datetime)(x=datetime(2026, 1, 2, tzinfo=UTC)),
        Renamed(old=500),
        Base(n=2),
        WithoutEq([1], cache=(1, 2)),
        datetime(2026, 10, 25, 2, 30, tzinfo=Autumn()),
    ],
)
def test_a_value_that_loses_nothing_is_accepted(value: object) -> None:
    kind = ValueType(type(value))
    stored = kind.encode("k", value)
    assert kind.encode("k", kind.decode(b"k", stored)) == stored


# ---- update ----


async def updated(kind: Any, stored: str, function: Callable[[Any], Any]) -> str:
    db = AsyncMock(key_locks=KeyLocks(), timeout_s=None)
    db.get_many.return_value = [Entry(b"k", stored.encode(), (1, 1))]
    await KeyspaceHandle[Any](db, "default", kind).update("k", function)
    return str(db.put.call_args.args[1], "utf-8")


@pytest.mark.parametrize(
    ("kind", "stored"),
    [
        (Line, '{"sku":"a","n":1,"new":[0.10000000000000000001,1e400,null,{}]}'),
        (Sparse, '{"N":1,"X":{"sku":"a","n":5,"new":7},"new":8}'),
        (Row, '["Row",1,{"sku":"a","n":5,"new":7},8,9]'),
        (Account, '{"creditLimit":500,"n":1}'),
        (Secret, '{"x":"password","n":1}'),
        (model(int, Field(0, exclude=True)), '{"n":1,"x":500}'),
        (model(float, ser_json_inf_nan="constants"), '{"x":NaN,"n":1,"new":7}'),
        (model(dict[int, list[Tag]], Field(alias="y")), '{"y":{"5":[{"id":5,"new":7},{"id":5,"new":8}]},"n":1}'),
        (model(pydantic.RootModel[list[Tag]]), '{"x":[{"id":5,"new":7}],"n":1}'),
    ],
)
async def test_an_update_changes_only_its_own_field(kind: Any, stored: str) -> None:
    assert await updated(kind, stored, lambda value: changed(value, n=2)) == stored.replace("1", "2", 1)


@pytest.mark.parametrize(
    ("kind", "stored", "result", "expected"),
    [
        (Partial, '{"n":1,"x":2,"new":7}', {"n": 1}, '{"n":1,"new":7}'),
        (dict, '{"a": 1, "b": 0.10, "c": 1}', {"b": 0.1, "c": True}, '{"b":0.10,"c":true}'),
        (dict[str, Tag], '{"a":{"id":1,"new":7},"b":{"id":2,"new":8}}', {"b": Tag(3)}, '{"b":{"id":3,"new":8}}'),
        (Sparse, '{"N":1,"X":{"sku":"a","new":7},"new":8}', Sparse(), '{"new":8}'),
        (Line | None, '{"sku":"a","new":7}', None, "null"),
        (Card | Cash, '{"type":"Card","n":1,"pin":7}', Cash(1), '{"type":"Cash","n":1}'),
        (Renamed, '{"old":500,"new":7}', Renamed(x=1), '{"x":1,"n":0,"new":7}'),
    ],
)
async def test_what_an_update_removes_stays_removed(kind: Any, stored: str, result: object, expected: str) -> None:
    assert await updated(kind, stored, lambda _: result) == expected


LINES = '[{"sku":"a","n":1,"new":"A"},{"sku":"b","n":2,"new":"B"}]'
SAME_SKU = LINES.replace('"b"', '"a"')


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda a, b: [b, a], "BA"),
        (lambda _, b: [b], "B"),
        (lambda _, b: [b, Line("c")], "B-"),
        (lambda a, b: [Line("a"), a, b], "-AB"),
        (lambda _, b: [Line("c", 9), b], "-B"),
        (lambda a, b: [changed(b, sku="a", n=1), changed(a, sku="z")], "BA"),
        (lambda a, b: [replace(b), replace(a)], "BA"),
        (lambda a, b: [replace(a, n=2), replace(b, n=3)], "AB"),
        (lambda _, b: [replace(b, n=1)], "B"),
    ],
)
async def test_unknown_fields_follow_their_item_of_a_list(function: Callable[..., Any], expected: str) -> None:
    stored = await updated(list[Line], LINES, lambda lines: function(*lines))
    assert "".join(line.get("new", "-") for line in msgspec.json.decode(stored)) == expected


async def test_items_with_the_same_first_field_are_recognized_by_their_position() -> None:
    stored = await updated(list[Line], SAME_SKU, lambda old: [replace(line, n=line.n + 5) for line in old])
    assert stored == SAME_SKU.replace("1", "6").replace("2", "7")
    stored = await updated(list[Line], SAME_SKU, lambda old: [old[1], Line("a", 3)])
    assert stored == '[{"sku":"a","n":2,"new":"B"},{"sku":"a","n":3}]'


async def test_unknown_fields_follow_an_object_to_another_place() -> None:
    stored = await updated(dict[str, list[Line]], f'{{"open":{LINES}}}', lambda old: {"done": old["open"][1:]})
    assert stored == '{"done":[{"sku":"b","n":2,"new":"B"}]}'


@pytest.mark.parametrize(
    "kind", [set[Tag], Annotated[list[Tag], pydantic.AfterValidator(lambda x: sorted(x, key=str))]]
)
async def test_unknown_fields_stay_with_their_items_if_the_type_reorders_them(kind: Any) -> None:
    tags = [{"id": i, "new": i} for i in range(9, 0, -1)]
    stored = await updated(model(kind), msgspec.json.encode({"x": tags}).decode(), lambda old: changed(old, n=2))
    assert sorted(msgspec.json.decode(stored)["x"], key=str, reverse=True) == tags


@pytest.mark.parametrize(
    ("kind", "stored", "function", "place"),
    [
        (Base, '{"n":1,"new":7}', lambda old: old, "new"),
        (Account, '{"new":7}', lambda old: changed(old, x=500), "x"),
        (Secret, '{"x":"password"}', lambda _: Secret(x="other"), "x"),
        (list[Line], LINES, lambda old: [replace(old[0], sku="z"), old[1]], "[0]"),
        (list[Line], SAME_SKU, lambda old: [replace(line, n=line.n + 1) for line in old], "[0]"),
    ],
)
async def test_an_update_that_could_lose_data_is_refused(kind: Any, stored: str, function: Any, place: str) -> None:
    with pytest.raises(ValueMismatch) as raised:
        await updated(kind, stored, function)
    assert raised.value.field == place
