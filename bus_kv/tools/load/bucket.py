"""Reads a JetStream key-value bucket in order: the newest entry of each key, and then every later change.

The reader pulls from a temporary consumer without acknowledgements, and remembers the last sequence number that it has
returned. After a gap, a timeout or any other trouble it replaces the consumer by one that starts after that number. So
it returns no entry twice and skips none that the bucket still has.

It uses the JetStream API directly. nats-py's watcher buffers without a limit in bytes, omits the headers with the TTL,
and reports a missing permission as a timeout.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import secrets
import time
from datetime import datetime
from typing import Any, NamedTuple

from bus_kv.core.machine import Responded
from bus_kv.errors import BusKVError, Forbidden
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, TTL_MS_MAX
from bus_kv.protocol.codec import decode_cbor, encode_json
from bus_kv.protocol.settings import KeyspaceLimits
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.nats_bus import NO_LEADER, BusError, BusUnreachable, NatsBus, Subscription
from bus_kv.tools.load.rows import CHUNK_ROWS_MAX

PULL_BYTES = 4 << 20
UNLIMITED_PULL_BYTES = 32 << 20
"""The size of a pull without `max_bytes` if every entry is as large as a message may be."""
PULL_WAIT_NS = SECOND_NS // 2
"""How long the server holds a pull while there is no change. A change is delivered at once."""
TIMEOUT_S = 5.0
CONSUMER_IDLE_NS = 120 * SECOND_NS
"""The server removes an unused consumer after this time, for example if this process was killed."""
STREAM_NOT_FOUND, NOT_ENABLED = 10059, (10039, 10076)
"""JetStream's error codes."""
_UNIT_NS = {"ns": 1, "us": 10**3, "µs": 10**3, "ms": 10**6, "s": 10**9, "m": 60 * 10**9, "h": 3600 * 10**9}


class BucketError(BusError):
    """The bucket does not exist, or no longer does."""

    code, definite = "BUCKET", True


class BucketChange(NamedTuple):
    key: bytes
    value: bytes | None
    """None for a delete, a purge or the marker of an expiry."""
    expires_ns: int | None
    """By the clock of the NATS server; see `Bucket.ttl_ms`."""


