"""Replays the logs of all groups into one history. The history of a key moves between groups in a handoff."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

from bus_kv.protocol import batch as b
from bus_kv.protocol.entry import OPENING, RANGES, decode_entry
from bus_kv.protocol.logged import logged_in
from bus_kv.protocol.ranges import NO_TOKENS, Handoff, Ranges, checked_change
from bus_kv.protocol.transactions import without
from nodes.kv.locks import LockTable
from nodes.kv.write import logged_writes
from tests.chaos import history
from tests.simulation.simulator.disk import LogEnd
from tests.simulation.simulator.world import Violation

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bus_kv.core.disk import EntryRow
    from bus_kv.protocol.batch import Version
    from bus_kv.protocol.entry import LogEntry
    from bus_kv.protocol.logged import LoggedBatch
    from tests.simulation.simulator.cluster import Cluster


@dataclass(frozen=True, slots=True)
class Logged(history.Logged):
    """One operation in the log, with the details that only the simulator checks. `key` is a token."""

    expires_at: int | None = None
    time_ms: int = 0
    dropped: tuple[bytes | None, ...] = ()
    """For a loss, the values that a transaction was about to write to the key."""
    is_purge: bool = False
    gained_seq: int = 0
    """Seq of the GAIN that brought the operation to this group; 0 if it was written here."""
    has_time: bool = False
    """Whether its record keeps `time_ms`."""
    refreshes: list[tuple[Version, int]] = field(default_factory=list, compare=False)
    """The end of each entry that has refreshed this version, and the time until which."""

    def expires_by(self, position: Version) -> int | None:
        """Return `expires_at` with the refreshes up to a position."""
        return self.expires_at and max([self.expires_at, *[ms for at, ms in self.refreshes if at <= position]])

    @property
    def seq(self) -> int:
        """The seq from which this group's log covers the operation."""
        return self.gained_seq or self.version[1]


class DetachedRange(NamedTuple):
    history: list[Logged]
    expiring: dict[bytes, tuple[Version, int]]
    committed_ns: int


class Logs:
    """The committed entries of all groups that ever existed. Raises Violation.

    They are replayed in version order, which is the causal order for each token (H5).
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self._entries = cluster, cluster.entries()
        self.ended: dict[Version, int] = {}
        """Version of a record -> commit time of the first entry at which its TTL had passed and its key was not
        held. Version of a loss -> its commit time."""
        self.written: dict[Version, Logged] = {}
        self.deleted = NO_TOKENS
        """All tokens that were ever deleted."""
        self.deletions = self.handoffs = 0
        self.detached_ranges: dict[Handoff, DetachedRange] = {}
        """Detached ranges that a donor has lost and no recipient has gained yet."""
        self.groups = {
            name: Replay(self, cluster.log(LogEnd(name[0], *end), self._entries)) for name, end in cluster.ends.items()
        }
        """Replays by (id, `Group.created`)."""
        self.by_epoch = {row.epoch: own for own in self.groups.values() for row in own.rows}
        rows = [(row, own) for own in self.groups.values() for row in own.rows]
        for row, replay in sorted(rows, key=lambda pair: (pair[0].epoch, pair[0].last)):
            replay.follow(row)
        self.log = self._histories()

    def _histories(self) -> list[Logged]:
        """Merge the histories of all groups. If a forced recovery forked a key's history, its current owner wins."""
        known = self.cluster.map().groups.values()
        live = [self.groups.get((group.id, group.created)) for group in known]
        claims = [
            (own in live and own.ranges.has(op.key), op.version, i, op)
            for i, own in enumerate(self.groups.values())
            for op in own.history
        ]
        owners = {op.key: i for *_, i, op in sorted(claims, key=lambda claim: claim[:3])}
        is_forked = self.cluster.store.recovered
        log = [op for *_, i, op in claims if not is_forked or owners[op.key] == i]
        return sorted(log, key=lambda op: op.version)

    def had_ended(self, version: Version, position: Version) -> bool:
        """Return whether a record's TTL had passed by the entry after a position, which may share a cut's entry."""
        own = self.by_epoch[position[0]].rows
        later = [decode_entry(row.body).time_ms for row in own if (row.epoch, row.last) >= position]
        return bool(later) and (self.written[version].expires_by(position) or later[0] + 1) <= later[0]

    def check_free(self, recipient: Replay, ranges: Ranges) -> None:
        """Check that no other group owns or has deleted these tokens. No run outlasts the request ids (H8)."""
        if self.cluster.store.recovered:
            return
        taken = [own.claimed for own in self.groups.values() if own is not recipient]
        for other in taken + [handed.ranges for handed in self.detached_ranges]:
            if both := ranges & other & self.cluster.used_tokens:
                raise Violation(f"H8: {recipient.rows[0].group} gains {both}, which is another group's")

    def take(self, handed: Handoff, entry: LogEntry, committed_ns: int) -> DetachedRange:
        if entry.epoch <= handed.epoch:
            raise Violation(f"H5: versions do not grow: {handed} is gained in epoch {entry.epoch}")
        if handed not in self.detached_ranges and self.cluster.store.recovered:
            self._follow_abandoned(handed)
        detached = self.detached_ranges.pop(handed, None)
        if detached is None or detached.committed_ns > committed_ns:
            raise Violation(f"H3: two groups serve a key: {handed} is gained, and was not lost")
        self.handoffs += 1
        return detached

    def _follow_abandoned(self, handed: Handoff) -> None:
        """Replay the abandoned log of a donor that was recovered from a replica without the loss."""
        end = max(end for end in self._entries if end.epoch == handed.epoch)
        replay = Replay(self, self.cluster.log(end, self._entries))
        for row in replay.rows:
            if handed not in self.detached_ranges:
                replay.follow(row)


