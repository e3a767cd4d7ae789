"""A plain request is answered once, by the primary of its key, however it gets there."""

from __future__ import annotations

import json
from collections import Counter
from typing import Any

import pytest

from bus_kv.core.machine import Received
from bus_kv.protocol.codec import encode_cbor, encode_json
from nodes.gateway.relay import TRUST_NS
from tests.simulation.simulator.world import MILLISECOND_NS
from tests.simulation.test_weights import HOUR_NS, Plain, machine_of

EVERY_MS = 2


class Spread(Plain):
    """Six nodes. The group g1 has the keys before "m", and g2 the others."""

    def __init__(self) -> None:
        self.replies: dict[int, list[bytes | None]] = {}
        super().__init__(nodes=6, groups=2)

    def _receive(self, life: int, event: Any) -> None:
        super()._receive(life, event)
        if not isinstance(event, Received):
            self.replies.setdefault(event.correlation, []).append(event.body)

    def publish(self, subject: str, body: bytes) -> int:
        self.sent_ns.append(self.world.now_ns)
        reply = f"_INBOX.caller.{self._caller.life}.{len(self.sent_ns) - 1}"
        self.cluster.bus.publish(self._caller, self.cluster.subjects.verb(subject), body, reply)
        return len(self.sent_ns) - 1

    def ask(self, subject: str, **fields: Any) -> dict[str, Any] | None:
        """Return the reply, or None for "no responders"."""
        number = self.publish(subject, encode_json(fields))
        self.rest(100)
        (reply,) = self.replies[number]
        return None if reply is None else json.loads(reply)

    def load(self, ms: int, subject: str = "put", encode: Any = encode_json, **fields: Any) -> Counter[str]:
        """Send requests for both groups in turn. Return how many of them each node has answered."""
        before = self.answered()
        for i in range(ms // EVERY_MS):
            value = {"value": "v"} if "put" in subject else {}
            self.publish(subject, encode({"key": "az"[i % 2], **value, **fields}))
            self.rest(EVERY_MS)
        self.rest(30)
        return self.answered() - before

    def answered(self) -> Counter[str]:
        served = {node.name: machine_of(node).requests.endpoints for node in self.cluster.nodes if node.alive}
        return Counter({name: own["put"].requests + own["get"].requests for name, own in served.items()})

    @property
    def primaries(self) -> list[str]:
        return [group.primary for group in self.cluster.map().groups.values()]

    def share_of_primaries(self, answered: Counter[str]) -> float:
        """It may be below 1, because a node forwards its first request after a pause."""
        return sum([answered[primary] for primary in self.primaries]) / answered.total()

    def unanswered_ms(self, since_ns: int) -> list[float]:
        """Return the times after `since_ns` at which the requests without a reply were sent."""
        return [(ns - since_ns) / MILLISECOND_NS for i, ns in enumerate(self.sent_ns) if i not in self.replies]


@pytest.fixture
def spread() -> Spread:
    return Spread()


@pytest.mark.parametrize(
    ("subject", "encode"), [("put", encode_json), ("get.default.read", encode_json), ("put.default", encode_cbor)]
)
def test_the_primaries_answer_each_request_once(spread: Spread, subject: str, encode: Any) -> None:
    spread.load(600, subject, encode)
    assert spread.share_of_primaries(spread.load(200, subject, encode)) > 0.9
    assert [len(spread.replies[i]) for i in range(len(spread.sent_ns))] == [1] * len(spread.sent_ns)


def test_a_relayed_request_has_only_the_rights_of_its_subject(spread: Spread) -> None:
    spread.load(600)
    first = len(spread.sent_ns)
    assert spread.share_of_primaries(spread.load(100, "put.default.read")) > 0.5, "a third without relays"
    assert all(b"FORBIDDEN" in (spread.replies[i][0] or b"") for i in range(first, len(spread.sent_ns)))


@pytest.mark.parametrize(
    "fields", [{"subject": "put", "value": "v" * 17_000}, {"subject": "get", "consistency": "one"}]
)
def test_bulk_writes_and_gets_at_one_stay_with_the_node_that_got_them(spread: Spread, fields: dict[str, str]) -> None:
    spread.load(600)
    assert spread.share_of_primaries(spread.load(120, **fields)) < 0.9


def test_one_follower_of_each_group_gets_the_requests_for_several_primaries(spread: Spread) -> None:
    spread.load(700)
    groups = [{member.node for member in group.members} for group in spread.cluster.map().groups.values()]
    assert [len(members & spread.weights.keys()) for members in groups] == [1, 1]
    assert not spread.weights.keys() & {*spread.primaries}
    assert spread.suspicions == []


@pytest.mark.parametrize("has_relay_nodes", [True, False])
def test_a_rare_request_is_relayed_only_beside_those_of_relay_nodes_and_a_frozen_primary_gets_one(
    spread: Spread, has_relay_nodes: bool
) -> None:
    spread.load(700 * has_relay_nodes)
    busy = {*spread.weights, *spread.primaries}
    process = next(each for each in spread.cluster.nodes if each.name not in busy)
    node, subject = machine_of(process), spread.cluster.subjects.verb("put")
    request = Received("verb", subject, b'{"key":"a","value":"v"}', "_INBOX.caller.0.0")

    def is_relayed() -> bool:
        before = node.requests.endpoints["put"].requests + node.gateway.outstanding
        process.receive(process.life, request)
        spread.rest(1)
        has_stayed = node.requests.endpoints["put"].requests + node.gateway.outstanding > before
        spread.rest(20)
        return not has_stayed

    for _ in range(3):  # the link opens
        is_relayed()
    spread.rest(400)
    assert is_relayed() == has_relay_nodes
    spread.rest(300)
    spread.primary.pause(HOUR_NS)
    assert [is_relayed(), is_relayed()] == [has_relay_nodes, False]


@pytest.mark.slow
def test_a_frozen_relay_node_is_noticed_and_outweighed() -> None:
    spread = Spread()
    spread.load(1000)
    frozen, frozen_ns = next(iter(spread.weights)), spread.world.now_ns
    spread.cluster.peers[frozen].pause(HOUR_NS)
    spread.load(3000)
    spread.rest(1000)
    assert len([ms for ms in spread.unanswered_ms(frozen_ns) if ms > 1500]) < 0.1 * 1500 / EVERY_MS


@pytest.mark.slow
def test_a_crash_costs_only_the_requests_that_the_primary_had() -> None:
    spread = Spread()
    spread.load(400)
    crash_ns = spread.world.now_ns
    spread.primary.crash()
    spread.load(1000)
    spread.rest(2000)
    assert len(spread.acknowledged_ns) == len(spread.sent_ns), spread.unanswered_ms(crash_ns)


@pytest.mark.slow
def test_nodes_stop_relaying_to_a_frozen_primary_before_it_is_replaced() -> None:
    spread = Spread()
    spread.load(400)
    frozen, frozen_ns, got = spread.primary, spread.world.now_ns, list[tuple[int, str]]()
    frozen.pause(HOUR_NS)
    frozen.receive = lambda _, event: got.append((spread.world.now_ns, getattr(event, "name", "")))  # type: ignore[method-assign, assignment]
    spread.load(1500)
    spread.rest(2000)
    assert spread.primary is not frozen
    relay = spread.cluster.subjects.node_relay(frozen.name)
    direct = len([name for _, name in got if name == spread.cluster.subjects.verb("put")])
    assert any(name == relay for _, name in got)
    assert len(spread.unanswered_ms(frozen_ns)) - direct <= TRUST_NS / MILLISECOND_NS / EVERY_MS / 2


def test_the_subject_of_a_shard_leads_to_its_primary_and_answers_for_any_key(spread: Spread) -> None:
    shards = [shard.id for shard in spread.cluster.map().ordered("default")]
    assert spread.load(40, f"shard.{shards[0]}.put") == {spread.primaries[0]: 20}
    for subject in ("get", "get.default", "get.default.read"):
        for key, shard, node in zip("az", shards, spread.primaries, strict=True):
            reply = spread.ask(f"shard.{shards[1]}.{subject}", key=key) or {}
            assert (reply["value"], reply["shard"], reply["node"]) == ("v", shard, node)
    assert spread.ask("shard.none.get", key="a") is None
    assert (spread.ask(f"shard.{shards[0]}.sql", query="SELECT 1") or {})["code"] == "UNKNOWN_VERB"
    assert (spread.ask(f"shard.{shards[0]}.put.default.read", key="a", value="") or {})["code"] == "FORBIDDEN"


@pytest.mark.slow
def test_followers_notice_a_frozen_primary_that_gets_only_direct_requests_and_its_successor_outweighs_it() -> None:
    spread = Spread()
    subject = f"shard.{spread.cluster.map().ordered('default')[0].id}.get"
    spread.load(400, subject, key="a")
    frozen = spread.primary
    frozen.pause(HOUR_NS)
    spread.rest(1500)
    assert spread.primary is not frozen
    spread.load(600, subject, key="a")
    assert spread.load(400, subject, key="a")[spread.primary.name] > 170
