"""One connection of nats-py. All use of its private parts is here, and pyproject.toml bounds its version.

nats-py connects, logs in, does TLS, pings, reconnects and talks to JetStream. The messages of bus_kv bypass its parser,
queues and tasks, which would cost ten times as much.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import logging
import sys
import termios
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from nats.aio.client import Client
from nats.errors import SecureConnWantedError, StaleConnectionError

from bus_kv.knobs import SECOND_NS
from bus_kv.runtime.clock import uptime_ns
from bus_kv.runtime.forks import after_fork, disown
from bus_kv.runtime.silence import Address, SilenceWatch

log = logging.getLogger("bus_kv.bus")

PAUSE_NS_MAX = 30 * SECOND_NS
"""If a live connection has seen no pong for this long, the process or the machine was paused."""
UNSENT_BYTES_MAX = 2 << 20
LARGE_READ_BYTES = 64 << 10
"""After a larger read, the other sockets and the timers go first."""


class NatsClient(Client):
    """The nats-py client with eight changes.

    - Its owner reads and writes the socket: see `take_over` and `write`.
    - It refuses a plaintext connection if TLS was requested. nats-py would send the credentials unprotected.
    - It drops buffered messages after the process was paused: a duplicate is safe only while its id is remembered.
    - It leaves a silent server for one that answers, within a second: see silence.py.
    - It tries again after a broken TLS handshake, and closes a TLS connection without a warning from asyncio.
    - It adopts the max_payload of its account or user, which the server announces after the login.
    - It lets its owner keep the connection when the server refuses a subscription for its limit.
    - A forked child cannot use its socket, and does not keep it open.
    """

    def __init__(self, wants_tls: bool = False, *, awaits_requests: bool = False) -> None:
        super().__init__()
        self._wants_tls, self._awaits_requests = wants_tls, awaits_requests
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
        self._watching: asyncio.Task[None] | None = None
        self._next_address: Address | None = None
        self.read_ns = self.written_bytes = 0
        self.has_written = False
        after_fork(self, NatsClient._disown)

    def _disown(self) -> None:
        with contextlib.suppress(OSError, AttributeError):  # it has no socket
            if not self._writer.transport.is_closing():
                disown(self._writer.get_extra_info("socket").fileno())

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
        self.read_ns = uptime_ns()
        self._watching = asyncio.get_running_loop().create_task(self._leave_when_silent())

    async def _leave_when_silent(self) -> None:
        watch = SilenceWatch(self, self._server_info.get("server_id"), awaits_requests=self._awaits_requests)
        host, port = self._next_address = await watch.until_silent()
        self._renew(f"the server does not answer, but {host}:{port} does")

    async def _select_next_server(self) -> None:
        # nats-py has shuffled the pool, and would wait two seconds for the greeting of a frozen server.
        address, self._next_address = self._next_address, None
        self._server_pool.sort(key=lambda server: _address_of(server) != address)
        await super()._select_next_server()

    async def _close(self, status: int, do_cbs: bool = True) -> None:
        self._stop_watching()
        try:
            await super()._close(status, do_cbs)
        except asyncio.CancelledError:  # the server takes no more bytes, and the socket would stay open for them
            self._abort()
            raise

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

    def _stop_watching(self) -> None:
        if self._watching is not None:
            self._watching.cancel()

    def _abort(self) -> None:
        self._stop_watching()
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.transport.abort()

    # ---- reading and writing ----

    def _on_read(self, writer: Any, take: Callable[[bytes], bytes], feed: Callable[[bytes], None], data: bytes) -> None:
        if writer is not self._writer:
            return
        self.read_ns, self.has_written = uptime_ns(), False
        if self.read_ns > self.paused_after_ns:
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
        self.written_bytes += len(frames)
        self.has_written = True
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

    def ping(self) -> asyncio.Future[object]:
        pong: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._pongs.append(pong)
        self.write(b"PING\r\n")
        return pong

    def backlog_bytes(self) -> int:
        backlog = 0
        with contextlib.suppress(OSError, RuntimeError, ValueError, AttributeError):  # closed, or not Linux
            transport = self._writer.transport
            backlog = transport.get_write_buffer_size()
            in_kernel = fcntl.ioctl(transport.get_extra_info("socket").fileno(), termios.TIOCOUTQ, bytes(4))
            backlog += int.from_bytes(in_kernel, sys.byteorder)
        return int(backlog)

    # ---- what nats-py offers no method for ----

    def other_addresses(self) -> list[Address]:
        """Return the addresses that were given or announced, without the one in use."""
        return [_address_of(server) for server in self._server_pool if server is not self._current_server]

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


def _address_of(server: Any) -> Address:
    return server.uri.hostname, server.uri.port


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
