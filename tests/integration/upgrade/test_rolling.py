"""A cluster of an earlier release is upgraded to the present tree under load, goes back, and is upgraded again."""

from __future__ import annotations

import asyncio
import shutil
import sys
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from bus_kv.protocol.format import FORMAT, FORMAT_OLDEST
from bus_kv.runtime.clock import time_text
from bus_kv.tools.backup.folder import Folder, time_of
from tests.support.cluster import until
from tests.support.command import DEADLINE_S, environment
from tests.support.damage import scrub
from tests.support.releases import OLDEST, MixedCluster, Release, isolated_environment, previous  # noqa: F401

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from tests.support.cluster import Cluster

KNOBS = {
    "starts_empty": 1,
    "auto_balance": 0,
    "heartbeat_misses_max": 20,
    "flush_interval_ms": 1000,
    "checkpoint_interval_s": 2,
    "log_keep_bytes": 1,
}
"""The logs are short, so that each release has to read the other's state, and an empty node needs a snapshot."""
NODES, COORDINATORS = ("n1", "n2", "n3"), ("c1", "c2")


class RollingCluster(MixedCluster):
    async def replace(self, name: str, *, old: bool, how: str = "stop") -> None:
        """Replace a process as docs/how-to/upgrade.md says. `how` may also be "kill", or "wipe" for a new disk."""
        if how == "kill":
            self.kill(name)
        else:
            code, log = await self.stop(name)
            assert code == 0, log
        if how == "wipe":
            shutil.rmtree(self.data(name))
        (self.old.add if old else self.old.discard)(name)
        self.restart(name)
        await self.until_logged(name, "connected to NATS")
        if name in COORDINATORS:
            await self.until_standby()
        ready = await self.command("upgrade", "status", "--wait", str(DEADLINE_S / 2))
        assert ready.code == 0, ready.err + self.log(name)
        assert self.exited() == []


