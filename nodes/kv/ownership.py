"""The tokens that a group owns, the state that it inherits with them, and the load on them.

The log determines ownership, never the map. A gain counts from its commit, a loss from its append (R11). A regained
range is served only after its old records are gone, and a detached range only after the disk has given its rows to the
group. A keyspace is not served from the append of an import until its flush.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import pairwise

from bus_kv.core.disk import Ended, Inherited, Origin, Watermark, clipped_origins
from bus_kv.errors import BusKVError, WrongShard
from bus_kv.protocol.entry import RANGES, LogEntry
from bus_kv.protocol.ranges import NO_TOKENS, Ranges, RangesChange, checked_change

EPOCHS_MAX = 1000
"""Limit of inherited epochs. Receipts of older epochs become `unknown` once their own group is deleted."""
ORIGINS_MAX = 256
"""Beyond this number, the origins of the oldest handoffs are merged with their neighbours."""
SAMPLE_KEYS = 200
STRIDE = 89
"""The sampled index advances by this much per batch. A fixed index would be biased if batches are sorted."""


class Ownership:
    def __init__(self, mark: Watermark) -> None:
        self.committed, self.committed_version = mark.ranges, mark.ranges_version
        self.handed = mark.handed
        """The last committed handoff."""
        self.served = mark.ranges
        """The tokens that requests may use."""
        self.losses = 0
        """The number of times `served` has shrunk. A page is invalid if this changes while it is read."""
        self._appended: list[RangesChange] = []
        """Uncommitted changes that this primary has appended."""
        self._unflushed: list[tuple[int, Ranges]] = []
        """(seq, tokens) of the committed losses and handoffs after the watermark."""
        self._appended_imports: list[Ranges] = []
        self._imports: dict[Ranges, int] = {}
        """The keyspaces of this primary's uncommitted imports, and the last seq of committed, unflushed ones."""

    @property
    def end(self) -> Ranges:
        """The tokens owned at the end of the primary's log."""
        ranges = self.committed
        for change in self._appended:
            ranges = (ranges - change.lose) | change.gain
        return ranges

    @property
    def last_number(self) -> int:
        """The number of the last handoff in the primary's log."""
        return max([self.handed.number, *[change.handoff.number for change in self._appended]])

    @property
    def version(self) -> int:
        """The map version of the last change in the primary's log. An order from an older map is refused (H2)."""
        return self._appended[-1].version if self._appended else self.committed_version

    @property
    def stale(self) -> Ranges:
        """Tokens for which memory or disk may still have lost records, or lack gained ones."""
        return Ranges.of([pair for _, lost in self._unflushed for pair in lost.pairs])

    @property
    def imported(self) -> Ranges:
        """Tokens for which the disk lacks committed imports."""
        return Ranges.of([keyspace.pairs[0] for keyspace in self._imports])

    @property
    def is_changing(self) -> bool:
        """Whether any tokens are stale."""
        return bool(self._unflushed)

    def append(self, change: RangesChange) -> None:
        self._appended.append(change)
        self._update()
        assert not self.served & change.lose, "R11: a loss counts from its append"

    def commit(self, change: RangesChange, seq: int) -> Ranges:
        """Apply a committed change and return the lost tokens."""
        del self._appended[:1]
        lost = change.lose & self.committed
        self.committed = (self.committed - lost) | change.gain
        self.committed_version = change.version
        if change.handoff.number:
            self.handed = change.handoff
        if stale := lost | change.handoff.ranges:
            self._unflushed.append((seq, stale))
        self._update()
        return lost

    def append_import(self, keyspace: Ranges) -> None:
        self._appended_imports.append(keyspace)
        self._update()

    def commit_import(self, keyspace: Ranges, seq: int) -> None:
        del self._appended_imports[:1]
        self._imports[keyspace] = seq
        self._update()

    def rollback(self) -> None:
        self._appended, self._appended_imports = [], []
        self._update()

    def flushed(self, mark: Watermark) -> None:
        if self._unflushed or self._imports:
            self._imports = {keyspace: seq for keyspace, seq in self._imports.items() if seq > mark.last}
            self._unflushed = [(seq, lost) for seq, lost in self._unflushed if seq > mark.last]
            self._update()

    def _update(self) -> None:
        served = self.committed - self.stale
        for tokens in {*self._imports, *self._appended_imports, *[change.lose for change in self._appended]}:
            served -= tokens
        self.losses += (self.served - served) != NO_TOKENS
        self.served = served
        assert not served - self.committed, "R11: a gain counts from its commit"


