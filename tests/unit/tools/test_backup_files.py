"""SQL, `verify` and `--keep` over folders of backups that are written here, without a cluster."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from bus_kv.tools.backup.folder import (
    BackupRow,
    Chain,
    Folder,
    Manifest,
    Saved,
    backup_id,
    rows_of,
    table_of_changes,
    table_of_records,
)
from bus_kv.tools.backup.history import prune
from bus_kv.tools.backup.moment import Moment
from bus_kv.tools.backup.sql import BackupQuery
from bus_kv.tools.backup.state import state, verify
from tests.support.command import Ran, run_module

FIRST_MS = 1767225600000


def add(path: Path, *, full: str = "", op: str = "put", key: bytes = b"", expires_at: int | None = None) -> Manifest:
    """Add a backup a second after the last, with a change in the keyspaces a and b. Those in `full` begin a chain."""
    folder, run, keyspaces = Folder(str(path)), secrets.token_hex(8), {}
    last, number = folder.newest_readable(), len(folder.ids())
    id = backup_id(time_ms := FIRST_MS + 1000 * number, run)
    for name in "ab":
        row = BackupRow(key or b"k%d" % number, b"v" if op == "put" else None, op, 1, number, expires_at, time_ms)
        table = table_of_changes(name, [row], operation=[None if op == "purge" else op])
        files = [folder.write_tables(f"data/{run}/{name}.parquet", [table])]
        previous, base = (None, id) if last is None or name in full else (last.id, last.keyspaces[name].base)
        keyspaces[name] = Saved("range", 3, "quorum", 1, [], "", files, previous, base, Chain(1, 0, 0))
    folder.commit(manifest := Manifest(id, time_ms, "0.3.0", keyspaces, last.id if last else None))
    return manifest


def keys(path: Path, source: str, since: str | int | None = None) -> list[Any]:
    folder = Folder(str(path))
    query = BackupQuery(Moment(folder, None, pytest.fail), since, None, pytest.fail, lambda _rows: None)
    with query.running(f"SELECT key_text FROM {source} WHERE keyspace = 'a' ORDER BY ALL", []) as result:
        return [key for (key,) in result.rows()]


def problems(path: Path) -> list[str]:
    folder = Folder(str(path))
    return verify(folder, folder.ids(), lambda _done, _total: None).problems


async def sql(path: Path, *arguments: str) -> Ran:
    return await run_module("bus_kv", "sql", "--from", str(path), *arguments)


def flip_a_byte(file: Path) -> None:
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)


@pytest.mark.parametrize(
    ("view", "damaged", "is_data", "damage"),
    [
        ("kv", 2, True, flip_a_byte),
        ("kv", 2, False, Path.unlink),
        ("oplog", 0, True, Path.unlink),
        ("oplog", 1, False, Path.unlink),
        ("oplog", 1, False, flip_a_byte),
    ],
)
async def test_a_damaged_file_fails_the_query_by_name(
    tmp_path: Path, view: str, damaged: int, is_data: bool, damage: Any
):
    backups = [add(tmp_path), add(tmp_path), add(tmp_path, full="ab"), add(tmp_path)]
    path = backups[damaged].files[0].path if is_data else f"backups/{backups[damaged].id}.json"
    damage(tmp_path / path)
    ran = await sql(tmp_path, f"SELECT key FROM {view}", "--format", "csv")
    assert (ran.code, ran.out, "DAMAGED" in ran.err, path in ran.err) == (1, b"", True, True)
    assert [path in problem for problem in problems(tmp_path)] == [True]
    assert keys(tmp_path, "oplog", since=backups[2].id) == ["k3"]


def test_a_condition_on_the_keyspace_spares_the_files_of_the_others(tmp_path: Path):
    (tmp_path / add(tmp_path).keyspaces["b"].files[0].path).unlink()
    assert keys(tmp_path, "kv") == keys(tmp_path, "oplog") == ["k0"]


def test_what_keep_has_deleted_is_not_missing_although_the_chains_overlap(tmp_path: Path):
    for full in ("", "a", "b", ""):
        add(tmp_path, full=full)
    assert prune(Folder(str(tmp_path)), 0) == 1
    assert (keys(tmp_path, "oplog"), problems(tmp_path)) == (["k1", "k2", "k3"], [])
    assert keys(tmp_path, "oplog", since=FIRST_MS + 2500) == ["k3"]


async def test_the_start_of_a_chain_is_missed_even_if_it_was_the_oldest_backup(tmp_path: Path):
    first, _ = add(tmp_path), add(tmp_path)
    (tmp_path / f"backups/{first.id}.json").unlink()
    assert f"{first.id}.json is missing" in (await sql(tmp_path, "SELECT count(*) FROM oplog")).err


async def test_a_query_warns_if_the_backups_begin_after_its_start(tmp_path: Path):
    first = add(tmp_path)
    ran = await sql(tmp_path, "FROM oplog", "--since", "2020-01-01")
    assert (ran.code, f"begins only with the changes in backup {first.id}" in ran.err) == (0, True)


def test_kv_has_the_keys_that_had_not_expired_at_the_backup(tmp_path: Path):
    add(tmp_path, expires_at=FIRST_MS + 1000)
    add(tmp_path, expires_at=FIRST_MS + 1001)
    assert keys(tmp_path, "kv") == ["k1"]


def test_a_purge_after_a_cut_hides_the_key_and_is_left_to_the_next_backup(tmp_path: Path):
    add(tmp_path), add(tmp_path), add(tmp_path, op="purge", key=b"k0")
    assert keys(tmp_path, "kv") == keys(tmp_path, "oplog") == ["k1"]


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["FROM txns"], "query kv, oplog"),
        (["FROM read_text('/etc/passwd')"], "is not allowed"),
        (["SELECT absent FROM kv"], "SQL_FAILED: Binder Error"),
        (["FROM kv", "--keyspace", "c"], "has no keyspace 'c', only a, b"),
        (["FROM kv", "--at", "2020-01-01"], "backups reach from"),
        (["FROM oplog", "--since", backup_id(0, "0" * 16)], "has no such backup"),
        (["FROM oplog", "--since", "yesterday"], "--since 'yesterday' is not"),
    ],
)
async def test_mistakes_get_advice(tmp_path: Path, arguments: list[str], advice: str):
    add(tmp_path)
    ran = await sql(tmp_path, *arguments)
    assert (ran.code != 0, advice in ran.err) == (True, True), ran.err


@pytest.mark.parametrize("has_times", [True, False], ids=["this release", "0.3.0"])
def test_a_record_has_its_write_time_if_its_file_knows_it(tmp_path: Path, has_times: bool) -> None:
    records = {"key": [b"a", b"b"], "value": [b"", b""], "epoch": [1, 1], "seq": [1, 2], "time_ms": [5, None]}
    exported = table_of_records("a", pa.table(records))
    rows = pa.concat_tables([exported, table_of_changes("a", [BackupRow(b"c", b"", "put", 1, 3, None, 7)])])
    folder = Folder(str(tmp_path))
    file = folder.write_tables("data/0/a.parquet", [rows if has_times else rows.drop_columns("written_at")])
    assert [row.time for row in rows_of(next(state(folder, [file])))] == [5 if has_times else None, None, 7]
    assert file.changes == 1
