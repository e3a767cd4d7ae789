"""Publishes messages at least once: to the NATS server, and into the JetStream streams that store their subjects.

Messages are sent in rounds, and a round waits once for its confirmations. One connection keeps their order, but a
stream may lose or refuse one message and store the next. So the messages of a subject form a *chain*: each names its
predecessor in a header, and the stream stores it only directly after that one. The next round repeats what is missing.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

from bus_kv.core.machine import Responded
from bus_kv.errors import Forbidden, from_body
from bus_kv.protocol.codec import Codec, codec_of, decode_cbor
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.nats_bus import BusError, NatsBus

TIMEOUT_S = 5.0
RETRY_S = 0.5
STREAMS_FRESH_S = 5.0
"""Interval at which the streams are listed again."""
CHAIN_MAX = 1024
BROKEN_CHAIN_CODES = (10070, 10071)
"""JetStream's error codes for a wrong Nats-Expected-Last-Msg-Id and a wrong Nats-Expected-Last-Sequence."""


class Publication(NamedTuple):
    subject: str
    body: bytes
    headers: dict[str, str]
    """They include a unique Nats-Msg-Id."""


@dataclass(slots=True)
class _TargetStream:
    patterns: list[str]
    is_replicated: bool
    takes_chains: bool
    """A replicated stream that finds a wrong predecessor refuses that message id for its whole duplicate window. From
    NATS 2.12 on, a wrong sequence number is refused earlier and does no such harm. The publisher can predict that
    number only if the stream has no other writer."""
    last_seq: int | None = None
    """The sequence number of the stream's last message, if the last round has shown it."""

    @classmethod
    def of(cls, config: dict[str, Any], subjects: str, version: tuple[int, int]) -> Self:
        patterns, is_replicated = config["subjects"], config.get("num_replicas", 1) > 1
        is_own = not config.get("sources") and all(_matches(subjects, p) for p in patterns)
        return cls(patterns, is_replicated, not is_replicated or (is_own and version >= (2, 12)))

    def stores(self, subject: str) -> bool:
        return any(_matches(pattern, subject) for pattern in self.patterns)


