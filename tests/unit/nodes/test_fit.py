"""Replies that do not fit into a message."""

import json
from types import SimpleNamespace
from typing import Any

import cbor2
import pytest

from bus_kv.core.disk import Unread
from bus_kv.core.effects import Effects
from bus_kv.knobs import Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Sizes
from bus_kv.protocol.codec import Codec, encode_cbor
from bus_kv.protocol.messages.base import FetchPiece
from bus_kv.protocol.replies import BatchResults
from nodes.groups.requests import encode_fitting
from nodes.groups.transport import KEPT_NS, Transport
from nodes.kv.read import read_reply


def batch(*sizes: int) -> BatchResults:
    return {"results": [{"key": b"k", "value": bytes(size)} for size in sizes]}


@pytest.mark.parametrize(
    ("sizes", "left"),
    [([1000] * 8, [1000] * 4), ([3000] * 2 + [10] * 9, [3000] + [10] * 9), ([10] * 9 + [9000], [10] * 9), ([9000], [])],
)
def test_the_last_of_the_large_values_are_dropped(sizes: list[int], left: list[int]) -> None:
    body = encode_fitting(Codec.CBOR, batch(*sizes), 5000)
    assert body is not None
    assert len(body) <= 5000
    results = cbor2.loads(body)["results"]
    assert [len(result["value"]) for result in results if "code" not in result] == left
    failures = {result["code"] for result in results if "code" in result}
    assert failures == {"VALUE_TOO_LARGE"}


def test_results_of_writes_are_never_dropped() -> None:
    assert encode_fitting(Codec.CBOR, {"results": [{"version": [1, 1]}] * 1000}, 5000) is None


def test_gets_of_long_keys_do_not_fail_the_writes_of_their_batch() -> None:
    """A reply repeats the key of a get. VALUE_TOO_LARGE for the whole batch would deny that the write was applied."""
    results: list[Any] = [{"version": [1, 1]}, *[{"key": bytes(1000), "found": False} for _ in range(3)]]
    body = encode_fitting(Codec.JSON, {"results": results}, 7000)
    assert body is not None
    write, *gets = json.loads(body)["results"]
    assert write == {"version": [1, 1]}
    assert [get.get("code") for get in gets] == [None, "VALUE_TOO_LARGE", "VALUE_TOO_LARGE"]


def test_kept_replies_are_shared_and_bounded_in_size_and_time() -> None:
    node: Any = SimpleNamespace(
        now_ns=0, sizes=SIZES, knobs=Knobs(parked_bytes_max=1000), config=SimpleNamespace(secret=b"secret")
    )
    transport, bodies = Transport(node, Effects()), [bytes([i]) * 100 for i in range(12)]

    def kept(numbers: list[int]) -> list[bytes]:
        return [piece for number in numbers if (piece := transport.piece(FetchPiece(number, 0)).piece)]

    numbers = [transport.keep(body) for body in bodies]
    assert {transport.keep(bodies[-1]) for _ in range(20)} == {numbers[-1]}
    transport.forget_replies(KEPT_NS - 1)
    assert kept(numbers) == bodies[2:]
    transport.forget_replies(KEPT_NS)
    assert kept(numbers) == []


SIZES = Sizes(1 << 20)


@pytest.mark.parametrize("count", [1, 2, 60, 1000, SIZES.operations])
@pytest.mark.parametrize("value_bytes", [0, 1, 100, 1000, 1777, 19_000, 20_000, 300_000, SIZES.value])
def test_gets_are_answered_as_far_as_a_reply_goes(count: int, value_bytes: int) -> None:
    record = (b"v" * value_bytes, 2**33, 2**60, 2**41, 2**41)
    reply = read_reply([record] * count, SIZES.entry)
    body = encode_cbor({"batch": reply.to_wire()})
    assert len(body) <= SIZES.message
    answered = reply.outcomes.count(b.FOUND)
    assert answered == count or (answered + 1) * (value_bytes + 100) > SIZES.entry - 48 * count
    assert reply.outcomes[0] == b.FOUND
    assert reply.outcomes.count(b.UNANSWERED) == count - answered


def test_an_unread_value_is_not_answered() -> None:
    records = [(b"v", 1, 5, None, 70), (Unread(1), 1, 6, 9000, 80), None, (Unread(0), 0, 0, None, None)]
    reply = read_reply([*records], SIZES.entry)
    assert reply.outcomes == bytes([b.FOUND, b.UNANSWERED, b.MISSING, b.UNANSWERED])
    assert reply.values == [b"v", None, None, None]
    assert reply.versions() == [(1, 5), None, None, None]
    assert (reply.expires_at, reply.times_ms()) == ({}, [70, None, None, None])


@pytest.mark.parametrize(("field", "following"), [("next", [1, 8]), ("cursor", "1.8")])
def test_a_shortened_history_continues_after_its_last_version(field: str, following: object) -> None:
    """A group's page has `next`, and a gateway's reply has `cursor`."""
    versions = [{"version": [1, seq], "value": bytes(400)} for seq in (9, 8, 7, 6)]
    page: Any = {"key": b"k", "versions": versions, field: None}
    assert encode_fitting(Codec.CBOR, page, 1000)
    assert ([item["version"] for item in page["versions"]], page[field]) == ([[1, 9], [1, 8]], following)
