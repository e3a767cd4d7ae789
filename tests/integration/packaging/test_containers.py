"""A cluster whose NATS runs in containers: `make test-all ARGS='-m containers'`."""

from pathlib import Path

import pytest

from bus_kv.local.nats_program import docker_answers
from tests.support.cluster import cluster_on
from tests.support.nats import container_servers

pytestmark = [pytest.mark.slow, pytest.mark.containers]


@pytest.fixture(scope="module", autouse=True)
def _docker() -> None:
    if not docker_answers():
        pytest.skip("needs Docker: `docker info` fails")


async def test_a_cluster_outlives_the_container_of_its_nats(tmp_path: Path) -> None:
    async with container_servers(1) as (server,), cluster_on(server.url, tmp_path) as cluster:
        await cluster.bus.ok("put", key="apple", value="fruit")
        await server.kill()
        await server.start()
        assert (await cluster.until_ok("get", key="apple"))["value"] == "fruit"
        await cluster.until_ok("put", key="pear", value="fruit")
