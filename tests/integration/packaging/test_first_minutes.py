"""What a new user runs first: `bus-kv up`, the pytest fixture and the demo."""

import asyncio
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from bus_kv.local.nats_server import free_ports
from tests.support.command import DEADLINE_S, REPOSITORY, environment, run_module, start_module


@pytest.mark.usefixtures("nats_binary")
async def test_up_listens_on_the_given_port_and_keeps_what_its_hints_write(tmp_path: Path):
    (port,) = free_ports(1)
    for is_first in (True, False):
        up = await start_module("bus_kv", "up", f"--port={port}", "--nodes=1", "--no-console", f"--data={tmp_path}")
        try:
            assert up.stdout is not None
            printed = (await asyncio.wait_for(up.stdout.readuntil(b"Press Ctrl-C"), DEADLINE_S)).decode()
            put, get, *others = [line.split() for line in re.findall(r"^  (?:bus-kv|nats) (.+)", printed, re.MULTILINE)]
            assert all(f"nats://127.0.0.1:{port}" in hint for hint in (put, get, *others))
            if is_first:
                await run_module("bus_kv", *put)
            assert (await run_module("bus_kv", *get)).text == "fruit"
        finally:
            up.terminate()
            await up.communicate()


async def test_up_refuses_a_port_that_it_cannot_use(tmp_path: Path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        ran = await run_module("bus_kv", "up", f"--port={port}", cwd=tmp_path)
    assert ran.code == 1
    assert f"port {port} is in use or not permitted: choose another --port" in ran.err
    ran = await run_module("bus_kv", "up", f"--port={port}", "--nats=nats://127.0.0.1:9", cwd=tmp_path)
    assert (ran.code, "leave out one" in ran.err) == (2, True)
    assert [*tmp_path.iterdir()] == []


USER_TESTS = """
import sys, pytest, bus_kv

assert not {"nats", "bus_kv.client"} & sys.modules.keys(), "the plugin imports too much"
seen = []

def test_writes(kv):
    seen.append(kv.cluster.pids)
    kv.db.put("apple", "fruit")
    kv.db.create_keyspace("other")

@pytest.mark.anyio
async def test_shares_the_cluster_but_not_the_data(kv):
    assert kv.cluster.pids == seen[0]
    async with bus_kv.connect(kv.url) as db:
        assert [*(await db.map()).keyspaces] == ["default"]
        assert [entry async for entry in db.scan()] == []
        await db.put("pear", "fruit")
    assert kv.db.get("pear").text == "fruit"
"""
ROUGH_TESTS = """
def test_kills(kv):
    kv.db.put("pear", "fruit")
    kv.cluster.kill("n1")

def test_has_all_nodes_again(kv):
    kv.db.put("plum", "fruit", consistency="all")
    assert [entry.key for entry in kv.db.scan()] == [b"plum"]
    assert kv.cluster.obituaries() == {}

def test_pauses(kv):
    kv.cluster.pause("n1")

def test_changes_a_setting(kv):
    kv.db.put("apple", "fruit", consistency="all")
    kv.db.admin("config", {"consistency": "one"})

def test_kills_nats(kv):
    assert kv.db.map().keyspaces["default"].consistency == "quorum"
    kv.cluster.kill("nats-server")

def test_works(kv):
    kv.db.put("apple", "fruit", if_version=None)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
@pytest.mark.parametrize("tests", [USER_TESTS, ROUGH_TESTS], ids=["usual", "rough"])
def test_the_fixture_isolates_the_tests_of_a_user(tests: str, tmp_path: Path):
    (tmp_path / "test_user.py").write_text(tests)
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-Werror", "-pbus_kv", "-panyio", "--disable-plugin-autoload", "--basetemp=t"],
        env=environment(),
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
    )
    assert f" {tests.count('def test_')} passed in " in ran.stdout, ran.stdout + ran.stderr


@pytest.mark.parametrize("subset", ["build.lock", "node.lock"])
def test_the_demo_and_the_image_get_the_tested_versions_and_no_test_tools(subset: str):
    def pins(path: Path) -> set[str]:
        return {*re.findall(r"^\S+==\S+|sha256:\w+", path.read_text(), re.MULTILINE)}

    chosen = pins(REPOSITORY / ".ci" / subset)
    assert chosen < pins(REPOSITORY / "requirements.lock"), "run: make lock"
    assert not [pin for pin in chosen if pin.startswith("pytest")]


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_the_demo_proves_that_nothing_is_lost(tmp_path: Path):
    ran = await run_module("bus_kv", "demo", "--characters", "8000", env={"TMPDIR": str(tmp_path)}, fresh=True)
    assert ran.code == 0, ran.err
    assert "All checks passed" in ran.text
    assert "killed after" in ran.text
    assert "writes were accepted again" in ran.text
    assert "😀" in ran.text
    assert "largest categories" in ran.text
    assert "put at version" in ran.text
    assert "g2 has s" in ran.text
    assert "n4 holds its share" in ran.text
    assert [*tmp_path.iterdir()] == []
