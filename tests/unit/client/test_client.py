"""The start times that the client passes to its session."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from bus_kv.client.client import Client
from bus_kv.knobs import Knobs
from bus_kv.runtime.connection import ConnectOptions


class FakeSession:
    """Records the start time of each operation."""

    def __init__(self) -> None:
        self.dirty: dict[str, None] = {}
        self.started_ns: list[int] = []

    def get(self, key: bytes, handle: Any, now_ns: int, *_: Any) -> None:
        self._note(now_ns)

    def write(self, kind: int, key: bytes, value: Any, handle: Any, now_ns: int, *_: Any) -> None:
        self._note(now_ns)

    def submit_many(self, kind: int, keys: list[bytes], values: Any, handles: Any, now_ns: int, *_: Any) -> None:
        self._note(now_ns)

    def _note(self, now_ns: int) -> None:
        self.started_ns.append(now_ns)
        self.dirty["send queue"] = None


@pytest.fixture
async def client() -> Any:
    client: Any = Client(ConnectOptions(), Knobs(), "c")
    client._session, client._loop = FakeSession(), asyncio.get_running_loop()
    client._driver = SimpleNamespace(wake=lambda: None)
    times_ns = iter(range(100, 10_000, 100))
    client._clock = SimpleNamespace(now_ns=lambda: next(times_ns))
    client._closed, client._value_bytes_max = "", 100
    return client


async def test_calls_in_one_turn_share_a_start_time(client: Any) -> None:
    """The first call of any kind must read the clock. A stale time would shorten the timeouts."""
    session = cast("FakeSession", client._session)
    first = [
        asyncio.ensure_future(call) for call in (client.get_many(["a", "b"]), client.put("k", "v"), client.get("k"))
    ]
    await asyncio.sleep(0)
    assert session.started_ns == [100, 100, 100]
    session.dirty.clear()  # a turn
    later = [asyncio.ensure_future(call) for call in (client.get("k"), client.get_many(["a"]))]
    await asyncio.sleep(0)
    assert session.started_ns[3:] == [200, 200]
    for task in (*first, *later):
        task.cancel()


async def test_put_many_queues_few_large_values_at_a_time(client: Any) -> None:
    """The time limit of a value starts when it is queued."""
    queued: list[bytes] = []
    client._session.submit_many = lambda _kind, keys, *_: queued.extend(keys)
    client._value_bytes_max, value = 1_000_000, b"v" * 1_000_000
    call = asyncio.ensure_future(client.put_many({str(i): value for i in range(1000)}))
    for _ in range(10):
        await asyncio.sleep(0)
    assert 0 < len(queued) <= 20
    call.cancel()
    client._session.cancel_write = lambda *_: None
