"""Starts and stops the nodes of a local cluster as the coordinator wants, like KEDA on Kubernetes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from bus_kv.client.client import connect
from bus_kv.errors import BusKVError
from bus_kv.local.cluster import HEALTHY_DEADLINE_S, LocalCluster

QUICK_KNOBS = {"scale_up_after_s": 10, "scale_down_after_s": 30, "scale_settle_s": 5, "scale_cpu": 0.2}
"""Knobs with which one can watch a cluster scale. The target is low, because the nodes share a machine."""
_POLL_INTERVAL_S = 0.5


async def set_autoscale(cluster: LocalCluster, allowed: str) -> None:
    """Change the setting `autoscale` once the nodes have joined. Raises BusKVError.

    This must not wait for a healthy cluster, which may lack nodes until they are wanted.
    """
    until_s = time.monotonic() + HEALTHY_DEADLINE_S
    async with connect(options=cluster.connection) as db:
        while True:
            try:
                await db.admin("config", {"autoscale": allowed})
                return
            except BusKVError:
                if time.monotonic() > until_s:
                    raise
            await asyncio.sleep(_POLL_INTERVAL_S)


async def obey_wanted_nodes(cluster: LocalCluster, tell: Callable[[str], object]) -> None:
    """Keep the nodes n1 to n<wanted> started, and no others. Runs until cancelled. A node that dies stays dead."""
    async with connect(options=cluster.connection) as db:
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            try:
                scaling = (await db.map()).autoscaling
            except BusKVError:
                continue
            if scaling is None:
                continue
            while len(cluster.node_ids) < scaling.wanted:
                await cluster.start_node(id := f"n{len(cluster.node_ids) + 1}")
                tell(f"started    {id}; {scaling.wanted} nodes are wanted: {scaling.reason}")
            while len(cluster.node_ids) > scaling.wanted:
                await cluster.stop_node(id := cluster.node_ids[-1])
                tell(f"stopped    {id}, which was drained")
