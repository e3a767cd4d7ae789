"""`bus-kv publish`: changes on subjects, for plain subscribers and for JetStream."""

from __future__ import annotations

import asyncio
import json
import signal
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote_to_bytes

import pytest

from tests.support.cluster import cluster_on, flush, until
from tests.support.command import DEADLINE_S
from tests.support.publisher import publisher

if TYPE_CHECKING:
    from pathlib import Path

    from bus_kv.local.nats_server import NatsServer


async def test_subscribers_filter_by_prefix_and_a_second_publisher_replaces_the_first(nats_url: str, tmp_path: Path):
    async with cluster_on(nats_url, tmp_path) as cluster, cluster.client() as db:
        client, base = cluster.bus.client, f"{cluster.root}.change.default"
        europe = await client.subscribe(f"{base}.eu.>")
        await flush(client)
        await db.put("eu.old", "existed")
        async with publisher(cluster, "--values") as first:
            assert (await europe.next_msg(DEADLINE_S)).data == b"existed"
            await db.put("us.1", "elsewhere")
            odd = [b"eu.a b*>\xff%..", b"eu." + b"\n" * 4000]
            for key in odd:
                put = await db.put(key, b"\x00", ttl_ms=60_000)
                message = await europe.next_msg(DEADLINE_S)
                headers = message.headers or {}
                assert put.version is not None
                assert (unquote_to_bytes(headers["Bkv-Key"]), message.data) == (key, b"\x00")
                assert headers["Bkv-Version"] == f"{put.version[0]},{put.version[1]}"
                assert int(headers["Bkv-Expires-At"]) == int(headers["Bkv-Time"]) + 60_000
            await db.delete("eu.old")
            message = await europe.next_msg(DEADLINE_S)
            assert (message.subject, (message.headers or {})["Bkv-Op"]) == (f"{base}.eu.old", "delete")

            async with publisher(cluster) as second:

                async def has_ended() -> bool:
                    await db.put("us.1", "again")
                    return first.returncode is not None

                await until(has_ended)
                assert json.loads(await first.stdout.readline())["code"] == "REPLACED"
                second.send_signal(signal.SIGINT)
                assert await second.wait() == 0
        assert (await cluster.command("publish", "absent")).err.startswith("bus-kv: KEYSPACE_UNKNOWN")


@pytest.mark.slow
async def test_a_stream_gets_every_change_once_in_order_although_everything_restarts(
    nats_server: NatsServer, tmp_path: Path
):
    async with cluster_on(nats_server.url, tmp_path) as cluster, cluster.client() as db:
        jetstream = cluster.bus.client.jetstream(timeout=DEADLINE_S)
        subjects = [f"{cluster.root}.change.default.count.>"]
        await jetstream.add_stream(name="changes", subjects=subjects, duplicate_window=3600)
        rounds = 0

        async def write() -> None:
            nonlocal rounds
            for _ in range(20):
                await asyncio.gather(*[db.incr(f"count.{i}") for i in range(5)], db.incr("unstored"))
                rounds += 1

        async def is_stored() -> bool:
            return (await jetstream.stream_info("changes")).state.messages >= 5 * rounds

        async with publisher(cluster):
            await write()
        await write()  # while no publisher runs
        async with publisher(cluster):
            writing = asyncio.create_task(write())
            await nats_server.kill()
            await nats_server.start()
            await writing
            cluster.restart("n1")
            await write()
            await until(is_stored)
        messages: list[Any] = [await jetstream.get_msg("changes", i + 1) for i in range(5 * rounds)]
        assert (await jetstream.stream_info("changes")).state.messages == 5 * rounds
    for i in range(5):
        counts = [int(message.data) for message in messages if message.subject.endswith(f".{i}")]
        assert counts == [*range(1, rounds + 1)]
