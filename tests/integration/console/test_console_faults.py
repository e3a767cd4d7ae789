"""The console and `bus-kv top` say what is wrong, and recover, when the cluster or their rights fail them."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import re
import signal
import sys
import termios
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import cbor2
import pytest

from bus_kv.local.cluster import CONSOLE, ClusterError, LocalCluster
from bus_kv.runtime.connection import ConnectOptions
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.command import DEADLINE_S, environment, start_module
from tests.support.console import console_on
from tests.support.console_http import Http
from tests.support.replicas import NO_DETECTION
from tests.support.roles import ROOT, flags, url  # noqa: F401

if TYPE_CHECKING:
    from pathlib import Path

    from bus_kv.local.nats_server import NatsServer


def is_served(view: Any) -> bool:
    """A cluster of one node is degraded or healthy, depending on its settings."""
    return view["status"] in ("healthy", "degraded") and bool(view["nodes"][0]["memory_bytes"])


@pytest.mark.slow
async def test_the_page_follows_outages_of_the_nodes_and_of_nats(
    nats_server: NatsServer, root: str, tmp_path: Path
) -> None:
    async with (
        cluster_on(nats_server.url, tmp_path, nodes=0, root=root, replication_factor=1, **NO_DETECTION) as cluster,
        console_on(cluster.url, root) as address,
        Http(address).events("keys") as stream,
    ):
        top, view = await asyncio.gather(
            cluster.command("top"), stream.until("cluster", lambda v: "--root" in v["reasons"][0])
        )
        assert (view["status"], view["nodes"]) == ("unknown", [])
        assert (top.code, top.out, "check --root" in top.err) == (3, b"", True)

        cluster.start_coordinator()
        cluster.start_node("n1")
        await stream.until("cluster", is_served)
        cluster.pause("n1")
        view = await stream.until("cluster", lambda view: view["nodes"][0]["state"] == "silent")
        assert view["status"] != "healthy"
        cluster.resume("n1")
        await stream.until("cluster", is_served)

        await nats_server.kill()
        view = await stream.until("cluster", lambda view: "NATS is lost" in str(view["reasons"]))
        assert (view["status"], view["nodes"][0]["state"]) == ("unknown", "unknown")
        await nats_server.start()
        await stream.until("cluster", is_served)
        await cluster.until_ok("put", key="after", value="v")
        await stream.until("keys", lambda page: page["rows"])


@pytest.mark.slow
async def test_unreadable_replies_are_reported_and_do_not_freeze_the_page(nats_url: str, tmp_path: Path) -> None:
    """The test takes the place of the only node, and damages its true replies."""
    async with (
        cluster_on(nats_url, tmp_path, **NO_DETECTION) as cluster,
        console_on(nats_url, cluster.root) as address,
        Http(address).events("load,shards") as stream,
    ):
        verbs = ("samples", "stats", "health", "map")
        true = {verb: await cluster.bus.ok(verb, codec="cbor") for verb in verbs}
        await cluster.lose("n1")
        replies = {**true}

        async def answer(message: Any) -> None:
            verb = message.subject.rpartition(".")[2]
            if verb in replies:
                await cluster.bus.client.publish(message.reply, cbor2.dumps(replies[verb]))

        for subject in ("*", "node.n1.verb.*"):
            await cluster.bus.client.subscribe(f"{cluster.root}.{subject}", cb=answer)

        async def announce() -> None:
            await cluster.bus.client.publish(f"{cluster.root}.event.map", b"{}")

        def is_reported(view: Any) -> bool:
            return "cannot be read" in str([view["reasons"], view["nodes"]])

        sample = {
            "time_s": true["samples"]["next_s"] - 10,
            "latencies": {"put": [1]},
            "failed": {},
            "refused": {},
            "shards": [],
            "keys": [],
            "clients": [],
        }
        for verb, reply in (
            ("samples", {}),
            ("samples", true["samples"] | {"cpu_s": "much", "lag": []}),
            ("samples", true["samples"] | {"samples": [sample]}),
            ("health", {}),
            ("stats", {}),
        ):
            replies[verb] = reply
            await announce()
            await stream.until("cluster", is_reported)
            replies[verb] = true[verb]
            await stream.until("cluster", lambda view: not is_reported(view) and is_served(view))
        assert await Http(address).shown("load")


@pytest.mark.slow
async def test_each_role_gets_what_its_permissions_allow(url: str, tmp_path: Path) -> None:  # noqa: F811
    cluster = Cluster(url, ROOT, tmp_path, {**NO_DETECTION, "replication_factor": 1})
    cluster.start_node("n1", *flags("node"))
    cluster.start_coordinator("c1", *flags("coordinator"))

    async def codes_of(role: str) -> list[str]:
        async with console_on(url, ROOT, *flags(role)) as address:
            web = Http(address)
            if role == "analyst":
                view = await web.shown("cluster", lambda view: "analyst" in view["reasons"][0])
                assert view["status"] == "unknown"
                async with web.events("keys") as stream:
                    assert (await stream.error("keys"))["code"] == "FORBIDDEN"
            else:
                await web.shown("cluster", is_served)
                await web.shown("keys")
            split = {"kind": "split", "shard": "s1", "at": "m"}
            plan = await web.final("plan", **split)
            results = [
                await web.final("write", keyspace="default", key=role, value="v", version=None),
                await web.final("sql", query="SELECT 1"),
                await web.final("run", steps=plan.get("steps", []), **split),
            ]
        return [result.get("error", {}).get("code", "ok") for result in results]

    try:
        assert await codes_of("client") == ["ok", "FORBIDDEN", "FORBIDDEN"]
        assert await codes_of("analyst") == ["FORBIDDEN", "ok", "FORBIDDEN"]
        assert await codes_of("operator") == ["ok", "ok", "ok"]
    finally:
        for name in ("n1", "c1"):
            cluster.kill(name)


@pytest.mark.slow
async def test_top_fits_a_small_terminal_and_restores_it(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, **NO_DETECTION) as cluster:
        ours, theirs = pty.openpty()
        termios.tcsetwinsize(theirs, (24, 80))
        os.set_blocking(ours, False)
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "bus_kv",
            "top",
            "--nats",
            nats_url,
            "--root",
            cluster.root,
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            env=environment({"TERM": "xterm", "COLUMNS": "", "LINES": ""}),
        )
        output = bytearray()

        def screens() -> list[str]:
            with suppress(BlockingIOError):
                while True:
                    output.extend(os.read(ours, 1 << 16))
            drawn = output.decode(errors="replace").split("\x1b[H")[:-1]
            return [re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", screen) for screen in drawn]

        async def shows_the_key() -> bool:
            await cluster.bus.ask("get", key="\x1b]0;owned" + "long" * 30 + "\x07")
            return any(r"\x1b]" in screen for screen in screens())

        async def has_ended() -> bool:
            screens()
            return process.returncode is not None

        try:
            await until(shows_the_key)
            lines = screens()[-1].split("\r\n")
            assert (len(lines), max(map(len, lines))) == (24, 80)
            process.send_signal(signal.SIGINT)
            await until(has_ended)
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
            screens()
            os.close(ours)
            os.close(theirs)
    assert process.returncode == 0
    assert b"\x1b]0;" not in output
    assert output.endswith(b"\x1b[?25h\x1b[?1049l"), "the normal screen and the cursor return"


# ---- bus-kv up ----


@pytest.mark.slow
async def test_up_serves_a_console_beside_another(nats_url: str, root: str, tmp_path: Path) -> None:
    where = ("--nats", nats_url, "--root", root)
    other = await start_module("bus_kv", "console", "--json", *where)
    up = await start_module("bus_kv", "up", "--nodes", "1", "--data", str(tmp_path), *where)
    assert other.stdout and up.stdout and up.stderr  # noqa: PT018
    try:
        async with asyncio.timeout(DEADLINE_S):
            await up.stdout.readuntil(b"\nconsole    ")
            web = Http((await up.stdout.readline()).decode().strip())
            assert json.loads(await other.stdout.readline())["console"] != web.url
            assert b"<title>" in (await web.get("/")).body
            assert (await web.shown("cluster", is_served))["root"] == root
            assert str(tmp_path / "backups") in str(await web.final("plan", kind="backup"))
    finally:
        for process in (other, up):
            process.terminate()
        ended = [await asyncio.wait_for(p.communicate(), DEADLINE_S) for p in (other, up)]
    assert (up.returncode, ended[1][1]) == (0, b"")


@pytest.mark.slow
async def test_up_does_not_wait_for_a_console_that_fails_or_hangs(nats_url: str, root: str, tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, nodes=1, connection=ConnectOptions((nats_url,), root=root))
    await cluster.start()
    try:
        await cluster.start_console("--host=192.0.2.1")
        assert await cluster.console_url(DEADLINE_S) == ""
        assert "cannot listen" in cluster.obituaries()[CONSOLE]
        await cluster.wait_healthy(DEADLINE_S)

        await cluster.start_console()
        cluster.pause(CONSOLE)
        with pytest.raises(ClusterError, match=r"see .*console\.log"):
            await cluster.console_url(0)
        await cluster.kill(CONSOLE)
    finally:
        await cluster.stop()
