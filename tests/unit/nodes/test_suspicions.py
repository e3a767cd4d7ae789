"""A node suspects primaries that send no keepalives, and followers that acknowledge none."""

import json
from dataclasses import replace
from typing import TYPE_CHECKING

from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol.messages.replication import Ack
from bus_kv.protocol.shard_map import Member
from bus_kv.subjects import Subjects
from nodes.context import NodeConfig
from nodes.node import NodeMachine
from nodes.replication.local_log import Status
from tests.support.maps import a_group, a_map

if TYPE_CHECKING:
    from bus_kv.core.machine import Publish

MEMBERS = (Member("n1", "i1"), Member("n2", "i2"))
TIMEOUT_NS = 3 * Knobs().keepalive_idle_ms * MILLISECOND_NS


def node_with(*groups: str) -> NodeMachine:
    """Return n2 as a follower of these groups, just after a keepalive from n1."""
    node = NodeMachine(NodeConfig("n2", "i2", (1, "r"), Subjects(), 1 << 20, b"secret"), Knobs())
    records = {id: a_group(id, nonce="t", members=MEMBERS) for id in groups}
    node.map = a_map(*records.values())
    node.now_ns = SECOND_NS
    for record in records.values():
        replica = node.membership.new_replica(record)
        replica.log.promise(1, "t")
        replica.log.status = Status.FOLLOWING
        replica.log.follower.primary, replica.log.follower.arrived_ns = "n1", SECOND_NS
    return node


def suspected(node: NodeMachine, at_ns: int) -> list[str]:
    node.now_ns = at_ns
    events: list[Publish] = node.suspicions.find_silent()
    assert {json.loads(publish.body)["by"] for publish in events} <= {"n2"}
    return [publish.subject for publish in events]


def test_a_primary_that_sends_keepalives_is_not_suspected() -> None:
    assert suspected(node_with("g1"), SECOND_NS + TIMEOUT_NS - 1) == []


def test_a_primary_is_suspected_once_for_all_its_groups() -> None:
    node = node_with("g1", "g2")
    assert suspected(node, SECOND_NS + TIMEOUT_NS) == ["bkv.event.suspect.n1"]


def test_keepalives_of_one_group_are_enough() -> None:
    node = node_with("g1", "g2")
    node.replicas.use("g2").log.follower.arrived_ns = 2 * SECOND_NS
    assert suspected(node, SECOND_NS + TIMEOUT_NS) == []


def test_a_former_primary_is_not_suspected() -> None:
    node = node_with("g1")
    node.replicas.use("g1").log.follower.primary = "n3"
    assert suspected(node, SECOND_NS + TIMEOUT_NS) == []


def test_a_follower_that_acknowledges_nothing_is_suspected_by_its_primary() -> None:
    """Clients do not notice a dead follower. Until it is replaced, another failure may stop the group."""
    node = node_with("g1")
    log = node.replicas.use("g1").log
    group = replace(log.group, primary="n2", epoch=2)
    log.open(group, 0)
    assert log.progress is not None
    log.status, log.is_active = Status.ACTIVE, True
    ack = Ack("g1", *log.promised, "n1", "i1", match=1, round=0, primary_sent_ns=SECOND_NS, own_clock_ns=(1, 1))
    log.progress.on_acknowledgement(ack, SECOND_NS)
    assert suspected(node, SECOND_NS + TIMEOUT_NS - 1) == []
    assert suspected(node, SECOND_NS + TIMEOUT_NS) == ["bkv.event.suspect.n1"]
