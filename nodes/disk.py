"""A node's machine sees its disk as queries that a later turn answers, and one append to the log per turn."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Any

from bus_kv.core.disk import Append, DiskQuery, EntryRow, Failed, ReplicaRow, Result, Truncation, Watermark
from bus_kv.core.effects import Effects
from bus_kv.protocol.amnesia import AmnesiaByGroup


class NodeDisk:
    def __init__(self, effects: Effects) -> None:
        self._effects = effects
        self.detached_ranges: dict[str, Watermark] = {}
        """The detached ranges of handoffs on this disk, by name."""
        self.log_stalled = self.flush_stalled = ""
        """The reasons why the log and the state cannot write, or empty."""
        self.after_append: list[Callable[[], None]] = []
        """Callbacks that wait for this turn's append."""
        self._deleted: list[str] = []
        self._set_aside: list[str] = []
        self._amnesia: AmnesiaByGroup | None = None
        self._is_probe = False
        """These four become the fields of this turn's `Append`."""
        self._tickets = count(1)
        self.queries: dict[int, Callable[[Any], None]] = {}
        """The callbacks of the queries in progress, by ticket."""

    @property
    def trouble(self) -> str:
        """The reason why this node cannot write, or empty."""
        if self.log_stalled:
            return f"cannot write its log: {self.log_stalled}"
        return f"cannot write its state: {self.flush_stalled}" if self.flush_stalled else ""

    def query(self, query: DiskQuery[Result], on_result: Callable[[Result | Failed], None] = lambda _: None) -> None:
        """Submit a query to the state or the log. A later turn calls `on_result`, exactly once."""
        query.ticket = next(self._tickets)
        self.queries[query.ticket] = on_result
        self._effects.append(query)

    def when_durable(self, on_durable: Callable[[], None]) -> None:
        """Call `on_durable` when everything that this turn appends is on disk."""
        self.after_append.append(on_durable)

    def probe(self, on_durable: Callable[[], None]) -> None:
        """Write to the log at the end of the turn, even if nothing has changed. Then call `on_durable`."""
        self._is_probe = True
        self.when_durable(on_durable)

    def store_amnesia(self, amnesia: AmnesiaByGroup) -> None:
        """Write the changed `amnesia` to the log at the end of the turn."""
        self._amnesia = {**amnesia}
        self.when_durable(lambda: None)

    def forget_replica(self, group: str, keep_entries: bool) -> None:
        """Delete a replica from the log at the end of the turn."""
        (self._set_aside if keep_entries else self._deleted).append(group)

    def take_append(
        self, entries: list[EntryRow | Truncation], rows: list[ReplicaRow], map: dict[str, Any] | None
    ) -> tuple[Append, list[Callable[[], None]]]:
        """End the turn. Return its append, and the callbacks that wait for it."""
        append = Append(next(self._tickets), entries, rows, map, self._deleted, self._set_aside)
        append.amnesia, append.is_probe, callbacks = self._amnesia, self._is_probe, self.after_append
        self._deleted, self._set_aside, self.after_append = [], [], []
        self._amnesia, self._is_probe = None, False
        return append, callbacks
