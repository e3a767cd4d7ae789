"""Calls for all shards and keyspaces of a group share a batch, but fail independently."""

from __future__ import annotations

import weakref

import pytest

from bus_kv.errors import MalformedRequest, WrongShard
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, BatchReply, decode_batch
from bus_kv.protocol.codec import decode_cbor
from bus_kv.protocol.requests import CheckedTxn, DeletePrefixRequest
from bus_kv.protocol.shard_map import Keyspace
from bus_kv.protocol.verbs import parse_shard_scan
from nodes.gateway.pages import Page
from tests.support.maps import a_deleted_range, a_group, a_map, a_shard
from tests.support.session import Client, Sent

PLACES = [("default", b"a"), ("other", b"a"), ("default", b"z")]


@pytest.fixture
def client() -> Client:
    shards = a_shard("s1", end=b"m"), a_shard("s2", b"m"), a_shard("s3", keyspace="other")
    keyspaces = {"default": Keyspace(), "other": Keyspace(number=2)}
    return Client(a_map(*shards, version=7, keyspaces=keyspaces))


def batch_of(asked: Sent) -> Batch:
    return decode_batch(decode_cbor(asked.body)["batch"])


def put_all(client: Client) -> list[Sent]:
    for keyspace, key in PLACES:
        client.session.write(b.PUT, key, b"v", "put", 0, keyspace)
    return client.sent()


def test_puts_share_a_batch_and_their_receipts_name_their_own_shards(client: Client) -> None:
    (asked,) = put_all(client)
    assert [*zip(batch_of(asked).keyspaces, batch_of(asked).keys, strict=True)] == PLACES
    client.reply(asked, {"batch": BatchReply(bytes([b.CREATED]) * 3, 1, 5).to_wire()})
    assert [receipt.shard for receipt in client.outcomes] == ["s1", "s3", "s2"]


def test_a_shard_that_its_group_keeps_refusing_does_not_hold_up_the_others(client: Client) -> None:
    sent = put_all(client)
    for _ in range(2):
        (asked,) = sent
        client.reply(asked, WrongShard("not yet").to_body())
        client.now_ns = client.session.next_deadline_ns()
        client.session.on_deadline(client.now_ns)
        sent = [asked for asked in client.sent() if asked.subject == "g1"]
    assert [[*batch_of(asked).numbers] for asked in sent] == [[1], [2], [3]]


def test_256_transactions_are_sent_in_two_batches(client: Client) -> None:
    operations = [{"op": "put", "keyspace": n, "key": key, "value": b"v"} for n, key in PLACES]
    for _ in range(256):
        client.session.call("txn", {"ops": operations}, "txn", 0)
    assert [len(batch_of(asked).transactions()) for asked in client.sent()] == [128, 128]


def test_a_repeated_delete_prefix_visits_the_group_of_a_deleted_shard() -> None:
    was = a_deleted_range(b"", b"ab")
    map = a_map(a_group("g1"), a_shard("s2", b"ab", group="g2"), was=(was,))
    assert Page(DeletePrefixRequest("default", None, b"a", b"b", request_id=("c", 1))).route(map) == "g1"


@pytest.mark.parametrize("wrong", [{"count_only": True}, {"start": bytes(5000)}])
def test_a_delete_prefix_that_cannot_be_logged_is_refused(wrong: dict[str, object]) -> None:
    with pytest.raises(MalformedRequest):
        parse_shard_scan({"erase": ["c", 1], **wrong})


def two_puts() -> CheckedTxn:
    operations = [{"op": "put", "key": key, "value": b"v"} for key in (b"a", b"z")]
    return CheckedTxn(reads=[], ops=operations, keyspace="default", request_id="c:1")


def test_a_transaction_whose_keys_have_moved_apart_goes_to_a_gateway(client: Client) -> None:
    client.session.call("txn", two_puts(), "txn", 0)
    [asked] = client.sent()
    shards = a_shard("s1", end=b"m"), a_shard("s2", b"m", group="g2")
    client.session.on_map(a_map(*shards, a_group(), a_group("g2"), version=8), 0)
    client.reply(asked, WrongShard("moved").to_body())
    assert client.later(10) == []
    [again] = client.later(100)
    assert (again.subject, decode_cbor(again.body)) == ("bkv.txn", two_puts())


def test_a_committed_transaction_is_freed_without_the_garbage_collector(client: Client) -> None:
    call = weakref.ref(client.session.call("txn", two_puts(), "txn", 0))
    [asked] = client.sent()
    client.reply(asked, {"batch": BatchReply(bytes([b.MISSING, b.CREATED, b.CREATED]), 1, [0, 1, 2]).to_wire()})
    assert (client.outcomes[0]["committed"], call()) == (True, None)
