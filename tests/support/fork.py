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


def _run(argv: Sequence[str], env: Mapping[str, str], cwd: Path, out: Path, err: Path, python: str | None) -> None:
    os.setsid()
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    for descriptor, path in enumerate((Path(os.devnull), out, err)):
        opened = os.open(path, os.O_RDWR | os.O_APPEND)
        os.dup2(opened, descriptor)
        os.close(opened)
    if python:
        os.execv(python, [python, "-m", *argv])
    sys.argv = [*argv]
    runpy.run_module(argv[0], run_name="__main__", alter_sys=True)
