"""A whole cluster as processes of this machine: for `up`, `bench`, the demo, `DistributedKVDB` and tests."""

from __future__ import annotations

import asyncio
import fcntl
import os
import secrets
import signal
import tempfile
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from bus_kv.client.arguments import check_kind
from bus_kv.client.changes import announced
from bus_kv.client.client import Client
from bus_kv.errors import BusKVError, MalformedRequest
from bus_kv.knobs import Knobs
from bus_kv.local.processes import Child, Guard, module_argv, module_env
from bus_kv.runtime.background import Background, Blocking, blocking
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.runtime.nats_program import NatsServerError
from bus_kv.runtime.nats_server import NatsServer
from bus_kv.subjects import is_id

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence

COORDINATOR = "c1"
HEALTHY_DEADLINE_S = 30.0
_NATS_DEADLINE_S = 3.0
_POLL_INTERVAL_S = 0.05
_ASK_TIMEOUT_S = 1.0
_FEW_NODES = {"layout_wait_s": 0.2}
"""A cluster of fewer nodes than a group has replicas need not wait for more."""
_LOCK_NAME = "LOCK"
_NATS_NAME = "nats-server"


class ClusterError(BusKVError):
    """The cluster cannot be started; the message is one line saying why."""

    code, definite, message_chars_max = "CLUSTER", True, 10_000