class Replay:
    """The replay of one group's log. Raises Violation, for example for a key outside its ranges (R11)."""

    def __init__(self, logs: Logs, rows: list[EntryRow]) -> None:
        self.rows, self._logs, self._ended = rows, logs, logs.ended
        self.log: list[Logged] = []
        """Operations that the group's replicas applied. A detached range that was handed over appears as a loss."""
        self.history: list[Logged] = []
        """Operations on the `claimed` tokens, whichever group wrote them."""
        self.ranges = self.claimed = NO_TOKENS
        """The tokens that the group owns; `claimed` also includes those that it deleted."""
        self._expiring: dict[bytes, tuple[Version, int]] = {}
        self._locks = LockTable()
        self._ranges_version = self._time_ms = 0

    def follow(self, row: EntryRow) -> None:
        entry, committed_ns = decode_entry(row.body), self._logs.cluster.committed_ns(row)
        if entry.time_ms < self._time_ms and entry.records[0].kind != OPENING:
            raise Violation(f"R5: log time goes back at entry {entry.first} of {entry.group}")
        self._time_ms = entry.time_ms
        if entry.records[0].kind == RANGES:
            self._change_ranges(entry, committed_ns)
        for logged in logged_in(entry):
            for operation in _applied(logged):
                if not self.ranges.has(operation.key):
                    raise Violation(f"R11: {operation} is outside the ranges of {entry.group}")
                self.log.append(operation)
                self.history.append(operation)
                self._logs.written[operation.version] = operation
            self._check_expiries(logged, committed_ns)
            self._follow_refreshes(logged, (entry.epoch, entry.last))
            self._locks.follow(logged)
        self._pass_time(committed_ns)

    def _pass_time(self, committed_ns: int) -> None:
        for key, (version, expires_at) in self._expiring.items():
            if expires_at <= self._time_ms and not self._locks.is_locked(key):
                self._ended.setdefault(version, committed_ns)

    def _change_ranges(self, entry: LogEntry, committed_ns: int) -> None:
        change, version = checked_change(entry.records[0].header), (entry.epoch, entry.first)
        if change.version < self._ranges_version:
            raise Violation(f"H2: {entry.group} obeys {change} after map {self._ranges_version}")
        self._ranges_version, self._ended[version] = change.version, committed_ns
        lost, handed = change.lose & self.ranges, change.handoff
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
        self._expiring = {key: own for key, own in self._expiring.items() if not lost.has(key)}
        self._locks = LockTable(without(self._locks.encode(), lost))

    def _losses(self, lost: Ranges, version: Version) -> list[Logged]:
        batches = [batch for _, batch in self._locks.intents.values()]
        held = [pair for batch in batches for pair in zip(batch.keys, batch.values, strict=False)]
        loss = Logged(version, "loss", b"", None)
        return [
            replace(loss, key=key, dropped=tuple(value for own, value in held if own == key))
            for key in filter(lost.has, sorted({op.key for op in self.log} | dict(held).keys()))
        ]

    def _give(self, handed: Handoff, committed_ns: int) -> None:
        if handed.ranges - self.ranges:
            raise Violation(f"R11: {handed} is lost by a log that has {self.ranges}")
        self._pass_time(committed_ns)
        has = handed.ranges.has
        history = [op for op in self.history if has(op.key)]
        expiring = {key: own for key, own in self._expiring.items() if has(key)}
        self._logs.detached_ranges[handed] = DetachedRange(history, expiring, committed_ns)
        self.history = [op for op in self.history if not has(op.key)]
        self.claimed -= handed.ranges

    def _take(self, detached: DetachedRange, ranges: Ranges, seq: int) -> None:
        self.history = [op for op in self.history if not ranges.has(op.key)] + detached.history
        self.log += [replace(op, gained_seq=seq) for op in detached.history]
        self._expiring |= detached.expiring

    def _check_expiries(self, logged: LoggedBatch, committed_ns: int) -> None:
        for key, record in logged_writes(logged).items():
            if key in self._expiring:
                version, expires_at = self._expiring.pop(key)
                is_due = expires_at <= logged.time_ms
                if logged.batch.kinds[0] == b.EXPIRE:
                    if not (is_due or version in self._ended):
                        raise Violation(f"R5: {version} of {key!r} has expired before its end")
                    self._ended.setdefault(version, committed_ns)
                elif (is_due and not self._locks.is_locked(key)) or version in self._ended:
                    raise Violation(f"R5: {key!r} was written, and {version} has no EXPIRE")
            if record is not None and record[3] is not None:
                self._expiring[key] = (record[1], record[2]), record[3]

    def _follow_refreshes(self, logged: LoggedBatch, position: Version) -> None:
        batch = logged.batch
        for i in [i for i, outcome in enumerate(logged.outcomes) if outcome == b.REFRESHED]:
            key, version, at_ms = batch.keys[i], batch.conditions[i], logged.time_ms + batch.ttls_ms[i]
            assert version is not None
            self._logs.written[version].refreshes.append((position, at_ms))
            current, expires_at = self._expiring.get(key, (None, 0))
            if current == version:
                if version in self._ended or (expires_at <= logged.time_ms and not self._locks.is_locked(key)):
                    raise Violation(f"R14: {version} of {key!r} was refreshed after its end")
                self._expiring[key] = version, max(expires_at, at_ms)


