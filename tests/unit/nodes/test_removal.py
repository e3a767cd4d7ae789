"""A node empties its replica some time after a complete configuration without it is ACTIVE (R8)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from bus_kv.core.disk import Load, Truncation, Watermark
from bus_kv.core.machine import AppendCompleted
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.shard_map import Group, GroupState, Member
from bus_kv.subjects import Subjects
from nodes.context import NodeConfig
from nodes.kv.store import Recovered
from nodes.node import NodeMachine
from nodes.replication.local_log import Status
from tests.support.maps import a_group, a_map, a_node

A, B, C = Member("a", "i"), Member("b", "i"), Member("c", "i")
WITH = a_group(epoch=3, members=(A, B, C), primary="a")
WITHOUT = replace(WITH, epoch=4, nonce="t4", members=(A, B))
AFTER_S = 10


class Former:
    """Node c, which has followed epoch 3 of g1 up to seq 9."""

    def __init__(self) -> None:
        config = NodeConfig("c", "i", (1, "r"), Subjects("x"), 1 << 20, b"secret")
        self.node = NodeMachine(config, Knobs(remove_after_s=AFTER_S))
        self.now_ns = SECOND_NS
        replica = self.node.membership.new_replica(WITH, Recovered(Watermark(3, 9, 1, 1, 1, ((3, 1),))))
        replica.log.promise(3, "t3")
        self.node.is_running = True
        self.version = 0
        self.take_ready()

    def read_map(self, group: Group, factor: int = 2) -> None:
        self.version += 1
        nodes = [a_node(member.node) for member in (A, B, C)]
        group = replace(group, factor=factor)
        self.node._adopt(a_map(group, version=self.version, nodes=nodes))

    def pass_s(self, seconds: int) -> Any:
        """Advance the time. Return the next log transaction if it has entries."""
        self.now_ns += seconds * SECOND_NS
        self.node.on_deadline(self.now_ns)
        return self.take_ready()

    def take_ready(self) -> Any:
        ready = self.node.take_ready(self.now_ns)
        return ready.append if ready.append and ready.append.entries else None

    @property
    def has_data(self) -> bool:
        return self.node.replicas.use("g1").store.flusher.mark.last == 9


def test_removal_empties_the_log_and_then_the_state_after_a_delay() -> None:
    former = Former()
    former.read_map(WITHOUT)
    assert former.pass_s(AFTER_S - 1) is None
    assert former.has_data
    append = former.pass_s(1)
    assert append.entries == [Truncation("g1", 0, keep=False)]
    (row,) = append.replicas
    assert (row.promised_epoch, row.promised_nonce, row.base_seq) == (4, "t4", 9), "the promise stays"
    assert loads(former) == [], "not before the log is gone for certain"
    former.node.step(AppendCompleted(append.ticket), former.now_ns)
    assert [(load.group, load.table, load.mark) for load in loads(former)] == [("g1", "", None)]
    assert not former.has_data
    former.read_map(replace(WITHOUT, epoch=5, nonce="t5"))
    assert former.pass_s(2 * AFTER_S) is None, "it is empty already"


def loads(former: Former) -> list[Load]:
    effects = former.node.take_ready(former.now_ns).effects
    return [effect for effect in effects if isinstance(effect, Load)]


@pytest.mark.parametrize(
    ("group", "factor"),
    [(WITH, 2), (replace(WITHOUT, learners=(C,)), 2), (WITHOUT, 3), (replace(WITHOUT, state=GroupState.RECOVERING), 2)],
    ids=["a member", "a learner", "a member is missing", "an attempt"],
)
def test_a_replica_that_may_be_needed_stays(group: Group, factor: int) -> None:
    former = Former()
    former.read_map(group, factor)
    assert former.pass_s(2 * AFTER_S) is None
    assert former.has_data


def test_a_replica_stays_if_its_promise_is_newer_than_the_map() -> None:
    former = Former()
    former.node.replicas.use("g1").log.promise(5, "t5")
    former.read_map(WITHOUT)
    former.pass_s(2 * AFTER_S)
    assert former.has_data


def test_a_node_that_returns_in_time_keeps_its_replica() -> None:
    former = Former()
    former.read_map(WITHOUT)
    former.pass_s(AFTER_S - 1)
    former.read_map(replace(WITHOUT, epoch=5, nonce="t5", learners=(C,)))
    former.pass_s(AFTER_S)
    former.read_map(replace(WITHOUT, epoch=6, nonce="t6"))
    former.pass_s(1)
    assert former.has_data
    assert former.node.replicas.use("g1").log.status is not Status.ACTIVE


def test_stats_omit_a_replica_that_awaits_removal() -> None:
    former = Former()
    former.read_map(WITHOUT)
    assert former.has_data
    assert [node.replicas for node in former.node.stats().nodes] == [1, 1, 0]
