"""Decides when committed operations go to disk, and what of the log is no longer needed then.

There is one flush at a time. It carries everything committed up to a mark, the mark with it, so after a crash the log
is replayed from exactly there. What is too much for one goes in several, entry by entry. The log keeps the newest
`log_keep_bytes` before the flush, for replicas that catch up, and all entries since the last checkpoint of the state:
they are replayed much faster than the write-ahead log of the state.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import Flush, Mark, Trim
from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS
from nodes.kv.spent import Spent
from nodes.kv.write import logged_writes

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.knobs import Knobs
    from nodes.kv.cache import Table
    from nodes.kv.lifetimes import Lifetimes
    from nodes.kv.ownership import Ownership
    from nodes.kv.records import Committed


KEPT_STEPS = 4096
"""Small entries are counted together: the log forgets what it keeps in so many steps."""


FLUSH_MEMORY_SHARE = 16
"""Of DuckDB's memory, one flush carries no more than this part: writing it takes several times its bytes."""


class Flusher:
    def __init__(
        self, group: str, mark: Mark, table: Table, lifetimes: Lifetimes, ranges: Ownership,
        knobs: Knobs, ask: Callable[[Any, Any], None], phase: float = 0.0,
        on_handed: Callable[[Flush, Any], None] = lambda _flush, _told: None,
    ) -> None:  # fmt: skip
        """`phase` is the part of an interval after which this node flushes, so that members do not flush at the same
        time: W of them are enough to acknowledge a write. `on_handed` gets what the state tells of a part."""
        self._on_handed, self._is_urgent = on_handed, False
        self.mark = mark
        """Up to where the disk has it all."""
        self.checkpointed = 0
        """Up to where the disk has it without the state's write-ahead log."""
        self.bytes = 0
        """Of committed batches that the disk does not have."""
        self.replicas = 1
        """So many replicas of the node share its bounds."""
        self._group, self._ranges = group, ranges
        self._table, self._lifetimes, self._knobs, self._ask = table, lifetimes, knobs, ask
        self._waiting: deque[Committed] = deque()
        self._flush_bytes_max = min(
            2 * knobs.flush_bytes, (knobs.duckdb_memory_mb << 20) // FLUSH_MEMORY_SHARE
        )  # fmt: skip
        self._end = mark
        self._since_ns: int | None = None
        """When the first of what waits was committed."""
        self._busy = False
        self._hold_ns = 0
        self.interval_ns = knobs.flush_interval_ms * MILLISECOND_NS
        self._offset_ns = int(self.interval_ns * phase)
        self._patience = 1 + phase
        """The first flush by size is that much larger."""
        self._barriers: list[tuple[int, Callable[[], None]]] = []
        self._kept: deque[tuple[int, int]] = deque()
        """(last seq, bytes) of entries that the log still has, oldest first."""
        self.kept_bytes = 0
        """Of these entries."""
        self._spent = Spent()

    def add(self, committed: Committed, now_ns: int) -> None:
        """An entry was committed; its writes are in the table."""
        self._waiting.append(committed)
        self._end, entry_bytes = committed.end, committed.size
        self.bytes += entry_bytes
        self.kept_bytes += entry_bytes
        if self._kept and self._kept[-1][1] < self._knobs.log_keep_bytes // KEPT_STEPS:
            entry_bytes += self._kept.pop()[1]
        self._kept.append((committed.end.last, entry_bytes))
        if self._since_ns is None:
            self._since_ns = now_ns
        if committed.lost or committed.gives:
            self.hurry()  # until then no group can serve the range

    def hurry(self, then: Callable[[], None] = lambda: None) -> None:
        """A barrier for a change of ranges."""
        self._is_urgent = bool(self._waiting)
        self.barrier(then)

    @property
    def is_awaited(self) -> bool:
        return bool(self._barriers)

    def barrier(self, then: Callable[[], None]) -> None:
        """Call when everything committed until now is on disk."""
        if self._end.last == self.mark.last:
            return then()
        self._barriers.append((self._end.last, then))

    @property
    def is_full(self) -> bool:
        """Too much waits for the disk: no more writes for now."""
        return self.bytes * self.replicas > self._knobs.unflushed_bytes_max

    def next_ns(self) -> int:
        """When a flush is due by age; at once if something waits for it."""
        if self._since_ns is None or self._busy:
            return NEVER_NS
        if self._barriers:
            return self._since_ns
        waited_ns = self._since_ns + self.interval_ns // 2
        due_ns = waited_ns + (self._offset_ns - waited_ns) % self.interval_ns
        return max(due_ns, self._hold_ns)

    def end_turn(self, now_ns: int) -> None:
        self._spent.release_some()
        self._flush_if_due(now_ns)

    def _flush_if_due(self, now_ns: int) -> None:
        """Flush by age or size. After a flush made a read repeat itself that read comes first, while there is room."""
        if self._table.reads_repeated:
            self._table.reads_repeated = False
            self._hold_ns = now_ns + self._knobs.reads_first_ms * MILLISECOND_NS
        due_ns = self.next_ns()
        if due_ns == NEVER_NS:
            return
        size, knobs = self.bytes * self.replicas, self._knobs
        held = now_ns < self._hold_ns and size < knobs.unflushed_bytes_max // 2
        due = now_ns >= due_ns or size >= knobs.flush_bytes * self._patience
        if self._barriers or (due and not held):
            self._flush()

    def _flush(self) -> None:
        taken, flushed_bytes = self._take()
        batches = [logged for entry in taken for logged in entry.batches]
        self._busy, self._patience = True, 1
        if not self._waiting:
            self._since_ns = None
            records = self._table.freeze()
        else:
            # The newest record of a key may be of an entry behind the mark, and the only one that the table has.
            records = {}
            for logged in batches:
                records.update(logged_writes(logged))
            self._table.freeze(
                records, [logged for entry in self._waiting for logged in entry.batches]
            )
        # A snapshot may lack rows that a loss behind it has to count. So the state counts again once it is whole.
        end, whole_seq = taken[-1].end, self.mark.whole_seq
        flush = Flush(
            0, self._group, records, batches,
            replace(end, whole_seq=whole_seq) if end.last < whole_seq else end,
            [logged for entry in taken for logged in entry.discarded], taken[-1].lost,
            taken[-1].gives, taken[-1].takes, self._is_urgent,
            recount=0 < whole_seq <= end.last, size=flushed_bytes,
        )  # fmt: skip
        self._is_urgent &= bool(self._waiting)
        self._ask(flush, partial(self._on_flushed, flush))

    def _take(self) -> tuple[list[Committed], int]:
        """The oldest entries, as many as one flush carries, and their bytes."""
        taken = [self._waiting.popleft()]
        size = taken[0].size
        while (
            self._waiting
            and not taken[-1].ends_flush
            and size + self._waiting[0].size <= self._flush_bytes_max
        ):
            taken.append(self._waiting.popleft())
            size += taken[-1].size
        return taken, size

    def _on_flushed(self, flush: Flush, rows: list[Any], failure: str | None) -> None:
        assert failure is None, "a flush is tried until it is done"
        self._busy = False
        self.mark = mark = rows[0]
        if flush.lost or flush.takes or flush.recount:
            self._lose(flush.mark.keys - mark.keys, flush.mark.data_bytes - mark.data_bytes)
        self.bytes -= flush.size
        records = self._table.flushed()
        self._lifetimes.flushed((mark.epoch, mark.last), records)
        self._spent.add(records)
        if flush.lost:
            self._table.forget(flush.lost)
            self._lifetimes.lose(flush.lost)
        if flush.gives or flush.takes:
            self._on_handed(flush, rows[1])
        self._table.forget_now(self._ranges.committed)
        self._ranges.flushed(mark)
        reached = [then for last, then in self._barriers if last <= mark.last]
        self._barriers = [(last, then) for last, then in self._barriers if last > mark.last]
        for then in reached:
            then()

    def _lose(self, keys: int, data_bytes: int) -> None:
        """The state has so many keys less, or more, than what was committed since has counted."""
        self._table.keys -= keys
        self._table.data_bytes -= data_bytes
        for committed in self._waiting:
            end = committed.end
            committed.end = replace(
                end, keys=end.keys - keys, data_bytes=end.data_bytes - data_bytes
            )

    def trim(self, others_have: int, is_fetched: bool = False) -> Trim | None:
        """What the log may forget: entries behind the mark, the oldest first, once it keeps more than it should.

        Entries that another member lacks (after `others_have`) or that no checkpoint has stay until the log is very
        long. While another replica fetches entries, the log may become longer still.
        """
        last = 0
        knobs, replicas = self._knobs, self.replicas
        bytes_max = max(knobs.log_bytes_max, knobs.log_fetched_bytes_max * is_fetched) // replicas
        spare = min(others_have, self.checkpointed)
        while len(self._kept) > 1 and self.kept_bytes > knobs.log_keep_bytes // replicas:
            seq, size = self._kept[0]
            is_wanted = seq > spare and self.kept_bytes <= bytes_max
            if seq > self.mark.last or is_wanted:
                break
            last = seq
            self._kept.popleft()
            self.kept_bytes -= size
        return Trim(self._group, last) if last else None
