"""Helpers for tests of full disks and unusable data directories."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import Cluster


@contextlib.contextmanager
def mounted(disk: Path, size_mb: int) -> Iterator[Path]:
    """Mount a small file system at a new directory. Skip the test if that is not permitted."""
    disk.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", f"size={size_mb}m", "tmpfs", str(disk)]
    done = subprocess.run(mount, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"needs the right to mount: {done.stderr.strip()}")
    try:
        yield disk
    finally:
        subprocess.run(["umount", str(disk)], check=True)


def fill(disk: Path, leave_bytes: int = 0) -> Path:
    """Fill the disk with one file, and return its path."""
    filler = disk / "filler"
    with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while file.write(bytes(4096)):
            pass
    with filler.open("r+b") as file:
        file.truncate(filler.stat().st_size - leave_bytes)
    return filler


async def refusal(cluster: Cluster, data: Path, *options: str, id: str = "n1") -> str:
    """Start a node that must refuse this directory, and return its error line."""
    cluster.start_node(id, *options, data=data)
    return await line_at_exit(cluster, id)


async def line_at_exit(cluster: Cluster, id: str = "n1") -> str:
    """Wait for a node to exit with code 1, and return its single error line."""
    code, text = await cluster.wait_exit(id)
    lines = [line for line in text.splitlines() if line.startswith("bus-kv: ")]
    assert (code, len(lines)) == (1, 1), text
    return lines[0]
