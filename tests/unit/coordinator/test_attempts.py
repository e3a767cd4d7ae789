"""How a coordinator drives one attempt of a failover, and which heartbeats and faults decide the next one."""

from dataclasses import replace
from typing import Any, cast

import pytest

from bus_kv.core.machine import Publish
from bus_kv.knobs import MILLISECOND_NS as MS
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.amnesia import Amnesia
from bus_kv.protocol.messages.base import Refused, encode
from bus_kv.protocol.messages.failover import Activate, Open, Opened, Sealed
from bus_kv.protocol.shard_map import Group, GroupState, NodeState
from bus_kv.subjects import Subjects
from coordinator.context import CoordinatorConfig, CoordinatorContext
from coordinator.groups.failover import Failovers, next_groups, next_roles, nodes_to_poll
from coordinator.groups.roles import Roles, reconfigured
from coordinator.view import ClusterView
from tests.support.coordinator import MEMBERS, beat, group_of, map_of
from tests.support.maps import a_map

SERVED = group_of()
NEXT = reconfigured(SERVED, Roles(MEMBERS[1:3], "n2"), 6, "t6")
N1, N2, N3, N4, N5 = MEMBERS


def healthy(group: Group = SERVED, nodes: int = 3, **fields: Any) -> ClusterView:
    beats = [beat(n, group, "active" if f"n{n}" == group.primary else "following") for n in range(1, nodes + 1)]
    return ClusterView(beats={each.node: each for each in beats}, **fields)


class Driven:
    """An attempt that has begun at 1 s, after this many others. The test plays the nodes."""

    def __init__(self, earlier: int = 0) -> None:
        knobs = Knobs(step_retry_ms=500, attempt_timeout_ms=5000)
        self.context: Any = CoordinatorContext(CoordinatorConfig("c1", Subjects("x"), str), knobs, lambda _: None)
        group = replace(NEXT, attempts=((6, "earlier"),) * earlier)
        self.context.map, self.context.now_ns = map_of(group, 3), SECOND_NS
        self.context.calls = cast(Any, self)
        self.view = self.context.view = healthy()
        self.asked: dict[str, Any] = {}
        self.failovers = Failovers(self.context)
        self.failovers.begin([group])

    def ask(self, node: str, request: Any, on_reply: Any) -> None:
        self.asked[node] = request, on_reply

    def answer(self, node: str, reply: Any) -> None:
        self.asked.pop(node)[1](reply)

    def seal(self, node: str, lease_rest_ms: int = 0) -> None:
        self.answer(node, Sealed("g1", 6, "t6", (5, 10), lease_rest_ms))

    def pass_ns(self, ns: int) -> bool:
        """Return whether the attempt still holds back the next one."""
        self.context.now_ns += ns
        for on_due in [*self.context.timers.pop_due(self.context.now_ns)]:
            on_due()
        self.failovers.update_view()
        return self.view.attempts.driven == {"g1": (6, "t6")}


def test_each_step_is_repeated_until_it_has_a_reply() -> None:
    driven = Driven()
    driven.view.clocks.ahead_ms = 7
    driven.seal("n3")
    driven.answer("n2", Refused("not yet"))
    for _ in range(2):
        driven.asked.clear()
        driven.pass_ns(500 * MS - 1)
        assert not driven.asked
        driven.pass_ns(1)
        assert [*driven.asked] == ["n1", "n2"]
    driven.seal("n2")
    assert driven.asked.pop("n2")[0] == Open(NEXT, (5, 10), ("n2", "i2"), (2007, False))
    driven.pass_ns(500 * MS)
    driven.answer("n2", Opened("g1", 6, "t6"))
    driven.pass_ns(500 * MS)
    driven.seal("n1")
    attempt = driven.failovers.attempts["g1"]
    assert (driven.asked, attempt.sealed_ns, attempt.opened_ns) == ({}, 2000 * MS, 2500 * MS)


