"""The deadlines of a machine."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from typing import Any, Generic, TypeVar

NEVER_NS = 2**62
"""Later than any deadline."""
STALE_MIN = 64
"""Stale heap entries that are always tolerated before the heap is rebuilt."""

Item = TypeVar("Item")


class Timers(Generic[Item]):
    """At most one deadline per key. The keys are all strings or all integers."""

    def __init__(self) -> None:
        self._running: dict[Any, tuple[int, Any]] = {}
        """Key -> (deadline, item)."""
        self._heap: list[tuple[int, Any]] = []
        """(deadline, key). The top is a running timer; other entries may be stale."""
        self.next_ns = NEVER_NS
        """The earliest deadline."""

    def __len__(self) -> int:
        return len(self._running)

    def __contains__(self, key: str | int) -> bool:
        return key in self._running

    def items(self) -> list[Item]:
        return [item for _, item in self._running.values()]

    def start(self, key: str | int, deadline_ns: int, item: Item | None = None) -> None:
        """Start or restart a timer. `pop_due` yields `item`, or the key if there is no item."""
        self._running[key] = (deadline_ns, key if item is None else item)
        heapq.heappush(self._heap, (deadline_ns, key))
        if len(self._heap) > STALE_MIN + 2 * len(self._running):
            self._heap = sorted([(ns, key) for key, (ns, _) in self._running.items()])
        self._drop_stale()

    def start_once(self, key: str | int, deadline_ns: int, item: Item | None = None) -> None:
        """Start a timer unless it is running."""
        if key not in self._running:
            self.start(key, deadline_ns, item)

    def start_by(self, key: str | int, deadline_ns: int, item: Item | None = None) -> None:
        """Start a timer unless it is running with an earlier deadline."""
        if key not in self._running or deadline_ns < self._running[key][0]:
            self.start(key, deadline_ns, item)

    def stop(self, key: str | int) -> bool:
        """Stop a timer. Return whether it was running."""
        if self._running.pop(key, None) is None:
            return False
        self._drop_stale()
        return True

    def pop_due(self, now_ns: int) -> Iterator[Item]:
        """Stop the timers that are due and yield their items, earliest first.

        The loop body may start and stop timers; a new timer waits for the next call.
        """
        due = []
        while self._heap and self._heap[0][0] <= now_ns:
            deadline_ns, key = heapq.heappop(self._heap)
            if key in self._running and self._running[key][0] == deadline_ns:
                due.append((deadline_ns, key))
        for entry in due:  # each one keeps running until it is yielded
            heapq.heappush(self._heap, entry)
        for _, key in dict.fromkeys(due):
            deadline_ns, item = self._running.get(key, (NEVER_NS, key))
            if deadline_ns <= now_ns:
                self.stop(key)
                yield item

    def _drop_stale(self) -> None:
        while self._heap:
            self.next_ns, key = self._heap[0]
            timer = self._running.get(key)
            if timer is not None and timer[0] == self.next_ns:
                return
            heapq.heappop(self._heap)
        self.next_ns = NEVER_NS
