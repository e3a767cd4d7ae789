"""The connection to NATS. Only this module imports nats-py.

`NatsBus` publishes, subscribes with non-blocking callbacks, and matches replies to requests by a correlation number
in the reply subject. It reconnects indefinitely. Messages published while disconnected are dropped; their senders
retry if they still need to.

`MapStore` is the JetStream key-value bucket with the shard map and the coordinators' lease.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import re
import secrets
import ssl
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from nats.aio.client import Client as NatsClient
from nats.errors import Error as NatsError
from nats.errors import MaxPayloadError, SecureConnWantedError, StaleConnectionError
from nats.js.api import DiscardPolicy, Header, StorageType, StreamConfig
from nats.js.errors import APIError, NotFoundError, ServiceUnavailableError
from nats.protocol import parser

from bus_kv.core.counters import Dropped
from bus_kv.core.machine import Responded, Stored
from bus_kv.errors import BusKVError, MalformedRequest
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.codec import encode_cbor
from bus_kv.runtime.clock import uptime_ns
from bus_kv.runtime.rights import Rights

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

    from nats.aio.subscription import Subscription as NatsSubscription
    from nats.js import JetStreamContext

    from bus_kv.runtime.connection import ConnectOptions

    OnMessage: TypeAlias = Callable[[Any], Awaitable[None]]

log = logging.getLogger("bus_kv.bus")

RECONNECT_WAIT_S = 0.25
PING_INTERVAL_S = 5
PAUSE_NS_MAX = 30 * SECOND_NS
"""If a live connection has seen no pong for this long, the process or the machine was paused."""
SUBSCRIPTION_MESSAGES_MAX = 65_536
"""Large enough that the driver's bounded inbox always fills first."""
TOO_FEW_SERVERS, NO_LEADER = 10005, 10008
TRANSIENT_CODES = (TOO_FEW_SERVERS, NO_LEADER)
"""JetStream's error codes while servers are starting."""
QUOTA = "the account needs 2 streams and 16 MB on disk (docs/how-to/nats-server.md)"
STREAM_BYTES_MIN = 256 << 10
"""The size of a stream in an account that allows no more. It holds the map of several hundred shards."""
KEPT_PER_SUBJECT = 30
KEPT_SIZES = (
    (StorageType.MEMORY, 16 << 20),
    (StorageType.MEMORY, 1 << 20),
    (StorageType.FILE, 1 << 20),
    (StorageType.MEMORY, STREAM_BYTES_MIN),
    (StorageType.FILE, STREAM_BYTES_MIN),
)
"""Storage and bytes of a stream of events, best first. On disk it shares a quota with the map, so it stays small."""
KEPT_AGE_S = 30 * 24 * 3600.0
WRONG_SEQUENCE_CODES = (10071, 10164)
"""JetStream's error codes for a failed compare-and-set."""

# The server allows a vertical tab or form feed in a subject. nats-py takes it for a space and drops the connection, so
# any client could disconnect a node with its reply subject.
parser.MSG_RE, parser.HMSG_RE = (
    re.compile(regex.pattern.replace(rb"[^\s]", rb"[^ \t\r\n]")) for regex in (parser.MSG_RE, parser.HMSG_RE)
)


class BusError(BusKVError):
    """NATS refused an operation. The message says what to do."""

    code, message_chars_max = "NATS_REFUSED", 10_000


class BusUnreachable(BusError):
    """No server answers at any of the addresses."""

    code, definite, retriable = "UNREACHABLE", True, True


class CredentialsRefused(BusError):
    """A server refuses the credentials."""

    definite = True


@contextlib.asynccontextmanager
async def _timeout(timeout_s: float) -> AsyncIterator[Callable[[], None]]:
    """Limit the time of calls into nats-py, and raise a cancellation that they have swallowed.

    nats-py catches CancelledError in places, and `asyncio.wait_for` of Python 3.11 drops one that arrives together with
    the result. The yielded function raises such a cancellation before the block ends.
    """
    task = asyncio.current_task()
    assert task is not None
    before = task.cancelling()

    def raise_if_cancelled() -> None:
        if task.cancelling() > before:
            raise asyncio.CancelledError

    async with asyncio.timeout(timeout_s):
        try:
            yield raise_if_cancelled
        finally:
            raise_if_cancelled()


