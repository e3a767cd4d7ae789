"""Measures a cluster in three regions with the files of deploy/regions: latencies, stalls, and lost regions."""

from __future__ import annotations

import asyncio
import math
import random
import time
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count, pairwise
from typing import TYPE_CHECKING

import bus_kv
from bus_kv.client import admin
from bus_kv.errors import BusKVError
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.tools.bench.workloads import FIXED_LAYOUT
from tests.bench.rounds import Spread
from tests.support.regions import REGIONS, ShippedCluster

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from bus_kv.client.client import Client
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

STALLS_S = (0.3, 0.7, 1.5, 2.5)
CUT_S = 25.0
"""Longer than NATS needs to drop the routes, and than the others should need to write again."""
SLOW_BYTES_PER_S = 50e6 / 8
_WRITE_INTERVAL_S = 0.05
_SETTLE_S = 120


@dataclass(slots=True)
class _Writes:
    """What the writers of `_Regions.writing` have seen."""

    acknowledged: dict[str, list[float]] = field(default_factory=lambda: {region: [] for region in REGIONS})
    """Region -> the start, the times of its acknowledgements, and the end."""

    def pause_s(self, *regions: str) -> float:
        """Return the longest time without an acknowledgement in one of these regions."""
        return max(b - a for region in regions for a, b in pairwise(self.acknowledged[region]))


@dataclass(slots=True)
class _Regions:
    cluster: ShippedCluster
    clients: dict[str, Client]
    keys: list[str] = field(default_factory=list)
    """Every acknowledged key."""

    async def settle(self, best: str) -> None:
        """Mend the links, and wait until the group is whole and has its primary in this region."""
        self.cluster.mend()
        db = self.clients[best]
        async with asyncio.timeout(_SETTLE_S):
            while True:
                with suppress(BusKVError):
                    map = await db.map()
                    if map.settings["primary_zones"] != [best]:
                        await db.admin("config", {"primary_zones": [best]})
                    (group,) = map.groups
                    if len(group.members) == len(REGIONS) and self.cluster.region_of(group.primary) == best:
                        await admin.replicated(db)
                        await asyncio.gather(
                            *[db.put("key", "value", consistency="all") for db in self.clients.values()]
                        )
                        return
                    await db.admin("rebalance", {})  # otherwise a region that has failed often waits five minutes
                await asyncio.sleep(0.2)

    async def gather_roles(self) -> str:
        """Move the primary and the active coordinator to the region of the map's leader, and return that region."""
        cluster = self.cluster
        region, _ = await cluster.leaders()
        others = [id for id in cluster.coordinator_ids if cluster.region_of(id) != region]
        await asyncio.gather(*[cluster.children[id].stop() for id in others])
        while (await cluster.leaders())[1] != region:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        await asyncio.gather(*map(cluster.restart, others))
        await self.settle(region)
        await asyncio.sleep(6)  # the new standbys hear a heartbeat of each node
        return region

    @asynccontextmanager
    async def writing(self) -> AsyncIterator[_Writes]:
        """Start a put of a new key in each region every 50 ms."""
        writes, prefix, puts = _Writes(), f"{time.time_ns()}", set[asyncio.Task[None]]()

        async def put(region: str, key: str) -> None:
            with suppress(BusKVError):
                await self.clients[region].put(key, "value")
                self.keys.append(key)
                writes.acknowledged[region].append(time.monotonic())

        async def write() -> None:
            for number in count():
                puts.update(asyncio.create_task(put(region, f"{prefix}-{region}-{number}")) for region in REGIONS)
                await asyncio.sleep(_WRITE_INTERVAL_S)

        def mark() -> None:
            for times in writes.acknowledged.values():
                times.append(time.monotonic())

        mark()
        writer = asyncio.create_task(write())
        try:
            await asyncio.sleep(0.5)
            yield writes
        finally:
            mark()
            for task in (writer, *puts):
                task.cancel()

    async def epoch(self) -> int:
        return (await self.clients["eu"].map()).groups[0].epoch

    async def lost(self) -> int:
        return sum(not entry.found for entry in await self.clients["eu"].get_many(self.keys))


