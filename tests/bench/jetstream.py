"""Compares bus_kv with a three-replica JetStream KV bucket, in alternating rounds from one process.

Both use the same three nats-servers. Within a round both connect to the same server, because the distance to the
leader matters. JetStream uses file storage with default settings, so it acknowledges a put before the put is on
disk. A lone put is also compared with servers that fsync first.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

import bus_kv
from bus_kv.knobs import Knobs
from bus_kv.local.cluster import ClusterError, LocalCluster
from bus_kv.local.nats_server import SYNC_ALWAYS_VERSION_MIN, NatsCluster
from bus_kv.local.processes import Guard
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.tools.bench import cpu
from bus_kv.tools.bench.workloads import FIXED_LAYOUT, MANY, MANY_CALLERS_MAX, Rows, Setup, Workload, load, run
from tests.bench.plain_clients import create_bucket, jetstream_kv, plain_kv
from tests.bench.rounds import P50, RATE, compare, in_turn

if TYPE_CHECKING:
    from bus_kv.tools.bench.measure import Result
    from tests.bench.rounds import Experiment

REPLICAS = 3

_BUCKET = "bench"
_UNACKNOWLEDGED_MAX = 2 * MANY * MANY_CALLERS_MAX
"""JetStream's limit on pending publishes, high enough never to be reached."""
_QUIET_S = Knobs().flush_interval_ms / 1000 + 0.5
"""Idle time after which the nodes have nothing left to flush."""
_QUIET_CORES = 0.1
"""CPU usage that counts as idle. Heartbeats stay below it."""
_QUIET_DEADLINE_S = 30.0


@dataclass(frozen=True, slots=True)
class _Row:
    name: str
    workload: Workload
    callers: int
    theirs: ConnectOptions
    unit: str = RATE


async def measure_jetstream(plan: Experiment, setup: Setup, is_plain: bool = False) -> Rows:
    """Return one row per comparison. With `is_plain`, use plain nats-py requests instead of the Python client.

    Raises NatsServerError, BusError or ClusterError.
    """
    setup.note(f"starting nats-servers, a coordinator and {setup.nodes} node(s) in {setup.folder}")
    async with AsyncExitStack() as stack:
        guard = await stack.enter_async_context(Guard())

        async def start(servers: NatsCluster) -> ConnectOptions:
            await stack.enter_async_context(servers)
            for pid in servers.pids.values():
                guard.watch(pid)
            return ConnectOptions(servers=servers.urls)

        usual = NatsCluster(setup.folder / "usual", sync_always=False)
        ours = await start(usual)
        options = [ours]
        can_fsync = usual.version >= SYNC_ALWAYS_VERSION_MIN
        if can_fsync and not is_plain and Workload.PUT in plan.workloads:
            options.append(await start(NatsCluster(setup.folder / "fsynced")))
        for theirs in options:
            await create_bucket(theirs, _BUCKET, REPLICAS)
        # Start the cluster last: JetStream is now ready to give the map's bucket three replicas too.
        cluster = LocalCluster(setup.folder / "ours", nodes=setup.nodes, connection=ours, knobs=FIXED_LAYOUT)
        await stack.enter_async_context(cluster)
        pids = [*cluster.pids.values(), *usual.pids.values()]

        data = plan.data()
        text_data = data.with_text_keys()
        setup.note(f"loading {plan.keys:,} keys")
        async with bus_kv.connect(options=ours) as db:
            await load(db, data)
        # The servers that fsync are not preloaded: that would take minutes, and they receive only puts.
        async with jetstream_kv(ours, _BUCKET, _UNACKNOWLEDGED_MAX) as kv:
            await load(kv, text_data)
        await _until_quiet(pids)

        async def run_ours(row: _Row, round: int) -> Result:
            if is_plain:
                async with plain_kv(_server_for(round, ours)) as kv:
                    result = await run(kv, row.workload, text_data, row.callers, plan.timing)
            else:
                async with bus_kv.connect(options=_server_for(round, ours)) as db:
                    result = await run(db, row.workload, data, row.callers, plan.timing)
            if row.workload is not Workload.GET:
                await _until_quiet(pids)
            return result

        async def run_theirs(row: _Row, round: int) -> Result:
            server = _server_for(round, row.theirs)
            async with jetstream_kv(server, _BUCKET, _UNACKNOWLEDGED_MAX) as kv:
                return await run(kv, row.workload, text_data, row.callers, plan.timing)

        table: Rows = []
        for row in _rows(plan, options):
            setup.note(f"measuring {row.name} with {row.callers} caller(s) against JetStream")
            rounds = await in_turn(partial(run_ours, row), partial(run_theirs, row), plan.rounds)
            figures = compare(rounds, "ours", "jetstream", row.unit)
            table.append({"name": row.name, "callers": row.callers, "unit": row.unit, **figures})
        return table


def _rows(plan: Experiment, options: list[ConnectOptions]) -> list[_Row]:
    usual, many = options[0], plan.callers_of(Workload.PUT_MANY)
    rows = [
        _Row("put", Workload.PUT, plan.callers, usual),
        _Row("get", Workload.GET, plan.callers, usual),
        _Row("lone put", Workload.PUT, 1, usual, P50),
        _Row("lone get", Workload.GET, 1, usual, P50),
        *(_Row("lone put, JetStream fsynced", Workload.PUT, 1, o, P50) for o in options[1:]),
        _Row("put_many", Workload.PUT_MANY, many, usual),
    ]
    return [row for row in rows if row.workload in plan.workloads]


def _server_for(round: int, options: ConnectOptions) -> ConnectOptions:
    return replace(options, servers=(options.servers[round % len(options.servers)],))


async def _until_quiet(pids: list[int]) -> None:
    """Wait until the nodes have flushed, so that the flush does not slow down the next measurement."""
    if not cpu.is_available():
        return await asyncio.sleep(_QUIET_S)
    try:
        for _ in range(int(_QUIET_DEADLINE_S / _QUIET_S)):
            before_s = sum(map(cpu.cpu_s, pids))
            await asyncio.sleep(_QUIET_S)
            if sum(map(cpu.cpu_s, pids)) - before_s <= _QUIET_CORES * _QUIET_S:
                break
    except OSError:
        raise ClusterError("a process exited during the measurement") from None
