"""`bus-kv sql --from` against the answers of the nodes (bus_kv/tools/backup/DESIGN.md, "SQL")."""

from __future__ import annotations

import asyncio
import io
import os
import signal
from contextlib import AsyncExitStack
from itertools import count
from typing import TYPE_CHECKING, Any

import pyarrow.parquet
import pytest
import pytest_asyncio

from bus_kv.errors import CursorTooOld
from bus_kv.tools.backup import history, take
from bus_kv.tools.backup.folder import Folder
from tests.support.cluster import Cluster, cluster_on, unique, until
from tests.support.command import Ran, run_module, start_module
from tests.support.replicas import NO_DETECTION
from tests.support.s3 import s3_server

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from bus_kv.client.client import Client
    from bus_kv.tools.backup.folder import Manifest

pytestmark = pytest.mark.asyncio(loop_scope="module")

NO_NATS = {"BUS_KV_NATS": "nats://127.0.0.1:1"}
KV = "SELECT * EXCLUDE (shard, group_id) FROM kv ORDER BY ALL"
OPLOG = "SELECT * EXCLUDE (shard, group_id) FROM oplog ORDER BY ALL"
CHANGES = "SELECT key_text, op, value_text FROM oplog ORDER BY time, epoch, seq"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    knobs: dict[str, Any] = {"history_s_min": 0.5, "retention_interval_s": 0.2, "auto_balance": 0, **NO_DETECTION}
    async with cluster_on(nats_url, tmp_path_factory.mktemp("sql"), nodes=3, groups_at=["m"], **knobs) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def kv(shared: Cluster) -> AsyncIterator[Client]:
    async with shared.client() as db:
        yield db


@pytest_asyncio.fixture(loop_scope="module")
async def space(kv: Client) -> str:
    """A new keyspace with shards in both groups."""
    await kv.create_keyspace(name := unique("k"), split_at=["m"])
    return name


async def sql_from(source: object, query: str, *options: str, **env: str) -> Ran:
    return await run_module("bus_kv", "sql", "--from", str(source), query, *options, env=NO_NATS | env)


async def rows_from(source: object, query: str, *options: str) -> tuple[list[Any], str]:
    """Return the rows and the warnings."""
    ran = await sql_from(source, query, "--json", *options)
    assert ran.code == 0, ran.text
    return ran.document()["rows"], ran.err


async def back_up(db: Client, path: object, *keyspaces: str, full: bool = False, **options: Any) -> Manifest:
    backup = take.Backup(db, Folder(str(path)), print, **options)
    await backup.plan(keyspaces, full=full)
    return await backup.take(lambda _rows: None)


async def write_every_kind(db: Client, space: str, number: int) -> None:
    values: dict[Any, Any] = {f"{side}{i}": f'{{"round": {number}}}' for side in "az" for i in range(number, 40)}
    await db.put_many(values | {b"\xff": b"\xfe\x00", "empty": "", "é": "ü"}, keyspace=space)
    await db.delete(f"a{number}", keyspace=space)
    await db.incr("counter", keyspace=space)
    await db.put("lease", "held", ttl_ms=3_600_000, keyspace=space, request_id=f"app:{space}:{number + 1}")
    touched = await db.touch("lease", ttl_ms=7_200_000, keyspace=space)
    assert touched.version
    await db.refresh("lease", touched.version, ttl_ms=9_000_000, keyspace=space)
    await db.batch([{"op": "put", "key": key, "value": "both"} for key in "by"], atomic=True, keyspace=space)
    await db.put("personal", f"secret {number}", keyspace=space)
    if number == 2:
        await db.purge("personal", keyspace=space)


