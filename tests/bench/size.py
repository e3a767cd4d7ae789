"""Compares what a call costs a node with many keys and a node with few, and kills the large node under load."""

from __future__ import annotations

import asyncio
import json
import random
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING

from bus_kv.errors import BusKVError
from bus_kv.tools.bench.cpu import cpu_s, peak_bytes
from bus_kv.tools.bench.measure import Timing, run_callers
from bus_kv.tools.bench.workloads import MANY
from tests.bench.rounds import Spread, private_cluster, until_idle

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from bus_kv.client.client import Client
    from bus_kv.local.cluster import LocalCluster
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

    Call = Callable[[], Awaitable[object]]

ITEMS = 10
"""Keys of one user."""
_STRIDE = 2_654_435_761
"""A prime, whose multiples visit all keys in no order."""
_WORDS = [f"{a}{b}" for a in ("red", "old", "fine", "dry", "tall", "new") for b in ("wood", "stone", "paper", "glass")]


@dataclass(slots=True)
class _Node:
    cluster: LocalCluster
    db: Client
    keys: int

    @property
    def cpu_s(self) -> float:
        return cpu_s(self.cluster.pids["n1"])

    async def load(self) -> int:
        """Write each key once, and return the size of the keys and values."""
        starts, size = iter(range(0, self.keys, MANY)), 0

        async def write() -> None:
            nonlocal size
            for start in starts:
                numbers = range(start, min(start + MANY, self.keys))
                pairs = [(_key(number * _STRIDE % self.keys), _value()) for number in numbers]
                size += sum([len(key) + len(value) for key, value in pairs])
                await _until_done(partial(self.db.put_many, pairs))

        await asyncio.gather(*[write() for _ in range(4)])
        return size

    async def settle(self) -> None:
        """Wait for the flush and the checkpoint of earlier writes, which belong to their cost."""
        await _until_done(partial(self.db.sql, "SELECT 1 FROM kv LIMIT 1"))
        await until_idle(self.cluster)

    async def scan(self) -> None:
        entries = [entry async for entry in self.db.scan(prefix=b"user/%d/" % random.randrange(self.keys // ITEMS))]
        assert len(entries) == ITEMS

    async def get(self) -> None:
        assert (await self.db.get(_key(random.randrange(self.keys)))).value

    async def overwrite(self) -> None:
        await self.db.put(_key(random.randrange(self.keys)), _value())


def _key(number: int) -> bytes:
    return b"user/%d/%d" % divmod(number, ITEMS)


def _value() -> bytes:
    """Return about 250 bytes of JSON: fixed names, numbers, common words and a random identifier."""
    fields = {
        "id": f"{random.getrandbits(128):032x}",
        "price": random.randrange(100_000) / 100,
        "created_ms": 1_700_000_000_000 + random.getrandbits(34),
        "status": random.choice(("open", "paid", "shipped")),
        "title": " ".join(random.choices(_WORDS, k=14)),
    }
    return json.dumps(fields).encode()


async def measure_size(plan: Experiment, setup: Setup) -> Rows:
    """Run two single nodes with keys `user/<id>/<0-9>`, and call them in turn. Raises ClusterError."""
    async with AsyncExitStack() as stack:
        nodes = []
        for name, keys in (("large", plan.keys), ("small", plan.small_keys)):
            cluster, db = await stack.enter_async_context(private_cluster(setup.folder / name, 1, plan.knobs))
            nodes.append(_Node(cluster, db, keys - keys % ITEMS))
        large, small = nodes
        setup.note(f"loading {large.keys:,} and {small.keys:,} keys")
        sizes = [await node.load() for node in nodes]
        await large.settle()
        files = [sum(f.stat().st_size for f in (node.cluster.folder / "n1").iterdir()) for node in nodes]
        figures = {"disk over data": [[on_disk / size] for on_disk, size in zip(files, sizes, strict=True)]}
        for call, callers in (("scan", 1), ("scan", 32), ("get", plan.callers), ("overwrite", plan.callers)):
            setup.note(name := f"{call}, {callers} caller(s): node CPU us")
            figures[name] = [[], []]
            for _ in range(plan.rounds):
                for node, costs in zip(nodes, figures[name], strict=True):
                    costs.append(await _cost_us(node, getattr(node, call), callers, plan.timing))
        figures["peak memory, MB"] = [[peak_bytes(node.cluster.pids["n1"]) / 1e6] for node in nodes]
        setup.note("killing each node under load")
        for node in nodes:
            for call, seconds in (await _restart(node, plan)).items():
                figures.setdefault(f"first {call} after kill -9, s", []).append([seconds])
    return [
        {
            "figure": name,
            f"{large.keys:,} keys": Spread.of(many),
            f"{small.keys:,} keys": Spread.of(few),
            "ratio": Spread.of([a / b for a, b in zip(many, few, strict=True)]),
        }
        for name, (many, few) in figures.items()
    ]


async def _cost_us(node: _Node, call: Call, callers: int, timing: Timing) -> float:
    async def run(seconds: float) -> int:
        result = await run_callers(_until_done, [call], callers=callers, timing=Timing(0, seconds))
        if call == node.overwrite:
            await node.settle()
        return result.operations

    await run(timing.warmup_s)
    before_s, operations = node.cpu_s, await run(timing.seconds)
    return (node.cpu_s - before_s) * 1e6 / operations


async def _restart(node: _Node, plan: Experiment) -> dict[str, float]:
    """Return the time from the kill of a node until it has answered a call of each kind."""

    async def first(call: Call) -> float:
        # New calls keep coming, because one that was lost with the process waits for its timeout.
        calls = [asyncio.ensure_future(_until_done(call))]
        while not any(own.done() for own in calls):
            calls.append(asyncio.ensure_future(_until_done(call)))
            await asyncio.sleep(0.1)
        for own in calls:
            own.cancel()
        return perf_counter() - killed_s

    timing = Timing(0, 10**6)
    load = asyncio.ensure_future(run_callers(_until_done, [node.overwrite], callers=plan.callers, timing=timing))
    await asyncio.sleep(plan.timing.seconds)
    await node.cluster.kill("n1")
    killed_s, names = perf_counter(), ("get", "overwrite", "scan")
    load.cancel()
    await node.cluster.restart("n1")
    return dict(zip(names, await asyncio.gather(*[first(getattr(node, name)) for name in names]), strict=True))


async def _until_done(call: Call) -> object:
    """Repeat a call while the node pushes back or is away."""
    while True:
        try:
            return await call()
        except BusKVError as error:
            if not error.retriable and error.definite:
                raise
