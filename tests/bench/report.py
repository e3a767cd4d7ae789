"""Turns a run of `make bench` into a Markdown table and a plot. As a program, it puts both on the page on speed:

python -m tests.bench.report build/bench/speed.json
"""

from __future__ import annotations

import argparse
import json
from collections import Counter
from typing import TYPE_CHECKING, Any

import msgspec

from tests.bench.pages import PICTURES, SPEED_PAGE, Machine, markdown, put_on_page
from tests.bench.plots import Bar, BarPanel, bar_plot
from tests.bench.rounds import Spread
from tests.bench.stores import BUS_KV, ETCD, JETSTREAM, JETSTREAM_FSYNC, REDIS, Load

if TYPE_CHECKING:
    from collections.abc import Callable

    Run = dict[str, Any]
    """The content of speed.json."""

PUT, GET, LONE_PUT, LONE_GET = "put", "get", "lone put", "lone get"
CAREFUL_PUT = "put with id and TTL"

_WHAT_IT_DOES = {
    BUS_KV: "has three replicas. It acknowledges a put after an fsync on a majority. Its gets are linearizable. It "
    "also keeps a history of all writes for SQL and watches. Its CPU time includes the three nats-servers.",
    JETSTREAM: "has three replicas in the same nats-servers. It does less: it acknowledges a put before any fsync, and "
    "any replica answers a get, so a get may be stale.",
    JETSTREAM_FSYNC: "has three replicas in three other nats-servers, with `sync_interval: always`. Like bus_kv, it "
    "makes an fsync before it acknowledges a put. A get may still be stale.",
    ETCD: "has three members. It does the same as bus_kv: an fsync on a majority, linearizable gets, and a history. "
    "Its client talks to a member directly, not through a message bus.",
    REDIS: "is one server. It does much less: it has no replica, and writes nothing to disk. Each caller has its own "
    "connection, without pipelining.",
}


def _loads(run: Run, workload: str, store: str) -> list[Load]:
    return msgspec.convert(run["loads"][workload].get(store, []), list[Load])


def _spreads(run: Run, workload: str, figure: Callable[[Load], float]) -> dict[str, Spread]:
    """Return a figure of each store that has run the workload."""
    rounds = {store: _loads(run, workload, store) for store in run["versions"]}
    return {store: Spread.of([*map(figure, loads)]) for store, loads in rounds.items() if loads}


def _headlines(run: Run) -> dict[str, dict[str, Spread]]:
    callers = run["plan"]["callers"]
    return {
        f"puts/s, {callers} callers": _spreads(run, PUT, lambda load: load.per_s),
        f"gets/s, {callers} callers": _spreads(run, GET, lambda load: load.per_s),
        "lone put, p50 in ms": _spreads(run, LONE_PUT, lambda load: load.p50_ms),
        "lone get, p50 in ms": _spreads(run, LONE_GET, lambda load: load.p50_ms),
    }


def _near(run: Run) -> Run:
    """Keep only the rounds in which the client of bus_kv used the nats-server of the primary."""
    return {**run, "loads": {name: {**loads, BUS_KV: loads[BUS_KV][::3]} for name, loads in run["loads"].items()}}


# ---- the table ----


def text(run: Run) -> str:
    """Return the conditions of the run, its table, and what a reader must know to compare the stores."""
    plan, stores = run["plan"], [*run["versions"]]
    lines = [
        str(Machine(**run["machine"])),
        f"Calls pick from {plan['keys']:,} keys with values of {plan['value_bytes']:,} bytes. Concurrent puts ran for "
        f"{plan['timing']['seconds']:g} s in each of {plan['rounds']} round(s).",
        "A cell has the median and the range of the rounds. A ratio divides the median of bus_kv by that of the peer.",
        "",
        markdown(_table(run)),
        "",
        *(f"- **{store}** {run['versions'][store]} {_WHAT_IT_DOES[store]}" for store in stores),
        f"- The {CAREFUL_PUT} goes to `bkv.put.orders`, and each caller has its own client name in its `request_id`.",
    ]
    for store in stores:
        failed = sum((Counter(load.failed) for name in run["loads"] for load in _loads(run, name, store)), Counter())
        if failed:
            reasons = ", ".join(f"{reason} ({count:,})" for reason, count in failed.most_common(3))
            lines.append(f"- Calls to {store} failed with: {reasons}.")
    if limited := [s for s in stores if any(_spreads(run, w, _generator_percent)[s].median > 50 for w in (PUT, GET))]:
        lines.append(f"- The generator used more CPU than {' and '.join(limited)}, so it limits those rates.")
    others = max(load.others_cores for name in run["loads"] for store in stores for load in _loads(run, name, store))
    lines.append(f"- While one store was measured, the others used at most {others:.0%} of a core.")
    return "\n".join(lines)


