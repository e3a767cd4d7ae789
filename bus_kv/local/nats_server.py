"""Configures, starts and stops nats-server for development clusters, benchmarks and tests."""

import asyncio
import contextlib
import json
import random
import re
import socket
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Self

from bus_kv.local.nats_program import NatsServerError, NatsServerMissing, Version, find_nats_server, server_version
from bus_kv.local.processes import Child, Guard

SYNC_ALWAYS_VERSION_MIN = (2, 10, 0)
"""Older servers refuse the option and write to disk once a minute."""

DEFAULT_PORT = 4222
_HOST = "127.0.0.1"
_PORTS_TRIED_MAX = 100
_PORT_END = 65_536
_QUIET_PORTS = range(15_000, 32_768)
"""The kernel gives none of these to a socket that asks for any port, so they stay free until their process starts."""
_LOG_LINES_MAX = 5
_INFO_BYTES_MAX = 1 << 20

_START_TIMEOUT_S = 10.0
_POLL_INTERVAL_S = 0.02


def write_config(version: Version, *, port: int, store_dir: Path, extra: str = "", sync_always: bool = True) -> str:
    """Return the configuration of a development server. nats.conf explains the values.

    With `port` -1 the server chooses one. `extra` is appended verbatim. Without `sync_always`, and on older servers,
    JetStream acknowledges writes before they are on disk.
    """
    always = sync_always and version >= SYNC_ALWAYS_VERSION_MIN
    sync = "sync_interval: always" if always else ""
    return f"""\
host: {_HOST}
port: {port}
max_payload: 1MB
max_pending: 64MB
max_control_line: 4KB
write_deadline: "10s"
ping_interval: "5s"
ping_max: 2
jetstream {{
  store_dir: {json.dumps(str(store_dir), ensure_ascii=False)}
  {sync}
}}
{extra}
"""


def next_free_port(first: int = DEFAULT_PORT) -> int:
    """Return the first free port at or above `first`. Raises NatsServerError."""
    end = min(first + _PORTS_TRIED_MAX, _PORT_END)
    for port in range(first, end):
        if is_free_port(port):
            return port
    raise NatsServerError(f"no free port on {_HOST} from {first} on: name another")


def free_ports(count: int) -> list[int]:
    """Pick any free ports, for processes that must know each other's before they start."""
    candidates = random.SystemRandom().sample(_QUIET_PORTS, count + _PORTS_TRIED_MAX)
    return [*islice(filter(is_free_port, candidates), count)]


def is_free_port(port: int) -> bool:
    with socket.socket() as probe:
        # The server sets this option too, so a port that it has just released counts as free.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((_HOST, port))
        except OSError:
            return False
    return True


async def read_info(host: str, port: int) -> dict[str, Any]:
    """Return a NATS server's INFO greeting. Raises OSError. The caller must set a timeout."""
    reader, writer = await asyncio.open_connection(host, port, limit=_INFO_BYTES_MAX)
    try:
        line = await reader.readline()
    finally:
        writer.close()
    if not line.startswith(b"INFO "):
        raise ConnectionError(f"{host}:{port} is not a NATS server")
    info: dict[str, Any] = json.loads(line[len(b"INFO ") :])
    return info


class NatsServer(Child):
    """A nats-server process with JetStream. It keeps its port and data across restarts.

    `folder` holds the configuration, log and data. `port` defaults to a free one. `extra` and `sync_always` go to
    `write_config`. The text `config` replaces the generated one; its paths are relative to `folder`.
    """

    def __init__(
        self,
        folder: Path,
        *,
        binary: Path | None = None,
        port: int | None = None,
        extra: str = "",
        sync_always: bool = True,
        config: str = "",
        guard: Guard | None = None,
    ) -> None:
        self.folder = folder.absolute()
        super().__init__(self.folder.name, [], {}, self.folder / "nats-server.log", guard)
        self._cwd = self.folder
        self._binary, self._port, self.config = binary, port, config
        store_dir = self.folder / "jetstream"
        self._default_config = partial(write_config, store_dir=store_dir, extra=extra, sync_always=sync_always)
        self.version: Version = (0, 0, 0)
        """The server's version, set by `start`."""

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.stop()

    @property
    def url(self) -> str:
        """`nats://host:port`, known once started."""
        assert self._port is not None
        return f"nats://{_HOST}:{self._port}"

    async def start(self) -> None:
        """Start the server and wait up to 10 s until it accepts clients. Raises NatsServerError, quoting its log."""
        assert not self.is_running
        binary = self._binary or find_nats_server()
        if binary is None:
            raise NatsServerMissing
        self.version = await asyncio.to_thread(server_version, binary)
        config, port = self.folder / "nats.conf", self._port or -1
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            for stale in self.folder.glob("*.ports"):
                stale.unlink()
            config.write_text(self.config or self._default_config(self.version, port=port))
            self.log_path.touch()
        except OSError as error:
            raise NatsServerError(f"cannot write to {self.folder}: {error.strerror}") from error
        self._argv = [str(binary.absolute()), "--config", str(config), "--addr", _HOST, "--port", str(port)]
        self._argv += ["--ports_file_dir", str(self.folder)]
        await super().start()
        try:
            async with asyncio.timeout(_START_TIMEOUT_S):
                self._port = await self._ready()
        except (NatsServerError, TimeoutError, OSError):
            await self.kill()
            raise NatsServerError(self._failure()) from None
        except BaseException:
            await self.kill()
            raise

    async def _ready(self) -> int:
        """Wait until this process accepts clients, and return its port."""
        while self.is_running:
            for path in self.folder.glob(f"*_{self.pid}.ports"):
                with contextlib.suppress(json.JSONDecodeError):  # the file may be half written
                    port = int(json.loads(path.read_text())["nats"][0].rpartition(":")[2])
                    await read_info(_HOST, port)
                    return port
            await asyncio.sleep(_POLL_INTERVAL_S)
        raise NatsServerError

    def _failure(self) -> str:
        lines = self._log_tail()
        complaints = [line for line in lines if "[INF]" not in line] or lines
        reason = "; ".join(
            re.sub(r"^\[\d+\] \S+ \S+ (\[\w+\] )?", "", line).strip(" ;") for line in complaints[-_LOG_LINES_MAX:]
        )
        return f"nats-server did not start: {reason or 'it wrote no log'} (log: {self.log_path})"
