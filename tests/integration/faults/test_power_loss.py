"""A node starts by itself from whatever a power loss leaves, and has all that it had acknowledged."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from time import monotonic_ns

import pytest

from bus_kv.protocol.entry import decode_entry
from bus_kv.protocol.logged import logged_in
from bus_kv.protocol.ranges import PREFIX_BYTES
from bus_kv.protocol.status import AMNESIA_TROUBLE
from nodes.storage.log import NodeLog
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.faultfs import CrashImage, FaultyDisk, faulty_disk
from tests.support.recorded import entries_in_log
from tests.support.replicas import NO_DETECTION
from tests.support.state import State

IMAGES = int(os.environ.get("BUS_KV_CRASH_IMAGES", "16"))
"""How many images are started. There is one for each fsync, about 150."""
COPIED = [f"{'az'[i % 2]}/copied/{i}" for i in range(1000)]
DATA = Path("new", "n3")
KNOBS = {"log_keep_bytes": 1, "log_bytes_max": 1, "flush_interval_ms": 200, "auto_balance": 0, **NO_DETECTION}
"""Logs are trimmed up to the last flush, so they rely on the state as much as they can."""


@pytest.mark.slow
async def test_every_crash_image_starts_and_has_its_data(nats_url: str, tmp_path: Path) -> None:
    with faulty_disk(tmp_path / "disk") as disk:
        async with cluster_on(nats_url, tmp_path / "cluster", nodes=2, **KNOBS) as cluster:
            await write_and_trim(cluster)
            with disk.recording(tmp_path / "images") as images:
                acknowledged = await live(cluster, disk)
    failures = []
    for image in images[:: max(len(images) // IMAGES, 1)]:
        wanted = {key for key, at_ns in acknowledged.items() if at_ns < image.taken_ns}
        if failure := await why_not_started(nats_url, image) or why_not_complete(image, wanted):
            failures.append(f"{image.path.name}: {failure}")
    assert not failures, "\n".join([f"{len(failures)} failures, of {len(images)} images taken", *failures])
    shutil.rmtree(tmp_path / "images")


async def write_and_trim(cluster: Cluster) -> None:
    for first in range(0, len(COPIED), 100):
        puts = [{"op": "put", "key": key, "value": key * 10} for key in COPIED[first : first + 100]]
        await cluster.until_ok("batch", ops=puts)

    async def is_trimmed() -> bool:
        for _ in range(20):  # a log is trimmed only when it is written to
            await cluster.until_ok("put", key="other", value="v")
        return all(entries_in_log(cluster.data(node))[1] > len(COPIED) for node in ("n1", "n2"))

    await until(is_trimmed)


async def live(cluster: Cluster, disk: FaultyDisk) -> dict[str, int]:
    """Take n3 through its first start, a copy, writes, a handoff, a kill, and a stop with its checkpoint.

    Return the time from which n3 must have each key.
    """
    acknowledged: dict[str, int] = {}

    async def write() -> None:
        for _ in range(10):
            keys = [f"{'az'[i % 2]}/{len(acknowledged)}/{i}" for i in range(20)]
            puts = [{"op": "put", "key": key, "value": key * 50} for key in keys]
            await cluster.until_ok("batch", ops=puts, consistency="all")
            acknowledged.update(dict.fromkeys(keys, monotonic_ns()))

    cluster.start_node("n3", data=disk.path / DATA)
    await cluster.wait_formed()
    await cluster.until_ok("put", key="other", value="v", consistency="all")
    acknowledged.update(dict.fromkeys(COPIED, monotonic_ns()))
    await write()
    async with cluster.client() as db:
        await cluster.until_ok("admin.split", shard="s1", at="m")
        await db.move_shard((await db.map()).shards[1].id, "g2")
    await write()
    cluster.restart("n3")
    await cluster.wait_formed()
    await write()
    assert AMNESIA_TROUBLE not in (await cluster.stop("n3"))[1]
    return acknowledged


async def why_not_started(nats_url: str, image: CrashImage) -> str:
    """Start the node without its cluster. That has gone on, so it would rightly call the image an older copy."""
    async with cluster_on(nats_url, image.path, nodes=0) as alone:
        alone.start_node("n3", data=image.path / DATA)
        healths = []

        async def is_decided() -> bool:
            if alone.is_running("n3"):
                healths.append(str((await alone.bus.ask("health", timeout_s=1.0)).fields))
            return True

        await until(is_decided)
        lines = [*healths, *alone.log("n3").splitlines()]
        return next((line for line in lines if AMNESIA_TROUBLE in line), "") if alone.is_running("n3") else lines[-1]


def why_not_complete(image: CrashImage, wanted: set[str]) -> str:
    log = NodeLog(image.path / DATA, "n3")
    state = State(image.path / DATA, incarnation=log.incarnation)
    try:
        tokens = [token for name in state.store.marks() for token in state.contents(name).kv]
        entries = [decode_entry(entry.body) for row in log.replicas() for entry in log.entries(row.group)]
    finally:
        state.store.close()
        log.close()
    tokens += [token for entry in entries for logged in logged_in(entry) for token in logged.batch.keys]
    missing = wanted - {token[PREFIX_BYTES:].decode() for token in tokens}
    if log.amnesia:
        return f"its log has amnesia: {log.amnesia}"
    return f"{len(missing)} keys are missing, such as {min(missing)}" if missing else ""
