"""Staged keyspaces with real processes: hidden while they are filled, then visible in one step."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import TYPE_CHECKING

import pytest

from bus_kv.errors import CursorTooOld, KeyspaceUnknown, MalformedRequest, PreconditionFailed
from tests.support.cluster import cluster_on, until
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from pathlib import Path

    from bus_kv.client.client import Client
    from tests.support.cluster import Cluster

KEYS = [f"{letter}{i}" for letter in "az" for i in range(20)]
ABOVE_EPOCH = 2_000_000_000
PAUSE_S = 0.005


@pytest.mark.slow
async def test_a_staged_keyspace_is_hidden_until_it_is_renamed(cluster: Cluster, db: Client) -> None:
    staged = await db.stage_keyspace("orders", above_epoch=ABOVE_EPOCH, split_at=["m"])
    left = await db.stage_keyspace("orders")
    receipt = await db.put("k", "v", keyspace=staged, ttl_ms=3_600_000)
    assert receipt.version
    assert receipt.version[0] > ABOVE_EPOCH
    with pytest.raises(KeyspaceUnknown):
        await db.get("k", keyspace="orders")
    for view in ("kv", "oplog"):
        assert (await db.sql(f"SELECT key FROM {view}")).rows == []
    assert {(name, s.target) for name, s in (await db.map()).staged.items()} == {(staged, "orders"), (left, "orders")}
    dump = await cluster.command("dump")
    assert (dump.code, staged in dump.text) == (0, False)
    assert "(staged for orders)" in (await cluster.command("keyspaces", "list")).text

    await db.create_keyspace("orders")
    with pytest.raises(PreconditionFailed, match="orders exists"):
        await db.reveal_keyspaces([staged])
    await db.delete_keyspace("orders")
    assert await db.reveal_keyspaces([staged]) == ["orders"]
    for node in ("n1", "n2", "n3"):
        cluster.restart(node)
    await cluster.wait_healthy()
    entry = await db.get("k", keyspace="orders")
    assert (entry.value, entry.version, bool(entry.expires_at)) == (b"v", receipt.version, True)
    assert [past.value async for past in db.history("k", keyspace="orders")] == [b"v"]
    assert await receipt.state() in ("quorum", "all")
    for view in ("kv", "oplog"):
        assert (await db.sql(f"SELECT keyspace, shard FROM {view}")).rows == [["orders", "orders-1"]]

    checks = (await cluster.command("doctor", "--json")).document()["checks"]
    (advice,) = [check["advice"] for check in checks if check["check"] == "restore"]
    assert (await cluster.command(*advice.partition("bus-kv ")[2].split())).code == 0
    assert (await db.map()).staged == {}


@pytest.mark.slow
async def test_a_watch_and_a_condition_do_not_survive_the_exchange(db: Client) -> None:
    old = await db.put("k", "old")
    changes = await db.watch()
    staged = await db.stage_keyspace("default")
    await db.put("k", "new", keyspace=staged)
    await db.reveal_keyspaces([staged], replace=True)
    with pytest.raises(CursorTooOld):
        await anext(changes)
    with pytest.raises(PreconditionFailed):
        await db.put("k", "stale", if_version=old.version)
    assert (await db.get("k")).value == b"new"


class Load:
    """Readers and a writer of `default`, in which all of KEYS have the value "old" or "new"."""

    def __init__(self, db: Client, cluster: Cluster) -> None:
        self.db, self.cluster, self.has_seen_new, self.is_stopped = db, cluster, False, False
        self.puts: dict[bytes, tuple[bool, tuple[int, int]]] = {}

    async def read(self, how: str) -> None:
        while not self.is_stopped:
            allowed = [[b"new"]] if self.has_seen_new else [[b"old"], [b"new"]]
            if how == "gateway":
                reply = await self.cluster.until_ok("get", key=KEYS[-1], codec="cbor")
                values = [reply["value"]] * len(KEYS)
            elif how == "get":
                values = [(await self.db.get(KEYS[0])).value] * len(KEYS)
            else:
                query = "SELECT value_text FROM kv WHERE value_text IN ('old', 'new')"
                reply = await self.cluster.until_ok("sql", query=query)
                values = [row[0].encode() for row in reply["rows"]]
            assert len(values) == len(KEYS)
            assert [*{*values}] in allowed
            self.has_seen_new |= values[0] == b"new"
            await asyncio.sleep(PAUSE_S)

    async def write(self) -> None:
        for i in count():
            if self.is_stopped:
                return
            key, was_new = f"{'by'[i % 2]}{i}".encode(), self.has_seen_new
            try:
                version = (await self.db.put(key, "")).version
            except MalformedRequest:  # the old keyspace had executed it, but the reply was lost
                continue
            assert version
            self.puts[key] = was_new, version
            await asyncio.sleep(PAUSE_S)


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["coordinator", "primary"])
async def test_a_replacement_under_load_survives_a_kill_in_the_middle(
    nats_url: str, tmp_path: Path, victim: str
) -> None:
    async with (
        cluster_on(nats_url, tmp_path, nodes=3, groups_at=["m"], lease_s=1, **NO_DETECTION) as cluster,
        cluster.client() as db,
    ):
        await db.put_many([(key, "old") for key in KEYS])
        staged = await db.stage_keyspace("default", policy="hash", shards=2, above_epoch=10**6)
        await db.put_many([(key, "new") for key in KEYS], keyspace=staged)
        load = Load(db, cluster)

        async def has_written(is_new: bool) -> bool:
            return any(was_new is is_new for was_new, _ in load.puts.values())

        async def is_renaming() -> bool:
            return next(iter((await db.map()).staged.values())).revealing

        async with asyncio.TaskGroup() as tasks:
            for work in (load.write(), *map(load.read, ("get", "gateway", "sql"))):
                tasks.create_task(work)
            try:
                await until(lambda: has_written(False))
                # The paused primary keeps the rename from finishing before the kill.
                primary = await cluster.primary("s2")
                cluster.pause(primary)
                rename = tasks.create_task(db.reveal_keyspaces([staged], replace=True))
                await until(is_renaming)
                if victim == "primary":
                    cluster.restart(primary)
                else:
                    rename.cancel()
                    cluster.restart("c1")
                    cluster.resume(primary)
                await until(lambda: has_written(True))
            finally:
                load.is_stopped = True

        kept = {entry.key async for entry in db.scan()}
        old = [put for key, put in load.puts.items() if key not in kept]
        new = [put for key, put in load.puts.items() if key in kept]
        assert not any(was_new for was_new, _ in old), "a write went to the replaced keyspace"
        assert max(version for _, version in old) < min(version for _, version in new)
