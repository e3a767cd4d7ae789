"""Executes the machine's queries on the state file."""

from __future__ import annotations

import contextlib
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any, TypeAlias, TypeVar

import cbor2
import duckdb
import pyarrow as pa
from duckdb import DuckDBPyConnection

from bus_kv.core import disk
from bus_kv.knobs import KEY_BYTES_MAX, LISTED_CLIENTS_MAX, NUMBER_MAX
from bus_kv.protocol.logged import decode_returned
from bus_kv.protocol.ranges import PREFIX_BYTES, Ranges, is_detached, keyspace_in, token_range
from bus_kv.runtime.files import sync_directory, sync_file
from nodes.storage.schema import REQUEST_KEY, USER_KEY, key_among, within
from nodes.storage.state.changes import read_changes, read_forgotten
from nodes.storage.state.checksums import check_value, if_sound
from nodes.storage.state.file import StateFile, transaction
from nodes.storage.state.history import read_history
from nodes.storage.state.layout import EMPTY_SCOPE, Scope, records_in
from nodes.storage.state.purges import kept_versions
from nodes.storage.state.snapshot import ChunkReader, rows_of
from nodes.storage.state.values import read_large, with_values

Row: TypeAlias = tuple[Any, ...]
OplogRow = TypeVar("OplogRow", disk.VersionRow, disk.ChangeRow)

LOOKUP_KEYS_MAX = 1024
"""Keys per statement. Each may pin a block, so a small memory allows fewer."""
SAVED_ROWS = 2048
"""Rows in memory while records are exported to a file."""
REQUESTS_MAX = 10_000
"""Maximum number of a client's batches that may overlap the requested numbers. A client that exceeds it is not
increasing its numbers, and all its requests count as forgotten."""
_RUNS_IN = """
WITH spans AS (SELECT unnest($1::VARCHAR[]) AS name, unnest($2::UBIGINT[]) AS low, unnest($3::UBIGINT[]) AS high)
SELECT {once} client, first, numbers, indexes, outcomes, digests, epoch, first_seq, time_ms, told FROM (
    FROM state.requests
    SEMI JOIN (SELECT name, min(low) AS low, max(high) AS high FROM spans GROUP BY name) AS hulls
        ON client = name AND last >= low AND first <= high
    WHERE last >= $4 AND first <= $5 AND {is_own} AND (
        first < last OR first IN (SELECT low FROM spans) OR client IN (SELECT name FROM spans WHERE low < high)
    )
) SEMI JOIN spans ON client = name AND last >= low AND first <= high LIMIT {limit}
"""
"""Only the last join decides. It compares a row with each span of its client, so most rows are ruled out before."""
SECTION_KEYS, SECTIONS_MAX = 250_000, 8
SECTION_MEMORY_SHARE = 16
"""The keys of a section take at most DuckDB's memory divided by this, because sorting takes several times that."""
SAMPLE_KEYS = 2000
"""Keys from which the ends of the sections are estimated."""


@dataclass(slots=True)
class _Walk:
    """Progress of a walk over the keys of a group, in order."""

    number: int
    ranges: Ranges
    """The tokens that are still to come."""
    section_ends: list[bytes]
    section_end: bytes = b""
    rows: Any = None
    """The rest of the section, as an Arrow table."""


def unreadable(reason: str) -> disk.Failed:
    return disk.Failed(f"the state on disk cannot be read: {reason}")


def clients_of(db: DuckDBPyConnection, scope: Scope) -> disk.Clients:
    """Return the result of `ClientsOf`. Raises duckdb.Error."""
    return db.execute(
        f"""
        SELECT client, max(number) FROM (
            SELECT client, last AS number, time_ms FROM state.requests WHERE {scope.own_requests}
            UNION ALL SELECT client, floor, time_ms FROM state.clients WHERE {scope.own_floors}
        ) GROUP BY client ORDER BY max(time_ms) DESC, client LIMIT {LISTED_CLIENTS_MAX}
        """
    ).fetchall()[::-1]


