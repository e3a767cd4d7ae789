"""What a node tells of itself as metrics: counters of machine and disk drivers, read when they are wanted."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from nodes.server import views
from observability import catalogue as c
from observability.process import common, requests

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bus_kv.runtime.driver import Driver
    from nodes.server.node import NodeMachine
    from nodes.server.replica import Replica
    from nodes.storage.log import NodeLog
    from nodes.storage.state import StateStore
    from observability.catalogue import Reading


def readings(
    machine: NodeMachine, driver: Driver, log: NodeLog, state: StateStore
) -> Iterator[Reading]:
    yield from common(driver, machine.dropped)
    yield from requests(machine.endpoints)
    for attributes, durations in machine.operations.items():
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
    yield c.CACHE_SIZE, sum([replica.store.table.cache_bytes for replica in replicas]), ()
    for replica in replicas:
        yield from _replica(replica)
    yield from _cluster(machine)
    yield c.DISK_STALLED, int(bool(machine.trouble)), ()
    disk = os.statvfs(log.path.parent)
    yield c.DISK_FREE, disk.f_bavail * disk.f_frsize, ()


def _replica(replica: Replica) -> Iterator[Reading]:
    log, table, group = replica.log, replica.store.table, replica.id
    yield c.PRIMARY, int(log.is_active), (group,)
    yield c.KEYS, table.keys, (group,)
    yield c.DATA_SIZE, table.data_bytes, (group,)
    if log.is_active or log.has_followed:
        yield c.LAG_TIME, log.age_ms / 1000, (group,)
    if log.progress is not None and log.is_active:
        for node in log.progress.match.keys() - {log.node}:
            match = log.progress.match[node]
            yield c.LAG, max(log.last[1] - match, 0), (group, node)


def _cluster(machine: NodeMachine) -> Iterator[Reading]:
    """What the map and everybody's heartbeats say."""
    yield c.UNSERVED, views.unserved_shards(machine), ()
    yield c.MISSING, views.missing_replicas(machine), ()
    own = machine.map.nodes.get(machine.config.id)
    yield c.CLOCK_OFFSET, (own.clock_ahead_ms if own else 0) / 1000, ()
