"""A disk that hangs, is slow, fails and loses power on demand: a FUSE file system in memory.

Mount it at the data directory of a node before the cluster starts. The test is skipped where FUSE is missing.

    with faulty_disk(tmp_path / "data" / "n1") as disk:  # the path is `cluster.data("n1")`
        async with cluster_on(nats_url, tmp_path, nodes=3) as cluster:  # n1 is the primary
            disk.hang()  # or: disk.hang(ALL_IO), disk.delay(2.0), disk.fail(["read"], "log.sqlite*")
            ...
            disk.mend()

            cluster.kill("n1")
            disk.lose_power(seed=1)
            cluster.restart("n1")

A process that waits for the disk can be killed. The file system is a process in a session of its own, which unmounts
when the test's process ends, however it ends. A test that touches a hung disk itself hangs too.
"""

from __future__ import annotations

import math
import pickle
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeAlias

import pytest

from tests.support import faultfs_server

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

Kind: TypeAlias = Literal["read", "write", "fsync", "directory"]
"""The first three are calls on files. The last is a change or an fsync of a directory. While one of those is held, the
kernel lets nobody list that directory."""
FSYNCS: tuple[Kind, ...] = ("fsync",)
ALL_IO: tuple[Kind, ...] = ("read", "write", "fsync", "directory")


class CrashImage(NamedTuple):
    """An ordinary directory with what a power loss would have left."""

    path: Path
    taken_ns: int
    """By `time.monotonic_ns`. The image must have all that was acknowledged before."""


class FuseMissing(Exception):
    """This machine or this user cannot mount a FUSE file system."""


class FaultyDisk:
    """An empty file system at `path`, until `close`. Raises FuseMissing.

    `files` is a glob for the name of a file, without its directory. The newest fault that matches a call applies.

    A power loss without a `seed` loses all that was not synced: data, and names whose directory was not synced. With a
    seed, a random part of these sectors and names survives.
    """

    def __init__(self, path: Path) -> None:
        path.mkdir(parents=True, exist_ok=True)
        self.path = path.absolute()
        command = [sys.executable, "-I", faultfs_server.__file__, str(self.path)]
        self._server = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
        if reason := self._receive():
            self._server.communicate()
            raise FuseMissing(reason)

    def hang(self, kinds: Collection[Kind] = FSYNCS, files: str = "*") -> None:
        """Hold these calls until `mend`."""
        self.delay(math.inf, kinds, files)

    def delay(self, seconds: float, kinds: Collection[Kind] = FSYNCS, files: str = "*") -> None:
        """Hold each of these calls before it takes effect."""
        self._call("add_fault", kinds, files, seconds)

    def fail(self, kinds: Collection[Kind], files: str = "*") -> None:
        """Fail these calls with EIO."""
        self._call("add_fault", kinds, files, None)

    def mend(self) -> None:
        """End all faults, and complete the calls that are held."""
        self._call("mend")

    def held(self) -> int:
        """Return the number of calls that wait now."""
        return int(self._call("count_held"))

    def lose_power(self, seed: int | None = None) -> None:
        """Lose what was not synced, and end all faults. Kill the processes that use the disk first."""
        self._call("lose_power", seed)

    def image(self, path: Path, seed: int | None = None) -> CrashImage:
        """Save a crash image as a new directory. The disk does not change."""
        return CrashImage(path, self._call("save_image", path.absolute(), seed))

    @contextmanager
    def recording(self, folder: Path, files: str = "*", seed: int = 0) -> Iterator[list[CrashImage]]:
        """Save a crash image before each fsync of these files. Two of three are torn. The list is filled at the end."""
        images: list[CrashImage] = []
        self._call("start_recording", folder.absolute(), files, seed)
        try:
            yield images
        finally:
            images += map(CrashImage._make, self._call("stop_recording"))

    def close(self) -> None:
        """Unmount. The files are gone, and a process that still uses them gets errors."""
        self._server.communicate()
        if self._server.returncode:  # it was killed
            faultfs_server.unmount(self.path)

    def _call(self, command: str, *arguments: object) -> Any:
        assert self._server.stdin is not None
        pickle.dump((command, arguments), self._server.stdin)
        self._server.stdin.flush()
        return self._receive()

    def _receive(self) -> Any:
        assert self._server.stdout is not None
        return pickle.load(self._server.stdout)


@cache
def why_no_fuse() -> str:
    """Return what a `FaultyDisk` needs and does not have here, or ""."""
    if sys.platform != "linux":
        return "FUSE on Linux"
    with tempfile.TemporaryDirectory() as folder:
        try:
            FaultyDisk(Path(folder)).close()
        except FuseMissing as error:
            return f"/dev/fuse and the right to mount ({error})"
    return ""


@contextmanager
def faulty_disk(path: Path) -> Iterator[FaultyDisk]:
    """Mount a `FaultyDisk`. Skip the test if that is impossible."""
    if missing := why_no_fuse():
        pytest.skip(f"needs {missing}")
    disk = FaultyDisk(path)
    try:
        yield disk
    finally:
        disk.close()
