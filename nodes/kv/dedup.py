"""Exactly-once execution (R6): remembers the first result of each operation, identified by (client, number, index).

Results are stored per logged batch, as a `Run`. Runs are derived from the log, so all replicas have the same window.
Memory holds the newest runs and the disk holds the rest. A client's numbers normally grow, so one comparison shows
that an operation is new, and only late repeats need the disk.

All clients of a batch with a column of clients share its run in memory. On disk each operation is a run of its own.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import repeat
from typing import NamedTuple

from bus_kv.core.disk import ClientRow, Clients, RunRow
from bus_kv.knobs import LISTED_CLIENTS_MAX, NUMBER_MAX, Knobs
from bus_kv.protocol.batch import DELETE_PREFIX, REPEATED, Batch
from bus_kv.protocol.logged import LoggedBatch, Returned, applied_count, returned_values

WINDOW_BYTES_MAX = 32 << 20
"""Limit of the operations in memory, by the estimates below. `dedup_runs_max` limits the runs themselves."""
RESULT_BYTES, NUMBER_BYTES, SINGLE_BYTES = 5, 40, 320
"""Memory of an operation in its run, of a number in a list, and of an item of `Runs.singles` with its client's name."""
RETURNED_BYTES = 180
"""Memory of an item of `Run.returned`, without the bytes of its value."""
SINGLE_MAX = 100_000
"""Limit of `Runs.singles` for one client's runs from disk."""
UNLISTED = NUMBER_MAX + 1
"""`on_disk` of a client for which only the disk knows it."""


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
    returned: dict[int, Returned]
    """Values in the replies, by operation index."""

    def find(self, number: int, index: int) -> FirstResult | None:
        at, end = bisect_left(self.numbers, number), bisect_right(self.numbers, number)
        if self.indexes:
            at = bisect_left(self.indexes, index, at, end)
        if at == end or (self.indexes[at] if self.indexes else 0) != index:
            return None
        return None if self.outcomes[at] == REPEATED else FirstResult(self, at)

    def singles(self) -> dict[tuple[int, int], tuple[Run, int]]:
        """Return the place of each (number, index) that this batch evaluated."""
        indexes = self.indexes or repeat(0)
        identities = zip(self.numbers, indexes, self.outcomes, strict=False)
        return {
            (number, index): (self, at) for at, (number, index, outcome) in enumerate(identities) if outcome != REPEATED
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
    def returned(self) -> Returned | None:
        return self.run.returned.get(self.at)

    def returning(self, value: bytes | None) -> FirstResult:
        """Return this result with another value, or with None as one whose value is lost."""
        returned = {} if value is None else {self.at: self.run.returned[self.at]._replace(value=value)}
        return FirstResult(self.run._replace(returned=returned), self.at)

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
    singles: dict[tuple[int, int], tuple[Run, int]] = field(default_factory=dict)
    """The client's operations in all other runs, each with its position there."""
    newest: int = -1
    """No number in these runs is higher."""

    def add(self, run: Run) -> bool:
        """Add a run of this client alone. Return whether it is a growing one."""
        if run.numbers[0] > self.newest:
            self.growing.append(run)
            self.newest = run.numbers[-1]
            return True
        self.singles |= run.singles()
        self.newest = max(self.newest, run.numbers[-1])
        return False

    def remove(self, run: Run) -> None:
        """Remove the oldest or the newest run."""
        for end in (0, -1):
            if self.growing and self.growing[end] is run:
                del self.growing[end]
                return
        for identity in run.singles():
            self.singles.pop(identity, None)

    def find(self, number: int, index: int) -> FirstResult | None:
        if self.singles and (place := self.singles.get((number, index))):
            return FirstResult(*place)
        at = bisect_right(self.growing, number, key=lambda run: run.numbers[0])
        return self.growing[at - 1].find(number, index) if at else None


@dataclass(slots=True)
class _Client(Runs):
    """A client's runs in memory."""

    on_disk: int = -1
    """The highest number among the runs that are only on disk, or UNLISTED."""
    time_ms: int = 0
    """Log time of the newest run."""


class _Stored(Runs):
    """Some of a client's runs, read from disk. The results of other numbers up to `floor` are forgotten."""

    def __init__(self, floor: int, highest: int | None, rows: Iterable[RunRow]) -> None:
        """Index the runs. If too many overlap, the rest count as forgotten."""
        self.floor, self.highest = floor, highest
        super().__init__()
        for run in sorted(map(Run._make, rows), key=lambda run: (run.numbers[0], run.epoch, run.first)):
            if len(self.singles) > SINGLE_MAX:
                self.floor = NUMBER_MAX
                break
            self.add(run)


class DiskRuns:
    """The result of a `RequestsOf`, by client. It is valid only while `Table.flushes` equals `flushes` (F3)."""

    def __init__(self, rows: Iterable[ClientRow], flushes: int) -> None:
        self.clients = {id: _Stored(floor, highest, runs) for id, floor, highest, runs in rows}
        self.flushes = flushes


class DedupWindow:
    def __init__(self, knobs: Knobs, clients: Clients, time_ms: int) -> None:
        self._knobs = knobs
        self._clients = OrderedDict[str, _Client]()
        """Clients in the order of their last write."""
        self._unlisted = _Client()
        """Stands for all other clients. It is UNLISTED while some of them may have written within the window, which
        was at its `time_ms` or before."""
        self._by_age: deque[tuple[str | Sequence[str], Run, int]] = deque()
        """Each run with its client or its column of clients, and its size."""
        self._bytes = 0
        self.add_stored(clients, time_ms)

    def add_stored(self, clients: Clients, time_ms: int) -> None:
        """Register the result of `ClientsOf`: clients that have runs on disk, each with its highest number."""
        is_cut = len(clients) >= LISTED_CLIENTS_MAX
        for client in self._clients.values() if is_cut else ():
            client.on_disk = UNLISTED
        for id, highest in clients:
            client = self._clients.get(id) or self._register(id)
            self._clients.move_to_end(id)
            client.on_disk, client.time_ms = max(client.on_disk, highest), time_ms
        if is_cut:
            self._unlist(time_ms)

    def _register(self, id: str) -> _Client:
        client = self._clients[id] = _Client(on_disk=self._unlisted.on_disk)
        return client

    def _unlist(self, time_ms: int) -> None:
        self._unlisted.on_disk, self._unlisted.time_ms = UNLISTED, max(self._unlisted.time_ms, time_ms)

    # ---- before a batch is evaluated ----

    def cold(self, batch: Batch) -> list[int]:
        """Return the operations that may repeat one whose run is only on disk."""
        known, unlisted = self._clients.get, self._unlisted
        if not batch.clients and (not batch.client or batch.numbers[0] > known(batch.client, unlisted).on_disk):
            return []
        return [
            i
            for i, (id, number, index) in enumerate(_identities(batch))
            if number <= (client := known(id, unlisted)).on_disk and not client.find(number, index)
        ]

    def unlisted(self, batch: Batch) -> list[str]:
        """Return the clients whose highest number on disk `seen` would like to learn."""
        ids = dict.fromkeys(batch.clients or [batch.client])
        return [id for id in ids if id in self._clients and self._clients[id].on_disk == UNLISTED]

    def seen(self, batch: Batch, disk: DiskRuns | None) -> dict[int, FirstResult | None]:
        """Return the first result of each repeated operation, by index. None marks a forgotten result."""
        known, unlisted = self._clients.get, self._unlisted
        if not batch.clients:
            client = known(batch.client, unlisted)
            if not batch.client or client.newest < batch.numbers[0] > client.on_disk:
                return {}
        seen: dict[int, FirstResult | None] = {}
        for i, (id, number, index) in enumerate(_identities(batch)):
            client = known(id, unlisted)
            if client.newest < number > client.on_disk:
                continue
            stored = disk.clients[id] if disk else None
            found = client.find(number, index) or (stored.find(number, index) if stored else None)
            if found or (stored and number <= stored.floor):
                seen[i] = found
            if stored and stored.highest is not None and client.on_disk == UNLISTED and client is not unlisted:
                client.on_disk = stored.highest
        return seen

    # ---- following the log ----

    def add(self, ids: str | Sequence[str], run: Run) -> None:
        """Add the run of a batch with this client, or with this column of clients."""
        known, move_to_end, time_ms = self._clients.get, self._clients.move_to_end, run.time_ms
        operation_bytes = RESULT_BYTES if type(run.numbers) is range else RESULT_BYTES + NUMBER_BYTES
        if isinstance(ids, str):
            client = known(ids) or self._register(ids)
            move_to_end(ids)
            client.time_ms = time_ms
            operation_bytes += 0 if client.add(run) else SINGLE_BYTES
        else:
            operation_bytes += SINGLE_BYTES
            for at, (id, number, outcome) in enumerate(zip(ids, run.numbers, run.outcomes, strict=True)):
                if outcome != REPEATED:
                    client = known(id) or self._register(id)
                    move_to_end(id)
                    client.time_ms = time_ms
                    client.singles[number, 0] = run, at
                    if number > client.newest:  # max() would double the time of this loop
                        client.newest = number
        size = operation_bytes * len(run.outcomes)
        if run.returned:
            size += sum([RETURNED_BYTES + len(each.value) for each in run.returned.values()])
        self._by_age.append((ids, run, size))
        self._bytes += size

    def forget_after(self, seq: int) -> None:
        """Remove the runs after `seq`, because the log may be truncated there."""
        cut: dict[str, _Client] = {}
        while self._by_age and self._by_age[-1][1].first > seq:
            cut |= {id: client for id, client, _ in self._remove(*self._by_age.pop())}
        for client in cut.values():
            last = client.growing[-1].numbers[-1] if client.growing else -1
            client.newest = max([last, *[number for number, _ in client.singles]])

    def evict_flushed(self, flushed: int) -> None:
        """Evict the oldest runs up to the seq `flushed` while the window exceeds its memory limits."""
        runs, runs_max = self._by_age, self._knobs.dedup_runs_max
        while (len(runs) > runs_max or self._bytes > WINDOW_BYTES_MAX) and runs[0][1].first <= flushed:
            for _, client, highest in self._remove(*runs.popleft()):
                if highest > client.on_disk:
                    client.on_disk = highest
                if not client.singles:
                    client.singles.clear()  # only this releases the memory of an emptied dict

    def _remove(self, ids: str | Sequence[str], run: Run, size: int) -> Iterator[tuple[str, _Client, int]]:
        """Remove a run from its clients. Yield each of them with its numbers there, or only with the highest."""
        self._bytes -= size
        if isinstance(ids, str):
            self._clients[ids].remove(run)
            yield ids, self._clients[ids], run.numbers[-1]
            return
        for id, number, outcome in zip(ids, run.numbers, run.outcomes, strict=True):
            if outcome != REPEATED:
                client = self._clients[id]
                client.singles.pop((number, 0), None)
                yield id, client, number

    def forget_idle(self, time_ms: int) -> None:
        """Forget clients without writes in the window while there are more than `dedup_clients_max`.

        Beyond LISTED_CLIENTS_MAX other clients leave memory too. Then only the disk can tell that a client is new.
        """
        before_ms = time_ms - self._knobs.dedup_window_ms
        if self._unlisted.time_ms < before_ms:
            self._unlisted.on_disk = -1
        while len(self._clients) > self._knobs.dedup_clients_max:
            id, client = next(iter(self._clients.items()))
            if client.growing or client.singles:
                return
            if client.time_ms >= before_ms:
                if len(self._clients) <= LISTED_CLIENTS_MAX:
                    return
                self._unlist(client.time_ms)
            del self._clients[id]


def has_copies(batch: Batch) -> bool:
    """Return whether an identity occurs twice in a batch with a column of clients."""
    return len({*zip(batch.clients, batch.numbers, strict=True)}) < len(batch.clients)


def _identities(batch: Batch) -> Iterable[tuple[str, int, int]]:
    """Return the identities to look up. A delete_prefix that finds no keys now may have deleted some before."""
    if batch.kinds == bytes([DELETE_PREFIX]):
        return [(batch.client, *batch.identity(0)), (batch.client, batch.numbers[0], 1)]
    return zip(batch.clients or repeat(batch.client), batch.numbers, batch.indexes or repeat(0), strict=False)
