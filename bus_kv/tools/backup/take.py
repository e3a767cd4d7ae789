"""Takes a backup: scans each keyspace if necessary, and reads its changes up to a cut (DESIGN.md, "Backup")."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Any, Literal

import bus_kv
from bus_kv.client.client import Client
from bus_kv.client.watch import Change, Watch
from bus_kv.errors import BusKVError, CursorTooOld, KeyspaceUnknown, PreconditionFailed
from bus_kv.knobs import SCAN_LIMIT_MAX
from bus_kv.protocol.admin_replies import TakenCut
from bus_kv.protocol.batch import as_version
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.ranges import keyspace_in, position_of
from bus_kv.protocol.watch import BEGINNING, RANGES_VERSION, Cursor, divided, joined, log_position, point_at
from bus_kv.runtime.clock import time_text
from bus_kv.tools.backup.export import export, keep_cut, refresh_scans, refreshed
from bus_kv.tools.backup.folder import (
    DETAILS,
    BackupError,
    BackupRow,
    Chain,
    DataFile,
    Folder,
    Manifest,
    Options,
    Saved,
    backup_id,
    table_of_changes,
    table_of_records,
    time_of,
)
from bus_kv.tools.backup.history import objection, usable_chains

FILE_BYTES, FILE_ROWS = 32 << 20, 250_000
"""Size of a file before compression. A file is held in memory while it is written or read."""
RESTARTS_MAX = 3
PURGE_CUTS_MAX = 3
"""New cuts that a run takes because of the purges in one keyspace."""
CUT_RETRY_FOR_S, REPORT_S = 60.0, 10.0
NEW_CUTS_MAX, NEW_CUT_PAUSE_S = 150, 5.0
"""Cuts that a failover, a move or a restart may spoil. The pauses between them add up to ten minutes."""
CHECK_CUT_POLLS = 50
AHEAD_MS_MAX = 60_000
"""A backup is dated at most this far ahead of the local clock, because all later ones get later dates."""
MISDATED_MS = 500
TXN_IDS_FORMAT = 3
REPLACED = "it was replaced, or deleted and created again"


@dataclass(slots=True)
class _Files:
    """A sequence of files, with the Arrow tables for the next one and their totals."""

    keyspace: str
    written: list[DataFile] = field(default_factory=list)
    tables: list[Any] = field(default_factory=list)
    rows: int = 0
    size: int = 0


class _KeyspaceProgress:
    """The progress of one keyspace."""

    def __init__(self, keyspace: str, cursor: str, recovered: int) -> None:
        self.keyspace = keyspace
        self.cursor = cursor
        """The cut up to which the changes are read. A full backup begins at a cut before its scan."""
        self.continues: Saved | None = None
        self.recovered = recovered
        """The epoch of the cluster's last forced recovery when the stream began."""
        self.is_scanned = False
        self.purge_cuts = 0
        self.wants_cut = False
        """Whether a purge after `cursor` may have removed changes before they were read."""
        self.history, self.state, self.refreshes = _Files(keyspace), _Files(keyspace), _Files(keyspace)
        self.gap: str | None = None


