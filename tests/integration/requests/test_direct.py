"""Plain requests reach the primary of their key: on the subject of its shard, or relayed by another node."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.support.cluster import Cluster


async def test_the_subject_of_a_shard_stands_for_its_keyspace(one_node: Cluster) -> None:
    bus = one_node.bus
    low, high = (await one_node.admin("create_keyspace", keyspace="orders", split_at=["m"]))["shards"]
    assert (await one_node.until_ok(f"shard.{low}.put", key="z", value="order"))["shard"] == high
    assert (await bus.ok("get.orders", key="z"))["value"] == "order"
    assert not (await bus.ok("get", key="z"))["found"]
    (result,) = (await bus.ok(f"shard.{high}.batch", ops=[{"op": "get", "key": "z"}]))["results"]
    assert result["value"] == "order"
    assert not (await bus.ok(f"shard.{high}.get", key="z", keyspace="default"))["found"]
    assert (await bus.ask(f"shard.{high}.get.orders", key="z", keyspace="default")).code == "FORBIDDEN"
    assert (await bus.ask(f"shard.{high}.put", key="z")).code == "MALFORMED_REQUEST"
