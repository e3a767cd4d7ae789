"""A node's data directory: ownership, damage and a full disk."""

import contextlib
import shutil
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest
import pytest_asyncio

from tests.support.cluster import Cluster, cluster_on
from tests.support.disk import fill, mounted, refusal
from tests.support.slow import slow

KEYS = 200
LOG = "log.sqlite"
NEVER_MS = 10**13
"""A flush interval that never elapses. Replayed entries count as unflushed since 1970."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def template(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Path]:
    """The data directory of node n1 with KEYS keys, after a clean stop. Nothing is flushed, so a start replays all."""
    folder = tmp_path_factory.mktemp("template")
    async with cluster_on(nats_url, folder, nodes=1, flush_interval_ms=NEVER_MS) as cluster:
        for i in range(KEYS):
            await cluster.bus.ok("put", key=f"key-{i}", value="v" * 2000)
        await cluster.stop("n1")
        yield shutil.copytree(cluster.data("n1"), folder / "stopped")


@pytest.fixture
async def cluster(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    """No process yet."""
    async with cluster_on(nats_url, tmp_path, nodes=0, replication_factor=1) as cluster:
        yield cluster


# ---- ownership ----


async def test_a_directory_is_locked_until_its_process_is_killed(cluster: Cluster) -> None:
    cluster.start_node("n1")
    cluster.start_coordinator()
    await cluster.wait_healthy()
    line = await refusal(cluster, cluster.data("n1"), id="n2")
    assert str(cluster.data("n1")) in line
    assert "in use by another process" in line
    version = (await cluster.bus.ok("put", key="a", value="1"))["version"]
    cluster.restart("n1")
    assert (await cluster.until_ok("get", key="a"))["version"] == version


@pytest.mark.slow
async def test_the_directory_of_another_node_is_refused(cluster: Cluster, template: Path, tmp_path: Path) -> None:
    data = shutil.copytree(template, tmp_path / "copy")
    line = await refusal(cluster, data, id="n2")
    assert "belongs to node n1, not n2" in line
    assert str(data) in line


@pytest.mark.parametrize("place", ["file", "below a file", "kernel"])
async def test_an_unwritable_directory_is_refused(cluster: Cluster, tmp_path: Path, place: str) -> None:
    (tmp_path / "file").touch()
    path = {"file": tmp_path / "file", "below a file": tmp_path / "file" / "x", "kernel": Path("/proc/x")}[place]
    line = await refusal(cluster, path)
    assert f"data directory {path} cannot be written" in line


# ---- damage ----


def _scribble(path: Path, *, at: float, bytes_count: int = 4096) -> None:
    """Overwrite part of a file. `at` is a fraction of its length."""
    with path.open("r+b") as file:
        file.seek(int(path.stat().st_size * at))
        file.write(b"\x5a" * bytes_count)


def _change(path: Path, *statements: str) -> object:
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as db:
        for statement in statements:
            db.execute(statement)
    return None


DAMAGE: dict[str, Callable[[Path], object]] = {
    "header overwritten": lambda log: _scribble(log, at=0),
    "middle overwritten": lambda log: _scribble(log, at=0.5, bytes_count=16384),
    "one byte of an entry": lambda log: _change(
        log, "UPDATE entries SET body = substr(body, 1, 50) || x'00' || substr(body, 52) WHERE last = 100"
    ),
    "not a database": lambda log: log.write_bytes(b"this is no database\n" * 1000),
    "another database": lambda log: (
        _change(log.with_suffix(".new"), "CREATE TABLE t (a)") or log.with_suffix(".new").replace(log)
    ),
    "half of it": lambda log: log.write_bytes(log.read_bytes()[: log.stat().st_size // 2]),
    "an entry missing": lambda log: _change(log, "DELETE FROM entries WHERE last = 100"),
    "text for an entry": lambda log: _change(log, "UPDATE entries SET body = 'x' WHERE last = 100"),
    "no identity": lambda log: _change(log, "DELETE FROM meta"),
    "no format": lambda log: _change(log, "DELETE FROM meta WHERE name = 'format'"),
    "odd format": lambda log: _change(log, "UPDATE meta SET value = 'x' WHERE name LIKE 'f%'"),
    "odd record": lambda log: _change(log, "UPDATE replicas SET record = '{'"),
    "empty record": lambda log: _change(log, "UPDATE replicas SET record = '{}'"),
    "list for a record": lambda log: _change(log, "UPDATE replicas SET record = '[]'"),
    "no table": lambda log: _change(log, "DROP TABLE entries"),
}


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(damage, id=name) if name in ("header overwritten", "no table") else slow(damage, id=name)
        for name, damage in DAMAGE.items()
    ],
)
async def test_a_damaged_log_is_refused(
    cluster: Cluster, template: Path, tmp_path: Path, damage: Callable[[Path], object]
) -> None:
    data = shutil.copytree(template, tmp_path / "copy")
    damage(data / LOG)
    line = await refusal(cluster, data)
    assert f"{data / LOG} is damaged" in line
    assert "start the node with an empty one" in line


@pytest.mark.parametrize(
    ("rows", "says"),
    [
        ("('format', '99'), ('format_release', '7.0.0')", "install release 7.0.0 or later"),
        ("('format', '1')", "install release 0.3.0 first, and run `bus-kv upgrade finish`"),
        ("('format_version', '7')", "is from release 0.1.0, which cannot be upgraded"),
    ],
)
async def test_another_format_is_refused(
    cluster: Cluster, template: Path, tmp_path: Path, rows: str, says: str
) -> None:
    data = shutil.copytree(template, tmp_path / "copy")
    _change(data / LOG, f"INSERT OR REPLACE INTO meta VALUES {rows}")
    assert says in await refusal(cluster, data)


# ---- a full disk ----


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    with mounted(tmp_path / "disk", size_mb=24) as disk:
        yield disk


@pytest.mark.parametrize("leave_bytes", [0, 8192, 24576])
async def test_a_full_disk_at_start_is_refused(
    small_disk: Path, nats_url: str, tmp_path: Path, leave_bytes: int
) -> None:
    fill(small_disk, leave_bytes)
    async with cluster_on(nats_url, tmp_path / "c", nodes=0, replication_factor=1) as cluster:
        line = await refusal(cluster, small_disk / "n1")
        assert str(small_disk / "n1") in line
        assert "space" in line


async def test_a_disk_that_fills_stops_writes_until_there_is_space(
    small_disk: Path, nats_url: str, tmp_path: Path
) -> None:
    async with cluster_on(nats_url, tmp_path / "c", nodes=0, replication_factor=1) as cluster:
        cluster.start_node("n1", data=small_disk / "n1")
        cluster.start_coordinator()
        await cluster.wait_healthy()
        acked = await _write_until_full(cluster, small_disk)
        reply = await cluster.bus.ask("put", key="full", value="1")
        assert (reply.code, reply.fields["retry"]) == ("SHARD_UNAVAILABLE", True)
        assert "space" in reply.message
        assert (await cluster.bus.ok("get", key="key-0"))["version"] == acked["key-0"]
        assert (await cluster.bus.ok("health"))["status"] == "degraded"
        (small_disk / "filler").unlink()
        acked["after"] = (await cluster.until_ok("put", key="after", value="1"))["version"]
        await cluster.wait_healthy()
        await _assert_all_there(cluster, acked)
        cluster.restart("n1")
        await cluster.until_ok("get", key="after")
        await _assert_all_there(cluster, acked)


async def _write_until_full(cluster: Cluster, disk: Path) -> dict[str, list[int]]:
    """Write until the node reports a full disk. Return the version of each acknowledged key."""
    acked: dict[str, list[int]] = {}
    filler = fill(disk, leave_bytes=1 << 20)
    for i in range(200):
        reply = await cluster.bus.ask("put", key=f"key-{i}", value="v" * 100_000)
        if reply.code is None:
            acked[f"key-{i}"] = reply.fields["version"]
        elif reply.code == "SHARD_UNAVAILABLE":
            break
        else:
            # The write that hit the full disk waits for space, so its outcome is unknown.
            assert reply.code == "OUTCOME_UNKNOWN"
    assert filler.exists()
    assert acked
    return acked


async def _assert_all_there(cluster: Cluster, acked: dict[str, list[int]]) -> None:
    found = {k: (await cluster.bus.ok("get", key=k))["version"] for k in acked}
    assert found == acked


@pytest.mark.slow
@pytest.mark.parametrize("how", ["stop", "kill"])
async def test_a_restart_after_a_full_disk_keeps_acknowledged_writes(
    small_disk: Path, nats_url: str, tmp_path: Path, how: str
) -> None:
    async with cluster_on(nats_url, tmp_path / "c", nodes=0, replication_factor=1) as cluster:
        cluster.fresh = how == "stop"
        cluster.start_node("n1", data=small_disk / "n1")
        cluster.start_coordinator()
        await cluster.wait_healthy()
        acked = await _write_until_full(cluster, small_disk)
        if how == "stop":
            code, text = await cluster.stop("n1")
            assert code in (0, 1), text
        (small_disk / "filler").unlink()
        cluster.restart("n1")
        await cluster.until_ok("get", key="key-0")
        await _assert_all_there(cluster, acked)


@pytest.mark.slow
async def test_a_deleted_directory_causes_no_traceback(cluster: Cluster) -> None:
    """The node keeps writing to its open files or exits with a message. `Cluster.close` checks for tracebacks."""
    cluster.start_node("n1")
    cluster.start_coordinator()
    await cluster.wait_healthy()
    shutil.rmtree(cluster.data("n1"))
    with contextlib.suppress(TimeoutError):
        await cluster.bus.ask("put", key="a", value="1", timeout_s=2)
