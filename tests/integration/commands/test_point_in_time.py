"""Restores to a point in time, and encrypted backups, on real processes (bus_kv/tools/backup/DESIGN.md)."""

from __future__ import annotations

import asyncio
import base64
import json
import random
import secrets
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pyarrow.fs
import pytest
import pytest_asyncio

import bus_kv
from bus_kv.client.client import Client
from bus_kv.runtime.clock import system_ms, time_text
from bus_kv.tools.backup.encryption import VARIABLE
from bus_kv.tools.backup.folder import Folder
from bus_kv.tools.backup.moment import Moment, covered_periods
from bus_kv.tools.backup.restore import restore
from bus_kv.tools.backup.revert import Revert
from bus_kv.tools.backup.take import Backup
from tests.support.cluster import Cluster, cluster_on, unique, until
from tests.support.command import Ran, run_module
from tests.support.replicas import FAST_DETECTION, NO_DETECTION
from tests.support.s3 import s3_server
from tests.support.slow import slow

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from bus_kv.tools.backup.folder import Manifest

in_module = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with cluster_on(
        nats_url, tmp_path_factory.mktemp("moments"), nodes=1, groups_at=["m"], **NO_DETECTION
    ) as own:
        yield own


@pytest_asyncio.fixture(loop_scope="module")
async def kv(shared: Cluster) -> AsyncIterator[Client]:
    async with shared.client() as db:
        yield db


@pytest_asyncio.fixture(loop_scope="module")
async def space(kv: Client) -> str:
    await kv.create_keyspace(name := unique("k"), split_at=["m"], replication_factor=1)
    return name


async def ok(cluster: Cluster, *arguments: Any) -> Any:
    ran = await cluster.command(*map(str, arguments), "--json")
    assert ran.code == 0, (ran.text, ran.err)
    return ran.document()


async def offline(*arguments: Any, **env: str) -> Ran:
    return await run_module("bus_kv", *map(str, arguments), env={"BUS_KV_NATS": "nats://127.0.0.1:1", **env})


async def back_up(db: Client, path: Path, *keyspaces: str, full: bool = False) -> Manifest:
    backup = Backup(db, Folder(str(path)), print)
    await backup.plan(keyspaces, full=full)
    return await backup.take(lambda _rows: None)


async def contents(db: Client, keyspace: str) -> dict[str, str | None]:
    return {entry.key.decode(): entry.text async for entry in db.scan(keyspace=keyspace, consistency="quorum")}


async def noted(db: Client) -> int:
    """Return a time between the earlier and the later writes, by the clocks of both groups and of this process."""

    async def times_ms() -> list[int]:
        await db.put_many({"a": "", "z": ""})
        return [system_ms(), *[entry.time_ms or 0 for entry in await db.get_many(["a", "z"])]]

    async def has_passed() -> bool:
        return min(await times_ms()) > noted_ms

    noted_ms = max(await times_ms()) + 50
    await until(has_passed)
    return noted_ms


# ---- any moment ----

ACCOUNTS = [f"{group}/account{i}" for group in "ajt" for i in range(4)]
MARGIN_MS = 500
"""The margin of docs/how-to/backup.md, "What clocks do to the moment", where all machines have the same clock."""


@dataclass
class Transfer:
    places: dict[str, int]
    """The number of this transfer in the history of each of its accounts."""
    balances: dict[str, int]
    sent_ms: int
    acknowledged_ms: int | None = None


