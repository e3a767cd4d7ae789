"""Shards split and merge by themselves. test_merge.py has splits on request."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from bus_kv.errors import MalformedRequest
from tests.support.cluster import cluster_on, until
from tests.support.writers import overwriting

if TYPE_CHECKING:
    from pathlib import Path


async def test_a_shard_that_has_outgrown_its_size_is_split_and_merged_when_it_has_shrunk(
    nats_url: str, tmp_path: Path
) -> None:
    async with (
        cluster_on(nats_url, tmp_path, nodes=1, tidy_after_s=0.5, load_window_s=1) as cluster,
        cluster.client() as db,
    ):
        await db.put_many([(f"{i:04}", "x" * 10_000) for i in range(250)])
        await db.admin("config", {"split_mb": 1})

        async def are_small() -> bool:
            shards = (await db.map()).shards
            return len(shards) >= 4 and {shard.state for shard in shards} == {"active"}

        await until(are_small)
        assert [int(e.key) async for e in db.scan()] == [*range(250)]

        async def is_one() -> bool:
            return [shard.id for shard in (await db.map()).shards] == ["s1"]

        await db.put_many([(f"{i:04}", "x") for i in range(250)])
        await until(is_one)
        assert [int(e.key) async for e in db.scan()] == [*range(250)]


async def test_a_busy_shard_is_split_and_shown_as_hot(nats_url: str, tmp_path: Path) -> None:
    async with (
        cluster_on(nats_url, tmp_path, nodes=1, load_window_s=1, split_load_s=1) as cluster,
        cluster.client() as db,
    ):
        written: dict[str, str] = {}
        await db.admin("config", {"split_load": 1})

        async def is_hot() -> bool:
            return any(shard.hot for shard in (await db.stats()).shards)

        async def is_split() -> bool:
            return len((await db.map()).shards) > 1

        async with overwriting(db, written):
            await until(is_hot)
            await until(is_split)
        assert {e.key.decode(): e.text async for e in db.scan()} == written


async def test_an_impossible_split_is_refused_with_a_reason(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=1) as cluster, cluster.client() as db:
        await db.put("only", "1")
        with pytest.raises(MalformedRequest, match="fewer than two keys"):
            await db.admin("split", {"shard": "s1"})
        await db.admin("split", {"shard": "s1", "at": "x"})
        with pytest.raises(MalformedRequest, match="must lie between"):
            await db.admin("split", {"shard": "s1", "at": "y"})
