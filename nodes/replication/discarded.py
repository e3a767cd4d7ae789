"""The entries that this replica has discarded, until the group's log records their rollback.

A discarded entry is lost for good once another entry is committed at its place (R2). The replica then reports it to the
primary, which records the rollback in the group's log. So the oplog of every replica has each operation once, however
many replicas report it. Then the node announces the rollback and deletes the entry.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import DiscardedRead, EntryRow
from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.entry import decode_entry
from nodes.replication.status import Status

if TYPE_CHECKING:
    from collections.abc import Callable

    from nodes.replication.local_log import LocalLog

ROLLED_BACK = "rolled_back"
RETRY_NS = 2000 * MILLISECOND_NS
VERSIONS_MAX = 100
"""Versions that one event names; it tells the count of all."""


class Discarded:
    def __init__(
        self,
        log: LocalLog,
        ask_primary: Callable[[dict[str, Any], Callable[[dict[str, Any]], None]], None],
    ) -> None:
        self._log, self._ask_primary = log, ask_primary
        self.is_due = False
        """There may be entries whose rollback is not in the log."""
        self._told = 0
        """Place up to which discarded entries may be deleted."""
        self._asked = 0
        """Number of the current report; answers to earlier ones are ignored."""
        self._again_ns = 0

    def found(self) -> None:
        """Entries were discarded, by this process or an earlier one."""
        self.is_due, self._again_ns = True, 0

    def next_ns(self) -> int:
        is_told = self.is_due and self._log.status in (Status.FOLLOWING, Status.ACTIVE)
        return self._again_ns if is_told else NEVER_NS

    def tell_if_due(self) -> None:
        """Begin the next report, at the end of a turn."""
        log = self._log
        if self.next_ns() > log.now_ns:
            return
        self._asked += 1
        self._again_ns = log.now_ns + RETRY_NS
        query = DiscardedRead(0, log.group.id, self._told, log.entry_bytes_max)
        log.environment.ask(query, partial(self._on_rows, self._asked))

    def _on_rows(self, asked: int, rows: list[tuple[int, EntryRow]], failure: str | None) -> None:
        if asked != self._asked or failure is not None:
            return
        log = self._log
        self.is_due = bool(rows)
        settled: list[EntryRow] = []
        for _, row in rows:
            if decode_entry(row.body).first > log.commit_seq:
                break  # nothing is committed in its place yet
            settled.append(row)
        if settled:
            place = rows[len(settled) - 1][0]
            epoch, token = log.promised
            bodies = [row.body for row in settled]
            fields = {
                "type": ROLLED_BACK, "group": log.group.id, "epoch": epoch, "token": token,
                "entries": bodies,
            }  # fmt: skip
            noted = partial(self._on_noted, asked, place, bodies)
            self._ask_primary(fields, noted)

    def _on_noted(
        self, asked: int, place: int, bodies: list[bytes], answer: dict[str, Any]
    ) -> None:
        if asked != self._asked or answer["type"] != "noted":
            return
        entries = [decode_entry(bodies[at]) for at in answer["lost"] if at < len(bodies)]
        versions = [
            (entry.epoch, seq) for entry in entries for seq in range(entry.first, entry.last + 1)
        ]
        if versions:
            log = self._log
            log.environment.announce(
                {
                    "group": log.group.id, "type": ROLLED_BACK, "node": log.node,
                    "epoch": log.promised[0], "versions": versions[:VERSIONS_MAX],
                    "count": len(versions),
                }
            )  # fmt: skip
        self._told, self._again_ns = place, 0
