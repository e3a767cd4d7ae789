"""The files in deploy/ start real processes. Linters run where they are installed."""

import asyncio
import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
from asyncio.subprocess import Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trustme

from bus_kv.knobs import Knobs
from bus_kv.local.nats_program import server_version
from bus_kv.local.nats_server import free_ports
from bus_kv.protocol.autoscaling import NODES_MAX
from bus_kv.runtime.connection import OPTIONS, SERVER_OPTIONS
from observability.catalogue import NODES_WANTED
from tests.support.cluster import cluster_on, until
from tests.support.command import REPOSITORY, environment, run_module
from tests.support.probes import probe, until_probe

DEPLOY = REPOSITORY / "deploy"
CHART = DEPLOY / "helm/bus-kv"
DOCKERFILE = (DEPLOY / "Dockerfile").read_text()
COMPOSE = (DEPLOY / "compose/compose.yaml").read_text()
TEMPLATES = "".join(path.read_text() for path in sorted((CHART / "templates").iterdir()))


@asynccontextmanager
async def running(folder: Path, *commands: tuple[list[str], dict[str, str]]) -> AsyncIterator[list[Process]]:
    """Run (arguments, variables). Fail as soon as a process exits."""
    with (folder / "output").open("a") as output:
        processes = [
            await asyncio.create_subprocess_exec(*argv, env=environment(env), stdout=output, stderr=output)
            for argv, env in commands
        ]

    async def watch(process: Process) -> None:
        await process.wait()
        raise AssertionError((folder / "output").read_text()[-3000:])

    try:
        async with asyncio.TaskGroup() as group:
            watchers = [group.create_task(watch(process)) for process in processes]
            yield processes
            for watcher in watchers:
                watcher.cancel()
    finally:
        for process in processes:
            if process.returncode is None:
                process.kill()
            await process.wait()


def bus_kv(arguments: list[str]) -> list[str]:
    return [sys.executable, "-m", "bus_kv", *arguments]


@pytest.mark.slow
async def test_the_systemd_files_start_a_cluster_with_tls_and_passwords(tmp_path: Path, nats_binary: Path) -> None:
    ports = free_ports(11)
    clients, routes, monitors, probes = ports[:3], ports[3:6], ports[6:9], ports[9:]

    def local(name: str, host: int = 0) -> str:
        """Return a file with the paths and ports of this test."""
        text = (DEPLOY / "systemd" / name).read_text()
        changes = {
            **{f"host{i + 1}:4222": f"127.0.0.1:{clients[i]}" for i in range(3)},
            **{f"host{i + 1}:6222": f"127.0.0.1:{routes[i]}" for i in range(3)},
            "0.0.0.0:4222": f"127.0.0.1:{clients[host]}",
            "0.0.0.0:6222": f"127.0.0.1:{routes[host]}",
            ":8222": f":{monitors[host]}",
            "= 9464": f"= {probes[0]}",
            "= 9465": f"= {probes[1]}",
            "/var/lib/": f"{tmp_path}/{host}-",
            "/etc/nats": str(tmp_path),
            "/etc/bus-kv": str(tmp_path),
            "nats-server.conf": f"{host}.conf",
            "%l": f"host{host}",
            "$OPTIONS": "--knob layout_wait_s=0.1",
            "# zone": "zone",
        }
        return re.sub("|".join(map(re.escape, changes)), lambda found: changes[found[0]], text)

    def arguments(unit: str, host: int = 0) -> list[str]:
        (line,) = re.findall(r"^ExecStart=(.+)", local(unit, host), re.MULTILINE)
        return shlex.split(line)[1:]

    def variables(unit: str, host: int) -> dict[str, str]:
        words = shlex.split(" ".join(re.findall(r"^Environment=(.+)", local(unit, host), re.MULTILINE)))
        return dict(word.split("=", 1) for word in words)

    async def have_routes(compression: str) -> bool:
        replies = [json.loads((await probe(port, "/routez"))[1]) for port in monitors]
        found = [{(route["remote_name"], route["compression"]) for route in reply["routes"]} for reply in replies]
        return found == [{(f"host{j}", compression) for j in range(3) if j != i} for i in range(3)]

    authority = trustme.CA()
    certificate = authority.issue_cert("127.0.0.1")
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    certificate.cert_chain_pems[0].write_to_path(tmp_path / "server.pem")
    certificate.private_key_pem.write_to_path(tmp_path / "server.key")
    rights = (await run_module("bus_kv", "permissions", "--account", "BUS_KV")).text
    (tmp_path / "bus_kv.conf").write_text(rights)
    passwords = dict.fromkeys(re.findall(r"\$(BUS_KV_\w+)", rights), '"CHANGE_ME"')
    for host, role in enumerate(("node", "coordinator", "operator")):
        (tmp_path / f"{host}.conf").write_text(local("nats-server.conf", host))
        (tmp_path / f"{role}.toml").write_text(local(f"{role}.toml"))
    if server_version(nats_binary) < (2, 10):
        pytest.skip("sync_interval needs nats-server 2.10")
    unit = "nats-server.service"
    servers = [([str(nats_binary), *arguments(unit, i)], passwords | variables(unit, i)) for i in range(3)]
    units = [bus_kv(arguments(f"bus-kv-{role}.service")) for role in ("node", "coordinator")]
    units[1].append("--knob=replication_factor=1")  # the three hosts share this one node
    operator = {"BUS_KV_CONFIG": str(tmp_path / "operator.toml")}
    async with running(tmp_path, *servers) as processes:
        for port in monitors:
            await until_probe(port, "/healthz")
        async with running(tmp_path, *[(argv, {}) for argv in units]):
            for port in probes:
                await until_probe(port, "/readyz")
            for command in (["nodes", "wait"], ["put", "apple", "fruit"], ["nodes", "list"]):
                ran = await run_module("bus_kv", *command, env=operator)
                assert (ran.code, "eof_received" in ran.err) == (0, False), ran.err
            assert "rack-1" in ran.text
        await until(partial(have_routes, "s2_fast"))
        for host, process in enumerate(processes):  # systemctl reload
            (tmp_path / f"{host}.conf").write_text(local("nats-server.conf", host).replace("s2_fast", "s2_better"))
            process.send_signal(signal.SIGHUP)
        await until(partial(have_routes, "s2_better"))


