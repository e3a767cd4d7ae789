"""The windows under a virtual clock, which the suite of limits (test_suites.py) can only test by sleeping."""

import asyncio
import random
from bisect import bisect_left
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from limits import parse
from limits.aio.strategies import STRATEGIES
from limits.errors import ConfigurationError, StorageError
from limits.storage import storage_from_string

import bus_kv
from bus_kv.integrations import limits as adapter
from bus_kv.integrations.location import Location

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


class VirtualKeys:
    """The part of a handle that the windows use. Other tasks run between any two reads or writes."""

    def __init__(self, seed: int) -> None:
        self.now_ms, self.random, self.entries = 1_800_000_000_000, random.Random(seed), dict[bytes, bus_kv.Entry]()
        self.admitted: list[int] = []
        self.value_bytes_max = 0

    async def get(self, key):
        for _ in range(self.random.randrange(4)):
            await asyncio.sleep(0)
        entry = self.entries.get(key)
        return entry if entry and (entry.expires_at or 0) > self.now_ms else bus_kv.Entry(key, None, None)

    async def get_many(self, keys):
        return [await self.get(key) for key in keys]

    async def put(self, key, value, ttl_ms, if_version):
        if (await self.get(key)).version != if_version:
            raise bus_kv.PreconditionFailed("changed")
        self._write(key, value, self.now_ms + ttl_ms)

    async def refresh(self, key, version, ttl_ms):
        if (entry := await self.get(key)).version != version:
            raise bus_kv.PreconditionFailed("changed")
        self.entries[key] = replace(entry, expires_at=self.now_ms + ttl_ms)

    async def touch(self, key, ttl_ms):
        if entry := await self.get(key):
            self._write(key, entry.value, self.now_ms + ttl_ms)

    async def incr(self, key, by, maximum, ttl_ms):
        entry = await self.get(key)
        if (total := int(entry.value or 0) + by) > maximum:
            raise bus_kv.PreconditionFailed("too much", reason="bounds")
        self._write(key, b"%d" % total, entry.expires_at or self.now_ms + ttl_ms)
        self.admitted += [self.now_ms] * by

    def _write(self, key, value, expires_at):
        self.value_bytes_max = max(self.value_bytes_max, len(value))
        self.entries[key] = bus_kv.Entry(key, value, (1, self.random.getrandbits(60)), expires_at, None, self.now_ms)

    def count_since(self, start_ms: int) -> int:
        return len(self.admitted) - bisect_left(self.admitted, start_ms)


def virtual(monkeypatch: pytest.MonkeyPatch, seed: int) -> tuple[VirtualKeys, adapter.RateCounters]:
    keys: Any = VirtualKeys(seed)
    monkeypatch.setattr(adapter, "time", SimpleNamespace(time=lambda: (keys.now_ms + 0.5) / 1000))
    return keys, adapter.RateCounters(keys, Location("", {}, prefix="p/"))


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize(("limit", "late_ms"), [(1, 0), (20, 0), (2000, 60_000 // 128)])
async def test_a_moving_window_never_exceeds_its_limit_and_refuses_only_when_full(monkeypatch, seed, limit, late_ms):
    """Bursts, steady loads and pauses around the TTLs of both keys."""
    keys, counters = virtual(monkeypatch, seed)
    for _ in range(12):
        keys.now_ms += keys.random.choice([0, 59_000, 61_000, 75_000, 100_000, 170_000])
        step_ms = keys.random.choice([20, 500, 50_000])
        for _ in range(250):
            keys.now_ms += keys.random.randint(1, step_ms)
            amounts = [keys.random.randint(1, 3) for _ in range(keys.random.randint(1, 5))]
            outcomes = await asyncio.gather(*[counters.acquire_entry("k", limit, 60, amount) for amount in amounts])
            assert keys.count_since(keys.now_ms - 60_000) <= limit
            used = keys.count_since(keys.now_ms - 60_000 - late_ms)
            assert all(is_admitted or used + n > limit for n, is_admitted in zip(amounts, outcomes, strict=True))
            assert (await counters.get_moving_window("k", limit, 60))[1] <= used
    assert keys.value_bytes_max < 3000


async def test_a_sliding_window_weighs_the_previous_one_by_its_overlap(monkeypatch):
    keys, counters = virtual(monkeypatch, 0)
    for step_s, admitted in [(0, 10), (59, 0), (16, 3), (30, 5), (15, 3), (120, 10)]:
        keys.now_ms += step_s * 1000 + 1
        hits = [counters.acquire_sliding_window_entry("k", 10, 60) for _ in range(30)]
        assert sum(await asyncio.gather(*hits)) == admitted


@pytest.mark.parametrize("strategy", STRATEGIES)
async def test_a_hot_key_admits_exactly_its_limit_and_is_cleared_alone(url, strategy):
    kind: Any = STRATEGIES[strategy]
    limiter = kind(storage_from_string(url.replace("nats", "async+buskv", 1)))
    limit, long = parse("300 per 20 year"), "x" * 5000
    assert await limiter.hit(limit, long + "other")
    assert sum(await asyncio.gather(*[limiter.hit(limit, long) for _ in range(500)])) == 300
    await limiter.clear(limit, long)
    assert [(await limiter.get_window_stats(limit, long + end)).remaining for end in ("", "other")] == [300, 299]


async def test_an_outage_is_reported_as_the_limiters_expect():
    storage: Any = storage_from_string("buskv://127.0.0.1:1", timeout_s=0.1, wrap_exceptions=True)
    asyncio_storage: Any = storage_from_string("async+buskv://127.0.0.1:1", timeout_s=0.1)
    assert (storage.check(), await asyncio_storage.check()) == (False, False)
    with pytest.raises(StorageError):
        storage.acquire_entry("k", 1, 1)
    with pytest.raises(bus_kv.BusKVError):
        await asyncio_storage.incr("k", 1)
    with pytest.raises(ConfigurationError, match="unknown option 'socket_timeout'"):
        storage_from_string("buskv://", socket_timeout=1)
