"""Handles and mirrors: typed values in every kind of call, values that do not fit, `update`, gaps and outages."""

from __future__ import annotations

import asyncio
import threading
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pydantic
import pytest
import pytest_asyncio

import bus_kv
from bus_kv import Client, Conflict, HandleTransaction, KeyspaceHandle, PreconditionFailed, ValueMismatch
from bus_kv.errors import KeyspaceUnknown, ShardUnavailable
from tests.support.cluster import Cluster, cluster_on, unique, until
from tests.support.command import DEADLINE_S
from tests.support.replicas import FAST_DETECTION, NO_DETECTION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable
    from pathlib import Path

pytestmark = pytest.mark.asyncio(loop_scope="module")


@dataclass
class Order:
    item: str
    amount: int = 1


class Account(pydantic.BaseModel):
    limit: int = pydantic.Field(0, serialization_alias="creditLimit")


TEA, RICE, BAD = Order("tea"), Order("rice", 2), '{"item":"tea","amount":"many"}'
NEVER_S = 1e6


async def until_true(condition: Callable[[], bool]) -> None:
    async def holds() -> bool:
        return condition()

    await until(holds)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("handles")
    async with cluster_on(nats_url, folder, nodes=3, groups_at=["m"], **NO_DETECTION) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def db(shared: Cluster) -> AsyncIterator[Client]:
    async with shared.client() as client:
        yield client


@pytest_asyncio.fixture(loop_scope="module")
async def orders(db: Client) -> KeyspaceHandle[Order]:
    await db.create_keyspace(name := unique("orders"), split_at=["m"])
    return db.keyspace(name, type=Order)


# ---- values ----


async def test_every_read_and_write_has_the_keyspace_and_the_type(db: Client, orders: KeyspaceHandle[Order]) -> None:
    watch = await orders.watch()
    receipt = await orders.put("a", RICE, if_absent=True)
    with pytest.raises(PreconditionFailed):
        await orders.put("a", TEA, if_absent=True)
    await orders.put("a", TEA, if_version=receipt.version, request_id=db.new_request_id())
    await orders.put_many({"z": RICE}, ttl_ms=600_000)

    assert (await db.get("a", keyspace=orders.name)).value == b'{"item":"tea","amount":1}'
    assert not await db.get("a")
    assert not await orders.get("b")
    assert (await orders.get("z")).expires_at
    assert [entry.value for entry in await orders.get_many(["a", "b", "z"])] == [TEA, None, RICE]
    assert [entry.value for entry in await orders.snapshot(["a", "z"])] == [TEA, RICE]
    assert [entry.value async for entry in orders.scan(reverse=True, page_size=1)] == [RICE, TEA]
    assert [(entry.key, entry.value) async for entry in orders.scan(prefix="a", keys_only=True)] == [(b"a", None)]
    assert [row.n for row in await orders.sql("SELECT count(*) AS n FROM kv")] == [await orders.count()] == [2]

    results = await orders.batch([{"op": "put", "key": "b", "value": RICE}, {"op": "get", "key": "b"}], atomic=True)
    assert results[1]["value"] == RICE
    await orders.delete("a")
    assert [past.value async for past in orders.history("a")] == [None, TEA, RICE]
    changes = [await anext(watch) for _ in range(5)]
    assert [change.value for change in changes if change.key == b"a"] == [RICE, TEA, None]
    assert (await anext(orders.watch(since=changes[0].cursor))).version != changes[0].version
    with pytest.raises(TypeError, match="leave out keyspace"):
        await orders.get("a", keyspace="default")


