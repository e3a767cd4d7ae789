"""Faults in which shards move between groups: alone, and together with joins, drains and kills."""

from __future__ import annotations

import asyncio
import random
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

import bus_kv
from bus_kv.chaos.cluster import order
from bus_kv.client.changes import drained
from bus_kv.errors import BusKVError
from bus_kv.local.cluster import ClusterError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from bus_kv.chaos.cluster import ChaosCluster
    from bus_kv.client.client import Client

SHARDS_MIN = 8
_CALM_MOVES = 2
_NODES_MAX = 4
"""Between two strikes."""
_HANDING_OVER_S = 0.06
"""About the time that a hand-over takes."""
_PAUSE_S = 0.2
_DEADLINE_S = 180.0


async def move_calmly(db: Client, rng: random.Random) -> None:
    """Move shards while nothing else happens."""
    await asyncio.sleep(_PAUSE_S)
    async with _in_time("a shard did not reach its group"):
        for _ in range(_CALM_MOVES):
            await _move_any(db, rng)
            await asyncio.sleep(_PAUSE_S)


async def any_victims(cluster: ChaosCluster, db: Client, rng: random.Random) -> list[str]:
    """A node, the coordinator, or both."""
    node = rng.choice(rng.choice((await db.map())["groups"])["members"])
    primary, coordinator = await cluster.primary(db), await cluster.active_coordinator()
    return rng.choice([[node], [primary], [coordinator], [primary, coordinator]])


async def _move_any(db: Client, rng: random.Random) -> None:
    """To another group, or to a new one. Balance may have other plans for the shard."""
    with suppress(BusKVError):
        map = await db.map()
        shard = rng.choice(map["shards"])
        others = [group["id"] for group in map["groups"] if group["id"] != shard["group"]]
        await db.move_shard(shard["id"], rng.choice(others or [f"new{map['map_version']}"]))


async def _keep_moving(db: Client, rng: random.Random) -> None:
    while True:
        await _move_any(db, rng)
        await asyncio.sleep(_PAUSE_S)


@asynccontextmanager
async def killed_in_hand_over(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """Shards move all the time, and the processes die in the middle of a hand-over."""
    async with bus_kv.connect(options=cluster.connection) as db:
        rng = random.Random((await db.map())["map_version"])
        moving = asyncio.create_task(_keep_moving(db, rng))
        try:
            async with _in_time("no hand-over began"):
                await cluster.events.next_hand_over()
            await asyncio.sleep(rng.uniform(0, _HANDING_OVER_S))
            await asyncio.gather(*map(cluster.kill, names))
            yield
            await asyncio.gather(*map(cluster.restart, names))
        finally:
            moving.cancel()
            await asyncio.wait([moving])


@asynccontextmanager
async def killed_while_reshaping(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """The same while a new node joins and the oldest is drained. That one stays until the cluster has grown."""
    async with bus_kv.connect(options=cluster.connection) as db:
        oldest = cluster.node_ids[0]
        await cluster.add_node()
        await order(db, "rebalance", {})  # else shards that were moved by hand stay where they are
        await order(db, "drain", {"node": oldest})
        async with killed_in_hand_over(cluster, names):
            yield
        if len(cluster.node_ids) <= _NODES_MAX:
            await order(db, "undrain", {"node": oldest})
            return
        async with _in_time(f"{oldest} was not drained"):
            await drained(db, oldest)
        # A process that is still starting would join again as a new node.
        await cluster.kill(oldest)
        await order(db, "remove_node", {"node": oldest})
        cluster.node_ids.remove(oldest)


@asynccontextmanager
async def _in_time(failure: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(_DEADLINE_S):
            yield
    except TimeoutError:
        raise ClusterError(f"{failure} within {_DEADLINE_S:.0f} s") from None
