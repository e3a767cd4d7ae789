"""Measures what writes cost in CPU, memory and disk: `bus-kv bench --sizing`. Linux only."""

from __future__ import annotations

import asyncio
import os

import bus_kv
from bus_kv.tools.bench.cpu import cpu_s, peak_bytes
from bus_kv.tools.bench.workloads import BenchPlan, Setup

SINGLE_WRITES_MAX = 2000


async def measure_sizing(plan: BenchPlan, setup: Setup) -> list[dict[str, object]]:
    """Write keys of 16 bytes with random values: from one caller, then from many, then again. Raises ClusterError.

    A row has the CPU time per write of the primary, of a follower and of NATS, and the sizes on the primary afterwards.
    """
    async with setup.cluster() as cluster, bus_kv.connect(options=cluster.connection) as db:
        (group,) = (await db.map()).groups
        primary = group.primary
        follower = next((id for id in group.members if id != primary), None)
        names = {"primary": primary, "backup": follower, "NATS": "nats-server"}  # the names in --json
        pids = {role: cluster.pids[name] for role, name in names.items() if name}

        async def write(numbers: range) -> None:
            for number in numbers:
                await db.put(f"key:{number:012}", os.urandom(plan.value_bytes))

        rows: list[dict[str, object]] = []
        for name, count, callers in (
            ("one caller", min(plan.keys, SINGLE_WRITES_MAX), 1),
            (f"{plan.keys:,} keys", plan.keys, plan.callers),
            ("the same keys again", plan.keys, plan.callers),
        ):
            setup.note(f"writing: {name}")
            before_s = {role: cpu_s(pid) for role, pid in pids.items()}
            await asyncio.gather(*[write(range(i, count, callers)) for i in range(callers)])
            await db.sql("SELECT count(*) FROM kv")  # waits for a flush
            used_s = {role: cpu_s(pid) - before_s[role] for role, pid in pids.items()}
            sizes = {"peak RAM": peak_bytes(pids["primary"])}
            for kind in ("log", "state"):
                sizes[kind] = sum(file.stat().st_size for file in (cluster.folder / primary).glob(f"{kind}.*"))
            rows.append(
                {"writes": name}
                | {f"{role} CPU us/key": round(s * 1e6 / count) for role, s in used_s.items()}
                | {f"{kind} MB": round(size / 1e6, 1) for kind, size in sizes.items()}
            )
        return rows
