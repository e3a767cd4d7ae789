"""A blocking wrapper around a node's state store, and generators of deterministic flushes."""

import logging
import queue
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cache
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import cbor2

from bus_kv.core.disk import (
    HEAD,
    NEVER_MS,
    Answered,
    DiskQuery,
    Failed,
    Feed,
    Flush,
    KeysIn,
    Load,
    Lookup,
    RequestsOf,
    Result,
    ShardBounds,
    SnapshotRead,
    Sql,
    Watermark,
)
from bus_kv.core.machine import Checkpointed, DamageFound, MaintenanceFailed, RowsWanted
from bus_kv.knobs import Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.format import FORMAT
from bus_kv.protocol.integrity import Damage
from bus_kv.protocol.logged import LoggedBatch, purges_in, seqs_taken
from bus_kv.protocol.ranges import ALL_TOKENS, NO_TOKENS, PREFIX_BYTES, Ranges, is_detached
from bus_kv.protocol.sql import Scan
from nodes.storage.state.file import STATE_NAME, _create
from nodes.storage.state.layout import EMPTY_SCOPE
from nodes.storage.state.snapshot import encode_rows, rows_of
from nodes.storage.state.store import CHECKPOINT_WAL_BYTES, StateStore
from nodes.storage.state.values import IS_LARGE, with_large
from nodes.storage.state.views import Scans
from tests.simulation.simulator.state import stored_runs
from tests.support.maps import PREFIX, WHOLE

ANSWER_WITHIN_S = 120.0
CHUNK_BYTES = 8000
INCARNATION = "incarnation"
DEFAULT_KNOBS = Knobs(duckdb_memory_mb=768, oplog_keep_s=1e9, oplog_keep_mb=1 << 30, dedup_window_ms=10**12)
S1 = ShardBounds(WHOLE[0], WHOLE[1], "default", "s1")


def tokens(*keys: bytes) -> list[bytes]:
    """Return the tokens of these keys in the keyspace `default`."""
    return [PREFIX + key for key in keys]


def open_state(
    directory: Path,
    incarnation: str = INCARNATION,
    can_replay: Any = None,
    format: int = FORMAT,
    checkpoint_wal_bytes: int = CHECKPOINT_WAL_BYTES,
    **knobs: Any,
) -> StateStore:
    if incarnation == INCARNATION and not any(directory.glob("*")):
        directory.mkdir(parents=True, exist_ok=True)
        (directory / STATE_NAME).write_bytes(_new_file())
    with patch("nodes.storage.state.store.CHECKPOINT_WAL_BYTES", checkpoint_wal_bytes):
        return StateStore(directory, incarnation, replace(DEFAULT_KNOBS, **knobs), can_replay, format)


@cache
def _new_file() -> bytes:
    """Create a state file once. That takes longer than most tests."""
    with TemporaryDirectory() as directory:
        _create(Path(directory), INCARNATION)
        return Path(directory, STATE_NAME).read_bytes()


def sql_effect(query: str, **settings: Any) -> Sql:
    defaults = Sql(query, "cbor", False, "n1.secret", 1 << 20, 1000, 1 << 22, 100_000, ticket=-1)
    return replace(defaults, **settings)


def result_of(bodies: list[bytes]) -> list[Any]:
    """Return [columns, rows] of a query's pages."""
    pages = [*map(cbor2.loads, bodies)]
    return [pages[0]["columns"], [row for page in pages for row in page["rows"]]]


def scan_of(view: str, columns: Any, conditions: Any, shards: Any, visible: Any = None) -> Scan:
    return Scan(view=view, columns=columns, conditions=conditions, shards=shards, visible=visible)


