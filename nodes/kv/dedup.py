"""Exactly-once execution (R6): remembers the first result of each operation, identified by (client, number, index).

Results are stored per logged batch, as a `Run`. Runs are derived from the log, so all replicas have the same window.
Memory holds the newest runs and the disk holds the rest. A client's numbers normally grow, so one comparison shows
that a batch is new, and only late repeats need the disk.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from dataclasses import dataclass, field
from itertools import repeat
from typing import TYPE_CHECKING, NamedTuple

from bus_kv.knobs import NUMBER_MAX
from bus_kv.protocol.batch import DELETE_PREFIX, REPEATED
from bus_kv.protocol.logged import applied_count, returned_values

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from bus_kv.knobs import Knobs
    from bus_kv.protocol.batch import Batch
    from bus_kv.protocol.logged import LoggedBatch


RETURNED_BYTES_MAX = 16 << 20
"""Limit of the returned values in memory. Counters can be arbitrarily long."""
SINGLE_MAX = 100_000
"""Limit of `Runs.singles` over all clients. Each takes about 250 bytes."""


class Run(NamedTuple):
    """The identities and results of one logged batch. The digests detect an identity that is reused."""

    numbers: Sequence[int]
    indexes: Sequence[int]
    outcomes: bytes
    digests: bytes
    epoch: int
    first: int
    """The batch's first seq."""
    time_ms: int
    returned: dict[int, bytes]
    """Values returned by commands, by operation index."""

    @property
    def returned_bytes(self) -> int:
        return sum(map(len, self.returned.values()))

    def find(self, number: int, index: int) -> FirstResult | None:
        at, end = bisect_left(self.numbers, number), bisect_right(self.numbers, number)
        if self.indexes:
            at = bisect_left(self.indexes, index, at, end)
        if at == end or (self.indexes[at] if self.indexes else 0) != index:
            return None
        return None if self.outcomes[at] == REPEATED else FirstResult(self, at)

    def singles(self) -> dict[tuple[int, int], FirstResult]:
        """Return the result of each (number, index) that this batch evaluated."""
        indexes = self.indexes or repeat(0)
        identities = zip(self.numbers, indexes, self.outcomes, strict=False)
        return {
            (number, index): FirstResult(self, at)
            for at, (number, index, outcome) in enumerate(identities)
            if outcome != REPEATED
        }


class FirstResult(NamedTuple):
    """The result of the first execution of an operation."""

    run: Run
    at: int

    @property
    def outcome(self) -> int:
        return self.run.outcomes[self.at]

    @property
    def digest(self) -> bytes:
        return self.run.digests[4 * self.at : 4 * self.at + 4]

    @property
    def returned(self) -> bytes | None:
        return self.run.returned.get(self.at)

    @property
    def seq(self) -> int:
        """The operation's seq. If it changed no key, this is the seq of the next change."""
        return self.run.first + applied_count(self.run.outcomes[: self.at])

    @property
    def version(self) -> tuple[int, int]:
        return self.run.epoch, self.seq


def run_of(logged: LoggedBatch) -> Run:
    batch = logged.batch
    return Run(
        batch.numbers,
        batch.indexes,
        logged.outcomes,
        logged.digests,
        logged.epoch,
        logged.first,
        logged.time_ms,
        returned_values(logged),
    )


@dataclass(slots=True)
class Runs:
    """One client's runs, indexed so that a search is fast whatever numbers the client chooses."""

    growing: list[Run] = field(default_factory=list)
    """Runs that start above all earlier numbers. They do not overlap, which allows a binary search."""
    singles: dict[tuple[int, int], FirstResult] = field(default_factory=dict)
    """The individual operations of all other runs."""
    newest: int = -1
    """The highest request number."""

    def add(self, run: Run) -> None:
        if run.numbers[0] > self.newest:
            self.growing.append(run)
        else:
            self.singles |= run.singles()
        self.newest = max(self.newest, run.numbers[-1])

    def remove(self, run: Run) -> None:
        """Remove the oldest or the newest run."""
        for end in (0, -1):
            if self.growing and self.growing[end] is run:
                del self.growing[end]
                return
        for identity in run.singles():
            self.singles.pop(identity, None)

    def find(self, number: int, index: int) -> FirstResult | None:
        found = self.singles.get((number, index)) if self.singles else None
        at = 0 if found else bisect_right(self.growing, number, key=lambda run: run.numbers[0])
        return self.growing[at - 1].find(number, index) if at else found


@dataclass(slots=True)
class _Client(Runs):
    """A client's runs in memory. `newest` includes the runs on disk."""

    on_disk: int = -1
    """The highest number among the runs that are only on disk."""
    time_ms: int = 0
    """Log time of the newest run."""


