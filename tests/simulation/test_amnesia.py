"""Logs that have forgotten their end (R15, R16): a story for each rule, and the planted bug that makes it fail."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.machine import Received
from bus_kv.errors import BusKVError
from bus_kv.protocol.amnesia import DurableEnd
from coordinator.groups.log_ends import LogEndRecorder
from nodes.node import NodeMachine
from tests.simulation.planted import disks as planted
from tests.simulation.planted.search import expect_violation
from tests.simulation.simulator.process import Process
from tests.simulation.simulator.run import check_groups, run
from tests.simulation.simulator.traces import Story
from tests.simulation.simulator.world import SECOND_NS
from tests.simulation.stage import Move, request
from tests.support.slow import slow

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.simulation.simulator.disk import Disk


def disk_of(node: Process) -> Disk:
    assert node.disk is not None
    return node.disk


def put(story: Story, key: str) -> None:
    story.put(key, "1")
    story.await_reply()
    assert not isinstance(story.replies[-1], BusKVError)


def read(story: Story, key: str) -> Any:
    """Return the value, None, or the error."""
    story.get(key)
    story.await_reply()
    return story.replies[-1] if isinstance(story.replies[-1], BusKVError) else story.replies[-1].value


def ask(story: Story | Move, node: Process, verb: str, **fields: Any) -> dict[str, Any]:
    """Send a plain request to one node."""
    replies: list[dict[str, Any]] = []
    node.tap = lambda message: replies.append(json.loads(message.body)) if message.subject.endswith(".0.7") else None
    node.receive(
        node.life,
        Received(
            "verb", story.cluster.subjects.verb(verb), json.dumps(fields).encode(), f"_INBOX.{story.client.name}.0.7"
        ),
    )
    story.world.run_until(story.world.now_ns + 10 * SECOND_NS, done=lambda: bool(replies))
    return replies[0]


def only_one_other_has_the_write(
    is_whole_disk: bool = False, is_evicted: bool = True, restarts: bool = False, store_waits: bool = False
) -> None:
    """n3 misses a write. n1 and n2 crash, n1 forgets the write, and n2 returns last."""
    story = Story()
    cluster, (first, second, third) = story.cluster, story.cluster.nodes
    third.crash()
    if is_evicted:
        story.until(lambda: len(cluster.map().groups["g1"].members) == 2 and cluster.is_serving)
    image = disk_of(first).image()
    put(story, "apple")
    story.rest(1200 if is_whole_disk else 0)  # a heartbeat
    first.crash()
    second.crash()
    assert cluster.forget(first, image, is_whole_disk)
    if store_waits:  # only this node's reads are late
        first._ask_store = lambda effect: story.world.after(8 * SECOND_NS, lambda: Process._ask_store(first, effect))  # type: ignore[method-assign,assignment]
    cluster.start_node(first)
    if restarts:
        story.rest(100)
        first.crash()
        cluster.start_node(first)
    cluster.start_node(third)
    story.rest(25_000)
    assert isinstance(read(story, "apple"), BusKVError), "the group does not wait for n2"
    health = ask(story, third, "health")
    assert not health["serving"]
    assert any(reason.startswith("node n1 may have forgotten writes of g1") for reason in health["reasons"])
    plan = request(story, "recover")
    assert (plan["lost"], plan["amnesic"]) == (["n1", "n2"], ["n1"])
    vars(first).pop("_ask_store", None)
    cluster.start_node(second)
    story.until(lambda: cluster.is_at_rest)
    assert read(story, "apple") == b"1"
    assert ask(story, third, "health")["status"] == "ok"
    check_groups(cluster)


@pytest.mark.parametrize(("is_whole_disk", "is_evicted"), [(False, True), slow(True, False)])
def test_a_group_waits_for_the_member_that_has_the_forgotten_write(is_whole_disk: bool, is_evicted: bool) -> None:
    only_one_other_has_the_write(is_whole_disk, is_evicted)


@pytest.mark.slow
def test_amnesia_outlasts_a_restart() -> None:
    only_one_other_has_the_write(restarts=True)


def a_node_that_cannot_read_the_store_has_no_vote() -> None:
    only_one_other_has_the_write(is_whole_disk=True, store_waits=True)


def an_older_image_is_noticed() -> None:
    only_one_other_has_the_write(is_whole_disk=True)


def a_majority_with_amnesia_is_none() -> None:
    only_one_other_has_the_write(is_evicted=False)


def a_forgotten_promise_confirms_no_read() -> None:
    """n1 is replaced without knowing it. n3 forgets the failover, and hears n1 again."""
    stage = Move()
    stage.lead("n1")
    cluster, (old, other, amnesic) = stage.cluster, stage.cluster.nodes
    image = disk_of(amnesic).image()
    old.cut_in = old.cut_out = True
    assert stage.request("put", key="p", value="second")["version"] > stage.first
    for process in (other, amnesic, *cluster.coordinators):
        process.crash()
    assert cluster.forget(amnesic, image, is_whole_disk=False)
    stage.is_lost = lambda to, fields: to == "n1" and fields.get("type") != "notices"
    old._ask_store = lambda _: None  # type: ignore[method-assign,assignment]
    old.cut_in = old.cut_out = False
    cluster.start_node(amnesic)
    stage.rest(3000)
    assert "code" in ask(stage, old, "get", key="p")
    assert "code" in ask(stage, old, "put", key="p", value="third")


def all_members_forget(keeper: int | None, nodes: int = 3) -> Story:
    """All nodes crash. All but `keeper` forget the last write."""
    story = Story(nodes)
    cluster = story.cluster
    images = [disk_of(node).image() for node in cluster.nodes]
    put(story, "apple")
    story.rest()
    for i, node in enumerate(cluster.nodes):
        node.crash()
        if i != keeper:
            assert cluster.forget(node, images[i], is_whole_disk=False)
    for node in cluster.nodes:
        cluster.start_node(node)
    story.rest(15_000)
    return story


def test_all_members_together_go_on_if_one_has_what_the_others_forgot() -> None:
    story = all_members_forget(keeper=2)
    assert story.cluster.is_at_rest
    assert read(story, "apple") == b"1"


def only_an_operator_gives_up_what_all_have_forgotten(nodes: int = 3) -> None:
    story = all_members_forget(keeper=None, nodes=nodes)
    assert isinstance(read(story, "apple"), BusKVError)
    plan = request(story, "recover")
    assert plan["amnesic"] == plan["lost"] == [node.name for node in story.cluster.nodes]
    assert plan["groups"][0]["missing"] == 1
    assert request(story, "recover", plan=plan["plan"], lost=plan["lost"])["recovered"]
    story.until(lambda: story.cluster.is_at_rest)
    assert read(story, "apple") is None
    put(story, "pear")


def test_a_single_member_waits_for_the_operator_too() -> None:
    only_an_operator_gives_up_what_all_have_forgotten(nodes=1)


@pytest.mark.parametrize("victim", [0, 2], ids=["primary", "follower"])
def test_with_the_others_up_the_amnesia_ends_by_itself(victim: int) -> None:
    story = Story()
    cluster, node = story.cluster, story.cluster.nodes[victim]
    image = disk_of(node).image()
    put(story, "apple")
    story.rest()
    node.crash()
    assert cluster.forget(node, image, is_whole_disk=False)
    cluster.start_node(node)
    assert isinstance(node.machine, NodeMachine)
    assert node.machine.amnesia_guard.groups
    story.until(lambda: cluster.is_at_rest and not disk_of(node).amnesia, seconds=3)
    assert read(story, "apple") == b"1"
    check_groups(cluster)


def a_kill_before_the_fsync_of_a_promise_raises_no_alarm() -> None:
    story = Story()
    cluster, node = story.cluster, story.cluster.nodes[2]
    disk = disk_of(node)
    disk.full_until_ns = story.world.now_ns + 60 * SECOND_NS
    cluster.order(story.client, "transfer", shard="s1", to="n2")
    story.rest(2000)
    node.crash()
    disk.full_until_ns = 0
    cluster.start_node(node)
    story.until(lambda: cluster.is_at_rest)


def a_group_without_a_recorded_end_is_forgotten_too() -> None:
    """The image is older than group g3, and the store has only the end of another group."""
    stage = Move()
    cluster = stage.cluster
    images = {node.name: disk_of(node).image() for node in cluster.nodes}
    stage.request("put", key="a", value="1")
    stage.rest(2500)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LogEndRecorder, "on_heartbeat", lambda *_: None)
        stage.order("g3")
        stage.end("g3")
        first = cluster.peers[cluster.map().groups["g3"].primary]
        second, third = [node for node in cluster.nodes if node is not first]
        third.crash()
        stage.request("put", key="p", value="second")
        first.crash()
        second.crash()
        assert cluster.forget(first, images[first.name], is_whole_disk=True)
    cluster.start_node(first)
    cluster.start_node(third)
    stage.rest(15_000)
    cluster.start_node(second)
    stage.end("g3")
    assert stage.value() == b"second"


STORIES: list[tuple[Callable[[], None], Callable[[pytest.MonkeyPatch], None]]] = [
    (a_majority_with_amnesia_is_none, planted.an_amnesic_seal_is_a_vote),
    (a_majority_with_amnesia_is_none, planted.an_amnesic_primary_is_sealed_alone),
    (an_older_image_is_noticed, planted.the_stored_ends_are_ignored),
    (a_node_that_cannot_read_the_store_has_no_vote, planted.seals_precede_the_check),
    (a_group_without_a_recorded_end_is_forgotten_too, planted.only_known_groups_are_forgotten),
    (a_forgotten_promise_confirms_no_read, planted.an_amnesic_replica_acknowledges),
    (a_forgotten_promise_confirms_no_read, planted.any_epoch_ends_the_amnesia),
    (only_an_operator_gives_up_what_all_have_forgotten, planted.all_seals_are_enough),
    (a_kill_before_the_fsync_of_a_promise_raises_no_alarm, planted.promises_are_reported_before_their_fsync),
]


@pytest.mark.slow
@pytest.mark.parametrize("story", dict.fromkeys(story for story, _ in STORIES))
def test_a_story(story: Callable[[], None]) -> None:
    story()


@pytest.mark.slow
@pytest.mark.parametrize(("story", "plant"), STORIES)
def test_a_story_shows_its_bug(
    story: Callable[[], None], plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        story()


@pytest.mark.parametrize("seeds", [slow(range(1, 6)), slow(range(6, 11))], ids=str)
def test_seeds_with_amnesia_keep_every_guarantee(seeds: range) -> None:
    assert sum(run(seed, has_amnesia=True).amnesias for seed in seeds) > 0


@pytest.mark.slow
def test_the_checkers_notice_a_forgotten_write(monkeypatch: pytest.MonkeyPatch) -> None:
    planted.an_amnesic_seal_is_a_vote(monkeypatch)
    expect_violation(planted.an_amnesic_seal_is_a_vote, "R2|R3|durability", has_amnesia=True)


def test_a_heartbeat_with_an_impossible_end_raises_no_alarm() -> None:
    story = Story(nodes=1)
    cluster, node = story.cluster, story.cluster.nodes[0]
    assert isinstance(node.machine, NodeMachine)
    beat = node.machine.heartbeat()
    beat.groups[0].durable = DurableEnd(10**9, (10**9, 10**9))
    node.crash()
    cluster.bus.publish(story.client, cluster.subjects.heartbeat("n1"), beat.encode())
    story.rest(1000)
    cluster.start_node(node)
    story.until(lambda: cluster.is_at_rest)
