"""What the logs of all groups say together. The history of a key goes from group to group with its part."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

from bus_kv.protocol import batch as b
from bus_kv.protocol.entry import OPENING, RANGES, decode_entry
from bus_kv.protocol.logged import logged_in
from bus_kv.protocol.messages import checked_change
from bus_kv.protocol.ranges import NO_TOKENS, HandOver, Ranges
from bus_kv.protocol.transactions import read_held, without
from nodes.kv.locks import Held
from nodes.kv.write import logged_writes
from tests.simulator.disk import LogEnd
from tests.simulator.world import Violation

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bus_kv.core.machine import EntryRow
    from bus_kv.protocol.batch import Version
    from bus_kv.protocol.entry import Entry
    from bus_kv.protocol.logged import LoggedBatch
    from tests.simulator.cluster import Cluster


@dataclass(frozen=True, slots=True)
class Logged:
    """One applied operation as the log has it; `value` None is a delete, an expiry or a loss."""

    version: tuple[int, int]
    key: bytes
    value: bytes | None
    identity: tuple[str, int, int] | None
    expires_at: int | None
    time_ms: int
    is_expiry: bool = False
    is_loss: bool = False
    """The group has lost the key's range here. That is no operation of the oplog."""
    dropped: tuple[bytes | None, ...] = ()
    """Of a loss: the values that a transaction was about to write to the key."""
    gained_seq: int = 0
    """Where it has come to this group with a part."""

    @property
    def seq(self) -> int:
        """From where on the group's own log has it."""
        return self.gained_seq or self.version[1]


class Part(NamedTuple):
    history: list[Logged]
    mortal: dict[bytes, tuple[Version, int]]
    committed_ns: int


class Logs:
    """Follows the committed entries of all groups that there ever were, in the order of versions. That is the order of
    cause and effect for each token (H5). Raises Violation."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self._entries = cluster, cluster.entries()
        self.ended: dict[Version, int] = {}
        """Version of a record -> when the entry was committed by which log time had reached its end. The key that a
        transaction holds stays as it is until that is settled. Version of a loss -> when that was committed."""
        self.deleted = NO_TOKENS
        """At any time."""
        self.deletions = self.hand_overs = 0
        self.parts: dict[HandOver, Part] = {}
        """Lost and not gained."""
        self.groups = {
            name: Replay(self, cluster.log(LogEnd(name[0], *end), self._entries))
            for name, end in cluster.ends.items()
        }
        """By id and `Group.created`."""
        self.by_epoch = {row.epoch: own for own in self.groups.values() for row in own.rows}
        rows = [(row, own) for own in self.groups.values() for row in own.rows]
        for row, replay in sorted(rows, key=lambda pair: (pair[0].epoch, pair[0].last)):
            replay.follow(row)
        self.log = self._histories()

    def _histories(self) -> list[Logged]:
        """One group has the history of a key. After a forced recovery there may be several: its owner's counts."""
        known = self.cluster.map().groups.values()
        live = [self.groups.get((group.id, group.created)) for group in known]
        claims = [
            (own in live and own.ranges.has(op.key), op.version, i, op)
            for i, own in enumerate(self.groups.values()) for op in own.history
        ]  # fmt: skip
        owners = {op.key: i for *_, i, op in sorted(claims, key=lambda claim: claim[:3])}
        is_forked = self.cluster.store.recovered
        log = [op for *_, i, op in claims if not is_forked or owners[op.key] == i]
        return sorted(log, key=lambda op: op.version)

    def check_free(self, taker: Replay, ranges: Ranges) -> None:
        """Nobody else has these tokens, or has deleted them: a run is shorter than requests are remembered (H8)."""
        if self.cluster.store.recovered:
            return
        taken = [own.claimed for own in self.groups.values() if own is not taker]
        for other in taken + [handed.ranges for handed in self.parts]:
            if both := ranges & other & self.cluster.used_tokens:
                raise Violation(f"H8: {taker.rows[0].group} gains {both}, which is another group's")

    def take(self, handed: HandOver, entry: Entry, committed_ns: int) -> Part:
        if entry.epoch <= handed.epoch:
            raise Violation(f"H5: versions do not grow: {handed} is gained in epoch {entry.epoch}")
        if handed not in self.parts and self.cluster.store.recovered:
            self._follow_given_up(handed)
        part = self.parts.pop(handed, None)
        if part is None or part.committed_ns > committed_ns:
            raise Violation(f"H3: two groups serve a key: {handed} is gained, and was not lost")
        self.hand_overs += 1
        return part

    def _follow_given_up(self, handed: HandOver) -> None:
        """The giver was recovered from a copy that lacks the loss."""
        end = max(end for end in self._entries if end.epoch == handed.epoch)
        replay = Replay(self, self.cluster.log(end, self._entries))
        for row in replay.rows:
            if handed not in self.parts:
                replay.follow(row)


