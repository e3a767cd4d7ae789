"""Measures what it costs the nodes to keep the keys of many sessions alive."""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack
from time import perf_counter
from typing import TYPE_CHECKING

from bus_kv.tools.bench import cpu
from tests.bench.rounds import Spread, private_cluster

if TYPE_CHECKING:
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

SESSION_KEYS, TTL_MS = 50, 10_000


async def measure_sessions(plan: Experiment, setup: Setup) -> Rows:
    """Return the cores that each process uses for sessions with `plan.keys` keys in all. Raises SessionLost."""
    count, value = max(plan.keys // SESSION_KEYS, 1), b"v" * plan.value_bytes
    async with private_cluster(setup.folder / "sessions", setup.nodes) as (cluster, db), AsyncExitStack() as stack:
        setup.note(f"opening {count:,} sessions of {SESSION_KEYS} keys")
        for number in range(count):
            session = await stack.enter_async_context(db.session(TTL_MS))
            # As in a registry of services, the keys of one session are not neighbours.
            await session.put_many({f"service{i}/instance{number}": value for i in range(SESSION_KEYS)})
        (group,) = (await db.map()).groups
        pids = {
            f"{id}, {'primary' if id == group.primary else 'follower'}": cluster.pids[id] for id in cluster.node_ids
        }
        pids["the client"] = os.getpid()
        await asyncio.sleep(TTL_MS / 1000)
        cores: dict[str, list[float]] = {name: [] for name in pids}
        for _ in range(plan.rounds):
            began_s, before_s = perf_counter(), {name: cpu.cpu_s(pid) for name, pid in pids.items()}
            await asyncio.sleep(plan.timing.seconds)
            for name, pid in pids.items():
                cores[name].append((cpu.cpu_s(pid) - before_s[name]) / (perf_counter() - began_s))
        keys = await db.count()
    return [{"process": name, "sessions": count, "keys": keys, "cores": Spread.of(own)} for name, own in cores.items()]
