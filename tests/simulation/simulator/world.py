"""The world of one run: the virtual clock, the event queue, the random generators and a digest of all events."""

from __future__ import annotations

import hashlib
import heapq
import random
from typing import TYPE_CHECKING

from tests.simulation.simulator.describe import describe_message

if TYPE_CHECKING:
    from collections.abc import Callable

START_NS = 1_700_000_000_000_000_000
MICROSECOND_NS = 1_000
MILLISECOND_NS = 1_000_000
SECOND_NS = 1_000_000_000
POLL_NS = 10 * MILLISECOND_NS


class Violation(AssertionError):
    """A broken guarantee. The message names it, and the seed replays it."""


class World:
    def __init__(self, seed: int, trace: bool = False) -> None:
        self.seed = seed
        self.now_ns = START_NS
        self.on_trace: Callable[[str, str], None] | None = self._print if trace else None
        """Receives (process, description) for every event, if set."""
        self.events = 0
        self._order = 0
        self._heap: list[tuple[int, int, Callable[[], object]]] = []
        self._digest = hashlib.blake2b(digest_size=16)

    def random(self, purpose: str) -> random.Random:
        """Return a separate generator per purpose, so that an extra draw in one place affects no other."""
        return random.Random(f"{self.seed}/{purpose}")

    def at(self, when_ns: int, action: Callable[[], object]) -> None:
        self._order += 1
        heapq.heappush(self._heap, (max(when_ns, self.now_ns), self._order, action))

    def after(self, delay_ns: int, action: Callable[[], object]) -> None:
        self.at(self.now_ns + delay_ns, action)

    def run_until(self, end_ns: int, done: Callable[[], bool] = lambda: False) -> None:
        """Run events until `end_ns`, or until `done` returns true."""
        while self._heap and self._heap[0][0] <= end_ns and not done():
            self.now_ns, _, action = heapq.heappop(self._heap)
            self.events += 1
            action()
        if not done():
            self.now_ns = max(self.now_ns, end_ns)

    def poll_until(self, end_ns: int, done: Callable[[], bool]) -> None:
        """Like `run_until`, for a condition that is too expensive to check after every event."""
        while self.now_ns < end_ns and not done():
            events = self.events
            while self.now_ns < end_ns and self.events == events:
                self.run_until(self.now_ns + POLL_NS)

    def note(self, who: str, what: str, body: bytes = b"") -> None:
        """Add an event to the digest and to the trace."""
        self._digest.update(f"{self.now_ns}|{who}|{what}|".encode())
        self._digest.update(body)
        if self.on_trace is not None:
            self.on_trace(who, describe_message(what[3:], body) if what.startswith("-> ") else what)

    def _print(self, who: str, what: str) -> None:
        print(f"{(self.now_ns - START_NS) / 1e9:10.6f}  {who:<10} {what}")

    @property
    def digest(self) -> str:
        return self._digest.hexdigest()
