"""The log on disk: SQLite in WAL mode, with an fsync per commit.

`append` queues rows for the log thread. The thread writes all queued rows in one transaction and reports
`AppendCompleted`. The next transaction accumulates during the fsync (group commit).

If the disk is full, the thread retries until there is space. Any other error of a write is fatal, because the contents
of the file are unknown after a failed fsync. A read that finds damage reports it, and fails.

SQLite ends its WAL silently at a bad byte. So each commit is recorded in another file (end_marker.py). A log that ends
before its end marker, or whose WAL shows damage, opens with `amnesia`.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import secrets
import sqlite3
import struct
import threading
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import reduce
from itertools import chain, groupby
from operator import xor
from pathlib import Path
from queue import SimpleQueue
from time import perf_counter_ns
from typing import Any

from bus_kv.core import disk
from bus_kv.core.counters import Durations
from bus_kv.core.disk import Append, EntryRow, ReplicaRow, Truncation
from bus_kv.core.machine import AppendCompleted, AppendStalled, DamageFound, Event
from bus_kv.protocol.amnesia import AMNESIA_FORMAT, NO_END, AmnesiaByGroup, DurableEnd, amnesia_after
from bus_kv.protocol.batch import ENTRY_BYTES
from bus_kv.protocol.format import FORMAT_OLDEST, UnusableFormat, check_format, stamp
from bus_kv.protocol.integrity import CHECKSUM_FORMAT
from bus_kv.runtime.background import NamedThread
from bus_kv.runtime.files import make_directory, sync_directory
from nodes.storage.damage import DamagedFiles, DiskError, DiskFull
from nodes.storage.end_marker import EndMarker, MarkerWriter, read_marker

LOG_NAME = "log.sqlite"
LOCK_NAME = "LOCK"
START_EMPTY = "move the data directory away and start the node with an empty one"
STALL_RETRY_S = 0.2
TRIM_BYTES, TRIM_ENTRIES = 256 << 10, 16
"""How much must be appended between two trims. A trim is a commit of its own, and appends wait for it."""
TRIM_EXTRA_ENTRIES = 8
ONE_STATEMENT_ENTRIES_MAX = 100
"""Largest number of entries written by a single autocommit INSERT. Every call into SQLite releases the GIL and must
regain it from a busy event loop, so fewer calls are faster."""
DISCARDED_BYTES_MAX = 256 << 20
"""Size limit of the table `discarded`. The oldest entries are deleted first."""
CHECKED_ENTRIES, CHECKED_BYTES = 1000, 4 << 20
"""What one step of `check_log` reads."""
STRUCTURE_BYTES_MAX = 256 << 20
"""SQLite checks its structure in one statement. That is skipped while the log is kept long for a lagging member."""
CHECKPOINT_PAGES = 1024
"""WAL pages that trigger a SQLite checkpoint. A larger value gives rarer but longer stalls."""

_WAL_HEADER = struct.Struct(">IIII8s8s")
"""Magic, format, page size, checkpoint number, salts, checksums."""
_WAL_FRAME = struct.Struct(">II8s8s")
"""Page number, database pages after a commit (0: no commit), salts, checksums."""


_SCHEMA = """
CREATE TABLE meta (name TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE replicas (
    group_id TEXT PRIMARY KEY, promised_epoch INTEGER NOT NULL, promised_nonce TEXT NOT NULL,
    opened_epoch INTEGER NOT NULL, record TEXT NOT NULL, base_seq INTEGER NOT NULL,
    checksum INTEGER NOT NULL
) WITHOUT ROWID;
CREATE TABLE entries (
    group_id TEXT NOT NULL, last INTEGER NOT NULL, epoch INTEGER NOT NULL,
    checksum INTEGER NOT NULL, body BLOB NOT NULL, PRIMARY KEY (group_id, last)
);
CREATE TABLE discarded (
    group_id TEXT NOT NULL, last INTEGER NOT NULL, epoch INTEGER NOT NULL,
    checksum INTEGER NOT NULL, body BLOB NOT NULL
);
CREATE TABLE map_shards (shard TEXT PRIMARY KEY, record TEXT NOT NULL) WITHOUT ROWID;
"""
"""`discarded` keeps the entries that a later epoch replaced, until the primary has recorded their rollback.

`entries` has rowids, so its keys are in an index of their own. Without them SQLite reads a whole entry to compare its
key. A log that release 0.3.0 has created has none, so no statement may use them."""


class NodeLog:
    """Owns the log entries, promises and last map of all replicas on one node. Opening it locks the data directory.

    The caller recovers with the methods of the last section, and then calls `start`. From then on only the log thread
    uses the file. Appends are atomic and become durable in their order. A read sees all earlier appends.
    """

    def __init__(self, directory: Path, node: str) -> None:
        self.path = directory / LOG_NAME
        self.format = FORMAT_OLDEST
        """The format of the data directory."""
        self.amnesia: AmnesiaByGroup = {}
        """The groups with amnesia, as of the opening (R15)."""
        self._marker: EndMarker
        self._marker_writer: MarkerWriter | None = None
        with ExitStack() as on_error, _disk_errors(self.path):
            self._lock = lock_directory(directory)
            on_error.callback(os.close, self._lock)
            # The opening thread uses the connection until `start`, and the log thread after that.
            self._db = sqlite3.connect(self.path, isolation_level=None, check_same_thread=False)
            on_error.callback(self._db.close)
            self._configure()
            is_wal_damaged = self._recover_wal()
            self.incarnation = self._identify(node)
            self._shard_checksums = _check_map(self._db, self.path)
            self._check_end(is_wal_damaged)
            on_error.pop_all()
        self.commits = Durations()
        self._queue: SimpleQueue[Append | disk.LogRead | disk.DiscardedRead | None] = SimpleQueue()
        """The work of the log thread. None ends it."""
        self._trims: dict[str, int] = {}
        """The seq up to which entries may be deleted, by group."""
        self._added = self._added_bytes = 0
        """Entries and bytes appended since the last trim, counted only while a trim is pending."""
        self._closing = threading.Event()
        self._thread = NamedThread(target=self._work, name="log", daemon=True)

    def start(self, on_event: Callable[[Event], object], on_failure: Callable[[DiskError], object]) -> None:
        """Start the log thread. It calls both callbacks."""
        self._on_event, self._on_failure = on_event, on_failure
        self._thread.start()

    # ---- from an append to its completion ----

    def append(self, append: Append) -> None:
        """Queue an append. `AppendCompleted` with this ticket or a later one reports that it is durable."""
        self._queue.put(append)

    def _work(self) -> object:
        """Run the log thread: commit everything that is queued, report it, then serve the reads."""
        is_open = True
        while is_open:
            work = [self._queue.get()]
            while not self._queue.empty():
                work.append(self._queue.get())
            appends, is_open = [item for item in work if isinstance(item, Append)], None not in work
            try:
                if appends:
                    self._commit_until_done(appends)
                    self._on_event(AppendCompleted(appends[-1].ticket))
                if appends and self._trims:
                    with suppress(DiskFull):  # a later trim catches up
                        self._trim_if_due(appends)
                for item in work:
                    if isinstance(item, disk.LogRead | disk.DiscardedRead):
                        self._on_event(self._read(item))
            except DiskError as error:
                return self._on_failure(error)
            except Exception as error:  # otherwise requests would hang on a dead thread
                return self._on_failure(DiskError(f"the log {self.path} failed: {error!r}"))
        return None

    def _commit_until_done(self, appends: list[Append]) -> None:
        """Commit the appends, retrying while the disk is full. Raises DiskError."""
        while True:
            began_ns = perf_counter_ns()
            try:
                self._commit(appends)
                self.commits.add(perf_counter_ns() - began_ns)
                self._write_marker()
                return
            except sqlite3.Error as error:
                if self._db.in_transaction:
                    self._db.execute("ROLLBACK")
                problem = _explain(self.path, error)
            if not isinstance(problem, DiskFull):
                raise problem
            self._on_event(AppendStalled(str(problem)))
            if self._closing.is_set():
                raise DiskError(f"{self.path}: closed while the disk was full")
            self._closing.wait(STALL_RETRY_S)

    def _commit(self, appends: list[Append]) -> None:
        """Write the appends in one transaction. SQLite fsyncs before the commit returns (synchronous = FULL)."""
        rows = [row for append in appends for row in append.entries]
        entries = [row for row in rows if isinstance(row, EntryRow)]
        has_metadata = any(a.replicas or a.map or a.deleted or a.set_aside or a.amnesia is not None for a in appends)
        if has_metadata or len(entries) < len(rows) or len(rows) > ONE_STATEMENT_ENTRIES_MAX:
            self._commit_statements(appends, rows)
        elif entries:  # the usual case
            values = ",".join(["(?,?,?,?,?)"] * len(entries))
            columns = chain(*map(_entry_columns, entries))
            self._db.execute(f"INSERT INTO entries VALUES {values}", [*columns])
            ends = self._marker.ends
            for row in entries:
                ends[row.group] = DurableEnd(ends.get(row.group, NO_END).promised, (row.epoch, row.last))
        elif any(append.is_probe for append in appends):  # any other empty append only waits for the earlier ones
            self._put_meta("probe", secrets.token_hex(4))  # SQLite would not write an unchanged row

    def _write_marker(self) -> None:
        """Record the last commit, before anything is acknowledged for it."""
        if self._marker_writer:
            self._marker_writer.write(self._marker)
        elif self.format >= AMNESIA_FORMAT:  # the previous release would not keep the end marker current
            with suppress(OSError):
                self._marker_writer = MarkerWriter(self.path.parent, self._marker)

    def _commit_statements(self, appends: list[Append], rows: list[EntryRow | Truncation]) -> None:
        """Commit the general case: entries and truncations in order, then promises, removals and the map."""
        replicas = [_replica_columns(row) for append in appends for row in append.replicas]
        aside = [(group,) for append in appends for group in append.set_aside]
        deleted = [(group,) for append in appends for group in append.deleted]
        self._db.execute("BEGIN IMMEDIATE")
        for is_truncation, run in groupby(rows, lambda row: isinstance(row, Truncation)):
            if is_truncation:
                self._truncate([row for row in run if isinstance(row, Truncation)])
            else:
                entries = [_entry_columns(row) for row in run if isinstance(row, EntryRow)]
                self._db.executemany("INSERT INTO entries VALUES (?,?,?,?,?)", entries)
        self._db.executemany("INSERT OR REPLACE INTO replicas VALUES (?,?,?,?,?,?,?)", replicas)
        self._truncate([Truncation(group, 0) for (group,) in aside])
        self._db.executemany("DELETE FROM replicas WHERE group_id = ?", aside)
        for table in ("entries", "discarded", "replicas") if deleted else ():
            self._db.executemany(f"DELETE FROM {table} WHERE group_id = ?", deleted)
        for append in appends:
            if append.map:
                self._put_map(append.map)
            if append.amnesia is not None:
                self._put_meta("amnesia", json.dumps(append.amnesia))
        self._put_meta("generation", str(self._marker.generation + 1))
        ends = self._read_ends()
        self._db.execute("COMMIT")
        self._marker.generation, self._marker.ends = self._marker.generation + 1, ends
        self.format = max([self.format, *[append.map["format"] for append in appends if append.map]])
        emptied = [(row.group,) for row in rows if isinstance(row, Truncation) and not row.keep]
        for (group,) in (*deleted, *aside, *emptied):
            self._trims.pop(group, None)

    def _fetch(self, query: str, *parameters: object) -> list[Any]:
        """Return the rows of a query. Raises DiskError, so a commit, which handles SQLite's errors, must not use it."""
        with _disk_errors(self.path):
            return self._db.execute(query, parameters).fetchall()

    def _put_meta(self, name: str, value: str) -> None:
        self._db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (name, value))

    def _read_ends(self) -> dict[str, DurableEnd]:
        rows = self._db.execute(
            "SELECT r.group_id, promised_epoch, coalesce(epoch, 0), coalesce(last, 0) FROM replicas AS r "
            "LEFT JOIN entries AS e ON e.group_id = r.group_id "
            "AND last = (SELECT max(last) FROM entries WHERE group_id = r.group_id)"
        )
        return {group: DurableEnd(promised, (epoch, last)) for group, promised, epoch, last in rows}

    def _truncate(self, truncations: Iterable[Truncation]) -> None:
        for truncation in truncations:
            after = (truncation.group, truncation.last)
            if truncation.keep:
                self._db.execute(
                    "INSERT INTO discarded SELECT group_id, last, epoch, checksum, body FROM entries "
                    "WHERE group_id = ? AND last > ?",
                    after,
                )
            self._db.execute("DELETE FROM entries WHERE group_id = ? AND last > ?", after)
        self._db.execute(
            "DELETE FROM discarded WHERE rowid IN (SELECT place FROM (SELECT rowid AS place, "
            "sum(length(body)) OVER (ORDER BY rowid DESC) AS size FROM discarded) WHERE size > ?)",
            (DISCARDED_BYTES_MAX,),
        )

    def _put_map(self, change: dict[str, Any]) -> None:
        """Apply a change of the shard map. The record of a removed shard is None."""
        shards, head = change["shards"], {**change, "shards": {}}
        gone = [(id,) for id, record in shards.items() if record is None]
        records = [(id, json.dumps(record)) for id, record in shards.items() if record is not None]
        self._db.executemany("DELETE FROM map_shards WHERE shard = ?", gone)
        self._db.executemany("INSERT OR REPLACE INTO map_shards VALUES (?, ?)", records)
        self._put_meta("map", text := json.dumps(head))
        for (id,) in gone:
            self._shard_checksums.pop(id, None)
        self._shard_checksums |= {id: _checksum(id, record) for id, record in records}
        if change["format"] >= CHECKSUM_FORMAT:  # the previous release would not keep it current
            self._put_meta("map_checksum", str(reduce(xor, self._shard_checksums.values(), _checksum(text))))
        (format,) = self._db.execute("SELECT value FROM meta WHERE name = 'format'").fetchone()
        if change["format"] > int(format):  # the format of a directory never falls (V2)
            names = stamp(change["format"]).items()
            self._db.executemany("INSERT OR REPLACE INTO meta VALUES (?, ?)", names)

    # ---- trims and reads ----

    def trim(self, trim: disk.Trim) -> None:
        """Allow entries to be deleted. The log thread deletes them gradually, after later appends."""
        self._trims[trim.group] = trim.last

    def _trim_if_due(self, appends: list[Append]) -> None:
        """Delete about twice as many entries as were added, so the backlog shrinks and no commit waits long."""
        rows = [row for append in appends for row in append.entries if isinstance(row, EntryRow)]
        self._added += len(rows)
        self._added_bytes += sum([len(row.body) for row in rows])
        if self._added < TRIM_ENTRIES and self._added_bytes < TRIM_BYTES:
            return
        count = 2 * self._added + TRIM_EXTRA_ENTRIES
        self._added = self._added_bytes = 0
        for group, last in [*self._trims.items()]:
            with _disk_errors(self.path):
                deleted = self._db.execute(
                    "DELETE FROM entries WHERE group_id = ?1 AND last IN (SELECT last FROM entries "
                    "WHERE group_id = ?1 AND last <= ?2 ORDER BY last LIMIT ?3)",
                    (group, last, count),
                ).rowcount
            if deleted < count and self._trims[group] == last:
                del self._trims[group]

    def read(self, read: disk.LogRead | disk.DiscardedRead) -> None:
        """Queue a read. It runs once all earlier appends are durable."""
        self._queue.put(read)

    def _read(self, read: disk.LogRead | disk.DiscardedRead) -> disk.Answered:
        try:
            if isinstance(read, disk.LogRead):
                return read.answer(self._read_entries(read))
            with _disk_errors(self.path):
                return read.answer(self._read_discarded(read))
        except DiskFull as error:
            return read.answer(disk.Failed(str(error)))
        except DamagedFiles as error:
            self._on_event(DamageFound(error.damage))
            return read.answer(disk.Failed(error.damage.reason, is_damage=True))

    def _read_discarded(self, read: disk.DiscardedRead) -> list[tuple[int, EntryRow]]:
        if read.reported:
            forget = "DELETE FROM discarded WHERE group_id = ? AND rowid <= ?"
            self._db.execute(forget, (read.group, read.reported))
        query = "SELECT rowid, last, epoch, checksum, body FROM discarded WHERE group_id = ? ORDER BY rowid"
        room = read.bytes_max
        rows: list[tuple[int, EntryRow]] = []
        for rowid, last, epoch, checksum, body in self._db.execute(query, (read.group,)):
            room -= len(body) + ENTRY_BYTES
            if rows and room < 0:
                break
            if _checksum(read.group, last, epoch, body) != checksum:
                raise _damaged(self.path, f"the discarded entry {last} has a wrong checksum")
            rows.append((rowid, EntryRow(read.group, last, epoch, body)))
        return rows

    def _read_entries(self, read: disk.LogRead) -> disk.LogPage:
        epoch, seq = read.after
        query = (
            "SELECT epoch, last FROM entries WHERE group_id = ? AND last <= ? AND epoch <= ? ORDER BY last DESC LIMIT 1"
        )
        with _disk_errors(self.path):
            have = self._db.execute(query, (read.group, seq, epoch)).fetchone()
        rows: list[EntryRow] = []
        room = read.bytes_max
        for row in self.entries(read.group, seq if have else 0):
            room -= len(row.body) + ENTRY_BYTES
            if rows and room < 0:
                break
            rows.append(row)
        return disk.LogPage(have, rows)

    @property
    def waiting(self) -> int:
        """Number of queued appends and reads."""
        return self._queue.qsize()

    def close(self, deadline_s: float = 5.0) -> None:
        """Finish the queued appends and unlock the directory."""
        self._closing.set()
        self._queue.put(None)
        if self._thread.is_alive():
            self._thread.join(deadline_s)
        if not self._thread.is_alive():
            self._db.close()
            if self._marker_writer:
                self._marker_writer.close()
            os.close(self._lock)

    # ---- opening and recovery, before `start`; errors are raised as DiskError ----

    def _configure(self) -> None:
        db = self._db
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = FULL")
        db.execute(f"PRAGMA wal_autocheckpoint = {CHECKPOINT_PAGES}")
        db.execute("PRAGMA cache_size = -8192")
        # Some distributions build SQLite to overwrite deleted pages, which doubles the writes.
        db.execute("PRAGMA secure_delete = OFF")

    def _recover_wal(self) -> bool:
        """Make all that SQLite has recovered durable. Return whether it has dropped a damaged part of the WAL."""
        _, valid_frames, _ = self._db.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        try:
            return _is_wal_damaged(self.path.with_name(f"{LOG_NAME}-wal"), valid_frames)
        except OSError as error:
            raise DiskError(f"the log {self.path} cannot be read: {error.strerror}") from None

    def _check_end(self, is_wal_damaged: bool) -> None:
        """Compare the log with its end marker, and record amnesia before a write or a new marker hides the evidence."""
        meta = dict(self._fetch("SELECT name, value FROM meta"))
        marker = read_marker(self.path.parent)
        try:
            amnesia = json.loads(meta.get("amnesia", "{}"))
            self.amnesia = {group: (epoch, seq) for group, (epoch, seq) in amnesia.items()}
            found = self._marker = EndMarker(self.incarnation, int(meta.get("generation", 0)), self._read_ends())
        except (ValueError, TypeError, AttributeError) as error:
            raise _damaged(self.path, repr(error)) from None
        group, after = "", "SELECT min(group_id) FROM entries WHERE group_id > ?"
        while (group := self._db.execute(after, (group,)).fetchone()[0]) is not None:
            if group not in found.ends:
                raise _damaged(self.path, f"it has entries of group {group}, but not its promise")
        if is_wal_damaged or (marker and marker.is_beyond(found)):
            if self._db.execute("PRAGMA quick_check(1)").fetchone()[0] != "ok":
                raise _damaged(self.path, "it has lost its end, and has a bad page")
            self.amnesia = amnesia_after(found.ends, marker.ends if marker else {}, self.amnesia)
            self._put_meta("amnesia", json.dumps(self.amnesia))
        if self.amnesia and self.format < AMNESIA_FORMAT and not marker:
            raise _damaged(self.path, "its write-ahead log has lost commits")
        self._write_marker()

    def _identify(self, node: str) -> str:
        """Initialize a new log, or check the format and owner of an existing one. Return its incarnation."""
        if not self._fetch("SELECT 1 FROM sqlite_master"):
            # The first map raises the format. Until then the previous release may use the directory.
            incarnation = secrets.token_hex(8)
            meta = {**stamp(FORMAT_OLDEST), "node": node, "incarnation": incarnation}
            values = ",".join(f"('{name}','{value}')" for name, value in meta.items())
            self._db.executescript(f"BEGIN;{_SCHEMA}INSERT INTO meta VALUES {values};COMMIT;")
            self._db.execute("PRAGMA wal_checkpoint(PASSIVE)")  # a damaged WAL must not take the identity with it
            sync_directory(self.path.parent)
            sync_directory(self.path.parent.absolute().parent)
            return incarnation
        meta = dict(self._fetch("SELECT name, value FROM meta"))
        self._check_format(meta)
        if not meta.keys() >= {"node", "incarnation"}:
            raise _damaged(self.path, "it names no node")
        if meta["node"] != node:
            raise DiskError(
                f"{self.path.parent} belongs to node {meta['node']}, not {node}; use that --id or another --data"
            )
        return str(meta["incarnation"])

    def _check_format(self, meta: dict[str, str]) -> None:
        """Check the format of the whole directory. The state has no number of its own."""
        found = "0" if "format_version" in meta else meta.get("format", "")  # release 0.1.0
        if not found.isdecimal():
            raise _damaged(self.path, "it has no format")
        if 0 < int(found) < FORMAT_OLDEST and "map" not in meta and not self.replicas():
            # The previous release has created the directory with its own oldest format, and has stored nothing.
            self._db.executemany("INSERT OR REPLACE INTO meta VALUES (?, ?)", stamp(FORMAT_OLDEST).items())
            return
        try:
            what = f"the data directory {self.path.parent}"
            check_format(what, int(found), meta.get("format_release"))
        except UnusableFormat as error:
            raise DiskError(str(error)) from None
        self.format = int(found)

    def next_run(self, now_ms: int) -> int:
        """Return the number of this run of the process: the current time, but greater than any earlier number."""
        with _disk_errors(self.path):
            row = self._db.execute("SELECT value FROM meta WHERE name = 'run'").fetchone()
            run = max(now_ms, int(row[0]) + 1 if row else 0)
            self._put_meta("run", str(run))
        return run

    def map(self) -> dict[str, Any] | None:
        """Return the newest shard map that the node has stored. It can restore a lost map."""
        if not (head := self._fetch("SELECT value FROM meta WHERE name = 'map'")):
            return None
        shards = self._fetch("SELECT shard, record FROM map_shards")
        return {**json.loads(head[0][0]), "shards": {id: json.loads(record) for id, record in shards}}

    def map_version(self) -> int:
        """Return the version of that map, or 0."""
        rows = self._fetch("SELECT json_extract(value, '$.map_version') FROM meta WHERE name = 'map'")
        return rows[0][0] if rows and type(rows[0][0]) is int else 0

    def cluster(self) -> str:
        """Return the id of the cluster in that map, or ""."""
        rows = self._fetch("SELECT json_extract(value, '$.cluster') FROM meta WHERE name = 'map'")
        return str(rows[0][0] or "") if rows else ""

    def replicas(self) -> list[ReplicaRow]:
        """Return the promises of all replicas."""
        return _read_replicas(self._db, self.path)

    def has_discarded(self, group: str) -> bool:
        """Return whether the group has discarded entries whose rollback is not recorded yet."""
        return bool(self._fetch("SELECT 1 FROM discarded WHERE group_id = ? LIMIT 1", group))

    def end(self, group: str) -> int:
        """Return the last seq of the group's log, or 0 if it is empty."""
        with _disk_errors(self.path):
            return _read_end(self._db, group)

    def entries(self, group: str, after: int = 0) -> Iterator[EntryRow]:
        """Yield the group's entries after seq `after` in order, and verify their checksums."""
        return _read_entries(self._db, self.path, group, after)


