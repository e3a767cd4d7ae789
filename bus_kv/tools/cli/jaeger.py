"""Runs Jaeger for a development cluster, from PATH or in a Docker container."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from bus_kv.local.cluster import ClusterError
from bus_kv.local.nats_program import docker_answers
from bus_kv.local.processes import Child, Guard
from bus_kv.tools.cli.command import in_thread

HOST, PAGE_PORT, OTLP_PORT = "127.0.0.1", 16686, 4318
ENDPOINT = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", f"http://{HOST}:{OTLP_PORT}/v1/traces")
"""The environment variable that directs a program's spans to Jaeger, and its value."""
IMAGE = "jaegertracing/jaeger:2.13.0"
_INSTALL_HINT = "download it from https://www.jaegertracing.io/download/ and put jaeger on PATH, or start Docker"
_START_S = 60.0
"""Startup timeout, long enough to pull the image."""
_POLL_S = 0.1


@asynccontextmanager
async def running_jaeger(folder: Path) -> AsyncIterator[str]:
    """Run Jaeger unless it is already running, and yield the URL of its UI. Raises ClusterError."""
    page = f"http://{HOST}:{PAGE_PORT}"
    if await _is_listening():
        yield page
        return
    await asyncio.to_thread(folder.mkdir, parents=True, exist_ok=True)
    async with Guard() as guard:
        child = Child("jaeger", await _argv(), {}, folder / "jaeger.log", guard)
        await child.start()
        try:
            await _until_listening(child)
            yield page
        finally:
            await child.stop()


async def _argv() -> list[str]:
    if program := shutil.which("jaeger"):
        return [program]
    if await in_thread(docker_answers):
        ports = [f"--publish={HOST}:{port}:{port}" for port in (PAGE_PORT, OTLP_PORT)]
        return ["docker", "run", "--rm", *ports, IMAGE]
    raise ClusterError(f"Jaeger was not found: {_INSTALL_HINT}")


async def _until_listening(child: Child) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_START_S):
            while child.is_running:
                if await _is_listening():
                    return
                await asyncio.sleep(_POLL_S)
    reason = child.obituary() or f"jaeger is not listening (log: {child.log_path})"
    raise ClusterError(f"{reason}: {_INSTALL_HINT}")


async def _is_listening() -> bool:
    for port in (PAGE_PORT, OTLP_PORT):
        try:
            _, writer = await asyncio.open_connection(HOST, port)
        except OSError:
            return False
        writer.close()
    return True
