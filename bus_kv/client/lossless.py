"""Finds what a type loses between a value and its JSON, in both directions (bus_kv/DESIGN.md, "Handles and mirrors").

Nothing here interprets a type's rules, because validators and serializers can do anything. `check_equal` compares a
value with what is read back. `FieldMerge` compares stored JSON with what the type writes for it.
"""

from __future__ import annotations

import dataclasses
import json
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Container, Hashable, Mapping, Sequence
from datetime import datetime
from typing import Any

import msgspec

Step = str | int
"""The name of a field, or an index."""
Detail = tuple[type, Step]
"""A field of a class that is stored otherwise than the class writes it. Usually the class lacks it."""
_ABSENT = object()


class DataLoss(ValueError):
    def __init__(self, path: Sequence[Step], problem: str) -> None:
        super().__init__(problem)
        self.path = path


def check_equal(value: Any, read: Any, path: Sequence[Step] = ()) -> None:
    """Raise DataLoss for the first field of `value` that differs in `read`. Its message quotes no value."""
    if value is read or _is_equal(value, read):
        return
    if read is _ABSENT:
        raise DataLoss(path, "it would not be read back: declare it in the handle's type")
    if value is _ABSENT:
        raise DataLoss(path, "it would be added when the value is read: set it")
    own, other = _fields(value), _fields(read)
    if own is not None and other is not None:
        for step in own | other:
            check_equal(own.get(step, _ABSENT), other.get(step, _ABSENT), [*path, step])
    if type(value) is not type(read):
        kinds = f"{type(value).__name__} would be read back as {type(read).__name__}"
        raise DataLoss(path, f"this {kinds}: convert it, or declare its type")
    if own is None:
        raise DataLoss(path, "it would be read back changed: check its aliases, exclude, serializers and validators")


def _is_equal(value: Any, read: Any) -> bool:
    if isinstance(value, datetime) and isinstance(read, datetime) and value.tzinfo and read.tzinfo:
        return not value - read  # `==` is false in the hour in which the clocks change
    try:
        return bool(value == read or (value != value and read != read))  # NaN
    except (ValueError, TypeError, ArithmeticError):  # an array compares item by item
        return False


def _fields(value: Any) -> dict[Step, Any] | None:
    """Return the parts that count for a value's equality, or None if it has no parts."""
    if isinstance(value, Mapping):
        return {**value}
    if isinstance(value, list | tuple | deque) or getattr(value, "ndim", None):
        return dict(enumerate(value))
    if isinstance(value, msgspec.Struct):
        return {name: getattr(value, name) for name in value.__struct_fields__}
    if dataclasses.is_dataclass(value):
        return {own.name: getattr(value, own.name, _ABSENT) for own in dataclasses.fields(value) if own.compare}
    if hasattr(value, "__attrs_attrs__"):
        return {own.name: getattr(value, own.name, _ABSENT) for own in value.__attrs_attrs__ if own.eq}
    if hasattr(type(value), "model_fields"):
        declared = {name: getattr(value, name, _ABSENT) for name in type(value).model_fields}
        return {**declared, **(value.model_extra or {}), **(value.__pydantic_private__ or {})}
    return None


# ---- updates ----


class Part:
    """A value or a part of it, with the JSON that its type writes."""

    def __init__(self, value: Any, written: Any) -> None:
        self.value, self.written = value, written
        self.stored: Any = written
        """The JSON from which the part was read."""
        self.parts: dict[Step, Part] = {}
        if steps := _steps(written):
            values = _values_by_step(value, written)
            self.parts = {step: Part(values.get(step), own) for step, own in steps.items()}

    @property
    def is_list(self) -> bool:
        """Whether its items can move. A struct or a named tuple may be written as an array too."""
        is_record = isinstance(self.value, msgspec.Struct) or hasattr(self.value, "_fields")
        return isinstance(self.written, list) and not is_record


