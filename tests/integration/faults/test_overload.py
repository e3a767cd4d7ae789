"""Under heavy overload some plain requests succeed and the rest are refused."""

from __future__ import annotations

import asyncio
import socket
from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import pytest
import uvloop

from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.nats_bus import NatsBus, NatsMessage
from tests.support.cluster import cluster_on
from tests.support.command import DEADLINE_S
from tests.support.load import Report, run_load

if TYPE_CHECKING:
    from pathlib import Path

    from tests.support.cluster import Cluster

PUT, GET = '{"key":"load-%d","value":"0123456789"}', '{"key":"load-%d"}'
REFUSALS = {"OVERLOADED", "OUTCOME_UNKNOWN", "SHARD_UNAVAILABLE"}
"""Acceptable error codes. The last two occur when the primary gets too little CPU to reply."""


async def load(cluster: Cluster, verb: str, body: str, **settings: float) -> Report:
    ask = partial(run_load, cluster.url, f"{cluster.root}.{verb}", body, timeout_s=DEADLINE_S)
    return await asyncio.to_thread(ask, **settings)


def test_a_flooded_connection_lets_the_event_loop_serve_the_others(nats_url: str, root: str) -> None:
    """Otherwise a probe waits behind megabytes of requests, and the coordinator replaces a healthy primary."""
    count, size, address = 20_000, 1000, urlsplit(nats_url)
    passes = [0]
    """The number of messages that each pass of the event loop has delivered."""

    async def scenario() -> None:
        bus, is_done = NatsBus(ConnectOptions(servers=(nats_url,))), asyncio.Event()

        def on_message(_: NatsMessage) -> None:
            if not passes[-1]:
                asyncio.get_running_loop().call_soon(passes.append, 0)
            passes[-1] += 1
            if sum(passes) == count:
                is_done.set()

        await bus.open()
        bus.subscribe(root, on_message)
        await bus.flush()
        # This blocks the event loop, so the whole flood waits in the server and the kernel.
        with socket.create_connection((address.hostname, address.port or 4222)) as flood:
            message = f"PUB {root} {size}\r\n{'x' * size}\r\n".encode()
            flood.sendall(b'CONNECT {"verbose":false}\r\n' + message * count + b"PING\r\n")
            assert b"PONG\r\n" in flood.makefile("rb")
        await asyncio.wait_for(is_done.wait(), DEADLINE_S)
        await bus.close()

    uvloop.run(scenario())
    assert max(passes) * size < 1 << 20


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
