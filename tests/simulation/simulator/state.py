"""The simulated state on disk. A flush is atomic, and a query sees some moment before its reply.

A damaged row keeps its contents here, and every read of it fails, as it would for a wrong checksum (X1).
"""

from __future__ import annotations

import pickle
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from zlib import crc32

from bus_kv.core.disk import (
    HEAD,
    NEVER_MS,
    Answered,
    ChangesRead,
    CheckFiles,
    ClientsOf,
    Drop,
    Failed,
    FilesChecked,
    Flush,
    Flushed,
    HistoryOf,
    KeptVersions,
    KeyPage,
    KeysIn,
    Load,
    Lookup,
    OplogPage,
    PointQuery,
    RequestsOf,
    SaveRecords,
    SnapshotRead,
    StateChunk,
    StateWrite,
    Unread,
    Watermark,
)
from bus_kv.core.machine import Checkpointed, DamageFound, FlushStalled
from bus_kv.protocol import batch as b
from bus_kv.protocol.imports import Import, decode_chunk
from bus_kv.protocol.integrity import Damage
from bus_kv.protocol.logged import decode_returned, encode_returned, logged_refreshes, seqs_taken
from bus_kv.protocol.messages.scrub import BUCKET_BITS
from bus_kv.protocol.operations import KIND_NAMES
from bus_kv.protocol.ranges import ALL_TOKENS, PREFIX_BYTES, Ranges, is_detached, key_in, keyspace_in
from nodes.kv.dedup import FirstResult, Run, run_of
from nodes.kv.table import extend
from tests.simulation.simulator.world import MICROSECOND_NS, MILLISECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from bus_kv.core.disk import ChangeRow, ClientRow, Record, RecordRow, VersionRow
    from bus_kv.protocol.logged import LoggedBatch
    from bus_kv.protocol.messages.scrub import BucketSum, SumsWanted
    from tests.simulation.simulator.disk import Disk
    from tests.simulation.simulator.world import World

FLUSH_NS = (300 * MICROSECOND_NS, 40 * MILLISECOND_NS)
URGENT_NS = (300 * MICROSECOND_NS, 10 * MILLISECOND_NS)
QUERY_NS = (50 * MICROSECOND_NS, 6 * MILLISECOND_NS)
HEALED_QUERY_NS = (50 * MICROSECOND_NS, MILLISECOND_NS)
"""Duration of a query after healing. Two fit into the shortest attempt of a request."""
CHECK_STEPS = 3
UNREADABLE = Damage("unreadable", "a row has a wrong checksum")


def stored_runs(logged: LoggedBatch) -> list[tuple[str, Run]]:
    """Return the rows of `requests` for a batch: one, or one per evaluated operation in a column of clients."""
    batch, run, last = logged.batch, run_of(logged), logged.first + seqs_taken(logged.outcomes) - 1
    if run.returned:  # most previous values are left to the history, and sums are kept
        run = run._replace(returned=decode_returned(encode_returned(run.returned, logged.has_times, 0, short=4)))
    rows = [(batch.client, run)] if batch.client else []
    for i, client in enumerate(batch.clients):
        result, number = FirstResult(run, i), batch.numbers[i]
        if result.outcome != b.REPEATED:
            returned = {} if result.returned is None else {0: result.returned}
            single = range(number, number + 1), (), bytes([result.outcome]), result.digest
            rows.append((client, Run(*single, run.epoch, min(result.seq, last), run.time_ms, returned)))
    return rows


