"""Parsing of requests, and a node's replies for a shard that it does not serve."""

import contextlib
from typing import Any

import pytest
from hypothesis import strategies as st

from bus_kv.core.machine import AppendCompleted, Publish, Received, Subscribe
from bus_kv.errors import MalformedRequest, RequestError, ShardUnknown, UnknownVerb, ValueTooLarge
from bus_kv.knobs import CLIENT_CHARS_MAX, NUMBER_MAX, Knobs
from bus_kv.protocol.batch import DELETE, GET, PUT, Sizes
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.protocol.keys import prefix_end
from bus_kv.protocol.ranges import position_of
from bus_kv.protocol.requests import DataRequest, ReceiptRequest, ScanRequest, cursor_at, locate, make_cursor
from bus_kv.protocol.shard_map import GroupState, Member, to_document
from bus_kv.protocol.verbs import parse_request, parse_request_id
from bus_kv.subjects import Subjects
from nodes.context import NodeConfig
from nodes.node import NodeMachine
from tests.support.maps import a_group, a_map
from tests.support.slow import for_all

SIZES = Sizes(1 << 20)
KEYS = st.binary(min_size=1, max_size=8)


def parse(verb: str, **fields: Any) -> Any:
    return parse_request(verb, fields, SIZES)


def test_a_put_keeps_its_condition_and_ttl() -> None:
    request = parse("put", key=b"k", value=b"v", if_version=[3, 42], ttl_ms=5)
    assert isinstance(request, DataRequest)
    assert (request.batch.kinds, request.batch.keys, request.batch.values) == (bytes([PUT]), [b"k"], [b"v"])
    assert request.batch.conditions == {0: (3, 42)}
    assert request.batch.ttls_ms == {0: 5}
    assert (request.keyspace, request.consistency, request.request_id) == ("default", None, None)


def test_a_batch_keeps_the_order_of_its_operations() -> None:
    ops = [
        {"op": "delete", "key": b"a"},
        {"op": "get", "key": b"b"},
        {"op": "put", "key": b"c", "value": b"v", "if_absent": True},
    ]
    batch = parse("batch", ops=ops, atomic=True).batch
    assert batch.kinds == bytes([DELETE, GET, PUT])
    assert batch.keys == [b"a", b"b", b"c"]
    assert batch.values == [None, None, b"v"]
    assert batch.conditions == {2: None}
    assert batch.atomic is True


def test_a_receipt_is_a_shard_and_a_version() -> None:
    request = parse("receipt", shard="s1", version=[3, 43])
    assert isinstance(request, ReceiptRequest)
    assert (request.shard, request.version, request.consistency) == ("s1", (3, 43), "quorum")


@pytest.mark.parametrize(
    ("fields", "says"),
    [
        ({}, "needs a shard"),
        ({"shard": ""}, "shard of"),
        ({"shard": "s1"}, "needs a version"),
        ({"version": [3, 43]}, "needs a shard"),
        ({"shard": 1, "version": [3, 43]}, "shard of"),
        ({"shard": "s1", "version": None}, "version of"),
        ({"shard": "s1", "version": 3}, "version of"),
        ({"shard": "s1", "version": [3]}, "two whole numbers"),
        ({"shard": "s1", "version": [3, "43"]}, "two whole numbers"),
        ({"shard": "s1", "version": [3, -1]}, "two whole numbers"),
        ({"shard": "s1", "version": [3, 43], "key": b"k"}, "no field 'key'"),
        ({"shard": "s1", "version": [3, 43], "consistency": "some"}, "consistency"),
    ],
)
def test_an_invalid_receipt_is_refused(fields: dict[str, Any], says: str) -> None:
    with pytest.raises(MalformedRequest, match=says):
        parse("receipt", **fields)


def test_an_invalid_shard_name_is_an_unknown_shard() -> None:
    with pytest.raises(ShardUnknown, match=r"'s\.1'"):
        parse("receipt", shard="s.1", version=[3, 43])


