"""Decides a batch at the end of the log, operation by operation, and answers gets from records.

The hot path, new puts without conditions, does not come here: `Store._decide` does those in bulk.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import Unread
from bus_kv.errors import BusKVError, OutcomeUnknown, Overloaded, PreconditionFailed, from_body
from bus_kv.knobs import KEY_BYTES_MAX
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, BatchReply
from bus_kv.protocol.commands import COMMANDS, TELLING
from bus_kv.protocol.commands.command import Content
from bus_kv.protocol.ranges import PREFIX_BYTES
from bus_kv.protocol.sizes import (
    ENVELOPE_BYTES,
    READ_BYTES,
    RESULT_BYTES,
    TOLD_BYTES,
    UNANSWERED_BYTES,
    operation_bytes,
)  # fmt: skip
from nodes.kv.cache import put_record
from nodes.kv.repeats import (
    another_request,
    deleted_before,
    forgotten,
    held_by_another,
    id_reused,
    not_kept,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from bus_kv.protocol.commands.command import Command
    from bus_kv.protocol.logged import LoggedBatch
    from bus_kv.protocol.sizes import Sizes
    from nodes.kv.cache import Writes
    from nodes.kv.dedup import Judged
    from nodes.kv.lookup import Known


@dataclass(slots=True)
class Decision:
    """What became of one batch: `writes` and `outcomes` of the new operations, and the reply to all."""

    writes: Writes
    outcomes: bytes
    data_bytes: int
    """What the writes add to the sizes of keys and values."""
    reply: BatchReply
    made: Batch | None = None
    """The batch with what its commands have made, if it has any or if only a part of it is logged."""


_HEADS = bytes([b.DECIDE, b.LOCK])
_JUDGED_ALONE = (b.ERASE, b.CHECK, b.DECIDE, b.ABORT, b.LOCK)


SETTLE_BYTES = KEY_BYTES_MAX + 1024
"""Kept free in the record of a hold: the record that settles it has another key and another order."""


class Judge:
    """Decides a batch operation by operation: conditions, lifetimes, repeats, deletes, gets, atomic batches."""

    def __init__(
        self, batch: Batch, before: Mapping[bytes, Known | None], place: tuple[int, int, int],
        seen: dict[int, Judged | None], sizes: Sizes,
    ) -> None:  # fmt: skip
        """`place` is where the batch will stand in the log: epoch, first seq and time. `before` has the record of each
        key there, with its value if a get or a command needs it; `seen` the first judgement of each operation that came
        before, None if that is forgotten."""
        self.batch, self.before, self.seen = batch, before, seen
        self._asked = batch
        self.epoch, first, self.time_ms = place
        self.seq = first - 1
        self._sizes, self._room = sizes, sizes.batch - ENVELOPE_BYTES
        count = len(batch)
        self.writes: Writes = {}
        self.logged = bytearray([b.REPEATED]) * count
        self.reply = BatchReply(b"", [self.epoch] * count, [0] * count)
        self.outcomes = bytearray(count)
        self.records: dict[int, Known] = {}
        """What gets have found."""
        self.told: dict[int, bytes] = {}
        """What commands have made and tell."""
        self.held: Collection[int] = ()
        """Operations on keys that a transaction holds: they are not judged."""
        self.is_hold = False
        """The operations are held for a transaction."""
        self._reply_room = sizes.entry - RESULT_BYTES * count

    def decide(self) -> Decision:
        batch = self.batch
        if self.is_hold:
            self._room -= SETTLE_BYTES
        digests = b.digests(batch) if self.seen else b""
        if batch.has_commands:
            values = [*batch.values] or [None] * len(batch)
            self.batch = replace(batch, values=values, ttls_ms={**batch.ttls_ms})
        if batch.kinds[0] == b.ERASE and (reply := deleted_before(self.seen, digests)):
            return Decision({}, bytes(self.logged), 0, reply)
        if batch.is_bundle:
            self._decide_bundle()
        elif batch.kinds[0] == b.DECIDE and (0 in self.seen or 0 in self.told):
            self._tell_decision(digests)
        elif batch.atomic and 0 < len(self.seen) < len(batch):
            # An atomic batch is judged as a whole, so this is another one.
            self.fail(range(len(batch)), id_reused(batch, 0))
        else:
            self._decide_each(digests)
        if self.is_hold:
            self._hold()
            self.batch = batch  # its commands are executed again
        self.reply.outcomes = bytes(self.outcomes)
        self._add_values()
        added = data_bytes_added(self.writes, {key: self.before[key] for key in self.writes})
        is_cut = batch.is_bundle and b.REPEATED in self.logged
        made = self.batch if is_cut or self.batch is not batch else None
        return Decision(self.writes, bytes(self.logged), added, self.reply, made)

    def _tell_decision(self, digests: bytes) -> None:
        """The transaction was decided before, maybe when its keys lay in other groups. Others who ask what was decided
        do not know its fingerprint."""
        judged, fingerprint = self.seen.get(0), self.batch.values and self.batch.values[0]
        is_committed = judged is not None and judged.outcome == b.MISSING
        if judged and is_committed and fingerprint and judged.digest != digests[:4]:
            return self.fail(range(len(self.batch)), id_reused(self.batch, 0))
        if 0 in self.told:  # it is not settled yet, so it was committed
            self.outcomes[0] = b.MISSING
        else:
            self._answer_again(0, judged.digest if judged else b"")
        if self.reply.failures:
            return self.fail(range(len(self.batch)), from_body(self.reply.failures[0]))
        for i in range(1, len(self.batch)):
            judged = self.seen.get(i)
            if judged is not None and judged.digest == digests[4 * i : 4 * i + 4]:
                self._answer_again(i, judged.digest)
            else:
                self.fail([i], not_kept())
        return None

    def _decide_each(self, digests: bytes) -> None:
        has_commands = self.batch.has_commands
        for i, kind in enumerate(self.batch.kinds):
            if i in self.held:
                self.fail([i], held_by_another())
                continue
            if has_commands and not self._has_room(i, kind):
                self._leave(i)
                break
            if i in self.seen:
                self._answer_again(i, digests[4 * i : 4 * i + 4])
            elif kind == b.GET:
                self._get(i)
            elif kind in _JUDGED_ALONE:
                self._judge_alone(i, kind)
            else:
                self._write(i, kind)
        if self.batch.atomic and self.reply.failures and not self.seen:
            self.writes = {}
            self._undo(range(len(self.batch)))

    def _decide_bundle(self) -> None:
        """Transactions that came together, each as a whole. One that is a repeat, has to wait or finds no room is not
        judged here: it is UNANSWERED, and comes again alone."""
        kinds, keys, failures = self.batch.kinds, self.batch.keys, self.reply.failures
        alone, has_commands = {*self.seen, *self.held}, self.batch.has_commands
        for own in self.batch.transactions():
            seq, failed = self.seq, len(failures)
            before = {
                key: self.writes[key] for key in keys[own.start : own.stop] if key in self.writes
            }
            is_judged = alone.isdisjoint(own)
            for i in own if is_judged else ():
                if has_commands and not self._has_room(i, kinds[i]):
                    is_judged = False
                    break
                (self._judge_alone if kinds[i] in _JUDGED_ALONE else self._write)(i, kinds[i])
            if is_judged and len(failures) == failed:
                continue
            for i in own:
                self.writes.pop(keys[i], None)
            self.writes |= before
            self.seq = seq
            if is_judged:
                self._undo(own)
            else:
                self._clear(own, b.UNANSWERED, b.REPEATED)

    def _judge_alone(self, i: int, kind: int) -> None:
        """Operations that change no key."""
        if kind == b.ABORT:
            self.fail([i], PreconditionFailed("the transaction was given up; begin it again"))
            self.logged[i] = b.REFUSED
        elif kind != b.CHECK or self._may_write(i):
            self.outcomes[i] = self.logged[i] = b.MISSING

    def _hold(self) -> None:
        """Nothing is done yet. What the reply tells will be so when the transaction is decided, but for the versions
        that its writes will have."""
        written: set[bytes] = set()
        assert isinstance(self.reply.seqs, list)
        for i, (kind, key) in enumerate(zip(self.batch.kinds, self.batch.keys, strict=True)):
            if kind not in (b.GET, *_JUDGED_ALONE):
                written.add(key)
            if key not in written or i in self.reply.failures:
                continue
            if self.seen:
                self.fail([i], not_kept())
            self.reply.seqs[i] = 0
        if not self.seen and not self.reply.failures:
            self.writes = {}
            self.logged = bytearray(
                [o if o in (b.FOUND, b.MISSING) else b.MISSING for o in self.logged]
            )

    def _answer_again(self, i: int, digest: bytes) -> None:
        """Give operation i the answer that it had first; `digest` is of the operation as it came now. An ABORT gets the
        answer of the operation that it comes too late for."""
        judged, is_abort = self.seen[i], self.batch.kinds[i] == b.ABORT
        if judged is None:
            self.fail([i], forgotten(self.batch, i))
        elif judged.digest != digest and not is_abort:
            self.fail([i], another_request(self.batch, i, judged))
        elif judged.outcome in (b.REFUSED, b.UNDONE):
            self.fail(
                [i],
                PreconditionFailed(
                    "the request was refused when it first came; read the key again"
                ),
            )
        elif judged.outcome in b.APPLIED:
            self.result(i, judged.version, judged.outcome)
            if judged.told is not None:
                self.told[i] = judged.told
        elif judged.outcome == b.FOUND and not is_abort:
            self._find_again(i, judged)
        else:
            self.outcomes[i] = judged.outcome

    def _find_again(self, i: int, judged: Judged) -> None:
        """What a get found is not kept, only that it found something. It is told again as long as the key has not
        changed since, or where the batch itself had put the value; else the answer says that it cannot be told."""
        batch, record = self.batch, self.before[self.batch.keys[i]]
        for j in reversed(range(i)):
            own = self.seen.get(j) if batch.keys[j] == batch.keys[i] else None
            # A put before it may have waited for a transaction, and the get not.
            if own is not None and own.outcome in b.APPLIED and own.version < judged.version:
                if batch.kinds[j] != b.PUT:
                    break  # not all that a command has made is kept either
                put = put_record(batch, j, own.run.epoch, own.seq, own.run.time_ms)
                return self.found(i, put)
        if record is not None and record[1:3] < judged.version:
            return self.found(i, record)
        changed = OutcomeUnknown(
            "the batch was done; what this get found then is not kept, and the key has changed: read it again",
            retriable=False,
        )
        return self.fail([i], changed)

    def _latest(self, key: bytes) -> Known | None:
        return self.writes[key] if key in self.writes else self.before[key]

    def _get(self, i: int) -> None:
        record = self._latest(self.batch.keys[i])
        self.logged[i] = b.MISSING if record is None else b.FOUND
        self.found(i, record)

    def found(self, i: int, record: Known | None) -> None:
        """Answer a get with this record."""
        if record is None:
            self.outcomes[i] = b.MISSING
        else:
            self.records[i] = record
            self.result(i, (record[1], record[2]), b.FOUND)

    def _write(self, i: int, kind: int) -> None:
        if not self._may_write(i):
            return None
        key = self.batch.keys[i]
        record = self._latest(key)
        try:
            is_written = kind == b.PUT or (
                record is not None if kind == b.DELETE else self._execute(i, COMMANDS[kind], record)
            )
        except PreconditionFailed as refusal:
            self.logged[i] = b.REFUSED
            return self.fail([i], refusal)
        if not is_written:
            self.outcomes[i] = self.logged[i] = b.ABSENT
            return None
        self.seq += 1
        if kind == b.DELETE:
            self.writes[key], outcome = None, b.DELETED
        else:
            self.writes[key] = put_record(self.batch, i, self.epoch, self.seq, self.time_ms)
            outcome = b.CREATED if record is None else b.REPLACED
        self.logged[i] = outcome
        return self.result(i, (self.epoch, self.seq), outcome)

    def _may_write(self, i: int) -> bool:
        """Whether the key is as the operation asks for."""
        if i not in self.batch.conditions or self._holds(i, self._latest(self.batch.keys[i])):
            return True
        self.logged[i] = b.REFUSED
        return False

    def _execute(self, i: int, command: Command, record: Known | None) -> bool:
        """Make a command a put of what it makes; False when it writes nothing. Raises PreconditionFailed."""
        batch, present = self.batch, None
        if record is not None:
            assert isinstance(record[0], bytes), "see `_has_room`"
            lives_ms = None if record[3] is None else max(1, record[3] - self.time_ms)
            present = Content(record[0], lives_ms)
        made = command.execute(present, Content(batch.values[i], batch.ttls_ms.pop(i, None)))
        if made is None:
            return False
        if made.value is not None and len(made.value) > self._sizes.value:
            raise PreconditionFailed(f"values have up to {self._sizes.value} bytes; this is longer")
        if command.TELLS_VALUE and made.value is not None:
            self.told[i] = made.value
        batch.values[i] = made.value
        if made.ttl_ms is not None:
            batch.ttls_ms[i] = made.ttl_ms
        return True

    def _has_room(self, i: int, kind: int) -> bool:
        """Whether the record in the log takes this operation too, with the value that a command brings into it, and the
        reply what it tells."""
        if i in self.seen:
            judged = self.seen[i]
            return self._may_tell(i, len((judged and judged.told) or b""))
        key, asked = self.batch.keys[i], self.batch.values[i] or b""
        record = self._latest(key) if kind in COMMANDS else None
        size = max(len(asked), 0 if record is None else len(record[0]))
        self._room -= operation_bytes(key, None) + size
        if self._room < 0 or (record is not None and type(record[0]) is Unread):
            return False
        return self._may_tell(i, size + 1 if kind in TELLING else 0)  # a sum may have a digit more

    def _may_tell(self, i: int, size: int) -> bool:
        """Whether the reply takes a told value of this size. The first one always does where the others come again."""
        self._reply_room -= max(0, size - TOLD_BYTES)
        return self._reply_room >= 0 or (i == 0 and not self.batch.indexes)

    def _leave(self, i: int) -> None:
        """Operations from `i` on are not judged with this record: they have to come again."""
        rest = range(i, len(self.batch))
        if self.batch.atomic:
            self.fail(
                [i], PreconditionFailed("its keys have too large values for one atomic batch")
            )
        elif not self.batch.indexes:  # of several requests: their sender takes care of that
            self.outcomes[i:] = bytes([b.UNANSWERED]) * len(rest)
        else:
            large = "the values of the keys before it fill a log entry; send this operation again"
            self.fail(rest, Overloaded(large))

    def _holds(self, i: int, record: Known | None) -> bool:
        wanted = self.batch.conditions[i]
        version = None if record is None else (record[1], record[2])
        if version == wanted:
            return True
        have = "absent" if version is None else f"at version {list(version)}"
        want = "absent" if wanted is None else f"at version {list(wanted)}"
        self.fail([i], PreconditionFailed(f"the key is {have}, not {want}; read it again"))
        return False

    def result(self, i: int, version: b.Version, outcome: int) -> None:
        assert isinstance(self.reply.epochs, list)
        assert isinstance(self.reply.seqs, list)
        self.outcomes[i] = outcome
        self.reply.epochs[i], self.reply.seqs[i] = version

    def fail(self, operations: Iterable[int], failure: BusKVError) -> None:
        self.reply.failures |= dict.fromkeys(operations, failure.to_body())

    def _undo(self, operations: range) -> None:
        """Atomic operations of which one is refused do nothing."""
        cause = next(i for i in operations if i in self.reply.failures)
        own = cause - operations.start - heads(self.batch.kinds[operations.start :])
        failure = PreconditionFailed(
            f"operation {own} of the atomic batch was refused; nothing was done", cause=own
        )
        self.fail([i for i in operations if i not in self.reply.failures], failure)
        self._clear(operations, b.REFUSED, b.UNDONE)
        self.logged[cause] = b.REFUSED

    def _clear(self, operations: range, told: int, logged: int) -> None:
        for i in operations:
            self.result(i, (self.epoch, 0), told)
            self.logged[i] = logged
            self.told.pop(i, None)
            if logged == b.REPEATED:
                self.reply.failures.pop(i, None)
            if self.batch is not self._asked:  # what a command has made may not fit into the entry
                self.batch.values[i] = self._asked.values[i] if self._asked.values else None

    def _add_values(self) -> None:
        """What commands tell, and what the gets found, as much as fits beside the results of the writes."""
        if not (self.records or self.told):
            return
        records = map(self.records.get, range(len(self.batch)))
        values: list[Any] = [r[0] if r else None for r in records]
        self.reply.values = values
        self.reply.expires_at = {i: r[3] for i, r in self.records.items() if r[3] is not None}
        fit_values(self.reply, self._reply_room)
        for i, value in self.told.items():
            values[i] = value


def heads(kinds: bytes) -> int:
    """How many operations of a transaction stand before those of its client."""
    return len(kinds) - len(kinds.lstrip(_HEADS))


def data_bytes_added(writes: Writes, before: Mapping[bytes, Known | None]) -> int:
    """How much larger keys and values become, all together, by these writes; `before` has the records they replace."""
    new = [len(key) + len(r[0]) for key, r in writes.items() if r is not None]
    old = [len(key) + len(r[0]) for key, r in before.items() if r is not None]
    return sum(new) - sum(old) - PREFIX_BYTES * (len(new) - len(old))


def plain_writes(batch: Batch, epoch: int, first: int) -> Writes:
    """The writes of puts without lifetimes, all of them done."""
    seqs = range(first, first + len(batch))
    return {
        key: (value, epoch, seq, None)  # type: ignore[misc]  # a put's value is bytes
        for key, value, seq in zip(batch.keys, batch.values, seqs, strict=True)
    }


def with_made(logged: LoggedBatch, made: Batch) -> LoggedBatch:
    """The same with what its commands have made, and without the operations that this record does not judge."""
    taken = [i for i, outcome in enumerate(logged.outcomes) if outcome != b.REPEATED]
    outcomes = bytes([logged.outcomes[i] for i in taken])
    digests = b"".join([logged.digests[4 * i : 4 * i + 4] for i in taken])
    return replace(logged, batch=made.select(taken), outcomes=outcomes, digests=digests)


def logged_writes(logged: LoggedBatch) -> Writes:
    """The writes of a logged batch: the same records that its primary made when it decided."""
    batch, seq = logged.batch, logged.first
    put = logged.outcomes.count(b.CREATED) + logged.outcomes.count(b.REPLACED)
    if put == len(batch) and not batch.ttls_ms:
        return plain_writes(batch, logged.epoch, seq)
    writes: Writes = {}
    for i, outcome in enumerate(logged.outcomes):
        if outcome == b.DELETED:
            writes[batch.keys[i]] = None
        elif outcome in b.APPLIED:
            writes[batch.keys[i]] = put_record(batch, i, logged.epoch, seq, logged.time_ms)
        seq += outcome in b.APPLIED
    return writes


_NO_RECORD = (None, 0, 0, None)


def read_reply(records: list[Known | None], bytes_max: int) -> BatchReply:
    """Answer gets, as many as fit into one message; the rest is UNANSWERED. The first always fits."""
    outcomes = bytes([b.FOUND]) * len(records)
    if not all(records):
        outcomes = bytes([b.MISSING if r is None else b.FOUND for r in records])
    columns: Any = zip(*[r or _NO_RECORD for r in records], strict=True)
    values, epochs, seqs, expires_at = map(list, columns)  # Unread is for `fit_values` to leave out
    reply = BatchReply(outcomes, epochs, seqs, values)
    if expires_at.count(None) < len(records):
        reply.expires_at = {i: at for i, at in enumerate(expires_at) if at is not None}
    fit_values(reply, bytes_max, keep=1)
    if epochs.count(epochs[0]) == len(epochs):
        reply.epochs = epochs[0]
    return reply


def version_reply(records: list[Known | None], deleted: b.Version) -> BatchReply:
    """Answer reads of versions: see GET_VERSION."""
    outcomes = bytes([b.MISSING if r is None else b.FOUND for r in records])
    epochs, seqs = zip(*[deleted if r is None else r[1:3] for r in records], strict=True)
    return BatchReply(outcomes, [*epochs], [*seqs], [None] * len(records))


def fit_values(reply: BatchReply, bytes_max: int, keep: int = 0) -> None:
    """Leave values out of a reply until it fits; the first `keep` operations stay as they are.

    What is Unread is left out in any case.
    """
    values: list[Any] | None = reply.values
    epochs, seqs = reply.epochs, reply.seqs
    assert isinstance(values, list)
    assert isinstance(epochs, list)
    assert isinstance(seqs, list)
    room = bytes_max - READ_BYTES * len(values)
    types = {*map(type, values)}
    sizes = (
        [*map(len, values)] if types == {bytes} else [0 if v is None else len(v) for v in values]
    )
    if sum(sizes) <= room and Unread not in types:
        return
    outcomes = bytearray(reply.outcomes)
    for i, value in enumerate(values):
        is_unread = type(value) is Unread
        size = 0 if is_unread else sizes[i]
        room -= size
        if is_unread or (room < 0 and value is not None and i >= keep):
            outcomes[i] = b.UNANSWERED
            values[i], epochs[i], seqs[i] = None, 0, 0
            room += size + READ_BYTES - UNANSWERED_BYTES
            reply.expires_at.pop(i, None)
    reply.outcomes = bytes(outcomes)