def check_log(path: Path) -> Iterator[bool]:
    """Read the file of a running log, and yield True after each short step. Raises DamagedFiles.

    Each step has a connection of its own, so that it reads the file and not SQLite's cache.
    """

    def connect() -> closing[sqlite3.Connection]:
        return closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True, isolation_level=None))

    try:
        with _disk_errors(path), connect() as db:
            db.execute("BEGIN")
            _check_map(db, path)
            ends = {row.group: _read_end(db, row.group) for row in _read_replicas(db, path)}
            is_small = path.stat().st_size <= STRUCTURE_BYTES_MAX
            if is_small and (verdict := db.execute("PRAGMA quick_check(1)").fetchone()[0]) != "ok":
                raise _damaged(path, verdict.splitlines()[-1])
        for group, end in ends.items():
            after = 0
            while after < end:
                yield True
                with _disk_errors(path), connect() as db:
                    db.execute("BEGIN")
                    room, rows, after = CHECKED_BYTES, _read_entries(db, path, group, after), end
                    for row in rows:
                        if (room := room - max(len(row.body), CHECKED_BYTES // CHECKED_ENTRIES)) < 0:
                            after = row.last
                            break
                    rows.close()
    except DamagedFiles:
        raise
    except DiskError:
        return  # it is busy, or an append will report the failure


def _read_replicas(db: sqlite3.Connection, path: Path) -> list[ReplicaRow]:
    with _disk_errors(path):
        rows = db.execute("SELECT * FROM replicas ORDER BY group_id").fetchall()
    for *columns, checksum in rows:
        if _checksum(*columns) != checksum:
            raise _damaged(path, f"the row of replica {columns[0]} has a wrong checksum")
    return [
        ReplicaRow(group, epoch, nonce, opened, json.loads(record), base)
        for group, epoch, nonce, opened, record, base, _ in rows
    ]


def _read_end(db: sqlite3.Connection, group: str) -> int:
    return db.execute("SELECT max(last) FROM entries WHERE group_id = ?", (group,)).fetchone()[0] or 0


def _read_entries(db: sqlite3.Connection, path: Path, group: str, after: int) -> Generator[EntryRow]:
    """Call this in a transaction if another connection may append meanwhile."""
    query = "SELECT last, epoch, checksum, body FROM entries WHERE group_id = ? AND last > ? ORDER BY last"
    with _disk_errors(path):
        last = after
        for last, epoch, checksum, body in db.execute(query, (group, after)):
            if _checksum(group, last, epoch, body) != checksum:
                raise _damaged(path, f"entry {last} of group {group} has a wrong checksum")
            yield EntryRow(group, last, epoch, body)
        # SQLite ends the scan at the first key of another group, and a damaged key can look like one.
        if not isinstance(end := _read_end(db, group), int) or last < end:
            raise _damaged(path, f"the entries of group {group} after {last} cannot be read")


def _check_map(db: sqlite3.Connection, path: Path) -> dict[str, int]:
    """Check the stored shard map, and return the checksum of each shard. A wrong keyspace number would hide keys."""
    meta = dict(db.execute("SELECT name, value FROM meta WHERE name IN ('map', 'map_checksum')").fetchall())
    shards = {id: _checksum(id, record) for id, record in db.execute("SELECT shard, record FROM map_shards")}
    checksum = str(reduce(xor, shards.values(), _checksum(meta.get("map", ""))))
    if meta.get("map_checksum", checksum) != checksum:
        raise _damaged(path, "its shard map has a wrong checksum")
    return shards


def _entry_columns(row: EntryRow) -> tuple[str, int, int, int, bytes]:
    checksum = _checksum(row.group, row.last, row.epoch, row.body)
    return (row.group, row.last, row.epoch, checksum, row.body)


def _replica_columns(row: ReplicaRow) -> tuple[str | int, ...]:
    promise = (row.promised_epoch, row.promised_nonce)
    columns = (row.group, *promise, row.opened_epoch, json.dumps(row.record), row.base_seq)
    return (*columns, _checksum(*columns))


def _checksum(*columns: str | int | bytes) -> int:
    """Return the CRC-32 of a row. It covers the key, so it also detects a misplaced row."""
    checksum = 0
    for column in columns:
        data = column if isinstance(column, bytes) else f"{column}/".encode()
        checksum = zlib.crc32(data, checksum)
    return checksum


def _is_wal_damaged(path: Path, valid_frames: int) -> bool:
    """Return whether SQLite's WAL has more behind its valid part than a power loss can leave. Raises OSError.

    The header is synced before the first frame, and at most one commit can follow a torn write. Format:
    https://www.sqlite.org/fileformat2.html.
    """
    if not path.exists():
        return False
    with path.open("rb") as wal:
        header = wal.read(_WAL_HEADER.size)
        if len(header) < _WAL_HEADER.size:
            return False
        magic, _, page_bytes, _, salts, checksums = _WAL_HEADER.unpack(header)
        low = high = 0
        for one, other in struct.iter_unpack(">II" if magic & 1 else "<II", header[:-8]):
            low = (low + one + high) & 0xFFFFFFFF
            high = (high + other + low) & 0xFFFFFFFF
        if not magic or struct.pack(">II", low, high) != checksums:
            return any(wal.read(1 << 16))
        frame_bytes = _WAL_FRAME.size + page_bytes
        wal.seek(max(valid_frames, 0) * frame_bytes, 1)
        commits = 0
        while len(frame := wal.read(frame_bytes)) == frame_bytes:
            _, pages, frame_salts, _ = _WAL_FRAME.unpack(frame[: _WAL_FRAME.size])
            commits += bool(pages) and frame_salts == salts
    return commits > 1


def lock_directory(directory: Path) -> int:
    """Lock the data directory. The kernel releases the lock when the process dies."""
    try:
        make_directory(directory)
        handle = os.open(directory / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    except OSError as error:
        raise DiskError(f"data directory {directory} cannot be written: {error.strerror or error}") from None
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(handle)
        if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
            raise DiskError(f"{directory / LOCK_NAME} cannot be locked: {error.strerror}") from None
        raise DiskError(
            f"data directory {directory} is in use by another process; stop it or use another --data"
        ) from None
    return handle


def _damaged(path: Path, reason: str) -> DamagedFiles:
    return DamagedFiles(f"the log {path} is damaged ({reason})", START_EMPTY)


@contextmanager
def _disk_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        raise _explain(path, error) from None
    except UnicodeDecodeError:  # of a message that quotes a damaged schema
        raise _damaged(path, "its schema is not text") from None


def _explain(path: Path, error: Exception) -> DiskError:
    code = getattr(error, "sqlite_errorname", "")
    if code.startswith(("SQLITE_FULL", "SQLITE_IOERR_SHMSIZE")):
        return DiskFull(f"no space left for {path}")
    if code.startswith(("SQLITE_CANTOPEN", "SQLITE_READONLY", "SQLITE_PERM")):
        return DiskError(f"the log {path} cannot be opened for writing: {error}")
    if code.startswith(("SQLITE_IOERR", "SQLITE_BUSY")):
        return DiskError(f"the log {path} cannot be written: {error} ({code})")
    return _damaged(path, str(error))