@pytest.mark.parametrize(
    ("extra", "message"),
    [
        ({"ttl_ms": 0}, "ttl_ms of operation 0 must be a whole number of milliseconds"),
        ({"if_version": [1, -1]}, "if_version of operation 0 must be"),
        ({"op": "touch"}, "operation 0 needs ttl_ms"),
        ({"ttl": 1}, "operation 0 has no field 'ttl'"),
        ({1: 2}, "operation 0 must be a map with text field names"),
    ],
)
def test_msgspec_errors_are_reworded_for_users(extra: dict[Any, Any], message: str) -> None:
    with pytest.raises(MalformedRequest, match=message):
        parse("batch", ops=[{"op": "incr", "key": b"k", **extra}])


def test_an_unknown_verb_is_named() -> None:
    with pytest.raises(UnknownVerb, match="'fly'"):
        parse("fly")


def test_the_value_size_limit_is_exact() -> None:
    parse("put", key=b"k", value=b"v" * SIZES.value)
    with pytest.raises(ValueTooLarge, match=str(SIZES.value)):
        parse("put", key=b"k", value=b"v" * (SIZES.value + 1))


@for_all(st.text("aZ-:.0 \n\u00e9\u2603", min_size=1, max_size=CLIENT_CHARS_MAX), st.integers(0, NUMBER_MAX))
def test_a_request_id_is_a_client_and_a_number(client: str, number: int) -> None:
    assert parse_request_id(f"{client}:{number}") == (client, number)


@pytest.mark.parametrize(
    "text",
    [
        "",
        ":",
        "a",
        "a:",
        ":1",
        "a:-1",
        "a:+1",
        "a: 1",
        "a:1 ",
        "a:1\n",
        "a:0x1",
        "a:1_0",
        "a:1.0",
        "a:\u0663",
        "a:\u00b2",
        f"a:{NUMBER_MAX + 1}",
        "a:" + "0" * 21,
        "x" * 65 + ":1",
    ],
)
def test_an_invalid_request_id_is_refused(text: str) -> None:
    with pytest.raises(MalformedRequest, match="request_id"):
        parse_request_id(text)


@for_all(
    st.dictionaries(
        st.sampled_from(
            [
                "key",
                "value",
                "ops",
                "limit",
                "cursor",
                "start",
                "end",
                "prefix",
                "reverse",
                "if_version",
                "if_absent",
                "ttl_ms",
                "request_id",
                "keyspace",
                "consistency",
                "atomic",
                "keys_only",
                "cached",
                "shard",
                "version",
                "x",
            ]
        ),
        st.none()
        | st.booleans()
        | st.integers()
        | st.floats()
        | st.text("a:0\u2603", max_size=4)
        | st.binary(max_size=4)
        | st.lists(st.integers(), max_size=3)
        | st.just([{"op": "get"}])
        | st.just({"a": 1}),
    ),
    st.sampled_from(["get", "put", "delete", "batch", "scan", "receipt", "health", "map"]),
)
def test_arbitrary_fields_parse_or_raise_a_request_error(fields: dict[str, Any], verb: str) -> None:
    with contextlib.suppress(RequestError):
        assert parse_request(verb, fields, SIZES).verb == verb


@for_all(KEYS, KEYS)
def test_a_prefix_range_contains_exactly_the_keys_with_the_prefix(prefix: bytes, key: bytes) -> None:
    end = prefix_end(prefix)
    inside = prefix <= key and (end is None or key < end)
    assert inside is key.startswith(prefix)


RANGES = st.tuples(st.binary(max_size=4), st.none() | KEYS)


def located(policy: str, bounds: tuple[bytes, bytes | None], **fields: Any) -> ScanRequest:
    start, end = bounds
    request = parse("scan", start=start, **fields, **({} if end is None else {"end": end}))
    assert isinstance(request, ScanRequest)
    locate(request, policy)
    return request


@for_all(RANGES, st.booleans(), KEYS)
def test_a_cursor_narrows_the_scan_it_came_from(
    bounds: tuple[bytes, bytes | None], reverse: bool, position: bytes
) -> None:
    start, end = bounds
    first = located("range", bounds, reverse=reverse)
    assert (first.start, first.end, first.keys) == (start, end, None)
    cursor = make_cursor(first, position)
    again = located("range", bounds, reverse=reverse, cursor=cursor)
    if reverse:
        assert (again.start, again.end) == (start, min(end or position, position))
    else:
        assert (again.start, again.end) == (max(start, position), end)
    with pytest.raises(MalformedRequest, match="cursor"):
        parse("scan", reverse=not reverse, cursor=cursor)


