"""The output of a server's components, which waits for the end of the turn."""

from __future__ import annotations

import itertools

from bus_kv.core.machine import Effect, Warn
from bus_kv.errors import BusKVError

FOREIGN_NODES_MAX = 1000
"""Any client can publish heartbeats, so the names that are remembered need a limit."""


class Effects(list[Effect]):
    """The effects of the current turn, in order. All components of a server append to the same object."""

    def __init__(self) -> None:
        self.next_correlation = itertools.count(1).__next__
        self.dropped = Dropped()
        self._foreign: set[str] = set()

    def warn(self, text: str) -> None:
        self.append(Warn(text))

    def drop(self, kind: str, error: BusKVError) -> None:
        """Count an invalid message."""
        self.extend(self.dropped.note(kind, error))

    def warn_of_foreign(self, node: str) -> None:
        """Warn at the first message from a node of another cluster."""
        if node not in self._foreign and len(self._foreign) < FOREIGN_NODES_MAX:
            self._foreign.add(node)
            self.warn(f"node {node} belongs to another cluster and is ignored")


class Dropped:
    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        """Invalid messages that were dropped, by kind."""

    def note(self, kind: str, error: BusKVError) -> list[Warn]:
        """Count a dropped message. Return a warning for the 1st, 10th, 100th … of its kind."""
        count = self.counts[kind] = self.counts.get(kind, 0) + 1
        if str(count).strip("0") != "1":
            return []
        times = "" if count == 1 else f", {count} times by now"
        return [Warn(f"a {kind} message was dropped{times}: {error.message}")]
