"""Measures what crosses the routes between three NATS servers, with and without compression. Linux only."""

from __future__ import annotations

import json
import random
import re
import subprocess
import uuid
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import cycle
from typing import TYPE_CHECKING

import bus_kv
from bus_kv.client import admin
from bus_kv.local.cluster import LocalCluster
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.tools.bench.cpu import cpu_s
from bus_kv.tools.bench.measure import run_callers
from bus_kv.tools.bench.workloads import FIXED_LAYOUT, in_chunks
from tests.bench.rounds import Spread, until_idle
from tests.support.nats_cluster import NatsCluster

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence
    from pathlib import Path

    from bus_kv.client.client import Client
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

    Items = Sequence[tuple[bytes, bytes]]
    Figures = dict[str, float]

MODES = ("s2_fast", "off")
_SHORT_LOG = {"log_keep_bytes": 1, "checkpoint_interval_s": 1, "flush_interval_ms": 200}
"""Knobs with which a new replica needs a snapshot even of a few keys."""


class _Zoned(LocalCluster):
    """Node n1 uses the first of the servers, n2 the second, and so on in a circle."""

    def connection_of(self, id: str) -> ConnectOptions:
        if id not in self.node_ids:
            return self.connection
        servers = self.connection.servers
        return replace(self.connection, servers=(servers[self.node_ids.index(id) % len(servers)],))


@dataclass(frozen=True, slots=True)
class _Side:
    servers: NatsCluster
    cluster: _Zoned
    db: Client
    """A client of the primary's server."""

    def totals(self) -> Figures:
        """Return the counters that rise with the traffic. NATS's own count bytes before compression, so ask Linux."""
        ss = ["ss", "--no-header", "--oneline", "--tcp", "--info", "--numeric", "--processes"]
        sockets = subprocess.run(ss, capture_output=True, text=True, check=True).stdout.splitlines()

        def total(counters: str, marks: Sequence[str]) -> int:
            lines = [line for line in sockets if any(mark in line for mark in marks)]
            return sum(map(int, re.findall(rf"bytes_(?:{counters}):(\d+)", " ".join(lines))))

        nodes = [f"pid={self.cluster.pids[id]}," for id in self.cluster.node_ids]
        return {
            "bytes on routes": total("received", [f":{port} " for port in self.servers.route_ports]),
            "bytes between nodes and their servers": total("acked|received", nodes),
            "CPU of NATS, us": sum(map(cpu_s, self.servers.pids.values())) * 1e6,
        }

    def each_since(self, before: Figures, count: int) -> Figures:
        return {name: (total - before[name]) / count for name, total in self.totals().items()}


async def measure_compression(plan: Experiment, setup: Setup) -> Rows:
    """Compare routes with s2_fast and without compression, for puts and for the copy of a replica."""
    rng, keys = random.Random(1), plan.data().keys
    orders = [(key, order(rng)) for key in keys]
    noise = [(key, rng.randbytes(len(text))) for key, text in orders]
    json_name = f"JSON of {sum(len(text) for _, text in orders) // len(orders)} bytes"
    loads = [(json_name, orders, plan.callers), (json_name, orders, 1), ("random bytes", noise, plan.callers)]
    rows: Rows = []
    async with _side(setup.folder / MODES[0], MODES[0]) as on, _side(setup.folder / MODES[1], MODES[1]) as off:
        for name, items, callers in loads:
            setup.note(f"putting {name} with {callers} caller(s)")
            rounds: list[list[Figures]] = []
            for number in range(plan.rounds):
                step = -1 if number % 2 else 1  # the order alternates, so that drift affects both alike
                rounds.append([await _put(side, items, callers, plan) for side in (on, off)[::step]][::step])
            rows += _compare(f"a put of {name}, {callers} caller(s)", rounds)
    setup.note(f"copying {len(orders):,} keys")
    copies = [await _copy(setup.folder / f"copy-{mode}", mode, orders) for mode in MODES]
    return rows + _compare(f"the copy of a key with {json_name}", [copies])


@asynccontextmanager
async def _side(folder: Path, mode: str, **knobs: float) -> AsyncIterator[_Side]:
    async with (
        NatsCluster(folder, compression=mode) as servers,
        _Zoned(folder / "data", connection=ConnectOptions(servers.urls), knobs=FIXED_LAYOUT | knobs) as cluster,
    ):
        async with bus_kv.connect(options=cluster.connection) as db:
            await db.admin("config", {"split_mb": 0})
            await admin.replicated(db)
            (group,) = (await db.map()).groups
        async with bus_kv.connect(options=cluster.connection_of(group.primary)) as db:
            yield _Side(servers, cluster, db)


async def _put(side: _Side, items: Items, callers: int, plan: Experiment) -> Figures:
    count, following = 0, cycle(items)

    async def put(_: None) -> None:
        nonlocal count
        await side.db.put(*next(following))
        count += 1

    await until_idle(side.cluster)
    before = side.totals()
    result = await run_callers(put, [None], callers=callers, timing=plan.timing)
    return side.each_since(before, count) | {"puts/s": result.operations_per_s}


async def _copy(folder: Path, mode: str, items: Items) -> Figures:
    """Copy the records and their history to a new node on another server than the primary's."""
    async with _side(folder, mode, **_SHORT_LOG) as side:
        db, cluster = side.db, side.cluster
        await in_chunks(items, db.put_many)
        (group,) = (await db.map()).groups
        spares = [await cluster.add_node() for _ in range(2)]
        spare = next(id for id in spares if cluster.connection_of(id) != cluster.connection_of(group.primary))
        await until_idle(cluster)
        before = side.totals()
        await admin.move(db, group.id, min({*group.members} - {group.primary}), spare)
        return side.each_since(before, len(items))


def _compare(what: str, rounds: Sequence[Sequence[Figures]]) -> Rows:
    return [
        {
            "for": what,
            "figure": name,
            **{mode: Spread.of([sides[i][name] for sides in rounds]) for i, mode in enumerate(MODES)},
            "ratio": Spread.of([on[name] / off[name] for on, off in rounds if off[name]] or [0]),
        }
        for name in rounds[0][0]
    ]


def order(rng: random.Random) -> bytes:
    """Return the JSON of an order in a shop. Its ids, numbers and times are new each time."""

    def id() -> str:
        return str(uuid.UUID(int=rng.getrandbits(128), version=4))

    items = [
        {"sku": f"SKU-{rng.randrange(10**6):06}", "quantity": rng.randint(1, 5), "price_cents": rng.randrange(20_000)}
        for _ in range(rng.randint(1, 6))
    ]
    order = {
        "id": id(),
        "status": rng.choice(["created", "paid", "shipped", "delivered"]),
        "created_at": datetime.fromtimestamp(rng.randrange(17 * 10**8, 18 * 10**8), UTC).isoformat(),
        "customer": {"id": id(), "email": f"user{rng.randrange(10**7)}@example.com"},
        "address": {
            "street": f"{rng.randint(1, 999)} {rng.choice(['Main', 'Station', 'Park', 'Church', 'Mill'])} Street",
            "city": rng.choice(["Berlin", "Lisbon", "Austin", "Osaka", "Nairobi", "Lima"]),
            "postal_code": f"{rng.randrange(10**5):05}",
        },
        "items": items,
        "payment": {"method": rng.choice(["card", "invoice"]), "reference": rng.randbytes(8).hex(), "currency": "EUR"},
    }
    return json.dumps(order, separators=(",", ":")).encode()
