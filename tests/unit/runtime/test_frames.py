"""Splitting the reads of a socket: they may end anywhere, and any client chooses bodies, headers and subjects."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from bus_kv.runtime.frames import Splitter, frame, frames, header_block, parse_headers


@dataclass(eq=False)
class Receiver:
    gathers: bool


RECEIVERS = {b"1_0": Receiver(gathers=True), b"1_1": Receiver(gathers=True), b"2_0": Receiver(gathers=False)}
TRICKY = st.lists(st.sampled_from([b"\r", b"\n", b"\r\n", b" ", b"MSG a 1_0 1\r\n", b"PING", b":", b"\xff", b"x"]))
CONTENT = TRICKY.map(b"".join)
MESSAGES = st.tuples(
    st.sampled_from([b"a", b"b.c", b"a\x0bb"]),
    st.sampled_from([*RECEIVERS, b"7"]),
    st.sampled_from([b"", b"_INBOX.1", b"12"]),
    CONTENT,
    CONTENT,
)
LINES = st.sampled_from([b"PING\r\n", b"PONG\r\n", b'INFO {"a": "1 2 3 4"}\r\n', b"-ERR 'a b c d'\r\n"])


def delivery(subject: bytes, sid: bytes, reply: bytes, headers: bytes, body: bytes) -> bytes:
    """Return a message as a server delivers it."""
    return frame(b" ".join([subject, sid, reply]).strip(b" "), body, headers).replace(b"PUB", b"MSG", 1)


STREAM = [(b"b.c" if i % 50 == 7 else b"a", b"1_%d" % (i % 2), b"r%d" % i, b"", b"{}" * (i % 9)) for i in range(200)]
"""Enough small requests for a read to be split by its lines."""
REQUESTS = st.tuples(st.sampled_from([b"a", b"MSG", b"d"]), st.just(b"1_0"), st.just(b"5"), st.just(b""), CONTENT)


@given(st.booleans(), st.lists(MESSAGES | LINES | REQUESTS, max_size=8), st.lists(st.integers(0, 400)))
@example(True, [], [])
@example(True, [(b"a", b"1_0", b"5", b"", b"x\r\nMSG a 1_0 5 %b\r\ny" % (b"1" * 5000))], [])
@example(True, [(b"a", b"1_0", b"5", b"", b"x\r\nMSG a 1_0 5 1\r\ny")], [])
@example(True, [(b"a", b"1_0", b"5", b"", b"x\r\nyz")], [18])
@example(True, [(b"a", b"2_0", b"5", b"", b"x")] * 2, [])
@example(True, [(b"a", b"1_0", b"", b"NATS/1.0", b"x")], [])
def test_each_message_arrives_once_and_in_order_wherever_the_reads_end(
    follows_stream: bool, sent: list[Any], ends: list[int]
) -> None:
    if follows_stream:
        sent, ends = STREAM + sent, [sum([len(delivery(*each)) for each in STREAM]) + end for end in ends]
    pieces = [item if type(item) is bytes else delivery(*item) for item in sent]
    stream, splitter = b"".join(pieces), Splitter(RECEIVERS)
    got, others = [], b""
    for start, end in pairwise([0, *sorted(ends), len(stream) + 400]):
        found, rest = splitter.split(stream[start:end])
        others += rest
        for receiver, messages in found:
            assert receiver.gathers or len(messages.bodies) == 1
            for i, body in enumerate(messages.bodies):
                got.append((receiver.gathers and messages.subject, messages.replies[i], messages.headers.get(i), body))

    ours = [item for item in sent if type(item) is tuple and item[1] in RECEIVERS]
    expected = [
        (RECEIVERS[sid].gathers and subject, reply, parse_headers(headers) if headers else None, body)
        for subject, sid, reply, headers, body in ours
    ]
    for column in {row[0] for row in got + expected}:
        assert [row for row in got if row[0] == column] == [row for row in expected if row[0] == column]
    assert others == b"".join([piece for item, piece in zip(sent, pieces, strict=True) if item not in ours])


def test_requests_on_one_subject_form_one_column_although_others_lie_between() -> None:
    subjects = [(b"get", b"1_0"), (b"put", b"1_0"), (b"get", b"1_1")]
    found, _ = Splitter(RECEIVERS).split(b"".join([delivery(*each, b"r", b"", b"{}") for each in subjects]))
    assert [(messages.subject, len(messages.bodies)) for _, messages in found] == [(b"get", 2), (b"put", 1)]


@pytest.mark.parametrize("line", [b"MSG a 1_0 r x", b"MSG a 1_0 -5", b"MSG a", b"HMSG a 1_0 r x 5"])
def test_a_line_that_is_not_the_protocol_is_an_error(line: bytes) -> None:
    with pytest.raises(ValueError):  # noqa: PT011
        Splitter(RECEIVERS).split(line + b"\r\nhello\r\n")


@pytest.mark.parametrize("addresses", [[b"a", b"b", b"c"], [b"a", b"", b"c"]])
@pytest.mark.parametrize("bodies", [[b"no\0"] * 3, [b"no", b"other", b"no"]])
@pytest.mark.parametrize("headers", [b"", header_block({"a": "b"})])
def test_each_address_gets_its_body(addresses: list[bytes], bodies: list[bytes], headers: bytes) -> None:
    expected = [frame(address, body, headers) for address, body in zip(addresses, bodies, strict=True) if address]
    assert b"".join(frames(addresses, bodies, headers)) == b"".join(expected)


def test_headers_are_read_as_they_were_written_and_cannot_break_a_frame() -> None:
    assert parse_headers(header_block({"a": "b: c", "d": "e\r\nf: g"})) == {"a": "b: c", "d": "e f: g"}
    assert parse_headers(b"NATS/1.0 503\r\n\r\n") == {"Status": "503"}
    timeout = parse_headers(b"NATS/1.0 408 Request Timeout\r\nNats-Pending-Messages: 1\r\n\r\n")
    assert timeout == {"Status": "408", "Description": "Request Timeout", "Nats-Pending-Messages": "1"}