class Bucket:
    """Use it in `async with`. Entering raises BusUnreachable, Forbidden, BucketError or BusError."""

    def __init__(self, options: ConnectOptions, name: str) -> None:
        self._options, self.name, self._stream = options, name, f"KV_{name}"
        self._api = options.js_api
        self._bus = NatsBus(options, sends_replies=False)
        self._inbox = f"{options.inbox_prefix}.{secrets.token_hex(8)}"
        self._correlation = 0
        self._received: asyncio.Queue[Any] = asyncio.Queue()
        """The messages that answer the latest request. A pull limits their number and size."""
        self._consumer = ""
        self._skips_history = False
        """Whether the consumer delivers only the newest entry of each key. Only the first of a pass may."""
        self._is_new_pass, self._is_listing = True, False
        self._subscription: Subscription
        self._delivered = self._sequence = 0
        """The number of the last entry that was read: in the consumer, and in the bucket."""
        self._config: dict[str, Any] = {}
        self._created_s = 0.0
        self._server_ahead_ns = 0
        self.pending = 0
        """The number of entries that remain to be read."""
        self.is_caught_up = False
        """Whether the last `read` reached the end of the bucket."""

    async def __aenter__(self) -> Bucket:
        await self._bus.open(TIMEOUT_S)
        try:
            await self._bus.receive_replies(self._on_response)
            await self._start_consumer()
        except BaseException:
            await self._bus.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._drop_consumer()
        with contextlib.suppress(BusError):
            await self._bus.flush(0.5)
        await self._bus.close()

    async def read(self) -> list[BucketChange]:
        """Return the next changes, or none after half a second. After a retriable error, call it again."""
        self.is_caught_up = False
        if not self._consumer:
            await self._start_consumer()
        changes: list[BucketChange] = []
        try:
            while await self._pull(changes) and len(changes) < CHUNK_ROWS_MAX:
                if sum([len(change.value or b"") for change in changes]) >= PULL_BYTES:
                    break
        except BusUnreachable:
            await self._drop_consumer()
            if not changes:
                raise
        return changes

    async def keys(self) -> set[bytes]:
        """Return every key that has a value or a marker, by a pass over the headers. `read` keeps its place."""
        await self._drop_consumer()
        place, self._sequence = self._sequence, 0
        self._is_new_pass = self._is_listing = True
        try:
            keys = {change.key for change in await self.read()}
            while not self.is_caught_up:
                keys.update(change.key for change in await self.read())
            return keys
        finally:
            self._sequence, self._is_new_pass = place, not place
            self._is_listing = self.is_caught_up = False
            await self._drop_consumer()

    @property
    def limits(self) -> KeyspaceLimits:
        """The bucket's `max_age` and `max_bytes`. Its history is a number of versions, which gives no `history_s`."""
        ttl_ms = min(self._config.get("max_age", 0) // MILLISECOND_NS, TTL_MS_MAX)
        quota_bytes = max(self._config.get("max_bytes", 0), 0)  # -1 is no limit
        return KeyspaceLimits(default_ttl_ms=ttl_ms or None, quota_bytes=quota_bytes or None)

    def ttl_ms(self, change: BucketChange) -> int | None:
        """Return the time that the entry has left now: None if it does not expire, 0 if it has expired."""
        if change.expires_ns is None:
            return None
        left_ns = change.expires_ns - time.time_ns() - self._server_ahead_ns
        return max(0, min(left_ns // MILLISECOND_NS, TTL_MS_MAX))

    # ---- entries ----

    async def _pull(self, changes: list[BucketChange]) -> bool:
        """Append the entries of one pull. Return whether it delivered as many as were asked for."""
        largest = self._bus.max_payload_bytes
        limits = {"max_bytes": PULL_BYTES + largest, "expires": PULL_WAIT_NS}
        count = CHUNK_ROWS_MAX
        if self._skips_history:
            # nats-server 2.12 loses the next entry of such a consumer when one of these limits ends a pull.
            limits = {}
            count = count if self._is_listing else max(1, UNLIMITED_PULL_BYTES // largest)
        subject = f"CONSUMER.MSG.NEXT.{self._stream}.{self._consumer}"
        await self._send(subject, {"batch": count, "no_wait": True, **limits}, is_pull=True)
        for received in range(count):
            message = await self._receive()
            if message.reply:
                changes.append(self._change_in(message))
                continue
            status = (message.headers or {}).get("Status")
            if status in ("404", "408"):  # no more entries, or none in time
                if self._skips_history or (self.pending and not received):
                    await self._drop_consumer()  # a new one counts exactly what remains
                else:
                    self.is_caught_up = not self.pending
            elif not (received and status == "409"):  # after entries, 409 reports `max_bytes`
                raise BusUnreachable(f"JetStream has ended the read with status {status}")
            return False
        return True

    def _change_in(self, message: Any) -> BucketChange:
        tokens = message.reply.split(".")
        # $JS.ACK.[domain.account.]stream.consumer.attempt, and then these numbers
        sequence, delivered, time_ns, pending = map(int, tokens[5 if len(tokens) == 9 else 7 :][:4])
        if delivered != self._delivered + 1:
            raise BusUnreachable("NATS has lost a message")
        self._sequence, self._delivered, self.pending = sequence, delivered, pending
        key, headers = message.subject.split(".", 2)[2].encode(), message.headers or {}
        if headers.get("KV-Operation") in ("DEL", "PURGE") or "Nats-Marker-Reason" in headers:
            return BucketChange(key, None, None)
        ttl = headers.get("Nats-TTL", "") if self._config.get("allow_msg_ttl") else ""
        limits_ns = [] if ttl == "never" else [duration_ns(ttl), self._config.get("max_age", 0)]
        life_ns = min(filter(None, limits_ns), default=None)
        return BucketChange(key, message.data, None if life_ns is None else time_ns + life_ns)

    # ---- the consumer ----

    async def _start_consumer(self) -> None:
        info = await self._call(f"STREAM.INFO.{self._stream}", {})
        created_s = datetime.fromisoformat(info["created"]).timestamp()
        is_other = abs(created_s - self._created_s) > 1 or info["state"]["last_seq"] < self._sequence
        if self._config and is_other:
            raise BucketError(f"bucket {self.name} was created again: repeat the command")
        self._skips_history = self._is_new_pass and info["config"]["max_msgs_per_subject"] != 1
        self._is_new_pass = False
        self._config, self._created_s = info["config"], created_s
        if "ts" in info:  # since NATS 2.10
            server_s = datetime.fromisoformat(info["ts"]).timestamp()
            self._server_ahead_ns = int(server_s * SECOND_NS) - time.time_ns()

        name = f"bus_kv_{secrets.token_hex(8)}"
        keys = (self._config.get("subjects") or ["$KV.>"])[0]  # a mirror has no subjects
        config = {
            "name": name,
            "filter_subject": keys,
            "deliver_policy": "last_per_subject",
            "ack_policy": "none",
            "inactive_threshold": CONSUMER_IDLE_NS,
            "mem_storage": True,
            "num_replicas": 1,
            "headers_only": self._is_listing,
        }
        if not self._skips_history:
            config |= {"deliver_policy": "by_start_sequence", "opt_start_seq": self._sequence + 1}
        subject = f"CONSUMER.CREATE.{self._stream}.{name}.{keys}"
        consumer = await self._call(subject, {"stream_name": self._stream, "config": config})

        def on_message(message: Any) -> None:
            # An entry has a reply subject. A status has none, and may belong to an earlier pull.
            if self._consumer == name and (message.reply or message.subject == self._pull_inbox):
                self._received.put_nowait(message)

        self._subscription = self._bus.subscribe(f"{self._inbox}.{name}.*", on_message)
        self._consumer, self._delivered, self.pending = name, 0, consumer["num_pending"]

    async def _drop_consumer(self) -> None:
        """Forget the consumer. If the request to delete it is lost or forbidden, the server removes it later."""
        name, self._consumer = self._consumer, ""
        if name:
            await self._send(f"CONSUMER.DELETE.{self._stream}.{name}", None)
            await self._bus.drain(self._subscription)

    # ---- requests to JetStream ----

    async def _call(self, subject: str, fields: dict[str, object]) -> dict[str, Any]:
        await self._send(subject, fields)
        body = (await self._receive()).body
        reply: dict[str, Any] = json.loads(body or b"{}")
        error = reply.get("error", {})
        if body is None or error.get("err_code") in NOT_ENABLED:
            if self._config:  # the server may be starting
                raise BusUnreachable("JetStream does not answer")
            raise BucketError(
                f"JetStream is not enabled for {self._options.user_label} at "
                f"{self._options.addresses}: check the user's account and --js-domain"
            )
        if error.get("err_code") == STREAM_NOT_FOUND:
            raise BucketError(f"there is no bucket {self.name}; see `nats kv ls`")
        if error:
            is_transient = error.get("err_code") == NO_LEADER or error.get("code") == 503
            failure = BusUnreachable if is_transient else BusError
            raise failure(f"JetStream cannot read bucket {self.name}: {error.get('description')}")
        return reply

    async def _send(self, subject: str, fields: dict[str, object] | None, is_pull: bool = False) -> None:
        self._correlation += 1
        reply = self._pull_inbox if is_pull else ""
        self._received = asyncio.Queue()
        body = b"" if fields is None else encode_json(fields)
        self._bus.ask(self._correlation, f"{self._api}.{subject}", body, reply=reply)
        await self._bus.send_soon()

    @property
    def _pull_inbox(self) -> str:
        return f"{self._inbox}.{self._consumer}.{self._correlation}"

    def _on_response(self, response: Responded) -> None:
        if response.correlation != self._correlation:
            return
        if response.body is None or response.body.startswith(b"{"):
            self._received.put_nowait(response)
            return
        needed = ("STREAM.INFO.{}", "CONSUMER.CREATE.{}.>", "CONSUMER.MSG.NEXT.{}.*")
        subjects = ", ".join(f"{self._api}.{subject.format(self._stream)}" for subject in needed)
        # JetStream replies in JSON, so this is the connection's report of a missing permission.
        self._received.put_nowait(_NoRights(f"{decode_cbor(response.body)['message']}; it needs {subjects}"))

    async def _receive(self) -> Any:
        if self._received.empty():
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    message = await self._received.get()
            except TimeoutError:
                raise BusUnreachable(f"JetStream at {self._options.addresses} does not answer") from None
        else:
            message = self._received.get_nowait()
        if isinstance(message, BusKVError):
            raise message
        return message


class _NoRights(Forbidden):
    message_chars_max = 1000


def duration_ns(text: str) -> int:
    """Parse the header Nats-TTL: seconds, or a duration such as `1h30m`. Return 0 if it is empty."""
    if re.fullmatch(r"\+?\d+", text):
        return int(text) * SECOND_NS
    parts = re.findall(r"(\d*\.?\d+)\.?(ns|us|µs|ms|s|m|h)", text)
    return round(sum(float(number) * _UNIT_NS[unit] for number, unit in parts))
