"""Executes the machine's queries on the state file.

A page is read in pieces of as many rows as are likely to fit, so that large values neither exhaust memory nor end a
page early.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, TypeAlias

import cbor2
import duckdb

from bus_kv.core.disk import (
    ChangesRead,
    ClientsOf,
    Expiring,
    HistoryOf,
    KeysAfter,
    Lookup,
    Mark,
    MiddleKey,
    RangeCount,
    RangeRead,
    RangeSizes,
    RequestsOf,
    SaveRecords,
    SnapshotRead,
    Unread,
)
from bus_kv.knobs import LISTED_CLIENTS_MAX, NUMBER_MAX
from bus_kv.protocol.ranges import PREFIX_BYTES, is_part, keyspace_in, token_range
from nodes.storage.schema import (
    OP_NAME,
    REQUEST_KEY,
    ROLLED_BACK,
    SIZES,
    USER_KEY,
    in_range,
    index_among,
    key_hash,
    unexpired,
)
from nodes.storage.state.changes import read_changes, read_forgotten
from nodes.storage.state.layout import EMPTY_SCOPE, Scope, records_in
from nodes.storage.state.snapshot import ChunkReader

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from duckdb import DuckDBPyConnection

    from bus_kv.core.disk import PointQuery
    from nodes.storage.state.file import StateFile

    Row: TypeAlias = tuple[Any, ...]

LOOKUP_CHUNK_KEYS = 256
"""Keys per statement. More would pin too much memory."""
PIECE_BYTES = 8 << 20
"""Target size of the values that one statement reads."""
TOP_ROWS_MAX = 4096
"""Largest LIMIT for which DuckDB's top-N is cheaper than two passes."""
PIECE_ROWS_MAX = 100_000
ROW_BYTES = 100
"""Estimated size of a row without its key and value."""
FETCHED_ROWS = 1000
"""Rows per fetch. This holds the GIL for about a millisecond."""
SAVED_ROWS = 2048
"""Rows in memory while records are exported to a file."""
SAMPLE_KEYS = 20_000
"""Sample size for the middle key."""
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
BUCKET_KEYS = 500_000
"""Approximate number of keys that a walk reads at once."""


@dataclass(slots=True)
class _Walk:
    """Progress of a walk over all keys of a group."""

    buckets: int
    bucket: int = 0
    """The next bucket to read."""
    keys: Any = ()
    offset: int = 0
    position: int = 0


class NoPart(Exception):
    """The requested part was taken or dropped, or is not complete yet."""


