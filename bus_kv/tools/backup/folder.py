"""A folder of backups, on a disk or in S3: its manifests and its Parquet files (DESIGN.md, "The manifest").

All methods block. They raise BackupError, with a message that names the file.
"""

from __future__ import annotations

import json
import os
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Any, NamedTuple, TypeVar

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.fs
import pyarrow.parquet

from bus_kv.protocol.codec import Count, Id, TimeMs
from bus_kv.protocol.settings import KeyspaceSettings
from bus_kv.runtime.files import make_directory, sync_directory
from bus_kv.tools.backup.encryption import MAGIC, VARIABLE, EncryptionKey

LAYOUT = 1
"""The version of the files. It is independent of the cluster's format: every later release reads these backups."""
_ID = re.compile(r"(\d{8}T\d{6}\.\d{3}Z)-([0-9a-f]{16})\Z")
CACHED_MAX = 1000
READ_AHEAD = 8
"""Files that are fetched and decoded at a time. An object store takes tens of milliseconds for each."""
DETAILS = ("operation", "outcome", "request_id", "txn_id", "trace_id")
"""`operation` is `op` of the view `oplog`. Without `backup --details`, only it and `txn_id` are filled."""
_TIME = pa.timestamp("ms", "UTC")
_SCHEMA = pa.schema(
    [
        ("keyspace", pa.string()),
        ("key", pa.binary()),
        ("value", pa.binary()),
        ("op", pa.string()),
        ("epoch", pa.int64()),
        ("seq", pa.int64()),
        ("expires_at", _TIME),
        ("time", _TIME),
        *[(name, pa.string()) for name in DETAILS],
        ("written_at", _TIME),
    ]
)
"""`time` marks a change, so a record of an export has its time in `written_at`. Files of 0.3.0 lack that column."""
_Item = TypeVar("_Item")
_Read = TypeVar("_Read")


class BackupError(Exception):
    """A backup cannot be written or read. The message says what to do."""


class Damaged(BackupError):
    """A file is missing, or is not what its manifest describes."""


class WrongKey(BackupError):
    """The key does not fit the folder: it is another one, is missing, or the folder is not encrypted."""


class BackupRow(NamedTuple):
    """A change of a key. In a file, a value from the export of a full backup has no `time`.

    A row whose `op` is "refresh" has no value and no time. It raises the `expires_at` of the version that it names.
    """

    key: bytes
    value: bytes | None
    op: str
    epoch: int
    seq: int
    expires_at: int | None
    time: int | None


@dataclass(frozen=True, slots=True)
class DataFile:
    path: Annotated[str, msgspec.Meta(pattern=r"^data/[0-9a-f]{16}/[A-Za-z0-9_-]+\.parquet\Z")]
    bytes: Count
    rows: Count
    sha256: str
    changes: Count = 0
    """The rows with a `time`. The view `oplog` skips the files of an export, and of refreshes."""
    purges: Count | None = None
    """The changes that are purges. Release 0.3.0 has not counted them."""


@dataclass(frozen=True, slots=True)
class Chain:
    """The totals of a full backup of a keyspace and of the incremental ones after it."""

    backups: Count
    full_bytes: Count
    change_bytes: Count


class _SavedState(KeyspaceSettings):
    shards: Count
    split_at: list[bytes]
    """The bounds that an operator has set in a range keyspace."""
    cursor: str
    """The cut, as the cursor of a watch. The next backup continues there."""
    files: list[DataFile]
    previous: str | None
    """The backup whose state these files change. None if they are a full backup."""
    base: str
    """The full backup at the start of the chain."""
    chain: Chain


class Saved(_SavedState, kw_only=True):
    """What one backup has of one keyspace. `history` is keyword-only, so a manifest has it after the limits."""

    history: list[DataFile] = msgspec.field(default_factory=list)
    """Of a full backup: the changes between `Manifest.follows` and its export. A restore does not need them."""


@dataclass(frozen=True, slots=True)
class Options:
    """How a backup was asked for. A restore that takes the next one repeats that."""

    keyspaces: list[Id]
    """Empty for all."""
    details: bool


