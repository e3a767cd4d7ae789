"""Removes the history of purged keys from the oplog (nodes/kv/DESIGN.md, "Purges").

A flush only adds a *tombstone* to the table `purges`, because the rows of many keys may be spread over the whole oplog.
Every reader of the oplog omits the rows before a tombstone. `Eraser` deletes them in steps, and then the tombstones.
The rows of the purges themselves stay until retention deletes them.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import pyarrow as pa
from duckdb import DuckDBPyConnection

from bus_kv.protocol.batch import PURGE, Version
from bus_kv.protocol.logged import LoggedBatch, purges_in
from nodes.storage.schema import LISTED_SEGMENT, ROLLED_BACK, between, key_hash, scalar
from nodes.storage.state.file import StateFile
from nodes.storage.state.layout import RowSet

STEP_ROWS = 250_000
"""Rows of the oplog that one transaction examines. Flushes wait for it."""
VECTOR_ROWS = 2048
"""A smaller segment costs as much as this many rows, because DuckDB reads no fewer."""

_PURGES_ROW = f"""
purges.space = oplog.space AND purges.key = oplog.key
AND (purges.epoch, purges.seq) > (oplog.epoch, oplog.seq) AND oplog.op <> {PURGE}
"""
MAY_BE_PURGED = f"""
(EXISTS (
    FROM state.oplog WHERE oplog.op = {PURGE} AND oplog.outcome <> {ROLLED_BACK}
    AND oplog.key = rolled_back.key AND oplog.epoch > rolled_back.epoch
) OR EXISTS (
    FROM state.forgotten
    WHERE low <= rolled_back.key AND rolled_back.key < high AND forgotten.epoch > rolled_back.epoch
))
"""
"""The condition for a rolled-back write that is reported after a purge of its key, whose tombstone may be gone.
If retention has deleted later history, the purge may have been part of it."""


def add_tombstones(db: DuckDBPyConnection, row_sets: Sequence[RowSet], batches: Sequence[LoggedBatch]) -> None:
    """Add the tombstones of a flush, in its transaction."""
    purges = dict([purge for logged in batches if PURGE in logged.batch.kinds for purge in purges_in(logged)])
    rows = [(s.tablespace, key, *at, False) for key, at in purges.items() for s in row_sets if s.reach.has(key)]
    if rows:
        db.from_arrow(pa.table([*zip(*rows, strict=True)], [*"abcde"])).insert_into("state.purges")


def unpurged(db: DuckDBPyConnection) -> str:
    """Return the join that removes purged rows from a relation named `oplog`, or "". Call this in its transaction."""
    has_tombstones = db.execute("FROM state.purges LIMIT 1").fetchall()
    return f"ANTI JOIN state.purges ON {_PURGES_ROW}" if has_tombstones else ""


def kept_versions(db: DuckDBPyConnection, oplog: str, versions: Sequence[Version]) -> list[Version]:
    """Return the result of `KeptVersions` for an owner's rows of the oplog. Call this in a transaction."""
    wanted = f"{between(min(versions), max(versions))} AND (epoch, seq) IN (VALUES {', '.join(map(str, versions))})"
    return db.execute(f"SELECT epoch, seq FROM {oplog} AS oplog {unpurged(db)} WHERE {wanted}").fetchall()


class Eraser:
    """Deletes purged rows in passes. One pass serves all tombstones that exist when it begins."""

    def __init__(self, file: StateFile) -> None:
        self._file = file
        self._steps: list[list[int]] = []
        """The segments that the pass has yet to examine."""

    def step(self) -> bool:
        """Do one transaction of a pass, and return whether more are left. Raises duckdb.Error."""
        if not self._steps:
            self._steps = self._file.do(self._begin)
        else:
            self._file.do(partial(_erase, self._steps[-1], is_last=len(self._steps) == 1))
            self._steps.pop()
        return bool(self._steps)

    def _begin(self, db: DuckDBPyConnection) -> list[list[int]]:
        if not scalar(db, "UPDATE state.purges SET is_in_pass = true"):
            return []
        listed = f"SELECT lot FROM state.key_lots WHERE key_hash IN (SELECT {key_hash('key')} FROM state.purges)"
        wanted = f"lot > {LISTED_SEGMENT} OR lot IN ({listed})" if self._file.is_hashed else "true"
        step = f"sum(greatest(written, {VECTOR_ROWS})) OVER (ORDER BY lot) // {STEP_ROWS}"
        segments = f"SELECT lot, {step} AS step FROM state.lots WHERE {wanted}"
        rows = db.execute(f"SELECT list(lot) FROM ({segments}) GROUP BY step ORDER BY step").fetchall()
        return [own for (own,) in rows] or [[0]]


def _erase(segments: list[int], db: DuckDBPyConnection, *, is_last: bool) -> None:
    in_segments = f"lot BETWEEN {min(segments)} AND {max(segments)} AND lot IN {segments}"
    db.execute(f"DELETE FROM state.oplog USING state.purges WHERE {in_segments} AND {_PURGES_ROW}")
    if is_last:
        db.execute("DELETE FROM state.purges WHERE is_in_pass")
