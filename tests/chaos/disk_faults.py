"""Faults of disks: they hang, are slow, lose power, forget the end of a log, or damage files.

Strikes use the variants in turn.
"""

from __future__ import annotations

import asyncio
import random
import shutil
import sqlite3
import struct
from contextlib import asynccontextmanager, closing, suppress
from time import monotonic
from typing import TYPE_CHECKING

import bus_kv
from bus_kv.errors import BusKVError
from bus_kv.local.cluster import ClusterError
from bus_kv.protocol.status import SLOW_DISK
from nodes.storage.log import LOG_NAME, START_EMPTY
from tests.chaos.cluster import in_time
from tests.chaos.damage import Harmed, damage_file, edit_row
from tests.support.faultfs import ALL_IO, FSYNCS

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from bus_kv.client.client import Client
    from tests.chaos.cluster import ChaosCluster
    from tests.support.faultfs import FaultyDisk

SLOW_FSYNC_S = 2.0
_MOVED_DEADLINE_S = 30.0
_SCRUBBED_DEADLINE_S = 900.0
"""Time for a repair and four scrubs. Each reads the whole history, which the load keeps extending."""
_UNSYNCED_S = 0.05
"""Time for which fsyncs hang before the power goes, so that there is something to lose."""
_WRITING_S = 1.0
_RECORD_ENDS_S = 2.0
"""Time after a heartbeat within which a coordinator stores its positions."""
_QUIET_S = 0.5
_LATER_S = 20.0
"""Time for which the only intact copy stays away. It is longer than any wait for a missing member."""
_POLL_S = 0.05
_KEY = b"disk-faults"
_WAL_HEADER = struct.Struct(">8xI4x8s8x")
"""Page size and salts."""
_SALTS_OFFSET, _FRAME_HEADER_BYTES = 16, 24


# ---- disks that hang, are slow or lose power; these need FUSE ----


@asynccontextmanager
async def _faulty(cluster: ChaosCluster, name: str) -> AsyncIterator[FaultyDisk]:
    """A mended disk counts as slow for a while. Wait for that to end, or the next strike would be a second fault."""
    disk = cluster.faulty_disks[name]
    cluster.disks.blocked.add(name)
    try:
        yield disk
    finally:
        disk.mend()
        cluster.disks.blocked.remove(name)
    async with bus_kv.connect(options=cluster.connection) as db, in_time(f"the disk of {name} did not count as fast"):
        while any(SLOW_DISK in reason for reason in (await db.health()).reasons):  # noqa: ASYNC110
            await asyncio.sleep(10 * _POLL_S)


