"""The state of a node: its groups' data and what was done to them, in DuckDB.

Flushes are written by one thread, the machine's queries are read by two others, and a few more serve the processes that
run users' SQL. None of them is on the way of a commit: what is acknowledged is in the log, and what a flush carries
stays in memory until it is told to be on disk. The flushing thread looks after the file as well: it checkpoints by size
and age of its write-ahead log, and takes out of it what is dead or older than is to be kept. A full disk stalls a
flush, which is tried again until there is space; a file that is damaged ends the node.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeAlias, TypeVar

import duckdb
import pyarrow as pa

from bus_kv.core.durations import Durations
from bus_kv.core.machine import (
    Answered,
    Checkpointed,
    ClientsOf,
    Drop,
    Expiring,
    Flush,
    FlushStalled,
    Load,
    Lookup,
    Mark,
    RequestsOf,
    Sql,
)  # fmt: skip
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.ranges import NO_TOKENS, Ranges, is_part
from bus_kv.runtime.clock import Clock
from bus_kv.runtime.threads import NamedThread
from nodes.storage.log import STALL_RETRY_S, DiskError, DiskFull
from nodes.storage.sql_check import SqlRefused
from nodes.storage.sql_runner import SqlRunner
from nodes.storage.state_file import (
    Invalidated,
    NoMemory,
    StateFile,
    explain,
    first_line,
    is_corruption,
    is_refused,
    set_aside,
)
from nodes.storage.state_flush import FlushWriter
from nodes.storage.state_queries import NoPart, Reader, clients_of
from nodes.storage.state_retention import Retention
from nodes.storage.state_scan import Scans

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from duckdb import DuckDBPyConnection

    from bus_kv.core.machine import PointQuery, Query
    from nodes.storage.state_file import GoesOn

    OnEvent: TypeAlias = Callable[[Any], object]
    OnFailure: TypeAlias = Callable[[DiskError], object]

__all__ = ["StateStore", "set_aside"]

QUERIES_MAX = 4096
"""Queries of each kind that wait for their reader; past it they are refused at once."""
LOOKUPS = (Lookup, RequestsOf, ClientsOf, Expiring)
"""What reads and writes of single keys wait for. They do not wait for pages, each of which is a look at every key."""
SQL_THREADS = 2
SQL_QUERIES_MAX = 16
FLUSHES_MAX = 1 << 16
"""A machine has one flush per group under way, so there is always room for the next."""
RETENTION_INTERVAL_S = 60.0
IDLE_S = 2.0
"""How often the flushing thread looks after the file when nothing is flushed."""
CHECKPOINT_PAUSE = 20
"""A checkpoint is made again after so many times its own duration: it takes a twentieth of the time, and there is never
much to replay after a crash."""
CHECKPOINT_REST_S = 10.0
"""After so long without a flush the node is idle, and a checkpoint is not put off any more."""
CHECKPOINT_BYTES_MIN = 1 << 20
"""Less than this, of the file's log or of operations, is replayed at once."""
CHECKPOINT_MEMORY_SHARE = 8
"""Rows that are not checkpointed yet are in memory: their log is checkpointed at this part of it."""
CHECKPOINT_RETRY_S = 1.0
DELETION_PAUSE = 2
"""The next slice of dead rows is deleted after so many times the duration of the last one."""
DELETION_RETRY_S = 2.0
URGENT_S = 1.0
"""Upkeep waits so long after an urgent flush: the next step of the hand-over is about to come."""
PUT_OFF_MAX_S = 10.0
"""Hand-overs may follow one another for ever. After so long upkeep has one turn."""
FREED_AT_ONCE = 256
"""Operations of a flush that is done; it takes some 50 us."""
FREEING_PAUSE_S = 0.0005
INTERRUPT_INTERVAL_S = 0.05
ATTACH_TRIES_MAX = 150
"""Every STALL_RETRY_S: longer than a user's query may run and hold on to the file."""

log = logging.getLogger("bus_kv.state")
Item = TypeVar("Item")


class _Inbox(Generic[Item]):
    """A bounded queue between threads that can be closed."""

    def __init__(self, items_max: int) -> None:
        self._items: deque[Item] = deque()
        self._items_max = items_max
        self._filled = threading.Condition()
        self.is_closed = False

    def offer(self, item: Item) -> bool:
        with self._filled:
            if self.is_closed or len(self._items) >= self._items_max:
                return False
            self._items.append(item)
            self._filled.notify()
            return True

    def take(self, timeout_s: float | None = None) -> Item | None:
        """The next item; None when there is none in time, or ever."""
        with self._filled:
            self._filled.wait_for(lambda: self._items or self.is_closed, timeout_s)
            return self._items.popleft() if self._items and not self.is_closed else None

    def __len__(self) -> int:
        return len(self._items)

    def close(self) -> None:
        with self._filled:
            self.is_closed = True
            self._items.clear()
            self._filled.notify_all()


