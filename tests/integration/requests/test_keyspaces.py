"""Keyspaces have separate keys, shards and replication factors."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from bus_kv.errors import KeyspaceUnknown, MalformedRequest
from tests.support.cluster import cluster_on, until
from tests.support.writers import write

if TYPE_CHECKING:
    from pathlib import Path


pytestmark = pytest.mark.slow


async def test_a_keyspace_is_separate_and_its_shards_are_spread(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, groups=3) as cluster, cluster.client() as db:
        with pytest.raises(KeyspaceUnknown):
            await db.put("apple", "1", keyspace="fruit")
        created = await db.create_keyspace("fruit", split_at=["h", "p"])
        assert created.shards == ["fruit-1", "fruit-2", "fruit-3"]
        assert created == await db.create_keyspace("fruit", split_at=["h", "p"]), "a repeat"
        with pytest.raises(MalformedRequest, match="already"):
            await db.create_keyspace("fruit")

        map = await db.map()
        primaries = [s.primary for s in map.shards if s.keyspace == "fruit"]
        assert len({*primaries}) == 3, "each node serves one of them"
        keys = ["apple", "kiwi", "plum"]
        await db.put_many([(key, "fruit") for key in keys], keyspace="fruit")
        await db.put("apple", "a company")
        assert [entry.text for entry in await db.get_many(keys, keyspace="fruit")] == ["fruit"] * 3
        assert [e.key.decode() async for e in db.scan(keyspace="fruit")] == keys
        assert [e.key.decode() async for e in db.scan()] == ["apple"]
        reply = await cluster.bus.ok("get", key="kiwi", keyspace="fruit")
        assert (reply["value"], reply["shard"]) == ("fruit", "fruit-2")
        found = await db.sql("SELECT keyspace, count(*) AS n FROM kv GROUP BY keyspace ORDER BY n")
        assert sum(row[1] for row in found.rows) == 4

        for node in ("n1", "n2", "n3"):
            cluster.restart(node)
        await cluster.until_ok("get", key="plum", keyspace="fruit")
        assert [entry.text for entry in await db.get_many(keys, keyspace="fruit")] == ["fruit"] * 3
        assert await db.delete_prefix("p", keyspace="fruit") == 1
        assert (await db.get("apple")).text == "a company"


async def test_a_keyspace_changes_its_factor_alone_while_clients_write(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, auto_balance=0) as cluster, cluster.client() as db:
        await db.create_keyspace("spread", split_at=["5"])
        written, stop = {"0/old": "1", "9/old": "2"}, asyncio.Event()
        await db.put_many([*written.items()], keyspace="spread")
        writer = asyncio.create_task(write(db, written, stop))

        async def set_factor(keyspace: str, factor: int, members: list[int]) -> None:
            async def is_reached() -> bool:
                return [len(shard.members) for shard in (await db.map()).shards] == members

            await db.admin("config", {"keyspace": keyspace, "replication_factor": factor})
            await until(is_reached)

        await set_factor("spread", 2, [3, 2, 2])
        await db.create_keyspace("valued")
        await db.put("key", "kept", keyspace="valued")
        cluster.start_node("n4")
        await set_factor("valued", 4, [3, 2, 2, 4])
        stop.set()
        await writer
        assert {e.key.decode(): e.text async for e in db.scan(keyspace="spread")} == written
        assert (await db.get("key", keyspace="valued")).text == "kept"
