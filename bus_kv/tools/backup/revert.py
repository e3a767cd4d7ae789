"""Puts the keys that have changed in a period back into their live keyspace (DESIGN.md, "Reverting a period")."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from itertools import islice
from typing import Any, Literal, TypeAlias

import pyarrow as pa
import pyarrow.compute as pc

from bus_kv.client.client import Client
from bus_kv.client.results import Entry
from bus_kv.coordination.lock import PREFIX as LOCKS
from bus_kv.errors import CursorTooOld, PreconditionFailed
from bus_kv.runtime.clock import time_text
from bus_kv.tools.backup.folder import BackupError, BackupRow, Folder, rows_of, time_of
from bus_kv.tools.backup.moment import Moment
from bus_kv.tools.backup.restore import add_live_purges
from bus_kv.tools.backup.sql import lineage
from bus_kv.tools.backup.take import changes_until, cursor_now

Outcome: TypeAlias = Literal["put", "deleted", "unchanged", "expired", "left_alone", "expiry_unknown"]
"""`unchanged`: the key already is as it was. `expired`: it is absent, and its old value would have expired by now.
`left_alone`: it differs, but was written after the period. `expiry_unknown`: it had outlived its saved expiry time at
the start, by refreshes that no backup has. It is left alone too."""

BATCH_KEYS = 500
EXPIRE_LAG_MS = 1000
"""The log has the expiry of a key after this time at the latest, unless its group is overloaded."""
_BESIDE = "restore beside it with --at, --keyspace and --as, and copy the keys that you need"


class Revert:
    """The keys with a prefix that have changed after `at` and up to `until`, which are as in `Moment`.

    The constructor reads the backups, and blocks. All methods raise BackupError.
    """

    def __init__(
        self,
        folder: Folder,
        at: str | int,
        until: str | int,
        keyspaces: Collection[str],
        prefix: bytes,
        warn: Callable[[str], None],
    ) -> None:
        at_ms, until_ms = [time_of(folder.find(own).id) if isinstance(own, str) else own for own in (at, until)]
        if at_ms >= until_ms:
            raise BackupError(f"--until {time_text(until_ms)} must be later than --at {time_text(at_ms)}")
        # Two runs may follow the same backup. Both moments must lie on the path that has each change once (B9).
        self._newest = folder.find()
        self._backups = lineage(folder, self._newest, at_ms, lambda _text: None)[::-1]
        path = {self._newest.id, *[id for backup in self._backups for id in (backup.id, backup.follows)]}
        ids = [id for id in folder.ids() if id in path]
        self.start, self.end = Moment(folder, at_ms, warn, ids), Moment(folder, until_ms, warn, ids)
        if not keyspaces:
            known = {**self.start.keyspaces, **self.end.keyspaces}
            gaps = {name: reason for backup in self._backups for name, reason in backup.gaps.items() if name in known}
            keyspaces = [name for name in known if name not in gaps] or known
            for name in known.keys() - {*keyspaces}:
                warn(f"keyspace {name} is left out, because some of its changes are not known: {gaps[name]}")
        self.keys = {name: self._changed(name, prefix) for name in keyspaces}
        """For each keyspace the keys that are not done yet, and whether each was written after the period."""

    def _changed(self, keyspace: str, prefix: bytes) -> dict[bytes, bool]:
        folder, keys = self.start.folder, dict[bytes, bool]()
        (self.start if keyspace in self.start.keyspaces else self.end).require([keyspace])
        for backup in self._backups:
            if reason := backup.gaps.get(keyspace):
                raise BackupError(
                    f"backup {backup.id} lacks changes of keyspace {keyspace} ({reason}), so its later writes are not "
                    f"known: choose other keyspaces with --keyspace, or {_BESIDE}"
                )
            files = backup.changes(keyspace)
            for file, rows in zip(files, folder.read_tables(files, ["key", "op", "time"]), strict=True):
                # Locks belong to running programs, and their tokens must not go back.
                is_chosen = pc.and_not(pc.starts_with(rows["key"], prefix), pc.starts_with(rows["key"], LOCKS))
                is_after_start = pc.and_not(is_chosen, self.start.has(backup, file, rows))
                is_before_end = self.end.has(backup, file, rows)
                keys |= dict.fromkeys(rows["key"].filter(pc.and_(is_after_start, is_before_end)).to_pylist(), False)
                is_write = pc.and_(pc.is_valid(rows["time"]), pc.is_in(rows["op"], pa.array(["put", "delete"])))
                later = rows["key"].filter(pc.and_not(pc.and_(is_chosen, is_write), is_before_end))
                keys |= {key: True for key in later.to_pylist() if key in keys}
        return keys

    async def run(self, db: Client, keyspace: str, is_dry: bool) -> AsyncIterator[tuple[bytes, Outcome]]:
        """Put the keys of one keyspace back, and yield what was done to each (B13). Raises BusKVError too."""
        keys = self.keys[keyspace]
        await add_live_purges(db, self.start, [keyspace])
        watch = db.watch(keyspace=keyspace, since=self._newest.keyspaces[keyspace].cursor, keys_only=True)
        batches = self._batches(keyspace)
        while batch := await asyncio.to_thread(lambda: next(batches, None)):
            # The watch shows each write before this read, and the condition catches each one after it.
            entries = await db.get_many([key for key, _ in batch], keyspace=keyspace, consistency="quorum")
            try:
                async for changes in changes_until(db, keyspace, watch, await cursor_now(db, keyspace)):
                    keys |= {change.key: True for change in changes if change.key in keys and change.op != "expire"}
            except CursorTooOld as error:
                reason = error.message.rpartition(": ")[0] or error.message
                raise BackupError(
                    f"the writes to keyspace {keyspace} since the newest backup are not known ({reason}): {_BESIDE}"
                ) from None
            steps = [
                _put_back(db, keyspace, entry, row, self.start.time_ms, keys.pop(key), is_dry)
                for (key, row), entry in zip(batch, entries, strict=True)
            ]
            outcomes = await asyncio.gather(*steps, return_exceptions=True)
            for (key, _), outcome in zip(batch, outcomes, strict=True):
                if not isinstance(outcome, BaseException):
                    yield key, outcome
            for outcome in outcomes:
                if isinstance(outcome, BaseException):
                    raise outcome

    def _batches(self, keyspace: str) -> Iterator[list[tuple[bytes, BackupRow | None]]]:
        """Yield the changed keys, each with its record at the start. `run` removes each batch from `keys`."""
        keys = self.keys[keyspace]
        for table in self.start.state(keyspace) if keys and keyspace in self.start.keyspaces else ():
            is_changed = pa.array([key in keys for key in table["key"].to_pylist()], pa.bool_())
            rows = rows_of(table.filter(is_changed))
            for at in range(0, len(rows), BATCH_KEYS):
                yield [(row.key, row) for row in rows[at : at + BATCH_KEYS]]
        absent = iter([*keys])
        while batch := [*islice(absent, BATCH_KEYS)]:
            yield [(key, None) for key in batch]


async def _put_back(
    db: Client, keyspace: str, now: Entry, then: BackupRow | None, then_ms: int, is_written_later: bool, is_dry: bool
) -> Outcome:
    if then and then.expires_at is not None and then.expires_at < then_ms - EXPIRE_LAG_MS and not is_written_later:
        return "expiry_unknown"
    has_expired = then is not None and then.expires_at is not None and then.expires_at <= time.time() * 1000
    value, expires_at = (then.value or b"", then.expires_at) if then and not has_expired else (None, None)
    if now.value == value and (is_written_later or now.expires_at == expires_at):
        return "expired" if has_expired else "unchanged"
    if is_written_later:
        return "left_alone"
    options: dict[str, Any] = {"keyspace": keyspace, "consistency": "quorum"}
    options |= {"if_absent": True} if now.version is None else {"if_version": now.version}
    try:
        if not is_dry and value is None:
            await db.delete(now.key, **options)
        elif not is_dry and value is not None:
            await db.put(now.key, value, expires_at=expires_at, **options)
    except PreconditionFailed:
        return "left_alone"
    return "deleted" if value is None else "put"
