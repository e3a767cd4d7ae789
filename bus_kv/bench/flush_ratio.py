"""What the flush costs: a node that flushes beside one that never does, workload by workload, round by round."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import bus_kv
from bus_kv.bench.measure import Spread, compared, in_turn
from bus_kv.bench.workloads import FIXED_LAYOUT, load, run
from bus_kv.local.cluster import LocalCluster

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from bus_kv.bench.workloads import Data, Plan, Workload
    from bus_kv.client.client import Client

NEVER = {"flush_interval_ms": 10**9, "flush_bytes": 10**12, "unflushed_bytes_max": 10**12}


async def measure_flush(
    folder: Path, plan: Plan, note: Callable[[str], None]
) -> list[dict[str, Any]]:
    """One node of each kind on one nats-server. Raises ClusterError."""
    data = plan.data("bench/")
    async with LocalCluster(
        folder / "flush", nodes=1, root="flush", knobs=FIXED_LAYOUT
    ) as flushing:
        connection = replace(flushing.connection, root="never")
        never = LocalCluster(
            folder / "never",
            nodes=1,
            connection=connection,
            root="never",
            knobs=FIXED_LAYOUT | NEVER,
        )
        async with (
            never,
            bus_kv.connect(options=flushing.connection) as with_flush,
            bus_kv.connect(options=connection) as without,
        ):
            for db in (with_flush, without):
                await load(db, data)
            return [
                await _compare(with_flush, without, workload, data, plan, note)
                for workload in plan.workloads
            ]


async def _compare(
    with_flush: Client, without: Client, workload: Workload, data: Data, plan: Plan,
    note: Callable[[str], None],
) -> dict[str, Any]:  # fmt: skip
    callers = plan.callers_of(workload)
    note(f"measuring {workload} with {callers} caller(s), with and without the flush")
    rounds = await in_turn(
        lambda _: run(with_flush, workload, data, callers, plan.timing),
        lambda _: run(without, workload, data, callers, plan.timing),
        plan.rounds,
    )
    rates = [(flush.operations_per_s, never.operations_per_s) for flush, never in rounds]
    with_flush_per_s, without_per_s, ratio = compared(rates)
    return {
        "workload": str(workload),
        "callers": callers,
        "with_flush_per_s": with_flush_per_s,
        "without_per_s": without_per_s,
        "ratio": ratio,
        "p99_to_p50": Spread.of([f.latency_ms(99) / f.latency_ms(50) for f, _ in rounds]),
    }
