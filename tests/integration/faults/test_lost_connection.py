"""Messages and subscriptions after a lost connection or a long pause of the process."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import pytest
import uvloop

import bus_kv
from bus_kv.core.machine import Responded
from bus_kv.local.link import Link
from bus_kv.runtime import nats_client
from bus_kv.runtime.clock import uptime_ns
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.nats_bus import BusError, NatsBus, NatsMessage
from tests.support.cluster import until
from tests.support.command import DEADLINE_S

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

SUBJECT = "lost.connection"


class Listener:
    """A bus connection that collects the messages on `SUBJECT`."""

    def __init__(self, url: str) -> None:
        self.restored = asyncio.Event()
        self.heard: asyncio.Queue[bytes] = asyncio.Queue()
        self.bus = NatsBus(ConnectOptions(servers=(url,)), self.restored.set)

    def on_message(self, message: NatsMessage) -> None:
        self.heard.put_nowait(message.data)

    def abort(self) -> None:
        """Drop the connection."""
        transport = self.bus._client._transport
        assert transport is not None
        transport._io_writer.transport.abort()  # type: ignore[attr-defined]


def run(scenario: Callable[[], Coroutine[None, None, None]]) -> None:
    async def in_time() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await scenario()

    uvloop.run(in_time())


def test_a_message_on_a_lost_connection_is_dropped_and_the_next_one_arrives(nats_url: str) -> None:
    async def scenario() -> None:
        listener = Listener(nats_url)
        bus = listener.bus
        await bus.open()
        bus.subscribe(SUBJECT, listener.on_message)
        listener.abort()
        for _ in range(20):  # publish at every stage of the disconnect
            await bus.publish(SUBJECT, b"lost")
            bus.write()
            await asyncio.sleep(0)
        await listener.restored.wait()
        await bus.flush()
        await bus.publish(SUBJECT, b"next")
        bus.write()
        assert await listener.heard.get() == b"next"
        await bus.close()

    run(scenario)


def test_a_subscription_that_ends_while_the_connection_is_lost_is_not_renewed(nats_url: str) -> None:
    """Otherwise a former primary would reply to requests for its successor."""

    async def scenario() -> None:
        address = urlsplit(nats_url)
        link = Link(address.hostname or "", address.port or 4222)
        await link.start()
        listener, client = Listener(link.url), NatsBus(ConnectOptions(servers=(nats_url,)))
        await listener.bus.open()
        await client.open()
        subscription = listener.bus.subscribe(SUBJECT, listener.on_message)
        await listener.bus.flush()
        link.cut()
        ending = asyncio.create_task(listener.bus.drain(subscription))

        async def is_asked() -> bool:
            """Return whether the drain is waiting for the server's PONG."""
            return bool(listener.bus._client._pongs)

        await until(is_asked)
        listener.abort()
        link.mend()
        await listener.restored.wait()
        await listener.bus.flush()
        replies: asyncio.Queue[Responded] = asyncio.Queue()
        await client.receive_replies(replies.put_nowait)
        await client.publish(SUBJECT, b"request", reply=client.reply_subject(1))
        await client.flush()
        assert listener.heard.empty()
        assert await replies.get() == Responded(1, None), "still subscribed"
        await ending
        await listener.bus.close()
        await client.close()
        await link.stop()

    run(scenario)


def test_a_partial_message_is_discarded_on_reconnect(nats_url: str) -> None:
    """The last read was half a message. Data from the new connection must not complete it."""

    async def scenario() -> None:
        listener = Listener(nats_url)
        bus = listener.bus
        await bus.open()
        bus.subscribe(SUBJECT, listener.on_message)
        bus._client._transport._io_reader.feed_data(b"MSG lost.connection 1_0 40\r\nhalf of a message, and")  # type: ignore[union-attr]
        listener.abort()
        await listener.restored.wait()
        await bus.flush()
        for body in (b"next", b"and the one after that"):
            await bus.publish(SUBJECT, body)
            bus.write()
            assert await listener.heard.get() == body
        await bus.close()

    run(scenario)


def test_a_late_pong_does_not_break_the_connection(nats_url: str) -> None:
    async def scenario() -> None:
        address = urlsplit(nats_url)
        link = Link(address.hostname or "", address.port or 4222)
        await link.start()
        listener, client = Listener(link.url), NatsBus(ConnectOptions(servers=(nats_url,)))
        await listener.bus.open()
        await client.open()
        listener.bus.subscribe(SUBJECT, listener.on_message)
        await listener.bus.flush()
        link.cut()
        with pytest.raises(BusError, match="does not answer: TimeoutError"):
            await listener.bus.flush(deadline_s=0.01)
        link.mend()
        await listener.bus.flush()
        await client.publish(SUBJECT, b"next")
        client.write()
        assert await listener.heard.get() == b"next"
        assert not listener.restored.is_set(), "on the same connection"
        await listener.bus.close()
        await client.close()
        await link.stop()

    run(scenario)


def test_after_a_long_pause_a_process_drops_its_backlog_and_reconnects(
    nats_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A late copy of a request would be executed twice if its id has been forgotten."""

    async def scenario() -> None:
        listener, client = Listener(nats_url), NatsBus(ConnectOptions(servers=(nats_url,)))
        await listener.bus.open()
        await client.open()
        listener.bus.subscribe(SUBJECT, listener.on_message)
        await listener.bus.flush()
        await client.publish(SUBJECT, b"in time")
        assert await listener.heard.get() == b"in time"
        paused_ns = nats_client.PAUSE_NS_MAX + 1
        monkeypatch.setattr(nats_client, "uptime_ns", lambda: uptime_ns() + paused_ns)
        client._client.paused_after_ns += paused_ns  # only the listener was paused
        await listener.bus.publish("lost.connection.other", b"sent before, not gone yet")
        await client.publish(SUBJECT, b"late")
        await client.flush()
        await listener.restored.wait()
        await client.publish(SUBJECT, b"next")
        client.write()
        assert await listener.heard.get() == b"next"
        await listener.bus.close()
        await client.close()

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_listening", [True, False])
async def test_no_cancellation_is_lost_while_a_client_connects_or_closes(nats_url: str, is_listening: bool) -> None:
    """A lost cancellation kept `bus-kv backup --every` running after SIGTERM."""
    url, has_continued = nats_url if is_listening else "nats://127.0.0.1:1", asyncio.Event()

    async def connect_and_close() -> None:
        with suppress(bus_kv.BusKVError):
            async with bus_kv.connect(url):
                pass
        has_continued.set()

    for turns in range(150):
        task = asyncio.create_task(connect_and_close())
        for _ in range(turns):
            await asyncio.sleep(0)
            time.sleep(0.0002)  # noqa: ASYNC251  # lets the server reply within a few turns
        if task.cancel():
            await asyncio.wait([task])
            assert not has_continued.is_set(), f"cancelled after {turns} turns"
        has_continued.clear()
