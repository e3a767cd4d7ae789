"""Transactions are atomic and isolated within a shard, across shards and across groups."""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio

from bus_kv.errors import BusKVError, Conflict, KeyspaceUnknown, MalformedRequest, ValueTooLarge, from_body
from bus_kv.protocol.shard_map import from_public
from bus_kv.routing.router import shard_of
from tests.support.cluster import cluster_on, until
from tests.support.command import DEADLINE_S
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from bus_kv.client.client import Client
    from bus_kv.client.transactions import Transaction

pytestmark = pytest.mark.asyncio(loop_scope="module")

ACCOUNTS = [f"account/{i}" for i in range(6)]


@pytest_asyncio.fixture(
    scope="module",
    loop_scope="module",
    params=[*(pytest.param(name, marks=pytest.mark.slow) for name in ("one shard", "four shards")), "four groups"],
)
async def db(
    nats_url: str, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> AsyncIterator[Client]:
    folder = tmp_path_factory.mktemp("transactions")
    bounds = ("account/3", "o", "s")
    groups_at = bounds if request.param == "four groups" else ()
    async with (
        cluster_on(nats_url, folder, nodes=3 if groups_at else 1, groups_at=groups_at, **NO_DETECTION) as cluster,
        cluster.client() as db,
    ):
        for key in bounds if request.param == "four shards" else ():
            shard = shard_of(key.encode(), "default", from_public(await db.map()))
            await db.admin("split", {"shard": shard.id, "at": key})
        yield db


async def test_transfers_preserve_the_total(db: Client) -> None:
    await db.put_many([(account, "100") for account in ACCOUNTS])

    async def transfer(tx: Transaction) -> None:
        source, target = await tx.get_many(random.sample(ACCOUNTS, 2))
        amount = random.randint(0, int(source.text or 0))
        tx.put(source.key, str(int(source.text or 0) - amount))
        tx.put(target.key, str(int(target.text or 0) + amount))

    async def move() -> None:
        for _ in range(5):
            await db.run(transfer, timeout_s=DEADLINE_S)

    async def check_reads() -> None:
        for _ in range(10):
            entries = await db.snapshot(ACCOUNTS, timeout_s=DEADLINE_S)
            assert sum(int(entry.text or 0) for entry in entries) == 600

    await asyncio.gather(*(move() for _ in range(4)), check_reads())
    await check_reads()


async def test_uncommitted_writes_are_visible_only_to_their_transaction(db: Client) -> None:
    await db.put("seen", "old")
    async with db.transaction() as tx:
        tx.put("seen", "new")
        tx.delete("gone")
        assert (await tx.get("seen")).text == "new"
        assert not (await tx.get("gone")).found
        assert (await db.get("seen")).text == "old"
    assert (await db.get("seen")).text == "new"


async def test_nothing_happens_when_a_read_key_has_changed(db: Client) -> None:
    await db.put("read", "1")
    await db.delete("absent")
    for key in ("read", "absent"):
        tx = db.transaction()
        await tx.get(key)
        tx.put("written", key)
        await db.put(key, "2")
        with pytest.raises(Conflict, match="read it again"):
            await tx.commit()
    assert not (await db.get("written")).found


async def test_a_transaction_spans_keyspaces(db: Client) -> None:
    """Both keyspaces use the same key."""
    await db.create_keyspace("orders", policy="hash", shards=2)
    await db.put("stock", "1")

    async def order(tx: Transaction) -> str:
        left = int((await tx.get("stock")).text or 0)
        tx.put("stock", str(left - 1))
        tx.put("stock", "ordered", keyspace="orders")
        return (await tx.get("stock", keyspace="orders")).text or ""

    assert await db.run(order) == "ordered"
    assert (await db.get("stock")).text == "0"
    assert (await db.get("stock", keyspace="orders")).text == "ordered"
    tx = db.transaction()
    await tx.get("stock", keyspace="orders")
    tx.put("stock", "5")
    await db.put("stock", "changed", keyspace="orders")
    with pytest.raises(Conflict, match="read it again"):
        await tx.commit()
    assert (await db.get("stock")).text == "0"
    unknown = {"op": "put", "key": "stock", "value": "6", "keyspace": "nowhere"}
    with pytest.raises(KeyspaceUnknown, match="nowhere"):
        await db.call("txn", {"ops": [{"op": "delete", "key": "stock"}, unknown]})
    assert (await db.get("stock")).text == "0"


async def check_large_transactions(db: Client, count: int, repeats: int) -> None:
    keys = [f"many/{i:04}" for i in range(count)]
    for text in ("first", "second"):
        async with db.transaction() as tx:
            before = await tx.get_many(keys)
            for key in keys:
                tx.put(key, text * repeats)
        assert {entry.text for entry in before} == ({None} if text == "first" else {"first" * repeats})
        entries = await db.snapshot(keys, timeout_s=DEADLINE_S)
        assert {entry.text for entry in entries} == {text * repeats}
    tx = db.transaction()
    await tx.get_many(keys)
    for key in keys:
        tx.put(key, "third" * repeats)
    await db.put(keys[-1], "changed")
    with pytest.raises(Conflict, match="read it again"):
        await tx.commit()
    assert {entry.text for entry in await db.get_many(keys)} == {"second" * repeats, "changed"}


@pytest.mark.slow
async def test_a_transaction_may_be_larger_than_a_message(db: Client) -> None:
    await check_large_transactions(db, count=100, repeats=4000)


@pytest.mark.slow
async def test_a_transaction_may_have_thousands_of_keys(nats_url: str, tmp_path: Path) -> None:
    """Half of the keys are in each group, and each half is logged in several pieces."""
    async with (
        cluster_on(nats_url, tmp_path, nodes=3, groups_at=["many/2000"], **NO_DETECTION) as cluster,
        cluster.client() as db,
    ):
        await check_large_transactions(db, count=4000, repeats=100)


async def test_the_keys_of_a_transaction_may_be_more_than_a_log_entry_holds(db: Client) -> None:
    keys = [f"{'k' * 3000}{i}" for i in range(450)]
    async with db.transaction() as tx:
        for key in keys:
            tx.put(key, "v")
    assert {entry.text for entry in await db.get_many(keys)} == {"v"}


@pytest.mark.parametrize(("count", "value_bytes"), [(10_001, 1), (20, 900_000)])
async def test_a_transaction_that_is_too_large_holds_nothing(db: Client, count: int, value_bytes: int) -> None:
    keys = [f"kkkkk{i:05}" for i in range(count)]
    tx = db.transaction()
    for key in keys:
        tx.put(key, "v" * value_bytes)
    with pytest.raises(ValueTooLarge, match="a transaction"):
        await tx.commit()
    assert not (await db.put(keys[-1], "1")).found


async def test_a_large_transaction_goes_to_a_node_that_was_silent_if_there_is_no_other(db: Client) -> None:
    nodes = (await db.map()).nodes
    for node in nodes:
        db._session.peers[node.id].avoid_until_ns = 2**63  # as after a late reply
    assert await db.select_node_for_key("late/0") in {node.id for node in nodes}
    async with db.transaction() as tx:
        for number in range(2):
            tx.put(f"late/{number}", "v" * 600_000)
    assert await db.count(prefix="late/") == 2
    for node in nodes:
        db._session.peers[node.id].avoid_until_ns = 0


async def test_pieces_of_a_transaction_can_be_resent(db: Client) -> None:
    """A client that gets no reply restarts the upload, and its earlier pieces are discarded."""
    id, node = db.new_request_id(), (await db.select_replica_nodes(1))[0]

    async def send(number: int, value: str) -> dict[str, object]:
        operation = {"op": "put", "key": f"piece/{number}", "value": value}
        fields = {"ops": [operation], "request_id": id, "piece": [number, 2]}
        return await db.call("txn", fields, node=node)

    assert await send(1, "lost") == {"received": 1}
    assert await send(1, "1") == {"received": 1}
    assert (await send(2, "2"))["committed"]
    assert await send(1, "1") == {"received": 1}
    assert (await send(2, "2"))["committed"]
    assert [(await db.get(f"piece/{i}")).text for i in (1, 2)] == ["1", "2"]


async def test_nothing_happens_when_the_block_raises(db: Client) -> None:
    async def fail(tx: Transaction) -> None:
        tx.put("raised", "1")
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await db.run(fail)
    assert not (await db.get("raised")).found


async def test_a_repeated_transaction_gets_its_first_result(db: Client) -> None:
    version = [*((await db.put("once", "1")).version or ())]
    request = {
        "reads": [{"key": "once", "version": version}],
        "request_id": f"someone:{2**64 - 1}",
        "ops": [{"op": "incr", "key": "counter"}, {"op": "put", "key": "once", "value": "2"}],
    }
    first = await db.call("txn", request)
    assert first["committed"]
    assert (await db.call("txn", request))["committed"]
    late = {**request, "request_id": "someone:2"}
    for _ in range(2):
        with pytest.raises(Conflict):
            await db.call("txn", late)
        await db.put("once", "3", if_version=(await db.get("once")).version)
    assert (await db.get("counter")).text == "1"


@pytest.mark.parametrize("verb", ["txn", "batch"])
async def test_another_transaction_under_a_used_request_id_is_refused(db: Client, verb: str) -> None:
    """It must not get the result of the first transaction without being executed."""
    keys = (f"{verb}/a", f"z/{verb}")
    operations = [{"op": "incr", "key": key} for key in keys]
    request: dict[str, Any] = {"request_id": f"{verb}:7", "ops": operations}
    request |= {"atomic": True} if verb == "batch" else {}
    assert "code" not in (await db.call(verb, request))["results"][0]
    for changed in (operations[:1], [*operations, {"op": "delete", "key": keys[0]}]):
        try:
            reply = await db.call(verb, {**request, "ops": changed})
            refusal = from_body(reply["results"][0])
        except BusKVError as error:
            refusal = error
        assert isinstance(refusal, MalformedRequest), refusal
    await db.call(verb, request)
    assert [entry.text for entry in await db.get_many(keys)] == ["1", "1"]


@pytest.mark.parametrize("way", ["history", "watch", "mirror", "count", "sql"])
async def test_a_read_sees_a_transaction_as_soon_as_it_is_acknowledged(db: Client, way: str) -> None:
    """The key is not in the deciding group, so its write is applied after the reply."""

    async def write(tx: Transaction) -> None:
        tx.put("a/acknowledged", "new")
        tx.put(key, "new")

    async with db.keyspace("default").mirror(f"z/{way}/") as mirror:
        for number in range(1 if way == "sql" else 5):
            key = f"z/{way}/{number}"
            await db.run(write, timeout_s=DEADLINE_S)
            if way == "history":
                assert (await db.call("history", {"key": key}))["versions"]
            elif way == "watch":
                watch = await db.watch(key=key)
                await db.put(key, "later")
                assert (await anext(watch)).text == "later"
            elif way == "mirror":
                await mirror.sync(DEADLINE_S)
                assert key in mirror
            elif way == "count":
                assert await db.count(prefix=key) == 1
            else:
                assert (await db.sql(f"SELECT key FROM kv WHERE key_text = '{key}'")).rows


async def test_an_atomic_batch_that_met_another_one_is_repeated_with_conflict(db: Client) -> None:
    if len((await db.map()).groups) == 1:
        pytest.skip("only atomic batches over several groups conflict")
    operations = [{"op": "put", "key": key, "value": "v"} for key in ("a/contended", "z/contended")]

    async def codes(id: str) -> list[str | None]:
        reply = await db.call("batch", {"ops": operations, "atomic": True, "request_id": id})
        return [result.get("code") for result in reply["results"]]

    async def has_repeated_a_conflict() -> bool:
        ids = [db.new_request_id() for _ in range(6)]
        firsts = await asyncio.gather(*map(codes, ids))
        aborted = [id for id, first in zip(ids, firsts, strict=True) if "CONFLICT" in first]
        assert [await codes(id) for id in aborted] == [["CONFLICT"] * 2] * len(aborted)
        return bool(aborted)

    await until(has_repeated_a_conflict)
