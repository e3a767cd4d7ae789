"""Logs an EXPIRE for each record that has ended, in the background (R5).

A record is absent without it, as soon as log time has reached its end. By the EXPIRE history, SQL and the disk know. Of
records that end together the first one makes all absent, because its entry brings log time to their end.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import Expiring, Unread
from bus_kv.core.timers import NEVER_NS
from nodes.kv.cache import UNKNOWN
from nodes.kv.lifetimes import NEVER_MS, RETRY_MS

if TYPE_CHECKING:
    from nodes.kv.lifetimes import Ending
    from nodes.kv.lookup import Known
    from nodes.kv.store import Store


class Expiry:
    """Works while the replica is primary."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._last = 0
        """Up to this seq the log has what was logged here."""

    def next_ns(self) -> int:
        """What was logged is committed before more follows, so it never keeps requests from the log."""
        store = self._store
        next_ms = store.lifetimes.next_ms()
        is_under_way = store.lifetimes.is_begun and store.applied < self._last
        return NEVER_NS if is_under_way or next_ms == NEVER_MS else store.journal.ns_at(next_ms)

    def expire(self) -> None:
        """Log what has ended, a bounded number at a time."""
        store, lifetimes = self._store, self._store.lifetimes
        if not lifetimes.is_begun:
            lifetimes.begin(store.unflushed(), is_all=not store.flusher.mark.last)
            self._last = 0
        if store.applied < self._last:
            return
        time_ms = store.journal.clock_ms
        if lifetimes.needs_more and lifetimes.ask_ms <= time_ms:
            self._ask()
        ended = lifetimes.take_ended(time_ms, store.knobs.expire_batch_operations_max)
        newest = self._newest(ended, time_ms)
        if newest:
            store.expire(newest)
            self._last = store.journal.last[1]

    def _newest(self, ended: list[Ending], time_ms: int) -> dict[bytes, Known]:
        """Those that were not written again since, without any that a transaction holds."""
        store = self._store
        newest: dict[bytes, Known] = {}
        held: list[Ending] = []
        records = store.latest([key for _, key, *_ in ended])
        for ending, record in zip(ended, records, strict=True):
            ends_ms, key, seq, epoch, value_bytes = ending
            if record is UNKNOWN:  # then it is the one on disk
                record = (Unread(value_bytes), epoch, seq, ends_ms)
            if record is None or record[1:3] != (epoch, seq) or not store.ranges.committed.has(key):
                continue
            if store.locks.end.holds_key(key) or not store.ranges.served.has(key):  # (R11)
                held.append(ending)
            else:
                newest[key] = record
        if held:
            store.lifetimes.hold(held, time_ms)
        return newest

    def _ask(self) -> None:
        """Read from disk what ends next."""
        store, lifetimes = self._store, self._store.lifetimes
        lifetimes.ask_ms = NEVER_MS
        query = Expiring(0, store.group, lifetimes.reach, lifetimes.ahead)
        store.ask(query, partial(self._on_rows, store.rollbacks, store.table.flushes))

    def _on_rows(self, rollbacks: int, flushes: int, rows: list[Any], failure: str | None) -> None:
        store = self._store
        if rollbacks != store.rollbacks:
            return  # it is no primary any more, or again
        lifetimes = store.lifetimes
        if failure is not None:
            lifetimes.ask_ms = store.journal.clock_ms + RETRY_MS
            return
        lifetimes.ask_ms = 0
        if flushes == store.table.flushes:
            lifetimes.extend(rows)
        else:  # the answer may lack what was flushed since (F3)
            store.table.reads_repeated = True
