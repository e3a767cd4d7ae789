"""Reads the map from its store: to refresh this node's copy, for a health check, or for a request that needs it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from bus_kv.core.effects import Effects
from bus_kv.core.machine import StoreGet
from bus_kv.errors import BusKVError, Overloaded, ShardUnavailable
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.public_map import PublicMap
from bus_kv.protocol.status import STORE_REASON
from nodes.context import Context, TimedComponent

Respond: TypeAlias = Callable[[PublicMap | BusKVError], None]

FETCH_PAUSE_NS = 50 * MILLISECOND_NS
"""Shortest interval between refreshes."""
CHECK_TIMEOUT_NS = 500 * MILLISECOND_NS


class MapReader(TimedComponent):
    def __init__(self, node: Context, effects: Effects) -> None:
        super().__init__(node)
        self._effects = effects
        self._in_flight: dict[str, int] = {}
        """Purpose ("fetch", "read", "check" or "refresh") -> correlation of the read in flight."""
        self._fetched_ns = 0
        self._waiters: list[Respond] = []
        self._served_count = 0
        """How many of the waiters came before the read in flight began."""
        self._known_version = 0
        """The local map version when the current check began."""
        self._checkers: list[Callable[[str], None]] = []
        self._refreshing: list[Callable[[bool], None]] = []
        self._refreshing_next: list[Callable[[bool], None]] = []
        """The callers of `refresh` that came after its read had begun."""
        self._is_wanted = False
        """Whether a refresh was requested after the last one began."""

    def fetch(self) -> None:
        """Refresh the local map soon, with at most one read in flight."""
        now_ns, self._is_wanted = self._node.now_ns, True
        self.timers.start_once("fetch", max(self._fetched_ns + FETCH_PAUSE_NS, now_ns), self.fetch_now)

    def fetch_now(self) -> None:
        """Refresh the local map now, and stop waiting for an earlier read."""
        self._fetched_ns, self._is_wanted = self._node.now_ns, False
        self._start_read("fetch", self._node.knobs.store_timeout_ms * MILLISECOND_NS)

    def read(self, respond: Respond) -> None:
        """Reply with the stored map, from a read that begins after this call (C14). Waiting requests share one."""
        if len(self._waiters) >= self._node.knobs.calls_max:
            respond(Overloaded("too many map requests in flight; send it again"))
            return
        self._waiters.append(respond)
        self._start_waiters()

    def _start_waiters(self) -> None:
        if self._waiters and "read" not in self._in_flight:
            self._served_count = len(self._waiters)
            self._start_read("read", self._node.answer_within_ns - 100 * MILLISECOND_NS)

    def check(self, on_done: Callable[[str], None]) -> None:
        """Call `on_done` with the store's problem, or with "" if its map is at least as new as the local one."""
        if len(self._checkers) >= self._node.knobs.calls_max:
            on_done("")
            return
        self._checkers.append(on_done)
        if len(self._checkers) == 1:
            self._known_version = self._node.map.map_version
            self._start_read("check", CHECK_TIMEOUT_NS)

    def refresh(self, on_done: Callable[[bool], None]) -> None:
        """Adopt the map from a read that begins after this call. Then call `on_done` with whether that succeeded."""
        self._refreshing_next.append(on_done)
        self._start_refresh()

    def _start_refresh(self) -> None:
        if self._refreshing_next and not self._refreshing:
            self._refreshing, self._refreshing_next = self._refreshing_next, []
            self._start_read("refresh", CHECK_TIMEOUT_NS)

    def _start_read(self, name: str, timeout_ns: int) -> None:
        self._in_flight[name] = self._effects.next_correlation()
        self._effects.append(StoreGet(self._in_flight[name], "map"))
        on_timeout = self.fetch_now if name == "fetch" else partial(self._finish, name, "timed out", 0)
        self.timers.start(name, self._node.now_ns + timeout_ns, on_timeout)

    def on_answer(self, correlation: int, failure: str | None, version: int) -> None:
        """Complete a read. The node has already adopted the stored map, which has this version."""
        for name in [name for name, pending in self._in_flight.items() if pending == correlation]:
            self.timers.stop(name)
            self._finish(name, failure, version)

    def _finish(self, name: str, failure: str | None, version: int) -> None:
        del self._in_flight[name]
        if name == "check":
            checkers, self._checkers, trouble = self._checkers, [], self._trouble(failure, version)
            for on_done in checkers:
                on_done(trouble)
        elif name == "refresh":
            callers, self._refreshing = self._refreshing, []
            for on_refreshed in callers:
                on_refreshed(failure is None and version > 0)
            self._start_refresh()
        elif name == "read":
            count = self._served_count if failure is None else len(self._waiters)  # nobody waits for two timeouts
            waiters, self._waiters = self._waiters[:count], self._waiters[count:]
            result: PublicMap | BusKVError = self._node.map.public()
            if failure is not None:
                result = ShardUnavailable(f"the map's store does not answer: {failure}")
            for respond in waiters:
                respond(result)
            self._start_waiters()
        elif failure is not None:
            self.timers.start("fetch", self._node.now_ns + SECOND_NS, self.fetch_now)
        elif self._is_wanted:
            self.fetch()

    def _trouble(self, failure: str | None, version: int) -> str:
        if failure is not None:
            return f"{STORE_REASON} does not answer, so failover does not work: {failure}"
        if version >= self._known_version:
            return ""
        has = f"has only version {version}" if version else "has lost it"
        return (
            f"{STORE_REASON} {has}, but nodes remember version {self._known_version}: "
            "see bus-kv doctor, and bus-kv doctor --restore-map"
        )

    @property
    def is_busy(self) -> bool:
        return bool(self._waiters or self._checkers)
