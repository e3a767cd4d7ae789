"""The public API as a type checker sees it. mypy checks these functions in `make check`; they never run."""

from collections.abc import Iterator
from dataclasses import dataclass
from importlib.resources import files
from typing import assert_type

import bus_kv


async def work(tx: bus_kv.Transaction) -> int:
    return int((await tx.get("stock")).text or "0")


async def program(options: bus_kv.ConnectOptions) -> bus_kv.Version | None:
    async with bus_kv.connect(options=options) as db:
        assert_type(await db.run(work), int)
        return (await db.get("stock")).version


def take(tx: bus_kv.BlockingTransaction) -> str | None:
    tx.put("taken", "1", ttl_ms=60_000)
    return tx.get("stock").text


def cluster() -> Iterator[bus_kv.BlockingCluster]:
    with bus_kv.LocalCluster() as cluster:
        assert_type(cluster.add_node(), str)
        cluster.kil("n1")  # type: ignore[attr-defined]
        yield cluster


def blocking_program(db: bus_kv.DistributedKVDB) -> None:
    assert_type(db.incr("calls", ttl_ms=60_000), bus_kv.Count)
    assert_type(db.scan(prefix="a"), Iterator[bus_kv.Entry])
    assert_type(db.run(take), str | None)
    try:
        db.put("apple", "fruit")
    except bus_kv.errors.NoShard as error:
        assert_type(error.code, str)


def wrong(db: bus_kv.DistributedKVDB) -> None:
    """mypy must reject each line, or it reports the ignore as unused."""
    bus_kv.conect()  # type: ignore[attr-defined]
    db.icnr("calls")  # type: ignore[attr-defined]
    db.incr("calls", ttl=60)  # type: ignore[call-arg]
    db.get(5)  # type: ignore[arg-type]


def test_the_package_is_marked_as_typed() -> None:
    assert (files("bus_kv") / "py.typed").is_file()


@dataclass
class Order:
    item: str


async def handles(db: bus_kv.Client, whole: bus_kv.Transaction) -> None:
    orders = db.keyspace("orders", type=Order)
    assert_type(orders, bus_kv.KeyspaceHandle[Order])
    assert_type((await orders.get("a", consistency="one")).value, Order | None)
    assert_type(await orders.get_many(["a"]), list[bus_kv.Entry[Order]])
    assert_type(await orders.snapshot(["a"]), list[bus_kv.Entry[Order]])
    assert_type([entry.value async for entry in orders.scan(prefix="a")], list[Order | None])
    assert_type([past.value async for past in orders.history("a")], list[Order | None])
    assert_type([change.value async for change in await orders.watch("a")], list[Order | None])
    assert_type(await orders.update("a", lambda order: order or Order("tea")), Order)
    assert_type((await orders.delete("a", previous=True)).previous, Order | None)
    assert_type((await orders.within(whole).get("a")).value, Order | None)
    async with orders.transaction() as tx, orders.mirror() as mirror:
        assert_type((await tx.get("a")).value, Order | None)
        assert_type(mirror["a"], Order)
        tx.put("a", "tea")  # type: ignore[arg-type]
        mirror["a"] = Order("tea")  # type: ignore[index]
    await orders.put("a", {"item": "tea"})  # type: ignore[arg-type]
    await orders.put("a", Order("tea"), ttl=5)  # type: ignore[call-arg]
    await orders.put_many({"a": 1})  # type: ignore[arg-type]
    await orders.get("a", consistncy="one")  # type: ignore[call-arg]
    await orders.update("a", lambda order: 1)  # type: ignore[arg-type, return-value]

    assert_type((await db.keyspace("a", type=dict[str, int]).get("a")).value, dict[str, int] | None)
    assert_type(await db.keyspace("a", type=int).update("a", lambda n: (n or 0) + 1), int)
    assert_type((await db.keyspace("a").get("a")).value, bytes | None)
    assert_type((await db.get("a")).value, bytes | None)
    await db.keyspace("a").put("a", "text")


def blocking_handles(db: bus_kv.DistributedKVDB) -> None:
    orders = db.keyspace("orders", type=Order)
    assert_type(orders.get("a").value, Order | None)
    assert_type(orders.get_many(["a"]), list[bus_kv.Entry[Order]])
    assert_type(orders.scan(prefix="a"), Iterator[bus_kv.Entry[Order]])
    assert_type(orders.history("a"), Iterator[bus_kv.PastVersion[Order]])
    assert_type(next(orders.watch("a")).value, Order | None)
    assert_type(orders.run(lambda tx: tx.get("a").value), Order | None)
    assert_type(orders.update("a", lambda order: order or Order("tea")), Order)
    assert_type(orders.count(prefix="a"), int)
    with orders.transaction() as tx, orders.mirror() as mirror:
        assert_type(mirror.get("a"), Order | None)
        tx.put("a", Order("tea"))
        tx.put("a", "tea")  # type: ignore[arg-type]
    orders.put("a", Order("tea"), ttl_ms=5)
    orders.put("a", "tea")  # type: ignore[arg-type]
    db.keyspace("a").put("a", "text")
