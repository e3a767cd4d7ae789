"""The clock of a process: nanoseconds since the Unix epoch, never decreasing.

Deadlines use it, so it ignores changes of the system clock. Nodes report the system clock separately in heartbeats,
and the coordinator determines which clocks are right.
"""

from __future__ import annotations

import time
from datetime import UTC, datetime
from functools import partial

UPTIME_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""On Linux, CLOCK_MONOTONIC stops while the machine is suspended."""

uptime_ns = partial(time.clock_gettime_ns, UPTIME_CLOCK)
"""Returns monotonic time in nanoseconds, including time spent suspended."""


def time_text(time_ms: int) -> str:
    """Format milliseconds since the Unix epoch as ISO 8601 in UTC."""
    time = datetime.fromtimestamp(time_ms / 1000, UTC)
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


class Clock:
    """Wall time read once, then carried forward by the uptime, which NTP slews but never steps."""

    def __init__(self) -> None:
        self._offset_ns = time.time_ns() - uptime_ns()

    def now_ns(self) -> int:
        return self._offset_ns + uptime_ns()


def system_ms() -> int:
    """Return the system clock in milliseconds since the Unix epoch. It may jump at any time."""
    return time.time_ns() // 1_000_000
