"""`bus-kv bench`, and one short run of `make bench` and of each experiment in tests/bench."""

import json
import shutil
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from bus_kv.local.nats_program import server_version
from bus_kv.local.nats_server import SYNC_ALWAYS_VERSION_MIN
from bus_kv.tools.bench import cpu
from tests.bench.pages import SavedRun
from tests.clients.programs import command
from tests.support.cluster import Cluster
from tests.support.command import run_module

BRIEF = ("--seconds", "0.1", "--warmup", "0", "--keys", "1500", "--callers", "8")
BUILD_DEADLINE_S = 500
"""The first build of the client of etcd takes minutes on a busy machine."""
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


@pytest.mark.slow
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


async def test_ycsb_in_a_given_cluster_deletes_only_its_own_records(one_node: Cluster, tmp_path: Path):
    await one_node.bus.ok("put", key="user1", value="mine")
    ran = await one_node.command("bench", "ycsb", *BRIEF, "--data", str(tmp_path))
    assert ran.code == 0, ran.err
    header, *lines = ran.text.splitlines()
    assert "ops/s" in header
    assert "CPU" not in header
    assert [line.split()[0] for line in lines] == ["load", *"ABCFDE"]
    assert "50% read, 50% update" in lines[1]
    assert [item["key"] for item in (await one_node.bus.ok("scan"))["items"]] == ["user1"]


@pytest.mark.slow
@needs_proc
@pytest.mark.usefixtures("nats_binary")
async def test_ycsb_in_a_private_cluster_shows_the_cpu_time_of_the_nodes(tmp_path: Path):
    rows = (await measured(tmp_path, "bus_kv", "bench", "ycsb", "--nodes=1"))["workloads"]
    assert [row["workload"] for row in rows] == ["load", *"ABCFDE"]
    assert rows[0]["operations"] == 1500
    assert min(row["operations_per_s"] for row in rows) > 0
    assert sum(row["nodes_cpu_us"] for row in rows) > 0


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
        ("ycsb --profile", "omit --profile"),
        ("ycsb --sizing", "omit --sizing"),
        ("ycsb --distribution uniform", "omit --distribution"),
        ("ycsb --value-bytes 100", "omit --value-bytes"),
    ],
)
async def test_bench_refuses_conflicting_options(words: str, reason: str):
    ran = await run_module("bus_kv", "bench", *words.split())
    assert ran.code == 2
    assert reason in ran.err


# ---- experiments ----


async def experiment(folder: Path, words: str) -> list[dict[str, Any]]:
    return (await measured(folder, "tests.bench", "--rounds=1", "--nodes=1", *words.split()))["rows"]


async def plotted_experiment(folder: Path, words: str) -> tuple[list[dict[str, Any]], set[str]]:
    """Return the rows and the texts of the plot. The saved run must give the same plot, and name no folder."""
    data, name = folder / "data", words.split()[0]
    data.mkdir()
    rows = await experiment(data, f"{words} --out={folder}")
    run, plot = SavedRun.read(folder / f"{name}.json"), (folder / f"{name}.svg").read_text()
    assert run.plot() == plot
    assert words in run.text()
    assert str(folder) not in run.text()
    return rows, {*ElementTree.fromstring(plot).itertext()}


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
@pytest.mark.parametrize(
    ("words", "column", "expected"),
    [
        ("flush get", "workload", ["get"]),
        ("shards --shards 4 --keyspaces 3 --groups 2", "of", LAYOUTS * 2),
        ("transactions", "groups", [1, 2] * 4),
        ("watchers --watchers 3", "unit", ["keys/s", "primary's us/put"] * 3 + ["p50 ms"]),
    ],
)
async def test_a_comparison_has_a_ratio_in_each_row(tmp_path: Path, words: str, column: str, expected: list[Any]):
    rows = await experiment(tmp_path, words)
    assert sorted(row[column] for row in rows) == sorted(expected)
    assert all(0 < row["ratio"]["min"] <= row["ratio"]["median"] <= row["ratio"]["max"] for row in rows)


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
@pytest.mark.skipif(not shutil.which("go"), reason="the load generator needs Go")
async def test_capacity(tmp_path: Path):
    rows, texts = await plotted_experiment(tmp_path, "capacity get --groups 2")
    assert [(row["client"], row["nodes"]) for row in rows] == [
        (c, n) for c in ("plain", "go", "python") for n in (3, 6)
    ]
    assert [row["failed"] for row in rows] == [0] * 6
    assert texts >= {"plain, 3 nodes", "python, 6 nodes"}


@pytest.mark.slow
@needs_proc
@pytest.mark.usefixtures("nats_binary")
async def test_many_nodes(tmp_path: Path):
    rows = await experiment(tmp_path, "many-nodes --nodes 6")
    assert [row["step"] for row in rows] == ["idle", "join 3", "rebalance", "idle", "kill 1", "drain 2"]
    assert [row["groups"] for row in rows] == [1, 1, 2, 2, 2, 2]
    assert [row["failed"] for row in rows] == [0] * 6


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_floors(tmp_path: Path):
    rows = await experiment(tmp_path, "floors")
    assert [row["x echo"] > 0 for row in rows[:8]] == [True] * 8
    assert [row["workload"] for row in rows if row["x log"]] == ["put", "put", "put_many", "put_many"]
    assert [row["keys/s"] > 0 for row in rows if "floor" in row["workload"]] == [True] * 5


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_idle_watches(tmp_path: Path):
    rows = await experiment(tmp_path, "idle-watches --watchers 20")
    assert [bool(row["ratio"]) for row in rows] == [True, True, True, False, False]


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
async def test_sql_over_backups(tmp_path: Path):
    figures = {row["figure"]: row["value"] for row in await experiment(tmp_path, "backup-sql")}
    assert figures["count the keys, s"]["min"] > 0
    assert figures["an incremental backup, bytes per row"] > 0


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_a_move(tmp_path: Path):
    figures = {row["name"]: row["meanwhile"] for row in await experiment(tmp_path, "move --rounds=2")}
    assert figures["longest write of the shard, ms"]["min"] > 0
    assert figures["whole move, ms"]["min"] > 0
    assert figures["bytes copied between nodes"]["max"] == 0


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_the_copy_of_a_replica(tmp_path: Path):
    figures = {row["name"]: row["meanwhile"] for row in await experiment(tmp_path, "copy")}
    assert figures["keys/s"]["min"] > 0


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("ss"), reason="ss (iproute2) is not installed")
async def test_compression(tmp_path: Path, nats_binary: Path):
    if server_version(nats_binary) < (2, 10):
        pytest.skip("compression needs nats-server 2.10")
    rows = await experiment(tmp_path, "compression")
    assert [row["ratio"]["min"] > 0 for row in rows if "bytes" in row["figure"]] == [True] * 8