class FieldMerge:
    """A three-way merge of the stored JSON, the JSON of the value that was read from it, and that of a new value."""

    def __init__(self, stored: bytes, value: object, written: bytes) -> None:
        self._old = Part(value, _parse(written))
        self._objects: dict[int, Part] = {}
        self._details: dict[Detail, None] = {}
        self._attach(self._old, _parse(stored))

    def apply(self, value: object, written: bytes, reads_back: Callable[[bytes], bool]) -> bytes:
        """Return `written` with all stored details that `reads_back` allows. Raises DataLoss.

        A detail may be one that the type does read, such as a second alias. It would undo the update.
        """
        new, kept, pending = Part(value, _parse(written)), set[Detail](), [[*self._details]]
        while pending:
            details = pending.pop()
            merged = msgspec.json.encode(self._merge(new, self._old, {*kept, *details}, []))
            if reads_back(merged):
                written = merged
                kept.update(details)
            elif half := len(details) // 2:
                pending += details[half:], details[:half]
        return written

    def _attach(self, old: Part, stored: Any) -> None:
        """Give each part the JSON from which it was read."""
        if isinstance(old.written, dict | list):
            if type(stored) is not type(old.written):  # a validator has converted it
                return
            if old.value is not None:
                self._objects[id(old.value)] = old
        old.stored = stored
        for step, own in (_in_written_order(stored, old.written) if old.is_list else _steps(stored)).items():
            part = old.parts.get(step)
            if part is not None:
                self._attach(part, own)
            if part is None or (not part.parts and part.written != own):
                self._details[_detail(old, step)] = None

    def _merge(self, new: Part, old: Part | None, kept: Container[Detail], path: list[Step]) -> Any:
        if not isinstance(new.written, dict | list):
            return new.written
        if old is None or old.value is not new.value:
            old = self._objects.get(id(new.value), old)
        if old is None or not _is_same_kind(new, old):
            old = Part(None, type(new.written)())
        origins = _origins(new, old, path) if new.is_list else old.parts
        merged: dict[Step, Any] = {}
        for step, part in new.parts.items():
            origin = origins.get(step)
            if origin and not part.parts and part.written == origin.written and _detail(old, step) in kept:
                merged[step] = origin.stored
            else:
                merged[step] = self._merge(part, origin, kept, [*path, step])
        for step, own in () if new.is_list else _steps(old.stored).items():
            if step not in old.parts and _detail(old, step) in kept:
                merged.setdefault(step, own)
        return merged if isinstance(new.written, dict) else [*merged.values()]


def _detail(parent: Part, step: Step) -> Detail:
    return type(parent.value), "" if parent.is_list else step


def _is_same_kind(new: Part, old: Part) -> bool:
    if (new.is_list and old.is_list) or (isinstance(new.value, Mapping) and isinstance(old.value, Mapping)):
        return True
    return type(new.value) is type(old.value) and type(new.written) is type(old.written)


def _origins(new: Part, old: Part, path: list[Step]) -> dict[Step, Part]:
    """Find the old item for each item of a list: the same object, an equal one, or one with the same first field.

    Raises DataLoss if an item with unknown fields may have been changed as well as replaced.
    """
    added, removed = {**new.parts}, {**old.parts}
    origins = _pair(added, removed, lambda part: id(part if part.value is None else part.value))
    copies = {**added} if len(new.parts) == len(old.parts) else {}
    equal = _pair(added, removed, lambda part: msgspec.json.encode(part.written))
    counts = Counter(map(_first_field, old.parts.values())) | Counter(map(_first_field, new.parts.values()))
    origins |= equal | _pair(added, removed, lambda part: first if counts[first := _first_field(part)] == 1 else part)
    indexes = {origin: int(i) for i, origin in origins.items()}
    at = -1
    for i, gone in old.parts.items():
        at = indexes.get(gone, at + 1)  # an item that is gone would follow its predecessor
        if i not in removed or not (candidate := added.get(at) or copies.get(i)):
            continue
        has_same_name = _first_field(candidate) == _first_field(gone)
        if has_same_name and at in added and len(added) == len(removed):
            origins[at] = gone
        elif (has_same_name or at in added or i not in equal) and _is_similar(candidate, gone) and _has_unknown(gone):
            advice = "change it in place, or remove it in an update of its own"
            raise DataLoss([*path, i], f"it has fields that this type lacks, and a similar item replaces it: {advice}")
    return origins


