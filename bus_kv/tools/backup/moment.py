"""The state at a point in time: a backup, and some of the changes in the next one (DESIGN.md, "A point in time")."""

from __future__ import annotations

import secrets
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import accumulate
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from bus_kv.protocol.batch import Version
from bus_kv.protocol.sql import SANDBOX
from bus_kv.runtime.clock import time_text
from bus_kv.tools.backup.folder import (
    BackupError,
    BackupRow,
    Damaged,
    DataFile,
    Folder,
    Manifest,
    Saved,
    is_purge,
    time_of,
)
from bus_kv.tools.backup.state import chains, require_keyspaces, state, without

LATE_MS_MAX = 1000
"""A moment that needs later changes than this gets a warning."""
MEMORY_LIMIT = "512MB"
_REQUIRED_BY_ADDED = """
    CREATE OR REPLACE TABLE required AS
    SELECT later.* FROM later
    LEFT JOIN (SELECT DISTINCT txn FROM added) AS txns ON txns.txn = later.txn
    LEFT JOIN (SELECT key, max(number) AS number FROM added GROUP BY key) AS keys ON keys.key = later.key
    ANTI JOIN included ON included.number = later.number
    WHERE txns.txn IS NOT NULL OR later.number < keys.number
"""
"""One step towards B10: the rest of the transactions of the added changes, and the earlier changes of their keys."""


