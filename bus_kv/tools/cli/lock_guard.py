"""The parent of the command of `bus-kv lock`. It ends the command before the lock can expire (L7).

bus_kv/coordination/DESIGN.md, "The command", has the design. The guard imports only the standard library, so it starts
quickly. Its arguments are `GuardOptions` and `Inheritance` as JSON, and the command. A socket carries these lines:

    to the guard    until T      the lock is surely held up to this time
    to the holder   pid N        the command is about to start
                    errno N      it cannot be started
                    left N       it has exited with this status, and has left processes in the background
                    status N     all have ended by themselves
"""

import ctypes
import json
import os
import select
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, NoReturn

FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
_PAUSE_S = 0.02
_SLEEP_S_MAX = 0.5
"""A sleep does not count the time for which the machine is suspended."""
_SAME_SIGNAL_S = 1.0
"""If the guard and the launcher get a signal within this time, it was sent to their process group."""
_PR_SET_CHILD_SUBREAPER = 36


class Inheritance(NamedTuple):
    """What the caller of `bus-kv lock` passes to the command: open descriptors, and blocked signals."""

    descriptors: list[int]
    blocked: list[int]

    def give_up(self) -> None:
        """Let the reader of a pipe see its end as soon as the command has closed it."""
        null = os.open(os.devnull, os.O_RDWR)
        for descriptor in self.descriptors:
            os.dup2(null, descriptor)


class GuardOptions(NamedTuple):
    clock: int
    grace_s: float
    holder: int
    """The socket to the holder."""
    signals: int
    """A pipe with a byte for each signal that the launcher gets. It closes when the launcher exits."""
    launcher: int
    """A pipe for whose end the launcher waits."""


class ProcessTree:
    """The command and its descendants, except daemons: those that have left the session and lost their parent.

    The process that creates it adopts orphans from then on, and must have no other children.
    """

    def __init__(self) -> None:
        if sys.platform == "linux":
            ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        self.command = 0
        self.status: int | None = None
        """The command's exit status, as a shell reports it."""
        self._session = os.getsid(0)

    def reap(self) -> None:
        with suppress(ChildProcessError):
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                if child[0] == self.command:
                    code = os.waitstatus_to_exitcode(child[1])
                    self.command, self.status = 0, code if code >= 0 else 128 - code

    def members(self, known: frozenset[int] = frozenset()) -> list[int]:
        """List the processes, parents first. Those in `known` count even if they have become daemons.

        A child counts until it is reaped. So the list is not empty if it forks and exits meanwhile.
        """
        children = _children()
        own = {*children.get(os.getpid(), ())}
        found = [pid for pid in own if pid == self.command or pid in known or self.is_in_session(pid)]
        for pid in found:
            found.extend(children.pop(pid, ()))
        return found

    def is_in_session(self, pid: int) -> bool:
        with suppress(OSError):
            return os.getsid(pid) == self._session
        return False

    def end(self, clock: int, kill_s: float) -> None:
        """Send SIGTERM now, and SIGKILL from the time `kill_s` on. Return when no process is left."""
        _send(pids := self.members(), signal.SIGTERM)
        while pids:
            if (left_s := kill_s - time.clock_gettime(clock)) < _PAUSE_S:
                time.sleep(max(left_s, 0))
                _send(pids, signal.SIGKILL)
                _send(self.members(frozenset(pids)), signal.SIGKILL)  # those that were started meanwhile
            time.sleep(_PAUSE_S)
            self.reap()
            pids = self.members(frozenset(pids))


def _children() -> dict[int, list[int]]:
    """Return the children of every process."""
    children: dict[int, list[int]] = {}
    if sys.platform == "linux":
        for name in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb", 0) as stat:
                children.setdefault(int(stat.read().rpartition(b")")[2].split()[1]), []).append(int(name))
    else:
        for line in subprocess.check_output(["/bin/ps", "-A", "-o", "pid=", "-o", "ppid="]).splitlines():
            pid, parent = map(int, line.split())
            children.setdefault(parent, []).append(pid)
    return children


def _send(pids: list[int], number: int, group: int | None = None) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            if group is None or os.getpgid(pid) == group:
                os.kill(pid, number)


def restore_locale() -> None:
    """Undo what Python does to LC_CTYPE if it starts without a locale, as under cron (PEP 538)."""
    with suppress(OSError):
        original = Path("/proc/self/environ").read_bytes().split(b"\0")
        os.environ.pop("LC_CTYPE", None)
        os.environb.update([line.partition(b"=")[::2] for line in original if line.startswith(b"LC_CTYPE=")])


