"""A NATS server falls silent, alone or with the node and the coordinator of its machine."""

from __future__ import annotations

import asyncio
import json
import re
import signal
import subprocess
import sys
import textwrap
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

import pytest

import bus_kv
from bus_kv.local.nats_program import server_version
from bus_kv.runtime import nats_bus
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.subjects import Subjects
from bus_kv.tools.cli.permissions import ROLES
from tests.bench.machines import PRIMARY, lose_machine
from tests.chaos import machines
from tests.chaos.cluster import ChaosCluster, order, server_processes
from tests.clients import programs
from tests.support.cluster import PATIENT, until
from tests.support.command import DEADLINE_S, REPOSITORY, run_module
from tests.support.nats_cluster import NatsCluster
from tests.support.roles import user
from tests.support.secure_nats import running

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.usefixtures("nats_binary")


async def test_a_connection_leaves_a_frozen_server_for_the_one_that_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(nats_bus, "PING_INTERVAL_S", 10 * DEADLINE_S)  # nats-py would never notice
    async with NatsCluster(tmp_path) as nats:
        restored, heard = asyncio.Event(), asyncio.Event()
        bus = NatsBus(ConnectOptions(nats.urls), restored.set, awaits_requests=True)
        await bus.open()
        bus.subscribe("still.there", lambda _: heard.set())
        await bus.flush()
        healthy = next(server for server in nats.servers if server.name != bus.server_name)
        for server in {*nats.servers} - {healthy}:
            server.signal(signal.SIGSTOP)
        async with asyncio.timeout(DEADLINE_S):
            await restored.wait()
            await bus.publish("still.there", b"")
            await heard.wait()
        assert bus.server_name == healthy.name
        assert "TimeoutError" not in caplog.text, "it has waited for a frozen server"
        await bus.close()
        await asyncio.gather(*(server.kill() for server in nats.servers))


@pytest.mark.slow
async def test_no_client_loses_its_lock_or_session_when_the_machine_of_the_primary_freezes(tmp_path: Path) -> None:
    _, lost = await lose_machine(tmp_path, PRIMARY, "frozen", seconds=0)
    assert lost == 0


@pytest.mark.slow
@pytest.mark.usefixtures("each_nats_release")
async def test_the_leader_of_the_map_and_the_active_coordinator_make_way_for_a_primary(tmp_path: Path) -> None:
    cluster = ChaosCluster(tmp_path, servers=server_processes(tmp_path, 3), knobs={"separate_after_s": 0.5})
    async with cluster, bus_kv.connect(options=cluster.connection, knobs=PATIENT) as db:
        await cluster.wait_whole(db)
        await until(lambda: machines.is_settled(cluster, db))
        for role in ("leader", "coordinator"):
            active = cluster.machine_of(await cluster.active_coordinator())
            machine = await cluster.jetstream_leader() if role == "leader" else active
            await order(db, "transfer", {"shard": "s1", "to": machines.node_on(cluster, machine)})
            await until(lambda: machines.is_settled(cluster, db))
            assert await machines.machine_of_primary(cluster, db) == machine


NO_STEP_DOWN = """
authorization { users: [{ user: a, password: a, permissions: { publish: { deny: "$JS.API.STREAM.LEADER.>" } } }] }
no_auth_user: a
"""


@pytest.mark.slow
async def test_doctor_warns_if_nats_forbids_moving_the_leader_and_the_cluster_serves(tmp_path: Path) -> None:
    servers = NatsCluster(tmp_path, extra=NO_STEP_DOWN).servers
    cluster = ChaosCluster(tmp_path, servers=servers, knobs={"separate_after_s": 0.5})
    async with cluster, bus_kv.connect(options=cluster.connection, knobs=PATIENT) as db:
        await cluster.wait_whole(db)
        await order(db, "transfer", {"shard": "s1", "to": machines.node_on(cluster, await cluster.jetstream_leader())})

        async def warns() -> bool:
            ran = await run_module("bus_kv", "doctor", "--nats", cluster.url, env={"COLUMNS": "500"})
            return ran.code == 0 and bool(re.search(r"WARNING.*its leader stays.*NATS forbids", ran.text))

        await until(warns)
        await db.put("still", "serving")


