"""Benchmarks that compare two configurations of bus_kv in private clusters.

Each `measure_*` function returns the rows of a table. It raises ClusterError if a cluster fails.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import cycle
from time import perf_counter
from typing import TYPE_CHECKING, Any

import bus_kv
from bus_kv.local.cluster import LocalCluster
from bus_kv.tools.bench import cpu
from bus_kv.tools.bench.measure import run_callers
from bus_kv.tools.bench.workloads import FIXED_LAYOUT, Setup, Workload, load, run
from tests.bench.rounds import P50, RATE, Spread, compare, in_turn, load_into, private_cluster

if TYPE_CHECKING:
    from pathlib import Path

    from bus_kv.client.client import Client
    from bus_kv.client.transactions import Transaction
    from bus_kv.tools.bench.measure import Result
    from bus_kv.tools.bench.workloads import Data
    from tests.bench import Rows
    from tests.bench.rounds import Experiment, Round

# ---- shards, keyspaces and groups ----

ONE, MANY = "one", "many"


async def measure_shards(plan: Experiment, setup: Setup) -> Rows:
    """Compare each layout of the plan with a single shard. Each layout gets its own cluster."""
    data = plan.data()
    layouts = [
        *((count, "shards", "hash", _create_shards) for count in plan.shards),
        *((min(count, plan.keys), "shards by splits", "range", _split_shards) for count in plan.shards),
        (plan.keyspaces, "keyspaces", "range", _create_keyspaces),
        (plan.groups, "groups", "hash", _create_groups),
    ]
    rows = []
    for i, (count, name, policy, lay_out) in enumerate(layout for layout in layouts if layout[0]):
        setup.note(f"measuring {count:,} {name} against one")
        async with private_cluster(setup.folder / str(i), setup.nodes) as (_, db):
            await db.create_keyspace(ONE, policy=policy, shards=1 if policy == "hash" else None)
            began_s = perf_counter()
            keyspaces = await lay_out(db, count, data)
            head = {"count": count, "of": name, "made_s": round(perf_counter() - began_s, 3)}
            sides = await _distribute(db, keyspaces, data), await _distribute(db, [ONE], data)
            for workload in plan.workloads:
                many, one = (_key_round(db, workload, side, data.value, plan) for side in sides)
                rows.append(head | {"name": str(workload)} | await _compare_layouts(many, one, plan))
    return rows


async def _create_shards(db: Client, count: int, _: Data, /) -> list[str]:
    await db.create_keyspace(MANY, policy="hash", shards=count)
    return [MANY]


async def _split_shards(db: Client, count: int, data: Data, /) -> list[str]:
    (shard,) = (await db.create_keyspace(MANY)).shards
    for i in reversed(range(1, count)):
        await db.admin("split", {"shard": shard, "at": data.keys[i * len(data.keys) // count]})
    return [MANY]


async def _create_keyspaces(db: Client, count: int, _: Data, /) -> list[str]:
    names = [f"{MANY}{i}" for i in range(count)]
    await asyncio.gather(*map(db.create_keyspace, names))
    return names


async def _create_groups(db: Client, count: int, data: Data, /) -> list[str]:
    await db.admin("config", {"groups": count})
    return await _create_shards(db, count, data)


async def _distribute(db: Client, keyspaces: list[str], data: Data) -> list[tuple[str, bytes]]:
    """Load the keys into the keyspaces round-robin. Return the picked keys as (keyspace, key)."""
    for i, keyspace in enumerate(keyspaces):
        await load_into(db, keyspace, data.keys[i :: len(keyspaces)], data.value)
    homes = dict(zip(data.keys, cycle(keyspaces)))
    return [(homes[key], key) for key in data.picked]


def _key_round(
    db: Client, workload: Workload, picked: list[tuple[str, bytes]], value: bytes, plan: Experiment
) -> Round:
    async def call(pick: tuple[str, bytes]) -> None:
        keyspace, key = pick
        if workload is Workload.PUT:
            await db.put(key, value, keyspace=keyspace)
        else:
            await db.get(key, keyspace=keyspace)

    return lambda _: run_callers(call, picked, callers=plan.callers, timing=plan.timing)


async def _compare_layouts(many: Round, one: Round, plan: Experiment) -> dict[str, Any]:
    rounds = await in_turn(many, one, plan.rounds)
    return {"callers": plan.callers, "unit": RATE, **compare(rounds, MANY, ONE)}


# ---- idle shards ----

_IDLE_FIGURES = ("created, s", "idle CPU of a node, % of a core", "writable after kill -9, s")


async def measure_idle(plan: Experiment, setup: Setup) -> Rows:
    """Compare many idle shards with a single shard. Every round starts two new clusters."""
    (count,) = plan.shards
    of_many, of_one = [], []
    for i in range(plan.rounds):
        setup.note(f"round {i + 1} of {plan.rounds}: {count:,} shards, then one")
        of_many.append(await _idle_figures(setup.folder / f"{MANY}{i}", plan, setup.nodes, count))
        of_one.append(await _idle_figures(setup.folder / f"{ONE}{i}", plan, setup.nodes, 1))
    rows = []
    for i, name in enumerate(_IDLE_FIGURES):
        many, one = (Spread.of([figures[i] for figures in side]) for side in (of_many, of_one))
        # An idle node may use less than one clock tick.
        ratio = round(many.median / one.median, 3) if one.median else None
        rows.append({"name": name, "shards": count, MANY: many, ONE: one, "ratio": ratio})
    return rows


async def _idle_figures(folder: Path, plan: Experiment, nodes: int, count: int) -> list[float]:
    keys, value = [b"%08d" % i for i in range(count)], b"v" * plan.value_bytes
    async with private_cluster(folder, nodes) as (cluster, db):
        began_s = perf_counter()
        await db.create_keyspace(MANY, split_at=keys[1:])
        created_s = perf_counter() - began_s
        await load_into(db, MANY, keys, value)
        (group,) = (await db.map()).groups

        await asyncio.sleep(plan.timing.warmup_s)
        before_s = {node: cpu.cpu_s(cluster.pids[node]) for node in cluster.node_ids}
        await asyncio.sleep(plan.timing.seconds)
        used_s = max(cpu.cpu_s(cluster.pids[node]) - s for node, s in before_s.items())

        began_s = perf_counter()
        await cluster.kill(group.primary)
        await load_into(db, MANY, keys, value)
        return [created_s, 100 * used_s / plan.timing.seconds, perf_counter() - began_s]


# ---- transactions ----


async def measure_transactions(plan: Experiment, setup: Setup) -> Rows:
    """Compare a transaction of two puts with a single put, within one group and across two groups."""
    data = plan.data()
    # Each key has a twin in the second shard.
    twins = {key: b"twin/" + key for key in data.keys}
    pairs = [(key, twins[key]) for key in data.picked]
    rows = []
    async with private_cluster(setup.folder, setup.nodes) as (_, db):
        for groups in (1, 2):
            keyspace = f"groups{groups}"
            await db.admin("config", {"groups": groups})
            await db.create_keyspace(keyspace, split_at=["twin/"])
            await load_into(db, keyspace, [*twins, *twins.values()], data.value)
            for callers in dict.fromkeys([1, plan.callers]):
                setup.note(f"measuring transactions in {groups} group(s), with {callers} caller(s)")
                rounds = await _transaction_rounds(db, keyspace, pairs, callers, data, plan)
                for unit in ("calls/s", P50):
                    named = compare(rounds, "transaction", "put", unit)
                    rows.append({"groups": groups, "callers": callers, "unit": unit, **named})
    return rows


async def _transaction_rounds(
    db: Client, keyspace: str, pairs: list[tuple[bytes, bytes]], callers: int, data: Data, plan: Experiment
) -> list[tuple[Result, Result]]:
    async def transact(pair: tuple[bytes, bytes]) -> None:
        async def write(tx: Transaction) -> None:
            for key in pair:
                tx.put(key, data.value)

        await db.run(write, keyspace=keyspace)

    async def put(key: bytes) -> None:
        await db.put(key, data.value, keyspace=keyspace)

    return await in_turn(
        lambda _: run_callers(transact, pairs, callers=callers, timing=plan.timing),
        lambda _: run_callers(put, data.picked, callers=callers, timing=plan.timing),
        plan.rounds,
    )


# ---- the flush ----

NEVER = {"flush_interval_ms": 10**9, "flush_bytes": 10**12, "unflushed_bytes_max": 10**12}


async def measure_flush(plan: Experiment, setup: Setup) -> Rows:
    """Compare a node that flushes with one that never does. Both use the same nats-server."""
    data, folder = plan.data(), setup.folder

    async def row(workload: Workload) -> dict[str, Any]:
        callers = plan.callers_of(workload)
        setup.note(f"measuring {workload} with {callers} caller(s), with and without the flush")
        rounds = await in_turn(
            lambda _: run(with_flush, workload, data, callers, plan.timing),
            lambda _: run(without, workload, data, callers, plan.timing),
            plan.rounds,
        )
        return {
            "workload": str(workload),
            "callers": callers,
            **compare(rounds, "with_flush_per_s", "without_per_s"),
            "p99_to_p50": Spread.of([f.latency_ms(99) / f.latency_ms(50) for f, _ in rounds]),
        }

    async with LocalCluster(folder / "flush", nodes=1, root="flush", knobs=FIXED_LAYOUT) as cluster:
        never = replace(cluster.connection, root="never")
        async with (
            LocalCluster(folder / "never", nodes=1, connection=never, knobs=FIXED_LAYOUT | NEVER),
            bus_kv.connect(options=cluster.connection) as with_flush,
            bus_kv.connect(options=never) as without,
        ):
            for db in (with_flush, without):
                await load(db, data)
            return [await row(workload) for workload in plan.workloads]
