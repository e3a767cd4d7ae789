"""The simulated state on disk: a flush is there whole or not at all; a query sees some moment before its answer."""

from __future__ import annotations

import pickle
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import (
    Answered,
    Checkpointed,
    ClientsOf,
    Drop,
    Expiring,
    Flush,
    FlushStalled,
    KeysAfter,
    Load,
    Lookup,
    Mark,
    MiddleKey,
    RangeCount,
    RangeRead,
    RangeSizes,
    RequestsOf,
    SaveRecords,
    SnapshotRead,
    Unread,
)  # fmt: skip
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import decode_batch
from bus_kv.protocol.ranges import ALL_TOKENS, HASH_BYTES, PREFIX_BYTES, Ranges, keyspace_in
from bus_kv.protocol.transactions import read_held
from nodes.kv.dedup import Run, run_of
from nodes.kv.lifetimes import has_ended
from tests.simulator.world import MICROSECOND_NS, MILLISECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Query
    from nodes.kv.cache import Record
    from tests.simulator.disk import Disk
    from tests.simulator.world import World

FLUSH_NS = (300 * MICROSECOND_NS, 40 * MILLISECOND_NS)
QUERY_NS = (50 * MICROSECOND_NS, 6 * MILLISECOND_NS)
SLICE_NS = (MILLISECOND_NS, 300 * MILLISECOND_NS)
"""Between two slices of dead rows."""