def outside(group: str) -> BusKVError:
    return WrongShard(f"a key lies outside the shards of group {group}; read the map")


def detached_gained_by(entry: LogEntry) -> str:
    """Return the name of the detached range that the entry gains, or an empty string. Raises MalformedRequest."""
    if entry.records[0].kind != RANGES:
        return ""
    change = checked_change(entry.records[0].header)
    return change.handoff.detached_name if change.gain and change.handoff.number else ""


def inherited_expirations(detached: Watermark) -> tuple[Ended, ...]:
    """Return the bounds that keep a detached range's expired records expired, even if the recipient's log time lags."""
    before = [past._replace(ranges=past.ranges & detached.ranges) for past in detached.set_back]
    return (*[p for p in before if p.ranges], Ended(detached.epoch + 1, detached.time_ms, detached.ranges))


def inherited_epochs(detached: Watermark, known: tuple[Inherited, ...], seq: int) -> tuple[Inherited, ...]:
    """Return `known` extended by the epochs of a detached range that is gained at `seq`."""
    ends = [*(first for _, first in detached.lineage[1:]), detached.last + 1]
    gained = [past._replace(gained_seq=seq) for past in detached.inherited]
    gained += [
        Inherited(epoch, first, end, epoch < detached.epoch, seq)
        for (epoch, first), end in zip(detached.lineage, ends, strict=True)
    ]
    # The last item of each epoch wins: the most complete one or, in a tie, the one known before.
    ranked = sorted([*gained, *known], key=lambda past: (past.epoch, past.is_over, past.end))
    return tuple({past.epoch: past for past in ranked}.values())[-EPOCHS_MAX:]


def changed_origins(
    before: Watermark, change: RangesChange, detached: Watermark | None, position: tuple[int, int]
) -> tuple[Origin, ...]:
    """Return the origins after a change of ranges at this position. `detached` is what it gains in a handoff."""
    gained = change.gain - before.ranges
    # Detached ranges stay until the next change, because their watermark is a copy of the donor's.
    origins = clipped_origins(before.origins, before.ranges if change.handoff.number else before.ranges - change.lose)
    if detached is not None:
        left = detached.epoch, detached.last
        inherited = clipped_origins(detached.origins, gained)
        origins += [origin._replace(left=left, arrived=position) for origin in inherited]
        gained -= Ranges.of([(origin.start, origin.end) for origin in inherited])
    origins += [Origin(*pair, change.version, (0, 0), position) for pair in gained.pairs]
    origins.sort()
    while len(origins) > ORIGINS_MAX:
        neighbours = [
            (max(one.arrived, other.arrived), i)
            for i, (one, other) in enumerate(pairwise(origins))
            if (one.end, one.created) == (other.start, other.created)
        ]
        if not neighbours:
            break
        _, i = min(neighbours)
        end = origins.pop(i + 1).end
        origins[i] = origins[i]._replace(end=end, left=(0, 0), arrived=(0, 0))
    return tuple(origins)


class KeySample:
    """A sample of recently requested keys. It estimates the load of each shard, and where to split one."""

    def __init__(self) -> None:
        self._sample: deque[tuple[bytes, int]] = deque(maxlen=SAMPLE_KEYS)
        """Sampled keys, each weighted with the length of its batch."""
        self._batches = self._taken = 0

    def add(self, keys: Sequence[bytes]) -> None:
        """Sample one key of a batch."""
        self._batches += 1
        self._sample.append((keys[self._batches * STRIDE % len(keys)], len(keys)))

    def take_new(self) -> list[tuple[bytes, int]]:
        """Return the keys sampled since the last call."""
        count, self._taken = self._batches - self._taken, self._batches
        return [*self._sample][-count:] if count else []

    def middle(self, start: bytes, end: bytes) -> bytes | None:
        """Return the key that best halves the range's load, or None if one side would get less than a quarter."""
        keys = sorted([key for key, _ in self._sample if start <= key < end])
        count = len(keys)
        firsts = [i for i in range(1, count) if keys[i] != keys[i - 1] and abs(2 * i - count) <= count / 2]
        return keys[min(firsts, key=lambda i: abs(2 * i - count))] if firsts else None
