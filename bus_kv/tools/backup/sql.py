"""Runs a query over backups in this process, without a cluster (DESIGN.md, "SQL")."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from bus_kv.errors import SqlFailed
from bus_kv.protocol.sql import DATA_VIEWS, Condition, Parameters
from bus_kv.runtime.clock import time_text
from bus_kv.sql.check import check
from bus_kv.sql.result import ERRORS, QueryResult, as_failure
from bus_kv.sql.views import connect
from bus_kv.tools.backup.folder import DETAILS, BackupError, Damaged, Folder, Manifest, is_purge, time_of
from bus_kv.tools.backup.moment import Moment
from bus_kv.tools.backup.state import without

VIEWS = {name: DATA_VIEWS[name] for name in ("kv", "oplog")}
GAPS_SHOWN = 5
_DETAILED = frozenset(["client", *DETAILS]) - {"operation", "txn_id"}
_STORED_AS = {"key_text": "key", "value_text": "value", "op": "operation", "client": "request_id"}


class BackupQuery:
    """One query over the state at a moment, and over the changes after the backup `since` up to it.

    `since` is an id, or a time in milliseconds that stands for the last backup up to it. `warn` receives a line for
    each way in which the view `oplog` is incomplete. `advance` receives the rows so far.
    """

    def __init__(
        self,
        moment: Moment,
        since: str | int | None,
        keyspace: str | None,
        warn: Callable[[str], None],
        advance: Callable[[int], None],
    ) -> None:
        self._moment, self._since, self._keyspace = moment, since, keyspace
        self._folder, self._backup = moment.folder, moment.next or moment.backup
        self._warn, self._advance = warn, advance
        self._lineage: list[Manifest] = []
        self._oplog_scans: list[set[str | None]] = []
        """For each, the names that a keyspace had to equal."""
        self._db: Any = None
        self._failure: Exception | None = None
        """The error of a scan, of which DuckDB reports only a text."""
        self._rows, self._lacks_details = 0, False

    @contextmanager
    def running(self, query: str, parameters: Parameters, spill: str = "") -> Iterator[QueryResult]:
        """Yield the result, to be read within the block. Blocks. Raises SqlRefused, SqlFailed and BackupError.

        `spill` is a directory for the data that does not fit into memory.
        """
        with connect(VIEWS, self._read, temp_directory=spill) as self._db:
            try:
                text, views = check(self._db, query, parameters, VIEWS)
                if "oplog" in views:
                    self._lineage = lineage(self._folder, self._backup, self._since, self._warn)
                # The history of a keyspace outlasts it.
                if self._keyspace and not any(self._keyspace in backup.keyspaces for backup in self._lineage):
                    self._moment.require([self._keyspace])
                yield QueryResult(self._db, text, parameters)
            except ERRORS as error:
                raise self._failure or as_failure(error) from None
            except UnicodeEncodeError:
                raise SqlFailed("the query is not valid Unicode") from None
        if self._failure:
            raise self._failure
        self._warn_of_gaps()
        if self._lacks_details:
            self._warn(f"some backups were taken without --details: {', '.join(sorted(_DETAILED))} are NULL there")

    def interrupt(self) -> None:
        """Make the query fail soon. Any thread may call this."""
        self._failure = SqlFailed("the query was stopped")
        with suppress(*ERRORS, AttributeError):  # it has ended, or has not begun
            self._db.interrupt()

    def _warn_of_gaps(self) -> None:
        found = [
            f"oplog may lack changes of keyspace {name} between {time_text(time_of(backup.follows))} and "
            f"{time_text(backup.time_ms)}: {reason}"
            for backup in self._lineage
            for name, reason in backup.gaps.items()
            if backup.follows and any(chosen <= {None, name} for chosen in self._oplog_scans)
        ]
        for text in found[:GAPS_SHOWN]:
            self._warn(text)
        if len(found) > GAPS_SHOWN:
            self._warn(f"oplog has {len(found) - GAPS_SHOWN:,} earlier gaps: list them with --at")

    def _read(self, view: str, schema: Any, conditions: list[Condition]) -> Iterator[Any]:
        """Yield the rows of a view for DuckDB. A condition `keyspace = …` spares the files of the others."""
        chosen = {self._keyspace, *[name for column, test, name in conditions if (column, test) == ("keyspace", "==")]}
        stored = {_STORED_AS.get(name, name) for name in schema.names}
        keyspaces, read = {*self._moment.keyspaces}, self._kv
        if view == "oplog":
            keyspaces, read = {name for backup in self._lineage for name in backup.keyspaces}, self._oplog
            self._oplog_scans.append(chosen)
        try:
            for keyspace in sorted(keyspaces):
                for rows in read(keyspace, stored) if chosen <= {None, keyspace} else ():
                    if self._failure:
                        raise self._failure
                    self._rows += len(rows)
                    self._advance(self._rows)
                    yield pa.table([_column(rows, keyspace, column) for column in schema], schema=schema)
        except BackupError as error:
            self._failure = error
            raise

    def _kv(self, keyspace: str, columns: set[str]) -> Iterator[Any]:
        for rows in self._moment.state(keyspace, has_values="value" in columns):
            has_expired = pc.less_equal(rows["expires_at"].cast(pa.int64()), self._moment.time_ms).fill_null(False)
            yield without(rows, has_expired)

    def _oplog(self, keyspace: str, columns: set[str]) -> Iterator[Any]:
        """Yield the changes of each file, from the newest file to the oldest. So a purge precedes what it hides."""
        files = {file: backup for backup in self._lineage for file in reversed(backup.changes(keyspace))}
        needs_details, purged = not _DETAILED.isdisjoint(columns), set[bytes]()
        wanted = {"key", "op", "operation", "outcome", "epoch", "seq", "time"}
        wanted |= columns & {"value", "expires_at", *DETAILS}
        for file, rows in zip(files, self._folder.read_tables([*files], sorted(wanted)), strict=True):
            is_shown = self._moment.has(files[file], file, rows)
            if purged or pc.any(is_purge(rows)).as_py():
                is_shown = pc.and_(is_shown, _is_unpurged(rows, purged))
            rows = self._moment.unpurged(keyspace, without(rows, pc.invert(is_shown)))
            self._lacks_details |= needs_details and rows["outcome"].null_count > 0
            yield rows


def lineage(folder: Folder, backup: Manifest, since: str | int | None, warn: Callable[[str], None]) -> list[Manifest]:
    """Return a backup and those that it follows, newest first, that are later than `since`. Raises BackupError.

    Two runs may follow the same backup. Only one of them is on this path, so the path has each change once (B9).
    """
    ids = folder.ids()
    if isinstance(since, str):
        after = since
    else:
        after = max([id for id in ids if since is not None and time_of(id) <= since], default="")
    if after > backup.id:
        raise BackupError(f"--since chooses backup {after}, which is later than {backup.id}: choose an earlier one")
    if after == backup.id:
        return []
    folder.preload([id for id in ids if after < id < backup.id])
    found = [backup]
    while (earlier := found[-1].follows) and earlier > after:
        if earlier >= found[-1].id:
            raise Damaged(f"{folder.name}/backups/{found[-1].id}.json does not continue {earlier}")
        if earlier < ids[0] and folder.is_pruned(earlier):
            break
        found.append(folder.manifest(earlier))
    if after and after not in (earlier, *ids):  # the id of a lost backup is a way around it
        raise BackupError(f"{folder.name} has no such backup as --since {after}: see `bus-kv backup list`")
    if (since is not None and not after) or (earlier is None and found[-1].id > ids[0]):
        warn(f"oplog begins only with the changes in backup {found[-1].id}")
    return found


def _is_unpurged(rows: Any, purged: set[bytes]) -> Any:
    """Return a mask of the rows that no later purge hides, as on the nodes. Add the purges among them to `purged`."""
    kept = []
    for key, purges in zip(reversed(rows["key"].to_pylist()), reversed(is_purge(rows).to_pylist()), strict=True):
        if purges:
            purged.add(key)
        kept.append(purges or key not in purged)
    return pa.array(kept[::-1], pa.bool_())


def _column(rows: Any, keyspace: str, column: Any) -> Any:
    """Return a column of a view for rows of a file."""
    match column.name:
        case "row":
            return pa.repeat(True, len(rows))
        case "keyspace":
            return pa.repeat(keyspace, len(rows))
        case "shard" | "group_id":  # a backup does not depend on them
            return pa.nulls(len(rows), column.type)
        case "key_text" | "value_text":
            return _as_text(rows[_STORED_AS[column.name]])
        case "client":
            return pc.replace_substring_regex(rows["request_id"], r":\d+$", "")
        case name:
            return rows[_STORED_AS.get(name, name)].cast(column.type)


def _as_text(column: Any) -> Any:
    """Decode a column of bytes. A value that is not UTF-8 becomes NULL."""

    def decoded(data: bytes | None) -> str | None:
        try:
            return None if data is None else data.decode()
        except UnicodeDecodeError:
            return None

    try:
        return column.cast(pa.string())
    except pa.ArrowInvalid:
        return pa.array(map(decoded, column.to_pylist()), pa.string())
