"""A process survives malformed replies from other processes."""

from __future__ import annotations

import json
from typing import Any

import cbor2
import pytest

from bus_kv.core.machine import Publish, Received, Responded, SendRequest, StoreCas, StoreGet
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.batch import FOUND, BatchReply
from bus_kv.protocol.shard_map import group_to_document, to_document
from tests.support.coordinator import Coordinator
from tests.support.fuzz import Fuzzer
from tests.support.gateway import GROUP, Gateway
from tests.support.slow import slow

FOUND_ONE = BatchReply(bytes([FOUND]), 2, [7], [b"v"], {0: 5}, {}, (2, 7, 3))
ITEM = {"key": b"k", "value": b"v", "version": [2, 7]}
ASKED: dict[str, tuple[str, dict[str, Any], dict[str, Any]]] = {
    "get": ("get", {"key": "k"}, {"batch": FOUND_ONE.to_wire(), "map_version": 1, "node": "n1"}),
    "scan": ("scan", {}, {"items": [ITEM], "next": b"l"}),
    "count": ("scan", {"count_only": True}, {"count": 5, "next": None}),
    "prefix": (
        "batch",
        {"ops": [{"op": "delete_prefix", "prefix": "k"}]},
        {"deleted": 1, "version": [2, 7], "next": None},
    ),
    "history": ("history", {"key": "k"}, {"key": b"k", "versions": [ITEM], "next": [2, 7]}),
    "receipt": ("receipt", {"shard": "s1", "version": [2, 7]}, {"state": "quorum"}),
    "sql": ("sql", {"cursor": f"n1.{'0' * 32}.1"}, {"type": "sql_page", "body": b"{}"}),
    "failure": ("get", {"key": "k"}, {"code": "OVERLOADED", "message": "m", "retry": True}),
}


@pytest.mark.parametrize("rounds", [30, slow(150)])
@pytest.mark.parametrize("asked", ASKED)
def test_a_gateway_still_replies_exactly_once(asked: str, rounds: int) -> None:
    verb, fields, answer = ASKED[asked]
    fuzzer = Fuzzer(7)
    fuzzer.add(asked, cbor2.dumps(answer))
    for codec in (cbor2.dumps, lambda fields: json.dumps(fields).encode()) * rounds:
        gateway, answers = Gateway(), 0
        node, now_ns = gateway.node, gateway.now_ns
        node.step(Received("verb", verb, codec(fields), "_INBOX.client"), now_ns)
        for _ in range(40):
            for effect in node.take_ready(now_ns).effects:
                if isinstance(effect, SendRequest):
                    node.step(Responded(effect.correlation, fuzzer.next()[1]), now_ns)
                answers += isinstance(effect, Publish) and effect.subject == "_INBOX.client"
            now_ns += SECOND_NS // 2
            node.on_deadline(now_ns)
        assert answers == 1


def test_a_coordinator_survives_malformed_replies() -> None:
    """Every seal, open and probe gets a fuzzed reply."""
    attempt = {"group": "g1", "epoch": 6, "nonce": "nonce1"}
    coordinator, fuzzer = Coordinator(), Fuzzer(7)
    for answer in (
        {"type": "sealed", **attempt, "last": [5, 10]},
        {"type": "opened", **attempt, "last": [6, 11]},
        {"type": "refused", "reason": "r", "promised": [6, "t"]},
        {"type": "refused", "reason": "r", "log_gap": [6, "nonce1"]},
        {"type": "ranges", "version": 1, "ranges": [b"a", b"b"], "handed": [0, "", "", [], 0]},
        {"type": "count", "keys": 1},
        {"type": "remembered", "map": to_document(coordinator.map), "records": [group_to_document(GROUP)]},
    ):
        fuzzer.add(str(answer["type"]), cbor2.dumps(answer))
    fuzzer.add("beat", coordinator.beats()["n1"])
    document: Any = to_document(coordinator.map)
    for revision in range(3, 1500):
        for effect in coordinator.effects():
            if isinstance(effect, SendRequest):
                coordinator.step(Responded(effect.correlation, fuzzer.next()[1]))
            elif isinstance(effect, StoreCas | StoreGet) and effect.key == "map":
                document = effect.document if isinstance(effect, StoreCas) else document
                coordinator.answer(effect, revision, document)
        coordinator.pass_ms(200)
    assert coordinator.machine.dropped.counts["answer"] > 100