class LocalCluster:
    """A nats-server, coordinator c1 and nodes n1, n2, … as child processes, for development and tests:

    with bus_kv.LocalCluster() as cluster:
        cluster.kill("n1")

    Within `async with` the same methods are awaited. Clients reach it by `bus_kv.connect(cluster.url)`. The processes
    end with this one, even if it is killed.

    `nodes` is their number, or their ids. Everything they keep and log is in `folder`, which is locked meanwhile;
    another cluster started there later finds the data again. Without a folder they leave nothing behind. With
    `connection` the NATS servers that it names are used instead of an own one on `port` (None: any free port). `knobs`
    are settings of bus_kv/knobs.py for every process. Prometheus reads c1 on `metrics_port`, n1 on the next one, and so
    on.
    """

    def __init__(
        self, folder: Path | str | None = None, *, nodes: int | Sequence[str] = 3,
        connection: ConnectOptions | None = None, root: str = "bkv", port: int | None = None,
        knobs: Mapping[str, float] | None = None, metrics_port: int | None = None,
    ) -> None:  # fmt: skip
        temporary = Path(tempfile.gettempdir(), f"bus_kv-{secrets.token_hex(8)}")
        self.folder = Path(folder or temporary).absolute()
        self.node_ids = (
            [f"n{i}" for i in range(1, nodes + 1)] if isinstance(nodes, int) else [*nodes]
        )
        if not self.node_ids:
            raise MalformedRequest("a cluster has one node at least")
        for id in self.node_ids:
            _check_id(id)
        self.children: dict[str, Child] = {}
        few = _FEW_NODES if len(self.node_ids) < Knobs().replication_factor else {}
        self._root, self._knobs = root, {**few, **(knobs or {})}
        self.metrics_ports: dict[str, int] = {}
        """On which Prometheus reads each process."""
        if metrics_port is not None:
            ids = (COORDINATOR, *self.node_ids)
            self.metrics_ports = {id: metrics_port + i for i, id in enumerate(ids)}
        self._connection = connection
        self._guard = Guard(None if folder else self.folder)
        self._nats = None if connection else _Nats(self.folder / "nats", self._guard, port)
        self._lock = -1
        self._background: Background[LocalCluster]

    @property
    def connection(self) -> ConnectOptions:
        """How to reach it; known once started."""
        if self._connection is None:
            assert self._nats is not None
            return ConnectOptions(servers=(self._nats.url,), root=self._root)
        return self._connection

    @property
    def url(self) -> str:
        """Its NATS servers, for clients; known once started."""
        return ",".join(self.connection.servers)

    async def __aenter__(self) -> Self:
        """Start it; it serves when this returns. Raises what `start` and `wait_healthy` do."""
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
        """Start all processes; `wait_healthy` tells when they serve.

        Raises ClusterError, and BusUnreachable or CredentialsRefused when the given NATS cannot be used.
        """
        self._lock = _lock(self.folder)
        try:
            await self._guard.start()
            await self._start_nats()
            for id in (COORDINATOR, *self.node_ids):
                self.children[id] = self._child(id)
                await self.children[id].start()
        except BaseException:
            await self.stop()
            raise

    async def _start_nats(self) -> None:
        if self._nats is not None:
            await self._nats.start()
            return
        bus = NatsBus(self.connection)
        await bus.open(_NATS_DEADLINE_S)
        await bus.close()

    def _child(self, id: str) -> Child:
        settings = [f"--knob={name}={value}" for name, value in self._knobs.items()]
        arguments = ["--id", id, *self.connection.argv(), *settings]
        if id in self.metrics_ports:
            arguments.append(f"--metrics-port={self.metrics_ports[id]}")
        if id in self.node_ids:
            argv = module_argv("nodes", *arguments, "--data", str(self.folder / id))
        else:
            argv = module_argv("coordinator", *arguments)
        env = {
            **module_env(), **self.connection.env(),
            # People read these files.
            "BUS_KV_LOG_FORMAT": os.environ.get("BUS_KV_LOG_FORMAT") or "text",
            # Jaeger shows this name, and no other, beside each span.
            "OTEL_SERVICE_NAME": id,
        }  # fmt: skip
        return Child(id, argv, env, self.folder / f"{id}.log", self._guard)

    async def stop(self) -> None:
        """Stop nodes, coordinator and nats-server, in this order."""
        children = [*self.children.values()]
        await asyncio.gather(*(c.stop() for c in children if c.name != COORDINATOR))
        await asyncio.gather(*(c.stop() for c in children if c.name == COORDINATOR))
        if self._nats is not None:
            await self._nats.stop()
        await self._guard.stop()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    async def add_node(self, id: str | None = None) -> str:
        """Start one more node; its id, once it has joined. Raises ClusterError, and then there is no such node."""
        id = id or next(name for i in count(1) if (name := f"n{i}") not in self.children)
        _check_id(id)
        if id in self.pids:
            raise ClusterError(f"there is a process {id} already: choose another id")
        self.node_ids.append(id)
        self.children[id] = self._child(id)

        async def lacks(db: Client) -> str:
            up = [node["id"] for node in (await db.map())["nodes"] if node["state"] == "up"]
            if id not in up:
                return f"node {id} has not joined"
            await announced(db)
            return ""

        try:
            await self.children[id].start()
            await self._until_complete(lacks, [id], HEALTHY_DEADLINE_S)
        except BaseException:
            await self.children.pop(id).kill()
            self.node_ids.remove(id)
            raise
        return id

    async def kill(self, id: str) -> None:
        """End one process as a crash would (SIGKILL). It has one of the names in `pids`, here and below."""
        await self._process(id).kill()

    async def restart(self, id: str) -> None:
        """Start a process again, with the data it left. One that still runs is killed first."""
        await self._process(id).kill()
        await self._process(id).start()

    def pause(self, id: str) -> None:
        """Stop one process for now, as an overloaded machine would (SIGSTOP)."""
        self._process(id).signal(signal.SIGSTOP)

    def resume(self, id: str) -> None:
        """Let a paused process go on."""
        self._process(id).signal(signal.SIGCONT)

    def _process(self, id: str) -> Child | _Nats:
        if id == _NATS_NAME and self._nats is not None:
            return self._nats
        if id not in self.children:
            raise ClusterError(f"there is no process {id!r}: there are {', '.join(self.pids)}")
        return self.children[id]

    # ---- how it is ----

    @property
    def pids(self) -> dict[str, int]:
        """Process ids by name: c1, n1, …, and nats-server if it is ours."""
        pids = {name: child.pid for name, child in self.children.items()}
        return pids if self._nats is None else {_NATS_NAME: self._nats.pid, **pids}

    async def wait_healthy(self, deadline_s: float = HEALTHY_DEADLINE_S) -> dict[str, Any]:
        """Return when every node runs, and says itself that nothing is wrong; its health reply.

        Raises ClusterError with the reasons when that has not come within `deadline_s`, or as soon
        as no node runs.
        """
        health: dict[str, Any] = {}

        async def lacks(db: Client) -> str:
            joined = {node["id"] for node in (await db.map())["nodes"]}
            for id in self.node_ids:
                if self.children[id].is_running:
                    health.update(await db.call("health", {}, node=id))
                    if health["status"] != "ok" or id not in joined:
                        return "; ".join(health["reasons"]) or f"node {id} has not joined"
                elif id in joined:  # else it was removed
                    return f"node {id} does not run"
            return ""

        await self._until_complete(lacks, self.node_ids, deadline_s)
        return health

    async def _until_complete(
        self, lacks: Callable[[Client], Awaitable[str]], nodes: Sequence[str], deadline_s: float
    ) -> None:
        """Ask what the cluster lacks until that is nothing. Raises ClusterError after the deadline, and as soon as none
        of `nodes` runs."""
        lacking = "no node has answered"
        db = Client(self.connection, Knobs(), secrets.token_hex(8))
        try:
            async with asyncio.timeout(deadline_s):
                await db.open()
                while lacking:
                    if not any(self.children[id].is_running for id in nodes):
                        raise ClusterError("; ".join(self.obituaries().values()))
                    with suppress(BusKVError, TimeoutError):
                        async with asyncio.timeout(_ASK_TIMEOUT_S):
                            lacking = await lacks(db)
                    await asyncio.sleep(_POLL_INTERVAL_S)
        except TimeoutError:
            reasons = "; ".join([lacking, *self.obituaries().values()])
            raise ClusterError(f"not healthy after {deadline_s:.0f} s: {reasons}") from None
        finally:
            await db.close()

    def obituaries(self) -> dict[str, str]:
        """Why the processes that have ended did so, by name."""
        all = {name: child.obituary() for name, child in self.children.items()}
        ended = {name: text for name, text in all.items() if text is not None}
        if self._nats is not None and not self._nats.is_running:
            self._guard.forget(self._nats.pid)
            ended[_NATS_NAME] = f"nats-server ended (log: {self._nats.log_path})"
        return ended

    async def watch(self, tell: Callable[[str], object]) -> None:
        """Tell of every process that ends, once, until cancelled."""
        told: dict[str, None] = {}
        while True:
            for name, text in self.obituaries().items():
                if name not in told:
                    told[name] = None
                    tell(text)
            await asyncio.sleep(_POLL_INTERVAL_S * 4)