@for_all(RANGES, st.booleans(), KEYS)
def test_a_cursor_in_a_hash_keyspace_keeps_the_key_filter(
    bounds: tuple[bytes, bytes | None], reverse: bool, position: bytes
) -> None:
    first = located("hash", bounds, reverse=reverse)
    wanted = None if bounds == (b"", None) else bounds
    assert (first.start, first.end, first.keys) == (b"", None, wanted)
    again = located("hash", bounds, reverse=reverse, cursor=make_cursor(first, position))
    assert again.keys == wanted
    assert (again.start, again.end) == ((b"", position) if reverse else (position, None))


@for_all(st.sampled_from(["range", "hash"]), st.booleans(), KEYS)
def test_a_truncated_page_resumes_at_the_key_of_its_cursor(policy: str, reverse: bool, key: bytes) -> None:
    token = position_of(policy, key)
    rest = located(policy, (b"", None), reverse=reverse, cursor=cursor_at(key))
    if reverse:
        assert (rest.start, rest.end) == (b"", token + b"\0")
    else:
        assert (rest.start, rest.end) == (token, None)


def test_a_node_that_does_not_serve_a_shard_says_so() -> None:
    config = NodeConfig("n1", "incarnation", (1, "run"), Subjects(), 1 << 20, b"secret")
    node = NodeMachine(config, Knobs())
    body = encode_cbor({"epoch": 1, "ops": [{"op": "get", "key": b"a"}]})
    node.step(Received("shard", "s9", body, reply="inbox"), 0)
    (reply,) = node.take_ready(0).effects
    assert isinstance(reply, Publish)
    fields = decode_cbor(reply.body)
    assert (fields["code"], fields["retry"]) == ("NOT_PRIMARY", True)
    assert reply.headers is not None
    assert reply.headers["Nats-Service-Error-Code"] == "421"


@pytest.mark.parametrize(("epoch", "code"), [(1, "NOT_PRIMARY"), (2, "OUTCOME_UNKNOWN")])
def test_a_former_primary_refuses_definitely_only_in_its_own_epoch(epoch: int, code: str) -> None:
    """A former primary briefly still receives requests for its successor, which may execute them."""
    node = NodeMachine(NodeConfig("n1", "i1", (1, "run"), Subjects(), 1 << 20, b"secret"), Knobs())
    record = a_group(members=(Member("n1", "i1"),), state=GroupState.RECOVERING)
    node.restore_map(to_document(a_map(record)))
    replica = node.membership.new_replica(record)
    replica.log.promise(1, "t1")
    replica.log.open(record, 0)
    replica.log.step_down("another configuration is active")
    node.take_ready(0)
    body = encode_cbor({"epoch": epoch, "ops": [{"op": "put", "key": b"a", "value": b"1"}]})
    node.step(Received("shard", "s1", body, reply="inbox"), 0)
    (reply,) = [e for e in node.take_ready(0).effects if isinstance(e, Publish)]
    assert decode_cbor(reply.body)["code"] == code


@pytest.mark.parametrize(("epoch", "code"), [(2, "NOT_PRIMARY"), (1, "OUTCOME_UNKNOWN")])
def test_a_primary_listens_before_it_serves_and_leaves_earlier_epochs_to_their_primary(epoch: int, code: str) -> None:
    """The new primary subscribes early. If its attempt fails, a write of the earlier primary may still survive."""
    node = NodeMachine(NodeConfig("n1", "i1", (1, "run"), Subjects(), 1 << 20, b"secret"), Knobs())
    node.start(0)
    node.on_deadline(Knobs().hello_wait_ms * 1_000_000)
    members = (Member("n1", "i1"),)
    record = a_group(epoch=2, members=members, state=GroupState.RECOVERING)
    node.restore_map(to_document(a_map(record)))
    node.membership.new_replica(record).log.open(record, 0)
    append = node.take_ready(0).append
    assert append is not None
    node.step(AppendCompleted(append.ticket), 0)
    assert Subscribe("direct", "s1", True) in node.take_ready(0).effects
    body = encode_cbor({"epoch": epoch, "ops": [{"op": "put", "key": b"a", "value": b"1"}]})
    node.step(Received("shard", "s1", body, reply="inbox"), 0)
    (reply,) = [e for e in node.take_ready(0).effects if isinstance(e, Publish)]
    assert decode_cbor(reply.body)["code"] == code
