"""The one rule for reads beside transactions over several groups (T6; DESIGN.md, "Reads and intents").

Such a transaction is acknowledged before its participants apply it. So a read above ONE must not pass a write intent
that was committed before the read arrived.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, Overloaded
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.ranges import Ranges
from nodes.kv.locks import Locks, locked_by_another


class _BlockedRead(NamedTuple):
    attempts: set[str]
    deadline_ns: int
    read: Callable[[], None]
    fail: Callable[[BusKVError], None]


class BlockedReads:
    """Owns the reads that wait for intents at a primary. Each is executed or failed exactly once."""

    def __init__(self, locks: Locks, waiting_max: int) -> None:
        self._locks, self._waiting_max = locks, waiting_max
        self.waiting: list[_BlockedRead] = []

    def _unreadable(self, level: str) -> Mapping[bytes, str]:
        """Return the tokens that cannot be read at this level now, each with the attempt that holds it."""
        return {} if level == "one" else self._locks.committed.writers

    def blocked_gets(self, batch: Batch) -> list[int]:
        """Return the gets that their sender has to repeat. To wait here would delay the other callers of the batch."""
        # Even at ONE, an atomic batch must not see a transaction of which only some intents are resolved.
        unreadable = self._unreadable("quorum" if batch.atomic else batch.consistency)
        return [i for i, key in enumerate(batch.keys) if key in unreadable] if unreadable else []

    def holders(self, tokens: Ranges, level: str) -> set[str]:
        """Return the attempts that a read of these tokens has to wait for."""
        return {attempt for token, attempt in self._unreadable(level).items() if tokens.has(token)}

    def when_resolved(
        self, tokens: Ranges, level: str, deadline_ns: int, read: Callable[[], None], fail: Callable[[BusKVError], None]
    ) -> None:
        """Call `read` when the present intents are resolved. Later ones do not count, so they cannot starve it."""
        if not (attempts := self.holders(tokens, level)):
            read()
        elif len(self.waiting) >= self._waiting_max:
            fail(Overloaded("too many reads wait for transactions; send it again"))
        else:
            self.waiting.append(_BlockedRead(attempts, deadline_ns, read, fail))

    def next_ns(self, now_ns: int) -> int:
        unresolved = self._unresolved()
        return min([w.deadline_ns if w.attempts & unresolved else now_ns for w in self.waiting], default=NEVER_NS)

    def on_deadline(self, now_ns: int) -> None:
        waiting, self.waiting, unresolved = self.waiting, [], self._unresolved()
        for blocked in waiting:
            if blocked.deadline_ns <= now_ns:
                blocked.fail(locked_by_another())
            elif blocked.attempts & unresolved:
                self.waiting.append(blocked)
            else:
                blocked.read()

    def fail_all(self, failure: BusKVError) -> None:
        """End the waits with the epoch, because another primary may have committed intents that they do not know."""
        waiting, self.waiting = self.waiting, []
        for blocked in waiting:
            blocked.fail(failure)

    def _unresolved(self) -> set[str]:
        return {attempt for attempt, _ in self._locks.committed.intents}
