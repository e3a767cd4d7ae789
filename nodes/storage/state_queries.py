"""Answers to the machine's queries, read from the state's file.

One thread asks. A page of rows is read in pieces, each with as many rows as are likely to fit, so that large values
neither fill the memory nor end a page before its time.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from itertools import count
from typing import TYPE_CHECKING, Any, TypeAlias

import cbor2
import duckdb

from bus_kv.core.machine import (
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
from bus_kv.knobs import NUMBER_MAX
from bus_kv.protocol.ranges import PREFIX_BYTES, is_part, keyspace_in, token_range
from nodes.storage.state_layout import NOTHING, Holding, records_in
from nodes.storage.state_ranges import SIZES, place_among
from nodes.storage.state_schema import OP_NAME, ROLLED_BACK, USER_KEY, in_range, key_hash
from nodes.storage.state_snapshot import ChunkReader
from nodes.storage.state_txns import present

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from duckdb import DuckDBPyConnection

    from bus_kv.core.machine import PointQuery
    from nodes.storage.state_file import StateFile

    Row: TypeAlias = tuple[Any, ...]

LOOKUP_CHUNK_KEYS = 256
"""Keys per statement: more of them pin too much memory at once."""
PIECE_BYTES = 8 << 20
"""A piece of a page has as many rows as this holds by the mean, unless `bytes_max` is less. The values that a lookup
reads at once are not more, unless one alone is."""
TOP_ROWS_MAX = 4096
"""Rows up to which the first rows of a range are cheaper to pick in passing than to look for twice."""
PIECE_ROWS_MAX = 100_000
ROW_BYTES = 100
"""What a row takes beside its key and value, as an estimate."""
FETCHED_ROWS = 1000
"""They take about a millisecond, in which nothing else runs."""
SAVED_ROWS = 2048
"""In memory at once, while records are written to a file."""
SAMPLE_KEYS = 20_000
"""Among so many of them the middle key is looked for."""
REQUESTS_MAX = 10_000
"""Batches of a client around the numbers that are asked for. If there are more, its numbers do not grow, and all counts
as forgotten."""
PART_KEYS = 500_000
"""About so many keys of a walk over all of them are read at once."""


@dataclass(slots=True)
class _Walk:
    """One walk over all keys of a group."""

    parts: int
    part: int = 0
    """The one to be read next."""
    keys: Any = ()
    offset: int = 0
    position: int = 0


class NoPart(Exception):
    """A part is asked for that has been taken or dropped, or is not whole yet."""


def clients_of(db: DuckDBPyConnection, holding: Holding) -> list[Row]:
    """Clients whose requests are known, with the newest number of each. Raises duckdb.Error."""
    return db.execute(
        f"""
        SELECT client, max(number) FROM (
            SELECT client, last AS number FROM state.requests WHERE {holding.own_requests}
            UNION ALL SELECT client, floor FROM state.clients WHERE {holding.own_floors}
        ) GROUP BY client
        """
    ).fetchall()


@dataclass(slots=True)
class Reader:
    file: StateFile
    _cursor: DuckDBPyConnection = field(init=False)
    _chunks: ChunkReader = field(init=False)
    _holding: Holding = NOTHING
    """Of the group whose query is being answered."""
    _walks: dict[str, _Walk] = field(default_factory=dict)
    _positions: count[int] = field(default_factory=lambda: count(1))

    def __post_init__(self) -> None:
        self._cursor = self.file.cursor()
        self._chunks = ChunkReader(self._cursor)

    def answer(self, query: PointQuery) -> list[Any]:
        """Rows as the query's class says. It is read again if the group's holding has changed meanwhile. Raises
        duckdb.Error and NoPart."""
        while True:
            self._holding = self.file.holdings.get(query.group, NOTHING)
            try:
                rows = self._answer(query)
            except duckdb.Error:
                if self._holding is self.file.holdings.get(query.group, NOTHING):
                    raise
            else:
                if self._holding is self.file.holdings.get(query.group, NOTHING):
                    return rows

    def _answer(self, query: PointQuery) -> list[Any]:
        answers: dict[type, Callable[[Any], list[Any]]] = {
            Lookup: self._lookup, RangeRead: self._range, RangeCount: self._count,
            KeysAfter: self._keys_after, Expiring: self._expiring, RequestsOf: self._requests_of,
            HistoryOf: self._history_of, SnapshotRead: self._chunk, MiddleKey: self._middle,
            SaveRecords: self._save, RangeSizes: self._sizes,
            ClientsOf: lambda _: clients_of(self._cursor, self._holding),
        }  # fmt: skip
        return answers[type(query)](query)

    def _chunk(self, query: SnapshotRead) -> list[Any]:
        mark = self.file.known.get(query.group, Mark())
        if is_part(query.group) and not (mark.last and self._holding.number):
            raise NoPart(f"it has no part {query.group}; begin the snapshot anew")
        return self._chunks.read(self._holding, mark, query)

    def _fetch(self, statement: str, parameters: list[Any]) -> list[Row]:
        return self._cursor.execute(statement, parameters).fetchall()

    # ---- records ----

    def _lookup(self, query: Lookup) -> list[Any]:
        if not self._holding.segments:
            return [len(query.whole)]
        rows: list[Row] = []
        for at in range(0, len(query.heads), LOOKUP_CHUNK_KEYS):
            heads = self._of_keys("value_bytes", query.heads[at : at + LOOKUP_CHUNK_KEYS])
            rows += [(key, Unread(value_bytes), *rest) for key, value_bytes, *rest in heads]
        reached, room = 0, query.bytes_max
        pace = room // (self._mean_bytes(query.group) + 1) + 1
        while reached < len(query.whole) and room > 0:
            piece = query.whole[reached : reached + min(pace, LOOKUP_CHUNK_KEYS)]
            keys = self._readable(piece, room)
            found = {row[0]: row for row in self._of_keys("value", keys)}
            for row in map(found.get, keys):
                reached += 1
                if row is not None:
                    rows.append(row)
                    room -= len(row[1])
                if room <= 0:
                    break
            pace *= 2
        return [reached, *rows]

    def _readable(self, keys: list[bytes], room: int) -> list[bytes]:
        """The first of these keys: as many as have values that can be read at once, or come to `room`."""
        longest = max([self.file.longest[segment.space] for segment in self._holding.segments])
        if len(keys) * longest <= PIECE_BYTES:
            return keys
        sizes = {row[0]: row[1] for row in self._of_keys("value_bytes", keys)}
        for i, key in enumerate(keys):
            room -= sizes.get(key, 0)
            if room <= 0:
                return keys[: i + 1]
        return keys

    def _of_keys(self, value: str, keys: list[bytes]) -> list[Row]:
        """Records of these keys, with this column for the value: a length costs next to nothing."""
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
        """Of a key and its value."""
        mark = self.file.known.get(group, Mark())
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

    def _range_piece(
        self, query: RangeRead, table: str, after: Row | None, rows_max: int
    ) -> list[Row]:
        """The table is not in order of keys, so this looks at all of them, and at the values of those that it takes.

        DuckDB picks few rows in passing, but would sort all for many, and read all values of several tables. Then the
        last key is found first.
        """
        beyond, order, first = ("<", "DESC", "max") if query.reverse else (">", "ASC", "min")
        conditions, keys = self._asked(query)
        if after is not None:
            conditions.append(f"key {beyond} ?")
            keys.append(after[0])
        value = "value" if query.values else "NULL"
        with self._snapshot():
            if rows_max > TOP_ROWS_MAX or len(self._holding.between(query.start, query.end)) > 1:
                last = self._fetch(
                    f"SELECT {first}(key, {rows_max})[-1] FROM {table} "
                    f"WHERE {' AND '.join(conditions)}",
                    keys,
                )[0][0]
                if last is None:
                    return []
                conditions.append(f"NOT key {beyond} ?")
                keys.append(last)
            return self._fetch(
                f"SELECT key, {value}, epoch, seq, expires_at FROM {table} "
                f"WHERE {' AND '.join(conditions)} ORDER BY key {order} LIMIT {rows_max}",
                keys,
            )

    @contextlib.contextmanager
    def _snapshot(self) -> Iterator[None]:
        self._cursor.execute("BEGIN TRANSACTION READ ONLY")
        try:
            yield
        finally:
            with contextlib.suppress(duckdb.Error):
                self._cursor.execute("ROLLBACK")

    def _count(self, query: RangeCount) -> list[int]:
        table = records_in(self._holding.between(query.start, query.end))
        if table is None:
            return [0]
        conditions, keys = self._asked(query)
        where = " AND ".join(conditions)
        return [self._fetch(f"SELECT count(*) FROM {table} WHERE {where}", keys)[0][0]]

    def _expiring(self, query: Expiring) -> list[Row]:
        table = records_in(self._holding.segments)
        if table is None:
            return []
        conditions = ["expires_at >= ?", "(expires_at > ? OR key > ?)"]
        parameters = [query.after[0], *query.after]
        with self._snapshot():
            # As with the keys of a range, the last of them is found first: DuckDB would sort many more.
            last = self._fetch(
                f"SELECT min(expires_at, {query.limit})[-1] FROM {table} "
                f"WHERE {' AND '.join(conditions)}",
                parameters,
            )[0][0]
            rows = self._cursor.execute(
                f"SELECT expires_at, key, seq, epoch, value_bytes FROM {table} "
                f"WHERE {' AND '.join([*conditions, 'expires_at <= ?'])} "
                f"ORDER BY expires_at, key LIMIT {query.limit}",
                [*parameters, last],
            )
            # Bit by bit, as the event loop needs the interpreter.
            return [
                row for piece in iter(lambda: rows.fetchmany(FETCHED_ROWS), []) for row in piece
            ]

    def _asked(self, query: RangeRead | RangeCount) -> tuple[list[str], list[Any]]:
        """Conditions for the records that a query is about, and their parameters."""
        mark = self.file.known.get(query.group, Mark())
        conditions, keys = in_range(query.start, query.end)
        wanted = in_range(*query.keys, USER_KEY["hash"]) if query.keys else ([], [])
        has_not_ended, held = present(mark)
        return [*conditions, has_not_ended, *wanted[0]], [*keys, *held, *wanted[1]]

    def _sizes(self, query: RangeSizes) -> list[Row]:
        table, sizes = records_in(self._holding.segments), {}
        if table is not None:
            place = place_among([bound for pair in query.ranges for bound in pair])
            rows = self._fetch(f"SELECT {place}, {SIZES} FROM {table} GROUP BY 1", [])
            sizes = {row[0]: row[1:] for row in rows}
        return [sizes.get(2 * i + 1, (0, 0)) for i in range(len(query.ranges))]

    def _middle(self, query: MiddleKey) -> list[bytes]:
        """Of a sample, which is all of them when they are few."""
        table = records_in(self._holding.between(query.start, query.end))
        if table is None:
            return []
        conditions, keys = in_range(query.start, query.end)
        own = f"SELECT key FROM {table} WHERE {' AND '.join(conditions)}"
        middle, least = self._fetch(
            f"SELECT quantile_disc(key, 0.5), min(key) FROM ({own}) USING SAMPLE {SAMPLE_KEYS} ROWS",
            keys,
        )[0]
        if middle == least:  # of two keys the first is the middle
            sql = f"SELECT min(key) FROM {table} WHERE {' AND '.join([*conditions, 'key > ?'])}"
            middle = self._fetch(sql, [*keys, least])[0][0] if least is not None else None
        return [] if middle is None else [middle]

    def _save(self, query: SaveRecords) -> list[str]:
        """A file that is there already is written anew."""
        table, mark = records_in(self._holding.segments), self.file.known.get(query.group, Mark())
        if table is None or not mark.last:
            return []
        paths, records = [], f"FROM {table}"
        for (prefix,) in self._fetch(
            f"SELECT DISTINCT key[:{PREFIX_BYTES}] {records} ORDER BY 1", []
        ):
            number, policy = keyspace_in(prefix)
            name = f"{query.group}-{query.keyspaces.get(prefix, number)}-{mark.epoch}-{mark.last}"
            paths.append(self.file.path.with_name(f"{name}.parquet"))
            columns = f"{USER_KEY[policy]} AS key, value, epoch, seq, expires_at"
            statement = f"SELECT {columns} FROM ({records} WHERE key >= ? AND key < ?)"
            self._write_file(paths[-1], statement, [*token_range(prefix)])
        return [*map(str, paths)]

    def _write_file(self, path: Path, statement: str, parameters: list[Any]) -> None:
        # Imported late: this happens once in the life of a cluster, if ever.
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
        """All keys, those with the same hash in one part, and each part read at once.

        A snapshot that stays open for the whole walk would hold up checkpoints. A key that was there all the time is in
        its part whenever that is read, whatever is flushed or checkpointed in between. A position names what follows; a
        walk that is lost starts over, and keys are told again.
        """
        table = records_in(self._holding.segments)
        if table is None:
            return []
        walk = self._walks.get(query.group)
        if walk is None or walk.position != query.after:
            keys = self.file.known.get(query.group, Mark()).keys
            walk = self._walks[query.group] = _Walk(keys // PART_KEYS + 1)
        while walk.offset >= len(walk.keys) and walk.part < walk.parts:
            walk.keys = self._part(table, walk.part, walk.parts)
            walk.part, walk.offset = walk.part + 1, 0
        page = walk.keys[walk.offset : walk.offset + query.count].to_pylist()
        if not page:
            del self._walks[query.group]
            return []
        walk.offset += len(page)
        walk.position = next(self._positions)
        return [(walk.position, page)]

    def _part(self, table: str, part: int, parts: int) -> Any:
        """An Arrow column: a tenth of what the keys would take as objects."""
        statement = f"SELECT key FROM {table} WHERE hash(key) % {parts} = {part}"
        table_of_keys: Any = self._cursor.sql(statement).to_arrow_table()
        return table_of_keys.column(0)

    def interrupt(self) -> None:
        """End the query under way. Any thread may ask for it."""
        with contextlib.suppress(duckdb.Error):
            self._cursor.interrupt()

    def close(self) -> None:
        self._cursor.close()

    # ---- what was asked and done ----

    def _requests_of(self, query: RequestsOf) -> list[Any]:
        """In one snapshot: what leaves the one table has entered the other."""
        holding = self._holding
        once = "DISTINCT ON (epoch, first_seq)" if holding.sources else ""
        with self._snapshot():
            floors = self._fetch(
                f"SELECT max(floor) FROM state.clients WHERE {holding.own_floors} AND client = ?",
                [query.client],
            )
            rows = self._fetch(
                f"SELECT {once} numbers, indexes, outcomes, digests, epoch, first_seq, time_ms, told "
                "FROM state.requests WHERE last >= ? AND first <= ? AND client = ? "
                f"AND {holding.own_requests} LIMIT {REQUESTS_MAX + 1}",
                [query.first, query.last, query.client],
            )
        if len(rows) > REQUESTS_MAX:
            return [NUMBER_MAX]
        floor = floors[0][0]
        return [-1 if floor is None else floor, *map(_run, rows)]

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

        pace = min(query.bytes_max, PIECE_BYTES) // (self._mean_bytes(query.group) + ROW_BYTES)
        return read_page(piece, pace, query.limit, query.bytes_max, lambda row: len(row[3] or b""))


def read_page(
    piece: Callable[[Row | None, int], list[Row]],
    pace: int,
    limit: int,
    bytes_max: int,
    size: Callable[[Row], int],
) -> list[Row]:
    """Rows up to `limit`, or up to the one with which their sizes come to `bytes_max`, or all there are.

    `piece(after, n)` reads the n rows that follow a row. It is asked for `pace` rows first, for more when they were
    small, for fewer when there is no memory for them.
    """
    rows: list[Row] = []
    pace = max(pace, 1)
    while len(rows) < limit:
        wanted = min(pace, limit - len(rows), PIECE_ROWS_MAX)
        try:
            read = piece(rows[-1] if rows else None, wanted)
        except duckdb.OutOfMemoryException:
            if wanted == 1:
                raise
            pace = wanted // 2
            continue
        for row in read:
            rows.append(row)
            bytes_max -= size(row)
            if bytes_max <= 0:
                return rows
        if len(read) < wanted:
            break
        pace *= 2
    return rows


def _run(row: Row) -> Row:
    numbers, indexes, outcomes, *rest, told = row
    return (
        _numbers(numbers, len(outcomes)),
        cbor2.loads(indexes) if indexes is not None else (),
        outcomes,
        *rest,
        cbor2.loads(told) if told is not None else {},
    )


def _numbers(packed: bytes, count: int) -> Sequence[int]:
    """What `pack_numbers` has packed."""
    numbers = cbor2.loads(packed)
    return range(numbers, numbers + count) if isinstance(numbers, int) else numbers
