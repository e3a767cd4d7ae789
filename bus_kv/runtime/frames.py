"""The NATS wire protocol for messages, without I/O: splitting what a socket reads, and building what it writes.

See https://docs.nats.io/reference/reference-protocols/nats-protocol. A read of the socket is split once, into columns.
So a message costs no object and no function call.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Generic, Protocol, TypeVar

from bus_kv.core.machine import Messages

STATUS = "Status"
"""The name under which `parse_headers` returns the code of a status message, such as "503" for "no responders"."""
SAMPLE_BYTES, SHORT_LINES_MIN = 4096, 16
"""A read that begins with this many lines in this many bytes is taken for a stream of small requests."""


class Receiver(Protocol):
    gathers: bool
    """Whether its messages may overtake those on other subjects, to join an earlier column."""


R = TypeVar("R", bound=Receiver)


class Splitter(Generic[R]):
    """Splits the bytes of one connection. A read may end anywhere."""

    def __init__(self, receivers: Mapping[bytes, R]) -> None:
        """`receivers` maps subscription ids to their receivers. The caller may change it between reads."""
        self._receivers = receivers
        self._unfinished: list[bytes] = []
        """The pieces of a frame whose end has not arrived."""
        self._missing_bytes = 0

    def split(self, data: bytes) -> tuple[list[tuple[R, Messages]], bytes]:
        """Return the complete messages for each receiver, and all other complete frames, such as PING.

        Raises ValueError if the bytes are not the protocol.
        """
        if self._unfinished:
            self._unfinished.append(data)
            self._missing_bytes -= len(data)
            if self._missing_bytes > 0:
                return [], b""
            data, self._unfinished = b"".join(self._unfinished), []
        found: list[tuple[R, Messages]] = []
        gathered: dict[bytes, Messages] = {}
        others: list[bytes] = []
        receivers, size, at, missing_bytes = self._receivers, len(data), 0, 0
        if size > SAMPLE_BYTES and data.count(b"\r\n", 0, SAMPLE_BYTES) >= SHORT_LINES_MIN:
            at = self._split_lines(data, gathered, found)
        while (start := data.find(b"\r\n", at) + 2) > 1:
            # A subject may contain a vertical tab or a form feed, which `split` without an argument takes for a space.
            words, header_bytes = data[at : start - 2].split(b" "), 0
            if len(words) == 5 and words[0] == b"MSG":
                _, subject, sid, reply, length = words
            elif words[0] in (b"MSG", b"HMSG"):
                kind, subject, sid, *rest, length = filter(None, words)
                header_bytes = int(rest.pop()) if kind == b"HMSG" and rest else 0
                reply = rest[0] if rest else b""
            else:
                others.append(data[at:start])
                at = start
                continue
            end = start + int(length)
            if not start <= end <= size - 2:
                if end < start:
                    raise ValueError("a message has a negative length")
                missing_bytes = end + 2 - size
                break
            if (receiver := receivers.get(sid)) is None:
                others.append(data[at : end + 2])
            else:
                if (messages := gathered.get(subject)) is None or not receiver.gathers:
                    messages = Messages(subject, [], [], {})
                    found.append((receiver, messages))
                    if receiver.gathers:
                        gathered[subject] = messages
                if header_bytes:
                    messages.headers[len(messages.bodies)] = parse_headers(data[start : start + header_bytes])
                    start += header_bytes
                messages.replies.append(reply)
                messages.bodies.append(data[start:end])
            at = end + 2
        if at < size:
            self._unfinished, self._missing_bytes = [data[at:]], missing_bytes
        return found, b"".join(others)

    def _split_lines(self, data: bytes, gathered: dict[bytes, Messages], found: list[tuple[R, Messages]]) -> int:
        """Take all complete messages at once, in half the time, and return where they end. Otherwise return 0.

        Each must be a request without headers, for a receiver that gathers, with no line break in its body. The first
        line begins a frame. If it has five words and states the length of the second, the third begins a frame too.
        """
        lines = data.split(b"\r\n")
        count = (len(lines) - 1) // 2
        words, bodies = b" \n ".join(lines[: 2 * count : 2]).split(b" "), lines[1 : 2 * count : 2]
        kinds, subjects, sids, replies, lengths, breaks = [words[i::6] for i in range(6)]
        if kinds != [b"MSG"] * count or breaks != [b"\n"] * (count - 1):
            return 0
        if b" ".join(lengths) + b" " != b"%d " * count % (*map(len, bodies),):  # `int` may raise for a piece of a body
            return 0
        if not all([sid in self._receivers and self._receivers[sid].gathers for sid in {*sids}]):
            return 0
        start = 0
        for subject, run in groupby(subjects):
            if subject not in gathered:
                gathered[subject] = Messages(subject, [], [], {})
                found.append((self._receivers[sids[start]], gathered[subject]))
            end = start + len([*run])
            gathered[subject].replies += replies[start:end]
            gathered[subject].bodies += bodies[start:end]
            start = end
        return len(data) - len(b"\r\n".join(lines[2 * count :]))


def parse_headers(block: bytes) -> dict[str, str]:
    """Return the headers of a message. The server passes on any bytes, so a line that is no header is skipped."""
    first, *lines = block.decode(errors="replace").split("\r\n")
    headers = {}
    for line in lines:
        name, colon, value = line.partition(":")
        if colon:
            headers[name.strip()] = value.strip()
    if status := first.split(maxsplit=2)[1:]:  # NATS/1.0 408 Request Timeout
        headers |= zip((STATUS, "Description"), status, strict=False)
    return headers


def header_block(headers: Mapping[str, str]) -> bytes:
    """Encode headers. A line break in a value becomes a space."""
    lines = [f"{name}: {' '.join(value.splitlines())}\r\n" for name, value in headers.items()]
    return f"NATS/1.0\r\n{''.join(lines)}\r\n".encode()


def frame(address: bytes, body: bytes, headers: bytes) -> bytes:
    """Build one message. `address` is the subject, and after a space the reply subject, if there is one."""
    if headers:
        return b"HPUB %b %d %d\r\n%b%b\r\n" % (address, len(headers), len(headers) + len(body), headers, body)
    return b"PUB %b %d\r\n%b\r\n" % (address, len(body), body)


def frames(addresses: Sequence[bytes], bodies: Sequence[bytes], headers: bytes) -> list[bytes]:
    """Build a message for each address that is not empty. Only the joined result consists of whole frames."""
    if len(bodies) > 1 and bodies[0] is bodies[-1] and bodies.count(bodies[0]) == len(bodies) and all(addresses):
        # The refusals of a flood differ only in their addresses.
        start, end = frame(b"\0", bodies[0], headers).split(b"\0", 1)
        return [start, (end + start).join(addresses), end]
    pairs = zip(addresses, bodies, strict=True)
    if headers:
        return [frame(address, body, headers) for address, body in pairs if address]
    return [b"PUB %b %d\r\n%b\r\n" % (address, len(body), body) for address, body in pairs if address]