class Backup:
    """One run: `plan`, then `take`. Both raise BackupError and BusKVError.

    `note` receives lines for the operator. `details` and `history` are the options of `bus-kv backup`.
    """

    def __init__(
        self,
        db: Client,
        folder: Folder,
        note: Callable[[str], None],
        *,
        details: bool = False,
        history: Literal["new", "all", "none"] = "new",
    ) -> None:
        self._db, self._folder, self._note = db, folder, note
        self._details, self._history = details, history
        self._advance: Callable[[int], None] = lambda _rows: None
        self._run = secrets.token_hex(8)
        self._file_count = self._row_count = self._new_cuts = self._format = 0
        self._wanted: Collection[str] = ()
        self._is_forced = False
        self._previous: Manifest | None = None
        self._cut = TakenCut(0, 0, {})
        """The newest reply to `cut`."""
        self._streams: dict[str, _KeyspaceProgress] = {}
        self._restarts = Counter[str]()

    async def plan(self, keyspaces: Collection[str] = (), *, full: bool = False) -> list[str]:
        """Choose the chains of these keyspaces (default: all). Return the keyspaces that get a full backup."""
        self._wanted, self._is_forced = keyspaces, full
        self._previous = await asyncio.to_thread(self._folder.newest_readable)
        await self._take_cut()
        self._format = (await self._db.map()).format
        if self._previous is not None and not full:
            chains = await asyncio.to_thread(
                usable_chains, self._folder, self._previous, self._cut.keyspaces, self._note
            )
            for name in chains.keys() & self._streams.keys():
                self._streams[name].cursor = chains[name].cursor
                self._streams[name].continues = chains[name]
        return [name for name, stream in self._streams.items() if stream.continues is None]

    async def take(self, advance: Callable[[int], None]) -> Manifest:
        """Write the backup. `advance` receives the number of rows so far. After a failure the files are deleted."""
        self._advance = advance
        try:
            while not await self._read_all():
                await self._take_cut()
        except BaseException:
            with suppress(BackupError):
                await asyncio.to_thread(self._folder.delete_run, self._run)
            raise
        time_ms = min(self._cut.time, round(time.time() * 1000) + AHEAD_MS_MAX)
        if self._previous is not None:
            time_ms = max(time_ms, time_of(self._previous.id) + 1)  # a clock may go back
        id = backup_id(time_ms, self._run)
        keyspaces = {name: self._saved(id, self._streams[name]) for name in sorted(self._streams)}
        manifest = Manifest(id, time_ms, bus_kv.__version__, keyspaces, options=Options([*self._wanted], self._details))
        if abs(time_ms - self._cut.time) > MISDATED_MS:
            manifest = replace(manifest, is_misdated=True)
            self._note("no time next to this backup can be restored, because a clock is wrong or was: check the clocks")
        if self._previous is not None:  # the history of a folder begins wherever its first backup finds it
            gaps = {name: "it was deleted" for name in self._previous.keyspaces if name not in keyspaces}
            gaps |= {name: stream.gap for name, stream in self._streams.items() if stream.gap}
            manifest = replace(manifest, follows=self._previous.id, gaps=gaps)
        # The files stay if this fails, because the manifest may have been stored all the same.
        await asyncio.to_thread(self._folder.commit, manifest)
        for name, reason in manifest.gaps.items():
            self._note(
                f"keyspace {name} is not covered since the last backup, because some changes are missing: {reason}"
            )
        completed = [(name, Cursor.decode(saved.cursor).identity, time_ms) for name, saved in keyspaces.items()]
        try:
            async with asyncio.timeout(REPORT_S):
                await self._db.admin("backups", {"completed": completed})
        except (BusKVError, TimeoutError):
            self._note("the backup is complete, but the console will not show it: no coordinator has stored its time")
        return manifest

    async def _take_cut(self) -> None:
        """Take a cut, and begin a full backup there for each keyspace that has no stream."""
        deadline_s, is_reported = time.monotonic() + CUT_RETRY_FOR_S, False
        while True:
            try:
                self._cut = shaped(await self._db.admin("cut", {}), TakenCut)
                break
            except BusKVError as error:
                if not error.retriable or time.monotonic() > deadline_s:
                    raise
                if not is_reported:
                    self._note(f"the backup waits: {error.message.removesuffix('; send it again')}")
                is_reported = True
            await asyncio.sleep(0.5)

        existing = self._cut.keyspaces
        names = self._wanted or existing
        if unknown := [name for name in names if name not in existing]:
            raise KeyspaceUnknown(f"there is no keyspace {unknown[0]!r}; see `bus-kv keyspaces list`")
        if self._previous and (reason := objection(self._previous, existing, names, self._is_forced)):
            raise BackupError(f"this must not become the newest backup in {self._folder.name}: {reason}")
        for name in self._streams.keys() - names:
            await self._discard(name)
        for name in names:
            self._streams.setdefault(name, _KeyspaceProgress(name, existing[name].cursor, self._cut.recovered))

    async def _read_all(self) -> bool:
        """Do the scans that are due, or else read the changes up to the cut (B3). Return False for a new cut."""
        streams = [*self._streams.values()]
        unscanned = [stream for stream in streams if not (stream.continues or stream.is_scanned)]
        if not (unscanned or await self._read_refreshes(streams)):
            return False
        for stream in unscanned or streams:
            try:
                if unscanned:
                    await self._read_history(stream)
                    await self._scan(stream)
                else:
                    await self._read_changes(stream)
                await self._write(stream.state)
            except (CursorTooOld, KeyspaceUnknown) as error:
                name = stream.keyspace
                reason = "it was deleted" if isinstance(error, KeyspaceUnknown) else error.message
                reason = reason.rpartition(": ")[0] or reason  # without the advice for watchers
                self._restarts[name] += 1
                if self._restarts[name] > RESTARTS_MAX:
                    raise BackupError(
                        f"keyspace {name} loses its history faster than it is read ({reason}): raise "
                        "its history_s, or the knobs oplog_keep_s and oplog_keep_mb on all nodes"
                    ) from None
                self._note(f"the backup of keyspace {name} begins again, in full: {reason}")
                await self._discard(name)
        return not unscanned and len(self._streams) == len(streams) and not any(s.wants_cut for s in streams)

    async def _read_history(self, stream: _KeyspaceProgress) -> None:
        """Read the changes between the last backup and the cut at which a full one begins, or note why not (B9)."""
        name, end, previous = stream.keyspace, Cursor.decode(stream.cursor), self._previous
        if self._history == "none" or not (previous or self._history == "all"):
            stream.gap = "the backup had --history none"
            return
        since, stream.gap = _resumed(previous.keyspaces.get(name) if previous else None, end)
        while True:
            try:
                await self._copy_changes(stream.history, since, end)
                break
            except CursorTooOld as error:
                if "cursor" not in error.detail:  # the cut itself is void
                    raise
                since, reason = error.cursor, error.message.rpartition(": ")[0].partition("; ")[0]
                if (until_ms := error.detail.get("since")) is not None:
                    reason = f"the nodes had deleted its changes up to {time_text(until_ms)}"
                    reason += "" if previous and name in previous.keyspaces else ", or it was restored then"
                stream.gap = stream.gap or reason
        await self._write(stream.history)

    async def _scan(self, stream: _KeyspaceProgress) -> None:
        async with aclosing(export(self._db, stream.keyspace, Cursor.decode(stream.cursor))) as tables:
            async for records in tables:
                await self._add(stream.state, table_of_records(stream.keyspace, records))
        stream.is_scanned = True

    async def _read_refreshes(self, streams: list[_KeyspaceProgress]) -> bool:
        """Read the TTLs at the cut (B8), which primaries keep only for a minute. Return False for a new cut."""
        ends = {name: Cursor.decode(keyspace.cursor) for name, keyspace in self._cut.keyspaces.items()}
        scans = {s.keyspace: refresh_scans(s.keyspace, Cursor.decode(s.cursor), ends[s.keyspace]) for s in streams}
        keeping = asyncio.create_task(keep_cut(self._db, [scan for own in scans.values() for scan in own]))
        try:
            for stream in streams:
                name, own = stream.keyspace, stream.refreshes
                own.tables, own.rows, own.size = [], 0, 0  # those of a void cut
                async for items in refreshed(self._db, scans[name]):
                    rows = [
                        BackupRow(item["key"], None, "refresh", *as_version(item["version"]), item["expires_at"], None)
                        for item in items
                    ]
                    await self._add(own, table_of_changes(name, rows))
                await self._write(own)
        except KeyspaceUnknown:
            return False
        except PreconditionFailed as error:
            self._new_cuts += 1
            if self._new_cuts > NEW_CUTS_MAX:
                raise BackupError(f"no cut lasts: {error.message.partition(';')[0]}; try it later") from None
            await asyncio.sleep(min(0.1 * self._new_cuts, NEW_CUT_PAUSE_S))
            return False
        finally:
            keeping.cancel()
        return True

    async def _read_changes(self, stream: _KeyspaceProgress) -> None:
        name, text = stream.keyspace, self._cut.keyspaces[stream.keyspace].cursor
        if stream.is_scanned and stream.recovered != self._cut.recovered:
            raise CursorTooOld("a forced recovery may have lost values that were read")
        reached = await self._copy_changes(stream.state, stream.cursor, Cursor.decode(text))
        purges = await self._purges_after(name, text) if reached != stream.cursor else []
        stream.cursor, stream.wants_cut = text, bool(purges) and stream.purge_cuts < PURGE_CUTS_MAX
        stream.purge_cuts += stream.wants_cut
        if purges and not stream.wants_cut:
            keys = len({row.key for row in purges})
            self._note(f"the backup of keyspace {name} omits the keys that were purged after its cut: {keys:,}")
            await self._add(stream.state, table_of_changes(name, purges))

    async def _copy_changes(self, files: _Files, since: str, end: Cursor) -> str | None:
        """Add the changes between a cursor and a cut. Return the cursor of the watch, which may be past the cut."""
        name, policy = files.keyspace, keyspace_in(end.prefix)[1]

        def is_inside(change: Change) -> bool:
            point = point_at(end.subranges, end.prefix + position_of(policy, change.key))
            return change.version <= log_position(point or BEGINNING)

        # Nodes of 0.3.0 name a transaction only in the details, which cost them three times as much.
        watch = self._db.watch(keyspace=name, since=since, details=self._details or self._format < TXN_IDS_FORMAT)
        async for changes in changes_until(self._db, name, watch, end):
            inside = [*filter(is_inside, changes)]
            rows = [BackupRow(c.key, c.value, c.op, *c.version, c.expires_at, c.time_ms) for c in inside]
            known = [c.details or {} for c in inside]
            if self._details:
                details = {c: [own.get("op" if c == "operation" else c) for own in known] for c in DETAILS}
            else:
                details = {"operation": ["purge" if c.purged else c.op for c in inside]}
                details["txn_id"] = [own.get("txn_id") or c.txn_id for c, own in zip(inside, known, strict=True)]
            await self._add(files, table_of_changes(name, rows, **details))
        return watch.cursor

    async def _purges_after(self, keyspace: str, cursor: str) -> list[BackupRow]:
        """Return the purges between a cut and now. Only they can have removed a change that was not read yet (E4)."""
        # The first poll fails if a forced recovery has lost a part of the cut meanwhile.
        watch = await self._db.watch(keyspace=keyspace, since=cursor, keys_only=True)
        return [
            BackupRow(c.key, None, "purge", *c.version, None, c.time_ms)
            async for changes in changes_until(self._db, keyspace, watch, await cursor_now(self._db, keyspace))
            for c in changes
            if c.purged
        ]

    async def _add(self, files: _Files, table: Any) -> None:
        if not table.num_rows:
            return
        files.tables.append(table)
        files.rows += table.num_rows
        files.size += table.nbytes
        self._row_count += table.num_rows
        self._advance(self._row_count)
        if files.size >= FILE_BYTES or files.rows >= FILE_ROWS:
            await self._write(files)

    async def _write(self, files: _Files) -> None:
        tables, files.tables, files.rows, files.size = files.tables, [], 0, 0
        if tables:
            self._file_count += 1
            path = f"data/{self._run}/{files.keyspace}-{self._file_count:06}.parquet"
            files.written.append(await asyncio.to_thread(self._folder.write_tables, path, tables))

    async def _discard(self, keyspace: str) -> None:
        stream = self._streams.pop(keyspace)
        for file in stream.history.written + stream.state.written + stream.refreshes.written:
            await asyncio.to_thread(self._folder.delete_file, file.path)

    def _saved(self, id: str, stream: _KeyspaceProgress) -> Saved:
        at_cut, files = self._cut.keyspaces[stream.keyspace], stream.state.written + stream.refreshes.written
        size = sum(file.bytes for file in files)
        previous, base, chain = None, id, Chain(1, size, 0)
        if stream.continues and self._previous:
            previous, base, old = self._previous.id, stream.continues.base, stream.continues.chain
            chain = Chain(old.backups + 1, old.full_bytes, old.change_bytes + size)
        return Saved(
            **at_cut.settings(),
            shards=at_cut.shards,
            split_at=at_cut.split_at,
            cursor=at_cut.cursor,
            files=files,
            previous=previous,
            base=base,
            chain=chain,
            history=stream.history.written,
        )


