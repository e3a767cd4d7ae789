"""The suites of Django and limits, from the source packages that `make test-all` fetches. LangGraph's is a package.

Every test of a suite must pass, unless it is listed here with a reason.
"""

import asyncio
import re
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from importlib.metadata import version
from pathlib import Path
from xml.etree import ElementTree

import pytest
import pytest_asyncio

from tests.support.frameworks import python_process, url_of

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

LATE = re.compile("failure: (assert|AssertionError|ValueError: sleep length must be non-negative)")


@dataclass(frozen=True)
class Suite:
    package: str
    selection: str
    """An expression for `pytest -k`."""
    count: int
    not_passed: dict[str, str] = field(default_factory=dict)
    """These must fail or be skipped."""
    timed: dict[str, str] = field(default_factory=dict)
    """These have limits of less than a minute. They run, and on a busy machine they may fail as in `LATE`."""


def limits_suite(selection: str, kind: str, count: int) -> Suite:
    within, boundary = "its calls must end within", "it fails if a window of the clock ends while it runs"
    timed = {
        "FixedWindow.test_fixed_window": f"{within} 2 s",
        "MovingWindow.test_moving_window": f"{within} 0.2 s",
        "MovingWindow.test_moving_window_huge_cost": f"{within} 1 s",
        "MovingWindow.test_moving_window_multiple_cost": f"{within} 0.2 s",
        "MovingWindow.test_moving_window_stats": f"{within} 0.6 s",
        "SlidingWindow.test_sliding_window_counter": f"{within} 10 ms",
        "SlidingWindow.test_sliding_window_counter_previous_window": f"{within} 30 ms",
        "SlidingWindow.test_sliding_window_counter_total_reset": f"{within} 10 ms",
        "SlidingWindow.test_sliding_window_counter_current_window": boundary,
        "SlidingWindow.test_sliding_window_counter_multiple_cost": boundary,
        "SlidingWindow.test_test_sliding_window_counter": boundary,
        "Concurrency.test_sliding_window_counter": boundary,
    } | ({"SlidingWindow.test_sliding_window_counter_stats": boundary} if kind else {})
    return Suite("limits", selection, count, timed={f"Test{kind}{name}": why for name, why in timed.items()})


NO_EVICTION = "skipped: bus_kv evicts nothing"
SUITES = {
    "django": Suite(
        "django",
        "",
        259,
        not_passed={
            "Cache.test_cull": NO_EVICTION,
            "Cache.test_zero_cull": NO_EVICTION,
            "Cache.test_cull_delete_when_store_empty": NO_EVICTION,
        },
        timed={
            "Cache.test_touch": "it must touch a key within 1 s, and read it within 2 s",
            "Cache.test_forever_timeout": "it must touch a key within 1 s",
        },
    ),
    "limits": limits_suite("not Async", "", 30),
    "limits-asyncio": limits_suite("Async", "Async", 31),
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def runs(cluster, tmp_path_factory) -> AsyncIterator[dict[str, tuple[asyncio.subprocess.Process, Path]]]:
    """All suites start at once, because they mostly sleep."""
    started = {}
    async with AsyncExitStack() as stack:
        for name, suite in SUITES.items():
            source = Path(sys.prefix, "suites", f"{suite.package}-{version(suite.package)}")
            assert source.exists(), "run: make .venv/suites"
            folder = tmp_path_factory.mktemp(name)
            shutil.copy(Path(__file__).with_name("suites") / f"{suite.package}_suite.py", folder / "test_suite.py")
            url = f"{url_of(cluster, scheme='buskv')}&prefix={name}/"
            path = source / "tests" if suite.package == "django" else source
            env = {"ADAPTER_URL": url, "PYTHONPATH": str(path), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
            options = ["-ppytest_asyncio.plugin", "--asyncio-mode=auto"] if suite.package == "limits" else []
            arguments = ("-m", "pytest", "-q", "--junitxml=report.xml", "-k", suite.selection, *options)
            started[name] = await stack.enter_async_context(python_process(*arguments, env=env, cwd=folder)), folder
        yield started


@pytest.mark.parametrize("name", SUITES)
async def test_a_frameworks_own_suite_passes(runs, name):
    (process, folder), suite = runs[name], SUITES[name]
    output = (await process.communicate())[0].decode()
    print(output)
    outcomes = {}
    for case in ElementTree.parse(folder / "report.xml").iter("testcase"):
        test = f"{case.attrib['classname'].rpartition('.')[2]}.{case.attrib['name'].partition('[')[0]}"
        outcomes[test] = [f"{child.tag}: {child.get('message')}" for child in case]
    assert len(outcomes) == suite.count
    assert suite.timed.keys() <= outcomes.keys()
    late = {test for test in suite.timed if all(map(LATE.match, outcomes[test]))}
    assert {test for test, problems in outcomes.items() if problems} - late == suite.not_passed.keys()
