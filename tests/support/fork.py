"""Starts our programs without paying for their imports each time.

Imports take about half a second of CPU per start, and the tests start more than a thousand processes. A fork server
imports everything once (`preload.py`). A fork is an ordinary process with its own arguments, environment, session and
output, and it takes any signal.

A fork skips the start and the shutdown of the interpreter. Tests pass `fresh=True` if they depend on those: on
PYTHONPATH, LD_PRELOAD, atexit, a clean exit or the size of the process.
"""

import multiprocessing
import os
import runpy
import sys
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path

FORK_SERVER = multiprocessing.get_context("forkserver")
FORK_SERVER.set_forkserver_preload([__name__, "tests.support.preload"])


def fork_module(
    argv: Sequence[str],
    env: Mapping[str, str],
    cwd: Path,
    out: Path,
    err: Path,
    *,
    fresh: bool,
    python: str = sys.executable,
) -> BaseProcess:
    """Start the equivalent of `python -m *argv >>out 2>>err`. With `fresh`, execute the interpreter `python`."""
    out.touch()
    err.touch()
    process = FORK_SERVER.Process(
        target=_run, args=(argv, {**env}, cwd, out, err, python if fresh else None), daemon=True
    )
    process.start()
    return process


def fork_with_pipes(argv: Sequence[str], env: Mapping[str, str], cwd: Path) -> tuple[BaseProcess, list[int]]:
    """Start the equivalent of `python -m *argv`. Return it and our ends of the pipes to stdin, stdout and stderr."""
    stdin, stdout, stderr = os.pipe(), os.pipe(), os.pipe()
    # Multiprocessing hands the descriptor of a Connection to the fork.
    theirs = [Connection(descriptor) for descriptor in (stdin[0], stdout[1], stderr[1])]
    process = FORK_SERVER.Process(target=_run_with_pipes, args=(argv, {**env}, cwd, theirs), daemon=True)
    process.start()
    for end in theirs:
        end.close()
    return process, [stdin[1], stdout[0], stderr[0]]


def _run_with_pipes(argv: Sequence[str], env: Mapping[str, str], cwd: Path, pipes: Sequence[Connection]) -> None:
    for descriptor, pipe in enumerate(pipes):
        os.dup2(pipe.fileno(), descriptor)
        pipe.close()
    sys.stdin = os.fdopen(0, closefd=False)  # multiprocessing has replaced it with /dev/null
    _become(argv, env, cwd, None)


def _run(argv: Sequence[str], env: Mapping[str, str], cwd: Path, out: Path, err: Path, python: str | None) -> None:
    for descriptor, path in enumerate((Path(os.devnull), out, err)):
        opened = os.open(path, os.O_RDWR | os.O_APPEND)
        os.dup2(opened, descriptor)
        os.close(opened)
    _become(argv, env, cwd, python)


def _become(argv: Sequence[str], env: Mapping[str, str], cwd: Path, python: str | None) -> None:
    os.setsid()
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    if python:
        os.execv(python, [python, "-m", *argv])
    sys.argv = [*argv]
    runpy.run_module(argv[0], run_name="__main__", alter_sys=True)
