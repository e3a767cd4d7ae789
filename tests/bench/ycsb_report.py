"""Puts runs of `bus-kv bench ycsb --json` with different numbers of records on the page on speed, with a plot:

python -m tests.bench.ycsb_report small.json medium.json large.json
"""

from __future__ import annotations

import argparse
import json
from math import log
from typing import Any

from tests.bench.pages import PICTURES, SPEED_PAGE, markdown, put_on_page
from tests.bench.plots import picture

Runs = dict[int, dict[str, dict[str, Any]]]
"""Number of records -> workload -> its row, in ascending order of the records."""

_PANEL_WIDTH, _PANEL_HEIGHT, _COLUMNS = 266, 170, 3


def table(runs: Runs) -> str:
    figures = {"ops/s": "operations_per_s", "p99 ms": "p99", "nodes' CPU µs/op": "nodes_cpu_us"}
    ends = [min(runs), max(runs)]
    rows = [["workload", *[f"{name}, {records:,} records" for name in figures for records in ends]]]
    for name, row in runs[ends[0]].items():
        cells = [f"{runs[records][name][field]:,.0f}" for field in figures.values() for records in ends]
        rows.append([f"{name}: {row['mix']}", *cells])
    return markdown(rows)


def plot(runs: Runs) -> str:
    """Return an SVG with a panel for each workload: the CPU time from zero, over the records on a logarithmic axis."""
    width, height = _COLUMNS * _PANEL_WIDTH, 2 * _PANEL_HEIGHT + 30
    parts = [
        '<text x="16" y="24" font-weight="bold">CPU time of all nodes per operation in µs, by number of records</text>'
    ]
    for i, name in enumerate(sorted(runs[min(runs)].keys() - {"load"})):
        left, top = i % _COLUMNS * _PANEL_WIDTH + 40, i // _COLUMNS * _PANEL_HEIGHT + 54
        costs, zero = {records: run[name]["nodes_cpu_us"] for records, run in runs.items()}, top + 116
        parts.append(f'<text x="{left - 24}" y="{top}">{name}: {runs[min(runs)][name]["mix"]}</text>')
        points = []
        for records, cost in costs.items():
            x = round(left + 186 * log(records / min(runs)) / log(max(runs) / min(runs)))
            y = round(zero - 84 * cost / max(costs.values()))
            points.append(f"{x} {y}")
            parts += [
                f'<circle class="ours" cx="{x}" cy="{y}" r="4"/>',
                f'<text x="{x}" y="{y - 9}" text-anchor="middle">{cost:,.0f}</text>',
                f'<text x="{x}" y="{zero + 17}" text-anchor="middle">{records:,}</text>',
            ]
        parts.append(f'<path d="M{"L".join(points)}M{left - 10} {zero}h206" fill="none"/>')
    return picture("The cost of an operation against the number of records", width, height, parts)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.bench.ycsb_report", description="Renew the page on speed.")
    parser.add_argument("runs", nargs="+", type=argparse.FileType(), help="at least two, of different sizes")
    documents = sorted(map(json.load, parser.parse_args().runs), key=lambda run: run["settings"]["plan"]["keys"])
    given = {
        run["settings"]["plan"]["keys"]: {row["workload"]: row | row["latency_ms"] for row in run["workloads"]}
        for run in documents
    }
    put_on_page(SPEED_PAGE, "YCSB", table(given))
    (PICTURES / "size.svg").write_text(plot(given))
