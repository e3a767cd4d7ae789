"""The table of requests to nodes: what a caller gets, whatever the node does."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.effects import Effects
from bus_kv.core.machine import Responded
from bus_kv.core.node_calls import NO_ANSWER, REQUESTS_MAX, NodeCalls
from bus_kv.protocol.codec import decode_cbor
from bus_kv.protocol.messages.base import Large, Piece, Refused, encode
from bus_kv.protocol.messages.shards import CountKeys, KeyCount, Middle
from bus_kv.protocol.ranges import ALL_TOKENS
from bus_kv.subjects import Subjects

if TYPE_CHECKING:
    from bus_kv.errors import BusKVError

REQUEST, COUNT = CountKeys("g1", ALL_TOKENS), KeyCount(5)


class Server(Effects):
    def __init__(self, has_detector: bool = True) -> None:
        super().__init__()
        self.now_ns = 0
        self.sent: list[Any] = self
        self.problems: list[str] = []
        self.replies: list[KeyCount | Refused] = []
        self.calls = NodeCalls(
            lambda: self.now_ns, self, Subjects(), 100, self.on_unreachable if has_detector else None
        )

    def drop(self, kind: str, error: BusKVError) -> None:
        self.problems.append("malformed")

    def on_unreachable(self, node: str) -> None:
        self.problems.append(f"{node} is unreachable")

    def answer(self, body: bytes | None, request: int = -1) -> bool:
        return self.calls.on_responded(Responded(self.sent[request].correlation, body))


@pytest.mark.parametrize(
    ("body", "replies", "problems"),
    [
        (encode(COUNT), [COUNT], []),
        (encode(Refused("no")), [Refused("no")], []),
        (encode(Middle(None)), [], ["malformed"]),
        (b"junk", [], ["malformed"]),
        (None, [], ["n1 is unreachable"]),
    ],
)
def test_a_caller_gets_only_the_declared_reply_or_a_refusal(body: bytes | None, replies: list, problems: list) -> None:
    server = Server()
    server.calls.ask("n1", REQUEST, server.replies.append)
    assert server.answer(body)
    assert not server.answer(encode(COUNT)), "a request has one reply"
    assert (server.replies, server.problems) == (replies, problems)


def test_a_call_ends_exactly_once() -> None:
    server = Server()
    for node in ("n1", "n2", "n3", "n4"):
        server.calls.call(node, REQUEST, server.replies.append, timeout_ns=10)
    server.answer(encode(COUNT), 0)
    server.answer(b"junk", 1)
    server.calls.give_up("n3")
    server.calls.on_deadline(9)
    assert server.calls.is_busy
    server.calls.on_deadline(10)
    server.answer(encode(COUNT), 2)
    server.answer(encode(COUNT), 3)
    assert server.replies == [COUNT, Refused("its reply is malformed"), NO_ANSWER, NO_ANSWER]
    assert not server.calls.is_busy


@pytest.mark.parametrize(("has_detector", "replies"), [(False, [Refused("it is not running"), COUNT]), (True, [COUNT])])
def test_no_responders_ends_at_most_its_own_call(has_detector: bool, replies: list) -> None:
    server = Server(has_detector)
    for _ in range(2):
        server.calls.call("n1", REQUEST, server.replies.append, timeout_ns=10)
    server.answer(None, 0)
    server.answer(encode(COUNT), 1)
    assert server.replies == replies


def test_a_flood_of_requests_drops_the_oldest() -> None:
    server = Server()
    for _ in range(REQUESTS_MAX + 1):
        server.calls.send("n1", b"", lambda _body: None)
    assert [server.answer(None, request) for request in (0, 1)] == [False, True]


def test_requests_without_a_reply_are_forgotten() -> None:
    server = Server()
    for server.now_ns in (0, 1, 100):
        server.calls.ask("n1", REQUEST, server.replies.append)
    assert [server.answer(encode(COUNT), request) for request in range(3)] == [False, True, True]


@pytest.mark.parametrize("last", ["the rest", "gone", "another type"])
def test_a_large_reply_is_fetched_in_pieces(last: str) -> None:
    server, body = Server(), encode(COUNT)
    server.calls.ask("n1", REQUEST, server.replies.append)
    server.answer(encode(Large("n1", 7, len(body))))
    server.answer(encode(Piece(body[:4])))
    assert decode_cbor(server.sent[-1].body) == {"type": "piece", "number": 7, "from": 4}
    server.answer(encode({"the rest": Piece(body[4:]), "gone": Piece(b""), "another type": COUNT}[last]))
    assert (server.replies, len(server.sent)) == ([COUNT] * (last == "the rest"), 3)
