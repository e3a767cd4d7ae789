"""Counts the disks behind each acknowledgement (R13), by reading the nodes' log files from outside."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from time import monotonic_ns
from typing import TYPE_CHECKING

from bus_kv.knobs import Knobs
from bus_kv.protocol.shard_map import majority

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from bus_kv.protocol.batch import Version
    from tests.chaos.history import Call

_LOG_NAME = "log.sqlite"
_ENDS_SQL = """
SELECT e.group_id, e.epoch, e.last FROM replicas r CROSS JOIN entries e
ON e.group_id = r.group_id AND e.last = (SELECT max(last) FROM entries WHERE group_id = r.group_id)
"""
VIOLATIONS_MAX = 10


class Disks:
    """The data directories in a folder. SQLite shows a reader only the commits that it has fsynced."""

    def __init__(self, folder: Path, knobs: Mapping[str, float]) -> None:
        factor = knobs.get("replication_factor", Knobs().replication_factor)
        self._folder, self._min_quorum = folder, knobs.get("min_copies") or majority(int(factor))
        self._ends: dict[str, dict[str, Version]] = {}
        """Disk -> group -> the greatest end of its log so far. A wiped disk keeps its entry under another name."""
        self._groups: dict[int, str] = {}
        """Epoch -> its group."""
        self._replicas: dict[str, set[str]] = {}
        """Node -> the groups in its log when it was last read."""
        self._deleted_ns: dict[str, int] = {}
        """Group -> when a read last found that a node had deleted its replica."""
        self.blocked: set[str] = set()
        """The nodes whose disks are not read now, because the reader would hang with them."""
        self.counted = 0
        self.violations: list[str] = []

    def check(self, call: Call) -> None:
        """Count the disks that have the version in a reply at QUORUM or ALL. Call this as soon as it arrives."""
        if call.version is None or call.level == "one":
            return
        holders, is_complete = self._holders(call.version), True
        for node in self._newest_first() if holders < self._min_quorum else ():
            is_complete &= self._read(node)
            if (holders := self._holders(call.version)) >= self._min_quorum:
                break
        if holders < self._min_quorum:
            # A repeated request may return a version whose epoch no log ended in when it was read.
            # A reply may also be read so late that its shard has moved on, and a log that had it is deleted.
            group = self._groups.get(call.version[0])
            if not is_complete or group is None or call.invoked_ns < self._deleted_ns.get(group, 0):
                return
        self.counted += 1
        if holders < self._min_quorum and len(self.violations) < VIOLATIONS_MAX:
            self.violations.append(f"durability: [{call}] is on {holders} of {self._min_quorum} disks")

    def _holders(self, version: Version) -> int:
        group = self._groups.get(version[0], "")
        return sum([ends.get(group, (0, 0)) >= version for ends in self._ends.values()])

    def _newest_first(self) -> list[str]:
        """Return the nodes that have a log. One that is only starting comes last, so it is rarely disturbed."""
        nodes = [p.name for p in self._folder.iterdir() if p.name in self.blocked or (p / _LOG_NAME).exists()]
        return sorted(nodes, key=lambda n: sorted(self._ends.get(n, {}).values())[::-1], reverse=True)

    def _read(self, node: str) -> bool:
        """Note where a node's logs end. Return False if its file cannot be read now, as while it is created."""
        if node in self.blocked:
            return False
        # A connection that stayed open would spare a killed node the recovery of its WAL.
        address = f"{(self._folder / node / _LOG_NAME).absolute().as_uri()}?mode=ro"
        try:
            with closing(sqlite3.connect(address, uri=True, timeout=0.1)) as db:
                rows = db.execute(_ENDS_SQL).fetchall()
        except sqlite3.Error:
            return False
        groups = {group for group, _, _ in rows}
        self._deleted_ns |= dict.fromkeys(self._replicas.get(node, groups) - groups, monotonic_ns())
        self._replicas[node] = groups
        ends = self._ends.setdefault(node, {})
        for group, epoch, last in rows:
            self._groups[epoch] = group
            ends[group] = max(ends.get(group, (0, 0)), (epoch, last))
        return True

    def before_wipe(self, node: str) -> None:
        """Remember what a disk had. A reply that it acknowledged may still be on its way."""
        self._read(node)
        self._replicas.pop(node, None)
        self._ends[f"{node}/{len(self._ends)}"] = self._ends.pop(node, {})
