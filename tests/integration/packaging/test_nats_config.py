"""Real servers with our configurations: nats.conf, and the development one for each version."""

import contextlib
import json
import re
import shutil
import socket
from pathlib import Path

import pytest
from nats.js.errors import APIError

from bus_kv.local.nats_program import NatsServerError, find_nats_server, server_version
from bus_kv.local.nats_server import NatsServer, free_ports, next_free_port
from bus_kv.subjects import Subjects
from tests.support.cluster import Cluster, cluster_on, decode, until
from tests.support.nats import greeting
from tests.support.nats_cluster import NatsCluster
from tests.support.probes import probe

NATS_CONF = Path(__file__).parents[3] / "nats.conf"


def binaries() -> list[Path]:
    """Return the nats-server in use and, if installed, the system's older one."""
    candidates = (find_nats_server(), shutil.which("nats-server", path="/usr/sbin"))
    return [Path(path) for path in dict.fromkeys(candidates) if path is not None]


@pytest.mark.parametrize("binary", binaries(), ids=str)
async def test_every_version_takes_the_development_configuration(binary: Path, tmp_path: Path) -> None:
    async with NatsServer(tmp_path, binary=binary) as server:
        info = await greeting(server.url)
    assert info["max_payload"] == 1 << 20
    assert info["jetstream"] is True


@pytest.fixture
def current_binary(nats_binary: Path) -> Path:
    if server_version(nats_binary) < (2, 10, 0):
        pytest.skip("nats.conf is for nats-server 2.10 or later")
    return nats_binary


async def test_nats_conf_sets_the_expected_limits(current_binary: Path, tmp_path: Path) -> None:
    async with NatsServer(tmp_path, binary=current_binary, config=NATS_CONF.read_text()) as server:
        info = await greeting(server.url)
    assert info["max_payload"] == 1 << 20
    assert info["jetstream"] is True


async def test_the_cluster_of_nats_conf_works_as_its_comment_says(current_binary: Path, tmp_path: Path) -> None:
    text, count = re.subn(r"^# (server_name: .*|cluster \{|  .*|\})$", r"\1", NATS_CONF.read_text(), flags=re.M)
    assert count == 8
    *ports, monitor = free_ports(4)
    for host, port in enumerate(ports, 1):
        text = text.replace(f"host{host}:6222", f"127.0.0.1:{port}")

    async def compresses_to_both() -> bool:
        routes = json.loads((await probe(monitor, "/routez"))[1])["routes"]
        return {(r["remote_name"], r["compression"]) for r in routes} == {("n2", "s2_fast"), ("n3", "s2_fast")}

    async with contextlib.AsyncExitStack() as stack:
        for host, port in enumerate(ports, 1):
            own = text.replace("0.0.0.0:6222", f"127.0.0.1:{port}").replace("server_name: n1", f"server_name: n{host}")
            config = tmp_path / f"{host}.conf"
            config.write_text(own + (f'http: "127.0.0.1:{monitor}"' if host == 1 else ""))
            server = NatsServer(tmp_path / f"n{host}", binary=current_binary, config=config.read_text())
            await stack.enter_async_context(server)
            assert (await greeting(server.url))["cluster"] == "bus_kv"
        await until(compresses_to_both)


async def test_a_restart_keeps_port_and_data(nats_server: NatsServer) -> None:
    url, first = nats_server.url, nats_server.pid
    marker = nats_server.folder / "jetstream"
    assert marker.is_dir()
    await nats_server.stop()
    await nats_server.start()
    assert nats_server.url == url
    assert nats_server.pid != first
    await nats_server.kill()
    with pytest.raises(OSError, match="Connect call failed"):
        await greeting(url)
    await nats_server.start()
    await greeting(url)


async def test_a_port_in_use_is_reported_with_the_servers_message(
    nats_server: NatsServer, nats_binary: Path, tmp_path: Path
) -> None:
    taken = int(nats_server.url.rpartition(":")[2])
    second = NatsServer(tmp_path / "second", binary=nats_binary, port=taken)
    with pytest.raises(NatsServerError, match="address already in use") as caught:
        await second.start()
    assert "\n" not in str(caught.value)
    assert str(second.log_path) in str(caught.value)
    await second.stop()


async def test_a_store_that_cannot_be_written_is_reported(nats_binary: Path, tmp_path: Path) -> None:
    (tmp_path / "jetstream").write_text("not a folder")
    with pytest.raises(NatsServerError, match="JetStream"):
        await NatsServer(tmp_path, binary=nats_binary).start()


async def test_a_folder_that_cannot_be_written_is_reported(nats_binary: Path, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(NatsServerError, match=r"cannot write to .*file"):
        await NatsServer(tmp_path / "file", binary=nats_binary).start()


async def test_a_mistake_in_the_configuration_is_reported(nats_binary: Path, tmp_path: Path) -> None:
    with pytest.raises(NatsServerError, match="no_such_option"):
        await NatsServer(tmp_path, binary=nats_binary, extra="no_such_option: 1").start()


def test_the_next_free_port_is_past_a_taken_one() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert next_free_port(port) > port


@pytest.mark.slow
async def test_a_coordinator_waits_for_the_other_servers_of_its_nats(nats_binary: Path, tmp_path: Path) -> None:
    """The map's bucket gets three replicas although only one server ran when the coordinator started."""
    servers = NatsCluster(tmp_path)
    first, *others = servers.servers
    await first.start()
    try:
        cluster = Cluster(first.url, "late", tmp_path, {})
        await cluster.open()
        try:
            cluster.start_coordinator()

            async def has_begun() -> bool:
                return cluster.has_handlers("c1")

            await until(has_begun)
            for server in others:
                await server.start()
            assert await _replicas_of_map(cluster) == 3
        finally:
            await cluster.close()
    finally:
        await servers.stop()


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
async def test_a_bucket_with_one_replica_is_reported_and_can_be_replaced(tmp_path: Path) -> None:
    """The remedy is that of docs/how-to/troubleshoot.md."""
    async with (
        NatsCluster(tmp_path) as servers,
        cluster_on(servers.urls[0], tmp_path, nodes=0, replication_factor=1) as cluster,
    ):
        jetstream, bucket = cluster.bus.client.jetstream(timeout=1), Subjects(cluster.root).bucket

        async def is_created() -> bool:
            with contextlib.suppress(APIError):
                return bool(await jetstream.create_key_value(bucket=bucket, replicas=1))
            return False

        async def is_deleted() -> bool:
            with contextlib.suppress(APIError):
                await jetstream.delete_key_value(bucket)
            return f"KV_{bucket}" not in [s.config.name for s in await jetstream.streams_info()]

        async def is_stored() -> bool:
            return (await cluster.command("doctor")).code == 0

        await until(is_created)
        cluster.start_coordinator()
        cluster.start_node("n1")
        await cluster.until_ok("put", key="a", value="kept")
        await cluster.until_logged("c1", "the store of the shard map has one replica")
        await cluster.stop("c1")
        await until(is_deleted)
        cluster.restart("c1")
        assert await _replicas_of_map(cluster) == 3
        await until(is_stored)
        assert (await cluster.until_ok("get", key="a"))["value"] == "kept"


async def _replicas_of_map(cluster: Cluster) -> int:
    replicas: list[int] = []

    async def is_there() -> bool:
        asked = f"$JS.API.STREAM.INFO.KV_{Subjects(cluster.root).bucket}"
        info = decode((await cluster.bus.client.request(asked, b"", timeout=2)).data)
        replicas[:] = [info["config"]["num_replicas"]] if "config" in info else []
        return bool(replicas)

    await until(is_there)
    return replicas[0]