@asynccontextmanager
async def hung(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    async with _faulty(cluster, *names) as disk:
        disk.hang(ALL_IO if next(cluster.variants) % 2 else FSYNCS)
        yield


@asynccontextmanager
async def slow_primary(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """A slow primary still accepts writes, so also check that it is replaced."""
    (name,) = names
    async with _faulty(cluster, name) as disk:
        disk.delay(SLOW_FSYNC_S)
        yield
        failure = f"{name} has a slow disk, and was not replaced as the primary"
        async with bus_kv.connect(options=cluster.connection) as db, in_time(failure, _MOVED_DEADLINE_S):
            while await cluster.primary(db) == name:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)


@asynccontextmanager
async def without_power(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """What was not synced is torn in two of three strikes, and lost in the third."""
    seed = next(cluster.variants)
    cluster.disks.blocked.update(names)
    for name in names:
        cluster.faulty_disks[name].hang()
    await asyncio.sleep(_UNSYNCED_S)
    await asyncio.gather(*map(cluster.kill, names))
    for i, name in enumerate(names):
        cluster.faulty_disks[name].lose_power(None if seed % 3 == 2 else seed * len(names) + i)
    cluster.disks.blocked.difference_update(names)
    yield
    await asyncio.gather(*map(cluster.restart, names))


# ---- damaged files ----


@asynccontextmanager
async def damaged_while_stopped(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    (name,), variant = names, next(cluster.variants)
    await (cluster.children[name].stop() if variant % 2 else cluster.kill(name))
    async with _repaired(cluster, name):
        _note(cluster, name, damage_file(cluster.folder / name, _random(cluster, variant)))
        yield
        await cluster.restart(name)


@asynccontextmanager
async def damaged_while_running(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """A running node never reads some of its bytes. So restart it, or their damage would add to the next strike."""
    (name,) = names
    async with _repaired(cluster, name):
        _note(cluster, name, damage_file(cluster.folder / name, _random(cluster, next(cluster.variants))))
        yield
        await _until_scrubbed(cluster, name)
        await cluster.restart(name)


async def node_with_record(cluster: ChaosCluster, db: Client, rng: random.Random) -> list[str]:
    """Choose a node, and wait until its state has the record for `with_edited_rows`."""
    name = rng.choice(cluster.node_ids)
    async with in_time("three nodes accepted no write"):
        await _write(db)
    await _until_scrubbed(cluster, name)  # a comparison flushes the record
    return [name]


@asynccontextmanager
async def with_edited_rows(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """Change or delete a record that the load leaves alone, because only a comparison has to find a missing one."""
    (name,), variant = names, next(cluster.variants)
    await cluster.children[name].stop()
    async with _repaired(cluster, name):
        repairs = _repairs_of(cluster, name)
        _note(cluster, name, edit_row(cluster.folder / name, _KEY, deletes=variant % 2 == 1))
        yield
        await cluster.restart(name)
    if _repairs_of(cluster, name) == repairs:
        raise ClusterError(f"{name} has a wrong record, and was not repaired")


@asynccontextmanager
async def _repaired(cluster: ChaosCluster, name: str) -> AsyncIterator[None]:
    """The block damages the node. Then wait until a scrub has checked it, and any repair has ended."""
    cluster.damaged.add(name)
    cluster.disks.before_wipe(name)
    cluster.disks.blocked.add(name)  # a damaged log may give any answer
    try:
        yield
        await _until_scrubbed(cluster, name)
    finally:
        cluster.disks.blocked.remove(name)


async def _until_scrubbed(cluster: ChaosCluster, name: str) -> None:
    """Wait for a clean scrub that has begun while the cluster was whole. Restart the node if it exits."""
    failure = f"no scrub has found {name} intact"
    async with bus_kv.connect(options=cluster.connection) as db, in_time(failure, _SCRUBBED_DEADLINE_S):
        wanted = 0
        while True:
            await asyncio.sleep(10 * _POLL_S)
            if not cluster.children[name].is_running:
                await cluster.restart(name)
            with suppress(BusKVError):
                groups = (scrub := (await db.scrub(begin=False)).scrub).groups.values()
                if await cluster.problems(db) or not wanted:
                    wanted = scrub.number + 1
                elif all(g.number >= wanted and not g.damaged and len(g.agreed) > 2 for g in groups):
                    return


def _random(cluster: ChaosCluster, variant: int) -> random.Random:
    return random.Random(f"{cluster.seed}/{variant}")


def _note(cluster: ChaosCluster, name: str, harmed: Harmed) -> None:
    with (cluster.folder / "damages.txt").open("a") as file:
        file.write(f"{name}: {harmed}\n")


def _repairs_of(cluster: ChaosCluster, name: str) -> int:
    return cluster.children[name].log_path.read_text(errors="replace").count("moved the damaged files")


# ---- logs that forget their end ----


@asynccontextmanager
async def with_damaged_log(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """Only the primary and a follower have the newest writes. Both are killed, and the primary's log loses its end."""
    primary, follower, behind = names
    with closing(sqlite3.connect(cluster.folder / primary / LOG_NAME)) as log:
        log.execute("PRAGMA wal_checkpoint(PASSIVE)")  # a young log is all in its WAL, and would be lost as a whole
    await cluster.kill(behind)
    await _keep_writing(cluster, _WRITING_S)
    await asyncio.gather(cluster.kill(primary), cluster.kill(follower))
    _damage(cluster.folder / primary / f"{LOG_NAME}-wal", next(cluster.variants))
    async with _follower_returns_last(cluster, primary, follower, behind):
        yield


@asynccontextmanager
async def with_older_image(cluster: ChaosCluster, names: list[str]) -> AsyncIterator[None]:
    """As `with_damaged_log`, but the primary returns with an older copy of its directory, as a virtual machine may."""
    primary, follower, behind = names
    data, image = cluster.folder / primary, cluster.folder / "images" / primary
    await cluster.kill(behind)
    cluster.pause(primary)
    await asyncio.sleep(_POLL_S)
    shutil.copytree(data, image)
    cluster.resume(primary)
    await _keep_writing(cluster, cluster.knobs.heartbeat_interval_s + _RECORD_ENDS_S)
    await cluster.kill(follower)  # an image can hide the writes since the last stored heartbeat, so these end first
    await asyncio.sleep(_QUIET_S)
    await cluster.kill(primary)
    shutil.rmtree(data)
    image.rename(data)
    async with _follower_returns_last(cluster, primary, follower, behind):
        if not cluster.has_reported_trouble(primary):
            raise ClusterError(f"{primary} has not noticed that its directory is an older copy")
        yield


@asynccontextmanager
async def _follower_returns_last(
    cluster: ChaosCluster, primary: str, follower: str, behind: str
) -> AsyncIterator[None]:
    """Give the two others time to go on without the follower. If they lose writes by that, the checker finds it."""
    cluster.may_forget.add(primary)
    await asyncio.gather(cluster.restart(primary), cluster.restart(behind))
    async with bus_kv.connect(options=cluster.connection) as db:
        with suppress(TimeoutError):
            async with asyncio.timeout(_LATER_S):
                await _write(db)
    if obituary := cluster.children[primary].obituary():  # a node may also refuse its log
        if START_EMPTY not in obituary:
            raise ClusterError(obituary)
        await cluster.wipe(primary)
        await cluster.restart(primary)
    yield
    await cluster.restart(follower)


async def _keep_writing(cluster: ChaosCluster, duration_s: float) -> None:
    """Let the load run for this long after writes are acknowledged again."""
    async with bus_kv.connect(options=cluster.connection) as db, in_time("two of three nodes accepted no write"):
        await _write(db)
        end_s = monotonic() + duration_s
        while monotonic() < end_s:
            await asyncio.sleep(_POLL_S)
            await _write(db)


async def _write(db: Client) -> None:
    """Return when a write at QUORUM is acknowledged."""
    while True:
        with suppress(BusKVError):
            await db.put(_KEY, "")
            return
        await asyncio.sleep(_POLL_S)


def _damage(path: Path, variant: int) -> None:
    """Flip a bit in the header of SQLite's WAL, cut off half of its frames, or flip a bit in the last one."""
    wal = bytearray(path.read_bytes())
    page_bytes, salts = _WAL_HEADER.unpack_from(wal)
    starts = range(_WAL_HEADER.size, len(wal), _FRAME_HEADER_BYTES + page_bytes)
    frames = [start for start in starts if wal[start + 8 : start + 16] == salts]  # the others are outdated
    if variant % 3 == 0 or not frames:
        wal[_SALTS_OFFSET] ^= 1
    elif variant % 3 == 1:
        del wal[frames[len(frames) // 2] :]
    else:
        wal[frames[-1] + _FRAME_HEADER_BYTES - 1] ^= 1
    path.write_bytes(wal)
