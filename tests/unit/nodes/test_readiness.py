"""A node is ready only when the next one may stop, or when waiting cannot help."""

from dataclasses import replace
from typing import Any

import pytest

from bus_kv.protocol.messages.heartbeat import Heartbeat, ReplicaReport
from bus_kv.protocol.shard_map import Configuration, GroupState, Member, NodeState
from nodes.status.readiness import LAG_OPERATIONS_MAX, why_not_ready
from tests.support.maps import a_group, a_map, nodes_of

N1, N2, N3, N4 = EVERYONE = [Member(f"n{i}", f"i{i}") for i in (1, 2, 3, 4)]
EPOCH, SEQ = 5, 50_000
FOLLOWING = ReplicaReport("g1", EPOCH, "t", "following", (EPOCH, SEQ), SEQ, 0, 0, 0, 0)
WITHOUT_N3: dict[str, Any] = {"members": (N1, N2)}


def reasons_of_n3(
    down: str = "", silent: str = "", own: ReplicaReport = FOLLOWING, store: str = "", **group: Any
) -> str:
    """`down` names the nodes that the coordinator has declared down, `silent` others that miss the heartbeat poll."""
    nodes = [replace(node, state=NodeState.DOWN) if id in down else node for id, node in nodes_of(EVERYONE).items()]
    map = a_map(a_group(epoch=EPOCH, **{"members": (N1, N2, N3), **group}), nodes=nodes)
    reports = {"n1": replace(FOLLOWING, status="active"), "n3": own}
    beats = {
        m.node: Heartbeat(m.node, m.incarnation, (1, "r"), groups=[reports.get(m.node, FOLLOWING)])
        for m in EVERYONE
        if m == N3 or m.node not in down + silent
    }
    return "; ".join(why_not_ready("n3", map, beats, store))


@pytest.mark.parametrize(
    "case",
    [{}, {"members": (N1, N3), "down": "n2"}, {"members": (N1, N2, N4)}, {"members": (N1, N2, N4), "learners": (N3,)}],
    ids=["member", "member while another node is down", "spare", "target of a move"],
)
def test_ready(case: dict[str, Any]) -> None:
    assert reasons_of_n3(**case) == ""


@pytest.mark.parametrize(
    ("case", "says"),
    [
        ({"down": "n3"}, "no coordinator has registered it"),
        ({"store": "the store does not answer"}, "the store does not answer"),
        (WITHOUT_N3, "has 2 of 3 members"),
        ({**WITHOUT_N3, "learners": (N3,)}, "has 2 of 3 members"),
        ({"state": GroupState.RECOVERING}, "is recovering"),
        ({"silent": "n1"}, "has no active primary"),
        ({"own": replace(FOLLOWING, status="restarted")}, "is ahead"),
        ({"own": replace(FOLLOWING, last=(EPOCH - 1, SEQ))}, "is ahead"),
        ({"own": replace(FOLLOWING, last=(EPOCH, SEQ - LAG_OPERATIONS_MAX - 1))}, "is ahead"),
    ],
)
def test_not_ready(case: dict[str, Any], says: str) -> None:
    assert says in reasons_of_n3(**case)


def test_a_group_that_has_lost_its_majority_does_not_block_the_rollout_of_a_fix() -> None:
    last = Configuration(EPOCH - 1, "t", (N1, N2, N3), "n1")
    assert reasons_of_n3(down="n1 n2") == ""
    assert reasons_of_n3(down="n1 n2", **WITHOUT_N3) == ""
    assert reasons_of_n3(down="n1 n2", state=GroupState.RECOVERING, last_active=last) == ""


def test_members_that_only_miss_a_roll_call_are_not_lost() -> None:
    assert reasons_of_n3(silent="n1 n2", **WITHOUT_N3) == "group g1 has 2 of 3 members"
