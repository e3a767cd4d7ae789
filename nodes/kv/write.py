"""Evaluates a batch with writes at the end of the log. Nothing in this file changes the store.

`evaluate_plain_puts` is the hot path. `Evaluator` handles all other batches, one operation at a time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from itertools import repeat
from typing import Any

from msgspec import Struct

from bus_kv.core.disk import EXPIRES_AT, INLINE_BYTES_MAX, RECORD_EPOCH, RECORD_SEQ, VALUE, WRITTEN_AT, Record, Unread
from bus_kv.errors import (
    BusKVError,
    Conflict,
    DataError,
    ErrorBody,
    MalformedRequest,
    OutcomeUnknown,
    Overloaded,
    PreconditionFailed,
    QuotaExceeded,
    from_body,
)
from bus_kv.knobs import KEY_BYTES_MAX, TTL_MS_MAX
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, BatchReply, Sizes
from bus_kv.protocol.logged import InHistory, LoggedBatch, Returned, applied_count
from bus_kv.protocol.operations import (
    COMMANDS,
    PLAIN_KINDS,
    READS_VALUE,
    RETURNS_PREVIOUS,
    RETURNS_VALUE,
    Command,
    Content,
    kinds_where,
)
from bus_kv.protocol.ranges import PREFIX_BYTES
from bus_kv.protocol.transactions import (
    ABORTED_BY_CONFLICT,
    ABORTED_BY_QUOTA,
    PREPARE,
    RESOLVE,
    Growth,
    encode_growth,
    growth_in,
    step_of,
)
from nodes.kv.dedup import FirstResult, Run, has_copies
from nodes.kv.limits import WriteLimits
from nodes.kv.locks import LockTable, head_count, is_commit, locked_by_another
from nodes.kv.read import fit_values
from nodes.kv.table import Known, Writes, extend, version_of

RESOLVE_BYTES = KEY_BYTES_MAX + 1024
"""Space reserved in the record of an intent, because the record that resolves it may have a longer key and step."""

_NO_WRITE = kinds_where(lambda row: row.effect == "none")
"""Operations that neither read a value nor change a key. The outcome MISSING means that they succeeded."""

_REFUSALS: dict[int, tuple[type[DataError], str]] = {
    b.REFUSED: (PreconditionFailed, "the request was refused the first time; read the key again"),
    b.UNDONE: (PreconditionFailed, "the request was refused the first time; read the key again"),
    b.OVER_QUOTA: (QuotaExceeded, "the keyspace was above its quota; make room, and use a new request_id"),
    b.CONFLICTED: (Conflict, "the transaction was aborted; begin it again with a new request_id"),
    b.OUT_OF_BOUNDS: (PreconditionFailed, "the sum was outside the bounds the first time; nothing was written"),
    b.NO_COUNTER: (PreconditionFailed, "the key was absent the first time; nothing was written"),
}
"""The outcomes of the refusals that are decisions, each with its error and the message for a repeat (R6)."""
_REASONS = {b.OUT_OF_BOUNDS: "bounds", b.NO_COUNTER: "absent"}
"""The refusals whose `reason` the log keeps, because callers act on it."""
_REASON_OUTCOMES = {reason: outcome for outcome, reason in _REASONS.items()}
_ABORT_OUTCOMES = {ABORTED_BY_CONFLICT: b.CONFLICTED, ABORTED_BY_QUOTA: b.OVER_QUOTA}


class Evaluation(Struct):
    writes: Writes
    outcomes: bytes
    """The outcomes for the log. REPEATED marks operations that were not evaluated this time."""
    data_bytes: int
    """The change in the total size of keys and values."""
    reply: BatchReply
    replacement: Batch | None = None
    """The batch to log instead of the client's bytes; see `rewritten`."""


class _Added(Struct):
    """What a write adds to its keyspace and to the memory of its group. The numbers may be negative."""

    prefix: bytes
    data_bytes: int
    entries: int
    """Entries of indexes: one for a key, and one more for a large value."""

    @classmethod
    def by(cls, key: bytes, record: Known | None, value: bytes | None) -> _Added:
        added = cls(key[:PREFIX_BYTES], 0, 0)
        for sign, own in ((1, value), (-1, None if record is None else record[VALUE])):
            if own is not None:
                added.data_bytes += sign * (len(key) - PREFIX_BYTES + len(own))
                added.entries += sign * (1 + (len(own) > INLINE_BYTES_MAX))
        return added


