"""A shard splits while clients write. No request fails, and no write is lost or applied twice."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

import bus_kv
from bus_kv.client.admin import migrate
from bus_kv.errors import MalformedRequest
from tests.support.cluster import cluster_on, until
from tests.support.recorded import sql
from tests.support.writers import overwrite

if TYPE_CHECKING:
    from pathlib import Path


async def test_a_shard_is_split_while_clients_write(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3) as cluster, bus_kv.connect(nats_url, root=cluster.root) as db:
        before = {"key": "m/once", "value": "1", "request_id": "client:1"}
        first = await db.call("put", before)
        written, stop = {"m/once": "1"}, asyncio.Event()
        writers = [asyncio.create_task(overwrite(db, str(i), written, stop)) for i in range(8)]

        async def are_many() -> bool:
            return len(written) > 100

        await until(are_many)
        split = await db.admin("split", {"shard": "s1", "at": "m"})
        again = await db.admin("split", {"shard": "s1", "at": "m"})
        assert split["new"]["id"] == again["new"]["id"]
        halves = await db.admin("split", {"shard": split["new"]["id"]})
        stop.set()
        await asyncio.gather(*writers)

        async def check() -> None:
            found = {e.key.decode(): e.text async for e in db.scan()}
            assert found == written
            assert [e.key.decode() async for e in db.scan(reverse=True)] == sorted(found)[::-1]
            assert (await db.call("put", before))["version"] == first["version"]
            versions = (await db.call("history", {"key": "m/once"}))["versions"]
            assert [version["version"] for version in versions] == [first["version"]]
            rows = await sql(cluster, "SELECT key_text, value_text FROM kv", "n1")
            assert sorted(map(tuple, rows)) == sorted(written.items())
            query = "SELECT epoch, seq FROM oplog WHERE key_text = 'm/once'"
            assert await sql(cluster, query, "n1") == [first["version"]]

        await check()
        for node in ("n1", "n2", "n3"):
            cluster.kill(node)
        for node in ("n1", "n2", "n3"):
            cluster.start_node(node)
        await cluster.wait_healthy()
        await check()
        await db.admin("config", {"auto_balance": False})
        cluster.start_node("n4")

        async def has_joined() -> bool:
            return "n4" in {node["id"] for node in (await db.map())["nodes"]}

        await until(has_joined)
        await migrate(db, halves["new"]["id"], "n4")
        assert {shard["primary"] for shard in (await db.map())["shards"]} == {"n4"}
        await check()


@pytest.mark.slow
async def test_a_shard_that_has_outgrown_its_size_is_split_and_merged_when_it_has_shrunk(
    nats_url: str, tmp_path: Path
) -> None:
    async with (
        cluster_on(nats_url, tmp_path, nodes=1, tidy_after_s=0.5, load_window_s=1) as cluster,
        bus_kv.connect(nats_url, root=cluster.root) as db,
    ):
        await db.put_many([(f"{i:04}", "x" * 10_000) for i in range(250)])
        await db.admin("config", {"split_mb": 1})

        async def are_small() -> bool:
            shards = (await db.map())["shards"]
            return len(shards) >= 4 and {shard["state"] for shard in shards} == {"active"}

        await until(are_small)
        assert [int(e.key) async for e in db.scan()] == [*range(250)]

        async def is_one() -> bool:
            return [shard["id"] for shard in (await db.map())["shards"]] == ["s1"]

        await db.put_many([(f"{i:04}", "x") for i in range(250)])
        await until(is_one)
        assert [int(e.key) async for e in db.scan()] == [*range(250)]


@pytest.mark.slow
async def test_a_busy_shard_is_split_and_shown_as_hot(nats_url: str, tmp_path: Path) -> None:
    async with (
        cluster_on(nats_url, tmp_path, nodes=1, load_window_s=1, split_load_s=1) as cluster,
        bus_kv.connect(nats_url, root=cluster.root) as db,
    ):
        written: dict[str, str] = {}
        stop = asyncio.Event()
        writers = [asyncio.create_task(overwrite(db, str(i), written, stop)) for i in range(4)]
        await db.admin("config", {"split_load": 1})

        async def is_hot() -> bool:
            return any(shard["hot"] for shard in (await db.stats())["shards"])

        async def is_split() -> bool:
            return len((await db.map())["shards"]) > 1

        await until(is_hot)
        await until(is_split)
        stop.set()
        await asyncio.gather(*writers)
        assert {e.key.decode(): e.text async for e in db.scan()} == written


async def test_an_impossible_split_is_refused_with_a_reason(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=1) as cluster, bus_kv.connect(nats_url, root=cluster.root) as db:
        await db.put("only", "1")
        with pytest.raises(MalformedRequest, match="fewer than two keys"):
            await db.admin("split", {"shard": "s1"})
        await db.admin("split", {"shard": "s1", "at": "x"})
        with pytest.raises(MalformedRequest, match="must lie between"):
            await db.admin("split", {"shard": "s1", "at": "y"})
