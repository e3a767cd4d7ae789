"""A node's metrics and CPU use, read on demand."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path

from bus_kv.runtime.driver import Driver
from nodes.node import NodeMachine
from nodes.replica import Replica
from nodes.status import reports
from nodes.status.readiness import amnesia_trouble
from nodes.storage.log import NodeLog
from nodes.storage.space import DiskSpace, SpaceMeter
from nodes.storage.state.store import StateStore
from observability import catalogue as c
from observability.catalogue import Reading
from observability.metrics import common, requests, resident_bytes


def readings(
    machine: NodeMachine, driver: Driver, log: NodeLog, state: StateStore, meter: SpaceMeter
) -> Iterator[Reading]:
    yield from common(driver, machine.effects.dropped)
    yield from requests(machine.requests.endpoints)
    for attributes, durations in machine.requests.durations.items():
        yield c.OPERATION_DURATION, durations, attributes
    yield c.COMMIT_DURATION, log.commits, ()
    yield c.FLUSH_DURATION, state.flushes, ()
    yield c.CHECKPOINT_DURATION, state.checkpoints, ()
    for queue, length in {"log": log.waiting, **state.waiting()}.items():
        yield c.QUEUE, length, (queue,)
    replicas = [*machine.replicas.values()]
    yield c.QUEUE, sum([replica.log.waiting_count for replica in replicas]), ("commits",)
    yield c.CACHE_READS, sum([replica.store.operations for replica in replicas]), ()
    yield c.CACHE_MISSES, sum([replica.store.cache_misses for replica in replicas]), ()
    yield c.INDEX_SIZE, sum([replica.store.table.key_memory for replica in replicas]), ()
    yield c.CACHE_SIZE, sum([replica.store.table.cache_bytes for replica in replicas]), ()
    for replica in replicas:
        yield from _replica(replica)
    yield c.UNSERVED, reports.unserved_shards(machine.map), ()
    yield c.MISSING, reports.missing_replicas(machine.map), ()
    node = machine.map.nodes.get(machine.config.id)
    yield c.CLOCK_OFFSET, (node.clock_ahead_ms if node else 0) / 1000, ()
    yield c.DISK_STALLED, int(bool(machine.disk.trouble)), ()
    yield c.DISK_FAULTY, int(bool(machine.disk_watch.disk_fault)), ()
    beat = machine.heartbeat()
    yield c.AMNESIA, int(bool(amnesia_trouble(beat, machine.map))), ()
    yield c.DAMAGED, int(beat.damage is not None), (machine.config.id,)
    if space := meter.latest:
        yield c.DISK_FREE, space.free_bytes, ()


def _replica(replica: Replica) -> Iterator[Reading]:
    log, table, group = replica.log, replica.store.table, replica.id
    yield c.PRIMARY, int(log.is_active), (group,)
    yield c.KEYS, table.keys, (group,)
    yield c.DATA_SIZE, table.data_bytes, (group,)
    if log.is_active or log.has_followed:
        yield c.LAG_TIME, log.age_ms / 1000, (group,)
    for node, lag in log.lags().items():
        yield c.LAG, lag, (group, node)


def usage(space: DiskSpace | None) -> dict[str, float]:
    """Return the CPU time of all threads, the resident memory, and the size of the file system with the data."""
    if space is None:
        return {}
    return {
        "cpu_s": round(time.process_time(), 3),
        "memory_bytes": resident_bytes(),
        "disk_used_bytes": space.used_bytes,
        "disk_free_bytes": space.free_bytes,
    }


SAMPLE_S = 1.0
"""Shortest sampling interval. The kernel counts in hundredths of a second, so shorter samples are noisy."""


class CpuMeter:
    """Measures CPU use for heartbeats. Call it from the thread that serves requests."""

    def __init__(self) -> None:
        self._before = (time.monotonic(), time.thread_time(), _idle_s())
        self._measured = (0.0, 0.0)

    def read(self) -> tuple[float, float]:
        """Return `Heartbeat.cpu` and `Heartbeat.idle_cores`."""
        if time.monotonic() - self._before[0] >= SAMPLE_S:
            now = (time.monotonic(), time.thread_time(), _idle_s())
            passed, own, idle = (max(b - a, 0) for a, b in zip(self._before, now, strict=True))
            self._before = now
            self._measured = (round(min(own / passed, 1), 2), round(idle / passed, 2))
        return self._measured


def _idle_s() -> float:
    """Return the total idle time of the cores available to this process, or 0 if the system does not report it."""
    try:
        cores = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        rows = [line.split(maxsplit=6) for line in Path("/proc/stat").read_text().splitlines()]
        ticks = sum([int(row[4]) + int(row[5]) for row in rows if row[0] in cores])
    except (OSError, AttributeError, ValueError, IndexError):
        return 0
    return ticks / os.sysconf("SC_CLK_TCK")
