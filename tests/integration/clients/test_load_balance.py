"""Each load balancing strategy serves reads, also while a dead node is undetected."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

import bus_kv
from bus_kv.errors import MalformedRequest
from bus_kv.routing.strategies import STRATEGIES
from bus_kv.runtime.connection import ConnectOptions
from tests.support.cluster import cluster_on, until
from tests.support.command import DEADLINE_S
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from pathlib import Path

    from bus_kv import Client

KEYS = [f"k{i}" for i in range(30)]


async def read(db: Client) -> None:
    """Read the keys one by one, so that each read picks a node. A replica may lag."""
    for key in KEYS:
        entry = await db.get(key, consistency="one")
        assert entry.read is not None
        assert entry.text in (None, key)
    for key in KEYS[:9]:
        reply = await db.call("get", {"key": key, "consistency": "one"})
        assert reply["consistency"] == "one"


@pytest.mark.slow
async def test_reads_at_one_continue_under_each_strategy(nats_url: str, tmp_path: Path) -> None:
    """The dead node is the primary, so only followers can reply."""
    async with cluster_on(nats_url, tmp_path, nodes=3, **NO_DETECTION) as cluster:
        options = ConnectOptions(servers=(nats_url,), root=cluster.root)
        async with bus_kv.connect(options=options, load_balance="round_robin") as db:
            await db.put_many({key: key for key in KEYS}, consistency="all")

            async def are_all_chosen() -> bool:
                turns = {await db.select_node_for_key("k1") for _ in range(3)}
                return turns == {*await db.select_replica_nodes(3)} == {"n1", "n2", "n3"}

            await until(are_all_chosen)
            for is_dead in (False, True):
                if is_dead:
                    cluster.kill("n1")
                for strategy in STRATEGIES:
                    db.set_load_balance_strategy(strategy)
                    async with asyncio.timeout(DEADLINE_S):
                        await read(db)
            with pytest.raises(MalformedRequest, match="round_robin"):
                db.set_load_balance_strategy("random")
