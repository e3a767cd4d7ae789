"""The leader of the map's stream and the active coordinator leave the machines of primaries."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from bus_kv.core.machine import Publish, StoreCas, Stored, StoreStepDown, Warn
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.admin_replies import StoreServers
from bus_kv.protocol.messages.heartbeat import CoordinatorBeat, Heartbeat, decode_coordinator_beat, machine_name
from bus_kv.protocol.shard_map import GroupState, to_document
from bus_kv.subjects import Subjects
from coordinator.admin.upgrade import Coordinators
from coordinator.context import CoordinatorConfig, CoordinatorContext
from coordinator.lease import Lease
from coordinator.placement import STREAM_TRIES, Placement
from tests.support.active_coordinator import MAP, Coordinator
from tests.support.maps import a_group, a_map

SERVERS = ["M1.example.com", "m2", "m3"]


class Active:
    """Coordinator c1 on machine m1. Node n2 and coordinator c2 are on m2, and so on. The store obeys at once."""

    def __init__(self, *primaries: str, leader: str = "m2") -> None:
        config = CoordinatorConfig("c1", Subjects(), str, machines=lambda: ["m1"])
        self.context = context = CoordinatorContext(config, Knobs(), lambda _: None)
        self.view, self.leader = context.view, leader
        self.standbys: dict[str, tuple[str, ...]] = {"c2": ("m2",), "c3": ("m3",)}
        self.away: set[str] = set()
        self.failure: str | None = None
        self.moves: list[tuple[int, str]] = []
        """(second, the server or coordinator that was chosen)"""
        self._coordinators = Coordinators(context)
        self.lease = Lease(context, "own", self._coordinators.heard_ns)
        self.lease.active = True
        self._placement = Placement(context, self.lease, self._coordinators)
        self.view.beats = {f"n{i}": Heartbeat(f"n{i}", "i", (1, "r"), machines=[f"m{i}"]) for i in (1, 2, 3)}
        self.lead(*primaries)

    def lead(self, *primaries: str, state: GroupState = GroupState.ACTIVE) -> None:
        groups = {f"g{i}": a_group(f"g{i}", primary=node, state=state) for i, node in enumerate(primaries)}
        self.context.map = replace(a_map(a_group()), groups=groups)

    def run(self, seconds: int, *, is_busy: bool = False) -> list[tuple[int, str]]:
        context = self.context
        for _ in range(seconds):
            context.now_ns += SECOND_NS
            self.view.work.delays.on_tick(context.now_ns)
            current = [name for name in SERVERS if name not in (self.leader, *self.away)]
            self.view.store_servers = StoreServers(3, SERVERS, "", self.leader, current)
            for id, machines in self.standbys.items():
                self._coordinators.on_heartbeat(CoordinatorBeat(id, "", machines=machines))
            done = len(context.effects)
            self._placement.on_tick(is_busy=is_busy)
            for effect in context.effects[done:]:
                if isinstance(effect, StoreStepDown | StoreCas):
                    chosen = effect.successor if isinstance(effect, StoreStepDown) else effect.document["successor"]
                    self.moves.append((context.now_ns // SECOND_NS, chosen))
                    self.leader = chosen if chosen in SERVERS and not self.failure else self.leader
                    context.store_calls.pop(effect.correlation)(Stored(effect.correlation, failure=self.failure))
        return self.moves


@pytest.mark.parametrize(
    ("primaries", "leader", "moves"),
    [
        (["n3"], "m2", []),
        (["n2"], "m2", [(11, SERVERS[0])]),
        (["n1"], "m2", [(11, "c2")]),
        (["n1"], SERVERS[0], [(11, "m2"), (12, "c2")]),
        (["n1", "n2"], "m2", [(11, "m3"), (12, "c3")]),
        (["n1", "n2", "n3"], "m2", []),
    ],
    ids=["apart", "stream", "coordinator", "both", "one free machine", "no choice"],
)
def test_each_moves_once_and_only_to_a_machine_without_a_primary(
    primaries: list[str], leader: str, moves: list[tuple[int, str]]
) -> None:
    assert Active(*primaries, leader=leader).run(1000) == moves


def test_a_primary_with_only_one_server_depends_on_that_machine_too() -> None:
    active = Active("n3")
    active.view.beats["n3"].machines = ["m2", "m3"]
    assert active.run(60) == [(11, SERVERS[0])]


def test_a_primary_that_keeps_moving_is_not_followed() -> None:
    active = Active()
    for node in ["n1", "n2", "n3"] * 20:
        active.lead(node)
        active.run(8)
    assert active.moves == []


def test_nothing_moves_during_a_failover_or_while_a_node_is_suspected() -> None:
    active = Active("n1", leader=SERVERS[0])
    assert active.run(60, is_busy=True) == []
    active.lead("n1", state=GroupState.RECOVERING)
    assert active.run(60) == []


def test_the_stream_stays_while_one_of_its_replicas_is_away() -> None:
    active = Active("n2")
    active.away = {"m3"}
    assert active.run(60) == []


def test_nothing_moves_for_a_release_that_names_no_machines() -> None:
    old_standbys, old_primary = Active("n1"), Active("n1", "n2")
    old_standbys.standbys = {"c2": ()}
    old_primary.view.beats["n2"].machines = []
    assert old_standbys.run(60) == old_primary.run(60) == []


def test_a_standby_that_has_fallen_silent_does_not_get_the_lease() -> None:
    active = Active("n1")
    active.run(5)
    del active.standbys["c2"]
    assert active.run(60) == [(11, "c3")]


def test_the_successor_keeps_what_an_operator_has_placed_for_the_rest_of_the_wait() -> None:
    active = Active("n1")
    active.view.work.delays.block("return", ["g0"], 100)
    active.view.work.delays.block("move", ["s1"], 50)
    assert active.run(60) == [(11, "c2")]
    (released,) = [effect.document for effect in active.context.effects if isinstance(effect, StoreCas)]
    successor = Coordinator(to_document(MAP), lease=json.loads(json.dumps(released | {"successor": "c1"})))
    allowed = []
    for seconds in (0, 37, 4, 50):
        successor.pass_s(seconds)
        delays = successor.machine._view.work.delays
        allowed.append((delays.allows("move", "s1"), delays.allows("return", "g0")))
    assert allowed == [(False, False), (False, False), (True, False), (True, True)]


@pytest.mark.parametrize("choices", [None, 7, [["move"]], [["move", "s1", -1]]])
def test_a_record_with_unreadable_choices_does_not_keep_a_coordinator_from_the_lease(choices: object) -> None:
    assert Coordinator(to_document(MAP), lease={"holder": "", "choices": choices}).machine.map == MAP


def test_a_refused_move_is_reported_once_and_is_then_tried_rarely() -> None:
    active = Active("n2")
    active.failure = "NATS forbids it"
    assert len(active.run(600)) == STREAM_TRIES + 1
    assert sum(isinstance(effect, Warn) for effect in active.context.effects) == 1
    assert active.view.step_down_failure == "NATS forbids it"
    active.lead("n3")
    active.run(1)
    assert not active.view.step_down_failure


def test_the_successor_is_told_when_the_lease_is_free() -> None:
    active = Active("n1")
    active.run(60)
    (beat,) = [decode_coordinator_beat(e.body) for e in active.context.effects if isinstance(e, Publish)]
    assert (beat.successor, active.lease.active) == ("c2", False)


@pytest.mark.parametrize(("id", "taken_s"), [("c2", 100), ("c3", 103)])
def test_a_lease_that_is_handed_over_waits_for_its_successor_but_not_for_ever(id: str, taken_s: int) -> None:
    context = CoordinatorContext(CoordinatorConfig(id, Subjects(), str), Knobs(), lambda _: None)
    lease, context.now_ns = Lease(context, "own", lambda _: 0), 99 * SECOND_NS
    while not any(isinstance(effect, StoreCas) for effect in context.effects):
        context.now_ns += SECOND_NS
        lease.on_stored(Stored(0, 5, {"holder": "", "successor": "c2", "count": 4}))
    assert context.now_ns == taken_s * SECOND_NS


def test_names_are_compared_without_domain_and_case() -> None:
    assert [*map(machine_name, ["DB1.example.com", "db1", "10.0.0.7"])] == ["db1", "db1", "10.0.0.7"]
