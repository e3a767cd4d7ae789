"""The clients for Node.js and Go under real faults: a killed primary and a paused one."""

import asyncio
import itertools
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.clients.programs import LANGUAGES, Process, ask, command, running
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.replicas import FAST_DETECTION

KEY = b"n".hex()


@pytest.mark.slow
async def test_every_job_is_done_once_while_the_primary_is_killed(nats_url: str, tmp_path: Path) -> None:
    commands = [command(language, "worker") for language in LANGUAGES]
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        cluster = await enter(cluster_on(nats_url, tmp_path, nodes=3, **FAST_DETECTION))
        db = await enter(cluster.client())
        jobs = {"job/orphan": "work of a dead worker"}
        await db.create_keyspace("work")
        await db.put("job/orphan", "a dead worker", keyspace="work")
        await db.put_many(jobs)
        env = {"BUS_KV_NATS": cluster.url, "BUS_KV_ROOT": cluster.root}
        workers = [await enter(running(own, **env)) for own in commands]

        async def add_jobs(phase: str) -> None:
            new = {f"job/{phase}/{len(jobs) + i}": f"work {len(jobs) + i}" for i in range(10)}
            jobs.update(new)
            await db.put_many(new)

        async def waiting() -> int:
            assert [worker.returncode for worker in workers] == [None] * 3
            return await db.count(prefix="job/")

        async def have_all_worked(phase: str) -> bool:
            if await waiting() < 5:
                await add_jobs(phase)
            done = [entry.text or "" async for entry in db.scan(prefix=f"done/job/{phase}/", keyspace="work")]
            return {text.split()[-1] for text in done} == {*LANGUAGES}

        await until(lambda: have_all_worked("before"))
        for _ in range(3):
            await add_jobs("during")
        cluster.kill(await cluster.primary())
        await until(lambda: have_all_worked("after"))
        await db.touch("job/orphan", 1, keyspace="work")

        async def is_empty() -> bool:
            return await waiting() == 0

        await until(is_empty)
        query = "SELECT key_text, value_text FROM oplog WHERE op = 'put' AND key_text LIKE 'done/%'"
        rows = await db.sql(query, keyspace="work")
        results = Counter((row.key_text, row.value_text.split(" by ")[0]) for row in rows)
        assert results == Counter((f"done/{key}", work.upper()) for key, work in jobs.items())


@pytest.mark.slow
async def test_a_paused_node_delays_calls_but_fails_none(cluster: Cluster) -> None:
    target = {"url": cluster.url, "root": cluster.root, "keyspace": "default", "timeout_ms": 120_000}
    increment = {"call": "incr", "key": KEY, "by": 1}

    async def count(runner: Process) -> list[int]:
        # NATS hands a third of these messages to the paused node.
        call = {"call": "together", "calls": [increment] * 5}
        return [r["sum"] for _ in range(4) for r in (await ask(runner, call))["results"]]

    async with running(command("node", "runner")) as node, running(command("go", "runner")) as go:
        for runner in (node, go):
            assert "error" not in await ask(runner, {"call": "connect", **target})
        cluster.pause(await cluster.primary())
        sums = itertools.chain(*await asyncio.gather(count(node), count(go)))
        assert sorted(sums) == [*range(1, 41)]