class Publisher:
    def __init__(self, options: ConnectOptions, subjects: str, warn: Callable[[str], None]) -> None:
        """`subjects` is a pattern that matches all messages. `warn` receives each new reason for a delay."""
        self._bus, self._subjects, self._warn = NatsBus(options, self._on_restored), subjects, warn
        self._api = options.js_api
        self.streams: dict[str, _TargetStream] = {}
        """The streams that store some of the subjects, by name."""
        self._chain_max = CHAIN_MAX
        """It shrinks while other writers of a stream break the chains, because the rest of a chain is sent in vain."""
        self._slow: set[str] = set()
        """The streams for which the user was told that they take no chains."""
        self._listed_s = -STREAMS_FRESH_S
        self._replies: dict[int, asyncio.Future[bytes | None]] = {}
        self._correlation = self._reconnects = 0

    async def __aenter__(self) -> Self:
        await self._bus.open()
        try:
            await self._bus.receive_replies(self._on_reply)
            await self.publish([])  # lists the streams
        except BaseException:
            await self._bus.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._bus.close()

    async def publish(self, messages: Sequence[Publication]) -> None:
        """Return when all messages have arrived, in order per subject. Retry until then. Raises Forbidden."""
        missing, warned = dict(enumerate(messages)), ""
        while True:
            try:
                await self._send_round(missing)
                if not missing:
                    return
            except BusError as error:
                self._listed_s = -STREAMS_FRESH_S
                if error.message != warned:
                    self._warn(f"{error.message}; trying again")
                warned = error.message
                await asyncio.sleep(RETRY_S)

    async def _send_round(self, missing: dict[int, Publication]) -> None:
        """Publish messages once, and remove those that are confirmed. Raises BusError and Forbidden."""
        self._replies.clear()
        if asyncio.get_running_loop().time() - self._listed_s > STREAMS_FRESH_S:
            await self._list_streams()
        reconnects, sent = self._reconnects, []

        def check_connection() -> None:
            if reconnects != self._reconnects or not self._bus.is_connected:
                raise BusError("the connection to NATS is interrupted")

        for i, stream, message in self._plan_round(missing):
            await self._check_size(message)
            check_connection()  # after a gap, no later message may be sent
            sent.append((i, stream, await self._ask(*message)))
        await self._bus.flush(TIMEOUT_S)
        check_connection()
        broken, unsure = set[str](), []
        for i, stream, reply in sent:
            subject = missing[i].subject
            if subject in broken:
                continue
            if stream is not None:
                sender = f"the stream of {subject}"
                ack = await _jetstream_reply(reply, sender, BROKEN_CHAIN_CODES)
                if "error" in ack or ack.get("duplicate"):
                    unsure.append(stream)
                if "error" in ack:
                    broken.add(subject)
                    continue
                stream.last_seq = ack.get("seq")
            elif reply.done():
                _raise_if_forbidden(reply.result())
            del missing[i]
        for stream in unsure:
            stream.last_seq = None
        self._chain_max = max(self._chain_max // 4, 2) if broken else min(2 * self._chain_max, CHAIN_MAX)

    def _plan_round(self, missing: dict[int, Publication]) -> list[tuple[int, _TargetStream | None, Publication]]:
        """Return the number, the stream and the headers of each message to send now. A chain is contiguous."""
        chains: dict[str, list[int]] = {}
        for i, message in missing.items():
            chains.setdefault(message.subject, []).append(i)
        unstored: list[int] = []
        planned: list[tuple[int, _TargetStream | None, Publication]] = []
        counts = dict.fromkeys(self.streams, 0)
        for subject, chain in chains.items():
            name = next((n for n, s in self.streams.items() if s.stores(subject)), None)
            if name is None:
                unstored += chain
                continue
            stream = self.streams[name]
            if chain[1:] and not stream.takes_chains and name not in self._slow:
                self._slow.add(name)
                self._warn(
                    f"the replicated stream {name} takes one change of a key per round trip; if a key "
                    f"changes faster, use NATS 2.12 and a stream that stores only {self._subjects}"
                )
            is_chained = stream.takes_chains and (not stream.is_replicated or stream.last_seq)
            for at, i in enumerate(chain[: self._chain_max if is_chained else 1]):
                headers = {**missing[i].headers}
                if at:
                    previous = missing[chain[at - 1]]
                    headers["Nats-Expected-Last-Msg-Id"] = previous.headers["Nats-Msg-Id"]
                if at and stream.is_replicated and stream.last_seq:
                    headers["Nats-Expected-Last-Sequence"] = str(stream.last_seq + counts[name])
                counts[name] += 1
                planned.append((i, stream, missing[i]._replace(headers=headers)))
        return planned + [(i, None, missing[i]) for i in sorted(unstored)]

    async def _check_size(self, message: Publication) -> None:
        """Raise BusError if the server would not take the message. The nodes may have another max_payload."""
        headers = "".join([f"{name}: {value}\r\n" for name, value in message.headers.items()])
        size = len(f"NATS/1.0\r\n{headers}\r\n") + len(message.body)
        if size > self._bus.max_payload_bytes:
            await self._bus.check_max_payload()
        if size > self._bus.max_payload_bytes:
            raise BusError(f"a change has {size} bytes: raise max_payload of the NATS server")

    async def _list_streams(self) -> None:
        body = json.dumps({"subject": self._subjects}).encode()
        listed = await _jetstream_reply(await self._ask(f"{self._api}.STREAM.LIST", body), "JetStream")
        if absent := [*(listed.get("missing") or ()), *(listed.get("offline") or ())]:
            raise BusError(f"the stream {absent[0]} is unavailable")
        configs = [stream["config"] for stream in listed.get("streams") or ()]
        self.streams = {
            c["name"]: _TargetStream.of(c, self._subjects, self._bus.server_version)
            for c in configs
            if not c.get("no_ack")
        }
        self._listed_s = asyncio.get_running_loop().time()

    async def _ask(
        self, subject: str, body: bytes, headers: dict[str, str] | None = None
    ) -> asyncio.Future[bytes | None]:
        self._correlation += 1
        reply = self._replies[self._correlation] = asyncio.get_running_loop().create_future()
        self._bus.ask(self._correlation, subject, body, headers)
        await self._bus.send_soon()
        return reply

    def _on_reply(self, event: Responded) -> None:
        reply = self._replies.pop(event.correlation, None)
        if reply is not None and not reply.done():
            reply.set_result(event.body)

    def _on_restored(self) -> None:
        self._reconnects += 1


async def _jetstream_reply(
    reply: asyncio.Future[bytes | None], sender: str, expected_codes: Sequence[int] = ()
) -> dict[str, Any]:
    """Wait for a reply of JetStream. Raises Forbidden, and BusError unless the error's code is expected."""
    if not reply.done():
        await asyncio.wait([reply], timeout=TIMEOUT_S)
    body = reply.result() if reply.done() else None
    _raise_if_forbidden(body)
    try:
        fields = json.loads(body or b"")
    except ValueError:
        raise BusError(f"{sender} does not answer") from None
    error = fields.get("error") if type(fields) is dict else ""
    if error is not None and not (type(error) is dict and error.get("err_code") in expected_codes):
        raise BusError(f"{sender} refuses: {(body or b'').decode(errors='replace')}")
    return dict(fields)


def _raise_if_forbidden(body: bytes | None) -> None:
    """Raise the error by which `NatsBus` reports a permission violation. A subscriber may reply with anything else."""
    if body and codec_of(body) is Codec.CBOR and b"NATS does not let" in body:
        raise Forbidden(from_body(decode_cbor(body)).message)


def _matches(pattern: str, subject: str) -> bool:
    wanted, tokens = pattern.split("."), subject.split(".")
    if wanted[-1] == ">" and len(tokens) >= len(wanted):
        wanted, tokens = wanted[:-1], tokens[: len(wanted) - 1]
    return len(wanted) == len(tokens) and all(w in ("*", t) for w, t in zip(wanted, tokens, strict=True))
