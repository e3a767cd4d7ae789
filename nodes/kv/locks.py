"""Keys that transactions over several groups hold in this one, and what was decided here.

All of it follows from LOCK operations in the log. It is known twice: by the committed log, for reads, and at the end of
the log, where writes are judged.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any
from zlib import crc32

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import Conflict, WrongShard
from bus_kv.protocol import batch as b
from bus_kv.protocol import transactions as t
from bus_kv.protocol.batch import Batch, decode_batch, joined
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.ranges import NO_TOKENS
from bus_kv.protocol.sizes import READ_BYTES, UNANSWERED_BYTES
from nodes.kv.repeats import held_by_another
from nodes.kv.write import heads, read_reply, version_reply

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from bus_kv.errors import BusKVError
    from bus_kv.protocol.batch import BatchReply, Version
    from bus_kv.protocol.logged import LoggedBatch
    from bus_kv.protocol.ranges import Ranges
    from bus_kv.protocol.transactions import Hold, Order, TxnId
    from nodes.kv.lookup import Known
    from nodes.kv.request import Request
    from nodes.kv.write import Judge


HELD_BYTES = 128
"""What the answer to a get of a held key takes."""


class Locks:
    def __init__(self, encoded: bytes) -> None:
        self._encoded: bytes | None = encoded
        """None: as it was before the newest batch."""
        self.committed, self.end = Held(*t.read_held(encoded)), Held(*t.read_held(encoded))
        self._begun_ns: dict[str, int] = {}
        """Run -> a time at which its transaction was not committed."""
        self.closed = NO_TOKENS
        """Tokens that are about to be handed over. They get no new holds and decisions."""

    def __bool__(self) -> bool:
        return bool(self.end or self.committed or self.closed)

    @property
    def encoded(self) -> bytes:
        """All of it by the committed log, as the mark has it."""
        if self._encoded is None:
            self._encoded = self.committed.encode()
        return self._encoded

    # ---- requests ----

    def admit(
        self, request: Request, is_known: Callable[[Batch], Any]
    ) -> tuple[BusKVError | None, Request]:
        """Why a batch cannot be judged now, if another transaction holds its keys; and the request, with all that is to
        be done if it settles a transaction. What waits comes again and again, so the disk is not asked about it.
        `is_known`: whether a batch was judged before."""
        batch = request.batch
        if self.closed and self._enters_closed(batch):
            return WrongShard("a shard is moving to another group; send it again"), request
        if batch.kinds[0] == b.LOCK:
            order = t.order_of(batch, 0)
            blocked = self.end.blocked(batch, order.run) if order.what == t.HOLD else []
            request = self._settling(request, order, is_known)
            return self._refusal(batch, blocked, order.run) if blocked else None, request
        if request.is_read and not batch.atomic:
            return None, request  # `read` tells which gets have to wait
        blocked = (self.committed if request.is_read else self.end).blocked(batch)
        # Where only some have to wait, the others are done, and these are told apart when the batch is judged.
        if not blocked or batch.is_bundle or (not batch.atomic and len(blocked) < len(batch)):
            return None, request
        is_holding = batch.kinds[1:2] == bytes([b.LOCK])
        run = t.order_of(batch, 1).run if is_holding else ""
        return self._refusal(batch, blocked, run), request

    def _enters_closed(self, batch: Batch) -> bool:
        if batch.kinds[:2] == bytes([b.DECIDE, b.LOCK]):
            is_new = (batch.client, batch.numbers[0]) not in self.end.decisions
            return is_new and self.closed.has(batch.keys[0])
        is_hold = batch.kinds[0] == b.LOCK and t.order_of(batch, 0).what == t.HOLD
        return is_hold and any(map(self.closed.has, batch.keys))

    def _refusal(self, batch: Batch, blocked: Sequence[int], run: str) -> BusKVError:
        """Two transactions that hold keys of each other must not wait both: a run waits only for those of higher rank.
        One without holds elsewhere (`run` empty) may wait for all."""
        others = {other for i in blocked for other in self.end.holders_of(batch.keys[i])} - {run}
        if not run or _rank(run) < min(map(_rank, others), default=_rank(run)):
            return held_by_another()
        return _crossing(batch, blocked)

    def _settling(
        self, request: Request, order: Order, is_known: Callable[[Batch], Any]
    ) -> Request:
        """The request, with what is held for it, if that is to be done now."""
        asked = request.batch
        if request.told_count is not None:
            # It comes back from the disk: somebody else may have settled it meanwhile.
            asked = asked.select(range(request.told_count))
            request = replace(request, batch=asked, raw=asked.encode(), told_count=None)
        part = self.end.part_of(order.run) if order.what == t.SETTLE and order.commit else None
        if part is None or is_known(asked):
            return request  # a repeat must not settle the next hold
        batch = _with_operations(asked, part)
        return replace(request, batch=batch, raw=batch.encode(), told_count=len(asked))

    def read(
        self, batch: Batch, records: list[Known | None], bytes_max: int, deleted: Version
    ) -> BatchReply:
        """Answer gets, of values or of versions. Those of keys that are about to be written have to come again.

        `deleted`: the position of the newest deletion."""
        held = self.committed.blocked(batch) if self and batch.consistency != "one" else []
        bytes_max -= len(held) * HELD_BYTES
        room = bytes_max - READ_BYTES - UNANSWERED_BYTES * len(records)
        if held and records[0] is not None and len(records[0][0]) > room:
            held = [*{0, *held}]  # else the first one is always answered
        for i in held:
            records[i] = None
        is_version = batch.kinds[0] == b.GET_VERSION
        reply = version_reply(records, deleted) if is_version else read_reply(records, bytes_max)
        if held:
            reply.failures = dict.fromkeys(held, held_by_another().to_body())
        return reply

    def prepare(self, judge: Judge, batch: Batch) -> None:
        """Tell what transactions have to do with a batch."""
        if batch.kinds[0] == b.LOCK:
            order = t.order_of(batch, 0)
            judge.is_hold = order.what == t.HOLD
            if order.what == t.SETTLE and not judge.seen:  # tell how many are left
                judge.told[0] = str(max(self.end.count(order.run) - 1, 0)).encode()
            return
        judge.held = self.end.blocked(batch)
        if batch.kinds[0] == b.DECIDE and not batch.is_bundle:
            decision = self.end.decisions.get((batch.client, batch.numbers[0]))
            if decision is not None:
                judge.told[0] = decision.run.encode()

    # ---- the log ----

    def commit(self, logged: LoggedBatch, uncommitted_ns: int) -> None:
        """`uncommitted_ns`: a time at which it was not committed."""
        for order in self.committed.follow(logged):
            if order.what == t.HOLD:
                self._begun_ns.setdefault(order.run, uncommitted_ns)
            elif order.what == t.SETTLE and not self.committed.count(order.run):
                self._begun_ns.pop(order.run, None)
        self._encoded = None

    def complete_ns(self, batch: Batch) -> int:
        """Up to when these keys have their newest values here, as far as transactions are concerned. Reads at ONE do
        not wait for these. 0: not known."""
        if not self.committed.holds:
            return NEVER_NS
        runs = {self.committed.writer_of(key) for key in batch.keys} - {None}
        return min([self._begun_ns.get(str(run), 0) for run in runs], default=NEVER_NS)

    def lose(self, lost: Ranges) -> None:
        """The holds of these tokens are gone. Decisions stay with the group (H3)."""
        self._encoded = t.without(self.encoded, lost)
        self.committed = Held(*t.read_held(self.encoded))
        runs = {run for run, _ in self.committed.holds}
        self._begun_ns = {run: ns for run, ns in self._begun_ns.items() if run in runs}
        self.lose_at_end(lost)

    def lose_at_end(self, lost: Ranges) -> None:
        self.end = Held(*t.read_held(t.without(self.end.encode(), lost)))

    def rollback(self) -> None:
        self.end = Held(*t.read_held(self.encoded))


class Held:
    """At one place of the log."""

    def __init__(self, holds: Iterable[Hold] = (), decisions: Iterable[Order] = ()) -> None:
        self.holds: dict[tuple[str, bytes], tuple[Hold, Batch]] = {}
        """By run and first key. A large transaction has several in a group."""
        self.decisions: dict[TxnId, Order] = {order.txn: order for order in decisions}
        self._written: dict[bytes, str] = {}
        self._read: dict[bytes, set[str]] = {}
        """Key -> the run that is to write it; the runs that have read it."""
        self._encoded: dict[tuple[Any, ...], bytes] = {}
        """By the same names as holds and decisions."""
        for hold in holds:
            self._add(hold, decode_batch(hold.batch))

    def __bool__(self) -> bool:
        return bool(self.holds or self.decisions)

    def encode(self) -> bytes:
        known = self._encoded
        for name in [name for name in self.holds if name not in known]:
            known[name] = self.holds[name][0].encode()
        for txn in [txn for txn in self.decisions if txn not in known]:
            known[txn] = encode_cbor([*self.decisions[txn]])
        return t.encode_held([known[n] for n in self.holds], [known[txn] for txn in self.decisions])

    # ---- changes ----

    def follow(self, logged: LoggedBatch) -> list[Order]:
        """Take up what the LOCK operations of a batch have done; their orders."""
        batch, orders = logged.batch, []
        for i, kind in enumerate(batch.kinds):
            if kind == b.LOCK and logged.outcomes[i] == b.MISSING and batch.values[i]:
                orders.append(t.order_of(batch, i))
                self._do(orders[-1], i, batch, logged.time_ms)
        return orders

    def _do(self, order: Order, at: int, batch: Batch, time_ms: int) -> None:
        if order.what == t.HOLD:
            part = _operations_behind(batch, at)
            self._add(t.Hold(order, part.encode(), time_ms), part)
        elif order.what == t.SETTLE:
            name = self._first(order.run)
            if name is not None:
                self._remove(name)
        elif order.what == t.DECIDED:
            self._encoded.pop(order.txn, None)
            self.decisions[order.txn] = order
        elif order.what == t.SETTLED:
            self.decisions.pop(order.txn, None)
            self._encoded.pop(order.txn, None)

    def _add(self, hold: Hold, part: Batch) -> None:
        run = hold.order.run
        name = run, min(part.keys)
        self._encoded.pop(name, None)
        self.holds[name] = hold, part
        for kind, key in zip(part.kinds, part.keys, strict=True):
            if kind in _READING:
                self._read.setdefault(key, set()).add(run)
            else:
                self._written[key] = run

    def _remove(self, name: tuple[str, bytes]) -> None:
        _, part = self.holds.pop(name)
        self._encoded.pop(name, None)
        for key in part.keys:
            self._written.pop(key, None)
            readers = self._read.get(key, set())
            readers.discard(name[0])
            if not readers:
                self._read.pop(key, None)

    # ---- questions ----

    def blocked(self, batch: Batch, run: str = "") -> list[int]:
        """Operations that have to wait for another transaction than that of `run`."""
        if not self.holds:
            return []
        waiting = []
        for i, (kind, key) in enumerate(zip(batch.kinds, batch.keys, strict=True)):
            writer = self._written.get(key, run)
            readers = () if kind in _READING else self._read.get(key, ())
            if kind not in _DECIDING and (writer != run or any(r != run for r in readers)):
                waiting.append(i)
        return waiting

    def writer_of(self, key: bytes) -> str | None:
        """The run that is to write it."""
        return self._written.get(key)

    def holders_of(self, key: bytes) -> set[str]:
        """The runs that hold it."""
        writer = self._written.get(key)
        return self._read.get(key, set()) | ({writer} if writer is not None else set())

    def holds_key(self, key: bytes) -> bool:
        return key in self._written or key in self._read

    def has_writes_in(self, start: bytes, end: bytes | None) -> bool:
        """Whether a key of [start, end) is about to be written."""
        return any(start <= key and (end is None or key < end) for key in self._written)

    def count(self, run: str) -> int:
        """Of its holds."""
        return sum([name == run for name, _ in self.holds])

    def _first(self, run: str) -> tuple[str, bytes] | None:
        return min([name for name in self.holds if name[0] == run], default=None)

    def part_of(self, run: str) -> Batch | None:
        """What the first hold of a run is to write. Its conditions were met when it was held, and nobody has changed
        the keys."""
        name = self._first(run)
        part = self.holds[name][1] if name else Batch(b"", [])
        writes = [i for i, kind in enumerate(part.kinds) if kind not in _READING]
        if not writes:
            return None
        own = part.select(writes)
        own.conditions = {}
        return own


_READING = (b.GET, b.CHECK, b.GET_VERSION)
_DECIDING = (b.DECIDE, b.ABORT, b.LOCK)


def _operations_behind(batch: Batch, at: int) -> Batch:
    """The operations of a batch behind one place, without identity."""
    part = batch.select(range(at + 1, len(batch)))
    part.client, part.numbers, part.indexes, part.traces = "", (), (), []
    return part


def _rank(run: str) -> tuple[int, str]:
    """Another one for each attempt, so nobody loses all the time."""
    return crc32(run.encode()), run


def _crossing(batch: Batch, blocked: Sequence[int]) -> BusKVError:
    cause = blocked[0] - heads(batch.kinds)
    return Conflict("another transaction holds one of the keys; begin it again", cause=cause)


def _with_operations(batch: Batch, part: Batch) -> Batch:
    """A batch of LOCK operations with what it settles behind them, under the same number."""
    whole = joined(batch, part)
    whole.client, whole.consistency = batch.client, batch.consistency
    whole.numbers = [batch.numbers[0]] * len(whole)
    whole.indexes = [*range(len(whole))]
    return whole
