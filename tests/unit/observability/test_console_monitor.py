"""The console shows no verdict and no figure that is out of date."""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import aclosing
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import pytest

from bus_kv.errors import ShardUnavailable
from bus_kv.protocol.codec import shaped, unshaped
from bus_kv.protocol.public_map import PublicMap
from bus_kv.protocol.status import Health
from observability.console import monitor as module
from observability.console.monitor import ClusterMonitor
from observability.console.views import cluster_view
from tests.support.command import DEADLINE_S
from tests.support.status import health_of, map_of, node_of, stats_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

REPLIES = {"map": map_of(nodes=[node_of("n1")]), "stats": stats_of(), "health": health_of()}


class Cluster:
    """A client of one node, and a monitor that uses it."""

    def __init__(self) -> None:
        self.failing: set[str] = set()
        self.cpu_s, self.time_ms = 0.0, round(time.time() * 1000)
        self.monitor = ClusterMonitor(
            cast("Any", self), cast("Any", SimpleNamespace(is_connected=1, peer=lambda: None)), ""
        )
        self.monitor.coordinator_due_s = math.inf

    async def call(self, verb: str, _fields: Any = None, node: str = "") -> dict[str, Any]:
        if verb in self.failing:
            raise ShardUnavailable("no answer")
        self.time_ms += 1000
        if verb in REPLIES:
            return unshaped(REPLIES[verb])
        return {
            "failovers": [],
            "time_ms": self.time_ms,
            "cpu_s": self.cpu_s,
            "lag": {},
            "samples": [],
            "next_s": 0,
            "more": False,
        }

    admin = call

    async def health(self) -> Health:
        return shaped(await self.call("health"), Health)

    async def map(self, *, cached: bool) -> PublicMap:
        return shaped(await self.call("map", {"cached": cached}), PublicMap)

    async def shown(self, condition: Callable[[Any], object] = bool) -> Any:
        """Open a page, and return its first view that satisfies the condition."""
        changes = cast("Any", self.monitor.changes())
        async with asyncio.timeout(DEADLINE_S), aclosing(changes):
            async for _ in changes:
                if condition(view := cluster_view(self.monitor)):
                    return view

    async def until_idle(self) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while self.monitor._wanted.is_set():  # noqa: ASYNC110
                await asyncio.sleep(0.01)


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    for name in ("PROBE_S", "REFRESH_S", "HEALTH_S", "SHOW_S"):
        monkeypatch.setattr(module, name, 0.02)
    cluster = Cluster()
    task = asyncio.create_task(cluster.monitor.run())
    yield cluster
    task.cancel()


def has_figures(view: Any) -> bool:
    return view["status"] == "healthy" and view["nodes"][0]["cpu"] is not None


async def test_a_page_that_is_opened_later_shows_nothing_from_before(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "IDLE_AFTER_S", 0.3 - module.REFRESH_TIMEOUT_S)
    await cluster.shown(has_figures)
    await cluster.until_idle()
    cluster.failing, cluster.cpu_s = {"health"}, 3600
    view = await cluster.shown()
    assert (view["status"], view["nodes"][0]["cpu"] or 0) == ("unknown", 0)


async def test_the_verdict_ends_if_only_health_keeps_failing(cluster: Cluster) -> None:
    await cluster.shown(has_figures)
    cluster.failing = {"health"}
    await cluster.shown(lambda view: view["status"] == "unknown")


async def test_a_node_that_is_down_ends_the_verdict_healthy_at_once(cluster: Cluster) -> None:
    await cluster.shown(has_figures)
    cluster.monitor.map.nodes[0].state = "down"
    view = cluster_view(cluster.monitor)
    assert (view["status"], "node n1 is down" in view["reasons"]) == ("degraded", True)


async def test_cpu_is_not_averaged_over_an_outage(cluster: Cluster) -> None:
    await cluster.shown(has_figures)
    cluster.failing = {"samples"}
    await cluster.shown(lambda view: view["nodes"][0]["state"] == "silent")
    cluster.failing, cluster.cpu_s = set(), 3600
    assert (await cluster.shown(has_figures))["nodes"][0]["cpu"] == 0


async def test_unreadable_replies_are_not_requested_while_nobody_looks(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "IDLE_AFTER_S", -module.REFRESH_TIMEOUT_S)
    monkeypatch.setattr(cluster, "call", lambda *_, **__: asyncio.sleep(0, {}))
    await cluster.shown(lambda view: "cannot be read" in view["reasons"][0])
    await cluster.until_idle()


async def test_a_viewer_is_not_forgotten_if_the_console_stalls_at_its_arrival(cluster: Cluster) -> None:
    viewer = asyncio.create_task(cluster.shown())
    await asyncio.sleep(0)
    cluster.monitor._wanted_until_s = 0  # as after Ctrl-Z
    assert await viewer
