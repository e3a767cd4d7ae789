"""Behaviour specific to the gateway. test_session.py covers the rules that it shares with the client."""

from __future__ import annotations

from bus_kv.core.machine import Responded, SendRequest, Stored
from bus_kv.errors import BusKVError, OutcomeUnknown, Overloaded
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.protocol.requests import DataRequest
from bus_kv.protocol.shard_map import to_document
from nodes.kv.locks import locked_by_another
from tests.support.gateway import Gateway
from tests.support.maps import a_map


def test_overloaded_is_returned_at_once_and_lowers_the_concurrency_limit() -> None:
    gateway = Gateway()
    assert sum(gateway.put("quorum") for _ in range(100)) == 100
    first, *others = gateway.asked
    gateway.refuse(first)
    assert [type(answer) for answer in gateway.answers] == [Overloaded]
    assert gateway.put("quorum") == 0
    assert [type(answer) for answer in gateway.answers] == [Overloaded] * 2, "refused here"
    for correlation in others:
        gateway.refuse(correlation)
    assert sum(gateway.put("quorum") for _ in range(100)) == 80, "one burst lowers the limit only once"


def test_a_get_refused_by_a_former_primary_fails_by_its_deadline() -> None:
    gateway = Gateway()
    request = DataRequest("get", "default", "quorum", None, Batch(bytes([b.GET]), [b"k"]))
    gateway.node.now_ns = gateway.now_ns
    gateway.node.gateway.start(request, gateway.now_ns, gateway.answers.append)
    assert gateway.later(0) == 1
    refusal = encode_cbor(OutcomeUnknown("what becomes of epoch 2 is not known here").to_body())
    gateway.node.step(Responded(gateway.asked[0], refusal), gateway.now_ns)
    gateway.later(2 * SECOND_NS)
    assert [isinstance(answer, BusKVError) for answer in gateway.answers] == [True]


def test_health_stops_reporting_a_silent_group_once_it_is_deleted() -> None:
    gateway = Gateway()
    gateway.put("quorum")
    gateway.node.step(Responded(gateway.asked[0], None), gateway.now_ns)
    missed = "group g1 does not answer: no responders"
    node = gateway.node
    beats = {"n4": node.heartbeat(has_groups=False)}  # a heartbeat poll always includes the node itself
    assert missed in node.health("", beats).reasons
    map = a_map(version=2, last_epoch=2)
    gateway.node.step(Stored(0, 1, to_document(map)), gateway.now_ns)
    assert node.health("", beats).serving


def test_a_late_reply_cancels_the_retry_that_is_about_to_be_sent() -> None:
    gateway = Gateway()
    node = gateway.node

    def sent_after(delay_ms: int) -> list[int]:
        node.on_deadline(node.now_ns + delay_ms * 1_000_000)
        effects = node.take_ready(node.now_ns).effects
        return [e.correlation for e in effects if isinstance(e, SendRequest)]

    get = DataRequest("get", "default", "one", None, Batch(bytes([b.GET]), [b"k"]))
    node.gateway.start(get, node.now_ns, gateway.answers.append)
    [slow] = sent_after(0)
    [to_primary] = sent_after(260)
    node.step(Responded(to_primary, None), node.now_ns)
    [retry] = sent_after(100)
    node.step(Responded(retry, None), node.now_ns)
    found = {"outcomes": bytes([b.FOUND]), "epochs": 1, "seqs": 1, "values": [b"v"]}
    node.step(Responded(slow, encode_cbor({"batch": found})), node.now_ns)
    assert [answer["value"] for answer in gateway.answers] == [b"v"]
    assert sent_after(0) == []


def test_a_reply_with_a_failure_of_no_operation_is_dropped() -> None:
    gateway = Gateway()
    gateway.put("quorum")
    failures = [[1, {"code": "CONFLICT"}]]
    reply = {"outcomes": bytes([b.REPLACED]), "epochs": 1, "seqs": 1, "failures": failures}
    gateway.node.step(Responded(gateway.asked[0], encode_cbor({"batch": reply})), gateway.now_ns)
    assert (gateway.answers, gateway.node.effects.dropped.counts) == ([], {"answer": 1})


def test_operations_of_a_batch_on_a_locked_key_are_retried_together() -> None:
    """Otherwise the get could overtake the put."""
    gateway = Gateway()
    node = gateway.node
    batch = Batch(bytes([b.PUT, b.GET, b.GET]), [b"held", b"free", b"held"], [b"v", None, None])
    request = DataRequest("batch", "default", "quorum", ("c", 1), batch)
    node.gateway.start(request, gateway.now_ns, gateway.answers.append)
    gateway.later(0)
    failures = [[i, locked_by_another().to_body()] for i in (0, 2)]
    reply = {"outcomes": bytes([0, b.MISSING, 0]), "epochs": 2, "seqs": 0, "failures": failures}
    node.step(Responded(gateway.asked[0], encode_cbor({"batch": reply})), gateway.now_ns)
    node.on_deadline(gateway.now_ns + SECOND_NS // 2)
    [retry] = [e for e in node.take_ready(node.now_ns).effects if isinstance(e, SendRequest)]
    sent = [b.decode_batch(fields["batch"]) for fields in decode_cbor(retry.body)["requests"]]
    assert [[*batch.indexes] for batch in sent] == [[0, 2]]


def test_a_client_name_that_an_error_reveals_is_not_used_again() -> None:
    """Otherwise the caller could use up the request ids of other users (K5)."""
    gateway = Gateway()
    name, _ = gateway.node.requests.request_ids.next()
    request = DataRequest("put", "default", None, None, Batch(bytes([b.PUT]), [b"k"], [b"v"]))
    gateway.node.gateway.start(request, gateway.now_ns, gateway.answers.append)
    gateway.later(0)
    gateway.later(60 * SECOND_NS)
    [unknown] = gateway.answers
    assert unknown.request_id.startswith(f"{name}:")
    assert gateway.node.requests.request_ids.next()[0] != name
