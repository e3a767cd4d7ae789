"""Counts the disk reads of concurrent scans over keys that are not cached."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.disk import Mark, RangeRead
from bus_kv.knobs import MILLISECOND_NS, PAGE_TIMEOUT_MS, Knobs
from bus_kv.protocol.batch import Sizes
from bus_kv.protocol.requests import ScanRequest
from nodes.kv import scan
from nodes.kv.scan import Scans
from nodes.kv.store import Recovered, Store

if TYPE_CHECKING:
    from bus_kv.errors import BusKVError

KEYS = [b"%05d" % i for i in range(2000)]
PAGE, AHEAD = 10, 200
SCANS = 16


@dataclass
class Disk:
    """A disk that executes one query at a time."""

    asked: list[tuple[RangeRead, Any]] = field(default_factory=list)
    reads: int = 0
    rows: int = 0

    def ask(self, query: Any, on_done: Any) -> None:
        if isinstance(query, RangeRead):
            self.asked.append((query, on_done))

    def answer(self) -> None:
        query, on_done = self.asked.pop(0)
        keys = KEYS[bisect_left(KEYS, query.start) :]
        if query.reverse:
            keys = KEYS[: None if query.end is None else bisect_left(KEYS, query.end)][::-1]
        rows = [(key, b"v", 1, 1, None) for key in keys[: query.limit]]
        self.reads, self.rows = self.reads + 1, self.rows + len(rows)
        on_done(rows, None)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    monkeypatch.setattr(scan, "AHEAD_ROWS", AHEAD)
    return Disk()


@dataclass
class Time:
    ns: int = 0


def scans_of(disk: Disk, time: Time | None = None) -> Scans:
    """Return the scans of a freshly started store with an empty cache."""
    recovered, time = Recovered(Mark(1, 5, 0, len(KEYS), 6 * len(KEYS))), time or Time()
    clock = lambda: time.ns  # noqa: E731
    store = Store("g1", recovered, Knobs(), Sizes(1 << 20), disk.ask, clock)
    return Scans(store, clock)


class Client:
    """A client that reads one page at a time."""

    def __init__(self, scans: Scans, start: bytes = b"", *, reverse: bool = False) -> None:
        self._scans = scans
        self._request: ScanRequest | None = ScanRequest("default", None, start, None, PAGE, reverse)
        self.found: list[bytes] = []
        self.is_done = False
        self.next()

    def next(self) -> None:
        """Request the next page if the previous one has arrived."""
        if self._request is not None:
            request, self._request = self._request, None
            self._scans.scan(request, lambda page: self._take(request, page))

    def _take(self, request: ScanRequest, page: dict[str, Any] | BusKVError) -> None:
        assert isinstance(page, dict)
        self.found += [item["key"] for item in page["items"]]
        position = page["next"]
        self.is_done = position is None
        if position is not None:
            side = {"end": position} if request.reverse else {"start": position}
            self._request = replace(request, **side)


def finish(disk: Disk, clients: list[Client]) -> None:
    while disk.asked or not all(client.is_done for client in clients):
        for client in clients:
            client.next()
        if disk.asked:
            disk.answer()


@pytest.mark.parametrize("reverse", [False, True])
def test_scans_at_the_same_position_share_one_read(disk: Disk, reverse: bool) -> None:
    scans = scans_of(disk)
    clients = [Client(scans, reverse=reverse) for _ in range(SCANS)]
    finish(disk, clients)
    assert all(client.found == sorted(KEYS, reverse=reverse) for client in clients)
    assert disk.reads <= 2 * len(KEYS) / AHEAD


def test_scans_at_different_positions_do_not_evict_each_other(disk: Disk) -> None:
    scans = scans_of(disk)
    starts = KEYS[:: len(KEYS) // SCANS]
    clients = [Client(scans, start) for start in starts]
    finish(disk, clients)
    assert all(c.found == KEYS[KEYS.index(s) :] for c, s in zip(clients, starts, strict=True))
    pages = sum(len(client.found) for client in clients) // PAGE
    assert disk.reads < pages / 3, "several pages come from each read"
    assert disk.rows < 2 * pages * PAGE, "few rows are read in vain"


def test_one_page_is_read_at_a_time_and_none_for_clients_that_have_gone(disk: Disk) -> None:
    time = Time()
    scans, pages = scans_of(disk, time), list[Any]()
    for key in KEYS[:100]:
        request = ScanRequest("default", None, key, key + b"!", PAGE)
        scans.scan(request, pages.append, MILLISECOND_NS)
    assert len(disk.asked) == 1
    time.ns = 2 * PAGE_TIMEOUT_MS * MILLISECOND_NS
    disk.answer()
    assert (len(pages), disk.asked) == (1, [])