class Moment:
    """The state of a folder's keyspaces at a backup or at a time. All methods block, and raise BackupError.

    `at` is a backup's id, a time in milliseconds, or None for the newest backup. `ids` limits the choice of backups.
    `warn` receives lines for the operator.
    """

    def __init__(
        self, folder: Folder, at: str | int | None, warn: Callable[[str], None], ids: Sequence[str] = ()
    ) -> None:
        self.folder, self.warn, self._ids = folder, warn, ids or folder.require_ids()
        self.backup, self.next = _backups_around(folder, self._ids, at)
        """The backup whose state is the base. Between two backups, `next` has the changes that follow it."""
        self.time_ms = at if isinstance(at, int) else self.backup.time_ms
        self.keyspaces: dict[str, Saved] = {**self.backup.keyspaces}
        """The keyspaces that are known to have existed, with their settings."""
        self._included: dict[DataFile, list[int]] = {}
        """The rows of `next` that belong to the moment although their times are later."""
        self._purges: dict[str, dict[bytes, Version]] = {}
        if self.next is not None:
            written = self._close_over(self.next)
            for name, saved in self.next.keyspaces.items():
                if name not in self.keyspaces and name in self.next.gaps:  # such as a copy that `restore --as` has made
                    warn(f"keyspace {name} is new, and is left out: {self.next.gaps[name]}")
                elif name in written:
                    self.keyspaces.setdefault(name, saved)

    def __str__(self) -> str:
        if self.next is None:
            return f"backup {self.backup.id} of {time_text(self.time_ms)}"
        return f"the state at {time_text(self.time_ms)}"

    def require(self, keyspaces: Collection[str]) -> None:
        """Raise BackupError unless the folder has the state of these keyspaces at this moment (B11)."""
        if self.next is None:
            require_keyspaces(self.backup, keyspaces)
            return
        for name in keyspaces:
            if reason := self.next.gaps.get(name):
                nearest = " or ".join(f"--at {b.id}" for b in (self.backup, self.next) if name in b.keyspaces)
                raise BackupError(
                    f"{self.folder.name} does not cover keyspace {name} at {time_text(self.time_ms)} ({reason}): "
                    f"choose other keyspaces with --keyspace, or a backup itself with {nearest}"
                )
            if name not in self.keyspaces:
                known = ", ".join(self.keyspaces)
                raise BackupError(f"keyspace {name!r} had no keys at {time_text(self.time_ms)}: there were {known}")

    def files(self, keyspace: str) -> list[DataFile]:
        """Return the files that `state` reads, newest first."""
        self.require([keyspace])
        own = self.backup.keyspaces.get(keyspace)
        if own is not None and own.base != self.backup.id:
            self.folder.preload([id for id in self._ids if own.base <= id < self.backup.id])
        return self._next_files(keyspace) + (chains(self.folder, self.backup, [keyspace])[keyspace] if own else [])

    def state(self, keyspace: str, has_values: bool = True) -> Iterator[Any]:
        """Yield a table for each of `files`, as `state.state` does. It may have keys that have expired."""
        chain, partial_files = self.files(keyspace), {*self._next_files(keyspace)}

        def select(file: DataFile, rows: Any) -> Any:
            if self.next is None or file not in partial_files:
                return rows
            # If the next backup is a full one, its records have the refreshes since the base.
            ttls = rows.filter(pc.and_(pc.is_null(rows["time"]), pc.is_valid(rows["expires_at"])))
            ttls = ttls.set_column(BackupRow._fields.index("op"), "op", pa.repeat("refresh", len(ttls)))
            return pa.concat_tables([rows.filter(self.has(self.next, file, rows)), ttls])

        return map(partial(self.unpurged, keyspace), state(self.folder, chain, has_values, select))

    def has(self, backup: Manifest, file: DataFile, rows: Any) -> Any:
        """Return a mask of the changes that the moment has, for all rows of a backup's file with `op` and `time`."""
        is_change = _is_change(rows)
        if self.next is None or backup.id != self.next.id:
            return pc.and_(is_change, backup.id <= self.backup.id)
        mask = pc.and_kleene(is_change, pc.less_equal(rows["time"].cast(pa.int64()), self.time_ms))
        if included := self._included.get(file):
            mask = pc.or_(mask, pc.is_in(_numbers(0, len(rows)), pa.array(included, pa.int64())))
        return mask

    # ---- purges ----

    def unpurged(self, keyspace: str, rows: Any) -> Any:
        """Return the rows whose key no later purge has erased (B12). They need `key`, `epoch` and `seq`."""
        purges = self._purges_in(keyspace)
        if not purges:
            return rows
        columns = zip(*[rows[name].to_pylist() for name in ("key", "epoch", "seq")], strict=True)
        hidden = [key in purges and (epoch, seq) < purges[key] for key, epoch, seq in columns]
        is_hidden = pa.array(hidden, pa.bool_())
        return without(rows, pc.and_not(is_hidden, is_purge(rows)) if "operation" in rows.column_names else is_hidden)

    def add_purges(self, keyspace: str, rows: Any) -> None:
        """Add purges, given as a table with `key`, `epoch` and `seq`."""
        _keep_newest(self._purges_in(keyspace), rows)

    def _purges_in(self, keyspace: str) -> dict[bytes, Version]:
        """Return the newest purge of each key in the later backups. Damage there must not block an earlier moment."""
        if keyspace in self._purges:
            return self._purges[keyspace]
        purges, doubt = dict[bytes, Version](), ""
        later = [id for id in self._ids if id > self.backup.id]
        self.folder.preload(later)
        for id in later:
            try:
                backup = self.folder.manifest(id)
                if keyspace in backup.gaps:
                    doubt = doubt or f"backup {id} lacks some of its changes"
                files = [file for file in backup.changes(keyspace) if file.purges != 0]
                for rows in self.folder.read_tables(files, ["key", "epoch", "seq", "op", "operation"]):
                    _keep_newest(purges, rows.filter(is_purge(rows)))
            except Damaged as error:
                doubt = doubt or str(error)
        if doubt:
            self.warn(f"keys of keyspace {keyspace} that were purged later may appear: {doubt}")
        return self._purges.setdefault(keyspace, purges)  # only now, because a query reads in several threads

    # ---- the changes of the next backup ----

    def _next_files(self, keyspace: str) -> list[DataFile]:
        saved = self.next.keyspaces.get(keyspace) if self.next else None
        return (saved.history + saved.files)[::-1] if saved else []

    def _close_over(self, backup: Manifest) -> set[str]:
        """Find the later changes that those up to the time need (B10). Return the keyspaces that have any of both.

        It reads all keyspaces, so that the moment is the same whichever of them are restored.
        """
        owners = {file: name for name in backup.keyspaces for file in backup.changes(name)}
        files, written = [*owners], set[str]()
        firsts = [0, *accumulate(file.rows for file in files)]
        tables = self.folder.read_tables(files, ["key", "op", "time", "txn_id"])
        # DuckDB may write its tables to a disk. Salted hashes reveal no key there.
        salt = secrets.token_bytes(16)
        with ExitStack() as stack:
            config: dict[str, Any] = {"temp_directory": ""}
            with suppress(OSError):  # on a read-only machine, the changes must fit into memory
                spill = stack.enter_context(TemporaryDirectory(prefix="bus-kv-", ignore_cleanup_errors=True))
                config = {"temp_directory": spill, "memory_limit": MEMORY_LIMIT, "threads": 2}
            try:
                db = stack.enter_context(duckdb.connect(config=config | SANDBOX))
                db.execute("SET enable_progress_bar = false")
                db.execute("CREATE TABLE added (number BIGINT, time_ms BIGINT, key UHUGEINT, txn UHUGEINT)")
                db.execute("CREATE TABLE later AS FROM added; CREATE TABLE included AS FROM added")
                for file, first, rows in zip(files, firsts, tables, strict=False):
                    # The rows of a key are in the order of their versions, so the numbers are too.
                    numbered = rows.append_column("number", _numbers(first, len(rows)))
                    is_early = self.has(backup, file, rows)
                    for table, mask in (("added", is_early), ("later", pc.and_not(_is_change(rows), is_early))):
                        db.register("rows", numbered.filter(mask))
                        columns = "number, epoch_ms(time), md5_number($1 || key), md5_number(txn_id)"
                        db.execute(
                            f"INSERT INTO {table} SELECT {columns} FROM rows", [salt + f"{owners[file]}/".encode()]
                        )
                    written |= {owners[file]} if pc.any(is_early).as_py() else set()
                while db.execute(_REQUIRED_BY_ADDED).fetchall() != [(0,)]:
                    db.execute("INSERT INTO included FROM required; CREATE OR REPLACE TABLE added AS FROM required")
                included = db.execute("SELECT number, time_ms FROM included").fetchall()
            except duckdb.Error as error:
                raise BackupError(f"cannot sort the changes of backup {backup.id}: {error}: check TMPDIR") from None
        for number, _ in included:
            at = bisect_right(firsts, number) - 1
            self._included.setdefault(files[at], []).append(number - firsts[at])
        if (last_ms := max([time_ms for _, time_ms in included], default=0)) > self.time_ms + LATE_MS_MAX:
            self.warn(
                f"{self} includes changes with times up to {time_text(last_ms)}, "
                "to keep transactions whole and the changes of each key in order"
            )
        return written | {owners[file] for file in self._included}


