"""A hash keyspace behaves like a range keyspace except for key order, also during a split."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.client.queries import SCAN, pages
from bus_kv.errors import PreconditionFailed
from bus_kv.protocol.ranges import position_of
from tests.support.cluster import cluster_on

if TYPE_CHECKING:
    from pathlib import Path

    from bus_kv.client.client import Client

USERS = "users"
COUNT = 1200


def by_hash(key: str) -> bytes:
    return position_of("hash", key.encode())


async def keys_of(db: Client, **fields: Any) -> list[str]:
    return [entry.key.decode() async for entry in db.scan(keyspace=USERS, **fields)]


async def check(db: Client, written: dict[str, str]) -> None:
    """Assert that every kind of read returns exactly the written data."""
    keys = sorted(written, key=by_hash)
    entries = await db.get_many(keys, keyspace=USERS)
    assert [(entry.key.decode(), entry.text) for entry in entries] == [(k, written[k]) for k in keys]
    assert {e.key.decode(): e.text async for e in db.scan(keyspace=USERS)} == written
    assert await keys_of(db) == keys
    assert await keys_of(db, reverse=True, page_size=70, keys_only=True) == keys[::-1]
    some = [key for key in keys if key.startswith("user/1")]
    assert await keys_of(db, prefix="user/1") == some
    assert await keys_of(db, prefix="user/1", reverse=True, page_size=7) == some[::-1]
    inside = [key for key in keys if "user/2" <= key < "user/25"]
    assert await keys_of(db, start="user/2", end="user/25", limit=len(inside) + 1) == inside
    assert await db.count(prefix="user/1", keyspace=USERS) == len(some)
    rows = (await db.sql("SELECT key_text, value_text FROM kv WHERE keyspace = 'users'")).rows
    assert sorted(map(tuple, rows)) == sorted(written.items())


async def test_all_operations_on_keys_that_are_spread_by_hash(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, groups=2, auto_balance=0) as cluster, cluster.client() as db:
        created = await db.create_keyspace(USERS, policy="hash", shards=4)
        assert len(created.shards) == 4
        assert created == await db.create_keyspace(USERS, policy="hash", shards=4), "a repeat"
        written = {f"user/{i}": str(i) for i in range(COUNT)}
        await db.put_many([(key, "another") for key in written])
        await db.put_many(written, keyspace=USERS)
        await check(db, written)

        found = await db.sql("SELECT shard, count(*) FROM kv WHERE keyspace = 'users' GROUP BY shard")
        shares = dict(found.rows)
        assert {*shares} == {*created.shards}
        assert min(shares.values()) > COUNT / 4 * 0.8

        assert (await db.incr("user/n", keyspace=USERS)).value == 1
        assert (await db.incr("user/n", 4, keyspace=USERS)).value == 5
        assert (await db.delete("user/7", keyspace=USERS)).found
        await db.put("user/7", "seven", if_version=None, keyspace=USERS)
        past = [(v.op, v.value) async for v in db.history("user/7", keyspace=USERS)]
        assert past == [("put", b"seven"), ("delete", None), ("put", b"7")]
        query = "SELECT key, op FROM oplog WHERE keyspace = 'users' AND key = 'user/7'::BLOB"
        assert (await db.sql(query)).rows == [[b"user/7", op] for op in ("put", "delete", "put")]
        receipt = await db.touch("user/n", 3_600_000, keyspace=USERS)
        assert await receipt.state() in ("quorum", "all")
        with pytest.raises(PreconditionFailed):
            await db.put("user/n", "", if_absent=True, keyspace=USERS)
        (first, second) = await db.batch(
            [{"op": "put", "key": "user/n", "value": "n"}, {"op": "get", "key": "user/8"}], keyspace=USERS
        )
        assert (first["found"], second["key"], second["value"]) == (True, b"user/8", b"8")
        written |= {"user/7": "seven", "user/n": "n"}
        await check(db, written)

        gone = [key for key in written if key.startswith("user/1")]
        assert await db.delete_prefix("user/1", keyspace=USERS) == len(gone)
        await check(db, {key: value for key, value in written.items() if key not in gone})
        others = {e.key.decode(): e.text async for e in db.scan(prefix="user/")}
        assert others == {f"user/{i}": "another" for i in range(COUNT)}


@pytest.mark.slow
async def test_a_shard_is_split_in_the_middle_of_its_hashes_while_clients_write(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3) as cluster, cluster.client() as db:
        (shard,) = (await db.create_keyspace(USERS, policy="hash")).shards
        written = {f"user/{i}": "" for i in range(COUNT)}
        await db.put_many(written, keyspace=USERS)
        page = await db.call("scan", {"keyspace": USERS, "limit": COUNT // 3})
        stop = asyncio.Event()

        async def write(name: int) -> None:
            for n in count():
                if stop.is_set():
                    return
                key = f"user/{name}/{n % 100}"
                await db.put(key, str(n), keyspace=USERS)
                written[key] = str(n)

        writers = [asyncio.create_task(write(i)) for i in range(8)]
        split = await db.admin("split", {"shard": shard})
        halves = [await db.admin("split", {"shard": id}) for id in (shard, split["new"]["id"])]
        stop.set()
        await asyncio.gather(*writers)
        assert len({half["new"]["id"] for half in halves}) == 2
        await check(db, written)
        seen = [item["key"].decode() for item in page["items"]]
        rest: dict[str, object] = {"keyspace": USERS, "cursor": page["cursor"]}
        async for later in pages(db.call, SCAN, rest, None):
            seen += [item["key"].decode() for item in later["items"]]
        assert seen == sorted({*seen}, key=by_hash), "a cursor stays valid after a split"
        assert {*seen} >= {f"user/{i}" for i in range(COUNT)}
        for node in ("n1", "n2", "n3"):
            cluster.restart(node)
        await cluster.wait_healthy()
        await check(db, written)


@pytest.mark.slow
async def test_commands_show_shard_bounds_as_hashes(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=1) as cluster, cluster.client() as db:

        async def run(line: str) -> str:
            ran = await cluster.command(*line.split())
            return ran.text or ran.err

        await run("keyspaces create users --policy hash --shards 2")
        await db.put_many([(str(i), "") for i in range(8)], keyspace=USERS)
        assert "8000000000000000" in await run("shards list")
        assert "omit at" in await run("shards split users-2 --at m")
        assert "starts at hash" in await run("shards split users-2")
        assert "shards split users-1" in await run("shards create more --keyspace users")
        await run("shards delete users-1 --force")
        assert "shard more is served" in await run("shards create more --keyspace users")
