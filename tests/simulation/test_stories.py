"""Scripted runs in the simulator, each with one fault at one exact moment."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

import cbor2
import pytest

from bus_kv.core.machine import Received
from bus_kv.knobs import Knobs
from bus_kv.protocol.codec import encode_json
from tests.simulation.simulator import bus
from tests.simulation.simulator import cluster as cluster_module
from tests.simulation.simulator.cluster import Cluster
from tests.simulation.simulator.shape import Shape
from tests.simulation.simulator.traces import FOLDER, STORIES, Story, text_of
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS, START_NS, World

if TYPE_CHECKING:
    from bus_kv.core.machine import Publish


def quiet_cluster(nodes: int) -> Cluster:
    """Start a cluster without random faults."""
    knobs = Knobs(heartbeat_interval_s=1.0, layout_wait_s=0.5, lease_s=1.0)
    shape = Shape(nodes, 1, 0, 0.0, 0.0, 0.0, SECOND_NS, knobs)
    cluster = Cluster(World(1), shape)
    cluster.start()
    return cluster


def reports_opened(message: Publish) -> bool:
    is_answer = message.subject.startswith("_INBOX.") and message.body[:1] != b"{"
    return is_answer and cbor2.loads(message.body).get("type") == "opened"


def test_a_primary_killed_after_opening_and_before_replying_gets_a_new_epoch() -> None:
    """The opening entry is on disk, so the epoch can be neither opened again nor resumed."""
    cluster = quiet_cluster(nodes=1)
    world, node = cluster.world, cluster.nodes[0]

    def die_instead(message: Publish) -> None:
        if reports_opened(message):
            node.crash()
            node.cut_out = True
            world.after(SECOND_NS, come_back)

    def come_back() -> None:
        node.cut_out = False
        cluster.start_node(node)

    node.tap = die_instead
    world.run_until(START_NS + 30 * SECOND_NS, done=lambda: cluster.is_serving)
    assert cluster.is_serving
    assert cluster.map().groups["g1"].epoch == 2


def test_a_group_that_never_served_goes_to_another_node_when_its_first_dies() -> None:
    cluster = quiet_cluster(nodes=2)
    world, first = cluster.world, cluster.nodes[0]

    def die_instead(message: Publish) -> None:
        if reports_opened(message):
            first.crash()
            first.cut_out = True

    first.tap = die_instead
    world.run_until(START_NS + 30 * SECOND_NS, done=lambda: cluster.is_serving)
    assert cluster.is_serving
    assert cluster.map().groups["g1"].primary == "n2"


def test_a_single_node_recovers_from_a_kill_within_seconds() -> None:
    cluster = quiet_cluster(nodes=1)
    world, node = cluster.world, cluster.nodes[0]
    world.run_until(START_NS + 10 * SECOND_NS, done=lambda: cluster.is_serving)
    node.crash()
    cluster.start_node(node)
    world.run_until(START_NS + 20 * SECOND_NS, done=lambda: cluster.is_serving)
    assert cluster.is_serving
    assert cluster.map().groups["g1"].epoch == 2


@pytest.mark.parametrize("name", STORIES)
def test_a_story_matches_its_golden_trace(name: str) -> None:
    """After an intended change of the protocol, run `python -m tests.simulation.simulator.traces`."""
    assert (FOLDER / f"{name}.txt").read_text() == text_of(name)


def test_a_forward_that_is_lost_just_before_a_new_epoch_is_sent_again() -> None:
    """The map changes before any node is suspected. The gateway must not wait for its timeout."""
    cluster = quiet_cluster(nodes=3)
    world, (primary, _, gateway) = cluster.world, cluster.nodes
    world.run_until(START_NS + 10 * SECOND_NS, done=lambda: cluster.is_serving)
    assert cluster.map().groups["g1"].primary == "n1"
    answers: list[bytes] = []

    def note(message: Publish) -> None:
        if message.subject == reply:
            answers.append(message.body)

    reply = f"_INBOX.n3.{gateway.life}.0"
    gateway.tap = note
    primary.cut_in = True
    put = Received("verb", cluster.subjects.verb("put"), b'{"key":"a","value":"1"}', reply)
    gateway.receive(gateway.life, put)
    sent_ns = world.now_ns
    world.run_until(sent_ns + 20 * MILLISECOND_NS, done=lambda: False)
    primary.cut_in = False
    transfer = encode_json({"shard": "s1", "to": "n2"})
    cluster.bus.publish(gateway, "sim.admin.transfer", transfer, reply)
    world.run_until(sent_ns + 10 * SECOND_NS, done=lambda: bool(answers))
    assert b'"version"' in answers[0]
    assert world.now_ns < sent_ns + SECOND_NS


def test_a_replica_catches_up_although_an_entry_exceeds_max_payload(monkeypatch: pytest.MonkeyPatch) -> None:
    """The entry was accepted when max_payload was larger."""

    def carry(max_payload_bytes: int) -> None:
        for module in (bus, cluster_module):
            monkeypatch.setattr(module, "MAX_PAYLOAD_BYTES", max_payload_bytes)

    carry(1 << 20)
    story = Story()
    cluster = story.cluster
    cluster.nodes[2].crash()
    story.put("apple", "v" * 500_000)
    story.await_reply()
    carry(1 << 16)
    for node in cluster.nodes:
        if node.alive:
            node.crash()
        cluster.start_node(node)
    story.until(lambda: cluster.is_at_rest)
    replica = cluster.replica("n3", "g1")
    assert replica is not None
    assert replica.store.table.data_bytes == len("apple") + 500_000


def test_a_standby_does_not_bring_back_a_removed_node_that_it_has_heard_before() -> None:
    """The node is killed before it can announce that it leaves."""
    knobs = Knobs(layout_wait_s=0.5, lease_s=1.0, auto_balance=False)
    cluster = Cluster(World(1), Shape(4, 2, 0, 0.0, 0.0, 0.0, SECOND_NS, knobs))
    cluster.start()

    def wait(seconds: int) -> None:
        cluster.world.run_until(cluster.world.now_ns + seconds * SECOND_NS)

    wait(6)
    (spare,) = [n for n in cluster.nodes if not cluster.map().groups["g1"].member(n.name)]
    spare.crash()
    for verb in ("drain", "remove_node"):
        cluster.order(cluster.nodes[0] if spare.name != "n1" else cluster.nodes[1], verb, node=spare.name)
        wait(1)
    assert spare.name not in cluster.map().nodes
    (active,) = [c for c in cluster.coordinators if cast("Any", c.machine).lease.active]
    active.crash()
    wait(5)
    assert spare.name not in cluster.map().nodes, "it is back"
