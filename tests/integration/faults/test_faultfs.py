"""The file system with faults does what the tests of disks rely on, and leaves nothing behind."""

import asyncio
import errno
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from bus_kv.runtime.files import sync_directory
from tests.support.cluster import cluster_on, until
from tests.support.command import REPOSITORY
from tests.support.faultfs import FaultyDisk, faulty_disk
from tests.support.faultfs_server import SECTOR_BYTES


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[FaultyDisk]:
    with faulty_disk(tmp_path / "data" / "n1") as disk:
        yield disk


def append(path: Path, data: bytes, *, sync: bool) -> None:
    with path.open("ab", buffering=0) as file:
        file.write(data)
        if sync:
            os.fsync(file.fileno())


def files_in(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


async def until_held(disk: FaultyDisk) -> None:
    async def is_held() -> bool:
        return disk.held() > 0

    await until(is_held)


def test_a_power_loss_keeps_only_what_was_synced(disk: FaultyDisk, tmp_path: Path) -> None:
    append(disk.path / "kept", b"synced", sync=True)
    append(disk.path / "removed", b"synced", sync=True)
    sync_directory(disk.path)
    append(disk.path / "kept", b" and not", sync=False)
    append(disk.path / "unlisted", b"synced", sync=True)
    (disk.path / "removed").unlink()
    image = disk.image(tmp_path / "image")
    assert files_in(disk.path) == {"kept": b"synced and not", "unlisted": b"synced"}
    disk.lose_power()
    assert files_in(disk.path) == files_in(image.path) == {"kept": b"synced", "removed": b"synced"}


def test_a_power_loss_with_a_seed_tears_a_write_into_sectors(disk: FaultyDisk) -> None:
    append(disk.path / "file", b"", sync=True)
    sync_directory(disk.path)
    append(disk.path / "file", b"x" * 100 * SECTOR_BYTES, sync=False)
    disk.lose_power(seed=1)
    data = (disk.path / "file").read_bytes()
    sectors = {data[i : i + SECTOR_BYTES] for i in range(0, len(data), SECTOR_BYTES)}
    assert sectors == {bytes(SECTOR_BYTES), b"x" * SECTOR_BYTES}


def test_a_fault_applies_to_its_calls_and_files_until_it_is_mended(disk: FaultyDisk) -> None:
    disk.fail(["read"], "bad*")
    for name in ("bad", "good"):
        append(disk.path / name, b"data", sync=True)
    assert (disk.path / "good").read_bytes() == b"data"
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        (disk.path / "bad").read_bytes()
    disk.mend()
    assert (disk.path / "bad").read_bytes() == b"data"


@pytest.mark.slow
async def test_a_node_waits_for_a_hung_disk_and_can_be_killed(nats_url: str, disk: FaultyDisk, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path) as cluster:
        disk.hang()
        put = asyncio.create_task(cluster.until_ok("put", key="key", value="value"))
        await until_held(disk)
        assert not put.done()
        disk.mend()
        await put

        disk.hang()
        await cluster.bus.client.publish(f"{cluster.root}.put", b'{"key": "other", "value": "value"}', reply="nobody")
        await until_held(disk)
        cluster.kill("n1")
        assert not cluster.is_running("n1")
        disk.lose_power(seed=1)
        cluster.restart("n1")
        assert (await cluster.until_ok("get", key="key"))["value"] == "value"


_HANGING_TEST = """
import os, sys, pathlib, threading
from tests.support.faultfs import FaultyDisk
disk = FaultyDisk(pathlib.Path(sys.argv[1]))
disk.hang()
threading.Thread(target=os.fsync, args=[os.open(disk.path / "file", os.O_CREAT)]).start()
while not disk.held():
    pass
print(flush=True)
"""


@pytest.mark.usefixtures("disk")
async def test_a_killed_test_leaves_no_mount(tmp_path: Path) -> None:
    path = tmp_path / "left"
    test = await asyncio.create_subprocess_exec(
        sys.executable, "-c", _HANGING_TEST, path, cwd=REPOSITORY, stdout=asyncio.subprocess.PIPE, process_group=0
    )
    assert test.stdout is not None
    assert await test.stdout.readline()
    os.killpg(test.pid, signal.SIGKILL)
    await test.wait()

    async def is_unmounted() -> bool:
        return str(path) not in await asyncio.to_thread(Path("/proc/mounts").read_text)

    await until(is_unmounted)
