"""The connection to NATS. Only this module and nats_client.py import nats-py.

`NatsBus` publishes, calls its subscribers from the socket's callback, and matches replies to requests by a number in
the reply subject. It reconnects indefinitely. Messages published while disconnected are dropped; their senders
retry if they still need to.

`MapStore` is the JetStream key-value bucket with the shard map and the coordinators' lease.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import secrets
import ssl
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count, takewhile
from typing import Any, NamedTuple

from nats.errors import Error as NatsError
from nats.errors import SecureConnWantedError
from nats.js import JetStreamContext
from nats.js.api import ClusterInfo, DiscardPolicy, Header, StorageType, StreamConfig, StreamInfo
from nats.js.errors import APIError, NotFoundError, ServiceUnavailableError

from bus_kv.core.effects import Dropped
from bus_kv.core.machine import Messages, Responded, Stored
from bus_kv.core.samples import NatsPeer
from bus_kv.errors import BusKVError, MalformedRequest
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.admin_replies import StoreServers
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.messages.heartbeat import machine_name
from bus_kv.runtime.clock import uptime_ns
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.frames import STATUS, Splitter, frame, frames, header_block
from bus_kv.runtime.nats_client import NatsClient
from bus_kv.runtime.rights import Rights
from bus_kv.subjects import REPLY_BYTES_MAX, Subjects

log = logging.getLogger("bus_kv.bus")

RECONNECT_WAIT_S = 0.25
PING_INTERVAL_S = 5
MOVE_NS_MAX = SECOND_NS
"""If it takes longer to reach another server, all servers were away, or the link to them."""
BAD_REQUEST, TOO_FEW_SERVERS, NO_LEADER = 10003, 10005, 10008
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

NAME_CHARS_MAX = 64
SUBSCRIPTIONS_FREE = 8
"""Spare subscriptions leave this many free. When its account is updated, a server closes a connection at its limit."""
GATHERED_MESSAGES_MAX, GATHERED_BYTES_MAX = 64, 64 << 10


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


class NatsMessage(NamedTuple):
    subject: str
    reply: str
    data: bytes
    headers: Mapping[str, str] | None


@dataclass(slots=True, eq=False)
class Subscription:
    """A subject and its callback. It outlives the connection."""

    number: int
    subject: str
    on_messages: Callable[[Messages], object]
    queue: str
    is_optional: bool
    is_spare: bool
    gathers: bool
    copies: int = 0
    """How often the server has it. NATS picks each member of a queue group equally often."""

    def sid(self, copy: int) -> bytes:
        """Return the id of one copy. The ids of nats-py have only digits."""
        return b"%d_%d" % (self.number, copy)

    def frames(self, copies: range) -> list[bytes]:
        address = f"{self.subject} {self.queue}".strip().encode()
        return [b"SUB %b %b\r\n" % (address, self.sid(copy)) for copy in copies]

    def is_named_in(self, error: Exception) -> bool:
        """Return whether an error names this subject. nats-py converts the server's text to lower case."""
        return f'"{self.subject}"'.lower() in str(error).lower()


