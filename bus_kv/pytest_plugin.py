"""The pytest fixture `kv`: a running cluster with a fresh keyspace. pytest finds it wherever bus_kv is installed.

    def test_apple(kv):
        kv.db.put("apple", "fruit")
        kv.cluster.kill("n1")
        assert kv.db.get("apple").text == "fruit"

    async def test_pear(kv):  # under any plugin that runs coroutines
        async with bus_kv.connect(kv.url) as db:
            await db.put("pear", "fruit")

The fixture needs bus_kv[node] and nats-server. pytest imports this module at every start, so it imports little.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass

import pytest

import bus_kv


@dataclass(frozen=True, slots=True)
class KV:
    """What the fixture `kv` gives a test."""

    url: str
    """The address of NATS, for `bus_kv.connect` or for the code under test."""
    db: bus_kv.DistributedKVDB
    """A connected blocking client."""
    cluster: bus_kv.BlockingCluster
    """The processes: nats-server, c1, n1, n2 and n3. The test may kill, pause, restart and add them."""


@pytest.fixture
def kv(_bus_kv_shared: _Shared) -> Iterator[KV]:
    """A bus_kv cluster of three nodes whose only keyspace, `default`, is new and empty: kv.url, kv.db, kv.cluster.

    The tests of a session share the cluster, and each pytest-xdist worker has its own. After a test, all keyspaces
    are deleted. If the test has changed the processes or the settings, the next test gets a new cluster.
    """
    cluster = _bus_kv_shared.cluster()
    with bus_kv.DistributedKVDB() as db:
        db.initialize(options=cluster.connection)
        yield KV(cluster.url, db, cluster)
    _bus_kv_shared.reset()


@pytest.fixture(scope="session")
def _bus_kv_shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[_Shared]:
    with ExitStack() as running:
        yield _Shared(tmp_path_factory, running)


class _Shared:
    """The cluster of a session. Its logs stay in pytest's temporary folder."""

    def __init__(self, folders: pytest.TempPathFactory, running: ExitStack) -> None:
        self._folders, self._running = folders, running
        self._cluster: bus_kv.BlockingCluster | None = None
        self._db: bus_kv.DistributedKVDB
        self._pids: dict[str, int]
        self._first_settings: object

    def cluster(self) -> bus_kv.BlockingCluster:
        """Return the cluster, and start one if none runs."""
        if self._cluster is None:
            try:
                cluster = self._running.enter_context(bus_kv.LocalCluster(self._folders.mktemp("bus_kv")))
                self._db = self._running.enter_context(bus_kv.DistributedKVDB())
                self._db.initialize(options=cluster.connection)
                self._pids, self._first_settings = cluster.pids, self._settings()
            except bus_kv.BusKVError as error:
                self._running.close()
                raise pytest.fail.Exception(f"the fixture kv has no cluster: {error}", pytrace=False) from None
            self._cluster = cluster
        return self._cluster

    def reset(self) -> None:
        """Delete all keyspaces. Stop the cluster if that does not make it as good as new."""
        cluster, self._cluster = self.cluster(), None
        for name in cluster.pids:
            cluster.resume(name)
        with suppress(bus_kv.BusKVError):
            if cluster.pids == self._pids and not cluster.obituaries() and self._settings() == self._first_settings:
                for name in self._db.map().keyspaces.keys() - {"default"}:
                    self._db.delete_keyspace(name, force=True)
                # The keyspace `default` cannot be deleted, but it can be replaced.
                self._db.wait(_replace_default(cluster))
                cluster.wait_healthy()
                self._cluster = cluster
                return
        self._running.close()

    def _settings(self) -> object:
        map = self._db.map()
        return map.settings, map.keyspaces["default"], map.nodes


async def _replace_default(cluster: bus_kv.BlockingCluster) -> None:
    async with bus_kv.connect(options=cluster.connection) as db:
        await db.reveal_keyspaces([await db.stage_keyspace("default")], replace=True)
