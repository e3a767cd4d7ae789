"""Each module here shares one cluster, unless it breaks it."""

from collections.abc import AsyncIterator, Iterator
from importlib.util import find_spec

import pytest
import pytest_asyncio

from bus_kv import integrations
from tests.support.cluster import Cluster, cluster_on, unique
from tests.support.frameworks import url_of
from tests.support.replicas import NO_DETECTION


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    """All tests here are slow, and importing the frameworks would cost each worker of `make test` seconds."""
    return True if config.option.markexpr == "not slow" or find_spec("langgraph") is None else None


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path_factory.mktemp("cluster"), auto_balance=0, **NO_DETECTION) as cluster:
        yield cluster


@pytest.fixture
def prefix() -> str:
    return unique("test") + "/"


@pytest.fixture
def url(cluster: Cluster, prefix: str) -> str:
    """Selects the cluster, and keys that no other test uses."""
    return f"{url_of(cluster)}&prefix={prefix}"


@pytest.fixture(scope="module", autouse=True)
def disconnected() -> Iterator[None]:
    yield
    integrations.disconnect()
