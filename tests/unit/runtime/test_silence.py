"""When a process leaves its NATS server. The sockets are fakes, and the event loop has a virtual clock."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from bus_kv.knobs import SECOND_NS
from bus_kv.runtime import silence
from bus_kv.runtime.silence import Address, SilenceWatch
from tests.support.virtual_loop import VirtualLoop

if TYPE_CHECKING:
    from collections.abc import Callable

    import pytest

OTHER = ("other", 4222)
FAULT_S, END_S = 10.0, 60.0


@dataclass
class Socket:
    """A server that answers no ping from FAULT_S on, for `stall_s`."""

    stall_s: float = END_S
    round_trip_s: float = 0.001
    others: list[Address] = field(default_factory=lambda: [OTHER])
    others_greet: bool = True
    backlog: Callable[[float], float] = lambda _: 0
    """Bytes, by the seconds since the fault."""
    loop: VirtualLoop = field(default_factory=VirtualLoop)
    read_ns: int = 0
    written_bytes: int = 0
    has_written: bool = False
    pings: int = 0

    def now_ns(self) -> int:
        return int(self.loop.now_s * SECOND_NS)

    def backlog_bytes(self) -> int:
        return max(int(self.backlog(self.loop.now_s - FAULT_S)), 0)

    def other_addresses(self) -> list[Address]:
        return self.others

    def ping(self) -> asyncio.Future[object]:
        def answer() -> None:
            self.read_ns = self.now_ns()
            pong.set_result(True)

        self.pings += 1
        pong, now_s = self.loop.create_future(), self.loop.now_s
        self.loop.call_at(
            (now_s if now_s < FAULT_S else max(now_s, FAULT_S + self.stall_s)) + self.round_trip_s, answer
        )
        return pong

    def left_after_s(self, monkeypatch: pytest.MonkeyPatch, *, awaits_requests: bool = True) -> float | None:
        """Return how long after the fault the watch gives the server up, or None if it stays."""

        async def first_to_greet(addresses: list[Address], _: object) -> Address | None:
            await asyncio.sleep(2 * self.round_trip_s)
            return addresses[0] if self.others_greet else None

        monkeypatch.setattr(silence, "uptime_ns", self.now_ns)
        monkeypatch.setattr(silence, "_first_to_greet", first_to_greet)
        watch = SilenceWatch(self, "id", awaits_requests=awaits_requests)
        try:
            assert self.loop.run_until_complete(asyncio.wait_for(watch.until_silent(), END_S)) == OTHER
            return self.loop.now_s - FAULT_S
        except TimeoutError:
            return None
        finally:
            self.loop.close()


def test_a_server_process_leaves_before_a_coordinator_would_declare_it_down(monkeypatch: pytest.MonkeyPatch) -> None:
    assert 0.4 < (Socket().left_after_s(monkeypatch) or 0) < 0.7


def test_a_client_leaves_as_soon_if_it_has_sent_something_and_pings_rarely_if_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    waiting, idle = Socket(has_written=True), Socket()
    assert 0.4 < (waiting.left_after_s(monkeypatch, awaits_requests=False) or 0) < 0.7
    assert 0.4 < (idle.left_after_s(monkeypatch, awaits_requests=False) or 0) < 3
    assert idle.pings <= FAULT_S / 2 + 2


def test_the_only_server_is_neither_pinged_nor_left(monkeypatch: pytest.MonkeyPatch) -> None:
    socket = Socket(others=[])
    assert (socket.left_after_s(monkeypatch), socket.pings) == (None, 0)


def test_a_process_that_reaches_no_other_server_either_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    assert Socket(others_greet=False).left_after_s(monkeypatch) is None


def test_a_distant_server_may_stall_for_longer(monkeypatch: pytest.MonkeyPatch) -> None:
    assert Socket(stall_s=1, round_trip_s=0.08).left_after_s(monkeypatch) is None
    assert Socket(stall_s=1).left_after_s(monkeypatch) is not None


def test_a_ping_may_wait_behind_a_backlog_only_while_the_server_takes_it(monkeypatch: pytest.MonkeyPatch) -> None:
    assert Socket(stall_s=5, backlog=lambda s: (5 - s) * 1e6).left_after_s(monkeypatch) is None
    assert (Socket(backlog=lambda _: 5e6).left_after_s(monkeypatch) or END_S) < 0.7


def test_a_pause_of_the_whole_machine_is_no_silence_of_its_server(monkeypatch: pytest.MonkeyPatch) -> None:
    socket = Socket(stall_s=5.35)  # the server needs a moment longer to go on
    socket.loop.call_at(FAULT_S + 0.25, setattr, socket.loop, "now_s", FAULT_S + 5.25)
    assert socket.left_after_s(monkeypatch) is None
