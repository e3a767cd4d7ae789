"""What an operator sees of a replica that differs, from the scrub to the end of the repair."""

import asyncio
import json
import re
import signal
import urllib.request
from pathlib import Path

import pytest

from bus_kv.local.nats_server import free_ports
from nodes.storage.state.file import STATE_NAME
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.command import DEADLINE_S, Fork, start_fork
from tests.support.damage import edit_state, until_reason
from tests.support.replicas import NODES, until_flushed


async def reading(port: int, name: str, label: str) -> float:
    def read() -> str:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=DEADLINE_S) as reply:
            return str(reply.read().decode())

    (value,) = re.findall(rf'^{name}{{.*"{label}".*}} (\S+)$', await asyncio.to_thread(read), re.MULTILINE)
    return float(value)


@pytest.mark.slow
async def test_a_changed_and_a_deleted_row_are_named_and_repaired(nats_url: str, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    async with cluster_on(nats_url, tmp_path, nodes=0, layout_wait_s=10, groups=1, flush_interval_ms=100) as cluster:
        cluster.start_coordinator("c1", f"--metrics-port={port}")
        for node in NODES:
            cluster.start_node(node)
        await cluster.wait_formed()
        assert (await cluster.command("config", "set", "auto_repair", "off")).code == 0
        for key in ("apple", "banana", "cherry"):
            await cluster.until_ok("put", key=key, value="fruit", consistency="all")
        await until_flushed(cluster, *NODES)
        await cluster.stop("n2")
        edit_state(
            cluster.data("n2") / STATE_NAME,
            "UPDATE kv_1 SET value = 'x' WHERE key[5:] = 'apple'::BLOB",
            "DELETE FROM kv_1 WHERE key[5:] = 'cherry'::BLOB",
        )
        cluster.start_node("n2")
        await cluster.until_members(*NODES)

        ran = await cluster.command("scrub")
        assert ran.code == 1
        assert {*re.findall(r"^(\w+) +default +s1 +n2 ", ran.text, re.MULTILINE)} == {"apple", "cherry"}
        assert re.search(r"^g1 .* damage on n2; wrong keys in s1", ran.text, re.MULTILINE)
        assert re.search(r"^s1 +default ", ran.text, re.MULTILINE)
        await until_reason(cluster, "auto_repair is off")
        last = await cluster.command("scrub", "--last", "--json")
        assert (last.code, {finding["key"] for finding in last.document()["findings"]}) == (1, {"apple", "cherry"})
        assert "damage on n2" in (await cluster.command("status")).text
        assert "the last scrub of g1 found damage on n2" in (await cluster.command("top")).text
        (damage,) = [
            c for c in (await cluster.command("doctor", "--json")).document()["checks"] if c["check"] == "damage"
        ]
        assert (damage["ok"], "bus-kv config set auto_repair on" in damage["advice"]) == (False, True)
        assert [await reading(port, "bus_kv_node_damaged", node) for node in NODES] == [0, 1, 0]
        checked_ms = (await cluster.bus.ok("health"))["scrubs"]["g1"]["checked_ms"]
        assert await reading(port, "bus_kv_scrub_time_seconds", "g1") == checked_ms / 1000

        events = await cluster.bus.client.subscribe(f"{cluster.root}.event.node.n2")
        assert (await cluster.command("config", "set", "auto_repair", "on")).code == 0

        async def is_repaired() -> bool:
            return bool(json.loads((await events.next_msg()).data).get("repair", {}).get("step") == "repaired")

        await until(is_repaired)
        doctor = await cluster.until_doctor_passes()
        story = await cluster.command("explain", "repair", "n2")
        (folder,) = cluster.data("n2").glob("damaged-*")
        assert f"old files in {folder.name}," in doctor.text
        assert re.search(r"n2 reported damage.*leaves.*aside.*copies.*compared.*is repaired", story.text, re.DOTALL)
        assert await reading(port, "bus_kv_node_damaged", "n2") == 0
        assert (await cluster.command("scrub")).code == 0


async def until_said(command: Fork, text: str) -> None:
    async with asyncio.timeout(DEADLINE_S):
        await command.stderr.readuntil(text.encode())


@pytest.mark.slow
async def test_a_scrub_outlasts_an_outage_an_interrupt_and_its_coordinator(cluster: Cluster) -> None:
    env = {"BUS_KV_NATS": cluster.url, "BUS_KV_ROOT": cluster.root}
    for node in NODES:
        cluster.kill(node)
    cluster.start_node("n4")
    await until_reason(cluster, "n1")
    first = await start_fork("bus_kv", "scrub", env=env)
    await until_said(first, "waiting for g1")
    first.send_signal(signal.SIGINT)
    assert b"the scrub goes on" in (await first.communicate())[1]

    second = await start_fork("bus_kv", "scrub", "--follow", env=env)
    await until_said(second, "checking")
    cluster.kill("c1")
    await until_said(second, "waiting for the cluster")
    cluster.start_coordinator("c2")
    for node in NODES:
        cluster.start_node(node)
    async with asyncio.timeout(DEADLINE_S):
        out, _ = await second.communicate()
    assert (second.returncode, out.splitlines()[-1]) == (0, b"no damage was found")
