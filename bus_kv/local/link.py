"""A TCP proxy that stands for a network link. It can be slow, and each direction can be cut separately.

A cut link loses no bytes and stays open. It stalls, like TCP during packet loss, and delivers the held data when it
is mended. Old messages then reach a cluster that has moved on without their sender.
"""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import suppress

_PIECE_BYTES = 1 << 16
_PIECES_MAX = 64
"""Pieces under way per connection and direction, like a TCP window."""
_CONNECT_DEADLINE_S = 2.0


class Link:
    """Forwards connections to `host:port`, each way after `delay_s`. Call `start` before using `url`."""

    def __init__(self, host: str, port: int, delay_s: float = 0) -> None:
        self._target, self._delay_s = (host, port), delay_s
        self.bytes_per_s = math.inf
        """The speed of each connection and direction."""
        self._to_bus, self._from_bus = asyncio.Event(), asyncio.Event()
        self._server: asyncio.Server | None = None
        self._pumps: set[asyncio.Task[None]] = set()
        self.mend()

    @property
    def url(self) -> str:
        assert self._server is not None
        return f"nats://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    @property
    def is_cut(self) -> bool:
        return not (self._to_bus.is_set() and self._from_bus.is_set())

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
        for pump in self._pumps:
            pump.cancel()
        await asyncio.gather(*self._pumps, return_exceptions=True)

    def cut(self, *, to_bus: bool = True, from_bus: bool = True) -> None:
        """Stall the messages that the connecting side sends, those that it receives, or both."""
        if to_bus:
            self._to_bus.clear()
        if from_bus:
            self._from_bus.clear()

    def mend(self) -> None:
        self._to_bus.set()
        self._from_bus.set()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._forward(reader, writer))
        self._pumps.add(task)
        task.add_done_callback(self._pumps.discard)

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            # An attempt to connect times out during a cut. Otherwise a long cut would use up all file descriptors.
            async with asyncio.timeout(_CONNECT_DEADLINE_S):
                await self._to_bus.wait()
                bus_reader, bus_writer = await asyncio.open_connection(*self._target)
            await asyncio.gather(
                self._pump(reader, bus_writer, self._to_bus), self._pump(bus_reader, writer, self._from_bus)
            )
        except (OSError, TimeoutError):
            pass
        finally:
            writer.close()

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_open: asyncio.Event) -> None:
        """Copy bytes until the reader closes, then close the writer. A cut delays the close as well."""
        under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(_PIECES_MAX)

        async def receive() -> None:
            with suppress(OSError):
                while piece := await reader.read(_PIECE_BYTES):
                    await asyncio.sleep(len(piece) / self.bytes_per_s)
                    await under_way.put((time.monotonic() + self._delay_s, piece))
            await under_way.put((time.monotonic() + self._delay_s, b""))

        receiving = asyncio.create_task(receive())
        try:
            with suppress(OSError, RuntimeError):  # uvloop raises RuntimeError for a closed transport
                while True:
                    due_s, piece = await under_way.get()
                    await asyncio.sleep(due_s - time.monotonic())
                    await is_open.wait()
                    if not piece:
                        return
                    writer.write(piece)
                    await writer.drain()
        finally:
            receiving.cancel()
            writer.close()
