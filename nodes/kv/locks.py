"""A group's side of cross-group transactions: the keys that they hold, and the commits that are not settled yet.

`LockTable` follows the transaction steps in the log. `Locks` keeps two tables: one for the committed log, which reads
use, and one for the end of the log, which writes use. gateway/transactions.py sends the steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from zlib import crc32

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, Conflict, WrongShard
from bus_kv.protocol import batch as b
from bus_kv.protocol import transactions as t
from bus_kv.protocol.batch import Batch, decode_batch, joined
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.logged import LoggedBatch
from bus_kv.protocol.ranges import NO_TOKENS, Ranges
from bus_kv.protocol.transactions import Hold, Step, TxnId

_READING = (*b.READING, b.CHECK)
_NEVER_BLOCKED = (b.DECIDE, b.ABORT, b.TXN_STEP)
_COMMIT_HEAD = bytes([b.DECIDE, b.TXN_STEP])


class LockTable:
    """The holds and unsettled decisions at one position of the log."""

    def __init__(self, encoded: bytes = b"") -> None:
        holds, decisions = t.read_held(encoded)
        self.holds: dict[tuple[str, bytes], tuple[Hold, Batch]] = {}
        """Holds and their operations, by attempt and lowest key. A large transaction has several holds."""
        self.decisions: dict[TxnId, Step] = {step.txn: step for step in decisions}
        self.writers: dict[bytes, str] = {}
        self._readers: dict[bytes, set[str]] = {}
        """The attempts that hold each key: one writer, or any number of readers."""
        self._encoded: dict[tuple[str, bytes | int], bytes] = {}
        """Cached encodings of holds and decisions. Most are unchanged from one mark to the next."""
        for hold in holds:
            self._lock(hold, decode_batch(hold.batch))

    def __bool__(self) -> bool:
        return bool(self.holds or self.decisions)

    # ---- the steps, in the order of a transaction ----

    def follow(self, logged: LoggedBatch) -> list[Step]:
        """Apply the successful steps of a logged batch, and return them."""
        batch, steps = logged.batch, []
        for i, kind in enumerate(batch.kinds):
            if kind != b.TXN_STEP or logged.outcomes[i] != b.MISSING or not batch.values[i]:
                continue
            step = t.step_of(batch, i)
            steps.append(step)
            if step.kind == t.HOLD:
                self._hold(step, batch.select(range(i + 1, len(batch))), logged.time_ms)
            elif step.kind == t.COMMITTED:
                self._record_commit(step)
            elif step.kind == t.SETTLE:
                self._settle(step)
            elif step.kind == t.FORGET:
                self._forget(step)
        return steps

    def _hold(self, step: Step, operations: Batch, time_ms: int) -> None:
        """Store a participant's operations without their identity, and lock their keys (T2)."""
        operations = replace(operations, client="", numbers=(), indexes=(), traces=[])
        self._lock(t.Hold(step, operations.encode(), time_ms), operations)

    def _lock(self, hold: Hold, operations: Batch) -> None:
        attempt = hold.step.attempt
        name = attempt, min(operations.keys)
        self._encoded.pop(name, None)
        self.holds[name] = hold, operations
        for kind, key in zip(operations.kinds, operations.keys, strict=True):
            if kind in _READING:
                self._readers.setdefault(key, set()).add(attempt)
            else:
                self.writers[key] = attempt

    def _record_commit(self, step: Step) -> None:
        """Record in the home group which attempt has committed (T3)."""
        self._encoded.pop(step.txn, None)
        self.decisions[step.txn] = step

    def _settle(self, step: Step) -> None:
        """Release the attempt's first hold. After a commit, its writes are in the same batch (`with_held_writes`)."""
        name = self.first_hold(step.attempt)
        if name is None:
            return
        _, operations = self.holds.pop(name)
        self._encoded.pop(name, None)
        for key in operations.keys:
            self.writers.pop(key, None)
            readers = self._readers.get(key, set())
            readers.discard(step.attempt)
            if not readers:
                self._readers.pop(key, None)

    def _forget(self, step: Step) -> None:
        """Drop the home group's decision after all participants have settled (T4)."""
        self.decisions.pop(step.txn, None)
        self._encoded.pop(step.txn, None)

    # ---- queries ----

    def blocked(self, batch: Batch, attempt: str = "") -> list[int]:
        """Return the indexes of the operations that conflict with a hold, ignoring the holds of `attempt`.

        A refresh passes readers, whose versions it keeps. Otherwise the transactions under a lock could starve it.
        """
        if not self.holds:
            return []
        blocked, blocked_keys = [], set()
        for i, (kind, key) in enumerate(zip(batch.kinds, batch.keys, strict=True)):
            readers = () if kind in _READING or kind == b.REFRESH else self._readers.get(key, ())
            is_held = self.writers.get(key, attempt) != attempt or any(r != attempt for r in readers)
            # A get must see an earlier write of its batch, so it waits with that write.
            if (is_held or key in blocked_keys) and kind not in _NEVER_BLOCKED:
                blocked.append(i)
                blocked_keys.add(key)
        return blocked

    def holders_of(self, key: bytes) -> set[str]:
        readers = self._readers.get(key, set())
        return readers | {self.writers[key]} if key in self.writers else readers

    def holds_key(self, key: bytes) -> bool:
        return key in self.writers or key in self._readers

    def count(self, attempt: str) -> int:
        """Return the number of the attempt's holds."""
        return sum([holder == attempt for holder, _ in self.holds])

    def first_hold(self, attempt: str) -> tuple[str, bytes] | None:
        return min([name for name in self.holds if name[0] == attempt], default=None)

    def decision_of(self, batch: Batch) -> Step | None:
        """Return the unsettled commit that has the batch's request id, if any."""
        return self.decisions.get((batch.client, batch.numbers[0]))

    def encode(self) -> bytes:
        cache = self._encoded
        for name in [name for name in self.holds if name not in cache]:
            cache[name] = self.holds[name][0].encode()
        for txn in [txn for txn in self.decisions if txn not in cache]:
            cache[txn] = encode_cbor([*self.decisions[txn]])
        return t.encode_held([cache[n] for n in self.holds], [cache[txn] for txn in self.decisions])


