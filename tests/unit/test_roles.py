"""Who gets which part in a group, from the map and what nodes say about themselves."""

from itertools import permutations

import pytest

from bus_kv.protocol.messages import Heartbeat, ReplicaReport
from bus_kv.protocol.shard_map import (
    Configuration,
    GroupState,
    Member,
    Node,
    NodeState,
)
from coordinator.machine.cluster_view import ClusterView
from coordinator.machine.roles import Roles, next_roles, nodes_to_ask
from tests.support.maps import a_group, a_map

N1, N2 = Member("n1", "i1"), Member("n2", "i2")
EPOCH, TOKEN = 5, "t"


def heard(**last: tuple[int, int]) -> ClusterView:
    """Nodes that follow the epoch, each with a log that ends there; n1 is the primary."""
    beats = {}
    for node, end in last.items():
        status = "active" if node == "n1" else "following"
        report = ReplicaReport("g1", EPOCH, TOKEN, status, end, end[1], 0, 0, 0, 0)
        beats[node] = Heartbeat(node, f"i{node[1:]}", (1, "r"), groups=[report])
    return ClusterView(beats)


@pytest.mark.parametrize(
    ("last", "joins"),
    [((5, 900), True), ((5, 501), True), ((4, 899), False), ((1, 1), False), ((0, 0), False)],
)
def test_a_learner_becomes_a_member_once_its_log_has_joined_the_primarys(
    last: tuple[int, int], joins: bool
) -> None:
    """However little it lacks: what it lacks may be nowhere any more."""
    group = a_group(epoch=EPOCH, token=TOKEN, members=(N1,), learners=(N2,))
    nodes = {m.node: Node(m.node, m.incarnation, NodeState.UP) for m in (N1, N2)}
    map = a_map(group, nodes=nodes.values())
    roles = next_roles(group, map, heard(n1=(5, 900), n2=last))
    assert roles == (Roles((N1, N2), "n1") if joins else None)


def test_a_member_that_is_down_leaves_once_all_others_were_heard_since() -> None:
    """They may have died together: then nobody could open another epoch, and this one would be sealed for nothing."""
    n3 = Member("n3", "i3")
    group = a_group(epoch=EPOCH, token=TOKEN, members=(N1, N2, n3))
    nodes = {m.node: Node(m.node, m.incarnation, NodeState.UP) for m in group.members}
    map = a_map(group, nodes=nodes.values())
    known = heard(n1=(5, 9), n2=(5, 9), n3=(5, 9))
    heard_ns = {"n1": 120, "n2": 50, "n3": 90}
    known.down, known.fell_ns, known.heard_ns = {"n2"}, lambda _: 100, heard_ns.__getitem__
    assert (next_roles(group, map, known), nodes_to_ask(map, known)) == (None, {"n3"})
    heard_ns["n3"] = 110
    assert next_roles(group, map, known) == Roles((N1, n3), "n1")
    assert nodes_to_ask(map, known) == set()


@pytest.mark.parametrize("order", [*permutations(("n1", "n2", "n3"))])
def test_a_coordinator_that_has_just_started_takes_nobody_for_dead(order: tuple[str, ...]) -> None:
    """Heartbeats come in any order; a primary whose own is not the first was replaced for nothing."""
    n3 = Member("n3", "i3")
    group = a_group(epoch=EPOCH, token=TOKEN, members=(N1, N2, n3))
    nodes = {m.node: Node(m.node, m.incarnation, NodeState.UP) for m in group.members}
    map = a_map(group, nodes=nodes.values())
    for count in range(len(order)):
        known = heard(**dict.fromkeys(order[:count], (5, 9)))
        assert next_roles(group, map, known) is None
        assert nodes_to_ask(map, known) == {*order[count:]}
    # Nobody listens where the primary was asked.
    known = heard(n2=(5, 9), n3=(5, 9))
    known.down = {"n1"}
    assert next_roles(group, map, known) == Roles((N2, n3), "n2")


def test_of_an_attempt_that_nobody_drives_all_former_members_are_asked() -> None:
    """A coordinator that starts with the whole cluster would else go on with the first two it hears."""
    n3 = Member("n3", "i3")
    members = (N1, N2, n3)
    group = a_group(
        epoch=EPOCH + 1,
        token="new",
        members=(N1, N2),
        state=GroupState.RECOVERING,
        last_active=Configuration(EPOCH, TOKEN, members),
    )
    nodes = {m.node: Node(m.node, m.incarnation, NodeState.UP) for m in members}
    map = a_map(group, nodes=nodes.values())
    assert nodes_to_ask(map, heard(n1=(5, 9))) == {"n2", "n3"}