class CommandGuard:
    def __init__(self, options: GuardOptions) -> None:
        self._options, self._tree = options, ProcessTree()
        self._until_s, self._unread = 0.0, b""
        self._signalled_s: dict[int, float] = {}
        """Signal -> when this process last got it."""
        self._is_terminated = False

    def run(self, command: list[str], inheritance: Inheritance) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        if not self._hear_holder() or self._now_s() >= self._until_s:
            return
        gate, opener = os.pipe()
        if not (pid := os.fork()):
            os.close(opener)
            os.read(gate, 1)
            self._execute(command, inheritance)
        self._tree.command = pid
        try:
            # A signal for the group may have come before the fork. The child still blocks it, so it counts once.
            for number in signal.sigpending() & {*FORWARDED, signal.SIGTSTP}:
                os.kill(pid, number)
            os.close(opener)
            inheritance.give_up()
            if self._watch():
                self._tell("status", self._tree.status)
        finally:
            self._tree.end(self._options.clock, min(self._until_s, self._now_s()) + self._options.grace_s)

    def _execute(self, command: list[str], inheritance: Inheritance) -> NoReturn:
        self._tell("pid", os.getpid())
        for descriptor in (self._options.holder, self._options.signals, self._options.launcher):
            os.set_inheritable(descriptor, False)
        restore_locale()
        for number in (signal.SIGINT, signal.SIGPIPE, signal.SIGXFSZ):  # Python changes these when it starts
            if number != signal.SIGINT or signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, inheritance.blocked)
        argv = (ctypes.c_char_p * (len(command) + 1))(*map(os.fsencode, command))
        ctypes.CDLL(None, use_errno=True).execvp(argv[0], argv)  # unlike os.execvp, it runs a script without #!
        self._tell("errno", ctypes.get_errno())
        os._exit(1)

    def _watch(self) -> bool:
        """Return True when all processes have ended, or False when they must be ended."""
        tree, holder, signals = self._tree, self._options.holder, self._options.signals
        wakeups, wake = os.pipe()
        os.set_blocking(wake, False)
        signal.set_wakeup_fd(wake)
        for number in (*FORWARDED, signal.SIGCHLD):
            signal.signal(number, lambda got, _: self._signalled_s.update({got: self._now_s()}))
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
        sources, left = [wakeups, holder, signals], list[int]()
        while True:
            ready = select.select(sources, [], [], min(max(self._until_s - self._now_s(), 0), _SLEEP_S_MAX))[0]
            if (holder in ready and not self._hear_holder()) or self._now_s() >= self._until_s:
                return False
            if signals in ready and not self._forward_signals():
                return False
            if wakeups in ready:
                os.read(wakeups, 1 << 16)
            tree.reap()
            if tree.status is None or (left and tree.is_in_session(left[0])):
                continue
            if not (left := tree.members()):
                return True
            # Whoever has sent SIGTERM may kill everything once the launcher has exited, so it waits for the cleanup.
            if signals in sources and not self._is_terminated:
                sources.remove(signals)
                self._tell("left", tree.status)

    def _hear_holder(self) -> bool:
        """Read the newest deadline. Return False if the holder has lost the lock, or is gone."""
        data = b""
        with suppress(ConnectionError):
            data = os.read(self._options.holder, 1 << 20)
        *lines, self._unread = (self._unread + data).split(b"\n")
        if lines:
            self._until_s = float(lines[-1].split()[1])
        return bool(data)

    def _forward_signals(self) -> bool:
        """Pass on the signals that only the launcher has got. Return False if it is gone."""
        time.sleep(_PAUSE_S)  # `timeout` signals its child first, and then the group
        numbers = os.read(self._options.signals, 1 << 16)
        group = os.getpgid(self._tree.command)
        for number in dict.fromkeys(numbers):
            is_for_group = self._now_s() - self._signalled_s.get(number, -_SAME_SIGNAL_S) < _SAME_SIGNAL_S
            if not is_for_group or group != os.getpgrp():
                _send(self._tree.members(), number, group)
        self._is_terminated |= signal.SIGTERM in numbers
        return bool(numbers)

    def _tell(self, name: str, value: int | None) -> None:
        with suppress(ConnectionError):
            os.write(self._options.holder, f"{name} {value}\n".encode())

    def _now_s(self) -> float:
        return time.clock_gettime(self._options.clock)


if __name__ == "__main__":
    _options, _inheritance = json.loads(sys.argv[1])
    CommandGuard(GuardOptions(*_options)).run(sys.argv[2:], Inheritance(*_inheritance))
