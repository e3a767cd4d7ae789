"""The public API as a type checker sees it. mypy checks these functions in `make check`; they never run."""

from collections.abc import Iterator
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