def evaluate_plain_puts(
    batch: Batch, records: list[Known | None], epoch: int, first: int, time_ms: int, has_times: bool
) -> Evaluation:
    """Evaluate new puts without conditions, in bulk. `records` has the current record of each key."""
    before = dict(zip(batch.keys, records, strict=True))
    outcomes = bytes([b.REPLACED]) * len(records)
    if not all(records):
        outcomes = bytes([b.CREATED if record is None else b.REPLACED for record in records])
        if len(before) < len(records):  # only the first put of a key can create it
            first_at: dict[bytes, int] = {}
            outcomes = bytes(
                outcomes[i] if first_at.setdefault(key, i) == i else b.REPLACED for i, key in enumerate(batch.keys)
            )
    writes = _plain_writes(batch, epoch, first, time_ms, has_times)
    added = data_bytes_added(writes, before)
    return Evaluation(writes, outcomes, added, BatchReply(outcomes, epoch, first))


def evaluate_refreshes(batch: Batch, records: list[Known | None]) -> Evaluation | None:
    """Evaluate new refreshes in bulk. Return None if one of them has to be refused."""
    versions = [record and (record[RECORD_EPOCH], record[RECORD_SEQ]) for record in records]
    if versions != [*map(batch.conditions.get, range(len(records)))]:
        return None
    outcomes, (epochs, seqs) = bytes([b.REFRESHED]) * len(records), map(list, zip(*versions, strict=True))
    return Evaluation({}, outcomes, 0, BatchReply(outcomes, epochs, seqs))