async def changes_until(db: Client, keyspace: str, watch: Watch, end: Cursor) -> AsyncIterator[list[Change]]:
    """Yield pages of changes until the watch has passed `end` in every range. Raises BusKVError."""
    watch.page_size, pause_s = SCAN_LIMIT_MAX, 0.0
    for poll in count(1):
        if _has_reached(Cursor.decode(watch.cursor or ""), end):
            return
        # A watch never passes the cut in a range that has lost its shard since, and may not fail there.
        if poll % CHECK_CUT_POLLS == 0 and not _has_reached(await cursor_now(db, keyspace), end):
            raise CursorTooOld("one of its shards was deleted")
        await asyncio.sleep(pause_s)
        changes = await watch.fetch(0)
        yield changes
        # A replica may learn of the last commits only with the next keepalive.
        pause_s = 0 if changes or watch.lag_ms else min(2 * pause_s + 0.005, 0.2)


async def cursor_now(db: Client, keyspace: str) -> Cursor:
    return Cursor.decode((await db.watch(keyspace=keyspace)).cursor or "")


async def continued_keyspaces(db: Client, backup: Manifest) -> list[str]:
    """Return the keyspaces of a backup that this cluster still has. A restored copy is another keyspace."""
    existing = (await db.map()).keyspaces
    return [
        name
        for name, saved in backup.keyspaces.items()
        if name in existing and (await cursor_now(db, name)).identity == Cursor.decode(saved.cursor).identity
    ]