class BlockingCluster(Blocking[LocalCluster]):
    """A `LocalCluster` for code that blocks, within `with`."""

    kill = blocking(LocalCluster.kill)
    restart = blocking(LocalCluster.restart)
    pause = blocking(LocalCluster.pause)
    resume = blocking(LocalCluster.resume)
    add_node = blocking(LocalCluster.add_node)
    wait_healthy = blocking(LocalCluster.wait_healthy)
    obituaries = blocking(LocalCluster.obituaries)

    @property
    def url(self) -> str:
        """Its NATS servers, for clients."""
        return self._target.url

    @property
    def connection(self) -> ConnectOptions:
        """How to reach it."""
        return self._target.connection

    @property
    def folder(self) -> Path:
        """Where its data and logs are."""
        return self._target.folder

    @property
    def pids(self) -> dict[str, int]:
        """Process ids by name: c1, n1, …, and nats-server if it is the cluster's own."""
        return self._target.pids


class _Nats(NatsServer):
    """The cluster's own, under its guard."""

    def __init__(self, folder: Path, guard: Guard, port: int | None) -> None:
        super().__init__(folder, port=port)
        self._guard = guard

    async def start(self) -> None:
        """Raises ClusterError."""
        try:
            await super().start()
        except NatsServerError as error:
            raise ClusterError(str(error)) from None
        self._guard.watch(self.pid)

    async def end(self, number: signal.Signals) -> None:
        if self.is_running:
            await super().end(number)
            self._guard.forget(self.pid)


def _check_id(node: str) -> None:
    check_kind("a node's id", node, str)
    if not is_id(node):
        raise MalformedRequest("a node's id has 1 to 64 letters, digits, '-' and '_'")


def _lock(folder: Path) -> int:
    """Take the folder for this process; the lock goes with it. Raises ClusterError."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        handle = os.open(folder / _LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    except OSError as error:
        reason = error.strerror or str(error)
        raise ClusterError(f"data directory {folder} cannot be written: {reason}") from None
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(handle)
        raise ClusterError(
            f"data directory {folder} is in use by another cluster: "
            "stop that, or name another --data"
        ) from None
    return handle
