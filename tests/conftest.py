"""Fixtures for all tests. Each worker has its own NATS server, and each test its own root subject."""

import gc
import os
import re
import secrets
import shutil
import signal
from collections import Counter
from collections.abc import AsyncIterator, Generator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from xdist.scheduler import LoadFileScheduling  # type: ignore[import-untyped]

from bus_kv.local.nats_program import find_nats_server
from bus_kv.local.nats_server import NatsServer
from tests.support.nats import any_nats

# A background job of a shell ignores SIGINT. The commands that tests interrupt must not inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# The user's shell may name a real cluster, collector, object store or repository, and may change how output looks.
_USER_SETTINGS = re.compile(
    r"BUS_KV_(?!TEST_|FUZZ_|SIM_|PREVIOUS).*|OTEL_.*|AWS_.*|GIT_(DIR|WORK_TREE|INDEX_FILE)"
    r"|(FORCE|NO)_COLOR|PY_COLORS|TTY_COMPATIBLE|GITHUB_ACTIONS|COLUMNS|LINES|TERMINAL_WIDTH"
)
for _name in [*filter(_USER_SETTINGS.fullmatch, os.environ)]:
    del os.environ[_name]
# The proxy stays, because `make clients` may need it to fetch packages.
_direct = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
os.environ["no_proxy"] = os.environ["NO_PROXY"] = f"{_direct or 'localhost'},127.0.0.1"


class _Scheduler(LoadFileScheduling):  # type: ignore[misc]
    """Keeps a file on one worker, because its tests may share a cluster. Simulations are spread one by one."""

    def _split_scope(self, nodeid: str) -> str:
        return nodeid if nodeid.startswith("tests/simulation/") else nodeid.partition("::")[0]


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> _Scheduler:
    # In the order of collection the long integration files start first, and short tests fill the end.
    config.option.loadscopereorder = False
    return _Scheduler(config, log)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hide modules and test items from the garbage collector. Scanning them costs each worker seconds."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_unconfigure() -> None:
    # At exit DuckDB prints a hundred lines about leaks if frozen objects or hypothesis's callback keep it alive.
    gc.unfreeze()
    gc.callbacks.clear()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print one line for each reason to skip, because a skipped test guards nothing."""
    reasons = Counter(
        report.longrepr[2].removeprefix("Skipped: ") for report in terminalreporter.stats.get("skipped", ())
    )
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"skipped {count}: {reason}", yellow=True)


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def nats_url(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[str]:
    """The URL of the NATS server that all tests share, with JetStream."""
    async with any_nats(tmp_path_factory.mktemp("nats")) as url:
        yield url


@pytest.fixture
def root() -> str:
    """A unique root subject, which isolates the test from others on the same server."""
    return f"t{secrets.token_hex(4)}"


@pytest.fixture
def nats_binary() -> Path:
    """The path of nats-server."""
    binary = find_nats_server()
    if binary is None:
        pytest.skip("needs a nats-server program of its own")
    return binary


@pytest.fixture(params=["current", pytest.param("2.10", marks=pytest.mark.slow)])
def each_nats_release(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also run with the oldest release that bus_kv supports. It matches wildcards in permissions differently."""
    if request.param != "current":
        name = f"nats-server-{request.param}"
        monkeypatch.setenv(
            "NATS_SERVER", shutil.which(name) or pytest.skip(f"{name} is not on PATH: see .ci/with-tools")
        )


@pytest.fixture
async def nats_server(nats_binary: Path, tmp_path: Path) -> AsyncIterator[NatsServer]:
    """A private server that the test may kill and restart."""
    async with NatsServer(tmp_path / "nats", binary=nats_binary) as server:
        yield server
