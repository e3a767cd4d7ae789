"""A NATS server for the tests: $BUS_KV_TEST_NATS_URL, a nats-server program, or a container, in this order.

$NATS_URL is ignored. The `nats` command reads it, so it often names a server that is in real use.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from bus_kv.local.nats_program import NatsServerMissing, docker_answers, find_nats_server
from bus_kv.local.nats_server import NatsServer, next_free_port, read_info

IMAGE = os.environ.get("BUS_KV_TEST_NATS_IMAGE") or "nats:2.12-alpine"
_PORT = 4222
_ROUTE_PORT = 6222
_PORTS_FIRST = 24_222
_CONTAINER_START_TIMEOUT_S = 60.0
_CONTAINER_POLL_INTERVAL_S = 0.1


@asynccontextmanager
async def any_nats(folder: Path) -> AsyncIterator[str]:
    """Yield the URL of a server with JetStream. Start one in `folder` unless $BUS_KV_TEST_NATS_URL is set.

    Raises NatsServerMissing if no server can be started.
    """
    if url := os.environ.get("BUS_KV_TEST_NATS_URL"):
        yield url
    elif binary := find_nats_server():
        async with NatsServer(folder, binary=binary) as server:
            yield server.url
    else:
        async with container_servers(1) as (container,):
            yield container.url


@asynccontextmanager
async def container_servers(count: int) -> AsyncIterator[list["ContainerServer"]]:
    """Run servers in containers, clustered if there are several.

    Raises NatsServerMissing without Docker. Fails the test if Docker answers but cannot run the image.
    """
    # Check first, because testcontainers leaks a socket when Docker is not running.
    if not await asyncio.to_thread(docker_answers):
        raise NatsServerMissing
    # The cleanup container would be another image to fetch, and this function cleans up by itself.
    os.environ.setdefault("TESTCONTAINERS_RYUK_DISABLED", "true")
    # Imported late, because the import reads the environment and is rarely needed.
    from docker.errors import DockerException
    from testcontainers.core.network import Network

    with Network() as network:
        names = [f"nats-{i}" for i in range(1, count + 1)]
        servers = [ContainerServer(name, names, network) for name in names]
        try:
            try:
                for server in servers:
                    await server.start()
            except DockerException as error:
                advice = "pull it, or name another in $BUS_KV_TEST_NATS_IMAGE"
                raise pytest.fail.Exception(f"Docker cannot run {IMAGE}: {advice} ({error})", pytrace=False) from None
            yield servers
        finally:
            await asyncio.gather(*(server.remove() for server in servers))


class ContainerServer:
    """A nats-server in a container; port and data stay the same through a restart (`chaos.cluster.Server`)."""

    pid = None

    def __init__(self, name: str, all_names: list[str], network: Any) -> None:
        from testcontainers.core.container import DockerContainer

        self.name = name
        self._port = next_free_port(_PORTS_FIRST + all_names.index(name))
        command = f"-js -sd /data -n {name}"
        if len(all_names) > 1:
            routes = ",".join(f"nats://{other}:{_ROUTE_PORT}" for other in all_names)
            # Clients are outside the container network and cannot reach advertised addresses.
            command += f" --cluster_name bus_kv --cluster nats://0.0.0.0:{_ROUTE_PORT} --no_advertise --routes {routes}"
        self._container = (
            DockerContainer(IMAGE)
            .with_command(command)
            .with_bind_ports(_PORT, self._port)
            .with_network(network)
            .with_network_aliases(name)
        )
        self._is_made = False

    @property
    def url(self) -> str:
        return f"nats://127.0.0.1:{self._port}"

    async def start(self) -> None:
        """Start the server unless it is running."""
        if self._is_made:
            await asyncio.to_thread(self._container.get_wrapped_container().start)
        else:
            await asyncio.to_thread(self._container.start)
            self._is_made = True
        async with asyncio.timeout(_CONTAINER_START_TIMEOUT_S):
            await _until_it_greets("127.0.0.1", self._port)

    async def stop(self) -> None:
        """Do nothing. The container runs until `remove`."""

    async def kill(self) -> None:
        await asyncio.to_thread(self._container.get_wrapped_container().kill)

    async def remove(self) -> None:
        if self._is_made:
            await asyncio.to_thread(self._container.stop)


async def greeting(url: str) -> dict[str, object]:
    """Return the INFO message of the server at this URL."""
    address = urlsplit(url)
    assert address.hostname is not None
    async with asyncio.timeout(10):
        return await read_info(address.hostname, address.port or _PORT)


async def _until_it_greets(host: str, port: int) -> None:
    """Wait for INFO. Docker accepts and closes connections before the server listens."""
    while True:
        try:
            await read_info(host, port)
        except OSError:
            await asyncio.sleep(_CONTAINER_POLL_INTERVAL_S)
        else:
            return