def _backups_around(folder: Folder, ids: Sequence[str], at: str | int | None) -> tuple[Manifest, Manifest | None]:
    """Return the backup that `at` names. For a time between two, return both."""
    if not isinstance(at, int):
        return folder.find(at or ids[-1]), None
    place = bisect_right(ids, at, key=time_of)
    if place and time_of(ids[place - 1]) == at:
        return folder.manifest(ids[place - 1]), None
    refusal = f"{folder.name} does not cover {time_text(at)}"
    if place in (0, len(ids)):
        period = f"its backups reach from {time_text(time_of(folder.ids()[0]))} to {time_text(time_of(ids[-1]))}"
        advice = "take a backup first, or leave out --at for the newest" if place else "see `bus-kv backup list`"
        raise BackupError(f"{refusal}: {period}; {advice}")
    after = folder.manifest(ids[place])
    if reason := _obstacle(folder, after):
        raise BackupError(f"{refusal} ({reason}): choose a backup itself with --at {ids[place - 1]} or --at {after.id}")
    return folder.manifest(after.follows or ""), after


def _obstacle(folder: Folder, backup: Manifest) -> str:
    """Return why no keyspace is covered between a backup and the one that it follows, or ""."""
    if backup.follows is None:
        return "the next backup lacks the changes before it"
    if backup.options is None:
        return f"the next backup is of bus_kv {backup.release}, which has not saved the transactions"
    if backup.is_misdated or folder.manifest(backup.follows).is_misdated:
        return "a clock was wrong when the backups were dated"
    return ""


def _keep_newest(versions: dict[bytes, Version], rows: Any) -> None:
    for key, epoch, seq in zip(*[rows[name].to_pylist() for name in ("key", "epoch", "seq")], strict=True):
        versions[key] = max((epoch, seq), versions.get(key, (0, 0)))


def _is_change(rows: Any) -> Any:
    """A row whose `op` is "purge" lies after the cut of its backup. The next backup has it as a change."""
    return pc.and_(pc.is_valid(rows["time"]), pc.not_equal(rows["op"], "purge"))


def _numbers(first: int, count: int) -> Any:
    return pc.cumulative_sum(pa.repeat(1, count), start=first - 1)


class Period(NamedTuple):
    """The folder has the state of these keyspaces at every time in [start_ms, end_ms]."""

    start_ms: int
    end_ms: int
    keyspaces: list[str]


def covered_periods(folder: Folder, ids: Sequence[str]) -> list[Period]:
    """Return the periods in which `Moment` takes any time (B11). Files count as intact if they have their sizes."""
    folder.preload(ids)
    sizes = folder.sizes()

    def are_present(files: Iterable[DataFile]) -> bool:
        return all(sizes.get(file.path) == file.bytes for file in files)

    whole: dict[str, dict[str, bool]] = {}
    """For each readable backup and its keyspaces, whether the chain has all its files."""
    periods: dict[str, list[tuple[int, int]]] = {}
    for before, id in zip([None, *ids], ids, strict=False):
        try:
            backup = folder.manifest(id)
        except Damaged:
            continue
        whole[id] = {
            name: are_present(saved.files) and (not saved.previous or whole.get(saved.previous, {}).get(name, False))
            for name, saved in backup.keyspaces.items()
        }
        base = whole.get(backup.follows or "")
        if before is None or base is None or _obstacle(folder, backup) or not are_present(backup.files):
            continue
        for name in backup.keyspaces:
            if base.get(name, True) and name not in backup.gaps:
                own, start_ms = periods.setdefault(name, []), time_of(before)
                if own and own[-1][1] == start_ms:
                    start_ms = own.pop()[0]
                own.append((start_ms, backup.time_ms))
    keyspaces: dict[tuple[int, int], list[str]] = {}
    for name, own in sorted(periods.items()):
        for period in own:
            keyspaces.setdefault(period, []).append(name)
    return [Period(*period, names) for period, names in sorted(keyspaces.items())]