class Evaluator:
    """Evaluates one batch: conditions, TTLs, deletes, gets, commands, transactions and repeats."""

    def __init__(
        self,
        batch: Batch,
        records: list[Known | None],
        position: tuple[int, int, int],
        seen: dict[int, FirstResult | None],
        locks: LockTable,
        sizes: Sizes,
        full_node: str = "",
        limits: WriteLimits | None = None,
        has_times: bool = False,
    ) -> None:
        """Prepare to evaluate the batch at `position` in the log: epoch, first seq and time.

        `records` and `locks` are the state at that position. `seen` is the result of `DedupWindow.seen`.
        If the group has a `full_node`, no request may raise its number of keys and large values.
        `has_times` is that of the `LoggedBatch`.
        """
        count = len(batch)
        self.batch = self._original = batch
        self.before = dict(zip(batch.keys, records, strict=True))
        self.seen, self._locks, self._sizes = seen, locks, sizes
        self._full_node, self._limits, self._has_times = full_node, limits, has_times
        self._added: dict[int, _Added] = {}
        """By operation. It stays empty unless a limit needs it."""
        self._reports_growth = False
        """Whether this is an intent that leaves the quotas to the deciding group."""
        self.epoch, self._first, self.time_ms = position
        self.seq = self._first - 1
        self._has_copies = bool(batch.clients) and has_copies(batch)
        self._evaluated: dict[tuple[str, int], int] = {}
        """If the batch has copies: the operation that has used each identity."""
        self.writes: Writes = {}
        self._refreshed: dict[bytes, Known] = {}
        self.logged = bytearray([b.REPEATED]) * count
        """The outcomes for the log. The attributes below are the columns of the reply."""
        self.outcomes = bytearray(count)
        self.epochs, self.seqs = [self.epoch] * count, [0] * count
        self.failures: dict[int, ErrorBody] = {}
        self.found: dict[int, Known] = {}
        self.returned: dict[int, Returned] = {}
        """Values that writes and transaction steps return."""
        self._is_one_request = bool(batch.indexes) and not batch.is_multi_txn
        self._beyond_reply: set[int] = set()
        """The operations whose previous value does not fit into the reply to their request."""
        self._log_room = sizes.batch - b.ENVELOPE_BYTES
        self._reply_room = sizes.entry - b.RESULT_BYTES * count

    def evaluate(self) -> Evaluation:
        batch, seen, head = self.batch, self.seen, self.batch.kinds[0]
        digests = b.digests(batch) if seen or self._has_copies else b""
        if head == b.DELETE_PREFIX and (reply := _repeat_delete_prefix(seen, digests)):
            return Evaluation({}, bytes(self.logged), 0, reply)
        if self._limits:  # after the digests, so that a repeat is recognized whatever the default is by then
            batch = self.batch = self._limits.with_ttls(batch)
        if batch.has_commands:  # their results replace their arguments, in a copy
            values = [*batch.values] or [None] * len(batch)
            self.batch = replace(batch, values=values, ttls_ms={**batch.ttls_ms})
        if head == b.TXN_STEP:
            self._evaluate_step(digests)
        elif batch.is_multi_txn:
            self._evaluate_multi_txn()
        elif head == b.DECIDE and (0 in seen or self._locks.decision_of(batch)):
            self._repeat_decision(digests)
        else:
            self._evaluate_each(digests, self._locks.blocked(batch))
        for i in seen:
            assert i >= len(batch) or self.logged[i] == b.REPEATED, "R6: a repeat has no effect"
        added = data_bytes_added(self.writes, {key: self.before[key] for key in self.writes})
        is_partial = batch.is_multi_txn and b.REPEATED in self.logged
        replacement = self.batch if is_partial or self.batch is not self._original else None
        if self.batch is not self._original and batch.has_commands:
            new = {i: each for i, each in self.returned.items() if self.logged[i] in b.APPLIED}
            previous = {i: each.value for i, each in new.items() if each.is_previous and type(each.value) is bytes}
            replacement = replace(self.batch, kinds=batch.kinds.translate(PLAIN_KINDS), previous=previous)
        return Evaluation(self.writes, bytes(self.logged), added, self._reply(), replacement)

    def _evaluate_each(self, digests: bytes, blocked: Collection[int] = ()) -> None:
        """Evaluate the operations in order, except those that are `blocked` by a transaction."""
        batch, has_commands = self.batch, self.batch.has_commands
        if batch.atomic and 0 < len(self.seen) < len(batch):
            # An atomic batch is evaluated as a whole, so this cannot be a repeat.
            self._fail(range(len(batch)), _id_reused(batch, 0))
            return
        for i, kind in enumerate(batch.kinds):
            if has_commands and i and self._reply_room < 0:  # the first value has left no room, even for a failure
                self._skip_from(i)
                break
            if i in blocked:
                self._fail([i], locked_by_another())
                continue
            if self._has_copies and i not in self.seen:
                self._see_copy(i, digests)
            if has_commands and not self._reserve_room(i, kind):
                self._skip_from(i)
                break
            if i in self.seen:
                self._repeat(i, digests[4 * i : 4 * i + 4])
            elif kind == b.GET:
                self._set_found(i, self._latest(batch.keys[i]))
                self.logged[i] = self.outcomes[i]
            elif kind in _NO_WRITE:
                self._evaluate_no_write(i, kind)
            elif kind == b.REFRESH:
                self._evaluate_refresh(i)
            else:
                self._evaluate_write(i, kind)
        if batch.atomic and not self.seen and (self.failures or not self._check_limits(range(len(batch)))):
            self.writes = {}
            self._undo(range(len(batch)))

    # ---- one operation ----

    def _evaluate_write(self, i: int, kind: int) -> None:
        key = self.batch.keys[i]
        record = self._latest(key)
        if not self._check_condition(i, record):
            return
        try:
            if kind in COMMANDS:
                is_written = self._execute(i, COMMANDS[kind], record)
            else:
                is_written = record is not None or PLAIN_KINDS[kind] != b.DELETE
            if kind in RETURNS_PREVIOUS and record is not None:
                self._return_previous(i, record)
        except PreconditionFailed as refusal:
            self._refuse(i, refusal)
            return
        if not is_written:
            self.outcomes[i] = self.logged[i] = b.ABSENT
            return
        if self._full_node or self._reports_growth or (self._limits and self._limits.exceeded):
            self._added[i] = _Added.by(key, record, self.batch.values[i] if self.batch.values else None)
            if not self.batch.atomic and not self._check_limits(range(i, i + 1)):
                self.returned.pop(i, None)
                return
        self.seq += 1
        if self._refreshed:
            self._refreshed.pop(key, None)
        if kind in b.DELETING:
            self.writes[key], outcome = None, b.PURGED_ABSENT if record is None else b.DELETED
        else:
            self.writes[key] = _put_record(self.batch, i, self.epoch, self.seq, self.time_ms, self._has_times)
            outcome = b.CREATED if record is None else b.REPLACED
        self.logged[i] = outcome
        self._set_result(i, (self.epoch, self.seq), outcome)

    def _check_limits(self, operations: range) -> bool:
        """Refuse one of the operations and return False if their sum grows what is full (M2)."""
        added = {i: self._added[i] for i in operations if i in self._added}
        if self._full_node and sum([own.entries for own in added.values()]) > 0:
            self._refuse_new_key(next(i for i, own in added.items() if own.entries > 0))
            return False
        exceeded = self._limits.exceeded if self._limits and not self._reports_growth else {}
        for prefix, size in self._growth(operations).items() if exceeded else ():
            if size > 0 and prefix in exceeded:
                growing = [i for i, own in added.items() if own.prefix == prefix and own.data_bytes > 0]
                cause = min(growing, default=operations[-1])
                self.logged[cause] = b.OVER_QUOTA
                self._fail([cause], QuotaExceeded(exceeded[prefix]))
                return False
        return True

    def _growth(self, operations: range) -> Growth:
        """Return the growth by these operations. For a commit, it includes that in the participants."""
        growth = Counter(growth_in(self.batch.values[1]) if is_commit(self.batch) and self.batch.values else None)
        for own in filter(None, map(self._added.get, operations)):
            growth[own.prefix] += own.data_bytes
        return growth

    def _evaluate_no_write(self, i: int, kind: int) -> None:
        if kind == b.ABORT:
            has_step = self.batch.kinds == bytes([b.DECIDE, b.ABORT]) and any(self.batch.values[1:])
            self.logged[i] = _ABORT_OUTCOMES.get(step_of(self.batch, i).kind if has_step else "", b.REFUSED)
            error, _ = _REFUSALS[self.logged[i]]
            self._fail([i], error("the transaction was aborted; begin it again"))
        elif kind != b.CHECK or self._check_condition(i, self._latest(self.batch.keys[i])):
            self.outcomes[i] = self.logged[i] = b.MISSING

    def _evaluate_refresh(self, i: int) -> None:
        """Decide a refresh. Its effect follows from the log record: see `logged_refreshes`."""
        key = self.batch.keys[i]
        record = self._latest(key)
        if self._check_condition(i, record) and record:
            self._refreshed[key] = extend(record, b.expiry_ms(self.batch.ttls_ms[i], self.time_ms))
            self.logged[i] = b.REFRESHED
            self._set_result(i, version_of(record), b.REFRESHED)

    def _latest(self, key: bytes) -> Known | None:
        if key in self._refreshed:
            return self._refreshed[key]
        return self.writes[key] if key in self.writes else self.before[key]

    def _check_condition(self, i: int, record: Known | None) -> bool:
        """Refuse the operation and return False if `record` does not meet its condition."""
        version = None if record is None else (record[RECORD_EPOCH], record[RECORD_SEQ])
        wanted = self.batch.conditions.get(i, version)
        if version == wanted:
            return True
        have = "absent" if version is None else f"at version {list(version)}"
        want = "absent" if wanted is None else f"at version {list(wanted)}"
        self._refuse(i, PreconditionFailed(f"the key is {have}, not {want}; read it again"))
        return False

    # ---- commands, such as incr and touch ----

    def _execute(self, i: int, command: Command, record: Known | None) -> bool:
        """Turn a command into a put of its result. Return False if it writes nothing. Raises PreconditionFailed."""
        batch, present = self.batch, None
        if record is not None:
            assert isinstance(record[VALUE], bytes), "`_reserve_room` skips values that were not read"
            # After log time was set back, more than the largest TTL may be left. No follower would accept that.
            ttl_ms = None if record[EXPIRES_AT] is None else min(max(1, record[EXPIRES_AT] - self.time_ms), TTL_MS_MAX)
            present = Content(record[VALUE], ttl_ms)
        result = command.execute(present, Content(batch.values[i] or b"", batch.ttls_ms.pop(i, None)))
        if result is None:
            return False
        if len(result.value) > self._sizes.value:
            raise PreconditionFailed(f"the new value would exceed {self._sizes.value} bytes")
        if batch.kinds[i] in RETURNS_VALUE:
            self.returned[i] = Returned(result.value, result.ttl_ms and b.expiry_ms(result.ttl_ms, self.time_ms))
        batch.values[i] = result.value
        if result.ttl_ms is not None:
            batch.ttls_ms[i] = result.ttl_ms
        return True

    def _return_previous(self, i: int, record: Known) -> None:
        """Raises PreconditionFailed unless one log entry holds both values. A repeat needs the previous one (R6)."""
        if i in self._beyond_reply:
            raise PreconditionFailed(
                "earlier values fill the reply; nothing was written, so send it in another request"
            )
        previous = record[VALUE]
        assert isinstance(previous, bytes), "`_reserve_room` skips values that were not read"
        if len(previous) + len(self.batch.values[i] or b"") > self._sizes.value:
            advice = "get the key, and write it with if_version instead of previous"
            raise PreconditionFailed(
                f"the previous and the new value together exceed {self._sizes.value} bytes; {advice}"
            )
        self.returned[i] = Returned(previous, is_previous=True)

    def _reserve_room(self, i: int, kind: int) -> bool:
        """Reserve space for the operation's value in the log record and in the reply. Return whether it fits."""
        if i in self.seen:
            first = self.seen[i]
            value = first.returned.value if first and first.returned else b""
            if type(value) is InHistory and not self.batch.indexes:  # it is read when the router sends it again
                return False
            returned_bytes = len(value) if type(value) is bytes else 0
        else:
            key, argument = self.batch.keys[i], self.batch.values[i] or b""
            record = self._latest(key) if kind in READS_VALUE else None
            size, present = len(argument), 0 if record is None else len(record[VALUE])
            if kind in RETURNS_PREVIOUS and self._is_one_request and present - b.RESULT_VALUE_BYTES > self._reply_room:
                self._beyond_reply.add(i)  # a repeat of the request would have no more room, so this is a refusal
                record, present = None, 0
            if kind in READS_VALUE:  # a result above the limit is refused, and a refused command keeps its argument
                bound = COMMANDS[kind].result_bytes_max(present, size) if kind in COMMANDS else present + size
                size = max(size, min(bound, self._sizes.value))
            self._log_room -= b.operation_bytes(key[:KEY_BYTES_MAX], None) + size  # it includes a token's prefix
            self._log_room -= b.CLIENT_BYTES if i and self.batch.clients else 0
            if self._log_room < 0 or (record is not None and type(record[VALUE]) is Unread):
                return False
            returned_bytes = size if kind in RETURNS_VALUE else min(present, size) if kind in RETURNS_PREVIOUS else 0
        self._reply_room -= max(0, returned_bytes - b.RESULT_VALUE_BYTES)
        # The first of several independent requests always fits, so the sender makes progress.
        return self._reply_room >= 0 or (i == 0 and not self.batch.indexes)

    def _skip_from(self, i: int) -> None:
        """Leave the operations from `i` on unevaluated, because they do not fit."""
        rest = range(i, len(self.batch))
        if self.batch.atomic:
            self.logged[i] = b.REPEATED if self.seen else b.REFUSED
            self._fail([i], PreconditionFailed("the values are too large for one atomic batch"))
        elif not self.batch.indexes:  # independent requests, which the router sends again
            self.outcomes[i:] = bytes([b.UNANSWERED]) * len(rest)
        else:
            self._fail(rest, Overloaded("earlier operations fill the log entry; send it again"))

    # ---- transactions ----

    def _evaluate_step(self, digests: bytes) -> None:
        """Evaluate a step of a cross-group transaction. `Locks.refusal` has already checked for conflicts."""
        step = step_of(self._original, 0)
        if step.kind == PREPARE:
            self._evaluate_prepare(digests)
            return
        if step.kind == RESOLVE and not self.seen:  # return the number of remaining intents
            # The writes are committed, so they apply even if max_payload, free memory or a quota has shrunk.
            self._sizes, self._full_node, self._limits = b.Sizes(1 << 40), "", None
            self._log_room = self._reply_room = self._sizes.batch
            self.returned[0] = Returned(b"%d" % max(self._locks.count(step.attempt) - 1, 0))
        self._evaluate_each(digests)

    def _evaluate_prepare(self, digests: bytes) -> None:
        """Compute the results that the operations will have if the transaction commits, but write nothing (T2)."""
        self._log_room -= RESOLVE_BYTES
        self._reports_growth = growth_in(self.batch.values[0]) is not None
        self._evaluate_each(digests)
        if self._reports_growth and 0 not in self.failures:
            self.returned[0] = Returned(encode_growth(self._growth_of_intent()))
        self.batch = self._original  # commands are executed again when the intent is resolved
        written: set[bytes] = set()
        for i, (kind, key) in enumerate(zip(self.batch.kinds, self.batch.keys, strict=True)):
            if kind not in (b.GET, *_NO_WRITE):
                written.add(key)
            if key in written and i not in self.failures:
                self.seqs[i] = 0  # the version is not known yet
                if self.seen:
                    self._fail([i], not_kept())
        if not self.seen and not self.failures:
            self.writes = {}
            self.logged = bytearray([o if o == b.FOUND else b.MISSING for o in self.logged])

    def _growth_of_intent(self) -> Growth:
        """A vote is not stored. A repeat computes it again, which is exact because locked keys do not change."""
        batch, first = self._original, self
        if self.seen:
            records, position = [self.before[key] for key in batch.keys], (self.epoch, self._first, self.time_ms)
            first = Evaluator(batch, records, position, {}, self._locks, self._sizes)
            first.evaluate()
        return first._growth(range(len(batch)))

    def _evaluate_multi_txn(self) -> None:
        """Evaluate several transactions, each atomically.

        A transaction that is a repeat, is blocked or does not fit stays UNANSWERED. The router sends it again alone.
        """
        kinds, keys, has_commands = self.batch.kinds, self.batch.keys, self.batch.has_commands
        skipped = {*self.seen, *self._locks.blocked(self.batch)}
        for txn in self.batch.transactions():
            seq, failed = self.seq, len(self.failures)
            before = {k: self.writes[k] for k in keys[txn.start : txn.stop] if k in self.writes}
            is_evaluated = skipped.isdisjoint(txn)
            for i in txn if is_evaluated else ():
                if has_commands and not self._reserve_room(i, kinds[i]):
                    is_evaluated = False
                    break
                if kinds[i] in _NO_WRITE:
                    self._evaluate_no_write(i, kinds[i])
                else:
                    self._evaluate_write(i, kinds[i])
            if is_evaluated and len(self.failures) == failed and (not self._added or self._check_limits(txn)):
                continue
            for i in txn:
                self.writes.pop(keys[i], None)
            self.writes |= before
            self.seq = seq
            if is_evaluated:
                self._undo(txn)
            else:
                self._reset(txn, b.UNANSWERED, b.REPEATED)

    def _undo(self, operations: range) -> None:
        """Fail all operations of an atomic batch with the code of the first one that was refused."""
        cause = next(i for i in operations if i in self.failures)
        assert self.logged[cause] in (b.REPEATED, *_REFUSALS), "a refused operation is not logged as applied"
        index = cause - operations.start - head_count(self.batch.kinds[operations.start :])
        if self.logged[cause] != b.REFUSED:  # all log its outcome, so a refusal that is no decision leaves no trace
            refusal = from_body({**self.failures[cause], "cause": max(index, 0)})
            self._reset(operations, b.REFUSED, self.logged[cause])
            self._fail(operations, refusal)
            return
        failure = PreconditionFailed(
            f"operation {index} of the atomic batch was refused; nothing was written", cause=index
        )
        self._fail([i for i in operations if self.logged[i] != b.REFUSED], failure)
        self._reset(operations, b.REFUSED, b.UNDONE)
        self.logged[cause] = b.REFUSED

    def _reset(self, operations: range, outcome: int, logged: int) -> None:
        for i in operations:
            self._set_result(i, (self.epoch, 0), outcome)
            self.logged[i] = logged
            self.returned.pop(i, None)
            if logged == b.REPEATED:
                self.failures.pop(i, None)
            if self.batch is not self._original:  # a command's result may not fit into the entry
                self.batch.values[i] = self._original.values[i] if self._original.values else None

    # ---- repeated requests get the first result (R6) ----

    def _see_copy(self, i: int, digests: bytes) -> None:
        """Make the operation a repeat if an earlier one of this batch has its identity."""
        at = self._evaluated.setdefault((self.batch.clients[i], self.batch.numbers[i]), i)
        if at < i:
            run = Run(
                (), (), bytes(self.logged[: at + 1]), digests, self.epoch, self._first, self.time_ms, self.returned
            )
            self.seen[i] = FirstResult(run, at)

    def _repeat(self, i: int, digest: bytes) -> None:
        """Give a repeated operation its first result. A late ABORT gets the result of the operation that it missed."""
        batch, first, is_abort = self.batch, self.seen[i], self.batch.kinds[i] == b.ABORT
        returned = first.returned if first and first.returned and type(first.returned.value) is bytes else None
        if first is None:
            id = batch.request_id(i)
            message = f"request {id} is older than the dedup window; read the key to learn its outcome"
            self._fail([i], OutcomeUnknown(message, retriable=False))
        elif first.digest != digest and not is_abort:
            is_cancelled = first.digest == b.digests(Batch(bytes([b.ABORT]), [batch.keys[i]]))
            message = "the request was cancelled; send it under a new request_id"
            self._fail([i], PreconditionFailed(message) if is_cancelled else _id_reused(batch, i))
        elif first.outcome in _REFUSALS:
            error, message = _REFUSALS[first.outcome]
            refusal = error(message)
            if first.outcome in _REASONS:
                refusal.detail["reason"] = _REASONS[first.outcome]
            self._fail([i], self._with_expiry(i, refusal))
        elif returned is None and _has_returned(batch.kinds[i], first.outcome):
            message = "the request was applied, but its result is purged or no longer stored; read the key"
            self._fail([i], OutcomeUnknown(message, retriable=False))
        elif first.outcome in b.APPLIED:
            self._set_result(i, first.version, first.outcome)
            if returned is not None and not (is_abort and returned.is_previous):  # a cancel would call it `value`
                self.returned[i] = returned
        elif first.outcome == b.REFRESHED:  # the digest covers the condition
            self._set_result(i, batch.conditions.get(i) or (self.epoch, 0), b.REFRESHED)
        elif first.outcome == b.FOUND and not is_abort:
            self._repeat_get(i, first)
        else:
            self.outcomes[i] = first.outcome

    def _repeat_get(self, i: int, first: FirstResult) -> None:
        """Recover the value that a get found, which is not stored: from a put in the batch, or the unchanged key."""
        batch, record = self.batch, self.before[self.batch.keys[i]]
        for j in reversed(range(i)):
            write = self.seen.get(j) if batch.keys[j] == batch.keys[i] else None
            # A put that was retried separately may have been executed after the get.
            if write is not None and write.outcome in b.APPLIED and write.version < first.version:
                if PLAIN_KINDS[batch.kinds[j]] != b.PUT:
                    break  # the full result of a command is not stored either
                self._set_found(i, _put_record(batch, j, *write.version, write.run.time_ms, self._has_times))
                return
        if record is not None and version_of(record) < first.version:
            self._set_found(i, record)
            return
        message = "the batch was executed, but the key has changed since this get; read it again"
        self._fail([i], OutcomeUnknown(message, retriable=False))

    def _repeat_decision(self, digests: bytes) -> None:
        """Return the one decision of a transaction (T3) again. Its keys may have been in other groups at the time."""
        batch, first = self.batch, self.seen.get(0)
        unresolved = self._locks.decision_of(batch)
        if unresolved is not None:
            self.returned[0] = Returned(unresolved.attempt.encode())
        fingerprint = batch.values and batch.values[0]  # a query for the decision has none
        if first and first.outcome == b.MISSING and fingerprint and first.digest != digests[:4]:
            self._fail(range(len(batch)), _id_reused(batch, 0))
            return
        if unresolved is not None:  # only commits are kept there
            self.outcomes[0] = b.MISSING
        else:
            self._repeat(0, first.digest if first else b"")
        if self.failures:
            self._fail(range(len(batch)), from_body(self.failures[0]))
            return
        for i in range(1, len(batch)):
            first = self.seen.get(i)
            if first is not None and first.digest == digests[4 * i : 4 * i + 4]:
                self._repeat(i, first.digest)
            else:
                self._fail([i], not_kept())
        assert not self.writes, "T3: a transaction is decided once"

    # ---- the reply ----

    def _set_result(self, i: int, version: b.Version, outcome: int) -> None:
        self.outcomes[i] = outcome
        self.epochs[i], self.seqs[i] = version

    def _set_found(self, i: int, record: Known | None) -> None:
        if record is None:
            self.outcomes[i] = b.MISSING
        else:
            self.found[i] = record
            self._set_result(i, version_of(record), b.FOUND)

    def _refuse(self, i: int, refusal: PreconditionFailed) -> None:
        """Fail an operation and log the refusal, so that a repeat fails too (R6)."""
        reason = "" if self.batch.atomic else refusal.detail.get("reason", "")  # `_undo` looks for REFUSED
        self.logged[i] = _REASON_OUTCOMES.get(reason, b.REFUSED)
        self._fail([i], self._with_expiry(i, refusal))

    def _with_expiry(self, i: int, refusal: BusKVError) -> BusKVError:
        """Add the counter's current `expires_at` to a refusal by its bounds, also for a repeat."""
        record = self._latest(self.batch.keys[i]) if refusal.detail.get("reason") == "bounds" else None
        if record and record[EXPIRES_AT] is not None:
            refusal.detail["expires_at"] = record[EXPIRES_AT]
        return refusal

    def _refuse_new_key(self, i: int) -> None:
        """Fail an operation without deciding it, so that it can be sent again when there is room."""
        if self._has_copies:
            del self._evaluated[self.batch.clients[i], self.batch.numbers[i]]
        self.logged[i] = b.REPEATED
        self._fail([i], no_memory(self._full_node))

    def _fail(self, operations: Iterable[int], failure: BusKVError) -> None:
        self.failures |= dict.fromkeys(operations, failure.to_body())

    def _reply(self) -> BatchReply:
        reply = BatchReply(bytes(self.outcomes), self.epochs, self.seqs, failures=self.failures)
        if self.found or self.returned:
            records = [*map(self.found.get, range(len(self.batch)))]
            values: list[Any] = [r[VALUE] if r else None for r in records]
            reply.values = values
            reply.expires_at = {i: r[EXPIRES_AT] for i, r in self.found.items() if r[EXPIRES_AT] is not None}
            if self.found:
                reply.times = b.packed_times([r[WRITTEN_AT] if r else None for r in records])
            fit_values(reply, self._reply_room)
            for i, (value, expires_at, _) in self.returned.items():  # their space is already reserved
                values[i] = value
                if expires_at is not None:
                    reply.expires_at[i] = expires_at
            if self._reply_room < 0 and not any(self.seqs[1:]):  # beside the largest value, a column may not fit
                reply.epochs = self.epochs[0]
        return reply


