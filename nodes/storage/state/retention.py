"""Retention deletes history by age, size and memory, and requests once they leave the deduplication window.

Ages are measured in log time, so a paused node deletes no request whose repeat must still get its first result (R6).

`apply` drops whole segments when they are older than the longest history of any keyspace, or exceed the size limit.
`shorten_histories` deletes the rows of the keyspaces with a shorter history from the segments that remain.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

from duckdb import DuckDBPyConnection

from bus_kv.knobs import Knobs
from bus_kv.protocol.ranges import ALL_TOKENS, NO_TOKENS, Ranges, token_range
from nodes.memory import Budget
from nodes.storage.schema import HISTORY, REQUEST_KEY, scalar, within
from nodes.storage.state.changes import note_forgotten
from nodes.storage.state.file import LayoutChange, StateFile, recount_segments
from nodes.storage.state.layout import Layout

DEDUPLICATED_MAX = 16
"""Maximum number of former owners whose requests are deduplicated in one pass. Flushes wait for the pass."""
SHORTENED_ROWS_MAX = 500_000
"""Rows that one step of `shorten_histories` examines, unless a single segment has more. Flushes wait for the step."""
_DROPPED_SEGMENTS = """
SELECT lot FROM (
    SELECT lot, if(is_loaded, -lot, owner) AS series, time_ms < $oldest_ms
        OR sum(bytes * share) OVER (ORDER BY time_ms DESC, lot DESC) > $keep_bytes AS is_due
    FROM state.lots
) QUALIFY bool_or(is_due) OVER (PARTITION BY series ORDER BY lot DESC)
"""
"""A flush's segment is dropped with all earlier segments of its group, because log time may have been set back."""
_CROWDED_MS = """
SELECT max(time_ms) FROM (
    SELECT time_ms, sum(count(*)) OVER (ORDER BY time_ms DESC) AS later
    FROM state.large ASOF JOIN state.lots ON large.epoch = lots.epoch AND large.seq > lots.seq GROUP BY time_ms
) WHERE later > {}
"""
"""The time of the newest segment after which more than this many of the stored large values were written."""
RAISE_FLOORS = """
INSERT INTO state.clients {}
ON CONFLICT (owner, client) DO UPDATE SET
    floor = greatest(floor, excluded.floor), time_ms = greatest(time_ms, excluded.time_ms)
"""
_IS_KNOWN = """
source = requests.owner AND (requests.epoch < last_epoch OR requests.epoch = last_epoch AND first_seq <= last_seq)
"""
_FORGET_CLIENTS = """
DELETE FROM state.clients USING (
    SELECT owner, client, row_number() OVER (PARTITION BY owner ORDER BY time_ms DESC, client) AS place
    FROM state.clients
) AS aged
WHERE aged.owner = clients.owner AND aged.client = clients.client
    AND (aged.place > ? OR NOT list_contains(?::BIGINT[], aged.owner))
"""
_NO_END = (2**63 - 1, 0)


