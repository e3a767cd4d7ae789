"""The experiment `steady`: the latency of bus_kv and its peers at fixed rates of independent calls.

Callers that wait for their replies slow down with the store, and so hide its pauses. The users of a service do not.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import product
from typing import TYPE_CHECKING, Any

from tests.bench.plots import line_plot
from tests.bench.rounds import Spread
from tests.bench.stores import ETCD, JETSTREAM, JETSTREAM_FSYNC, Load, installed, running

if TYPE_CHECKING:
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

RATES_PER_S = (200, 500, 1000, 3000)
_RATE, _CPU, _TO_ETCD = "calls/s", "CPU per call, µs", "to etcd"


async def measure_steady(plan: Experiment, setup: Setup) -> Rows:
    """Mix the workloads of the plan in equal parts. Return a row for each rate and store.

    Raises CommandFailed, NatsServerError or ClusterError.
    """
    rates, verbs = sorted({*plan.per_s} or RATES_PER_S), ",".join(plan.workloads)
    loads: dict[tuple[int, str], list[Load]] = defaultdict(list)
    async with running(plan, setup, installed([JETSTREAM, JETSTREAM_FSYNC, ETCD], setup.note)) as stores:
        everyone = [*stores.by_name.values()]
        for i, rate in product(range(plan.rounds), rates):
            setup.note(f"round {i + 1} of {plan.rounds}: {rate:,} calls a second")
            for store in reversed(everyone) if i % 2 else everyone:
                loads[rate, store.name].append(await stores.measure_steady(store, verbs, rate, plan.timing, i))
    rows = []
    for rate, store in product(rates, everyone):
        own, of_etcd = loads[rate, store.name], _figures(loads[rate, ETCD])
        row: dict[str, Any] = {_RATE: rate, "store": f"{store.name} {store.version}"}
        for name, values in _figures(own).items():
            ratios = [a / b for a, b in zip(values, of_etcd.get(name, []), strict=False) if b]
            row |= {name: Spread.of(values), f"{name} {_TO_ETCD}": Spread.of(ratios).median if ratios else None}
        row["late, ms"] = Spread.of([load.late_ms for load in own]).median
        rows.append(row | {"failed": sum(sum(load.failed.values()) for load in own)})
    return rows


def _figures(loads: list[Load]) -> dict[str, list[float]]:
    """Return the rounds of each figure."""
    figures = defaultdict(list)
    for load in loads:
        for verb, latencies in sorted(load.by_verb.items(), reverse=True):
            figures[f"{verb} p50, ms"].append(latencies.p50_ms)
            figures[f"{verb} p99, ms"].append(latencies.p99_ms)
        figures[_CPU].append(1e6 * load.servers_cpu_s / max(load.succeeded, 1))
    return figures


def plot(rows: Rows) -> str:
    """Return an SVG with a panel for each figure, and a line for each store."""
    panels: dict[str, dict[str, dict[int, Spread]]] = {}
    for row in rows:
        for name, cell in row.items():
            if isinstance(cell, Spread):
                panels.setdefault(name, {}).setdefault(row["store"], {})[row[_RATE]] = cell
    return line_plot("Latency and CPU time against the rate of calls", "calls a second", panels)


def table(rows: Rows) -> list[list[str]]:
    """Return the header and the rows for a page. A cell has the median, and its ratio to etcd in parentheses."""
    figures = [name for name, cell in rows[0].items() if isinstance(cell, Spread)]

    def cell(row: dict[str, Any], name: str) -> str:
        median, ratio = str(row[name]).split()[0], row[f"{name} {_TO_ETCD}"]
        return median if ratio is None or row["store"].startswith(ETCD) else f"{median} ({ratio:,.2f})"

    body = [[f"{row[_RATE]:,}", row["store"], *(cell(row, f) for f in figures), f"{row['failed']:,}"] for row in rows]
    return [[_RATE, "store", *figures, "failed"], *body]
