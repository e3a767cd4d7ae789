"""Default fixtures. A test module overrides `cluster` if it needs other nodes or settings."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import bus_kv
from tests.support.cluster import Cluster, cluster_on, unique
from tests.support.replicas import NO_DETECTION


@pytest.fixture
async def cluster(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    """Three nodes that all hold shard s1. Its primary is n1."""
    async with cluster_on(nats_url, tmp_path, nodes=3) as cluster:
        yield cluster


@pytest.fixture
async def one_node(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    """One node without failure detection, for tests in which replicas would prove nothing more."""
    async with cluster_on(nats_url, tmp_path / "cluster", **NO_DETECTION) as cluster:
        yield cluster


@pytest.fixture
async def manual(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    """Three nodes without failure detection. Only an operator replaces a dead primary."""
    async with cluster_on(nats_url, tmp_path, nodes=3, **NO_DETECTION) as cluster:
        yield cluster


@pytest.fixture
async def db(cluster: Cluster) -> AsyncIterator[bus_kv.Client]:
    async with cluster.client() as db:
        yield db


@pytest.fixture
def key(request: pytest.FixtureRequest) -> str:
    """A key that no other test uses."""
    return unique(request.node.originalname)
