"""What the experiments share: their parameters, their cluster, and rounds that alternate between two sides."""

from __future__ import annotations

import asyncio
import os
from contextlib import asynccontextmanager
from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING

import bus_kv
from bus_kv.local.cluster import LocalCluster
from bus_kv.tools.bench.cpu import cpu_s
from bus_kv.tools.bench.workloads import FIXED_LAYOUT, BenchPlan, in_chunks

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
    from pathlib import Path

    from bus_kv.client.client import Client
    from bus_kv.tools.bench.measure import Result

    Round = Callable[[int], Awaitable[Result]]
    """A function that measures one round, given its number from 0."""

RATE, P50 = "keys/s", "p50 ms"
_IDLE_CORES = 0.03


@dataclass(frozen=True, slots=True)
class Experiment(BenchPlan):
    rounds: int
    shards: Sequence[int] = ()
    keyspaces: int = 0
    groups: int = 0
    """The numbers of shards, keyspaces and groups to compare with a single one."""
    watchers: int = 0
    small_keys: int = 0
    per_s: Sequence[int] = ()
    """Fixed rates of requests, in place of the callers."""
    knobs: Mapping[str, float] | None = None
    clients: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Spread:
    """The median and range of a value over several rounds."""

    median: float
    min: float
    max: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Spread:
        return cls(*(round(f(values), 3) for f in (median, min, max)))

    def __str__(self) -> str:
        digits = 0 if self.max >= 100 else 2
        return f"{self.median:,.{digits}f} ({self.min:,.{digits}f}–{self.max:,.{digits}f})"


def compare(rounds: Sequence[tuple[Result, Result]], first: str, second: str, unit: str = RATE) -> dict[str, Spread]:
    """Return the table columns of a comparison: each side under its name, and the ratio first / second."""
    pairs = [
        [result.latency_ms(50) if unit == P50 else result.operations_per_s for result in results] for results in rounds
    ]
    return {
        first: Spread.of([a for a, _ in pairs]),
        second: Spread.of([b for _, b in pairs]),
        "ratio": Spread.of([a / b for a, b in pairs]),
    }


async def in_turn(first: Round, second: Round, rounds: int) -> list[tuple[Result, Result]]:
    """Measure both sides in every round. The order alternates, so that drift affects both alike."""
    results = []
    for i in range(rounds):
        if i % 2:
            after = await second(i)
            results.append((await first(i), after))
        else:
            results.append((await first(i), await second(i)))
    return results


@asynccontextmanager
async def private_cluster(
    folder: Path, nodes: int, knobs: Mapping[str, float] | None = None
) -> AsyncIterator[tuple[LocalCluster, Client]]:
    """Start a cluster with one group and no automatic splits. Yield it with a client. Raises ClusterError."""
    async with (
        LocalCluster(folder, nodes=nodes, knobs={**FIXED_LAYOUT, **(knobs or {})}) as cluster,
        bus_kv.connect(options=cluster.connection) as db,
    ):
        await db.admin("config", {"split_mb": 0})
        yield cluster, db


async def until_idle(cluster: LocalCluster) -> None:
    """Wait until the nodes have finished their flushes, checkpoints and maintenance. Linux only."""
    pids = [pid for id, pid in cluster.pids.items() if id in cluster.node_ids]
    before_s = -1.0
    while (now_s := sum(map(cpu_s, pids)) / len(pids)) - before_s > _IDLE_CORES:
        before_s = now_s
        await asyncio.sleep(1.0)


async def load_varied(db: Client, keyspace: str, keys: Sequence[bytes], value_bytes: int) -> None:
    """Write random hexadecimal values, which compress to half their size."""
    await in_chunks(
        keys, lambda chunk: db.put_many([(k, os.urandom(value_bytes // 2).hex()) for k in chunk], keyspace=keyspace)
    )


async def load_into(db: Client, keyspace: str, keys: Sequence[bytes], value: bytes) -> None:
    await in_chunks(keys, lambda chunk: db.put_many([(k, value) for k in chunk], keyspace=keyspace))