async def _connect_tls(transport: Any, *arguments: Any, **options: Any) -> None:
    """Start TLS, and tell the stream's protocol. nats-py does not, so asyncio would log a warning at each close."""
    await type(transport).connect_tls(transport, *arguments, **options)
    # The protocol is gone if the server has already closed the connection, as it does for a refused certificate.
    with contextlib.suppress(AttributeError):
        transport._io_writer.transport.get_protocol()._over_ssl = True


class _Client(NatsClient):
    """The nats-py client with five changes.

    - It bypasses nats-py's queues and tasks, which would double the cost of a message.
    - It refuses a plaintext connection if TLS was requested. nats-py would send the credentials unprotected.
    - It drops buffered messages after the process was paused.
    - It closes a TLS connection without a warning from asyncio.
    - It adopts the max_payload of its account or user, which the server announces after the login.
    """

    wants_tls = False

    def __init__(self, root: str = "", dropped: Dropped | None = None) -> None:
        super().__init__()
        self._dropped = dropped or Dropped()
        self._forbidden_reply_prefixes = ("$", f"{root}.".lower()) if root else ()
        """No reply subject may begin with these. Otherwise a client could make this process write to JetStream, or send
        messages to the cluster in its name. Case is ignored, as in `Rights`: the server's refusal of a reply must not
        pass for the refusal of this process's own requests."""
        self.listeners: dict[int, OnMessage] = {}
        """Subscription id -> callback, which is called as soon as a message is read."""
        self._writer: Any = None
        self._write_scheduled = False
        self._renewing: asyncio.Task[None] | None = None
        self.last_pong_ns = 0
        """Time of the last pong, or of the connect."""
        self.on_max_payload: Callable[[int], None] = lambda _: None

    def set_max_payload(self, limit_bytes: int) -> None:
        self._max_payload = limit_bytes
        self.on_max_payload(limit_bytes)

    async def _process_info(self, info: dict[str, Any], initial_connection: bool = False) -> None:
        if self.wants_tls and initial_connection and not info.get("tls_required"):
            raise SecureConnWantedError
        if initial_connection:
            self.last_pong_ns = uptime_ns()
            self._ps.reset()  # the parser may hold bytes from the previous connection
            transport: Any = self._transport
            transport.connect_tls = partial(_connect_tls, transport)
        elif info.get("max_payload", 0) > 0:
            self.set_max_payload(info["max_payload"])
        await super()._process_info(info, initial_connection)

    # ---- reconnecting and receiving ----

    def was_paused(self) -> bool:
        """Return whether buffered messages may be too old: a duplicate is safe only while its id is remembered."""
        return uptime_ns() - self.last_pong_ns > PAUSE_NS_MAX

    async def _process_pong(self) -> None:
        if self.was_paused():
            return await self.renew()
        self.last_pong_ns = uptime_ns()
        if self._pongs and self._pongs[0].done():
            # The flush that sent this ping was cancelled. nats-py would raise here and stop reading.
            self._pongs[0] = asyncio.Future()
        return await super()._process_pong()

    async def renew(self) -> None:
        """Reconnect, to drop the messages that the server, the kernel and this process have buffered."""
        if self.is_connected:
            log.warning("NATS: this process was paused; dropping buffered messages")
            writer: Any = getattr(self._transport, "_io_writer", None)
            if writer is not None:
                writer.transport.abort()
            await self._process_op_err(StaleConnectionError())

    async def _attempt_reconnect(self) -> None:
        # Buffered messages would arrive late. nats-py renews the subscriptions itself.
        self._pending, self._pending_data_size = [], 0
        await super()._attempt_reconnect()

    async def leave(self, subscription: NatsSubscription) -> None:
        """Unsubscribe. Messages in flight are still delivered until the listener is removed."""
        self._subs.pop(subscription._id, None)  # otherwise nats-py renews it on reconnect
        subscription._stop_processing()
        if self.is_connected:
            await self._send_unsubscribe(subscription._id)

    async def _process_msg(self, sid: int, subject: bytes, reply: bytes, data: bytes, headers: bytes) -> None:
        on_message = self.listeners.get(sid)
        if on_message is None:
            return await super()._process_msg(sid, subject, reply, data, headers)
        if self.was_paused():
            return await self.renew()
        self.stats["in_msgs"] += 1
        self.stats["in_bytes"] += len(data)
        text = reply.decode(errors="replace").lower()
        if text.startswith(self._forbidden_reply_prefixes) or not text.isprintable():
            return self._drop(f"the reply subject must be an inbox, not {reply[:100]!r}")
        try:
            header = await self._process_headers(headers) if headers else None
        except (ValueError, IndexError):
            return self._drop("invalid headers")
        try:
            await on_message(self._build_message(sid, subject, reply, data, header))
        except Exception as error:
            await self._error_cb(error)
        return None

    def _drop(self, reason: str) -> None:
        for warning in self._dropped.note("NATS", MalformedRequest(reason)):
            log.warning("%s", warning.message)

    # ---- sending ----

    async def _flush_pending(self, force_flush: bool = False) -> Any:
        """Schedule a `write` for when the running task yields."""
        if force_flush:
            return await super()._flush_pending(force_flush=True)
        if not self._write_scheduled:
            self._write_scheduled = True
            asyncio.get_running_loop().call_soon(self.write)
        return None

    def write(self) -> None:
        """Write the published messages to the socket now. If the socket is busy, leave them to nats-py's flusher."""
        self._write_scheduled = False
        if not self._pending_data_size:
            return
        if self.is_connected and self.was_paused():
            self._pending, self._pending_data_size = [], 0
            self._renewing = asyncio.get_running_loop().create_task(self.renew())
            return
        writer: Any = getattr(self._transport, "_io_writer", None)
        try:
            if writer and self.is_connected and not writer.transport.get_write_buffer_size():
                if writer is not self._writer:
                    # Otherwise the event loop buffers the data until it is idle.
                    writer.transport.set_write_buffer_limits(high=0)
                    self._writer = writer
                pending, self._pending, self._pending_data_size = self._pending, [], 0
                writer.writelines(pending)
                return
        except (OSError, RuntimeError) as error:
            # The connection is lost, and these messages with it. nats-py will notice.
            log.debug("not sent: %r", error)
            return
        if self._flush_queue is not None and self._flush_queue.empty():
            self._flush_queue.put_nowait(asyncio.Future())


