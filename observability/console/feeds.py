"""The feeds that come from the monitor. Any number of pages share its requests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import Any

from observability.console.state import Console
from observability.console.views import cluster_view, shards_view

WINDOWS_S = {"1": 60, "5": 300, "15": 900, "60": 3600}


async def cluster(console: Console, _parameters: Mapping[str, str]) -> AsyncIterator[Any]:
    async for _ in console.monitor.changes():
        own = {"is_read_only": console.is_read_only, "backup": console.backup}
        yield {**cluster_view(console.monitor), **own}


async def shards(console: Console, _parameters: Mapping[str, str]) -> AsyncIterator[Any]:
    shown = None
    async for _ in console.monitor.changes():
        if (view := shards_view(console.monitor.map, console.monitor.stats)) != shown:
            yield (shown := view)


async def load(console: Console, parameters: Mapping[str, str]) -> AsyncIterator[Any]:
    shown, window_s = None, WINDOWS_S.get(parameters.get("minutes", ""), 3600)
    async for _ in console.monitor.changes():
        if (view := console.monitor.history.view(window_s)) is not shown:
            yield (shown := view)
