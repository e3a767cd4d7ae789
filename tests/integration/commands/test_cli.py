"""The output and exit codes of `bus-kv` commands."""

import asyncio
import json
import os
import re
import secrets
import signal
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import pytest
import pytest_asyncio

from bus_kv import connect
from bus_kv.local.cluster import ClusterError, LocalCluster
from bus_kv.local.nats_server import next_free_port
from bus_kv.runtime.connection import ConnectOptions
from tests.support.cluster import PATIENT, Cluster, cluster_on, until
from tests.support.command import DEADLINE_S, REPOSITORY, Ran, run_module, start_module, until_gone
from tests.support.probes import probe
from tests.support.replicas import NO_DETECTION

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder, root = tmp_path_factory.mktemp("cluster"), f"test.cli-{secrets.token_hex(4)}"
    async with cluster_on(nats_url, folder, nodes=3, root=root, **NO_DETECTION) as cluster:
        yield cluster


class Command(Protocol):
    async def __call__(self, *arguments: str, stdin: bytes = b"") -> Ran: ...


@pytest.fixture
def bus_kv(cluster: Cluster) -> Command:
    """A function that runs a command on the shared cluster. Each test must use its own keys."""
    return cluster.command


def unused_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


# ---- keys ----


async def test_put_get_delete(bus_kv: Command):
    assert (await bus_kv("put", "apple", "fruit")).text.startswith("created at version 1,")
    assert (await bus_kv("put", "apple", "tree")).text.startswith("replaced at version 1,")
    assert (await bus_kv("get", "apple")) == Ran(0, b"tree", "")
    reply = (await bus_kv("get", "apple", "--json")).document()
    assert reply.items() >= {"key": "apple", "found": True, "value": "tree", "shard": "s1"}.items()
    assert (await bus_kv("delete", "apple")).text.startswith("deleted at version 1,")
    again = await bus_kv("delete", "apple", "--json")
    assert (again.code, again.document()["found"], again.document()["version"]) == (0, False, None)


async def test_incr(bus_kv: Command):
    assert (await bus_kv("incr", "visits")).text == "1\n"
    assert (await bus_kv("incr", "visits", "--by", "-43")).text == "-42\n"
    assert (await bus_kv("incr", "calls", "--ttl", "1h")).text == "1\n"
    assert (await bus_kv("get", "calls", "--json")).document()["expires_at"] > 0


async def test_touch(bus_kv: Command):
    await bus_kv("put", "session", "me")
    assert (await bus_kv("touch", "session", "--ttl-ms", "600000")).text.startswith("touched at ")
    expires_at = (await bus_kv("get", "session", "--json")).document()["expires_at"]
    scanned = (await bus_kv("scan", "--prefix", "session", "--json")).document()["items"]
    assert [item["expires_at"] for item in scanned] == [expires_at]
    assert (await bus_kv("touch", "session")).code == 0
    assert "expires_at" not in (await bus_kv("get", "session", "--json")).document()
    assert await bus_kv("touch", "nowhere", "--ttl", "1h") == Ran(1, b"is absent\n", "")


async def test_an_absent_key_is_exit_code_1(bus_kv: Command):
    assert await bus_kv("get", "nowhere") == Ran(1, b"", "bus-kv: key nowhere is absent\n")
    as_json = await bus_kv("get", "nowhere", "--json")
    assert (as_json.code, as_json.err) == (1, "")
    assert as_json.document()["found"] is False
    assert "value" not in as_json.document()


async def test_a_value_is_any_bytes_from_stdin_to_stdout(bus_kv: Command):
    value = bytes(range(256)) * 100
    assert (await bus_kv("put", "bytes", "-", stdin=value)).code == 0
    assert (await bus_kv("get", "bytes")).out == value
    assert "value_b64" in (await bus_kv("get", "bytes", "--json")).document()
    assert (await bus_kv("put", "dash", "--", "-5")).code == 0
    assert (await bus_kv("get", "dash")).out == b"-5"


