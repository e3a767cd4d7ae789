"""The state of a node: the data and history of its groups, in DuckDB.

One thread writes flushes, one serves lookups, one serves pages, one serves the scans of SQL queries, and
SQL_THREADS feed the SQL processes. A commit waits for none of them: acknowledged writes are in the log, and stay in
memory until their flush is durable.

Between flushes the flush thread does maintenance: the background tasks in `StateStore`, and checkpoints. If the disk is
full, a flush is retried until there is space. Damage is reported, and fails only what needs the damaged part.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

import duckdb

from bus_kv.core import disk
from bus_kv.core.counters import Durations
from bus_kv.core.machine import Checkpointed, DamageFound, Event, FlushStalled, MaintenanceFailed
from bus_kv.errors import BusKVError
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, SQL_NICENESS, Knobs
from bus_kv.protocol.integrity import CHECKSUM_FORMAT, Damage
from bus_kv.protocol.messages.scrub import BucketSum, SumsWanted
from bus_kv.protocol.ranges import NO_TOKENS, Ranges, is_detached
from bus_kv.runtime.background import NamedThread
from bus_kv.runtime.clock import Clock
from nodes.memory import Budget
from nodes.storage.damage import DamagedFiles, DiskError, DiskFull, delete_old_files, read_note, write_note
from nodes.storage.log import STALL_RETRY_S
from nodes.storage.sandbox.runner import SqlRunner
from nodes.storage.state.blocks import MisplacedBlock
from nodes.storage.state.file import (
    CanReplay,
    Invalidated,
    NoMemory,
    StateFile,
    Unexplained,
    damaged,
    explain,
    first_line,
    is_bad_input,
    is_corruption,
    is_out_of_memory,
    opening_errors,
)
from nodes.storage.state.flush import FlushWriter, has_format_3
from nodes.storage.state.history import list_keys
from nodes.storage.state.memory import MemoryLimit
from nodes.storage.state.purges import Eraser
from nodes.storage.state.queries import Reader, clients_of, unreadable
from nodes.storage.state.read_transactions import SqlReads
from nodes.storage.state.retention import Retention
from nodes.storage.state.scrub import ChecksumFiller, FileChecker, check_counts, sum_records
from nodes.storage.state.values import collect_large
from nodes.storage.state.views import ScanRefused

QUERIES_MAX = 4096
"""Capacity of each reader's queue. Further queries are refused."""
LOOKUPS = (disk.Lookup, disk.RequestsOf, disk.ClientsOf)
"""Queries that gets, writes and scans wait for. They have their own thread, because the others may scan a table."""
SQL_THREADS = 2
SQL_QUERIES_MAX = 16
EXPIRY_INTERVAL_S = 0.5
"""Interval at which expired read transactions of SQL queries are ended."""
IDLE_S = 2.0
"""Maintenance interval while no flushes arrive."""
CHECKPOINT_PAUSE = 50
"""Pause after a checkpoint, as a multiple of its duration. A shorter one leaves less to replay after a crash. But
each checkpoint rewrites the index of the keys and the last rows of each table, however little has changed."""
CHECKPOINT_IDLE_S = 10.0
"""Time without flushes that ends the pause after a checkpoint early."""
CHECKPOINT_BYTES_MIN = 1 << 20
CHECKPOINT_BYTES_PER_KEY = 4
"""Smallest amount of WAL or of flushed operations that is worth an early checkpoint. It grows with the state, because
a checkpoint after scattered writes rewrites DuckDB's whole index of the keys."""
CHECKPOINT_WAL_BYTES, CHECKPOINT_MEMORY_SHARE = 64 << 20, 8
"""Rows stay in memory until a checkpoint, so the WAL is limited to this size and to this share of the memory."""
CHECKPOINT_RETRY_S = 1.0
TASK_PAUSE = 2
"""Pause between two steps of a background task, as a multiple of a step's duration."""
TASK_RETRY_S = 2.0
DAMAGE_RETRY_S = 5.0
"""Pause of a flush that has met damage. It waits for the repair, unless the disk has only failed for a moment."""
LISTING_INTERVAL_S = 10.0
URGENT_S = 1.0
"""Delay of maintenance after an urgent flush, because the next step of the handoff follows soon."""
POSTPONE_MAX_S = 10.0
"""Longest delay of maintenance, so that a series of handoffs cannot starve it."""
FREED_AT_ONCE = 256
"""Flushed operations that are freed between two pauses (about 50 us)."""
FREEING_PAUSE_S = 0.0005
INTERRUPT_INTERVAL_S = 0.05
ATTACH_TRIES_MAX = 150
"""Attempts, STALL_RETRY_S apart. Together they outlast an SQL query that still uses the file."""

