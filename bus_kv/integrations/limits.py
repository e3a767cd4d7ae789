"""Storages for the package `limits`, and so for Flask-Limiter and slowapi (docs/how-to/rate-limits.md).

Importing this module registers the schemes `buskv://` and `buskv+tls://`, and both with `async+` in front.
Every strategy admits a hit by one `incr`, so workers never retry because of each other. DESIGN.md has the reasoning.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Concatenate, NamedTuple, ParamSpec, TypeVar

import limits.aio.storage
import limits.storage
from limits.errors import ConfigurationError
from limits.storage.base import TimestampedSlidingWindow
from msgspec import msgpack

import bus_kv
from bus_kv.integrations.location import Keys, Location

P = ParamSpec("P")
T = TypeVar("T")

MARKS_EXACT, MARKS_PER_WINDOW = 64, 128
"""A moving window that has 64 marks gets the next one only after 1/128 of its length. That bounds their size."""
MARGIN_MS = 10_000
"""Added to the TTLs of a moving window, for slow requests and differing clocks."""


class RateCounters:
    """The methods of a storage, as they run in the client's thread. `expiry` is the window in seconds."""

    def __init__(self, kv: Keys, location: Location) -> None:
        self._kv, self._location = kv, location

    async def check(self) -> bool:
        await self.get("")
        return True

    async def reset(self) -> int:
        return await self._kv.delete_prefix(self._location.prefix)

    async def clear(self, key: str) -> None:
        counter, marks = self._moving_keys(key)
        await self._kv.delete(marks)
        await self._kv.delete_many([counter, self._fixed_key(key)])

    # ---- fixed window ----

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return (await self._kv.incr(self._fixed_key(key), amount, ttl_ms=expiry * 1000)).value

    async def get(self, key: str) -> int:
        return int((await self._kv.get(self._fixed_key(key))).value or 0)

    async def get_expiry(self, key: str) -> float:
        expires_at = (await self._kv.get(self._fixed_key(key))).expires_at
        return expires_at / 1000 if expires_at else time.time()

    def _fixed_key(self, key: str) -> bytes:
        return self._location.key(f"{key}/fixed")

    # ---- sliding window counter ----

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        now_s = time.time()
        keys = self._sliding_keys(key, expiry, now_s)
        previous, current = [int(entry.value or 0) for entry in await self._kv.get_many(keys)]
        maximum = limit - int(previous * (1 - now_s % expiry / expiry))
        return current + amount <= maximum and await self._admit(keys[1], amount, maximum, 2 * expiry * 1000)

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        now_s = time.time()
        entries = await self._kv.get_many(self._sliding_keys(key, expiry, now_s))
        previous, current = [int(entry.value or 0) for entry in entries]
        # The caller adds these to its own clock, so the request's duration must not count.
        left_s = max(expiry - now_s % expiry - (time.time() - now_s), 0.0)
        return previous, left_s if previous else 0.0, current, left_s + expiry

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await self._kv.delete_many(self._sliding_keys(key, expiry, time.time()))

    def _sliding_keys(self, key: str, expiry: int, now_s: float) -> list[bytes]:
        return [*map(self._location.key, TimestampedSlidingWindow.sliding_window_keys(key, expiry, now_s))]

    # ---- moving window ----

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        counter, marks = await self._kv.get_many(self._moving_keys(key))
        now_ms, window_ms = int(time.time() * 1000), expiry * 1000
        window = MovingWindow.of(counter, marks, now_ms - window_ms)
        if window.total + amount > window.expired + limit:
            return False
        marks_ttl_ms = window_ms + window_ms // MARKS_PER_WINDOW + MARGIN_MS
        counter_ttl_ms = 2 * (marks_ttl_ms + MARGIN_MS)
        # The counter must outlive its marks, which would grant too much to a counter that starts again at 0.
        if counter.version and counter.expires_at and counter.expires_at - now_ms < counter_ttl_ms // 2:
            try:
                await self._kv.refresh(counter.key, counter.version, ttl_ms=counter_ttl_ms)
            except bus_kv.PreconditionFailed:  # a touch changes the time of the last hit, but there has just been one
                await self._kv.touch(counter.key, counter_ttl_ms)
        # This hit overwrites the time of the last one, so that is saved first.
        is_due = len(window.live) < MARKS_EXACT or now_ms - (marks.time_ms or 0) >= window_ms // MARKS_PER_WINDOW
        if counter and is_due:
            with suppress(bus_kv.PreconditionFailed):  # another worker has just saved it
                await self._kv.put(marks.key, window.encode(), ttl_ms=marks_ttl_ms, if_version=marks.version)
        return await self._admit(counter.key, amount, window.expired + limit, counter_ttl_ms)

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        counter, marks = await self._kv.get_many(self._moving_keys(key))
        now_s = time.time()
        window = MovingWindow.of(counter, marks, int((now_s - expiry) * 1000))
        return window.live[0][0] / 1000 if window.live else now_s, window.total - window.expired

    def _moving_keys(self, key: str) -> list[bytes]:
        return [self._location.key(f"{key}/moving"), self._location.key(f"{key}/marks")]

    async def _admit(self, key: bytes, amount: int, maximum: int, ttl_ms: int) -> bool:
        try:
            await self._kv.incr(key, amount, maximum=maximum, ttl_ms=ttl_ms)
        except bus_kv.PreconditionFailed as error:
            if error.detail.get("reason") != "bounds":
                raise
            return False
        return True


