"""A disk that hangs, is slow or cannot be read. The simulator has the timing, and the case of all disks."""

import asyncio
import secrets
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, cluster_on, until
from tests.support.faultfs import ALL_IO, faulty_disk
from tests.support.slow import slow


async def until_named(cluster: Cluster, text: str) -> None:
    """Wait until health, `doctor` and the console's source say this of n1."""

    async def is_named() -> bool:
        health, stats = await cluster.bus.ok("health"), await cluster.bus.ok("stats")
        is_in_stats = (stats["nodes"][0]["trouble"] or "").startswith(text)
        return is_in_stats and any(reason.startswith(f"node n1 {text}") for reason in health["reasons"])

    await until(is_named)
    ran = await cluster.command("doctor", "--json")
    assert (ran.code, f"n1 {text}" in ran.text) == (1, True)


@pytest.mark.parametrize("fsync_s", [float("inf"), slow(2.0)])
async def test_writes_go_on_beside_a_slow_primary(nats_url: str, tmp_path: Path, fsync_s: float) -> None:
    with faulty_disk(tmp_path / "data" / "n1") as disk:
        async with cluster_on(nats_url, tmp_path, nodes=3, disk_slow_ms=400) as cluster:
            await cluster.admin("transfer", shard="s1", to="n1")
            disk.delay(fsync_s)
            await cluster.until_ok("put", key="apple", value="fruit")
            await until_named(cluster, "has a disk that hangs or is slow")
            assert await cluster.primary() != "n1"
            assert "hangs or is slow" in (await cluster.command("explain", "failover")).text
            disk.mend()
            await cluster.until_ok("put", key="pear", value="fruit", consistency="all", or_code="CONSISTENCY_NOT_MET")
            await cluster.until_logged("n1", "disk is fast again")
            assert (await cluster.until_ok("node.n1.verb.get", key="apple"))["value"] == "fruit"


@pytest.mark.slow
async def test_a_node_names_its_disk_although_nobody_can_list_its_directory(nats_url: str, tmp_path: Path) -> None:
    """The kernel locks a directory while it changes. DuckDB changes it at each checkpoint."""
    with faulty_disk(tmp_path / "data" / "n1") as disk:

        async def is_locked() -> bool:
            return disk.held() > 0

        async with cluster_on(nats_url, tmp_path, nodes=1, disk_slow_ms=400) as cluster:
            disk.hang(["directory"])
            change = asyncio.create_task(asyncio.to_thread((disk.path / "new").mkdir))
            try:
                await until(is_locked)
                disk.hang(ALL_IO)
                await until_named(cluster, "has a disk that hangs or is slow")
            finally:
                disk.mend()
                await change


@pytest.mark.slow
async def test_reads_go_on_beside_a_primary_that_cannot_read(nats_url: str, tmp_path: Path) -> None:
    with faulty_disk(tmp_path / "data" / "n1") as disk:
        async with cluster_on(nats_url, tmp_path, nodes=3, cache_bytes=1, flush_interval_ms=50) as cluster:
            value = secrets.token_hex(400_000)  # it has blocks of its own, which no start reads
            await cluster.until_ok("put", key="apple", value=value)
            await cluster.until_ok("history", key="apple")  # it needs a flush
            await cluster.stop("n1")  # DuckDB forgets its blocks
            cluster.restart("n1")
            await cluster.wait_formed()
            await cluster.admin("transfer", shard="s1", to="n1")
            await cluster.admin("config", auto_repair=False)
            disk.fail(["read"], "state.duckdb")
            assert (await cluster.until_ok("get", key="apple"))["value"] == value
            assert await cluster.primary() != "n1"
            await until_named(cluster, "is damaged")
            await cluster.admin("config", auto_repair=True)
            code, log = await cluster.wait_exit("n1")
            assert (code, "are damaged too: replace the disk" in log) == (1, True)
