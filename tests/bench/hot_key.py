"""Measures the attempts that `update` and `run` need when many callers change one key."""

from __future__ import annotations

import asyncio
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from time import perf_counter
from typing import TYPE_CHECKING

import bus_kv
from tests.bench.rounds import private_cluster

if TYPE_CHECKING:
    from threading import Barrier

    from bus_kv.runtime.connection import ConnectOptions
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment


@dataclass(frozen=True)
class Crowd:
    method: str
    processes: int
    tasks: int
    """In each process."""
    calls: int
    """Of each task, one after the other."""
    function_ms: int = 0


@dataclass
class Effort:
    attempts: int = 0
    failed: int = 0
    calls_s: list[float] = field(default_factory=list)
    total_s: float = 0.0


CROWDS = [
    Crowd(method, *shape)
    for method in ("update", "run")
    for shape in ((16, 1, 25), (16, 1, 25, 20), (16, 25, 1), (1, 16, 25), (1, 250, 1, 20))
]


async def measure_hot_key(plan: Experiment, setup: Setup) -> Rows:
    rows, context, loop = [], multiprocessing.get_context("spawn"), asyncio.get_running_loop()
    with context.Manager() as manager, ProcessPoolExecutor(16, context) as pool:
        async with private_cluster(setup.folder / "hot-key", setup.nodes) as (cluster, db):
            for crowd in CROWDS * plan.rounds:
                setup.note(str(crowd))
                await db.put("hot", "0")
                arguments = (cluster.connection, crowd, manager.Barrier(crowd.processes, timeout=300))
                jobs = [loop.run_in_executor(pool, _process, *arguments) for _ in range(crowd.processes)]
                efforts = await asyncio.gather(*jobs)
                calls_s, failed = [s for own in efforts for s in own.calls_s], sum(own.failed for own in efforts)
                assert (await db.get("hot")).text == str(len(calls_s) - failed)
                results = {
                    "attempts per call": round(sum(own.attempts for own in efforts) / len(calls_s), 2),
                    "failed": failed,
                    "longest call s": round(max(calls_s), 2),
                    "total s": round(max(own.total_s for own in efforts), 2),
                }
                rows.append(vars(crowd) | results)
    return rows


def _process(options: ConnectOptions, crowd: Crowd, start: Barrier) -> Effort:
    return asyncio.run(_client(options, crowd, start))


async def _client(options: ConnectOptions, crowd: Crowd, start: Barrier) -> Effort:
    effort = Effort()

    async def add_one(number: int | None) -> int:
        effort.attempts += 1
        await asyncio.sleep(crowd.function_ms / 1000)
        return (number or 0) + 1

    async def work(tx: bus_kv.HandleTransaction[int]) -> None:
        tx.put("hot", await add_one((await tx.get("hot")).value))

    async def call_repeatedly() -> None:
        for _ in range(crowd.calls):
            called_s = perf_counter()
            try:
                await (numbers.update("hot", add_one) if crowd.method == "update" else numbers.run(work))
            except bus_kv.Conflict:
                effort.failed += 1
            effort.calls_s.append(perf_counter() - called_s)

    async with bus_kv.connect(options=options) as db:
        numbers = db.keyspace("default", type=int)
        await numbers.get("hot")
        await asyncio.to_thread(start.wait)
        began_s = perf_counter()
        await asyncio.gather(*[call_repeatedly() for _ in range(crowd.tasks)])
        effort.total_s = perf_counter() - began_s
    return effort
