"""Measures how near a bulk load brings locks and sessions to their end."""

from __future__ import annotations

import asyncio
import os
import shutil
from contextlib import AsyncExitStack, suppress
from itertools import pairwise
from time import monotonic
from typing import TYPE_CHECKING

import nats

from bus_kv.coordination.lock import LockKeys
from bus_kv.errors import BusKVError
from bus_kv.protocol.codec import encode_cbor
from tests.bench.rounds import private_cluster
from tests.clients.programs import LANGUAGES, ask, command, running

if TYPE_CHECKING:
    from bus_kv import Client
    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

TTL_MS = 10_000


async def measure_bulk(plan: Experiment, setup: Setup) -> Rows:
    """Return a row for a loader in each language, and for one that sends plain requests."""
    return [await _measure(plan, setup, loader) for loader in (*LANGUAGES, "plain")]


async def _measure(plan: Experiment, setup: Setup, loader: str) -> dict[str, object]:
    setup.note(f"loading with {loader}")
    folder, holders, keys = setup.folder / "bulk", {}, list[bytes]()
    async with private_cluster(folder, setup.nodes) as (cluster, db), AsyncExitStack() as stack:
        await db.create_keyspace("bulk")
        url, root = cluster.connection.servers[0], cluster.connection.root
        target = {"url": url, "root": root, "keyspace": "default", "timeout_ms": 10_000, "has_defaults": True}
        for name in (*LANGUAGES, "loader") if loader in LANGUAGES else LANGUAGES:
            language = loader if name == "loader" else name
            holder = holders[name] = await stack.enter_async_context(running(command(language, "runner")))
            await ask(holder, {"call": "connect", **target})
            for call in ("lock", "session") if language == "python" else ("lock",):
                await ask(holder, {"call": call, "key": name.encode().hex(), "ttl_ms": TTL_MS})
                keys.append(LockKeys.of(name).holder if call == "lock" else name.encode())
            await ask(holder, {"call": "use", "keyspace": "bulk"})
        value, began_s = os.urandom(plan.value_bytes), monotonic()
        load = {"call": "load", "value": value.hex(), "callers": plan.callers, "for_ms": int(plan.timing.seconds * 1e3)}
        loading = asyncio.create_task(
            ask(holders["loader"], load) if loader in LANGUAGES else _load_plainly(plan, url, f"{root}.put.bulk", value)
        )
        left_s = await _least_left_s(db, keys, loading)
        counts, took_s = await loading, monotonic() - began_s
        lost = [name for name, holder in holders.items() if "error" in await ask(holder, {"call": "check"})]
    shutil.rmtree(folder)
    return {
        "loader": loader,
        "MB/s": round(counts["puts"] * len(value) / took_s / 1e6),
        "failed puts": counts["failures"],
        "least s left, lock": min([s for key, s in left_s.items() if b"/" in key]),
        "session": min([s for key, s in left_s.items() if b"/" not in key]),
        "lost by": ", ".join(lost) or "nobody",
    }


async def _least_left_s(db: Client, keys: list[bytes], loading: asyncio.Task[dict[str, int]]) -> dict[bytes, float]:
    """Return the least time that each key had left at a refresh. It is too low if the reads miss a refresh."""
    seen: dict[bytes, list[int]] = {key: [] for key in keys}
    while not loading.done():
        with suppress(BusKVError):
            for entry in await db.get_many(keys):
                seen[entry.key].append(entry.expires_at or 0)
        await asyncio.sleep(0.2)
    gaps_ms = {key: max([abs(b - a) for a, b in pairwise(ends)], default=TTL_MS) for key, ends in seen.items()}
    return {key: round(max(TTL_MS - gap_ms, 0) / 1000, 1) for key, gap_ms in gaps_ms.items()}


async def _load_plainly(plan: Experiment, url: str, subject: str, value: bytes) -> dict[str, int]:
    counts, end_s = {"puts": 0, "failures": 0}, monotonic() + plan.timing.seconds

    async def put(body: bytes) -> None:
        while monotonic() < end_s:
            with suppress(nats.errors.Error):
                if not (await connection.request(subject, body, timeout=2)).headers:
                    counts["puts"] += 1
                    continue
            counts["failures"] += 1
            await asyncio.sleep(0.5)

    async with await nats.connect(url) as connection:
        await asyncio.gather(*[put(encode_cbor({"key": str(i), "value": value})) for i in range(plan.callers)])
    return counts