@pytest.mark.slow
async def test_the_commands_of_compose_and_of_the_chart_form_a_cluster(nats_url: str, tmp_path: Path) -> None:
    lines = [line.replace(", ", " ") for line in re.findall(r"command: \[(serve.*1\b.*)\]", COMPOSE)]
    lines += re.findall(r"\$args := list (.*) }}", TEMPLATES)
    assert len(lines) == 4
    ports = free_ports(4)
    async with cluster_on(nats_url, tmp_path, nodes=0) as cluster:
        commands = []
        for line, port in zip(lines, ports, strict=True):
            line = line.replace("/var/lib/bus-kv", f"{tmp_path}/{port}").replace("$(POD)", f"p-{port}")
            env = {"NATS": nats_url, "ROOT": cluster.root, "METRICS_PORT": str(port), "ZONE": ""}
            argv = bus_kv([*shlex.split(line), "--knob=layout_wait_s=0.1"])
            commands.append((argv, {f"BUS_KV_{name}": text for name, text in env.items()}))
        (check,) = re.findall(r'CMD \["bus-kv", "(.+)"\]', DOCKERFILE)
        assert (await run_module("bus_kv", check, env=commands[0][1])).code == 1

        async def are_healthy() -> bool:
            return all([(await run_module("bus_kv", check, env=env)).code == 0 for _, env in commands])

        async with running(tmp_path, *commands):
            await until_probe(ports[1], "/readyz")
            await until(are_healthy)
            paths = {*re.findall(r"path: (/\w+)[,}]", TEMPLATES)}
            assert len(paths) == 3
            for port in ports:
                for path in paths:
                    await until_probe(port, path)
            assert "bus_kv_shards_unserved" in (await probe(ports[1], "/metrics"))[1]


