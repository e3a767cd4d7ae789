"""A running `bus-kv publish`."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.support.cluster import Cluster
from tests.support.command import DEADLINE_S, Fork, start_fork


@asynccontextmanager
async def publisher(cluster: Cluster, *options: str) -> AsyncIterator[Fork]:
    """Run the command. Enter once it has begun, and kill it at the end."""
    env = {"BUS_KV_NATS": cluster.url, "BUS_KV_ROOT": cluster.root}
    process = await start_fork("bus_kv", "publish", "--json", *options, env=env)
    try:
        async with asyncio.timeout(DEADLINE_S):
            assert "subjects" in json.loads(await process.stdout.readline())
        yield process
    finally:
        process.kill()
        assert b"Traceback" not in (await process.communicate())[1]
