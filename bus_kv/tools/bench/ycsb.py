"""The core workloads of the Yahoo! Cloud Serving Benchmark: `bus-kv bench ycsb`.

The mixes, distributions, keys and records follow Cooper et al., "Benchmarking Cloud Serving Systems with YCSB"
(SoCC 2010), and YCSB's files workloads/workloada to workloadf. The differences:

- A record is one JSON value, so an update writes the whole record. YCSB writes one field.
- The load writes many records per call, and its latencies are those of whole calls.
- A workload runs for a time, not for a number of operations. Its latencies cover all kinds of operation together.
- E runs on the records that D leaves; YCSB advises a new load. Its scans start at loaded records, and also return
  inserted ones.
- In a shared cluster, the keys have a prefix.
"""

from __future__ import annotations

import asyncio
import random
import struct
from base64 import b64encode
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from time import perf_counter, perf_counter_ns
from typing import assert_never

from bus_kv.client.client import Client
from bus_kv.errors import BusyError, OutcomeUnknown
from bus_kv.local.cluster import ClusterError, LocalCluster
from bus_kv.tools.bench import cpu
from bus_kv.tools.bench.measure import ZIPF_EXPONENT, Result, Timing, run_callers, run_together
from bus_kv.tools.bench.workloads import MANY, MANY_CALLERS_MAX

Show = Callable[[str, float], None]
"""Takes the name of a phase and the share of it that is done."""

FIELDS, FIELD_BYTES = 10, 100
RECORD_BYTES = FIELDS * FIELD_BYTES
SCAN_RECORDS_MAX = 100
WRITE_ATTEMPTS_MAX = 30
"""The client already retries each attempt, with pauses, until its timeout. So this is minutes of pushback."""
_PROGRESS_INTERVAL_S = 0.25
_SEED = 1


class YcsbOperation(StrEnum):
    READ = "read"
    UPDATE = "update"
    INSERT = "insert"
    SCAN = "scan"
    READ_MODIFY_WRITE = "read-modify-write"


@dataclass(frozen=True, slots=True)
class Mix:
    """`percent` of the operations are `first`, and the others are `second`."""

    percent: int
    first: YcsbOperation
    second: YcsbOperation | None = None
    prefers_latest: bool = False

    def __str__(self) -> str:
        rest = f", {100 - self.percent}% {self.second}" if self.second else ""
        return f"{self.percent}% {self.first}{' latest' if self.prefers_latest else ''}{rest}"


MIXES = {
    "A": Mix(50, YcsbOperation.READ, YcsbOperation.UPDATE),
    "B": Mix(95, YcsbOperation.READ, YcsbOperation.UPDATE),
    "C": Mix(100, YcsbOperation.READ),
    "F": Mix(50, YcsbOperation.READ, YcsbOperation.READ_MODIFY_WRITE),
    "D": Mix(95, YcsbOperation.READ, YcsbOperation.INSERT, prefers_latest=True),
    "E": Mix(95, YcsbOperation.SCAN, YcsbOperation.INSERT),
}
"""In YCSB's order: the workloads that add records come last."""


@dataclass(frozen=True, slots=True)
class YcsbRow:
    workload: str
    mix: str
    result: Result
    nodes_cpu_us: float | None
    """The CPU time of all nodes per operation. None in a shared cluster, and without /proc."""

    def to_json(self) -> dict[str, object]:
        return {"workload": self.workload, "mix": self.mix, **self.result.to_json(), "nodes_cpu_us": self.nodes_cpu_us}


