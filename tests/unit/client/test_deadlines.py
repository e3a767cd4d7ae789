"""Calls with different time limits share send queues and messages, and each ends at its own deadline (C4)."""

import pytest

from bus_kv.errors import KeyspaceUnknown, OutcomeUnknown, ShardUnavailable
from bus_kv.knobs import MILLISECOND_NS, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.codec import unshaped
from tests.support.session import Client, Sent, shard_map


def put(client: Client, key: bytes, timeout_ms: int = 0) -> None:
    client.session.write(b.PUT, key, b"v", key, client.now_ns, timeout_ns=timeout_ms * MILLISECOND_NS)


def commit(client: Client, key: bytes, timeout_ms: int = 0) -> None:
    fields = {"ops": [{"op": "put", "key": key, "value": b"v"}]}
    client.session.call("txn", fields, key, client.now_ns, timeout_ns=timeout_ms * MILLISECOND_NS)


def batch(client: Client, key: bytes, timeout_ms: int = 0) -> None:
    fields = {"ops": [{"op": "put", "key": key, "value": b"v"}]}
    client.session.call("batch", fields, key, client.now_ns, timeout_ns=timeout_ms * MILLISECOND_NS)


def bytes_sent(client: Client, duration_ms: int) -> bytes:
    """Let time pass without any reply."""
    sent = b""
    for _ in range(duration_ms // 10):
        client.now_ns += 10 * MILLISECOND_NS
        if client.session.next_deadline_ns() <= client.now_ns:
            client.session.on_deadline(client.now_ns)
        sent += b"".join([getattr(effect, "body", b"") for effect in client.session.take_ready(client.now_ns).effects])
    return sent


@pytest.mark.parametrize("write", [put, commit, batch])
def test_each_write_ends_at_its_own_deadline_and_is_not_sent_afterwards(write):
    client = Client()
    write(client, b"patient", 30_000)
    write(client, b"hurried", 50)
    write(client, b"ordinary")
    assert b"hurried" in bytes_sent(client, 40)
    assert client.outcomes == []
    assert bytes_sent(client, 100) == b"", "the attempt of the others goes on"
    assert [(type(error), error.request_id) for error in client.outcomes] == [(OutcomeUnknown, "c:2")]
    assert b"hurried" not in bytes_sent(client, 13_000)
    assert [error.request_id for error in client.outcomes] == ["c:2", "c:3"]
    assert b"patient" in bytes_sent(client, 16_860)
    assert [error.request_id for error in client.outcomes] == ["c:2", "c:3", "c:1"]
    assert b"patient" not in bytes_sent(client, 2000)
    assert (len(client.outcomes), client.session.outstanding) == (3, 0)


def test_a_write_that_times_out_in_its_queue_is_never_sent():
    client = Client(knobs=Knobs(client_window_messages=1))
    client.put()
    put(client, b"ordinary")
    put(client, b"hurried", 50)
    sent = bytes_sent(client, 50)
    assert [*map(type, client.outcomes)] == [ShardUnavailable]
    sent += bytes_sent(client, 10_000)
    assert (b"ordinary" in sent, b"hurried" in sent) == (True, False)


@pytest.mark.parametrize("write", [put, commit, batch])
def test_a_write_that_times_out_while_the_connection_is_stalled_is_never_sent(write):
    client = Client()
    client.session.set_stalled(True, 0)
    write(client, b"ordinary")
    write(client, b"hurried", 50)
    assert bytes_sent(client, 50) == b""
    assert [*map(type, client.outcomes)] == [ShardUnavailable]
    client.session.set_stalled(False, client.now_ns)
    sent = bytes_sent(client, 10)
    assert (b"ordinary" in sent, b"hurried" in sent) == (True, False)


@pytest.mark.parametrize("timeout_ms", [1000, 60_000])
def test_a_keyspace_is_unknown_only_by_a_map_that_is_newer_than_the_call(timeout_ms: int):
    client = Client()
    client.later(1)
    client.session.get(b"k", "get", client.now_ns, "new", timeout_ns=timeout_ms * MILLISECOND_NS)
    asked: list[Sent] = client.sent()
    assert client.outcomes == []
    client.reply(asked[0], unshaped(shard_map(7).public()))
    client.later(100)
    assert [*map(type, client.outcomes)] == [KeyspaceUnknown]
