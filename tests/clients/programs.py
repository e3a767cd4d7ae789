"""Builds and starts the runners and workers of the three languages."""

import asyncio
import fcntl
import functools
import json
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

from tests.support.cluster import Cluster
from tests.support.command import DEADLINE_S, REPOSITORY, environment

LANGUAGES = ("python", "node", "go")
Process = asyncio.subprocess.Process
_CLIENTS = REPOSITORY / "clients"


@functools.cache
def _build() -> str:
    """Run `make clients`, one process at a time. Return its messages."""
    with (REPOSITORY / "Makefile").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        made = subprocess.run(["make", "clients"], cwd=REPOSITORY, capture_output=True, text=True)
    assert made.returncode == 0, made.stdout + made.stderr
    return made.stderr


def command(language: str, program: str) -> list[str]:
    """Return the command of "runner" or "worker". Skip the test if the language's tools are missing."""
    is_runner = program == "runner"
    if language == "python":
        folder = REPOSITORY / "tests" / "clients" if is_runner else _CLIENTS
        return [sys.executable, str(folder / f"{program}.py")]
    for line in _build().splitlines():
        if f"skipping the {language}" in line.lower():
            pytest.skip(line)
    if language == "go":
        return [str(REPOSITORY / ".tools" / "go" / program)]
    folder = REPOSITORY / "tests" / "clients" if is_runner else _CLIENTS / "js" / "examples"
    return ["node", str(folder / f"{program}.mjs")]


@asynccontextmanager
async def running(command: list[str], **env: str) -> AsyncIterator[Process]:
    """Run a program with pipes for stdin and stdout. Kill it at the end."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *command, env=environment(env), stdin=pipe, stdout=pipe, limit=64 << 20
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def ask(runner: Process, call: dict[str, Any]) -> dict[str, Any]:
    """Send a call to a runner, and return its result."""
    assert runner.stdin is not None
    assert runner.stdout is not None
    runner.stdin.write(json.dumps(call).encode() + b"\n")
    line = await asyncio.wait_for(runner.stdout.readline(), DEADLINE_S)
    assert line, "the runner has exited"
    return json.loads(line)


async def call(runner: Process, name: str, key: str = "", value: str = "", **fields: object) -> dict[str, Any]:
    texts = {field: text.encode().hex() for field, text in (("key", key), ("value", value)) if text}
    return await ask(runner, {"call": name, **texts, **fields})


@asynccontextmanager
async def connected(
    cluster: Cluster, language: str, root: str = "", keyspace: str = "default", timeout_ms: int = 60_000
) -> AsyncIterator[Process]:
    async with running(command(language, "runner")) as runner:
        root = root or cluster.root
        await call(runner, "connect", url=cluster.url, root=root, keyspace=keyspace, timeout_ms=timeout_ms)
        yield runner
