"""A cheap load generator that sends plain requests at a given rate.

It speaks the NATS protocol directly. A client library needs more CPU to send a request than a node needs to refuse
it, and so could not overload the node.

    python -m tests.support.load nats://127.0.0.1:4222 --rate 17000 --seconds 5
"""

from __future__ import annotations

import argparse
import re
import secrets
import select
import socket
import time
from collections import Counter
from dataclasses import dataclass, field
from urllib.parse import urlsplit

_TICK_S = 0.002
_REPLY = re.compile(rb"(H?)MSG _INBOX\.\w+\.(\d+) 1 [^\r]*\r\n(?:NATS/1\.0\r\nNats-Service-Error: ?([A-Z_]+))?")


@dataclass
class Report:
    """The results of one run."""

    sent: int = 0
    seconds: float = 0.0
    """The time spent sending. Replies may arrive later."""
    ok_s: list[float] = field(default_factory=list)
    """The latency of each successful request."""
    refused_s: list[float] = field(default_factory=list)
    codes: Counter[str] = field(default_factory=Counter)

    @property
    def answered(self) -> int:
        return len(self.ok_s) + len(self.refused_s)

    @property
    def ok_per_s(self) -> float:
        return len(self.ok_s) / self.seconds

    def __str__(self) -> str:
        ok, refused = (_percentiles(times) for times in (self.ok_s, self.refused_s))
        return (
            f"{self.sent / self.seconds:,.0f}/s sent, {self.ok_per_s:,.0f}/s ok ({ok}), refused "
            f"{dict(self.codes)} ({refused}), unanswered {self.sent - self.answered}"
        )


def _percentiles(times_s: list[float]) -> str:
    if not times_s:
        return "-"
    ordered = sorted(times_s)
    p50, p99 = (ordered[int(len(ordered) * share)] * 1000 for share in (0.5, 0.99))
    return f"p50 {p50:.0f} ms, p99 {p99:.0f} ms, max {ordered[-1] * 1000:.0f} ms"


def run_load(
    url: str, subject: str, body: str, *, seconds: float, rate: float = 0.0, window: int = 0, timeout_s: float = 5.0
) -> Report:
    """Send requests for `seconds`, then wait up to `timeout_s` for the remaining replies.

    `%d` in `body` is the request number. With `rate`, send this many requests per second. Otherwise keep `window`
    requests in flight.
    """
    address, inbox = urlsplit(url), f"_INBOX.{secrets.token_hex(4)}"
    with socket.create_connection((address.hostname, address.port or 4222)) as connection:
        connection.sendall(
            b'CONNECT {"verbose":false,"headers":true,"no_responders":true}\r\n'
            + f"SUB {inbox}.* 1\r\nPING\r\n".encode()
        )
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        report, sent_s, rest = Report(), list[float](), b""
        began_s = time.monotonic()
        end_s = began_s + seconds
        while True:
            now_s = time.monotonic()
            if now_s < end_s:
                due = int((now_s - began_s) * rate) if rate else report.answered + window
                connection.sendall(_requests(f"PUB {subject} {inbox}", body, report.sent, due))
                sent_s += [now_s] * (due - report.sent)
                report.sent, report.seconds = max(due, report.sent), now_s - began_s
            elif report.answered >= report.sent or now_s > end_s + timeout_s:
                return report
            if select.select([connection], [], [], _TICK_S)[0]:
                data = rest + connection.recv(1 << 20)
                if b"PING\r\n" in data:
                    connection.sendall(b"PONG\r\n")
                    data = data.replace(b"PING\r\n", b"")  # it would hide the end of the last reply
                # Only the head of a message is parsed, and the head of the last one may be incomplete.
                cut = max(data.rfind(b"MSG _INBOX.") - 1, 0)
                _count(data[:cut], sent_s, report)
                rest = data[cut:]
                if rest.endswith(b"}\r\n"):
                    _count(rest, sent_s, report)
                    rest = b""


def _requests(start: str, body: str, first: int, end: int) -> bytes:
    bodies = [(number, body % number) for number in range(first, end)]
    return "".join([f"{start}.{i} {len(text)}\r\n{text}\r\n" for i, text in bodies]).encode()


def _count(data: bytes, sent_s: list[float], report: Report) -> None:
    now_s = time.monotonic()
    for failed, number, code in _REPLY.findall(data):
        took_s = now_s - sent_s[int(number)]
        if failed:
            report.refused_s.append(took_s)
            report.codes[code.decode() or "NO_RESPONDERS"] += 1
        else:
            report.ok_s.append(took_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url")
    parser.add_argument("--subject", default="bkv.put")
    parser.add_argument("--body", default='{"key":"load-%d","value":"0123456789"}')
    parser.add_argument("--rate", type=float, default=0.0, help="requests a second")
    parser.add_argument("--window", type=int, default=256, help="unanswered ones, without --rate")
    parser.add_argument("--seconds", type=float, default=5.0)
    options = parser.parse_args()
    print(run_load(**vars(options)))


if __name__ == "__main__":
    main()