class State:
    """The running state store of one node."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        self.store = open_state(directory, **settings)
        self.events: queue.Queue[Any] = queue.Queue()
        self.checkpoints: queue.Queue[dict[str, int]] = queue.Queue()
        self.maintenance: queue.Queue[MaintenanceFailed] = queue.Queue()
        self.damages: queue.Queue[Damage] = queue.Queue()
        self.failures: queue.Queue[Any] = queue.Queue()
        self._read: tuple[Scans, Any]
        self._scans: dict[int, Iterator[Any]] = {}
        self.store.start(self._on_event, self.failures.put)

    def _on_event(self, event: Any) -> None:
        if isinstance(event, Checkpointed):
            self.checkpoints.put(event.lasts)
        elif isinstance(event, MaintenanceFailed):
            self.maintenance.put(event)
        elif isinstance(event, DamageFound):
            self.damages.put(event.damage)
        else:
            self.events.put(event)

    def next_event(self) -> Any:
        while isinstance(event := self.events.get(timeout=ANSWER_WITHIN_S), RowsWanted):
            self.feed(event)
        return event

    def wait_checkpointed(self, group: str, last: int) -> None:
        """Wait until a checkpoint covers the group up to this seq. Raises queue.Empty."""
        while self.checkpoints.get(timeout=ANSWER_WITHIN_S).get(group) != last:
            pass

    def do(self, effect: Any) -> Any:
        if isinstance(effect, Flush):
            # The store releases the batches once they are on disk.
            self.store.submit(replace(effect, batches=[*effect.batches]))
        else:
            self.store.submit(effect)
        event = self.next_event()
        assert isinstance(event, Answered), event
        assert event.ticket == effect.ticket
        return event.result

    def ask(self, query: DiskQuery[Result]) -> Result:
        """Run a query that must succeed."""
        result = self.do(query)
        assert not isinstance(result, Failed), result
        return result

    def failure(self, query: DiskQuery[Any]) -> Failed:
        """Run a query that must fail."""
        result = self.do(query)
        assert isinstance(result, Failed), result
        return result

    def records(self, keys: list[bytes], group: str = "g1") -> list[Any]:
        """Return the records of the keys that exist, with their values."""
        times = {key: rest[-2:] for key, *rest in self.ask(Lookup(group, keys, []))}
        return sorted([(*row[:-2], *times[row[0]]) for row in self.ask(Lookup(group, [], keys))])

    def heads(self, ranges: Ranges = ALL_TOKENS, group: str = "g1", count: int = 1000) -> list[Any]:
        """Return (key, value length, epoch, seq, expires_at, write time) of all keys, from pages of `count`."""
        walk, found = 0, list[Any]()
        while ranges:
            walk, end, keys, heads = self.ask(KeysIn(group, ranges, count, walk))
            assert len(keys) <= count
            assert all(ranges[0] <= key < end <= ranges[1] for key in keys)
            for key, (*head, expires_at, written_at, _) in zip(keys, HEAD.iter_unpack(heads), strict=True):
                found.append((key, *head, None if expires_at == NEVER_MS else expires_at, written_at or None))
            ranges -= Ranges([ranges[0], end])
        return found

    def requests(self, client: str, first: int, last: int, group: str = "g1") -> list[Any]:
        """Return the client's floor, followed by its runs that may have these numbers."""
        ((_, floor, _, runs),) = self.ask(RequestsOf(group, [(client, first, last)]))
        return [floor, *runs]

    def cursor(self) -> Any:
        return self.store._file.cursor()

    def fetch(self, statement: str) -> list[Any]:
        with self.cursor() as cursor:
            return cursor.execute(statement).fetchall()

    def sql(self, query: str, *groups: str, shards: Sequence[ShardBounds] = (S1,)) -> list[Any]:
        """Run an SQL query and return the rows that a user would get."""
        with self.reading(groups or ["g1"], shards):
            return result_of(self.ask(sql_effect(query)))[1]

    @contextmanager
    def reading(self, groups: Sequence[str], shards: Sequence[ShardBounds]) -> Iterator[None]:
        """Hold a read transaction for one query. `next_event` feeds the query from it, in place of a node."""
        with self.cursor() as cursor:
            scans = Scans(cursor, groups)
            self._read, self._scans = (scans, dict.fromkeys(scans.ranges, shards)), {}
            yield

    def feed(self, wanted: RowsWanted) -> None:
        """Send a query the next piece of a scan."""
        scans, shards = self._read
        if wanted.scan not in self._scans:
            scan = scan_of(wanted.view, wanted.columns, wanted.conditions, shards)
            self._scans[wanted.scan] = map(encode_rows, scans.read(scan))
        self.store.submit(Feed(wanted.ticket, bytes(next(self._scans[wanted.scan], b""))))

    def pieces(
        self,
        view: str,
        *columns: str,
        conditions: Any = (),
        shards: Sequence[ShardBounds] = (S1,),
        visible: list[str] | None = None,
    ) -> list[list[Any]]:
        """Return the tables in which a view is read."""
        with self.cursor() as cursor:
            scans = Scans(cursor, [id for id in self.store.marks() if not is_detached(id)])
            scan = scan_of(view, columns, conditions, dict.fromkeys(scans.ranges, shards), visible)
            return [rows.to_pylist() for rows in scans.read(scan)]

    def view(self, view: str, *columns: str, **more: Any) -> list[list[Any]]:
        """Return the rows of a view."""
        return [[*row.values()] for piece in self.pieces(view, *columns, **more) for row in piece]

    def contents(self, group: str) -> "Contents":
        """Return everything that the state holds for a group."""
        scope = self.store._file.scopes.get(group, EMPTY_SCOPE)

        def read(table: str, columns: str, order: str) -> list[Any]:
            source = rows_of(scope, table)
            if source is None:
                return []
            with self.cursor() as cursor:
                rows = cursor.sql(f"SELECT {columns} FROM {source} ORDER BY {order}").to_arrow_table()
                parts = with_large(cursor, rows) if table in IS_LARGE else [rows]
                return [(*row.values(),) for part in parts for row in part.to_pylist()]

        rows = read("kv", "key, value, epoch, seq, expires_at, time_ms", "key")
        oplog = "epoch, seq, time_ms, op, key, value, client, number, outcome"
        requests = "client, first, last, outcomes, epoch, first_seq, time_ms"
        assert len(dict.fromkeys(key for key, *_ in rows)) == len(rows)
        return Contents(
            self.store.marks().get(group, Watermark()),
            {key: tuple(record) for key, *record in rows},
            read("oplog", oplog, "epoch, seq"),
            read("requests", requests, "epoch, first_seq, client, first"),
        )