async def test_a_transaction_spans_the_keyspaces_of_two_handles(db: Client, orders: KeyspaceHandle[Order]) -> None:
    totals, key = db.keyspace("default", type=int), unique("total")

    async def order(tx: HandleTransaction[Order]) -> Order | None:
        tx.put("a", RICE)
        totals.within(tx).put(key, RICE.amount)
        return (await tx.get("a")).value

    assert await orders.run(order) == RICE
    assert (await totals.incr(key)).value == (await totals.get(key)).value == 3

    tx = orders.transaction()
    assert (await totals.within(tx).get(key)).value == 3
    tx.delete("a")
    await totals.put(key, 0)
    with pytest.raises(Conflict):
        await tx.commit()
    async with db.transaction() as whole:
        assert [entry.value for entry in await orders.within(whole).get_many(["a"])] == [RICE]
        orders.within(whole).delete("a")
    assert not await orders.get("a")


async def test_a_value_that_does_not_fit_fails_only_its_own_read(db: Client, orders: KeyspaceHandle[Order]) -> None:
    await orders.put_many({"a": TEA, "c": RICE})
    await db.keyspace(orders.name).put("b", BAD)
    watch = orders.watch(values=True)
    for results in (
        [entry async for entry in orders.scan()],
        await orders.get_many(["a", "b", "c"]),
        [await anext(watch) for _ in range(3)],
    ):
        with pytest.raises(ValueMismatch, match="field `amount` of key 'b' does not fit Order"):
            _ = results[1].value
        assert (results[0].value, results[1].text, results[2].value) == (TEA, BAD, RICE)
    got = await orders.batch([{"op": "get", "key": "b"}, {"op": "get", "key": "c"}])
    assert (got[0]["code"], got[1]["value"]) == ("VALUE_MISMATCH", RICE)

    await orders.put("b", RICE, if_version=(await orders.get("b")).version)
    assert (await anext(watch)).value == RICE
    with pytest.raises(ValueMismatch, match="field `amount` of key 'e'"):
        await orders.put_many({"d": TEA, "e": Order("tea", "many")})  # type: ignore[arg-type]
    assert await orders.count() == 3


async def test_every_write_refuses_a_value_that_would_come_back_different(db: Client, key: str) -> None:
    accounts, account = db.keyspace("default", type=Account), Account(limit=500)

    async def work(tx: HandleTransaction[Account]) -> None:
        tx.put(key, account)

    async with accounts.session(600_000) as session:
        errors = await asyncio.gather(
            accounts.put(key, account),
            accounts.put_many({key: account}),
            accounts.batch([{"op": "put", "key": key, "value": account}]),
            accounts.update(key, lambda _: account),
            accounts.run(work),
            session.put(key, account),
            return_exceptions=True,
        )
        assert [isinstance(error, ValueMismatch) and error.field for error in errors] == ["limit"] * 6
        assert not await accounts.get(key)


# ---- update ----


async def test_an_update_keeps_the_fields_of_a_newer_program(db: Client, key: str) -> None:
    await db.put(key, '{"item":"tea","amount":1,"gift":true}')
    assert await db.keyspace("default", type=Order).update(key, lambda _: Order("tea", 2)) == Order("tea", 2)
    assert (await db.get(key)).text == '{"item":"tea","amount":2,"gift":true}'


async def test_no_update_of_several_clients_is_lost(shared: Cluster, db: Client, key: str) -> None:
    async with shared.client() as other:
        handles = [client.keyspace("default", type=int) for client in (db, other)] * 15
        values = await asyncio.gather(*[h.update(key, lambda n: (n or 0) + 1, timeout_s=DEADLINE_S) for h in handles])
    assert sorted(values) == [*range(1, 31)]


@pytest.mark.slow
async def test_sixteen_clients_need_few_attempts_on_one_key(shared: Cluster, db: Client, key: str) -> None:
    attempts = 0

    def add_one(count: int | None) -> int:
        nonlocal attempts
        attempts += 1
        return (count or 0) + 1

    async def add() -> None:
        async with shared.client() as client:
            for _ in range(25):
                await client.keyspace("default", type=int).update(key, add_one, timeout_s=DEADLINE_S)

    await asyncio.gather(*[add() for _ in range(16)])
    assert (await db.get(key)).text == "400"
    assert attempts <= 3 * 400


