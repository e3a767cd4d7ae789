"""A primary attracts the plain requests, within the rights and the limits that NATS gives it."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import nats
import pytest

from bus_kv.local.nats_server import free_ports
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.nats_bus import SUBSCRIPTIONS_FREE, NatsBus
from bus_kv.subjects import Subjects
from bus_kv.tools.cli.permissions import ROLES
from tests.support.cluster import Bus, Cluster, until
from tests.support.command import DEADLINE_S, run_module
from tests.support.probes import probe
from tests.support.roles import ROOT, flags, user
from tests.support.secure_nats import running

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

NODES = ("n1", "n2", "n3")
REQUESTS = {"put": {"key": "k", "value": "v"}, "get.default.read": {"key": "k"}}


class Monitored(Cluster):
    """A cluster whose NATS server shows its subscriptions."""

    port: int

    async def weights(self, subject: str) -> dict[str, int]:
        """Return each node's subscriptions to exactly this subject."""
        _, text = await probe(self.port, "/connz?subs=1")
        lists = [each.get("subscriptions_list", []) for each in json.loads(text)["connections"]]
        own = {node: each for node in NODES for each in lists if f"{ROOT}.node.{node}.request" in each}
        return {node: own.get(node, []).count(f"{ROOT}.{subject}") for node in NODES}

    async def send(self, subject: str, count: int) -> int:
        """Send requests at once, and return how many got a reply."""
        asked = [self.bus.ask(subject, timeout_s=10, **REQUESTS[subject]) for _ in range(count)]
        return sum([not isinstance(each, Exception) for each in await asyncio.gather(*asked, return_exceptions=True)])

    async def until_weighted(self, subject: str, pattern: str, weight: int) -> None:
        """Send requests until the primary alone has joined the queue group this often."""

        async def is_weighted() -> bool:
            await self.send(subject, 30)
            weights = await self.weights(pattern)
            return weights.pop(await self.primary()) >= weight and max(weights.values()) <= 1

        await until(is_weighted)


@asynccontextmanager
async def monitored(folder: Path, monkeypatch: pytest.MonkeyPatch, config: str = "") -> AsyncIterator[Monitored]:
    """Run three nodes with the printed permissions."""
    for role in ROLES:
        monkeypatch.setenv(f"BUS_KV_{role.upper()}_PASSWORD", f'"secret of {role}"')
    rights, port = (await run_module("bus_kv", "permissions", "--root", ROOT)).out.decode(), free_ports(1)[0]
    async with running(folder, f"{rights}\nhttp: 127.0.0.1:{port}\n{config}") as server:
        cluster = Monitored(server.url, ROOT, folder / "cluster", {"layout_wait_s": 10})
        cluster.folder.mkdir()
        options = {**user("operator"), "inbox_prefix": b"_INBOX_operator"}
        cluster.port, cluster.bus = port, Bus(await nats.connect(server.url, **options), ROOT)
        try:
            for node in NODES:
                cluster.start_node(node, *flags("node"))
            cluster.start_coordinator("c1", *flags("coordinator"))
            await cluster.wait_formed()
            yield cluster
        finally:
            await cluster.close()


async def test_a_primary_draws_requests_within_a_limit_on_subscriptions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with monitored(tmp_path, monkeypatch, "max_subscriptions: 62") as cluster:

        async def warns() -> bool:
            await cluster.send("put", 30)
            await cluster.send("get.default.read", 30)
            return bool((await cluster.bus.ok("health"))["warnings"])

        await until(warns)
        await cluster.until_weighted("put", "put", 2)
        assert "subscriptions of n" in (await cluster.bus.ok("health"))["warnings"][0]
        assert "raise max_subscriptions" in " ".join((await cluster.command("doctor", *flags("operator"))).text.split())
        for node in NODES:
            assert "NATS has closed" not in cluster.log(node)
            assert "violation" not in cluster.log(node).lower()


async def test_a_needed_subscription_displaces_the_spare_ones(tmp_path: Path) -> None:
    async with running(tmp_path, "max_subscriptions: 30") as server:
        bus = NatsBus(ConnectOptions((server.url,)))
        events: asyncio.Queue[object] = asyncio.Queue()
        await bus.open()
        try:
            bus.on_spares_dropped = events.put_nowait
            bus.set_copies(bus.listen("spare", events.put_nowait, "queue", is_spare=True), 30)
            bus.subscribe("needed", lambda message: events.put_nowait(message.data))
            async with asyncio.timeout(DEADLINE_S):
                assert await events.get() == 29 - SUBSCRIPTIONS_FREE
                await bus.publish("spare", b"lost")
                await bus.publish("needed", b"delivered")
                assert await events.get() == b"delivered"
        finally:
            await bus.close()


@pytest.mark.slow
async def test_the_weight_passes_to_the_successor_of_a_frozen_or_stopped_primary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with monitored(tmp_path, monkeypatch) as cluster:
        await cluster.until_weighted("get.default.read", "get.>", 32)
        await cluster.until_weighted("put", "put", 32)
        frozen = await cluster.primary()
        cluster.pause(frozen)

        async def is_outweighed() -> bool:
            weights = await cluster.weights("put")
            return max(weights.values()) >= 16 * max(weights[frozen], 32)

        await until(is_outweighed)
        assert await cluster.send("put", 2000) >= 1800
        cluster.resume(frozen)
        await cluster.until_members(*NODES)
        await cluster.until_weighted("put", "put", 32)
        assert (await cluster.stop(await cluster.primary()))[0] == 0
        await cluster.until_weighted("put", "put", 16)

        async def is_idle() -> bool:
            return not any((await cluster.weights("put")).values())

        await until(is_idle)


@pytest.mark.slow
async def test_followers_relay_requests_to_the_primary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with monitored(tmp_path, monkeypatch) as cluster:
        await cluster.until_weighted("get.default.read", "get.>", 32)
        relayed = Subjects(ROOT).node_relay(await cluster.primary())

        async def has_relayed() -> bool:
            assert await cluster.send("get.default.read", 1000) == 1000
            _, text = await probe(cluster.port, "/connz?subs=detail")
            lists = [each.get("subscriptions_list_detail", []) for each in json.loads(text)["connections"]]
            return any(each["subject"] == relayed and each["msgs"] for details in lists for each in details)

        await until(has_relayed)
        for node in NODES:
            assert "violation" not in cluster.log(node).lower()


@pytest.mark.slow
async def test_refreshes_share_no_connection_with_other_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with monitored(tmp_path, monkeypatch) as cluster:
        version = (await cluster.until_ok("put", key="k", value="", ttl_ms=600_000))["version"]
        for subject in ("refresh.default", *[f"node.{node}.verb.refresh" for node in NODES]):
            await cluster.until_ok(subject, key="k", if_version=version, ttl_ms=600_000)
        _, text = await probe(cluster.port, "/connz?subs=detail")
        lists = [each.get("subscriptions_list_detail", []) for each in json.loads(text)["connections"]]
        apart = [each for own in lists if all("refresh" in each["subject"] for each in own) for each in own]
        used = {each["subject"].rpartition("refresh.")[2] for each in apart if each["msgs"]}
        assert used == {">", "request"}, "from a plain client, and from a gateway"
