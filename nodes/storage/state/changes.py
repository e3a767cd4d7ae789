"""Reads the oplog for watches, and records how far it was deleted: a watch that misses changes must fail (W3)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from duckdb import DuckDBPyConnection

from bus_kv.core.disk import ChangeRow, ChangesRead, Forgotten, Origin, clipped_origins
from bus_kv.protocol.codec import EPOCH, SEQ
from bus_kv.protocol.keys import KeySet, PatternShape
from bus_kv.protocol.ranges import PREFIX_BYTES, Ranges, keyspace_in, token_range
from nodes.storage.schema import (
    REQUEST_ID,
    ROLLED_BACK,
    TRACE_ID,
    TXN_ID,
    USER_KEY,
    between,
    blob,
    index_among,
    up_to,
    within,
)
from nodes.storage.state.checksums import check_value, if_sound
from nodes.storage.state.file import StateFile
from nodes.storage.state.layout import Scope
from nodes.storage.state.purges import unpurged
from nodes.storage.state.snapshot import rows_of
from nodes.storage.state.values import IS_LARGE, read_large

PIECE_ROWS = 256
"""Rows that the first statement reads. The number doubles, so that little is read beyond a full page."""
SPANS_MAX = 8


def read_changes(db: DuckDBPyConnection, scope: Scope, query: ChangesRead) -> Iterator[ChangeRow]:
    """Yield up to `query.limit` rows. Call this in a transaction. Raises duckdb.Error."""
    spans = _segment_spans(db, scope, query)
    if not spans:
        return
    oplog = " UNION ALL ".join([f"FROM {rows_of(scope, 'oplog')} WHERE lot BETWEEN {a} AND {z}" for a, z in spans])
    rows = f"FROM ({oplog}) AS oplog {unpurged(db)} WHERE outcome <> {ROLLED_BACK} AND {within(query.ranges)}"
    rows += "".join([f" AND {condition}" for condition in _conditions(query.keys, keyspace_in(query.ranges[0])[1])])
    value, value_sum, is_large = (
        ("value", "value_sum", IS_LARGE["oplog"]) if query.values else ("NULL", "NULL", "false")
    )
    details = f"({REQUEST_ID}, {TRACE_ID})" if query.details else "NULL"
    columns = f"epoch, seq, key, {value}, op, outcome, time_ms, expires_at, {TXN_ID}, {details}"
    # Find the versions first, or DuckDB would read the values of all later rows.
    wanted = between((query.after[EPOCH], query.after[SEQ] + 1), query.last)
    versions = db.execute(f"SELECT epoch, seq {rows} AND {wanted} ORDER BY ALL LIMIT {query.limit}").fetchall()
    count = PIECE_ROWS
    while piece := versions[:count]:
        wanted = f"{between(piece[0], piece[-1])} AND {if_sound('oplog')}"
        statement = f"SELECT {columns}, {value_sum}, {is_large} {rows} AND {wanted} ORDER BY epoch, seq"
        found = db.execute(statement).fetchall()
        large = read_large(db, [(row[2], row[0], row[1]) for row in found if row[-1]], query.bytes_max)
        for row in found:
            yield (*row[:3], check_value(next(large) if row[-1] else row[3], row[1], row[-2]), *row[4:-2])
        versions, count = versions[count:], 2 * count


def _conditions(keys: KeySet, policy: str) -> Iterator[str]:
    """Yield the conditions for a row's key that the ranges of tokens do not imply."""
    key = USER_KEY[policy]
    if policy == "hash":
        yield f"{key} >= {blob(keys.start)}"
        if keys.end is not None:
            yield f"{key} < {blob(keys.end)}"
    if keys.has_stars or (keys.patterns and policy == "hash"):
        # The cast escapes the bytes that are not ASCII, but no dot. A regular expression would be slow for many stars.
        is_match = " OR ".join([_has_shape(shape, keys.patterns) for shape in keys.shapes])
        # To split a key of thousands of dots would take 300 times as long as an ordinary one.
        first_words = f"^([^.]*[.]){{0,{max([shape.words for shape in keys.shapes])}}}[^.]*"
        text = f"if(octet_length(key) > 128, regexp_extract({key}::VARCHAR, '{first_words}'), {key}::VARCHAR)"
        yield f"list_transform([string_split({text}, '.')], lambda words: {is_match})[1]"


