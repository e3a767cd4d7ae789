"""A client's writes stay in order when callers are cancelled (C11)."""

from typing import Any

import pytest

from bus_kv.errors import Conflict, OutcomeUnknown
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, BatchReply, decode_batch
from bus_kv.protocol.codec import decode_cbor
from bus_kv.protocol.shard_map import Keyspace
from tests.support.maps import a_map, a_shard
from tests.support.session import Client, Sent

ABORTED = {"code": "PRECONDITION_FAILED", "message": "it was given up", "retry": False}


def batch_of(asked: Sent) -> Batch:
    return decode_batch(decode_cbor(asked.body)["batch"])


def sent(client: Client) -> list[Sent]:
    """Return the sent requests, except map reads."""
    return [asked for asked in client.sent() if not asked.subject.endswith(".map")]


def put(client: Client, value: bytes, key: bytes = b"k") -> list[Sent]:
    client.session.write(b.PUT, key, value, value, client.now_ns)
    return sent(client)


def soon(client: Client) -> list[Sent]:
    """Advance to the next retry and return the sent requests."""
    client.now_ns += 10 * MILLISECOND_NS
    client.session.on_deadline(client.now_ns)
    return sent(client)


def done(client: Client, asked: Sent) -> None:
    count = len(batch_of(asked))
    client.reply(asked, {"batch": BatchReply(bytes([b.REPLACED]) * count, 3, 5).to_wire()})


def refused(client: Client, asked: Sent, failure: Any) -> None:
    count = len(batch_of(asked))
    reply = BatchReply(bytes(count), 3, [0] * count, failures=dict.fromkeys(range(count), failure))
    client.reply(asked, {"batch": reply.to_wire()})


def until_outcome(client: Client) -> None:
    """Advance the clock, without replying, until an operation has an outcome."""
    client.outcomes.clear()
    while not client.outcomes:
        client.now_ns = client.session.next_deadline_ns()
        client.session.on_deadline(client.now_ns)
        assert not any(b"old" in asked.body for asked in sent(client))  # it is not sent again


def unanswered(client: Client, handle: Any = b"old") -> None:
    """Send a put of key k, cancel it, and let it time out."""
    assert len(put(client, b"old")) == 1
    client.session.cancel_write(handle, "default", b"k")
    until_outcome(client)


def test_a_write_cancelled_in_its_queue_is_never_sent() -> None:
    client = Client()
    client.session.write(b.PUT, b"k", b"old", b"old", client.now_ns)
    client.session.cancel_write(b"old", "default", b"k")
    assert sent(client) == []
    (asked,) = put(client, b"new")
    assert batch_of(asked).values == [b"new"]


def test_a_write_waits_for_the_reply_to_a_cancelled_one() -> None:
    client = Client()
    (old,) = put(client, b"old")
    client.session.cancel_write(b"old", "default", b"k")
    assert put(client, b"new") == []
    done(client, old)
    (asked,) = soon(client)
    assert batch_of(asked).values == [b"new"]


def test_an_unanswered_write_is_aborted_before_the_next_one() -> None:
    client = Client()
    unanswered(client)
    (abort,) = put(client, b"new")
    batch = batch_of(abort)
    assert (batch.kinds, batch.keys, [*batch.numbers]) == (bytes([b.ABORT]), [b"k"], [1])
    refused(client, abort, ABORTED)
    (asked,) = soon(client)
    assert batch_of(asked).values == [b"new"]
    done(client, asked)
    assert len(put(client, b"newer")) == 1


def test_a_write_blocked_until_its_deadline_fails_with_a_retriable_conflict() -> None:
    client = Client()
    unanswered(client)
    put(client, b"new")
    until_outcome(client)
    assert [type(outcome) for outcome in client.outcomes] == [Conflict]
    assert client.outcomes[0].retriable


def test_cancelling_a_blocked_write_does_not_block_later_ones() -> None:
    client = Client()
    (old,) = put(client, b"old")
    client.session.cancel_write(b"old", "default", b"k")
    put(client, b"waiting")
    client.session.cancel_write(b"waiting", "default", b"k")
    put(client, b"new")
    done(client, old)
    client.now_ns += SECOND_NS
    client.session.on_deadline(client.now_ns)
    (asked,) = sent(client)
    assert batch_of(asked).values == [b"new"]


