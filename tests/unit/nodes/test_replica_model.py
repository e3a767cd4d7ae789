"""Compares one replica with a dictionary under writes, reads, scans, imports, lost ranges, flushes and restarts.

The disk handles a query in two steps: it executes the query, and later it delivers the result. Other events may come
in between. A restart between the steps of a flush finds a watermark that the replica has never seen.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from bus_kv.core.disk import EntryRow, Flush, Flushed, KeysIn, Lookup
from bus_kv.errors import BusKVError, ShardUnavailable, WrongShard
from bus_kv.knobs import Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import TOUCH, Batch, BatchReply, Sizes
from bus_kv.protocol.keys import KeySet
from bus_kv.protocol.ranges import NO_HANDOFF, NO_TOKENS, Ranges, RangesChange, token_range
from bus_kv.protocol.requests import DeletePrefixRequest, ScanRequest
from bus_kv.protocol.shard_map import Member
from nodes.groups.requests import add_prefixes, strip_prefixes
from nodes.kv.request import Request
from nodes.kv.store import Recovered
from nodes.replica import Replica
from nodes.replication.local_log import Environment
from tests.simulation.simulator import state
from tests.support.imports import chunk_of
from tests.support.maps import KEYSPACE, PREFIX, WHOLE, a_group
from tests.support.slow import slow
from tests.support.trio import calling

if TYPE_CHECKING:
    from collections.abc import Callable

KEYS = st.sampled_from([b"a", b"b", b"c", b"ca", b"c.k", b"d", b"d.j", b"\xff"])
MATCHES = {(b"*.k", b"a"): {b"a", b"c.k"}, (b"b", b"d.>"): {b"b", b"d.j"}, (b"*.*",): {b"c.k", b"d.j"}}
FILTERS = st.sampled_from([None, None, *[KeySet.of(patterns=patterns) for patterns in MATCHES]])


def is_inside(key: bytes, request: ScanRequest) -> bool:
    """Return whether a scan or count includes the key."""
    is_matched = request.keys is None or key in MATCHES[request.keys.patterns]
    return is_matched and request.start <= key and (request.end is None or key < request.end)


WRITES = st.lists(st.tuples(KEYS, st.none() | st.binary(max_size=4)), min_size=1, max_size=5)
OPERATIONS = st.lists(
    st.tuples(st.sampled_from([b.GET, b.PUT, b.DELETE, TOUCH]), KEYS, st.binary(max_size=4)), min_size=2, max_size=6
).filter(lambda operations: {kind for kind, *_ in operations} != {b.GET})
TTL_MS = 200_000
"""Long enough that only `expire_all` makes records expire."""
LATE_NS = 2**62
GROUP = a_group(epoch=0, nonce="t", members=(Member("n1", "i"),))


class ReplicaMachine(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.model: dict[bytes, bytes] = {}
        self.versions: dict[bytes, b.Version | None] = {}
        self.mortal: set[bytes] = set()
        """Keys with a TTL."""
        self.disk = state.Group()
        self.log: list[EntryRow] = []
        self.untrimmed: list[EntryRow] = []
        self.now_ns = 0
        self.number = self.losses = 0
        self.sent: list[tuple[Batch, BatchReply]] = []
        """Earlier writes and their replies, for repeats."""
        self.late: list[Batch] = []
        self.pages: list[dict[str, Any]] = []

    @initialize(
        cache_bytes=st.sampled_from([1, 700, 1500, 3000, 1 << 20]),
        runs=st.integers(0, 2),
        flush_bytes=st.integers(1, 200),
    )
    def start(self, cache_bytes: int, runs: int, flush_bytes: int) -> None:
        self.knobs = Knobs(
            cache_bytes=cache_bytes,
            dedup_runs_max=runs,
            flush_bytes=flush_bytes,
            log_keep_bytes=1,
            log_bytes_max=1,
            index_leaf_keys=2,
            index_page_keys=2,
            dedup_window_ms=1000 * TTL_MS,
        )
        self.restart()
        self.change(NO_TOKENS, WHOLE)

    @rule()
    def restart(self) -> None:
        """Restart the process, losing its memory and all undelivered disk results."""
        self.asked: list[tuple[Any, Any, Any]] = []
        recovered = Recovered(self.disk.mark, [*self.disk.clients.items()])
        environment = Environment(lambda query, on_done: self.asked.append((query, on_done, None)), lambda: self.now_ns)
        own, sizes = Member("n1", "i"), Sizes(1 << 20)
        self.replica = Replica(GROUP, own, self.knobs, sizes, recovered, environment)
        for row in self.log:
            if row.last > self.disk.mark.last:
                self.replica.log.replay(row)
        epoch = self.replica.log.last[0] + 1
        group = replace(GROUP, epoch=epoch, nonce=f"t{epoch}")
        self.replica.log.open(group, self.now_ns // 1_000_000)
        self.turn()
        self.replica.log.activate(group)
        self.turn()

    @rule()
    def replay_everything(self) -> None:
        """Start without a state. Like a follower that lags, the replica applies many entries before its first flush."""
        self.disk, self.log = state.Group(), [*self.untrimmed]
        self.restart()

    def turn(self) -> None:
        rows, row = self.replica.log.take_rows()
        for log in (self.log, self.untrimmed):
            log += [entry for entry in rows if isinstance(entry, EntryRow)]
        if rows or row:
            self.replica.log.on_durable()
        self.replica.run_deferred()
        trim = self.replica.end_turn()
        if trim is not None:
            assert trim.last <= self.disk.mark.last, "the log was cut before the flush"
            self.log = [row for row in self.log if row.last > trim.last]

    # ---- the disk ----

    @rule(index=st.integers(0, 3))
    def execute_query(self, index: int) -> None:
        """Execute one pending query without delivering its result."""
        waiting = [i for i, (_, _, rows) in enumerate(self.asked) if rows is None]
        if not waiting:
            return
        i = waiting[index % len(waiting)]
        query, on_done, _ = self.asked[i]
        if isinstance(query, Flush):
            self.asked[i] = (query, on_done, self.disk.apply(query))
        else:
            self.asked[i] = (query, on_done, self.disk.answer(query).result)

    @rule(index=st.integers(0, 3))
    def deliver_result(self, index: int) -> None:
        ready = [i for i, (_, _, rows) in enumerate(self.asked) if rows is not None]
        if ready:
            _, on_done, rows = self.asked.pop(ready[index % len(ready)])
            on_done(rows)
            self.turn()

    @rule()
    def flush_overtakes(self) -> None:
        """Complete a flush while older queries are still pending."""
        self.time_passes()
        for i, (query, on_done, rows) in enumerate(self.asked):
            if isinstance(query, Flush):
                if rows is None:
                    self.disk.apply(query)
                del self.asked[i]
                on_done(rows or Flushed(self.disk.mark))
                return self.turn()
        return None

    @rule()
    def wait_for_the_disk(self) -> None:
        for _ in range(500):
            if not self.asked and self.replica.store.ranges.imported:
                self.time_passes()
            if not self.asked:
                return
            self.execute_query(0)
            self.deliver_result(0)
        raise AssertionError("the disk is asked without end")

    @rule()
    def time_passes(self) -> None:
        """Advance the time until a flush is due."""
        self.now_ns += self.knobs.flush_interval_ms * 1_000_000
        self.turn()

    @rule(is_restarted=st.booleans())
    def expire_all(self, is_restarted: bool) -> None:
        """Let all records with a TTL expire."""
        self.wait_for_the_disk()
        self.now_ns += TTL_MS * 1_000_000
        ended = sorted(self.mortal)
        for key in ended:
            del self.model[key], self.versions[key]
        self.mortal.clear()
        if is_restarted and ended:
            self.restart()
            self.send_gets(ended)  # no EXPIRE is in the log yet
            self.wait_for_the_disk()  # for the index
        while self.replica.store.table.next_expiry_ms * 1_000_000 <= self.now_ns:
            self.replica.on_deadline(self.now_ns)
            self.turn()
            self.wait_for_the_disk()

    # ---- ranges ----

    @rule(start=st.sampled_from([b"", b"b", b"ca"]), end=st.sampled_from([None, b"d"]), is_flushed=st.booleans())
    def lose_and_gain(self, start: bytes, end: bytes | None, is_flushed: bool) -> None:
        """Delete and recreate a shard, regardless of pending queries."""
        ranges = Ranges(token_range(PREFIX, start, end))
        self.losses += 1
        self.change(ranges, NO_TOKENS)
        for key in [key for key in self.model if ranges.has(PREFIX + key)]:
            del self.model[key], self.versions[key]
            self.mortal.discard(key)
        self.change(NO_TOKENS, ranges)
        while is_flushed and self.replica.store.ranges.stale:
            self.flush_overtakes()

    def change(self, lose: Ranges, gain: Ranges) -> None:
        self.replica.store.change_ranges(RangesChange(self.losses, lose, gain, NO_HANDOFF))
        self.turn()

    @rule(rows=st.dictionaries(KEYS, st.binary(max_size=4), min_size=1, max_size=4))
    def import_rows(self, rows: dict[bytes, bytes]) -> None:
        """Import records, of which some keys may exist. Earlier requests must have ended, as before a restore."""
        store, keys = self.replica.store, sorted(rows)
        if store.ranges.served:
            self.wait_for_the_disk()
        first, self.losses = store.log.last[1] + 1, self.losses + 1
        assert store.append_import(PREFIX, chunk_of({key: rows[key] for key in keys})) == len(rows)
        for seq, key in enumerate(keys, first):
            if key not in self.model:
                self.model[key], self.versions[key] = rows[key], (store.log.epoch, seq)
        self.turn()

    # ---- requests ----

    def send(self, request: Request) -> None:
        """A request may be refused only because of a lost range."""
        deliver, losses, stale = request.on_reply, self.losses, WHOLE - self.replica.store.ranges.served

        def on_reply(reply: Any) -> None:
            may_fail = stale or losses != self.losses
            if not (may_fail and isinstance(reply, WrongShard | ShardUnavailable)):
                if not isinstance(reply, BusKVError | b.BatchReply):
                    strip_prefixes(reply)
                deliver(request, reply)

        request.on_reply = calling(on_reply)
        add_prefixes(request, "default", {"default": KEYSPACE})
        self.replica.submit(request)

    @rule(key=KEYS, value=st.binary(max_size=4))
    def write_with_ttl(self, key: bytes, value: bytes) -> None:
        batch = self.batch([(key, value)])
        batch.ttls_ms[0] = TTL_MS
        self.submit(batch, self.on_first_reply(batch))

    @rule(writes=WRITES)
    def write(self, writes: list[tuple[bytes, bytes | None]]) -> None:
        batch = self.batch(writes)
        self.submit(batch, self.on_first_reply(batch))

    @rule(key=KEYS, value=st.binary(max_size=4))
    def hold_back(self, key: bytes, value: bytes) -> None:
        """Delay a write, so that later writes overtake it."""
        self.late.append(self.batch([(key, value)]))

    @rule()
    def arrive_late_twice(self) -> None:
        """Deliver the delayed write and its repeat before the dedup query for the first one returns."""
        if not self.late:
            return
        batch = self.late.pop(0)
        first = self.on_first_reply(batch)
        answers: list[BatchReply] = []

        def on_reply(reply: BatchReply | BusKVError) -> None:
            assert isinstance(reply, BatchReply)
            if not answers:
                first(reply)
            answers.append(reply)
            assert reply.versions() == answers[0].versions()

        self.submit(batch, on_reply)
        self.submit(batch, on_reply)

    def batch(self, writes: list[tuple[bytes, bytes | None]]) -> Batch:
        kinds = bytes([b.DELETE if value is None else b.PUT for _, value in writes])
        numbers = range(self.number + 1, self.number + 1 + len(writes))
        self.number += len(writes)
        values = [value for _, value in writes] if b.PUT in kinds else []
        return Batch(kinds, [key for key, _ in writes], values, "c", numbers)

    def on_first_reply(self, batch: Batch) -> Callable[[BatchReply | BusKVError], None]:
        def on_reply(reply: BatchReply | BusKVError) -> None:
            assert isinstance(reply, BatchReply)
            self.check_write(batch, reply)
            self.sent.append((batch, reply))

        return on_reply

    def check_write(self, batch: Batch, reply: BatchReply) -> None:
        for i, (kind, key) in enumerate(zip(batch.kinds, batch.keys, strict=True)):
            existed, outcome = key in self.model, reply.outcomes[i]
            if kind == b.GET:
                self.check_get(key, i, reply)
                continue
            if i in batch.conditions and batch.conditions[i] != self.versions.get(key):
                assert outcome == b.REFUSED
                continue
            self.versions[key] = None if kind == b.DELETE else reply.version(i)
            self.mortal.discard(key)
            if kind == b.DELETE:
                assert outcome == (b.DELETED if existed else b.ABSENT)
                self.model.pop(key, None)
            elif kind == TOUCH:
                assert outcome == (b.REPLACED if existed else b.ABSENT)
            else:
                assert outcome == (b.REPLACED if existed else b.CREATED)
                value = batch.values[i]
                assert value is not None
                self.model[key] = value
                if i in batch.ttls_ms:
                    self.mortal.add(key)

    def check_get(self, key: bytes, i: int, reply: BatchReply) -> None:
        value = reply.values[i] if reply.values else None
        assert value == self.model.get(key)
        assert reply.version(i) == self.versions.get(key)
        assert reply.outcomes[i] == (b.FOUND if key in self.model else b.MISSING)

    @rule(operations=OPERATIONS)
    def mix(self, operations: list[tuple[int, bytes, bytes]]) -> None:
        """A get sees the earlier writes of its batch."""
        batch = self.batch([(key, value) for _, key, value in operations])
        batch.kinds = bytes([kind for kind, *_ in operations])
        puts = [value if kind == b.PUT else None for kind, _, value in operations]
        batch.values = [*puts] if b.PUT in batch.kinds else []
        self.submit(batch, self.on_first_reply(batch))

    @rule(key=KEYS, value=st.binary(max_size=4), met=st.booleans())
    def write_on_condition(self, key: bytes, value: bytes, met: bool) -> None:
        batch = self.batch([(key, value)])
        batch.conditions[0] = self.versions.get(key) if met else (1, 1)
        self.submit(batch, self.on_first_reply(batch))

    @rule(index=st.integers(0, 20))
    def send_again(self, index: int) -> None:
        """A repeat gets the first reply and has no effect, even if the keys have changed."""
        if not self.sent:
            return
        batch, first = self.sent[index % len(self.sent)]

        def on_reply(reply: BatchReply | BusKVError) -> None:
            assert isinstance(reply, BatchReply)
            for i, kind in enumerate(batch.kinds):
                if kind == b.GET:
                    check_found_again(first, reply, i)
                    continue
                assert reply.outcomes[i] == first.outcomes[i]
                assert reply.version(i) == first.version(i)
                assert code_of(reply, i) == code_of(first, i)

        self.submit(batch, on_reply)

    @rule(index=st.integers(0, 20))
    def reuse_an_id(self, index: int) -> None:
        """A different operation under a used id is refused and has no effect."""
        if not self.sent:
            return
        batch, _ = self.sent[index % len(self.sent)]
        other = replace(batch, keys=[key + b"!" for key in batch.keys])

        def on_reply(reply: BatchReply | BusKVError) -> None:
            assert isinstance(reply, BatchReply)
            assert {code_of(reply, i) for i in range(len(batch))} == {"MALFORMED_REQUEST"}

        self.submit(other, on_reply)

    @rule(keys=st.lists(KEYS, min_size=1, max_size=4))
    def read(self, keys: list[bytes]) -> None:
        self.send_gets(keys)

    def send_gets(self, keys: list[bytes]) -> list[list[bytes]]:
        """Send gets. When the reply arrives, the returned list receives the keys that it omits."""
        left: list[list[bytes]] = []

        def on_reply(reply: BatchReply | BusKVError) -> None:
            assert isinstance(reply, BatchReply)
            for i, key in enumerate(keys):
                self.check_get(key, i, reply)
            unanswered = [i for i, outcome in enumerate(reply.outcomes) if outcome == b.UNANSWERED]
            assert len(unanswered) < len(keys), "no get was served"
            left.append([keys[i] for i in unanswered])

        self.submit(Batch(bytes([b.GET]) * len(keys), keys), on_reply)
        return left

    @rule(keys=st.lists(KEYS, min_size=1, max_size=6))
    def read_until_all_is_answered(self, keys: list[bytes]) -> None:
        """Request omitted values again until all have arrived."""
        if WHOLE - self.replica.store.ranges.served:
            self.wait_for_the_disk()
        while keys:
            left = self.send_gets(keys)
            self.wait_for_the_disk()
            (keys,) = left

    def submit(self, batch: Batch, on_reply: Any) -> None:
        epoch = self.replica.log.group.epoch
        self.send(Request(batch, batch.encode(), epoch, LATE_NS, calling(on_reply)))
        self.turn()

    @rule(
        start=st.sampled_from([b"", b"b", b"c"]),
        end=st.sampled_from([None, b"ca", b"d"]),
        limit=st.integers(1, 3),
        reverse=st.booleans(),
        keys_only=st.booleans(),
        keys=FILTERS,
    )
    def scan(
        self, start: bytes, end: bytes | None, limit: int, reverse: bool, keys_only: bool, keys: KeySet | None = None
    ) -> None:
        request = ScanRequest("default", None, start, end, limit, reverse, keys_only, keys=keys)

        def on_reply(page: dict[str, Any] | BusKVError) -> None:
            assert isinstance(page, dict)
            inside = sorted(k for k in self.model if is_inside(k, request))
            wanted = inside[::-1] if reverse else inside
            found = [item["key"] for item in page["items"]]
            assert found == wanted[: len(found)]
            assert [item.get("value") for item in page["items"]] == [
                None if keys_only else self.model[key] for key in found
            ]
            self.pages.append(page)
            rest = wanted[len(found) :]
            position = page["next"]
            if position is None:
                assert not rest
            elif reverse:
                assert rest == [key for key in inside if key < position][::-1]
            else:
                assert rest == [key for key in inside if key >= position]

        self.send(Request.for_query(request, self.replica.log.group.epoch, LATE_NS, calling(on_reply)))
        self.turn()

    @rule(limit=st.integers(1, 2), reverse=st.booleans())
    def scan_to_the_end(self, limit: int, reverse: bool) -> None:
        """Read all pages. Later pages come from the read-ahead."""
        self.wait_for_the_disk()
        request = ScanRequest("default", None, limit=limit, reverse=reverse)
        found: list[bytes] = []
        pages: list[dict[str, Any]] = [{"next": b""}]
        while (position := pages[-1]["next"]) is not None:
            if reverse and position:
                request = replace(request, end=position)
            elif position:
                request = replace(request, start=position)
            self.send(Request.for_query(request, self.replica.log.group.epoch, LATE_NS, calling(pages.append)))
            self.turn()
            self.wait_for_the_disk()
            found += [item["key"] for item in pages[-1]["items"]]
        assert found == sorted(self.model, reverse=reverse)

    @rule(start=st.sampled_from([b"", b"b"]), end=st.sampled_from([None, b"d"]), keys=FILTERS)
    def count(self, start: bytes, end: bytes | None, keys: KeySet | None) -> None:
        self.wait_for_the_disk()
        request = ScanRequest("default", None, start, end, count_only=True, keys=keys)
        inside = [k for k in self.model if is_inside(k, request)]

        def on_reply(page: dict[str, Any] | BusKVError) -> None:
            assert isinstance(page, dict)
            counts.append(page["count"])

        counts: list[int] = []
        self.send(Request.for_query(request, self.replica.log.group.epoch, LATE_NS, calling(on_reply)))
        self.turn()
        self.wait_for_the_disk()
        assert counts == [len(inside)]

    # ---- invariants ----

    @invariant()
    def the_disk_is_the_log_up_to_its_mark(self) -> None:
        seqs = [(row[0], row[1]) for row in self.disk.oplog]
        assert seqs == sorted(set(seqs)), "an operation is in the oplog twice"

    @invariant()
    def the_counters_are_right(self) -> None:
        if not hasattr(self, "replica") or WHOLE - self.replica.store.ranges.served:
            return  # the flush corrects the totals after a loss or an import
        if self.replica.log.applied_seq == self.replica.log.last[1]:
            sizes = sum(len(key) + len(value) for key, value in self.model.items())
            assert self.replica.store.table.keys == len(self.model)
            assert self.replica.store.table.data_bytes == sizes


def code_of(reply: BatchReply, i: int) -> str | None:
    return reply.failures[i]["code"] if i in reply.failures else None


def check_found_again(first: BatchReply, reply: BatchReply, i: int) -> None:
    """A repeated get returns its first value or reports that the value is unknown."""
    if code_of(reply, i) == "OUTCOME_UNKNOWN" or b.UNANSWERED in (first.outcomes[i], reply.outcomes[i]):
        return
    assert (reply.outcomes[i], reply.version(i)) == (first.outcomes[i], first.version(i))
    assert (reply.values and reply.values[i]) == (first.values and first.values[i])


@pytest.mark.parametrize("examples", [40, slow(300)])
def test_a_replica_behaves_like_a_dictionary(examples: int) -> None:
    run_state_machine_as_test(ReplicaMachine, settings=settings(max_examples=examples, stateful_step_count=40))


# ---- rare interleavings: a flush ends between the execution of a query and its delivery ----


def rig(flush_bytes: int) -> ReplicaMachine:
    machine = ReplicaMachine()
    machine.start(cache_bytes=1, runs=0, flush_bytes=flush_bytes)
    machine.wait_for_the_disk()
    return machine


def test_a_page_read_before_a_flush_is_not_used_after_it() -> None:
    machine = rig(flush_bytes=1 << 20)
    machine.write([(b"a", b"1")])
    machine.flush_overtakes()
    machine.scan(b"", None, 3, False, False)
    machine.execute_query(0)
    machine.write([(b"b", b"2")])
    machine.flush_overtakes()
    machine.wait_for_the_disk()
    assert len(machine.pages) == 1


@pytest.mark.parametrize("flush_bytes", [1, 1 << 20])
def test_a_replica_that_lags_stores_imports_and_writes_in_the_order_of_the_log(flush_bytes: int) -> None:
    machine = rig(flush_bytes)
    for value in (b"1", b"2"):
        machine.write([(b"a", None), (b"b", b"written"), (b"c", None)])
        machine.import_rows({b"a": value, b"b": value})
        machine.import_rows({b"a": b"repeated", b"c": value})
        while WHOLE - machine.replica.store.ranges.served:
            machine.flush_overtakes()
        machine.wait_for_the_disk()
    assert machine.model == {b"a": b"2", b"b": b"written", b"c": b"2"}
    machine.replay_everything()
    while WHOLE - machine.replica.store.ranges.served:
        machine.flush_overtakes()
    machine.read([b"a", b"b", b"c"])
    machine.count(b"", None, None)
    machine.the_counters_are_right()


def test_a_lookup_that_waited_before_an_import_does_not_hide_its_key() -> None:
    machine = rig(flush_bytes=1 << 20)
    machine.write([(b"a", b"1")])
    machine.flush_overtakes()
    machine.restart()
    for key in (b"a", b"b"):  # the lookup of b waits for that of a
        machine.send_gets([key])
    machine.wait_for_the_disk = lambda: None  # type: ignore[method-assign]
    machine.import_rows({b"b": b"2"})
    del machine.wait_for_the_disk
    machine.wait_for_the_disk()
    machine.scan_to_the_end(limit=9, reverse=False)


def test_imported_keys_count_towards_the_memory_of_the_index_at_once() -> None:
    machine = rig(flush_bytes=1 << 20)
    for name in (b"a", b"b"):
        before = machine.replica.store.table.key_memory
        machine.import_rows({name * 4000: b""})
        assert machine.replica.store.table.key_memory > before + 10_000
        machine.wait_for_the_disk()
        assert machine.replica.store.table.key_memory < before + 11_000


def test_runs_read_before_a_flush_are_not_used_after_it() -> None:
    machine = rig(flush_bytes=1 << 20)
    machine.hold_back(b"a", b"1")
    machine.write([(b"b", b"2")])
    machine.flush_overtakes()
    machine.arrive_late_twice()
    machine.execute_query(0)
    machine.execute_query(0)
    machine.deliver_result(0)
    machine.flush_overtakes()
    machine.wait_for_the_disk()
    assert [row[5:7] for row in machine.disk.oplog] == [("c", 2), ("c", 1)]


def test_keys_that_are_written_while_the_index_is_built_are_in_it() -> None:
    machine = rig(flush_bytes=1 << 20)
    machine.write([(b"a", b"1")])
    machine.flush_overtakes()
    machine.restart()
    machine.execute_query(0)
    machine.write([(b"b", b"2")])
    machine.wait_for_the_disk()
    machine.flush_overtakes()
    for key in (b"c", b"d"):
        machine.write([(key, b"3")])
    machine.flush_overtakes()
    assert not machine.replica.store.table.unindexed
    machine.read([b"b"])
    machine.wait_for_the_disk()


def test_a_record_read_before_a_flush_is_not_used_after_it() -> None:
    machine = rig(flush_bytes=1 << 20)
    machine.write([(b"a", b"1")])
    machine.flush_overtakes()
    machine.restart()
    machine.read([b"b"])
    lookup = next(i for i, (query, _, _) in enumerate(machine.asked) if isinstance(query, Lookup))
    _, deliver, _ = machine.asked.pop(lookup)  # b is absent now; the result is delivered late
    machine.wait_for_the_disk()
    assert not machine.replica.store.table.unindexed
    machine.write([(b"b", b"2")])
    machine.flush_overtakes()
    for key in (b"c", b"d"):
        machine.write([(key, b"3")])
    machine.flush_overtakes()
    deliver([])
    machine.turn()
    machine.wait_for_the_disk()


def answer_lookups(machine: ReplicaMachine) -> None:
    while True:
        at = next((i for i, (q, _, _) in enumerate(machine.asked) if isinstance(q, Lookup)), None)
        if at is None:
            return
        query, on_done, _ = machine.asked.pop(at)
        on_done(machine.disk.answer(query).result)
        machine.turn()


def test_a_key_that_was_looked_up_before_it_was_written_is_in_the_index() -> None:
    machine = rig(flush_bytes=1 << 20)
    machine.write([(b"a", b"1")])
    machine.flush_overtakes()
    machine.restart()
    machine.replica.store.table.resize(5000)
    machine.write([(b"b", b"2")])  # the index is incomplete, so a lookup comes first
    machine.wait_for_the_disk()
    machine.flush_overtakes()
    for i in range(40):
        machine.write([(b"x%d" % i, b"")])
    machine.flush_overtakes()
    machine.wait_for_the_disk()
    assert not machine.replica.store.table.unindexed
    machine.read([b"b"])
    machine.wait_for_the_disk()


def test_two_copies_of_a_delete_prefix_delete_once() -> None:
    machine = rig(flush_bytes=1 << 20)
    machine.write([(b"p1", b"v")])
    machine.flush_overtakes()
    machine.restart()
    machine.wait_for_the_disk()
    request = DeletePrefixRequest("default", None, b"p", b"q", request_id=("u", 1))
    answers: list[Any] = []
    for _ in range(2):
        machine.send(Request.for_query(request, machine.replica.log.group.epoch, LATE_NS, calling(answers.append)))
        machine.turn()
        answer_lookups(machine)
    machine.wait_for_the_disk()
    machine.model.pop(b"p1", None)
    machine.write([(b"p1", b"new"), (b"p2", b"new")])
    machine.send(Request.for_query(request, machine.replica.log.group.epoch, LATE_NS, calling(answers.append)))
    machine.turn()
    machine.wait_for_the_disk()
    machine.read([b"p1", b"p2"])
    machine.wait_for_the_disk()
    assert [answer["deleted"] for answer in answers] == [1, 1, 1]


def test_runs_are_not_used_after_a_flush_during_a_second_lookup() -> None:
    machine = rig(flush_bytes=1 << 20)
    machine.hold_back(b"c", b"late")
    machine.write([(b"b", b"2")])
    machine.flush_overtakes()
    machine.wait_for_the_disk()
    machine.restart()
    machine.asked = [entry for entry in machine.asked if not isinstance(entry[0], KeysIn)]
    machine.arrive_late_twice()
    for _ in range(2):
        machine.execute_query(0)
        machine.deliver_result(0)
    at = next(i for i, (query, _, _) in enumerate(machine.asked) if isinstance(query, Lookup))
    query, on_done, _ = machine.asked.pop(at)
    on_done(machine.disk.answer(query).result)
    machine.turn()
    machine.flush_overtakes()
    machine.wait_for_the_disk()
    machine.flush_overtakes()
    seqs = [row[5:8] for row in machine.disk.oplog]
    assert len(seqs) == len(set(seqs))


@pytest.mark.parametrize("cache_bytes", [1, 1 << 20])
@pytest.mark.parametrize("is_cold", [False, True])
def test_nothing_that_was_read_before_a_loss_is_used_after_a_new_gain(cache_bytes: int, is_cold: bool) -> None:
    machine, keys = rig(flush_bytes=1 << 20), [b"a", b"b", b"c", b"ca", b"d"]
    machine.write([(key, b"old") for key in keys])
    machine.write_with_ttl(b"c", b"old")
    machine.flush_overtakes()
    if is_cold:
        machine.restart()
    machine.replica.store.table.resize(cache_bytes)
    machine.read(keys)
    machine.scan(b"", None, 3, False, False)
    for _ in machine.asked:
        machine.execute_query(0)
    machine.lose_and_gain(b"b", b"d", is_flushed=True)
    machine.scan_to_the_end(1, reverse=False)
    machine.read_until_all_is_answered(keys)
    machine.write([(b"c", b"new")])
    machine.expire_all(is_restarted=False)
    machine.scan_to_the_end(1, reverse=True)
    machine.the_counters_are_right()


def test_a_key_written_twice_with_the_same_expiry_gets_its_expire() -> None:
    machine = rig(flush_bytes=1 << 20)
    machine.expire_all(is_restarted=False)
    for value in (b"1", b"2"):
        machine.write_with_ttl(b"a", value)
    machine.flush_overtakes()
    machine.expire_all(is_restarted=False)
    assert machine.replica.store.table.keys == 0
