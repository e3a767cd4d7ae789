"""Locks, elections and sessions in the asyncio client. tests/simulation/test_locks.py has the orders of events."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest

from bus_kv import Client, Leader, LockLost, LockTimeout, SessionLost, Transaction
from bus_kv.errors import (
    ClientClosed,
    Conflict,
    KeyspaceUnknown,
    MalformedRequest,
    PreconditionFailed,
    ShardUnavailable,
)
from tests.support.cluster import cluster_on, until
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from tests.support.cluster import Cluster

LONG_MS = 600_000
"""A TTL that no busy machine misses, and that no test waits for."""


async def test_locks_elections_and_sessions(nats_url: str, tmp_path: Path) -> None:
    """The cases share a cluster, in which the keys of a lock are in two groups."""
    cases: list[Callable[[Client], Awaitable[None]]] = [
        waiters_get_the_lock_in_order_of_arrival,
        a_waiter_that_gives_up_leaves_nothing,
        a_cancellation_at_any_moment_leaves_nothing,
        names_do_not_collide,
        a_transaction_commits_only_under_the_lock,
        a_lost_lock_cancels_its_block,
        a_blocked_event_loop_loses_the_lock,
        mistakes_are_refused,
        a_hash_keyspace_at_one_has_locks_too,
        observers_see_each_leader,
        the_keys_of_a_session_end_together,
        a_session_leaves_the_writes_of_others_alone,
    ]
    async with (
        cluster_on(nats_url, tmp_path, groups_at=["_lock/job/q"], **NO_DETECTION) as cluster,
        cluster.client() as db,
    ):
        for case in cases:
            await case(db)
        await closing_the_client_ends_everything(db, cluster)


async def keys(db: Client, prefix: str = "_lock/job/") -> list[str]:
    return [entry.key.decode().removeprefix(prefix) async for entry in db.scan(prefix=prefix)]


async def until_queued(db: Client, count: int, keyspace: str = "default") -> None:
    async def are_queued() -> bool:
        return await db.count(prefix="_lock/job/queue/", keyspace=keyspace) == count

    await until(are_queued)


async def waiters_get_the_lock_in_order_of_arrival(db: Client, keyspace: str = "default") -> None:
    held: list[tuple[int, int]] = []

    async def work(number: int) -> None:
        async with db.lock("job", ttl_ms=LONG_MS, keyspace=keyspace) as lock:
            held.append((number, lock.token))

    async with asyncio.TaskGroup() as waiters, db.lock("job", ttl_ms=LONG_MS, keyspace=keyspace) as first:
        for number in range(5):
            waiters.create_task(work(number))
            await until_queued(db, number + 1, keyspace)
        assert (first.is_held, held) == (True, [])
    assert held == [*enumerate(sorted({token for _, token in held if token > first.token}))]
    assert len(held) == 5
    assert not first.is_held


async def a_waiter_that_gives_up_leaves_nothing(db: Client) -> None:
    async def acquire(timeout_s: float) -> None:
        while True:
            with suppress(ShardUnavailable):  # on a busy machine, no reply may come in time
                return await db.lock("job", timeout_s=timeout_s).acquire()

    async with db.lock("job", ttl_ms=LONG_MS, timeout_s=0):
        for timeout_s in (0, 0.1):
            with pytest.raises(LockTimeout, match="'job' is held"):
                await acquire(timeout_s)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(db.lock("job").acquire(), 0.1)
        await until_queued(db, 0)


async def a_cancellation_at_any_moment_leaves_nothing(db: Client) -> None:
    async def work() -> None:
        async with db.lock("job", ttl_ms=LONG_MS):
            pass

    async def is_clean() -> bool:
        return await keys(db) == []

    for delay_ms in range(30):
        task = asyncio.create_task(work())
        await asyncio.sleep(delay_ms / 1000)
        task.cancel()
        await asyncio.wait([task])
        await until(is_clean)


async def names_do_not_collide(db: Client) -> None:
    locks = [db.lock(name, ttl_ms=LONG_MS, timeout_s=0) for name in ("a", "a/queue", "a%2Fqueue", "a/holder", "ä b")]
    for lock in locks:
        await lock.acquire()
    assert all(lock.is_held for lock in locks)
    assert (await db.get("_lock/a%252Fqueue/holder")).found
    for lock in locks:
        await lock.release()


async def a_transaction_commits_only_under_the_lock(db: Client) -> None:
    lock, runs = db.lock("job", ttl_ms=LONG_MS), 0
    await lock.acquire()

    async def write(tx: Transaction) -> None:
        nonlocal runs
        runs += 1
        tx.require(lock)
        tx.put("report", str(runs))

    await db.run(write)
    other = db.transaction()
    other.require(lock)
    other.put("report", "never", if_version=None)
    with pytest.raises(Conflict):
        await other.commit()
    assert lock.is_held, "the conflict had another cause"

    only_required = db.transaction()
    only_required.require(lock)
    await db.delete("_lock/job/holder")
    async with db.lock("job", ttl_ms=LONG_MS):
        assert lock.is_held, "it cannot know yet"
        with pytest.raises(LockLost, match="changed by someone else"):
            await db.run(write)
        with pytest.raises(LockLost):
            await only_required.commit()
        assert (runs, (await db.get("report")).text, lock.is_held) == (2, "1", False)
        await lock.release()
        assert "holder" in await keys(db), "a release deletes only its own version"


async def a_lost_lock_cancels_its_block(db: Client) -> None:
    async def work(cause: Callable[[], Awaitable[object]]) -> None:
        async with db.lock("job", ttl_ms=2000):
            await cause()
            await asyncio.Event().wait()

    with pytest.raises(LockLost):
        await work(lambda: db.delete("_lock/job/holder"))
    task = asyncio.current_task()
    assert task is not None
    assert not task.cancelling()


async def a_blocked_event_loop_loses_the_lock(db: Client) -> None:
    async def work() -> None:
        async with db.lock("job", ttl_ms=1000) as lock:
            time.sleep(0.9)  # noqa: ASYNC251
            seen.append(lock.is_held)

    seen: list[bool] = []
    with pytest.raises(LockLost, match="no refresh has succeeded for 900 ms"):
        await work()
    assert True not in seen
    await asyncio.sleep(0)  # no cancellation arrives after the block


async def mistakes_are_refused(db: Client) -> None:
    for name, ttl_ms in (("", 1000), ("x" * 1001, 1000), ("job", 5)):
        with pytest.raises(MalformedRequest):
            db.lock(name, ttl_ms=ttl_ms)
    with pytest.raises(KeyspaceUnknown):
        await db.lock("job", keyspace="missing").acquire()
    with pytest.raises(LockLost, match="has not begun"):
        db.transaction().require(db.lock("job"))
    async with db.lock("job", ttl_ms=LONG_MS) as lock:
        with pytest.raises(RuntimeError, match="get a new one"):
            await lock.acquire()
        assert lock.is_held
        await lock.release()
    await db.put("_lock/damaged/token", "many")
    with pytest.raises(PreconditionFailed, match="not a number"):
        await db.lock("damaged").acquire()


async def a_hash_keyspace_at_one_has_locks_too(db: Client) -> None:
    await db.create_keyspace("hashed", policy="hash", shards=4, consistency="one", default_ttl_ms=LONG_MS)
    await waiters_get_the_lock_in_order_of_arrival(db, "hashed")
    async for counter in db.scan(keyspace="hashed"):
        assert (counter.expires_at or 0) / 1000 > time.time() + 10**9, "it outlives the default TTL"
    async with db.lock("job", ttl_ms=LONG_MS, keyspace="hashed") as lock, db.transaction() as tx:
        tx.require(lock)
        tx.put("report", "from another keyspace")
    handle = db.keyspace("hashed", type=list[int])
    async with handle.lock("job", ttl_ms=LONG_MS) as lock, handle.session(LONG_MS) as session:
        await session.put("ports", [80, 443])
        async with handle.transaction() as typed:
            typed.require(lock)
            assert (await typed.get("ports")).value == [80, 443]


async def observers_see_each_leader(db: Client) -> None:
    first, second = db.election("boss", ttl_ms=LONG_MS), db.election("boss", ttl_ms=LONG_MS)
    leaders, old, new = first.observe(), first.campaign("host a"), second.campaign(b"\xff")
    assert await anext(leaders) is await first.leader() is None

    async def lead() -> None:
        async with old:
            await asyncio.Event().wait()

    leading = asyncio.create_task(lead())
    seen = [await anext(leaders), await second.leader(), await anext(second.observe())]
    assert seen == [Leader(b"host a", old.token)] * 3
    campaign = asyncio.create_task(new.acquire())
    await first.resign()
    with pytest.raises(LockLost, match="given up"):
        await leading
    await campaign
    await second.resign()
    assert [await anext(leaders) for _ in range(3)] == [None, Leader(b"\xff", new.token), None]


async def the_keys_of_a_session_end_together(db: Client) -> None:
    async def expiries() -> set[int | None]:
        return {entry.expires_at async for entry in db.scan(prefix="up/")}

    async with db.session(LONG_MS) as session:
        await session.put("0/in another group", "")
        await session.put_many({f"up/{i}": "" for i in range(600)})
        await asyncio.gather(session.put("up/late", ""), session.put("up/0", "again"), session.delete("up/1"))
        assert len(await expiries()) == 1
        with pytest.raises(PreconditionFailed):
            await session.put("up/0", "", if_absent=True)
        with pytest.raises(MalformedRequest, match="at most 1000 keys"):
            await session.put_many({f"up/more/{i}": "" for i in range(500)})
        assert (await db.count(prefix="up/"), session.is_alive) == (600, True)
    assert await keys(db, "up/") == await keys(db, "0/") == []
    with pytest.raises(SessionLost):
        await session.put("up/0", "")

    watch = await db.watch("up/")
    async with db.session(3000) as session:
        await session.put("up/beating", "")
        first = await expiries()

        async def has_refreshed() -> bool:
            return await expiries() != first

        await until(has_refreshed)
    assert [(await anext(watch)).op for _ in range(2)] == ["put", "delete"], "a refresh round tells no watcher"


async def a_session_leaves_the_writes_of_others_alone(db: Client) -> None:
    async def work() -> None:
        async with db.session(LONG_MS) as session:
            await session.put_many({"up/mine": "", "up/taken": ""})
            await db.put("up/taken", "by another")
            await session.put("up/third", "")  # a refresh round
            await asyncio.Event().wait()

    with pytest.raises(SessionLost, match="'up/taken' has expired, or was changed"):
        await work()
    assert await keys(db, "up/") == ["taken"]
    await db.delete("up/taken")


async def closing_the_client_ends_everything(db: Client, cluster: Cluster) -> None:
    closing, is_held = await cluster.client(), asyncio.Event()

    async def hold() -> None:
        async with closing.lock("job", ttl_ms=LONG_MS):
            is_held.set()
            await asyncio.Event().wait()

    holder = asyncio.create_task(hold())
    await is_held.wait()
    waiter = asyncio.create_task(closing.lock("job").acquire())
    session, without_block = closing.session(LONG_MS), closing.lock("other", ttl_ms=LONG_MS)
    await asyncio.gather(session.open(), without_block.acquire(), until_queued(db, 1))
    await session.put("up/closing", "")
    await closing.close()
    outcomes = await asyncio.gather(holder, waiter, return_exceptions=True)
    assert [*map(type, outcomes)] == [LockLost, ClientClosed]
    assert (await keys(db), await keys(db, "up/")) == ([], [])
    assert await without_block.wait_lost()
    assert (await db.get("_lock/other/holder")).found, "code that was not cancelled may still rely on it"
