"""`bus-kv backup` and `bus-kv restore` on real processes (bus_kv/tools/backup/DESIGN.md)."""

from __future__ import annotations

import asyncio
import json
import os
import random
import re
import shutil
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Any

import duckdb
import pytest
import pytest_asyncio

import bus_kv
from bus_kv.client.client import Client
from bus_kv.errors import CursorTooOld, MalformedRequest, OutcomeUnknown, PreconditionFailed
from bus_kv.tools.backup import history, take
from bus_kv.tools.backup.folder import BackupError, Folder, rows_of
from bus_kv.tools.backup.moment import Moment
from bus_kv.tools.backup.restore import restore
from bus_kv.tools.backup.state import chains, state
from tests.support.cluster import Cluster, cluster_on, unique, until
from tests.support.command import DEADLINE_S, REPOSITORY, Ran, run_module, start_fork
from tests.support.imports import chunk_of
from tests.support.replicas import FAST_DETECTION, NO_DETECTION
from tests.support.s3 import s3_server
from tests.support.slow import slow

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from bus_kv.tools.backup.folder import BackupRow, Manifest

in_module = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("backup")
    async with cluster_on(nats_url, folder, nodes=3, groups_at=["m"], **NO_DETECTION) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def kv(shared: Cluster) -> AsyncIterator[Client]:
    async with shared.client() as db:
        yield db


@pytest_asyncio.fixture(loop_scope="module")
async def space(kv: Client) -> str:
    """A new keyspace with shards in both groups."""
    name = unique("k")
    await kv.create_keyspace(name, split_at=["m"])
    return name


async def ok(cluster: Cluster, *arguments: Any) -> Any:
    ran = await cluster.command(*map(str, arguments), "--json")
    assert ran.code == 0, (ran.text, ran.err)
    return ran.document()


async def offline(*arguments: Any) -> Ran:
    """Run a command without a NATS server."""
    env = {"BUS_KV_NATS": "nats://127.0.0.1:1"}
    return await run_module("bus_kv", *map(str, arguments), env=env)


def rows_in(folder: Folder, manifest: Manifest, keyspace: str) -> dict[bytes, BackupRow]:
    chain = chains(folder, manifest)[keyspace]
    rows = [row for rows in state(folder, chain) for row in rows_of(rows)]
    assert len({row.key for row in rows}) == len(rows)
    return {row.key: row for row in rows}


def newest(path: Path, keyspace: str) -> dict[bytes, bytes | None]:
    folder = Folder(str(path))
    return {key: row.value for key, row in rows_in(folder, folder.find(), keyspace).items()}


async def contents(db: Client, keyspace: str) -> dict[bytes, tuple[bytes | None, int | None]]:
    return {e.key: (e.value, e.expires_at) async for e in db.scan(keyspace=keyspace)}


async def back_up(db: Client, folder: Folder, *keyspaces: str) -> Manifest:
    backup = take.Backup(db, folder, print)
    await backup.plan(keyspaces)
    return await backup.take(lambda _rows: None)


# ---- one moment ----

ACCOUNTS = [f"{group}/account{i}" for group in "ajt" for i in range(4)]
PAIRS = [("a/first0", "t/second0"), ("t/first1", "j/second1"), ("j/first2", "a/second2")]


async def transfer_for_ever(db: Client, seed: int) -> None:
    choices = random.Random(seed)

    async def transfer(tx: Any) -> None:
        entries = await tx.get_many(choices.sample(ACCOUNTS, 2))
        for entry, change in zip(entries, (-7, 7), strict=True):
            tx.put(entry.key, str(int(entry.value) + change))

    while True:
        with suppress(bus_kv.BusKVError):
            await db.run(transfer)


async def count_for_ever(db: Client, first: str, second: str) -> None:
    """Write each number to `first`, and only then to `second`."""
    for number in range(1, 10**9):
        await db.put(first, str(number))
        await db.put(second, str(number))


