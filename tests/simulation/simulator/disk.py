"""The simulated log on disk.

An append is durable when it completes. A crash keeps all completed appends, and all or nothing of the transaction in
flight. The disk can be full, slow, or hang. It keeps the end marker of nodes/storage/end_marker.py.
"""

from __future__ import annotations

import pickle
from typing import TYPE_CHECKING, Any, NamedTuple

from bus_kv.core.disk import CheckFiles, DeleteOldFiles, DiscardedRead, LogPage, NoteDamage, Trim, Truncation, Watermark
from bus_kv.core.machine import AppendCompleted, AppendStalled
from bus_kv.protocol.amnesia import AmnesiaByGroup, DurableEnd, amnesia_after
from bus_kv.protocol.entry import decode_entry
from bus_kv.protocol.ranges import is_detached
from nodes.groups.handoff import lacks_detached_range
from nodes.storage.end_marker import EndMarker
from tests.simulation.simulator.describe import describe_append
from tests.simulation.simulator.state import State
from tests.simulation.simulator.world import MICROSECOND_NS, MILLISECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.disk import Append, EntryRow, LogRead, ReplicaRow
    from bus_kv.protocol.integrity import Damage
    from tests.simulation.simulator.world import World

FSYNC_NS = (150 * MICROSECOND_NS, 900 * MICROSECOND_NS)


class LogEnd(NamedTuple):
    group: str
    epoch: int
    last: int


class Image(NamedTuple):
    """A copy of a disk."""

    entries: dict[str, list[EntryRow]]
    discarded: dict[str, list[tuple[int, EntryRow]]]
    replicas: dict[str, ReplicaRow]
    map: dict[str, Any] | None
    amnesia: AmnesiaByGroup
    marker: EndMarker
    state: bytes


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
        self._life = self._began_ns = 0
        self.full_until_ns = 0
        self.slow_until_ns = self.fsync_ns = 0
        """Until this time, each fsync takes that long."""
        self.amnesia: AmnesiaByGroup = {}
        self._generation = 0
        self._marker = self._as_marker()
        self.is_older_image = False
        """Whether the disk was replaced by an older image, and has not recorded that yet."""
        self.has_forgotten = False
        """Whether the disk has ever forgotten anything."""
        self.is_harmed = False
        """Whether a fault has damaged the files, or they were merged from such files."""
        self.damage: Damage | None = None
        """The note that survives a restart."""
        self.old_files: list[str] = []
        """The incarnations that repairs have moved aside."""

    def attend(self, effect: CheckFiles | NoteDamage | DeleteOldFiles) -> None:
        if isinstance(effect, CheckFiles):
            self.state.check(effect)
        elif isinstance(effect, NoteDamage):
            self.note_damage(effect.damage)
        elif effect.incarnation in self.old_files:
            self.old_files.remove(effect.incarnation)

    def note_damage(self, damage: Damage) -> None:
        # A source that lacks rows miscounts the ranges that it loses, and then a right copy seems wrong.
        self.is_harmed |= "merged from damaged members" in damage.reason
        if not self.is_harmed:
            raise Violation(f"X4: {self._name} raises a false alarm: {damage.reason}")
        if self.damage is None or self.damage.kind == "unreadable":
            self.damage = damage

    def _as_marker(self) -> EndMarker:
        lasts = {group: (rows[-1].epoch, rows[-1].last) for group, rows in self.entries.items() if rows}
        ends = {group: DurableEnd(row.promised_epoch, lasts.get(group, (0, 0))) for group, row in self.replicas.items()}
        return EndMarker(self.incarnation, self._generation, ends)

    def check_end(self) -> None:
        """Compare the log with its end marker, as `NodeLog` does when it opens."""
        found = self._as_marker()
        if self._marker.is_beyond(found):
            self._store_amnesia(amnesia_after(found.ends, self._marker.ends, self.amnesia))
        self._marker = found

    def _store_amnesia(self, amnesia: AmnesiaByGroup) -> None:
        if not self.has_forgotten:
            raise Violation(f"R16: {self._name} raises a false alarm: {amnesia}")
        self.amnesia, self.is_older_image = amnesia, False

    def image(self) -> Image:
        entries = {group: [*rows] for group, rows in self.entries.items()}
        discarded = {group: [*rows] for group, rows in self.discarded.items()}
        state = pickle.dumps(self.state.groups)
        return Image(entries, discarded, {**self.replicas}, self.map, self.amnesia, self._as_marker(), state)

    def is_marker_beyond(self, image: Image) -> bool:
        return self._marker.is_beyond(image.marker)

    def put_back(self, image: Image, is_whole_disk: bool) -> None:
        """Replace the log by an older one. Without `is_whole_disk` the marker stays, and the state too if it can."""
        self.entries, self.discarded, self.replicas, self.map, self.amnesia, marker, state = image
        self._generation, self.is_older_image, self.has_forgotten = marker.generation, is_whole_disk, True
        if is_whole_disk:
            self._marker = marker
        self.state.put_back(state if is_whole_disk or not self.can_replay(self.state.marks) else None)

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
        self._began_ns = self._world.now_ns
        self._world.after(delay_ns, lambda: self._complete(life))

    def _complete(self, life: int) -> None:
        if life != self._life:
            return
        if (wait_ns := min(self.slow_until_ns, self._began_ns + self.fsync_ns) - self._world.now_ns) > 0:
            self._world.after(min(wait_ns, 50 * MILLISECOND_NS), lambda: self._complete(life))
            return
        if self._world.now_ns < self.full_until_ns:
            self._notify(AppendStalled("no space left"))
            self._world.after(200 * MILLISECOND_NS, lambda: self._complete(life))
            return
        self._persist(self._in_flight)
        self._marker = self._as_marker()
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
            if append.amnesia is not None:
                self._store_amnesia(append.amnesia)
            has_metadata = append.replicas or append.map or append.deleted or append.set_aside
            if has_metadata or append.amnesia is not None or any(isinstance(r, Truncation) for r in append.entries):
                self._generation += 1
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

    def can_replay(self, marks: dict[str, Watermark]) -> bool:
        """Return whether the log can be replayed from these watermarks."""
        if not all(map(is_detached, marks.keys() - self.replicas.keys())):
            return False
        for row in self.replicas.values():
            mark, entries = marks.get(row.group, Watermark()), self.entries.get(row.group, [])
            last = mark.last
            if last < row.base_seq or (last and not row.owns(mark)):
                return False
            end = entries[-1].last if entries else row.base_seq
            after = [entry for entry in entries if entry.last > last]
            start = decode_entry(after[0].body).previous[1] if after else end
            if last != start:
                return False
        return not self.lacks_detached_range(marks)

    def lacks_detached_range(self, marks: dict[str, Watermark]) -> bool:
        """Return whether the log after these watermarks gains a detached range that the watermarks lack."""
        rows = [row for own in self.entries.values() for row in own]
        return lacks_detached_range([r for r in rows if r.last > marks.get(r.group, Watermark()).last], marks)

    def crash(self) -> None:
        """Keep or drop the transaction in flight, and drop all queued work."""
        self._life += 1
        if self._world.now_ns >= self.full_until_ns and self._random.random() < 0.5:
            self._persist(self._in_flight)
        self._in_flight, self._waiting, self._reads = [], [], []
        self.state.crash()