@pytest.mark.slow
async def test_the_hooks_of_the_chart_drain_and_remove_a_node(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=2, replication_factor=1) as cluster:

        async def hook(step: str, *pods: str) -> int:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-c",
                (CHART / "scale_down.py").read_text(),
                step,
                *pods,
                env=environment({"BUS_KV_NATS": nats_url, "BUS_KV_ROOT": cluster.root}),
            )
            return await process.wait()

        await cluster.bus.ok("put", key="apple", value="fruit")
        leaving = await cluster.primary()
        (staying,) = {"n1", "n2"} - {leaving}
        assert await hook("drain", leaving, "never-joined") == 0
        assert await hook("drain", staying) == 1
        await cluster.stop(leaving)
        assert await hook("remove", leaving, "never-joined") == 0
        assert [node["id"] for node in (await cluster.bus.ok("map"))["nodes"]] == [staying]
        assert (await cluster.bus.ok("get", key="apple"))["value"] == "fruit"


def test_variables_ports_and_files_agree() -> None:
    known = {f"BUS_KV_{name.upper()}" for name in (*OPTIONS, *SERVER_OPTIONS)}
    assert {*re.findall(r"BUS_KV_\w+", DOCKERFILE + COMPOSE + TEMPLATES)} <= known
    (port,) = re.findall(r"BUS_KV_METRICS_PORT=(\d+)", DOCKERFILE)
    assert {*re.findall(r'(?:PORT, value: "|[pP]ort: )(\d+)', TEMPLATES)} == {port}
    servers = re.findall(r"^  (\w+):\n    <<: \*server", COMPOSE, re.MULTILINE)
    targets = re.findall(r'"(\w+:\d+)"', (DEPLOY / "compose/prometheus.yml").read_text())
    assert targets == [f"{name}:{port}" for name in servers]
    files = re.findall(r"{file: (.+)}", COMPOSE)
    assert files
    assert [name for name in files if not (DEPLOY / "compose" / name).is_file()] == []


HELM_VALUES = "image.repository=x,podMonitor.enabled=true,nats.auth.secret=a,nats.tls.secret=b"
AUTOSCALED = "image.repository=x,autoscale.enabled=true,autoscale.prometheus=http://p:9090"


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        f"helm lint --strict helm/bus-kv --set {HELM_VALUES}",
        f"helm template helm/bus-kv --kube-version 1.27.0 --set {HELM_VALUES},nats.auth.kind=creds",
        "docker-compose --file compose/compose.yaml config --quiet",
        "hadolint Dockerfile",
        "promtool check rules ../observability/alerts.yml",
    ],
    ids=["helm lint", "helm template", "docker-compose", "hadolint", "promtool"],
)
def test_linter(command: str) -> None:
    argv = command.split()
    if not shutil.which(argv[0]):
        pytest.skip(f"{argv[0]} is not installed")
    ran = subprocess.run(argv, cwd=DEPLOY, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("helm"), reason="helm is not installed")
def test_the_chart_leaves_the_number_of_nodes_to_the_gauge() -> None:
    def rendered(template: str) -> str:
        argv = ["helm", "template", "db", str(CHART), "--set", AUTOSCALED, "--show-only", f"templates/{template}"]
        return subprocess.run(argv, capture_output=True, text=True, check=True).stdout

    assert "  replicas:" not in rendered("nodes.yaml")
    scaled = rendered("autoscale.yaml")
    assert f"max({NODES_WANTED.prometheus_name}{{" in scaled
    assert f"maxReplicaCount: {NODES_MAX}\n" in scaled
    assert 'ignoreNullValues: "false"' in scaled
    longest_s = max(map(int, re.findall(r"Seconds: (\d+)", scaled)))
    assert longest_s < Knobs().scale_stop_wait_s, "a drained node would return before Kubernetes stops it"


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed")
@pytest.mark.parametrize("unit", sorted((DEPLOY / "systemd").glob("*.service")), ids=lambda p: p.stem)
def test_systemd_accepts_the_unit(unit: Path, tmp_path: Path) -> None:
    copy = tmp_path / unit.name
    copy.write_text(re.sub(r"^(Exec\w+)=\S+", r"\1=/bin/true", unit.read_text(), flags=re.MULTILINE))
    ran = subprocess.run(["systemd-analyze", "verify", copy], capture_output=True, text=True)
    assert unit.name not in ran.stderr
    assert ran.returncode == 0, ran.stderr
