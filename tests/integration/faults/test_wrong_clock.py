"""A node whose clock is weeks ahead (libfaketime) is reported and expires no keys early."""

from pathlib import Path

import pytest

from tests.support.cluster import cluster_on, until
from tests.support.replicas import FAST_DETECTION

LIBRARIES = [*Path("/usr/lib").glob("**/faketime/libfaketime.so.1")]


@pytest.mark.skipif(not LIBRARIES, reason="needs libfaketime: apt-get install libfaketime")
async def test_a_node_that_starts_weeks_ahead_lets_nothing_expire(
    nats_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, **FAST_DETECTION) as cluster:
        await cluster.admin("config", min_copies=1)  # in the end n2 serves alone
        await cluster.bus.ok("put", key="a", value="1", ttl_ms=3_600_000)
        cluster.kill("n2")
        with monkeypatch.context() as wrong:
            wrong.setenv("LD_PRELOAD", str(LIBRARIES[0]))
            wrong.setenv("FAKETIME", "+40d")
            wrong.setenv("FAKETIME_DONT_FAKE_MONOTONIC", "1")
            cluster.fresh = True
            cluster.restart("n2")

        async def is_reported() -> bool:
            reasons = (await cluster.bus.ok("health"))["reasons"]
            return "node n2 has a clock that is 40.0 days ahead of most others" in reasons

        await until(is_reported)
        await cluster.until_members("n1", "n2", "n3")
        await cluster.until_logged("n2", "this node has a clock that is 40.0 days ahead")
        await cluster.lose("n1")
        await cluster.until_members("n2", "n3")
        assert await cluster.primary() == "n3"
        await cluster.lose("n3")
        await cluster.until_members("n2")
        assert (await cluster.until_ok("get", key="a"))["value"] == "1"
        put = await cluster.until_ok("put", key="b", value="1", ttl_ms=100)

        async def is_gone() -> bool:
            return not (await cluster.bus.ok("get", key="b"))["found"]

        assert put["version"]
        await until(is_gone)
        assert (await cluster.bus.ok("get", key="a"))["found"]
