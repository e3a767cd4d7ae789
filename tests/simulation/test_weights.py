"""Plain requests go to the primaries, and the crash or freeze of a primary costs few of them."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import replace
from itertools import cycle, pairwise
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.machine import Received
from bus_kv.knobs import Knobs
from bus_kv.protocol.codec import encode_json
from nodes.gateway.weights import RELAY_WEIGHT
from nodes.node import NodeMachine
from tests.simulation.simulator.cluster import Cluster
from tests.simulation.simulator.shape import Layout, Shape
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS, World

if TYPE_CHECKING:
    from tests.simulation.simulator.process import Process

HOUR_NS = 3600 * SECOND_NS


class Plain:
    """A cluster with the default timeouts, and a caller that does not wait for replies and never retries."""

    def __init__(self, nodes: int = 3, groups: int = 1, factor: int = 3) -> None:
        knobs = Knobs(replication_factor=factor, auto_balance=False, flush_interval_ms=60_000)
        layout = Layout("default", [b"m", b"t"][: groups - 1], [f"g{i + 1}" for i in range(groups)])
        self.world = World(1)
        self.cluster = Cluster(self.world, Shape(nodes, 1, 0, 0.0, 0.0, 0.0, SECOND_NS, knobs, layouts=[layout]))
        self.cluster.start()
        self.sent_ns: list[int] = []
        self.acknowledged_ns: dict[int, int] = {}
        """Number of a request -> time of its successful reply."""
        self.suspicions: list[dict[str, str]] = []
        self._caller = self.cluster.start_client("caller", lambda *_: None)
        self._caller.receive = self._receive  # type: ignore[method-assign]
        self.cluster.bus.subscribe(self._caller, "suspect", self.cluster.subjects.suspect_event("*"))
        self.world.poll_until(self.world.now_ns + 60 * SECOND_NS, lambda: self.cluster.is_at_rest)
        self.rest(1000)

    def _receive(self, life: int, event: Any) -> None:
        if isinstance(event, Received):
            self.suspicions += [json.loads(event.body)] if event.channel == "suspect" else []
        elif event.body and b'"code"' not in event.body:
            self.acknowledged_ns[event.correlation] = self.world.now_ns

    def rest(self, ms: float) -> None:
        self.world.run_until(self.world.now_ns + int(ms * MILLISECOND_NS))

    def send(
        self, ms: int, verb: str = "put", every_ms: float = 10, keys: str = "a", **fields: Any
    ) -> dict[str, float]:
        """Send requests for a while, for each letter of `keys` in turn. Return the share of them that each node got."""
        bus, got = self.cluster.bus, Counter[str]()
        fields = {**({"value": "v"} if verb == "put" else {}), **fields}
        bodies = cycle([encode_json({**({} if verb == "scan" else {"key": key}), **fields}) for key in keys])
        deliver = bus._deliver

        def note(sender: str, process: Process, life: int, event: Any) -> None:
            got[process.name] += sender == "caller"
            deliver(sender, process, life, event)

        bus._deliver = note  # type: ignore[method-assign]
        for _ in range(int(ms / every_ms)):
            reply = f"_INBOX.caller.{self._caller.life}.{len(self.sent_ns)}"
            self.sent_ns.append(self.world.now_ns)
            bus.publish(self._caller, self.cluster.subjects.verb(verb), next(bodies), reply)
            self.rest(every_ms)
        bus._deliver = deliver  # type: ignore[method-assign]
        return {node.name: got[node.name] / got.total() for node in self.cluster.nodes}

    def send_through_outage(self) -> tuple[float, float]:
        """Put for four seconds. Return the longest gap in seconds, and the share of later puts that succeeded."""
        began_ns = self.world.now_ns
        self.send(4000)
        times = [began_ns, *[ns for ns in sorted(self.acknowledged_ns.values()) if ns > began_ns], self.world.now_ns]
        gap_ns, end_ns = max((end - start, end) for start, end in pairwise(times))
        later = [i in self.acknowledged_ns for i, ns in enumerate(self.sent_ns) if ns >= end_ns]
        return gap_ns / SECOND_NS, sum(later) / max(len(later), 1)

    @property
    def primary(self) -> Process:
        return self.cluster.peers[self.cluster.map().groups["g1"].primary]

    @property
    def weights(self) -> dict[str, int]:
        """The further subscriptions of each node that has any."""
        weights = {node.name: self.cluster.bus.copies(node, "weight") for node in self.cluster.nodes}
        return {name: weight for name, weight in weights.items() if weight}

    def lead(self, group: str, node: str) -> None:
        self.cluster.order(self.cluster.coordinators[0], "transfer", shard=group, to=node)
        self.rest(100)
        assert self.cluster.map().groups[group].primary == node


def machine_of(process: Process) -> NodeMachine:
    assert isinstance(process.machine, NodeMachine)
    return process.machine


def test_the_weight_follows_the_traffic_and_nobody_is_suspected_when_it_ends() -> None:
    plain = Plain()
    primary = plain.primary.name
    assert plain.weights == {}
    plain.send(300)
    assert plain.send(2000)[primary] > 0.9
    assert plain.weights == {primary: 32}
    assert max(plain.send(1000, "scan").values()) < 0.5
    plain.rest(12_000)
    assert plain.weights == {}
    assert plain.suspicions == []


@pytest.mark.parametrize(("round_trip_ms", "is_relayed"), [(0, True), (80, False)])
def test_followers_relay_but_not_between_regions(round_trip_ms: int, is_relayed: bool) -> None:
    plain = Plain()
    plain.cluster.order(plain.cluster.coordinators[0], "config", round_trip_ms=round_trip_ms)
    followers = [machine_of(node) for node in plain.cluster.nodes if node is not plain.primary]
    plain.send(200, every_ms=1)
    before = sum([follower.requests.endpoints["put"].requests for follower in followers])
    plain.send(150, every_ms=1)
    assert (sum([follower.requests.endpoints["put"].requests for follower in followers]) == before) == is_relayed


@pytest.mark.parametrize("subject", ["get", "get.default.read"])
def test_a_subject_goes_to_the_primary_that_has_its_keys(subject: str) -> None:
    plain = Plain(groups=3)
    for i in (1, 2, 3):
        plain.lead(f"g{i}", f"n{i}")
    for key, primary in (("a", "n1"), ("p", "n2")):
        plain.send(1200, subject, every_ms=3, key=key)
        assert plain.weights == {primary: 32}
    assert max(plain.send(300, "put.default", every_ms=3, key="p", value="v").values()) < 0.9, "another subject"


def test_a_primary_gives_its_weight_up_when_it_steps_down_loses_its_connection_or_stops() -> None:
    plain = Plain()
    plain.send(500)
    successor = next(node for node in plain.cluster.nodes if node is not plain.primary)
    plain.lead("g1", successor.name)
    plain.send(300)
    assert plain.weights == {successor.name: 32}

    machine = machine_of(successor)
    config, machine.config = machine.config, replace(machine.config, is_connected=lambda: False)
    plain.send(200)
    assert plain.weights == {}
    machine.config = config
    plain.send(300)
    assert plain.weights == {successor.name: 32}

    machine.weights.stop()
    plain.send(500)
    assert plain.weights == {}


def test_a_limit_on_subscriptions_leaves_room_for_a_successor() -> None:
    plain = Plain()
    for node in plain.cluster.nodes:
        machine_of(node).weights.on_refused(40, node.now_ns)
    plain.send(500)
    frozen = plain.primary
    assert plain.weights == {frozen.name: 10}
    frozen.pause(HOUR_NS)
    plain.send(1500)
    assert plain.weights == {frozen.name: 10, plain.primary.name: pytest.approx(40, abs=1)}


def test_a_crash_of_the_primary_stops_puts_for_less_than_700_ms() -> None:
    plain = Plain()
    plain.send(500)
    plain.primary.crash()
    gap_s, answered = plain.send_through_outage()
    assert gap_s < 0.7
    assert answered > 0.99
    assert [*plain.weights] == [plain.primary.name]
    assert plain.weights[plain.primary.name] <= 32


@pytest.mark.parametrize("verb", ["put", "get"])
@pytest.mark.parametrize(("fault", "limit_ms"), [("crash", 700), ("freeze", 1500)])
def test_followers_notice_the_loss_of_a_primary_that_all_callers_wait_for(verb: str, fault: str, limit_ms: int) -> None:
    plain = Plain()
    plain.send(500, verb)
    plain.rest(20)
    lost = plain.primary
    lost.crash() if fault == "crash" else lost.pause(HOUR_NS)
    plain.rest(limit_ms - 20)
    assert plain.primary is not lost
    assert plain.cluster.is_serving


@pytest.mark.slow
def test_each_successor_outweighs_the_frozen_primaries_until_they_are_gone() -> None:
    plain = Plain(nodes=5, factor=5)
    plain.send(500)
    frozen = []
    for _ in range(2):
        frozen.append(plain.primary)
        plain.primary.pause(HOUR_NS)
        gap_s, answered = plain.send_through_outage()
        assert gap_s < 1.5
        assert answered >= 0.85
    frozen[0].crash()
    frozen[1].resume()
    plain.send(2000)
    assert [*plain.weights] == [plain.primary.name]
    assert plain.weights[plain.primary.name] == 48


def test_reads_at_one_reach_the_followers_if_a_frozen_primary_cannot_be_replaced() -> None:
    plain = Plain(nodes=2, factor=2)
    plain.send(500, "get", consistency="one")
    frozen = plain.primary
    frozen.pause(HOUR_NS)
    plain.send(1500, "get", consistency="one")
    assert plain.send(2000, "get", consistency="one")[frozen.name] < 0.1


def test_a_primary_that_stalls_again_and_again_is_suspected_but_keeps_its_role() -> None:
    plain = Plain()
    plain.send(500)
    before = plain.cluster.map().groups
    for _ in range(5):
        plain.primary.pause(600 * MILLISECOND_NS)
        plain.send(700)
    assert any("attracts requests" in suspicion["reason"] for suspicion in plain.suspicions)
    assert plain.cluster.map().groups == before
    assert [*plain.weights] == [plain.primary.name]


def test_a_node_that_hears_nothing_does_not_take_the_others_for_frozen() -> None:
    plain = Plain(groups=2)
    plain.lead("g1", "n1")
    plain.lead("g2", "n2")
    plain.send(500, every_ms=3)
    assert plain.weights == {"n1": 32}
    plain.cluster.peers["n2"].cut_in = True
    plain.send(500)
    assert "n2" not in plain.weights


def test_the_followers_outweigh_a_frozen_primary_before_it_is_replaced_and_forward_its_requests() -> None:
    plain = Plain()
    plain.send(500)
    frozen = plain.primary
    frozen.pause(HOUR_NS)
    plain.send(300)
    first = len(plain.sent_ns)
    assert plain.send(200, every_ms=2)[frozen.name] < 0.1
    assert plain.primary is frozen
    plain.rest(1500)
    assert len([number for number in plain.acknowledged_ns if number >= first]) > 90


def relayed_by_n3() -> Plain:
    """Return a cluster with two primaries, whose relay node n3 has weights on three subjects. n2 monitors it."""
    plain = Plain(groups=2)
    plain.lead("g1", "n1")
    plain.lead("g2", "n2")
    for verb in ("delete", "get", "put"):
        plain.send(400, verb, every_ms=2, keys="az")
    assert plain.weights == {"n3": 3 * RELAY_WEIGHT}
    return plain


def test_a_frozen_relay_node_is_outweighed_on_all_subjects_before_the_map_changes() -> None:
    plain = relayed_by_n3()
    before = plain.cluster.map()
    plain.cluster.peers["n3"].pause(600 * MILLISECOND_NS)
    plain.send(300, keys="az")
    assert plain.send(150, every_ms=1, keys="az")["n3"] < 0.25
    plain.send(1000, keys="az")
    assert plain.weights == {"n3": 3 * RELAY_WEIGHT}
    assert plain.cluster.map() == before


def test_a_relay_node_that_answers_late_is_not_outweighed() -> None:
    plain = relayed_by_n3()
    for _ in range(15):
        plain.cluster.peers["n3"].pause(80 * MILLISECOND_NS)
        plain.send(90, keys="az")
        assert [*plain.weights] == ["n3"]


@pytest.mark.parametrize("cut", ["cut_in", "cut_out"])
def test_a_node_with_a_broken_connection_does_not_outweigh_the_relay_node(cut: str) -> None:
    plain = relayed_by_n3()
    setattr(plain.cluster.peers["n2"], cut, True)
    plain.send(500, keys="az")
    assert not machine_of(plain.cluster.peers["n2"]).weights.queue_weights
