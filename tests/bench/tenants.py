"""Measures what a keyspace with a light load notices while another keyspace of the same nodes floods them."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import replace
from itertools import product
from typing import TYPE_CHECKING, Any

from bus_kv.errors import BusyError
from bus_kv.local.cluster import ClusterError
from bus_kv.tools.bench.measure import Timing, run_callers
from tests.bench.rounds import Spread, private_cluster, until_idle
from tests.bench.stores import FLUSH_DUE_S, build_generator, output_of
from tests.bench.under_load import OVERLOAD

if TYPE_CHECKING:
    from pathlib import Path

    from bus_kv.client.client import Client
    from bus_kv.local.cluster import LocalCluster
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

FLOODS = ("plain", "open", "python")
"""Plain requests of callers that wait for their replies; four times their rate without waiting; the Python client."""
LIGHT, HEAVY, LIGHT_PER_S = "light", "heavy", 100
KEYS_BYTES_MAX = 50_000_000


async def measure_tenants(plan: Experiment, setup: Setup) -> Rows:
    """Return a row for each flood. The light keyspace gets 100 puts and 100 gets a second. Raises ClusterError."""
    generator, rows = await build_generator(setup, []), []
    plan = replace(plan, keys=min(plan.keys, KEYS_BYTES_MAX // plan.value_bytes))
    async with private_cluster(setup.folder, setup.nodes, {"groups": plan.groups or 1}) as (cluster, db):
        heavy = {"keyspace": HEAVY, "keys": plan.keys, "value_bytes": plan.value_bytes}
        light = {"keyspace": LIGHT, "keys": 1000, "value_bytes": 100}
        for job in (heavy, light):
            await db.create_keyspace(str(job["keyspace"]), policy="hash", shards=plan.groups or 1)
            await _generate(cluster, generator, job, verb="fill", callers=16)
        for workload, flood in product(plan.workloads, plan.clients or FLOODS):
            job, seconds = heavy | {"verb": workload, "callers": plan.callers}, plan.timing.seconds
            if flood == "open":
                await asyncio.sleep(FLUSH_DUE_S)
                await until_idle(cluster)
                capacity = await _generate(cluster, generator, job, seconds=seconds / 2)
                if capacity["failed"].keys() - {"OVERLOADED"}:  # a timeout would make the flood a light load
                    raise ClusterError(f"the capacity is unknown, because calls have failed: {capacity['failed']}")
                job["per_s"] = OVERLOAD * capacity["per_s"]
            rounds = []
            for i in range(plan.rounds):
                setup.note(f"round {i + 1} of {plan.rounds}: a flood of {workload}s, {flood}")
                await asyncio.sleep(FLUSH_DUE_S)
                await until_idle(cluster)
                calls = [
                    _flood(db, plan, workload)
                    if flood == "python"
                    else _generate(cluster, generator, job, seconds=seconds),
                    *(
                        _generate(cluster, generator, light, verb=v, per_s=LIGHT_PER_S, seconds=seconds)
                        for v in ("put", "get")
                    ),
                ]
                rounds.append(await asyncio.gather(*calls))
            floods, puts, gets = zip(*rounds, strict=True)
            rows.append(
                {
                    "flood": f"{workload}, {flood}",
                    "served/s": Spread.of([each["succeeded"] / seconds for each in floods]),
                    "failed/s": Spread.of([sum(each["failed"].values()) / seconds for each in floods]),
                    "light put p50, ms": Spread.of([each["p50_ms"] for each in puts]),
                    "light put p99, ms": Spread.of([each["p99_ms"] for each in puts]),
                    "light get p99, ms": Spread.of([each["p99_ms"] for each in gets]),
                    "light failed": sum([sum(each["failed"].values()) for each in (*puts, *gets)]),
                    "failures": ", ".join(
                        sorted({reason for each in (*floods, *puts, *gets) for reason in each["failed"]})
                    ),
                }
            )
    return rows


async def _generate(cluster: LocalCluster, generator: Path, job: dict[str, Any], **more: object) -> dict[str, Any]:
    job = {"client": "plain", "address": cluster.connection.servers[0], **job, **more}
    return json.loads(await output_of("the load", generator, json.dumps(job)))


async def _flood(db: Client, plan: Experiment, workload: str) -> dict[str, Any]:
    """Load the heavy keyspace through the Python client. The result has the fields of the generator's."""
    start = b"own" if workload == "put" else b"key"  # the generator checks the values of its keys
    value, keys = b"x" * plan.value_bytes, [b"%s%08d" % (start, i) for i in range(plan.keys)]
    succeeded = 0

    async def call(key: bytes) -> None:
        nonlocal succeeded
        with suppress(BusyError):
            await (db.put(key, value, keyspace=HEAVY) if workload == "put" else db.get(key, keyspace=HEAVY))
            succeeded += 1

    result = await run_callers(call, keys, callers=plan.callers, timing=Timing(0.0, plan.timing.seconds))
    return {"succeeded": succeeded, "failed": {"busy": busy} if (busy := result.operations - succeeded) > 0 else {}}
