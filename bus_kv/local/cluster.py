"""A cluster of local child processes, used by `up`, `bench`, the demo, `DistributedKVDB` and tests."""

from __future__ import annotations

import asyncio
import fcntl
import os
import re
import secrets
import signal
import tempfile
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Self

from bus_kv.client.admin import announced, replicated, why_not_ready
from bus_kv.client.arguments import check_kind
from bus_kv.client.client import Client
from bus_kv.errors import BusKVError, MalformedRequest
from bus_kv.knobs import Knobs
from bus_kv.local.nats_program import NatsServerError
from bus_kv.local.nats_server import NatsServer
from bus_kv.local.processes import Child, Guard, module_argv, module_env
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.shard_map import majority
from bus_kv.protocol.status import Health
from bus_kv.runtime.background import Background, Blocking, blocking
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.extra import missing_extra
from bus_kv.runtime.forks import after_fork, disown
from bus_kv.runtime.memory import default_memory_mb
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.subjects import is_id

COORDINATOR = "c1"
CONSOLE = "console"
HEALTHY_DEADLINE_S = 30.0
_NATS_DEADLINE_S = 3.0
_POLL_INTERVAL_S = 0.05
_REQUEST_TIMEOUT_S = 1.0
_FEW_NODES = {"layout_wait_s": 0.2}
"""Knobs for a cluster smaller than the replication factor, which should not wait for more nodes."""
_LOCK_NAME = "LOCK"
_NATS_NAME = "nats-server"


class ClusterError(BusKVError):
    """A local cluster failed to start or to become healthy."""

    code, definite, message_chars_max = "CLUSTER", True, 10_000


