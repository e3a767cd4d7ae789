"""A client's refresh finds few bytes ahead of it, whatever else the client writes (C15)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from bus_kv.coordination.port import Write, batch_of
from bus_kv.core.machine import Responded, SendRequest
from bus_kv.errors import Overloaded, PreconditionFailed
from bus_kv.protocol import batch as b
from bus_kv.protocol.codec import encode_cbor
from tests.support.session import Client, Sent, shard_map

COUNT, VALUE, AHEAD_BYTES_MAX = 60, bytes(200_000), 5 << 20
VERBS = ["put", "txn", "batch"]


class Loader(Client):
    def __init__(self, verb: str) -> None:
        super().__init__()
        for key in [b"%d" % i for i in range(COUNT)]:
            if verb == "put":
                self.session.write(b.PUT, key, VALUE, "bulk", 0)
            else:
                self.session.call(verb, {"ops": [{"op": "put", "key": key, "value": VALUE}]}, "bulk", 0)

    def sent(self) -> list[Sent]:
        """Return whole messages."""
        effects = self.session.take_ready(self.now_ns).effects
        return [Sent(e.correlation, e.subject, e.body) for e in effects if isinstance(e, SendRequest)]


@pytest.mark.parametrize("verb", VERBS)
def test_retries_stay_within_the_window_and_every_write_gets_its_turn(verb: str) -> None:
    client = Loader(verb)
    for failure in (Overloaded("full"), PreconditionFailed("the last word")):
        sent = client.later(500)
        while sent:
            assert sum([len(message.body) for message in sent]) < AHEAD_BYTES_MAX
            client.session.step(Responded(sent.pop(0).correlation, encode_cbor(failure.to_body())), client.now_ns)
            sent += client.sent()
    assert ["the last word" in str(outcome) for outcome in client.outcomes] == [True] * COUNT


@pytest.mark.parametrize("verb", VERBS)
@pytest.mark.parametrize("is_closed", [False, True])
def test_writes_that_wait_for_the_window_end(verb: str, is_closed: bool) -> None:
    client = Loader(verb)
    client.sent()
    if is_closed:
        client.session.close("closed")
        assert not client.sent()
    for _ in range(0 if is_closed else 30):
        client.later(1000)
    assert (len(client.outcomes), client.session.outstanding) == (COUNT, 0)


@pytest.mark.parametrize("silent_ms", [0, 300])
def test_a_refresh_leaves_at_once(silent_ms: int) -> None:
    client = Loader("put")
    client.sent()
    client.later(silent_ms)
    refresh_round = batch_of([Write(b.REFRESH, b"of a lock", None, (3, 1), 10_000)])
    client.session.submit_together(refresh_round, "default", ["refresh round"], client.now_ns)
    client.session.write(b.REFRESH, b"of a caller", None, "call", client.now_ns, condition=(3, 1), ttl_ms=10_000)
    [message] = client.sent()
    assert b"of a lock" in message.body
    assert b"of a caller" in message.body


def test_writes_without_a_reply_stay_in_the_window() -> None:
    client = Loader("txn")
    ahead = client.sent()
    for _ in range(25):
        client.session.on_sign_of_life("n1", client.now_ns)
        ahead += client.later(100)
    assert sum([len(message.body) for message in ahead]) < AHEAD_BYTES_MAX


@pytest.mark.parametrize(
    ("format", "keyspace", "subject"),
    [(2, "", "n1.request"), (3, "", "n1~refresh.request"), (3, "default", "n1~refresh.request.default")],
)
def test_refreshes_have_their_own_subject_once_all_nodes_know_it(format: int, keyspace: str, subject: str) -> None:
    session = Client(replace(shard_map(7), format=format), keyspace).session
    session.write(b.REFRESH, b"k", None, "call", 0, condition=(3, 1), ttl_ms=10_000)
    assert [e.subject for e in session.take_ready(0).effects if isinstance(e, SendRequest)] == [f"bkv.node.{subject}"]
