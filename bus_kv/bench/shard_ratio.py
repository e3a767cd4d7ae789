"""What many shards, keyspaces and groups cost: each beside a single one, round by round."""

from __future__ import annotations

import asyncio
from itertools import cycle
from time import perf_counter
from typing import TYPE_CHECKING, Any

from bus_kv.bench import cpu
from bus_kv.bench.measure import Spread, compared, in_turn, run_callers
from bus_kv.bench.workloads import Workload, load_into, private_cluster

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from bus_kv.bench.measure import Round
    from bus_kv.bench.workloads import Data, Plan
    from bus_kv.client.client import Client

ONE, MANY = "one", "many"


async def measure_shards(
    folder: Path, plan: Plan, nodes: int, note: Callable[[str], None]
) -> list[dict[str, Any]]:
    """Puts and gets over each layout of the plan, in a cluster of its own. Raises ClusterError."""
    data = plan.data("bench/")
    layouts = [
        *((count, "shards", "hash", _created) for count in plan.shards),
        *((min(count, plan.keys), "shards by splits", "range", _split) for count in plan.shards),
        (plan.keyspaces, "keyspaces", "range", _keyspaces),
        (plan.groups, "groups", "hash", _groups),
    ]
    rows = []
    for i, (count, name, policy, lay_out) in enumerate(layout for layout in layouts if layout[0]):
        note(f"measuring {count:,} {name} beside one")
        async with private_cluster(folder / str(i), nodes) as (_, db):
            await db.create_keyspace(ONE, policy=policy, shards=1 if policy == "hash" else None)
            began_s = perf_counter()
            keyspaces = await lay_out(db, count, data)
            head = {"count": count, "of": name, "made_s": round(perf_counter() - began_s, 3)}
            sides = await _loaded(db, keyspaces, data), await _loaded(db, [ONE], data)
            for workload in plan.workloads:
                many, one = (_round(db, workload, side, data.value, plan) for side in sides)
                rows.append(head | {"name": str(workload)} | await _compare(many, one, plan))
    return rows


async def _created(db: Client, count: int, _: Data, /) -> list[str]:
    await db.create_keyspace(MANY, policy="hash", shards=count)
    return [MANY]


async def _split(db: Client, count: int, data: Data, /) -> list[str]:
    (shard,) = (await db.create_keyspace(MANY))["shards"]
    for i in reversed(range(1, count)):
        await db.admin("split", {"shard": shard, "at": data.keys[i * len(data.keys) // count]})
    return [MANY]


async def _keyspaces(db: Client, count: int, _: Data, /) -> list[str]:
    names = [f"{MANY}{i}" for i in range(count)]
    await asyncio.gather(*map(db.create_keyspace, names))
    return names


async def _groups(db: Client, count: int, data: Data, /) -> list[str]:
    await db.admin("config", {"groups": count})
    return await _created(db, count, data)


async def _loaded(db: Client, keyspaces: list[str], data: Data) -> list[tuple[str, bytes]]:
    """Deal the keys out to the keyspaces; returns the picked keys, each behind its keyspace."""
    for i, keyspace in enumerate(keyspaces):
        await load_into(db, keyspace, data.keys[i :: len(keyspaces)], data.value)
    homes = dict(zip(data.keys, cycle(keyspaces)))
    return [(homes[key], key) for key in data.picked]


def _round(
    db: Client, workload: Workload, picked: list[tuple[str, bytes]], value: bytes, plan: Plan
) -> Round:
    async def call(pick: tuple[str, bytes]) -> None:
        keyspace, key = pick
        if workload is Workload.PUT:
            await db.put(key, value, keyspace=keyspace)
        else:
            await db.get(key, keyspace=keyspace)

    return lambda _: run_callers(call, picked, callers=plan.callers, timing=plan.timing)


async def _compare(many: Round, one: Round, plan: Plan) -> dict[str, Any]:
    rounds = await in_turn(many, one, plan.rounds)
    figures = compared([(m.operations_per_s, o.operations_per_s) for m, o in rounds])
    named = dict(zip((MANY, ONE, "ratio"), figures, strict=True))
    return {"callers": plan.callers, "unit": "keys/s", **named}


async def measure_doubled(
    folder: Path, plan: Plan, nodes: int, note: Callable[[str], None]
) -> list[dict[str, Any]]:
    """Twice the nodes in two groups beside `nodes` in one. Raises ClusterError."""
    data, rows = plan.data("bench/"), []
    note(f"measuring {2 * nodes} nodes in two groups beside {nodes} in one")
    async with (
        private_cluster(folder / MANY, 2 * nodes) as (_, large),
        private_cluster(folder / ONE, nodes) as (_, small),
    ):
        for db, groups in ((large, 2), (small, 1)):
            picked = await _loaded(db, await _groups(db, groups, data), data)
        used = {node for group in (await large.map())["groups"] for node in group["members"]}
        for workload in plan.workloads:
            many, one = (_round(db, workload, picked, data.value, plan) for db in (large, small))
            head = {"count": len(used), "of": "nodes in two groups", "name": str(workload)}
            rows.append(head | await _compare(many, one, plan))
    return rows


# ---- without load ----

_IDLE_FIGURES = ("created, s", "idle CPU of a node, % of a core", "writable after kill -9, s")


async def measure_idle(
    folder: Path, plan: Plan, nodes: int, note: Callable[[str], None]
) -> list[dict[str, Any]]:
    """Every round has a fresh cluster with many shards, and one with a single shard. Raises ClusterError."""
    (count,) = plan.shards
    of_many, of_one = [], []
    for i in range(plan.rounds):
        note(f"round {i + 1} of {plan.rounds}: {count:,} shards, then one")
        of_many.append(await _idle_figures(folder / f"{MANY}{i}", plan, nodes, count))
        of_one.append(await _idle_figures(folder / f"{ONE}{i}", plan, nodes, 1))
    rows = []
    for i, name in enumerate(_IDLE_FIGURES):
        many, one = (Spread.of([figures[i] for figures in side]) for side in (of_many, of_one))
        # An idle node may use less than a tick of the clock.
        ratio = round(many.median / one.median, 3) if one.median else None
        rows.append({"name": name, "shards": count, MANY: many, ONE: one, "ratio": ratio})
    return rows


async def _idle_figures(folder: Path, plan: Plan, nodes: int, count: int) -> list[float]:
    keys, value = [b"%08d" % i for i in range(count)], b"v" * plan.value_bytes
    async with private_cluster(folder, nodes) as (cluster, db):
        began_s = perf_counter()
        await db.create_keyspace(MANY, split_at=keys[1:])
        created_s = perf_counter() - began_s
        await load_into(db, MANY, keys, value)
        (group,) = (await db.map())["groups"]

        await asyncio.sleep(plan.timing.warmup_s)
        before_s = {node: cpu.cpu_s(cluster.pids[node]) for node in cluster.node_ids}
        await asyncio.sleep(plan.timing.seconds)
        used_s = max(cpu.cpu_s(cluster.pids[node]) - s for node, s in before_s.items())

        began_s = perf_counter()
        await cluster.kill(group["primary"])
        await load_into(db, MANY, keys, value)
        return [created_s, 100 * used_s / plan.timing.seconds, perf_counter() - began_s]
