"""`bus-kv top`: the pages Cluster and Load in a terminal."""

import asyncio
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Annotated, Any

import typer
from rich import filesize
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from bus_kv.runtime.process import UNREACHABLE
from bus_kv.tools.cli.command import Call, CommandFailed, stop_on_sigterm
from bus_kv.tools.cli.output import show
from observability.console.monitor import PROBE_S, ClusterMonitor, monitoring
from observability.console.views import cluster_view

WINDOW_S = 60
ONCE_S = 30.0
"""After this time, a single screen is printed with whatever has arrived."""
SPARKS = " ▁▂▃▄▅▆▇█"
STYLES = {"healthy": "green", "degraded": "yellow", "up": "", "draining": "yellow", "drained": "dim"}


async def top(
    call: Call, once: Annotated[bool, typer.Option("--once", help="print one screen and exit")] = False
) -> None:
    """Show the cluster and its load live in the terminal. Press Ctrl-C to stop.

    Rates are those of the last five seconds. Latencies, shards, keys, clients and refusals cover the last minute.
    With --json, or if the output is not a terminal, the command prints once.

    - `bus-kv top`
    - `bus-kv top --json`
    """
    terminal = Console(highlight=False, width=None if sys.stdout.isatty() else 120)
    async with call.client() as db, monitoring(db, call.options) as monitor:
        monitor.history_s = 2 * WINDOW_S
        if sys.stdout.isatty() and not (once or call.out.as_json):
            stop_on_sigterm()
            live = Live(console=terminal, screen=True, auto_refresh=False)
            with suppress(asyncio.CancelledError), live:
                async for _ in monitor.changes():
                    live.update(Group(*_screen(monitor, terminal.height, terminal.width)), refresh=True)
            return
        until_s = time.monotonic() + ONCE_S
        async for _ in monitor.changes():
            if monitor.problem:
                raise CommandFailed("UNREACHABLE", monitor.problem, UNREACHABLE)
            await asyncio.sleep(2 * PROBE_S)  # CPU use needs two replies
            if (monitor.health and not monitor.backlogs) or time.monotonic() > until_s:
                break
        call.out.document({**cluster_view(monitor), "load": monitor.history.view(WINDOW_S)})
        if not call.out.as_json:
            terminal.print(Group(*_screen(monitor, 1000, terminal.width)))


def _screen(monitor: ClusterMonitor, height: int, width: int) -> Iterator[RenderableType]:
    """Yield the parts of the screen, the most important first. The terminal cuts off what does not fit."""
    cluster, load = cluster_view(monitor), monitor.history.view(WINDOW_S)
    totals = (
        f"  {len(cluster['nodes'])} nodes, {len(cluster['groups'])} groups, {cluster['shards']:,} shards, "
        f"{cluster['keys'] or 0:,} keys, {_bytes(cluster['bytes'] or 0)}  {time.strftime('%H:%M:%S')}"
    )
    yield Text.assemble((cluster["status"], f"bold {STYLES.get(cluster['status'], 'red')}"), totals)
    yield _line("; ".join(cluster["reasons"]))

    nodes = sorted(cluster["nodes"], key=lambda node: node["state"] == "up" and not node["trouble"])
    shown = max(height // 5, 3)
    has_zones = any(node["zone"] for node in nodes)
    yield _table(
        f"node {'zone' if has_zones else ''} state >cpu >memory >disk_free >lag primary_of trouble",
        [
            [
                n["id"],
                *([n["zone"]] if has_zones else []),
                Text(n["state"], STYLES.get(n["state"], "bold red")),
                _percent(n["cpu"]),
                _bytes(n["memory_bytes"]),
                _bytes(n["disk_free_bytes"]),
                max([r["lag"] for r in n["replicas"] if r["lag"] is not None], default=None),
                ",".join([r["group"] for r in n["replicas"] if r["role"] == "primary"]),
                n["trouble"],
            ]
            for n in nodes[:shown]
        ],
    )
    yield _line(f"and {len(nodes) - shown} more" if len(nodes) > shown else "")
    for o in cluster["operations"][:shown]:
        left = _percent(o.progress) or ""
        yield _line(f"{o.id}: {o.phase} {left}")
    for scrub in [scrub for scrub in cluster["scrubs"] if scrub["has_findings"]][:shown]:
        yield _line(f"the last scrub of {scrub['group']} found {scrub['found']}")
    for failover in cluster["takeovers"][:1]:
        if cluster["now_ms"] - failover["time_ms"] < WINDOW_S * 1000:
            yield _line(failover["title"], "bold")
            yield from [_line(f"{ms:>8,} ms  {text}") for ms, text in failover["steps"]]
            yield Text()

    yield _table(
        "operation >per_second last_minute >p50_ms >p99_ms",
        [
            [o["name"], round(o["rates"][-1]), _sparks(o["rates"]), o["p50"], o["p99"]]
            for o in load["operations"][: shown + 1]
        ],
    )
    tables = {
        "hottest_shard >share >mean_ms": [
            [s["shard"], _percent(s["share"]), s["mean_ms"]] for s in load["shards"]["hottest"]
        ],
        "hottest_key >share >mean_ms": [
            [_shortened(f"{k['keyspace']}: {k['key']}", width - 52), _percent(k["share"]), k["mean_ms"]]
            for k in load["keys"]["hottest"]
        ],
        "client >share": [[c["client"] or "(reads)", _percent(c["share"])] for c in load["clients"]],
        "refusal >operations >requests": [[*refusal.values()] for refusal in load["refusals"]],
    }
    parts = [_table(columns, rows[: max(height // 8, 3)]) for columns, rows in tables.items()]
    grid = Table.grid(padding=(0, 4, 0, 0))
    grid.add_row(*parts[:2])
    grid.add_row()
    grid.add_row(*parts[2:])
    yield from (Text(), grid)


def _table(columns: str, rows: list[list[Any]]) -> Table:
    """Return a table. In `columns`, > marks a column of numbers."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    for name in columns.split():
        title = name.lstrip(">").replace("_", " ")
        is_whole = name not in ("primary_of", "trouble")  # a narrow terminal cuts these first
        table.add_column(title, justify="right" if name[0] == ">" else "left", no_wrap=is_whole)
    for row in rows:
        table.add_row(*map(_cell, row))
    return table


def _cell(value: Any) -> Text:
    if isinstance(value, int | float):
        return Text(f"{value:,.2f}" if type(value) is float else f"{value:,}")
    return value if isinstance(value, Text) else _line("-" if value is None else value)


def _line(text: str, style: str = "") -> Text:
    """Return text without control characters. Keys and events come from other clients."""
    return Text(show(text.encode(errors="replace")), style, no_wrap=True, overflow="ellipsis")


def _shortened(key: str, chars: int) -> str:
    """Cut out the middle, because keys often differ only at their ends."""
    half = max(chars // 2, 8)
    return key if len(key) <= 2 * half else f"{key[:half]}…{key[1 - half :]}"


def _percent(fraction: float | None) -> str | None:
    return None if fraction is None else f"{fraction:.0%}"


def _bytes(count: int | None) -> str | None:
    if count is None:
        return None
    unit, suffix = filesize.pick_unit_and_suffix(count, ["B", "KiB", "MiB", "GiB", "TiB"], 1024)
    return f"{count / unit:,.1f} {suffix}"


def _sparks(rates: list[float]) -> str:
    return "".join([SPARKS[-int(-8 * rate // max(rates))] for rate in rates])
