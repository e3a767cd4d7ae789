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
    from bus_kv.client.client import Client
    from bus_kv.tools.bench.workloads import Rows, Setup
    from tests.bench.rounds import Experiment

CUT_INTERVAL_S = 0.1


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
    from bus_kv.tools.backup.restore import restore
    from bus_kv.tools.backup.take import Backup

    data, spans = plan.data(), dict[str, tuple[int, int, int]]()
    with TemporaryDirectory(dir=setup.folder) as path:
        folder = Folder(path)
        async with writing(db, data, ["default"]) as writes:
            began_ns = monotonic_ns()
            await asyncio.sleep(plan.timing.seconds)
            figures = {"p99 of other puts before, ms": latency_ms(writes["default"], (began_ns, monotonic_ns()), 99)}
            for kind in ("full backup", "incremental backup"):
                if spans:
                    await load_varied(db, keyspaces[0], data.keys[:: len(keyspaces)], plan.value_bytes)
                began_ns, backup = monotonic_ns(), Backup(db, folder, setup.note)
                await backup.plan(keyspaces)
                manifest = await backup.take(lambda _rows: None)
                spans[kind] = began_ns, monotonic_ns(), sum(file.rows for file in manifest.files)
            began_ns, names = monotonic_ns(), {name: f"{name}-copy" for name in keyspaces}
            await restore(db, folder, manifest, names, replace=False, advance=lambda *_: None)
            spans["restore"] = began_ns, monotonic_ns(), plan.keys
    for kind, (began_ns, ended_ns, rows) in spans.items():
        figures[f"{kind}, rows/s"] = rows * 1e9 / (ended_ns - began_ns)
        figures[f"p99 of other puts during the {kind}, ms"] = latency_ms(writes["default"], (began_ns, ended_ns), 99)
    for name in names.values():
        await db.delete_keyspace(name, force=True)
    return figures
