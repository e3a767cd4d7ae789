"""Columns of plain requests mean what each request means alone, and one request neither fails nor delays another."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bus_kv.core.machine import CALLS, Calls, Messages, Publish, Replies, Responded, SendRequest, Warn
from bus_kv.errors import BusKVError, ShardUnavailable
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, BatchReply, Sizes
from bus_kv.protocol.codec import decode_body, decode_cbor, encode_cbor, encode_json
from bus_kv.protocol.messages.relay import Envelope, encode_envelope
from bus_kv.protocol.operations import KINDS
from bus_kv.protocol.replies import result_of
from bus_kv.protocol.requests import DataRequest
from bus_kv.protocol.verbs import decode_request, parse_request
from bus_kv.routing.router import GATHER_NS_MAX
from bus_kv.subjects import is_id
from nodes.gateway.arrivals import requests_in
from nodes.gateway.calls import decode_calls, encode_results
from tests.support.gateway import Gateway

SIZES = Sizes(1 << 16)
VALUES: dict[str, list[Any]] = {
    "key": ["a", "é", "", "k" * 4096, "é" * 2049, 1, None],
    "key_b64": ["/w==", "", "!"],
    "value": ["v", "", "v" * (SIZES.value + 1), 1, None],
    "value_b64": ["/w=="],
    "value_json": [{"a": [1]}, "v", None, "v" * SIZES.value],
    "json": [True, False, 1, None],
    "keyspace": ["orders", "", "a.b", 1],
    "consistency": ["one", "all", "", "two", None],
    "request_id": [
        "c:1",
        "a:b:007",
        "c:",
        ":1",
        "",
        "1",
        f"c:{2**64}",
        "c:-1",
        "c:\u0661",
        "c" * 65 + ":1",
        "c:" + "0" * 21,
    ],
    "if_version": [[1, 2], None, [1], [-1, 1], "1"],
    "if_absent": [True, False, 1],
    "ttl_ms": [5, None, 0, -1, 1.0, 2**62],
    "by": [2, "-3", 10**30, "x", 1.5],
    "other": [1],
}
"""For each field, valid values and then invalid ones."""
FIELDS = st.sampled_from([(name, value) for name, values in VALUES.items() for value in values])
BASES: dict[str, dict[str, Any]] = {"put": {"key": "k", "value": "v"}, "touch": {"key": "k", "ttl_ms": 1}}


@st.composite
def columns(draw: st.DrawFn) -> tuple[str, list[bytes]]:
    verb, bodies = draw(st.sampled_from(sorted(CALLS))), []
    for changes in draw(st.lists(st.lists(FIELDS, max_size=2), min_size=1, max_size=3)):
        fields = BASES.get(verb, {"key": "k"}) | dict(changes)
        for name in ("key", "value") if draw(st.booleans()) else ():
            fields = {n: v for n, v in fields.items() if n != name or f"{name}_b64" not in fields}
        is_cbor = draw(st.integers(0, 4)) == 0
        bodies.append(encode_cbor(fields) if is_cbor else json.dumps(fields).encode())
    return verb, bodies


def alone(verb: str, body: bytes) -> tuple[Any, ...] | None:
    """Return what the general parser makes of a body, or None if it refuses it."""
    try:
        request = parse_request(verb, decode_request(verb, body)[1], SIZES)
    except BusKVError:
        return None
    assert isinstance(request, DataRequest)
    batch, id = request.batch, None if verb == "get" else request.request_id
    options = batch.conditions.get(0, b.LEFT_OUT), batch.ttls_ms.get(0)
    return batch.keys[0], batch.values[0], request.keyspace, request.consistency, id, *options


def together(verb: str, bodies: list[bytes]) -> list[tuple[Any, ...]] | None:
    try:
        found, levels, _ = decode_calls(verb, bodies, "default", SIZES.value)
    except BusKVError:
        return None
    if not all(map(is_id, found.keyspaces)):
        return None  # the gateway finds no such keyspace
    return [
        (
            key,
            found.values[i] if found.values else None,
            found.keyspaces[i],
            levels[i] or None,
            (found.clients[i], found.numbers[i]) if found.clients and found.clients[i] else None,
            found.conditions.get(i, b.LEFT_OUT),
            found.ttls_ms.get(i),
        )
        for i, key in enumerate(found.keys)
    ]


@pytest.mark.parametrize("verb", sorted(CALLS))
def test_each_field_means_what_it_means_to_the_general_parser(verb: str) -> None:
    base = BASES.get(verb, {"key": "k"})
    for name, values in VALUES.items():
        for value in values:
            fields = {n: v for n, v in base.items() if name not in (f"{n}_b64", f"{n}_json")} | {name: value}
            for body in (json.dumps(fields).encode(), encode_cbor(fields)):
                expected = alone(verb, body)
                assert together(verb, [body]) == (expected and [expected]), body[:200]


@settings(max_examples=200)
@given(columns())
def test_a_column_is_valid_if_each_request_is(column: tuple[str, list[bytes]]) -> None:
    verb, bodies = column
    expected = [alone(verb, body) for body in bodies]
    assert together(verb, bodies) == (None if None in expected else expected)


@given(st.data())
def test_damaged_bodies_are_refused_or_read_like_the_general_parser_does(data: st.DataObject) -> None:
    fields = {"key": "a\u00e9", "value": "v", "ttl_ms": 5, "request_id": "c:1", "if_version": [1, 2]}
    body = bytearray(data.draw(st.sampled_from([json.dumps(fields).encode(), encode_cbor(fields)])))
    at = data.draw(st.integers(0, len(body)))
    body[at : at + data.draw(st.integers(0, 3))] = data.draw(st.binary(max_size=3))
    expected = alone("put", bytes(body))
    assert together("put", [bytes(body)]) == (expected and [expected])


@pytest.mark.parametrize(
    ("kinds", "reply"),
    [
        ([b.GET] * 2, BatchReply(bytes([b.FOUND] * 2), 1, [2, 3], [b'"\n', "é".encode()], {1: 99})),
        ([b.GET] * 2, BatchReply(bytes([b.FOUND, b.MISSING]), [1, 0], [2, 0], [b"", None], read=(1, 2, 3))),
        ([b.GET], BatchReply(bytes([b.MISSING]), 0, [0])),
        ([b.PUT] * 2, BatchReply(bytes([b.CREATED, b.REPLACED]), 1, 5)),
        (
            [b.DELETE, b.DELETE, KINDS["incr"]],
            BatchReply(bytes([b.ABSENT, b.DELETED, b.CREATED]), [1] * 3, [0, 5, 6], [None, None, b"7"]),
        ),
    ],
)
def test_results_in_bulk_are_the_same_bytes_as_single_ones(kinds: list[int], reply: BatchReply) -> None:
    batch = Batch(bytes(kinds), [b"k%d" % i for i in range(len(kinds))])
    expected = [encode_json(result_of(batch, reply, i, "s1", "n1")) for i in range(len(kinds))]
    assert encode_results(batch, reply, ["s1"] * len(kinds), "n1") == expected


# ---- the gateway ----


class Caller(Gateway):
    """Sends columns to a node without replicas, and plays the primary."""

    def __init__(self) -> None:
        super().__init__()
        self.replies: dict[str, dict[str, Any]] = {}
        self.batches: list[tuple[int, Batch, bool]] = []
        """Correlation, batch, and whether it is memory-only."""

    def send(self, verb: str, scope: str = "", **bodies: bytes) -> None:
        self.node.step(Calls(verb, scope, [name.encode() for name in bodies], [*bodies.values()]), self.now_ns)
        self._sent()

    def put(self, key: str, **fields: Any) -> int:  # type: ignore[override]
        self.send("put", "", **{key: encode_json({"key": key, "value": "v", **fields})})
        return len(self.batches)

    def answer(self, number: int, failure: BusKVError | None = None) -> None:
        correlation, batch, _ = self.batches[number]
        done = {"batch": {"outcomes": bytes([b.CREATED]) * len(batch), "epochs": 2, "seqs": 1}}
        self.node.step(Responded(correlation, encode_cbor(failure.to_body() if failure else done)), self.now_ns)
        self._sent()

    def _sent(self) -> int:
        for effect in self.node.take_ready(self.now_ns).effects:
            if isinstance(effect, SendRequest) and "node" in effect.subject:
                for fields in decode_cbor(effect.body)["requests"]:
                    self.batches.append((effect.correlation, b.decode_batch(fields["batch"]), "impatient" in fields))
            elif isinstance(effect, Replies | Publish):
                is_one = isinstance(effect, Publish)
                pairs = [(effect.subject.encode(), effect.body)] if is_one else zip(effect.subjects, effect.bodies)  # type: ignore[union-attr]  # noqa: B905
                for subject, body in pairs:
                    assert subject.decode() not in self.replies, "a second reply"
                    self.replies[subject.decode()] = decode_body(body)[1]
        return len(self.batches)

    def keys(self, number: int) -> str:
        return b"".join(self.batches[number][1].keys).decode()


def test_a_bad_request_fails_only_itself_and_each_reply_is_counted() -> None:
    caller, good = Caller(), b'{"key":"%b","value":"v"}'
    other = b'{"key":"x","value":"v","keyspace":"other"}'
    cbor = encode_cbor({"key": b"c", "value": b"\xff"})
    caller.send("put", "default", a=good % b"a", junk=b"\0", b=good % b"b", other=other, c=cbor, empty=good % b"")
    assert (len(caller.batches), caller.keys(0)) == (1, "abc")
    caller.answer(0)
    results = {name: reply.get("code") or reply["version"] for name, reply in caller.replies.items()}
    bad = {"junk": "MALFORMED_REQUEST", "other": "FORBIDDEN", "empty": "MALFORMED_REQUEST"}
    assert results == {"a": [2, 1], "b": [2, 2], "c": [2, 3], **bad}
    assert (caller.node.requests.endpoints["put"].requests, caller.node.requests.endpoints["put"].failures) == (6, 3)
    assert (caller.node.gateway.outstanding, caller.node.gateway._bytes) == (0, 0)


def test_a_column_on_a_read_only_subject_writes_nothing() -> None:
    caller = Caller()
    caller.send("delete", "default.read", a=b'{"key":"a"}', b=b'{"key":"b"}')
    assert (caller.batches, [reply["code"] for reply in caller.replies.values()]) == ([], ["FORBIDDEN"] * 2)


def test_writes_gather_behind_a_batch_in_flight_but_not_for_long_and_not_at_all() -> None:
    caller = Caller()
    assert [caller.put(key) for key in "abc"] == [1, 1, 1]
    caller.now_ns += 900 * MILLISECOND_NS
    caller.answer(0)
    assert caller.keys(1) == "bc"
    assert (caller.put("d"), caller.later(GATHER_NS_MAX)) == (2, 3)
    assert [caller.put(key, consistency="all") for key in "ef"] == [4, 5]


def test_writes_of_many_clients_share_a_batch_under_their_own_ids() -> None:
    caller = Caller()
    bodies = {name: encode_json({"key": name, "value": "v", "request_id": f"{name}:7"}) for name in "ab"}
    caller.send("put", "", **bodies)
    batch = caller.batches[0][1]
    assert [batch.request_id(i) for i in range(2)] == ["a:7", "b:7"]
    caller.later(60_000 * MILLISECOND_NS)
    assert {name: reply["request_id"] for name, reply in caller.replies.items()} == {"a": "a:7", "b": "b:7"}


def test_a_write_that_waits_for_the_disk_delays_no_other_caller() -> None:
    caller = Caller()
    caller.send("put", "", **{key: encode_json({"key": key, "value": "v"}) for key in "abc"})
    caller.answer(0, ShardUnavailable("cold", cold=[1]))
    assert [(caller.keys(i), caller.batches[i][2]) for i in range(3)] == [("abc", True), ("ac", False), ("b", False)]
    assert caller.batches[2][1].request_id(0) == caller.batches[0][1].request_id(1)
    assert caller.put("d") == 4


@pytest.mark.parametrize(
    "envelope",
    [
        *[
            encode_envelope(Envelope("get", "", replies, [b'{"key":"a"}']))
            for replies in (b"$JS.API.STREAM.DELETE.x", b"BKV.event.map", b"a\r\nPUB", b"a b", b"a" * 4001)
        ],
        encode_envelope(Envelope("sql", "", b"inbox", [b"{}"])),
        encode_envelope(Envelope("get", "", b"", [])),
        b"\xc1",
    ],
    ids=range(8),
)
def test_a_forged_envelope_makes_a_node_send_nothing(envelope: bytes) -> None:
    node = Caller().node
    for event in requests_in(
        node, Messages(node.config.subjects.node_relay(node.config.id).encode(), [b"x"], [envelope], {})
    ):
        node.step(event, 0)
    assert [type(effect) for effect in node.take_ready(0).effects] == [Warn]


def test_requests_beyond_the_limit_are_refused() -> None:
    caller = Caller()
    caller.node.gateway._operations_max = 1
    caller.send("get", "", a=b'{"key":"a"}', b=b'{"key":"b"}', c=encode_cbor({"key": "c"}))
    assert caller.keys(0) == "a"
    assert {name: reply["code"] for name, reply in caller.replies.items()} == dict.fromkeys("bc", "OVERLOADED")
