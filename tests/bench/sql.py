"""Measures SQL filters over keys in several groups, and the latency of puts while they run."""

from __future__ import annotations

import asyncio
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING, Any

from bus_kv.tools.bench.measure import run_callers
from tests.bench.rounds import Spread, load_into, private_cluster

if TYPE_CHECKING:
    from bus_kv.client.client import Client
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

FILTERS = {
    "comparison": "value_text = 'absent'",
    "LIKE on keys": "key_text LIKE '%77777%'",
    "LIKE on values": "value_text LIKE '%absent%'",
}
"""The primaries evaluate a comparison. For LIKE they send the whole column to the node that runs the query."""


async def measure_sql(plan: Experiment, setup: Setup) -> Rows:
    """Spread the keys over one group per node, each with its primary on another node. Raises ClusterError."""
    data, rows = plan.data(), []
    async with private_cluster(setup.folder, setup.nodes) as (cluster, db):
        setup.note(f"loading {plan.keys:,} keys")
        for i, node in enumerate(cluster.node_ids):
            group = f"g{i + 1}"
            await db.create_keyspace(group, group=group)
            await db.admin("transfer", {"shard": group, "to": node})
            await load_into(db, group, data.keys[i :: setup.nodes], data.value)
        put = partial(db.put, value=data.value, keyspace="g1")
        puts = partial(run_callers, put, data.keys[:: setup.nodes], callers=1, timing=plan.timing)
        for name, condition in FILTERS.items():
            setup.note(f"measuring {name}")
            query, rounds = f"SELECT count(*) FROM kv WHERE {condition}", []
            for node in cluster.node_ids:  # start each node's query process
                await db.call("sql", {"query": "SELECT count(*) FROM kv"}, node=node)
            for _ in range(plan.rounds):
                before = (await puts()).latency_ms(99)
                writing = asyncio.ensure_future(puts())
                rate = plan.keys * await _queries_per_s(db, query, until=writing)
                meanwhile = (await writing).latency_ms(99)
                rounds.append((rate, meanwhile, before, meanwhile / before))
            columns = ("rows/s", "p99 of puts, ms", "without queries", "ratio")
            spreads = map(Spread.of, zip(*rounds, strict=True))
            rows.append({"filter": name, **dict(zip(columns, spreads, strict=True))})
    return rows


async def _queries_per_s(db: Client, query: str, until: asyncio.Future[Any]) -> float:
    """Run one query after the other."""
    began_s, count = perf_counter(), 0
    while not until.done():
        await db.sql(query)
        count += 1
    return count / (perf_counter() - began_s)
