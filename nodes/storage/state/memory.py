"""The memory limit of DuckDB.

It follows a plan, which the node makes from its keys (nodes/memory.py). The plan is an estimate, and knows neither dead
rows nor detached ranges. If DuckDB runs out of memory all the same, the limit is raised: a node that cannot flush could
not even delete keys.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable

from nodes.memory import Budget

GROWTH = 1.25

log = logging.getLogger("bus_kv.state")


class MemoryLimit:
    """Any thread may use it."""

    def __init__(self, budget: Budget) -> None:
        self.planned_mb: Callable[[], int] = lambda: budget.planned_duckdb_mb(0, is_complete=False)
        self._reserve_mb = budget.reserve_mb
        self._needed_mb = 0
        """The least limit until the process ends."""

    @property
    def mb(self) -> int:
        return max(self.planned_mb(), self._needed_mb)

    def grow(self) -> bool:
        """Raise the limit after DuckDB has run out of memory. Return False if the reserve is used up."""
        before_mb = self.mb
        needed_mb = min(math.ceil(GROWTH * before_mb), self.planned_mb() + self._reserve_mb)
        if needed_mb <= before_mb:
            return False
        self._needed_mb = needed_mb
        log.warning("DuckDB ran out of memory and gets %d MiB; the node may exceed its --memory-mb", needed_mb)
        return True