@dataclass(slots=True)
class Contents:
    mark: Watermark = field(default_factory=Watermark)
    kv: dict[bytes, tuple[Any, ...]] = field(default_factory=dict)
    oplog: list[tuple[Any, ...]] = field(default_factory=list)
    requests: list[tuple[Any, ...]] = field(default_factory=list)


def puts(keys: Iterable[bytes], value: bytes = b"v", **fields: Any) -> Batch:
    keys = [*keys]
    return Batch(bytes([b.PUT]) * len(keys), keys, [value] * len(keys), **fields)


class Writer:
    """Builds the flushes of one group and tracks the expected contents of the state."""

    def __init__(self, group: str = "g1", ranges: Ranges = WHOLE) -> None:
        self.group, self.ranges = group, ranges
        self.on_disk = Contents()
        self.epoch = 3
        self.has_times = False
        self._tickets = 0

    def flush(self, *batches: Batch | tuple[Batch, bytes], time_ms: int = 1000, expires_at: int | None = None) -> Flush:
        """Return a flush of these batches. Without outcomes, every operation is applied."""
        kv: dict[bytes, Any] = dict(self.on_disk.kv)
        logged, seq = [], self.on_disk.mark.last
        written: dict[bytes, Any] = {}
        for item in batches:
            batch, outcomes = item if isinstance(item, tuple) else (item, _outcomes(item, kv))
            if expires_at is not None:
                assert expires_at > time_ms, "a negative TTL would mean an absolute time"
                lives = dict.fromkeys(range(len(batch)), expires_at - time_ms)
                batch = replace(batch, ttls_ms=lives)
            position = self.epoch, seq + 1, time_ms
            logged.append(LoggedBatch(batch, outcomes, b.digests(batch), *position, has_times=self.has_times))
            for i, outcome in enumerate(outcomes):
                if outcome in b.APPLIED:
                    seq += 1
                    put, ttl_ms = batch.kinds[i] == b.PUT, batch.ttls_ms.get(i)
                    ends_ms = None if ttl_ms is None else b.expiry_ms(ttl_ms, time_ms)
                    written[batch.keys[i]] = kv[batch.keys[i]] = (
                        (batch.values[i], self.epoch, seq, ends_ms, time_ms if self.has_times else None)
                        if put
                        else None
                    )
                    self._log(batch, i, outcome, seq, time_ms)
            seq = logged[-1].first + seqs_taken(outcomes) - 1
        self.on_disk.kv = {key: record for key, record in kv.items() if record is not None}
        self.on_disk.requests += [row for item in logged for row in _requests(item)]
        data_bytes = sum(len(key[PREFIX_BYTES:]) + len(record[0]) for key, record in self.on_disk.kv.items())
        purged = max([self.on_disk.mark.purged, *[version for item in logged for _, version in purges_in(item)]])
        mark = Watermark(self.epoch, seq, time_ms, len(self.on_disk.kv), data_bytes, ranges=self.ranges, purged=purged)
        self.on_disk.mark = mark
        self._tickets += 1
        return Flush(self.group, written, logged, mark, ticket=self._tickets)

    def change(self, *batches: Batch, lose: Ranges = NO_TOKENS, gain: Ranges = NO_TOKENS, time_ms: int = 1000) -> Flush:
        """Return a flush of these batches, followed by a change of the ranges."""
        flush, on_disk = self.flush(*batches, time_ms=time_ms), self.on_disk
        self.ranges = (self.ranges - lose) | gain
        on_disk.mark = mark = replace(flush.mark, last=flush.mark.last + 1, ranges=self.ranges)
        on_disk.kv = {key: record for key, record in on_disk.kv.items() if not lose.has(key)}
        on_disk.oplog = [row for row in on_disk.oplog if not lose.has(row[4])]
        self.flush(time_ms=time_ms)  # the watermark counts the remaining keys
        return replace(flush, mark=mark, lost=lose)

    def _log(self, batch: Batch, i: int, outcome: int, seq: int, time_ms: int) -> None:
        client = b.shown_client(batch.client_of(i))
        identity = (client, batch.numbers[i]) if client else (None, None)
        value = batch.values[i] if batch.values else None
        self.on_disk.oplog.append((self.epoch, seq, time_ms, batch.kinds[i], batch.keys[i], value, *identity, outcome))


