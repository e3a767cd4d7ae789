"""The plain client of `make chaos`: its retries, and the outcomes that it records."""

from __future__ import annotations

import itertools
import json
import random
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.machine import Responded
from bus_kv.errors import NotPrimary, Overloaded, PreconditionFailed
from bus_kv.runtime.connection import ConnectOptions
from tests.chaos import plain
from tests.chaos.history import Call, Kind, Outcome
from tests.chaos.plain import PlainClient

if TYPE_CHECKING:
    from collections.abc import Callable

OVERLOADED = Overloaded("later").to_body()
UNMET = PreconditionFailed("no").to_body()
FOUND_NOTHING = {"found": False, "version": None}
DONE = {"found": True, "version": [1, 7]}


class Bus:
    """Replies to each copy from a script, whose last line repeats. None means no reply."""

    def __init__(self, script: list[dict[str, Any] | None]) -> None:
        self.script, self.bodies = script, list[bytes]()
        self.answer: Callable[[Responded], object] = print

    async def open(self) -> None: ...

    async def close(self) -> None: ...

    async def receive_replies(self, on_answer: Callable[[Responded], object]) -> None:
        self.answer = on_answer

    def reply_subject(self, number: int) -> str:
        return str(number)

    async def publish(self, _: str, body: bytes, reply: str) -> None:
        line = self.script[min(len(self.bodies), len(self.script) - 1)]
        self.bodies.append(body)
        if line is not None:
            self.deliver(line, int(reply))

    def deliver(self, line: dict[str, Any], number: int = 0) -> None:
        self.answer(Responded(number, json.dumps(line).encode()))


@pytest.fixture(autouse=True)
def haste(monkeypatch: pytest.MonkeyPatch) -> None:
    """Advance the clock once per attempt, so that the timeout is a number of attempts."""
    monkeypatch.setattr(plain, "monotonic", itertools.count().__next__)
    monkeypatch.setattr(plain, "_REPLY_S", (0.001, 0.002))
    monkeypatch.setattr(plain, "_PAUSE_S", (0.001, 0.002))


async def send(monkeypatch: pytest.MonkeyPatch, *script: Any) -> tuple[Call, Bus]:
    bus = Bus([*script])
    monkeypatch.setattr(plain, "NatsBus", lambda _: bus)
    call = Call("plain", Kind.DELETE, b"k", 0)
    async with PlainClient("plain", ConnectOptions()) as client:
        await client.do(random.Random(1), [call])
    return call, bus


async def test_the_same_body_is_sent_until_there_is_a_result(monkeypatch: pytest.MonkeyPatch):
    call, bus = await send(monkeypatch, None, OVERLOADED, DONE)
    assert (call.outcome, call.version, call.code) == (Outcome.DONE, (1, 7), None)
    assert len(bus.bodies) >= 3
    assert len({*bus.bodies}) == 1


@pytest.mark.parametrize(
    ("script", "outcome"),
    [
        ([OVERLOADED], Outcome.REFUSED),
        ([OVERLOADED, NotPrimary("n2 is").to_body()], Outcome.REFUSED),
        ([None, OVERLOADED], Outcome.UNKNOWN),
        ([None], Outcome.UNKNOWN),
        ([None, UNMET], Outcome.UNMET),
        ([None, FOUND_NOTHING], Outcome.DONE),
    ],
)
async def test_after_an_unanswered_copy_only_a_final_result_is_definite(
    monkeypatch: pytest.MonkeyPatch, script: list[dict[str, Any] | None], outcome: Outcome
):
    call, _ = await send(monkeypatch, *script)
    assert call.outcome is outcome


@pytest.mark.parametrize(
    ("first", "late", "is_wrong"),
    [
        (FOUND_NOTHING, DONE, True),
        (UNMET, DONE, True),
        (DONE, {**DONE, "version": [1, 9]}, True),
        (DONE, DONE, False),
        (DONE, OVERLOADED, False),
    ],
)
async def test_a_late_copy_must_get_the_same_result(
    monkeypatch: pytest.MonkeyPatch, first: dict[str, Any], late: dict[str, Any], is_wrong: bool
):
    call, bus = await send(monkeypatch, first)
    recorded = call.outcome, call.version
    bus.deliver(late)
    assert (call.bad_reply is not None) == is_wrong
    assert (call.outcome, call.version) == recorded
