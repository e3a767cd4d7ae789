"""Measures the pause of writes at QUORUM when the primary's disk stalls, and when a second node fails."""

from __future__ import annotations

import asyncio
import math
from contextlib import asynccontextmanager, closing, suppress
from itertools import count, pairwise
from time import monotonic
from typing import TYPE_CHECKING

from bus_kv.errors import BusKVError
from bus_kv.tools.cli.command import CommandFailed
from tests.bench.rounds import Spread, private_cluster
from tests.support.faultfs import FaultyDisk, why_no_fuse

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from bus_kv.client.client import Client
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

_CALLERS = 8
_AWAY_S = 6.0
"""How long the follower is down before the second failure."""


async def measure_disks(plan: Experiment, setup: Setup) -> Rows:
    """Measure each fault in a new cluster per round. Raises ClusterError and CommandFailed."""
    if missing := why_no_fuse():
        raise CommandFailed("UNSUPPORTED", f"disks needs {missing}")
    rows: Rows = []
    for fault, fsync_s in {"hung disk": math.inf, "2 s per fsync": 2.0, "second failure": 0}.items():
        pauses_s = []
        for i in range(plan.rounds):
            setup.note(f"{fault}, round {i + 1}")
            folder = setup.folder / f"{len(rows)}-{i}"
            pauses_s.append(await (_stall(plan, folder, fsync_s) if fsync_s else _fail_twice(plan, folder)))
        rows.append({"fault": fault, "longest pause, s": Spread.of(pauses_s)})
    return rows


async def _stall(plan: Experiment, folder: Path, fsync_s: float) -> float:
    with closing(FaultyDisk(folder / "n1")) as disk:
        async with private_cluster(folder, 3) as (cluster, db):
            await db.admin("transfer", {"shard": "g1", "to": "n1"})
            async with _writing(db) as acknowledged_s:
                await asyncio.sleep(plan.timing.warmup_s)
                disk.delay(fsync_s)
                pause_s = await _longest_pause_s(plan, acknowledged_s)
            await cluster.kill("n1")
    return pause_s


async def _fail_twice(plan: Experiment, folder: Path) -> float:
    async with private_cluster(folder, 3) as (cluster, db), _writing(db) as acknowledged_s:
        await db.admin("transfer", {"shard": "g1", "to": "n1"})
        await cluster.kill("n3")
        await asyncio.sleep(_AWAY_S)
        await cluster.restart("n3")
        while (folder / "n3.log").read_text().count("connected to NATS") < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        await cluster.kill("n1")
        return await _longest_pause_s(plan, acknowledged_s)


@asynccontextmanager
async def _writing(db: Client) -> AsyncIterator[list[float]]:
    """Put keys during the block. Yield the times of the acknowledgements."""
    acknowledged_s: list[float] = []

    async def write(caller: int) -> None:
        for number in count():
            with suppress(BusKVError):
                await db.put(f"{caller}/{number % 1000}", "v" * 100)
                acknowledged_s.append(monotonic())

    async with asyncio.TaskGroup() as group:
        callers = [group.create_task(write(caller)) for caller in range(_CALLERS)]
        yield acknowledged_s
        for caller in callers:
            caller.cancel()


async def _longest_pause_s(plan: Experiment, acknowledged_s: list[float]) -> float:
    """Return the longest time without an acknowledgement from now on. Wait until writes have gone on for a while."""
    acknowledged_s[:] = [monotonic()]
    await asyncio.sleep(plan.timing.seconds)
    while monotonic() - acknowledged_s[-1] > 0.1 and monotonic() - acknowledged_s[0] < 60:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    return max(end - start for start, end in pairwise([*acknowledged_s, monotonic()]))
