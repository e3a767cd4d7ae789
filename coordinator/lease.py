"""Elects the active coordinator with a record in the store, which the holder renews.

The lease only avoids duplicate work. Safety does not depend on it, because every change of the map is a
compare-and-set. A coordinator takes a lease that has not changed for `lease_s` on its local clock.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from bus_kv.core.machine import Note, StoreCas, Stored, StoreGet
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import MalformedRequest
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.codec import shaped
from coordinator.context import CoordinatorContext
from coordinator.view import Choice

KEY = "leader"


class Lease:
    def __init__(self, context: CoordinatorContext, nonce: str, heard_ns: Callable[[str], int]) -> None:
        """`heard_ns` returns the time of another coordinator's last heartbeat, or 0."""
        self._context, self._heard_ns = context, heard_ns
        self.active = False
        self.pending = 0
        """Correlation of the store request in flight, or 0."""
        self.deadline_ns = NEVER_NS
        self.inherited: list[Choice] = []
        """What the previous holder has handed over with the lease."""
        self._holder = ""
        self._nonce, self._renewals = nonce, 0
        self._lease_ns = int(context.knobs.lease_s * SECOND_NS)
        self._last = Stored(0)
        """The last successful reply of the store."""
        self._changed_ns = 0
        self._answered_ns: int | None = None

    def refresh(self) -> None:
        """Renew the lease if this coordinator holds it and its last request got a reply. Otherwise read it."""
        self._send(is_write=self.active and not self.pending)

    def on_stored(self, stored: Stored) -> None:
        now_ns = self._context.now_ns
        self.pending, self.deadline_ns = 0, now_ns + self._lease_ns // 3
        if stored.failure is not None:
            if stored.conflict:
                self._send(is_write=False)
            else:
                self._context.note_store(KEY, stored.failure)
            return
        record = stored.document or {}  # any client may have written it
        holder = str(record.get("holder") or "")
        if self._last.document != stored.document:
            # The holder and the store's leader may fail together. The last renewal then shows only after the election.
            # More renewals mean that this coordinator was the one that was cut off.
            count, before = record.get("count"), self._last.document or {}
            is_last = holder == self._holder and type(count) is int and before.get("count") in (count - 1, count - 2)
            is_gone = is_last and now_ns - self._heard_ns(holder) >= self._lease_ns
            self._changed_ns = self._answered_ns if is_gone and self._answered_ns is not None else now_ns
        self._last, self._answered_ns = stored, now_ns
        self._context.view.store_servers = stored.servers or self._context.view.store_servers
        self.active = record.get("nonce") == self._nonce
        is_free = not holder and record.get("successor") in (None, self._context.config.id)
        if not self.active and (is_free or now_ns - self._changed_ns >= self._lease_ns):
            self.inherited = []
            with suppress(MalformedRequest):
                self.inherited = shaped(record.get("choices", []), list[Choice])
            self._send(is_write=True)
        else:
            self._context.note_store(KEY, None)
        if holder != self._holder:
            self._holder = holder
            name = "this one" if self.active else holder[:64] or "none"
            self._context.effects.append(Note(f"the active coordinator is {name}"))

    def why_not_ready(self, now_ns: int) -> list[str]:
        """Return why this coordinator could not be the active one. A standby is ready too."""
        if self._answered_ns is not None and now_ns - self._answered_ns < self._lease_ns:
            return []
        return ["the store of the shard map does not answer"]

    def release(self) -> None:
        """Let a standby take over at once."""
        if self.active:
            self.active = False
            self._store(self._context.effects.next_correlation(), holder="")

    def release_to(self, successor: str, on_released: Callable[[], None]) -> None:
        """Release the lease for one standby. If that does not take it within `lease_s`, any coordinator may."""
        assert self.active
        assert not self.pending, "the revision is known"
        self.active, self.deadline_ns = False, self._context.now_ns + self._lease_ns // 3
        choices = self._context.view.work.delays.choices()
        record = {"holder": "", "successor": successor, "count": self._renewals, "choices": choices}
        self._context.ask_store(StoreCas(0, KEY, self._last.revision, record), lambda _: on_released())

    def _store(self, correlation: int, holder: str) -> None:
        record = {"holder": holder, "nonce": self._nonce, "count": self._renewals}
        self._context.effects.append(StoreCas(correlation, KEY, self._last.revision, record))

    def _send(self, *, is_write: bool) -> None:
        context = self._context
        self.pending = context.effects.next_correlation()
        self.deadline_ns = context.now_ns + self._lease_ns // 3
        if is_write:
            self._renewals += 1
            self._store(self.pending, context.config.id)
        else:
            context.effects.append(StoreGet(self.pending, KEY))
