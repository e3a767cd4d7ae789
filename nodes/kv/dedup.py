"""Exactly once (R6): the first judgement of each (client, number, index) is its result, for a window of time.

Judgements are kept per logged batch, not per operation. Memory holds the newest; older ones of the window are in the
state on disk, which is asked when a number comes that is not newer than what has left memory. Numbers of clients grow,
so that is for late repeats only.

A run remembers the identities of one logged batch, the decisions about them, and a digest of each operation: enough to
compute each operation's result again, and to refuse another operation under the same identity. A client's numbers
almost always grow, so asking whether a batch is new costs one comparison. Runs follow the log, so a replica that
replays or receives the log has the same window.

To find one operation costs the same whatever numbers a client chooses. Runs that begin above all before them do not
overlap, so at most one can have a number. The operations of all others are kept one by one.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from dataclasses import dataclass, field
from itertools import repeat
from typing import TYPE_CHECKING, Any, NamedTuple

from bus_kv.knobs import NUMBER_MAX
from bus_kv.protocol.batch import ERASE, REPEATED
from bus_kv.protocol.logged import applied_count, told_values

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from bus_kv.knobs import Knobs
    from bus_kv.protocol.batch import Batch
    from bus_kv.protocol.logged import LoggedBatch


TOLD_BYTES_MAX = 16 << 20
"""Values in the runs in memory: counters may be long."""
SINGLE_MAX = 100_000
"""Operations in memory that are kept one by one; each takes some 250 bytes."""


class Run(NamedTuple):
    """What is remembered of one logged batch."""

    numbers: Sequence[int]
    indexes: Sequence[int]
    outcomes: bytes
    digests: bytes
    epoch: int
    first: int
    """The first seq that the batch took."""
    time_ms: int
    told: dict[int, bytes]
    """The values that commands have made and told, by operation."""

    @property
    def told_bytes(self) -> int:
        return sum(map(len, self.told.values()))

    def find(self, number: int, index: int) -> Judged | None:
        at, end = bisect_left(self.numbers, number), bisect_right(self.numbers, number)
        if self.indexes:
            at = bisect_left(self.indexes, index, at, end)
        if at == end or (self.indexes[at] if self.indexes else 0) != index:
            return None
        return None if self.outcomes[at] == REPEATED else Judged(self, at)

    def singles(self) -> dict[tuple[int, int], Judged]:
        """The judgement of each (number, index) that was judged with this batch."""
        indexes = self.indexes or repeat(0)
        identities = zip(self.numbers, indexes, self.outcomes, strict=False)
        return {
            (number, index): Judged(self, at)
            for at, (number, index, outcome) in enumerate(identities) if outcome != REPEATED
        }  # fmt: skip


class Judged(NamedTuple):
    """The first judgement of one operation."""

    run: Run
    at: int

    @property
    def outcome(self) -> int:
        return self.run.outcomes[self.at]

    @property
    def digest(self) -> bytes:
        return self.run.digests[4 * self.at : 4 * self.at + 4]

    @property
    def told(self) -> bytes | None:
        """The value that the answer had, if it was a command that tells one."""
        return self.run.told.get(self.at)

    @property
    def seq(self) -> int:
        """Of an operation that was applied; of any other, the one that the next to be applied took."""
        return self.run.first + applied_count(self.run.outcomes[: self.at])

    @property
    def version(self) -> tuple[int, int]:
        return self.run.epoch, self.seq


def run_of(logged: LoggedBatch) -> Run:
    batch = logged.batch
    return Run(
        batch.numbers, batch.indexes, logged.outcomes, logged.digests, logged.epoch, logged.first,
        logged.time_ms, told_values(logged),
    )  # fmt: skip


@dataclass(slots=True)
class Runs:
    """Runs of one client, in the order of the log."""

    growing: list[Run] = field(default_factory=list)
    """Each begins above all that came before it."""
    singles: dict[tuple[int, int], Judged] = field(default_factory=dict)
    """The operations of the others."""
    newest: int = -1
    """Greatest number."""

    def add(self, run: Run) -> None:
        if run.numbers[0] > self.newest:
            self.growing.append(run)
        else:
            self.singles |= run.singles()
        self.newest = max(self.newest, run.numbers[-1])

    def remove(self, run: Run) -> None:
        """The first or the last of them."""
        for end in (0, -1):
            if self.growing and self.growing[end] is run:
                del self.growing[end]
                return
        for identity in run.singles():
            self.singles.pop(identity, None)

    def find(self, number: int, index: int) -> Judged | None:
        found = self.singles.get((number, index)) if self.singles else None
        at = 0 if found else bisect_right(self.growing, number, key=_first_number)
        return self.growing[at - 1].find(number, index) if at else found


@dataclass(slots=True)
class _Client(Runs):
    """What is in memory; `newest` is that of the state on disk as well."""

    on_disk: int = -1
    """Greatest number of the runs that have left memory: a number up to here may be in the state on disk."""
    time_ms: int = 0
    """Log time of the newest run."""


class DiskRuns:
    """What the state on disk says about a client: its runs around some numbers, and the greatest number forgotten."""

    def __init__(self, floor: int, runs: Iterable[Run], flushes: int) -> None:
        """`flushes`: how many had ended when it was read: runs that the next one took out of memory may be missing.

        Where too many overlap, the last ones count as forgotten. Those of a client whose numbers grow do not."""
        self.floor, self.flushes = floor, flushes
        self._runs = Runs()
        for run in sorted(runs, key=lambda run: (run.numbers[0], run.epoch, run.first)):
            if len(self._runs.singles) > SINGLE_MAX:
                self.floor = NUMBER_MAX
                break
            self._runs.add(run)

    def find(self, number: int, index: int) -> Judged | None:
        return self._runs.find(number, index)


def disk_runs(rows: list[Any], flushes: int) -> DiskRuns:
    """Read the answer to `RequestsOf`."""
    floor, *runs = rows
    return DiskRuns(floor, [Run(*run) for run in runs], flushes)


class DedupWindow:
    def __init__(self, knobs: Knobs, clients: Sequence[tuple[str, int]], time_ms: int) -> None:
        """`clients` are those whose runs are on disk, with their newest numbers."""
        self._knobs = knobs
        self._clients: dict[str, _Client] = {}
        """In order of their last write."""
        self._by_age: deque[tuple[str, Run]] = deque()
        self._told_bytes = self._singles = 0
        self.add_stored(clients, time_ms)

    def add_stored(self, clients: Sequence[tuple[str, int]], time_ms: int) -> None:
        """The disk has runs of these clients, up to these numbers."""
        for id, newest in clients:
            client = self._clients[id] = self._clients.pop(id, _Client())
            client.newest, client.on_disk = max(client.newest, newest), max(client.on_disk, newest)
            client.time_ms = time_ms

    def needs_disk(self, batch: Batch) -> bool:
        """Whether memory cannot tell if all of the batch is new."""
        client = self._clients.get(batch.client)
        if client is None or batch.numbers[0] > client.on_disk:
            return False
        identities = _identities(batch)
        return any(n <= client.on_disk and not client.find(n, i) for n, i in identities)

    def seen(self, batch: Batch, disk: DiskRuns | None) -> dict[int, Judged | None]:
        """Operation -> its first judgement, for those of the batch that came before; None: it is older than the window,
        and what became of it is forgotten. Empty: all are new."""
        client = self._clients.get(batch.client)
        if client is None or batch.numbers[0] > client.newest:
            return {}
        seen: dict[int, Judged | None] = {}
        for i, (number, index) in enumerate(_identities(batch)):
            found = client.find(number, index) or (disk and disk.find(number, index))
            if found or (disk is not None and number <= disk.floor):
                seen[i] = found or None
        return seen

    def add(self, client_id: str, run: Run) -> None:
        """Remember a logged batch."""
        client = self._clients.pop(client_id, None) or _Client()
        self._clients[client_id] = client
        self._singles -= len(client.singles)
        client.add(run)
        self._singles += len(client.singles)
        client.time_ms = run.time_ms
        self._by_age.append((client_id, run))
        self._told_bytes += run.told_bytes

    def forget_after(self, seq: int) -> None:
        """The log may be cut behind `seq`: what stands there has not happened until it is committed."""
        cut: dict[str, _Client] = {}
        while self._by_age and self._by_age[-1][1].first > seq:
            id, run = self._by_age.pop()
            cut[id], _ = self._remove(id, run)
        for client in cut.values():
            last = client.growing[-1].numbers[-1] if client.growing else -1
            client.newest = max([client.on_disk, last, *[number for number, _ in client.singles]])

    def leave_to_disk(self, flushed: int) -> None:
        """Let runs go that the state on disk has, those with a seq up to `flushed`, once there are too many."""
        while self._is_full and self._by_age[0][1].first <= flushed:
            client, run = self._remove(*self._by_age.popleft())
            client.on_disk = max(client.on_disk, run.numbers[-1])

    @property
    def _is_full(self) -> bool:
        is_long = len(self._by_age) > self._knobs.dedup_runs_max
        return is_long or self._told_bytes > TOLD_BYTES_MAX or self._singles > SINGLE_MAX

    def _remove(self, client_id: str, run: Run) -> tuple[_Client, Run]:
        client = self._clients[client_id]
        self._singles -= len(client.singles)
        client.remove(run)
        self._singles += len(client.singles)
        self._told_bytes -= run.told_bytes
        return client, run

    def forget_idle(self, time_ms: int) -> None:
        """Past so many clients, those are forgotten that have written nothing within the window."""
        before_ms = time_ms - self._knobs.dedup_window_ms
        while len(self._clients) > self._knobs.dedup_clients_max:
            id, client = next(iter(self._clients.items()))
            if client.growing or client.singles or client.time_ms >= before_ms:
                return
            del self._clients[id]


def _identities(batch: Batch) -> Iterable[tuple[int, int]]:
    """A delete_prefix that finds nothing now may have deleted something when it came first."""
    if batch.kinds == bytes([ERASE]):
        return [batch.identity(0), (batch.numbers[0], 1)]
    return map(batch.identity, range(len(batch)))


def _first_number(run: Run) -> int:
    return run.numbers[0]
