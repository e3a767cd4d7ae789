"""Runs pytest's collected tests in forked processes: once to see what each test covers, then once for each mutant.

mutmut's own runner selects tests by function instead of by line, slows every call, and limits time by the wall clock.
"""

import inspect
import multiprocessing
import resource
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import coverage
import pytest
from _pytest.runner import runtestprotocol

from tests.mutation.mutants import FILES, Mutant

MEMORY_BYTES_MAX = 4 << 30


@dataclass(frozen=True)
class Baseline:
    """What a test does without a mutant."""

    cpu_s: float
    lines: dict[Path, set[int]]


def judges_behaviour(test: Any) -> bool:
    """Return False for tests that a harmless mutant may fail: they plant a bug, or count calls."""
    if "monkeypatch" in test.fixturenames:
        return test.nodeid.startswith("tests/unit/") and "plant" not in inspect.getsource(test.function)
    return test.path.name != "test_cost.py"


def measure(tests: list[pytest.Item]) -> dict[str, Baseline]:
    def run() -> Iterator[tuple[str, Baseline]]:
        tracer = coverage.Coverage(data_file=None, include=[str(file) for file in FILES], config_file=False)
        tracer.set_option("run:core", "ctrace")
        cpu_s = {}
        with tracer.collect():
            for test, following in pairwise([*tests, None]):
                assert test is not None
                tracer.switch_context(test.nodeid)
                start_s = time.process_time()
                if _passes(test, following):
                    cpu_s[test.nodeid] = time.process_time() - start_s
        data = tracer.get_data()
        for name in cpu_s:
            data.set_query_context(name)
            yield name, Baseline(cpu_s[name], {file: {*(data.lines(str(file.resolve())) or ())} for file in FILES})

    return dict(_in_a_fork(run))


def find_killer(mutant: Mutant, tests: list[pytest.Item], baselines: dict[str, Baseline]) -> str | None:
    """Return the first test that fails, or that takes far more CPU time than it did without the mutant."""

    def run() -> Iterator[str | None]:
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
        mutant.apply()
        for test, following in pairwise([*tests, None]):
            assert test is not None
            yield test.nodeid
            # SIGPROF ends the process. A busy machine does not advance this timer.
            signal.setitimer(signal.ITIMER_PROF, 5 + 5 * baselines[test.nodeid].cpu_s)
            if not _passes(test, following):
                return
        yield None

    begun = [*_in_a_fork(run)]
    assert begun, f"the mutant could not be applied: {mutant.place}: {mutant.change}"
    return begun[-1]


def _passes(test: pytest.Item, following: pytest.Item | None) -> bool:
    return not any(report.failed for report in runtestprotocol(test, log=False, nextitem=following))


def _in_a_fork(work: Callable[[], Iterator[Any]]) -> Iterator[Any]:
    """Yield what `work` yields in a child process, until that ends or dies."""
    receiver, sender = multiprocessing.Pipe(duplex=False)
    child = multiprocessing.get_context("fork").Process(target=lambda: [*map(sender.send, work())], daemon=True)
    with sender:
        child.start()
    with receiver:
        try:
            while True:
                yield receiver.recv()
        except EOFError:
            child.join()
