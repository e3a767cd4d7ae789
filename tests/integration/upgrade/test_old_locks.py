"""The locks of release 0.3.0 and those of the present tree exclude each other, and their tokens rise together."""

import asyncio
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.command import DEADLINE_S
from tests.support.releases import Release, isolated_environment, previous  # noqa: F401


@pytest.mark.slow
@pytest.mark.parametrize("previous", ["0.3.0"], indirect=True)
async def test_clients_of_both_releases_share_a_lock(
    previous: Release,  # noqa: F811
    one_node: Cluster,
    key: str,
    tmp_path: Path,
) -> None:
    async def start_old(*options: str) -> asyncio.subprocess.Process:
        argv = "-m", "bus_kv", "lock", key, "--ttl", "10m", *options, "--", "sh", "-c", "echo $BUS_KV_LOCK_TOKEN; cat"
        env = isolated_environment() | {"BUS_KV_NATS": one_node.url, "BUS_KV_ROOT": one_node.root}
        pipe = asyncio.subprocess.PIPE
        return await asyncio.create_subprocess_exec(
            previous.python, *argv, env=env, cwd=tmp_path, stdin=pipe, stdout=pipe
        )

    tokens = []
    async with asyncio.timeout(DEADLINE_S), one_node.client() as db:
        for _ in range(2):
            old = await start_old()
            assert old.stdout is not None
            tokens.append(int(await old.stdout.readline()))
            assert (await one_node.command("lock", key, "--no-wait", "true")).code == 75
            await old.communicate(b"\n")
            async with db.lock(key, ttl_ms=600_000) as lock:
                tokens.append(lock.token)
                refused = await start_old("--no-wait")
                await refused.communicate(b"\n")
                assert refused.returncode == 75
    assert tokens == sorted({*tokens})
