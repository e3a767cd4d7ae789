"""Grows a cluster to many nodes under a light load, kills some and drains others. Shows what each step costs."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from itertools import count
from statistics import mean
from time import monotonic
from typing import TYPE_CHECKING, Any

import bus_kv
from bus_kv.client import admin
from bus_kv.errors import BusKVError, from_body
from bus_kv.local.cluster import COORDINATOR, ClusterError, LocalCluster
from bus_kv.local.nats_server import NatsServer, free_ports
from bus_kv.protocol.codec import encode_json
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.subjects import Subjects
from bus_kv.tools.bench.cpu import cpu_s, peak_bytes
from tests.bench.rounds import load_into, until_idle
from tests.bench.stores import FLUSH_DUE_S
from tests.chaos.cluster import in_time
from tests.chaos.map_events import MapEvents
from tests.support.probes import probe

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from bus_kv.client.client import Client
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

FIRST_NODES = 3
_KEYSPACE = "spread"
_SHARDS_PER_NODE = 2
_PAUSE_S = 0.02
"""Between the puts of a writer."""
_PLAIN_TIMEOUT_S = 2.0
_STEP_DEADLINE_S = 600.0


async def measure_many_nodes(plan: Experiment, setup: Setup) -> Rows:
    """Return a row for each step. Raises ClusterError, also if an acknowledged write is lost."""
    (port,), data = free_ports(1), plan.data()
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(NatsServer(setup.folder / "nats", extra=f"http: 127.0.0.1:{port}"))
        options, knobs = ConnectOptions(servers=(server.url,)), {"auto_balance": 0}
        cluster = LocalCluster(setup.folder / "cluster", nodes=FIRST_NODES, connection=options, knobs=knobs)
        await stack.enter_async_context(cluster)
        db, bus = await stack.enter_async_context(bus_kv.connect(options=options)), NatsBus(options)
        await bus.open()
        stack.push_async_callback(bus.close)
        await db.create_keyspace(_KEYSPACE, policy="hash", shards=_SHARDS_PER_NODE * setup.nodes)
        await load_into(db, _KEYSPACE, data.keys, data.value)

        run = _Run(cluster, db, bus, port, setup.note, dict.fromkeys(data.keys, data.value))
        await run.events.listen(bus, options.root)
        await run.rest(plan.timing.seconds)
        for nodes in (setup.nodes * 2 // 5, setup.nodes):
            if nodes > FIRST_NODES:
                await run.grow(nodes)
                await run.rest(plan.timing.seconds)
        await run.kill(max(setup.nodes // 10, 1))
        await run.drain(setup.nodes // 3)
        await run.check()
        return run.rows


@dataclass(slots=True)
class _Puts:
    """The puts of one writer during one step."""

    durations_s: list[float] = field(default_factory=list)
    failed: int = 0


@dataclass
class _Run:
    cluster: LocalCluster
    db: Client
    bus: NatsBus
    monitor_port: int
    note: Callable[[str], None]
    acknowledged: dict[bytes, bytes]
    events: MapEvents = field(default_factory=MapEvents)
    rows: list[dict[str, Any]] = field(default_factory=list)

    # ---- the steps ----

    async def rest(self, seconds: float) -> None:
        await asyncio.sleep(FLUSH_DUE_S)
        await until_idle(self.cluster)
        async with self._step("idle", has_load=False):
            await asyncio.sleep(seconds)

    async def grow(self, nodes: int) -> None:
        async with self._step(f"join {nodes - len(self.cluster.node_ids)}"):
            while len(self.cluster.node_ids) < nodes:
                await self.cluster.add_node()
        async with self._step("rebalance"):
            await admin.rebalance(self.db)
            await self._until_settled()

    async def kill(self, nodes: int) -> None:
        """Kill the primaries of several groups at once, and wait until other nodes have their replicas."""
        victims = [group.primary for group in (await self.db.map()).groups[:nodes]]
        async with self._step(f"kill {nodes}"):
            await asyncio.gather(*map(self.cluster.kill, victims))
            await asyncio.gather(*map(self.cluster.stop_node, victims))
            await self._until_settled(*victims)

    async def drain(self, nodes: int) -> None:
        leaving = self.cluster.node_ids[-nodes:]
        async with self._step(f"drain {nodes}"):
            for node in leaving:
                await self.db.admin("drain", {"node": node})
            await self._until_settled(*leaving)

    async def check(self) -> None:
        entries = await self.db.get_many(self.acknowledged, keyspace=_KEYSPACE, timeout_s=_STEP_DEADLINE_S)
        if lost := [entry.key for entry in entries if entry.value != self.acknowledged[entry.key]]:
            raise ClusterError(f"{len(lost):,} acknowledged writes are lost, such as that of {lost[0]!r}")
        self.note(f"all {len(entries):,} acknowledged writes are there")

    async def _until_settled(self, *without: str) -> None:
        while True:
            map = await self.db.map()
            if not admin.why_not_settled(map) and all({*group.members}.isdisjoint(without) for group in map.groups):
                return
            await asyncio.sleep(admin.POLL_S)

    # ---- the measurement of a step ----

    @asynccontextmanager
    async def _step(self, name: str, *, has_load: bool = True) -> AsyncIterator[None]:
        self.note(f"{name}, with {len(self.cluster.node_ids)} nodes")
        self.events.learners.clear()
        python, plain, has_ended = _Puts(), _Puts(), asyncio.Event()
        version, before, began_s = (await self.db.map()).map_version, await self._counters(), monotonic()
        async with in_time(f"the step {name} has not ended", _STEP_DEADLINE_S), asyncio.TaskGroup() as writers:
            if has_load:
                writers.create_task(self._write("python", self._put, python, has_ended))
                writers.create_task(self._write("plain", self._put_plainly, plain, has_ended))
            yield
            seconds, after = monotonic() - began_s, await self._counters()
            has_ended.set()
        per_s = {counter: (value - before.get(counter, 0)) / seconds for counter, value in after.items()}
        map, nodes, pids = await self.db.map(), self.cluster.node_ids, self.cluster.pids
        row = {
            "step": name,
            "nodes": len(nodes),
            "groups": len(map.groups),
            "s": round(seconds, 1),
            "puts": len(python.durations_s) + len(plain.durations_s),
            "failed": python.failed,
            "failed plain": plain.failed,
            "slowest, s": round(max(python.durations_s, default=0), 2),
            "maps": map.map_version - version,
            "copies": len(self.events.learners),
            "node, % CPU": round(100 * mean([per_s[node] for node in nodes]), 2),
            "coordinator, % CPU": round(100 * per_s[COORDINATOR], 2),
            "messages/s": round(per_s["out_msgs"]),
            "kB/s": round(per_s["out_bytes"] / 1000, 1),
            "map, kB": round(len(await self._ask("map")) / 1000, 1),
            "node, MB": round(mean([peak_bytes(pids[node]) for node in nodes])) >> 20,
        }
        self.rows.append(row)

    async def _counters(self) -> dict[str, float]:
        """Return the CPU time of each process, and what NATS has delivered."""
        server = json.loads((await probe(self.monitor_port, "/varz"))[1])
        delivered = {name: server[name] for name in ("out_msgs", "out_bytes")}
        return delivered | {id: cpu_s(pid) for id, pid in self.cluster.pids.items()}

    # ---- the load ----

    async def _write(
        self, writer: str, put: Callable[[str], Awaitable[None]], puts: _Puts, has_ended: asyncio.Event
    ) -> None:
        """Write new keys. The value of each is its name."""
        for number in count():
            key, began_s = f"{writer}/{len(self.rows)}/{number}", monotonic()
            try:
                await put(key)
                self.acknowledged[key.encode()] = key.encode()
            except BusKVError:
                puts.failed += 1
            puts.durations_s.append(monotonic() - began_s)
            if has_ended.is_set():
                return
            await asyncio.sleep(_PAUSE_S)

    async def _put(self, key: str) -> None:
        await self.db.put(key, key, keyspace=_KEYSPACE)

    async def _put_plainly(self, key: str) -> None:
        """Unlike the Python client, this never retries."""
        if "code" in (reply := json.loads(await self._ask("put", keyspace=_KEYSPACE, key=key, value=key))):
            raise from_body(reply)

    async def _ask(self, verb: str, **fields: str) -> bytes:
        subject = Subjects(self.cluster.connection.root).verb(verb)
        return await self.bus.request(subject, encode_json(fields), _PLAIN_TIMEOUT_S)