class StateStore:
    """One thread may use it. Opening raises DiskError when the file is damaged, of a newer format or of another log."""

    def __init__(
        self, directory: Path, incarnation: str, *, memory_mb: int = 768, oplog_keep_s: float,
        oplog_keep_bytes: int, dedup_window_ms: int, clients_max: int = 100_000,
        checkpoint_wal_bytes: int = 64 << 20, checkpoint_interval_s: float = 300.0,
        sql_memory_mb: int = 1024, goes_on: GoesOn | None = None,
    ) -> None:  # fmt: skip
        self._file = StateFile(directory, incarnation, memory_mb, goes_on)
        self.path = self._file.path
        self.flushes, self.checkpoints = Durations(), Durations()
        self._clock = Clock()
        self._retention = Retention(oplog_keep_s, oplog_keep_bytes, dedup_window_ms, clients_max)
        self._checkpoint_wal_bytes = min(
            checkpoint_wal_bytes, (memory_mb << 20) // CHECKPOINT_MEMORY_SHARE
        )  # fmt: skip
        self._checkpoint_interval_ns = int(checkpoint_interval_s * SECOND_NS)
        self._checkpoint_due_ns = self._clock.now_ns() + self._checkpoint_interval_ns
        self._checkpoint_not_before_ns = 0
        self._checkpoint_again_ns = 0
        self._rests_ns = 0
        """When nothing will have been flushed for so long that nothing more is expected."""
        self._flushed_bytes = 0
        """Of operations, since the last checkpoint."""
        self._retention_due_ns = 0
        self._deletion_due_ns = 0
        self._urgent_until_ns = 0
        self._looked_after_ns = self._clock.now_ns()
        self._taken_clients: dict[str, list[Any]] = {}
        """Of the part that was taken last, for a flush that is tried again."""
        self._writer = FlushWriter(self._file)
        self._lookup_reader, self._page_reader = Reader(self._file), Reader(self._file)
        self._flushes: _Inbox[Flush | Load | Drop] = _Inbox(FLUSHES_MAX)
        self._lookups: _Inbox[PointQuery] = _Inbox(QUERIES_MAX)
        self._pages: _Inbox[PointQuery] = _Inbox(QUERIES_MAX)
        self._sqls: _Inbox[tuple[int, Sql]] = _Inbox(SQL_QUERIES_MAX)
        self._sql_runner = SqlRunner(sql_memory_mb)
        self._closing = threading.Event()
        self._on_event: OnEvent
        self._on_failure: OnFailure
        works = [
            self._flush_all, self._answer_lookups, self._answer_pages,
            *[self._answer_sqls] * SQL_THREADS,
        ]  # fmt: skip
        self._threads = [
            NamedThread(target=work, name=f"state{work.__name__}", daemon=True) for work in works
        ]

    # ---- what was there ----

    def marks(self) -> dict[str, Mark]:
        """Up to where each group and part is on disk."""
        return dict(self._file.known)

    def keep_only(self, groups: set[str]) -> None:
        """Drop what deleted groups have left, before `start`. Parts stay. Raises DiskError."""
        try:
            for group in sorted(self._file.known.keys() - groups):
                if not is_part(group):
                    self._file.drop(group)
        except duckdb.Error as error:
            raise explain(self.path, error) from None

    def clients(self) -> dict[str, list[tuple[str, int]]]:
        """Per group, the greatest request number that is known of each client. Raises DiskError."""
        try:
            with self._file.cursor() as cursor:
                holdings = self._file.holdings.items()
                return {id: clients_of(cursor, own) for id, own in holdings if not is_part(id)}
        except duckdb.Error as error:
            raise explain(self.path, error) from None

    def cursor(self) -> DuckDBPyConnection:
        """A connection of its own for one thread. Raises duckdb.Error."""
        return self._file.cursor()

    # ---- work for the threads ----

    def start(self, on_event: OnEvent, on_failure: OnFailure) -> None:
        """Begin to work. Both callbacks are called from the threads."""
        self._on_event, self._on_failure = on_event, on_failure
        for thread in self._threads:
            thread.start()

    def submit(self, effect: Flush | Load | Drop | Query) -> None:
        """Never blocks; the answer is an event, which for a flush comes when it is on disk."""
        if isinstance(effect, Flush | Load | Drop):
            self._note_urgency(effect)
            taken = self._flushes.offer(effect)
        elif isinstance(effect, Sql):
            taken = self._sqls.offer((self._clock.now_ns(), effect))
        else:
            queries = self._lookups if isinstance(effect, LOOKUPS) else self._pages
            taken = queries.offer(effect)
        if not taken and not self._closing.is_set():
            self._on_event(Answered(effect.ticket, failure="the state on disk is overloaded"))

    def waiting(self) -> dict[str, int]:
        """What waits for the threads."""
        queries = len(self._lookups) + len(self._pages)
        return {"flushes": len(self._flushes), "queries": queries, "sql": len(self._sqls)}

    def close(self, deadline_s: float = 5.0) -> None:
        """Finish the flush under way, checkpoint, let go of the file. What else waits is dropped."""
        deadline_ns = self._clock.now_ns() + int(deadline_s * SECOND_NS)
        self._closing.set()
        for inbox in (self._flushes, self._lookups, self._pages, self._sqls):
            inbox.close()
        self._sql_runner.close()
        while any(thread.is_alive() for thread in self._threads):
            if self._clock.now_ns() >= deadline_ns:
                return
            for reader in (self._lookup_reader, self._page_reader):
                reader.interrupt()  # again and again: it is forgotten between two statements
            for thread in self._threads:
                thread.join(INTERRUPT_INTERVAL_S)
        self._lookup_reader.close()
        self._page_reader.close()
        self._writer.close()
        self._file.close()

    # ---- queries ----

    def _answer_lookups(self) -> None:
        while (query := self._lookups.take()) is not None:
            self._on_event(self._answer(query, self._lookup_reader.answer))

    def _answer_pages(self) -> None:
        while (query := self._pages.take()) is not None:
            self._on_event(self._answer(query, self._page_reader.answer))

    def _answer_sqls(self) -> None:
        while (item := self._sqls.take()) is not None:
            offered_ns, query = item
            waited_ns = self._clock.now_ns() - offered_ns
            if waited_ns > query.timeout_ms * MILLISECOND_NS:
                # The client already has an answer: its query took too long.
                busy = "SQL_FAILED: too many queries at once; send it again later"
                self._on_event(Answered(query.ticket, failure=busy))
                continue
            self._on_event(self._answer(query, partial(self._run_sql, waited_ns)))

    def _answer(self, query: Any, read: Callable[[Any], list[Any]]) -> Answered:
        try:
            return Answered(query.ticket, read(query))
        except SqlRefused as refused:
            return Answered(query.ticket, failure=f"{refused.code}: {refused.message}")
        except NoPart as error:
            reason = str(error)
        except duckdb.Error as error:
            if is_corruption(error):
                self._on_failure(explain(self.path, error))
            reason = first_line(error)
        except Exception as error:  # else requests would wait for this thread for ever
            log.exception("a query of the state failed")
            reason = repr(error)
        return Answered(query.ticket, failure=f"the state on disk cannot answer: {reason}")

    def _run_sql(self, waited_ns: int, query: Sql) -> list[Any]:
        # Closing the cursor ends its transaction.
        with self._file.cursor() as cursor:
            scans = Scans(cursor, query.groups, query.shards)
            return self._sql_runner.run(query, waited_ns, scans)

    # ---- flushes ----

    def _flush_all(self) -> None:
        try:
            while not self._closing.is_set():
                effect = self._flushes.take(self._idle_s())
                if effect is not None:
                    began_ns = self._clock.now_ns()
                    answer = self._write_until_done(effect)
                    self.flushes.add(self._clock.now_ns() - began_ns)
                    self._rests_ns = self._clock.now_ns() + int(CHECKPOINT_REST_S * SECOND_NS)
                    self._note_urgency(effect)
                    self._on_event(answer)
                    self._let_go(effect)
                self._look_after()
            if self._file.wal_bytes():
                self._checkpoint()
        except _Closed:
            log.warning("closed while the state %s could not be written", self.path)
        except DiskError as error:
            self._on_failure(error)
        except Exception as error:  # else requests would wait for this thread for ever
            log.exception("the state failed")
            self._on_failure(DiskError(f"the state {self.path} failed: {error!r}"))

    def _note_urgency(self, effect: Flush | Load | Drop) -> None:
        if isinstance(effect, Flush) and (effect.is_urgent or effect.gives or effect.takes):
            self._urgent_until_ns = self._clock.now_ns() + int(URGENT_S * SECOND_NS)

    @property
    def _is_urgent(self) -> bool:
        return self._clock.now_ns() < self._urgent_until_ns

    def _idle_s(self) -> float:
        """How long to wait for a flush."""
        if not any(self._file.layout.dead.values()):
            return IDLE_S
        due_ns = max(self._deletion_due_ns, self._urgent_until_ns)
        return min(max(due_ns - self._clock.now_ns(), 0) / SECOND_NS, IDLE_S)

    def _write_until_done(self, effect: Flush | Load | Drop) -> Answered:
        """A failure is why a chunk of a snapshot cannot be written: another node has sent it, so it spoils nothing
        here."""
        told, done, failure = "", False, None
        is_chunk = isinstance(effect, Load) and bool(effect.table or effect.mark)
        rows: list[Any] = []
        while not done:
            try:
                rows = self._write(effect)
                done = True
            except (pa.ArrowException, KeyError, TypeError, ValueError) as error:
                if not is_chunk:
                    raise
                failure, done = first_line(error), True
            except duckdb.Error as error:
                if is_chunk and is_refused(error):
                    failure = first_line(error)
                    break
                reason = self._overcome(error)
                if reason and reason != told:
                    told = reason
                    self._on_event(FlushStalled(reason))
                if reason:
                    self._wait()
        if told:
            self._on_event(FlushStalled(""))
        if failure is not None:
            log.warning(
                "a chunk of a snapshot of group %s is not usable: %s", effect.group, failure
            )
        return Answered(effect.ticket, rows, failure)

    def _write(self, effect: Flush | Load | Drop) -> list[Any]:
        if isinstance(effect, Flush):
            return self._flush(effect)
        if isinstance(effect, Drop):
            self._file.drop(effect.group)
        else:
            self._load(effect)
        return []

    def _load(self, load: Load) -> None:
        mark = self._file.known.get(load.group)
        if not load.table and load.mark is None:
            self._file.clear(load.group)
            self._gain(load.group, load.ranges)
        elif mark is None or (mark.last and mark != load.mark):
            raise ValueError("its snapshot is not under way any more")
        elif load.mark is not None:
            self._writer.end_load(load.group, load.mark)
        elif load.chunk:
            self._writer.load(load)

    def _flush(self, flush: Flush) -> list[Any]:
        file, group, part = self._file, flush.group, flush.mark.handed.part
        if group not in file.known:
            file.clear(group)
        if file.known[group].last < flush.mark.last:  # else it has failed, but was durable before
            self._prepare(flush)
            self._flushed_bytes += self._writer.write(flush)
        if flush.takes:
            return [file.known[group], self._taken_clients[part]]
        return [file.known[group], file.known[part]] if flush.gives else [file.known[group]]

    def _prepare(self, flush: Flush) -> None:
        file, handed = self._file, flush.mark.handed
        ranges, own = flush.mark.ranges | flush.lost, file.layout.owners[flush.group].ranges
        if flush.takes:
            assert file.known.get(handed.part, Mark()).last, (
                "H5: a replica gains a part that it has"
            )
            ranges -= handed.ranges
            with file.cursor() as cursor:
                self._taken_clients = {handed.part: clients_of(cursor, file.holdings[handed.part])}
        if ranges != own:
            self._gain(flush.group, ranges - own)

    def _gain(self, name: str, ranges: Ranges) -> None:
        """Find room for ranges that begin empty. Readers know of it before rows are written there."""
        if not ranges:
            return
        file = self._file
        space = file.layout.space_for(name, ranges, self._is_urgent)
        while in_the_way := file.layout.dead.get(space, NO_TOKENS) & ranges:
            if self._closing.is_set():
                raise _Closed
            file.delete_dead(space, in_the_way)
        is_new = space not in file.layout.dead
        file.gain(name, space, ranges)
        if is_new:
            self._checkpoint()  # a new table is not left to the replay of the file's log

    def _let_go(self, effect: Flush | Load | Drop) -> None:
        """Bit by bit, with pauses: freeing all of it in one go would keep the interpreter from as many turns."""
        freed = 0
        while isinstance(effect, Flush) and effect.batches and not self._closing.is_set():
            freed += len(effect.batches.pop().batch)
            if freed >= FREED_AT_ONCE and not (self._flushes and self._is_urgent):
                freed = 0
                time.sleep(FREEING_PAUSE_S)

    def _overcome(self, error: duckdb.Error) -> str:
        """Make it possible to try again; the reason if there has to be more space for it. Raises DiskError."""
        problem = explain(self.path, error)
        if isinstance(problem, NoMemory):
            self._checkpoint()  # what is in the file needs not be in memory
            return str(problem)
        if isinstance(problem, DiskFull):
            return str(problem)
        if isinstance(problem, Invalidated):
            log.warning("%s; reading it anew", problem)
            self._attach_again()
            return ""
        raise problem

    def _wait(self) -> None:
        if self._closing.wait(STALL_RETRY_S):
            raise _Closed

    def _attach_again(self) -> None:
        """Read the file anew. Queries that still run on the former attachment end by their own deadlines."""
        for _ in range(ATTACH_TRIES_MAX):
            try:
                return self._file.attach_again()
            except duckdb.ResourceInUseException:
                self._wait()
            except (duckdb.Error, OSError) as error:
                raise explain(self.path, error) from None
        raise DiskError(f"{self.path} is held by a query that does not end; start the node again")

    # ---- upkeep ----

    def _look_after(self) -> None:
        now_ns = self._clock.now_ns()
        can_wait = now_ns < self._looked_after_ns + PUT_OFF_MAX_S * SECOND_NS
        if self._is_urgent and can_wait and self._file.wal_bytes() < 2 * self._checkpoint_wal_bytes:
            return
        self._looked_after_ns = now_ns
        if now_ns >= self._retention_due_ns:
            self._retention_due_ns = now_ns + int(RETENTION_INTERVAL_S * SECOND_NS)
            self._keep_only()
        if now_ns >= self._deletion_due_ns:
            self._delete_dead()
        wal_bytes = self._file.wal_bytes()
        # What was appended in bulk is in the file, and next to nothing of it in the file's log.
        much = max(wal_bytes, self._flushed_bytes) >= CHECKPOINT_BYTES_MIN
        paused = now_ns >= min(self._checkpoint_again_ns, self._rests_ns)
        full = wal_bytes >= self._checkpoint_wal_bytes
        due = full or (much and paused) or now_ns >= self._checkpoint_due_ns
        if due and wal_bytes and now_ns >= self._checkpoint_not_before_ns:
            self._checkpoint()

    def _delete_dead(self) -> None:
        """One slice of a space that has dead rows, and all spaces without owners."""
        layout, began_ns = self._file.layout, self._clock.now_ns()
        spaces = [space for space in layout.dead if space not in layout.owned]
        spaces += [space for space in layout.owned if layout.dead[space]][:1]
        if not spaces:
            return
        try:
            for space in spaces:
                self._file.delete_dead(space, layout.dead[space])
            pause_ns = DELETION_PAUSE * (self._clock.now_ns() - began_ns)
        except duckdb.Error as error:
            log.warning("rows of deleted shards are not taken out for now: %s", first_line(error))
            self._overcome(error)
            pause_ns = int(DELETION_RETRY_S * SECOND_NS)
        self._deletion_due_ns = self._clock.now_ns() + pause_ns

    def _keep_only(self) -> None:
        try:
            self._retention.apply(self._file)
        except duckdb.Error as error:
            log.warning("old operations are not taken out for now: %s", first_line(error))
            self._overcome(error)

    def _checkpoint(self) -> None:
        """Move the write-ahead log into the file. After a failure it is tried again later; nothing is lost."""
        began_ns = self._clock.now_ns()
        wal_bytes = self._file.wal_bytes()
        try:
            self._file.checkpoint()
        except duckdb.TransactionException as error:
            log.info("checkpoint put off: %s", first_line(error))
        except OSError as error:
            problem = explain(self.path, error)
            if not isinstance(problem, DiskFull):
                raise problem from None
            log.warning("checkpoint put off: %s", problem)
        except duckdb.Error as error:
            if is_corruption(error):
                raise explain(self.path, error) from None
            log.warning("checkpoint of %s failed: %s", self.path, first_line(error))
            self._attach_again()
        else:
            ended_ns = self._clock.now_ns()
            self._flushed_bytes = 0
            self.checkpoints.add(ended_ns - began_ns)
            took_ms = (ended_ns - began_ns) // MILLISECOND_NS
            log.debug("checkpoint of %d bytes took %d ms; flushes waited", wal_bytes, took_ms)
            self._checkpoint_due_ns = ended_ns + self._checkpoint_interval_ns
            self._checkpoint_again_ns = ended_ns + CHECKPOINT_PAUSE * (ended_ns - began_ns)
            marks = self._file.known.items()
            self._on_event(Checkpointed({id: mark.last for id, mark in marks if not is_part(id)}))
            return
        self._checkpoint_not_before_ns = self._clock.now_ns() + int(CHECKPOINT_RETRY_S * SECOND_NS)


class _Closed(Exception):
    """The store is being closed: what stalls is given up."""
