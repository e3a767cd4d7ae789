"""Faults of whole machines. Each of three has a NATS server, a node and a coordinator, as in production."""

from __future__ import annotations

import asyncio
import os
import signal
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import random
    from collections.abc import AsyncIterator

    from bus_kv.client.client import Client
    from tests.chaos.cluster import ChaosCluster


def node_on(cluster: ChaosCluster, machine: str) -> str:
    return next(id for id in cluster.node_ids if cluster.machine_of(id) == machine)


async def machine_of_primary(cluster: ChaosCluster, db: Client) -> str:
    return cluster.machine_of(await cluster.primary(db))


async def is_settled(cluster: ChaosCluster, db: Client) -> bool:
    """Return whether the primary's machine has neither the map's leader nor the active coordinator."""
    needed = await cluster.jetstream_leader(), cluster.machine_of(await cluster.active_coordinator())
    return await machine_of_primary(cluster, db) not in needed


async def any_machine(cluster: ChaosCluster, db: Client, rng: random.Random) -> list[str]:
    """Choose the primary's machine in two of three strikes, and otherwise that of the map's leader."""
    primary, leader = await machine_of_primary(cluster, db), await cluster.jetstream_leader()
    return [rng.choice([primary, primary, leader])]


@asynccontextmanager
async def killed(cluster: ChaosCluster, machines: list[str]) -> AsyncIterator[None]:
    (machine,) = machines
    processes = cluster.processes_on(machine)
    _signal(cluster, machine, signal.SIGKILL)
    await asyncio.gather(cluster.kill_server(machine), *map(cluster.kill, processes))
    yield
    await asyncio.gather(cluster.restart_server(machine), *map(cluster.restart, processes))


@asynccontextmanager
async def frozen(cluster: ChaosCluster, machines: list[str]) -> AsyncIterator[None]:
    """As after a power loss, no socket is closed. Unlike then, the processes go on later with what they had."""
    (machine,) = machines
    _signal(cluster, machine, signal.SIGSTOP)
    try:
        yield
    finally:
        _signal(cluster, machine, signal.SIGCONT)


def _signal(cluster: ChaosCluster, machine: str, number: signal.Signals) -> None:
    """The server goes first, so that it tells the others nothing about its clients."""
    for pid in (cluster.pid_of_server(machine), *[cluster.pids[id] for id in cluster.processes_on(machine)]):
        os.kill(pid, number)