def _is_similar(new: Part, old: Part) -> bool:
    shared = [step for step, part in new.parts.items() if _steps(old.written).get(step) == part.written]
    return _is_same_kind(new, old) and bool(shared or len(new.parts) == 1)


def _first_field(part: Part) -> Hashable:
    """Return what usually identifies an object. The tag of a struct does not."""
    is_tagged = isinstance(part.value, msgspec.Struct) and part.value.__struct_config__.tag is not None
    return msgspec.json.encode([*_steps(part.written).items()][: 1 + is_tagged]) if part.parts else part


def _has_unknown(old: Part) -> bool:
    return bool(_steps(old.stored).keys() - old.parts.keys()) or any(map(_has_unknown, old.parts.values()))


def _in_written_order(stored: list[Any], written: list[Any]) -> dict[Step, Any]:
    """Return the stored items by their index in `written`. A set or a validator may have reordered or dropped some."""

    def scalars(items: list[Any]) -> set[tuple[Step, bytes]]:
        fields = [field for item in items for field in _steps(item).items()]
        return {(step, msgspec.json.encode(own)) for step, own in fields if not isinstance(own, dict | list)}

    # Only a field that the type leaves as it is can identify an item.
    fields = scalars(written)
    names = [*{step for step, _ in fields} - {step for step, _ in fields - scalars(stored)}]
    left, unread = _steps(written), _steps(stored)
    pairs = _pair(left, unread, lambda item: msgspec.json.encode([*map(_steps(item).get, names)]))
    return pairs if not left or len(stored) != len(written) else _steps(stored)


def _pair(new: dict[Step, Any], old: dict[Step, Any], key: Callable[[Any], Hashable]) -> dict[Step, Any]:
    """Remove the items with equal keys from both sides, in order. Return the old ones by their new index."""
    waiting = defaultdict[Hashable, deque[Step]](deque)
    for i, item in old.items():
        waiting[key(item)].append(i)
    pairs = {i: old.pop(found.popleft()) for i, item in new.items() if (found := waiting.get(key(item)))}
    for i in pairs:
        del new[i]
    return pairs


def _values_by_step(value: Any, written: Any) -> Mapping[Any, Any]:
    """Return the parts of a value by their names or indexes in its JSON, as far as these are known."""
    if getattr(value, "__pydantic_root_model__", False):
        return _values_by_step(value.root, written)
    if isinstance(value, msgspec.Struct):
        values = msgspec.structs.astuple(value)
        if isinstance(written, list):
            return dict(enumerate(values, value.__struct_config__.tag is not None))
        return dict(zip(value.__struct_encode_fields__, values, strict=True))
    if isinstance(value, Mapping) and not all(isinstance(key, str) for key in value):
        return dict(zip(_steps(written), value.values(), strict=False))
    aliases = {name: own.serialization_alias for name, own in getattr(type(value), "model_fields", {}).items()}
    return {aliases.get(name) or name: own for name, own in (_fields(value) or {}).items()}


def _steps(parsed: Any) -> dict[Step, Any]:
    return parsed if isinstance(parsed, dict) else dict(enumerate(parsed)) if isinstance(parsed, list) else {}


def _parse(text: bytes) -> Any:
    """Numbers keep their digits. Unlike msgspec, this parser accepts the NaN that a model may write."""
    return json.loads(text, parse_int=msgspec.Raw, parse_float=msgspec.Raw, parse_constant=msgspec.Raw)
