"""The locks of all clients across a restore, in an outage, and with the keys that release 0.3.0 has left."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

import bus_kv
from bus_kv import Client, LockTimeout
from bus_kv.errors import PreconditionFailed, ShardUnavailable
from bus_kv.knobs import Knobs
from bus_kv.tools.backup.folder import Folder
from bus_kv.tools.backup.moment import Moment
from bus_kv.tools.backup.restore import restore
from bus_kv.tools.backup.take import Backup
from tests.clients.programs import LANGUAGES, call, connected
from tests.support.cluster import Cluster, cluster_on, unique, until
from tests.support.replicas import NO_DETECTION
from tests.support.slow import slow

pytestmark = pytest.mark.asyncio(loop_scope="module")
LONG_MS = 600_000
PYTHON_FIRST = ["python", slow("node"), slow("go")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path_factory.mktemp("locks"), **NO_DETECTION) as cluster:
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def db(cluster: Cluster) -> AsyncIterator[Client]:
    async with cluster.client() as db:
        yield db


@pytest_asyncio.fixture(loop_scope="module")
async def space(db: Client) -> str:
    await db.create_keyspace(name := unique("k"))
    return name


async def token_of(db: Client, space: str, name: str = "job") -> int:
    async with db.lock(name, ttl_ms=LONG_MS, timeout_s=0, keyspace=space) as lock:
        return lock.token


async def until_keys(db: Client, space: str, count: int, prefix: str = "_lock/") -> None:
    async def has_count() -> bool:
        return await db.count(prefix=prefix, keyspace=space) == count

    await until(has_count)


# ---- what stays ----


@pytest.mark.parametrize("language", PYTHON_FIRST)
async def test_no_key_stays_for_a_name(cluster: Cluster, db: Client, space: str, language: str) -> None:
    async with connected(cluster, language, keyspace=space) as runner:
        for order in range(5):
            token = (await call(runner, "lock", f"order/{order}", ttl_ms=LONG_MS))["token"]
            await call(runner, "unlock")
        await until_keys(db, space, 1)
    async with db.lock("order/4", ttl_ms=LONG_MS, keyspace=space) as expiring:
        await db.touch("_lock/order%2F4/holder", 1, keyspace=space)
        await until_keys(db, space, 1)
        assert token < expiring.token < await token_of(db, space, "order/4")


@pytest.mark.parametrize("language", PYTHON_FIRST)
async def test_tokens_rise_past_those_of_0_3_0(cluster: Cluster, db: Client, space: str, language: str) -> None:
    old = {"_lock/job/token": str(10**15), "_lock/job/ticket": "9", "_lock/b/token": "2", "_lock/c/ticket": "1"}
    await db.put_many(old, keyspace=space)
    async with connected(cluster, language, keyspace=space) as runner:
        token = (await call(runner, "lock", "job", ttl_ms=LONG_MS))["token"]
        assert int((await db.get("_lock/job/token", keyspace=space)).text or "") == token > 10**15
        ran = await cluster.command("upgrade", "locks", "--keyspace", space)
        assert (ran.code, "deleted 4 keys" in ran.text) == (0, True), ran.err
        assert [e.key async for e in db.scan(keyspace=space)] == [b"_lock/counter", b"_lock/job/holder"]
        await call(runner, "unlock")
        assert (await call(runner, "lock", "job", ttl_ms=LONG_MS))["token"] > token


# ---- restores ----


async def back_up(db: Client, space: str, path: Path) -> None:
    backup = Backup(db, Folder(str(path)), print)
    await backup.plan([space])
    await backup.take(lambda _rows: None)


async def replace(db: Client, space: str, path: Path) -> None:
    folder = Folder(str(path))
    await restore(db, Moment(folder, None, print), {space: space}, replace=True, advance=lambda *_: None)


async def test_tokens_rise_across_restores_and_no_old_holder_returns(db: Client, space: str, tmp_path: Path) -> None:
    async with asyncio.TaskGroup() as tasks, db.lock("job", ttl_ms=LONG_MS, keyspace=space):
        waiter = tasks.create_task(db.lock("job", keyspace=space).acquire())
        await until_keys(db, space, 1, "_lock/job/queue/")
        await back_up(db, space, tmp_path)
        waiter.cancel()
        await until_keys(db, space, 0, "_lock/job/queue/")
    for _ in range(2):
        await db.incr("_lock/counter", 10**9, keyspace=space)  # as after that many locks
        before = await token_of(db, space)
        await until_keys(db, space, 0, "_lock/job/holder")
        await replace(db, space, tmp_path)
        assert await token_of(db, space) > before


@pytest.mark.parametrize("language", PYTHON_FIRST)
async def test_a_restore_frees_a_lock_only_when_its_holder_has_stopped(
    cluster: Cluster, db: Client, space: str, tmp_path: Path, language: str
) -> None:
    await back_up(db, space, tmp_path)
    async with connected(cluster, language, keyspace=space) as runner:
        token = (await call(runner, "lock", "job", ttl_ms=LONG_MS))["token"]
        held = await db.get("_lock/job/holder", keyspace=space)
        await replace(db, space, tmp_path)
        with pytest.raises(LockTimeout):
            await token_of(db, space)
        assert (await db.get("_lock/job/holder", keyspace=space)).expires_at == held.expires_at
        assert "error" in await call(runner, "guarded_put", "work", "from before the restore")
        await call(runner, "unlock")
        await until_keys(db, space, 0, "_lock/job/holder")
    assert await token_of(db, space) > token


@pytest.mark.slow
@pytest.mark.parametrize("language", LANGUAGES)
async def test_the_last_step_of_a_restore_delays_acquisitions_and_releases(
    cluster: Cluster, db: Client, space: str, tmp_path: Path, language: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    rename = db.reveal_keyspaces

    async def rename_late(*arguments: Any, **options: Any) -> object:
        assert (await call(runner, "lock", "other", ttl_ms=LONG_MS, only_tries=True))["error"] == "SHARD_UNAVAILABLE"
        await call(runner, "unlock")
        return await rename(*arguments, **options)

    await back_up(db, space, tmp_path)
    monkeypatch.setattr(db, "reveal_keyspaces", rename_late)
    async with connected(cluster, language, keyspace=space) as runner:
        await call(runner, "lock", "job", ttl_ms=LONG_MS)
        await replace(db, space, tmp_path)
        await until_keys(db, space, 0)


async def test_a_restore_that_fails_leaves_locks_usable(
    db: Client, space: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object, **__: object) -> None:
        raise PreconditionFailed("a group has stopped")

    await back_up(db, space, tmp_path)
    monkeypatch.setattr(db, "reveal_keyspaces", refuse)
    async with db.lock("job", ttl_ms=LONG_MS, keyspace=space):
        held = await db.get("_lock/job/holder", keyspace=space)
        with pytest.raises(PreconditionFailed, match="has stopped"):
            await replace(db, space, tmp_path)
        assert (await db.get("_lock/job/holder", keyspace=space)).expires_at == held.expires_at
    await until_keys(db, space, 1)
    assert await token_of(db, space)


# ---- outages ----


@pytest.mark.parametrize("language", PYTHON_FIRST)
async def test_the_timeout_of_a_lock_holds_in_an_outage(cluster: Cluster, language: str) -> None:
    """The client's own timeout is longer than the test waits."""
    async with connected(cluster, language, timeout_ms=LONG_MS) as runner:
        await call(runner, "get", "anything")
        cluster.pause("n1")
        try:
            assert (await call(runner, "lock", "job", ttl_ms=LONG_MS, wait_ms=100))["error"] == "SHARD_UNAVAILABLE"
        finally:
            cluster.resume("n1")


@pytest.mark.slow
async def test_an_observer_that_begins_in_an_outage_waits(cluster: Cluster, db: Client) -> None:
    async with (
        db.election("boss", ttl_ms=LONG_MS).campaign("me") as lock,
        bus_kv.connect(cluster.url, root=cluster.root, knobs=Knobs(client_timeout_s=1)) as hasty,
    ):
        cluster.pause("n1")
        try:
            first = asyncio.ensure_future(anext(hasty.election("boss").observe()))
            for _ in range(2):  # so the observer's first request has failed too
                with pytest.raises(ShardUnavailable):
                    await hasty.watch("anything")
        finally:
            cluster.resume("n1")
        assert await first == bus_kv.Leader(b"me", lock.token)
