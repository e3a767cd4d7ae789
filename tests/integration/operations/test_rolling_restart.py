"""The probes and `bus-kv nodes wait` make a rolling restart safe, and a restart copies no data."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from bus_kv.local.nats_server import NatsServer, free_ports
from tests.support.cluster import Cluster, cluster_on
from tests.support.probes import probe, until_probe
from tests.support.recorded import Recorder
from tests.support.replicas import NODES


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [["n1"], NODES], ids=["the primary", "all"])
async def test_a_spare_node_replaces_a_dead_member_but_none_that_restarts(
    nats_url: str, tmp_path: Path, nodes: Sequence[str]
) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, auto_balance=0) as cluster:
        cluster.start_node("n4")
        await cluster.wait_healthy()
        recorder = Recorder(cluster, tasks=2)
        for node in nodes:
            await recorder.until_more(10)
            assert (await cluster.stop(node))[0] == 0
            await cluster.until_members(*{*NODES} - {node})
            if node == "n1":
                early = await cluster.command("nodes", "wait", "--timeout", "1")
                assert early.code == 1
                assert "NOT_READY" in early.err
            cluster.restart(node)
            assert (await cluster.command("nodes", "wait")).text == "all nodes are ready\n"
            assert sorted((await cluster.shard())["members"]) == [*NODES]
        assert "follows" not in cluster.log("n4")
        cluster.kill("n3")
        await cluster.until_members("n1", "n2", "n4")
        await recorder.stop()
        await recorder.until_all_expired()
        await recorder.assert_values()


@pytest.mark.slow
async def test_nodes_wait_names_what_a_restart_will_interrupt(cluster: Cluster) -> None:
    assert "bus-kv:" not in (await cluster.command("nodes", "wait")).err
    await cluster.admin("create_keyspace", keyspace="strict", consistency="all")
    await cluster.admin("create_keyspace", keyspace="single", replication_factor=1)
    ready = await cluster.command("nodes", "wait", "--json")
    assert ready.document() == {"ready": True}
    (lone,) = [g for g in (await cluster.bus.ok("map"))["groups"] if len(g["members"]) == 1]
    assert f"{lone['id']} on {lone['primary']}" in ready.err
    assert "CONSISTENCY_NOT_MET: strict" in ready.err


@pytest.mark.slow
async def test_a_node_is_ready_once_it_is_a_member_again(cluster: Cluster) -> None:
    (port,) = free_ports(1)
    await cluster.stop("n3")
    await cluster.until_members("n1", "n2")
    await cluster.stop("c1")
    cluster.start_node("n3", f"--metrics-port={port}")
    await until_probe(port, "/readyz", 503, "no coordinator has registered it")
    assert await probe(port, "/livez") == (200, "ok\n")
    assert (await probe(port, "/ready"))[0] == 404
    cluster.restart("c1")
    await until_probe(port, "/readyz")
    assert "n3" in (await cluster.shard())["members"]


@pytest.mark.slow
async def test_a_node_is_ready_while_its_group_waits_for_lost_members(cluster: Cluster) -> None:
    """Otherwise a rolling update would never reach the nodes that it is meant to repair."""
    (port,) = free_ports(1)
    await cluster.stop("c1")
    for node in NODES:
        cluster.kill(node)
    cluster.restart("c1")
    cluster.start_node("n3", f"--metrics-port={port}")
    await until_probe(port, "/readyz")
    assert not (await cluster.bus.ok("health"))["serving"]
    assert (await cluster.command("nodes", "wait", "n3")).code == 0
    assert (await cluster.command("nodes", "wait", "--timeout", "2")).code == 1


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_without_nats_processes_are_alive_but_not_ready(tmp_path: Path) -> None:
    ports = free_ports(2)
    async with NatsServer(tmp_path / "nats") as server, cluster_on(server.url, tmp_path, nodes=0) as cluster:
        cluster.spawn("c1", "bus_kv serve coordinator", "--id=c1", f"--metrics-port={ports[0]}")
        cluster.spawn("n1", "bus_kv serve node", "--id=n1", f"--data={tmp_path}/n1", f"--metrics-port={ports[1]}")
        for port in ports:
            await until_probe(port, "/readyz")
        await server.stop()
        for port in ports:
            await until_probe(port, "/readyz", 503, "the store of the shard map does not answer")
            await until_probe(port, "/livez")
        checks = [await cluster.command("healthcheck", f"http://127.0.0.1:{ports[1]}/{p}") for p in ("livez", "readyz")]
        assert [ran.code for ran in checks] == [0, 1]
        await server.start()
        for port in ports:
            await until_probe(port, "/readyz")
