"""A node's part of a scrub: it reads all its files, and sums its records for a comparison.

All of it runs on the thread that flushes, between flushes. So no checkpoint changes a block while it is read, and a
sum is that of a watermark. The same walk over the rows gives those of format 2 their checksums.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import duckdb
import pyarrow as pa
from duckdb import DuckDBPyConnection

from bus_kv.core.disk import FilesChecked, Watermark
from bus_kv.protocol.integrity import Damage
from bus_kv.protocol.messages.scrub import BUCKET_BITS, TOKEN_BYTES_MAX, BucketSum, SumsWanted
from nodes.storage.damage import DamagedFiles, damage_of, read_note, write_note
from nodes.storage.log import LOG_NAME, check_log
from nodes.storage.schema import scalar
from nodes.storage.state.blocks import BadBlock
from nodes.storage.state.checksums import HAS_WRONG_HEAD, HEAD_SUM, WRONG_CHECKSUM, value_sums, wrong_values
from nodes.storage.state.file import LayoutChange, StateFile, damaged
from nodes.storage.state.layout import Scope, records_in
from nodes.storage.state.values import with_large

STEP_ROWS, STEP_BLOCKS = 4096, 16
"""What one step reads. Each takes about five milliseconds."""
WRONG_KEYS_MAX = 100
ROWS_SHARE = 0.8
"""Share of the rows in the progress of a check. The blocks have the rest."""
_IS_NOTED = "FROM state.meta WHERE name = 'miscounted'"

log = logging.getLogger("bus_kv.state")


def sum_records(db: DuckDBPyConnection, scope: Scope, wanted: SumsWanted) -> list[BucketSum] | None:
    """Return the sums of a group's buckets, or None if a record has no checksums yet. Raises duckdb.Error."""
    if (records := records_in(scope.row_sets)) is None:
        return []
    shift = 31 - BUCKET_BITS * (wanted.depth + 1)
    token = f"CASE WHEN count(*) = 1 THEN min(key[:{TOKEN_BYTES_MAX}]) END" if wanted.depth else "NULL"
    head = "(head_sum::BIGINT & 2147483647)"
    sums: list[Any] = db.execute(
        f"SELECT {head} >> {shift} AS bucket, count(*), bit_xor(xor({head} << 31, coalesce(value_sum, 0))), {token} "
        f"FROM {records} WHERE head_sum IS NULL OR {head} >> {shift + BUCKET_BITS} IN {wanted.parents} GROUP BY bucket"
    ).fetchall()
    return None if any(bucket is None for bucket, *_ in sums) else sums


def check_counts(file: StateFile) -> Damage | None:
    """Note damage if an owner has more or fewer records than its log has created. Raises duckdb.Error and OSError.

    An operator accepts such a loss by deleting the note. The watermarks then take the numbers that are on disk.
    """
    directory, wrong = file.path.parent, dict[str, Watermark]()
    with file.cursor() as db:
        was_noted = scalar(db, f"SELECT count(*) {_IS_NOTED}") > 0
        for name, mark in file.marks.items():
            records = records_in(file.scopes[name].row_sets)
            if mark.last and mark.last >= mark.whole_seq:
                count = scalar(db, f"SELECT count(*) FROM {records}") if records else 0
                wrong |= {name: replace(mark, keys=count)} if count != mark.keys else {}

    def accept(db: DuckDBPyConnection) -> LayoutChange:
        db.execute(f"DELETE {_IS_NOTED}")
        return LayoutChange(file.layout, wrong)

    if was_noted and read_note(directory) is None:
        file.change(accept)
        return None
    if not wrong:
        return None
    name = min(wrong)
    counts = f"{wrong[name].keys:,} keys of {name} instead of {file.marks[name].keys:,}"
    write_note(directory, damage := damage_of("differs", f"the state {file.path} has {counts}"))
    if not was_noted:
        file.do(lambda db: db.execute("INSERT INTO state.meta VALUES ('miscounted', '')"))
    return damage


class _RowWalk:
    """The position of a walk over the rows that a table has at its start."""

    def __init__(self, file: StateFile, table: str, name: str, only: str = "true") -> None:
        self.table, self.name = table, name
        self._file = file
        ends = file.do(lambda db: db.execute(f"SELECT min(rowid), max(rowid) FROM {name} WHERE {only}").fetchall())
        self.start, self._last = ends[0]

    @property
    def has_more(self) -> bool:
        return self.start is not None and self.start <= self._last and self.name in _tables(self._file)

    def read(self, db: DuckDBPyConnection, columns: str, only: str = "true") -> Any:
        """Return the next rows, with their large values. The walk passes them even if that fails."""
        # Overwrites leave gaps between rowids, which may be much wider than the table.
        start = scalar(db, f"SELECT coalesce(min(rowid), {self._last}) FROM {self.name} WHERE rowid >= {self.start}")
        self.start = start + STEP_ROWS
        columns += ", key, value, epoch, seq" + (", op" if self.table == "oplog" else "")
        wanted = f"rowid >= {start} AND rowid < {self.start} AND {only}"
        rows = db.sql(f"SELECT rowid AS place, {columns} FROM {self.name} WHERE {wanted}").to_arrow_table()
        part = next(with_large(db, rows.sort_by("place")))
        if len(part) < len(rows):
            self.start = part["place"][-1].as_py() + 1
        return part


