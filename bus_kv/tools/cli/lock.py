"""`bus-kv lock`: runs a command while it holds a lock. bus_kv/coordination/DESIGN.md, "The command", has the design."""

from __future__ import annotations

import asyncio
import ctypes
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from functools import partial
from typing import Annotated

import typer

from bus_kv.client.client import Client
from bus_kv.client.locks import Lock
from bus_kv.errors import LockLost, LockTimeout
from bus_kv.runtime.clock import UPTIME_CLOCK
from bus_kv.tools.cli import lock_guard
from bus_kv.tools.cli.command import Call, CommandFailed, UsageError, in_thread, stop_on_sigterm
from bus_kv.tools.cli.data import Keyspace, duration_ms

BUSY, LOST, NOT_EXECUTABLE, NOT_FOUND = 75, 76, 126, 127
"""Exit statuses. The first is EX_TEMPFAIL, and the last two are those of a shell."""
TTL_MS_MIN, TTL_MS_DEFAULT = 1000, 30_000
GRACE_SHARE = 0.05
"""The share of the TTL between SIGTERM and SIGKILL: half of what is left when the lock counts as lost."""
FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
_PR_SET_CHILD_SUBREAPER = 36
_now_s = partial(time.clock_gettime, UPTIME_CLOCK)


async def lock(
    call: Call,
    name: Annotated[str, typer.Argument(help="the name of the lock", show_default=False)],
    command: Annotated[list[str], typer.Argument(help="a program and its arguments, after --", show_default=False)],
    ttl: Annotated[
        int | None,
        typer.Option(
            parser=duration_ms, metavar="DURATION", help="a dead holder keeps the lock this long", show_default="30s"
        ),
    ] = None,
    timeout: Annotated[  # noqa: ASYNC109  # the name of the option
        int | None,
        typer.Option(parser=duration_ms, metavar="DURATION", help="wait at most this long", show_default="no limit"),
    ] = None,
    no_wait: Annotated[bool, typer.Option("--no-wait", help="give up at once if the lock is busy")] = False,
    busy_status: Annotated[
        int, typer.Option(min=0, max=255, help="the exit status for a busy lock; 0 is silent")
    ] = BUSY,
    keyspace: Keyspace = "default",
) -> int:
    """Run a command while holding a lock, so that it runs on one machine at a time.

    The command gets the lock's token in BUS_KV_LOCK_TOKEN, and the signals that this process gets. The lock is
    released when the command's process group has ended. If the lock may be lost, or this process is killed or
    stopped, the group gets SIGTERM, and SIGKILL a twentieth of the TTL later. Both come before the lock can expire.

    The exit status is the command's, or 128 + N if signal N ended it. It is 75 if the lock stayed busy, 76 if it was
    lost, and 126 or 127 if the command cannot be started.

    - `bus-kv lock report -- ./report.sh daily`
    - `bus-kv lock report --no-wait --busy-status 0 -- ./report.sh`
    - `bus-kv lock report --timeout 10m --ttl 2m -- sh -c 'upload report.pdf $BUS_KV_LOCK_TOKEN'`
    """
    ttl_ms = TTL_MS_DEFAULT if ttl is None else ttl
    if ttl_ms < TTL_MS_MIN:
        raise UsageError("--ttl must be 1s or more")
    if no_wait and timeout is not None:
        raise UsageError("--no-wait and --timeout cannot be combined")
    timeout_s = 0 if no_wait else None if timeout is None else timeout / 1000

    async def hold(db: Client) -> int:
        held = db.lock(name, ttl_ms=ttl_ms, timeout_s=timeout_s, keyspace=keyspace)
        await held.acquire()
        try:
            return await _supervise(command, held, GRACE_SHARE * ttl_ms / 1000)
        finally:
            await held.release()

    stop_on_sigterm()  # a waiter leaves the queue
    try:
        return await call.with_client(hold)
    except LockTimeout as error:
        if not busy_status:
            return 0
        raise CommandFailed(error.code, error.message, busy_status) from None
    except LockLost as error:
        raise CommandFailed(error.code, error.message, LOST) from None


async def _supervise(command: list[str], held: Lock, grace_s: float) -> int:
    """Run the command until its process group is gone, and return its status. Raises LockLost or CommandFailed."""
    with ExitStack() as at_end:
        guard = subprocess.Popen(  # noqa: ASYNC220  # it takes a millisecond
            [sys.executable, "-I", "-S", lock_guard.__file__, str(UPTIME_CLOCK), str(grace_s)],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            start_new_session=True,  # a signal for this process's group must not reach it
        )
        at_end.enter_context(guard)
        at_end.callback(guard.kill)
        assert guard.stdin is not None
        to_guard = guard.stdin.fileno()
        os.set_blocking(to_guard, False)

        def tell_guard() -> float:
            until_s = _now_s() + held.remaining_s
            with suppress(OSError):  # without a guard, this process still ends the command
                os.write(to_guard, b"until %f\n" % until_s)
            return until_s

        def send(number: int) -> None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, number)

        for number in FORWARDED:
            if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
                asyncio.get_running_loop().add_signal_handler(number, send, number)
        held.check()
        until_s = tell_guard()
        process = _start(command, held.token, to_guard)
        at_end.callback(send, signal.SIGKILL)
        ending = asyncio.ensure_future(in_thread(lambda: _wait_for_group(process)))
        while not ending.done() and held.is_held and _now_s() < until_s:
            until_s = tell_guard()
            await asyncio.wait([ending], timeout=min(grace_s / 3, 0.5))
        if not ending.done():
            guard.stdin.close()  # now the guard ends the group
            await asyncio.wait([ending], timeout=grace_s)
            send(signal.SIGKILL)
        status = await ending
        held.check()
        if _now_s() >= until_s:
            raise LockLost("the command was stopped, because a refresh of the lock came late; run it again")
        return status if status >= 0 else 128 - status


def _start(command: list[str], token: int, to_guard: int) -> subprocess.Popen[bytes]:
    """Start the command as the leader of a new process group. Raises CommandFailed."""

    def register() -> None:
        os.write(to_guard, b"group %d\n" % os.getpid())  # in the child, so that it never runs unknown to the guard

    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # orphans become children of this process
    env = {**os.environ, "BUS_KV_LOCK_TOKEN": str(token)}
    try:
        # In a session of its own it can read a terminal. A mere background group would be stopped for that.
        return subprocess.Popen(command, env=env, start_new_session=True, preexec_fn=register)
    except OSError as error:
        status = NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
        raise CommandFailed("COMMAND", f"{command[0]} cannot be started: {error.strerror}", status) from None


def _wait_for_group(process: subprocess.Popen[bytes]) -> int:
    """Wait for the command and for the processes that it leaves in its group. Return its return code."""
    code = process.wait()
    with suppress(ChildProcessError):
        while True:
            os.waitpid(-process.pid, 0)
    return code
