"""A mirror: one task fills a dictionary from a watch, and another proves how current it is (bus_kv/DESIGN.md)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, ItemsView, Iterable, Iterator, Mapping, ValuesView
from contextlib import suppress
from typing import Generic, Protocol, Self, TypeVar

from bus_kv.client.arguments import Text
from bus_kv.client.watch import Change, Watch
from bus_kv.errors import BusKVError, ClientClosed, CursorTooOld, ShardUnavailable, ValueMismatch
from bus_kv.protocol.watch import Cursor
from bus_kv.runtime.clock import uptime_ns

log = logging.getLogger("bus_kv.client")

V = TypeVar("V")

RETRY_S = 1.0
"""Pause after a failure that the watch itself has given up on."""
SYNC_S = 10.0
CONFIRM_S = 60.0
"""A mirror that trails its writers by less than this still proves its age."""
PAUSE_S, PAUSE_S_MAX = 0.005, 0.5
"""Pauses of `sync` while the mirror catches up."""


class NewWatch(Protocol):
    def __call__(self, since: str | None, *, values: bool, keys_only: bool) -> Watch: ...


class _Contents(Generic[V]):
    """The result of one watch, up to `cursor`."""

    def __init__(self, watch: Watch) -> None:
        self.watch, self.cursor = watch, ""
        self.values: dict[str, V] = {}
        self.errors: dict[str, ValueMismatch] = {}


class Mirror(Mapping[str, V]):
    """A read-only mapping of the keys of a prefix or of patterns, which a watch keeps current: see a handle's `mirror`.

    async with settings.mirror("flags/") as flags:
        limit = flags.get("flags/limit", 10)

    The block begins when all keys are loaded. Reads are local and never fail for an outage: the mirror keeps what it
    has, `stale_s` grows, and it catches up by itself. After a gap in the watch it loads all keys again.

    The keys are whole keys, as `str`; bytes that are not UTF-8 appear as surrogate escapes. They have no order. The
    changes of a transaction may arrive one by one. All readers share the values, so do not modify them.
    """

    def __init__(
        self,
        new_watch: NewWatch,
        decode: Callable[[bytes, bytes], V],
        sync_interval_s: float,
        timeout_s: float | None = None,
    ) -> None:
        if not sync_interval_s > 0:
            raise ValueError("sync_interval_s must be a positive number of seconds")
        self._new_watch, self._decode, self._interval_s = new_watch, decode, sync_interval_s
        self._contents = _Contents[V](new_watch(None, values=True, keys_only=False))
        self._timeout_s = timeout_s or SYNC_S
        self._complete_ns = 0
        """The mirror has every write that was acknowledged before this time (C13)."""
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        if self._tasks:
            raise RuntimeError("this mirror is already open")
        await self._load()
        self._start()
        return self

    def _start(self) -> None:
        works = self._follow, self._confirm
        self._tasks = [asyncio.create_task(self._repeat(work), name="bus_kv mirror") for work in works]

    async def _resume(self, *, catches_up: bool) -> None:
        """Continue in a forked child."""
        if not self._tasks:
            return
        if self._tasks[0].get_loop() is not asyncio.get_running_loop():
            # The fork may have come between a fetch and the end of `_apply`.
            self._contents.watch = self._new_watch(self._contents.cursor, values=False, keys_only=False)
            self._start()
        if catches_up:
            with suppress(BusKVError):
                await self.sync()

    async def __aexit__(self, *_: object) -> None:
        tasks, self._tasks = [task for task in self._tasks if task.get_loop() is asyncio.get_running_loop()], []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # ---- reading. Any thread may do it, so each method takes the dictionary in one step. ----

    def __getitem__(self, key: Text) -> V:
        return self._loaded.values[_name(bytes(key)) if isinstance(key, (bytes, bytearray, memoryview)) else key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._loaded.values.copy())

    def __len__(self) -> int:
        return len(self._loaded.values)

    def items(self) -> ItemsView[str, V]:
        """Return the keys and values of this moment. Like every iteration, it is safe while changes arrive."""
        return self._loaded.values.copy().items()

    def values(self) -> ValuesView[V]:
        return self._loaded.values.copy().values()

    @property
    def errors(self) -> dict[str, ValueMismatch]:
        """The keys whose stored value does not fit. Each keeps the last value that this mirror could read, if any."""
        return self._loaded.errors.copy()

    @property
    def stale_s(self) -> float:
        """An upper bound: the mirror has every write that was acknowledged more than this many seconds ago.

        It holds for writes at QUORUM and ALL, except for the keys in `errors`. It needs no agreement of clocks.
        """
        return (uptime_ns() - self._complete_ns) / 1e9 if self._complete_ns else float("inf")

    @property
    def _loaded(self) -> _Contents[V]:
        if not self._complete_ns:
            raise RuntimeError("this mirror is not loaded: use it in a `with` block")
        return self._contents

    async def sync(self, timeout_s: float | None = None) -> None:
        """Wait until the mirror has every write that was acknowledged before this call, at QUORUM or ALL.

        Raises ShardUnavailable after `timeout_s` seconds. The default is that of `connect`, or 10.
        """
        if not self._tasks:
            raise RuntimeError("this mirror is not open: use it in a `with` block")
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        asked_ns, pause_s = uptime_ns(), PAUSE_S
        try:
            async with asyncio.timeout(timeout_s):
                # A new watch begins at the position that each primary confirms (W4).
                watch = self._new_watch(None, values=False, keys_only=True)
                while not (goal := watch.cursor):
                    try:
                        await watch
                    except ShardUnavailable:  # the limit of a request may be shorter than `timeout_s`
                        await asyncio.sleep(PAUSE_S_MAX)
                while self._complete_ns < asked_ns and not await self._has_reached(Cursor.decode(goal)):
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, PAUSE_S_MAX)
        except TimeoutError:
            raise ShardUnavailable(f"the mirror has not caught up in {timeout_s:g} s; see `bus-kv status`") from None
        self._complete_ns = max(self._complete_ns, asked_ns)

    async def _has_reached(self, goal: Cursor) -> bool:
        cursor = self._contents.cursor
        if Cursor.decode(cursor).has_reached(goal):
            return True
        # The mirror's own poll reports its position only when it ends. If no change follows, it has all up to there.
        probe = self._new_watch(cursor, values=False, keys_only=True)
        probe.page_size = 1
        try:
            while not await probe.fetch(0):
                if Cursor.decode(probe.cursor or cursor).has_reached(goal):
                    return True
                if not probe.lag_ms:  # otherwise the node has examined only a part of the other keys' writes
                    break
        except CursorTooOld:  # `_follow` gets it too, and loads
            pass
        return False

    # ---- the two tasks ----

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        """Call `work` until the mirror or its client is closed. Log the first failure of each outage."""
        is_failing = False
        while True:
            try:
                await work()
                is_failing = False
            except ClientClosed:
                return
            except BusKVError as error:
                if not is_failing:
                    log.warning("a mirror may be %.0f s old, and keeps trying: %s", self.stale_s, error.message)
                is_failing = True
                await asyncio.sleep(RETRY_S)

    async def _follow(self) -> None:
        try:
            self._apply(self._contents, await self._contents.watch.fetch())
        except CursorTooOld:
            await self._load()

    async def _confirm(self) -> None:
        await asyncio.sleep(self._interval_s - self.stale_s)
        await self.sync(CONFIRM_S)

    async def _load(self) -> None:
        """Read all keys beside the present contents, and then replace these in one step."""
        asked_ns, contents = uptime_ns(), _Contents[V](self._new_watch(None, values=True, keys_only=False))
        while not contents.watch.is_current:
            self._apply(contents, await contents.watch.fetch(0))
        kept = contents.errors.keys() & self._contents.values.keys()
        contents.values = {key: self._contents.values[key] for key in kept} | contents.values
        self._contents, self._complete_ns = contents, max(self._complete_ns, asked_ns)

    def _apply(self, contents: _Contents[V], changes: Iterable[Change]) -> None:
        for change in changes:
            key = _name(change.key)
            try:
                if change.value is None:
                    contents.values.pop(key, None)
                else:
                    contents.values[key] = self._decode(change.key, change.value)
                contents.errors.pop(key, None)
            except ValueMismatch as error:
                if not contents.errors:
                    log.warning("a mirror skips a value, and lists all such keys in `errors`: %s", error.message)
                contents.errors[key] = error
        contents.cursor = contents.watch.cursor or ""


def _name(key: bytes) -> str:
    return key.decode(errors="surrogateescape")
