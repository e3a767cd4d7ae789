"""A real log file, with calls that wait for their result."""

import queue
from pathlib import Path
from typing import Any

from bus_kv.core.disk import Append, EntryRow, ReplicaRow
from bus_kv.core.machine import AppendCompleted
from nodes.storage.log import NodeLog
from tests.support.command import DEADLINE_S


class Log:
    """A running log with its events."""

    def __init__(self, directory: Path) -> None:
        self.log = NodeLog(directory, "n1")
        self.events: queue.Queue[Any] = queue.Queue()
        self.log.start(self.events.put, self.events.put)

    def append(self, ticket: int, *entries: EntryRow) -> None:
        """The first entry of a group creates its replica."""
        replicas = [ReplicaRow(row.group, 1, "", 0, {}) for row in entries if row.last == 1]
        self.log.append(Append(ticket, [*entries], replicas))

    def until_completed(self, ticket: int) -> None:
        while self.events.get(timeout=DEADLINE_S) != AppendCompleted(ticket):
            pass
