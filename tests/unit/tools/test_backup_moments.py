"""The state between two backups, and encryption, over folders that are written here without a cluster."""

from __future__ import annotations

import random
import secrets
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pytest

from bus_kv.tools.backup.encryption import VARIABLE, EncryptionKey
from bus_kv.tools.backup.folder import (
    BackupError,
    BackupRow,
    Chain,
    Damaged,
    Folder,
    Manifest,
    Options,
    Saved,
    WrongKey,
    backup_id,
    rows_of,
    table_of_changes,
    table_of_records,
)
from bus_kv.tools.backup.moment import Moment, covered_periods
from bus_kv.tools.backup.sql import BackupQuery
from tests.support.slow import slow


class Write(NamedTuple):
    keyspace: str
    key: bytes
    seq: int
    time_ms: int | None
    txn: str | None = None
    op: str = "put"
    """Also "purge" for a purge before the cut, and "record" for a row of an export."""
    expires_at: int | None = None


def table_of(write: Write) -> Any:
    value, op = b"%d" % write.seq, "delete" if write.op == "purge" else write.op
    if op == "record":
        columns = {"key": write.key, "value": value, "epoch": 1, "seq": write.seq, "expires_at": write.expires_at}
        return table_of_records(write.keyspace, pa.Table.from_pylist([columns]))
    row = BackupRow(write.key, value if op == "put" else None, op, 1, write.seq, write.expires_at, write.time_ms)
    return table_of_changes(write.keyspace, [row], operation=[write.op if write.time_ms else None], txn_id=[write.txn])


def add(
    folder: Folder,
    time_ms: int,
    writes: list[Write],
    *,
    keyspaces: str = "ab",
    full: str = "",
    gaps: str = "",
    is_old: bool = False,
) -> Manifest:
    """Add a backup with five rows in each file. The changes of the keyspaces in `full` are their history."""
    run, last, saved = secrets.token_hex(8), folder.newest_readable(), {}
    id = backup_id(time_ms, run)

    def files(name: str, own: list[Write]) -> list[Any]:
        tables = [*map(table_of, own)]
        places = range(0, len(own), 5)
        return [folder.write_tables(f"data/{run}/{name}{at}.parquet", tables[at : at + 5]) for at in places]

    for name in keyspaces:
        own = [write for write in writes if write.keyspace == name]
        history = [write for write in own if name in full and write.time_ms]
        is_full = last is None or name in full or name not in last.keyspaces
        previous, base = (None, id) if is_full or last is None else (last.id, last.keyspaces[name].base)
        state = files(name, [write for write in own if write not in history])
        past = files(f"{name}-h", history)
        saved[name] = Saved("range", 3, "quorum", 1, [], "", state, previous, base, Chain(1, 0, 0), history=past)
    follows = last.id if last else None
    reasons, options = dict.fromkeys(gaps, "retention"), None if is_old else Options([], details=False)
    folder.commit(manifest := Manifest(id, time_ms, "0.3.0", saved, follows, reasons, options=options))
    return manifest


def seqs(moment: Moment, keyspace: str = "a") -> dict[bytes, int]:
    return {row.key: row.seq for rows in moment.state(keyspace) for row in rows_of(rows)}


def query(moment: Moment, text: str) -> list[Any]:
    with BackupQuery(moment, None, None, print, lambda _rows: None).running(text, []) as result:
        return [*map(tuple, result.rows())]


@pytest.mark.parametrize("seed", [0, *map(slow, range(1, 10))])
def test_a_moment_has_the_fewest_changes_that_keep_transactions_whole_and_keys_in_order(tmp_path: Path, seed: int):
    """Transactions commit 10 ms apart. Each of their rows gets its time late, and from a clock that is off."""
    choices, folder = random.Random(seed), Folder(str(tmp_path))
    off_ms, late_ms = choices.choice([15, 60]), 40
    keys = [(keyspace, b"k%d" % number) for keyspace in "ab" for number in range(choices.choice([3, 8]))]
    transactions: list[list[Write]] = []
    for number in range(40):
        own = choices.sample(keys, choices.choice([1, 2, 2, 3]))
        times_ms = [1100 + 10 * number + choices.randint(-off_ms, off_ms + late_ms * at) for at in range(len(own))]
        txn = f"t:{number}" if len(own) > 1 else None
        ops = choices.choices(["put", "delete"], [4, 1], k=len(own))
        transactions.append(
            [Write(*key, 10 + number, ms, txn, op) for key, ms, op in zip(own, times_ms, ops, strict=True)]
        )
    first = [Write(*key, 1, None, op="record") for key in keys[::2]]
    add(folder, 1000, first)
    add(folder, 2000, [write for writes in transactions for write in writes], full=choices.choice(["", "a"]))

    for at_ms in choices.sample(range(1050, 1550), 5):
        kept, needed = list[Write](), set[tuple[str, bytes]]()
        for writes in reversed(transactions):  # only a later transaction can need an earlier one
            if any((write.time_ms or 0) <= at_ms or write[:2] in needed for write in writes):
                kept, needed = writes + kept, needed | {write[:2] for write in writes}
        last = {write[:2]: write for write in first + kept}
        moment = Moment(folder, at_ms, pytest.fail)
        found = {(name, key): seq for name in "ab" for key, seq in seqs(moment, name).items()}
        assert found == {key: write.seq for key, write in last.items() if write.op != "delete"}
        assert all(1100 + 10 * (write.seq - 10) <= at_ms + off_ms for write in kept)
    assert sorted(query(moment, "SELECT keyspace, key, seq FROM oplog")) == sorted(write[:3] for write in kept)


