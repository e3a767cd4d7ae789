"""The state file: `state.duckdb`, attached as `state` to an empty in-memory DuckDB instance.

A failed write invalidates only the attachment, and reattaching replays the file's write-ahead log (WAL). The
instance can open no other file, and its configuration is locked, but for the memory limit.

Only `StateFile.checkpoint` makes checkpoints, so that an interrupted one can always be undone (`Undo`).

DuckDB replays its WAL row by row, which takes many seconds on a large table. So startup discards the WAL if the
node's log reaches back to the last checkpoint.

Otherwise the log relies on the WAL: after a snapshot, a handoff, or a trim beyond the checkpoint. So a write is
reported only when it survives a power loss. DuckDB syncs no directory, and nothing that it finds when it attaches.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import re
import shutil
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, fields, replace
from itertools import count
from pathlib import Path
from typing import TypeAlias, TypeVar

import cbor2
import duckdb
import pyarrow as pa
from duckdb import DuckDBPyConnection

from bus_kv.core.disk import Watermark, watermark_of
from bus_kv.protocol.format import FORMAT
from bus_kv.protocol.ranges import Ranges, is_detached
from bus_kv.protocol.sql import SANDBOX
from bus_kv.runtime.files import sync_directory, sync_file
from nodes.storage.damage import DamagedFiles, DiskError, DiskFull
from nodes.storage.schema import HISTORY, KV_COLUMNS, LISTED_SEGMENT, SAMPLE_HASH, SCHEMA, blob, quoted, scalar, within
from nodes.storage.state.blocks import BLOCK_BYTES, HEADERS_BYTES, Blocks, MisplacedBlock, block_offset
from nodes.storage.state.checksums import ADDED_COLUMNS, KEY_SUM, SAMPLE_KEY_SUM, WRONG_CHECKSUM
from nodes.storage.state.layout import Layout, Scope, decode_layout
from nodes.storage.state.wal import DamagedWal, cut_torn_commit
from nodes.storage.state.writeback import steady_writeback

CanReplay: TypeAlias = Callable[[dict[str, Watermark]], bool]

STORAGE_VERSION = "v2.0.0"
"""DuckDB's file format. Its default follows the installed DuckDB, whose files the previous release may not read."""
STATE_NAME = "state.duckdb"
TEMPORARY_NAME = "state.tmp"
TEMPORARY_SIZE_MAX = "4GB"
"""Limit on what queries spill to disk, which leaves space for the log."""
PEEK_NAME = "state.peek"
ROW_GROUP_ROWS = 30_720
"""A quarter of DuckDB's default; must be a multiple of 2048. Full row groups of a flush go straight to the file. The
remainder goes through the WAL, and a checkpoint rewrites it with its neighbours."""
VACUUM_TASKS_MAX = 24
"""Merges of sparse row groups in one checkpoint. Random overwrites make all row groups due at the same time."""
SLICE_ROWS = 20_000
"""Dead rows deleted per transaction. Flushes wait for it."""
BLOCKS_SUFFIX = ".blocks"
UNDO_SUFFIX = ".undo"
UNFINISHED_SUFFIX = ".undo.new"
_ID_BYTES = 8
WAL_SUFFIXES = (".wal", ".wal.checkpoint", ".wal.recovery")
SUFFIXES = ("", *WAL_SUFFIXES, UNDO_SUFFIX, BLOCKS_SUFFIX)
_KEYED_TABLES = (*HISTORY, "purges")
"""The tables whose rows die with their range. A tombstone that stayed could hide the rows of a new one."""

log = logging.getLogger("bus_kv.state")
Result = TypeVar("Result")


class NoMemory(DiskFull):
    """DuckDB ran out of memory. If it was writing, its copy of the tables may be inconsistent until `reattach`."""


class Invalidated(DiskError):
    """DuckDB has invalidated the attachment. The file itself may be intact."""


class Unexplained(DiskError):
    """An error that shows no damage."""


