"""`health` tells how the nodes are at this moment, not what coordinators have noticed so far."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.machine import Publish, Received, Request, Responded, Stored, StoreGet
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.codec import decode_body
from bus_kv.protocol.messages import HEARTBEAT_REQUEST, Heartbeat, ReplicaReport
from bus_kv.protocol.shard_map import (
    Member,
    Node,
    NodeState,
    ShardMap,
    ShardState,
    to_document,
)
from bus_kv.subjects import Subjects
from nodes.server.context import NodeConfig
from nodes.server.node import NodeMachine
from tests.support.maps import a_group, a_map, a_shard

if TYPE_CHECKING:
    from collections.abc import Callable

MEMBERS = tuple(Member(f"n{i}", f"i{i}") for i in (1, 2, 3))
GROUP = a_group(token="t", members=MEMBERS)
MAP = a_map(GROUP, nodes=[Node(m.node, m.incarnation, NodeState.UP) for m in MEMBERS])
REPORT = ReplicaReport("g1", 1, "t", "active", (1, 9), 9, 9, 1, 1, 1)


def beats() -> dict[str, Heartbeat]:
    """Of the other nodes, when all is well."""
    primary = Heartbeat("n1", "i1", (1, "r"), groups=[REPORT])
    return {"n1": primary, "n2": Heartbeat("n2", "i2", (1, "r"))}


def examined(of: dict[str, Heartbeat], late_ns: int = 0, map: ShardMap = MAP) -> dict[str, Any]:
    """What n3 answers. Nobody is there for the nodes that `of` lacks; with `late_ns` they do not answer until then."""
    node = NodeMachine(NodeConfig("n3", "i3", (1, "r"), Subjects(), 1 << 20, b"secret"), Knobs())
    node.step(Stored(0, 1, to_document(map)), SECOND_NS)
    node.take_ready(SECOND_NS)
    node.step(Received("verb", "health", b"", "_INBOX.x"), SECOND_NS)
    for effect in node.take_ready(SECOND_NS).effects:
        if isinstance(effect, StoreGet):
            node.step(Stored(effect.correlation, 1, to_document(map)), SECOND_NS)
        elif isinstance(effect, Request) and effect.body == HEARTBEAT_REQUEST:
            beat = of.get(effect.subject.split(".")[-2])
            if beat is not None or not late_ns:
                node.step(Responded(effect.correlation, beat.encode() if beat else None), SECOND_NS)
    if late_ns:
        node.on_deadline(SECOND_NS + late_ns)
    answers = [e for e in node.take_ready(SECOND_NS).effects if isinstance(e, Publish)]
    (answer,) = [a for a in answers if a.subject == "_INBOX.x"]
    return decode_body(answer.body)[1]


def test_all_is_well_when_all_nodes_say_so() -> None:
    health = examined(beats())
    assert (health["status"], health["reasons"], health["serving"]) == ("ok", [], True)


@pytest.mark.parametrize("late_ns", [0, SECOND_NS])
def test_a_node_that_does_not_answer_is_told_before_any_coordinator_misses_it(late_ns: int) -> None:
    health = examined({"n1": beats()["n1"]}, late_ns)
    assert (health["status"], health["reasons"]) == ("degraded", ["node n2 does not answer"])
    assert health["serving"]


def test_a_node_that_is_back_with_an_empty_disk_is_told_at_once() -> None:
    health = examined({**beats(), "n2": Heartbeat("n2", "new", (2, "r"))})
    assert health["reasons"] == ["node n2 has another disk than before"]


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda beat: replace(beat, incarnation="new"), "has come back without its data"),
        (lambda beat: replace(beat, groups=[]), "does not serve it yet"),
        (lambda beat: replace(beat, groups=[replace(REPORT, status="restarted")]), "does not serve"),
    ],
)  # fmt: skip
def test_a_shard_whose_primary_cannot_go_on_is_not_served(
    change: Callable[[Heartbeat], Heartbeat], says: str
) -> None:
    health = examined({**beats(), "n1": change(beats()["n1"])})
    assert says in health["reasons"][0]
    assert not health["serving"]


def test_a_second_loss_is_told_as_an_outage() -> None:
    """n2 is back without its data, and n1 is dead: the map still names both."""
    health = examined({"n2": Heartbeat("n2", "new", (2, "r"))})
    assert "primary n1 of group g1 does not answer" in health["reasons"]
    assert not health["serving"]


def test_a_shard_that_is_being_made_is_not_served() -> None:
    health = examined(beats(), map=replace(MAP, shards={"s1": a_shard(state=ShardState.NEW)}))
    assert (health["status"], health["serving"]) == ("degraded", False)
