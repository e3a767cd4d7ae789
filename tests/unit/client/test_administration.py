"""The client reads the status replies of other releases, and decides when a cluster has settled."""

from typing import Any

import pytest
from msgspec.structs import replace

from bus_kv.client.admin import why_not_settled
from bus_kv.protocol.codec import shaped, unshaped
from bus_kv.protocol.public_map import PublicGroup
from bus_kv.protocol.settings import PublicKeyspace
from bus_kv.protocol.status import GroupStats, Health
from tests.support.status import group_stats_of, health_of, map_of, node_of, shard_of


def test_replies_may_have_unknown_fields() -> None:
    health, group = unshaped(health_of()), unshaped(group_stats_of("g1"))
    assert shaped(health | {"future": 1}, Health) == health_of()
    assert shaped(group | {"future": 1}, GroupStats) == group_stats_of("g1")


@pytest.mark.parametrize(
    ("group", "shard", "is_settled"),
    [
        ({}, {}, True),
        ({"members": ["n1"]}, {}, False),
        ({"state": "recovering"}, {}, False),
        ({"learners": ["n3"]}, {}, False),
        ({"move": ("n1", "n3")}, {}, False),
        ({"replication_factor": 1}, {}, False),
        ({}, {"change": "new"}, False),
        ({}, {"taker": "", "to": "g2"}, False),
    ],
)
def test_two_nodes_settle_with_two_members(group: Any, shard: Any, is_settled: bool) -> None:
    g1 = replace(PublicGroup("g1", 1, "active", "n1", ["n1", "n2"], [], 3), **group)
    keyspace = PublicKeyspace("range", g1.replication_factor, "quorum")
    nodes, shards = [node_of("n1"), node_of("n2")], [shard_of("s1", **shard)]
    map = map_of(keyspaces={"default": keyspace, "other": keyspace}, groups=[g1], shards=shards, nodes=nodes)
    assert (not why_not_settled(map), not why_not_settled(map, "default")) == (is_settled, is_settled)
    assert why_not_settled(map, "other") == []
    assert why_not_settled(map, nodes=3)