def _has_returned(kind: int, outcome: int) -> bool:
    if kind in RETURNS_PREVIOUS:
        return outcome in (b.REPLACED, b.DELETED)
    return kind in RETURNS_VALUE and outcome in b.APPLIED


def _repeat_delete_prefix(seen: dict[int, FirstResult | None], digests: bytes) -> BatchReply | None:
    """Return the first result of a delete_prefix if this batch repeats it.

    A repeat finds other keys, so only the first operation is compared. After a handoff a group may know several
    results; the one that deleted keys wins.
    """
    first = seen.get(0)
    if first is None or first.digest != digests[:4]:
        return None
    run = (seen.get(1) or first).run
    seqs = [FirstResult(run, at).seq if o in b.APPLIED else 0 for at, o in enumerate(run.outcomes)]
    return BatchReply(run.outcomes, run.epoch, seqs)


def _id_reused(batch: Batch, i: int) -> BusKVError:
    return MalformedRequest(f"request_id {batch.request_id(i)} was used for another request; use a new number")


def not_kept() -> BusKVError:
    message = "the transaction was committed; the original result is no longer stored"
    return OutcomeUnknown(message, retriable=False)


# ---- from batches to records ----


def rewritten(logged: LoggedBatch, replacement: Batch) -> LoggedBatch:
    """Return `logged` with default TTLs and the results of commands, and without unevaluated operations."""
    if b.REPEATED not in logged.outcomes:
        return replace(logged, batch=replacement)
    taken = [i for i, outcome in enumerate(logged.outcomes) if outcome != b.REPEATED]
    outcomes = bytes([logged.outcomes[i] for i in taken])
    digests = b"".join([logged.digests[4 * i : 4 * i + 4] for i in taken])
    return replace(logged, batch=replacement.select(taken), outcomes=outcomes, digests=digests)


