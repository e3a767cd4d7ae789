"""A gateway before a primary that is silent: whom it asks, how often, and what it says about it."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.core.machine import Publish, Request, Responded, Stored
from bus_kv.errors import BusKVError, OutcomeUnknown, Overloaded
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.requests import DataRequest
from bus_kv.protocol.shard_map import Keyspace, Member, ShardMap, to_document
from bus_kv.routing.router import SETTLE_NS
from bus_kv.subjects import Subjects
from nodes.server.context import NodeConfig
from nodes.server.node import NodeMachine
from nodes.server.views import health
from tests.support.maps import a_group, a_map

MEMBERS = (Member("n1", "i"), Member("n2", "i"), Member("n3", "i"))
GROUP = a_group(epoch=2, members=MEMBERS)
PATIENCE_NS = Knobs().suspect_after_ms * MILLISECOND_NS


class Gateway:
    """Node n4, which has no shard of its own."""

    def __init__(self) -> None:
        config = NodeConfig("n4", "i", (1, "r"), Subjects(), 1 << 20, b"secret")
        self.node = NodeMachine(config, Knobs())
        map = a_map(GROUP)
        self.node.restore_map(to_document(map))
        self.now_ns = SECOND_NS
        self.answers: list[Any] = []
        self.suspicions = 0
        self.asked: list[int] = []
        """Correlations of all questions to the primary."""
        self._number = 0

    def put(self, level: str) -> int:
        """How often the primary was asked for it at once."""
        self._number += 1
        batch = Batch(
            bytes([b.PUT]), [b"k"], [b"v"], client="c", numbers=[self._number], consistency=level
        )
        request = DataRequest("put", "default", level, ("c", self._number), batch)
        self.node.now_ns = self.now_ns
        self.node.gateway.start(request, self.now_ns, self.answers.append)
        return self._sent()

    def later(self, delay_ns: int) -> int:
        """How often the primary was asked meanwhile."""
        self.now_ns += delay_ns
        self.node.on_deadline(self.now_ns)
        return self._sent()

    def _sent(self) -> int:
        effects = self.node.take_ready(self.now_ns).effects
        self.suspicions += sum(isinstance(e, Publish) and "suspect" in e.subject for e in effects)
        asked = [e.correlation for e in effects if isinstance(e, Request) and "node" in e.subject]
        self.asked += asked
        return len(asked)

    def refuse(self, correlation: int) -> None:
        """The primary has too much to do."""
        body = encode_cbor(Overloaded("too much").to_body())
        self.node.step(Responded(correlation, body), self.now_ns)


def test_of_a_silent_primary_one_request_at_a_time_is_asked() -> None:
    gateway = Gateway()
    assert gateway.put("quorum") == 1
    assert gateway.later(PATIENCE_NS) == 0
    assert gateway.suspicions == 1
    assert [gateway.put("quorum") for _ in range(3)] == [0, 0, 0], "they wait"
    assert gateway.later(PATIENCE_NS) + gateway.later(SETTLE_NS) == 1, "a trial"


@pytest.mark.parametrize("level", ["quorum", "all"])
def test_only_at_all_is_silence_no_reason_to_ask_again_or_to_hold_others_back(level: str) -> None:
    gateway = Gateway()
    assert gateway.put(level) == 1
    gateway.later(PATIENCE_NS)
    assert gateway.suspicions == 1
    assert gateway.put("quorum") == (level == "all")
    asked = gateway.later(PATIENCE_NS) + gateway.later(SETTLE_NS)
    assert (asked > 0) == (level == "quorum")


def test_an_overloaded_primary_is_asked_for_less_and_its_refusal_is_told_at_once() -> None:
    gateway = Gateway()
    assert sum(gateway.put("quorum") for _ in range(100)) == 100
    first, *others = gateway.asked
    gateway.refuse(first)
    assert [type(answer) for answer in gateway.answers] == [Overloaded]
    assert gateway.put("quorum") == 0
    assert [type(answer) for answer in gateway.answers] == [Overloaded] * 2, "refused here"
    for correlation in others:
        gateway.refuse(correlation)
    assert sum(gateway.put("quorum") for _ in range(100)) == 80, "they were sent together"


def test_a_get_that_only_a_former_primary_has_refused_is_answered_in_time() -> None:
    gateway = Gateway()
    request = DataRequest("get", "default", "quorum", None, Batch(bytes([b.GET]), [b"k"]))
    gateway.node.now_ns = gateway.now_ns
    gateway.node.gateway.start(request, gateway.now_ns, gateway.answers.append)
    assert gateway.later(0) == 1
    refusal = encode_cbor(OutcomeUnknown("what becomes of epoch 2 is not known here").to_body())
    gateway.node.step(Responded(gateway.asked[0], refusal), gateway.now_ns)
    gateway.later(2 * SECOND_NS)
    assert [isinstance(answer, BusKVError) for answer in gateway.answers] == [True]


def test_a_deleted_group_is_no_longer_missed() -> None:
    gateway = Gateway()
    gateway.put("quorum")
    gateway.node.step(Responded(gateway.asked[0], None), gateway.now_ns)
    missed = "group g1 does not answer: no responders"
    assert missed in health(gateway.node, gateway.node.gateway.silent, "", {})["reasons"]
    map = ShardMap(2, 2, "w", {"default": Keyspace()})
    gateway.node.step(Stored(0, 1, to_document(map)), gateway.now_ns)
    assert health(gateway.node, gateway.node.gateway.silent, "", {})["serving"]
