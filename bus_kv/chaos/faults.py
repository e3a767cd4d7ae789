"""The faults of `bus-kv chaos`. Each chooses its targets and lasts as long as its context."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import TYPE_CHECKING

import bus_kv
from bus_kv.chaos.cluster import COORDINATORS, WHOLE_DEADLINE_S, ChaosCluster, order
from bus_kv.chaos.moves import any_victims, killed_in_hand_over, killed_while_reshaping
from bus_kv.client.changes import move
from bus_kv.errors import BusKVError
from bus_kv.local.cluster import ClusterError

if TYPE_CHECKING:
    import random
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
    from contextlib import AbstractAsyncContextManager

    from bus_kv.client.client import Client

    Choose = Callable[[ChaosCluster, Client, random.Random], Awaitable[list[str]]]
    Act = Callable[[ChaosCluster, list[str]], AbstractAsyncContextManager[None]]
    Order = tuple[str, dict[str, str]]
    Change = Callable[[Client], AsyncIterator[Order]]

SLOW_FSYNC_MS = 100
_ATTACH_DEADLINE_S = 5.0
_ALONE_S = 0.5
_SPLITTING_S, _MERGING_S, _MOVING_S = 0.02, 0.005, 0.2
"""About half of the time that each takes."""


@dataclass(frozen=True, slots=True)
class Fault:
    name: str
    choose: Choose
    act: Act
    links: bool = False
    """Needs a link before every node."""
    servers: int = 1
    nodes: int = 3
    moves_shards: bool = False
    """Some move before each strike, too, to tell how long their keys wait."""
    groups: int = 1
    """At least; 0: their number follows that of the nodes."""
    outlasted: bool = True
    """Writes can be accepted again while it lasts."""
    may_be_short: bool = False
    """Some strikes may end before the cluster detects them."""
    program: str = ""
    """A program that it needs."""

    @property
    def is_possible(self) -> bool:
        return not self.program or shutil.which(self.program) is not None


# ---- targets ----


async def _primary(cluster: ChaosCluster, db: Client, _: random.Random) -> list[str]:
    return [await cluster.primary(db)]


async def _backup(cluster: ChaosCluster, db: Client, rng: random.Random) -> list[str]:
    primary = await cluster.primary(db)
    return [rng.choice([node for node in cluster.node_ids if node != primary])]


async def _primary_first(cluster: ChaosCluster, db: Client, _: random.Random) -> list[str]:
    primary = await cluster.primary(db)
    return [primary, *(node for node in cluster.node_ids if node != primary)]


async def _node(cluster: ChaosCluster, _: Client, rng: random.Random) -> list[str]:
    return [rng.choice(cluster.node_ids)]


async def _coordinator(cluster: ChaosCluster, _: Client, __: random.Random) -> list[str]:
    return [await cluster.active_coordinator()]


async def _primary_and_coordinator(
    cluster: ChaosCluster, db: Client, _: random.Random
) -> list[str]:
    return [await cluster.primary(db), await cluster.active_coordinator()]


async def _none(_: ChaosCluster, __: Client, ___: random.Random) -> list[str]:
    return []


async def _all(cluster: ChaosCluster, _: Client, __: random.Random) -> list[str]:
    return [*COORDINATORS, *cluster.node_ids]


def _crowded(choose: Choose) -> Choose:
    """The same targets, after one node has come to lead all groups, and another one has no replica."""

    async def crowd(cluster: ChaosCluster, db: Client, rng: random.Random) -> list[str]:
        await order(db, "config", {"auto_balance": False})
        await cluster.wait_whole(db, WHOLE_DEADLINE_S)
        leader = await cluster.primary(db)
        empty = next(node for node in cluster.node_ids if node != leader)
        for group in (await db.map())["groups"]:
            if empty in group["members"]:
                (spare,) = {*cluster.node_ids} - {*group["members"]}
                await move(db, group["id"], empty, spare)
            await order(db, "transfer", {"shard": group["id"], "to": leader})
        return await choose(cluster, db, rng)

    return crowd


async def _servers(cluster: ChaosCluster, _: Client, __: random.Random) -> list[str]:
    return cluster.server_names


async def _leading_server(cluster: ChaosCluster, _: Client, __: random.Random) -> list[str]:
    return [await cluster.jetstream_leader()]


# ---- actions ----


@asynccontextmanager
async def _killed(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    await asyncio.gather(*map(cluster.kill, names))
    yield
    await asyncio.gather(*map(cluster.restart, names))


@asynccontextmanager
async def _killed_in_turn(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """The primary dies last, after a while without a majority: what it alone has must not have been acknowledged. No
    coordinator has it go on alone meanwhile."""
    primary, *backups = names
    for coordinator in COORDINATORS:
        cluster.pause(coordinator)
    await asyncio.gather(*map(cluster.kill, backups))
    await asyncio.sleep(_ALONE_S)
    await cluster.kill(primary)
    for coordinator in COORDINATORS:
        cluster.resume(coordinator)
    await asyncio.gather(*map(cluster.restart, backups))
    yield
    await cluster.restart(primary)


@asynccontextmanager
async def _wiped(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    async with _killed(cluster, names):
        await asyncio.gather(*map(cluster.wipe, names))
        yield


def _killed_while(change: Change, after_s: float) -> Act:
    """An operator has ordered a change when the processes die: those that come after finish it, or undo it."""

    @asynccontextmanager
    async def act(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
        async with bus_kv.connect(options=cluster.connection) as db, asyncio.TaskGroup() as group:
            for verb, fields in [wanted async for wanted in change(db)]:
                group.create_task(_try(db, verb, fields))
            await asyncio.sleep(after_s)
            async with _killed(cluster, names):
                yield

    return act


async def _try(db: Client, verb: str, fields: dict[str, str]) -> None:
    """Unless it cannot be, or takes too long: then it comes later."""
    with suppress(BusKVError):
        await db.admin(verb, fields)


async def _split(db: Client) -> AsyncIterator[Order]:
    """Every shard in the middle."""
    for shard in (await db.map())["shards"]:
        yield "split", {"shard": shard["id"]}


async def _merge(db: Client) -> AsyncIterator[Order]:
    """The shards of each group into one. If each has only one, these are split first."""
    map = await db.map()
    if len(map["shards"]) == len(map["groups"]):
        async for verb, fields in _split(db):
            await _try(db, verb, fields)
        map = await db.map()
    # From the right, so that the left one of each pair is still there.
    for right, left in pairwise(reversed(map["shards"])):
        if left["group"] == right["group"]:
            yield "merge", {"left": left["id"], "right": right["id"]}


async def _move(db: Client) -> AsyncIterator[Order]:
    """The primary of every group, to a node that has no replica of it."""
    map = await db.map()
    for group in map["groups"]:
        for node in map["nodes"]:
            if node["id"] not in (*group["members"], *group["learners"]):
                yield "move", {"shard": group["id"], "from": group["primary"], "to": node["id"]}
                break


@asynccontextmanager
async def _killed_while_draining(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """All replicas of a node are to leave it when the processes die. It may have some again in the end."""
    async with bus_kv.connect(options=cluster.connection) as db:
        node = {"node": await cluster.primary(db)}
        await order(db, "drain", node)
        await asyncio.sleep(_MOVING_S)
        async with _killed(cluster, names):
            yield
        await order(db, "undrain", node)


@asynccontextmanager
async def _killed_while_rebalancing(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """Replicas and primaries spread when the processes die."""
    async with bus_kv.connect(options=cluster.connection) as db:
        await order(db, "rebalance", {})
        await asyncio.sleep(_MOVING_S)
        async with _killed(cluster, names):
            yield
        await order(db, "config", {"auto_balance": True})


@asynccontextmanager
async def _paused(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    for name in names:
        cluster.pause(name)
    yield
    for name in names:
        cluster.resume(name)


def _cut(*, to_bus: bool = True, from_bus: bool = True) -> Act:
    @asynccontextmanager
    async def act(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
        for name in names:
            cluster.links[name].cut(to_bus=to_bus, from_bus=from_bus)
        yield
        for name in names:
            cluster.links[name].mend()

    return act


@asynccontextmanager
async def _without_servers(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    await asyncio.gather(*map(cluster.kill_server, names))
    yield
    await asyncio.gather(*map(cluster.restart_server, names))


@asynccontextmanager
async def _slow_disk(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """strace holds back the return of every fsync of the process: the real program on a disk that takes its time."""
    (name,) = names
    delay = f"inject=fdatasync,fsync:delay_exit={SLOW_FSYNC_MS * 1000}"
    tracer = await asyncio.create_subprocess_exec(
        *("strace", "-f", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync,fsync", "-e", delay),
        *("-p", str(cluster.pids[name])),
        stdin=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        yield
        if tracer.returncode is not None:
            assert tracer.stderr is not None
            said = (await tracer.stderr.read()).decode(errors="replace").strip()
            raise ClusterError(f"strace cannot slow down the disk: {said}")
    finally:
        with suppress(ProcessLookupError):
            tracer.terminate()
        async with asyncio.timeout(_ATTACH_DEADLINE_S):
            await tracer.wait()


def _also_with_kills(name: str, act: Act, nodes: int = 3) -> Iterator[Fault]:
    yield Fault(name, _none, act, nodes=nodes)
    yield Fault(f"{name}-and-kill-primary", _primary, act, nodes=nodes)
    yield Fault(f"{name}-and-kill-coordinator", _coordinator, act, nodes=nodes)


FAULTS: dict[str, Fault] = {
    fault.name: fault
    for fault in (
        Fault("kill-primary", _primary, _killed),
        Fault("kill-backup", _backup, _killed),
        Fault("kill-coordinator", _coordinator, _killed),
        Fault("kill-primary-and-coordinator", _primary_and_coordinator, _killed),
        Fault("kill-all", _all, _killed, outlasted=False),
        Fault("kill-in-turn", _primary_first, _killed_in_turn),
        *_also_with_kills("split", _killed_while(_split, _SPLITTING_S)),
        *_also_with_kills("merge", _killed_while(_merge, _MERGING_S)),
        *_also_with_kills("move", _killed_while(_move, _MOVING_S), nodes=4),
        *_also_with_kills("drain", _killed_while_draining, nodes=4),
        *(
            replace(fault, choose=_crowded(fault.choose))
            for fault in _also_with_kills("rebalance", _killed_while_rebalancing, nodes=4)
        ),
        Fault("hand-over", any_victims, killed_in_hand_over, moves_shards=True, groups=2),
        Fault("reshape", any_victims, killed_while_reshaping, moves_shards=True, groups=0),
        Fault("pause-primary", _primary, _paused, may_be_short=True),
        Fault("pause-backup", _backup, _paused, may_be_short=True),
        Fault("cut-primary", _primary, _cut(), links=True, may_be_short=True),
        Fault("cut-backup", _backup, _cut(), links=True, may_be_short=True),
        Fault("mute-primary", _primary, _cut(from_bus=False), links=True, may_be_short=True),
        Fault("deaf-primary", _primary, _cut(to_bus=False), links=True, may_be_short=True),
        Fault("restart-nats", _servers, _without_servers, outlasted=False),
        Fault("lose-jetstream-leader", _leading_server, _without_servers, servers=3),
        Fault("wipe-disk", _node, _wiped),
        Fault("slow-disk", _node, _slow_disk, program="strace"),
    )
}
