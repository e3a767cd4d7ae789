"""Counters and histograms of a process, for metrics, `bkv.stats` and `$SRV.STATS` (NATS ADR-32)."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from dataclasses import dataclass, field

from bus_kv.errors import BusKVError
from bus_kv.knobs import SECOND_NS

BOUNDS_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Upper bounds of the histogram's buckets. An additional last bucket is unbounded."""
_BOUNDS_NS = [int(bound * SECOND_NS) for bound in BOUNDS_S]

SAMPLE_S = 5
"""The interval of a node's samples. They start at multiples of it, so the samples of all nodes can be added."""
SAMPLES_KEPT = 3600 // SAMPLE_S


class Durations:
    __slots__ = ("counts", "total_ns")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.total_ns = 0

    def add(self, elapsed_ns: int, count: int = 1) -> None:
        """Record `count` operations that took `elapsed_ns` each."""
        self.counts[bisect_left(_BOUNDS_NS, elapsed_ns)] += count
        self.total_ns += elapsed_ns * count

    @property
    def count(self) -> int:
        return sum(self.counts)


OK = "ok"
"""The outcome of a success. The outcome of a failure is its error code."""


@dataclass(slots=True)
class Endpoint:
    outcomes: defaultdict[str, Durations] = field(default_factory=lambda: defaultdict(Durations))
    last_failure: str = ""

    def record(self, elapsed_ns: int, failure: BusKVError | None, count: int = 1) -> None:
        self.outcomes[OK if failure is None else failure.code].add(elapsed_ns, count)
        if failure is not None:
            self.last_failure = f"{failure.status}:{failure.code}"

    @property
    def requests(self) -> int:
        return sum([durations.count for durations in self.outcomes.values()])

    @property
    def failures(self) -> int:
        return self.requests - (self.outcomes[OK].count if OK in self.outcomes else 0)

    @property
    def processing_ns(self) -> int:
        return sum([durations.total_ns for durations in self.outcomes.values()])
