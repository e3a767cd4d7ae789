"""Measures what Python clients notice when a machine is lost, with its NATS server, node and coordinator."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from itertools import pairwise, product
from time import monotonic
from typing import TYPE_CHECKING

import bus_kv
from bus_kv.errors import BusKVError
from bus_kv.tools.bench.workloads import FIXED_LAYOUT
from tests.bench.rounds import Spread
from tests.chaos import machines
from tests.chaos.cluster import ChaosCluster, in_time, order, server_processes
from tests.support.nats_cluster import client_on

if TYPE_CHECKING:
    from pathlib import Path

    from bus_kv.client.client import Client
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

PRIMARY, LEADER, COORDINATOR, ALL = "the primary", "the map's leader", "the active coordinator", "all three"
FAULTS = {"killed": machines.killed, "frozen": machines.frozen}
_INTERVAL_S = 0.02
_POLL_S = 0.1


async def measure_machines(plan: Experiment, setup: Setup) -> Rows:
    """Measure each case in a new cluster per round, in which the processes pick other servers. Raises ClusterError."""
    rows: Rows = []
    for i, (role, fault) in enumerate(product((PRIMARY, LEADER, COORDINATOR, ALL), FAULTS)):
        rounds = []
        for number in range(1, plan.rounds + 1):
            pause_s, lost = await lose_machine(setup.folder / f"{i}-{number}", role, fault, plan.timing.seconds)
            setup.note(f"{fault} with {role}, round {number}: {pause_s:.2f} s, {lost} lost")
            rounds.append((pause_s, lost))
        pauses_s, losses = zip(*rounds, strict=True)
        rows.append(
            {
                "machine of": role,
                "fault": fault,
                "pause, s": Spread.of(pauses_s),
                "locks and sessions lost": sum(losses),
            }
        )
    return rows


async def lose_machine(folder: Path, role: str, fault: str, seconds: float) -> tuple[float, int]:
    """Return the longest pause of any client's writes, and how many locks and sessions were lost.

    Each server has one client, so one of them loses its own. They are watched for `seconds` after all write again.
    """
    knobs = {**FIXED_LAYOUT, "separate_after_s": 10**6 if role == ALL else 0.5}
    cluster = ChaosCluster(folder, servers=server_processes(folder, 3), knobs=knobs)
    async with cluster, bus_kv.connect(options=cluster.connection) as db, AsyncExitStack() as stack:
        await cluster.wait_whole(db)
        machine = await (_gather_roles(cluster, db) if role == ALL else _settled_machine(cluster, db, role))
        users = [_User(name, await client_on(name, cluster.connection, stack)) for name in cluster.server_names]
        tasks = [asyncio.create_task(work) for user in users for work in (user.write(), user.lock(), user.session())]
        try:
            await _until_served(users, monotonic())
            began_s = monotonic()
            async with FAULTS[fault](cluster, [machine]):
                await _until_served(users, monotonic() + _POLL_S)
                await asyncio.sleep(seconds)
                await _until_served(users, monotonic())
                return max(user.pause_s(began_s) for user in users), sum(task.done() for task in tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def _settled_machine(cluster: ChaosCluster, db: Client, role: str) -> str:
    async with in_time("the map's leader and the active coordinator did not leave the primary's machine", 60):
        while not await machines.is_settled(cluster, db):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
    if role == COORDINATOR:
        return cluster.machine_of(await cluster.active_coordinator())
    return await (cluster.jetstream_leader() if role == LEADER else machines.machine_of_primary(cluster, db))


async def _gather_roles(cluster: ChaosCluster, db: Client) -> str:
    """Bring the primary and the map's leader to the machine of the active coordinator, and return that."""
    machine = cluster.machine_of(await cluster.active_coordinator())
    await order(db, "transfer", {"shard": "s1", "to": machines.node_on(cluster, machine)})
    await cluster.move_jetstream_leader(machine)
    return machine


async def _until_served(users: list[_User], since_s: float) -> None:
    async with in_time("a client did not write again"):
        while not all(user.held >= 2 and user.written_s[-1] > since_s for user in users):  # noqa: ASYNC110
            await asyncio.sleep(_INTERVAL_S)


class _User:
    """`lock` and `session` end only if they lose what they hold."""

    def __init__(self, name: str, db: Client) -> None:
        self._name, self._db = name, db
        self.written_s = [0.0]
        self.held = 0

    async def write(self) -> None:
        while True:
            with suppress(BusKVError):
                await self._db.put(self._name, "value", consistency="quorum")
                self.written_s.append(monotonic())
            await asyncio.sleep(_INTERVAL_S)

    async def lock(self) -> None:
        async with self._db.lock(f"locks/{self._name}"):
            self.held += 1
            await asyncio.Event().wait()

    async def session(self) -> None:
        async with self._db.session() as session:
            await session.put(f"sessions/{self._name}", "alive")
            self.held += 1
            await asyncio.Event().wait()

    def pause_s(self, since_s: float) -> float:
        return max(end - start for start, end in pairwise([since_s, *[at for at in self.written_s if at > since_s]]))