@pytest.mark.slow
async def test_every_backup_is_one_moment_under_transfers_moves_and_kills(nats_url: str, tmp_path: Path):
    path = tmp_path / "backups"
    folder = Folder(str(path))
    async with (
        cluster_on(nats_url, tmp_path / "a", nodes=3, groups_at=["j", "t"], **FAST_DETECTION) as old,
        old.client() as db,
        asyncio.TaskGroup() as group,
    ):
        await db.put_many(dict.fromkeys(ACCOUNTS, "100") | {k: "0" for p in PAIRS for k in p})
        await db.put_many({f"{'ajt'[i % 3]}/bulk{i}": "x" for i in range(5000)})
        work = [transfer_for_ever(db, seed) for seed in range(4)]
        work += [count_for_ever(db, *pair) for pair in PAIRS]
        tasks = [*map(group.create_task, work)]
        env = {"BUS_KV_NATS": old.url, "BUS_KV_ROOT": old.root}
        process = await start_fork("bus_kv", "backup", str(path), "--every", "50ms", env=env)

        async def more_backups(count: int = 3) -> None:
            wanted = len(folder.ids()) + count

            async def are_taken() -> bool:
                assert process.returncode is None
                return len(folder.ids()) >= wanted

            await until(are_taken)

        try:
            await more_backups()
            for name in (await old.primary("s1"), "c1", await old.primary("s3")):
                old.restart(name)
                await more_backups()
                await old.wait_formed()
            await db.admin("split", {"shard": "s1", "at": "a/b"})
            await db.move_shard("s1", "g2")
            await more_backups()
        finally:
            process.terminate()
            for task in tasks:
                task.cancel()
            await asyncio.wait_for(process.communicate(), DEADLINE_S)
        assert process.returncode == 0
        versions = [e.version or (0, 0) async for e in db.scan()]

    totals, balances, counts = set(), set(), set()
    for id in folder.ids():
        rows = rows_in(folder, folder.manifest(id), "default")
        number = {key.decode(): int(row.value or 0) for key, row in rows.items() if row.value != b"x"}
        assert len(rows) == 5000 + len(ACCOUNTS) + 2 * len(PAIRS)
        for first, second in PAIRS:
            assert number[first] - number[second] in (0, 1), (id, first)
        totals.add(sum(number[account] for account in ACCOUNTS))
        balances.add(tuple(number[account] for account in ACCOUNTS))
        counts.add(number[PAIRS[0][0]])
    assert totals == {100 * len(ACCOUNTS)}
    assert min(len(balances), len(counts)) > 3, "the backups have caught different moments"

    for nodes in (1, 5):
        async with cluster_on(nats_url, tmp_path / f"new{nodes}", nodes=nodes) as new:
            async with new.client() as db:  # like a restore that is in progress, or has died
                await db.stage_keyspace("default", above_epoch=5_000_000)
            refused = await new.command("backup", str(path))
            assert (refused.code, "another cluster" in refused.err) == (1, True)
            done = await ok(new, "restore", path)
            assert done["keyspaces"] == {"default": {"keys": len(rows), "expired": 0}}
            async with new.client() as db:
                entries = [entry async for entry in db.scan()]
            assert {e.key: e.value for e in entries} == newest(path, "default")
            assert min(e.version or (0, 0) for e in entries) > max(versions)
            if nodes == 5:
                assert (await ok(new, "backup", path))["kind"] == "full"


@in_module
async def test_a_backup_has_the_writes_before_its_cut_and_none_after(kv: Client, space: str, tmp_path: Path):
    folder = Folder(str(tmp_path))
    await back_up(kv, folder, space)
    await kv.put_many({"a": "before", "z": "before"}, keyspace=space)
    backup = take.Backup(kv, folder, print)
    assert await backup.plan([space]) == []
    await kv.put_many({"a": "after", "y": "after"}, keyspace=space)
    await backup.take(lambda _rows: None)
    assert newest(tmp_path, space) == {b"a": b"before", b"z": b"before"}
    await back_up(kv, folder, space)
    assert newest(tmp_path, space) == {b"a": b"after", b"y": b"after", b"z": b"before"}