class Replay:
    """Follows the log of a group. Raises Violation when it is not whole, or has keys outside its ranges (R11)."""

    def __init__(self, logs: Logs, rows: list[EntryRow]) -> None:
        self.rows, self._logs, self._ended = rows, logs, logs.ended
        self.log: list[Logged] = []
        """What its replicas have gone through. A part that leaves is a loss here."""
        self.history: list[Logged] = []
        """Of the tokens that are `claimed`, whichever group has written it."""
        self.ranges = self.claimed = NO_TOKENS
        """What the group has; and that together with what it has deleted."""
        self._mortal: dict[bytes, tuple[Version, int]] = {}
        self._held = Held()
        self._ranges_version = self._time_ms = 0

    def follow(self, row: EntryRow) -> None:
        entry, committed_ns = decode_entry(row.body), self._logs.cluster.committed_ns(row)
        if entry.time_ms < self._time_ms and entry.records[0].kind != OPENING:
            raise Violation(f"R5: log time goes back at entry {entry.first} of {entry.group}")
        self._time_ms = entry.time_ms
        if entry.records[0].kind == RANGES:
            self._change_ranges(entry, committed_ns)
        for told in logged_in(entry):
            for operation in _applied(told):
                if not self.ranges.has(operation.key):
                    raise Violation(f"R11: {operation} is outside the ranges of {entry.group}")
                self.log.append(operation)
                self.history.append(operation)
            self._end_lifetimes(told, committed_ns)
            self._held.follow(told)
        self._pass_time(committed_ns)

    def _pass_time(self, committed_ns: int) -> None:
        for key, (version, expires_at) in self._mortal.items():
            if expires_at <= self._time_ms and not self._held.holds_key(key):
                self._ended.setdefault(version, committed_ns)

    def _change_ranges(self, entry: Entry, committed_ns: int) -> None:
        change, version = checked_change(entry.records[0].header), (entry.epoch, entry.first)
        if change.version < self._ranges_version:
            raise Violation(f"H2: {entry.group} obeys {change} after map {self._ranges_version}")
        self._ranges_version, self._ended[version] = change.version, committed_ns
        lost, handed = change.lose & self.ranges, change.hand_over
        losses = self._losses(lost, version)
        self.log += losses
        if handed.number and change.lose:
            self._give(handed._replace(epoch=entry.epoch), committed_ns)
        elif handed.number:
            self._take(self._logs.take(handed, entry, committed_ns), change.gain, entry.first)
        elif lost:
            self.history += losses
            self._logs.deleted |= lost
            self._logs.deletions += 1
        self._logs.check_free(self, change.gain)
        self.ranges, self.claimed = (self.ranges - lost) | change.gain, self.claimed | change.gain
        self._mortal = {key: own for key, own in self._mortal.items() if not lost.has(key)}
        self._held = Held(*read_held(without(self._held.encode(), lost)))

    def _losses(self, lost: Ranges, version: Version) -> list[Logged]:
        parts = [part for _, part in self._held.holds.values()]
        held = [pair for part in parts for pair in zip(part.keys, part.values, strict=False)]
        loss = Logged(version, b"", None, None, None, 0, is_loss=True)
        return [
            replace(loss, key=key, dropped=tuple(value for own, value in held if own == key))
            for key in filter(lost.has, sorted({op.key for op in self.log} | dict(held).keys()))
        ]

    def _give(self, handed: HandOver, committed_ns: int) -> None:
        if handed.ranges - self.ranges:
            raise Violation(f"R11: {handed} is lost by a log that has {self.ranges}")
        self._pass_time(committed_ns)
        has = handed.ranges.has
        history = [op for op in self.history if has(op.key)]
        mortal = {key: own for key, own in self._mortal.items() if has(key)}
        self._logs.parts[handed] = Part(history, mortal, committed_ns)
        self.history = [op for op in self.history if not has(op.key)]
        self.claimed -= handed.ranges

    def _take(self, part: Part, ranges: Ranges, seq: int) -> None:
        self.history = [op for op in self.history if not ranges.has(op.key)] + part.history
        self.log += [replace(op, gained_seq=seq) for op in part.history]
        self._mortal |= part.mortal

    def _end_lifetimes(self, told: LoggedBatch, committed_ns: int) -> None:
        for key, record in logged_writes(told).items():
            if key in self._mortal:
                version, expires_at = self._mortal.pop(key)
                is_due = expires_at <= told.time_ms
                if told.batch.kinds[0] == b.EXPIRE:
                    if not (is_due or version in self._ended):
                        raise Violation(f"R5: {version} of {key!r} has expired before its end")
                    self._ended.setdefault(version, committed_ns)
                elif (is_due and not self._held.holds_key(key)) or version in self._ended:
                    raise Violation(f"R5: {key!r} was written, and {version} has no EXPIRE")
            if record is not None and record[3] is not None:
                self._mortal[key] = (record[1], record[2]), record[3]


def _applied(told: LoggedBatch) -> Iterator[Logged]:
    batch = told.batch
    places = [i for i, outcome in enumerate(told.outcomes) if outcome in b.APPLIED]
    for seq, i in enumerate(places, told.first):
        identity = (batch.client, *batch.identity(i)) if batch.client else None
        value, ttl_ms = batch.values[i] if batch.values else None, batch.ttls_ms.get(i)
        expires_at = None if ttl_ms is None else told.time_ms + ttl_ms
        yield Logged(
            (told.epoch, seq), batch.keys[i], value, identity, expires_at, told.time_ms,
            is_expiry=batch.kinds[i] == b.EXPIRE,
        )  # fmt: skip


def read_log(rows: list[EntryRow]) -> list[Logged]:
    """All operations that these entries have applied, in order."""
    return [
        op for row in rows for told in logged_in(decode_entry(row.body)) for op in _applied(told)
    ]
