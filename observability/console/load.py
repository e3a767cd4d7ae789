"""Adds up the samples of all nodes (DESIGN.md, "Samples")."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from heapq import nlargest
from operator import add, itemgetter
from typing import Any

from bus_kv.core.counters import BOUNDS_S, SAMPLE_S, SAMPLES_KEPT
from bus_kv.core.samples import Sample
from observability.console.text import escaped

DELAY_S = 1.0
"""Time that the nodes get to report an interval. Shown earlier, the last point would dip."""
SHORTEST_S = 120
ROWS_MAX = 10
KEPT_ROWS = 30
"""Each interval keeps this many of the busiest rows of all nodes, and as many of the slowest."""


@dataclass(slots=True)
class _Interval:
    latencies: dict[str, list[int]] = field(default_factory=dict)
    """Operation -> counts of its histogram."""
    counts: defaultdict[str, Counter[Any]] = field(default_factory=lambda: defaultdict(Counter))
    """`failed` and `refused` by code, and `clients` by id."""
    shards: list[tuple[Any, ...]] = field(default_factory=list)
    keys: list[tuple[Any, ...]] = field(default_factory=list)
    """Rows of (names…, operations, mean latency in µs)."""


class History:
    def __init__(self) -> None:
        self._intervals: dict[int, _Interval] = {}
        self._views: dict[int, dict[str, Any]] = {}

    def add(self, time_s: int, sample: Sample) -> None:
        if time_s not in self._intervals and len(self._intervals) > SAMPLES_KEPT:
            del self._intervals[min(self._intervals)]
        interval = self._intervals.setdefault(time_s, _Interval())
        _add_histograms(interval.latencies, sample["latencies"])
        interval.counts["failed"].update(sample["failed"])
        interval.counts["refused"].update(sample["refused"])
        interval.counts["clients"].update(dict(sample["clients"]))
        for rows, more in ((interval.shards, sample["shards"]), (interval.keys, sample["keys"])):
            rows += map(tuple, more)
            if len(rows) > 4 * KEPT_ROWS:
                rows.sort(key=itemgetter(-2), reverse=True)
                rows[KEPT_ROWS:] = sorted(rows[KEPT_ROWS:], key=itemgetter(-1))[-KEPT_ROWS:]
        if len(clients := interval.counts["clients"]) > 4 * KEPT_ROWS:
            interval.counts["clients"] = Counter(dict(clients.most_common(KEPT_ROWS)))
        self._views = {n: view for n, view in self._views.items() if view["times"][-1] < time_s}

    def view(self, window_s: int) -> dict[str, Any]:
        """Return series and tables for the last `window_s` seconds. An unchanged view is the same object."""
        end_s = int(time.time() - DELAY_S) // SAMPLE_S * SAMPLE_S
        if window_s in self._views and self._views[window_s]["times"][-1] == end_s - SAMPLE_S:
            return self._views[window_s]
        first_s = min([*self._intervals, end_s - SHORTEST_S])  # a new cluster has no empty hour
        times = range(max(end_s - window_s, first_s), end_s, SAMPLE_S)
        intervals = [self._intervals.get(time_s) or _Interval() for time_s in times]
        total = _Interval()
        for interval in intervals:
            _add_histograms(total.latencies, interval.latencies)
            for name, counts in interval.counts.items():
                total.counts[name].update(counts)
            total.shards += interval.shards
            total.keys += interval.keys
        count = sum(map(sum, total.latencies.values())) or 1

        operations = []
        for name, whole in sorted(total.latencies.items(), key=lambda item: -sum(item[1])):
            series = [interval.latencies.get(name, []) for interval in intervals]
            operations.append(
                {
                    "name": name,
                    "count": sum(whole),
                    "p50": _quantile_ms(whole, 0.5),
                    "p99": _quantile_ms(whole, 0.99),
                    "rates": [sum(counts) / SAMPLE_S for counts in series],
                    "p50s": [_quantile_ms(counts, 0.5) for counts in series],
                    "p99s": [_quantile_ms(counts, 0.99) for counts in series],
                }
            )
        shards = _ranked(total.shards, ("shard",), count)
        keys = _ranked(total.keys, ("keyspace", "shard", "key", "length"), count)
        for ranked in keys.values():
            for row in ranked:
                row.update(key=escaped(row["key"]), is_cut=row["length"] > len(row["key"]))
        failed, refused, clients = (total.counts[n] for n in ("failed", "refused", "clients"))
        view = self._views[window_s] = {
            "times": [*times],
            "operations": operations,
            "shards": shards,
            "keys": keys,
            "clients": [
                {"client": id, "count": n, "share": min(n / count, 1)} for id, n in clients.most_common(ROWS_MAX)
            ],
            "refusals": [
                {"code": code, "operations": failed[code], "requests": refused[code]}
                for code, _ in (failed + refused).most_common()
            ],
        }
        return view


def _add_histograms(total: dict[str, list[int]], more: dict[str, list[int]]) -> None:
    for name, counts in more.items():
        total[name] = [*map(add, total[name], counts)] if name in total else counts


def _ranked(rows: list[tuple[Any, ...]], names: tuple[str, ...], total: int) -> dict[str, Any]:
    """Add up the rows that have the same names. Return the `hottest` and the `slowest`."""
    counts, took_us = defaultdict[Any, int](int), defaultdict[Any, int](int)
    for row in rows:
        counts[id := row[:-2]] += row[-2]
        took_us[id] += row[-2] * row[-1]

    def row_of(id: tuple[Any, ...]) -> dict[str, Any]:
        numbers = {"count": counts[id], "share": min(counts[id] / total, 1)}
        return dict(zip(names, id, strict=True), **numbers, mean_ms=took_us[id] / counts[id] / 1000)

    slowest = nlargest(ROWS_MAX, counts, key=lambda id: took_us[id] / counts[id])
    hottest = nlargest(ROWS_MAX, counts, key=counts.__getitem__)
    return {"hottest": [*map(row_of, hottest)], "slowest": [*map(row_of, slowest)]}


def _quantile_ms(counts: list[int], fraction: float) -> float | None:
    """Interpolate within the histogram's bucket, as Prometheus does. The last bucket counts as its lower bound."""
    rank, bounds = sum(counts) * fraction, (0, *BOUNDS_S, BOUNDS_S[-1])
    for i, count in enumerate(counts):
        if count and rank <= count:
            return round(1000 * (bounds[i] + (bounds[i + 1] - bounds[i]) * rank / count), 3)
        rank -= count
    return None
