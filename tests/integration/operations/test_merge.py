"""Shards merge while clients write. No request fails, and no write is lost or applied twice."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

import bus_kv
from bus_kv.client.admin import merge, migrate
from bus_kv.errors import PreconditionFailed
from tests.support.cluster import cluster_on
from tests.support.recorded import sql
from tests.support.writers import overwrite

if TYPE_CHECKING:
    from pathlib import Path


async def test_neighbours_are_merged_while_clients_write(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=4) as cluster, bus_kv.connect(nats_url, root=cluster.root) as db:
        await db.admin("config", {"auto_balance": False})
        right = (await db.admin("split", {"shard": "s1", "at": "m"}))["new"]["id"]
        before = {"key": "m/once", "value": "1", "request_id": "client:1"}
        first = await db.call("put", before)
        last = (await db.admin("split", {"shard": right, "at": "x"}))["new"]["id"]
        written, stop = {"m/once": "1"}, asyncio.Event()
        writers = [asyncio.create_task(overwrite(db, str(i), written, stop)) for i in range(4)]
        outside = {m for s in (await db.map())["shards"] for m in s["members"]}
        spare = ({"n1", "n2", "n3", "n4"} - outside).pop()
        await db.move_shard(right, "g2")
        await migrate(db, right, spare)
        await merge(db, "s1", right)
        await merge(db, "s1", last)
        stop.set()
        await asyncio.gather(*writers)

        async def check() -> None:
            shards = (await db.map())["shards"]
            assert [(s["id"], s["start"], s["end"]) for s in shards] == [("s1", b"", None)]
            found = {e.key.decode(): e.text async for e in db.scan()}
            assert found == written
            assert (await db.call("put", before))["version"] == first["version"]
            versions = (await db.call("history", {"key": "m/once"}))["versions"]
            assert [version["version"] for version in versions] == [first["version"]]
            rows = await sql(cluster, "SELECT key_text, value_text FROM kv", "n1")
            assert sorted(map(tuple, rows)) == sorted(written.items())
            query = "SELECT epoch, seq FROM oplog WHERE key_text = 'm/once'"
            assert await sql(cluster, query, "n1") == [first["version"]]

        await check()
        for node in ("n1", "n2", "n3", "n4"):
            cluster.kill(node)
        for node in ("n1", "n2", "n3", "n4"):
            cluster.start_node(node)
        await cluster.wait_healthy()
        await check()


async def test_a_receipt_of_a_merged_shard_is_still_answered(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=1) as cluster, bus_kv.connect(nats_url, root=cluster.root) as db:
        right = (await db.admin("split", {"shard": "s1", "at": "m"}))["new"]["id"]
        receipt = await db.put("x", "1", consistency="one")
        await merge(db, "s1", right)
        await receipt.quorum()
        with pytest.raises(PreconditionFailed, match="does not begin where"):
            await db.admin("merge", {"left": "s1", "right": "s1"})
