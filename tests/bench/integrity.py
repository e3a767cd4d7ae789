"""What checksums and scrubs cost: `release` and `scrub`."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from functools import partial
from time import monotonic_ns
from typing import TYPE_CHECKING

from bus_kv.local.nats_server import NatsServer
from bus_kv.tools.bench.workloads import FIXED_LAYOUT, Workload
from bus_kv.tools.cli.command import CommandFailed
from nodes.storage.state.store import CHECKPOINT_IDLE_S
from tests.bench.move import latency_ms, writing
from tests.bench.rounds import Spread, load_varied, private_cluster, until_idle
from tests.bench.stores import FLUSH_DUE_S, Store, Stores, build_generator, settle
from tests.support.releases import MixedCluster, Release, find_release, install

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from bus_kv.client.client import Client
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

_KNOBS = {**FIXED_LAYOUT, "heartbeat_interval_s": 5, "lease_s": 3, "layout_wait_s": 10}
"""The timers are those of production, because idle work would dilute the ratio."""
_SMALL_CACHE = {"cache_bytes": 256 << 10}
"""Almost every get goes to the disk."""
_CHECKPOINT_DUE_S = FLUSH_DUE_S + CHECKPOINT_IDLE_S + 2
_POLL_S = 0.1


async def measure_release(plan: Experiment, setup: Setup) -> Rows:
    """Compare the CPU time of all nodes per call with that of the last release.

    The two clusters run at the same time, because a machine's speed can change by 20 % within seconds. A round of puts
    ends when the nodes are quiet again, and so includes its flushes and checkpoints. Raises CommandFailed.
    """
    ref = find_release()
    if ref is None:
        raise CommandFailed("UNSUPPORTED", "the git history has no release: set BUS_KV_PREVIOUS to a commit")
    release, rows = await asyncio.to_thread(install, ref), []
    stores = Stores(plan, await build_generator(setup, []))
    for workload in plan.workloads:
        store_of = partial(_store, setup, release, workload)
        async with store_of(is_old=False) as new, store_of(is_old=True) as old:
            setup.note(f"loading {plan.keys:,} keys")
            await asyncio.gather(stores.fill(new, plan.keys), stores.fill(old, plan.keys))
            await asyncio.gather(settle(new), settle(old))
            costs_us: dict[str, list[float]] = {new.name: [], old.name: []}
            for i in range(plan.rounds):
                setup.note(f"round {i + 1} of {plan.rounds}: {workload}s")
                both = (old, new) if i % 2 else (new, old)
                loads = [stores.measure(store, workload, plan.callers, plan.timing, i, *plan.per_s) for store in both]
                for store, load in zip(both, await asyncio.gather(*loads), strict=True):
                    costs_us[store.name].append(load.servers_cpu_s * 1e6 / load.succeeded)
        ratios = [a / b for a, b in zip(*costs_us.values(), strict=True)]
        rows.append(
            {
                "CPU of the nodes, µs per": "put" if workload is Workload.PUT else "get from disk",
                **{name: Spread.of(own) for name, own in costs_us.items()},
                "ratio": Spread.of(ratios),
                "ratio of the sums": round(sum(costs_us[new.name]) / sum(costs_us[old.name]), 3),
            }
        )
    return rows


@asynccontextmanager
async def _store(setup: Setup, release: Release, workload: Workload, *, is_old: bool) -> AsyncIterator[Store]:
    """Run a cluster on a NATS server of its own. Only the CPU time of its nodes counts."""
    name, nodes = release.version if is_old else "this tree", [f"n{i + 1}" for i in range(setup.nodes)]
    folder = setup.folder.absolute() / workload / ("old" if is_old else "new")
    async with NatsServer(folder / "nats") as server:
        cluster = MixedCluster(server.url, "bkv", folder, _KNOBS if workload is Workload.PUT else _KNOBS | _SMALL_CACHE)
        cluster.previous, cluster.old, cluster.fresh = release, {"c1", *nodes} if is_old else set(), True
        await cluster.open()
        try:
            cluster.start_coordinator()
            for node in nodes:
                cluster.start_node(node)
            await cluster.wait_formed()
            await cluster.admin("config", split_mb=0)
            yield Store(name, name, "plain", [server.url], frozenset(map(cluster.pid, nodes)), _CHECKPOINT_DUE_S)
        finally:
            await cluster.close()


async def measure_scrub(plan: Experiment, setup: Setup) -> Rows:
    """Compare the p99 of puts during scrubs with that in equally long times between them. Raises ClusterError."""
    data, durations_s = plan.data(), list[float]()
    p99s_ms: dict[str, list[float]] = {"during a scrub": [], "without": []}
    async with private_cluster(setup.folder, setup.nodes) as (cluster, db):
        setup.note(f"loading {plan.keys:,} keys")
        await load_varied(db, "default", data.keys, plan.value_bytes)
        await asyncio.sleep(FLUSH_DUE_S)
        await until_idle(cluster)
        async with writing(db, data, ["default"]) as writes:
            for i in range(plan.rounds):
                setup.note(f"round {i + 1} of {plan.rounds}")
                began_ns, scrubs = monotonic_ns(), 0
                while monotonic_ns() - began_ns < plan.timing.seconds * 1e9:
                    await _scrub(db)
                    scrubs += 1
                ended_ns = monotonic_ns()
                await asyncio.sleep((ended_ns - began_ns) / 1e9)
                durations_s.append((ended_ns - began_ns) / 1e9 / scrubs)
                for own, window in zip(
                    p99s_ms.values(), [(began_ns, ended_ns), (ended_ns, monotonic_ns())], strict=True
                ):
                    own.append(latency_ms(writes["default"], window, 99))
    ratio = Spread.of([a / b for a, b in zip(*p99s_ms.values(), strict=True)])
    p99s = {f"p99 ms {name}": Spread.of(own) for name, own in p99s_ms.items()}
    return [{"keys": plan.keys, "a scrub, s": Spread.of(durations_s), **p99s, "ratio": ratio}]


async def _scrub(db: Client) -> None:
    status = await db.scrub()
    while status.scrub.is_running:
        await asyncio.sleep(_POLL_S)
        status = await db.scrub(begin=False)
