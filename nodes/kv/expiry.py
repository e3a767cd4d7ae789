"""The primary's background task that logs an EXPIRE for each expired record, exactly one (R5).

A record is absent as soon as log time reaches its `expires_at`. The EXPIRE removes it from disk and shows in history
and SQL. Its entry also advances log time, so the first EXPIRE hides all records that are due.
"""

from __future__ import annotations

from bus_kv.core.disk import NEVER_MS
from bus_kv.core.timers import NEVER_NS
from bus_kv.protocol.codec import EPOCH, SEQ
from nodes.kv.store import Store
from nodes.kv.table import is_expired


class Expiry:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._last = (0, 0)
        """The position of the last EXPIRE that this task has logged."""

    @property
    def _is_in_flight(self) -> bool:
        return self._last[EPOCH] == self._store.log.epoch and self._store.applied < self._last[SEQ]

    def next_ns(self) -> int:
        """Return when `expire` is due. Each round waits for the previous commit, so it never crowds out requests."""
        next_ms = self._store.table.next_expiry_ms
        return NEVER_NS if next_ms == NEVER_MS or self._is_in_flight else self._store.log.ns_at(next_ms)

    def expire(self) -> None:
        """Log a bounded number of expired records. Keys that are locked (T6) or not owned (R11) must wait."""
        store, time_ms = self._store, self._store.log.clock_ms
        if time_ms < store.table.next_expiry_ms or self._is_in_flight:
            return
        keys = store.table.take_expired(time_ms, store.knobs.expire_batch_operations_max)
        keys = [key for key in keys if store.ranges.served.has(key) and not store.locks.end.is_locked(key)]
        records = zip(keys, store.latest(keys)[0], strict=True)
        if expired := {key: record for key, record in records if record and is_expired(key, record, time_ms, ())}:
            store.expire(expired)
            self._last = store.log.epoch, store.log.last[SEQ]
