"""A node's replies to the steps of a failover, which may be late, repeated, or meant for another disk."""

from dataclasses import replace
from typing import Any

import pytest

from bus_kv.core.machine import AppendCompleted
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.entry import DISCARDED, LogEntry, LogRecord
from bus_kv.protocol.messages.base import Refused
from bus_kv.protocol.messages.failover import Open, Opened, Seal, Sealed
from bus_kv.protocol.messages.replication import Entries
from bus_kv.protocol.shard_map import GroupState
from bus_kv.subjects import Subjects
from coordinator.groups.roles import Roles, reconfigured
from nodes.context import NodeConfig
from nodes.groups.failover import NO_REPLICA, SUPERSEDED
from nodes.node import NodeMachine
from tests.support.coordinator import MEMBERS, group_of, map_of

SERVED = group_of(1, factor=1)
NEXT = reconfigured(SERVED, Roles(MEMBERS[:1], "n1"), 6, "t6")
ACTIVE = replace(NEXT, state=GroupState.ACTIVE, last_active=None)


def seal(**changes: Any) -> Seal:
    return Seal(replace(NEXT, **changes), "i1")


def opening(**changes: Any) -> Open:
    return Open(replace(NEXT, **changes), (0, 0), ("n1", "i1"))


@pytest.fixture
def node() -> NodeMachine:
    node = NodeMachine(NodeConfig("n1", "i1", (1, "r"), Subjects("x"), 1 << 20, b"secret"), Knobs())
    node.failover.take_role(SERVED)
    node.now_ns = SECOND_NS
    return node


def ask(node: NodeMachine, request: Seal | Open) -> list[Any]:
    replies: list[Any] = []
    if isinstance(request, Seal):
        node.failover.on_seal(request, replies.append)
    else:
        node.failover.on_open(request, replies.append)
    while append := node.take_ready(SECOND_NS).append:
        node.step(AppendCompleted(append.ticket), SECOND_NS)
    return replies


def test_repeated_steps_do_not_undo_later_ones(node: NodeMachine) -> None:
    assert ask(node, seal()) == ask(node, seal()) == [Sealed("g1", 6, "t6", (0, 0))]
    assert ask(node, opening()) == ask(node, opening()) == [Opened("g1", 6, "t6")]
    assert ask(node, seal()) == []
    log = node.replicas["g1"].log
    node.failover.on_active(replace(ACTIVE, nonce="other"))
    assert not log.is_active
    node.failover.on_active(ACTIVE)
    assert (log.is_active, log.last) == (True, (6, 1))
    log.step_down("restarted")
    assert ask(node, opening()) == [Refused(SUPERSEDED, promised=(6, "t6"))]


@pytest.mark.parametrize(
    ("step", "refusal"),
    [
        (Seal(NEXT, "another disk"), Refused(NO_REPLICA)),
        (seal(id="g2"), Refused(NO_REPLICA)),
        (seal(created=6), Refused(NO_REPLICA)),
        (seal(epoch=5), Refused(SUPERSEDED, promised=(5, "t5"))),
        (opening(epoch=5), Refused(SUPERSEDED, promised=(5, "t5"))),
        (opening(members=MEMBERS[1:2], primary="n2"), Refused(NO_REPLICA)),
        (opening(id="g2"), Refused("this node does not have the log of the group")),
        (opening(created=6, last_active=None), Refused("a deleted group with this id must be removed first")),
    ],
)
def test_a_step_for_another_replica_or_an_old_attempt_is_refused(
    node: NodeMachine, step: Any, refusal: Refused
) -> None:
    assert (ask(node, step), node.replicas["g1"].log.promised) == ([refusal], (5, "t5"))


def test_a_seal_is_refused_if_its_map_lacks_an_attempt_or_an_activation(node: NodeMachine) -> None:
    reason = "the map lacks an epoch that this replica knows"
    assert ask(node, seal(last_active=replace(SERVED, nonce="other").served)) == [Refused(reason, known_record=SERVED)]
    node.map = map_of(ACTIVE)
    assert ask(node, seal(epoch=7, attempts=((6, "t6"),))) == [Refused(reason, known_record=ACTIVE)]


def test_a_node_takes_no_step_before_it_knows_whether_it_has_amnesia(node: NodeMachine) -> None:
    node.amnesia_guard.awaits_stored_ends = True
    assert ask(node, seal()) == ask(node, opening()) == []


def test_a_node_with_amnesia_opens_only_an_epoch_that_it_cannot_have_opened_before(node: NodeMachine) -> None:
    node.amnesia_guard.groups["g1"] = (5, 9)
    assert ask(node, seal()) == [Sealed("g1", 6, "t6", (0, 0), amnesia=(5, 9))]
    assert ask(node, opening()) == []
    node.amnesia_guard.epoch = 6
    assert ask(node, opening()) == [Refused(SUPERSEDED, promised=(6, ""))]
    assert ask(node, opening(epoch=7, nonce="t7")) == [Opened("g1", 7, "t7")]


def test_a_new_group_opens_with_an_empty_log_at_the_time_of_the_coordinator(node: NodeMachine) -> None:
    node.now_ns += 1
    node.map = map_of(replace(ACTIVE, id="g2"))
    request = Open(replace(NEXT, id="g2", last_active=None), (0, 0), ("n1", "i1"), (9000, True))
    assert ask(node, request) == [Opened("g2", 6, "t6")]
    assert (node.replicas["g2"].log.is_active, node.replicas["g2"].log.time_ms) == (True, 9000)


def test_a_replica_of_a_deleted_group_with_the_same_id_makes_the_node_read_the_map(node: NodeMachine) -> None:
    fetches: list[int] = []
    node.fetch_map = lambda: fetches.append(1)
    ask(node, opening(created=6, last_active=None))
    assert fetches


def test_a_new_primary_opens_as_soon_as_it_has_fetched_the_newest_log(node: NodeMachine) -> None:
    log, fetches = node.replicas["g1"].log, list[Any]()
    log.environment.request = lambda _node, _request, on_reply: fetches.append(on_reply)
    assert ask(node, Open(NEXT, (5, 1), ("n2", "i2"))) == []
    fetches.pop()(Entries([LogEntry("g1", 5, 1, 1, (0, 0), 0, [LogRecord(DISCARDED, [])]).encode()], (5, 1)))
    assert log.last == (6, 2)