class NatsBus:
    """A NATS connection that reconnects until it is closed."""

    def __init__(
        self, options: ConnectOptions, on_restored: Callable[[], None] | None = None, *, sends_replies: bool = True
    ) -> None:
        """Only a connection that never replies accepts messages with any reply subject, such as JetStream's."""
        self._options = options
        self._guarded_root = options.root if sends_replies else ""
        self._on_restored = on_restored or (lambda: None)
        self._inbox = f"{options.inbox_prefix}.{secrets.token_hex(8)}"
        self._rights = Rights(options.user_label, self._inbox, options.root)
        self._on_response: Callable[[Responded], object] = lambda _: None
        self._dropped = Dropped()
        self._client = _Client()
        self._subscriptions: dict[Subscription, None] = {}
        self._reopening: asyncio.Task[None] | None = None
        self._opened = self._closing = False
        self.on_max_payload: Callable[[int], None] = lambda _: None
        """Receives `max_payload_bytes` whenever it may have changed."""
        self._checking = asyncio.Lock()
        self._checked_ns = -SECOND_NS

    async def open(self, deadline_s: float = 10.0) -> None:
        """Connect. Raises BusUnreachable after `deadline_s`, or CredentialsRefused immediately."""
        client, errors = _Client(self._guarded_root, self._dropped), list[Exception]()
        client.wants_tls = self._options.uses_tls

        async def on_first_error(error: Exception) -> None:
            raise_if_cancelled()  # otherwise nats-py would go on connecting for ever
            errors.append(error)
            if isinstance(error, ssl.SSLCertVerificationError):
                raise CredentialsRefused(
                    f"NATS at {self._options.addresses} is not trusted: {error}; set --tls-ca (tls_ca) to "
                    "the authority of its certificate, and use a host name that the certificate lists"
                )
            if _is_refusal(error):
                raise CredentialsRefused(f"NATS at {self._options.addresses} refused the connection: {error}")

        try:
            async with _timeout(deadline_s) as raise_if_cancelled:
                await client.connect(
                    **self._options.nats_kwargs(),
                    max_reconnect_attempts=-1,
                    reconnect_time_wait=RECONNECT_WAIT_S,  # type: ignore[arg-type]  # it sleeps this long
                    ping_interval=PING_INTERVAL_S,
                    max_outstanding_pings=2,
                    connect_timeout=2,
                    error_cb=on_first_error,
                    reconnected_cb=self._on_reconnected,
                    disconnected_cb=self._on_disconnected,
                    closed_cb=self._on_closed,
                )
        except TimeoutError:
            await self._abandon(client)
            reason = f": {reason_of(errors[-1])}" if errors else ""
            raise BusUnreachable(f"no NATS server answers at {self._options.addresses}{reason}") from None
        except (CredentialsRefused, asyncio.CancelledError):
            await self._abandon(client)
            raise
        client._error_cb = self._on_error  # nats-py has no public setter
        client.on_max_payload = lambda limit_bytes: self.on_max_payload(limit_bytes)
        self._client, self._opened = client, True

    async def _abandon(self, client: _Client) -> None:
        client._closed_cb = client._disconnected_cb = None  # closing must not trigger a reopen
        client._error_cb = self._on_error
        with contextlib.suppress(TimeoutError, NatsError, OSError):
            async with _timeout(1.0):
                await client.close()

    async def _on_error(self, error: Exception) -> None:
        for reply in self._rights.on_error(error, uptime_ns()):
            self._on_response(reply)
        is_optional = any(s.is_optional and s.is_named_in(error) for s in self._subscriptions)
        level = logging.DEBUG if is_optional else logging.WARNING
        log.log(level, "NATS: %s", reason_of(error))

    async def _on_disconnected(self) -> None:
        self._rights.on_disconnected()
        if not self._closing:
            log.warning("NATS: connection lost; connecting again")

    async def _on_reconnected(self) -> None:
        log.warning("NATS: connected again")
        self.on_max_payload(self.max_payload_bytes)
        self._on_restored()

    async def _on_closed(self) -> None:
        """Open a new connection, because nats-py does not reconnect after a fatal `-ERR`."""
        if not self._closing and self._reopening is None:
            log.warning("NATS has closed the connection: %s", self._client.last_error)
            self._reopening = asyncio.get_running_loop().create_task(self._reopen())

    async def _reopen(self) -> None:
        await asyncio.sleep(RECONNECT_WAIT_S)  # a limit of the account would end the next one too
        while not self._closing:
            try:
                await self.open()
                for subscription in list(self._subscriptions):
                    if subscription in self._subscriptions:  # it may have ended during an await
                        await subscription.start(self._client)
                self._reopening = None
                if self._client.is_closed:
                    return await self._on_closed()
                return await self._on_reconnected()
            except (BusError, NatsError, OSError) as error:
                log.warning("NATS: %s", error)
            await asyncio.sleep(1.0)
        return None

    @property
    def max_payload_bytes(self) -> int:
        """The largest message that this connection may send. It may receive larger ones."""
        return self._client.max_payload

    def forbidden(self) -> str:
        """Describe what NATS has recently forbidden to this connection, or return ""."""
        return self._rights.forbidden(uptime_ns())

    async def check_max_payload(self) -> None:
        """Read max_payload through a second connection, because a server does not announce a reload.

        Nothing happens if that connection fails, or within a second of the last check.
        """
        async with self._checking:
            client, url = self._client, self._client.connected_url
            if url is None or uptime_ns() - self._checked_ns < SECOND_NS:
                return
            second, options = _Client(), {"servers": [url.geturl()], "allow_reconnect": False}
            second.wants_tls = client.wants_tls
            try:
                async with _timeout(2.0):
                    await second.connect(**self._options.nats_kwargs() | options, error_cb=_raise)
                    await second.flush()  # the account's limit precedes this pong
                # A load balancer may have chosen another server.
                if second._server_info["server_id"] == client._server_info["server_id"]:
                    client.set_max_payload(second.max_payload)
            except (NatsError, TimeoutError, OSError, BusKVError, ValueError) as error:
                log.debug("max_payload was not checked: %r", error)
            finally:
                self._checked_ns = uptime_ns()
                await self._abandon(second)

    async def follow_max_payload(self, interval_s: float) -> None:
        """Check max_payload until the task is cancelled."""
        while True:
            await asyncio.sleep(interval_s)
            await self.check_max_payload()

    @property
    def is_connected(self) -> bool:
        return self._client.is_connected

    @property
    def server_version(self) -> tuple[int, int]:
        version = self._client.connected_server_version
        return version.major or 0, version.minor or 0

    @property
    def is_clustered(self) -> bool:
        return bool(self._client._server_info.get("cluster"))  # no public accessor

    def jetstream(self, timeout_s: float) -> JetStreamContext:
        return self._client.jetstream(domain=self._options.js_domain, timeout=timeout_s)

    async def request(self, subject: str, body: bytes, timeout_s: float) -> bytes:
        """Send a request through nats-py's standard path, for benchmarks. Raises BusError."""
        try:
            message = await self._client.request(subject, body, timeout_s)
        except (NatsError, TimeoutError, OSError) as error:
            raise BusError(f"{subject}: {reason_of(error)}") from None
        return bytes(message.data)

    def reply_subject(self, correlation: int) -> str:
        return f"{self._inbox}.{correlation}"

    async def receive_replies(self, on_response: Callable[[Responded], object]) -> None:
        """Pass all replies to `on_response`. Raises Forbidden if the user may not subscribe to the inbox."""
        prefix = len(self._inbox) + 1
        self._on_response = on_response

        async def on_message(message: Any) -> None:
            headers = message.headers
            no_responders = not message.data and headers and headers.get("Status") == "503"
            correlation = message.subject[prefix:]
            if correlation.isdecimal() and len(correlation) < 20:
                self._rights.on_reply(int(correlation))
                on_response(Responded(int(correlation), None if no_responders else message.data))

        await self.subscribe(f"{self._inbox}.*", on_message)
        with contextlib.suppress(BusError):
            await self.flush()
        if self._rights.inbox_refusal is not None:
            raise self._rights.inbox_refusal

    async def ask(
        self, correlation: int, subject: str, body: bytes, headers: Mapping[str, str] | None = None, reply: str = ""
    ) -> None:
        """Send a request. A permission error arrives as a Responded event. So does the reply, unless `reply` is set."""
        if self._rights.inbox_refusal is not None:
            refusal = encode_cbor(self._rights.inbox_refusal.to_body())
            self._on_response(Responded(correlation, refusal))
            return
        self._rights.on_request(correlation, subject)
        reply = reply or self.reply_subject(correlation)
        await self.publish(subject, body, reply=reply, headers=headers)

    async def publish(
        self, subject: str, body: bytes, *, reply: str = "", headers: Mapping[str, str] | None = None
    ) -> None:
        """Send a message at most once. Without a connection, drop it."""
        if not self._client.is_connected:
            return
        try:
            await self._client.publish(subject, body, reply, dict(headers) if headers else None)
        except MaxPayloadError:
            log.error("a message of %d bytes to %s exceeds max_payload: not sent", len(body), subject)
        except (NatsError, OSError) as error:
            log.debug("not sent to %s: %r", subject, error)

    def send(self) -> None:
        """Write the published messages now, without waiting for the event loop."""
        self._client.write()

    async def subscribe(
        self, subject: str, on_message: OnMessage, queue: str = "", is_optional: bool = False
    ) -> Subscription:
        """Call `on_message` for each message, one at a time. The subscription survives reconnects.

        If the server forbids an optional subscription, that is logged only at debug level.
        """
        subscription = Subscription(subject, on_message, queue, is_optional)
        self._subscriptions[subscription] = None
        try:
            await subscription.start(self._client)
        except NatsError as error:
            # The connection has just closed. `_reopen` will start the subscription.
            log.debug("not subscribed to %s yet: %r", subject, error)
        return subscription

    async def drain(self, *subscriptions: Subscription) -> None:
        """Unsubscribe, and wait until the messages in flight have been delivered."""
        started = [each.started for each in subscriptions if each.started is not None]
        for subscription in subscriptions:
            self._subscriptions.pop(subscription, None)
        try:
            with contextlib.suppress(BusError, NatsError):
                for client, handle in started:
                    await client.leave(handle)
                await self.flush()  # messages sent before the unsubscribe arrive before the pong
        finally:
            for client, handle in started:
                client.listeners.pop(handle._id, None)

    async def flush(self, deadline_s: float = 2.0) -> None:
        """Wait until the server has received everything sent so far. Raises BusError.

        This takes two round trips, because nats-py's PING overtakes its queued commands.
        """
        try:
            async with _timeout(deadline_s):
                await self._client.flush()
                await self._client.flush()
        except (NatsError, TimeoutError, OSError, RuntimeError) as error:
            raise BusError(f"NATS does not answer: {reason_of(error)}") from None

    def map_store(self, bucket: str, timeout_s: float) -> MapStore:
        return MapStore(self, self._options, bucket, timeout_s)

    async def kept_events(self, stream: str, subject: str, timeout_s: float) -> list[tuple[str, bytes]]:
        """Ensure that a stream retains recent events, and return them as (subject, body), oldest first.

        The stream is in memory if the account allows that, so it adds no disk writes. Raises BusError.
        """
        config = StreamConfig(stream, subjects=[subject], max_msgs_per_subject=KEPT_PER_SUBJECT, max_age=KEPT_AGE_S)
        choices = [
            config.evolve(num_replicas=replicas, storage=storage, max_bytes=size)
            for replicas in (3, 1)
            for storage, size in KEPT_SIZES
        ]
        try:
            await _ensure_stream(self, choices, timeout_s)
        except (NatsError, TimeoutError, OSError) as error:
            reason = f"{reason_of(error)}; {QUOTA}"
            raise BusError(f"JetStream stream {stream} cannot be used: {reason}") from None
        return await self.read_events(stream, timeout_s)

    async def read_events(self, stream: str, timeout_s: float) -> list[tuple[str, bytes]]:
        """Return a stream's messages as (subject, body), oldest first. `timeout_s` is per message. Raises BusError.

        This uses no consumer: whoever may create one can make JetStream publish to any subject.
        """
        jetstream, events, seq = self.jetstream(timeout_s), list[tuple[str, bytes]](), 0
        try:
            while True:
                async with _timeout(timeout_s):
                    message = await jetstream.get_msg(stream, seq + 1, ">", next=True)
                events.append((message.subject or "", message.data or b""))
                seq = message.seq or seq + 1
        except NotFoundError:
            return events
        except (NatsError, TimeoutError, OSError) as error:
            raise BusError(f"JetStream stream {stream} cannot be read: {reason_of(error)}") from None

    async def close(self) -> None:
        self._closing = True
        if self._reopening is not None:
            self._reopening.cancel()
        if not self._opened:
            return
        # uvloop raises RuntimeError for a closing transport while the server is down.
        with contextlib.suppress(TimeoutError, NatsError, OSError, RuntimeError):
            async with _timeout(2.0):
                await self._client.close()


