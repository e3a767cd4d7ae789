"""Measures how the capacity of a cluster grows with its nodes, on a machine that has fewer cores than nodes.

With a core per node, the capacity is one over the CPU time that the busiest node spends per request. So this measures
CPU times, and not rates. It assumes that NATS, the network and the disks grow with the cluster.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass
from functools import partial
from itertools import product
from typing import TYPE_CHECKING

from bus_kv.local.cluster import ClusterError
from bus_kv.tools.bench.cpu import cpu_s
from bus_kv.tools.bench.measure import Timing, run_callers
from bus_kv.tools.bench.workloads import Workload
from tests.bench.plots import Bar, BarPanel, bar_plot
from tests.bench.rounds import Spread, load_into, private_cluster, until_idle
from tests.bench.stores import FLUSH_DUE_S, build_generator, output_of

if TYPE_CHECKING:
    from pathlib import Path

    from bus_kv.client.client import Client
    from bus_kv.local.cluster import LocalCluster
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

CLIENTS = ("plain", "go", "python")
GROUP_NODES, KEYSPACE, SHARDS = 3, "spread", 12


@dataclass(frozen=True, slots=True)
class _Cost:
    busiest_us: float
    all_us: float
    """CPU time per request, with the flush that follows a put."""
    failed: int


async def measure_capacity(plan: Experiment, setup: Setup) -> Rows:
    """Compare one group with `plan.groups` (default: four), each on three nodes of its own. Raises ClusterError."""
    generator, sizes = await build_generator(setup, []), (1, plan.groups or 4)
    async with AsyncExitStack() as stack:
        clusters = {}
        for groups in sizes:
            setup.note(f"starting {GROUP_NODES * groups} nodes")
            started = private_cluster(setup.folder / f"groups{groups}", GROUP_NODES * groups, {"groups": groups})
            clusters[groups] = await stack.enter_async_context(started)
            await _prepare(*clusters[groups], plan, generator)
        rows = []
        for client, workload in product(plan.clients or CLIENTS, plan.workloads):
            costs: dict[int, list[_Cost]] = {groups: [] for groups in sizes}
            for i in range(plan.rounds):
                setup.note(f"round {i + 1} of {plan.rounds}: {workload}s of the client {client}")
                for groups in reversed(sizes) if i % 2 else sizes:
                    costs[groups].append(await _measure(*clusters[groups], plan, generator, client, workload))
            for groups, own in costs.items():
                pairs = [*zip(costs[1], own, strict=True)]
                rows.append(
                    {
                        "client": client,
                        "workload": str(workload),
                        "nodes": GROUP_NODES * groups,
                        "busiest, µs": Spread.of([cost.busiest_us for cost in own]),
                        "all, µs": Spread.of([cost.all_us for cost in own]),
                        "x capacity": Spread.of([small.busiest_us / cost.busiest_us for small, cost in pairs]),
                        "x CPU": Spread.of([cost.all_us / small.all_us for small, cost in pairs]),
                        "failed": sum([cost.failed for cost in own]),
                    }
                )
        return rows


async def _prepare(cluster: LocalCluster, db: Client, plan: Experiment, generator: Path) -> None:
    """Create a keyspace that is spread over all groups, and write the keys of all clients."""
    await db.create_keyspace(KEYSPACE, policy="hash", shards=SHARDS)
    members = [node for group in (await db.map()).groups for node in group.members]
    if sorted(members) != sorted(cluster.node_ids):
        raise ClusterError(f"the groups do not have nodes of their own: {', '.join(members)}")
    await load_into(db, KEYSPACE, plan.data().keys, plan.data().value)
    await _generate(cluster, plan, generator, client="plain", verb="fill", callers=plan.callers)
    await asyncio.sleep(FLUSH_DUE_S)
    await until_idle(cluster)


async def _measure(
    cluster: LocalCluster, db: Client, plan: Experiment, generator: Path, client: str, workload: Workload
) -> _Cost:
    """Measure one round, with `plan.callers` for each group. The warm-up counts too."""
    pids, callers = [cluster.pids[id] for id in cluster.node_ids], plan.callers * len(cluster.node_ids) // GROUP_NODES
    timing, before_s = Timing(0.0, plan.timing.warmup_s + plan.timing.seconds), [*map(cpu_s, pids)]
    if client == "python":
        data = plan.data()
        call = partial(db.put, value=data.value) if workload is Workload.PUT else db.get
        result = await run_callers(partial(call, keyspace=KEYSPACE), data.picked, callers=callers, timing=timing)
        succeeded, failed = result.operations, 0
    else:
        succeeded, failed = await _generate(
            cluster, plan, generator, client=client, verb=workload, callers=callers, **asdict(timing)
        )
    if workload is Workload.PUT:
        await asyncio.sleep(FLUSH_DUE_S)
        await until_idle(cluster)
    used_us = [(cpu_s(pid) - began_s) * 1e6 / succeeded for pid, began_s in zip(pids, before_s, strict=True)]
    return _Cost(max(used_us), sum(used_us), failed)


async def _generate(cluster: LocalCluster, plan: Experiment, generator: Path, **job: object) -> tuple[int, int]:
    """Run the load generator. Return how many calls have succeeded, and how many have failed."""
    job |= {"address": cluster.connection.servers[0], "keyspace": KEYSPACE}
    job |= {"keys": plan.keys, "value_bytes": plan.value_bytes}
    result = json.loads(await output_of("the load", generator, json.dumps(job)))
    if job["verb"] != "fill" and not result["succeeded"]:
        raise ClusterError(f"no call has succeeded: {result['failed']}")
    return result["succeeded"], sum(result["failed"].values())


def plot(rows: Rows) -> str:
    """Return an SVG with the CPU time of the busiest node and of all nodes, for each workload."""
    panels = []
    for who, column, ratio in [("busiest node", "busiest, µs", "capacity"), ("all nodes", "all, µs", "CPU")]:
        for workload in dict.fromkeys(row["workload"] for row in rows):
            bars = []
            for row in (row for row in rows if row["workload"] == workload):
                is_large = row["nodes"] > GROUP_NODES
                remark = f" ({ratio} × {row[f'x {ratio}'].median:.1f})" if is_large else ""
                bars.append(Bar(f"{row['client']}, {row['nodes']} nodes", row[column], is_large, remark))
            panels.append(BarPanel(f"{who}, µs of CPU per {workload}", "shorter is better", bars))
    note = (
        "The capacity is computed. It assumes a core for each node, and that NATS, the network and the disks keep up."
    )
    return bar_plot("The CPU time per request against the number of nodes", panels, note)