@pytest.mark.parametrize("is_primary_sealed", [False, True])
def test_open_is_sent_as_soon_as_the_old_lease_has_ended(is_primary_sealed: bool) -> None:
    driven = Driven()
    driven.seal("n2", 70)
    driven.seal("n3")
    driven.pass_ns(70 * MS - 1)
    assert "n2" not in driven.asked
    if is_primary_sealed:
        driven.seal("n1")
    else:
        driven.pass_ns(1)
    assert isinstance(driven.asked["n2"][0], Open)


def test_a_primary_that_has_missed_its_activation_gets_it_again() -> None:
    driven = Driven(1)
    driven.view.attempts.log_gaps.add("g1")
    driven.seal("n2")
    driven.seal("n3")
    driven.answer("n2", Opened("g1", 6, "t6"))
    driven.pass_ns(0)
    active = next_groups(driven.context.map, driven.view, str)["g1"]
    assert active == replace(NEXT, state=GroupState.ACTIVE, last_active=None)
    for node, group in [("n2", NEXT), ("n3", active), ("n2", replace(active, epoch=7)), ("n2", active)]:
        driven.failovers.repeat_activation(node, a_map(group_of(id="g0"), group))
    assert driven.context.effects == [Publish(Subjects("x").node_inbox("n2"), encode(Activate(active)))]
    assert driven.failovers.is_busy
    driven.failovers.drop_finished(map_of(active))
    assert (driven.failovers.is_busy, driven.view.attempts.log_gaps) == (False, set())


@pytest.mark.parametrize(("earlier", "timeout_s"), [(0, 5), (2, 20), (100, 3600)])
def test_the_timeout_doubles_with_each_attempt_up_to_an_hour(earlier: int, timeout_s: int) -> None:
    driven = Driven(earlier)
    assert [driven.pass_ns(timeout_s * SECOND_NS - 1), driven.pass_ns(1)] == [True, False]


@pytest.mark.parametrize("promised", [6, 9])
@pytest.mark.parametrize(("earlier", "pause_ms"), [(7, 0), (8, 500), (10, 2000), (100, 300_000)])
def test_a_refused_attempt_is_replaced_above_the_promise_after_a_pause(
    earlier: int, pause_ms: int, promised: int
) -> None:
    driven = Driven(earlier)
    driven.answer("n2", Refused(promised=(promised, "other")))
    assert [driven.pass_ns(pause_ms * MS - 1), driven.pass_ns(1)] == [True, False]
    assert next_groups(driven.context.map, driven.view, str)["g1"].epoch == promised + 1


def test_a_group_waits_if_a_replica_knows_more_than_the_map() -> None:
    driven = Driven()
    driven.answer("n2", Refused(known_record=SERVED))
    assert next_roles(NEXT, driven.context.map, driven.view) is None


# ---- the roles of the next attempt ----


@pytest.mark.parametrize("reason", ["log time", "quorum", "later promise"])
def test_some_faults_need_only_a_new_epoch_with_the_same_roles(reason: str) -> None:
    group = group_of(learners=(N4,), factor=5 if reason == "quorum" else 3)
    view, map = healthy(group, 4), map_of(group, 4)
    primary = view.beats["n1"]
    primary.clock_ms, primary.groups[0].clock_ms = 1, 10**6 if reason == "log time" else 1
    primary.groups[0].epoch += reason == "later promise"
    view.clocks.on_heartbeat(primary, 1)
    view.clocks.is_agreed = True
    assert next_roles(group, map, view) == Roles((N1, N2, N3), "n1", (N4,))


@pytest.mark.parametrize("fault", ["full", "clock"])
@pytest.mark.parametrize("obstacle", ["", "probation", "manual", "unheard"])
def test_an_unfit_primary_steps_down_only_for_a_proven_member(fault: str, obstacle: str) -> None:
    view = healthy(nodes=3 - (obstacle == "unheard"), on_probation={"n2", "n3"} if obstacle == "probation" else set())
    view.settings = replace(view.settings, auto_failover=obstacle != "manual")
    view.full, view.clocks.off = ({"n1"}, {}) if fault == "full" else (set(), {"n1": 10**6})
    assert next_roles(SERVED, map_of(SERVED, 3), view) == (None if obstacle else Roles((N1, N2, N3), "n2"))


