"""`bus-kv load`: bulk-load a file, with several chunks in flight and resumable progress."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import stat
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from time import perf_counter, time
from typing import Annotated, BinaryIO, TypeVar

import typer

from bus_kv.client.client import Client
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.tools.cli.command import PATIENT, Call, CommandFailed, UsageError, file_errors, in_thread, stop_on_sigterm
from bus_kv.tools.cli.data import Consistency
from bus_kv.tools.cli.dump import adopt_limits, create_keyspaces
from bus_kv.tools.cli.load_bucket import BucketCopy, Destination, ExtraKeys
from bus_kv.tools.cli.progress import load_bar
from bus_kv.tools.load.bucket import Bucket
from bus_kv.tools.load.dump import DumpReader
from bus_kv.tools.load.files import Done, FileFormat, Position, ProgressFile, RowFile, RowsError, identity
from bus_kv.tools.load.rows import BadRow, RowChunk, Shape, chunks, open_rows

T = TypeVar("T")

CHUNKS_IN_FLIGHT_MAX = 8
_SUFFIXES = {f".{format}": format for format in FileFormat} | dict.fromkeys((".ndjson", ".json"), FileFormat.JSONL)


async def load(
    call: Call,
    file: Annotated[str | None, typer.Argument(help="'-' reads JSONL from stdin", show_default=False)] = None,
    format: Annotated[FileFormat | None, typer.Option(help="file format (default: from the file extension)")] = None,
    key_column: Annotated[str, typer.Option(help="column that holds the keys")] = "key",
    value_column: Annotated[str, typer.Option(help="column that holds the values")] = "value",
    json_value: Annotated[bool, typer.Option("--json-value", help="store the whole row as a JSON object")] = False,
    skip_bad: Annotated[bool, typer.Option("--skip-bad", help="name and skip bad rows")] = False,
    if_absent: Annotated[bool, typer.Option("--if-absent", help="leave the keys that exist as they are")] = False,
    progress: Annotated[
        Path | None, typer.Option(help="file that records the progress", show_default="FILE.bus_kv-progress")
    ] = None,
    restart: Annotated[bool, typer.Option("--restart", help="ignore recorded progress")] = False,
    from_bucket: Annotated[
        str | None, typer.Option(metavar="NAME", help="copy this JetStream KV bucket, not a file")
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", help="apply the bucket's changes until stopped")] = False,
    extra_keys: Annotated[
        ExtraKeys | None, typer.Option(help="what to do with keys that the bucket lacks", show_default="stop")
    ] = None,
    bucket_config: Annotated[
        Path | None, typer.Option(help="like --config, for a bucket that needs another server or user")
    ] = None,
    keyspace: Annotated[
        str | None, typer.Option(help="keyspace to write to", show_default="as in the dump, or default")
    ] = None,
    consistency: Consistency = None,
) -> None:
    """Load keys from a file: JSON lines, CSV with a header line, or Parquet. Or copy a JetStream KV bucket.

    Each row has a key, a value and optionally ttl_ms. Use key_b64 and value_b64 for base64. If a key appears more
    than once, the last row wins. The command stops at the first bad row and reports it. Only the complete chunks
    before that row are written. Even with --skip-bad it stops at a row whose end is unknown, such as one with an
    unclosed quote, and it fails if it has skipped every row.

    With --if-absent, a key that appears more than once gets any of its rows.

    --json-value stores a JSON line as it is. Decimals and times of Parquet become text with all their digits.

    It also reads the output of `bus-kv dump` and `bus-kv scan --json`. Keys keep their expires_at, and keys that have
    expired meanwhile are skipped. Missing keyspaces of a dump are created. A dump that was cut off is an error.

    Loading the same file again is safe. Progress is recorded next to the file, so an interrupted load resumes when
    you repeat the command. It starts over if a keyspace that it had written to is empty again.

    --from-bucket copies the newest value of each key, with the time that it has left to live, and deletes the keys
    that the bucket marks as deleted. --follow reports when it has caught up, and then applies each change. On Ctrl-C
    or SIGTERM it applies the remaining changes and exits with 0. Repeating the command copies the bucket again, so do
    not repeat it once your service writes to the keyspace. If the keyspace has keys that the bucket lacks, the command
    names them and writes nothing. --extra-keys delete makes an exact copy, and --extra-keys keep leaves them.

    - `bus-kv load fruit.jsonl`
    - `bus-kv load people.csv --key-column id --json-value`
    - `bus-kv load events.parquet --key-column id --value-column body --skip-bad`
    - `zcat fruit.jsonl.gz | bus-kv load -`
    - `bus-kv dump --keyspace orders | bus-kv load - --keyspace orders-copy`
    - `bus-kv load --from-bucket sessions --keyspace sessions --follow`
    """
    shape = Shape(key_column, value_column, json_value)
    if from_bucket is not None:
        if file or format or progress or restart or if_absent or not shape.is_plain:
            raise UsageError("--from-bucket cannot be combined with a file or the options of files")
        where: Destination = {"keyspace": keyspace or "default", "consistency": consistency}
        if not re.fullmatch(r"[A-Za-z0-9_-]+", from_bucket):
            raise UsageError(f"{from_bucket!r} is not the name of a bucket; see `nats kv ls`")
        options = ConnectOptions.load(config=bucket_config, env={}, flags={}) if bucket_config else call.options
        await _load_bucket(call, BucketCopy(call, Bucket(options, from_bucket), follow, skip_bad, extra_keys, where))
        return
    if follow or bucket_config or extra_keys:
        raise UsageError("--follow, --extra-keys and --bucket-config need --from-bucket")
    if file is None:
        raise UsageError("name a file, or a bucket with --from-bucket")
    kind = format or (FileFormat.JSONL if file == "-" else _SUFFIXES.get(Path(file).suffix.lower()))
    if kind is None:
        raise typer.BadParameter(f"cannot infer the format of {file}: use --format")
    source = "stdin" if file == "-" else file
    with _opened(file) as stream:
        settings = {"format": str(kind), **vars(shape), "keyspace": keyspace, "consistency": consistency}
        settings |= {"if_absent": True} if if_absent else {}
        saved = _progress_file(call, file, stream, progress, settings)
        if restart and saved is not None:
            saved.remove()
        loader = _Loader(call, stream, kind, shape, skip_bad, saved, keyspace, consistency, if_absent)
        try:
            await call.with_client(loader.run, PATIENT)
        except BadRow as error:
            raise CommandFailed("BAD_ROW", f"{source}: {error}; fix the row, or use --skip-bad") from None
        except RowsError as error:
            raise CommandFailed("FILE", f"{source}: {error}") from None
        finally:
            if saved is not None and loader.done.rows and not loader.is_finished:
                call.out.note(
                    f"loaded {loader.done.rows:,} rows so far; run the same command to resume "
                    "(it starts over if the file has changed)"
                )
    rows, bad, seconds, rate = loader.rows, loader.done.bad, loader.seconds, loader.rows_per_s
    expired = loader.done.expired
    counts = {"rows": rows, "rows_before": loader.rows_before, "bad": bad, "expired": expired}
    skipped = f", skipped {bad:,} bad rows" if bad else ""
    skipped += f", skipped {expired:,} expired rows" if expired else ""
    if skipped and not loader.done.rows:
        raise CommandFailed("BAD_ROW", f"{source}: loaded no row{skipped}; check the file and the options")
    if if_absent:
        counts["kept"], skipped = loader.kept, f"{skipped}; {loader.kept:,} keys existed and were left alone"
    call.out.document({**counts, "seconds": round(seconds, 3), "rows_per_s": round(rate, 1)})
    call.out.line(f"loaded {rows:,} rows in {seconds:,.1f} s, {rate:,.0f} rows/s{skipped}")


async def _load_bucket(call: Call, copy: BucketCopy) -> None:
    stop_on_sigterm()
    async with copy.bucket:
        await call.with_client(copy.run, PATIENT)
    counts = {"rows": copy.rows, "deleted": copy.deleted, "bad": copy.bad}
    skipped = f", skipped {copy.bad:,} bad rows" if copy.bad else ""
    if skipped and not copy.rows:
        raise CommandFailed("BAD_ROW", f"bucket {copy.bucket.name}: loaded no row{skipped}; change the entries")
    call.out.document({**counts, "seconds": round(copy.seconds, 3)})
    call.out.line(f"loaded {copy.rows:,} rows and {copy.deleted:,} deletes in {copy.seconds:,.1f} s{skipped}")


@contextlib.contextmanager
def _opened(file: str) -> Iterator[BinaryIO]:
    with file_errors(f"cannot read {file}"):
        stream = open(0, "rb", closefd=False) if file == "-" else open(file, "rb")  # noqa: SIM115
    try:
        yield stream
    finally:
        # Closing a pipe would block while a thread is reading from it.
        if _is_regular(stream):
            stream.close()


def _is_regular(stream: BinaryIO) -> bool:
    return stat.S_ISREG(os.fstat(stream.fileno()).st_mode)


def _progress_file(
    call: Call, file: str, stream: BinaryIO, path: Path | None, settings: dict[str, object]
) -> ProgressFile | None:
    """Return the progress file of this load, or None for a pipe, which cannot be resumed."""
    if file == "-" or not _is_regular(stream):
        if path is not None:
            raise typer.BadParameter("--progress needs a regular file: a pipe cannot be resumed")
        return None
    target = {"nats": call.options.addresses, "root": call.options.root}
    about = {**identity(stream), **settings, **target}
    return ProgressFile(path or Path(f"{file}.bus_kv-progress"), about)


@dataclass
class _Loader:
    """Reads chunks sequentially and writes several of them concurrently."""

    call: Call
    stream: BinaryIO
    kind: FileFormat
    shape: Shape
    skip_bad: bool
    saved: ProgressFile | None
    keyspace: str | None
    consistency: str | None
    if_absent: bool
    kept: int = 0
    """Keys that this run has left alone because of `if_absent`."""
    done: Done = field(default_factory=Done)
    rows_before: int = 0
    """Rows loaded by earlier runs."""
    seconds: float = 0.0
    is_finished: bool = False
    _in_flight: deque[tuple[asyncio.Task[None], RowChunk]] = field(default_factory=deque)
    _at_quorum: set[str] = field(default_factory=set)
    """The keyspaces of level ONE, if the file is a dump. At that level a failover could lose loaded rows (D5)."""

    async def run(self, db: Client) -> None:
        """Load the file. Raises RowsError, BusKVError, or CommandFailed if the progress cannot be saved."""
        shape = replace(self.shape, value_bytes_max=(await db.health()).value_bytes_max)
        file: RowFile
        dump, limits = None, {}
        if self.saved is not None:
            with file_errors(f"cannot write {self.saved.path} (see --progress)"):
                self.done = self.saved.read() or self.done
        if self.kind is FileFormat.JSONL and shape.is_plain:
            file = dump = await self._read(lambda: DumpReader(self.stream))
            if dump.contents is not None:
                keyspaces = dump.contents.keyspaces
                limits = await create_keyspaces(self.call, db, keyspaces, self.keyspace, self.done.awaiting_limits)
                self.done.awaiting_limits = frozenset(limits)
                known = (await db.map()).keyspaces
                self._at_quorum = {name for name in known if known[name].consistency == "one"}
        else:
            wanted = None if shape.json_value else shape.wanted()
            file = await self._read(lambda: open_rows(self.stream, self.kind, wanted))
        if file.columns is not None and (unused := shape.unused(file.columns)):
            self.call.out.note(f"ignored columns: {', '.join(unused)}; see --json-value")
        await self._resume(db, file.unit)
        started_s = perf_counter()
        size = os.fstat(self.stream.fileno()).st_size if _is_regular(self.stream) else None
        # A pipe has no size, but a dump says roughly how many lines follow.
        lines = dump.contents.rows_estimate if dump and dump.contents else None
        with load_bar(self.call, size or lines) as bar:

            def advance() -> None:
                self.seconds = perf_counter() - started_s
                speed = f"{self.rows:,} rows, {self.rows_per_s:,.0f} rows/s"
                offset, line = self.done.position
                bar.update(bar.task_ids[0], completed=offset if size else line, description=speed)

            advance()
            reader = chunks(file, shape, self.done.position, skip_bad=self.skip_bad)
            try:
                await self._put_all(db, reader, advance)
                self.is_finished = True
            finally:
                has_begun = limits or self.done.position != Position()
                if self.saved is not None and (self.is_finished or not has_begun):
                    self.saved.remove()
        for name, own in limits.items():
            await adopt_limits(self.call, db, name, own)
        if dump and dump.is_partial_scan:
            self.call.out.warning(
                "the scan stopped at its --limit, so keys may be missing: use bus-kv dump for all keys"
            )

    @property
    def rows(self) -> int:
        """Rows loaded by this run."""
        return self.done.rows - self.rows_before

    @property
    def rows_per_s(self) -> float:
        return self.rows / max(self.seconds, 1e-9)

    async def _resume(self, db: Client, unit: str) -> None:
        if self.saved is None:
            return
        with file_errors(f"cannot write {self.saved.path} (see --progress)"):
            for name in sorted(self.done.keyspaces):
                # The keyspace or the whole cluster may have been replaced since the last run.
                if not [e async for e in db.scan(keyspace=name, consistency="quorum", limit=1)]:
                    self.call.out.note(f"starting over, because keyspace {name} is empty again")
                    self.done = Done(awaiting_limits=self.done.awaiting_limits)
                    break
            # Fail before loading anything if the progress file is not writable.
            self.saved.write(self.done)
        self.rows_before = self.done.rows
        if self.done.position.line:
            self.call.out.note(
                f"resuming after {unit} {self.done.position.line:,}, as recorded in {self.saved.path}; "
                "use --restart to start over"
            )

    async def _put_all(self, db: Client, reader: Iterator[RowChunk], advance: Callable[[], None]) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                while isinstance(chunk := await self._read(lambda: _next(reader)), RowChunk):
                    while self._must_wait(chunk):
                        await self._finish_oldest(advance)
                    self._in_flight.append((group.create_task(self._put(db, chunk)), chunk))
                while self._in_flight:
                    await self._finish_oldest(advance)
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None
        if chunk is not None:
            raise chunk

    async def _read(self, work: Callable[[], T]) -> T:
        """Run a read. A pipe can block indefinitely, so it is read in a thread; a file is faster to read inline."""
        if not _is_regular(self.stream):
            return await in_thread(work)
        await asyncio.sleep(0)
        return work()

    def _must_wait(self, chunk: RowChunk) -> bool:
        """Return whether too many chunks are in flight, or one that shares a key with `chunk` and must finish
        first."""
        return len(self._in_flight) >= CHUNKS_IN_FLIGHT_MAX or not all(
            chunk.rows.keys().isdisjoint(other.rows) for _, other in self._in_flight
        )

    async def _put(self, db: Client, chunk: RowChunk) -> None:
        keyspace = self._keyspace_of(chunk)
        level = self.consistency or ("quorum" if keyspace in self._at_quorum else None)
        chunk.drop_expired(int(time() * 1000))
        for ttl_ms, pairs in chunk.by_ttl().items():
            expires_at = chunk.expires_at if ttl_ms is None else None
            receipts = await db.put_many(
                pairs,
                ttl_ms=ttl_ms,
                expires_at=expires_at,
                if_absent=self.if_absent,
                keyspace=keyspace,
                consistency=level,
            )
            self.kept += sum([receipt.found for receipt in receipts]) if self.if_absent else 0

    def _keyspace_of(self, chunk: RowChunk) -> str:
        return self.keyspace or chunk.keyspace or "default"

    async def _finish_oldest(self, advance: Callable[[], None]) -> None:
        """Wait for the oldest chunk and record the progress up to its end."""
        task, chunk = self._in_flight[0]
        await task
        self._in_flight.popleft()
        for problem in chunk.bad:
            self.call.out.warning(f"skipped {problem}")
        rows, bad = self.done.rows + chunk.count, self.done.bad + len(chunk.bad)
        keyspaces = self.done.keyspaces | ({self._keyspace_of(chunk)} if chunk.rows else set())
        self.done = Done(chunk.end, rows, bad, self.done.expired + chunk.expired, keyspaces, self.done.awaiting_limits)
        if self.saved is not None:
            with file_errors(f"cannot write {self.saved.path}"):
                self.saved.write(self.done)
        advance()


def _next(reader: Iterator[RowChunk]) -> RowChunk | RowsError | None:
    """Return the next chunk, or None at the end. An error is returned, so that the chunks in flight can finish."""
    try:
        return next(reader, None)
    except RowsError as error:
        return error
