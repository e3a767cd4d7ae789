"""The cluster that `make chaos` injects faults into: local processes, optionally behind links that can be cut."""

from __future__ import annotations

import asyncio
import itertools
import json
import shutil
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from itertools import pairwise
from time import monotonic_ns
from typing import TYPE_CHECKING, Any, Protocol, cast
from urllib.parse import urlsplit

from bus_kv.client.admin import why_not_settled
from bus_kv.errors import BusKVError
from bus_kv.knobs import Knobs
from bus_kv.local.cluster import COORDINATOR, ClusterError, LocalCluster
from bus_kv.local.link import Link
from bus_kv.local.nats_program import NatsServerError
from bus_kv.local.nats_server import NatsServer
from bus_kv.protocol.format import FORMAT
from bus_kv.protocol.shard_map import Group, GroupState, Keyspace, Member, Shard, ShardMap, ShardState, to_document
from bus_kv.protocol.status import AMNESIA_TROUBLE, DAMAGE_TROUBLE, DISPUTE_REASON
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.nats_bus import BusError, NatsBus
from bus_kv.subjects import Subjects
from tests.chaos.disks import Disks
from tests.chaos.history import group_of, hot_key
from tests.chaos.map_events import MapEvents
from tests.support.faultfs import FaultyDisk
from tests.support.nats_cluster import NatsCluster

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
    from pathlib import Path

    from bus_kv.client.client import Client

COORDINATORS = (COORDINATOR, "c2")
FAILURES = (BusKVError, NatsServerError, TimeoutError)
"""Exceptions that count as a violation once the cluster is running. They do not abort the command."""
WHOLE_DEADLINE_S = 180.0
_POLL_S = 0.05
_HEALTH_PAUSE_S = 0.5
_SCRUB_PAUSE_S = 1.0
_OWN_REPORTS = {AMNESIA_TROUBLE: AMNESIA_TROUBLE, DAMAGE_TROUBLE: f"this node {DAMAGE_TROUBLE}"}
"""A trouble in health -> what the node itself logs."""
_KNOBS = {"repair_pause_s": 0.001}
"""A run damages the same node more than once."""
_REQUEST_TIMEOUT_S = 2.0
_LEADER_DEADLINE_S = 20.0
_ORDER_DEADLINE_S = 60.0


class Server(Protocol):
    """A nats-server in a process or a container."""

    @property
    def name(self) -> str: ...

    @property
    def url(self) -> str:
        """The client URL. It is known after `start` and survives restarts."""

    @property
    def pid(self) -> int | None:
        """The process id; None for a container, which is cleaned up by other means."""

    async def start(self) -> None: ...

    async def stop(self) -> None: ...

    async def kill(self) -> None: ...


def server_processes(folder: Path, count: int) -> Sequence[Server]:
    """Return one local nats-server, or a cluster of `count`."""
    return [NatsServer(folder / "nats")] if count == 1 else NatsCluster(folder, size=count).servers


