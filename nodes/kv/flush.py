"""Decides when committed entries are written to the state on disk, and when the log may be trimmed.

A flush writes all entries up to a watermark, and the watermark itself, in one transaction. After a crash the log is
replayed from that watermark (F1). One flush is in flight at a time; a large backlog is split between entries.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace

from msgspec import Struct

from bus_kv.core.disk import Failed, Flush, Flushed, Trim, Watermark
from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS, Knobs
from bus_kv.protocol.codec import Position
from bus_kv.protocol.imports import Import
from bus_kv.protocol.logged import LoggedBatch
from bus_kv.protocol.messages.scrub import BucketSum, SumsWanted
from bus_kv.protocol.ranges import NO_TOKENS, Ranges
from nodes.kv.ownership import Ownership
from nodes.kv.table import Table, Writes
from nodes.kv.write import logged_writes
from nodes.memory import Budget

READS_FIRST_NS = 1000 * MILLISECOND_NS
"""After a flush has forced a disk read to restart, the next flush waits up to this long for the read."""


KEPT_STEPS = 4096
"""Granularity of trimming: small entries are tracked together, in about this many steps per `log_keep_bytes`."""
FLUSH_MEMORY_SHARE = 24
"""A flush is limited to DuckDB's memory divided by this. It takes several times its size, beside DuckDB's index."""
RECORDS_PER_TURN = 4000
"""Flushed records freed per turn. This exceeds the writes of a turn and takes less than a millisecond."""


_NO_MARK = Watermark()


class Committed(Struct):
    """A committed entry that waits for its flush."""

    batches: list[LoggedBatch] = []
    discarded: list[LoggedBatch] = []
    """Batches that the entry reports as rolled back."""
    size: int = 0
    end: Watermark = _NO_MARK
    """The group's watermark after the entry."""
    lost: Ranges = NO_TOKENS
    gives: bool = False
    takes: bool = False
    """Whether the entry is the loss, or the gain, of a handoff."""
    imported: Import | None = None
    begins_flush: bool = False
    compared: SumsWanted | None = None

    @property
    def ends_flush(self) -> bool:
        """Whether rows change their owner or are summed, which is possible only at the end of a flush."""
        return bool(self.lost) or self.gives or self.takes or self.compared is not None


