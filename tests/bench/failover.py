"""Measures what a caller with plain requests notices when the primary is killed or frozen."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import pairwise
from time import monotonic
from typing import TYPE_CHECKING

from bus_kv.protocol.codec import encode_json
from bus_kv.runtime.nats_bus import BusError, NatsBus
from bus_kv.subjects import Subjects
from tests.bench.rounds import Spread, private_cluster

if TYPE_CHECKING:
    from bus_kv.local.cluster import LocalCluster
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

_INTERVAL_S, _KEYSPACE = 0.01, "spread"
_TIMEOUT_S = 2.0
"""Longer than a node takes to reply."""
_OUTAGE_S = 1.5
"""Time for the failover, before the seconds that the plan measures."""


async def measure_failovers(plan: Experiment, setup: Setup) -> Rows:
    """Measure each fault in a new cluster per round. Raises ClusterError."""
    rows = []
    for fault in ("SIGKILL", "SIGSTOP"):
        rounds = []
        for i in range(plan.rounds):
            setup.note(f"{fault}, round {i + 1}")
            knobs = {"groups": plan.groups or 1}
            async with private_cluster(setup.folder / f"{fault}-{i}", setup.nodes, knobs) as (cluster, db):
                await db.create_keyspace(_KEYSPACE, policy="hash", shards=plan.groups or 1)
                rounds.append(await _round(plan, cluster, (await db.map()).groups[0].primary, fault))
        gaps_s, answered, lost = map(Spread.of, zip(*rounds, strict=True))
        rows.append({"fault": fault, "longest gap, s": gaps_s, "later puts acknowledged": answered, "puts lost": lost})
    return rows


async def _round(plan: Experiment, cluster: LocalCluster, primary: str, fault: str) -> tuple[float, float, int]:
    """Return the longest time without an acknowledgement, the share of the later puts with one, and all without."""
    bus, subject = NatsBus(cluster.connection), Subjects(cluster.connection.root).verb("put")
    sent_s: list[float] = []
    acknowledged_s: dict[int, float] = {}

    async def put(number: int) -> None:
        with suppress(BusError):
            body = encode_json({"keyspace": _KEYSPACE, "key": f"k{number}", "value": "v"})
            if b'"code"' not in await bus.request(subject, body, _TIMEOUT_S):
                acknowledged_s[number] = monotonic()

    async def put_for(seconds: float) -> None:
        began_s = monotonic()
        for i in range(1, int(seconds / _INTERVAL_S) + 1):
            puts.create_task(put(len(sent_s)))
            sent_s.append(monotonic())
            await asyncio.sleep(began_s + i * _INTERVAL_S - monotonic())

    await bus.open()
    try:
        async with asyncio.TaskGroup() as puts:
            await put_for(plan.timing.warmup_s)
            fault_s = monotonic()
            if fault == "SIGKILL":
                puts.create_task(cluster.kill(primary))
            else:
                cluster.pause(primary)
            await put_for(_OUTAGE_S + plan.timing.seconds)
    finally:
        await cluster.kill(primary)
        await bus.close()
    times_s = sorted([fault_s, *[at_s for at_s in acknowledged_s.values() if at_s > fault_s], sent_s[-1]])
    gap_s, end_s = max((end - start, end) for start, end in pairwise(times_s))
    later = [number in acknowledged_s for number, at_s in enumerate(sent_s) if at_s >= end_s]
    return gap_s, sum(later) / max(len(later), 1), len(sent_s) - len(acknowledged_s)
