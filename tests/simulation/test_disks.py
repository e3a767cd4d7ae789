"""Disks that hang or are slow, and a second failure while a group lacks a member. The times are simulated."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from bus_kv.core.machine import DamageFound
from bus_kv.errors import BusKVError
from bus_kv.protocol.integrity import Damage
from nodes.node import NodeMachine
from nodes.replication import follower
from tests.simulation.planted import disks as planted
from tests.simulation.simulator.run import check_groups
from tests.simulation.simulator.traces import Story
from tests.simulation.simulator.world import SECOND_NS
from tests.simulation.stage import Move

if TYPE_CHECKING:
    from tests.simulation.simulator.process import Process

HANGS_S = 3600


def slow_down(story: Story | Move, node: Process, fsync_s: float) -> None:
    assert node.disk is not None
    node.disk.slow_until_ns, node.disk.fsync_ns = story.world.now_ns + HANGS_S * SECOND_NS, int(fsync_s * SECOND_NS)


def put_s(story: Story, value: str = "1") -> float:
    """Return the seconds that a put takes."""
    began_ns = story.world.now_ns
    story.put("apple", value)
    story.await_reply()
    assert not isinstance(story.replies[-1], BusKVError)
    return (story.world.now_ns - began_ns) / SECOND_NS


def faults(story: Story) -> list[str]:
    return [
        n.name for n in story.cluster.nodes if isinstance(n.machine, NodeMachine) and n.machine.disk_watch.disk_fault
    ]


def members(story: Story | Move) -> list[str]:
    return sorted(member.node for member in story.cluster.map().groups["g1"].members)


@pytest.mark.parametrize("fsync_s", [HANGS_S, 2])
def test_a_primary_leaves_a_slow_disk_and_does_not_return(fsync_s: float) -> None:
    story = Story()
    cluster = story.cluster
    slow_down(story, cluster.nodes[0], fsync_s)
    assert put_s(story) < 1.5
    epochs = cluster.epochs()
    story.rest(30_000)
    assert (faults(story), members(story)) == (["n1"], ["n1", "n2", "n3"])
    assert put_s(story) < 0.1
    slow_down(story, cluster.nodes[0], 0)
    story.until(lambda: cluster.is_at_rest and not faults(story))
    assert cluster.epochs() == epochs
    check_groups(cluster)


def test_an_idle_node_notices_its_disk() -> None:
    story = Story()
    epochs = story.cluster.epochs()
    slow_down(story, story.cluster.nodes[2], HANGS_S)
    story.rest(2500)
    assert (faults(story), story.cluster.epochs()) == (["n3"], epochs)


def test_a_pause_of_the_process_is_no_fault_of_its_disk() -> None:
    story = Story()
    node = story.cluster.nodes[2]
    slow_down(story, node, 2.1)
    story.put("apple", "1")
    story.rest(50)
    node.pause(2 * SECOND_NS)
    story.rest(2100)
    slow_down(story, node, 0)
    story.rest(2000)
    assert faults(story) == []


def all_disks_slow_down(delay_ms: int) -> None:
    """The disks of the followers follow a little after the primary's, so they have reported nothing when it does."""
    story = Story()
    epochs, (primary, *followers) = story.cluster.epochs(), story.cluster.nodes
    slow_down(story, primary, 2)
    story.put("apple", "1")
    story.rest(delay_ms)
    for node in followers:
        slow_down(story, node, 2)
    story.rest(15_000)
    assert (faults(story), story.cluster.epochs()) == (["n1", "n2", "n3"], epochs)


@pytest.mark.parametrize("delay_ms", [0, 900])
def test_primaries_stay_if_all_disks_are_slow(delay_ms: int) -> None:
    all_disks_slow_down(delay_ms)


def test_primaries_would_move_without_the_comparison(monkeypatch: pytest.MonkeyPatch) -> None:
    planted.any_other_disk_is_faster(monkeypatch)
    with pytest.raises(AssertionError):
        all_disks_slow_down(900)


def test_primaries_do_not_go_round_disks_that_stall_in_turn() -> None:
    story = Story()
    cluster = story.cluster

    def stall_primary(for_ms: int) -> None:
        node = cluster.peers[cluster.map().groups["g1"].primary]
        slow_down(story, node, HANGS_S)
        story.rest(for_ms)
        slow_down(story, node, 0)
        story.until(lambda: not faults(story))

    for _ in range(2):  # each disk that has never stalled gets its turn
        stall_primary(2500)
    epochs = cluster.epochs()
    stall_primary(2500)
    assert cluster.epochs() == epochs
    stall_primary(12_000)
    assert cluster.epochs() != epochs


def test_a_primary_leaves_a_disk_that_stays_slow_although_the_others_were_slow_before() -> None:
    story = Story()
    for _ in range(3):
        story.until(lambda: not faults(story))
        before = story.cluster.map().groups["g1"].primary
        slow_down(story, story.cluster.peers[before], 2)
        story.until(lambda: story.cluster.map().groups["g1"].primary != before, seconds=25)  # noqa: B023
        slow_down(story, story.cluster.peers[before], 0)


