"""`bus-kv lock`: runs a command while it holds a lock. bus_kv/coordination/DESIGN.md, "The command", has the design."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any

import typer

from bus_kv.client.client import Client
from bus_kv.client.locks import Lock
from bus_kv.errors import LockLost, LockTimeout
from bus_kv.runtime.clock import UPTIME_CLOCK
from bus_kv.tools.cli import lock_guard
from bus_kv.tools.cli.command import Call, CommandFailed, UsageError, in_thread
from bus_kv.tools.cli.data import Keyspace, duration
from bus_kv.tools.cli.lock_guard import FORWARDED, GuardOptions, Inheritance, ProcessTree, restore_locale

BUSY, LOST, NOT_EXECUTABLE, NOT_FOUND = 75, 76, 126, 127
"""Exit statuses. The first is EX_TEMPFAIL, and the last two are those of a shell."""
TTL_MS_MIN, TTL_MS_DEFAULT = 1000, 30_000
GRACE_SHARE = 0.05
"""The share of the TTL between SIGTERM and SIGKILL: half of what is left when the lock counts as lost."""
_now_s = partial(time.clock_gettime, UPTIME_CLOCK)


@dataclass(frozen=True, slots=True)
class Launcher:
    """The process that the caller has started, as the holder sees it."""

    signals: int
    """A pipe from it, with a byte for each signal that it gets."""
    status: int
    """A pipe to it. A byte makes it exit with that status; otherwise it waits for the holder's."""
    inheritance: Inheritance


def lock(
    call: Call,
    name: Annotated[str, typer.Argument(help="the name of the lock", show_default=False)],
    command: Annotated[list[str], typer.Argument(help="a program and its arguments, after --", show_default=False)],
    ttl: Annotated[int | None, duration("a dead holder keeps the lock this long", show_default="30s")] = None,
    timeout: Annotated[int | None, duration("wait at most this long", show_default="no limit")] = None,
    no_wait: Annotated[bool, typer.Option("--no-wait", help="give up at once if the lock is busy")] = False,
    busy_status: Annotated[
        int, typer.Option(min=0, max=255, help="the exit status for a busy lock; 0 is silent")
    ] = BUSY,
    keyspace: Keyspace = "default",
) -> Coroutine[Any, Any, int]:
    """Run a command while holding a lock, so that it runs on one machine at a time.

    The command runs as under flock. It gets the lock's token in BUS_KV_LOCK_TOKEN, and the signals that this process
    gets. The lock is released when the command and its background processes have ended; daemons do not count. If the
    lock may be lost, or this process is killed, they get SIGTERM, and SIGKILL a twentieth of the TTL later. Both come
    before the lock can expire.

    The exit status is the command's, or 128 + N if signal N ended it. It is 75 if the lock stayed busy, 76 if it was
    lost, and 126 or 127 if the command cannot be started.

    - `bus-kv lock report -- ./report.sh daily`
    - `bus-kv lock report --no-wait --busy-status 0 -- ./report.sh`
    - `bus-kv lock report --timeout 10m --ttl 2m -- sh -c 'upload report.pdf $BUS_KV_LOCK_TOKEN'`
    """
    ttl_ms = TTL_MS_DEFAULT if ttl is None else ttl
    timeout_s = 0 if no_wait else None if timeout is None else timeout / 1000
    launcher = _fork_holder(call)  # before the event loop exists, which would not survive a fork

    async def hold(db: Client) -> int:
        held = db.lock(name, ttl_ms=ttl_ms, timeout_s=timeout_s, keyspace=keyspace)
        await held.acquire()
        try:
            asyncio.get_running_loop().remove_reader(launcher.signals)
            return await _supervise(command, held, launcher, GRACE_SHARE * ttl_ms / 1000)
        finally:
            await held.release()

    async def run_holder() -> int:
        if ttl_ms < TTL_MS_MIN:
            raise UsageError("--ttl must be 1s or more")
        if no_wait and timeout is not None:
            raise UsageError("--no-wait and --timeout cannot be combined")
        loop, holding = asyncio.get_running_loop(), asyncio.create_task(call.with_client(hold))

        def leave_queue() -> None:
            loop.remove_reader(launcher.signals)
            holding.cancel()

        loop.add_reader(launcher.signals, leave_queue)
        try:
            return await holding
        except asyncio.CancelledError:
            number = int.from_bytes(os.read(launcher.signals, 1))
            raise CommandFailed("INTERRUPTED", "the command did not finish", 128 + number) from None
        except LockTimeout as error:
            if not busy_status:
                return 0
            raise CommandFailed(error.code, error.message, busy_status) from None
        except LockLost as error:
            raise CommandFailed(error.code, error.message, LOST) from None

    return run_holder()


