"""A node's state file: damage, rebuilds, and a state that does not match the log."""

import random
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import cbor2
import duckdb
import pytest
import pytest_asyncio

from nodes.storage.damage import NOTE_NAME
from tests.support.cluster import Cluster, assert_failure, cluster_on
from tests.support.damage import edit_state, flip_value, until_reason
from tests.support.disk import refusal
from tests.support.recorded import entries_in_log, oplog, sql
from tests.support.replicas import until_flushed

STATE = "state.duckdb"
LOG = "log.sqlite"
KEYS = 400
VALUES = {f"key-{i:03}": random.Random(i).randbytes(1000).hex() for i in range(KEYS)}
KV = "SELECT key_text, md5(value), epoch, seq, expires_at FROM kv ORDER BY key"
DUCKDB_HEADERS_BYTES = 3 * 4096


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def templates(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[dict[str, Path]]:
    """Data directories of stopped nodes n1 with VALUES: one with its whole log, one whose log was trimmed."""
    folder = tmp_path_factory.mktemp("template")
    for name, log_keep_bytes in (("whole", 1 << 30), ("trimmed", 10_000)):
        knobs: dict[str, Any] = {
            "flush_interval_ms": 200,
            "log_keep_bytes": log_keep_bytes,
            "log_bytes_max": log_keep_bytes,
        }
        async with cluster_on(nats_url, folder / name, nodes=1, **knobs) as cluster:
            await put_values(cluster)
            await until_flushed(cluster, "n1")
            for i in range(50):  # the log is trimmed only every few dozen entries
                await cluster.bus.ok("put", key=f"last-{i}", value="1")
            code, text = await cluster.stop("n1")
            assert code == 0, text
    assert entries_in_log(folder / "whole/data/n1")[1] == 1
    assert entries_in_log(folder / "trimmed/data/n1")[1] > KEYS
    yield {name: folder / name / "data" / "n1" for name in ("whole", "trimmed")}


@pytest.fixture
async def cluster(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    """No process yet."""
    async with cluster_on(nats_url, tmp_path, nodes=0) as cluster:
        yield cluster


async def put_values(cluster: Cluster) -> None:
    items = [*VALUES.items()]
    for at in range(0, KEYS, 50):
        ops = [{"op": "put", "key": k, "value": v} for k, v in items[at : at + 50]]
        await cluster.until_ok("batch", ops=ops)


async def assert_values(cluster: Cluster) -> None:
    ops = [{"op": "get", "key": key} for key in VALUES]
    found: dict[str, str | None] = {}
    for at in range(0, KEYS, 200):
        results = (await cluster.until_ok("batch", ops=ops[at : at + 200]))["results"]
        found |= {result["key"]: result.get("value") for result in results}
    assert found == VALUES


# ---- damage ----


def _replace_by_another(state: Path) -> None:
    edit_state(state.with_suffix(".new"), "CREATE TABLE t (a INTEGER)")
    state.with_suffix(".new").replace(state)


def _scribble(path: Path, at: int, bytes_count: int = 1) -> None:
    with path.open("r+b") as file:
        file.seek(at)
        old = file.read(bytes_count)
        file.seek(at)
        file.write(bytes(byte ^ 0xA5 for byte in old))


DAMAGE: dict[str, tuple[Callable[[Path], object], str]] = {
    "garbage": (lambda state: state.write_bytes(b"this is no database\n" * 50_000), "is damaged"),
    "empty": (lambda state: state.write_bytes(b""), "is damaged"),
    "half of it": (lambda state: state.write_bytes(state.read_bytes()[: state.stat().st_size // 2]), "is damaged"),
    "headers overwritten": (lambda state: _scribble(state, 0, DUCKDB_HEADERS_BYTES), "is damaged"),
    "another database": (_replace_by_another, "is damaged"),
    "of another node": (
        lambda state: edit_state(state, "UPDATE meta SET value = 'x' WHERE name = 'incarnation'"),
        "belongs to another log",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(("damage", "says"), DAMAGE.values(), ids=DAMAGE.keys())
async def test_a_damaged_state_is_refused(
    cluster: Cluster, templates: dict[str, Path], tmp_path: Path, damage: Callable[[Path], object], says: str
) -> None:
    data = shutil.copytree(templates["whole"], tmp_path / "copy")
    damage(data / STATE)
    line = await refusal(cluster, data)
    assert str(data / STATE) in line
    assert says in line
    assert "--rebuild" in line


# ---- a node that has served before ----


@pytest.fixture
async def single(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    """VALUES are on disk; the log has them too."""
    async with cluster_on(nats_url, tmp_path, nodes=1, flush_interval_ms=20) as cluster:
        await put_values(cluster)
        await until_flushed(cluster, "n1")
        yield cluster


async def test_a_single_node_serves_what_is_not_damaged_until_it_is_rebuilt(single: Cluster) -> None:
    await single.stop("n1")
    flip_value(single.data("n1") / STATE, VALUES["key-000"].encode())
    single.start_node("n1")
    await single.until_ok("get", key="key-399")
    assert_failure(await single.bus.ask("get", key="key-000"), "SHARD_UNAVAILABLE", 503, retry=True)
    await until_reason(single, "group g1 would be left without a majority")
    assert (await single.until_ok("get", key="key-398"))["value"] == VALUES["key-398"]
    await single.stop("n1")
    single.start_node("n1", "--rebuild")
    await assert_values(single)
    await single.until_health_is_ok()


@pytest.mark.slow
async def test_a_single_node_that_lacks_a_record_serves_nothing_until_an_operator_accepts_that(single: Cluster) -> None:
    await single.stop("n1")
    edit_state(single.data("n1") / STATE, "DELETE FROM kv_1 WHERE seq = (SELECT max(seq) FROM kv_1)")
    for _ in range(2):
        single.start_node("n1")
        await until_reason(single, "serves no client until it is repaired")
        assert_failure(await single.bus.ask("get", key="key-399"), "SHARD_UNAVAILABLE", 503, retry=True)
        await single.stop("n1")
    (single.data("n1") / NOTE_NAME).unlink()
    single.start_node("n1")
    assert (await single.until_ok("get", key="key-000"))["value"] == VALUES["key-000"]
    await single.until_health_is_ok()


@pytest.mark.slow
async def test_a_state_is_rebuilt_from_the_whole_log(single: Cluster) -> None:
    await single.bus.ok("put", key="key-000", value="1", request_id="me:1", ttl_ms=600_000)
    put = {"key": "key-000", "value": VALUES["key-000"], "request_id": "me:2"}
    first = await single.bus.ok("put", **put)
    before, data = await oplog(single), await sql(single, KV)
    await single.stop("n1")
    state = single.data("n1") / STATE
    garbage = b"this is no database" * 1000
    state.write_bytes(garbage)
    single.start_node("n1", "--rebuild")
    await single.until_ok("get", key="key-000")
    assert state.with_name(f"{STATE}.1.damaged").read_bytes() == garbage
    await assert_values(single)
    assert await oplog(single) == before
    assert await sql(single, KV) == data
    assert await single.bus.ok("put", **put) == first
    # A normal start works afterwards.
    single.kill("n1")
    single.start_node("n1")
    await assert_values(single)
    assert await oplog(single) == before


@pytest.mark.slow
async def test_a_rebuild_without_damage_keeps_everything(single: Cluster) -> None:
    before = await oplog(single)
    for number in (1, 2):
        single.kill("n1")
        single.start_node("n1", "--rebuild")
        await assert_values(single)
        assert await oplog(single) == before
        assert (single.data("n1") / f"{STATE}.{number}.damaged").exists()


# ---- files that do not belong together ----


@pytest.mark.slow
async def test_a_rebuild_from_a_trimmed_log_is_refused_and_touches_nothing(
    cluster: Cluster, templates: dict[str, Path], tmp_path: Path
) -> None:
    data = shutil.copytree(templates["trimmed"], tmp_path / "copy")
    whole = (data / STATE).read_bytes()
    _, first, _ = entries_in_log(data)
    line = await refusal(cluster, data, "--rebuild")
    assert f"{data / LOG} of group g1 starts after seq {first - 1}," in line
    assert (data / STATE).read_bytes() == whole
    assert [*data.glob("*.damaged*")] == []


@pytest.mark.slow
async def test_a_missing_state_beside_a_trimmed_log_is_refused(
    cluster: Cluster, templates: dict[str, Path], tmp_path: Path
) -> None:
    """The empty state that the first start creates must not pass for the lost one at the second start."""
    data = shutil.copytree(templates["trimmed"], tmp_path / "copy")
    (data / STATE).unlink()
    for _ in range(2):
        line = await refusal(cluster, data)
        assert f"{data / LOG} of group g1 starts after seq" in line
        assert f"restore the matching {STATE}" in line


@pytest.mark.slow
async def test_an_older_copy_of_the_log_is_refused(single: Cluster, tmp_path: Path) -> None:
    await single.stop("n1")
    log = single.data("n1") / LOG
    shutil.copy(log, tmp_path / "older")
    single.start_node("n1")
    await single.until_ok("put", key="key-000", value="1")
    assert await sql(single, "SELECT value_text FROM kv WHERE key_text = 'key-000'") == [["1"]]
    await single.stop("n1")
    shutil.copy(tmp_path / "older", log)
    line = await refusal(single, single.data("n1"))
    assert str(log) in line
    assert "older copy" in line


@pytest.mark.slow
async def test_an_older_copy_of_the_state_beside_a_trimmed_log_is_refused(
    cluster: Cluster, templates: dict[str, Path], tmp_path: Path
) -> None:
    """Entries are missing between the end of the state and the start of the log."""
    data = shutil.copytree(templates["trimmed"], tmp_path / "copy")
    with duckdb.connect(str(data / STATE)) as db:
        [(mark,)] = db.execute("SELECT mark FROM marks").fetchall()
        db.execute("UPDATE marks SET mark = ?", [cbor2.dumps({**cbor2.loads(mark), "last": 100})])
    line = await refusal(cluster, data)
    assert f"{data / LOG} of group g1 starts after seq" in line
    assert "the state ends at 100" in line