def clients_of(db: DuckDBPyConnection, scope: Scope) -> list[Row]:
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
    """Executes queries on its own cursor. Each reader belongs to one thread."""

    def __init__(self, file: StateFile) -> None:
        self.file, self._cursor = file, file.cursor()
        self._chunks = ChunkReader(self._cursor)
        self._holding = EMPTY_SCOPE
        """The scope of the current query's group."""
        self._walks: dict[str, _Walk] = {}
        self._positions = count(1)

    def read(self, query: PointQuery) -> list[Any]:
        """Return the rows that the query's class describes. Raises duckdb.Error and NoPart.

        Readers take no lock. Instead, the query is repeated if the group's scope changed while it ran.
        """
        handlers: dict[type, Callable[[Any], list[Any]]] = {
            Lookup: self._lookup,
            RangeRead: self._range,
            RangeCount: self._count,
            KeysAfter: self._keys_after,
            Expiring: self._expiring,
            RequestsOf: self._requests_of,
            HistoryOf: self._history_of,
            SnapshotRead: self._chunk,
            MiddleKey: self._middle,
            SaveRecords: self._save,
            RangeSizes: self._sizes,
            ChangesRead: self._changes,
            ClientsOf: lambda _: clients_of(self._cursor, self._holding),
        }
        while True:
            self._holding = self.file.scopes.get(query.group, EMPTY_SCOPE)
            try:
                rows = handlers[type(query)](query)
            except duckdb.Error:
                if self._holding is self.file.scopes.get(query.group, EMPTY_SCOPE):
                    raise
            else:
                if self._holding is self.file.scopes.get(query.group, EMPTY_SCOPE):
                    return rows

    def _chunk(self, query: SnapshotRead) -> list[Any]:
        mark = self.file.marks.get(query.group, Mark())
        if is_part(query.group) and not (mark.last and self._holding.number):
            raise NoPart(f"it has no part {query.group}; restart the snapshot")
        return self._chunks.read(self._holding, mark, query)

    def _fetch(self, statement: str, parameters: list[Any]) -> list[Row]:
        return self._cursor.execute(statement, parameters).fetchall()

    def interrupt(self) -> None:
        """Interrupt the running query. Any thread may call this."""
        with contextlib.suppress(duckdb.Error):
            self._cursor.interrupt()

    def close(self) -> None:
        self._cursor.close()

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[None]:
        self._cursor.execute("BEGIN TRANSACTION READ ONLY")
        try:
            yield
        finally:
            with contextlib.suppress(duckdb.Error):
                self._cursor.execute("ROLLBACK")

    # ---- records ----

    def _lookup(self, query: Lookup) -> list[Any]:
        if not self._holding.segments:
            return [len(query.whole)]
        rows: list[Row] = []
        for at in range(0, len(query.heads), LOOKUP_CHUNK_KEYS):
            heads = self._read_keys("value_bytes", query.heads[at : at + LOOKUP_CHUNK_KEYS])
            rows += [(key, Unread(value_bytes), *rest) for key, value_bytes, *rest in heads]
        reached, room = 0, query.bytes_max
        piece_rows = room // (self._mean_bytes(query.group) + 1) + 1
        while reached < len(query.whole) and room > 0:
            piece = query.whole[reached : reached + min(piece_rows, LOOKUP_CHUNK_KEYS)]
            keys = self._readable(piece, room)
            found = {row[0]: row for row in self._read_keys("value", keys)}
            for row in map(found.get, keys):
                reached += 1
                if row is not None:
                    rows.append(row)
                    room -= len(row[1])
                if room <= 0:
                    break
            piece_rows *= 2
        return [reached, *rows]

    def _readable(self, keys: list[bytes], room: int) -> list[bytes]:
        """Return these keys, or, if their values may exceed PIECE_BYTES, the first ones that fill `room`."""
        longest = max([self.file.longest[segment.space] for segment in self._holding.segments])
        if len(keys) * longest <= PIECE_BYTES:
            return keys
        sizes = {row[0]: row[1] for row in self._read_keys("value_bytes", keys)}
        for i, key in enumerate(keys):
            room -= sizes.get(key, 0)
            if room <= 0:
                return keys[: i + 1]
        return keys

    def _read_keys(self, value: str, keys: list[bytes]) -> list[Row]:
        """Read the records of these keys. `value` names the column: `value`, or the much cheaper `value_bytes`."""
        rows: list[Row] = []
        for segment in self._holding.segments:
            if own := keys if segment.is_alone else [*filter(segment.reach.has, keys)]:
                rows += self._fetch(
                    f"SELECT key, {value}, epoch, seq, expires_at FROM {segment.table} "
                    f"WHERE key IN ({','.join('?' * len(own))})",
                    own,
                )
        return rows

    def _mean_bytes(self, group: str) -> int:
        """Return the mean size of a key and its value."""
        mark = self.file.marks.get(group, Mark())
        return mark.data_bytes // max(mark.keys, 1)

    def _range(self, query: RangeRead) -> list[Row]:
        table = records_in(self._holding.between(query.start, query.end))
        if table is None:
            return []
        mean_bytes = self._mean_bytes(query.group) if query.values else 0
        return read_page(
            lambda after, rows_max: self._range_piece(query, table, after, rows_max),
            min(query.bytes_max, PIECE_BYTES) // (mean_bytes + ROW_BYTES),
            query.limit,
            query.bytes_max,
            lambda row: len(row[0]) + len(row[1] or b""),
        )

    def _range_piece(self, query: RangeRead, table: str, after: Row | None, rows_max: int) -> list[Row]:
        """Read the next rows of a range. The table is unordered, so this scans all keys.

        For a large LIMIT DuckDB would sort all rows, and for several tables it would read all values. In these cases
        a first pass finds the last key.
        """
        beyond, order, first = ("<", "DESC", "max") if query.reverse else (">", "ASC", "min")
        where, keys = self._where(query)
        if after is not None:
            where += f" AND key {beyond} ?"
            keys.append(after[0])
        value = "value" if query.values else "NULL"
        with self._transaction():
            if rows_max > TOP_ROWS_MAX or len(self._holding.between(query.start, query.end)) > 1:
                find_last = f"SELECT {first}(key, {rows_max})[-1] FROM {table} WHERE {where}"
                last = self._fetch(find_last, keys)[0][0]
                if last is None:
                    return []
                where += f" AND NOT key {beyond} ?"
                keys.append(last)
            return self._fetch(
                f"SELECT key, {value}, epoch, seq, expires_at FROM {table} "
                f"WHERE {where} ORDER BY key {order} LIMIT {rows_max}",
                keys,
            )

    def _count(self, query: RangeCount) -> list[int]:
        table = records_in(self._holding.between(query.start, query.end))
        if table is None:
            return [0]
        where, keys = self._where(query)
        return [self._fetch(f"SELECT count(*) FROM {table} WHERE {where}", keys)[0][0]]

    def _expiring(self, query: Expiring) -> list[Row]:
        table = records_in(self._holding.segments)
        if table is None:
            return []
        records = f"FROM {table} WHERE expires_at >= ? AND (expires_at > ? OR key > ?)"
        parameters = [query.after[0], *query.after]
        with self._transaction():
            # Find the last expiry time first, or DuckDB would sort many more rows.
            find_last = f"SELECT min(expires_at, {query.limit})[-1] {records}"
            last = self._fetch(find_last, parameters)[0][0]
            rows = self._cursor.execute(
                f"SELECT expires_at, key, seq, epoch, value_bytes {records} AND expires_at <= ? "
                f"ORDER BY expires_at, key LIMIT {query.limit}",
                [*parameters, last],
            )
            pieces = iter(lambda: rows.fetchmany(FETCHED_ROWS), [])
            return [row for piece in pieces for row in piece]

    def _where(self, query: RangeRead | RangeCount) -> tuple[str, list[Any]]:
        """Return the condition for the records that a query covers, and its parameters."""
        has_token, tokens = in_range(query.start, query.end)
        is_live, held = unexpired(self.file.marks.get(query.group, Mark()))
        has_key, keys = in_range(*query.keys, USER_KEY["hash"]) if query.keys else ("true", [])
        return f"{has_token} AND {is_live} AND {has_key}", [*tokens, *held, *keys]

    def _sizes(self, query: RangeSizes) -> list[Row]:
        table, sizes = records_in(self._holding.segments), {}
        if table is not None:
            index = index_among([bound for pair in query.ranges for bound in pair])
            rows = self._fetch(f"SELECT {index}, {SIZES} FROM {table} GROUP BY 1", [])
            sizes = {row[0]: row[1:] for row in rows}
        return [sizes.get(2 * i + 1, (0, 0)) for i in range(len(query.ranges))]

    def _middle(self, query: MiddleKey) -> list[bytes]:
        """Return the median of a sample of the keys, or nothing if there are fewer than two."""
        table = records_in(self._holding.between(query.start, query.end))
        if table is None:
            return []
        where, keys = in_range(query.start, query.end)
        own = f"SELECT key FROM {table} WHERE {where}"
        middle, least = self._fetch(
            f"SELECT quantile_disc(key, 0.5), min(key) FROM ({own}) USING SAMPLE {SAMPLE_KEYS} ROWS", keys
        )[0]
        if middle == least:  # the median of two keys is the first one
            sql = f"SELECT min(key) FROM {table} WHERE {where} AND key > ?"
            middle = self._fetch(sql, [*keys, least])[0][0] if least is not None else None
        return [] if middle is None else [middle]

    def _save(self, query: SaveRecords) -> list[str]:
        """Export the records to one Parquet file per keyspace. Existing files are overwritten."""
        table, mark = records_in(self._holding.segments), self.file.marks.get(query.group, Mark())
        if table is None or not mark.last:
            return []
        paths, records = [], f"FROM {table}"
        for (prefix,) in self._fetch(f"SELECT DISTINCT key[:{PREFIX_BYTES}] {records} ORDER BY 1", []):
            number, policy = keyspace_in(prefix)
            name = f"{query.group}-{query.keyspaces.get(prefix, number)}-{mark.epoch}-{mark.last}"
            paths.append(self.file.path.with_name(f"{name}.parquet"))
            columns = f"{USER_KEY[policy]} AS key, value, epoch, seq, expires_at"
            statement = f"SELECT {columns} FROM ({records} WHERE key >= ? AND key < ?)"
            self._write_file(paths[-1], statement, [*token_range(prefix)])
        return [*map(str, paths)]

    def _write_file(self, path: Path, statement: str, parameters: list[Any]) -> None:
        # Imported late, because most clusters never need it.
        import pyarrow.parquet as pq

        rows: Any = self._cursor.sql(statement, params=parameters).to_arrow_reader(SAVED_ROWS)
        try:
            with pq.ParquetWriter(path, rows.schema) as writer:
                for batch in rows:
                    writer.write_batch(batch)
        except OSError as error:
            raise duckdb.IOException(f"{path} cannot be written: {error.strerror}") from None

    # ---- all keys ----

    def _keys_after(self, query: KeysAfter) -> list[tuple[int, list[bytes]]]:
        """Return the next page of a walk over all keys, which reads one hash bucket at a time.

        A transaction over the whole walk would block checkpoints. A key that exists throughout is in its bucket
        whenever that is read. An unknown position restarts the walk, so keys may be returned twice.
        """
        table = records_in(self._holding.segments)
        if table is None:
            return []
        walk = self._walks.get(query.group)
        if walk is None or walk.position != query.after:
            keys = self.file.marks.get(query.group, Mark()).keys
            walk = self._walks[query.group] = _Walk(keys // BUCKET_KEYS + 1)
        while walk.offset >= len(walk.keys) and walk.bucket < walk.buckets:
            statement = f"SELECT key FROM {table} WHERE hash(key) % {walk.buckets} = {walk.bucket}"
            # An Arrow column takes a tenth of the memory of Python objects.
            bucket: Any = self._cursor.sql(statement).to_arrow_table()
            walk.keys = bucket.column(0)
            walk.bucket, walk.offset = walk.bucket + 1, 0
        page = walk.keys[walk.offset : walk.offset + query.count].to_pylist()
        if not page:
            del self._walks[query.group]
            return []
        walk.offset += len(page)
        walk.position = next(self._positions)
        return [(walk.position, page)]

    # ---- requests and history ----

    def _requests_of(self, query: RequestsOf) -> list[Any]:
        """Read floors and requests in one transaction, because retention turns requests into floors."""
        scope, clients = self._holding, [*dict.fromkeys([client for client, _, _ in query.spans])]

        def highest(column: str, table: str, is_own: str, names: Sequence[str]) -> dict[str, int]:
            statement = (
                f"SELECT client, max({column}) FROM state.{table} "
                f"WHERE {is_own} AND client IN (SELECT unnest(?::VARCHAR[])) GROUP BY client"
            )
            return dict(self._fetch(statement, [names]) if names else ())

        with self._transaction():
            floors = dict.fromkeys(clients, -1) | highest("floor", "clients", scope.own_floors, clients)
            lasts = highest("last", "requests", scope.own_requests, query.unlisted)
            runs = self._runs_in(query.spans)
        highests = {client: max(floors[client], lasts.get(client, -1)) for client in query.unlisted}
        return [
            (client, floors[client] if client in runs else NUMBER_MAX, highests.get(client), runs.get(client, []))
            for client in clients
        ]

    def _runs_in(self, spans: list[tuple[str, int, int]]) -> dict[str, list[Row]]:
        """Return the batches of each client that overlap its spans. A client with too many is left out."""
        clients, lows, highs = map(list, zip(*spans, strict=True))
        once = f"DISTINCT ON ({', '.join(REQUEST_KEY)})" if self._holding.sources else ""
        statement = _RUNS_IN.format(once=once, is_own=self._holding.own_requests, limit=REQUESTS_MAX + 1)
        rows = self._fetch(statement, [clients, lows, highs, min(lows), max(highs)])
        runs: dict[str, list[Row]] = {client: [] for client in clients}
        if len(rows) <= REQUESTS_MAX:
            for row in rows:
                runs[row[0]].append(_decode_request(row[1:]))
            return runs
        if len(runs) == 1:
            return {}
        half = {*[*runs][::2]}
        return self._runs_in([s for s in spans if s[0] in half]) | self._runs_in([s for s in spans if s[0] not in half])

    def _history_of(self, query: HistoryOf) -> list[Row]:
        spaces = [s.space for s in self._holding.segments if s.reach.has(query.key)]
        if not spaces:
            return []

        def piece(after: Row | None, rows_max: int) -> list[Row]:
            conditions = ["key = ?", f"space = {spaces[0]}", f"outcome <> {ROLLED_BACK}"]
            parameters: list[Any] = [query.key]
            if self.file.is_hashed:
                conditions.append(f"key_hash = {key_hash('?::BLOB')}")
                parameters.append(query.key)
            before = after[:2] if after else query.before
            if before is not None:
                conditions.append("(epoch < ? OR epoch = ? AND seq < ?)")
                parameters += [before[0], *before]
            where = " AND ".join(conditions)
            return self._fetch(
                f"SELECT epoch, seq, {OP_NAME}, value, time_ms, client, number FROM state.oplog "
                f"WHERE {where} ORDER BY epoch DESC, seq DESC LIMIT {rows_max}",
                parameters,
            )

        return self._read_oplog(query, piece)

    def _changes(self, query: ChangesRead) -> list[Any]:
        rows = self._read_oplog(query, partial(read_changes, self._cursor, self._holding, query))
        # Read the records last, so that they cover all that retention has deleted during the read.
        return [read_forgotten(self._cursor, query.ranges), *rows]

    def _read_oplog(self, query: HistoryOf | ChangesRead, piece: Callable[[Row | None, int], list[Row]]) -> list[Row]:
        piece_rows = min(query.bytes_max, PIECE_BYTES) // (self._mean_bytes(query.group) + ROW_BYTES)
        return read_page(piece, piece_rows, query.limit, query.bytes_max, lambda row: len(row[3] or b""))


def read_page(
    piece: Callable[[Row | None, int], list[Row]],
    piece_rows: int,
    limit: int,
    bytes_max: int,
    size: Callable[[Row], int],
) -> list[Row]:
    """Read up to `limit` rows, stopping after the row that reaches `bytes_max`.

    `piece(after, n)` reads the n rows after a row. n starts at `piece_rows`, doubles after each piece, and is halved
    when memory runs out.
    """
    rows: list[Row] = []
    piece_rows = max(piece_rows, 1)
    while len(rows) < limit:
        wanted = min(piece_rows, limit - len(rows), PIECE_ROWS_MAX)
        try:
            read = piece(rows[-1] if rows else None, wanted)
        except duckdb.OutOfMemoryException:
            if wanted == 1:
                raise
            piece_rows = wanted // 2
            continue
        for row in read:
            rows.append(row)
            bytes_max -= size(row)
            if bytes_max <= 0:
                return rows
        if len(read) < wanted:
            break
        piece_rows *= 2
    return rows


def _decode_request(row: Row) -> Row:
    first, packed, indexes, outcomes, *rest, returned = row
    numbers = cbor2.loads(packed) if packed else first
    if isinstance(numbers, int):  # see `_pack_numbers` in state/flush.py
        numbers = range(numbers, numbers + len(outcomes))
    indexes = cbor2.loads(indexes) if indexes else ()
    return numbers, indexes, outcomes, *rest, cbor2.loads(returned) if returned else {}