def _table(run: Run) -> list[list[str]]:
    stores = [*run["versions"]]
    peers = stores[1:]

    def row(name: str, cells: dict[str, Any], ratios: dict[str, float] | None = None) -> list[str]:
        shown = [f"{ratios[peer]:.2f}" if ratios else "" for peer in peers]
        return [name, *(str(cells.get(store, "")) for store in stores), *shown]

    def compared(name: str, spreads: dict[str, Spread]) -> list[str]:
        # A very short round may use less than one clock tick.
        ratios = {peer: spreads[BUS_KV].median / (spreads[peer].median or float("nan")) for peer in [*spreads][1:]}
        return row(name, spreads, ratios)

    plain, careful = (_spreads(run, name, lambda load: load.per_s)[BUS_KV] for name in (PUT, CAREFUL_PUT))
    rows = [["", *stores, *(f"to {peer}" for peer in peers)]]
    for (name, spreads), near in zip(_headlines(run).items(), _headlines(_near(run)).values(), strict=True):
        rows.append(compared(name, spreads))
        if run["plan"]["rounds"] > 1:
            beside = compared("… with the client on the primary's nats-server", spreads | {BUS_KV: near[BUS_KV]})
            rows.append([*beside[:2], *[""] * len(peers), *beside[2 + len(peers) :]])
    rows.append(row(f"puts/s with id and TTL, {run['plan']['callers']} clients", {BUS_KV: careful}))
    rows.append(row("the same, to plain puts", {BUS_KV: f"{careful.median / plain.median:.2f}"}))
    for name in (PUT, GET, LONE_PUT, LONE_GET, CAREFUL_PUT):
        cost = _spreads(run, name, lambda load: 1e6 * load.servers_cpu_s / load.succeeded)
        rows.append(compared(f"servers' CPU per {name}, µs", cost))
    for name in (PUT, GET):
        shares = {store: f"{share.median:.0f} %" for store, share in _spreads(run, name, _generator_percent).items()}
        rows.append(row(f"generator's share of the CPU, {name}s", shares))
    failures = {}
    for store in stores:
        loads = [load for name in run["loads"] for load in _loads(run, name, store)]
        failed = sum(sum(load.failed.values()) for load in loads)
        failures[store] = f"{failed:,} of {failed + sum(load.succeeded for load in loads):,}"
    return [*rows, row("failed calls", failures)]


def _generator_percent(load: Load) -> float:
    return 100 * load.cpu_s / (load.cpu_s + load.servers_cpu_s)


# ---- the plot ----


def plot(run: Run) -> str:
    """Return an SVG with a panel for each headline."""
    panels = []
    for i, (title, spreads) in enumerate(_headlines(run).items()):
        bars = [Bar(store, spread, store == BUS_KV) for store, spread in spreads.items()]
        panels.append(BarPanel(title, "longer is better" if i < 2 else "shorter is better", bars))
    return bar_plot(f"The speed of {', '.join(run['versions'])}", panels)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.bench.report", description="Renew the page on speed.")
    parser.add_argument("run", type=argparse.FileType(), help="the speed.json of `make bench`")
    given = json.load(parser.parse_args().run)
    put_on_page(SPEED_PAGE, "the run", text(given))
    (PICTURES / "speed.svg").write_text(plot(given))