@pytest.mark.slow
@in_module
@pytest.mark.parametrize("policy", ["range", "hash"])
async def test_a_full_backup_outlasts_writes_and_a_move_during_its_export(
    kv: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, policy: str
):
    space, other = unique("space"), unique("group")
    (shard,) = (await kv.create_keyspace(space, policy=policy, shards=1 if policy == "hash" else None)).shards
    expected = {b"k%04d" % i: os.urandom(1000) for i in range(3000)}
    await kv.put_many(expected, keyspace=space)
    call, chunks = kv.call, []

    async def disturb(verb: str, fields: dict[str, Any], **options: Any) -> dict[str, Any]:
        reply = await call(verb, fields, **options)
        if "export" in fields:
            chunks.append(reply)
        if "export" in fields and len(chunks) == 1:
            written = dict.fromkeys([b"k0000", b"k2999", b"new"], b"new")
            await kv.put_many(written, keyspace=space)
            await kv.delete_many(deleted := [b"k0001", b"k2998"], keyspace=space)
            expected.update(written)
            for key in deleted:
                del expected[key]
            halves = await kv.admin("split", {"shard": shard})
            await kv.move_shard(halves["new"]["id"], other)
        return reply

    monkeypatch.setattr(kv, "call", disturb)
    await back_up(kv, Folder(str(tmp_path)), space)
    assert newest(tmp_path, space) == expected
    assert chunks[0]["after"]
    assert chunks[1]["rest"]


@pytest.mark.slow
@in_module
async def test_only_a_staged_keyspace_takes_imports_and_a_repeat_changes_nothing(kv: Client, space: str):
    name, large = unique("k"), os.urandom(50_000)
    staged = await kv.stage_keyspace(name, split_at=["m"])

    async def send(values: dict[bytes, bytes], keyspace: str = staged) -> int:
        return int(
            (await kv.call("import", {"keyspace": keyspace, "start": min(values), "rows": chunk_of(values)}))[
                "imported"
            ]
        )

    assert await send({b"a": b"", b"b": large}) == 2
    assert await send({b"b": b"again", b"c": b"1"}) == 2
    first = await kv.get("c", keyspace=staged)  # waits for the flush
    assert await send({b"c": b"again"}) == 1
    with pytest.raises(MalformedRequest, match="ascending"):
        await send({b"e": b"", b"d": b""})
    await kv.reveal_keyspaces([staged])
    assert await contents(kv, name) == {b"a": (b"", None), b"b": (large, None), b"c": (b"1", None)}
    assert (await kv.get("c", keyspace=name)).version == first.version
    with pytest.raises(CursorTooOld):  # the oplog does not have them
        await (await kv.watch(keyspace=name, since="beginning")).fetch(0)
    for keyspace in (name, space):
        with pytest.raises(PreconditionFailed, match="not staged"):
            await send({b"x": b""}, keyspace)


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["range", "hash"])
async def test_a_restore_outlasts_a_move_and_the_death_of_a_primary(
    nats_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, policy: str
):
    async with cluster_on(nats_url, tmp_path, nodes=3, **FAST_DETECTION) as cluster, cluster.client() as db:
        await db.create_keyspace("old", policy=policy, shards=1 if policy == "hash" else None)
        await db.put_many({b"k%05d" % i: os.urandom(i % 5000) for i in range(6000)}, keyspace="old", ttl_ms=3_600_000)
        folder = Folder(str(tmp_path / "backup"))
        manifest, call, sent = await back_up(db, folder, "old"), db.call, count(1)

        async def disturb(verb: str, fields: dict[str, Any], **options: Any) -> dict[str, Any]:
            reply = await call(verb, fields, **options)
            if verb == "import" and next(sent) == 2:
                (shard,) = [s for s in (await db.map()).shards if s.keyspace == fields["keyspace"]]
                await db.move_shard(shard.id, "recipient")
                (group,) = [g for g in (await db.map()).groups if g.id == "recipient"]
                await call(verb, fields)
                cluster.kill(group.primary)
                raise OutcomeUnknown("the reply was lost")
            return reply

        monkeypatch.setattr(db, "call", disturb)
        restored = await restore(
            db, Moment(folder, manifest.id, print), {"old": "new"}, replace=False, advance=lambda *_: None
        )
        assert restored["new"].keys == 6000
        assert next(sent) > 10
        assert await contents(db, "new") == await contents(db, "old")


