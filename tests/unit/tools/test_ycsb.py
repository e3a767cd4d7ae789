"""The distributions, mixes and records of `bus-kv bench ycsb`."""

import asyncio
import json
import random
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

from bus_kv.errors import Forbidden, OutcomeUnknown, Overloaded
from bus_kv.tools.bench.measure import Timing
from bus_kv.tools.bench.workloads import MANY, MANY_CALLERS_MAX
from bus_kv.tools.bench.ycsb import MIXES, WRITE_ATTEMPTS_MAX, YcsbTable, Zipfian, measure_ycsb, record, zeta

RECORDS, OPERATIONS = 1000, 5000
YCSB_ZETA = 26.46902820178302
"""The sum over 10**10 ranks in YCSB's ScrambledZipfianGenerator."""


class Store:
    """A client that notes its calls. Puts finish out of order, and a get of a missing key fails."""

    def __init__(self, *failures: Exception | None) -> None:
        self.keys: set[bytes] = set()
        self.calls: list[tuple[str, bytes]] = []
        self.scans: list[tuple[bytes, int]] = []
        self.loading = self.loading_max = 0
        self._failures = iter(failures)
        self._rng = random.Random(1)

    async def get(self, key: bytes) -> None:
        assert key in self.keys
        self.calls.append(("get", key))

    async def put(self, key: bytes, _: bytes) -> None:
        self.calls.append(("update" if key in self.keys else "insert", key))
        for _turn in range(self._rng.randrange(4)):
            await asyncio.sleep(0)
        self.keys.add(key)

    async def scan(self, start: bytes, end: bytes, limit: int) -> AsyncIterator[None]:
        assert start in self.keys
        self.calls.append(("scan", start))
        self.scans.append((end, limit))
        yield

    async def put_many(self, items: list[tuple[bytes, bytes]]) -> None:
        self.keys.add(items[0][0])  # a call that fails may have written some keys
        if failure := next(self._failures, None):
            raise failure
        self.loading += len(items)
        self.loading_max = max(self.loading_max, self.loading)
        await asyncio.sleep(0)
        self.loading -= len(items)
        self.keys |= {key for key, _ in items}

    async def delete_many(self, keys: list[bytes]) -> None:
        self.keys -= {*keys}


def ignore(*_: object) -> None:
    pass


async def loaded(store: Any, records: int = RECORDS) -> YcsbTable:
    table = YcsbTable(store, records)
    await table.load(256, ignore)
    return table


async def after(workload: str, callers: int = 1) -> tuple[Store, YcsbTable]:
    store = Store()
    table = await loaded(store)

    async def caller() -> None:
        for _ in range(OPERATIONS // callers):
            await table.operate(MIXES[workload])

    await asyncio.gather(*(caller() for _ in range(callers)))
    return store, table


async def test_keys_are_those_of_ycsb():
    table = await loaded(Store(), 1)
    assert [table.key(0), table.key(1)] == [b"user6284781860667377211", b"user8517097267634966620"]


def test_a_record_has_ten_different_fields_of_100_bytes():
    rng = random.Random(1)
    first, second = json.loads(record(rng)), json.loads(record(rng))
    assert {name: len(text) for name, text in first.items()} == {f"field{i}": 100 for i in range(10)}
    assert len({*first.values(), *second.values()}) == 20


def test_zeta_is_the_sum_of_the_weights():
    assert zeta(1000) == pytest.approx(sum(n**-0.99 for n in range(1, 1001)), rel=1e-9)
    assert zeta(10**10) == pytest.approx(YCSB_ZETA, rel=1e-9)


@pytest.mark.parametrize("count", [1, 2, 3, 1000, 5_000_000])
def test_ranks_span_their_range(count: int):
    zipfian = Zipfian(count)
    assert (zipfian.rank(0.0), zipfian.rank(1 - 2**-53)) == (0, count - 1)


@pytest.mark.parametrize("hottest", [1, 2, 100, 100_000])
def test_ranks_follow_zipfs_law(hottest: int):
    zipfian = Zipfian(5_000_000)
    share = sum(zipfian.rank(i / 2000) < hottest for i in range(2000)) / 2000
    assert share == pytest.approx(zeta(hottest) / zeta(5_000_000), abs=0.012)


@pytest.mark.parametrize(
    ("workload", "shares"),
    [
        ("A", {"get": 0.5, "update": 0.5}),
        ("B", {"get": 0.95, "update": 0.05}),
        ("C", {"get": 1.0}),
        ("D", {"get": 0.95, "insert": 0.05}),
        ("E", {"scan": 0.95, "insert": 0.05}),
        ("F", {"get": 1.0, "update": 0.5}),
    ],
)
async def test_a_workload_has_its_standard_mix(workload: str, shares: dict[str, float]):
    store, _ = await after(workload)
    counts = Counter(call for call, _ in store.calls)
    assert {call: count / OPERATIONS for call, count in counts.items()} == pytest.approx(shares, abs=0.02)


async def test_hot_records_are_scattered_and_as_hot_as_in_ycsb():
    store, table = await after("C")
    counts = Counter(key for _, key in store.calls)
    ((hottest, count),) = counts.most_common(1)
    assert hottest == table.key(6284781860667377211 % RECORDS)
    assert count / OPERATIONS == pytest.approx(1 / YCSB_ZETA, abs=0.01)
    assert len(counts) > 0.9 * RECORDS


async def test_read_modify_write_writes_the_record_that_it_read():
    store, _ = await after("F")
    assert all(store.calls[i - 1] == ("get", key) for i, (call, key) in enumerate(store.calls) if call == "update")


async def test_latest_prefers_the_newest_record():
    store, table = await after("D")
    newest, hits = table.key(RECORDS - 1), []
    for call, key in store.calls:
        if call == "insert":
            newest = key
        else:
            hits.append(key == newest)
    assert sum(hits) / len(hits) == pytest.approx(1 / zeta(RECORDS), abs=0.02)


async def test_latest_reads_only_records_whose_insert_has_finished():
    store, table = await after("D", callers=20)
    assert ("get", table.key(RECORDS + 100)) in store.calls


async def test_scans_have_1_to_100_records_and_end_with_the_table():
    store, _ = await after("E")
    assert {limit for _, limit in store.scans} == {*range(1, 101)}
    assert all(b"user" + b"9" * 19 < end <= b"uses" for end, _ in store.scans)


async def test_the_load_streams_and_outlasts_pushback():
    store, records = Store(Overloaded("busy"), Overloaded("busy"), OutcomeUnknown("no reply")), 10 * MANY + 1
    await loaded(store, records)
    assert len(store.keys) == records
    assert store.loading_max == MANY_CALLERS_MAX * MANY


async def test_the_load_gives_up_if_pushback_never_ends():
    with pytest.raises(Overloaded):
        await loaded(Store(*[Overloaded("busy")] * WRITE_ATTEMPTS_MAX))


async def test_inserted_records_are_deleted_too():
    store, table = await after("D")
    await table.delete(ignore)
    assert store.keys == set()


async def test_a_load_that_fails_leaves_nothing_in_a_shared_cluster():
    store: Any = Store(None, Forbidden("no"))
    with pytest.raises(Forbidden):
        await measure_ycsb(YcsbTable(store, 5_000_000), 1, Timing(0.0, 0.0), None, ignore)
    assert store.keys == set()
