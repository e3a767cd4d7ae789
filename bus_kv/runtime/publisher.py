"""Publishes messages at least once: to the NATS server, and into the JetStream streams that store their subjects."""

from __future__ import annotations

import asyncio
import json
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from bus_kv.errors import Forbidden, from_body
from bus_kv.protocol.codec import Codec, codec_of, decode_cbor
from bus_kv.runtime.nats_bus import BusError, NatsBus

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from bus_kv.core.machine import Responded
    from bus_kv.runtime.connection import ConnectOptions

TIMEOUT_S = 5.0
RETRY_S = 0.5
STREAMS_FRESH_S = 5.0
"""Interval at which the streams are listed again."""


class Message(NamedTuple):
    subject: str
    body: bytes
    headers: dict[str, str]


class Publisher:
    def __init__(self, options: ConnectOptions, subjects: str, warn: Callable[[str], None]) -> None:
        """`subjects` is a pattern that matches all messages. `warn` receives each new reason for a delay."""
        self._bus, self._subjects, self._warn = NatsBus(options, self._on_restored), subjects, warn
        self._api = options.js_api
        self.streams: dict[str, list[str]] = {}
        """The streams that store some of the subjects, with their patterns."""
        self._listed_s = -STREAMS_FRESH_S
        self._replies: dict[int, asyncio.Future[bytes | None]] = {}
        self._correlation = self._reconnects = 0

    async def __aenter__(self) -> Self:
        await self._bus.open()
        try:
            await self._bus.receive_replies(self._on_reply)
            await self.publish([])
        except BaseException:
            await self._bus.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._bus.close()

    async def publish(self, messages: Sequence[Message]) -> None:
        """Return when all messages have arrived, in order per subject. Retry until then. Raises Forbidden."""
        for wave in _waves(messages):
            warned = ""
            while True:
                try:
                    await self._send(wave)
                    break
                except BusError as error:
                    self._listed_s = -STREAMS_FRESH_S
                    if error.message != warned:
                        self._warn(f"{error.message}; trying again")
                    warned = error.message
                await asyncio.sleep(RETRY_S)

    async def _send(self, wave: list[Message]) -> None:
        """Publish the messages once, and wait for their confirmation. Raises BusError and Forbidden."""
        self._replies.clear()
        if asyncio.get_running_loop().time() - self._listed_s > STREAMS_FRESH_S:
            await self._list_streams()
        if not self._bus.is_connected:
            raise BusError("NATS is unreachable")
        reconnects = self._reconnects
        replies = [await self._ask(*message) for message in wave]
        await self._bus.flush(TIMEOUT_S)
        if reconnects != self._reconnects:
            raise BusError("the connection to NATS was interrupted")
        patterns = [pattern for stored in self.streams.values() for pattern in stored]
        for message, reply in zip(wave, replies, strict=True):
            if any(_matches(pattern, message.subject) for pattern in patterns):
                await _jetstream_reply(reply, f"the stream of {message.subject}")
            elif reply.done():
                _raise_if_forbidden(reply.result())

    async def _list_streams(self) -> None:
        body = json.dumps({"subject": self._subjects}).encode()
        listed = await _jetstream_reply(
            await self._ask(f"{self._api}.STREAM.LIST", body), "JetStream"
        )
        if absent := [*(listed.get("missing") or ()), *(listed.get("offline") or ())]:
            raise BusError(f"the stream {absent[0]} is unavailable")
        configs = [stream["config"] for stream in listed.get("streams") or ()]
        self.streams = {c["name"]: c["subjects"] for c in configs if not c.get("no_ack")}
        self._listed_s = asyncio.get_running_loop().time()

    async def _ask(
        self, subject: str, body: bytes, headers: dict[str, str] | None = None
    ) -> asyncio.Future[bytes | None]:
        self._correlation += 1
        reply = self._replies[self._correlation] = asyncio.get_running_loop().create_future()
        await self._bus.ask(self._correlation, subject, body, headers)
        return reply

    def _on_reply(self, event: Responded) -> None:
        reply = self._replies.pop(event.correlation, None)
        if reply is not None and not reply.done():
            reply.set_result(event.body)

    def _on_restored(self) -> None:
        self._reconnects += 1


async def _jetstream_reply(reply: asyncio.Future[bytes | None], sender: str) -> dict[str, Any]:
    """Wait for a reply of JetStream. Raises BusError and Forbidden."""
    if not reply.done():
        await asyncio.wait([reply], timeout=TIMEOUT_S)
    body = reply.result() if reply.done() else None
    _raise_if_forbidden(body)
    try:
        fields = json.loads(body or b"")
    except ValueError:
        raise BusError(f"{sender} does not answer") from None
    if type(fields) is not dict or "error" in fields:
        raise BusError(f"{sender} refuses: {(body or b'').decode(errors='replace')}")
    return fields


def _raise_if_forbidden(body: bytes | None) -> None:
    """Raise the error by which `NatsBus` reports a permission violation. A subscriber may reply with anything else."""
    if body and codec_of(body) is Codec.CBOR and b"NATS does not let" in body:
        raise Forbidden(from_body(decode_cbor(body)).message)


def _waves(messages: Sequence[Message]) -> Iterator[list[Message]]:
    """Split the messages so that no wave has a subject twice. Then a repeated message overtakes none of its subject."""
    wave: dict[str, Message] = {}
    for message in messages:
        if message.subject in wave:
            yield [*wave.values()]
            wave = {}
        wave[message.subject] = message
    yield [*wave.values()]


def _matches(pattern: str, subject: str) -> bool:
    wanted, tokens = pattern.split("."), subject.split(".")
    if wanted[-1] == ">" and len(tokens) >= len(wanted):
        wanted, tokens = wanted[:-1], tokens[: len(wanted) - 1]
    return len(wanted) == len(tokens) and all(
        w in ("*", t) for w, t in zip(wanted, tokens, strict=True)
    )