@pytest.mark.slow
async def test_writes_continue_when_the_coordinator_dies_in_a_cut(nats_url: str, tmp_path: Path):
    async with cluster_on(nats_url, tmp_path) as cluster, cluster.client() as db:

        async def step(kind: str, **fields: Any) -> Any:
            inbox = "node.n1.inbox"
            return (await cluster.bus.ask(inbox, codec="cbor", type=kind, group="g1", **fields)).fields

        async def is_stopped() -> bool:
            pause.update(await step("drain"))
            return "pause" in pause and (await step("stop", pause=pause["pause"]))["type"] == "stop"

        pause: dict[str, Any] = {}
        await until(is_stopped)
        await db.put("a", "waits for the end of the lease")
        assert (await step("resume", pause=pause["pause"]))["reason"] == "its pause has ended early"


@in_module
async def test_a_slow_read_of_refreshes_keeps_the_cut_in_use_at_the_other_groups(
    kv: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """A primary drops the TTLs of a cut that nobody reads. Each new cut would then fail at the same place."""
    folder, call, asked = Folder(str(tmp_path)), kv.call, set[object]()
    names = {group: unique("k") for group in ("g1", "g2")}
    for group, name in names.items():
        await kv.create_keyspace(name, group=group)
    await back_up(kv, folder, *names.values())
    for name in names.values():
        await kv.put("a", "v", keyspace=name)
    are_all_asked = asyncio.Event()

    async def slow_at_first(verb: str, fields: dict[str, Any], **options: Any) -> Any:
        if span := fields.get("refreshed"):
            asked.add(span[1])
            if len(asked) == 2:
                are_all_asked.set()
            await asyncio.wait_for(are_all_asked.wait(), DEADLINE_S)
        return await call(verb, fields, **options)

    monkeypatch.setattr(kv, "call", slow_at_first)
    monkeypatch.setattr("bus_kv.tools.backup.export.KEEP_CUT_S", 0.01)
    await back_up(kv, folder, *names.values())
    assert are_all_asked.is_set()


@in_module
async def test_a_backup_has_a_refresh_from_before_a_move(shared: Cluster, kv: Client, tmp_path: Path):
    name, folder = unique("k"), Folder(str(tmp_path))
    [shard] = (await kv.create_keyspace(name, group="g1")).shards
    receipt = await kv.put("a", "v", ttl_ms=600_000, keyspace=name)
    await back_up(kv, folder, name)
    await kv.refresh("a", receipt.version or (0, 0), ttl_ms=3_600_000, keyspace=name)
    await ok(shared, "shards", "move", shard, "--group", "g2")
    saved = rows_in(folder, await back_up(kv, folder, name), name)
    assert {key: (row.value, row.expires_at) for key, row in saved.items()} == await contents(kv, name)


# ---- restore ----


@in_module
@pytest.mark.parametrize("policy", ["range", "hash"])
async def test_a_restore_has_the_ttls_that_refreshes_had_reached_at_the_cut(
    shared: Cluster, kv: Client, tmp_path: Path, policy: str
):
    name, copy, folder = unique("k"), unique("copy"), Folder(str(tmp_path))
    layout: Any = {"shards": 3} if policy == "hash" else {"split_at": ["m"]}
    await kv.create_keyspace(name, policy=policy, **layout)
    keys = [f"{group}/{i}" for group in "az" for i in range(20)]
    receipts = await kv.put_many(dict.fromkeys(keys, "v"), ttl_ms=600_000, keyspace=name)
    versions = {key: receipt.version or (0, 0) for key, receipt in zip(keys, receipts, strict=True)}
    await back_up(kv, folder, name)
    assert await kv.refresh_many(versions, ttl_ms=3_600_000, keyspace=name) == []
    at_cut, backup = await contents(kv, name), take.Backup(kv, folder, print)
    assert await backup.plan([name]) == []
    await kv.refresh_many(versions, ttl_ms=7_200_000, keyspace=name)
    await kv.delete(keys[0], keyspace=name)
    await backup.take(lambda _rows: None)
    await ok(shared, "restore", tmp_path, "--as", copy)
    assert await contents(kv, copy) == at_cut

    await kv.put(keys[1], "shorter", ttl_ms=600_000, keyspace=name)
    later, idle = await back_up(kv, folder, name), await back_up(kv, folder, name)
    assert idle.keyspaces[name].files == []
    for manifest in (later, idle):
        saved = {key: (row.value, row.expires_at) for key, row in rows_in(folder, manifest, name).items()}
        assert saved == await contents(kv, name)


@in_module
@pytest.mark.parametrize("policy", ["range", pytest.param("hash", marks=pytest.mark.slow)])
async def test_a_restore_has_bytes_lifetimes_and_settings_of_the_chosen_moment(
    shared: Cluster, kv: Client, tmp_path: Path, policy: str
):
    name, copy = unique("k"), unique("copy")
    layout: Any = {"shards": 3} if policy == "hash" else {"split_at": ["f", b"\xff"]}
    await kv.create_keyspace(name, policy=policy, consistency="all", **layout)
    await kv.put_many({b"\xff\0": b"\xfe", "empty": b"", "gone": b"x", "n": b"1"}, keyspace=name)
    await kv.put("large", os.urandom(900_000), keyspace=name)
    await kv.put("session", "s", ttl_ms=3_600_000, keyspace=name)
    first = await ok(shared, "backup", tmp_path, "--keyspace", name)
    at_first = await contents(kv, name)
    await kv.delete("gone", keyspace=name)
    await kv.incr("n", keyspace=name)
    await kv.touch("session", ttl_ms=7_200_000, keyspace=name)
    second = await ok(shared, "backup", tmp_path, "--keyspace", name)
    at_second = await contents(kv, name)
    assert [(b["kind"], b["rows"]) for b in (first, second)] == [("full", 6), ("incremental", 3)]
    listed = (await offline("backup", "list", tmp_path, "--json")).document()["backups"]
    assert [b["id"] for b in listed] == [first["id"], second["id"]]
    ages = [await offline("backup", "list", tmp_path, "--max-age", age) for age in ("1d", "1ms")]
    assert [ran.code for ran in ages] == [0, 1]

    await ok(shared, "restore", tmp_path, "--at", first["time"], "--as", copy)
    assert await contents(kv, copy) == at_first
    map = await kv.map()
    assert map.keyspaces[copy] == map.keyspaces[name]
    bounds = [[s.start for s in map.shards if s.keyspace == own] for own in (name, copy)]
    assert bounds[0] == bounds[1]

    stale = (await kv.put("n", "a mistake", keyspace=name)).version
    refused = await shared.command("restore", str(tmp_path))
    assert (refused.code, "--replace" in refused.err) == (1, True)
    unconfirmed = await shared.command("restore", str(tmp_path), "--replace", stdin=b"\n")
    assert (unconfirmed.code, (await kv.get("n", keyspace=name)).text) == (1, "a mistake")
    await ok(shared, "restore", tmp_path, "--replace", "--yes")
    assert await contents(kv, name) == at_second
    later = (await kv.put("n", "later", keyspace=name)).version
    assert (later or (0, 0)) > (stale or (0, 0))
    assert (await kv.map()).staged == {}


@pytest.mark.slow
@in_module
async def test_a_key_that_has_expired_since_the_backup_is_not_restored(
    shared: Cluster, kv: Client, space: str, tmp_path: Path
):
    folder = Folder(str(tmp_path))
    for ttl_ms in (500 << i for i in range(8)):  # until a backup is faster than the TTL
        await kv.put("short", "x", ttl_ms=ttl_ms, keyspace=space)
        if rows_in(folder, await back_up(kv, folder, space), space):
            break

    async def has_expired() -> bool:
        return not await contents(kv, space)

    await until(has_expired)
    done = await ok(shared, "restore", tmp_path, "--replace", "--yes")
    assert done["keyspaces"] == {space: {"keys": 0, "expired": 1}}


@pytest.mark.slow
async def test_a_default_keyspace_with_keys_is_not_replaced_silently(nats_url: str, tmp_path: Path):
    async with cluster_on(nats_url, tmp_path / "a") as cluster, cluster.client() as db:
        await ok(cluster, "backup", tmp_path / "b")
        await db.put("a", "written since")
        assert (await cluster.command("restore", str(tmp_path / "b"))).code == 1
        assert (await db.get("a")).value == b"written since"


@pytest.mark.slow
@in_module
@pytest.mark.parametrize("step", ["stage_keyspace", "count", "reveal_keyspaces"])
async def test_an_interrupted_restore_leaves_nothing_or_says_that_it_may_have_taken_effect(
    kv: Client, space: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
):
    folder = Folder(str(tmp_path))
    await kv.put("a", "old", keyspace=space)
    manifest = await back_up(kv, folder, space)
    await kv.put("a", "new", keyspace=space)
    honest = getattr(Client, step)

    async def interrupted(*arguments: Any, **options: Any) -> Any:
        result = await honest(*arguments, **options)
        task.cancel()  # as if the reply had not arrived yet
        await asyncio.sleep(0)
        return result

    monkeypatch.setattr(Client, step, interrupted)
    work = restore(kv, Moment(folder, manifest.id, print), {space: space}, replace=True, advance=lambda *_: None)
    task = asyncio.ensure_future(work)
    is_late = step == "reveal_keyspaces"
    with pytest.raises(bus_kv.OutcomeUnknown if is_late else asyncio.CancelledError):
        await task
    assert (await kv.get("a", keyspace=space)).text == ("old" if is_late else "new")
    assert (await kv.map()).staged == {}


@pytest.mark.slow
async def test_all_disks_are_lost_and_nats_survives(nats_url: str, tmp_path: Path):
    """The steps of docs/how-to/backup.md, with an operator who has forgotten to stop the backups."""
    path = tmp_path / "backups"
    async with cluster_on(nats_url, tmp_path / "a", **FAST_DETECTION) as cluster:
        async with cluster.client() as db:
            await db.create_keyspace("users", policy="hash", shards=2)
            await db.put("a", "1")
            await db.put("b", "2", keyspace="users")
        await ok(cluster, "backup", path)
        await cluster.lose("n1")
        cluster.start_node("n2")

        async def is_given_up() -> bool:  # this is refused until the node is declared down
            return (await cluster.command("shards", "delete", "g1", "--force")).code == 0

        await until(is_given_up)
        await ok(cluster, "nodes", "remove", "n1")

        refused = await cluster.command("backup", str(path), "--keep", "1ms")
        assert (refused.code, "has lost a shard" in refused.err) == (1, True), refused.err
        await ok(cluster, "restore", path, "--replace", "--yes")
        async with cluster.client() as db:
            assert await contents(db, "default") == {b"a": (b"1", None)}
            assert await contents(db, "users") == {b"b": (b"2", None)}
        assert (await ok(cluster, "backup", path))["rows"] == 2


# ---- damage ----


def remove(file: Path) -> None:
    file.unlink()


def flip_a_byte(file: Path) -> None:
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)


