"""The workloads of `bus-kv bench`, their parameters and their data."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Any

from bus_kv.client.client import Client
from bus_kv.client.queries import SCAN, pages
from bus_kv.local.cluster import LocalCluster
from bus_kv.protocol.requests import given
from bus_kv.tools.bench.measure import Figures, Result, Timing, pick, run_callers

MANY = 1000
"""Keys per put_many and per scan."""
MANY_CALLERS_MAX = 8
"""Maximum number of concurrent put_many or scan calls."""
FIXED_LAYOUT = {"groups": 1, "auto_balance": 0, "split_load_s": 10**6}
"""Knobs that keep shards and replicas from moving during a measurement."""
_SEED = 1


class Workload(StrEnum):
    ALL = "all"
    PUT = "put"
    GET = "get"
    PUT_MANY = "put_many"
    SCAN = "scan"
    YCSB = "ycsb"

    @property
    def is_many(self) -> bool:
        return self in (Workload.PUT_MANY, Workload.SCAN)


class Distribution(StrEnum):
    UNIFORM = "uniform"
    ZIPFIAN = "zipfian"


@dataclass(frozen=True, slots=True)
class BenchPlan:
    workloads: Sequence[Workload]
    callers: int
    keys: int
    value_bytes: int
    distribution: Distribution
    timing: Timing

    def callers_of(self, workload: Workload) -> int:
        return min(self.callers, MANY_CALLERS_MAX) if workload.is_many else self.callers

    def data(self, prefix: str = "bench/") -> Data:
        keys = [f"{prefix}{i:08d}".encode() for i in range(self.keys)]
        picked = [keys[i] for i in pick(self.keys, self.distribution, _SEED)]
        return Data(keys, picked, b"v" * self.value_bytes)


@dataclass(frozen=True, slots=True)
class Data:
    """All keys in order, the picked keys that callers cycle through, and the value of every key."""

    keys: Sequence[bytes]
    picked: Sequence[bytes]
    value: bytes


@dataclass(frozen=True, slots=True)
class Setup:
    """The environment of a measurement."""

    folder: Path
    nodes: int
    note: Callable[[str], None]
    """Prints a progress message."""

    def cluster(self, root: str = "bkv") -> LocalCluster:
        """Announce a private cluster, and return it for `async with`."""
        self.note(f"starting a private cluster of {self.nodes} node(s) in {self.folder}")
        return LocalCluster(self.folder, nodes=self.nodes, root=root, knobs=FIXED_LAYOUT)


class WorkloadFigures(Figures):
    workload: str


async def measure_all(
    db: Client, plan: BenchPlan, data: Data, note: Callable[[str], None], *, is_shared: bool
) -> list[WorkloadFigures]:
    """Measure each workload with one caller and with many. In a shared cluster, delete the keys afterwards."""
    note(f"loading {plan.keys:,} keys")
    await load(db, data)
    results: list[WorkloadFigures] = []
    try:
        for workload in plan.workloads:
            for callers in dict.fromkeys([1, plan.callers_of(workload)]):
                note(f"measuring {workload} with {callers} caller(s)")
                result = await run(db, workload, data, callers, plan.timing)
                results.append({"workload": str(workload), **result.to_json()})
    finally:
        if is_shared:
            await in_chunks(data.keys, db.delete_many)
    return results


async def load(db: Client, data: Data) -> None:
    await in_chunks(data.keys, lambda chunk: db.put_many([(key, data.value) for key in chunk]))


async def in_chunks(keys: Sequence[Any], work: Callable[[Any], Awaitable[Any]]) -> None:
    chunks = [keys[i : i + MANY] for i in range(0, len(keys), MANY)]
    for i in range(0, len(chunks), MANY_CALLERS_MAX):
        await asyncio.gather(*(work(chunk) for chunk in chunks[i : i + MANY_CALLERS_MAX]))


async def run(db: Client, workload: Workload, data: Data, callers: int, timing: Timing) -> Result:
    """Measure one workload."""
    measure = partial(run_callers, callers=callers, timing=timing)
    match workload:
        case Workload.PUT:
            put, value = db.put, data.value
            return await measure(lambda key: put(key, value), data.picked)
        case Workload.GET:
            return await measure(db.get, data.picked)
        case Workload.PUT_MANY:
            items = [(key, data.value) for key in data.picked]
            chunks = [items[i : i + MANY] for i in range(0, len(items) - MANY, MANY)]
            return await measure(db.put_many, chunks, operations_per_call=MANY)
        case Workload.SCAN:  # `MANY` keys from evenly spaced start keys
            count = min(MANY, len(data.keys))
            starts = [data.keys[i * (len(data.keys) - count) // MANY_CALLERS_MAX] for i in range(MANY_CALLERS_MAX)]

            async def read(start: bytes) -> None:
                async for _ in pages(db.call, SCAN, given(start=start), count, MANY):
                    pass

            return await measure(read, starts, operations_per_call=count)
        case _:
            raise AssertionError(workload)