class ChaosCluster(LocalCluster):
    """Nodes and two coordinators on the given nats-servers.

    With `links` every node connects through its own `Link`. That requires a single server, because clustered servers
    advertise their direct addresses to clients. Three servers stand for three machines, which have the servers' names.
    Each then has a node and a coordinator, and these connect to any server.
    """

    def __init__(
        self,
        folder: Path,
        *,
        servers: Sequence[Server],
        links: bool = False,
        fuse: bool = False,
        nodes: int = 3,
        shards: int = 1,
        groups: int = 1,
        knobs: Mapping[str, float] | None = None,
        seed: str = "",
    ) -> None:
        super().__init__(folder, nodes=nodes, connection=ConnectOptions(), knobs={**_KNOBS, **(knobs or {})})
        self._servers = servers
        assert len(self._servers) == 1 or not links
        self._has_links = links
        self._coordinators = COORDINATORS if len(servers) == 1 else (*COORDINATORS, "c3")
        self._shards, self._groups = shards, groups
        self._bus = NatsBus(self.connection)
        self.links: dict[str, Link] = {}
        self.events = MapEvents()
        self.disks = Disks(self.folder, self._knobs)
        self.knobs = replace(Knobs(), **cast("Any", self._knobs))
        self._has_fuse = fuse
        self.faulty_disks: dict[str, FaultyDisk] = {}
        """With `fuse`, the data directory of each node."""
        self.seed = seed
        """Determines the damage to files."""
        self.variants = itertools.count()
        """Numbers the strikes of a fault that has variants."""
        self.may_forget: set[str] = set()
        """The nodes whose logs a fault has shortened."""
        self.damaged: set[str] = set()
        """The nodes whose files a fault has damaged."""
        self.scrubs = 0
        """The scrubs that have ended."""
        self._health_reasons: set[str] = set()
        self._scrub_results: set[tuple[tuple[str, ...], bool]] = set()
        """The nodes that a scrub has blamed, and whether it found a dispute."""

    # ---- start and stop ----

    async def start(self) -> None:
        for node in self.node_ids if self._has_fuse else ():
            self.faulty_disks[node] = FaultyDisk(self.folder / node)
        await super().start()
        try:
            for id in self._coordinators[1:]:
                self.children[id] = self._child(id)
                await self.children[id].start()
            self._bus = NatsBus(self.connection)
            await self._bus.open()
            await self.events.listen(self._bus, self.connection.root)
        except BaseException:
            await self.stop()
            raise

    async def _start_nats(self) -> None:
        for server in self._servers:
            await self._start_server(server)
        urls = tuple(server.url for server in self._servers)
        self._connection = ConnectOptions(servers=urls, root=self._root)
        for node in self.node_ids if self._has_links else ():
            address = urlsplit(urls[0])
            self.links[node] = Link(address.hostname or "", address.port or 0)
            await self.links[node].start()
        await self._prepare_store()

    async def _prepare_store(self) -> None:
        """Create the bucket and any first map. On a busy machine, a coordinator would settle for one replica."""
        bus = NatsBus(self.connection)
        await bus.open()
        try:
            store = bus.map_store(Subjects(self.connection.root).bucket, _REQUEST_TIMEOUT_S)
            await store.prepare(timeout_s=300)
            if self._shards == 1:
                return
            first = _first_map(self._shards, self._groups, self.node_ids[0])
            stored = await store.cas(0, "map", 0, to_document(first))
            if stored.failure is not None:
                raise ClusterError(f"the map cannot be written: {stored.failure}")
        finally:
            await bus.close()

    async def _start_server(self, server: Server) -> None:
        await server.start()
        if server.pid is not None:
            self._guard.watch(server.pid)

    def connection_of(self, id: str) -> ConnectOptions:
        return replace(self.connection, servers=(self.links[id].url,)) if id in self.links else self.connection

    def _options_of(self, id: str) -> list[str]:
        return [f"--machine={self.machine_of(id)}"]

    async def stop(self) -> None:
        for link in self.links.values():
            link.mend()
        for disk in self.faulty_disks.values():
            disk.mend()
        await self._bus.close()
        await super().stop()
        while self.faulty_disks:  # an image takes the place of each, because the data is kept after a violation
            _, disk = self.faulty_disks.popitem()
            image = disk.image(disk.path.with_suffix(".image"))
            disk.close()
            image.path.rename(disk.path)
        await asyncio.gather(*(link.stop() for link in self.links.values()))
        await asyncio.gather(*(server.stop() for server in self._servers))

    # ---- faults ----

    async def wipe(self, id: str) -> None:
        """Delete the data directory of a stopped node."""
        assert not self.children[id].is_running
        self.disks.before_wipe(id)
        shutil.rmtree(self.folder / id)  # not in a thread: a reader of the log would create files

    async def kill_server(self, name: str) -> None:
        server = self._server(name)
        pid = server.pid
        await server.kill()
        if pid is not None:
            self._guard.forget(pid)

    async def restart_server(self, name: str) -> None:
        await self._start_server(self._server(name))

    def _server(self, name: str) -> Server:
        return next(server for server in self._servers if server.name == name)

    # ---- machines ----

    def machine_of(self, id: str) -> str:
        """Return the machine of a node or a coordinator: n1 and c1 are on the first."""
        return self.server_names[(int(id[1:]) - 1) % len(self._servers)]

    def processes_on(self, machine: str) -> list[str]:
        return [id for id in self.children if self.machine_of(id) == machine]

    def pid_of_server(self, name: str) -> int:
        pid = self._server(name).pid
        assert pid is not None, "a container takes no signals"
        return pid

    # ---- roles ----

    @property
    def server_names(self) -> list[str]:
        return [server.name for server in self._servers]

    async def primary(self, db: Client) -> str:
        """Return the primary of the first shard."""
        return str((await db.map()).shards[0].primary)

    async def active_coordinator(self) -> str:
        """Return the holder of the lease. Raises ClusterError on timeout."""
        store = self._bus.map_store(Subjects(self.connection.root).bucket, _REQUEST_TIMEOUT_S)

        async def holder() -> Any:
            return ((await store.get(0, "leader")).document or {}).get("holder")

        return await _one_of(self._coordinators, holder, "no coordinator became active")

    async def jetstream_leader(self) -> str:
        """Return the server that leads the map's stream. Raises ClusterError on timeout."""
        subject = f"$JS.API.STREAM.INFO.KV_{Subjects(self.connection.root).bucket}"

        async def leader() -> Any:
            with suppress(BusError):
                info = json.loads(await self._bus.request(subject, b"", _REQUEST_TIMEOUT_S))
                return info.get("cluster", {}).get("leader")
            return None

        return await _one_of(self.server_names, leader, "JetStream elected no leader for the map")

    async def move_jetstream_leader(self, name: str) -> None:
        store = self._bus.map_store(Subjects(self.connection.root).bucket, _REQUEST_TIMEOUT_S)
        async with in_time(f"{name} did not become the leader of the map"):
            while await self.jetstream_leader() != name:
                await store.step_down(0, name)
                await asyncio.sleep(10 * _POLL_S)

    # ---- health ----

    async def wait_whole(self, db: Client) -> None:
        """Wait until all nodes are up, all groups are complete and active, and no move or repair is in progress.

        Raises ClusterError on timeout, naming the remaining problems and the processes that have exited.
        """
        problems = "the map cannot be read"
        try:
            async with asyncio.timeout(WHOLE_DEADLINE_S):
                while problems:
                    problems = await self.problems(db)
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            reasons = "; ".join([problems, *self.obituaries().values()])
            raise ClusterError(f"not healthy after {WHOLE_DEADLINE_S:.0f} s: {reasons}") from None

    def has_reported_trouble(self, node: str) -> bool:
        """Return whether the node has reported amnesia or damage."""
        log = self.children[node].log_path.read_text(errors="replace")
        return any(line in log for line in _OWN_REPORTS.values())

    async def watch_health(self, db: Client) -> None:
        """Collect the reasons that health gives, until cancelled."""
        while True:
            with suppress(BusKVError):
                self._health_reasons.update((await db.health()).reasons)
            await asyncio.sleep(_HEALTH_PAUSE_S)

    async def keep_scrubbing(self, db: Client) -> None:
        """Begin a scrub whenever the last one has ended, and collect the results, until cancelled."""
        while True:
            with suppress(BusKVError):
                scrub = (await db.scrub(begin=False)).scrub
                self._scrub_results |= {(g.damaged + g.outvoted, g.is_disputed) for g in scrub.groups.values()}
                if not scrub.is_running:
                    self.scrubs = scrub.number
                    await db.scrub()
            await asyncio.sleep(_SCRUB_PAUSE_S)

    def false_alarms(self) -> list[str]:
        """Return a violation for each report of amnesia, damage or a dispute that no fault explains."""
        logs = {id: child.log_path.read_text(errors="replace") for id, child in self.children.items()}
        reports = [*self._health_reasons, *[f"a scrub says that {text}" for text in self._scrub_verdicts()]]
        return false_alarms(logs, reports, self.may_forget | self.damaged)

    def _scrub_verdicts(self) -> Iterator[str]:
        for nodes, is_disputed in sorted(self._scrub_results):
            yield from (f"node {node} {DAMAGE_TROUBLE}" for node in nodes)
            if is_disputed:
                yield f"a group {DISPUTE_REASON}"

    async def problems(self, db: Client) -> str:
        """Describe the problems that the map shows; "" if there are none."""
        try:
            map = await db.map()
            repairs = (await db.scrub(begin=False)).repairs if self.damaged or self.may_forget else {}
        except BusKVError as error:
            return str(error)
        problems = [*why_not_settled(map), *[f"{n.id} is {n.state}" for n in map.nodes if n.state != "up"]]
        problems += [f"the repair of {id} is {r.step} {r.obstacle}" for id, r in repairs.items() if r.is_open]
        return "; ".join(problems if map.groups else ["no group"])


