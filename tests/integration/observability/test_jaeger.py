"""`bus-kv up --traces` starts Jaeger and sends it the first traces."""

from __future__ import annotations

import asyncio
import json
import shutil
from typing import TYPE_CHECKING, Any
from urllib.request import urlopen

import pytest

from bus_kv.tools.cli.jaeger import HOST, OTLP_PORT, PAGE_PORT
from tests.support.cluster import until
from tests.support.command import run_module, start_module

if TYPE_CHECKING:
    from pathlib import Path


async def listens(port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection(HOST, port)
    except OSError:
        return False
    writer.close()
    return True


@pytest.fixture(autouse=True)
async def _no_jaeger_runs() -> None:
    if await listens(PAGE_PORT) or await listens(OTLP_PORT):
        pytest.skip("another Jaeger is running")


@pytest.mark.parametrize("docker", ["", "[ $1 = info ]"], ids=["nothing", "docker offline"])
async def test_without_jaeger_a_line_says_how_to_get_it(tmp_path: Path, nats_url: str, root: str, docker: str) -> None:
    if docker:
        (tmp_path / "docker").write_text(f"#!/bin/sh\n{docker}")
        (tmp_path / "docker").chmod(0o755)
    # With --nats the command needs no nats-server, which may be on the PATH that this test replaces.
    flags = ("--nats", nats_url, "--root", root, "--data", str(tmp_path / "data"))
    ran = await run_module("bus_kv", "up", "--traces", *flags, env={"PATH": str(tmp_path)})

    assert ran.code == 1
    assert "https://www.jaegertracing.io/download/" in ran.err
    assert len(ran.err.splitlines()) == 1


@pytest.mark.skipif(not shutil.which("jaeger"), reason="needs the program jaeger on PATH")
async def test_the_first_requests_are_in_jaeger(tmp_path: Path, nats_url: str, root: str) -> None:
    flags = ("--nats", nats_url, "--root", root, "--data", str(tmp_path), "--json")
    process = await start_module("bus_kv", "up", "--traces", *flags)
    assert process.stdout is not None
    try:
        async with asyncio.timeout(90):
            page = json.loads(await process.stdout.readline())["traces"]

        def traces() -> list[Any]:
            with urlopen(f"{page}/api/traces?service=bus-kv") as reply:
                found: list[Any] = json.load(reply)["data"]
            return found

        async def has_a_put() -> bool:
            names = [{s["operationName"] for s in t["spans"]} for t in await asyncio.to_thread(traces)]
            return any({"put default", "put s1", "log commit", "replicate"} <= n for n in names)

        await until(has_a_put)
    finally:
        process.terminate()
        await process.communicate()