class LocalCluster:
    """A nats-server, coordinator c1 and nodes n1, n2, … as child processes, for development and tests:

    with bus_kv.LocalCluster() as cluster:
        cluster.kill("n1")

    With `async with`, the methods that wait are coroutines. Connect with `bus_kv.connect(cluster.url)`. The child
    processes exit with this process, even if it is killed.

    - `folder` holds data and logs. It is locked while the cluster runs, and a later cluster can reuse the data. The
      default is a temporary folder that is removed afterwards.
    - `nodes` is the number of nodes, or their ids. With fewer than a majority of the replication factor, QUORUM needs
      only these nodes (`min_copies`), until `add_node` completes the majority.
    - `connection` selects existing NATS servers. Otherwise one is started on `port` (default: any free port).
    - `knobs` overrides settings of bus_kv/knobs.py in every process.
    - `metrics_port` is the Prometheus port of c1. The nodes use the following ports.
    """

    coordinator_ids: Sequence[str] = (COORDINATOR,)

    def __init__(
        self,
        folder: Path | str | None = None,
        *,
        nodes: int | Sequence[str] = 3,
        connection: ConnectOptions | None = None,
        root: str = "bkv",
        port: int | None = None,
        knobs: Mapping[str, float] | None = None,
        metrics_port: int | None = None,
    ) -> None:
        temporary = Path(tempfile.gettempdir(), f"bus_kv-{secrets.token_hex(8)}")
        self.folder = Path(folder or temporary).absolute()
        self.node_ids = [f"n{i}" for i in range(1, nodes + 1)] if isinstance(nodes, int) else [*nodes]
        if not self.node_ids:
            raise MalformedRequest("a cluster needs at least one node")
        for id in self.node_ids:
            _check_id(id)
        self.children: dict[str, Child] = {}
        few = _FEW_NODES if len(self.node_ids) < Knobs().replication_factor else {}
        self._root, self._knobs = root, {**few, **(knobs or {})}
        factor = self._knobs.get("replication_factor", Knobs().replication_factor)
        self._majority = majority(int(factor))
        self._has_lowered_min_quorum = len(self.node_ids) < self._majority and "min_copies" not in self._knobs
        if self._has_lowered_min_quorum:
            self._knobs["min_copies"] = len(self.node_ids)
        self.metrics_ports: dict[str, int] = {}
        """The Prometheus port of each process."""
        if metrics_port is not None:
            ids = (*self.coordinator_ids, *self.node_ids)
            self.metrics_ports = {id: metrics_port + i for i, id in enumerate(ids)}
        self._connection = connection
        self._guard = Guard(None if folder else self.folder)
        self._nats = {} if connection else {_NATS_NAME: NatsServer(self.folder / "nats", port=port, guard=self._guard)}
        """The NATS servers that this cluster runs, by their names in `pids`."""
        self._lock = -1
        after_fork(self, lambda cluster: disown(cluster._lock))
        self._background: Background[LocalCluster]

    @property
    def connection(self) -> ConnectOptions:
        """The connection options. Available once the cluster is started."""
        return self._connection or ConnectOptions(servers=(self._nats[_NATS_NAME].url,), root=self._root)

    def connection_of(self, id: str) -> ConnectOptions:
        """Return the options with which a child process connects."""
        del id
        return self.connection

    @property
    def url(self) -> str:
        """The NATS URLs, separated by commas. Available once the cluster is started."""
        return ",".join(self.connection.servers)

    async def __aenter__(self) -> Self:
        """Start the cluster and wait until it is healthy."""
        await self.start()
        try:
            await self.wait_healthy()
        except BaseException:
            await self.stop()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    def __enter__(self) -> BlockingCluster:
        self._background = Background(self)
        return BlockingCluster(self._background.__enter__(), self._background)

    def __exit__(self, *_: object) -> None:
        self._background.__exit__()

    async def start(self) -> None:
        """Start all processes. Use `wait_healthy` to wait until they serve.

        Raises ClusterError. Raises BusUnreachable or CredentialsRefused if the given NATS server cannot be used.
        """
        if problem := missing_extra("a local cluster"):
            raise ClusterError(problem)
        self._lock = _lock(self.folder)
        try:
            await self._guard.start()
            await self._start_nats()
            for id in (*self.coordinator_ids, *self.node_ids):
                self.children[id] = self._child(id)
                await self.children[id].start()
        except BaseException:
            await self.stop()
            raise

    async def _start_nats(self) -> None:
        if not self._nats:
            bus = NatsBus(self.connection)
            await bus.open(_NATS_DEADLINE_S)
            await bus.close()
            return
        # Other servers would not have the shard map that belongs to the nodes' data.
        earlier = {store.parent.name for store in self.folder.glob("*/jetstream")}
        if others := sorted(earlier - {server.name for server in self._nats.values()}):
            raise ClusterError(
                f"the cluster in {self.folder} had other NATS servers ({', '.join(others)}): start it with the same "
                "regions as before, or choose another data directory"
            )
        for server in self._nats.values():
            await _start(server)

    def _child(self, id: str) -> Child:
        settings = [f"--knob={name}={value}" for name, value in self._knobs.items()]
        connection = self.connection_of(id)
        arguments = ["--id", id, *connection.argv(), *settings, *self._options_of(id)]
        if id in self.metrics_ports:
            arguments.append(f"--metrics-port={self.metrics_ports[id]}")
        if id in self.node_ids:
            argv = module_argv("nodes", *arguments, "--data", str(self.folder / id))
        else:
            argv = module_argv("coordinator", *arguments)
        env = {
            **module_env(),
            **connection.env(),
            # Developers read these logs directly.
            "BUS_KV_LOG_FORMAT": os.environ.get("BUS_KV_LOG_FORMAT") or "text",
            # Jaeger labels spans with the service name only.
            "OTEL_SERVICE_NAME": id,
            "BUS_KV_MEMORY_MB": os.environ.get("BUS_KV_MEMORY_MB") or str(default_memory_mb(len(self.node_ids))),
        }
        return Child(id, argv, env, self.folder / f"{id}.log", self._guard)

    def _options_of(self, id: str) -> list[str]:
        del id
        return []

    async def start_console(self, *options: str) -> None:
        """Start `bus-kv console` with these options, as one more child process."""
        connection = self.connection_of(CONSOLE)
        argv = module_argv("observability.console", "console", *connection.argv(), *options)
        env = module_env() | connection.env() | {"OTEL_SERVICE_NAME": CONSOLE}
        log_path = self.folder / f"{CONSOLE}.log"
        log_path.unlink(missing_ok=True)  # it has the address of the last run
        self.children[CONSOLE] = Child(CONSOLE, argv, env, log_path, self._guard)
        await self.children[CONSOLE].start()

    async def console_url(self, deadline_s: float = HEALTHY_DEADLINE_S) -> str:
        """Wait until the console listens, and return its address. Return "" if it is not running.

        Raises ClusterError if it hangs.
        """
        until_s = time.monotonic() + deadline_s
        while (child := self.children.get(CONSOLE)) and child.is_running:
            if found := re.search(rb"^console +(http\S+)\n", child.log_path.read_bytes(), re.M):
                return found[1].decode()
            if time.monotonic() > until_s:
                raise ClusterError(f"the console has not started after {deadline_s:.0f} s: see {child.log_path}")
            await asyncio.sleep(_POLL_INTERVAL_S)
        return ""

    async def stop(self) -> None:
        """Stop nodes, coordinator and nats-server, in this order."""
        children = [*self.children.values()]
        await asyncio.gather(*(c.stop() for c in children if c.name not in self.coordinator_ids))
        await asyncio.gather(*(c.stop() for c in children if c.name in self.coordinator_ids))
        await asyncio.gather(*(server.stop() for server in self._nats.values()))
        await self._guard.stop()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    async def add_node(self, id: str | None = None) -> str:
        """Start another node and return its id once it has joined. On ClusterError, the node is not added."""
        id = id or next(name for i in count(1) if (name := f"n{i}") not in self.children)
        _check_id(id)
        if id in self.pids:
            raise ClusterError(f"process {id} already exists: choose another id")

        async def find_problem(db: Client) -> str:
            up = [node.id for node in (await db.map()).nodes if node.state == "up"]
            if id not in up:
                return f"node {id} has not joined"
            if self._has_lowered_min_quorum and len(up) >= self._majority:
                await replicated(db)
                for name, keyspace in (await db.map()).keyspaces.items():
                    if majority(keyspace.replication_factor) <= len(up):
                        await db.admin("config", {"keyspace": name, "min_copies": 0})
                self._has_lowered_min_quorum = False
            await announced(db)
            return ""

        try:
            await self.start_node(id)
            await self._until_complete(find_problem, [id], HEALTHY_DEADLINE_S)
        except BaseException:
            await self.children.pop(id).kill()
            self.node_ids.remove(id)
            raise
        return id

    async def start_node(self, id: str) -> None:
        """Start a node that the cluster does not have yet. Unlike `add_node`, do not wait for it."""
        self.node_ids.append(id)
        if self.metrics_ports:
            self.metrics_ports.setdefault(id, max(self.metrics_ports.values()) + 1)
        self.children[id] = self._child(id)
        await self.children[id].start()

    async def stop_node(self, id: str) -> None:
        """Shut a node down and forget it. Drain it first. Its data directory is kept."""
        self.node_ids.remove(id)
        await self.children.pop(id).stop()

    async def kill(self, id: str) -> None:
        """Kill a process with SIGKILL to simulate a crash. `id` is one of the names in `pids`."""
        await self._process(id).kill()

    async def restart(self, id: str) -> None:
        """Restart a process with its existing data. Kill it first if it is still running."""
        await self._process(id).kill()
        await _start(self._process(id))

    def pause(self, id: str) -> None:
        """Pause a process with SIGSTOP to simulate a stalled machine."""
        self._process(id).signal(signal.SIGSTOP)

    def resume(self, id: str) -> None:
        """Resume a paused process."""
        self._process(id).signal(signal.SIGCONT)

    def _process(self, id: str) -> Child:
        if id not in self.pids:
            raise ClusterError(f"there is no process {id!r}: choose from {', '.join(self.pids)}")
        return self._nats.get(id) or self.children[id]

    # ---- status ----

    @property
    def pids(self) -> dict[str, int]:
        """Process ids by name: c1, n1, …, and nats-server if the cluster started it."""
        return {name: child.pid for name, child in (self._nats | self.children).items()}

    async def wait_healthy(self, deadline_s: float = HEALTHY_DEADLINE_S) -> Health:
        """Wait until every node is running and reports itself healthy. Return the last health reply.

        Raises ClusterError with the reasons after `deadline_s`, or as soon as no node is running.
        """
        replies: list[Health] = []

        async def find_problem(db: Client) -> str:
            joined = {node.id for node in (await db.map()).nodes}
            for id in self.node_ids:
                if self.children[id].is_running:
                    replies.append(shaped(await db.call("health", {}, node=id), Health))
                    if (reasons := why_not_ready(replies[-1], "health")) or id not in joined:
                        return "; ".join(reasons) or f"node {id} has not joined"
                elif id in joined:  # a removed node is not in the map
                    return f"node {id} is not running"
            return ""

        await self._until_complete(find_problem, self.node_ids, deadline_s)
        return replies[-1]

    async def _until_complete(
        self, find_problem: Callable[[Client], Awaitable[str]], nodes: Sequence[str], deadline_s: float
    ) -> None:
        """Poll until `find_problem` returns "". Raises ClusterError at the deadline, or if all `nodes` have exited."""
        problem = "no node has replied"
        db = Client(self.connection, Knobs(), secrets.token_hex(8))
        try:
            async with asyncio.timeout(deadline_s):
                await db.open()
                while problem:
                    if not any(self.children[id].is_running for id in nodes):
                        raise ClusterError("; ".join(self.obituaries().values()))
                    with suppress(BusKVError, TimeoutError):
                        async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                            problem = await find_problem(db)
                    await asyncio.sleep(_POLL_INTERVAL_S)
        except TimeoutError:
            reasons = "; ".join([problem, *self.obituaries().values()])
            raise ClusterError(f"not healthy after {deadline_s:.0f} s: {reasons}") from None
        finally:
            await db.close()

    def obituaries(self) -> dict[str, str]:
        """Return the exit reason of each process that has exited, by name."""
        ended = {name: text for name, child in self.children.items() if (text := child.obituary())}
        return ended | {name: f"{name} exited (log: {s.log_path})" for name, s in self._nats.items() if s.obituary()}

    async def watch(self, tell: Callable[[str], object]) -> None:
        """Report each process exit once. Runs until cancelled."""
        reported: dict[str, None] = {}
        while True:
            for name, text in self.obituaries().items():
                if name not in reported:
                    reported[name] = None
                    tell(text)
            await asyncio.sleep(_POLL_INTERVAL_S * 4)


