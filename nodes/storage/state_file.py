"""The file of a node's state: one DuckDB instance in memory with `state.duckdb` attached as `state`.

The instance itself holds nothing, so that a failed write of the file spoils the attachment and not the
instance: detaching and attaching again replays the file's own write-ahead log. After the first attachment external
access is off and the configuration is locked; only this file can still be attached. A new file is made complete under
another name and renamed, so a file of this name always says whose it is.

A checkpoint is made by `checkpoint` alone, which makes it possible to undo one that is cut short (state_undo.py).
DuckDB replays its write-ahead log row by row, which takes it many seconds over a large table. Where the node's own log
goes on from the last checkpoint, the file starts from there and that log is thrown away.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
from dataclasses import dataclass, field, fields
from itertools import count
from typing import TYPE_CHECKING, TypeVar

import cbor2
import duckdb

from bus_kv.core.machine import Mark, mark_of
from bus_kv.protocol.ranges import Ranges, is_part
from nodes.storage.log import DiskError, DiskFull, sync_directory
from nodes.storage.state_layout import Holding, Layout, decode_layout
from nodes.storage.state_ranges import delete_slice, delete_space
from nodes.storage.state_schema import KV_COLUMNS, SAMPLE_HASH, SCHEMA
from nodes.storage.state_undo import (
    BLOCK_BYTES,
    UNDO_SUFFIX,
    UNFINISHED_SUFFIX,
    Undo,
    forget,
    undo_unfinished,
)  # fmt: skip

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path
    from typing import TypeAlias

    from duckdb import DuckDBPyConnection

    GoesOn: TypeAlias = Callable[[dict[str, Mark]], bool]

FORMAT_VERSION = 11
STATE_NAME = "state.duckdb"
TEMPORARY_NAME = "state.tmp"
TEMPORARY_SIZE_MAX = "4GB"
"""What queries may spill to disk; the disk is needed for the log."""
PEEK_NAME = "state.peek"
ROW_GROUP_ROWS = 30_720
"""A quarter of DuckDB's default; it has to be a multiple of 2048. Whole row groups of a flush go straight to the file;
what is less than one goes through the write-ahead log, and a checkpoint writes it again with its neighbours."""
WAL_SUFFIXES = (".wal", ".wal.checkpoint", ".wal.recovery")
SUFFIXES = ("", *WAL_SUFFIXES, UNDO_SUFFIX)

Result = TypeVar("Result")


class NoMemory(DiskFull):
    """DuckDB has no memory left for what it was to do."""


class Invalidated(DiskError):
    """DuckDB has given this attachment of the file up; the file itself may be whole."""


@dataclass(frozen=True, slots=True)
class Change:
    """What a transaction leaves: the layout, and the marks that are new. An owner that is gone loses its mark."""

    layout: Layout
    marks: dict[str, Mark] = field(default_factory=dict)


class StateFile:
    """Cursors may be asked for by any thread; everything else is for one thread."""

    def __init__(
        self, directory: Path, incarnation: str, memory_mb: int, goes_on: GoesOn | None = None
    ) -> None:
        """`goes_on` tells whether the node's log goes on from these marks."""
        self.path = directory / STATE_NAME
        self._guard = threading.Lock()
        self.layout = Layout()
        self.holdings: dict[str, Holding] = {}
        """For any thread. A holding is replaced before another owner writes within its reach, or rows are purged there.
        So what was read is right if the holding is the same object afterwards."""
        self._doubtful: list[str] = []
        """Owners that the last transaction was to clear or remove. It may be durable although it has failed."""
        self.known: dict[str, Mark] = {}
        """Marks of what was told to be flushed."""
        self.longest: dict[int, int] = {}
        """Per space, a length that none of its values exceeds."""
        self.is_hashed = False
        """The oplog's key_hash is what this version of DuckDB computes."""
        try:
            _clear(directory)
            if not self.path.exists():
                _create(directory, incarnation)
            else:
                undo_unfinished(self.path)
                if goes_on is not None and _last_checkpoint_suffices(directory, goes_on):
                    _drop_wal(directory)
            self._instance = self._open(directory, memory_mb)
            self._undo = Undo(self.path)
        except (duckdb.Error, OSError) as error:
            raise explain(self.path, error) from None
        try:
            self._check(incarnation)
            self._recall()
            self._drop_unfinished()
            self.longest = {space: self._longest(space) for space in self.layout.owned}
            last_lot = self._instance.execute("SELECT max(lot) FROM state.lots").fetchall()[0][0]
            self.lots = count((last_lot or 0) + 1)
        except duckdb.Error as error:
            self.close()
            raise explain(self.path, error) from None
        except DiskError:
            self.close()
            raise

    def _open(self, directory: Path, memory_mb: int) -> DuckDBPyConnection:
        instance = duckdb.connect(
            ":memory:",
            config={
                # Flushes and checkpoints are never urgent: half of the machine is for requests.
                "threads": max((os.cpu_count() or 1) // 2, 1),
                "memory_limit": f"{memory_mb}MB",
                "temp_directory": str(directory / TEMPORARY_NAME),
                "max_temp_directory_size": TEMPORARY_SIZE_MAX,
                "checkpoint_threshold": "1TB",
                "preserve_insertion_order": False,
                "autoload_known_extensions": False,
                "autoinstall_known_extensions": False,
                "allow_community_extensions": False,
                "python_enable_replacements": False,
            },
        )
        try:
            paths = [str(self.path), *(f"{self.path}{suffix}" for suffix in WAL_SUFFIXES)]
            instance.execute(f"SET allowed_paths = [{', '.join(map(quoted, paths))}]")
            instance.execute("PRAGMA disable_checkpoint_on_shutdown")
            instance.execute(self._attach_statement)
            instance.execute("SET enable_external_access = false")
            instance.execute("SET lock_configuration = true")
        except duckdb.Error:
            instance.close()
            raise
        return instance

    @property
    def _attach_statement(self) -> str:
        options = f"ROW_GROUP_SIZE {ROW_GROUP_ROWS}, BLOCK_SIZE {BLOCK_BYTES}"
        return f"ATTACH {quoted(str(self.path))} AS state ({options})"

    def _check(self, incarnation: str) -> None:
        meta = dict(self._instance.execute("SELECT name, value FROM state.meta").fetchall())
        version = meta.get("format_version", "")
        if not version.isdigit():
            raise damaged(self.path, "it does not say its format")
        if int(version) != FORMAT_VERSION:
            age = "newer" if int(version) > FORMAT_VERSION else "older"
            raise DiskError(
                f"{self.path} has format {version}, {age} than the {FORMAT_VERSION} this release "
                "reads; start the release that wrote it, or start with --rebuild"
            )
        if meta.get("incarnation") != incarnation:
            raise DiskError(
                f"{self.path} belongs to another log than the one beside it; start with --rebuild "
                "to make it anew"
            )
        sample = self._instance.execute(f"SELECT {SAMPLE_HASH}").fetchall()[0][0]
        self.is_hashed = meta.get("key_hash") == str(sample)
        if not self.is_hashed and "key_hash" in meta:
            # From now on the file has hashes of both, so the other version cannot rely on its own either.
            self.do(lambda db: db.execute("DELETE FROM state.meta WHERE name = 'key_hash'"))

    def _drop_unfinished(self) -> None:
        """A snapshot that did not come to its end is nothing."""
        for name, mark in self.known.items():
            if not mark.last:
                (self.drop if is_part(name) else self.clear)(name)

    def _longest(self, space: int) -> int:
        query = f"SELECT coalesce(max(value_bytes), 0) FROM state.kv_{space}"
        return int(self._instance.execute(query).fetchall()[0][0])

    def expect(self, space: int, longest: int) -> None:
        """Values up to this length are about to be written."""
        self.longest[space] = max(self.longest[space], longest)

    def cursor(self) -> DuckDBPyConnection:
        """A connection of its own to the instance, for one thread."""
        with self._guard:
            return self._instance.cursor()

    def change(
        self, work: Callable[[DuckDBPyConnection], Change], db: DuckDBPyConnection | None = None
    ) -> None:
        """Do the work and store what it leaves, in one transaction. Raises duckdb.Error."""
        change = transaction(db or self._instance, lambda db: self._store(db, work(db)))
        marks = {**self.known, **change.marks}
        self._publish(change.layout, {name: marks[name] for name in change.layout.owners})

    def _store(self, db: DuckDBPyConnection, change: Change) -> Change:
        gone = [name for name in self.known if name not in change.layout.owners]
        self._doubtful = gone + [name for name, mark in change.marks.items() if not mark.last]
        for name in gone:
            db.execute("DELETE FROM state.marks WHERE name = ?", [name])
        for name, mark in change.marks.items():
            if name in self.known:
                db.execute("UPDATE state.marks SET mark = ? WHERE name = ?", [_encoded(mark), name])
            else:
                db.execute("INSERT INTO state.marks VALUES (?, ?)", [name, _encoded(mark)])
        if change.layout != self.layout:
            db.execute("UPDATE state.layout SET layout = ?", [change.layout.encode()])
        return change

    def _publish(self, layout: Layout, marks: dict[str, Mark]) -> None:
        if layout != self.layout:
            old, new = self.holdings, {name: layout.holding(name) for name in layout.owners}
            self.holdings = {n: old[n] if old.get(n) == now else now for n, now in new.items()}
            self.layout = layout
        self.known, self._doubtful = marks, []

    def clear(self, name: str) -> None:
        """The owner is there and has nothing, and its mark says so. Raises duckdb.Error."""
        self.change(lambda _: Change(self.layout.cleared(name), {name: Mark()}))

    def drop(self, name: str) -> None:
        """The owner is not known any more. Raises duckdb.Error."""
        self.change(lambda _: Change(self.layout.dropped(name)))

    def gain(self, name: str, space: int, ranges: Ranges) -> None:
        """Give an owner ranges that are free in a space, which is made if it is new. Raises duckdb.Error."""

        def work(db: DuckDBPyConnection) -> Change:
            if space not in self.layout.dead:
                db.execute(f"CREATE TABLE state.kv_{space} ({KV_COLUMNS})")
                self.longest[space] = 0
            return Change(self.layout.gained(name, space, ranges))

        self.change(work)

    def delete_dead(self, space: int, ranges: Ranges) -> None:
        """Delete a slice of these dead ranges, or all of a space without owners. Raises duckdb.Error."""

        def work(db: DuckDBPyConnection) -> Change:
            if space not in self.layout.owned:
                delete_space(db, space)
            elif not delete_slice(db, space, ranges):
                return Change(self.layout)
            return Change(self.layout.purged(space, ranges))

        self.change(work)

    def wal_bytes(self) -> int:
        try:
            return os.stat(f"{self.path}.wal").st_size
        except FileNotFoundError:
            return 0

    def checkpoint(self) -> None:
        """Raises duckdb.Error; or OSError when it has not begun."""
        self._undo.keep(self._instance)
        self._instance.execute("CHECKPOINT state")
        self._undo.forget()

    def do(self, work: Callable[[DuckDBPyConnection], object]) -> None:
        """Do it in one transaction. Raises duckdb.Error."""
        transaction(self._instance, work)

    def attach_again(self) -> None:
        """Read the file anew after the attachment was invalidated.

        Raises OSError, and duckdb.Error while a query still has it.
        """
        attached = "SELECT count(*) FROM duckdb_databases() WHERE database_name = 'state'"
        if self._instance.execute(attached).fetchall()[0][0]:
            self._instance.execute("DETACH state")
        undo_unfinished(self.path)
        self._instance.execute(self._attach_statement)
        self._recall()

    def _recall(self) -> None:
        """Take the marks on disk for known: what failed may have been durable before. Raises DiskError."""
        marks = read_marks(self._instance)
        for group, mark in self.known.items():
            if group not in self._doubtful and marks.get(group, Mark()).last < mark.last:
                raise damaged(self.path, f"group {group} has lost what was flushed")
        self._publish(read_layout(self._instance), marks)

    def close(self) -> None:
        with self._guard:
            self._instance.close()
            self._undo.close()


def _clear(directory: Path) -> None:
    """Take away what a killed process left unfinished. Raises OSError."""
    directory.mkdir(parents=True, exist_ok=True)
    shutil.rmtree(directory / TEMPORARY_NAME, ignore_errors=True)
    (directory / PEEK_NAME).unlink(missing_ok=True)
    (directory / f"{STATE_NAME}{UNFINISHED_SUFFIX}").unlink(missing_ok=True)
    for suffix in ("", *WAL_SUFFIXES):
        (directory / f"{STATE_NAME}.new{suffix}").unlink(missing_ok=True)


def read_marks(db: DuckDBPyConnection) -> dict[str, Mark]:
    rows = db.execute("SELECT name, mark FROM state.marks ORDER BY name").fetchall()
    return {name: mark_of(cbor2.loads(mark)) for name, mark in rows}


def read_layout(db: DuckDBPyConnection) -> Layout:
    return decode_layout(db.execute("SELECT layout FROM state.layout").fetchall()[0][0])


def _encoded(mark: Mark) -> bytes:
    return cbor2.dumps({field.name: getattr(mark, field.name) for field in fields(mark)})


def _last_checkpoint_suffices(directory: Path, goes_on: GoesOn) -> bool:
    """Whether the file without its write-ahead log, and the node's log behind it, have everything. Raises OSError."""
    if not any((directory / f"{STATE_NAME}{suffix}").exists() for suffix in WAL_SUFFIXES):
        return False
    # Under another name no write-ahead log belongs to the file.
    peek = directory / PEEK_NAME
    os.link(directory / STATE_NAME, peek)
    try:
        with duckdb.connect(":memory:") as db:
            db.execute(f"ATTACH {quoted(str(peek))} AS state (READ_ONLY)")
            version = "SELECT value FROM state.meta WHERE name = 'format_version'"
            if db.execute(version).fetchall() != [(str(FORMAT_VERSION),)]:
                return False
            marks = read_marks(db)
    except duckdb.Error:
        return False  # what is wrong will be told when the file is opened
    finally:
        peek.unlink()
    return goes_on(marks)


def _drop_wal(directory: Path) -> None:
    """The log of commits last: without it the others mean nothing. Raises OSError."""
    for suffix in reversed(WAL_SUFFIXES):
        (directory / f"{STATE_NAME}{suffix}").unlink(missing_ok=True)
    sync_directory(directory)


def _create(directory: Path, incarnation: str) -> None:
    path = directory / STATE_NAME
    for suffix in WAL_SUFFIXES:
        if (directory / f"{STATE_NAME}{suffix}").exists():
            raise damaged(path, f"its {suffix[1:]} file is there, but not the file itself")
    forget(path)
    new = directory / f"{STATE_NAME}.new"
    with duckdb.connect(":memory:") as db:
        db.execute(f"ATTACH {quoted(str(new))} AS state")
        db.execute(SCHEMA)
        db.execute("INSERT INTO state.layout VALUES (?)", [Layout().encode()])
        db.execute(
            "INSERT INTO state.meta VALUES ('format_version', ?), ('incarnation', ?), "
            f"('key_hash', {SAMPLE_HASH})", [str(FORMAT_VERSION), incarnation],
        )  # fmt: skip
        db.execute("CHECKPOINT state")
        db.execute("DETACH state")
    new.rename(path)
    sync_directory(directory)


def set_aside(directory: Path) -> Path | None:
    """Rename the state's files, so that a new state is made: to `state.duckdb.<n>.damaged`, which is returned.

    None when there is none. Raises DiskError.
    """
    names = [f"{STATE_NAME}{suffix}" for suffix in SUFFIXES]
    present = [name for name in names if (directory / name).exists()]
    if not present:
        return None
    number = 1
    while [*directory.glob(f"{STATE_NAME}.{number}.damaged*")]:
        number += 1
    aside = directory / f"{STATE_NAME}.{number}.damaged"
    try:
        for name in present:
            (directory / name).rename(f"{aside}{name.removeprefix(STATE_NAME)}")
        sync_directory(directory)
    except OSError as error:
        raise explain(directory / STATE_NAME, error) from None
    return aside


def transaction(db: DuckDBPyConnection, work: Callable[[DuckDBPyConnection], Result]) -> Result:
    """Do it as a whole or not at all."""
    db.execute("BEGIN TRANSACTION")
    try:
        result = work(db)
        db.execute("COMMIT")
    except BaseException:
        with contextlib.suppress(duckdb.Error):
            db.execute("ROLLBACK")
        raise
    return result


def quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def damaged(path: Path, reason: str) -> DiskError:
    return DiskError(
        f"the state {path} is damaged ({reason}); start with --rebuild to make it anew from the "
        "log and the other nodes"
    )


_CORRUPT = ("Corrupt database file", "computed checksum", "Could not read enough bytes")
_NO_MEMORY = ("failed to pin block", "failed to allocate data")
"""What a commit says that had no memory: the error is not one of memory then."""
_FULL = ("No space left on device", "Disk quota exceeded", "File too large")


def explain(path: Path, error: Exception) -> DiskError:
    """What an error of DuckDB or the file system means for the operator."""
    text = first_line(error)
    if any(sign in str(error) for sign in _FULL):
        return DiskFull(f"no space left for {path}")
    if isinstance(error, duckdb.OutOfMemoryException) or any(n in text for n in _NO_MEMORY):
        return NoMemory(f"not enough memory to write {path}: {text}")
    if isinstance(error, duckdb.FatalException) or "has been invalidated" in str(error):
        return Invalidated(f"the state {path} failed: {text}")
    if isinstance(error, OSError):
        return DiskError(f"{path} cannot be used: {error.strerror or error}")
    if "Could not set lock" in text:
        return DiskError(f"{path} is in use by another process; stop it")
    return damaged(path, text)


def is_corruption(error: duckdb.Error) -> bool:
    """Whether bytes on disk are not those that were written."""
    return any(sign in str(error) for sign in _CORRUPT)


def is_refused(error: duckdb.Error) -> bool:
    """Whether the rows themselves cannot be written: they break a constraint, or are of another shape."""
    kinds = (
        duckdb.ConstraintException, duckdb.ConversionException, duckdb.BinderException,
        duckdb.InvalidInputException, duckdb.OutOfRangeException, duckdb.TypeMismatchException,
    )  # fmt: skip
    return isinstance(error, kinds) and not is_corruption(error)


def first_line(error: Exception) -> str:
    return next(iter(str(error).splitlines()), repr(error))