@asynccontextmanager
async def client(cluster: Cluster, python: str, name: str) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Run workload.py. Yield a function that returns once the client has made progress and checked all its writes."""
    errors = cluster.folder / f"{name}.err"
    with errors.open("wb") as stderr:
        process = await asyncio.create_subprocess_exec(
            python,
            "-P",
            Path(__file__).with_name("workload.py"),
            cluster.url,
            cluster.root,
            name,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=stderr,
            env=environment() if python == sys.executable else isolated_environment(),
            cwd=cluster.folder,
        )

    async def check() -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(b"check\n")
        async with asyncio.timeout(DEADLINE_S):
            assert await process.stdout.readline(), f"the {name} client: {errors.read_text()}"

    try:
        yield check
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


@pytest.mark.slow
@pytest.mark.parametrize("previous", [OLDEST, None], ids=["oldest", "last"], indirect=True)
async def test_a_rolling_upgrade_fails_no_write_and_loses_none(
    previous: Release,  # noqa: F811
    nats_url: str,
    root: str,
    tmp_path: Path,
) -> None:
    assert FORMAT_OLDEST <= previous.format <= FORMAT, "V3: raise the format once per release"
    cluster = RollingCluster(nats_url, root, tmp_path, {**KNOBS, "layout_wait_s": 10})
    cluster.previous, cluster.old = previous, {*NODES, *COORDINATORS}
    async with AsyncExitStack() as stack:
        await cluster.open()
        stack.push_async_callback(cluster.close)
        await _form(cluster)
        pythons = {"old": previous.python, "new": sys.executable}
        clients = [await stack.enter_async_context(client(cluster, p, n)) for n, p in pythons.items()]

        async def check() -> None:
            await asyncio.gather(*[own() for own in clients])

        await check()

        # Forward, nodes first. A shard changes its group while the releases are mixed.
        for name in (*NODES, *COORDINATORS):
            await cluster.replace(name, old=False)
            if name == "n1":
                await cluster.until_ok("admin.move", shard="s2", group="g1")
            if name == "c1" and previous.format < FORMAT:
                await _finish_is_refused(cluster, "coordinator c2")
            if name in ("n1", "n2", "c2"):
                await check()

        # Back. The old release reads what a killed new one has left, and copies a snapshot from it.
        await cluster.until_ok("admin.move", shard="s2", group="g2")
        for name in (*COORDINATORS, *NODES):
            await cluster.replace(name, old=True, how="wipe" if name == "n1" else "kill")
            if name in ("n1", "n3"):
                await check()

        # Forward again, coordinators first. The new release copies a snapshot from the old one.
        for name in (*COORDINATORS, *NODES):
            await cluster.replace(name, old=False, how="wipe" if name == "n1" else "stop")
            if name == "n2" and previous.format < FORMAT:
                await _finish_is_refused(cluster, "node n3")
        await check()

        assert (await cluster.bus.ok("map"))["format"] == previous.format
        finished = await cluster.command("upgrade", "finish", "--json")
        assert finished.code == 0, finished.err
        assert finished.document()["former"] == previous.format
        assert (await cluster.bus.ok("map"))["format"] == FORMAT
        await check()
        if previous.format < FORMAT:
            await _old_rows_get_their_checksums(cluster)
            await check()
            await _the_old_release_is_refused(cluster)
            await check()
        await cluster.until_doctor_passes()


@pytest.mark.slow
async def test_the_backups_of_an_earlier_release_are_continued_and_restored(
    previous: Release,  # noqa: F811
    nats_url: str,
    root: str,
    tmp_path: Path,
) -> None:
    cluster, folder = (
        RollingCluster(nats_url, root, tmp_path, {**KNOBS, "layout_wait_s": 10}),
        str(tmp_path / "backups"),
    )
    cluster.previous, cluster.old = previous, {*NODES, *COORDINATORS}
    async with AsyncExitStack() as stack:
        await cluster.open()
        stack.push_async_callback(cluster.close)
        await _form(cluster)
        db = await stack.enter_async_context(cluster.client())
        await db.put("old", "before")
        env = isolated_environment() | {"BUS_KV_NATS": cluster.url, "BUS_KV_ROOT": cluster.root}
        argv = previous.python, "-m", "bus_kv", "backup", folder
        assert await (await asyncio.create_subprocess_exec(*argv, env=env, cwd=tmp_path)).wait() == 0
        await db.batch([{"op": "put", "key": "gone", "value": ""}, {"op": "delete", "key": "gone"}], atomic=True)
        assert (await cluster.command("backup", folder)).code == 0  # this release, from the old nodes

        for name in (*NODES, *COORDINATORS):
            await cluster.replace(name, old=False)
        assert (await cluster.command("upgrade", "finish")).code == 0

        async def has_time() -> bool:  # the nodes get the new map a moment later
            await db.put("new", "after")
            return (await db.get("new")).time_ms is not None

        await until(has_time)
        expected = [(entry.key, entry.value, entry.time_ms) async for entry in db.scan()]
        for command in (["backup", folder], ["restore", folder, "--replace", "--yes"]):
            ran = await cluster.command(*command)
            assert ran.code == 0, ran.err
        assert [(entry.key, entry.value, entry.time_ms) async for entry in db.scan()] == expected
        assert [key for key, _, time_ms in expected if time_ms is None] == [b"old"]
        first, _, last = Folder(folder).ids()
        for at, keys in ((first, ["old"]), (time_text(time_of(last) - 1), ["new", "old"])):
            ran = await cluster.command("sql", "--from", folder, "--at", at, "SELECT key_text FROM kv", "--json")
            assert sorted(key for (key,) in ran.document()["rows"]) == keys
        ran = await cluster.command("sql", "--from", folder, "SELECT key_text FROM oplog WHERE txn_id > ''", "--json")
        assert ran.document()["rows"] == [["gone"]] * 2


async def _form(cluster: MixedCluster) -> None:
    """Start all processes, with the keys of each transaction in two groups with different primaries."""
    for name in COORDINATORS:
        cluster.start_coordinator(name)
    for name in NODES:
        cluster.start_node(name)
    await cluster.wait_formed()
    await cluster.until_ok("admin.create_shard", shard="s1", group="g1", end="b")
    await cluster.until_ok("admin.create_shard", shard="s2", group="g2", start="b", end="m")
    await cluster.until_ok("admin.create_shard", shard="s3", group="g2", start="m")
    await cluster.wait_formed()


async def _old_rows_get_their_checksums(cluster: MixedCluster) -> None:
    """No scrub is needed for that, and the first one finds the replicas equal."""
    for node in NODES:
        await cluster.until_logged(node, "rows of format 2 have got their checksums")
    async with cluster.client() as db:
        status = await scrub(db)
    assert (status.findings, status.repairs) == ([], {})
    assert [result.agreed for result in status.scrub.groups.values()] == [NODES, NODES]


async def _finish_is_refused(cluster: MixedCluster, culprit: str) -> None:
    refused = await cluster.command("upgrade", "finish")
    assert refused.code == 1
    assert f"{culprit} cannot use format {FORMAT}" in refused.err
    doctor = await cluster.command("doctor")
    assert doctor.code == 1
    assert "mixed releases" in doctor.text


async def _the_old_release_is_refused(cluster: MixedCluster) -> None:
    """An old node with its data, an old node without data and an old coordinator each end and say what to install."""
    await cluster.wait_healthy()
    await cluster.stop("n1")
    cluster.old |= {"n1", "n4", "c3"}
    cluster.restart("n1")
    cluster.start_node("n4")
    cluster.start_coordinator("c3")
    for name, what in (("n1", "the data directory"), ("n4", "the cluster"), ("c3", "the cluster")):
        code, log = await cluster.wait_exit(name)
        last = log.splitlines()[-1]
        assert code == 1
        assert last.startswith(f"bus-kv: {what}")
        assert f"has format {FORMAT}" in last
        assert "install release" in last
    assert [node["id"] for node in (await cluster.bus.ok("map"))["nodes"]] == [*NODES]
    cluster.old.clear()
    cluster.restart("n1")