async def test_conditions_and_ttls(bus_kv: Command):
    made = (await bus_kv("put", "lock", "me", "--if-absent", "--ttl", "1h", "--json")).document()
    held = await bus_kv("put", "lock", "you", "--if-absent")
    assert held.code == 1
    assert held.err.startswith("bus-kv: PRECONDITION_FAILED: ")
    refused = await bus_kv("put", "lock", "you", "--if-version", "9,9", "--json")
    assert (refused.code, refused.err) == (1, "")
    assert refused.document().items() >= {"code": "PRECONDITION_FAILED", "retry": False}.items()
    assert (await bus_kv("get", "lock", "--json")).document()["expires_at"] > 0
    version = ",".join(map(str, made["version"]))
    assert (await bus_kv("put", "lock", "you", "--if-version", version)).code == 0
    assert (await bus_kv("delete", "lock", "--if-version", version)).code == 1
    for verb in (("put", "lock", "they"), ("delete", "lock")):
        assert (await bus_kv(*verb, "--if-version", "null")).code == 1
    assert (await bus_kv("delete", "lock")).code == 0
    assert (await bus_kv("put", "lock", "they", "--if-version", "null")).code == 0


async def test_batch_and_scan(bus_kv: Command, tmp_path: Path):
    file = tmp_path / "operations.jsonl"
    puts = [{"op": "put", "key": f"scan/{i:04}", "value": str(i)} for i in range(1500)]
    file.write_text("".join(json.dumps(put) + "\n" for put in puts))
    results = (await bus_kv("batch", str(file), "--json")).document()["results"]
    assert [result["found"] for result in results] == [False] * 1500

    page = (await bus_kv("scan", "--prefix", "scan/", "--json")).document()
    assert [item["value"] for item in page["items"]] == [str(i) for i in range(100)]
    rest = ("scan", "--prefix", "scan/", "--json", "--limit", "20000", "--cursor", page["cursor"])
    items = (await bus_kv(*rest)).document()["items"]
    assert [item["value"] for item in items] == [str(i) for i in range(100, 1500)]

    narrow = ("scan", "--start", "scan/0001", "--end", "scan/0004", "--reverse", "--keys-only")
    table = await bus_kv(*narrow)
    assert [line.split()[0] for line in table.text.splitlines()] == [*("key", "scan/0003", "scan/0002", "scan/0001")]
    short = await bus_kv("scan", "--prefix", "scan/", "--limit", "1")
    assert "--cursor" in short.err


async def test_a_batch_with_a_failed_operation_is_exit_code_1(bus_kv: Command):
    operations = [
        {"op": "put", "key": "batch", "value_b64": "/w=="},
        {"op": "put", "key": "batch", "value": "x", "if_absent": True},
        {"op": "get", "key": "batch"},
    ]
    text = json.dumps(operations).encode()
    ran = await bus_kv("batch", "-", "--json", stdin=text)
    assert ran.code == 1
    _, failed, read = ran.document()["results"]
    assert failed["code"] == "PRECONDITION_FAILED"
    assert read["value_b64"] == "/w=="
    table = await bus_kv("batch", "-", stdin=text)
    assert "PRECONDITION_FAILED" in table.text
    atomic = await bus_kv("batch", "-", "--atomic", stdin=text)
    assert atomic.code == 1


NO_OPERATIONS = {
    b'{"op":"get"\n': "line 1",
    b'{"op":"get","key":"a"}\n{"op":"fly","key":"a"}\n': "operation 2",
    b"[1]": "operation 1",
    b"": "no operations",
}


async def test_an_invalid_batch_file_is_reported(bus_kv: Command):
    rans = await asyncio.gather(*(bus_kv("batch", "-", stdin=text) for text in NO_OPERATIONS))
    for ran, message in zip(rans, NO_OPERATIONS.values(), strict=True):
        assert ran.code == 1
        assert ran.err.startswith("bus-kv: MALFORMED_REQUEST: ")
        assert message in ran.err


# ---- the cluster ----