class DiskRuns(Runs):
    """Some of a client's runs, read from disk. The results of other numbers up to `floor` are forgotten."""

    def __init__(self, floor: int, runs: Iterable[Run], flushes: int) -> None:
        """Index the runs; if too many overlap, the rest count as forgotten. `flushes` dates the read (F3)."""
        self.floor, self.flushes = floor, flushes
        super().__init__()
        for run in sorted(runs, key=lambda run: (run.numbers[0], run.epoch, run.first)):
            if len(self.singles) > SINGLE_MAX:
                self.floor = NUMBER_MAX
                break
            self.add(run)


class DedupWindow:
    def __init__(self, knobs: Knobs, clients: Sequence[tuple[str, int]], time_ms: int) -> None:
        self._knobs = knobs
        self._clients: dict[str, _Client] = {}
        """Clients in the order of their last write."""
        self._by_age: deque[tuple[str, Run]] = deque()
        self._returned_bytes = self._singles = 0
        self.add_stored(clients, time_ms)

    def add_stored(self, clients: Sequence[tuple[str, int]], time_ms: int) -> None:
        """Register clients that have runs on disk, each with its highest number."""
        for id, newest in clients:
            client = self._clients[id] = self._clients.pop(id, _Client())
            client.newest, client.on_disk = max(client.newest, newest), max(client.on_disk, newest)
            client.time_ms = time_ms

    def cold(self, batch: Batch) -> list[int]:
        """Return the operations that may repeat one whose run is only on disk."""
        client = self._clients.get(batch.client)
        if client is None or batch.numbers[0] > client.on_disk:
            return []
        identities = enumerate(_identities(batch))
        return [i for i, (n, index) in identities if n <= client.on_disk and not client.find(n, index)]

    def seen(self, batch: Batch, disk: DiskRuns | None) -> dict[int, FirstResult | None]:
        """Return the first result of each repeated operation, by index. None marks a forgotten result."""
        client = self._clients.get(batch.client)
        if client is None or batch.numbers[0] > client.newest:
            return {}
        seen: dict[int, FirstResult | None] = {}
        for i, (number, index) in enumerate(_identities(batch)):
            found = client.find(number, index) or (disk and disk.find(number, index))
            if found or (disk is not None and number <= disk.floor):
                seen[i] = found or None
        return seen

    def add(self, client_id: str, run: Run) -> None:
        client = self._clients.pop(client_id, None) or _Client()
        self._clients[client_id] = client
        self._singles -= len(client.singles)
        client.add(run)
        self._singles += len(client.singles)
        client.time_ms = run.time_ms
        self._by_age.append((client_id, run))
        self._returned_bytes += run.returned_bytes

    def forget_after(self, seq: int) -> None:
        """Remove the runs after `seq`, because the log may be truncated there."""
        cut: dict[str, _Client] = {}
        while self._by_age and self._by_age[-1][1].first > seq:
            id, run = self._by_age.pop()
            cut[id] = self._remove(id, run)
        for client in cut.values():
            last = client.growing[-1].numbers[-1] if client.growing else -1
            client.newest = max([client.on_disk, last, *[number for number, _ in client.singles]])

    def evict_flushed(self, flushed: int) -> None:
        """Evict the oldest runs up to the seq `flushed` while the window exceeds its memory limits."""
        while self._is_full and self._by_age[0][1].first <= flushed:
            id, run = self._by_age.popleft()
            client = self._remove(id, run)
            client.on_disk = max(client.on_disk, run.numbers[-1])

    @property
    def _is_full(self) -> bool:
        is_long = len(self._by_age) > self._knobs.dedup_runs_max
        return is_long or self._returned_bytes > RETURNED_BYTES_MAX or self._singles > SINGLE_MAX

    def _remove(self, client_id: str, run: Run) -> _Client:
        client = self._clients[client_id]
        self._singles -= len(client.singles)
        client.remove(run)
        self._singles += len(client.singles)
        self._returned_bytes -= run.returned_bytes
        return client

    def forget_idle(self, time_ms: int) -> None:
        """Forget clients without writes in the window while there are more than `dedup_clients_max`."""
        before_ms = time_ms - self._knobs.dedup_window_ms
        while len(self._clients) > self._knobs.dedup_clients_max:
            id, client = next(iter(self._clients.items()))
            if client.growing or client.singles or client.time_ms >= before_ms:
                return
            del self._clients[id]


def _identities(batch: Batch) -> Iterable[tuple[int, int]]:
    """Return the identities to look up. A delete_prefix that finds no keys now may have deleted some before."""
    if batch.kinds == bytes([DELETE_PREFIX]):
        return [batch.identity(0), (batch.numbers[0], 1)]
    return map(batch.identity, range(len(batch)))
