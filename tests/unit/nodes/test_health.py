"""`health` reports the current state of the nodes, even before a coordinator notices a change."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.machine import MaintenanceFailed, Publish, Received, Responded, SendRequest, Stored, StoreGet
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.codec import decode_body
from bus_kv.protocol.messages.heartbeat import HEARTBEAT_REQUEST, Heartbeat, ReplicaReport, decode_heartbeat
from bus_kv.protocol.shard_map import Member, ShardMap, ShardState, to_document
from bus_kv.subjects import Subjects
from nodes.context import NodeConfig
from nodes.node import NodeMachine
from tests.support.maps import a_group, a_map, a_shard, nodes_of

if TYPE_CHECKING:
    from collections.abc import Callable

MEMBERS = tuple(Member(f"n{i}", f"i{i}") for i in (1, 2, 3))
GROUP = a_group(nonce="t", members=MEMBERS)
MAP = a_map(GROUP, nodes=nodes_of(MEMBERS).values())
REPORT = ReplicaReport("g1", 1, "t", "active", (1, 9), 9, 9, 1, 1, 1)


def beats() -> dict[str, Heartbeat]:
    """Return the heartbeats of the other nodes in a healthy cluster."""
    primary = Heartbeat("n1", "i1", (1, "r"), groups=[REPORT])
    return {"n1": primary, "n2": Heartbeat("n2", "i2", (1, "r"))}


def examined(of: dict[str, Heartbeat], late_ns: int = 0, map: ShardMap = MAP) -> dict[str, Any]:
    """Return n3's health report. Nodes missing from `of` are dead, or hang if `late_ns` is given."""
    node = NodeMachine(NodeConfig("n3", "i3", (1, "r"), Subjects(), 1 << 20, b"secret"), Knobs())
    node.step(Stored(0, 1, to_document(map)), SECOND_NS)
    node.take_ready(SECOND_NS)
    node.step(Received("verb", "health", b"", "_INBOX.x"), SECOND_NS)
    for effect in node.take_ready(SECOND_NS).effects:
        if isinstance(effect, StoreGet):
            node.step(Stored(effect.correlation, 1, to_document(map)), SECOND_NS)
        elif isinstance(effect, SendRequest) and effect.body == HEARTBEAT_REQUEST:
            beat = of.get(effect.subject.split(".")[-2])
            if beat is not None or not late_ns:
                node.step(Responded(effect.correlation, beat.encode() if beat else None), SECOND_NS)
    if late_ns:
        node.on_deadline(SECOND_NS + late_ns)
    replies = [e for e in node.take_ready(SECOND_NS).effects if isinstance(e, Publish)]
    (answer,) = [a for a in replies if a.subject == "_INBOX.x"]
    return decode_body(answer.body)[1]


def test_a_healthy_cluster_is_ok() -> None:
    health = examined(beats())
    assert (health["status"], health["reasons"], health["serving"]) == ("ok", [], True)


@pytest.mark.parametrize("late_ns", [0, SECOND_NS])
def test_a_silent_node_is_reported_before_a_coordinator_notices(late_ns: int) -> None:
    health = examined({"n1": beats()["n1"]}, late_ns)
    assert (health["status"], health["reasons"]) == ("degraded", ["node n2 does not answer"])
    assert health["serving"]


def test_a_node_with_an_empty_disk_is_reported_at_once() -> None:
    health = examined({**beats(), "n2": Heartbeat("n2", "new", (2, "r"))})
    assert health["reasons"] == ["node n2 has a new disk"]


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda beat: replace(beat, incarnation="new"), "has returned without its data"),
        (lambda beat: replace(beat, groups=[]), "does not serve it yet"),
        (lambda beat: replace(beat, groups=[replace(REPORT, status="restarted")]), "does not serve"),
    ],
)
def test_a_shard_without_a_working_primary_is_not_served(change: Callable[[Heartbeat], Heartbeat], says: str) -> None:
    health = examined({**beats(), "n1": change(beats()["n1"])})
    assert says in health["reasons"][0]
    assert not health["serving"]


def test_maintenance_that_keeps_failing_is_reported_until_it_works() -> None:
    node = NodeMachine(NodeConfig("n2", "i2", (1, "r"), Subjects(), 1 << 20, b"secret"), Knobs())
    node.start(0)
    node.on_deadline(SECOND_NS)
    failure = "the checkpoint fails: no space"
    for reason, reasons in ((failure, [f"node n2 cannot maintain its state: {failure}"]), ("", [])):
        node.step(MaintenanceFailed(reason), SECOND_NS)
        node.take_ready(SECOND_NS)
        reply = node.express(Received("node", "", HEARTBEAT_REQUEST, "_INBOX.x"))
        assert reply is not None
        assert examined({**beats(), "n2": decode_heartbeat(reply.body)})["reasons"] == reasons


def test_a_second_failure_is_reported_as_an_outage() -> None:
    """n2 is back without its data, and n1 is dead: the map still names both."""
    health = examined({"n2": Heartbeat("n2", "new", (2, "r"))})
    assert "primary n1 of group g1 does not answer" in health["reasons"]
    assert not health["serving"]


def test_a_shard_that_is_being_created_is_not_served() -> None:
    health = examined(beats(), map=replace(MAP, shards={"s1": a_shard(state=ShardState.NEW)}))
    assert (health["status"], health["serving"]) == ("degraded", False)


def test_a_node_that_has_announced_its_shutdown_does_not_seem_to_be_back() -> None:
    node = NodeMachine(NodeConfig("n3", "i3", (1, "r"), Subjects(), 1 << 20, b"secret"), Knobs())
    node.start(0)
    node.on_deadline(SECOND_NS)
    node.leave(SECOND_NS)
    reply = node.express(Received("node", "", HEARTBEAT_REQUEST, "_INBOX.x"))
    assert reply is not None
    assert decode_heartbeat(reply.body).leaving
