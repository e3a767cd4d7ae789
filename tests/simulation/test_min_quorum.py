"""Groups that are not whole: what they acknowledge, and how they come back (R13)."""

from __future__ import annotations

import pytest

from bus_kv.errors import BusKVError
from coordinator.groups import failover
from nodes.groups.requests import Requests
from tests.simulation.planted.search import expect_violation
from tests.simulation.simulator.faults import Faults
from tests.simulation.simulator.run import check_groups
from tests.simulation.simulator.traces import Story
from tests.simulation.stage import Move, entries_of, request
from tests.support.slow import slow


def members(story: Story | Move, group: str = "g1") -> list[str]:
    return sorted(member.node for member in story.cluster.map().groups[group].members)


def acknowledged(story: Story, key: str, level: str = "quorum") -> bool:
    story.put(key, "1", level)
    story.await_reply()
    return not isinstance(story.replies[-1], BusKVError)


def has(story: Story, key: str) -> bool:
    story.get(key)
    story.await_reply()
    return bool(story.replies[-1].value == b"1")


@pytest.mark.parametrize("gone", range(3))
@pytest.mark.parametrize("order", [(0, 1, 2), slow((1, 0, 2)), slow((2, 0, 1))])
def test_any_two_of_three_nodes_serve_again(order: tuple[int, ...], gone: int) -> None:
    story = Story()
    nodes, written = story.cluster.nodes, []
    for i in order:
        written += [f"k{i}"] * acknowledged(story, f"k{i}")
        nodes[i].crash()
        story.rest(15_000)
    assert len(written) == 2, "the last node must not acknowledge alone"
    for node in {*nodes} - {nodes[gone]}:
        story.cluster.start_node(node)
    story.until(lambda: story.cluster.is_serving and nodes[gone].name not in members(story))
    assert all(has(story, key) for key in written)
    assert acknowledged(story, "again")


def test_any_three_of_five_nodes_serve_again() -> None:
    """Only one of the three was still a member, and not the primary."""
    story = Story(nodes=5)
    nodes = story.cluster.nodes
    for node in (nodes[4], nodes[3]):
        node.crash()
        story.rest(5000)
    assert acknowledged(story, "apple")
    assert story.cluster.holders(story.replies[-1].version) == 3
    for node in nodes[:2]:
        node.crash()
    for node in nodes[3:]:
        story.cluster.start_node(node)
    story.until(lambda: members(story) == ["n3", "n4", "n5"] and story.cluster.is_serving)
    assert has(story, "apple")


def test_writes_at_one_go_on_without_a_majority_and_commit_when_it_returns() -> None:
    stage = Move()
    stage.lead("n1")
    followers = stage.cluster.nodes[1:]
    for node in followers:
        node.crash()
    stage.rest(20_000)
    ops = [{"op": "put", "key": key, "value": "never"} for key in "az"]
    assert "n2, n3 are missing" in stage.request("txn", ops=ops).message
    counts = [stage.request("incr", key="a", consistency="one")["value"] for _ in range(100)]
    assert counts == [b"%d" % i for i in range(1, 101)]
    for node in followers:
        stage.cluster.start_node(node)
    stage.until(lambda: stage.cluster.is_at_rest, "a whole cluster")
    assert (stage.value("a"), stage.value("z")) == (b"100", None)
    check_groups(stage.cluster)


def test_recover_keeps_every_acknowledged_write_if_a_refill_loses_its_only_disk() -> None:
    story = Story()
    primary, former, wiped = story.cluster.nodes
    wiped.cut_in = True
    assert acknowledged(story, "apple")
    former.crash()
    wiped.cut_in = False
    Faults(story.cluster).replace_disk(wiped)
    story.until(lambda: members(story) == ["n1"] and story.cluster.is_serving)
    Faults(story.cluster).replace_disk(primary)
    story.rest(5000)
    assert request(story, "recover")["unasked"] == ["n2"]
    story.cluster.start_node(former)
    story.rest(5000)
    plan = request(story, "recover")
    (done,) = request(story, "recover", plan=plan["plan"], lost=plan["lost"])["recovered"]
    assert done["node"] == "n2"
    story.until(lambda: story.cluster.is_at_rest)
    assert has(story, "apple")


def test_a_group_on_one_disk_keeps_its_log_for_the_former_members() -> None:
    """A snapshot would first erase their replicas, which are the only other copies."""
    stage = Move(min_copies=1, flush_interval_ms=1, log_keep_bytes=0, checkpoint_interval_s=0.01)
    stage.lead("n1")
    primary, *followers = stage.cluster.nodes
    first_missed = stage.request("put", key="a", value="", consistency="all")["version"][1] + 1
    for node in followers:
        node.crash()
    stage.until(lambda: members(stage) == ["n1"] and stage.cluster.is_serving, "a single member")
    for i in range(100):
        stage.request("put", key=f"a{i}", value="")
        stage.rest(50)
    assert primary.disk is not None
    assert min(row.last for row in primary.disk.entries["g1"]) <= first_missed


def test_a_handoff_ends_only_when_the_gain_is_on_a_majority() -> None:
    """Its end makes the other nodes drop their detached ranges."""
    stage = Move()
    stage.lead("n1")
    stage.order()
    stage.until(lambda: bool(stage.cluster.map().moving), "the handoff")
    stage.is_lost = entries_of("g2", "n2", "n3")
    stage.until(lambda: len(stage.cluster.detached_ranges) >= 2, "the detached ranges")
    away, wiped = stage.cluster.nodes[1:]
    away.crash()
    stage.faults.replace_disk(wiped)
    stage.until(lambda: members(stage, "g2") == ["n1"], "the refill")
    stage.rest(5000)
    assert not stage.is_in("g2")
    stage.cluster.start_node(away)
    stage.end()
    assert stage.value() == b"first"


def the_last_member_acknowledges(monkeypatch: pytest.MonkeyPatch) -> None:
    """A group shrinks to its live members, and their majority counts as QUORUM."""
    monkeypatch.setattr(failover, "_members_to_keep", lambda *_: 0)
    monkeypatch.setattr(Requests, "_check_min_quorum", lambda *_: None)


@pytest.mark.slow
def test_the_simulator_counts_the_disks(monkeypatch: pytest.MonkeyPatch) -> None:
    the_last_member_acknowledges(monkeypatch)
    expect_violation(the_last_member_acknowledges, "R13")