class Retention:
    def __init__(self, knobs: Knobs) -> None:
        self._knobs = knobs
        self._deduplicated: set[int] = set()
        """Former owners whose requests are already deduplicated."""
        self._shortened: dict[tuple[int, Ranges], int] = {}
        """(time to keep in ms, tokens) -> the segment up to which these tokens have no history left."""

    def shorten_histories(self, file: StateFile, history_ms: Mapping[bytes, int]) -> bool:
        """Delete some history that is kept for less than the longest time. Return whether more is due.

        `history_ms` has the keyspaces with their own setting, by prefix. Raises duckdb.Error.
        """
        tokens = self._tokens_by_keep_ms(history_ms)
        shorter = [(keep_ms, own) for keep_ms, own in tokens.items() if keep_ms < max(tokens)]
        self._shortened = {rule: self._shortened.get(rule, -1) for rule in shorter}
        has_more = False
        for rule, done in self._shortened.items():
            self._shortened[rule], is_cut_short = file.do(partial(_shorten, file, *rule, done))
            has_more |= is_cut_short
        return has_more

    def _tokens_by_keep_ms(self, history_ms: Mapping[bytes, int]) -> dict[int, Ranges]:
        tokens = {int(self._knobs.oplog_keep_s * 1000): ALL_TOKENS - Ranges.of(map(token_range, history_ms))}
        for prefix, keep_ms in history_ms.items():
            tokens[keep_ms] = tokens.get(keep_ms, NO_TOKENS) | Ranges(token_range(prefix))
        return tokens

    def apply(self, file: StateFile, history_ms: Mapping[bytes, int]) -> None:
        """Run one pass of retention. For `history_ms` see `shorten_histories`. Raises duckdb.Error."""
        # A separate transaction: readers must stop referring to another owner's floors before these rise.
        file.change(partial(_copy_floors, file.layout))
        file.change(partial(self._forget, file, max(self._tokens_by_keep_ms(history_ms))))
        owners = file.layout.owners.values()
        former = {n for owner in owners for n in owner.sources} - {o.number for o in owners}
        for number in sorted(former - self._deduplicated, reverse=True)[:DEDUPLICATED_MAX]:
            file.do(partial(_delete_duplicates, file, number))
            self._deduplicated.add(number)
        self._deduplicated &= former

    def _forget(self, file: StateFile, keep_ms: int, db: DuckDBPyConnection) -> LayoutChange:
        oldest_ms, is_kept = max(_now_ms(file) - keep_ms, self._crowded_ms(db)), _is_loading(file)
        kept = {"oldest_ms": oldest_ms, "keep_bytes": self._knobs.oplog_keep_mb * 2**20}
        is_dropped = f"lot IN ({_DROPPED_SEGMENTS}) AND NOT {is_kept}"
        is_old = f"time_ms < {oldest_ms} AND NOT {is_kept}"  # a chunk's segment has rows of any age
        for condition, parameters in ((is_dropped, kept), (is_old, {})):
            _delete_history(db, file, condition, parameters)
        db.execute(f"DELETE FROM state.lots WHERE {is_dropped}", kept)
        layout = self._forget_requests(file, db)
        db.execute(_FORGET_CLIENTS, [self._knobs.dedup_clients_max, [o.number for o in layout.owners.values()]])
        return LayoutChange(layout)

    def _crowded_ms(self, db: DuckDBPyConnection) -> int:
        """Return the time before which history has to go, because DuckDB's index has each large value in memory."""
        count_max = Budget.of(self._knobs).large_versions
        is_crowded = scalar(db, "SELECT count(*) FROM state.large") > count_max
        return (is_crowded and scalar(db, _CROWDED_MS.format(count_max))) or 0

    def _forget_requests(self, file: StateFile, db: DuckDBPyConnection) -> Layout:
        """Delete the requests that have left the window of every owner that knows them, and raise those floors."""
        layout = file.layout
        rows = [
            (owner.number, source, *last, file.marks[name].time_ms - self._knobs.dedup_window_ms)
            for name, owner in layout.owners.items()
            for source, last in {**owner.sources, owner.number: _NO_END}.items()
        ] or [(0, 0, 0, 0, 0)]
        values = ", ".join(map(str, rows))
        known = f"(VALUES {values}) AS known(knower, source, last_epoch, last_seq, oldest_ms)"
        is_old = (
            f"time_ms < {max(row[-1] for row in rows)} "
            f"AND NOT EXISTS (FROM {known} WHERE {_IS_KNOWN} AND time_ms >= oldest_ms)"
        )
        floors = (
            "SELECT knower, client, max(last), max(time_ms) "
            f"FROM (FROM state.requests WHERE {is_old}) AS requests JOIN {known} ON {_IS_KNOWN} GROUP BY ALL"
        )
        db.execute(RAISE_FLOORS.format(floors))
        db.execute(f"DELETE FROM state.requests WHERE {is_old}")
        db.execute(f"DELETE FROM state.requests WHERE owner NOT IN (SELECT source FROM {known})")
        used = db.execute(
            f"SELECT DISTINCT knower, source FROM state.requests JOIN {known} ON {_IS_KNOWN} WHERE knower <> source"
        ).fetchall()
        for name, owner in layout.owners.items():
            sources = {n: last for n, last in owner.sources.items() if (owner.number, n) in used}
            layout = layout.with_owner(name, replace(owner, sources=sources))
        return layout


