"""Measures what watchers cost writers, and how soon a watcher hears of a write.

The watchers run in another process: `python -m tests.bench.watch PREFIX…`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from typing import TYPE_CHECKING, Any

import bus_kv
from bus_kv.local.processes import Child, Guard, module_argv, module_env
from bus_kv.runtime.process import OK, add_connection, connection_of, run_process, unless_stopped
from bus_kv.tools.bench import cpu
from bus_kv.tools.bench.measure import run_callers
from bus_kv.tools.bench.workloads import Workload, load, run
from tests.bench.rounds import P50, RATE, Spread, compare, in_turn, private_cluster

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from bus_kv.client.client import Client
    from bus_kv.client.watch import Watch
    from bus_kv.local.cluster import LocalCluster
    from bus_kv.tools.bench.measure import Result
    from bus_kv.tools.bench.workloads import Data, Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

_READY = "ready"
"""The key that the watchers' process writes when all its watches have begun."""
_READY_DEADLINE_S = 60.0


async def measure_watchers(plan: Experiment, setup: Setup) -> Rows:
    """Compare puts in a cluster with watchers and in one without. Raises ClusterError."""
    data, count = plan.data(), plan.watchers
    cases = {
        "other keys": [f"other/{i}" for i in range(count)],
        "one written key each": [key.decode() for key in data.picked[:count]],
        "the same 10 written keys": [data.picked[0].decode()[:-1]] * count,
    }
    async with (
        private_cluster(setup.folder / "watched", setup.nodes) as watched,
        private_cluster(setup.folder / "alone", setup.nodes) as alone,
        Guard() as guard,
    ):
        for _, db in (watched, alone):
            await load(db, data)
        rows = []
        for name, prefixes in cases.items():
            setup.note(f"measuring {count} watchers of {name}")
            options = watched[0].connection
            argv = module_argv("tests.bench.watch", *options.argv(), *prefixes)
            log = setup.folder / "watchers.log"
            child = Child("watchers", argv, module_env() | options.env(), log, guard)
            rows += await _compare(f"{count} of {name}", watched, alone, child, plan, data)
        return [*rows, await _latency(alone[1], plan, data)]


async def _compare(
    name: str,
    watched: tuple[LocalCluster, Client],
    alone: tuple[LocalCluster, Client],
    watchers: Child,
    plan: Experiment,
    data: Data,
) -> Rows:
    cpu_us: dict[Client, list[float]] = {watched[1]: [], alone[1]: []}

    async def put(cluster: LocalCluster, db: Client) -> Result:
        pid = cluster.pids[(await db.map()).groups[0].primary]
        before_s = cpu.cpu_by_thread_s(pid)[cpu.LOOP]
        result = await run(db, Workload.PUT, data, plan.callers, plan.timing)
        puts = result.operations_per_s * (plan.timing.warmup_s + plan.timing.seconds)
        cpu_us[db].append((cpu.cpu_by_thread_s(pid)[cpu.LOOP] - before_s) * 1e6 / puts)
        return result

    async def with_watchers(_: int) -> Result:
        ready = await watched[1].watch(key=_READY)
        await watchers.start()
        try:
            await asyncio.wait_for(anext(ready), _READY_DEADLINE_S)
            return await put(*watched)
        finally:
            await watchers.stop()

    rounds = await in_turn(with_watchers, lambda _: put(*alone), plan.rounds)
    used, unused = cpu_us.values()
    ratios = [a / b for a, b in zip(used, unused, strict=True) if b] or [1.0]
    primary = {"watched": Spread.of(used), "alone": Spread.of(unused), "ratio": Spread.of(ratios)}
    return [
        {"watchers": name, "unit": RATE, **compare(rounds, "watched", "alone")},
        {"watchers": name, "unit": "primary's us/put", **primary},
    ]


async def _latency(db: Client, plan: Experiment, data: Data) -> dict[str, object]:
    """Compare the time until a lone watcher has a put with the time until the put is acknowledged."""
    watch = await db.watch(key=_READY)

    async def put_and_hear(key: str) -> None:
        await asyncio.gather(db.put(key, data.value), anext(watch))

    rounds = await in_turn(
        lambda _: run_callers(put_and_hear, [_READY], callers=1, timing=plan.timing),
        lambda _: run(db, Workload.PUT, data, 1, plan.timing),
        plan.rounds,
    )
    return {"watchers": "1, until it hears", "unit": P50, **compare(rounds, "watched", "alone", P50)}


# ---- the watchers' process ----


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.watch", description=__doc__)
    parser.add_argument("prefixes", nargs="+")
    add_connection(parser)
    arguments = parser.parse_args()
    options = connection_of(arguments, os.environ, "bus_kv watchers")

    async def follow(watch: Watch) -> None:
        async for _ in watch:
            pass

    async def watch_all() -> None:
        async with bus_kv.connect(options=options) as db:
            watches = await asyncio.gather(*map(db.watch, arguments.prefixes))
            await db.put(_READY, "")
            await asyncio.gather(*map(follow, watches))

    return run_until_stopped(watch_all)


def run_until_stopped(work: Callable[[], Coroutine[Any, Any, None]]) -> int:
    """Run a process of watchers until it gets a signal. Return its exit code."""

    async def until_stopped(stop: asyncio.Event) -> int:
        await unless_stopped(work(), stop)
        return OK

    return run_process(until_stopped)


if __name__ == "__main__":
    sys.exit(main())
