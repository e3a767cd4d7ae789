"""Notices a NATS server that has fallen silent, as after a power loss. Its sockets stay open, so no error says so.

    last read        ping                       ask the other servers      one greets: go there
        |-------------|--------------------------------|------------------------|
        0            0.2 s                    0.6 s and 8 round trips

Any byte from the server ends this. The greeting of another server shows that the fault is not in this process or its
link, and names a server that works. Without one the connection stays, because it may still recover.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Sequence
from functools import partial
from typing import Protocol, TypeAlias

from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.runtime.clock import uptime_ns

Address: TypeAlias = tuple[str, int]

QUIET_NS = 200 * MILLISECOND_NS
IDLE_NS = 2 * SECOND_NS
"""The longest time between pings. They measure the round trip, and are the only ones of a client that is idle."""
PONG_NS = 400 * MILLISECOND_NS
"""With QUIET_NS, this is well below the 850 ms in which a coordinator declares a silent primary down."""
PONG_ROUND_TRIPS = 8
"""As for the coordinator's probes: long links stall, and TCP needs several round trips to recover."""
ROUND_TRIP_NS_MAX = 300 * MILLISECOND_NS
STEP_NS = 50 * MILLISECOND_NS
BACKLOG_BYTES_MIN = 16 << 10
"""More unacknowledged bytes than this can hold up a ping."""
GREETING_S = 1.0
_GREETING_BYTES_MAX = 1 << 20


class Watched(Protocol):
    """One socket to a server."""

    read_ns: int
    """The uptime of the last read."""
    written_bytes: int
    has_written: bool
    """Whether something was written since the last read."""

    def backlog_bytes(self) -> int:
        """Return how many of the written bytes the server's machine has not acknowledged."""

    def ping(self) -> asyncio.Future[object]:
        """Send a ping. The pong completes the future."""

    def other_addresses(self) -> Sequence[Address]: ...


class SilenceWatch:
    def __init__(self, socket: Watched, server_id: object, *, awaits_requests: bool) -> None:
        self._socket, self._server_id, self._awaits_requests = socket, server_id, awaits_requests
        self._pinged_ns = -IDLE_NS
        self._round_trip_ns = ROUND_TRIP_NS_MAX
        """The shortest so far. Longer ones include queues."""

    async def until_silent(self) -> Address:
        """Return the address of a server that answers, once the connected one does not."""
        socket = self._socket
        while True:
            quiet_ns = uptime_ns() - socket.read_ns
            is_waiting = socket.has_written or self._awaits_requests
            is_due = (is_waiting and quiet_ns >= QUIET_NS) or uptime_ns() - self._pinged_ns >= IDLE_NS
            if not socket.other_addresses():
                await asyncio.sleep(IDLE_NS / SECOND_NS)
                continue
            if not is_due:
                await asyncio.sleep((QUIET_NS - quiet_ns % QUIET_NS) / SECOND_NS)
                continue
            read_ns, self._pinged_ns = socket.read_ns, uptime_ns()
            socket.ping().add_done_callback(partial(self._on_pong, self._pinged_ns))
            while await self._stays_silent(read_ns):
                address = await _first_to_greet(socket.other_addresses(), self._server_id)
                if address is not None and socket.read_ns == read_ns:
                    return address

    def _on_pong(self, sent_ns: int, _: object) -> None:
        self._round_trip_ns = min(self._round_trip_ns, uptime_ns() - sent_ns)

    async def _stays_silent(self, read_ns: int) -> bool:
        """Wait for the pong, and return whether nothing at all was read.

        The wait counts steps and not time, so a pause of this process is one step. A step does not count while the
        server takes a backlog, because the ping may be behind it.
        """
        socket = self._socket
        left_ns = PONG_NS + PONG_ROUND_TRIPS * self._round_trip_ns
        while left_ns > 0 and socket.read_ns == read_ns:
            backlog = socket.backlog_bytes()
            taken = socket.written_bytes - backlog
            await asyncio.sleep(STEP_NS / SECOND_NS)
            if backlog < BACKLOG_BYTES_MIN or socket.written_bytes - socket.backlog_bytes() <= taken:
                left_ns -= STEP_NS
            else:
                left_ns = max(left_ns, PONG_NS)
        return socket.read_ns == read_ns


async def _first_to_greet(addresses: Sequence[Address], silent_id: object) -> Address | None:
    """Return the first address at which another server greets. A frozen server accepts a connection, but does not."""

    async def greeted(address: Address) -> Address | None:
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            reader, writer = await asyncio.open_connection(*address, limit=_GREETING_BYTES_MAX)
            try:
                info = json.loads((await reader.readline()).removeprefix(b"INFO "))
            finally:
                writer.transport.abort()
            return address if info["server_id"] != silent_id else None
        return None

    tasks = [asyncio.create_task(greeted(address)) for address in addresses]
    try:
        with contextlib.suppress(TimeoutError):
            for task in asyncio.as_completed(tasks, timeout=GREETING_S):
                if address := await task:
                    return address
        return None
    finally:
        for each in tasks:
            each.cancel()
