"""What a transaction costs: two puts in two shards, of one group and of two groups, beside a put, round by round."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.bench.measure import compared, in_turn, run_callers
from bus_kv.bench.workloads import load_into, private_cluster

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from bus_kv.bench.measure import Result
    from bus_kv.bench.workloads import Data, Plan
    from bus_kv.client.client import Client
    from bus_kv.client.transactions import Transaction

_FIGURES: dict[str, Callable[[Result], float]] = {
    "calls/s": lambda result: result.operations_per_s,
    "p50 ms": lambda result: result.latency_ms(50),
}


async def measure_transactions(
    folder: Path, plan: Plan, nodes: int, note: Callable[[str], None]
) -> list[dict[str, Any]]:
    """Raises ClusterError."""
    data = plan.data("bench/")
    # Each key has a twin in the second shard.
    twins = {key: b"twin/" + key for key in data.keys}
    pairs = [(key, twins[key]) for key in data.picked]
    rows = []
    async with private_cluster(folder, nodes) as (_, db):
        for groups in (1, 2):
            keyspace = f"groups{groups}"
            await db.admin("config", {"groups": groups})
            await db.create_keyspace(keyspace, split_at=["twin/"])
            await load_into(db, keyspace, [*twins, *twins.values()], data.value)
            for callers in dict.fromkeys([1, plan.callers]):
                note(f"measuring transactions in {groups} group(s), with {callers} caller(s)")
                rounds = await _rounds(db, keyspace, pairs, callers, data, plan)
                for unit, figure in _FIGURES.items():
                    figures = compared([(figure(t), figure(p)) for t, p in rounds])
                    named = dict(zip(("transaction", "put", "ratio"), figures, strict=True))
                    rows.append({"groups": groups, "callers": callers, "unit": unit, **named})
    return rows


async def _rounds(
    db: Client,
    keyspace: str,
    pairs: Sequence[Sequence[bytes]],
    callers: int,
    data: Data,
    plan: Plan,
) -> list[tuple[Result, Result]]:
    async def transact(pair: Sequence[bytes]) -> None:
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