async def take_next(
    db: Client, folder: Folder, note: Callable[[str], None], advance: Callable[[int], None]
) -> Manifest:
    """Take a backup with the options of the newest one, so that the folder's own schedule can continue it."""
    newest = await asyncio.to_thread(folder.find)
    options, existing = newest.options or Options([*newest.keyspaces], details=False), (await db.map()).keyspaces
    # A cluster that was restored from the folder may be a copy for tests, whose backup does not belong there.
    if not await continued_keyspaces(db, newest):
        raise BackupError("this is another cluster, or the keyspaces were deleted or replaced")
    backup = Backup(db, folder, note, details=options.details)
    await backup.plan([name for name in options.keyspaces if name in existing])
    return await backup.take(advance)


def _resumed(saved: Saved | None, end: Cursor) -> tuple[str, str | None]:
    """Return the cursor at which the changes after a backup begin, and why those that it skips are gone."""
    beginning = replace(end, subranges=[subrange._replace(point=BEGINNING) for subrange in end.subranges])
    since = Cursor.decode(saved.cursor) if saved else beginning
    if (since.prefix, since.identity) != (end.prefix, end.identity):
        return beginning.encode(), REPLACED
    kept = since.replaced([subrange for subrange in end.subranges if subrange.point == BEGINNING])
    return kept.encode(), None if joined(kept.subranges) == joined(since.subranges) else "one of its shards was deleted"


def _has_reached(cursor: Cursor, end: Cursor) -> bool:
    """Return whether a watch has delivered everything up to a cut. Raises CursorTooOld."""
    if (cursor.prefix, cursor.identity) != (end.prefix, end.identity):
        raise CursorTooOld(REPLACED)
    for subrange in divided(cursor.subranges, [subrange.start for subrange in end.subranges]):
        own, wanted = subrange.point or BEGINNING, point_at(end.subranges, subrange.start) or BEGINNING
        if wanted == BEGINNING != own:
            raise CursorTooOld("one of its shards was deleted or created")
        # With an older map version the point may lie in a range that was deleted and created again.
        if log_position(own) < log_position(wanted) or own[RANGES_VERSION] < wanted[RANGES_VERSION]:
            return False
    return True
