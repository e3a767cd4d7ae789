"""Which nodes a node suspects by itself: primaries that send none of their backups a keepalive, and backups that
acknowledge none."""

import json
from dataclasses import replace
from typing import TYPE_CHECKING

from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol.shard_map import Member
from bus_kv.subjects import Subjects
from nodes.replication.status import Status
from nodes.server.context import NodeConfig
from nodes.server.node import NodeMachine
from tests.support.maps import a_group, a_map

if TYPE_CHECKING:
    from bus_kv.core.machine import Publish

MEMBERS = (Member("n1", "i1"), Member("n2", "i2"))
PATIENCE_NS = 3 * Knobs().keepalive_idle_ms * MILLISECOND_NS


def node_with(*groups: str) -> NodeMachine:
    """n2, a backup of these groups, which have just had a keepalive of n1."""
    node = NodeMachine(NodeConfig("n2", "i2", (1, "r"), Subjects(), 1 << 20, b"secret"), Knobs())
    records = {id: a_group(id, token="t", members=MEMBERS) for id in groups}
    node.map = a_map(*records.values())
    node.now_ns = SECOND_NS
    for record in records.values():
        replica = node.membership.new_replica(record)
        replica.log.promise(1, "t")
        replica.log.status = Status.FOLLOWING
        replica.log.follower.primary, replica.log.follower.heard_ns = "n1", SECOND_NS
    return node


def suspected(node: NodeMachine, at_ns: int) -> list[str]:
    node.now_ns = at_ns
    said: list[Publish] = node.suspicions.listen()
    assert {json.loads(publish.body)["by"] for publish in said} <= {"n2"}
    return [publish.subject for publish in said]


def test_a_primary_that_reminds_is_not_suspected() -> None:
    assert suspected(node_with("g1"), SECOND_NS + PATIENCE_NS - 1) == []


def test_a_primary_is_suspected_once_for_all_its_groups() -> None:
    node = node_with("g1", "g2")
    assert suspected(node, SECOND_NS + PATIENCE_NS) == ["bkv.event.suspect.n1"]


def test_a_primary_that_reminds_of_one_group_is_there() -> None:
    node = node_with("g1", "g2")
    node.replicas["g2"].log.follower.heard_ns = 2 * SECOND_NS
    assert suspected(node, SECOND_NS + PATIENCE_NS) == []


def test_who_is_no_longer_the_primary_is_not_waited_for() -> None:
    node = node_with("g1")
    node.replicas["g1"].log.follower.primary = "n3"
    assert suspected(node, SECOND_NS + PATIENCE_NS) == []


def test_a_backup_that_acknowledges_nothing_is_suspected_by_its_primary() -> None:
    """Nobody else asks it. Until it has left, the death of another member may stop the group."""
    node = node_with("g1")
    log = node.replicas["g1"].log
    group = replace(log.group, primary="n2", epoch=2)
    log.open(group, 0)
    assert log.progress is not None
    log.status = Status.ACTIVE
    matched = {"node": "n1", "incarnation": "i1", "match": 1, "round": 0, "at": (1, 1)}
    log.progress.on_answer({**matched, "heard": SECOND_NS}, SECOND_NS)
    assert suspected(node, SECOND_NS + PATIENCE_NS - 1) == []
    assert suspected(node, SECOND_NS + PATIENCE_NS) == ["bkv.event.suspect.n1"]