def _outcomes(batch: Batch, kv: dict[bytes, Any]) -> bytes:
    present = {key for key, record in kv.items() if record is not None}
    outcomes = []
    for kind, key in zip(batch.kinds, batch.keys, strict=True):
        if kind == b.PUT:
            outcomes.append(b.REPLACED if key in present else b.CREATED)
            present.add(key)
        else:
            outcomes.append(b.DELETED if key in present else b.PURGED_ABSENT if kind == b.PURGE else b.ABSENT)
            present.discard(key)
    return bytes(outcomes)


def _requests(logged: LoggedBatch) -> list[tuple[Any, ...]]:
    runs = sorted(stored_runs(logged), key=lambda row: (row[1].first, row[0], row[1].numbers[0]))
    return [(c, run.numbers[0], run.numbers[-1], run.outcomes, run.epoch, run.first, run.time_ms) for c, run in runs]


class RandomWriter(Writer):
    """Generates flushes of puts and deletes in every batch form. The seed determines the sequence."""

    def __init__(self, seed: int, value_sizes: Sequence[int] = (3, 300)) -> None:
        super().__init__()
        self.seed, self.flushes, self._value_sizes = seed, 0, value_sizes

    def next_flush(self) -> Flush:
        self.flushes += 1
        return self.flush(*self.next_batches(self.flushes), time_ms=self.flushes)

    def next_batches(self, place: int) -> list[Batch]:
        randomness = random.Random(f"{self.seed}/{place}")
        return [self._batch(randomness, place, at) for at in range(randomness.randint(1, 4))]

    def _batch(self, randomness: random.Random, place: int, at: int) -> Batch:
        count = randomness.randint(1, 60)
        kinds = bytes(randomness.choices([b.PUT, b.DELETE], [4, 1], k=count))
        keys = [PREFIX + b"key-%d" % randomness.randrange(400) for _ in range(count)]
        values = [randomness.randbytes(randomness.choice(self._value_sizes)) for _ in range(count)]
        batch = Batch(kinds, keys, [v if k == b.PUT else None for k, v in zip(kinds, values, strict=True)])
        if randomness.random() < 0.3:
            lasting = randomness.sample(range(count), count // 3)
            batch.ttls_ms = {i: randomness.randint(1, 99) for i in lasting if kinds[i] == b.PUT}
        first = place * 1000 + at * 100
        form = randomness.choice(["ascending", "gaps", "one request", "nobody", "column"])
        if form != "nobody":
            batch.client = f"client-{randomness.randrange(3)}"
            batch.numbers = range(first, first + count)
        if form == "gaps":
            batch.numbers = sorted(randomness.sample(range(first, first + 100), count))
        elif form == "one request":
            batch.numbers, batch.indexes = [first] * count, [*range(count)]
        elif form == "column":
            batch.client, batch.clients = "", [f"client-{randomness.randrange(3)}" for _ in range(count)]
            batch.numbers = randomness.sample(range(first, first + 100), count)
        return batch


def flush_for_ever(directory: Path, seed: int, checkpoint_wal_bytes: int, parent: Connection) -> None:
    """Keep flushing from where the state on disk ends. Send each seq that is reported as flushed."""
    logging.disable()
    state = State(directory, checkpoint_wal_bytes=checkpoint_wal_bytes)
    writer = RandomWriter(seed)
    while writer.on_disk.mark != state.store.marks().get("g1", Watermark()):
        writer.next_flush()
    while True:
        flush = writer.next_flush()
        state.do(flush)
        parent.send(flush.mark.last)


def flushed_until(seed: int, mark: Watermark) -> Contents:
    """Return the expected contents at this watermark. A flush of only refused operations does not advance the seq."""
    writer = RandomWriter(seed)
    while writer.flushes < mark.time_ms:
        writer.next_flush()
    return writer.on_disk


def transfer(
    source: State,
    target: State,
    mark: Watermark,
    between: Callable[[], None] = lambda: None,
    chunk_bytes: int = CHUNK_BYTES,
    name: str = "g1",
) -> int:
    """Copy a group or a detached range as it is at `mark`. Return the number of chunks."""
    target.ask(Load(name, "", b"", ranges=mark.ranges))
    cursor, chunks, last = None, 0, (mark.epoch, mark.last)
    while chunks == 0 or cursor is not None:
        table, chunk, cursor, _ = source.ask(SnapshotRead(name, last, cursor, chunk_bytes))
        target.ask(Load(name, table, chunk))
        chunks += 1
        between()
    target.ask(Load(name, "", b"", mark))
    return chunks