async def test_status_shards_and_nodes(bus_kv: Command):
    commands = ("status",), ("shards", "list"), ("nodes", "list")
    documents = await asyncio.gather(*(bus_kv(*words, "--json") for words in commands))
    status, shards, nodes = (ran.document() for ran in documents)

    async def is_healthy() -> bool:
        return bool((await bus_kv("status", "--json")).document()["health"]["status"] == "ok")

    await until(is_healthy)
    assert status["stats"]["total_nodes"] == 3
    (shard,) = shards["shards"]
    assert shard.items() >= {"id": "s1", "start": "", "end": None, "state": "active"}.items()
    assert {"keys", "bytes", "load", "epoch", "primary", "members", "learners"} <= shard.keys()
    assert [(node["id"], node["state"]) for node in nodes["nodes"]] == [*(("n1", "up"), ("n2", "up"), ("n3", "up"))]
    tables = await asyncio.gather(*(bus_kv(*words) for words in commands))
    assert [(ran.code, ran.err) for ran in tables] == [(0, "")] * 3
    for ran, word in zip(tables, ("ok", "s1", "n3"), strict=True):
        assert word in ran.text


async def test_unknown_shards_and_nodes_are_reported(bus_kv: Command):
    shard = await bus_kv("failover", "run", "s9")
    assert (shard.code, shard.err) == (1, "bus-kv: SHARD_UNKNOWN: there is no shard 's9'; see `bus-kv shards list`\n")
    node = await bus_kv("shards", "transfer", "s1", "--to", "n9", "--json")
    assert (node.code, node.document()["code"]) == (1, "NODE_UNKNOWN")
    assert "n1" in node.document()["message"]
    assert (await bus_kv("shards", "transfer", "s1")).code == 2
    assert (await bus_kv("failover", "run")).code == 2


@pytest.mark.slow
async def test_invalid_settings_are_refused(bus_kv: Command):
    wrong = [
        ("consistency", "some"),
        ("replication_factor", "two"),
        ("colour", "red"),
        ("auto_failover", "yes"),
        ("heartbeat_interval_s", "often"),
        ("heartbeat_good_min", "1.5"),
    ]
    for name, value in wrong:
        ran = await bus_kv("config", "set", name, value)
        assert (ran.code, ran.out) == (2, b"")
    for name, value in (("replication_factor", "99"), ("heartbeat_interval_s", "0")):
        refused = await bus_kv("config", "set", name, value)
        assert (refused.code, refused.err.split(":")[1]) == (1, " MALFORMED_REQUEST")
    for words in (("get",), ("set", "consistency", "one")):
        ran = await bus_kv("config", *words, "--keyspace", "nope")
        assert (ran.code, ran.err.split(":")[1]) == (1, " KEYSPACE_UNKNOWN")


async def test_a_healthy_cluster_has_no_findings(bus_kv: Command, cluster: Cluster):
    assert "PROBLEM" not in (await cluster.until_doctor_passes()).text
    checks = (await cluster.until_doctor_passes("--json")).document()["checks"]
    assert [check["check"] for check in checks] == [
        "nodes",
        "coordinator",
        "map",
        "releases",
        "service",
        "members",
        "scrub",
        "zones",
    ]
    assert all(check["ok"] for check in checks)
    nothing = await bus_kv("doctor", "--restore-map", "--yes")
    assert (nothing.code, nothing.err.split(":")[1]) == (1, " MALFORMED_REQUEST")
    assert "nothing to restore" in nothing.err


@pytest.mark.slow
async def test_options_come_from_flags_environment_and_file(cluster: Cluster, tmp_path: Path):
    url, root = cluster.url, cluster.root
    config = tmp_path / "bus_kv.toml"
    config.write_text(f'nats = ["{url}"]\nroot = "{root}"\n')
    rans = await asyncio.gather(
        run_module("bus_kv", "status", "--nats", url, "--root", root),
        run_module("bus_kv", "status", env={"BUS_KV_NATS": url, "BUS_KV_ROOT": root}),
        run_module("bus_kv", "status", "--config", str(config)),
    )
    assert [ran.code for ran in rans] == [0, 0, 0]


# ---- failures ----


