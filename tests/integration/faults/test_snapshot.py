"""A node that has missed trimmed log entries catches up from a snapshot and can then become primary."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING, Any

import pytest

from tests.support.cluster import cluster_on, until
from tests.support.recorded import entries_in_log
from tests.support.replicas import FAST_DETECTION

if TYPE_CHECKING:
    from pathlib import Path

    from tests.support.cluster import Cluster

COUNT = 2000


TRIMMED: dict[str, Any] = {"log_keep_bytes": 1, "log_bytes_max": 1, "flush_interval_ms": 200, **FAST_DETECTION}
"""Settings that trim the log up to the last flush."""


async def test_a_node_that_missed_more_than_the_log_has_takes_a_snapshot(nats_url: str, tmp_path: Path) -> None:
    # A log is not trimmed for four such intervals after a replica has fetched from it.
    async with cluster_on(nats_url, tmp_path, nodes=3, snapshot_retry_ms=1000, **TRIMMED) as cluster:
        bus = cluster.bus
        await bus.ok("put", key="before", value="1", request_id="c:1")
        await bus.ok("batch", ops=[{"op": "put", "key": "purged", "value": "1"}, {"op": "purge", "key": "purged"}])
        await leave_behind(cluster, "n3")
        await cluster.until_ok("delete", key="before", request_id="c:2")
        cluster.restart("n3")
        await until_primary(cluster, "n3")
        await cluster.until_ok("put", key="after", value="2")
        count = await cluster.until_ok("scan", count_only=True)
        assert count["count"] == COUNT + 1
        page = await cluster.until_ok("scan", start="k01990", end="k01995")
        assert [item["value"] for item in page["items"]] == [f"v{i}" for i in range(1990, 1995)]
        history = await cluster.until_ok("history", key="before")
        assert [version["op"] for version in history["versions"]] == ["delete", "put"]
        assert [version["op"] for version in (await cluster.until_ok("history", key="purged"))["versions"]] == ["purge"]
        repeat = await cluster.until_ok("delete", key="before", request_id="c:2")
        assert repeat["found"] is True, "the repeat has the result of the first"
        assert log_begins_at(cluster, "n3") > COUNT // 2, "its log begins where the snapshot ended"


@pytest.mark.slow
async def test_a_snapshot_completes_while_more_is_written_than_the_log_keeps(nats_url: str, tmp_path: Path) -> None:
    slow = {**TRIMMED, "snapshot_bytes_per_s": 100_000}
    async with cluster_on(nats_url, tmp_path, nodes=3, **slow) as cluster:
        await leave_behind(cluster, "n3")
        written, is_done = 0, False

        async def write() -> None:
            nonlocal written
            while not is_done:
                await cluster.until_ok("put", key="live", value=f"{written + 1}")
                written += 1
                await asyncio.sleep(0.01)

        cluster.restart("n3")
        writing = asyncio.create_task(write())
        try:
            await until_primary(cluster, "n3")
        finally:
            # In Python 3.11 a request whose reply has just arrived swallows a cancellation.
            is_done = True
            await writing
        assert log_begins_at(cluster, "n3") > 1, "it took a snapshot"
        assert written > 10
        entry = await cluster.until_ok("get", key="live")
        assert int(entry["value"]) >= written
        count = await cluster.until_ok("scan", count_only=True)
        assert count["count"] == COUNT + 1


@pytest.mark.slow
async def test_a_member_that_returns_stops_the_copy_to_a_spare_node(nats_url: str, tmp_path: Path) -> None:
    """The copy never ends, so only the former member can complete the group."""
    knobs = {**TRIMMED, "log_keep_bytes": 1 << 20, "log_bytes_max": 1 << 20, "snapshot_bytes_per_s": 1}
    async with cluster_on(nats_url, tmp_path, nodes=3, auto_balance=0, **knobs) as cluster:
        for i in range(40):  # 8 MB
            puts = [{"op": "put", "key": f"{i}/{j}", "value": "v" * 2000} for j in range(100)]
            await cluster.until_ok("batch", ops=puts, consistency="all")

        async def are_trimmed() -> bool:
            await cluster.until_ok("put", key="0/0", value="v")  # a log is trimmed only when it is written to
            return all(entries_in_log(cluster.data(node))[1] > 1000 for node in ("n1", "n2"))

        async def is_copying() -> bool:
            return (await cluster.shard())["learners"] == ["n4"]

        await until(are_trimmed)
        cluster.kill("n3")
        cluster.start_node("n4")
        await until(is_copying)
        cluster.restart("n3")
        await until_primary(cluster, "n3")
        await cluster.until_members("n1", "n2", "n3")
        assert (await cluster.until_ok("scan", count_only=True))["count"] == 4000


async def leave_behind(cluster: Cluster, node: str) -> None:
    """Kill a follower and write more than the logs of the others keep."""
    cluster.kill(node)

    async def is_out() -> bool:
        return not await is_member(cluster, node)

    await until(is_out)
    for first in range(0, COUNT, 100):
        puts = [{"op": "put", "key": f"k{i:05}", "value": f"v{i}"} for i in range(first, first + 100)]
        await cluster.until_ok("batch", ops=puts)

    async def is_trimmed() -> bool:
        for _ in range(20):  # a log is trimmed only when it is written to
            await cluster.until_ok("put", key="k00000", value="v0")
        others = [other for other in ("n1", "n2", "n3") if other != node]
        return all(entries_in_log(cluster.data(other))[1] > COUNT // 2 for other in others)

    await until(is_trimmed)  # trimming pauses after another replica has fetched from the log


async def until_primary(cluster: Cluster, node: str) -> None:
    """Make a node the primary once it is a member. On a busy machine it may lose its place, and join again."""

    async def is_transferred() -> bool:
        reply = await cluster.until_ok("admin.transfer", shard="s1", to=node, or_code="NODE_UNKNOWN")
        return reply.get("primary") == node

    await until(is_transferred)


async def is_member(cluster: Cluster, node: str) -> bool:
    return node in (await cluster.shard())["members"]


def log_begins_at(cluster: Cluster, node: str) -> int:
    with closing(sqlite3.connect(cluster.data(node) / "log.sqlite")) as db:
        return int(db.execute("SELECT base_seq FROM replicas WHERE group_id = 'g1'").fetchone()[0])
