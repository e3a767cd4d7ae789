"""The locks of the clients for Python, Node.js and Go, and of `bus-kv lock`, are the same locks."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import pytest
import pytest_asyncio
from nats.aio.msg import Msg

from bus_kv import Client
from bus_kv.coordination.lock import LockKeys
from bus_kv.protocol.codec import encode_cbor
from bus_kv.tools.cli.lock_guard import _children
from tests.clients.programs import Process, call, connected
from tests.support.cluster import Cluster, cluster_on, flush, until
from tests.support.command import DEADLINE_S, Ran, run_module, start_module, until_gone
from tests.support.replicas import NO_DETECTION

pytestmark = pytest.mark.asyncio(loop_scope="module")
OTHERS = ["node", "go"]
LONG_MS, SHORT_MS = 600_000, 4000


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path_factory.mktemp("locks"), groups_at=["m"], **NO_DETECTION) as cluster:
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def db(cluster: Cluster) -> AsyncIterator[Client]:
    async with cluster.client() as db:
        yield db


async def until_queued(db: Client, name: str, count: int) -> None:
    async def has_count() -> bool:
        return await db.count(prefix=LockKeys.of(name).queue) == count

    await until(has_count)


# ---- Node.js and Go ----


async def test_three_languages_take_turns_in_order_of_arrival(cluster: Cluster, db: Client) -> None:
    name, holders, rounds = "50%/é", list[tuple[str, int]](), 5

    async def work(language: str, runner: Process) -> None:
        for _ in range(rounds):
            token = (await call(runner, "lock", name, ttl_ms=LONG_MS))["token"]
            assert (await db.put("occupied", language, if_absent=True)).version
            holders.append((language, token))
            assert "error" not in await call(runner, "guarded_put", "work", language)
            await db.delete("occupied")
            await call(runner, "unlock")

    async with AsyncExitStack() as stack:
        runners = {
            language: await stack.enter_async_context(connected(cluster, language))
            for language in ("go", "python", "node")
        }
        async with asyncio.TaskGroup() as tasks, db.lock(name, ttl_ms=LONG_MS):
            for count, (language, runner) in enumerate(runners.items(), 1):
                tasks.create_task(work(language, runner))
                await until_queued(db, name, count)
    assert [language for language, _ in holders[:3]] == [*runners]
    assert [token for _, token in holders] == sorted({token for _, token in holders})


@pytest.mark.parametrize("language", OTHERS)
async def test_a_waiter_that_gives_up_leaves_the_queue(cluster: Cluster, db: Client, key: str, language: str) -> None:
    async with connected(cluster, language) as runner:
        async with db.lock(key, ttl_ms=LONG_MS):
            assert (await call(runner, "lock", key, ttl_ms=LONG_MS, only_tries=True))["error"] == "LOCK_TIMEOUT"
            assert "error" in await call(runner, "lock", key, ttl_ms=LONG_MS, cancel_after_ms=500)
            await until_queued(db, key, 0)
        assert "token" in await call(runner, "lock", key, ttl_ms=LONG_MS, only_tries=True)


@pytest.mark.parametrize("language", OTHERS)
async def test_a_lock_lives_until_it_is_broken(cluster: Cluster, db: Client, key: str, language: str) -> None:
    holder = LockKeys.of(key).holder
    async with connected(cluster, language) as runner:
        await call(runner, "lock", key, ttl_ms=SHORT_MS)
        first = await db.get(holder)

        async def is_refreshed() -> bool:
            entry = await db.get(holder)
            return entry.version == first.version and entry.expires_at != first.expires_at

        await until(is_refreshed)
        await db.delete(holder)
        async with db.lock(key, ttl_ms=LONG_MS):
            assert (await call(runner, "guarded_put", key, "late"))["error"] == "CONFLICT"
            assert (await call(runner, "wait_lost"))["error"] == "LOCK_LOST"
            await call(runner, "unlock")
            assert (await db.get(holder)).found
    assert not (await db.get(key)).found


@pytest.mark.parametrize("language", OTHERS)
async def test_a_lock_guards_another_keyspace(cluster: Cluster, db: Client, key: str, language: str) -> None:
    await db.create_keyspace(language, group="g2")
    async with connected(cluster, language) as runner:
        await call(runner, "lock", key, ttl_ms=LONG_MS)
        await call(runner, "use", keyspace=language)
        assert "error" not in await call(runner, "guarded_put", key, "held")
        await db.delete(LockKeys.of(key).holder)
        assert (await call(runner, "guarded_put", key, "late"))["error"] == "CONFLICT"
    assert (await db.get(key, keyspace=language)).text == "held"


@pytest.mark.slow
@pytest.mark.parametrize("language", OTHERS)
async def test_a_claim_without_a_reply_counts_and_silence_loses_the_lock(
    cluster: Cluster, key: str, language: str
) -> None:
    root, nats, is_silent = f"{cluster.root}_relay", cluster.bus.client, False

    async def relay(message: Msg) -> None:
        verb = message.subject.removeprefix(root)
        if not is_silent:
            reply = (await nats.request(cluster.root + verb, message.data, timeout=DEADLINE_S)).data
            await message.respond(encode_cbor({"code": "INTERNAL", "message": ""}) if "txn" in verb else reply)

    subscription = await nats.subscribe(f"{root}.>", cb=relay)
    await flush(nats)
    async with connected(cluster, language, root) as runner:
        assert "token" in await call(runner, "lock", key, ttl_ms=SHORT_MS)
        is_silent = True
        lost = await call(runner, "wait_lost")
    await subscription.unsubscribe()
    assert lost["error"] == "LOCK_LOST"


@pytest.mark.slow
@pytest.mark.parametrize("language", OTHERS)
async def test_a_refresh_passes_the_bulk_writes_of_its_client(cluster: Cluster, key: str, language: str) -> None:
    root, nats = f"{cluster.root}_bulk_{language}", cluster.bus.client
    bulk, repeated = set[bytes](), asyncio.Event()

    async def relay(message: Msg) -> None:
        """Answer no bulk write. The client repeats one when it has sent all others that it may."""
        if len(message.data) < 100_000:
            await nats.publish(cluster.root + message.subject.removeprefix(root), message.data, reply=message.reply)
        elif message.data in bulk:
            repeated.set()
        else:
            bulk.add(message.data)

    subscription = await nats.subscribe(f"{root}.>", cb=relay)
    await flush(nats)
    async with connected(cluster, language, root) as runner:
        revision = (await call(runner, "put", key, "held", ttl_ms=LONG_MS))["revision"]
        await call(runner, "load", value="x" * 200_000, callers=60, for_ms=LONG_MS, in_background=True)
        await asyncio.wait_for(repeated.wait(), DEADLINE_S)
        assert "token" in await call(runner, "lock", key, ttl_ms=LONG_MS)
        assert "error" not in await call(runner, "refresh", key, revision=revision, ttl_ms=LONG_MS)
        assert sum(map(len, bulk)) < 5 << 20
    await subscription.unsubscribe()


# ---- the command ----


def env_of(cluster: Cluster) -> dict[str, str]:
    return {"BUS_KV_NATS": cluster.url, "BUS_KV_ROOT": cluster.root}


async def lock(cluster: Cluster, *arguments: str, stdin: bytes = b"") -> Ran:
    return await run_module("bus_kv", "lock", *arguments, env=env_of(cluster), stdin=stdin)


@asynccontextmanager
async def job(cluster: Cluster, name: str, script: str, ttl: str = "10m") -> AsyncIterator[tuple[Process, int]]:
    """Run a script under a lock. Yield `bus-kv lock`, and the number that the script prints first."""
    process = await start_module("bus_kv", "lock", name, "--ttl", ttl, "--", "sh", "-c", script, env=env_of(cluster))
    try:
        assert process.stdout is not None
        async with asyncio.timeout(DEADLINE_S):
            yield process, int(await process.stdout.readline())
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def test_the_command_gets_input_and_token_and_gives_its_status(cluster: Cluster, db: Client, key: str) -> None:
    for _ in range(2):
        ran = await lock(
            cluster, key, "--no-wait", "--", "sh", "-c", "cat; echo $BUS_KV_LOCK_TOKEN; exit 7", stdin=b"#"
        )
        token = await anext(int(p.value.split()[0]) async for p in db.history(LockKeys.of(key).holder) if p.value)
        assert (ran.code, ran.text, ran.err) == (7, f"#{token}\n", "")
    for status, *program in ((127, "no-such-program"), (126, "/"), (137, "sh", "-c", "kill -9 $$")):
        assert (await lock(cluster, key, "--no-wait", "--", *program)).code == status


async def test_a_busy_lock_has_a_status_of_its_own(cluster: Cluster, db: Client, key: str) -> None:
    async with db.lock(key, ttl_ms=LONG_MS):
        for status, *options in ((75, "--no-wait"), (75, "--timeout", "200ms"), (0, "--no-wait", "--busy-status", "0")):
            while "not answered in time" in (ran := await lock(cluster, key, *options, "--", "echo", "ran")).err:
                pass  # the machine is busy
            assert (ran.code, ran.text, "LOCK_TIMEOUT" in ran.err) == (status, "", status != 0)
        waiter = asyncio.create_task(lock(cluster, key, "--", "echo", "ran"))
        await until_queued(db, key, 1)
    assert (await waiter).text == "ran\n"


@pytest.mark.slow
async def test_a_signal_reaches_the_group_and_the_lock_outlasts_it(
    cluster: Cluster, db: Client, key: str, tmp_path: Path
) -> None:
    os.mkfifo(gate := tmp_path / "gate")
    script = f"(trap 'cat {gate}; exit' TERM; echo $$; while :; do sleep 1; done) 2>/dev/null & wait"
    async with job(cluster, key, script) as (process, leader):
        process.terminate()
        await until_gone(leader)
        with await asyncio.to_thread(gate.open, "w") as writer:
            assert (await db.get(LockKeys.of(key).holder)).found
            writer.write("cleaned up")
        assert (await process.communicate())[0] == b"cleaned up"
        assert process.returncode == 128 + signal.SIGTERM
    assert not (await db.get(LockKeys.of(key).holder)).found


def child_of(pid: int) -> int:
    return _children()[pid][0]


RARE_FAULTS = ["stopped", "holder killed", "guard killed", "guard stopped"]


@pytest.mark.parametrize("fault", ["broken", "killed", *[pytest.param(f, marks=pytest.mark.slow) for f in RARE_FAULTS]])
async def test_no_process_of_the_command_outlives_the_lock(cluster: Cluster, db: Client, key: str, fault: str) -> None:
    script = """timeout 600 sh -c 'trap "" TERM; sleep 600 & echo $!; wait' & wait"""  # timeout starts a process group
    async with job(cluster, key, script, ttl=f"{SHORT_MS}ms") as (process, grandchild):
        launcher, guard = process.pid, child_of(holder := child_of(process.pid))
        victims = {"broken": [], "killed": [launcher], "stopped": [launcher, holder], "holder killed": [holder]}
        for pid in victims.get(fault, [guard]):
            os.kill(pid, signal.SIGKILL if "killed" in fault else signal.SIGSTOP)
        if fault in ("broken", "guard stopped"):
            await db.delete(LockKeys.of(key).holder)
        await until_gone(grandchild)
        for pid in victims[fault] if fault == "stopped" else ():
            os.kill(pid, signal.SIGCONT)
        assert b"LOCK_LOST" in (await process.communicate())[1]
        assert process.returncode == (-signal.SIGKILL if fault == "killed" else 76)


@pytest.mark.slow
async def test_a_background_process_does_not_outlive_the_lock(cluster: Cluster, db: Client, key: str) -> None:
    ran = await lock(cluster, key, "--ttl", "10s", "--", "sh", "-c", "sleep 600 >/dev/null 2>&1 & echo $!")
    await db.delete(LockKeys.of(key).holder)
    await until_gone(int(ran.text))


@pytest.mark.slow
@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGKILL, -9)])
async def test_a_signal_makes_a_waiter_leave(cluster: Cluster, db: Client, key: str, number: int, code: int) -> None:
    async with db.lock(key, ttl_ms=LONG_MS):
        waiter = await start_module("bus_kv", "lock", key, "--ttl", "10m", "--", "echo", "ran", env=env_of(cluster))
        await until_queued(db, key, 1)
        waiter.send_signal(number)
        assert ((await waiter.communicate())[0], waiter.returncode) == (b"", code)
        await until_queued(db, key, 0)