class Group:
    """The state of one group or one detached range."""

    def __init__(self) -> None:
        self.mark = Watermark()
        self.rows: dict[bytes, tuple[int, Record]] = {}
        """Key -> (position in the table, record)."""
        self.positions = 0
        self.oplog: list[tuple[Any, ...]] = []
        """(epoch, seq, kind, key, value, client, number, index, time_ms, outcome, expires_at) of every applied
        operation, in order."""
        self.rolled_back: dict[tuple[int, int], bytes] = {}
        """(epoch, seq) -> key of every operation that the log says was rolled back."""
        self.requests: list[tuple[str, Run]] = []
        self.clients: dict[str, int] = {}
        self.bad_values: set[tuple[int, int]] = set()
        self.bad_heads: set[tuple[int, int]] = set()
        self.bad_history: set[tuple[int, int]] = set()
        """The versions whose value, whole record or row in the oplog cannot be read."""
        self.bad_sums: set[tuple[int, int]] = set()
        """The versions that differ only for a comparison. No client sees that, and no snapshot spreads it."""
        self._loading = ALL_TOKENS
        self._walk: tuple[int, Ranges, dict[bytes, Record]] = (1, Ranges(), {})

    def apply(self, flush: Flush, detached: Group | None = None) -> Flushed:
        """Apply a flush and return its result. A donor's flush fills `detached`, and a recipient's empties it."""
        if not (flush.mark.ranges | flush.lost).has_all([*flush.records]):
            raise Violation(f"R11: group {flush.group} has written a key that it does not have")
        self.mark = flush.mark
        for logged in flush.imports:
            self._import(logged)
        self._write(flush)
        given = self._give(detached or Group()) if flush.gives else None
        clients = self._take(detached or Group()) if flush.takes else ()
        if flush.lost:
            self._count(-1, *self._sizes(flush.lost))
            self.delete_ranges(flush.lost)
        if flush.recount:
            keys, size = self._sizes(ALL_TOKENS)
            self.mark = replace(self.mark, keys=keys, data_bytes=size)
        return Flushed(self.mark, given, clients, self._sums(flush.compared) if flush.compared else None)

    def _sums(self, wanted: SumsWanted) -> list[BucketSum]:
        """Sum the stored checksums, which damage to a row leaves as they are."""
        shift, sums = 31 - BUCKET_BITS * (wanted.depth + 1), dict[int, "BucketSum"]()
        for key, (_, (value, *rest)) in self.rows.items():
            head = crc32(repr((key, len(value), rest, (rest[0], rest[1]) in self.bad_sums)).encode()) >> 1
            if (bucket := head >> shift) >> BUCKET_BITS in wanted.parents:
                _, count, digest, _ = sums.get(bucket, (bucket, 0, 0, None))
                token = key if wanted.depth and not count else None
                sums[bucket] = bucket, count + 1, digest ^ head << 31 ^ crc32(value), token
        return [*sums.values()]

    @property
    def is_miscounted(self) -> bool:
        return self.mark.last >= max(self.mark.whole_seq, 1) and len(self.rows) != self.mark.keys

    def wrong_keys(self) -> list[bytes]:
        """Return the keys that have a row which cannot be read."""
        wrong = self._keys_of(self.bad_values | self.bad_heads, self.rows)
        return wrong + [row[3] for row in self.oplog if row[:2] in self.bad_history]

    def differing_keys(self) -> list[bytes]:
        return self._keys_of(self.bad_sums, self.rows)

    def _keys_of(self, versions: set[tuple[int, int]], keys: Iterable[bytes]) -> list[bytes]:
        return [key for key in keys if key in self.rows and self.rows[key][1][1:3] in versions] if versions else []

    def created_twice(self, flush: Flush) -> set[bytes]:
        """Return the keys that the flush creates, although they exist."""
        changes = [pair for logged in flush.batches for pair in zip(logged.batch.keys, logged.outcomes, strict=True)]
        return (self.rows.keys() & flush.records) - {key for key, o in changes if o in (b.REPLACED, b.DELETED)}

    def _import(self, logged: Import) -> None:
        for seq, row in enumerate(decode_chunk(logged.chunk).to_pylist(), logged.first):
            if (token := logged.prefix + row["key"]) not in self.rows:
                record = row["value"], logged.epoch, seq, row["expires_at"] or None, row.get("time_ms") or None
                self._add_rows([(token, (0, record))])
                self._count(1, 1, len(row["key"]) + len(row["value"]))

    def _give(self, detached: Group) -> Watermark:
        ranges = self.mark.handed.ranges
        detached.clear()
        detached._add(self)
        detached.delete_ranges(ALL_TOKENS - ranges)
        keys, size = self._sizes(ranges)
        detached.mark = replace(self.mark, ranges=ranges, keys=keys, data_bytes=size, held=b"")
        return detached.mark

    def _take(self, detached: Group) -> list[tuple[str, int]]:
        if not detached.mark.last:
            raise Violation(f"H5: {self.mark.handed} is gained without its detached range")
        if any(map(detached.mark.ranges.has, self.rows)):
            raise Violation(f"H5: {self.mark.handed} is gained over rows of the recipient")
        self._add(detached)
        self._count(1, detached.mark.keys, detached.mark.data_bytes)
        clients = [*detached.clients.items()]
        detached.clear()
        return clients

    def _add(self, other: Group) -> None:
        self._add_rows(other.rows.items())
        self.bad_values |= other.bad_values
        self.bad_sums |= other.bad_sums
        self.bad_heads |= other.bad_heads
        self.bad_history |= other.bad_history
        self.oplog += other.oplog
        self.rolled_back |= other.rolled_back
        self._add_requests(other.requests)

    def _add_rows(self, rows: Iterable[tuple[bytes, tuple[int, Record]]]) -> None:
        for key, (_, record) in rows:
            self.positions += 1
            self.rows[key] = (self.positions, record)

    def _add_requests(self, requests: list[tuple[str, Run]]) -> None:
        """A returning detached range brings requests that the group already has."""
        known = {(run.epoch, run.first, c, run.numbers[0]) for c, run in self.requests}
        self._keep_requests([(c, run) for c, run in requests if (run.epoch, run.first, c, run.numbers[0]) not in known])

    def _keep_requests(self, requests: list[tuple[str, Run]]) -> None:
        self.requests += requests
        for client, run in requests:
            self.clients[client] = max(self.clients.get(client, -1), run.numbers[-1])

    def _count(self, sign: int, keys: int, size: int) -> None:
        keys, size = self.mark.keys + sign * keys, self.mark.data_bytes + sign * size
        self.mark = replace(self.mark, keys=keys, data_bytes=size)

    def delete_ranges(self, ranges: Ranges) -> None:
        """Delete the records of these ranges and their history."""
        self.rows = {key: row for key, row in self.rows.items() if not ranges.has(key)}
        self.oplog = [row for row in self.oplog if not ranges.has(row[3])]

    def _sizes(self, ranges: Ranges) -> tuple[int, int]:
        keys = [*filter(ranges.has, self.rows)]
        return len(keys), sum(len(key) - PREFIX_BYTES + len(self.rows[key][1][0]) for key in keys)

    def _write(self, flush: Flush) -> None:
        if twice := self.created_twice(flush):
            raise Violation(f"F1: group {flush.group} creates {twice}, which the disk has")
        for key, record in flush.records.items():
            if record is None:
                self.rows.pop(key, None)
            else:
                self.positions += 1
                position = self.rows[key][0] if key in self.rows else self.positions
                self.rows[key] = (position, record)
        for key, at_ms in logged_refreshes(flush.batches).items():
            if key in self.rows:  # a snapshot may have holes
                self.rows[key] = self.rows[key][0], extend(self.rows[key][1], at_ms)
        for logged in flush.batches:
            batch, seq = logged.batch, logged.first
            for i, outcome in enumerate(logged.outcomes):
                if outcome in b.APPLIED:
                    value = batch.values[i] if batch.values else None
                    identity = (batch.client_of(i), *batch.identity(i)) if batch.client_of(i) else ("", 0, 0)
                    row = (logged.epoch, seq, batch.kinds[i], batch.keys[i], value, *identity)
                    ttl_ms = batch.ttls_ms.get(i)
                    ends_ms = None if ttl_ms is None else b.expiry_ms(ttl_ms, logged.time_ms)
                    if batch.kinds[i] == b.PURGE:
                        self.oplog = [old for old in self.oplog if old[3] != batch.keys[i] or old[2] == b.PURGE]
                    self.oplog.append((*row, logged.time_ms, outcome, ends_ms))
                    seq += 1
            self._keep_requests(stored_runs(logged))
        for logged in flush.rolled_back:
            seq = logged.first
            for key, outcome in zip(logged.batch.keys, logged.outcomes, strict=True):
                if outcome in b.APPLIED:
                    self.rolled_back[logged.epoch, seq] = key
                    seq += 1

    def answer(self, query: PointQuery) -> Answered:
        if self.meets_damage(query) and not isinstance(query, SnapshotRead):
            return query.answer(Failed(UNREADABLE.reason, is_damage=True))
        match query:
            case Lookup():
                return query.answer(self._lookup(query))
            case KeysIn():
                return query.answer(self._keys_in(query))
            case RequestsOf():
                return query.answer(self._requests_of(query))
            case SaveRecords():
                return query.answer(self._save(query))
            case SnapshotRead():
                return query.answer(self._chunk(query))
            case ClientsOf():
                return query.answer([*self.clients.items()])
            case KeptVersions():
                return query.answer([row[:2] for row in self.oplog if row[:2] in query.versions])
            case ChangesRead():
                return query.answer(self._changes(query))
            case HistoryOf():
                return query.answer(self._history(query))
        raise NotImplementedError(query)

    def meets_damage(self, query: PointQuery) -> bool:
        if not (self.bad_values or self.bad_heads or self.bad_history):
            return False
        match query:
            case Lookup():
                bad = self.bad_heads
                return bool(self._keys_of(bad, query.heads) or self._keys_of(bad | self.bad_values, query.whole))
            case KeysIn():
                return bool(self._keys_of(self.bad_heads, filter(query.ranges.has, self.rows)))
            case ChangesRead():
                return any(row[:2] in self.bad_history for row in self._changes(query)[1])
            case HistoryOf():
                return any(row[:2] in self.bad_history for row in self._history(query))
            case SnapshotRead():
                return self._chunk(query).is_unreadable
        return False

    def _history(self, query: HistoryOf) -> list[VersionRow]:
        rows: list[VersionRow] = [
            (epoch, seq, KIND_NAMES[kind], value, time_ms, b.shown_client(client), number)
            for epoch, seq, kind, token, value, client, number, _, time_ms, *_ in self.oplog
            if token == query.key and (query.before is None or (epoch, seq) < query.before)
        ]
        return sorted(rows, reverse=True)[: query.limit]

    def _changes(self, query: ChangesRead) -> OplogPage:
        rows: list[ChangeRow] = [
            (epoch, seq, token, value, kind, outcome, time_ms, ends_ms, None, None)
            for epoch, seq, kind, token, value, *_, time_ms, outcome, ends_ms in self.oplog
            if query.after < (epoch, seq) <= query.last and query.ranges.has(token) and query.keys.has(key_in(token))
        ]
        return OplogPage([], sorted(rows)[: query.limit])

    def _save(self, query: SaveRecords) -> list[str]:
        prefixes = sorted({key[:PREFIX_BYTES] for key in self.rows})
        names = [query.keyspaces.get(prefix, keyspace_in(prefix)[0]) for prefix in prefixes]
        return [f"{query.group}-{name}.parquet" for name in names]

    def _requests_of(self, query: RequestsOf) -> list[ClientRow]:
        spans: dict[str, list[tuple[int, int]]] = {}
        for client, first, last in query.spans:
            spans.setdefault(client, []).append((first, last))
        runs: dict[str, list[Run]] = {client: [] for client in spans}
        for client, run in self.requests:
            if client in spans and any(run[0][0] <= last and run[0][-1] >= first for first, last in spans[client]):
                runs[client].append(run)
        return [(c, -1, self.clients.get(c, -1) if c in query.unlisted else None, runs[c]) for c in spans]

    def _keys_in(self, query: KeysIn) -> KeyPage:
        """A walk reads all keys at its first page, so later pages are outdated."""
        if self._walk[:2] != (query.walk, query.ranges):
            self._walk = (self._walk[0] + 1, query.ranges, {key: record for key, (_, record) in self.rows.items()})
        number, ranges, records = self._walk
        keys = sorted(key for key in records if ranges[0] <= key < ranges[1])
        keys, end = keys[: query.count], min([ranges[1], *keys[query.count :]])
        heads = [
            HEAD.pack(len(v), epoch, seq, ends or NEVER_MS, at or 0, 0)
            for v, epoch, seq, ends, at in map(records.__getitem__, keys)
        ]
        self._walk = (number, ranges - Ranges([ranges[0], end]), records)
        return KeyPage(number, end, keys, b"".join(heads))

    def _lookup(self, query: Lookup) -> list[RecordRow]:
        heads = [(key, *self.rows[key][1]) for key in query.heads if key in self.rows]
        whole = [(key, *self.rows[key][1][:3], None, None) for key in query.whole if key in self.rows]
        return [*[(row[0], Unread(len(row[1])), *row[2:]) for row in heads], *whole]

    def _chunk(self, query: SnapshotRead) -> StateChunk:
        """Return a chunk of two keys, or finally the remaining tables. Writes after `last` are omitted."""
        cursor, last = query.cursor or ("kv", 0, 1, None), query.last
        if cursor[0] != "kv":  # a table about retention, of which there is none here
            return StateChunk(cursor[0], b"", None)
        after = cursor[3][0] if cursor[3] else b""
        assert isinstance(after, bytes)
        page = [key for key in sorted(self.rows) if key > after][: min(query.bytes_max, 2)]
        if bad := self._keys_of({v for v in self.bad_values | self.bad_heads if v <= last}, page):
            page = page[: page.index(bad[0])]
        if not (page or bad or query.cursor) and self.is_miscounted:  # a real snapshot always begins with records
            return StateChunk("kv", b"", cursor)
        if page:
            rows = [(key, self.rows[key]) for key in page if self.rows[key][1][1:3] <= last]
            return StateChunk("kv", pickle.dumps(rows), ("kv", 0, 1, [page[-1]]))
        oplog = [row for row in self.oplog if row[:2] <= last]
        if bad or any(row[:2] in self.bad_history for row in oplog):
            return StateChunk("kv" if bad else "rest", b"", cursor, is_unreadable=True)
        requests = [(c, run) for c, run in self.requests if (run.epoch, run.first) <= last]
        return StateChunk("rest", pickle.dumps((oplog, requests, self.rolled_back)), None)

    def load(self, load: Load) -> None:
        if load.mark is not None:
            self.mark = load.mark
        elif load.table and not load.chunk:
            return
        elif load.table == "kv":
            for chunk in (load.chunk, *load.later):
                self._load_rows(pickle.loads(chunk), load.is_merged)
            if not self._loading.has_all([*self.rows]):
                raise Violation(f"a snapshot of {load.group} has keys outside its ranges")
        elif load.is_merged:  # the chunk that follows the last record
            return
        elif load.table == "rest":
            self.oplog, requests, self.rolled_back = pickle.loads(load.chunk)
            self._add_requests(requests)
        else:
            self.clear()
            self._loading = load.ranges

    def _load_rows(self, rows: list[tuple[bytes, tuple[int, Record]]], is_merged: bool) -> None:
        known = self.rows if is_merged else {}
        self._add_rows([(key, row) for key, row in rows if key not in known or known[key][1][1:3] < row[1][1:3]])

    def clear(self) -> None:
        self.__init__()  # type: ignore[misc]


