"""Nodes that an operator removes from the cluster."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from bus_kv.errors import PreconditionFailed
from tests.support.cluster import Cluster, cluster_on, until

if TYPE_CHECKING:
    from pathlib import Path


async def states(cluster: Cluster) -> dict[str, str]:
    return {node["id"]: node["state"] for node in (await cluster.bus.ok("map"))["nodes"]}


async def test_a_removed_node_is_forgotten_and_can_join_again(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3) as cluster, cluster.client() as db:
        cluster.start_node("n4")
        await cluster.wait_healthy()
        with pytest.raises(PreconditionFailed, match="nodes drain n1"):
            await db.admin("remove_node", {"node": "n1"})
        await db.admin("drain", {"node": "n1"})

        async def is_drained() -> bool:
            return (await states(cluster))["n1"] == "drained"

        await until(is_drained)
        has_left = asyncio.Event()

        async def write(key: str) -> None:
            """Write until n1 has left. Every request must get a reply."""
            while not has_left.is_set():
                await cluster.bus.ok("put", key=key, value="1")
                await asyncio.sleep(0.01)

        async with asyncio.TaskGroup() as group:
            for i in range(8):
                group.create_task(write(f"k{i}"))
            assert (await cluster.command("nodes", "remove", "n1", "--json")).document() == {"node": "n1"}
            code, log = await cluster.wait_exit("n1")
            has_left.set()
        assert (code, "is removed from the cluster" in log) == (0, True)

        # A dead node can be removed once no group needs it.
        await cluster.lose("n2")

        async def is_unused() -> bool:
            reply = await cluster.bus.ask("admin.remove_node", timeout_s=12, node="n2")
            assert reply.code in (None, "PRECONDITION_FAILED"), reply.fields
            return reply.code is None

        await until(is_unused)
        assert await states(cluster) == {"n3": "up", "n4": "up"}
        await cluster.until_health_is_ok()
        cluster.kill("c1")  # the next coordinator has not seen them leave
        cluster.start_coordinator("c2")
        cluster.restart("n1")
        cluster.restart("n2")

        async def have_joined() -> bool:
            is_whole = len((await cluster.shard())["members"]) == 3
            return is_whole and await states(cluster) == dict.fromkeys(("n1", "n2", "n3", "n4"), "up")

        await until(have_joined)