def test_a_moment_says_if_it_needs_much_later_changes(tmp_path: Path):
    folder, warnings = Folder(str(tmp_path)), list[str]()
    add(folder, 1000, [])
    add(folder, 9000, [Write("a", b"x", 1, 1100, "t:1"), Write("b", b"y", 1, 8000, "t:1"), Write("b", b"z", 2, 1300)])
    assert seqs(Moment(folder, 1200, warnings.append), "b") == {b"y": 1}
    assert ["up to 1970-01-01T00:00:08.000Z" in text for text in warnings] == [True]


@pytest.mark.parametrize("full", ["", "a"])
def test_a_key_has_the_refreshes_that_the_next_backup_knows_of_its_version(tmp_path: Path, full: str):
    folder = Folder(str(tmp_path))
    add(folder, 1000, [Write("a", key, 1, None, op="record", expires_at=1200) for key in (b"kept", b"replaced")])
    op = "record" if full else "refresh"
    refreshes = [Write("a", key, seq, None, op=op, expires_at=5000) for key, seq in ((b"kept", 1), (b"replaced", 2))]
    add(folder, 2000, [Write("a", b"replaced", 2, 1800, expires_at=1900), *refreshes], full=full)
    found = [query(Moment(folder, ms, print), "SELECT key_text, expires_at FROM kv") for ms in (1100, 1500)]
    assert [*map(dict, found)] == [{"kept": 5000, "replaced": 1200}, {"kept": 5000}]


def test_a_later_purge_hides_the_values_before_it_from_every_earlier_moment(tmp_path: Path):
    folder, warnings = Folder(str(tmp_path)), list[str]()
    first = add(folder, 1000, [Write("a", key, 1, None, op="record") for key in (b"early", b"late", b"stays")])
    add(folder, 2000, [Write("a", b"late", 2, 1100), Write("a", b"early", 3, 1200, op="purge")])
    add(folder, 3000, [Write("a", b"early", 4, 2100), Write("a", b"early", 5, 2900)])
    last = add(folder, 4000, [Write("a", b"late", 6, 3500, op="purge")])
    assert seqs(Moment(folder, first.id, pytest.fail)) == seqs(Moment(folder, 1150, pytest.fail)) == {b"stays": 1}
    assert seqs(Moment(folder, 2500, pytest.fail)) == {b"stays": 1, b"early": 4}
    assert query(Moment(folder, 2500, pytest.fail), "SELECT seq FROM oplog ORDER BY seq") == [(3,), (4,)]
    (tmp_path / last.files[0].path).unlink()
    assert b"late" in seqs(Moment(folder, first.id, warnings.append))
    assert ["purged later may appear" in text for text in warnings] == [True]


def test_exactly_the_listed_periods_can_be_chosen(tmp_path: Path):
    folder = Folder(str(tmp_path))
    add(folder, 1000, [], is_old=True)
    add(folder, 2000, [], is_old=True)
    add(folder, 3000, [])
    add(folder, 4000, [], full="a", gaps="a")
    add(folder, 5000, [Write("c", b"k", 1, 4100)], keyspaces="abc", full="c")
    lost = add(folder, 6000, [Write("b", b"k", 1, 5100)], keyspaces="abc")
    add(folder, 7000, [], keyspaces="abc", full="b")
    add(folder, 8000, [], keyspaces="ab", gaps="c")
    (tmp_path / lost.files[0].path).unlink()
    periods = covered_periods(folder, folder.ids())
    assert periods == [
        (2000, 3000, ["a"]),
        (2000, 5000, ["b"]),
        (4000, 5000, ["a", "c"]),
        (6000, 7000, ["c"]),
        (6000, 8000, ["a"]),
        (7000, 8000, ["b"]),
    ]
    for at_ms in range(500, 9000, 1000):
        for name in "abc":
            try:
                seqs(Moment(folder, at_ms, print), name)
                is_read = True
            except BackupError:
                is_read = False
            assert is_read == any(start < at_ms < end and name in names for start, end, names in periods), (at_ms, name)
    with pytest.raises(BackupError, match=f"is of bus_kv 0.3.0.*: choose a backup itself with --at {folder.ids()[0]}"):
        Moment(folder, 1500, print)
    assert [*Moment(folder, 4050, print).keyspaces] == ["a", "b"]


def test_a_changed_or_exchanged_encrypted_manifest_is_damage_and_no_wrong_key(tmp_path: Path):
    key = EncryptionKey(b"k" * 32)
    paths = [tmp_path / f"backups/{add(Folder(str(tmp_path), key), ms, []).id}.json" for ms in (1000, 2000)]
    with pytest.raises(WrongKey, match="another key"):
        Folder(str(tmp_path), EncryptionKey(b"x" * 32)).find()
    data = paths[1].read_bytes()
    for damaged in (data[:-1] + bytes([data[-1] ^ 1]), data[:30], b"", paths[0].read_bytes()):
        paths[1].write_bytes(damaged)
        with pytest.raises(Damaged, match="cannot be decrypted"):
            Folder(str(tmp_path), key).find()


@pytest.mark.parametrize("text", ["", "a password", "ab" * 31, "\u00e4" * 44])
def test_only_32_bytes_are_a_key(monkeypatch: pytest.MonkeyPatch, text: str):
    monkeypatch.setenv(VARIABLE, text)
    with pytest.raises(ValueError, match="openssl rand"):
        EncryptionKey.load(None)