async def test_no_nats_server_is_exit_code_3():
    url = f"nats://127.0.0.1:{unused_port()}"
    plain, as_json = await asyncio.gather(
        run_module("bus_kv", "get", "a", "--nats", url), run_module("bus_kv", "status", "--nats", url, "--json")
    )
    assert plain.code == 3
    assert plain.err.startswith("bus-kv: UNREACHABLE: no NATS server answers at 127.0.0.1:")
    assert plain.err.count("\n") == 1
    assert (as_json.code, as_json.err) == (3, "")
    assert as_json.document()["code"] == "UNREACHABLE"


async def test_nats_without_a_node_is_exit_code_3(nats_url: str, root: str):
    where = ("--nats", nats_url, "--root", root)
    put, scan = await asyncio.gather(
        run_module("bus_kv", "put", "a", "b", *where), run_module("bus_kv", "scan", *where)
    )
    assert (put.code, scan.code) == (3, 3)
    assert "no node" in put.err
    assert root in put.err


WRONG = [
    ("fly",),
    ("get",),
    ("get", "a", "--consistency", "some"),
    ("put", "a", "b", "--ttl", "5"),
    ("put", "a", "b", "--ttl", "5s", "--ttl-ms", "5"),
    ("put", "a", "b", "--if-version", "x"),
    ("put", "a", "b", "--if-version", "1,2", "--if-absent"),
    ("get", "a", "--nats", "http://example.org"),
    ("get", "a", "--user", "me"),
    ("serve", "node", "--id"),
    ("up", "--nodes", "0"),
    ("up", "--regions", "eu,us,ap", "--nats", "nats://127.0.0.1:1"),
    ("links", "cut"),
]


@pytest.mark.slow
async def test_wrong_usage_is_exit_code_2():
    rans = await asyncio.gather(*(run_module("bus_kv", *arguments) for arguments in WRONG))
    assert {arguments: ran.code for arguments, ran in zip(WRONG, rans, strict=True)} == (dict.fromkeys(WRONG, 2))
    assert all(ran.err and not ran.out for ran in rans)


async def test_failures_of_the_cluster_have_their_code(bus_kv: Command):
    unknown, missing = await asyncio.gather(bus_kv("get", "a", "--keyspace", "other"), bus_kv("batch", "no-such-file"))
    assert unknown.code == 1
    assert unknown.err.startswith("bus-kv: KEYSPACE_UNKNOWN: ")
    assert missing.code == 1
    assert missing.err.startswith("bus-kv: FILE: ")


@pytest.mark.slow
async def test_help():
    helps = (), ("put",), ("shards", "list"), ("serve", "node"), ("serve", "coordinator")
    rans = await asyncio.gather(*(run_module("bus_kv", *words, "--help") for words in helps))
    assert [ran.code for ran in rans] == [0] * len(helps)
    assert re.search(r"Read and write.*\n\W*get ", rans[0].text)
    assert "Commands" not in rans[0].text, "a command has no heading"
    assert "bus-kv put lock me --if-absent --ttl 60s" in rans[1].text
    assert "--data" in rans[3].text
    assert "--zone" not in rans[4].text


async def test_version():
    assert (await run_module("bus_kv", "version", "--json", fresh=True)).document()["version"]


# ---- up ----


Up = tuple[asyncio.subprocess.Process, dict[str, Any]]


@pytest_asyncio.fixture(loop_scope="session")
async def start_up() -> AsyncIterator[Callable[..., Coroutine[Any, Any, Up]]]:
    """A function that starts `bus-kv up --json` and returns the process and its startup report."""
    started: list[asyncio.subprocess.Process] = []

    async def start(data: Path, *more: str, **place: Any) -> Up:
        process = await start_module("bus_kv", "up", "--data", str(data), "--json", *more, **place)
        started.append(process)
        assert process.stdout is not None
        async with asyncio.timeout(DEADLINE_S):
            line = await process.stdout.readline()
        assert line, "bus-kv up has ended"
        return process, json.loads(line)

    yield start
    for process in started:
        if process.returncode is None:
            process.kill()
            await process.communicate()


