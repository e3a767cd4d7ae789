"""What the callers of `bus-kv bench` do: the workloads, the keys they pick, and a plan of how long."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Protocol

import bus_kv
from bus_kv.bench.measure import Result, Timing, pick, run_callers
from bus_kv.local.cluster import LocalCluster

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
    from pathlib import Path

    from bus_kv.client.client import Client

MANY = 1000
"""Keys of one put_many, and of one scan."""
MANY_CALLERS_MAX = 8
"""Calls of so many keys that are under way at once."""
FIXED_LAYOUT = {"groups": 1, "auto_balance": 0, "split_load_s": 10**6}
"""Knobs of a cluster in which nothing moves while it is measured."""
_SEED = 1


class Workload(StrEnum):
    ALL = "all"
    PUT = "put"
    GET = "get"
    PUT_MANY = "put_many"
    SCAN = "scan"
    MOVE = "move"

    @property
    def is_many(self) -> bool:
        return self in (Workload.PUT_MANY, Workload.SCAN)


class Distribution(StrEnum):
    UNIFORM = "uniform"
    ZIPFIAN = "zipfian"


class Store(Protocol):
    """What is measured: the Python client, or another client with these three methods."""

    @property
    def put(self) -> Callable[[Any, bytes], Awaitable[Any]]: ...
    @property
    def get(self) -> Callable[[Any], Awaitable[Any]]: ...
    @property
    def put_many(self) -> Callable[[Any], Awaitable[Any]]: ...


@dataclass(frozen=True, slots=True)
class Plan:
    workloads: Sequence[Workload]
    callers: int
    keys: int
    value_bytes: int
    distribution: Distribution
    timing: Timing
    rounds: int
    shards: Sequence[int] = ()
    keyspaces: int = 0
    groups: int = 0
    """So many shards, keyspaces and groups are compared with a single one."""

    def callers_of(self, workload: Workload) -> int:
        return min(self.callers, MANY_CALLERS_MAX) if workload.is_many else self.callers

    def data(self, prefix: str) -> Data:
        keys = [f"{prefix}{i:08d}".encode() for i in range(self.keys)]
        picked = [keys[i] for i in pick(self.keys, self.distribution, _SEED)]
        return Data(keys, picked, b"v" * self.value_bytes)


@dataclass(frozen=True, slots=True)
class Data:
    """All keys, in order; those that callers go round in; and the one value."""

    keys: Sequence[Any]
    picked: Sequence[Any]
    value: bytes

    def with_text_keys(self) -> Data:
        """For a store that does not take bytes."""
        return Data([k.decode() for k in self.keys], [k.decode() for k in self.picked], self.value)


async def measure_all(
    db: Client, plan: Plan, data: Data, note: Callable[[str], None], *, is_shared: bool
) -> list[dict[str, Any]]:
    """Each workload by one caller and by many. A cluster that others use is left without our keys."""
    note(f"loading {plan.keys:,} keys")
    await load(db, data)
    results = []
    try:
        for workload in plan.workloads:
            for callers in dict.fromkeys([1, plan.callers_of(workload)]):
                note(f"measuring {workload} with {callers} caller(s)")
                result = await run(db, workload, data, callers, plan.timing)
                results.append({"workload": str(workload), **result.to_json()})
    finally:
        if is_shared:
            await in_parts(data.keys, db.delete_many)
    return results


@asynccontextmanager
async def private_cluster(folder: Path, nodes: int) -> AsyncIterator[tuple[LocalCluster, Client]]:
    """A cluster that keeps its shards as they are, in one group, and a client of it. Raises ClusterError."""
    async with (
        LocalCluster(folder, nodes=nodes, knobs=FIXED_LAYOUT) as cluster,
        bus_kv.connect(options=cluster.connection) as db,
    ):
        await db.admin("config", {"split_mb": 0})
        yield cluster, db


async def load_into(db: Client, keyspace: str, keys: Sequence[bytes], value: bytes) -> None:
    await in_parts(keys, lambda part: db.put_many([(k, value) for k in part], keyspace=keyspace))


async def load(db: Store, data: Data) -> None:
    await in_parts(data.keys, lambda part: db.put_many([(key, data.value) for key in part]))


async def in_parts(keys: Sequence[Any], work: Callable[[Any], Awaitable[Any]]) -> None:
    parts = [keys[i : i + MANY] for i in range(0, len(keys), MANY)]
    for i in range(0, len(parts), MANY_CALLERS_MAX):
        await asyncio.gather(*(work(part) for part in parts[i : i + MANY_CALLERS_MAX]))


async def run(db: Client, workload: Workload, data: Data, callers: int, timing: Timing) -> Result:
    if workload is Workload.SCAN:
        return await _run_scan(db, data.keys, callers, timing)
    return await run_on(db, workload, data, callers, timing)


async def run_on(db: Store, workload: Workload, data: Data, callers: int, timing: Timing) -> Result:
    """Every workload but scan."""
    picked, value = data.picked, data.value
    match workload:
        case Workload.PUT:
            put = db.put
            return await run_callers(
                lambda key: put(key, value), picked, callers=callers, timing=timing
            )
        case Workload.GET:
            return await run_callers(db.get, picked, callers=callers, timing=timing)
        case Workload.PUT_MANY:
            items = [(key, value) for key in picked]
            parts = [items[i : i + MANY] for i in range(0, len(items) - MANY, MANY)]
            return await run_callers(
                db.put_many, parts, callers=callers, timing=timing, operations_per_call=MANY
            )
        case _:
            raise AssertionError(workload)


async def _run_scan(db: Client, keys: Sequence[bytes], callers: int, timing: Timing) -> Result:
    """Every call reads the next keys after its own place; the places are spread over all keys."""
    count = min(MANY, len(keys))
    last = len(keys) - count
    places = [i * last // MANY_CALLERS_MAX for i in range(MANY_CALLERS_MAX)]

    async def read(start: bytes) -> None:
        left, fields = count, {"start": start}
        while left:
            page = await db.call("scan", {**fields, "limit": left})
            left -= len(page["items"])
            fields = {"start": start, "cursor": page["cursor"]}

    return await run_callers(
        read, [keys[i] for i in places], callers=callers, timing=timing, operations_per_call=count
    )
