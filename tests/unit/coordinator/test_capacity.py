"""How many nodes a cluster wants, and in which order it drains, announces and uses them."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from bus_kv.errors import PreconditionFailed
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.autoscaling import Autoscaling, place_of
from bus_kv.protocol.shard_map import Keyspace, NodeState, ShardMap
from coordinator.admin.fields import check_autoscale
from coordinator.admin.operations import Operations
from coordinator.admin.verbs import Admin
from coordinator.balance.capacity import observe_demand, with_autoscaling
from tests.support.maps import a_node
from tests.support.plans import map_of, view_of


class Scaled:
    """A map whose only changes are those of autoscaling. It has one group, on n1 to n3."""

    def __init__(self, nodes: str = "123", zones: str = "", allowed: str = "3:9") -> None:
        self.map = map_of("123", nodes=nodes, zones=zones)
        self.view, self._now_ns = view_of(self.map), 10_000 * SECOND_NS
        self.allow(allowed)

    def allow(self, allowed: str) -> None:
        assert self.map.settings
        self.map = replace(self.map, settings=replace(self.map.settings, autoscale=allowed))

    def report(self, cpu: float = 0, disk: float = 0) -> None:
        for beat in self.view.beats.values():
            beat.cpu, beat.disk = cpu, disk

    def set_state(self, id: str, state: NodeState) -> None:
        self.map = replace(self.map, nodes=self.map.nodes | {id: a_node(id, state)})

    def after(self, minutes: float) -> Autoscaling:
        for _ in range(int(minutes * 12)):
            self._now_ns += 5 * SECOND_NS
            self.view.work.delays.on_tick(self._now_ns)
            observe_demand(self.map, self.view, self._now_ns)
            self.map = with_autoscaling(self.map, self.view)
        assert self.map.autoscaling
        return self.map.autoscaling


def test_a_lasting_load_raises_the_number_and_the_new_nodes_are_used_later() -> None:
    cluster = Scaled()
    cluster.report(cpu=0.8)
    assert cluster.after(5).wanted == 3
    assert cluster.after(1) == Autoscaling(5, 3, "the load needs them")
    assert cluster.after(3).usable == 5


def test_a_burst_changes_nothing_but_a_short_pause_does_not_restart_the_wait() -> None:
    cluster = Scaled()
    cluster.report(cpu=1)
    cluster.after(3)
    cluster.report(cpu=0)
    assert cluster.after(10).wanted == 3
    for _ in range(8):
        cluster.report(cpu=1)
        cluster.after(1)
        cluster.report(cpu=0)
        cluster.after(1 / 12)
    assert cluster.after(0).wanted > 3


@pytest.mark.parametrize(("zones", "wanted"), [("", 4), ("abc", 6)])
def test_full_disks_raise_the_number_in_every_zone(zones: str, wanted: int) -> None:
    cluster = Scaled(zones=zones)
    cluster.report(disk=0.55)
    assert cluster.after(6) == Autoscaling(wanted, 3, "the disks need them")


def test_the_number_stays_within_the_setting_and_covers_the_replication_factor() -> None:
    cluster = Scaled(allowed="1:4")
    assert cluster.after(70).usable == 3
    cluster.map = replace(cluster.map, keyspaces={"default": Keyspace(replication_factor=5)})
    assert cluster.after(1).wanted == 4
    cluster.report(cpu=1)
    assert cluster.after(10) == Autoscaling(4, 4, "the load needs more, but autoscale allows no more")


def test_the_number_stays_while_a_member_is_missing() -> None:
    cluster = Scaled("1234")
    cluster.view.down.add("n2")
    assert cluster.after(70).usable == 4
    cluster.report(cpu=1)
    assert cluster.after(10).wanted == 4


def draining_n4() -> Scaled:
    cluster = Scaled("1234")
    assert cluster.after(59).usable == 4
    assert cluster.after(2).is_draining
    cluster.set_state("n4", NodeState.DRAINING)
    return cluster


def drained_n4() -> Scaled:
    cluster = draining_n4()
    assert cluster.after(30).wanted == 4
    cluster.set_state("n4", NodeState.DRAINED)
    assert cluster.after(1).wanted == 3
    return cluster


def test_a_drained_node_is_removed_when_it_has_stopped() -> None:
    cluster = drained_n4()
    assert "n4" in cluster.map.nodes
    cluster.view.down.add("n4")
    assert (cluster.after(1).wanted, "n4" in cluster.map.nodes) == (3, False)


def test_a_drained_node_that_nobody_stops_is_wanted_again_and_then_used() -> None:
    cluster = drained_n4()
    assert cluster.after(13).wanted == 3
    assert (cluster.after(2).wanted, cluster.map.nodes["n4"].state) == (4, NodeState.DRAINED)
    assert (cluster.after(2).usable, cluster.map.nodes["n4"].state) == (4, NodeState.UP)
    assert not cluster.after(50).is_draining


def test_a_drain_is_cancelled_when_another_disk_is_full_and_does_not_soon_begin_again() -> None:
    cluster = draining_n4()
    cluster.view.full.add("n2")
    assert (cluster.after(1).usable, cluster.map.nodes["n4"].state) == (4, NodeState.UP)
    cluster.view.full.clear()
    assert not cluster.after(50).is_draining


def test_raising_the_least_nodes_cancels_a_drain() -> None:
    cluster = draining_n4()
    cluster.allow("4:9")
    assert (cluster.after(1).usable, cluster.map.nodes["n4"].state) == (4, NodeState.UP)


def test_an_operator_cannot_undrain_a_node_that_may_be_stopped() -> None:
    cluster, respond = drained_n4(), Mock()
    admin = Admin(cluster.view, Mock(), Mock(), Operations(), 1 << 20)
    admin.on_request("undrain", b'{"node":"n4"}', cluster.map, 0, respond)
    assert "raise the least nodes to 4" in str(respond.call_args)


def test_a_restored_number_rises_to_cover_the_members() -> None:
    cluster = Scaled(allowed="1:2")
    cluster.map = replace(cluster.map, autoscaling=Autoscaling(2, 2, "outdated"))
    assert cluster.after(0.1) == Autoscaling(3, 2, "the last of them has replicas")


def test_a_node_stays_if_the_others_would_be_close_to_the_target() -> None:
    cluster = Scaled("1234")
    cluster.report(cpu=0.33)
    assert cluster.after(120).usable == 4


def test_the_only_node_of_a_zone_stays() -> None:
    assert Scaled("1234", "aabc").after(61) == Autoscaling(4, 4, "fewer should do, but n4 is the only node in zone c")
    assert Scaled("1234", "abcd").after(61).is_draining


def test_a_node_stays_if_the_rest_of_its_zone_has_no_room() -> None:
    cluster = Scaled("1234567", "abcacab")
    cluster.view.beats["n2"].disk = cluster.view.beats["n7"].disk = 0.39
    assert cluster.after(61).reason == "fewer should do, but the data of n7 would fill other disks above 40%"
    cluster.allow("3:6")
    assert cluster.after(1).is_draining


def test_one_full_zone_raises_the_number_although_others_have_room() -> None:
    cluster = Scaled("123456", "abcaaa")
    cluster.view.beats["n2"].disk = 0.9
    assert cluster.after(6).wanted == 7


def test_frequent_short_moves_do_not_prevent_growth() -> None:
    cluster = Scaled()
    cluster.report(cpu=1)
    for _ in range(2):
        cluster.after(4)
        cluster.view.on_probation.add("n2")
        cluster.after(0.5)
        cluster.view.on_probation.clear()
    assert cluster.after(0.1).wanted == 6


def test_a_node_that_an_operator_has_drained_is_no_capacity() -> None:
    cluster = Scaled("12345")
    cluster.report(cpu=0.45)
    cluster.set_state("n4", NodeState.DRAINED)
    assert cluster.after(10).wanted == 6


def test_a_stray_node_with_a_high_number_stays_drained_and_changes_nothing() -> None:
    cluster = Scaled("1234")
    cluster.set_state("spare9", NodeState.DRAINED)
    assert cluster.after(59).wanted == 4
    assert cluster.after(2).is_draining


def test_a_lower_limit_drains_at_once_and_turning_it_off_undrains_nothing() -> None:
    cluster = Scaled("1234", allowed="3:3")
    assert cluster.after(1).is_draining
    cluster.set_state("n4", NodeState.DRAINED)
    cluster.allow("")
    map = with_autoscaling(cluster.map, cluster.view)
    assert (map.autoscaling, map.nodes["n4"].state) == (None, NodeState.DRAINED)


def test_nodes_that_never_started_are_given_up() -> None:
    cluster = Scaled(allowed="6:9")
    assert cluster.after(3).usable == 6
    cluster.allow("3:9")
    assert cluster.after(61).wanted == 3


def test_places_follow_the_numbers_and_a_gap_is_refused() -> None:
    assert [place_of(id) for id in ("n1", "n10", "db-2-node-0", "db-node-9", "alpha")] == [1, 10, 1, 10, 0]

    def with_nodes(*ids: str) -> ShardMap:
        return ShardMap(nodes={id: a_node(id) for id in ids})

    check_autoscale("3:9", with_nodes("db-0", "db-1", "db-2"))
    for ids in (("db-1", "db-2", "db-3"), ("n1", "n2", "n4"), ("n1", "n2", "alpha")):
        with pytest.raises(PreconditionFailed, match="without a gap"):
            check_autoscale("3:9", with_nodes(*ids))