def test_a_primary_stays_if_the_others_could_not_commit() -> None:
    """The new epoch could not open, and the group would not even serve reads."""
    story = Story()
    epochs = story.cluster.epochs()
    for node in story.cluster.nodes[1], story.cluster.nodes[0]:
        slow_down(story, node, HANGS_S)
        story.rest(5000)
    assert story.cluster.epochs() == epochs


def test_a_hung_follower_keeps_a_bounded_tail_and_catches_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower, "TAIL_BYTES_MAX", 5000)
    story = Story()
    slow_down(story, story.cluster.nodes[2], HANGS_S)
    for _ in range(50):
        put_s(story, "v" * 1000)
    replica = story.cluster.replica("n3", "g1")
    assert replica is not None
    assert replica.log.tail.bytes < 7000
    slow_down(story, story.cluster.nodes[2], 0)
    story.until(lambda: story.cluster.is_at_rest)
    check_groups(story.cluster)


# ---- a second failure ----


def second_failure(victim: int, does_hang: bool = False, outages: int = 1) -> float:
    """n3 has left the group. Another node fails when n3 starts. Return the seconds until a put succeeds."""
    story = Story()
    cluster, former = story.cluster, story.cluster.nodes[2]
    for left in reversed(range(outages)):
        former.crash()
        story.until(lambda: members(story) == ["n1", "n2"] and cluster.is_serving)
        put_s(story)
        cluster.start_node(former)
        story.rest(1500 if left else 0)
    if does_hang:
        slow_down(story, cluster.nodes[victim], HANGS_S)
    else:
        cluster.nodes[victim].crash()
    return put_s(story)


@pytest.mark.parametrize("outages", [1, 3], ids=["first outage", "quarantined"])
@pytest.mark.parametrize("does_hang", [False, True], ids=["crash", "hung disk"])
@pytest.mark.parametrize("victim", [0, 1], ids=["primary", "follower"])
def test_a_former_member_completes_the_majority_at_once(victim: int, does_hang: bool, outages: int) -> None:
    assert second_failure(victim, does_hang, outages) < 3


def test_the_group_would_wait_without_it(monkeypatch: pytest.MonkeyPatch) -> None:
    planted.former_members_are_not_recalled(monkeypatch)
    with pytest.raises(AssertionError):
        assert second_failure(0) < 3


def without_n3(story: Story | Move) -> None:
    story.cluster.nodes[2].crash()
    story.rest(8000)
    assert members(story) == ["n1", "n2"]


@pytest.mark.parametrize("fault", ["slow", "unreadable"])
def test_a_faulty_disk_is_better_than_no_majority(fault: str) -> None:
    story = Story()
    cluster, former = story.cluster, story.cluster.nodes[2]
    without_n3(story)
    cluster.nodes[0].crash()
    cluster.start_node(former)
    assert former.disk is not None
    if fault == "slow":
        slow_down(story, former, 1.2)
    else:
        former.disk.is_harmed = True
        former.receive(former.life, DamageFound(Damage("unreadable", "I/O error")))
    assert put_s(story) < 8
    assert members(story) == ["n2", "n3"]
    assert faults(story) == ["n3"] or former.disk.damage


def test_a_group_of_one_grows_by_a_slow_disk() -> None:
    story = Story(nodes=2)
    cluster, other = story.cluster, story.cluster.nodes[1]
    cluster.order(story.client, "config", min_copies=1)
    other.crash()
    story.rest(8000)
    cluster.start_node(other)
    slow_down(story, other, 1.5)
    story.until(lambda: members(story) == ["n1", "n2"] and cluster.is_serving)
    assert cluster.epochs()["g1"] < 8


def test_a_former_member_that_needs_a_snapshot_gets_one_beside_a_slow_member() -> None:
    stage = Move(flush_interval_ms=1, log_keep_bytes=0, log_bytes_max=0)
    stage.lead("n1")
    cluster = stage.cluster
    without_n3(stage)
    for i in range(50):
        stage.request("put", key=f"a{i}", value="")
        stage.rest(50)
    slow_down(stage, cluster.nodes[1], 1.5)
    stage.rest(2500)
    epoch = cluster.map().last_epoch
    cluster.start_node(cluster.nodes[2])
    stage.until(lambda: stage.is_member(cluster.nodes[2]), "the copy")
    assert cluster.map().last_epoch < epoch + 12


def test_a_primary_stays_on_a_hung_disk_if_another_is_full() -> None:
    story = Story()
    primary, full, _ = story.cluster.nodes
    assert full.disk is not None
    full.disk.full_until_ns = story.world.now_ns + HANGS_S * SECOND_NS
    story.rest(2000)
    epochs = story.cluster.epochs()
    slow_down(story, primary, HANGS_S)
    story.rest(10_000)
    assert story.cluster.epochs() == epochs