class Group:
    """What the state holds of one group."""

    def __init__(self) -> None:
        self.mark = Mark()
        self.rows: dict[bytes, tuple[int, Record]] = {}
        """Key -> (position in the table, record). Dead rows are among them."""
        self.positions = 0
        self.oplog: list[tuple[Any, ...]] = []
        """(epoch, seq, kind, key, value, client, number, index, time_ms) of every applied operation, in order."""
        self.rolled_back: dict[tuple[int, int], bytes] = {}
        """(epoch, seq) -> key of every operation that the log says was rolled back."""
        self.requests: list[tuple[str, Run]] = []
        self.clients: dict[str, int] = {}

    @property
    def alive(self) -> dict[bytes, tuple[int, Record]]:
        """The rows that are not dead."""
        dead = self.mark.dead
        return {k: row for k, row in self.rows.items() if not dead.has(k)} if dead else self.rows

    def apply(self, flush: Flush) -> None:
        had = flush.mark.ranges | flush.lost
        if not had.has_all([*flush.records]):
            raise Violation(f"R11: group {flush.group} has written a key that it does not have")
        if regained := self.mark.dead & had:
            self.delete_dead(regained, len(self.rows))
        self._write(flush)
        self.mark = mark = replace(flush.mark, dead=self.mark.dead | flush.lost)
        if flush.recount:
            keys, size = self._sizes(ALL_TOKENS - mark.dead)
            self.mark = replace(mark, keys=keys, data_bytes=size)
        elif flush.lost:
            keys, size = self._sizes(flush.lost)
            self.mark = replace(mark, keys=mark.keys - keys, data_bytes=mark.data_bytes - size)

    def delete_dead(self, ranges: Ranges, rows_max: int) -> None:
        """With the last records of these ranges their history goes, and they leave the mark."""
        keys = [*filter(ranges.has, self.rows)]
        for key in keys[:rows_max]:
            del self.rows[key]
        if len(keys) <= rows_max:
            self.oplog = [row for row in self.oplog if not ranges.has(row[3])]
            self.mark = replace(self.mark, dead=self.mark.dead - ranges)

    def _sizes(self, ranges: Ranges) -> tuple[int, int]:
        keys = [*filter(ranges.has, self.rows)]
        return len(keys), sum(len(key) - PREFIX_BYTES + len(self.rows[key][1][0]) for key in keys)

    def _write(self, flush: Flush) -> None:
        for key, record in flush.records.items():
            if record is None:
                self.rows.pop(key, None)
            else:
                self.positions += 1
                position = self.rows[key][0] if key in self.rows else self.positions
                self.rows[key] = (position, record)
        for logged in flush.batches:
            batch, seq = logged.batch, logged.first
            for i, outcome in enumerate(logged.outcomes):
                if outcome in b.APPLIED:
                    value = batch.values[i] if batch.values else None
                    identity = (batch.client, *batch.identity(i)) if batch.client else ("", 0, 0)
                    row = (logged.epoch, seq, batch.kinds[i], batch.keys[i], value, *identity)
                    self.oplog.append((*row, logged.time_ms))
                    seq += 1
            if batch.client:
                self.requests.append((batch.client, run_of(logged)))
                newest = self.clients.get(batch.client, -1)
                self.clients[batch.client] = max(newest, batch.numbers[-1])
        for logged in flush.rolled_back:
            seq = logged.first
            for key, outcome in zip(logged.batch.keys, logged.outcomes, strict=True):
                if outcome in b.APPLIED:
                    self.rolled_back[logged.epoch, seq] = key
                    seq += 1

    def answer(self, query: Query) -> list[Any]:
        """As in the real state, a query that names its tokens finds dead rows too."""
        answers: dict[type, Callable[[Any], list[Any]]] = {
            Lookup: self._lookup, RangeRead: self._range, KeysAfter: self._keys_after,
            Expiring: self._expiring, RequestsOf: self._requests_of, SaveRecords: self._save,
            MiddleKey: self._middle, SnapshotRead: self._chunk, ClientsOf: self._chunk,
            RangeCount: lambda asked: [len(self._asked(asked))],
            RangeSizes: lambda asked: [self._sizes(Ranges(r) - self.mark.dead) for r in asked.ranges],
        }  # fmt: skip
        return answers[type(query)](query)

    def _expiring(self, query: Expiring) -> list[Any]:
        records = [(key, record) for key, (_, record) in self.alive.items() if record[3]]
        ends = [(ends, k, seq, epoch, len(v)) for k, (v, epoch, seq, ends) in records]
        return sorted(e for e in ends if e[:2] > query.after)[: query.limit]

    def _save(self, query: SaveRecords) -> list[str]:
        prefixes = sorted({key[:PREFIX_BYTES] for key in self.alive})
        names = [query.keyspaces.get(prefix, keyspace_in(prefix)[0]) for prefix in prefixes]
        return [f"{query.group}-{name}.parquet" for name in names]

    def _middle(self, query: MiddleKey) -> list[bytes]:
        keys = self._keys(query.start, query.end)
        return [keys[len(keys) // 2]] if len(keys) > 1 else []

    def _requests_of(self, query: RequestsOf) -> list[Any]:
        runs = [
            run for client, run in self.requests
            if client == query.client and run[0][0] <= query.last and run[0][-1] >= query.first
        ]  # fmt: skip
        return [-1, *runs]

    def _keys_after(self, query: KeysAfter) -> list[Any]:
        order = sorted((position, key) for key, (position, _) in self.alive.items())
        page = [item for item in order if item[0] > query.after][: query.count]
        return [(page[-1][0], [key for _, key in page])] if page else []

    def _lookup(self, query: Lookup) -> list[Any]:
        found: list[Any] = []
        for key in query.heads:
            if key in self.rows:
                value, *rest = self.rows[key][1]
                found.append((key, Unread(len(value)), *rest))
        room = query.bytes_max
        for reached, key in enumerate(query.whole):
            if room <= 0:
                return [reached, *found]
            if key in self.rows:
                found.append((key, *self.rows[key][1]))
                room -= len(self.rows[key][1][0])
        return [len(query.whole), *found]

    def _chunk(self, query: SnapshotRead | ClientsOf) -> list[Any]:
        """Two keys a chunk, then the rest; what was written after `last` is left out."""
        if isinstance(query, ClientsOf):
            return [*self.clients.items()]
        after, keys = query.place[3][0] if query.place else b"", sorted(self.alive)
        page = [key for key in keys if key > after][:2]
        if page:
            rows = [(key, self.rows[key]) for key in page if self.rows[key][1][2] <= query.last]
            return ["rows", pickle.dumps(rows), ["kv", 0, 1, [page[-1]]]]
        oplog = [
            row for row in self.oplog if row[1] <= query.last and not self.mark.dead.has(row[3])
        ]
        requests = [(client, run) for client, run in self.requests if run.first <= query.last]
        return ["rest", pickle.dumps((oplog, requests, self.rolled_back)), None]

    def load(self, load: Load) -> None:
        if load.mark is not None:
            self.mark = load.mark
        elif load.table == "rows":
            for key, (_, record) in pickle.loads(load.chunk):
                self.positions += 1
                self.rows[key] = (self.positions, record)
        elif load.table == "rest":
            self.oplog, self.requests, self.rolled_back = pickle.loads(load.chunk)
            for client, run in self.requests:
                self.clients[client] = max(self.clients.get(client, -1), run[0][-1])
        else:
            self.clear()

    def clear(self) -> None:
        self.__init__()  # type: ignore[misc]

    def _keys(self, start: bytes, end: bytes | None) -> list[bytes]:
        return sorted(k for k in self.rows if k >= start and (end is None or k < end))

    def _asked(self, query: RangeRead | RangeCount) -> list[bytes]:
        held = {
            key for hold in read_held(self.mark.held).holds for key in decode_batch(hold.batch).keys
        }
        keys = [
            key for key in self._keys(query.start, query.end)
            if key in held or not has_ended(self.rows[key][1], self.mark.time_ms, self.mark.set_back)
        ]  # fmt: skip
        if query.keys is None:
            return keys
        (start, end), at = query.keys, PREFIX_BYTES + HASH_BYTES
        return [k for k in keys if start <= k[at:] and (end is None or k[at:] < end)]

    def _range(self, query: RangeRead) -> list[Any]:
        keys = self._asked(query)
        if query.reverse:
            keys.reverse()
        page: list[Any] = []
        room = query.bytes_max
        for key in keys[: query.limit]:
            page.append((key, *self.rows[key][1]))
            room -= len(key) + len(self.rows[key][1][0])
            if room <= 0:
                break
        return page


class State:
    def __init__(self, world: World, name: str, disk: Disk) -> None:
        self._world, self._disk = world, disk
        self._random = world.random(f"state/{name}")
        self.groups: dict[str, Group] = {}
        self._notify: Callable[[Any], None] = lambda _: None
        self._flushes: list[Flush | Load | Drop] = []
        self._life = 0
        self._is_deleting = False
        self._checkpoint = pickle.dumps(self.groups)

    def open(self, notify: Callable[[Any], None]) -> None:
        self._notify = notify
        self._life += 1
        self._is_deleting = False
        self._delete_later()

    def group(self, id: str) -> Group:
        return self.groups.setdefault(id, Group())

    def submit(self, effect: Flush | Load | Drop | Query) -> None:
        life = self._life
        if isinstance(effect, Flush | Load | Drop):
            self._flushes.append(effect)
            if len(self._flushes) == 1:
                self._begin_flush()
            return
        look_ns = self._random.randint(*QUERY_NS)
        tell_ns = look_ns + self._random.randint(*QUERY_NS)
        group = self.group(effect.group)  # type: ignore[union-attr]  # no SQL here

        def look() -> None:
            if life == self._life:
                rows = group.answer(effect)
                self._world.after(tell_ns - look_ns, lambda: self._tell(life, effect.ticket, rows))

        self._world.after(look_ns, look)

    def _tell(self, life: int, ticket: int, rows: list[Any]) -> None:
        if life == self._life:
            failure = "unreadable just now" if self._random.random() < 0.002 else None
            self._notify(Answered(ticket, rows, failure))

    def _begin_flush(self) -> None:
        life = self._life
        self._world.after(self._random.randint(*FLUSH_NS), lambda: self._commit(life))

    def _commit(self, life: int) -> None:
        """The transaction is durable; its completion is told a little later, flushes and queries in between see it."""
        if life != self._life:
            return
        if self._world.now_ns < self._disk.full_until_ns:
            self._notify(FlushStalled("no space left"))
            self._world.after(200 * MILLISECOND_NS, lambda: self._commit(life))
            return
        effect = self._flushes[0]
        is_chunk = isinstance(effect, Load) and bool(effect.table)
        failure = "refused" if is_chunk and self._random.random() < 0.02 else None
        if failure is None:
            self._write(effect)
        rows = [self.group(effect.group).mark] if isinstance(effect, Flush) else []
        answer = Answered(effect.ticket, rows, failure)
        self._world.after(self._random.randint(*QUERY_NS), lambda: self._complete(life, answer))

    def _complete(self, life: int, answer: Answered) -> None:
        if life == self._life:
            self._notify(FlushStalled(""))
            self._flushes.pop(0)
            self._notify(answer)
            self._delete_later()
            if self._random.random() < 0.2:
                self._checkpoint = pickle.dumps(self.groups)
                lasts = {id: group.mark.last for id, group in self.groups.items()}
                self._notify(Checkpointed(lasts))
            if self._flushes:
                self._begin_flush()

    def _delete_later(self) -> None:
        if not self._is_deleting and any(group.mark.dead for group in self.groups.values()):
            self._is_deleting, life = True, self._life
            self._world.after(self._random.randint(*SLICE_NS), lambda: self._delete_slice(life))

    def _delete_slice(self, life: int) -> None:
        if life != self._life:
            return
        for group in self.groups.values():
            if group.mark.dead and self._world.now_ns >= self._disk.full_until_ns:
                group.delete_dead(group.mark.dead, self._random.randint(0, len(group.rows)))
        self._is_deleting = False
        self._delete_later()

    def crash(self) -> None:
        """A flush under way is there, or not; what came after the last checkpoint may come from the log again."""
        self._life += 1
        if self._flushes and self._world.now_ns >= self._disk.full_until_ns:
            flush = self._flushes[0]
            is_there = not isinstance(flush, Drop) and (
                flush.mark is not None and self.group(flush.group).mark.last == flush.mark.last
            )
            if not is_there and self._random.random() < 0.5:
                self._write(flush)
        self._flushes = []
        checkpoint: dict[str, Group] = pickle.loads(self._checkpoint)
        marks = {id: group.mark for id, group in checkpoint.items() if group.mark.last}
        if self._random.random() < 0.5 and self._disk.goes_on(marks):
            self.groups = checkpoint
        for id, group in self.groups.items():
            if not group.mark.last or id not in self._disk.replicas:
                group.clear()  # a snapshot that did not come to its end, or of a deleted group

    def _write(self, effect: Flush | Load | Drop) -> None:
        group = self.group(effect.group)
        if isinstance(effect, Flush):
            group.apply(effect)
        elif isinstance(effect, Drop):
            group.clear()
        else:
            group.load(effect)