@pytest.mark.slow
async def test_fifty_random_moments_have_whole_transfers_up_to_their_time(nats_url: str, tmp_path: Path):
    path, transfers = tmp_path / "backups", dict[str, Transfer]()

    async def transfer_for_ever(seed: int) -> None:
        choices, id = random.Random(seed), ""

        async def transfer(tx: Any) -> None:
            nonlocal id
            entries, amount = await tx.get_many(choices.sample(ACCOUNTS, 2)), choices.randint(1, 9)
            own = transfers[id := secrets.token_hex(8)] = Transfer({}, {}, system_ms())
            for entry, change in zip(entries, (-amount, amount), strict=True):
                key, (balance, place, _) = entry.key.decode(), json.loads(entry.value)
                own.balances[key], own.places[key] = balance + change, place + 1
                tx.put(key, json.dumps([balance + change, place + 1, id]))

        while True:
            with suppress(bus_kv.BusKVError):
                await db.run(transfer)
                transfers[id].acknowledged_ms = system_ms()

    async def more_transfers() -> None:
        wanted, end_ms = len(transfers) + 100, system_ms() + MARGIN_MS

        async def are_done() -> bool:
            return len(transfers) > wanted and system_ms() > end_ms

        await until(are_done)

    async with (
        cluster_on(nats_url, tmp_path / "a", nodes=3, groups_at=["j", "t"], **FAST_DETECTION) as cluster,
        cluster.client() as db,
        asyncio.TaskGroup() as group,
    ):
        await db.put_many(dict.fromkeys(ACCOUNTS, json.dumps([100, 0, ""])))
        tasks = [group.create_task(transfer_for_ever(seed)) for seed in range(4)]
        first = await back_up(db, path)
        await more_transfers()
        await back_up(db, path)
        await db.admin("split", {"shard": "s1", "at": "a/account2"})
        await db.move_shard("s1", "g2")
        await more_transfers()
        await back_up(db, path, full=True)
        cluster.restart(await cluster.primary("s3"))
        await more_transfers()
        await cluster.wait_formed()
        await more_transfers()
        last = await back_up(db, path)
        for task in tasks:
            task.cancel()
        histories = await db.sql("SELECT DISTINCT value_text::JSON ->> 2 FROM oplog WHERE outcome <> 'rolled_back'")
        committed = [transfers[id] for (id,) in histories.rows if id]

    folder, states = Folder(str(path)), set()
    assert covered_periods(folder, folder.ids()) == [(first.time_ms, last.time_ms, ["default"])]
    assert sum(len({key[0] for key in own.places}) > 1 for own in committed) > 20, "many span two groups"
    # A uniform choice would mostly hit the failover, during which nothing happens.
    times_ms = [own.sent_ms + random.randint(0, 20) for own in committed]
    async with cluster_on(nats_url, tmp_path / "b", nodes=1) as cluster, cluster.client() as db:
        for number, at_ms in enumerate(random.sample([t for t in times_ms if first.time_ms < t < last.time_ms], 50)):
            moment = await asyncio.to_thread(Moment, folder, at_ms, print)
            await restore(db, moment, {"default": f"at{number}"}, replace=False, advance=lambda *_: None)
            found = {key: json.loads(text or "") for key, text in (await contents(db, f"at{number}")).items()}
            assert sum(found[key][0] for key in ACCOUNTS) == 100 * len(ACCOUNTS)
            for key, (balance, place, id) in found.items():
                assert not place or (transfers[id] in committed and transfers[id].balances[key] == balance)
            for own in committed:
                (is_in,) = {place <= found[key][1] for key, place in own.places.items()}  # whole, or not at all
                if is_in:
                    assert own.sent_ms <= at_ms + MARGIN_MS
                elif own.acknowledged_ms is not None:
                    assert own.acknowledged_ms >= at_ms - MARGIN_MS
            states.add(json.dumps(found))
    assert len(states) > 25, "the moments differ"


