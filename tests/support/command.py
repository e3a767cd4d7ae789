"""Runs the command line as a process and captures its output and exit code."""

import asyncio
import json
import os
import signal
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

from tests.support.fork import fork_with_pipes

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


class Fork:
    """A program in a fork (see fork.py), with the methods of an asyncio subprocess."""

    def __init__(
        self,
        process: BaseProcess,
        stdin: asyncio.WriteTransport,
        stdout: asyncio.StreamReader,
        stderr: asyncio.StreamReader,
    ) -> None:
        self._process, self._stdin, self.stdout, self.stderr = process, stdin, stdout, stderr

    @property
    def returncode(self) -> int | None:
        return self._process.exitcode

    def send_signal(self, number: signal.Signals) -> None:
        if self._process.pid and self.returncode is None:
            with suppress(ProcessLookupError):
                os.kill(self._process.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    async def wait(self) -> int:
        while True:
            if (code := self.returncode) is not None:
                return code
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def communicate(self, stdin: bytes = b"") -> tuple[bytes, bytes]:
        """Send the input, and return the rest of the output once the program has exited. This closes the pipes."""
        if stdin:
            self._stdin.write(stdin)
        self._stdin.close()
        out, err = await asyncio.gather(self.stdout.read(), self.stderr.read())
        await self.wait()
        return out, err


async def start_fork(
    module: str, *arguments: str, env: Mapping[str, str] | None = None, cwd: Path | None = None
) -> Fork:
    """Start a program in a fork. The caller must call `communicate` in the end."""
    loop = asyncio.get_running_loop()
    process, (stdin, stdout, stderr) = fork_with_pipes([module, *arguments], environment(env), cwd or REPOSITORY)

    async def reader_of(descriptor: int) -> asyncio.StreamReader:
        reader = asyncio.StreamReader()
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(descriptor, "rb", 0))
        return reader

    writer, _ = await loop.connect_write_pipe(asyncio.Protocol, os.fdopen(stdin, "wb", 0))
    return Fork(process, writer, await reader_of(stdout), await reader_of(stderr))


async def start_module(
    module: str, *arguments: str, env: Mapping[str, str] | None = None, cwd: Path | None = None
) -> asyncio.subprocess.Process:
    """Start a program in a new interpreter, which costs several times as much as `start_fork`."""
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

    It runs in a fork (see fork.py) unless `fresh` is set.
    """
    start = start_module if fresh else start_fork
    process = await start(module, *arguments, env=env, cwd=cwd)
    try:
        async with asyncio.timeout(deadline_s):
            out, err = await process.communicate(stdin)
    finally:
        if process.returncode is None:
            process.kill()
    ran = Ran(await process.wait(), out, err.decode())
    assert "Traceback" not in ran.err, ran.err
    return ran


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
