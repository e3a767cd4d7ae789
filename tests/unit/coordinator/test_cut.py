"""The coordinator's decisions about cuts. simulation/test_cuts.py takes them under faults."""

from __future__ import annotations

from bus_kv.errors import ShardUnavailable
from bus_kv.protocol.shard_map import ShardMap
from coordinator.admin.cut import Cuts
from coordinator.view import ClusterView


def test_a_cut_is_void_if_the_store_has_lost_the_map_since_the_request() -> None:
    cuts, empty = Cuts(ClusterView(), lambda *_: None), ShardMap()
    result = cuts.request()
    cuts.drive(empty, 0)
    assert isinstance(result(empty), ShardUnavailable)