class NatsBus:
    """A NATS connection that reconnects until it is closed.

    A message arrives at most once, and is lost without notice while the connection is down. Subscriptions outlive a
    reconnect, and `on_restored` is called after it. Callbacks run on the event loop and must not block.
    """

    def __init__(
        self,
        options: ConnectOptions,
        on_restored: Callable[[], None] | None = None,
        *,
        sends_replies: bool = True,
        awaits_requests: bool = False,
    ) -> None:
        """Only a connection that never replies accepts messages with any reply subject, such as JetStream's.

        With `awaits_requests`, it leaves a silent server as soon as a connection does that waits for a reply.
        """
        self._options, self._awaits_requests = options, awaits_requests
        self.has_moved = False
        """Whether the last reconnect went straight to another server. Then only the former one was lost."""
        self._lost = "", 0
        """The name of the last server that was lost, and the uptime then."""
        self._subjects, self._sends_replies = Subjects(options.root), sends_replies
        self.on_restored = on_restored or (lambda: None)
        self._inbox = f"{options.inbox_prefix}.{secrets.token_hex(8)}"
        self._rights = Rights(options.user_label, self._inbox, options.root)
        self._on_response: Callable[[Responded], object] = lambda _: None
        self._dropped = Dropped()
        self._client = NatsClient()
        self._subscriptions: dict[Subscription, None] = {}
        self._numbers = count(1)
        self._receivers: dict[bytes, Subscription] = {}
        """Subscription id -> subscription, including those whose last messages may be in flight."""
        self.after_read: Callable[[], object] = lambda: None
        """Called when the messages of a read have been delivered."""
        self.unsent: list[bytes] = []
        """The frames for the next `write`."""
        self._reopening: asyncio.Task[None] | None = None
        self._opened = self._closing = False
        self.on_max_payload: Callable[[int], None] = lambda _: None
        """Receives `max_payload_bytes` whenever it may have changed."""
        self.on_spares_dropped: Callable[[int], None] = lambda _: None
        """Called when a limit of the server has ended all spare subscriptions, with the number that would fit."""
        self._has_spares = False
        """Whether spare subscriptions may be the reason for a refusal."""
        self._refused = 0
        self._making_room: asyncio.Task[None] | None = None
        self._checking = asyncio.Lock()
        self._checked_ns = -SECOND_NS

    async def open(self, deadline_s: float = 10.0) -> None:
        """Connect. Raises BusUnreachable after `deadline_s`, or CredentialsRefused immediately."""
        client, errors = NatsClient(self._options.uses_tls, awaits_requests=self._awaits_requests), list[Exception]()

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
        client.report_errors_to(self._on_error)
        client.on_max_payload = lambda limit_bytes: self.on_max_payload(limit_bytes)
        client.on_subscription_limit = self._on_subscription_limit
        self._client, self._opened = client, True
        client.take_over(partial(self._on_connected, client))

    async def _abandon(self, client: NatsClient) -> None:
        client.report_no_close()  # closing must not trigger a reopen
        client.report_errors_to(self._on_error)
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
        self._lost = self.server_name, uptime_ns()
        if not self._closing:
            log.warning("NATS: connection lost; connecting again")

    async def _on_reconnected(self) -> None:
        log.warning("NATS: connected again")
        name, at_ns = self._lost
        self.has_moved = name != self.server_name and uptime_ns() - at_ns < MOVE_NS_MAX
        self.on_max_payload(self.max_payload_bytes)
        self.on_restored()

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
                self._reopening = None
                if self._client.is_closed:
                    await self._on_closed()
                    return
                await self._on_reconnected()
                return
            except (BusError, NatsError, OSError) as error:
                log.warning("NATS: %s", error)
            await asyncio.sleep(1.0)

    @property
    def max_payload_bytes(self) -> int:
        """The largest message that this connection may send. It may receive larger ones."""
        return self._client.max_payload

    def peer(self) -> NatsPeer | None:
        """Describe the server, or return None without a connection."""
        info, url = self._client.server_info, self._client.connected_url
        if url is None:
            return None
        id, name, version, cluster = (str(info.get(n, "")) for n in ("server_id", "server_name", "version", "cluster"))
        name = f"{url.hostname}:{url.port}" if name in ("", id) else name
        return NatsPeer(id=id, name=name, version=version, cluster=cluster, urls=self._client.announced_urls[:32])

    @property
    def server_name(self) -> str:
        """The `server_name` of the current or last server. One without a name has a new id at each start."""
        return str(self._client.server_info.get("server_name", ""))[:NAME_CHARS_MAX]

    def machines(self, own: str) -> list[str]:
        """Return the machines whose loss silences this process: its own, and that of its server if it has no other."""
        names = {own} if self._client.other_addresses() else {own, self.server_name}
        return sorted({machine_name(name) for name in names if name})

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
            second, options = NatsClient(self._options.uses_tls), {"servers": [url.geturl()], "allow_reconnect": False}
            try:
                async with _timeout(2.0):
                    await second.connect(**self._options.nats_kwargs() | options, error_cb=_raise)
                    await second.flush()  # the account's limit precedes this pong
                # A load balancer may have chosen another server.
                if second.server_info["server_id"] == client.server_info["server_id"]:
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
        return bool(self._client.server_info.get("cluster"))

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

        def on_messages(messages: Messages) -> None:
            correlation, [body] = messages.subject[prefix:], messages.bodies
            no_responders = not body and messages.headers and messages.headers[0].get(STATUS) == "503"
            if correlation.isdigit() and len(correlation) < 20:
                self._rights.on_reply(int(correlation))
                on_response(Responded(int(correlation), None if no_responders else body))

        self.listen(f"{self._inbox}.*", on_messages)
        with contextlib.suppress(BusError):
            await self.flush()
        if self._rights.inbox_refusal is not None:
            raise self._rights.inbox_refusal

    # ---- sending ----

    def ask(
        self, correlation: int, subject: str, body: bytes, headers: Mapping[str, str] | None = None, reply: str = ""
    ) -> None:
        """Queue a request. A permission error arrives as `Responded`. So does the reply, unless `reply` is set."""
        if self._rights.inbox_refusal is not None:
            refusal = encode_cbor(self._rights.inbox_refusal.to_body())
            self._on_response(Responded(correlation, refusal))
            return
        self._rights.on_request(correlation, subject)
        self.queue(f"{subject} {reply or self.reply_subject(correlation)}", body, headers)

    def queue(self, address: str, body: bytes, headers: Mapping[str, str] | None = None) -> None:
        """Queue a message for `write`. `address` is the subject, and after a space the reply subject, if any."""
        block = header_block(headers) if headers else b""
        if len(body) + len(block) > self._client.max_payload:  # the server would close the connection
            log.error("a message of %d bytes to %s exceeds max_payload: not sent", len(body), address.split()[0])
        else:
            self.unsent.append(frame(address.encode(), body, block))

    def queue_all(self, addresses: Sequence[bytes], bodies: Sequence[bytes], headers: Mapping[str, str]) -> None:
        """Like `queue`, for messages that the caller has kept within max_payload. An empty address gets none."""
        self.unsent += frames(addresses, bodies, header_block(headers) if headers else b"")

    def write(self) -> bool:
        """Send the queued messages at most once. Return whether the caller should await `written` before more."""
        unsent, self.unsent = self.unsent, []
        return self._client.write(b"".join(unsent)) if unsent else False

    async def written(self) -> None:
        """Wait until the kernel has taken all messages, or the connection is lost."""
        await self._client.written()

    async def publish(
        self, subject: str, body: bytes, *, reply: str = "", headers: Mapping[str, str] | None = None
    ) -> None:
        """Send a message at most once. Without a connection, drop it."""
        self.queue(f"{subject} {reply}".strip(), body, headers)
        await self.send_soon()

    async def send_soon(self) -> None:
        """Write the queued messages when the running task yields, or now if they are many. Wait for a slow server."""
        if sum(map(len, self.unsent)) < GATHERED_BYTES_MAX and len(self.unsent) < GATHERED_MESSAGES_MAX:
            if len(self.unsent) == 1:
                asyncio.get_running_loop().call_soon(self.write)
        elif self.write():
            await self.written()

    async def flush(self, deadline_s: float = 2.0) -> None:
        """Wait until the server has received everything sent so far. Raises BusError."""
        self.write()
        try:
            async with _timeout(deadline_s):
                await self._client.flush()
        except (NatsError, TimeoutError, OSError, RuntimeError) as error:
            raise BusError(f"NATS does not answer: {reason_of(error)}") from None

    # ---- receiving ----

    def listen(
        self,
        subject: str,
        on_messages: Callable[[Messages], object],
        queue: str = "",
        *,
        is_optional: bool = False,
        is_spare: bool = False,
        gathers: bool = False,
    ) -> Subscription:
        """Call `on_messages` as soon as the socket has messages. The subscription survives reconnects.

        With `gathers`, it gets all messages of one read and subject together; otherwise one at a time. If the server
        forbids an optional subscription, that is logged only at debug level. A spare one yields to the others if the
        server limits their number: see `on_spares_dropped`.
        """
        subscription = Subscription(next(self._numbers), subject, on_messages, queue, is_optional, is_spare, gathers)
        self._subscriptions[subscription] = None
        self.set_copies(subscription, 1)
        return subscription

    def subscribe(
        self, subject: str, on_message: Callable[[NatsMessage], object], is_optional: bool = False, queue: str = ""
    ) -> Subscription:
        """Like `listen`, for a callback that takes one message."""

        def on_messages(messages: Messages) -> None:
            name, reply = messages.subject.decode(errors="replace"), messages.replies[0].decode(errors="replace")
            on_message(NatsMessage(name, reply, messages.bodies[0], messages.headers.get(0)))

        return self.listen(subject, on_messages, queue, is_optional=is_optional)

    def set_copies(self, subscription: Subscription, copies: int) -> None:
        """Subscribe or unsubscribe until the server has this many copies. Messages in flight are still delivered."""
        if subscription.is_spare and copies:
            if self._making_room is not None:
                return
            self._has_spares = True
        added, removed = range(subscription.copies, copies), range(copies, subscription.copies)
        if not self.unsent:
            asyncio.get_running_loop().call_soon(self.write)
        self._receivers |= dict.fromkeys(map(subscription.sid, added), subscription)
        self.unsent += subscription.frames(added) + [b"UNSUB %b\r\n" % subscription.sid(copy) for copy in removed]
        subscription.copies = copies

    def _on_subscription_limit(self) -> bool:
        """Drop all spare subscriptions, because the server does not say which one it has refused.

        Return False if there were none. Then the limit is too low for this process.
        """
        if self._has_spares:
            sent = self.drop_spares()
            self._has_spares, self._refused = False, 0
            self._making_room = asyncio.get_running_loop().create_task(self._renew_needed(sent))
        self._refused += 1
        return self._making_room is not None

    def drop_spares(self) -> int:
        """End all spare subscriptions, and return their number."""
        spares = [each for each in self._subscriptions if each.is_spare]
        count = sum([each.copies for each in spares])
        for each in spares:
            self.set_copies(each, 0)
        return count

    async def _renew_needed(self, spares: int) -> None:
        """Subscribe again to all that is needed. The server ignores a subscription that it has."""
        with contextlib.suppress(BusError):
            await self.flush()  # all refusals arrive before the pong
        self._making_room = None
        self.unsent += [frame for each in self._subscriptions for frame in each.frames(range(each.copies))]
        self.write()
        self.on_spares_dropped(max(spares - self._refused - SUBSCRIPTIONS_FREE, 0))

    async def drain(self, *subscriptions: Subscription) -> None:
        """Unsubscribe, and wait until the messages in flight have been delivered."""
        for subscription in subscriptions:
            self._subscriptions.pop(subscription, None)
            self.set_copies(subscription, 0)
        try:
            with contextlib.suppress(BusError):
                await self.flush()  # messages sent before the unsubscribe arrive before the pong
        finally:
            for subscription in subscriptions:
                for sid in [*takewhile(self._receivers.__contains__, map(subscription.sid, count()))]:
                    del self._receivers[sid]

    def _on_connected(self, client: NatsClient) -> Callable[[bytes], bytes]:
        """Subscribe on a new socket. Messages that were queued for the old one are dropped."""
        self.unsent = []
        client.write(b"".join([frame for each in self._subscriptions for frame in each.frames(range(each.copies))]))
        return partial(self._on_read, Splitter(self._receivers))

    def _on_read(self, splitter: Splitter[Subscription], data: bytes) -> bytes:
        """Deliver the messages in a read of the socket. Return the frames that belong to nats-py."""
        found, others = splitter.split(data)
        for subscription, messages in found:
            text = b" ".join(messages.replies)
            if text and self._sends_replies and not self._subjects.are_inboxes(text):
                messages = self._allowed(messages)
            try:
                if messages.bodies:
                    subscription.on_messages(messages)
            except Exception as error:  # otherwise the event loop would close the socket
                log.warning("NATS: a message on %s was not handled: %r", subscription.subject, error)
        if found:
            self.after_read()
        return others

    def _allowed(self, messages: Messages) -> Messages:
        """Drop the messages whose reply subject is no inbox.

        Case is ignored, as in `Rights`: the server's refusal of a reply must not pass for that of this process's
        requests.
        """
        allowed, root = Messages(messages.subject, [], [], {}), f"{self._subjects.root}.".lower()
        for i, (reply, body) in enumerate(zip(messages.replies, messages.bodies, strict=True)):
            text = reply.decode(errors="replace").lower()
            if text.startswith(("$", root)) or not text.isprintable() or len(reply) > REPLY_BYTES_MAX:
                error = MalformedRequest(f"the reply subject must be an inbox, not {reply[:100]!r}")
                for warning in self._dropped.note("NATS", error):
                    log.warning("%s", warning.message)
                continue
            if i in messages.headers:
                allowed.headers[len(allowed.bodies)] = messages.headers[i]
            allowed.replies.append(reply)
            allowed.bodies.append(body)
        return allowed

    # ---- JetStream ----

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

    async def close(self, deadline_s: float = 2.0) -> None:
        self._closing = True
        for task in (self._reopening, self._making_room):
            if task is not None:
                task.cancel()
        if not self._opened:
            return
        self.write()
        # uvloop raises RuntimeError for a closing transport while the server is down.
        with contextlib.suppress(TimeoutError, NatsError, OSError, RuntimeError):
            async with _timeout(deadline_s):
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
            return f"{reason_of(error)}; {advice}, and {self._domain_advice}", error.err_code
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
            info = await jetstream.stream_info(self._stream)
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
        return Stored(correlation, written.seq, document, servers=_servers_of(info))

    async def step_down(self, correlation: int, successor: str) -> Stored:
        """Ask the stream's leader to hand over to this server. nats-server 2.10 refuses a name, and picks any."""
        subject = f"{self._options.js_api}.STREAM.LEADER.STEPDOWN.{self._stream}"
        try:
            for body in (json.dumps({"placement": {"preferred": successor}}).encode(), b""):
                error = json.loads(await self._bus.request(subject, body, self._timeout_s)).get("error", {})
                if error.get("err_code") != BAD_REQUEST:
                    break
        except BusError as failure:
            if "stepdown" in self._bus.forbidden().lower():
                return Stored(correlation, failure=f"NATS forbids {subject}; apply the output of bus-kv permissions")
            return Stored(correlation, failure=failure.message)
        return Stored(correlation, failure=error.get("description"))


def _servers_of(info: StreamInfo) -> StoreServers:
    cluster = info.cluster or ClusterInfo()
    names = [cluster.leader, *[peer.name for peer in cluster.replicas or ()]]
    current = [peer.name for peer in cluster.replicas or () if peer.name and peer.current and not peer.offline]
    replicas, leader = info.config.num_replicas or 1, cluster.leader or ""
    return StoreServers(replicas, sorted({*filter(None, names)}), cluster.name or "", leader, sorted(current))


def reason_of(error: Exception) -> str:
    """Return the message of an exception, or its class if it has none, like a timeout."""
    if isinstance(error, APIError) and error.description:
        return f"{error.description} (NATS error {error.err_code or error.code})"
    if isinstance(error, ServiceUnavailableError):
        return "JetStream is not running, or cannot be reached"
    return str(error) or type(error).__name__