class MovingWindow(NamedTuple):
    """The hits of one key. A mark (time in ms, n) says that the first n hits were admitted by that time."""

    total: int
    expired: int
    """The hits that have left the window."""
    live: list[tuple[int, int]]
    """The marks in the window, oldest first."""

    @staticmethod
    def of(counter: bus_kv.Entry, marks: bus_kv.Entry, start_ms: int) -> MovingWindow:
        total = int(counter.value or 0)
        saved = msgpack.decode(marks.value, type=list[tuple[int, int]]) if marks.value else []
        known = [mark for mark in saved if mark[1] <= total]  # a higher one has raced with `clear`
        if counter.time_ms and total > (known[-1][1] if known else 0):
            known.append((counter.time_ms, total))
        expired = max([n for time_ms, n in known if time_ms < start_ms], default=0)
        return MovingWindow(total, expired, [mark for mark in known if mark[1] > expired])

    def encode(self) -> bytes:
        return msgpack.encode([(0, self.expired), *self.live])


def _blocking(method: Callable[Concatenate[RateCounters, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    def call(self: BusKVStorage, /, *arguments: P.args, **options: P.kwargs) -> T:
        return self.location.run(lambda kv: method(RateCounters(kv, self.location), *arguments, **options))

    return call


def _awaited(
    method: Callable[Concatenate[RateCounters, P], Awaitable[T]],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    async def call(self: AsyncBusKVStorage, /, *arguments: P.args, **options: P.kwargs) -> T:
        return await self.location.arun(lambda kv: method(RateCounters(kv, self.location), *arguments, **options))

    return call


def _location(uri: str | None, options: dict[str, Any]) -> Location:
    try:
        return Location(uri, options, prefix="limits/")
    except (TypeError, ValueError) as error:
        raise ConfigurationError(f"the settings of a bus_kv storage are wrong: {error}") from None


class BusKVStorage(
    limits.storage.Storage,
    limits.storage.MovingWindowSupport,
    limits.storage.SlidingWindowCounterSupport,
    TimestampedSlidingWindow,
):
    """The blocking storage: `buskv://host:4222/keyspace`. For the options, see docs/how-to/frameworks.md."""

    STORAGE_SCHEME = ["buskv", "buskv+tls"]  # noqa: RUF012
    base_exceptions = bus_kv.BusKVError

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions)
        self.location = _location(uri, options)

    def check(self) -> bool:
        with suppress(bus_kv.BusKVError):
            return _blocking(RateCounters.check)(self)
        return False

    reset = _blocking(RateCounters.reset)
    clear = _blocking(RateCounters.clear)
    incr = _blocking(RateCounters.incr)
    get = _blocking(RateCounters.get)
    get_expiry = _blocking(RateCounters.get_expiry)
    acquire_sliding_window_entry = _blocking(RateCounters.acquire_sliding_window_entry)
    get_sliding_window = _blocking(RateCounters.get_sliding_window)
    clear_sliding_window = _blocking(RateCounters.clear_sliding_window)
    acquire_entry = _blocking(RateCounters.acquire_entry)
    get_moving_window = _blocking(RateCounters.get_moving_window)


class AsyncBusKVStorage(
    limits.aio.storage.Storage,
    limits.aio.storage.MovingWindowSupport,
    limits.aio.storage.SlidingWindowCounterSupport,
    TimestampedSlidingWindow,
):
    """The storage for asyncio: `async+buskv://host:4222/keyspace`. It shares its counters with `BusKVStorage`."""

    STORAGE_SCHEME = ["async+buskv", "async+buskv+tls"]  # noqa: RUF012
    base_exceptions = bus_kv.BusKVError

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions)
        self.location = _location(uri, options)

    async def check(self) -> bool:
        with suppress(bus_kv.BusKVError):
            return await _awaited(RateCounters.check)(self)
        return False

    reset = _awaited(RateCounters.reset)
    clear = _awaited(RateCounters.clear)
    incr = _awaited(RateCounters.incr)
    get = _awaited(RateCounters.get)
    get_expiry = _awaited(RateCounters.get_expiry)
    acquire_sliding_window_entry = _awaited(RateCounters.acquire_sliding_window_entry)
    get_sliding_window = _awaited(RateCounters.get_sliding_window)
    clear_sliding_window = _awaited(RateCounters.clear_sliding_window)
    acquire_entry = _awaited(RateCounters.acquire_entry)
    get_moving_window = _awaited(RateCounters.get_moving_window)
