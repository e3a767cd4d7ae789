"""Python clients that write until they are stopped, and record what was acknowledged."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from bus_kv.client.client import Client

PAUSE_S = 0.02
"""Leaves CPU time for the change that the test waits for."""


async def write(db: Client, written: dict[str, str], stop: asyncio.Event) -> None:
    """Put new keys that begin with each digit into the keyspace `spread`."""
    count = 0
    while not stop.is_set():
        count += 1
        key = f"{count % 10}/{count}"
        await db.put(key, str(count), keyspace="spread")
        written[key] = str(count)
        await asyncio.sleep(PAUSE_S)


@asynccontextmanager
async def overwriting(db: Client, written: dict[str, str]) -> AsyncIterator[None]:
    """During the block, two tasks put twenty keys each again and again, on both sides of "m". No put may fail."""
    stop = asyncio.Event()

    async def overwrite(name: str) -> None:
        count = 0
        while not stop.is_set():
            count += 1
            key = f"{'am'[count % 2]}/{name}/{count % 20}"
            await db.put(key, str(count))
            written[key] = str(count)
            await asyncio.sleep(PAUSE_S)

    async with asyncio.TaskGroup() as group:
        for name in ("0", "1"):
            group.create_task(overwrite(name))
        yield
        stop.set()