class Reader:
    """Executes queries on its own cursor. Each reader belongs to one thread.

    A result has only rows of the query's group. It includes every flush that was answered before the query, or its
    walk or copy, began.
    """

    def __init__(self, file: StateFile) -> None:
        self.file, self._cursor = file, file.cursor()
        self._chunks = ChunkReader(self._cursor)
        self._holding = EMPTY_SCOPE
        """The scope of the current query's group."""
        self._walks: dict[str, _Walk] = {}
        self._walk_numbers = count(1)
        self._lookup_keys = min(file.memory_mb // 3, LOOKUP_KEYS_MAX)

    def read(self, query: disk.PointQuery) -> disk.Answered:
        """Execute a query. Raises duckdb.Error."""
        return self._in_one_scope(query.group, lambda: self._answer(query))

    def salvage(self, query: disk.SnapshotRead) -> disk.Answered:
        """Answer a query whose `read` has found damage. Raises duckdb.Error."""
        return self._in_one_scope(query.group, lambda: query.answer(self._chunks.salvage(self._holding, query)))

    def _in_one_scope(self, group: str, read: Callable[[], disk.Answered]) -> disk.Answered:
        """Readers take no lock. Instead, a query is repeated if the group's scope changed while it ran."""
        while True:
            self._holding = self.file.scopes.get(group, EMPTY_SCOPE)
            try:
                answered = read()
            except duckdb.Error:
                if self._holding is self.file.scopes.get(group, EMPTY_SCOPE):
                    raise
            else:
                if self._holding is self.file.scopes.get(group, EMPTY_SCOPE):
                    return answered

    def _answer(self, query: disk.PointQuery) -> disk.Answered:
        match query:
            case disk.Lookup():
                return query.answer(self._lookup(query))
            case disk.KeysIn():
                return query.answer(self._keys_in(query))
            case disk.RequestsOf():
                return query.answer(self._requests_of(query))
            case disk.HistoryOf():
                return query.answer(self._history_of(query))
            case disk.KeptVersions():
                with transaction(self._cursor, read_only=True):
                    oplog = rows_of(self._holding, "oplog")
                    return query.answer(kept_versions(self._cursor, oplog, query.versions) if oplog else [])
            case disk.SaveRecords():
                return query.answer(self._save(query))
            case disk.ClientsOf():
                return query.answer(clients_of(self._cursor, self._holding))
            case disk.SnapshotRead():
                mark = self.file.marks.get(query.group, disk.Watermark())
                if is_detached(query.group) and not (mark.last and self._holding.number):
                    # The detached range was taken or dropped, or is not complete yet.
                    return query.answer(unreadable(f"it has no detached range {query.group}; restart the snapshot"))
                with transaction(self._cursor, read_only=True):
                    return query.answer(self._chunks.read(self._holding, query))
            case disk.Export():
                with transaction(self._cursor, read_only=True):
                    return query.answer(self._chunks.export(self._holding, query))
            case disk.ChangesRead():
                with transaction(self._cursor, read_only=True):
                    rows = _page(read_changes(self._cursor, self._holding, query), query.bytes_max)
                    return query.answer(disk.OplogPage(read_forgotten(self._cursor, query.ranges), rows))

    def _fetch(self, statement: str, parameters: list[Any]) -> list[Row]:
        return self._cursor.execute(statement, parameters).fetchall()

    def interrupt(self) -> None:
        """Interrupt the running query. Any thread may call this."""
        with contextlib.suppress(duckdb.Error):
            self._cursor.interrupt()

    def close(self) -> None:
        self._cursor.close()

    # ---- records ----

    def _lookup(self, query: disk.Lookup) -> list[disk.RecordRow]:
        """The sender checks that a value has the version in its index, whose heads were checked when they were read."""
        heads = self._read_keys(f"{if_sound('kv', 'value_bytes')}, epoch, seq, expires_at, time_ms", query.heads)
        rows: list[Row] = [(key, disk.Unread(length), *rest) for key, length, *rest in heads]
        found = self._read_keys("value, epoch, seq, value_sum", query.whole)
        large = read_large(self._cursor, [(key, epoch, seq) for key, value, epoch, seq, _ in found if value is None])
        for key, inline, epoch, seq, value_sum in found:
            # A large value that is gone was overwritten meanwhile, and the sender knows that.
            if (value := next(large) if inline is None else inline) is not None:
                rows.append((key, check_value(value, seq, value_sum), epoch, seq, None, None))
        return rows

    def _read_keys(self, columns: str, keys: list[bytes]) -> list[Row]:
        """Read the key and these columns of some records. Each column costs about as much as finding the row."""
        rows: list[Row] = []
        for row_set in self._holding.row_sets:
            own = keys if row_set.is_alone else [*filter(row_set.reach.has, keys)]
            for at in range(0, len(own), self._lookup_keys):
                wanted = key_among(own[at : at + self._lookup_keys])
                rows += self._fetch(f"SELECT key, {columns} FROM {row_set.records} WHERE {wanted}", [])
        return rows

    def _save(self, query: disk.SaveRecords) -> list[str]:
        """Export the records to one Parquet file per keyspace. Existing files are overwritten."""
        table, mark = records_in(self._holding.row_sets), self.file.marks.get(query.group, disk.Watermark())
        if table is None or not mark.last:
            return []
        paths, records = [], f"FROM {table}"
        for (prefix,) in self._fetch(f"SELECT DISTINCT key[:{PREFIX_BYTES}] {records} ORDER BY 1", []):
            number, policy = keyspace_in(prefix)
            name = f"{query.group}-{query.keyspaces.get(prefix, number)}-{mark.epoch}-{mark.last}"
            paths.append(self.file.path.with_name(f"{name}.parquet"))
            columns = f"key, {USER_KEY[policy]} AS name, value, epoch, seq, expires_at, value_sum"
            statement = f"SELECT {columns} FROM ({records} WHERE key >= ? AND key < ? AND {if_sound('kv')})"
            self._write_file(paths[-1], statement, [*token_range(prefix)])
        return [*map(str, paths)]

    def _write_file(self, path: Path, statement: str, parameters: list[Any]) -> None:
        # Imported late, because most clusters never need it.
        import pyarrow.parquet as pq

        rows: Any = self._cursor.sql(statement, params=parameters).to_arrow_reader(SAVED_ROWS)
        schema = rows.schema.remove(len(rows.schema) - 1).remove(1)  # the user's key takes the place of the token
        try:
            with pq.ParquetWriter(path, schema) as writer, self.file.cursor() as db:
                for batch in rows:
                    for part in with_values(db, pa.table(batch)):
                        writer.write_table(part.drop_columns(["key", "value_sum"]).rename_columns({"name": "key"}))
            sync_file(path)  # the records may be deleted next
            sync_directory(path.parent)
        except OSError as error:
            raise duckdb.IOException(f"{path} cannot be written: {error.strerror}") from None

    # ---- all keys ----

    def _keys_in(self, query: disk.KeysIn) -> disk.KeyPage:
        """Return the next page of a walk over the keys, which sorts one section of them at a time.

        A transaction over the whole walk would block checkpoints, and all keys at once would take much memory.
        """
        walk = self._walks.pop(query.group, None)
        if walk is None or (walk.number, walk.ranges) != (query.walk, query.ranges):
            walk = _Walk(next(self._walk_numbers), query.ranges, self._section_ends(query))
        (start, range_end, *_), records = walk.ranges, records_in(self._holding.row_sets)
        if records and start >= walk.section_end:
            walk.section_end = min([end for end in walk.section_ends if end > start])
            times = f"coalesce(expires_at, {disk.NEVER_MS}), coalesce(time_ms, 0)"
            head = f"[{if_sound('kv', 'value_bytes')}, epoch, seq, {times}, 0]::BIGINT[6] AS head"
            section = within(walk.ranges & Ranges([start, walk.section_end]))
            statement = f"SELECT key, {head} FROM {records} WHERE {section} ORDER BY key"
            walk.rows = self._cursor.sql(statement).to_arrow_table()
        if walk.rows is None:
            return disk.KeyPage(0, range_end, [], b"")
        keys = walk.rows["key"][: query.count + 1].to_pylist()
        end = min(range_end, walk.section_end, *keys[query.count :])
        del keys[bisect_left(keys, end) :]
        fields = walk.rows["head"][: len(keys)].combine_chunks().flatten()
        heads = fields.buffers()[1].slice(8 * fields.offset, 8 * len(fields)).to_pybytes() if keys else b""
        walk.rows, walk.ranges = walk.rows.slice(len(keys)), walk.ranges - Ranges([start, end])
        self._walks = {group: other for group, other in self._walks.items() if group in self.file.marks}
        if walk.ranges:
            self._walks[query.group] = walk
        return disk.KeyPage(walk.number, end, keys, heads)

    def _section_ends(self, query: disk.KeysIn) -> list[bytes]:
        """Return tokens that divide the keys of a walk about evenly. Each section costs a scan, so there are few."""
        records, mark = records_in(self._holding.row_sets), self.file.marks.get(query.group, disk.Watermark())
        keys, key_mb_max = mark.keys, min(mark.data_bytes, mark.keys * KEY_BYTES_MAX) >> 20
        by_size = key_mb_max * SECTION_MEMORY_SHARE // self.file.memory_mb
        sections, ends = min(max(keys // SECTION_KEYS, by_size) + 1, SECTIONS_MAX), None
        if records and sections > 1:
            sample = (
                f"SELECT key FROM {records} WHERE hash(key) % {keys // SAMPLE_KEYS + 1} = 0 AND {within(query.ranges)}"
            )
            shares = [i / sections for i in range(1, sections)]
            ends = self._fetch(f"SELECT quantile_disc(key, {shares}) FROM ({sample})", [])[0][0]
        return [*(ends or ()), query.ranges[-1]]

    # ---- requests and history ----

    def _requests_of(self, query: disk.RequestsOf) -> list[disk.ClientRow]:
        """Read floors and requests in one transaction, because retention turns requests into floors."""
        scope, clients = self._holding, [*dict.fromkeys([client for client, _, _ in query.spans])]

        def highest(column: str, table: str, is_own: str, names: Sequence[str]) -> dict[str, int]:
            statement = (
                f"SELECT client, max({column}) FROM state.{table} "
                f"WHERE {is_own} AND client IN (SELECT unnest(?::VARCHAR[])) GROUP BY client"
            )
            return dict(self._fetch(statement, [names]) if names else ())

        with transaction(self._cursor, read_only=True):
            floors = dict.fromkeys(clients, -1) | highest("floor", "clients", scope.own_floors, clients)
            lasts = highest("last", "requests", scope.own_requests, query.unlisted)
            runs = self._runs_in(query.spans)
        highests = {client: max(floors[client], lasts.get(client, -1)) for client in query.unlisted}
        return [
            (client, floors[client] if client in runs else NUMBER_MAX, highests.get(client), runs.get(client, []))
            for client in clients
        ]

    def _runs_in(self, spans: list[tuple[str, int, int]]) -> dict[str, list[disk.RunRow]]:
        """Return the batches of each client that overlap its spans. A client with too many is left out."""
        clients, lows, highs = map(list, zip(*spans, strict=True))
        once = f"DISTINCT ON ({', '.join(REQUEST_KEY)})" if self._holding.sources else ""
        statement = _RUNS_IN.format(once=once, is_own=self._holding.own_requests, limit=REQUESTS_MAX + 1)
        rows = self._fetch(statement, [clients, lows, highs, min(lows), max(highs)])
        runs: dict[str, list[disk.RunRow]] = {client: [] for client in clients}
        if len(rows) <= REQUESTS_MAX:
            for row in rows:
                runs[row[0]].append(_decode_request(row[1:]))
            return runs
        if len(runs) == 1:
            return {}
        half = {*[*runs][::2]}
        return self._runs_in([s for s in spans if s[0] in half]) | self._runs_in([s for s in spans if s[0] not in half])

    def _history_of(self, query: disk.HistoryOf) -> list[disk.VersionRow]:
        row_sets = [row_set for row_set in self._holding.row_sets if row_set.reach.has(query.key)]
        if not row_sets:
            return []
        with transaction(self._cursor, read_only=True):
            return _page(read_history(self._cursor, self.file, row_sets[0], query), query.bytes_max)


def _page(rows: Iterable[OplogRow], bytes_max: int) -> list[OplogRow]:
    """Take rows of the oplog, up to the one whose value reaches `bytes_max`."""
    page = []
    for row in rows:
        page.append(row)
        bytes_max -= len(row[3] or b"")
        if bytes_max <= 0:
            break
    return page


def _decode_request(row: Row) -> disk.RunRow:
    first, packed, indexes, outcomes, digests, epoch, first_seq, time_ms, returned = row
    numbers = cbor2.loads(packed) if packed else first
    if isinstance(numbers, int):  # see `_pack_numbers` in state/flush.py
        numbers = range(numbers, numbers + len(outcomes))
    indexes = cbor2.loads(indexes) if indexes else ()
    return numbers, indexes, outcomes, digests, epoch, first_seq, time_ms, decode_returned(returned) if returned else {}