@pytest.mark.parametrize(("epoch", "roles"), [(5, None), (6, Roles((N1, N2, N3), "n2")), (7, None)])
def test_an_attempt_is_replaced_if_it_needs_a_member_with_amnesia_in_its_epoch(epoch: int, roles: Roles | None) -> None:
    view = healthy()
    view.attempts.driven["g1"], view.beats["n3"].groups[0].amnesia = (6, "t6"), Amnesia((5, 10), epoch)
    assert next_roles(NEXT, map_of(NEXT, 3), view) == roles


def test_a_primary_with_a_slow_disk_moves_only_to_a_member_that_is_clearly_faster() -> None:
    view = healthy(faulty={"n1"}, slow={"n1"})
    assert next_roles(SERVED, map_of(SERVED, 3), view) is None
    view.beats["n3"].faster_than = ["n1"]
    assert next_roles(SERVED, map_of(SERVED, 3), view) == Roles((N1, N2, N3), "n3")


@pytest.mark.parametrize(
    ("faults", "recalled"), [({}, N4), ({"slow": {"n4"}}, N3), ({"full": {"n4"}}, N3), ({"down": {"n2", "n4"}}, N3)]
)
def test_the_sound_former_member_with_the_newest_log_fills_the_quorum(faults: dict[str, Any], recalled: Any) -> None:
    group = group_of(2)
    view = healthy(group, **{"down": {"n2"}, **faults})
    view.beats["n4"] = beat(4, group, seq=11)
    assert next_roles(group, map_of(group, 4), view) == Roles((N1, recalled), "n1")
    assert next_groups(map_of(group, 4), view, str)["g1"].members == (N1, recalled)


@pytest.mark.parametrize(
    ("down", "roles"), [("", Roles((N3, N4, N5), "n4")), ("n4", Roles((N3, N5, N1), "n3")), ("n1 n2 n3 n4 n5", None)]
)
def test_a_group_that_never_served_keeps_its_live_nodes_and_takes_any_others(down: str, roles: Roles | None) -> None:
    group = replace(SERVED, members=(N3, N4, N5), primary="n4", state=GroupState.RECOVERING)
    map = map_of(group)
    map.nodes.update({id: replace(map.nodes[id], state=NodeState.DOWN) for id in down.split()})
    assert next_roles(group, map, healthy(group, 5, down={*down.split()})) == roles


@pytest.mark.parametrize(
    ("group", "heard", "faults", "polled"),
    [
        (SERVED, 3, {}, ""),
        (SERVED, 2, {}, "n3"),
        (SERVED, 3, {"slow": {"n2", "n3"}}, "n4 n5"),
        (SERVED, 5, {"slow": {"n2", "n3"}, "down": {"n5"}, "down_at_ns": lambda node: node == "n5"}, "n1 n2 n3 n4"),
        (NEXT, 2, {}, "n3"),
        (replace(NEXT, members=(N2, N4)), 5, {"down": {"n1"}}, "n4"),
        (group_of(2), 2, {"down": {"n3"}}, "n1 n2"),
        (group_of(2), 2, {"down": {"n2"}}, "n1 n3 n4 n5"),
        (group_of(move=("n1", "n4")), 5, {"since_ns": {"g1": 1}}, "n4"),
    ],
)
def test_each_group_adds_the_nodes_that_it_waits_for_to_the_poll(
    group: Group, heard: int, faults: Any, polled: str
) -> None:
    view, nodes = healthy(group, heard, **faults), map_of(group).nodes.values()
    assert nodes_to_poll(map_of(group), view) == {*polled.split()}
    learning = group_of(1, id="g0", factor=1, learners=(N2,))
    for groups in ((learning, group), (group, learning)):
        assert nodes_to_poll(a_map(*groups, nodes=nodes), view) == {"n1", "n2", *polled.split()}