async def test_an_update_runs_again_after_a_change_and_keeps_the_expiry(orders: KeyspaceHandle[Order]) -> None:
    seen: list[Order | None] = []

    async def double(order: Order | None) -> Order:
        seen.append(order)
        if order is None:
            await orders.put("a", RICE, expires_at=2**42)
        return Order("rice", 2 * (order or TEA).amount)

    assert await orders.update("a", double) == Order("rice", 4)
    assert (seen, (await orders.get("a")).expires_at) == ([None, RICE], 2**42)
    await orders.update("a", double, ttl_ms=600_000)
    assert ((await orders.get("a")).expires_at or 2**42) < 2**42


async def test_an_update_that_fails_writes_nothing(orders: KeyspaceHandle[Order]) -> None:
    async def disturb(_: Order | None) -> Order:
        await orders.put("a", TEA)
        return RICE

    with pytest.raises(Conflict, match="kept changing"):
        await orders.update("a", disturb, timeout_s=0)
    with pytest.raises(PreconditionFailed):  # the function's own error is no reason to repeat it
        await orders.update("a", lambda _: orders.put("a", RICE, if_absent=True))  # type: ignore[arg-type, return-value]
    with pytest.raises(ValueMismatch):  # a forgotten `return`
        await orders.update("a", lambda _: None)  # type: ignore[arg-type, return-value]
    assert (await orders.get("a")).value == TEA


# ---- mirrors ----


async def test_a_mirror_follows_its_prefix(db: Client, orders: KeyspaceHandle[Order]) -> None:
    await orders.put_many({f"a/{i}": TEA for i in range(2500)} | {"b": TEA})
    async with orders.mirror("a/", sync_interval_s=NEVER_S) as mirror:
        assert (len(mirror), mirror["a/7"], mirror[b"a/7"], mirror.get("b")) == (2500, TEA, TEA, None)
        begun = iter(mirror.items())
        await orders.delete_prefix("a/")
        await orders.put_many({"a/1": RICE, b"a/\xff": TEA})
        await orders.put("a/brief", TEA, ttl_ms=1)
        await until_true(lambda: mirror == {"a/1": RICE, "a/\udcff": TEA})
        assert len([*begun]) == 2500
    assert not [task for task in asyncio.all_tasks() if "mirror" in task.get_name()]
    with pytest.raises(KeyspaceUnknown):
        await db.keyspace("unknown").mirror().__aenter__()


@pytest.mark.parametrize("policy", ["range", "hash"])
async def test_sync_waits_for_earlier_writes_while_one_group_is_never_quiet(db: Client, policy: str) -> None:
    name = "default"
    if policy == "hash":
        await db.create_keyspace(name := unique("hashed"), policy="hash", shards=4)
    numbers = db.keyspace(name, type=int)

    async def write_forever() -> None:
        while True:
            await numbers.incr("a-busy")

    writer = asyncio.create_task(write_forever())
    async with numbers.mirror(sync_interval_s=NEVER_S) as mirror:
        for i in range(10):
            await numbers.put("z-quiet", i)
            before = time.monotonic()
            await mirror.sync(DEADLINE_S)
            assert mirror["z-quiet"] == i
            assert mirror.stale_s <= time.monotonic() - before
    writer.cancel()


async def test_a_mirror_keeps_the_last_good_value_even_across_a_gap(db: Client, orders: KeyspaceHandle[Order]) -> None:
    await orders.put_many({"a": TEA, "z": TEA})
    await db.put("b", BAD, keyspace=orders.name)
    async with orders.mirror() as mirror:
        await db.put("a", BAD, keyspace=orders.name)
        await mirror.sync(DEADLINE_S)
        assert mirror == {"a": TEA, "z": TEA}
        assert {key: error.field for key, error in mirror.errors.items()} == {"a": "amount", "b": "amount"}

        await db.delete_shard((await orders.delete("y")).shard, force=True)  # no watcher hears of "z"
        await orders.put("c", RICE)
        await mirror.sync(DEADLINE_S)
        assert mirror == {"a": TEA, "c": RICE}

        await orders.put("a", RICE)
        await orders.delete("b")
        await mirror.sync(DEADLINE_S)
        assert (dict(mirror), mirror.errors) == ({"a": RICE, "c": RICE}, {})

        await db.delete_keyspace(orders.name, force=True)
        with pytest.raises(KeyspaceUnknown):
            await mirror.sync(DEADLINE_S)
        await db.create_keyspace(orders.name)
        await orders.put("new", TEA)
        await until_true(lambda: mirror == {"new": TEA})


