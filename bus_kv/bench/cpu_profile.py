"""Where the CPU of an operation goes: every process of a cluster and its threads, while many callers are busy."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

import bus_kv
from bus_kv.bench import cpu
from bus_kv.bench.measure import Timing
from bus_kv.bench.workloads import FIXED_LAYOUT, Workload, load, run
from bus_kv.local.cluster import ClusterError, LocalCluster

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from bus_kv.bench.workloads import Data, Plan
    from bus_kv.client.client import Client

_ALL_THREADS = "all"
_NATS = "nats-server"


async def measure_profile(
    folder: Path, plan: Plan, nodes: int, note: Callable[[str], None]
) -> list[dict[str, Any]]:
    """One profile for each workload of the plan, of a cluster that is started for it. Raises ClusterError.

    `role` is that of a node in its groups, `cpu_us` is per operation.
    """
    note(f"starting a private cluster of {nodes} node(s) in {folder}")
    async with (
        LocalCluster(folder, nodes=nodes, knobs=FIXED_LAYOUT) as cluster,
        bus_kv.connect(options=cluster.connection) as db,
    ):
        data = plan.data("bench/")
        note(f"loading {plan.keys:,} keys")
        await load(db, data)
        return [
            await _profile(cluster, db, workload, data, plan, note) for workload in plan.workloads
        ]


async def _profile(
    cluster: LocalCluster, db: Client, workload: Workload, data: Data, plan: Plan,
    note: Callable[[str], None],
) -> dict[str, Any]:  # fmt: skip
    callers = plan.callers_of(workload)
    note(f"measuring {workload} with {callers} caller(s)")
    await run(db, workload, data, callers, Timing(0.0, plan.timing.warmup_s))
    pids = {"client": os.getpid(), **cluster.pids}
    before_s = _used_s(pids, cluster)
    result = await run(db, workload, data, callers, Timing(0.0, plan.timing.seconds))
    used_s = {part: s - before_s[part] for part, s in _used_s(pids, cluster).items()}
    roles = _roles(await db.map())

    def cost(seconds: float) -> dict[str, float]:
        return {"cpu_us": seconds * 1e6 / result.operations, "cores": seconds / result.seconds}

    return {
        "workload": str(workload),
        "callers": callers,
        "operations_per_s": round(result.operations_per_s, 1),
        **cost(sum(used_s.values())),
        "parts": [
            {"process": process, "role": roles.get(process), "thread": thread, **cost(s)}
            for (process, thread), s in used_s.items()
        ],
    }


def _used_s(pids: dict[str, int], cluster: LocalCluster) -> dict[tuple[str, str], float]:
    """CPU time so far by (process, kind of thread). Raises ClusterError when a process has ended."""
    used_s: dict[tuple[str, str], float] = {}
    try:
        for process, pid in pids.items():
            if process.startswith(_NATS):
                used_s[process, _ALL_THREADS] = cpu.cpu_s(pid)
            else:
                by_thread = cpu.cpu_by_thread_s(pid)
                used_s |= {(process, thread): s for thread, s in by_thread.items()}
    except OSError:
        ended = "; ".join(cluster.obituaries().values())
        raise ClusterError(ended or "a process ended while it was measured") from None
    return used_s


def _roles(map: dict[str, Any]) -> dict[str, str]:
    """What the nodes are in their groups: primary of one at least, or backup; other nodes hold none."""
    roles = {node: "backup" for group in map["groups"] for node in group["members"]}
    return roles | {group["primary"]: "primary" for group in map["groups"]}
