"""Closed-loop load generation and its statistics. Each caller has one call in flight."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from time import perf_counter_ns
from typing import Any, TypedDict

ZIPF_EXPONENT = 0.99
"""YCSB's exponent: the hottest of 100,000 keys gets about a twelfth of the calls."""
PICKS = 1 << 16
"""Number of keys picked in advance. Callers cycle through them, so picking is not measured."""


@dataclass(frozen=True, slots=True)
class Timing:
    warmup_s: float
    seconds: float


class Figures(TypedDict):
    callers: int
    operations: int
    seconds: float
    operations_per_s: float
    latency_ms: dict[str, float]


@dataclass(frozen=True, slots=True)
class Result:
    """The result of one measurement. Each key counts as an operation, and a call may have many keys."""

    callers: int
    operations: int
    seconds: float
    latencies_ns: Sequence[int]
    """The latency of every call, in ascending order."""

    @property
    def operations_per_s(self) -> float:
        return self.operations / self.seconds

    def latency_ms(self, percentile: float) -> float:
        """Return the nearest-rank percentile; 100 is the maximum."""
        count = len(self.latencies_ns)
        rank = min(int(count * percentile / 100), count - 1)
        return self.latencies_ns[rank] / 1e6

    def to_json(self) -> Figures:
        percentiles = {"p50": 50.0, "p90": 90.0, "p99": 99.0, "max": 100.0}
        return {
            "callers": self.callers,
            "operations": self.operations,
            "seconds": round(self.seconds, 3),
            "operations_per_s": round(self.operations_per_s, 1),
            "latency_ms": {n: round(self.latency_ms(p), 3) for n, p in percentiles.items()},
        }


def pick(count: int, distribution: str, seed: int, picks: int = PICKS) -> list[int]:
    """Pick indexes below `count` from a "uniform" or "zipfian" distribution. Hot indexes are scattered."""
    rng = random.Random(seed)
    indexes = [*range(count)]
    rng.shuffle(indexes)
    if distribution == "uniform":
        return rng.choices(indexes, k=picks)
    weights = accumulate(1 / rank**ZIPF_EXPONENT for rank in range(1, count + 1))
    return rng.choices(indexes, cum_weights=[*weights], k=picks)


async def run_callers(
    call: Callable[[Any], Awaitable[Any]],
    arguments: Sequence[Any],
    *,
    callers: int,
    timing: Timing,
    operations_per_call: int = 1,
) -> Result:
    """Run `call(argument)` in a loop from `callers` tasks, each starting at its own offset in `arguments`.

    Calls that start after the warm-up are counted, at least one per caller. The measured time ends when the last
    call returns. The first exception from a call is propagated.
    """
    begin_ns = perf_counter_ns() + int(timing.warmup_s * 1e9)
    end_ns = begin_ns + int(timing.seconds * 1e9)
    latencies: list[int] = []

    async def loop(index: int) -> None:
        clock, record, count = perf_counter_ns, latencies.append, len(arguments)
        started_ns = clock()
        while True:
            await call(arguments[index % count])
            ended_ns = clock()
            if started_ns >= begin_ns:
                record(ended_ns - started_ns)
                if ended_ns >= end_ns:
                    return
            started_ns = ended_ns
            index += 1

    stride = max(len(arguments) // callers, 1)
    await run_together(loop(i * stride) for i in range(callers))
    seconds = (perf_counter_ns() - begin_ns) / 1e9
    return Result(callers, len(latencies) * operations_per_call, seconds, sorted(latencies))


async def run_together(calls: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run the calls concurrently. The first exception cancels the others, and is raised by itself."""
    try:
        async with asyncio.TaskGroup() as group:
            for call in calls:
                group.create_task(call)
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None