def _tables(file: StateFile) -> dict[str, str]:
    """Return the tables with checksums, each with its kind."""
    tables = {f"state.kv_{tablespace}": "kv" for tablespace in file.layout.dead} | {"state.oplog": "oplog"}
    return tables if file.layout.has_checksums else {}


class ChecksumFiller:
    """Gives checksums to the rows of format 2: those of this file, and those of a snapshot."""

    def __init__(self, file: StateFile) -> None:
        self._file = file
        self._walks: list[_RowWalk] = []
        self._filled = 0

    def step(self) -> bool:
        """Fill in some checksums in one transaction, and return whether more are left. Raises duckdb.Error."""
        file = self._file
        if file.may_lack_checksums and file.layout.has_checksums:
            self._walks = [_RowWalk(file, table, name, "head_sum IS NULL") for name, table in _tables(file).items()]
            file.may_lack_checksums = False
        self._walks = [walk for walk in self._walks if walk.has_more]
        if self._walks:
            try:
                file.do(partial(self._fill, self._walks[0]))
            except duckdb.Error:
                file.may_lack_checksums = True
                raise
        elif self._filled:
            log.info("%d rows of format 2 have got their checksums", self._filled)
            self._filled = 0
        return bool(self._walks)

    def _fill(self, walk: _RowWalk, db: DuckDBPyConnection) -> None:
        rows = walk.read(db, "value_sum", "head_sum IS NULL")
        if not len(rows):
            return
        db.register("sums", pa.table({"place": rows["place"], "crc": pa.array(value_sums(rows), pa.uint32())}))
        db.execute(
            f"UPDATE {walk.name} SET value_sum = crc, head_sum = {HEAD_SUM[walk.table]} FROM sums "
            f"WHERE rowid = place AND rowid >= {rows['place'][0].as_py()} AND rowid < {walk.start}"
        )
        self._filled += len(rows)


class FileChecker:
    """One pass over the log file, the blocks of the state file and its rows. It goes on after damage."""

    def __init__(self, file: StateFile, fill: Callable[[], bool], on_damage: Callable[[Damage], None]) -> None:
        """`fill` is a step of the `ChecksumFiller`."""
        self._file, self._fill, self._on_damage = file, fill, on_damage
        self._fraction, self._wrong = 0.0, dict[bytes, None]()
        self._steps = self._all_steps()

    def step(self) -> None:
        """Take the next step. After duckdb.Error the pass can go on. Also raises MisplacedBlock."""
        try:
            if (work := next(self._steps, None)) is None:
                self._fraction = 1.0
            else:
                work()
        except DamagedFiles as error:
            self._on_damage(error.damage)
        except (BadBlock, OSError) as error:
            self._on_damage(damaged(self._file.path, str(error)).damage)

    @property
    def progress(self) -> FilesChecked:
        return FilesChecked(self._fraction, [*self._wrong])

    def _all_steps(self) -> Iterator[Callable[[], object]]:
        """Yield the steps. Only they may fail, because an error would end this generator."""
        file = self._file
        yield from _until_done(partial(next, check_log(file.path.with_name(LOG_NAME)), False))
        blocks, first = file.blocks, 0
        while not first or first < blocks.count:
            yield partial(blocks.check, first, STEP_BLOCKS)
            first += STEP_BLOCKS
            self._fraction = (1 - ROWS_SHARE) * min(first / max(blocks.count, 1), 1)
        yield self._check_counts
        yield from _until_done(self._fill)
        walks, sizes = list[_RowWalk](), list[int]()

        def begin(name: str, table: str) -> None:
            sizes.append(file.do(lambda db: scalar(db, f"SELECT count(*) FROM {name}")))
            walks.append(_RowWalk(file, table, name))

        for name, table in _tables(file).items():
            yield partial(begin, name, table)
        for walk in walks:
            while walk.has_more:
                before = walk.start
                yield partial(file.do, partial(self._check_rows, walk, max(sum(sizes), 1)))
                if walk.start == before:
                    break  # not even the rowids can be read

    def _check_counts(self) -> None:
        if damage := check_counts(self._file):
            self._on_damage(damage)

    def _check_rows(self, walk: _RowWalk, total: int, db: DuckDBPyConnection) -> None:
        if not walk.has_more:  # its table was dropped since the last step
            return
        rows = walk.read(db, f"value_sum, {HAS_WRONG_HEAD[walk.table]} AS is_wrong")
        self._fraction = min(self._fraction + ROWS_SHARE * len(rows) / total, 0.999)
        keys = rows["key"]
        wrong = [*keys.filter(rows["is_wrong"]).to_pylist(), *[keys[i].as_py() for i in wrong_values(rows)]]
        if wrong:
            room = max(WRONG_KEYS_MAX - len(self._wrong), 0)
            self._wrong |= dict.fromkeys([key[:TOKEN_BYTES_MAX] for key in wrong[:room] if key])
            raise damaged(self._file.path, WRONG_CHECKSUM)


def _until_done(step: Callable[[], bool]) -> Iterator[Callable[[], None]]:
    """Yield a step until it has returned False or has failed."""
    goes_on = True

    def work() -> None:
        nonlocal goes_on
        goes_on = False
        goes_on = step()

    while goes_on:
        yield work
