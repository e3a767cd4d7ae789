"""Starts bus_kv and its peers, and measures each with the load generator in load/.

A measurement ends when its store is quiet again. So deferred work, such as the flush of bus_kv, counts for the store
that has caused it, and does not slow down the next one.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, Any

import msgspec

import bus_kv
from bus_kv.knobs import Knobs
from bus_kv.local.cluster import ClusterError, LocalCluster
from bus_kv.local.nats_server import SYNC_ALWAYS_VERSION_MIN, free_ports
from bus_kv.local.processes import Child, Guard
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.tools.bench import cpu
from bus_kv.tools.bench.workloads import FIXED_LAYOUT
from bus_kv.tools.cli.command import CommandFailed
from tests.support.nats_cluster import NatsCluster

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping, Sequence

    from bus_kv.client.client import Client
    from bus_kv.tools.bench.measure import Timing
    from bus_kv.tools.bench.workloads import BenchPlan, Setup

ROOT = Path(__file__).parents[2]
BUS_KV, ETCD, REDIS = "bus_kv", "etcd", "Redis"
JETSTREAM, JETSTREAM_FSYNC = "JetStream KV", "JetStream KV with fsync"
PROGRAMS = {ETCD: "etcd", REDIS: "redis-server"}
"""The optional peers. In lower case, their names are also the build tags of their clients."""

_LOAD = Path(__file__).parent / "load"
_HOST = "127.0.0.1"
FLUSH_DUE_S = 1.5 * Knobs().flush_interval_ms / 1000
"""The members of a group take turns, so a write waits up to one and a half intervals for its flush."""
_QUIET_S, _QUIET_CORES, _QUIET_DEADLINE_S = 0.3, 0.15, 30.0
"""A store is quiet if it uses less than this share of a core for this long. Heartbeats stay below it."""
_PROGRAM_DEADLINE_S = 900.0


@dataclass(frozen=True, slots=True)
class Store:
    name: str
    version: str
    client: str
    """The client of the load generator."""
    addresses: Sequence[str]
    pids: frozenset[int]
    """All processes that serve its requests."""
    deferred_s: float = 0.0
    """The longest time after a write at which work for it begins."""


@dataclass(frozen=True, slots=True)
class Latencies:
    p50_ms: float
    p99_ms: float


@dataclass(frozen=True, slots=True)
class Load:
    """One run of the load generator. The counts and the CPU times include the warm-up."""

    succeeded: int
    failed: dict[str, int]
    """Calls by the reason of their failure."""
    per_s: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    cpu_s: float
    """The CPU time of the generator."""
    servers_cpu_s: float
    """The CPU time of the store, until it was quiet again."""
    others_cores: float
    """The cores that the other stores used meanwhile. Their heartbeats take about 0.05."""
    by_verb: dict[str, Latencies] = field(default_factory=dict)
    """A steady load has these in place of the latencies above."""
    late_ms: float = 0.0
    """The median delay with which the generator began the calls of a steady load. The latencies include it."""


class Stores:
    """The running stores by name, and a client of bus_kv for its administration."""

    def __init__(self, plan: BenchPlan, generator: Path) -> None:
        self.by_name: dict[str, Store] = {}
        self.db: Client
        self._plan, self._generator = plan, generator

    async def fill(self, store: Store, keys: int) -> None:
        """Write this many keys once. Call `settle` before the first measurement."""
        await self._generate(store, 0, verb="fill", callers=256, keys=keys)

    async def measure(
        self, store: Store, verb: str, callers: int, timing: Timing, round: int, per_s: float = 0
    ) -> Load:
        """Measure one round, each at the next server, because the distance to the leader matters.

        With `per_s`, send plain requests at this rate instead. Raises ClusterError or CommandFailed.
        """
        return await self._measure(store, verb, round, callers=callers, per_s=per_s, **asdict(timing))

    async def measure_steady(self, store: Store, verbs: str, per_s: float, timing: Timing, round: int) -> Load:
        """Like `measure`, with independent calls at a mean rate. `verbs` may be "put,get"."""
        return await self._measure(store, verbs, round, is_steady=True, per_s=per_s, **asdict(timing))

    async def _measure(self, store: Store, verb: str, round: int, per_s: float, **fields: Any) -> Load:
        others = frozenset[int]().union(*(other.pids for other in self.by_name.values())) - store.pids
        began_s, before_s, others_before_s = monotonic(), _cpu_s(store.pids), _cpu_s(others)
        result = await self._generate(store, round, verb=verb, per_s=per_s, **fields)
        result["others_cores"] = (_cpu_s(others) - others_before_s) / (monotonic() - began_s)
        if not (result["succeeded"] or per_s):
            raise ClusterError(f"no {verb} of {store.name} has succeeded: {result['failed']}")
        await settle(store if "put" in verb else replace(store, deferred_s=0))
        return msgspec.convert(result | {"servers_cpu_s": _cpu_s(store.pids) - before_s}, Load)

    async def _generate(self, store: Store, round: int, **fields: Any) -> dict[str, Any]:
        plan = self._plan
        job = {
            "client": store.client,
            "address": store.addresses[round % len(store.addresses)],
            "keys": plan.keys,
            "value_bytes": plan.value_bytes,
        }
        program = ["node", _LOAD / "load.mjs"] if store.client.startswith("node") else [self._generator]
        return json.loads(await output_of(f"the load on {store.name}", *program, json.dumps(job | fields)))


async def settle(store: Store) -> None:
    """Wait until the store has done its deferred work, and the kernel has written what the store did not fsync."""
    await asyncio.sleep(store.deferred_s)
    await asyncio.to_thread(os.sync)
    for _ in range(int(_QUIET_DEADLINE_S / _QUIET_S)):
        before_s = _cpu_s(store.pids)
        await asyncio.sleep(_QUIET_S)
        if _cpu_s(store.pids) - before_s <= _QUIET_CORES * _QUIET_S:
            return


def _cpu_s(pids: frozenset[int]) -> float:
    try:
        return sum(map(cpu.cpu_s, pids))
    except OSError:
        raise ClusterError("a server exited during the measurement") from None


async def output_of(what: str, *argv: str | Path) -> str:
    """Run a program to its end. Raises CommandFailed with the end of its complaint."""
    pipe = subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*argv, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe)
    try:
        out, err = await asyncio.wait_for(process.communicate(), _PROGRAM_DEADLINE_S)
    except TimeoutError:
        raise CommandFailed("PROGRAM", f"{what} has not ended after {_PROGRAM_DEADLINE_S:.0f} s") from None
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
    if process.returncode:
        raise CommandFailed("PROGRAM", f"{what} has failed: {err.decode(errors='replace')[-500:]}")
    return out.decode()


# ---- starting the stores ----


def installed(peers: Sequence[str], note: Callable[[str], None]) -> list[str]:
    """Return the peers that can run here. Note how to get the others."""
    for name in filter(is_missing, peers):
        note(f"leaving out {name}, because {how_to_install(name)}")
    return [name for name in peers if not is_missing(name)]


def is_missing(peer: str) -> bool:
    return peer in PROGRAMS and not shutil.which(PROGRAMS[peer])


def how_to_install(peer: str) -> str:
    advice = {ETCD: "unpack a release from https://etcd.io", REDIS: "apt-get install redis-server"}[peer]
    return f"{PROGRAMS[peer]} is not on PATH: {advice}"


@asynccontextmanager
async def running(plan: BenchPlan, setup: Setup, peers: Sequence[str] = ()) -> AsyncIterator[Stores]:
    """Start bus_kv on three nats-servers, and these peers. All have the keys of the plan, and are quiet.

    Raises CommandFailed, NatsServerError or ClusterError.
    """
    if not cpu.is_available():
        raise CommandFailed("UNSUPPORTED", "this benchmark needs Linux: it reads CPU times from /proc")
    stores = Stores(plan, await build_generator(setup, [peer.lower() for peer in peers if peer in PROGRAMS]))
    setup.note(f"starting {', '.join([BUS_KV, *peers])} in {setup.folder}, with {plan.keys:,} keys")
    async with AsyncExitStack() as stack:
        guard = await stack.enter_async_context(Guard())
        servers = await stack.enter_async_context(NatsCluster(setup.folder / "nats", sync_always=False))
        # The bucket comes first in any case: JetStream is then ready to give the shard map three replicas too.
        jetstream = _jetstream(JETSTREAM, servers, guard)
        await stores.fill(jetstream, plan.keys if JETSTREAM in peers else 0)

        options = ConnectOptions(servers=servers.urls)
        cluster = _SpreadCluster(setup.folder / "bus_kv", nodes=setup.nodes, connection=options, knobs=FIXED_LAYOUT)
        await stack.enter_async_context(cluster)
        stores.db = await stack.enter_async_context(bus_kv.connect(options=options))
        await stores.db.admin("config", {"split_mb": 0})
        pids = jetstream.pids | {*cluster.pids.values()}
        (group,) = (await stores.db.call("map", {}))["groups"]
        near = cluster.servers[group["primary"]]
        addresses = sorted(servers.urls, key=lambda url: url != near)  # the report relies on this order
        stores.by_name[BUS_KV] = Store(BUS_KV, bus_kv.__version__, "plain", addresses, pids, FLUSH_DUE_S)
        await stores.fill(stores.by_name[BUS_KV], plan.keys)

        for peer in peers:
            if peer == JETSTREAM:
                stores.by_name[peer] = jetstream
            elif peer == JETSTREAM_FSYNC and servers.version < SYNC_ALWAYS_VERSION_MIN:
                setup.note(f"leaving out {peer}, because nats-server {jetstream.version} lacks `sync_interval: always`")
            else:
                stores.by_name[peer] = await _start_peer(peer, setup.folder, guard, stack)
                await stores.fill(stores.by_name[peer], plan.keys)
        setup.note(f"measuring {', '.join(f'{store.name} {store.version}' for store in stores.by_name.values())}")
        await asyncio.gather(*map(settle, stores.by_name.values()))
        yield stores


def _jetstream(name: str, servers: NatsCluster, guard: Guard) -> Store:
    for pid in servers.pids.values():
        guard.watch(pid)
    return Store(name, _dotted(servers.version), "jetstream", servers.urls, frozenset(servers.pids.values()))


class _SpreadCluster(LocalCluster):
    """Connects each node to another nats-server, as JetStream has one replica in each. A random choice would vary."""

    servers: Mapping[str, str] = {}
    """Process -> the URL of its server."""

    def _child(self, id: str) -> Child:
        options = self.connection
        self.servers = {**self.servers, id: options.servers[len(self.children) % len(options.servers)]}
        self._connection = replace(options, servers=(self.servers[id],))
        try:
            return super()._child(id)
        finally:
            self._connection = options


async def build_generator(setup: Setup, tags: list[str]) -> Path:
    advice = "install Go 1.26 or later (https://go.dev/dl). `bus-kv bench` measures the Python client without it"
    if shutil.which("go") is None:
        raise CommandFailed("UNSUPPORTED", f"the load generator needs Go: {advice}")
    setup.note("building the load generator; the first build takes a minute or two")
    program = setup.folder / "load"
    try:
        await output_of("go build", "go", "-C", _LOAD, "build", "-tags", ",".join(tags), "-o", program)
    except CommandFailed as error:
        raise CommandFailed(error.code, f"{error}: check the network, or {advice}") from None
    return program


async def _start_peer(name: str, folder: Path, guard: Guard, stack: AsyncExitStack) -> Store:
    """Start three more nats-servers, three members of etcd with its defaults, or one Redis without a disk."""
    if name == JETSTREAM_FSYNC:
        servers = await stack.enter_async_context(NatsCluster(folder / "nats-fsync", sync_always=True))
        return _jetstream(name, servers, guard)
    version, program = await newest(PROGRAMS[name])
    ports = free_ports(6)
    if name == ETCD:
        addresses, urls = [f"{_HOST}:{port}" for port in ports[:3]], [f"http://{_HOST}:{port}" for port in ports[3:]]
        members = ",".join(f"etcd{i}={url}" for i, url in enumerate(urls))
        commands = [
            [
                f"--name=etcd{i}",
                f"--data-dir={folder / f'etcd{i}'}",
                f"--initial-cluster={members}",
                *(f"--{flag}-client-urls=http://{address}" for flag in ("listen", "advertise")),
                *(f"--{flag}-peer-urls={url}" for flag in ("listen", "initial-advertise")),
            ]
            for i, (address, url) in enumerate(zip(addresses, urls, strict=True))
        ]
    else:
        addresses = [f"{_HOST}:{ports[0]}"]
        commands = [["--bind", _HOST, "--port", str(ports[0]), "--dir", str(folder), "--save", ""]]
    pids = set()
    for i, arguments in enumerate(commands):
        child = Child(name, [program, *arguments], {}, folder / f"{name}{i}.log", guard)
        await child.start()
        stack.push_async_callback(child.kill)
        pids.add(child.pid)
    return Store(name, _dotted(version), name.lower(), addresses, frozenset(pids))


async def newest(program: str) -> tuple[tuple[int, ...], str]:
    """Return the version and the path of the newest such program on PATH. That of a distribution is often years old."""
    found = []
    for path in filter(None, {shutil.which(program, path=folder) for folder in os.get_exec_path()}):
        version = re.search(r"(\d+)\.(\d+)\.(\d+)", await output_of(program, path, "--version"))
        found.append((tuple(map(int, version.groups())) if version else (), path))
    return max(found)


def _dotted(version: Sequence[int]) -> str:
    return ".".join(map(str, version))