@in_module
async def test_a_restore_to_the_time_before_a_mistake_has_the_writes_since_the_last_backup(
    shared: Cluster, kv: Client, space: str, tmp_path: Path
):
    await kv.put_many({"order/0": "paid", "order/purged": "personal"}, keyspace=space)
    first = await back_up(kv, tmp_path, space)
    await kv.put_many({f"order/{number}": "refunded" for number in range(52)}, keyspace=space)
    await kv.put("order/session", "s", ttl_ms=3_600_000, keyspace=space)
    at, session = time_text(await noted(kv)), await kv.get("order/session", keyspace=space)
    good = await contents(kv, space)
    await kv.delete_prefix("order/", keyspace=space)

    refused = await offline("dump", "--from", tmp_path, "--at", at)
    assert (refused.code, "take a backup first" in refused.err) == (1, True)
    done = await ok(shared, "restore", tmp_path, "--at", at, "--as", f"{space}-a")
    assert (done["time"], await contents(kv, f"{space}-a")) == (at, good)
    restored = await kv.get("order/session", keyspace=f"{space}-a")
    assert (restored.expires_at, restored.time_ms) == (session.expires_at, session.time_ms)

    listed = (await offline("backup", "list", tmp_path, "--json")).document()
    period = {"start": time_text(first.time_ms), "end": listed["backups"][1]["time"], "keyspaces": [space]}
    assert listed["covered"] == [period]
    dumped = await offline("dump", "--from", tmp_path, "--at", at)
    assert {row["key"]: row["value"] for row in map(json.loads, dumped.text.splitlines()) if "key" in row} == good
    found = await offline("sql", "--from", tmp_path, "--at", at, "SELECT key_text, value_text FROM kv", "--json")
    assert dict(found.document()["rows"]) == good

    await kv.purge("order/purged", keyspace=space)  # no backup knows of it
    await ok(shared, "restore", tmp_path, "--at", at, "--replace", "--yes")
    assert good.keys() - (await contents(kv, space)).keys() == {"order/purged"}


@pytest.mark.slow
@in_module
async def test_a_second_restore_corrects_a_wrong_time(shared: Cluster, kv: Client, space: str, tmp_path: Path):
    await kv.put_many({"kept": "old", "personal": "data"}, keyspace=space)
    first = await back_up(kv, tmp_path, space)
    await kv.put("kept", "new", keyspace=space)
    right = time_text(await noted(kv))
    await kv.purge("personal", keyspace=space)
    for at, value in ((first.id, "old"), (right, "new")):
        await ok(shared, "restore", tmp_path, "--at", at, "--replace", "--yes")
        assert await contents(kv, space) == {"kept": value}