@pytest.mark.parametrize("store", ["folder", pytest.param("s3", marks=pytest.mark.slow)])
async def test_both_views_equal_those_of_the_nodes_after_a_move_and_the_end_of_a_chain(
    shared: Cluster, kv: Client, space: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, store: str
):
    async def on_nodes(query: str) -> list[Any]:
        rows: list[Any] = (await shared.command("sql", query, "--keyspace", space, "--json")).document()["rows"]
        return rows

    monkeypatch.setattr(history, "CHAIN_BACKUPS_MAX", 2)
    async with AsyncExitStack() as stack:
        source = str(tmp_path)
        if store == "s3":
            source = "s3://backups/bus_kv"
            for name, value in (await stack.enter_async_context(s3_server(tmp_path, "backups"))).items():
                monkeypatch.setenv(name, value)
        taken = []
        for number in range(4):
            await write_every_kind(kv, space, number)
            if number in (1, 2):
                halves = await kv.admin("split", {"shard": f"{space}-1", "at": b"a%d" % (4 - number)})
                await kv.move_shard(halves["new"]["id"], "g2")
            taken.append(await back_up(kv, source, space, details=True, history="all"))
            if number == 1:
                earlier = await on_nodes(KV), await on_nodes(OPLOG)
        assert [backup.keyspaces[space].previous is None for backup in taken] == [True, False, True, False]

        for query, then in zip((KV, OPLOG), earlier, strict=True):
            assert await rows_from(source, query) == (await on_nodes(query), "")
            unpurged = [row for row in then if "personal" not in row]
            assert len(unpurged) < len(then)
            assert await rows_from(source, query, "--at", taken[1].id) == (unpurged, "")
        later, _ = await rows_from(source, OPLOG, "--since", taken[1].id)
        assert later == [row for row in await on_nodes(OPLOG) if row not in earlier[1]]


@pytest.mark.slow
async def test_formats_and_parameters_are_those_of_the_cluster(shared: Cluster, kv: Client, space: str, tmp_path: Path):
    await kv.put_many({"a": b'{"status": "paid"}', "b": b'{"status": "open"}', "z": b"\xff"}, keyspace=space)
    options = ("--keyspace", space, "--details", "--history", "all")
    assert (await shared.command("backup", str(tmp_path), *options)).code == 0
    query = "SELECT key, value, time, outcome, [seq] AS l, 1.5 AS d FROM oplog WHERE key_text <> $key ORDER BY key;"

    async def both(format: str) -> list[bytes]:
        options = ("--format", format, "--keyspace", space, "--param", "key=b")
        results = await asyncio.gather(shared.command("sql", query, *options), sql_from(tmp_path, query, *options))
        assert [ran.code for ran in results] == [0, 0], [ran.err for ran in results]
        return [ran.out for ran in results]

    for format in ("table", "csv"):
        expected, found = await both(format)
        assert (found, found.count(b"created")) == (expected, 2)
    expected, found = [pyarrow.parquet.read_table(io.BytesIO(data)) for data in await both("parquet")]
    assert found == expected
    paid = "SELECT count(*) FROM kv WHERE key < 'z' AND (value_text ->> 'status') = 'paid'"
    assert await rows_from(tmp_path, paid) == ([[1]], "")


@pytest.mark.slow
async def test_each_change_appears_once_when_full_backups_are_taken_under_load(kv: Client, space: str, tmp_path: Path):
    async def write() -> None:
        for number in count():
            await kv.put_many({f"{side}{i}": str(number) for side in "az" for i in range(20)}, keyspace=space)

    await back_up(kv, tmp_path, space)
    writer = asyncio.ensure_future(write())
    try:
        for full in (True, False, True, True):
            await back_up(kv, tmp_path, space, full=full)
        await asyncio.gather(*[back_up(kv, tmp_path, space, full=full) for full in (True, False, False)])
    finally:
        writer.cancel()
    await kv.put_many({"a0": "last", "z0": "last"}, keyspace=space)
    await back_up(kv, tmp_path, space)
    query = "SELECT key_text, value_text, epoch, seq FROM oplog ORDER BY ALL"
    assert await rows_from(tmp_path, query) == ((await kv.sql(query, keyspace=space)).rows, "")


