"""Purges on real processes: no request returns a purged value, and watches and backups end in the right state."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio

import bus_kv
from bus_kv.protocol.watch import FROM_BEGINNING, Cursor
from bus_kv.tools.backup import take
from bus_kv.tools.backup.export import export
from bus_kv.tools.backup.folder import Folder, rows_of
from bus_kv.tools.backup.state import chains, state
from tests.support.cluster import Cluster, assert_failure, cluster_on, unique, until
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

pytestmark = pytest.mark.asyncio(loop_scope="module")
NODES = ("n1", "n2", "n3")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path_factory.mktemp("purge"), nodes=3, **NO_DETECTION) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def db(cluster: Cluster) -> AsyncIterator[bus_kv.Client]:
    async with cluster.client() as db:
        yield db


@pytest_asyncio.fixture(loop_scope="module")
async def space(db: bus_kv.Client) -> str:
    await db.create_keyspace(name := unique("k"))
    return name


async def watched(db: bus_kv.Client, keyspace: str, node: str, last: bus_kv.Receipt) -> list[tuple[Any, ...]]:
    """Return what a node tells a watch from the beginning, up to a write."""
    fields, changes = {"keyspace": keyspace, "cursor": FROM_BEGINNING, "wait_ms": 1000}, list[Any]()
    while not changes or tuple(changes[-1]["version"]) != last.version:
        reply = await db.call("changes", fields, node=node)
        fields["cursor"], changes = reply["cursor"], changes + reply["changes"]
    return [(change["op"], change["key"], change.get("value"), change.get("purged")) for change in changes]


@pytest.mark.parametrize("policy", ["range", "hash"])
async def test_no_request_returns_a_purged_value(db: bus_kv.Client, policy: str) -> None:
    await db.create_keyspace(space := unique("k"), policy=policy)
    await db.put("other", "stays", keyspace=space)
    await db.put("key", "secret" * 1000, keyspace=space)
    assert len([past async for past in db.history("key", keyspace=space)]) == 1  # it is on disk now
    for node in NODES:  # from now on the nodes buffer the writes
        await db.call("changes", {"keyspace": space, "cursor": FROM_BEGINNING}, node=node)
    await db.put("key", "secret", keyspace=space)
    purge = await db.purge("key", keyspace=space)
    await purge.all()
    assert purge.found

    for node in NODES:
        assert await watched(db, space, node, purge) == [
            ("put", b"other", b"stays", None),
            ("delete", b"key", None, True),
        ]
    assert (await db.get("key", keyspace=space)).value is None
    history = [(past.op, past.value, past.version) async for past in db.history("key", keyspace=space)]
    assert history == [("purge", None, purge.version)]
    rows = await db.sql("SELECT op, key_text, value_text FROM oplog ORDER BY seq", keyspace=space)
    assert [(*row,) for row in rows.rows] == [("put", "other", "stays"), ("purge", "key", None)]


async def test_a_key_that_is_deleted_or_expired_loses_its_history(
    cluster: Cluster, db: bus_kv.Client, space: str
) -> None:
    await db.put("deleted", "secret", keyspace=space)
    await db.delete("deleted", keyspace=space)
    await db.put("expired", "secret", ttl_ms=1, keyspace=space)

    async def is_expired() -> bool:
        return (await db.get("expired", keyspace=space)).value is None

    await until(is_expired)
    reply = await cluster.bus.ok("purge", key="deleted", keyspace=space)
    assert (bool(reply["version"]), reply["found"]) == (True, False)
    ran = await cluster.command("purge", "expired", "--keyspace", space)
    assert (ran.code, "purged" in ran.text) == (0, True)
    rows = await db.sql("SELECT op, key_text, outcome FROM oplog ORDER BY seq", keyspace=space)
    assert [(*row,) for row in rows.rows] == [("purge", "deleted", "absent"), ("purge", "expired", "absent")]
    assert await db.count(keyspace=space) == 0


async def test_a_purge_has_conditions_and_joins_batches_but_no_transactions(
    cluster: Cluster, db: bus_kv.Client, space: str
) -> None:
    await db.put("a", "stays", keyspace=space)
    with pytest.raises(bus_kv.PreconditionFailed):
        await db.purge("a", if_version=None, keyspace=space)
    ops = [{"op": "purge", "key": "a"}, {"op": "put", "key": "a", "value": "new"}]
    for reply in (
        await cluster.bus.ask("txn", keyspace=space, ops=ops),
        await cluster.bus.ask("batch", keyspace=space, ops=ops, atomic=True),
    ):
        assert_failure(reply, "MALFORMED_REQUEST", 400, says="a purge cannot")
    assert [past.value async for past in db.history("a", keyspace=space)] == [b"stays"]
    repeated = [await cluster.bus.ok("batch", keyspace=space, ops=ops, request_id=f"{space}:1") for _ in range(2)]
    assert repeated[0] == repeated[1]
    assert [past.value async for past in db.history("a", keyspace=space)] == [b"new", None]


async def test_history_and_stored_results_stay_purged_after_a_move(db: bus_kv.Client, space: str) -> None:
    for number, key in enumerate(["purged", "purged", "kept", "kept"]):
        await db.incr(key, 1000, keyspace=space, request_id=f"{space}:{number}")
    await db.purge("purged", keyspace=space)
    (shard,) = [shard for shard in (await db.map()).shards if shard.keyspace == space]
    await db.move_shard(shard.id, unique("g"))
    with pytest.raises(bus_kv.OutcomeUnknown, match="purged"):
        await db.incr("purged", 1000, keyspace=space, request_id=f"{space}:0")
    assert (await db.incr("kept", 1000, keyspace=space, request_id=f"{space}:2")).value == 1000
    assert [past.op async for past in db.history("purged", keyspace=space)] == ["purge"]


@pytest.mark.slow
async def test_a_purge_covers_a_write_whose_rollback_is_reported_later(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, **NO_DETECTION) as cluster:

        async def oplog() -> list[Any]:
            query = "SELECT key_text, value_text, outcome FROM oplog ORDER BY epoch, seq"
            return [*(await cluster.until_ok("sql", query=query))["rows"]]

        async def is_reported() -> bool:
            return ["lost", "shown", "rolled_back"] in await oplog()

        await cluster.bus.ok("put", key="key", value="secret", consistency="all")
        epoch = (await cluster.shard())["epoch"]
        for follower in NODES[1:]:
            cluster.kill(follower)
        ops = [{"op": "put", "key": "key", "value": "secret"}, {"op": "put", "key": "lost", "value": "shown"}]
        await cluster.bus.ok("shard.s1.request", epoch=epoch, ops=ops, consistency="one")
        cluster.kill("n1")
        for follower in NODES[1:]:
            cluster.restart(follower)
        await cluster.admin("failover", shard="s1")
        await cluster.until_ok("purge", key="key", request_id="purge:1")
        cluster.restart("n1")
        await cluster.until_members(*NODES)
        await until(is_reported)
        assert await oplog() == [["lost", "shown", "rolled_back"], ["key", None, "deleted"]]


# ---- backups ----


async def back_up(db: bus_kv.Client, path: Path, keyspace: str) -> dict[bytes, bytes | None]:
    """Take a backup, and return what a restore would give."""
    folder = Folder(str(path))
    backup = take.Backup(db, folder, print)
    await backup.plan([keyspace])
    chain = chains(folder, await backup.take(lambda _rows: None))[keyspace]
    return {row.key: row.value for rows in state(folder, chain) for row in rows_of(rows)}


@pytest.mark.parametrize("purges", [1, 100])
async def test_a_backup_that_meets_purges_takes_new_cuts_and_ends(
    db: bus_kv.Client, space: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, purges: int
) -> None:
    """Each purge removes a write that lies before the cut. Without it, the chain would have the older value."""
    expected: dict[bytes, bytes | None] = {b"%d" % i: b"old" for i in range(10)}
    await db.put_many(dict.fromkeys(expected, "old"), keyspace=space)
    assert await back_up(db, tmp_path, space) == expected
    admin, cuts = db.admin, count()

    async def purge_after_the_cut(verb: str, fields: dict[str, Any]) -> Any:
        if verb != "cut" or (number := next(cuts)) >= purges:
            return await admin(verb, fields)
        await db.put(key := b"%d" % number, "new", keyspace=space)
        cut = await admin(verb, fields)
        await (await db.purge(key, keyspace=space)).all()
        del expected[key]
        expected[b"marker"] = b"%d" % (number - (number == take.PURGE_CUTS_MAX))
        await db.put("marker", str(number), keyspace=space)
        return cut

    with monkeypatch.context() as patch:
        patch.setattr(db, "admin", purge_after_the_cut)
        assert await back_up(db, tmp_path, space) == expected
    assert next(cuts) == min(purges, take.PURGE_CUTS_MAX) + 1
    await asyncio.gather(db.put("0", "again", keyspace=space), db.put("marker", "last", keyspace=space))
    assert await back_up(db, tmp_path, space) == expected | {b"0": b"again", b"marker": b"last"}


async def test_an_export_of_an_earlier_cut_omits_a_purged_key(db: bus_kv.Client, space: str) -> None:
    await db.put_many({"a": "stays", "b": "secret"}, keyspace=space)
    cut = Cursor.decode((await db.admin("cut", {}))["keyspaces"][space]["cursor"])
    for expected in ([b"stays", b"secret"], [b"stays"]):
        assert [value async for rows in export(db, space, cut) for value in rows["value"].to_pylist()] == expected
        await db.purge("b", keyspace=space)