async def _ensure_stream(bus: NatsBus, choices: list[StreamConfig], timeout_s: float, stop_at: int = 0) -> None:
    """Unless the stream exists, create it with the first configuration that JetStream accepts.

    The limits of the account, its tier and the servers are many, and only some can be read. So this asks by trying.
    Raises the last error of nats-py, or at once one that is transient or has the code `stop_at`.
    """
    jetstream = bus.jetstream(timeout_s)
    for config in choices:
        async with _timeout(2 * timeout_s):
            with contextlib.suppress(NotFoundError):
                # Each time, because another process may have been faster.
                await jetstream.stream_info(config.name or "")
                return
            try:
                await jetstream.add_stream(config)
                return
            except APIError as error:
                if config is choices[-1] or error.err_code in (NO_LEADER, stop_at):
                    raise


async def _raise(error: Exception) -> None:
    raise error


def _is_refusal(error: Exception) -> bool:
    text = str(error).lower()
    refused = "authorization violation" in text or "authentication" in text
    return refused or isinstance(error, ssl.SSLError | SecureConnWantedError)


class Subscription:
    """A subject and its callback. It outlives the connection."""

    def __init__(self, subject: str, on_message: OnMessage, queue: str, is_optional: bool) -> None:
        self._subject, self._on_message, self._queue = subject, on_message, queue
        self.is_optional = is_optional
        self.started: tuple[_Client, NatsSubscription] | None = None

    async def start(self, client: _Client) -> None:
        handle = await client.subscribe(
            self._subject,
            self._queue,
            cb=self._on_message,
            pending_msgs_limit=SUBSCRIPTION_MESSAGES_MAX,
            pending_bytes_limit=1 << 30,
        )
        client.listeners[handle._id] = self._on_message
        self.started = client, handle

    def is_named_in(self, error: Exception) -> bool:
        """Return whether an error names this subject. nats-py converts the server's text to lower case."""
        return f'"{self._subject}"'.lower() in str(error).lower()


