"""Measures a full backup, an incremental one and a restore, and the latency of puts while cuts are taken."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from tempfile import TemporaryDirectory
from time import monotonic_ns
from typing import TYPE_CHECKING

from bus_kv.errors import ShardUnavailable
from bus_kv.tools.bench.measure import run_callers
from tests.bench.move import latency_ms, writing
from tests.bench.rounds import Spread, load_varied, private_cluster

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from bus_kv.client.client import Client
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

CUT_INTERVAL_S = 0.1
CHANGES_MAX = 300_000


async def measure_backup(plan: Experiment, setup: Setup) -> Rows:
    """Spread the keys over one group per node. Raises ClusterError."""
    data, rounds = plan.data(), list[dict[str, float]]()
    async with private_cluster(setup.folder, setup.nodes) as (_, db):
        setup.note(f"loading {plan.keys:,} keys")
        groups = [f"g{i + 1}" for i in range(setup.nodes)]
        for i, group in enumerate(groups):
            await db.create_keyspace(group, group=group)
            await load_varied(db, group, data.keys[i :: setup.nodes], plan.value_bytes)
        put = partial(db.put, value=data.value, keyspace="g1")
        puts = partial(run_callers, put, data.keys[:: setup.nodes], callers=1, timing=plan.timing)
        for number in range(plan.rounds):
            setup.note(f"round {number + 1}")
            before = await puts()
            cutting = asyncio.ensure_future(_cut_for_ever(db))
            try:
                during = await puts()
            finally:
                cutting.cancel()
            figures = await _copy(db, plan, setup, groups)
            for name, percentile in (("p99", 99), ("longest", 100)):
                figures[f"{name} put without cuts, ms"] = before.latency_ms(percentile)
                figures[f"{name} put with ten cuts a second, ms"] = during.latency_ms(percentile)
            rounds.append(figures)
    return [{"figure": name, "value": Spread.of([r[name] for r in rounds])} for name in rounds[0]]


async def _cut_for_ever(db: Client) -> None:
    while True:
        with suppress(ShardUnavailable):
            await db.admin("cut", {})
        await asyncio.sleep(CUT_INTERVAL_S)


async def _copy(db: Client, plan: Experiment, setup: Setup, keyspaces: list[str]) -> dict[str, float]:
    # Imported late: pyarrow is slow to load.
    from bus_kv.tools.backup.folder import Folder
    from bus_kv.tools.backup.moment import Moment
    from bus_kv.tools.backup.restore import restore
    from bus_kv.tools.backup.take import Backup

    async def back_up(folder: Folder) -> int:
        backup = Backup(db, folder, setup.note)
        await backup.plan(keyspaces)
        return sum(file.rows for file in (await backup.take(lambda _rows: None)).files)

    async def restore_all(folder: Folder) -> int:
        await restore(db, Moment(folder, None, print), copies, replace=False, advance=lambda *_: None)
        return plan.keys

    async def delete_copies() -> None:
        for name in copies.values():
            await db.delete_keyspace(name, force=True)

    async def rate(work: Awaitable[int]) -> float:
        began_ns = monotonic_ns()
        return await work * 1e9 / (monotonic_ns() - began_ns)

    async def p99_ms(work: Awaitable[object]) -> float:
        async with writing(db, data, ["default"]) as writes:
            began_ns = monotonic_ns()
            await work
        return latency_ms(writes["default"], (began_ns, monotonic_ns()), 99)

    data, copies, figures = plan.data(), {name: f"{name}-copy" for name in keyspaces}, {}
    with TemporaryDirectory(dir=setup.folder) as path:
        full, chain = Folder(f"{path}/full"), Folder(f"{path}/chain")
        figures["p99 of other puts before, ms"] = await p99_ms(asyncio.sleep(plan.timing.seconds))
        figures["full backup, rows/s"] = await rate(back_up(full))
        figures["p99 of other puts during a full backup, ms"] = await p99_ms(back_up(chain))
        figures["restore, keys/s"] = await rate(restore_all(full))
        await delete_copies()
        figures["p99 of other puts during a restore, ms"] = await p99_ms(restore_all(full))
        await delete_copies()
        await load_varied(db, keyspaces[0], data.keys[:: len(keyspaces)][:CHANGES_MAX], plan.value_bytes)
        figures["incremental backup, rows/s"] = await rate(back_up(chain))
    return figures
