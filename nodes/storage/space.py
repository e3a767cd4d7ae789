"""Measures the space on a node's disk, for heartbeats, `stats` and metrics.

A thread does that, because even the listing of a directory can wait for a hung disk. The event loop must stay free to
report that disk (nodes/status/disk_watch.py).
"""

from __future__ import annotations

import shutil
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from bus_kv.runtime.background import NamedThread

INTERVAL_S = 1.0


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """The space of the file system with a data directory."""

    used_bytes: int
    free_bytes: int
    fraction: float
    """See `Heartbeat.disk`."""


def disk_space(data: Path, reusable_bytes: int) -> DiskSpace:
    """Measure now. A file keeps its size after data has left, so its `reusable_bytes` count as free. Raises OSError."""
    own, disk = sum([file.stat().st_size for file in data.iterdir()]), shutil.disk_usage(data)
    return DiskSpace(disk.used, disk.free, round(max(own - reusable_bytes, 0) / (own + disk.free or 1), 3))


class SpaceMeter:
    """Keeps `latest` current until `close`. Only the constructor waits for the disk."""

    def __init__(self, data: Path, reusable_bytes: Callable[[], int]) -> None:
        self._data, self._reusable_bytes = data, reusable_bytes
        self.latest: DiskSpace | None = None
        """The last measurement that succeeded."""
        self._closing = threading.Event()
        self._measure()
        NamedThread(target=self._measure_regularly, name="disk_space", daemon=True).start()

    def _measure(self) -> None:
        with suppress(OSError):  # a file has just been deleted, or the writes will report the disk's failure
            self.latest = disk_space(self._data, self._reusable_bytes())

    def _measure_regularly(self) -> None:
        while not self._closing.wait(INTERVAL_S):
            self._measure()

    def close(self) -> None:
        self._closing.set()
