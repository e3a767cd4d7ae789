"""The experiments that load bus_kv with the generator of `make bench`: `overload` and `clients`."""

from __future__ import annotations

import shutil
from dataclasses import replace
from itertools import product
from typing import TYPE_CHECKING

from tests.bench.rounds import P50, RATE, Spread
from tests.bench.stores import BUS_KV, ROOT, Load, Stores, output_of, running

if TYPE_CHECKING:
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

OVERLOAD = 4


async def measure_overload(plan: Experiment, setup: Setup) -> Rows:
    """Measure the capacity with `plan.callers`, then send four times as much. Return a row for each round.

    `x capacity` is what the generator has managed to send. It is below 4 if the machine has too few cores for more.
    """
    rows = []
    async with running(plan, setup) as stores:
        store = stores.by_name[BUS_KV]
        for workload, i in product(plan.workloads, range(plan.rounds)):
            setup.note(f"round {i + 1} of {plan.rounds}: {workload}s at {OVERLOAD} times the capacity")
            before = await _epochs(stores)
            capacity = (await stores.measure(store, workload, plan.callers, plan.timing, i)).per_s
            load = await stores.measure(store, workload, 0, plan.timing, i, per_s=OVERLOAD * capacity)
            after, other = await _epochs(stores), dict(load.failed)
            overloaded, unanswered = other.pop("OVERLOADED", 0), other.pop("no reply", 0)
            rows.append(
                {
                    "workload": str(workload),
                    "capacity/s": round(capacity),
                    "x capacity": round(load.per_s / capacity, 2),
                    "success": load.succeeded,
                    "OVERLOADED": overloaded,
                    "other": sum(other.values()),
                    "no reply": unanswered,
                    "slowest reply, ms": round(load.max_ms),
                    "new epochs": sum(epoch != before.get(group) for group, epoch in after.items()),
                    "other replies": ", ".join(f"{reason} ({count:,})" for reason, count in other.items()) or None,
                }
            )
    return rows


async def _epochs(stores: Stores) -> dict[str, int]:
    return {group.id: group.epoch for group in (await stores.db.map()).groups}


async def measure_clients(plan: Experiment, setup: Setup) -> Rows:
    """Compare the clients for Go and Node.js with the same clients that send each call as a request of its own."""
    languages = ["go"]
    if shutil.which("npm"):
        await output_of("make clients", "make", "-C", ROOT, "clients")
    if shutil.which("node") and (ROOT / "clients/js/dist").is_dir():
        languages.append("node")
    else:
        setup.note("leaving out the Node.js client, which needs Node.js 20 or later and npm")
    rows = []
    async with running(plan, setup) as stores:
        for language, workload, callers in product(languages, plan.workloads, dict.fromkeys([plan.callers, 1])):
            setup.note(f"measuring {workload} from {language} with {callers} caller(s)")
            store = stores.by_name[BUS_KV]
            if callers == 1:  # the flush of so few puts does not move a median
                store = replace(store, deferred_s=0)
            clients = {"batching": language, "unbatched": f"{language} unbatched"}
            loads: dict[str, list[Load]] = {side: [] for side in clients}
            for i in range(plan.rounds):
                for side in reversed(clients) if i % 2 else clients:
                    own = replace(store, client=clients[side])
                    loads[side].append(await stores.measure(own, workload, callers, plan.timing, i))
            figures = {
                side: [load.p50_ms if callers == 1 else load.per_s for load in own] for side, own in loads.items()
            }
            rows.append(
                {
                    "client": language,
                    "workload": str(workload),
                    "callers": callers,
                    "unit": P50 if callers == 1 else RATE,
                    **{side: Spread.of(own) for side, own in figures.items()},
                    "ratio": Spread.of([a / b for a, b in zip(*figures.values(), strict=True)]),
                    "failed": sum(sum(load.failed.values()) for own in loads.values() for load in own),
                }
            )
    return rows
