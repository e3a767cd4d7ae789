"""Runs the command line as a process and captures its output and exit code."""

import asyncio
import json
import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.support.fork import fork_module

REPOSITORY = Path(__file__).resolve().parents[2]
DEADLINE_S = 180.0
"""The time after which a wait counts as a hang. It is generous because the machine may be busy."""
_POLL_INTERVAL_S = 0.02


@dataclass(frozen=True, slots=True)
class Ran:
    code: int
    out: bytes
    err: str

    @property
    def text(self) -> str:
        return self.out.decode()

    def document(self) -> Any:
        """Parse stdout as one JSON document."""
        return json.loads(self.out)


def environment(changes: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return this process's environment without the variables that could select another cluster."""
    clean = {name: text for name, text in os.environ.items() if not name.startswith("BUS_KV_")}
    return {**clean, "PYTHONPATH": str(REPOSITORY), **(changes or {})}


async def start_module(
    module: str, *arguments: str, env: Mapping[str, str] | None = None, cwd: Path | None = None
) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", module, *arguments),
        env=environment(env),
        cwd=cwd,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )


async def run_module(
    module: str,
    *arguments: str,
    env: Mapping[str, str] | None = None,
    stdin: bytes = b"",
    cwd: Path | None = None,
    deadline_s: float = DEADLINE_S,
    fresh: bool = False,
) -> Ran:
    """Run a program to its end, and assert that it prints no traceback.

    It runs in a fork (see fork.py) unless `fresh` is set or it needs a pipe for `stdin`.
    """
    async with asyncio.timeout(deadline_s):
        if fresh or stdin:
            process = await start_module(module, *arguments, env=env, cwd=cwd)
            out, err = await process.communicate(stdin)
            ran = Ran(await process.wait(), out, err.decode())
        else:
            ran = await _run_forked([module, *arguments], environment(env), cwd or REPOSITORY)
    assert "Traceback" not in ran.err, ran.err
    return ran


async def _run_forked(argv: list[str], env: Mapping[str, str], cwd: Path) -> Ran:
    with TemporaryDirectory() as folder:
        out, err = Path(folder) / "out", Path(folder) / "err"
        process = fork_module(argv, env, cwd, out, err, fresh=False)
        try:
            while True:
                if (code := process.exitcode) is not None:
                    return Ran(code, out.read_bytes(), err.read_text())
                await asyncio.sleep(_POLL_INTERVAL_S)
        finally:
            process.kill()


async def until_gone(pid: int) -> None:
    """Wait until the process has exited. A zombie counts as exited."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            if not _is_running(pid):
                return
            await asyncio.sleep(_POLL_INTERVAL_S)


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
        status = Path(f"/proc/{pid}/stat").read_text()
    except ProcessLookupError:
        return False
    except FileNotFoundError:
        # Either the system has no /proc, or the process has just exited.
        return not Path("/proc/self").exists()
    return status.rpartition(")")[2].split()[0] != "Z"
