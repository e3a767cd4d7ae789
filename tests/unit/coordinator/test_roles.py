"""The choice of roles in a group, from the map and the heartbeats."""

from dataclasses import replace
from itertools import permutations

import pytest

from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.messages.heartbeat import Heartbeat, ReplicaReport
from bus_kv.protocol.shard_map import GroupState, Member, NodeState
from coordinator.groups.failover import is_primary_enough, next_roles, nodes_to_poll
from coordinator.groups.roles import Roles
from coordinator.view import ClusterView
from tests.support.maps import a_configuration, a_group, a_map, a_shard, nodes_of

N1, N2 = Member("n1", "i1"), Member("n2", "i2")
EPOCH, NONCE = 5, "t"


def view(**last: tuple[int, int]) -> ClusterView:
    """Return a view of nodes in the current epoch with these log ends. n1 is the primary."""
    beats = {}
    for node, end in last.items():
        status = "active" if node == "n1" else "following"
        report = ReplicaReport("g1", EPOCH, NONCE, status, end, end[1], 0, 0, 0, 0)
        beats[node] = Heartbeat(node, f"i{node[1:]}", (1, "r"), groups=[report])
    return ClusterView(beats)


@pytest.mark.parametrize(
    ("last", "joins"), [((5, 900), True), ((5, 501), True), ((4, 899), False), ((1, 1), False), ((0, 0), False)]
)
def test_a_learner_becomes_a_member_once_its_log_has_joined_the_primarys(last: tuple[int, int], joins: bool) -> None:
    """Even a small gap matters, because the missing entries may no longer exist anywhere."""
    group = a_group(epoch=EPOCH, nonce=NONCE, members=(N1,), learners=(N2,))
    nodes = nodes_of((N1, N2))
    map = a_map(group, nodes=nodes.values())
    roles = next_roles(group, map, view(n1=(5, 900), n2=last))
    assert roles == (Roles((N1, N2), "n1") if joins else None)


def test_a_member_that_is_down_leaves_once_all_others_were_heard_since() -> None:
    """The members may have died together. The group would then be sealed without a way to open a new epoch."""
    n3 = Member("n3", "i3")
    group = a_group(epoch=EPOCH, nonce=NONCE, members=(N1, N2, n3))
    nodes = nodes_of(group.members)
    map = a_map(group, nodes=nodes.values())
    known = view(n1=(5, 9), n2=(5, 9), n3=(5, 9))
    heard_ns = {"n1": 120, "n2": 50, "n3": 90}
    known.down, known.down_at_ns, known.heard_ns = {"n2"}, lambda _: 100, heard_ns.__getitem__
    assert (next_roles(group, map, known), nodes_to_poll(map, known)) == (None, {"n3"})
    heard_ns["n3"] = 110
    assert next_roles(group, map, known) == Roles((N1, n3), "n1")
    assert nodes_to_poll(map, known) == set()


def test_the_old_primary_s_seal_alone_counts_only_once_all_others_were_heard() -> None:
    """n2 could make a seal quorum. And n4's heartbeat is old: it may know a map that the store lost."""
    group = a_group(epoch=EPOCH, nonce=NONCE, members=(N1, N2, Member("n3", "i3")))
    map = a_map(group, a_shard(), nodes=nodes_of((*group.members, Member("n4", "i4"))).values())
    known = view(n1=(5, 9), n2=(5, 9), n3=(5, 9), n4=(0, 0))
    heard_ns = {"n1": 120, "n2": 120, "n4": 120}
    known.down, known.down_at_ns, known.heard_ns = {"n3"}, lambda _: 100, heard_ns.__getitem__
    assert not is_primary_enough(group, map, known)
    known.down, heard_ns["n4"] = {"n2", "n3"}, 50
    assert (is_primary_enough(group, map, known), nodes_to_poll(map, known)) == (False, {"n4"})
    heard_ns["n4"] = 110
    assert is_primary_enough(group, map, known)
    known.beats["n4"].map_version = map.map_version + 1
    assert not is_primary_enough(group, map, known)


