"""What processes write to their logs, for programs that read it."""

import json
from pathlib import Path

from tests.support.cluster import Cluster, cluster_on


def messages(cluster: Cluster, name: str) -> list[str]:
    """Each line is a JSON object."""
    return [json.loads(line)["message"] for line in cluster.log(name).splitlines()]


async def test_logs_tell_roles_members_and_takeovers(nats_url: str, tmp_path: Path) -> None:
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
        (told,) = [text for text in said if "took over" in text]
        assert told.startswith(f"group g1: {successor} took over from {primary} (epoch 1 -> ")
        assert f"c1 gave {primary} up" in told
        roles = messages(cluster, successor)
        assert roles[0].startswith("bus_kv ")
        assert f"node {successor}, data in " in roles[0]
        assert f"this node follows {primary} in group g1, epoch 1" in roles
        assert f"this node is the primary of group g1 in epoch {epoch}" in roles