class MapStore:
    """Compare-and-set on JSON documents in a JetStream bucket. A write that reports a failure may have happened."""

    def __init__(self, bus: NatsBus, options: ConnectOptions, bucket: str, timeout_s: float) -> None:
        self._bus, self._options, self._timeout_s = bus, options, timeout_s
        self._bucket, self._stream = bucket, f"KV_{bucket}"

    async def prepare(self, timeout_s: float = 30.0) -> None:
        """Create the bucket if it does not exist. Raises BusError if JetStream is disabled or elects no leader.

        The bucket gets three replicas. It gets one if JetStream is a single server, if the account allows no more, or
        if too many servers stay down for a third of `timeout_s`.
        """
        loop = asyncio.get_running_loop()
        began_s, few_since_s = loop.time(), loop.time()
        while True:
            failure, code = await self._try_to_open(loop.time() - few_since_s < timeout_s / 3)
            if not failure:
                return
            if code not in TRANSIENT_CODES or loop.time() - began_s > timeout_s:
                raise BusError(f"JetStream bucket {self._bucket} cannot be used: {failure}")
            if code != TOO_FEW_SERVERS:
                few_since_s = loop.time()
            await asyncio.sleep(0.5)

    async def has_one_replica(self) -> bool:
        """Return whether a JetStream cluster keeps the bucket on one server. False if the bucket cannot be read."""
        try:
            info = await self._bus.jetstream(self._timeout_s).stream_info(self._stream)
        except (NatsError, TimeoutError, OSError):
            return False
        # Behind a leaf node, JetStream may be a cluster although the connected server is not.
        return (info.config.num_replicas or 1) == 1 and bool(info.cluster and info.cluster.name)

    async def _try_to_open(self, waits_for_servers: bool) -> tuple[str, int | None]:
        """Open or create the bucket. Return the error text ("" on success) and JetStream's error code."""
        config = StreamConfig(
            self._stream,
            "bus_kv shard map and coordinators' lease",
            [f"$KV.{self._bucket}.>"],
            max_msgs_per_subject=1,
            storage=StorageType.FILE,
            discard=DiscardPolicy.NEW,
            deny_delete=True,
            allow_rollup_hdrs=True,
            allow_direct=False,
        )
        # A write needs room for the old map and the new one, and a map is at most one message.
        sizes = (-1, 4 * self._bus.max_payload_bytes, 1 << 20, STREAM_BYTES_MIN)
        choices = [config.evolve(num_replicas=n, max_bytes=size) for n in (3, 1) for size in sizes]
        stop_at = TOO_FEW_SERVERS if waits_for_servers else 0
        try:
            await _ensure_stream(self._bus, choices, self._timeout_s, stop_at)
        except APIError as error:
            if error.err_code in TRANSIENT_CODES:
                return reason_of(error), error.err_code
            if not isinstance(error, ServiceUnavailableError):
                return f"{reason_of(error)}; {QUOTA}", error.err_code
            advice = "enable JetStream for this account (see nats.conf)"
            return f"{error}; {advice}, and {self._domain_advice}", error.err_code
        except (NatsError, TimeoutError, OSError) as error:
            failure = f"{reason_of(error)}; check the user's rights, and {self._domain_advice}"
            return failure, NO_LEADER if self._bus.is_clustered else None
        return "", None

    @property
    def _domain_advice(self) -> str:
        domain = self._options.js_domain
        return f"check --js-domain {domain}" if domain else "set --js-domain behind a leaf node"

    async def get(self, correlation: int, key: str) -> Stored:
        """Read from the stream's leader. A value that is not a JSON object is reported as an empty document."""
        jetstream = self._bus.jetstream(self._timeout_s)
        try:
            message = await jetstream.get_last_msg(self._stream, f"$KV.{self._bucket}.{key}")
        except NotFoundError:
            return Stored(correlation)
        except (NatsError, TimeoutError, OSError) as error:
            return Stored(correlation, failure=reason_of(error))
        if "KV-Operation" in (message.headers or ()):
            # A deleted key has a revision, which the next compare-and-set has to name.
            return Stored(correlation, message.seq or 0)
        try:
            document = json.loads(message.data or b"")
        except (ValueError, RecursionError):
            document = None
        return Stored(correlation, message.seq or 0, document if type(document) is dict else {})

    async def cas(self, correlation: int, key: str, revision: int, document: dict[str, Any]) -> Stored:
        jetstream = self._bus.jetstream(self._timeout_s)
        subject = self._options.bucket_subject(self._bucket, key)
        body = json.dumps(document, separators=(",", ":")).encode()
        headers = {Header.EXPECTED_LAST_SUBJECT_SEQUENCE.value: str(revision)}
        try:
            await jetstream.stream_info(self._stream)
            written = await jetstream.publish(subject, body, headers=headers)
        except NotFoundError:
            # The bucket was deleted. The machines restore its contents.
            failure, _ = await self._try_to_open(waits_for_servers=True)
            return Stored(correlation, failure=failure or "the bucket is new", conflict=not failure)
        except APIError as error:
            conflict = error.err_code in WRONG_SEQUENCE_CODES
            return Stored(correlation, failure=reason_of(error), conflict=conflict)
        except (NatsError, TimeoutError, OSError) as error:
            return Stored(correlation, failure=reason_of(error))
        return Stored(correlation, written.seq, document)


def reason_of(error: Exception) -> str:
    """Return the message of an exception, or its class if it has none, like a timeout."""
    return str(error) or type(error).__name__
