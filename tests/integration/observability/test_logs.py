"""The JSON logs of nodes and coordinators."""

import json
from pathlib import Path

from tests.support.cluster import Cluster, cluster_on


def messages(cluster: Cluster, name: str) -> list[str]:
    """Return the message of each log line."""
    return [json.loads(line)["message"] for line in cluster.log(name).splitlines()]


async def test_logs_report_roles_members_and_failovers(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3) as cluster:
        primary = await cluster.primary()
        cluster.kill(primary)
        await cluster.until_ok("put", key="a", value="1")
        successor = await cluster.primary()
        await cluster.until_logged("c1", "took over")
        await cluster.until_logged(successor, "this node is the primary")
        said, epoch = messages(cluster, "c1"), (await cluster.shard())["epoch"]
        assert "the active coordinator is this one" in said
        assert f"node {primary} is down" in said
        assert "group g1 has the members n1, n2, n3" in said
        (line,) = [text for text in said if "took over" in text]
        assert line.startswith(f"group g1: {successor} took over from {primary} (epoch 1 -> ")
        assert f"c1 declared {primary} down" in line or f"c1 ended the epoch of {primary}" in line
        roles = messages(cluster, successor)
        assert roles[0].startswith("bus_kv ")
        assert f"node {successor}, data in " in roles[0]
        assert f"this node follows {primary} in group g1, epoch 1" in roles
        assert f"this node is the primary of group g1 in epoch {epoch}" in roles
