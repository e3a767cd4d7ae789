"""Plain clients send and receive JSON values unquoted. The tests compare bytes, because a parser would hide a loss."""

import asyncio
import json
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from bus_kv.protocol.batch import Sizes
from tests.support.cluster import Bus, assert_failure, cluster_on
from tests.support.command import DEADLINE_S
from tests.support.replicas import NO_DETECTION

pytestmark = pytest.mark.asyncio(loop_scope="module")

VALUES = [
    b'{"z":1.10,"a":1e400,"z":-0,"big":123456789012345678901234567890}',
    b'{ "key": 1,\n "value_b64": "!", "value_json": [], "ops": 2, "code": "\\u00e9\xc3\xa9" }',
    b'"text"',
    b"null",
    b"1E+2",
    b"[" * 50 + b"]" * 50,
    b'["\\\\","\\"' + b"[" * 99 + b'"' + b",{}" * 99 + b"]",
]
OTHERS = [b"", b"tea", b"007", b"NaN", b'1,"found":false', b'"\\ud800"', b'"\xff"', b"[" * 51 + b"]" * 51, b"[" * 9999]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def bus(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Bus]:
    async with cluster_on(nats_url, tmp_path_factory.mktemp("json"), groups_at=["m"], **NO_DETECTION) as cluster:
        yield cluster.bus


async def send(bus: Bus, verb: str, body: bytes) -> bytes:
    reply = await bus.ask_raw(verb, body, DEADLINE_S)
    assert reply.code is None, reply.fields
    return reply.body


async def reads(bus: Bus, key: str) -> list[bytes]:
    """Return the replies of all verbs that can return the key's value."""
    get = {"op": "get", "key": key}
    requests: list[tuple[str, dict[str, object]]] = [
        ("get", {"key": key}),
        ("get.default.read", {"key": key, "consistency": "one"}),
        ("batch", {"ops": [get]}),
        ("txn", {"ops": [get]}),
        ("txn", {"ops": [get, {"op": "put", "key": "another group", "value": "x"}]}),
        ("scan", {"prefix": key}),
        ("history", {"key": key}),
        ("changes", {"key": key, "values": True}),
        ("changes", {"key": key, "cursor": "beginning"}),
    ]
    return [await send(bus, verb, json.dumps(fields | {"json": True}).encode()) for verb, fields in requests]


@pytest.mark.parametrize("value", VALUES, ids=range(len(VALUES)))
async def test_a_value_is_stored_and_returned_byte_for_byte(bus: Bus, key: str, value: bytes) -> None:
    fields = b'"key":"%s", "value_json" : %s ' % (key.encode(), value)
    operation = b'{"ops":[{"op":"delete","key":"another group"},{"op":"put",%s}]}' % fields
    for verb, body in (("put", b"{%s}" % fields), ("batch", operation), ("txn", operation)):
        await bus.ok("delete", key=key)
        await send(bus, verb, body)
        assert (await bus.ok("get", key=key, codec="cbor"))["value"] == value
    for reply in await reads(bus, key):
        assert b'"value_json":%s,"version"' % value in reply or b'"value_json":%s,"time"' % value in reply


@pytest.mark.parametrize("value", OTHERS, ids=range(len(OTHERS)))
async def test_a_value_that_is_no_json_is_returned_as_usual(bus: Bus, key: str, value: bytes) -> None:
    await bus.ok("put", key=key, value_b64=b64encode(value).decode())
    usual = await bus.ask("get", key=key)
    assert (await bus.ask("get", key=key, json=True)).body == usual.body
    assert not [reply for reply in await reads(bus, key) if b'"value_json"' in reply]


async def test_callers_that_share_a_batch_or_a_poll_each_get_their_own_form(bus: Bus, key: str) -> None:
    cursor = (await bus.ok("changes", key=key))["cursor"]
    wishes = [True, False] * 10
    polls = asyncio.gather(*[bus.ok("changes", key=key, cursor=cursor, wait_ms=4000, json=w) for w in wishes])
    assert (await bus.ok("incr", key=key, by=5, json=True))["value_json"] == 5
    gets = await asyncio.gather(*[bus.ok("get", key=key, json=w) for w in wishes])
    changes = [(reply["changes"] or [get])[0] for reply, get in zip(await polls, gets, strict=True)]
    for results in (gets, changes):
        assert [(r.get("value_json"), r.get("value")) for r in results] == [(5, None), (None, "5")] * 10


async def test_the_largest_value_can_be_read_beside_the_longest_key(bus: Bus) -> None:
    key, value = "\x01" * 4096, json.dumps("x" * (Sizes(bus.client.max_payload).value - 2))
    await bus.ok("put", codec="cbor", key=key, value=value)
    reply, body = (await bus.ask("get", key=key, json=True)).fields, b""
    while reply["slice"]:
        reply = await bus.ok("get", slice=reply["slice"], json=True)
        body += b64decode(reply["data_b64"])
    assert json.loads(body)["value_json"] == json.loads(value)


@pytest.mark.parametrize(
    ("verb", "body", "says"),
    [
        ("put", b'{"key":"k","value":{"a":1}}', "value_json takes any other value"),
        ("put", b'{"key":"k","value":"1","value_json":1}', "value and value_json are both given"),
        ("put", b'{"key":"k","value_json":[1,]}', "not valid JSON"),
        ("put", b'{"key":"k","value_json":NaN}', "not valid JSON"),
        ("put", b'{"key":"k","value_json":"\xff"}', "not valid JSON"),
        ("put", b'{"key":"k","value_json":%s}' % (b"[" * 99_999), "not valid JSON"),
        ("put", b"\xa2ckeyakjvalue_json\x01", "no field 'value_json'"),
        ("batch", b'{"ops":[1,{"op":"put","key":"k","value_json":1}]}', "operation 0 must be a map"),
        ("batch", b'{"ops":[' * 400 + b'{"value_json":1}' + b"]}" * 400, "nested deeper"),
        ("get", b'{"key":"k","value_json":1}', "no field 'value'"),
        ("get", b'{"key":"k","json":1}', "true or false"),
        ("get", b"\xa2ckeyakdjson\xf5", "needs a body in JSON"),
        ("sql", b'{"query":"SELECT 1","json":true}', "no field 'json'"),
    ],
    ids=range(13),
)
async def test_a_mistake_is_named(bus: Bus, verb: str, body: bytes, says: str) -> None:
    assert_failure(await bus.ask_raw(verb, body, DEADLINE_S), "MALFORMED_REQUEST", 400, says=says)
