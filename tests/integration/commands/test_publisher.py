"""The publisher sends the changes of a hot key together, and a stream still stores them once and in order."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest
from nats.js.errors import APIError

from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.tools.cli.publisher import Publication, Publisher
from tests.support.cluster import Bus, flush, unique, until
from tests.support.command import DEADLINE_S
from tests.support.nats_cluster import NatsCluster

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from nats.js import JetStreamContext

    from bus_kv.local.nats_server import NatsServer

COUNT = 500


def changes(subject: str, numbers: range, large: int = -1) -> list[Publication]:
    return [
        Publication(subject, b"%d" % n + b" " * (2000 * (n == large)), {"Nats-Msg-Id": f"{subject}{n}"})
        for n in numbers
    ]


async def stored(jetstream: JetStreamContext, stream: str, subject: str) -> list[int]:
    count = (await jetstream.stream_info(stream)).state.messages
    messages = await asyncio.gather(*[jetstream.get_msg(stream, i + 1) for i in range(count)])
    return [int(message.data or b"") for message in messages if message.subject == subject]


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> list[None]:
    """Has an item for each time that a publisher has waited for the server."""
    seen, real = list[None](), NatsBus.flush

    async def counted(bus: NatsBus, *arguments: Any) -> None:
        seen.append(None)
        await real(bus, *arguments)

    monkeypatch.setattr(NatsBus, "flush", counted)
    return seen


@pytest.fixture
async def bus(nats_server: NatsServer) -> AsyncIterator[Bus]:
    opened = await Bus.open(nats_server.url, "")
    yield opened
    await opened.close()


async def test_subscribers_get_a_hot_key_without_a_wait_per_change(
    nats_server: NatsServer, bus: Bus, waits: list[None]
):
    subscription = await bus.client.subscribe("c.>")
    await flush(bus.client)
    async with Publisher(ConnectOptions((nats_server.url,)), "c.>", print) as publisher:
        await publisher.publish(changes("c.hot", range(COUNT)))
    received = [int((await subscription.next_msg(DEADLINE_S)).data) for _ in range(COUNT)]
    assert received == [*range(COUNT)]
    assert len(waits) < 10


async def check_stream(url: str, jetstream: JetStreamContext, replicas: int, waits: list[None]):
    name, warnings = unique("s"), list[str]()
    hot, cold = f"{name}.hot", f"{name}.cold"
    config: dict[str, Any] = {"name": name, "subjects": [f"{name}.>"], "num_replicas": replicas}

    async def is_created() -> bool:
        try:
            return bool(await jetstream.add_stream(**config, max_msg_size=1000))
        except APIError:  # JetStream has no leader yet
            return False

    async def is_refused() -> bool:
        return bool(warnings)

    await until(is_created)
    async with Publisher(ConnectOptions((url,)), f"{name}.>", warnings.append) as publisher:
        await publisher.publish(changes(hot, range(COUNT)))
        assert len(waits) < 10

        # After a crash some changes are repeated. Then the stream refuses one, and none may overtake it.
        later = changes(hot, range(COUNT - 20, 2 * COUNT), large=COUNT + 50)
        warnings.clear()
        publishing = asyncio.create_task(publisher.publish(later + changes(cold, range(3))))
        await until(is_refused)
        assert await stored(jetstream, name, hot) == [*range(COUNT + 50)]
        await jetstream.update_stream(**config)
        await asyncio.wait_for(publishing, DEADLINE_S)
    assert await stored(jetstream, name, hot) == [*range(2 * COUNT)]
    assert await stored(jetstream, name, cold) == [0, 1, 2]


async def test_a_stream_stores_a_hot_key_in_order_without_a_wait_per_change(
    nats_server: NatsServer, bus: Bus, waits: list[None]
):
    await check_stream(nats_server.url, bus.client.jetstream(timeout=DEADLINE_S), 1, waits)


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_a_replicated_stream_does_so_too(tmp_path: Path, waits: list[None]):
    async with NatsCluster(tmp_path / "three", sync_always=False) as servers:
        if servers.version < (2, 12):
            pytest.skip("older servers need a wait per change of a key")
        bus = await Bus.open(servers.urls[0], "")
        try:
            await check_stream(servers.urls[0], bus.client.jetstream(timeout=5), 3, waits)
        finally:
            await bus.close()


@pytest.mark.slow
async def test_two_publishers_share_a_stream(nats_server: NatsServer, bus: Bus):
    jetstream = bus.client.jetstream(timeout=DEADLINE_S)
    await jetstream.add_stream(name="both", subjects=["c.>"])

    async def publish(name: str) -> None:
        async with Publisher(ConnectOptions((nats_server.url,)), f"c.{name}.>", print) as publisher:
            await publisher.publish(changes(f"c.{name}.hot", range(COUNT)))

    await asyncio.gather(publish("a"), publish("b"))
    for name in "ab":
        assert await stored(jetstream, "both", f"c.{name}.hot") == [*range(COUNT)]
