"""Several local NATS servers, for tests and benchmarks."""

import asyncio
import json
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Self

import bus_kv
from bus_kv.local.nats_program import Version
from bus_kv.local.nats_server import NatsServer, free_ports
from bus_kv.runtime.connection import ConnectOptions

_HOST = "127.0.0.1"


class NatsCluster:
    """Local NATS servers that form a JetStream cluster. `compression` of the routes needs nats-server 2.10.

    `route_ping` is their `ping_interval`, and needs 2.10.10. `extra` is appended to each configuration.
    """

    def __init__(
        self,
        folder: Path,
        *,
        size: int = 3,
        sync_always: bool = True,
        compression: str = "",
        names: Sequence[str] = (),
        route_ping: str = "",
        extra: str = "",
    ) -> None:
        names = names or [f"nats-{i + 1}" for i in range(size)]
        self.route_ports = free_ports(len(names))
        routes = [f"nats://{_HOST}:{port}" for port in self.route_ports]
        configs = {
            name: _route_config(name, port, routes, compression, route_ping) + extra
            for name, port in zip(names, self.route_ports, strict=True)
        }
        self.servers = [
            NatsServer(folder / name, extra=config, sync_always=sync_always) for name, config in configs.items()
        ]

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.stop()

    @property
    def urls(self) -> tuple[str, ...]:
        return tuple(server.url for server in self.servers)

    @property
    def version(self) -> Version:
        return self.servers[0].version

    @property
    def pids(self) -> dict[str, int]:
        """Process ids by server name."""
        return {server.name: server.pid for server in self.servers}

    async def start(self) -> None:
        """Start all servers. JetStream elects its leader after this returns. Raises NatsServerError."""
        try:
            for server in self.servers:
                await server.start()
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        await asyncio.gather(*(server.stop() for server in self.servers))


async def client_on(server: str, options: ConnectOptions, stack: AsyncExitStack) -> bus_kv.Client:
    """Return a client that knows all servers, and has picked this one. `stack` closes it."""
    while (db := await bus_kv.connect(options=options))._bus.server_name != server:
        await db.close()
    return await stack.enter_async_context(db)


def _route_config(name: str, port: int, routes: list[str], compression: str, ping: str) -> str:
    return f"""\
server_name: {name}
cluster {{
  name: bus_kv
  listen: "{_HOST}:{port}"
  routes: {json.dumps(routes)}
  {compression and f"compression: {json.dumps(compression)}"}
  {ping and f"ping_interval: {json.dumps(ping)}"}
}}
"""