async def measure_ycsb(
    table: YcsbTable, callers: int, timing: Timing, cluster: LocalCluster | None, show: Show
) -> list[YcsbRow]:
    """Load the table and run each workload. Without a private `cluster`, delete the records afterwards."""

    async def row(name: str, mix: str, work: Callable[[], Awaitable[Result]]) -> YcsbRow:
        before_s = _nodes_cpu_s(cluster)
        result = await work()
        after_s = _nodes_cpu_s(cluster)
        if before_s is None or after_s is None:
            return YcsbRow(name, mix, result, None)
        return YcsbRow(name, mix, result, round((after_s - before_s) * 1e6 / result.operations, 1))

    def run(mix: Mix, seconds: float) -> Awaitable[Result]:
        return run_callers(table.operate, [mix], callers=callers, timing=Timing(0.0, seconds))

    try:
        loading = partial(table.load, callers, partial(show, f"loading {table.loaded:,} records"))
        rows = [await row("load", f"100% insert, {MANY:,} per call", loading)]
        for name, mix in MIXES.items():
            ticker = asyncio.create_task(_tick(partial(show, f"workload {name}: {mix}"), timing))
            try:
                if timing.warmup_s:  # a run of its own, so that its CPU time is not counted
                    await run(mix, timing.warmup_s)
                rows.append(await row(name, str(mix), partial(run, mix, timing.seconds)))
            finally:
                ticker.cancel()
        return rows
    finally:
        if cluster is None:
            await table.delete(partial(show, "deleting the records"))


def _nodes_cpu_s(cluster: LocalCluster | None) -> float | None:
    if cluster is None or not cpu.is_available():
        return None
    try:
        return sum(cpu.cpu_s(cluster.pids[id]) for id in cluster.node_ids)
    except OSError:
        raise ClusterError("; ".join(cluster.obituaries().values()) or "a node exited during the measurement") from None


async def _tick(show: Callable[[float], None], timing: Timing) -> None:
    started_s = perf_counter()
    while True:
        show(min((perf_counter() - started_s) / (timing.warmup_s + timing.seconds), 1.0))
        await asyncio.sleep(_PROGRESS_INTERVAL_S)


# ---- operations ----


class YcsbTable:
    """YCSB's table. A record's key follows from its number, so no list of keys is kept."""

    def __init__(self, db: Client, records: int, prefix: str = "") -> None:
        self.loaded = records
        self._db = db
        self._prefix = f"{prefix}user".encode()
        self._rng = random.Random(_SEED)
        self._begun = 0
        """The records below this number may exist."""
        self._readable = Zipfian(records)
        """The records below its count do exist."""
        self._early: set[int] = set()
        """Inserts that were acknowledged before one with a lower number."""

    def key(self, number: int) -> bytes:
        return b"%b%d" % (self._prefix, fnv(number))

    async def load(self, callers: int, show: Callable[[float], None]) -> Result:
        async def insert(numbers: range) -> None:
            self._begun = max(self._begun, numbers.stop)
            await _write(self._db.put_many, [(self.key(n), record(self._rng)) for n in numbers])

        return await _in_chunks(self.loaded, insert, callers, show)

    async def delete(self, show: Callable[[float], None]) -> None:
        async def delete(numbers: range) -> None:
            await _write(self._db.delete_many, [*map(self.key, numbers)])

        await _in_chunks(self._begun, delete, MANY_CALLERS_MAX, show)

    async def operate(self, mix: Mix) -> None:
        """Run one random operation of the mix."""
        db, rng = self._db, self._rng
        operation = mix.second if mix.second and rng.random() * 100 >= mix.percent else mix.first
        match operation:
            case YcsbOperation.READ:
                await db.get(self._pick(mix))
            case YcsbOperation.UPDATE:
                await _write(db.put, self._pick(mix), record(rng))
            case YcsbOperation.READ_MODIFY_WRITE:  # without a condition, as in YCSB
                key = self._pick(mix)
                await db.get(key)
                await _write(db.put, key, record(rng))
            case YcsbOperation.SCAN:
                end = self._prefix + b":"  # sorts after all digits, and keeps the scan out of other users' keys
                async for _ in db.scan(self._pick(mix), end, limit=rng.randint(1, SCAN_RECORDS_MAX)):
                    pass
            case YcsbOperation.INSERT:
                await self._insert()
            case _:
                assert_never(operation)

    def _pick(self, mix: Mix) -> bytes:
        if mix.prefers_latest:
            return self.key(self._readable.count - 1 - self._readable.rank(self._rng.random()))
        return self.key(fnv(_SCRAMBLED.rank(self._rng.random())) % self.loaded)

    async def _insert(self) -> None:
        number = self._begun
        self._begun += 1
        await _write(self._db.put, self.key(number), record(self._rng))
        # Inserts finish in any order, and a read must not pick a record that is still on its way.
        self._early.add(number)
        count = self._readable.count
        while count in self._early:
            self._early.remove(count)
            count += 1
        self._readable = Zipfian(count)