def _applied(logged: LoggedBatch) -> Iterator[Logged]:
    batch = logged.batch
    indexes = [i for i, outcome in enumerate(logged.outcomes) if outcome in b.APPLIED]
    for seq, i in enumerate(indexes, logged.first):
        identity = identity_of(batch.client_of(i), *batch.identity(i)) if batch.client_of(i) else None
        value, ttl_ms = batch.values[i] if batch.values else None, batch.ttls_ms.get(i)
        expires_at = None if ttl_ms is None else b.expiry_ms(ttl_ms, logged.time_ms)
        kind = "expire" if batch.kinds[i] == b.EXPIRE else "delete" if value is None else "put"
        yield Logged(
            (logged.epoch, seq),
            kind,
            batch.keys[i],
            value,
            identity=identity,
            expires_at=expires_at,
            time_ms=logged.time_ms,
            is_purge=batch.kinds[i] == b.PURGE,
            has_time=logged.has_times,
        )


def purged_in(log: list[Logged]) -> dict[Version, Logged]:
    """Return the first purge that removes each operation from the history, by the operation's version."""
    purges: dict[bytes, Logged] = {}
    purged = {}
    for op in reversed(log):
        if op.is_purge:
            purges[op.key] = op
        elif op.kind == "loss":
            purges.pop(op.key, None)
        elif op.key in purges:
            purged[op.version] = purges[op.key]
    return purged


def identity_of(client: str, number: int, index: int) -> history.Identity:
    return f"{client}:{number}", index


def read_log(rows: list[EntryRow]) -> list[Logged]:
    """Return the operations that these entries applied, in order."""
    return [op for row in rows for logged in logged_in(decode_entry(row.body)) for op in _applied(logged)]