@pytest.mark.slow
async def test_a_gap_is_reported_and_the_changes_after_it_are_kept(kv: Client, space: str, tmp_path: Path):
    await kv.create_keyspace(short := unique("short"), history_s=0)
    first = await back_up(kv, tmp_path, space, short)
    await kv.put("forgotten", "1", keyspace=short)

    async def is_a_gap() -> bool:
        await kv.sql("SELECT count(*) FROM kv")  # flushes
        fields = {"keyspace": short, "cursor": first.keyspaces[short].cursor}
        polls = [kv.call("changes", fields, node=node.id) for node in (await kv.map()).nodes]
        return all(isinstance(reply, CursorTooOld) for reply in await asyncio.gather(*polls, return_exceptions=True))

    await until(is_a_gap)
    await kv.put("z", "lost with its shard", keyspace=space)
    await kv.delete_shard(f"{space}-2", force=True)
    await kv.put("a", "kept", keyspace=space)
    second = await back_up(kv, tmp_path, space, short, full=True)
    rows, warnings = await rows_from(tmp_path, CHANGES, "--keyspace", space)
    assert (rows, warnings.count("\n")) == ([["a", "put", "kept"]], 1)
    assert f"may lack changes of keyspace {space}" in warnings
    assert "the nodes had deleted" in (await rows_from(tmp_path, CHANGES, "--keyspace", short))[1]
    assert await rows_from(tmp_path, "SELECT count(*) FROM kv") == ([[2]], "")

    await kv.delete_keyspace(short, force=True)
    await kv.put("a", "not saved", keyspace=space)
    await back_up(kv, tmp_path, space, full=True, history="none")
    rows, warnings = await rows_from(tmp_path, CHANGES, "--since", second.id)
    assert (rows, "it was deleted" in warnings, "--history none" in warnings) == ([], True, True)
    assert "it was deleted" in (await rows_from(tmp_path, CHANGES, "--keyspace", short))[1]
    listed = (await run_module("bus_kv", "backup", "list", str(tmp_path), "--json")).document()["backups"]
    assert [sorted(backup.get("gaps", [])) for backup in listed] == [[], [space, short], [space, short]]


@pytest.mark.slow
async def test_a_keyspace_that_is_created_or_replaced_has_its_changes_from_the_start(
    kv: Client, space: str, tmp_path: Path
):
    await back_up(kv, tmp_path, "default")
    await kv.put("k", "first life", keyspace=space)
    await back_up(kv, tmp_path, "default", space)
    rows, warnings = await rows_from(tmp_path, "SELECT request_id, value_text FROM oplog")
    assert (rows, "without --details" in warnings, "may lack" in warnings) == ([[None, "first life"]], True, False)
    await kv.delete_keyspace(space, force=True)
    await kv.create_keyspace(space)
    await kv.put("k", "second life", keyspace=space)
    await back_up(kv, tmp_path, "default", space)
    rows, warnings = await rows_from(tmp_path, CHANGES)
    assert ([row[2] for row in rows], "created again" in warnings) == (["first life", "second life"], True)


@pytest.mark.slow
async def test_a_backup_ends_if_a_new_shard_is_deleted_after_its_cut(
    kv: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """The watch begins before the shard existed, so it neither fails nor reaches the cut."""
    monkeypatch.setattr(take, "CHECK_CUT_POLLS", 3)
    await back_up(kv, tmp_path, "default")
    await kv.create_keyspace(space := unique("k"), split_at=["m"])
    await kv.put_many({"a": "1", "z": "1"}, keyspace=space)
    backup = take.Backup(kv, Folder(str(tmp_path)), print)
    await backup.plan(["default", space])
    await kv.delete_shard(f"{space}-2", force=True)
    await backup.take(lambda _rows: None)
    assert await rows_from(tmp_path, CHANGES) == ([["a", "put", "1"]], "")


@pytest.mark.slow
async def test_a_signal_stops_a_query_and_leaves_no_files(kv: Client, space: str, tmp_path: Path):
    await back_up(kv, tmp_path / "backups", space)
    (temporary := tmp_path / "tmp").mkdir()
    endless = "SELECT sum(hash(range)) FROM range(1000000000000000)"
    arguments = ("sql", "--from", str(tmp_path / "backups"), endless, "--format", "csv")
    process = await start_module("bus_kv", *arguments, env={"TMPDIR": str(temporary)})

    async def has_begun() -> bool:
        return any(name.startswith("bus-kv-") for name in os.listdir(temporary))

    try:
        await until(has_begun)
    finally:
        process.send_signal(signal.SIGTERM)
        out, err = await process.communicate()
    assert (process.returncode, out, b"INTERRUPTED" in err, os.listdir(temporary)) == (1, b"", True, [])