async def ended(process: asyncio.subprocess.Process) -> tuple[int, str]:
    async with asyncio.timeout(DEADLINE_S):
        _, err = await process.communicate()
    assert process.returncode is not None
    return process.returncode, err.decode()


@pytest.mark.usefixtures("nats_binary")
@pytest.mark.slow
async def test_up_with_regions_lets_anyone_cut_one_off(start_up, tmp_path: Path):
    port = str(next_free_port(14_222))  # the other tests of `up` compete for the ports from 4222 on
    process, about = await start_up(tmp_path, "--regions", "eu,us,ap", "--no-console", "--port", port)

    async def run_in(region: str, *words: str) -> Any:
        return (await run_module("bus_kv", *words, "--json", "--nats", about["regions"][region])).document()

    settings, nodes = await asyncio.gather(run_in("us", "config", "get"), run_in("ap", "nodes", "list"))
    assert (settings["round_trip_ms"], settings["primary_zones"]) == (80, ["eu", "us", "ap"])
    assert [node["zone"] for node in nodes["nodes"]] == ["eu", "us", "ap"]
    assert [link["is_cut"] for link in (await run_in("us", "links", "cut", "eu"))["links"]] == [True, True, False]
    assert "eu, us, ap" in (await run_in("eu", "links", "cut", "mars"))["message"]
    assert not any(link["is_cut"] for link in (await run_in("eu", "links", "mend"))["links"])
    process.send_signal(signal.SIGINT)
    assert await ended(process) == (0, "")
    for pid in about["processes"].values():
        await until_gone(pid)
    for others, advice in (([], "with the same regions"), (["--regions", "us,eu,ap"], "the regions eu,us,ap")):
        refused = await run_module("bus_kv", "up", "--data", str(tmp_path), *others)
        assert (refused.code, advice in refused.err) == (1, True)


@pytest.mark.usefixtures("nats_binary")
@pytest.mark.slow
async def test_up_with_autoscale_grows_and_shrinks_under_load_and_loses_no_write(start_up, tmp_path: Path):
    """The setting drives it, because a busy machine gives no certain CPU use. The simulator drives it by load."""
    port, metrics_port = next_free_port(15_222), next_free_port(19_464)
    options = ("--no-console", "--port", str(port), "--metrics-port", str(metrics_port))
    process, about = await start_up(tmp_path, "--autoscale", "3:6", *options)
    written: list[str] = []
    is_done = False

    async def write(writer: int) -> None:
        while not is_done:
            await db.put(key := f"{len(written) % 97:02}/{writer}/{len(written)}", key)
            written.append(key)
            await asyncio.sleep(0.02)

    async def has_nodes(count: int) -> bool:
        """Return whether exactly the first nodes are left, and each has a replica."""
        map, ids = await db.map(), {f"n{i + 1}" for i in range(count)}
        members = {node for group in map.groups for node in group.members}
        is_exported = re.search(
            rf"^bus_kv_nodes_wanted.* {count}(\.0)?$", (await probe(metrics_port, "/metrics"))[1], re.M
        )
        return {node.id for node in map.nodes} == members == ids and bool(is_exported)

    async with connect(about["nats"], knobs=PATIENT) as db, asyncio.TaskGroup() as group:
        assert (await db.map()).settings["autoscale"] == "3:6"
        for writer in range(4):
            group.create_task(write(writer))
        for count in (6, 3):
            await db.admin("config", {"autoscale": f"{count}:{count}"})
            before = len(written)
            await until(partial(has_nodes, count))
            assert len(written) > before
        is_done = True
    async with connect(about["nats"], knobs=PATIENT) as db:
        assert {entry.key: entry.value async for entry in db.scan()} == {key.encode(): key.encode() for key in written}
    log = (tmp_path / "c1.log").read_text()
    for id in ("n4", "n5", "n6"):
        assert "stopping" in (tmp_path / f"{id}.log").read_text()
        assert re.findall(rf"node {id} is (\w+)", log)[-2:] == ["drained", "removed"]
    process.send_signal(signal.SIGINT)
    assert await ended(process) == (0, "")