@dataclass(frozen=True, slots=True)
class LayoutChange:
    """The layout after a transaction, and the watermarks it changed. A removed owner loses its watermark."""

    layout: Layout
    marks: dict[str, Watermark] = field(default_factory=dict)


class StateFile:
    """Owns the attached file, and a copy of its layout and watermarks. Methods raise duckdb.Error.

    Any thread may call `cursor` and read the attributes. Only one thread may write, and it changes layout and
    watermarks only through `change`. That replaces the copy after the commit, so the copy is never ahead of the file.
    """

    def __init__(
        self,
        directory: Path,
        incarnation: str,
        memory_mb: int,
        can_replay: CanReplay | None = None,
        format: int = FORMAT,
    ) -> None:
        """Open or create the file. Raises DiskError.

        `can_replay` returns whether the log continues from given watermarks. `format` is that of the directory.
        """
        self.path, self.memory_mb = directory / STATE_NAME, memory_mb
        options = f"ROW_GROUP_SIZE {ROW_GROUP_ROWS}, BLOCK_SIZE {BLOCK_BYTES}"
        self._attach_statement = f"ATTACH {quoted(str(self.path))} AS state ({options})"
        self._guard = threading.Lock()
        self.layout = Layout()
        self.scopes: dict[str, Scope] = {}
        """The scope of each owner. It is replaced before another owner writes within its reach or dead rows are deleted
        there. So a read is valid if the scope is the same object afterwards."""
        self._in_doubt: list[str] = []
        """Owners that the last transaction tried to clear or remove. A failed commit may still be durable."""
        self.marks: dict[str, Watermark] = {}
        """The durable watermark of each owner."""
        self._dead_from: dict[tuple[int, str], int] = {}
        """The rowid at which the search for dead rows goes on, by tablespace and table."""
        self.reusable_bytes = 0
        """The free space within the file, as of its last checkpoint."""
        self.is_hashed = False
        """Whether the oplog's key_hash matches the hash function of this DuckDB version."""
        self.may_lack_checksums = True
        """Whether rows of format 2 may have arrived since the last search for them."""
        self._is_wal_listed = False
        """Whether the WAL's name is durable. DuckDB creates a new WAL at the first commit after a checkpoint."""
        with contextlib.ExitStack() as on_error, opening_errors(self.path):
            _remove_leftovers(directory)
            if not self.path.exists():
                _create(directory, incarnation)
            else:
                _sync_all(self.path)
                undo_unfinished(self.path)
                with self.path.open("rb") as file:
                    Blocks(file.fileno(), _beside(self.path, BLOCKS_SUFFIX)).check_places()
                if can_replay is not None and _last_checkpoint_suffices(directory, can_replay):
                    _drop_wal(directory)
                _repair_wal(self.path, format)
            self._instance = self._open(directory, memory_mb)
            on_error.callback(lambda: self._instance.close())
            if not _is_converted(self._instance) and not self.wal_bytes() and not read_marks(self._instance):
                self._instance.close()
                _drop_wal(directory)
                _create(directory, incarnation)
                self._instance = self._open(directory, memory_mb)
            self._undo = Undo(self.path)
            on_error.callback(self._undo.close)
            # Closing any other descriptor would release DuckDB's POSIX lock.
            self.blocks = Blocks(self._undo.descriptor, _beside(self.path, BLOCKS_SUFFIX))
            self._check(incarnation)
            self._reload()
            for name, mark in self.marks.items():
                if not mark.last:  # an incomplete snapshot
                    (self.drop if is_detached(name) else self.clear)(name)
            last_segment = scalar(self._instance, f"SELECT greatest(max(lot), {LISTED_SEGMENT}) FROM state.lots")
            self.segments = count((last_segment or 0) + 1)
            on_error.pop_all()

    def _open(self, directory: Path, memory_mb: int) -> DuckDBPyConnection:
        instance = duckdb.connect(
            ":memory:",
            config={
                # Leave half of the cores to requests.
                "threads": max((os.cpu_count() or 1) // 2, 1),
                "memory_limit": f"{memory_mb}MiB",
                "temp_directory": str(directory / TEMPORARY_NAME),
                "max_temp_directory_size": TEMPORARY_SIZE_MAX,
                "checkpoint_threshold": "1TB",
                "max_vacuum_tasks": VACUUM_TASKS_MAX,
                "preserve_insertion_order": False,
                "storage_compatibility_version": STORAGE_VERSION,
                **SANDBOX,
            },
        )
        try:
            paths = [str(self.path), *(f"{self.path}{suffix}" for suffix in WAL_SUFFIXES)]
            instance.execute(f"SET allowed_paths = [{', '.join(map(quoted, paths))}]")
            instance.execute("PRAGMA disable_checkpoint_on_shutdown")
            instance.execute(self._attach_statement)
            instance.execute("SET enable_external_access = false")
            instance.execute("SET allowed_configs = ['memory_limit', 'max_memory']")
            instance.execute("SET lock_configuration = true")
        except duckdb.Error:
            instance.close()
            raise
        return instance

    def _check(self, incarnation: str) -> None:
        meta = dict(self._instance.execute("SELECT name, value FROM state.meta").fetchall())
        if meta.get("incarnation") != incarnation:
            raise DamagedFiles(f"{self.path} belongs to another log", "start with --rebuild")
        if scalar(self._instance, f"SELECT {KEY_SUM.format(blob(b'bus_kv'))}") != SAMPLE_KEY_SUM:
            raise DiskError(f"DuckDB {duckdb.__version__} would compute other checksums; install DuckDB 2.0")
        if not _is_converted(self._instance):
            raise DiskError(
                f"the state {self.path} is intact, but its conversion from format 1 is not complete: "
                'run this node with release 0.3.0 until it logs "the state has format 2"'
            )
        sample = scalar(self._instance, f"SELECT {SAMPLE_HASH}")
        self.is_hashed = meta.get("key_hash") == str(sample)
        if not self.is_hashed and "key_hash" in meta:
            # The file will now mix both hashes, so the other version must not trust them either.
            self.do(lambda db: db.execute("DELETE FROM state.meta WHERE name = 'key_hash'"))

    def cursor(self) -> DuckDBPyConnection:
        """Return a new connection for use by one thread."""
        with self._guard:
            return self._instance.cursor()

    def limit_memory(self, memory_mb: int) -> None:
        """Change DuckDB's limit. Any thread may call this. A limit below what DuckDB cannot evict has no effect."""
        with self._guard, contextlib.suppress(duckdb.Error), self._instance.cursor() as db:
            db.execute(f"SET memory_limit = '{memory_mb}MiB'")
            self.memory_mb = memory_mb

    def change(self, work: Callable[[DuckDBPyConnection], LayoutChange], db: DuckDBPyConnection | None = None) -> None:
        """Run `work` and store the LayoutChange it returns in one transaction, then publish it to readers.

        Also raises DiskError.
        """
        with transaction(db := db or self._instance):
            self._store(db, change := work(db))
        if not self._is_wal_listed:
            with disk_errors(self.path):
                sync_directory(self.path.parent)
            self._is_wal_listed = self.wal_bytes() > 0
        marks = {**self.marks, **change.marks}
        self._publish(change.layout, {name: marks[name] for name in change.layout.owners})

    def confirm(self) -> None:
        """Show in the WAL that the commits so far are whole. Otherwise a start may cut them off (wal.py)."""
        with transaction(self._instance):  # an update to the same value would write nothing
            self._instance.execute("DELETE FROM state.meta WHERE name = 'confirmed'")
            self._instance.execute("INSERT INTO state.meta VALUES ('confirmed', '')")

    def _store(self, db: DuckDBPyConnection, change: LayoutChange) -> None:
        gone = [name for name in self.marks if name not in change.layout.owners]
        self._in_doubt = gone + [name for name, mark in change.marks.items() if not mark.last]
        for name in gone:
            db.execute("DELETE FROM state.marks WHERE name = ?", [name])
        for name, mark in change.marks.items():
            encoded = cbor2.dumps({field.name: getattr(mark, field.name) for field in fields(mark)})
            if name in self.marks:
                db.execute("UPDATE state.marks SET mark = ? WHERE name = ?", [encoded, name])
            else:
                db.execute("INSERT INTO state.marks VALUES (?, ?)", [name, encoded])
        if change.layout != self.layout:
            db.execute("UPDATE state.layout SET layout = ?", [change.layout.encode()])

    def _publish(self, layout: Layout, marks: dict[str, Watermark]) -> None:
        if layout != self.layout:
            old, new = self.scopes, {name: layout.scope(name) for name in layout.owners}
            self.scopes = {n: old[n] if old.get(n) == now else now for n, now in new.items()}
            self.layout = layout
        self.marks, self._in_doubt = marks, []

    def clear(self, name: str) -> None:
        """Create an empty owner, or replace an existing one by it."""
        self.change(lambda _: LayoutChange(self.layout.cleared(name), {name: Watermark()}))

    def drop(self, name: str) -> None:
        """Remove an owner. Its rows become dead."""
        self.change(lambda _: LayoutChange(self.layout.dropped(name)))

    def gain(self, name: str, tablespace: int, ranges: Ranges) -> None:
        """Give an owner ranges that are free in a tablespace. Create the tablespace if necessary."""

        def work(db: DuckDBPyConnection) -> LayoutChange:
            if tablespace not in self.layout.dead:
                db.execute(f"CREATE TABLE state.kv_{tablespace} ({KV_COLUMNS})")
                if self.layout.has_checksums:
                    _add_columns(db, "kv", f"state.kv_{tablespace}")
            return LayoutChange(self.layout.gained(name, tablespace, ranges))

        self.change(work)

    def add_checksums(self) -> None:
        """Give the tables the columns of format 3. They are NULL in the existing rows."""

        def work(db: DuckDBPyConnection) -> LayoutChange:
            _add_columns(db, "oplog", "state.oplog")
            for tablespace in self.layout.dead:
                _add_columns(db, "kv", f"state.kv_{tablespace}")
            return LayoutChange(replace(self.layout, has_checksums=True))

        self.change(work)

    def delete_dead(self, tablespace: int, ranges: Ranges) -> None:
        """Delete a slice of these dead ranges, or the whole tablespace if it has no owners."""

        def work(db: DuckDBPyConnection) -> LayoutChange:
            if tablespace not in self.layout.owned:
                db.execute(f"DROP TABLE state.kv_{tablespace}")
                for name in (*_KEYED_TABLES, "lots"):
                    db.execute(f"DELETE FROM state.{name} WHERE space = {tablespace}")
            elif not self._delete_slice(db, tablespace, ranges):
                return LayoutChange(self.layout)
            return LayoutChange(self.layout.purged(tablespace, ranges))

        self.change(work)

    def _delete_slice(self, db: DuckDBPyConnection, tablespace: int, ranges: Ranges) -> bool:
        """Delete up to SLICE_ROWS records and history rows of these ranges. Return whether none are left."""
        room, here = SLICE_ROWS, f"space = {tablespace}"
        tables = {f"kv_{tablespace}": "true", **dict.fromkeys(_KEYED_TABLES, here)}
        # Rowids only save time. They may change, so the end needs a search of all rows.
        for from_start in (False, True) if any((tablespace, name) in self._dead_from for name in tables) else (True,):
            for name, own in tables.items():
                start = 0 if from_start else self._dead_from.get((tablespace, name), 0)
                dead = f"FROM state.{name} WHERE rowid >= {start} AND {own} AND {within(ranges)}"
                last = scalar(db, f"SELECT max(place) FROM (SELECT rowid AS place {dead} LIMIT {room})")
                if last is not None:
                    room -= scalar(db, f"DELETE {dead} AND rowid <= {last}")
                    self._dead_from[tablespace, name] = last
                if room <= 0:
                    return False
        self._dead_from = {}
        recount_segments(db, here)
        return True

    def wal_bytes(self) -> int:
        try:
            return os.stat(f"{self.path}.wal").st_size
        except FileNotFoundError:
            return 0

    def checkpoint(self) -> None:
        """Move the WAL into the file. An OSError means that the checkpoint has not started."""
        rewritten = self._undo.keep(self._instance)
        self._is_wal_listed = False
        with steady_writeback(self._undo.descriptor):
            self._instance.execute("CHECKPOINT state")
        self._undo.forget()
        if self.layout.has_checksums:  # release 0.3.0 would not delete the list with the file
            with contextlib.suppress(OSError):
                self.blocks.record(rewritten)
        self._count_reusable()

    def _count_reusable(self) -> None:
        free = "SELECT free_blocks * block_size FROM pragma_database_size() WHERE database_name = 'state'"
        self.reusable_bytes = scalar(self._instance, free)

    def do(self, work: Callable[[DuckDBPyConnection], Result]) -> Result:
        """Run `work` in one transaction."""
        with transaction(self._instance):
            return work(self._instance)

    def reattach(self) -> None:
        """Reattach the file after an invalidation. Raises OSError, or duckdb.Error while a query still uses it."""
        attached = "SELECT count(*) FROM duckdb_databases() WHERE database_name = 'state'"
        if scalar(self._instance, attached):
            self._instance.execute("DETACH state")
        self._is_wal_listed = False
        _sync_all(self.path)
        undo_unfinished(self.path)
        self._instance.execute(self._attach_statement)
        self._reload()

    def _reload(self) -> None:
        """Read watermarks and layout from the file. They may be ahead of memory, but never behind. Raises DiskError."""
        marks = read_marks(self._instance)
        for group, mark in self.marks.items():
            if group not in self._in_doubt and marks.get(group, Watermark()).last < mark.last:
                raise damaged(self.path, f"group {group} has lost flushed data")
        self._publish(read_layout(self._instance), marks)
        self._count_reusable()

    def close(self) -> None:
        with self._guard:
            self._instance.close()
            self._undo.close()


@contextlib.contextmanager
def transaction(db: DuckDBPyConnection, read_only: bool = False) -> Iterator[None]:
    """Run the block in a transaction, and roll back if it raises."""
    db.execute("BEGIN TRANSACTION READ ONLY" if read_only else "BEGIN TRANSACTION")
    try:
        yield
        db.execute("COMMIT")
    except BaseException:
        with contextlib.suppress(duckdb.Error):
            db.execute("ROLLBACK")
        raise


def recount_segments(db: DuckDBPyConnection, here: str) -> None:
    """Deleted rows must no longer count towards the size limit of the history. `here` selects the segments."""
    rows = " UNION ALL ".join([f"SELECT lot FROM state.{name} WHERE {here}" for name in HISTORY])
    kept = f"(SELECT lot, count(*) AS kept FROM ({rows}) GROUP BY lot)"
    db.execute(f"DELETE FROM state.lots WHERE {here} AND lot NOT IN (SELECT lot FROM {kept})")
    db.execute(
        f"UPDATE state.lots SET share = kept / written FROM {kept} AS counted "
        "WHERE counted.lot = lots.lot AND share <> kept / written"
    )


def _add_columns(db: DuckDBPyConnection, table: str, name: str) -> None:
    for column, kind in ADDED_COLUMNS[table].items():
        db.execute(f"ALTER TABLE {name} ADD COLUMN {column} {kind}")


def _is_converted(db: DuckDBPyConnection) -> bool:
    """Return whether the file has the tables of format 2.

    Release 0.3.0 creates each file in format 1, and converts it in the background once its directory has format 2.
    Its first step adds `pieces` and `oplog_2`, and its last step renames `oplog_2`.
    """
    names = "SELECT table_name FROM duckdb_tables() WHERE database_name = 'state'"
    tables = {name for (name,) in db.execute(names).fetchall()}
    return "pieces" in tables and "oplog_2" not in tables


def read_marks(db: DuckDBPyConnection) -> dict[str, Watermark]:
    rows = db.execute("SELECT name, mark FROM state.marks ORDER BY name").fetchall()
    return {name: watermark_of(cbor2.loads(mark)) for name, mark in rows}


def read_layout(db: DuckDBPyConnection) -> Layout:
    return decode_layout(scalar(db, "SELECT layout FROM state.layout"))


# ---- undoing a checkpoint ----


class Undo:
    """A copy of the blocks that a checkpoint overwrites in place, kept until the checkpoint is complete.

    DuckDB writes a checkpoint to free blocks and then switches the header, which is crash-safe. Metadata blocks are
    the exception: they mix live and free slots and are rewritten in place. A kill can tear such a block, and the
    file becomes unreadable. So these blocks are copied first, with the headers. If the file still has the same
    headers, no checkpoint has completed since, and `undo_unfinished` restores the blocks.

    The descriptor stays open until the file is detached: closing it would release DuckDB's POSIX lock too.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self.descriptor = os.open(path, os.O_RDONLY)

    def keep(self, db: DuckDBPyConnection) -> list[int]:
        """Copy the metadata blocks durably before a checkpoint, and return them. Raises OSError and duckdb.Error."""
        rows = db.execute("SELECT block_id FROM pragma_metadata_info('state')").fetchall()
        unfinished = _beside(self._path, UNFINISHED_SUFFIX)
        try:
            with unfinished.open("wb") as undo:
                undo.write(os.pread(self.descriptor, HEADERS_BYTES, 0))
                for (block_id,) in rows:
                    block = os.pread(self.descriptor, BLOCK_BYTES, block_offset(block_id))
                    if len(block) == BLOCK_BYTES:  # a short block was never written
                        undo.write(block_id.to_bytes(_ID_BYTES, "little") + block)
                undo.flush()
                os.fsync(undo.fileno())
            unfinished.rename(_beside(self._path, UNDO_SUFFIX))
            sync_directory(self._path.parent)
        except OSError:
            with contextlib.suppress(OSError):
                unfinished.unlink(missing_ok=True)  # free the space for the log
            raise
        return [block_id for (block_id,) in rows]

    def forget(self) -> None:
        """Delete the copy after a checkpoint. If that fails, the copy is ignored, because its headers are stale."""
        with contextlib.suppress(OSError):
            _beside(self._path, UNDO_SUFFIX).unlink(missing_ok=True)

    def close(self) -> None:
        os.close(self.descriptor)


def undo_unfinished(path: Path) -> None:
    """Undo an interrupted checkpoint. The file must not be attached. Raises OSError."""
    kept = _beside(path, UNDO_SUFFIX)
    if not kept.exists():
        return
    with path.open("r+b") as state, kept.open("rb") as undo:
        if state.read(HEADERS_BYTES) != undo.read(HEADERS_BYTES):
            return
        while block_id := undo.read(_ID_BYTES):
            state.seek(block_offset(int.from_bytes(block_id, "little")))
            state.write(undo.read(BLOCK_BYTES))
        state.flush()
        os.fsync(state.fileno())


def _beside(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)


# ---- the files in the directory ----


def _remove_leftovers(directory: Path) -> None:
    """Remove the temporary files of a killed process. Raises OSError."""
    directory.mkdir(parents=True, exist_ok=True)
    shutil.rmtree(directory / TEMPORARY_NAME, ignore_errors=True)
    (directory / PEEK_NAME).unlink(missing_ok=True)
    (directory / f"{STATE_NAME}{UNFINISHED_SUFFIX}").unlink(missing_ok=True)
    for suffix in ("", *WAL_SUFFIXES):
        (directory / f"{STATE_NAME}.new{suffix}").unlink(missing_ok=True)


def _sync_all(path: Path) -> None:
    """Sync what a killed process or a failed write has left. The file must not be attached. Raises OSError."""
    for file in [_beside(path, suffix) for suffix in SUFFIXES]:
        if file.exists():
            sync_file(file)
    sync_directory(path.parent)


def _repair_wal(path: Path, format: int) -> None:
    """Raises OSError, and DiskError if the WAL is damaged."""
    wal = _beside(path, ".wal")
    try:
        # In format 2 the last writer may have been release 0.3.0, which confirms nothing.
        if cut_bytes := cut_torn_commit(wal, is_confirmed=format >= 3):
            log.info("dropped an unfinished write of %d bytes from %s", cut_bytes, wal)
    except DamagedWal as error:
        raise damaged(path, str(error)) from None


def _last_checkpoint_suffices(directory: Path, can_replay: CanReplay) -> bool:
    """Return whether the last checkpoint and the node's log together hold all data. Raises OSError."""
    if not any((directory / f"{STATE_NAME}{suffix}").exists() for suffix in WAL_SUFFIXES):
        return False
    # Under another name, DuckDB opens the file without its WAL.
    peek = directory / PEEK_NAME
    os.link(directory / STATE_NAME, peek)
    try:
        with duckdb.connect(":memory:") as db:
            db.execute(f"ATTACH {quoted(str(peek))} AS state (READ_ONLY)")
            marks = read_marks(db)
    except duckdb.Error:
        return False  # the real open reports the error
    finally:
        peek.unlink()
    return can_replay(marks)


def _drop_wal(directory: Path) -> None:
    """Delete the WAL files. The main one goes last, because the others depend on it. Raises OSError."""
    for suffix in reversed(WAL_SUFFIXES):
        (directory / f"{STATE_NAME}{suffix}").unlink(missing_ok=True)
    sync_directory(directory)


def _create(directory: Path, incarnation: str) -> None:
    """Build a new file under a temporary name and rename it, so that a crash leaves no partial file."""
    path = directory / STATE_NAME
    for suffix in WAL_SUFFIXES:
        if (directory / f"{STATE_NAME}{suffix}").exists():
            raise damaged(path, f"its {suffix[1:]} file is there, but not the file itself")
    for suffix in (UNDO_SUFFIX, BLOCKS_SUFFIX):
        _beside(path, suffix).unlink(missing_ok=True)
    new = directory / f"{STATE_NAME}.new"
    with duckdb.connect(config={"storage_compatibility_version": STORAGE_VERSION}) as db:
        db.execute(f"ATTACH {quoted(str(new))} AS state")
        db.execute(SCHEMA)
        db.execute("INSERT INTO state.layout VALUES (?)", [Layout().encode()])
        db.execute(f"INSERT INTO state.meta VALUES ('incarnation', ?), ('key_hash', {SAMPLE_HASH})", [incarnation])
        db.execute("CHECKPOINT state")
        db.execute("DETACH state")
    new.rename(path)
    sync_directory(directory)


def set_aside(directory: Path) -> Path | None:
    """Rename the state's files to `state.duckdb.<n>.damaged`, so that the next open creates a new state.

    Returns the new path, or None if there were no files. Raises DiskError.
    """
    names = [f"{STATE_NAME}{suffix}" for suffix in SUFFIXES]
    present = [name for name in names if (directory / name).exists()]
    if not present:
        return None
    number = 1
    while [*directory.glob(f"{STATE_NAME}.{number}.damaged*")]:
        number += 1
    aside = directory / f"{STATE_NAME}.{number}.damaged"
    with disk_errors(directory / STATE_NAME):
        for name in present:
            (directory / name).rename(f"{aside}{name.removeprefix(STATE_NAME)}")
        sync_directory(directory)
    return aside


# ---- errors ----


@contextlib.contextmanager
def disk_errors(path: Path) -> Iterator[None]:
    """Raise errors of DuckDB and the file system as DiskError."""
    try:
        yield
    except (duckdb.Error, OSError) as error:
        raise explain(path, error) from None


@contextlib.contextmanager
def opening_errors(path: Path) -> Iterator[None]:
    """Like `disk_errors`, for the first reads of a file. Wrong bytes in the right blocks can cause any error."""
    try:
        yield
    except (duckdb.Error, OSError) as error:
        problem = explain(path, error)
        raise damaged(path, first_line(error)) if isinstance(problem, Invalidated | Unexplained) else problem from None
    except (MisplacedBlock, cbor2.CBORDecodeError, LookupError, TypeError, ValueError) as error:
        raise damaged(path, first_line(error)) from None


def damaged(path: Path, reason: str) -> DamagedFiles:
    return DamagedFiles(f"the state {path} is damaged ({reason})", "start with --rebuild to recreate it from the log")


_CORRUPT = (
    "Corrupt database file",
    "computed checksum",
    "Could not read enough bytes",
    "INTERNAL Error",
    "Serialization Error",
    WRONG_CHECKSUM,
)
"""The texts, because an error that invalidates the attachment is only quoted by the later ones."""
_REFUSED = [os.strerror(code) for code in (errno.EACCES, errno.EPERM, errno.EROFS, errno.EMFILE, errno.ENFILE)]
_NO_MEMORY = re.compile(
    "out of memory|(failed to|could not|cannot) (pin|allocate|offload)|allocation failure|bad_alloc", re.IGNORECASE
)
"""A commit, a checkpoint and the replay of the WAL keep only the message of an OutOfMemoryException."""
_MISFIT = (duckdb.IOException, duckdb.CatalogException, duckdb.ConstraintException)
"""The errors of a file that has other contents than this program has written."""
_FULL = ("No space left on device", "Disk quota exceeded", "File too large")


def explain(path: Path, error: Exception) -> DiskError:
    """Translate an error of DuckDB or the file system into a message for the operator."""
    text = first_line(error)
    if any(sign in str(error) for sign in _FULL):
        return DiskFull(f"no space left for {path}")
    if is_out_of_memory(error):
        return NoMemory(f"not enough memory for {path}: {text}; raise --memory-mb")
    if isinstance(error, duckdb.FatalException) or "has been invalidated" in str(error):
        return Invalidated(f"the state {path} failed: {text}")
    if isinstance(error, OSError):
        return DiskError(f"{path} cannot be used: {error.strerror or error}")
    is_failed_write = isinstance(error, duckdb.IOException | duckdb.TransactionException) and not is_corruption(error)
    if any(sign in text for sign in _REFUSED) or (is_failed_write and os.strerror(errno.EIO) in text):
        return DiskError(f"{path} cannot be used: {text}")
    if "Could not set lock" in text:
        return DiskError(f"{path} is in use by another process; stop it")
    if is_corruption(error) or isinstance(error, _MISFIT) or "replaying WAL" in text:
        return damaged(path, text)
    return Unexplained(f"the state {path} failed ({text}); restart the node, and if it fails again, with --rebuild")


def is_out_of_memory(error: Exception) -> bool:
    return isinstance(error, duckdb.OutOfMemoryException) or bool(_NO_MEMORY.search(str(error)))


def is_corruption(error: Exception) -> bool:
    """Return whether the error indicates damaged bytes on disk, or bytes that the disk cannot read."""
    text = str(error)
    return any(sign in text for sign in _CORRUPT) or ("Could not read" in text and os.strerror(errno.EIO) in text)


def is_bad_input(error: Exception) -> bool:
    """Return whether the rows are at fault: they are malformed, violate a constraint, or do not match the table."""
    kinds = (
        duckdb.ConstraintException,
        duckdb.ConversionException,
        duckdb.BinderException,
        duckdb.InvalidInputException,
        duckdb.OutOfRangeException,
        duckdb.TypeMismatchException,
    )
    is_malformed = isinstance(error, pa.ArrowException | KeyError | TypeError | ValueError)
    return is_malformed or (isinstance(error, kinds) and not is_corruption(error))


def first_line(error: Exception) -> str:
    return next(iter(str(error).splitlines()), repr(error))