def false_alarms(logs: Mapping[str, str], reports: Sequence[str], harmed: Collection[str]) -> list[str]:
    """`logs` has the output of each process, and `reports` what health and scrubs have said.

    A fault damages one node at a time, so a dispute is always a false alarm.
    """
    alarms = [report for report in reports if DISPUTE_REASON in report]
    for node in sorted(logs.keys() - harmed):
        for trouble, line in _OWN_REPORTS.items():
            alarms += [f"the log of {node} says that it {trouble}"] if line in logs[node] else []
            alarms += [report for report in reports if f"{node} {trouble}" in report]
    return [f"false alarm: {alarm}" for alarm in alarms]


async def order(db: Client, verb: str, fields: dict[str, Any]) -> None:
    """Send an admin request. Retry while no coordinator is active or a restarted node cannot lead yet."""
    end_ns = monotonic_ns() + int(_ORDER_DEADLINE_S * 1e9)
    while True:
        try:
            await db.admin(verb, fields)
            return
        except BusKVError as error:
            if not error.retriable or monotonic_ns() > end_ns:
                raise ClusterError(f"{verb} {fields} failed: {error}") from None


async def _one_of(names: Sequence[str], query: Callable[[], Awaitable[Any]], failure: str) -> str:
    """Poll until `query` returns one of `names`."""
    async with in_time(failure, _LEADER_DEADLINE_S):
        while (name := await query()) not in names:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
    return str(name)


@asynccontextmanager
async def in_time(failure: str, deadline_s: float = WHOLE_DEADLINE_S) -> AsyncIterator[None]:
    """Raise ClusterError if the block takes too long."""
    try:
        async with asyncio.timeout(deadline_s):
            yield
    except TimeoutError:
        raise ClusterError(f"{failure} within {deadline_s:.0f} s") from None


def _first_map(count: int, group_count: int, node: str) -> ShardMap:
    """Return a map of `count` shards in unopened groups, with `node` as the preferred primary."""
    bounds = [b"", *(hot_key(i) for i in range(1, count)), None]
    members = (Member(node, ""),)
    groups = {
        f"g{i}": Group(f"g{i}", i, "layout", members, node, GroupState.RECOVERING, created=i)
        for i in range(1, group_count + 1)
    }
    shards = {
        f"s{i}": Shard(
            f"s{i}",
            "default",
            start or b"",
            end,
            f"g{group_of(i - 1, count, group_count) + 1}",
            ShardState.NEW,
            since=1,
        )
        for i, (start, end) in enumerate(pairwise(bounds), 1)
    }
    return ShardMap(1, count, "layout", {"default": Keyspace()}, groups, shards, format=FORMAT)