def _has_shape(shape: PatternShape, patterns: Iterable[bytes]) -> str:
    """Return the condition that the list `words` matches one of those patterns that have this shape."""
    count, stars, has_rest = shape
    literals = [i for i in range(count - has_rest) if i not in stars]
    own = [pattern.split(b".") for pattern in patterns if PatternShape.of(pattern) == shape]
    texts = ", ".join([blob(b".".join([words[i] for i in literals])) + "::VARCHAR" for words in own])
    length = f"(len(words) > {count} OR words[{count}] <> '')" if has_rest else f"len(words) = {count}"
    at_literals, at_stars = (f"list_select(words, {[i + 1 for i in places]}::BIGINT[])" for places in (literals, stars))
    return f"({length} AND array_to_string({at_literals}, '.') IN ({texts}) AND NOT list_contains({at_stars}, ''))"


def _segment_spans(db: DuckDBPyConnection, scope: Scope, query: ChangesRead) -> list[tuple[int, int]]:
    """Return disjoint spans of the segments that may have a query's versions.

    Zone maps cannot find them, because the groups of a node share row groups. The flushes of one owner have ascending
    versions, so its span ends with the first segment that reaches the last version.
    """
    is_own = f"list_contains({[row_set.tablespace for row_set in scope.row_sets]}::INTEGER[], space)"
    is_last = f"NOT is_loaded AND NOT {up_to((query.last[EPOCH], query.last[SEQ] - 1))}"
    statement = (
        f"SELECT min(lot), coalesce(min(lot) FILTER ({is_last}), max(lot)) FROM state.lots "
        f"WHERE {is_own} AND NOT {up_to(query.after)} GROUP BY owner, space, is_loaded ORDER BY 1"
    )
    spans: list[tuple[int, int]] = []
    for first, last in db.execute(statement).fetchall():
        if spans and (first <= spans[-1][1] + 1 or len(spans) == SPANS_MAX):
            spans[-1] = (spans[-1][0], max(spans[-1][1], last))
        else:
            spans.append((first, last))
    return spans


def read_forgotten(db: DuckDBPyConnection, ranges: Ranges) -> list[Forgotten]:
    """Return the records that may concern these tokens. Raises duckdb.Error."""
    statement = "FROM state.forgotten WHERE low < ? AND high > ?"
    return [*map(Forgotten._make, db.execute(statement, [ranges[-1], ranges[0]]).fetchall())]


def note_forgotten(db: DuckDBPyConnection, file: StateFile, condition: str, parameters: dict[str, int]) -> None:
    """Record the newest version of the oplog rows that meet a condition, before they are deleted.

    There is one record per origin and keyspace. Versions of different origins do not order their rows by age: a
    recipient's rows from before a handoff have higher versions than the donor's newest.
    """
    before = {*map(Forgotten._make, db.execute("FROM state.forgotten").fetchall())}
    after: set[Forgotten] = set()
    for name, mark in file.marks.items():
        if not mark.last:  # a snapshot is being loaded, and has brought or will bring its records
            ranges = file.layout.owners[name].ranges
            after |= {row for row in before if ranges and ranges[0] < row.high and row.low < ranges[-1]}
        oplog = rows_of(file.scopes[name], "oplog")
        origins = [*_by_keyspace(clipped_origins(mark.origins, mark.ranges))]
        if oplog is None or not origins:
            continue
        statement = (
            f"SELECT {index_among([origin.start for origin in origins])}, max([epoch, seq]), max(time_ms) "
            f"FROM {oplog} WHERE outcome <> {ROLLED_BACK} AND ({condition}) GROUP BY 1"
        )
        found = db.execute(statement, parameters).fetchall()
        newest = {place: (*version, time_ms) for place, version, time_ms in found}
        for place, (start, end, created, _, _) in enumerate(origins, 1):
            own = {r for r in before if r.created == created and start < r.high and r.low < end}
            # A record beyond the watermark may be that of a later owner, and must not spread to the other tokens.
            later = {row for row in own if row.version > (mark.epoch, mark.last)}
            known = [row[3:] for row in own - later] + ([newest[place]] if place in newest else [])
            after |= later | ({Forgotten(start, end, created, *max(known))} if known else set())
    if after != before:
        db.execute("DELETE FROM state.forgotten")
    if after and after != before:
        columns = [[*column] for column in zip(*after, strict=True)]
        db.execute(f"INSERT INTO state.forgotten SELECT {', '.join(['unnest(?)'] * len(columns))}", columns)


def _by_keyspace(origins: Iterable[Origin]) -> Iterator[Origin]:
    """Split the origins that span two keyspaces. Only a hash keyspace can adjoin the next one, so none spans three."""
    for origin in origins:
        _, bound = token_range(origin.start[:PREFIX_BYTES])
        yield origin._replace(end=min(bound, origin.end))
        if bound < origin.end:
            yield origin._replace(start=bound)
