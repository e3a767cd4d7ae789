"""A group's side of cross-group transactions: the keys that they lock, and the commits that are not resolved yet.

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
from bus_kv.protocol.operations import PLAIN_KINDS, RETURNS_PREVIOUS
from bus_kv.protocol.ranges import NO_TOKENS, Ranges
from bus_kv.protocol.transactions import Intent, Step, TxnId

_READING = (*b.READING, b.CHECK)
_NEVER_BLOCKED = (b.DECIDE, b.ABORT, b.TXN_STEP)
_WITHOUT_PREVIOUS = bytes.maketrans(RETURNS_PREVIOUS, RETURNS_PREVIOUS.translate(PLAIN_KINDS))
_COMMIT_HEAD = bytes([b.DECIDE, b.TXN_STEP])


class LockTable:
    """The intents and unresolved decisions at one position of the log."""

    def __init__(self, encoded: bytes = b"") -> None:
        intents, decisions = t.read_open_transactions(encoded)
        self.intents: dict[tuple[str, bytes], tuple[Intent, Batch]] = {}
        """Intents and their operations, by attempt and lowest key. A large transaction has several intents."""
        self.decisions: dict[TxnId, Step] = {step.txn: step for step in decisions}
        self.writers: dict[bytes, str] = {}
        self._readers: dict[bytes, set[str]] = {}
        """The attempts that lock each key: one writer, or any number of readers."""
        self._encoded: dict[tuple[str, bytes | int], bytes] = {}
        """Cached encodings of intents and decisions. Most are unchanged from one watermark to the next."""
        for intent in intents:
            self._lock(intent, decode_batch(intent.batch))

    def __bool__(self) -> bool:
        return bool(self.intents or self.decisions)

    # ---- the steps, in the order of a transaction ----

    def follow(self, logged: LoggedBatch) -> list[Step]:
        """Apply the successful steps of a logged batch, and return them."""
        batch, steps = logged.batch, []
        for i, kind in enumerate(batch.kinds):
            if kind != b.TXN_STEP or logged.outcomes[i] != b.MISSING or not batch.values[i]:
                continue
            step = t.step_of(batch, i)
            steps.append(step)
            if step.kind == t.PREPARE:
                self._prepare(step, batch.select(range(i + 1, len(batch))), logged.time_ms)
            elif step.kind == t.COMMITTED:
                self._record_commit(step)
            elif step.kind == t.RESOLVE:
                self._resolve(step)
            elif step.kind == t.FORGET:
                self._forget(step)
        return steps

    def _prepare(self, step: Step, operations: Batch, time_ms: int) -> None:
        """Store a participant's operations without their identity, and lock their keys (T2)."""
        operations = replace(operations, client="", numbers=(), indexes=(), traces=[])
        self._lock(t.Intent(step, operations.encode(), time_ms), operations)

    def _lock(self, intent: Intent, operations: Batch) -> None:
        attempt = intent.step.attempt
        name = attempt, min(operations.keys)
        self._encoded.pop(name, None)
        self.intents[name] = intent, operations
        for kind, key in zip(operations.kinds, operations.keys, strict=True):
            if kind in _READING:
                self._readers.setdefault(key, set()).add(attempt)
            else:
                self.writers[key] = attempt

    def _record_commit(self, step: Step) -> None:
        """Record in the deciding group which attempt has committed (T3)."""
        self._encoded.pop(step.txn, None)
        self.decisions[step.txn] = step

    def _resolve(self, step: Step) -> None:
        """Release the attempt's first intent. After a commit, its writes are in this batch (`with_prepared_writes`)."""
        name = self.first_intent(step.attempt)
        if name is None:
            return
        _, operations = self.intents.pop(name)
        self._encoded.pop(name, None)
        for key in operations.keys:
            self.writers.pop(key, None)
            readers = self._readers.get(key, set())
            readers.discard(step.attempt)
            if not readers:
                self._readers.pop(key, None)

    def _forget(self, step: Step) -> None:
        """Drop the deciding group's decision after all participants have resolved (T4)."""
        self.decisions.pop(step.txn, None)
        self._encoded.pop(step.txn, None)

    # ---- queries ----

    def blocked(self, batch: Batch, attempt: str = "") -> list[int]:
        """Return the indexes of the operations that conflict with an intent, ignoring the intents of `attempt`.

        A refresh passes readers, whose versions it keeps. Otherwise the transactions under a lock could starve it.
        """
        if not self.intents:
            return []
        blocked, blocked_keys = [], set()
        for i, (kind, key) in enumerate(zip(batch.kinds, batch.keys, strict=True)):
            readers = () if kind in _READING or kind == b.REFRESH else self._readers.get(key, ())
            is_locked = self.writers.get(key, attempt) != attempt or any(r != attempt for r in readers)
            # A get must see an earlier write of its batch, so it waits with that write.
            if (is_locked or key in blocked_keys) and kind not in _NEVER_BLOCKED:
                blocked.append(i)
                blocked_keys.add(key)
        return blocked

    def holders_of(self, key: bytes) -> set[str]:
        readers = self._readers.get(key, set())
        return readers | {self.writers[key]} if key in self.writers else readers

    def is_locked(self, key: bytes) -> bool:
        return key in self.writers or key in self._readers

    def count(self, attempt: str) -> int:
        """Return the number of the attempt's intents."""
        return sum([holder == attempt for holder, _ in self.intents])

    def first_intent(self, attempt: str) -> tuple[str, bytes] | None:
        return min([name for name in self.intents if name[0] == attempt], default=None)

    def decision_of(self, batch: Batch) -> Step | None:
        """Return the unresolved commit that has the batch's request id, if any."""
        return self.decisions.get((batch.client, batch.numbers[0]))

    def encode(self) -> bytes:
        cache = self._encoded
        for name in [name for name in self.intents if name not in cache]:
            cache[name] = self.intents[name][0].encode()
        for txn in [txn for txn in self.decisions if txn not in cache]:
            cache[txn] = encode_cbor([*self.decisions[txn]])
        return t.encode_open_transactions([cache[n] for n in self.intents], [cache[txn] for txn in self.decisions])