def _now_ms(file: StateFile) -> int:
    return max([mark.time_ms for mark in file.marks.values()], default=0)


def _is_loading(file: StateFile) -> str:
    """Return the condition for the segments of unfinished snapshots. Without a watermark, no loss can be recorded."""
    owners = [file.scopes[name].number for name, mark in file.marks.items() if not mark.last]
    return f"lot IN (SELECT lot FROM state.lots WHERE list_contains({owners}::BIGINT[], owner))"


def _delete_history(db: DuckDBPyConnection, file: StateFile, condition: str, parameters: dict[str, int]) -> None:
    note_forgotten(db, file, condition, parameters)
    for table in HISTORY:
        db.execute(f"DELETE FROM state.{table} WHERE {condition}", parameters)


def _shorten(file: StateFile, keep_ms: int, tokens: Ranges, done: int, db: DuckDBPyConnection) -> tuple[int, bool]:
    """Delete old rows of these tokens from the segments after `done`. Return the new `done`, and whether to go on now.

    `done` passes the segments that are old as a whole, or each pass would read the keys of all old rows. A step takes a
    limited number of them. The last step also searches the later segments, because a chunk's has rows of any age.
    """
    is_old = f"time_ms < {_now_ms(file) - keep_ms} AND NOT {_is_loading(file)}"
    later = f"FROM state.lots WHERE lot > {done}"
    end = scalar(db, f"SELECT min(lot) {later} AND NOT ({is_old})")
    old = f"{later} AND lot < {_NO_END[0] if end is None else end}"
    steps = f"SELECT lot, sum(written) OVER (ORDER BY lot) - written < {SHORTENED_ROWS_MAX} AS is_taken {old}"
    statement = f"SELECT coalesce(max(lot) FILTER (is_taken), {done}), count(*) FILTER (NOT is_taken) FROM ({steps})"
    last, left = db.execute(statement).fetchall()[0]
    taken = f"lot > {done} AND lot <= {last}"
    # With an OR in one condition, DuckDB could not skip the row groups of the young rows.
    for is_due in [taken] if left else [taken, f"lot > {last} AND {is_old}"]:
        _delete_history(db, file, f"{is_due} AND {within(tokens)}", {})
    recount_segments(db, taken)
    return last, bool(left)


def _copy_floors(layout: Layout, db: DuckDBPyConnection) -> LayoutChange:
    """Copy inherited floors in one statement, so that no successor gets floors that its donor inherited later."""
    pairs = [(owner.number, n) for owner in layout.owners.values() for n in owner.floors]
    if pairs:
        floors = (
            "SELECT successor, client, max(floor), max(time_ms) FROM state.clients "
            f"JOIN (VALUES {', '.join(map(str, pairs))}) AS successors(successor, owner) USING (owner) GROUP BY ALL"
        )
        db.execute(RAISE_FLOORS.format(floors))
    owners = {name: replace(owner, floors=()) for name, owner in layout.owners.items()}
    return LayoutChange(replace(layout, owners=owners))


def _delete_duplicates(file: StateFile, number: int, db: DuckDBPyConnection) -> None:
    """Delete a former owner's requests that all its successors also have elsewhere. Snapshots create such copies."""
    is_same = " AND ".join([f"other.{column} = requests.{column}" for column in REQUEST_KEY])
    elsewhere = [
        f"EXISTS (FROM state.requests AS other WHERE {is_same} AND owner <> {number} AND {successor.own_requests})"
        for successor in file.scopes.values()
        if number in successor.sources
    ]
    db.execute(f"DELETE FROM state.requests WHERE owner = {number} AND {' AND '.join(elsewhere)}")