def test_a_write_of_unknown_outcome_is_aborted_before_the_next_one() -> None:
    client = Client()
    put(client, b"old")
    client.session.close("the client failed")
    assert [type(outcome) for outcome in client.outcomes] == [OutcomeUnknown]
    (abort,) = put(client, b"new")
    assert batch_of(abort).kinds == bytes([b.ABORT])


@pytest.mark.parametrize(
    ("verb", "fields", "ended"),
    [
        ("put", {"key": "b", "value": "1"}, [(b"b", 0)]),
        ("batch", {"ops": [{"op": "get", "key": "a"}, {"op": "delete", "key": "b"}]}, [(b"b", 1)]),
        ("txn", {"ops": [{"op": "put", "key": key, "value": "1"} for key in ("c", "b")]}, [(b"b", 0)]),
    ],
)
def test_a_cancelled_call_is_aborted_before_its_keys_are_written(
    verb: str, fields: dict[str, Any], ended: list[tuple[bytes, int]]
) -> None:
    client = Client()
    call = client.session.call(verb, {**fields, "request_id": "c:9"}, "call", client.now_ns)
    sent(client)
    client.session.cancel_call(call)
    (abort,) = put(client, b"new", key=b"b")
    batch = batch_of(abort)
    assert [*zip(batch.keys, batch.indexes, strict=True)] == ended
    assert [*batch.numbers] == [9]


def test_a_request_that_is_repeated_does_not_wait_for_itself() -> None:
    client = Client()
    fields = {"ops": [{"op": "put", "key": "k", "value": "1"}], "request_id": "c:9"}
    client.session.cancel_call(client.session.call("batch", fields, "first", client.now_ns))
    sent(client)
    client.session.call("batch", fields, "second", client.now_ns)
    (asked,) = sent(client)
    assert asked.subject == "bkv.batch"


def test_a_cancelled_delete_prefix_is_repeated_before_any_write() -> None:
    client = Client()
    fields = {"ops": [{"op": "delete_prefix", "prefix": "k"}], "request_id": "c:9"}
    call = client.session.call("batch", fields, "call", client.now_ns)
    (first,) = sent(client)
    client.session.cancel_call(call)
    (again,) = put(client, b"new")
    assert (again.subject, again.body) == (first.subject, first.body)
    client.reply(again, {"results": [{"deleted": 1, "version": [3, 5], "more": False}]})
    (asked,) = soon(client)
    assert batch_of(asked).values == [b"new"]


def test_blocked_writes_do_not_delay_other_keys() -> None:
    """The client sends a large send queue in two halves. A blocked first half must not delay the second."""
    client = Client()
    keys = [b"%04d" % i for i in range(1000)]
    ops = [{"op": "put", "key": key, "value": b"old"} for key in keys[:600]]
    client.session.cancel_call(client.session.call("batch", {"ops": ops}, "call", client.now_ns))
    client.session.submit_many(b.PUT, keys, [b"new"] * 1000, [*keys], client.now_ns, "default", None, None)
    batches = [batch_of(asked) for asked in sent(client) if asked.subject != "bkv.batch"]
    assert keys[600:] == [key for batch in batches if batch.kinds[0] == b.PUT for key in batch.keys]


def test_an_atomic_batch_of_unknown_outcome_is_aborted_before_the_next_write() -> None:
    client = Client()
    fields = {"ops": [{"op": "put", "key": b"k", "value": b"late"}], "atomic": True}
    client.session.call("batch", fields, "batch", client.now_ns)
    assert len(sent(client)) == 1
    until_outcome(client)
    (asked,) = put(client, b"new")
    assert batch_of(asked).kinds == bytes([b.ABORT])


def test_a_transaction_cancelled_before_the_first_map_is_aborted_at_its_deciding_key() -> None:
    client, keys = Client(a_map(a_shard(), keyspace=Keyspace("hash"))), [b"a", b"b", b"c", b"d"]
    session, deciding_key = client.session, min(keys, key=Keyspace("hash").token_of)
    assert deciding_key != min(keys)
    known, session.map = session.map, None
    operations = [{"op": "put", "key": key, "value": b"old"} for key in keys]
    session.cancel_call(session.call("txn", {"ops": operations}, "txn", 0))
    sent(client)
    session.map = known
    (abort,) = put(client, b"new", b"a")
    assert (batch_of(abort).kinds, batch_of(abort).keys) == (bytes([b.ABORT]), [deciding_key])