class State:
    def __init__(self, world: World, name: str, disk: Disk) -> None:
        self._world, self._disk = world, disk
        self._random = world.random(f"state/{name}")
        self.groups: dict[str, Group] = {}
        self._notify: Callable[[Any], None] = lambda _: None
        self._flushes: list[StateWrite] = []
        self._life = 0
        self.query_ns = QUERY_NS
        self._is_written = False
        """Whether the oldest flush is durable and only its completion is not reported yet."""
        self._checkpoint = pickle.dumps(self.groups)
        self._checked = 0
        """Steps that the check of the files has taken."""

    def open(self, notify: Callable[[Any], None]) -> None:
        self._notify = notify
        self._life += 1

    def group(self, id: str) -> Group:
        return self.groups.get(id) or self.groups.setdefault(id, Group())

    @property
    def marks(self) -> dict[str, Watermark]:
        return _marks(self.groups)

    @property
    def detached_ranges(self) -> dict[str, Watermark]:
        return {name: mark for name, mark in self.marks.items() if is_detached(name)}

    def submit(self, effect: StateWrite | PointQuery) -> None:
        life = self._life
        if isinstance(effect, StateWrite):
            self._flushes.append(effect)
            if len(self._flushes) == 1:
                self._begin_flush()
            return
        look_ns = self._random.randint(*self.query_ns)
        tell_ns = look_ns + self._random.randint(*self.query_ns)
        name = effect.group

        def look() -> None:
            if life != self._life:
                return
            if is_detached(name) and name not in self.detached_ranges:
                reply = effect.answer(Failed("no such detached range"))
            else:
                if self.group(name).meets_damage(effect):
                    self._notify(DamageFound(UNREADABLE))
                reply = self.group(name).answer(effect)
                if self._random.random() < 0.002:
                    reply = effect.answer(Failed("unreadable just now"))
            self._world.after(tell_ns - look_ns, lambda: self._tell(life, reply))

        self._world.after(look_ns, look)

    def check(self, check: CheckFiles) -> None:
        """Take a step of the check of the files. The last one finds what there is to find."""
        life, took_ns = self._life, self._random.randint(*HEALED_QUERY_NS)
        self._checked = steps = 1 if check.is_first else min(self._checked + 1, CHECK_STEPS)

        def look() -> None:
            groups = self.groups.values() if life == self._life and steps == CHECK_STEPS else ()
            if wrong := [key for group in groups for key in group.wrong_keys()]:
                self._notify(DamageFound(UNREADABLE))
            if groups and (damage := self._miscount()):
                self._notify(DamageFound(damage))
            self._tell(life, check.answer(FilesChecked(steps / CHECK_STEPS, wrong, took_ns)))

        self._world.after(took_ns, look)

    def check_counts(self) -> None:
        """Note a wrong number of keys at a start, as `StateStore.check_counts` does."""
        if damage := self._miscount():
            self._disk.note_damage(damage)

    def _miscount(self) -> Damage | None:
        names = [name for name, group in self.groups.items() if group.is_miscounted]
        return Damage("differs", f"it has another number of keys of {names[0]}") if names else None

    def _is_stuck(self, effect: StateWrite) -> bool:
        """Return whether a flush fails, because a deleted row has returned."""
        is_harmed = self._disk.is_harmed
        return is_harmed and isinstance(effect, Flush) and bool(self.group(effect.group).created_twice(effect))

    def _tell(self, life: int, reply: Answered) -> None:
        if life == self._life:
            self._notify(reply)

    def _begin_flush(self) -> None:
        life = self._life
        is_urgent = any(isinstance(flush, Flush) and flush.is_urgent for flush in self._flushes)
        delay_ns = self._random.randint(*(URGENT_NS if is_urgent else FLUSH_NS))
        self._world.after(delay_ns, lambda: self._commit(life))

    def _commit(self, life: int) -> None:
        """Make the flush durable. Queries see it at once, but its completion is reported a little later."""
        if life != self._life:
            return
        if self._world.now_ns < self._disk.full_until_ns:
            self._notify(FlushStalled("no space left"))
            self._world.after(200 * MILLISECOND_NS, lambda: self._commit(life))
            return
        effect = self._flushes[0]
        if self._is_stuck(effect):
            self._notify(DamageFound(Damage("differs", "a key that the log creates exists")))
            self._notify(FlushStalled("it is damaged"))
            return
        is_chunk = isinstance(effect, Load) and bool(effect.table)
        reply = effect.answer(Failed("refused")) if is_chunk and self._random.random() < 0.02 else self._write(effect)
        self._is_written = True
        self._world.after(self._random.randint(*QUERY_NS), lambda: self._complete(life, reply))

    def _complete(self, life: int, reply: Answered) -> None:
        if life == self._life:
            self._notify(FlushStalled(""))
            self._flushes.pop(0)
            self._is_written = False
            self._notify(reply)
            if self._random.random() < 0.2:
                self._checkpoint = pickle.dumps(self.groups)
                lasts = {id: group.mark.last for id, group in self.groups.items()}
                self._notify(Checkpointed(lasts))
            if self._flushes:
                self._begin_flush()

    def crash(self) -> None:
        """Keep or drop the flush in flight. Flushes after the last checkpoint may have to be replayed from the log."""
        self._life += 1
        has_room = self._world.now_ns >= self._disk.full_until_ns
        can_write = self._flushes and has_room and not self._is_written and not self._is_stuck(self._flushes[0])
        if can_write and self._random.random() < 0.5:
            self._write(self._flushes[0])
        self._flushes, self._is_written = [], False
        checkpoint: dict[str, Group] = pickle.loads(self._checkpoint)
        if self._random.random() < 0.5 and self._disk.can_replay(_marks(checkpoint)):
            self.groups = checkpoint
        self._drop_remains()

    def put_back(self, image: bytes | None) -> None:
        """Follow the log to an older image. With None the state stays as it is."""
        if image is not None:
            self.groups = pickle.loads(image)
        self._drop_remains()
        self._checkpoint = pickle.dumps(self.groups)

    def _drop_remains(self) -> None:
        for id, group in self.groups.items():
            if not (group.mark.last and (is_detached(id) or id in self._disk.replicas)):
                group.clear()  # an incomplete snapshot, or a deleted group

    def _write(self, effect: StateWrite) -> Answered:
        group = self.group(effect.group)
        if isinstance(effect, Flush):
            detached = self.group(effect.mark.handed.detached_name) if effect.gives or effect.takes else None
            return effect.answer(group.apply(effect, detached))
        if isinstance(effect, Drop):
            group.clear()
        else:
            group.load(effect)
        return effect.answer(None)


def _marks(groups: dict[str, Group]) -> dict[str, Watermark]:
    return {name: group.mark for name, group in groups.items() if group.mark.last}
