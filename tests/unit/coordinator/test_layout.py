"""The placement of new groups on nodes."""

from collections import Counter
from dataclasses import replace
from itertools import count

import pytest

from bus_kv.errors import ShardUnavailable
from bus_kv.protocol.settings import Settings
from bus_kv.protocol.shard_map import Keyspace, Node, NodeState, ShardMap
from coordinator.shards.layout import NewKeyspace, with_keyspace
from coordinator.view import ClusterView
from tests.support.maps import a_map, a_node


def created(nodes: list[Node], factor: int, shards: int) -> ShardMap:
    bounds = tuple(b"%03d" % i for i in range(1, shards))
    nonces = count()
    new = NewKeyspace(Keyspace(replication_factor=factor), bounds)
    map = a_map(version=0, keyspaces={}, nodes=nodes, settings=Settings(5, 3, 3, groups=shards))
    return with_keyspace("k", new, map, ClusterView(), lambda: f"t{next(nonces)}")


NODES = [a_node(f"n{i}") for i in range(1, 7)]


def test_replicas_and_primaries_are_spread_evenly() -> None:
    map = created(NODES, 3, 12)
    replicas = Counter(m.node for group in map.groups.values() for m in group.members)
    assert {*replicas.values()} == {6}
    assert {*Counter(group.primary for group in map.groups.values()).values()} == {2}
    assert len({group.epoch for group in map.groups.values()}) == 12
    assert [shard.start for shard in map.ordered("k")][:2] == [b"", b"001"]


def test_replicas_of_a_group_do_not_share_a_zone_while_there_is_another() -> None:
    nodes = [replace(node, zone=f"z{i % 3}") for i, node in enumerate(NODES)]
    zones = {node.id: node.zone for node in nodes}
    for group in created(nodes, 3, 12).groups.values():
        assert len({zones[member.node] for member in group.members}) == 3


def test_a_node_of_twice_the_weight_gets_twice_as_much() -> None:
    nodes = [replace(NODES[0], weight=2), *NODES[1:3]]
    map = created(nodes, 1, 40)
    replicas = Counter(m.node for group in map.groups.values() for m in group.members)
    assert replicas == {"n1": 20, "n2": 10, "n3": 10}


def test_while_no_node_is_up_the_keyspace_is_refused() -> None:
    down = [replace(node, state=NodeState.DOWN) for node in NODES]
    with pytest.raises(ShardUnavailable, match="start one"):
        created(down, 3, 3)


def test_a_node_that_is_down_gets_nothing() -> None:
    nodes = [replace(NODES[0], state=NodeState.DOWN), *NODES[1:3]]
    assert all(len(group.members) == 2 for group in created(nodes, 3, 3).groups.values())
