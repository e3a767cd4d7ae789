"""Reads the map from the store: when the node's copy is old, when a client asks for the stored map, and to check that
the store still has it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.core.machine import StoreGet
from bus_kv.errors import BusKVError, Overloaded, ShardUnavailable
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from nodes.server.context import TimedPart

if TYPE_CHECKING:
    from collections.abc import Callable

    from nodes.server.context import Context

    Answer: TypeAlias = Callable[[dict[str, Any] | BusKVError], None]

FETCH_PAUSE_NS = 50 * MILLISECOND_NS
"""The store is read at most this often, however many requests meet an old map."""
CHECK_NS = 500 * MILLISECOND_NS
"""A health request waits no longer for the store."""


class MapReader(TimedPart):
    def __init__(self, node: Context) -> None:
        super().__init__(node)
        self._asked: dict[str, int] = {}
        """Open questions to the store, by what they are for: "fetch", "read" or "check"."""
        self._fetched_ns = 0
        self._waiters: list[Answer] = []
        self._known_version = 0
        """The version that the store is being checked for."""
        self._checkers: list[Callable[[str], None]] = []
        self._is_wanted = False
        """Since the last question, whose answer may be too old for that."""

    def fetch(self) -> None:
        """Soon, and not again before the answer or its timeout."""
        now_ns, self._is_wanted = self._node.now_ns, True
        self._timers.start_once("fetch", max(self._fetched_ns + FETCH_PAUSE_NS, now_ns))

    def fetch_now(self) -> None:
        """Ask the store; an earlier question that has no answer by now is forgotten."""
        self._fetched_ns, self._is_wanted = self._node.now_ns, False
        self._ask("fetch", self._node.knobs.store_timeout_ms * MILLISECOND_NS)

    def read(self, answer: Answer) -> None:
        """Answer with the map as the store has it. Requests that come together share one question."""
        if len(self._waiters) >= self._node.knobs.calls_max:
            return answer(Overloaded("too many map requests under way; send it again"))
        self._waiters.append(answer)
        if len(self._waiters) == 1:
            self._ask("read", self._node.answer_within_ns - 100 * MILLISECOND_NS)
        return None

    def check(self, then: Callable[[str], None]) -> None:
        """Tell what is wrong with the store; nothing if it holds the map as this node knows it, or a newer one."""
        if len(self._checkers) >= self._node.knobs.calls_max:
            return then("")
        self._checkers.append(then)
        if len(self._checkers) == 1:
            self._known_version = self._node.map.map_version
            self._ask("check", CHECK_NS)
        return None

    def _ask(self, name: str, patience_ns: int) -> None:
        self._asked[name] = self._node.next_correlation()
        self._node.add_effect(StoreGet(self._asked[name], "map"))
        self._timers.start(name, self._node.now_ns + patience_ns)

    def on_answer(self, correlation: int, failure: str | None, version: int) -> None:
        """The store has answered; the map that it has, of this version, is adopted already."""
        for name in [name for name, asked in self._asked.items() if asked == correlation]:
            self._timers.stop(name)
            self._on_answer(name, failure, version)

    def _on_answer(self, name: str, failure: str | None, version: int) -> None:
        del self._asked[name]
        if name == "check":
            checkers, self._checkers, trouble = self._checkers, [], self._trouble(failure, version)
            for then in checkers:
                then(trouble)
        elif name == "read":
            waiters, self._waiters = self._waiters, []
            result: dict[str, Any] | BusKVError = self._node.map.public()
            if failure is not None:
                result = ShardUnavailable(f"the map's store does not answer: {failure}")
            for answer in waiters:
                answer(result)
        elif failure is not None:
            self._timers.start("fetch", self._node.now_ns + SECOND_NS)
        elif self._is_wanted:
            self.fetch()

    def _trouble(self, failure: str | None, version: int) -> str:
        """What is wrong with the store; empty: nothing."""
        if failure is not None:
            return (
                f"the store of the shard map does not answer, so no shard changes hands: {failure}"
            )
        if version >= self._known_version:
            return ""
        has = f"has version {version} only" if version else "has lost it"
        return (
            f"the store of the shard map {has}, and nodes remember version {self._known_version}: "
            "see bus-kv doctor, and bus-kv doctor --restore-map"
        )

    @property
    def is_busy(self) -> bool:
        return bool(self._waiters or self._checkers)

    def on_deadline(self, now_ns: int) -> None:
        for name in self._timers.pop_due(now_ns):
            if name == "fetch":
                self.fetch_now()
            else:
                self._on_answer(name, "no answer in time", 0)
