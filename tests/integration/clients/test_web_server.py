"""What a web server needs of the Python client: timeouts, forks, buffers as values, and a quiet Ctrl-C."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from typing import Any
from urllib.parse import urlsplit

import pytest
import pytest_asyncio

import bus_kv
from bus_kv.errors import Conflict, OutcomeUnknown, ShardUnavailable
from bus_kv.knobs import Knobs
from bus_kv.local.link import Link
from tests.support.cluster import Cluster, cluster_on, unique
from tests.support.command import DEADLINE_S, run_module
from tests.support.replicas import NO_DETECTION
from tests.support.slow import slow

pytestmark = pytest.mark.asyncio(loop_scope="module")

ENDLESS = Knobs(client_timeout_s=1e6, client_attempt_ms=10**9)
"""A call that ignores its `timeout_s` never ends."""
SHORT_S = 0.1


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path_factory.mktemp("web"), **NO_DETECTION) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def link(nats_url: str) -> AsyncIterator[Link]:
    link = Link(urlsplit(nats_url).hostname or "", urlsplit(nats_url).port or 4222)
    await link.start()
    yield link
    await link.stop()


async def opened(cluster: Cluster, link: Link, timeout_s: float | None = None) -> bus_kv.Client:
    db = bus_kv.connect(link.url, root=cluster.root, knobs=ENDLESS, timeout_s=timeout_s)
    await db.open(DEADLINE_S)
    await db.get("k", timeout_s=DEADLINE_S)
    return db


@pytest.mark.parametrize("is_default", [False, True])
async def test_every_call_ends_while_nats_is_silent(cluster: Cluster, link: Link, key: str, is_default: bool) -> None:
    limit: dict[str, Any] = {} if is_default else {"timeout_s": SHORT_S}
    async with await opened(cluster, link, SHORT_S if is_default else None) as db, db.session(600_000) as session:
        receipt = await db.put(key, "1", timeout_s=DEADLINE_S)
        handle, tx = db.keyspace("default", type=int), db.transaction(**limit)
        tx.put("t", "1")
        link.cut()
        patient = asyncio.ensure_future(db.incr(key, timeout_s=DEADLINE_S))
        reads: list[Awaitable[object]] = [
            *[read("k", **limit) for read in (db.get, handle.get, handle.transaction().get, db.count, db.sql)],
            *[read(["k"], **limit) for read in (db.get_many, db.snapshot)],
            *[anext(read("k", **limit)) for read in (db.scan, db.history, handle.history)],
            *[read(**limit) for read in (db.health, db.stats, db.map, receipt.state, db.election("e").leader)],
            db.get("k", consistency="one", **limit),
            db.run(lambda tx: tx.get("k"), **limit),
            handle.update("k", lambda _: 1, **limit),
        ]
        writes: list[Awaitable[object]] = [
            *[write("w", **limit) for write in (db.delete, db.purge, db.incr, db.delete_prefix)],
            *[write("w", 1, **limit) for write in (handle.put, db.touch)],
            db.put("w", "1", request_id=db.new_request_id(), **limit),
            handle.put_many({"w": 1}, **limit),
            db.delete_many(["w"], **limit),
            db.refresh("w", (1, 1), ttl_ms=1, **limit),
            db.refresh_many({"w": (1, 1)}, ttl_ms=1, **limit),
            db.batch([{"op": "delete", "key": "w"}], **limit),
            session.put(f"{key}/session", "1", **limit),
            tx.commit(),
        ]
        async with asyncio.timeout(DEADLINE_S):
            errors = await asyncio.gather(*reads, *writes, return_exceptions=True)
        assert {*map(type, errors[: len(reads)])} == {ShardUnavailable}
        # On a busy machine, the time may be over before a write is sent.
        assert {*map(type, errors[len(reads) :])} <= {Conflict, OutcomeUnknown, ShardUnavailable}
        link.mend()
        assert (await patient).value == 2


async def test_a_call_ends_while_nats_takes_no_more_bytes(cluster: Cluster, link: Link) -> None:
    async with await opened(cluster, link) as db:
        link.cut()
        while True:  # until all buffers on the way are full
            key = unique("stalled")
            with pytest.raises(ShardUnavailable):
                await db.call("health", {"ballast": bytes(1_000_000)}, timeout_s=0.001)
            with pytest.raises((OutcomeUnknown, ShardUnavailable)) as raised:
                await db.put(key, "late", timeout_s=0.01)
            if raised.value.definite and "takes no messages" in raised.value.message:
                break
        link.mend()
        assert not (await db.put(key, "next", timeout_s=DEADLINE_S)).found


@pytest.mark.slow
async def test_the_blocking_client_closes_while_nats_takes_no_more_bytes(cluster: Cluster, link: Link) -> None:
    def fill_and_close() -> None:
        with db:
            for _ in range(50):
                with pytest.raises(ShardUnavailable):
                    db.call("health", {"ballast": bytes(1_000_000)}, timeout_s=0.01)

    db = bus_kv.DistributedKVDB()
    await asyncio.to_thread(lambda: db.initialize(servers=link.url, root=cluster.root, timeout_s=DEADLINE_S))
    link.cut()
    await asyncio.to_thread(fill_and_close)


async def test_wrong_timeouts_are_refused(cluster: Cluster) -> None:
    wrong: Any = {"client_timeout_s": 0.5}
    with pytest.raises(TypeError, match="timeout_s="):
        bus_kv.connect(knobs=wrong)
    async with cluster.client() as db:
        for wrong in (0, -1, float("nan"), "1", True):
            with pytest.raises((TypeError, ValueError), match="timeout_s must be"):
                bus_kv.connect(timeout_s=wrong)
            with pytest.raises((TypeError, ValueError), match="timeout_s must be"):
                await db.get("k", timeout_s=wrong)
        assert not await db.get("k", timeout_s=float("inf"))


@pytest.mark.parametrize("kind", [bytearray, memoryview])
async def test_a_buffer_is_a_value(cluster: Cluster, key: str, kind: Any) -> None:
    value, keys = kind(bytearray(b"\xffv")), [f"{key}/{i}" for i in range(6)]
    async with cluster.client() as db, db.session(600_000) as session:
        await db.put(kind(keys[0].encode()), value)
        await db.put_many({keys[1]: value})
        await db.keyspace("default").put(keys[2], value)
        await db.batch([{"op": "put", "key": keys[3], "value": value}])
        await session.put(keys[4], value)
        async with db.transaction() as tx:
            tx.put(keys[5], value)
            value[0] = 0  # the client has a copy
        assert [entry.value for entry in await db.get_many(keys)] == [b"\xffv"] * 6


@pytest.mark.parametrize("story", ["objects", "locks", "mutexes", "asynchronous", "interrupts"])
@pytest.mark.parametrize("exits_normally", [False, slow(True)])
async def test_a_program_forks_or_is_interrupted(cluster: Cluster, story: str, exits_normally: bool) -> None:
    async with cluster.client() as db:
        await db.delete_many(["forked/n", "threads"])
    ran = await run_module("tests.support.web_server", story, cluster.url, cluster.root, fresh=exits_normally)
    assert (ran.code, "Warning" in ran.err, "Task was destroyed" in ran.err) == (0, False, False), ran.err
