"""One connection of nats-py. All use of its private parts is here, and pyproject.toml bounds its version.

nats-py connects, logs in, does TLS, pings, reconnects and talks to JetStream. The messages of bus_kv bypass its parser,
queues and tasks, which would cost ten times as much.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from nats.aio.client import Client
from nats.errors import SecureConnWantedError, StaleConnectionError

from bus_kv.knobs import SECOND_NS
from bus_kv.runtime.clock import uptime_ns

log = logging.getLogger("bus_kv.bus")

PAUSE_NS_MAX = 30 * SECOND_NS
"""If a live connection has seen no pong for this long, the process or the machine was paused."""
UNSENT_BYTES_MAX = 2 << 20
LARGE_READ_BYTES = 64 << 10
"""After a larger read, the other sockets and the timers go first."""


class NatsClient(Client):
    """The nats-py client with six changes.

    - Its owner reads and writes the socket: see `take_over` and `write`.
    - It refuses a plaintext connection if TLS was requested. nats-py would send the credentials unprotected.
    - It drops buffered messages after the process was paused: a duplicate is safe only while its id is remembered.
    - It tries again after a broken TLS handshake, and closes a TLS connection without a warning from asyncio.
    - It adopts the max_payload of its account or user, which the server announces after the login.
    - It lets its owner keep the connection when the server refuses a subscription for its limit.
    """

    def __init__(self, wants_tls: bool = False) -> None:
        super().__init__()
        self._wants_tls = wants_tls
        self._on_connected: Callable[[], Callable[[bytes], bytes]] | None = None
        self.on_max_payload: Callable[[int], None] = lambda _: None
        self.on_subscription_limit: Callable[[], bool] = lambda: False
        """Called for each refused subscription. Unless it returns True, the connection is closed."""
        self.announced_urls: list[str] = []
        """The current addresses of the cluster's servers. The pool of nats-py also keeps those that are gone."""
        self.paused_after_ns = 0
        """If no pong has come by this uptime, the process was paused."""
        self._writer: Any = None
        self._renewing: asyncio.Task[None] | None = None

    # ---- connecting ----

    async def _process_info(self, info: dict[str, Any], initial_connection: bool = False) -> None:
        if self._wants_tls and initial_connection and not info.get("tls_required"):
            raise SecureConnWantedError
        if initial_connection:
            self._ps.reset()  # the parser may hold bytes from the previous connection
            transport: Any = self._transport
            transport.connect_tls = partial(_connect_tls, transport)
        elif info.get("max_payload", 0) > 0:
            self.set_max_payload(info["max_payload"])
        self.announced_urls = sorted(info.get("connect_urls") or ())
        await super()._process_info(info, initial_connection)

    def take_over(self, on_connected: Callable[[], Callable[[bytes], bytes]]) -> None:
        """Pass the socket's input to the owner, now and after each reconnect.

        `on_connected` is called for each socket. It returns a function that takes a read and returns the frames that
        belong to nats-py. That function raises ValueError if the socket has to be given up.
        """
        self._on_connected = on_connected
        transport: Any = self._transport
        reader, self._writer = transport._io_reader, transport._io_writer
        with contextlib.suppress(RuntimeError):  # the server may have closed the socket already
            # Otherwise the event loop buffers a write until it is idle. With 0, TLS takes an empty buffer for full.
            self._writer.transport.set_write_buffer_limits(high=1)
        self.paused_after_ns = uptime_ns() + PAUSE_NS_MAX
        # Nothing is subscribed yet. So earlier input has only lines such as INFO, whose ends pass as lines too.
        reader.feed_data = partial(self._on_read, self._writer, on_connected(), reader.feed_data)

    async def _process_connect_init(self) -> None:
        self._abort()
        await super()._process_connect_init()
        if self._on_connected is not None:
            self.take_over(self._on_connected)

    async def _attempt_reconnect(self) -> None:
        # Buffered messages would arrive late. nats-py renews its own subscriptions.
        self._pending, self._pending_data_size = [], 0
        self._abort()
        await super()._attempt_reconnect()

    async def _process_pong(self) -> None:
        self.paused_after_ns = uptime_ns() + PAUSE_NS_MAX
        if self._pongs and self._pongs[0].done():
            # The flush that sent this ping was cancelled. nats-py would raise here and stop reading.
            self._pongs[0] = asyncio.Future()
        await super()._process_pong()

    async def _process_err(self, err_msg: str) -> None:
        if "maximum subscriptions exceeded" not in err_msg or not self.on_subscription_limit():
            await super()._process_err(err_msg)

    def _renew(self, reason: str) -> None:
        """Reconnect, to drop the messages that the server, the kernel and this process have buffered."""
        log.warning("NATS: %s; dropping buffered messages", reason)
        self._abort()
        self._renewing = asyncio.get_running_loop().create_task(self._process_op_err(StaleConnectionError()))

    def _abort(self) -> None:
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.transport.abort()

    # ---- reading and writing ----

    def _on_read(self, writer: Any, take: Callable[[bytes], bytes], feed: Callable[[bytes], None], data: bytes) -> None:
        if writer is not self._writer:
            return
        if uptime_ns() > self.paused_after_ns:
            self._renew("this process was paused")
            return
        if len(data) > LARGE_READ_BYTES:
            _skip_a_pass(writer.transport)
        try:
            rest = take(data)
        except ValueError as error:
            self._renew(f"the server breaks the protocol ({error})")
            return
        if rest:
            feed(rest)

    def write(self, frames: bytes) -> bool:
        """Write whole frames now, or drop them if there is no connection. Return whether the server lags behind."""
        writer = self._writer
        if writer is None:
            return False
        if uptime_ns() > self.paused_after_ns:
            self._renew("this process was paused")
            return False
        try:
            writer.transport.write(frames)
            return bool(writer.transport.get_write_buffer_size() > UNSENT_BYTES_MAX)
        except (OSError, RuntimeError) as error:
            # The connection is lost, and these messages with it. nats-py will notice.
            log.debug("not sent: %r", error)
            return False

    async def written(self) -> None:
        """Wait until the kernel has taken all that was written, or the connection is lost."""
        if self._writer is not None:
            with contextlib.suppress(OSError, RuntimeError):
                await self._writer.drain()

    # ---- what nats-py offers no method for ----

    @property
    def server_info(self) -> dict[str, object]:
        return self._server_info

    def set_max_payload(self, limit_bytes: int) -> None:
        self._max_payload = limit_bytes
        self.on_max_payload(limit_bytes)

    def report_errors_to(self, on_error: Callable[[Exception], Awaitable[None]]) -> None:
        self._error_cb = on_error

    def report_no_close(self) -> None:
        self._closed_cb = self._disconnected_cb = None


def _skip_a_pass(transport: asyncio.Transport) -> None:
    """Read no more in this pass of the event loop.

    uvloop reads a full socket up to 32 times in a row. That can be a hundred thousand requests, and the probes on the
    other connection would wait for all of them.
    """

    def resume() -> None:
        if not transport.is_closing():
            transport.resume_reading()

    if not transport.is_closing():
        transport.pause_reading()
        asyncio.get_running_loop().call_soon(resume)


async def _connect_tls(transport: Any, *arguments: Any, **options: Any) -> None:
    """Start TLS, and tell the stream's protocol. nats-py does not, so asyncio would log a warning at each close."""
    try:
        await type(transport).connect_tls(transport, *arguments, **options)
    except Exception:
        # The plain stream no longer learns of its end. nats-py would wait for that for ever, and not try again.
        transport._io_writer.transport.abort()
        transport._io_writer = None
        raise
    # The protocol is gone if the server has already closed the connection, as it does for a refused certificate.
    with contextlib.suppress(AttributeError):
        transport._io_writer.transport.get_protocol()._over_ssl = True