def logged_writes(*batches: LoggedBatch) -> Writes:
    """Rebuild the records that the primary computed when it evaluated these batches."""
    writes: Writes = {}
    for logged in batches:
        batch, seq = logged.batch, logged.first
        puts = logged.outcomes.count(b.CREATED) + logged.outcomes.count(b.REPLACED)
        if not (puts or applied_count(logged.outcomes)):
            continue
        if puts == len(batch.keys):
            writes |= _plain_writes(batch, logged.epoch, seq, logged.time_ms, logged.has_times)
            continue
        for i, outcome in enumerate(logged.outcomes):
            if outcome in b.REMOVED:
                writes[batch.keys[i]] = None
            elif outcome in b.APPLIED:
                writes[batch.keys[i]] = _put_record(batch, i, logged.epoch, seq, logged.time_ms, logged.has_times)
            seq += outcome in b.APPLIED
    return writes


def _plain_writes(batch: Batch, epoch: int, first: int, time_ms: int, has_times: bool) -> Writes:
    seqs = range(first, first + len(batch.keys))
    expires_at = b.expiries_ms(batch, time_ms) if batch.ttls_ms else repeat(None)
    written_at = repeat(time_ms if has_times else None)
    records: Iterable[Any] = zip(batch.values, repeat(epoch), seqs, expires_at, written_at, strict=False)
    return dict(zip(batch.keys, records, strict=True))


def _put_record(batch: Batch, i: int, epoch: int, seq: int, time_ms: int, has_times: bool) -> Record:
    value, ttl_ms = batch.values[i], batch.ttls_ms.get(i)
    assert value is not None
    return value, epoch, seq, None if ttl_ms is None else b.expiry_ms(ttl_ms, time_ms), time_ms if has_times else None


def data_bytes_added(writes: Writes, before: Mapping[bytes, Known | None]) -> int:
    """Return the change in the total size of keys and values when `writes` replace the records `before`."""
    new = [len(key) + len(r[VALUE]) for key, r in writes.items() if r is not None]
    old = [len(key) + len(r[VALUE]) for key, r in before.items() if r is not None]
    return sum(new) - sum(old) - PREFIX_BYTES * (len(new) - len(old))


def no_memory(node: str) -> BusKVError:
    message = f"node {node} has no memory for new keys: delete keys, raise its --memory-mb, or add nodes"
    return Overloaded(message, retriable=False)
