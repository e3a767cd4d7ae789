"""Damages real messages: a field gets another type, is dropped, grows too large or has bytes changed."""

from __future__ import annotations

import json
import random
from typing import TYPE_CHECKING, Any

import cbor2

from bus_kv.protocol.messages.base import EPOCHS_AHEAD_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

JUNK: list[Any] = [
    None,
    True,
    False,
    0,
    -1,
    1.5,
    2**31,
    2**53,
    2**62,
    2**63 - 1,
    2**63,
    2**64 - 1,
    -(2**63),
    "",
    "x",
    "a b",
    "x" * 300,
    "\0",
    "one",
    b"",
    b"\xff\0",
    b"x" * 5000,
    [],
    {},
    [[]],
    [None],
    [[0, -1]],
    {"a": 1},
    {"type": []},
]
INNER = ("batch", "entries", "bodies")
"""Fields that contain nested CBOR."""
SAMPLES_MAX = 30
"""The number of samples kept per subject and message type."""


class Fuzzer:
    """Collects messages with `add` and returns damaged copies from `next`. The seed determines the choices."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._samples: dict[tuple[str, str], list[tuple[str, bytes]]] = {}
        self.newest_epoch = 0

    def add(self, subject: str, body: bytes) -> None:
        """Keep a message unless there are enough samples of its kind."""
        fields = _decoded(body)
        kind = str(fields.get("type", sorted(fields))) if isinstance(fields, dict) else ""
        samples = self._samples.setdefault((subject, kind), [])
        if len(samples) < SAMPLES_MAX:
            samples.append((subject, body))

    @property
    def subjects(self) -> set[str]:
        return {subject for subject, _ in self._samples}

    def next(self) -> tuple[str, bytes]:
        while True:
            subject, body = self._random.choice(self._samples[self._random.choice([*self._samples])])
            damaged = self._damaged(body)
            if not self._is_valid_but_harmful(_decoded(damaged)):
                return subject, damaged

    def _is_valid_but_harmful(self, fields: Any) -> bool:
        """Return whether the message is valid but harmful: it guesses the next epoch or deletes other clients' data.

        Only NATS permissions can stop such a message.
        """
        for name, value in _items(fields):
            if name == "epoch" and type(value) is int:
                if self.newest_epoch < value <= self.newest_epoch + 2 * EPOCHS_AHEAD_MAX:
                    return True
            elif name == "erase" and value is not None:
                return True
        return False

    def _damaged(self, body: bytes) -> bytes:
        fields = _decoded(body)
        if not isinstance(fields, dict) or self._random.random() < 0.2:
            return self._with_other_bytes(body)
        for _ in range(self._random.choice([1, 1, 1, 2, 3])):
            fields = self._changed(fields)
        if body[:1] == b"{":
            return json.dumps(fields, default=lambda value: value.hex()).encode()
        return _encoded(fields)

    def _with_other_bytes(self, body: bytes) -> bytes:
        damaged = bytearray(body)
        for _ in range(self._random.randint(1, 3)):
            if damaged:
                damaged[self._random.randrange(len(damaged))] = self._random.randrange(256)
        cut = self._random.choice([0, 0, 0, 1, 5])
        return bytes(damaged[: len(damaged) - cut])

    def _changed(self, value: Any, name: str = "") -> Any:
        """Return a copy with one defect at any depth."""
        here = self._random.random() < 0.25
        if isinstance(value, dict) and value and not here:
            return self._changed_map(value)
        if isinstance(value, list) and value and not here:
            at = self._random.randrange(len(value))
            changed = self._changed(value[at], name)
            return [*value[:at], *([changed] * self._random.choice([1, 1, 1, 0, 2])), *value[at + 1 :]]
        inner = _decoded(value) if name in INNER and isinstance(value, bytes) else None
        if isinstance(inner, dict) and not here:
            return _encoded(self._changed(inner))
        return self._random.choice([*JUNK, [value], {"value": value}])

    def _changed_map(self, value: dict[Any, Any]) -> dict[Any, Any]:
        name = self._random.choice([*value])
        chance = self._random.random()
        if chance < 0.1:
            return {key: item for key, item in value.items() if key != name}
        if chance < 0.15:
            return {**value, "unheard_of": self._random.choice(JUNK)}
        if chance < 0.25:
            return {**value, name: value[self._random.choice([*value])]}
        return {**value, name: self._changed(value[name], name)}


def _items(fields: Any) -> Iterator[tuple[Any, Any]]:
    """Yield every named value at any depth."""
    if isinstance(fields, dict):
        for name, value in fields.items():
            yield name, value
            yield from _items(value)
    elif isinstance(fields, list | tuple):
        for value in fields:
            yield from _items(value)


def _decoded(body: bytes) -> Any:
    """Decode a body. Return None if it is invalid."""
    try:
        return json.loads(body) if body[:1] == b"{" else cbor2.loads(body)
    except (ValueError, RecursionError, cbor2.CBORDecodeError):
        return None


def _encoded(fields: Any) -> bytes:
    return cbor2.dumps(fields)
