"""The primary's background task that logs an EXPIRE for each expired record (R5).

A record is absent as soon as log time reaches its `expires_at`. The EXPIRE removes it from disk and shows in history
and SQL. Its entry also advances log time, so the first EXPIRE hides all records that are due.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import Expiring, Unread
from bus_kv.core.timers import NEVER_NS
from nodes.kv.cache import UNKNOWN
from nodes.kv.ttl import NEVER_MS, RETRY_MS

if TYPE_CHECKING:
    from nodes.kv.read import Known
    from nodes.kv.store import Store
    from nodes.kv.ttl import Expiration


class Expiry:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._last = 0
        """The seq of the last EXPIRE that this task has logged."""

    def next_ns(self) -> int:
        """Return when `expire` is due. Each round waits for the previous commit, so it never crowds out requests."""
        store = self._store
        next_ms = store.expiries.next_ms()
        is_in_flight = store.expiries.is_begun and store.applied < self._last
        return NEVER_NS if is_in_flight or next_ms == NEVER_MS else store.log.ns_at(next_ms)

    def expire(self) -> None:
        """Refill the queue from disk if needed, and log a bounded number of expired records."""
        store, queue = self._store, self._store.expiries
        if not queue.is_begun:
            queue.begin(store.unflushed(), is_all=not store.flusher.mark.last)
            self._last = 0
        if store.applied < self._last:
            return
        time_ms = store.log.clock_ms
        if queue.refill_ms <= time_ms:
            queue.query_ms = NEVER_MS
            query = Expiring(0, store.group, queue.reach, queue.ahead)
            store.query_disk(query, partial(self._on_rows, store.rollbacks, store.table.flushes))
        expired = queue.take_expired(time_ms, store.knobs.expire_batch_operations_max)
        newest = self._newest(expired, time_ms)
        if newest:
            store.expire(newest)
            self._last = store.log.last[1]

    def _newest(self, expired: list[Expiration], time_ms: int) -> dict[bytes, Known]:
        """Return the records that were not overwritten. Postpone those whose keys are held or not served."""
        store = self._store
        newest: dict[bytes, Known] = {}
        postponed: list[Expiration] = []
        records, _ = store.latest([key for _, key, *_ in expired])
        for item, record in zip(expired, records, strict=True):
            expires_at, key, seq, epoch, value_bytes = item
            if record is UNKNOWN:  # no newer write exists, or it would be in memory
                record = (Unread(value_bytes), epoch, seq, expires_at)
            if record is None or record[1:3] != (epoch, seq) or not store.ranges.committed.has(key):
                continue
            if store.locks.end.holds_key(key) or not store.ranges.served.has(key):  # T6, R11
                postponed.append(item)
            else:
                newest[key] = record
        if postponed:
            store.expiries.postpone(postponed, time_ms)
        return newest

    def _on_rows(self, rollbacks: int, flushes: int, rows: list[Any], failure: str | None) -> None:
        store = self._store
        if rollbacks != store.rollbacks:
            return  # the query belongs to an earlier epoch
        queue = store.expiries
        if failure is not None:
            queue.query_ms = store.log.clock_ms + RETRY_MS
            return
        queue.query_ms = 0
        if flushes == store.table.flushes:
            queue.extend(rows)
        else:  # the rows may lack records that were flushed meanwhile (F3)
            store.table.reads_repeated = True