async def test_a_mirror_admits_that_it_may_be_stale_while_only_followers_answer(
    shared: Cluster, orders: KeyspaceHandle[Order]
) -> None:
    primary = await shared.primary((await orders.put("a", TEA)).shard)
    async with orders.mirror(sync_interval_s=0.01) as mirror:
        shared.pause(primary)
        paused = time.monotonic()
        try:
            with pytest.raises(ShardUnavailable):
                await mirror.sync(0.5)
            assert time.monotonic() - paused <= mirror.stale_s
            assert mirror == {"a": TEA}
        finally:
            shared.resume(primary)
        resumed = time.monotonic()
        await until_true(lambda: mirror.stale_s < time.monotonic() - resumed)


async def test_a_mirror_survives_a_failover(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, **FAST_DETECTION) as cluster, cluster.client() as db:
        numbers = db.keyspace("default", type=int)
        async with numbers.mirror(sync_interval_s=0.05) as mirror:
            cluster.kill(await cluster.primary())
            await numbers.put("a", 1)
            written = time.monotonic()
            await until_true(lambda: mirror.stale_s < time.monotonic() - written)
            assert mirror == {"a": 1}


async def test_a_mirror_follows_a_shard_that_moves(db: Client, orders: KeyspaceHandle[Order]) -> None:
    async with orders.mirror(sync_interval_s=NEVER_S) as mirror:
        for amount, group in enumerate(["g1", "g2", "g1"]):
            await db.move_shard((await orders.put("z", TEA)).shard, group)
            await mirror.sync(DEADLINE_S)
            await orders.put("z", Order("tea", amount))
            await mirror.sync(DEADLINE_S)
            assert mirror == {"z": Order("tea", amount)}


# ---- without asyncio ----


async def test_the_blocking_client_has_the_same(shared: Cluster, orders: KeyspaceHandle[Order]) -> None:
    def program(db: bus_kv.DistributedKVDB, name: str) -> None:
        orders, totals, caller = db.keyspace(name, type=Order), db.keyspace(name, type=int), threading.current_thread()

        def add(total: int | None) -> int:
            assert threading.current_thread() is caller
            return (total or 0) + orders.count()

        with orders.mirror("o/") as mirror:
            watch = orders.watch("o/")
            orders.put("o/a", TEA)
            db.put("o/b", BAD, keyspace=name)
            with orders.transaction() as tx:
                tx.put("o/c", RICE)
                totals.within(tx).put("total", 10)
            assert totals.update("total", add) == 14
            with pytest.raises(ValueMismatch, match="`limit`"):
                db.keyspace(name, type=Account).put("account", Account(limit=500))
            db.put("newer", '{"item":"tea","gift":true}', keyspace=name)
            orders.update("newer", lambda _: RICE)
            assert orders.get("newer").text == '{"item":"rice","amount":2,"gift":true}'
            assert orders.run(lambda tx: tx.get("o/c").value) == RICE
            for results in ([*orders.scan(prefix="o/")], [next(watch) for _ in range(3)]):
                with pytest.raises(ValueMismatch):
                    _ = results[1].value
                assert (results[0].value, results[2].value) == (TEA, RICE)
            mirror.sync(DEADLINE_S)
            assert (dict(mirror), [*mirror.errors]) == ({"o/a": TEA, "o/c": RICE}, ["o/b"])
            db.close()

    def run() -> None:
        with bus_kv.DistributedKVDB() as db:
            db.initialize(servers=shared.url, root=shared.root)
            program(db, orders.name)

    await asyncio.to_thread(run)