@dataclass(frozen=True, slots=True)
class Manifest:
    id: str
    time_ms: TimeMs
    release: str
    keyspaces: dict[Id, Saved]
    follows: str | None = None
    """The backup at whose cut the changes of this one begin. None for the first one in a folder."""
    gaps: dict[Id, str] = field(default_factory=dict)
    """The keyspaces that may lack some of the changes since then, each with the reason."""
    layout: int = LAYOUT
    options: Options | None = None
    """None for release 0.3.0, whose changes may lack their `txn_id`."""
    is_misdated: bool = False
    """Whether `time_ms` is not the time of the cut by the cluster's clock, which has dated the changes."""

    @property
    def files(self) -> list[DataFile]:
        return [file for saved in self.keyspaces.values() for file in saved.history + saved.files]

    def changes(self, keyspace: str) -> list[DataFile]:
        """Return the files with the changes of a keyspace since `follows`, oldest first."""
        saved = self.keyspaces.get(keyspace)
        return [file for file in saved.history + saved.files if file.changes] if saved else []


def table_of_records(keyspace: str, records: Any) -> Any:
    """Return the rows of a file for a table of an export."""
    added = {"keyspace": pa.repeat(keyspace, records.num_rows), "op": pa.repeat("put", records.num_rows)}
    if "time_ms" in records.column_names:
        added["written_at"] = records["time_ms"]
    return _with_all_columns({name: records[name] for name in records.column_names} | added, records.num_rows)


def table_of_changes(keyspace: str, rows: Sequence[BackupRow], **details: Sequence[str | None]) -> Any:
    """Return the rows of a file. The keywords are columns of DETAILS."""
    columns = dict(zip(BackupRow._fields, zip(*rows, strict=True), strict=False))
    return _with_all_columns({"keyspace": [keyspace] * len(rows), **columns, **details}, len(rows))


def _with_all_columns(columns: dict[str, Any], count: int) -> Any:
    return pa.table(
        [columns[c.name] if c.name in columns else pa.nulls(count, c.type) for c in _SCHEMA], schema=_SCHEMA
    )


def rows_of(table: Any) -> list[BackupRow]:
    """Convert a table with the columns of `BackupRow`."""
    columns = [column.cast(pa.int64()) if column.type == _TIME else column for column in table.columns]
    return [*map(BackupRow, *[column.to_pylist() for column in columns])]


def is_purge(rows: Any) -> Any:
    """Return a mask of the purges, before or after the cut, in a table with `op` and `operation`."""
    return pc.or_kleene(pc.equal(rows["op"], "purge"), pc.equal(rows["operation"], "purge")).fill_null(False)