@pytest.mark.slow
@in_module
async def test_a_damaged_file_is_named_and_nothing_is_restored_from_it(
    shared: Cluster, kv: Client, space: str, tmp_path: Path
):
    folder = Folder(str(tmp_path / "intact"))
    await kv.put_many({f"k{i}": "old" for i in range(100)}, keyspace=space)
    full = await back_up(kv, folder, space)
    await kv.put("k1", "new", keyspace=space)
    await back_up(kv, folder, space)
    intact = await offline("backup", "verify", folder.name, "--json")
    assert (intact.code, intact.document()["keys"]) == (0, {space: 100})

    data, manifest = full.files[0].path, f"backups/{full.id}.json"
    for number, (path, damage) in enumerate(
        [(data, flip_a_byte), (data, remove), (manifest, flip_a_byte), (manifest, remove)]
    ):
        copy = shutil.copytree(folder.name, tmp_path / str(number))
        damage(copy / path)
        verified = await offline("backup", "verify", copy)
        assert (verified.code, verified.text.count(path)) == (1, 1)
        restored = await shared.command("restore", str(copy), "--as", "never")
        assert (restored.code, path in restored.err) == (1, True)
        if damage is remove:
            assert (await ok(shared, "backup", copy, "--keyspace", space))["kind"] == "full"
    assert "never" not in (await kv.map()).keyspaces
    assert (await kv.map()).staged == {}

    await kv.put("k2", "newest", keyspace=space)
    last = await back_up(kv, folder, space)
    flip_a_byte(tmp_path / "intact" / last.files[0].path)
    verified = await offline("backup", "verify", folder.name, "--json")
    assert verified.document()["intact"] == folder.ids()[-2]


