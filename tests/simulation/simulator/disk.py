"""The simulated log on disk.

An append is durable when it completes. A crash keeps all completed appends, and all or nothing of the transaction in
flight.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from bus_kv.core.disk import DiscardedRead, LogPage, Mark, Trim, Truncation
from bus_kv.core.machine import AppendCompleted, AppendStalled
from bus_kv.protocol.entry import decode_entry
from bus_kv.protocol.ranges import is_part
from nodes.groups.hand_over import lacks_part
from tests.simulation.simulator.describe import describe_append
from tests.simulation.simulator.state import State
from tests.simulation.simulator.world import MICROSECOND_NS, MILLISECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.disk import Append, EntryRow, LogRead, ReplicaRow
    from tests.simulation.simulator.world import World

FSYNC_NS = (150 * MICROSECOND_NS, 900 * MICROSECOND_NS)


class LogEnd(NamedTuple):
    group: str
    epoch: int
    last: int


class Disk:
    def __init__(self, world: World, name: str) -> None:
        self._world, self._name = world, name
        self._random = world.random(f"disk/{name}")
        self.entries: dict[str, list[EntryRow]] = {}
        self.ever: dict[LogEnd, EntryRow] = {}
        """Every entry that was ever durable here, including trimmed and truncated ones."""
        self.discarded: dict[str, list[tuple[int, EntryRow]]] = {}
        """Group -> (number, entry) of the truncated entries that are not reported yet."""
        self._discarded_count = 0
        self.ends: dict[int, int] = {}
        """Last seq that was ever durable here, by epoch."""
        self.state = State(world, name, self)
        self.replicas: dict[str, ReplicaRow] = {}
        self.incarnation = f"i{self._random.getrandbits(32):08x}"
        self.run = 0
        """Local time in ms at which a process last started on this disk."""
        self.map: dict[str, Any] | None = None
        self._reads: list[LogRead | DiscardedRead] = []
        self._in_flight: list[Append] = []
        self._waiting: list[Append] = []
        self._notify: Callable[[Any], None] = lambda _: None
        self._life = 0
        self.full_until_ns = 0

    def open(self, notify: Callable[[Any], None]) -> None:
        self._notify = notify
        self.state.open(notify)
        self._life += 1

    def append(self, append: Append) -> None:
        self._waiting.append(append)
        if not self._in_flight:
            self._begin()

    def _begin(self) -> None:
        self._in_flight, self._waiting = self._waiting, []
        life = self._life
        delay_ns = self._random.randint(*FSYNC_NS)
        if self._random.random() < 0.01:
            delay_ns += self._random.randint(0, 50 * MILLISECOND_NS)
        self._world.after(delay_ns, lambda: self._complete(life))

    def _complete(self, life: int) -> None:
        if life != self._life:
            return
        if self._world.now_ns < self.full_until_ns:
            self._notify(AppendStalled("no space left"))
            self._world.after(200 * MILLISECOND_NS, lambda: self._complete(life))
            return
        self._persist(self._in_flight)
        ticket = self._in_flight[-1].ticket
        self._in_flight = []
        self._notify(AppendCompleted(ticket))
        self._answer_reads()
        if self._waiting:
            self._begin()

    def _persist(self, appends: list[Append]) -> None:
        for append in appends:
            if self._world.on_trace is not None:
                for line in describe_append(append):
                    self._world.on_trace(self._name, line)
            for row in append.entries:
                rows = self.entries.setdefault(row.group, [])
                if isinstance(row, Truncation):
                    self._set_aside(row)
                    self.entries[row.group] = [entry for entry in rows if entry.last <= row.last]
                elif rows and rows[-1].last >= row.last:
                    raise Violation(f"entry {row.last} is appended after {rows[-1].last}")
                else:
                    rows.append(row)
                    self.ever[LogEnd(row.group, row.epoch, row.last)] = row
                    self.ends[row.epoch] = row.last
            for replica in append.replicas:
                self.replicas[replica.group] = replica
            for group in append.set_aside:
                self._set_aside(Truncation(group, 0))
                self.entries.pop(group, None)
                self.replicas.pop(group, None)
            self._forget(append.deleted)
            if append.map is not None:
                shards = (self.map or {}).get("shards", {}) | append.map["shards"]
                known = {id: record for id, record in shards.items() if record is not None}
                self.map = {**append.map, "shards": known}

    def _forget(self, deleted: list[str]) -> None:
        for group in deleted:
            for kept in (self.entries, self.discarded, self.replicas):
                kept.pop(group, None)

    def _set_aside(self, cut: Truncation) -> None:
        for row in self.entries.get(cut.group, ()):
            if cut.keep and row.last > cut.last:
                self._discarded_count += 1
                self.discarded.setdefault(cut.group, []).append((self._discarded_count, row))

    def do(self, effect: LogRead | DiscardedRead | Trim) -> None:
        """Trim the log, or queue a read until the append in flight is durable."""
        if isinstance(effect, Trim):
            return self._trim(effect)
        self._reads.append(effect)
        if not self._in_flight:
            self._world.after(50 * MICROSECOND_NS, self._answer_reads)
        return None

    def _answer_reads(self) -> None:
        reads, self._reads = self._reads, []
        for read in reads:
            if isinstance(read, DiscardedRead):
                left = [item for item in self.discarded.get(read.group, []) if item[0] > read.reported]
                self.discarded[read.group] = left
                self._notify(read.answer(left[:3]))
                continue
            epoch, seq = read.after
            log = self.entries.get(read.group, [])
            have = [(row.epoch, row.last) for row in log if row.last <= seq and row.epoch <= epoch]
            rows = [row for row in log if not have or row.last > seq][:5]
            self._notify(read.answer(LogPage(have[-1] if have else None, rows)))

    def _trim(self, trim: Trim) -> None:
        mark = self.state.group(trim.group).mark
        if trim.last > mark.last:
            raise Violation(f"the log is trimmed up to {trim.last}, the state has it up to {mark}")
        entries = self.entries.get(trim.group, [])
        self.entries[trim.group] = [entry for entry in entries if entry.last > trim.last]

    def can_replay(self, marks: dict[str, Mark]) -> bool:
        """Return whether the log can be replayed from these marks."""
        if not all(map(is_part, marks.keys() - self.replicas.keys())):
            return False
        for row in self.replicas.values():
            mark, entries = marks.get(row.group, Mark()), self.entries.get(row.group, [])
            last = mark.last
            if last < row.base_seq or (last and not row.owns(mark)):
                return False
            end = entries[-1].last if entries else row.base_seq
            after = [entry for entry in entries if entry.last > last]
            start = decode_entry(after[0].body).previous[1] if after else end
            if last != start:
                return False
        return not self.lacks_part(marks)

    def lacks_part(self, marks: dict[str, Mark]) -> bool:
        """Return whether the log after these marks gains a part that the marks lack."""
        rows = [row for own in self.entries.values() for row in own]
        return lacks_part([r for r in rows if r.last > marks.get(r.group, Mark()).last], marks)

    def crash(self) -> None:
        """Keep or drop the transaction in flight, and drop all queued work."""
        self._life += 1
        if self._world.now_ns >= self.full_until_ns and self._random.random() < 0.5:
            self._persist(self._in_flight)
        self._in_flight, self._waiting, self._reads = [], [], []
        self.state.crash()
