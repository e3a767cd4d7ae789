"""The key-value store of one group: the state machine that its replicated log drives.

A get is served from committed data. A write takes these steps, which this file follows in order:

1. `execute` evaluates the batch once, at the end of the log: against committed data plus uncommitted writes.
2. `append` adds the batch and its outcomes to the log. The caller replies when the record is durable enough.
3. `apply` makes the writes visible when the record is committed. It runs on every replica.
4. `end_turn` lets the `Flusher` write them to disk.

A request that needs data from disk is parked. When the data arrives, the request starts again at step 1.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from operator import attrgetter
from typing import Any, Protocol, TypeAlias

from msgspec import Struct

from bus_kv.core.disk import VALUE, Clients, Ended, Failed, Flush, Flushed, KeptVersions, QueryDisk, Unread, Watermark
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, MalformedRequest, Overloaded, ShardUnavailable
from bus_kv.knobs import Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import DECISION_BYTES, Batch, BatchReply, Sizes, split_batch
from bus_kv.protocol.codec import SEQ, TraceContext, shaped
from bus_kv.protocol.entry import COMPARE, DISCARDED, IMPORT, OPENING, RANGES, WRITE, LogEntry, LogRecord, decode_entry
from bus_kv.protocol.logged import (
    LoggedBatch,
    follow_refreshes,
    logged_in,
    logged_refreshes,
    read_write,
    seqs_taken,
    write_record,
)
from bus_kv.protocol.messages.base import checked_group
from bus_kv.protocol.messages.scrub import SumsWanted
from bus_kv.protocol.ranges import NO_KEYSPACE, NO_TOKENS, Ranges, RangesChange, checked_change, token_range
from nodes.kv import write
from nodes.kv.blocked_reads import BlockedReads
from nodes.kv.dedup import DedupWindow, DiskRuns, FirstResult, has_copies, run_of
from nodes.kv.flush import Committed, Flusher
from nodes.kv.imports import Imports, import_record, read_import
from nodes.kv.indexer import Indexer
from nodes.kv.limits import WriteLimits
from nodes.kv.locks import Locks, locked_by_another
from nodes.kv.ownership import (
    KeySample,
    Ownership,
    changed_origins,
    detached_gained_by,
    inherited_epochs,
    inherited_expirations,
    outside,
)
from nodes.kv.purges import Purges
from nodes.kv.read import Loader, get_reply, values_needed
from nodes.kv.recall import Recall, Recalled, in_history
from nodes.kv.recent import Recent
from nodes.kv.refresh import ExpiriesAtCuts
from nodes.kv.request import Request
from nodes.kv.table import UNKNOWN, Known, Table, Writes, expires_at_of, extend, is_expired, version_of
from nodes.kv.write import Evaluation, Evaluator
from nodes.memory import Budget

OnReply: TypeAlias = Callable[[BatchReply, bool], None]
"""Receives the reply, and whether a record was appended for it."""


TURNS_MAX = 32
"""Every write searches the uncommitted turns. While nothing commits, further writes join the last of this many."""


class GroupLog(Protocol):
    """The store's view of the replicated log."""

    @property
    def epoch(self) -> int: ...

    @property
    def last(self) -> tuple[int, int]:
        """The (epoch, seq) at the end of the log."""

    @property
    def clock_ms(self) -> int:
        """The current log time."""

    @property
    def uncommitted_ns(self) -> int:
        """A time at which the entry that is being applied was not yet committed."""

    def ns_at(self, time_ms: int) -> int:
        """Convert log time to the machine's time."""

    def append(self, record: LogRecord, size: int) -> int:
        """Append a record of `size` bytes and return its first seq."""


@dataclass(frozen=True, slots=True)
class Recovered:
    """The state on disk from which a store starts."""

    mark: Watermark = field(default_factory=Watermark)
    clients: Clients = ()
    """Clients that have requests on disk, each with its highest request number."""
    detached_ranges: dict[str, Watermark] = field(default_factory=dict)
    """The node's detached ranges by name. All its stores share this dictionary."""


class _Uncommitted(Struct):
    """The writes of one turn, or of several (`TURNS_MAX`), which occupy the seqs from `first` to `last`."""

    first: int
    last: int = 0
    writes: Writes = {}
    extended: dict[bytes, int] = {}
    """The result of `logged_refreshes`."""


@dataclass(slots=True, eq=False)
class _Parked:
    """A request that waits for the disk, or for the end of a pause."""

    request: Request
    on_reply: OnReply
    batch: Batch
    """The request's batch, including any prepared writes that it resolves."""
    size: int
    disk: DiskRuns | None = None
    """The earlier requests of its clients, if they have been read already."""


