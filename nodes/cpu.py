"""How busy this node and its machine are, for heartbeats."""

from __future__ import annotations

import os
import time
from pathlib import Path

SAMPLE_S = 1.0
"""The kernel counts in hundredths of a second, so a shorter time tells little."""


class CpuMeter:
    """Use it from the thread that serves requests."""

    def __init__(self) -> None:
        self._before = (time.monotonic(), time.thread_time(), _idle_s())
        self._measured = (0.0, 0.0)

    def read(self) -> tuple[float, float]:
        """See `Heartbeat.cpu` and `Heartbeat.idle_cores`."""
        if time.monotonic() - self._before[0] >= SAMPLE_S:
            now = (time.monotonic(), time.thread_time(), _idle_s())
            passed, own, idle = (max(b - a, 0) for a, b in zip(self._before, now, strict=True))
            self._before = now
            self._measured = (round(min(own / passed, 1), 2), round(idle / passed, 2))
        return self._measured


def _idle_s() -> float:
    """How long the cores that this process may use have been idle. 0 where the system does not tell."""
    try:
        cores = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        rows = [line.split(maxsplit=6) for line in Path("/proc/stat").read_text().splitlines()]
        ticks = sum([int(row[4]) + int(row[5]) for row in rows if row[0] in cores])
    except (OSError, AttributeError, ValueError, IndexError):
        return 0
    return ticks / os.sysconf("SC_CLK_TCK")