@pytest.mark.slow
@needs_proc
@pytest.mark.usefixtures("nats_binary")
async def test_cost_against_size(tmp_path: Path):
    rows = {row["figure"]: row["ratio"] for row in await experiment(tmp_path, "size --small-keys=10")}
    assert rows["first scan after kill -9, s"]["min"] > 0


# ---- with the load generator ----


@pytest.fixture
def go(nats_binary: Path) -> None:
    command("go", "runner")  # it skips without Go


def stores_with(nats_binary: Path, programs: dict[str, str]) -> list[str]:
    """Return the stores that can run here. `programs` has those of the optional peers."""
    fsync = ["JetStream KV with fsync"] if server_version(nats_binary) >= SYNC_ALWAYS_VERSION_MIN else []
    return ["bus_kv", "JetStream KV", *fsync, *[name for name, program in programs.items() if shutil.which(program)]]


@pytest.mark.slow
@needs_proc
@pytest.mark.usefixtures("go")
async def test_make_bench_measures_every_store_that_is_installed(tmp_path: Path, nats_binary: Path):
    data, out = tmp_path / "data", tmp_path / "out"
    data.mkdir()
    ran = await run_module(
        "tests.bench.peers", *BRIEF, "--rounds=1", f"--data={data}", f"--out={out}", deadline_s=BUILD_DEADLINE_S
    )
    assert ran.code == 0, ran.text + ran.err
    assert [*data.iterdir()] == []
    stores = stores_with(nats_binary, {"etcd": "etcd", "Redis": "redis-server"})
    loads = json.loads((out / "speed.json").read_text())["loads"]
    assert [*loads.pop("put with id and TTL")] == ["bus_kv"]
    assert {name: [*own] for name, own in loads.items()} == dict.fromkeys(
        ["put", "get", "lone put", "lone get"], stores
    )

    header, _, puts, *_ = [line.strip("|").split("|") for line in ran.text.splitlines() if line.startswith("|")]
    cells = {name.strip(): cell.strip() for name, cell in zip(header, puts, strict=True)}
    for peer in stores[1:]:
        ratio = loads["put"]["bus_kv"][0]["per_s"] / loads["put"][peer][0]["per_s"]
        assert float(cells[f"to {peer}"]) == pytest.approx(ratio, abs=0.01, rel=0.01)
    assert {*ElementTree.parse(out / "speed.svg").getroot().itertext()} >= {*stores}


async def test_make_bench_without_go_says_what_to_install(tmp_path: Path):
    folders = f"--data={tmp_path}", f"--out={tmp_path}"
    ran = await run_module("tests.bench.peers", *folders, env={"PATH": str(tmp_path)})
    assert ran.code == 1
    assert ("install Go" if cpu.is_available() else "needs Linux") in ran.err


@pytest.mark.slow
@needs_proc
@pytest.mark.usefixtures("go")
async def test_steady_load(tmp_path: Path, nats_binary: Path):
    rows, texts = await plotted_experiment(tmp_path, "steady --per-s 400")
    assert [row["store"].rpartition(" ")[0] for row in rows] == stores_with(nats_binary, {"etcd": "etcd"})
    for row in rows:
        assert 0 < row["put p50, ms"]["median"] <= row["put p99, ms"]["median"]
        assert (row["get p50, ms to etcd"] is None) == (shutil.which("etcd") is None)
        assert row["store"] in texts


@pytest.mark.slow
@needs_proc
@pytest.mark.usefixtures("go")
async def test_overload_accounts_for_every_request(tmp_path: Path):
    (row,) = await experiment(tmp_path, "overload get")
    planned = 4 * row["capacity/s"] * 0.1
    assert row["success"] + row["OVERLOADED"] + row["other"] == pytest.approx(planned, abs=2)
    assert row["success"] + row["OVERLOADED"] > 0
    assert row["no reply"] == 0


@pytest.mark.slow
@needs_proc
@pytest.mark.usefixtures("go")
async def test_tenants(tmp_path: Path):
    rows = await experiment(tmp_path, "tenants get")
    assert [row["flood"] for row in rows] == ["get, plain", "get, open", "get, python"]
    assert all(row["served/s"]["median"] > 0 and row["light put p99, ms"]["median"] > 0 for row in rows)


@pytest.mark.slow
@needs_proc
@pytest.mark.usefixtures("go")
async def test_clients(tmp_path: Path):
    command("node", "runner")
    rows = await experiment(tmp_path, "clients get")
    assert [(row["client"], row["callers"]) for row in rows] == [("go", 8), ("go", 1), ("node", 8), ("node", 1)]
    assert [(row["ratio"]["min"] > 0, row["failed"]) for row in rows] == [(True, 0)] * 4
