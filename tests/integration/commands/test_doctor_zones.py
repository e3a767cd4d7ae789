"""`bus-kv doctor` learns from real NATS servers where the map is."""

from pathlib import Path

import pytest

from tests.support.cluster import cluster_on, until
from tests.support.nats_cluster import NatsCluster


@pytest.mark.usefixtures("nats_binary")
async def test_doctor_warns_of_a_zone_with_a_majority_of_the_map_and_of_a_group(tmp_path: Path) -> None:
    """One server is known by its name, and two by the nodes that use them."""
    async with (
        NatsCluster(tmp_path, names=["a", "b", "hub-us"]) as servers,
        cluster_on(servers.urls[0], tmp_path, nodes=0, layout_wait_s=10) as cluster,
    ):
        cluster.start_coordinator()
        await cluster.until_logged("c1", "the active coordinator is this one")
        for i, (zone, url) in enumerate(zip(["eu", "eu", "us"], servers.urls, strict=True), 1):
            cluster.start_node(f"n{i}", f"--zone={zone}", f"--nats={url}")
        await cluster.wait_formed()
        expected = {
            "c1 has no standby, so the loss of its zone would stop failover",
            "probably the loss of zone eu would stop failover: its replicas are a in eu, b in eu, hub-us in us",
            "the loss of zone eu would stop QUORUM in g1",
        }

        async def warns() -> bool:
            ran = await cluster.command("doctor")
            warnings = "".join([line for line in ran.text.splitlines() if " WARNING " in line])
            return ran.code == 0 and all(text in warnings for text in expected)

        await until(warns)
