"""Shards split, move and merge while clients write. No request fails, and no write is lost or applied twice."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from bus_kv.client.admin import merge, migrate
from bus_kv.errors import PreconditionFailed
from tests.support.cluster import cluster_on, until
from tests.support.recorded import sql
from tests.support.replicas import NO_DETECTION
from tests.support.slow import slow
from tests.support.writers import overwriting

if TYPE_CHECKING:
    from pathlib import Path

NODES = ("n1", "n2", "n3", "n4")


@pytest.mark.parametrize("killed_after", ["nothing", slow("split"), slow("merge")])
async def test_shards_split_move_and_merge_while_clients_write(
    nats_url: str, tmp_path: Path, killed_after: str
) -> None:
    async with (
        cluster_on(nats_url, tmp_path, nodes=4, auto_balance=0, **NO_DETECTION) as cluster,
        cluster.client() as db,
    ):
        before = {"key": "m/once", "value": "1", "request_id": "client:1"}
        first, written = await db.call("put", before), {"m/once": "1"}

        async def check(after: str) -> None:
            if after == killed_after:
                for node in NODES:
                    cluster.kill(node)
                for node in NODES:
                    cluster.start_node(node)
                await cluster.wait_healthy()
            assert {e.key.decode(): e.text async for e in db.scan()} == written
            assert [e.key.decode() async for e in db.scan(reverse=True)] == sorted(written)[::-1]
            assert (await db.call("put", before))["version"] == first["version"]
            versions = (await db.call("history", {"key": "m/once"}))["versions"]
            assert [version["version"] for version in versions] == [first["version"]]
            if after == killed_after:  # the first query of a node is expensive
                rows = await sql(cluster, "SELECT key_text, value_text FROM kv", "n1")
                assert sorted(map(tuple, rows)) == sorted(written.items())
                query = "SELECT epoch, seq FROM oplog WHERE key_text = 'm/once'"
                assert await sql(cluster, query, "n1") == [first["version"]]

        async def are_many() -> bool:
            return len(written) > 30

        async with overwriting(db, written):
            await until(are_many)
            right = (await db.admin("split", {"shard": "s1", "at": "m"}))["new"]["id"]
            assert (await db.admin("split", {"shard": "s1", "at": "m"}))["new"]["id"] == right
            last = (await db.admin("split", {"shard": right}))["new"]["id"]
        await check("split")

        (spare,) = {*NODES} - {*(await cluster.shard())["members"]}
        async with overwriting(db, written):
            await db.move_shard(right, "g2")
            await migrate(db, right, spare)
            assert await cluster.primary(right) == spare
            await merge(db, "s1", right)
            await merge(db, "s1", last)
        assert [(s.id, s.start, s.end) for s in (await db.map()).shards] == [("s1", b"", None)]
        await check("merge")


async def test_a_receipt_of_a_merged_shard_is_still_answered(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=1) as cluster, cluster.client() as db:
        right = (await db.admin("split", {"shard": "s1", "at": "m"}))["new"]["id"]
        receipt = await db.put("x", "1", consistency="one")
        await merge(db, "s1", right)
        await receipt.quorum()
        with pytest.raises(PreconditionFailed, match="does not begin where"):
            await db.admin("merge", {"left": "s1", "right": "s1"})
