"""CPU time of processes and threads, read from /proc on Linux, and the CPU profile of a cluster under load."""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path

import bus_kv
from bus_kv.client.client import Client
from bus_kv.local.cluster import ClusterError, LocalCluster
from bus_kv.tools.bench.measure import Timing
from bus_kv.tools.bench.workloads import BenchPlan, Data, Setup, Workload, load, run

_TICK_S = 1 / os.sysconf("SC_CLK_TCK")
_PROC = Path("/proc")

LOOP, LOG, STATE, OTHER = "event loop", "log", "state", "other"


def is_available() -> bool:
    return (_PROC / "self" / "task").is_dir()


def cpu_s(pid: int) -> float:
    """Return the CPU time of a process, including exited threads. Raises OSError if the process is gone."""
    return _read(_PROC / str(pid) / "stat")[1]


def peak_bytes(pid: int) -> int:
    """Return the largest resident memory that a process has had. Raises OSError if the process is gone."""
    return int((_PROC / str(pid) / "status").read_text().split("VmHWM:")[1].split()[0]) << 10


def cpu_by_thread_s(pid: int) -> dict[str, float]:
    """Return the CPU time of the live threads by kind. Raises OSError if the process is gone.

    The main thread runs the event loop. Other threads are classified by name.
    """
    used_s = {LOOP: 0.0}
    for task in (_PROC / str(pid) / "task").iterdir():
        # A thread may exit between being listed and being read.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            name, seconds = _read(task / "stat")
            # `stat` counts in ticks of 10 ms, so a short round would have none. Most kernels also count nanoseconds.
            if (precise := task / "schedstat").exists():
                seconds = max(seconds, int(precise.read_text().split()[0]) / 1e9)
            kind = LOOP if task.name == str(pid) else next(filter(name.startswith, (LOG, STATE)), OTHER)
            used_s[kind] = used_s.get(kind, 0.0) + seconds
    return {kind: used_s[kind] for kind in (LOOP, LOG, STATE, OTHER) if kind in used_s}


def _read(stat: Path) -> tuple[str, float]:
    """Return the name and the user plus system time from a stat file; see proc(5)."""
    head, _, tail = stat.read_text().rpartition(")")
    fields = tail.split()
    return head.partition("(")[2], (int(fields[11]) + int(fields[12])) * _TICK_S


# ---- bench --profile ----


@dataclass(frozen=True, slots=True)
class ThreadCost:
    process: str
    role: str | None
    thread: str
    cpu_us: float
    """Per operation."""
    cores: float


@dataclass(frozen=True, slots=True)
class Profile:
    workload: str
    callers: int
    operations_per_s: float
    cpu_us: float
    cores: float
    parts: list[ThreadCost]


async def measure_profile(plan: BenchPlan, setup: Setup) -> list[Profile]:
    """Profile each workload in a private cluster. Raises ClusterError."""
    async with setup.cluster() as cluster, bus_kv.connect(options=cluster.connection) as db:
        data = plan.data()
        setup.note(f"loading {plan.keys:,} keys")
        await load(db, data)
        profiles = []
        for workload in plan.workloads:
            setup.note(f"measuring {workload} with {plan.callers_of(workload)} caller(s)")
            profiles.append(await _profile(cluster, db, workload, data, plan))
        return profiles


async def _profile(cluster: LocalCluster, db: Client, workload: Workload, data: Data, plan: BenchPlan) -> Profile:
    callers = plan.callers_of(workload)
    await run(db, workload, data, callers, Timing(0.0, plan.timing.warmup_s))
    pids = {"client": os.getpid(), **cluster.pids}
    before_s = _used_s(pids, cluster)
    result = await run(db, workload, data, callers, Timing(0.0, plan.timing.seconds))
    used_s = {part: s - before_s[part] for part, s in _used_s(pids, cluster).items()}
    groups = (await db.map()).groups
    roles = {node: "backup" for group in groups for node in group.members}
    roles |= {group.primary: "primary" for group in groups}

    def cost(seconds: float) -> tuple[float, float]:
        return seconds * 1e6 / result.operations, seconds / result.seconds

    parts = [ThreadCost(process, roles.get(process), thread, *cost(s)) for (process, thread), s in used_s.items()]
    return Profile(str(workload), callers, round(result.operations_per_s, 1), *cost(sum(used_s.values())), parts)


def _used_s(pids: dict[str, int], cluster: LocalCluster) -> dict[tuple[str, str], float]:
    """Return the CPU time so far by (process, thread kind). Raises ClusterError if a process has exited."""
    used_s: dict[tuple[str, str], float] = {}
    try:
        for process, pid in pids.items():
            if process.startswith("nats-server"):
                used_s[process, "all"] = cpu_s(pid)
            else:
                used_s |= {(process, thread): s for thread, s in cpu_by_thread_s(pid).items()}
    except OSError:
        ended = "; ".join(cluster.obituaries().values())
        raise ClusterError(ended or "a process exited during the measurement") from None
    return used_s
