"""A watch and a series of backups that run through the faults, and their checks against the operation log."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import accumulate, zip_longest
from math import inf
from time import monotonic_ns
from typing import TYPE_CHECKING

import bus_kv
from bus_kv.errors import BusKVError
from bus_kv.tools.backup.folder import BackupError, Folder, rows_of
from bus_kv.tools.backup.state import chains, state
from bus_kv.tools.backup.take import Backup
from tests.chaos.checker import grouped_by_key
from tests.chaos.cluster import in_time
from tests.chaos.history import Logged, printable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
    from pathlib import Path

    from bus_kv.client.client import Client
    from bus_kv.runtime.connection import ConnectOptions
    from tests.chaos.history import Call

PREFIX = b"hot/"
FULL_EVERY = 4
_PAUSE_S = 1.0


@dataclass(frozen=True, slots=True)
class TakenBackup:
    id: str
    began_ns: int
    ended_ns: int
    records: list[Logged] = field(default_factory=list)
    """What a restore of it would have."""


class Readers:
    def __init__(self, folder: Path) -> None:
        self.watched: list[Logged] = []
        self.backups: list[TakenBackup] = []
        self._folder = Folder(str(folder))
        self._failures: list[str] = []
        self._progress = asyncio.Event()

    @asynccontextmanager
    async def running(self, options: ConnectOptions) -> AsyncIterator[None]:
        async with bus_kv.connect(options=options) as db:
            tasks = [asyncio.create_task(self._watch(db)), asyncio.create_task(self._back_up(db))]
            try:
                yield
            finally:
                for task in tasks:
                    task.cancel()
                for task in tasks:
                    with suppress(asyncio.CancelledError):
                        await task

    async def until_current(self, changes: int) -> None:
        """Wait until the watch has as many changes, and a new backup is complete. Raises ClusterError."""
        now_ns = monotonic_ns()
        async with in_time("after healing, the watch or the backups did not catch up"):
            while not self._failures:
                if len(self.watched) >= changes and self.backups and self.backups[-1].began_ns > now_ns:
                    return
                self._progress.clear()
                await self._progress.wait()

    async def _watch(self, db: Client) -> None:
        try:
            async for change in db.watch(PREFIX, since="beginning", timeout_s=None):
                self.watched.append(Logged(change.version, change.op, change.key, change.value))
                self._progress.set()
        except BusKVError as error:
            self._fail(f"the watch ended: {error}")

    async def _back_up(self, db: Client) -> None:
        while not self._failures:
            backup, began_ns = Backup(db, self._folder, lambda _note: None, history="all"), monotonic_ns()
            try:
                await backup.plan(full=len(self.backups) % FULL_EVERY == 0)
                manifest = await backup.take(lambda _rows: None)
            except (BusKVError, BackupError) as error:
                if not (isinstance(error, BusKVError) and error.retriable):
                    self._fail(f"a backup failed: {error}")
            else:
                self.backups.append(TakenBackup(manifest.id, began_ns, monotonic_ns()))
                self._progress.set()
            await asyncio.sleep(_PAUSE_S)

    def _fail(self, violation: str) -> None:
        self._failures.append(violation)
        self._progress.set()

    def check(self, log: Sequence[Logged], calls: Sequence[Call]) -> Iterator[str]:
        """Read the backups, and compare them and the watch with the complete log."""
        log = [Logged(row.version, row.kind, row.key, row.value) for row in log]  # readers do not see the client
        changes: list[Logged] = []
        for backup in self.backups:
            manifest = self._folder.manifest(backup.id)
            backup.records.extend(_logged(state(self._folder, chains(self._folder, manifest)["default"])))
            changes += _logged(self._folder.read_tables([file for file in manifest.files if file.changes]))
        yield from self._failures
        yield from check_changes("the watch", self.watched, log)
        yield from check_changes("the history in the backups", changes, log)
        yield from check_moments(self.backups, log, calls)


def _logged(tables: Iterable[object]) -> list[Logged]:
    rows = [row for table in tables for row in rows_of(table) if row.key.startswith(PREFIX)]
    return [Logged((row.epoch, row.seq), row.op, row.key, row.value) for row in rows]


def check_changes(reader: str, changes: Sequence[Logged], log: Sequence[Logged]) -> Iterator[str]:
    """Check that a reader has each change of the log once, in order per key."""
    own, logged = grouped_by_key(changes), grouped_by_key(log)
    for key in sorted(own.keys() | logged.keys()):
        for found, expected in zip_longest(own[key], logged[key]):
            if found != expected:
                yield f"{reader} has {found} where the log has {expected}"
                break


def check_moments(backups: Sequence[TakenBackup], log: Sequence[Logged], calls: Sequence[Call]) -> Iterator[str]:
    """Check that each backup is the state of all keys at one moment while it ran.

    A state begins after the invocation of its write, and ends before any later write of its key has returned.
    """
    writes = {(c.key, c.version): c for c in calls if c.is_acknowledged_write and c.level != "one"}
    lives: dict[bytes, dict[Logged | None, list[tuple[float, float]]]] = {}
    """Key → record, or None for absent → the times in which the key may have had that state."""
    for key, rows in grouped_by_key(log).items():
        own = [writes.get((key, row.version)) for row in rows]
        begins_ns = accumulate([call.invoked_ns if call else 0 for call in own], max, initial=0)
        ends_ns = accumulate([(call and call.returned_ns) or inf for call in own[::-1]], min, initial=inf)
        states = [None, *[None if row.value is None else row for row in rows]]
        lives[key] = {}
        for record, begin_ns, end_ns in zip(states, begins_ns, [*ends_ns][::-1], strict=True):
            lives[key].setdefault(record, []).append((begin_ns, end_ns))
    for backup in backups:
        records = {record.key: record for record in backup.records}
        moments: list[tuple[float, float]] = [(backup.began_ns, backup.ended_ns)]
        for key in sorted(records.keys() | lives.keys()):
            times = lives.get(key, {}).get(records.get(key), [])
            moments = sorted({(max(a, b), min(y, z)) for a, y in moments for b, z in times if max(a, b) <= min(y, z)})
            if not moments:
                found = records.get(key) or f"no {printable(key)}"
                yield f"backup {backup.id} is not one moment: it has {found}, which fits no time of its other keys"
                break
