"""The faults of `make chaos`. A fault is a function that chooses targets, and a context manager that injects it."""

from __future__ import annotations

import asyncio
import random
import shutil
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import TYPE_CHECKING

import bus_kv
from bus_kv.client.admin import drained, move
from bus_kv.errors import BusKVError
from bus_kv.local.cluster import ClusterError
from tests.chaos import disk_faults, machines
from tests.chaos.cluster import COORDINATORS, ChaosCluster, in_time, order
from tests.support.faultfs import why_no_fuse

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
    from contextlib import AbstractAsyncContextManager

    from bus_kv.client.client import Client

    Choose = Callable[[ChaosCluster, Client, random.Random], Awaitable[list[str]]]
    Act = Callable[[ChaosCluster, list[str]], AbstractAsyncContextManager[None]]
    Order = tuple[str, dict[str, str]]
    Change = Callable[[Client], AsyncIterator[Order]]

SLOW_FSYNC_MS = 100
_ATTACH_DEADLINE_S = 5.0
_ALONE_S = 1.0
_SPLITTING_S, _MERGING_S, _MOVING_S = 0.02, 0.005, 0.2
"""Delays between an admin request and the kill: about half of the operation's duration."""
SHARDS_MIN = 8
_CALM_MOVES = 2
_NODES_MAX = 4
"""Maximum size of the cluster between two strikes of `reshape`."""
_HANDING_OVER_S = 0.06
"""Typical duration of a handoff."""
_PAUSE_S = 0.2


@dataclass(frozen=True, slots=True)
class Fault:
    name: str
    choose: Choose
    act: Act
    links: bool = False
    """Whether every node needs a link that can be cut."""
    servers: int = 1
    nodes: int = 3
    moves_shards: bool = False
    """Whether the fault moves shards. If so, shards also move before each strike, to measure calm handoffs."""
    groups: int = 1
    """Minimum number of groups. With 0, it depends on the number of nodes."""
    is_tolerated: bool = True
    """Whether the cluster accepts writes again while the fault lasts."""
    may_be_short: bool = False
    """Whether some strikes end before the cluster detects them."""
    strands_primary: bool = False
    """Whether the primary is replaced while its process lives on. If so, every node gets constant reads."""
    program: str = ""
    """External program that the fault needs."""
    fuse: bool = False
    """Whether every node needs a `FaultyDisk`."""

    def missing(self) -> str:
        """Return what the fault needs and this machine lacks, or ""."""
        if self.program and shutil.which(self.program) is None:
            return self.program
        return why_no_fuse() if self.fuse else ""


# ---- targets ----


async def _primary(cluster: ChaosCluster, db: Client, _: random.Random) -> list[str]:
    return [await cluster.primary(db)]


async def _follower(cluster: ChaosCluster, db: Client, rng: random.Random) -> list[str]:
    primary = await cluster.primary(db)
    return [rng.choice([node for node in cluster.node_ids if node != primary])]


async def _primary_first(cluster: ChaosCluster, db: Client, _: random.Random) -> list[str]:
    primary = await cluster.primary(db)
    return [primary, *(node for node in cluster.node_ids if node != primary)]


async def _node(cluster: ChaosCluster, _: Client, rng: random.Random) -> list[str]:
    return [rng.choice(cluster.node_ids)]


async def _nodes(cluster: ChaosCluster, _: Client, __: random.Random) -> list[str]:
    return [*cluster.node_ids]


async def _coordinator(cluster: ChaosCluster, _: Client, __: random.Random) -> list[str]:
    return [await cluster.active_coordinator()]


async def _primary_and_coordinator(cluster: ChaosCluster, db: Client, _: random.Random) -> list[str]:
    return [await cluster.primary(db), await cluster.active_coordinator()]


async def _none(_: ChaosCluster, __: Client, ___: random.Random) -> list[str]:
    return []


async def _all(cluster: ChaosCluster, _: Client, __: random.Random) -> list[str]:
    return [*COORDINATORS, *cluster.node_ids]


def _crowded(choose: Choose) -> Choose:
    """Unbalance the cluster before `choose` runs: one node leads all groups, and another has no replicas."""

    async def crowd(cluster: ChaosCluster, db: Client, rng: random.Random) -> list[str]:
        await order(db, "config", {"auto_balance": False})
        await cluster.wait_whole(db)
        leader = await cluster.primary(db)
        empty = next(node for node in cluster.node_ids if node != leader)
        for group in (await db.map()).groups:
            if empty in group.members:
                (spare,) = {*cluster.node_ids} - {*group.members}
                await move(db, group.id, empty, spare)
            await order(db, "transfer", {"shard": group.id, "to": leader})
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
    """Kill the followers, and later the primary with its disk. In between, it must not acknowledge any write."""
    primary, *followers = names
    await asyncio.gather(*map(cluster.kill, followers))
    async with bus_kv.connect(options=cluster.connection) as db, in_time("no follower went down"):
        while sum(node.state == "down" for node in (await db.map()).nodes) < len(followers):  # noqa: ASYNC110
            await asyncio.sleep(_PAUSE_S)
    await asyncio.sleep(_ALONE_S)
    await cluster.kill(primary)
    await cluster.wipe(primary)
    await asyncio.gather(*map(cluster.restart, followers))
    yield
    await cluster.restart(primary)


