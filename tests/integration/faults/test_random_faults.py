"""Overlapping random faults under load. No acknowledged write is lost, and all nodes end with the same state."""

import asyncio
import contextlib
import random
from pathlib import Path
from typing import Any

import pytest
from nats.errors import NoRespondersError

from tests.support.cluster import Cluster, cluster_on, encode
from tests.support.command import DEADLINE_S
from tests.support.recorded import Recorder
from tests.support.replicas import LEVELS, NODES, state_of, until_flushed

FAULTS = 10
SEED = 1
SHORT_LOGS: dict[str, Any] = {"log_keep_bytes": 1, "checkpoint_interval_s": 0.05, "flush_interval_ms": 20}
"""Settings that trim the logs early, so that a returning node may need a snapshot."""


class Faults:
    """Injects temporary faults into a cluster of three nodes and two coordinators."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._cluster, self._random = cluster, random.Random(seed)
        self._away: set[str] = set()
        self._endings: list[asyncio.Task[None]] = []

    async def next(self) -> None:
        faults = [self._kill, self._kill, self._stop, self._pause, self._administer]
        name = self._random.choice([*NODES, *NODES, "c1", "c2"])
        await asyncio.sleep(self._random.expovariate(2.0))
        if name not in self._away:
            self._random.choice(faults)(name)

    async def end(self) -> None:
        async with asyncio.timeout(DEADLINE_S):
            await asyncio.gather(*self._endings)

    def _kill(self, name: str) -> None:
        self._cluster.kill(name)
        self._later(name, self._cluster.restart)

    def _stop(self, name: str) -> None:
        """Send SIGTERM. The restart kills the process if it has not exited by then."""
        self._cluster.terminate(name)
        self._later(name, self._cluster.restart)

    def _pause(self, name: str) -> None:
        self._cluster.pause(name)
        self._later(name, self._cluster.resume)

    def _administer(self, name: str) -> None:
        verb = "transfer" if name in NODES else "failover"
        fields = {"shard": "s1", "to": name} if verb == "transfer" else {"shard": "s1"}
        self._endings.append(asyncio.create_task(self._ask(verb, fields)))

    async def _ask(self, verb: str, fields: dict[str, str]) -> None:
        """Send an admin request and ignore the result, which depends on the current faults."""
        with contextlib.suppress(NoRespondersError, TimeoutError):
            await self._cluster.bus.ask_raw(f"admin.{verb}", encode(fields, "json"), 12)

    def _later(self, name: str, over: Any) -> None:
        self._away.add(name)
        pause_s = self._random.choice([0.0, 0.1, 0.5, 1.0, 2.0])
        self._endings.append(asyncio.create_task(self._come_back(name, over, pause_s)))

    async def _come_back(self, name: str, over: Any, pause_s: float) -> None:
        await asyncio.sleep(pause_s)
        over(name)
        self._away.discard(name)


@pytest.mark.slow
async def test_random_faults_lose_nothing(nats_url: str, tmp_path: Path) -> None:
    """Heartbeats are frequent enough that the longer pauses cause failovers."""
    async with cluster_on(nats_url, tmp_path, nodes=3, heartbeat_interval_s=0.2, **SHORT_LOGS) as cluster:
        cluster.start_coordinator("c2")
        recorder, faults = Recorder(cluster, levels=LEVELS), Faults(cluster, SEED)
        for _ in range(FAULTS):
            await faults.next()
        await faults.end()
        await cluster.wait_healthy()
        await cluster.until_members(*NODES)
        await recorder.until_more(20)
        await recorder.stop()
        await recorder.until_all_expired()
        await recorder.assert_values()
        await recorder.assert_oplog()
        await until_flushed(cluster, *NODES)
        await assert_same_states(cluster)


async def assert_same_states(cluster: Cluster) -> None:
    """Stop the nodes and compare their states. The coordinators go first, so that no new epoch starts."""
    for name in ("c1", "c2"):
        cluster.kill(name)
    for node in NODES:
        assert (await cluster.stop(node))[0] == 0
    first, *others = [state_of(cluster, node) for node in NODES]
    for other in others:
        assert other == first
