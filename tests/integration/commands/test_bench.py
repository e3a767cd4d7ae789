"""`bus-kv bench`, and one short run of each experiment in tests/bench."""

from pathlib import Path
from typing import Any

import pytest

from bus_kv.local.nats_program import server_version
from bus_kv.local.nats_server import SYNC_ALWAYS_VERSION_MIN
from bus_kv.tools.bench import cpu
from tests.support.cluster import Cluster
from tests.support.command import run_module

BRIEF = ("--seconds", "0.1", "--warmup", "0", "--keys", "1500", "--callers", "8")
LAYOUTS = ["shards", "shards by splits", "keyspaces", "groups"]
needs_proc = pytest.mark.skipif(not cpu.is_available(), reason="needs /proc")


async def measured(folder: Path, module: str, *arguments: str) -> dict[str, Any]:
    """Run a brief measurement in a private cluster, which must leave nothing behind."""
    ran = await run_module(module, *arguments, *BRIEF, "--json", "--data", str(folder))
    assert ran.code == 0, ran.text + ran.err
    assert [*folder.iterdir()] == []
    return ran.document()


async def test_bench_of_a_given_cluster_leaves_no_keys_behind(one_node: Cluster, tmp_path: Path):
    ran = await one_node.command("bench", *BRIEF, "--data", str(tmp_path))
    assert ran.code == 0, ran.err
    for word in ("put", "get", "put_many", "scan", "p99 ms"):
        assert word in ran.text
    assert (await one_node.bus.ok("scan"))["items"] == []


@pytest.mark.usefixtures("nats_binary")
async def test_bench_starts_a_private_cluster(tmp_path: Path):
    document = await measured(tmp_path, "bus_kv", "bench", "--distribution=zipfian", "--nodes=1")
    assert document["settings"]["private_cluster"]
    rows = document["workloads"]
    names = ("put", "get", "put_many", "scan")
    assert [(row["workload"], row["callers"]) for row in rows] == [(name, n) for name in names for n in (1, 8)]
    for row in rows:
        assert row["operations_per_s"] > 0
        assert row["latency_ms"].keys() == {"p50", "p90", "p99", "max"}


@pytest.mark.slow
@needs_proc
@pytest.mark.usefixtures("nats_binary")
async def test_bench_profiles_cpu_by_process_and_thread(tmp_path: Path):
    profiles = (await measured(tmp_path, "bus_kv", "bench", "--profile"))["profile"]
    assert [(p["workload"], p["callers"]) for p in profiles] == [("put", 8), ("put_many", 8)]
    for profile in profiles:
        assert profile["operations_per_s"] > 0
        used = {(part["process"], part["thread"]): part["cpu_us"] for part in profile["parts"]}
        roles = {part["process"]: part["role"] for part in profile["parts"]}
        assert roles.keys() == {"client", "nats-server", "c1", "n1", "n2", "n3"}
        primary = next(process for process, role in roles.items() if role == "primary")
        assert {thread for process, thread in used if process == primary} >= {"event loop", "log", "state"}
        assert used["client", "event loop"] > 0
        assert used[primary, "event loop"] > 0
        assert profile["cpu_us"] == pytest.approx(sum(used.values()))


@pytest.mark.slow
@needs_proc
@pytest.mark.usefixtures("nats_binary")
async def test_bench_shows_what_keys_cost(tmp_path: Path):
    rows = (await measured(tmp_path, "bus_kv", "bench", "--sizing", "--nodes=2", "--value-bytes=1000"))["sizing"]
    assert [row["writes"] for row in rows] == ["one caller", "1,500 keys", "the same keys again"]
    assert min(rows[0][f"{role} CPU us/key"] for role in ("primary", "backup", "NATS")) > 0
    assert rows[-1]["peak RAM MB"] > 1.5
    assert rows[-1]["log MB"] + rows[-1]["state MB"] > 1.5


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("--sizing --profile", "cannot be combined"),
        ("--sizing scan", "--sizing measures puts"),
        ("--profile --nats nats://127.0.0.1:1", "omit --nats"),
    ],
)
async def test_bench_refuses_conflicting_options(words: str, reason: str):
    ran = await run_module("bus_kv", "bench", *words.split())
    assert ran.code == 2
    assert reason in ran.err


# ---- experiments ----


async def experiment(folder: Path, words: str) -> list[dict[str, Any]]:
    return (await measured(folder, "tests.bench", "--rounds=1", "--nodes=1", *words.split()))["rows"]


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
@pytest.mark.parametrize(
    ("words", "column", "expected"),
    [
        ("flush get", "workload", ["get"]),
        ("shards --shards 4 --keyspaces 3 --groups 2", "of", LAYOUTS * 2),
        ("transactions", "groups", [1, 2] * 4),
        ("watchers --watchers 3", "unit", ["keys/s", "primary's us/put"] * 3 + ["p50 ms"]),
        ("doubled put", "count", [2]),
    ],
)
async def test_a_comparison_has_a_ratio_in_each_row(tmp_path: Path, words: str, column: str, expected: list[Any]):
    rows = await experiment(tmp_path, words)
    assert sorted(row[column] for row in rows) == sorted(expected)
    assert all(0 < row["ratio"]["min"] <= row["ratio"]["median"] <= row["ratio"]["max"] for row in rows)


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_floors(tmp_path: Path):
    rows = await experiment(tmp_path, "floors")
    assert [row["x echo"] > 0 for row in rows[:8]] == [True] * 8
    assert [row["workload"] for row in rows if row["x log"]] == ["put", "put", "put_many", "put_many"]
    assert [row["keys/s"] > 0 for row in rows if "floor" in row["workload"]] == [True] * 5


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_idle_shards(tmp_path: Path):
    rows = await experiment(tmp_path, "idle --shards 50 --nodes 3")
    assert [row["shards"] for row in rows] == [50] * 3
    assert rows[-1]["ratio"] > 0


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_sql(tmp_path: Path):
    rows = await experiment(tmp_path, "sql")
    assert [row["rows/s"]["min"] > 0 and row["ratio"]["min"] > 0 for row in rows] == [True] * 3


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_backup_and_restore(tmp_path: Path):
    rows = await experiment(tmp_path, "backup")
    assert [row["value"]["min"] > 0 for row in rows if "/s" in row["figure"]] == [True] * 3


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_a_move(tmp_path: Path):
    figures = {row["name"]: row["meanwhile"] for row in await experiment(tmp_path, "move --rounds=2")}
    assert figures["longest write of the shard, ms"]["min"] > 0
    assert figures["whole move, ms"]["min"] > 0
    assert figures["bytes copied between nodes"]["max"] == 0


@pytest.mark.slow
async def test_jetstream(nats_binary: Path, tmp_path: Path):
    rows = await experiment(tmp_path, "jetstream put")
    fsynced = ["lone put, JetStream fsynced"] if server_version(nats_binary) >= SYNC_ALWAYS_VERSION_MIN else []
    assert [row["name"] for row in rows] == ["put", "lone put", *fsynced]
    for row in rows:
        assert row["unit"] == ("p50 ms" if "lone" in row["name"] else "keys/s")
        for side in ("ours", "jetstream", "ratio"):
            assert 0 < row[side]["min"] <= row[side]["median"] <= row[side]["max"]