class BlockingCluster(Blocking[LocalCluster]):
    """The synchronous interface of a `LocalCluster`, returned by `with`."""

    kill = blocking(LocalCluster.kill)
    restart = blocking(LocalCluster.restart)
    pause = blocking(LocalCluster.pause)
    resume = blocking(LocalCluster.resume)
    add_node = blocking(LocalCluster.add_node)
    wait_healthy = blocking(LocalCluster.wait_healthy)
    obituaries = blocking(LocalCluster.obituaries)

    @property
    def url(self) -> str:
        """The NATS URLs, separated by commas."""
        return self._target.url

    @property
    def connection(self) -> ConnectOptions:
        """The connection options."""
        return self._target.connection

    @property
    def folder(self) -> Path:
        """The directory with the data and logs."""
        return self._target.folder

    @property
    def pids(self) -> dict[str, int]:
        """Process ids by name: c1, n1, …, and nats-server if the cluster started it."""
        return self._target.pids


async def _start(child: Child) -> None:
    try:
        await child.start()
    except NatsServerError as error:
        raise ClusterError(str(error)) from None


def _check_id(node: str) -> None:
    check_kind("a node's id", node, str)
    if not is_id(node):
        raise MalformedRequest("a node id must consist of 1 to 64 letters, digits, '-' and '_'")


def _lock(folder: Path) -> int:
    """Lock the folder until the returned descriptor is closed or the process exits. Raises ClusterError."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        handle = os.open(folder / _LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    except OSError as error:
        raise ClusterError(f"data directory {folder} cannot be written: {error.strerror or error}") from None
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(handle)
        raise ClusterError(
            f"data directory {folder} is in use by another cluster: stop it, or use a different --data"
        ) from None
    return handle
