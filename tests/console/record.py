"""Runs a cluster of 100 node processes, and records its replies to the console for replay.py.

    nice python -m tests.console.record [--keep SECONDS]

The cluster has 1,000 shards and a skewed load. One primary is killed halfway. The run takes about three minutes on
two cores. With --keep the cluster stays for a while, so that you can open a console on it.
"""

import argparse
import asyncio
import gzip
import random
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import cbor2

import bus_kv
from bus_kv.client.client import Client
from tests.support.cluster import Cluster, until
from tests.support.nats import any_nats

RECORDING = Path(__file__).with_name("hundred_nodes.cbor.gz")
NODES = [f"n{i}" for i in range(1, 101)]
GROUPS, SHARDS, KEYS = 40, 1000, 5000
KEYSPACE, HOT_KEY = "users", "user/0"
LOAD_S = 30
KNOBS = {
    "heartbeat_interval_s": 15,
    "heartbeat_misses_max": 20,
    "keepalive_idle_ms": 5000,
    "probes_max": 10,
    "lease_s": 60,
    "step_retry_ms": 2000,
    "attempt_timeout_ms": 30_000,
    "store_timeout_ms": 20_000,
    "inbox_wait_ms": 5000,
    "flush_interval_ms": 30_000,
    "auto_balance": 0,
    "starts_empty": 1,
    "groups": GROUPS,
}
"""Every node reads every heartbeat, and all share a few cores. So they beat slowly and are patient."""


async def start(cluster: Cluster, db: Client) -> None:
    async def have_joined() -> bool:
        await asyncio.sleep(0.5)
        return len((await db.map()).nodes) == count

    cluster.start_coordinator()
    for count, id in enumerate(NODES, 1):
        cluster.start_node(id, f"--zone=zone-{'abc'[count % 3]}")
        if count % 20 == 0:
            await until(have_joined)
            print(f"{count} nodes have joined", flush=True)
    await db.create_keyspace(KEYSPACE, policy="hash", shards=SHARDS)
    await until(db.is_cluster_healthy)
    await db.put_many({f"user/{i}": "x" * 100 for i in range(KEYS)}, keyspace=KEYSPACE)


async def work(db: Client, seconds: float) -> None:
    """Read and write keys of which the first few are hot. Some writes are refused."""
    chance, until_s = random.Random(1), time.monotonic() + seconds
    while time.monotonic() < until_s:
        keys = [f"user/{int(KEYS * chance.random() ** 6)}" for _ in range(20)]
        reads = [db.get(key, keyspace=KEYSPACE) for key in keys[5:]]
        writes = [db.put(key, "y" * 100, keyspace=KEYSPACE) for key in keys[:5]]
        refused = db.put(HOT_KEY, "z", if_absent=True, keyspace=KEYSPACE)
        await asyncio.gather(*reads, *writes, refused, asyncio.sleep(0.2), return_exceptions=True)


async def replies(db: Client, killed: str) -> dict[str, Any]:
    samples = {}
    for id in NODES:
        if id != killed:
            samples[id] = await db.call("samples", {}, node=id)
            assert not samples[id]["more"]
    return {
        "time_ms": round(time.time() * 1000),
        "killed": killed,
        "samples": samples,
        "map": await db.call("map", {}),
        "stats": await db.call("stats", {}),
        "health": await db.call("health", {}),
        "failovers": await db.admin("failovers", {}),
    }


async def main(folder: Path, keep_s: float) -> None:
    async with any_nats(folder / "nats") as url:
        cluster = Cluster(url, "bkv", folder, KNOBS)
        await cluster.open()
        try:
            async with bus_kv.connect(url) as db:
                print(f"bus-kv console --nats {url}", flush=True)
                await start(cluster, db)
                await work(db, LOAD_S)
                killed = (await db.map()).groups[-1].primary
                print(f"killing {killed}", flush=True)
                cluster.kill(killed)
                await work(db, LOAD_S)
                recording = await replies(db, killed)
                assert recording["failovers"]["failovers"], "no failover was recorded: run it again"
                encoded = cbor2.dumps(recording, canonical=True)
                RECORDING.write_bytes(gzip.compress(encoded, mtime=0))
                print(f"{RECORDING.name} has {RECORDING.stat().st_size:,} bytes", flush=True)
                await work(db, keep_s)
        finally:
            await cluster.close()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keep", type=float, default=0, metavar="SECONDS")
    with TemporaryDirectory() as temporary:
        asyncio.run(main(Path(temporary), parser.parse_args().keep))