log = logging.getLogger("bus_kv.state")
Item = TypeVar("Item")
Read = TypeVar("Read", bound=disk.PointQuery | disk.ScanStep | disk.Sql)


@dataclass(slots=True)
class _BackgroundTask:
    """`step` does some of the work in one transaction, and returns whether more is left."""

    name: str
    step: Callable[[], bool]
    interval_s: float
    due_ns: int = 0
    has_more: bool = False


class StateStore:
    """Owns the state file and the threads that use it, and executes the machine's effects.

    The caller recovers with `marks`, `keep_only` and `clients`, calls `start`, and then submits effects from one
    thread. Until `close`, each query gets exactly one `Answered`. Flushes, loads and drops are atomic, run in the
    order of submission, and are durable when they are answered. Reads may overtake them and each other.
    """

    def __init__(
        self, directory: Path, incarnation: str, knobs: Knobs, can_replay: CanReplay | None, format: int
    ) -> None:
        """Open the file. Raises DiskError if it is damaged, belongs to another log, or still has format 1."""
        budget = Budget.of(knobs)
        self.memory = MemoryLimit(budget)
        self._file = self._open(directory, incarnation, can_replay, format)
        self.path = self._file.path
        self.flushes, self.checkpoints = Durations(), Durations()
        self._clock = Clock()
        self._retention = Retention(knobs)
        self.history_ms: Callable[[], Mapping[bytes, int]] = dict
        """Returns the keyspaces' own retention times, by prefix. The flush thread calls it. Set it before `start`."""
        self.format: Callable[[], int] = lambda: format
        """Returns the format of the directory, in the same way."""
        self._is_damaged = False
        """Background tasks then stop, because they would act on wrong rows or fail again."""
        self._can_checkpoint, self._has_read_failed = True, False
        self._filler = ChecksumFiller(self._file)
        self._checker: FileChecker | None = None
        self._checkpoint_wal_bytes = min(CHECKPOINT_WAL_BYTES, (budget.duckdb_mb << 20) // CHECKPOINT_MEMORY_SHARE)
        self._checkpoint_interval_ns = int(knobs.checkpoint_interval_s * SECOND_NS)
        self._checkpoint_due_ns = self._clock.now_ns() + self._checkpoint_interval_ns
        self._checkpoint_retry_ns: int | None = None
        """Set while the last checkpoint has failed or was postponed."""
        self._checkpoint_again_ns = 0
        self._idle_at_ns = 0
        """Time at which the node counts as idle unless another flush arrives."""
        self._flushed_bytes = 0
        """Bytes of operations flushed since the last checkpoint."""
        self._tasks = [
            _BackgroundTask("the search for the cause of a failed read", self._diagnose, TASK_RETRY_S),
            _BackgroundTask("retention", self._retain, knobs.retention_interval_s),
            _BackgroundTask("the retention of keyspaces", self._shorten, knobs.retention_interval_s),
            _BackgroundTask("the deletion of dead rows", self._delete_dead, 0.0),
            _BackgroundTask("the deletion of purged history", Eraser(self._file).step, knobs.retention_interval_s),
            _BackgroundTask("the deletion of large values", self._collect, knobs.retention_interval_s),
            _BackgroundTask("the listing of the oplog's keys", self._list_keys, LISTING_INTERVAL_S),
            _BackgroundTask("the conversion to format 3", self._convert, 0.0),
            _BackgroundTask("the checksums of old rows", self._filler.step, 0.0),
        ]
        self._failures: dict[str, list[str]] = {}
        """The reasons of the latest failures in a row, by task."""
        self._urgent_until_ns = 0
        self._maintained_ns = self._clock.now_ns()
        self._taken_clients: dict[str, disk.Clients] = {}
        """Clients of the last detached range taken. A retried flush needs them after the detached range is gone."""
        self._writer = FlushWriter(self._file)
        self._lookup_reader, self._page_reader = Reader(self._file), Reader(self._file)
        self._flushes = SimpleQueue[disk.StateWrite | disk.CheckFiles | None]()
        """It needs no limit, because each group has at most one flush in progress."""
        self._lookups, self._pages = SimpleQueue[disk.PointQuery | None](), SimpleQueue[disk.PointQuery | None]()
        self._sqls, self._scan_steps = SimpleQueue[tuple[int, disk.Sql] | None](), SimpleQueue[disk.ScanStep | None]()
        self._sql_runner, self._sql_reads = SqlRunner(budget.sql_mb), SqlReads(self._file)
        self._closing, self._note_lock = threading.Event(), threading.Lock()
        works: list[tuple[str, Callable[[], None]]] = [
            ("state_flush_all", self._flush_all),
            ("state_answer_lookups", partial(self._serve, self._lookups, self._lookup_reader)),
            ("state_answer_pages", partial(self._serve, self._pages, self._page_reader)),
            ("state_scan_for_sql", self._serve_scans),
            *[("state_answer_sqls", self._serve_sql)] * SQL_THREADS,
        ]
        self._threads = [NamedThread(target=work, name=name, daemon=True) for name, work in works]

    def _open(self, directory: Path, incarnation: str, can_replay: CanReplay | None, format: int) -> StateFile:
        while True:
            try:
                return StateFile(directory, incarnation, self.memory.mb, can_replay, format)
            except NoMemory:
                if not self.memory.grow():
                    raise

    # ---- recovery, before `start` ----

    def marks(self) -> dict[str, disk.Watermark]:
        """Return the watermark of each group and detached range."""
        return dict(self._file.marks)

    def keep_only(self, groups: set[str]) -> None:
        """Drop all other groups. Detached ranges are kept. Raises DiskError."""
        with opening_errors(self.path):
            for group in sorted(self._file.marks.keys() - groups):
                if not is_detached(group):
                    self._file.drop(group)

    def clients(self) -> dict[str, disk.Clients]:
        """Return the highest known request number of each client, by group. Raises DiskError."""
        with opening_errors(self.path), self._file.cursor() as cursor:
            scopes = self._file.scopes.items()
            return {id: clients_of(cursor, own) for id, own in scopes if not is_detached(id)}

    def check_counts(self) -> None:
        """Note damage if a group has more or fewer records than its log has created. Raises DiskError."""
        with opening_errors(self.path):
            check_counts(self._file)

    # ---- the interface of the running store ----

    def start(self, on_event: Callable[[Event], object], on_failure: Callable[[DiskError], object]) -> None:
        """Start the threads. They call both callbacks."""
        self._on_event, self._on_failure = on_event, on_failure
        for thread in self._threads:
            thread.start()

    def submit(self, effect: disk.StateEffect) -> None:
        """Queue an effect without blocking. The result arrives as an event; for a flush, once it is durable."""
        if isinstance(effect, disk.Feed):
            self._sql_runner.feed(effect)
        elif isinstance(effect, disk.StateWrite):
            self._note_urgency(effect)
            self._flushes.put(effect)
        elif isinstance(effect, disk.CheckFiles):
            self._flushes.put(effect)
        elif isinstance(effect, disk.NoteDamage | disk.DeleteOldFiles):  # the other threads may be stuck in the damage
            NamedThread(target=partial(self._change_directory, effect), name="state_directory", daemon=True).start()
        elif isinstance(effect, disk.Sql):
            self._offer(effect, self._sqls, (self._clock.now_ns(), effect), SQL_QUERIES_MAX)
        elif isinstance(effect, disk.ScanStep):
            self._offer(effect, self._scan_steps, effect, QUERIES_MAX)
        else:
            self._offer(effect, self._lookups if isinstance(effect, LOOKUPS) else self._pages, effect, QUERIES_MAX)

    def _change_directory(self, effect: disk.NoteDamage | disk.DeleteOldFiles) -> None:
        directory = self.path.parent
        if isinstance(effect, disk.DeleteOldFiles):
            delete_old_files(directory, effect.incarnation)
            return
        self._is_damaged = True
        with self._note_lock:
            try:
                noted = read_note(directory)
                if not self._closing.is_set() and (noted is None or noted.kind == "unreadable"):
                    write_note(directory, effect.damage)
            except OSError as error:
                log.warning("the damage cannot be noted in %s: %s", directory, error.strerror)

    def _report(self, damage: Damage) -> None:
        self._is_damaged = True
        self._on_event(DamageFound(damage))

    def _offer(self, query: Read, queue: SimpleQueue[Item], item: Item, items_max: int) -> None:
        if queue.qsize() < items_max:
            queue.put(item)
        elif not self._closing.is_set():
            self._on_event(query.answer(disk.Failed("the state on disk is overloaded")))

    def _take(self, queue: SimpleQueue[Item], timeout_s: float | None = None) -> Item | None:
        """Return the next item, or None on timeout or if the store is closing."""
        try:
            item = queue.get(timeout=timeout_s)
        except Empty:
            return None
        return None if self._closing.is_set() else item

    @property
    def reusable_bytes(self) -> int:
        return self._file.reusable_bytes

    def waiting(self) -> dict[str, int]:
        """Return the length of each queue."""
        queries = self._lookups.qsize() + self._pages.qsize() + self._scan_steps.qsize()
        return {"flushes": self._flushes.qsize(), "queries": queries, "sql": self._sqls.qsize()}

    def close(self, deadline_s: float = 5.0) -> None:
        """Finish the current flush, checkpoint, and close the file. Queued effects are dropped."""
        deadline_ns = self._clock.now_ns() + int(deadline_s * SECOND_NS)
        with self._note_lock:  # no note may follow the files into the next incarnation
            self._closing.set()
        queues: list[SimpleQueue[Any]] = [self._flushes, self._lookups, self._pages, self._scan_steps]
        for queue in queues + [self._sqls] * SQL_THREADS:
            queue.put(None)  # wakes one thread
        self._sql_runner.close()
        while any(thread.is_alive() for thread in self._threads):
            if self._clock.now_ns() >= deadline_ns:
                return
            for reader in (self._lookup_reader, self._page_reader):
                reader.interrupt()  # repeated, because DuckDB ignores it between statements
            for thread in self._threads:
                thread.join(INTERRUPT_INTERVAL_S)
        self._lookup_reader.close()
        self._page_reader.close()
        self._writer.close()
        self._file.close()

    # ---- queries ----

    def _serve(self, queries: SimpleQueue[disk.PointQuery | None], reader: Reader) -> None:
        while (query := self._take(queries)) is not None:
            answered = self._execute(query, reader.read)
            is_damage = isinstance(answered.result, disk.Failed) and answered.result.is_damage
            if is_damage and isinstance(query, disk.SnapshotRead):
                answered = self._execute(query, reader.salvage)
            self._on_event(answered)

    def _serve_sql(self) -> None:
        while (item := self._take(self._sqls)) is not None:
            offered_ns, query = item
            spent_ns = self._clock.now_ns() - offered_ns + query.spent_ms * MILLISECOND_NS
            if spent_ns > query.timeout_ms * MILLISECOND_NS:
                # The client has already timed out.
                self._on_event(query.answer(disk.Failed("too many queries at once; send it again later", "SQL_FAILED")))
                continue
            run = partial(self._sql_runner.run, spent_ns=spent_ns, ask=self._on_event)
            self._on_event(self._execute(query, run))

    def _serve_scans(self) -> None:
        reads = self._sql_reads
        if sys.platform == "linux":  # elsewhere the priority belongs to the whole process
            os.nice(SQL_NICENESS)
        while not self._closing.is_set():
            if step := self._take(self._scan_steps, EXPIRY_INTERVAL_S if len(reads) else None):
                self._on_event(self._execute(step, reads.execute))
            reads.expire()
        reads.expire(everything=True)

    def _execute(self, query: Read, read: Callable[[Read], disk.Answered]) -> disk.Answered:
        try:
            return read(query)
        except BusKVError as error:  # of a user's SQL
            return query.answer(disk.Failed(error.message, error.code))
        except ScanRefused as error:
            return query.answer(disk.Failed(str(error)))
        except duckdb.Error as error:
            self._has_read_failed = True
            if is_corruption(error):
                self._report(damaged(self.path, first_line(error)).damage)
                return query.answer(replace(unreadable(first_line(error)), is_damage=True))
            if is_out_of_memory(error) and isinstance(query, disk.PointQuery) and self._grow_memory():
                return self._execute(query, read)
            return query.answer(unreadable(first_line(error)))
        except Exception as error:  # otherwise requests would hang on a dead thread
            log.exception("a query of the state failed")
            return query.answer(unreadable(repr(error)))

    # ---- flushes ----

    def _flush_all(self) -> None:
        try:
            while not self._closing.is_set():
                effect = self._take(self._flushes, self._idle_s())
                if (memory_mb := self.memory.mb) != self._file.memory_mb:
                    self._file.limit_memory(memory_mb)
                if isinstance(effect, disk.CheckFiles):
                    self._on_event(effect.answer(self._check_files(effect)))
                elif effect is not None:
                    began_ns = self._clock.now_ns()
                    result = self._write_until_done(effect)
                    self.flushes.add(self._clock.now_ns() - began_ns)
                    self._idle_at_ns = self._clock.now_ns() + int(CHECKPOINT_IDLE_S * SECOND_NS)
                    self._note_urgency(effect)
                    self._on_event(result)
                    self._free_batches(effect)
                self._maintain()
            if self._file.wal_bytes():
                self._checkpoint()
        except _Closed:
            log.warning("closed while the state %s could not be written", self.path)
        except MisplacedBlock as error:  # DuckDB may return anything from now on
            self._on_failure(damaged(self.path, str(error)))
        except (Invalidated, Unexplained) as error:
            self._on_failure(self._misplaced() or (damaged(self.path, "DuckDB fails") if self._is_damaged else error))
        except DiskError as error:
            self._on_failure(error)
        except Exception as error:  # otherwise requests would hang on a dead thread
            log.exception("the state failed")
            self._on_failure(DiskError(f"the state {self.path} failed: {error!r}"))

    def _misplaced(self) -> DamagedFiles | None:
        """Look for a misplaced block. It can make DuckDB raise any error, even one of memory."""
        try:
            with suppress(OSError):
                self._file.blocks.check_places()
        except MisplacedBlock as error:
            return damaged(self.path, str(error))
        return None

    def _note_urgency(self, effect: disk.StateWrite) -> None:
        if isinstance(effect, disk.Flush) and (effect.is_urgent or effect.gives or effect.takes):
            self._urgent_until_ns = self._clock.now_ns() + int(URGENT_S * SECOND_NS)

    @property
    def _is_urgent(self) -> bool:
        return self._clock.now_ns() < self._urgent_until_ns

    def _idle_s(self) -> float:
        """Return how long to wait for a flush before the next maintenance."""
        due_ns = min([task.due_ns for task in self._tasks if task.has_more], default=None)
        if due_ns is None or self._is_damaged:
            return IDLE_S
        due_ns = max(due_ns, self._urgent_until_ns)
        return min(max(due_ns - self._clock.now_ns(), 0) / SECOND_NS, IDLE_S)

    def _write_until_done(self, effect: disk.StateWrite) -> disk.Answered:
        """Write an effect, retrying while space or memory is short.

        An invalid snapshot chunk is reported as a failure and does not stop the node, because another node sent it.
        """
        is_chunk = isinstance(effect, disk.Load) and bool(effect.table or effect.mark)
        stall, result = "", None
        while result is None:
            try:
                result = self._write(effect)
            except Exception as error:
                if is_chunk and is_bad_input(error):
                    result = effect.answer(disk.Failed(first_line(error)))
                    log.warning("invalid snapshot chunk for %s: %s", effect.group, first_line(error))
                elif not isinstance(error, duckdb.Error):
                    raise
                elif reason := self._recover(error):
                    if reason != stall:
                        stall = reason
                        self._on_event(FlushStalled(reason))
                    self._wait(DAMAGE_RETRY_S if self._is_damaged else STALL_RETRY_S)
        if stall:
            self._on_event(FlushStalled(""))
        return result

    def _write(self, effect: disk.StateWrite) -> disk.Answered:
        self._convert(effect)
        if isinstance(effect, disk.Flush):
            answer = effect.answer(self._flush(effect))
        elif isinstance(effect, disk.Drop):
            self._file.drop(effect.group)
            answer = effect.answer(None)
        else:
            self._load(effect)
            answer = effect.answer(None)
        # Nothing relies on a chunk before its snapshot's watermark, and a retry would write it twice.
        if not (isinstance(effect, disk.Load) and effect.table):
            self._file.confirm()
        return answer

    def _convert(self, effect: disk.StateWrite | None = None) -> bool:
        """Give the file the columns of format 3, once the previous release cannot return. No more work is left."""
        if self._file.layout.has_checksums:
            return False
        if self.format() >= CHECKSUM_FORMAT or (isinstance(effect, disk.Flush | disk.Load) and has_format_3(effect)):
            self._file.add_checksums()
            self._checkpoint()  # the new columns are in memory until then
        return False

    def _load(self, load: disk.Load) -> None:
        mark = self._file.marks.get(load.group)
        if not load.table and load.mark is None:
            self._file.clear(load.group)
            self._gain(load.group, load.ranges)
        elif mark is None or (mark.last and mark != load.mark):
            raise ValueError("its snapshot is no longer in progress")
        elif load.mark is not None:
            self._writer.end_load(load.group, load.mark)
        elif load.chunk:
            self._writer.load(load)

    def _flush(self, flush: disk.Flush) -> disk.Flushed:
        file, group, detached = self._file, flush.group, flush.mark.handed.detached_name
        if group not in file.marks:
            file.clear(group)
        if file.marks[group].last < flush.mark.last:  # otherwise a failed attempt was durable
            self._prepare(flush)
            self._flushed_bytes += self._writer.write(flush)
        clients = self._taken_clients[detached] if flush.takes else ()
        sums = self._sums(group, flush.compared) if flush.compared else None
        return disk.Flushed(file.marks[group], file.marks[detached] if flush.gives else None, clients, sums)

    def _sums(self, group: str, wanted: SumsWanted) -> list[BucketSum] | None:
        """The flush is complete, whatever becomes of this."""
        try:
            return self._file.do(lambda db: sum_records(db, self._file.scopes[group], wanted))
        except duckdb.Error as error:
            self._recover(error)
            return None

    def _check_files(self, check: disk.CheckFiles) -> disk.FilesChecked:
        if check.is_first or self._checker is None:
            self._checker = FileChecker(self._file, lambda: self._convert() or self._filler.step(), self._report)
        began_ns = self._clock.now_ns()
        try:
            self._checker.step()
        except duckdb.Error as error:
            log.warning("the scrub has skipped a part of %s: %s", self.path, first_line(error))
            self._recover(error)
        return self._checker.progress._replace(took_ns=self._clock.now_ns() - began_ns)

    def _prepare(self, flush: disk.Flush) -> None:
        """Read the clients of a detached range that the flush takes, and give its other new ranges a tablespace."""
        file, handed = self._file, flush.mark.handed
        ranges, own = flush.mark.ranges | flush.lost, file.layout.owners[flush.group].ranges
        if flush.takes:
            assert file.marks.get(handed.detached_name, disk.Watermark()).last, "H5: the recipient has all rows"
            ranges -= handed.ranges
            with file.cursor() as cursor:
                self._taken_clients = {handed.detached_name: clients_of(cursor, file.scopes[handed.detached_name])}
        if ranges != own:
            self._gain(flush.group, ranges - own)

    def _gain(self, name: str, ranges: Ranges) -> None:
        """Assign a tablespace to new, empty ranges. Readers see the new layout before any row is written."""
        if not ranges:
            return
        file = self._file
        tablespace = file.layout.tablespace_for(name, ranges, self._is_urgent)
        while dead := file.layout.dead.get(tablespace, NO_TOKENS) & ranges:
            if self._closing.is_set():
                raise _Closed
            file.delete_dead(tablespace, dead)
        is_new = tablespace not in file.layout.dead
        file.gain(name, tablespace, ranges)
        if is_new:
            self._checkpoint()  # a new table must not depend on WAL replay

    def _free_batches(self, effect: disk.StateWrite) -> None:
        """Free the flushed batches in small steps, so that the event loop gets the GIL in between."""
        freed = 0
        while isinstance(effect, disk.Flush) and effect.batches and not self._closing.is_set():
            freed += len(effect.batches.pop().batch)
            if freed >= FREED_AT_ONCE and (self._flushes.empty() or not self._is_urgent):
                freed = 0
                time.sleep(FREEING_PAUSE_S)

    def _recover(self, error: duckdb.Error) -> str:
        """Prepare a retry. Return the reason to wait, or "" to retry now. Raises DiskError."""
        problem = explain(self.path, error)
        if isinstance(problem, NoMemory):
            has_grown = self._grow_memory()
            # DuckDB may not have undone the transaction. A retry would conflict with it, and a checkpoint keep it.
            self._reattach()
            self._checkpoint()  # frees the rows and the index in memory
            return "" if has_grown else str(problem)
        if isinstance(problem, DiskFull):
            return str(problem)
        if isinstance(problem, Invalidated):
            log.warning("%s; reopening it", problem)
            if is_corruption(error):
                self._report(damaged(self.path, first_line(error)).damage)
            self._reattach()
            return "it is damaged" if is_corruption(error) else ""
        if isinstance(problem, DamagedFiles):
            # A key that the log creates exists already, so a deleted row has returned.
            is_surplus = isinstance(error, duckdb.ConstraintException)
            self._report(replace(problem.damage, kind="differs") if is_surplus else problem.damage)
            return "it is damaged"
        raise problem

    def _grow_memory(self) -> bool:
        """Give DuckDB more memory. Return False if there is none."""
        if has_grown := self.memory.grow():
            self._file.limit_memory(self.memory.mb)
        return has_grown

    def _wait(self, wait_s: float = STALL_RETRY_S) -> None:
        if self._closing.wait(wait_s):
            raise _Closed

    def _reattach(self) -> None:
        """Reattach the file, once the queries on the old attachment have finished or timed out."""
        for _ in range(ATTACH_TRIES_MAX):
            try:
                self._file.reattach()
                return
            except duckdb.ResourceInUseException:
                self._wait()
            except (duckdb.Error, OSError) as error:
                if not (is_out_of_memory(error) and self._grow_memory()):
                    raise explain(self.path, error) from None
        raise DiskError(f"{self.path} is held by a stuck query; restart the node")

    # ---- maintenance ----

    def _maintain(self) -> None:
        now_ns = self._clock.now_ns()
        can_wait = now_ns < self._maintained_ns + POSTPONE_MAX_S * SECOND_NS
        if self._is_urgent and can_wait and self._file.wal_bytes() < 2 * self._checkpoint_wal_bytes:
            return
        self._maintained_ns = now_ns
        for task in self._tasks:
            if now_ns >= task.due_ns and not self._is_damaged:
                self._work_on(task)
        wal_bytes = self._file.wal_bytes()
        # Bulk appends bypass the WAL, so its size alone understates the work of a replay.
        written = max(wal_bytes, self._flushed_bytes)
        keys = sum([mark.keys for mark in self._file.marks.values()])
        is_worthwhile = written >= max(CHECKPOINT_BYTES_MIN, CHECKPOINT_BYTES_PER_KEY * keys)
        pause_is_over = now_ns >= min(self._checkpoint_again_ns, self._idle_at_ns)
        full = written >= self._checkpoint_wal_bytes
        due = full or (is_worthwhile and pause_is_over) or now_ns >= self._checkpoint_due_ns
        if self._checkpoint_retry_ns is not None:  # even with a small WAL, or health would keep showing the failure
            if now_ns >= self._checkpoint_retry_ns:
                self._checkpoint()
        elif due and wal_bytes:
            self._checkpoint()

    def _work_on(self, task: _BackgroundTask) -> None:
        began_ns = self._clock.now_ns()
        try:
            task.has_more = task.step()
        except duckdb.Error as error:
            self._note_failure(task.name, first_line(error))
            self._recover(error)
            pause_ns = int(TASK_RETRY_S * SECOND_NS)
        else:
            self._note_failure(task.name, "")
            took_ns = self._clock.now_ns() - began_ns
            pause_ns = TASK_PAUSE * took_ns if task.has_more else int(task.interval_s * SECOND_NS)
        task.due_ns = self._clock.now_ns() + pause_ns

    def _note_failure(self, task: str, reason: str) -> None:
        """Record the outcome of a task; "" is a success. The second failure in a row shows in health."""
        if not reason and task not in self._failures:
            return
        before = self._failures.pop(task, [])
        if reason:
            self._failures[task] = [*before[-1:], reason]
            log.warning("%s of %s failed and will be retried: %s", task, self.path, reason)
        if len(before) + bool(reason) > 1:
            lasting = [f"{name} fails: {reasons[1]}" for name, reasons in self._failures.items() if reasons[1:]]
            self._on_event(MaintenanceFailed("; ".join(lasting)))

    def _diagnose(self) -> bool:
        is_due, self._has_read_failed = self._has_read_failed, False
        if is_due and (error := self._misplaced()):
            raise error
        return False

    def _retain(self) -> bool:
        self._retention.apply(self._file, self.history_ms())
        return False

    def _shorten(self) -> bool:
        return self._retention.shorten_histories(self._file, self.history_ms())

    def _delete_dead(self) -> bool:
        """Drop all tablespaces without owners, and delete one slice of dead rows."""
        layout = self._file.layout
        tablespaces = [tablespace for tablespace in layout.dead if tablespace not in layout.owned]
        for tablespace in tablespaces + [tablespace for tablespace in layout.owned if layout.dead[tablespace]][:1]:
            self._file.delete_dead(tablespace, layout.dead[tablespace])
        return any(self._file.layout.dead.values())

    def _collect(self) -> bool:
        return self._file.do(partial(collect_large, tablespaces=self._file.layout.dead))

    def _list_keys(self) -> bool:
        return self._file.is_hashed and self._file.do(list_keys)

    def _checkpoint(self) -> None:
        """Move the WAL into the file. Without space or memory it is retried later. Raises DiskError."""
        if not self._can_checkpoint:
            return
        began_ns = self._clock.now_ns()
        wal_bytes = self._file.wal_bytes()
        try:
            self._file.checkpoint()
        except duckdb.TransactionException as error:
            log.info("checkpoint postponed: %s", first_line(error))
        except OSError as error:
            problem = explain(self.path, error)
            if not isinstance(problem, DiskFull):
                raise problem from None
            self._note_failure("the checkpoint", str(problem))
        except duckdb.Error as error:
            if is_corruption(error):  # the WAL still has everything, and the node can serve until its repair
                self._can_checkpoint = False
                self._report(damaged(self.path, first_line(error)).damage)
            self._note_failure("the checkpoint", first_line(error))
            if is_out_of_memory(error):
                self._grow_memory()
            self._reattach()
        else:
            ended_ns = self._clock.now_ns()
            self._note_failure("the checkpoint", "")
            self._flushed_bytes, self._checkpoint_retry_ns = 0, None
            self.checkpoints.add(ended_ns - began_ns)
            took_ms = (ended_ns - began_ns) // MILLISECOND_NS
            log.debug("checkpoint of %d bytes took %d ms; flushes waited", wal_bytes, took_ms)
            self._checkpoint_due_ns = ended_ns + self._checkpoint_interval_ns
            self._checkpoint_again_ns = ended_ns + CHECKPOINT_PAUSE * (ended_ns - began_ns)
            marks = self._file.marks.items()
            self._on_event(Checkpointed({id: mark.last for id, mark in marks if not is_detached(id)}))
            return
        self._checkpoint_retry_ns = self._clock.now_ns() + int(CHECKPOINT_RETRY_S * SECOND_NS)


class _Closed(Exception):
    """The store is closing, so a stalled write is abandoned."""