def _fork_holder(call: Call) -> Launcher:
    """Return in a new process, the holder. This one becomes the launcher: it reports signals, and raises typer.Exit."""
    restore_locale()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, exit statuses are lost
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED)  # the holder never unblocks them
    inheritance = Inheritance(_inherited_descriptors(), [*blocked])
    while os.open(os.devnull, os.O_RDWR) < 2:  # nothing of ours may take the place of a closed standard stream
        pass
    (signals, to_holder), (from_holder, status) = os.pipe(), os.pipe()
    if not (holder := os.fork()):
        os.close(to_holder)
        os.close(from_holder)
        return Launcher(signals, status, inheritance)

    os.close(status)
    os.set_blocking(to_holder, False)
    signal.set_wakeup_fd(to_holder, warn_on_full_buffer=False)
    received = set[int]()
    for number in FORWARDED:
        if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            signal.signal(number, lambda got, _: received.add(got))
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
    early = os.read(from_holder, 1)
    code = early[0] if early else os.waitstatus_to_exitcode(os.waitpid(holder, 0)[1])
    if code < 0:
        call.out.failure(LockLost(f"signal {-code} has killed the lock's holder; run the command again").to_body())
        code = LOST
    if code == 128 + signal.SIGINT and signal.SIGINT in received:  # only then does a shell end its script
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
    raise typer.Exit(code)


def _inherited_descriptors() -> list[int]:
    found = []
    for descriptor in map(int, os.listdir("/proc/self/fd" if sys.platform == "linux" else "/dev/fd")):
        with suppress(OSError):  # the one of the listing is closed by now
            found += [descriptor] if os.get_inheritable(descriptor) else []
    return found


async def _supervise(command: list[str], held: Lock, launcher: Launcher, grace_s: float) -> int:
    """Run the command until all its processes are gone, and return its status. Raises LockLost or CommandFailed."""
    ours, theirs = socket.socketpair()
    tree, told = ProcessTree(), dict[str, int]()

    def hear_guard() -> None:
        with suppress(ConnectionError), ours.makefile() as lines:
            for name, value in map(str.split, lines):
                told[name] = int(value)
                if name == "left":
                    launcher.inheritance.give_up()
                    with suppress(BrokenPipeError):
                        os.write(launcher.status, bytes([told[name]]))

    held.check()
    options = GuardOptions(UPTIME_CLOCK, grace_s, theirs.fileno(), launcher.signals, launcher.status)
    guard = subprocess.Popen(  # noqa: ASYNC220  # it takes a millisecond
        [sys.executable, "-I", "-S", lock_guard.__file__, json.dumps([options, launcher.inheritance]), *command],
        env={**os.environ, "BUS_KV_LOCK_TOKEN": str(held.token)},
        pass_fds=[options.holder, options.signals, options.launcher, *launcher.inheritance.descriptors],
    )
    theirs.close()
    os.setsid()  # no signal for the caller's group may reach both the guard and the holder
    hearing, until_s = asyncio.ensure_future(in_thread(hear_guard)), 0.0
    with guard, ours:
        try:
            while not hearing.done() and held.is_held:
                until_s = _now_s() + held.remaining_s
                with suppress(OSError):  # without a guard, this process still ends the command
                    ours.send(b"until %f\n" % until_s, socket.MSG_DONTWAIT)
                await asyncio.wait([hearing], timeout=min(grace_s / 3, 0.5))
        finally:
            kill_s = min(until_s, _now_s()) + grace_s
            with suppress(OSError):
                ours.shutdown(socket.SHUT_WR)  # now the guard ends the command
            await asyncio.wait([hearing], timeout=kill_s - _now_s())
            if "status" not in told:  # the guard may be killed or stopped
                tree.command = told.get("pid", 0)
                await in_thread(lambda: tree.end(UPTIME_CLOCK, kill_s))
    held.check()
    if error := told.get("errno"):
        status = NOT_FOUND if error == errno.ENOENT else NOT_EXECUTABLE
        raise CommandFailed("COMMAND", f"{command[0]} cannot be started: {os.strerror(error)}", status)
    if "status" not in told:
        raise LockLost("the command was stopped, because a process of bus-kv lock was killed or late; run it again")
    return told["status"]