@pytest.mark.usefixtures("nats_binary")
@pytest.mark.slow
async def test_up_keeps_data_and_leaves_no_process(start_up, tmp_path: Path):
    process, about = await start_up(tmp_path, "--nodes", "1")
    assert about["processes"].keys() == {"nats-server", "c1", "n1", "console"}
    url = about["nats"][0]
    assert (await run_module("bus_kv", "put", "apple", "fruit", "--nats", url)).code == 0
    second = await run_module("bus_kv", "up", "--data", str(tmp_path))
    assert second.code == 1
    assert "is in use" in second.err
    process.send_signal(signal.SIGINT)
    assert await ended(process) == (0, "")
    for pid in about["processes"].values():
        await until_gone(pid)

    process, about = await start_up(tmp_path, "--nodes", "1", "--no-console")
    url = about["nats"][0]
    assert (await run_module("bus_kv", "get", "apple", "--nats", url)).out == b"fruit"
    process.kill()
    await ended(process)
    for pid in about["processes"].values():
        await until_gone(pid)


@pytest.mark.slow
async def test_user_modules_do_not_shadow_our_packages(start_up, nats_url: str, root: str, tmp_path: Path):
    """The user's modules have the names of our packages and come first on the search path."""
    for name in ("observability", "nodes", "coordinator"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('a module of the user')")
    search = os.pathsep.join([str(tmp_path), str(REPOSITORY)])
    place: dict[str, Any] = {"env": {"PYTHONPATH": search}, "cwd": tmp_path}
    where = ("--nats", nats_url, "--root", root)
    process, _ = await start_up(tmp_path / "data", "--nodes", "1", *where, **place)
    for command in (("put", "apple", "fruit"), ("sql", "SELECT * FROM kv")):
        ran = await run_module("bus_kv", *command, *where, fresh=True, **place)
        assert ran.code == 0, ran.err
    process.terminate()
    assert await ended(process) == (0, "")


@pytest.mark.slow
async def test_up_reports_a_death_and_continues(start_up, nats_url: str, root: str, tmp_path: Path):
    where = ("--nats", nats_url, "--root", root)
    process, about = await start_up(tmp_path, "--no-console", *where)
    assert about["processes"].keys() == {"c1", "n1", "n2", "n3"}
    assert "console" not in about
    shards = await run_module("bus_kv", "shards", "list", "--json", *where)
    victim = "n3" if shards.document()["shards"][0]["primary"] != "n3" else "n2"
    os.kill(about["processes"][victim], signal.SIGKILL)
    async with asyncio.timeout(DEADLINE_S):
        message = (await process.stderr.readline()).decode()
    assert message.startswith(f"bus-kv: {victim} ended with signal SIGKILL")
    assert (await run_module("bus_kv", "put", "apple", "fruit", *where)).code == 0
    process.terminate()
    assert await ended(process) == (0, "")
    for pid in about["processes"].values():
        await until_gone(pid)


@pytest.mark.slow
async def test_up_without_the_given_nats_is_exit_code_3(tmp_path: Path):
    url = f"nats://127.0.0.1:{unused_port()}"
    ran = await run_module("bus_kv", "up", "--data", str(tmp_path), "--nats", url)
    assert ran.code == 3
    assert ran.err.startswith("bus-kv: UNREACHABLE: ")


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_up_reports_an_unwritable_data_directory(tmp_path: Path):
    (tmp_path / "file").write_text("")
    ran = await run_module("bus_kv", "up", "--data", str(tmp_path / "file"))
    assert ran.code == 1
    assert "cannot be written" in ran.err


@pytest.mark.slow
async def test_a_cluster_reports_why_its_nodes_exited(nats_url: str, root: str, tmp_path: Path):
    options = ConnectOptions(servers=(nats_url,), root=root)
    (tmp_path / "n1").write_text("in the way")
    with pytest.raises(ClusterError, match="n1 ended with exit code 1: data directory"):
        async with LocalCluster(tmp_path, nodes=1, connection=options):
            pass