@pytest.mark.slow
@in_module
async def test_a_run_that_dies_leaves_no_backup_and_its_files_are_deleted_later(
    kv: Client, space: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    folder = Folder(str(tmp_path))
    await kv.put_many({f"k{i}": os.urandom(500) for i in range(3000)}, keyspace=space)
    monkeypatch.setattr(take, "FILE_ROWS", 1)

    def die_after_a_file(_rows: int) -> None:
        if folder.runs():
            shutil.copytree(tmp_path / "data", tmp_path / "at death")
            raise asyncio.CancelledError

    backup = take.Backup(kv, folder, print)
    await backup.plan([space])
    with pytest.raises(asyncio.CancelledError):
        await backup.take(die_after_a_file)
    assert (folder.ids(), folder.runs()) == ([], [])

    (tmp_path / "at death").replace(tmp_path / "data")  # as after kill -9
    assert "has no backup" in (await offline("backup", "list", tmp_path)).err
    (dead,) = folder.runs()
    await back_up(kv, folder, space)
    history.prune(folder, None)
    assert dead in folder.runs(), "it may still be running"
    for file in tmp_path.glob("data/*/*"):
        os.utime(file, (1, 1))
    history.prune(folder, None)
    assert dead not in folder.runs()
    assert len(newest(tmp_path, space)) == 3000


# ---- chains ----


@pytest.mark.slow
@in_module
async def test_a_deleted_shard_and_a_new_keyspace_of_the_same_name_begin_a_full_backup(
    kv: Client, space: str, tmp_path: Path
):
    folder = Folder(str(tmp_path))
    await kv.put_many({"a": "1", "z": "1"}, keyspace=space)
    await back_up(kv, folder, space, "default")
    await kv.delete_shard(f"{space}-2", force=True)
    with pytest.raises(BackupError, match="has lost a shard"):
        await back_up(kv, folder, space, "default")
    with pytest.raises(BackupError, match="would lack keyspace default"):
        await back_up(kv, folder, space)
    await kv.create_shard(f"{space}-2", start="m", keyspace=space)
    manifest = await back_up(kv, folder, space, "default")
    assert newest(tmp_path, space) == {b"a": b"1"}
    assert manifest.keyspaces["default"].previous is not None

    await kv.delete_keyspace(space, force=True)
    await kv.create_keyspace(space)
    await kv.put("b", "2", keyspace=space)
    await back_up(kv, folder, space, "default")
    assert newest(tmp_path, space) == {b"b": b"2"}


@pytest.mark.slow
@in_module
async def test_long_chains_end_and_keep_deletes_only_what_nothing_needs(
    kv: Client, space: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(history, "CHAIN_BACKUPS_MAX", 3)
    folder, taken = Folder(str(tmp_path)), []
    for number in range(5):
        await kv.put(f"k{number}", "x", keyspace=space)
        taken.append(await back_up(kv, folder, space))
    assert [m.keyspaces[space].previous is None for m in taken] == [1, 0, 0, 1, 0]
    assert history.prune(folder, taken[4].time_ms - taken[2].time_ms) == 0
    needed = tmp_path / taken[3].keyspaces[space].files[0].path
    needed.rename(tmp_path / "aside")
    with pytest.raises(BackupError, match="is missing"):
        history.prune(folder, 0)
    (tmp_path / "aside").rename(needed)
    assert history.prune(folder, 0) == 3
    assert (folder.ids(), len(folder.runs())) == ([m.id for m in taken[3:]], 2)
    assert len(newest(tmp_path, space)) == 5


# ---- other programs ----


@in_module
async def test_repeated_backups_replace_old_ones_and_can_be_verified(
    shared: Cluster, kv: Client, space: str, tmp_path: Path
):
    await kv.put("k", "v", keyspace=space)
    folder = Folder(str(tmp_path))
    old = await back_up(kv, folder, space)
    options = ("--keyspace", space, "--full", "--every", "50ms", "--keep", "1ms")
    process = await start_fork("bus_kv", "backup", str(tmp_path), *options, "--nats", shared.url, "--root", shared.root)

    async def has_two_new_ones() -> bool:
        assert process.returncode is None
        ids = folder.ids()
        return len(ids) >= 2 and old.id not in ids

    try:
        await until(has_two_new_ones)
    finally:
        process.terminate()
        await process.communicate()
    intact = await offline("backup", "verify", tmp_path, "--json")
    assert (intact.code, intact.document()["keys"]) == (0, {space: 1})
    path = folder.manifest(folder.ids()[0]).files[0].path
    flip_a_byte(tmp_path / path)
    damaged = await offline("backup", "verify", tmp_path)
    assert (damaged.code, path in damaged.text) == (1, True)


@in_module
async def test_duckdb_reads_the_state_with_the_documented_query_and_dump_prints_it(
    shared: Cluster, kv: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    await kv.put_many({"a": "of an earlier chain", "b": "1", "c": "1"})
    await ok(shared, "backup", tmp_path, "--keyspace", "default")
    await kv.delete("a")
    await ok(shared, "backup", tmp_path, "--keyspace", "default", "--full")
    await kv.delete("b")
    await kv.put("c", "2")
    await ok(shared, "backup", tmp_path, "--keyspace", "default")

    page = (REPOSITORY / "docs/how-to/backup.md").read_text()
    (query,) = re.findall(r"```sql\n(.*?)```", page, re.DOTALL)
    monkeypatch.chdir(tmp_path)
    with duckdb.connect() as connection:
        assert connection.execute(query).fetchall() == [("c", "2")]
    dumped = await offline("dump", "--from", tmp_path)
    rows = [row for row in map(json.loads, dumped.text.splitlines()) if "key" in row]
    assert [(row["key"], row["value"]) for row in rows] == [("c", "2")]


@in_module
@pytest.mark.parametrize("size", [pytest.param(10, id="small"), slow(800_000, id="uploaded in parts")])
async def test_backup_verify_and_restore_with_an_s3_server(
    shared: Cluster, kv: Client, space: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int
):
    async with s3_server(tmp_path, bucket="backups") as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        url = "s3://backups/some/prefix"
        await kv.put("a", "deleted with the first backup", keyspace=space)
        await ok(shared, "backup", url, "--keyspace", space)
        await kv.put_many({f"k{i}": os.urandom(size) for i in range(15)}, keyspace=space)
        await ok(shared, "backup", url, "--keyspace", space, "--full")
        await kv.put("a", "changed", keyspace=space)
        await ok(shared, "backup", url, "--keyspace", space, "--keep", "1ms")
        verified = (await offline("backup", "verify", url, "--json")).document()
        assert (verified["backups"], verified["keys"]) == (2, {space: 16})
        await ok(shared, "restore", url, "--as", f"{space}-copy")
        assert await contents(kv, f"{space}-copy") == await contents(kv, space)

        missing = await offline("backup", "list", "s3://key:secret@no-such-bucket/x")
        assert (missing.code, "secret" in missing.err) == (1, False)


@in_module
@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["backup", "{}/file/x"], "check the path"),
        (["backup", "{}", "--keyspace", "absent"], "keyspaces list"),
        (["backup", "ftp://host/x"], "cannot open"),
        (["restore", "{}"], "has no backup"),
        (["restore", "{}", "--at", "yesterday"], "an age like 2h"),
    ],
)
async def test_mistakes_get_advice(shared: Cluster, tmp_path: Path, arguments: list[str], advice: str):
    (tmp_path / "file").touch()
    ran = await shared.command(*[argument.format(tmp_path) for argument in arguments])
    assert ran.code != 0
    assert advice in ran.err