class Locks:
    """The lock tables of a store. The object is false while no transaction can affect a request."""

    def __init__(self, encoded: bytes) -> None:
        self.committed, self.end = LockTable(encoded), LockTable(encoded)
        self.closed = NO_TOKENS
        """Tokens that are about to be handed over. They accept no new intents or commits (T7)."""
        self._encoded: bytes | None = encoded
        self._undecided_ns: dict[str, int] = {}
        """For each attempt with intents, a time at which it had not committed."""

    def __bool__(self) -> bool:
        end, committed = self.end, self.committed
        return bool(end.intents or end.decisions or committed.intents or committed.decisions or self.closed)

    @property
    def encoded(self) -> bytes:
        """The committed table, encoded for the watermark."""
        if self._encoded is None:
            self._encoded = self.committed.encode()
        return self._encoded

    # ---- before a batch is evaluated ----

    def refusal(self, batch: Batch) -> BusKVError | None:
        """Return an error if the whole batch must wait for locks (T6). It precedes disk reads, so retries are cheap."""
        if self.closed and self._enters_closed(batch):
            return WrongShard("a shard is moving to another group; send it again")
        if batch.kinds[0] == b.TXN_STEP:
            step = t.step_of(batch, 0)
            blocked = self.end.blocked(batch, step.attempt) if step.kind == t.PREPARE else []
            return self._conflict(batch, blocked, step.attempt) if blocked else None
        if batch.is_read:
            return None  # see `BlockedReads`
        blocked = self.end.blocked(batch)
        if not blocked or batch.is_multi_txn or (not batch.atomic and len(blocked) < len(batch)):
            return None  # the evaluator skips only the blocked operations
        has_intents = batch.kinds[1:2] == bytes([b.TXN_STEP])
        return self._conflict(batch, blocked, t.step_of(batch, 1).attempt if has_intents else "")

    def _enters_closed(self, batch: Batch) -> bool:
        if is_commit(batch):
            return self.end.decision_of(batch) is None and self.closed.has(batch.keys[0])
        is_prepare = batch.kinds[0] == b.TXN_STEP and t.step_of(batch, 0).kind == t.PREPARE
        return is_prepare and any(map(self.closed.has, batch.keys))

    def _conflict(self, batch: Batch, blocked: Sequence[int], attempt: str) -> BusKVError:
        """Return a retriable error if the batch may wait, and a final one if it must abort.

        An attempt waits only for attempts of higher rank, which prevents deadlocks (wait-die). A request without an
        `attempt` holds no keys, so it may always wait.
        """
        others = {a for i in blocked for a in self.end.holders_of(batch.keys[i])} - {attempt}
        if not attempt or (others and _rank(attempt) < min(map(_rank, others))):
            return locked_by_another()
        cause = blocked[0] - head_count(batch.kinds)
        return Conflict("another transaction holds one of the keys; begin it again", cause=cause)

    def with_prepared_writes(self, batch: Batch) -> Batch:
        """Extend the RESOLVE of a committed attempt by the writes of its first intent. Return other steps unchanged."""
        step = t.step_of(batch, 0)
        name = self.end.first_intent(step.attempt) if step.kind == t.RESOLVE and step.commit else None
        if name is None:
            return batch
        _, prepared = self.end.intents[name]
        writes = prepared.select([i for i, kind in enumerate(prepared.kinds) if kind not in _READING])
        if not writes:
            return batch
        writes.conditions = {}  # they were checked for the intent, and locked keys do not change
        writes.kinds = writes.kinds.translate(_WITHOUT_PREVIOUS)  # the votes have returned those values
        whole = joined(batch, writes)
        whole.client, whole.consistency = batch.client, batch.consistency
        whole.numbers, whole.indexes = [batch.numbers[0]] * len(whole), [*range(len(whole))]
        return whole

    def complete_ns(self, batch: Batch) -> int:
        """Return a time at which no intent on these keys had committed, or 0 if unknown. It dates a read at ONE."""
        if not self.committed.intents:
            return NEVER_NS
        writers = self.committed.writers
        times_ns = [self._undecided_ns.get(writers[key], 0) for key in batch.keys if key in writers]
        return min(times_ns, default=NEVER_NS)

    # ---- following the log ----

    def commit(self, logged: LoggedBatch, uncommitted_ns: int) -> None:
        """Apply a batch that was committed after `uncommitted_ns`."""
        for step in self.committed.follow(logged):
            if step.kind == t.PREPARE:
                self._undecided_ns.setdefault(step.attempt, uncommitted_ns)
            elif step.kind == t.RESOLVE and not self.committed.count(step.attempt):
                self._undecided_ns.pop(step.attempt, None)
        self._encoded = None

    def lose(self, lost: Ranges) -> None:
        """Drop the intents on lost tokens. Decisions stay with the group (H3)."""
        self._encoded = t.without(self.encoded, lost)
        self.committed = LockTable(self._encoded)
        assert not any(map(lost.has, self.committed.writers)), "T7: no intent outlives its range"
        holders = {attempt for attempt, _ in self.committed.intents}
        self._undecided_ns = {a: ns for a, ns in self._undecided_ns.items() if a in holders}
        self.lose_at_end(lost)

    def lose_at_end(self, lost: Ranges) -> None:
        self.end = LockTable(t.without(self.end.encode(), lost))

    def rollback(self) -> None:
        self.end = LockTable(self.encoded)


def locked_by_another() -> BusKVError:
    return Conflict("a transaction holds the key; send it again", retriable=True)


def is_commit(batch: Batch) -> bool:
    """Return whether the batch asks the deciding group to commit a transaction."""
    return batch.kinds[:2] == _COMMIT_HEAD


def head_count(kinds: bytes) -> int:
    """Return the number of internal operations that precede the client's operations in a transaction's batch."""
    return len(kinds) - len(kinds.lstrip(_COMMIT_HEAD))


def _rank(attempt: str) -> tuple[int, str]:
    """Return a pseudo-random rank. The rank changes with each attempt, so no transaction starves."""
    return crc32(attempt.encode()), attempt
