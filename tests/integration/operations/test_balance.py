"""Replicas move while clients write: to a node that joins, and away from one that is drained."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.client.admin import rebalance
from bus_kv.errors import ShardUnavailable
from tests.support.cluster import cluster_on, until
from tests.support.command import DEADLINE_S
from tests.support.writers import write

if TYPE_CHECKING:
    from pathlib import Path


BOUNDS = ["2", "5", "7"]


async def test_a_node_that_joins_is_filled_and_a_drained_one_is_empty(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, groups=4) as cluster, cluster.client() as db:
        with pytest.raises(ShardUnavailable, match="add a node first"):
            await db.admin("drain", {"node": "n1"})
        await db.create_keyspace("spread", split_at=BOUNDS)
        written: dict[str, str] = {}
        stop = asyncio.Event()
        writers = [asyncio.create_task(write(db, written, stop)) for _ in range(2)]

        async def replicas() -> Counter[str]:
            groups = (await db.map()).groups
            if any(group.move or group.learners for group in groups):
                return Counter()
            return Counter(node for group in groups for node in group.members)

        async def is_filled() -> bool:
            counts = await replicas()
            return bool(counts) and counts["n4"] >= min(counts.values()) >= 3

        async def is_drained() -> bool:
            nodes = {node.id: node.state for node in (await db.map()).nodes}
            return nodes["n1"] == "drained" and (await replicas())["n1"] == 0

        cluster.start_node("n4")
        await until(is_filled)
        assert (await db.admin("drain", {"node": "n1"}))["state"] == "draining"
        await until(is_drained)
        stop.set()
        await asyncio.gather(*writers)
        found = {e.key.decode(): e.text async for e in db.scan(keyspace="spread")}
        assert found == written
        # Primaries still change places to share the load.
        await cluster.wait_healthy("n2", "n3", "n4")


@pytest.mark.slow
async def test_a_fourth_node_gets_half_of_one_shard_and_leads_it_while_clients_write(
    nats_url: str, tmp_path: Path
) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3) as cluster, cluster.client() as db:
        await db.create_keyspace("spread")
        written = {f"{i % 10}/old/{i}": "x" * 1000 for i in range(2000)}
        await db.put_many([*written.items()], keyspace="spread")
        # The coordinator learns sizes from heartbeats. It would move a shard that looks empty without splitting it.
        beats = await cluster.bus.client.subscribe(f"{cluster.root}.event.heartbeat.*")

        async def is_reported() -> bool:
            groups = json.loads((await beats.next_msg(DEADLINE_S)).data)["groups"]
            return any(g["status"] == "active" and g["keys"] == len(written) for g in groups)

        await until(is_reported)
        await beats.unsubscribe()
        stop = asyncio.Event()
        writers = [asyncio.create_task(write(db, written, stop)) for _ in range(2)]

        async def has_grown() -> bool:
            groups = (await db.map()).groups
            led = [g.id for g in groups if g.primary == "n4" and not g.move]
            return len(groups) == 2 and led != []

        cluster.start_node("n4")
        await until(has_grown)
        stop.set()
        await asyncio.gather(*writers)
        assert {e.key.decode(): e.text async for e in db.scan(keyspace="spread")} == written
        shards = [s for s in (await db.map()).shards if s.keyspace == "spread"]
        bound = min(shard.start for shard in shards if shard.group == "g2")
        assert b"3" < bound < b"7"


@pytest.mark.slow
async def test_rebalance_spreads_the_load_where_it_is_not_automatic(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, groups=5) as cluster:
        await cluster.admin("config", auto_balance=False)
        await cluster.admin("create_keyspace", keyspace="spread", split_at=["b", "c", "d", "e"])
        cluster.start_node("n4")
        await cluster.wait_healthy()

        async def rebalance(option: str) -> dict[str, Any]:
            words = ("shards", "rebalance", option, "--json")
            ran = await cluster.command(*words)
            assert ran.code == 0, ran.err
            moves: dict[str, Any] = ran.document()
            return moves

        planned = await rebalance("--dry-run")
        assert {step["to"] for step in planned["steps"] if step["kind"] == "replica"} == {"n4"}
        assert await rebalance("--dry-run") == planned, "nothing has moved"
        assert await rebalance("--wait") == planned
        groups = (await cluster.bus.ok("map"))["groups"]
        counts = Counter(node for group in groups for node in group["members"])
        assert max(counts.values()) - min(counts.values()) <= 1
        assert await rebalance("--dry-run") == {"steps": [], "bytes": 0, "copied": 0}


@pytest.mark.slow
async def test_rebalance_follows_the_groups_setting(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=1, auto_balance=0) as cluster, cluster.client() as db:
        await db.put_many([(f"{i:03}", "x") for i in range(100)])

        async def is_planned() -> bool:
            return bool((await db.admin("rebalance", {"dry_run": True}))["bytes"])

        for count in (2, 1):
            await db.admin("config", {"groups": count})
            await until(is_planned)
            await rebalance(db)
            assert len((await db.map()).groups) == count
            assert [int(e.key) async for e in db.scan()] == [*range(100)]


@pytest.mark.slow
async def test_replicas_move_to_a_zone_that_is_added(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=0, replication_factor=2, layout_wait_s=10) as cluster:
        cluster.start_node("n1", "--zone=a")
        cluster.start_node("n2", "--zone=a")
        cluster.start_coordinator()
        await cluster.wait_healthy()
        await cluster.admin("config", auto_balance=False)
        cluster.start_node("n3", "--zone=b")
        await cluster.wait_healthy()
        result = await cluster.command("doctor")
        assert (result.code, "replicas share a zone in 1 of 1 groups: g1" in result.text) == (1, True)
        assert (await cluster.command("shards", "rebalance", "--wait")).code == 0
        assert "n3" in (await cluster.shard())["members"]
        await cluster.until_doctor_passes()


@pytest.mark.slow
async def test_rebalance_evens_out_bytes_per_node(nats_url: str, tmp_path: Path) -> None:
    async with (
        cluster_on(nats_url, tmp_path, nodes=2, groups=4, balance_bytes_min=10_000) as cluster,
        cluster.client() as db,
    ):
        await db.admin("config", {"auto_balance": False})
        await db.create_keyspace("sizes", replication_factor=1, split_at=["b", "c", "d"])

        async def shards_of(node: str) -> set[bytes]:
            shards = (await db.map()).shards
            return {s.start or b"a" for s in shards if s.members == [node]}

        large = await shards_of("n1")
        assert len(large) == len(await shards_of("n2")) == 2
        for start in large:
            await db.put(start, "x" * 100_000, keyspace="sizes")

        async def is_planned() -> bool:
            plan = await db.admin("rebalance", {"dry_run": True})
            return "more" not in plan and sorted(s["copied"] for s in plan["steps"]) == [0, 100_001]

        await until(is_planned)
        await rebalance(db)
        for node in ("n1", "n2"):
            assert len(large & await shards_of(node)) == len(await shards_of(node)) - 1 == 1
