"""Programs share a lock while its holder is killed, paused and cut off, and while primaries die."""

from __future__ import annotations

import asyncio
import signal
from contextlib import AsyncExitStack
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

import pytest

from bus_kv.coordination.lock import Grant
from bus_kv.local.link import Link
from tests.support.cluster import cluster_on, until
from tests.support.command import DEADLINE_S, Fork, start_fork
from tests.support.replicas import FAST_DETECTION
from tests.support.slow import slow

if TYPE_CHECKING:
    from pathlib import Path

    import bus_kv
    from tests.support.cluster import Cluster


class Commit(NamedTuple):
    number: int
    token: int
    name: str

    @classmethod
    def of(cls, value: bytes | None) -> Commit:
        number, token, name = (value or b"0 0 nobody").decode().split()
        return cls(int(number), int(token), name)


class LockPrograms:
    def __init__(self, cluster: Cluster, db: bus_kv.Client, stack: AsyncExitStack) -> None:
        self._cluster, self._db, self._stack = cluster, db, stack
        self.running: dict[str, tuple[Fork, Link]] = {}

    async def start(self, name: str) -> None:
        address = urlsplit(self._cluster.url)
        link = Link(address.hostname or "", address.port or 0)
        await link.start()
        self._stack.push_async_callback(link.stop)
        program = await start_fork("tests.support.lock_user", link.url, self._cluster.root, name)
        self._stack.push_async_callback(program.communicate)
        self._stack.callback(program.kill)
        self.running[name] = program, link

    async def until_each_commits(self, *names: str) -> None:
        waiting = {*names}
        async with asyncio.timeout(DEADLINE_S):
            async for change in self._db.watch(key="z/counter", timeout_s=None):
                waiting.discard(Commit.of(change.value).name)
                if not waiting:
                    return

    async def until_registered(self, *names: str) -> None:
        async def are_registered() -> bool:
            return {entry.key.decode() async for entry in self._db.scan(prefix="up/")} == {f"up/{n}" for n in names}

        await until(are_registered)

    async def stall(self) -> str:
        """Stop a holder between its read and its commit, and return its name."""

        async def has_stalled() -> bool:
            return bool((await self._db.get("z/stall")).value)

        await self._db.put("z/stall", "")
        await until(has_stalled)
        return (await self._db.get("z/stall")).text or ""

    async def let_commit(self, name: str) -> None:
        async def has_tried() -> bool:
            return not (await self._db.get(f"z/go/{name}")).found

        await self._db.put(f"z/go/{name}", "")
        await until(has_tried)


@pytest.mark.parametrize("faults", [["pause"], slow(["kill", "cut", "primary", "pause", "deaf", "kill"])])
async def test_one_holder_commits_at_a_time_and_all_get_turns(faults: list[str], nats_url: str, tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        enter, nodes = stack.enter_async_context, 3 if "primary" in faults else 1
        cluster = await enter(cluster_on(nats_url, tmp_path, nodes=nodes, groups_at=["_lock/job/q"], **FAST_DETECTION))
        db = await enter(cluster.client())
        programs = LockPrograms(cluster, db, stack)
        for name in "abc":
            await programs.start(name)
        for fault in faults:
            await programs.until_each_commits(*programs.running)
            name = await programs.stall()
            (program, link), others = programs.running[name], programs.running.keys() - {name}
            if fault == "primary":
                cluster.kill(await cluster.primary())
            else:
                if fault in ("cut", "deaf"):
                    link.cut(to_bus=fault == "cut")
                else:
                    program.send_signal(signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
                await programs.until_each_commits(*others)
                await programs.until_registered(*others)
                link.mend()
                program.send_signal(signal.SIGCONT)
            await (programs.start(name) if fault == "kill" else programs.let_commit(name))
            await programs.until_registered(*programs.running)
        await programs.until_each_commits(*programs.running)

        commits = [Commit.of(past.value) async for past in db.history("z/counter")][::-1]
        for before, after in pairwise(commits):
            assert (after.number, after.token >= before.token) == (before.number + 1, True), (before, after)
            assert after.token > before.token or after.name == before.name
        tokens = [grant.token async for past in db.history("_lock/job/holder") if (grant := Grant.decode(past.value))]
        assert tokens[::-1] == sorted({*tokens})


@pytest.mark.slow
async def test_a_failover_loses_neither_a_lock_nor_a_session(nats_url: str, tmp_path: Path) -> None:
    """The simulator has the failover that takes exactly half the TTL. This TTL leaves time for a busy machine."""
    async with (
        cluster_on(nats_url, tmp_path, nodes=3, **FAST_DETECTION) as cluster,
        cluster.client() as db,
        db.lock("job", ttl_ms=20_000) as lock,
        db.session(20_000) as session,
    ):
        await session.put("up", "")
        await db.put("not kept", "", ttl_ms=20_000)
        cluster.pause(await cluster.primary())

        async def has_expired() -> bool:
            return not (await db.get("not kept")).found

        await until(has_expired)
        async with db.transaction() as tx:
            tx.require(lock)
            assert (await tx.get("up")).found
