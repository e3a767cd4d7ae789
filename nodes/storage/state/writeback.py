"""Spreads the disk writes of a checkpoint over its duration, like `checkpoint_flush_after` of PostgreSQL.

Otherwise the kernel keeps them until DuckDB's fsync, and the fsync of the log waits behind all of them.
"""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from bus_kv.runtime.background import NamedThread

INTERVAL_S = 0.02
_WRITE = 2
"""SYNC_FILE_RANGE_WRITE starts the writes and does not wait. So it takes no error away from a later fsync."""
_sync_file_range = getattr(ctypes.CDLL(None), "sync_file_range", None)


@contextmanager
def steady_writeback(descriptor: int) -> Iterator[None]:
    """Meanwhile, let the kernel write out what is written to this file. It makes nothing durable, and needs Linux."""
    if (start_writes := _sync_file_range) is None:
        yield
        return
    ended, whole_file = threading.Event(), ctypes.c_int64(0)

    def repeat() -> None:
        while not ended.wait(INTERVAL_S):
            start_writes(descriptor, whole_file, whole_file, _WRITE)

    thread = NamedThread(target=repeat, name="state_writeback", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
