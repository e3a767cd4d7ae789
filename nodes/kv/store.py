"""The key-value store of one group: what committed records make of the data, and what requests make of it.

Theory of operation. A batch of gets is answered from committed data. Any other is judged once, at the end of the log:
committed data under what was written here and is not committed yet. It becomes a record of the journal, which is the
store's whole knowledge of replication: `apply` tells when a record is committed, here or on any other copy. What memory
lacks is fetched from disk first, and the batch is judged when it comes back, as if it had arrived then.
"""

from __future__ import annotations

from collections import deque
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import repeat
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from bus_kv.core.machine import Ended, Flush, Mark
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, MalformedRequest, Overloaded, ShardUnavailable
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, BatchReply, split_batch
from bus_kv.protocol.entry import RANGES, WRITE, Record
from bus_kv.protocol.logged import LoggedBatch, seqs_taken, write_record
from bus_kv.protocol.ranges import NO_KEYSPACE
from bus_kv.protocol.sizes import DECISION_BYTES
from nodes.kv.asked import Asked
from nodes.kv.cache import UNKNOWN, Table
from nodes.kv.dedup import DedupWindow, DiskRuns, run_of
from nodes.kv.filter_builder import FilterBuilder
from nodes.kv.flush import Flusher
from nodes.kv.inheritance import ended_in, with_epochs_of
from nodes.kv.lifetimes import NEVER_MS, Lifetimes, has_ended
from nodes.kv.locks import Locks
from nodes.kv.lookup import Loader
from nodes.kv.ownership import Ownership
from nodes.kv.records import RECORDS, Committed, part_gained_by
from nodes.kv.repeats import outside
from nodes.kv.write import (
    Decision,
    Judge,
    data_bytes_added,
    logged_writes,
    plain_writes,
    with_made,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from bus_kv.knobs import Knobs
    from bus_kv.protocol.entry import Entry
    from bus_kv.protocol.messages import RangesChange
    from bus_kv.protocol.shapes import TraceContext
    from bus_kv.protocol.sizes import Sizes
    from nodes.kv.cache import Writes
    from nodes.kv.lookup import Known, Loaded
    from nodes.kv.request import Request

    Then: TypeAlias = Callable[[BatchReply, bool], None]
    """Called with the reply, and whether the journal has grown for it."""


FORGET_PAUSE_NS = 3_000_000
"""Between two steps in which memory forgets lost keys."""


class Journal(Protocol):
    """The log, as far as the store writes to it."""

    @property
    def epoch(self) -> int: ...

    @property
    def last(self) -> tuple[int, int]:
        """(epoch, seq) of its end."""

    @property
    def clock_ms(self) -> int:
        """Log time now."""

    @property
    def uncommitted_ns(self) -> int:
        """A time at which the entry that is applied just now was not committed."""

    def ns_at(self, time_ms: int) -> int:
        """When the machine's time is, by which log time has come so far."""

    def append(self, record: Record, size: int) -> int:
        """Put a record of `size` bytes at its end; the first seq that it takes."""


@dataclass(frozen=True, slots=True)
class Recovered:
    """What the disk has of a group when its store is made: see `Mark`."""

    mark: Mark = field(default_factory=Mark)
    clients: Sequence[tuple[str, int]] = ()
    """Clients whose requests are there, with their newest number."""
    parts: dict[str, Mark] = field(default_factory=dict)
    """`Context.parts`, which all stores of a node share."""


@dataclass(slots=True)
class _Written:
    """What the batches of one turn write."""

    first: int
    last: int = 0
    writes: Writes = field(default_factory=dict)


class Store:
    journal: Journal
    """Set before the first request."""

    def __init__(
        self, group: str, recovered: Recovered, knobs: Knobs, sizes: Sizes,
        ask: Callable[[Any, Any], None], clock: Callable[[], int], phase: float = 0.0,
        trace: Callable[[str, TraceContext], None] = lambda _name, _context: None,
    ) -> None:  # fmt: skip
        """`ask` puts a question to the disk; `phase`: see `Flusher`; `trace`: see `Environment`."""
        mark = recovered.mark
        self.group, self.knobs, self.sizes = group, knobs, sizes
        self.ask, self._clock, self._trace = ask, clock, trace
        self.table = Table(mark, knobs.cache_bytes)
        self.lifetimes = Lifetimes(knobs.lifetimes_ahead)
        self.ranges = Ownership(mark)
        self.flusher = Flusher(
            group,
            mark,
            self.table,
            self.lifetimes,
            self.ranges,
            knobs,
            self._flush,
            phase,
            self._on_handed,
        )
        self._parts, self.inherited = recovered.parts, mark.inherited
        self._forget_ns = 0
        self.loader = Loader(group, self.table, ask, sizes.entry)
        self.asked = Asked()
        self.operations = 0
        """Operations answered since the start of the process."""
        self.rollbacks = 0
        """How often the own epoch has ended."""
        self.cache_misses = 0
        """Keys that had to be read from disk."""
        self._filter_builder = FilterBuilder(group, self.table, ask)
        self._dedup = DedupWindow(knobs, recovered.clients, mark.time_ms)
        self._time_ms, self._created, self._set_back = mark.time_ms, mark.created, mark.set_back
        self.locks = Locks(mark.held)
        """Keys that transactions hold."""
        self.applied = self._remembered = mark.last
        """Up to where the log is applied, and up to where its requests are in the dedup window."""
        self._deleted = mark.epoch, mark.last
        """No key has been deleted since this position."""
        self._written: deque[_Written] = deque()
        """What was decided here and is not committed."""
        self._is_written_now = False
        self._parked: dict[int, Request] = {}
        """Requests that wait for the disk."""
        self._parked_bytes = self._parks = 0
        self._loaded: Loaded = {}
        """Records from disk for the request that is resumed just now."""

    # ---- a batch ----

    def execute(self, request: Request, then: Then, disk: DiskRuns | None = None) -> None:
        """Answer a checked batch; a failure goes to `request.respond`."""
        refusal = None
        if self.locks or request.batch.kinds[0] == b.LOCK:
            refusal, request = self.locks.admit(request, partial(self._dedup.seen, disk=disk))
        if refusal is not None or not self._serves(request):  # with the keys that it settles
            return request.respond(refusal or outside(self.group))
        batch, again = request.batch, partial(self._resume, request, then)
        if request.is_read and len(self._parked) > self.knobs.calls_max:
            return request.respond(Overloaded(f"group {self.group} has too many reads under way"))
        disk = disk if disk is not None and disk.flushes == self.table.flushes else None
        if not request.is_read and disk is None and self._dedup.needs_disk(batch):
            return self._park(request, partial(self.loader.requests_of, batch), again)
        records, is_known = (
            self._committed(batch.keys) if request.is_read else self._latest(batch.keys)
        )
        if not is_known:
            cold = {k for k, r in zip(batch.keys, records, strict=True) if r is UNKNOWN}
            self.cache_misses += len(cold)
            # What was loaded before may have left memory again: all of it at once then.
            fetch = partial(self.loader.want_for, batch, cold | self._loaded.keys())
            return self._park(request, fetch, partial(again, disk=disk))
        self.operations += len(batch)
        self.asked.note(batch.keys)
        if request.is_read:
            return then(self._read(batch, records), False)
        decision = self._decide(batch, self._expire_before(batch.keys, records), disk)
        is_new = decision.outcomes.count(b.REPEATED) < len(batch)
        if is_new:
            self.write(batch, request.raw, decision, request.trace)
        if request.told_count is not None:
            decision.reply.cut(request.told_count)
        return then(decision.reply, is_new)

    def write(self, batch: Batch, raw: bytes, decision: Decision, trace: str = "") -> None:
        """Put a decided batch at the end of the log."""
        journal = self.journal
        logged = LoggedBatch(
            batch, decision.outcomes, b.digests(batch), journal.epoch, journal.last[1] + 1,
            journal.clock_ms, decision.data_bytes, trace,
        )  # fmt: skip
        if decision.made is not None:
            logged = with_made(logged, decision.made)
            batch, raw = logged.batch, logged.batch.encode()
        size = len(raw) + DECISION_BYTES * len(batch) + len(trace)
        first = journal.append(write_record(logged, raw), size)
        if trace:
            self._trace("log commit", trace)
        assert first == logged.first, "what is decided next stands next in the log"
        if not self._is_written_now:
            self._written.append(_Written(first))
            self._is_written_now = True
        self._remember(logged)
        if batch.ttls_ms:
            self.lifetimes.add(decision.writes)
        written = self._written[-1]
        written.last = self._remembered
        written.writes = written.writes | decision.writes if written.writes else decision.writes

    def overload(self) -> BusKVError | None:
        """Why no more can be written just now."""
        if len(self._parked) > self.knobs.calls_max:
            return Overloaded(f"group {self.group} has too many writes under way; send it again")
        if self.flusher.is_full:
            return Overloaded(f"the disk of group {self.group} lags behind; send it again")
        return None

    # ---- from disk ----

    def _park(
        self, request: Request, fetch: Callable[[Any, Callable[[], bool]], None],
        again: Callable[[int, Any], None],
    ) -> None:  # fmt: skip
        """Let a request wait for the disk; it is judged when it comes back, as if it had arrived then."""
        size = len(request.raw)
        if self._parked and self._parked_bytes + size > self.knobs.parked_bytes_max:
            full = Overloaded(f"too many bytes wait for the disk of group {self.group}")
            return request.respond(full)
        self._parks += 1
        self._parked[self._parks] = request
        self._parked_bytes += size
        park = self._parks
        return fetch(partial(again, park), lambda: park in self._parked)

    def _unpark(self, park: int) -> Request | None:
        """None when it was answered at its deadline."""
        request = self._parked.pop(park, None)
        self._parked_bytes -= len(request.raw) if request is not None else 0
        return request

    def _resume(
        self, request: Request, then: Then, park: int, fetched: Loaded | DiskRuns | str,
        disk: DiskRuns | None = None,
    ) -> None:  # fmt: skip
        if self._unpark(park) is None:
            return None
        if isinstance(fetched, str):
            return request.respond(self.unavailable(fetched))
        if isinstance(fetched, DiskRuns):
            return self.execute(request, then, fetched)
        with self.having(fetched):
            self.execute(request, then, disk)
        return None

    @contextmanager
    def having(self, loaded: Loaded) -> Iterator[None]:
        """Judge with these records from disk at hand."""
        self._loaded = loaded
        yield
        self._loaded = {}

    def unavailable(self, reason: str) -> BusKVError:
        return ShardUnavailable(f"group {self.group}: {reason}; send it again")

    def _fail_parked(self, parks: list[int], reason: str) -> None:
        for park in parks:
            request = self._unpark(park)
            assert request is not None
            request.respond(self.unavailable(reason))

    def _committed(self, keys: Sequence[bytes]) -> tuple[list[Any], bool]:
        """Committed records, UNKNOWN where the disk has to be asked, and whether there is no such. What is in the cache
        is the hot path."""
        try:
            return [*map(self.table.young.__getitem__, keys)], True
        except KeyError:
            records = [*map(self.table.get, keys)]
        if self._loaded:
            loaded = map(self._loaded.get, keys, repeat(UNKNOWN))
            records = [m if r is UNKNOWN else r for r, m in zip(records, loaded, strict=True)]
        return records, UNKNOWN not in records

    def _latest(self, keys: Sequence[bytes]) -> tuple[list[Any], bool]:
        """`latest` of each key, and whether none is UNKNOWN."""
        records, is_known = self._committed(keys)
        written = [w.writes for w in self._written if not w.writes.keys().isdisjoint(keys)]
        for writes in written:  # the newest last
            records = [*map(writes.get, keys, records)]
        return records, is_known or UNKNOWN not in records

    def latest(self, keys: Sequence[bytes]) -> list[Any]:
        """The records of keys at the end of the log, None for one that is absent, UNKNOWN when the disk has it."""
        return self._latest(keys)[0]

    def unflushed(self) -> list[Writes]:
        """All writes that are not on disk."""
        return [self.table.frozen, self.table.dirty, *[written.writes for written in self._written]]

    # ---- lifetimes ----

    def has_ended(self, key: bytes, record: Known) -> bool:
        """Whether a committed record is absent, because log time has reached its end. The key that a transaction holds
        stays as it is until that is settled."""
        is_over = has_ended(key, record, self._time_ms, self._set_back)
        return is_over and not self.locks.committed.holds_key(key)

    def _read(self, batch: Batch, records: list[Known | None]) -> BatchReply:
        """Answer gets, of values or of versions, from committed records. Those without lifetimes cost nothing here."""
        is_version, deleted = batch.kinds[0] == b.GET_VERSION, self._deleted
        if not is_version:
            reply = self.locks.read(batch, records, self.sizes.entry, deleted)
            ends_ms = reply.expires_at.values()
            if not ends_ms or (min(ends_ms) > self._time_ms and not self._set_back):
                return reply
        present = [
            None if record is None or self.has_ended(key, record) else record
            for key, record in zip(batch.keys, records, strict=True)
        ]
        if is_version:  # what has ended counts as deleted, and its EXPIRE may still be to come
            gone = [r for r, left in zip(records, present, strict=True) if left is None and r]
            deleted = max([deleted, *[(r[1], r[2]) for r in gone]])
        return self.locks.read(batch, present, self.sizes.entry, deleted)

    def _expire_before(
        self, keys: Sequence[bytes], records: list[Known | None]
    ) -> list[Known | None]:
        """What a batch finds at the end of the log, by the clock. What has ended is absent, and gets its EXPIRE now, if
        that is still to be logged: it stands in front of the next write of the key."""
        first_ms = self.lifetimes.first_ms
        if first_ms == NEVER_MS and not self._set_back:
            return records
        time_ms, held = self.journal.clock_ms, self.locks.end
        if time_ms < first_ms and not self._set_back:
            return records
        ended = {
            key: record for key, record in zip(keys, records, strict=True)
            if record is not None and has_ended(key, record, time_ms, self._set_back)
            and not held.holds_key(key)
        }  # fmt: skip
        if not ended:
            return records
        self.expire(ended)
        return [None if key in ended else r for key, r in zip(keys, records, strict=True)]

    def expire(self, ended: dict[bytes, Known]) -> None:
        """Log that these records have ended, the newest of their keys."""
        versions = [(record[1], record[2]) for record in ended.values()]
        kinds = bytes([b.EXPIRE]) * len(ended)
        whole = Batch(kinds, [*ended], conditions=dict(enumerate(versions)))
        for batch in split_batch(whole, self.sizes.batch):
            outcomes = bytes([b.DELETED]) * len(batch)
            added = data_bytes_added({}, {key: ended[key] for key in batch.keys})
            reply = BatchReply(outcomes, 0, 0)
            decision = Decision(dict.fromkeys(batch.keys), outcomes, added, reply)
            self.write(batch, batch.encode(), decision)

    # ---- the decision ----

    def _decide(self, batch: Batch, records: list[Known | None], disk: DiskRuns | None) -> Decision:
        """Outcomes of a batch at the end of the log, where its keys have these records.

        The plain case, new puts without conditions, is the hot path.
        """
        journal = self.journal
        seen = self._dedup.seen(batch, disk)
        before = dict(zip(batch.keys, records, strict=True))
        epoch, first = journal.epoch, journal.last[1] + 1
        is_plain = batch.kinds.count(b.PUT) == len(batch) and not batch.ttls_ms
        if seen or self.locks or batch.conditions or not is_plain:
            place = (epoch, first, journal.clock_ms)
            judge = Judge(batch, before, place, seen, self.sizes)
            if self.locks or batch.kinds[0] == b.LOCK:
                self.locks.prepare(judge, batch)
            return judge.decide()
        marks = bytes([b.REPLACED]) * len(records)
        if not all(records):
            marks = bytes([b.CREATED if record is None else b.REPLACED for record in records])
        outcomes = marks if len(before) == len(records) else _with_repeats(batch.keys, marks)
        writes = plain_writes(batch, epoch, first)
        added = data_bytes_added(writes, before)
        return Decision(writes, outcomes, added, BatchReply(outcomes, epoch, first))

    def _remember(self, logged: LoggedBatch) -> None:
        """Know these requests when they come again (R6), and what they hold."""
        if b.LOCK in logged.batch.kinds:
            self.locks.end.follow(logged)
        self._remembered = logged.first + seqs_taken(logged.outcomes) - 1
        if logged.batch.client:
            self._dedup.add(logged.batch.client, run_of(logged))

    # ---- the log's state machine ----

    def read(self, record: Record, epoch: int, first: int, time_ms: int) -> Any:
        """What a record of another node says, which is put at the end of the log. Raises MalformedRequest."""
        if record.kind not in RECORDS:
            raise MalformedRequest(f"there is no record of kind {record.kind}")
        decided = RECORDS[record.kind].read(record, epoch, first, time_ms)
        if record.kind == WRITE and decided.trace:
            self._trace("replicate", decided.trace)
        return decided

    def is_ready_for(self, entry: Entry) -> bool:
        """A gain enters the log only where its part is (H5). Raises MalformedRequest."""
        name = part_gained_by(entry)
        return not name or name in self._parts

    def apply(self, entry: Entry, lineage: Sequence[tuple[int, int]]) -> None:
        """Make a committed entry visible, and have it brought to disk."""
        self._follow_time(entry)
        first, committed = entry.first, Committed()
        for record in entry.records:
            kind = RECORDS[record.kind]
            if record.decided is None:
                record.decided = kind.read(record, entry.epoch, first, entry.time_ms)
            kind.commit(committed, record)
            first += record.seqs
            committed.size += len(record.body)
        self._apply(committed.batches, entry)
        while self._written and self._written[0].last <= entry.last:
            self._written.popleft()
        self._is_written_now = self._is_written_now and bool(self._written)
        self.applied = entry.last
        self._remembered = max(self._remembered, entry.last)
        if committed.opening is not None and len(lineage) == 1:
            self._created = committed.opening.created
        if committed.change is not None:
            self._commit_change(committed, committed.change, entry)
        table, ranges = self.table, self.ranges
        committed.end = Mark(
            entry.epoch, entry.last, entry.time_ms, table.keys, table.data_bytes, tuple(lineage),
            ranges.committed, ranges.committed_version, self._created, self.locks.encoded,
            self._set_back, ranges.handed, self.inherited,
        )  # fmt: skip
        self.flusher.add(committed, self._clock())

    def _follow_time(self, entry: Entry) -> None:
        """What has ended stays ended, also if the entry sets log time back."""
        before_ms, self._time_ms = self._time_ms, entry.time_ms
        if entry.time_ms < before_ms:
            self._set_back = (*self._set_back, Ended(entry.epoch, before_ms, self.ranges.committed))
        elif self._set_back:
            self._set_back = tuple([p for p in self._set_back if p.time_ms > entry.time_ms])

    def _apply(self, batches: list[LoggedBatch], entry: Entry) -> None:
        """The batches of one entry, all at once."""
        writes = self._writes_of(batches, entry)
        keys = data_bytes = 0
        for logged in batches:
            if logged.first > self._remembered:
                self._remember(logged)
            if b.LOCK in logged.batch.kinds:
                self.locks.commit(logged, self.journal.uncommitted_ns)
            deleted = logged.outcomes.count(b.DELETED)
            if deleted:
                self._deleted = entry.epoch, entry.last
            keys += logged.outcomes.count(b.CREATED) - deleted
            data_bytes += logged.data_bytes
        if self.ranges.is_changing:  # a key that was gained again does not replace its lost record
            self.table.evict(writes)
        self.table.apply(writes, batches, keys, data_bytes)

    def _writes_of(self, batches: list[LoggedBatch], entry: Entry) -> Writes:
        """The newest record of every key; what was decided here is known already."""
        written = self._written[0] if self._written else None
        if written and (written.first, written.last) == (entry.first, entry.last):
            return written.writes
        writes: Writes = {}
        for logged in batches:
            writes.update(logged_writes(logged))
        return writes

    def rollback(self, reason: str) -> None:
        """What was decided here and is not committed has not happened, until it is; requests that wait end so."""
        self.ranges.rollback()
        self.rollbacks += 1
        self.lifetimes.forget()
        self._dedup.forget_after(self.applied)
        self.locks.rollback()
        self._remembered = self.applied
        self._written.clear()
        self._is_written_now = False
        self._fail_parked([*self._parked], reason)
        self.loader.fail(reason)

    # ---- the group's ranges ----

    def _serves(self, request: Request) -> bool:
        """Whether the log has all keys of a request (R11)."""
        served, batch = self.ranges.served, request.batch
        if request.handed is not None and request.handed < self.ranges.last_number:
            return False
        return served.has_all(batch.keys) or all(
            served.has(key) or key.startswith(NO_KEYSPACE) for key in batch.keys
        )

    def change_ranges(self, change: RangesChange) -> None:
        """Put a loss and a gain at the end of the log. Nothing behind it writes a lost key, nor settles a hold of
        one."""
        assert change.version >= self.ranges.version, "H2: an older order is refused"
        record = Record(RANGES, [*change], decided=change)
        self.journal.append(record, 2 * sum(map(len, (*change.lose, *change.gain))))
        self._is_written_now = False
        self.ranges.append(change)
        self.locks.lose_at_end(change.lose)

    def _commit_change(self, committed: Committed, change: RangesChange, entry: Entry) -> None:
        committed.lost = self.ranges.commit(change, entry.last)
        self.table.forget_now(change.gain)
        if committed.takes:
            part = self._parts[change.hand_over.part]
            self._set_back = (*self._set_back, *ended_in(part))
            self.inherited = with_epochs_of(part, self.inherited, entry.last)
            self._deleted = entry.epoch, entry.last
        if committed.lost:
            self.locks.lose(committed.lost)
            self._deleted = entry.epoch, entry.last
            # Their lookups would bring lost records back into the cache.
            lost = [park for park, r in self._parked.items() if not self._serves(r)]
            for request in filter(None, map(self._unpark, lost)):
                request.respond(outside(self.group))

    def _flush(self, flush: Flush, then: Callable[[list[Any], str | None], None]) -> None:
        if flush.takes:  # from here on no snapshot may read the part
            del self._parts[flush.mark.handed.part]
        self.ask(flush, then)

    def _on_handed(self, flush: Flush, told: Any) -> None:
        """The state has made a part, and tells its mark; or it has taken one over, and tells its clients."""
        handed = flush.mark.handed
        if flush.gives:
            self._parts[handed.part] = told
        else:
            self._dedup.add_stored(told, self._time_ms)
            self.table.gain(handed.ranges)
            self.lifetimes.forget()

    # ---- the turn ----

    def share_with(self, replicas: int) -> None:
        """The bounds of memory and disk are the node's. Each of its replicas gets an equal part."""
        self.table.cache_bytes_max = self.knobs.cache_bytes // replicas
        self.flusher.replicas = replicas

    def end_turn(self, is_primary: bool) -> None:
        """Ask the disk for what was missed in this turn, flush what is due."""
        now_ns = self._clock()
        self._is_written_now = False
        self.loader.take_wanted()
        ranges = self.ranges
        is_gaining = ranges.is_changing and ranges.stale & ranges.committed
        if is_primary and is_gaining and not self.flusher.is_awaited:
            self.flusher.hurry()  # keys wait for a part; backups have time
        self.flusher.end_turn(now_ns)
        if is_primary:
            self._filter_builder.build_if_needed(now_ns)
        self._dedup.leave_to_disk(self.flusher.mark.last)
        self._dedup.forget_idle(self._time_ms)

    @property
    def is_waiting(self) -> bool:
        return bool(self._parked)

    def next_deadline_ns(self) -> int:
        parked_ns = min([r.deadline_ns for r in self._parked.values()], default=NEVER_NS)
        forget_ns = self._forget_ns if self.table.lost else NEVER_NS
        return min(parked_ns, self.flusher.next_ns(), forget_ns)

    def on_deadline(self, now_ns: int) -> None:
        late = [park for park, request in self._parked.items() if request.deadline_ns <= now_ns]
        self._fail_parked(late, "its disk does not answer")
        if self.table.lost and self._forget_ns <= now_ns:
            self.table.forget_some()
            self._forget_ns = now_ns + FORGET_PAUSE_NS


def _with_repeats(keys: list[bytes], outcomes: bytes) -> bytes:
    """A key that stands twice in a batch is there the second time."""
    marks = bytearray(outcomes)
    first_at: dict[bytes, int] = {}
    for i, key in enumerate(keys):
        if first_at.setdefault(key, i) != i:
            marks[i] = b.REPLACED
    return bytes(marks)
