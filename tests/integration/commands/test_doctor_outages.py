"""In an outage, `bus-kv doctor` runs every check that it can, and judges what is alive."""

from pathlib import Path

import pytest

from bus_kv.local.regions import RegionalCluster
from tests.support.cluster import cluster_on, until
from tests.support.command import run_module

pytestmark = pytest.mark.slow


async def until_doctor_says(url: str, root: str, code: int, *beginnings: str) -> str:
    """Return the first output that has this exit code, and lines that begin so."""
    text = ""

    async def says() -> bool:
        nonlocal text
        ran = await run_module("bus_kv", "doctor", "--nats", url, "--root", root)
        text = "\n".join([" ".join(line.split()) for line in ran.text.splitlines()])
        print(text, ran.err)
        return ran.code == code and all(f"\n{beginning}" in text for beginning in beginnings)

    await until(says)
    return text


@pytest.mark.usefixtures("nats_binary")
async def test_on_both_sides_of_a_cut(tmp_path: Path) -> None:
    await run_module("bus_kv", "version")  # the first fork blocks this event loop, which also runs the links
    async with RegionalCluster(tmp_path, ["eu", "us", "ap"]) as cluster:
        eu, us = (cluster.regions[name].leaf.url for name in ("eu", "us"))
        await until_doctor_says(us, "bkv", 0, "map ok it survives")
        cluster.cut("eu")
        lines = "map PROBLEM only 2 of its 3 replicas are up to date, without hub-eu", "service ok"
        assert "survives" not in await until_doctor_says(us, "bkv", 1, *lines)
        problems = [f"{check} PROBLEM" for check in ("coordinator", "map", "service", "members", "zones")]
        text = await until_doctor_says(eu, "bkv", 1, "nodes PROBLEM 1 of 3 are up", *problems)
        assert not any(words in text for words in ("Error", "writes continue", "bus-kv recover"))
        for words in ("status", "nodes list", "groups list", "shards list", "keyspaces list", "config get"):
            ran = await run_module("bus_kv", *words.split(), "--nats", eu)
            assert (ran.code, "Error" in ran.text + ran.err) == (0, False)
            assert words == "status" or "may be outdated" in ran.err


async def test_while_one_process_after_another_fails(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3) as cluster:
        where = cluster.url, cluster.root
        cluster.kill("c1")
        cluster.pause("n3")
        lines = "nodes PROBLEM 2 of 3 are up", "coordinator PROBLEM", "map UNKNOWN", "members PROBLEM"
        await until_doctor_says(*where, 1, *lines)

        async def counts_the_silent_node() -> bool:
            """All attempts of a request may go to the frozen node."""
            ran = await cluster.command("status", "--json")
            return ran.code == 0 and ran.document()["stats"]["healthy_nodes"] == 2

        await until(counts_the_silent_node)
        for node in ("n1", "n2", "n3"):
            cluster.kill(node)
        ran = await cluster.command("doctor")
        assert (ran.code, "UNREACHABLE" in ran.err) == (3, True)
        cluster.restart("c1")
        await until_doctor_says(*where, 3, "nodes UNKNOWN", "coordinator ok", "map ok", "service UNKNOWN")
