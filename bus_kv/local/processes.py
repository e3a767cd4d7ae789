"""Child processes that log to a file, stop gracefully, and never outlive their parent."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import site
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Self

import bus_kv
from bus_kv.local import guard
from bus_kv.runtime.forks import after_fork, disown

_STOP_DEADLINE_S = 15.0
"""Shutdown timeout, longer than a node needs to finish its requests."""
_LOG_TAIL_BYTES = 4096


def module_argv(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module. -P keeps modules in the working directory from shadowing ours."""
    return [sys.executable, "-P", "-m", module, *arguments]


def module_env() -> dict[str, str]:
    """Return the environment in which a child imports our `nodes`, `coordinator` and `observability`, not the user's.

    A wheel has them in bus_kv/_servers, and a checkout beside bus_kv. A node's SQL workers inherit the environment.
    """
    package = Path(bus_kv.__file__).resolve().parent
    # Python finds site-packages by itself. On PYTHONPATH, its modules would hide those of the standard library.
    sites = [Path(folder).resolve() for folder in (*site.getsitepackages(), site.getusersitepackages())]
    ours = [str(folder) for folder in (package / "_servers", package.parent) if folder.is_dir() and folder not in sites]
    others = os.environ.get("PYTHONPATH")
    return {"PYTHONPATH": os.pathsep.join([*ours, others] if others else ours)}


class Guard:
    """Controls the watchdog (guard.py), which kills leftover children and removes `folder` when this process exits."""

    def __init__(self, folder: Path | None = None) -> None:
        self._folders = [] if folder is None else [str(folder)]
        self._process: asyncio.subprocess.Process | None = None
        self._pipe = -1
        after_fork(self, lambda guard: disown(guard._pipe))  # the guard waits until all copies are closed

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self) -> None:
        read_end, self._pipe = os.pipe()
        try:
            self._process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-I",
                "-S",
                guard.__file__,
                *self._folders,
                stdin=read_end,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        finally:
            os.close(read_end)

    def watch(self, pid: int) -> None:
        self._send(f"+{pid}\n")

    def forget(self, pid: int) -> None:
        """Stop watching a child. Call this as soon as the child exits, because its pid may be reused."""
        self._send(f"-{pid}\n")

    def _send(self, line: str) -> None:
        if self._pipe < 0:
            return  # after `stop`, the descriptor may belong to another file
        # Short writes to a pipe are atomic. The pipe is broken when the guard has exited.
        with contextlib.suppress(BrokenPipeError):
            os.write(self._pipe, line.encode())

    async def stop(self) -> None:
        """Stop the guard, which kills the processes that it still watches."""
        if self._process is None:
            return
        os.close(self._pipe)
        self._pipe = -1
        async with asyncio.timeout(_STOP_DEADLINE_S):
            await self._process.wait()
        self._process = None


class Child:
    """A restartable child process. Without a guard it may outlive this process."""

    def __init__(self, name: str, argv: list[str], env: Mapping[str, str], log_path: Path, guard: Guard | None) -> None:
        self.name = name
        self.log_path = log_path
        self._argv, self._env, self._guard = argv, {**os.environ, **env}, guard
        self._cwd: Path | None = None
        self._process: asyncio.subprocess.Process | None = None
        self._log_start_bytes = 0

    @property
    def pid(self) -> int:
        assert self._process is not None, f"{self.name} was never started"
        return self._process.pid

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    async def start(self) -> None:
        assert not self.is_running
        log = os.open(self.log_path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        try:
            self._log_start_bytes = os.fstat(log).st_size
            self._process = await asyncio.create_subprocess_exec(
                *self._argv,
                env=self._env,
                cwd=self._cwd,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Only the parent receives Ctrl-C. It stops its children in order.
                start_new_session=True,
            )
        finally:
            os.close(log)
        if self._guard is not None:
            self._guard.watch(self.pid)

    async def stop(self) -> None:
        """Stop the process with SIGTERM, or with SIGKILL if it does not exit in time."""
        if not self.is_running:
            return
        self.signal(signal.SIGTERM)
        self.signal(signal.SIGCONT)  # it may have been paused
        try:
            await self._wait()
        except TimeoutError:
            await self.kill()

    async def kill(self) -> None:
        """Kill the process with SIGKILL."""
        if self.is_running:
            self.signal(signal.SIGKILL)
            await self._wait()

    def signal(self, number: signal.Signals) -> None:
        assert self._process is not None
        with contextlib.suppress(ProcessLookupError):
            self._process.send_signal(number)

    async def _wait(self) -> None:
        assert self._process is not None
        async with asyncio.timeout(_STOP_DEADLINE_S):
            await self._process.wait()
        self._forget()

    def _forget(self) -> None:
        if self._guard is not None:
            self._guard.forget(self.pid)

    def obituary(self) -> str | None:
        """Return the exit reason and the log's last error or last line. Return None if the process is running."""
        if self._process is None or self._process.returncode is None:
            return None
        self._forget()
        code = self._process.returncode
        how = f"exit code {code}" if code >= 0 else f"signal {signal.Signals(-code).name}"
        lines = self._log_tail()
        errors = [line for line in lines if line.startswith("bus-kv: ")]
        last = (errors or lines or [""])[-1].removeprefix("bus-kv: ")
        return f"{self.name} ended with {how}{f': {last}' if last else ''} (log: {self.log_path})"

    def _log_tail(self) -> list[str]:
        """Return the last lines that the newest process has logged."""
        with self.log_path.open("rb") as log:
            size_bytes = log.seek(0, os.SEEK_END)
            log.seek(max(self._log_start_bytes, size_bytes - _LOG_TAIL_BYTES))
            return log.read().decode(errors="replace").splitlines()