def backup_id(time_ms: int, run: str) -> str:
    """Return the id of a backup: the time of its cut, and the name of the run that wrote its files."""
    second = datetime.fromtimestamp(time_ms // 1000, UTC)
    return f"{second:%Y%m%dT%H%M%S}.{time_ms % 1000:03}Z-{run}"


def time_of(id: str) -> int:
    """Return the time of a backup in milliseconds since the Unix epoch."""
    return round(datetime.fromisoformat(id.partition("-")[0]).timestamp() * 1000)


def run_of(id: str) -> str:
    return id.partition("-")[2]


class Folder:
    def __init__(self, location: str, key: EncryptionKey | None = None) -> None:
        """`location` is a path, or a URL that pyarrow knows, such as s3://bucket/prefix. `key` encrypts all files."""
        self.key = key
        self.is_stopped = False
        """Any thread may set it. All reads then fail, so that work in other threads ends and cleans up."""
        self.name = re.sub(r"(?<=://).*@|\?.*", "", location) if "://" in location else location
        """The location without credentials and options."""
        with self._failing("open"):
            if "://" in location:
                self._fs, root = pyarrow.fs.FileSystem.from_uri(location)
            else:
                self._fs, root = pyarrow.fs.LocalFileSystem(), os.path.abspath(location)
        self._root, self._is_local = root.rstrip("/"), self._fs.type_name == "local"
        self._manifests: dict[str, Manifest] = {}
        """The manifests that were read last. Each incremental backup needs those of its whole chain."""

    # ---- manifests ----

    def ids(self) -> list[str]:
        """Return the ids of all backups, oldest first."""
        names = [info.base_name for info in self._list("backups")]
        ids = sorted(n[:-5] for n in names if n.endswith(".json") and _ID.match(n[:-5]))
        self._manifests = {id: m for id in ids[-CACHED_MAX:] if (m := self._manifests.get(id))}
        return ids

    def require_ids(self) -> list[str]:
        """Return `ids`. Raises BackupError if there are none."""
        if not (ids := self.ids()):
            raise BackupError(
                f"{self.name} has no backup: name the folder that contains backups/ and data/; "
                "for the file of a dump, use `bus-kv load`"
            )
        return ids

    def find(self, at: str | int | None = None) -> Manifest:
        """Return the backup with this id, the newest one at or before this time in ms, or the newest of all."""
        ids = self.require_ids()
        matching = [id for id in ids if at in (None, id) or (type(at) is int and time_of(id) <= at)]
        if not matching:
            raise BackupError(
                f"{self.name} has no such backup; they reach from {ids[0]} to {ids[-1]}: see `bus-kv backup list`"
            )
        return self.manifest(matching[-1])

    def newest_readable(self) -> Manifest | None:
        for id in reversed(self.ids()):
            with suppress(Damaged):
                return self.manifest(id)
        return None

    def manifest(self, id: str) -> Manifest:
        if id not in self._manifests:
            self._manifests[id] = self._read_manifest(id)
        return self._manifests[id]

    def preload(self, ids: Iterable[str]) -> None:
        """Read these manifests concurrently. `manifest` reports one that is damaged, if it is needed."""

        def load(id: str) -> None:
            with suppress(Damaged):
                self.manifest(id)

        for _ in _read_ahead(load, ids):
            pass

    def is_pruned(self, id: str) -> bool:
        """Return whether `--keep` may have deleted this backup. It leaves a full one of some keyspace as the oldest."""
        oldest = self.require_ids()[0]
        return id < oldest and not all(saved.previous for saved in self.manifest(oldest).keyspaces.values())

    def _read_manifest(self, id: str) -> Manifest:
        path = f"backups/{id}.json"
        try:
            fields = json.loads(self._decrypted(path, self._read(path)))
            if fields.pop("sha256") != _checksum(fields) or fields["id"] != id:
                raise ValueError("its checksum is wrong")
            if fields["layout"] > LAYOUT:
                raise BackupError(f"{path} needs bus_kv {fields['release']} or later: install it")
            return msgspec.convert(fields, Manifest)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise Damaged(f"{self.name}/{path} is damaged: {error}") from None

    def commit(self, manifest: Manifest) -> None:
        """Write the manifest, which makes the files a backup (B5)."""
        with self._failing("check the files"):
            paths = [f"{self._root}/{file.path}" for file in manifest.files]
            sizes = [info.size for info in self._fs.get_file_info(paths)]
        if sizes != [file.bytes for file in manifest.files]:
            raise BackupError(f"another program has deleted new files in {self.name}: run it again")
        fields = msgspec.to_builtins(manifest)
        text = json.dumps({**fields, "sha256": _checksum(fields)}, indent=1)
        path = f"backups/{manifest.id}.json"
        self._write(path, self.key.encrypt(path, text.encode()) if self.key else text.encode())

    # ---- data files ----

    def write_tables(self, path: str, tables: Sequence[Any]) -> DataFile:
        """Write results of `table_of_records` and `table_of_changes` into one file."""
        rows, sink = pa.concat_tables(tables), pa.BufferOutputStream()
        repeating = ["keyspace", "op", "epoch", "operation", "outcome"]
        pyarrow.parquet.write_table(rows, sink, compression="zstd", use_dictionary=repeating)
        data = self.key.encrypt(path, sink.getvalue().to_pybytes()) if self.key else sink.getvalue()
        self._write(path, data)
        changes, purges = len(rows) - rows["time"].null_count, len(rows["op"].filter(is_purge(rows)))
        return DataFile(path, len(data), len(rows), sha256(data).hexdigest(), changes, purges)

    def sizes(self) -> dict[str, int]:
        """Return the size of every data file, by its path in a manifest."""
        files = [info for info in self._list("data", recursive=True) if info.is_file]
        return {"/".join(info.path.split("/")[-3:]): info.size for info in files}

    def read_checked(self, file: DataFile) -> bytes:
        data = self._read(file.path)
        if len(data) != file.bytes:
            problem = f"it has {len(data):,} bytes instead of {file.bytes:,}"
        elif sha256(data).hexdigest() != file.sha256:
            problem = "its checksum is wrong"
        else:
            return self._decrypted(file.path, data)
        raise Damaged(f"{self.name}/{file.path} is damaged: {problem}")

    def read_tables(self, files: Sequence[DataFile], columns: Sequence[str] = BackupRow._fields) -> Iterator[Any]:
        """Yield an Arrow table for each file, after its checksum is checked. READ_AHEAD tables wait in memory."""

        def read(file: DataFile) -> Any:
            data = self.read_checked(file)
            with self._failing(f"decode {file.path}"):
                rows = pyarrow.parquet.ParquetFile(pa.BufferReader(data)).read(columns, use_threads=False)
            if "written_at" in columns and "written_at" not in rows.column_names:
                return rows.append_column("written_at", pa.nulls(len(rows), _TIME))
            return rows

        return _read_ahead(read, files)

    # ---- deletion ----

    def runs(self) -> list[str]:
        """Return the names of all runs that have files, whether they have finished or not."""
        names = [info.base_name for info in self._list("data")]
        return [name for name in names if re.fullmatch("[0-9a-f]{16}", name)]

    def written_s(self, run: str) -> float:
        """Return the time of a run's last write, in seconds since the Unix epoch. 0 if it has no file."""
        return max([(info.mtime_ns or 0) / 1e9 for info in self._list(f"data/{run}")], default=0)

    def delete_run(self, run: str) -> None:
        with self._failing(f"delete data/{run}"), suppress(FileNotFoundError):
            self._fs.delete_dir(f"{self._root}/data/{run}")

    def delete(self, id: str) -> None:
        """Delete a backup. Its manifest goes first, so a crash leaves no backup without its files."""
        self.delete_file(f"backups/{id}.json")
        self.delete_run(run_of(id))

    def delete_file(self, path: str) -> None:
        with self._failing(f"delete {path}"), suppress(FileNotFoundError):
            self._fs.delete_file(f"{self._root}/{path}")

    # ---- the file system ----

    def _list(self, path: str, recursive: bool = False) -> list[Any]:
        with self._failing(f"list {path}"):
            selector = pyarrow.fs.FileSelector(f"{self._root}/{path}", allow_not_found=True, recursive=recursive)
            return [*self._fs.get_file_info(selector)]

    def _read(self, path: str) -> bytes:
        if self.is_stopped:
            raise BackupError("the command was stopped")
        with self._failing(f"read {path}"):
            try:
                with self._fs.open_input_file(f"{self._root}/{path}") as stream:
                    return bytes(stream.read())
            except FileNotFoundError:
                raise Damaged(f"{self.name}/{path} is missing") from None

    def _decrypted(self, path: str, data: bytes) -> bytes:
        """Return the contents of a file. A folder is encrypted as a whole, with one key, or not at all (B14)."""
        if self.key is None:
            if data.startswith(MAGIC):
                raise WrongKey(f"{self.name} is encrypted: pass its key with --key-file, or in {VARIABLE}")
            return data
        if (contents := self.key.decrypt(path, data)) is not None:
            return contents
        if self.key.is_other_in(data):
            raise WrongKey(f"{self.name} is encrypted with another key: pass that one, or use a new folder")
        if data.startswith(b"{"):
            raise WrongKey(f"{self.name} is not encrypted: leave out --key-file and {VARIABLE}, or use a new folder")
        raise Damaged(f"{self.name}/{path} is damaged: it cannot be decrypted")

    def _write(self, path: str, data: Any) -> None:
        """Write a file durably. It appears whole or not at all."""
        with self._failing(f"write {path}"):
            if not self._is_local:  # an object store shows an object when its upload is complete
                with self._fs.open_output_stream(f"{self._root}/{path}", None) as stream:
                    stream.write(data)
                return
            # pyarrow has no fsync.
            target = Path(self._root, path)
            make_directory(target.parent)
            partial = target.with_suffix(".partial")
            try:
                with partial.open("wb") as file:
                    file.write(data)
                    file.flush()
                    os.fsync(file.fileno())
                partial.replace(target)
            finally:
                partial.unlink(missing_ok=True)
            sync_directory(target.parent)

    @contextmanager
    def _failing(self, action: str) -> Iterator[None]:
        try:
            yield
        except (OSError, KeyError, pa.ArrowException) as error:
            reason = getattr(error, "strerror", None) or str(error)
            advice = "check the path, its permissions and the free space"
            if "://" in self.name:
                reason = re.sub(r"(?<=://).*@|\?\S*=[^\s']*", "", reason)
                advice = (
                    "check the bucket, and AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL"
                )
            raise BackupError(f"{self.name}: cannot {action}: {reason}: {advice}") from None


def _read_ahead(read: Callable[[_Item], _Read], items: Iterable[_Item]) -> Iterator[_Read]:
    """Like `map`, with up to READ_AHEAD calls in threads."""
    pool, pending = ThreadPoolExecutor(READ_AHEAD), deque[Future[_Read]]()
    try:
        for item in items:
            pending.append(pool.submit(read, item))
            if len(pending) == READ_AHEAD:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def _checksum(fields: dict[str, object]) -> str:
    return sha256(json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()).hexdigest()