@asynccontextmanager
async def _wiped(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    async with _killed(cluster, names):
        await asyncio.gather(*map(cluster.wipe, names))
        yield


def _killed_while(change: Change, after_s: float) -> Act:
    """Kill the targets during a change. Their successors have to finish it or undo it."""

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
    """Send an admin request and ignore a refusal or a timeout."""
    with suppress(BusKVError):
        await db.admin(verb, fields)


async def _split(db: Client) -> AsyncIterator[Order]:
    """Split every shard in the middle."""
    for shard in (await db.map()).shards:
        yield "split", {"shard": shard.id}


async def _merge(db: Client) -> AsyncIterator[Order]:
    """Merge the shards of each group into one. If each group has only one, split them first."""
    map = await db.map()
    if len(map.shards) == len(map.groups):
        async for verb, fields in _split(db):
            await _try(db, verb, fields)
        map = await db.map()
    # Merge from the right, so that the left shard of each pair still exists.
    for right, left in pairwise(reversed(map.shards)):
        if left.group == right.group:
            yield "merge", {"left": left.id, "right": right.id}


async def _move(db: Client) -> AsyncIterator[Order]:
    """Move the primary of every group to a node without a replica of that group."""
    map = await db.map()
    for group in map.groups:
        for node in map.nodes:
            if node.id not in (*group.members, *group.learners):
                yield "move", {"shard": group.id, "from": group.primary, "to": node.id}
                break


@asynccontextmanager
async def _killed_while_draining(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """Kill the targets while a node is being drained. Undrain the node afterwards."""
    async with bus_kv.connect(options=cluster.connection) as db:
        node = {"node": await cluster.primary(db)}
        await order(db, "drain", node)
        await asyncio.sleep(_MOVING_S)
        async with _killed(cluster, names):
            yield
        await order(db, "undrain", node)


@asynccontextmanager
async def _killed_while_rebalancing(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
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
    """Delay the return of every fsync of the process with strace."""
    (name,) = names
    delay = f"inject=fdatasync,fsync:delay_exit={SLOW_FSYNC_MS * 1000}"
    tracer = await asyncio.create_subprocess_exec(
        *("strace", "-f", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync,fsync", "-e", delay),
        *("-p", str(cluster.pids[name])),
        stdin=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
    )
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


# ---- moves of shards between groups ----


async def move_calmly(db: Client, rng: random.Random) -> None:
    """Move shards while no fault is active."""
    await asyncio.sleep(_PAUSE_S)
    async with in_time("a shard did not reach its group"):
        for _ in range(_CALM_MOVES):
            await _move_any(db, rng)
            await asyncio.sleep(_PAUSE_S)


async def _any_victims(cluster: ChaosCluster, db: Client, rng: random.Random) -> list[str]:
    """Choose a node, the active coordinator, or both."""
    node = rng.choice(rng.choice((await db.map()).groups).members)
    primary, coordinator = await cluster.primary(db), await cluster.active_coordinator()
    return rng.choice([[node], [primary], [coordinator], [primary, coordinator]])


async def _move_any(db: Client, rng: random.Random) -> None:
    """Move a random shard to another or a new group. The move may fail if the balancer moves the same shard."""
    with suppress(BusKVError):
        map = await db.map()
        shard = rng.choice(map.shards)
        others = [group.id for group in map.groups if group.id != shard.group]
        await db.move_shard(shard.id, rng.choice(others or [f"new{map.map_version}"]))


async def _keep_moving(db: Client, rng: random.Random) -> None:
    while True:
        await _move_any(db, rng)
        await asyncio.sleep(_PAUSE_S)


@asynccontextmanager
async def _killed_in_handoff(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """Move shards continuously, and kill the targets during a handoff."""
    async with bus_kv.connect(options=cluster.connection) as db:
        rng = random.Random((await db.map()).map_version)
        moving = asyncio.create_task(_keep_moving(db, rng))
        try:
            async with in_time("no handoff began"):
                await cluster.events.next_handoff()
            await asyncio.sleep(rng.uniform(0, _HANDING_OVER_S))
            async with _killed(cluster, names):
                yield
        finally:
            moving.cancel()
            await asyncio.wait([moving])


@asynccontextmanager
async def _killed_while_reshaping(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """Kill the targets during a handoff while a new node joins and the oldest node is drained.

    The oldest node is removed only once the cluster has grown beyond `_NODES_MAX`.
    """
    async with bus_kv.connect(options=cluster.connection) as db:
        oldest = cluster.node_ids[0]
        await cluster.add_node()
        await order(db, "rebalance", {})  # unpins manually moved shards
        await order(db, "drain", {"node": oldest})
        async with _killed_in_handoff(cluster, names):
            yield
        if len(cluster.node_ids) <= _NODES_MAX:
            await order(db, "undrain", {"node": oldest})
            return
        async with in_time(f"{oldest} was not drained"):
            await drained(db, oldest)
        # A process that is still starting would join again as a new node.
        await cluster.kill(oldest)
        await order(db, "remove_node", {"node": oldest})
        cluster.node_ids.remove(oldest)


# ---- the table of faults ----


def _also_with_kills(name: str, act: Act, nodes: int = 3) -> Iterator[Fault]:
    yield Fault(name, _none, act, nodes=nodes)
    yield Fault(f"{name}-and-kill-primary", _primary, act, nodes=nodes)
    yield Fault(f"{name}-and-kill-coordinator", _coordinator, act, nodes=nodes)


FAULTS: dict[str, Fault] = {
    fault.name: fault
    for fault in (
        Fault("kill-primary", _primary, _killed),
        Fault("kill-follower", _follower, _killed),
        Fault("kill-coordinator", _coordinator, _killed),
        Fault("kill-primary-and-coordinator", _primary_and_coordinator, _killed),
        Fault("kill-all", _all, _killed, is_tolerated=False),
        Fault("kill-in-turn", _primary_first, _killed_in_turn),
        *_also_with_kills("split", _killed_while(_split, _SPLITTING_S)),
        *_also_with_kills("merge", _killed_while(_merge, _MERGING_S)),
        *_also_with_kills("move", _killed_while(_move, _MOVING_S), nodes=4),
        *_also_with_kills("drain", _killed_while_draining, nodes=4),
        *(
            replace(fault, choose=_crowded(fault.choose))
            for fault in _also_with_kills("rebalance", _killed_while_rebalancing, nodes=4)
        ),
        Fault("handoff", _any_victims, _killed_in_handoff, moves_shards=True, groups=2),
        Fault("reshape", _any_victims, _killed_while_reshaping, moves_shards=True, groups=0),
        Fault("pause-primary", _primary, _paused, may_be_short=True, strands_primary=True),
        Fault("pause-follower", _follower, _paused, may_be_short=True),
        Fault("cut-primary", _primary, _cut(), links=True, may_be_short=True, strands_primary=True),
        Fault("cut-follower", _follower, _cut(), links=True, may_be_short=True),
        Fault("mute-primary", _primary, _cut(from_bus=False), links=True, may_be_short=True, strands_primary=True),
        Fault("deaf-primary", _primary, _cut(to_bus=False), links=True, may_be_short=True, strands_primary=True),
        Fault("restart-nats", _servers, _without_servers, is_tolerated=False),
        Fault("lose-jetstream-leader", _leading_server, _without_servers, servers=3),
        Fault("kill-machine", machines.any_machine, machines.killed, servers=3),
        Fault(
            "freeze-machine", machines.any_machine, machines.frozen, servers=3, may_be_short=True, strands_primary=True
        ),
        Fault("wipe-disk", _node, _wiped),
        Fault("slow-disk", _node, _slow_disk, program="strace"),
        Fault("hang-primary-disk", _primary, disk_faults.hung, may_be_short=True, strands_primary=True, fuse=True),
        Fault("hang-follower-disk", _follower, disk_faults.hung, may_be_short=True, fuse=True),
        Fault("slow-primary-disk", _primary, disk_faults.slow_primary, strands_primary=True, fuse=True),
        Fault("power-loss", _node, disk_faults.without_power, fuse=True),
        Fault("power-loss-all", _nodes, disk_faults.without_power, is_tolerated=False, fuse=True),
        Fault("damage-log", _primary_first, disk_faults.with_damaged_log, is_tolerated=False),
        Fault("older-image", _primary_first, disk_faults.with_older_image, is_tolerated=False),
        Fault("damage-stopped", _node, disk_faults.damaged_while_stopped),
        Fault("damage-running", _node, disk_faults.damaged_while_running),
        Fault("edit-rows", disk_faults.node_with_record, disk_faults.with_edited_rows),
    )
}