_deadline_of = attrgetter("request.deadline_ns")


class Store:
    """Owns a group's data in memory, its uncommitted writes, its locks and its dedup window.

    The log must `apply` each committed entry once and in order, and call `rollback` before it may truncate others.
    Only the active primary executes writes. The replica calls `end_turn` in each turn that has used the store.

    A read sees only committed writes; a write also sees those before it in the log. A repeated operation gets its first
    result (R6). The store knows nothing of quorums, so the caller decides when a reply may leave.
    """

    log: GroupLog
    """The log. The owner sets it before the first request."""

    def __init__(
        self,
        group: str,
        recovered: Recovered,
        knobs: Knobs,
        sizes: Sizes,
        query_disk: QueryDisk,
        clock: Callable[[], int],
        phase: float = 0.0,
        trace: Callable[[str, TraceContext], None] = lambda _name, _context: None,
    ) -> None:
        """Start from the state on disk. See `Flusher` for `phase`, and `Environment` for the callbacks."""
        mark = recovered.mark
        self.group, self.knobs, self.sizes = group, knobs, sizes
        self.query_disk, self._clock, self._trace = query_disk, clock, trace
        self.table = Table(mark, Budget.of(knobs).cache_bytes(), knobs.index_leaf_keys)
        self.full_node = ""
        """A node of the group that has no memory for new keys, or empty."""
        self.limits: WriteLimits | None = None
        self.has_times = False
        """Whether the cluster's format lets new records keep the time of their write."""
        self.ranges = Ownership(mark)
        self.locks = Locks(mark.held)
        self.blocked_reads = BlockedReads(self.locks, knobs.calls_max)
        self.flusher = Flusher(group, mark, self.table, self.ranges, knobs, self._send_flush, phase, self._on_handed)
        self.loader = Loader(group, self.table, query_disk)
        self._recall = Recall(group, query_disk)
        self.indexer = Indexer(group, self.table, self.ranges, self.flusher, knobs, query_disk, clock)
        self._dedup = DedupWindow(knobs, recovered.clients, mark.time_ms)
        self._trimmed_at = (0, 0)
        """The applied and the flushed seq when the dedup window was last brought within its limits."""
        self.key_sample = KeySample()
        self.recent = Recent(knobs.watch_buffer_bytes)
        self.at_cuts = ExpiriesAtCuts(self.table, clock)
        self.purges = Purges(mark.purged)
        self._imports = Imports(self.table, self.ranges, self.recent)
        self._origins = mark.origins
        self.operations = self.cache_misses = 0
        """Counters since the store was created."""
        self._detached_ranges, self.inherited = recovered.detached_ranges, mark.inherited
        self._time_ms, self._created, self._set_back = mark.time_ms, mark.created, mark.set_back
        self.applied = self._remembered = mark.last
        """The last applied seq, and the last seq in the dedup window."""
        self._last_delete = mark.epoch, mark.last
        """A position after which no key was deleted. Since then an absent key counts as unchanged (T8)."""
        self._uncommitted: deque[_Uncommitted] = deque()
        self._has_written = False
        """Whether the last item of `_uncommitted` belongs to this turn."""
        self._parked: dict[_Parked, None] = {}
        self._parked_bytes = 0
        self._resumed: Request | None = None
        """The request that is being executed after a lookup."""
        self._must_wait: Callable[[Batch], bool] | None = None
        self._held_back: list[_Parked] = []

    # ---- step 1: execute a batch ----

    def overload(self, room: float = 1) -> BusKVError | None:
        """Return the error for a new write if the disk is too far behind. `room` multiplies the limits."""
        if len(self._parked) > room * self.knobs.calls_max:
            return Overloaded(f"group {self.group} has too many writes in flight; send it again")
        if self.flusher.is_full(room):
            return Overloaded(f"the disk of group {self.group} lags behind; send it again")
        return None

    def execute(self, request: Request, on_reply: OnReply, disk: DiskRuns | None = None) -> None:
        """Execute a validated batch. A refusal of the whole batch goes directly to `request.respond`."""
        batch = request.batch
        if self._must_wait is not None and self._must_wait(batch):
            parked = _Parked(request, on_reply, batch, len(request.raw))
            if self._try_park(parked):
                self._held_back.append(parked)
            return
        if self.locks:  # rare: transactions over several groups lock keys here
            if refusal := self.locks.refusal(batch):
                request.respond(refusal)
                return
            # A RESOLVE step applies the writes of one intent. Its retry must not apply those of a second intent.
            if batch.kinds[0] == b.TXN_STEP and not self._dedup.seen(batch, disk):
                batch = self.locks.with_prepared_writes(batch)
        if not self._serves(batch, request.last_handoff):
            request.respond(outside(self.group))
        elif batch.is_read:
            self._execute_read(request, on_reply)
        else:
            self._execute_write(request, on_reply, batch, disk)

    def _serves(self, batch: Batch, last_handoff: int | None) -> bool:
        """Return whether the log, not the map, gives the group all keys (R11), and the sender knows its handoffs."""
        if last_handoff is not None and last_handoff < self.ranges.last_number:
            return False
        served = self.ranges.served
        return served.has_all(batch.keys) or all(served.has(key) or key.startswith(NO_KEYSPACE) for key in batch.keys)

    def _execute_read(self, request: Request, on_reply: OnReply) -> None:
        batch = request.batch
        if len(self._parked) > self.knobs.calls_max:
            request.respond(Overloaded(f"group {self.group} has too many reads in flight"))
            return
        blocked = self.blocked_reads.blocked_gets(batch) if self.locks.committed.intents else []
        if blocked and batch.atomic:
            request.respond(locked_by_another())
            return
        records, is_hot = self._committed(batch.keys)
        if not is_hot and (cold := self._cold(request, batch, records)):
            if request.is_memory_only:
                self._refuse_cold(request, cold)
            else:
                self._load_records(_Parked(request, on_reply, batch, len(request.raw)), records, cold)
            return
        self.operations += len(records)
        self.key_sample.add(batch.keys)
        on_reply(self._read(batch, records, blocked), False)

    def _read(self, batch: Batch, records: list[Known | None], blocked: list[int]) -> BatchReply:
        """Build the reply to gets. Expired records count as absent."""
        is_version, last_delete = batch.kinds[0] == b.GET_VERSION, self._last_delete
        if not is_version:
            # Assume that nothing has expired, so that records without a TTL cost no check.
            reply = get_reply(batch, records, blocked, self.sizes.entry, last_delete)
            expires_at = reply.expires_at.values()
            if not expires_at or (min(expires_at) > self._time_ms and not self._set_back):
                return reply
        present = [
            None if record is None or self.is_expired(key, record) else record
            for key, record in zip(batch.keys, records, strict=True)
        ]
        if is_version:  # an expired record counts as deleted even before its EXPIRE is logged
            gone = [r for r, left in zip(records, present, strict=True) if left is None and r]
            last_delete = max([last_delete, *map(version_of, gone)])
        return get_reply(batch, present, blocked, self.sizes.entry, last_delete)

    def _execute_write(self, request: Request, on_reply: OnReply, batch: Batch, disk: DiskRuns | None) -> None:
        has_prepared_writes = batch is not request.batch
        raw = batch.encode() if has_prepared_writes else request.raw
        if disk is not None and disk.flushes != self.table.flushes:
            disk = None  # requests from disk are valid only until the next flush ends (F3)
        old = self._dedup.cold(batch) if disk is None else []
        records, is_hot = self.latest(batch.keys)
        # A repeated command needs no value, except for the vote of an intent.
        may_skip = not (is_hot or old) and batch.has_commands and batch.kinds[0] != b.TXN_STEP
        repeats = self._dedup.seen(batch, disk) if may_skip else ()
        cold = [] if is_hot else self._cold(request, batch, records, repeats)
        if request.is_memory_only and (old or cold):
            self._refuse_cold(request, sorted({*old, *cold}))
            return
        if old:
            self._load_requests(_Parked(request, on_reply, batch, len(raw)))
            return
        if cold:
            self._load_records(_Parked(request, on_reply, batch, len(raw), disk), records, cold)
            return
        seen = self._dedup.seen(batch, disk)
        if seen and not self._settle_returned(_Parked(request, on_reply, batch, len(raw), disk), seen, records):
            return
        self.operations += len(records)
        self.key_sample.add(batch.keys)
        records = self._expire_before(batch.keys, records)
        assert disk is None or disk.flushes == self.table.flushes, "F3: no flush since the read"
        evaluation = self._evaluate(batch, records, seen)
        is_new = evaluation.outcomes.count(b.REPEATED) < len(records)
        if is_new:
            self.append(batch, raw, evaluation, request.trace)
        if has_prepared_writes:
            evaluation.reply.cut(len(request.batch))
        on_reply(evaluation.reply, is_new)

    def _evaluate(self, batch: Batch, records: list[Known | None], seen: dict[int, FirstResult | None]) -> Evaluation:
        """Compute the outcomes of a batch whose keys have these records at the end of the log."""
        epoch, first, limits = self.log.epoch, self.log.last[SEQ] + 1, self.limits
        time_ms, has_times = self.log.clock_ms, self.has_times
        only_puts = batch.kinds.count(b.PUT) == len(records)
        is_plain = only_puts and not (seen or self.locks or batch.conditions or self.full_node)
        if is_plain and not (batch.clients and has_copies(batch)) and not (limits and limits.may_refuse(batch)):
            if limits and (timed := limits.with_ttls(batch)) is not batch:
                puts = write.evaluate_plain_puts(timed, records, epoch, first, time_ms, has_times)
                puts.replacement = timed
                return puts
            return write.evaluate_plain_puts(batch, records, epoch, first, time_ms, has_times)
        only_refreshes = batch.kinds.count(b.REFRESH) == len(records)
        is_plain = only_refreshes and not (seen or self.locks.end.writers or (batch.clients and has_copies(batch)))
        if is_plain and (evaluation := write.evaluate_refreshes(batch, records)):
            return evaluation
        position, locks = (epoch, first, time_ms), self.locks.end
        return Evaluator(
            batch, records, position, seen, locks, self.sizes, self.full_node, limits, has_times
        ).evaluate()

    def _committed(self, keys: Sequence[bytes]) -> tuple[list[Any], bool]:
        """Return the committed record of each key (see `Table.get`), and whether all were hot."""
        try:
            return [*map(self.table.hot.__getitem__, keys)], True
        except KeyError:
            return [*map(self.table.get, keys)], False

    def latest(self, keys: Sequence[bytes]) -> tuple[list[Any], bool]:
        """Return the record of each key at the end of the log, and whether all were hot."""
        records, is_hot = self._committed(keys)
        for turn in self._uncommitted:  # oldest first
            if not turn.writes.keys().isdisjoint(keys):
                records = [*map(turn.writes.get, keys, records)]
            if turn.extended and not turn.extended.keys().isdisjoint(keys):
                times_ms = map(turn.extended.get, keys)
                records = [
                    extend(r, ms) if ms and type(r) is tuple else r for r, ms in zip(records, times_ms, strict=True)
                ]
        return records, is_hot

    # ---- step 2: append to the log ----

    def append(self, batch: Batch, raw: bytes, evaluation: Evaluation, trace: str = "") -> None:
        """Append an evaluated batch to the log. Later writes see it at once; reads see it after the commit."""
        log = self.log
        logged = LoggedBatch(
            batch,
            evaluation.outcomes,
            b.digests(batch),
            log.epoch,
            log.last[SEQ] + 1,
            log.clock_ms,
            evaluation.data_bytes,
            trace,
            self.has_times,
        )
        if evaluation.replacement is not None:
            logged = write.rewritten(logged, evaluation.replacement)
            batch, raw = logged.batch, logged.batch.encode()
        size = len(raw) + DECISION_BYTES * len(batch.keys) + len(trace)
        first = log.append(write_record(logged, raw), size)
        assert first == logged.first, "batches are logged in the order of their evaluation"
        if trace:
            self._trace("log commit", trace)
        self._remember(logged)
        if not self._has_written and len(self._uncommitted) < TURNS_MAX:
            self._uncommitted.append(_Uncommitted(first))
            self._has_written = True
        turn = self._uncommitted[-1]
        turn.last = self._remembered
        if turn.extended or b.REFRESHED in logged.outcomes:
            follow_refreshes(turn.extended, logged)
        if turn.writes:
            turn.writes |= evaluation.writes
        else:
            turn.writes = evaluation.writes

    def append_import(self, prefix: bytes, chunk: bytes) -> int:
        """Log the first rows of a chunk, as far as the group has their keys. Return their number. Raises BusKVError."""
        if self.flusher.is_behind:
            raise Overloaded(f"the disk of group {self.group} lags behind; send it again")
        if self.full_node:
            raise write.no_memory(self.full_node)
        own = self.ranges.committed & self.ranges.end
        record = import_record(prefix, chunk, own, self.sizes, self.log.epoch, self.log.last[SEQ] + 1, self.has_times)
        if record is None:
            raise outside(self.group)
        self.log.append(record, len(record.body))
        self.ranges.append_import(Ranges(token_range(prefix)))
        return record.seqs

    def append_comparison(self, wanted: SumsWanted) -> None:
        """Log a record at which every replica sums its records: see `Flusher.sums`."""
        self.log.append(LogRecord(COMPARE, [*wanted], decoded=wanted), 0)
        self._has_written = False

    def _remember(self, logged: LoggedBatch) -> None:
        """Add a batch to the dedup window and to the locks at the end of the log."""
        assert logged.first > self._remembered, "R6: each batch is remembered once, in log order"
        if b.TXN_STEP in logged.batch.kinds:
            self.locks.end.follow(logged)
        self._remembered = logged.first + seqs_taken(logged.outcomes) - 1
        if clients := logged.batch.client or logged.batch.clients:
            self._dedup.add(clients, run_of(logged))

    def is_ready_for(self, entry: LogEntry) -> bool:
        """Return whether a follower may log the entry: a gain requires its rows (H5). Raises MalformedRequest."""
        name = detached_gained_by(entry)
        return not name or name in self._detached_ranges

    def read(self, record: LogRecord, epoch: int, first: int, time_ms: int) -> Any:
        """Decode a record from another node before it is logged. Raises MalformedRequest."""
        content = _decode_record(record, epoch, first, time_ms)
        if record.kind == WRITE and content.trace:
            self._trace("replicate", content.trace)
        if record.kind == WRITE and b.PURGE in content.batch.kinds:
            self.purges.note(content)
        return content

    # ---- step 3: apply, or roll back ----

    def apply(self, entry: LogEntry, lineage: Sequence[tuple[int, int]]) -> None:
        """Make a committed entry visible and queue it for the next flush."""
        self._set_time(entry)
        first, committed, change = entry.first, Committed(), None
        for record in entry.records:
            if record.decoded is None:
                record.decoded = _decode_record(record, entry.epoch, first, entry.time_ms)
            if record.kind == WRITE:
                committed.batches.append(record.decoded)
            elif record.kind == RANGES:
                change = record.decoded
            elif record.kind == DISCARDED:
                committed.discarded += record.decoded
                committed.size += sum(map(len, record.header))
            elif record.kind == COMPARE:
                committed.compared = record.decoded
            elif record.kind == OPENING and len(lineage) == 1:
                self._created = record.decoded.created
            first += record.seqs
            committed.size += len(record.body)
            if record.kind == IMPORT:
                self._imports.apply(record.decoded, committed)
                self._fail_unserved()
        self._apply_batches(committed.batches, entry)
        while self._uncommitted and self._uncommitted[0].last <= entry.last:
            self._uncommitted.popleft()
        self._has_written = self._has_written and bool(self._uncommitted)
        self.applied = entry.last
        self._remembered = max(self._remembered, entry.last)
        if self.recent.until_ns:
            last = entry.epoch, entry.last
            self.recent.add(committed.batches, committed.size, last, self._clock())
        if change is not None:
            self._apply_change(committed, change, entry)
        table, ranges = self.table, self.ranges
        committed.end = Watermark(
            epoch=entry.epoch,
            last=entry.last,
            time_ms=entry.time_ms,
            keys=table.keys,
            data_bytes=table.data_bytes,
            lineage=tuple(lineage),
            ranges=ranges.committed,
            ranges_version=ranges.committed_version,
            created=self._created,
            held=self.locks.encoded,
            set_back=self._set_back,
            handed=ranges.handed,
            inherited=self.inherited,
            origins=self._origins,
            purged=self.purges.newest,
            refreshed=table.refreshed,
        )
        self.flusher.add(committed, self._clock())
        if self.at_cuts.awaited:
            self.at_cuts.on_applied(entry.last)

    def _apply_batches(self, batches: list[LoggedBatch], entry: LogEntry) -> None:
        turn = self._uncommitted[0] if self._uncommitted else None
        if turn and (turn.first, turn.last) == (entry.first, entry.last):
            writes, extended = turn.writes, turn.extended  # the primary has computed them in step 1
        else:
            writes, extended = write.logged_writes(*batches), logged_refreshes(batches)
        keys = data_bytes = 0
        for logged in batches:
            if logged.first > self._remembered:
                self._remember(logged)
            if b.TXN_STEP in logged.batch.kinds:
                self.locks.commit(logged, self.log.uncommitted_ns)
            if b.PURGE in logged.batch.kinds:
                self.purges.apply(logged)
            deleted = logged.outcomes.count(b.DELETED)
            if deleted:
                self._last_delete = entry.epoch, entry.last
            keys += logged.outcomes.count(b.CREATED) - deleted
            data_bytes += logged.data_bytes
        if self._imports.run:
            self._imports.note_writes(writes)
        self.table.apply(writes, batches, keys, data_bytes)
        if extended:
            self.table.refresh(extended, (entry.epoch, entry.last))

    def rollback(self, reason: str) -> None:
        """Forget uncommitted writes and fail parked requests. The writes return through `apply` if they do commit."""
        self.ranges.rollback()
        self._dedup.forget_after(self.applied)
        self.locks.rollback()
        self.at_cuts.awaited.clear()
        self._remembered = self.applied
        self._uncommitted.clear()
        self._has_written = False
        self._fail_parked([*self._parked], self.unavailable(reason))
        self.blocked_reads.fail_all(self.unavailable(reason))

    # ---- step 4: flush, and other background work ----

    def end_turn(self, is_primary: bool) -> None:
        """Look up this turn's cache misses, and start a flush if one is due."""
        now_ns = self._clock()
        self._has_written = False
        if self.loader.misses:
            self.loader.start_lookup()
        ranges = self.ranges
        is_gaining = is_primary and ranges.is_changing and ranges.stale & ranges.committed
        if is_gaining and not self.flusher.is_awaited:
            self.flusher.hurry()  # the gained keys are unavailable until the primary has flushed
        self.flusher.end_turn(now_ns)
        if self.table.unindexed:
            self.indexer.read_on()
        if self._trimmed_at != (now := (self.applied, self.flusher.mark.last)):
            self._trimmed_at = now
            self._dedup.evict_flushed(self.flusher.mark.last)
            self._dedup.forget_idle(self._time_ms)
            if self.purges.applied or self.purges.logged:
                flushed = self.flusher.mark.epoch, self.flusher.mark.last
                self.purges.forget(flushed, self.recent.after if self.recent.until_ns else flushed)

    def next_deadline_ns(self) -> int:
        parked_ns = min(map(_deadline_of, self._parked), default=NEVER_NS)
        blocked_ns = self.blocked_reads.next_ns(self._clock()) if self.blocked_reads.waiting else NEVER_NS
        return min(parked_ns, blocked_ns, self.flusher.next_ns(), self.indexer.retry_ns, self.at_cuts.next_ns)

    def on_deadline(self, now_ns: int) -> None:
        if late := [p for p in self._parked if p.request.deadline_ns <= now_ns]:
            self._fail_parked(late, self.unavailable("its disk does not respond"))
        if self.blocked_reads.waiting:
            self.blocked_reads.on_deadline(now_ns)
        if self.indexer.retry_ns <= now_ns:
            self.indexer.read_on()
        if self.at_cuts.next_ns <= now_ns:
            self.at_cuts.drop_unused()

    def share_with(self, replicas: int, cache_bytes: int) -> None:
        """Divide the node's cache and its other limits equally among this many replicas."""
        self.table.resize(cache_bytes // replicas)
        self.recent.bytes_max = self.knobs.watch_buffer_bytes // replicas
        self.flusher.replicas = replicas

    # ---- requests that wait for the disk ----

    def _cold(self, request: Request, batch: Batch, records: list[Any], repeats: Container[int] = ()) -> list[int]:
        """Return the operations whose records have to be looked up. A put or a delete needs only the head."""
        cold = [i for i, record in enumerate(records) if record is UNKNOWN] if self.table.unindexed else []
        only_puts = batch.kinds.count(b.PUT) == len(records)
        if only_puts or Unread not in [type(r[VALUE]) for r in records if type(r) is tuple]:
            return cold
        # Prepared writes are committed, so they apply even if max_payload was reduced since the intent.
        command_bytes = self.sizes.entry if batch is request.batch else inf
        needed = values_needed(batch, records, self.sizes.entry, command_bytes, repeats)
        cold += [i for i in needed if type(records[i][VALUE]) is Unread]
        # The second time, cached values are loaded too, so that no eviction can make the request wait again.
        return sorted({*cold, *needed} if cold and request is self._resumed else cold)

    def _refuse_cold(self, request: Request, cold: list[int]) -> None:
        """Tell the sender of a memory-only batch which operations need the disk."""
        request.counted_as = None  # no caller sees this refusal: its operations come again at once
        text = f"group {self.group} has to read its disk for some operations; send them separately"
        request.respond(ShardUnavailable(text, cold=cold))

    def _load_records(self, parked: _Parked, records: list[Any], cold: list[int]) -> None:
        """Park a request until the records of its `cold` operations are loaded: first heads, then values."""
        keys = parked.batch.keys
        heads = [keys[i] for i in cold if records[i] is UNKNOWN]
        whole = {keys[i]: len(records[i][VALUE]) for i in cold if records[i] is not UNKNOWN}
        self.cache_misses += len(cold)
        if self._try_park(parked):
            self.loader.load_records(heads, whole, partial(self._resume, parked), lambda: parked in self._parked)

    def _load_requests(self, parked: _Parked) -> None:
        """Park a request until the earlier requests of its clients are loaded."""
        if self._try_park(parked):
            resume, unlisted = partial(self._resume, parked), self._dedup.unlisted(parked.batch)
            self.loader.load_requests(parked.batch, unlisted, resume, lambda: parked in self._parked)

    def _settle_returned(self, parked: _Parked, seen: dict[int, FirstResult | None], records: list[Any]) -> bool:
        """Drop purged values from `seen`, and add those that the history has. Return False if that needs the disk."""
        request, keys = parked.request, parked.batch.keys
        if doubtful := self.purges.doubtful(seen, records):
            if request.unpurged is None:
                self._load_kept(parked, doubtful)
                return False
            purged = [i for i, version in doubtful.items() if not request.unpurged.get(version, True)]
            seen |= {i: first.returning(None) for i in purged if (first := seen[i])}
        wanted = in_history(seen, len(keys), self.sizes.entry)
        if wanted and request.recalled is None:

            def on_recalled(values: Recalled | Failed) -> None:
                request.recalled = None if isinstance(values, Failed) else values
                self._resume(parked, values.reason if isinstance(values, Failed) else None)

            if self._try_park(parked):
                self._recall.load(
                    [keys[i] for i in wanted], [*wanted.values()], on_recalled, lambda: parked in self._parked
                )
            return False
        recalled = request.recalled or {}
        seen |= {
            i: first.returning(recalled[first.version]) for i, first in wanted.items() if first.version in recalled
        }
        return True

    def _load_kept(self, parked: _Parked, doubtful: dict[int, b.Version]) -> None:
        """Park a repeat until the oplog has shown which of these first results are not purged."""
        request, query = parked.request, KeptVersions(self.group, [*doubtful.values()])

        def on_kept(kept: list[b.Version] | Failed) -> None:
            if not isinstance(kept, Failed):
                request.unpurged = dict.fromkeys(query.versions, False) | dict.fromkeys(kept, True)
            self._resume(parked, kept.reason if isinstance(kept, Failed) else None)

        if request.is_memory_only:
            self._refuse_cold(request, [*doubtful])
        elif self._try_park(parked):
            self.flusher.barrier(lambda: self.query_disk(query, on_kept))

    def _try_park(self, parked: _Parked) -> bool:
        """Let the request wait, or refuse it if too many bytes are waiting."""
        if self._parked and self._parked_bytes + parked.size > self.knobs.parked_bytes_max:
            full = Overloaded(f"too many bytes are waiting for the disk of group {self.group}")
            parked.request.respond(full)
            return False
        self._parked[parked] = None
        self._parked_bytes += parked.size
        return True

    def hold_back(self, must_wait: Callable[[Batch], bool] | None) -> None:
        """Park the batches that `must_wait` selects, for a cut. None executes them, in the order of their arrival."""
        self._must_wait = must_wait
        if must_wait is None:
            held_back, self._held_back = self._held_back, []
            for parked in filter(self._unpark, held_back):
                self.execute(parked.request, parked.on_reply)

    def _resume(self, parked: _Parked, result: DiskRuns | str | None) -> None:
        if not self._unpark(parked):
            return
        if isinstance(result, str):
            parked.request.respond(self.unavailable(result))
        elif isinstance(result, DiskRuns):
            self.execute(parked.request, parked.on_reply, result)
        else:
            self._resumed = parked.request
            self.execute(parked.request, parked.on_reply, parked.disk)
            self._resumed = None

    def _unpark(self, parked: _Parked) -> bool:
        """Remove a parked request. Return False if it has already failed."""
        if parked not in self._parked:
            return False
        del self._parked[parked]
        self._parked_bytes -= parked.size
        return True

    def _fail_parked(self, requests: list[_Parked], failure: BusKVError) -> None:
        for parked in requests:
            if self._unpark(parked):
                parked.request.respond(failure)

    def unavailable(self, reason: str) -> BusKVError:
        return ShardUnavailable(f"group {self.group}: {reason}; send it again")

    @property
    def is_waiting(self) -> bool:
        return bool(self._parked or self.blocked_reads.waiting)

    # ---- expiry ----

    def _set_time(self, entry: LogEntry) -> None:
        """Adopt the entry's log time. Expired records stay expired if the time goes back (R5)."""
        before_ms, self._time_ms = self._time_ms, entry.time_ms
        if entry.time_ms < before_ms:
            self._set_back = (*self._set_back, Ended(entry.epoch, before_ms, self.ranges.committed))
        elif self._set_back:
            self._set_back = tuple([p for p in self._set_back if p.time_ms > entry.time_ms])

    @property
    def expired_until_ms(self) -> int:
        """No committed record with a later `expires_at` has expired."""
        return max([self._time_ms, *[ended.time_ms for ended in self._set_back]])

    def is_expired(self, key: bytes, record: Known) -> bool:
        """Return whether a committed record has expired. A locked key does not expire (T6)."""
        is_due = is_expired(key, record, self._time_ms, self._set_back)
        return is_due and not self.locks.committed.is_locked(key)

    def _expire_before(self, keys: Sequence[bytes], records: list[Known | None]) -> list[Known | None]:
        """Log the EXPIRE of expired records before a batch uses their keys (R5). Return `records` with these absent."""
        times_ms = [*filter(None, map(expires_at_of, filter(None, records)))]
        if not times_ms or (self.log.clock_ms < min(times_ms) and not self._set_back):
            return records
        time_ms = self.log.clock_ms
        expired = {
            key: record
            for key, record in zip(keys, records, strict=True)
            if record is not None
            and is_expired(key, record, time_ms, self._set_back)
            and not self.locks.end.is_locked(key)
        }
        if not expired:
            return records
        self.expire(expired)
        return [None if key in expired else r for key, r in zip(keys, records, strict=True)]

    def expire(self, expired: dict[bytes, Known]) -> None:
        """Log an EXPIRE for each record, which must be the newest of its key."""
        locks = self.locks.end
        assert not (locks and any(map(locks.is_locked, expired))), "T6: locked keys do not expire"
        versions = map(version_of, expired.values())
        kinds = bytes([b.EXPIRE]) * len(expired)
        whole = Batch(kinds, [*expired], conditions=dict(enumerate(versions)))
        for batch in split_batch(whole, self.sizes.batch):
            outcomes = bytes([b.DELETED]) * len(batch)
            added = write.data_bytes_added({}, {key: expired[key] for key in batch.keys})
            reply = BatchReply(outcomes, 0, 0)
            evaluation = Evaluation(dict.fromkeys(batch.keys), outcomes, added, reply)
            self.append(batch, batch.encode(), evaluation)

    # ---- changes of the group's ranges ----

    def change_ranges(self, change: RangesChange) -> None:
        """Append a loss and a gain to the log. No later record writes a lost key or resolves an intent on one."""
        assert change.version >= self.ranges.version, "H2: an older order is refused"
        record = LogRecord(RANGES, [*change], decoded=change)
        self.log.append(record, 2 * sum(map(len, (*change.lose, *change.gain))))
        self._has_written = False
        self.ranges.append(change)
        self.locks.lose_at_end(change.lose)

    def _apply_change(self, committed: Committed, change: RangesChange, entry: LogEntry) -> None:
        if change.handoff.number:
            committed.gives, committed.takes = bool(change.lose), bool(change.gain)
        committed.lost, self._imports.run = self.ranges.commit(change, entry.last), NO_TOKENS
        detached = self._detached_ranges[change.handoff.detached_name] if committed.takes else None
        self._origins = changed_origins(self.flusher.end, change, detached, (entry.epoch, entry.last))
        # Gained keys have their earlier changes only on disk, and watches must notice a loss.
        self.recent.restart((entry.epoch, entry.last))
        if detached is not None:
            self.table.take(change.gain)
            self.table.refreshed = max(self.table.refreshed, detached.refreshed)
            self._set_back = (*self._set_back, *inherited_expirations(detached))
            self.purges.newest = max(self.purges.newest, detached.purged)
            self.inherited = inherited_epochs(detached, self.inherited, entry.last)
            self._last_delete = entry.epoch, entry.last
        if committed.lost:
            self.table.lose(committed.lost)
            self.locks.lose(committed.lost)
            self._last_delete = entry.epoch, entry.last
            self._fail_unserved()

    def _fail_unserved(self) -> None:
        """Refuse the parked requests for keys that are no longer served. Their lookups would find outdated rows."""
        unserved = [p for p in self._parked if not self._serves(p.batch, p.request.last_handoff)]
        self._fail_parked(unserved, outside(self.group))

    def _send_flush(self, flush: Flush, on_done: Callable[[Flushed | Failed], None]) -> None:
        if flush.takes:  # from now on no snapshot may read the detached range
            del self._detached_ranges[flush.mark.handed.detached_name]
        self.query_disk(flush, on_done)

    def _on_handed(self, flush: Flush, flushed: Flushed) -> None:
        if flushed.detached is not None:
            self._detached_ranges[flush.mark.handed.detached_name] = flushed.detached
        else:
            self._dedup.add_stored(flushed.clients, self._time_ms)


def _decode_record(record: LogRecord, epoch: int, first: int, time_ms: int) -> Any:
    """Return the content of a log record. Raises MalformedRequest if the record could not be applied."""
    if record.kind == WRITE:
        return read_write(record, epoch, first, time_ms)
    if record.kind == OPENING:
        return checked_group(record.header)
    if record.kind == RANGES:
        return checked_change(record.header)
    if record.kind == IMPORT:
        return read_import(record, epoch, first)
    if record.kind == COMPARE:
        return shaped(record.header, SumsWanted)
    if record.kind == DISCARDED:
        bodies = shaped(record.header, list[bytes])
        return [logged for body in bodies for logged in logged_in(decode_entry(body))]
    raise MalformedRequest(f"unknown record kind {record.kind}")