@pytest.mark.parametrize("is_allowed", [True, False], ids=["these", "release 0.3.0"])
async def test_the_permissions_let_a_coordinator_move_the_leader_or_it_says_what_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_allowed: bool
) -> None:
    for role in ROLES:
        monkeypatch.setenv(f"BUS_KV_{role.upper()}_PASSWORD", f'"secret of {role}"')
    config = (await run_module("bus_kv", "permissions")).out.decode()
    async with running(tmp_path, config if is_allowed else config.replace("LEADER.STEPDOWN", "INFO")) as server:
        bus = NatsBus(ConnectOptions((server.url,), **user("coordinator")))
        await bus.open()

        async def has_reason() -> bool:
            failure = (await bus.map_store(Subjects().bucket, 0.2).step_down(0, "other")).failure or ""
            # A single server has no leader, so JetStream's own refusal shows that the request has arrived.
            return ("clustering" if is_allowed else "apply the output of bus-kv permissions") in failure

        await until(has_reason)
        await bus.close()


# ---- connections that the application owns; each program writes once for each line of its input ----

GO = """package main
import ("bufio"; "context"; "fmt"; "os"; "time"; "buskv"; "github.com/nats-io/nats.go")
func main() {
%s
if err != nil { panic(err) }
kv, err := buskv.Connect(context.Background(), nc, buskv.Config{})
if err != nil { panic(err) }
lock, err := kv.Lock(context.Background(), "go", 10*time.Second)
for lines := bufio.NewScanner(os.Stdin); err == nil && lines.Scan(); {
    if _, err = kv.Put(lock.Context(), "go", nil); err == nil { fmt.Println(nc.ConnectedServerName()) }
}
panic(err)
}
"""
NODE = """%s
import { createInterface } from "node:readline";
const kv = await new Kvm(nc).open("default");
const lock = await kv.lock("node", { ttl: 10_000 });
for await (const _ of createInterface({ input: process.stdin })) {
  await kv.put("node", "");
  lock.check();
  console.log(nc.info.server_name);
}
"""
PYTHON = """import asyncio, contextlib, sys, nats
async def main():
%s
    while await asyncio.to_thread(sys.stdin.readline):
        while True:
            with contextlib.suppress(nats.errors.Error):
                if b"code" not in (await nc.request("bkv.put", b'{"key":"py","value":""}', 1)).data:
                    break
        print(nc._server_info["server_name"], flush=True)
asyncio.run(main())
"""


def connecting(page: str, url: str) -> str:
    """Return the guide's code up to its connection, which then learns the other servers from this one."""
    text = (REPOSITORY / page).read_text()
    found = re.search(r"```(?:go|js|python)\n([^`]*?[cC]onnect\([^`]*?[^ ]\);?\n)(?![ \t}])", text)
    assert found
    return found[1].replace("nats://127.0.0.1:4222", url)


@pytest.mark.slow
async def test_with_the_settings_of_the_guides_an_application_leaves_a_frozen_machine(
    tmp_path: Path, nats_binary: Path
) -> None:
    if server_version(nats_binary) < (2, 10, 10):
        pytest.skip("pings of routes need nats-server 2.10.10")
    for language in ("go", "node"):
        programs.command(language, "worker")  # skips without the language
    servers = NatsCluster(tmp_path, route_ping="1s").servers
    cluster = ChaosCluster(tmp_path, servers=servers, knobs={"separate_after_s": 0.5})
    async with cluster, bus_kv.connect(options=cluster.connection, knobs=PATIENT) as db, AsyncExitStack() as stack:
        await cluster.wait_whole(db)
        await until(lambda: machines.is_settled(cluster, db))
        machine = await machines.machine_of_primary(cluster, db)
        url = next(server.url for server in servers if server.name == machine)
        (tmp_path / "main.go").write_text(GO % connecting("docs/how-to/go.md", url))
        build = ["go", "-C", str(REPOSITORY / "clients/go"), "build", "-o", str(tmp_path), str(tmp_path / "main.go")]
        await asyncio.to_thread(subprocess.run, build, check=True)
        script, folder = NODE % connecting("docs/how-to/nodejs.md", url), json.dumps(str(REPOSITORY / "clients/js"))
        commands = [
            [str(tmp_path / "main")],
            ["sh", "-c", f'cd {folder} && exec node --input-type=module --eval "$0"', script],
            [sys.executable, "-c", PYTHON % textwrap.indent(connecting("docs/how-to/any-nats-client.md", url), "    ")],
        ]
        applications = [await stack.enter_async_context(programs.running(command)) for command in commands]
        assert await asyncio.gather(*map(server_of_a_write, applications)) == [machine] * 3
        async with machines.frozen(cluster, [machine]):
            assert {*await asyncio.gather(*map(server_of_a_write, applications))} <= {*cluster.server_names} - {machine}


async def server_of_a_write(application: programs.Process) -> str:
    assert application.stdin is not None
    assert application.stdout is not None
    application.stdin.write(b"\n")
    return (await asyncio.wait_for(application.stdout.readline(), DEADLINE_S)).decode().strip()