class Locks:
    """The lock tables of a store. The object is false while no transaction can affect a request."""

    def __init__(self, encoded: bytes) -> None:
        self.committed, self.end = LockTable(encoded), LockTable(encoded)
        self.closed = NO_TOKENS
        """Tokens that are about to be handed over. They accept no new holds or commits (T7)."""
        self._encoded: bytes | None = encoded
        self._undecided_ns: dict[str, int] = {}
        """For each attempt with holds, a time at which it had not committed."""

    def __bool__(self) -> bool:
        end, committed = self.end, self.committed
        return bool(end.holds or end.decisions or committed.holds or committed.decisions or self.closed)

    @property
    def encoded(self) -> bytes:
        """The committed table, encoded for the mark."""
        if self._encoded is None:
            self._encoded = self.committed.encode()
        return self._encoded

    # ---- before a batch is evaluated ----

    def refusal(self, batch: Batch) -> BusKVError | None:
        """Return an error if the whole batch must wait for holds (T6). It precedes disk reads, so retries are cheap."""
        if self.closed and self._enters_closed(batch):
            return WrongShard("a shard is moving to another group; send it again")
        if batch.kinds[0] == b.TXN_STEP:
            step = t.step_of(batch, 0)
            blocked = self.end.blocked(batch, step.attempt) if step.kind == t.HOLD else []
            return self._conflict(batch, blocked, step.attempt) if blocked else None
        if batch.is_read:
            return None  # see `HeldReads`
        blocked = self.end.blocked(batch)
        if not blocked or batch.is_bundle or (not batch.atomic and len(blocked) < len(batch)):
            return None  # the evaluator skips only the blocked operations
        has_holds = batch.kinds[1:2] == bytes([b.TXN_STEP])
        return self._conflict(batch, blocked, t.step_of(batch, 1).attempt if has_holds else "")

    def _enters_closed(self, batch: Batch) -> bool:
        if is_commit(batch):
            return self.end.decision_of(batch) is None and self.closed.has(batch.keys[0])
        is_hold = batch.kinds[0] == b.TXN_STEP and t.step_of(batch, 0).kind == t.HOLD
        return is_hold and any(map(self.closed.has, batch.keys))

    def _conflict(self, batch: Batch, blocked: Sequence[int], attempt: str) -> BusKVError:
        """Return a retriable error if the batch may wait, and a final one if it must abort.

        An attempt waits only for attempts of higher rank, which prevents deadlocks (wait-die). A request without an
        `attempt` holds no keys, so it may always wait.
        """
        others = {a for i in blocked for a in self.end.holders_of(batch.keys[i])} - {attempt}
        if not attempt or (others and _rank(attempt) < min(map(_rank, others))):
            return held_by_another()
        cause = blocked[0] - head_count(batch.kinds)
        return Conflict("another transaction holds one of the keys; begin it again", cause=cause)

    def with_held_writes(self, batch: Batch) -> Batch:
        """Extend the SETTLE of a committed attempt by the writes of its first hold. Return other steps unchanged."""
        step = t.step_of(batch, 0)
        name = self.end.first_hold(step.attempt) if step.kind == t.SETTLE and step.commit else None
        if name is None:
            return batch
        _, held = self.end.holds[name]
        writes = held.select([i for i, kind in enumerate(held.kinds) if kind not in _READING])
        if not writes:
            return batch
        writes.conditions = {}  # they were checked for the hold, and held keys do not change
        whole = joined(batch, writes)
        whole.client, whole.consistency = batch.client, batch.consistency
        whole.numbers, whole.indexes = [batch.numbers[0]] * len(whole), [*range(len(whole))]
        return whole

    def complete_ns(self, batch: Batch) -> int:
        """Return a time at which no held write to these keys had committed, or 0 if unknown. It dates a read at ONE."""
        if not self.committed.holds:
            return NEVER_NS
        writers = self.committed.writers
        times_ns = [self._undecided_ns.get(writers[key], 0) for key in batch.keys if key in writers]
        return min(times_ns, default=NEVER_NS)

    # ---- following the log ----

    def commit(self, logged: LoggedBatch, uncommitted_ns: int) -> None:
        """Apply a batch that was committed after `uncommitted_ns`."""
        for step in self.committed.follow(logged):
            if step.kind == t.HOLD:
                self._undecided_ns.setdefault(step.attempt, uncommitted_ns)
            elif step.kind == t.SETTLE and not self.committed.count(step.attempt):
                self._undecided_ns.pop(step.attempt, None)
        self._encoded = None

    def lose(self, lost: Ranges) -> None:
        """Drop the holds on lost tokens. Decisions stay with the group (H3)."""
        self._encoded = t.without(self.encoded, lost)
        self.committed = LockTable(self._encoded)
        assert not any(map(lost.has, self.committed.writers)), "T7: no hold outlives its range"
        holders = {attempt for attempt, _ in self.committed.holds}
        self._undecided_ns = {a: ns for a, ns in self._undecided_ns.items() if a in holders}
        self.lose_at_end(lost)

    def lose_at_end(self, lost: Ranges) -> None:
        self.end = LockTable(t.without(self.end.encode(), lost))

    def rollback(self) -> None:
        self.end = LockTable(self.encoded)


def held_by_another() -> BusKVError:
    return Conflict("a transaction holds the key; send it again", retriable=True)


def is_commit(batch: Batch) -> bool:
    """Return whether the batch asks the home group to commit a transaction."""
    return batch.kinds[:2] == _COMMIT_HEAD


def head_count(kinds: bytes) -> int:
    """Return the number of internal operations that precede the client's operations in a transaction's batch."""
    return len(kinds) - len(kinds.lstrip(_COMMIT_HEAD))


def _rank(attempt: str) -> tuple[int, str]:
    """Return a pseudo-random rank. The rank changes with each attempt, so no transaction starves."""
    return crc32(attempt.encode()), attempt
