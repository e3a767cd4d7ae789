"""`max_payload` changes or differs. Small requests go on, the processes follow, and health names a mismatch."""

from __future__ import annotations

import asyncio
import re
import signal
from typing import TYPE_CHECKING

import pytest

from bus_kv.errors import BusKVError, ValueTooLarge
from bus_kv.local.nats_server import NatsServer, read_info
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.tools.cli.publisher import Publication, Publisher
from tests.support.cluster import Bus, Cluster, cluster_on, flush, until
from tests.support.command import DEADLINE_S
from tests.support.nats_cluster import NatsCluster
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from pathlib import Path

    from bus_kv.client.client import Client

KB, MB = 1 << 10, 1 << 20
REFUSAL = "this cluster accepts values up to"
"""The text of VALUE_TOO_LARGE. On a busy machine it may follow a late attempt, and then OUTCOME_UNKNOWN quotes it."""


async def reload(server: NatsServer, max_payload: int) -> None:
    config = server.folder / "nats.conf"
    config.write_text(re.sub("max_payload: .*", f"max_payload: {max_payload}", config.read_text()))
    server.signal(signal.SIGHUP)

    async def is_reloaded() -> bool:
        info = await read_info("127.0.0.1", int(server.url.rpartition(":")[2]))
        return bool(info["max_payload"] == max_payload)

    await until(is_reloaded)


async def check_small_requests(db: Client) -> None:
    """Together they are larger than any message, and have more operations than a small one."""
    values = {f"k{i}": bytes([i % 256]) * 10_000 for i in range(300)}
    await asyncio.gather(*[db.put(key, value) for key, value in values.items()])
    assert [entry.value for entry in await db.get_many(values)] == [*values.values()]
    before = int((await db.get("count")).text or 0)
    await asyncio.gather(*[db.incr("count") for _ in range(1000)])
    assert (await db.get("count")).text == str(before + 1000)

    async def transact(i: int) -> None:
        async with db.transaction() as tx:
            tx.put(f"t{i}", values["k1"])

    await asyncio.gather(*map(transact, range(100)))


async def until_reported(cluster: Cluster, text: str) -> None:
    async def is_reported() -> bool:
        health = await cluster.bus.ok("health")
        return health["status"] == "degraded" and text in " ".join(health["reasons"])

    await until(is_reported)


async def until_followed(cluster: Cluster, max_payload: int) -> None:
    async def has_followed() -> bool:
        health = await cluster.bus.ok("health")
        is_near = 0.85 * max_payload < health["value_bytes_max"] < max_payload
        return is_near and health["status"] == "ok"

    await until(has_followed)


@pytest.mark.slow
async def test_before_the_nodes_notice_a_reload(nats_server: NatsServer, tmp_path: Path):
    async with cluster_on(nats_server.url, tmp_path, nodes=3, max_payload_check_s=3600) as cluster:
        await reload(nats_server, 8 * MB)
        async with cluster.client() as db:
            await check_small_requests(db)
            assert "max_payload of this client is 8388608" in (await db.health()).reasons[-1]
            large, small = await asyncio.gather(
                db.put("large", b"v" * (MB - 9000)), db.put("small", "v"), return_exceptions=True
            )
            assert REFUSAL in str(large)
            assert not isinstance(small, BaseException)
            with pytest.raises(BusKVError, match=REFUSAL):
                await db.put("large", b"v" * 2 * MB)
            await until_reported(cluster, "max_payload of a client is larger")

            cluster.restart("c1")
            await until_reported(cluster, "1048576 bytes at n1, n2, n3; 8388608 bytes at c1")
            assert "max_payload differs" in (await cluster.command("doctor")).text

            # Nobody knows of the reduction, until the server disconnects those who exceed it.
            await reload(nats_server, 128 * KB)
            await check_small_requests(db)


async def test_a_cluster_accepts_larger_values_after_a_reload(nats_server: NatsServer, tmp_path: Path):
    async with cluster_on(nats_server.url, tmp_path, max_payload_check_s=0.2, **NO_DETECTION) as cluster:
        await reload(nats_server, 2 * MB)
        await until_followed(cluster, 2 * MB)
        async with cluster.client() as db:
            await db.put("large", b"v" * (MB + 1))
            assert (await db.get("large")).value == b"v" * (MB + 1)


@pytest.mark.slow
async def test_all_processes_follow_a_reload(nats_server: NatsServer, tmp_path: Path):
    async with (
        cluster_on(nats_server.url, tmp_path, nodes=3, max_payload_check_s=0.2, **NO_DETECTION) as cluster,
        cluster.client() as db,
    ):
        await reload(nats_server, 8 * MB)
        await until_followed(cluster, 8 * MB)
        await (await db.put("large", b"v" * 3 * MB)).all()  # a busy disk may take longer than a put at ALL waits
        assert (await db.get("large")).value == b"v" * 3 * MB

        await reload(nats_server, 128 * KB)
        await until_followed(cluster, 128 * KB)
        await check_small_requests(db)
        large, small = await asyncio.gather(db.get("large"), db.get("k1"), return_exceptions=True)
        assert isinstance(large, ValueTooLarge)
        assert not isinstance(small, BaseException)

        await reload(nats_server, 32 * KB)
        await until_reported(cluster, "max_payload is below")
        await check_small_requests(db)


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_the_servers_of_a_nats_cluster_differ(tmp_path: Path):
    async with NatsCluster(tmp_path / "nats", sync_always=False) as servers:
        await reload(servers.servers[1], 128 * KB)
        async with cluster_on(servers.urls[0], tmp_path, nodes=0, layout_wait_s=10) as cluster, cluster.client() as db:
            cluster.start_coordinator()
            for i, url in enumerate(servers.urls, 1):
                cluster.start_node(f"n{i}", f"--nats={url}")
            await cluster.wait_formed()
            await until_reported(cluster, "131072 bytes at n2; 1048576 bytes at c1, n1, n3")
            await check_small_requests(db)
            with pytest.raises(BusKVError, match=REFUSAL):  # n2 could not return it
                await db.put("large", b"v" * 200 * KB)


async def test_the_limit_of_an_account_counts(nats_binary: Path, tmp_path: Path):
    """The server's greeting has its own limit. That of the account follows after the login."""
    account = """accounts { A { jetstream: enabled, users: [{user: a, password: a}],
        limits: {max_payload: 131072} } }\nno_auth_user: a"""
    async with (
        NatsServer(tmp_path / "nats", binary=nats_binary, extra=account) as server,
        cluster_on(server.url, tmp_path) as cluster,
        cluster.client() as db,
    ):
        await until_followed(cluster, 128 * KB)
        await check_small_requests(db)
        assert "maximum payload" not in server.log_path.read_text()


async def test_a_publisher_waits_until_a_change_fits(nats_server: NatsServer):
    bus, warnings = await Bus.open(nats_server.url, ""), list[str]()
    subscription = await bus.client.subscribe("c.>")
    await flush(bus.client)

    async def has_warned() -> bool:
        return any("max_payload" in warning for warning in warnings)

    async with Publisher(ConnectOptions((nats_server.url,)), "c.>", warnings.append) as publisher:
        message = Publication("c.k", b"v" * 2 * MB, {"Nats-Msg-Id": "1"})
        publishing = asyncio.create_task(publisher.publish([message]))
        await until(has_warned)
        await reload(nats_server, 8 * MB)
        await asyncio.wait_for(publishing, DEADLINE_S)
    assert (await subscription.next_msg(DEADLINE_S)).data == message.body
    await bus.close()
