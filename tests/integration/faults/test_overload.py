"""Under heavy overload some plain requests succeed and the rest are refused."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING

import pytest

from tests.support.cluster import cluster_on
from tests.support.load import Report, run_load

if TYPE_CHECKING:
    from pathlib import Path

    from tests.support.cluster import Cluster

PUT, GET = '{"key":"load-%d","value":"0123456789"}', '{"key":"load-%d"}'
REFUSALS = {"OVERLOADED", "OUTCOME_UNKNOWN", "SHARD_UNAVAILABLE"}
"""Acceptable error codes. The last two occur when the primary gets too little CPU to reply."""


async def load(cluster: Cluster, verb: str, body: str, **settings: float) -> Report:
    ask = partial(run_load, cluster.url, f"{cluster.root}.{verb}", body, timeout_s=15.0)
    return await asyncio.to_thread(ask, **settings)


@pytest.mark.slow
async def test_overload_is_refused_and_no_primary_is_replaced(nats_url: str, tmp_path: Path) -> None:
    # A busy machine can starve a process for the default three probes. `python -m tests.bench overload` keeps those.
    async with cluster_on(nats_url, tmp_path, nodes=3, heartbeat_interval_s=5, probes_max=10) as cluster:
        before = await cluster.shard()
        overloaded = await load(cluster, "put", PUT, seconds=1, rate=120_000)
        burst = await load(cluster, "get", GET, seconds=0.1, rate=300_000)
        for report in (overloaded, burst):
            assert report.answered == report.sent, str(report)
            assert set(report.codes) <= REFUSALS, str(report)
        assert overloaded.ok_s, str(overloaded)
        assert overloaded.codes["OVERLOADED"], str(overloaded)
        after = await cluster.shard()
        assert (after["primary"], after["epoch"]) == (before["primary"], before["epoch"]), cluster.log("c1")