@pytest.mark.parametrize("order", [*permutations(("n1", "n2", "n3"))])
def test_a_new_coordinator_presumes_no_node_dead(order: tuple[str, ...]) -> None:
    """Heartbeats arrive in any order. A primary must not be replaced because its heartbeat is not the first."""
    n3 = Member("n3", "i3")
    group = a_group(epoch=EPOCH, nonce=NONCE, members=(N1, N2, n3))
    nodes = nodes_of(group.members)
    map = a_map(group, nodes=nodes.values())
    for count in range(len(order)):
        known = view(**dict.fromkeys(order[:count], (5, 9)))
        assert next_roles(group, map, known) is None
        assert nodes_to_poll(map, known) == {*order[count:]}
    # The request to the primary had no responders.
    known = view(n2=(5, 9), n3=(5, 9))
    known.down = {"n1"}
    assert next_roles(group, map, known) == Roles((N2, n3), "n2")


def test_all_former_members_of_an_orphaned_attempt_are_polled() -> None:
    """Otherwise, when the whole cluster starts, the group would continue with only the first two nodes."""
    n3 = Member("n3", "i3")
    members = (N1, N2, n3)
    group = a_group(
        epoch=EPOCH + 1,
        nonce="new",
        members=(N1, N2),
        state=GroupState.RECOVERING,
        last_active=a_configuration(EPOCH, NONCE, members),
    )
    nodes = nodes_of(members)
    map = a_map(group, nodes=nodes.values())
    assert nodes_to_poll(map, view(n1=(5, 9))) == {"n2", "n3"}


@pytest.mark.parametrize(
    ("is_orderly", "state", "down_s", "members", "waits"),
    [
        (True, NodeState.DOWN, 10, (N1, N2), True),
        (False, NodeState.DOWN, 10, (N1, N2), False),
        (True, NodeState.DOWN, Knobs().restart_wait_s, (N1, N2), False),
        (True, NodeState.DRAINED, 10, (N1, N2), False),
        (True, NodeState.DOWN, 10, (N1,), False),
    ],
)
def test_a_spare_node_copies_a_group_unless_a_member_is_restarting(
    is_orderly: bool, state: NodeState, down_s: float, members: tuple[Member, ...], waits: bool
) -> None:
    stopped, spare = Member("n3", "i3"), Member("n4", "i4")
    nodes = nodes_of((*members, stopped, spare))
    nodes["n3"] = replace(nodes["n3"], state=state)
    group = a_group(epoch=EPOCH, nonce=NONCE, members=members)
    known = view(n1=(5, 9), n2=(5, 9), n3=(4, 8), n4=(0, 0))
    known.beats["n3"] = replace(known.beats["n3"], leaving=is_orderly)
    known.down, known.downtime_ns = {"n3"}, lambda _: int(down_s * SECOND_NS)
    roles = next_roles(group, a_map(group, nodes=nodes.values()), known)
    assert roles == (None if waits else Roles(members, "n1", (spare,)))


@pytest.mark.parametrize(
    ("copied", "flushed", "is_taken_back"), [(0.1, 8, True), (0.0, 8, False), (0.6, 8, False), (0.1, 0, False)]
)
def test_a_member_that_returns_replaces_a_long_copy(copied: float, flushed: int, is_taken_back: bool) -> None:
    """A node whose own copy was stopped has no state. It must not take the place back, or neither copy would end."""
    former, spare = Member("n3", "i3"), Member("n4", "i4")
    group = a_group(epoch=EPOCH, nonce=NONCE, members=(N1, N2), learners=(spare,))
    known = view(n1=(5, 9), n2=(5, 9), n3=(4, 8), n4=(0, 0))
    known.beats["n3"].groups[0].flushed, known.beats["n4"].groups[0].copied = flushed, copied
    roles = next_roles(group, a_map(group, nodes=nodes_of((N1, N2, former, spare)).values()), known)
    assert roles == (Roles((N1, N2), "n1", (former,)) if is_taken_back else None)