@pytest.mark.slow
@in_module
async def test_a_period_without_its_changes_is_refused(
    shared: Cluster, kv: Client, space: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    await kv.create_keyspace(deleted := unique("d"), replication_factor=1)
    first = await back_up(kv, tmp_path, space, deleted)
    await kv.put("k", "v", keyspace=space)
    at = time_text(await noted(kv))
    await kv.delete_keyspace(deleted, force=True)
    refused = await shared.command("restore", str(tmp_path), "--at", at, "--replace", "--yes")
    assert (refused.code, f"keyspace {deleted} at {at}" in refused.err, first.id in refused.err) == (1, True, True)
    await ok(shared, "restore", tmp_path, "--at", at, "--keyspace", space, "--replace", "--yes")
    assert await contents(kv, space) == {"k": "v"}

    at, ids = time_text(await noted(kv)), Folder(str(tmp_path)).ids()
    refused = await shared.command("restore", str(tmp_path), "--at", at, "--as", f"{space}-a")
    assert (refused.code, "deleted or replaced" in refused.err, Folder(str(tmp_path)).ids()) == (1, True, ids)
    await back_up(kv, tmp_path, space)  # the oplog lacks what the restore has imported
    refused = await offline("dump", "--from", tmp_path, "--at", at)
    assert (refused.code, "does not cover" in refused.err) == (1, True)

    at = time_text(await noted(kv))
    monkeypatch.setattr("bus_kv.tools.backup.take.AHEAD_MS_MAX", -60_000)  # as if this machine's clock were behind
    await until(lambda: asyncio.sleep(0, system_ms() > Folder(str(tmp_path)).find().time_ms + 1000))
    await back_up(kv, tmp_path, space)
    monkeypatch.undo()
    await back_up(kv, tmp_path, space)
    refused = await offline("dump", "--from", tmp_path, "--at", at)
    assert (refused.code, "a clock was wrong" in refused.err) == (1, True)
    future = await shared.command("restore", str(tmp_path), "--at", "2999-01-01")
    assert (future.code, "in the future" in future.err) == (2, True)
    assert (await offline("dump", "--from", tmp_path, "--at", "99999999d")).code == 2


# ---- only the keys of a mistake ----


@in_module
async def test_only_the_keys_of_a_mistake_go_back(shared: Cluster, kv: Client, space: str, tmp_path: Path):
    names = ["deleted", "changed", "rewritten", "put-and-deleted", "purged", "untouched"]
    await kv.put_many({f"o/{name}": "old" for name in names} | {"other": "old"}, keyspace=space)
    await back_up(kv, tmp_path, space)
    await kv.put("o/deleted", "good", ttl_ms=3_600_000, keyspace=space)
    at, good = time_text(await noted(kv)), await kv.get("o/deleted", keyspace=space)
    await kv.delete_many(["o/deleted", "o/rewritten", "o/put-and-deleted", "o/purged"], keyspace=space)
    await kv.put_many(dict.fromkeys(["o/changed", "o/created", "other"], "wrong"), keyspace=space)
    end = time_text(await noted(kv))
    await kv.put_many({"o/rewritten": "new", "o/new": "new"}, keyspace=space)
    options = ("restore", tmp_path, "--at", at, "--until", end, "--prefix", "o/")

    before = await contents(kv, space)
    planned = await ok(shared, *options, "--dry-run")
    assert await contents(kv, space) == before
    assert {row["key"]: row["outcome"] for row in planned["keys"]} == {
        **dict.fromkeys(["o/deleted", "o/changed", "o/put-and-deleted", "o/purged"], "put"),
        "o/created": "deleted",
        "o/rewritten": "left_alone",
    }

    await kv.put("o/put-and-deleted", "new", keyspace=space)  # after the newest backup
    await kv.delete("o/put-and-deleted", keyspace=space)
    await kv.purge("o/purged", keyspace=space)
    done = await ok(shared, *options)
    assert sorted(row["key"] for row in done["keys"]) == ["o/put-and-deleted", "o/rewritten"]
    expected = {"o/deleted": "good", "o/changed": "old", "o/untouched": "old", "other": "wrong"}
    assert await contents(kv, space) == expected | {"o/rewritten": "new", "o/new": "new"}
    assert (await kv.get("o/deleted", keyspace=space)).expires_at == good.expires_at

    await kv.put("o/changed", "newer", keyspace=space)
    versions = [entry.version async for entry in kv.scan(keyspace=space)]
    again = await shared.command(*map(str, options))
    assert (again.code, "left alone (written later): o/changed" in again.text) == (0, True)
    assert [entry.version async for entry in kv.scan(keyspace=space)] == versions


@pytest.mark.slow
@in_module
async def test_a_revert_with_new_copies_new_keyspaces_and_lost_refreshes(shared: Cluster, kv: Client, tmp_path: Path):
    await kv.create_keyspace(space := unique("k"), replication_factor=1)
    await kv.put("x/changed", "old", keyspace=space)
    await ok(shared, "backup", tmp_path)
    await ok(shared, "restore", tmp_path, "--keyspace", space, "--as", f"{space}-copy")
    while True:  # the refresh must arrive within the TTL
        lease = await kv.put("x/lease", "held", ttl_ms=500, keyspace=space)
        with suppress(bus_kv.PreconditionFailed):
            await kv.refresh("x/lease", lease.version or (0, 0), ttl_ms=3_600_000, keyspace=space)
            break
    outlived_ms = await noted(kv) + 2000
    await until(lambda: asyncio.sleep(0, system_ms() > outlived_ms))
    at = time_text(await noted(kv))
    await kv.put_many({"x/changed": "wrong", "x/lease": "wrong"}, keyspace=space)
    await kv.create_keyspace(new := unique("n"), replication_factor=1)
    await kv.put("y/created", "wrong", keyspace=new)
    options = ("restore", tmp_path, "--at", at, "--until", time_text(await noted(kv)), "--prefix")

    done = await ok(shared, *options, "x/")
    assert [(row["key"], row["outcome"]) for row in done["keys"]] == [("x/lease", "expiry_unknown")]
    assert await contents(kv, space) == {"x/changed": "old", "x/lease": "wrong"}
    await ok(shared, *options, "y/")
    assert await contents(kv, new) == {}
    dumped = await offline("dump", "--from", tmp_path, "--at", at)
    assert (dumped.code, f"keyspace {space}-copy is new, and is left out" in dumped.err) == (0, True)
    sliding = await offline("restore", tmp_path, "--at", "10m", "--until", "8m", "--prefix", "x/")
    assert (sliding.code, "pass times, as in --at 2" in sliding.err) == (2, True)


@in_module
async def test_a_write_that_races_with_a_revert_wins(
    shared: Cluster, kv: Client, space: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    await kv.put_many({"k/deleted": "old", "k/changed": "old"}, keyspace=space)
    first = await back_up(kv, tmp_path, space)
    await kv.delete("k/deleted", keyspace=space)
    await kv.put_many({"k/changed": "wrong", "k/created": "wrong"}, keyspace=space)
    second = await back_up(kv, tmp_path, space)
    revert = await asyncio.to_thread(Revert, Folder(str(tmp_path)), first.id, second.id, [], b"k/", print)

    def raced(write: Any) -> Any:
        async def after_another(key: bytes, *value: bytes, **options: Any) -> Any:
            await kv.put(key, "racing", keyspace=space)
            return await write(key, *value, **options)

        return after_another

    async with shared.client() as db:
        for name in ("put", "delete"):
            monkeypatch.setattr(db, name, raced(getattr(db, name)))
        assert [outcome async for _, outcome in revert.run(db, space, is_dry=False)] == ["left_alone"] * 3
    assert [*(await contents(kv, space)).values()] == ["racing"] * 3


# ---- encryption ----


@in_module
@pytest.mark.parametrize("is_s3", [False, slow(True)], ids=["disk", "s3"])
async def test_an_encrypted_folder_shows_no_key_and_no_value(
    shared: Cluster, kv: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_s3: bool
):
    async with AsyncExitStack() as stack:
        variables = await stack.enter_async_context(s3_server(tmp_path, bucket="backups")) if is_s3 else {}
        for name, text in variables.items():
            monkeypatch.setenv(name, text)
        url = "s3://backups/encrypted" if is_s3 else (tmp_path / "encrypted").as_uri()
        space, secret = unique("k"), secrets.token_bytes(32)
        bound, key, value = words = [secrets.token_hex(12) for _ in range(3)]
        (key_file := tmp_path / "key").write_text(f"{secret.hex()}\n")
        await kv.create_keyspace(space, split_at=[bound], replication_factor=1)
        await kv.put(key, value, keyspace=space)
        for folder, options in ((url, ["--key-file", key_file]), (f"{url}-not", [])):
            await ok(shared, "backup", folder, "--keyspace", space, *options)
        await kv.put(f"{key}2", value, keyspace=space)
        at = time_text(await noted(kv))
        await ok(shared, "restore", url, "--at", at, "--as", f"{space}-a", "--key-file", key_file)
        assert await contents(kv, f"{space}-a") == {key: value, f"{key}2": value}

        def shown(location: str) -> set[str]:
            """Return the words that any file has, also in base64 at any offset, and the marks of both formats."""
            files, root = pyarrow.fs.FileSystem.from_uri(location)
            infos = [
                info for info in files.get_file_info(pyarrow.fs.FileSelector(root, recursive=True)) if info.is_file
            ]
            data = b"".join(info.path.encode() + files.open_input_file(info.path).read() for info in infos)
            forms = {word: [base64.b64encode(word.encode()[at:])[:24] for at in range(3)] for word in words}
            return {w for w in [*words, "PAR1", "cursor"] if any(f in data for f in [w.encode(), *forms.get(w, [])])}

        assert (shown(url), shown(f"{url}-not")) == (set(), {*words, "PAR1", "cursor"})

        right, wrong = {VARIABLE: base64.b64encode(secret).decode()}, {VARIABLE: "00" * 32}
        found = await offline("sql", "--from", url, "SELECT count(*) FROM kv", "--json", **right)
        assert found.document()["rows"] == [[2]]
        for ran, advice in (
            (await offline("backup", "verify", url, **wrong), "is encrypted with another key"),
            (await offline("dump", "--from", f"{url}-not", **right), "is not encrypted"),
            (await shared.command("backup", url, "--keyspace", space, "--every", "1s"), "is encrypted: pass its key"),
        ):
            assert (ran.code, "WRONG_KEY" in ran.err, advice in ran.err) == (1, True, True), ran.err