async def measure_regions(plan: Experiment, setup: Setup) -> Rows:
    """Return one row per figure."""
    figures: dict[tuple[str, str], list[float]] = {}

    def note(trial: str, figure: str, value: float) -> None:
        figures.setdefault((trial, figure), []).append(value)
        setup.note(f"{trial}: {figure}: {value:.2f}")

    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(ShippedCluster(setup.folder, REGIONS, knobs=FIXED_LAYOUT))
        clients = {
            r: await stack.enter_async_context(bus_kv.connect(options=cluster.connection_in(r))) for r in REGIONS
        }
        regions = _Regions(cluster, clients)
        await regions.settle("eu")
        for region in REGIONS:
            for name, times_ms in (await _latencies_ms(regions, region, 10 * plan.rounds)).items():
                figures[name, f"ms in {region}"] = times_ms
        for _ in range(plan.rounds):
            await _stalls(regions, note)
            await _cuts(regions, note)
        note(f"{len(regions.keys):,} acknowledged puts", "lost", await regions.lost())
    rows = [{"trial": trial, "figure": name, "value": Spread.of(values)} for (trial, name), values in figures.items()]
    return sorted(rows, key=lambda row: [trial for trial, _ in figures].index(str(row["trial"])))


async def _latencies_ms(regions: _Regions, region: str, samples: int) -> dict[str, list[float]]:
    db, bus = regions.clients[region], NatsBus(regions.cluster.connection_in(region))
    await bus.open()
    calls: dict[str, Callable[[], Awaitable[object]]] = {
        "put": partial(db.put, "key", "value"),
        "put at ALL": partial(db.put, "key", "value", consistency="all"),
        "get": partial(db.get, "key"),
        "get at ONE": partial(db.get, "key", consistency="one"),
        "plain put": partial(bus.request, "bkv.put", b'{"key":"key","value":"value"}', 5),
        "plain get": partial(bus.request, "bkv.get", b'{"key":"key"}', 5),
        "plain get at ONE": partial(bus.request, "bkv.get", b'{"key":"key","consistency":"one"}', 5),
    }

    async def timed_ms(call: Callable[[], Awaitable[object]], after_s: float = 0) -> float:
        await asyncio.sleep(after_s)
        began_s = time.monotonic()
        await call()
        return (time.monotonic() - began_s) * 1000

    try:
        times = {name: [await timed_ms(call) for _ in range(samples)] for name, call in calls.items()}
        return times | {"get after 2 s of silence": [await timed_ms(calls["get"], 2.1) for _ in range(3)]}
    finally:
        await bus.close()


async def _stalls(regions: _Regions, note: Callable[[str, str, float], None]) -> None:
    cluster = regions.cluster
    for stall_s in STALLS_S:
        await regions.settle("eu")
        epoch = await regions.epoch()
        async with regions.writing():
            cluster.cut("eu")
            await asyncio.sleep(stall_s)
            cluster.mend()
            await asyncio.sleep(2)
        note(f"the primary's links stall for {stall_s} s", "new epochs", await regions.epoch() - epoch)
    await regions.settle("eu")
    trial, values = (
        "put_many of 30 MB on links of 50 Mbit/s",
        {f"bulk-{i}": random.randbytes(10_000) for i in range(3000)},
    )
    epoch = await regions.epoch()
    for link in cluster.links.values():
        link.bytes_per_s = SLOW_BYTES_PER_S
    async with regions.writing() as writes:
        await regions.clients["eu"].put_many(values)
    for link in cluster.links.values():
        link.bytes_per_s = math.inf
    note(trial, "longest pause of other puts, s", writes.pause_s(*REGIONS))
    note(trial, "new epochs", await regions.epoch() - epoch)


async def _cuts(regions: _Regions, note: Callable[[str, str, float], None]) -> None:
    async def cut_off(trial: str, lost: str, best: str) -> None:
        async with regions.writing() as writes:
            regions.cluster.cut(lost)
            await asyncio.sleep(CUT_S)
        note(trial, "longest pause elsewhere, s", writes.pause_s(*{*REGIONS} - {lost}))
        mended_s = time.monotonic()
        async with regions.writing() as writes:
            await regions.settle(best)
        note(trial, "from the mend until all is as before, s", time.monotonic() - mended_s)
        note(trial, "longest pause elsewhere meanwhile, s", writes.pause_s(*{*REGIONS} - {lost}))

    for lost in REGIONS:
        await regions.settle("eu")
        await cut_off(f"{lost} is cut off, and the primary is in eu", lost, "eu")
    region = await regions.gather_roles()
    await cut_off("the region of primary, coordinator and map's leader is cut off", region, region)
    await regions.settle("eu")
    async with regions.writing() as writes:
        regions.cluster.cut("eu", "ap")
        await asyncio.sleep(CUT_S)
    for region in REGIONS:
        note(f"only eu–ap is cut, for {CUT_S:.0f} s", f"longest pause in {region}, s", writes.pause_s(region))
    await regions.settle("eu")
