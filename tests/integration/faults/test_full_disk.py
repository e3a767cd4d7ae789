"""A node with a full disk refuses writes, serves reads, and recovers when space is freed."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import Cluster, assert_failure, cluster_on, until
from tests.support.disk import fill, mounted
from tests.support.recorded import Recorder, oplog
from tests.support.replicas import assert_once_in_log, heartbeats, until_logs_equal

pytestmark = pytest.mark.slow

FLUSH_AT_ONCE = (
    "--knob=flush_interval_ms=100",
    "--knob=flush_bytes=10000",
    "--knob=log_keep_bytes=10000",
    "--knob=log_bytes_max=10000",
    "--knob=unflushed_bytes_max=60000",
)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    with mounted(tmp_path / "disk", size_mb=96) as disk:
        yield disk


async def test_a_full_state_disk_stalls_writes_until_space_is_freed(
    small_disk: Path, nats_url: str, tmp_path: Path
) -> None:
    """After enough writes the log reuses its own pages, so only the state runs out of space."""
    async with cluster_on(nats_url, tmp_path / "c", nodes=0, replication_factor=1) as cluster:
        cluster.start_node("n1", *FLUSH_AT_ONCE, data=small_disk / "n1")
        cluster.start_coordinator()
        await cluster.wait_healthy()
        acked = await _put(cluster, times=1000)
        filler = fill(small_disk)
        acked |= await _write_until_refused(cluster)
        await _until_health(cluster, "degraded", says="cannot write its")
        await _assert_there(cluster, acked)
        filler.unlink()
        acked["after"] = (await cluster.until_ok("put", key="after", value="1"))["version"]
        await _until_health(cluster, "ok", says="")
        await _assert_there(cluster, acked)
        cluster.restart("n1")
        await _assert_there(cluster, acked)
        versions = [[*operation.version] for operation in await oplog(cluster)]
        assert [v for v in acked.values() if v not in versions] == []


async def test_a_full_follower_does_not_block_writes_and_catches_up(
    small_disk: Path, nats_url: str, tmp_path: Path
) -> None:
    async with cluster_on(nats_url, tmp_path / "c", nodes=0, layout_wait_s=10) as cluster:
        cluster.start_coordinator()
        cluster.data("n3").parent.mkdir()
        cluster.data("n3").symlink_to(small_disk)
        for node in ("n1", "n2", "n3"):
            cluster.start_node(node)
        await cluster.wait_healthy()
        recorder = Recorder(cluster)
        await recorder.until_more(100)
        filler = fill(small_disk)
        await recorder.until_more(100)
        reply = await cluster.bus.final("put", key="a", value="1", consistency="all", request_id="a:1")
        assert_failure(reply, "CONSISTENCY_NOT_MET", 424, says="not every member")
        filler.unlink()
        await recorder.until_more(100)
        await recorder.stop()
        assert_once_in_log(await until_logs_equal(cluster, "n1", "n2", "n3"), recorder.done)
        assert cluster.exited() == []


@pytest.mark.parametrize("nodes", [2, 3])
async def test_a_follower_takes_over_from_a_primary_with_a_full_disk(
    small_disk: Path, nats_url: str, tmp_path: Path, nodes: int
) -> None:
    """With two members and a lowered minimum quorum, the follower continues alone until space is freed."""
    knobs: dict[str, Any] = {
        "layout_wait_s": 10,
        "replication_factor": nodes,
        "min_copies": nodes - 1,
        "heartbeat_interval_s": 0.5,
    }
    async with cluster_on(nats_url, tmp_path / "c", nodes=0, **knobs) as cluster:
        cluster.start_coordinator()
        cluster.data("n1").parent.mkdir()
        cluster.data("n1").symlink_to(small_disk)
        names = [f"n{i + 1}" for i in range(nodes)]
        for node in names:
            cluster.start_node(node)
        await cluster.wait_healthy()
        await cluster.admin("transfer", shard="s1", to="n1")
        recorder = Recorder(cluster)
        await recorder.until_more(100)
        filler = fill(small_disk)

        async def is_replaced() -> bool:
            """The log has room for some more writes in the pages that it owns."""
            await recorder.until_more(50)
            return await cluster.primary() != "n1"

        await until(is_replaced)
        await recorder.until_more(100)
        epoch = (await cluster.shard())["epoch"]
        await _until_health(cluster, "degraded", says="node n1 cannot write its log")
        await cluster.until_logged("n1", "this node cannot write its log")
        await recorder.until_more(100)
        for _ in range(3):  # each heartbeat is an occasion to take the node back too early
            await heartbeats(cluster, "n1")
        assert (await cluster.shard())["epoch"] == epoch
        filler.unlink()
        await cluster.until_members(*names)
        await recorder.until_more(100)
        await recorder.stop()
        await _until_health(cluster, "ok", says="")
        assert_once_in_log(await until_logs_equal(cluster, *names), recorder.done)
        assert cluster.exited() == []


async def _put(cluster: Cluster, times: int) -> dict[str, list[int]]:
    """Write this many times. Return the last version of each key."""
    acked: dict[str, list[int]] = {}
    for i in range(times):
        acked[f"key-{i % 100}"] = (await cluster.until_ok("put", key=f"key-{i % 100}", value="1"))["version"]
    return acked


async def _write_until_refused(cluster: Cluster) -> dict[str, list[int]]:
    """Write until the node refuses. Return the version of each acknowledged key."""
    acked: dict[str, list[int]] = {}
    for i in range(2000):
        reply = await cluster.bus.ask("put", key=f"more-{i}", value="v" * 1000)
        if reply.code is None:
            acked[f"more-{i}"] = reply.fields["version"]
        elif reply.code != "OUTCOME_UNKNOWN":
            # Either the state or the log is out of space.
            assert reply.code in ("OVERLOADED", "SHARD_UNAVAILABLE"), reply.fields
            assert reply.fields["retry"] is True
            return acked
    raise AssertionError("a full disk took everything")


async def _until_health(cluster: Cluster, status: str, *, says: str) -> None:
    async def is_reached() -> bool:
        health = await cluster.bus.ok("health")
        return health["status"] == status and says in str(health.get("reasons"))

    await until(is_reached)


async def _assert_there(cluster: Cluster, acked: dict[str, list[int]]) -> None:
    results = (await cluster.until_ok("batch", ops=[{"op": "get", "key": key} for key in acked]))["results"]
    assert {result["key"]: result.get("version") for result in results} == acked
