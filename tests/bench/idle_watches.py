"""Measures what idle watches cost another watch, a lock and the nodes.

The idle watches run in another process: `python -m tests.bench.idle_watches COUNT`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from statistics import median, quantiles
from time import perf_counter
from typing import TYPE_CHECKING

import bus_kv
from bus_kv.client.watch import RENEWAL_MS
from bus_kv.knobs import WAIT_MS_MAX
from bus_kv.local.processes import Child, Guard, module_argv, module_env
from bus_kv.runtime.process import add_connection, connection_of
from bus_kv.tools.bench import cpu
from tests.bench.rounds import Spread, private_cluster
from tests.bench.watch import run_until_stopped

if TYPE_CHECKING:
    from pathlib import Path

    from bus_kv.client.client import Client
    from bus_kv.client.watch import Watch
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

_READY, _KEY = "ready", "measured"
_READY_DEADLINE_S = 120.0
_BEGIN_AT_ONCE = 250
_PAUSE_S = 0.02
"""Time for a watch to send its next poll, and for a contender to join the queue of the lock."""
_PUTS_PER_TURN = 3


async def measure_idle_watches(plan: Experiment, setup: Setup) -> Rows:
    """Compare a watch and a lock beside idle watches and beside none. Raises ClusterError."""
    # In this time every idle watch renews its poll. A few need not be waited for.
    cycle_s = min(RENEWAL_MS * plan.watchers, WAIT_MS_MAX) / 1000
    idle, none = list[dict[str, float]](), list[dict[str, float]]()
    for i in range(plan.rounds):
        setup.note(f"round {i + 1}: {plan.watchers:,} idle watches, and none")
        sides = [(none, 0, plan.timing.seconds), (idle, plan.watchers, max(plan.timing.seconds, cycle_s))]
        for figures, count, seconds in sides[:: -1 if i % 2 else 1]:
            figures.append(await _measure(setup.folder / f"{i}-{count}", setup.nodes, count, seconds))
    return [_row(name, [own[name] for own in idle], [own[name] for own in none]) for name in idle[0]]


def _row(name: str, idle: list[float], none: list[float]) -> dict[str, object]:
    ratio = None if name.startswith("cores") else Spread.of([a / b for a, b in zip(idle, none, strict=True)])
    return {"measure": name, "beside idle": Spread.of(idle), "beside none": Spread.of(none), "ratio": ratio}


async def _measure(folder: Path, nodes: int, count: int, seconds: float) -> dict[str, float]:
    """Measure one side. Its cluster is new, because the polls of an earlier round would stay for their whole wait."""
    async with private_cluster(folder, nodes) as (cluster, db), Guard() as guard:
        (group,) = (await db.map()).groups
        outside = [id for id in cluster.node_ids if id not in group.members]
        gateway, options = next(iter(outside), ""), cluster.connection
        roles = {"primary": [group.primary], "followers": [id for id in group.members if id != group.primary]}
        roles |= {"other nodes": outside} if outside else {}

        def used_s() -> list[float]:
            return [sum(cpu.cpu_s(cluster.pids[id]) for id in ids) for ids in roles.values()]

        argv = module_argv("tests.bench.idle_watches", *options.argv(), f"--node={gateway}", str(count))
        watchers = Child("watchers", argv, module_env() | options.env(), folder / "watchers.log", guard)
        ready = await db.watch(key=_READY)
        await watchers.start()
        try:
            await asyncio.wait_for(anext(ready), _READY_DEADLINE_S)
            began_s, before_s = perf_counter(), used_s()
            delays_ms = await _delays_ms(db, gateway, seconds)
            cores = [(a - b) / (perf_counter() - began_s) for a, b in zip(used_s(), before_s, strict=True)]
        finally:
            await watchers.stop()
    return delays_ms | {f"cores, {role}": own for role, own in zip(roles, cores, strict=True)}


async def _delays_ms(db: Client, gateway: str, seconds: float) -> dict[str, float]:
    """Time puts until a watch has them, and releases of a lock until the next contender has it."""
    watch, end_s = await _watch_at(gateway, db.watch(key=_KEY)), perf_counter() + seconds
    heard_ms, turns_ms = list[float](), list[float]()

    async def hear() -> float:
        await anext(watch)
        return perf_counter()

    async def take_turn() -> float:
        async with db.lock(_KEY):
            return perf_counter()

    while not turns_ms or perf_counter() < end_s:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(_PUTS_PER_TURN):
                heard = tasks.create_task(hear())
                await asyncio.sleep(_PAUSE_S)
                began_s = perf_counter()
                await db.put(_KEY, "")
                heard_ms.append((await heard - began_s) * 1000)
            async with db.lock(_KEY):
                turn = tasks.create_task(take_turn())
                await asyncio.sleep(2 * _PAUSE_S)
                began_s = perf_counter()
            turns_ms.append((await turn - began_s) * 1000)
    return {
        "watch, p50 ms": median(heard_ms),
        "watch, p90 ms": quantiles(heard_ms, n=10, method="inclusive")[-1],
        "turn of a lock, p50 ms": median(turns_ms),
    }


def _watch_at(node: str, watch: Watch) -> Watch:
    """Make a watch poll at a node. By itself it would prefer a member."""
    watch._node = node
    return watch


# ---- the process of the idle watches ----


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.idle_watches", description=__doc__)
    parser.add_argument("count", type=int)
    parser.add_argument("--node", default="")
    add_connection(parser)
    arguments = parser.parse_args()
    options = connection_of(arguments, os.environ, "bus_kv idle watches")

    async def watch_all() -> None:
        async with bus_kv.connect(options=options) as db, asyncio.TaskGroup() as tasks:
            # Half of them watch one key, and half a prefix.
            watches = [db.watch(key=f"idle/{i}") if i % 2 else db.watch(f"idle/{i}/") for i in range(arguments.count)]
            for at in range(0, len(watches), _BEGIN_AT_ONCE):
                for watch in await asyncio.gather(*watches[at : at + _BEGIN_AT_ONCE]):
                    tasks.create_task(_watch_at(arguments.node, watch).__anext__())
            await db.put(_READY, "")

    return run_until_stopped(watch_all)


if __name__ == "__main__":
    sys.exit(main())
