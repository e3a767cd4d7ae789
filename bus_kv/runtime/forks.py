"""Tells objects that their process is a forked child, so that they let go of what belongs to the parent."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

Owner = TypeVar("Owner")

_owners: WeakKeyDictionary[object, Callable[[Any], None]] = WeakKeyDictionary()
_mutexes: dict[int, threading.RLock] = {}
"""By process id, because a thread of the parent may have held its own at the fork."""
_pid = _begun_pid = os.getpid()


def after_fork(owner: Owner, method: Callable[[Owner], None]) -> None:
    """Call `method(owner)` in each forked child, as long as the owner exists. The method must not wait for anything."""
    notice_fork()
    _owners[owner] = method


def notice_fork() -> None:
    """Call the methods, once per process. A server that forks in C, such as uWSGI, may run no hooks of Python."""
    global _pid, _begun_pid
    if _pid != (pid := os.getpid()):
        with _mutexes.setdefault(pid, threading.RLock()):
            if _begun_pid != pid:  # a method may create an owner
                _begun_pid = pid
                for owner, method in [*_owners.items()]:
                    method(owner)
                _pid = pid


def disown(descriptor: int) -> None:
    """Let an inherited descriptor refer to /dev/null. Its number stays taken, because its owner may still close it."""
    if descriptor >= 0:
        null = os.open(os.devnull, os.O_RDWR)
        if null != descriptor:
            os.dup2(null, descriptor, inheritable=False)
            os.close(null)


os.register_at_fork(after_in_child=notice_fork)