async def _in_chunks(
    count: int, work: Callable[[range], Awaitable[None]], callers: int, show: Callable[[float], None]
) -> Result:
    """Run `work` on the numbers below `count`. Each caller holds one chunk at a time, which bounds the memory."""
    starts = range(0, count, MANY)
    callers, waiting = min(callers, MANY_CALLERS_MAX, len(starts)), iter(starts)
    latencies_ns: list[int] = []

    async def loop() -> None:
        for start in waiting:
            started_ns = perf_counter_ns()
            await work(range(start, min(start + MANY, count)))
            latencies_ns.append(perf_counter_ns() - started_ns)
            show(len(latencies_ns) / len(starts))

    show(0.0)
    started_s = perf_counter()
    await run_together(loop() for _ in range(callers))
    return Result(callers, count, perf_counter() - started_s, sorted(latencies_ns))


async def _write(call: Callable[..., Awaitable[object]], *arguments: object) -> None:
    """Repeat a write while the cluster pushes back, as it does when writes outrun its flushes. A repeat is harmless."""
    for _ in range(WRITE_ATTEMPTS_MAX - 1):
        with suppress(BusyError, OutcomeUnknown):
            await call(*arguments)
            return
    await call(*arguments)


# ---- records and distributions ----

_RECORD = b"{%b}" % b",".join(b'"field%d":"%%b"' % i for i in range(FIELDS))
_split_fields = struct.Struct(f"{FIELD_BYTES}s" * FIELDS).unpack


def record(rng: random.Random) -> bytes:
    """Return a JSON object of fields with random text. Each is new, so that storage cannot compress repeats."""
    return _RECORD % _split_fields(b64encode(rng.randbytes(RECORD_BYTES * 3 // 4)))


def fnv(number: int) -> int:
    """Return YCSB's `fnvhash64`: FNV-1a of eight bytes, as the absolute value of a signed number."""
    hashed = 0xCBF29CE484222325
    for byte in number.to_bytes(8, "little"):
        hashed = (hashed ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return hashed if hashed < 1 << 63 else (1 << 64) - hashed


class Zipfian:
    """Zipfian ranks below `count`, in constant time and space. Rank 0 is the most frequent.

    From Gray et al., "Quickly Generating Billion-Record Synthetic Databases" (SIGMOD 1994).
    """

    def __init__(self, count: int) -> None:
        self.count = count
        self._zeta = zeta(count)
        self._eta = (1 - (2 / count) ** (1 - ZIPF_EXPONENT)) / (1 - _ZETA_OF_TWO / self._zeta)

    def rank(self, uniform: float) -> int:
        """Return the rank for a random number in [0, 1)."""
        weight = uniform * self._zeta
        if weight < _ZETA_OF_TWO:
            return 0 if weight < 1 else 1
        share: float = (self._eta * (uniform - 1) + 1) ** (1 / (1 - ZIPF_EXPONENT))
        return min(int(self.count * share), self.count - 1)  # the share may be rounded up to 1


def zeta(count: int) -> float:
    """Return the sum of 1 / n**0.99 for n from 1 to `count`. The Euler-Maclaurin formula saves adding the terms."""
    s = ZIPF_EXPONENT
    last: float = count**-s
    return _RIEMANN_ZETA + last * (count / (1 - s) + 1 / 2 - s / (12 * count))


_RIEMANN_ZETA = -99.4235129777282
"""Riemann's zeta function at 0.99."""
_ZETA_OF_TWO = 1 + 0.5**ZIPF_EXPONENT
_SCRAMBLED = Zipfian(10**10)
"""YCSB draws from this many ranks whatever the number of records, and hashes the rank to a record."""