class Flusher:
    def __init__(
        self,
        group: str,
        mark: Watermark,
        table: Table,
        ranges: Ownership,
        knobs: Knobs,
        send_flush: Callable[[Flush, Callable[[Flushed | Failed], None]], None],
        phase: float = 0.0,
        on_handed: Callable[[Flush, Flushed], None] = lambda _flush, _result: None,
    ) -> None:
        """Start at `mark`. `on_handed` receives the result of a flush that gives or takes a detached range.

        `phase`, from 0 to 1, shifts this node's flushes within the interval. The members thus flush at different
        times, and a majority stays free to acknowledge writes.
        """
        self._on_handed, self._is_urgent = on_handed, False
        self.mark = mark
        """The watermark of the last completed flush."""
        self.sums: tuple[Position, list[BucketSum] | None] = (0, 0), None
        """The position of the last comparison that is flushed, and `Flushed.sums`."""
        self.on_recount: Callable[[int], None] = lambda _: None
        """Gets the number of keys that the disk has counted after a snapshot, less the number that the log implies."""
        self.checkpointed = 0
        """The last seq in a checkpoint of the state."""
        self.bytes = 0
        """The size of the committed entries that are not flushed."""
        self.replicas = 1
        """The number of replicas that share the node's limits."""
        self._group, self._ranges = group, ranges
        self._table, self._knobs = table, knobs
        self._send_flush = send_flush
        self._waiting: deque[Committed] = deque()
        budget = Budget.of(knobs)
        self._unflushed_bytes_max = budget.unflushed_bytes
        self._due_bytes = min(knobs.flush_bytes, budget.unflushed_bytes // 4)
        self._flush_bytes_max = min(2 * knobs.flush_bytes, (budget.duckdb_mb << 20) // FLUSH_MEMORY_SHARE)
        self.end = mark
        """The watermark of the last committed entry."""
        self._since_ns: int | None = None
        """The commit time of the oldest waiting entry."""
        self._busy = False
        self._delay_until_ns = 0
        self.interval_ns = knobs.flush_interval_ms * MILLISECOND_NS
        self._offset_ns = int(self.interval_ns * phase)
        self._size_factor = self._first_size_factor = 1 + phase
        """Scales `flush_bytes` for the first flush of a heavy load, which staggers the members then too."""
        self._barriers: list[tuple[int, Callable[[], None]]] = []
        self._kept: deque[tuple[int, int]] = deque()
        """(last seq, bytes) of the entries in the log, oldest first."""
        self.kept_bytes = 0
        self._garbage: deque[Writes] = deque()

    def add(self, committed: Committed, now_ns: int) -> None:
        """Queue a committed entry whose writes are already in the table."""
        self._waiting.append(committed)
        self.end, entry_bytes = committed.end, committed.size
        self.bytes += entry_bytes
        self.kept_bytes += entry_bytes
        if self._kept and self._kept[-1][1] < self._knobs.log_keep_bytes // KEPT_STEPS:
            entry_bytes += self._kept.pop()[1]
        self._kept.append((committed.end.last, entry_bytes))
        if self._since_ns is None:
            self._since_ns = now_ns
        if committed.lost or committed.gives:
            self.hurry()  # no group can serve the range before this flush

    def hurry(self, on_done: Callable[[], None] = lambda: None) -> None:
        """Set a barrier for a change of ranges. Its flush takes priority over the state's upkeep."""
        self._is_urgent = bool(self._waiting)
        self.barrier(on_done)

    @property
    def is_awaited(self) -> bool:
        return bool(self._barriers)

    def barrier(self, on_done: Callable[[], None]) -> None:
        """Call `on_done` when all entries committed so far are on disk."""
        if self.end.last == self.mark.last:
            on_done()
            return
        self._barriers.append((self.end.last, on_done))

    def is_full(self, room: float = 1) -> bool:
        """Return whether the backlog is so large that writes must be refused. `room` multiplies the limit."""
        return self.bytes * self.replicas > room * self._unflushed_bytes_max

    @property
    def is_behind(self) -> bool:
        """Whether imports must be refused, so that they leave room for the writes of clients."""
        return self.bytes * self.replicas > self._unflushed_bytes_max // 2

    def next_ns(self) -> int:
        """Return when the next flush is due by age or because of a barrier."""
        if self._since_ns is None or self._busy:
            return NEVER_NS
        if self._barriers:
            return self._since_ns
        waited_ns = self._since_ns + self.interval_ns // 2
        due_ns = waited_ns + (self._offset_ns - waited_ns) % self.interval_ns
        return max(due_ns, self._delay_until_ns)

    def end_turn(self, now_ns: int) -> None:
        """Start a flush if one is due by age or size, or if a barrier waits for it."""
        if self._garbage:
            free_some(self._garbage)
        # A flush invalidates the requests that were read before it (F3). Delay the next, so that the read can finish.
        if self._table.reads_repeated:
            self._table.reads_repeated = False
            self._delay_until_ns = now_ns + READS_FIRST_NS
        if self._since_ns is None or self._busy:
            return
        size = self.bytes * self.replicas
        is_delayed = now_ns < self._delay_until_ns and size < self._unflushed_bytes_max // 2
        due = now_ns >= self.next_ns() or size >= self._due_bytes * self._size_factor
        if self._barriers or (due and not is_delayed):
            self._flush()

    def _flush(self) -> None:
        assert not self._busy, "F1: flushes reach the disk one at a time, in log order"
        taken, flushed_bytes = self._take()
        batches = [logged for entry in taken for logged in entry.batches]
        is_heavy = flushed_bytes * self.replicas >= self._due_bytes
        self._busy, self._size_factor = True, 1 if is_heavy else self._first_size_factor
        if not self._waiting:
            self._since_ns = None
            records = self._table.freeze()
        else:
            # The table has only the newest record of each key, which may belong to an entry after this flush.
            records = logged_writes(*batches)
            self._table.freeze(records, [logged for entry in self._waiting for logged in entry.batches])
        # A snapshot may lack rows that its source lost during the transfer, so keys are recounted at `whole_seq`.
        end, whole_seq = taken[-1].end, self.mark.whole_seq
        flush = Flush(
            group=self._group,
            records=records,
            batches=batches,
            mark=replace(end, whole_seq=whole_seq) if end.last < whole_seq else end,
            rolled_back=[logged for entry in taken for logged in entry.discarded],
            lost=taken[-1].lost,
            gives=taken[-1].gives,
            takes=taken[-1].takes,
            is_urgent=self._is_urgent,
            recount=0 < whole_seq <= end.last,
            size=flushed_bytes,
            imports=[entry.imported for entry in taken if entry.imported],
            compared=taken[-1].compared,
        )
        self._is_urgent &= bool(self._waiting)
        self._send_flush(flush, lambda flushed: self._on_flushed(flush, flushed))

    def _take(self) -> tuple[list[Committed], int]:
        """Remove as many of the oldest entries as fit into one flush. Return them and their size."""
        taken = [self._waiting.popleft()]
        size = taken[0].size
        while self._waiting and not (taken[-1].ends_flush or self._waiting[0].begins_flush):
            if size + self._waiting[0].size > self._flush_bytes_max:
                break
            taken.append(self._waiting.popleft())
            size += taken[-1].size
        return taken, size

    def _on_flushed(self, flush: Flush, flushed: Flushed | Failed) -> None:
        assert not isinstance(flushed, Failed), "the disk retries a flush until it succeeds"
        self._busy = False
        self.mark = mark = flushed.mark
        assert mark.last == flush.mark.last, "F1: the state is the log up to the watermark"
        if flush.lost or flush.takes or flush.recount or flush.imports:
            self._correct_sizes(flush.mark.keys - mark.keys, flush.mark.data_bytes - mark.data_bytes)
        if flush.recount:
            self.on_recount(mark.keys - flush.mark.keys)
        if flush.compared:
            self.sums = (mark.epoch, mark.last), flushed.sums
        self.bytes -= flush.size
        self._garbage.append(self._table.flushed())
        if flush.gives or flush.takes:
            self._on_handed(flush, flushed)
        self._ranges.flushed(mark)
        reached = [on_done for last, on_done in self._barriers if last <= mark.last]
        self._barriers = [(last, on_done) for last, on_done in self._barriers if last > mark.last]
        for on_done in reached:
            on_done()

    def _correct_sizes(self, keys: int, data_bytes: int) -> None:
        """Subtract the difference between the totals in memory and those that the disk has counted."""
        self._table.keys -= keys
        self._table.data_bytes -= data_bytes
        for committed in self._waiting:
            end = committed.end
            committed.end = replace(end, keys=end.keys - keys, data_bytes=end.data_bytes - data_bytes)

    def trim(self, lowest_match: int, is_fetched: bool = False) -> Trim | None:
        """Release the oldest flushed entries beyond `log_keep_bytes`, and return the effect that deletes them.

        Entries stay up to a higher limit if a replica lacks them (after `lowest_match`) or no checkpoint has them:
        the log replays much faster than DuckDB's WAL. The limit is higher still while a replica fetches.
        """
        last = 0
        knobs, replicas = self._knobs, self.replicas
        bytes_max = max(knobs.log_bytes_max, knobs.log_fetched_bytes_max * is_fetched) // replicas
        spare = min(lowest_match, self.checkpointed)
        while len(self._kept) > 1 and self.kept_bytes > knobs.log_keep_bytes // replicas:
            seq, size = self._kept[0]
            is_wanted = seq > spare and self.kept_bytes <= bytes_max
            if seq > self.mark.last or is_wanted:
                break
            last = seq
            self._kept.popleft()
            self.kept_bytes -= size
        assert last <= self.mark.last, "F2: only flushed entries are trimmed"
        return Trim(self._group, last) if last else None


def free_some(garbage: deque[Writes]) -> None:
    """Free up to RECORDS_PER_TURN records. Freeing a whole flush at once would stall the event loop."""
    room = RECORDS_PER_TURN
    while garbage and len(garbage[0]) <= room:
        room -= len(garbage.popleft())
    for _ in range(room if garbage else 0):
        garbage[0].popitem()
